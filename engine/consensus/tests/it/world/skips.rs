//! Rehearses a recovery that skips committed entries whose effects are unknown, on a copy of one node's disk.
//!
//! Such a recovery deliberately breaks the rule that the state follows from the committed entries, on which the other
//! checkers rely. So it runs outside the cluster, and is checked against the precautions that
//! `docs/internals/design/corruption.md` promises.

use super::disk::{Disk, DiskOp, StoredEntry};
use super::{ELECTION_TIMEOUT, World};
use tidelog_consensus::{Admitted, Config, Effects, LogOpKind, Proposal, Replica};
use tidelog_types::{BatchHead, Clock, Control, EntryMeta, Index, NodeId, ProducerSequence, SessionRef};

/// A replica without peers, whose writes become durable at once.
struct Survivor {
    replica: Replica,
    disk: Disk,
    clock: Clock,
}

impl Survivor {
    /// Starts a replica from a copy of `disk`, in which the entries `corrupt` are corrupt.
    fn start(config: &Config, disk: &Disk, corrupt: &[u64], clock: Clock) -> Survivor {
        let mut disk = disk.clone();
        disk.crash(0, &mut |_| {});
        corrupt.iter().for_each(|index| _ = disk.corrupt_entry(Index(*index)));
        let mut replica = Replica::new(config.clone(), disk.restored(false), clock);
        replica.set_expects_settings(true);
        Survivor { replica, disk, clock }
    }

    /// Passes an input to the replica, and completes all writes that follow from it.
    fn input<T>(&mut self, handle_input: impl FnOnce(&mut Replica, Clock, &mut Effects) -> T) -> T {
        let mut effects = Effects::default();
        let result = handle_input(&mut self.replica, self.clock, &mut effects);
        while !effects.log_ops.is_empty() {
            for op in effects.log_ops.drain(..) {
                let disk_op = match op.kind {
                    LogOpKind::HardState { generation, vote } => DiskOp::HardState(generation, vote),
                    LogOpKind::AppendControl(meta) => DiskOp::Append(vec![StoredEntry::new(*meta, "")]),
                    LogOpKind::AppendConfiguration { entry, payload } => {
                        DiskOp::Append(vec![StoredEntry { change: payload, ..StoredEntry::new(*entry, "") }])
                    }
                    other => {
                        panic!("a recovery that skips entries retains its whole log, but writes {other:?}")
                    }
                };
                self.disk.submit(op.ticket, disk_op);
                self.disk.make_durable();
            }
            self.replica.on_durable(self.clock, self.disk.durable_ticket, &mut effects);
        }
        result
    }

    /// Takes the operator's steps. Returns false if the recovery would skip nothing, or if the replica rejects it.
    fn recover(&mut self) -> bool {
        if self.replica.durability().recoverable_end(self.replica.environment()).is_some() {
            return false;
        }
        self.clock.now = self.clock.now.after(ELECTION_TIMEOUT * 16);
        let node = self.replica.member().node;
        let end = self.replica.log().last();
        let prepared = self.replica.generation().plus_recovery_epochs(2);
        _ = self.input(|replica, clock, effects| replica.prepare_recovery(clock, prepared, node, effects));
        _ = self.input(|replica, clock, effects| {
            replica.recover_as_sole_voter(clock, end, prepared, &[], effects)
        });
        self.replica.is_leader()
    }

    fn is_unknown(&self, index: Index) -> bool {
        self.replica.log().unknown_from(index) == Some(index)
    }

    /// Whether the log has an entry that records the skip of the entry `index`.
    fn has_skipped(&self, index: Index) -> bool {
        let mut contents = self.disk.log().iter().map(|entry| entry.meta.control);
        contents.any(
            |control| matches!(control, Control::Skip { first, last } if (first..=last).contains(&index)),
        )
    }
}

/// Returns the retry of the append that created `entry`, if that was idempotent.
fn retry_of(entry: &EntryMeta) -> Option<Proposal> {
    let &EntryMeta { batch, fence, record_bytes, payload_crc, .. } = entry;
    let mut request: SessionRef = entry.session?;
    if batch.format == BatchHead::KAFKA {
        request.sequence =
            ProducerSequence { first: entry.producer_sequence, may_start_session: true }.into();
    }
    Some(Proposal::Append {
        batch,
        session: Some(request),
        fence,
        expected_end: None,
        record_bytes,
        payload_crc,
    })
}

impl World {
    /// Corrupts the entries `corrupt` in a copy of the disk of node `id`, and recovers that copy by skipping them. The
    /// copy then restarts, and finds the entries `corrupt_later` corrupt too. Returns false if nothing was skipped.
    pub fn rehearse_skip(&self, id: u64, corrupt: &[u64], corrupt_later: &[u64]) -> bool {
        let event = &self.event;
        let config = Config {
            node: NodeId(id),
            configuration: self.initial_configuration.clone(),
            election_timeout: ELECTION_TIMEOUT,
            ..crate::fixtures::config()
        };
        let original = &self.node(id).disk;
        let mut survivor = Survivor::start(&config, original, corrupt, self.clock(id));
        if !survivor.recover() {
            return false;
        }
        let end = original.durable.last().map(|entry| entry.meta.offsets().end);
        assert!(survivor.replica.log().next_offset() >= end, "invariant 40, {event}: a skip reuses offsets");
        let state = survivor.replica.log().newest_state();
        let protects_records = state.cursors(Default::default()).any(|cursor| cursor.offset <= state.start());
        assert!(protects_records, "invariant 42, {event}: a skip leaves the records without a cursor");
        for retry in original.durable.iter().filter_map(|entry| retry_of(&entry.meta)) {
            let result = survivor.replica.propose(survivor.clock, retry, &mut Effects::default());
            assert!(
                !matches!(result, Ok(Admitted::New(_))),
                "invariant 12, {event}: a skip repeats {retry:?}"
            );
        }
        // An entry that is unknown without the recovery stays unknown, unless the operator has accepted its loss.
        let unrecovered =
            Survivor::start(&config, original, &[corrupt, corrupt_later].concat(), survivor.clock);
        let restarted = Survivor::start(&config, &survivor.disk, corrupt_later, survivor.clock);
        for index in corrupt_later.iter().copied().map(Index).filter(|index| unrecovered.is_unknown(*index)) {
            assert!(
                restarted.is_unknown(index) || survivor.has_skipped(index),
                "{event}: a restart skips the entry {index}, which no recovery has skipped"
            );
        }
        true
    }
}
