//! A test harness whose entries are derived from their positions, so it needs no model of their payloads. Unlike those
//! of [`super::ModelHarness`], its checkpoints contain no payloads, so they are as small and as frequent as a real
//! node's.

use super::{DIR, INCARNATION, NODE, offset_and_time, tiny_options};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidelog_io::{Foreground, Io, Op, OpenMode, Wait};
use tidelog_sim::{SimIo, World};
use tidelog_types::{
    BatchHead, EntryMeta, Generation, Index, NodeId, Offset, PartitionId, Position, RecordHeader, RecordKind,
    Ticket, record,
};
use tidelog_wal::format::BatchHeader;
use tidelog_wal::inspect::{self, InspectOptions};
use tidelog_wal::{
    Busy, LostEntries, Options, ReadError, ReadId, RecordRange, RecoveryReport, Replay, Seek, Stats, Wal,
    WalEvent,
};

/// The guarantees that the WAL has given for one log, which recovery must uphold.
#[derive(Clone, Copy, Debug, Default)]
struct Guarantees {
    /// No entry at or after this index was trimmed.
    low_water: Index,
    /// This entry was durable, and has not been truncated since.
    last: Position,
}

/// Collects the entries that recovery reports as lost, because their bytes are corrupt or torn.
#[derive(Default)]
struct LossRecorder(Vec<(PartitionId, LostEntries)>);

impl Replay for LossRecorder {
    fn entry(&mut self, _: PartitionId, _: &EntryMeta, _: &[u8]) {}
    fn truncate(&mut self, partition: PartitionId, keep: Position) {
        self.0.retain(|(id, lost)| *id != partition || lost.first <= keep.index);
    }
    fn hard_state(&mut self, _: PartitionId, _: Generation, _: Option<NodeId>) {}
    fn corrupt(&mut self, partition: PartitionId, lost: LostEntries) {
        self.0.push((partition, lost));
    }
    fn moved(&mut self, _: PartitionId, _: &EntryMeta, _: &[u8]) {}
    fn high_water(&mut self, _: PartitionId, _: Index) {}
    fn checkpoint(&mut self, _: PartitionId, _: &[u8]) {}
}

/// A WAL on a simulated disk, with the guarantees that it has given so far.
pub struct SyntheticHarness {
    pub world: World,
    pub options: Options,
    io: SimIo,
    pub wal: Wal,
    /// Returns the payload size of an entry in bytes, given its partition and index.
    pub payload_size: fn(u64, u64) -> usize,
    last_ticket: u64,
    /// The guarantees for each partition.
    guarantees: BTreeMap<u64, Guarantees>,
    /// The results of completed reads that have not been taken yet.
    reads: Vec<Result<RecordRange, ReadError>>,
    /// The entries that were reported as corrupt, by partition and index.
    pub corrupt: BTreeSet<(u64, u64)>,
    pub failure: Option<tidelog_wal::WalError>,
}

impl SyntheticHarness {
    /// Options with segments of `segment_bytes`. The WAL starts to rewrite old segments, sorting them by partition,
    /// when more than eight of them hold interleaved partitions.
    pub fn options(segment_bytes: u64) -> Options {
        Options {
            segment_bytes,
            batch_bytes_max: (segment_bytes as usize / 4).max(64 << 10),
            checkpoint_every: segment_bytes,
            interleaved_budget: 8 * segment_bytes,
            cache_bytes_max: 0,
            ..tiny_options()
        }
    }

    pub fn new(seed: u64, options: Options, payload_size: fn(u64, u64) -> usize) -> SyntheticHarness {
        let world = World::new(seed);
        let mut io = world.boot(NODE);
        let (wal, ..) = Wal::open(&mut io, options.clone(), &mut LossRecorder::default()).unwrap();
        let (guarantees, reads, corrupt) = Default::default();
        SyntheticHarness {
            world,
            options,
            io,
            wal,
            payload_size,
            last_ticket: 0,
            guarantees,
            reads,
            corrupt,
            failure: None,
        }
    }

    /// Whether the node is up and its WAL has not failed.
    pub fn is_running(&self) -> bool {
        self.io.is_alive() && self.failure.is_none()
    }

    pub fn stats(&self) -> Stats {
        self.wal.stats()
    }

    /// The paths of the files with this extension, in ascending order. Spares (`free-*`) are left out.
    pub fn files(&self, extension: &str) -> Vec<String> {
        let paths = self.world.files(NODE).into_iter().map(|(path, _)| path);
        Vec::from_iter(BTreeSet::from_iter(
            paths.filter(|path| path.ends_with(extension) && !path.contains("free-")),
        ))
    }

    /// Creates an empty file.
    pub fn create_file(&mut self, path: &str) {
        let mut disk = Foreground::new(&mut self.io);
        disk.run(Op::Open { path: path.into(), mode: OpenMode::Create }).unwrap();
        disk.run(Op::SyncDir { path: DIR.into() }).unwrap();
    }

    /// The used disk space, in segments.
    pub fn used_segments(&self) -> u64 {
        self.world.disk_used(NODE).div_ceil(self.options.segment_bytes)
    }

    /// Kills the node, and returns the report of the offline verifier, which reads the WAL without changing it.
    pub fn verify(&mut self) -> inspect::Report {
        self.world.kill(NODE);
        self.io = self.world.boot(NODE);
        inspect::verify(&mut self.io, DIR.as_ref(), InspectOptions::default()).unwrap()
    }

    /// Kills the node, and returns the error with which a recovery then fails.
    pub fn open_error(&mut self) -> Option<tidelog_wal::OpenError> {
        self.world.kill(NODE);
        self.io = self.world.boot(NODE);
        Wal::open(&mut self.io, self.options.clone(), &mut LossRecorder::default()).err()
    }

    /// Kills the node, and returns the intact batches as (file, offset, header).
    pub fn batches(&mut self) -> Vec<(String, u64, BatchHeader)> {
        self.world.kill(NODE);
        self.io = self.world.boot(NODE);
        super::reading::batches_on(&mut self.io)
    }

    /// Closes the WAL as a node's clean stop does, with a checkpoint.
    pub fn close(&mut self) {
        self.wal.close_with_checkpoint(&mut self.io, None, &mut |_, _| {});
    }

    /// Opens the WAL in a new process, and checks that it has upheld its guarantees. Returns `None` if the node went
    /// down meanwhile.
    pub fn open(&mut self) -> Option<RecoveryReport> {
        if self.io.is_alive() {
            self.world.kill(NODE);
        }
        self.io = self.world.boot(NODE);
        let mut losses = LossRecorder::default();
        let (wal, report, _) = match Wal::open(&mut self.io, self.options.clone(), &mut losses) {
            Err(_) if !self.io.is_alive() => return None,
            opened => opened.unwrap(),
        };
        (self.wal, self.failure) = (wal, None);
        self.corrupt.clear();
        self.reads.clear();
        // Lost entries that were never reported durable are torn writes, so truncate them. No other retained entry may
        // be lost.
        for (id, lost) in losses.0.into_iter().rev() {
            let is_retained = lost.last >= self.wal.low_water(id) && lost.first <= self.wal.last(id).index;
            if is_retained && lost.first > self.guarantees[&id.0].last.index {
                self.truncate(id.0, lost.first.0 - 1);
            } else {
                assert!(!is_retained, "partition {id} has lost the durable entries {lost:?}");
            }
        }
        for (&id, guarantees) in &mut self.guarantees {
            let id = PartitionId(id);
            let Guarantees { low_water, last } = *guarantees;
            assert!(self.wal.low_water(id) <= low_water, "partition {id} was trimmed too far");
            let generation = self.wal.generation_at(id, last.index);
            assert!(
                last.index < low_water || generation == Some(last.generation),
                "partition {id} is missing the durable entry {last:?}"
            );
        }
        Some(report)
    }

    /// Simulates a power loss, recovers, and reads everything back.
    pub fn crash_and_check(&mut self) {
        self.world.crash(NODE);
        self.open().unwrap();
        self.check_all_entries();
    }

    /// Runs one event-loop iteration, which waits for at most `timeout`.
    pub fn tick(&mut self, timeout: Duration) {
        self.wal.flush_with_checkpoint(&mut self.io, &mut |_, _| {});
        let mut completions = Vec::new();
        let mut events = Vec::new();
        let deadline = self.io.clock().now.after(timeout);
        self.io.poll(
            Wait::Until(self.wal.deadline().map_or(deadline, |wal_deadline| wal_deadline.min(deadline))),
            &mut completions,
        );
        completions
            .into_iter()
            .for_each(|completion| self.wal.complete(&mut self.io, completion, &mut events));
        self.wal.tick(&mut self.io, &mut events);
        for event in events {
            match event {
                WalEvent::Read { result, .. } => self.reads.push(result),
                WalEvent::Failed { error } => self.failure = Some(error),
                WalEvent::Corrupt { partition, first, last, .. } => {
                    self.corrupt.extend((first.0..=last.0).map(|index| (partition.0, index)));
                }
                _ => {}
            }
        }
    }

    /// Runs the event loop until `is_done` returns `true`, for at most a minute. Returns `false` if the node went down
    /// or the WAL failed.
    #[track_caller]
    pub fn run_until(&mut self, mut is_done: impl FnMut(&mut SyntheticHarness) -> bool) -> bool {
        let end = self.io.clock().now.after(Duration::from_secs(60));
        for _ in 0..1_000_000 {
            if !self.is_running() || is_done(self) {
                return self.is_running();
            }
            assert!(self.io.clock().now < end, "the WAL is stuck: {:?}", self.stats());
            self.tick(Duration::from_millis(100));
        }
        panic!("the WAL is busy-looping: {:?}", self.stats());
    }

    /// Lets time pass without traffic, and reports the free disk space as a shard does.
    pub fn idle_secs(&mut self, seconds: u64) {
        for _ in 0..seconds * 2 {
            self.report_space();
            let end = self.io.clock().now.after(Duration::from_millis(500));
            self.run_until(|harness| harness.io.clock().now >= end);
        }
    }

    /// Reports the free disk space to the WAL.
    pub fn report_space(&mut self) {
        self.world.disk_space(NODE).into_iter().for_each(|space| self.wal.record_space(space));
    }

    /// Waits until everything that was appended is durable.
    pub fn wait_until_durable(&mut self) {
        // The sequence number of the last batch with contents: the growing batch, or its predecessor if it is empty.
        let last_batch = self.wal.growing_batch() - u64::from(self.wal.growing_bytes() == 0);
        if self.run_until(|harness| harness.wal.durable_batch() >= last_batch) {
            self.guarantees
                .iter_mut()
                .for_each(|(id, guarantees)| guarantees.last = self.wal.last(PartitionId(*id)));
        }
    }

    /// Retries a call until the WAL accepts it.
    #[track_caller]
    fn retry(&mut self, mut call: impl FnMut(&mut Wal, Ticket) -> Result<(), Busy>) {
        self.last_ticket += 1;
        self.run_until(|harness| call(&mut harness.wal, Ticket(harness.last_ticket)).is_ok());
    }

    /// Returns the header and the payload of the entry that follows `previous`. The tests in `rewrite.rs` rely on the
    /// formula for the payload's bytes.
    fn make_entry(
        &self,
        partition: u64,
        previous: Position,
        generation: Generation,
    ) -> (RecordHeader, Vec<u8>) {
        let index = previous.index.next();
        let (offset, timestamp) = offset_and_time(Position::new(previous.index.next(), generation));
        // WALs with a different identity get different payloads.
        let salt = self.options.incarnation.0 ^ INCARNATION;
        let payload = vec![
            partition.wrapping_mul(31).wrapping_add(index.0 * 7 + generation.0 + salt) as u8;
            (self.payload_size)(partition, index.0)
        ];
        let header = RecordHeader {
            index,
            generation,
            prev_generation: previous.generation,
            offset,
            timestamp,
            batch: BatchHead::framed(3),
            cluster: self.options.cluster_tag,
            payload_len: payload.len() as u32,
            payload_crc: crc32c::crc32c(&payload),
            ..RecordHeader::new(RecordKind::Data, PartitionId(partition))
        };
        (header, payload)
    }

    pub fn last_index(&self, partition: u64) -> u64 {
        self.wal.last(PartitionId(partition)).index.0
    }

    /// The generation in the partition's hard state.
    fn generation(&self, id: PartitionId) -> Generation {
        let (generation, _vote) = self.wal.hard_state(id);
        generation
    }

    /// Moves the partition to its next generation by appending a hard state.
    pub fn next_generation(&mut self, partition: u64) {
        let (Generation(current), _) = self.wal.hard_state(PartitionId(partition));
        let generation = Generation(current + 1);
        self.guarantees.entry(partition).or_default();
        self.retry(|wal, ticket| wal.append_hard_state(ticket, PartitionId(partition), generation, None));
    }

    /// Appends the partition's next entry, without waiting for the WAL to accept it or to make it durable.
    pub fn try_append(&mut self, partition: u64) -> Result<(), Busy> {
        let id = PartitionId(partition);
        if self.generation(id) == Generation::ZERO {
            self.next_generation(partition);
        }
        let (header, payload) = self.make_entry(partition, self.wal.last(id), self.generation(id));
        self.last_ticket += 1;
        if self.is_running() {
            self.wal.append_entry(Ticket(self.last_ticket), &header, &payload)
        } else {
            Ok(())
        }
    }

    /// Appends an entry to each of `partitions`, and waits until they are durable. Stops early if the disk is full.
    pub fn write(&mut self, partitions: impl IntoIterator<Item = u64>) {
        for partition in partitions {
            self.run_until(|harness| harness.wal.is_full() || harness.try_append(partition).is_ok());
        }
        self.wait_until_durable();
    }

    /// Raises the low-water mark, so that `first` is the first retained index.
    pub fn trim(&mut self, partition: u64, first: u64) {
        let id = PartitionId(partition);
        let guarantees = self.guarantees.entry(partition).or_default();
        let first = Index(first).max(self.wal.low_water(id));
        guarantees.low_water = guarantees.low_water.max(first);
        self.retry(|wal, ticket| wal.append_low_water(ticket, id, first));
    }

    /// Truncates the log after `keep`. Later entries get a new generation.
    pub fn truncate(&mut self, partition: u64, keep: u64) {
        let id = PartitionId(partition);
        let keep = Position::new(Index(keep), self.wal.generation_at(id, Index(keep)).unwrap());
        self.guarantees.entry(partition).and_modify(|guarantees| guarantees.last = guarantees.last.min(keep));
        self.next_generation(partition);
        self.retry(|wal, ticket| wal.append_truncation(ticket, id, keep));
    }

    /// Deletes a partition, for which the WAL then guarantees nothing.
    pub fn forget(&mut self, partition: u64) {
        self.guarantees.insert(partition, Guarantees { low_water: Index(u64::MAX), last: Position::ZERO });
        self.retry(|wal, _| wal.append_forget(PartitionId(partition)));
    }

    fn position(&self, partition: u64, index: u64) -> Position {
        Position::new(Index(index), self.wal.generation_at(PartitionId(partition), Index(index)).unwrap())
    }

    /// Appends the corrupt entries again, as if peers had supplied them.
    pub fn repair(&mut self) {
        for (partition, index) in std::mem::take(&mut self.corrupt) {
            let generation = self.position(partition, index).generation;
            let (header, payload) =
                self.make_entry(partition, self.position(partition, index - 1), generation);
            let bytes = header.with_payload(&payload);
            self.retry(|wal, ticket| {
                wal.append_repair(ticket, PartitionId(partition), &bytes, &[header.meta()])
            });
        }
        self.wait_until_durable();
    }

    fn await_read(&mut self) -> Result<RecordRange, ReadError> {
        self.run_until(|harness| !harness.reads.is_empty());
        self.reads.pop().unwrap_or(Err(ReadError::Closed))
    }

    /// Reads and checks an entire log. Returns the total bytes of its intact entries, and the indexes of its corrupt
    /// entries.
    pub fn read_log(&mut self, partition: u64) -> (u64, Vec<u64>) {
        let id = PartitionId(partition);
        let last = self.wal.readable(PartitionId(partition));
        let mut next_index = self.wal.low_water(id).0.max(1);
        let mut bytes = 0;
        let mut corrupt_indexes = Vec::new();
        while next_index <= last.0 && self.is_running() {
            self.wal.read(&mut self.io, ReadId(0), id, Index(next_index), last, 1 << 20);
            let range = match self.await_read() {
                Ok(range) => range,
                // Read the intact entries before the corrupt entry first.
                Err(ReadError::Corrupt { index, .. }) if index.0 > next_index => {
                    self.wal.read(&mut self.io, ReadId(0), id, Index(next_index), index.prev(), 1 << 20);
                    self.await_read().unwrap()
                }
                Err(ReadError::Corrupt { through, .. }) => {
                    corrupt_indexes.extend(next_index..=through.0);
                    next_index = through.0 + 1;
                    continue;
                }
                Err(_) if !self.is_running() => break,
                Err(error) => panic!("partition {partition} index {next_index}: {error}"),
            };
            for (header, _, payload) in record::records_in_buffers(&range.buffers).map(Result::unwrap) {
                let generation = self.position(partition, next_index).generation;
                let (expected_header, expected_payload) =
                    self.make_entry(partition, self.position(partition, next_index - 1), generation);
                assert!(
                    (header, payload) == (expected_header, &expected_payload),
                    "partition {partition} index {next_index}"
                );
                next_index += 1;
            }
            bytes += range.bytes as u64;
        }
        (bytes, corrupt_indexes)
    }

    /// Reads and checks an entire log, and returns the indexes of its corrupt entries.
    pub fn corrupt_indexes(&mut self, partition: u64) -> Vec<u64> {
        let (_, corrupt_indexes) = self.read_log(partition);
        corrupt_indexes
    }

    /// Reads every entry, and looks up the middle entry of each log by offset and by time.
    #[track_caller]
    pub fn check_all_entries(&mut self) {
        self.wait_until_durable();
        for id in Vec::from_iter(self.wal.partitions()) {
            assert_eq!(self.corrupt_indexes(id.0), [], "corrupt entries of partition {id}");
            let first = self.wal.low_water(id).0.max(1);
            let last = self.last_index(id.0);
            if first > last || !self.is_running() {
                continue;
            }
            let middle = first.midpoint(last);
            let (offset, time) = offset_and_time(self.position(id.0, middle));
            let shares_time = middle > first && offset_and_time(self.position(id.0, middle - 1)).1 == time;
            // The offset is that of the last of the entry's three records. A lookup by time finds the first entry with
            // that timestamp.
            for (seek, expected) in [
                (Seek::Offset(Offset(offset.0 + 2)), middle),
                (Seek::Time(time), middle - u64::from(shares_time)),
            ] {
                self.wal.read_at(&mut self.io, ReadId(0), id, seek, Index(last), 1);
                let found = self.await_read().map(|range| range.first.0);
                assert!(
                    found == Ok(expected) || !self.is_running(),
                    "partition {id}: {seek:?} finds {found:?}, not {expected}"
                );
            }
        }
    }
}
