//! Throttles segment rewrites against foreground writes, and foreground writes against a rewrite that has fallen
//! behind.
//!
//! A rewrite may read twice as fast as the WAL writes, and always at least at [`RATE_MIN`]. It is not throttled while
//! the WAL is idle, or while the rewrite is urgent because the disk is nearly full or the rewrite is far behind. *Far
//! behind* means that the segments in which many partitions are interleaved exceed twice their budget. The same ratio
//! then throttles appends, as long as the rewrite makes progress.
//!
//! A rewrite writes an entire buffer between two reads, and a batch's fsync waits for everything that the device has
//! accepted before it. Writes are therefore throttled separately, at twice the rates of reads.

use core::time::Duration;
use tidelog_types::Monotonic;
use tidelog_types::limits::BATCH_BYTES_MAX;

/// The read rate in bytes per second that a rewrite is always allowed.
const RATE_MIN: u64 = 16 << 20;
/// The bytes that a rewrite may read for each byte of foreground writes.
const READ_RATIO: i64 = 2;
/// The maximum read credit in bytes that a rewrite can accumulate. Once it has half of this unused, it is not keeping
/// up, and appends may be throttled.
const READ_CREDIT_MAX: i64 = 2 * READ_RATIO * BATCH_BYTES_MAX as i64;
/// The minimum work budget of one tick, in bytes. After a large batch, the budget is twice that batch's size.
const TICK_BYTES_MIN: usize = 256 << 10;
/// After this long without foreground writes, the disk counts as idle and a rewrite is not throttled.
const IDLE_AFTER: Duration = Duration::from_millis(100);
/// Appends count as paused if less than `TRICKLE_BYTES` are written in this time. The threshold is not zero because
/// leases and snapshots write even to the quietest WAL.
const PAUSED_AFTER: Duration = Duration::from_secs(5);
const TRICKLE_BYTES: u64 = 256 << 10;
/// A rewrite that has read nothing for this long no longer throttles appends.
const STUCK_AFTER: Duration = Duration::from_secs(1);

/// A token bucket for one kind of I/O, which foreground writes refill. Its rates are `FACTOR` times those of reads.
#[derive(Debug)]
struct TokenBucket<const FACTOR: u32> {
    /// The bytes of I/O that foreground writes have earned for the rewrite. It is negative if the rewrite is ahead.
    credit: i64,
    /// The time at which the last operation started, and the time at which the minimum rate allows the next.
    last_at: Monotonic,
    next_at: Monotonic,
}

impl<const FACTOR: u32> TokenBucket<FACTOR> {
    const fn new(now: Monotonic) -> Self {
        TokenBucket { credit: 0, last_at: now, next_at: now }
    }

    #[inline]
    fn refill(&mut self, traffic_bytes: u64, credit_max: i64) {
        self.credit =
            credit_max.min(self.credit + i64::from(FACTOR) * READ_RATIO * traffic_bytes.cast_signed());
    }

    fn consume(&mut self, bytes: usize, now: Monotonic) {
        self.credit = (self.credit - bytes as i64).max(-(bytes as i64));
        let delay = Duration::from_nanos(bytes as u64 * 1_000_000_000 / RATE_MIN) / FACTOR;
        (self.last_at, self.next_at) = (now, now.after(delay));
    }

    fn available_at(&self, traffic_at: Monotonic) -> Monotonic {
        if self.credit >= 0 { self.last_at } else { self.next_at.min(traffic_at.after(IDLE_AFTER)) }
    }
}

/// The rate limiter for the reads and writes of a rewrite.
#[derive(Debug)]
pub(super) struct Throttle {
    reads: TokenBucket<1>,
    writes: TokenBucket<2>,
    /// The time and size of the last foreground batch.
    traffic_at: Monotonic,
    traffic_bytes: usize,
    /// The last time at which foreground writes added up to [`TRICKLE_BYTES`], and the bytes written since then.
    busy_at: Monotonic,
    bytes_since_busy: u64,
}

impl Throttle {
    pub(super) const fn new(now: Monotonic) -> Throttle {
        Throttle {
            reads: TokenBucket::new(now),
            writes: TokenBucket::new(now),
            traffic_at: now,
            traffic_bytes: 0,
            busy_at: now,
            bytes_since_busy: 0,
        }
    }

    /// Accounts for a batch of foreground writes. The write credit is capped at what this one batch earns.
    #[inline]
    pub(super) fn record_traffic(&mut self, bytes: u64, now: Monotonic) {
        self.reads.refill(bytes, READ_CREDIT_MAX);
        self.writes.refill(bytes, 2 * READ_RATIO * bytes.cast_signed());
        (self.traffic_at, self.traffic_bytes) = (now, bytes as usize); // bounded by the batch size
        self.bytes_since_busy += bytes;
        if self.bytes_since_busy >= TRICKLE_BYTES {
            (self.busy_at, self.bytes_since_busy) = (now, 0);
        }
    }

    /// Starts a rewrite, which gets no read credit for earlier foreground writes.
    pub(super) const fn begin(&mut self) {
        self.reads.credit = 0;
    }

    pub(super) fn record_read(&mut self, bytes: usize, now: Monotonic) {
        self.reads.consume(bytes, now);
    }

    pub(super) fn record_write(&mut self, bytes: usize, now: Monotonic) {
        self.writes.consume(bytes, now);
    }

    /// The earliest time at which a rewrite that is not urgent may read.
    pub(super) fn next_read_at(&self) -> Monotonic {
        self.reads.available_at(self.traffic_at)
    }

    /// The earliest time at which a rewrite that is not urgent may write.
    pub(super) fn next_write_at(&self) -> Monotonic {
        self.writes.available_at(self.traffic_at)
    }

    /// The work budget of one tick, in bytes.
    pub(super) fn tick_budget(&self) -> usize {
        TICK_BYTES_MIN.max(2 * self.traffic_bytes)
    }

    /// The time from which appends count as paused, unless there are more foreground writes.
    pub(super) fn paused_from(&self) -> Monotonic {
        self.busy_at.after(PAUSED_AFTER)
    }

    /// The time until which appends are throttled for a rewrite that is far behind, unless the rewrite reads before
    /// then.
    pub(super) fn throttle_appends_until(&self) -> Option<Monotonic> {
        (self.reads.credit >= READ_CREDIT_MAX / 2).then(|| self.reads.last_at.after(STUCK_AFTER))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    /// Regression test: one small batch per second used to keep a WAL from ever freeing its garbage and its spares.
    #[test]
    fn trickle_of_writes_still_counts_as_paused() {
        let mut throttle = Throttle::new(Monotonic(0));
        let second = |n: u64| Monotonic(n * 1_000_000_000);
        throttle.record_traffic(MIB as u64, second(1));
        (2..10).for_each(|n| throttle.record_traffic(4096, second(n)));
        assert_eq!(throttle.paused_from(), second(6));
        // Together, these writes reach `TRICKLE_BYTES`.
        (0..64).for_each(|_| throttle.record_traffic(4096, second(10)));
        assert_eq!(throttle.paused_from(), second(15));
    }

    #[test]
    fn reads_run_at_twice_the_traffic_or_minimum_rate() {
        let mut throttle = Throttle::new(Monotonic(0));
        // At the minimum rate of 16 MiB/s, a read of 1 MiB delays the next read by 62.5 ms. Half a MiB of foreground
        // writes earns the credit for that read, and so lifts the delay.
        throttle.record_read(MIB, Monotonic(0));
        assert_eq!(throttle.next_read_at(), Monotonic(62_500_000));
        throttle.record_traffic(MIB as u64 / 4, Monotonic(1));
        assert_eq!(throttle.next_read_at(), Monotonic(62_500_000));
        throttle.record_traffic(MIB as u64 / 4, Monotonic(2));
        assert_eq!((throttle.next_read_at(), throttle.tick_budget()), (Monotonic(0), MIB / 2));
    }

    #[test]
    fn writes_run_at_four_times_traffic_without_accumulating_credit() {
        let mut throttle = Throttle::new(Monotonic(0));
        // Only the last batch counts, and earns half of the write's 1 MiB. The next write therefore waits 31.25 ms
        // (the minimum rate of 32 MiB/s), until one more batch earns the other half.
        (0..99).for_each(|_| throttle.record_traffic(MIB as u64 / 8, Monotonic(0)));
        throttle.record_write(MIB, Monotonic(0));
        assert_eq!(throttle.next_write_at(), Monotonic(31_250_000));
        throttle.record_traffic(MIB as u64 / 8, Monotonic(1));
        assert_eq!(throttle.next_write_at(), Monotonic(0));
    }

    #[test]
    fn appends_are_throttled_only_while_lagging_rewrite_makes_progress() {
        let mut throttle = Throttle::new(Monotonic(0));
        // The fourth MiB of foreground writes brings the unused read credit to half of `READ_CREDIT_MAX`.
        throttle.record_traffic(3 * MIB as u64, Monotonic(1));
        assert_eq!(throttle.throttle_appends_until(), None);
        throttle.record_traffic(MIB as u64, Monotonic(2));
        assert_eq!(throttle.throttle_appends_until(), Some(Monotonic(0).after(STUCK_AFTER)));
        throttle.record_read(MIB, Monotonic(3));
        assert_eq!(throttle.throttle_appends_until(), None);
    }
}
