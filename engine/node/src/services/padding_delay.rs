//! [`PaddingDelay`]: lets a batch that would be mostly padding wait for more records (`wal.padding_delay`).
//!
//! A write takes at least two pages. A fast disk completes it before a second small record arrives, so a shard would
//! write 64 bytes for each byte of a 128-byte record. Waiting helps only if other writers can arrive meanwhile, so a
//! batch waits only if recent batches had several appends, and if further appends arrived during recent waits.
//!
//! The wait is measured from the end of the previous write. A batch after a pause is therefore not delayed, and a
//! follower does not add its own delay to that of its leader.

use std::time::Duration;
use tidelog_types::Monotonic;
use tidelog_types::limits::PAGE_BYTES;

/// Several writers count as active if this many of the last eight batches had more than one append.
const SHARED_BATCHES_MIN: u32 = 2;
/// After this many consecutive waits in which no append arrived, the next `UNDELAYED_BATCHES` batches do not wait. That
/// happens if all writers are waiting for the batch itself.
const FUTILE_WAITS_MAX: u8 = 3;
const UNDELAYED_BATCHES: u8 = 64;

/// Decides how long a small batch waits.
#[derive(Debug, Default)]
pub(super) struct PaddingDelay {
    delay: Duration,
    last_write_started_at: Monotonic,
    /// The appends in the open batch.
    appends: u32,
    /// The value of `appends` when the open batch began to wait.
    appends_before_wait: Option<u32>,
    /// One bit for each of the last eight batches, which is set if it had several appends.
    shared_batches: u8,
    futile_waits: u8,
    /// The number of further batches that do not wait.
    undelayed_batches: u8,
}

impl PaddingDelay {
    pub(super) fn new(delay: Duration) -> PaddingDelay {
        PaddingDelay { delay, ..PaddingDelay::default() }
    }

    #[inline]
    pub(super) fn record_appends(&mut self, count: u32) {
        self.appends = self.appends.saturating_add(count);
    }

    /// Returns the time until which a batch of `bytes` waits, or `None` if it is written now. `write_time` is the
    /// duration of the previous write.
    #[inline]
    pub(super) fn delay_until(
        &mut self,
        now: Monotonic,
        bytes: usize,
        write_time: Duration,
    ) -> Option<Monotonic> {
        if self.delay.is_zero() {
            return None;
        }
        let until = self.last_write_started_at.after(write_time + self.delay);
        let has_several_writers = self.shared_batches.count_ones() >= SHARED_BATCHES_MIN;
        if now < until && bytes < PAGE_BYTES && has_several_writers && self.undelayed_batches == 0 {
            self.appends_before_wait.get_or_insert(self.appends);
            return Some(until);
        }
        self.on_write(now);
        None
    }

    fn on_write(&mut self, now: Monotonic) {
        let appends = std::mem::take(&mut self.appends);
        self.last_write_started_at = now;
        self.shared_batches = self.shared_batches << 1 | u8::from(appends > 1);
        self.undelayed_batches = self.undelayed_batches.saturating_sub(1);
        if let Some(appends_before) = self.appends_before_wait.take() {
            self.futile_waits = if appends > appends_before { 0 } else { self.futile_waits + 1 };
            if self.futile_waits == FUTILE_WAITS_MAX {
                (self.futile_waits, self.undelayed_batches) = (0, UNDELAYED_BATCHES);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DELAY: Duration = Duration::from_micros(100);
    const WRITE_TIME: Duration = Duration::from_micros(20);

    /// Writes 1,000 batches of `bytes`, each of which is ready `pause` after the previous write. `appends` returns the
    /// appends that a batch has at first, and those that arrive if it waits. Returns the number of batches that waited.
    fn waits(bytes: usize, pause: Duration, appends: impl Fn(u32) -> (u32, u32)) -> u32 {
        let mut delay = PaddingDelay::new(DELAY);
        let mut now = Monotonic(0);
        let mut waits = 0;
        for (early, late) in (0..1000).map(appends) {
            now = now.after(WRITE_TIME + pause);
            delay.record_appends(early);
            if let Some(until) = delay.delay_until(now, bytes, WRITE_TIME) {
                assert_eq!(until.since(now), DELAY - pause);
                (now, waits) = (until, waits + 1);
                delay.record_appends(late);
                assert_eq!(delay.delay_until(now, bytes, WRITE_TIME), None);
            }
        }
        waits
    }

    #[test]
    fn small_batches_wait_while_further_writers_arrive() {
        let busy = |batch| (1 + batch % 2, 3);
        assert_eq!(waits(500, DELAY / 4, busy), 996);
        assert_eq!(waits(PAGE_BYTES, DELAY / 4, busy), 0, "the batches are not mostly padding");
        assert_eq!(waits(500, DELAY, busy), 0, "the previous write was long ago");
    }

    #[test]
    fn single_writer_never_waits_even_if_other_entries_join_it_now_and_then() {
        assert_eq!(waits(500, Duration::ZERO, |batch| (1 + u32::from(batch % 10 == 0), 0)), 0);
    }

    #[test]
    fn writers_that_are_all_in_the_batch_seldom_wait() {
        assert!(waits(500, Duration::ZERO, |_| (4, 0)) < 50);
    }
}
