//! Proposals: how a leader creates entries.
//!
//! The layer above Raft (the partition) decides what an entry contains. Raft assigns the entry's position and its
//! timestamp, appends it to the log, and limits the number and the size of uncommitted entries. Timestamps are in
//! replicated time (`replicated_time.rs`).
//!
//! A caller first calls [`Raft::begin_proposals`], and then, for each entry,
//! [`check_capacity`](super::LeadingView::check_capacity) and one of the methods that append. No other input may come
//! between these calls, because it could invalidate the checks.

use super::{DerivedState, Raft, RoleState, Unavailable};
use crate::raft::effects::{Effects, LogOpKind};
use tidelog_types::{Clock, EntryMeta, Position, ReplicatedMs};

impl<S: DerivedState> Raft<S> {
    /// Checks that this replica is the leader, before one or more proposals. Also aborts a leadership transfer that has
    /// timed out, because it could otherwise block the proposals.
    #[inline]
    pub(crate) fn begin_proposals(&mut self, clock: Clock, effects: &mut Effects) -> Result<(), Unavailable> {
        let Some(mut leading) = self.leading() else { return Err(self.redirect()) };
        leading.abort_expired_transfer(clock, effects);
        Ok(())
    }

    /// Returns the response that a non-leader gives to requests meant for the leader. During a leadership transfer,
    /// clients are redirected to the target, which tells them to wait.
    #[inline]
    pub fn redirect(&self) -> Unavailable {
        match self.contact.successor() {
            Some(node) if node == self.settings.node && self.contact.leader().is_none() => {
                Unavailable::Transferring
            }
            successor => Unavailable::NotLeader { hint: self.contact.leader().or(successor) },
        }
    }

    /// Appends `entry` to the leader's log at the next position, and returns the completed entry. Its timestamp is the
    /// current replicated time, unless the caller passes `timestamp` or the [`DerivedState`] requires a certain value.
    ///
    /// The entry is not written to the WAL yet. The caller either emits a log operation (a request to write) for it, or
    /// writes the entry itself under a [ticket](super::LogDurability::issue_ticket).
    #[inline(always)] // a call would copy the entry twice
    pub(crate) fn append_entry(
        &mut self,
        clock: Clock,
        mut entry: EntryMeta,
        timestamp: Option<ReplicatedMs>,
    ) -> EntryMeta {
        self.record_activity(clock);
        let RoleState::Leader(leader) = &mut self.state else { panic!("only a leader creates entries") };
        let log = self.durability.log_mut();
        let last = log.last();
        entry.position = Position::new(last.index.next(), self.generation);
        entry.prev_generation = last.generation;
        let required_timestamp = log.derived().complete_entry(&mut entry);
        entry.timestamp = timestamp
            .or(required_timestamp)
            .unwrap_or_else(|| leader.assign_timestamp(clock, log.newest_timestamp(), &self.membership));
        let result = log.append(&entry);
        assert!(
            result.is_ok(),
            "the log must accept an entry that the leader has validated (invariant 12): {result:?}"
        );
        leader.count_uncommitted(entry.record_bytes);
        entry
    }

    /// Appends an entry without a payload, and emits the log operation that writes it.
    pub(crate) fn append_control_entry(
        &mut self,
        clock: Clock,
        entry: EntryMeta,
        effects: &mut Effects,
    ) -> EntryMeta {
        let entry = self.append_entry(clock, entry, None);
        self.durability.emit_log_op(LogOpKind::AppendControl(Box::new(entry)), self.generation, effects);
        entry
    }
}
