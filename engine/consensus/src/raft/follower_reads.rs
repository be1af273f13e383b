//! Linearizable reads on a replica that is not the leader.
//!
//! The replica asks the leader for a read index, which covers everything acknowledged before the request was sent. The
//! local log serves the read once it is committed up to that index. One request (a `ReadIndexRequest`) serves all reads
//! that arrived before it was sent. While a request is in flight, the next request waits for its response, but only
//! briefly, because the response may be lost.
//!
//! A request carries an ID of this replica's run (`run_id`) and a sequence number. Neither is ever reused. A response
//! counts only for reads that arrived before its request was sent, because a late response, or one meant for an earlier
//! process of this node, may be older than the state that a read must reflect.
//!
//! Requests and responses may be lost, and leaders change, so the request is retried as long as a read is waiting. The
//! caller cancels a read with [`crate::Observation::ReadCancelled`].

use crate::raft::READS_MAX;
use crate::raft::effects::{Effects, ReadOutcome};
use crate::raft::unavailable::Unavailable;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tidelog_types::memory::ConstDefault;
use tidelog_types::{Generation, Index, Monotonic, NodeId};

/// The maximum number of requests in flight. Beyond it, the oldest requests are dropped.
const IN_FLIGHT_MAX: usize = 32;
/// A request is retried after the election timeout divided by this factor.
const RETRIES_PER_TIMEOUT: u32 = 4;
/// New reads wait for the response to an earlier request for at most the heartbeat interval divided by this factor.
const REQUESTS_PER_HEARTBEAT: u32 = 8;

#[derive(Clone, Copy, Debug)]
struct ReadIndexRequest {
    number: u64,
    to: NodeId,
    sent_at: Monotonic,
}

/// The reads on a follower that are waiting for a read index, or for that index to commit locally.
#[derive(Clone, Debug, Default)]
pub(super) struct FollowerReads {
    /// The number of requests sent so far.
    requests_sent: u64,
    /// Maps the caller's ID of each read to the number of the first request sent after the read arrived.
    awaiting_index: BTreeMap<u64, u64>,
    /// Reads that have a read index: the index that must be committed here, the caller's ID of the read, and the time
    /// at which the request was sent.
    awaiting_commit: BTreeSet<(Index, u64, Monotonic)>,
    in_flight: VecDeque<ReadIndexRequest>,
    /// The leader and generation that the last request was sent to.
    last_target: (Option<NodeId>, Generation),
    /// The time of the next request, if a read is still waiting then.
    next_request_at: Monotonic,
    /// The time until which new reads wait for the response to the request in flight.
    batch_until: Monotonic,
    /// The entries committed here cover everything acknowledged before this time.
    fresh_since: Option<Monotonic>,
}

impl ConstDefault for FollowerReads {
    const DEFAULT: &FollowerReads = &FollowerReads {
        requests_sent: 0,
        awaiting_index: BTreeMap::new(),
        awaiting_commit: BTreeSet::new(),
        in_flight: VecDeque::new(),
        last_target: (None, Generation::ZERO),
        next_request_at: Monotonic(0),
        batch_until: Monotonic(0),
        fresh_since: None,
    };
}

impl FollowerReads {
    pub(super) fn is_empty(&self) -> bool {
        self.awaiting_index.is_empty() && self.awaiting_commit.is_empty()
    }

    /// Whether a read is waiting for a read index.
    pub(super) fn needs_index(&self) -> bool {
        !self.awaiting_index.is_empty()
    }

    /// The time of the next request, if a read is still waiting then.
    pub(super) fn deadline(&self) -> Monotonic {
        self.next_request_at
    }

    pub(super) fn fresh_since(&self) -> Option<Monotonic> {
        self.fresh_since
    }

    /// Records that the entries committed here cover everything acknowledged before `time`.
    pub(super) fn record_fresh_since(&mut self, time: Option<Monotonic>) {
        self.fresh_since = self.fresh_since.max(time);
    }

    /// Queues a read under the caller's ID, unless too many reads are pending.
    pub(super) fn push(&mut self, read_id: u64) -> Result<(), Unavailable> {
        if self.awaiting_index.len() + self.awaiting_commit.len() >= READS_MAX {
            return Err(Unavailable::Busy);
        }
        // The first read that needs a new request schedules it. Later reads share that request.
        if self.awaiting_index.last_key_value().is_none_or(|(_, number)| *number <= self.requests_sent) {
            self.next_request_at = self.batch_until;
        }
        self.awaiting_index.insert(read_id, self.requests_sent + 1);
        Ok(())
    }

    pub(super) fn cancel(&mut self, read_id: u64) {
        if self.awaiting_index.remove(&read_id).is_none() {
            self.awaiting_commit.retain(|(_, id, _)| *id != read_id);
        }
    }

    /// Returns the number of a new request to the `leader` of `generation`, if one is due.
    pub(super) fn next_request(
        &mut self,
        now: Monotonic,
        leader: NodeId,
        generation: Generation,
        heartbeat: Duration,
        election_timeout: Duration,
    ) -> Option<u64> {
        let target = (Some(leader), generation);
        if now < self.next_request_at && self.last_target == target {
            return None;
        }
        let retry_interval = heartbeat.max(election_timeout / RETRIES_PER_TIMEOUT);
        (self.last_target, self.next_request_at) = (target, now.after(retry_interval));
        self.requests_sent += 1;
        if self.in_flight.len() >= IN_FLIGHT_MAX {
            self.in_flight.pop_front();
        }
        self.in_flight.push_back(ReadIndexRequest { number: self.requests_sent, to: leader, sent_at: now });
        self.batch_until = now.after(heartbeat / REQUESTS_PER_HEARTBEAT);
        Some(self.requests_sent)
    }

    /// Handles the response of `from` to the request `number`. Returns true if `index` is a valid read index for that
    /// request.
    pub(super) fn on_response(
        &mut self,
        now: Monotonic,
        from: NodeId,
        number: u64,
        index: Index,
        heartbeat: Duration,
    ) -> bool {
        let is_match =
            |sent_request: &&ReadIndexRequest| sent_request.number == number && sent_request.to == from;
        let Some(sent_request) = self.in_flight.iter().find(is_match).copied() else { return false };
        if index == Index::ZERO {
            // The responder is not the leader. The new leader will be known soon.
            self.in_flight.retain(|sent_request| sent_request.number != number);
            self.next_request_at = self.next_request_at.min(now.after(heartbeat));
            return false;
        }
        self.in_flight.retain(|sent_request| sent_request.number > number);
        if number == self.requests_sent {
            // No request is in flight any more, so the reads that have arrived since need not wait.
            (self.batch_until, self.next_request_at) = (Monotonic(0), Monotonic(0));
        }
        let served_read_ids: Vec<u64> = self
            .awaiting_index
            .iter()
            .take_while(|(_, first_request)| **first_request <= number)
            .map(|(read_id, _)| *read_id)
            .collect();
        for read_id in served_read_ids {
            self.awaiting_index.remove(&read_id);
            self.awaiting_commit.insert((index, read_id, sent_request.sent_at));
        }
        true
    }

    /// Retries the request immediately, because the channel to the leader changed and messages may have been lost.
    pub(super) fn retry_now(&mut self) {
        self.next_request_at = Monotonic(0);
    }

    /// Completes the reads whose read index is at most this replica's `high_water`.
    pub(super) fn complete_up_to(&mut self, high_water: Index, effects: &mut Effects) {
        while let Some((index, read_id, sent_at)) =
            self.awaiting_commit.first().copied().filter(|(read_index, ..)| *read_index <= high_water)
        {
            self.awaiting_commit.pop_first();
            self.fresh_since = self.fresh_since.max(Some(sent_at));
            effects.reads.push((read_id, ReadOutcome::At(index)));
        }
    }

    /// Rejects all reads because this replica became leader. The callers must retry them as leader reads.
    pub(super) fn reject_all(&mut self, effects: &mut Effects) {
        let awaiting_index = core::mem::take(&mut self.awaiting_index).into_keys();
        let awaiting_commit =
            core::mem::take(&mut self.awaiting_commit).into_iter().map(|(_, read_id, _)| read_id);
        effects
            .reads
            .extend(awaiting_index.chain(awaiting_commit).map(|read_id| (read_id, ReadOutcome::NotLeader)));
        self.in_flight.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: NodeId = NodeId(2);
    const HEARTBEAT: Duration = Duration::from_nanos(80);

    fn next_request(reads: &mut FollowerReads, now: u64) -> Option<u64> {
        reads.next_request(Monotonic(now), LEADER, Generation(1), HEARTBEAT, HEARTBEAT * 10)
    }

    #[test]
    fn response_serves_only_reads_that_preceded_its_request() {
        // Read 1 arrives before request 1 is sent, and read 2 after it. The response carries the read index 4.
        let mut reads = FollowerReads::default();
        let mut effects = Effects::default();
        reads.push(1).unwrap();
        assert_eq!(next_request(&mut reads, 5), Some(1));
        reads.push(2).unwrap();
        assert_eq!(next_request(&mut reads, 6), None, "the second read waits for the first response");
        assert!(
            !reads.on_response(Monotonic(7), NodeId(3), 1, Index(4), HEARTBEAT),
            "the request was not sent to that node"
        );
        assert!(reads.on_response(Monotonic(7), LEADER, 1, Index(4), HEARTBEAT));
        reads.complete_up_to(Index(3), &mut effects);
        assert!(effects.reads.is_empty());
        reads.complete_up_to(Index(9), &mut effects);
        assert_eq!(effects.reads, [(1, ReadOutcome::At(Index(4)))]);
        assert_eq!((reads.fresh_since(), next_request(&mut reads, 7)), (Some(Monotonic(5)), Some(2)));
    }
}
