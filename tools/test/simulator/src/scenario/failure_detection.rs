//! Nodes that are neither healthy nor dead: the cluster must replace a node that keeps crashing, and must keep a node
//! that only one other node cannot reach.

use super::rereplication::{REREPLICATE_AFTER, enable_rereplication};
use super::*;
use tidelog_net::client::LogOptions;

fn four_nodes(profile: &mut Profile) {
    (profile.nodes, profile.partitions) = ((1..=4).collect(), 4);
}

/// Returns the data partitions in which node 4 is a voter, according to the partition map of node 2.
fn partitions_on_node_4(s: &Scenario) -> Vec<PartitionId> {
    let testbed = s.testbed.borrow();
    let entries = MapChecker::map_of(&testbed.cluster.nodes[&2]).expect("node 2 has the map").entries();
    let held = entries.filter(|(id, entry)| *id != CORE && entry.members.voters.contains(&NodeId(4)));
    held.map(|(id, _)| id).collect()
}

/// The node is down for 5 s at a time, and then runs for 0.3 s after it has reached its peers.
#[test]
fn node_in_crash_loop_is_replaced() {
    scenario_with(four_nodes, |s| {
        enable_rereplication(s, REREPLICATE_AFTER);
        s.make_leader(1, CORE);
        let _probe = s.probe(partitions_on_node_4(s)[0], ms(500));
        let deadline = s.now() + secs(70);
        while let held @ [_, ..] = &partitions_on_node_4(s)[..] {
            assert!(s.now() < deadline, "node 4 still has replicas of {held:?}");
            s.kill(4);
            s.run_for(secs(5));
            s.start(4);
            s.wait_until(secs(10), "node 4 connects", || s.status(4).connected.len() >= 3);
            s.run_for(ms(300));
        }
    });
}

/// Only the link between node 4 and the core's leader is cut.
#[test]
fn node_behind_one_cut_link_keeps_its_replicas_and_gets_metadata() {
    scenario_with(four_nodes, |s| {
        enable_rereplication(s, REREPLICATE_AFTER);
        let held = partitions_on_node_4(s);
        s.make_leader(1, CORE);
        s.make_leader(4, held[0]);
        let probe = s.probe(held[0], ms(500));
        let start = s.now();
        s.world.partition(1, 4);
        for _ in 0..50 {
            s.run_for(secs(1));
            assert!(s.node_map_satisfies(2, |map| map.move_requests().next().is_none()), "a replica moves");
            assert_eq!(partitions_on_node_4(s), held);
        }
        s.figures(&probe, start..s.now()).assert_all_acknowledged();

        let version =
            |node| MapChecker::map_of(&s.testbed.borrow().cluster.nodes[&node]).map(PartitionMap::version);
        let version_before = version(1);
        s.wait(s.client_of(&[1]).core().update_settings(Some(2 * REREPLICATE_AFTER), None)).unwrap();
        s.wait_until(secs(10), "node 4 learns of the change", || {
            version(1) > version_before && version(4) == version(1)
        });
    });
}

/// The restarts take 14 s from the first stop to the last start, which is just below `rereplicate-after`.
#[test]
fn node_that_restarts_a_few_times_keeps_its_replicas() {
    scenario_with(four_nodes, |s| {
        enable_rereplication(s, REREPLICATE_AFTER);
        s.make_leader(1, CORE);
        let moves = || s.testbed.borrow().checkers.maps.moves();
        let moves_before = moves();
        for _ in 0..4 {
            s.kill(4);
            s.run_for(secs(2));
            s.start(4);
            s.run_for(secs(2));
        }
        s.run_for(REREPLICATE_AFTER + secs(5));
        assert_eq!(moves(), moves_before);
    });
}

/// Each hang is shorter than the time after which a single hang counts as an absence.
#[test]
fn node_whose_disk_hangs_again_and_again_is_replaced() {
    scenario_with(four_nodes, |s| {
        enable_rereplication(s, REREPLICATE_AFTER);
        s.make_leader(1, CORE);
        let _probe = s.probe(partitions_on_node_4(s)[0], ms(500));
        let deadline = s.now() + secs(40);
        while !s.map_satisfies(|map| map.is_auto_drained(NodeId(4))) {
            assert!(s.now() < deadline, "node 4 does not count as failed");
            s.world.hang_disk(4, secs(6));
            s.run_for(secs(7));
        }
    });
}

/// A node leads the core and a partition, and loses its link to the only node that has no replica of that partition.
/// The nodes have different numbers of shards.
#[test]
fn moves_and_new_logs_reach_a_node_behind_a_cut_link() {
    let configure = |profile: &mut Profile| {
        (profile.nodes, profile.partitions, profile.shards) = ((1..=4).collect(), 4, vec![2, 1, 3, 2]);
    };
    scenario_with(configure, |s| {
        enable_rereplication(s, REREPLICATE_AFTER);
        // The placement depends on the seed. Most seeds have a partition on the nodes 1 to 3, like the core.
        let partition = (0..4).map(PartitionId).min_by_key(|id| s.voters(*id)).expect("a partition");
        let mut voters = s.voters(partition);
        let leader = voters[0];
        let source = voters[1];
        let target = (1..=4).find(|node| !voters.contains(node)).expect("a node without a replica");
        [CORE, partition].into_iter().for_each(|id| _ = s.make_leader(leader, id));
        s.world.partition(leader, target);
        let client = s.client();
        s.wait(client.core().set_balancing(false)).unwrap();
        s.wait(client.core().move_replica(partition, NodeId(source), NodeId(target))).unwrap();
        voters[1] = target;
        voters.sort_unstable();
        s.wait_until(secs(10), "the replica moves", || {
            s.map_satisfies(|map| {
                map.entry(partition)
                    .is_some_and(|entry| entry.members.voters.iter().map(|node| node.0).eq(voters.clone()))
            })
        });
        let options = LogOptions::until_trimmed().partitions(4);
        let log = s.wait(client.handle.cluster().create_log("new", options)).unwrap();
        // `current_leader` requires that every member follows the leader.
        let partitions =
            [s.partitions(), log.partitions().map(|partition| partition.id()).collect()].concat();
        s.wait_until(secs(10), "nodes that reach all others lead", || {
            partitions
                .iter()
                .all(|id| s.current_leader(*id).is_some_and(|node| node != leader && node != target))
        });
        assert!(log.partitions().any(|partition| s.has_replica(target, partition.id())));
    });
}

#[test]
fn leaderships_avoid_a_cut_link_until_it_works_again() {
    let configure = |profile: &mut Profile| (profile.partitions, profile.leader_transfers) = (3, true);
    scenario_with(configure, |s| {
        let partitions = s.partitions();
        s.world.partition(1, 3);
        s.wait_until(secs(5), "node 2 leads everything", || {
            partitions.iter().all(|id| s.current_leader(*id) == Some(2))
        });
        let elections = s.elections();
        s.run_for(secs(10));
        assert_eq!(s.elections(), elections);
        s.heal();
        s.wait_until(WAIT_TIMEOUT, "the leaders are balanced again", || {
            (1..=3).all(|node| (0..3).any(|id| s.current_leader(PartitionId(id)) == Some(node)))
        });
    });
}

/// The other nodes notice at different times that the node is gone, and again that it is back.
#[test]
fn node_that_fails_and_returns_moves_no_other_leadership() {
    scenario(|s| {
        s.partitions().into_iter().for_each(|id| _ = s.make_leader(1, id));
        let elections = s.elections();
        s.crash(3);
        s.run_for(secs(8));
        s.start(3);
        s.run_for(secs(5));
        assert_eq!(s.elections(), elections);
    });
}
