//! [`TimerBudget`]: how many of its replicas' timers a shard runs.
//!
//! Timers start elections and send heartbeats, so they cause most of the work that does not come from clients. A shard
//! that ran all due timers of thousands of replicas while it is short of CPU time would respond too late, which makes
//! further timers expire on all nodes, and the cluster would never recover. The budget breaks that loop in two ways:
//!
//! - A tick runs only a few timers, so shard heartbeats and other inputs are served in between.
//! - A heartbeat interval has an allowance of timers, which is halved when the shard loses time while it runs timers,
//!   and grows again otherwise, like TCP's congestion window.
//!
//! Timers run in the order of their deadlines, so each one only gets later.

use std::time::Duration;
use tidelog_types::Monotonic;

/// The maximum number of timers in one tick.
const TICK_TIMERS_MAX: usize = 128;
/// The limits of the allowance. The upper one is more than a shard can run in an interval of the default length.
const ALLOWANCE_MIN: usize = 4;
const ALLOWANCE_MAX: usize = 8192;
/// Without lost time, the allowance grows by itself divided by this number in each interval.
const GROWTH_DIVISOR: usize = 8;

#[derive(Debug, Default)]
pub(super) struct TimerBudget {
    /// The heartbeat interval. A tick that is this late has lost time.
    interval: Duration,
    interval_ends_at: Monotonic,
    allowance: usize,
    /// The timers that have run in the current interval.
    used: usize,
    /// Whether a tick of the current interval has left due timers for later.
    has_deferred: bool,
    /// Whether the shard has lost time since the current interval began.
    has_lost_time: bool,
    /// The time since which every tick has left due timers for later.
    backlog_since: Option<Monotonic>,
}

impl TimerBudget {
    pub(super) fn new(interval: Duration) -> TimerBudget {
        TimerBudget { interval, allowance: ALLOWANCE_MAX, ..TimerBudget::default() }
    }

    /// Records how late a tick has begun, or how long the one before it took.
    pub(super) fn on_lost_time(&mut self, lost_time: Duration) {
        self.has_lost_time |= lost_time >= self.interval;
    }

    /// Returns how many timers this tick may run.
    pub(super) fn begin_tick(&mut self, now: Monotonic) -> usize {
        if now >= self.interval_ends_at {
            let has_lost_time = std::mem::take(&mut self.has_lost_time);
            self.allowance = match std::mem::take(&mut self.has_deferred) {
                true if has_lost_time => (self.used.min(self.allowance) / 2).max(ALLOWANCE_MIN),
                // The timers were not the cause, but there is no room for more of them either.
                false if has_lost_time => self.allowance,
                _ => (self.allowance + self.allowance.div_ceil(GROWTH_DIVISOR)).min(ALLOWANCE_MAX),
            };
            (self.used, self.interval_ends_at) = (0, now.after(self.interval));
        }
        TICK_TIMERS_MAX.min(self.allowance - self.used)
    }

    /// Records that this tick has run `count` timers, and whether further ones are due.
    pub(super) fn end_tick(&mut self, now: Monotonic, count: usize, has_deferred: bool) {
        self.used += count;
        self.has_deferred |= has_deferred;
        self.backlog_since = has_deferred.then(|| self.backlog_since.unwrap_or(now));
    }

    /// Returns how long this budget has delayed a timer that was due at `due_at`, and runs `now`.
    pub(super) fn delay_of(&self, due_at: Monotonic, now: Monotonic) -> Duration {
        self.backlog_since.map_or(Duration::ZERO, |since| now.since(since.max(due_at)))
    }

    /// Returns the time from which a timer that is due at `due_at` may run.
    #[inline]
    pub(super) fn permitted_at(&self, due_at: Monotonic) -> Monotonic {
        if self.used < self.allowance { due_at } else { due_at.max(self.interval_ends_at) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(50);

    /// Runs the ticks of an interval in which `due_count` timers are due, and returns how many of them ran.
    fn run_interval(budget: &mut TimerBudget, number: u32, due_count: usize, loses_time: bool) -> usize {
        let now = Monotonic(0).after(INTERVAL * number);
        let mut count = 0;
        while count < due_count && (count == 0 || budget.permitted_at(now) == now) {
            let tick_count = budget.begin_tick(now).min(due_count - count);
            assert!((1..=TICK_TIMERS_MAX).contains(&tick_count));
            count += tick_count;
            budget.end_tick(now, tick_count, count < due_count);
        }
        budget.on_lost_time(if loses_time { INTERVAL } else { Duration::ZERO });
        count
    }

    #[test]
    fn backlog_of_timers_is_slowed_down_while_the_shard_loses_time() {
        let budget = &mut TimerBudget::new(INTERVAL);
        let intervals = [(0, true), (1, true), (2, false), (3, false)];
        let counts = intervals.map(|(number, loses_time)| run_interval(budget, number, 1000, loses_time));
        assert_eq!(counts, [1000, 500, 250, 282]);
    }

    #[test]
    fn time_that_is_lost_without_a_backlog_does_not_slow_down_a_later_failover() {
        let budget = &mut TimerBudget::new(INTERVAL);
        (0..100).for_each(|number| _ = run_interval(budget, number, 10, true));
        assert_eq!(run_interval(budget, 100, 5000, false), 5000);
    }
}
