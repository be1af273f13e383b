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

pub use api::change::{Ended, LeaderKnown, Serves};
pub use api::engine::{Engine, no_machines};
pub use api::partition::Partition;
pub use api::request_queue::{Completed, RequestQueue};
pub use api::tail::{BlockingTail, Tail};
pub use mailbox::events::{Event, Events};
pub use mailbox::machine::{Detached, MachineError, MachineRefusal, Moving};
pub use mailbox::marks::{Leadership, Marks};
pub use mailbox::metrics::{Latencies, Metrics};
pub use mailbox::pending::Pending;
pub use mailbox::pin::{Pin, PinFor};
pub use mailbox::reserve::{Permit, Reserving};
pub use model::error::{Error, RecoveryReason};
pub use model::state_machine::{self, StateMachine};
pub use node::data_dir::init;
pub use runtime::Ready;
pub use shard::MachineFactory;
pub use tidelog_config as config;
pub use tidelog_consensus::Role;
pub use tidelog_protocol::tail::{From, TailError, TailEvent};
pub use tidelog_protocol::{
    Appended, BoundStatus, BusyReason, DamageStatus, FollowerStatus, InvalidReadToken, InvalidReason, Level,
    NodeStatus, Outcome, PartitionStatus, Read, ReadToken, Record, RequestError, ScrubStatus, SessionScope,
    SnapshotProgress, TransferReason, UnavailableReason, WaitStatus,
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
