//! Forwards requests that other shards of the same node must handle, entirely or in part.
//!
//! A client may send a request to any shard. A request for another shard's partition is forwarded to that shard's
//! bounded inbox, and the response comes back through a queue. A client that appends is first redirected to the right
//! shard, so that it connects there from then on. If the client comes back, its appends are forwarded, because it may
//! be unable to reach that address.
//!
//! Long-polling reads may use only some of the forwarding slots, and each client only its share; further requests are
//! redirected too. A request that concerns the whole node is handled by shard 0, which queries all other shards.

use crate::mailbox::handle_counters::Caller;
use crate::mailbox::reply_to::ReplyTo;
use crate::mailbox::response::ResponseQueue;
use crate::mailbox::shared_view::SharedView;
use crate::model::options::Options;
use crate::model::router;
use crate::model::transport::{ClientRef, ClientTransport, QueueLevel, Work};
use crate::request::{Read, Request, RequestError, Response, Write};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::time::Duration;
use tidelog_types::{Address, Monotonic, PartitionId, ShardId};

/// The maximum number of requests that a shard has forwarded and that still await a response.
const FORWARDED_MAX: usize = 4096;
/// The maximum number of forwarded long-polling reads, which may wait at the other shard for up to a minute.
const LONG_POLLS_MAX: usize = FORWARDED_MAX / 2;
/// The retry delay for a caller when `FORWARDED_MAX` is reached.
const RETRY_AFTER: Duration = Duration::from_millis(10);
/// How long a request to all shards, such as the node's status, waits for a shard that is opening its WAL.
const GATHER_TIMEOUT: Duration = Duration::from_millis(500);

/// How long all of a client's appends to a partition are redirected, so that a forwarded append cannot overtake a
/// redirected one.
const REDIRECT_WINDOW: Duration = Duration::from_millis(200);
/// The time after which a client is redirected again.
const REDIRECT_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of (client, partition) pairs whose redirect is remembered.
const REDIRECTS_MAX: usize = 1 << 16;

/// Wakes the shard when a response arrives.
struct ShardWaker(tidelog_io::Waker);

impl Wake for ShardWaker {
    fn wake(self: Arc<Self>) {
        self.0.wake();
    }
}

/// The requests that a shard has forwarded to the other shards of its node.
pub(in crate::shard) struct Siblings {
    shared_view: Arc<SharedView>,
    responses: ResponseQueue,
    waker: Waker,
    /// The destination of each outstanding response, by tag (the sequence number of the forwarded request).
    in_flight: BTreeMap<u64, ForwardedRequest>,
    /// The number of forwarded long-polling reads.
    long_polls: usize,
    last_tag: u64,
    /// Requests to all shards, by the tag of their first part.
    node_requests: BTreeMap<u64, NodeRequest>,
    /// Shards to which requests were forwarded, and which have not been woken yet.
    shards_to_wake: BTreeSet<ShardId>,
    redirects: Redirects,
}

/// The time at which each client connection was first redirected for a partition.
#[derive(Default)]
struct Redirects(BTreeMap<(u64, PartitionId), Monotonic>);

impl Redirects {
    /// Whether a client's append should be redirected to the partition's shard instead of being forwarded.
    fn should_redirect(
        &mut self,
        now: Monotonic,
        throttled_for: Duration,
        connection: u64,
        partition: PartitionId,
    ) -> bool {
        // Appends that were sent together must appear to arrive together, so the time for which a connection was
        // throttled does not count.
        let now = Monotonic(0).after(now.since(Monotonic(0).after(throttled_for)));
        if self.0.len() >= REDIRECTS_MAX {
            self.0.clear();
        }
        let first_redirect = self.0.entry((connection, partition)).or_insert(now);
        if now.since(*first_redirect) >= REDIRECT_INTERVAL {
            *first_redirect = now;
        }
        now.since(*first_redirect) < REDIRECT_WINDOW
    }
}

/// Where the response to a forwarded request goes.
enum ForwardedRequest {
    /// A request for one other shard, whose response goes to the original sender.
    Single { reply_to: ReplyTo, is_long_poll: bool },
    /// One shard's part of the [`NodeRequest`] that is stored under `first_tag`.
    Part { first_tag: u64 },
}

/// A request that concerns the whole node, so every shard responds to it.
pub(in crate::shard) struct NodeRequest {
    pub(in crate::shard) reply_to: ReplyTo,
    pub(in crate::shard) request: Request,
    /// The responses of the other shards.
    pub(in crate::shard) responses: Vec<Response>,
    /// The number of shards that have not responded yet.
    pub(in crate::shard) missing: usize,
    deadline: Monotonic,
}

impl Siblings {
    /// The number of forwarded requests that await a response, with its limit.
    pub(in crate::shard) fn queue_level(&self) -> QueueLevel {
        QueueLevel::new("forwarded_requests", self.in_flight.len(), FORWARDED_MAX)
    }

    pub(in crate::shard) fn new(shared_view: Arc<SharedView>, waker: tidelog_io::Waker) -> Siblings {
        Siblings {
            shared_view,
            responses: ResponseQueue::default(),
            waker: Waker::from(Arc::new(ShardWaker(waker))),
            in_flight: BTreeMap::new(),
            long_polls: 0,
            last_tag: 0,
            node_requests: BTreeMap::new(),
            shards_to_wake: BTreeSet::new(),
            redirects: Redirects::default(),
        }
    }

    /// Forwards a request to a shard, and returns its tag. If the shard's inbox is full, the response is busy.
    fn forward(&mut self, shard: ShardId, request: Request, destination: ForwardedRequest) -> u64 {
        self.last_tag += 1;
        self.in_flight.insert(self.last_tag, destination);
        let responder = self.responses.responder_for(self.last_tag);
        // If the `Responder` is dropped, the response is unknown.
        if let Some(inbox) = self.shared_view.inbox(shard)
            && inbox.enqueue(request, responder, Caller::Node)
        {
            self.shards_to_wake.insert(shard);
        }
        self.last_tag
    }

    /// Forgets the redirects of a client connection that has closed.
    pub(in crate::shard) fn forget(&mut self, connection: u64) {
        let keys = (connection, PartitionId(0))..=(connection, PartitionId(u64::MAX));
        self.redirects.0.extract_if(keys, |_, _| true).for_each(drop);
    }

    fn is_full(&self, additional_requests: usize) -> bool {
        self.in_flight.len() + additional_requests > FORWARDED_MAX
    }

    /// The number of responses that have arrived.
    pub(in crate::shard) fn response_count(&self) -> usize {
        self.responses.len()
    }

    /// The earliest time at which a request to all shards completes without the responses that are still missing.
    pub(in crate::shard) fn deadline(&self) -> Option<Monotonic> {
        self.node_requests.values().map(|node_request| node_request.deadline).min()
    }

    /// Returns the request if this shard must handle it itself. Otherwise forwards it, or passes an error to `reject`.
    /// `address` looks up the address of a shard of this node.
    pub(in crate::shard) fn route(
        &mut self,
        options: &Options,
        now: Monotonic,
        transport: &mut dyn ClientTransport,
        (reply_to, request): (ReplyTo, Request),
        address: impl FnOnce(ShardId) -> Option<Address>,
        reject: impl FnOnce(ReplyTo, RequestError),
    ) -> Option<(ReplyTo, Request)> {
        let local_shard = options.shard;
        let target_shard = match (request.partition(), &reply_to) {
            (Some(partition), _) if options.owns_partition(partition) => return Some((reply_to, request)),
            (Some(partition), _) => router::owner(partition, options.shards),
            // This is one part of a request that shard 0 sent to all shards.
            (None, ReplyTo::Local(..)) if local_shard != ShardId(0) => return Some((reply_to, request)),
            (None, _) => ShardId(0),
        };
        if self.is_full(
            request.as_coalesced().map_or(0, |coalesced| coalesced.len()).max(options.shards as usize),
        ) {
            reject(reply_to, RequestError::busy(RETRY_AFTER));
            return None;
        }
        // The request concerns the whole node and this is shard 0, so send one part to each of the other shards.
        if target_shard == local_shard {
            let deadline = now.after(GATHER_TIMEOUT);
            let first_tag = self.last_tag + 1;
            for shard in (1..options.shards).map(ShardId) {
                self.forward(shard, request.clone(), ForwardedRequest::Part { first_tag });
            }
            let missing = options.shards as usize - 1;
            let node_request = NodeRequest { reply_to, request, responses: Vec::new(), missing, deadline };
            self.node_requests.insert(first_tag, node_request);
            return None;
        }
        let is_append = matches!(
            request,
            Request::Write(
                Write::Append { .. }
                    | Write::OpenSession { .. }
                    | Write::Command { .. }
                    | Write::Import { .. }
            )
        );
        let is_long_poll = matches!(&request, Request::Read(Read::Records { wait_policy, .. } | Read::Query { wait_policy, .. }) if !wait_policy.time.is_zero());
        // A long poll is charged once per shard, so that all shards together cannot fill the slots of the shard at
        // which the reads wait.
        let slots = if is_long_poll {
            options.shards as usize
        } else {
            request.as_coalesced().map_or(1, |coalesced| coalesced.len())
        };
        let mut needs_redirect = |client: ClientRef, partition| {
            let should_append_directly = is_append
                && self.redirects.should_redirect(
                    now,
                    transport.throttled_for(client.connection),
                    client.connection,
                    partition,
                );
            let has_too_many_long_polls = is_long_poll && self.long_polls >= LONG_POLLS_MAX;
            // The charge fails if the client has used up its share of the forwarding slots.
            should_append_directly
                || has_too_many_long_polls
                || !transport.charge(client, Work::Forward(slots))
        };
        if let (ReplyTo::Client(client), Some(address), Some(partition)) =
            (&reply_to, address(target_shard), request.partition())
            && needs_redirect(*client, partition)
        {
            let hint = Some(options.node);
            let error = RequestError::NotLeader { hint, address: Some(address.to_string()) };
            reject(reply_to, error);
        } else if let ReplyTo::Client(client) = reply_to
            && let Some(appends) = client.split_coalesced(&request)
        {
            // The other shard can send only one response per request, so coalesced appends are forwarded individually.
            for (append_client, append) in appends {
                self.forward(
                    target_shard,
                    append,
                    ForwardedRequest::Single { reply_to: ReplyTo::Client(append_client), is_long_poll },
                );
            }
        } else {
            self.long_polls += usize::from(is_long_poll);
            self.forward(target_shard, request, ForwardedRequest::Single { reply_to, is_long_poll });
        }
        None
    }

    /// Wakes the shards to which requests were forwarded, and passes the responses to `respond`. Returns the requests
    /// to all shards that are complete or have timed out.
    pub(in crate::shard) fn poll(
        &mut self,
        now: Monotonic,
        mut respond: impl FnMut(ReplyTo, Response),
    ) -> Vec<NodeRequest> {
        for shard in std::mem::take(&mut self.shards_to_wake) {
            self.shared_view.inbox(shard).into_iter().for_each(|inbox| inbox.wake());
        }
        if self.in_flight.is_empty() {
            return Vec::new();
        }
        let mut cx = Context::from_waker(&self.waker);
        while let Some(completed) = self.responses.take_or_register(&mut cx) {
            let rejection =
                |error: tidelog_api::Error| error.rejection().cloned().unwrap_or(RequestError::Unknown);
            let tag = completed.tag;
            let response = completed.outcome.map_err(rejection);
            match self.in_flight.remove(&tag) {
                Some(ForwardedRequest::Single { reply_to, is_long_poll }) => {
                    self.long_polls -= usize::from(is_long_poll);
                    respond(reply_to, response);
                }
                Some(ForwardedRequest::Part { first_tag }) => {
                    if let Some(node_request) = self.node_requests.get_mut(&first_tag) {
                        node_request.responses.push(response);
                        node_request.missing -= 1;
                    }
                }
                None => {}
            }
        }
        let is_done = |_: &u64, node_request: &mut NodeRequest| {
            node_request.missing == 0 || now >= node_request.deadline
        };
        self.node_requests.extract_if(.., is_done).map(|(_, node_request)| node_request).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: the third append of a rate-limited client was forwarded, and overtook two appends that had been
    /// redirected.
    #[test]
    fn throttled_appends_are_all_redirected() {
        let mut redirects = Redirects::default();
        let ms = Duration::from_millis;
        let mut is_redirected = |now_ms, throttled_ms| {
            redirects.should_redirect(Monotonic(0).after(ms(now_ms)), ms(throttled_ms), 1, PartitionId(1))
        };
        // The appends arrive 101 ms apart, but the client was throttled for 100 ms of each gap. They therefore count as
        // 1 ms apart, and all fall into the redirect window.
        assert!((0..100).all(|nth| is_redirected(101 * nth, 100 * nth)));
        assert!(!is_redirected(10_300, 10_000), "a client that comes back is served");
    }
}
