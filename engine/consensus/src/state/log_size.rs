//! The age and the size of a log: samples of (index, offset, time, bytes) along it.
//!
//! Retention by age and size, and the limits on how much a follower may hold back, need the index from which the log
//! has a given size or age. Exact answers would take memory for each entry. This module keeps at most [`SAMPLES_MAX`]
//! samples, spaced evenly by bytes and by time but no closer than [`DISTANCE_MIN`]. An answer is off by at most one
//! spacing. The answers for retention err towards older entries, so it never removes too much. Two replicas may have
//! different samples of the same log, so a bound that must be the same on all of them is replicated as an entry. This
//! module does not know which entries are committed.

use crate::codec::{DecodeError, Input, put};
use std::collections::VecDeque;
use tidelog_types::limits::BATCH_BYTES_MAX;
use tidelog_types::memory::Prefetch;
use tidelog_types::{EntryMeta, Index, Offset, RecordKind, ReplicatedMs};

/// The most samples kept; beyond it, they are thinned out to half. At 8 KiB, they are most of the memory of a partition
/// that was once busy.
const SAMPLES_MAX: usize = 256;
/// The number of entries of a short log that get one sample each.
const EXACT: usize = 16;
/// The most samples saved. Every checkpoint contains those of all partitions, and checkpoints are written regularly.
const SAVED_MAX: usize = EXACT;
/// The least distance of further samples in bytes, unless they are `MS_MIN` apart in time.
const DISTANCE_MIN: u64 = 4 << 10;
const MS_MIN: u64 = 100;

#[derive(Clone, Copy, Debug)]
struct Sample {
    index: Index,
    /// The first offset of the entry.
    offset: Offset,
    timestamp: ReplicatedMs,
    /// Bytes of all entries before it.
    before: u64,
}

/// Samples along a log.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogSize {
    /// Ascending in every field.
    samples: VecDeque<Sample>,
    /// The last entry, its time, and the bytes up to its end.
    last: Index,
    newest: ReplicatedMs,
    end: u64,
    /// The byte count and the time at which the next sample is due. They are cached so that most entries touch no
    /// sample.
    due: (u64, ReplicatedMs),
    /// The last entry that is a client's.
    last_of_client: Index,
}

impl LogSize {
    /// Creates the samples of a log of which nothing is known at or below `base`.
    pub(crate) fn begin(base: Index, timestamp: ReplicatedMs) -> LogSize {
        LogSize { last: base, newest: timestamp, ..LogSize::default() }
    }

    /// Appends the encoding, with the samples thinned out evenly.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let saved = self.thinned(SAVED_MAX);
        let count = saved.clone().count() as u64;
        for number in [self.last.0, self.newest.0, self.end, self.last_of_client.0, count] {
            put(out, number);
        }
        for sample in saved {
            [sample.index.0, sample.timestamp.0, sample.before, sample.offset.0]
                .iter()
                .for_each(|number| put(out, *number));
        }
    }

    /// Returns at most `most` samples, with the first and the last one. A gap is measured as its share of the log's bytes
    /// plus its share of the log's time, so neither a burst nor a long trickle loses all its samples. Only narrow gaps
    /// are merged, so repeated thinning does not widen a wide one.
    fn thinned(&self, most: usize) -> impl Iterator<Item = &Sample> + Clone {
        let mut gap_max = (self.samples.len() > most).then_some(2.0 / most as f64);
        while self.spaced(gap_max).count() > most {
            gap_max = gap_max.map(|gap| gap * 1.25);
        }
        self.spaced(gap_max)
    }

    /// Returns the samples without which a gap would exceed `gap_max`, or all of them.
    fn spaced(&self, gap_max: Option<f64>) -> impl Iterator<Item = &Sample> + Clone {
        let between = |from: &Sample, to: &Sample| {
            ((to.before - from.before) as f64, to.timestamp.0.saturating_sub(from.timestamp.0) as f64)
        };
        let ends = self.samples.front().zip(self.samples.back());
        let (all_bytes, all_ms) = ends.map_or((0.0, 0.0), |(first, last)| between(first, last));
        let mut previous = None;
        let with_next = self.samples.iter().zip(self.samples.iter().skip(1).map(Some).chain([None]));
        with_next.filter_map(move |(sample, next)| {
            let is_needless = gap_max.zip(previous.zip(next)).is_some_and(|(gap_max, (previous, next))| {
                let (bytes, ms) = between(previous, next);
                bytes / all_bytes.max(1.0) + ms / all_ms.max(1.0) <= gap_max
            });
            (!is_needless).then(|| *previous.insert(sample))
        })
    }

    pub(crate) fn decode(input: &mut Input<'_>) -> Result<LogSize, DecodeError> {
        let mut log_size = LogSize {
            last: Index(input.number()?),
            newest: ReplicatedMs(input.number()?),
            end: input.number()?,
            due: (0, ReplicatedMs(0)),
            last_of_client: Index(input.number()?),
            samples: VecDeque::new(),
        };
        for _ in 0..input.count(32)? {
            let (index, timestamp) = (Index(input.number()?), ReplicatedMs(input.number()?));
            let sample =
                Sample { index, timestamp, before: input.number()?, offset: Offset(input.number()?) };
            let follows =
                log_size.samples.back().is_none_or(|b| b.index < index && b.before <= sample.before);
            if !follows || sample.before > log_size.end || index > log_size.last {
                return Err(DecodeError::Contradiction("samples"));
            }
            log_size.samples.push_back(sample);
        }
        log_size.note_due();
        Ok(log_size)
    }

    /// Accounts for an appended entry.
    #[inline]
    pub(crate) fn push(&mut self, entry: &EntryMeta) {
        if self.end >= self.due.0 || entry.timestamp >= self.due.1 {
            self.sample(entry);
        }
        self.last = entry.position.index;
        self.newest = self.newest.max(entry.timestamp);
        self.end += u64::from(entry.record_bytes);
        if matches!(
            entry.kind,
            RecordKind::Data | RecordKind::SessionOpen | RecordKind::TakeOver | RecordKind::Cursor
        ) {
            self.last_of_client = entry.position.index;
        }
    }

    #[inline(never)]
    fn sample(&mut self, entry: &EntryMeta) {
        let (index, offset, timestamp) = (entry.position.index, entry.offset, entry.timestamp);
        // The first entries of a created partition have no time. They count as no older than the first that has one.
        if self.last_of_client == Index::ZERO {
            let timeless = self.samples.iter_mut().take_while(|sample| sample.timestamp.0 == 0);
            timeless.for_each(|sample| sample.timestamp = timestamp);
        }
        self.samples.push_back(Sample { index, offset, timestamp, before: self.end });
        if self.samples.len() > SAMPLES_MAX {
            self.samples = self.thinned(SAMPLES_MAX / 2).copied().collect();
        }
        self.note_due();
    }

    /// Computes when the next sample is due, so that samples divide the held bytes or the time evenly.
    fn note_due(&mut self) {
        const PARTS: u64 = SAMPLES_MAX as u64 / 2;
        self.due = match (self.samples.front(), self.samples.back()) {
            (Some(first), Some(last)) if self.samples.len() >= EXACT => {
                let bytes = ((last.before - first.before) / PARTS).max(DISTANCE_MIN);
                let ms = (last.timestamp.0.saturating_sub(first.timestamp.0) / PARTS).max(MS_MIN);
                (last.before + bytes, ReplicatedMs(last.timestamp.0.saturating_add(ms)))
            }
            _ => (0, ReplicatedMs(0)),
        };
    }

    /// Removes everything above `keep`. No truncated byte stays counted, but kept entries from the last kept sample on
    /// may count for less than they are.
    pub(crate) fn truncate(&mut self, keep: Index) {
        while let Some(sample) = self.samples.pop_back_if(|sample| sample.index > keep) {
            (self.last, self.end) = (sample.index.prev(), sample.before);
        }
        let truncated_max = self.last.0.saturating_sub(keep.0).saturating_mul(BATCH_BYTES_MAX as u64);
        self.end =
            self.end.saturating_sub(truncated_max).max(self.samples.back().map_or(0, |last| last.before));
        self.note_due();
        self.last = self.last.min(keep);
        self.last_of_client = self.last_of_client.min(keep);
    }

    /// Drops the samples before `first`, the new start of the log, except the one that covers it.
    pub(crate) fn begin_at(&mut self, first: Index) {
        while self.samples.get(1).is_some_and(|second| second.index <= first) {
            self.samples.pop_front();
        }
        self.note_due();
    }

    /// Whether a client's entry lies at or above `first`.
    pub(crate) fn has_clients_from(&self, first: Index) -> bool {
        self.last_of_client >= first && self.last_of_client > Index::ZERO
    }

    /// Bytes from `first` to the end, or a little more.
    pub(crate) fn bytes_from(&self, first: Index) -> u64 {
        if first > self.last {
            return 0;
        }
        self.end - self.sample_at(first).map_or(self.end, |sample| sample.before)
    }

    /// Milliseconds from the entry `first` to the last one, or a little more.
    pub(crate) fn ms_from(&self, first: Index) -> u64 {
        let sample = self.sample_at(first).filter(|_| first <= self.last);
        sample.map_or(0, |sample| self.newest.0.saturating_sub(sample.timestamp.0))
    }

    /// The newest sample at or before an entry. If all samples are later, the oldest one.
    fn sample_at(&self, index: Index) -> Option<&Sample> {
        self.samples.get(self.samples.partition_point(|sample| sample.index <= index).saturating_sub(1))
    }

    /// Returns the last sampled entry at or before `index`, with its first offset.
    pub(crate) fn sampled_up_to(&self, index: Index) -> Option<(Index, Offset)> {
        self.sample_at(index)
            .filter(|sample| sample.index <= index)
            .map(|sample| (sample.index, sample.offset))
    }

    /// Returns the last sampled entry that begins at or below `offset`.
    pub(crate) fn sampled_below(&self, offset: Offset) -> Option<Index> {
        let at = self.samples.partition_point(|sample| sample.offset <= offset).checked_sub(1)?;
        self.samples.get(at).map(|sample| sample.index)
    }

    /// Returns the lowest known index from which the log is at most `bytes` long, or the index after the end.
    pub(crate) fn first_within_bytes(&self, bytes: u64) -> Index {
        let at = self.samples.partition_point(|sample| self.end - sample.before > bytes);
        self.samples.get(at).map_or(self.last.next(), |sample| sample.index)
    }

    /// Returns the highest known index below which every entry begins more than `bytes` before the log's end.
    pub(crate) fn first_after_excess(&self, bytes: u64) -> Index {
        self.after_last_sample(|sample| self.end - sample.before > bytes)
    }

    /// The highest index known below which everything was written at or before `time`.
    pub(crate) fn first_after(&self, time: ReplicatedMs) -> Index {
        if self.newest <= time {
            return self.last.next();
        }
        self.after_last_sample(|sample| sample.timestamp <= time)
    }

    /// Returns the index after the last sample for which `is_old` holds, or zero if there is none.
    fn after_last_sample(&self, is_old: impl FnMut(&Sample) -> bool) -> Index {
        let last = self.samples.partition_point(is_old).checked_sub(1);
        last.and_then(|at| self.samples.get(at)).map_or(Index::ZERO, |sample| sample.index.next())
    }

    /// Prefetches the memory that the next entry touches.
    pub(crate) fn prefetch<P: Prefetch>(&self) {
        P::ends(&self.samples);
    }

    /// Frees unused memory.
    pub(crate) fn shrink(&mut self) {
        self.samples.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64, bytes: u32, ms: u64) -> EntryMeta {
        EntryMeta { timestamp: ReplicatedMs(ms), record_bytes: bytes, ..crate::fixtures::entry(index, 1, 1) }
    }

    fn log_size(entries: u64, bytes: u32) -> LogSize {
        let mut log_size = LogSize::default();
        (1..=entries).for_each(|i| log_size.push(&entry(i, bytes, 10 * i)));
        log_size
    }

    /// Bytes of an entry that gets a sample of its own while there are few.
    const LARGE: u32 = DISTANCE_MIN as u32;

    #[test]
    fn the_time_from_an_entry_to_the_last_one_is_known() {
        let mut size = LogSize::default();
        (1..=10).for_each(|index| size.push(&entry(index, 100, 1000 * index)));
        assert_eq!([1, 7, 10, 11].map(|first| size.ms_from(Index(first))), [9000, 3000, 0, 0]);
    }

    #[test]
    fn a_short_log_is_known_exactly() {
        let log_size = log_size(10, 100);
        assert_eq!(log_size.bytes_from(Index(1)), 1000);
        assert_eq!(log_size.bytes_from(Index(8)), 300);
        assert_eq!(log_size.bytes_from(Index(11)), 0);
        assert_eq!(log_size.first_within_bytes(300), Index(8));
        assert_eq!(log_size.first_within_bytes(299), Index(9));
        assert_eq!(log_size.first_within_bytes(0), Index(11));
        assert_eq!(log_size.first_after(ReplicatedMs(49)), Index(5));
        assert_eq!(log_size.first_after(ReplicatedMs(5)), Index::ZERO);
        assert_eq!(log_size.first_after(ReplicatedMs(100)), Index(11), "all of it is that old");
    }

    #[test]
    fn small_entries_share_a_sample_unless_they_are_hours_apart() {
        let mut log_size = LogSize::default();
        (1..=1000).for_each(|i| log_size.push(&entry(i, 100, i / 100)));
        assert!(log_size.samples.len() <= EXACT + 1000 * 100 / DISTANCE_MIN as usize + 1);
        for first in [1, 2, 500, 999, 1000] {
            let (found, exact) = (log_size.bytes_from(Index(first)), (1001 - first) * 100);
            assert!((exact..=exact + DISTANCE_MIN + 100).contains(&found), "{first}: {found}, {exact}");
        }
        const HOUR: u64 = 3_600_000;
        let mut log_size = LogSize::default();
        (1..=100).for_each(|i| log_size.push(&entry(i, 100, HOUR * i)));
        assert_eq!(log_size.first_after(ReplicatedMs(HOUR * 76)), Index(77));
        // With more entries than samples, the answer is off by a fraction of the time span.
        (101..=10_000).for_each(|i| log_size.push(&entry(i, 100, HOUR * i)));
        assert!(log_size.samples.len() <= SAMPLES_MAX);
        for old in [1000, 5000, 9900] {
            let first = log_size.first_after(ReplicatedMs(HOUR * old)).0;
            assert!((old - 10_000 * 4 / SAMPLES_MAX as u64..=old + 1).contains(&first), "{old}: {first}");
        }
    }

    #[test]
    fn what_is_saved_is_short_and_knows_the_log_more_roughly() {
        for entries in [0, 1, 16, 17, 100, 1_000_000] {
            let log_size = log_size(entries, 100);
            let mut bytes = Vec::new();
            log_size.encode(&mut bytes);
            assert!(bytes.len() <= 8 * (5 + 4 * SAVED_MAX));
            let mut again = LogSize::decode(&mut Input::new(&bytes)).unwrap();
            assert_eq!(again.samples.front().map(|s| s.index), log_size.samples.front().map(|s| s.index));
            let distance = entries * 100 / (SAVED_MAX as u64 / 2) + DISTANCE_MIN;
            for first in [1, entries / 3, entries].into_iter().filter(|first| *first > 0) {
                let (found, exact) = (again.bytes_from(Index(first)), (entries + 1 - first) * 100);
                assert!(
                    (exact..=exact + distance).contains(&found),
                    "{first} of {entries}: {found}, {exact}"
                );
            }
            again.push(&entry(entries + 1, 100, 10 * entries + 10));
            assert_eq!(again.bytes_from(Index(1)), 100 * (entries + 1));
        }
    }

    #[test]
    fn a_long_log_is_known_to_a_sample_and_errs_to_the_longer() {
        let log_size = log_size(1_000_000, 100);
        assert!(log_size.samples.len() <= SAMPLES_MAX);
        let distance = 1_000_000 * 100 / (SAMPLES_MAX as u64 / 4);
        for first in [1, 77, 5_000, 400_001, 999_999] {
            let (found, exact) = (log_size.bytes_from(Index(first)), (1_000_001 - first) * 100);
            assert!((exact..=exact + distance).contains(&found), "{first}: {found}, {exact}");
        }
        let first = log_size.first_within_bytes(50_000_000);
        assert!((500_001..=500_001 + distance / 100).contains(&first.0), "{first}");
        let first = log_size.first_after(ReplicatedMs(4_000_000));
        assert!((400_000 - distance / 100..=400_001).contains(&first.0), "{first}");
    }

    /// Seed 411722046: the log was within its limit, but the sample that covered its start was not.
    #[test]
    fn retention_by_size_never_passes_an_entry_that_is_within_the_limit() {
        let mut log_size = log_size(10_000, 100);
        assert_eq!(log_size.first_after_excess(1_000_000), Index::ZERO);
        log_size.begin_at(Index(5001));
        for kept in (1..=5000).step_by(7) {
            let (first, exact) = (log_size.first_after_excess(100 * kept).0, 10_001 - kept);
            assert!((exact - 10_000 / 64..=exact).contains(&first), "{first}, {exact}");
        }
    }

    #[test]
    fn truncated_bytes_do_not_count_towards_the_limit() {
        for keep in 1..1000 {
            let mut log_size = log_size(1000, 100);
            log_size.truncate(Index(keep));
            let found = log_size.bytes_from(Index(1));
            assert!(found <= 100 * keep && found + DISTANCE_MIN + 100 >= 100 * keep, "{keep}: {found}");
        }
    }

    /// Dropping every second sample left none in the burst, so retention could only remove all of it or nothing.
    #[test]
    fn a_burst_keeps_its_samples_through_a_long_trickle_and_restarts() {
        let mut log_size = LogSize::default();
        (1..=10_000).for_each(|i| log_size.push(&entry(i, 100_000, i)));
        for i in 10_001..=100_000 {
            log_size.push(&entry(i, 100, 10_000 * (i - 9_999)));
            if i % 3000 == 0 {
                let mut bytes = Vec::new();
                log_size.encode(&mut bytes);
                log_size = LogSize::decode(&mut Input::new(&bytes)).unwrap();
            }
        }
        for exact in (2000..10_000_u64).step_by(100) {
            let first = log_size.first_after_excess((10_001 - exact) * 100_000 + 90_000 * 100).0;
            assert!((exact.saturating_sub(10_000 / 3)..=exact).contains(&first), "{first}, {exact}");
        }
    }

    #[test]
    fn cuts_and_a_later_start_are_followed() {
        let mut log_size = log_size(100, LARGE);
        log_size.truncate(Index(50));
        assert_eq!(
            (log_size.bytes_from(Index(41)), log_size.first_after(ReplicatedMs(9999))),
            (10 * DISTANCE_MIN, Index(51))
        );
        log_size.push(&entry(51, 200, 2000));
        assert_eq!(log_size.bytes_from(Index(51)), 200);
        log_size.begin_at(Index(40));
        assert_eq!(log_size.samples.front().map(|s| s.index), Some(Index(40)));
        assert_eq!(log_size.bytes_from(Index(1)), 11 * DISTANCE_MIN + 200, "no more is known");
        assert!(log_size.has_clients_from(Index(51)) && !log_size.has_clients_from(Index(52)));
    }
}
