//! Nodes that are neither healthy nor dead: the cluster must replace a node that keeps crashing, and must keep a node
//! that only one other node cannot reach.

use super::rereplication::{REREPLICATE_AFTER, enable_rereplication};
use super::*;

fn four_nodes(profile: &mut Profile) {
    (profile.nodes, profile.partitions) = ((1..=4).collect(), 4);
}

/// Returns the data partitions in which node 4 is a voter, according to the partition map of node 2.
fn partitions_on_node_4(s: &Scenario) -> Vec<PartitionId> {
    let run = s.run.borrow();
    let entries = MapChecker::map_of(&run.cluster.nodes[&2]).expect("node 2 has the map").entries();
    let held = entries.filter(|(id, entry)| *id != CORE && entry.members.voters.contains(&NodeId(4)));
    held.map(|(id, _)| id).collect()
}

/// The node is down for 5 s at a time, and then runs for 0.3 s after it has reached its peers.
#[test]
#[ignore = "each connection still resets the time for which a node was offline"]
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
#[ignore = "the core's leader still decides alone that a node has failed"]
fn node_behind_one_cut_link_keeps_its_replicas_and_gets_metadata() {
    scenario_with(four_nodes, |s| {
        enable_rereplication(s, REREPLICATE_AFTER);
        let held = partitions_on_node_4(s);
        s.make_leader(1, CORE);
        s.make_leader(4, held[0]);
        let (probe, start) = (s.probe(held[0], ms(500)), s.now());
        s.world.partition(1, 4);
        for _ in 0..50 {
            s.run_for(secs(1));
            assert!(s.node_map_satisfies(2, |map| map.move_requests().next().is_none()), "a replica moves");
            assert_eq!(partitions_on_node_4(s), held);
        }
        s.figures(&probe, start..s.now()).assert_all_acknowledged();

        let version =
            |node| MapChecker::map_of(&s.run.borrow().cluster.nodes[&node]).map(PartitionMap::version);
        let version_before = version(1);
        s.wait(s.client_of(&[1]).core().update_settings(Some(2 * REREPLICATE_AFTER), None)).unwrap();
        s.wait_until(secs(10), "node 4 learns of the change", || {
            version(1) > version_before && version(4) == version(1)
        });
    });
}
