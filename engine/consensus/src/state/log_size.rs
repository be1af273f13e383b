//! The age and the size of a log: samples of (index, offset, time, bytes) along it.
//!
//! Retention by age and size, and the limits on how much a follower may hold back, need the index from which the log
//! has a given size or age. Exact answers would take memory for each entry. This module keeps at most [`SAMPLES_MAX`]
//! samples, spaced evenly by bytes and by time but no closer than [`DISTANCE_MIN`]. An answer is off by at most one
//! spacing. The answers for retention err towards older entries, so it never removes too much. Two replicas may have
//! different samples of the same log, so a bound that must be the same on all of them is replicated as an entry. This
//! module does not know which entries are committed.
//!
//! *Bytes* are those of all entries. *Data* are the bytes of the entries with records: only they count for retention
//! and quotas.

use crate::codec::{DecodeError, NumberReader, put};
use std::collections::VecDeque;
use tidelog_types::limits::BATCH_BYTES_MAX;
use tidelog_types::memory::{LazyBox, Prefetch};
use tidelog_types::{Control, EntryMeta, Index, Offset, RecordKind, ReplicatedMs};

/// The most samples kept; beyond it, they are thinned out to half. At 12 KiB, they are most of the memory of a partition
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
struct SizeSample {
    index: Index,
    /// The first offset of the entry.
    offset: Offset,
    timestamp: ReplicatedMs,
    /// Bytes of all entries before it.
    before: u64,
    /// The data among them.
    data_before: u64,
    /// No entry before it is younger than this. On a quiet log, that is long before its own time.
    previous_time: ReplicatedMs,
}

impl SizeSample {
    /// The bytes, the data and the milliseconds up to a later sample.
    fn distance_to(&self, to: &SizeSample) -> [u64; 3] {
        [
            to.before - self.before,
            to.data_before - self.data_before,
            to.timestamp.0.saturating_sub(self.timestamp.0),
        ]
    }
}

/// Samples along a log.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogSize {
    /// Ascending in every field. Most entries do not touch them.
    samples: LazyBox<VecDeque<SizeSample>>,
    /// The last entry, its time, and the bytes and the data up to its end.
    last: Index,
    newest: ReplicatedMs,
    end: u64,
    data: u64,
    /// The byte count and the time at which the next sample is due. They are cached so that most entries touch no
    /// sample.
    due: (u64, ReplicatedMs),
    /// The last entry with records, and the last one without that is a client's. After a truncation they are upper bounds.
    last_data: Index,
    last_of_client: Index,
    /// The entry that the last log start names. Samples are spaced for the log from there on. No answer relies on it.
    start: Index,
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
        for number in [
            self.last.0,
            self.newest.0,
            self.end,
            self.last_of_client.0,
            self.data,
            self.last_data.0,
            self.start.0,
            count,
        ] {
            put(out, number);
        }
        for sample in saved {
            [
                sample.index.0,
                sample.timestamp.0,
                sample.before,
                sample.offset.0,
                sample.data_before,
                sample.previous_time.0,
            ]
            .iter()
            .for_each(|number| put(out, *number));
        }
    }

    /// Returns at most `most` samples, with the first and the last one. A gap is measured as its share of the log's bytes
    /// plus its share of the log's time, so neither a burst nor a long trickle loses all its samples. Only narrow gaps
    /// are merged, so repeated thinning does not widen a wide one.
    fn thinned(&self, most: usize) -> impl Iterator<Item = &SizeSample> + Clone {
        let mut gap_max = (self.samples.len() > most).then_some(2.0 / most as f64);
        while self.spaced(gap_max).count() > most {
            gap_max = gap_max.map(|gap| gap * 1.25);
        }
        self.spaced(gap_max)
    }

    /// Returns the samples without which a gap would exceed `gap_max`, or all of them.
    fn spaced(&self, gap_max: Option<f64>) -> impl Iterator<Item = &SizeSample> + Clone {
        let (whole, kept) = (self.extent(Index::ZERO), self.extent(self.start));
        let mut previous = None;
        let with_next = self.samples.iter().zip(self.samples.iter().skip(1).map(Some).chain([None]));
        with_next.filter_map(move |(sample, next)| {
            let is_needless = gap_max.zip(previous.zip(next)).is_some_and(|(gap_max, (previous, next))| {
                // Entries below the log start may be held for long, and must not take the samples of the others.
                let (all, weight) = if next.index > self.start { (kept, 1.0) } else { (whole, 0.5) };
                let gap = SizeSample::distance_to(previous, next);
                let [bytes, data, ms] = core::array::from_fn(|at| gap[at] as f64 / all[at].max(1) as f64);
                weight * (bytes.max(data) + ms) <= gap_max
            });
            (!is_needless).then(|| *previous.insert(sample))
        })
    }

    /// The distance between the outermost samples from the entry `first` on.
    fn extent(&self, first: Index) -> [u64; 3] {
        let search = || self.samples.get(self.samples.partition_point(|sample| sample.index < first));
        let first = self.samples.front().filter(|oldest| oldest.index >= first).or_else(search);
        first.zip(self.samples.back()).map_or([0; 3], |(first, last)| first.distance_to(last))
    }

    pub(crate) fn decode(input: &mut NumberReader<'_>) -> Result<LogSize, DecodeError> {
        let mut log_size = LogSize {
            last: Index(input.number()?),
            newest: ReplicatedMs(input.number()?),
            end: input.number()?,
            due: (0, ReplicatedMs(0)),
            last_of_client: Index(input.number()?),
            data: input.number()?,
            last_data: Index(input.number()?),
            start: Index(input.number()?),
            samples: LazyBox::default(),
        };
        for _ in 0..input.count(48)? {
            let [index, timestamp, before, offset, data_before, previous_time] = input.numbers()?;
            let (index, offset) = (Index(index), Offset(offset));
            let [timestamp, previous_time] = [timestamp, previous_time].map(ReplicatedMs);
            let sample = SizeSample { index, offset, timestamp, before, data_before, previous_time };
            let follows =
                |b: &SizeSample| b.index < index && b.before <= before && b.data_before <= data_before;
            let is_inside = before <= log_size.end && data_before <= log_size.data && index <= log_size.last;
            if !is_inside || !log_size.samples.back().is_none_or(follows) {
                return Err(DecodeError::Contradiction("samples"));
            }
            log_size.samples.push_back(sample);
        }
        log_size.note_due();
        Ok(log_size)
    }

    /// Accounts for an appended entry.
    #[inline(always)]
    pub(crate) fn push(&mut self, entry: &EntryMeta) {
        if self.end >= self.due.0 || entry.timestamp >= self.due.1 {
            self.sample(entry);
        }
        self.last = entry.position.index;
        self.newest = self.newest.max(entry.timestamp);
        self.end += u64::from(entry.record_bytes);
        if entry.kind == RecordKind::Data {
            self.data += u64::from(entry.record_bytes);
            self.last_data = entry.position.index;
        } else {
            self.push_control(entry);
        }
    }

    #[cold]
    fn push_control(&mut self, entry: &EntryMeta) {
        if let Control::LogStart { index, .. } = entry.control {
            self.start = index;
            self.note_due();
        } else if matches!(entry.kind, RecordKind::SessionOpen | RecordKind::TakeOver | RecordKind::Cursor) {
            self.last_of_client = entry.position.index;
        }
    }

    #[inline(never)]
    fn sample(&mut self, entry: &EntryMeta) {
        let (index, offset, timestamp) = (entry.position.index, entry.offset, entry.timestamp);
        // The first entries of a created partition have no time. They count as no older than the first that has one.
        if !self.has_clients_from(Index::ZERO) {
            let timeless = self.samples.iter_mut().take_while(|sample| sample.timestamp.0 == 0);
            timeless.for_each(|sample| sample.timestamp = timestamp);
        }
        // Entries that were skipped as unknown may be as young as this one.
        let previous_time = if self.last.next() == index { self.newest.min(timestamp) } else { timestamp };
        self.samples.push_back(SizeSample {
            index,
            offset,
            timestamp,
            before: self.end,
            data_before: self.data,
            previous_time,
        });
        if self.samples.len() > SAMPLES_MAX {
            *self.samples = self.thinned(SAMPLES_MAX / 2).copied().collect();
        }
        self.note_due();
    }

    /// Computes when the next sample is due, so that samples divide the kept data or the time evenly.
    fn note_due(&mut self) {
        const PARTS: u64 = SAMPLES_MAX as u64 / 2;
        self.due = match self.samples.back() {
            Some(last) if self.samples.len() >= EXACT => {
                let [_, data, ms] = self.extent(self.start);
                let (bytes, ms) = ((data / PARTS).max(DISTANCE_MIN), (ms / PARTS).max(MS_MIN));
                (last.before + bytes, ReplicatedMs(last.timestamp.0.saturating_add(ms)))
            }
            _ => (0, ReplicatedMs(0)),
        };
    }

    /// Removes everything above `keep`. No truncated byte stays counted, but kept entries from the last kept sample on
    /// may count for less than they are.
    pub(crate) fn truncate(&mut self, keep: Index) {
        while let Some(sample) = self.samples.pop_back_if(|sample| sample.index > keep) {
            (self.last, self.end, self.data) = (sample.index.prev(), sample.before, sample.data_before);
        }
        let truncated_max = self.last.0.saturating_sub(keep.0).saturating_mul(BATCH_BYTES_MAX as u64);
        let (bytes, data) = self.samples.back().map_or((0, 0), |last| (last.before, last.data_before));
        self.end = self.end.saturating_sub(truncated_max).max(bytes);
        self.data = self.data.saturating_sub(truncated_max).max(data);
        self.start = self.start.min(keep);
        self.note_due();
        self.last = self.last.min(keep);
        self.last_of_client = self.last_of_client.min(keep);
        self.last_data = self.last_data.min(keep);
    }

    /// Drops the samples before `first`, the new start of the log, except the one that covers it.
    pub(crate) fn begin_at(&mut self, first: Index) {
        while self.samples.get(1).is_some_and(|second| second.index <= first) {
            self.samples.pop_front();
        }
        self.note_due();
    }

    /// Whether a client's entry lies at or above `first`.
    #[inline]
    pub(crate) fn has_clients_from(&self, first: Index) -> bool {
        self.last_of_client.max(self.last_data) >= first.max(Index(1))
    }

    /// The number of entries from `first` on that follow the last record.
    #[inline]
    pub(crate) fn entries_after_data(&self, first: Index) -> u64 {
        self.last.0.saturating_sub(self.last_data.max(first.prev()).0)
    }

    /// The data from the record at `offset` on, or a little less. No earlier record is counted.
    pub(crate) fn data_at_least(&self, offset: Offset) -> u64 {
        let next = self.samples.get(self.samples.partition_point(|sample| sample.offset < offset));
        next.map_or(0, |sample| self.data - sample.data_before)
    }

    /// Estimates the data from the record at `offset` on, in a log that ends at `end`. The records between two samples
    /// count as equally large.
    pub(crate) fn data_about(&self, offset: Offset, end: Offset) -> u64 {
        let at = self.samples.partition_point(|sample| sample.offset < offset);
        let (to, data_to) =
            self.samples.get(at).map_or((end, self.data), |next| (next.offset, next.data_before));
        let records = |from: Offset| u128::from(to.0.saturating_sub(from.0));
        let part = at.checked_sub(1).and_then(|at| self.samples.get(at)).and_then(|before| {
            let all = u128::from(data_to - before.data_before);
            u64::try_from((all * records(offset)).checked_div(records(before.offset))?).ok()
        });
        self.data - data_to + part.unwrap_or(0)
    }

    /// A count that rises by the bytes of each entry, and falls with a truncation.
    #[inline]
    pub(crate) const fn appended_bytes(&self) -> u64 {
        self.end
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
    fn sample_at(&self, index: Index) -> Option<&SizeSample> {
        // Most questions are about the log's end, and each step of a search misses the cache.
        let search = || {
            self.samples.get(self.samples.partition_point(|sample| sample.index <= index).saturating_sub(1))
        };
        self.samples.back().filter(|newest| newest.index <= index).or_else(search)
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

    /// Returns the highest known index from which the log has at least `bytes` of data, or zero.
    pub(crate) fn first_after_excess(&self, bytes: u64) -> Index {
        let old = self.samples.partition_point(|sample| self.data - sample.data_before >= bytes);
        old.checked_sub(1).map_or(Index::ZERO, |last| self.samples[last].index)
    }

    /// The highest index known below which everything was written at or before `time`.
    pub(crate) fn first_after(&self, time: ReplicatedMs) -> Index {
        if self.newest <= time {
            return self.last.next();
        }
        let old = self.samples.partition_point(|sample| sample.timestamp <= time);
        match self.samples.get(old) {
            Some(young) if old > 0 && young.previous_time <= time => young.index,
            _ => old.checked_sub(1).map_or(Index::ZERO, |last| self.samples[last].index.next()),
        }
    }

    /// Prefetches the head of the samples.
    pub(crate) fn prefetch<P: Prefetch>(&self) {
        P::part(&*self.samples);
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
        assert_eq!([10, 11].map(|first| log_size.bytes_from(Index(first))), [100, 0]);
        assert_eq!(log_size.appended_bytes(), 1000);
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
            assert!(bytes.len() <= 8 * (8 + 6 * SAVED_MAX));
            let mut again = LogSize::decode(&mut NumberReader::new(&bytes)).unwrap();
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
        assert_eq!(log_size.first_after_excess(1_000_000), Index(1));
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
                log_size = restarted(&log_size);
            }
        }
        for exact in (2000..10_000_u64).step_by(100) {
            let first = log_size.first_after_excess((10_001 - exact) * 100_000 + 90_000 * 100).0;
            assert!((exact.saturating_sub(10_000 / 3)..=exact).contains(&first), "{first}, {exact}");
        }
    }

    fn restarted(log_size: &LogSize) -> LogSize {
        let mut bytes = Vec::new();
        log_size.encode(&mut bytes);
        LogSize::decode(&mut NumberReader::new(&bytes)).unwrap()
    }

    #[test]
    fn a_burst_is_old_in_time_although_a_young_record_follows() {
        for (young, first) in [(41, 41), (42, 17)] {
            let mut log_size = LogSize::default();
            (1..=40).for_each(|i| log_size.push(&entry(i, 128, 1000)));
            log_size.push(&entry(young, 128, 18_000));
            assert_eq!(log_size.first_after(ReplicatedMs(999)), Index::ZERO);
            assert_eq!(
                log_size.first_after(ReplicatedMs(1000)),
                Index(first),
                "an unknown entry may be young"
            );
            assert_eq!(restarted(&log_size).first_after(ReplicatedMs(1000)), Index(first));
        }
    }

    #[test]
    fn entries_that_are_held_below_the_log_start_do_not_delay_retention() {
        let mut log_size = log_size(100_000, 100);
        log_size.push(&crate::fixtures::with(
            crate::fixtures::log_start(100_001),
            entry(100_001, 128, 1_000_000),
        ));
        (100_002..=102_000).for_each(|i| log_size.push(&entry(i, 100, 10 * i)));
        for old in (100_100..102_000).step_by(100) {
            assert!((old - 60..=old + 1).contains(&log_size.first_after(ReplicatedMs(10 * old)).0), "{old}");
        }
    }

    #[test]
    fn trimmed_records_are_never_counted_however_few_samples_are_left() {
        let log_size = restarted(&log_size(9600, 16 << 10));
        for kept in (0..=9600).step_by(64) {
            let (start, exact) = (Offset(9600 - kept), kept << 14);
            assert!((exact.saturating_sub(1200 << 14)..=exact).contains(&log_size.data_at_least(start)));
            assert_eq!(log_size.data_about(start, Offset(9600)), exact);
        }
    }

    #[test]
    fn the_pieces_of_a_restored_snapshot_push_no_record_out() {
        let mut log_size = log_size(20, 100_000);
        (21..1000)
            .for_each(|i| log_size.push(&EntryMeta { kind: RecordKind::Import, ..entry(i, 1 << 20, 200) }));
        assert_eq!(log_size.first_after_excess(2_000_000), Index(1));
        assert_eq!(log_size.first_after_excess(1_000_000), Index(11));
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
