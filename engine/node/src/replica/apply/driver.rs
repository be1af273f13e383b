//! [`MachineDriver`]: delivers committed entries from the WAL to the [`Applier`], and reports the state machine's
//! status to the protocol.
//!
//! The Raft protocol decides which entries may be applied. A failure of the state machine is reported to the shard
//! through its [`Outbox`].

use super::applier::{Applier, ApplierHost};
use super::budget::ApplyBudget;
use super::machine::Machine;
use super::waiters::Waiter;
use crate::model::state_machine::Results;
use crate::replica::ports::{Clients, LogReader, Outbox};
use crate::request::{RecordResults, RequestError};
use crate::services::ReadPurpose;
use std::mem::take;
use std::time::Duration;
use tidelog_consensus::Replica;
use tidelog_types::{Index, Monotonic, Position};
use tidelog_wal::RecordRange;

/// The state of a replica's reads, as far as it affects when entries are applied.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadState {
    /// Whether a disk read may begin. Otherwise the state machine gets only cached entries.
    pub(crate) may_read_disk: bool,
    /// Whether clients wait for this replica to advance.
    pub(crate) has_parked_reads: bool,
}

/// Connects the applier to the protocol for one call.
pub(crate) struct MachineDriver<'a> {
    pub(crate) replica: &'a mut Replica,
    pub(crate) applier: &'a mut Applier,
}

impl MachineDriver<'_> {
    /// Applies committed entries as far as the shard's apply budget allows, and acknowledges the requests that waited
    /// for them.
    #[inline]
    pub(crate) fn apply_committed(&mut self, ports: &mut ApplyPorts<'_>, reads: ReadState) {
        self.advance(ports);
        let applied = self.applier.processed_to();
        let limit = self.replica.durability().applicable_after(applied);
        let limit = if self.may_apply_ahead(ports) {
            self.replica.durability().committed_after(applied)
        } else {
            limit
        };
        match self.applier.machine() {
            Some(_) => self.apply_up_to(ports, limit, reads),
            None if self.replica.log().is_corrupt() => self.skip_corrupt_entries(),
            None => self.applier.record_applicable(limit),
        }
        if self.applier.has_committed_waiters() {
            self.applier.acknowledge_unapplied(self.replica, ports);
        }
    }

    /// Whether committed entries are applied before they are durable here. Only a leader does that, because clients
    /// wait for it, and only while a write to its disk is overdue.
    #[inline]
    fn may_apply_ahead(&self, ports: &ApplyPorts<'_>) -> bool {
        ports.log.wal().is_overdue()
            && self.replica.is_leader()
            && !self.applier.machine().is_some_and(|machine| machine.must_await_log(ports.now))
    }

    fn apply_up_to(&mut self, ports: &mut ApplyPorts<'_>, limit: Index, reads: ReadState) {
        let is_awaited = self.replica.is_leader() || reads.has_parked_reads;
        let can_wait = !is_awaited && self.applier.next_range(limit).is_some();
        if self.applier.pacer().is_some_and(|pacer| pacer.holds(ports.now, can_wait)) {
            return;
        }
        let id = self.replica.partition();
        while let Some((first, last, bytes_max)) = self.applier.next_range(limit)
            && ports.budget.may_apply(id, ports.precise_now())
        {
            if let Some(range) = ports.log.wal().cached(id, first, last, bytes_max) {
                if let Some(pacer) = self.applier.pacer() {
                    pacer.record_batch(ports.now, range.last == limit);
                }
                self.apply_range(ports, range);
            } else if reads.may_read_disk
                && ports.log.read(ReadPurpose::Apply { partition: id }, (first, last), bytes_max)
            {
                self.applier.set_reading(true);
            } else {
                break;
            }
        }
    }

    /// Handles a completed disk read. `range` is `None` if the read failed, in which case a later call retries it.
    pub(crate) fn on_read(&mut self, ports: &mut ApplyPorts<'_>, range: Option<RecordRange>) {
        self.applier.set_reading(false);
        if let Some(range) = range.filter(|range| self.applier.is_next_range(range)) {
            self.apply_range(ports, range);
        }
    }

    fn apply_range(&mut self, ports: &mut ApplyPorts<'_>, range: RecordRange) {
        let now_and_deadline = (ports.now, ports.budget.range_deadline(ports.precise_now()));
        let mut results = take(ports.results);
        let applied_bytes =
            self.applier.apply_range((self.replica, range), now_and_deadline, &mut results, ports);
        *ports.results = results;
        ports.budget.consume(applied_bytes);
        self.advance(ports);
    }

    /// Advances the applied index past corrupt entries. Without a state machine, nothing needs the bytes of a committed
    /// entry whose effect is known, so such an entry does not hold back the low-water mark.
    fn skip_corrupt_entries(&mut self) {
        let last_usable_index =
            self.replica.log().first_unusable().map_or(self.replica.watermarks().high_water, Index::prev);
        let applied = self.applier.processed_to().max(last_usable_index);
        self.applier.record_applicable(self.replica.durability().applicable_after(applied));
    }

    /// Collects the outcome of the state machine's last call, and propagates its consequences.
    #[inline]
    pub(crate) fn advance(&mut self, ports: &mut ApplyPorts<'_>) {
        if self.applier.machine().is_some() {
            self.applier.advance(self.replica, ports.now, ports);
            let failure = self.applier.machine_mut().and_then(Machine::take_failure);
            failure.into_iter().for_each(|error| ports.outbox.fail(error));
            self.report_status();
        }
    }

    /// Handles a snapshot point that replaces the entries up to `covered_index` without a snapshot. A state machine
    /// that has not applied these entries then needs the snapshot of a peer. `Replicas::poll_touched` notices that,
    /// and the housekeeping starts the fetch (`snapshot/fetch.rs`).
    pub(crate) fn on_entries_skipped(&mut self, covered_index: Index) {
        self.applier.skip_to(covered_index);
        self.replica.environment_mut().missing_state = self.applier.needs_peer_snapshot(self.replica);
    }

    /// Reports to the protocol whether there is a state machine, how far it has applied, and whether it needs a peer's
    /// snapshot.
    pub(crate) fn report_status(&mut self) {
        if !self.replica.status().snapshot_mark_pending {
            self.replica.environment_mut().missing_state = self.applier.needs_peer_snapshot(self.replica);
        }
        self.replica.environment_mut().has_state_machine = self.applier.machine().is_some();
        if self.replica.log().is_corrupt() {
            self.replica.durability_mut().record_applied(self.applier.applied_or_floor());
        }
    }
}

/// What the shard lends to the driver: entries to read, time to apply them, and the clients to acknowledge.
pub(crate) struct ApplyPorts<'a> {
    pub(crate) now: Monotonic,
    pub(crate) log: LogReader<'a>,
    pub(crate) clients: Clients<'a>,
    pub(crate) budget: &'a mut ApplyBudget,
    /// The buffer for the results of an entry that is applied on the shard.
    pub(crate) results: &'a mut Results,
    pub(crate) outbox: &'a mut Outbox,
}

impl ApplierHost for ApplyPorts<'_> {
    fn precise_now(&self) -> Monotonic {
        self.log.precise_now()
    }

    #[inline(always)] // the callers know whether there is a result
    fn acknowledge(&mut self, position: Position, waiter: Waiter, results: RecordResults) {
        self.clients.record_ack(self.now, self.log.wal().last_write_duration(), &waiter.reply_to);
        waiter.acknowledge(position, results, &mut self.clients);
    }

    fn respond_unknown(&mut self, waiter: Waiter) {
        self.clients.respond(waiter.reply_to, Err(RequestError::Unknown));
    }

    fn record_apply_time(&mut self, time: Duration) {
        self.outbox.metrics.apply_us.add_time(time);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::apply::waiters::AwaitedEntry;
    use crate::replica::testing::{CLIENT, CLOCK, TestClients, TestWal, follower, header};
    use crate::request::Reply;

    #[test]
    fn protocol_learns_that_there_is_no_state_machine() {
        let mut replica = follower(|_| {});
        replica.environment_mut().has_state_machine = true;
        MachineDriver { replica: &mut replica, applier: &mut Applier::new(None, Index::ZERO) }
            .report_status();
        assert!(!replica.environment().has_state_machine);
    }

    #[test]
    fn append_without_state_machine_is_acknowledged_once_committed() {
        let mut replica = follower(|_| {});
        let mut applier = Applier::new(None, Index::ZERO);
        for index in [10, 11] {
            let awaited = AwaitedEntry::Append(header(index).offsets());
            applier.await_new(header(index).position(), Waiter::new(CLIENT, awaited, CLOCK.now));
        }
        applier.on_committed(Index(10));
        let mut wal = TestWal::default();
        let mut clients = TestClients::default();
        let reads = ReadState { may_read_disk: true, has_parked_reads: false };
        let ports = &mut ApplyPorts {
            now: CLOCK.now,
            log: wal.reader(),
            clients: clients.port(),
            budget: &mut Default::default(),
            results: &mut Default::default(),
            outbox: &mut Default::default(),
        };
        MachineDriver { replica: &mut replica, applier: &mut applier }.apply_committed(ports, reads);
        assert!(
            matches!(clients.responses(), [Ok(Reply::Appended { position, .. })] if position.index == Index(10))
        );
        assert_eq!(applier.waiting_count(), 1);
    }
}
