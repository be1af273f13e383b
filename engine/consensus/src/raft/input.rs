//! The inputs of a replica whose outcome appears in [`Effects`], other than messages, WAL completions and time.

use super::{DerivedState, Raft};
use crate::raft::effects::Effects;
use crate::raft::log::corruption::CorruptRange;
use crate::raft::log::snapshot_meta::SnapshotMeta;
use crate::raft::log::snapshot_point::SnapshotPoint;
use crate::raft::membership::Member;
use crate::raft::message::{Entries, MissingReport};
use crate::raft::unavailable::Unavailable;
use tidelog_types::{Clock, Generation, Index, NodeId, Position};

/// An input for [`Raft::handle`].
#[derive(Debug)]
pub enum Input<'a, D> {
    /// Campaign without waiting for an election timeout, if the partition has never had an election.
    FirstCampaign,
    /// Ask these nodes whether the replica is still a member. Nodes in the replica's configuration are skipped.
    QueryNonMembers(&'a [NodeId]),
    /// The member has sent a message to an earlier replica of the partition on this node.
    Misaddressed(Member),
    /// The member, which need not be the leader, reports that this entry is committed.
    Committed(Member, Position),
    /// A shard heartbeat carried the high-water mark of the node that leads this generation.
    HighWater(NodeId, Generation, Index),
    /// The node no longer follows or leads in this generation. `None` ends all of its leaderships.
    RoleEnded(NodeId, Option<Generation>),
    /// All [acknowledgements](crate::Observation::HeartbeatAcked) of shard heartbeats have been reported, and may now
    /// confirm reads.
    HeartbeatsAcked,
    /// The local bytes of these entries are corrupt.
    Corrupt(CorruptRange),
    /// The member cannot supply a corrupt entry.
    Missing(Member, MissingReport),
    /// A peer has sent these verified entries. Those that are corrupt locally become [`crate::raft::LogOpKind::Repair`]
    /// operations, for which the caller has the bytes.
    Repair(Entries<'a, D>),
    /// A peer has sent the [requested](Raft::needed_snapshot_point) snapshot point.
    SnapshotPoint(&'a SnapshotPoint<D>),
    /// Give up the log's torn tail if no member has an intact copy, which begins a new recovery epoch. The index is an
    /// upper bound on the entries that the local state machine has applied.
    GiveUpTornTail(Index),
    /// A snapshot from the given peer is complete and durable here. If the replica can use it, it emits the snapshot's
    /// mark, and a log that retains no entries restarts after the snapshot. The snapshot is valid once that log
    /// operation is durable.
    Snapshot(NodeId, &'a SnapshotMeta<D>),
    /// A snapshot up to this committed entry is durable and has been read back. It must cover more than the previous
    /// snapshot, and must [fit the log](crate::LogDurability::accepts_snapshot). No other snapshot mark may be
    /// pending.
    SnapshotTaken(Position),
    /// The entries below this index are no longer needed here. The mark must rise, and the durable snapshot or the
    /// committed log start must cover them. No other low-water mark may be pending.
    RaiseLowWater(Index),
}

/// The purpose of a leadership confirmation round; see [`Raft::request_round`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RoundKind {
    /// A linearizable read on the leader.
    LeaderRead,
    /// A linearizable read on any other replica. Its request ID must be higher than all earlier ones. If this replica
    /// becomes leader meanwhile, the result is [`crate::ReadOutcome::NotLeader`].
    FollowerRead,
    /// A response, such as the rejection of a request, that the leader has based on the current end of its log. The
    /// round completes once the log is committed up to there. A rejected request is then not in the log, and no earlier
    /// message can add it.
    LogEnd,
}

impl<S: DerivedState> Raft<S> {
    /// Requests confirmation that the leader still held its leadership after this call. The result appears in
    /// [`Effects::reads`] under `request_id`.
    ///
    /// # Errors
    /// If the kind requires a leader and this replica is not the leader, or if too many requests are pending.
    ///
    /// # Panics
    /// If a leader is given [`RoundKind::FollowerRead`].
    #[inline]
    pub fn request_round(
        &mut self,
        clock: Clock,
        kind: RoundKind,
        request_id: u64,
        effects: &mut Effects,
    ) -> Result<(), Unavailable> {
        match kind {
            RoundKind::LeaderRead => self.read_index(clock, request_id, effects),
            RoundKind::FollowerRead => self.start_follower_read(request_id),
            RoundKind::LogEnd => match self.leading() {
                Some(mut leading) => leading.confirm_log_end(clock, request_id, effects),
                None => Err(self.redirect()),
            },
        }
    }

    /// Handles an input. Returns whether it emitted a log operation.
    ///
    /// # Panics
    /// If the conditions of [`Input::SnapshotTaken`] or [`Input::RaiseLowWater`] do not hold.
    #[inline]
    pub fn handle(&mut self, clock: Clock, input: Input<'_, S::Snapshot>, effects: &mut Effects) -> bool {
        let op_count_before = effects.log_ops.len();
        match input {
            Input::FirstCampaign => self.campaign_now(clock, effects),
            Input::QueryNonMembers(nodes) => self.query_non_members(nodes.iter().copied(), effects),
            Input::Misaddressed(from) => self.on_misaddressed(from, effects),
            Input::Committed(from, entry) => self.learn_commit(from, entry, effects),
            Input::HighWater(leader, generation, high_water) => {
                self.on_leader_high_water(leader, generation, high_water, effects)
            }
            Input::RoleEnded(node, generation) => self.on_role_ended(clock, node, generation, effects),
            Input::HeartbeatsAcked => {
                if let Some(mut leading) = self.leading() {
                    leading.serve_reads(clock, effects);
                }
            }
            Input::Corrupt(range) => self.on_corruption(clock, range, effects),
            Input::Missing(from, report) => self.on_missing(clock, from, report, effects),
            Input::Repair(entries) => self.repair(clock, entries, effects),
            Input::SnapshotPoint(point) => self.on_fetched_snapshot_point(clock, point, effects),
            Input::GiveUpTornTail(applied) => self.give_up_torn_tail(clock, applied, effects),
            Input::Snapshot(from, meta) => self.install_snapshot(clock, meta, from, effects),
            Input::SnapshotTaken(covered) => {
                self.durability.on_snapshot_taken(covered, self.generation, effects)
            }
            Input::RaiseLowWater(first) => self.durability.raise_low_water(first, self.generation, effects),
        }
        effects.log_ops.len() > op_count_before
    }
}
