//! The notices that replicas leave for their shard. A replica never calls its shard.
//!
//! The shard takes each kind of notice in the phase of its turn that can act on it. For example, it ends removed
//! replicas before it takes requests, and closes the channels of an excluded node before it sends anything.

use super::ReceivedSnapshotMessage;
use crate::model::error::Error;
use crate::model::identity::ExclusionReason;
use crate::request::Histogram;
use std::collections::BTreeSet;
use std::mem::take;
use tidelog_consensus::TroubleEvent;
use tidelog_types::{NodeId, PartitionId, Position};

/// The notices of all replicas on one open WAL.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    blocked: Vec<PartitionId>,
    damaged: BTreeSet<PartitionId>,
    /// The partitions among `damaged` whose damage the opening of the WAL has found.
    damaged_at_opening: BTreeSet<PartitionId>,
    parked: BTreeSet<PartitionId>,
    accusations: Vec<(NodeId, PartitionId, &'static str)>,
    exclusion: Option<ExclusionReason>,
    removed: Vec<PartitionId>,
    added: Vec<(PartitionId, Position)>,
    snapshot_messages: Vec<ReceivedSnapshotMessage>,
    failure: Option<Error>,
    pub(crate) measures: ReplicaMetrics,
}

/// The replicas' part of the shard's report.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReplicaMetrics {
    pub(crate) commit_us: Histogram,
    pub(crate) apply_us: Histogram,
    pub(crate) damage_found: u64,
}

impl Outbox {
    /// Whether a notice waits that most turns do not have: any but those of blocked writes, damage and parked reads.
    pub(crate) fn has_news(&self) -> bool {
        let Outbox {
            blocked: _,
            damaged: _,
            damaged_at_opening: _,
            parked: _,
            measures: _,
            accusations,
            exclusion,
            removed,
            added,
            snapshot_messages,
            failure,
        } = self;
        accusations.len() | removed.len() | added.len() | snapshot_messages.len() > 0
            || exclusion.is_some()
            || failure.is_some()
    }

    /// Reports that a partition has writes for which the growing batch had no room.
    pub(crate) fn blocked(&mut self, id: PartitionId) {
        self.blocked.push(id);
    }

    pub(crate) fn has_blocked(&self) -> bool {
        !self.blocked.is_empty()
    }

    pub(crate) fn take_blocked(&mut self) -> Vec<PartitionId> {
        take(&mut self.blocked)
    }

    /// Reports that a partition has damaged entries. The notice stays until [`Self::repaired`].
    pub(crate) fn damaged(&mut self, id: PartitionId) {
        self.measures.damage_found += u64::from(self.damaged.insert(id));
    }

    /// Like [`Self::damaged`], for a replica that starts with damage.
    pub(crate) fn damaged_at_opening(&mut self, id: PartitionId) {
        self.damaged(id);
        self.damaged_at_opening.insert(id);
    }

    /// Reports that no repair is expected any more, so that the corruption no longer delays checkpoints.
    pub(super) fn damage_accepted(&mut self, id: PartitionId) {
        self.damaged_at_opening.remove(&id);
    }

    pub(crate) fn repaired(&mut self, id: PartitionId) {
        self.damaged.remove(&id);
        self.damaged_at_opening.remove(&id);
    }

    /// Discards the lasting notices of a replica that has ended.
    pub(crate) fn forget(&mut self, id: PartitionId) {
        self.repaired(id);
        self.parked.remove(&id);
    }

    pub(crate) fn has_damage(&self) -> bool {
        !self.damaged.is_empty()
    }

    pub(crate) fn has_damage_from_opening(&self) -> bool {
        !self.damaged_at_opening.is_empty()
    }

    /// Reports that reads wait at a partition, so that the shard finds them when their client is gone.
    pub(super) fn parked(&mut self, id: PartitionId) {
        self.parked.insert(id);
    }

    /// Visits the partitions at which reads may wait, and forgets those for which `waits` returns `false`.
    pub(crate) fn retain_parked(&mut self, waits: impl FnMut(&PartitionId) -> bool) {
        self.parked.retain(waits);
    }

    /// Logs a problem that the protocol reports, and records what the shard must do about it.
    pub(super) fn report(&mut self, partition: PartitionId, trouble: &TroubleEvent) {
        match *trouble {
            TroubleEvent::Contradicted { leader, generation, index, high_water } => tracing::error!(
                %partition, %leader, %generation, %index, %high_water,
                "the leader sent another entry for an index at which this node has a committed one. This node does not follow that leader, and keeps its records. A node that voted for the leader has lost records that it had confirmed"
            ),
            TroubleEvent::PeerLost { node, confirmed, end } => tracing::error!(
                %partition, %node, confirmed = %confirmed.index, generation = %confirmed.generation, %end,
                "a follower lacks an entry that it had confirmed: its directory was restored to an older state, or its disk lost writes. It no longer counts for majorities"
            ),
            TroubleEvent::Excluded { confirmed } => {
                self.exclude(ExclusionReason::Lacks { partition, confirmed });
            }
            TroubleEvent::Removed { by } => {
                tracing::info!(%partition, by = %by.index, "the partition has no replica on this node any more");
                self.removed(partition);
            }
            TroubleEvent::Jump { from, generation } => tracing::debug!(
                %partition, %from, %generation, "a generation that no election explains; refused"
            ),
        }
    }

    /// Reports that a peer has violated the protocol.
    pub(super) fn report_violation(&mut self, peer: NodeId, id: PartitionId, why: &'static str) {
        self.accusations.push((peer, id, why));
    }

    pub(crate) fn take_violations(&mut self) -> Vec<(NodeId, PartitionId, &'static str)> {
        take(&mut self.accusations)
    }

    /// Reports that this node must be excluded. The first reason is kept.
    pub(crate) fn exclude(&mut self, why: ExclusionReason) {
        self.exclusion.get_or_insert(why);
    }

    pub(crate) fn take_exclusion(&mut self) -> Option<ExclusionReason> {
        self.exclusion.take()
    }

    /// Reports that a partition has no replica on this node any more.
    pub(crate) fn removed(&mut self, id: PartitionId) {
        self.removed.push(id);
    }

    pub(crate) fn take_removed(&mut self) -> Vec<PartitionId> {
        take(&mut self.removed)
    }

    /// Reports that a leader sends to a replica that this node does not have yet. The entry `by` added it.
    pub(crate) fn added(&mut self, id: PartitionId, by: Position) {
        self.added.push((id, by));
    }

    pub(crate) fn take_added(&mut self) -> Vec<(PartitionId, Position)> {
        take(&mut self.added)
    }

    /// Passes on a peer's message about a snapshot.
    pub(super) fn snapshot_message(&mut self, message: ReceivedSnapshotMessage) {
        self.snapshot_messages.push(message);
    }

    pub(crate) fn take_snapshot_messages(&mut self) -> Vec<ReceivedSnapshotMessage> {
        take(&mut self.snapshot_messages)
    }

    /// Reports that a state machine has failed. The node must end with the first such error.
    pub(super) fn fail(&mut self, error: Error) {
        self.failure.get_or_insert(error);
    }

    pub(crate) fn take_failure(&mut self) -> Option<Error> {
        self.failure.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_failure_is_reported_once() {
        let mut outbox = Outbox::default();
        ["first", "second"].into_iter().for_each(|why| outbox.fail(Error::Host { why: why.into() }));
        assert!(matches!(outbox.take_failure(), Some(Error::Host { why }) if why == "first"));
        assert!(outbox.take_failure().is_none());
    }

    #[test]
    fn damage_is_reported_until_every_partition_is_repaired() {
        let mut outbox = Outbox::default();
        [0, 1, 1].into_iter().for_each(|id| outbox.damaged(PartitionId(id)));
        outbox.repaired(PartitionId(1));
        assert!(outbox.has_damage());
        outbox.repaired(PartitionId(0));
        assert!(!outbox.has_damage());
    }
}
