//! Group commit for a shard: decides how long the open WAL batch waits for writers that were just acknowledged and are
//! likely to append again ([`CommitDelay`]). It also defers the wake-ups of those writers.
//!
//! On a fast disk, appends do not accumulate into groups naturally, so batches of small records would consist mostly of
//! padding. A small batch can therefore also wait for a minimum interval between writes, or for further writers if
//! several are active ([`PaddingDelay`]).

use super::padding_delay::PaddingDelay;
use crate::mailbox::reply_to::ReplyTo;
use std::task::Waker;
use std::time::Duration;
use tidelog_types::Monotonic;
use tidelog_wal::CommitDelay;

/// A batch waits for network clients only if the maximum delay is longer than this, because their round trip is hardly
/// ever shorter. Otherwise they would keep arriving too late, and [`CommitDelay`] would react by no longer waiting for
/// in-process writers either.
const ROUND_TRIP_MIN: Duration = Duration::from_micros(300);
/// The maximum number of appends that accumulate in the shard's inbox (its request queue) without waking the shard.
/// Beyond that, the shard wakes and encodes them while the disk is writing, so that the next batch is ready in time.
const ACCUMULATED_APPENDS_MAX: u64 = 63;

/// Decides whether the open batch waits, by counting the writers that were just acknowledged and are expected to append
/// again.
#[derive(Debug)]
pub(crate) struct BatchDelay {
    delay: CommitDelay,
    /// Whether batches wait for network clients too, and not only for writers in this process.
    awaits_clients: bool,
    padding: PaddingDelay,
    write_interval_min: Duration,
    target_bytes: usize,
    /// The end of the minimum interval that began with the last write.
    next_write_at: Monotonic,
    /// The time until which the open batch waits, as decided at the end of the last tick.
    delay_until: Option<Monotonic>,
    /// The wakers for the responses that were stored in this tick.
    wakers: Vec<Waker>,
}

impl BatchDelay {
    /// A batch smaller than `target_bytes` waits at most `delay_max` for its writers, and at least until
    /// `write_interval_min` after the start of the previous write.
    pub(crate) fn new(delay_max: Duration, write_interval_min: Duration, target_bytes: usize) -> BatchDelay {
        BatchDelay {
            delay: CommitDelay::new(delay_max, target_bytes),
            awaits_clients: delay_max > ROUND_TRIP_MIN,
            padding: PaddingDelay::default(),
            write_interval_min,
            target_bytes,
            next_write_at: Monotonic(0),
            delay_until: None,
            wakers: Vec::new(),
        }
    }

    /// Lets a batch that would be mostly padding wait for up to `delay`.
    pub(crate) fn with_padding_delay(mut self, delay: Duration) -> BatchDelay {
        self.padding = PaddingDelay::new(delay);
        self
    }

    /// Records that appends, of clients or of a leader, have entered the open batch.
    #[inline]
    pub(crate) fn record_appends(&mut self, count: u32) {
        self.padding.record_appends(count);
    }

    /// Whether batches wait for this kind of writer.
    pub(crate) fn waits_for(&self, reply_to: &ReplyTo) -> bool {
        match reply_to {
            ReplyTo::Local(..) => true,
            ReplyTo::Client(_) => self.awaits_clients,
            ReplyTo::Node => false,
        }
    }

    /// Records that writers were acknowledged. `write_latency` is the duration of the write that made their records
    /// durable.
    pub(crate) fn record_acks(&mut self, now: Monotonic, write_latency: Duration, writers: u32) {
        self.delay.record_acks(now, write_latency, writers.into());
    }

    /// Records that new appends from `writers` writers have arrived.
    pub(crate) fn record_arrival(&mut self, now: Monotonic, writers: u32) {
        self.delay.record_arrival(now, writers.into());
    }

    /// Decides at the end of a tick whether the open batch waits. `ready_bytes` is its size if it could be submitted
    /// now, and `write_time` is the duration of the last write.
    pub(crate) fn should_delay(
        &mut self,
        now: Monotonic,
        ready_bytes: Option<usize>,
        write_time: Duration,
    ) -> bool {
        self.delay_until = ready_bytes.and_then(|bytes| {
            let is_early = now < self.next_write_at && bytes < self.target_bytes;
            let until = if is_early { Some(self.next_write_at) } else { self.delay.delay_until(now, bytes) };
            let until = until.or_else(|| self.padding.delay_until(now, bytes, write_time));
            if until.is_none() {
                self.next_write_at = now.after(self.write_interval_min);
            }
            until
        });
        self.delay_until.is_some()
    }

    /// The number of appends that may accumulate in the inbox without waking the shard. This is zero if a batch could
    /// be submitted immediately, and the last of the expected writers always wakes the shard.
    #[inline]
    pub(crate) fn accumulation_limit(&self, may_submit: bool) -> usize {
        if may_submit && self.delay_until.is_none() {
            return 0;
        }
        self.delay
            .expected_writers()
            .checked_sub(1)
            .map_or(ACCUMULATED_APPENDS_MAX, |other_writers| other_writers.min(ACCUMULATED_APPENDS_MAX))
            as usize
    }

    /// The time at which a waiting batch must be submitted.
    pub(crate) fn deadline(&self) -> Option<Monotonic> {
        self.delay_until
    }

    /// Defers a wake-up until all available responses are stored.
    pub(crate) fn wake_later(&mut self, waker: Option<Waker>) {
        self.wakers.extend(waker);
    }

    /// The deferred wake-ups.
    pub(crate) fn wakers(&mut self) -> &mut Vec<Waker> {
        &mut self.wakers
    }

    /// Runs the deferred wake-ups.
    #[inline]
    pub(crate) fn wake(&mut self) {
        // This runs twice in every tick, and even an empty `drain` costs 40 instructions.
        if !self.wakers.is_empty() {
            self.wakers.drain(..).for_each(Waker::wake);
        }
    }
}

impl Drop for BatchDelay {
    fn drop(&mut self) {
        self.wake();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DELAY_MAX: Duration = Duration::from_micros(300);
    const TARGET_BYTES: usize = 64 << 10;

    #[test]
    fn network_clients_are_awaited_only_with_long_delay() {
        let client = ReplyTo::Client(crate::model::transport::ClientRef { connection: 1, request: 0 });
        assert!(!BatchDelay::new(DELAY_MAX, Duration::ZERO, TARGET_BYTES).waits_for(&client));
        let long_delay = BatchDelay::new(2 * DELAY_MAX, Duration::ZERO, TARGET_BYTES);
        assert!(long_delay.waits_for(&client) && !long_delay.waits_for(&ReplyTo::Node));
    }

    #[test]
    fn write_after_idle_period_is_not_delayed() {
        let mut delay = BatchDelay::new(DELAY_MAX, Duration::from_nanos(10), TARGET_BYTES);
        // Writes must be 10 ns apart. They begin at 5, 15 and 40 ns, so the batches at 6 and 49 ns have to wait.
        let deadlines = [5, 6, 15, 40, 49]
            .map(|now| delay.should_delay(Monotonic(now), Some(1), Duration::ZERO).then(|| delay.deadline()));
        assert_eq!(
            deadlines.map(Option::flatten),
            [None, Some(Monotonic(15)), None, None, Some(Monotonic(50))]
        );
    }
}
