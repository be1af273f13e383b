//! A majority of the nodes loses its disks permanently, and an operator recovers every partition from the remaining
//! node.
//!
//! Entries that only the lost disks had would be lost with them. So the disks are lost at a moment at which one
//! node has everything that was committed. Then nothing may be missing afterwards, and all rules hold as ever. The
//! lost nodes return with empty disks, and become voters again.

use super::replaced::CatchUpDeadline;
use super::{Run, SECOND};
use crate::checkers::{Verdict, ensure};
use crate::profile::with_core;
use tidelog_net::client::admin::{
    Consent, Nodes, PartitionPlan, Recovery, RecoveryOutlook, RecoveryPlan, Survey,
};
use tidelog_types::{PartitionId, filled};

/// The time limit for finding a moment at which the node has every committed entry.
const MOMENT_MAX_NS: u64 = 2 * SECOND;
/// The time limit for every partition to recover.
const WAIT_MAX_NS: u64 = 60 * SECOND;
/// Time between two requests.
const PAUSE_NS: u64 = SECOND / 8;

impl Run {
    pub(super) fn lose_a_majority(&mut self) -> Verdict {
        let nodes = self.profile.nodes.clone();
        if !self.profile.can_lose_a_majority() {
            return Ok(());
        }
        // A leader is up to date most of the time.
        let partition = self.random.below(self.profile.partitions);
        let Some(kept) = self.checkers.leader(partition) else { return Ok(()) };
        let core = PartitionId::CORE.get();
        let has_all = move |run: &mut Run| {
            with_core(run.checkers.partitions()).all(|partition| {
                let replica = run.cluster.replica(kept, PartitionId(partition));
                let settled = replica.is_some_and(|replica| {
                    let voters = replica.configuration().voters().len();
                    !replica.configuration().is_joint() && voters == 3 && replica.log().damaged_entries() == 0
                });
                let committed =
                    if partition == core { run.core_mark() } else { run.checkers.committed(partition) };
                settled && replica.map(|r| r.marks().durable.0) >= Some(committed)
            })
        };
        if !self.until(self.world.now() + MOMENT_MAX_NS, has_all)? {
            return Ok(()); // The node was never up to date in all partitions at once.
        }
        let lost: Vec<u64> = nodes.iter().copied().filter(|id| *id != kept).collect();
        for id in &lost {
            self.take_disk(*id)?;
        }

        self.recover()?;
        for id in &lost {
            self.boot(*id)?;
        }
        let mut catch_up = CatchUpDeadline::new(self);
        while let Err(why) = self.ask_to_admit(&lost) {
            ensure(18, catch_up.lasts(self, &lost), || {
                format!("nodes {lost:?} are no voters again: {why}: {}", self.cluster.describe().join("; "))
            })?;
            self.until(self.world.now() + PAUSE_NS, |_| false)?;
        }
        self.workload.rest(false);
        *self.dealt.entry("members: a majority lost for good").or_insert(0) += 1;
        self.use_logs_again()?;
        self.progress()
    }

    /// Every partition serves, or the recovery planner offers a plan that makes it serve (invariant 36). The nodes that are down
    /// are lost for good.
    pub(super) fn recover(&mut self) -> Verdict {
        let limit = self.world.now() + WAIT_MAX_NS;
        let mut recovery = None;
        while let Err(why) = self.step_to_recovery(&mut recovery) {
            ensure(36, self.world.now() < limit, || {
                format!(
                    "no recovery makes all partitions serve: {why}; {}",
                    self.cluster.describe().join("; ")
                )
            })?;
            self.until(self.world.now() + PAUSE_NS, |_| false)?;
        }
        Ok(())
    }

    /// Accepts a plan, or takes the next step of one. The error says why not all partitions serve yet.
    fn step_to_recovery(&mut self, under_way: &mut Option<Recovery>) -> Result<(), String> {
        if self.workload.changes_members() {
            return Err("a request has no answer".into());
        }
        let answered: Vec<_> =
            self.cluster.up().into_iter().filter_map(|id| self.cluster.status(id)).collect();
        if let Some(mut recovery) = under_way.take()
            && let Some(step) = recovery.next(&answered).map_err(|error| error.to_string())?
        {
            step.requests.into_iter().for_each(|request| self.workload.recover(request));
            *under_way = Some(recovery);
            return Err(step.waits_for);
        }
        let lost: Nodes = self.profile.all_nodes().filter(|id| !self.world.is_up(*id)).collect();
        let survey = filled!(Survey { answered, silent: lost.clone() });
        let plan = RecoveryPlan::new(survey, None).map_err(|error| error.to_string())?;
        // A leader does not know for a moment that it has lost the others.
        let serves =
            |p: &&PartitionPlan| p.outcome == RecoveryOutlook::Works && 2 * p.missing.len() < p.voters.len();
        let Some(stuck) = plan.partitions.iter().find(|p| !serves(p)) else { return Ok(()) };
        let consent = Consent { lost, plan: Some(plan.id.clone()) };
        *under_way = Some(plan.accept(&consent).map_err(|error| error.to_string())?);
        Err(format!("{stuck:?}"))
    }

    /// The last entry of the consistent core that some replica knows to be committed.
    fn core_mark(&self) -> u64 {
        let core = PartitionId::CORE;
        let replicas = self.profile.nodes.iter().filter_map(|node| self.cluster.replica(*node, core));
        replicas.map(|replica| replica.marks().high_water.0).max().unwrap_or(0)
    }
}
