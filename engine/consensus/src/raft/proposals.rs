//! Proposals: how a leader creates entries.
//!
//! The layer above Raft (the partition) decides what an entry contains. Raft assigns the entry's position and its
//! timestamp, appends it to the log, and limits the number and the size of uncommitted entries. Timestamps are in
//! *replicated time*, which follows the wall clocks of a majority of the voters and never goes backwards.
//!
//! A caller first calls [`Raft::begin_proposals`], and then, for each entry, [`Raft::check_capacity`] and one of the
//! methods that append. No other input may come between these calls, because it could invalidate the checks.
//!
//! A *ticket* is the sequence number of a WAL write, by which the WAL reports the write as durable.

use super::{DerivedState, Raft, RoleState, Settings, Unavailable};
use crate::raft::effects::{Effects, LogOpKind};
use tidelog_types::{Clock, EntryMeta, Index, Position, ReplicatedMs, Ticket};

/// The entries of a leader's own generation that are not committed yet.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Uncommitted {
    pub(crate) entries: u64,
    pub(crate) bytes: u64,
}

impl<S: DerivedState> Raft<S> {
    /// Checks that this replica is the leader, before one or more proposals. Also aborts a leadership transfer that has
    /// timed out, because it could otherwise block the proposals.
    #[inline]
    pub(crate) fn begin_proposals(&mut self, clock: Clock, effects: &mut Effects) -> Result<(), Unavailable> {
        if !self.is_leader() {
            return Err(self.redirect());
        }
        self.abort_expired_transfer(clock, effects);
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

    /// Checks that the leader may append an entry of `record_bytes` now. An entry of any size is allowed when nothing is
    /// uncommitted, because otherwise a large record could never be appended.
    #[inline]
    pub(crate) fn check_capacity(&self, record_bytes: u32) -> Result<(), Unavailable> {
        if self.is_in_final_transfer_stage() {
            return Err(Unavailable::Transferring);
        }
        let Uncommitted { entries, bytes } = self.uncommitted();
        let Settings { uncommitted_entries_max, uncommitted_bytes_max, .. } = *self.settings;
        let is_full = entries >= uncommitted_entries_max
            || bytes.saturating_add(record_bytes.into()) > uncommitted_bytes_max;
        if is_full && entries > 0 { Err(Unavailable::Busy) } else { Ok(()) }
    }

    /// Returns the totals of this leader's uncommitted entries, which are zero on any other replica.
    #[inline]
    pub(crate) fn uncommitted(&self) -> Uncommitted {
        let RoleState::Leader(leader) = &self.state else { return Uncommitted::default() };
        Uncommitted { entries: leader.uncommitted_sizes.len() as u64, bytes: leader.uncommitted_bytes }
    }

    /// Whether [`Self::uncommitted`] counts the entry `index`.
    pub(crate) fn is_own_uncommitted(&self, index: Index) -> bool {
        matches!(&self.state, RoleState::Leader(leader) if index >= leader.generation_start && index > self.log.high_water())
    }

    /// Returns the current replicated time, or `None` if this replica is not the leader.
    #[inline]
    pub fn replicated_time(&mut self, clock: Clock) -> Option<ReplicatedMs> {
        let RoleState::Leader(leader) = &mut self.state else { return None };
        Some(leader.assign_timestamp(clock, self.log.newest_timestamp(), &self.membership))
    }

    /// Appends `entry` to the leader's log at the next position, and returns the completed entry. Its timestamp is the
    /// current replicated time, unless the caller passes `timestamp` or the [`DerivedState`] requires a certain value.
    ///
    /// The entry is not written to the WAL yet. The caller either emits a log operation (a request to write) for it, or
    /// writes the entry itself under a [ticket](Self::issue_ticket).
    #[inline]
    pub(crate) fn append_entry(
        &mut self,
        clock: Clock,
        mut entry: EntryMeta,
        timestamp: Option<ReplicatedMs>,
    ) -> EntryMeta {
        self.record_activity(clock);
        let RoleState::Leader(leader) = &mut self.state else { panic!("only a leader creates entries") };
        let last = self.log.last();
        entry.position = Position::new(last.index.next(), self.generation);
        entry.prev_generation = last.generation;
        let required_timestamp = self.log.derived().complete_entry(&mut entry);
        entry.timestamp = timestamp
            .or(required_timestamp)
            .unwrap_or_else(|| leader.assign_timestamp(clock, self.log.newest_timestamp(), &self.membership));
        let result = self.log.append(&entry);
        assert!(
            result.is_ok(),
            "the log must accept an entry that the leader has validated (invariant 12): {result:?}"
        );
        leader.uncommitted_sizes.push_back(entry.record_bytes);
        leader.uncommitted_bytes += u64::from(entry.record_bytes);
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
        self.emit_log_op(LogOpKind::AppendControl(Box::new(entry)), effects);
        entry
    }

    /// Issues a ticket (the sequence number of a write) that stands for the current end of the log and the current
    /// generation. The ticket may be reported as durable only when all entries so far are durable.
    #[inline]
    pub(crate) fn issue_ticket(&mut self) -> Ticket {
        self.tickets.issue(self.log.last().index, self.generation)
    }

    /// Immediately resends the uncommitted entries to the peers that have dropped them. This is called after an entry
    /// that frees disk space, because a peer with a full disk may now accept the entries that lead up to that entry.
    pub(crate) fn resend_uncommitted(&mut self) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        for (_, peer) in leader.progress.iter_mut() {
            if peer.matched() >= self.log.high_water() {
                peer.resend_now();
            }
        }
    }
}
