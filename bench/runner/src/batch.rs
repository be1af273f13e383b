//! The batch format of the baselines: checksummed records from many writers in one aligned buffer.
//!
//! The framing is minimal. Each record consists of a length (4 bytes), a CRC (4), a sequence number (8) and the
//! payload, and the batch is zero-padded to a page boundary. There is no identity header, checksum chain, footer or
//! index, so the comparison shows what these cost in Tidelog.

use bytes::Bytes;
use tidelog_io::{AlignedBuf, BufferPool};
use tidelog_types::limits::{BATCH_BYTES_MAX, PAGE_BYTES};

const HEADER_BYTES: usize = 16;

/// A batch that still accepts records.
#[derive(Debug)]
pub(crate) struct OpenBatch {
    buffer: AlignedBuf,
    used_bytes: usize,
    tags: Vec<u64>,
}

/// A finished batch, ready to be written.
#[derive(Debug)]
pub(crate) struct SealedBatch {
    /// The batch, padded to whole pages.
    pub(crate) bytes: Bytes,
    /// The tags by which the load generator identifies the batch's records.
    pub(crate) tags: Vec<u64>,
}

impl OpenBatch {
    pub(crate) fn new(pool: &BufferPool) -> OpenBatch {
        OpenBatch { buffer: pool.take(BATCH_BYTES_MAX), used_bytes: 0, tags: Vec::new() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.tags.is_empty()
    }

    /// Adds a record. Returns `false` if it does not fit.
    pub(crate) fn push(&mut self, tag: u64, sequence: u64, payload: &[u8]) -> bool {
        let end = self.used_bytes + HEADER_BYTES + payload.len();
        let Some(space) = self.buffer.get_mut(self.used_bytes..end) else { return false };
        let (header, body) = space.split_at_mut(HEADER_BYTES);
        body.copy_from_slice(payload);
        header[..4].copy_from_slice(&u32::try_from(payload.len()).unwrap_or(u32::MAX).to_le_bytes());
        header[4..8].copy_from_slice(&crc32c::crc32c(payload).to_le_bytes());
        header[8..].copy_from_slice(&sequence.to_le_bytes());
        self.used_bytes = end;
        self.tags.push(tag);
        true
    }

    /// Finishes the batch, and pads it with zeros to a whole page.
    pub(crate) fn seal(mut self) -> SealedBatch {
        let padded_bytes = self.used_bytes.next_multiple_of(PAGE_BYTES);
        self.buffer[self.used_bytes..padded_bytes].fill(0);
        self.buffer.truncate(padded_bytes);
        SealedBatch { bytes: self.buffer.freeze(), tags: self.tags }
    }
}

/// Groups records into batches. New records go into the open batch, while full batches wait to be written.
#[derive(Debug)]
pub(crate) struct Batcher {
    pool: BufferPool,
    open_batch: OpenBatch,
    full_batches: std::collections::VecDeque<OpenBatch>,
    /// The sequence number of the last record added.
    sequence: u64,
}

impl Batcher {
    pub(crate) fn new(pool: BufferPool) -> Batcher {
        Batcher {
            open_batch: OpenBatch::new(&pool),
            pool,
            full_batches: std::collections::VecDeque::new(),
            sequence: 0,
        }
    }

    pub(crate) fn push(&mut self, tag: u64, payload: &[u8]) {
        self.sequence += 1;
        if !self.open_batch.push(tag, self.sequence, payload) {
            let full_batch = core::mem::replace(&mut self.open_batch, OpenBatch::new(&self.pool));
            self.full_batches.push_back(full_batch);
            assert!(
                self.open_batch.push(tag, self.sequence, payload),
                "any payload fits into an empty batch"
            );
        }
    }

    /// Seals and returns the next batch to write, or `None` if no record is pending.
    pub(crate) fn take(&mut self) -> Option<SealedBatch> {
        if let Some(full_batch) = self.full_batches.pop_front() {
            return Some(full_batch.seal());
        }
        (!self.open_batch.is_empty())
            .then(|| core::mem::replace(&mut self.open_batch, OpenBatch::new(&self.pool)).seal())
    }
}

const _: () = assert!(HEADER_BYTES + tidelog_types::limits::PAYLOAD_BYTES_MAX <= BATCH_BYTES_MAX);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_has_ordered_checksummed_records_and_zero_padding() {
        let pool = BufferPool::new(8 << 20);
        // Return a buffer full of non-zero bytes to the pool, so that the batcher reuses it.
        let mut dirty_buffer = pool.take(BATCH_BYTES_MAX);
        dirty_buffer.fill(0xEE);
        drop(dirty_buffer);
        let mut batcher = Batcher::new(pool);
        assert!(batcher.take().is_none());
        let payloads: Vec<Vec<u8>> = (0..5u8).map(|i| vec![i; 1000 + usize::from(i)]).collect();
        for (tag, payload) in (10..).zip(&payloads) {
            batcher.push(tag, payload);
        }
        let sealed = batcher.take().unwrap();
        assert_eq!((sealed.tags, sealed.bytes.len()), (vec![10, 11, 12, 13, 14], 8192));
        let mut unchecked_bytes = &sealed.bytes[..];
        for (sequence, payload) in (1u64..).zip(&payloads) {
            assert_eq!(unchecked_bytes[..4], (payload.len() as u32).to_le_bytes());
            assert_eq!(unchecked_bytes[4..8], crc32c::crc32c(payload).to_le_bytes());
            assert_eq!(unchecked_bytes[8..16], sequence.to_le_bytes());
            assert_eq!(unchecked_bytes[16..16 + payload.len()], payload[..]);
            unchecked_bytes = &unchecked_bytes[16 + payload.len()..];
        }
        assert!(
            unchecked_bytes.iter().all(|b| *b == 0),
            "stale bytes of a reused buffer must not reach the disk"
        );
    }

    #[test]
    fn overflowing_record_goes_into_next_batch() {
        let mut batcher = Batcher::new(BufferPool::new(8 << 20));
        // A batch holds 4 MiB, so with their headers only three records of 1 MiB fit.
        for tag in 0..5 {
            batcher.push(tag, &vec![1; 1 << 20]);
        }
        let tags: Vec<Vec<u64>> = core::iter::from_fn(|| batcher.take()).map(|s| s.tags).collect();
        assert_eq!(tags, [vec![0, 1, 2], vec![3, 4]]);
    }
}
