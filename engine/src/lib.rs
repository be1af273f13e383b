//! Tidelog: an embeddable replicated write-ahead log.
//!
//! [`Engine::open`] opens a node, and [`Engine::cluster`] creates and opens its logs. A record that was acknowledged
//! is durable on a quorum. Each call returns a [`Pending`] result: a future for any executor, or a wait without one.
//!
//! | To | Use |
//! |---|---|
//! | create, alter and delete logs | [`Cluster`], [`Log`] |
//! | own a log, and write to it in order | [`Writer`] |
//! | append, read, trim and seal; keep cursors | [`Partition`], [`RequestQueue`] |
//! | keep a state that follows the log | [`StateMachine`], [`Engine::open_with`], [`LocalReplica::read_barrier`] |
//! | hear of leadership, of the disk and of the node's end | [`Engine::events`] |
//! | watch a node's counters | [`Engine::metrics`], [`Engine::reports`] |
//! | run the shards on the program's own executor | [`Engine::hosted`], [`Shard`] |
//! | configure a node | [`config`] |
//!
//! This crate has no network: it opens a single node. `tidelog_net::open` returns the same [`Engine`] for a
//! node of a cluster.
//!
//! # Examples
//! ```
//! use tidelog::{Batch, Engine, LogOptions, config::Config};
//! # let dir = tempfile::tempdir()?;
//! let engine = Engine::open(Config::single(dir.path()))?;
//! let orders = engine.cluster().create_log("orders", LogOptions::until_trimmed()).wait()?.partition(0);
//! let at = orders.append(Batch::from_iter(["two apples", "three pears"])).wait()?;
//! assert_eq!(orders.read(at.offsets).wait()?[0].payload, "two apples");
//! orders.trim(at.end()).wait()?;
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

pub use api::change::{Ended, Serves};
pub use api::engine::{Engine, machines, no_machines};
pub use api::local_replica::LocalReplica;
pub use api::opening::Opening;
pub use mailbox::events::{Event, Events};
pub use mailbox::marks::{Leadership, Marks};
pub use model::error::{Error as EngineError, RecoveryReason};
pub use model::partition_name::PartitionName;
pub use model::state_machine::{self, StateMachine};
pub use node::directory_checks::init;
pub use runtime::{OpenedNode, Shard, UnstartedShard, io_plan};
pub use shard::MachineFactory;
#[doc(inline)]
pub use tidelog_api::public::*;
pub use tidelog_config as config;
pub use tidelog_consensus::Role;
pub use tidelog_io::{AlignedBuf, BufferPool, Next};

pub(crate) use tidelog_protocol as request;

/// The examples of the guide. `pages` has links to the documents, so that the package contains them.
#[cfg(doctest)]
#[doc = include_str!("../pages/embedding.txt")]
pub struct Guide;
