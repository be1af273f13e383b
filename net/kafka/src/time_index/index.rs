//! [`TimeIndex`] decides where a lookup by time must read in one partition. It does no I/O and reads no clock.
//!
//! The index divides the partition's offsets into *spans*, and has an upper bound for the timestamps in each. Offsets
//! that no span covers form a *gap*, about which nothing is known. Committed records never change, and removing some of
//! them leaves a bound valid, so the index is never wrong, however outdated it is. Only a recovery that may have lost
//! records makes it start over.

use crate::batches::Summary;
use tidelog_protocol::Bounds;
use tidelog_types::{Offset, Offsets, RecoveryEpoch};

/// The size up to which spans grow, and thus about the amount that a lookup has to read and decode.
pub(super) const SPAN_BYTES: u64 = 1 << 20;

/// The record that a lookup asks for. A greater target needs at least as much of the log to be indexed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Target {
    /// The first record whose timestamp is at least this one.
    AtLeast(i64),
    /// The first record with the highest timestamp. A negative timestamp counts as none.
    Highest,
}

/// The next read of a lookup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Step {
    pub(crate) from: Offset,
    /// If this is set, the first record from `from` on that has at least this timestamp is the answer.
    pub(crate) min_ms: Option<i64>,
    /// Whether `from` is in a gap, so that nothing bounds the number of reads that may follow.
    pub(crate) is_gap: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Span {
    pub(crate) offsets: Offsets,
    pub(crate) summary: Summary,
}

impl Span {
    /// Returns the part of the span from `start` to `end`, unless it is empty. The size of that part is an estimate.
    fn clip(self, start: Offset, end: Offset) -> Option<Span> {
        let offsets = Offsets { start: self.offsets.start.max(start), end: self.offsets.end.min(end) };
        let bytes = (u128::from(self.summary.bytes) * u128::from(offsets.len()))
            .checked_div(self.offsets.len().into())?;
        let summary = Summary { bytes: bytes as u64, ..self.summary };
        (!offsets.is_empty()).then_some(Span { offsets, summary })
    }

    /// Returns the union with the span that follows, if there is no gap between them and it has at most `bytes_max`.
    fn join(self, next: Span, bytes_max: u64) -> Option<Span> {
        let summary = self.summary.merge(next.summary);
        (self.offsets.end == next.offsets.start && summary.bytes <= bytes_max)
            .then_some(Span { offsets: Offsets { end: next.offsets.end, ..self.offsets }, summary })
    }
}

#[derive(Debug, Default)]
pub(crate) struct TimeIndex {
    /// The highest start and end that have been seen in the latest recovery epoch.
    bounds: Bounds,
    /// The spans are in ascending order, do not overlap, and lie at or above the start.
    spans: Vec<Span>,
}

impl TimeIndex {
    pub(super) fn bounds(&self) -> Bounds {
        self.bounds
    }

    pub(super) fn span_count(&self) -> usize {
        self.spans.len()
    }

    /// Starts over if `recovery_epoch` is new. Returns whether it is the latest one.
    fn enter(&mut self, recovery_epoch: RecoveryEpoch) -> bool {
        if recovery_epoch > self.bounds.recovery_epoch {
            *self = TimeIndex { bounds: Bounds { recovery_epoch, ..Bounds::default() }, spans: Vec::new() };
        }
        recovery_epoch == self.bounds.recovery_epoch
    }

    /// Records the bounds that a read has reported, and forgets the records below the start.
    pub(crate) fn observe(&mut self, bounds: Bounds) {
        if !self.enter(bounds.recovery_epoch) {
            return;
        }
        self.bounds.end = self.bounds.end.max(bounds.end);
        if bounds.start > self.bounds.start {
            self.bounds.start = bounds.start;
            self.spans.drain(..self.spans.partition_point(|span| span.offsets.end <= bounds.start));
            if let Some(first) = self.spans.first_mut() {
                *first = first.clip(bounds.start, first.offsets.end).unwrap_or(*first);
            }
            self.spans.shrink_to(2 * self.spans.len());
        }
    }

    /// Adds a batch that this gateway has appended. A retry changes nothing if its first attempt is indexed already.
    pub(crate) fn add_appended(&mut self, recovery_epoch: RecoveryEpoch, span: Span) {
        if let Some((span, overlapped)) = self.locate(recovery_epoch, span)
            && overlapped.is_empty()
        {
            self.fill_gap(overlapped.start, span);
        }
    }

    /// Adds records that have been read. Their summary replaces any earlier bound for their offsets.
    pub(super) fn add_read(&mut self, recovery_epoch: RecoveryEpoch, span: Span) {
        let Some((span, overlapped)) = self.locate(recovery_epoch, span) else { return };
        if overlapped.is_empty() {
            return self.fill_gap(overlapped.start, span);
        }
        // The span is not joined with its neighbours. That could restore the bound that it replaces, and a lookup would
        // then read the same records forever.
        let before = self.spans[overlapped.start].clip(Offset::ZERO, span.offsets.start);
        let after = self.spans[overlapped.end - 1].clip(span.offsets.end, Offset(u64::MAX));
        self.spans.splice(overlapped, [before, Some(span), after].into_iter().flatten());
    }

    /// Returns the part of `span` that is still in the log, and the positions of the spans that it overlaps.
    fn locate(
        &mut self,
        recovery_epoch: RecoveryEpoch,
        span: Span,
    ) -> Option<(Span, std::ops::Range<usize>)> {
        let is_current = self.enter(recovery_epoch);
        let span = span.clip(self.bounds.start, span.offsets.end).filter(|_| is_current)?;
        let first = self.spans.partition_point(|other| other.offsets.end <= span.offsets.start);
        let count = self.spans[first..].partition_point(|other| other.offsets.start < span.offsets.end);
        Some((span, first..first + count))
    }

    /// Inserts a span that overlaps no other. Appends may complete in any order, so it is joined on both sides.
    fn fill_gap(&mut self, position: usize, mut span: Span) {
        let mut replaced = position..position;
        if let Some(joined) = self.spans[..position].last().and_then(|before| before.join(span, SPAN_BYTES)) {
            (span, replaced.start) = (joined, position - 1);
        }
        if let Some(joined) = self.spans.get(position).and_then(|after| span.join(*after, SPAN_BYTES)) {
            (span, replaced.end) = (joined, position + 1);
        }
        self.spans.splice(replaced, [span]);
    }

    /// Returns the next read of a lookup among the records below `end`, or `None` if no record matches. If the read
    /// finds no answer, its records must be [added](Self::add_read) before the next call. A lookup has no other state,
    /// so one that is interrupted loses no work.
    pub(crate) fn next_step(&self, target: Target, end: Offset) -> Option<Step> {
        let mut next = self.bounds.start;
        let mut highest = None::<Step>;
        for span in &self.spans {
            if next >= end || span.offsets.start > next {
                break;
            }
            let max_ms = span.summary.max_ms;
            let step = |min_ms| Some(Step { from: next, min_ms: Some(min_ms), is_gap: false });
            match target {
                Target::AtLeast(min_ms) if max_ms >= min_ms => return step(min_ms),
                Target::Highest if max_ms > highest.and_then(|step| step.min_ms).unwrap_or(-1) => {
                    highest = step(max_ms)
                }
                _ => {}
            }
            next = span.offsets.end;
        }
        let min_ms = if let Target::AtLeast(min_ms) = target { Some(min_ms) } else { None };
        (next < end).then_some(Step { from: next, min_ms, is_gap: true }).or(highest)
    }

    /// Returns the start of the first gap below the highest known end, if a lookup of `target` has to read it.
    pub(super) fn first_gap(&self, target: Target) -> Option<Offset> {
        self.next_step(target, self.bounds.end).filter(|step| step.is_gap).map(|step| step.from)
    }

    /// Reduces the number of spans to about half or less, by joining the small ones. Of two small spans with a gap
    /// between them, only the second is kept, because the following spans can still be joined to it.
    pub(super) fn coarsen(&mut self) {
        let total_bytes: u64 = self.spans.iter().map(|span| span.summary.bytes).sum();
        // A span is closed only when it and the next one exceed four times the present average.
        let bytes_max = 4 * total_bytes.div_ceil(self.spans.len().max(1) as u64);
        self.spans.dedup_by(|next, kept| {
            let is_small = kept.summary.bytes + next.summary.bytes <= bytes_max;
            if is_small {
                *kept = kept.join(*next, bytes_max).unwrap_or(*next);
            }
            is_small
        });
        self.spans.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests;
