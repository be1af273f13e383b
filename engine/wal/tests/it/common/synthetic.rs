//! A test harness whose entries are derived from their positions, so it needs no model of their payloads. Unlike those
//! of [`super::ModelHarness`], its checkpoints contain no payloads, so they are as small and as frequent as a real node's.

use super::{DIR, NODE, STORE, offset_and_time, tiny_options};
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

/// The entries that recovery reports as lost.
#[derive(Default)]
struct LossRecorder(Vec<(PartitionId, LostEntries)>);

impl Replay for LossRecorder {
    fn entry(&mut self, _: PartitionId, _: &EntryMeta, _: &[u8]) {}
    fn truncate(&mut self, partition: PartitionId, keep: Position) {
        self.0.retain(|(other, lost)| *other != partition || lost.first <= keep.index);
    }
    fn hard_state(&mut self, _: PartitionId, _: Generation, _: Option<NodeId>) {}
    fn corrupt(&mut self, partition: PartitionId, lost: LostEntries) {
        self.0.push((partition, lost));
    }
    fn moved(&mut self, _: PartitionId, _: &EntryMeta, _: &[u8]) {}
    fn high_water(&mut self, _: PartitionId, _: Index) {}
    fn checkpoint(&mut self, _: PartitionId, _: &[u8]) {}
}

pub struct SyntheticHarness {
    pub world: World,
    pub options: Options,
    io: SimIo,
    pub wal: Wal,
    /// Returns the payload size of an entry in bytes, given its partition and index.
    pub payload_size: fn(u64, u64) -> usize,
    last_ticket: u64,
    guarantees: BTreeMap<u64, Guarantees>,
    reads: Vec<Result<RecordRange, ReadError>>,
    /// The entries that were reported as corrupt, by partition and index.
    pub corrupt: BTreeSet<(u64, u64)>,
    pub has_failed: bool,
}

impl SyntheticHarness {
    /// Options with segments of `segment_bytes`, and a budget of eight interleaved segments.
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
            has_failed: false,
        }
    }

    /// Whether the node is up and its WAL has not failed.
    pub fn is_running(&self) -> bool {
        self.io.is_alive() && !self.has_failed
    }

    pub fn stats(&self) -> Stats {
        self.wal.stats()
    }

    /// The files with this extension, excluding spares, in ascending order.
    pub fn files(&self, extension: &str) -> Vec<String> {
        let all = self.world.files(NODE).into_iter().map(|(path, _)| path);
        Vec::from_iter(BTreeSet::from_iter(
            all.filter(|path| path.ends_with(extension) && !path.contains("free-")),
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

    /// Kills the node, and returns the report of the offline verifier.
    pub fn verify(&mut self) -> inspect::Report {
        self.world.kill(NODE);
        self.io = self.world.boot(NODE);
        inspect::verify(&mut self.io, DIR.as_ref(), InspectOptions::default()).unwrap()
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
        (self.wal, self.has_failed) = (wal, false);
        self.corrupt.clear();
        self.reads.clear();
        for (id, lost) in losses.0.into_iter().rev() {
            let is_retained = lost.last >= self.wal.low_water(id) && lost.first <= self.wal.last(id).index;
            if is_retained && lost.first > self.guarantees[&id.0].last.index {
                self.truncate(id.0, lost.first.0 - 1);
            } else {
                assert!(!is_retained, "partition {id} has lost the durable entries {lost:?}");
            }
        }
        for (&id, guarantees) in &mut self.guarantees {
            let (id, Guarantees { low_water, last }) = (PartitionId(id), *guarantees);
            assert!(self.wal.low_water(id) <= low_water, "partition {id}");
            let generation = self.wal.generation_at(id, last.index);
            assert!(
                last.index < low_water || generation == Some(last.generation),
                "partition {id}: {last:?}"
            );
        }
        Some(report)
    }

    /// Simulates a power loss, recovers, and reads everything back.
    pub fn crash_and_check(&mut self) {
        self.world.crash(NODE);
        self.open().unwrap();
        self.check();
    }

    /// Runs one event-loop iteration, which waits for at most `timeout`.
    pub fn tick(&mut self, timeout: Duration) {
        self.wal.flush_with_checkpoint(&mut self.io, &mut |_, _| {});
        let (mut completions, mut events) = (Vec::new(), Vec::new());
        let deadline = self.io.clock().now.after(timeout);
        self.io
            .poll(Wait::Until(self.wal.deadline().map_or(deadline, |at| at.min(deadline))), &mut completions);
        completions
            .into_iter()
            .for_each(|completion| self.wal.complete(&mut self.io, completion, &mut events));
        self.wal.tick(&mut self.io, &mut events);
        for event in events {
            match event {
                WalEvent::Read { result, .. } => self.reads.push(result),
                WalEvent::Failed { .. } => self.has_failed = true,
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

    pub fn report_space(&mut self) {
        self.world.disk_space(NODE).into_iter().for_each(|space| self.wal.record_space(space));
    }

    /// Waits until everything that was appended is durable.
    pub fn sync(&mut self) {
        let batch = self.wal.growing_batch() - u64::from(self.wal.growing_bytes() == 0);
        if self.run_until(|harness| harness.wal.durable_batch() >= batch) {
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

    fn make_entry(
        &self,
        partition: u64,
        previous: Position,
        generation: Generation,
    ) -> (RecordHeader, Vec<u8>) {
        let (index, (offset, timestamp)) =
            (previous.index.next(), offset_and_time(Position::new(previous.index.next(), generation)));
        // WALs with a different identity get different payloads.
        let salt = self.options.incarnation.0 ^ STORE;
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
            batch: BatchHead { format: 1, count: 3 },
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

    /// Moves the partition to its next generation by appending a hard state.
    pub fn next_generation(&mut self, partition: u64) {
        let generation = Generation(self.wal.hard_state(PartitionId(partition)).0.0 + 1);
        self.guarantees.entry(partition).or_default();
        self.retry(|wal, ticket| wal.append_hard_state(ticket, PartitionId(partition), generation, None));
    }

    pub fn try_append(&mut self, partition: u64) -> Result<(), Busy> {
        let id = PartitionId(partition);
        if self.wal.hard_state(id).0 == Generation::ZERO {
            self.next_generation(partition);
        }
        let (header, payload) = self.make_entry(partition, self.wal.last(id), self.wal.hard_state(id).0);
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
        self.sync();
    }

    pub fn trim(&mut self, partition: u64, first: u64) {
        let (id, guarantees) = (PartitionId(partition), self.guarantees.entry(partition).or_default());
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
        self.sync();
    }

    fn await_read(&mut self) -> Result<RecordRange, ReadError> {
        self.run_until(|harness| !harness.reads.is_empty());
        self.reads.pop().unwrap_or(Err(ReadError::Closed))
    }

    /// Reads and checks an entire log. Returns the total bytes of its intact entries, and the indexes of its corrupt
    /// entries.
    pub fn read_log(&mut self, partition: u64) -> (u64, Vec<u64>) {
        let (id, last) = (PartitionId(partition), self.wal.sequenced(PartitionId(partition)));
        let (mut next, mut bytes, mut corrupt) = (self.wal.low_water(id).0.max(1), 0, Vec::new());
        while next <= last.0 && self.is_running() {
            self.wal.read(&mut self.io, ReadId(0), id, Index(next), last, 1 << 20);
            let range = match self.await_read() {
                Ok(range) => range,
                Err(ReadError::Corrupt { index, .. }) if index.0 > next => {
                    self.wal.read(&mut self.io, ReadId(0), id, Index(next), index.prev(), 1 << 20);
                    self.await_read().unwrap()
                }
                Err(ReadError::Corrupt { through, .. }) => {
                    corrupt.extend(next..=through.0);
                    next = through.0 + 1;
                    continue;
                }
                Err(_) if !self.is_running() => break,
                Err(error) => panic!("partition {partition} index {next}: {error}"),
            };
            for (header, _, payload) in record::records_in_buffers(&range.buffers).map(Result::unwrap) {
                let generation = self.position(partition, next).generation;
                let expected = self.make_entry(partition, self.position(partition, next - 1), generation);
                assert!((header, payload) == (expected.0, &expected.1), "partition {partition} index {next}");
                next += 1;
            }
            bytes += range.bytes as u64;
        }
        (bytes, corrupt)
    }

    /// Reads every entry, and looks up the middle entry of each log by offset and by time.
    #[track_caller]
    pub fn check(&mut self) {
        self.sync();
        for id in Vec::from_iter(self.wal.partitions()) {
            assert_eq!(self.read_log(id.0).1, [], "corrupt entries of partition {id}");
            let (first, last) = (self.wal.low_water(id).0.max(1), self.last_index(id.0));
            if first > last || !self.is_running() {
                continue;
            }
            let middle = first.midpoint(last);
            let (offset, time) = offset_and_time(self.position(id.0, middle));
            let shares_time = middle > first && offset_and_time(self.position(id.0, middle - 1)).1 == time;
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
