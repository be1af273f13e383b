//! [`MachineDriver`]: brings entries from the WAL to the [`Applier`], and the state machine's condition to the protocol.
//!
//! The caller says which entries may be applied. A failure of the state machine goes to the shard's outbox.

use super::applier::Applier;
use super::{Context, Machine};
use crate::services::ReadFor;
use std::mem::take;
use tidelog_consensus::Replica;
use tidelog_types::Index;
use tidelog_wal::RecordRun;

/// The driver for one call. It is passed by value, so that it stays in two registers.
pub(super) struct MachineDriver<'a> {
    pub(super) replica: &'a mut Replica,
    pub(super) applier: &'a mut Applier,
}

impl MachineDriver<'_> {
    /// Gives the state machine the entries up to `limit`. Without `may_read`, it gets only cached ones.
    #[inline(never)]
    pub(super) fn feed(self, cx: &mut Context<'_>, limit: Index, may_read: bool) {
        let id = self.replica.status().partition;
        while let Some((first, last, bytes_max)) = self.applier.next_run(limit)
            && cx.applying.may_apply(id, cx.io.moment())
        {
            match cx.wal.cached(id, first, last, bytes_max) {
                Some(run) => {
                    MachineDriver { replica: self.replica, applier: self.applier }.apply_run(cx, run)
                }
                None if !may_read => break,
                None => {
                    let Some(read) = cx.reads.start(ReadFor::Apply { partition: id }) else { break };
                    self.applier.set_reading(true);
                    cx.wal.read(cx.io, read, id, first, last, bytes_max);
                }
            }
        }
    }

    pub(super) fn apply_run(self, cx: &mut Context<'_>, run: RecordRun) {
        let times = (cx.clock.now, cx.applying.end_of_run(cx.io.moment()));
        let mut results = take(&mut cx.scratch.results);
        let bytes = self.applier.apply_run((self.replica, run), times, &mut results, cx);
        cx.scratch.results = results;
        cx.applying.consume(bytes);
        self.advance(cx);
    }

    /// Takes the outcome of the state machine's last call, and passes its consequences on.
    #[inline]
    pub(super) fn advance(self, cx: &mut Context<'_>) {
        if self.applier.machine().is_some() {
            self.poll(cx);
        }
    }

    #[inline(never)]
    fn poll(self, cx: &mut Context<'_>) {
        self.applier.advance(self.replica, cx.clock.now, cx);
        let failure = self.applier.machine_mut().and_then(Machine::take_failure);
        failure.into_iter().for_each(|error| cx.outbox.fail(error));
        self.report();
    }

    /// Tells the protocol whether there is a state machine, how far it is, and whether it lacks a snapshot.
    pub(super) fn report(self) {
        if !self.replica.status().marking {
            self.replica.environment_mut().lacks_state = self.applier.lacks(self.replica);
        }
        self.replica.environment_mut().has_state_machine = self.applier.machine().is_some();
        if self.replica.log().is_damaged() {
            self.replica.note_applied(self.applier.reached());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::follower;

    #[test]
    fn the_protocol_learns_that_there_is_no_state_machine() {
        let mut replica = follower(|_| {});
        replica.environment_mut().has_state_machine = true;
        MachineDriver { replica: &mut replica, applier: &mut Applier::new(None, Index::ZERO) }.report();
        assert!(!replica.status().environment.has_state_machine);
    }
}
