//! The table of the WAL's segments and sorted segments. It records how much of each file is live, and where its summary
//! is.
//!
//! The table is ordered by LSN, and has gaps where files were reclaimed. The partition indexes point into a file with
//! spans if it is recent, and otherwise with refs. A file's `ref_count` counts both kinds, but the table does not know
//! which ones they are.

use crate::format::{ChunkStart, SegmentHeader, visit_summary};
use crate::index::partition::SegmentRefCounts;
use crate::index::span::SegmentRef;
use crate::segment::name::{self, SORTED_START, is_sorted};
use crate::segment::stats::{Health, SegmentStats, Totals};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tidelog_types::record::record_bytes;
use tidelog_types::{Incarnation, Lsn, RecordHeader, RecordKind};

/// One record of a summary: the start of its first span, and its location.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SummaryChunk {
    pub(crate) first: ChunkStart,
    pub(crate) lsn: Lsn,
    /// The length of its payload, in bytes.
    pub(crate) len: u32,
}

impl SummaryChunk {
    /// Computes the locations of chunks that lie back to back from `start` on.
    pub(crate) fn lay_out(
        start: Lsn,
        chunks: impl Iterator<Item = (ChunkStart, u32)>,
    ) -> Box<[SummaryChunk]> {
        let mut lsn = start;
        let locate = |(first, len)| {
            let chunk = SummaryChunk { first, lsn, len };
            lsn = chunk.end();
            chunk
        };
        chunks.map(locate).collect()
    }

    pub(crate) const fn end(&self) -> Lsn {
        Lsn(self.lsn.0.saturating_add(record_bytes(self.len as usize, false) as u64))
    }

    /// Returns the payload of the record at the start of `bytes`, if that record is this chunk of the summary that the
    /// data directory with this `incarnation` wrote for the file at `base`.
    pub(crate) fn verify<'b>(
        &self,
        bytes: &'b [u8],
        incarnation: Incarnation,
        base: Lsn,
    ) -> Option<&'b [u8]> {
        let (header, payload) = RecordHeader::decode_record(bytes).ok()?;
        let mut first = None;
        let summary_header =
            visit_summary(payload, &mut |id, span| _ = first.get_or_insert(ChunkStart::of(id, &span)))
                .ok()?;
        let actual = (
            header.kind,
            header.payload_len,
            summary_header.incarnation,
            summary_header.base,
            first.unwrap_or_default(),
        );
        (actual == (RecordKind::Summary, self.len, incarnation, base, self.first)).then_some(payload)
    }
}

/// The metadata of one segment or sorted segment.
#[derive(Clone, Debug, Default)]
pub(crate) struct SegmentFile {
    /// The LSN at which the file ends.
    pub(crate) end: Lsn,
    /// The end of a segment's batches, or of a sorted segment's entries.
    pub(crate) written_end: Lsn,
    /// The sequence number of a segment, or 0 for a sorted segment.
    pub(crate) seq: u64,
    /// The WAL epoch in which the file was written.
    pub(crate) epoch: u64,
    /// The number of index spans and refs that point into the file.
    pub(crate) ref_count: u64,
    /// A checkpoint before this LSN needs the file, even if it has no live entries now.
    pub(crate) needed_until: Lsn,
    /// Whether part of the file was unreadable. Such a file is not recycled, because an unreadable page after the end
    /// of the WAL would look like a write that may have been acknowledged.
    pub(crate) is_unrecyclable: bool,
    /// Whether a file of [another WAL](super::owner) has replaced it. Nothing is read from it then.
    pub(crate) is_foreign: bool,
    /// The chunks of its durable summary, in order, or `None` while its spans are in memory. The list is empty if no
    /// summary could be written.
    pub(crate) summary: Option<Box<[SummaryChunk]>>,
    /// The sequence number of the batch since which nothing needs the file. That batch must be durable before the file
    /// is reclaimed.
    pub(crate) unused_since: Option<u64>,
    /// Modified only through [`SegmentTable::update_stats`], which keeps the totals up to date.
    pub(crate) stats: SegmentStats,
}

impl SegmentFile {
    /// The metadata of a segment that has no batches yet.
    pub(crate) fn of_header(header: &SegmentHeader) -> SegmentFile {
        SegmentFile {
            end: header.end(),
            written_end: header.start(),
            seq: header.segment_seq,
            epoch: header.epoch,
            // Recovery starts in the segment that contains the checkpoint's LSN, even if that LSN is at its very end.
            // So a checkpoint at exactly `header.end()` still needs this file.
            needed_until: header.end().plus(1),
            ..SegmentFile::default()
        }
    }

    /// The LSN at which the summary of this file begins. `base` is the file's base LSN.
    pub(crate) const fn summary_start(&self, base: Lsn) -> Lsn {
        if is_sorted(base) { self.written_end } else { name::summary_of(base) }
    }
}

/// All segments and sorted segments of the WAL.
#[derive(Debug, Default)]
pub(crate) struct SegmentTable {
    /// Ordinary segments have their own map, so that an append finds the newest one without a search.
    segments: BTreeMap<Lsn, SegmentFile>,
    sorted: BTreeMap<Lsn, SegmentFile>,
    /// How much of the LSN range for sorted segments has ever been used, in bytes from [`SORTED_START`].
    sorted_used_bytes: u64,
    /// The files whose `ref_count` is 0.
    unreferenced: BTreeSet<Lsn>,
    /// The files that a segment rewrite may have to copy.
    candidates: BTreeSet<Lsn>,
    /// The sums of the files' statistics.
    totals: Totals,
    /// The total size of all files, in bytes.
    bytes: u64,
    /// Segments whose spans are in memory, oldest first, the active one last.
    resident: VecDeque<Lsn>,
    version: TableVersion,
}

/// Counters of the changes to a table. The inputs chosen for a segment rewrite stay valid while the counters are
/// unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct TableVersion {
    /// The number of times that a file got a summary or was removed.
    pub(crate) files: u64,
    /// The number of times that a file's statistics changed.
    pub(crate) stats: u64,
}

impl SegmentTable {
    /// The map that holds the file at `lsn`.
    const fn map_for(&self, lsn: Lsn) -> &BTreeMap<Lsn, SegmentFile> {
        if is_sorted(lsn) { &self.sorted } else { &self.segments }
    }

    const fn map_for_mut(&mut self, lsn: Lsn) -> &mut BTreeMap<Lsn, SegmentFile> {
        if is_sorted(lsn) { &mut self.sorted } else { &mut self.segments }
    }

    /// Adds a file that nothing references yet.
    pub(crate) fn insert(&mut self, base: Lsn, file: SegmentFile) {
        self.bytes += file.end.0 - base.0;
        self.map_for_mut(base).insert(base, file);
        self.unreferenced.insert(base);
    }

    /// Adds the new active segment.
    pub(crate) fn add_active(&mut self, header: &SegmentHeader) {
        self.insert(header.base, SegmentFile::of_header(header));
        self.resident.push_back(header.base);
    }

    /// Merges in the files of a replayed WAL, which precede this table's segments. Replayed segments before `end` that
    /// have no summary have their spans in memory.
    pub(crate) fn adopt(&mut self, replayed: SegmentTable, end: Lsn) {
        let new_segments = std::mem::replace(self, replayed);
        let resident = self.segments().filter(|(base, file)| *base < end && file.summary.is_none());
        self.resident = resident.map(|(base, _)| base).chain(new_segments.resident).collect();
        new_segments.segments.into_iter().for_each(|(base, file)| self.insert(base, file));
    }

    /// The base LSN of the next sorted segment.
    pub(crate) const fn next_sorted(&self) -> Lsn {
        SORTED_START.plus(self.sorted_used_bytes)
    }

    /// Marks the LSNs of sorted segments before `end` as used.
    pub(crate) fn reserve_sorted_until(&mut self, end: Lsn) {
        self.sorted_used_bytes = self.sorted_used_bytes.max(end.0.saturating_sub(SORTED_START.0));
    }

    /// Segments whose spans are in memory, oldest first, the active one last.
    pub(crate) fn resident(&self) -> &VecDeque<Lsn> {
        &self.resident
    }

    /// Records that the spans of the segment at `base` no longer need to be in memory.
    pub(crate) fn remove_resident(&mut self, base: Lsn) {
        self.resident.retain(|resident_base| *resident_base != base);
    }

    /// Removes a file that nothing references.
    pub(crate) fn remove(&mut self, base: Lsn) -> Option<SegmentFile> {
        let removed = self.map_for_mut(base).remove(&base)?;
        assert_eq!(removed.ref_count, 0, "a file with live entries must not be removed");
        self.unreferenced.remove(&base);
        self.bytes -= removed.end.0 - base.0;
        self.version.files += 1;
        self.remove_resident(base);
        Some(removed)
    }

    /// The estimated memory use in bytes, assuming that the nodes of the maps are half full.
    pub(crate) fn memory_bytes(&self) -> usize {
        let summary_bytes = |file: &SegmentFile| file.summary.as_deref().map_or(0, size_of_val);
        self.iter_from(Lsn(0))
            .map(|(_, file)| 2 * size_of::<(Lsn, SegmentFile)>() + summary_bytes(file))
            .sum()
    }

    /// The total size of all files, in bytes.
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

    /// The number of segments, and the number of sorted segments.
    #[inline]
    pub(crate) fn counts(&self) -> (usize, usize) {
        (self.segments.len(), self.sorted.len())
    }

    /// All segments, ascending.
    pub(crate) fn segments(&self) -> impl Iterator<Item = (Lsn, &SegmentFile)> {
        self.segments.iter().map(|(base, file)| (*base, file))
    }

    /// The files from `first` on, in LSN order, so the sorted segments come last.
    pub(crate) fn iter_from(&self, first: Lsn) -> impl Iterator<Item = (Lsn, &SegmentFile)> {
        self.segments.range(first..).chain(self.sorted.range(first..)).map(|(base, file)| (*base, file))
    }

    /// The files without live entries, except the active segment (at `active_base`) and any later segments.
    pub(crate) fn unreferenced(&self, active_base: Lsn) -> impl Iterator<Item = (Lsn, &SegmentFile)> {
        let unreferenced =
            self.unreferenced.range(..active_base).chain(self.unreferenced.range(SORTED_START..));
        unreferenced.filter_map(|base| Some((*base, self.get(*base)?)))
    }

    /// The files that a segment rewrite may have to copy, in LSN order.
    pub(crate) fn candidates(&self) -> impl Iterator<Item = (Lsn, SegmentStats)> {
        self.candidates.iter().filter_map(|base| Some((*base, self.get(*base)?.stats)))
    }

    /// All files that a segment rewrite can copy, in LSN order. This visits the whole table.
    pub(crate) fn rewritable(&self) -> impl Iterator<Item = (Lsn, SegmentStats)> {
        self.iter_from(Lsn(0))
            .map(|(base, file)| (base, file.stats))
            .filter(|(_, stats)| stats.is_rewritable())
    }

    /// Sets the summary of the segment at `base`. The caller then replaces the segment's spans with refs.
    pub(crate) fn set_summary(&mut self, base: Lsn, summary: Box<[SummaryChunk]>, stats: SegmentStats) {
        self.version.files += 1;
        self.remove_resident(base);
        if let Some(file) = self.get_mut(base) {
            file.summary = Some(summary);
        }
        self.update_stats(base, |old| {
            *old = SegmentStats {
                health: old.health,
                stored_bytes: old.stored_bytes.max(stats.stored_bytes),
                ..stats
            }
        });
    }

    /// Modifies the statistics of the file at `base`, and updates the totals and the set of candidates.
    pub(crate) fn update_stats(&mut self, base: Lsn, update: impl FnOnce(&mut SegmentStats)) {
        let Some(file) = self.get_mut(base) else { return };
        let old = file.stats;
        update(&mut file.stats);
        let new = file.stats;
        self.totals.replace(old.totals(), new.totals());
        self.version.stats += u64::from(new != old);
        match (old.is_candidate(), new.is_candidate()) {
            (false, true) => _ = self.candidates.insert(base),
            (true, false) => _ = self.candidates.remove(&base),
            _ => {}
        }
    }

    /// Records that a reader has found the file at `base`, or its summary, to be corrupt or missing.
    pub(crate) fn record_corruption(&mut self, base: Lsn, health: Health) {
        self.update_stats(base, |stats| {
            if matches!(stats.health, Health::Intact | Health::NoSummary | Health::Corrupt) {
                stats.health = health;
            }
        });
        self.get_mut(base).into_iter().for_each(|file| file.is_unrecyclable = true);
    }

    /// Records that a reader has had to scan the segment at `base`, because its summary was never written.
    pub(crate) fn record_no_summary(&mut self, base: Lsn) {
        self.update_stats(base, |stats| {
            if stats.health == Health::Intact {
                stats.health = Health::NoSummary;
            }
        });
    }

    /// Records that a file of another WAL has replaced the file at `base`, which is therefore missing.
    pub(crate) fn mark_foreign(&mut self, base: Lsn) {
        self.record_corruption(base, Health::Missing);
        self.get_mut(base).into_iter().for_each(|file| file.is_foreign = true);
    }

    /// Records that the batches of a segment end at `end`.
    #[inline]
    pub(crate) fn set_written_end(&mut self, end: Lsn) {
        update_file_at(&mut self.segments, Lsn(end.0.saturating_sub(1)), |base, file| {
            if base < end && end <= file.end {
                file.written_end = end;
            }
        });
    }

    /// The file that contains `lsn`, as (base LSN, end LSN).
    pub(crate) fn file_containing(&self, lsn: Lsn) -> Option<(Lsn, Lsn)> {
        let (base, file) = self.map_for(lsn).range(..=lsn).next_back()?;
        (lsn < file.end).then_some((*base, file.end))
    }

    pub(crate) fn get(&self, base: Lsn) -> Option<&SegmentFile> {
        self.map_for(base).get(&base)
    }

    pub(crate) fn get_mut(&mut self, base: Lsn) -> Option<&mut SegmentFile> {
        self.map_for_mut(base).get_mut(&base)
    }
}

/// Modifies the last file that begins at or before `lsn`. That is usually the newest file, which needs no search.
#[inline]
fn update_file_at(
    by_base: &mut BTreeMap<Lsn, SegmentFile>,
    lsn: Lsn,
    update: impl FnOnce(Lsn, &mut SegmentFile),
) {
    let found = match by_base.last_entry() {
        Some(newest) if *newest.key() <= lsn => Some((*newest.key(), newest.into_mut())),
        _ => by_base.range_mut(..=lsn).next_back().map(|(base, file)| (*base, file)),
    };
    if let Some((base, file)) = found {
        update(base, file);
    }
}

impl SegmentRefCounts for SegmentTable {
    #[inline]
    fn acquire(&mut self, lsn: Lsn) {
        update_file_at(
            if is_sorted(lsn) { &mut self.sorted } else { &mut self.segments },
            lsn,
            |base, file| {
                file.ref_count += 1;
                if file.ref_count == 1 {
                    self.unreferenced.remove(&base);
                }
            },
        );
    }

    fn release(&mut self, lsn: Lsn) {
        if let Some((&base, file)) = self.map_for_mut(lsn).range_mut(..=lsn).next_back() {
            assert!(file.ref_count > 0, "a segment's reference count must not become negative");
            file.ref_count -= 1;
            if file.ref_count == 0 {
                self.unreferenced.insert(base);
            }
        }
    }

    fn add_ref(&mut self, added_ref: &SegmentRef, is_estimated: bool) {
        self.acquire(added_ref.segment);
        self.update_stats(added_ref.segment, |stats| {
            stats.live_bytes += u64::from(added_ref.bytes);
            stats.is_estimated |= is_estimated;
        });
    }

    fn remove_ref(&mut self, removed_ref: &SegmentRef) {
        self.update_stats(removed_ref.segment, |stats| stats.live_bytes -= u64::from(removed_ref.bytes));
        self.release(removed_ref.segment);
    }
}
