//! A small cache of the spans of old segments: pieces of their summaries, or the result of scanning a
//! segment.

use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;
use tidelog_types::{FixedMap, Lsn, PartitionId};

use crate::format::{summary_groups, visit_group};
use crate::index::span::LookupSpan;

/// Maximum bytes of the blocks. The spans of one partition in one block come on top.
const CACHE_BYTES_MAX: usize = 4 << 20;

/// The spans of a whole segment, as a scan found them.
pub(crate) type SegmentSpans = FixedMap<PartitionId, Vec<LookupSpan>>;

/// A part of an old segment's spans.
#[derive(Clone, Debug)]
pub(crate) enum Block {
    /// A piece of its summary, verified.
    Piece(Arc<GroupedSpans>),
    /// All spans, from a scan, because the summary is unavailable.
    SegmentSpans(Arc<SegmentSpans>),
}

/// A piece of a summary, in which the spans of one partition are found without decoding the others.
#[derive(Debug)]
pub(crate) struct GroupedSpans {
    bytes: Bytes,
    groups: Box<[(PartitionId, usize)]>,
}

impl Block {
    /// Appends the spans of a partition to `spans`. The block describes the segment at `base`.
    fn spans(&self, partition: PartitionId, base: Lsn, spans: &mut Vec<LookupSpan>) {
        match self {
            Block::SegmentSpans(all) => spans.extend(all.get(&partition).into_iter().flatten()),
            Block::Piece(piece) => {
                let from = piece.groups.partition_point(|(of, _)| *of < partition);
                for (_, left) in piece.groups.iter().skip(from).take_while(|(of, _)| *of == partition) {
                    visit_group(&piece.bytes, *left, |span| spans.push(LookupSpan::of_summary(&span, base)));
                }
            }
        }
    }

    /// Wraps a verified piece.
    pub(crate) fn piece(bytes: &[u8]) -> Block {
        // A slice of the read's buffer would keep all its pages, which the cache does not count.
        let bytes = Bytes::copy_from_slice(bytes);
        Block::Piece(Arc::new(GroupedSpans { groups: summary_groups(&bytes).into(), bytes }))
    }

    fn bytes(&self) -> usize {
        match self {
            Block::Piece(piece) => piece.bytes.len() + size_of_val(&*piece.groups),
            Block::SegmentSpans(all) => all.values().map(|v| 64 + v.len() * size_of::<LookupSpan>()).sum(),
        }
    }
}

/// An LRU cache of blocks, keyed by the position of the piece or the base of the segment.
#[derive(Debug, Default)]
pub(crate) struct SummaryCache {
    /// The blocks, the most recently used last.
    kept: VecDeque<(Lsn, Block)>,
    bytes: usize,
    /// The spans that were asked for last. A log of small batches has thousands of spans in a block, and a scan or a move
    /// needs them for each of its reads.
    decoded: Arc<Vec<LookupSpan>>,
    /// Their block and their partition.
    decoded_of: Option<(Lsn, PartitionId)>,
}

impl SummaryCache {
    /// The spans of a partition in the block at `at`, if that is cached. The block describes the segment at `base`.
    pub(crate) fn spans(
        &mut self,
        at: Lsn,
        partition: PartitionId,
        base: Lsn,
    ) -> Option<Arc<Vec<LookupSpan>>> {
        let block = self.get(at)?;
        if self.decoded_of.replace((at, partition)) != Some((at, partition)) {
            let spans = Arc::make_mut(&mut self.decoded);
            spans.clear();
            block.spans(partition, base, spans);
        }
        Some(Arc::clone(&self.decoded))
    }

    pub(crate) fn get(&mut self, at: Lsn) -> Option<Block> {
        let position = self.kept.iter().position(|(lsn, _)| *lsn == at)?;
        let found = self.kept.remove(position)?;
        let block = found.1.clone();
        self.kept.push_back(found);
        Some(block)
    }

    /// Inserts a block. The newest block stays whatever its size.
    pub(crate) fn insert(&mut self, at: Lsn, block: Block) {
        self.remove_if(|lsn| lsn == at);
        self.bytes += block.bytes();
        self.kept.push_back((at, block));
        while self.bytes > CACHE_BYTES_MAX && self.kept.len() > 1 {
            if let Some((_, old)) = self.kept.pop_front() {
                self.bytes -= old.bytes();
            }
        }
    }

    /// Drops the blocks whose position lies in a reclaimed file.
    pub(crate) fn forget(&mut self, base: Lsn, end: Lsn) {
        self.remove_if(|lsn| base <= lsn && lsn < end);
    }

    fn remove_if(&mut self, gone: impl Fn(Lsn) -> bool) {
        self.decoded_of.take_if(|(lsn, _)| gone(*lsn));
        let mut freed = 0;
        self.kept.retain(|(lsn, block)| {
            let gone = gone(*lsn);
            freed += if gone { block.bytes() } else { 0 };
            !gone
        });
        self.bytes -= freed;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::Boundary;
    use tidelog_types::{Generation, Index};

    /// A block in which the partitions 1 and 2 have one span each, from the indexes `first` and `first + 1`.
    fn block(first: u64) -> Block {
        let span = |first| LookupSpan {
            first: Index(first),
            generation: Generation(1),
            lsn: Lsn(0),
            count: 1,
            bytes: 64,
            held: 64,
            pure: true,
            before: Boundary::UNKNOWN,
        };
        let all = [(PartitionId(1), vec![span(first)]), (PartitionId(2), vec![span(first + 1)])];
        Block::SegmentSpans(Arc::new(all.into_iter().collect()))
    }

    #[test]
    fn the_kept_spans_serve_only_their_own_block_and_partition() {
        let first = |cache: &mut SummaryCache, at, partition| {
            cache
                .spans(Lsn(at), PartitionId(partition), Lsn(at))
                .map(|spans| spans.first().map(|s| s.first.0))
        };
        let mut cache = SummaryCache::default();
        cache.insert(Lsn(0), block(10));
        cache.insert(Lsn(100), block(20));
        let found =
            [(0, 1), (0, 1), (0, 2), (100, 2), (100, 3), (100, 1)].map(|(at, of)| first(&mut cache, at, of));
        assert_eq!(found, [Some(10), Some(10), Some(11), Some(21), None, Some(20)].map(Some));
        cache.insert(Lsn(100), block(30));
        assert_eq!(first(&mut cache, 100, 1), Some(Some(30)), "the block was replaced");
        cache.forget(Lsn(100), Lsn(200));
        assert_eq!(first(&mut cache, 100, 1), None);
    }
}
