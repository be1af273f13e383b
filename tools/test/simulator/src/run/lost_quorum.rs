//! A majority of the nodes loses its disks permanently, and an operator recovers every partition from the remaining
//! node.
//!
//! Entries that only the lost disks had would be lost with them, so the disks are wiped at a moment when one node has
//! everything that was committed. Nothing may then be missing afterwards, and all invariants hold as usual. The lost
//! nodes come back with empty disks and become voters again.

use super::disk_replacement::CatchUpDeadline;
use super::{Run, SECOND};
use crate::checkers::{CheckResult, ensure};
use crate::profile::with_core;
use tidelog_net::client::admin::{
    Consent, Nodes, PartitionPlan, Recovery, RecoveryOutlook, RecoveryPlan, Survey,
};
use tidelog_types::{PartitionId, filled};

/// The time limit for finding a moment at which the surviving node has every committed entry.
const UP_TO_DATE_MAX_NS: u64 = 2 * SECOND;
/// The time limit for every partition to recover.
const RECOVERY_MAX_NS: u64 = 60 * SECOND;
/// The interval between two requests.
const RETRY_INTERVAL_NS: u64 = SECOND / 8;

impl Run {
    /// Runs the trial, if the profile allows it.
    pub(super) fn lose_majority(&mut self) -> CheckResult {
        let nodes = self.profile.nodes.clone();
        if !self.profile.can_lose_majority() {
            return Ok(());
        }
        // Choose a leader as the survivor, because it is up to date most of the time.
        let partition = self.random.below(self.profile.partitions);
        let Some(survivor) = self.checkers.leader(partition) else { return Ok(()) };
        let core = PartitionId::CORE.get();
        let is_up_to_date = move |run: &mut Run| {
            with_core(run.checkers.partitions()).all(|partition| {
                let replica = run.cluster.replica(survivor, PartitionId(partition));
                let is_healthy = replica.is_some_and(|replica| {
                    let voters = replica.configuration().voters().len();
                    !replica.configuration().is_joint() && voters == 3 && replica.log().corrupt_entries() == 0
                });
                let commit_index = if partition == core {
                    run.core_high_water()
                } else {
                    run.checkers.committed_index(partition)
                };
                is_healthy && replica.map(|replica| replica.watermarks().durable.0) >= Some(commit_index)
            })
        };
        if !self.run_until(self.world.now() + UP_TO_DATE_MAX_NS, is_up_to_date)? {
            return Ok(()); // The node was never up to date in all partitions at once.
        }
        let lost_nodes: Vec<u64> = nodes.iter().copied().filter(|id| *id != survivor).collect();
        for id in &lost_nodes {
            self.crash_and_wipe(*id)?;
        }

        self.recover_quorum()?;
        for id in &lost_nodes {
            self.boot(*id)?;
        }
        let mut catch_up = CatchUpDeadline::new(self);
        while let Err(reason) = self.try_admit(&lost_nodes) {
            ensure(18, catch_up.has_time_left(self, &lost_nodes), || {
                format!(
                    "nodes {lost_nodes:?} do not become voters again: {reason}: {}",
                    self.cluster.describe().join("; ")
                )
            })?;
            self.run_until(self.world.now() + RETRY_INTERVAL_NS, |_| false)?;
        }
        self.workload.set_paused(false);
        *self.fault_counts.entry("members: a majority lost for good").or_insert(0) += 1;
        self.exercise_logs_after_disk_loss()?;
        self.wait_for_progress()
    }

    /// Checks that every partition serves requests, or that the recovery planner offers a plan that makes it serve, and
    /// executes that plan (invariant 36). The nodes that are down count as permanently lost.
    pub(super) fn recover_quorum(&mut self) -> CheckResult {
        let deadline = self.world.now() + RECOVERY_MAX_NS;
        let mut recovery = None;
        while let Err(reason) = self.advance_recovery(&mut recovery) {
            ensure(36, self.world.now() < deadline, || {
                format!(
                    "no recovery makes all partitions serve: {reason}; {}",
                    self.cluster.describe().join("; ")
                )
            })?;
            self.run_until(self.world.now() + RETRY_INTERVAL_NS, |_| false)?;
        }
        Ok(())
    }

    /// Accepts a recovery plan, or executes the next step of the plan in progress. The error explains why not all
    /// partitions serve yet.
    fn advance_recovery(&mut self, in_progress: &mut Option<Recovery>) -> Result<(), String> {
        if self.workload.is_changing_members() {
            return Err("a request has no response".into());
        }
        let statuses: Vec<_> =
            self.cluster.running_nodes().into_iter().filter_map(|id| self.cluster.status(id)).collect();
        if let Some(mut recovery) = in_progress.take()
            && let Some(step) = recovery.next(&statuses).map_err(|error| error.to_string())?
        {
            step.requests.into_iter().for_each(|request| self.workload.recover(request));
            *in_progress = Some(recovery);
            return Err(step.waits_for);
        }
        let lost: Nodes = self.profile.all_nodes().filter(|id| !self.world.is_up(*id)).collect();
        let survey = filled!(Survey { statuses, unreachable: lost.clone() });
        let plan = RecoveryPlan::new(survey, None).map_err(|error| error.to_string())?;
        // Also count the missing voters, because a leader does not notice immediately that it has lost its quorum.
        let serves = |partition: &&PartitionPlan| {
            partition.outcome == RecoveryOutlook::Works
                && 2 * partition.missing.len() < partition.voters.len()
        };
        let Some(stuck_partition) = plan.partitions.iter().find(|partition| !serves(partition)) else {
            return Ok(());
        };
        let consent = Consent { lost, plan: Some(plan.id.clone()) };
        *in_progress = Some(plan.accept(&consent).map_err(|error| error.to_string())?);
        Err(format!("{stuck_partition:?}"))
    }

    /// Returns the highest index of the consistent core that some replica knows to be committed.
    fn core_high_water(&self) -> u64 {
        let core = PartitionId::CORE;
        let replicas = self.profile.nodes.iter().filter_map(|node| self.cluster.replica(*node, core));
        replicas.map(|replica| replica.watermarks().high_water.0).max().unwrap_or(0)
    }
}
