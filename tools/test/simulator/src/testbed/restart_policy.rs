//! When a node starts again after its process has ended, and whether it loses power during that start.
//!
//! The testbed follows this policy while faults are injected. The policy only decides; it starts nothing.

use crate::schedule::Schedule;
use std::collections::BTreeMap;
use tidelog_sim::{CrashPoint, Random};

/// The rules for restarting nodes.
#[derive(Debug)]
pub(crate) struct RestartPolicy {
    /// The range of the time for which a node stays down.
    downtime_ns: (u64, u64),
    /// Whether some starts lose power during WAL recovery.
    crashes_in_recovery: bool,
    /// The times at which a fault needs certain nodes to come back after a crash, by node.
    planned_restarts: BTreeMap<u64, u64>,
}

impl RestartPolicy {
    pub(crate) fn new(downtime_ns: (u64, u64), crashes_in_recovery: bool) -> RestartPolicy {
        RestartPolicy { downtime_ns, crashes_in_recovery, planned_restarts: BTreeMap::new() }
    }

    /// Returns the longest random downtime.
    pub(crate) fn downtime_max_ns(&self) -> u64 {
        self.downtime_ns.1
    }

    /// Keeps a node down until `at_ns`, if it crashes before that time.
    pub(crate) fn plan_restart(&mut self, node: u64, at_ns: u64) {
        self.planned_restarts.insert(node, at_ns);
    }

    /// Gives a node random downtimes again.
    pub(crate) fn cancel_planned_restart(&mut self, node: u64) {
        self.planned_restarts.remove(&node);
    }

    /// Draws how long a node stays down.
    pub(super) fn draw_downtime_ns(&self, random: &mut Random) -> u64 {
        random.between(self.downtime_ns)
    }

    /// Returns the time at which a node that has just crashed starts again.
    pub(super) fn restart_after_crash(&self, node: u64, now_ns: u64, random: &mut Random) -> u64 {
        let unplanned = now_ns + self.draw_downtime_ns(random);
        self.planned_restarts.get(&node).copied().filter(|at_ns| *at_ns > now_ns).unwrap_or(unplanned)
    }

    /// Draws whether a start loses power during WAL recovery, and at which disk operation.
    pub(super) fn draw_crash_in_recovery(&self, random: &mut Random) -> Option<(u64, CrashPoint)> {
        (self.crashes_in_recovery && random.below(3) == 0).then(|| Schedule::draw_crash_point(random, 24))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn planned_restart_applies_until_it_has_passed_or_is_cancelled() {
        let mut random = Random::new(1);
        let mut policy = RestartPolicy::new((10, 10), false);
        policy.plan_restart(1, 500);
        assert_eq!(policy.restart_after_crash(1, 100, &mut random), 500);
        assert_eq!(policy.restart_after_crash(2, 100, &mut random), 110);
        assert_eq!(policy.restart_after_crash(1, 500, &mut random), 510);
        policy.cancel_planned_restart(1);
        assert_eq!(policy.restart_after_crash(1, 100, &mut random), 110);
    }
}
