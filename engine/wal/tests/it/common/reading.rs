//! Helpers that read the WAL and compare it with the model, and that list its files, batches and checkpoints.

use super::{DIR, ModelHarness, NODE, offset_and_time};
use std::collections::BTreeMap;
use std::path::Path;
use tidelog_io::Wait;
use tidelog_sim::SimIo;
use tidelog_types::{Index, Offset, PartitionId, RecordHeader, RecordKind, record};
use tidelog_wal::format::{BATCHES_START, BatchHeader};
use tidelog_wal::{OpenError, ReadError, ReadId, RecordRange, Seek, inspect};

/// The batches of a closed WAL, as (file, offset, header).
pub fn batches(harness: &mut ModelHarness) -> Vec<(String, u64, BatchHeader)> {
    batches_on(&mut harness.boot())
}

pub(super) fn batches_on(io: &mut SimIo) -> Vec<(String, u64, BatchHeader)> {
    let mut batches = Vec::new();
    let mut visit = |item: inspect::Item<'_>| {
        if let inspect::Item::Batch { file, offset, header, .. } = item {
            batches.push((file.display().to_string(), offset, *header));
        }
    };
    inspect::walk(io, Path::new(DIR), Default::default(), &mut visit).unwrap();
    batches
}

/// The paths of a WAL's segments, in order. Spares (`free-*`) are left out.
pub fn segments(harness: &ModelHarness) -> Vec<String> {
    let is_segment = |path: &str| path.starts_with(DIR) && path.ends_with(".wal") && !path.contains("free-");
    let mut files: Vec<_> =
        harness.world.files(NODE).into_iter().map(|(path, _)| path).filter(|path| is_segment(path)).collect();
    files.sort_unstable();
    files
}

/// The paths of the summaries, in order.
pub fn summaries(harness: &ModelHarness) -> Vec<String> {
    let mut files: Vec<_> = harness
        .world
        .files(NODE)
        .into_iter()
        .map(|(path, _)| path)
        .filter(|path| path.ends_with(".summary"))
        .collect();
    files.sort_unstable();
    files
}

/// The checkpoints that the WAL's batches reference or contain.
///
/// A checkpoint is stored in the WAL itself, as chunk records and an end record. Each batch header references the two
/// newest checkpoints by the LSNs of the batches that hold their end records.
#[derive(Default, Debug)]
pub struct Checkpoints {
    /// The checkpoint that the first batch of the newest written segment references.
    pub first_reference: u64,
    /// The two checkpoints that the last batch references, as (newer, older).
    pub last_references: (u64, u64),
    /// The LSN of each checkpoint whose end record exists, keyed by the LSN of the batch that holds that record.
    pub lsn_by_end_batch: BTreeMap<u64, u64>,
    /// The chunks, as (checkpoint LSN, file, offset).
    pub chunks: Vec<(u64, String, u64)>,
}

/// Drops the WAL, and lists the checkpoints on its disk.
pub fn checkpoints(harness: &mut ModelHarness) -> Checkpoints {
    harness.wal = None;
    let mut checkpoints = Checkpoints::default();
    let mut batch_lsn = 0;
    harness.walk(|item| match item {
        inspect::Item::Batch { header, offset, .. } => {
            batch_lsn = header.lsn.0;
            checkpoints.last_references = (header.checkpoint.0, header.older_checkpoint.0);
            if offset == BATCHES_START {
                checkpoints.first_reference = header.checkpoint.0;
            }
        }
        // The records of a checkpoint store its LSN in their `generation` field.
        inspect::Item::Record { header, file, offset, .. } => match header.kind {
            RecordKind::CheckpointEnd => {
                _ = checkpoints.lsn_by_end_batch.insert(batch_lsn, header.generation.0)
            }
            RecordKind::CheckpointChunk => {
                checkpoints.chunks.push((header.generation.0, file.display().to_string(), offset));
            }
            _ => {}
        },
        _ => {}
    });
    checkpoints
}

impl Checkpoints {
    /// Flips a bit in every chunk of the checkpoints at these LSNs.
    pub fn corrupt(&self, harness: &ModelHarness, lsns: &[u64]) {
        for (_, file, offset) in self.chunks.iter().filter(|(lsn, ..)| lsns.contains(lsn)) {
            // The chunk's payload begins after a record header of 64 bytes.
            assert!(harness.world.flip_bit(NODE, file, offset + 70));
        }
    }
}

impl ModelHarness {
    /// Ends the node's process, and starts another one.
    pub fn boot(&mut self) -> SimIo {
        self.io = None;
        self.world.boot(NODE)
    }

    /// Runs the offline verifier, which predicts the result of recovery without changing any file, in a new process.
    pub fn verify(&mut self) -> Result<inspect::Report, OpenError> {
        inspect::verify(&mut self.boot(), Path::new(DIR), Default::default())
    }

    /// Visits everything in the directory, in a new process.
    pub fn walk(&mut self, mut visit: impl FnMut(inspect::Item<'_>)) -> inspect::Report {
        inspect::walk(&mut self.boot(), Path::new(DIR), Default::default(), &mut visit).unwrap()
    }

    /// The records of one kind on disk, as (file, offset, header).
    pub fn find_records(&mut self, kind: RecordKind) -> std::vec::IntoIter<(String, u64, RecordHeader)> {
        let mut records = Vec::new();
        self.walk(|item| {
            if let inspect::Item::Record { file, offset, header, .. } = item
                && header.kind == kind
            {
                records.push((file.display().to_string(), offset, *header));
            }
        });
        records.into_iter()
    }

    /// Starts a read, and returns the id under which its result will appear in `reads`.
    pub fn start_read(&mut self, partition: u64, first: u64, last: u64, bytes_max: usize) -> u64 {
        self.next_read += 1;
        let wal = self.wal.as_mut().unwrap();
        let io = self.io.as_mut().unwrap();
        wal.read(io, ReadId(self.next_read), PartitionId(partition), Index(first), Index(last), bytes_max);
        self.next_read
    }

    /// Reads entries and waits for the result.
    pub fn read(
        &mut self,
        partition: u64,
        first: u64,
        last: u64,
        bytes_max: usize,
    ) -> Result<RecordRange, tidelog_wal::ReadError> {
        let read_id = self.start_read(partition, first, last, bytes_max);
        self.await_read(read_id)
    }

    /// Reads from an offset or a time onwards, and waits for the result.
    pub fn read_at(
        &mut self,
        partition: u64,
        seek: Seek,
        bytes_max: usize,
    ) -> Result<RecordRange, ReadError> {
        let read_id = self.start_read_at(partition, seek, bytes_max);
        self.await_read(read_id)
    }

    /// Like [`Self::start_read`], from an offset or a time onwards.
    pub fn start_read_at(&mut self, partition: u64, seek: Seek, bytes_max: usize) -> u64 {
        self.next_read += 1;
        let wal = self.wal.as_mut().unwrap();
        let io = self.io.as_mut().unwrap();
        wal.read_at(io, ReadId(self.next_read), PartitionId(partition), seek, Index(u64::MAX), bytes_max);
        self.next_read
    }

    /// Returns three lookups for an entry, each with the index that it must find: one by the offset of the last of the
    /// entry's three records, one by its timestamp, and one by the timestamp of its records. If the previous entry has
    /// the same timestamp, the lookups by time find that entry.
    pub fn seeks(&self, partition: u64, index: u64) -> [(Seek, u64); 3] {
        let state = &self.model[&partition];
        let (offset, time) = offset_and_time(state.position(index));
        let shares_time =
            index > state.low_water.max(1) && offset_and_time(state.position(index - 1)).1 == time;
        let first_at_time = index - u64::from(shares_time);
        let by_record_time = Seek::RecordTime { from: Offset::ZERO, min: tidelog_types::RecordMs(time.0) };
        [
            (Seek::Offset(Offset(offset.0 + 2)), index),
            (Seek::Time(time), first_at_time),
            (by_record_time, first_at_time),
        ]
    }

    /// Finds an entry by offset and by time. Returns `false` if the node went down meanwhile.
    pub fn check_seeks(&mut self, partition: u64, index: u64) -> bool {
        for (seek, expected) in self.seeks(partition, index) {
            // `floor` returns a lower bound of the index. So does `find_cached`, as its error, if the entry is not in
            // memory.
            assert!(self.wal().floor(PartitionId(partition), seek).0 <= expected, "{seek:?}");
            let cached_result = self.wal().find_cached(PartitionId(partition), seek);
            assert!(
                cached_result
                    .map_or_else(|lower_bound| lower_bound.0 <= expected, |found| found.0 == expected),
                "{seek:?}: {cached_result:?}"
            );
            match self.read_at(partition, seek, 1) {
                Ok(range) => assert_eq!(range.first.0, expected, "partition {partition}: {seek:?}"),
                Err(_) if !self.is_alive() => return false,
                // The timestamp of a lost entry is unknown, so that entry may be the target.
                Err(ReadError::Corrupt { index, through, .. })
                    if self.lost.contains_key(&(partition, index.0))
                        && (index.0..=through.0 + 1).contains(&expected) => {}
                Err(e) => panic!("partition {partition}: {seek:?}, index {expected}: {e}"),
            }
        }
        true
    }

    pub fn await_read(&mut self, read_id: u64) -> Result<RecordRange, ReadError> {
        loop {
            self.tick();
            if let Some(result) = self.reads.remove(&read_id) {
                return result;
            }
            self.poll(Wait::Forever);
        }
    }

    /// Compares the records of a read with the model.
    pub fn check_records(&mut self, partition: u64, range: &RecordRange) {
        let state = self.model[&partition].clone();
        assert_eq!(range.prev_generation, state.position(range.first.0 - 1).generation);
        let mut index = range.first.0;
        for item in record::records_in_buffers(&range.buffers) {
            let (header, _, payload) = item.expect("each buffer holds complete records");
            assert_eq!(header.verify_payload(payload), Ok(()));
            let (generation, expected) = &state.entries[index as usize - 1];
            assert_eq!(
                (header.partition.0, header.index.0, header.generation.0),
                (partition, index, *generation)
            );
            assert!(
                payload == expected,
                "partition {partition} index {index}: the payload differs from the model"
            );
            index += 1;
        }
        assert_eq!(index, range.last.0 + 1);
        assert_eq!(range.bytes, range.buffers.iter().map(bytes::Bytes::len).sum::<usize>());
    }

    /// Reads every entry of the submitted batches back, and compares it with the model. A read of a lost entry must
    /// fail. Returns `false` if the node went down meanwhile.
    pub fn check_all_entries(&mut self) -> bool {
        for (partition, state) in self.model.clone() {
            let last_submitted = self.wal().readable(PartitionId(partition)).0;
            assert!(last_submitted <= state.entries.len() as u64);
            let mut next_index = state.low_water.max(1);
            while next_index <= last_submitted {
                if self.lost.contains_key(&(partition, next_index)) {
                    match self.read(partition, next_index, last_submitted, 20 << 10) {
                        Err(ReadError::Corrupt { index, .. }) => assert_eq!(index, Index(next_index)),
                        Err(_) if !self.is_alive() => return false,
                        other => panic!(
                            "partition {partition} index {next_index} is lost, but reading it gave {other:?}"
                        ),
                    }
                    next_index += 1;
                    continue;
                }
                let range = match self.read(partition, next_index, last_submitted, 20 << 10) {
                    Ok(range) => range,
                    Err(_) if !self.is_alive() => return false,
                    Err(e) => panic!("partition {partition} index {next_index}: {e}"),
                };
                assert_eq!(range.first.0, next_index);
                assert!(range.last.0 <= last_submitted);
                self.check_records(partition, &range);
                next_index = range.last.0 + 1;
            }
            let first = state.low_water.max(1);
            let is_intact = !self.lost.keys().any(|(id, _)| *id == partition);
            if is_intact
                && first <= last_submitted
                && !self.check_seeks(partition, first.midpoint(last_submitted))
            {
                return false;
            }
        }
        true
    }
}
