//! The table of the WAL's segments: the file of each, its readers, its live entries, and the location of its summary.
//!
//! The table is ordered by position, and has gaps where segments were reclaimed. A segment's `holds` counts the spans and refs into it;
//! the table does not know which they are.

use crate::format::{PieceStart, SegmentHeader};
use crate::index::partition::SegmentRefCounts;
use crate::segment::usage::SegmentUsage;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use tidelog_io::FileId;
use tidelog_types::Lsn;

/// Maximum segments kept open, including the active one but not those that are being read. Cold ones are closed, and
/// reopened by the next read.
pub(crate) const FILES_OPEN_MAX: usize = 16;

/// A record of a segment's summary: its first span and its location.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SummaryPiece {
    pub(crate) first: PieceStart,
    pub(crate) lsn: Lsn,
    /// Length of its payload.
    pub(crate) len: u32,
}

/// The bookkeeping of one segment.
#[derive(Clone, Debug)]
pub(crate) struct SegmentFile {
    pub(crate) path: PathBuf,
    pub(crate) end: Lsn,
    /// The end of its batches. The next segment says so too, but may have been reclaimed.
    pub(crate) written: Lsn,
    pub(crate) seq: u64,
    pub(crate) epoch: u64,
    pub(crate) file: Option<FileId>,
    /// Reads in flight.
    pub(crate) users: u32,
    /// Spans and refs into it.
    pub(crate) holds: u64,
    /// Whether part of the file was unreadable. Such a file is not recycled, because an unreadable page after the WAL's
    /// end would look like one that may have been acknowledged.
    pub(crate) unfit: bool,
    /// The pieces of its durable summary, in order, or `None` while its spans are in memory. It changes only
    /// through [`SegmentTable::set_summary`].
    pub(crate) summary: Option<Vec<SummaryPiece>>,
    /// The number of pieces of other segments' summaries that lie in it.
    pub(crate) hosted: u32,
    /// The batch since which nothing needs it. That batch must be durable before the segment is reclaimed.
    pub(crate) unused_since: Option<u64>,
    pub(crate) usage: SegmentUsage,
    used: u64,
}

/// All segments of the WAL, a bounded number of them open.
#[derive(Debug, Default)]
pub(crate) struct SegmentTable {
    by_base: BTreeMap<Lsn, SegmentFile>,
    /// The segments without holds.
    dead: BTreeSet<Lsn>,
    clock: u64,
    open: usize,
    /// The number of holds released so far.
    release_hold: u64,
    /// See [`Self::removals`].
    removals: u64,
    /// Bytes of all segments.
    bytes: u64,
    /// Segments whose spans are in memory, oldest first, the active one last.
    resident: VecDeque<Lsn>,
}

impl SegmentTable {
    pub(crate) fn insert(&mut self, header: &SegmentHeader, path: PathBuf, file: Option<FileId>) {
        self.open += usize::from(file.is_some());
        let segment = SegmentFile {
            path,
            end: header.end(),
            written: header.start(),
            seq: header.segment_seq,
            epoch: header.epoch,
            file,
            users: 0,
            holds: 0,
            unfit: false,
            summary: None,
            hosted: 0,
            unused_since: None,
            usage: SegmentUsage::default(),
            used: self.clock,
        };
        self.bytes += header.bytes;
        self.by_base.insert(header.base, segment);
        self.dead.insert(header.base);
    }

    /// Adds the new active segment.
    pub(crate) fn begin(&mut self, header: &SegmentHeader, path: PathBuf, file: FileId) {
        self.insert(header, path, Some(file));
        self.resident.push_back(header.base);
    }

    /// Takes over the segments of a replayed WAL, none of which is in this table yet. Those before `end` without a
    /// summary have their spans in memory.
    pub(crate) fn adopt(&mut self, replayed: SegmentTable, end: Lsn) {
        let resident = replayed.iter().filter(|(base, file)| *base < end && file.summary.is_none());
        let mut resident: VecDeque<_> = resident.map(|(base, _)| base).collect();
        resident.append(&mut self.resident);
        self.resident = resident;
        self.open += replayed.open;
        self.bytes += replayed.bytes;
        self.by_base.extend(replayed.by_base);
        self.dead.extend(replayed.dead);
    }

    /// Segments whose spans are in memory, oldest first, the active one last.
    pub(crate) fn resident(&self) -> &VecDeque<Lsn> {
        &self.resident
    }

    /// The spans of the segment at `base` need not be in memory any more.
    pub(crate) fn release(&mut self, base: Lsn) {
        self.resident.retain(|b| *b != base);
    }

    /// Forgets a segment.
    pub(crate) fn remove(&mut self, base: Lsn) -> Option<SegmentFile> {
        self.set_summary(base, None);
        let removed = self.by_base.remove(&base)?;
        self.dead.remove(&base);
        self.open -= usize::from(removed.file.is_some());
        self.bytes -= removed.end.0 - base.0;
        self.release(base);
        Some(removed)
    }

    /// Bytes of all segments.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn len(&self) -> usize {
        self.by_base.len()
    }

    /// All segments, ascending.
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (Lsn, &SegmentFile)> {
        self.by_base.iter().map(|(base, file)| (*base, file))
    }

    /// Whether any segment before `end` has no live entries.
    pub(crate) fn has_dead(&self, end: Lsn) -> bool {
        self.dead.first().is_some_and(|base| *base < end)
    }

    /// The segments before `end` without live entries, ascending.
    pub(crate) fn dead(&self, end: Lsn) -> impl DoubleEndedIterator<Item = (Lsn, &SegmentFile)> {
        self.dead.range(..end).filter_map(|base| Some((*base, self.by_base.get(base)?)))
    }

    /// Replaces the summary of the segment at `base`, and counts its pieces in the segments where they lie.
    pub(crate) fn set_summary(&mut self, base: Lsn, summary: Option<Vec<SummaryPiece>>) {
        let Some(file) = self.by_base.get_mut(&base) else { return };
        let old = std::mem::replace(&mut file.summary, summary.clone());
        for (pieces, change) in [(old, -1), (summary, 1)] {
            for piece in pieces.iter().flatten() {
                if let Some(host) = self.holding(piece.lsn).and_then(|(host, _)| self.by_base.get_mut(&host))
                {
                    host.hosted = host.hosted.saturating_add_signed(change);
                }
            }
        }
    }

    /// The segments with live entries that have a piece of their summary in `base .. end`.
    pub(crate) fn summarised_in(&self, base: Lsn, end: Lsn) -> impl Iterator<Item = Lsn> {
        let inside = move |piece: &SummaryPiece| base <= piece.lsn && piece.lsn < end;
        let found =
            self.iter().filter(move |(_, file)| file.holds > 0 && file.summary.iter().flatten().any(inside));
        found.map(|(owner, _)| owner)
    }

    /// Records that the batches of a segment end at `end`.
    #[inline]
    pub(crate) fn set_written(&mut self, end: Lsn) {
        change_at(&mut self.by_base, Lsn(end.0.saturating_sub(1)), |base, file| {
            if base < end && end <= file.end {
                file.written = end;
            }
        });
    }

    pub(crate) fn usage(&mut self, base: Lsn) -> Option<&mut SegmentUsage> {
        self.by_base.get_mut(&base).map(|file| &mut file.usage)
    }

    /// The segment that holds `lsn`, as (base, end).
    pub(crate) fn holding(&self, lsn: Lsn) -> Option<(Lsn, Lsn)> {
        let (base, file) = self.by_base.range(..=lsn).next_back()?;
        (lsn < file.end).then_some((*base, file.end))
    }

    pub(crate) fn peek(&self, base: Lsn) -> Option<&SegmentFile> {
        self.by_base.get(&base)
    }

    /// Returns the segment at `base`, and marks it as recently used.
    pub(crate) fn get(&mut self, base: Lsn) -> Option<&mut SegmentFile> {
        self.clock += 1;
        let clock = self.clock;
        let entry = self.by_base.get_mut(&base)?;
        entry.used = clock;
        Some(entry)
    }

    /// Notes that `base` is open now.
    pub(crate) fn opened(&mut self, base: Lsn, file: FileId) {
        if let Some(entry) = self.by_base.get_mut(&base) {
            entry.file = Some(file);
            self.open += 1;
        }
    }

    /// The number of holds released so far. Anything derived from a segment's holds is stale once this has risen.
    pub(crate) fn released_holds(&self) -> u64 {
        self.release_hold
    }

    /// Notes that entries may have been truncated, trimmed or moved.
    pub(crate) fn note_removal(&mut self) {
        self.removals += 1;
    }

    /// The number of noted removals. While it stays the same, so do the live bytes of each segment but the active one.
    pub(crate) fn removals(&self) -> u64 {
        self.removals
    }

    /// Whether too many files are open.
    pub(crate) const fn has_surplus(&self) -> bool {
        self.open > FILES_OPEN_MAX
    }

    /// Picks a file to close if too many are open: the least recently used one before `keep`.
    pub(crate) fn surplus(&mut self, keep: Lsn) -> Option<FileId> {
        if !self.has_surplus() {
            return None;
        }
        let oldest = self
            .by_base
            .range_mut(..keep)
            .map(|(_, f)| f)
            .filter(|f| f.file.is_some() && f.users == 0)
            .min_by_key(|f| f.used)?;
        self.open -= 1;
        oldest.file.take()
    }

    /// Takes every open file, for the caller to close.
    pub(crate) fn close_all(&mut self) -> Vec<FileId> {
        self.open = 0;
        self.by_base.values_mut().filter_map(|f| f.file.take()).collect()
    }
}

/// Changes the last segment that begins at or before `lsn`. That is mostly the newest one, which needs no search.
#[inline(always)]
fn change_at(by_base: &mut BTreeMap<Lsn, SegmentFile>, lsn: Lsn, change: impl FnOnce(Lsn, &mut SegmentFile)) {
    let found = match by_base.last_entry() {
        Some(newest) if *newest.key() <= lsn => Some((*newest.key(), newest.into_mut())),
        _ => by_base.range_mut(..=lsn).next_back().map(|(base, file)| (*base, file)),
    };
    if let Some((base, file)) = found {
        change(base, file);
    }
}

impl SegmentRefCounts for SegmentTable {
    #[inline]
    fn hold(&mut self, lsn: Lsn) {
        change_at(&mut self.by_base, lsn, |base, file| {
            file.holds += 1;
            if file.holds == 1 {
                self.dead.remove(&base);
            }
        });
    }

    fn release_hold(&mut self, lsn: Lsn) {
        if let Some((base, file)) = self.by_base.range_mut(..=lsn).next_back() {
            assert!(file.holds > 0, "a segment is let go as often as it was held");
            file.holds -= 1;
            self.release_hold += 1;
            if file.holds == 0 {
                self.dead.insert(*base);
            }
        }
    }
}
