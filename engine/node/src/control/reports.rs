//! The reports of a shard to the consistent core. A report may be lost, so it is repeated until the map shows it.

use super::{NEVER, ORDERS_EVERY, REPEAT_AFTER, REPORT_AFTER, ReplicaSet, ReplicaView};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidelog_metadata::{Command, ITEMS_MAX, MachineReport, PartitionMap};
use tidelog_types::{Monotonic, NodeId, PartitionId, Position};

/// The maximum number of partitions in one report.
const REPORTED_MAX: usize = 256;
/// The maximum number of doublings of the time between two reports of a state machine.
const DOUBLINGS_MAX: u32 = 7;

/// Reports the members of the partitions that this shard leads.
#[derive(Debug, Default)]
pub(super) struct MemberReporter {
    /// Partitions that this shard may lead, and whose members the map may not have. Each has the configuration that
    /// was reported last, and the time at which that report is repeated.
    unreported: BTreeMap<PartitionId, (Position, Monotonic)>,
}

impl MemberReporter {
    /// Includes a partition in the checks, until the map has its members or another node leads it.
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
        replicas: &impl ReplicaSet,
    ) -> (Option<Command>, Duration) {
        let (mut reports, mut again) = (Vec::new(), REPEAT_AFTER);
        self.unreported.retain(|partition, (sent, repeat_at)| {
            let (Some(replica), Some(held)) = (replicas.led(*partition), map.held(*partition)) else {
                return false;
            };
            match replica.led_members() {
                Some(members) if held.reported && held.members.at >= members.at => return false,
                Some(members) if members.at == *sent && now < *repeat_at => {}
                Some(members) if reports.len() < REPORTED_MAX => {
                    (*sent, *repeat_at) = (members.at, now.after(REPEAT_AFTER));
                    reports.push((*partition, members));
                }
                // The next step of its order waits for this report.
                _ => again = ORDERS_EVERY,
            }
            true
        });
        ((!reports.is_empty()).then_some(Command::Report(reports)), again)
    }
}

/// Reports for which partitions this shard runs a state machine.
#[derive(Debug, Default)]
pub(crate) struct MachineReporter {
    /// Partitions about which the map may be wrong, each with the number of its reports and the time of the next one.
    open: BTreeMap<PartitionId, (u32, Monotonic)>,
    /// The partitions for which this process has had a plain replica. Reports of earlier processes are withdrawn, because
    /// the program may have changed.
    plain: BTreeSet<PartitionId>,
    check_at: Option<Monotonic>,
}

impl MachineReporter {
    /// Includes a partition in the checks, until the map is right about this node.
    pub(crate) fn watch(&mut self, now: Monotonic, partition: PartitionId) {
        self.open.entry(partition).or_default();
        self.check_at = Some(self.deadline().min(now.after(REPORT_AFTER)));
    }

    pub(super) fn deadline(&self) -> Monotonic {
        self.check_at.unwrap_or(NEVER)
    }

    /// Returns the report that is due. `replicas` is `None` while the WAL is closed.
    pub(crate) fn check(
        &mut self,
        now: Monotonic,
        node: NodeId,
        map: &PartitionMap,
        replicas: Option<&impl ReplicaSet>,
    ) -> Option<Command> {
        self.check_at.filter(|at| now >= *at)?;
        self.check_at = Some(now.after(REPEAT_AFTER));
        let (replicas, mut reports) = (replicas?, Vec::new());
        self.plain.retain(|partition| map.held(*partition).is_some());
        self.open.retain(|&partition, (sent, repeat_at)| {
            let Some(held) = map.held(partition) else { return false };
            let report = match replicas.find(partition).map(ReplicaView::has_machine) {
                Some(true) => MachineReport::Runs,
                Some(false) => {
                    self.plain.extend(held.machines.fed.then_some(partition));
                    MachineReport::Plain
                }
                None if self.plain.contains(&partition) => return false,
                None => MachineReport::Unknown,
            };
            let is_news = held.takes(node, report);
            if is_news && now >= *repeat_at && reports.len() < ITEMS_MAX {
                (*repeat_at, *sent) =
                    (now.after(REPEAT_AFTER * (1 << *sent)), (*sent + 1).min(DOUBLINGS_MAX));
                reports.push((partition, report));
            }
            is_news
        });
        self.check_at = self.open.values().map(|(_, at)| now.after(REPORT_AFTER).max(*at)).min();
        (!reports.is_empty()).then_some(Command::ReportMachines { node, reports })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::fixtures::{Cluster, FakeReplica, P, at, replicas};

    #[test]
    fn members_are_reported_once_they_are_stable_and_again_until_the_map_has_them() {
        let cluster = Cluster::new(3, &[&[1, 2, 3]]);
        let mut reporter = MemberReporter::default();
        reporter.watch(P);
        let mut check = |ms, is_stable| {
            let replicas = replicas([FakeReplica { is_stable, ..FakeReplica::leader(&[1, 2, 3]) }]);
            let (report, again) = reporter.check(at(ms), cluster.map(), &replicas);
            (report.is_some(), again)
        };
        assert_eq!(check(0, false), (false, ORDERS_EVERY));
        assert_eq!([50, 549, 550].map(|ms| check(ms, true).0), [true, false, true]);
    }
}
