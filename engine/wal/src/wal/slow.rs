//! Slow batches, counted by their likely cause.
//!
//! A batch is timed from its first record, or from the end of the batch before it if that is later, so that a stall
//! counts once. It is slow if it takes several times as long as recent batches. The cause is a coincidence and no proof:
//! it is the first [`SlowCause`] that was present during this batch or the one before, whose leftovers a flush also
//! writes.

use core::time::Duration;
use tidelog_types::Monotonic;

/// A slow batch takes more than this many times the usual time.
const TIMES_USUAL: u64 = 3;
/// A slow batch also loses at least this many nanoseconds.
const LOST_MIN: u64 = 500_000;
/// One batch makes up one part in this many of the usual time.
const USUAL_PART: u64 = 16;

/// The likely cause of a slow batch. If several are present, the first one counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SlowCause {
    /// The next segment was not ready.
    NoSegment,
    /// One turn of the shard took half of the lost time or more. The thread was busy, or the scheduler preempted it.
    LongTurn,
    /// Zeros were written to a new segment.
    ZeroFill,
    /// A segment file was created, allocated, synced, renamed or removed.
    Roll,
    /// A checkpoint or the summary of a segment was written or read.
    Checkpoint,
    /// A pass read its sources or wrote sorted files.
    Sorting,
    /// Scrubbing read or repaired a segment.
    Scrub,
    /// Entries were read from the disk for a client or a peer.
    Read,
    /// Nothing of this WAL: the device or its other users, an unusually large batch, or a late wake-up of a thread.
    Device,
}

impl SlowCause {
    const ALL: [SlowCause; 9] = [
        Self::NoSegment,
        Self::LongTurn,
        Self::ZeroFill,
        Self::Roll,
        Self::Checkpoint,
        Self::Sorting,
        Self::Scrub,
        Self::Read,
        Self::Device,
    ];

    /// The cause as a word for programs.
    pub const fn name(self) -> &'static str {
        match self {
            Self::NoSegment => "no_segment",
            Self::LongTurn => "long_turn",
            Self::ZeroFill => "zero_fill",
            Self::Roll => "roll",
            Self::Checkpoint => "checkpoint",
            Self::Sorting => "sorting",
            Self::Scrub => "scrub",
            Self::Read => "read",
            Self::Device => "device",
        }
    }

    const fn bit(self) -> u16 {
        1 << self as u16
    }
}

/// The slow batches of one cause.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SlowBatchStats {
    /// Their number.
    pub batches: u64,
    /// The time that they took beyond the usual time of a batch.
    pub lost: Duration,
}

/// Times the batches, and counts the slow ones. Durations are in nanoseconds.
#[derive(Debug, Default)]
pub(super) struct SlowBatches {
    /// The moving mean of the batches' times, or `None` before the first batch.
    usual: Option<u64>,
    /// The end of the last batch.
    ended: Monotonic,
    /// The causes that were present since then, and during that batch, as sets of bits.
    present: u16,
    before: u16,
    /// The longest turn since then.
    longest_turn: u64,
    /// Whether that batch left no room for the next one.
    lacks_segment: bool,
    counts: [SlowBatchStats; SlowCause::ALL.len()],
}

impl SlowBatches {
    /// Notes work that may delay a batch.
    pub(super) const fn note(&mut self, cause: SlowCause) {
        self.present |= cause.bit();
    }

    /// Notes the time from the start of a turn to its flush.
    #[inline]
    pub(super) fn note_turn(&mut self, start: Monotonic, flush: Monotonic) {
        self.longest_turn = self.longest_turn.max(flush.0.saturating_sub(start.0));
    }

    /// Notes that the batch which just ended left no room for the next one. Refused records wait from now on.
    pub(super) const fn note_no_segment(&mut self) {
        self.lacks_segment = true;
    }

    /// Ends a batch that got its first record at `begun`.
    pub(super) fn end(&mut self, begun: Monotonic, now: Monotonic) {
        let since = if self.lacks_segment { self.ended } else { begun.max(self.ended) };
        let took = now.0.saturating_sub(since.0);
        let usual = self.usual.unwrap_or(took);
        let lost = took.saturating_sub(usual);
        if lost >= LOST_MIN && took > usual * TIMES_USUAL {
            let count = &mut self.counts[self.cause(lost) as usize];
            count.batches += 1;
            count.lost += Duration::from_nanos(lost);
        }
        // A stall must not hide the slow batches after it.
        let counted = took.min((usual * TIMES_USUAL).max(LOST_MIN));
        self.usual = Some((usual * (USUAL_PART - 1) + counted) / USUAL_PART);
        self.before = std::mem::take(&mut self.present);
        (self.ended, self.longest_turn, self.lacks_segment) = (now, 0, false);
    }

    #[cold]
    fn cause(&self, lost: u64) -> SlowCause {
        let is_present = |cause: &SlowCause| match cause {
            SlowCause::NoSegment => self.lacks_segment,
            SlowCause::LongTurn => self.longest_turn * 2 >= lost,
            _ => (self.present | self.before) & cause.bit() != 0,
        };
        SlowCause::ALL.into_iter().find(is_present).unwrap_or(SlowCause::Device)
    }

    /// The causes that had slow batches.
    pub(super) fn counts(&self) -> impl Iterator<Item = (SlowCause, SlowBatchStats)> {
        let count = |cause| (cause, self.counts[cause as usize]);
        SlowCause::ALL.into_iter().map(count).filter(|(_, slow)| slow.batches > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Ends a batch that begins `idle` ms after the last one and takes `took` ms.
    fn batch(slow: &mut SlowBatches, idle: u32, took: u32) {
        let begun = slow.ended.after(MS * idle);
        slow.end(begun, begun.after(MS * took));
    }

    /// The counts after a batch of 1 ms and then `steps`, as name, batches and whole lost milliseconds.
    fn counts(steps: impl FnOnce(&mut SlowBatches)) -> Vec<(&'static str, u64, u128)> {
        let mut slow = SlowBatches::default();
        batch(&mut slow, 0, 1);
        steps(&mut slow);
        slow.counts().map(|(cause, slow)| (cause.name(), slow.batches, slow.lost.as_millis())).collect()
    }

    #[test]
    fn a_stall_counts_once_and_idle_time_does_not() {
        let stall = counts(|slow| {
            batch(slow, 500, 41);
            slow.end(Monotonic::default(), slow.ended.after(MS));
        });
        assert_eq!(stall, [("device", 1, 40)]);
    }

    #[test]
    fn work_is_blamed_for_its_own_batch_and_the_next() {
        for (between, cause) in [(0, "zero_fill"), (1, "zero_fill"), (2, "device")] {
            let found = counts(|slow| {
                slow.note(SlowCause::Scrub);
                slow.note(SlowCause::ZeroFill);
                (0..between).for_each(|_| batch(slow, 0, 1));
                batch(slow, 0, 11);
            });
            assert_eq!(found, [(cause, 1, 10)]);
        }
    }

    #[test]
    fn a_missing_segment_and_a_long_turn_come_first() {
        let found = counts(|slow| {
            slow.note(SlowCause::ZeroFill);
            slow.note_no_segment();
            batch(slow, 30, 1);
            slow.note_turn(slow.ended, slow.ended.after(MS * 5));
            batch(slow, 0, 11);
        });
        assert_eq!(found, [("no_segment", 1, 30), ("long_turn", 1, 9)]);
    }

    #[test]
    fn a_lasting_change_becomes_usual() {
        let found = counts(|slow| (0..1000).for_each(|_| batch(slow, 0, 10)));
        assert!(matches!(found[..], [(_, 1..20, _)]), "{found:?}");
    }
}
