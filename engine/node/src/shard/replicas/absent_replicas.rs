//! [`AbsentReplicas`]: what a shard must remember about a partition even while no replica of it runs.
//!
//! - A *former* replica was removed from its partition ([`super::members`]). Its hard state is kept until the partition
//!   is deleted, and its log for a limited time.
//! - A *dormant* replica was recovered from the WAL, but cannot start until the catalog supplies its lost origin.
//! - The origin of a partition is needed to start its replica, and remains after the replica was removed.
//!
//! All of this is saved in checkpoints, so that a node never forgets a vote. Nothing here refers to a running replica.

use super::members::{FormerReplica, FormerReplicas};
use super::retained_logs::RetainedLogs;
use crate::shard::catalog::Presence;
use crate::shard::recovery::origins::{Origins, PartitionOrigin};
use std::collections::BTreeMap;
use tidelog_consensus::RestoredState;
use tidelog_types::{Incarnation, Monotonic, PartitionId};
use tidelog_wal::Wal;

/// The former and dormant replicas of a shard, and the origins of its partitions.
#[derive(Default)]
pub(in crate::shard) struct AbsentReplicas {
    directory: Incarnation,
    /// The origin of each partition, other than the consistent core, for which the WAL has any state.
    origins: Origins,
    dormant: BTreeMap<PartitionId, RestoredState>,
    former: FormerReplicas,
    retained_logs: RetainedLogs,
}

impl AbsentReplicas {
    pub(super) fn new(directory: Incarnation, origins: Origins) -> AbsentReplicas {
        AbsentReplicas { directory, origins, ..AbsentReplicas::default() }
    }

    /// The incarnation by which origins and messages identify this node's data directory:
    /// [`crate::model::transport::ReplicaPair::directory`].
    pub(in crate::shard) fn directory(&self) -> Incarnation {
        self.directory
    }

    /// Whether the shard has state for a partition that was created through the catalog.
    pub(in crate::shard) fn presence(&self, id: PartitionId) -> Presence {
        if self.dormant.contains_key(&id) {
            Presence::Dormant
        } else if self.origins.contains_key(&id) || self.former.contains_key(&id) {
            Presence::Present
        } else {
            Presence::Absent
        }
    }

    /// Appends the state of a partition's former or dormant replica for a checkpoint.
    pub(super) fn save_replica(&self, id: PartitionId, out: &mut Vec<u8>) {
        if let Some(former) = self.former.get(&id) {
            out.extend_from_slice(&former.state);
        } else if let Some(dormant) = self.dormant.get(&id) {
            dormant.save(out);
        }
    }

    /// Forgets a deleted partition.
    pub(super) fn forget(&mut self, id: PartitionId) {
        if self.former.remove(&id).is_some() {
            self.retained_logs.forget(id);
        }
        self.origins.remove(&id);
        self.dormant.remove(&id);
    }

    // --- origins and dormant replicas --------------------------------------------------------------------

    pub(in crate::shard) fn origin(&self, id: PartitionId) -> Option<&PartitionOrigin> {
        self.origins.get(&id)
    }

    /// Records an origin that the caller has appended to the WAL.
    pub(in crate::shard) fn set_origin(&mut self, id: PartitionId, origin: PartitionOrigin) {
        self.origins.insert(id, origin);
    }

    pub(in crate::shard) fn insert_dormant(&mut self, id: PartitionId, restored: RestoredState) {
        self.dormant.insert(id, restored);
    }

    /// Removes a dormant replica, and returns the state from which it can start.
    pub(in crate::shard) fn take_dormant(&mut self, id: PartitionId) -> Option<RestoredState> {
        self.dormant.remove(&id)
    }

    /// Whether any replica is dormant.
    #[inline]
    pub(super) fn has_dormant(&self) -> bool {
        !self.dormant.is_empty()
    }

    // --- former replicas and their logs ------------------------------------------------------------------

    pub(in crate::shard) fn former(&self, id: PartitionId) -> Option<&FormerReplica> {
        self.former.get(&id)
    }

    /// Adds a replica that was removed from its partition. Its log, if it has one, is retained until `retain_until`.
    pub(in crate::shard) fn insert_former(
        &mut self,
        id: PartitionId,
        restored: &RestoredState,
        retain_until: Option<Monotonic>,
    ) {
        self.former.insert(id, FormerReplica::from_restored(restored));
        if let Some(until) = retain_until {
            self.retained_logs.insert(id, restored.added(), until);
        }
    }

    /// Forgets a former replica, because a new replica of its partition has started.
    pub(super) fn forget_former(&mut self, id: PartitionId) {
        self.former.remove(&id);
    }

    /// Forgets a former replica's log without deleting it, because the log of a new replica has replaced it in the WAL.
    pub(super) fn on_log_replaced(&mut self, id: PartitionId) {
        self.retained_logs.forget(id);
    }

    /// Expires a former replica's log that is corrupt. No replica repairs that log, so unless it is deleted, its
    /// segment could never be reused.
    pub(super) fn on_log_corrupt(&mut self, id: PartitionId) {
        self.retained_logs.expire(id);
    }

    /// Deletes the logs of removed replicas whose retention has expired, or all of them if disk usage is above the
    /// watermark for rebalancing.
    pub(in crate::shard) fn delete_expired_logs(
        &mut self,
        wal: &mut Wal,
        now: Monotonic,
        is_above_watermark: bool,
    ) {
        self.retained_logs.delete_expired(wal, now, is_above_watermark);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::TestContext;
    use tidelog_types::{Generation, Index, NodeId, Position, Ticket};

    const P: PartitionId = PartitionId(8);
    const ADDED_AT: Position = Position { generation: Generation(1), index: Index(5) };

    fn state_with_vote() -> RestoredState {
        RestoredState::joining(ADDED_AT, Ticket(0), (Generation(4), Some(NodeId(2))))
    }

    fn saved(absent: &AbsentReplicas) -> Vec<u8> {
        let mut bytes = Vec::new();
        absent.save_replica(P, &mut bytes);
        bytes
    }

    #[test]
    fn dormant_and_former_replicas_are_saved_until_partition_is_deleted() {
        let mut expected = Vec::new();
        state_with_vote().save(&mut expected);
        let mut with_dormant = AbsentReplicas::default();
        with_dormant.insert_dormant(P, state_with_vote());
        let mut with_former = AbsentReplicas::default();
        with_former.insert_former(P, &state_with_vote(), None);
        for (mut absent, presence) in [(with_dormant, Presence::Dormant), (with_former, Presence::Present)] {
            assert_eq!(absent.presence(P), presence);
            assert_eq!(saved(&absent), expected);
            absent.forget(P);
            assert_eq!(absent.presence(P), Presence::Absent);
            assert!(saved(&absent).is_empty());
        }
    }

    /// Retains a former replica's log until time 10, applies `change`, and returns whether the log is deleted at `now`.
    fn is_log_deleted(now: u64, change: impl FnOnce(&mut AbsentReplicas)) -> bool {
        let mut context = TestContext::default();
        let wal = context.cx().storage.wal;
        let mut absent = AbsentReplicas::default();
        absent.insert_former(P, &state_with_vote(), Some(Monotonic(10)));
        change(&mut absent);
        let bytes_before = wal.growing_bytes();
        absent.delete_expired_logs(wal, Monotonic(now), false);
        assert!(absent.former(P).is_some(), "the hard state outlives the log");
        wal.growing_bytes() > bytes_before
    }

    #[test]
    fn former_log_is_deleted_when_expired_or_corrupt_unless_it_was_replaced() {
        assert!(!is_log_deleted(9, |_| {}));
        assert!(is_log_deleted(10, |_| {}));
        assert!(is_log_deleted(9, |absent| absent.on_log_corrupt(P)));
        assert!(!is_log_deleted(10, |absent| absent.on_log_replaced(P)));
    }
}
