//! The engine of a Tidelog node: its shards, its replicas and their state machines, without a network.
//!
//! Applications depend on the crate `tidelog`, which re-exports this crate, adds the network and the client, and
//! introduces the API on its front page. The examples here use the paths of `tidelog`.
//!
//! # Terminology
//! `docs/reference/glossary.md` defines the terms that all crates share. The front pages of `tidelog-consensus`,
//! `tidelog-wal` and `tidelog-metadata` define the terms of replication, storage and the metadata. This crate owns the
//! following ones.
//!
//! - *Shard*: one thread of a node, with its own event loop, WAL and port. It serves many partitions.
//! - *Tick*: one iteration of a shard's event loop. Its *housekeeping* consists of the steps that appends do not need.
//! - *Apply threads*: the thread pool for state machines that do not run on the shard. Each such state machine has a
//!   *lane* there, the queue that runs its calls one at a time.
//! - *Log-only*: said of a node or a replica that stores a partition's entries, but does not run its state machine.
//! - *Origin*: the name and the initial replicas of a partition, without which a shard cannot start a replica of it.
//! - *Parked*: said of a read that waits for an entry or for the state machine.
//! - *Incarnation*: the random id that a data directory gets when it is created.
//! - *Identity file*: the file that says which node and cluster a data directory belongs to.
//! - *Cluster tag*: a 32-bit digest of the cluster id, which every WAL record carries.
//! - *Bootstrap*: the first meeting of a cluster's *initial members*, the nodes in `cluster.nodes`, at which they
//!   record a random cluster id and each other's incarnations.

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
#[doc(inline)]
pub use tidelog_api::public::*;
#[doc(inline)]
pub use tidelog_config::{self as config, Config};

/// Typed state machines: an application declares its commands and queries as Rust types, and Tidelog encodes them.
///
/// 1. Declare the types by implementing [`Schema`](typed::Schema).
/// 2. Implement [`InMemory`](typed::InMemory) for a state in memory, or [`TypedStateMachine`](typed::TypedStateMachine)
///    for a state in a database. Either makes your type a [`StateMachine`].
/// 3. Get a handle from [`Log::typed`], on any node or remote client, and [propose](typed::TypedPartition::propose)
///    commands.
///
/// # Examples
/// ```
/// use serde::{Deserialize, Serialize};
/// use tidelog::typed::{InMemory, Postcard, Schema};
/// use tidelog::{Config, ConsistencyLevel, LogOptions};
///
/// #[derive(Clone, Default, Serialize, Deserialize)]
/// struct Counter(u64);
///
/// impl Schema for Counter {
///     const NAME: &str = "counter";
///     type Command = u64; // the amount to add
///     type Reply = u64;
///     type Query = ();
///     type Answer = u64;
///     type Codec = Postcard;
/// }
///
/// impl InMemory for Counter {
///     fn apply(&mut self, amount: u64) -> u64 {
///         self.0 = self.0.saturating_add(amount);
///         self.0
///     }
///     fn query(&self, (): ()) -> u64 {
///         self.0
///     }
/// }
///
/// # let dir = tempfile::tempdir()?;
/// let machines = tidelog::machines(|partition| (partition.log.as_str() == "visits").then(Counter::default));
/// let engine = tidelog::open_with(Config::single(dir.path()), machines).wait()?;
/// let log = engine.cluster().create_log("visits", LogOptions::until_snapshotted()).wait()?;
/// let visits = log.typed::<Counter>().partition(0);
/// assert_eq!(visits.propose(&2).wait()?, 2); // in async code, use .await
/// assert_eq!(visits.query(&(), ConsistencyLevel::Linearizable).wait()?, 2);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub mod typed {
    pub use crate::model::typed::{Commands, InMemory, TypedStateMachine};
    #[doc(inline)]
    pub use tidelog_api::typed::*;
}

/// The lifecycle of an embedded node: its startup, its state machines, its events and its shutdown.
pub mod embedded {
    pub use crate::api::engine::no_machines;
    pub use crate::api::opening::Opening;
    pub use crate::api::waits::{Ended, WaitServing};
    pub use crate::mailbox::events::{Event, Events};
    pub use crate::mailbox::watermarks::{Leadership, Watermarks};
    pub use crate::model::error::RecoveryReason;
    pub use crate::model::partition_name::PartitionName;
    pub use crate::runtime::OpenedNode;
    pub use crate::shard::MachineFactory;
    pub use tidelog_consensus::Role;
}

/// Running shards on the application's own executor, and buffers for zero-copy writes.
pub mod hosting {
    pub use crate::runtime::{Shard, UnstartedShard, io_plan};
    pub use tidelog_io::{AlignedBuf, BufferPool, Next};
}

pub(crate) use tidelog_protocol as request;
