//! Requests that other shards of the node answer, as a whole or in part.
//!
//! A client may ask any shard. A request for another shard's partition is forwarded to that shard's inbox, subject to
//! its bound, and the answer comes back through a queue. A client that appends is first redirected to the right shard,
//! so that it goes there from then on. If it comes back, its appends are forwarded, because it may not be able to reach
//! that address. Reads that may wait can take only a part of the slots, and a client only its share; further requests are
//! redirected too. A request that
//! concerns the whole node is answered by shard 0, which asks all others.

use crate::mailbox::answer::Answers;
use crate::mailbox::origin::Origin;
use crate::mailbox::shared_view::SharedView;
use crate::model::options::Options;
use crate::model::router;
use crate::model::transport::{QueueLevel, Transport, Work};
use crate::request::{Read, Request, RequestError, Response, Write};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::time::Duration;
use tidelog_types::{Address, Monotonic, PartitionId, ShardId};

/// The maximum number of a shard's forwarded requests that are unanswered.
const ASKED_MAX: usize = 4096;
/// The maximum number of forwarded reads that may wait at the other shard, for up to a minute.
const PATIENT_MAX: usize = ASKED_MAX / 2;
/// The retry delay for a caller when `ASKED_MAX` is reached.
const RETRY_AFTER: Duration = Duration::from_millis(10);
/// The longest time that the node's status waits for a shard that is opening its WAL.
const PATIENCE: Duration = Duration::from_millis(500);

/// The time for which all appends of a client to a partition are redirected, so that none overtakes another.
const TELLS_FOR: Duration = Duration::from_millis(200);
/// Time after which a client is redirected again.
const TELLS_AGAIN: Duration = Duration::from_secs(60);
/// The maximum number of (client, partition) pairs whose redirect is remembered.
const TOLD_MAX: usize = 1 << 16;

/// Wakes the shard when an answer comes.
struct ShardWaker(tidelog_io::Waker);

impl Wake for ShardWaker {
    fn wake(self: Arc<Self>) {
        self.0.wake();
    }
}

/// The requests that a shard has forwarded to the other shards of its node.
pub(in crate::shard) struct Siblings {
    shared_view: Arc<SharedView>,
    answers: Answers,
    bell: Waker,
    /// The receiver of each outstanding answer, by tag.
    asked: BTreeMap<u64, ForwardedRequest>,
    /// The number of forwarded reads that may wait.
    patient: usize,
    last: u64,
    /// Requests to all shards, by the tag of their first part.
    gathering: BTreeMap<u64, NodeRequest>,
    /// Shards that have queued requests and were not woken yet.
    unrung: BTreeSet<ShardId>,
    told: Redirects,
}

/// The time at which each client connection was first redirected for a partition.
#[derive(Default)]
struct Redirects(BTreeMap<(u64, PartitionId), Monotonic>);

impl Redirects {
    /// Whether a client is redirected to a partition's shard, instead of being served.
    fn redirects(
        &mut self,
        now: Monotonic,
        throttled: Duration,
        connection: u64,
        partition: PartitionId,
    ) -> bool {
        // Appends that were sent together must seem to arrive together, so a connection's time stands still while it waits.
        let now = Monotonic(0).after(now.since(Monotonic(0).after(throttled)));
        if self.0.len() >= TOLD_MAX {
            self.0.clear();
        }
        let first = self.0.entry((connection, partition)).or_insert(now);
        if now.since(*first) >= TELLS_AGAIN {
            *first = now;
        }
        now.since(*first) < TELLS_FOR
    }
}

enum ForwardedRequest {
    One { origin: Origin, is_waitable_read: bool },
    Part { of: u64 },
}

/// A request that every shard answers.
pub(in crate::shard) struct NodeRequest {
    pub(in crate::shard) origin: Origin,
    pub(in crate::shard) request: Request,
    /// The answers of the other shards.
    pub(in crate::shard) parts: Vec<Response>,
    /// The number of shards that have not answered.
    pub(in crate::shard) missing: usize,
    until: Monotonic,
}

impl Siblings {
    /// The requests that other shards have not answered.
    pub(in crate::shard) fn queue(&self) -> QueueLevel {
        QueueLevel::new("hop_requests", self.asked.len(), ASKED_MAX)
    }

    pub(in crate::shard) fn new(shared_view: Arc<SharedView>, waker: tidelog_io::Waker) -> Siblings {
        Siblings {
            shared_view,
            answers: Answers::default(),
            bell: Waker::from(Arc::new(ShardWaker(waker))),
            asked: BTreeMap::new(),
            patient: 0,
            last: 0,
            gathering: BTreeMap::new(),
            unrung: BTreeSet::new(),
            told: Redirects::default(),
        }
    }

    /// Forwards a request to a shard. A full inbox answers *busy*.
    fn ask(&mut self, shard: ShardId, request: Request, asked: ForwardedRequest) -> u64 {
        self.last += 1;
        self.asked.insert(self.last, asked);
        let asker = self.answers.responder_for(self.last);
        // Dropping the `Responder` answers *unknown*.
        if let Some(inbox) = self.shared_view.inbox(shard)
            && inbox.hand_over(request, asker)
        {
            self.unrung.insert(shard);
        }
        self.last
    }

    /// Forgets the redirects of a client connection that has ended.
    pub(in crate::shard) fn forget(&mut self, connection: u64) {
        let of = (connection, PartitionId(0))..=(connection, PartitionId(u64::MAX));
        self.told.0.extract_if(of, |_, _| true).for_each(drop);
    }

    fn is_full(&self, more: usize) -> bool {
        self.asked.len() + more > ASKED_MAX
    }

    /// The number of answers that have arrived.
    pub(in crate::shard) fn answers(&self) -> usize {
        self.answers.len()
    }

    /// The earliest time at which a request to all shards is answered without the late ones.
    pub(in crate::shard) fn deadline(&self) -> Option<Monotonic> {
        self.gathering.values().map(|gathering| gathering.until).min()
    }

    /// Returns a request that this shard must answer itself. Forwards all others, or passes them to `refuse`. `address`
    /// finds the address of a shard of this node.
    pub(in crate::shard) fn route(
        &mut self,
        options: &Options,
        now: Monotonic,
        transport: &mut dyn Transport,
        (origin, request): (Origin, Request),
        address: impl FnOnce(ShardId) -> Option<Address>,
        refuse: impl FnOnce(Origin, RequestError),
    ) -> Option<(Origin, Request)> {
        let own = options.shard;
        let to = match (request.partition(), &origin) {
            (Some(partition), _) if options.is_here(partition) => return Some((origin, request)),
            (Some(partition), _) => router::owner(partition, options.shards),
            // This is one part of a request that shard 0 sent to all shards.
            (None, Origin::Local(_)) if own != ShardId(0) => return Some((origin, request)),
            (None, _) => ShardId(0),
        };
        if self.is_full(request.as_run().map_or(0, |run| run.len()).max(options.shards as usize)) {
            refuse(origin, RequestError::busy(RETRY_AFTER));
            return None;
        }
        if to == own {
            let until = now.after(PATIENCE);
            let of = self.last + 1;
            for shard in (1..options.shards).map(ShardId) {
                self.ask(shard, request.clone(), ForwardedRequest::Part { of });
            }
            let missing = options.shards as usize - 1;
            let gathering = NodeRequest { origin, request, parts: Vec::new(), missing, until };
            self.gathering.insert(of, gathering);
            return None;
        }
        let appends = matches!(
            request,
            Request::Write(
                Write::Append { .. }
                    | Write::OpenSession { .. }
                    | Write::Command { .. }
                    | Write::Import { .. }
            )
        );
        let is_waitable_read = matches!(&request, Request::Read(Read::Records { wait_policy, .. } | Read::Query { wait_policy, .. }) if !wait_policy.time.is_zero());
        // All shards together must not fill the places of the one at which the reads wait.
        let places = if is_waitable_read {
            options.shards as usize
        } else {
            request.as_run().map_or(1, |run| run.len())
        };
        if let (Origin::Client(client), Some(address), Some(partition)) =
            (&origin, address(to), request.partition())
            && (appends
                && self.told.redirects(
                    now,
                    transport.throttled_for(client.connection),
                    client.connection,
                    partition,
                )
                || is_waitable_read && self.patient >= PATIENT_MAX
                || !transport.charge(*client, Work::Hop(places)))
        {
            let hint = Some(options.node);
            let error = RequestError::NotLeader { hint, address: Some(address.to_string()) };
            refuse(origin, error);
        } else if let Origin::Client(client) = origin
            && let Some(appends) = client.split_run(&request)
        {
            // The other shard can give a request only one answer.
            for (of, append) in appends {
                self.ask(to, append, ForwardedRequest::One { origin: Origin::Client(of), is_waitable_read });
            }
        } else {
            self.patient += usize::from(is_waitable_read);
            self.ask(to, request, ForwardedRequest::One { origin, is_waitable_read });
        }
        None
    }

    /// Wakes the shards that have requests, and passes answers to `answer`. Returns the requests to all shards whose
    /// parts are complete or late.
    pub(in crate::shard) fn poll(
        &mut self,
        now: Monotonic,
        mut answer: impl FnMut(Origin, Response),
    ) -> Vec<NodeRequest> {
        for shard in std::mem::take(&mut self.unrung) {
            self.shared_view.inbox(shard).into_iter().for_each(|inbox| inbox.ring());
        }
        if self.asked.is_empty() {
            return Vec::new();
        }
        let mut cx = Context::from_waker(&self.bell);
        while let Some(completed) = self.answers.take_or_wake(&mut cx) {
            let refusal =
                |error: tidelog_api::Error| error.refusal().cloned().unwrap_or(RequestError::Unknown);
            let (tag, response) = (completed.tag, completed.outcome.map_err(refusal));
            match self.asked.remove(&tag) {
                Some(ForwardedRequest::One { origin, is_waitable_read }) => {
                    self.patient -= usize::from(is_waitable_read);
                    answer(origin, response);
                }
                Some(ForwardedRequest::Part { of }) => {
                    if let Some(gathering) = self.gathering.get_mut(&of) {
                        gathering.parts.push(response);
                        gathering.missing -= 1;
                    }
                }
                None => {}
            }
        }
        let done = |_: &u64, gathering: &mut NodeRequest| gathering.missing == 0 || now >= gathering.until;
        self.gathering.extract_if(.., done).map(|(_, gathering)| gathering).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: the third append of a client with a rate was forwarded, and overtook two that were redirected.
    #[test]
    fn appends_that_waited_for_their_account_are_all_redirected() {
        let (mut told, ms) = (Redirects::default(), Duration::from_millis);
        let mut redirects =
            |now, throttled| told.redirects(Monotonic(0).after(ms(now)), ms(throttled), 1, PartitionId(1));
        assert!((0..100).all(|nth| redirects(101 * nth, 100 * nth)));
        assert!(!redirects(10_300, 10_000), "a client that comes back is served");
    }
}
