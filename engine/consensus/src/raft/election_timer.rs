//! The election timer: the time at which a replica without a leader campaigns.
//!
//! The wait is randomized so that replicas rarely campaign at the same time. The timer only decides when a campaign
//! begins, so safety does not depend on it. It does not know the replica's role, or whether the replica may campaign.

use core::time::Duration;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use tidelog_types::Monotonic;

/// The wait is divided by this factor after the leader's process has exited.
const EXPEDITE_DIVISOR: u64 = 5;
/// The number of campaigns that use the shortened wait after the leader's process has exited.
const EXPEDITED_CAMPAIGNS: u32 = 5;
/// After its lease promise ends, a replica campaigns within the election timeout divided by this factor.
const LEASE_JITTER_DIVISOR: u64 = 10;
/// The longest time over which expedited campaigns are spread, about 18 minutes. It keeps the arithmetic within `u64`.
const EXPEDITE_WINDOW_MAX_NS: u128 = 1 << 40;

/// The election timer of one replica. In all methods, `timeout` is the configured election timeout.
#[derive(Clone, Debug)]
pub(super) struct ElectionTimer {
    deadline: Monotonic,
    /// The length of the current wait, drawn from [1, 2) election timeouts.
    wait_ns: u64,
    random: SplitMix64,
    /// The number of remaining campaigns with a shortened wait.
    expedited_campaigns: u32,
    /// The end of the last process pause that restarted the wait.
    last_pause_end: Option<Monotonic>,
}

impl ElectionTimer {
    /// Creates a timer that is due immediately.
    pub(super) fn new(seed: u64, now: Monotonic) -> ElectionTimer {
        let random = SplitMix64::seed_from_u64(seed);
        ElectionTimer { deadline: now, wait_ns: 0, random, expedited_campaigns: 0, last_pause_end: None }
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
        let timeout = if self.expedited_campaigns > 0 { timeout / EXPEDITE_DIVISOR } else { timeout };
        self.wait_ns = timeout.saturating_add(self.random_below(timeout));
        self.restart_from(now);
    }

    /// Restarts the current wait from `start`, the time of the last contact with a leader.
    pub(super) fn restart_from(&mut self, start: Monotonic) {
        self.deadline = start.after(Duration::from_nanos(self.wait_ns));
    }

    /// Sets the deadline without changing the length of later waits.
    pub(super) fn expire_at(&mut self, deadline: Monotonic) {
        self.deadline = deadline;
    }

    /// Sets the deadline shortly after `end`, the end of a lease promise.
    pub(super) fn expire_after_lease(&mut self, end: Monotonic, timeout: Duration) {
        let timeout = u64::try_from(timeout.as_nanos()).unwrap_or(u64::MAX);
        self.deadline = end.after(Duration::from_nanos(self.random_below(timeout / LEASE_JITTER_DIVISOR)));
    }

    /// Extends an expired wait by one timeout, so that other replicas campaign first. Returns false if the wait has
    /// already been extended.
    pub(super) fn defer_campaign(&mut self, now: Monotonic, timeout: Duration) -> bool {
        let can_extend = Duration::from_nanos(self.wait_ns) < timeout * 2;
        if can_extend {
            self.wait_ns = self.wait_ns.saturating_add(u64::try_from(timeout.as_nanos()).unwrap_or(u64::MAX));
            self.deadline = now.after(timeout);
        }
        can_extend
    }

    /// Expires `within` the given time and shortens the next waits, because the leader's process has exited. That time
    /// is divided into `slot_count` slots, one per voter. Each voter campaigns in the first half of its own `slot`,
    /// which avoids split votes.
    pub(super) fn expedite(&mut self, now: Monotonic, within: Duration, (slot, slot_count): (u64, u64)) {
        self.expedited_campaigns = EXPEDITED_CAMPAIGNS;
        let slot_ns = within.as_nanos().min(EXPEDITE_WINDOW_MAX_NS) as u64 / slot_count;
        let wait_ns = slot * slot_ns + self.random_below(slot_ns / 2);
        self.deadline = self.deadline.min(now.after(Duration::from_nanos(wait_ns)));
    }

    /// Restores the full length of later waits, because there is a leader or a candidate to wait for.
    pub(super) fn end_expediting(&mut self) {
        self.expedited_campaigns = 0;
    }

    /// Restarts the timer for a campaign that begins now.
    pub(super) fn begin_campaign(&mut self, now: Monotonic, timeout: Duration) {
        self.restart(now, timeout);
        self.expedited_campaigns = self.expedited_campaigns.saturating_sub(1);
    }

    /// Restarts the timer after a process pause, unless there has been no contact with a leader since the last pause
    /// that restarted it. Otherwise repeated pauses would postpone the campaign forever. Nothing changes if a leader
    /// was heard from after the pause, which ended at `now`.
    pub(super) fn restart_after_pause(
        &mut self,
        now: Monotonic,
        last_heard: Option<Monotonic>,
        timeout: Duration,
    ) {
        if last_heard <= Some(now) && self.last_pause_end <= last_heard && self.last_pause_end != Some(now) {
            self.last_pause_end = Some(now);
            self.restart(now, timeout);
        }
    }

    /// Returns a random number below `bound`, or 0 if `bound` is 0.
    fn random_below(&mut self, bound: u64) -> u64 {
        self.random.next_u64() % bound.max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::fixtures::clock_at;

    const TIMEOUT: Duration = Duration::from_millis(100);

    #[test]
    fn leader_exit_shortens_limited_number_of_waits() {
        let mut timer = ElectionTimer::new(1, clock_at(0));
        timer.restart(clock_at(0), TIMEOUT);
        // The second of two slots in 8 ms lasts from 4 to 8 ms.
        timer.expedite(clock_at(0), Duration::from_millis(8), (1, 2));
        assert!(
            (clock_at(4)..clock_at(6)).contains(&timer.deadline()),
            "the deadline is in the first half of the slot"
        );
        // A shortened wait is a fifth of the usual 100 to 200 ms.
        for _ in 0..EXPEDITED_CAMPAIGNS {
            timer.begin_campaign(clock_at(0), TIMEOUT);
            assert!((clock_at(20)..clock_at(40)).contains(&timer.deadline()));
        }
        timer.begin_campaign(clock_at(0), TIMEOUT);
        assert!((clock_at(100)..clock_at(200)).contains(&timer.deadline()));
    }

    #[test]
    fn campaign_is_deferred_once_per_wait() {
        let mut timer = ElectionTimer::new(1, clock_at(0));
        timer.restart(clock_at(0), TIMEOUT);
        assert!(timer.defer_campaign(clock_at(200), TIMEOUT));
        assert_eq!(timer.deadline(), clock_at(300));
        assert!(!timer.defer_campaign(clock_at(300), TIMEOUT) && timer.is_due(clock_at(300)));
    }

    #[test]
    fn second_pause_restarts_timer_only_after_leader_contact() {
        let mut timer = ElectionTimer::new(1, clock_at(0));
        timer.restart_after_pause(clock_at(1000), None, TIMEOUT);
        assert!(!timer.is_due(clock_at(1000)));
        timer.restart_after_pause(clock_at(2000), Some(clock_at(999)), TIMEOUT);
        assert!(timer.is_due(clock_at(2000)));
        timer.restart_after_pause(clock_at(2000), Some(clock_at(1000)), TIMEOUT);
        assert!(!timer.is_due(clock_at(2000)));
        let deadline = timer.deadline();
        timer.restart_after_pause(clock_at(2000), Some(clock_at(2000)), TIMEOUT);
        timer.restart_after_pause(clock_at(2010), Some(clock_at(2020)), TIMEOUT);
        assert_eq!(
            timer.deadline(),
            deadline,
            "neither the same pause nor one before the last contact counts"
        );
    }
}
