//! The recovery of partitions that wait for an operator, as in `docs/operations/disaster-recovery.md`.
//!
//! Some survivor usually has every committed entry (see [`super::survivors`]). The operator then declines a plan that
//! would lose one, and the planner must offer a better plan once the faults have ended (invariant 36). Otherwise the
//! checkers allow the loss of what no survivor knows to be committed.

use super::{Console, RETRY_INTERVAL, Records};
use crate::checkers::{CheckResult, ensure, is_created};
use crate::testbed::Testbed;
use tidelog_metadata::Command;
use tidelog_net::client::admin::{
    Consent, Nodes, PartitionPlan, Recovery, RecoveryOutlook, RecoveryPlan, Survey,
};
use tidelog_net::client::status::ReplicaRole;
use tidelog_types::{Generation, PartitionId};

const RECOVERED: &str = "operator: partition recovered";
const RECORDS_GIVEN_UP: &str = "operator: plan gives up acknowledged records";
pub(super) const EVENTS: [&str; 2] = [RECOVERED, RECORDS_GIVEN_UP];

/// The number of steps after which the operator interrupts a recovery, and makes a new plan.
const STEPS_MAX: usize = 80;

/// The recoveries that follow the loss of some nodes.
pub(crate) struct QuorumRecovery {
    /// The nodes that have lost their data directory. Each is declared lost until its new one is admitted.
    lost: Nodes,
    records: Records,
    has_begun: bool,
}

impl QuorumRecovery {
    pub(crate) fn new(lost: Nodes, records: Records) -> QuorumRecovery {
        QuorumRecovery { lost, records, has_begun: false }
    }

    /// Whether a plan that changes a partition was accepted.
    pub(super) fn has_begun(&self) -> bool {
        self.has_begun
    }

    /// Makes and applies plans until every partition serves.
    pub(crate) async fn run(mut self, console: &Console) {
        while let Err(reason) = self.attempt(console).await {
            console.back_off(36, reason).await;
        }
    }

    /// Makes one plan, and applies it if that is necessary. Succeeds if the plan shows that every partition serves.
    pub(super) async fn attempt(&mut self, console: &Console) -> Result<(), String> {
        let lost = self.lost.clone();
        let (declared_lost, others): (Nodes, Nodes) = console
            .with_testbed(move |testbed| {
                let is_lost =
                    |node: &u64| lost.contains(node) && !testbed.identities().is_bootstrapped(*node);
                testbed.profile.nodes.iter().copied().partition(is_lost)
            })
            .await;
        // A survey of the lost nodes would only wait for its timeout.
        let mut survey = console.admin().survey(others.clone()).await.map_err(|error| error.to_string())?;
        survey.unreachable.extend(&declared_lost);
        let outsider = others.into_iter().find(|node| self.has_begun && !is_core_member(&survey, *node));
        let plan = RecoveryPlan::new(survey, None).map_err(|error| error.to_string())?;
        let Some(stuck_partition) = plan.partitions.iter().find(|partition| !serves(partition)) else {
            // The runbook has every survivor running, whereas the faults may have hidden one from all plans so far.
            return outsider.map_or(Ok(()), |node| Err(format!("node {node} is not a member of the core")));
        };
        let partitions = plan.partitions.clone();
        let lost = self.lost.clone();
        let records = self.records;
        let consent = Consent { lost: declared_lost, plan: Some(plan.id.clone()) };
        let recovery = plan.accept(&consent).map_err(|error| error.to_string())?;
        console.with_testbed(move |testbed| review(testbed, &partitions, &lost, records)).await?;
        self.has_begun |= !recovery.partitions().is_empty();
        let result = apply(console, recovery).await;
        for partition in
            plan.partitions.iter().filter(|partition| result.is_ok() && partition.continues_alone())
        {
            let partition = partition.clone();
            console.act(move |testbed| check_kept(testbed, &partition)).await;
            console.count(RECOVERED).await;
        }
        result?;
        Err(format!("no recovery has made this partition serve: {stuck_partition:?}"))
    }
}

/// Whether a partition needs no recovery. The missing voters count too, because a leader does not notice immediately
/// that it has lost its quorum.
fn serves(partition: &PartitionPlan) -> bool {
    partition.is_healthy() && 2 * partition.missing.len() < partition.voters.len()
}

/// Whether the leader of the consistent core lists a node as a voter or a learner.
fn is_core_member(survey: &Survey, node: u64) -> bool {
    let replicas = survey.statuses.iter().flat_map(|status| &status.partitions);
    replicas
        .filter(|replica| replica.partition == PartitionId::CORE && replica.role == ReplicaRole::Leader)
        .any(|leader| leader.voters.iter().chain(&leader.learners).any(|member| member.get() == node))
}

/// Declines a plan that gives up a state or an entry that has survived, and deletes the logs that no plan can help.
fn review(
    testbed: &mut Testbed,
    partitions: &[PartitionPlan],
    lost: &Nodes,
    records: Records,
) -> Result<(), String> {
    for plan in partitions {
        if plan.outcome == RecoveryOutlook::Gone {
            delete_if_placed_on(testbed, plan.partition, lost);
        }
        if !plan.continues_alone() {
            continue;
        }
        let (committed_generation, committed_index) = last_committed(testbed, plan.partition);
        let loses_commits = plan.kept_to < committed_index || plan.kept_to_generation < committed_generation;
        let is_corrupt = records == Records::CorruptIn(plan.partition);
        let loses_known_commits = plan.given_up.is_some_and(|given_up| given_up.known_committed);
        let may_lose_commits = records.may_be_lost_in(plan.partition) || (is_corrupt && !loses_known_commits);
        let loses_too_much = loses_commits && !may_lose_commits;
        let skips_too_much = plan.skips_corrupt_entries && !is_corrupt;
        if loses_too_much || skips_too_much || plan.loses_state {
            return Err(format!("{committed_index} entries are committed, but the plan is {plan:?}"));
        }
        if loses_commits || plan.skips_corrupt_entries {
            testbed.allow_loss_in_recovery(plan.partition);
        }
        if loses_commits {
            testbed.fault_counts.record(RECORDS_GIVEN_UP);
        }
    }
    Ok(())
}

/// Deletes a log by force if the core has placed all replicas of its `partition` on nodes that were lost already.
fn delete_if_placed_on(testbed: &mut Testbed, partition: u64, lost: &Nodes) {
    let Some(map) = testbed.leader_map().filter(|_| is_created(partition)) else { return };
    let Some(entry) = map.entry(PartitionId(partition)) else { return };
    if entry.members.all().all(|node| lost.contains(&node.0)) {
        let force = true;
        testbed.checkers.catalog.record_deletion_by_id(entry.log, force);
        testbed.workload.send_core_command(&Command::DeleteLog { log: entry.log, force });
    }
}

/// Returns the generation and the index of the last committed entry of a partition.
fn last_committed(testbed: &Testbed, partition: u64) -> (u64, u64) {
    let index = testbed.checkers.committed_index(partition);
    (testbed.checkers.committed_generation(partition, index).unwrap_or(0), index)
}

/// Sends the steps of a recovery, as `tidelog recover apply` does.
async fn apply(console: &Console, mut recovery: Recovery) -> Result<(), String> {
    let admin = console.admin();
    let mut waits_for = String::new();
    for _ in 0..STEPS_MAX {
        let statuses = admin.statuses(recovery.nodes()).await.map_err(|error| error.to_string())?;
        let Some(step) = recovery.next(&statuses).map_err(|error| error.to_string())? else { return Ok(()) };
        waits_for = admin.perform(step).await.map_err(|error| error.to_string())?;
        console.sleep(RETRY_INTERVAL).await;
    }
    Err(waits_for)
}

/// Checks that a recovered partition has committed all entries that its plan keeps, including those that were not
/// committed before. A partition that has found a leader by itself is in an earlier recovery epoch, and may drop them.
fn check_kept(testbed: &Testbed, plan: &PartitionPlan) -> CheckResult {
    let (generation, _) = last_committed(testbed, plan.partition);
    let is_recovered = Generation(generation) >= Generation(plan.kept_to_generation).plus_recovery_epochs(2);
    let kept_generation = testbed.checkers.committed_generation(plan.partition, plan.kept_to).unwrap_or(0);
    ensure(36, !is_recovered || kept_generation == plan.kept_to_generation, || {
        format!("the last entry that a recovery had to keep is now of generation {kept_generation}: {plan:?}")
    })
}
