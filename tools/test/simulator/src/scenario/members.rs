//! Membership changes: nodes that join, leave or replace a lost data directory, and replicas that move between nodes.
//!
//! The *map* is the consistent core's partition map. It identifies a node's data directory by its incarnation.
//! `s.admit(node, true)` admits a node as the replacement of its lost directory, and `s.admit(node, false)` admits it
//! as a new member.

use super::*;
use tidelog_metadata::MoveReason;
use tidelog_net::client::ConsistencyLevel;
use tidelog_net::client::status::WaitStatus;
use tidelog_net::client::writes::AppendOptions;
use tidelog_net::reads::Target;

pub(super) fn raw_ids(nodes: &[NodeId]) -> Vec<u64> {
    nodes.iter().map(|node| node.0).collect()
}

/// Disables balancing. Returns the voters of partition 0, and the nodes without a replica of it.
fn freeze_placement(s: &Scenario) -> (Vec<u64>, Vec<u64>) {
    s.wait(s.client().core().set_balancing(false)).unwrap();
    s.wait_until(WAIT_TIMEOUT, "all nodes are members, and all leaders have reported", || {
        s.nodes()
            .into_iter()
            .all(|node| s.node_map_satisfies(node, |map| map.entries().all(|(_, entry)| entry.reported)))
    });
    let voters = s.voters(P0);
    (voters.clone(), s.nodes().into_iter().filter(|node| !voters.contains(node)).collect())
}

/// Requests a membership change of partition 0, and retries for as long as the response allows a retry.
fn reconfigure(s: &Scenario, voters: &[u64], learners: &[u64], force: bool) -> Result<(), Error> {
    let nodes = |ids: &[u64]| Vec::from_iter(BTreeSet::from_iter(ids.iter().copied().map(NodeId)));
    let request = ClientRequest::change_members(P0, s.configuration(P0), nodes(voters), nodes(learners));
    s.retry_request(if force { request.forced() } else { request })
}

/// Kills a node, and restarts it immediately with an empty disk.
pub(super) fn restart_wiped(s: &Scenario, node: u64) {
    s.kill(node);
    s.wipe(node);
    s.start(node);
}

/// Requests the replacement of a node, and kills the operator's client as soon as the core's leader has recorded the
/// new data directory.
fn request_replacement(s: &Scenario, node: u64) {
    let directory = s.testbed.borrow().identities().read(node).map(|identity| identity.incarnation);
    let operator = s.client();
    let request = ClientRequest::admit(NodeId(node), s.address(node), true);
    drop(operator.repeat(ms(100), async move |operator| operator.request(request.clone()).await));
    s.wait_until(WAIT_TIMEOUT, "the replacement is recorded", || {
        s.map_satisfies(|map| map.directory(NodeId(node)) == directory)
    });
    s.kill(operator.id());
}

/// Waits until a node is a member of the core and has all its replicas in its current data directory.
fn wait_replaced(s: &Scenario, node: u64) {
    let operator = s.client();
    let id = NodeId(node);
    s.wait(async {
        while !operator.core().progress(id).await.is_ok_and(|progress| progress.lost_partitions == 0) {
            operator.sleep(ms(100)).await;
        }
    });
    s.wait_until(WAIT_TIMEOUT, "the node has a replica of the core", || s.has_replica(node, CORE));
}

/// Waits until the status of some node lists a wait (a blocked operation) of this kind, and returns it.
pub(super) fn find_wait_status(s: &Scenario, kind: &str) -> WaitStatus {
    for _ in 0..60 {
        let running = s.nodes().into_iter().filter(|node| s.world.is_up(*node));
        if let Some(wait) = running.flat_map(|node| s.status(node).waits).find(|wait| wait.kind == kind) {
            return wait;
        }
        s.run_for(secs(1));
    }
    panic!("no node lists a wait of the kind {kind}");
}

/// Two of three voters are replaced, and the leader is killed at each configuration change of each move. The former
/// voters delete their replicas.
#[test]
fn partition_moves_under_load_while_leaders_are_killed() {
    scenario_with(with_nodes(5), |s| {
        let (old_voters, free_nodes) = freeze_placement(s);
        let load = s.start_appending(ms(5));
        for (from, to) in old_voters.iter().copied().zip(free_nodes.iter().copied()) {
            let mut last_configuration = s.configuration(P0);
            s.wait(s.client().core().move_replica(P0, NodeId(from), NodeId(to))).unwrap();
            while s.voters(P0).contains(&from) {
                let leader = s.leader(P0);
                s.wait_until(WAIT_TIMEOUT, "the move takes its next step", || {
                    s.replica(leader, P0).is_none_or(|replica| {
                        !replica.is_leader() || replica.log().configured_at().index > last_configuration
                    })
                });
                s.kill(leader);
                s.wait_for_progress(&load, 5);
                last_configuration = s.configuration(P0);
                s.start(leader);
            }
            s.wait_for_moves();
        }
        s.wait(load.finish());
        s.wait_until(WAIT_TIMEOUT, "the old replicas are removed", || {
            old_voters[..2].iter().all(|node| !s.has_replica(*node, P0))
        });
        s.kill_all();
        s.start_all();
        assert_eq!(
            BTreeSet::from_iter(s.voters(P0)),
            BTreeSet::from([old_voters[2], free_nodes[0], free_nodes[1]])
        );
        assert!(old_voters[..2].iter().all(|node| !s.has_replica(*node, P0)));
        s.wait_for_convergence();
    });
}

/// The partition's leader knows about the move, but not about its cancellation. It either leads from the start or
/// becomes leader later.
#[test]
fn leader_with_stale_map_does_not_execute_cancelled_move() {
    for leads_from_start in [false, true] {
        scenario_with(with_nodes(4), |s| {
            let (old_voters, free_nodes) = freeze_placement(s);
            let stale_node = old_voters[0];
            let other_voter = old_voters[1];
            let from = old_voters[2];
            let to = free_nodes[0];
            s.make_leader(
                s.voters(CORE)
                    .into_iter()
                    .find(|node| *node != stale_node)
                    .expect("the core has three voters"),
                CORE,
            );
            s.make_leader(if leads_from_start { stale_node } else { other_voter }, P0);
            // The new replica cannot catch up for now.
            s.testbed.borrow().cluster.nodes[&to].drop_messages_of(Some(P0));
            let core = s.client().core();
            s.wait(core.move_replica(P0, NodeId(from), NodeId(to))).unwrap();
            s.wait_until(WAIT_TIMEOUT, "the learner is in the map", || {
                s.node_map_satisfies(stale_node, |map| {
                    map.entry(P0).is_some_and(|entry| entry.members.contains(NodeId(to)))
                })
            });
            s.testbed.borrow().cluster.nodes[&stale_node].drop_messages_of(Some(CORE));
            s.wait(core.cancel_move(P0)).unwrap();
            s.testbed.borrow().cluster.nodes[&to].drop_messages_of(None);
            if !leads_from_start {
                s.wait_for_moves();
                s.make_leader(stale_node, P0);
            }
            s.assert_throughout(secs(10), "the voters stay", || {
                s.testbed.borrow().cluster.voters(stale_node, 0) == old_voters
            });
            assert!(s.node_map_satisfies(stale_node, |map| {
                map.move_request(P0).is_some_and(|request| request.reason == MoveReason::Operator)
            }));
            s.testbed.borrow().cluster.nodes[&stale_node].drop_messages_of(None);
            s.wait_for_moves();
            assert_eq!(s.voters(P0), old_voters);
        });
    }
}

/// Regression test: the drained node remained a voter of the core, while node 4 stayed a learner.
#[test]
fn core_survives_one_failure_while_drained_node_is_down() {
    scenario_with(with_nodes(4), |s| {
        s.wait(s.client().core().drain(NodeId(1), true)).unwrap();
        s.wait_until(WAIT_TIMEOUT, "the vote has moved", || {
            s.replica(2, CORE).is_some_and(|core| {
                raw_ids(core.configuration().voters()) == [2, 3, 4] && !core.configuration().is_joint()
            })
        });
        s.wait_until(WAIT_TIMEOUT, "the replicas have moved", || {
            s.map_satisfies(|map| !map.has_replicas_on(NodeId(1)))
        });
        s.stop(1);
        s.kill(2);
        s.partitions().into_iter().for_each(|partition| _ = s.leader(partition));
        s.wait(s.client().core().put("k", "v")).unwrap();
        s.wait(s.client().append(P0)).unwrap();
    });
}

/// The new node has the core's state before it leads, so it accepts fencing tokens. The removed initial member can
/// return with a new data directory.
#[test]
fn fourth_node_joins_and_initial_member_leaves() {
    let configure = |profile: &mut Profile| profile.later_nodes = vec![4];
    scenario_with(configure, |s| {
        let load = s.start_appending(ms(5));
        let client = s.client();
        s.start_joining(4);
        let error = reconfigure(s, &[1, 2, 3], &[4], false).unwrap_err().to_string();
        assert!(error.contains("tidelog node add 4"), "node 4 is not a member of the cluster: {error}");
        s.admit(4, false).unwrap();
        s.remove(1);
        s.stop(1);
        assert_eq!((s.voters(P0), s.voters(CORE)), (vec![2, 3, 4], vec![2, 3, 4]));
        let error = reconfigure(s, &[2, 3, 4], &[1], false).unwrap_err().to_string();
        assert!(error.contains("node 1 was removed from the cluster"), "{error}");
        s.wait(load.finish());

        s.make_leader(4, P0);
        let fence = s.wait(client.core().grant("job", "a", secs(3600))).unwrap().unwrap();
        s.wait(client.append_with(P0, AppendOptions::new().fence(fence), "")).unwrap();

        s.kill_all();
        [3, 4].into_iter().for_each(|node| s.start(node));
        s.leader(P0);
        s.wait(s.client().append(P0)).unwrap();
        s.start(2);
        restart_wiped(s, 1);
        assert!(s.admit(1, true).unwrap_err().to_string().contains("node 1 is not a member of the cluster"));
        s.admit(1, false).unwrap();
        s.wait_until(WAIT_TIMEOUT, "the initial member has a replica of the core again", || {
            s.has_replica(1, CORE)
        });
    });
}

/// The core's leader dies too. Afterwards, the new data directory provides the second vote of each majority.
#[test]
fn replacement_completes_after_its_client_exits() {
    scenario_with(two_shards, |s| {
        freeze_placement(s);
        s.wait(s.client().append(P0)).unwrap();
        restart_wiped(s, 3);
        request_replacement(s, 3);
        let leader = s.leader(CORE);
        s.kill(leader);
        s.start(leader);
        wait_replaced(s, 3);
        s.wait_until(WAIT_TIMEOUT, "the node is a voter of the core", || {
            s.replica(3, CORE).is_some_and(|core| {
                core.configuration().voters().len() == 3 && !core.configuration().is_joint()
            })
        });
        s.admit(3, true).unwrap();
        s.kill(1);
        assert!(s.partitions().into_iter().all(|partition| s.voters(partition) == [1, 2, 3]));
        s.wait(s.client().append(P0)).unwrap();
    });
}

/// Regression test: the connection to the node with the lost directory still looked alive. The leader mistook it for
/// the new directory, and reported success.
#[test]
fn replacement_right_after_power_loss_admits_new_directory() {
    scenario(|s| {
        freeze_placement(s);
        s.make_leader(1, CORE);
        s.run_for(secs(2));
        let operator = s.client_of(&[1]);
        s.wait(operator.core().nodes()).unwrap();
        s.isolate(3);
        s.crash(3);
        s.wipe(3);
        s.start(3);
        let early_response = s.wait(operator.request(ClientRequest::admit(NodeId(3), s.address(3), true)));
        assert!(early_response.is_err() && s.status(1).connected.contains(&NodeId(3)), "{early_response:?}");
        s.heal();
        s.admit(3, true).unwrap();
        assert!(s.map_satisfies(|map| map.directory(NodeId(3)).is_some()));
        wait_replaced(s, 3);
    });
}

/// The directory that was just admitted is lost as well, each time at a later step of the replacement.
#[test]
fn node_wiped_during_replacement_is_replaced_again() {
    scenario(|s| {
        freeze_placement(s);
        for delay_ms in [0, 30, 60, 120, 250, 500, 1000] {
            restart_wiped(s, 3);
            request_replacement(s, 3);
            s.run_for(ms(delay_ms));
        }
        restart_wiped(s, 3);
        s.admit(3, true).unwrap();
        wait_replaced(s, 3);
        assert_eq!(s.voters(P0), [1, 2, 3]);
        s.wait_for_convergence();
    });
}

/// Regression test: three voters were considered enough, and the fourth was left out.
#[test]
fn one_of_four_voters_is_replaced_and_votes_again() {
    scenario_with(with_nodes(4), |s| {
        let (old_voters, free_nodes) = freeze_placement(s);
        reconfigure(s, &old_voters, &free_nodes, false).unwrap();
        reconfigure(s, &[1, 2, 3, 4], &[], false).unwrap();
        s.wait_until(WAIT_TIMEOUT, "the map has four voters", || {
            s.map_satisfies(|map| map.entry(P0).is_some_and(|entry| entry.members.voters.len() == 4))
        });
        restart_wiped(s, 3);
        s.admit(3, true).unwrap();
        wait_replaced(s, 3);
        assert_eq!(s.voters(P0), [1, 2, 3, 4]);
    });
}

/// The new nodes are killed repeatedly. In the end the cluster starts without any initial member's directory.
#[test]
fn all_initial_members_are_replaced_one_by_one() {
    scenario(|s| {
        let load = s.start_appending(ms(5));
        for (node, kill_after_ms) in [(1, 20), (2, 150), (3, 400)] {
            restart_wiped(s, node);
            request_replacement(s, node);
            for round in 1..=3 {
                s.run_for(ms(kill_after_ms * round));
                s.kill(node);
                s.start(node);
            }
            s.admit(node, true).unwrap();
            wait_replaced(s, node);
            assert_eq!((s.voters(P0), s.voters(CORE)), (vec![1, 2, 3], vec![1, 2, 3]));
            s.wait_for_progress(&load, 20);
        }
        s.wait(load.finish());
        s.kill_all();
        s.start_all();
        s.leader(P0);
        s.wait_for_convergence();
    });
}

/// Two of five nodes are down, so some partitions have no leader. These partitions must neither delay the others nor be
/// skipped.
#[test]
fn replacement_waits_for_leaderless_partitions() {
    let configure = |profile: &mut Profile| (profile.nodes, profile.partitions) = (vec![1, 2, 3, 4, 5], 8);
    scenario_with(configure, |s| {
        let (old_voters, _) = freeze_placement(s);
        s.wait_until(WAIT_TIMEOUT, "five nodes vote in the core", || {
            s.testbed.borrow().cluster.voters(1, CORE.0).len() == 5
        });
        s.run_for(secs(1));
        let down_node = old_voters[0];
        let wiped_node = old_voters[1];
        let has_both_voters =
            |partition: &PartitionId| old_voters[..2].iter().all(|node| s.voters(*partition).contains(node));
        let leaderless_count = (0..8).map(PartitionId).filter(has_both_voters).count() as u64;
        s.kill(down_node);
        restart_wiped(s, wiped_node);
        s.admit(wiped_node, true).unwrap();
        let idle_move = find_wait_status(s, "move_idle");
        assert!(idle_move.waited_ms >= 10_000);
        assert!(!idle_move.command.contains("recover"), "a recovery can lose data: {idle_move:?}");
        assert_eq!(
            s.wait(s.client().core().progress(NodeId(wiped_node))).unwrap().lost_partitions,
            leaderless_count
        );
        s.start(down_node);
        wait_replaced(s, wiped_node);
        assert_eq!(s.voters(P0), old_voters);
    });
}

/// Clients that know only the initial members are redirected to the nodes that joined later. The new nodes find each
/// other without the initial members.
#[test]
fn cluster_migrates_to_nodes_that_joined_later() {
    let configure = |profile: &mut Profile| profile.later_nodes = vec![4, 5, 6];
    scenario_with(configure, |s| {
        let early_client = s.client();
        s.wait(early_client.append(P0)).unwrap();
        freeze_placement(s);
        for (from, to) in [(1, 4), (2, 5), (3, 6)] {
            s.start_joining(to);
            s.admit(to, false).unwrap();
            s.wait(early_client.core().move_replica(P0, NodeId(from), NodeId(to))).unwrap();
            s.wait_for_moves();
        }
        s.wait_until(WAIT_TIMEOUT, "no initial member has the partition", || {
            (1..=3).all(|node| !s.has_replica(node, P0))
        });
        s.wait(early_client.read(P0, Offset::ZERO, ConsistencyLevel::Local, Target::Leader)).unwrap();
        (1..=3).for_each(|node| s.kill(node));
        (1..=3).for_each(|node| s.start(node));
        s.leader(CORE);
        s.wait(s.client_of(&[1, 2, 3]).append(P0)).unwrap();

        for initial_member in 1..=3 {
            s.remove(initial_member);
            s.kill(initial_member);
        }
        s.kill_all();
        (4..=6).for_each(|node| s.start(node));
        assert_eq!((s.voters(P0), s.voters(CORE)), (vec![4, 5, 6], vec![4, 5, 6]));
        s.wait(s.client_of(&[4]).append(P0)).unwrap();
    });
}

/// The status lists each blocked operation with a suggested command, and that command unblocks it.
#[test]
fn going_below_replication_factor_requires_force() {
    scenario(|s| {
        freeze_placement(s);
        let error = reconfigure(s, &[1, 2], &[], false).unwrap_err().to_string();
        assert!(error.contains("--force"), "{error}");
        reconfigure(s, &[1, 2], &[], true).unwrap();
        assert_eq!(find_wait_status(s, "balancing_off").command, "tidelog cluster set --balancing on");
        let core = s.client().core();
        s.wait(core.set_balancing(true)).unwrap();
        s.wait_until(WAIT_TIMEOUT, "the partition has three voters again", || {
            s.map_satisfies(|map| map.entry(P0).is_some_and(|entry| entry.members.voters.len() == 3))
        });

        s.wait(core.remove(NodeId(3))).unwrap();
        s.run_for(secs(10));
        assert!(find_wait_status(s, "no_target").waited_ms >= 9_000);
        assert_eq!((s.voters(P0), s.voters(CORE)), (vec![1, 2, 3], vec![1, 2, 3]));
        s.wait(core.remove_by_force(NodeId(3))).unwrap();
        s.wait_until(WAIT_TIMEOUT, "the node has left", || s.map_satisfies(|map| map.has_left(NodeId(3))));
        assert_eq!(s.voters(P0), [1, 2]);
        assert!(find_wait_status(s, "too_few_nodes").command.starts_with("tidelog node add"));
    });
}

#[test]
fn status_suggests_command_for_blocked_move_and_replacement() {
    scenario_with(with_nodes(4), |s| {
        let (old_voters, free_nodes) = freeze_placement(s);
        let core = s.client().core();
        s.testbed.borrow().cluster.nodes[&free_nodes[0]].drop_messages_of(Some(P0));
        s.wait(core.move_replica(P0, NodeId(old_voters[0]), NodeId(free_nodes[0]))).unwrap();
        let wait = find_wait_status(s, "move");
        assert_eq!(wait.waits_for, format!("node {} to catch up with the log", free_nodes[0]));
        assert_eq!(wait.command, "tidelog partition move 0 --cancel");
        s.wait(core.cancel_move(P0)).unwrap();
        s.wait_for_moves();
        s.testbed.borrow().cluster.nodes[&free_nodes[0]].drop_messages_of(None);

        restart_wiped(s, old_voters[0]);
        request_replacement(s, old_voters[0]);
        s.kill(old_voters[0]);
        assert_eq!(
            find_wait_status(s, "node_offline").command,
            format!("tidelog node remove {}", old_voters[0])
        );
        s.remove(old_voters[0]);
        s.run_for(secs(1));
        assert_eq!(s.voters(P0), s.others(old_voters[0]));
        assert!(s.others(old_voters[0]).into_iter().all(|node| s.status(node).waits.is_empty()));
    });
}

/// Regression test: replicas were replaced one at a time. The target is 1,000 partitions in 15 seconds, but the
/// checkers are too slow for that many.
#[test]
fn replacement_restores_200_small_partitions_within_two_seconds() {
    scenario_with(with_partitions(200), |s| {
        restart_wiped(s, 3);
        // The duration of the admission does not depend on the number of partitions, and may include an election in the
        // core, so it is not measured.
        s.admit(3, true).unwrap();
        let started_at = s.now();
        wait_replaced(s, 3);
        assert!(s.now() - started_at < secs(2), "{:?}", s.now() - started_at);
        assert!(s.partitions().into_iter().all(|partition| s.voters(partition) == [1, 2, 3]));
    });
}
