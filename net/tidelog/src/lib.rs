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
//! | either of these, with a [state machine](typed) | [`open_with`] instead of [`open`] |
//! | a remote client | [`connect`], or [`client::Client`] for TLS and administration |
//!
//! All of them lead to a [`Cluster`], which creates and opens logs. A [`Log`] has partitions, and a [`Partition`] numbers
//! its records by [`Offset`], from 0 and without gaps. Only compaction by key leaves gaps later. A [`LogWriter`] writes
//! to all partitions of a log by key, and [`admin()`] adds and replaces nodes.
//!
//! Every call that can wait has two forms: block the thread with `.wait()`, or `.await` it on any executor.
//!
//! # A replicated state machine
//! Every replica applies the same commands to its own copy of a state, and the sender gets the reply. With
//! [`LogOptions::until_snapshotted`], commands are removed once snapshots cover them. The module [`typed`] also has a
//! trait for a state on disk, and [`state_machine`] is the byte-level interface below it.
//! ```
//! use serde::{Deserialize, Serialize};
//! use tidelog::typed::{InMemory, Postcard, Schema};
//! use tidelog::{Config, ConsistencyLevel, LogOptions};
//!
//! #[derive(Clone, Default, Serialize, Deserialize)]
//! struct Guests(std::collections::BTreeSet<String>);
//!
//! #[derive(Serialize, Deserialize)]
//! enum Command {
//!     Arrive(String),
//!     Leave(String),
//! }
//!
//! impl Schema for Guests {
//!     const NAME: &str = "guests";
//!     type Command = Command;
//!     type Reply = bool; // whether the command changed anything
//!     type Query = String;
//!     type Answer = bool;
//!     type Codec = Postcard;
//! }
//!
//! impl InMemory for Guests {
//!     fn apply(&mut self, command: Command) -> bool {
//!         match command {
//!             Command::Arrive(name) => self.0.insert(name),
//!             Command::Leave(name) => self.0.remove(&name),
//!         }
//!     }
//!     fn query(&self, name: String) -> bool {
//!         self.0.contains(&name)
//!     }
//! }
//!
//! # let dir = tempfile::tempdir()?;
//! let machines = tidelog::machines(|partition| (partition.log.as_str() == "guests").then(Guests::default));
//! let engine = tidelog::open_with(Config::single(dir.path()), machines).wait()?;
//! let log = engine.cluster().create_log("guests", LogOptions::until_snapshotted()).wait()?;
//! let guests = log.typed::<Guests>().partition(0);
//! assert!(guests.propose(&Command::Arrive("Ada".into())).wait()?);
//! assert!(guests.query(&"Ada".into(), ConsistencyLevel::Linearizable).wait()?);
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

/// Returns the administrative API of an embedded node's cluster, for example to add or replace a node.
///
/// The requests carry the node's own identity, so the application needs neither addresses nor an administrator's
/// certificate. The node must be a member: with mTLS, a node that is waiting to join cannot admit itself.
///
/// # Errors
/// If the node has no network.
///
/// # Examples
/// ```no_run
/// # let engine = tidelog::open(tidelog::Config::load("node.toml")?).wait()?;
/// tidelog::admin(&engine)?.add(tidelog::NodeId(4), "db4:7101".parse()?).wait()?; // in async code, use .await
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub fn admin(engine: &Engine) -> Result<client::Admin, Error> {
    engine.node_client().map(client::Admin::new)
}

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
        ConsistentCore, admin, coordination, permissions, placement,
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
