//! The index of one partition: where its entries lie, and which generation each has.
//!
//! Entries of the newest segments are found by *spans* in memory, sorted by index. A span has entries of one generation
//! and consecutive indexes within one batch, over at most [`SPAN_RANGE_MAX`] bytes, so finding an entry walks a bounded
//! range. Records of other partitions may lie between them; a `pure` span has none, and is read whole without a walk.
//! For older segments and sorted files only *refs* stay in memory. A ref says that the entries from some index on lie in
//! a file, whose summary has the spans. It reaches up to the next ref or span: every run of old entries begins with a ref of
//! its own. So spans and refs tile the log, and each has the [`Boundary`] at its start, for searches by offset and time.
//!
//! Every span and every ref holds a reference to its segment, which [`SegmentRefCounts`] counts. A segment without references has
//! no live entries. The index follows what was sequenced, and says nothing about durability.

use crate::format::Boundary;
use crate::index::refs::Refs;
use crate::index::seek::Seek;
use crate::index::span::{CopiedRun, EntryLocation, GenerationRun, LookupSpan, SegmentRef, share};
use smallvec::SmallVec;
use std::collections::VecDeque;
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{Generation, Index, Lsn, NodeId, Position, RecordHeader, ReplicatedMs, Ticket};

/// Maximum bytes to which a span may grow when a record is added.
pub(crate) const SPAN_RANGE_MAX: u64 = 64 << 10;
/// Maximum bytes of other records between two entries of a span. A read of the span fetches them too.
const SPAN_GAP_MAX: u64 = PAGE_BYTES as u64;

/// The reference counts of segments.
pub(crate) trait SegmentRefCounts {
    /// Counts one more span or ref in the segment that contains `lsn`.
    fn hold(&mut self, lsn: Lsn);
    /// Counts one span or ref less in the segment that contains `lsn`.
    fn release_hold(&mut self, lsn: Lsn);
    /// Counts a ref and its bytes.
    fn add_ref(&mut self, new: &SegmentRef, _is_estimated: bool) {
        self.hold(new.segment);
    }
    /// Counts a ref and its bytes no more.
    fn remove_ref(&mut self, old: &SegmentRef) {
        self.release_hold(old.segment);
    }
}

/// One partition's log as this shard knows it.
#[derive(Clone, Debug, Default)]
pub(crate) struct PartitionLog {
    /// The last entry, sequenced or not.
    pub(crate) last: Position,
    /// The timestamp of the last entry, if it is known.
    pub(crate) last_time: Option<ReplicatedMs>,
    /// Last index that is in a submitted batch.
    pub(crate) sequenced: Index,
    /// The highest high-water mark reported. The next field has the last one written.
    pub(crate) high_water: Index,
    pub(crate) high_water_written: Index,
    /// Whether the partition is in the list of marks to be written.
    pub(crate) high_water_dirty: bool,
    /// Whether the last span must not grow, because a truncation may have left dead records after its range.
    pub(crate) closed: bool,
    pub(crate) generation: Generation,
    pub(crate) vote: Option<NodeId>,
    /// First index still kept. Both 0 and 1 mean that everything is kept.
    pub(crate) low_water: Index,
    /// The last entry that a durable snapshot covers.
    pub(crate) snapshot: Position,
    pub(crate) ticket: Ticket,
    /// (batch, position in its list) of the footer span that a next entry may extend.
    pub(crate) footer_span: (u64, u32),
    /// (batch, position in its list) of the ticket to raise.
    pub(crate) ticket_slot: (u64, u32),
    /// Ascending in both fields. The first covers the entry before the first one kept, if there is one.
    pub(crate) runs: Vec<GenerationRun>,
    /// Ascending by index, none overlapping another.
    pub(crate) spans: VecDeque<LookupSpan>,
    pub(crate) refs: Refs,
}

impl PartitionLog {
    /// The first position of each run of one generation.
    pub(crate) fn generations(&self) -> Vec<Position> {
        self.runs.iter().map(|run| Position::new(run.first, run.generation)).collect()
    }

    /// Adds an entry of `bytes` bytes at `lsn`, in the batch at `batch`. Indexes must arrive in order. `before` has the
    /// entry's own offset and timestamp.
    #[inline(always)]
    pub(crate) fn note(
        &mut self,
        position: Position,
        before: Boundary,
        lsn: Lsn,
        bytes: u32,
        batch: Lsn,
        holds: &mut impl SegmentRefCounts,
    ) {
        if position.generation != self.last.generation || self.runs.is_empty() {
            if self.runs.capacity() == 0 {
                // Most partitions keep one leader for a long time.
                self.runs.reserve_exact(1);
            }
            self.runs.push(GenerationRun { first: position.index, generation: position.generation });
        }
        self.last = position;
        let last_time = self.last_time.replace(before.time);
        if !self.closed && self.grow(self.spans.len(), position, lsn, bytes, batch) {
            return;
        }
        self.closed = false;
        let (first, generation) = (position.index, position.generation);
        // With the timestamp of the previous entry, a search by time never reads the span before its target.
        let before = Boundary { time: last_time.unwrap_or(before.time), ..before };
        let span = LookupSpan { first, generation, lsn, count: 1, bytes, held: bytes, pure: true, before };
        self.spans.push_back(span);
        holds.hold(lsn);
    }

    /// Appends entries whose bytes are damaged. The batch at `lsn` held them.
    pub(crate) fn note_damaged(
        &mut self,
        first: Index,
        last: Position,
        lsn: Lsn,
        holds: &mut impl SegmentRefCounts,
    ) {
        if last.generation != self.last.generation || self.runs.is_empty() {
            self.runs.push(GenerationRun { first, generation: last.generation });
        }
        let count = u32::try_from(last.index.0.saturating_sub(first.0) + 1).unwrap_or(u32::MAX);
        let (generation, before) = (last.generation, Boundary::UNKNOWN);
        self.spans.push_back(LookupSpan {
            first,
            generation,
            lsn,
            count,
            bytes: 0,
            held: 0,
            pure: false,
            before,
        });
        holds.hold(lsn);
        self.closed = true;
        (self.last, self.last_time) = (last, None);
    }

    /// Marks the newest copy of an entry as damaged.
    pub(crate) fn mark_damaged(&mut self, position: Position, lsn: Lsn, holds: &mut impl SegmentRefCounts) {
        self.repoint(position, [Boundary::UNKNOWN; 2], lsn, 0, Lsn(u64::MAX), holds);
    }

    /// Stops the last span from growing, because the bytes after it cannot be walked.
    pub(crate) fn close(&mut self) {
        self.closed = true;
    }

    /// Extends the span before list position `at` with the entry, if allowed. Returns whether it did.
    #[inline(always)]
    fn grow(&mut self, at: usize, position: Position, lsn: Lsn, bytes: u32, batch: Lsn) -> bool {
        if let Some(span) = at.checked_sub(1).and_then(|at| self.spans.get_mut(at))
            && span.generation == position.generation
            && span.lsn > batch
            && !span.is_damaged()
            && span.last().next() == position.index
        {
            let range = lsn.0 + u64::from(bytes) - span.lsn.0;
            if range <= SPAN_RANGE_MAX && lsn.0 <= span.end().0 + SPAN_GAP_MAX {
                span.pure &= lsn == span.end();
                span.bytes = range as u32; // at most SPAN_RANGE_MAX
                span.held += bytes;
                span.count += 1;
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
        batch: Lsn,
        holds: &mut impl SegmentRefCounts,
    ) {
        let around = [Boundary::before(entry), Boundary::after(entry)];
        let bytes = entry.record_bytes() as u32; // a record
        self.repoint(entry.position(), around, lsn, bytes, batch, holds);
    }

    /// Points the index at a new place for one entry, given the boundaries before and after the entry.
    fn repoint(
        &mut self,
        position: Position,
        [mut before, after]: [Boundary; 2],
        lsn: Lsn,
        bytes: u32,
        batch: Lsn,
        holds: &mut impl SegmentRefCounts,
    ) {
        let index = position.index;
        if let Some(known) = self.boundary_at(index) {
            before = before.tighter(*known);
        }
        match self.find(index) {
            Some(EntryLocation::Span(at)) => self.split_span(at, index, after, holds),
            Some(EntryLocation::Segment { last, .. }) => {
                self.split_ref((index, index), last, bytes, after, holds)
            }
            None => {}
        }
        // A repair makes the boundary after the entry known again.
        if let Some(next) = self.boundary_at(index.next()) {
            *next = after.tighter(*next);
        }
        let at = self.spans.partition_point(|s| s.first < index);
        if !self.grow(at, position, lsn, bytes, batch) {
            let (first, generation) = (index, position.generation);
            let span =
                LookupSpan { first, generation, lsn, count: 1, bytes, held: bytes, pure: true, before };
            if self.spans.capacity() == 0 {
                // Most moves are of quiet partitions, which get no second span.
                self.spans.reserve_exact(1);
            }
            self.spans.insert(at, span);
            holds.hold(lsn);
        }
    }

    /// The boundary of the span or ref that begins at `index`.
    fn boundary_at(&mut self, index: Index) -> Option<&mut Boundary> {
        if let Ok(at) = self.spans.binary_search_by_key(&index, |s| s.first) {
            return self.spans.get_mut(at).map(|span| &mut span.before);
        }
        let at = self.refs.binary_search_by_key(&index, |r| r.first).ok()?;
        self.refs.edit().get_mut(at).map(|r| &mut r.before)
    }

    /// Takes the entry `index` out of the span at `at`. The other entries stay where they are, except those below the
    /// low-water mark. Such a remainder would hold its segment until the mark moves on.
    fn split_span(&mut self, at: usize, index: Index, after: Boundary, holds: &mut impl SegmentRefCounts) {
        let Some(span) = self.spans.remove(at) else { return };
        let mut parts = 0;
        if index < span.last() {
            self.spans.insert(at, span.rest_from(index.next(), after));
            parts += 1;
        }
        if span.first < index && self.low_water < index {
            self.spans.insert(at, span.up_to(index.prev()));
            parts += 1;
        }
        match parts {
            0 => holds.release_hold(span.lsn),
            2 => holds.hold(span.lsn),
            _ => {}
        }
    }

    /// Takes the entries `first ..= last` out of their ref, which reaches up to `reach`. `bytes` is their length, or 0
    /// if that is not known. The caller makes the index point elsewhere at `first`, or drops the entries.
    fn split_ref(
        &mut self,
        (first, last): (Index, Index),
        reach: Index,
        bytes: u32,
        after: Boundary,
        holds: &mut impl SegmentRefCounts,
    ) {
        let Some(at) = self.refs.partition_point(|r| r.first <= first).checked_sub(1) else { return };
        let old = self.refs[at];
        let (left, right, total) = (first.0 - old.first.0, reach.0 - last.0, reach.0 + 1 - old.first.0);
        let (rest, of) =
            if bytes == 0 { (old.bytes, total) } else { (old.bytes.saturating_sub(bytes), left + right) };
        let parts = [(left, old), (right, SegmentRef { first: last.next(), before: after, ..old })];
        let parts = parts.into_iter().filter(|(count, _)| *count > 0);
        let parts = parts.map(|(count, part)| SegmentRef { bytes: share(rest, count, of), ..part });
        parts.clone().for_each(|part| holds.add_ref(&part, true));
        holds.remove_ref(&old);
        self.refs.edit().remove(at);
        (at..).zip(parts).for_each(|(at, part)| self.refs.insert(at, part));
    }

    /// Points the copied entries at the sorted file `target`, as far as their refs still point to the source. All others
    /// were truncated, trimmed or repaired since they were copied. Returns whether any was switched.
    pub(crate) fn switch(&mut self, run: &CopiedRun, target: Lsn, holds: &mut impl SegmentRefCounts) -> bool {
        let (mut from, mut switched) = (run.first, false);
        while let Some((first, last, reach)) = self.next_in(run.source, from, run.last) {
            let known = self.boundary_at(first).map_or(Boundary::UNKNOWN, |known| *known);
            let before = if first == run.first { run.before.tighter(known) } else { known };
            let bytes = share(run.bytes, last.0 + 1 - first.0, run.last.0 + 1 - run.first.0);
            let follows = matches!(self.find(first.prev()), Some(EntryLocation::Segment { segment, .. }) if segment == target);
            self.split_ref((first, last), reach, bytes, run.after, holds);
            let new = SegmentRef { first, segment: target, before, bytes };
            self.put_ref(new, follows, bytes != run.bytes, holds);
            (from, switched) = (last.next(), true);
        }
        self.refs.shrink();
        switched
    }

    /// The first run of entries within `from ..= to` that a ref has in the file at `base`, with the last entry of that
    /// ref.
    pub(crate) fn next_in(&self, base: Lsn, from: Index, to: Index) -> Option<(Index, Index, Index)> {
        let mut index = from.max(self.low_water);
        while index <= to {
            index = match self.find(index)? {
                EntryLocation::Segment { segment, last } if segment == base => {
                    return Some((index, last.min(to), last));
                }
                EntryLocation::Segment { last, .. } => last.next(),
                EntryLocation::Span(at) => self.span(at)?.last().next(),
            };
        }
        None
    }

    /// Adds a ref. If it `follows` one of the same file, that one takes its entries.
    fn put_ref(
        &mut self,
        new: SegmentRef,
        follows: bool,
        is_estimated: bool,
        holds: &mut impl SegmentRefCounts,
    ) {
        let at = self.refs.partition_point(|r| r.first < new.first);
        if follows {
            self.resize_ref(at - 1, self.refs[at - 1].bytes.saturating_add(new.bytes), is_estimated, holds);
        } else {
            holds.add_ref(&new, is_estimated);
            self.refs.insert(at, new);
        }
    }

    /// Sets the bytes of the ref at list position `at`.
    pub(crate) fn resize_ref(
        &mut self,
        at: usize,
        bytes: u32,
        is_estimated: bool,
        holds: &mut impl SegmentRefCounts,
    ) {
        let old = self.refs[at];
        holds.add_ref(&SegmentRef { bytes, ..old }, is_estimated);
        holds.remove_ref(&old);
        self.refs.edit()[at].bytes = bytes;
    }

    /// Forgets every entry above `keep`.
    pub(crate) fn truncate(&mut self, keep: Position, holds: &mut impl SegmentRefCounts) {
        if let Some(EntryLocation::Segment { last, .. }) = self.find(keep.index.next()) {
            self.split_ref((keep.index.next(), last), last, 0, Boundary::UNKNOWN, holds);
        }
        while let Some(span) = self.spans.back().copied().filter(|s| s.first > keep.index) {
            self.spans.pop_back();
            holds.release_hold(span.lsn);
        }
        if let Some(span) = self.spans.back_mut()
            && span.last() > keep.index
        {
            *span = span.up_to(keep.index);
        }
        while let Some(last) = self.refs.last().copied().filter(|r| r.first > keep.index) {
            self.refs.edit().pop();
            holds.remove_ref(&last);
        }
        while self.runs.last().is_some_and(|r| r.first > keep.index) {
            self.runs.pop();
        }
        self.closed = true;
        (self.last, self.last_time) = (keep, None);
        self.sequenced = self.sequenced.min(keep.index);
        self.footer_span = (0, 0);
        // The remainder of a span may lie below the first entry kept.
        self.trim(self.low_water, holds);
    }

    /// Forgets all entries and marks. The hard state stays.
    pub(crate) fn clear(&mut self, holds: &mut impl SegmentRefCounts) {
        self.low_water = Index::ZERO;
        self.truncate(Position::ZERO, holds);
        (self.high_water, self.high_water_written) = (Index::ZERO, Index::ZERO);
        self.snapshot = Position::ZERO;
        self.runs.clear();
    }

    /// Restarts the log after `base`, an entry that it does not have. The hard state and the snapshot mark stay.
    pub(crate) fn restart_after(&mut self, base: Position, holds: &mut impl SegmentRefCounts) {
        let snapshot = self.snapshot;
        self.clear(holds);
        self.runs.push(GenerationRun { first: base.index, generation: base.generation });
        (self.last, self.low_water, self.snapshot) = (base, base.index.next(), snapshot);
        (self.high_water, self.high_water_written) = (base.index, base.index);
    }

    /// Makes the log start after `base`, an entry that it has. All entries up to `base` are committed.
    pub(crate) fn start_after_own_entry(&mut self, base: Index, holds: &mut impl SegmentRefCounts) {
        self.high_water = self.high_water.max(base);
        self.trim(base.next(), holds);
    }

    /// Releases the entries below `first`.
    pub(crate) fn trim(&mut self, first: Index, holds: &mut impl SegmentRefCounts) {
        self.low_water = self.low_water.max(first);
        let first = self.low_water;
        while let Some(span) = self.spans.front().copied().filter(|s| s.last() < first) {
            self.spans.pop_front();
            holds.release_hold(span.lsn);
        }
        if self.refs.first().is_some_and(|oldest| oldest.first < first) {
            self.trim_refs(first, holds);
        }
        let runs = self.runs.partition_point(|r| r.first < first).saturating_sub(1);
        self.runs.drain(..runs);
    }

    fn trim_refs(&mut self, first: Index, holds: &mut impl SegmentRefCounts) {
        let mut dead = self.refs.partition_point(|r| r.first <= first);
        if let Some(EntryLocation::Segment { last, .. }) = self.find(first) {
            dead -= 1; // the last of them has the entry
            let old = self.refs[dead];
            if old.first < first {
                let bytes = share(old.bytes, last.0 + 1 - first.0, last.0 + 1 - old.first.0);
                self.resize_ref(dead, bytes, true, holds);
                // Its boundary stays true, because no entry before it is left.
                self.refs.edit()[dead].first = first;
            }
        }
        self.refs.edit().drain(..dead).for_each(|old| holds.remove_ref(&old));
        self.refs.shrink();
    }

    /// Replaces the spans in the segment at `base .. end` by refs, now that the segment has a durable summary. Spans of
    /// damaged entries stay, because a summary never records an entry as lost.
    pub(crate) fn demote(&mut self, base: Lsn, end: Lsn, holds: &mut impl SegmentRefCounts) {
        let inside = |s: &LookupSpan| base <= s.lsn && s.lsn < end && !s.is_damaged();
        let (mut refs, mut reached) = (SmallVec::<[SegmentRef; 2]>::new(), None);
        for span in self.spans.iter().filter(|s| inside(s)) {
            // A ref that began below the low-water mark would outlive the entries above it, and hold its segment
            // needlessly.
            let first = span.first.max(self.low_water);
            let bytes = share(span.held, span.last().0 + 1 - first.0, span.count.into());
            match refs.last_mut() {
                Some(last) if reached == Some(span.first) => last.bytes = last.bytes.saturating_add(bytes),
                _ => refs.push(SegmentRef { first, segment: base, before: span.before, bytes }),
            }
            reached = Some(span.last().next());
        }
        if reached.is_none() {
            return;
        }
        refs.into_iter().for_each(|new| self.put_ref(new, false, false, holds));
        self.spans.iter().filter(|s| inside(s)).for_each(|_| holds.release_hold(base));
        self.spans.retain(|s| !inside(s));
        if self.spans.is_empty() {
            self.spans = VecDeque::new();
        }
    }

    /// The start of the span or ref in which a search begins. It is never below the first entry kept.
    pub(crate) fn floor(&self, seek: Seek) -> Index {
        let span = seek.floor(self.spans.len(), |at| self.spans.get(at).map(|s| (s.first, s.before)));
        let old = seek.floor(self.refs.len(), |at| self.refs.get(at).map(|r| (r.first, r.before)));
        span.max(old).max(self.low_water).max(Index(1))
    }

    /// Locates the entry at `index`. Returns `None` if it is not in the log.
    #[inline]
    pub(crate) fn find(&self, index: Index) -> Option<EntryLocation> {
        if index < self.low_water || index > self.last.index || index == Index::ZERO {
            return None;
        }
        // Most searches are for the newest entries, or for those before all spans.
        let behind = match (self.spans.front(), self.spans.back()) {
            (_, Some(newest)) if newest.first <= index => self.spans.len(),
            (Some(oldest), _) if oldest.first > index => 0,
            _ => self.spans.partition_point(|s| s.first <= index),
        };
        if let Some(at) = behind.checked_sub(1)
            && self.spans.get(at).is_some_and(|s| s.last() >= index)
        {
            return Some(EntryLocation::Span(at));
        }
        let after = self.refs.partition_point(|r| r.first <= index);
        let segment = self.refs.get(after.checked_sub(1)?)?.segment;
        let mut last = self.last.index;
        if let Some(next) = self.refs.get(after) {
            last = last.min(next.first.prev());
        }
        if let Some(next) = self.spans.get(behind) {
            last = last.min(next.first.prev());
        }
        Some(EntryLocation::Segment { segment, last })
    }

    #[inline]
    pub(crate) fn span(&self, at: usize) -> Option<&LookupSpan> {
        self.spans.get(at)
    }

    /// The last entry up to `last` that has the generation of the entry at `index`.
    pub(crate) fn last_of_generation(&self, index: Index, last: Index) -> Index {
        let next = self.runs.get(self.runs.partition_point(|r| r.first <= index));
        next.map_or(last, |next| next.first.prev().min(last))
    }

    /// The generation of the entry at `index`, or zero for index 0. Returns `None` above the last entry, and below the
    /// predecessor of the first entry kept.
    pub(crate) fn generation_at(&self, index: Index) -> Option<Generation> {
        if index == Index::ZERO {
            return Some(Generation::ZERO);
        }
        if index > self.last.index {
            return None;
        }
        let after = self.runs.partition_point(|r| r.first <= index);
        Some(self.runs.get(after.checked_sub(1)?)?.generation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;
    use tidelog_types::{Offset, PartitionId, RecordKind};

    /// A fixed segment length, so that a position's segment is easy to compute.
    const SEGMENT: u64 = 1 << 20;

    #[derive(Default, PartialEq, Eq, Debug)]
    struct Counts(BTreeMap<u64, u32>);

    impl SegmentRefCounts for Counts {
        fn hold(&mut self, lsn: Lsn) {
            *self.0.entry(lsn.0 / SEGMENT).or_default() += 1;
        }
        fn release_hold(&mut self, lsn: Lsn) {
            let segment = lsn.0 / SEGMENT;
            let count = self.0.get_mut(&segment).expect("held");
            *count -= 1;
            if *count == 0 {
                self.0.remove(&segment);
            }
        }
    }

    fn position(index: u64, generation: u64) -> Position {
        Position::new(Index(index), Generation(generation))
    }

    /// An entry of two records, whose timestamp is ten times its index.
    fn entry(position: Position) -> RecordHeader {
        let Position { index, generation } = position;
        let mut header = RecordHeader::new(RecordKind::Data, PartitionId(0));
        (header.index, header.generation, header.prev_generation) = (index, generation, generation);
        (header.offset, header.batch.count) = (Offset(index.0 * 2), 2);
        header.timestamp = ReplicatedMs(index.0 * 10);
        header
    }

    fn note(
        log: &mut PartitionLog,
        position: Position,
        lsn: Lsn,
        bytes: u32,
        batch: Lsn,
        holds: &mut Counts,
    ) {
        log.note(position, Boundary::before(&entry(position)), lsn, bytes, batch, holds);
    }

    #[test]
    fn contiguous_records_share_a_span() {
        let (mut log, mut holds) = (PartitionLog::default(), Counts::default());
        for i in 0..10u64 {
            note(&mut log, position(i + 1, 1), Lsn(8320 + i * 64), 64, Lsn(8192), &mut holds);
        }
        assert_eq!(log.spans.len(), 1);
        assert!(log.spans[0].pure);
        note(&mut log, position(11, 1), Lsn(8320 + 20 * 64), 64, Lsn(8192), &mut holds);
        assert_eq!((log.spans.len(), log.spans[0].pure, log.spans[0].count), (1, false, 11));
        assert_eq!((log.spans[0].bytes, log.spans[0].held), (21 * 64, 11 * 64));
        note(&mut log, position(12, 2), Lsn(8320 + 21 * 64), 64, Lsn(8192), &mut holds);
        note(&mut log, position(13, 2), Lsn(16512), 64, Lsn(16384), &mut holds);
        assert_eq!(log.spans.len(), 3, "neither generations nor batches share one");
        assert_eq!(log.generation_at(Index(11)), Some(Generation(1)));
        assert_eq!(log.generation_at(Index(13)), Some(Generation(2)));
        assert_eq!(log.generation_at(Index(14)), None);
        assert_eq!(log.generation_at(Index(0)), Some(Generation(0)));
    }

    #[test]
    fn a_trimmed_log_keeps_the_generation_before_its_first_entry() {
        let (mut log, mut holds) = (PartitionLog::default(), Counts::default());
        for (index, generation) in [(1, 1), (2, 1), (3, 2), (4, 5)] {
            note(
                &mut log,
                position(index, generation),
                Lsn(index * 8192),
                64,
                Lsn(index * 8192 - 128),
                &mut holds,
            );
        }
        log.trim(Index(3), &mut holds);
        assert_eq!(log.generation_at(Index(2)), Some(Generation(1)));
        assert_eq!((log.find(Index(2)), log.find(Index(3))), (None, Some(EntryLocation::Span(0))));
        log.trim(Index(5), &mut holds);
        assert_eq!(log.generation_at(Index(4)), Some(Generation(5)));
        assert!(holds.0.is_empty(), "nothing is held for a log that is trimmed to its end");
        note(&mut log, position(5, 5), Lsn(90_000), 64, Lsn(89_000), &mut holds);
        assert_eq!(log.find(Index(5)), Some(EntryLocation::Span(0)));
    }

    #[test]
    fn a_segment_is_let_go_with_the_last_entry_above_the_low_water_mark() {
        let mut log = PartitionLog::default();
        let mut holds = Counts::default();
        for i in 0..4u64 {
            note(&mut log, position(i + 1, 1), Lsn(8320 + i * 64), 64, Lsn(8192), &mut holds);
        }
        log.trim(Index(3), &mut holds);
        log.demote(Lsn(0), Lsn(1 << 20), &mut holds);
        assert!(matches!(log.refs[..], [SegmentRef { first: Index(3), segment: Lsn(0), .. }]));
        for i in 3..=4u64 {
            log.relocate(&entry(position(i, 1)), Lsn((2 << 20) + i * 64), Lsn(2 << 20), &mut holds);
        }
        assert!(log.refs.is_empty(), "{:?}", log.refs);
    }

    /// Regression test (simulation seed 35). After a move, the remainder of a span below the low-water mark held its
    /// segment. Once that segment was reclaimed, the WAL did not open.
    #[test]
    fn what_a_move_leaves_below_the_low_water_mark_is_let_go() {
        let (mut log, mut holds) = (PartitionLog::default(), Counts::default());
        for i in 0..4u64 {
            note(&mut log, position(i + 1, 1), Lsn(8320 + i * 64), 64, Lsn(8192), &mut holds);
        }
        log.trim(Index(3), &mut holds);
        for i in 3..=4u64 {
            log.relocate(&entry(position(i, 1)), Lsn((2 << 20) + i * 64), Lsn(2 << 20), &mut holds);
        }
        let first: Vec<_> = log.spans.iter().map(|s| s.first).collect();
        assert_eq!(first, [Index(3)], "one span, of the moved ones");
        assert_eq!(holds.0.len(), 1, "and one segment that they hold");
    }

    #[test]
    fn a_cut_to_the_low_water_mark_leaves_nothing_held() {
        let (mut log, mut holds) = (PartitionLog::default(), Counts::default());
        for index in 1..=3 {
            note(&mut log, position(index, 1), Lsn(8192 + index * 64), 64, Lsn(8192), &mut holds);
        }
        log.trim(Index(2), &mut holds);
        log.truncate(position(1, 1), &mut holds);
        assert!(holds.0.is_empty());
    }

    proptest! {
        /// The index agrees with a plain map from index to (generation, lsn) under truncation, trimming, moves,
        /// demotion and passes.
        #[test]
        fn finds_what_a_map_finds(script in proptest::collection::vec((0u8..11, 1u64..2000, 0u64..40), 1..160)) {
            let (mut log, mut holds) = (PartitionLog::default(), Counts::default());
            let mut model: Vec<(u64, u64)> = Vec::new();
            let mut low_water = 1;
            let mut demoted = std::collections::BTreeSet::new();
            let (mut lsn, mut batch, mut generation) = (8192 + 128, 8192, 1);
            for (what, amount, keep) in script {
                if lsn % SEGMENT > SEGMENT - 300_000 {
                    batch = (lsn / SEGMENT + 1) * SEGMENT + 8192;
                    lsn = batch + 128;
                }
                match what {
                    0 => {
                        let keep = keep.min(model.len() as u64).max(low_water - 1);
                        model.truncate(keep as usize);
                        log.truncate(position(keep, model.last().map_or(0, |m| m.0)), &mut holds);
                    }
                    1 => generation += 1,
                    2 => { batch = lsn + amount * 64; lsn = batch + 128; }
                    3 => { batch = (lsn / SEGMENT + 1) * SEGMENT + 8192; lsn = batch + 128; }
                    4 => {
                        low_water = (low_water + keep / 4).min(model.len() as u64 + 1);
                        log.trim(Index(low_water), &mut holds);
                    }
                    5 => {
                        // A segment that is no longer written.
                        let segment = (lsn / SEGMENT).saturating_sub(keep % 3 + 1);
                        log.demote(Lsn(segment * SEGMENT), Lsn((segment + 1) * SEGMENT), &mut holds);
                        demoted.insert(segment);
                    }
                    6 if (low_water..=model.len() as u64).contains(&keep) => {
                        let moved = &mut model[keep as usize - 1];
                        moved.1 = lsn;
                        log.relocate(&entry(position(keep, moved.0)), Lsn(lsn), Lsn(batch), &mut holds);
                        lsn += 64;
                    }
                    7 if !demoted.is_empty() => {
                        // The run is stale: some of its entries may lie elsewhere by now, or be gone.
                        let source = *demoted.iter().nth(amount as usize % demoted.len()).unwrap();
                        let first = log.refs.iter().find(|r| r.segment.0 == source * SEGMENT).map_or(1, |r| r.first.0);
                        let (first, last, target) = (first + keep % 3, first + keep, 1000 + amount % 3 + 3 * source);
                        let at = |index| Boundary::before(&entry(position(index, 0)));
                        let (source, before, after) = (Lsn(source * SEGMENT), at(first), at(last + 1));
                        let run = CopiedRun { first: Index(first), last: Index(last), source, bytes: 640, before, after };
                        for index in first..=last {
                            if log.next_in(source, Index(index), Index(index)).is_some() {
                                model[index as usize - 1].1 = target * SEGMENT;
                            }
                        }
                        log.switch(&run, Lsn(target * SEGMENT), &mut holds);
                        demoted.insert(target);
                    }
                    _ => {
                        model.push((generation, lsn));
                        note(&mut log, position(model.len() as u64, generation), Lsn(lsn), amount as u32 * 64, Lsn(batch), &mut holds);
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
                    segments.insert(lsn / SEGMENT);
                    let floor = log.floor(Seek::Offset(Offset(index.0 * 2 + 1)));
                    prop_assert!(floor <= index && log.find(floor) == log.find(index), "{} for {}", floor, index);
                    prop_assert!(log.floor(Seek::Time(ReplicatedMs(index.0 * 10))) <= index);
                    match log.find(index) {
                        Some(EntryLocation::Span(at)) => {
                            let span = log.span(at).unwrap();
                            prop_assert!(span.lsn.0 <= *lsn && *lsn < span.end().0);
                            if span.pure && span.first == index { prop_assert_eq!(span.lsn.0, *lsn); }
                        }
                        Some(EntryLocation::Segment { segment, last }) => {
                            prop_assert_eq!(segment.0 / SEGMENT, lsn / SEGMENT);
                            prop_assert!(demoted.contains(&(lsn / SEGMENT)));
                            prop_assert!(last >= index);
                            for inside in index.0..=last.0 {
                                prop_assert_eq!(model[inside as usize - 1].1 / SEGMENT, lsn / SEGMENT);
                            }
                        }
                        None => prop_assert!(false, "index {} is gone", index),
                    }
                }
                let kept = |span: &LookupSpan| span.last().0 >= low_water;
                prop_assert!(log.spans.iter().all(kept), "a span below the low-water mark {}: {:?}", low_water, log.spans);
                let mut counted = Counts::default();
                log.spans.iter().for_each(|s| counted.hold(s.lsn));
                log.refs.iter().for_each(|r| counted.hold(r.segment));
                prop_assert_eq!(&holds, &counted, "every hold is counted");
                for held in holds.0.keys() {
                    prop_assert!(segments.contains(held), "segment {} holds nothing live", held);
                }
                prop_assert_eq!(log.find(Index(model.len() as u64 + 1)), None);
            }
        }
    }
}
