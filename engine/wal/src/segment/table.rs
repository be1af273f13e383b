//! The table of the WAL's segments and sorted files: the live entries of each, and the location of its summary.
//!
//! The table is ordered by position, and has gaps where files were reclaimed. A file's `holds` counts the spans and refs
//! into it; the table does not know which they are.

use crate::format::{PieceStart, SegmentHeader};
use crate::index::partition::SegmentRefCounts;
use crate::index::span::SegmentRef;
use crate::segment::contents::{Contents, Health, Totals};
use crate::segment::name::{self, SORTED_START, is_sorted};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tidelog_types::Lsn;
use tidelog_types::record::record_bytes;

/// A record of a summary: its first span and its location.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SummaryPiece {
    pub(crate) first: PieceStart,
    pub(crate) lsn: Lsn,
    /// Length of its payload.
    pub(crate) len: u32,
}

impl SummaryPiece {
    /// Locates pieces that lie back to back from `start` on.
    pub(crate) fn all(start: Lsn, pieces: impl Iterator<Item = (PieceStart, u32)>) -> Box<[SummaryPiece]> {
        let mut lsn = start;
        let locate = |(first, len)| {
            let piece = SummaryPiece { first, lsn, len };
            lsn = piece.end();
            piece
        };
        pieces.map(locate).collect()
    }

    pub(crate) const fn end(&self) -> Lsn {
        Lsn(self.lsn.0.saturating_add(record_bytes(self.len as usize, false) as u64))
    }
}

/// The bookkeeping of one segment or sorted file.
#[derive(Clone, Debug, Default)]
pub(crate) struct SegmentFile {
    pub(crate) end: Lsn,
    /// The end of a segment's batches, or of a sorted file's entries.
    pub(crate) written: Lsn,
    /// The number of a segment, or 0 for a sorted file.
    pub(crate) seq: u64,
    pub(crate) epoch: u64,
    /// Spans and refs into it.
    pub(crate) holds: u64,
    /// A checkpoint before this position needs the file, even if it has no live entries now.
    pub(crate) needed_until: Lsn,
    /// Whether part of the file was unreadable. Such a file is not recycled, because an unreadable page after the WAL's
    /// end would look like one that may have been acknowledged.
    pub(crate) unfit: bool,
    /// Whether a file of [another WAL](super::owner) has taken its place. Nothing is read from it then.
    pub(crate) is_foreign: bool,
    /// The pieces of its durable summary, in order, or `None` while its spans are in memory. There are none if no
    /// summary could be written.
    pub(crate) summary: Option<Box<[SummaryPiece]>>,
    /// The batch since which nothing needs it. That batch must be durable before the file is reclaimed.
    pub(crate) unused_since: Option<u64>,
    /// It changes only through [`SegmentTable::change`].
    pub(crate) contents: Contents,
}

impl SegmentFile {
    /// A segment without batches.
    pub(crate) fn of_header(header: &SegmentHeader) -> SegmentFile {
        SegmentFile {
            end: header.end(),
            written: header.start(),
            seq: header.segment_seq,
            epoch: header.epoch,
            // An opening starts in the segment that holds the checkpoint's position, even if that is at its very end.
            needed_until: header.end().plus(1),
            ..SegmentFile::default()
        }
    }

    /// The position at which the summary of this file at `base` begins.
    pub(crate) const fn summary_start(&self, base: Lsn) -> Lsn {
        if is_sorted(base) { self.written } else { name::summary_of(base) }
    }
}

/// All segments and sorted files of the WAL.
#[derive(Debug, Default)]
pub(crate) struct SegmentTable {
    /// The segments are apart from the sorted files, so that an append finds the newest one without a search.
    segments: BTreeMap<Lsn, SegmentFile>,
    sorted: BTreeMap<Lsn, SegmentFile>,
    /// The positions of sorted files that were ever used, in bytes from [`SORTED_START`].
    sorted_used: u64,
    /// The files without holds.
    dead: BTreeSet<Lsn>,
    /// The files that a pass may have to copy.
    candidates: BTreeSet<Lsn>,
    totals: Totals,
    /// Bytes of all files.
    bytes: u64,
    /// Segments whose spans are in memory, oldest first, the active one last.
    resident: VecDeque<Lsn>,
    version: TableVersion,
}

/// Counts of a table's changes. A choice of sources stays right while they stay the same.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct TableVersion {
    /// Files that got a summary, or were removed.
    pub(crate) files: u64,
    pub(crate) contents: u64,
}

impl SegmentTable {
    const fn map(&self, lsn: Lsn) -> &BTreeMap<Lsn, SegmentFile> {
        if is_sorted(lsn) { &self.sorted } else { &self.segments }
    }

    const fn map_mut(&mut self, lsn: Lsn) -> &mut BTreeMap<Lsn, SegmentFile> {
        if is_sorted(lsn) { &mut self.sorted } else { &mut self.segments }
    }

    /// Adds a file that nothing holds yet.
    pub(crate) fn insert(&mut self, base: Lsn, file: SegmentFile) {
        self.bytes += file.end.0 - base.0;
        self.map_mut(base).insert(base, file);
        self.dead.insert(base);
    }

    /// Adds the new active segment.
    pub(crate) fn begin(&mut self, header: &SegmentHeader) {
        self.insert(header.base, SegmentFile::of_header(header));
        self.resident.push_back(header.base);
    }

    /// Takes over the files of a replayed WAL, which precede this table's segments. Those before `end` without a
    /// summary have their spans in memory.
    pub(crate) fn adopt(&mut self, replayed: SegmentTable, end: Lsn) {
        let own = std::mem::replace(self, replayed);
        let resident = self.segments().filter(|(base, file)| *base < end && file.summary.is_none());
        self.resident = resident.map(|(base, _)| base).chain(own.resident).collect();
        own.segments.into_iter().for_each(|(base, file)| self.insert(base, file));
    }

    /// The position of the next sorted file.
    pub(crate) const fn next_sorted(&self) -> Lsn {
        SORTED_START.plus(self.sorted_used)
    }

    /// Marks the positions of sorted files before `end` as used.
    pub(crate) fn use_sorted_until(&mut self, end: Lsn) {
        self.sorted_used = self.sorted_used.max(end.0.saturating_sub(SORTED_START.0));
    }

    /// Segments whose spans are in memory, oldest first, the active one last.
    pub(crate) fn resident(&self) -> &VecDeque<Lsn> {
        &self.resident
    }

    /// The spans of the segment at `base` need not be in memory any more.
    pub(crate) fn release(&mut self, base: Lsn) {
        self.resident.retain(|b| *b != base);
    }

    /// Forgets a file that nothing holds.
    pub(crate) fn remove(&mut self, base: Lsn) -> Option<SegmentFile> {
        let removed = self.map_mut(base).remove(&base)?;
        assert_eq!(removed.holds, 0, "a file with live entries stays");
        self.dead.remove(&base);
        self.bytes -= removed.end.0 - base.0;
        self.version.files += 1;
        self.release(base);
        Some(removed)
    }

    /// Bytes of memory, if the nodes of the maps are half full.
    pub(crate) fn memory_bytes(&self) -> usize {
        let pieces = |file: &SegmentFile| file.summary.as_deref().map_or(0, size_of_val);
        self.iter_from(Lsn(0)).map(|(_, file)| 2 * size_of::<(Lsn, SegmentFile)>() + pieces(file)).sum()
    }

    /// Bytes of all files.
    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    #[inline]
    pub(crate) const fn totals(&self) -> Totals {
        self.totals
    }

    pub(crate) const fn version(&self) -> TableVersion {
        self.version
    }

    /// The numbers of segments and of sorted files.
    #[inline]
    pub(crate) fn counts(&self) -> (usize, usize) {
        (self.segments.len(), self.sorted.len())
    }

    /// All segments, ascending.
    pub(crate) fn segments(&self) -> impl Iterator<Item = (Lsn, &SegmentFile)> {
        self.segments.iter().map(|(base, file)| (*base, file))
    }

    /// The files from `first` on, ascending. The sorted files come last.
    pub(crate) fn iter_from(&self, first: Lsn) -> impl Iterator<Item = (Lsn, &SegmentFile)> {
        self.segments.range(first..).chain(self.sorted.range(first..)).map(|(base, file)| (*base, file))
    }

    /// The files without live entries, except the segments from `active` on.
    pub(crate) fn dead(&self, active: Lsn) -> impl Iterator<Item = (Lsn, &SegmentFile)> {
        let dead = self.dead.range(..active).chain(self.dead.range(SORTED_START..));
        dead.filter_map(|base| Some((*base, self.get(*base)?)))
    }

    /// The files that a pass may have to copy, ascending.
    pub(crate) fn candidates(&self) -> impl Iterator<Item = (Lsn, Contents)> {
        self.candidates.iter().filter_map(|base| Some((*base, self.get(*base)?.contents)))
    }

    /// All files that a pass can copy, ascending. This visits the whole table.
    pub(crate) fn movable(&self) -> impl Iterator<Item = (Lsn, Contents)> {
        self.iter_from(Lsn(0)).map(|(base, file)| (base, file.contents)).filter(|(_, file)| file.is_movable())
    }

    /// Gives the segment at `base` its summary. Its refs follow.
    pub(crate) fn set_summary(&mut self, base: Lsn, summary: Box<[SummaryPiece]>, contents: Contents) {
        self.version.files += 1;
        self.release(base);
        if let Some(file) = self.get_mut(base) {
            file.summary = Some(summary);
        }
        self.change(base, |old| {
            *old = Contents { health: old.health, stored: old.stored.max(contents.stored), ..contents }
        });
    }

    /// Changes the contents of the file at `base`.
    pub(crate) fn change(&mut self, base: Lsn, change: impl FnOnce(&mut Contents)) {
        let Some(file) = self.get_mut(base) else { return };
        let old = file.contents;
        change(&mut file.contents);
        let new = file.contents;
        self.totals.replace(old.totals(), new.totals());
        self.version.contents += u64::from(new != old);
        match (old.is_candidate(), new.is_candidate()) {
            (false, true) => _ = self.candidates.insert(base),
            (true, false) => _ = self.candidates.remove(&base),
            _ => {}
        }
    }

    /// Notes that a reader has found the file at `base`, or its summary, damaged or missing.
    pub(crate) fn note_damage(&mut self, base: Lsn, health: Health) {
        self.change(base, |contents| {
            if matches!(contents.health, Health::Whole | Health::Damaged) {
                contents.health = health;
            }
        });
        self.get_mut(base).into_iter().for_each(|file| file.unfit = true);
    }

    /// Records that a file of another WAL has taken the place of the file at `base`, which is therefore missing.
    pub(crate) fn note_foreign(&mut self, base: Lsn) {
        self.note_damage(base, Health::Missing);
        self.get_mut(base).into_iter().for_each(|file| file.is_foreign = true);
    }

    /// Records that the batches of a segment end at `end`.
    #[inline]
    pub(crate) fn set_written(&mut self, end: Lsn) {
        change_at(&mut self.segments, Lsn(end.0.saturating_sub(1)), |base, file| {
            if base < end && end <= file.end {
                file.written = end;
            }
        });
    }

    /// The file that holds `lsn`, as (base, end).
    pub(crate) fn holding(&self, lsn: Lsn) -> Option<(Lsn, Lsn)> {
        let (base, file) = self.map(lsn).range(..=lsn).next_back()?;
        (lsn < file.end).then_some((*base, file.end))
    }

    pub(crate) fn get(&self, base: Lsn) -> Option<&SegmentFile> {
        self.map(base).get(&base)
    }

    pub(crate) fn get_mut(&mut self, base: Lsn) -> Option<&mut SegmentFile> {
        self.map_mut(base).get_mut(&base)
    }
}

/// Changes the last file that begins at or before `lsn`. That is mostly the newest one, which needs no search.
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
        change_at(if is_sorted(lsn) { &mut self.sorted } else { &mut self.segments }, lsn, |base, file| {
            file.holds += 1;
            if file.holds == 1 {
                self.dead.remove(&base);
            }
        });
    }

    fn release_hold(&mut self, lsn: Lsn) {
        if let Some((&base, file)) = self.map_mut(lsn).range_mut(..=lsn).next_back() {
            assert!(file.holds > 0, "a segment is let go as often as it was held");
            file.holds -= 1;
            if file.holds == 0 {
                self.dead.insert(base);
            }
        }
    }

    fn add_ref(&mut self, new: &SegmentRef, is_estimated: bool) {
        self.hold(new.segment);
        self.change(new.segment, |contents| {
            contents.live += u64::from(new.bytes);
            contents.is_estimated |= is_estimated;
        });
    }

    fn remove_ref(&mut self, old: &SegmentRef) {
        self.change(old.segment, |contents| contents.live -= u64::from(old.bytes));
        self.release_hold(old.segment);
    }
}
