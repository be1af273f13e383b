//! End offsets: the record offset that follows each entry of a log.
//!
//! The leader writes the first offset and the record count into every entry. A replica only checks that each entry
//! begins where the previous entry ends. It never derives an offset by counting.
//!
//! Consecutive entries with the same record count share one [`OffsetSpan`], so appends of single records take no
//! memory. Truncations and commits need every end offset from the high-water mark on. A snapshot needs a few older
//! ones, because the applied index may lag behind the committed index. An unknown entry leaves a gap until it is
//! repaired.

use crate::codec::{DecodeError, NumberReader, put_u64};
use std::collections::VecDeque;
use tidelog_types::{EntryMeta, Index, Offset, Position};

/// The maximum number of spans retained below the high-water mark of a busy log. It is lower in tests, which have short
/// logs.
const COMMITTED_SPANS_MAX: usize = if cfg!(test) { 8 } else { 1024 };
/// Like `COMMITTED_SPANS_MAX`, for an idle log and for a checkpoint.
const IDLE_COMMITTED_SPANS_MAX: usize = 4;
const INVALID: DecodeError = DecodeError::Contradiction("offsets");

/// A run of entries with the same record count. The entry `anchor` ends at the offset `end`, and each of the `entries`
/// entries after it ends `records_per_entry` offsets later than its predecessor.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct OffsetSpan {
    anchor: Index,
    end: Offset,
    entries: u64,
    records_per_entry: u32,
}

impl OffsetSpan {
    #[inline]
    fn last(&self) -> Index {
        self.anchor.plus(self.entries)
    }

    /// Returns the end offset of the entry `index`, or of the span's last entry if `index` is later.
    #[inline]
    fn end_up_to(&self, index: Index) -> Offset {
        self.end_after(self.entries.min(index.0 - self.anchor.0))
    }

    #[inline]
    fn end_after(&self, entries: u64) -> Offset {
        self.end.plus(entries.saturating_mul(self.records_per_entry.into()))
    }
}

/// The known end offsets of a log's entries.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct EndOffsets {
    /// In ascending order. Two adjacent spans share at most the entry at which they meet.
    spans: VecDeque<OffsetSpan>,
    /// A committed entry that the log does not have yet, with its end offset. It comes from a snapshot point.
    expected: Option<Box<(Position, Offset)>>,
}

impl EndOffsets {
    /// Returns the number of spans that begin at or before `index`.
    #[inline]
    fn span_count_up_to(&self, index: Index) -> usize {
        match self.spans.back() {
            Some(newest) if newest.anchor > index => self.spans.partition_point(|span| span.anchor <= index),
            _ => self.spans.len(),
        }
    }

    /// Returns the last span that begins at or before `index`.
    fn span_at(&self, index: Index) -> Option<&OffsetSpan> {
        self.spans.get(self.span_count_up_to(index).checked_sub(1)?)
    }

    /// Returns the last entry up to `index` whose end offset is known, and that offset.
    #[inline]
    pub(crate) fn known_up_to(&self, index: Index) -> (Index, Offset) {
        match self.spans.back() {
            // Fast path, because each append looks up the end of the log.
            Some(newest) if newest.last() == index => (index, newest.end_after(newest.entries)),
            _ => self
                .span_at(index)
                .map_or((Index::ZERO, Offset::ZERO), |span| (span.last().min(index), span.end_up_to(index))),
        }
    }

    /// Returns the end offset of the entry `index`, if it is known.
    #[inline]
    pub(crate) fn end_of(&self, index: Index) -> Option<Offset> {
        let (known_index, end) = self.known_up_to(index);
        (known_index == index).then_some(end)
    }

    /// Returns the last entry that is known to have no record at or after `offset`.
    pub(crate) fn last_below(&self, offset: Offset) -> Index {
        let slot = self.spans.partition_point(|span| span.end <= offset).checked_sub(1);
        slot.and_then(|slot| self.spans.get(slot)).map_or(Index::ZERO, |span| {
            let entries_below =
                offset.0.saturating_sub(span.end.0).checked_div(span.records_per_entry.into());
            span.anchor.plus(entries_below.unwrap_or(u64::MAX).min(span.entries))
        })
    }

    /// Checks that a new entry begins where the log before it ends.
    ///
    /// # Errors
    /// The offset at which the entry has to begin. After an unknown entry, that offset is only a lower bound.
    #[inline(always)]
    pub(crate) fn check_next(&self, entry: &EntryMeta) -> Result<(), Offset> {
        let previous_index = entry.position.index.prev();
        let (known_index, end) = self.known_up_to(previous_index);
        if entry.offset == end || known_index < previous_index && entry.offset > end {
            Ok(())
        } else {
            Err(end)
        }
    }

    /// Like `check_next`, for a repaired entry, which must also end where the next entry begins.
    pub(crate) fn check_repaired(&self, entry: &EntryMeta) -> Result<(), Offset> {
        self.check_next(entry)?;
        let index = entry.position.index;
        let end = entry.offsets().end;
        let violated_bound = match self.end_of(index) {
            Some(known_end) => Some(known_end).filter(|known_end| *known_end != end),
            None => self
                .spans
                .get(self.span_count_up_to(index))
                .map(|later_span| later_span.end)
                .filter(|later_end| *later_end < end),
        };
        violated_bound.map_or(Ok(()), |violated_bound| {
            Err(Offset(violated_bound.0.saturating_sub(entry.batch.count.into())))
        })
    }

    /// Records a new or repaired entry that has passed the check.
    #[inline]
    pub(crate) fn insert(&mut self, entry: &EntryMeta, high_water: Index) {
        let previous = entry.position.index.prev();
        let count = entry.batch.count;
        self.expected.take_if(|expected| expected.0 == entry.position);
        match self.spans.back_mut() {
            Some(span) if span.last() == previous && span.records_per_entry == count => span.entries += 1,
            _ => self.insert_slow(entry, high_water),
        }
    }

    /// Like `insert`, for an entry that does not simply extend the last span.
    fn insert_slow(&mut self, entry: &EntryMeta, high_water: Index) {
        let previous = entry.position.index.prev();
        let count = entry.batch.count;
        let slot = self.span_count_up_to(previous);
        match slot.checked_sub(1).and_then(|previous_slot| self.spans.get_mut(previous_slot)) {
            Some(span) if span.last() > previous => {} // the span already includes the entry
            Some(span)
                if span.last() == previous && (span.records_per_entry == count || span.entries == 0) =>
            {
                (span.entries, span.records_per_entry) = (span.entries + 1, count);
            }
            _ => {
                self.spans.insert(
                    slot,
                    OffsetSpan { anchor: previous, end: entry.offset, entries: 1, records_per_entry: count },
                );
                if self.spans.len() > COMMITTED_SPANS_MAX {
                    self.spans.drain(..self.droppable_spans(high_water, COMMITTED_SPANS_MAX));
                }
            }
        }
    }

    /// Records the end offset of the entry `index` of this log, as a snapshot point or a snapshot gives it.
    pub(crate) fn set_end(&mut self, index: Index, end: Offset) {
        if self.end_of(index).is_none() {
            self.spans.insert(
                self.span_count_up_to(index),
                OffsetSpan { anchor: index, end, entries: 0, records_per_entry: 0 },
            );
        }
    }

    /// Records the end offset of a committed entry that the log has yet to receive. It is needed if that entry turns
    /// out to be corrupt.
    pub(crate) fn set_expected(&mut self, entry: Position, end: Offset) {
        self.expected = Some(Box::new((entry, end)));
    }

    /// The entry of [`Self::set_expected`], until the log has it.
    #[inline]
    pub(crate) fn expected_entry(&self) -> Option<Position> {
        self.expected.as_ref().map(|expected| expected.0)
    }

    /// Accounts for the unknown entries from `first` to `last`, which all have the same generation.
    pub(crate) fn append_unknown(&mut self, first: Position, last: Index) {
        let is_in_range = |position: Position| {
            position.generation == first.generation && (first.index..=last).contains(&position.index)
        };
        if let Some(expected) = self.expected.take_if(|expected| is_in_range(expected.0)) {
            self.set_end(expected.0.index, expected.1);
        }
    }

    /// Removes everything above `keep`.
    pub(crate) fn truncate(&mut self, keep: Index) {
        self.spans.truncate(self.span_count_up_to(keep));
        if let Some(span) = self.spans.back_mut() {
            span.entries = span.entries.min(keep.0 - span.anchor.0);
        }
    }

    /// Returns the number of spans that can be dropped if `retained_spans` spans are to stay before the span of the
    /// high-water mark.
    fn droppable_spans(&self, high_water: Index, retained_spans: usize) -> usize {
        self.span_count_up_to(high_water).saturating_sub(retained_spans + 1)
    }

    /// Forgets old end offsets, and frees unused memory.
    pub(crate) fn shrink(&mut self, high_water: Index) {
        self.spans.drain(..self.droppable_spans(high_water, IDLE_COMMITTED_SPANS_MAX));
        self.spans.shrink_to_fit();
    }

    pub(crate) fn encode(&self, high_water: Index, out: &mut Vec<u8>) {
        let saved_spans = self.spans.iter().skip(self.droppable_spans(high_water, IDLE_COMMITTED_SPANS_MAX));
        put_u64(out, saved_spans.len() as u64);
        for span in saved_spans {
            [span.anchor.0, span.end.0, span.entries, span.records_per_entry.into()]
                .into_iter()
                .for_each(|n| put_u64(out, n));
        }
        put_u64(out, self.expected.is_some().into());
        if let Some((entry, end)) = self.expected.as_deref() {
            [entry.index.0, entry.generation.0, end.0].into_iter().for_each(|n| put_u64(out, n));
        }
    }

    /// Decodes the end offsets of a log whose last entry is `last`.
    ///
    /// # Errors
    /// If the bytes are not valid.
    pub(crate) fn decode(input: &mut NumberReader<'_>, last: Index) -> Result<EndOffsets, DecodeError> {
        let mut ends = EndOffsets::default();
        const SPAN_BYTES: usize = 32;
        for _ in 0..input.count(SPAN_BYTES)? {
            let anchor = Index(input.number()?);
            let end = Offset(input.number()?);
            let entries = input.number()?;
            let count = u32::try_from(input.number()?).map_err(|_| INVALID)?;
            let is_in_order = ends
                .spans
                .back()
                .is_none_or(|previous| previous.anchor < anchor && previous.last() <= anchor);
            if !is_in_order || anchor.0.checked_add(entries).is_none_or(|index| index > last.0) {
                return Err(INVALID);
            }
            ends.spans.push_back(OffsetSpan { anchor, end, entries, records_per_entry: count });
        }
        if input.flag("offsets")? {
            ends.set_expected(input.position()?, Offset(input.number()?));
        }
        Ok(ends)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tidelog_types::{BatchHead, Generation};

    fn entry(index: u64, offset: u64, count: u32) -> EntryMeta {
        EntryMeta {
            offset: Offset(offset),
            batch: BatchHead::framed(count),
            ..crate::partition::fixtures::entry(index, 1, 1)
        }
    }

    fn ends_of(entries: &[EntryMeta]) -> EndOffsets {
        let mut ends = EndOffsets::default();
        entries.iter().for_each(|entry| ends.insert(entry, Index::ZERO));
        ends
    }

    #[test]
    fn entry_must_begin_where_log_ends() {
        assert_eq!(EndOffsets::default().check_next(&entry(1, 1, 1)), Err(Offset(0)));
        let ends = ends_of(&[entry(1, 0, 0), entry(2, 0, 3)]);
        let results = [2, 3, 4].map(|offset| ends.check_next(&entry(3, offset, 1)));
        assert_eq!(results, [Err(Offset(3)), Ok(()), Err(Offset(3))]);
        let after_gap = [2, 3, 9].map(|offset| ends.check_next(&entry(4, offset, 1)));
        assert_eq!(after_gap, [Err(Offset(3)), Ok(()), Ok(())]);
    }

    #[test]
    fn repaired_entry_must_fill_its_gap() {
        let ends = ends_of(&[entry(1, 0, 2), entry(4, 9, 1)]);
        assert_eq!(
            [1, 2, 3].map(|index| ends.end_of(Index(index))),
            [Some(Offset(2)), None, Some(Offset(9))]
        );
        let fits = |index, offset, count| ends.check_repaired(&entry(index, offset, count)).is_ok();
        assert!(fits(2, 2, 7) && !fits(2, 2, 8) && !fits(2, 3, 1));
        assert!(fits(3, 5, 4) && !fits(3, 5, 3) && !fits(3, 1, 8));
    }

    #[test]
    fn single_records_take_no_memory_and_batches_a_bounded_amount() {
        let mut ends = EndOffsets::default();
        (1..=1000).for_each(|index| ends.insert(&entry(index, index - 1, 1), Index(index - 1)));
        assert_eq!(ends.spans.len(), 1);
        for index in 1001..=2000 {
            let offset = ends.end_of(Index(index - 1)).unwrap().0;
            ends.insert(&entry(index, offset, 1 + u32::from(index % 2 == 1)), Index(index - 1));
        }
        assert!(ends.spans.len() <= COMMITTED_SPANS_MAX + 2);
        ends.shrink(Index(2000));
        assert_eq!(
            (ends.spans.len(), ends.end_of(Index(2000))),
            (IDLE_COMMITTED_SPANS_MAX + 1, Some(Offset(2500)))
        );
    }

    #[test]
    fn snapshot_point_supplies_end_of_later_corrupt_entry() {
        let position = |index, generation| Position::new(Index(index), Generation(generation));
        let mut ends = EndOffsets::default();
        ends.set_expected(position(7, 2), Offset(40));
        ends.append_unknown(position(6, 1), Index(7));
        assert_eq!(
            ends.end_of(Index(7)),
            None,
            "the unknown entry 7 has another generation than the expected one"
        );
        ends.truncate(Index(5));
        ends.append_unknown(position(6, 2), Index(7));
        assert_eq!(ends.end_of(Index(7)), Some(Offset(40)));
    }

    proptest! {
        /// After any sequence of appends, corruptions, repairs, commits, truncations and checkpoints, each known end
        /// offset matches the log, and the end offset of each known entry from the high-water mark on is known.
        #[test]
        fn end_offsets_match_model_log(steps in proptest::collection::vec((0u8..10, 0u64..40), 1..90)) {
            let mut ends = EndOffsets::default();
            let mut high_water = 0;
            let mut log: Vec<(EntryMeta, bool)> = Vec::new();
            // Action 0 truncates, 1 commits, 2 saves and loads, 3 repairs, 4 appends an unknown entry, and the others
            // append a known entry.
            for (action, number) in steps {
                let last = log.len() as u64;
                match action {
                    0 => {
                        let keep = last.saturating_sub(number % 4).max(high_water);
                        log.truncate(keep as usize);
                        ends.truncate(Index(keep));
                    }
                    1 => high_water = (high_water + number).min(last),
                    2 => {
                        let mut bytes = Vec::new();
                        ends.encode(Index(high_water), &mut bytes);
                        ends = EndOffsets::decode(&mut NumberReader::new(&bytes), Index(last)).unwrap();
                    }
                    3 => {
                        if let Some((entry, is_known)) = log.get_mut((number % last.max(1)) as usize) {
                            prop_assert_eq!(ends.check_repaired(entry), Ok(()));
                            ends.insert(entry, Index(high_water));
                            *is_known = true;
                        }
                    }
                    _ => {
                        let offset = log.last().map_or(0, |(entry, _)| entry.offsets().end.0);
                        let next = entry(last + 1, offset, (number % 3) as u32);
                        prop_assert_eq!(ends.check_next(&next), Ok(()));
                        if action != 4 {
                            ends.insert(&next, Index(high_water));
                        }
                        log.push((next, action != 4));
                    }
                }
                for (entry, is_known) in &log {
                    let index = entry.position.index;
                    let end = entry.offsets().end;
                    let may_be_missing = !is_known || index.0 < high_water;
                    prop_assert!(ends.end_of(index).map_or(may_be_missing, |found| found == end), "{index}: {ends:?}");
                    prop_assert!(end <= Offset(number) || ends.last_below(Offset(number)) < index);
                }
            }
        }
    }
}
