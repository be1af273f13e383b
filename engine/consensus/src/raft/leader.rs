//! The leader role: replicates entries to the peers, and tracks which entries a majority has made durable.
//!
//! A leader starts its generation (Raft's term) with a no-op, and sends entries while its own disk is still writing
//! them. It counts itself towards a quorum only for entries whose ticket (the sequence number of a WAL write) is
//! reported durable, and it advances the high-water mark (the commit index) only to entries of its own generation.
//! Heartbeats are sent in numbered *rounds*. The leader serves a read after a majority has confirmed a round, and steps
//! down when no majority has confirmed a round for an election timeout. An index that the leader has assigned
//! identifies the same entry forever.
//!
//! A leader does not hold the entries' bytes, and does not know which entries can be sent at the moment. The shard (the
//! thread that drives the replica) supplies that when it polls for messages. [`super::proposals`] describes how a
//! proposal enters the log.
//!
//! A *shard heartbeat* is exchanged between the shards of two nodes for all their partitions together, and can replace
//! a partition's own heartbeats ([`super::shard_heartbeats`]). The *snapshot point* is the last entry before the
//! retained log. A peer *confirms* an entry or a round by acknowledging it.
//!
//! # Peers that lost confirmed entries
//! A peer can lose entries that it had confirmed, because its data directory was rolled back or copied, or because its
//! disk lost writes that it had reported as durable.
//!
//! A follower confirms only durable entries, and within one generation a leader's log only grows. So if a follower
//! rejects an append although it had confirmed the preceding entry to this same leader, and it reports no corruption,
//! then it has lost entries. It may have lost its hard state too, and so may contradict its earlier messages. The same
//! reasoning holds when this process leads again later, for entries that were committed when they were confirmed. The
//! leader stops counting such a peer towards quorums and notifies it. A follower that is indeed missing the entry then
//! excludes itself from the partition.
//!
//! Entries that may legitimately be absent (corrupt, truncated by a later leader, or below a snapshot point) never
//! count as lost. The leader does not know about confirmations that were sent to other leaders or to an earlier
//! process.

use super::election::Votes;
use super::log::derived::blank_entry;
use super::progress::{InFlightLimits, NextSend, Progress};
use super::read_index::{ReadIndexQueue, ReadRequester};
use super::replicated_time::{ClockReport, Timestamps};
use super::transfer::{StallTransfer, Transfers};
use super::{DerivedState, Raft, RoleState};
use crate::raft::effects::{Anomaly, Effects, Outgoing};
use crate::raft::membership::{Member, Membership, PerNode};
use crate::raft::message::{Append, AssertingMessage, ImmediateMessage};
use crate::raft::unavailable::Unavailable;
use std::collections::VecDeque;
use tidelog_types::{Clock, Generation, Index, Monotonic, NodeId, Position, RecordKind, ReplicatedMs};

/// The number of past heartbeat rounds whose send time is remembered, spread evenly over an election timeout.
const ROUND_SAMPLES_MAX: usize = 32;

/// The state that only a leader has.
#[derive(Clone, Debug)]
pub(super) struct Leader {
    /// The index of the leader's first entry, normally its no-op. Entries from here on belong to its own generation.
    pub(super) generation_start: Index,
    /// The replication progress of each peer.
    pub(super) progress: PerNode<Progress>,
    /// The size in bytes of each uncommitted entry of this generation, in log order.
    pub(super) uncommitted_sizes: VecDeque<u32>,
    pub(super) uncommitted_bytes: u64,
    timestamps: Timestamps,
    pub(super) reads: ReadIndexQueue,
    /// Rejections of client requests that are deferred like linearizable reads, until the entries that they are based
    /// on can no longer change.
    pub(super) rejections: ReadIndexQueue,

    /// The number of the latest heartbeat round.
    pub(super) round: u64,
    /// The start time of the latest round, if no input has arrived since, which means that its messages are still
    /// unsent.
    unsent_round_started_at: Option<Monotonic>,
    /// A sample of rounds with their send times. Any round was sent no earlier than the last sample at or before it.
    pub(super) round_samples: VecDeque<(u64, Monotonic)>,
    pub(super) heartbeat_deadline: Monotonic,
    /// The start of the grace period: check-quorum measures the peers' silence from this time at the earliest.
    pub(super) grace_start: Monotonic,
    /// The end of a process pause that `handle_pause` has not handled yet.
    pub(super) pending_pause: Option<Monotonic>,
    /// The end of the last process pause that restarted the grace period.
    last_excused_pause: Option<Monotonic>,
    /// The attempts to transfer leadership because the local disk has stalled.
    pub(super) stall_transfer: StallTransfer,
    /// The index of the committed configuration for which `finalize_configuration` has done its work.
    pub(super) finalized_configuration: Option<Index>,
    /// The planned leadership transfers.
    pub(super) transfers: Transfers,
    /// Set once a leadership transfer has begun in this generation. From then on, no [lease](super::shard_heartbeats)
    /// is valid.
    pub(super) transfer_started: bool,
}

impl<S: DerivedState> Raft<S> {
    /// Becomes the leader after winning an election: appends the no-op and sends the first heartbeats.
    pub(super) fn become_leader(&mut self, clock: Clock, votes: &Votes, effects: &mut Effects) {
        tidelog_types::Branch::JointElection.mark_if(self.configuration().is_joint());
        tidelog_types::Branch::ElectedWithoutVote.mark_if(!self.membership.is_voting());
        self.enter_leader_state(clock, votes, effects);
        // The first entry of a generation always has the extended record header.
        let (payload_len, is_extended) = (0, true);
        self.append_control_entry(clock, blank_entry(RecordKind::Noop, payload_len, is_extended), effects);
        let to_all = true;
        self.begin_round(clock, to_all, effects);
    }

    /// Enters the leader state. The caller must append an entry of the new generation at once.
    pub(super) fn enter_leader_state(&mut self, clock: Clock, votes: &Votes, effects: &mut Effects) {
        assert!(self.log.first_unusable().is_none(), "a leader must know the effects of all its entries");
        let last = self.log.last().index;
        let progress = PerNode::new(self.membership.peer_members(), |peer| {
            let mut progress = Progress::new(last, clock.now, votes.clock_report(peer.node));
            progress.previously_confirmed = self
                .previously_acked
                .as_ref()
                .and_then(|by_peer| by_peer.get(peer.node))
                .copied()
                .unwrap_or(Index::ZERO);
            progress
        });
        self.state = RoleState::Leader(Box::new(Leader {
            generation_start: last.next(),
            progress,
            uncommitted_sizes: VecDeque::new(),
            uncommitted_bytes: 0,
            timestamps: Timestamps::default(),
            reads: ReadIndexQueue::default(),
            rejections: ReadIndexQueue::default(),
            round: 0,
            unsent_round_started_at: None,
            round_samples: VecDeque::new(),
            heartbeat_deadline: clock.now.after(self.settings.heartbeat),
            grace_start: clock.now,
            pending_pause: None,
            last_excused_pause: None,
            stall_transfer: StallTransfer::default(),
            finalized_configuration: None,
            transfers: Transfers::default(),
            transfer_started: false,
        }));
        self.contact.on_became_leader(self.settings.node);
        if let Some(reads) = self.follower_reads.allocated_mut() {
            reads.reject_all(effects);
        }
        effects.role_changed = true;
    }

    /// Returns the first peer at or after `start_slot` in [`Self::peers`] for which [`Self::take_snapshot_point`] or
    /// [`Self::next_append`] has work, together with its slot and its next index. `last_sendable` is the last entry
    /// that the shard can send.
    #[inline]
    pub fn next_recipient(&self, start_slot: usize, last_sendable: Index) -> Option<(usize, Member, Index)> {
        let (snapshot_point, last) =
            (self.log.snapshot_point().index, self.log.last().index.min(last_sendable));
        let peers = self.progress().get(start_slot..)?;
        let slot_offset = peers.iter().position(|(_, peer)| {
            peer.next() <= snapshot_point
                || peer.needs_snapshot_point()
                || peer.next_send(last, self.in_flight_limits()) != NextSend::Wait
        })?;
        peers.get(slot_offset).map(|(to, peer)| (start_slot + slot_offset, *to, peer.next()))
    }

    #[inline]
    fn in_flight_limits(&self) -> InFlightLimits {
        InFlightLimits {
            messages_max: self.settings.in_flight_messages_max,
            bytes_max: self.settings.in_flight_bytes_max,
        }
    }

    /// Returns the next append for `peer`, if one may be sent now. Call it until it returns `None`.
    ///
    /// `sendable_prefix(first, last, bytes)` returns the last index and the size of the prefix of `first ..= last` that
    /// the shard can send immediately, or `None` if no entry is available yet. The prefix has at least one entry, and
    /// exceeds `bytes` only if it is a single entry.
    #[inline]
    pub fn next_append(
        &mut self,
        clock: Clock,
        peer: NodeId,
        sendable_prefix: &mut impl FnMut(Index, Index, u64) -> Option<(Index, u64)>,
    ) -> Option<Append> {
        let limits = self.in_flight_limits();
        let RoleState::Leader(leader) = &mut self.state else { return None };
        let progress = leader.progress.get_mut(peer)?;
        progress.clamp_next_above(self.log.snapshot_point().index, clock.now);
        let (first, last) = (progress.next(), self.log.last().index);
        let count = match progress.next_send(last, limits) {
            NextSend::Wait => return None,
            NextSend::Probe => {
                progress.on_probe_sent(clock.now);
                0
            }
            NextSend::Entries { budget } => {
                let (last_sent, bytes) = sendable_prefix(first, last, budget)?;
                assert!(
                    first <= last_sent && last_sent <= last,
                    "the shard must return a prefix of the requested range"
                );
                progress.on_entries_sent(last_sent, bytes, clock.now);
                progress.announced_commit = self.log.high_water().min(last_sent);
                last_sent.0 - first.0 + 1
            }
        };
        let prev = first.prev();
        let generation =
            self.log.generation_at(prev).expect("the entry before a peer's next index is in the log");
        Some(Append {
            generation: self.generation,
            prev: Position::new(prev, generation),
            count,
            high_water: self.log.high_water(),
            round: leader.round,
            frees_space: false,
        })
    }

    /// Records that the channel to `node` broke, so that the messages in flight are lost.
    pub(super) fn peer_down(&mut self, node: NodeId) {
        self.contact.on_channel_changed(node);
        if let Some(progress) = self.progress_mut(node) {
            progress.on_channel_down();
        }
        if let RoleState::Leader(leader) = &mut self.state {
            leader.transfers.peer_down(node);
        }
    }

    /// Records that a channel to `node` is up. It may be a new connection.
    pub(super) fn peer_up(&mut self, node: NodeId) {
        self.contact.on_channel_changed(node);
        if let Some(reads) =
            self.follower_reads.allocated_mut().filter(|_| self.contact.leader() == Some(node))
        {
            reads.retry_now();
        }
        if let Some(progress) = self.progress_mut(node) {
            progress.on_channel_up();
        }
        self.queue_removal_notice(node);
    }

    /// Records that input has arrived. A round that began before the input may already have been sent, so it cannot
    /// confirm later reads.
    pub(super) fn mark_round_sent(&mut self) {
        if let RoleState::Leader(leader) = &mut self.state {
            leader.unsent_round_started_at = None;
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
        request_id: u64,
        effects: &mut Effects,
    ) -> Result<(), Unavailable> {
        self.record_activity(clock);
        let RoleState::Leader(leader) = &mut self.state else {
            return Err(self.redirect());
        };
        if leader.reads.is_full() {
            return Err(Unavailable::Busy);
        }
        self.push_read(clock, ReadRequester::Local(request_id), effects);
        Ok(())
    }

    /// Starts a round to confirm a rejection that was based on the current end of the log. This is needed because that
    /// end may still be truncated, and this replica may no longer be the leader.
    pub(super) fn confirm_log_end(
        &mut self,
        clock: Clock,
        request_id: u64,
        effects: &mut Effects,
    ) -> Result<(), Unavailable> {
        let index = self.log.last().index;
        let RoleState::Leader(leader) = &mut self.state else {
            return Err(self.redirect());
        };
        if leader.rejections.is_full() {
            return Err(Unavailable::Busy);
        }
        let confirmation @ (_, shard_heartbeat) =
            leader.next_confirmation(clock, &self.membership, self.environment.next_shard_heartbeat);
        effects.needs_shard_heartbeat |= shard_heartbeat > 0;
        leader.rejections.push(
            ReadRequester::Local(request_id),
            confirmation,
            index.max(leader.generation_start),
        );
        self.serve_reads(clock, effects);
        Ok(())
    }

    /// Whether reads or deferred rejections are waiting for a quorum to confirm this replica's leadership.
    #[inline]
    pub fn awaits_leadership_confirmation(&self) -> bool {
        matches!(&self.state, RoleState::Leader(leader) if !leader.reads.is_empty() || !leader.rejections.is_empty())
    }

    /// Handles a peer's read-index request. If too many reads are pending, the request is dropped and the peer retries.
    pub(super) fn on_read_index(
        &mut self,
        clock: Clock,
        from: Member,
        (run_id, number): (u64, u64),
        effects: &mut Effects,
    ) {
        let requester = ReadRequester::Peer { to: from, run_id, number };
        self.record_activity(clock);
        match &self.state {
            RoleState::Leader(leader) if leader.reads.is_full() => {}
            RoleState::Leader(_) => self.push_read(clock, requester, effects),
            _ => requester.reject(effects),
        }
    }

    fn push_read(&mut self, clock: Clock, requester: ReadRequester, effects: &mut Effects) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        let index = self.log.high_water().max(leader.generation_start);
        let confirmation @ (_, shard_heartbeat) =
            leader.next_confirmation(clock, &self.membership, self.environment.next_shard_heartbeat);
        effects.needs_shard_heartbeat |= shard_heartbeat > 0;
        leader.reads.push(requester, confirmation, index);
        self.serve_reads(clock, effects);
    }

    /// Responds to the confirmed reads, and begins a heartbeat round if other reads are waiting for one.
    #[inline]
    pub(super) fn serve_reads(&mut self, clock: Clock, effects: &mut Effects) {
        if self.awaits_leadership_confirmation() {
            self.serve_waiting_reads(clock, effects);
        }
    }

    fn serve_waiting_reads(&mut self, clock: Clock, effects: &mut Effects) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        let has_shard_heartbeat_quorum = leader.has_shard_heartbeat_quorum(&self.membership);
        let required_round = leader
            .reads
            .round_needed(has_shard_heartbeat_quorum)
            .max(leader.rejections.round_needed(has_shard_heartbeat_quorum));
        let Some(required_round) = required_round else { return };
        let confirmed_round = leader.confirmed_round(&self.membership);
        // Only one round runs at a time. Reads that arrive meanwhile share the next one.
        if required_round > leader.round && confirmed_round == leader.round {
            let to_all = true;
            self.begin_round(clock, to_all, effects);
        }
        let RoleState::Leader(leader) = &mut self.state else { return };
        leader.release_confirmed((self.generation, self.log.high_water()), &self.membership, effects);
    }

    /// Begins a new round of heartbeats. They go to every peer if `to_all` is set, and otherwise only to the peers that
    /// shard heartbeats do not cover. A peer that lost confirmed entries is sent `EntriesLost` instead.
    fn begin_round(&mut self, clock: Clock, to_all: bool, effects: &mut Effects) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        leader.round += 1;
        // A read that arrives in this tick can use this round only if the round goes to all peers.
        leader.unsent_round_started_at = to_all.then_some(clock.now);
        if self.membership.peers().is_empty() {
            return; // the leader alone is a quorum
        }
        let sample_interval =
            self.settings.election_timeout / u32::try_from(ROUND_SAMPLES_MAX).unwrap_or(u32::MAX);
        if leader.round_samples.back().is_none_or(|(_, sent_at)| clock.now.since(*sent_at) >= sample_interval)
        {
            if leader.round_samples.len() >= ROUND_SAMPLES_MAX {
                leader.round_samples.pop_front();
            }
            leader.round_samples.push_back((leader.round, clock.now));
        }
        let generation = self.generation;
        let heartbeat = ImmediateMessage::Heartbeat {
            generation,
            high_water: self.log.high_water(),
            round: leader.round,
        };
        let (last, timeout) = (self.log.last().index, self.settings.election_timeout);
        for (to, peer) in leader.progress.iter_mut() {
            if peer.take_heartbeat_due(last, clock.now, timeout) || to_all {
                let message = match peer.lost_entry {
                    Some(confirmed) => ImmediateMessage::EntriesLost { generation, confirmed },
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
        let timeout = self.settings.election_timeout;
        leader.handle_pause(clock.now, &self.membership);
        let last_quorum_contact =
            leader.quorum_value(&self.membership, clock.now, Progress::silent_since).max(leader.grace_start);
        if clock.now.since(last_quorum_contact) >= timeout {
            tidelog_types::Branch::QuorumUnreachable.mark();
            // Check-quorum: let a replica that can reach a quorum lead instead.
            return self.step_down(clock, effects);
        }
        if self.is_blocked_by_corruption(clock) {
            return self.step_down(clock, effects);
        }
        let RoleState::Leader(leader) = &mut self.state else { return };
        let last = self.log.last().index;
        let needs_no_heartbeat = |peer: &Progress| peer.is_down() || peer.has_shard_heartbeats;
        let has_pending_reads = !leader.reads.is_empty() || !leader.rejections.is_empty();
        let is_idle = last == self.log.high_water()
            && !has_pending_reads
            && leader.progress.iter().all(|(_, peer)| needs_no_heartbeat(peer));
        // An idle leader only has to send heartbeats to peers that have reconnected, so it checks less often.
        let interval = if is_idle { timeout / 4 } else { self.settings.heartbeat };
        leader.heartbeat_deadline = clock.now.after(interval.max(self.settings.heartbeat));
        for (_, progress) in leader.progress.iter_mut() {
            progress.retry_if_timed_out(clock.now, self.settings.heartbeat, timeout);
            progress.update_catch_up(self.log.last().index, clock.now, timeout);
        }
        self.begin_round(clock, has_pending_reads, effects);
        self.serve_reads(clock, effects);
        self.notify_former_members(effects);
        self.resend_transfer_request(clock, effects);
        self.transfer_if_disk_stalled(clock, effects);
    }

    /// Handles the response to an append or a heartbeat.
    #[inline]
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
            AssertingMessage::AppendRejected { round, prev, .. } => (round, prev),
            AssertingMessage::Vote { .. } | AssertingMessage::VoteReply { .. } => return,
        };
        let RoleState::Leader(leader) = &mut self.state else { return };
        let Some(progress) = leader.progress.get_mut(from) else { return };
        if round == 0 {
            return; // a rejection meant for an earlier leadership of this node proves nothing about this one
        }
        if round > leader.round || matched > last {
            return self.incidents.record_malformed(
                "a response to a round that was not started, or for entries that were not sent",
            );
        }
        if let Some(lost_entry) = progress.lost_entry {
            let has_entry_again =
                !matches!(reply, AssertingMessage::AppendRejected { .. }) && matched >= lost_entry.index;
            if !has_entry_again {
                return;
            }
            // The peer has the lost entry again, so its original data directory was restored.
            progress.lost_entry = None;
        }
        progress.mark_following(self.environment.next_shard_heartbeat);
        if round > progress.round {
            progress.round = round;
            let sample_slot = leader
                .round_samples
                .partition_point(|(sampled_round, _)| *sampled_round <= round)
                .checked_sub(1);
            if let Some((_, sent_at)) = sample_slot.and_then(|slot| leader.round_samples.get(slot)) {
                progress.last_contact = progress.last_contact.max(*sent_at);
            }
        }
        let made_progress = match reply {
            AssertingMessage::AppendRejected { prev, hint, corrupt, .. } => {
                let match_hint = self.log.generations().last_within(hint).map(|position| position.index);
                let match_max = match_hint.unwrap_or(hint.index);
                if !corrupt && self.has_lost_confirmed_entries(from, round, match_max) {
                    return self.mark_peer_lost(from, match_max, effects);
                }
                let RoleState::Leader(leader) = &mut self.state else { return };
                let Some(progress) = leader.progress.get_mut(from) else { return };
                progress.on_rejected(prev, match_hint, self.log.snapshot_point().index, clock.now);
                false
            }
            AssertingMessage::HeartbeatReply { wall, disk, .. } => {
                progress.disk = Some(disk);
                progress.clock_report = Some(ClockReport::new(wall, clock.now));
                progress.confirm(matched, clock.now)
            }
            _ => progress.confirm(matched, clock.now),
        };
        if made_progress {
            let RoleState::Leader(leader) = &mut self.state else { return };
            let latest_round = leader.round;
            if let Some(progress) = leader.progress.get_mut(from) {
                progress.matched_in_round = latest_round;
                progress.update_catch_up(last, clock.now, self.settings.election_timeout);
            }
            // A confirmation of committed entries alone cannot move the high-water mark.
            if matched > self.log.high_water() {
                self.advance_high_water(clock, effects);
            }
        }
        self.serve_reads(clock, effects);
        if made_progress {
            self.advance_transfer(clock, effects);
        }
    }

    /// Moves the high-water mark to the last entry that a majority has made durable.
    pub(super) fn advance_high_water(&mut self, clock: Clock, effects: &mut Effects) {
        let local_index = self.counted_index();
        let RoleState::Leader(leader) = &mut self.state else { return };
        let quorum_index = leader.quorum_value(&self.membership, local_index, Progress::counted_index);
        // An entry of an earlier generation may be on a quorum and still be replaced by a later leader. An entry of the
        // current generation cannot, and committing it commits all entries before it (Raft 5.4.2, figure 8).
        if quorum_index < leader.generation_start || quorum_index <= self.log.high_water() {
            return;
        }
        let newly_committed_count =
            quorum_index.0 - self.log.high_water().0.max(leader.generation_start.prev().0);
        for _ in 0..newly_committed_count {
            let bytes = leader
                .uncommitted_sizes
                .pop_front()
                .expect("each entry of this generation was counted when it was appended");
            leader.uncommitted_bytes -= u64::from(bytes);
        }
        self.commit(quorum_index, effects);
        let RoleState::Leader(leader) = &mut self.state else { return };
        leader.release_confirmed((self.generation, self.log.high_water()), &self.membership, effects);
        self.finalize_configuration(clock, effects);
    }

    /// Whether a rejection shows that `from` has lost entries that it had confirmed. The rejected append belongs to
    /// `round`, and the two logs match at most up to `match_max`.
    pub(super) fn has_lost_confirmed_entries(&self, from: NodeId, round: u64, match_max: Index) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        let Some(progress) = leader.progress.get(from) else { return false };
        // If the round began after the confirmation arrived, the rejection is newer than the confirmation. An entry
        // that was already committed when it was confirmed to an earlier leadership must stay in every log.
        match_max < progress.previously_confirmed
            || match_max < progress.matched() && round > progress.matched_in_round
    }

    /// Records, when this leadership ends, the committed entries that each follower confirmed and must keep.
    pub(super) fn remember_confirmed(&mut self, leader: &Leader) {
        let all_zero = || Box::new(PerNode::new(self.membership.peer_members(), |_| Index::ZERO));
        for (peer, confirmed_index) in self.previously_acked.get_or_insert_with(all_zero).iter_mut() {
            if let Some(progress) =
                leader.progress.get(peer.node).filter(|progress| progress.lost_entry.is_none())
            {
                *confirmed_index = progress.matched().min(self.log.high_water()).max(*confirmed_index);
            }
        }
    }

    /// Stops counting `node` towards quorums, because it lost confirmed entries. Its log matches at most up to `end`.
    pub(super) fn mark_peer_lost(&mut self, node: NodeId, end: Index, effects: &mut Effects) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        let Some(progress) = leader.progress.get_mut(node) else { return };
        let index = progress.matched().max(progress.previously_confirmed);
        let Some(generation) = self.log.generations().remembered_generation(index) else { return };
        let confirmed = Position::new(index, generation);
        progress.lost_entry = Some(confirmed);
        effects.anomalies.push(Anomaly::PeerLostEntries { node, confirmed, end });
        tidelog_types::Branch::PeerLostEntries.mark();
    }
}

impl Leader {
    /// Returns the timestamp for a new entry whose predecessor has the timestamp `last_timestamp`.
    #[inline]
    pub(super) fn assign_timestamp(
        &mut self,
        clock: Clock,
        last_timestamp: ReplicatedMs,
        membership: &Membership,
    ) -> ReplicatedMs {
        let Leader { timestamps, progress, .. } = self;
        timestamps.timestamp(clock, last_timestamp, membership, |peer| progress.get(peer)?.clock_report)
    }

    /// Returns the highest value that a majority has reached. `local` is this node's value, and `peer_value` returns a
    /// peer's.
    pub(super) fn quorum_value<T: Ord + Copy + Default>(
        &self,
        membership: &Membership,
        local: T,
        peer_value: impl Fn(&Progress) -> T,
    ) -> T {
        membership.majority_value(local, |peer| self.progress.get(peer).map_or(T::default(), &peer_value))
    }

    /// Returns the first round that is sent after the current input. Messages are sent at the end of an event-loop
    /// tick, so a round that began in this tick qualifies.
    fn next_round(&self, clock: Clock) -> u64 {
        if self.unsent_round_started_at == Some(clock.now) { self.round } else { self.round + 1 }
    }

    /// Releases the reads and deferred rejections for which a quorum has confirmed the leadership.
    fn release_confirmed(
        &mut self,
        committed: (Generation, Index),
        membership: &Membership,
        effects: &mut Effects,
    ) {
        if self.reads.is_empty() && self.rejections.is_empty() {
            return;
        }
        let confirmed = (self.confirmed_round(membership), self.confirmed_shard_heartbeat(membership));
        self.reads.release_confirmed(confirmed, committed, effects);
        self.rejections.release_confirmed(confirmed, committed, effects);
    }

    /// Handles a pause of this process by restarting the grace period, so that check-quorum does not blame the peers
    /// for the silence. It runs after the input that arrived during the pause. A pause is not excused if no quorum has
    /// responded to anything sent since the previous pause, because otherwise a partitioned leader that is paused
    /// repeatedly would lead forever.
    fn handle_pause(&mut self, now: Monotonic, membership: &Membership) {
        if let Some(pause_end) = self.pending_pause.take()
            && self
                .last_excused_pause
                .is_none_or(|previous| self.last_quorum_contact(now, membership) >= previous)
        {
            (self.grace_start, self.last_excused_pause) = (pause_end, Some(pause_end));
        }
    }

    /// Returns the latest round to which a quorum, including the leader, has responded.
    fn confirmed_round(&self, membership: &Membership) -> u64 {
        self.quorum_value(membership, self.round, Progress::counted_round)
    }

    /// Returns the latest time at which a quorum, including the leader, certainly followed this leader. That is the
    /// send time of the messages to which the quorum responded.
    pub(super) fn last_quorum_contact(&self, now: Monotonic, membership: &Membership) -> Monotonic {
        self.quorum_value(membership, now, Progress::counted_contact)
    }

    /// Returns the latest shard heartbeat to which a quorum, including the leader, responded while following this
    /// leader.
    fn confirmed_shard_heartbeat(&self, membership: &Membership) -> u64 {
        // The leader needs no shard heartbeat from itself, so it counts as having confirmed all of them.
        self.quorum_value(membership, u64::MAX, |peer| {
            if peer.lost_entry.is_some() { 0 } else { peer.shard_heartbeat }
        })
    }

    /// Whether the leader and the followers that respond to shard heartbeats form a quorum. The leader's own value is
    /// `true`.
    fn has_shard_heartbeat_quorum(&self, membership: &Membership) -> bool {
        self.quorum_value(membership, true, |peer| {
            peer.has_shard_heartbeats && peer.is_following && !peer.is_down() && peer.lost_entry.is_none()
        })
    }

    /// Returns the round and the shard heartbeat that can each confirm the leadership for a request that arrives now.
    /// The shard heartbeat is 0 if only the round can.
    pub(super) fn next_confirmation(
        &self,
        clock: Clock,
        membership: &Membership,
        next_shard_heartbeat: u64,
    ) -> (u64, u64) {
        let by_shard_heartbeats =
            !membership.peers().is_empty() && self.has_shard_heartbeat_quorum(membership);
        (self.next_round(clock), if by_shard_heartbeats { next_shard_heartbeat } else { 0 })
    }

    /// Returns the time until which a quorum has promised not to vote for another candidate. The leader's own promise
    /// never ends.
    pub(super) fn lease_expiry(&self, membership: &Membership) -> Monotonic {
        self.quorum_value(membership, Monotonic(u64::MAX), Progress::lease_promised_until)
    }
}
