//! A test harness that runs a WAL on the simulated disk, and compares it with a model of what was appended and
//! acknowledged.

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

pub const NODE: u64 = 1;
pub const DIR: &str = "/data/wal";
pub const STORE: u64 = 0x5eed;
pub const CRASH_POINTS: [CrashPoint; 3] = [CrashPoint::Before, CrashPoint::Inside, CrashPoint::After];

/// One of the WAL's methods that append a peer's records.
pub type AppendRecordsFn = fn(&mut Wal, Ticket, PartitionId, &Bytes, &[EntryMeta]) -> Result<(), Busy>;

/// Options with small segments and batches, so that segment rolls, full batches and missing spares are common.
pub fn tiny_options() -> Options {
    Options {
        segment_bytes: 192 << 10,
        batch_bytes_max: 64 << 10,
        spares: 1,
        cache_bytes_max: 48 << 10,
        cluster_tag: 77,
        checkpoint_every: 96 << 10,
        ..Options::new(DIR, NodeId(NODE), ShardId(0), Incarnation(STORE))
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

/// The first offset and the timestamp of an entry. Each entry has three records, and shares its timestamp with a
/// neighbour.
pub fn offset_and_time(position: Position) -> (Offset, ReplicatedMs) {
    let (index, base) = (position.index.0, position.generation.0 * 1000);
    (Offset(base + index * 3), ReplicatedMs(base + index / 2))
}

/// Seeds from 1 on: `count` for each of `TIDELOG_TEST_ROUNDS`, or a quarter of `count` in an ordinary test run, where
/// that variable is not set.
pub fn seeds(count: u64) -> std::ops::RangeInclusive<u64> {
    let rounds = std::env::var("TIDELOG_TEST_ROUNDS").ok().and_then(|n| n.parse().ok());
    1..=rounds.map_or(count.div_ceil(4), |rounds: u64| count * rounds)
}

/// A sweep over all crash points takes many minutes, so it is divided into this many slices. `.ci/long` has the same
/// number.
pub const SLICES: usize = 101;

/// The slice of a sweep to run: `TIDELOG_TEST_SLICE`, or the first slice by default.
pub fn slice() -> usize {
    std::env::var("TIDELOG_TEST_SLICE").map_or(0, |n| n.parse::<usize>().expect("a number") % SLICES)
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
    verified: Result<inspect::Report, OpenError>,
    opened: &Result<(Wal, RecoveryReport, Vec<Completion>), OpenError>,
    replayed: &ReplayRecorder,
) {
    match (opened, verified) {
        // The verifier cannot predict a disk error or a power loss.
        (Err(OpenError::Io(_) | OpenError::NoSpace { .. }), _) => {}
        (Err(error), Ok(verified)) => assert!(
            verified.open_error.is_some() && verified.is_corrupt()
                || matches!(error, OpenError::WalMissing { .. } | OpenError::Foreign { .. }),
            "invariant 23: {error}; the verifier does not report it: {verified:?}"
        ),
        (Err(_), Err(_)) => {}
        (Ok((_, report, _)), Err(error)) => {
            assert!(
                report.fresh && matches!(error, OpenError::Io(_)),
                "invariant 23: recovery succeeds, but the verifier reports {error}"
            );
        }
        (Ok((_, report, _)), Ok(verified)) => {
            assert!(
                verified.open_error.is_none(),
                "invariant 23: recovery succeeds, but the verifier reports {:?}",
                verified.open_error
            );
            assert_eq!(verified.epoch + 1, report.epoch.min(verified.epoch + 1), "invariant 23: epochs");
            let lost_in_replay =
                replayed.lost.iter().filter(|(key, _)| key.1 >= replayed.state[&key.0].low_water).count()
                    as u64;
            assert!(
                verified.lost + verified.suspect >= lost_in_replay,
                "invariant 23: {lost_in_replay} entries are lost; the verifier reports {} and {}: {verified:?}",
                verified.lost,
                verified.suspect
            );
            let lost_before_checkpoint = verified.lost + verified.suspect - lost_in_replay;
            assert!(
                lost_before_checkpoint == 0 || verified.checkpoint.is_some(),
                "invariant 23: {lost_in_replay} entries are lost; the verifier reports {} and {}: {verified:?}",
                verified.lost,
                verified.suspect
            );
            for (partition, end) in &verified.partitions {
                let state = replayed.state.get(&partition.0).cloned().unwrap_or_default();
                assert_eq!(end.last, state.last(), "invariant 23: the end of partition {partition}");
                let hard_state = (end.generation.0, end.vote.map_or(0, |v| v.0));
                assert_eq!(hard_state, state.hard_state, "invariant 23: hard state of partition {partition}");
            }
            let unreported = replayed.state.iter().find(|(id, p)| {
                !verified.partitions.contains_key(&PartitionId(**id)) && (p.last().index.0 > 0)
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
    pub world: World,
    pub options: Options,
    pub io: Option<SimIo>,
    pub wal: Option<Wal>,
    /// The model's state at the last completed recovery. `ops` holds the operations since then.
    pub recovered: State,
    pub ops: Vec<ModelOp>,
    /// The number of operations at the end of each submitted batch.
    pub batch_ends: Vec<usize>,
    /// The number of operations that were reported durable.
    pub acked: usize,
    /// The model's current state, with all operations applied.
    pub model: State,
    pub high_water_marks: BTreeMap<u64, u64>,
    /// The highest high-water marks ever set, including those lost in a crash. Nothing below them is truncated.
    pub max_high_water_marks: BTreeMap<u64, u64>,
    tickets: BTreeMap<u64, Vec<(u64, usize)>>,
    next_ticket: u64,
    /// The operations without a ticket that are not durable yet, as (batch, number of operations).
    unticketed: Vec<(u64, usize)>,
    /// The catalog mark at the last completed recovery.
    recovered_catalog_mark: Position,
    pub failed: Option<WalError>,
    pub is_full: bool,
    pub reads: BTreeMap<u64, Result<RecordRange, tidelog_wal::ReadError>>,
    next_read: u64,
    pub durable_events: u64,
    /// The lost entries by (partition, index), as reported by the last recovery or since. The value is `true` if the
    /// loss is only suspected.
    pub lost: BTreeMap<(u64, u64), bool>,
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
        self.reconcile(replayed);
        Ok(report)
    }

    /// Checks that the recovered state equals the model after some batch that includes everything acknowledged, and
    /// resets the model to that state.
    fn reconcile(&mut self, replayed: ReplayRecorder) {
        let mut state = self.recovered.clone();
        let (mut at, mut matched) = (0, false);
        let recovered_mark = self.wal().catalog_mark();
        let mut mark = std::mem::replace(&mut self.recovered_catalog_mark, recovered_mark);
        for &end in &self.batch_ends {
            for op in &self.ops[at..end] {
                apply(&mut state, op);
                if let ModelOp::CatalogMark(newer) = op {
                    mark = *newer;
                }
            }
            at = end;
            if at >= self.acked && mark == recovered_mark && self.matches_model(&state, at, &replayed) {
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
            *mark = (*mark).min(replayed.state.get(partition).map_or(0, |p| p.entries.len() as u64));
        }
        self.high_water_marks = replayed.high_water_marks;
        self.lost = replayed.lost;
        let mut recovered = replayed.state;
        for (partition, index) in self.lost.keys() {
            let at = *index as usize - 1;
            let entries = &mut recovered.get_mut(partition).unwrap().entries;
            entries[at] = state[partition].entries[at].clone();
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
            assert_eq!(wal.sequenced(PartitionId(partition)), expected.last().index);
            for index in expected.low_water.saturating_sub(1)..=expected.entries.len() as u64 {
                assert_eq!(
                    wal.generation_at(PartitionId(partition), Index(index)),
                    Some(expected.position(index).generation)
                );
            }
        }
    }

    /// Whether the replayed state matches `model`, the state after the first `at` operations. A hard state may also
    /// match a later operation.
    fn matches_model(&self, model: &State, at: usize, replayed: &ReplayRecorder) -> bool {
        let (replayed, lost, lost_snapshot_points) =
            (&replayed.state, &replayed.lost, replayed.lost_snapshot_points);
        let empty = PartitionState::default();
        let partitions: std::collections::BTreeSet<_> = model.keys().chain(replayed.keys()).collect();
        partitions.into_iter().all(|p| {
            let (model, replayed) = (model.get(p).unwrap_or(&empty), replayed.get(p).unwrap_or(&empty));
            let has_later_hard_state = || {
                self.ops[at..].iter().any(|op| {
                    matches!(op, ModelOp::HardState { partition, generation, vote }
                        if partition == p && (*generation, *vote) == replayed.hard_state)
                })
            };
            let (expected, actual) = (model.retained(), replayed.retained());
            let entries_match = expected.entries.len() == actual.entries.len()
                && expected.entries.iter().zip(&actual.entries).zip(1..).all(|((model, replayed), at)| {
                    model == replayed || (model.0 == replayed.0 && lost.contains_key(&(*p, at)))
                });
            let snapshot_points_match = model.snapshot_point == replayed.snapshot_point
                || replayed.snapshot_point.is_empty() && lost_snapshot_points > 0;
            entries_match
                && snapshot_points_match
                && model.added_at == replayed.added_at
                && model.low_water == replayed.low_water
                && (model.hard_state == replayed.hard_state || has_later_hard_state())
        })
    }

    fn ticket(&mut self, partition: u64) -> Ticket {
        self.next_ticket += 1;
        self.tickets.entry(partition).or_default().push((self.next_ticket, self.ops.len()));
        Ticket(self.next_ticket)
    }

    fn record_op(&mut self, op: ModelOp, result: Result<(), Busy>) -> Result<(), Busy> {
        if result.is_ok() {
            apply(&mut self.model, &op);
            self.ops.push(op);
        }
        result
    }

    pub fn partition(&mut self, partition: u64) -> &mut PartitionState {
        self.model.entry(partition).or_default()
    }

    pub fn wal(&mut self) -> &mut Wal {
        self.wal.as_mut().expect("the WAL is open")
    }

    fn entry_header(last: Position, partition: u64, generation: u64, payload: &[u8]) -> RecordHeader {
        let (offset, timestamp) = offset_and_time(Position::new(last.index.next(), Generation(generation)));
        RecordHeader {
            index: last.index.next(),
            generation: Generation(generation),
            prev_generation: last.generation,
            offset,
            batch: BatchHead { format: 1, count: 3 },
            timestamp,
            cluster: 77,
            payload_len: payload.len() as u32,
            payload_crc: crc32c::crc32c(payload),
            ..RecordHeader::new(RecordKind::Data, PartitionId(partition))
        }
    }

    pub fn append_hard_state(&mut self, partition: u64, generation: u64, vote: u64) -> Result<(), Busy> {
        let ticket = self.ticket(partition);
        let voted_for = (vote != 0).then_some(NodeId(vote));
        let result =
            self.wal().append_hard_state(ticket, PartitionId(partition), Generation(generation), voted_for);
        self.record_op(ModelOp::HardState { partition, generation, vote }, result)
    }

    /// Appends an entry as a leader, in the current generation. Writes a hard state first if there is none.
    pub fn append_entry(&mut self, partition: u64, payload: &[u8]) -> Result<(), Busy> {
        if self.partition(partition).hard_state.0 == 0 {
            self.append_hard_state(partition, 1, 0)?;
        }
        let generation = self.partition(partition).hard_state.0;
        let header = Self::entry_header(self.partition(partition).last(), partition, generation, payload);
        let ticket = self.ticket(partition);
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
        let (mut bytes, mut metas) = (Vec::new(), Vec::new());
        let mut prev = self.partition(partition).last();
        for (generation, payload) in entries {
            let header = Self::entry_header(prev, partition, *generation, payload);
            bytes.extend(header.with_payload(payload));
            metas.push(header.meta());
            prev = header.position();
        }
        let ticket = self.ticket(partition);
        append(self.wal(), ticket, PartitionId(partition), &page_aligned(&bytes), &metas)?;
        for (generation, payload) in entries {
            self.record_op(
                ModelOp::Entry { partition, generation: *generation, payload: payload.clone() },
                Ok(()),
            )?;
        }
        // The ticket covers the entire message.
        if let Some(last) = self.tickets.get_mut(&partition).and_then(|t| t.last_mut()) {
            last.1 = self.ops.len() - 1;
        }
        Ok(())
    }

    pub fn truncate(&mut self, partition: u64, keep: u64) -> Result<(), Busy> {
        let position = self.partition(partition).position(keep);
        let ticket = self.ticket(partition);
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
            let ticket = self.ticket(partition);
            let id = PartitionId(partition);
            while self.wal().append_repair(ticket, id, &bytes, &[header.meta()]).is_err() {
                self.flush();
                self.poll(Wait::Forever);
                self.tick();
            }
            self.record_op(ModelOp::Repaired, Ok(())).unwrap();
        }
        self.drain();
    }

    pub fn append_low_water(&mut self, partition: u64, first: u64) -> Result<(), Busy> {
        let ticket = self.ticket(partition);
        let result = self.wal().append_low_water(ticket, PartitionId(partition), Index(first));
        self.record_op(ModelOp::LowWater { partition, first }, result)
    }

    /// Starts a new replica, which the entry at `added_at` (index, generation) added to the partition.
    pub fn join(&mut self, partition: u64, added_at: (u64, u64)) -> Result<(), Busy> {
        let at = Position::new(Index(added_at.0), Generation(added_at.1));
        let result = self.wal().append_joined(PartitionId(partition), at);
        self.record_replica_reset(partition, added_at, result)
    }

    /// Ends the replica. In the model it keeps its `added_at`, and has an empty log.
    pub fn leave(&mut self, partition: u64) -> Result<(), Busy> {
        let added_at = self.partition(partition).added_at;
        let at = Position::new(Index(added_at.0), Generation(added_at.1));
        let result = self.wal().append_left(PartitionId(partition), at);
        self.record_replica_reset(partition, added_at, result)
    }

    pub fn forget(&mut self, partition: u64) -> Result<(), Busy> {
        if !self.wal().partitions().any(|known| known.0 == partition) {
            return Ok(());
        }
        self.wal().append_forget(PartitionId(partition))?;
        self.high_water_marks.remove(&partition);
        self.lost.retain(|at, _| at.0 != partition);
        self.record_op_without_ticket(ModelOp::Forget { partition })
    }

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
        let start = Position::new(Index(index), Generation(state.hard_state.0));
        let start = if keeps_entries { state.position(index) } else { start };
        let ticket = self.ticket(partition);
        let result = self.wal().append_snapshot_point(
            ticket,
            PartitionId(partition),
            start,
            keeps_entries,
            false,
            payload,
        );
        if result.is_ok() {
            let highest = self.max_high_water_marks.entry(partition).or_default();
            *highest = index.max(*highest);
        }
        let generation = start.generation.0;
        self.record_op(
            ModelOp::SnapshotPoint { partition, index, generation, keeps_entries, payload: payload.to_vec() },
            result,
        )
    }

    pub fn set_high_water(&mut self, partition: u64, mark: u64) {
        self.high_water_marks.insert(partition, mark);
        let highest = self.max_high_water_marks.entry(partition).or_default();
        *highest = mark.max(*highest);
        self.wal().record_high_water(PartitionId(partition), Index(mark));
    }

    pub fn flush(&mut self) {
        let (wal, io) = (self.wal.as_mut().unwrap(), self.io.as_mut().unwrap());
        let before = wal.stats().batches;
        if !self.lost.is_empty() || !self.allows_checkpoints {
            // Write no checkpoint, because the next recovery finds lost entries only by replaying the WAL.
            wal.flush(io);
        } else {
            let (model, marks) = (&self.model, &self.high_water_marks);
            wal.flush_with_checkpoint(io, &mut |partition, out| {
                let state = model.get(&partition.0).cloned().unwrap_or_default();
                state.save(marks.get(&partition.0).copied().unwrap_or(0), out);
            });
        }
        if wal.stats().batches > before {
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

    pub fn tick(&mut self) {
        let mut events = Vec::new();
        self.wal.as_mut().unwrap().tick(self.io.as_mut().unwrap(), &mut events);
        self.handle_events(events);
    }

    pub fn handle_events(&mut self, events: Vec<WalEvent>) {
        let durable = self.wal.as_ref().map_or(0, Wal::durable_batch);
        for (_, op_count) in self.unticketed.extract_if(.., |(batch, _)| *batch <= durable) {
            self.acked = self.acked.max(op_count);
        }
        for event in events {
            match event {
                WalEvent::Durable { partition, ticket } => {
                    assert!(self.failed.is_none(), "nothing is reported durable after a failure");
                    self.durable_events += 1;
                    let tickets = &self.tickets[&partition.0];
                    let (_, op_index) = tickets
                        [tickets.binary_search_by_key(&ticket.0, |t| t.0).expect("the ticket was issued")];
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

    pub fn is_alive(&self) -> bool {
        self.io.as_ref().is_some_and(SimIo::is_alive)
    }

    /// Runs until all operations are durable, the WAL has failed, or the node is down.
    pub fn drain(&mut self) {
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
            let deadline = self.wal().deadline().map_or(end, |d| d.min(end));
            self.poll(Wait::Until(deadline));
            self.tick();
            self.flush();
        }
    }

    pub fn close(&mut self) {
        let closed = self.wal.as_mut().unwrap().close(self.io.as_mut().unwrap());
        let unsubmitted = self.batch_ends.last() != Some(&self.ops.len());
        if unsubmitted {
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
