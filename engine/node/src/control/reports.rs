//! A shard's reports to the consistent core about partition members and state machines. A report may be lost, so it is
//! repeated until the partition map reflects it.

use super::{MOVE_CHECK_INTERVAL, NEVER, REPORT_DELAY, RETRY_INTERVAL, ReplicaView, ReplicaViews};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidelog_metadata::{Command, ITEMS_MAX, PartitionMap, StateMachineReport};
use tidelog_types::{Monotonic, NodeId, PartitionId, Position};

/// The maximum number of partitions in one report.
const REPORT_PARTITIONS_MAX: usize = 256;
/// The maximum number of times that the interval between reports of a state machine doubles.
const BACKOFF_DOUBLINGS_MAX: u32 = 7;

/// Reports the members of the partitions that this shard leads.
#[derive(Debug, Default)]
pub(super) struct MemberReporter {
    /// Partitions that this shard may lead and whose current members may be missing from the map. Each has the position
    /// of the configuration that was last reported, and the time at which that report is repeated.
    unreported: BTreeMap<PartitionId, (Position, Monotonic)>,
}

impl MemberReporter {
    /// Includes a partition in the checks until the map shows its members or another node leads it.
    pub(super) fn watch(&mut self, partition: PartitionId) {
        self.unreported.entry(partition).or_default();
    }

    pub(super) fn is_idle(&self) -> bool {
        self.unreported.is_empty()
    }

    /// Returns the report that is due, and the time until the next check.
    pub(super) fn check(
        &mut self,
        now: Monotonic,
        map: &PartitionMap,
        replicas: &impl ReplicaViews,
    ) -> (Option<Command>, Duration) {
        let mut reports = Vec::new();
        let mut next_check_in = RETRY_INTERVAL;
        self.unreported.retain(|partition, (reported_position, repeat_at)| {
            let (Some(replica), Some(entry)) = (replicas.find_leader(*partition), map.entry(*partition))
            else {
                return false;
            };
            match replica.members_if_leader() {
                // The map already shows these members, or later ones.
                Some(members) if entry.reported && entry.members.position >= members.position => {
                    return false;
                }
                Some(members) if members.position == *reported_position && now < *repeat_at => {}
                Some(members) if reports.len() < REPORT_PARTITIONS_MAX => {
                    (*reported_position, *repeat_at) = (members.position, now.after(RETRY_INTERVAL));
                    reports.push((*partition, members));
                }
                // A membership change is in progress, or the report is full. The next step of the partition's move
                // waits for this report, so check again soon.
                _ => next_check_in = MOVE_CHECK_INTERVAL,
            }
            true
        });
        ((!reports.is_empty()).then_some(Command::ReportMembers(reports)), next_check_in)
    }
}

/// Reports for which partitions this shard runs a state machine, and for which it has a log-only replica, one that
/// stores the log without applying it.
#[derive(Debug, Default)]
pub(crate) struct StateMachineReporter {
    /// Partitions for which the map may be wrong, each with the number of reports sent so far and the time of the next
    /// report.
    pending: BTreeMap<PartitionId, (u32, Monotonic)>,
    /// The partitions for which this process has hosted a log-only replica. Reports made by earlier processes are
    /// withdrawn, because the application may have changed since.
    log_only: BTreeSet<PartitionId>,
    check_at: Option<Monotonic>,
}

impl StateMachineReporter {
    /// Includes a partition in the checks until the map is correct about this node's replica.
    pub(crate) fn watch(&mut self, now: Monotonic, partition: PartitionId) {
        self.pending.entry(partition).or_default();
        self.check_at = Some(self.deadline().min(now.after(REPORT_DELAY)));
    }

    pub(super) fn deadline(&self) -> Monotonic {
        self.check_at.unwrap_or(NEVER)
    }

    /// Returns whether a check is due, and if so schedules the next check.
    pub(super) fn begin_check(&mut self, now: Monotonic) -> bool {
        let is_due = now >= self.deadline();
        if is_due {
            self.check_at = Some(now.after(RETRY_INTERVAL));
        }
        is_due
    }

    /// Returns the report that is due.
    pub(crate) fn check(
        &mut self,
        now: Monotonic,
        node: NodeId,
        map: &PartitionMap,
        replicas: &impl ReplicaViews,
    ) -> Option<Command> {
        if !self.begin_check(now) {
            return None;
        }
        let mut reports = Vec::new();
        self.log_only.retain(|partition| map.entry(*partition).is_some());
        self.pending.retain(|&partition, (attempts, repeat_at)| {
            let Some(entry) = map.entry(partition) else { return false };
            let report = match replicas.find(partition) {
                Some(replica) if replica.has_state_machine() => StateMachineReport::Running(replica.schema()),
                Some(_) => {
                    self.log_only.extend(entry.state_machines.has_state_machine.then_some(partition));
                    StateMachineReport::LogOnly
                }
                // Without a replica, this process's own log-only report stands, and any other report is withdrawn.
                None if self.log_only.contains(&partition) => return false,
                None => StateMachineReport::Unknown,
            };
            let changes_map = entry.accepts_report(node, report);
            if changes_map && now >= *repeat_at && reports.len() < ITEMS_MAX {
                (*repeat_at, *attempts) = (
                    now.after(RETRY_INTERVAL * (1 << *attempts)),
                    (*attempts + 1).min(BACKOFF_DOUBLINGS_MAX),
                );
                reports.push((partition, report));
            }
            changes_map
        });
        self.check_at =
            self.pending.values().map(|(_, repeat_at)| now.after(REPORT_DELAY).max(*repeat_at)).min();
        (!reports.is_empty()).then_some(Command::ReportStateMachines { node, reports })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::fixtures::{Cluster, FakeReplica, P, at, replicas};

    #[test]
    fn stable_members_are_reported_until_map_shows_them() {
        let cluster = Cluster::new(3, &[&[1, 2, 3]]);
        let mut reporter = MemberReporter::default();
        reporter.watch(P);
        let mut check = |ms, is_stable| {
            let replicas = replicas([FakeReplica { is_stable, ..FakeReplica::leader(&[1, 2, 3]) }]);
            let (report, next_check_in) = reporter.check(at(ms), cluster.map(), &replicas);
            (report.is_some(), next_check_in)
        };
        assert_eq!(check(0, false), (false, MOVE_CHECK_INTERVAL));
        // The report is never applied to the map, so it is repeated after `RETRY_INTERVAL` (500 ms).
        assert_eq!([50, 549, 550].map(|ms| check(ms, true).0), [true, false, true]);
    }
}
