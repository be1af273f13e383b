//! The catalog's goals for the partitions that this shard leads: their settings, and their deletion.
//!
//! A leader compares its log with its node's copy of the catalog, proposes the entry that is missing, and reports to the
//! core when that entry is committed. The proposal is made at once, because a new partition takes no record before it.
//! Reports wait a moment for each other.

use super::{NEVER, REPEAT_AFTER, REPORT_AFTER, ReplicaSet, ReplicaView};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_metadata::{Command, Eras, Goal, ITEMS_MAX, PartitionMap};
use tidelog_types::{Monotonic, PartitionId};

/// The partitions that may differ from the catalog.
#[derive(Debug)]
pub(super) struct Goals {
    /// Partitions whose leader or entry in the map has changed since the last check.
    changed: BTreeSet<PartitionId>,
    /// Partitions that differ, each with the time from which it is reported.
    open: BTreeMap<PartitionId, Monotonic>,
    /// The time of the next check of all open partitions.
    check_at: Monotonic,
}

/// The work that a check found to be due.
#[derive(Debug, Default)]
pub(crate) struct GoalsDue {
    /// Leaders whose committed log lacks an entry. They may have proposed it already.
    pub(crate) to_pursue: Vec<(PartitionId, Goal)>,
    /// The report for the core. It may be lost.
    pub(crate) report: Option<Command>,
}

/// The next step of a partition that differs from the catalog.
enum GoalStep {
    Pursue(Goal),
    Report(Goal),
}

impl Default for Goals {
    fn default() -> Goals {
        Goals { changed: BTreeSet::new(), open: BTreeMap::new(), check_at: NEVER }
    }
}

impl Goals {
    /// Includes a partition in the next check.
    pub(super) fn watch(&mut self, partition: PartitionId) {
        self.changed.insert(partition);
    }

    /// The time of the next check.
    pub(super) fn deadline(&self) -> Monotonic {
        if self.changed.is_empty() { self.check_at } else { Monotonic(0) }
    }

    /// Checks the partitions that have changed, and all open ones if that is due.
    pub(super) fn check(
        &mut self,
        now: Monotonic,
        map: &PartitionMap,
        replicas: &impl ReplicaSet,
    ) -> GoalsDue {
        let mut due = GoalsDue::default();
        if now >= self.check_at {
            self.check_open(now, map, replicas, &mut due);
        }
        for partition in std::mem::take(&mut self.changed) {
            let Some(step) = next_step(partition, map, replicas) else { continue };
            if let GoalStep::Pursue(goal) = step {
                due.to_pursue.push((partition, goal));
            }
            self.open.insert(partition, now);
            self.check_at = self.check_at.min(now.after(REPORT_AFTER));
        }
        due
    }

    fn check_open(
        &mut self,
        now: Monotonic,
        map: &PartitionMap,
        replicas: &impl ReplicaSet,
        due: &mut GoalsDue,
    ) {
        let (mut reports, mut again) = (Vec::new(), REPEAT_AFTER);
        self.open.retain(|&partition, report_at| {
            match next_step(partition, map, replicas) {
                None => return false,
                Some(GoalStep::Pursue(goal)) => {
                    due.to_pursue.push((partition, goal));
                    again = REPORT_AFTER;
                }
                Some(GoalStep::Report(_)) if now < *report_at => {}
                Some(GoalStep::Report(_)) if reports.len() >= ITEMS_MAX => again = REPORT_AFTER,
                Some(GoalStep::Report(attained)) => {
                    *report_at = now.after(REPEAT_AFTER);
                    reports.push((partition, attained));
                }
            }
            true
        });
        self.check_at = if self.open.is_empty() { NEVER } else { now.after(again) };
        due.report = (!reports.is_empty()).then_some(Command::Attained(reports));
    }
}

/// Returns `None` if the partition is not led here, or if its log and the catalog agree.
fn next_step(partition: PartitionId, map: &PartitionMap, replicas: &impl ReplicaSet) -> Option<GoalStep> {
    let (leader, held) = (replicas.led(partition)?, map.held(partition)?);
    let goal = map.log(held.log)?.goal();
    let Some(attained) = leader.attained().filter(|attained| attained.meets(&goal)) else {
        return Some(GoalStep::Pursue(goal));
    };
    // The core may have lost a deletion or newer settings with the end of its log.
    let is_ahead = attained.deleted || attained.version > goal.version;
    let has_new_era = Eras { partition: attained.era, core: map.era() }.any_after(held.compared);
    (held.pending || is_ahead || has_new_era).then_some(GoalStep::Report(attained))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::fixtures::{Cluster, FakeReplica, P, at, replicas};

    #[test]
    fn a_deletion_is_proposed_at_once_and_reported_only_when_it_is_committed() {
        let (mut cluster, mut goals) = (Cluster::new(3, &[&[1, 2, 3]]), Goals::default());
        let live = replicas([FakeReplica::leader(&[1, 2, 3])]);
        goals.watch(P);
        assert!(goals.check(at(0), cluster.map(), &live).to_pursue.is_empty() && goals.deadline() == NEVER);
        cluster.apply([Command::DeleteLog { log: cluster.map().held(P).unwrap().log, force: false }]);
        let attained = cluster.map().goal(P).unwrap();
        goals.watch(P);
        for ms in [100, 120] {
            assert!(goals.deadline() <= at(ms));
            let due = goals.check(at(ms), cluster.map(), &live);
            assert_eq!((due.to_pursue, due.report), (vec![(P, attained)], None));
        }
        let deleted = replicas([FakeReplica { attained, ..FakeReplica::leader(&[1, 2, 3]) }]);
        let [first, early, again] =
            [140, 639, 640].map(|ms| goals.check(at(ms), cluster.map(), &deleted).report);
        assert!(first.is_some() && early.is_none() && again == first);
        cluster.apply(first);
        assert_eq!((goals.check(at(1140), cluster.map(), &deleted).report, goals.deadline()), (None, NEVER));
    }

    #[test]
    fn a_leader_with_an_old_catalog_does_not_go_back_to_its_settings() {
        let (cluster, mut goals) = (Cluster::new(3, &[&[1, 2, 3]]), Goals::default());
        let attained = Goal { version: 7, ..Goal::default() };
        let ahead = replicas([FakeReplica { attained, ..FakeReplica::leader(&[1, 2, 3]) }]);
        goals.watch(P);
        assert!(goals.check(at(0), cluster.map(), &ahead).to_pursue.is_empty());
        assert_eq!(
            goals.check(at(20), cluster.map(), &ahead).report,
            Some(Command::Attained(vec![(P, attained)]))
        );
    }
}
