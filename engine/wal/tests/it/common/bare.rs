//! A WAL whose entries follow from their positions. Unlike those of [`super::Rig`], its checkpoints hold no payloads, so
//! they are as small and as frequent as a node's.

use super::{DIR, NODE, STORE, keys, tiny};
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
    Busy, LostEntries, Options, ReadError, ReadId, RecordRun, RecoveryReport, Replay, Seek, Stats, Wal,
    WalEvent,
};

/// The bounds within which an opening must find a log.
#[derive(Clone, Copy, Debug, Default)]
struct Promised {
    /// No later entry was released.
    low_water: Index,
    /// This entry was durable, and was not truncated since.
    last: Position,
}

/// The entries that an opening reports as lost.
#[derive(Default)]
struct Losses(Vec<(PartitionId, LostEntries)>);

impl Replay for Losses {
    fn entry(&mut self, _: PartitionId, _: &EntryMeta, _: &[u8]) {}
    fn truncate(&mut self, partition: PartitionId, keep: Position) {
        self.0.retain(|(of, lost)| *of != partition || lost.first <= keep.index);
    }
    fn hard_state(&mut self, _: PartitionId, _: Generation, _: Option<NodeId>) {}
    fn damaged(&mut self, partition: PartitionId, lost: LostEntries) {
        self.0.push((partition, lost));
    }
    fn moved(&mut self, _: PartitionId, _: &EntryMeta, _: &[u8]) {}
    fn high_water(&mut self, _: PartitionId, _: Index) {}
    fn checkpoint(&mut self, _: PartitionId, _: &[u8]) {}
}

pub struct Bare {
    pub world: World,
    pub options: Options,
    io: SimIo,
    pub wal: Wal,
    /// The payload bytes of an entry, by partition and index.
    pub size: fn(u64, u64) -> usize,
    ticket: u64,
    promised: BTreeMap<u64, Promised>,
    reads: Vec<Result<RecordRun, ReadError>>,
    /// The entries that were reported as damaged, by partition and index.
    pub damaged: BTreeSet<(u64, u64)>,
    pub has_failed: bool,
}

impl Bare {
    /// Options with segments of `segment_bytes`, and a budget of eight.
    pub fn options(segment_bytes: u64) -> Options {
        Options {
            segment_bytes,
            batch_bytes_max: (segment_bytes as usize / 4).max(64 << 10),
            checkpoint_every: segment_bytes,
            log_bytes_target: 8 * segment_bytes,
            cache_bytes_max: 0,
            ..tiny()
        }
    }

    pub fn new(seed: u64, options: Options, size: fn(u64, u64) -> usize) -> Bare {
        let world = World::new(seed);
        let mut io = world.node(NODE);
        let (wal, ..) = Wal::open(&mut io, options.clone(), &mut Losses::default()).unwrap();
        let (promised, reads, damaged) = Default::default();
        Bare { world, options, io, wal, size, ticket: 0, promised, reads, damaged, has_failed: false }
    }

    pub fn works(&self) -> bool {
        self.io.is_alive() && !self.has_failed
    }

    pub fn stats(&self) -> Stats {
        self.wal.stats()
    }

    /// The files with this extension, ascending.
    pub fn files(&self, extension: &str) -> Vec<String> {
        let all = self.world.files(NODE).into_iter().map(|(path, _)| path);
        Vec::from_iter(BTreeSet::from_iter(
            all.filter(|path| path.ends_with(extension) && !path.contains("free-")),
        ))
    }

    /// Creates an empty file.
    pub fn create(&mut self, path: &str) {
        let mut disk = Foreground::new(&mut self.io);
        disk.run(Op::Open { path: path.into(), mode: OpenMode::Create }).unwrap();
        disk.run(Op::SyncDir { path: DIR.into() }).unwrap();
    }

    /// The used part of the disk, in segments.
    pub fn used(&self) -> u64 {
        self.world.disk_used(NODE).div_ceil(self.options.segment_bytes)
    }

    /// The tools' report. The node is killed for it.
    pub fn verify(&mut self) -> inspect::Report {
        self.world.kill(NODE);
        self.io = self.world.node(NODE);
        inspect::verify(&mut self.io, DIR.as_ref(), InspectOptions::default()).unwrap()
    }

    /// The intact batches, as (file, offset, header). The node is killed for it.
    pub fn batches(&mut self) -> Vec<(String, u64, BatchHeader)> {
        self.world.kill(NODE);
        self.io = self.world.node(NODE);
        super::reading::batches_on(&mut self.io)
    }

    /// Closes the WAL as a node's clean stop does, with a checkpoint.
    pub fn close(&mut self) {
        self.wal.close_saving(&mut self.io, None, &mut |_, _| {});
    }

    /// Opens the WAL in a new process, and checks that it has kept its promises. Returns `None` if the node went down
    /// meanwhile.
    pub fn open(&mut self) -> Option<RecoveryReport> {
        if self.io.is_alive() {
            self.world.kill(NODE);
        }
        self.io = self.world.node(NODE);
        let mut losses = Losses::default();
        let (wal, report, _) = match Wal::open(&mut self.io, self.options.clone(), &mut losses) {
            Err(_) if !self.io.is_alive() => return None,
            opened => opened.unwrap(),
        };
        (self.wal, self.has_failed) = (wal, false);
        self.damaged.clear();
        self.reads.clear();
        for (id, lost) in losses.0.into_iter().rev() {
            let is_kept = lost.last >= self.wal.low_water(id) && lost.first <= self.wal.last(id).index;
            if is_kept && lost.first > self.promised[&id.0].last.index {
                self.truncate(id.0, lost.first.0 - 1);
            } else {
                assert!(!is_kept, "partition {id} has lost the durable {lost:?}");
            }
        }
        for (&id, promised) in &mut self.promised {
            let (id, Promised { low_water, last }) = (PartitionId(id), *promised);
            assert!(self.wal.low_water(id) <= low_water, "partition {id}");
            let generation = self.wal.generation_at(id, last.index);
            assert!(
                last.index < low_water || generation == Some(last.generation),
                "partition {id}: {last:?}"
            );
        }
        Some(report)
    }

    /// Cuts the power, and reads everything after the opening.
    pub fn crash_and_check(&mut self) {
        self.world.crash(NODE);
        self.open().unwrap();
        self.check();
    }

    /// Runs one turn, which waits at most `most`.
    pub fn turn_for(&mut self, most: Duration) {
        self.wal.flush_saving(&mut self.io, &mut |_, _| {});
        let (mut got, mut events) = (Vec::new(), Vec::new());
        let latest = self.io.clock().now.after(most);
        self.io.poll(Wait::Until(self.wal.deadline().map_or(latest, |at| at.min(latest))), &mut got);
        got.into_iter().for_each(|completion| self.wal.complete(&mut self.io, completion, &mut events));
        self.wal.tick(&mut self.io, &mut events);
        for event in events {
            match event {
                WalEvent::Read { result, .. } => self.reads.push(result),
                WalEvent::Failed { .. } => self.has_failed = true,
                WalEvent::Damaged { partition, first, last, .. } => {
                    self.damaged.extend((first.0..=last.0).map(|index| (partition.0, index)));
                }
                _ => {}
            }
        }
    }

    /// Runs turns until `is_done`, for at most a minute. Returns `false` if the node went down or the WAL failed.
    #[track_caller]
    pub fn until(&mut self, mut is_done: impl FnMut(&mut Bare) -> bool) -> bool {
        let end = self.io.clock().now.after(Duration::from_secs(60));
        for _ in 0..1_000_000 {
            if !self.works() || is_done(self) {
                return self.works();
            }
            assert!(self.io.clock().now < end, "the WAL is stuck: {:?}", self.stats());
            self.turn_for(Duration::from_millis(100));
        }
        panic!("the WAL spins: {:?}", self.stats());
    }

    /// Lets time pass without traffic, and reports the disk's space as a shard does.
    pub fn rest(&mut self, seconds: u64) {
        for _ in 0..seconds * 2 {
            self.tell_space();
            let end = self.io.clock().now.after(Duration::from_millis(500));
            self.until(|bare| bare.io.clock().now >= end);
        }
    }

    pub fn tell_space(&mut self) {
        self.world.disk_space(NODE).into_iter().for_each(|space| self.wal.note_space(space));
    }

    /// Waits until all that was appended is durable.
    pub fn sync(&mut self) {
        let batch = self.wal.growing_batch() - u64::from(self.wal.growing_bytes() == 0);
        if self.until(|bare| bare.wal.durable_batch() >= batch) {
            self.promised
                .iter_mut()
                .for_each(|(id, promised)| promised.last = self.wal.last(PartitionId(*id)));
        }
    }

    /// Repeats a call until the WAL takes it.
    #[track_caller]
    fn insist(&mut self, mut call: impl FnMut(&mut Wal, Ticket) -> Result<(), Busy>) {
        self.ticket += 1;
        self.until(|bare| call(&mut bare.wal, Ticket(bare.ticket)).is_ok());
    }

    fn entry(&self, partition: u64, previous: Position, generation: Generation) -> (RecordHeader, Vec<u8>) {
        let (index, (offset, timestamp)) =
            (previous.index.next(), keys(Position::new(previous.index.next(), generation)));
        // WALs with another identity have other payloads.
        let salt = self.options.store.0 ^ STORE;
        let payload = vec![
            partition.wrapping_mul(31).wrapping_add(index.0 * 7 + generation.0 + salt) as u8;
            (self.size)(partition, index.0)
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

    pub fn last(&self, partition: u64) -> u64 {
        self.wal.last(PartitionId(partition)).index.0
    }

    /// Begins the partition's next generation.
    pub fn vote(&mut self, partition: u64) {
        let generation = Generation(self.wal.hard_state(PartitionId(partition)).0.0 + 1);
        self.promised.entry(partition).or_default();
        self.insist(|wal, ticket| wal.append_hard_state(ticket, PartitionId(partition), generation, None));
    }

    pub fn try_append(&mut self, partition: u64) -> Result<(), Busy> {
        let id = PartitionId(partition);
        if self.wal.hard_state(id).0 == Generation::ZERO {
            self.vote(partition);
        }
        let (header, payload) = self.entry(partition, self.wal.last(id), self.wal.hard_state(id).0);
        self.ticket += 1;
        if self.works() { self.wal.append_entry(Ticket(self.ticket), &header, &payload) } else { Ok(()) }
    }

    /// Appends an entry to each of `partitions`, and waits until they are durable. A full disk ends it early.
    pub fn write(&mut self, partitions: impl IntoIterator<Item = u64>) {
        for partition in partitions {
            self.until(|bare| bare.wal.is_full() || bare.try_append(partition).is_ok());
        }
        self.sync();
    }

    pub fn trim(&mut self, partition: u64, first: u64) {
        let (id, promised) = (PartitionId(partition), self.promised.entry(partition).or_default());
        let first = Index(first).max(self.wal.low_water(id));
        promised.low_water = promised.low_water.max(first);
        self.insist(|wal, ticket| wal.append_low_water(ticket, id, first));
    }

    /// Truncates the log, whose next entries get a new generation.
    pub fn truncate(&mut self, partition: u64, keep: u64) {
        let id = PartitionId(partition);
        let keep = Position::new(Index(keep), self.wal.generation_at(id, Index(keep)).unwrap());
        self.promised.entry(partition).and_modify(|promised| promised.last = promised.last.min(keep));
        self.vote(partition);
        self.insist(|wal, ticket| wal.append_truncation(ticket, id, keep));
    }

    pub fn forget(&mut self, partition: u64) {
        self.promised.insert(partition, Promised { low_water: Index(u64::MAX), last: Position::ZERO });
        self.insist(|wal, _| wal.append_forget(PartitionId(partition)));
    }

    fn position(&self, partition: u64, index: u64) -> Position {
        Position::new(Index(index), self.wal.generation_at(PartitionId(partition), Index(index)).unwrap())
    }

    /// Writes the damaged entries again, as peers would supply them.
    pub fn repair(&mut self) {
        for (partition, index) in std::mem::take(&mut self.damaged) {
            let generation = self.position(partition, index).generation;
            let (header, payload) = self.entry(partition, self.position(partition, index - 1), generation);
            let bytes = header.with_payload(&payload);
            self.insist(|wal, ticket| {
                wal.append_repair(ticket, PartitionId(partition), &bytes, &[header.meta()])
            });
        }
        self.sync();
    }

    fn answer(&mut self) -> Result<RecordRun, ReadError> {
        self.until(|bare| !bare.reads.is_empty());
        self.reads.pop().unwrap_or(Err(ReadError::Closed))
    }

    /// Reads and checks a whole log. Returns the bytes of its whole entries, and the others.
    pub fn replay(&mut self, partition: u64) -> (u64, Vec<u64>) {
        let (id, last) = (PartitionId(partition), self.wal.sequenced(PartitionId(partition)));
        let (mut next, mut bytes, mut damaged) = (self.wal.low_water(id).0.max(1), 0, Vec::new());
        while next <= last.0 && self.works() {
            self.wal.read(&mut self.io, ReadId(0), id, Index(next), last, 1 << 20);
            let run = match self.answer() {
                Ok(run) => run,
                Err(ReadError::Damaged { index, .. }) if index.0 > next => {
                    self.wal.read(&mut self.io, ReadId(0), id, Index(next), index.prev(), 1 << 20);
                    self.answer().unwrap()
                }
                Err(ReadError::Damaged { through, .. }) => {
                    damaged.extend(next..=through.0);
                    next = through.0 + 1;
                    continue;
                }
                Err(_) if !self.works() => break,
                Err(error) => panic!("partition {partition} index {next}: {error}"),
            };
            for (header, _, payload) in record::in_pieces(&run.pieces).map(Result::unwrap) {
                let generation = self.position(partition, next).generation;
                let expected = self.entry(partition, self.position(partition, next - 1), generation);
                assert!((header, payload) == (expected.0, &expected.1), "partition {partition} index {next}");
                next += 1;
            }
            bytes += run.bytes as u64;
        }
        (bytes, damaged)
    }

    /// Reads every entry, and finds the middle one of each log by its offset and its time.
    #[track_caller]
    pub fn check(&mut self) {
        self.sync();
        for id in Vec::from_iter(self.wal.partitions()) {
            assert_eq!(self.replay(id.0).1, [], "damaged entries of partition {id}");
            let (first, last) = (self.wal.low_water(id).0.max(1), self.last(id.0));
            if first > last || !self.works() {
                continue;
            }
            let middle = first.midpoint(last);
            let (offset, time) = keys(self.position(id.0, middle));
            let shares_time = middle > first && keys(self.position(id.0, middle - 1)).1 == time;
            for (seek, wanted) in [
                (Seek::Offset(Offset(offset.0 + 2)), middle),
                (Seek::Time(time), middle - u64::from(shares_time)),
            ] {
                self.wal.read_at(&mut self.io, ReadId(0), id, seek, Index(last), 1);
                let found = self.answer().map(|run| run.first.0);
                assert!(
                    found == Ok(wanted) || !self.works(),
                    "partition {id}: {seek:?} finds {found:?}, not {wanted}"
                );
            }
        }
    }
}
