//! The age and size of a log, estimated from samples of (index, offset, time, bytes) along it.
//!
//! Retention by age and size, and the limits on how much of the log a lagging follower may pin, need the index from
//! which the log has a given size or age. Exact results would take memory for each entry, so this module retains at
//! most [`SAMPLES_MAX`] samples, spaced evenly by bytes and by time but no closer than [`SPACING_BYTES_MIN`]. A result
//! is off by at most one spacing. The results for retention err towards older entries, so that retention never removes
//! too much. Two replicas may have different samples of the same log, so a bound that must be the same on all replicas
//! is replicated as an entry. This module does not know which entries are committed.
//!
//! *Bytes* counts all entries. *Data bytes* counts only the entries with records, and only these count for retention
//! and quotas.

use crate::codec::{DecodeError, NumberReader, put_u64};
use std::collections::VecDeque;
use tidelog_types::limits::BATCH_BYTES_MAX;
use tidelog_types::memory::LazyBox;
use tidelog_types::{Control, EntryMeta, Index, Offset, RecordKind, ReplicatedMs};

/// The maximum number of samples; beyond it, they are thinned out to half. At 12 KiB, they make up most of the memory
/// of a partition that was once busy.
const SAMPLES_MAX: usize = 256;
/// The number of entries of a short log that get one sample each.
const EXACT_ENTRIES: usize = 16;
/// The maximum number of samples in a checkpoint. It is small, because checkpoints are written regularly and contain
/// the samples of all partitions.
const SAVED_SAMPLES_MAX: usize = EXACT_ENTRIES;
/// The minimum distance in bytes between later samples, unless they are `SPACING_MS_MIN` apart in time.
const SPACING_BYTES_MIN: u64 = 4 << 10;
const SPACING_MS_MIN: u64 = 100;

#[derive(Clone, Copy, Debug)]
struct SizeSample {
    index: Index,
    /// The first offset of the entry.
    offset: Offset,
    timestamp: ReplicatedMs,
    /// The bytes of all earlier entries.
    bytes_before: u64,
    /// The data bytes of all earlier entries.
    data_bytes_before: u64,
    /// An upper bound on the timestamps of all earlier entries. In a log with few writes, it is long before this
    /// entry's own timestamp.
    previous_time: ReplicatedMs,
}

impl SizeSample {
    /// The bytes, the data bytes and the milliseconds from this sample to a later one.
    fn distance_to(&self, later: &SizeSample) -> [u64; 3] {
        [
            later.bytes_before - self.bytes_before,
            later.data_bytes_before - self.data_bytes_before,
            later.timestamp.0.saturating_sub(self.timestamp.0),
        ]
    }
}

/// The size and age samples of one log.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogSize {
    /// Ascending in every field. Most appends do not touch the samples.
    samples: LazyBox<VecDeque<SizeSample>>,
    /// The last entry.
    last: Index,
    newest_timestamp: ReplicatedMs,
    /// The bytes up to the end of the last entry.
    total_bytes: u64,
    /// The data bytes up to the end of the last entry.
    total_data_bytes: u64,
    /// The byte count and the time at which the next sample is due. They are cached so that most appends touch no
    /// sample.
    next_sample_due: (u64, ReplicatedMs),
    /// The last entry with records. After a truncation, it is an upper bound.
    last_data: Index,
    /// The last entry without records that a client requested: a session, a writer acquisition or a cursor. After a
    /// truncation, it is an upper bound.
    last_client_control: Index,
    /// The entry at which the log begins after the last trim. Samples are spaced for the log from there on, but no
    /// result relies on this field.
    log_start: Index,
}

impl LogSize {
    /// Creates the samples of a log about which nothing is known at or below `snapshot_point`.
    pub(crate) fn starting_after(snapshot_point: Index, timestamp: ReplicatedMs) -> LogSize {
        LogSize { last: snapshot_point, newest_timestamp: timestamp, ..LogSize::default() }
    }

    /// Appends the encoding, with the samples thinned out evenly.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let saved_samples = self.thinned(SAVED_SAMPLES_MAX);
        let count = saved_samples.clone().count() as u64;
        for number in [
            self.last.0,
            self.newest_timestamp.0,
            self.total_bytes,
            self.last_client_control.0,
            self.total_data_bytes,
            self.last_data.0,
            self.log_start.0,
            count,
        ] {
            put_u64(out, number);
        }
        for sample in saved_samples {
            [
                sample.index.0,
                sample.timestamp.0,
                sample.bytes_before,
                sample.offset.0,
                sample.data_bytes_before,
                sample.previous_time.0,
            ]
            .iter()
            .for_each(|number| put_u64(out, *number));
        }
    }

    /// Returns at most `count_max` samples, including the first and the last. A gap is measured as its share of the
    /// log's bytes plus its share of the log's time, so that neither a burst nor a long period of slow writes loses all
    /// its samples. Only narrow gaps are merged, so repeated thinning does not widen a wide gap.
    fn thinned(&self, count_max: usize) -> impl Iterator<Item = &SizeSample> + Clone {
        // The shares of all gaps add up to about 2. Start with an even split, and widen it until few enough samples
        // remain.
        let mut gap_max = (self.samples.len() > count_max).then_some(2.0 / count_max as f64);
        while self.spaced(gap_max).count() > count_max {
            gap_max = gap_max.map(|gap| gap * 1.25);
        }
        self.spaced(gap_max)
    }

    /// Returns the samples without which a gap would exceed `gap_max`, or all samples if that is `None`.
    fn spaced(&self, gap_max: Option<f64>) -> impl Iterator<Item = &SizeSample> + Clone {
        let full_extent = self.extent(Index::ZERO);
        let retained_extent = self.extent(self.log_start);
        let mut previous = None;
        let with_next = self.samples.iter().zip(self.samples.iter().skip(1).map(Some).chain([None]));
        with_next.filter_map(move |(sample, next)| {
            let is_redundant = gap_max.zip(previous.zip(next)).is_some_and(|(gap_max, (previous, next))| {
                // Entries below the log start may stay on disk for a long time, and must not use up the samples of the
                // later entries.
                let (extent, weight) =
                    if next.index > self.log_start { (retained_extent, 1.0) } else { (full_extent, 0.5) };
                let gap = SizeSample::distance_to(previous, next);
                let [bytes_share, data_share, time_share] =
                    core::array::from_fn(|i| gap[i] as f64 / extent[i].max(1) as f64);
                weight * (bytes_share.max(data_share) + time_share) <= gap_max
            });
            (!is_redundant).then(|| *previous.insert(sample))
        })
    }

    /// The bytes, the data bytes and the milliseconds between the first and the last sample from the entry `first` on.
    fn extent(&self, first: Index) -> [u64; 3] {
        let search = || self.samples.get(self.samples.partition_point(|sample| sample.index < first));
        let first = self.samples.front().filter(|oldest| oldest.index >= first).or_else(search);
        first.zip(self.samples.back()).map_or([0; 3], |(first, last)| first.distance_to(last))
    }

    pub(crate) fn decode(input: &mut NumberReader<'_>) -> Result<LogSize, DecodeError> {
        let mut log_size = LogSize {
            last: Index(input.number()?),
            newest_timestamp: ReplicatedMs(input.number()?),
            total_bytes: input.number()?,
            next_sample_due: (0, ReplicatedMs(0)),
            last_client_control: Index(input.number()?),
            total_data_bytes: input.number()?,
            last_data: Index(input.number()?),
            log_start: Index(input.number()?),
            samples: LazyBox::default(),
        };
        const SAMPLE_BYTES: usize = 48;
        for _ in 0..input.count(SAMPLE_BYTES)? {
            let [index, timestamp, bytes_before, offset, data_bytes_before, previous_time] =
                input.numbers()?;
            let index = Index(index);
            let offset = Offset(offset);
            let [timestamp, previous_time] = [timestamp, previous_time].map(ReplicatedMs);
            let sample =
                SizeSample { index, offset, timestamp, bytes_before, data_bytes_before, previous_time };
            let is_after = |previous: &SizeSample| {
                previous.index < index
                    && previous.bytes_before <= bytes_before
                    && previous.data_bytes_before <= data_bytes_before
            };
            let is_in_bounds = bytes_before <= log_size.total_bytes
                && data_bytes_before <= log_size.total_data_bytes
                && index <= log_size.last;
            if !is_in_bounds || !log_size.samples.back().is_none_or(is_after) {
                return Err(DecodeError::Contradiction("samples"));
            }
            log_size.samples.push_back(sample);
        }
        log_size.schedule_next_sample();
        Ok(log_size)
    }

    /// Accounts for an appended entry.
    #[inline]
    pub(crate) fn push(&mut self, entry: &EntryMeta) {
        if self.total_bytes >= self.next_sample_due.0 || entry.timestamp >= self.next_sample_due.1 {
            self.add_sample(entry);
        }
        self.last = entry.position.index;
        self.newest_timestamp = self.newest_timestamp.max(entry.timestamp);
        self.total_bytes += u64::from(entry.record_bytes);
        if entry.kind == RecordKind::Data {
            self.total_data_bytes += u64::from(entry.record_bytes);
            self.last_data = entry.position.index;
        } else {
            self.push_control(entry);
        }
    }

    fn push_control(&mut self, entry: &EntryMeta) {
        if let Control::LogStart { index, .. } = entry.control {
            self.log_start = index;
            self.schedule_next_sample();
        } else if matches!(
            entry.kind,
            RecordKind::SessionOpen | RecordKind::AcquireWriter | RecordKind::Cursor
        ) {
            self.last_client_control = entry.position.index;
        }
    }

    fn add_sample(&mut self, entry: &EntryMeta) {
        let index = entry.position.index;
        let offset = entry.offset;
        let timestamp = entry.timestamp;
        // The first entries of a newly created partition have no timestamp. They take the first timestamp that
        // follows, because retention would otherwise consider them decades old.
        if !self.has_client_entries_from(Index::ZERO) {
            let without_timestamp = self.samples.iter_mut().take_while(|sample| sample.timestamp.0 == 0);
            without_timestamp.for_each(|sample| sample.timestamp = timestamp);
        }
        // Entries that were corrupt before they were read are not accounted for, and may be as young as this entry.
        let previous_time =
            if self.last.next() == index { self.newest_timestamp.min(timestamp) } else { timestamp };
        self.samples.push_back(SizeSample {
            index,
            offset,
            timestamp,
            bytes_before: self.total_bytes,
            data_bytes_before: self.total_data_bytes,
            previous_time,
        });
        if self.samples.len() > SAMPLES_MAX {
            *self.samples = self.thinned(SAMPLES_MAX / 2).copied().collect();
        }
        self.schedule_next_sample();
    }

    /// Computes when the next sample is due, so that the samples divide the retained data or the time evenly.
    fn schedule_next_sample(&mut self) {
        const INTERVAL_COUNT: u64 = SAMPLES_MAX as u64 / 2;
        self.next_sample_due = match self.samples.back() {
            Some(last) if self.samples.len() >= EXACT_ENTRIES => {
                let [_, data_bytes, ms] = self.extent(self.log_start);
                let bytes = (data_bytes / INTERVAL_COUNT).max(SPACING_BYTES_MIN);
                let ms = (ms / INTERVAL_COUNT).max(SPACING_MS_MIN);
                (last.bytes_before + bytes, ReplicatedMs(last.timestamp.0.saturating_add(ms)))
            }
            _ => (0, ReplicatedMs(0)),
        };
    }

    /// Removes everything above `keep`. No truncated byte stays counted, but the remaining entries from the last
    /// remaining sample on may be undercounted.
    pub(crate) fn truncate(&mut self, keep: Index) {
        while let Some(sample) = self.samples.pop_back_if(|sample| sample.index > keep) {
            (self.last, self.total_bytes, self.total_data_bytes) =
                (sample.index.prev(), sample.bytes_before, sample.data_bytes_before);
        }
        let truncated_bytes_max = self.last.0.saturating_sub(keep.0).saturating_mul(BATCH_BYTES_MAX as u64);
        let (sampled_bytes, sampled_data_bytes) =
            self.samples.back().map_or((0, 0), |last| (last.bytes_before, last.data_bytes_before));
        self.total_bytes = self.total_bytes.saturating_sub(truncated_bytes_max).max(sampled_bytes);
        self.total_data_bytes =
            self.total_data_bytes.saturating_sub(truncated_bytes_max).max(sampled_data_bytes);
        self.log_start = self.log_start.min(keep);
        self.schedule_next_sample();
        self.last = self.last.min(keep);
        self.last_client_control = self.last_client_control.min(keep);
        self.last_data = self.last_data.min(keep);
    }

    /// Drops the samples before `first`, the new start of the log, except the one that covers it.
    pub(crate) fn drop_below(&mut self, first: Index) {
        while self.samples.get(1).is_some_and(|second| second.index <= first) {
            self.samples.pop_front();
        }
        self.schedule_next_sample();
    }

    /// Whether the log has a client entry at or after `first`.
    #[inline]
    pub(crate) fn has_client_entries_from(&self, first: Index) -> bool {
        self.last_client_control.max(self.last_data) >= first.max(Index(1))
    }

    /// The number of entries from `first` on that follow the last record.
    #[inline]
    pub(crate) fn entries_after_data(&self, first: Index) -> u64 {
        self.last.0.saturating_sub(self.last_data.max(first.prev()).0)
    }

    /// A lower bound on the data bytes from the record at `offset` on. No earlier record is counted.
    pub(crate) fn data_bytes_at_least(&self, offset: Offset) -> u64 {
        let next = self.samples.get(self.samples.partition_point(|sample| sample.offset < offset));
        next.map_or(0, |sample| self.total_data_bytes - sample.data_bytes_before)
    }

    /// Estimates the data bytes from the record at `offset` on, in a log that ends at `end`. The records between two
    /// samples are assumed to be equally large.
    pub(crate) fn estimate_data_bytes(&self, offset: Offset, end: Offset) -> u64 {
        let slot = self.samples.partition_point(|sample| sample.offset < offset);
        let (next_offset, next_data_bytes) = self
            .samples
            .get(slot)
            .map_or((end, self.total_data_bytes), |next| (next.offset, next.data_bytes_before));
        let records_until_next = |from: Offset| u128::from(next_offset.0.saturating_sub(from.0));
        let interpolated_bytes =
            slot.checked_sub(1).and_then(|slot| self.samples.get(slot)).and_then(|previous| {
                let gap_bytes = u128::from(next_data_bytes - previous.data_bytes_before);
                u64::try_from(
                    (gap_bytes * records_until_next(offset))
                        .checked_div(records_until_next(previous.offset))?,
                )
                .ok()
            });
        self.total_data_bytes - next_data_bytes + interpolated_bytes.unwrap_or(0)
    }

    /// A counter that grows by the size of each appended entry, and decreases with a truncation.
    #[inline]
    pub(crate) const fn appended_bytes(&self) -> u64 {
        self.total_bytes
    }

    /// The bytes from `first` to the end of the log. The result may be slightly too high.
    pub(crate) fn bytes_from(&self, first: Index) -> u64 {
        if first > self.last {
            return 0;
        }
        self.total_bytes - self.sample_at(first).map_or(self.total_bytes, |sample| sample.bytes_before)
    }

    /// The milliseconds from the entry `first` to the last entry. The result may be slightly too high.
    pub(crate) fn ms_from(&self, first: Index) -> u64 {
        let sample = self.sample_at(first).filter(|_| first <= self.last);
        sample.map_or(0, |sample| self.newest_timestamp.0.saturating_sub(sample.timestamp.0))
    }

    /// The newest sample at or before `index` or, if all samples are later, the oldest sample.
    fn sample_at(&self, index: Index) -> Option<&SizeSample> {
        // Most lookups are for the end of the log, and each step of a binary search misses the cache.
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
        let slot = self.samples.partition_point(|sample| sample.offset <= offset).checked_sub(1)?;
        self.samples.get(slot).map(|sample| sample.index)
    }

    /// Returns the lowest known index from which the log is at most `bytes` long, or the index after the end.
    pub(crate) fn first_within_bytes(&self, bytes: u64) -> Index {
        let slot = self.samples.partition_point(|sample| self.total_bytes - sample.bytes_before > bytes);
        self.samples.get(slot).map_or(self.last.next(), |sample| sample.index)
    }

    /// Returns the highest known index from which the log has at least `bytes` data bytes, or zero.
    pub(crate) fn first_to_retain(&self, bytes: u64) -> Index {
        let large_enough_count =
            self.samples.partition_point(|sample| self.total_data_bytes - sample.data_bytes_before >= bytes);
        large_enough_count.checked_sub(1).map_or(Index::ZERO, |last| self.samples[last].index)
    }

    /// The highest known index below which every entry was written at or before `time`.
    pub(crate) fn first_newer_than(&self, time: ReplicatedMs) -> Index {
        if self.newest_timestamp <= time {
            return self.last.next();
        }
        let older_count = self.samples.partition_point(|sample| sample.timestamp <= time);
        match self.samples.get(older_count) {
            Some(newer) if older_count > 0 && newer.previous_time <= time => newer.index,
            _ => older_count.checked_sub(1).map_or(Index::ZERO, |last| self.samples[last].index.next()),
        }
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
        EntryMeta {
            timestamp: ReplicatedMs(ms),
            record_bytes: bytes,
            ..crate::partition::fixtures::entry(index, 1, 1)
        }
    }

    /// Returns the samples of a log whose entries have `bytes` bytes each, and are 10 ms apart.
    fn log_size(entries: u64, bytes: u32) -> LogSize {
        let mut log_size = LogSize::default();
        (1..=entries).for_each(|i| log_size.push(&entry(i, bytes, 10 * i)));
        log_size
    }

    /// The size of an entry that is large enough to get its own sample while there are few samples.
    const LARGE_ENTRY_BYTES: u32 = SPACING_BYTES_MIN as u32;

    #[test]
    fn ms_from_measures_time_to_last_entry() {
        let mut size = LogSize::default();
        (1..=10).for_each(|index| size.push(&entry(index, 100, 1000 * index)));
        assert_eq!([1, 7, 10, 11].map(|first| size.ms_from(Index(first))), [9000, 3000, 0, 0]);
    }

    #[test]
    fn short_log_is_measured_exactly() {
        let log_size = log_size(10, 100);
        assert_eq!(log_size.bytes_from(Index(1)), 1000);
        assert_eq!(log_size.bytes_from(Index(8)), 300);
        assert_eq!([10, 11].map(|first| log_size.bytes_from(Index(first))), [100, 0]);
        assert_eq!(log_size.appended_bytes(), 1000);
        assert_eq!(log_size.first_within_bytes(300), Index(8));
        assert_eq!(log_size.first_within_bytes(299), Index(9));
        assert_eq!(log_size.first_within_bytes(0), Index(11));
        assert_eq!(log_size.first_newer_than(ReplicatedMs(49)), Index(5));
        assert_eq!(log_size.first_newer_than(ReplicatedMs(5)), Index::ZERO);
        assert_eq!(log_size.first_newer_than(ReplicatedMs(100)), Index(11), "the entire log is that old");
    }

    #[test]
    fn small_entries_share_a_sample_unless_they_are_hours_apart() {
        let mut log_size = LogSize::default();
        (1..=1000).for_each(|i| log_size.push(&entry(i, 100, i / 100)));
        assert!(log_size.samples.len() <= EXACT_ENTRIES + 1000 * 100 / SPACING_BYTES_MIN as usize + 1);
        for first in [1, 2, 500, 999, 1000] {
            let found = log_size.bytes_from(Index(first));
            let exact = (1001 - first) * 100;
            assert!((exact..=exact + SPACING_BYTES_MIN + 100).contains(&found), "{first}: {found}, {exact}");
        }
        const HOUR_MS: u64 = 3_600_000;
        let mut log_size = LogSize::default();
        (1..=100).for_each(|i| log_size.push(&entry(i, 100, HOUR_MS * i)));
        assert_eq!(log_size.first_newer_than(ReplicatedMs(HOUR_MS * 76)), Index(77));
        // With more entries than samples, the result is off by a fraction of the time span.
        (101..=10_000).for_each(|i| log_size.push(&entry(i, 100, HOUR_MS * i)));
        assert!(log_size.samples.len() <= SAMPLES_MAX);
        for expired_index in [1000, 5000, 9900] {
            let first = log_size.first_newer_than(ReplicatedMs(HOUR_MS * expired_index)).0;
            assert!(
                (expired_index - 10_000 * 4 / SAMPLES_MAX as u64..=expired_index + 1).contains(&first),
                "{expired_index}: {first}"
            );
        }
    }

    #[test]
    fn encoded_samples_are_bounded_and_coarser() {
        for entries in [0, 1, 16, 17, 100, 1_000_000] {
            let log_size = log_size(entries, 100);
            let mut bytes = Vec::new();
            log_size.encode(&mut bytes);
            // Eight numbers for the log, and six for each sample.
            assert!(bytes.len() <= 8 * (8 + 6 * SAVED_SAMPLES_MAX));
            let mut decoded = LogSize::decode(&mut NumberReader::new(&bytes)).unwrap();
            assert_eq!(decoded.samples.front().map(|s| s.index), log_size.samples.front().map(|s| s.index));
            let error_bytes_max = entries * 100 / (SAVED_SAMPLES_MAX as u64 / 2) + SPACING_BYTES_MIN;
            for first in [1, entries / 3, entries].into_iter().filter(|first| *first > 0) {
                let found = decoded.bytes_from(Index(first));
                let exact = (entries + 1 - first) * 100;
                assert!(
                    (exact..=exact + error_bytes_max).contains(&found),
                    "{first} of {entries}: {found}, {exact}"
                );
            }
            decoded.push(&entry(entries + 1, 100, 10 * entries + 10));
            assert_eq!(decoded.bytes_from(Index(1)), 100 * (entries + 1));
        }
    }

    #[test]
    fn long_log_is_overestimated_by_at_most_one_spacing() {
        let log_size = log_size(1_000_000, 100);
        assert!(log_size.samples.len() <= SAMPLES_MAX);
        let error_bytes_max = 1_000_000 * 100 / (SAMPLES_MAX as u64 / 4);
        for first in [1, 77, 5_000, 400_001, 999_999] {
            let found = log_size.bytes_from(Index(first));
            let exact = (1_000_001 - first) * 100;
            assert!((exact..=exact + error_bytes_max).contains(&found), "{first}: {found}, {exact}");
        }
        let first = log_size.first_within_bytes(50_000_000);
        assert!((500_001..=500_001 + error_bytes_max / 100).contains(&first.0), "{first}");
        let first = log_size.first_newer_than(ReplicatedMs(4_000_000));
        assert!((400_000 - error_bytes_max / 100..=400_001).contains(&first.0), "{first}");
    }

    /// Regression (seed 411722046): the log was within its limit, but the sample that covered its start was not.
    #[test]
    fn size_retention_never_removes_entry_within_limit() {
        let mut log_size = log_size(10_000, 100);
        assert_eq!(log_size.first_to_retain(1_000_000), Index(1));
        log_size.drop_below(Index(5001));
        for retained_entries in (1..=5000).step_by(7) {
            let first = log_size.first_to_retain(100 * retained_entries).0;
            let exact = 10_001 - retained_entries;
            assert!((exact - 10_000 / 64..=exact).contains(&first), "{first}, {exact}");
        }
    }

    #[test]
    fn truncated_bytes_do_not_count_towards_the_limit() {
        for keep in 1..1000 {
            let mut log_size = log_size(1000, 100);
            log_size.truncate(Index(keep));
            let found = log_size.bytes_from(Index(1));
            assert!(found <= 100 * keep && found + SPACING_BYTES_MIN + 100 >= 100 * keep, "{keep}: {found}");
        }
    }

    /// Regression: dropping every second sample left none in the burst, so retention could only remove all of the burst
    /// or nothing.
    #[test]
    fn burst_retains_samples_through_slow_writes_and_restarts() {
        let mut log_size = LogSize::default();
        (1..=10_000).for_each(|i| log_size.push(&entry(i, 100_000, i)));
        for i in 10_001..=100_000 {
            log_size.push(&entry(i, 100, 10_000 * (i - 9_999)));
            if i % 3000 == 0 {
                log_size = restarted(&log_size);
            }
        }
        for exact in (2000..10_000_u64).step_by(100) {
            let first = log_size.first_to_retain((10_001 - exact) * 100_000 + 90_000 * 100).0;
            assert!((exact.saturating_sub(10_000 / 3)..=exact).contains(&first), "{first}, {exact}");
        }
    }

    fn restarted(log_size: &LogSize) -> LogSize {
        let mut bytes = Vec::new();
        log_size.encode(&mut bytes);
        LogSize::decode(&mut NumberReader::new(&bytes)).unwrap()
    }

    /// Forty old entries are followed by a young entry. If that has index 42, entry 41 is unknown and may be young too,
    /// so only the entries that have a sample of their own are known to be old.
    #[test]
    fn old_burst_expires_although_recent_record_follows() {
        for (young_index, first_retained) in [(41, 41), (42, 17)] {
            let mut log_size = LogSize::default();
            (1..=40).for_each(|i| log_size.push(&entry(i, 128, 1000)));
            log_size.push(&entry(young_index, 128, 18_000));
            assert_eq!(log_size.first_newer_than(ReplicatedMs(999)), Index::ZERO);
            assert_eq!(
                log_size.first_newer_than(ReplicatedMs(1000)),
                Index(first_retained),
                "an unknown entry may be young"
            );
            assert_eq!(restarted(&log_size).first_newer_than(ReplicatedMs(1000)), Index(first_retained));
        }
    }

    #[test]
    fn entries_below_log_start_do_not_delay_retention() {
        let mut log_size = log_size(100_000, 100);
        log_size.push(&crate::partition::fixtures::with_control(
            crate::partition::fixtures::log_start(100_001),
            entry(100_001, 128, 1_000_000),
        ));
        (100_002..=102_000).for_each(|i| log_size.push(&entry(i, 100, 10 * i)));
        for expired_index in (100_100..102_000).step_by(100) {
            assert!(
                (expired_index - 60..=expired_index + 1)
                    .contains(&log_size.first_newer_than(ReplicatedMs(10 * expired_index)).0),
                "{expired_index}"
            );
        }
    }

    #[test]
    fn trimmed_records_are_never_counted_with_few_samples() {
        let log_size = restarted(&log_size(9600, 16 << 10));
        for retained_entries in (0..=9600).step_by(64) {
            let start = Offset(9600 - retained_entries);
            let exact = retained_entries << 14;
            assert!(
                (exact.saturating_sub(1200 << 14)..=exact).contains(&log_size.data_bytes_at_least(start))
            );
            assert_eq!(log_size.estimate_data_bytes(start, Offset(9600)), exact);
        }
    }

    #[test]
    fn restored_snapshot_chunks_do_not_count_towards_retention() {
        let mut log_size = log_size(20, 100_000);
        (21..1000)
            .for_each(|i| log_size.push(&EntryMeta { kind: RecordKind::Import, ..entry(i, 1 << 20, 200) }));
        assert_eq!(log_size.first_to_retain(2_000_000), Index(1));
        assert_eq!(log_size.first_to_retain(1_000_000), Index(11));
    }

    #[test]
    fn samples_track_truncation_and_trimming() {
        let mut log_size = log_size(100, LARGE_ENTRY_BYTES);
        log_size.truncate(Index(50));
        assert_eq!(
            (log_size.bytes_from(Index(41)), log_size.first_newer_than(ReplicatedMs(9999))),
            (10 * SPACING_BYTES_MIN, Index(51))
        );
        log_size.push(&entry(51, 200, 2000));
        assert_eq!(log_size.bytes_from(Index(51)), 200);
        log_size.drop_below(Index(40));
        assert_eq!(log_size.samples.front().map(|s| s.index), Some(Index(40)));
        assert_eq!(
            log_size.bytes_from(Index(1)),
            11 * SPACING_BYTES_MIN + 200,
            "earlier entries are no longer sampled"
        );
        assert!(log_size.has_client_entries_from(Index(51)) && !log_size.has_client_entries_from(Index(52)));
    }
}
