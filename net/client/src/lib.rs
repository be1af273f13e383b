//! The client of a Tidelog cluster. It finds leaders, keeps many requests in flight, and never reports an
//! append as failed that may be in the log.
//!
//! [`Client`] runs on a thread of its own and works over blocking calls: a program that depends on this crate
//! links neither the engine nor io_uring. [`ClientCore`] is the same client without a thread, for programs
//! that drive a back-end of `tidelog-io` themselves.
//!
//! # Examples
//! ```no_run
//! use tidelog_client::{Client, ClientOptions, Level, Outcome, PartitionId, Target};
//! let client = Client::connect(ClientOptions::new(vec!["127.0.0.1:7101".parse()?]))?;
//! match client.append(PartitionId(0), "hello").wait() {
//!     Ok(done) => println!("durable on a majority at index {}", done.index),
//!     Err(error) if error.outcome() == Outcome::Unknown => println!("it may be in the log: {error}"),
//!     Err(error) => println!("it is not in the log: {error}"),
//! }
//! let read = client.read(PartitionId(0), .., Level::Linearizable, Target::Leader).wait()?;
//! for record in read {
//!     println!("{}: {} bytes", record.index, record.payload.len());
//! }
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Guarantees (R4)
//! - A plain append is sent again only if the node said that nothing was appended. If its connection breaks
//!   or its time is up after it was sent, the result is [`ClientError::Unknown`].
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
mod consistent_core;
mod core;
mod driver;
mod error;
mod groups;
mod handle;
mod key_space;
mod leases;
mod link;
mod options;
mod request;
mod request_queue;
mod reserve;
mod route;
mod tail;
mod watch;
mod worker;

/// Parts of the client that the simulator needs. They are unstable, and may change or disappear in any version.
#[doc(hidden)]
pub mod internal {
    pub use crate::driver::Driver;
}

pub use self::core::{ClientCore, Done, Routing};
pub use admin::Admin;
pub use consistent_core::{ConsistentCore, Steps};
pub use error::ClientError;
pub use groups::{HeldTask, Membership, TaskEvent};
pub use handle::{Client, Pending};
pub use key_space::Conflict;
pub use leases::{Held, Lease};
pub use options::ClientOptions;
pub use request::{ClientRequest, Target};
pub use request_queue::{Completed, RequestQueue};
pub use reserve::{Permit, Reserving};
pub use tail::{BlockingTail, Tail};
pub use tidelog_io::{BackEnd, BackEndError};
pub use tidelog_metadata::{
    Change, Claim, GroupView, KeyView, LeaseView, Members, NodeProgress, NodeView, Order, PartitionView,
    Reason, Task,
};
pub use tidelog_protocol::tail::{From, TailError, TailEvent};
pub use tidelog_protocol::{
    Appended, BusyReason, DamageStatus, InvalidReadToken, InvalidReason, Level, NodeStatus, Outcome,
    PartitionStatus, Read, ReadToken, Record, Records, Reply, Request, RequestError, TransferReason,
    UnavailableReason, Until, WaitPolicy, WaitStatus,
};
pub use tidelog_types::{
    Address, AppendOptions, Expect, Fence, Generation, Index, NodeId, PartitionId, Position, ReplicatedMs,
    ResourceId, Sequence, SessionId, SessionKey, SessionRef,
};
pub use watch::{Watch, WatchError};
