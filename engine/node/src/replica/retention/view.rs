//! What the log, the state machine and the repairs allow to be removed, regardless of time and of the peers' needs.

use super::snapshot_policy::room_bytes;
use crate::replica::apply::{Applier, Machine};
use crate::replica::members::StateCopies;
use crate::replica::repair::Repairer;
use tidelog_consensus::{CorruptRange, Replica};
use tidelog_types::memory::LazyBox;
use tidelog_types::{Index, PartitionId};

/// A read-only view of the replica's other components, for retention and snapshots.
#[derive(Clone, Copy)]
pub(crate) struct RetentionView<'a> {
    pub(crate) replica: &'a Replica,
    pub(crate) applier: &'a Applier,
    pub(crate) repairer: &'a Repairer,
    /// What the other members have reported about their copies of the state machine's state.
    pub(crate) copies: &'a LazyBox<StateCopies>,
}

impl RetentionView<'_> {
    pub(crate) fn machine(&self) -> Option<&Machine> {
        self.applier.machine()
    }

    /// The last entry that the local snapshot covers, if the snapshot is usable.
    pub(crate) fn snapshot_index(&self) -> Index {
        let snapshot_mark = self.replica.log().snapshot().index;
        self.machine().map_or(snapshot_mark, |machine| machine.flushed(snapshot_mark))
    }

    /// A range of corrupt entries that no peer can supply. See [`tidelog_consensus::RepairPlanner::unrepairable`].
    pub(crate) fn unrepairable(&self) -> Option<CorruptRange> {
        self.repairer.planner.unrepairable(self.replica)
    }

    /// Returns the index below which the durable snapshot or the committed log start allows entries to be removed.
    #[inline]
    pub(super) fn removable_below(&self) -> Index {
        self.removable_below_with(self.replica.durability().log_start())
    }

    /// Returns the index below which entries could be removed if the log start were `log_start`.
    #[inline]
    pub(super) fn removable_below_with(&self, log_start: Index) -> Index {
        self.replica.removable_below(log_start, self.snapshot_index())
    }

    /// Returns the first entry that a cursor may need. A cursor counts from its proposal until its removal is
    /// committed.
    pub(super) fn first_for_cursors(&self) -> Option<Index> {
        let log = self.replica.log();
        let cursors =
            [self.replica.state(), log.newest_state()].map(|state| state.cursors(log.newest_timestamp()));
        cursors
            .into_iter()
            .flatten()
            .map(|cursor| cursor.offset)
            .min()
            .map(|first| log.index_at_or_before(first))
    }

    /// Whether the log's entries are removed once snapshots cover them.
    #[inline]
    pub(super) fn is_truncated_by_snapshots(&self) -> bool {
        self.replica.partition() == PartitionId::CORE || self.replica.state().settings().until_snapshotted
    }

    /// The free space that the WAL must leave so that this replica's next snapshot can release its log. The consistent
    /// core needs none, because it has a small log.
    pub(crate) fn snapshot_room_bytes(&self) -> u64 {
        let is_trimmed = self.replica.state().settings().has_retention()
            || self.replica.durability().log_start() > Index(1);
        let machine = self.machine().filter(|_| is_trimmed && self.replica.partition() != PartitionId::CORE);
        machine.map_or(0, |machine| room_bytes(machine.snapshot_bytes()))
    }

    /// Whether this replica leads a log whose retention settings may remove records.
    pub(super) fn may_expire(&self) -> bool {
        self.replica.is_leader() && self.replica.may_expire()
    }

    /// If some removable entries are corrupt and no replica has an intact copy, returns the first entry after them.
    /// They are removed with everything before them, because no replica could catch up across them from this log
    /// anyway.
    pub(super) fn first_after_unrepairable(
        &self,
        removable_below: Index,
        first_being_read: Option<Index>,
    ) -> Index {
        let Some(lost_range) = self.unrepairable().filter(|lost_range| {
            lost_range.first < removable_below && self.replica.log().is_known(lost_range.first)
        }) else {
            return Index::ZERO;
        };
        // An entry that became corrupt before this replica had read it must stay, because its effect is still unknown.
        let first_unknown = self.replica.log().unknown_from(lost_range.first).unwrap_or(removable_below);
        // A log without a state machine applies nothing and can skip removed entries. A state machine needs every entry
        // that it has not applied.
        let first_unapplied = if self.machine().is_some() {
            self.applier.applied(self.replica).next()
        } else {
            removable_below
        };
        lost_range
            .last
            .next()
            .min(removable_below)
            .min(first_unknown)
            .min(first_unapplied)
            .min(first_being_read.unwrap_or(first_unapplied))
    }
}
