//! A node loses its disk permanently, and a new data directory replaces the old one.
//!
//! This happens in the fault-free phase, because the other disks must hold everything that the lost disk had. Before it
//! is a voter again, the new node sometimes crashes or loses its disk once more. An operator admits each new directory,
//! and the consistent core does the rest.

use super::Run;
use super::consistent_core::check_settled;
use super::fault_free::wait_for_progress;
use super::logs::exercise_logs_after_disk_loss;
use crate::checkers::{CheckResult, ensure};
use crate::testbed::Testbed;
use crate::time::SECOND;
use tidelog_types::{NodeId, PartitionId};

/// The maximum time without progress while nodes with new disks become voters. There is no tight overall limit, because
/// a log may be long and is sent at a bounded rate.
const NO_PROGRESS_MAX_NS: u64 = 60 * SECOND;
/// The time for which clients keep appending during the catch-up. They then pause, because a replica would never catch
/// up with a log that grows as fast as it is sent.
const UNDER_LOAD_NS: u64 = 20 * SECOND;
/// The interval between two requests.
const RETRY_INTERVAL_NS: u64 = SECOND / 8;
/// The range of the time after which the new node is interrupted.
const INTERRUPTION_DELAY_NS: (u64, u64) = (SECOND / 50, 2 * SECOND);

/// The deadline for nodes with new disks to catch up. It is extended while they keep receiving entries.
pub(super) struct CatchUpDeadline {
    deadline: u64,
    /// The time beyond which progress no longer extends `deadline`.
    hard_deadline: u64,
    pause_clients_at: u64,
    /// The highest sum of the nodes' last indexes that was seen so far.
    last_index_sum: u64,
}

impl CatchUpDeadline {
    pub(super) fn new(testbed: &Testbed) -> CatchUpDeadline {
        let now = testbed.now();
        let deadline = now + NO_PROGRESS_MAX_NS;
        let pause_clients_at = now + UNDER_LOAD_NS;
        CatchUpDeadline {
            deadline,
            hard_deadline: deadline + 9 * NO_PROGRESS_MAX_NS,
            pause_clients_at,
            last_index_sum: 0,
        }
    }

    /// Returns whether `nodes` still have time to catch up. Also pauses the clients after a while; the caller must
    /// resume them.
    pub(super) fn has_time_left(&mut self, testbed: &mut Testbed, nodes: &[u64]) -> bool {
        let now = testbed.now();
        if now >= self.pause_clients_at {
            testbed.workload.set_paused(true);
        }
        let replicas = nodes.iter().flat_map(|id| {
            let testbed = &*testbed;
            (0..testbed.profile.partitions).filter_map(move |p| testbed.cluster.replica(*id, PartitionId(p)))
        });
        let last_index_sum = replicas.map(|replica| replica.watermarks().last.0).sum::<u64>();
        if last_index_sum > self.last_index_sum {
            (self.last_index_sum, self.deadline) =
                (last_index_sum, self.hard_deadline.min(now + NO_PROGRESS_MAX_NS));
        }
        now < self.deadline
    }
}

/// Replaces the disk of a node that every partition can do without.
pub(super) fn replace_disk(run: &mut Run) -> CheckResult {
    if !run.testbed.profile.can_add_nodes() {
        return Ok(());
    }
    let voters = |testbed: &Testbed, partition: u64| {
        testbed
            .checkers
            .leader(partition)
            .map_or_else(Vec::new, |leader| testbed.cluster.voters(leader, partition))
    };
    let voter_sets: Vec<Vec<u64>> =
        run.testbed.checkers.partitions().iter().map(|p| voters(&run.testbed, *p)).collect();
    let is_expendable = |id: &u64| voter_sets.iter().all(|voters| !voters.contains(id) || voters.len() > 2);
    let candidates: Vec<u64> = run.testbed.profile.nodes.iter().copied().filter(is_expendable).collect();
    let Some(id) = run.testbed.random.pick(&candidates).copied() else { return Ok(()) };

    wipe_and_restart(&mut run.testbed, id)?;
    admit_replacement(run, id)?;
    run.testbed.fault_counts.record("members: a disk is replaced");
    exercise_logs_after_disk_loss(run)?;
    wait_for_progress(run)
}

/// Admits a node that is waiting on a new disk, as an operator would, and waits until it has its replicas. In the
/// meantime, the node sometimes crashes or loses its disk.
pub(super) fn admit_replacement(run: &mut Run, id: u64) -> CheckResult {
    let mut interruptions_left = run.testbed.random.below(3);
    let mut next_interruption_at = run.testbed.now() + run.testbed.random.between(INTERRUPTION_DELAY_NS);
    let mut catch_up = CatchUpDeadline::new(&run.testbed);
    while let Err(reason) = try_admit(&mut run.testbed, &[id]) {
        ensure(39, catch_up.has_time_left(&mut run.testbed, &[id]), || {
            format!("node {id} has a new disk, and {reason}: {}", run.testbed.cluster.describe().join("; "))
        })?;
        run.run_for(RETRY_INTERVAL_NS)?;
        if interruptions_left > 0 && run.testbed.now() >= next_interruption_at {
            interruptions_left -= 1;
            next_interruption_at = run.testbed.now() + run.testbed.random.between(INTERRUPTION_DELAY_NS);
            if run.testbed.random.coin() {
                wipe_and_restart(&mut run.testbed, id)?;
            } else {
                run.testbed.world.crash(id);
                run.testbed.cluster.reap_process(id);
                run.testbed.boot(id)?;
            }
        }
    }
    run.testbed.workload.set_paused(false);
    Ok(())
}

/// Restarts the node immediately with an empty disk.
fn wipe_and_restart(testbed: &mut Testbed, id: u64) -> CheckResult {
    testbed.crash_and_wipe(id)?;
    testbed.boot(id)
}

/// Requests that the core admit each node in `ids` whose current directory it does not know. Returns an error until
/// they are admitted and all partitions have settled with all their replicas.
pub(super) fn try_admit(testbed: &mut Testbed, ids: &[u64]) -> Result<(), String> {
    let map = testbed.leader_map().ok_or("the core has no leader")?;
    for &id in ids {
        let directory = testbed.identities().read(id).map(|identity| identity.incarnation);
        if directory.is_none() || map.directory(NodeId(id)) != directory {
            if !testbed.workload.is_changing_members() {
                let address = testbed.world.address(id, crate::profile::PORT);
                let replaces_directory = map.has_replicas_on(NodeId(id)) || !is_new_to_core(testbed, id);
                testbed.workload.admit(id, address, replaces_directory);
            }
            return Err(format!("node {id} is not admitted"));
        }
        if testbed.cluster.replica(id, PartitionId::CORE).is_none() {
            return Err(format!("node {id} has no replica of the core"));
        }
    }
    check_settled(testbed)
}

/// Whether no leader of the core has the node as a member.
fn is_new_to_core(testbed: &Testbed, id: u64) -> bool {
    let mut core_replicas =
        testbed.profile.nodes.iter().filter_map(|node| testbed.cluster.replica(*node, PartitionId::CORE));
    !core_replicas.any(|core| core.is_leader() && core.configuration().member(NodeId(id)).is_some())
}
