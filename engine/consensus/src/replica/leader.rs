//! Leading: a leader sends entries to its peers, and finds out which ones a majority has made durable.
//!
//! A leader opens its generation with a no-op, sends entries while its own disk writes them, counts itself only by its
//! tickets, and moves the high-water mark only to entries of its own generation. It answers reads after a round that a
//! majority confirmed, and steps down when no majority has confirmed one for an election time-out. An index that it
//! assigned names one entry for ever. A leader does not know the entries' bytes, or which of them the shard can send at
//! the moment; the shard says so when it asks for messages. [`super::admission`] describes how a proposal enters the
//! log.
//!
//! # Peers that lost confirmed entries
//! A peer can lose entries which it had confirmed. The causes are a data directory that was rolled back or copied, or a
//! disk that lost writes which it had reported as durable.
//!
//! A follower confirms only durable entries, and within one generation a leader's log only grows. Suppose that a
//! follower refuses an append, had confirmed the preceding entry to this same leader, and reports no damage. It has
//! then lost entries, and perhaps its hard state too, so it may contradict its earlier messages. The same holds in a
//! later leadership of the same process, for entries that were committed when they were confirmed. The leader stops
//! counting such a peer and tells it so. A follower that indeed lacks the entry excludes itself.
//!
//! Entries that may legitimately be absent (damaged, truncated by a later leader, or below a base) never count as lost.
//! The leader does not know about confirmations to other leaders or to an earlier process.

use super::election::Votes;
use super::progress::{InFlightLimits, NextSend, Progress};
use super::read_index::{ReadIndexQueue, ReadRequester};
use super::replicated_time::{ClockReport, Timestamps};
use super::transfer::{StallTransfer, Transfers};
use super::{Replica, RoleState};
use crate::effects::{Effects, LogOpKind, Outgoing, TroubleEvent};
use crate::membership::{Member, Membership, PerNode};
use crate::message::{Append, AssertingMessage, FreeMessage};
use crate::proposal::Refused;
use std::collections::VecDeque;
use tidelog_types::{
    BatchHead, Clock, Control, EntryMeta, Fence, Generation, Index, Monotonic, NodeId, Position, RecordKind,
    ReplicatedMs, SessionRef,
};

/// The number of sending times kept for past rounds, spread evenly over an election time-out.
const SAMPLES_MAX: usize = 32;

/// The contents of a new entry, without its position, offset and timestamp.
#[derive(Clone, Copy, Debug)]
pub(super) struct NewEntry {
    pub(super) kind: RecordKind,
    pub(super) session: Option<SessionRef>,
    pub(super) producer_sequence: u32,
    pub(super) fence: Option<Fence>,
    pub(super) batch: BatchHead,
    pub(super) control: Control,
    pub(super) record_bytes: u32,
    pub(super) payload_crc: u32,
}

impl NewEntry {
    /// Returns an entry with the content `control`, or a no-op. It has no payload.
    pub(super) fn of(control: Control) -> NewEntry {
        NewEntry {
            kind: control.kind().unwrap_or(RecordKind::Noop),
            session: None,
            producer_sequence: 0,
            fence: None,
            batch: BatchHead::NONE,
            control,
            record_bytes: NewEntry::bytes(0, control != Control::None),
            payload_crc: 0,
        }
    }

    /// Returns the bytes of an entry. The first entry of a generation is always `extended`.
    pub(super) fn bytes(payload_len: usize, extended: bool) -> u32 {
        u32::try_from(tidelog_types::record::record_bytes(payload_len, extended)).unwrap_or(u32::MAX)
    }
}

/// The state that only a leader has.
#[derive(Clone, Debug)]
pub(super) struct Leader {
    /// The index of the leader's no-op. Entries from here on are of its own generation.
    pub(super) first: Index,
    /// The replication progress of each peer.
    pub(super) progress: PerNode<Progress>,
    /// Sizes of its own entries that are not committed, in order.
    pub(super) uncommitted: VecDeque<u32>,
    pub(super) uncommitted_bytes: u64,
    timestamps: Timestamps,
    pub(super) reads: ReadIndexQueue,
    /// Refusals that wait until the entries they are based on can no longer change.
    pub(super) refusals: ReadIndexQueue,

    /// The newest round begun.
    pub(super) round: u64,
    /// The start of the newest round, if nothing has happened since, so that its messages are still unsent.
    round_begun: Option<Monotonic>,
    /// A sample of rounds and their sending times. A round was sent at or after the time of its sample.
    pub(super) samples: VecDeque<(u64, Monotonic)>,
    pub(super) heartbeat_deadline: Monotonic,
    /// Check-quorum counts silence from this time at the earliest.
    pub(super) grace: Monotonic,
    /// The end of a process pause that `handle_pause` has not handled yet.
    pub(super) paused: Option<Monotonic>,
    /// The end of the last pause that was not held against the peers.
    excused: Option<Monotonic>,
    /// The attempts to transfer leadership because the own disk has stalled.
    pub(super) stall_transfer: StallTransfer,
    /// The index of the committed configuration for which no follow-up work is left.
    pub(super) settled: Option<Index>,
    /// The planned leadership transfers.
    pub(super) transfers: Transfers,
    /// Whether a leadership transfer was ever begun in this generation. If so, no [lease](super::shard_heartbeats) is valid.
    pub(super) hands_on: bool,
}

impl Replica {
    /// Takes office after a won election: appends the no-op and sends the first heartbeats.
    pub(super) fn lead(&mut self, clock: Clock, votes: &Votes, effects: &mut Effects) {
        tidelog_types::Branch::JointElection.mark_if(self.configuration().is_joint());
        tidelog_types::Branch::ElectedWithoutVote.mark_if(!self.membership.is_voting());
        self.begin_leading(clock, votes, effects);
        let noop = self.extend(
            clock,
            NewEntry { record_bytes: NewEntry::bytes(0, true), ..NewEntry::of(Control::None) },
        );
        self.order(LogOpKind::Make(Box::new(noop)), effects);
        self.begin_round(clock, true, effects);
    }

    /// Enters the leader state. The caller must append an entry of the new generation at once.
    pub(super) fn begin_leading(&mut self, clock: Clock, votes: &Votes, effects: &mut Effects) {
        assert!(self.log.first_unusable().is_none(), "a leader knows the effects of all its entries");
        let last = self.log.last().index;
        let progress = PerNode::new(self.membership.members(), |peer| {
            let mut progress = Progress::new(last, clock.now, votes.clock_report(peer.node));
            progress.floor =
                self.confirmed.as_ref().and_then(|of| of.get(peer.node)).copied().unwrap_or(Index::ZERO);
            progress
        });
        self.state = RoleState::Leader(Box::new(Leader {
            first: last.next(),
            progress,
            uncommitted: VecDeque::new(),
            uncommitted_bytes: 0,
            timestamps: Timestamps::default(),
            reads: ReadIndexQueue::default(),
            refusals: ReadIndexQueue::default(),
            round: 0,
            round_begun: None,
            samples: VecDeque::new(),
            heartbeat_deadline: clock.now.after(self.config.heartbeat),
            grace: clock.now,
            paused: None,
            excused: None,
            stall_transfer: StallTransfer::default(),
            settled: None,
            transfers: Transfers::default(),
            hands_on: false,
        }));
        self.contact.lead(self.config.node);
        if let Some(reads) = self.follower_reads.used() {
            reads.refuse_all(effects);
        }
        effects.role_changed = true;
    }

    /// Appends `entry` to the log with the next index, the next offset and a timestamp.
    pub(super) fn extend(&mut self, clock: Clock, entry: NewEntry) -> EntryMeta {
        let held = if entry.kind == RecordKind::Data { None } else { self.frozen_timestamp(&entry.control) };
        self.extend_at(clock, entry, held)
    }

    /// Like `extend`. The entry gets the timestamp `given` instead of the present time, if there is one.
    #[inline(always)]
    pub(super) fn extend_at(
        &mut self,
        clock: Clock,
        entry: NewEntry,
        given: Option<ReplicatedMs>,
    ) -> EntryMeta {
        self.note_activity(clock);
        let RoleState::Leader(leader) = &mut self.state else { panic!("only a leader makes entries") };
        let NewEntry { kind, session, producer_sequence, fence, batch, control, record_bytes, payload_crc } =
            entry;
        let last = self.log.last();
        let entry = EntryMeta {
            position: Position::new(last.index.next(), self.generation),
            prev_generation: last.generation,
            kind,
            session,
            producer_sequence,
            fence,
            offset: self.log.next_offset().expect("a replica does not lead before it knows its next offset"),
            batch,
            control,
            timestamp: given.unwrap_or_else(|| {
                leader.assign_timestamp(clock, self.log.newest_timestamp(), &self.membership)
            }),
            record_bytes,
            payload_crc,
        };
        let applied = self.log.append(&entry);
        assert!(applied.is_ok(), "admitted against the end of the log (invariant 12): {applied:?}");
        leader.uncommitted.push_back(record_bytes);
        leader.uncommitted_bytes += u64::from(record_bytes);
        entry
    }

    /// Returns the first peer from the `place` in [`Self::peers`] on for which [`Self::take_base`] or
    /// [`Self::take_append`] has anything to do, with its place and its next index. The shard can send
    /// the entries up to `sendable`.
    #[inline(always)]
    pub fn next_recipient(&self, place: usize, sendable: Index) -> Option<(usize, Member, Index)> {
        let (base, last) = (self.log.base().index, self.log.last().index.min(sendable));
        let peers = self.progress().get(place..)?;
        let found = peers.iter().position(|(_, peer)| {
            peer.next() <= base || peer.wants_base() || peer.turn(last, self.bounds()) != NextSend::Wait
        })?;
        peers.get(found).map(|(to, peer)| (place + found, *to, peer.next()))
    }

    #[inline]
    fn bounds(&self) -> InFlightLimits {
        InFlightLimits {
            messages_max: self.config.in_flight_messages_max,
            bytes_max: self.config.in_flight_bytes_max,
        }
    }

    /// Returns the next append for `peer`, if one may be sent now. Call it until it returns `None`.
    ///
    /// `fit(first, last, bytes)` returns the last index and the size of the part of `first ..= last` that the shard can
    /// serve at once, or `None` if nothing is at hand. The part has at least one entry, and exceeds `bytes` only if it
    /// is a single entry.
    #[inline]
    pub fn take_append(
        &mut self,
        clock: Clock,
        peer: NodeId,
        fit: &mut impl FnMut(Index, Index, u64) -> Option<(Index, u64)>,
    ) -> Option<Append> {
        let bounds = self.bounds();
        let RoleState::Leader(leader) = &mut self.state else { return None };
        let progress = leader.progress.get_mut(peer)?;
        progress.clamp_next_above(self.log.base().index, clock.now);
        let (first, last) = (progress.next(), self.log.last().index);
        let count = match progress.turn(last, bounds) {
            NextSend::Wait => return None,
            NextSend::Probe => {
                progress.probed(clock.now);
                0
            }
            NextSend::Entries { budget } => {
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
            high_water: self.log.high_water(),
            round: leader.round,
            frees: count > 0 && self.leads_to_log_start(first),
        })
    }

    /// The channel to `node` broke: messages in flight are lost.
    pub(super) fn peer_down(&mut self, node: NodeId) {
        self.contact.channel_changed(node);
        if let Some(progress) = self.progress_mut(node) {
            progress.channel_down();
        }
        if let RoleState::Leader(leader) = &mut self.state {
            leader.transfers.peer_down(node);
        }
    }

    /// Records that a channel to `node` is up. It may be a new one.
    pub(super) fn peer_up(&mut self, node: NodeId) {
        self.contact.channel_changed(node);
        if let Some(reads) = self.follower_reads.used().filter(|_| self.contact.leader() == Some(node)) {
            reads.ask_again();
        }
        if let Some(progress) = self.progress_mut(node) {
            progress.channel_up();
        }
        self.queue_removal_notice(node);
    }

    /// Records that input arrived. A round begun before it may already have been sent.
    pub(super) fn end_turn_of_round(&mut self) {
        if let RoleState::Leader(leader) = &mut self.state {
            leader.round_begun = None;
        }
    }

    pub(super) fn progress_mut(&mut self, node: NodeId) -> Option<&mut Progress> {
        match &mut self.state {
            RoleState::Leader(leader) => leader.progress.get_mut(node),
            _ => None,
        }
    }

    /// Returns the progress of each peer. Empty if this replica does not lead.
    #[inline]
    pub(super) fn progress(&self) -> &[(Member, Progress)] {
        match &self.state {
            RoleState::Leader(leader) => leader.progress.as_slice(),
            _ => &[],
        }
    }

    /// Starts a linearizable read at the leader.
    pub(super) fn read_index(
        &mut self,
        clock: Clock,
        request: u64,
        effects: &mut Effects,
    ) -> Result<(), Refused> {
        self.note_activity(clock);
        let RoleState::Leader(leader) = &mut self.state else {
            return Err(self.not_leading());
        };
        if leader.reads.is_full() {
            return Err(Refused::Busy);
        }
        self.push_read(clock, ReadRequester::Own(request), effects);
        Ok(())
    }

    /// Handles a peer's read-index request. If too many reads are pending, the peer gets no answer and asks again.
    pub(super) fn on_read_index(
        &mut self,
        clock: Clock,
        from: Member,
        (run_id, number): (u64, u64),
        effects: &mut Effects,
    ) {
        let reader = ReadRequester::Peer { to: from, run_id, number };
        self.note_activity(clock);
        match &self.state {
            RoleState::Leader(leader) if leader.reads.is_full() => {}
            RoleState::Leader(_) => self.push_read(clock, reader, effects),
            _ => reader.refuse(effects),
        }
    }

    fn push_read(&mut self, clock: Clock, reader: ReadRequester, effects: &mut Effects) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        let index = self.log.high_water().max(leader.first);
        let proof = leader.next_proof(clock, &self.membership, self.environment.next_shard_heartbeat);
        effects.shard_heartbeat_wanted |= proof.1 > 0;
        leader.reads.push(reader, proof, index);
        self.serve_reads(clock, effects);
    }

    /// Answers the reads that may be answered, and begins a round if others wait for one.
    #[inline(always)]
    pub(super) fn serve_reads(&mut self, clock: Clock, effects: &mut Effects) {
        if self.status().awaits_proof {
            self.serve_waiting_reads(clock, effects);
        }
    }

    #[inline(never)]
    fn serve_waiting_reads(&mut self, clock: Clock, effects: &mut Effects) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        let by_shard_heartbeats = leader.is_heard_by_shard_heartbeats(&self.membership);
        let wanted = leader
            .reads
            .round_wanted(by_shard_heartbeats)
            .max(leader.refusals.round_wanted(by_shard_heartbeats));
        let Some(wanted) = wanted else { return };
        let confirmed = leader.confirmed_round(&self.membership);
        // Only one round runs at a time. Reads that arrive meanwhile share the next one.
        if wanted > leader.round && confirmed == leader.round {
            self.begin_round(clock, true, effects);
        }
        let RoleState::Leader(leader) = &mut self.state else { return };
        leader.answer((self.generation, self.log.high_water()), &self.membership, effects);
    }

    /// Begins a new round of heartbeats, to `all` peers or only to those that shard heartbeats do not cover. A peer
    /// that lost confirmed entries gets `Lost` instead.
    fn begin_round(&mut self, clock: Clock, all: bool, effects: &mut Effects) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        leader.round += 1;
        // A read that arrives in this turn can use this round only if it goes to all peers.
        leader.round_begun = all.then_some(clock.now);
        if self.membership.peers().is_empty() {
            return; // the leader alone is a quorum
        }
        let spacing = self.config.election_timeout / u32::try_from(SAMPLES_MAX).unwrap_or(u32::MAX);
        if leader.samples.back().is_none_or(|(_, at)| clock.now.since(*at) >= spacing) {
            if leader.samples.len() >= SAMPLES_MAX {
                leader.samples.pop_front();
            }
            leader.samples.push_back((leader.round, clock.now));
        }
        let generation = self.generation;
        let heartbeat =
            FreeMessage::Heartbeat { generation, high_water: self.log.high_water(), round: leader.round };
        let (last, timeout) = (self.log.last().index, self.config.election_timeout);
        for (to, peer) in leader.progress.iter_mut() {
            if peer.wants_heartbeat(last, clock.now, timeout) || all {
                let message = match peer.lost {
                    Some(confirmed) => FreeMessage::Lost { generation, confirmed },
                    None => heartbeat.clone(),
                };
                effects.send_now.push(Outgoing { to, message });
            }
        }
    }

    /// Runs the leader's timers.
    pub(super) fn tick_leader(&mut self, clock: Clock, effects: &mut Effects) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        if clock.now < leader.heartbeat_deadline {
            return;
        }
        let timeout = self.config.election_timeout;
        leader.handle_pause(clock.now, &self.membership);
        let evidence = leader.evidence(clock.now, &self.membership).max(leader.grace);
        if clock.now.since(evidence) >= timeout {
            tidelog_types::Branch::QuorumUnheard.mark();
            // Check-quorum: let a replica that can reach a quorum lead instead.
            return self.step_down(clock, effects);
        }
        if self.is_blocked_by_damage(clock) {
            return self.step_down(clock, effects);
        }
        let RoleState::Leader(leader) = &mut self.state else { return };
        let last = self.log.last().index;
        let by_shard_heartbeats = |peer: &Progress| peer.is_down() || peer.has_shard_heartbeats;
        let asked = !leader.reads.is_empty() || !leader.refusals.is_empty();
        let idle = last == self.log.high_water()
            && !asked
            && leader.progress.iter().all(|(_, peer)| by_shard_heartbeats(peer));
        // An idle leader only has to send heartbeats to peers that have come back.
        let pause = if idle { timeout / 4 } else { self.config.heartbeat };
        leader.heartbeat_deadline = clock.now.after(pause.max(self.config.heartbeat));
        for (_, progress) in leader.progress.iter_mut() {
            progress.retry(clock.now, self.config.heartbeat, timeout);
            progress.pace(self.log.last().index, clock.now, timeout);
        }
        self.begin_round(clock, asked, effects);
        self.serve_reads(clock, effects);
        self.notify_former_members(effects);
        self.transfer_if_disk_stalled(clock, effects);
        self.repeat_transfer(clock, effects);
    }

    /// Handles the answer to an append or a heartbeat.
    #[inline(always)]
    pub(super) fn on_reply(
        &mut self,
        clock: Clock,
        from: NodeId,
        reply: AssertingMessage,
        effects: &mut Effects,
    ) {
        if !self.is_leader() || reply.generation() < self.generation {
            return; // a reply to an earlier leadership
        }
        if reply.generation() > self.generation {
            return self.save_hard_state(clock, reply.generation(), None, effects);
        }
        let last = self.log.last().index;
        let (round, matched) = match reply {
            AssertingMessage::AppendReply { round, matched, .. }
            | AssertingMessage::HeartbeatReply { round, matched, .. } => (round, matched),
            AssertingMessage::AppendRefused { round, prev, .. } => (round, prev),
            AssertingMessage::Vote { .. } | AssertingMessage::VoteReply { .. } => return,
        };
        let RoleState::Leader(leader) = &mut self.state else { return };
        let Some(progress) = leader.progress.get_mut(from) else { return };
        if round == 0 {
            return; // a refusal to an earlier leadership of this node: no evidence for this one
        }
        if round > leader.round || matched > last {
            return self
                .incidents
                .note_malformed("an answer to a round that was not begun, or of entries that were not sent");
        }
        if let Some(lost) = progress.lost {
            let has_it = !matches!(reply, AssertingMessage::AppendRefused { .. }) && matched >= lost.index;
            if !has_it {
                return;
            }
            // The peer's original data directory was restored.
            progress.lost = None;
        }
        progress.follow(self.environment.next_shard_heartbeat);
        if round > progress.round {
            progress.round = round;
            let sample = leader.samples.partition_point(|(sampled, _)| *sampled <= round).checked_sub(1);
            if let Some((_, sent)) = sample.and_then(|at| leader.samples.get(at)) {
                progress.evidence = progress.evidence.max(*sent);
            }
        }
        let news = match reply {
            AssertingMessage::AppendRefused { prev, hint, damaged, .. } => {
                let agree = self.log.generations().last_within(hint).map(|at| at.index);
                let most = agree.unwrap_or(hint.index);
                if !damaged && self.shows_lost_entries(from, round, most) {
                    return self.lose_peer(from, most, effects);
                }
                let RoleState::Leader(leader) = &mut self.state else { return };
                let Some(progress) = leader.progress.get_mut(from) else { return };
                progress.refuse(prev, agree, self.log.base().index, clock.now);
                false
            }
            AssertingMessage::HeartbeatReply { wall, disk, .. } => {
                progress.disk = Some(disk);
                progress.witness = Some(ClockReport::new(wall, clock.now));
                progress.confirm(matched, clock.now)
            }
            _ => progress.confirm(matched, clock.now),
        };
        if news {
            let RoleState::Leader(leader) = &mut self.state else { return };
            let newest = leader.round;
            if let Some(progress) = leader.progress.get_mut(from) {
                progress.confirmed_in = newest;
                progress.pace(last, clock.now, self.config.election_timeout);
            }
            // A confirmation of committed entries alone cannot move the high-water mark.
            if matched > self.log.high_water() {
                self.advance(clock, effects);
            }
        }
        self.serve_reads(clock, effects);
        if news {
            self.advance_transfer(clock, effects);
        }
    }

    /// Moves the high-water mark to the last entry that a majority has made durable.
    pub(super) fn advance(&mut self, clock: Clock, effects: &mut Effects) {
        let own = self.counted();
        let RoleState::Leader(leader) = &mut self.state else { return };
        let agreed = leader.agreed(&self.membership, own, Progress::counted);
        // An entry of an earlier generation may be on a quorum and still be replaced by a later leader; one
        // of the own generation cannot, and commits all before it (Raft 5.4.2, figure 8).
        if agreed < leader.first || agreed <= self.log.high_water() {
            return;
        }
        let committed = agreed.0 - self.log.high_water().0.max(leader.first.prev().0);
        for _ in 0..committed {
            let bytes = leader.uncommitted.pop_front().expect("each own entry was counted when appended");
            leader.uncommitted_bytes -= u64::from(bytes);
        }
        self.commit(agreed, effects);
        let RoleState::Leader(leader) = &mut self.state else { return };
        leader.answer((self.generation, self.log.high_water()), &self.membership, effects);
        self.settle_configuration(clock, effects);
    }

    /// Whether a refusal shows that `from` lost entries which it had confirmed. The refused append was of round
    /// `round`, and the logs agree at most up to `agree`.
    pub(super) fn shows_lost_entries(&self, from: NodeId, round: u64, agree: Index) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        let Some(progress) = leader.progress.get(from) else { return false };
        // If the round began after the confirmation arrived, the refusal is newer than the confirmation. An entry that
        // was committed when it was confirmed to an earlier leadership must stay in every log.
        agree < progress.floor || agree < progress.matched() && round > progress.confirmed_in
    }

    /// Records, when this leadership ends, the committed entries that each follower confirmed and must keep.
    pub(super) fn remember_confirmed(&mut self, leader: &Leader) {
        let none = || Box::new(PerNode::new(self.membership.members(), |_| Index::ZERO));
        for (peer, confirmed) in self.confirmed.get_or_insert_with(none).iter_mut() {
            if let Some(progress) = leader.progress.get(peer.node).filter(|progress| progress.lost.is_none())
            {
                *confirmed = progress.matched().min(self.log.high_water()).max(*confirmed);
            }
        }
    }

    /// Stops counting `node`, because it lost confirmed entries.
    #[cold]
    pub(super) fn lose_peer(&mut self, node: NodeId, end: Index, effects: &mut Effects) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        let Some(progress) = leader.progress.get_mut(node) else { return };
        let index = progress.matched().max(progress.floor);
        let Some(generation) = self.log.generations().remembered_generation(index) else { return };
        let confirmed = Position::new(index, generation);
        progress.lost = Some(confirmed);
        effects.trouble.push(TroubleEvent::PeerLost { node, confirmed, end });
        tidelog_types::Branch::PeerLostEntries.mark();
    }
}

impl Leader {
    /// Returns the timestamp for a new entry whose predecessor has the timestamp `last`.
    #[inline]
    pub(super) fn assign_timestamp(
        &mut self,
        clock: Clock,
        last: ReplicatedMs,
        membership: &Membership,
    ) -> ReplicatedMs {
        let Leader { timestamps, progress, .. } = self;
        timestamps.timestamp(clock, last, membership, |peer| progress.get(peer)?.witness)
    }

    /// Returns the highest value that a majority has reached. `own` is this node's value, and `of` gives a peer's.
    pub(super) fn agreed<T: Ord + Copy + Default>(
        &self,
        membership: &Membership,
        own: T,
        of: impl Fn(&Progress) -> T,
    ) -> T {
        membership.agreed(own, |peer| self.progress.get(peer).map_or(T::default(), &of))
    }

    /// Returns the first round that is sent after the current input. Messages are sent at the end of a turn, so a round
    /// begun in this turn qualifies.
    fn next_round(&self, clock: Clock) -> u64 {
        if self.round_begun == Some(clock.now) { self.round } else { self.round + 1 }
    }

    /// Answers the reads and refusals that are confirmed.
    fn answer(&mut self, mark: (Generation, Index), membership: &Membership, effects: &mut Effects) {
        if self.reads.is_empty() && self.refusals.is_empty() {
            return;
        }
        let confirmed = (self.confirmed_round(membership), self.confirmed_shard_heartbeat(membership));
        self.reads.answer(confirmed, mark, effects);
        self.refusals.answer(confirmed, mark, effects);
    }

    /// Handles a pause of this process, so that check-quorum does not blame the peers for the silence. It runs after
    /// the input that arrived during the pause. A pause is not excused if no quorum has answered anything sent since
    /// the previous one. Otherwise a partitioned leader that is paused repeatedly would lead for ever.
    fn handle_pause(&mut self, now: Monotonic, membership: &Membership) {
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

    /// Returns the latest time at which a quorum, including the leader, certainly followed. It is the sending time of
    /// the messages that the quorum answered.
    pub(super) fn evidence(&self, now: Monotonic, membership: &Membership) -> Monotonic {
        self.agreed(membership, now, Progress::counted_evidence)
    }

    /// Returns the newest shard heartbeat that a quorum, including the leader, answered while following this leader.
    fn confirmed_shard_heartbeat(&self, membership: &Membership) -> u64 {
        self.agreed(membership, u64::MAX, |peer| if peer.lost.is_some() { 0 } else { peer.shard_heartbeat })
    }

    /// Whether the leader and the peers that answer shard heartbeats form a quorum.
    fn is_heard_by_shard_heartbeats(&self, membership: &Membership) -> bool {
        self.agreed(membership, true, |peer| {
            peer.has_shard_heartbeats && peer.follows && !peer.is_down() && peer.lost.is_none()
        })
    }

    /// Returns the round and the shard heartbeat that can each prove leadership after a request that arrives now. The
    /// second number is 0 if only the round can.
    pub(super) fn next_proof(
        &self,
        clock: Clock,
        membership: &Membership,
        next_shard_heartbeat: u64,
    ) -> (u64, u64) {
        let by_shard_heartbeats =
            !membership.peers().is_empty() && self.is_heard_by_shard_heartbeats(membership);
        (self.next_round(clock), if by_shard_heartbeats { next_shard_heartbeat } else { 0 })
    }

    /// Returns the time until which the lease promises of a quorum last.
    pub(super) fn lease(&self, membership: &Membership) -> Monotonic {
        self.agreed(membership, Monotonic(u64::MAX), Progress::lease_promised_until)
    }
}
