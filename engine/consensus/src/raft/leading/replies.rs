//! Replies: a leader records what its peers have acknowledged, and finds the entries that a quorum has made durable.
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

use super::{Leading, LeadingView};
use crate::raft::effects::{Anomaly, Effects};
use crate::raft::log::derived::DerivedState;
use crate::raft::message::AssertingMessage;
use crate::raft::progress::Progress;
use crate::raft::replicated_time::ClockReport;
use tidelog_types::{Clock, Index, NodeId, Position};

/// The meaning of a peer's reply to its leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::raft) enum ReplyOutcome {
    /// The reply counts towards no quorum.
    Ignored,
    /// The reply names a round that was not started, or entries that were not sent.
    Malformed,
    /// The peer follows this leader, but has confirmed no new entries.
    Following,
    /// The peer has confirmed new entries, up to this index.
    Confirmed(Index),
}

impl<S: DerivedState> Leading<'_, S> {
    /// Records the response to an append or a heartbeat. The reply must be of the leader's generation.
    #[inline]
    pub(in crate::raft) fn on_reply(
        &mut self,
        clock: Clock,
        from: NodeId,
        reply: AssertingMessage,
        effects: &mut Effects,
    ) -> ReplyOutcome {
        let last = self.log.last().index;
        let (round, matched) = match reply {
            AssertingMessage::AppendReply { round, matched, .. }
            | AssertingMessage::HeartbeatReply { round, matched, .. } => (round, matched),
            AssertingMessage::AppendRejected { round, prev, .. } => (round, prev),
            AssertingMessage::Vote { .. } | AssertingMessage::VoteReply { .. } => {
                return ReplyOutcome::Ignored;
            }
        };
        let Some(progress) = self.leader.progress.get_mut(from) else { return ReplyOutcome::Ignored };
        if round == 0 {
            // A rejection meant for an earlier leadership of this node proves nothing about this one.
            return ReplyOutcome::Ignored;
        }
        if round > self.leader.round || matched > last {
            return ReplyOutcome::Malformed;
        }
        if let Some(lost_entry) = progress.lost_entry {
            let has_entry_again =
                !matches!(reply, AssertingMessage::AppendRejected { .. }) && matched >= lost_entry.index;
            if !has_entry_again {
                return ReplyOutcome::Ignored;
            }
            // The peer has the lost entry again, so its original data directory was restored.
            progress.lost_entry = None;
        }
        let was_following = progress.is_following;
        progress.mark_following(self.environment.next_shard_heartbeat);
        if round > progress.round {
            progress.round = round;
            let samples = &self.leader.round_samples;
            let sample_slot =
                samples.partition_point(|(sampled_round, _)| *sampled_round <= round).checked_sub(1);
            if let Some((_, sent_at)) = sample_slot.and_then(|slot| samples.get(slot)) {
                progress.last_contact = progress.last_contact.max(*sent_at);
            }
        }
        match reply {
            AssertingMessage::AppendRejected { prev, hint, corrupt, .. } => {
                let match_hint = self.log.generations().last_within(hint).map(|position| position.index);
                let match_max = match_hint.unwrap_or(hint.index);
                if !corrupt && self.view().has_lost_confirmed_entries(from, round, match_max) {
                    self.reborrow().mark_peer_lost(from, match_max, effects);
                    return ReplyOutcome::Ignored;
                }
                if let Some(progress) = self.leader.progress.get_mut(from) {
                    progress.on_rejected(prev, match_hint, self.log.snapshot_point().index, clock.now);
                }
                return ReplyOutcome::Following;
            }
            AssertingMessage::HeartbeatReply { wall, disk, .. } => {
                progress.disk = Some(disk);
                progress.clock_report = Some(ClockReport::new(wall, clock.now));
                if !was_following {
                    progress.probe_if_unverified(matched, last);
                }
            }
            _ => {}
        }
        if !progress.confirm(matched, clock.now) {
            return ReplyOutcome::Following;
        }
        progress.matched_in_round = self.leader.round;
        progress.update_catch_up(last, clock.now, self.settings.election_timeout);
        ReplyOutcome::Confirmed(matched)
    }

    /// Returns the last entry that a majority has made durable, if the high-water mark may rise to it. The entries up
    /// to there no longer count as uncommitted, so the caller must commit them.
    #[inline]
    pub(in crate::raft) fn take_committable(&mut self) -> Option<Index> {
        let local_index = self.durability.counted_index();
        let quorum_index = self.leader.quorum_value(self.membership, local_index, Progress::counted_index);
        // An entry of an earlier generation may be on a quorum and still be replaced by a later leader. An entry of the
        // current generation cannot, and committing it commits all entries before it (Raft 5.4.2, figure 8).
        if quorum_index < self.leader.generation_start || quorum_index <= self.log.high_water() {
            return None;
        }
        let newly_committed_count =
            quorum_index.0 - self.log.high_water().0.max(self.leader.generation_start.prev().0);
        for _ in 0..newly_committed_count {
            let bytes = self
                .leader
                .uncommitted_sizes
                .pop_front()
                .expect("each entry of this generation was counted when it was appended");
            self.leader.uncommitted_bytes -= u64::from(bytes);
        }
        Some(quorum_index)
    }

    /// Stops counting `node` towards quorums, because it lost confirmed entries. Its log matches at most up to `end`.
    fn mark_peer_lost(&mut self, node: NodeId, end: Index, effects: &mut Effects) {
        let Some(progress) = self.leader.progress.get_mut(node) else { return };
        let index = progress.matched().max(progress.previously_confirmed);
        let Some(generation) = self.log.generations().remembered_generation(index) else { return };
        let confirmed = Position::new(index, generation);
        progress.lost_entry = Some(confirmed);
        effects.anomalies.push(Anomaly::PeerLostEntries { node, confirmed, end });
        tidelog_types::Branch::PeerLostEntries.mark();
    }
}

impl<S: DerivedState> LeadingView<'_, S> {
    /// Whether a rejection shows that `from` has lost entries that it had confirmed. The rejected append belongs to
    /// `round`, and the two logs match at most up to `match_max`.
    fn has_lost_confirmed_entries(&self, from: NodeId, round: u64, match_max: Index) -> bool {
        let Some(progress) = self.leader.progress.get(from) else { return false };
        // An entry that was already committed when it was confirmed to an earlier leadership must stay in every log.
        let has_lost_committed_entry = match_max < progress.previously_confirmed;
        // If the round began after the confirmation arrived, the rejection is newer than the confirmation.
        let has_withdrawn_confirmation = match_max < progress.matched() && round > progress.matched_in_round;
        has_lost_committed_entry || has_withdrawn_confirmation
    }
}
