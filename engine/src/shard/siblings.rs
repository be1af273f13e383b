//! Requests that other shards of the node answer, as a whole or in part.
//!
//! A client may ask any shard. A request for another shard's partition is forwarded to that shard's inbox, subject to
//! its bound, and the answer comes back through a queue. A client that appends is first redirected to the right shard,
//! so that it goes there from then on. If it comes back, its appends are forwarded, because it may not be able to reach
//! that address. Reads that may wait can take only a part of the slots; further ones are redirected too. A request that
//! concerns the whole node is answered by shard 0, which asks all others.

use super::{Shard, answer};
use crate::mailbox::answer::{Answers, queue};
use crate::mailbox::board::Board;
use crate::mailbox::origin::Origin;
use crate::model::router;
use crate::model::transport::Queue;
use crate::request::{NodeStatus, Reply, Request, RequestError, Response, UnavailableReason};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::time::Duration;
use tidelog_io::Io;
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
struct Bell(tidelog_io::Waker);

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        self.0.wake();
    }
}

/// The requests that a shard has forwarded to the other shards of its node.
pub(super) struct Siblings {
    board: Arc<Board>,
    answers: Answers,
    bell: Waker,
    /// The receiver of each outstanding answer, by tag.
    asked: BTreeMap<u64, Asked>,
    /// The number of forwarded reads that may wait.
    patient: usize,
    last: u64,
    /// Requests to all shards, by the tag of their first part.
    gathering: BTreeMap<u64, Gathering>,
    /// Shards that have queued requests and were not woken yet.
    unrung: BTreeSet<ShardId>,
    /// The time at which each client connection was first redirected for a partition.
    told: BTreeMap<(u64, PartitionId), Monotonic>,
}

enum Asked {
    One { origin: Origin, is_patient: bool },
    Part { of: u64 },
}

/// A request that every shard answers.
struct Gathering {
    origin: Origin,
    request: Request,
    parts: Vec<Response>,
    missing: usize,
    until: Monotonic,
}

impl Siblings {
    /// The requests that other shards have not answered.
    pub(super) fn queue(&self) -> Queue {
        Queue::new("hop_requests", self.asked.len(), ASKED_MAX)
    }

    pub(super) fn new(board: Arc<Board>, waker: tidelog_io::Waker) -> Siblings {
        Siblings {
            board,
            answers: queue(ASKED_MAX),
            bell: Waker::from(Arc::new(Bell(waker))),
            asked: BTreeMap::new(),
            patient: 0,
            last: 0,
            gathering: BTreeMap::new(),
            unrung: BTreeSet::new(),
            told: BTreeMap::new(),
        }
    }

    /// Forwards a request to a shard. A full inbox answers *busy*.
    fn ask(&mut self, shard: ShardId, request: Request, asked: Asked) -> u64 {
        self.last += 1;
        self.asked.insert(self.last, asked);
        let asker = self.answers.asker(self.last);
        // Dropping the `Asker` answers *unknown*.
        if let Some(inbox) = self.board.inbox(shard)
            && inbox.hand_over(request, asker)
        {
            self.unrung.insert(shard);
        }
        self.last
    }

    /// Whether a client is redirected to a partition's shard, instead of being served.
    fn tells(&mut self, now: Monotonic, connection: u64, partition: PartitionId) -> bool {
        if self.told.len() >= TOLD_MAX {
            self.told.clear();
        }
        let first = self.told.entry((connection, partition)).or_insert(now);
        if now.since(*first) >= TELLS_AGAIN {
            *first = now;
        }
        now.since(*first) < TELLS_FOR
    }

    /// Forgets the redirects of a client connection that has ended.
    pub(super) fn forget(&mut self, connection: u64) {
        let of = (connection, PartitionId(0))..=(connection, PartitionId(u64::MAX));
        self.told.extract_if(of, |_, _| true).for_each(drop);
    }

    fn is_full(&self, more: usize) -> bool {
        self.asked.len() + more > ASKED_MAX
    }

    /// The number of answers that have arrived.
    pub(super) fn answers(&self) -> usize {
        self.answers.len()
    }

    /// The earliest time at which a request to all shards is answered without the late ones.
    pub(super) fn deadline(&self) -> Option<Monotonic> {
        self.gathering.values().map(|gathering| gathering.until).min()
    }
}

impl Shard {
    /// The number of requests and answers that wait for this shard. A caller that drives the shard without a thread
    /// must give it a turn when this has grown since its last turn.
    pub fn mail(&self) -> usize {
        self.inbox.len() + self.siblings.as_ref().map_or(0, Siblings::answers)
    }

    /// Returns a request that this shard must answer itself, and forwards all others.
    pub(super) fn pass_on(&mut self, origin: Origin, request: Request) -> Option<(Origin, Request)> {
        let own = self.options.shard;
        let Some(siblings) = &mut self.siblings else { return Some((origin, request)) };
        let to = match (request.partition(), &origin) {
            (Some(partition), _) if self.options.is_here(partition) => return Some((origin, request)),
            (Some(partition), _) => router::owner(partition, self.options.shards),
            // This is one part of a request that shard 0 sent to all shards.
            (None, Origin::Local(_)) if own != ShardId(0) => return Some((origin, request)),
            (None, _) => ShardId(0),
        };
        if siblings.is_full(self.options.shards as usize) {
            answer(&mut *self.transport, origin, Err(RequestError::busy(RETRY_AFTER)));
            return None;
        }
        if to == own {
            let until = self.clock.now.after(PATIENCE);
            let of = siblings.last + 1;
            for shard in (1..self.options.shards).map(ShardId) {
                siblings.ask(shard, request.clone(), Asked::Part { of });
            }
            let missing = self.options.shards as usize - 1;
            let gathering = Gathering { origin, request, parts: Vec::new(), missing, until };
            siblings.gathering.insert(of, gathering);
            return None;
        }
        let appends =
            matches!(request, Request::Append { .. } | Request::OpenSession { .. } | Request::Command { .. });
        let is_patient = matches!(&request, Request::Read { patience, .. } | Request::Query { patience, .. } if !patience.time.is_zero());
        let (now, address) = (self.clock.now, self.own_address(to));
        let Some(siblings) = &mut self.siblings else { return None };
        if let (Origin::Client(client), Some(address), Some(partition)) =
            (&origin, address, request.partition())
            && (appends && siblings.tells(now, client.connection, partition)
                || is_patient && siblings.patient >= PATIENT_MAX)
        {
            let hint = Some(self.options.node);
            let error = RequestError::NotLeader { hint, address: Some(address.to_string()) };
            answer(&mut *self.transport, origin, Err(error));
        } else {
            siblings.patient += usize::from(is_patient);
            siblings.ask(to, request, Asked::One { origin, is_patient });
        }
        None
    }

    /// The address of a shard of this node. `None` before all shards listen, and without a network.
    fn own_address(&self, shard: ShardId) -> Option<Address> {
        let port = self.node.ports.get(usize::try_from(shard.get()).ok()?)?;
        self.addresses.get(&self.options.node).map(|base| base.with_port(*port))
    }

    /// Wakes the shards that have requests, and passes answers back.
    pub(super) fn hear_siblings(&mut self, _: &mut dyn Io) {
        let now = self.clock.now;
        let Some(siblings) = &mut self.siblings else { return };
        for shard in std::mem::take(&mut siblings.unrung) {
            siblings.board.inbox(shard).into_iter().for_each(|inbox| inbox.ring());
        }
        if siblings.asked.is_empty() {
            return;
        }
        let mut cx = Context::from_waker(&siblings.bell);
        while let Some((tag, response)) = siblings.answers.next_or_wake(&mut cx) {
            match siblings.asked.remove(&tag) {
                Some(Asked::One { origin, is_patient }) => {
                    siblings.patient -= usize::from(is_patient);
                    answer(&mut *self.transport, origin, response);
                }
                Some(Asked::Part { of }) => {
                    if let Some(gathering) = siblings.gathering.get_mut(&of) {
                        gathering.parts.push(response);
                        gathering.missing -= 1;
                    }
                }
                None => {}
            }
        }
        let done = |_: &u64, gathering: &mut Gathering| gathering.missing == 0 || now >= gathering.until;
        let gathered: Vec<Gathering> =
            siblings.gathering.extract_if(.., done).map(|(_, gathering)| gathering).collect();
        for Gathering { origin, request, parts, missing, .. } in gathered {
            let response = self.put_together(&request, parts, missing);
            answer(&mut *self.transport, origin, response);
        }
    }

    /// Combines the answers of the other shards and this one into the answer of the whole node.
    fn put_together(&mut self, request: &Request, parts: Vec<Response>, missing: usize) -> Response {
        if let Request::Status { first, partitions_max } = request {
            let mut status = self.status_of(*first, *partitions_max);
            for part in parts {
                if let Ok(Reply::Status(part)) = part {
                    add_status(&mut status, *part);
                }
            }
            cut_status(&mut status, usize::try_from(*partitions_max).unwrap_or(usize::MAX));
            status.trim_waits(first.get());
            return Ok(Reply::Status(Box::new(status)));
        }
        if missing > 0 {
            let why = "a shard of this node does not answer: it may be opening its log. Try again";
            return Err(RequestError::unavailable(UnavailableReason::Opening, why));
        }
        let mut led = 0;
        for part in parts {
            if let Reply::Drained { leads } = part? {
                led += leads;
            }
        }
        match request {
            Request::Drain { drained } => Ok(Reply::Drained { leads: led + self.set_drained(*drained) }),
            Request::AcceptTime => Ok(Reply::TimeAccepted { step_ms: self.steady.accept() }),
            Request::Raise => self.raise().map(|level| Reply::Raised { level }),
            _ => Err(RequestError::Unknown),
        }
    }
}

/// Adds another shard's status to that of the node.
fn add_status(all: &mut NodeStatus, part: NodeStatus) {
    all.partitions.extend(part.partitions);
    all.next_partition = all.next_partition.into_iter().chain(part.next_partition).min();
    all.connected.extend(part.connected);
    all.connected.sort_unstable();
    all.connected.dedup();
    all.stalled_ms = all.stalled_ms.max(part.stalled_ms);
    all.ranks_behind_ms = all.ranks_behind_ms.max(part.ranks_behind_ms);
    all.time_step_ms = std::cmp::max_by_key(all.time_step_ms, part.time_step_ms, |step| step.unsigned_abs());
    all.stalls += part.stalls;
    all.waiting_bytes += part.waiting_bytes;
    all.disk_free_bytes = all.disk_free_bytes.or(part.disk_free_bytes);
    all.disk_needed_bytes += part.disk_needed_bytes;
    all.disk_log_bytes += part.disk_log_bytes;
    if all.disk_trouble.is_empty() {
        all.disk_trouble = part.disk_trouble;
    }
    super::queues::add_bounds(&mut all.bounds, part.bounds);
    for wait in part.waits {
        // Each shard has a steady clock, but the node reports a wait for the time only once.
        if wait.kind != "time" || all.waits.iter().all(|known| known.kind != wait.kind) {
            all.waits.push(wait);
        }
    }
    all.scrub.extend(part.scrub);
    all.scrub.sort_by_key(|scrub| scrub.shard);
}

/// Keeps at most the first `most` partitions. Those that a shard did not list come with the next request.
fn cut_status(all: &mut NodeStatus, most: usize) {
    all.partitions.sort_by_key(|partition| partition.partition);
    if let Some(next) = all.next_partition {
        all.partitions.retain(|partition| partition.partition < next);
    }
    if let Some(first) = all.partitions.get(most) {
        all.next_partition = Some(first.partition);
        all.partitions.truncate(most);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::PartitionStatus;
    use tidelog_types::filled;

    /// Returns the status of one of `shards` shards, which holds its share of 20 partitions.
    fn part(shard: u64, shards: u64, first: u64, most: usize) -> NodeStatus {
        let mut held = (shard..20).step_by(shards as usize).filter(|partition| *partition >= first);
        let partitions: Vec<PartitionStatus> =
            held.by_ref().take(most).map(|partition| filled!(PartitionStatus { partition })).collect();
        filled!(NodeStatus { partitions, next_partition: held.next() })
    }

    #[test]
    fn a_status_in_pieces_names_each_partition_once() {
        for (shards, most) in [(2, 3), (3, 1), (4, 7), (4, 100)] {
            let (mut named, mut first) = (Vec::new(), Some(0));
            while let Some(from) = first {
                let mut all = part(0, shards, from, most);
                (1..shards).for_each(|shard| add_status(&mut all, part(shard, shards, from, most)));
                cut_status(&mut all, most);
                assert!(all.partitions.len() <= most);
                named.extend(all.partitions.iter().map(|partition| partition.partition));
                first = all.next_partition;
            }
            assert_eq!(named, (0..20).collect::<Vec<u64>>(), "{shards} shards, {most} at a time");
        }
    }
}
