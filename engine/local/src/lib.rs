//! Tidelog's write-ahead log without replication, for programs that bring their own consensus or need none.
//!
//! A [`LocalLog`] holds many *groups* in one directory. A group has entries with consecutive indexes, and a few keys
//! with values, such as a vote. One sync makes the waiting writes of all groups durable.
//!
//! ```
//! use tidelog_local::{Batch, LocalLog, Options};
//! # let temporary = tempfile::tempdir()?;
//! # let dir = temporary.path().join("log");
//! let mut options = Options::new(dir);
//! options.segment_bytes = 1 << 20; // small files for a small log
//! let log = LocalLog::open(options)?;
//!
//! let mut batch = Batch::new();
//! batch.put(7, "vote", "node 2").append(7, 0, ["first", "second"]);
//! let durable = log.write(batch)?;
//! assert_eq!(log.read(7, 0..2, usize::MAX).wait()?, ["first", "second"]); // readable at once
//! durable.wait()?; // or `.await`, or `.then(callback)`
//! assert_eq!(log.bounds(7)?, 0..2);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Guarantees
//! - Writes have one order, and become durable in it. After a crash the log has a prefix of them, which includes every
//!   write that was reported durable.
//! - A write is there whole or not at all, whatever its size and its number of groups.
//! - A failed write or sync is final. Every later call fails until the log is opened again.
//! - Damage is an error of the opening or of a read. `docs/guarantees.md` names the exceptions.
//! - A batch that [`LocalLog::write`] refuses has changed nothing.
//!
//! # The modules, from the bottom up
//! | Module | Content |
//! |---|---|
//! | `batch`, `error`, `options` | the types of the interface |
//! | `table` | the groups, and where their entries lie in the WAL |
//! | `journal`, `identity` | the commit records and their replay; the name of the directory |
//! | `recent`, `front` | the state that callers share with the log's thread |
//! | `committer`, `reader` | writes into the WAL; reads from it |
//! | `outbox`, `log_core` | the WAL's operations; the steps of a turn |
//! | `shared`, `driver` | the turn of a waiting caller; the turn of the log's thread |
//! | `handle` | [`LocalLog`] and its futures |
//!
//! `docs/design/local-log.md` gives the reasons.

mod batch;
mod committer;
mod driver;
mod error;
mod front;
mod handle;
mod identity;
mod journal;
mod log_core;
mod options;
mod outbox;
mod reader;
mod recent;
mod shared;
mod space;
mod table;

pub use batch::Batch;
pub use bytes::Bytes;
pub use error::Error;
pub use handle::{Durable, LocalLog, Reading};
pub use options::{METADATA_BYTES_MAX, Options, READS_MAX};

/// A log on any back-end and without a thread, for tests in the simulator. It is not a stable interface.
#[doc(hidden)]
pub mod internal {
    pub use crate::driver::Driver;
    pub use crate::handle::open_unlocked;
}
