//! The tail cache: recent batches, whole, as they went to the disk.
//!
//! Batches in flight are always here, because nothing else could serve them before they are durable. Others
//! stay until the budget is used up; the oldest goes first.

use crate::batch::frozen::{BatchExtent, OffsetPieces};
use crate::index::span::LookupSpan;
use bytes::Bytes;
use std::collections::VecDeque;
use tidelog_io::Pieces;
use tidelog_types::record::TrustedHeader;
use tidelog_types::{Index, Lsn, PartitionId, Position};

#[derive(Debug)]
struct CachedBatch {
    lsn: Lsn,
    end: Lsn,
    held: usize,
    pieces: OffsetPieces,
}

/// Recent batches by position.
#[derive(Debug)]
pub(crate) struct TailCache {
    batches: VecDeque<CachedBatch>,
    held: usize,
    held_max: usize,
}

/// Pieces of one partition's records being gathered; adjacent ones are joined.
#[derive(Debug, Default)]
pub(crate) struct RunBuilder {
    pub(crate) pieces: Pieces,
    pub(crate) bytes: usize,
    /// The position behind the last piece.
    end: Lsn,
}

impl TailCache {
    pub(crate) fn new(held_max: usize) -> TailCache {
        TailCache { batches: VecDeque::new(), held: 0, held_max }
    }

    pub(crate) fn held(&self) -> usize {
        self.held
    }

    /// Inserts a batch. Batches that end at or before `durable` may be evicted. `others` is the part of the budget that
    /// other caches use.
    #[inline(always)]
    pub(crate) fn insert(&mut self, frozen: &BatchExtent, pieces: OffsetPieces, durable: Lsn, others: usize) {
        self.held += frozen.held;
        self.batches.push_back(CachedBatch {
            lsn: frozen.link.lsn,
            end: frozen.end(),
            held: frozen.held,
            pieces,
        });
        while self.held + others > self.held_max
            && let Some(oldest) = self.batches.front()
            && oldest.end <= durable
        {
            self.held -= oldest.held;
            self.batches.pop_front();
        }
    }

    fn batch(&self, lsn: Lsn) -> Option<&CachedBatch> {
        // Peers mostly ask for the newest batch.
        let batch = match self.batches.back()? {
            newest if newest.lsn <= lsn => newest,
            _ => self.batches.get(self.batches.partition_point(|b| b.lsn <= lsn).checked_sub(1)?)?,
        };
        (lsn < batch.end).then_some(batch)
    }

    /// Adds the records `first ..= last` of `span`, up to `bytes_max` but at least one if nothing is gathered yet.
    /// Returns the last index added, if any, or `None` if the span is not cached.
    pub(crate) fn gather(
        &self,
        partition: PartitionId,
        span: &LookupSpan,
        first: Index,
        last: Index,
        bytes_max: usize,
        into: &mut RunBuilder,
    ) -> Option<Option<Index>> {
        let batch = self.batch(span.lsn)?;
        let from = (span.lsn.0 - batch.lsn.0) as usize; // inside a batch
        let bytes = span.bytes as usize;
        if span.pure && first <= span.first && span.last() <= last && into.bytes + bytes <= bytes_max {
            batch.slice(from, from + bytes, into);
            return Some(Some(span.last()));
        }
        let (mut at, mut expected, mut done) = (from, span.first, None);
        // Adjacent records are returned as one piece.
        let mut pending: Option<(usize, usize)> = None;
        while at < from + bytes && expected <= last.min(span.last()) {
            let header = batch.header(at)?;
            let len = header.record_bytes();
            if header.is_entry_at(partition, Position::new(expected, span.generation)) {
                if expected >= first {
                    let gathered = into.bytes + pending.map_or(0, |p| p.1 - p.0);
                    if gathered + len > bytes_max && gathered > 0 {
                        break;
                    }
                    pending = match pending {
                        Some((start, end)) if end == at => Some((start, at + len)),
                        Some((start, end)) => {
                            batch.slice(start, end, into);
                            Some((at, at + len))
                        }
                        None => Some((at, at + len)),
                    };
                    done = Some(expected);
                }
                expected = expected.next();
            }
            at += len;
        }
        if let Some((start, end)) = pending {
            batch.slice(start, end, into);
        }
        Some(done)
    }
}

impl CachedBatch {
    /// The piece that offset `at` lies in.
    #[inline(always)]
    fn piece(&self, at: usize) -> Option<&(usize, Bytes)> {
        self.pieces.get(self.pieces.partition_point(|p| p.0 <= at).checked_sub(1)?)
    }

    fn header(&self, at: usize) -> Option<TrustedHeader<'_>> {
        let (start, bytes) = self.piece(at)?;
        TrustedHeader::at(bytes.get(at - start..)?)
    }

    /// Adds `from .. to`, piece by piece.
    #[inline(always)]
    fn slice(&self, mut from: usize, to: usize, into: &mut RunBuilder) {
        into.bytes += to - from;
        while from < to
            && let Some((start, bytes)) = self.piece(from)
        {
            let end = to.min(start + bytes.len());
            if end <= from {
                return;
            }
            // The last piece grows if it ends here, in the same piece of this batch.
            let is_adjacent = from > *start && into.end == self.lsn.plus(from as u64);
            let before = if is_adjacent { into.pieces.pop().map_or(0, |last| last.len()) } else { 0 };
            into.pieces.push(bytes.slice(from - before - start..end - start));
            into.end = self.lsn.plus(end as u64);
            from = end;
        }
    }
}
