//! Reconciles the partitions that this shard leads with their desired state: their log's settings, and whether the log
//! is deleted. The desired state comes from the catalog.
//!
//! A leader compares its partition's log with the node's copy of the catalog, proposes the missing entry, and reports
//! to the consistent core once that entry is committed. The proposal is made immediately, because a new partition
//! accepts no record before it. Reports are delayed briefly so that they can be batched.

use super::{NEVER, REPORT_DELAY, RETRY_INTERVAL, ReplicaView, ReplicaViews};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_metadata::{Command, DesiredState, ITEMS_MAX, PartitionMap, RecoveryEpochs};
use tidelog_types::{Monotonic, PartitionId};

/// Tracks the partitions whose committed state may differ from their desired state in the catalog.
#[derive(Debug)]
pub(super) struct Reconciler {
    /// Partitions whose leader or entry in the map has changed since the last check.
    changed: BTreeSet<PartitionId>,
    /// Partitions that differ from the catalog, each with the earliest time of its next report.
    pending: BTreeMap<PartitionId, Monotonic>,
    /// The time of the next check of all pending partitions.
    check_at: Monotonic,
}

/// The work that a check found to be due.
#[derive(Debug, Default)]
pub(crate) struct ReconcileActions {
    /// Partitions whose committed log is missing an entry for this desired state. The leader may have proposed it
    /// already.
    pub(crate) to_propose: Vec<(PartitionId, DesiredState)>,
    /// The report for the core. It may be lost.
    pub(crate) report: Option<Command>,
}

/// The next step of a partition that differs from the catalog.
enum ReconcileStep {
    Propose(DesiredState),
    Report(DesiredState),
}

impl Default for Reconciler {
    fn default() -> Reconciler {
        Reconciler { changed: BTreeSet::new(), pending: BTreeMap::new(), check_at: NEVER }
    }
}

impl Reconciler {
    /// Includes a partition in the next check.
    pub(super) fn watch(&mut self, partition: PartitionId) {
        self.changed.insert(partition);
    }

    /// The time of the next check.
    pub(super) fn deadline(&self) -> Monotonic {
        if self.changed.is_empty() { self.check_at } else { Monotonic(0) }
    }

    /// Checks the partitions that have changed, and all pending partitions if their check is due.
    pub(super) fn check(
        &mut self,
        now: Monotonic,
        map: &PartitionMap,
        replicas: &impl ReplicaViews,
    ) -> ReconcileActions {
        let mut actions = ReconcileActions::default();
        if now >= self.check_at {
            self.check_pending(now, map, replicas, &mut actions);
        }
        for partition in std::mem::take(&mut self.changed) {
            let Some(step) = next_step(partition, map, replicas) else { continue };
            if let ReconcileStep::Propose(desired) = step {
                actions.to_propose.push((partition, desired));
            }
            self.pending.insert(partition, now);
            self.check_at = self.check_at.min(now.after(REPORT_DELAY));
        }
        actions
    }

    fn check_pending(
        &mut self,
        now: Monotonic,
        map: &PartitionMap,
        replicas: &impl ReplicaViews,
        actions: &mut ReconcileActions,
    ) {
        let mut reports = Vec::new();
        let mut next_check_in = RETRY_INTERVAL;
        self.pending.retain(|&partition, report_at| {
            match next_step(partition, map, replicas) {
                None => return false,
                Some(ReconcileStep::Propose(desired)) => {
                    actions.to_propose.push((partition, desired));
                    next_check_in = REPORT_DELAY;
                }
                Some(ReconcileStep::Report(_)) if now < *report_at => {}
                Some(ReconcileStep::Report(_)) if reports.len() >= ITEMS_MAX => next_check_in = REPORT_DELAY,
                Some(ReconcileStep::Report(committed)) => {
                    *report_at = now.after(RETRY_INTERVAL);
                    reports.push((partition, committed));
                }
            }
            true
        });
        self.check_at = if self.pending.is_empty() { NEVER } else { now.after(next_check_in) };
        actions.report = (!reports.is_empty()).then_some(Command::ReportCommittedState(reports));
    }
}

/// Returns the next step for a partition, or `None` if this node does not lead it or its log agrees with the catalog.
fn next_step(
    partition: PartitionId,
    map: &PartitionMap,
    replicas: &impl ReplicaViews,
) -> Option<ReconcileStep> {
    let leader = replicas.find_leader(partition)?;
    let entry = map.entry(partition)?;
    let desired = map.log(entry.log)?.desired_state();
    let Some(committed) = leader.committed_state().filter(|committed| committed.satisfies(&desired)) else {
        return Some(ReconcileStep::Propose(desired));
    };
    // The core may have lost a deletion or newer settings with the tail of its log.
    let is_ahead = committed.deleted || committed.version > desired.version;
    // A new recovery epoch means that the partition's log or the core's log may have lost its tail, so the core has to
    // verify the partition's settings again.
    let has_new_recovery_epoch =
        RecoveryEpochs { partition: committed.recovery_epoch, core: map.recovery_epoch() }
            .any_advanced_since(entry.verified_epochs);
    (entry.pending || is_ahead || has_new_recovery_epoch).then_some(ReconcileStep::Report(committed))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::fixtures::{Cluster, FakeReplica, P, at, replicas};

    #[test]
    fn deletion_is_proposed_immediately_and_reported_once_committed() {
        let mut cluster = Cluster::new(3, &[&[1, 2, 3]]);
        let mut reconciler = Reconciler::default();
        let before_deletion = replicas([FakeReplica::leader(&[1, 2, 3])]);
        reconciler.watch(P);
        assert!(
            reconciler.check(at(0), cluster.map(), &before_deletion).to_propose.is_empty()
                && reconciler.deadline() == NEVER
        );
        cluster.apply([Command::DeleteLog { log: cluster.map().entry(P).unwrap().log, force: false }]);
        let committed_state = cluster.map().desired_state(P).unwrap();
        reconciler.watch(P);
        for ms in [100, 120] {
            assert!(reconciler.deadline() <= at(ms));
            let actions = reconciler.check(at(ms), cluster.map(), &before_deletion);
            assert_eq!((actions.to_propose, actions.report), (vec![(P, committed_state)], None));
        }
        let after_deletion = replicas([FakeReplica { committed_state, ..FakeReplica::leader(&[1, 2, 3]) }]);
        let [first_report, early_report, repeated_report] =
            [140, 639, 640].map(|ms| reconciler.check(at(ms), cluster.map(), &after_deletion).report);
        assert!(first_report.is_some() && early_report.is_none() && repeated_report == first_report);
        cluster.apply(first_report);
        assert_eq!(
            (reconciler.check(at(1140), cluster.map(), &after_deletion).report, reconciler.deadline()),
            (None, NEVER)
        );
    }

    #[test]
    fn leader_with_stale_catalog_does_not_revert_settings() {
        let cluster = Cluster::new(3, &[&[1, 2, 3]]);
        let mut reconciler = Reconciler::default();
        let committed_state = DesiredState { version: 7, ..DesiredState::default() };
        let with_newer_settings =
            replicas([FakeReplica { committed_state, ..FakeReplica::leader(&[1, 2, 3]) }]);
        reconciler.watch(P);
        assert!(reconciler.check(at(0), cluster.map(), &with_newer_settings).to_propose.is_empty());
        assert_eq!(
            reconciler.check(at(20), cluster.map(), &with_newer_settings).report,
            Some(Command::ReportCommittedState(vec![(P, committed_state)]))
        );
    }
}
