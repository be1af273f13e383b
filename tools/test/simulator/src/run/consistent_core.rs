//! Checks the consistent core in the fault-free phase. Once operator commands stop, every partition must settle on the
//! nodes that the partition map assigns to it.
//!
//! The *partition map* is the core's record of where each partition's replicas belong, and a *move* transfers a replica
//! to another node. Operators can *drain* a node, which moves all of its replicas away, and *freeze* the map, which
//! suspends automatic balancing.

use super::{Run, SECOND};
use crate::checkers::{CheckResult, MapChecker, ensure, violated};
use std::collections::BTreeMap;
use tidelog_metadata::{ClusterSettings, Command, MoveRequest, PartitionMap};
use tidelog_types::{NodeId, PartitionId};

/// The time limit for partitions to settle.
const SETTLE_MAX_NS: u64 = 120 * SECOND;
/// The time limit for the core to serve the simulated applications in the fault-free phase.
const SERVE_MAX_NS: u64 = 30 * SECOND;
/// The interval between two checks, and between two attempts of a command.
const POLL_INTERVAL_NS: u64 = SECOND / 2;

impl Run {
    /// Reverts all operator commands about nodes. Then checks that no partition moves any more, that each has the
    /// members that the map lists, and that the load is balanced (invariant 24).
    pub(super) fn settle_map(&mut self) -> CheckResult {
        if self.undecided || self.profile.replication < 2 {
            return Ok(());
        }
        self.workload.stop_core_commands();
        self.wait_for_moves()?;
        let deadline = self.world.now() + SETTLE_MAX_NS;
        loop {
            let Err(reason) = self.check_settled() else { return Ok(()) };
            if self.world.now() >= deadline {
                return violated(24, format!("partitions do not settle: {reason}"));
            }
            self.run_until(self.world.now() + POLL_INTERVAL_NS, |_| false)?;
        }
    }

    /// Checks that every move completes without an operator's help, unless it is waiting for disk space (invariant 39).
    fn wait_for_moves(&mut self) -> CheckResult {
        let deadline = self.world.now() + SETTLE_MAX_NS;
        loop {
            let reason = match self.leader_map() {
                Some(map) => {
                    let has_room = |request: &MoveRequest| {
                        !request.targets_and_sources().0.into_iter().any(|node| map.nodes().is_full(node))
                    };
                    let Some((partition, request)) =
                        map.move_requests().find(|(_, request)| has_room(request))
                    else {
                        return Ok(());
                    };
                    format!("partition {partition} has {request:?}")
                }
                None => "the core has no leader".to_owned(),
            };
            ensure(39, self.world.now() < deadline, || format!("a move does not complete: {reason}"))?;
            self.run_until(self.world.now() + POLL_INTERVAL_NS, |_| false)?;
        }
    }

    /// Checks that the core serves the simulated applications: leases that are not renewed end (invariant 32), every
    /// task has a holder (33), and a watch delivers the acknowledged changes (35).
    pub(super) fn check_core_liveness(&mut self) -> CheckResult {
        if self.profile.core_apps.count == 0 || !self.lost_entries.is_empty() {
            return Ok(());
        }
        let (started_at, version) = (self.world.now(), self.checkers.watches.latest_version());
        let deadline = started_at + SERVE_MAX_NS;
        let leases_ended =
            self.run_until(deadline, |run| run.checkers.lease_expiry.overdue(started_at).is_empty())?;
        ensure(32, leases_ended, || {
            format!(
                "leases {:?} are not renewed, and do not end",
                self.checkers.lease_expiry.overdue(started_at)
            )
        })?;
        let tasks_assigned = self.run_until(deadline, |run| run.checkers.tasks.all_assigned())?;
        ensure(33, tasks_assigned, || "the group has members, but some tasks get no holder".into())?;
        let changes_delivered =
            self.run_until(deadline, |run| run.checkers.leased_keys.version() >= version)?;
        ensure(35, changes_delivered, || {
            format!(
                "a watch stays at version {}, but the latest version is {version}",
                self.checkers.leased_keys.version()
            )
        })
    }

    /// Returns the partition map of the node that leads the core.
    pub(super) fn leader_map(&self) -> Option<PartitionMap> {
        let core = PartitionId::CORE;
        let is_leader =
            |id: &&u64| self.cluster.replica(**id, core).is_some_and(|replica| replica.is_leader());
        let leader = self.profile.nodes.iter().find(is_leader)?;
        MapChecker::map_of(self.cluster.nodes.get(leader)?).cloned()
    }

    /// Checks that all partitions have settled, and reverts any remaining operator commands.
    pub(super) fn check_settled(&mut self) -> Result<(), String> {
        let map = self.leader_map().ok_or("the core has no leader")?;
        let unavailable_nodes: Vec<NodeId> =
            map.nodes().iter().map(|(node, _)| node).filter(|node| !map.accepts_replicas(*node)).collect();
        for node in &unavailable_nodes {
            self.workload.send_core_command(&Command::Drain { node: *node, drained: false });
        }
        if map.is_frozen() {
            self.workload.send_core_command(&Command::Freeze(false));
        }
        // Restore the default re-replication delay, because later trials keep a node offline on purpose.
        let defaults = ClusterSettings::default();
        if map.settings() != defaults {
            let rereplicate_after_ms = Some(defaults.rereplicate_after_ms);
            self.workload.send_core_command(&Command::SetClusterSettings {
                rereplicate_after_ms,
                disk_high_percent: None,
            });
        }
        if !unavailable_nodes.is_empty() || map.is_frozen() || map.settings() != defaults {
            return Err(format!(
                "{unavailable_nodes:?} do not accept replicas, or an operator command is not reverted yet"
            ));
        }
        if let Some((partition, request)) = map.move_requests().next() {
            return Err(format!("partition {partition} moves: {request:?}"));
        }
        // The number of voters on each node, by (the node's shard count, shard index). Only shards with the same key
        // are compared.
        let mut loads: BTreeMap<(u32, u64), BTreeMap<u64, usize>> = BTreeMap::new();
        for (partition, entry) in map.entries() {
            let leader = self.checkers.leader(partition.get());
            let replica = leader.and_then(|leader| self.cluster.replica(leader, partition));
            let Some(replica) = replica.filter(|replica| replica.is_leader()) else {
                return Err(format!("partition {partition} has no leader"));
            };
            let config = replica.configuration();
            if (config.voters(), config.learners())
                != (&entry.members.voters[..], &entry.members.learners[..])
            {
                return Err(format!(
                    "partition {partition} has the members {config:?}, the map says {entry:?}"
                ));
            }
            if !entry.reported {
                return Err(format!("the leader of partition {partition} does not report its members"));
            }
            if let Some(node) = entry.members.all().find(|node| map.is_lost(&entry.members, *node)) {
                return Err(format!("partition {partition} has a lost directory of node {node}"));
            }
            if entry.members.voters.len() < entry.replicas as usize {
                return Err(format!("partition {partition} is missing a replica: {entry:?}"));
            }
            // A log-only node gets only the replicas that no other node can take, so it is left out. A log-only node
            // stores a partition's log, but does not run its state machine.
            for &node in self
                .profile
                .nodes
                .iter()
                .filter(|node| !self.profile.state_machine_profile.is_log_only(**node))
            {
                let shards = self.profile.shards_of(node);
                let voters_by_node = loads.entry((shards, partition.get() % u64::from(shards))).or_default();
                *voters_by_node.entry(node).or_default() +=
                    usize::from(entry.members.voters.contains(&NodeId(node)));
            }
        }
        // Balancing does not fill a small disk beyond its watermark.
        let has_room = |node: &u64| {
            map.nodes().disk(NodeId(*node)).is_none_or(|disk| disk.report.usage.used_percent < 50)
        };
        let is_balanced = |voters_by_node: &BTreeMap<u64, usize>| {
            let min_load =
                voters_by_node.iter().filter(|(node, _)| has_room(node)).map(|(_, load)| load).min();
            min_load.is_none_or(|min_load| voters_by_node.values().all(|load| *load <= min_load + 1))
        };
        loads
            .values()
            .all(is_balanced)
            .then_some(())
            .ok_or_else(|| format!("the loads are not balanced: {loads:?}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::profile::PORT;

    /// Admits a node as an operator would, and waits until it is a member of the core.
    fn admit_to_core(run: &mut Run, id: u64) {
        let core = PartitionId::CORE;
        let address = run.world.address(id, PORT);
        let deadline = run.world.now() + SETTLE_MAX_NS;
        loop {
            let mut replicas = run.profile.nodes.iter().filter_map(|node| run.cluster.replica(*node, core));
            if replicas
                .any(|replica| replica.is_leader() && replica.configuration().member(NodeId(id)).is_some())
            {
                return;
            }
            assert!(run.world.now() < deadline, "{}", run.cluster.describe().join("; "));
            run.workload.admit(id, address, false);
            run.run_until(run.world.now() + POLL_INTERVAL_NS, |_| false).unwrap();
        }
    }

    /// Regression: the moves waited for as long as the disk hung, and prevented their partitions from moving elsewhere.
    #[test]
    fn moves_to_hung_disk_are_cancelled() {
        let mut run = run_with_empty_node(71, 2);
        run.world.hang_disk(4, std::time::Duration::from_secs(600));
        run.workload.send_core_command(&Command::Move {
            partition: PartitionId(0),
            from: NodeId(1),
            to: NodeId(4),
        });
        // The map first assigns the replica to node 4, and then drops it again when the move is cancelled.
        for has_replicas in [true, false] {
            let deadline = run.world.now() + SETTLE_MAX_NS;
            let has_expected_state = |run: &mut Run| {
                run.leader_map().is_some_and(|map| map.has_replicas_on(NodeId(4)) == has_replicas)
            };
            assert!(run.run_until(deadline, has_expected_state).unwrap(), "{:?}", run.leader_map());
        }
    }

    /// A node that joins the core gets its share of the partitions, and a drained node gives up all of its replicas.
    #[test]
    fn partitions_rebalance_on_join_and_drain() {
        for seed in 61..64 {
            let adjust = |profile: &mut crate::profile::Profile| {
                (profile.partitions, profile.joined_node) = (6, Some(4))
            };
            let mut run = Run::warmed_up(seed, adjust);
            run.cluster.joined.insert(4);
            run.profile.nodes.push(4);
            run.boot(4).unwrap();
            admit_to_core(&mut run, 4);
            run.settle_map().unwrap();
            assert!(run.checkers.maps.moves() >= 4, "the fourth node gets at least 4 of the 18 replicas");

            run.workload.send_core_command(&Command::Drain { node: NodeId(2), drained: true });
            let is_drained = |run: &mut Run| {
                run.leader_map()
                    .is_some_and(|map| !map.has_replicas_on(NodeId(2)) && map.is_drained(NodeId(2)))
            };
            let deadline = run.world.now() + SETTLE_MAX_NS;
            assert!(run.run_until(deadline, is_drained).unwrap(), "{:?}", run.leader_map());
            run.settle_map().unwrap();
            run.wait_for_progress().unwrap();
            run.wait_for_convergence().unwrap();
            run.stop_all().unwrap();
            run.checkers.finish(&run.lost_entries).unwrap();
        }
    }

    /// Returns a run in which three nodes have every partition and node 4 has none.
    fn run_with_empty_node(seed: u64, partitions: u64) -> Run {
        let adjust = |profile: &mut crate::profile::Profile| {
            (profile.partitions, profile.joined_node) = (partitions, Some(4));
        };
        let mut run = Run::warmed_up(seed, adjust);
        run.workload.send_core_command(&Command::Freeze(true));
        let deadline = run.world.now() + SETTLE_MAX_NS;
        assert!(run.run_until(deadline, |run| run.leader_map().is_some_and(|map| map.is_frozen())).unwrap());
        run.cluster.joined.insert(4);
        run.profile.nodes.push(4);
        run.boot(4).unwrap();
        admit_to_core(&mut run, 4);
        run
    }

    /// Regression: a replica that was about to move to another node kept receiving leaderships until it moved.
    #[test]
    fn replica_with_pending_move_gets_no_leadership() {
        let mut run = run_with_empty_node(65, 6);
        // Leaderships are balanced from now on, and node 3 comes back last. The moves wait for node 4.
        run.cluster.profile.leader_transfers = true;
        let power_lost = false;
        run.terminate(4, power_lost);
        for id in 1..=3 {
            run.terminate(id, power_lost);
            run.boot(id).unwrap();
            run.run_until(run.world.now() + SECOND, |_| false).unwrap();
        }
        for partition in (0..6).map(PartitionId) {
            run.workload.send_core_command(&Command::Move { partition, from: NodeId(3), to: NodeId(4) });
        }
        let all_requested =
            |run: &mut Run| run.leader_map().is_some_and(|map| map.move_requests().count() == 6);
        assert!(
            run.run_until(run.world.now() + 2 * SECOND, all_requested).unwrap(),
            "{:?}",
            run.leader_map()
        );
        run.terminate(3, power_lost);
        run.run_until(run.world.now() + SECOND, |_| false).unwrap();
        run.boot(3).unwrap();
        run.run_until(run.world.now() + 3 * SECOND, |_| false).unwrap();
        assert!(all_requested(&mut run), "{:?}", run.leader_map());
        let leader_count = |run: &Run, id| (0..6).filter(|p| run.checkers.leader(*p) == Some(id)).count();
        assert_eq!([1, 2, 3].map(|id| leader_count(&run, id)), [3, 3, 0]);
        run.boot(4).unwrap();
        run.settle_map().unwrap();
    }

    /// Operators move replicas back and forth while nodes lose power. Afterwards, every replica is where the map says.
    #[test]
    fn operator_moves_complete_despite_crashes() {
        let mut run = run_with_empty_node(66, 2);
        run.workload.set_paused(true);
        for round in 0..8 {
            let partition = PartitionId(round % 2);
            let map = run.leader_map();
            let voters = map.as_ref().and_then(|map| map.entry(partition)).map(|entry| &entry.members.voters);
            if let Some(voters) = voters
                && let Some(from) = run.random.pick(voters).copied()
                && let Some(to) = (1..=4).map(NodeId).find(|node| !voters.contains(node))
            {
                run.workload.send_core_command(&Command::Move { partition, from, to });
            }
            let (id, delay) = (run.random.between((1, 4)), run.random.between((0, SECOND / 2)));
            run.run_until(run.world.now() + delay, |_| false).unwrap();
            let power_lost = true;
            run.terminate(id, power_lost);
            run.run_until(run.world.now() + delay, |_| false).unwrap();
            run.boot(id).unwrap();
            run.run_until(run.world.now() + SECOND, |_| false).unwrap();
        }
        assert!(run.checkers.maps.moves_by_operators() >= 3, "{}", run.checkers.maps.moves_by_operators());
        run.workload.set_paused(false);
        run.settle_map().unwrap();
        run.wait_for_progress().unwrap();
    }
}
