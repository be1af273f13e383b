//! Tidelog: an embeddable replicated write-ahead log. A record that was acknowledged is durable on a majority of its replicas.
//!
//! | The program is | Its one dependency | It begins with |
//! |---|---|---|
//! | a single node | `tidelog` | [`Engine::open`] |
//! | a node of a cluster | `tidelog-net`, which exports all of this crate | `tidelog_net::open` |
//! | a client of a cluster | `tidelog-client`, which has the same handles | `tidelog_client::connect` |
//! | its own Raft, and needs only a log on its disk | `tidelog-local` | `LocalLog::open` |
//!
//! Each call returns a [`Pending`] result. A thread calls `.wait()` on it, and a task of any executor uses `.await`.
//! `tidelog-testing` has simulated clusters for tests, and `simulate`, which searches a state machine for mistakes.
//!
//! # 1. Append and read
//! A [`Log`] has partitions. A [`Partition`] numbers its records by [`Offset`], from 0 and without gaps.
//! ```
//! use tidelog::{Batch, Config, Engine, LogOptions};
//! # let dir = tempfile::tempdir()?;
//! let engine = Engine::open(Config::single(dir.path()))?;
//! let orders = engine.cluster().create_log("orders", LogOptions::until_trimmed()).wait()?.partition(0);
//! let done = orders.append(Batch::from_iter(["two apples", "three pears"])).wait()?; // both or none
//! assert_eq!(orders.read(done.offsets).wait()?[1].payload, "three pears");
//! engine.close()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # 2. The WAL of a database
//! A [`Writer`] appends in order and exactly once, through fail-overs. A take-over shuts all earlier writers out. A [`Token`] is a place
//! that the program stores.
//! ```
//! # let dir = tempfile::tempdir()?;
//! # let engine = tidelog::Engine::open(tidelog::Config::single(dir.path()))?;
//! # let orders = engine.cluster().open_log("default").wait()?.partition(0);
//! let mut writer = orders.take_over().wait()?;
//! let sent = writer.send("put a 1").wait()?; // waits for room
//! sent.wait()?; // waits until it is durable
//! let checkpoint = writer.token().to_string(); // flush the database with this text, then trim
//! writer.trim(writer.end()).wait()?;
//! writer.send("put b 2").wait()?.wait()?;
//!
//! // After a crash:
//! let writer = orders.take_over().wait()?;
//! let replay = orders.read_from(orders.resolve(checkpoint.parse()?)?).until(writer.end()).wait()?;
//! assert_eq!(replay[0].payload, "put b 2");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # 3. A queue
//! A [tail](Partition::tail) follows the log. A cursor stores the consumer's progress, and keeps the unread records.
//! ```
//! # let dir = tempfile::tempdir()?;
//! # let engine = tidelog::Engine::open(tidelog::Config::single(dir.path()))?;
//! # let orders = engine.cluster().open_log("default").wait()?.partition(0);
//! orders.append("two apples").wait()?;
//! let from = orders.cursor("billing").wait()?.unwrap_or_default();
//! for event in orders.tail(from) {
//!     let tidelog::reads::TailEvent::Record(record) = event? else { break }; // it has caught up
//!     orders.set_cursor("billing", record.end()).wait()?;
//! }
//! assert_eq!(orders.cursor("billing").wait()?, Some(tidelog::Offset(1)));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # 4. A replicated state
//! Every replica applies the records to its [`StateMachine`]. The sender gets the result. [`state_machine`] has the rules for a state on disk.
//! ```
//! use tidelog::{Config, Engine, Level, LogOptions, state_machine::*};
//!
//! struct Count(u64);
//!
//! impl StateMachine for Count {
//!     fn apply(&mut self, batch: &[Entry], results: &mut Results) -> Result<()> {
//!         for entry in batch {
//!             self.0 += entry.records().count() as u64;
//!             results.set(entry, self.0.to_string());
//!         }
//!         Ok(())
//!     }
//!     fn query(&self, _: &[u8], answer: &mut Vec<u8>) -> bool {
//!         answer.extend(self.0.to_string().bytes());
//!         true
//!     }
//!     fn snapshot(&mut self) -> std::io::Result<Snapshot> {
//!         Ok(Box::new(std::io::Cursor::new(self.0.to_string())))
//!     }
//!     fn install(&mut self, _: Applied, snapshot: &mut dyn std::io::Read) -> Result<()> {
//!         self.0 = std::io::read_to_string(snapshot)?.parse()?;
//!         Ok(())
//!     }
//! }
//!
//! # let dir = tempfile::tempdir()?;
//! let machines = tidelog::machines(|name| (name.log.as_str() == "visits").then_some(Count(0)));
//! let engine = Engine::open_with(Config::single(dir.path()), machines)?;
//! let visits = engine.cluster().create_log("visits", LogOptions::until_trimmed()).wait()?.partition(0);
//! let done = visits.writer().wait()?.send("Ada").wait()?.wait()?;
//! assert_eq!(done.result?, "1");
//! assert_eq!(visits.query("", Level::Linearizable).wait()?, "1");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # 5. Conditions and errors
//! [`Error::outcome`] says whether a request took effect, and [`Error::retry`] whether to send it again.
//! ```
//! use tidelog::{Offset, Outcome, Retry, writes::AppendOptions};
//! # let dir = tempfile::tempdir()?;
//! # let engine = tidelog::Engine::open(tidelog::Config::single(dir.path()))?;
//! # let orders = engine.cluster().open_log("default").wait()?.partition(0);
//! let if_first = AppendOptions::new().expect(Offset(0));
//! orders.append_with(if_first, "mine").wait()?;
//! let error = orders.append_with(if_first, "no, mine").wait().unwrap_err();
//! assert_eq!((error.outcome(), error.retry()), (Outcome::NotDone, Retry::No));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod api;
mod control;
#[doc(hidden)]
pub mod internal;
mod mailbox;
mod model;
mod node;
mod replica;
mod runtime;
mod services;
mod shard;
mod snapshot;

pub use api::engine::{Engine, machines};
pub use api::local_replica::LocalReplica;
pub use model::error::Error as EngineError;
pub use model::state_machine::{self, StateMachine};
pub use node::directory_checks::init;
#[doc(inline)]
pub use tidelog_api::public::*;
#[doc(inline)]
pub use tidelog_config::{self as config, Config};

/// The life of an embedded node: its start, its state machines, its events and its end.
pub mod embedded {
    pub use crate::api::change::{Ended, WaitServing};
    pub use crate::api::engine::no_machines;
    pub use crate::mailbox::events::{Event, Events};
    pub use crate::mailbox::marks::{Leadership, Marks};
    pub use crate::model::error::RecoveryReason;
    pub use crate::model::partition_name::PartitionName;
    pub use crate::runtime::OpenedNode;
    pub use crate::shard::MachineFactory;
    pub use tidelog_consensus::Role;
}

/// Shards on the program's own executor, and buffers that are written without a copy.
pub mod hosting {
    pub use crate::api::opening::Opening;
    pub use crate::runtime::{Shard, UnstartedShard, io_plan};
    pub use tidelog_io::{AlignedBuf, BufferPool, Next};
}

pub(crate) use tidelog_protocol as request;

/// The examples of the guide and the README. `pages` has links to the documents, so that the package contains them.
#[cfg(doctest)]
#[doc = include_str!("../pages/embedding.txt")]
#[doc = include_str!("../pages/readme.txt")]
pub struct Guide;
