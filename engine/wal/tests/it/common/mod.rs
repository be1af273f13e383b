//! A test harness that runs a WAL on the simulated disk, and compares it with a model of what was appended and
//! acknowledged.
//!
//! One WAL holds the Raft logs of many partitions. The harness deals with these concepts:
//! - The WAL reports the ticket of a write when that write is durable.
//! - The *catalog mark* records how far the shard has followed the cluster's list of logs. The WAL only stores it.
//! - A lost entry keeps its position in the log, but its bytes are corrupt or suspect.
//! - The *offline verifier* (`inspect::verify`) predicts the result of recovery without changing any file.

#![allow(unreachable_pub)]

mod model;
mod random;
mod reading;
mod recovery_checks;
mod replay_recorder;
pub mod scripts;
mod synthetic;

pub use model::{ModelOp, PartitionState, State, describe, retained};
pub use reading::{batches, checkpoints, segments, summaries};
pub use recovery_checks::check_recovery;
pub use replay_recorder::ReplayRecorder;
pub use synthetic::SyntheticHarness;

use bytes::Bytes;
use model::apply;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_io::{Completion, Io, Wait};
use tidelog_sim::{CrashPoint, SimIo, World};
use tidelog_types::{
    BatchHead, EntryMeta, Generation, Incarnation, Index, Monotonic, NodeId, Offset, PartitionId, Position,
    RecordHeader, RecordKind, ReplicatedMs, ShardId, Ticket,
};
use tidelog_wal::inspect::{self, InspectOptions};
use tidelog_wal::{Busy, OpenError, Options, RecordRange, RecoveryReport, Wal, WalError, WalEvent};

/// The id of the only simulated node.
pub const NODE: u64 = 1;
pub const DIR: &str = "/data/wal";
/// The identity of the data directory. The WAL rejects the files of any other directory.
pub const INCARNATION: u64 = 0x5eed;
/// The value in each record header that identifies the cluster.
const CLUSTER_TAG: u32 = 77;
/// The moments at which power can fail, relative to a disk operation.
pub const CRASH_POINTS: [CrashPoint; 3] = [CrashPoint::Before, CrashPoint::Inside, CrashPoint::After];

/// One of the WAL's methods that append a peer's records.
pub type AppendRecordsFn = fn(&mut Wal, Ticket, PartitionId, &Bytes, &[EntryMeta]) -> Result<(), Busy>;

/// Options with small segments and batches, so that the WAL often rolls to a new segment, fills a batch, or has no
/// spare ready.
pub fn tiny_options() -> Options {
    Options {
        segment_bytes: 192 << 10,
        batch_bytes_max: 64 << 10,
        spares: 1,
        surplus_retained_for: std::time::Duration::from_secs(2),
        cache_bytes_max: 48 << 10,
        cluster_tag: CLUSTER_TAG,
        checkpoint_every: 96 << 10,
        ..Options::new(DIR, NodeId(NODE), ShardId(0), Incarnation(INCARNATION))
    }
}

/// Like `tiny_options`, but new segments are only allocated and not zero-filled.
pub fn allocating_options() -> Options {
    Options { allocate_from: 0, ..tiny_options() }
}

/// Like `tiny_options`, but without checkpoints, so that recovery reads the entire WAL.
pub fn no_checkpoint_options() -> Options {
    Options { checkpoint_every: 1 << 50, ..tiny_options() }
}

/// The first offset and the timestamp that the harnesses give the entry at `position`. Each entry has three records,
/// and shares its timestamp with a neighbouring entry.
pub fn offset_and_time(position: Position) -> (Offset, ReplicatedMs) {
    let index = position.index.0;
    let generation_start = position.generation.0 * 1000;
    (Offset(generation_start + index * 3), ReplicatedMs(generation_start + index / 2))
}

/// The seeds to run, from 1 on: `count` times the value of `TIDELOG_TEST_ROUNDS`, or a quarter of `count` in an
/// ordinary test run, where that variable is not set.
pub fn seeds(count: u64) -> std::ops::RangeInclusive<u64> {
    let rounds = std::env::var("TIDELOG_TEST_ROUNDS").ok().and_then(|n| n.parse().ok());
    1..=rounds.map_or(count.div_ceil(4), |rounds: u64| count * rounds)
}

/// Trying all crash points or all flipped bytes takes many minutes, so such a test divides its cases into this many
/// slices and runs only one. The script `tools/xtask/scripts/long`, which runs the other slices, has the same number.
pub const SLICES: usize = 101;

/// The number of the slice to run: `TIDELOG_TEST_SLICE`, or the first slice by default.
pub fn slice() -> usize {
    std::env::var("TIDELOG_TEST_SLICE")
        .map_or(0, |n| n.parse::<usize>().expect("TIDELOG_TEST_SLICE is a number") % SLICES)
}

/// Prints the seed if the test panics.
pub struct SeedGuard(pub u64);

impl Drop for SeedGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("seed {}", self.0);
        }
    }
}

/// Checks invariant 23: the offline verifier's report on a directory agrees with what recovery does with it.
fn assert_verifier_agrees(
    verifier_result: Result<inspect::Report, OpenError>,
    open_result: &Result<(Wal, RecoveryReport, Vec<Completion>), OpenError>,
    replayed: &ReplayRecorder,
) {
    match (open_result, verifier_result) {
        // The verifier cannot predict a disk error or a power loss.
        (Err(OpenError::Io(_) | OpenError::NoSpace { .. }), _) => {}
        (Err(error), Ok(verifier_report)) => assert!(
            verifier_report.open_error.is_some() && verifier_report.is_corrupt()
                || matches!(error, OpenError::WalMissing { .. } | OpenError::Foreign { .. }),
            "invariant 23: {error}; the verifier does not report it: {verifier_report:?}"
        ),
        (Err(_), Err(_)) => {}
        (Ok((_, report, _)), Err(error)) => {
            assert!(
                report.fresh && matches!(error, OpenError::Io(_)),
                "invariant 23: recovery succeeds, but the verifier reports {error}"
            );
        }
        (Ok((_, report, _)), Ok(verifier_report)) => {
            assert!(
                verifier_report.open_error.is_none(),
                "invariant 23: recovery succeeds, but the verifier reports {:?}",
                verifier_report.open_error
            );
            // Each recovery begins a new WAL epoch, whose number is above that of the last completed recovery.
            assert_eq!(
                verifier_report.epoch + 1,
                report.epoch.min(verifier_report.epoch + 1),
                "invariant 23: the new WAL epoch is above the one that the verifier reports"
            );
            let lost_in_replay = replayed
                .lost
                .iter()
                .filter(|((partition, index), _)| *index >= replayed.state[partition].low_water)
                .count() as u64;
            assert!(
                verifier_report.lost + verifier_report.suspect >= lost_in_replay,
                "invariant 23: {lost_in_replay} entries are lost; the verifier reports {} lost and {} suspect: {verifier_report:?}",
                verifier_report.lost,
                verifier_report.suspect
            );
            // The verifier also reads the part of the WAL before the checkpoint, which recovery skips.
            let lost_before_checkpoint = verifier_report.lost + verifier_report.suspect - lost_in_replay;
            assert!(
                lost_before_checkpoint == 0 || verifier_report.checkpoint.is_some(),
                "invariant 23: {lost_in_replay} entries are lost; the verifier reports {} lost and {} suspect: {verifier_report:?}",
                verifier_report.lost,
                verifier_report.suspect
            );
            for (partition, partition_end) in &verifier_report.partitions {
                let state = replayed.state.get(&partition.0).cloned().unwrap_or_default();
                assert_eq!(
                    partition_end.last,
                    state.last(),
                    "invariant 23: the end of partition {partition}"
                );
                let hard_state = (partition_end.generation.0, partition_end.vote.map_or(0, |node| node.0));
                assert_eq!(hard_state, state.hard_state, "invariant 23: hard state of partition {partition}");
            }
            let unreported = replayed.state.iter().find(|(id, state)| {
                !verifier_report.partitions.contains_key(&PartitionId(**id)) && (state.last().index.0 > 0)
            });
            assert!(
                unreported.is_none(),
                "invariant 23: the verifier does not report partition {unreported:?}"
            );
        }
    }
}

/// A WAL together with its reference model.
pub struct ModelHarness {
    /// The simulated machines, with their disks and clock. Tests inject faults through it.
    pub world: World,
    pub options: Options,
    /// The I/O interface of the node's current process.
    pub io: Option<SimIo>,
    pub wal: Option<Wal>,
    /// The model's state at the last completed recovery. `ops` holds the operations since then.
    pub recovered: State,
    pub ops: Vec<ModelOp>,
    /// The length that `ops` had when each batch was submitted, beginning with 0.
    pub batch_ends: Vec<usize>,
    /// The number of operations that were reported durable.
    pub acked: usize,
    /// The model's current state, with all operations applied.
    pub model: State,
    /// The current high-water mark of each partition.
    pub high_water_marks: BTreeMap<u64, u64>,
    /// The highest high-water marks ever set, including those lost in a crash. Nothing below them is truncated.
    pub max_high_water_marks: BTreeMap<u64, u64>,
    /// For each partition, the issued tickets as (ticket, position of its operation in `ops`).
    tickets: BTreeMap<u64, Vec<(u64, usize)>>,
    next_ticket: u64,
    /// The operations without a ticket that are not durable yet, as (sequence number of the batch, length of `ops`
    /// including the operation).
    unticketed: Vec<(u64, usize)>,
    /// The catalog mark at the last completed recovery.
    recovered_catalog_mark: Position,
    /// The error with which the WAL has failed, if it has.
    pub failed: Option<WalError>,
    /// Whether the WAL currently reports a full disk.
    pub is_full: bool,
    /// The results of the completed reads, by read id.
    pub reads: BTreeMap<u64, Result<RecordRange, tidelog_wal::ReadError>>,
    next_read: u64,
    /// The number of `Durable` events that the WAL has reported.
    pub durable_events: u64,
    /// The lost entries by (partition, index), as reported by the last recovery or since. The value is `true` if the
    /// loss is only suspected.
    pub lost: BTreeMap<(u64, u64), bool>,
    /// The entries that the last recovery reported as torn, by (partition, index).
    pub torn: Vec<(u64, u64)>,
    /// Whether each recovery is compared with the offline verifier's report (invariant 23). This must be off if two
    /// reads of the same bytes may give different results.
    pub compares_with_verifier: bool,
    /// Whether the WAL may start checkpoints.
    pub allows_checkpoints: bool,
}

impl ModelHarness {
    pub fn new(seed: u64, options: Options) -> ModelHarness {
        ModelHarness {
            world: World::new(seed),
            options,
            io: None,
            wal: None,
            recovered: State::new(),
            ops: Vec::new(),
            batch_ends: vec![0],
            acked: 0,
            model: State::new(),
            high_water_marks: BTreeMap::new(),
            max_high_water_marks: BTreeMap::new(),
            tickets: BTreeMap::new(),
            next_ticket: 0,
            unticketed: Vec::new(),
            recovered_catalog_mark: Position::ZERO,
            failed: None,
            is_full: false,
            reads: BTreeMap::new(),
            next_read: 0,
            durable_events: 0,
            lost: BTreeMap::new(),
            torn: Vec::new(),
            compares_with_verifier: true,
            allows_checkpoints: true,
        }
    }

    /// Boots the node if it is down and opens the WAL. On success, compares it with the model.
    pub fn open(&mut self) -> Result<RecoveryReport, OpenError> {
        self.wal = None;
        if self.io.as_ref().is_none_or(|io| !io.is_alive()) {
            self.io = None;
            self.io = Some(self.world.boot(NODE));
        }
        let io = self.io.as_mut().unwrap();
        let mut replayed = ReplayRecorder::default();
        let Options { epoch_min, cluster_tag, .. } = self.options;
        let inspect_options = InspectOptions { epoch_min, cluster_tag: Some(cluster_tag) };
        let verified =
            self.compares_with_verifier.then(|| inspect::verify(io, &self.options.dir, inspect_options));
        let opened = Wal::open(io, self.options.clone(), &mut replayed);
        if let Some(verified) = verified {
            assert_verifier_agrees(verified, &opened, &replayed);
        }
        let (wal, report, other_completions) = opened?;
        assert!(other_completions.is_empty());
        self.wal = Some(wal);
        self.torn = replayed.torn.iter().copied().filter(|entry| replayed.lost.contains_key(entry)).collect();
        self.reconcile(replayed);
        Ok(report)
    }

    /// Checks that the recovered state equals the model after some batch that includes everything acknowledged, and
    /// resets the model to that state.
    fn reconcile(&mut self, replayed: ReplayRecorder) {
        let mut state = self.recovered.clone();
        let mut applied_ops = 0;
        let mut matched = false;
        let recovered_mark = self.wal().catalog_mark();
        let mut catalog_mark = std::mem::replace(&mut self.recovered_catalog_mark, recovered_mark);
        for &batch_end in &self.batch_ends {
            for op in &self.ops[applied_ops..batch_end] {
                apply(&mut state, op);
                if let ModelOp::CatalogMark(new_mark) = op {
                    catalog_mark = *new_mark;
                }
            }
            applied_ops = batch_end;
            if applied_ops >= self.acked
                && catalog_mark == recovered_mark
                && self.matches_model(&state, applied_ops, &replayed)
            {
                matched = true;
                break;
            }
        }
        assert!(
            matched,
            "recovered {:?}\nmatches no state of the model at or after operation {} of {:?}; initial state {:?}",
            describe(&replayed.state),
            self.acked,
            self.ops,
            describe(&self.recovered)
        );
        for (partition, mark) in &replayed.high_water_marks {
            assert!(
                *mark <= self.max_high_water_marks[partition],
                "recovered a high-water mark that was never set"
            );
        }
        for (partition, mark) in &mut self.max_high_water_marks {
            // Entries below the high-water mark may be lost if they were not durable.
            *mark = (*mark).min(replayed.state.get(partition).map_or(0, |state| state.entries.len() as u64));
        }
        self.high_water_marks = replayed.high_water_marks;
        self.lost = replayed.lost;
        let mut recovered = replayed.state;
        // The replay has no payloads for lost entries. Take them from the model, so that they can be repaired.
        for (partition, index) in self.lost.keys() {
            let slot = *index as usize - 1;
            let entries = &mut recovered.get_mut(partition).unwrap().entries;
            entries[slot] = state[partition].entries[slot].clone();
        }
        self.model = recovered.clone();
        self.recovered = recovered;
        self.ops.clear();
        self.batch_ends = vec![0];
        self.acked = 0;
        self.tickets.clear();
        self.unticketed.clear();
        self.failed = None;
        self.is_full = false;
        self.reads.clear();
        let wal = self.wal.as_ref().unwrap();
        for (&partition, expected) in &self.model {
            assert_eq!(wal.last(PartitionId(partition)), expected.last());
            assert_eq!(wal.readable(PartitionId(partition)), expected.last().index);
            for index in expected.low_water.saturating_sub(1)..=expected.entries.len() as u64 {
                assert_eq!(
                    wal.generation_at(PartitionId(partition), Index(index)),
                    Some(expected.position(index).generation)
                );
            }
        }
    }

    /// Whether the replayed state matches `model`, the state after the first `applied_ops` operations. A hard state may
    /// also match a later operation.
    fn matches_model(&self, model: &State, applied_ops: usize, replayed: &ReplayRecorder) -> bool {
        let (replayed, lost, lost_snapshot_points) =
            (&replayed.state, &replayed.lost, replayed.lost_snapshot_points);
        let empty = PartitionState::default();
        let partitions: std::collections::BTreeSet<_> = model.keys().chain(replayed.keys()).collect();
        partitions.into_iter().all(|id| {
            let model = model.get(id).unwrap_or(&empty);
            let replayed = replayed.get(id).unwrap_or(&empty);
            let has_later_hard_state = || {
                self.ops[applied_ops..].iter().any(|op| {
                    matches!(op, ModelOp::HardState { partition, generation, vote }
                        if partition == id && (*generation, *vote) == replayed.hard_state)
                })
            };
            let expected = model.retained();
            let actual = replayed.retained();
            let entries_match = expected.entries.len() == actual.entries.len()
                && expected.entries.iter().zip(&actual.entries).zip(1..).all(
                    |((model_entry, replayed_entry), index)| {
                        let same_generation = model_entry.0 == replayed_entry.0;
                        model_entry == replayed_entry || (same_generation && lost.contains_key(&(*id, index)))
                    },
                );
            let snapshot_points_match = model.snapshot_point == replayed.snapshot_point
                || replayed.snapshot_point.is_empty() && lost_snapshot_points > 0;
            entries_match
                && snapshot_points_match
                && model.added_at == replayed.added_at
                && model.low_water == replayed.low_water
                && (model.hard_state == replayed.hard_state || has_later_hard_state())
        })
    }

    /// Issues the ticket for the next operation.
    fn issue_ticket(&mut self, partition: u64) -> Ticket {
        self.next_ticket += 1;
        self.tickets.entry(partition).or_default().push((self.next_ticket, self.ops.len()));
        Ticket(self.next_ticket)
    }

    /// Applies `op` to the model if the WAL has accepted it, and passes `result` on.
    fn record_op(&mut self, op: ModelOp, result: Result<(), Busy>) -> Result<(), Busy> {
        if result.is_ok() {
            apply(&mut self.model, &op);
            self.ops.push(op);
        }
        result
    }

    /// The model's state of a partition.
    pub fn partition(&mut self, partition: u64) -> &mut PartitionState {
        self.model.entry(partition).or_default()
    }

    pub fn wal(&mut self) -> &mut Wal {
        self.wal.as_mut().expect("the WAL is open")
    }

    /// The header of the entry that follows `last`.
    fn entry_header(last: Position, partition: u64, generation: u64, payload: &[u8]) -> RecordHeader {
        let (offset, timestamp) = offset_and_time(Position::new(last.index.next(), Generation(generation)));
        RecordHeader {
            index: last.index.next(),
            generation: Generation(generation),
            prev_generation: last.generation,
            offset,
            batch: BatchHead::framed(3),
            timestamp,
            cluster: CLUSTER_TAG,
            payload_len: payload.len() as u32,
            payload_crc: crc32c::crc32c(payload),
            ..RecordHeader::new(RecordKind::Data, PartitionId(partition))
        }
    }

    /// Appends a hard state. `vote` is the id of the node that got the vote, or 0 for no vote.
    pub fn append_hard_state(&mut self, partition: u64, generation: u64, vote: u64) -> Result<(), Busy> {
        let ticket = self.issue_ticket(partition);
        let voted_for = (vote != 0).then_some(NodeId(vote));
        let result =
            self.wal().append_hard_state(ticket, PartitionId(partition), Generation(generation), voted_for);
        self.record_op(ModelOp::HardState { partition, generation, vote }, result)
    }

    /// Appends an entry as a leader, in the current generation. Writes a hard state first if there is none.
    pub fn append_entry(&mut self, partition: u64, payload: &[u8]) -> Result<(), Busy> {
        if self.partition(partition).generation() == 0 {
            self.append_hard_state(partition, 1, 0)?;
        }
        let generation = self.partition(partition).generation();
        let header = Self::entry_header(self.partition(partition).last(), partition, generation, payload);
        let ticket = self.issue_ticket(partition);
        // Alternate between the two ways to append: by copying the payload, and from the caller's buffer.
        let result = match header.index.0 % 2 {
            0 => self.wal().append_entry(ticket, &header, payload),
            _ => self.wal().append_entry_in_place(ticket, &header, &page_aligned(payload)),
        };
        self.record_op(ModelOp::Entry { partition, generation, payload: payload.to_vec() }, result)
    }

    /// Appends entries as a follower, each given as (generation, payload).
    pub fn append_records(&mut self, partition: u64, entries: &[(u64, Vec<u8>)]) -> Result<(), Busy> {
        self.append_records_with(Wal::append_records, partition, entries)
    }

    /// Appends entries as a follower, using the method `append`.
    pub fn append_records_with(
        &mut self,
        append: AppendRecordsFn,
        partition: u64,
        entries: &[(u64, Vec<u8>)],
    ) -> Result<(), Busy> {
        let mut bytes = Vec::new();
        let mut metas = Vec::new();
        let mut prev = self.partition(partition).last();
        for (generation, payload) in entries {
            let header = Self::entry_header(prev, partition, *generation, payload);
            bytes.extend(header.with_payload(payload));
            metas.push(header.meta());
            prev = header.position();
        }
        let ticket = self.issue_ticket(partition);
        append(self.wal(), ticket, PartitionId(partition), &page_aligned(&bytes), &metas)?;
        for (generation, payload) in entries {
            self.record_op(
                ModelOp::Entry { partition, generation: *generation, payload: payload.clone() },
                Ok(()),
            )?;
        }
        // The ticket covers all of the entries, so it belongs to the last of their operations.
        if let Some((_, op_index)) = self.tickets.get_mut(&partition).and_then(|tickets| tickets.last_mut()) {
            *op_index = self.ops.len() - 1;
        }
        Ok(())
    }

    /// Removes the entries after the index `keep`.
    pub fn truncate(&mut self, partition: u64, keep: u64) -> Result<(), Busy> {
        let position = self.partition(partition).position(keep);
        let ticket = self.issue_ticket(partition);
        let result = self.wal().append_truncation(ticket, PartitionId(partition), position);
        self.record_op(ModelOp::Truncate { partition, keep }, result)
    }

    /// An entry of the model, encoded as a record.
    pub fn encode_entry(&mut self, partition: u64, index: u64) -> (RecordHeader, Vec<u8>) {
        let state = self.partition(partition);
        let (generation, payload) = &state.entries[index as usize - 1];
        let header = Self::entry_header(state.position(index - 1), partition, *generation, payload);
        (header, header.with_payload(payload))
    }

    /// Repairs every lost entry, one by one, as a peer would.
    pub fn repair_lost(&mut self) {
        for (partition, index) in std::mem::take(&mut self.lost).into_keys() {
            let (header, bytes) = self.encode_entry(partition, index);
            let ticket = self.issue_ticket(partition);
            let id = PartitionId(partition);
            while self.wal().append_repair(ticket, id, &bytes, &[header.meta()]).is_err() {
                self.flush();
                self.poll(Wait::Forever);
                self.tick();
            }
            self.record_op(ModelOp::Repaired, Ok(())).unwrap();
        }
        self.wait_until_durable();
    }

    /// Trims the log, so that `first` is its first retained index.
    pub fn append_low_water(&mut self, partition: u64, first: u64) -> Result<(), Busy> {
        let ticket = self.issue_ticket(partition);
        let result = self.wal().append_low_water(ticket, PartitionId(partition), Index(first));
        self.record_op(ModelOp::LowWater { partition, first }, result)
    }

    /// Starts a new replica, which the entry at `added_at` (index, generation) added to the partition.
    pub fn join(&mut self, partition: u64, added_at: (u64, u64)) -> Result<(), Busy> {
        let position = Position::new(Index(added_at.0), Generation(added_at.1));
        let result = self.wal().append_joined(PartitionId(partition), position);
        self.record_replica_reset(partition, added_at, result)
    }

    /// Removes the replica from its partition. In the model it keeps its `added_at`, and has an empty log.
    pub fn leave(&mut self, partition: u64) -> Result<(), Busy> {
        let added_at = self.partition(partition).added_at;
        let position = Position::new(Index(added_at.0), Generation(added_at.1));
        let result = self.wal().append_left(PartitionId(partition), position);
        self.record_replica_reset(partition, added_at, result)
    }

    /// Deletes a partition with all of its state, if the WAL has the partition.
    pub fn forget(&mut self, partition: u64) -> Result<(), Busy> {
        if !self.wal().partitions().any(|id| id.0 == partition) {
            return Ok(());
        }
        self.wal().append_forget(PartitionId(partition))?;
        self.high_water_marks.remove(&partition);
        self.lost.retain(|(id, _), _| *id != partition);
        self.record_op_without_ticket(ModelOp::Forget { partition })
    }

    /// Appends a catalog mark with the index `mark`. Its generation is an arbitrary value derived from the index.
    pub fn append_catalog_mark(&mut self, mark: u64) -> Result<(), Busy> {
        let mark = Position::new(Index(mark), Generation(!mark));
        self.wal().append_catalog_mark(mark)?;
        self.record_op_without_ticket(ModelOp::CatalogMark(mark))
    }

    fn record_op_without_ticket(&mut self, op: ModelOp) -> Result<(), Busy> {
        let batch = self.wal().growing_batch();
        self.unticketed.push((batch, self.ops.len() + 1));
        self.record_op(op, Ok(()))
    }

    /// Records that a replica has joined or left, which empties its log. The WAL issues the ticket of such a write
    /// itself.
    fn record_replica_reset(
        &mut self,
        partition: u64,
        added_at: (u64, u64),
        result: Result<Ticket, Busy>,
    ) -> Result<(), Busy> {
        if let Ok(ticket) = result {
            self.next_ticket = self.next_ticket.max(ticket.0);
            self.tickets.entry(partition).or_default().push((ticket.0, self.ops.len()));
        }
        self.record_op(ModelOp::Joined { partition, added_at }, result.map(drop))
    }

    /// Appends a snapshot point. With `keeps_entries`, it is at an entry that the log contains. Otherwise the log
    /// restarts empty after a later or conflicting entry.
    pub fn append_snapshot_point(
        &mut self,
        partition: u64,
        index: u64,
        keeps_entries: bool,
        payload: &[u8],
    ) -> Result<(), Busy> {
        let state = self.partition(partition);
        let start = Position::new(Index(index), Generation(state.generation()));
        let start = if keeps_entries { state.position(index) } else { start };
        let has_snapshot = false;
        let ticket = self.issue_ticket(partition);
        let result = self.wal().append_snapshot_point(
            ticket,
            PartitionId(partition),
            start,
            keeps_entries,
            has_snapshot,
            payload,
        );
        if result.is_ok() {
            let max_mark = self.max_high_water_marks.entry(partition).or_default();
            *max_mark = index.max(*max_mark);
        }
        let generation = start.generation.0;
        self.record_op(
            ModelOp::SnapshotPoint { partition, index, generation, keeps_entries, payload: payload.to_vec() },
            result,
        )
    }

    pub fn set_high_water(&mut self, partition: u64, mark: u64) {
        self.high_water_marks.insert(partition, mark);
        let max_mark = self.max_high_water_marks.entry(partition).or_default();
        *max_mark = mark.max(*max_mark);
        self.wal().record_high_water(PartitionId(partition), Index(mark));
    }

    /// Submits the WAL's current batch, if it is ready, and lets the WAL start a checkpoint if that is allowed.
    pub fn flush(&mut self) {
        let wal = self.wal.as_mut().unwrap();
        let io = self.io.as_mut().unwrap();
        let batches_before = wal.stats().batches;
        if !self.lost.is_empty() || !self.allows_checkpoints {
            // Write no checkpoint, because the next recovery finds lost entries only by replaying the WAL.
            wal.flush(io);
        } else {
            let model = &self.model;
            let marks = &self.high_water_marks;
            wal.flush_with_checkpoint(io, &mut |partition, out| {
                let state = model.get(&partition.0).cloned().unwrap_or_default();
                state.save(marks.get(&partition.0).copied().unwrap_or(0), out);
            });
        }
        if wal.stats().batches > batches_before {
            self.batch_ends.push(self.ops.len());
        }
    }

    /// Polls and hands completions to the WAL.
    pub fn poll(&mut self, wait: Wait) {
        let mut completions = Vec::new();
        self.io.as_mut().unwrap().poll(wait, &mut completions);
        for completion in completions {
            self.complete(completion);
        }
    }

    fn complete(&mut self, completion: Completion) {
        let mut events = Vec::new();
        self.wal.as_mut().unwrap().complete(self.io.as_mut().unwrap(), completion, &mut events);
        self.handle_events(events);
    }

    /// Runs the WAL's timers, and handles the events that it reports.
    pub fn tick(&mut self) {
        let mut events = Vec::new();
        self.wal.as_mut().unwrap().tick(self.io.as_mut().unwrap(), &mut events);
        self.handle_events(events);
    }

    pub fn handle_events(&mut self, events: Vec<WalEvent>) {
        let durable_batch = self.wal.as_ref().map_or(0, Wal::durable_batch);
        for (_, op_count) in self.unticketed.extract_if(.., |(batch, _)| *batch <= durable_batch) {
            self.acked = self.acked.max(op_count);
        }
        for event in events {
            match event {
                WalEvent::Durable { partition, ticket } => {
                    assert!(self.failed.is_none(), "nothing is reported durable after a failure");
                    self.durable_events += 1;
                    let tickets = &self.tickets[&partition.0];
                    let (_, op_index) = tickets[tickets
                        .binary_search_by_key(&ticket.0, |(issued, _)| *issued)
                        .expect("the ticket was issued")];
                    self.acked = self.acked.max(op_index + 1);
                }
                WalEvent::Failed { error } => {
                    assert!(self.failed.is_none(), "the WAL fails only once");
                    self.failed = Some(error);
                }
                WalEvent::Full => self.is_full = true,
                WalEvent::SpaceAvailable => self.is_full = false,
                WalEvent::Corrupt { partition, first, last, generation, .. } => {
                    for index in first.0..=last.0 {
                        assert_eq!(self.model[&partition.0].position(index).generation, generation);
                        self.lost.insert((partition.0, index), false);
                    }
                }
                WalEvent::Read { read, result } => {
                    self.reads.insert(read.0, result);
                }
            }
        }
    }

    pub fn time(&self) -> Monotonic {
        self.io.as_ref().unwrap().clock().now
    }

    /// Whether the node's process is running.
    pub fn is_alive(&self) -> bool {
        self.io.as_ref().is_some_and(SimIo::is_alive)
    }

    /// Runs until all operations are durable, the WAL has failed, or the node is down.
    pub fn wait_until_durable(&mut self) {
        while self.is_alive() && self.failed.is_none() {
            self.flush();
            if self.acked == self.ops.len() && self.wal().stats().in_flight == 0 {
                return;
            }
            self.poll(Wait::Forever);
        }
    }

    /// Reports the free disk space to the WAL, as a shard does periodically.
    pub fn report_space(&mut self) {
        if let Some(space) = self.world.disk_space(NODE) {
            self.wal.as_mut().unwrap().record_space(space);
        }
    }

    /// Runs the WAL's background work for `duration`, without appending anything.
    pub fn idle_for(&mut self, duration: Duration) {
        self.report_space();
        let end = self.io.as_ref().unwrap().clock().now.after(duration);
        while self.is_alive() && self.io.as_ref().unwrap().clock().now < end {
            let deadline = self.wal().deadline().map_or(end, |wal_deadline| wal_deadline.min(end));
            self.poll(Wait::Until(deadline));
            self.tick();
            self.flush();
        }
    }

    /// Closes the WAL cleanly, which also writes the operations that were not submitted yet.
    pub fn close(&mut self) {
        let closed = self.wal.as_mut().unwrap().close(self.io.as_mut().unwrap());
        let has_unsubmitted_ops = self.batch_ends.last() != Some(&self.ops.len());
        if has_unsubmitted_ops {
            self.batch_ends.push(self.ops.len());
        }
        self.handle_events(closed.events);
        self.wal = None;
    }
}

/// A page-aligned copy of `bytes`, like a large payload received from the network.
pub fn page_aligned(bytes: &[u8]) -> Bytes {
    let mut buffer = tidelog_io::BufferPool::new(0).take(bytes.len());
    buffer.truncate(bytes.len());
    buffer.copy_from_slice(bytes);
    buffer.freeze()
}
