//! Lease expiry and task assignment, which the leader of the consistent core performs. These are the leases that
//! clients hold in the core, not Raft leader leases. Tasks are units of work that the core distributes among the
//! members of a task group.
//!
//! Only the core's leader reads a clock for leases. It expires a lease that was not renewed within its TTL. The command
//! carries the lease's renewal count, so it has no effect if the holder has renewed in the meantime.
//!
//! After an election, or after its process was paused, the leader cannot know when holders last renewed, so it restarts
//! its timers. Because frequent elections could then keep a dead lease alive, the leader also appends a `Command::Tick`
//! to the core's log for each second that it runs. These ticks add up across all leaders, and can also expire a lease.

use std::time::Duration;
use tidelog_metadata::{Command, Core, ITEMS_MAX};
use tidelog_types::{Generation, Monotonic};

/// A gap this long between two checks means that the leader was paused. Renewals may still be queued for it.
const PAUSE_THRESHOLD: Duration = Duration::from_secs(1);
/// The minimum time between two `Command::Tick` entries.
const TICK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the lease timers while this node leads the core.
#[derive(Debug, Default)]
pub(super) struct LeaseManager {
    /// Each lease's id, its renewal count, and the time at which that count was first seen, sorted by id.
    timers: Vec<(u64, u64, Monotonic)>,
    checked_at: Monotonic,
    /// The time of the last tick, or the time at which the leader restarted its timers.
    ticked_at: Monotonic,
    /// The generation in which this node leads the core.
    generation: Generation,
}

impl LeaseManager {
    /// Returns the commands that expire leases and assign tasks. `state` may not include the latest commands, so each
    /// decision names the state that it is based on, and has no effect if that state is stale.
    pub(super) fn check(&mut self, now: Monotonic, generation: Generation, state: &Core) -> Vec<Command> {
        let mut expired = self.update_timers(now, generation, state.leases());
        expired.extend(state.overdue(generation).take(ITEMS_MAX));
        expired.sort_unstable();
        expired.dedup();
        let mut commands = Vec::from_iter(self.take_due_tick().then_some(Command::Tick));
        if !expired.is_empty() {
            tracing::info!(leases = ?expired, "expiring leases that were not renewed");
            commands.push(Command::Expire(expired));
        }
        let assignments = state.assignments();
        if !assignments.is_empty() {
            commands.push(Command::Assign(assignments));
        }
        commands
    }

    /// Updates the timers of all `leases`, each given as its id, renewal count and TTL in milliseconds. Returns the id
    /// and renewal count of each expired lease.
    fn update_timers(
        &mut self,
        now: Monotonic,
        generation: Generation,
        leases: impl Iterator<Item = (u64, u64, u32)>,
    ) -> Vec<(u64, u64)> {
        if now.since(self.checked_at) >= PAUSE_THRESHOLD || self.generation != generation {
            tidelog_types::Branch::LeaseTimersRestarted.mark_if(!self.timers.is_empty());
            self.timers.clear();
            self.ticked_at = now;
        }
        self.generation = generation;
        self.checked_at = now;
        let mut old_timers = std::mem::take(&mut self.timers).into_iter().peekable();
        let mut expired = Vec::new();
        for (id, renewals, ttl_ms) in leases {
            // Both lists are sorted by id, so the old timers before this id belong to leases that have ended.
            while old_timers.next_if(|(timer_id, ..)| *timer_id < id).is_some() {}
            // The old timer keeps running only if the lease has not been renewed since the last check.
            let running_timer = old_timers
                .next_if(|(timer_id, ..)| *timer_id == id)
                .filter(|(_, seen_renewals, _)| *seen_renewals == renewals);
            let since = running_timer.map_or(now, |(.., since)| since);
            self.timers.push((id, renewals, since));
            if now.since(since) >= Duration::from_millis(u64::from(ttl_ms)) && expired.len() < ITEMS_MAX {
                expired.push((id, renewals));
            }
        }
        expired
    }

    /// Returns whether a tick must be appended after this check, and if so, restarts the tick interval.
    fn take_due_tick(&mut self) -> bool {
        let is_due = !self.timers.is_empty() && self.checked_at.since(self.ticked_at) >= TICK_INTERVAL;
        if is_due {
            self.ticked_at = self.checked_at;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::fixtures::at;

    #[test]
    fn lease_expires_if_not_renewed_within_ttl() {
        let mut manager = LeaseManager::default();
        // A lease is (id, renewal count, TTL in milliseconds), and an expired lease is (id, renewal count).
        let mut expired_at = |ms, leases: &[(u64, u64, u32)]| {
            manager.update_timers(at(ms), Generation(1), leases.iter().copied())
        };
        assert_eq!(expired_at(5000, &[(1, 0, 1000), (2, 7, 2000)]), []);
        assert_eq!(expired_at(5900, &[(1, 0, 1000), (2, 7, 2000), (3, 0, 1000)]), []);
        assert_eq!(expired_at(6000, &[(1, 0, 1000), (2, 7, 2000), (3, 0, 1000)]), [(1, 0)]);
        assert_eq!(
            expired_at(6500, &[(1, 1, 1000), (2, 7, 2000), (3, 0, 1000)]),
            [],
            "lease 1 was renewed in between"
        );
        assert_eq!(expired_at(7000, &[(2, 7, 2000), (3, 0, 1000)]), [(2, 7), (3, 0)]);
    }

    #[test]
    fn leader_ticks_every_second_while_leases_exist() {
        let mut manager = LeaseManager::default();
        let mut ticks_at = |ms, generation, lease_count: usize| {
            manager.update_timers(
                at(ms),
                Generation(generation),
                [(1, 0, 9000)].into_iter().take(lease_count),
            );
            manager.take_due_tick()
        };
        assert_eq!([5000, 5900, 6000, 6900].map(|ms| ticks_at(ms, 1, 1)), [false, false, true, false]);
        assert_eq!(
            [7000, 7900, 8000].map(|ms| ticks_at(ms, 3, 1)),
            [false, false, true],
            "another node led in between"
        );
        assert_eq!([8900, 9100].map(|ms| ticks_at(ms, 3, 0)), [false, false]);
    }

    #[test]
    fn timers_restart_after_pause_or_election() {
        let mut manager = LeaseManager::default();
        let mut expired_at = |ms, generation| {
            manager.update_timers(at(ms), Generation(generation), [(1, 0, 1500)].into_iter())
        };
        assert_eq!((expired_at(100, 1), expired_at(900, 1)), (vec![], vec![]));
        assert_eq!(expired_at(2000, 1), [], "the leader was paused from 900 ms on");
        assert_eq!((expired_at(2900, 1), expired_at(3400, 3)), (vec![], vec![]));
        assert_eq!(
            (expired_at(4000, 3), expired_at(4800, 3)),
            (vec![], vec![]),
            "another node led in between"
        );
        assert_eq!(expired_at(4900, 3), [(1, 0)]);
    }
}
