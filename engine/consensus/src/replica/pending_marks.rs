//! This node's snapshot mark, low-water mark and base, between their log steps and the reports that these are durable.
//!
//! A crash would undo a pending mark, so nothing may rely on it yet. [`super::retention`] and [`super::catch_up`]
//! decide when a mark may be set.

use super::Marks;
use crate::state::log::Log;
use tidelog_types::memory::ConstDefault;
use tidelog_types::{Index, Position, Ticket};

/// The log that a pending base replaces. The replica reports its marks, because a crash would bring it back.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplacedLog {
    pub(super) marks: Marks,
    pub(super) log_start: Index,
}

/// The marks that are not durable yet, each with the ticket of its step.
#[derive(Clone, Debug, Default)]
pub(super) struct PendingMarks {
    snapshot: Option<(Ticket, Position)>,
    low_water: Option<(Ticket, Index)>,
    base: Option<Box<(Ticket, ReplacedLog)>>,
}

impl ConstDefault for PendingMarks {
    const UNUSED: &PendingMarks = &PendingMarks { snapshot: None, low_water: None, base: None };
}

impl PendingMarks {
    pub(super) fn is_empty(&self) -> bool {
        self.snapshot.is_none() && self.low_water.is_none() && self.base.is_none()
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
    pub(super) fn has_base(&self) -> bool {
        self.base.is_some()
    }

    /// Returns the previous log, while the log begins after a base that is not durable yet.
    #[inline]
    pub(super) fn replaced_log(&self) -> Option<&ReplacedLog> {
        self.base.as_deref().map(|(_, replaced)| replaced)
    }

    pub(super) fn set_snapshot(&mut self, ticket: Ticket, covered: Position) {
        self.snapshot = Some((ticket, covered));
    }

    pub(super) fn set_low_water(&mut self, ticket: Ticket, first: Index) {
        self.low_water = Some((ticket, first));
    }

    /// Records a base, and the `snapshot` that comes with it. The pending marks of the replaced log are void.
    pub(super) fn set_base(&mut self, ticket: Ticket, snapshot: Option<Position>, replaced: ReplacedLog) {
        let snapshot = snapshot.map(|covered| (ticket, covered));
        *self = PendingMarks { snapshot, low_water: None, base: Some(Box::new((ticket, replaced))) };
    }

    /// Applies the durable marks to `log`. Returns true if a base has become durable.
    pub(super) fn settle(&mut self, log: &mut Log, is_durable: impl Fn(Ticket) -> bool) -> bool {
        if let Some((_, covered)) = self.snapshot.take_if(|(ticket, _)| is_durable(*ticket)) {
            log.mark_snapshot(covered);
        }
        if let Some((_, first)) = self.low_water.take_if(|(ticket, _)| is_durable(*ticket)) {
            log.drop_below(first);
        }
        self.base.take_if(|base| is_durable(base.0)).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::Generation;

    const COVERED: Position = Position { index: Index(5), generation: Generation(1) };

    fn log() -> Log {
        let mut log = Log::default();
        log.append_unknown(Position::new(Index(1), Generation(1)), Index(9));
        log.commit(Index(9));
        log
    }

    #[test]
    fn each_mark_takes_effect_with_its_own_ticket() {
        let (mut pending, mut log) = (PendingMarks::default(), log());
        pending.set_snapshot(Ticket(1), COVERED);
        pending.set_low_water(Ticket(2), Index(6));
        pending.settle(&mut log, |ticket| ticket <= Ticket(1));
        assert_eq!((log.snapshot(), log.base()), (COVERED, Position::ZERO));
        pending.settle(&mut log, |ticket| ticket <= Ticket(2));
        assert!(log.base() == COVERED && pending.is_empty());
    }

    #[test]
    fn a_base_voids_the_marks_of_the_log_that_it_replaces() {
        let (mut pending, mut log) = (PendingMarks::default(), log());
        pending.set_snapshot(Ticket(1), COVERED);
        pending.set_low_water(Ticket(2), Index(6));
        let last = Index(9);
        let marks = Marks { low_water: Index(1), durable: last, last, high_water: last, whole: last };
        pending.set_base(Ticket(3), None, ReplacedLog { marks, log_start: Index(1) });
        assert!(!pending.settle(&mut log, |ticket| ticket <= Ticket(2)) && pending.has_base());
        assert_eq!((log.snapshot(), log.base()), (Position::ZERO, Position::ZERO));
        assert!(pending.settle(&mut log, |_| true) && pending.is_empty());
    }
}
