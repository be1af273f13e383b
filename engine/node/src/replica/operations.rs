//! [`OperationRules`]: the validation of sessions and operations (such as trim, seal and cursor changes) that is
//! outside the protocol, and the responses to operations.
//!
//! The checks concern quotas, fencing tokens and a full disk. Nothing here proposes an entry or sends a response.

use super::log_writer::LogWriter;
use super::read_queue::AwaitedReply;
use super::writes::fencing_token_rejection;
use super::{Context, read_bounds};
use crate::mailbox::inbox::RETRY_AFTER;
use crate::request::{
    BusyReason, Cursor, Description, InvalidReason, Operation, Reply, RequestError, Response,
};
use std::time::Duration;
use tidelog_consensus::Replica;
use tidelog_metadata::Quota;
use tidelog_types::{Clock, Index, Offset, PartitionId, PrincipalId, SessionKey};
use tidelog_wal::Seek;

/// A trim that releases at least this many bytes frees more space than its entry takes from the reserve of a full disk.
const TRIM_BREAK_EVEN_BYTES: u64 = 64 << 10;

/// The rules for one replica. They change nothing in it except its replicated time.
pub(super) struct OperationRules<'a> {
    id: PartitionId,
    replica: &'a mut Replica,
}

impl<'a> OperationRules<'a> {
    pub(super) fn of(replica: &'a mut Replica) -> Self {
        OperationRules { id: replica.status().partition, replica }
    }

    /// Checks a new session against the quota of its client.
    pub(super) fn session_rejection(&mut self, cx: &Context<'_>, key: SessionKey) -> Option<RequestError> {
        let (access, owner) = (cx.catalog?.access(), PrincipalId::of_session(key));
        // A key without an account belongs to a node or an admin.
        let limit = access.limit(owner, Quota::Sessions).filter(|_| access.has_account(owner))?;
        let reason = Quota::Sessions.exceeded_message(limit);
        let now = self.replica.replicated_time(cx.clock)?;
        self.replica.log().exceeds_sessions(key, now, limit).then_some(RequestError::Denied { reason })
    }

    /// Returns the error for an operation that must be rejected for a reason outside the protocol.
    pub(super) fn operation_rejection(
        &self,
        cx: &Context<'_>,
        writer: &LogWriter,
        operation: &Operation,
    ) -> Option<RequestError> {
        if self.id == PartitionId::CORE {
            let reason =
                "the consistent core manages its own log: it takes no trim, seal, take-over or cursor";
            return Some(RequestError::invalid(InvalidReason::NotPermitted, reason));
        }
        if self.replica.log().newest_state().is_deleted() {
            return None;
        }
        if cx.wal.is_full() {
            let budget_delay = cx
                .full_disk_budget
                .retry_after(cx.clock.now)
                .filter(|_| self.uses_full_disk_budget(operation));
            if let Some(retry_after) = budget_delay.or(writer.is_blocked().then_some(RETRY_AFTER)) {
                return Some(RequestError::Busy { retry_after, reason: BusyReason::DiskFull });
            }
        }
        let first = read_bounds::bounds(self.replica).start;
        match *operation {
            // A snapshot has removed records above the log start.
            Operation::SetCursor { name, at, .. }
                if (self.replica.state().start()..first).contains(&at.offset) && !name.unpack().is_hold() =>
            {
                Some(RequestError::Truncated { first })
            }
            _ => {
                // Check for a newer grant here, because the successor's token may never reach the log if a seal or a
                // quota rejects its appends.
                let fence = operation.fence()?;
                let newest = cx.granted_tokens.newest(fence.resource);
                let has_successor = (fence.token < newest).then_some(RequestError::TokenTooOld { newest });
                fencing_token_rejection(self.replica.log(), cx.granted_tokens, fence).or(has_successor)
            }
        }
    }

    /// Whether an operation is charged to the [`crate::services::FullDiskBudget`] on a full disk. Seals and cursor
    /// deletions are exempt, because a partition has only one seal, and no more cursors to delete than were set.
    pub(super) fn uses_full_disk_budget(&self, operation: &Operation) -> bool {
        match operation {
            Operation::Trim { before, .. } => {
                let bytes_from = |offset| self.replica.log().bytes_from_offset(offset);
                bytes_from(self.replica.state().start()).saturating_sub(bytes_from(before.offset))
                    < TRIM_BREAK_EVEN_BYTES
            }
            Operation::AcquireWriter { .. }
            | Operation::CloseSession { .. }
            | Operation::SetCursor { .. } => true,
            Operation::Seal { .. }
            | Operation::DeleteCursor { .. }
            | Operation::Describe
            | Operation::BeginRecoveryEpoch(_) => false,
        }
    }

    /// Returns a committed entry at or before the one that holds `offset`, without I/O.
    pub(super) fn entry_before(&self, cx: &Context<'_>, offset: Offset) -> Index {
        let seek = Seek::Offset(offset);
        let found = cx.wal.find_cached(self.id, seek).unwrap_or_else(|_| cx.wal.floor(self.id, seek));
        // The WAL also returns its first entry for a record that only other replicas still have.
        if found > cx.wal.low_water(self.id) {
            found.min(self.replica.watermarks().high_water)
        } else {
            Index::ZERO
        }
    }

    /// Returns the response to an operation whose entry is committed.
    pub(super) fn response_for(&mut self, clock: Clock, awaited: AwaitedReply) -> Response {
        let now = self.replica.replicated_time(clock).unwrap_or(self.replica.log().newest_timestamp());
        let (log, state) = (self.replica.log(), self.replica.state());
        match awaited {
            AwaitedReply::Bounds => Ok(Reply::Bounds(read_bounds::bounds(self.replica))),
            AwaitedReply::WriterAcquired(acquired) => Ok(Reply::WriterAcquired(acquired)),
            AwaitedReply::Description if state.is_deleted() => Err(RequestError::LogDeleted),
            AwaitedReply::Description => {
                let cursors = state.cursors(now).map(|cursor| Cursor {
                    name: cursor.name,
                    offset: cursor.offset,
                    bytes: log.record_bytes_from(cursor.offset),
                    expires_in: cursor.expires.map(|at| Duration::from_millis(at.0.saturating_sub(now.0))),
                });
                Ok(Reply::Described(Box::new(Description {
                    leader: self.replica.member().node,
                    bounds: read_bounds::bounds(self.replica),
                    bytes: log.record_bytes_from(state.start()),
                    settings: state.settings(),
                    settings_version: state.settings_version().unwrap_or(0),
                    writer_token: state.writer(),
                    cursors: cursors.collect(),
                })))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::follower;
    use tidelog_types::Authority;

    #[test]
    fn full_disk_budget_applies_to_small_trim_but_not_seal() {
        let (mut replica, authority) = (follower(|_| {}), Authority::None);
        let rules = OperationRules::of(&mut replica);
        assert!(rules.uses_full_disk_budget(&Operation::Trim { before: Offset(5).into(), by: authority }));
        assert!(!rules.uses_full_disk_budget(&Operation::Seal { by: authority }));
    }
}
