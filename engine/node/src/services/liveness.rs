//! Shard heartbeats (`ShardHeartbeat`): the liveness signal between this shard and those of other nodes, for all their partitions
//! together. In this module, *heartbeat* alone means a shard heartbeat.
//!
//! A shard sends a heartbeat to each connected shard once per interval, and answers those that it receives. Followers
//! need no per-partition heartbeat while their leader's shard sends heartbeats, and quiesced leaders send none
//! ([`tidelog_consensus`], `replica/shard_heartbeats.rs`). Both sides rely on being told when that ends:
//!
//! - Every heartbeat and answer names the partitions in which its sender has stopped leading or following the receiver
//!   since the last one ([`Liveness::end`]). Heartbeats are sent after the other messages of their turn, and are processed
//!   after all messages that came with them, so no older message overtakes them.
//! - A heartbeat carries the epoch of its sender's WAL. When the WAL is closed or reopened, all of its roles end.
//! - If the channel breaks, or heartbeats or answers stop for an election time-out, each partition falls back to its
//!   own heartbeats.
//!
//! A shard that answers a peer's heartbeat in the second half of its own interval sends its own heartbeats with the
//! answer. So the shards of a cluster synchronise, and an idle one wakes once in each interval.
//!
//! In a large cluster, most pairs of shards have no partition in common. A channel about which no replica has asked gets
//! a heartbeat only about [`UNUSED_PART`] times in each time-out, and none for reads.
//!
//! A read at a leader waits for the answer to a heartbeat that was sent after the read arrived, so reads trigger extra
//! heartbeats. While one is outstanding on a channel, no further one is sent for reads. The reads that arrive meanwhile
//! share the next one, which is sent when the answer arrives. Otherwise each turn with reads would cost every node a
//! message and a wake-up.
//!
//! If lease reads are allowed, an answer is also a lease promise: the replicas here that follow the receiver help to
//! elect no other leader for a while ([`tidelog_consensus`], `replica/shard_heartbeats.rs`).
//!
//! Nothing here counts votes or entries.

use crate::model::options::Options;
use crate::model::transport::{ENDED_MAX, LeaderMarks, MARKS_MAX, PeerShard, ShardHeartbeat};
use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tidelog_consensus::{AnsweredHeartbeat, DiskState, LEASE_PROMISE_MAX};
use tidelog_types::{Clock, Generation, Monotonic, NodeId, PartitionId};

/// The maximum number of send times kept for a peer. With [`TIMES_PART`] they cover several election time-outs.
const TIMES_MAX: usize = 256;
/// Reads cause extra heartbeats. Within the interval divided by this number, only the first send time is kept. It
/// stands for all of them, and is too early by at most that much.
const TIMES_PART: u32 = 4;
/// After the interval divided by this number, reads send their heartbeat without waiting for the answer to an earlier
/// one, because the peer may hang or be far away.
const READS_PART: u32 = 8;
/// The heartbeats on unused channels are at least the time-out divided by this number apart.
const UNUSED_PART: u32 = 4;

/// The lease settings of a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LeaseSettings {
    /// The duration of the lease promise in each answer to a heartbeat.
    lease_promise: Duration,
    /// The maximum drift of any node's clock, in parts per million.
    drift_ppm: u32,
}

impl LeaseSettings {
    /// Returns the lease settings, or `None` if lease reads are not allowed.
    pub(crate) fn of(options: &Options) -> Option<LeaseSettings> {
        options
            .lease_drift_ppm
            .map(|drift_ppm| LeaseSettings::new(options.replication.election_timeout, drift_ppm))
    }

    /// Replicas promise only what they do anyway while they see no sign that their leader has ended.
    pub(crate) fn new(election_timeout: Duration, drift_ppm: u32) -> LeaseSettings {
        LeaseSettings { lease_promise: election_timeout.min(LEASE_PROMISE_MAX), drift_ppm }
    }

    /// Returns the part of a peer's lease promise that is safe on this clock. The peer's clock may run fast, and this
    /// one slow.
    fn safe_promise(self, lease_promise: Duration) -> Duration {
        lease_promise.saturating_sub(lease_promise.saturating_mul(2 * self.drift_ppm) / 1_000_000)
    }
}

/// The changes that a received heartbeat caused.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct LivenessChanges {
    /// The peer's WAL was closed or reopened, so no replica there leads or follows one of this shard any more.
    pub(crate) over: bool,
    /// The peer's heartbeats have resumed, so its followers here can quiesce.
    pub(crate) quiesces: bool,
    /// The peer has begun to answer heartbeats and to name the roles that end. Until now it may have stopped following
    /// leaders here unnoticed.
    pub(crate) answers: bool,
}

/// The heartbeat state between this shard and one other.
#[derive(Debug, Default)]
struct PeerLiveness {
    /// Whether a replica has asked about the peer since the channel came up. Leaders and followers ask about each other.
    is_used: Cell<bool>,
    /// The last reported epoch of the peer's WAL, or `None` before its first heartbeat.
    opening: Option<u64>,
    /// The arrival time of the peer's last heartbeat, or `None` while they do not arrive.
    heard: Option<Monotonic>,
    /// Whether a pause of this process has extended the peer's time-out, and nothing has arrived since.
    excused: bool,
    /// The number of the peer's heartbeat that is to be answered, or 0.
    to_answer: u64,
    /// Whether reads wait for a heartbeat that has not been sent to this peer yet.
    wanted: bool,
    /// The number and send time of the last heartbeat, until it is answered.
    under_way: Option<(u64, Monotonic)>,
    /// Numbers and send times of heartbeats, from the last answered one on.
    sent: VecDeque<(u64, Monotonic)>,
    /// Whether the peer has answered a heartbeat on this channel.
    answers: bool,
    /// The last answer, or `None` while answers do not arrive.
    answered: Option<AnsweredHeartbeat>,
    /// Leaderships in which this shard no longer leads or follows the peer, and which are not reported to it yet.
    ended: Vec<(PartitionId, Generation)>,
    /// High-water marks to send with the next heartbeat.
    marks: Vec<LeaderMarks>,
}

impl PeerLiveness {
    /// The time at which a heartbeat for reads may be sent, or `None` if no read waits.
    fn reads_at(&self, interval: Duration) -> Option<Monotonic> {
        let free_at = || self.under_way.map_or(Monotonic(0), |(_, sent)| sent.after(interval / READS_PART));
        self.wanted.then(free_at)
    }
}

/// The heartbeat state of a shard with all connected peer shards.
#[derive(Debug)]
pub(crate) struct Liveness {
    /// The time between two heartbeats.
    interval: Duration,
    /// The time without a heartbeat, or without an answer, after which a peer counts as silent.
    timeout: Duration,
    /// In ascending order of the peers. Visits of replicas walk through them, which a tree makes slow.
    pairs: Vec<(PeerShard, PeerLiveness)>,
    /// The number of the last heartbeat.
    number: u64,
    /// The time at which the next heartbeats to all peers are due.
    next_at: Monotonic,
    /// The time from which they include the unused channels again.
    unused_from: Monotonic,
    /// Increases when a peer answers, connects or disconnects.
    version: u64,
    /// Whether replicas have asked for a message since the last [`Self::send`].
    has_news: bool,
    /// Partitions with reads that wait for answers.
    readers: Vec<PartitionId>,
    /// `None` if lease reads are not allowed here.
    leases: Option<LeaseSettings>,
    /// The end of the lease promise to each node, which binds its followers here. It outlasts the channel.
    lease_promises: BTreeMap<NodeId, Monotonic>,
}

impl Liveness {
    /// Creates the state for a newly opened WAL.
    pub(crate) fn new(interval: Duration, timeout: Duration, leases: Option<LeaseSettings>) -> Liveness {
        Liveness {
            interval,
            timeout,
            pairs: Vec::new(),
            number: 0,
            next_at: Monotonic(0),
            unused_from: Monotonic(0),
            version: 0,
            has_news: false,
            readers: Vec::new(),
            leases,
            lease_promises: BTreeMap::new(),
        }
    }

    /// Returns the end of the lease promise to `leader`.
    pub(crate) fn lease_promised_until(&self, leader: NodeId) -> Option<Monotonic> {
        self.lease_promises.get(&leader).copied()
    }

    /// Registers a new channel, discarding the state of an earlier one.
    pub(crate) fn connected(&mut self, peer: PeerShard) {
        match self.place(peer) {
            Ok(at) => self.pairs[at].1 = PeerLiveness::default(),
            Err(at) => self.pairs.insert(at, (peer, PeerLiveness::default())),
        }
        self.version += 1;
    }

    /// Removes a closed channel. Returns the time of the peer's last heartbeat, if they were still arriving.
    pub(crate) fn disconnected(&mut self, peer: PeerShard) -> Option<Monotonic> {
        self.version += 1;
        self.pairs.remove(self.place(peer).ok()?).1.heard
    }

    /// Whether there is a channel to this shard of a peer.
    pub(crate) fn has_channel(&self, peer: PeerShard) -> bool {
        self.place(peer).is_ok()
    }

    /// The place of a peer in `pairs`, or the place at which it belongs.
    fn place(&self, peer: PeerShard) -> Result<usize, usize> {
        self.pairs.binary_search_by_key(&peer, |(peer, _)| *peer)
    }

    /// The place in `pairs` of the connected shard of a node that holds a partition. Its channel then counts as used.
    fn holder(&self, node: NodeId, partition: PartitionId) -> Option<usize> {
        let at = self.pairs.iter().position(|(peer, _)| peer.node == node && peer.holds(partition))?;
        self.pairs[at].1.is_used.set(true);
        Some(at)
    }

    /// The nodes whose shards of a partition are connected.
    pub(crate) fn holders(&self, partition: PartitionId) -> impl Iterator<Item = NodeId> {
        self.pairs.iter().filter(move |(peer, _)| peer.holds(partition)).map(|(peer, _)| peer.node)
    }

    /// Increases whenever the result of [`Self::answered`] or [`Self::is_connected`] may change.
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// The number of the next heartbeat, which is sent at the end of a turn.
    pub(crate) fn next_number(&self) -> u64 {
        self.number + 1
    }

    /// Requests an early heartbeat for the reads of this partition, which is then notified of the answers.
    pub(crate) fn want(&mut self, partition: PartitionId) {
        self.pairs.iter_mut().for_each(|(_, pair)| pair.wanted |= pair.is_used.get());
        self.has_news = true;
        if self.readers.last() != Some(&partition) {
            self.readers.push(partition);
        }
    }

    /// Takes the partitions whose reads wait for answers, each once.
    pub(crate) fn take_readers(&mut self) -> Vec<PartitionId> {
        let mut readers = std::mem::take(&mut self.readers);
        readers.sort_unstable();
        readers.dedup();
        readers
    }

    /// Gives back the partitions whose reads still wait. They cause no further heartbeat.
    pub(crate) fn keep_readers(&mut self, mut readers: Vec<PartitionId>) {
        self.readers.append(&mut readers);
    }

    /// The last heartbeat that a node's shard of a partition answered, as long as it keeps answering.
    pub(crate) fn answered(&self, node: NodeId, partition: PartitionId) -> Option<&AnsweredHeartbeat> {
        self.pairs[self.holder(node, partition)?].1.answered.as_ref()
    }

    /// The last answered heartbeat of the slowest connected shard of a node. `None` if one of them does not answer.
    pub(crate) fn slowest_answer(&self, node: NodeId) -> Option<&AnsweredHeartbeat> {
        let answers =
            self.pairs.iter().filter(|(peer, _)| peer.node == node).map(|(_, pair)| pair.answered.as_ref());
        answers.max_by_key(|answer| answer.map_or(Duration::MAX, |it| it.answered.since(it.sent)))?
    }

    /// Whether there is a channel to the node's shard of this partition.
    pub(crate) fn is_connected(&self, node: NodeId, partition: PartitionId) -> bool {
        self.holder(node, partition).is_some()
    }

    /// Whether heartbeats arrive from the node's shard of this partition, so that it reports when a leadership ends.
    pub(crate) fn quiesces(&self, node: NodeId, partition: PartitionId) -> bool {
        self.holder(node, partition).is_some_and(|at| self.pairs[at].1.heard.is_some())
    }

    /// Records that this shard no longer leads this generation of a partition. All nodes are told, not only its
    /// members, because a replica whose removal is not committed yet still follows it.
    pub(crate) fn end_leadership(&mut self, partition: PartitionId, generation: Generation) {
        for (_, pair) in self.pairs.iter_mut().filter(|(peer, _)| peer.holds(partition)) {
            pair.ended.push((partition, generation));
            self.has_news = true;
        }
    }

    /// Records that this shard no longer follows a node in this generation of a partition.
    pub(crate) fn end(&mut self, node: NodeId, partition: PartitionId, generation: Generation) {
        if let Some(at) = self.holder(node, partition) {
            self.pairs[at].1.ended.push((partition, generation));
            self.has_news = true;
        }
    }

    /// Whether a heartbeat shows that its sender's WAL was closed or reopened.
    pub(crate) fn ends_wal(&self, from: PeerShard, heartbeat: &ShardHeartbeat) -> bool {
        let before = self.place(from).ok().and_then(|at| self.pairs[at].1.opening);
        before.is_some_and(|before| before != 0 && before != heartbeat.opening)
    }

    /// Handles a heartbeat or an answer. The caller handles the partitions that it names.
    pub(crate) fn handle_incoming(
        &mut self,
        clock: Clock,
        from: PeerShard,
        heartbeat: &ShardHeartbeat,
    ) -> LivenessChanges {
        let (newest, over) = (self.number, self.ends_wal(from, heartbeat));
        let Ok(at) = self.place(from) else { return LivenessChanges::default() };
        let (_, pair) = &mut self.pairs[at];
        pair.opening = Some(heartbeat.opening);
        if over {
            (pair.heard, pair.answered) = (None, None);
            self.version += 1;
        }
        let mut changes = LivenessChanges { over, ..LivenessChanges::default() };
        if heartbeat.opening == 0 {
            return changes;
        }
        let earlier = pair.sent.partition_point(|(number, _)| *number <= heartbeat.answers);
        if heartbeat.answers <= newest
            && let Some(at) = earlier.checked_sub(1)
            && let Some((_, sent)) = pair.sent.get(at).copied()
        {
            pair.sent.drain(..at);
            pair.under_way = pair.under_way.filter(|(newest, _)| *newest > heartbeat.answers);
            let (number, answered) = (heartbeat.answers, clock.now);
            let lease_promise =
                self.leases.map_or(Duration::ZERO, |leases| leases.safe_promise(heartbeat.lease_promise));
            let (wall, disk, lease_promised_until) =
                (heartbeat.wall, heartbeat.disk, sent.after(lease_promise));
            pair.answered =
                Some(AnsweredHeartbeat { number, sent, answered, wall, disk, lease_promised_until });
            changes.answers = !std::mem::replace(&mut pair.answers, true);
            self.version += 1;
        }
        if heartbeat.number == 0 {
            return changes;
        }
        pair.to_answer = heartbeat.number;
        pair.excused = false;
        changes.quiesces = pair.heard.replace(clock.now).is_none();
        changes
    }

    /// Restarts the peers' time-outs after a pause of this process, except for peers that have been silent since the
    /// previous pause.
    pub(crate) fn paused(&mut self, now: Monotonic) {
        for (_, pair) in &mut self.pairs {
            if !std::mem::replace(&mut pair.excused, true) {
                pair.heard = pair.heard.map(|_| now);
            }
        }
    }

    /// Takes a peer whose heartbeats have stopped for an election time-out, with the time of the last one.
    pub(crate) fn take_silent(&mut self, now: Monotonic) -> Option<(PeerShard, Monotonic)> {
        let timeout = self.timeout;
        self.pairs.iter_mut().find_map(|(peer, pair)| {
            let heard = pair.heard.take_if(|heard| now.since(*heard) >= timeout)?;
            Some((*peer, heard))
        })
    }

    /// Takes a peer that has answered no heartbeat sent within an election time-out.
    pub(crate) fn take_unanswered(&mut self, now: Monotonic) -> Option<PeerShard> {
        let (timeout, version) = (self.timeout, &mut self.version);
        self.pairs.iter_mut().find_map(|(peer, pair)| {
            pair.answered.take_if(|answered| now.since(answered.sent) >= timeout)?;
            *version += 1;
            Some(*peer)
        })
    }

    /// The next time at which something is due without any input.
    pub(crate) fn deadline(&self) -> Option<Monotonic> {
        let never = Monotonic(u64::MAX);
        let (mut sends_at, mut oldest_sign) = (self.next_at, never);
        for (_, pair) in &self.pairs {
            sends_at = sends_at.min(pair.reads_at(self.interval).unwrap_or(never));
            oldest_sign = oldest_sign.min(pair.heard.unwrap_or(never));
            oldest_sign = oldest_sign.min(pair.answered.as_ref().map_or(never, |answered| answered.sent));
        }
        (!self.pairs.is_empty()).then(|| sends_at.min(oldest_sign.after(self.timeout)))
    }

    /// Whether a heartbeat is sent in this turn.
    pub(crate) fn are_due(&self, now: Monotonic) -> bool {
        let for_reads = |pair: &PeerLiveness| pair.reads_at(self.interval).is_some_and(|at| now >= at);
        self.are_all_due(now) || self.pairs.iter().any(|(_, pair)| for_reads(pair))
    }

    /// Whether heartbeats are sent to all peers in this turn.
    fn are_all_due(&self, now: Monotonic) -> bool {
        let joins = |pair: &PeerLiveness| pair.to_answer > 0 && now.after(self.interval / 2) >= self.next_at;
        !self.pairs.is_empty() && now >= self.next_at || self.pairs.iter().any(|(_, pair)| joins(pair))
    }

    /// Whether replicas have asked for a message since the last [`Self::send`].
    pub(crate) fn has_news(&self) -> bool {
        self.has_news
    }

    /// Whether a peer is to get an answer, or the end of a role, at the end of this turn.
    pub(crate) fn owes_message(&self) -> bool {
        self.pairs.iter().any(|(_, pair)| pair.to_answer > 0 || !pair.ended.is_empty())
    }

    /// Whether [`Self::send`] may have anything to send now.
    pub(crate) fn may_send(&self, now: Monotonic) -> bool {
        self.has_news
            || self.owes_message()
            || self.pairs.iter().any(|(_, pair)| now >= self.next_at || pair.wanted)
    }

    /// Queues the marks of a partition that this shard leads, for one of its followers.
    pub(crate) fn queue_mark(&mut self, node: NodeId, marks: LeaderMarks) {
        if let Some(at) = self.holder(node, marks.partition) {
            self.pairs[at].1.marks.push(marks);
        }
    }

    /// Passes the due heartbeats, and the answers to the received ones, to `send` at the end of a turn. `opening` is the
    /// epoch of the WAL.
    pub(crate) fn send(
        &mut self,
        clock: Clock,
        opening: u64,
        disk: DiskState,
        mut send: impl FnMut(PeerShard, ShardHeartbeat),
    ) {
        self.has_news = false;
        let interval = self.interval;
        self.number += u64::from(self.are_due(clock.now));
        let all = self.are_all_due(clock.now);
        if all {
            self.next_at = clock.now.after(interval);
        }
        let unused_too = all && clock.now >= self.unused_from;
        if unused_too {
            self.unused_from = clock.now.after(self.timeout / UNUSED_PART);
        }
        for (peer, pair) in &mut self.pairs {
            let is_regular = all && (unused_too || pair.is_used.get() || pair.sent.is_empty());
            let due = is_regular || pair.reads_at(interval).is_some_and(|at| clock.now >= at);
            if !due && pair.to_answer == 0 && pair.ended.is_empty() {
                continue;
            }
            let lease_promise = self.leases.map_or(Duration::ZERO, |leases| leases.lease_promise);
            let heartbeat = |number, answers, ended, marks| ShardHeartbeat {
                opening,
                number,
                answers,
                wall: clock.wall,
                disk,
                ended,
                marks,
                lease_promise: if answers > 0 { lease_promise } else { Duration::ZERO },
            };
            while pair.ended.len() > ENDED_MAX || pair.marks.len() > MARKS_MAX {
                let (ended, marks) = (first(&mut pair.ended, ENDED_MAX), first(&mut pair.marks, MARKS_MAX));
                send(*peer, heartbeat(0, 0, ended, marks));
            }
            let number = if due { self.number } else { 0 };
            let answers = std::mem::take(&mut pair.to_answer);
            if answers > 0 && !lease_promise.is_zero() {
                self.lease_promises.insert(peer.node, clock.now.after(lease_promise));
            }
            let (ended, marks) = (std::mem::take(&mut pair.ended), std::mem::take(&mut pair.marks));
            send(*peer, heartbeat(number, answers, ended, marks));
            if due {
                (pair.wanted, pair.under_way) = (false, Some((number, clock.now)));
            }
            let apart = |(_, last): &(u64, Monotonic)| clock.now.since(*last) >= interval / TIMES_PART;
            if due && pair.sent.back().is_none_or(apart) {
                if pair.sent.len() >= TIMES_MAX {
                    pair.sent.pop_front();
                }
                pair.sent.push_back((number, clock.now));
            }
        }
    }

    /// Tells all peers that the WAL is closed, so that no replica here leads or follows any more.
    pub(crate) fn close(
        &mut self,
        clock: Clock,
        disk: DiskState,
        mut send: impl FnMut(PeerShard, ShardHeartbeat),
    ) {
        let heartbeat = ShardHeartbeat {
            opening: 0,
            number: 0,
            answers: 0,
            wall: clock.wall,
            disk,
            ended: Vec::new(),
            marks: Vec::new(),
            lease_promise: Duration::ZERO,
        };
        for (peer, _) in self.pairs.drain(..) {
            send(peer, heartbeat.clone());
        }
    }
}

/// Takes at most `most` items from the front of a list.
fn first<T>(list: &mut Vec<T>, most: usize) -> Vec<T> {
    let rest = list.split_off(most.min(list.len()));
    std::mem::replace(list, rest)
}

#[cfg(test)]
mod tests;
