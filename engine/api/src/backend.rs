//! The interface between the public handles (`Cluster`, `Log`, `Partition` and so on) and their two backends: the
//! embedded engine and the network client.
//!
//! Nothing in this module is stable. Applications use the crate's root.

pub use crate::append_group::GroupMember;
pub use crate::blocking_wait::{EventLoop, offer_event_loop};
pub use crate::clock::Clock;
pub use crate::open_logs::OpenLogs;
pub use crate::response::{Responder, ResponseQueue, ResponseReceiver, channel};
pub use crate::shard_thread::{HostThreadGuard, assert_may_block, enter_node_thread, on_shard_thread};

use crate::Pending;
use crate::reads::Target;
use core::time::Duration;
use std::sync::Arc;
use tidelog_io::Waker;
use tidelog_protocol::{Reply, Request};
use tidelog_types::PartitionId;

/// The options that control how a request is routed to its node and retried.
#[derive(Clone, Debug, Default)]
pub struct SendOptions {
    /// The destination.
    pub target: Target,
    /// The lane, which selects one of the connections to the node. Requests are ordered only within a lane.
    pub lane: Option<u32>,
    /// The timeout, including retries. `None` selects the backend's default.
    pub timeout: Option<Duration>,
    /// Whether an append must not be retried after an unknown outcome, even if it is in a session, which would
    /// deduplicate the retry.
    pub no_retry: bool,
}

/// A transport for requests. No method blocks unless its documentation says so. A backend responds to every request
/// exactly once. It preserves the order of the writes from one thread to one partition, except for writes that it has
/// to retry or redirect, for example during a leadership transfer. Appends in a session stay in order even then.
pub trait Backend: core::fmt::Debug + Send + Sync {
    /// Returns the backend for the requests of one partition, which may cache a direct route to that partition.
    fn for_partition(self: Arc<Self>, partition: PartitionId) -> Arc<dyn Backend>;

    /// Queues a request, whose response goes to `responder`. The caller must wake the returned waker, which wakes the
    /// backend's thread. One wake-up is enough for any number of requests.
    #[must_use = "the request may wait until the backend is woken"]
    fn submit(&self, request: Request, send_options: &SendOptions, responder: Responder) -> Option<&Waker>;

    /// Adds a non-idempotent append of one record to a request that is waiting to be sent, and wakes the backend. That
    /// is much cheaper than [`Self::submit`], which the caller uses if this returns `None`.
    fn try_coalesce(&self, _: PartitionId, _record: &[u8], _: &SendOptions) -> Option<GroupMember> {
        None
    }

    /// Reports that a caller has stopped waiting for a read, so that the request can be cancelled.
    fn on_read_dropped(&self, partition: PartitionId);

    /// Whether a replica in this process serves the partition's reads.
    fn reads_locally(&self) -> bool;

    /// The tag that identifies the cluster, once it is known. It goes into read tokens, with which a later read demands
    /// to see a given write.
    fn cluster_tag(&self) -> Option<u32>;

    /// The source of time and of random numbers.
    fn clock(&self) -> &Clock;

    /// The logs to which the application has handles. They are tracked so that the handles learn of added partitions.
    fn open_logs(&self) -> &OpenLogs;
}

/// Sends one request and wakes the backend immediately. `map_reply` converts the reply to the result of the call.
#[inline]
pub fn send<T>(
    backend: &dyn Backend,
    request: Request,
    send_options: &SendOptions,
    map_reply: fn(Reply) -> Result<T, crate::Error>,
) -> Pending<T> {
    let (responder, receiver) = channel();
    if let Some(waker) = backend.submit(request, send_options, responder) {
        waker.wake();
    }
    Pending::new(receiver, map_reply)
}
