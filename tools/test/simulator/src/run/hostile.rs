//! The last phase of some runs: a hostile (Byzantine) member that sends forged messages replaces one node, and the
//! other nodes must survive it.
//!
//! All checks that need honest members run before this phase. From then on, each of the other nodes is checked in
//! isolation by the `SingleNodeChecker`: its entries at or below its own high-water mark do not change, its process
//! does not exit, and its memory stays within its bounds, even across restarts while the hostile member is active. When
//! that member stops, it is replaced by a node with an empty disk, or not at all. The others must then acknowledge new
//! appends (invariant 18) within ten election timeouts plus the time for which the member was active, because
//! generations that it drove apart converge at the pace at which they rose.
//!
//! Two effects that no other node can undo are tolerated and counted. First, the hostile member can make nodes commit
//! different entries, or remove entries that another node is missing; such partitions wait for an operator. Second, as
//! a leader it can claim that a node lost acknowledged entries, which excludes the node until an operator readmits it.
//! The run readmits such nodes as an operator would.

use super::fault_free::PROGRESS_ACKS;
use super::{ALARM_BOOT, Run, SECOND, identity};
use crate::checkers::{CheckResult, ensure};
use crate::hostile::{Behaviours, HostileCounters, HostileMember};
use std::path::Path;
use tidelog_sim::Random;
use tidelog_types::PartitionId;

/// The range of the time for which the hostile member is active.
const ACTIVE_NS: (u64, u64) = (2 * SECOND, 10 * SECOND);
/// The range of the downtime of an honest node that is restarted during this phase.
const DOWNTIME_NS: (u64, u64) = (SECOND / 50, SECOND);
/// The maximum number of restarts of honest nodes during this phase.
const RESTARTS_MAX: u64 = 3;

/// The counters of the hostile phase.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HostilePhaseCounters {
    sent: HostileCounters,
    /// The number of runs that had a hostile member.
    pub(super) runs: u64,
    /// Partitions that acknowledged appends again.
    resumed_partitions: u64,
    /// Partitions whose replicas were made to contradict each other, or to miss entries that another replica has
    /// removed.
    diverged_partitions: u64,
    /// Nodes that were made to believe that they lost acknowledged entries.
    excluded_nodes: u64,
    /// Nodes that were restarted during this phase.
    restarts: u64,
    /// 1 if a node with an empty disk replaced the hostile member.
    replaced_by_empty_disk: u64,
    /// How often a node's committed entry was compared with its earlier value.
    compared_entries: u64,
}

impl HostilePhaseCounters {
    pub(super) fn counts(&self) -> [(&'static str, u64); 8] {
        [
            ("liar: a member lies", self.runs),
            ("liar: channels", self.sent.channels),
            ("liar: partitions that went on", self.resumed_partitions),
            ("liar: partitions that it divided", self.diverged_partitions),
            ("liar: nodes that it excluded", self.excluded_nodes),
            ("liar: nodes restarted", self.restarts),
            ("liar: replaced by an empty disk", self.replaced_by_empty_disk),
            ("liar: committed entries compared", self.compared_entries),
        ]
    }
}

impl Run {
    pub(super) fn run_hostile_phase(&mut self) -> CheckResult {
        if !self.profile.has_hostile_member || !self.lost_entries.is_empty() {
            return Ok(());
        }
        let partition = self.random.below(self.profile.partitions);
        let leader = self.checkers.leader(partition).filter(|_| self.random.coin());
        let Some(hostile_id) = leader.or_else(|| self.random.pick(&self.profile.nodes).copied()) else {
            return Ok(());
        };
        let hello = self.cluster.hello(hostile_id);
        let Some(hello) = hello.filter(|hello| hello.bootstrapped.is_some()) else { return Ok(()) };
        self.world.kill(hostile_id);
        self.cluster.reap_process(hostile_id);
        self.checkers.check_acked_committed()?;
        self.checkers.mark_hostile(hostile_id);
        let honest_addresses = self.profile.addresses(&self.world).into_iter();
        let honest_addresses = honest_addresses
            .filter(|(node, _)| node.0 != hostile_id)
            .map(|(node, address)| (node.0, address))
            .collect();
        let mut random = Random::new(self.random.bits());
        let behaviours = self.hostile_behaviours.take().unwrap_or_else(|| Behaviours::draw(&mut random));
        self.hostile_counters.runs = 1;
        self.hostile = Some(HostileMember::new(
            &self.world,
            hostile_id,
            (hello, self.profile.partitions),
            honest_addresses,
            behaviours,
            random,
        ));
        let started_at = self.world.now();
        self.run_hostile_member(hostile_id)?;
        let active_ns = self.world.now() - started_at;
        self.stop_hostile_member(hostile_id)?;
        self.wait_for_honest_progress(active_ns)
    }

    /// Lets the hostile member act for a while, and restarts some honest nodes meanwhile.
    fn run_hostile_member(&mut self, hostile_id: u64) -> CheckResult {
        let end_at = self.world.now() + self.random.between(ACTIVE_NS);
        let restarts = self.random.below(RESTARTS_MAX + 1);
        for _ in 0..restarts {
            let now = self.world.now();
            let restart_at = now + self.random.between((0, (end_at.saturating_sub(now)) / 2));
            self.run_until(restart_at, |_| false)?;
            let honest_nodes: Vec<u64> =
                self.cluster.running_nodes().into_iter().filter(|id| *id != hostile_id).collect();
            let Some(id) = self.random.pick(&honest_nodes).copied() else { continue };
            let power_lost = self.random.coin();
            self.terminate(id, power_lost);
            self.hostile_counters.restarts += 1;
            let downtime = self.random.between(DOWNTIME_NS);
            self.world.set_alarm(self.world.now() + downtime, ALARM_BOOT + id);
        }
        self.run_until(end_at, |_| false)?;
        Ok(())
    }

    /// Stops the hostile member and readmits the nodes that it got excluded. Then either leaves its node down or
    /// restarts it with an empty disk.
    fn stop_hostile_member(&mut self, hostile_id: u64) -> CheckResult {
        if let Some(hostile) = self.hostile.take() {
            self.hostile_counters.sent = hostile.counters;
        }
        self.world.kill(hostile_id);
        // Wait until the restarted nodes are back.
        self.run_until(self.world.now() + DOWNTIME_NS.1 + 1, |_| false)?;
        for id in self.profile.nodes.clone() {
            let is_excluded =
                identity::read_identity(self, id).is_some_and(|identity| identity.excluded.is_some());
            if id == hostile_id || !is_excluded {
                continue;
            }
            self.hostile_counters.excluded_nodes += 1;
            self.world.kill(id);
            self.cluster.reap_process(id);
            self.checkers.read_disk(id)?;
            let mut io = self.world.boot(id);
            let (apply, lift_exclusion) = (true, true);
            let readmission =
                tidelog::internal::adoption::adopt(&mut io, Path::new("/data/node"), apply, lift_exclusion);
            drop(io);
            self.world.kill(id);
            ensure(20, readmission.is_ok(), || {
                format!("node {id} was excluded by the hostile member: {readmission:?}")
            })?;
            self.boot(id)?;
        }
        if self.random.coin() {
            self.hostile_counters.replaced_by_empty_disk = 1;
            let original_disk = self.world.disk_image(hostile_id);
            self.world.wipe(hostile_id);
            self.impostors.insert(hostile_id, identity::Impostor::Wiped(original_disk));
            self.boot(hostile_id)?;
        }
        Ok(())
    }

    /// Checks that the honest nodes acknowledge new appends in every partition, provided that the replicas of each can
    /// still agree. If the replicas of one partition cannot agree, its pending appends hold memory that other appends
    /// wait for, so the other partitions then only need to elect a leader.
    fn wait_for_honest_progress(&mut self, active_ns: u64) -> CheckResult {
        // Let the operations in progress finish first.
        self.run_until(self.world.now() + SECOND, |_| false)?;
        let ack_target: Vec<Option<u64>> = (0..)
            .zip(self.workload.acked())
            .map(|(partition, acked)| self.can_agree(partition).then_some(acked + PROGRESS_ACKS))
            .collect();
        self.hostile_counters.resumed_partitions = ack_target.iter().flatten().count() as u64;
        self.hostile_counters.diverged_partitions =
            ack_target.len() as u64 - self.hostile_counters.resumed_partitions;
        let timeout = u64::try_from(self.cluster.leaderless_timeout().as_nanos()).unwrap_or(SECOND);
        let deadline = self.world.now() + timeout + 10 * SECOND + active_ns;
        let expected_acks = ack_target.clone();
        let any_diverged = self.hostile_counters.diverged_partitions > 0;
        let has_progressed = move |run: &mut Run| {
            (0..).zip(run.workload.acked().iter().zip(&expected_acks)).all(
                |(partition, (count, ack_target))| match ack_target {
                    Some(_) if any_diverged => run.has_leader(partition),
                    Some(ack_target) => count >= ack_target,
                    None => true,
                },
            )
        };
        let progressed = self.run_until(deadline, has_progressed)?;
        ensure(18, progressed, || {
            format!(
                "the hostile member has stopped, but the other nodes make no progress: acknowledged by partition {:?}, expected {ack_target:?}",
                self.workload.acked()
            )
        })?;
        self.hostile_counters.compared_entries = self.checkers.single_node_comparisons();
        self.lost_entries = self.atlas.unrepaired_entries(&self.checkers);
        self.lost_entries.extend(self.cluster.corrupt_entries());
        Ok(())
    }

    fn has_leader(&self, partition: u64) -> bool {
        let is_leader =
            |id: u64| self.cluster.replica(id, PartitionId(partition)).is_some_and(|r| r.is_leader());
        self.cluster.running_nodes().into_iter().any(is_leader)
    }

    /// Returns whether every electable replica of a partition has the entries that the others have committed and can
    /// catch them up, and whether the partition still accepts appends.
    fn can_agree(&self, partition: u64) -> bool {
        let id = PartitionId(partition);
        let replicas: Vec<_> = self
            .cluster
            .running_nodes()
            .into_iter()
            .filter_map(|node| Some((self.cluster.replica(node, id)?, self.checkers.log(node, partition)?)))
            .collect();
        let last_position = |log: &crate::checkers::DurableLog| (log.generation_at(log.last()), log.last());
        // A hostile leader can seal or delete a partition, acquire its writer, or give it settings that reject appends.
        let rejects_appends = |replica: &tidelog_consensus::Replica| {
            let state = replica.log().newest_state();
            let tidelog_types::LogSettings { retention_age_ms, retention_bytes, .. } = state.settings();
            let defaults =
                tidelog_types::LogSettings { retention_age_ms, retention_bytes, ..Default::default() };
            state.sealed().is_some()
                || state.is_deleted()
                || state.writer().is_some()
                || state.settings() != defaults
        };
        !replicas.iter().any(|(replica, _)| rejects_appends(replica))
            && replicas.iter().all(|(_, candidate)| {
                replicas.iter().filter(|(_, log)| last_position(log) <= last_position(candidate)).all(
                    |(replica, log)| {
                        let can_catch_up = candidate.low_water <= log.last() + 1;
                        can_catch_up
                            && crate::checkers::has_same_prefix(
                                candidate,
                                log,
                                replica.watermarks().high_water.0,
                            )
                    },
                )
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn honest_nodes_survive_hostile_member() {
        let (mut channels, mut frames, mut resumed_partitions) = (0, 0, 0);
        for seed in 41..44 {
            let mut run = Run::warmed_up(seed, |profile| profile.has_hostile_member = true);
            run.run_hostile_phase().unwrap();
            run.stop_all().unwrap();
            run.checkers.finish(&run.lost_entries).unwrap();
            assert!(run.hostile_counters.compared_entries > 0);
            channels += run.hostile_counters.sent.channels;
            frames += run.hostile_counters.sent.frames;
            resumed_partitions += run.hostile_counters.resumed_partitions;
        }
        assert!(
            channels > 5 && frames > 500 && resumed_partitions > 0,
            "{channels} {frames} {resumed_partitions}"
        );
    }

    /// Sends every repair and snapshot message, with out-of-range fields, to every role.
    #[test]
    #[ignore = "a search: `.ci/long` runs it"]
    fn forged_repair_and_snapshot_messages_are_harmless() {
        let (mut to_leaders, mut to_followers) = (0, 0);
        for seed in 51..53 {
            let mut run = Run::warmed_up(seed, |profile| profile.has_hostile_member = true);
            run.hostile_behaviours = Some(Behaviours::repair_only());
            run.run_hostile_phase().unwrap();
            run.stop_all().unwrap();
            run.checkers.finish(&run.lost_entries).unwrap();
            assert!(run.hostile_counters.compared_entries > 0);
            to_followers += run.hostile_counters.sent.to_followers;
            to_leaders += run.hostile_counters.sent.to_leaders;
        }
        assert!(to_leaders > 500 && to_followers > 500, "{to_leaders} {to_followers}");
    }

    /// Regression: a node without a replica of the partition always redirected clients to the partition's first
    /// replica, even if that node was down, so clients went back and forth between the two.
    #[test]
    fn clients_are_not_redirected_to_down_node() {
        let mut run = Run::warmed_up(45, |profile| {
            profile.nodes = vec![1, 2, 3, 4, 5];
            profile.partitions = 4;
        });
        // Take down each node in turn until the cluster has made progress without it. Each holds the first replica of
        // some partition.
        for down_node in 1..=5 {
            run.world.kill(down_node);
            run.cluster.reap_process(down_node);
            run.run_until(run.world.now() + SECOND, |_| false).unwrap();
            run.wait_for_progress().unwrap();
            run.boot(down_node).unwrap();
            run.run_until(run.world.now() + 2 * SECOND, |_| false).unwrap();
        }
    }
}
