//! A small cache of the spans of old segments: pieces of their summaries, or the result of scanning a
//! segment.

use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;
use tidelog_types::{FixedMap, Lsn, PartitionId};

use crate::format::{summary_groups, visit_group};
use crate::index::span::LookupSpan;

/// Maximum bytes cached.
const CACHE_BYTES_MAX: usize = 4 << 20;

/// The spans of a whole segment, as a scan found them.
pub(crate) type SegmentSpans = FixedMap<PartitionId, Vec<LookupSpan>>;

/// A part of an old segment's spans.
#[derive(Clone, Debug)]
pub(crate) enum Block {
    /// A piece of its summary, verified.
    Piece(Arc<Grouped>),
    /// All spans, from a scan, because the summary is unavailable.
    SegmentSpans(Arc<SegmentSpans>),
}

/// A piece of a summary, in which the spans of one partition are found without decoding the others.
#[derive(Debug)]
pub(crate) struct Grouped {
    pub(crate) bytes: Bytes,
    groups: Box<[(PartitionId, usize)]>,
}

impl Grouped {
    /// Decodes the spans of a partition. The piece describes the segment at `base`.
    fn spans(&self, partition: PartitionId, base: Lsn) -> Arc<[LookupSpan]> {
        let mut spans = Vec::new();
        let from = self.groups.partition_point(|(of, _)| *of < partition);
        for (_, left) in self.groups.iter().skip(from).take_while(|(of, _)| *of == partition) {
            visit_group(&self.bytes, *left, &mut |span| spans.push(LookupSpan::of_summary(&span, base)));
        }
        spans.into()
    }
}

impl Block {
    /// Wraps a verified piece.
    pub(crate) fn piece(bytes: Bytes) -> Block {
        Block::Piece(Arc::new(Grouped { groups: summary_groups(&bytes).into(), bytes }))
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
    /// The spans that were decoded last, with their piece and partition. A log of small batches has thousands of spans
    /// in a piece, and a scan or a move needs them for each of its reads.
    decoded: Option<(Lsn, PartitionId, Arc<[LookupSpan]>)>,
}

impl SummaryCache {
    /// The spans of a partition in the piece at `at`, if that is cached. The piece describes the segment at `base`.
    pub(crate) fn spans(&mut self, at: Lsn, partition: PartitionId, base: Lsn) -> Option<Arc<[LookupSpan]>> {
        let Block::Piece(piece) = self.get(at)? else { return None };
        self.decoded.take_if(|(lsn, of, _)| (*lsn, *of) != (at, partition));
        let (.., spans) = self.decoded.get_or_insert_with(|| (at, partition, piece.spans(partition, base)));
        Some(Arc::clone(spans))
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

    /// Drops the blocks whose position lies in a reclaimed segment.
    pub(crate) fn forget(&mut self, base: Lsn, end: Lsn) {
        self.remove_if(|lsn| base <= lsn && lsn < end);
    }

    fn remove_if(&mut self, gone: impl Fn(Lsn) -> bool) {
        self.decoded.take_if(|(lsn, ..)| gone(*lsn));
        let mut freed = 0;
        self.kept.retain(|(lsn, block)| {
            let gone = gone(*lsn);
            freed += if gone { block.bytes() } else { 0 };
            !gone
        });
        self.bytes -= freed;
    }
}
