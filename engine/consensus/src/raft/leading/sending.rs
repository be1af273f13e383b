//! Sending: what a leader has for each peer, when the shard polls for messages.
//!
//! A leader does not hold the entries' bytes, and does not know which entries can be sent at the moment. The shard
//! supplies that with each call. [`Progress`](crate::raft::progress::Progress) does the flow control for each peer.

use super::{Leading, LeadingView};
use crate::raft::log::derived::DerivedState;
use crate::raft::log::snapshot_point::SnapshotPoint;
use crate::raft::membership::Member;
use crate::raft::message::{Append, ImmediateMessage};
use crate::raft::progress::{InFlightLimits, NextSend};
use tidelog_types::{Clock, Generation, Index, NodeId, Position};

impl<S: DerivedState> LeadingView<'_, S> {
    /// Returns the first peer at or after `start_slot` in [`Raft::peers`](crate::raft::Raft::peers) for which the
    /// leader has a [snapshot point](Leading::take_snapshot_point) or an append, together with its slot and its next
    /// index. `last_sendable` is the last entry that the shard can send.
    #[inline]
    pub fn next_recipient(&self, start_slot: usize, last_sendable: Index) -> Option<(usize, Member, Index)> {
        let snapshot_point = self.log.snapshot_point().index;
        let last = self.log.last().index.min(last_sendable);
        let peers = self.leader.progress().get(start_slot..)?;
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

    /// Whether a member has nearly all of this leader's log, and was heard from recently.
    pub fn has_caught_up(&self, node: NodeId, clock: Clock) -> bool {
        let timeout = self.settings.election_timeout;
        node == self.settings.node
            || self.leader.progress.get(node).is_some_and(|peer| peer.is_nearly_caught_up(clock.now, timeout))
    }
}

impl<S: DerivedState> Leading<'_, S> {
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
        let limits = self.view().in_flight_limits();
        let progress = self.leader.progress.get_mut(peer)?;
        progress.clamp_next_above(self.log.snapshot_point().index, clock.now);
        let first = progress.next();
        let last = self.log.last().index;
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
            round: self.leader.round,
            frees_space: false,
        })
    }

    /// Immediately resends the uncommitted entries to the peers that have dropped them. This is called after an entry
    /// that frees disk space, because a peer with a full disk may now accept the entries that lead up to that entry.
    pub(crate) fn resend_uncommitted(&mut self) {
        for (_, peer) in self.leader.progress.iter_mut() {
            if peer.matched() >= self.log.high_water() {
                peer.resend_now();
            }
        }
    }

    /// Returns the message for a `peer` that needs removed entries, unless one was sent recently. Call this before
    /// [`Self::next_append`]. If no snapshot point is returned with the message, the peer needs a snapshot. `has_room`
    /// says whether the channel can accept a message now.
    #[inline]
    pub fn take_snapshot_point(
        &mut self,
        clock: Clock,
        peer: NodeId,
        has_room: impl FnOnce() -> bool,
    ) -> Option<(ImmediateMessage, Option<SnapshotPoint<S::Snapshot>>)> {
        let progress = self.leader.progress.get(peer)?;
        let needs_removed_entries =
            progress.next() <= self.log.snapshot_point().index || progress.needs_snapshot_point();
        if needs_removed_entries && has_room() {
            self.reborrow().offer_snapshot_point(clock, peer)
        } else {
            None
        }
    }

    fn offer_snapshot_point(
        &mut self,
        clock: Clock,
        peer: NodeId,
    ) -> Option<(ImmediateMessage, Option<SnapshotPoint<S::Snapshot>>)> {
        let last_removed = self.log.snapshot_point().index;
        let round = self.leader.round;
        let progress = self.leader.progress.get_mut(peer)?;
        progress.clamp_next_above(last_removed, clock.now);
        if !progress.needs_snapshot_point() {
            return None;
        }
        let point = self.durability.build_snapshot_point(Index::ZERO, self.environment, self.membership);
        // A message without a snapshot point tells the peer to restart its log after a snapshot. Wait instead if a
        // snapshot point is only delayed. That wait does not depend on the peer: it ends once the local disk has caught
        // up, because a leader has committed the entry whose state its own snapshot point carried.
        if point.is_none() && self.durability.can_supply_snapshot_point(self.environment) {
            return None;
        }
        self.leader.progress.get_mut(peer)?.on_snapshot_point_sent(clock.now);
        Some((ImmediateMessage::SnapshotPoint { generation: self.generation, round }, point))
    }

    /// Returns the high-water mark to attach to the next shard heartbeat for a peer, if it was not sent yet.
    #[inline]
    pub fn take_high_water(&mut self, node: NodeId) -> Option<(Generation, Index)> {
        let last = self.log.last().index;
        let high_water = self.log.high_water();
        let generation = self.generation;
        let peer = self.leader.progress_mut(node).filter(|peer| last == high_water && peer.is_idle(last))?;
        peer.record_heartbeat_high_water(high_water).then_some((generation, high_water))
    }

    /// Returns a *commit notice* for a peer that must learn of commits at once: the last committed entry that has been
    /// sent to the peer, unless an append or an earlier notice has announced its commit. The peer need not have
    /// acknowledged that entry, because it commits only entries that it has verified. On a congested channel the notice
    /// could overtake the entry and be wasted, so with `is_congested` it covers only acknowledged entries.
    #[inline]
    pub fn take_commit_notice(&mut self, node: NodeId, is_congested: bool) -> Option<Index> {
        let high_water = self.log.high_water();
        let peer = self.leader.progress_mut(node).filter(|peer| peer.is_following)?;
        let committed = high_water.min(if is_congested { peer.matched() } else { peer.next().prev() });
        let is_new = committed > peer.announced_commit;
        is_new.then(|| {
            peer.announced_commit = committed;
            committed
        })
    }

    /// Returns the last entry below the log start that all replicas have acknowledged, if the peer `node` was not
    /// notified of that entry yet. The peer then need not retain the entries up to that index for other replicas.
    #[inline]
    pub fn take_replicated(&mut self, node: NodeId) -> Option<Index> {
        let last_trimmed = Some(self.durability.log_start().prev()).filter(|last| *last > Index::ZERO)?;
        let replicated = self
            .leader
            .progress()
            .iter()
            .map(|(_, peer)| peer.counted_index())
            .fold(last_trimmed, Index::min);
        self.leader.progress_mut(node)?.record_replicated_sent(replicated).then_some(replicated)
    }
}
