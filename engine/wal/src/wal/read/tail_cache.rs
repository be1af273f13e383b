//! The tail cache, which holds recent batches exactly as they were written to disk.
//!
//! Batches in flight are always cached, because nothing else can serve them before they are durable. Other batches stay
//! until the memory budget is used up, and the oldest is evicted first.
//!
//! [`BatchInMemory`] finds a partition's records in a cached batch, or in the growing batch.

use crate::batch::builder::GrowingBatch;
use crate::batch::frozen::{BatchExtent, OffsetBuffers};
use crate::index::span::LookupSpan;
use bytes::Bytes;
use std::collections::VecDeque;
use tidelog_io::BufferList;
use tidelog_types::record::TrustedHeader;
use tidelog_types::{Index, Lsn, PartitionId, Position};

/// A finished batch.
#[derive(Debug)]
pub(crate) struct CachedBatch {
    lsn: Lsn,
    end: Lsn,
    memory_bytes: usize,
    buffers: OffsetBuffers,
}

/// Recent batches, ordered by LSN.
#[derive(Debug)]
pub(crate) struct TailCache {
    batches: VecDeque<CachedBatch>,
    memory_bytes: usize,
    memory_bytes_max: usize,
}

/// Collects the buffers that hold one partition's records, and merges adjacent buffers.
#[derive(Debug, Default)]
pub(crate) struct RecordCollector {
    pub(crate) buffers: BufferList,
    pub(crate) bytes: usize,
    /// The LSN at the end of the last buffer.
    end: Lsn,
}

impl TailCache {
    pub(crate) fn new(memory_bytes_max: usize) -> TailCache {
        TailCache { batches: VecDeque::new(), memory_bytes: 0, memory_bytes_max }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Inserts a batch. Batches that end at or before `durable` may be evicted. `other_bytes` is the part of the memory
    /// budget that other caches use.
    #[inline]
    pub(crate) fn insert(
        &mut self,
        batch: &BatchExtent,
        buffers: OffsetBuffers,
        durable: Lsn,
        other_bytes: usize,
    ) {
        self.memory_bytes += batch.memory_bytes;
        self.batches.push_back(CachedBatch {
            lsn: batch.pointer.lsn,
            end: batch.end(),
            memory_bytes: batch.memory_bytes,
            buffers,
        });
        self.make_room(durable, other_bytes);
    }

    /// Evicts the oldest batches that end at or before `durable`, until `other_bytes` fit into the limit as well.
    #[inline]
    pub(crate) fn make_room(&mut self, durable: Lsn, other_bytes: usize) {
        while self.memory_bytes + other_bytes > self.memory_bytes_max
            && let Some(oldest) = self.batches.front()
            && oldest.end <= durable
        {
            self.memory_bytes -= oldest.memory_bytes;
            self.batches.pop_front();
        }
    }

    /// The cached batch that contains `lsn`.
    pub(crate) fn batch(&self, lsn: Lsn) -> Option<&CachedBatch> {
        // Try the newest batch before searching, because peers mostly request that one.
        let batch = match self.batches.back()? {
            newest if newest.lsn <= lsn => newest,
            _ => self.batches.get(self.batches.partition_point(|b| b.lsn <= lsn).checked_sub(1)?)?,
        };
        (lsn < batch.end).then_some(batch)
    }
}

/// A batch whose records can be read without the disk. Offsets are relative to its start.
pub(crate) trait BatchInMemory {
    fn lsn(&self) -> Lsn;

    /// The header of the record at `offset`.
    fn header(&self, offset: usize) -> Option<TrustedHeader<'_>>;

    /// Adds the bytes `from .. to` to `out`.
    fn slice(&self, from: usize, to: usize, out: &mut RecordCollector);

    /// Adds the records `first ..= last` of `span`, one of the spans of `partition` in this batch, to `out`, up to
    /// `bytes_max` but at least one if `out` is still empty. Returns the last index added, if any.
    fn gather(
        &self,
        partition: PartitionId,
        span: &LookupSpan,
        first: Index,
        last: Index,
        bytes_max: usize,
        out: &mut RecordCollector,
    ) -> Option<Index> {
        let from = (span.lsn.0 - self.lsn().0) as usize; // inside a batch
        let bytes = span.bytes as usize;
        if span.is_contiguous && first <= span.first && span.last() <= last && out.bytes + bytes <= bytes_max
        {
            self.slice(from, from + bytes, out);
            return Some(span.last());
        }
        let mut offset = from;
        let mut expected_index = span.first;
        let mut last_added = None;
        // Adjacent records are returned as one buffer. This is the start and end offset of the buffer being extended.
        let mut pending_range: Option<(usize, usize)> = None;
        while offset < from + bytes && expected_index <= last.min(span.last()) {
            let header = self.header(offset)?;
            let len = header.record_bytes();
            if header.is_entry_at(partition, Position::new(expected_index, span.generation)) {
                if expected_index >= first {
                    let gathered_bytes = out.bytes + pending_range.map_or(0, |(start, end)| end - start);
                    if gathered_bytes + len > bytes_max && gathered_bytes > 0 {
                        break;
                    }
                    pending_range = match pending_range {
                        Some((start, end)) if end == offset => Some((start, offset + len)),
                        Some((start, end)) => {
                            self.slice(start, end, out);
                            Some((offset, offset + len))
                        }
                        None => Some((offset, offset + len)),
                    };
                    last_added = Some(expected_index);
                }
                expected_index = expected_index.next();
            }
            offset += len;
        }
        if let Some((start, end)) = pending_range {
            self.slice(start, end, out);
        }
        last_added
    }
}

impl CachedBatch {
    /// The buffer that contains `offset`, with its start offset in the batch.
    #[inline]
    fn buffer_at(&self, offset: usize) -> Option<&(usize, Bytes)> {
        self.buffers.get(self.buffers.partition_point(|(start, _)| *start <= offset).checked_sub(1)?)
    }
}

impl BatchInMemory for GrowingBatch {
    fn lsn(&self) -> Lsn {
        self.lsn
    }

    fn header(&self, offset: usize) -> Option<TrustedHeader<'_>> {
        TrustedHeader::at(self.bytes_at(offset))
    }

    /// Copies the bytes, because the batch's buffers cannot be shared while they are being filled.
    fn slice(&self, from: usize, to: usize, out: &mut RecordCollector) {
        let mut copy = Vec::with_capacity(to - from);
        while let missing @ 1.. = to - from - copy.len() {
            let bytes = self.bytes_at(to - missing);
            copy.extend_from_slice(&bytes[..missing.min(bytes.len())]);
        }
        out.bytes += copy.len();
        out.buffers.push(copy.into());
        out.end = self.lsn.plus(to as u64);
    }
}

impl BatchInMemory for CachedBatch {
    fn lsn(&self) -> Lsn {
        self.lsn
    }

    fn header(&self, offset: usize) -> Option<TrustedHeader<'_>> {
        let (start, bytes) = self.buffer_at(offset)?;
        TrustedHeader::at(bytes.get(offset - start..)?)
    }

    /// Shares the batch's buffers, so nothing is copied.
    #[inline]
    fn slice(&self, mut from: usize, to: usize, out: &mut RecordCollector) {
        out.bytes += to - from;
        while from < to
            && let Some((start, bytes)) = self.buffer_at(from)
        {
            let end = to.min(start + bytes.len());
            if end <= from {
                return;
            }
            // Extend the last buffer of `out` if it ends here and is a slice of the same buffer of this batch.
            let is_adjacent = from > *start && out.end == self.lsn.plus(from as u64);
            let merged_len = if is_adjacent { out.buffers.pop().map_or(0, |last| last.len()) } else { 0 };
            out.buffers.push(bytes.slice(from - merged_len - start..end - start));
            out.end = self.lsn.plus(end as u64);
            from = end;
        }
    }
}
