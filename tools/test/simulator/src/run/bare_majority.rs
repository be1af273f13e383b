//! Checks liveness with a bare majority (invariant 18). When the faults end, as many nodes as a majority can do without
//! stay down. Every partition must then serve from the other nodes, in whatever state the faults have left them, unless
//! `docs/reference/guarantees.md` lets it wait ("Failover").

use super::Run;
use super::fault_free::{PROGRESS_ACKS, WAL_OPEN_MAX_NS, end_faults};
use crate::checkers::{CheckResult, violated};
use crate::members::{Members, replica_number};
use crate::profile::with_core;
use crate::testbed::Testbed;
use crate::time::{SECOND, nanos};
use crate::undecided::undecidable_entry;
use tidelog_consensus::Replica;
use tidelog_types::{Index, NodeId, PartitionId};

/// The name in reports of a partition that has served while a minority of the nodes was down.
pub(super) const SERVED: &str = "liveness: partition served by a bare majority";

const SWITCH: &str = "bare-majority";
/// The time that the clients and a replica that catches up may take, beyond the time limit of an election.
const PROGRESS_MAX_NS: u64 = 20 * SECOND;
/// The interval between two checks.
const POLL_INTERVAL_NS: u64 = SECOND / 20;

/// If the seed's switch is on, ends the faults on a majority of the nodes, and waits for their progress.
pub(super) fn check_bare_majority(run: &mut Run) -> CheckResult {
    let mut majority = run.testbed.profile.nodes.clone();
    if majority.len() < 3 || !run.switches.is_on(SWITCH, 30) {
        return Ok(());
    }
    end_faults(run);
    let mut random = run.switches.random(SWITCH);
    // The nodes need one address in common, and only the first node never changes its address (invariant 38).
    let first = u64::from(run.testbed.cluster.node_configs.use_host_names);
    for _ in 0..(majority.len() - 1) / 2 {
        let position = random.between((first, majority.len() as u64 - 1));
        run.testbed.keep_down(majority.remove(position as usize))?;
    }
    majority.iter().try_for_each(|node| run.testbed.boot(*node))?;

    // A node that was opening its WAL on a slow disk comes back only when that has finished.
    run.testbed.forget_ticks();
    run.run_within(WAL_OPEN_MAX_NS, |testbed| {
        majority.iter().all(|node| testbed.ticked_nodes().contains(node))
    })?;

    let acked_before = run.testbed.workload.acked().to_vec();
    let stall_max_ns = run.schedule.stall_max_ns() + run.gray.delay_max_ns();
    let election_max_ns = nanos(run.testbed.cluster.leaderless_timeout());
    let deadline = run.testbed.now() + stall_max_ns + election_max_ns + PROGRESS_MAX_NS;
    let mut waiting = Vec::from_iter(with_core(run.testbed.checkers.partitions()));
    while !waiting.is_empty() {
        if run.testbed.now() >= deadline {
            return violated(
                18,
                format!("the majority {majority:?} does not serve the partitions {waiting:?}"),
            );
        }
        run.run_for(POLL_INTERVAL_NS)?;
        let testbed = &mut run.testbed;
        waiting.retain(|partition| {
            if !serves(testbed, *partition, &acked_before) {
                return !may_wait(testbed, PartitionId(*partition));
            }
            testbed.fault_counts.record(SERVED);
            false
        });
    }
    Ok(())
}

/// Returns the running replicas of a partition that are not excluded, with their nodes.
fn running_replicas(testbed: &Testbed, partition: PartitionId) -> Vec<(u64, &Replica)> {
    let nodes = testbed.profile.nodes.iter().filter(|node| !testbed.impostors.contains(**node));
    nodes.filter_map(|node| Some((*node, testbed.cluster.replica(*node, partition)?))).collect()
}

/// Whether a partition acknowledges new appends or, if the clients do not write to it all the time, has a leader that
/// has committed in its generation.
fn serves(testbed: &Testbed, partition: u64, acked_before: &[u64]) -> bool {
    if let Some(acked_before) = acked_before.get(partition as usize) {
        return testbed.workload.acked()[partition as usize] >= acked_before + PROGRESS_ACKS;
    }
    running_replicas(testbed, PartitionId(partition)).iter().any(|(_, replica)| {
        replica.is_leader()
            && replica.log().generation_at(replica.watermarks().high_water) == Some(replica.generation())
    })
}

/// Whether the running replicas of a partition are no majority, or need something that only the other nodes have.
fn may_wait(testbed: &Testbed, partition: PartitionId) -> bool {
    let replicas = running_replicas(testbed, partition);
    let voters = replicas.iter().filter(|(node, replica)| replica.configuration().is_voter(NodeId(*node)));
    let Some((_, newest)) = voters.max_by_key(|(_, replica)| replica.log().last()) else { return true };
    let running = Vec::from_iter(
        replicas.iter().map(|(node, replica)| (*node, replica_number(replica.member().added_at))),
    );
    // The newest voter may be missing a committed configuration that only learners among the running replicas have.
    let is_newer_and_committed = |replica: &&Replica| {
        let configured_at = replica.log().configured_at();
        configured_at > newest.log().configured_at()
            && testbed.checkers.committed_generation(partition.get(), configured_at.index.0)
                == Some(configured_at.generation.0)
    };
    let configured = replicas.iter().map(|(_, replica)| *replica).filter(is_newer_and_committed);
    let configured = configured.max_by_key(|replica| replica.log().configured_at()).unwrap_or(newest);
    let has_quorum = Members::of(configured.configuration()).is_quorum(&|member| running.contains(member));
    let lacks_entry = replicas.iter().any(|(node, replica)| {
        let corrupt_index = replica.log().corrupt_from(Index(1));
        corrupt_index.is_some_and(|index| {
            let generation = replica.log().generation_at(index).map(|generation| generation.0);
            let has_entry = |other: u64| {
                testbed
                    .checkers
                    .log(other, partition.get())
                    .is_some_and(|log| log.generation_at(index.0) == generation)
            };
            let is_on_offline_node =
                testbed.other_nodes(*node).any(|other| !testbed.world.is_up(other) && has_entry(other));
            (index.0 <= testbed.checkers.committed_index(partition.get()) || is_on_offline_node)
                && !testbed.cluster.is_intact_elsewhere(*node, partition, index)
                // A trimmed entry is retained for a replica that still lacks it.
                && (!testbed.cluster.is_repairable(*node, partition.get(), index.0)
                    || replicas.iter().any(|(_, other)| other.log().last().index < index))
        })
    });
    let lacks_state = replicas.iter().any(|(node, replica)| {
        replica.environment().missing_state && !testbed.profile.state_machine_profile.is_log_only(*node)
    });
    let is_undecided =
        undecidable_entry(&Vec::from_iter(replicas.iter().map(|(_, replica)| *replica)), &testbed.checkers)
            .is_some();
    let is_deleted =
        partition != PartitionId::CORE && !testbed.checkers.partitions().contains(&partition.get());
    !has_quorum || lacks_entry || lacks_state || is_undecided || is_deleted
}
