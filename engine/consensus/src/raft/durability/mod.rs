//! The log together with the writes that are still pending for it.
//!
//! The [`RaftLog`] changes at once, but the disk follows later. [`LogDurability`] emits each log operation with a
//! ticket (`tickets.rs`), holds back the marks that must not take effect early (`pending_marks.rs`), and so answers
//! three questions:
//!
//! - Which entries are **durable**, so that they may be acknowledged or counted towards a commit (this file)?
//! - Which entries are **visible** to readers, and which of them may be removed (this file and `marks.rs`)?
//! - Which corrupt entries are **repairable**, and which entries can this replica supply to a peer (`repairs.rs`)?
//!
//! It promises that an entry counts as durable only after its own write was reported, even if its index was truncated
//! and reused meanwhile, and that a mark takes effect only when a crash can no longer undo it.
//!
//! It does not know the replica's role, its peers or the hard state. The caller passes the current generation to each
//! method that emits a log operation. A request that would violate an invariant fails an assertion.

mod marks;
mod pending_marks;
mod repairs;
#[cfg(test)]
mod tests;
mod tickets;

use crate::raft::effects::{Effects, LogOp, LogOpKind};
use crate::raft::log::RaftLog;
use crate::raft::log::derived::DerivedState;
use crate::raft::watermarks::Watermarks;
use pending_marks::{PendingMarks, ReplacedLog};
use tickets::Tickets;
use tidelog_types::memory::LazyBox;
use tidelog_types::{Generation, Index, Position, Ticket};

/// A replica's log, and the knowledge of which parts of it are durable, visible and repairable.
#[derive(Clone, Debug)]
pub struct LogDurability<S> {
    log: RaftLog<S>,
    tickets: Tickets,
    pending_marks: LazyBox<PendingMarks>,
}

impl<S: DerivedState> LogDurability<S> {
    /// Starts from a `log` and a `generation` that were found on the disk. `creation_ticket` is the ticket of the log
    /// operation that created the replica if that is still pending, and otherwise 0.
    pub(super) fn new(log: RaftLog<S>, generation: Generation, creation_ticket: Ticket) -> Self {
        let tickets = Tickets::new(log.last().index, generation, creation_ticket);
        LogDurability { log, tickets, pending_marks: LazyBox::NONE }
    }

    #[inline]
    pub(super) fn log(&self) -> &RaftLog<S> {
        &self.log
    }

    /// Returns the log, for appending and committing entries. Entries must be removed only through the methods of this
    /// type, which keep the tickets in step. The layer above Raft may change only the settings of the derived state.
    #[inline]
    pub(crate) fn log_mut(&mut self) -> &mut RaftLog<S> {
        &mut self.log
    }

    /// Emits a log operation, and returns its ticket. `generation` is the replica's current generation.
    #[inline]
    pub(crate) fn emit_log_op(
        &mut self,
        kind: LogOpKind,
        generation: Generation,
        effects: &mut Effects,
    ) -> Ticket {
        let ticket = self.issue_ticket(generation);
        effects.log_ops.push(LogOp { ticket, kind });
        ticket
    }

    /// Issues a ticket that stands for the current end of the log and for `generation`, which is the replica's current
    /// generation. The ticket may be reported as durable only when all entries so far are durable.
    #[inline]
    pub(crate) fn issue_ticket(&mut self, generation: Generation) -> Ticket {
        self.tickets.issue(self.log.last().index, generation)
    }

    /// Removes the entries after `keep`, and emits the log operation that does the same on the disk.
    pub(super) fn truncate(&mut self, keep: Index, generation: Generation, effects: &mut Effects) {
        let kept_generation = self.log.generation_at(keep).expect("a truncation keeps an entry of the log");
        self.log.truncate(keep);
        self.tickets.truncate(keep);
        self.emit_log_op(
            LogOpKind::Truncate { keep: Position::new(keep, kept_generation) },
            generation,
            effects,
        );
    }

    /// Records that `ticket` and all earlier tickets are durable, so that their marks and repairs take effect. Returns
    /// true if the log after a snapshot point has become visible.
    #[inline]
    pub(super) fn on_durable(&mut self, ticket: Ticket) -> bool {
        self.tickets.mark_durable(ticket);
        let has_become_visible = self.pending_marks.allocated_mut().is_some_and(|pending| {
            pending.apply_durable(&mut self.log, |ticket| self.tickets.is_durable(ticket))
        });
        self.log.finish_repairs(ticket);
        has_become_visible
    }

    /// Whether the WAL has reported `ticket` as durable.
    #[inline]
    pub(super) fn is_durable(&self, ticket: Ticket) -> bool {
        self.tickets.is_durable(ticket)
    }

    /// Returns the last index that is durable on this node, whether or not the entries have become corrupt since.
    #[inline]
    pub(super) fn durable_index(&self) -> Index {
        self.tickets.durable_index()
    }

    /// Returns the generation of the durable hard state.
    #[inline]
    pub(super) fn durable_generation(&self) -> Generation {
        self.tickets.durable_generation()
    }

    /// Returns the number of generation changes that are not durable yet.
    pub(super) fn pending_hard_states(&self) -> usize {
        self.tickets.pending_hard_states()
    }

    /// Returns the last index that this replica may count as locally durable. It stops before the first corrupt entry
    /// above the high-water mark.
    #[inline]
    pub(super) fn counted_index(&self) -> Index {
        let first_corrupt = self.log.corrupt_from(self.log.high_water().next());
        first_corrupt
            .map_or(self.tickets.durable_index(), |first| self.tickets.durable_index().min(first.prev()))
    }

    /// Returns the last entry up to `end` that may be acknowledged to the leader, and the ticket that must be durable
    /// first. The acknowledgement stops before an uncommitted corrupt entry. If that entry is being repaired, the
    /// acknowledgement includes it and waits for the repair's ticket instead.
    #[inline]
    pub(super) fn confirmable(&self, end: Index) -> (Index, Ticket) {
        if !self.log.has_had_corruption() {
            return (end, self.tickets.covering(end));
        }
        let first_uncommitted = self.log.high_water().next();
        let end = self
            .log
            .corruption()
            .unrepaired_range_from(first_uncommitted)
            .map_or(end, |(first, _)| end.min(first.prev()));
        (end, self.tickets.covering(end).max(self.log.corruption().repair_ticket(first_uncommitted, end)))
    }

    /// The highest index that the log knows to be committed. After a snapshot point, it may be past the end of the log.
    pub(super) fn known_committed(&self) -> Index {
        self.log.high_water().max(self.log.derived().covered_to())
    }

    /// Returns the last entry that a state machine at `applied` may apply: it is committed and durable here, with no
    /// corrupt entry in between. Corruption of entries that are already applied does not matter.
    #[inline]
    pub fn applicable_after(&self, applied: Index) -> Index {
        self.committed_after(applied).min(self.counted_index())
    }

    /// Like [`Self::applicable_after`], but includes the entries that a quorum has committed before they are durable
    /// here. A leader may apply those, so that its clients do not wait for its own disk.
    #[inline]
    pub fn committed_after(&self, applied: Index) -> Index {
        let end = self.log.high_water();
        self.log.corrupt_from(applied.next()).map_or(end, |first_corrupt| end.min(first_corrupt.prev()))
    }

    /// Returns the high-water mark as readers see it. While a snapshot point is not durable, that is the mark of the
    /// log that it replaces.
    #[inline]
    pub(crate) fn visible_high_water(&self) -> Index {
        self.replaced_log().map_or(self.log.high_water(), |replaced| replaced.watermarks.high_water)
    }

    /// Returns the replica's watermarks.
    #[inline]
    pub(super) fn watermarks(&self) -> Watermarks {
        let last = self.log.last().index;
        if let Some(replaced) = self.replaced_log() {
            return Watermarks { last, intact: replaced.watermarks.intact.min(last), ..replaced.watermarks };
        }
        Watermarks {
            low_water: self.low_water(),
            durable: self.counted_index(),
            last,
            high_water: self.log.high_water(),
            intact: self.log.corrupt_from(Index(1)).map_or(last, Index::prev),
        }
    }

    /// See [`Watermarks::low_water`].
    #[inline]
    pub fn low_water(&self) -> Index {
        self.replaced_log()
            .map_or(self.log.snapshot_point().index.next(), |replaced| replaced.watermarks.low_water)
    }

    /// The first entry that readers may need: the committed log start, or 1 if there is none. The low-water mark may be
    /// higher (in a log that retains no entries, or if a restart has forgotten the commit) or lower (something still
    /// needs the bytes).
    #[inline]
    pub fn log_start(&self) -> Index {
        let start =
            self.replaced_log().map_or(self.log.log_starts().committed(), |replaced| replaced.log_start);
        start.max(Index(1))
    }

    /// See [`PendingMarks::replaced_log`].
    #[inline]
    fn replaced_log(&self) -> Option<&ReplacedLog> {
        self.pending_marks.allocated()?.replaced_log()
    }

    /// Frees the unused memory of queues.
    pub(super) fn shrink(&mut self) {
        self.tickets.shrink();
        self.log.shrink();
        self.pending_marks.shrink_if(PendingMarks::is_empty);
    }
}
