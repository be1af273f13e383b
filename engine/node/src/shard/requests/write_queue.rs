//! [`WriteQueue`]: the only place in which a write waits between its arrival at the shard and its proposal.
//!
//! Writes stand in one *line*, and leave it in *runs*: a turn's writes to one partition. The line stops when the WAL's
//! growing batch takes no more ([`Blocked`]). A new partition must not stop it, so its requests wait in a [`HeldRequests`].
//!
//! - **Order.** The writes to one partition are proposed in the order of their arrival.
//! - **Bounds.** A stopped line leaves further commands in the inbox, and the budgets of the connections bound the writes
//!   of clients. The holds have bounds of their own, and answer *busy* beyond them.
//! - **Deadlines.** Each hold has one. The line has none: it moves when a batch leaves, or the leadership does.
//! - **Refusals.** No request in here has had an effect, so each may be refused.
//!
//! The queue knows neither replicas nor the WAL.

use crate::mailbox::inbox::RETRY_AFTER;
use crate::mailbox::origin::{Origin, QueuedRequest};
use crate::replica::queued::Blocked;
use crate::request::{Read, Request, RequestError};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tidelog_types::{Monotonic, PartitionId};

/// The number of writes that are collected before they are passed on.
const COLLECTED_MAX: usize = 1024;
/// The maximum number of requests in all holds, and of holds that begin without a request.
const HELD_MAX: usize = 4096;
/// The maximum payload bytes in all holds.
const HELD_BYTES_MAX: usize = 8 << 20;
/// The longest wait for the settings. It is reached only if the leader's copy of the catalog lacks the log.
const SETTINGS_WAIT: Duration = Duration::from_secs(1);

/// The bytes with which a request counts against [`HELD_BYTES_MAX`].
fn bytes_of(queued: &QueuedRequest) -> usize {
    match &queued.request {
        Request::Read(Read::Query { query, .. }) => query.len(),
        request => request.written_bytes(),
    }
}

/// The thing that a new partition lacks. A refused request would be repeated only after a pause, so it waits instead.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(in crate::shard) enum Lack {
    /// The shard has not learned of the partition, or its first election runs. Reads wait too.
    Leader,
    /// The leader's log has no settings. A record could break the quota, or lack a required fence.
    Settings,
}

/// The requests that wait for one partition, in order.
#[derive(Debug)]
struct HeldRequests {
    until: Monotonic,
    requests: Vec<QueuedRequest>,
}

/// The writes of a shard that are not proposed yet.
#[derive(Debug, Default)]
pub(in crate::shard) struct WriteQueue {
    line: VecDeque<QueuedRequest>,
    /// It is `None` while the line is empty.
    blocked: Option<Blocked>,
    /// The number of paced writes in the line.
    paced: usize,
    /// The number of writes that came since the line was last [grouped](Self::group).
    fresh: usize,
    holds: BTreeMap<(PartitionId, Lack), HeldRequests>,
    held: usize,
    held_bytes: usize,
}

impl WriteQueue {
    /// Whether no request waits.
    pub(in crate::shard) fn is_empty(&self) -> bool {
        self.line.is_empty() && self.held == 0
    }

    // --- the line ----------------------------------------------------------------------------------------

    /// Puts a write at the end of the line. Returns whether enough are collected to pass them on.
    #[inline]
    pub(in crate::shard) fn push(
        &mut self,
        origin: Origin,
        partition: PartitionId,
        request: Request,
    ) -> bool {
        self.fresh += 1;
        let write = QueuedRequest::new(origin, partition, request);
        self.paced += usize::from(write.is_paced);
        self.line.push_back(write);
        self.room() == 0
    }

    /// Moves the first `count` of these paced writes to the end of the line.
    #[inline]
    pub(in crate::shard) fn take_paced(&mut self, writes: &mut VecDeque<QueuedRequest>, count: usize) {
        self.fresh += count;
        self.paced += count;
        if self.line.is_empty() && count == writes.len() {
            std::mem::swap(&mut self.line, writes);
        } else {
            self.line.extend(writes.drain(..count));
        }
    }

    /// The number of writes that may be collected before they must be passed on.
    #[inline]
    pub(in crate::shard) fn room(&self) -> usize {
        COLLECTED_MAX.saturating_sub(self.line.len())
    }

    /// Brings the new writes to each partition together, in their order. The writes that have waited stay in front.
    #[inline]
    pub(in crate::shard) fn group(&mut self) {
        let waited = self.line.len().saturating_sub(std::mem::take(&mut self.fresh));
        if self.line.len() > waited + 1
            && !self.line.range(waited..).is_sorted_by_key(|write| write.partition)
        {
            self.line.make_contiguous()[waited..].sort_by_cached_key(|write| write.partition);
        }
    }

    /// Whether a write to this partition would extend a run that is being collected.
    #[inline]
    pub(in crate::shard) fn collects(&self, partition: PartitionId) -> bool {
        self.blocked.is_none() && self.line.back().is_some_and(|last| last.partition == partition)
    }

    /// The partition of the first run, unless the line is stopped.
    #[inline]
    pub(in crate::shard) fn next_run(&self) -> Option<PartitionId> {
        self.line.front().filter(|_| self.blocked.is_none()).map(|first| first.partition)
    }

    /// The partitions of the next runs, for prefetching.
    pub(in crate::shard) fn runs(&self) -> impl Iterator<Item = PartitionId> {
        let (ids, mut last) = (self.line.iter().take(COLLECTED_MAX).map(|write| write.partition), None);
        ids.filter(move |id| last.replace(*id) != Some(*id))
    }

    /// Offers the front of the line until its first run has left. `offer` returns how many writes of that run it has
    /// accepted, or stops the line.
    #[inline]
    pub(in crate::shard) fn pass_run(
        &mut self,
        mut offer: impl FnMut(&mut [QueuedRequest]) -> Result<usize, Blocked>,
    ) {
        let Some(id) = self.next_run() else { return };
        while let (front, _) = self.line.as_mut_slices()
            && front.first().is_some_and(|first| first.partition == id)
        {
            let taken = match offer(front) {
                Ok(taken) => taken,
                Err(why) => return self.blocked = Some(why),
            };
            self.paced -= front[..taken].iter().filter(|write| write.is_paced).count();
            if taken == self.line.len() {
                return self.line.clear();
            }
            self.line.drain(..taken);
        }
    }

    /// Whether the first run has more writes than `most`. Each append of a client's run counts.
    #[inline]
    pub(in crate::shard) fn first_run_exceeds(&self, most: usize) -> bool {
        let count = || {
            let run = self.line.iter().take_while(|write| write.partition == self.line[0].partition);
            run.map(|write| write.request.as_run().map_or(1, |run| run.head().count as usize)).sum::<usize>()
        };
        self.line.len() > most / tidelog_protocol::RUN_APPENDS_MAX && (most == 0 || count() > most)
    }

    /// Replaces each client's run within the first run of the line by its appends.
    #[inline(never)]
    pub(in crate::shard) fn split_client_runs(&mut self) {
        let id = self.next_run();
        let first_run = self.line.iter().take_while(|write| Some(write.partition) == id);
        let packed = first_run.enumerate().filter(|(_, write)| write.request.as_run().is_some());
        let Some((last, _)) = packed.last() else { return };
        let mut split = Vec::new();
        for write in self.line.drain(..=last) {
            if let Origin::Client(client) = write.origin
                && let Some(appends) = client.split_run(&write.request)
            {
                split.extend(
                    appends
                        .map(|(of, append)| QueuedRequest::new(Origin::Client(of), write.partition, append)),
                );
            } else {
                split.push(write);
            }
        }
        split.into_iter().rev().for_each(|write| self.line.push_front(write));
    }

    pub(in crate::shard) fn blocked(&self) -> Option<Blocked> {
        self.blocked
    }

    /// Lets a stopped line try again.
    pub(in crate::shard) fn unblock(&mut self) {
        self.blocked = None;
    }

    /// Whether further commands are to stay in the inbox, whose bound is the back-pressure. A single waiting write does
    /// not keep the reads behind it out.
    pub(in crate::shard) fn closes_inbox(&self) -> bool {
        self.blocked.is_some() && self.paced > 1
    }

    /// The number of writes in the line that came through the inbox.
    pub(in crate::shard) fn paced(&self) -> usize {
        self.paced
    }

    /// Takes writes out of the line. Those that stay keep their order.
    pub(in crate::shard) fn remove(
        &mut self,
        leaves: impl Fn(&QueuedRequest) -> bool,
    ) -> VecDeque<QueuedRequest> {
        let mut removed = VecDeque::new();
        if self.line.iter().any(&leaves) {
            (removed, self.line) = self.line.drain(..).partition(leaves);
            self.paced -= removed.iter().filter(|write| write.is_paced).count();
            self.blocked.take_if(|_| self.line.is_empty());
        }
        removed
    }

    /// Takes the senders of all requests, in the line and in the holds.
    pub(in crate::shard) fn abandon(&mut self) -> impl Iterator<Item = Origin> + use<> {
        let WriteQueue { line, holds, .. } = std::mem::take(self);
        holds.into_values().flat_map(|hold| hold.requests).chain(line).map(|queued| queued.origin)
    }

    /// Takes the senders of the writes that a replica was to get, when that replica ends.
    pub(in crate::shard) fn abandon_replica(
        &mut self,
        id: PartitionId,
    ) -> impl Iterator<Item = Origin> + use<> {
        let held = self.end_holds(Lack::Settings, |of, _| of == id);
        held.into_iter().chain(self.remove(|write| write.partition == id)).map(|write| write.origin)
    }

    // --- holds -------------------------------------------------------------------------------------------

    #[inline]
    pub(in crate::shard) fn has_holds(&self) -> bool {
        !self.holds.is_empty()
    }

    /// Whether a partition has a hold. Its later requests must then wait too, so that they overtake none.
    #[inline]
    pub(in crate::shard) fn is_held(&self, id: PartitionId, lack: Lack) -> bool {
        self.has_holds() && self.holds.contains_key(&(id, lack))
    }

    /// The time at which the first hold ends.
    pub(in crate::shard) fn deadline(&self) -> Option<Monotonic> {
        self.holds.values().map(|hold| hold.until).min()
    }

    /// Begins the hold of a partition whose first election runs, unless it has one, or there are too many.
    pub(in crate::shard) fn expect_leader(&mut self, id: PartitionId, until: Monotonic) {
        if self.holds.len() < HELD_MAX {
            self.holds.entry((id, Lack::Leader)).or_insert(HeldRequests { until, requests: Vec::new() });
        }
    }

    /// Keeps a request until its partition has a leader, or refuses it. `until` counts only for a new hold.
    pub(in crate::shard) fn await_leader(
        &mut self,
        queued: QueuedRequest,
        until: Monotonic,
        refuse: impl FnOnce(Origin, RequestError),
    ) {
        self.hold(Lack::Leader, queued, until, refuse);
    }

    /// Takes the requests whose partitions are ready, or whose time is over. They are to be handled like new ones.
    pub(in crate::shard) fn release_led(
        &mut self,
        now: Monotonic,
        is_ready: impl Fn(PartitionId) -> bool,
    ) -> Vec<QueuedRequest> {
        self.end_holds(Lack::Leader, |id, until| now >= until || is_ready(id))
    }

    /// Moves the first run out of the line until its partition has settings.
    #[cold]
    pub(in crate::shard) fn await_settings(
        &mut self,
        now: Monotonic,
        mut refuse: impl FnMut(Origin, RequestError),
    ) {
        let id = self.next_run();
        while let Some(write) = self.line.pop_front_if(|write| Some(write.partition) == id) {
            self.paced -= usize::from(write.is_paced);
            self.hold(Lack::Settings, write, now.after(SETTINGS_WAIT), &mut refuse);
        }
    }

    /// Returns the writes whose partitions are ready to the front of the line, where they left it. Refuses the others
    /// whose time is over. Returns whether the line has grown.
    #[cold]
    pub(in crate::shard) fn release_configured(
        &mut self,
        now: Monotonic,
        is_ready: impl Fn(PartitionId) -> bool,
        mut refuse: impl FnMut(Origin, RequestError),
    ) -> bool {
        let before = self.line.len();
        for write in self.end_holds(Lack::Settings, |id, _| is_ready(id)).into_iter().rev() {
            self.paced += usize::from(write.is_paced);
            self.line.push_front(write);
        }
        for write in self.end_holds(Lack::Settings, |_, until| now >= until) {
            refuse(write.origin, RequestError::busy(RETRY_AFTER));
        }
        self.line.len() > before
    }

    fn hold(
        &mut self,
        lack: Lack,
        queued: QueuedRequest,
        until: Monotonic,
        refuse: impl FnOnce(Origin, RequestError),
    ) {
        let bytes = self.held_bytes + bytes_of(&queued);
        if self.held >= HELD_MAX || bytes > HELD_BYTES_MAX {
            return refuse(queued.origin, RequestError::busy(RETRY_AFTER));
        }
        (self.held, self.held_bytes) = (self.held + 1, bytes);
        let hold = self
            .holds
            .entry((queued.partition, lack))
            .or_insert(HeldRequests { until, requests: Vec::new() });
        hold.requests.push(queued);
    }

    fn end_holds(&mut self, lack: Lack, ends: impl Fn(PartitionId, Monotonic) -> bool) -> Vec<QueuedRequest> {
        let ended = self.holds.extract_if(.., |(id, of), hold| *of == lack && ends(*id, hold.until));
        let requests: Vec<_> = ended.flat_map(|(_, hold)| hold.requests).collect();
        self.held -= requests.len();
        self.held_bytes -= requests.iter().map(bytes_of).sum::<usize>();
        requests
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::AppendOptions;

    const P: PartitionId = PartitionId(8);
    const Q: PartitionId = PartitionId(9);
    const NOW: Monotonic = Monotonic(1);

    /// A write from the inbox. The tests tell writes apart by their sizes.
    fn write(partition: PartitionId, bytes: usize) -> QueuedRequest {
        let request = Request::append(partition, AppendOptions::new(), vec![0; bytes].into());
        QueuedRequest::new(Origin::Local(tidelog_api::backend::channel().0), partition, request)
    }

    fn queue_of(partitions: &[PartitionId]) -> WriteQueue {
        let mut queue = WriteQueue::default();
        for write in partitions.iter().zip(1..).map(|(id, bytes)| write(*id, bytes)) {
            queue.push(write.origin, write.partition, write.request);
        }
        queue
    }

    /// Passes one run to a batch that takes writes of up to `room` bytes.
    fn pass(queue: &mut WriteQueue, room: usize) -> Vec<usize> {
        let mut passed = Vec::new();
        queue.pass_run(|line| {
            let fits =
                |write: &&QueuedRequest| write.partition == line[0].partition && bytes_of(write) <= room;
            let taken = line.iter().take_while(fits).count();
            passed.extend(line[..taken].iter().map(bytes_of));
            if taken > 0 { Ok(taken) } else { Err(Blocked::NoRoom) }
        });
        passed
    }

    fn never(_: Origin, error: RequestError) {
        panic!("refused: {error}");
    }

    #[test]
    fn writes_leave_in_runs_and_none_overtakes_one_that_lacks_room() {
        let mut queue = queue_of(&[P, P, P, Q, P]);
        assert_eq!(Vec::from_iter(queue.runs()), [P, Q, P]);
        assert!(queue.collects(P) && !queue.collects(Q));
        assert_eq!(pass(&mut queue, 2), [1, 2]);
        assert!(pass(&mut queue, 9).is_empty() && !queue.collects(P));
        queue.unblock();
        assert_eq!([(); 3].map(|()| pass(&mut queue, 9)), [[3], [4], [5]]);
        assert_eq!((queue.is_empty(), queue.paced()), (true, 0));
    }

    #[test]
    fn new_writes_are_grouped_by_partition_behind_those_that_waited() {
        let mut queue = queue_of(&[Q, P, Q, P]);
        queue.group();
        let late = write(P, 5);
        queue.push(late.origin, P, late.request);
        queue.group();
        assert_eq!([(); 3].map(|()| pass(&mut queue, 9)), [&[2, 4][..], &[1, 3], &[5]]);
    }

    #[test]
    fn a_stopped_line_closes_the_inbox_until_its_writes_have_left() {
        let mut queue = queue_of(&[P, Q]);
        assert!(!queue.closes_inbox());
        pass(&mut queue, 0);
        assert!(queue.closes_inbox());
        assert_eq!(queue.abandon_replica(Q).count(), 1);
        assert_eq!((queue.closes_inbox(), queue.blocked()), (false, Some(Blocked::NoRoom)));
        assert_eq!((queue.remove(|_| true).len(), queue.blocked()), (1, None));
    }

    #[test]
    fn writes_that_waited_for_settings_precede_later_ones_and_delay_no_other_partition() {
        let mut queue = queue_of(&[P, P, Q, P]);
        queue.await_settings(NOW, never);
        assert!(!queue.release_configured(NOW, |_| false, never));
        assert_eq!(pass(&mut queue, 9), [3]);
        assert!(queue.release_configured(NOW, |_| true, never));
        assert_eq!(pass(&mut queue, 9), [1, 2, 4]);
        assert!(queue.is_empty() && !queue.has_holds());
    }

    #[test]
    fn a_hold_ends_at_its_first_deadline() {
        let (mut queue, late, mut refused) = (queue_of(&[P]), NOW.after(SETTINGS_WAIT), Vec::new());
        queue.await_settings(NOW, never);
        queue.expect_leader(Q, Monotonic(10));
        queue.await_leader(write(Q, 1), Monotonic(20), never);
        assert_eq!([9, 10].map(|at| queue.release_led(Monotonic(at), |_| false).len()), [0, 1]);
        assert_eq!(queue.deadline(), Some(late));
        queue.release_configured(late, |_| false, |_, error| refused.push(error));
        assert_eq!((refused, queue.deadline()), (vec![RequestError::busy(RETRY_AFTER)], None));
    }

    #[test]
    fn holds_are_bounded_in_requests_and_in_bytes() {
        let mut queue = WriteQueue::default();
        for (fitting, bytes) in [(HELD_MAX, 1), (8, HELD_BYTES_MAX / 8)] {
            let mut refused = 0;
            (0..=fitting)
                .for_each(|_| queue.await_leader(write(P, bytes), Monotonic(10), |_, _| refused += 1));
            assert_eq!((refused, queue.release_led(NOW, |_| true).len()), (1, fitting));
        }
    }

    #[test]
    fn an_abandoned_queue_names_every_sender() {
        let mut queue = queue_of(&[P, Q]);
        queue.await_settings(NOW, never);
        queue.await_leader(write(PartitionId(10), 1), NOW, never);
        assert_eq!((queue.abandon().count(), queue.is_empty()), (3, true));
    }
}
