//! Tidelog: an embeddable replicated write-ahead log.
//!
//! [`Engine::open`] opens a node and hands out [`Partition`]s, to append to and to read from. A record that
//! was acknowledged is durable on a quorum. Each request returns a [`Pending`] answer: a future for any
//! executor, or a wait without one.
//!
//! | To | Use |
//! |---|---|
//! | append and read records | [`Partition`], [`RequestQueue`] |
//! | keep a state that follows the log | [`StateMachine`], [`Engine::open_with`], [`Partition::attach`] |
//! | read a long log while it is shortened | [`Pin`] |
//! | wait while the node is busy | [`Partition::reserve`] |
//! | hear of leadership, of the disk and of the node's end | [`Engine::events`] |
//! | watch a node's counters | [`Engine::metrics`] |
//! | configure a node | [`config`] |
//!
//! This crate has no network: it opens a single node. `tidelog_net::open` returns the same [`Engine`] for a
//! node of a cluster.
//!
//! # Examples
//! ```
//! use tidelog::{Engine, Level, config::Config};
//! # let dir = tempfile::tempdir()?;
//! let engine = Engine::open(Config::single(dir.path()))?;
//! let orders = engine.partition(b"orders");
//! let at = orders.append("two apples").wait()?;
//! let read = orders.read(at.index.., Level::Linearizable).wait()?;
//! assert_eq!(read.records[0].payload, "two apples");
//! engine.close()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod core_machine;
mod error;
mod handle;
#[doc(hidden)]
pub mod internal;
mod keep;
mod node;
mod options;
mod replica;
mod shard;
mod snapshot;
pub mod state_machine;
mod transport;

pub use error::{Error, RecoveryReason};
pub use handle::change::{Ended, LeaderKnown, Serves};
pub use handle::engine::{Engine, Ready, no_machines};
pub use handle::events::{Event, Events};
pub use handle::machine::{Detached, MachineError, MachineRefusal, Moving};
pub use handle::marks::{Leadership, Marks};
pub use handle::metrics::{Latencies, Metrics};
pub use handle::partition::Partition;
pub use handle::pending::Pending;
pub use handle::pin::{Pin, PinFor};
pub use handle::request_queue::{Completed, RequestQueue};
pub use handle::reserve::{Permit, Reserving};
pub use handle::tail::{BlockingTail, Tail};
pub use node::data_dir::init;
pub use shard::MachineFactory;
pub use state_machine::StateMachine;
pub use tidelog_config as config;
pub use tidelog_consensus::Role;
pub use tidelog_protocol::tail::{From, TailError, Tailed};
pub use tidelog_protocol::{
    Appended, BoundStatus, BusyReason, DamageStatus, FollowerStatus, InvalidReason, Level, NoToken,
    NodeStatus, Outcome, PartitionStatus, Read, Record, RequestError, ScrubStatus, SessionScope,
    SnapshotProgress, Token, TransferReason, UnavailableReason, WaitStatus,
};
pub use tidelog_types::{
    Address, AppendOptions, Expect, Fence, Generation, Index, NodeId, PartitionId, Position, ReplicatedMs,
    ResourceId, Sequence, SessionId, SessionKey, SessionRef,
};

pub(crate) use tidelog_protocol as request;

/// The examples of the guide.
#[cfg(doctest)]
#[doc = include_str!("../../docs/embedding.md")]
pub struct Guide;
