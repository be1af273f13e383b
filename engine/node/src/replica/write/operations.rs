//! [`OperationHandler`]: validates and proposes the write requests other than appends: sessions, operations (such as
//! trim, seal and cursor changes), and the entries of a restore from backup.
//!
//! Its own checks concern quotas, fencing tokens and a full disk, and the protocol checks the rest. It only returns a
//! [`WriteOutcome`], and neither writes to the WAL nor responds.

use super::fencing::{check_holder, fencing_token_rejection};
use super::outcome::WriteOutcome;
use super::wal_writer::WalWriter;
use crate::mailbox::inbox::RETRY_AFTER;
use crate::replica::apply::AwaitedEntry;
use crate::replica::cycle_space::CycleSpace;
use crate::replica::ports::ClusterView;
use crate::replica::read::{AwaitedReply, READS_WAITING_MAX, committed_bounds};
use crate::request::{BusyReason, InvalidReason, Operation, RequestError, WriterAcquired};
use crate::services::{FullDiskBudget, Liveness};
use tidelog_consensus::{Admitted, Effects, Proposal, Rejection, Replica};
use tidelog_metadata::Quota;
use tidelog_types::{
    Clock, Control, EntryMeta, Import, Index, Offset, PartitionId, PrincipalId, RecordHeader, RecordKind,
    SessionKey, SessionTerms,
};
use tidelog_wal::{Seek, Wal};

/// A trim that releases at least this many bytes frees more space than its entry takes from the reserve of a full disk.
const TRIM_BREAK_EVEN_BYTES: u64 = 64 << 10;

/// Proposes one request at a leader. The caller executes the protocol's effects.
pub(crate) struct OperationHandler<'a> {
    pub(crate) id: PartitionId,
    pub(crate) replica: &'a mut Replica,
    pub(crate) writer: &'a WalWriter,
    pub(crate) wal: &'a Wal,
    pub(crate) full_disk_budget: &'a mut FullDiskBudget,
    pub(crate) cluster: ClusterView<'a>,
    pub(crate) liveness: &'a Liveness,
    pub(crate) effects: &'a mut Effects,
    pub(crate) clock: Clock,
}

impl OperationHandler<'_> {
    pub(crate) fn open_session(&mut self, key: SessionKey, session_terms: SessionTerms) -> WriteOutcome {
        if let Some(error) = self.session_rejection(key) {
            return WriteOutcome::Failed(error);
        }
        let owner = PrincipalId::of_session(key);
        // A client whose account sets no session quota must leave half of the session table to other clients.
        self.replica.limit_session_share(self.cluster.catalog.map(|map| map.access()).is_some_and(
            |access| access.has_account(owner) && access.limit(owner, Quota::Sessions).is_none(),
        ));
        let admitted = match self.replica.propose(
            self.clock,
            Proposal::OpenSession { key, terms: session_terms },
            self.effects,
        ) {
            Ok(admitted) => admitted,
            Err(rejection) => return WriteOutcome::Rejected(rejection, None),
        };
        let position = admitted.receipt().position;
        let awaited = AwaitedEntry::Session(self.replica.session_ids().for_client(position));
        match admitted {
            Admitted::New(meta) => WriteOutcome::Proposed(meta, awaited),
            Admitted::Existing(_) => WriteOutcome::Duplicate(position, awaited),
        }
    }

    /// Proposes the entry for an operation of `client`. An admitted operation waits for a read round, so it is rejected
    /// if `waiting_rounds`, the number of requests that already wait, is at the limit.
    pub(crate) fn operate(
        &mut self,
        operation: Operation,
        client: PrincipalId,
        waiting_rounds: usize,
    ) -> WriteOutcome {
        if let Err(denied) = check_holder(operation.fence(), client, self.cluster.granted_tokens) {
            return WriteOutcome::Failed(denied);
        }
        if waiting_rounds >= READS_WAITING_MAX {
            return WriteOutcome::Failed(RequestError::busy(RETRY_AFTER));
        }
        let (proposal, requested_position) = match operation {
            Operation::Describe => {
                let cycle_space = CycleSpace::of(self.replica, self.wal, self.cluster.catalog, self.liveness);
                return WriteOutcome::Admitted(AwaitedReply::Description(cycle_space));
            }
            Operation::BeginRecoveryEpoch(recovery_epoch) => {
                return match self.replica.begin_recovery_epoch(self.clock, recovery_epoch, self.effects) {
                    Ok(()) => WriteOutcome::Admitted(AwaitedReply::Bounds),
                    Err(rejection) => WriteOutcome::Rejected(rejection, None),
                };
            }
            Operation::Trim { before, by } => {
                let hint = self.entry_before(before.offset);
                (Proposal::Trim { below: before, hint, authority: by }, Some(before))
            }
            Operation::Compact(request) => (
                Proposal::Compact { request, hint: self.entry_before(request.end.offset) },
                Some(request.end),
            ),
            Operation::Offload(request) => {
                (Proposal::Offload { request, hint: self.entry_before(request.archived.end) }, None)
            }
            Operation::Expire(request) => (Proposal::Expire(request), None),
            Operation::Seal { by } => (Proposal::Seal { authority: by }, None),
            Operation::ClearAlarm { seen } => (Proposal::ClearAlarm { seen }, None),
            Operation::AcquireWriter { key, token, window } => {
                (Proposal::AcquireWriter { key, token, window }, None)
            }
            Operation::CloseSession { key, session } => {
                (Proposal::CloseSession { key, session: self.replica.session_ids().in_log(session) }, None)
            }
            Operation::SetCursor { name, at, expiry, by } => {
                let name = name.unpack();
                (Proposal::Cursor { name, at: Some(at), expiry_ms: expiry.0, authority: by }, Some(at))
            }
            Operation::DeleteCursor { name, by } => {
                (Proposal::Cursor { name, at: None, expiry_ms: 0, authority: by }, None)
            }
        };
        if let Some(error) = self.operation_rejection(&operation) {
            return WriteOutcome::of_error(error);
        }
        let admitted = match self.replica.propose(self.clock, proposal, self.effects) {
            Ok(admitted) => admitted,
            Err(rejection) => {
                return WriteOutcome::Rejected(rejection, requested_position.map(|at| at.offset));
            }
        };
        if self.wal.is_full()
            && matches!(admitted, Admitted::New(_))
            && self.uses_full_disk_budget(&operation)
        {
            self.full_disk_budget.record_entry(self.clock.now);
        }
        let receipt = admitted.receipt();
        let awaited = match operation {
            Operation::AcquireWriter { .. } => AwaitedReply::WriterAcquired(WriterAcquired {
                session: self.replica.session_ids().for_client(receipt.position),
                token: receipt.token,
                end: receipt.offset,
                recovery_epoch: receipt.position.generation.recovery_epoch(),
            }),
            _ => AwaitedReply::Bounds,
        };
        WriteOutcome::Admitted(awaited)
    }

    /// Proposes an entry from a backup, or from a compaction cycle. Returns the new entry, or `None` if there is
    /// nothing to write.
    pub(crate) fn import(
        &mut self,
        header: &RecordHeader,
        payload: &[u8],
    ) -> Result<Option<EntryMeta>, Rejection> {
        let mut backup_meta = header.meta();
        if let Control::Carried(carried) = &mut backup_meta.control {
            *carried = carried.with_record_time_of(payload);
        }
        let is_valid = match backup_meta.control {
            _ if backup_meta.kind == RecordKind::Data => backup_meta.batch.check_stored(payload).is_ok(),
            Control::Import(Import::SnapshotChunk { .. }) => payload.len() <= Import::CHUNK_BYTES,
            Control::Carried(carried) => carried.batch_bytes as usize <= payload.len(),
            _ => payload.is_empty(),
        };
        if !is_valid {
            Err(Rejection::Import("an entry's payload does not match its type"))
        } else if self.writer.is_blocked() || payload.len().max(1) > self.wal.room() {
            Err(Rejection::Busy)
        } else if self.would_fill_disks(header) {
            tidelog_types::Branch::CycleOutOfSpace.mark();
            Err(Rejection::Compaction("the disks have too little free space for the surviving records"))
        } else {
            self.replica.import(self.clock, &backup_meta, payload.len(), self.effects)
        }
    }

    /// Whether an entry belongs to a compaction cycle for which the disks have no more room.
    fn would_fill_disks(&self, header: &RecordHeader) -> bool {
        let is_checked = self.replica.is_leader() && !self.replica.log().newest_state().is_restoring();
        header.carried().filter(|_| is_checked).is_some_and(|carried| {
            let space = CycleSpace::of(self.replica, self.wal, self.cluster.catalog, self.liveness);
            header.record_bytes() as u64 > space.room(self.replica.cycle_bytes(carried.cycle.number))
        })
    }

    /// Checks a new session against the quota of its client.
    fn session_rejection(&mut self, key: SessionKey) -> Option<RequestError> {
        let access = self.cluster.catalog?.access();
        let owner = PrincipalId::of_session(key);
        // A key without an account belongs to a node or an admin.
        let limit = access.limit(owner, Quota::Sessions).filter(|_| access.has_account(owner))?;
        let reason = Quota::Sessions.exceeded_message(limit);
        let now = self.replica.leading()?.replicated_time(self.clock);
        self.replica.log().exceeds_sessions(key, now, limit).then_some(RequestError::Denied { reason })
    }

    /// Returns the error for an operation that must be rejected for a reason outside the protocol.
    fn operation_rejection(&self, operation: &Operation) -> Option<RequestError> {
        if self.id == PartitionId::CORE && !matches!(operation, Operation::ClearAlarm { .. }) {
            let reason = "the consistent core manages its own log: trimming, sealing, acquiring the writer and cursors are not \
                 allowed";
            return Some(RequestError::invalid(InvalidReason::NotPermitted, reason));
        }
        if self.replica.log().newest_state().is_deleted() {
            return None;
        }
        if self.wal.is_full() {
            let budget_delay = self
                .full_disk_budget
                .retry_after(self.clock.now)
                .filter(|_| self.uses_full_disk_budget(operation));
            if let Some(retry_after) = budget_delay.or(self.writer.is_blocked().then_some(RETRY_AFTER)) {
                return Some(RequestError::Busy { retry_after, reason: BusyReason::DiskFull });
            }
        }
        let first_offset = committed_bounds(self.replica).start;
        match *operation {
            // A snapshot has removed records above the log start, so a cursor among them would point at nothing. The
            // hold of a running backup is exempt.
            Operation::SetCursor { name, at, .. }
                if (self.replica.state().start()..first_offset).contains(&at.offset)
                    && !name.unpack().is_hold() =>
            {
                Some(RequestError::Truncated { first: first_offset })
            }
            _ => {
                // Check for a newer grant here, because the successor's token may never reach the log if a seal or a
                // quota rejects its appends.
                let fence = operation.fence()?;
                let newest = self.cluster.granted_tokens.newest(fence.resource);
                let superseded_error = (fence.token < newest).then_some(RequestError::TokenTooOld { newest });
                fencing_token_rejection(self.replica.log(), self.cluster.granted_tokens, fence)
                    .or(superseded_error)
            }
        }
    }

    /// Whether an operation is charged to the [`FullDiskBudget`] on a full disk. Seals and cursor
    /// deletions are exempt, because a partition has only one seal, and no more cursors to delete than were set. So is
    /// the end of a compaction cycle, because a full disk accepts no further cycle, and so is an offload.
    fn uses_full_disk_budget(&self, operation: &Operation) -> bool {
        match operation {
            Operation::Trim { before, .. } => {
                let bytes_from = |offset| self.replica.log().bytes_from_offset(offset);
                bytes_from(self.replica.state().start()).saturating_sub(bytes_from(before.offset))
                    < TRIM_BREAK_EVEN_BYTES
            }
            Operation::AcquireWriter { .. }
            | Operation::CloseSession { .. }
            | Operation::ClearAlarm { .. }
            | Operation::Expire(_)
            | Operation::SetCursor { .. } => true,
            Operation::Seal { .. }
            | Operation::DeleteCursor { .. }
            | Operation::Describe
            | Operation::Compact(_)
            | Operation::Offload(_)
            | Operation::BeginRecoveryEpoch(_) => false,
        }
    }

    /// Returns a committed entry at or before the one that holds `offset`, without I/O.
    fn entry_before(&self, offset: Offset) -> Index {
        let seek = Seek::Offset(offset);
        let found_index =
            self.wal.find_cached(self.id, seek).unwrap_or_else(|_| self.wal.floor(self.id, seek));
        // The WAL also returns its first entry for a record that only other replicas still have. That entry would be
        // after `offset`, so fall back to index 0.
        if found_index > self.wal.low_water(self.id) {
            found_index.min(self.replica.watermarks().high_water)
        } else {
            Index::ZERO
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::{CLOCK, ID, TestWal, follower, leader};
    use tidelog_types::Authority;

    fn with_handler(mut replica: Replica, test: impl FnOnce(OperationHandler<'_>)) {
        test(OperationHandler {
            id: ID,
            replica: &mut replica,
            writer: &WalWriter::new(),
            wal: &TestWal::default().wal,
            full_disk_budget: &mut FullDiskBudget::default(),
            cluster: ClusterView {
                tag: 0,
                catalog: None,
                granted_tokens: &Default::default(),
                bucket_access: Default::default(),
            },
            liveness: &Liveness::new(RETRY_AFTER, RETRY_AFTER, None),
            effects: &mut Effects::default(),
            clock: CLOCK,
        });
    }

    #[test]
    fn full_disk_budget_applies_to_small_trim_but_not_seal() {
        with_handler(follower(|_| {}), |handler| {
            let by = Authority::None;
            assert!(handler.uses_full_disk_budget(&Operation::Trim { before: Offset(5).into(), by }));
            assert!(!handler.uses_full_disk_budget(&Operation::Seal { by }));
        });
    }

    #[test]
    fn operation_is_not_proposed_while_too_many_rounds_wait() {
        with_handler(leader(|_, _| {}), |mut handler| {
            let seal = Operation::Seal { by: Authority::None };
            let outcome = handler.operate(seal, PrincipalId::NONE, READS_WAITING_MAX);
            assert!(matches!(outcome, WriteOutcome::Failed(RequestError::Busy { .. })), "{outcome:?}");
            assert!(handler.effects.is_empty());
            let outcome = handler.operate(seal, PrincipalId::NONE, 0);
            assert!(matches!(outcome, WriteOutcome::Admitted(AwaitedReply::Bounds)), "{outcome:?}");
            assert!(handler.replica.log().newest_state().sealed().is_some());
        });
    }
}
