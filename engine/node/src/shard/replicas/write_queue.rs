//! [`WriteQueue`] is the only place where a write waits between arriving at the shard and being proposed.
//!
//! Writes enter a single FIFO queue and leave it in batches, each of which has one tick's writes to one partition. The
//! queue is blocked while the WAL's current batch accepts no more ([`Blocked`]). A new partition that is not ready must
//! not block the queue, so its requests are set aside in [`HeldRequests`].
//!
//! - **Order.** The writes to one partition are proposed in the order in which they arrived.
//! - **Bounds.** A blocked queue leaves further requests in the *inbox*, the shard's queue of requests from other
//!   threads of this process. Per-connection budgets limit the writes of network clients. The held requests have their
//!   own limits, beyond which requests are rejected as busy.
//! - **Deadlines.** Each hold has a deadline. The queue has none, because it advances whenever a WAL batch is submitted
//!   or the leadership changes.
//! - **Rejections.** No queued or held request has had any effect yet, so any of them may be rejected.
//!
//! A coalesced request carries several appends that one client has sent together.
//!
//! The queue submits its writes to the replicas of a [`ReplicaSet`]. It does not inspect the WAL, and learns from a
//! replica that a write does not fit.

use super::replica_set::ReplicaSet;
use crate::mailbox::inbox::RETRY_AFTER;
use crate::mailbox::reply_to::{QueuedRequest, ReplyTo};
use crate::replica::{Blocked, Context, PartitionReplica};
use crate::request::{Read, Request, RequestError};
use crate::shard::DISK_FULL;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tidelog_types::{Monotonic, PartitionId};

/// The number of queued writes at which they are submitted to their replicas.
const SUBMIT_THRESHOLD: usize = 1024;
/// The maximum number of requests in all holds, and the limit for creating holds that have no request yet.
const HELD_MAX: usize = 4096;
/// The maximum payload bytes in all holds.
const HELD_BYTES_MAX: usize = 8 << 20;
/// How long a write waits for its partition's settings. This expires only if the log is missing from the leader's copy
/// of the catalog.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(1);

/// The bytes that a request counts against [`HELD_BYTES_MAX`].
fn payload_bytes(queued: &QueuedRequest) -> usize {
    match &queued.request {
        Request::Read(Read::Query { query, .. }) => query.len(),
        request => request.written_bytes(),
    }
}

/// What a new partition is still waiting for. Its requests are held, because a rejected request would be retried only
/// after a backoff.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(in crate::shard) enum HoldReason {
    /// The shard has not learned of the partition yet, or the partition's first election is in progress. Reads wait
    /// too.
    NoLeader,
    /// The leader's log has no settings yet, so a record could exceed the quota or be missing a required fencing token.
    NoSettings,
}

/// The requests that wait for one partition, in order.
#[derive(Debug)]
struct HeldRequests {
    deadline: Monotonic,
    requests: Vec<QueuedRequest>,
}

/// The writes of a shard that have not been proposed yet.
#[derive(Debug, Default)]
pub(in crate::shard) struct WriteQueue {
    queue: VecDeque<QueuedRequest>,
    /// Why the queue is blocked. Always `None` while the queue is empty.
    blocked: Option<Blocked>,
    /// The number of queued writes that are *paced*: they came through the inbox, and wait for the next WAL batch once
    /// the current batch has reached its target size.
    paced_count: usize,
    /// The number of writes that have arrived since the queue was last [grouped](Self::group_by_partition).
    ungrouped_count: usize,
    holds: BTreeMap<(PartitionId, HoldReason), HeldRequests>,
    held_count: usize,
    held_bytes: usize,
    is_disk_full: bool,
}

impl WriteQueue {
    /// Whether no request is queued or held.
    pub(in crate::shard) fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.held_count == 0
    }

    // --- admitting and submitting writes -----------------------------------------------------------------

    /// Whether a write can be queued without further checks. The checks run once for consecutive writes to one
    /// partition.
    #[inline]
    pub(in crate::shard) fn can_enqueue(&self, running: &ReplicaSet, id: PartitionId) -> bool {
        let can_start_batch = || {
            self.blocked().is_none()
                && !self.is_disk_full
                && !self.is_held(id, HoldReason::NoLeader)
                && running.get(id).is_some()
        };
        id != PartitionId::CORE && (self.extends_last_batch(id) || can_start_batch())
    }

    /// Moves up to `max_count` writes from the front of `requests` into the write queue, and returns how many it moved.
    #[inline]
    pub(in crate::shard) fn enqueue_writes(
        &mut self,
        running: &ReplicaSet,
        requests: &mut VecDeque<QueuedRequest>,
        max_count: usize,
    ) -> usize {
        let mut last_partition = None;
        let is_queueable_write = |queued: &&QueuedRequest| {
            let id = queued.partition;
            matches!(queued.request, Request::Write(_))
                && (last_partition.replace(id) == Some(id) || self.can_enqueue(running, id))
        };
        let count = requests
            .as_slices()
            .0
            .iter()
            .take(max_count.min(self.remaining_capacity()))
            .take_while(is_queueable_write)
            .count();
        self.push_paced(requests, count);
        count
    }

    /// Passes a request to its replica now, or queues it if it has to wait. The caller must first submit the queued
    /// writes.
    pub(in crate::shard) fn submit_request(
        &mut self,
        running: &mut ReplicaSet,
        cx: &mut Context<'_>,
        queued: QueuedRequest,
    ) {
        let is_write = matches!(queued.request, Request::Write(_));
        if is_write && (self.blocked().is_none() || must_stay_queued(running, &queued)) {
            self.push(queued.reply_to, queued.partition, queued.request);
            self.submit_writes(running, cx);
        } else {
            bypass(running, cx, queued);
        }
    }

    /// Submits the queued writes to their replicas, as far as they fit into the WAL's current batch.
    pub(in crate::shard) fn submit_writes(&mut self, running: &mut ReplicaSet, cx: &mut Context<'_>) {
        if self.next_batch().is_some() && !self.submit_batches(running, cx) {
            self.bypass_blocked_queue(running, cx);
        }
    }

    /// Retries the writes that were waiting for room in the WAL or for their partition's settings.
    #[inline]
    pub(in crate::shard) fn resume_writes(&mut self, running: &mut ReplicaSet, cx: &mut Context<'_>) {
        if self.is_empty() {
            return;
        }
        self.unblock();
        let is_ready = |id| !running.get(id).is_some_and(PartitionReplica::awaits_settings);
        let has_released_writes = self.has_holds()
            && self.release_settings_holds(cx.clock.now, is_ready, |reply_to, error| {
                cx.respond(reply_to, Err(error))
            });
        if !self.submit_batches(running, cx) && has_released_writes {
            self.bypass_blocked_queue(running, cx);
            // An append that arrived before the disk filled up must not block a trim.
            if self.is_disk_full {
                self.reject_disk_full(cx);
            }
        }
    }

    /// Submits the queued writes in batches by partition, so that each replica is looked up only once. Returns `false`
    /// if the queue is blocked.
    fn submit_batches(&mut self, running: &mut ReplicaSet, cx: &mut Context<'_>) -> bool {
        self.group_by_partition();
        while let Some(id) = self.next_batch() {
            running.prefetch(|| self.second_batch());
            let mut local_replica = running
                .get_without_touch(id)
                .expect("a replica's queued writes are rejected when it is dropped");
            if local_replica.awaits_settings() || self.is_held(id, HoldReason::NoSettings) {
                local_replica.touch();
                self.await_settings(cx.clock.now, |reply_to, error| cx.respond(reply_to, Err(error)));
                continue;
            }
            if self.first_batch_exceeds(local_replica.coalesced_appends_max()) {
                self.split_coalesced();
            }
            self.submit_batch(|writes| local_replica.handle_requests(cx, writes));
            if !local_replica.awaits_only_local_disk() {
                local_replica.touch();
            }
        }
        self.blocked().is_none()
    }

    /// Removes the requests that need no room in the WAL from a blocked queue and handles them, for example writes to
    /// partitions that another node leads.
    pub(super) fn bypass_blocked_queue(&mut self, running: &mut ReplicaSet, cx: &mut Context<'_>) {
        for queued in self.remove(|queued| !must_stay_queued(running, queued)) {
            bypass(running, cx, queued);
        }
    }

    /// Whether the disk has no space for another segment.
    #[inline]
    pub(in crate::shard) fn is_disk_full(&self) -> bool {
        self.is_disk_full
    }

    /// Rejects the queued writes. Until [`Self::on_space_available`], each further write has to pass the checks of the
    /// router.
    pub(super) fn on_disk_full(&mut self, cx: &mut Context<'_>) {
        self.is_disk_full = true;
        self.reject_disk_full(cx);
    }

    pub(super) fn on_space_available(&mut self) {
        self.is_disk_full = false;
    }

    fn reject_disk_full(&mut self, cx: &mut Context<'_>) {
        for write in self.remove(|_| true) {
            cx.respond(write.reply_to, Err(DISK_FULL));
        }
    }

    // --- the queue ---------------------------------------------------------------------------------------

    /// Adds a write to the back of the queue. Returns whether the queue is now long enough to be submitted.
    #[inline]
    pub(in crate::shard) fn push(
        &mut self,
        reply_to: ReplyTo,
        partition: PartitionId,
        request: Request,
    ) -> bool {
        self.ungrouped_count += 1;
        let write = QueuedRequest::new(reply_to, partition, request);
        self.paced_count += usize::from(write.is_paced);
        self.queue.push_back(write);
        self.remaining_capacity() == 0
    }

    /// Moves the first `count` of `writes`, which must all be paced, to the back of the queue.
    #[inline]
    fn push_paced(&mut self, writes: &mut VecDeque<QueuedRequest>, count: usize) {
        self.ungrouped_count += count;
        self.paced_count += count;
        if self.queue.is_empty() && count == writes.len() {
            std::mem::swap(&mut self.queue, writes);
        } else {
            self.queue.extend(writes.drain(..count));
        }
    }

    /// The number of writes that can still be queued before the queue must be submitted.
    #[inline]
    pub(in crate::shard) fn remaining_capacity(&self) -> usize {
        SUBMIT_THRESHOLD.saturating_sub(self.queue.len())
    }

    /// Groups the new writes by partition, preserving their order within each partition. Writes that were already
    /// waiting stay in front.
    #[inline]
    fn group_by_partition(&mut self) {
        let grouped_count = self.queue.len().saturating_sub(std::mem::take(&mut self.ungrouped_count));
        if self.queue.len() > grouped_count + 1
            && !self.queue.range(grouped_count..).is_sorted_by_key(|write| write.partition)
        {
            self.queue.make_contiguous()[grouped_count..].sort_by_cached_key(|write| write.partition);
        }
    }

    /// Whether a write to this partition would extend the last batch of an unblocked queue.
    #[inline]
    fn extends_last_batch(&self, partition: PartitionId) -> bool {
        self.blocked.is_none() && self.queue.back().is_some_and(|last| last.partition == partition)
    }

    /// The partition of the first batch, unless the queue is blocked.
    #[inline]
    pub(in crate::shard) fn next_batch(&self) -> Option<PartitionId> {
        self.queue.front().filter(|_| self.blocked.is_none()).map(|first| first.partition)
    }

    /// The partition of the batch after [`Self::next_batch`].
    fn second_batch(&self) -> Option<PartitionId> {
        let first = self.queue.front()?.partition;
        self.queue.iter().map(|write| write.partition).find(|partition| *partition != first)
    }

    /// Passes the front of the queue to `submit` until the first batch has been consumed. `submit` returns how many
    /// writes of that batch it has accepted, or an error that blocks the queue.
    #[inline]
    fn submit_batch(&mut self, mut submit: impl FnMut(&mut [QueuedRequest]) -> Result<usize, Blocked>) {
        let Some(id) = self.next_batch() else { return };
        while let (front, _) = self.queue.as_mut_slices()
            && front.first().is_some_and(|first| first.partition == id)
        {
            let accepted_count = match submit(front) {
                Ok(accepted_count) => accepted_count,
                Err(reason) => return self.blocked = Some(reason),
            };
            self.paced_count -= front[..accepted_count].iter().filter(|write| write.is_paced).count();
            if accepted_count == self.queue.len() {
                return self.queue.clear();
            }
            self.queue.drain(..accepted_count);
        }
    }

    /// Whether the first batch has more than `appends_max` appends. Each append of a coalesced request counts
    /// separately.
    #[inline]
    fn first_batch_exceeds(&self, appends_max: usize) -> bool {
        let count_appends = || {
            let batch = self.queue.iter().take_while(|write| write.partition == self.queue[0].partition);
            batch
                .map(|write| write.request.as_coalesced().map_or(1, |batch| batch.head().count as usize))
                .sum::<usize>()
        };
        // A short queue cannot exceed the limit even if all its requests are fully coalesced, which saves the count.
        self.queue.len() > appends_max / tidelog_protocol::COALESCED_APPENDS_MAX
            && (appends_max == 0 || count_appends() > appends_max)
    }

    /// Splits each coalesced client request in the first batch into its individual appends.
    fn split_coalesced(&mut self) {
        let id = self.next_batch();
        let first_batch = self.queue.iter().take_while(|write| Some(write.partition) == id);
        let coalesced = first_batch.enumerate().filter(|(_, write)| write.request.as_coalesced().is_some());
        let Some((last_coalesced_index, _)) = coalesced.last() else { return };
        let mut split_writes = Vec::new();
        for write in self.queue.drain(..=last_coalesced_index) {
            if let ReplyTo::Client(client) = write.reply_to
                && let Some(appends) = client.split_coalesced(&write.request)
            {
                split_writes.extend(appends.map(|(append_client, append)| {
                    QueuedRequest::new(ReplyTo::Client(append_client), write.partition, append)
                }));
            } else {
                split_writes.push(write);
            }
        }
        split_writes.into_iter().rev().for_each(|write| self.queue.push_front(write));
    }

    pub(in crate::shard) fn blocked(&self) -> Option<Blocked> {
        self.blocked
    }

    /// Unblocks the queue, so that its writes are retried.
    fn unblock(&mut self) {
        self.blocked = None;
    }

    /// Whether further requests should stay in the inbox, whose limit then applies backpressure. A single waiting write
    /// does not block the reads that follow it.
    pub(in crate::shard) fn blocks_inbox(&self) -> bool {
        self.blocked.is_some() && self.paced_count > 1
    }

    /// The number of queued writes that came through the inbox.
    pub(in crate::shard) fn paced_count(&self) -> usize {
        self.paced_count
    }

    /// Removes and returns the queued writes that match `predicate`. The remaining writes keep their order.
    fn remove(&mut self, predicate: impl Fn(&QueuedRequest) -> bool) -> VecDeque<QueuedRequest> {
        let mut removed = VecDeque::new();
        if self.queue.iter().any(&predicate) {
            (removed, self.queue) = self.queue.drain(..).partition(predicate);
            self.paced_count -= removed.iter().filter(|write| write.is_paced).count();
            self.blocked.take_if(|_| self.queue.is_empty());
        }
        removed
    }

    /// Removes all queued and held requests, and returns their reply-to addresses.
    pub(in crate::shard) fn abandon(&mut self) -> impl Iterator<Item = ReplyTo> + use<> {
        let empty_queue = WriteQueue { is_disk_full: self.is_disk_full, ..WriteQueue::default() };
        let WriteQueue { queue, holds, .. } = std::mem::replace(self, empty_queue);
        holds.into_values().flat_map(|hold| hold.requests).chain(queue).map(|queued| queued.reply_to)
    }

    /// Removes the writes for a replica that is being dropped, and returns their reply-to addresses.
    pub(in crate::shard) fn abandon_replica(
        &mut self,
        id: PartitionId,
    ) -> impl Iterator<Item = ReplyTo> + use<> {
        let held_writes = self.remove_holds(HoldReason::NoSettings, |partition, _| partition == id);
        held_writes.into_iter().chain(self.remove(|write| write.partition == id)).map(|write| write.reply_to)
    }

    // --- holds -------------------------------------------------------------------------------------------

    #[inline]
    pub(in crate::shard) fn has_holds(&self) -> bool {
        !self.holds.is_empty()
    }

    /// Whether a partition has a hold. If so, its later requests must wait too, so that they cannot overtake the held
    /// ones.
    #[inline]
    pub(in crate::shard) fn is_held(&self, id: PartitionId, reason: HoldReason) -> bool {
        self.has_holds() && self.holds.contains_key(&(id, reason))
    }

    /// The earliest deadline of any hold.
    pub(in crate::shard) fn deadline(&self) -> Option<Monotonic> {
        self.holds.values().map(|hold| hold.deadline).min()
    }

    /// Holds the requests for a partition whose first election is in progress, unless there are too many holds. An
    /// existing hold gets the new deadline.
    pub(in crate::shard) fn expect_leader(&mut self, id: PartitionId, deadline: Monotonic) {
        if self.holds.len() < HELD_MAX {
            self.holds
                .entry((id, HoldReason::NoLeader))
                .and_modify(|hold| hold.deadline = deadline)
                .or_insert(HeldRequests { deadline, requests: Vec::new() });
        }
    }

    /// Holds a request until its partition has a leader, or rejects it if the holds are full. `deadline` applies only
    /// to a new hold.
    pub(in crate::shard) fn await_leader(
        &mut self,
        queued: QueuedRequest,
        deadline: Monotonic,
        reject: impl FnOnce(ReplyTo, RequestError),
    ) {
        self.hold(HoldReason::NoLeader, queued, deadline, reject);
    }

    /// Removes and returns the requests whose partitions are ready or whose deadline has passed. The caller must handle
    /// them like new requests.
    pub(in crate::shard) fn release_leader_holds(
        &mut self,
        now: Monotonic,
        is_ready: impl Fn(PartitionId) -> bool,
    ) -> Vec<QueuedRequest> {
        self.remove_holds(HoldReason::NoLeader, |id, deadline| now >= deadline || is_ready(id))
    }

    /// Moves the first batch from the queue into a hold until its partition has settings.
    fn await_settings(&mut self, now: Monotonic, mut reject: impl FnMut(ReplyTo, RequestError)) {
        let id = self.next_batch();
        while let Some(write) = self.queue.pop_front_if(|write| Some(write.partition) == id) {
            self.paced_count -= usize::from(write.is_paced);
            self.hold(HoldReason::NoSettings, write, now.after(SETTINGS_TIMEOUT), &mut reject);
        }
    }

    /// Returns the held writes whose partitions are ready to the front of the queue, where they came from, and rejects
    /// the other writes whose deadline has passed. Returns whether any write was requeued.
    fn release_settings_holds(
        &mut self,
        now: Monotonic,
        is_ready: impl Fn(PartitionId) -> bool,
        mut reject: impl FnMut(ReplyTo, RequestError),
    ) -> bool {
        let len_before = self.queue.len();
        for write in self.remove_holds(HoldReason::NoSettings, |id, _| is_ready(id)).into_iter().rev() {
            self.paced_count += usize::from(write.is_paced);
            self.queue.push_front(write);
        }
        for write in self.remove_holds(HoldReason::NoSettings, |_, deadline| now >= deadline) {
            reject(write.reply_to, RequestError::busy(RETRY_AFTER));
        }
        self.queue.len() > len_before
    }

    fn hold(
        &mut self,
        reason: HoldReason,
        queued: QueuedRequest,
        deadline: Monotonic,
        reject: impl FnOnce(ReplyTo, RequestError),
    ) {
        let new_held_bytes = self.held_bytes + payload_bytes(&queued);
        if self.held_count >= HELD_MAX || new_held_bytes > HELD_BYTES_MAX {
            return reject(queued.reply_to, RequestError::busy(RETRY_AFTER));
        }
        (self.held_count, self.held_bytes) = (self.held_count + 1, new_held_bytes);
        let hold = self
            .holds
            .entry((queued.partition, reason))
            .or_insert(HeldRequests { deadline, requests: Vec::new() });
        hold.requests.push(queued);
    }

    fn remove_holds(
        &mut self,
        reason: HoldReason,
        should_remove: impl Fn(PartitionId, Monotonic) -> bool,
    ) -> Vec<QueuedRequest> {
        let removed = self.holds.extract_if(.., |(id, hold_reason), hold| {
            *hold_reason == reason && should_remove(*id, hold.deadline)
        });
        let requests: Vec<_> = removed.flat_map(|(_, hold)| hold.requests).collect();
        self.held_count -= requests.len();
        self.held_bytes -= requests.iter().map(payload_bytes).sum::<usize>();
        requests
    }
}

/// Passes a request that needs no room in the WAL directly to its replica.
fn bypass(running: &mut ReplicaSet, cx: &mut Context<'_>, mut queued: QueuedRequest) {
    if let Some(local_replica) = running.touch(queued.partition) {
        local_replica
            .handle_requests(cx, std::slice::from_mut(&mut queued))
            .expect("only a write to a leader's log needs room");
    }
}

/// Whether a write must keep its position in a blocked queue, because it needs room in the WAL or the partition's
/// settings.
fn must_stay_queued(running: &ReplicaSet, write: &QueuedRequest) -> bool {
    running.get(write.partition).is_some_and(|local_replica| {
        local_replica.is_leader_write(&write.request) || local_replica.awaits_settings()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::{CLIENT, ID, TestContext};
    use crate::shard::replicas::replica_set::tests::{followers, poll};
    use tidelog_types::AppendOptions;

    const P: PartitionId = PartitionId(8);
    const Q: PartitionId = PartitionId(9);
    const NOW: Monotonic = Monotonic(1);

    /// A write from the inbox. The tests distinguish writes by their sizes.
    fn write(partition: PartitionId, bytes: usize) -> QueuedRequest {
        let request = Request::append(partition, AppendOptions::new(), vec![0; bytes].into());
        QueuedRequest::new(
            ReplyTo::Local(tidelog_api::backend::channel().0, Default::default()),
            partition,
            request,
        )
    }

    /// Returns a queue with one write for each of these partitions. The writes have 1, 2, 3, ... bytes.
    fn queue_of(partitions: &[PartitionId]) -> WriteQueue {
        let mut queue = WriteQueue::default();
        for write in partitions.iter().zip(1..).map(|(id, bytes)| write(*id, bytes)) {
            queue.push(write.reply_to, write.partition, write.request);
        }
        queue
    }

    /// Submits the first batch to a fake WAL that accepts writes of up to `room_bytes` each. Returns the sizes of the
    /// accepted writes.
    fn submit(queue: &mut WriteQueue, room_bytes: usize) -> Vec<usize> {
        let mut sizes = Vec::new();
        queue.submit_batch(|writes| {
            let fits = |write: &&QueuedRequest| {
                write.partition == writes[0].partition && payload_bytes(write) <= room_bytes
            };
            let accepted_count = writes.iter().take_while(fits).count();
            sizes.extend(writes[..accepted_count].iter().map(payload_bytes));
            if accepted_count > 0 { Ok(accepted_count) } else { Err(Blocked::NoRoom) }
        });
        sizes
    }

    fn panic_on_reject(_: ReplyTo, error: RequestError) {
        panic!("rejected: {error}");
    }

    #[test]
    fn writes_leave_in_batches_and_never_overtake_blocked_write() {
        let mut queue = queue_of(&[P, P, P, Q, P]);
        let mut batches = Vec::from_iter(queue.queue.iter().map(|write| write.partition));
        batches.dedup();
        assert_eq!(batches, [P, Q, P]);
        assert!(queue.extends_last_batch(P) && !queue.extends_last_batch(Q));
        assert_eq!(submit(&mut queue, 2), [1, 2]);
        assert!(submit(&mut queue, 9).is_empty() && !queue.extends_last_batch(P));
        queue.unblock();
        assert_eq!([(); 3].map(|()| submit(&mut queue, 9)), [[3], [4], [5]]);
        assert_eq!((queue.is_empty(), queue.paced_count()), (true, 0));
    }

    #[test]
    fn new_writes_are_grouped_by_partition_after_waiting_writes() {
        let mut queue = queue_of(&[Q, P, Q, P]);
        queue.group_by_partition();
        let late_write = write(P, 5);
        queue.push(late_write.reply_to, P, late_write.request);
        queue.group_by_partition();
        assert_eq!([(); 3].map(|()| submit(&mut queue, 9)), [&[2, 4][..], &[1, 3], &[5]]);
    }

    #[test]
    fn blocked_queue_blocks_inbox_until_writes_are_removed() {
        let mut queue = queue_of(&[P, Q]);
        assert!(!queue.blocks_inbox());
        submit(&mut queue, 0);
        assert!(queue.blocks_inbox());
        assert_eq!(queue.abandon_replica(Q).count(), 1);
        assert_eq!((queue.blocks_inbox(), queue.blocked()), (false, Some(Blocked::NoRoom)));
        assert_eq!((queue.remove(|_| true).len(), queue.blocked()), (1, None));
    }

    #[test]
    fn settings_hold_preserves_order_without_delaying_other_partitions() {
        let mut queue = queue_of(&[P, P, Q, P]);
        queue.await_settings(NOW, panic_on_reject);
        assert!(!queue.release_settings_holds(NOW, |_| false, panic_on_reject));
        assert_eq!(submit(&mut queue, 9), [3]);
        assert!(queue.release_settings_holds(NOW, |_| true, panic_on_reject));
        assert_eq!(submit(&mut queue, 9), [1, 2, 4]);
        assert!(queue.is_empty() && !queue.has_holds());
    }

    #[test]
    fn hold_expires_at_its_original_deadline() {
        let mut queue = queue_of(&[P]);
        let settings_deadline = NOW.after(SETTINGS_TIMEOUT);
        let mut rejected = Vec::new();
        queue.await_settings(NOW, panic_on_reject);
        queue.expect_leader(Q, Monotonic(10));
        queue.await_leader(write(Q, 1), Monotonic(20), panic_on_reject);
        assert_eq!([9, 10].map(|at| queue.release_leader_holds(Monotonic(at), |_| false).len()), [0, 1]);
        assert_eq!(queue.deadline(), Some(settings_deadline));
        queue.release_settings_holds(settings_deadline, |_| false, |_, error| rejected.push(error));
        assert_eq!((rejected, queue.deadline()), (vec![RequestError::busy(RETRY_AFTER)], None));
    }

    #[test]
    fn start_of_replica_replaces_deadline_of_waiting_requests() {
        let mut queue = WriteQueue::default();
        queue.await_leader(write(P, 1), Monotonic(10), panic_on_reject);
        queue.expect_leader(P, Monotonic(20));
        assert_eq!([19, 20].map(|at| queue.release_leader_holds(Monotonic(at), |_| false).len()), [0, 1]);
    }

    #[test]
    fn holds_are_bounded_in_requests_and_in_bytes() {
        let mut queue = WriteQueue::default();
        for (capacity, bytes) in [(HELD_MAX, 1), (8, HELD_BYTES_MAX / 8)] {
            let mut rejected_count = 0;
            (0..=capacity)
                .for_each(|_| queue.await_leader(write(P, bytes), Monotonic(10), |_, _| rejected_count += 1));
            assert_eq!((rejected_count, queue.release_leader_holds(NOW, |_| true).len()), (1, capacity));
        }
    }

    fn client_write(partition: PartitionId) -> QueuedRequest {
        QueuedRequest::new(CLIENT, partition, write(partition, 1).request)
    }

    #[test]
    fn write_touches_its_replica_unless_that_awaits_only_the_local_disk() {
        let mut context = TestContext::default();
        let mut running = followers(&[P, Q]);
        running.insert(ID, context.sole_leader());
        poll(&mut running);
        let last_index = |running: &ReplicaSet| running.get(ID).unwrap().replica().log().last().index;
        let last_before = last_index(&running);
        let mut queue = WriteQueue::default();
        queue.submit_request(&mut running, &mut context.cx(), client_write(ID));
        queue.submit_request(&mut running, &mut context.cx(), client_write(Q));
        assert_eq!(last_index(&running), last_before.next());
        assert!(matches!(context.responses(), [Err(RequestError::NotLeader { .. })]));
        assert_eq!(poll(&mut running), [Q]);
        assert!(queue.is_empty());
    }

    #[test]
    fn write_to_follower_bypasses_blocked_queue() {
        let mut context = TestContext::default();
        let mut running = followers(&[Q]);
        let mut queue = queue_of(&[P]);
        submit(&mut queue, 0);
        queue.submit_request(&mut running, &mut context.cx(), client_write(Q));
        assert!(matches!(context.responses(), [Err(RequestError::NotLeader { .. })]));
        assert_eq!(queue.blocked(), Some(Blocked::NoRoom));
    }

    #[test]
    fn inbox_is_consumed_up_to_first_write_that_needs_checks() {
        let running = followers(&[P]);
        let mut queue = WriteQueue::default();
        let mut requests = VecDeque::from([P, P, Q, P].map(|id| write(id, 1)));
        assert_eq!(queue.enqueue_writes(&running, &mut requests, 1), 1);
        assert_eq!(queue.enqueue_writes(&running, &mut requests, 9), 1, "the next partition has no replica");
        assert_eq!(requests.len(), 2);
    }

    #[test]
    fn full_disk_rejects_queued_writes_and_admits_none_until_space_is_available() {
        let mut context = TestContext::default();
        let running = followers(&[P]);
        let mut queue = WriteQueue::default();
        queue.push(CLIENT, P, write(P, 1).request);
        queue.on_disk_full(&mut context.cx());
        assert_eq!(context.responses(), [Err(DISK_FULL)]);
        assert_eq!(queue.abandon().count(), 0);
        assert!(!queue.can_enqueue(&running, P));
        queue.on_space_available();
        assert!(queue.can_enqueue(&running, P));
    }

    #[test]
    fn abandon_returns_every_reply_to() {
        let mut queue = queue_of(&[P, Q]);
        queue.await_settings(NOW, panic_on_reject);
        queue.await_leader(write(PartitionId(10), 1), NOW, panic_on_reject);
        assert_eq!((queue.abandon().count(), queue.is_empty()), (3, true));
    }
}
