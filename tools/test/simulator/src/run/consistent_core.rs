//! Checks the consistent core in the fault-free phase. Once operator commands stop, every partition must settle on the
//! nodes that the partition map assigns to it.

use super::Run;
use super::every_copy::unblock_moves;
use crate::checkers::{CheckResult, ensure, violated};
use crate::testbed::Testbed;
use crate::time::SECOND;
use std::collections::BTreeMap;
use tidelog_metadata::{ClusterSettings, Command, MoveRequest};
use tidelog_types::{NodeId, PartitionId};

/// The time limit for partitions to settle.
const SETTLE_MAX_NS: u64 = 120 * SECOND;
/// The time limit for the core to serve the simulated applications in the fault-free phase.
const SERVE_MAX_NS: u64 = 30 * SECOND;
/// The interval between two checks, and between two attempts of a command.
const POLL_INTERVAL_NS: u64 = SECOND / 2;

/// Reverts all operator commands about nodes. Then checks that no partition moves any more, that each has the
/// members that the map lists, and that the load is balanced (invariant 24).
pub(super) fn settle_map(run: &mut Run) -> CheckResult {
    if run.testbed.profile.replication < 2 {
        return Ok(());
    }
    run.testbed.workload.stop_core_commands();
    wait_for_moves(run)?;
    let deadline = run.testbed.now() + SETTLE_MAX_NS;
    loop {
        let Err(reason) = check_settled(&mut run.testbed) else { return Ok(()) };
        if run.testbed.now() >= deadline {
            return violated(24, format!("partitions do not settle: {reason}"));
        }
        unblock_moves(run)?;
        run.run_for(POLL_INTERVAL_NS)?;
    }
}

/// Checks that every move completes without an operator's help, unless it is waiting for disk space (invariant 39).
fn wait_for_moves(run: &mut Run) -> CheckResult {
    let deadline = run.testbed.now() + SETTLE_MAX_NS;
    loop {
        let reason = match run.testbed.leader_map() {
            Some(map) => {
                let has_room = |request: &MoveRequest| {
                    !request.targets_and_sources().0.into_iter().any(|node| map.nodes().is_full(node))
                };
                let Some((partition, request)) = map.move_requests().find(|(_, request)| has_room(request))
                else {
                    return Ok(());
                };
                format!("partition {partition} has {request:?}")
            }
            None => "the core has no leader".to_owned(),
        };
        ensure(39, run.testbed.now() < deadline, || format!("a move does not complete: {reason}"))?;
        unblock_moves(run)?;
        run.run_for(POLL_INTERVAL_NS)?;
    }
}

/// Checks that the core serves the simulated applications: leases that are not renewed end (invariant 32), every
/// task has a holder (33), and a watch delivers the acknowledged changes (35).
pub(super) fn check_core_liveness(run: &mut Run) -> CheckResult {
    let Testbed { profile, checkers, lost_entries, .. } = &run.testbed;
    let is_core_corrupt = lost_entries.iter().any(|(_, partition, _)| *partition == PartitionId::CORE.get());
    if profile.core_apps.count == 0 || is_core_corrupt || !checkers.checks_core_apps() {
        return Ok(());
    }
    let started_at = run.testbed.now();
    let version = run.testbed.checkers.watches.latest_version();
    let deadline = started_at + SERVE_MAX_NS;
    let leases_ended =
        run.run_until(deadline, |testbed| testbed.checkers.lease_expiry.overdue(started_at).is_empty())?;
    ensure(32, leases_ended, || {
        format!(
            "leases {:?} are not renewed, and do not end",
            run.testbed.checkers.lease_expiry.overdue(started_at)
        )
    })?;
    let tasks_assigned = run.run_until(deadline, |testbed| testbed.checkers.tasks.all_assigned())?;
    ensure(33, tasks_assigned, || "the group has members, but some tasks get no holder".into())?;
    let changes_delivered =
        run.run_until(deadline, |testbed| testbed.checkers.leased_keys.version() >= version)?;
    ensure(35, changes_delivered, || {
        format!(
            "a watch stays at version {}, but the latest version is {version}",
            run.testbed.checkers.leased_keys.version()
        )
    })
}

/// Checks that all partitions have settled, and reverts any remaining operator commands.
fn check_settled(testbed: &mut Testbed) -> Result<(), String> {
    let map = testbed.leader_map().ok_or("the core has no leader")?;
    let unavailable_nodes: Vec<NodeId> =
        map.nodes().iter().map(|(node, _)| node).filter(|node| !map.accepts_replicas(*node)).collect();
    for node in &unavailable_nodes {
        testbed.workload.send_core_command(&Command::Drain { node: *node, drained: false });
    }
    if map.is_frozen() {
        testbed.workload.send_core_command(&Command::Freeze(false));
    }
    // Restore the default re-replication delay, because later trials keep a node offline on purpose.
    let defaults = ClusterSettings::default();
    if map.settings() != defaults {
        let rereplicate_after_ms = Some(defaults.rereplicate_after_ms);
        testbed.workload.send_core_command(&Command::SetClusterSettings {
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
        let leader = testbed.checkers.leader(partition.get());
        let replica = leader.and_then(|leader| testbed.cluster.replica(leader, partition));
        let Some(replica) = replica.filter(|replica| replica.is_leader()) else {
            return Err(format!("partition {partition} has no leader"));
        };
        let config = replica.configuration();
        if (config.voters(), config.learners()) != (&entry.members.voters[..], &entry.members.learners[..]) {
            return Err(format!("partition {partition} has the members {config:?}, the map says {entry:?}"));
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
        // A log-only node gets only the replicas that no other node can take, so it is left out.
        for &node in testbed
            .profile
            .nodes
            .iter()
            .filter(|node| !testbed.profile.state_machine_profile.is_log_only(**node))
        {
            let shards = testbed.profile.shards_of(node);
            let voters_by_node = loads.entry((shards, partition.get() % u64::from(shards))).or_default();
            *voters_by_node.entry(node).or_default() +=
                usize::from(entry.members.voters.contains(&NodeId(node)));
        }
    }
    // Balancing does not fill a small disk beyond its watermark.
    let has_room =
        |node: &u64| map.nodes().disk(NodeId(*node)).is_none_or(|disk| disk.report.usage.used_percent < 50);
    let is_balanced = |voters_by_node: &BTreeMap<u64, usize>| {
        let min_load = voters_by_node.iter().filter(|(node, _)| has_room(node)).map(|(_, load)| load).min();
        min_load.is_none_or(|min_load| voters_by_node.values().all(|load| *load <= min_load + 1))
    };
    loads
        .values()
        .all(is_balanced)
        .then_some(())
        .ok_or_else(|| format!("the loads are not balanced: {loads:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::profile::PORT;
    use crate::run::fault_free::{stop_all, wait_for_convergence, wait_for_progress};

    /// Admits a node as an operator would, and waits until it is a member of the core.
    fn admit_to_core(run: &mut Run, id: u64) {
        let core = PartitionId::CORE;
        let address = run.testbed.world.address(id, PORT);
        let deadline = run.testbed.now() + SETTLE_MAX_NS;
        loop {
            let mut replicas =
                run.testbed.profile.nodes.iter().filter_map(|node| run.testbed.cluster.replica(*node, core));
            if replicas
                .any(|replica| replica.is_leader() && replica.configuration().member(NodeId(id)).is_some())
            {
                return;
            }
            assert!(run.testbed.now() < deadline, "{}", run.testbed.cluster.describe().join("; "));
            run.testbed.workload.admit(id, address, false);
            run.run_for(POLL_INTERVAL_NS).unwrap();
        }
    }

    /// Regression: the moves waited for as long as the disk hung, and prevented their partitions from moving elsewhere.
    #[test]
    fn moves_to_hung_disk_are_cancelled() {
        let mut run = run_with_empty_node(71, 2);
        run.testbed.world.hang_disk(4, std::time::Duration::from_secs(600));
        run.testbed.workload.send_core_command(&Command::Move {
            partition: PartitionId(0),
            from: NodeId(1),
            to: NodeId(4),
        });
        // The map first assigns the replica to node 4, and then drops it again when the move is cancelled.
        for has_replicas in [true, false] {
            let deadline = run.testbed.now() + SETTLE_MAX_NS;
            let has_expected_state = |testbed: &Testbed| {
                testbed.leader_map().is_some_and(|map| map.has_replicas_on(NodeId(4)) == has_replicas)
            };
            assert!(run.run_until(deadline, has_expected_state).unwrap(), "{:?}", run.testbed.leader_map());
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
            run.testbed.cluster.joined.insert(4);
            run.testbed.profile.nodes.push(4);
            run.testbed.boot(4).unwrap();
            admit_to_core(&mut run, 4);
            settle_map(&mut run).unwrap();
            assert!(
                run.testbed.checkers.maps.moves() >= 4,
                "the fourth node gets at least 4 of the 18 replicas"
            );

            run.testbed.workload.send_core_command(&Command::Drain { node: NodeId(2), drained: true });
            let is_drained = |testbed: &Testbed| {
                testbed
                    .leader_map()
                    .is_some_and(|map| !map.has_replicas_on(NodeId(2)) && map.is_drained(NodeId(2)))
            };
            let deadline = run.testbed.now() + SETTLE_MAX_NS;
            assert!(run.run_until(deadline, is_drained).unwrap(), "{:?}", run.testbed.leader_map());
            settle_map(&mut run).unwrap();
            wait_for_progress(&mut run).unwrap();
            wait_for_convergence(&mut run).unwrap();
            stop_all(&mut run).unwrap();
            run.testbed.checkers.finish(&run.testbed.lost_entries).unwrap();
        }
    }

    /// Returns a run in which three nodes have every partition and node 4 has none.
    fn run_with_empty_node(seed: u64, partitions: u64) -> Run {
        let adjust = |profile: &mut crate::profile::Profile| {
            (profile.partitions, profile.joined_node) = (partitions, Some(4));
        };
        let mut run = Run::warmed_up(seed, adjust);
        run.testbed.workload.send_core_command(&Command::Freeze(true));
        let deadline = run.testbed.now() + SETTLE_MAX_NS;
        assert!(
            run.run_until(deadline, |testbed| testbed.leader_map().is_some_and(|map| map.is_frozen()))
                .unwrap()
        );
        run.testbed.cluster.joined.insert(4);
        run.testbed.profile.nodes.push(4);
        run.testbed.boot(4).unwrap();
        admit_to_core(&mut run, 4);
        run
    }

    /// Regression: a replica that was about to move to another node kept receiving leaderships until it moved.
    #[test]
    fn replica_with_pending_move_gets_no_leadership() {
        let mut run = run_with_empty_node(65, 6);
        // Leaderships are balanced from now on, and node 3 comes back last. The moves wait for node 4.
        run.testbed.cluster.profile.leader_transfers = true;
        let power_lost = false;
        run.testbed.terminate(4, power_lost);
        for id in 1..=3 {
            run.testbed.terminate(id, power_lost);
            run.testbed.boot(id).unwrap();
            run.run_for(SECOND).unwrap();
        }
        for partition in (0..6).map(PartitionId) {
            run.testbed.workload.send_core_command(&Command::Move {
                partition,
                from: NodeId(3),
                to: NodeId(4),
            });
        }
        let all_requested =
            |testbed: &Testbed| testbed.leader_map().is_some_and(|map| map.move_requests().count() == 6);
        assert!(run.run_within(2 * SECOND, all_requested).unwrap(), "{:?}", run.testbed.leader_map());
        run.testbed.terminate(3, power_lost);
        run.run_for(SECOND).unwrap();
        run.testbed.boot(3).unwrap();
        run.run_for(3 * SECOND).unwrap();
        assert!(all_requested(&run.testbed), "{:?}", run.testbed.leader_map());
        let leader_count =
            |testbed: &Testbed, id| (0..6).filter(|p| testbed.checkers.leader(*p) == Some(id)).count();
        assert_eq!([1, 2, 3].map(|id| leader_count(&run.testbed, id)), [3, 3, 0]);
        run.testbed.boot(4).unwrap();
        settle_map(&mut run).unwrap();
    }

    /// Operators move replicas back and forth while nodes lose power. Afterwards, every replica is where the map says.
    #[test]
    fn operator_moves_complete_despite_crashes() {
        let mut run = run_with_empty_node(66, 2);
        run.testbed.workload.set_paused(true);
        for round in 0..8 {
            let partition = PartitionId(round % 2);
            let map = run.testbed.leader_map();
            let voters = map.as_ref().and_then(|map| map.entry(partition)).map(|entry| &entry.members.voters);
            if let Some(voters) = voters
                && let Some(from) = run.testbed.random.pick(voters).copied()
                && let Some(to) = (1..=4).map(NodeId).find(|node| !voters.contains(node))
            {
                run.testbed.workload.send_core_command(&Command::Move { partition, from, to });
            }
            let id = run.testbed.random.between((1, 4));
            let delay = run.testbed.random.between((0, SECOND / 2));
            run.run_for(delay).unwrap();
            let power_lost = true;
            run.testbed.terminate(id, power_lost);
            run.run_for(delay).unwrap();
            run.testbed.boot(id).unwrap();
            run.run_for(SECOND).unwrap();
        }
        assert!(
            run.testbed.checkers.maps.moves_by_operators() >= 3,
            "{}",
            run.testbed.checkers.maps.moves_by_operators()
        );
        run.testbed.workload.set_paused(false);
        settle_map(&mut run).unwrap();
        wait_for_progress(&mut run).unwrap();
    }
}
