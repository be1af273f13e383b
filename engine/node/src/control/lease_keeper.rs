//! The part of the core's leader in leases and tasks.
//!
//! Only the leader of the core reads a clock for leases. It expires a lease that was not renewed for its whole
//! duration. The command carries the lease's renewal count, so it changes nothing if the holder has renewed meanwhile.
//!
//! After an election, or after a pause of its own, the leader cannot know when holders last renewed, and restarts its
//! timers. So it also appends a tick to the core's log for each second of its work. These ticks add up over all
//! leaders, and can also expire a lease.

use std::time::Duration;
use tidelog_metadata::{Command, Core, ITEMS_MAX};
use tidelog_types::{Generation, Monotonic};

/// A gap this long between two checks means that the leader was paused. Renewals may still be queued for it.
const PAUSE: Duration = Duration::from_secs(1);
/// The minimum time between two ticks.
const TICK: Duration = Duration::from_secs(1);

/// The timers of the leases, while this node leads the core.
#[derive(Debug, Default)]
pub(super) struct LeaseKeeper {
    /// Each lease's id and renewal count, and the time at which that count was first seen, in the order of the ids.
    known: Vec<(u64, u64, Monotonic)>,
    looked: Monotonic,
    /// The time of the last tick, or at which the leader began to measure.
    ticked: Monotonic,
    /// The generation of the leadership.
    generation: Generation,
}

impl LeaseKeeper {
    /// Returns the commands that expire leases and assign tasks. The state may lack the last commands. So each decision
    /// names the state that it saw, and changes nothing if that is outdated.
    pub(super) fn check(&mut self, now: Monotonic, generation: Generation, state: &Core) -> Vec<Command> {
        let mut over = self.look(now, generation, state.leases());
        over.extend(state.overdue(generation).take(ITEMS_MAX));
        over.sort_unstable();
        over.dedup();
        let mut commands = Vec::from_iter(self.ticks().then_some(Command::Tick));
        if !over.is_empty() {
            tracing::info!(leases = ?over, "leases end that were not kept");
            commands.push(Command::Expire(over));
        }
        let decided = state.assignments();
        if !decided.is_empty() {
            commands.push(Command::Assign(decided));
        }
        commands
    }

    /// Checks all leases. Returns the expired ones, each with its renewal count.
    fn look(
        &mut self,
        now: Monotonic,
        generation: Generation,
        leases: impl Iterator<Item = (u64, u64, u32)>,
    ) -> Vec<(u64, u64)> {
        if now.since(self.looked) >= PAUSE || self.generation != generation {
            tidelog_types::Branch::LeaseTimesRenewed.mark_if(!self.known.is_empty());
            self.known.clear();
            self.ticked = now;
        }
        self.generation = generation;
        self.looked = now;
        let mut before = std::mem::take(&mut self.known).into_iter().peekable();
        let mut over = Vec::new();
        for (id, kept, time_ms) in leases {
            while before.next_if(|known| known.0 < id).is_some() {}
            let since = before.next_if(|known| known.0 == id).filter(|known| known.1 == kept);
            let since = since.map_or(now, |known| known.2);
            self.known.push((id, kept, since));
            if now.since(since) >= Duration::from_millis(u64::from(time_ms)) && over.len() < ITEMS_MAX {
                over.push((id, kept));
            }
        }
        over
    }

    /// Whether a tick is to be appended after this check.
    fn ticks(&mut self) -> bool {
        let is_due = !self.known.is_empty() && self.looked.since(self.ticked) >= TICK;
        if is_due {
            self.ticked = self.looked;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::fixtures::at;

    #[test]
    fn a_lease_ends_when_it_was_not_kept_for_its_whole_time() {
        let mut times = LeaseKeeper::default();
        let mut look =
            |ms, leases: &[(u64, u64, u32)]| times.look(at(ms), Generation(1), leases.iter().copied());
        assert_eq!(look(5000, &[(1, 0, 1000), (2, 7, 2000)]), []);
        assert_eq!(look(5900, &[(1, 0, 1000), (2, 7, 2000), (3, 0, 1000)]), []);
        assert_eq!(look(6000, &[(1, 0, 1000), (2, 7, 2000), (3, 0, 1000)]), [(1, 0)]);
        assert_eq!(look(6500, &[(1, 1, 1000), (2, 7, 2000), (3, 0, 1000)]), [], "it was kept meanwhile");
        assert_eq!(look(7000, &[(2, 7, 2000), (3, 0, 1000)]), [(2, 7), (3, 0)]);
    }

    #[test]
    fn a_leader_ticks_after_a_second_of_its_own_while_there_are_leases() {
        let mut times = LeaseKeeper::default();
        let mut ticks = |ms, generation, leases: usize| {
            times.look(at(ms), Generation(generation), [(1, 0, 9000)].into_iter().take(leases));
            times.ticks()
        };
        assert_eq!([5000, 5900, 6000, 6900].map(|ms| ticks(ms, 1, 1)), [false, false, true, false]);
        assert_eq!(
            [7000, 7900, 8000].map(|ms| ticks(ms, 3, 1)),
            [false, false, true],
            "another one led meanwhile"
        );
        assert_eq!([8900, 9100].map(|ms| ticks(ms, 3, 0)), [false, false]);
    }

    #[test]
    fn a_leader_measures_anew_after_a_pause_or_an_election() {
        let mut times = LeaseKeeper::default();
        let mut look =
            |ms, generation| times.look(at(ms), Generation(generation), [(1, 0, 1500)].into_iter());
        assert_eq!((look(100, 1), look(900, 1)), (vec![], vec![]));
        assert_eq!(look(2000, 1), [], "the leader stood still from 900 on");
        assert_eq!((look(2900, 1), look(3400, 3)), (vec![], vec![]));
        assert_eq!((look(4000, 3), look(4800, 3)), (vec![], vec![]), "another one led meanwhile");
        assert_eq!(look(4900, 3), [(1, 0)]);
    }
}
