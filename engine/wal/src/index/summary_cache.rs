//! An LRU cache of the spans of old segments.
//!
//! The in-memory index has spans only for the newest segments. For older segments, the spans are read on demand from
//! the segment's summary, one chunk at a time, or are rebuilt by scanning the segment.

use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;
use tidelog_types::{FixedMap, Lsn, PartitionId};

use crate::format::{summary_groups, visit_group};
use crate::index::span::LookupSpan;

/// The maximum total size of the cached blocks, in bytes. The decoded spans of the last lookup are not counted.
const CACHE_BYTES_MAX: usize = 4 << 20;

/// All spans of a segment by partition, as found by a scan.
pub(crate) type SegmentSpans = FixedMap<PartitionId, Vec<LookupSpan>>;

/// The unit of caching: some or all of an old segment's spans.
#[derive(Clone, Debug)]
pub(crate) enum Block {
    /// A verified chunk of the segment's summary.
    SummaryChunk(Arc<GroupedSpans>),
    /// All spans of the segment, rebuilt by a scan because the summary is unavailable.
    SegmentSpans(Arc<SegmentSpans>),
}

/// An encoded summary chunk, indexed so that one partition's spans can be decoded without decoding the others.
#[derive(Debug)]
pub(crate) struct GroupedSpans {
    bytes: Bytes,
    /// Each partition in ascending order, with the number of bytes from its spans to the end of the chunk.
    groups: Box<[(PartitionId, usize)]>,
}

impl Block {
    /// Appends the spans of `partition` to `spans`. `base` is the base LSN of the segment that the block describes.
    fn spans(&self, partition: PartitionId, base: Lsn, spans: &mut Vec<LookupSpan>) {
        match self {
            Block::SegmentSpans(by_partition) => {
                spans.extend(by_partition.get(&partition).into_iter().flatten())
            }
            Block::SummaryChunk(chunk) => {
                let first_group = chunk.groups.partition_point(|(id, _)| *id < partition);
                for (_, remaining_bytes) in
                    chunk.groups.iter().skip(first_group).take_while(|(id, _)| *id == partition)
                {
                    visit_group(&chunk.bytes, *remaining_bytes, |span| {
                        spans.push(LookupSpan::from_summary(&span, base))
                    });
                }
            }
        }
    }

    /// Creates a block from a verified summary chunk.
    pub(crate) fn from_chunk(bytes: &[u8]) -> Block {
        // Copy the bytes, because a slice would keep the whole read buffer alive, and the cache does not account for
        // that memory.
        let bytes = Bytes::copy_from_slice(bytes);
        Block::SummaryChunk(Arc::new(GroupedSpans { groups: summary_groups(&bytes).into(), bytes }))
    }

    /// The approximate memory that the block uses, with 64 bytes of overhead for each partition of a scanned segment.
    fn bytes(&self) -> usize {
        match self {
            Block::SummaryChunk(chunk) => chunk.bytes.len() + size_of_val(&*chunk.groups),
            Block::SegmentSpans(by_partition) => {
                by_partition.values().map(|spans| 64 + spans.len() * size_of::<LookupSpan>()).sum()
            }
        }
    }
}

/// An LRU cache of blocks, keyed by the LSN of the summary chunk or by the base LSN of the scanned segment.
#[derive(Debug, Default)]
pub(crate) struct SummaryCache {
    /// The blocks, the most recently used last.
    blocks: VecDeque<(Lsn, Block)>,
    bytes: usize,
    /// The decoded spans of the last lookup. A log of small batches has thousands of spans in a block, and a scan or a
    /// copy of that log needs them for each of its reads.
    decoded: Arc<Vec<LookupSpan>>,
    /// The block and the partition that `decoded` belongs to.
    decoded_key: Option<(Lsn, PartitionId)>,
}

impl SummaryCache {
    /// Returns the spans of `partition` in the block cached under `key`, if there is one. `base` is the base LSN of the
    /// segment that the block describes.
    pub(crate) fn spans(
        &mut self,
        key: Lsn,
        partition: PartitionId,
        base: Lsn,
    ) -> Option<Arc<Vec<LookupSpan>>> {
        let block = self.get(key)?;
        if self.decoded_key.replace((key, partition)) != Some((key, partition)) {
            let spans = Arc::make_mut(&mut self.decoded);
            spans.clear();
            block.spans(partition, base, spans);
        }
        Some(Arc::clone(&self.decoded))
    }

    pub(crate) fn get(&mut self, key: Lsn) -> Option<Block> {
        let position = self.blocks.iter().position(|(lsn, _)| *lsn == key)?;
        let entry = self.blocks.remove(position)?;
        let block = entry.1.clone();
        self.blocks.push_back(entry);
        Some(block)
    }

    /// Inserts a block and evicts the least recently used ones. The new block is never evicted, whatever its size.
    pub(crate) fn insert(&mut self, key: Lsn, block: Block) {
        self.remove_if(|lsn| lsn == key);
        self.bytes += block.bytes();
        self.blocks.push_back((key, block));
        while self.bytes > CACHE_BYTES_MAX && self.blocks.len() > 1 {
            if let Some((_, evicted)) = self.blocks.pop_front() {
                self.bytes -= evicted.bytes();
            }
        }
    }

    /// Evicts the blocks of a reclaimed file, which covered the LSNs `base..end`.
    pub(crate) fn evict_range(&mut self, base: Lsn, end: Lsn) {
        self.remove_if(|lsn| base <= lsn && lsn < end);
    }

    fn remove_if(&mut self, should_remove: impl Fn(Lsn) -> bool) {
        self.decoded_key.take_if(|(lsn, _)| should_remove(*lsn));
        let mut freed_bytes = 0;
        self.blocks.retain(|(lsn, block)| {
            let should_remove = should_remove(*lsn);
            freed_bytes += if should_remove { block.bytes() } else { 0 };
            !should_remove
        });
        self.bytes -= freed_bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::Boundary;
    use tidelog_types::{Generation, Index};

    /// A block in which partitions 1 and 2 have one span each, starting at indexes `first` and `first + 1`.
    fn block(first: u64) -> Block {
        let span = |first| LookupSpan {
            first: Index(first),
            generation: Generation(1),
            lsn: Lsn(0),
            count: 1,
            bytes: 64,
            record_bytes: 64,
            is_contiguous: true,
            before: Boundary::UNKNOWN,
            record_time: Default::default(),
        };
        let by_partition = [(PartitionId(1), vec![span(first)]), (PartitionId(2), vec![span(first + 1)])];
        Block::SegmentSpans(Arc::new(by_partition.into_iter().collect()))
    }

    #[test]
    fn decoded_spans_are_keyed_by_block_and_partition() {
        let first_index = |cache: &mut SummaryCache, key, partition| {
            cache
                .spans(Lsn(key), PartitionId(partition), Lsn(key))
                .map(|spans| spans.first().map(|s| s.first.0))
        };
        let mut cache = SummaryCache::default();
        cache.insert(Lsn(0), block(10));
        cache.insert(Lsn(100), block(20));
        // Each pair is a block's key and a partition.
        let found = [(0, 1), (0, 1), (0, 2), (100, 2), (100, 3), (100, 1)]
            .map(|(key, id)| first_index(&mut cache, key, id));
        assert_eq!(found, [Some(10), Some(10), Some(11), Some(21), None, Some(20)].map(Some));
        cache.insert(Lsn(100), block(30));
        assert_eq!(first_index(&mut cache, 100, 1), Some(Some(30)), "the block was replaced");
        cache.evict_range(Lsn(100), Lsn(200));
        assert_eq!(first_index(&mut cache, 100, 1), None);
    }
}
