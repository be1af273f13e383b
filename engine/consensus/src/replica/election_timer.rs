//! The election timer: the time at which a replica without a leader campaigns.
//!
//! The wait is random, so that replicas rarely campaign at once. The timer only decides when a campaign begins, so
//! safety does not depend on it. It does not know the replica's role, or whether the replica may campaign.

use core::time::Duration;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{RngCore, SeedableRng};
use tidelog_types::Monotonic;

/// The wait is divided by this after the leader's process has ended.
const HASTE: u64 = 5;
/// The number of campaigns with a shortened wait after a leader's process has ended.
const HASTY_CAMPAIGNS: u32 = 5;
/// After its lease promise ends, a replica campaigns within the election time-out divided by this.
const LEASE_JITTER: u64 = 10;

/// The election timer of one replica. `timeout` is always the election time-out.
#[derive(Clone, Debug)]
pub(super) struct ElectionTimer {
    deadline: Monotonic,
    /// The length of the current wait, drawn from [1, 2) election time-outs.
    wait: Duration,
    random: SplitMix64,
    /// The remaining campaigns with a shortened wait.
    hasty: u32,
    /// The end of the last process pause that restarted the wait.
    excused: Option<Monotonic>,
}

impl ElectionTimer {
    /// Creates a timer that is due at once.
    pub(super) fn new(seed: u64, now: Monotonic) -> ElectionTimer {
        let random = SplitMix64::seed_from_u64(seed);
        ElectionTimer { deadline: now, wait: Duration::ZERO, random, hasty: 0, excused: None }
    }

    #[inline]
    pub(super) fn deadline(&self) -> Monotonic {
        self.deadline
    }

    pub(super) fn is_due(&self, now: Monotonic) -> bool {
        now >= self.deadline
    }

    /// Draws a new wait and starts it. The wait is a fifth as long if the last leader is known to be gone.
    pub(super) fn restart(&mut self, now: Monotonic, timeout: Duration) {
        let timeout = u64::try_from(timeout.as_nanos()).unwrap_or(u64::MAX / 2);
        let timeout = if self.hasty > 0 { timeout / HASTE } else { timeout };
        self.wait = Duration::from_nanos(timeout.saturating_add(self.draw(timeout)));
        self.run_from(now);
    }

    /// Counts the current wait from `start`, the last sign of a leader.
    pub(super) fn run_from(&mut self, start: Monotonic) {
        self.deadline = start.after(self.wait);
    }

    /// Sets the deadline, and keeps the length of later waits.
    pub(super) fn expire_at(&mut self, deadline: Monotonic) {
        self.deadline = deadline;
    }

    /// Sets the deadline shortly after `end`, the end of a lease promise.
    pub(super) fn expire_after_lease(&mut self, end: Monotonic, timeout: Duration) {
        let timeout = u64::try_from(timeout.as_nanos()).unwrap_or(u64::MAX);
        self.deadline = end.after(Duration::from_nanos(self.draw(timeout / LEASE_JITTER)));
    }

    /// Lengthens an expired wait by one time-out, so that other replicas campaign first. Returns false if the wait was
    /// long enough already.
    pub(super) fn defer_campaign(&mut self, now: Monotonic, timeout: Duration) -> bool {
        let is_short = self.wait < timeout * 2;
        if is_short {
            self.wait += timeout;
            self.deadline = now.after(timeout);
        }
        is_short
    }

    /// Expires `within` the given time, and shortens the next waits, because the leader's process has ended. Each of
    /// `turns` voters has a share of that time, and campaigns in its first half, so that no two split the votes.
    pub(super) fn expedite(&mut self, now: Monotonic, within: Duration, (turn, turns): (u64, u64)) {
        self.hasty = HASTY_CAMPAIGNS;
        let share = within.as_nanos().min(1 << 40) as u64 / turns;
        let wait = turn * share + self.draw(share / 2);
        self.deadline = self.deadline.min(now.after(Duration::from_nanos(wait)));
    }

    /// Gives later waits their full length, because there is a leader or a candidate to wait for.
    pub(super) fn end_expediting(&mut self) {
        self.hasty = 0;
    }

    /// Restarts the timer for a campaign that begins now.
    pub(super) fn begin_campaign(&mut self, now: Monotonic, timeout: Duration) {
        self.restart(now, timeout);
        self.hasty = self.hasty.saturating_sub(1);
    }

    /// Restarts the timer after a process pause, unless no leader was `heard` since the last pause that restarted it.
    pub(super) fn restart_after_pause(
        &mut self,
        now: Monotonic,
        heard: Option<Monotonic>,
        timeout: Duration,
    ) {
        if self.excused.is_none_or(|before| heard.is_some_and(|heard| heard >= before)) {
            self.excused = Some(now);
            self.restart(now, timeout);
        }
    }

    /// Returns a random number below `bound`, or 0 if that is 0.
    fn draw(&mut self, bound: u64) -> u64 {
        self.random.next_u64() % bound.max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::at;

    const TIMEOUT: Duration = Duration::from_millis(100);

    #[test]
    fn only_a_few_waits_are_short_after_the_leaders_process_ended() {
        let mut timer = ElectionTimer::new(1, at(0));
        timer.restart(at(0), TIMEOUT);
        timer.expedite(at(0), Duration::from_millis(8), (1, 2));
        assert!((at(4)..at(6)).contains(&timer.deadline()), "in the first half of its share");
        for _ in 0..HASTY_CAMPAIGNS {
            timer.begin_campaign(at(0), TIMEOUT);
            assert!((at(20)..at(40)).contains(&timer.deadline()));
        }
        timer.begin_campaign(at(0), TIMEOUT);
        assert!((at(100)..at(200)).contains(&timer.deadline()));
    }

    #[test]
    fn a_replica_stands_back_once_for_each_wait() {
        let mut timer = ElectionTimer::new(1, at(0));
        timer.restart(at(0), TIMEOUT);
        assert!(timer.defer_campaign(at(200), TIMEOUT));
        assert_eq!(timer.deadline(), at(300));
        assert!(!timer.defer_campaign(at(300), TIMEOUT) && timer.is_due(at(300)));
    }

    #[test]
    fn a_second_pause_is_excused_only_if_a_leader_was_heard_since_the_first() {
        let mut timer = ElectionTimer::new(1, at(0));
        timer.restart_after_pause(at(1000), None, TIMEOUT);
        assert!(!timer.is_due(at(1000)));
        timer.restart_after_pause(at(2000), Some(at(999)), TIMEOUT);
        assert!(timer.is_due(at(2000)));
        timer.restart_after_pause(at(2000), Some(at(1000)), TIMEOUT);
        assert!(!timer.is_due(at(2000)));
    }
}
