//! The seam between the handles and their two back-ends: the engine and the client.
//!
//! Nothing in here is stable. Programs use the crate's root.

pub use crate::answer::{Answer, Answers, Responder, channel};
pub use crate::clock::Clock;
pub use crate::open_logs::OpenLogs;
pub use crate::own_thread::{HostThread, assert_may_wait, enter_node_thread, on_shard_thread};
pub use crate::waiting::{Turns, offer_turns};
pub use crate::writer::WriterCore;

use crate::Pending;
use crate::reads::Target;
use core::time::Duration;
use std::sync::Arc;
use tidelog_io::Waker;
use tidelog_protocol::{Reply, Request};
use tidelog_types::PartitionId;

/// The way of a request to its node.
#[derive(Clone, Debug, Default)]
pub struct Via {
    /// The destination.
    pub target: Target,
    /// The lane, which selects one of the connections to the node.
    pub lane: Option<u32>,
    /// The time-out, including retries. `None` is the back-end's default.
    pub timeout: Option<Duration>,
    /// Whether an append must not be repeated after an unknown outcome, even in a session.
    pub once: bool,
}

/// A carrier of requests. No method blocks, except where it says so. It answers every request exactly once, and
/// passes on the writes of one thread to one partition in their order.
pub trait Backend: core::fmt::Debug + Send + Sync {
    /// Returns the back-end for the requests of one partition. It may keep a short cut to that partition.
    fn for_partition(self: Arc<Self>, partition: PartitionId) -> Arc<dyn Backend>;

    /// Queues a request. The caller must wake the returned waker, once for any number of requests.
    #[must_use = "the request may wait until the back-end is woken"]
    fn submit(&self, request: Request, via: &Via, responder: Responder) -> Option<&Waker>;

    /// Reports that nobody waits any more for a read, so that the request can be cancelled.
    fn note_dropped(&self, partition: PartitionId);

    /// Whether a replica in this process serves the partition's reads.
    fn reads_locally(&self) -> bool;

    /// The cluster's tag, once it is known.
    fn cluster_tag(&self) -> Option<u32>;

    /// The source of time and of random numbers.
    fn clock(&self) -> &Clock;

    /// The logs to which the program has handles.
    fn open_logs(&self) -> &OpenLogs;
}

/// Sends one request at once.
#[inline]
pub fn send<T>(
    backend: &dyn Backend,
    request: Request,
    via: &Via,
    map: fn(Reply) -> Result<T, crate::Error>,
) -> Pending<T> {
    let (responder, answer) = channel();
    if let Some(waker) = backend.submit(request, via, responder) {
        waker.wake();
    }
    Pending::new(answer, map)
}
