//! Tidelog is a replicated write-ahead log that runs inside your application. A record is acknowledged when it has been
//! fsynced on a quorum (a majority) of its replicas.
//!
//! ```
//! use tidelog::{Batch, Config, LogOptions};
//!
//! fn main() -> Result<(), Box<dyn std::error::Error>> {
//! #   let dir = tempfile::tempdir()?;
//! #   std::env::set_current_dir(dir.path())?;
//!     let engine = tidelog::open(Config::single("data")).wait()?;
//!     let orders = engine.cluster().create_log("orders", LogOptions::until_trimmed()).wait()?.partition(0);
//!     let appended = orders.append(Batch::from_iter(["two apples", "three pears"])).wait()?; // both or none
//!     assert_eq!(orders.read(appended.offsets).wait()?[1].payload, "three pears");
//!     Ok(engine.close().wait()?)
//! }
//! ```
//!
//! **The [tutorial] builds a replicated key-value store of three processes**, and shows how to monitor, restart and
//! replace its nodes.
//!
//! | Your application is | It calls |
//! |---|---|
//! | a single node | [`open`] with [`Config::single`] |
//! | a node of a cluster | [`init`] once, and then [`open`] with [`Config::load`] or [`Config::builder`] |
//! | either of these, with a [`StateMachine`] | [`open_with`] instead of [`open`] |
//! | a remote client | [`connect`], or [`client::Client`] for TLS and administration |
//!
//! All of them lead to a [`Cluster`], which creates and opens logs. A [`Log`] has partitions, and a [`Partition`] numbers
//! its records by [`Offset`], from 0 and without gaps. Only compaction by key leaves gaps later.
//!
//! Every call that can wait has two forms: block the thread with `.wait()`, or `.await` it on any executor.
//!
//! # A replicated state machine
//! Every replica applies the records to its [`StateMachine`], and the sender gets the result. With
//! [`LogOptions::until_snapshotted`], records are removed once snapshots cover them. [`state_machine`] describes the
//! rules for state that is stored on disk.
//! ```
//! use tidelog::{Config, ConsistencyLevel, LogOptions, state_machine::*};
//!
//! struct Count(u64);
//!
//! impl StateMachine for Count {
//!     fn apply(&mut self, batch: &[Entry], results: &mut Results) -> Result<()> {
//!         for (offset, _) in batch.iter().flat_map(Entry::records_with_offsets) {
//!             self.0 += 1;
//!             results.set(offset, self.0.to_string());
//!         }
//!         Ok(())
//!     }
//!     fn query(&self, _: &[u8]) -> Result<Vec<u8>> {
//!         Ok(self.0.to_string().into())
//!     }
//!     fn snapshot(&mut self) -> Result<Snapshot> {
//!         Ok(Box::new(std::io::Cursor::new(self.0.to_string())))
//!     }
//!     fn install(&mut self, _: Applied, snapshot: &mut dyn std::io::Read) -> Result<()> {
//!         self.0 = std::io::read_to_string(snapshot)?.parse()?;
//!         Ok(())
//!     }
//! }
//!
//! # let dir = tempfile::tempdir()?;
//! let machines = tidelog::machines(|partition| (partition.log.as_str() == "visits").then_some(Count(0)));
//! let engine = tidelog::open_with(Config::single(dir.path()), machines).wait()?;
//! let visits = engine.cluster().create_log("visits", LogOptions::until_snapshotted()).wait()?.partition(0);
//! let appended = visits.writer().wait()?.send("Ada").wait()?.wait()?;
//! assert_eq!(appended.result()?, "1");
//! assert_eq!(visits.query("", ConsistencyLevel::Linearizable).wait()?, "1");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # The WAL of a database
//! A [`Writer`] appends in order and exactly once, even across failovers. Acquiring the writer fences all earlier
//! writers. A [`Token`] is a position in the log that the application can store.
//! ```
//! # let dir = tempfile::tempdir()?;
//! # let engine = tidelog::open(tidelog::Config::single(dir.path())).wait()?;
//! # let orders = engine.cluster().open_log("default").wait()?.partition(0);
//! let writer = orders.acquire_writer().wait()?;
//! let sent = writer.send("put a 1").wait()?; // waits for buffer space
//! sent.wait()?; // waits until it is durable
//! let checkpoint = writer.token().to_string(); // store this with the flushed database, then trim
//! writer.trim(writer.end()).wait()?;
//! writer.send("put b 2").wait()?.wait()?;
//!
//! // After a crash:
//! let writer = orders.acquire_writer().wait()?;
//! let replay = orders.read_from(orders.resolve(checkpoint.parse()?)?).until(writer.end()).wait()?;
//! assert_eq!(replay[0].payload, "put b 2");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # A queue
//! A [tail](Partition::tail) follows the log. A cursor stores the consumer's progress (like a committed offset in
//! Kafka), and protects the unread records from being trimmed.
//! ```
//! # let dir = tempfile::tempdir()?;
//! # let engine = tidelog::open(tidelog::Config::single(dir.path())).wait()?;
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
//! # Conditions and errors
//! [`Error::outcome`] returns whether a request took effect, and [`Error::retry`] whether to retry it.
//! ```
//! use tidelog::{Offset, Outcome, Retry, writes::AppendOptions};
//! # let dir = tempfile::tempdir()?;
//! # let engine = tidelog::open(tidelog::Config::single(dir.path())).wait()?;
//! # let orders = engine.cluster().open_log("default").wait()?.partition(0);
//! let if_first = AppendOptions::new().expect(Offset(0));
//! orders.append_with(if_first, "mine").wait()?;
//! let error = orders.append_with(if_first, "no, mine").wait().unwrap_err();
//! assert_eq!((error.outcome(), error.retry()), (Outcome::NotDone, Retry::No));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Cargo features
//! A configuration that needs a feature which is not enabled makes [`open`] fail.
//!
//! | Feature | Default | Provides |
//! |---|---|---|
//! | `uring` | yes | io_uring; without it the node uses blocking system calls |
//! | `tls` | yes | mutual TLS between nodes and to clients |
//! | `admin` | yes | the HTTP port `admin.listen`, with `/metrics`, `/livez` and `/readyz` |
//! | `kafka` | no | the port `kafka.listen` for Kafka clients, on tokio threads of its own |
//! | `compression` | with `kafka` | reading the compressed batches of Kafka producers |
//!
//! # Related crates
//! `tidelog-testing` provides simulated clusters for tests, and `simulate`, which searches for bugs in a state machine.
//! `tidelog-client` is the client without the engine, and `tidelog-local` is the WAL alone, for an application with its
//! own Raft implementation.

mod seeds;
mod start;
pub mod tutorial;

pub use start::{hosted, init, open, open_with};
#[doc(inline)]
pub use tidelog_client::connect;
#[doc(inline)]
pub use tidelog_node::*;

/// The remote client: its options, the administration of a cluster, and the cluster's metadata store.
///
/// [`connect`] is enough for an application that only uses logs. A [`Client`](client::Client) also changes the members
/// of the cluster ([`Admin`](client::Admin)), and reaches its keys and leases
/// ([`ConsistentCore`](client::ConsistentCore)).
pub mod client {
    #[cfg(feature = "tls")]
    #[doc(inline)]
    pub use tidelog_client::tls;
    #[doc(inline)]
    pub use tidelog_client::{
        Admin, BackEnd, BackEndError, Client, ClientOptions, ConnectAttempt, ConnectError, ConnectStatus,
        ConsistentCore, admin, coordination, permissions, placement, wire,
    };
}

/// Runs the examples of the guide and the README as doctests. `pages` contains links to those documents, so that the
/// package includes them.
#[cfg(doctest)]
#[doc = include_str!("../pages/coordination.txt")]
#[doc = include_str!("../pages/embedding.txt")]
#[doc = include_str!("../pages/readme.txt")]
#[doc = include_str!("../pages/security.txt")]
#[doc = include_str!("../pages/state-machines.txt")]
pub struct Guide;
