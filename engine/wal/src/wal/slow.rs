//! Counts slow batches by their likely cause.
//!
//! A batch is timed from its first record, or from the completion of the previous batch if that is later, so that a
//! stall counts only once. It is slow if it takes several times as long as recent batches. The cause is a correlation
//! and not a proof: it is the first [`SlowCause`] that was present during this batch or the previous one. The previous
//! one counts because an fsync also flushes data that was written then.

use core::time::Duration;
use tidelog_types::Monotonic;

/// A slow batch takes more than this many times the typical duration.
const SLOW_FACTOR: u64 = 3;
/// A slow batch also exceeds the typical duration by at least this many nanoseconds.
const EXCESS_NANOS_MIN: u64 = 500_000;
/// Each batch has a weight of one over this number in the moving average of the durations.
const AVERAGE_WINDOW: u64 = 16;

/// The likely cause of a slow batch. If several are present, the first one counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SlowCause {
    /// The next segment was not ready.
    NoSegment,
    /// One event-loop tick of the shard took at least half of the excess time, because the thread was busy or was
    /// preempted.
    LongTick,
    /// Zeros were written to a new segment.
    ZeroFill,
    /// A segment file was created, allocated, fsynced, renamed or removed.
    Roll,
    /// A checkpoint or the summary of a segment was written or read.
    Checkpoint,
    /// A segment rewrite read its inputs or wrote sorted segments.
    Rewrite,
    /// Scrubbing read or repaired a segment.
    Scrub,
    /// Entries were read from the disk for a client or a peer.
    Read,
    /// Nothing in this WAL explains it: the cause may be the device or its other users, an unusually large batch, or a
    /// late wake-up of a thread.
    Device,
}

impl SlowCause {
    const ALL: [SlowCause; 9] = [
        Self::NoSegment,
        Self::LongTick,
        Self::ZeroFill,
        Self::Roll,
        Self::Checkpoint,
        Self::Rewrite,
        Self::Scrub,
        Self::Read,
        Self::Device,
    ];

    /// The cause as a stable, machine-readable name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::NoSegment => "no_segment",
            Self::LongTick => "long_tick",
            Self::ZeroFill => "zero_fill",
            Self::Roll => "roll",
            Self::Checkpoint => "checkpoint",
            Self::Rewrite => "rewrite",
            Self::Scrub => "scrub",
            Self::Read => "read",
            Self::Device => "device",
        }
    }

    const fn bit(self) -> u16 {
        1 << self as u16
    }
}

/// Statistics of the slow batches with one cause.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SlowBatchStats {
    /// The number of slow batches.
    pub batches: u64,
    /// The total time by which they exceeded the typical duration of a batch.
    pub lost: Duration,
}

/// Times the batches, and counts the slow ones. Durations are in nanoseconds.
#[derive(Debug, Default)]
pub(super) struct SlowBatches {
    /// The moving average of the batch durations, or `None` before the first batch.
    typical_nanos: Option<u64>,
    /// The time at which the last batch completed.
    last_completed_at: Monotonic,
    /// Bit sets of the causes that have been present since the last batch completed, and that were present during that
    /// batch.
    current_causes: u16,
    previous_causes: u16,
    /// The longest event-loop tick since the last batch completed.
    longest_tick_nanos: u64,
    /// Whether the last batch left no room for the next one.
    awaits_segment: bool,
    counts: [SlowBatchStats; SlowCause::ALL.len()],
}

impl SlowBatches {
    /// Records work that may delay a batch.
    pub(super) const fn record_cause(&mut self, cause: SlowCause) {
        self.current_causes |= cause.bit();
    }

    /// Records the time from the start of an event-loop tick to its flush.
    #[inline]
    pub(super) fn record_tick(&mut self, start: Monotonic, flush: Monotonic) {
        self.longest_tick_nanos = self.longest_tick_nanos.max(flush.0.saturating_sub(start.0));
    }

    /// Records that the batch which just completed left no room for the next one, so rejected records are waiting from
    /// now on.
    pub(super) const fn record_no_segment(&mut self) {
        self.awaits_segment = true;
    }

    /// Records the completion of a batch that got its first record at `started_at`.
    pub(super) fn record_batch(&mut self, started_at: Monotonic, now: Monotonic) {
        let timed_from =
            if self.awaits_segment { self.last_completed_at } else { started_at.max(self.last_completed_at) };
        let duration = now.0.saturating_sub(timed_from.0);
        let typical_nanos = self.typical_nanos.unwrap_or(duration);
        let excess_nanos = duration.saturating_sub(typical_nanos);
        if excess_nanos >= EXCESS_NANOS_MIN && duration > typical_nanos * SLOW_FACTOR {
            let count = &mut self.counts[self.cause(excess_nanos) as usize];
            count.batches += 1;
            count.lost += Duration::from_nanos(excess_nanos);
        }
        // Cap the sample, because a stall must not raise the average so far that it hides the slow batches after it.
        let sample = duration.min((typical_nanos * SLOW_FACTOR).max(EXCESS_NANOS_MIN));
        self.typical_nanos = Some((typical_nanos * (AVERAGE_WINDOW - 1) + sample) / AVERAGE_WINDOW);
        self.previous_causes = std::mem::take(&mut self.current_causes);
        (self.last_completed_at, self.longest_tick_nanos, self.awaits_segment) = (now, 0, false);
    }

    fn cause(&self, excess_nanos: u64) -> SlowCause {
        let is_present = |cause: &SlowCause| match cause {
            SlowCause::NoSegment => self.awaits_segment,
            SlowCause::LongTick => self.longest_tick_nanos * 2 >= excess_nanos,
            _ => (self.current_causes | self.previous_causes) & cause.bit() != 0,
        };
        SlowCause::ALL.into_iter().find(is_present).unwrap_or(SlowCause::Device)
    }

    /// The statistics of each cause that has had slow batches.
    pub(super) fn counts(&self) -> impl Iterator<Item = (SlowCause, SlowBatchStats)> {
        let count = |cause| (cause, self.counts[cause as usize]);
        SlowCause::ALL.into_iter().map(count).filter(|(_, slow)| slow.batches > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Completes a batch that starts `idle_ms` after the previous one and takes `duration_ms`.
    fn run_batch(slow: &mut SlowBatches, idle_ms: u32, duration_ms: u32) {
        let started_at = slow.last_completed_at.after(MS * idle_ms);
        slow.record_batch(started_at, started_at.after(MS * duration_ms));
    }

    /// The statistics after one batch of 1 ms followed by `steps`, as (cause, batches, excess in whole milliseconds).
    fn counts(steps: impl FnOnce(&mut SlowBatches)) -> Vec<(&'static str, u64, u128)> {
        let mut slow = SlowBatches::default();
        run_batch(&mut slow, 0, 1);
        steps(&mut slow);
        slow.counts().map(|(cause, slow)| (cause.name(), slow.batches, slow.lost.as_millis())).collect()
    }

    #[test]
    fn stall_counts_once_and_idle_time_is_ignored() {
        let stall = counts(|slow| {
            run_batch(slow, 500, 41);
            slow.record_batch(Monotonic::default(), slow.last_completed_at.after(MS));
        });
        assert_eq!(stall, [("device", 1, 40)]);
    }

    #[test]
    fn cause_is_blamed_for_current_and_next_batch() {
        for (batches_between, cause) in [(0, "zero_fill"), (1, "zero_fill"), (2, "device")] {
            let slow_counts = counts(|slow| {
                slow.record_cause(SlowCause::Scrub);
                slow.record_cause(SlowCause::ZeroFill);
                (0..batches_between).for_each(|_| run_batch(slow, 0, 1));
                run_batch(slow, 0, 11);
            });
            assert_eq!(slow_counts, [(cause, 1, 10)]);
        }
    }

    #[test]
    fn missing_segment_and_long_tick_take_precedence() {
        let slow_counts = counts(|slow| {
            slow.record_cause(SlowCause::ZeroFill);
            slow.record_no_segment();
            run_batch(slow, 30, 1);
            slow.record_tick(slow.last_completed_at, slow.last_completed_at.after(MS * 5));
            run_batch(slow, 0, 11);
        });
        assert_eq!(slow_counts, [("no_segment", 1, 30), ("long_tick", 1, 9)]);
    }

    #[test]
    fn lasting_slowdown_becomes_the_new_baseline() {
        let slow_counts = counts(|slow| (0..1000).for_each(|_| run_batch(slow, 0, 10)));
        assert!(matches!(slow_counts[..], [(_, 1..20, _)]), "{slow_counts:?}");
    }
}
