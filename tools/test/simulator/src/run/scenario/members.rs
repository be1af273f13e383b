//! Nodes that join, leave, and take the place of lost data directories; partitions that move.

use super::*;
use tidelog_metadata::Reason;
use tidelog_net::client::Level;
use tidelog_net::client::status::WaitStatus;
use tidelog_net::client::writes::AppendOptions;
use tidelog_net::reads::Target;

pub(super) fn numbers(nodes: &[NodeId]) -> Vec<u64> {
    nodes.iter().map(|node| node.0).collect()
}

/// Stops the balancing. Returns the voters of partition 0, and the nodes without a replica of it.
fn frozen(s: &Scenario) -> (Vec<u64>, Vec<u64>) {
    s.wait(s.client().core().set_balancing(false)).unwrap();
    s.until(PATIENCE, "all nodes are members, and all leaders have reported", || {
        s.nodes().into_iter().all(|node| s.map_of(node, |map| map.all().all(|(_, held)| held.reported)))
    });
    let old = s.voters(P0);
    (old.clone(), s.nodes().into_iter().filter(|node| !old.contains(node)).collect())
}

/// Asks for other members of partition 0, again and again while the answer says so.
fn reconfigure(s: &Scenario, voters: &[u64], learners: &[u64], force: bool) -> Result<(), Error> {
    let nodes = |ids: &[u64]| Vec::from_iter(BTreeSet::from_iter(ids.iter().copied().map(NodeId)));
    let request = ClientRequest::change_members(P0, s.configuration(P0), nodes(voters), nodes(learners));
    s.insist(if force { request.forced() } else { request })
}

/// A node is killed, and is back at once with an empty disk.
fn empty(s: &Scenario, node: u64) {
    s.kill(node);
    s.wipe(node);
    s.start(node);
}

/// The core's leader records the new directory of a node, and the operator is gone at once.
fn order_replacement(s: &Scenario, node: u64) {
    let directory =
        super::super::identity::identity(&s.run.borrow(), node).map(|identity| identity.incarnation);
    let (operator, request) = (s.client(), ClientRequest::admit(NodeId(node), s.address(node), true));
    drop(operator.repeat(ms(100), async move |operator| operator.request(request.clone()).await));
    s.until(PATIENCE, "the order is recorded", || s.map(|map| map.directory(NodeId(node)) == directory));
    s.kill(operator.id());
}

/// Waits until a node is a member of the core, and has all its replicas, on its present directory.
fn wait_replaced(s: &Scenario, node: u64) {
    let (operator, id) = (s.client(), NodeId(node));
    s.wait(async {
        while !operator.core().progress(id).await.is_ok_and(|progress| progress.lost == 0) {
            operator.sleep(ms(100)).await;
        }
    });
    s.until(PATIENCE, "the node has the core", || s.has_replica(node, CORE));
}

/// Waits until some node lists a wait of this kind.
pub(super) fn wait_of(s: &Scenario, kind: &str) -> WaitStatus {
    for _ in 0..60 {
        let up = s.nodes().into_iter().filter(|node| s.world.is_up(*node));
        if let Some(wait) = up.flat_map(|node| s.status(node).waits).find(|wait| wait.kind == kind) {
            return wait;
        }
        s.pass(secs(1));
    }
    panic!("no node lists a wait of the kind {kind}");
}

/// Two of three voters are replaced, and each step loses its leader. The nodes that were left give their logs back.
#[test]
fn a_partition_moves_under_load_while_its_leaders_are_killed() {
    scenario_with(of_nodes(5), |s| {
        let ((old, new), load) = (frozen(s), s.appending(ms(5)));
        for (from, to) in old.iter().copied().zip(new.iter().copied()) {
            let mut seen = s.configuration(P0);
            s.wait(s.client().core().move_replica(P0, NodeId(from), NodeId(to))).unwrap();
            while s.voters(P0).contains(&from) {
                let leader = s.leader(P0);
                s.until(PATIENCE, "the next step", || {
                    s.replica(leader, P0)
                        .is_none_or(|it| !it.is_leader() || it.log().configured_at().index > seen)
                });
                s.kill(leader);
                s.progress(&load, 5);
                seen = s.configuration(P0);
                s.start(leader);
            }
            s.rest();
        }
        s.wait(load.finish());
        s.until(PATIENCE, "the old replicas end", || old[..2].iter().all(|node| !s.has_replica(*node, P0)));
        s.kill_all();
        s.start_all();
        assert_eq!(BTreeSet::from_iter(s.voters(P0)), BTreeSet::from([old[2], new[0], new[1]]));
        assert!(old[..2].iter().all(|node| !s.has_replica(*node, P0)));
        s.converge();
    });
}

/// The partition's leader knows the move, but not its cancellation. It leads from the start, or later.
#[test]
fn a_cancelled_move_is_not_carried_out_by_a_leader_with_an_old_map() {
    for leads_from_the_start in [false, true] {
        scenario_with(of_nodes(4), |s| {
            let (old, new) = frozen(s);
            let (stale, other, leaves, comes) = (old[0], old[1], old[2], new[0]);
            s.make_leader(
                s.voters(CORE).into_iter().find(|node| *node != stale).expect("three voters"),
                CORE,
            );
            s.make_leader(if leads_from_the_start { stale } else { other }, P0);
            // The new replica cannot catch up for now.
            s.run.borrow().cluster.drop_messages_of(comes, Some(P0));
            let core = s.client().core();
            s.wait(core.move_replica(P0, NodeId(leaves), NodeId(comes))).unwrap();
            s.until(PATIENCE, "the learner is in the map", || {
                s.map_of(stale, |map| map.held(P0).is_some_and(|held| held.members.has(NodeId(comes))))
            });
            s.run.borrow().cluster.drop_messages_of(stale, Some(CORE));
            s.wait(core.cancel_move(P0)).unwrap();
            s.run.borrow().cluster.drop_messages_of(comes, None);
            if !leads_from_the_start {
                s.rest();
                s.make_leader(stale, P0);
            }
            s.throughout(secs(10), "the voters stay", || s.run.borrow().cluster.voters(stale, 0) == old);
            assert!(
                s.map_of(stale, |map| map.order(P0).is_some_and(|order| order.reason == Reason::Operator))
            );
            s.run.borrow().cluster.drop_messages_of(stale, None);
            s.rest();
            assert_eq!(s.voters(P0), old);
        });
    }
}

/// Regression: the drained node kept its vote in the core, while node 4 stayed a learner.
#[test]
fn the_core_outlives_one_failure_beside_a_drained_node_that_is_off() {
    scenario_with(of_nodes(4), |s| {
        s.wait(s.client().core().drain(NodeId(1), true)).unwrap();
        s.until(PATIENCE, "the vote has moved", || {
            s.replica(2, CORE).is_some_and(|core| {
                numbers(core.configuration().voters()) == [2, 3, 4] && !core.configuration().is_joint()
            })
        });
        s.until(PATIENCE, "the replicas have moved", || s.map(|map| !map.holds(NodeId(1))));
        s.stop(1);
        s.kill(2);
        s.partitions().into_iter().for_each(|partition| _ = s.leader(partition));
        s.wait(s.client().core().put("k", "v")).unwrap();
        s.wait(s.client().append(P0)).unwrap();
    });
}

/// The new node knows the core before it leads, so it accepts fences. The initial member can return with a new
/// directory.
#[test]
fn a_fourth_node_joins_and_a_founder_leaves() {
    let shape = |profile: &mut Profile| profile.later_nodes = vec![4];
    scenario_with(shape, |s| {
        let (load, client) = (s.appending(ms(5)), s.client());
        s.start_joining(4);
        let refused = reconfigure(s, &[1, 2, 3], &[4], false).unwrap_err().to_string();
        assert!(refused.contains("tidelog member add 4"), "it is no member of the cluster: {refused}");
        s.admit(4, false).unwrap();
        s.remove(1);
        s.stop(1);
        assert_eq!((s.voters(P0), s.voters(CORE)), (vec![2, 3, 4], vec![2, 3, 4]));
        let refused = reconfigure(s, &[2, 3, 4], &[1], false).unwrap_err().to_string();
        assert!(refused.contains("node 1 was removed from the cluster"), "{refused}");
        s.wait(load.finish());

        s.make_leader(4, P0);
        let fence = s.wait(client.core().grant("job", "a", secs(3600))).unwrap().unwrap();
        s.wait(client.append_with(P0, AppendOptions::new().fence(fence), "")).unwrap();

        s.kill_all();
        [3, 4].into_iter().for_each(|node| s.start(node));
        s.leader(P0);
        s.wait(s.client().append(P0)).unwrap();
        s.start(2);
        empty(s, 1);
        assert!(s.admit(1, true).unwrap_err().to_string().contains("node 1 is no member of the cluster"));
        s.admit(1, false).unwrap();
        s.until(PATIENCE, "the initial member has the core again", || s.has_replica(1, CORE));
    });
}

/// The core's leader dies too. The new directory then is the second vote of each majority.
#[test]
fn a_replacement_is_carried_out_after_its_command_is_gone() {
    scenario_with(two_shards, |s| {
        frozen(s);
        s.wait(s.client().append(P0)).unwrap();
        empty(s, 3);
        order_replacement(s, 3);
        let leader = s.leader(CORE);
        s.kill(leader);
        s.start(leader);
        wait_replaced(s, 3);
        s.until(PATIENCE, "it votes in the core", || {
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

/// The connection to the lost directory still looked alive. The leader took it for the new one, and reported success.
#[test]
fn a_replacement_right_after_a_power_cut_admits_the_new_directory() {
    scenario(|s| {
        frozen(s);
        s.make_leader(1, CORE);
        s.pass(secs(2));
        let operator = s.client_of(&[1]);
        s.wait(operator.core().nodes()).unwrap();
        s.isolate(3);
        s.crash(3);
        s.wipe(3);
        s.start(3);
        let early = s.wait(operator.request(ClientRequest::admit(NodeId(3), s.address(3), true)));
        assert!(early.is_err() && s.status(1).connected.contains(&NodeId(3)), "{early:?}");
        s.heal();
        s.admit(3, true).unwrap();
        assert!(s.map(|map| map.directory(NodeId(3)).is_some()));
        wait_replaced(s, 3);
    });
}

/// The directory that was just admitted is lost as well, at ever later steps.
#[test]
fn a_node_that_is_emptied_again_at_once_is_replaced_again() {
    scenario(|s| {
        frozen(s);
        for after in [0, 30, 60, 120, 250, 500, 1000] {
            empty(s, 3);
            order_replacement(s, 3);
            s.pass(ms(after));
        }
        empty(s, 3);
        s.admit(3, true).unwrap();
        wait_replaced(s, 3);
        assert_eq!(s.voters(P0), [1, 2, 3]);
        s.converge();
    });
}

/// Regression: three voters were taken for enough, and the fourth was left out.
#[test]
fn one_of_four_voters_is_replaced_and_votes_again() {
    scenario_with(of_nodes(4), |s| {
        let (old, new) = frozen(s);
        reconfigure(s, &old, &new, false).unwrap();
        reconfigure(s, &[1, 2, 3, 4], &[], false).unwrap();
        s.until(PATIENCE, "the map has four voters", || {
            s.map(|map| map.held(P0).is_some_and(|it| it.members.voters.len() == 4))
        });
        empty(s, 3);
        s.admit(3, true).unwrap();
        wait_replaced(s, 3);
        assert_eq!(s.voters(P0), [1, 2, 3, 4]);
    });
}

/// The new nodes are killed repeatedly. In the end the cluster starts without any initial member's directory.
#[test]
fn all_founders_are_replaced_one_by_one() {
    scenario(|s| {
        let load = s.appending(ms(5));
        for (node, killed_after) in [(1, 20), (2, 150), (3, 400)] {
            empty(s, node);
            order_replacement(s, node);
            for times in 1..=3 {
                s.pass(ms(killed_after * times));
                s.kill(node);
                s.start(node);
            }
            s.admit(node, true).unwrap();
            wait_replaced(s, node);
            assert_eq!((s.voters(P0), s.voters(CORE)), (vec![1, 2, 3], vec![1, 2, 3]));
            s.progress(&load, 20);
        }
        s.wait(load.finish());
        s.kill_all();
        s.start_all();
        s.leader(P0);
        s.converge();
    });
}

/// Two of five nodes are down, so some partitions have no leader. They neither delay the others nor are skipped.
#[test]
fn a_replacement_waits_for_partitions_that_nobody_leads() {
    let shape = |profile: &mut Profile| (profile.nodes, profile.partitions) = (vec![1, 2, 3, 4, 5], 8);
    scenario_with(shape, |s| {
        let (old, _) = frozen(s);
        s.until(PATIENCE, "five nodes vote in the core", || {
            s.run.borrow().cluster.voters(1, CORE.0).len() == 5
        });
        s.pass(secs(1));
        let (down, lost) = (old[0], old[1]);
        let both = |partition: &PartitionId| old[..2].iter().all(|node| s.voters(*partition).contains(node));
        let leaderless = (0..8).map(PartitionId).filter(both).count() as u64;
        s.kill(down);
        empty(s, lost);
        s.admit(lost, true).unwrap();
        assert!(wait_of(s, "move_idle").waited_ms >= 10_000);
        assert_eq!(s.wait(s.client().core().progress(NodeId(lost))).unwrap().lost, leaderless);
        s.start(down);
        wait_replaced(s, lost);
        assert_eq!(s.voters(P0), old);
    });
}

/// Clients that know only the initial members are redirected to the joined nodes. Those find each other without the
/// initial members.
#[test]
fn a_cluster_moves_to_nodes_that_joined_later() {
    let shape = |profile: &mut Profile| profile.later_nodes = vec![4, 5, 6];
    scenario_with(shape, |s| {
        let early = s.client();
        s.wait(early.append(P0)).unwrap();
        frozen(s);
        for (from, to) in [(1, 4), (2, 5), (3, 6)] {
            s.start_joining(to);
            s.admit(to, false).unwrap();
            s.wait(early.core().move_replica(P0, NodeId(from), NodeId(to))).unwrap();
            s.rest();
        }
        s.until(PATIENCE, "no initial member has the partition", || {
            (1..=3).all(|node| !s.has_replica(node, P0))
        });
        s.wait(early.read(P0, Offset::ZERO, Level::Local, Target::Leader)).unwrap();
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

/// Each wait is listed with a command, and that command ends it.
#[test]
fn no_change_goes_below_the_replication_factor_without_force() {
    scenario(|s| {
        frozen(s);
        let refused = reconfigure(s, &[1, 2], &[], false).unwrap_err().to_string();
        assert!(refused.contains("--force"), "{refused}");
        reconfigure(s, &[1, 2], &[], true).unwrap();
        assert_eq!(wait_of(s, "balancing_off").command, "tidelog partition balance on");
        let core = s.client().core();
        s.wait(core.set_balancing(true)).unwrap();
        s.until(PATIENCE, "three voters", || {
            s.map(|map| map.held(P0).is_some_and(|it| it.members.voters.len() == 3))
        });

        s.wait(core.remove(NodeId(3))).unwrap();
        s.pass(secs(10));
        assert!(wait_of(s, "no_place").waited_ms >= 9_000);
        assert_eq!((s.voters(P0), s.voters(CORE)), (vec![1, 2, 3], vec![1, 2, 3]));
        s.wait(core.remove_by_force(NodeId(3))).unwrap();
        s.until(PATIENCE, "the node has left", || s.map(|map| map.is_gone(NodeId(3))));
        assert_eq!(s.voters(P0), [1, 2]);
        assert!(wait_of(s, "too_few_nodes").command.starts_with("tidelog member add"));
    });
}

#[test]
fn the_status_names_the_way_out_of_a_move_and_of_a_replacement_that_wait() {
    scenario_with(of_nodes(4), |s| {
        let ((old, new), core) = (frozen(s), s.client().core());
        s.run.borrow().cluster.drop_messages_of(new[0], Some(P0));
        s.wait(core.move_replica(P0, NodeId(old[0]), NodeId(new[0]))).unwrap();
        let wait = wait_of(s, "move");
        assert_eq!(wait.waits_for, format!("node {} to catch up with the log", new[0]));
        assert_eq!(wait.command, "tidelog partition cancel 0");
        s.wait(core.cancel_move(P0)).unwrap();
        s.rest();
        s.run.borrow().cluster.drop_messages_of(new[0], None);

        empty(s, old[0]);
        order_replacement(s, old[0]);
        s.kill(old[0]);
        assert_eq!(wait_of(s, "node_away").command, format!("tidelog member remove {}", old[0]));
        s.remove(old[0]);
        s.pass(secs(1));
        assert_eq!(s.voters(P0), s.others(old[0]));
        assert!(s.others(old[0]).into_iter().all(|node| s.status(node).waits.is_empty()));
    });
}

/// Regression: replicas were replaced one after the other. The goal is 1,000 in 15 seconds; the checkers are too slow
/// for so many.
#[test]
fn two_hundred_small_partitions_have_all_their_copies_again_within_two_seconds() {
    scenario_with(of_partitions(200), |s| {
        empty(s, 3);
        // The time of the admission does not depend on the partitions. It may include an election of the core.
        s.admit(3, true).unwrap();
        let began = s.now();
        wait_replaced(s, 3);
        assert!(s.now() - began < secs(2), "{:?}", s.now() - began);
        assert!(s.partitions().into_iter().all(|partition| s.voters(partition) == [1, 2, 3]));
    });
}
