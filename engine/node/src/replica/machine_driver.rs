//! [`MachineDriver`]: delivers entries from the WAL to the [`Applier`], and reports the state machine's status to the
//! protocol.
//!
//! The caller decides which entries may be applied. A failure of the state machine goes to the shard's outbox.

use super::applier::Applier;
use super::{Context, Machine};
use crate::services::ReadPurpose;
use std::mem::take;
use tidelog_consensus::Replica;
use tidelog_types::Index;
use tidelog_wal::RecordRange;

/// The driver for one call. It is passed by value, so that it stays in two registers.
pub(super) struct MachineDriver<'a> {
    pub(super) replica: &'a mut Replica,
    pub(super) applier: &'a mut Applier,
}

impl MachineDriver<'_> {
    /// Passes the entries up to `limit` to the state machine. Unless `may_read` is set, it gets only cached entries.
    pub(super) fn apply_up_to(self, cx: &mut Context<'_>, limit: Index, may_read: bool) {
        let id = self.replica.status().partition;
        while let Some((first, last, bytes_max)) = self.applier.next_range(limit)
            && cx.apply_budget.may_apply(id, cx.io.precise_now())
        {
            match cx.wal.cached(id, first, last, bytes_max) {
                Some(range) => {
                    MachineDriver { replica: self.replica, applier: self.applier }.apply_range(cx, range)
                }
                None if !may_read => break,
                None => {
                    let Some(read) = cx.reads.start(ReadPurpose::Apply { partition: id }) else { break };
                    self.applier.set_reading(true);
                    cx.wal.read(cx.io, read, id, first, last, bytes_max);
                }
            }
        }
    }

    pub(super) fn apply_range(self, cx: &mut Context<'_>, range: RecordRange) {
        let times = (cx.clock.now, cx.apply_budget.range_deadline(cx.io.precise_now()));
        let mut results = take(&mut cx.scratch.results);
        let bytes = self.applier.apply_range((self.replica, range), times, &mut results, cx);
        cx.scratch.results = results;
        cx.apply_budget.consume(bytes);
        self.advance(cx);
    }

    /// Collects the outcome of the state machine's last call, and propagates its consequences.
    #[inline]
    pub(super) fn advance(self, cx: &mut Context<'_>) {
        if self.applier.machine().is_some() {
            self.poll(cx);
        }
    }

    fn poll(self, cx: &mut Context<'_>) {
        self.applier.advance(self.replica, cx.clock.now, cx);
        let failure = self.applier.machine_mut().and_then(Machine::take_failure);
        failure.into_iter().for_each(|error| cx.outbox.fail(error));
        self.report_status();
    }

    /// Reports to the protocol whether there is a state machine, how far it has applied, and whether it needs a peer's
    /// snapshot.
    pub(super) fn report_status(self) {
        if !self.replica.status().snapshot_mark_pending {
            self.replica.environment_mut().missing_state = self.applier.needs_peer_snapshot(self.replica);
        }
        self.replica.environment_mut().has_state_machine = self.applier.machine().is_some();
        if self.replica.log().is_corrupt() {
            self.replica.record_applied(self.applier.applied_or_floor());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::follower;

    #[test]
    fn protocol_learns_that_there_is_no_state_machine() {
        let mut replica = follower(|_| {});
        replica.environment_mut().has_state_machine = true;
        MachineDriver { replica: &mut replica, applier: &mut Applier::new(None, Index::ZERO) }
            .report_status();
        assert!(!replica.status().environment.has_state_machine);
    }
}
