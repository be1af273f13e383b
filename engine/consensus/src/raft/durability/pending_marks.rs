//! This node's pending snapshot mark, low-water mark and snapshot point, from the submission of their log operations
//! until the WAL reports them durable.
//!
//! A crash would undo a pending mark, so nothing may rely on it yet. `raft/compaction.rs` and `raft/catch_up.rs` decide
//! when a mark may be set.

use crate::raft::log::RaftLog;
use crate::raft::log::derived::DerivedState;
use crate::raft::watermarks::Watermarks;
use tidelog_types::memory::ConstDefault;
use tidelog_types::{Index, Position, Ticket};

/// The log that a pending snapshot point replaces. The replica still reports this log's watermarks, because a crash
/// would bring it back.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplacedLog {
    pub(super) watermarks: Watermarks,
    pub(super) log_start: Index,
}

/// The marks that are not durable yet, each with the ticket of its log operation.
#[derive(Clone, Debug, Default)]
pub(super) struct PendingMarks {
    snapshot: Option<(Ticket, Position)>,
    low_water: Option<(Ticket, Index)>,
    snapshot_point: Option<Box<(Ticket, ReplacedLog)>>,
}

impl ConstDefault for PendingMarks {
    const DEFAULT: &PendingMarks = &PendingMarks { snapshot: None, low_water: None, snapshot_point: None };
}

impl PendingMarks {
    pub(super) fn is_empty(&self) -> bool {
        self.snapshot.is_none() && self.low_water.is_none() && self.snapshot_point.is_none()
    }

    #[inline]
    pub(super) fn snapshot(&self) -> Option<Position> {
        self.snapshot.map(|(_, covered)| covered)
    }

    #[inline]
    pub(super) fn low_water(&self) -> Option<Index> {
        self.low_water.map(|(_, first)| first)
    }

    #[inline]
    pub(super) fn has_snapshot_point(&self) -> bool {
        self.snapshot_point.is_some()
    }

    /// Returns the previous log while the current log begins after a snapshot point that is not durable yet.
    #[inline]
    pub(super) fn replaced_log(&self) -> Option<&ReplacedLog> {
        self.snapshot_point.as_deref().map(|(_, replaced)| replaced)
    }

    pub(super) fn set_snapshot(&mut self, ticket: Ticket, covered: Position) {
        self.snapshot = Some((ticket, covered));
    }

    pub(super) fn set_low_water(&mut self, ticket: Ticket, first: Index) {
        self.low_water = Some((ticket, first));
    }

    /// Records a snapshot point, and the `snapshot` that comes with it. The pending marks of the replaced log are
    /// discarded.
    pub(super) fn set_snapshot_point(
        &mut self,
        ticket: Ticket,
        snapshot: Option<Position>,
        replaced: ReplacedLog,
    ) {
        let snapshot = snapshot.map(|covered| (ticket, covered));
        *self =
            PendingMarks { snapshot, low_water: None, snapshot_point: Some(Box::new((ticket, replaced))) };
    }

    /// Applies the durable marks to `log`. Returns true if a snapshot point has become durable.
    pub(super) fn apply_durable(
        &mut self,
        log: &mut RaftLog<impl DerivedState>,
        is_durable: impl Fn(Ticket) -> bool,
    ) -> bool {
        if let Some((_, covered)) = self.snapshot.take_if(|(ticket, _)| is_durable(*ticket)) {
            log.mark_snapshot(covered);
        }
        if let Some((_, first)) = self.low_water.take_if(|(ticket, _)| is_durable(*ticket)) {
            log.drop_below(first);
        }
        self.snapshot_point.take_if(|ticket_and_log| is_durable(ticket_and_log.0)).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::fixtures::EntryList;
    use tidelog_types::Generation;

    const LAST_COVERED: Position = Position { index: Index(5), generation: Generation(1) };

    /// Returns a log with nine committed entries.
    fn log() -> RaftLog<EntryList> {
        let mut log = RaftLog::default();
        log.append_unknown(Position::new(Index(1), Generation(1)), Index(9));
        log.commit(Index(9));
        log
    }

    #[test]
    fn each_mark_takes_effect_with_its_own_ticket() {
        let mut pending = PendingMarks::default();
        let mut log = log();
        pending.set_snapshot(Ticket(1), LAST_COVERED);
        pending.set_low_water(Ticket(2), Index(6));
        pending.apply_durable(&mut log, |ticket| ticket <= Ticket(1));
        assert_eq!((log.snapshot(), log.snapshot_point()), (LAST_COVERED, Position::ZERO));
        pending.apply_durable(&mut log, |ticket| ticket <= Ticket(2));
        assert!(log.snapshot_point() == LAST_COVERED && pending.is_empty());
    }

    #[test]
    fn snapshot_point_discards_marks_of_replaced_log() {
        let mut pending = PendingMarks::default();
        let mut log = log();
        pending.set_snapshot(Ticket(1), LAST_COVERED);
        pending.set_low_water(Ticket(2), Index(6));
        let last = Index(9);
        let watermarks =
            Watermarks { low_water: Index(1), durable: last, last, high_water: last, intact: last };
        pending.set_snapshot_point(Ticket(3), None, ReplacedLog { watermarks, log_start: Index(1) });
        assert!(
            !pending.apply_durable(&mut log, |ticket| ticket <= Ticket(2)) && pending.has_snapshot_point()
        );
        assert_eq!((log.snapshot(), log.snapshot_point()), (Position::ZERO, Position::ZERO));
        assert!(pending.apply_durable(&mut log, |_| true) && pending.is_empty());
    }
}
