//! A node loses its disk permanently, and a new data directory replaces the old one.
//!
//! This happens in the fault-free phase, because the other disks must hold everything that the lost disk had. Before it
//! is a voter again, the new node sometimes crashes or loses its disk once more. An operator admits each new directory,
//! and the consistent core does the rest.

use super::{Run, SECOND};
use crate::checkers::{CheckResult, ensure};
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
    pub(super) fn new(run: &Run) -> CatchUpDeadline {
        let now = run.world.now();
        let (deadline, pause_clients_at) = (now + NO_PROGRESS_MAX_NS, now + UNDER_LOAD_NS);
        CatchUpDeadline {
            deadline,
            hard_deadline: deadline + 9 * NO_PROGRESS_MAX_NS,
            pause_clients_at,
            last_index_sum: 0,
        }
    }

    /// Returns whether `nodes` still have time to catch up. Also pauses the clients after a while; the caller must
    /// resume them.
    pub(super) fn has_time_left(&mut self, run: &mut Run, nodes: &[u64]) -> bool {
        let now = run.world.now();
        if now >= self.pause_clients_at {
            run.workload.set_paused(true);
        }
        let replicas = nodes.iter().flat_map(|id| {
            let run = &run;
            (0..run.profile.partitions).filter_map(move |p| run.cluster.replica(*id, PartitionId(p)))
        });
        let last_index_sum = replicas.map(|replica| replica.watermarks().last.0).sum::<u64>();
        if last_index_sum > self.last_index_sum {
            (self.last_index_sum, self.deadline) =
                (last_index_sum, self.hard_deadline.min(now + NO_PROGRESS_MAX_NS));
        }
        now < self.deadline
    }
}

impl Run {
    /// Replaces the disk of a node that every partition can do without.
    pub(super) fn replace_disk(&mut self) -> CheckResult {
        if !self.profile.can_add_nodes() {
            return Ok(());
        }
        let voters = |run: &Run, partition: u64| {
            run.checkers
                .leader(partition)
                .map_or_else(Vec::new, |leader| run.cluster.voters(leader, partition))
        };
        let voter_sets: Vec<Vec<u64>> = self.checkers.partitions().iter().map(|p| voters(self, *p)).collect();
        let is_expendable =
            |id: &u64| voter_sets.iter().all(|voters| !voters.contains(id) || voters.len() > 2);
        let candidates: Vec<u64> = self.profile.nodes.iter().copied().filter(is_expendable).collect();
        let Some(id) = self.random.pick(&candidates).copied() else { return Ok(()) };

        self.wipe_and_restart(id)?;
        self.admit_replacement(id)?;
        *self.fault_counts.entry("members: a disk replaced for good").or_insert(0) += 1;
        self.exercise_logs_after_disk_loss()?;
        self.wait_for_progress()
    }

    /// Admits a node that is waiting on a new disk, as an operator would, and waits until it has its replicas. In the
    /// meantime, the node sometimes crashes or loses its disk.
    pub(super) fn admit_replacement(&mut self, id: u64) -> CheckResult {
        let mut interruptions_left = self.random.below(3);
        let mut next_interruption_at = self.world.now() + self.random.between(INTERRUPTION_DELAY_NS);
        let mut catch_up = CatchUpDeadline::new(self);
        while let Err(reason) = self.try_admit(&[id]) {
            ensure(39, catch_up.has_time_left(self, &[id]), || {
                format!("node {id} has a new disk, and {reason}: {}", self.cluster.describe().join("; "))
            })?;
            self.run_until(self.world.now() + RETRY_INTERVAL_NS, |_| false)?;
            if interruptions_left > 0 && self.world.now() >= next_interruption_at {
                interruptions_left -= 1;
                next_interruption_at = self.world.now() + self.random.between(INTERRUPTION_DELAY_NS);
                if self.random.coin() {
                    self.wipe_and_restart(id)?;
                } else {
                    self.world.crash(id);
                    self.cluster.reap_process(id);
                    self.boot(id)?;
                }
            }
        }
        self.workload.set_paused(false);
        Ok(())
    }

    /// Restarts the node immediately with an empty disk.
    fn wipe_and_restart(&mut self, id: u64) -> CheckResult {
        self.crash_and_wipe(id)?;
        self.boot(id)
    }

    /// Crashes the node and wipes its disk. At its next start, it requests to join the cluster.
    pub(super) fn crash_and_wipe(&mut self, id: u64) -> CheckResult {
        self.world.crash(id);
        self.cluster.reap_process(id);
        self.checkers.read_disk(id)?;
        self.world.wipe(id);
        drop(self.world.take_durable(id));
        self.checkers.reset_disk(id);
        self.lost_entries.retain(|(node, _, _)| *node != id);
        self.cluster.joined.insert(id);
        self.diskless.insert(id);
        Ok(())
    }

    /// Requests that the core admit each node in `ids` whose current directory it does not know. Returns an error until
    /// they are admitted and all partitions have settled with all their replicas.
    pub(super) fn try_admit(&mut self, ids: &[u64]) -> Result<(), String> {
        let map = self.leader_map().ok_or("the core has no leader")?;
        for &id in ids {
            let directory = super::identity::read_identity(self, id).map(|identity| identity.incarnation);
            if directory.is_none() || map.directory(NodeId(id)) != directory {
                if !self.workload.is_changing_members() {
                    let address = self.world.address(id, crate::profile::PORT);
                    let replaces_directory = map.has_replicas_on(NodeId(id)) || !self.is_new_to_core(id);
                    self.workload.admit(id, address, replaces_directory);
                }
                return Err(format!("node {id} is not admitted"));
            }
            if self.cluster.replica(id, PartitionId::CORE).is_none() {
                return Err(format!("node {id} has no replica of the core"));
            }
        }
        self.check_settled()
    }

    /// Whether no leader of the core has the node as a member.
    fn is_new_to_core(&self, id: u64) -> bool {
        let mut core_replicas =
            self.profile.nodes.iter().filter_map(|node| self.cluster.replica(*node, PartitionId::CORE));
        !core_replicas.any(|core| core.is_leader() && core.configuration().member(NodeId(id)).is_some())
    }
}
