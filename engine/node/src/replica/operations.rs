//! [`OperationRules`]: the checks and answers of sessions and operations that the protocol does not know.
//!
//! They concern quotas, fencing tokens and a full disk. Nothing here proposes an entry or sends an answer.

use super::log_writer::LogWriter;
use super::read_queue::AwaitedReply;
use super::writes::refusal_of_grant;
use super::{Context, extent};
use crate::mailbox::inbox::RETRY_AFTER;
use crate::request::{
    BusyReason, Cursor, Description, InvalidReason, Operation, Reply, RequestError, Response,
};
use std::time::Duration;
use tidelog_consensus::Replica;
use tidelog_metadata::Quota;
use tidelog_types::{Clock, Index, Offset, PartitionId, PrincipalId, SessionKey};
use tidelog_wal::Seek;

/// A trim that releases this many bytes frees more than its entry takes from the reserve of a full disk.
const TRIM_PAYS_FROM: u64 = 64 << 10;

/// The rules for one replica. They change only its agreed time.
pub(super) struct OperationRules<'a> {
    id: PartitionId,
    replica: &'a mut Replica,
}

impl<'a> OperationRules<'a> {
    pub(super) fn of(replica: &'a mut Replica) -> Self {
        OperationRules { id: replica.status().partition, replica }
    }

    /// Checks a new session against the quota of its client.
    pub(super) fn refusal_of_session(&mut self, cx: &Context<'_>, key: SessionKey) -> Option<RequestError> {
        let (access, owner) = (cx.catalog?.access(), PrincipalId::of_session(key));
        // Without an account, the key is a node's or an admin's.
        let limit = access.limit(owner, Quota::Sessions).filter(|_| access.knows(owner))?;
        let why = Quota::Sessions.reached(limit);
        let now = self.replica.agreed_time(cx.clock)?;
        self.replica.log().exceeds_sessions(key, now, limit).then_some(RequestError::Denied { why })
    }

    /// Returns the refusal of a change for reasons that the protocol does not know.
    pub(super) fn refusal_of(
        &self,
        cx: &Context<'_>,
        writer: &LogWriter,
        operation: &Operation,
    ) -> Option<RequestError> {
        if self.id == PartitionId::CORE {
            let why = "the consistent core manages its own log: it takes no trim, seal, take-over or cursor";
            return Some(RequestError::invalid(InvalidReason::NotPermitted, why));
        }
        if self.replica.log().newest_state().is_deleted() {
            return None;
        }
        if cx.wal.is_full() {
            let pause = cx.ration.wait(cx.clock.now).filter(|_| self.is_rationed(operation));
            if let Some(retry_after) = pause.or(writer.is_blocked().then_some(RETRY_AFTER)) {
                return Some(RequestError::Busy { retry_after, reason: BusyReason::DiskFull });
            }
        }
        let first = extent::bounds(self.replica).start;
        match *operation {
            // A snapshot has removed records above the log start.
            Operation::SetCursor { name, at, .. }
                if (self.replica.state().start()..first).contains(&at.offset) && !name.unpack().is_hold() =>
            {
                Some(RequestError::Truncated { first })
            }
            _ => {
                // The successor's token may never reach the log: a seal or a quota refuses its appends.
                let fence = operation.fence()?;
                let newest = cx.granted.newest(fence.resource);
                let has_successor = (fence.token < newest).then_some(RequestError::TokenTooOld { newest });
                refusal_of_grant(self.replica.log(), cx.granted, fence).or(has_successor)
            }
        }
    }

    /// Whether an operation counts against the [`crate::services::FullDiskBudget`] of a full disk. A partition has one seal, and no more cursors
    /// to delete than were set.
    pub(super) fn is_rationed(&self, operation: &Operation) -> bool {
        match operation {
            Operation::Trim { before, .. } => {
                let from = |offset| self.replica.log().bytes_from_offset(offset);
                from(self.replica.state().start()).saturating_sub(from(before.offset)) < TRIM_PAYS_FROM
            }
            Operation::TakeOver { .. } | Operation::CloseSession { .. } | Operation::SetCursor { .. } => true,
            Operation::Seal { .. }
            | Operation::DeleteCursor { .. }
            | Operation::Describe
            | Operation::BeginEra(_) => false,
        }
    }

    /// Returns a committed entry at or before the one that holds `offset`, without I/O.
    pub(super) fn entry_before(&self, cx: &Context<'_>, offset: Offset) -> Index {
        let seek = Seek::Offset(offset);
        let found = cx.wal.find_cached(self.id, seek).unwrap_or_else(|_| cx.wal.floor(self.id, seek));
        // The WAL names its first entry also for a record that only other replicas still have.
        if found > cx.wal.low_water(self.id) {
            found.min(self.replica.marks().high_water)
        } else {
            Index::ZERO
        }
    }

    /// Returns the answer to an operation whose entry is committed.
    pub(super) fn outcome_of(&mut self, clock: Clock, awaited: AwaitedReply) -> Response {
        let now = self.replica.agreed_time(clock).unwrap_or(self.replica.log().newest_timestamp());
        let (log, state) = (self.replica.log(), self.replica.state());
        match awaited {
            AwaitedReply::Bounds => Ok(Reply::Bounds(extent::bounds(self.replica))),
            AwaitedReply::TakeOver(taken) => Ok(Reply::TakenOver(taken)),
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
                    bounds: extent::bounds(self.replica),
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
    fn a_full_disk_rations_a_small_trim_but_no_seal() {
        let (mut replica, by) = (follower(|_| {}), Authority::None);
        let rules = OperationRules::of(&mut replica);
        assert!(rules.is_rationed(&Operation::Trim { before: Offset(5).into(), by }));
        assert!(!rules.is_rationed(&Operation::Seal { by }));
    }
}
