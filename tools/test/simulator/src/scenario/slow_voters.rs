//! Elections in which every quorum needs a disk whose flushes take longer than an election timeout.

use super::*;

/// Kills node 1, which leads everything, while each of the `slow_nodes` needs `flush_time` for a flush. Within ten flush
/// times, every partition must have a leader that has committed an entry. These leaders must then stay. Only two
/// replicas of a node may campaign at once, so a few partitions stand for thousands.
fn assert_survivors_elect_leaders(nodes: u64, partitions: u64, slow_nodes: &[u64], flush_time: Duration) {
    let configure = |profile: &mut Profile| {
        profile.use_default_settings();
        (profile.nodes, profile.replication) = ((1..=nodes).collect(), nodes as usize);
        (profile.partitions, profile.campaigns_max) = (partitions, 2);
    };
    scenario_with(configure, |s| {
        let partitions = s.partitions();
        lead_all_from_node_1(s, &partitions);
        let probe = s.probe(P0, flush_time / 8);
        slow_nodes.iter().for_each(|node| s.world.slow_flushes(*node, flush_time));
        s.run_for(secs(2));
        probe.stop();
        // Leave a bare majority.
        (1..=nodes / 2).for_each(|node| s.kill(node));
        let deadline = s.now() + 10 * flush_time;
        while let Some(partition) =
            partitions.iter().find(|partition| s.current_leader(**partition).is_none())
        {
            assert!(s.now() < deadline, "partition {partition} has no leader");
            s.run_for(flush_time / 8);
        }
        let elections = s.elections();
        let client = s.client_with(s.options(&s.nodes()).timeout(5 * flush_time));
        let probe = s.probe_with(&client, ProbeOptions::small(P0, flush_time / 4));
        s.measure(&probe, 4 * flush_time).assert_all_acknowledged();
        assert_eq!(s.elections(), elections, "the new leaders stay");
    });
}

/// Drains the other nodes for a moment, which is quicker than a transfer for each partition.
fn lead_all_from_node_1(s: &Scenario, partitions: &[PartitionId]) {
    let set_drained = |drained| {
        for node in s.others(1) {
            s.wait(s.client().request(ClientRequest::drain(NodeId(node), drained))).unwrap();
        }
    };
    set_drained(true);
    for partition in partitions {
        s.wait_until(WAIT_TIMEOUT, "node 1 leads", || s.current_leader(*partition) == Some(1));
    }
    set_drained(false);
}

#[test]
fn survivors_elect_leaders_although_one_has_a_slow_disk() {
    assert_survivors_elect_leaders(3, 8, &[3], ms(800));
}

#[test]
fn survivors_elect_leaders_although_both_have_slow_disks() {
    assert_survivors_elect_leaders(3, 8, &[2, 3], ms(800));
}

/// Each flush takes longer than the stall timeout.
#[test]
fn survivors_elect_leaders_although_their_disks_count_as_stalled() {
    assert_survivors_elect_leaders(3, 2, &[2, 3], secs(3));
}

/// The two fast survivors keep timing out while they wait for the slow one.
#[test]
fn three_survivors_of_five_wait_for_the_slowest_vote() {
    assert_survivors_elect_leaders(5, 2, &[5], secs(3));
}

#[test]
fn slow_campaigns_do_not_keep_other_partitions_from_campaigning() {
    assert_survivors_elect_leaders(3, 16, &[2, 3], ms(800));
}
