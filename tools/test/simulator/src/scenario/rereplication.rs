//! Hosts with several drives, and automatic re-replication: the cluster replaces lost replicas without an operator
//! (invariant 50).

use super::members::find_wait_status;
use super::*;

/// The minimum of `rereplicate-after`, the time for which a node must be offline before its replicas are re-replicated.
pub(super) const REREPLICATE_AFTER: Duration = secs(15);
/// The time until a node counts as offline, plus a few intervals for elections.
const DETECTION_TIME: Duration = secs(15);

/// Configures hosts with two drives each, and one node per drive. Node `hosts + n` shares its host with node `n`, and
/// joins later.
fn two_drives(hosts: u64) -> impl Fn(&mut Profile) {
    move |profile| {
        (profile.hosts, profile.partitions) = (hosts, 4);
        (profile.nodes, profile.later_nodes) = ((1..=hosts).collect(), (hosts + 1..=2 * hosts).collect());
    }
}

fn admit_later_nodes(s: &Scenario) {
    let later_nodes = s.testbed.borrow().profile.later_nodes.clone();
    for node in later_nodes {
        s.start_joining(node);
        s.admit(node, false).unwrap();
    }
}

/// Waits until every node has replicas and no move is pending, and then enables re-replication.
pub(super) fn enable_rereplication(s: &Scenario, delay: Duration) {
    let nodes = s.nodes();
    s.wait_until(WAIT_TIMEOUT, "every node has replicas", || {
        s.map_satisfies(|map| nodes.iter().all(|node| map.has_replicas_on(NodeId(*node))))
    });
    while s.advance(secs(3), || s.map_satisfies(|map| map.move_requests().next().is_some())) {
        s.wait_for_moves();
    }
    s.wait(s.client().core().update_settings(Some(delay), None)).unwrap();
}

fn move_count(s: &Scenario) -> u64 {
    s.testbed.borrow().checkers.maps.moves()
}

/// Waits until every partition and the consistent core have three voters again, and `node` is not among them.
fn wait_until_rereplicated(s: &Scenario, node: u64) {
    s.wait_until(REREPLICATE_AFTER + DETECTION_TIME + WAIT_TIMEOUT, "all replicas are re-replicated", || {
        let is_fully_replicated =
            |map: &PartitionMap| map.entries().all(|(_, entry)| entry.members.voters.len() == 3);
        s.map_satisfies(|map| {
            !map.has_replicas_on(NodeId(node))
                && map.move_requests().next().is_none()
                && is_fully_replicated(map)
        }) && s.current_leader(CORE).is_some_and(|leader| {
            let voters = s.testbed.borrow().cluster.voters(leader, CORE.0);
            voters.len() >= 3 && !voters.contains(&node)
        })
    });
}

/// Starts a client that appends to all data partitions round-robin.
fn appending_to_all(s: &Scenario, pause: Duration) -> Load<Result<Appended, Error>> {
    // `partitions()` includes the consistent core, which takes no appends.
    let data_partitions = s.partitions().len() as u64 - 1;
    let mut append_count = 0;
    s.client().repeat(pause, async move |client| {
        append_count += 1;
        client.append(PartitionId(append_count % data_partitions)).await
    })
}

/// Two drives are lost one after the other, beginning with the core leader's. The seed decides how they are lost. The
/// checkers would detect a lost record, or two voters on one host.
#[test]
fn failed_wiped_and_rolled_back_drives_are_rereplicated() {
    scenario_with(two_drives(3), |s| {
        admit_later_nodes(s);
        enable_rereplication(s, REREPLICATE_AFTER);
        let load = appending_to_all(s, ms(50));
        let mut random = Random::new(s.world.seed());
        let mut node = s.leader(CORE);
        let host = node % 3;
        for round in 0..2 {
            s.run_for(ms(random.below(1000)));
            // The drive fails for good, is wiped, or is rolled back to an older image.
            match (s.world.seed() + round) % 3 {
                0 => s.crash(node),
                1 => {
                    s.wipe(node);
                    s.start(node);
                }
                _ => {
                    s.crash(node);
                    let old_image = s.world.disk_image(node);
                    s.start(node);
                    s.run_for(secs(3));
                    s.wait_for_progress(&load, 20);
                    s.run_checked(|testbed| testbed.start_on_older_disk(node, &old_image));
                    // The other nodes exclude the rolled-back node, so it follows no leader.
                    s.isolated.borrow_mut().insert(node);
                }
            }
            wait_until_rereplicated(s, node);
            s.wait_for_progress(&load, 8);
            // The other node on this host now has the replicas, so it must not be the next to fail.
            let others = Vec::from_iter(s.nodes().into_iter().filter(|other| other % 3 != host));
            s.crash_permanently(node);
            s.remove(node);
            node = *random.pick(&others).expect("two other hosts");
        }
        s.wait(load.finish());
    });
}

impl Scenario {
    /// Stops a node whose drive the test no longer needs. If the node runs on a rolled-back disk, its original disk is
    /// restored for the checkers.
    fn crash_permanently(&self, node: u64) {
        if self.testbed.borrow().impostors.contains(node) {
            self.testbed.borrow_mut().restore_original_disk(node);
        } else if self.world.is_up(node) {
            self.crash(node);
        }
    }
}

/// Nodes 3 and 6 form one of three zones. The loss of a whole zone is not re-replicated, and neither is a node in
/// maintenance until its maintenance period ends.
#[test]
fn isolated_zone_and_maintenance_move_no_data() {
    let configure = |profile: &mut Profile| {
        (profile.nodes, profile.zones, profile.partitions) = ((1..=6).collect(), 3, 4)
    };
    scenario_with(configure, |s| {
        enable_rereplication(s, REREPLICATE_AFTER);
        let moves_before = move_count(s);
        let core = s.client_of(&[1, 2]).core();
        [3, 6].into_iter().for_each(|node| s.isolate(node));
        s.assert_throughout(REREPLICATE_AFTER + DETECTION_TIME, "a zone is not re-replicated", || {
            move_count(s) == moves_before
        });
        assert!(
            find_wait_status(s, "rereplication_on_hold").waits_for.contains("too many nodes are offline")
        );
        s.heal();
        s.wait(core.set_maintenance(vec![NodeId(4)], secs(40))).unwrap();
        s.stop(4);
        s.assert_throughout(secs(40), "a node in maintenance is not re-replicated", || {
            move_count(s) == moves_before
        });
        wait_until_rereplicated(s, 4);
    });
}

#[test]
#[ignore = "an hour of simulated time"]
fn flapping_node_is_drained_permanently_despite_elections() {
    const MINUTE: Duration = secs(60);
    let configure = |profile: &mut Profile| (profile.nodes, profile.partitions) = ((1..=4).collect(), 4);
    scenario_with(configure, |s| {
        enable_rereplication(s, 15 * MINUTE);
        let mut drained_at_minute = None;
        let mut moves_when_drained = None;
        for minute in 0..45 {
            s.kill(4);
            s.run_for(MINUTE / 4);
            s.start(4);
            if minute % 5 == 4 {
                let leader = s.leader(CORE);
                s.kill(leader);
                s.leader(CORE);
                s.start(leader);
            }
            s.run_for(3 * MINUTE / 4);
            s.leader(CORE);
            drained_at_minute =
                drained_at_minute.or(s.map_satisfies(|map| map.is_auto_drained(NodeId(4))).then_some(minute));
            moves_when_drained = moves_when_drained
                .or(s.map_satisfies(|map| !map.has_replicas_on(NodeId(4))).then(|| move_count(s)));
        }
        assert!(drained_at_minute.is_some_and(|minute| minute < 30), "{drained_at_minute:?}");
        assert_eq!(moves_when_drained, Some(move_count(s)));
    });
}

#[test]
fn three_small_hosts_are_replaced_by_large_ones_under_load() {
    let configure = |profile: &mut Profile| {
        (profile.hosts, profile.partitions, profile.later_nodes) = (6, 4, vec![4, 5, 6]);
        profile.shards = vec![1, 1, 1, 4, 4, 4];
    };
    scenario_with(configure, |s| {
        let load = appending_to_all(s, ms(20));
        admit_later_nodes(s);
        for node in 1..=3 {
            s.wait_for_progress(&load, 8);
            s.remove(node);
            s.stop(node);
        }
        s.wait_for_progress(&load, 8);
        // Each of the four partitions is on a different shard.
        assert!(s.partitions().into_iter().all(|partition| s.voters(partition) == [4, 5, 6]));
        let results = s.wait(load.finish());
        assert!(
            !results.iter().any(|result| matches!(result, Err(Error::Unavailable { .. }))),
            "{results:?}"
        );
        s.wait_for_convergence();
    });
}
