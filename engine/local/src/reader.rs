//! The reader serves the reads of a local log that need the disk.
//!
//! A read lists the extents that it needs. The reader fetches the chunks of one extent after the other, and reassembles
//! the entries.

use crate::Error;
use crate::frontend::{DiskRead, GatheredEntries, ReadResult};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use tidelog_io::Io;
use tidelog_types::{Index, PartitionId, record};
use tidelog_wal::{ReadError, ReadId, RecordRange, Wal};

/// The maximum number of reads in flight at the WAL. Together with the WAL's internal reads, this stays below the WAL's
/// limit.
const IN_FLIGHT_MAX: usize = 16;
/// The minimum and the maximum number of bytes that one WAL read requests.
const READ_BYTES_MIN: usize = 4 << 10;
const READ_BYTES_MAX: usize = 1 << 20;
/// The WAL abandons a read if its garbage collection moves the chunks several times during the read. Such a read is
/// retried up to this many times in a row.
const RETRIES_MAX: u32 = 16;

#[derive(Default)]
pub(crate) struct EntryReader {
    /// The jobs whose next WAL read has not been submitted yet.
    waiting: VecDeque<EntryReadJob>,
    in_flight: BTreeMap<ReadId, EntryReadJob>,
    next_id: u64,
}

/// One read of a caller, which may take several WAL reads.
struct EntryReadJob {
    /// The request. Its extents shrink to the entries that remain to be read.
    read: DiskRead,
    gathered_entries: GatheredEntries,
    /// The bytes read so far of the first remaining entry, and the number of chunks that they came from.
    partial_entry: Vec<u8>,
    partial_chunks: u64,
    retries: u32,
}

impl EntryReader {
    pub(crate) fn accept(&mut self, reads: impl Iterator<Item = DiskRead>) {
        self.waiting.extend(reads.map(|read| EntryReadJob {
            gathered_entries: GatheredEntries::new(read.bytes_max),
            read,
            partial_entry: Vec::new(),
            partial_chunks: 0,
            retries: 0,
        }));
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.in_flight.is_empty()
    }

    /// The first chunk of each partition that a read still needs.
    pub(crate) fn pinned_chunks(&self) -> BTreeMap<PartitionId, u64> {
        let mut pinned_chunks = BTreeMap::new();
        for EntryReadJob { read, .. } in self.waiting.iter().chain(self.in_flight.values()) {
            let first_chunk = pinned_chunks.entry(read.partition).or_insert(u64::MAX);
            *first_chunk = read.extents[0].first_chunk.min(*first_chunk);
        }
        pinned_chunks
    }

    /// Submits the next WAL read of each waiting job, up to the limit of reads in flight.
    pub(crate) fn submit(&mut self, wal: &mut Wal, io: &mut dyn Io) {
        while self.in_flight.len() < IN_FLIGHT_MAX
            && let Some(job) = self.waiting.pop_front()
        {
            self.next_id += 1;
            let id = ReadId(self.next_id);
            let extent = job.read.extents[0];
            let first_chunk = Index(extent.first_chunk + job.partial_chunks);
            let last_chunk = Index(extent.end_chunk() - 1);
            let bytes_max = job.gathered_entries.remaining_bytes.clamp(READ_BYTES_MIN, READ_BYTES_MAX);
            wal.read(io, id, job.read.partition, first_chunk, last_chunk, bytes_max);
            self.in_flight.insert(id, job);
        }
    }

    /// Handles the result of one WAL read. If the job has finished, returns its request with the result.
    pub(crate) fn complete(
        &mut self,
        id: ReadId,
        result: Result<RecordRange, ReadError>,
    ) -> Option<(DiskRead, ReadResult)> {
        let mut job = self.in_flight.remove(&id)?;
        let is_finished = match result {
            Ok(records) => job.add_chunks(&records),
            Err(ReadError::Busy | ReadError::Truncated) if job.retries < RETRIES_MAX => {
                job.retries += 1;
                Ok(false)
            }
            Err(error) => Err(job.translate_error(error)),
        };
        // A job continues only while its caller still waits for the result.
        if is_finished == Ok(false) && !job.read.result_sender.is_canceled() {
            self.waiting.push_back(job);
            return None;
        }
        Some((job.read, is_finished.map(|_| job.gathered_entries.entries)))
    }
}

impl EntryReadJob {
    /// Translates an error about chunks into an error about entries.
    fn translate_error(&self, error: ReadError) -> Error {
        let group = self.read.group;
        let extent = self.read.extents[0];
        let ReadError::Corrupt { file, offset, index, reason, .. } = error else {
            return Error::io(format!(
                "cannot read group {group} from index {}: {error}",
                extent.first_index
            ));
        };
        let index = extent.first_index + index.0.saturating_sub(extent.first_chunk) / extent.chunks_per_entry;
        Error::corrupt(format!("group {group}, index {index}: {}, byte {offset}: {reason}", file.display()))
    }

    /// Adds the next chunks. Returns whether the read has all its entries.
    fn add_chunks(&mut self, records: &RecordRange) -> Result<bool, Error> {
        self.retries = 0;
        let extent = &mut self.read.extents[0];
        for chunk in record::records_in_buffers(&records.buffers) {
            let (header, _, payload) = chunk.map_err(Error::corrupt)?;
            assert_eq!(
                header.index.0,
                extent.first_chunk + self.partial_chunks,
                "the WAL returns the requested chunks"
            );
            // Copy the payload, so that the caller does not pin the WAL's large buffers.
            self.partial_entry.extend_from_slice(payload);
            self.partial_chunks += 1;
            if self.partial_chunks == extent.chunks_per_entry {
                if !self.gathered_entries.add(Bytes::from(std::mem::take(&mut self.partial_entry))) {
                    return Ok(true);
                }
                (extent.first_index, extent.count) = (extent.first_index + 1, extent.count - 1);
                (extent.first_chunk, self.partial_chunks) = (extent.first_chunk + extent.chunks_per_entry, 0);
            }
        }
        self.read.extents.pop_front_if(|extent| extent.count == 0);
        // The remaining entries were in the cache when the read began. Add as many of them as fit.
        if self.read.extents.is_empty() {
            self.read.recent.drain(..).all(|entry| self.gathered_entries.add(entry));
        }
        Ok(self.read.extents.is_empty())
    }
}
