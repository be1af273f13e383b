//! Tidelog's write-ahead log without replication, for applications that bring their own consensus or need none.
//!
//! A [`LocalLog`] holds many *groups* (for example, Raft groups) in one directory. A group has entries with consecutive
//! indexes, and a few key-value pairs, such as a vote. Its entries can be *truncated* at the end, and *purged* from the
//! start. One fsync makes the pending writes of all groups durable.
//!
//! ```
//! use tidelog_local::{Batch, LocalLog, Options};
//! # let temporary = tempfile::tempdir()?;
//! # let dir = temporary.path().join("log");
//! let mut options = Options::new(dir);
//! options.segment_bytes = 1 << 20; // small files for a small log
//! let log = LocalLog::open(options.clone()).wait()?;
//!
//! let group = 7; // any group id
//! let bytes_max = usize::MAX; // reads have no size limit
//! let mut batch = Batch::new();
//! batch.put(group, "vote", "node 2").append(group, 0, ["first", "second"]); // from index 0 on
//! let durable = log.write(batch)?;
//! assert_eq!(log.read(group, 0..2, bytes_max).wait()?, ["first", "second"]); // readable at once
//! durable.wait()?; // or `.await`, or `.then(callback)`
//! assert_eq!(log.bounds(group)?, 0..2);
//!
//! // A new leader replaces the second entry, and a snapshot covers the first.
//! let mut batch = Batch::new();
//! batch.truncate_from(group, 1).append(group, 1, ["other"]).purge_to(group, 1);
//! log.write(batch)?.wait()?;
//! log.close().wait()?;
//!
//! // After a restart, query what the log contains.
//! let log = LocalLog::open(options).wait()?;
//! assert_eq!(log.groups()?, [group]);
//! assert_eq!(log.get(group, "vote")?, Some(b"node 2".to_vec()));
//! assert_eq!(log.scan(group, "")?.len(), 1); // all its keys
//! assert_eq!(log.read(group, log.bounds(group)?, bytes_max).wait()?, ["other"]);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! This crate is the only dependency that you need. It works with any async runtime, or without one.
//!
//! | To | See |
//! |---|---|
//! | handle an error | [`Error::is_retryable`] |
//! | monitor the log, and choose the groups to purge | [`usage`] |
//! | recover data from a corrupt log | [`salvage`] |
//!
//! # Guarantees
//! - Writes are totally ordered, and become durable in that order. After a crash the log contains a prefix of them,
//!   which includes every write that was reported durable.
//! - A write is atomic, regardless of its size and its number of groups.
//! - A failed write or fsync is fatal. Every later call fails until the log is reopened.
//! - Corruption of live data is reported as an error when the log is opened or read. So is the loss of the log's tail
//!   after a clean close. `docs/reference/guarantees.md` lists the exceptions.
//! - A batch that [`LocalLog::write`] rejects has changed nothing.
//!
//! `docs/internals/design/local-log.md` explains the design, and gives a map of the source.
//!
//! # Terminology
//! The source uses the terms of `tidelog-wal` and of `docs/reference/glossary.md`, and the following ones of its own.
//!
//! - *Chunk*: a WAL record of bounded size that holds an entry, or a part of one. Each group has its own partition of
//!   the WAL for its chunks.
//! - *Extent*: a range of entries whose chunks are consecutive.
//! - *Commit*: the list of the changes of one or more writes, with which those writes take effect. Commits are stored
//!   in the *journal*, which is partition 0 of the WAL.
//! - *Frontend*: the state that callers share with the log's thread. It accepts their writes and reads.
//! - *Inline*: said of a write or a tick that a blocking caller performs on its own thread, instead of the log's
//!   thread.

mod batch;
mod clean_close;
mod committer;
mod driver;
mod error;
mod frontend;
mod handle;
mod identity;
mod journal;
mod options;
mod outbox;
mod reader;
mod recent;
pub mod salvage;
mod shared;
mod space;
mod storage;
mod table;
pub mod usage;

pub use batch::Batch;
pub use bytes::Bytes;
pub use error::Error;
pub use handle::{Closing, Durable, LocalLog, Opening, Reading};
pub use options::Options;

/// The fixed limits of a log.
pub mod limits {
    pub use crate::options::{METADATA_BYTES_MAX, READS_MAX};
}

/// A log that runs on any I/O backend and without its own thread, for tests in the simulator. This is not a stable
/// interface.
#[doc(hidden)]
pub mod internal {
    pub use crate::driver::Driver;
    pub use crate::handle::open_unlocked;
    pub use crate::identity::check_version;
}
