//! Leading: a leader sends entries to its peers, and finds out which ones a majority has made durable.
//!
//! A leader opens its generation with a no-op, sends entries while its own disk writes them, counts itself
//! only by its tickets, and moves the high-water mark only to entries of its own generation. It answers reads
//! after a round that a majority confirmed, and steps down when no majority has confirmed one for an election
//! time-out. An index that it gave out names one entry for ever. A leader does not know the entries' bytes,
//! nor which of them the shard can send to a peer at the moment: the shard says so when it asks for messages.
//! [`super::admission`] has the way of a proposal into the log.

use super::election::Votes;
use super::hand_over::HandOver;
use super::progress::{Bounds, Progress, Turn};
use super::read_index::{Reader, Reads};
use super::replicated_time::{Stamps, Witness};
use super::transfer::Transfers;
use super::{Replica, State};
use crate::effects::{Effects, LogOpKind};
use crate::membership::{Member, Membership, PerNode};
use crate::message::{Append, Asserting, Free};
use crate::proposal::Refused;
use std::collections::VecDeque;
use tidelog_types::{
    Clock, EntryMeta, Fence, Generation, Index, Monotonic, NodeId, Position, RecordKind, ReplicatedMs,
    SessionKey, SessionRef,
};

/// Sending times kept of past rounds, evenly over an election time-out.
const SAMPLES_MAX: usize = 32;

/// The contents of an entry that a leader makes, beside its place and time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Entry {
    pub(super) kind: RecordKind,
    pub(super) session: Option<SessionRef>,
    pub(super) fence: Option<Fence>,
    pub(super) session_key: Option<SessionKey>,
    pub(super) log_start: Option<Index>,
    pub(super) record_bytes: u32,
    pub(super) payload_crc: u32,
}

impl Entry {
    /// One without a payload.
    pub(super) fn of(kind: RecordKind) -> Entry {
        let bytes = tidelog_types::record::record_bytes(0, kind == RecordKind::LogStart);
        Entry {
            kind,
            session: None,
            fence: None,
            session_key: None,
            log_start: None,
            record_bytes: u32::try_from(bytes).unwrap_or(u32::MAX),
            payload_crc: 0,
        }
    }
}

/// The state that only a leader has.
#[derive(Clone, Debug)]
pub(super) struct Leader {
    pub(super) since: Monotonic,
    /// Its no-op: entries from here on are of its own generation.
    pub(super) first: Index,
    /// Of every peer.
    pub(super) progress: PerNode<Progress>,
    /// Sizes of its own entries that are not committed, in order.
    pub(super) uncommitted: VecDeque<u32>,
    pub(super) uncommitted_bytes: u64,
    stamps: Stamps,
    pub(super) reads: Reads,
    /// Refusals that wait until the log that they rest on can no longer change.
    pub(super) refusals: Reads,
    /// As many sessions are open as may be, and none expires before this time.
    pub(super) sessions_full_until: ReplicatedMs,

    /// The newest round begun.
    pub(super) round: u64,
    /// When it began, if nothing happened since: then its messages have not left yet.
    round_begun: Option<Monotonic>,
    /// Rounds and their sending times, thinned out: a round's own time is at or after that of its sample.
    pub(super) samples: VecDeque<(u64, Monotonic)>,
    pub(super) heartbeat_deadline: Monotonic,
    /// Lack of evidence counts from here at the earliest.
    pub(super) grace: Monotonic,
    /// The process did not run for a while up to here, and that is not weighed yet.
    pub(super) paused: Option<Monotonic>,
    /// The last pause that was not held against the peers ended here.
    excused: Option<Monotonic>,
    /// Its attempts to hand over, if its own disk stalls.
    pub(super) hand_over: HandOver,
    /// The committed configuration for which it has done all that there is to do.
    pub(super) settled: Option<Index>,
    /// Its planned transfers.
    pub(super) transfers: Transfers,
    /// It has begun to hand its leadership over, whatever came of that: no [lease](super::lease) holds any more.
    pub(super) hands_on: bool,
}

impl Replica {
    /// Elected.
    pub(super) fn lead(&mut self, clock: Clock, votes: &Votes, effects: &mut Effects) {
        tidelog_types::Branch::JointElection.mark_if(self.configuration().is_joint());
        tidelog_types::Branch::ElectedWithoutVote.mark_if(!self.membership.is_voting());
        self.begin_leading(clock, votes, effects);
        let noop = self.extend(clock, Entry::of(RecordKind::Noop));
        self.order(LogOpKind::Make(noop), effects);
        self.begin_round(clock, true, effects);
    }

    /// Leads from now on. An entry of its own generation is to follow at once.
    pub(super) fn begin_leading(&mut self, clock: Clock, votes: &Votes, effects: &mut Effects) {
        assert!(self.damage.is_empty() && !self.sessions.has_unknown(), "a damaged replica does not lead");
        let last = self.log.last().index;
        let progress = PerNode::new(self.membership.members(), |peer| {
            let mut progress = Progress::new(last, clock.now, votes.witness(peer.node));
            progress.floor =
                self.confirmed.as_ref().and_then(|of| of.get(peer.node)).copied().unwrap_or(Index::ZERO);
            progress
        });
        self.state = State::Leader(Box::new(Leader {
            since: clock.now,
            first: last.next(),
            progress,
            uncommitted: VecDeque::new(),
            uncommitted_bytes: 0,
            stamps: Stamps::default(),
            reads: Reads::default(),
            refusals: Reads::default(),
            sessions_full_until: ReplicatedMs(0),
            round: 0,
            round_begun: None,
            samples: VecDeque::new(),
            heartbeat_deadline: clock.now.after(self.config.heartbeat),
            grace: clock.now,
            paused: None,
            excused: None,
            hand_over: HandOver::default(),
            settled: None,
            transfers: Transfers::default(),
            hands_on: false,
        }));
        (self.leader, self.successor) = (Some(self.config.node), None);
        self.heard = None;
        self.leaderless_since = super::NEVER;
        if let Some(reads) = self.follower_reads.used() {
            reads.refuse_all(effects);
        }
        effects.role_changed = true;
    }

    /// The log's next entry, stamped.
    pub(super) fn extend(&mut self, clock: Clock, entry: Entry) -> EntryMeta {
        self.stir(clock);
        let State::Leader(leader) = &mut self.state else { panic!("only a leader makes entries") };
        let Entry { kind, session, fence, session_key, log_start, record_bytes, payload_crc } = entry;
        let expiry = self.sessions.life_of_next(self.config.session_expiry);
        let last = self.log.last();
        let entry = EntryMeta {
            position: Position::new(last.index.next(), self.generation),
            prev_generation: last.generation,
            kind,
            session,
            fence,
            session_key,
            session_expiry_ms: if session_key.is_some() { expiry } else { 0 },
            log_start,
            timestamp: leader.stamp(clock, self.stamp, &self.membership),
            record_bytes,
            payload_crc,
        };
        let applied = self.sessions.apply(&entry, self.high_water);
        assert!(applied.is_ok(), "admitted against the end of the log (invariant 12): {applied:?}");
        self.log.push(entry.position);
        self.log_starts.push(&entry);
        self.log_size.push(&entry);
        self.stamp = entry.timestamp;
        leader.uncommitted.push_back(record_bytes);
        leader.uncommitted_bytes += u64::from(record_bytes);
        entry
    }

    /// The next append for `peer`, if one may leave now. `fit(first, last, bytes)` tells how much of
    /// `first ..= last` the shard can serve at once: the last index and the bytes, at least one entry and,
    /// but for that one, at most `bytes`; none if it has nothing at hand. Ask again until there is none.
    pub fn take_append(
        &mut self,
        clock: Clock,
        peer: NodeId,
        fit: &mut dyn FnMut(Index, Index, u64) -> Option<(Index, u64)>,
    ) -> Option<Append> {
        let State::Leader(leader) = &mut self.state else { return None };
        let progress = leader.progress.get_mut(peer)?;
        progress.stay_above(self.log.base().index, clock.now);
        let bounds = Bounds {
            messages_max: self.config.in_flight_messages_max,
            bytes_max: self.config.in_flight_bytes_max,
        };
        let (first, last) = (progress.next(), self.log.last().index);
        let count = match progress.turn(last, bounds) {
            Turn::Wait => return None,
            Turn::Probe => {
                progress.probed(clock.now);
                0
            }
            Turn::Entries { budget } => {
                let (fits, bytes) = fit(first, last, budget)?;
                assert!(first <= fits && fits <= last, "the shard serves what was asked for");
                progress.sent(fits, bytes, clock.now);
                fits.0 - first.0 + 1
            }
        };
        let prev = first.prev();
        let generation = self.log.generation_at(prev).expect("a peer's next entry follows one of the log");
        Some(Append {
            generation: self.generation,
            prev: Position::new(prev, generation),
            count,
            high_water: self.high_water,
            round: leader.round,
        })
    }

    /// The first index that a leader would send to `peer` next.
    pub fn next_for(&self, peer: NodeId) -> Option<Index> {
        match &self.state {
            State::Leader(leader) => leader.progress.get(peer).map(Progress::next),
            _ => None,
        }
    }

    /// The channel to `node` broke: messages in flight are lost.
    pub fn peer_down(&mut self, _clock: Clock, node: NodeId) {
        self.present &= self.leader != Some(node);
        if let Some(progress) = self.progress_mut(node) {
            progress.channel_down();
        }
        if let State::Leader(leader) = &mut self.state {
            leader.transfers.peer_down(node);
        }
    }

    /// The channel to `node` is there, possibly a new one.
    pub fn peer_up(&mut self, _clock: Clock, node: NodeId) {
        self.present &= self.leader != Some(node);
        if let Some(reads) = self.follower_reads.used().filter(|_| self.leader == Some(node)) {
            reads.ask_again();
        }
        if let Some(progress) = self.progress_mut(node) {
            progress.channel_up();
        }
        self.remind(node);
    }

    /// Something came in from outside: a round begun before it may be on its way already.
    pub(super) fn end_turn_of_round(&mut self) {
        if let State::Leader(leader) = &mut self.state {
            leader.round_begun = None;
        }
    }

    pub(super) fn progress_mut(&mut self, node: NodeId) -> Option<&mut Progress> {
        match &mut self.state {
            State::Leader(leader) => leader.progress.get_mut(node),
            _ => None,
        }
    }

    /// Each peer as this leader sees it; nobody if it does not lead.
    pub(super) fn progress(&self) -> &[(Member, Progress)] {
        match &self.state {
            State::Leader(leader) => leader.progress.as_slice(),
            _ => &[],
        }
    }

    /// A linearizable read: the answer comes among [`Effects::reads`] under the caller's number.
    ///
    /// # Errors
    /// If this is not the leader, or too many wait.
    pub fn read_index(&mut self, clock: Clock, request: u64, effects: &mut Effects) -> Result<(), Refused> {
        self.stir(clock);
        let State::Leader(leader) = &mut self.state else {
            return Err(self.not_leading());
        };
        if leader.reads.is_full() {
            return Err(Refused::Busy);
        }
        self.push_read(clock, Reader::Own(request), effects);
        Ok(())
    }

    /// A replica that does not lead has reads to serve. While too many wait here it gets no answer, and asks again.
    pub(super) fn on_read_index(
        &mut self,
        clock: Clock,
        from: Member,
        (life, number): (u64, u64),
        effects: &mut Effects,
    ) {
        let reader = Reader::Peer { to: from, life, number };
        self.stir(clock);
        match &self.state {
            State::Leader(leader) if leader.reads.is_full() => {}
            State::Leader(_) => self.push_read(clock, reader, effects),
            _ => reader.refuse(effects),
        }
    }

    fn push_read(&mut self, clock: Clock, reader: Reader, effects: &mut Effects) {
        let State::Leader(leader) = &mut self.state else { return };
        let index = self.high_water.max(leader.first);
        let proof = leader.next_proof(clock, &self.membership, self.next_beat);
        effects.beat_wanted |= proof.1 > 0;
        leader.reads.push(reader, proof, index);
        self.serve_reads(clock, effects);
    }

    /// Whether reads or refusals wait for the proof that this replica leads.
    pub fn awaits_proof(&self) -> bool {
        matches!(&self.state, State::Leader(leader) if !leader.reads.is_empty() || !leader.refusals.is_empty())
    }

    /// Answers the reads that may be answered, and begins a round if others wait for one.
    pub(super) fn serve_reads(&mut self, clock: Clock, effects: &mut Effects) {
        let State::Leader(leader) = &mut self.state else { return };
        let by_beats = leader.is_heard_by_beats(&self.membership);
        let wanted = leader.reads.round_wanted(by_beats).max(leader.refusals.round_wanted(by_beats));
        let Some(wanted) = wanted else { return };
        let confirmed = leader.confirmed_round(&self.membership);
        // One round at a time: those that come meanwhile share the next one.
        if wanted > leader.round && confirmed == leader.round {
            self.begin_round(clock, true, effects);
        }
        let State::Leader(leader) = &mut self.state else { return };
        leader.answer((self.generation, self.high_water), &self.membership, effects);
    }

    /// Tells the peers that this leader is there, under a new number: all of them, or those that beats do not serve.
    fn begin_round(&mut self, clock: Clock, all: bool, effects: &mut Effects) {
        let State::Leader(leader) = &mut self.state else { return };
        leader.round += 1;
        // A read that comes in this turn waits for an answer of all.
        leader.round_begun = all.then_some(clock.now);
        if self.membership.peers().is_empty() {
            return; // its own word is a quorum's
        }
        let spacing = self.config.election_timeout / u32::try_from(SAMPLES_MAX).unwrap_or(u32::MAX);
        if leader.samples.back().is_none_or(|(_, at)| clock.now.since(*at) >= spacing) {
            if leader.samples.len() >= SAMPLES_MAX {
                leader.samples.pop_front();
            }
            leader.samples.push_back((leader.round, clock.now));
        }
        let generation = self.generation;
        let beat = Free::Heartbeat { generation, high_water: self.high_water, round: leader.round };
        let (last, timeout) = (self.log.last().index, self.config.election_timeout);
        let wants = |peer: &mut Progress| peer.wants_heartbeat(last, clock.now, timeout) || all;
        Replica::beat_or_tell(generation, leader, &beat, wants, effects);
    }

    /// Time passed for a leader.
    pub(super) fn lead_on(&mut self, clock: Clock, effects: &mut Effects) {
        let State::Leader(leader) = &mut self.state else { return };
        if clock.now < leader.heartbeat_deadline {
            return;
        }
        let timeout = self.config.election_timeout;
        leader.weigh_pause(clock.now, &self.membership);
        let evidence = leader.evidence(clock.now, &self.membership).max(leader.grace);
        if clock.now.since(evidence) >= timeout {
            tidelog_types::Branch::QuorumUnheard.mark();
            // Check-quorum: whoever can reach a quorum may lead instead.
            return self.step_down(clock, effects);
        }
        if self.is_crippled(clock) {
            return self.step_down(clock, effects);
        }
        let State::Leader(leader) = &mut self.state else { return };
        let last = self.log.last().index;
        let by_beats = |peer: &Progress| peer.is_down() || peer.beats;
        let asked = !leader.reads.is_empty() || !leader.refusals.is_empty();
        let idle =
            last == self.high_water && !asked && leader.progress.iter().all(|(_, peer)| by_beats(peer));
        // All that is left to do is to greet peers that have come back.
        let pause = if idle { timeout / 4 } else { self.config.heartbeat };
        leader.heartbeat_deadline = clock.now.after(pause.max(self.config.heartbeat));
        for (_, progress) in leader.progress.iter_mut() {
            progress.retry(clock.now, self.config.heartbeat, timeout);
            progress.pace(self.log.last().index, clock.now, timeout);
        }
        self.begin_round(clock, asked, effects);
        self.serve_reads(clock, effects);
        self.tell_former_members(effects);
        self.weigh_disk(clock, effects);
        self.repeat_transfer(clock, effects);
    }

    /// An answer to an append or a heartbeat.
    pub(super) fn on_reply(&mut self, clock: Clock, from: NodeId, reply: Asserting, effects: &mut Effects) {
        if !self.is_leader() || reply.generation() < self.generation {
            return; // of an earlier leadership
        }
        if reply.generation() > self.generation {
            return self.promise(clock, reply.generation(), None, effects);
        }
        let last = self.log.last().index;
        let (round, matched) = match reply {
            Asserting::AppendReply { round, matched, .. }
            | Asserting::HeartbeatReply { round, matched, .. } => (round, matched),
            Asserting::AppendRefused { round, prev, .. } => (round, prev),
            Asserting::Vote { .. } | Asserting::VoteReply { .. } => return,
        };
        let State::Leader(leader) = &mut self.state else { return };
        let Some(progress) = leader.progress.get_mut(from) else { return };
        if round == 0 {
            return; // a refusal to an earlier leadership of this node: no evidence for this one
        }
        if round > leader.round || matched > last {
            return self
                .note_malformed("an answer to a round that was not begun, or of entries that were not sent");
        }
        if let Some(lost) = progress.lost {
            let has_it = !matches!(reply, Asserting::AppendRefused { .. }) && matched >= lost.index;
            if !has_it {
                return;
            }
            // Its own directory was brought back.
            progress.lost = None;
        }
        progress.follow(self.next_beat);
        if round > progress.round {
            progress.round = round;
            let sample = leader.samples.partition_point(|(sampled, _)| *sampled <= round).checked_sub(1);
            if let Some((_, sent)) = sample.and_then(|at| leader.samples.get(at)) {
                progress.evidence = progress.evidence.max(*sent);
            }
        }
        let news = match reply {
            Asserting::AppendRefused { prev, hint, damaged, .. } => {
                let agree = self.log.last_within(hint).map(|at| at.index);
                let most = agree.unwrap_or(hint.index);
                if !damaged && self.is_amnesia(from, round, most) {
                    return self.lose_peer(from, most, effects);
                }
                let State::Leader(leader) = &mut self.state else { return };
                let Some(progress) = leader.progress.get_mut(from) else { return };
                progress.refuse(prev, agree, self.log.base().index, clock.now);
                false
            }
            Asserting::HeartbeatReply { wall, disk, .. } => {
                progress.disk = Some(disk);
                progress.witness = Some(Witness::new(wall, clock.now));
                progress.confirm(matched, clock.now)
            }
            _ => progress.confirm(matched, clock.now),
        };
        if news {
            let State::Leader(leader) = &mut self.state else { return };
            let newest = leader.round;
            if let Some(progress) = leader.progress.get_mut(from) {
                progress.confirmed_in = newest;
                progress.pace(last, clock.now, self.config.election_timeout);
            }
            // One that confirms no more than is committed cannot move the mark.
            if matched > self.high_water {
                self.advance(clock, effects);
            }
        }
        self.serve_reads(clock, effects);
        if news {
            self.go_on_transferring(clock, effects);
        }
    }

    /// Moves the high-water mark to the last entry that a majority has made durable.
    pub(super) fn advance(&mut self, clock: Clock, effects: &mut Effects) {
        let own = self.counted();
        let State::Leader(leader) = &mut self.state else { return };
        let agreed = leader.agreed(&self.membership, own, Progress::counted);
        // An entry of an earlier generation may be on a quorum and still be replaced by a later leader; one
        // of the own generation cannot, and commits all before it (Raft 5.4.2, figure 8).
        if agreed < leader.first || agreed <= self.high_water {
            return;
        }
        let committed = agreed.0 - self.high_water.0.max(leader.first.prev().0);
        for _ in 0..committed {
            let bytes = leader.uncommitted.pop_front().expect("each own entry was counted when appended");
            leader.uncommitted_bytes -= u64::from(bytes);
        }
        self.commit(agreed, effects);
        let State::Leader(leader) = &mut self.state else { return };
        leader.answer((self.generation, self.high_water), &self.membership, effects);
        self.settle_configuration(clock, effects);
    }
}

impl Leader {
    /// The stamp of an entry made now behind one stamped `last`.
    pub(super) fn stamp(
        &mut self,
        clock: Clock,
        last: ReplicatedMs,
        membership: &Membership,
    ) -> ReplicatedMs {
        let Leader { stamps, progress, .. } = self;
        stamps.stamp(clock, last, membership, |peer| progress.get(peer)?.witness)
    }

    /// The highest value that a majority has reached: this node `own`, a peer what `of` says.
    pub(super) fn agreed<T: Ord + Copy + Default>(
        &self,
        membership: &Membership,
        own: T,
        of: impl Fn(&Progress) -> T,
    ) -> T {
        membership.agreed(own, |peer| self.progress.get(peer).map_or(T::default(), &of))
    }

    /// The first round that begins after what came in now. Messages leave at the end of a turn, so one begun
    /// in this very turn does.
    pub(super) fn next_round(&self, clock: Clock) -> u64 {
        if self.round_begun == Some(clock.now) { self.round } else { self.round + 1 }
    }

    /// Answers the reads and the refusals that may be.
    fn answer(&mut self, mark: (Generation, Index), membership: &Membership, effects: &mut Effects) {
        if self.reads.is_empty() && self.refusals.is_empty() {
            return;
        }
        let confirmed = (self.confirmed_round(membership), self.confirmed_beat(membership));
        self.reads.answer(confirmed, mark, effects);
        self.refusals.answer(confirmed, mark, effects);
    }

    /// The process did not run for a while: the peers are not blamed for that silence. Weighed after whatever
    /// had come in meanwhile. If no quorum has answered anything that was sent since the last such pause,
    /// this one is no excuse: a process that is paused again and again would otherwise lead for ever, cut
    /// off.
    fn weigh_pause(&mut self, now: Monotonic, membership: &Membership) {
        if let Some(at) = self.paused.take()
            && self.excused.is_none_or(|before| self.evidence(now, membership) >= before)
        {
            (self.grace, self.excused) = (at, Some(at));
        }
    }

    /// The newest round that a quorum, itself included, has answered.
    fn confirmed_round(&self, membership: &Membership) -> u64 {
        self.agreed(membership, self.round, Progress::counted_round)
    }

    /// When a quorum, itself included, last followed for certain: by the sending time of what it answered.
    pub(super) fn evidence(&self, now: Monotonic, membership: &Membership) -> Monotonic {
        self.agreed(membership, now, Progress::counted_evidence)
    }
}
