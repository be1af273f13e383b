//! [`Pace`]: the limits of an account that time renews.
//!
//! A debt is the time at which it is paid (the generic cell rate algorithm of ITU-T I.371). A request is admitted while the
//! debt is small, whatever its own size is.

use super::{Limit, Throttle};
use core::time::Duration;
use tidelog_types::Monotonic;

/// The debt of work up to which requests are admitted. Beside others, work counts twice, and alone an eighth.
const WORK_BURST: Duration = Duration::from_millis(1);
/// The debt of work from which admitted reads are put back.
const WORK_OVERDRAWN: Duration = Duration::from_millis(3);
/// The highest debt of work. A client that creates a large log must still be able to wait for it.
const WORK_DEBT_MAX: Duration = Duration::from_secs(1);
/// The debt of bytes up to which requests are admitted.
const RATE_BURST: Duration = Duration::from_millis(10);
/// The reserve admits one request in this time, and 32 in advance.
const RESERVE_EVERY: Duration = Duration::from_millis(10);
const RESERVE_BURST: Duration = Duration::from_millis(320);
/// The bytes of unanswered writes up to which more are admitted. The writes of others wait behind them.
const WRITES_SHARED: usize = 512 << 10;
const WRITES_ALONE: usize = 16 << 20;
/// A write counts in the period of its arrival and in the next. So a partition that is stuck does not stop the others.
const PERIOD_NS: u64 = 1 << 26;
/// The longest time for which a repeated read keeps the next one back.
const REPEAT_WITHIN: Duration = Duration::from_millis(20);

/// The debts of one account.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    work: Monotonic,
    bytes: Monotonic,
    bytes_per_second: Option<u64>,
    reserve: Monotonic,
    /// The last even and the last odd period, each with the bytes of its unanswered writes.
    writes: [(u64, usize); 2],
    next_repeat: Monotonic,
}

/// Checks a debt. A client that has to wait resumes at half of the burst, so that its requests come in groups.
fn within(limit: Limit, paid_at: Monotonic, now: Monotonic, burst: Duration) -> Result<(), Throttle> {
    if paid_at <= now.after(burst) {
        return Ok(());
    }
    Err(Throttle { limit, until: Some(now.after(paid_at.since(now) - burst / 2)) })
}

impl Pace {
    /// Sets the quota of bytes. A change ends their debt.
    pub(super) fn set_rate(&mut self, bytes_per_second: Option<u64>) {
        if std::mem::replace(&mut self.bytes_per_second, bytes_per_second) != bytes_per_second {
            self.bytes = Monotonic(0);
        }
    }

    pub(super) fn owes(&self, now: Monotonic) -> bool {
        self.work.max(self.bytes).max(self.reserve) > now
    }

    /// Checks that a request may begin.
    pub(crate) fn check(&self, now: Monotonic) -> Result<(), Throttle> {
        within(Limit::Rate, self.bytes, now, RATE_BURST).and(within(Limit::Work, self.work, now, WORK_BURST))
    }

    /// Checks that a read which has begun may go on.
    pub(crate) fn check_begun(&self, now: Monotonic) -> Result<(), Throttle> {
        within(Limit::Rate, self.bytes, now, 2 * RATE_BURST).and(within(
            Limit::Work,
            self.work,
            now,
            WORK_OVERDRAWN,
        ))
    }

    pub(super) fn spend(&mut self, now: Monotonic, is_shared: bool, work_ns: u64, bytes: usize) {
        let work = Duration::from_nanos(if is_shared { 2 * work_ns } else { work_ns / 8 });
        self.work = self.work.max(now).after(work).min(now.after(WORK_DEBT_MAX));
        if let Some(rate) = self.bytes_per_second {
            self.bytes =
                self.bytes.max(now).after(Duration::from_nanos(bytes as u64 * 1_000_000_000 / rate.max(1)));
        }
    }

    /// Takes one request from the reserve, if it has any.
    pub(super) fn take_reserve(&mut self, now: Monotonic) -> bool {
        let has_any = self.reserve.since(now) <= RESERVE_BURST;
        if has_any {
            self.reserve = self.reserve.max(now).after(RESERVE_EVERY);
        }
        has_any
    }

    pub(super) fn check_writes(&self, now: Monotonic, is_shared: bool) -> Result<(), Throttle> {
        let period = now.0 / PERIOD_NS;
        let bytes: usize =
            self.writes.iter().filter(|(of, _)| of + 1 >= period).map(|(_, bytes)| bytes).sum();
        if bytes < if is_shared { WRITES_SHARED } else { WRITES_ALONE } {
            return Ok(());
        }
        Err(Throttle { limit: Limit::Writes, until: Some(Monotonic((period + 1) * PERIOD_NS)) })
    }

    pub(super) fn begin_write(&mut self, now: Monotonic, bytes: usize) {
        let period = now.0 / PERIOD_NS;
        let slot = &mut self.writes[period as usize % 2];
        *slot = (period, bytes + if slot.0 == period { slot.1 } else { 0 });
    }

    pub(crate) fn end_write(&mut self, began: Monotonic, bytes: usize) {
        if let Some((_, open)) = self.writes.iter_mut().find(|(period, _)| *period == began.0 / PERIOD_NS) {
            *open = open.saturating_sub(bytes);
        }
    }

    /// Begins a read that was put back. Its answer cannot be stopped again, so such reads run one at a time.
    pub(crate) fn begin_repeat(&mut self, now: Monotonic) -> Result<(), Throttle> {
        within(Limit::Work, self.next_repeat, now, Duration::ZERO)?;
        self.next_repeat = now.after(REPEAT_WITHIN);
        Ok(())
    }

    pub(crate) fn end_repeat(&mut self) {
        self.next_repeat = Monotonic(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_wait_for_answers_but_not_for_a_partition_that_is_stuck() {
        let (mut pace, began) = (Pace::default(), Monotonic(5 * PERIOD_NS));
        pace.begin_write(began, WRITES_SHARED);
        let may = |pace: &Pace, period| pace.check_writes(Monotonic(period * PERIOD_NS), true).is_ok();
        assert_eq!([5, 6, 7].map(|period| may(&pace, period)), [false, false, true]);
        assert!(pace.check_writes(began, false).is_ok());
        pace.end_write(began, 1);
        assert!(may(&pace, 5));
    }
}
