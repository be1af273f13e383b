//! The ends of entries: the offset that follows each entry of a log.
//!
//! The leader writes the first offset and the count into every entry. A replica only checks that each entry begins
//! where the one before it ends. It never derives an offset by counting.
//!
//! Consecutive entries with the same count share one [`OffsetSpan`], so appends of single records take no memory. A
//! truncation and a commit need every end from the high-water mark on. A snapshot needs a few older ones, because the
//! applied entries may lag behind the committed ones. An unknown entry leaves a gap until it is repaired.

use crate::codec::{DecodeError, NumberReader, put};
use std::collections::VecDeque;
use tidelog_types::memory::Prefetch;
use tidelog_types::{EntryMeta, Index, Offset, Position};

/// The most spans kept below the high-water mark of a busy log. Tests have short logs.
const SETTLED_MAX: usize = if cfg!(test) { 8 } else { 1024 };
/// Like `SETTLED_MAX`, for an idle log and for a checkpoint.
const SETTLED_IDLE: usize = 4;
const WRONG: DecodeError = DecodeError::Contradiction("offsets");

/// The end of the entry `after`, and of the next `entries` entries, which have `count` records each.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct OffsetSpan {
    after: Index,
    end: Offset,
    entries: u64,
    count: u32,
}

impl OffsetSpan {
    #[inline]
    fn last(&self) -> Index {
        self.after.plus(self.entries)
    }

    /// Returns the end of the entry `index`, or of the span's last entry if `index` is later.
    #[inline]
    fn end_up_to(&self, index: Index) -> Offset {
        self.end_after(self.entries.min(index.0 - self.after.0))
    }

    #[inline]
    fn end_after(&self, entries: u64) -> Offset {
        self.end.plus(entries.saturating_mul(self.count.into()))
    }
}

/// The known ends of a log's entries.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct EndOffsets {
    /// Ascending. Two neighbours share at most the entry at which they meet.
    spans: VecDeque<OffsetSpan>,
    /// A committed entry that a base has named and the log does not have yet, with its end.
    ahead: Option<Box<(Position, Offset)>>,
}

impl EndOffsets {
    /// Returns the number of spans that begin at or before `index`.
    #[inline]
    fn spans_to(&self, index: Index) -> usize {
        match self.spans.back() {
            Some(newest) if newest.after > index => self.spans.partition_point(|span| span.after <= index),
            _ => self.spans.len(),
        }
    }

    #[inline(never)]
    fn span_at(&self, index: Index) -> Option<&OffsetSpan> {
        self.spans.get(self.spans_to(index).checked_sub(1)?)
    }

    /// Returns the last entry up to `index` whose end is known, and that end.
    #[inline(always)]
    pub(crate) fn known_up_to(&self, index: Index) -> (Index, Offset) {
        match self.spans.back() {
            // Each append asks for the log's end.
            Some(newest) if newest.last() == index => (index, newest.end_after(newest.entries)),
            _ => self
                .span_at(index)
                .map_or((Index::ZERO, Offset::ZERO), |span| (span.last().min(index), span.end_up_to(index))),
        }
    }

    /// Returns the end of the entry `index`, if it is known.
    #[inline]
    pub(crate) fn after(&self, index: Index) -> Option<Offset> {
        let (known, end) = self.known_up_to(index);
        (known == index).then_some(end)
    }

    /// Returns the last entry that is known to have no record from `offset` on.
    pub(crate) fn last_below(&self, offset: Offset) -> Index {
        let at = self.spans.partition_point(|span| span.end <= offset).checked_sub(1);
        at.and_then(|at| self.spans.get(at)).map_or(Index::ZERO, |span| {
            let whole = offset.0.saturating_sub(span.end.0).checked_div(span.count.into());
            span.after.plus(whole.unwrap_or(u64::MAX).min(span.entries))
        })
    }

    /// Checks that a new entry begins where the log before it ends.
    ///
    /// # Errors
    /// The offset at which the entry has to begin, or its lower bound.
    #[inline(always)]
    pub(crate) fn check_next(&self, entry: &EntryMeta) -> Result<(), Offset> {
        let before = entry.position.index.prev();
        let (known, end) = self.known_up_to(before);
        if entry.offset == end || known < before && entry.offset > end { Ok(()) } else { Err(end) }
    }

    /// Like `check_next`, for a repaired entry. It must also end where the next one begins.
    pub(crate) fn check_repaired(&self, entry: &EntryMeta) -> Result<(), Offset> {
        self.check_next(entry)?;
        let (index, end) = (entry.position.index, entry.offsets().end);
        let bound = match self.after(index) {
            Some(known) => Some(known).filter(|known| *known != end),
            None => self.spans.get(self.spans_to(index)).map(|later| later.end).filter(|later| *later < end),
        };
        bound.map_or(Ok(()), |bound| Err(Offset(bound.0.saturating_sub(entry.batch.count.into()))))
    }

    /// Records a new or a repaired entry that was checked.
    #[inline(always)]
    pub(crate) fn insert(&mut self, entry: &EntryMeta, high_water: Index) {
        let (after, count) = (entry.position.index.prev(), entry.batch.count);
        self.ahead.take_if(|ahead| ahead.0 == entry.position);
        match self.spans.back_mut() {
            Some(span) if span.last() == after && span.count == count => span.entries += 1,
            _ => self.insert_anywhere(entry, high_water),
        }
    }

    #[inline(never)]
    fn insert_anywhere(&mut self, entry: &EntryMeta, high_water: Index) {
        let (after, count) = (entry.position.index.prev(), entry.batch.count);
        let at = self.spans_to(after);
        match at.checked_sub(1).and_then(|before| self.spans.get_mut(before)) {
            Some(span) if span.last() > after => {}
            Some(span) if span.last() == after && (span.count == count || span.entries == 0) => {
                (span.entries, span.count) = (span.entries + 1, count);
            }
            _ => {
                self.spans.insert(at, OffsetSpan { after, end: entry.offset, entries: 1, count });
                if self.spans.len() > SETTLED_MAX {
                    self.spans.drain(..self.surplus(high_water, SETTLED_MAX));
                }
            }
        }
    }

    /// Records the end of the entry `index` of this log, as a base or a snapshot states it.
    pub(crate) fn note(&mut self, index: Index, end: Offset) {
        if self.after(index).is_none() {
            self.spans.insert(self.spans_to(index), OffsetSpan { after: index, end, entries: 0, count: 0 });
        }
    }

    /// Records the end of a committed entry that the log will get. It is needed if that entry turns out to be damaged.
    pub(crate) fn expect(&mut self, entry: Position, end: Offset) {
        self.ahead = Some(Box::new((entry, end)));
    }

    /// Accounts for the unknown entries from `first` to `last`, which are of one generation.
    pub(crate) fn skip(&mut self, first: Position, last: Index) {
        let is_among =
            |at: Position| at.generation == first.generation && (first.index..=last).contains(&at.index);
        if let Some(ahead) = self.ahead.take_if(|ahead| is_among(ahead.0)) {
            self.note(ahead.0.index, ahead.1);
        }
    }

    /// Removes everything above `keep`.
    pub(crate) fn truncate(&mut self, keep: Index) {
        self.spans.truncate(self.spans_to(keep));
        if let Some(span) = self.spans.back_mut() {
            span.entries = span.entries.min(keep.0 - span.after.0);
        }
    }

    /// Returns the number of spans that can go, if `kept` are to stay before the span of the high-water mark.
    fn surplus(&self, high_water: Index, kept: usize) -> usize {
        self.spans_to(high_water).saturating_sub(kept + 1)
    }

    /// Forgets old ends, and frees unused memory.
    pub(crate) fn shrink(&mut self, high_water: Index) {
        self.spans.drain(..self.surplus(high_water, SETTLED_IDLE));
        self.spans.shrink_to_fit();
    }

    /// Prefetches the memory that the next entry touches.
    pub(crate) fn prefetch<P: Prefetch>(&self) {
        self.spans.back().into_iter().for_each(P::part);
    }

    pub(crate) fn encode(&self, high_water: Index, out: &mut Vec<u8>) {
        let saved = self.spans.iter().skip(self.surplus(high_water, SETTLED_IDLE));
        put(out, saved.len() as u64);
        for span in saved {
            [span.after.0, span.end.0, span.entries, span.count.into()].into_iter().for_each(|n| put(out, n));
        }
        put(out, self.ahead.is_some().into());
        if let Some((entry, end)) = self.ahead.as_deref() {
            [entry.index.0, entry.generation.0, end.0].into_iter().for_each(|n| put(out, n));
        }
    }

    /// Decodes the ends of a log whose last entry is `last`.
    ///
    /// # Errors
    /// If the bytes are not valid.
    pub(crate) fn decode(input: &mut NumberReader<'_>, last: Index) -> Result<EndOffsets, DecodeError> {
        let mut ends = EndOffsets::default();
        for _ in 0..input.count(32)? {
            let (after, end, entries) = (Index(input.number()?), Offset(input.number()?), input.number()?);
            let count = u32::try_from(input.number()?).map_err(|_| WRONG)?;
            let follows =
                ends.spans.back().is_none_or(|before| before.after < after && before.last() <= after);
            if !follows || after.0.checked_add(entries).is_none_or(|index| index > last.0) {
                return Err(WRONG);
            }
            ends.spans.push_back(OffsetSpan { after, end, entries, count });
        }
        if input.flag("offsets")? {
            ends.expect(input.position()?, Offset(input.number()?));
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
            ..crate::fixtures::entry(index, 1, 1)
        }
    }

    fn of(entries: &[EntryMeta]) -> EndOffsets {
        let mut ends = EndOffsets::default();
        entries.iter().for_each(|entry| ends.insert(entry, Index::ZERO));
        ends
    }

    #[test]
    fn an_entry_must_begin_where_the_log_ends() {
        assert_eq!(EndOffsets::default().check_next(&entry(1, 1, 1)), Err(Offset(0)));
        let ends = of(&[entry(1, 0, 0), entry(2, 0, 3)]);
        let verdicts = [2, 3, 4].map(|offset| ends.check_next(&entry(3, offset, 1)));
        assert_eq!(verdicts, [Err(Offset(3)), Ok(()), Err(Offset(3))]);
        let behind_a_gap = [2, 3, 9].map(|offset| ends.check_next(&entry(4, offset, 1)));
        assert_eq!(behind_a_gap, [Err(Offset(3)), Ok(()), Ok(())]);
    }

    #[test]
    fn a_repaired_entry_must_fill_its_gap() {
        let ends = of(&[entry(1, 0, 2), entry(4, 9, 1)]);
        assert_eq!([1, 2, 3].map(|index| ends.after(Index(index))), [Some(Offset(2)), None, Some(Offset(9))]);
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
            let offset = ends.after(Index(index - 1)).unwrap().0;
            ends.insert(&entry(index, offset, 1 + u32::from(index % 2 == 1)), Index(index - 1));
        }
        assert!(ends.spans.len() <= SETTLED_MAX + 2);
        ends.shrink(Index(2000));
        assert_eq!((ends.spans.len(), ends.after(Index(2000))), (SETTLED_IDLE + 1, Some(Offset(2500))));
    }

    #[test]
    fn a_base_tells_the_end_of_an_entry_that_is_damaged_later() {
        let at = |index, generation| Position::new(Index(index), Generation(generation));
        let mut ends = EndOffsets::default();
        ends.expect(at(7, 2), Offset(40));
        ends.skip(at(6, 1), Index(7));
        assert_eq!(ends.after(Index(7)), None, "that is another entry");
        ends.truncate(Index(5));
        ends.skip(at(6, 2), Index(7));
        assert_eq!(ends.after(Index(7)), Some(Offset(40)));
    }

    proptest! {
        /// After any appends, losses, repairs, commits, truncations and checkpoints, each known end is the log's, and
        /// the end of each known entry from the high-water mark on is known.
        #[test]
        fn the_ends_are_a_function_of_the_log(steps in proptest::collection::vec((0u8..10, 0u64..40), 1..90)) {
            let (mut ends, mut high_water) = (EndOffsets::default(), 0);
            let mut log: Vec<(EntryMeta, bool)> = Vec::new();
            for (what, number) in steps {
                let last = log.len() as u64;
                match what {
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
                        if let Some((entry, known)) = log.get_mut((number % last.max(1)) as usize) {
                            prop_assert_eq!(ends.check_repaired(entry), Ok(()));
                            ends.insert(entry, Index(high_water));
                            *known = true;
                        }
                    }
                    _ => {
                        let offset = log.last().map_or(0, |(entry, _)| entry.offsets().end.0);
                        let next = entry(last + 1, offset, (number % 3) as u32);
                        prop_assert_eq!(ends.check_next(&next), Ok(()));
                        if what != 4 {
                            ends.insert(&next, Index(high_water));
                        }
                        log.push((next, what != 4));
                    }
                }
                for (entry, known) in &log {
                    let (index, end) = (entry.position.index, entry.offsets().end);
                    let may_lack = !known || index.0 < high_water;
                    prop_assert!(ends.after(index).map_or(may_lack, |found| found == end), "{index}: {ends:?}");
                    prop_assert!(end <= Offset(number) || ends.last_below(Offset(number)) < index);
                }
            }
        }
    }
}
