//! [`RateLimiter`]: the time-based limits of an account, which cover CPU time, byte rate and writes in flight.
//!
//! Usage creates a *debt*, which is stored as the time at which it will be paid off (the generic cell rate algorithm of
//! ITU-T I.371). A request of any size is admitted as long as the existing debt is small.
//!
//! *Work* is the estimated CPU time of its requests. Requests that renew or free something are *urgent*, so even a
//! throttled account has a small reserve for them.

use super::{Limit, Throttle};
use core::time::Duration;
use tidelog_types::Monotonic;

/// The CPU-time debt up to which requests are admitted. CPU time counts double while other accounts are active, and one
/// eighth otherwise.
const WORK_BURST: Duration = Duration::from_millis(1);
/// The CPU-time debt above which reads that were already admitted are taken back from the shard and parked.
const WORK_PARK_THRESHOLD: Duration = Duration::from_millis(3);
/// The cap on CPU-time debt, so that a client that creates a large log can still send the request that waits for it.
const WORK_DEBT_MAX: Duration = Duration::from_secs(1);
/// The byte-rate debt up to which requests are admitted.
const RATE_BURST: Duration = Duration::from_millis(10);
/// The reserve for urgent requests admits one request per interval, with a burst of 32.
const RESERVE_INTERVAL: Duration = Duration::from_millis(10);
const RESERVE_BURST: Duration = Duration::from_millis(320);
/// The bytes of writes in flight up to which more writes are admitted, with and without other active accounts. The
/// window is small under contention because other clients' writes queue up after these.
const WRITE_WINDOW_CONTENDED: usize = 512 << 10;
const WRITE_WINDOW_UNCONTENDED: usize = 16 << 20;
/// A write counts against the window only in the period of its arrival and the next one, so that a stuck partition does
/// not block writes to other partitions.
const PERIOD_NS: u64 = 1 << 26; // about 67 ms
/// The longest time for which a retried read delays the next retry.
const RETRY_DELAY_MAX: Duration = Duration::from_millis(20);

/// The rate-limit debts of one account.
#[derive(Debug, Default)]
pub(crate) struct RateLimiter {
    work_paid_off_at: Monotonic,
    bytes_paid_off_at: Monotonic,
    bytes_per_second: Option<u64>,
    reserve_paid_off_at: Monotonic,
    /// The latest even and the latest odd period, each with the bytes of its writes that are still in flight.
    writes_in_flight: [(u64, usize); 2],
    /// The time at which the next parked read may be retried, unless the current retry ends earlier.
    next_retry_at: Monotonic,
}

/// Checks that a debt is within `burst`. A throttled client resumes only when the debt has fallen to half of the burst,
/// so that its requests are processed in groups.
fn check_debt(limit: Limit, paid_off_at: Monotonic, now: Monotonic, burst: Duration) -> Result<(), Throttle> {
    if paid_off_at <= now.after(burst) {
        return Ok(());
    }
    Err(Throttle { limit, until: Some(now.after(paid_off_at.since(now) - burst / 2)) })
}

impl RateLimiter {
    /// Sets the byte-rate quota. Changing the quota clears the byte debt.
    pub(super) fn set_rate(&mut self, bytes_per_second: Option<u64>) {
        if std::mem::replace(&mut self.bytes_per_second, bytes_per_second) != bytes_per_second {
            self.bytes_paid_off_at = Monotonic(0);
        }
    }

    pub(super) fn has_debt(&self, now: Monotonic) -> bool {
        self.work_paid_off_at.max(self.bytes_paid_off_at).max(self.reserve_paid_off_at) > now
    }

    /// Checks that a new request may start.
    pub(crate) fn check(&self, now: Monotonic) -> Result<(), Throttle> {
        check_debt(Limit::ByteRate, self.bytes_paid_off_at, now, RATE_BURST).and(check_debt(
            Limit::CpuTime,
            self.work_paid_off_at,
            now,
            WORK_BURST,
        ))
    }

    /// Checks that a read that was already admitted may continue.
    pub(crate) fn check_admitted(&self, now: Monotonic) -> Result<(), Throttle> {
        check_debt(Limit::ByteRate, self.bytes_paid_off_at, now, 2 * RATE_BURST).and(check_debt(
            Limit::CpuTime,
            self.work_paid_off_at,
            now,
            WORK_PARK_THRESHOLD,
        ))
    }

    /// Adds CPU time and bytes on the wire to the debts. `is_contended` means that other accounts are active.
    pub(super) fn charge(&mut self, now: Monotonic, is_contended: bool, work_ns: u64, bytes: usize) {
        let work = Duration::from_nanos(if is_contended { 2 * work_ns } else { work_ns / 8 });
        self.work_paid_off_at = self.work_paid_off_at.max(now).after(work).min(now.after(WORK_DEBT_MAX));
        if let Some(rate) = self.bytes_per_second {
            self.bytes_paid_off_at = self
                .bytes_paid_off_at
                .max(now)
                .after(Duration::from_nanos(bytes as u64 * 1_000_000_000 / rate.max(1)));
        }
    }

    /// Takes one request from the reserve for urgent requests. Returns `false` if the reserve is exhausted.
    pub(super) fn take_reserve(&mut self, now: Monotonic) -> bool {
        let is_available = self.reserve_paid_off_at.since(now) <= RESERVE_BURST;
        if is_available {
            self.reserve_paid_off_at = self.reserve_paid_off_at.max(now).after(RESERVE_INTERVAL);
        }
        is_available
    }

    /// Checks that the window of writes in flight has room for another write.
    pub(super) fn check_writes(&self, now: Monotonic, is_contended: bool) -> Result<(), Throttle> {
        let period = now.0 / PERIOD_NS;
        let bytes: usize = self
            .writes_in_flight
            .iter()
            .filter(|(write_period, _)| write_period + 1 >= period)
            .map(|(_, bytes)| bytes)
            .sum();
        if bytes < if is_contended { WRITE_WINDOW_CONTENDED } else { WRITE_WINDOW_UNCONTENDED } {
            return Ok(());
        }
        Err(Throttle { limit: Limit::Writes, until: Some(Monotonic((period + 1) * PERIOD_NS)) })
    }

    pub(super) fn begin_write(&mut self, now: Monotonic, bytes: usize) {
        let period = now.0 / PERIOD_NS;
        let slot = &mut self.writes_in_flight[period as usize % 2];
        *slot = (period, bytes + if slot.0 == period { slot.1 } else { 0 });
    }

    pub(crate) fn end_write(&mut self, started_at: Monotonic, bytes: usize) {
        if let Some((_, in_flight)) =
            self.writes_in_flight.iter_mut().find(|(period, _)| *period == started_at.0 / PERIOD_NS)
        {
            *in_flight = in_flight.saturating_sub(bytes);
        }
    }

    /// Starts the retry of a read that was parked. A retried read cannot be parked again, so retries run one at a time.
    pub(crate) fn begin_retry(&mut self, now: Monotonic) -> Result<(), Throttle> {
        check_debt(Limit::CpuTime, self.next_retry_at, now, Duration::ZERO)?;
        self.next_retry_at = now.after(RETRY_DELAY_MAX);
        Ok(())
    }

    pub(crate) fn end_retry(&mut self) {
        self.next_retry_at = Monotonic(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_window_waits_for_responses_but_not_for_stuck_partition() {
        let mut limiter = RateLimiter::default();
        let started_at = Monotonic(5 * PERIOD_NS);
        limiter.begin_write(started_at, WRITE_WINDOW_CONTENDED);
        // The write fills the contended window in period 5 and gets no response, so it blocks periods 5 and 6.
        let may_write =
            |limiter: &RateLimiter, period| limiter.check_writes(Monotonic(period * PERIOD_NS), true).is_ok();
        assert_eq!([5, 6, 7].map(|period| may_write(&limiter, period)), [false, false, true]);
        assert!(limiter.check_writes(started_at, false).is_ok());
        limiter.end_write(started_at, 1);
        assert!(may_write(&limiter, 5));
    }
}
