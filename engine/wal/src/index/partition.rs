//! The index of one partition: the location and the generation of each of its entries.
//!
//! Entries in the newest segments are found through spans in memory, sorted by index. A span covers consecutive entries
//! of one generation within one batch, over at most [`SPAN_RANGE_MAX`] bytes, so finding an entry scans a bounded
//! range. Records of other partitions may lie between a span's entries. A contiguous span has no such records, and is
//! read as a whole without a scan.
//!
//! For older segments and sorted segments, only *refs* stay in memory. A ref says that the entries from some index on
//! are in a file, whose summary has the spans. A ref extends up to the next ref or span, so every range of old entries
//! begins with a ref of its own. Spans and refs together therefore cover the log without gaps, and each has the
//! [`Boundary`] (record offset and timestamp) at its start, for searches by offset and time.
//!
//! Every span and every ref holds a reference to its segment, which [`SegmentRefCounts`] counts. A segment without
//! references has no live entries. The index reflects what was added to a batch, and says nothing about durability.

use crate::format::Boundary;
use crate::index::refs::Refs;
use crate::index::seek::Seek;
use crate::index::span::{
    CopiedRange, EntryLocation, GenerationStart, LookupSpan, SearchKeys, SegmentRef, prorate,
    skip_older_spans,
};
use smallvec::SmallVec;
use std::collections::VecDeque;
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{Generation, Index, Lsn, NodeId, Position, RecordHeader, RecordMs, ReplicatedMs, Ticket};

/// The maximum size in bytes to which a span may grow when a record is added.
pub(crate) const SPAN_RANGE_MAX: u64 = 64 << 10;
/// The maximum bytes of other records between two entries of a span. A read of the span fetches those records too.
const SPAN_GAP_MAX: u64 = PAGE_BYTES as u64;

/// The reference counts of segments.
pub(crate) trait SegmentRefCounts {
    /// Increments the reference count of the segment that contains `lsn`, for a new span or ref.
    fn acquire(&mut self, lsn: Lsn);
    /// Decrements the reference count of the segment that contains `lsn`, for a removed span or ref.
    fn release(&mut self, lsn: Lsn);
    /// Adds a ref and its bytes to the counts. The flag says that the ref's size is only an estimate.
    fn add_ref(&mut self, new: &SegmentRef, _is_estimated: bool) {
        self.acquire(new.segment);
    }
    /// Removes a ref and its bytes from the counts.
    fn remove_ref(&mut self, old_ref: &SegmentRef) {
        self.release(old_ref.segment);
    }
}

/// The WAL's view of one partition's log.
#[derive(Clone, Debug, Default)]
pub(crate) struct PartitionLog {
    /// The last entry, whether or not its batch has been submitted.
    pub(crate) last: Position,
    /// The timestamp of the last entry, if it is known.
    pub(crate) last_time: Option<ReplicatedMs>,
    /// The last index that is in a submitted batch.
    pub(crate) last_submitted: Index,
    /// The highest high-water mark that the replica has reported. `high_water_written` is the last one written to the
    /// WAL.
    pub(crate) high_water: Index,
    pub(crate) high_water_written: Index,
    /// Whether the partition is queued to have its high-water mark written.
    pub(crate) high_water_dirty: bool,
    /// Whether the last span must not grow, because a truncation may have left dead records after its range.
    pub(crate) is_span_closed: bool,
    /// The generation of the hard state, which `vote` belongs to.
    pub(crate) generation: Generation,
    pub(crate) vote: Option<NodeId>,
    /// The first retained index. Both 0 and 1 mean that everything is retained.
    pub(crate) low_water: Index,
    /// The last entry that a durable snapshot covers.
    pub(crate) snapshot: Position,
    /// The newest ticket, which is that of the replica's last write.
    pub(crate) ticket: Ticket,
    /// The footer span that the next entry may extend, as the batch's sequence number and a position in its list of
    /// spans.
    pub(crate) footer_span: (u64, u32),
    /// The slot that the next ticket may overwrite, as the batch's sequence number and a position in its list of
    /// tickets.
    pub(crate) ticket_slot: (u64, u32),
    /// The first index of each generation, ascending in both fields. The first element covers the entry before the
    /// first retained entry, if there is one.
    pub(crate) generation_starts: Vec<GenerationStart>,
    /// Ascending by index, and without overlaps.
    pub(crate) spans: VecDeque<LookupSpan>,
    pub(crate) refs: Refs,
}

impl PartitionLog {
    /// Returns the first position of each generation.
    pub(crate) fn generations(&self) -> Vec<Position> {
        self.generation_starts.iter().map(|start| Position::new(start.first, start.generation)).collect()
    }

    /// Adds an entry of `bytes` bytes at `lsn`, in the batch that starts at `batch_lsn`. Indexes must arrive in order.
    #[inline(always)] // passing the arguments would cost as much as extending a span
    pub(crate) fn append(
        &mut self,
        position: Position,
        SearchKeys { before, record_time }: SearchKeys,
        lsn: Lsn,
        bytes: u32,
        batch_lsn: Lsn,
        ref_counts: &mut impl SegmentRefCounts,
    ) {
        if position.generation != self.last.generation || self.generation_starts.is_empty() {
            if self.generation_starts.capacity() == 0 {
                // Most partitions keep one leader for a long time.
                self.generation_starts.reserve_exact(1);
            }
            self.generation_starts
                .push(GenerationStart { first: position.index, generation: position.generation });
        }
        self.last = position;
        let last_time = self.last_time.replace(before.time);
        if !self.is_span_closed
            && self.try_extend_span(self.spans.len(), position, record_time, lsn, bytes, batch_lsn)
        {
            return;
        }
        self.is_span_closed = false;
        let first = position.index;
        let generation = position.generation;
        // Prefer the timestamp of the previous entry, because that is the tighter bound: a search by time then never
        // reads the span before the one that holds its target.
        let before = Boundary { time: last_time.unwrap_or(before.time), ..before };
        let span = LookupSpan {
            first,
            generation,
            lsn,
            count: 1,
            bytes,
            record_bytes: bytes,
            is_contiguous: true,
            before,
            record_time,
        };
        self.spans.push_back(span);
        ref_counts.acquire(lsn);
    }

    /// Appends corrupt entries, which the batch at `lsn` held.
    pub(crate) fn append_corrupt(
        &mut self,
        first: Index,
        last: Position,
        lsn: Lsn,
        ref_counts: &mut impl SegmentRefCounts,
    ) {
        if last.generation != self.last.generation || self.generation_starts.is_empty() {
            self.generation_starts.push(GenerationStart { first, generation: last.generation });
        }
        let count = u32::try_from(last.index.0.saturating_sub(first.0) + 1).unwrap_or(u32::MAX);
        let generation = last.generation;
        let SearchKeys { before, record_time } = SearchKeys::UNKNOWN;
        self.spans.push_back(LookupSpan {
            first,
            generation,
            lsn,
            count,
            bytes: 0,
            record_bytes: 0,
            is_contiguous: false,
            before,
            record_time,
        });
        ref_counts.acquire(lsn);
        self.is_span_closed = true;
        (self.last, self.last_time) = (last, None);
    }

    /// Whether the index knows no intact copy of the entry.
    pub(crate) fn is_corrupt(&self, index: Index) -> bool {
        matches!(self.find(index), Some(EntryLocation::Span(slot)) if self.span(slot).is_some_and(|span| span.is_corrupt()))
    }

    /// Marks the newest copy of an entry as corrupt.
    pub(crate) fn mark_corrupt(
        &mut self,
        position: Position,
        lsn: Lsn,
        ref_counts: &mut impl SegmentRefCounts,
    ) {
        // A size of 0 marks a span as corrupt. No span lies after the maximal batch LSN, so none is extended.
        self.repoint(position, (SearchKeys::UNKNOWN, Boundary::UNKNOWN), lsn, 0, Lsn(u64::MAX), ref_counts);
    }

    /// Stops the last span from growing, because the bytes after it cannot be scanned record by record.
    pub(crate) fn close_span(&mut self) {
        self.is_span_closed = true;
    }

    /// Extends the span before list position `slot` with the entry, if that is allowed. Returns whether it did.
    #[inline(always)] // it runs for every entry, and has many arguments
    fn try_extend_span(
        &mut self,
        slot: usize,
        position: Position,
        record_time: RecordMs,
        lsn: Lsn,
        bytes: u32,
        batch_lsn: Lsn,
    ) -> bool {
        if let Some(span) = slot.checked_sub(1).and_then(|slot| self.spans.get_mut(slot))
            && span.generation == position.generation
            && span.lsn > batch_lsn
            && !span.is_corrupt()
            && span.last().next() == position.index
        {
            let extended_bytes = lsn.0 + u64::from(bytes) - span.lsn.0;
            if extended_bytes <= SPAN_RANGE_MAX && lsn.0 <= span.end().0 + SPAN_GAP_MAX {
                span.is_contiguous &= lsn == span.end();
                span.bytes = extended_bytes as u32; // at most SPAN_RANGE_MAX
                span.record_bytes += bytes;
                span.count += 1;
                span.record_time = span.record_time.max(record_time);
                return true;
            }
        }
        false
    }

    /// Records that an entry was copied to `lsn`. This never changes which entries the log has.
    pub(crate) fn relocate(
        &mut self,
        entry: &RecordHeader,
        lsn: Lsn,
        batch_lsn: Lsn,
        ref_counts: &mut impl SegmentRefCounts,
    ) {
        let keys = (SearchKeys::of(entry), Boundary::after(entry));
        let bytes = entry.record_bytes() as u32; // the size of one record fits
        self.repoint(entry.position(), keys, lsn, bytes, batch_lsn, ref_counts);
    }

    /// Points the index at a new location for one entry, given its keys and the boundary after it.
    fn repoint(
        &mut self,
        position: Position,
        (SearchKeys { mut before, record_time }, after): (SearchKeys, Boundary),
        lsn: Lsn,
        bytes: u32,
        batch_lsn: Lsn,
        ref_counts: &mut impl SegmentRefCounts,
    ) {
        let index = position.index;
        if let Some(existing_boundary) = self.boundary_at(index) {
            before = before.tighter(*existing_boundary);
        }
        match self.find(index) {
            Some(EntryLocation::Span(slot)) => self.split_span(slot, index, after, ref_counts),
            Some(EntryLocation::Segment { last, .. }) => {
                self.split_ref((index, index), last, bytes, after, ref_counts)
            }
            None => {}
        }
        // A repair makes the boundary after the entry known again.
        if let Some(next) = self.boundary_at(index.next()) {
            *next = after.tighter(*next);
        }
        let slot = self.spans.partition_point(|s| s.first < index);
        if !self.try_extend_span(slot, position, record_time, lsn, bytes, batch_lsn) {
            let first = index;
            let generation = position.generation;
            let span = LookupSpan {
                first,
                generation,
                lsn,
                count: 1,
                bytes,
                record_bytes: bytes,
                is_contiguous: true,
                before,
                record_time,
            };
            if self.spans.capacity() == 0 {
                // Most moved entries belong to idle partitions, which never get a second span.
                self.spans.reserve_exact(1);
            }
            self.spans.insert(slot, span);
            ref_counts.acquire(lsn);
        }
    }

    /// The boundary of the span or ref that begins at `index`.
    fn boundary_at(&mut self, index: Index) -> Option<&mut Boundary> {
        if let Ok(slot) = self.spans.binary_search_by_key(&index, |s| s.first) {
            return self.spans.get_mut(slot).map(|span| &mut span.before);
        }
        let slot = self.refs.binary_search_by_key(&index, |r| r.first).ok()?;
        self.refs.make_mut().get_mut(slot).map(|r| &mut r.before)
    }

    /// Removes the entry `index` from the span at `slot`. The other entries stay where they are, except that a
    /// remainder entirely below the low-water mark is dropped, because it would pin its segment until the mark
    /// advances.
    fn split_span(
        &mut self,
        slot: usize,
        index: Index,
        after: Boundary,
        ref_counts: &mut impl SegmentRefCounts,
    ) {
        let Some(span) = self.spans.remove(slot) else { return };
        let mut remaining_parts = 0;
        if index < span.last() {
            self.spans.insert(slot, span.rest_from(index.next(), after));
            remaining_parts += 1;
        }
        if span.first < index && self.low_water < index {
            self.spans.insert(slot, span.up_to(index.prev()));
            remaining_parts += 1;
        }
        // The span held one reference to its segment, and each remaining part needs one.
        match remaining_parts {
            0 => ref_counts.release(span.lsn),
            2 => ref_counts.acquire(span.lsn),
            _ => {}
        }
    }

    /// Removes the entries `first ..= last` from their ref, which extends up to `ref_last`. `bytes` is their size, or 0
    /// if that is not known. The caller must point the index elsewhere at `first`, or drop the entries.
    fn split_ref(
        &mut self,
        (first, last): (Index, Index),
        ref_last: Index,
        bytes: u32,
        after: Boundary,
        ref_counts: &mut impl SegmentRefCounts,
    ) {
        let Some(slot) = self.refs.partition_point(|r| r.first <= first).checked_sub(1) else { return };
        let old_ref = self.refs[slot];
        let entries_before = first.0 - old_ref.first.0;
        let entries_after = ref_last.0 - last.0;
        let total_entries = ref_last.0 + 1 - old_ref.first.0;
        let (remaining_bytes, remaining_entries) = if bytes == 0 {
            (old_ref.bytes, total_entries)
        } else {
            (old_ref.bytes.saturating_sub(bytes), entries_before + entries_after)
        };
        let parts = [
            (entries_before, old_ref),
            (entries_after, SegmentRef { first: last.next(), before: after, ..old_ref }),
        ];
        let parts = parts.into_iter().filter(|(count, _)| *count > 0);
        let parts = parts.map(|(count, part)| SegmentRef {
            bytes: prorate(remaining_bytes, count, remaining_entries),
            ..part
        });
        let is_estimated = true;
        parts.clone().for_each(|part| ref_counts.add_ref(&part, is_estimated));
        ref_counts.remove_ref(&old_ref);
        self.refs.make_mut().remove(slot);
        (slot..).zip(parts).for_each(|(slot, part)| self.refs.insert(slot, part));
    }

    /// Points the copied entries at the sorted segment `target`, if their refs still point to the source file. All
    /// other entries were truncated, trimmed or repaired after they were copied. Returns whether any entry was
    /// switched.
    pub(crate) fn switch_to_copy(
        &mut self,
        range: &CopiedRange,
        target: Lsn,
        ref_counts: &mut impl SegmentRefCounts,
    ) -> bool {
        let mut from = range.first;
        let mut has_switched = false;
        while let Some((first, last, ref_last)) = self.next_range_in(range.source, from, range.last) {
            let existing_boundary = self.boundary_at(first).map_or(Boundary::UNKNOWN, |boundary| *boundary);
            let before = if first == range.first {
                range.before.tighter(existing_boundary)
            } else {
                existing_boundary
            };
            let bytes = prorate(range.bytes, last.0 + 1 - first.0, range.last.0 + 1 - range.first.0);
            let extends_previous = matches!(self.find(first.prev()), Some(EntryLocation::Segment { segment, .. }) if segment == target);
            self.split_ref((first, last), ref_last, bytes, range.after, ref_counts);
            let new =
                SegmentRef { first, segment: target, before, record_time: range.record_time.into(), bytes };
            self.insert_ref(new, extends_previous, bytes != range.bytes, ref_counts);
            (from, has_switched) = (last.next(), true);
        }
        self.refs.shrink();
        has_switched
    }

    /// Returns the first range of entries within `from ..= to` that a ref locates in the file at `base`, as its first
    /// entry, its last entry, and the last entry of that ref.
    pub(crate) fn next_range_in(&self, base: Lsn, from: Index, to: Index) -> Option<(Index, Index, Index)> {
        let mut index = from.max(self.low_water);
        while index <= to {
            index = match self.find(index)? {
                EntryLocation::Segment { segment, last } if segment == base => {
                    return Some((index, last.min(to), last));
                }
                EntryLocation::Segment { last, .. } => last.next(),
                EntryLocation::Span(slot) => self.span(slot)?.last().next(),
            };
        }
        None
    }

    /// Adds a ref. With `extends_previous`, the ref directly follows one of the same file and is merged into it.
    fn insert_ref(
        &mut self,
        new: SegmentRef,
        extends_previous: bool,
        is_estimated: bool,
        ref_counts: &mut impl SegmentRefCounts,
    ) {
        let slot = self.refs.partition_point(|r| r.first < new.first);
        if extends_previous {
            let previous = &mut self.refs.make_mut()[slot - 1];
            previous.record_time = previous.record_time.max(new.record_time);
            self.resize_ref(
                slot - 1,
                self.refs[slot - 1].bytes.saturating_add(new.bytes),
                is_estimated,
                ref_counts,
            );
        } else {
            ref_counts.add_ref(&new, is_estimated);
            self.refs.insert(slot, new);
        }
    }

    /// Sets the size in bytes of the ref at list position `slot`.
    pub(crate) fn resize_ref(
        &mut self,
        slot: usize,
        bytes: u32,
        is_estimated: bool,
        ref_counts: &mut impl SegmentRefCounts,
    ) {
        let old_ref = self.refs[slot];
        ref_counts.add_ref(&SegmentRef { bytes, ..old_ref }, is_estimated);
        ref_counts.remove_ref(&old_ref);
        self.refs.make_mut()[slot].bytes = bytes;
    }

    /// Removes every entry above `last_kept`.
    pub(crate) fn truncate(&mut self, last_kept: Position, ref_counts: &mut impl SegmentRefCounts) {
        if let Some(EntryLocation::Segment { last, .. }) = self.find(last_kept.index.next()) {
            self.split_ref((last_kept.index.next(), last), last, 0, Boundary::UNKNOWN, ref_counts);
        }
        while let Some(span) = self.spans.back().copied().filter(|s| s.first > last_kept.index) {
            self.spans.pop_back();
            ref_counts.release(span.lsn);
        }
        if let Some(span) = self.spans.back_mut()
            && span.last() > last_kept.index
        {
            *span = span.up_to(last_kept.index);
        }
        while let Some(last) = self.refs.last().copied().filter(|r| r.first > last_kept.index) {
            self.refs.make_mut().pop();
            ref_counts.remove_ref(&last);
        }
        while self.generation_starts.last().is_some_and(|r| r.first > last_kept.index) {
            self.generation_starts.pop();
        }
        self.is_span_closed = true;
        (self.last, self.last_time) = (last_kept, None);
        self.last_submitted = self.last_submitted.min(last_kept.index);
        self.footer_span = (0, 0);
        // The remainder of a span may lie below the first retained entry.
        self.trim(self.low_water, ref_counts);
    }

    /// Removes all entries, the low-water and high-water marks and the snapshot position, but retains the hard state.
    pub(crate) fn clear(&mut self, ref_counts: &mut impl SegmentRefCounts) {
        self.low_water = Index::ZERO;
        self.truncate(Position::ZERO, ref_counts);
        (self.high_water, self.high_water_written) = (Index::ZERO, Index::ZERO);
        self.snapshot = Position::ZERO;
        self.generation_starts.clear();
    }

    /// Restarts the log after `snapshot_point`, an entry that the log does not contain. The hard state and the field
    /// `snapshot` are retained.
    pub(crate) fn restart_after(&mut self, snapshot_point: Position, ref_counts: &mut impl SegmentRefCounts) {
        let snapshot = self.snapshot;
        self.clear(ref_counts);
        self.generation_starts
            .push(GenerationStart { first: snapshot_point.index, generation: snapshot_point.generation });
        (self.last, self.low_water, self.snapshot) = (snapshot_point, snapshot_point.index.next(), snapshot);
        (self.high_water, self.high_water_written) = (snapshot_point.index, snapshot_point.index);
    }

    /// Makes the log start after `snapshot_point`, an entry that the log contains. All entries up to there are
    /// committed.
    pub(crate) fn trim_through(&mut self, snapshot_point: Index, ref_counts: &mut impl SegmentRefCounts) {
        self.high_water = self.high_water.max(snapshot_point);
        self.trim(snapshot_point.next(), ref_counts);
    }

    /// Releases the entries below `first`.
    pub(crate) fn trim(&mut self, first: Index, ref_counts: &mut impl SegmentRefCounts) {
        self.low_water = self.low_water.max(first);
        let first = self.low_water;
        while let Some(span) = self.spans.front().copied().filter(|s| s.last() < first) {
            self.spans.pop_front();
            ref_counts.release(span.lsn);
        }
        if self.refs.first().is_some_and(|oldest| oldest.first < first) {
            self.trim_refs(first, ref_counts);
        }
        let obsolete_count = self.generation_starts.partition_point(|r| r.first < first).saturating_sub(1);
        self.generation_starts.drain(..obsolete_count);
    }

    /// Drops the refs that lie entirely below `first`, and shortens the ref that contains `first`.
    fn trim_refs(&mut self, first: Index, ref_counts: &mut impl SegmentRefCounts) {
        let mut dead_count = self.refs.partition_point(|r| r.first <= first);
        if let Some(EntryLocation::Segment { last, .. }) = self.find(first) {
            dead_count -= 1; // the last of these refs contains `first`, so it stays
            let old_ref = self.refs[dead_count];
            if old_ref.first < first {
                let bytes = prorate(old_ref.bytes, last.0 + 1 - first.0, last.0 + 1 - old_ref.first.0);
                let is_estimated = true;
                self.resize_ref(dead_count, bytes, is_estimated, ref_counts);
                // The ref's boundary remains valid, because no entry before it is left.
                self.refs.make_mut()[dead_count].first = first;
            }
        }
        self.refs.make_mut().drain(..dead_count).for_each(|old_ref| ref_counts.remove_ref(&old_ref));
        self.refs.shrink();
    }

    /// Replaces the spans in the segment at `base .. end` with refs, now that the segment has a durable summary. Spans
    /// of corrupt entries are retained, because a summary never records an entry as lost.
    pub(crate) fn replace_spans_with_refs(
        &mut self,
        base: Lsn,
        end: Lsn,
        ref_counts: &mut impl SegmentRefCounts,
    ) {
        let is_replaced = |s: &LookupSpan| base <= s.lsn && s.lsn < end && !s.is_corrupt();
        let mut refs = SmallVec::<[SegmentRef; 2]>::new();
        let mut next_index = None;
        for span in self.spans.iter().filter(|s| is_replaced(s)) {
            // A ref that began below the low-water mark would outlive the entries above the mark, and pin its segment
            // needlessly.
            let first = span.first.max(self.low_water);
            let bytes = prorate(span.record_bytes, span.last().0 + 1 - first.0, span.count.into());
            match refs.last_mut() {
                Some(last) if next_index == Some(span.first) => {
                    last.bytes = last.bytes.saturating_add(bytes);
                    last.record_time = last.record_time.max(span.record_time.into());
                }
                _ => refs.push(SegmentRef {
                    first,
                    segment: base,
                    before: span.before,
                    record_time: span.record_time.into(),
                    bytes,
                }),
            }
            next_index = Some(span.last().next());
        }
        if next_index.is_none() {
            return;
        }
        let extends_previous = false;
        let is_estimated = false;
        refs.into_iter()
            .for_each(|new_ref| self.insert_ref(new_ref, extends_previous, is_estimated, ref_counts));
        self.spans.iter().filter(|s| is_replaced(s)).for_each(|_| ref_counts.release(base));
        self.spans.retain(|s| !is_replaced(s));
        if self.spans.is_empty() {
            self.spans = VecDeque::new(); // frees the list's memory
        }
    }

    /// Returns the first index of the span or ref in which a search begins. It is never below the first retained entry.
    pub(crate) fn search_start(&self, seek: Seek) -> Index {
        let start_in_spans =
            seek.floor(self.spans.len(), |slot| self.spans.get(slot).map(|s| (s.first, s.before)));
        let start_in_refs =
            seek.floor(self.refs.len(), |slot| self.refs.get(slot).map(|r| (r.first, r.before)));
        start_in_spans.max(start_in_refs).max(self.low_water).max(Index(1))
    }

    /// Skips the spans and refs from the entry `first` on whose record times are all below `min`. Returns the entry
    /// after them, which may be past the end of the log.
    pub(crate) fn skip_older(&self, mut first: Index, min: RecordMs) -> Index {
        while min > RecordMs(0) {
            let next = match self.find(first) {
                Some(EntryLocation::Span(slot)) => skip_older_spans(self.spans.range(slot..), first, min),
                Some(EntryLocation::Segment { last, .. }) => {
                    let slot = self.refs.partition_point(|r| r.first <= first) - 1;
                    if self.refs[slot].record_time.to_ms() < min { last.next() } else { first }
                }
                None => first,
            };
            if next == first {
                break;
            }
            first = next;
        }
        first
    }

    /// Locates the entry at `index`. Returns `None` if it is not in the log.
    #[inline]
    pub(crate) fn find(&self, index: Index) -> Option<EntryLocation> {
        if index < self.low_water || index > self.last.index || index == Index::ZERO {
            return None;
        }
        // Most searches are for the newest entries, or for those before all spans.
        let next_span = match (self.spans.front(), self.spans.back()) {
            (_, Some(newest)) if newest.first <= index => self.spans.len(),
            (Some(oldest), _) if oldest.first > index => 0,
            _ => self.spans.partition_point(|s| s.first <= index),
        };
        if let Some(slot) = next_span.checked_sub(1)
            && self.spans.get(slot).is_some_and(|s| s.last() >= index)
        {
            return Some(EntryLocation::Span(slot));
        }
        let next_ref = self.refs.partition_point(|r| r.first <= index);
        let segment = self.refs.get(next_ref.checked_sub(1)?)?.segment;
        let mut last = self.last.index;
        if let Some(next) = self.refs.get(next_ref) {
            last = last.min(next.first.prev());
        }
        if let Some(next) = self.spans.get(next_span) {
            last = last.min(next.first.prev());
        }
        Some(EntryLocation::Segment { segment, last })
    }

    #[inline]
    pub(crate) fn span(&self, slot: usize) -> Option<&LookupSpan> {
        self.spans.get(slot)
    }

    /// Returns the last entry up to `last` that has the same generation as the entry at `index`.
    pub(crate) fn last_of_generation(&self, index: Index, last: Index) -> Index {
        let next = self.generation_starts.get(self.generation_starts.partition_point(|r| r.first <= index));
        next.map_or(last, |next| next.first.prev().min(last))
    }

    /// Returns the generation of the entry at `index`, or zero for index 0. Returns `None` above the last entry, and
    /// below the predecessor of the first retained entry.
    pub(crate) fn generation_at(&self, index: Index) -> Option<Generation> {
        if index == Index::ZERO {
            return Some(Generation::ZERO);
        }
        if index > self.last.index {
            return None;
        }
        let next_slot = self.generation_starts.partition_point(|r| r.first <= index);
        Some(self.generation_starts.get(next_slot.checked_sub(1)?)?.generation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;
    use tidelog_types::{Offset, PartitionId, RecordKind};

    /// A fixed segment length, so that the segment of an LSN is easy to compute.
    const SEGMENT_BYTES: u64 = 1 << 20;

    #[derive(Default, PartialEq, Eq, Debug)]
    struct Counts(BTreeMap<u64, u32>);

    impl SegmentRefCounts for Counts {
        fn acquire(&mut self, lsn: Lsn) {
            *self.0.entry(lsn.0 / SEGMENT_BYTES).or_default() += 1;
        }
        fn release(&mut self, lsn: Lsn) {
            let segment = lsn.0 / SEGMENT_BYTES;
            let count = self.0.get_mut(&segment).expect("only an acquired segment is released");
            *count -= 1;
            if *count == 0 {
                self.0.remove(&segment);
            }
        }
    }

    fn position(index: u64, generation: u64) -> Position {
        Position::new(Index(index), Generation(generation))
    }

    /// The record time of an entry, which does not follow the order of the entries.
    fn record_time(index: u64) -> RecordMs {
        RecordMs(index * 37 % 101 * 700)
    }

    /// An entry of two records, whose timestamp is ten times its index.
    fn entry(position: Position) -> RecordHeader {
        let Position { index, generation } = position;
        let mut header = RecordHeader::new(RecordKind::Data, PartitionId(0));
        (header.index, header.generation, header.prev_generation) = (index, generation, generation);
        (header.offset, header.batch.count) = (Offset(index.0 * 2), 2);
        header.timestamp = ReplicatedMs(index.0 * 10);
        header.batch.format = tidelog_types::BatchHead::KAFKA;
        header.set_record_time(&[&[0; 14][..], &record_time(index.0).0.to_be_bytes()].concat());
        header
    }

    fn append(
        log: &mut PartitionLog,
        position: Position,
        lsn: Lsn,
        bytes: u32,
        batch: Lsn,
        ref_counts: &mut Counts,
    ) {
        log.append(position, SearchKeys::of(&entry(position)), lsn, bytes, batch, ref_counts);
    }

    // In these tests, a segment's first batch is at offset 8192, and its first record follows the 128-byte batch header
    // at offset 8320. The smallest record has 64 bytes.

    #[test]
    fn contiguous_records_share_a_span() {
        let mut log = PartitionLog::default();
        let mut ref_counts = Counts::default();
        for i in 0..10u64 {
            append(&mut log, position(i + 1, 1), Lsn(8320 + i * 64), 64, Lsn(8192), &mut ref_counts);
        }
        assert_eq!(log.spans.len(), 1);
        assert!(log.spans[0].is_contiguous);
        // After a small gap, the entry still joins the span, which is then no longer contiguous.
        append(&mut log, position(11, 1), Lsn(8320 + 20 * 64), 64, Lsn(8192), &mut ref_counts);
        assert_eq!((log.spans.len(), log.spans[0].is_contiguous, log.spans[0].count), (1, false, 11));
        assert_eq!((log.spans[0].bytes, log.spans[0].record_bytes), (21 * 64, 11 * 64));
        append(&mut log, position(12, 2), Lsn(8320 + 21 * 64), 64, Lsn(8192), &mut ref_counts);
        append(&mut log, position(13, 2), Lsn(16512), 64, Lsn(16384), &mut ref_counts);
        assert_eq!(log.spans.len(), 3, "a span crosses neither generations nor batches");
        assert_eq!(log.generation_at(Index(11)), Some(Generation(1)));
        assert_eq!(log.generation_at(Index(13)), Some(Generation(2)));
        assert_eq!(log.generation_at(Index(14)), None);
        assert_eq!(log.generation_at(Index(0)), Some(Generation(0)));
    }

    #[test]
    fn trimmed_log_retains_generation_before_first_entry() {
        let mut log = PartitionLog::default();
        let mut ref_counts = Counts::default();
        for (index, generation) in [(1, 1), (2, 1), (3, 2), (4, 5)] {
            append(
                &mut log,
                position(index, generation),
                Lsn(index * 8192),
                64,
                Lsn(index * 8192 - 128),
                &mut ref_counts,
            );
        }
        log.trim(Index(3), &mut ref_counts);
        assert_eq!(log.generation_at(Index(2)), Some(Generation(1)));
        assert_eq!((log.find(Index(2)), log.find(Index(3))), (None, Some(EntryLocation::Span(0))));
        log.trim(Index(5), &mut ref_counts);
        assert_eq!(log.generation_at(Index(4)), Some(Generation(5)));
        assert!(ref_counts.0.is_empty(), "a fully trimmed log references no segment");
        append(&mut log, position(5, 5), Lsn(90_000), 64, Lsn(89_000), &mut ref_counts);
        assert_eq!(log.find(Index(5)), Some(EntryLocation::Span(0)));
    }

    #[test]
    fn ref_is_dropped_when_last_live_entry_moves() {
        let mut log = PartitionLog::default();
        let mut ref_counts = Counts::default();
        for i in 0..4u64 {
            append(&mut log, position(i + 1, 1), Lsn(8320 + i * 64), 64, Lsn(8192), &mut ref_counts);
        }
        log.trim(Index(3), &mut ref_counts);
        log.replace_spans_with_refs(Lsn(0), Lsn(1 << 20), &mut ref_counts);
        assert!(matches!(log.refs[..], [SegmentRef { first: Index(3), segment: Lsn(0), .. }]));
        for i in 3..=4u64 {
            log.relocate(&entry(position(i, 1)), Lsn((2 << 20) + i * 64), Lsn(2 << 20), &mut ref_counts);
        }
        assert!(log.refs.is_empty(), "{:?}", log.refs);
    }

    /// Regression test (simulation seed 35): after entries were moved, the remainder of a span below the low-water mark
    /// still referenced its segment. Once that segment was reclaimed, the WAL failed to open.
    #[test]
    fn move_drops_span_remainder_below_low_water_mark() {
        let mut log = PartitionLog::default();
        let mut ref_counts = Counts::default();
        for i in 0..4u64 {
            append(&mut log, position(i + 1, 1), Lsn(8320 + i * 64), 64, Lsn(8192), &mut ref_counts);
        }
        log.trim(Index(3), &mut ref_counts);
        for i in 3..=4u64 {
            log.relocate(&entry(position(i, 1)), Lsn((2 << 20) + i * 64), Lsn(2 << 20), &mut ref_counts);
        }
        let first: Vec<_> = log.spans.iter().map(|s| s.first).collect();
        assert_eq!(first, [Index(3)], "only the moved entries have a span");
        assert_eq!(ref_counts.0.len(), 1, "only their segment is referenced");
    }

    #[test]
    fn truncation_to_low_water_mark_releases_all_segments() {
        let mut log = PartitionLog::default();
        let mut ref_counts = Counts::default();
        for index in 1..=3 {
            append(&mut log, position(index, 1), Lsn(8192 + index * 64), 64, Lsn(8192), &mut ref_counts);
        }
        log.trim(Index(2), &mut ref_counts);
        log.truncate(position(1, 1), &mut ref_counts);
        assert!(ref_counts.0.is_empty());
    }

    proptest! {
        /// The index agrees with a simple map from index to (generation, LSN) under truncation, trimming, moves, the
        /// replacement of spans with refs, and segment rewrites.
        ///
        /// The actions are: 0 truncates, 1 starts a generation, 2 starts a batch, 3 starts a segment, 4 trims,
        /// 5 replaces a segment's spans with refs, 6 moves an entry, and 7 copies entries to a sorted segment. All
        /// others append an entry. `amount` and `operand` are random arguments whose meaning depends on the action.
        #[test]
        fn index_agrees_with_reference_model(script in proptest::collection::vec((0u8..11, 1u64..2000, 0u64..40), 1..160)) {
            let mut log = PartitionLog::default();
            let mut ref_counts = Counts::default();
            let mut model: Vec<(u64, u64)> = Vec::new();
            let mut low_water = 1;
            let mut summarised_segments = std::collections::BTreeSet::new();
            let mut lsn = 8192 + 128;
            let mut batch = 8192;
            let mut generation = 1;
            for (action, amount, operand) in script {
                if lsn % SEGMENT_BYTES > SEGMENT_BYTES - 300_000 {
                    batch = (lsn / SEGMENT_BYTES + 1) * SEGMENT_BYTES + 8192;
                    lsn = batch + 128;
                }
                match action {
                    0 => {
                        let last_kept = operand.min(model.len() as u64).max(low_water - 1);
                        model.truncate(last_kept as usize);
                        log.truncate(position(last_kept, model.last().map_or(0, |m| m.0)), &mut ref_counts);
                    }
                    1 => generation += 1,
                    2 => { batch = lsn + amount * 64; lsn = batch + 128; }
                    3 => { batch = (lsn / SEGMENT_BYTES + 1) * SEGMENT_BYTES + 8192; lsn = batch + 128; }
                    4 => {
                        low_water = (low_water + operand / 4).min(model.len() as u64 + 1);
                        log.trim(Index(low_water), &mut ref_counts);
                    }
                    5 => {
                        // A segment that is no longer written.
                        let segment = (lsn / SEGMENT_BYTES).saturating_sub(operand % 3 + 1);
                        log.replace_spans_with_refs(Lsn(segment * SEGMENT_BYTES), Lsn((segment + 1) * SEGMENT_BYTES), &mut ref_counts);
                        summarised_segments.insert(segment);
                    }
                    6 if (low_water..=model.len() as u64).contains(&operand) => {
                        let moved = &mut model[operand as usize - 1];
                        moved.1 = lsn;
                        log.relocate(&entry(position(operand, moved.0)), Lsn(lsn), Lsn(batch), &mut ref_counts);
                        lsn += 64;
                    }
                    7 if !summarised_segments.is_empty() => {
                        // The copied range is stale: some of its entries may have moved or been removed by now.
                        let source = *summarised_segments.iter().nth(amount as usize % summarised_segments.len()).unwrap();
                        let first = log.refs.iter().find(|r| r.segment.0 == source * SEGMENT_BYTES).map_or(1, |r| r.first.0);
                        let (first, last, target) = (first + operand % 3, first + operand, 1000 + amount % 3 + 3 * source);
                        let boundary_before = |index| Boundary::before(&entry(position(index, 0)));
                        let source = Lsn(source * SEGMENT_BYTES);
                        let before = boundary_before(first);
                        let after = boundary_before(last + 1);
                        let record_time = (first..=last).map(record_time).max().unwrap_or_default();
                        let range = CopiedRange { first: Index(first), last: Index(last), source, bytes: 640, before, after, record_time };
                        for index in first..=last {
                            if log.next_range_in(source, Index(index), Index(index)).is_some() {
                                model[index as usize - 1].1 = target * SEGMENT_BYTES;
                            }
                        }
                        log.switch_to_copy(&range, Lsn(target * SEGMENT_BYTES), &mut ref_counts);
                        summarised_segments.insert(target);
                    }
                    _ => {
                        model.push((generation, lsn));
                        append(&mut log, position(model.len() as u64, generation), Lsn(lsn), amount as u32 * 64, Lsn(batch), &mut ref_counts);
                        lsn += amount * 64;
                    }
                }
                prop_assert_eq!(log.last.index, Index(model.len() as u64));
                let mut segments = std::collections::BTreeSet::new();
                for (i, (generation, lsn)) in model.iter().enumerate() {
                    let index = Index(i as u64 + 1);
                    if index.0 + 1 >= low_water {
                        prop_assert_eq!(log.generation_at(index), Some(Generation(*generation)));
                    }
                    if index.0 < low_water {
                        prop_assert_eq!(log.find(index), None);
                        continue;
                    }
                    segments.insert(lsn / SEGMENT_BYTES);
                    let start = log.search_start(Seek::Offset(Offset(index.0 * 2 + 1)));
                    prop_assert!(start <= index && log.find(start) == log.find(index), "{} for {}", start, index);
                    prop_assert!(log.search_start(Seek::Time(ReplicatedMs(index.0 * 10))) <= index);
                    prop_assert!(log.skip_older(Index(low_water), record_time(index.0)) <= index);
                    prop_assert_eq!(log.skip_older(index, RecordMs(70_001)), log.last.index.next());
                    match log.find(index) {
                        Some(EntryLocation::Span(slot)) => {
                            let span = log.span(slot).unwrap();
                            prop_assert!(span.lsn.0 <= *lsn && *lsn < span.end().0);
                            if span.is_contiguous && span.first == index { prop_assert_eq!(span.lsn.0, *lsn); }
                        }
                        Some(EntryLocation::Segment { segment, last }) => {
                            prop_assert_eq!(segment.0 / SEGMENT_BYTES, lsn / SEGMENT_BYTES);
                            prop_assert!(summarised_segments.contains(&(lsn / SEGMENT_BYTES)));
                            prop_assert!(last >= index);
                            for covered_index in index.0..=last.0 {
                                prop_assert_eq!(model[covered_index as usize - 1].1 / SEGMENT_BYTES, lsn / SEGMENT_BYTES);
                            }
                        }
                        None => prop_assert!(false, "index {} is missing", index),
                    }
                }
                let is_retained = |span: &LookupSpan| span.last().0 >= low_water;
                prop_assert!(log.spans.iter().all(is_retained), "a span below the low-water mark {}: {:?}", low_water, log.spans);
                let mut expected_counts = Counts::default();
                log.spans.iter().for_each(|s| expected_counts.acquire(s.lsn));
                log.refs.iter().for_each(|r| expected_counts.acquire(r.segment));
                prop_assert_eq!(&ref_counts, &expected_counts, "every reference is counted");
                for referenced in ref_counts.0.keys() {
                    prop_assert!(segments.contains(referenced), "segment {} holds nothing live", referenced);
                }
                prop_assert_eq!(log.find(Index(model.len() as u64 + 1)), None);
            }
        }
    }
}
