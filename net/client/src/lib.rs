//! The client of a Tidelog cluster. It finds leaders, keeps many requests in flight, and never reports an
//! append as failed that may be in the log.
//!
//! [`connect`] returns a [`Cluster`], with the same handles as an embedded node has. The [`Client`] behind it runs on
//! a thread of its own and works over blocking calls: a program that depends on this crate links neither the engine
//! nor io_uring. [`wire`] has the same client without a thread.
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
//! # Guarantees (R4)
//! - A plain append is sent again only if the node said that nothing was appended. If its connection breaks
//!   or its time is up after it was sent, the result is [`Error::Unknown`].
//! - An append within a session is sent again under the same session and sequence until its time is up. It is
//!   in the log at most once.
//! - Requests of one partition on one lane are sent in the order in which they were submitted, and repeated
//!   in that order, also after a redirect. If a node refuses some of them for a time and accepts others, or
//!   falls silent, only a session keeps the order in the log.
//! - Retries end with the request's time. The time between them grows and is partly random.
//! - A node that is silent for longer than its share of a request's time is in doubt: the client asks other
//!   nodes as well, but never for an append that the silent node may have taken. When another node turns out
//!   to lead, those appends end as unknown.

pub mod admin;
mod commands;
mod consistent_core;
mod core;
mod driver;
mod groups;
mod handle;
mod key_space;
mod leases;
mod link;
mod options;
mod request;
mod route;
mod turns;
mod watch;
mod worker;

/// Parts of the client that the simulator needs. They are unstable, and may change or disappear in any version.
#[doc(hidden)]
pub mod internal {
    pub use crate::driver::Driver;
}

/// The low level: the requests and replies of the protocol, and a client without a thread. It is for tools, and for
/// programs that drive a back-end of `tidelog-io` themselves.
pub mod wire {
    pub use crate::core::{ClientCore, FinishedRequest};
    pub use crate::request::ClientRequest;
    pub use tidelog_protocol::{
        Admin, AdminReply, Operation, Read, Records, Reply, Request, TakenOver, Until, WaitPolicy, Write,
    };
}

use wire::{ClientCore, ClientRequest, FinishedRequest, Reply};

pub use admin::Admin;
pub use consistent_core::ConsistentCore;
pub use handle::{Client, connect};
pub use options::ClientOptions;
#[doc(inline)]
pub use tidelog_api::public::*;
pub use tidelog_io::{BackEnd, BackEndError};
#[cfg(feature = "tls")]
pub use tidelog_tls as tls;

/// The keys, watches, leases and groups of tasks of the [`ConsistentCore`].
pub mod coordination {
    pub use crate::groups::{HeldTask, Membership, TaskEvent};
    pub use crate::key_space::Conflict;
    pub use crate::leases::{Lease, ResourceHeld};
    pub use crate::watch::{Watch, WatchError};
    pub use tidelog_metadata::{Change, Claim, GroupView, KeyView, LeaseView, Task};
}

/// The rights and quotas of clients.
pub mod rights {
    pub use tidelog_metadata::{Account, AccountChange, EVERY_CLIENT, Grant, Quota, Right};
}

/// The nodes of a cluster, and the places of its partitions.
pub mod placement {
    pub use crate::core::Routing;
    pub use tidelog_metadata::{
        Brake, ClusterSettings, Disk, DiskReport, DiskUsage, HealingState, Members, NodeProgress, NodeView,
        Order, PartitionView, Reason, Site,
    };
}
