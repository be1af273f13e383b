//! Beats: the sign of life between this shard and those of other nodes, for all their partitions together.
//!
//! A shard sends a beat to each connected shard once in a heartbeat interval, and answers those that come.
//! Followers need no heartbeat of their partition while beats come from their leader's shard, and quiet leaders
//! send none ([`tidelog_consensus`], `replica/beats.rs`). Both sides rely on being told when that is over:
//!
//! - Every beat and answer names the partitions in which its sender has stopped to lead the receiver, or to
//!   follow it, since the last one ([`Beats::end`]). Beats leave behind the messages of their turn, and are
//!   judged after all messages that came with them, so nothing older overtakes them.
//! - A beat has the epoch of its sender's log. When the log is closed or opened again, everything is over.
//! - If the channel breaks, or beats or answers stop for an election time-out, each partition looks after itself
//!   as it did before.
//!
//! A shard that answers a peer's beat in the second half of its own interval sends its own beats with the answer. So the
//! shards of a cluster fall into step, and an idle one wakes at one time in each interval.
//!
//! Reads at leaders wait for an answer to a beat that left after they came, so they have beats sent in between. While
//! one is under way on a channel, no further one leaves for reads: those that come meanwhile share the next one, which
//! leaves when the answer is here. Each turn with reads would otherwise cost every node a message and a wake-up.
//!
//! Where lease reads are allowed, an answer also pledges that the replicas here which follow the receiver help to elect
//! nobody else for a while ([`tidelog_consensus`], `replica/lease.rs`).
//!
//! Nothing here counts votes or entries.

use super::Shard;
use super::schedule::Partitions;
use super::schedule::Visits;
use super::turn::{Life, Replicas, split};
use crate::transport::{Beat, ENDED_MAX, MARKS_MAX, PeerShard, Transport};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tidelog_consensus::{AnsweredBeat, Disk, PLEDGE_MAX};
use tidelog_io::Io;
use tidelog_types::{Clock, Generation, Index, Monotonic, NodeId, PartitionId, ShardId};

/// Most sending times that are known for a peer. With [`TIMES_PART`] they cover several election time-outs.
const TIMES_MAX: usize = 256;
/// Reads cause further beats. Of beats within such a part of the interval, only the first one's time is kept: it
/// serves for all, and is that much too early at most.
const TIMES_PART: u32 = 4;
/// After such a part of the interval, reads wait no longer for the answer to an earlier beat before theirs leaves: the
/// peer may hang, or be far away.
const READS_PART: u32 = 8;
/// Time between two quiet leaders that greet a peer which has come back.
const GREET_EVERY: Duration = Duration::from_micros(20);

/// The lease reads of a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Leases {
    /// How long the replicas here help to elect nobody else after an answer to a beat.
    pledge: Duration,
    /// How far any node's clock may run wrong, in millionths.
    drift_ppm: u32,
}

impl Leases {
    /// Replicas pledge what they keep to anyway, as long as they see nothing of their leader's end.
    pub(crate) fn new(election_timeout: Duration, drift_ppm: u32) -> Leases {
        Leases { pledge: election_timeout.min(PLEDGE_MAX), drift_ppm }
    }

    /// The part of a peer's pledge that has passed on no clock before it has on this one: the peer's may run fast, and
    /// this one slow.
    fn certain(self, pledge: Duration) -> Duration {
        pledge.saturating_sub(pledge.saturating_mul(2 * self.drift_ppm) / 1_000_000)
    }
}

/// What a beat has changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct News {
    /// The peer's log is another one than before, or closed: no replica there leads or follows one of this shard
    /// any more.
    pub(super) over: bool,
    /// Beats of the peer come again: its followers here need not hear it otherwise.
    pub(super) vouches: bool,
    /// The peer answers beats from now on, and names what ends. It did not before: it may have stopped following
    /// leaders here unnoticed.
    pub(super) answers: bool,
}

/// The beats between this shard and one other.
#[derive(Debug, Default)]
struct Pair {
    /// The epoch of the peer's log as it said last; none before its first beat.
    opening: Option<u64>,
    /// When its last beat came, while they come.
    heard: Option<Monotonic>,
    /// A pause of this process was not held against the peer, and nothing came since.
    excused: bool,
    /// Its beat that is to be answered; 0: none.
    to_answer: u64,
    /// Reads wait for a beat that has not left to this peer yet.
    wanted: bool,
    /// The last beat and its sending time, until it is answered.
    under_way: Option<(u64, Monotonic)>,
    /// Numbers and sending times of beats, from the last answered one on.
    sent: VecDeque<(u64, Monotonic)>,
    /// It has answered a beat on this channel.
    answers: bool,
    /// The last answer, while they come.
    answered: Option<AnsweredBeat>,
    /// Leaderships in which this shard does not lead the peer, or follow it, any more. It was not told yet.
    ended: Vec<(PartitionId, Generation)>,
    /// High-water marks that it is told with the next beat.
    marks: Vec<(PartitionId, Generation, Index)>,
}

impl Pair {
    /// When a beat that reads wait for may leave; none: no read waits.
    fn reads_at(&self, interval: Duration) -> Option<Monotonic> {
        let free_at = self.under_way.map_or(Monotonic(0), |(_, sent)| sent.after(interval / READS_PART));
        self.wanted.then_some(free_at)
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Beats {
    pairs: BTreeMap<PeerShard, Pair>,
    /// Number of the last beat.
    number: u64,
    /// When the next beats to all peers are due.
    next_at: Monotonic,
    /// Grows when a peer has answered, has come or has gone.
    version: u64,
    /// Partitions with reads that wait for answers.
    readers: Vec<PartitionId>,
    /// None: lease reads are not allowed here.
    leases: Option<Leases>,
    /// Until when replicas here help to elect nobody but these nodes, if they follow them. It outlasts the channel.
    pledges: BTreeMap<NodeId, Monotonic>,
}

impl Beats {
    /// Of a new life.
    pub(crate) fn new(leases: Option<Leases>) -> Beats {
        Beats { leases, ..Beats::default() }
    }

    /// Until when a replica that follows this node helps to elect nobody else.
    pub(crate) fn pledged(&self, leader: NodeId) -> Option<Monotonic> {
        self.pledges.get(&leader).copied()
    }

    /// A channel is there. What was known of an earlier one is over.
    pub(crate) fn connected(&mut self, peer: PeerShard) {
        self.pairs.insert(peer, Pair::default());
        self.version += 1;
    }

    /// The channel is gone. Returns when the peer was heard last, if it vouched for its leaderships.
    pub(super) fn disconnected(&mut self, peer: PeerShard) -> Option<Monotonic> {
        self.version += 1;
        self.pairs.remove(&peer)?.heard
    }

    /// The connected shard of a node that holds a partition.
    fn holder(&self, node: NodeId, partition: PartitionId) -> Option<PeerShard> {
        let first = PeerShard { node, shard: ShardId(0), shards: 0 };
        let of_node = self.pairs.range(first..).map(|(peer, _)| *peer).take_while(|peer| peer.node == node);
        of_node.into_iter().find(|peer| peer.holds(partition))
    }

    /// The nodes whose shards of a partition are connected.
    pub(crate) fn holders(&self, partition: PartitionId) -> impl Iterator<Item = NodeId> {
        self.pairs.keys().filter(move |peer| peer.holds(partition)).map(|peer| peer.node)
    }

    /// Grows whenever [`Self::answered`] or [`Self::is_connected`] may say something else.
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// The number of the next beat. It leaves at the end of a turn.
    pub(crate) fn next_number(&self) -> u64 {
        self.number + 1
    }

    /// Reads of this partition wait for the next beat: it is to leave soon, and the partition is to be told of the
    /// answers.
    pub(crate) fn want(&mut self, partition: PartitionId) {
        self.pairs.values_mut().for_each(|pair| pair.wanted = true);
        if self.readers.last() != Some(&partition) {
            self.readers.push(partition);
        }
    }

    /// The last beat that a node's shard of a partition answered, while it answers them.
    pub(crate) fn answered(&self, node: NodeId, partition: PartitionId) -> Option<&AnsweredBeat> {
        self.pairs.get(&self.holder(node, partition)?)?.answered.as_ref()
    }

    /// Whether there is a channel to that shard.
    pub(crate) fn is_connected(&self, node: NodeId, partition: PartitionId) -> bool {
        self.holder(node, partition).is_some()
    }

    /// Whether the beats of that shard come: it says when a leadership of it ends.
    pub(crate) fn vouches(&self, node: NodeId, partition: PartitionId) -> bool {
        let pair = self.holder(node, partition).and_then(|peer| self.pairs.get(&peer));
        pair.is_some_and(|pair| pair.heard.is_some())
    }

    /// This shard does not lead this generation of a partition any more. All nodes are told, and not only its members: a
    /// replica whose removal is not committed yet still follows it.
    pub(crate) fn end_leadership(&mut self, partition: PartitionId, generation: Generation) {
        for (_, pair) in self.pairs.iter_mut().filter(|(peer, _)| peer.holds(partition)) {
            pair.ended.push((partition, generation));
        }
    }

    /// This shard does not follow a node in this generation of a partition any more.
    pub(crate) fn end(&mut self, node: NodeId, partition: PartitionId, generation: Generation) {
        let peer = self.holder(node, partition);
        if let Some(pair) = peer.and_then(|peer| self.pairs.get_mut(&peer)) {
            pair.ended.push((partition, generation));
        }
    }

    /// Whether a beat says that the log of its sender is closed, or is another one than before.
    fn ends_log(&self, from: PeerShard, beat: &Beat) -> bool {
        let before = self.pairs.get(&from).and_then(|pair| pair.opening);
        before.is_some_and(|before| before != 0 && before != beat.opening)
    }

    /// A beat, or an answer, has come. The partitions that it names are the caller's.
    pub(super) fn hear(&mut self, clock: Clock, from: PeerShard, beat: &Beat) -> News {
        let (newest, over) = (self.number, self.ends_log(from, beat));
        let Some(pair) = self.pairs.get_mut(&from) else { return News::default() };
        pair.opening = Some(beat.opening);
        if over {
            (pair.heard, pair.answered) = (None, None);
            self.version += 1;
        }
        let mut news = News { over, ..News::default() };
        if beat.opening == 0 {
            return news;
        }
        let earlier = pair.sent.partition_point(|(number, _)| *number <= beat.answers);
        if beat.answers <= newest
            && let Some(at) = earlier.checked_sub(1)
            && let Some((_, sent)) = pair.sent.get(at).copied()
        {
            pair.sent.drain(..at);
            pair.under_way = pair.under_way.filter(|(newest, _)| *newest > beat.answers);
            let (number, answered) = (beat.answers, clock.now);
            let pledge = self.leases.map_or(Duration::ZERO, |leases| leases.certain(beat.pledge));
            let (wall, disk, pledged) = (beat.wall, beat.disk, sent.after(pledge));
            pair.answered = Some(AnsweredBeat { number, sent, answered, wall, disk, pledged });
            news.answers = !std::mem::replace(&mut pair.answers, true);
            self.version += 1;
        }
        if beat.number == 0 {
            return news;
        }
        pair.to_answer = beat.number;
        pair.excused = false;
        news.vouches = pair.heard.replace(clock.now).is_none();
        news
    }

    /// The process did not run for a while. The peers are not blamed for it, unless nothing was heard of them since
    /// the last such pause.
    pub(super) fn paused(&mut self, now: Monotonic) {
        for pair in self.pairs.values_mut() {
            if !std::mem::replace(&mut pair.excused, true) {
                pair.heard = pair.heard.map(|_| now);
            }
        }
    }

    /// A peer whose beats have not come for an election time-out, and when the last one came.
    pub(super) fn take_silent(
        &mut self,
        now: Monotonic,
        timeout: Duration,
    ) -> Option<(PeerShard, Monotonic)> {
        self.pairs.iter_mut().find_map(|(peer, pair)| {
            let heard = pair.heard.take_if(|heard| now.since(*heard) >= timeout)?;
            Some((*peer, heard))
        })
    }

    /// A peer that has answered nothing which was sent within `timeout`.
    pub(super) fn take_unanswered(&mut self, now: Monotonic, timeout: Duration) -> Option<PeerShard> {
        let version = &mut self.version;
        self.pairs.iter_mut().find_map(|(peer, pair)| {
            pair.answered.take_if(|answered| now.since(answered.sent) >= timeout)?;
            *version += 1;
            Some(*peer)
        })
    }

    /// When something is due though nothing comes in.
    pub(super) fn deadline(&self, timeout: Duration, interval: Duration) -> Option<Monotonic> {
        let silent = self.pairs.values().filter_map(|pair| Some(pair.heard?.after(timeout)));
        let unanswered = self.pairs.values().filter_map(|pair| Some(pair.answered?.sent.after(timeout)));
        let next = (!self.pairs.is_empty()).then_some(self.next_at);
        let reads = self.pairs.values().filter_map(|pair| pair.reads_at(interval));
        silent.chain(unanswered).chain(next).chain(reads).min()
    }

    /// Whether a beat leaves in this turn.
    pub(super) fn are_due(&self, now: Monotonic, interval: Duration) -> bool {
        let for_reads = |pair: &Pair| pair.reads_at(interval).is_some_and(|at| now >= at);
        self.are_all_due(now, interval) || self.pairs.values().any(for_reads)
    }

    /// Whether beats leave to all peers in this turn.
    fn are_all_due(&self, now: Monotonic, interval: Duration) -> bool {
        let joins = |pair: &Pair| pair.to_answer > 0 && now.after(interval / 2) >= self.next_at;
        !self.pairs.is_empty() && now >= self.next_at || self.pairs.values().any(joins)
    }

    /// The marks of partitions that this shard leads, for the peers that have all their entries.
    pub(super) fn tell_marks(
        &mut self,
        partitions: &mut Partitions,
        ids: &[PartitionId],
        visits: &mut Visits,
    ) {
        visits.begin(partitions, ids.iter().copied());
        for id in ids {
            visits.next(partitions, None);
            let Some(p) = partitions.get_mut(*id) else { continue };
            p.take_marks(|node, generation, mark| {
                let peer = self.holder(node, *id);
                let Some(pair) = peer.and_then(|peer| self.pairs.get_mut(&peer)) else { return };
                pair.marks.push((*id, generation, mark));
            });
        }
    }

    /// End of a turn: sends the beats that are due, and answers those that came.
    pub(super) fn send(
        &mut self,
        transport: &mut dyn Transport,
        (clock, interval): (Clock, Duration),
        (opening, disk): (u64, Disk),
    ) {
        self.number += u64::from(self.are_due(clock.now, interval));
        let all = self.are_all_due(clock.now, interval);
        if all {
            self.next_at = clock.now.after(interval);
        }
        for (peer, pair) in &mut self.pairs {
            let due = all || pair.reads_at(interval).is_some_and(|at| clock.now >= at);
            if !due && pair.to_answer == 0 && pair.ended.is_empty() {
                continue;
            }
            let pledge = self.leases.map_or(Duration::ZERO, |leases| leases.pledge);
            let beat = |number, answers, ended, marks| Beat {
                opening,
                number,
                answers,
                wall: clock.wall,
                disk,
                ended,
                marks,
                pledge: if answers > 0 { pledge } else { Duration::ZERO },
            };
            while pair.ended.len() > ENDED_MAX || pair.marks.len() > MARKS_MAX {
                let (ended, marks) = (first(&mut pair.ended, ENDED_MAX), first(&mut pair.marks, MARKS_MAX));
                transport.beat(*peer, beat(0, 0, ended, marks));
            }
            let number = if due { self.number } else { 0 };
            let answers = std::mem::take(&mut pair.to_answer);
            if answers > 0 && !pledge.is_zero() {
                self.pledges.insert(peer.node, clock.now.after(pledge));
            }
            let (ended, marks) = (std::mem::take(&mut pair.ended), std::mem::take(&mut pair.marks));
            transport.beat(*peer, beat(number, answers, ended, marks));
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

    /// The log is closed: no replica here leads or follows any more.
    pub(super) fn close(&mut self, transport: &mut dyn Transport, clock: Clock, disk: Disk) {
        let beat = Beat {
            opening: 0,
            number: 0,
            answers: 0,
            wall: clock.wall,
            disk,
            ended: Vec::new(),
            marks: Vec::new(),
            pledge: Duration::ZERO,
        };
        for peer in std::mem::take(&mut self.pairs).into_keys() {
            transport.beat(peer, beat.clone());
        }
    }
}

/// Takes at most so many from the front of a list.
fn first<T>(list: &mut Vec<T>, most: usize) -> Vec<T> {
    let rest = list.split_off(most.min(list.len()));
    std::mem::replace(list, rest)
}

impl Shard {
    pub(super) fn beats_deadline(&self) -> Option<Monotonic> {
        let beats = &self.life.as_ref()?.shared.beats;
        beats.deadline(self.options.election_timeout, self.options.heartbeat)
    }

    /// The channel to a peer's shard is up. Leaders in whose partitions nothing else happens tell the peer one after
    /// the other that they are there: thousands at once would hold up the beats to all other nodes.
    pub(super) fn greet(&mut self, peer: PeerShard) {
        let Some(Life { shared, replicas, .. }) = &mut self.life else { return };
        if shared.beats.pairs.contains_key(&peer) {
            replicas.keep_answers(peer, &shared.beats, self.clock);
        }
        shared.beats.connected(peer);
        let (clock, longest) = (self.clock, self.options.election_timeout / 4);
        let Replicas { partitions, touched, ticks, .. } = replicas;
        let mut quiet = 0;
        for p in partitions.iter_mut().filter(|p| peer.holds(p.id())) {
            let was_quiet = p.replica().is_quiet();
            p.note_pledge(&shared.beats, clock);
            p.unvouch(peer.node, clock.now);
            p.peer_up(clock, peer.node);
            if was_quiet {
                p.greet_at(clock.now.after((GREET_EVERY * quiet).min(longest)));
                ticks.want(p.id(), p.deadline());
                quiet += 1;
            } else {
                touched.insert(p.id());
            }
        }
    }

    /// Judges the beats that came in this turn, after its messages. Notices peers whose beats or answers are late.
    pub(super) fn hear_beats(&mut self, io: &mut dyn Io) {
        let mut came = std::mem::take(&mut self.beats);
        let (timeout, now) = (self.options.election_timeout, self.clock.now);
        if let Some((replicas, mut cx)) =
            split(&mut self.life, io, &mut *self.transport, self.clock, &self.addresses)
        {
            for (from, beat) in &came {
                if cx.shared.beats.ends_log(*from, beat) {
                    replicas.keep_answers(*from, &cx.shared.beats, cx.clock);
                }
                let news = cx.shared.beats.hear(cx.clock, *from, beat);
                if news.over {
                    replicas.visit_shared(*from, |p| {
                        p.beats_unanswered(from.node);
                        p.bond_ended(&mut cx, from.node, None);
                    });
                }
                if news.answers {
                    let Replicas { partitions, ticks, .. } = &mut *replicas;
                    for p in partitions.iter_mut().filter(|p| from.holds(p.id())) {
                        p.beats_unanswered(from.node);
                        ticks.want(p.id(), p.deadline());
                    }
                }
                for (id, generation) in beat.ended.iter().filter(|(id, _)| from.holds(*id)) {
                    if let Some(p) = replicas.partitions.get_mut(*id) {
                        p.bond_ended(&mut cx, from.node, Some(*generation));
                        replicas.touched.insert(*id);
                    }
                }
                self.visits.begin(&replicas.partitions, beat.marks.iter().map(|(id, ..)| *id));
                for (id, generation, mark) in &beat.marks {
                    self.visits.next(&replicas.partitions, Some(cx.wal));
                    if let Some(p) = replicas.partitions.get_mut(*id) {
                        p.learn_mark(&mut cx, from.node, *generation, *mark);
                        replicas.touched.insert(*id);
                    }
                }
                if news.vouches {
                    replicas.visit_shared(*from, |_| {});
                }
            }
            if came.iter().any(|(_, beat)| beat.answers > 0) {
                let mut readers = std::mem::take(&mut cx.shared.beats.readers);
                readers.sort_unstable();
                readers.dedup();
                readers.retain(|id| {
                    replicas.partitions.get_mut(*id).is_some_and(|p| {
                        replicas.touched.insert(*id);
                        p.read_by_beats(&mut cx)
                    })
                });
                cx.shared.beats.readers.append(&mut readers);
            }
            while let Some((peer, heard)) = cx.shared.beats.take_silent(now, timeout) {
                tracing::info!(%peer, "no beat has come for an election time-out");
                replicas.visit_shared(peer, |p| p.unvouch(peer.node, heard));
            }
            while let Some(peer) = cx.shared.beats.take_unanswered(now, timeout) {
                tracing::info!(%peer, "beats were not answered for an election time-out");
                replicas.visit_shared(peer, |p| p.beats_unanswered(peer.node));
            }
        }
        came.clear();
        self.beats = came;
    }
}

impl Replicas {
    /// The replicas take over a peer's last answer, and the pledges to it, before the shard forgets its beats. A quiet
    /// leader has not looked at them for long. Without the answer it would count the peer as silent since then.
    pub(super) fn keep_answers(&mut self, peer: PeerShard, beats: &Beats, clock: Clock) {
        self.shared_with(peer).for_each(|p| p.hear_beats(beats, clock));
    }

    /// Does something with each replica of a partition that this shard has in common with a peer's, and looks
    /// at it at the end of the turn.
    fn visit_shared(&mut self, peer: PeerShard, mut visit: impl FnMut(&mut crate::replica::LocalReplica)) {
        let Replicas { partitions, touched, .. } = self;
        for p in partitions.iter_mut().filter(|p| peer.holds(p.id())) {
            visit(p);
            touched.insert(p.id());
        }
    }
}

#[cfg(test)]
mod tests;
