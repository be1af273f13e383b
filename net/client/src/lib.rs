//! The client library for a Tidelog cluster. It finds partition leaders, keeps many requests in flight, and never
//! reports an append as failed if it may be in the log.
//!
//! [`connect`] returns a [`Cluster`], which has the same API as that of an embedded node. The underlying [`Client`]
//! runs on its own thread and uses blocking system calls, so an application that depends on this crate links neither
//! the storage engine nor io_uring. [`wire`] provides the same client without a thread.
//!
//! # Examples
//! ```no_run
//! use tidelog_client::{LogOptions, Outcome};
//! let cluster = tidelog_client::connect(["db1:7101", "db2:7101"])?;
//! let orders = cluster.create_log("orders", LogOptions::until_trimmed()).wait()?.partition(0);
//! match orders.append("hello").wait() {
//!     Ok(done) => println!("durable on a majority at offset {}", done.offsets.start),
//!     Err(error) if error.outcome() == Outcome::Unknown => println!("it may be in the log: {error}"),
//!     Err(error) => println!("it is not in the log: {error}"),
//! }
//! for record in orders.read(..) {
//!     let record = record?;
//!     println!("{}: {} bytes", record.offset, record.payload.len());
//! }
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Guarantees
//! These implement requirement R4 in `docs/internals/requirements.md`.
//!
//! - A non-idempotent append is resent only if the node responded that nothing was appended. If its connection breaks
//!   or it times out after it was sent, the result is [`Error::Unknown`].
//! - An append within a session is idempotent: it is resent with the same session and sequence number until it times
//!   out, and is in the log at most once.
//! - Requests for the same partition on the same lane are sent in submission order, and are retried in that order, even
//!   after a redirect. If a node temporarily rejects some of them and accepts others, or stops responding, only a
//!   session preserves their order in the log.
//! - Retries stop at the request's timeout, and use exponential backoff with jitter.
//! - A request's timeout is divided among the known nodes, and a node that does not respond within its share becomes
//!   *suspected*. The client then tries other nodes as well, but never resends a non-idempotent append that the
//!   suspected node may have accepted. When another node turns out to be the leader, those appends end with an unknown
//!   outcome.
//!
//! # Terminology
//! `docs/reference/glossary.md` defines the terms that all crates share. This crate owns the following ones.
//!
//! - *Seed*: a configured address, through which the other nodes of the cluster are found.
//! - *Hello*: the first frame of each side on a connection. A node's hello names its cluster and lists the nodes.
//! - *Lane*: the number by which a request selects one of the client's connections to an address.
//! - *Route*: the known leader and the waiting requests of one destination, such as a partition.
//! - *Long poll*: a read that waits at a node until there is new data, as when tailing a log or watching keys.

pub mod admin;
mod coalescer;
mod commands;
mod connect_error;
mod connection;
mod consistent_core;
mod dispatcher;
mod driver;
mod event_loop;
mod groups;
mod handle;
mod key_space;
mod leases;
mod options;
mod request;
mod result_sinks;
mod round_trip;
mod route;
mod watch;
mod worker;

/// Parts of the client that the simulator and Tidelog's own tools need. They are unstable, and may change or
/// disappear in any version.
#[doc(hidden)]
pub mod internal {
    pub use crate::coalescer::{Coalescer, Recipient, Recipients};
    pub use crate::driver::Driver;
    pub use tidelog_api::internal::{Departure, PageFetcher, PageRead, Window};
}

/// The low-level API: the requests and replies of the protocol, and a client without a thread. It is meant for tools,
/// and for applications that drive a `tidelog-io` backend themselves.
pub mod wire {
    pub use crate::dispatcher::{Dispatcher, FinishedRequest};
    pub use crate::request::ClientRequest;
    pub use tidelog_protocol::{
        Admin, AdminReply, Operation, Read, Records, Reply, Request, Until, WaitPolicy, Write, WriterAcquired,
    };
}

use connection::Lanes;
// The tests of `dispatcher::disposition` compile a file of the protocol crate, which imports these from the crate root.
#[cfg(test)]
use tidelog_protocol::{BusyReason, InvalidReason, TransferReason, UnavailableReason};
use wire::{ClientRequest, Dispatcher, FinishedRequest, Reply};

pub use admin::Admin;
pub use connect_error::{ConnectAttempt, ConnectError, ConnectStatus};
pub use consistent_core::ConsistentCore;
pub use handle::{Client, connect};
pub use options::ClientOptions;
#[doc(inline)]
pub use tidelog_api::public::*;
pub use tidelog_io::{BackEnd, BackEndError};
#[cfg(feature = "tls")]
pub use tidelog_tls as tls;

/// The keys, watches, leases and task groups of the [`ConsistentCore`], the cluster's replicated metadata store.
pub mod coordination {
    pub use crate::groups::{HeldTask, Membership, TaskEvent};
    pub use crate::key_space::Conflict;
    pub use crate::leases::{Lease, ResourceHeld};
    pub use crate::watch::{Watch, WatchError};
    pub use tidelog_metadata::{Change, Claim, GroupView, KeyView, LeaseView, Task};
}

/// The permissions, quotas and passwords of clients.
pub mod permissions {
    pub use tidelog_metadata::{
        Account, AccountChange, DecoyKey, EVERY_CLIENT, Grant, PermissionKind, Quota, ScramMechanism,
        UserChange, UserView, Verifier,
    };
}

/// The nodes of a cluster, and the placement of its partitions on them.
pub mod placement {
    pub use crate::dispatcher::RoutingStats;
    pub use tidelog_metadata::{
        ClusterSettings, Disk, DiskReport, DiskUsage, Members, MoveReason, MoveRequest, NodeProgress,
        NodeView, PartitionView, RereplicationHold, RereplicationState, Topology,
    };
}
