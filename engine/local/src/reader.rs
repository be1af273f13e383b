//! The reader serves the reads that need the disk. It joins chunks to entries.

use crate::Error;
use crate::front::{DiskRead, Entries, GatheredEntries};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use tidelog_io::Io;
use tidelog_types::{Index, PartitionId, record};
use tidelog_wal::{ReadError, ReadId, RecordRun, Wal};

/// Maximum reads that the WAL has at once. With its own, they stay below its limit.
const IN_FLIGHT_MAX: usize = 16;
/// The bounds of the bytes that one step asks for.
const STEP_BYTES_MIN: usize = 4 << 10;
const STEP_BYTES_MAX: usize = 1 << 20;
/// The WAL gives up a read whose chunks are moved under it several times. It is begun again this often.
const REPEATS_MAX: u32 = 16;

#[derive(Default)]
pub(crate) struct EntryReader {
    waiting: VecDeque<EntryReadJob>,
    in_flight: BTreeMap<ReadId, EntryReadJob>,
    next_id: u64,
}

struct EntryReadJob {
    /// Its extents are those that are left to read.
    read: DiskRead,
    found: GatheredEntries,
    /// The bytes so far of the first entry that is left, and the number of their chunks.
    part: Vec<u8>,
    part_chunks: u64,
    repeats: u32,
}

impl EntryReader {
    pub(crate) fn accept(&mut self, reads: impl Iterator<Item = DiskRead>) {
        self.waiting.extend(reads.map(|read| EntryReadJob {
            found: GatheredEntries::new(read.bytes_max),
            read,
            part: Vec::new(),
            part_chunks: 0,
            repeats: 0,
        }));
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.in_flight.is_empty()
    }

    /// The first chunk of each partition that a read still needs.
    pub(crate) fn needed(&self) -> BTreeMap<PartitionId, u64> {
        let mut needed = BTreeMap::new();
        for EntryReadJob { read, .. } in self.waiting.iter().chain(self.in_flight.values()) {
            let first = needed.entry(read.partition).or_insert(u64::MAX);
            *first = read.extents[0].chunk.min(*first);
        }
        needed
    }

    /// Gives the WAL the next step of the reads that wait.
    pub(crate) fn submit(&mut self, wal: &mut Wal, io: &mut dyn Io) {
        while self.in_flight.len() < IN_FLIGHT_MAX
            && let Some(job) = self.waiting.pop_front()
        {
            self.next_id += 1;
            let (id, extent) = (ReadId(self.next_id), job.read.extents[0]);
            let (first, last) = (Index(extent.chunk + job.part_chunks), Index(extent.end_chunk() - 1));
            let bytes = job.found.bytes_left.clamp(STEP_BYTES_MIN, STEP_BYTES_MAX);
            wal.read(io, id, job.read.partition, first, last, bytes);
            self.in_flight.insert(id, job);
        }
    }

    /// Takes the result of a step. If the read has ended, it is returned with its answer.
    pub(crate) fn complete(
        &mut self,
        id: ReadId,
        result: Result<RecordRun, ReadError>,
    ) -> Option<(DiskRead, Entries)> {
        let mut job = self.in_flight.remove(&id)?;
        let ended = match result {
            Ok(run) => job.take(&run),
            Err(ReadError::Busy | ReadError::Truncated) if job.repeats < REPEATS_MAX => {
                job.repeats += 1;
                Ok(false)
            }
            Err(error) => Err(job.explain(error)),
        };
        if ended == Ok(false) && !job.read.answer.is_canceled() {
            self.waiting.push_back(job);
            return None;
        }
        Some((job.read, ended.map(|_| job.found.entries)))
    }
}

impl EntryReadJob {
    /// Translates an error about chunks into one about entries.
    fn explain(&self, error: ReadError) -> Error {
        let (group, extent) = (self.read.group, self.read.extents[0]);
        let ReadError::Damaged { file, offset, index, why, .. } = error else {
            return Error::io(format!("group {group}, from index {} on: {error}", extent.first));
        };
        let index = extent.first + index.0.saturating_sub(extent.chunk) / extent.chunks;
        Error::damaged(format!("group {group}, index {index}: {}, byte {offset}: {why}", file.display()))
    }

    /// Takes the next chunks. Returns whether the read has all its entries.
    fn take(&mut self, run: &RecordRun) -> Result<bool, Error> {
        self.repeats = 0;
        let extent = &mut self.read.extents[0];
        for chunk in record::in_pieces(&run.pieces) {
            let (header, _, payload) = chunk.map_err(Error::damaged)?;
            assert_eq!(
                header.index.0,
                extent.chunk + self.part_chunks,
                "the WAL returns the chunks asked for"
            );
            // The copy keeps the caller from holding the WAL's large buffers.
            self.part.extend_from_slice(payload);
            self.part_chunks += 1;
            if self.part_chunks == extent.chunks {
                if !self.found.add(Bytes::from(std::mem::take(&mut self.part))) {
                    return Ok(true);
                }
                (extent.first, extent.count) = (extent.first + 1, extent.count - 1);
                (extent.chunk, self.part_chunks) = (extent.chunk + extent.chunks, 0);
            }
        }
        self.read.extents.pop_front_if(|extent| extent.count == 0);
        if self.read.extents.is_empty() {
            self.read.recent.drain(..).all(|entry| self.found.add(entry));
        }
        Ok(self.read.extents.is_empty())
    }
}
