//! Protection of the last copies of a state machine's state, in clusters with log-only nodes, which replicate the log
//! but run no state machine (invariant 48).

use super::members::find_wait_status;
use super::*;
use tidelog_net::client::LogOptions;
use tidelog_net::client::logs::LogChange;
use tidelog_net::client::status::PartitionStatus;
use tidelog_net::reads::Target;

/// Makes the nodes from id `first` onwards log-only, and retains entries only briefly for an offline replica. On the
/// other nodes, about half of the state machines keep their state on disk.
fn log_only_from(first: u64) -> impl Fn(&mut Profile) {
    move |profile| {
        profile.limit_follower_lag();
        (
            profile.state_machines,
            profile.state_machine_profile.on_disk,
            profile.state_machine_profile.log_only_from,
        ) = (true, 2, Some(first));
    }
}

/// Creates a log on all three nodes.
fn create_log(s: &Scenario, name: &str) -> PartitionId {
    let log = s.wait(s.client().handle.cluster().create_log(name, LogOptions::until_trimmed())).unwrap();
    let id = log.partition(0).id();
    s.wait_until(WAIT_TIMEOUT, "all nodes know of the state machine", || {
        s.nodes().into_iter().all(|node| {
            s.node_map_satisfies(node, |map| {
                map.entry(id).is_some_and(|entry| entry.state_machines.has_state_machine)
            })
        })
    });
    id
}

/// Appends five records, and trims the log up to its end.
fn append_and_trim(s: &Scenario, id: PartitionId) {
    let client = s.client();
    let end = (0..5).map(|_| s.wait(client.append(id)).unwrap().offsets.end).max().unwrap();
    s.run_for(secs(1));
    s.testbed.borrow_mut().checkers.commits_mut().ledger(id.0).forced_trims.insert(end.0);
    s.wait(client.partition(id).trim(end)).unwrap();
}

/// Creates a log with one replica and trims it, so that the effects of its records exist only in that replica's state.
/// Returns the partition and the node.
fn create_single_copy(s: &Scenario, name: &str) -> (PartitionId, u64) {
    let id = create_log(s, name);
    let client = s.client();
    s.wait(client.handle.cluster().alter_log(name, LogChange::new().replicas(1))).unwrap();
    s.wait_until(WAIT_TIMEOUT, "one replica remains", || {
        s.map_satisfies(|map| map.entry(id).unwrap().members.all().count() == 1)
    });
    append_and_trim(s, id);
    let node = s.leader(id);
    s.wait(client.request(ClientRequest::snapshot(id, Target::Node(NodeId(node))))).unwrap();
    wait_until_trimmed(s, node, id);
    (id, node)
}

fn status(s: &Scenario, node: u64, id: PartitionId) -> PartitionStatus {
    s.status(node)
        .partitions
        .into_iter()
        .find(|status| status.partition == id)
        .expect("the node has a replica of the partition")
}

/// Waits until the node has removed the entries of the first [`append_and_trim`] from its log.
fn wait_until_trimmed(s: &Scenario, node: u64, id: PartitionId) {
    s.wait_until(WAIT_TIMEOUT, "the trimmed entries are removed", || {
        s.replica(node, id).is_some_and(|replica| replica.watermarks().low_water.0 > 5)
    });
}

/// Asserts that the node becomes leader and returns a state machine result, which depends on every record that the log
/// has ever contained.
fn assert_has_state(s: &Scenario, node: u64, id: PartitionId) {
    s.wait_until(WAIT_TIMEOUT, "the node leads", || s.current_leader(id) == Some(node));
    let client = s.client();
    assert!((0..3).any(|_| s.wait(client.append(id)).unwrap().result().is_ok()));
}

/// Restarts `node`, which then runs state machines only if its id is below `first_log_only`.
fn restart_with_log_only_from(s: &Scenario, node: u64, first_log_only: u64) {
    s.stop(node);
    s.testbed.borrow_mut().cluster.profile.state_machine_profile.log_only_from = Some(first_log_only);
    s.start(node);
}

/// Regression test: the balancer moved the only replica to the new node, and the state was deleted.
#[test]
fn log_only_node_gets_state_only_once_it_runs_state_machine() {
    let configure = |profile: &mut Profile| {
        log_only_from(2)(profile);
        profile.later_nodes = vec![4];
    };
    scenario_with(configure, |s| {
        let ids = ["a", "b"].map(|name| create_single_copy(s, name).0);
        s.start_joining(4);
        s.admit(4, false).unwrap();
        s.wait_until(WAIT_TIMEOUT, "the node is known to be log-only", || {
            s.map_satisfies(|map| ids.iter().all(|id| map.is_log_only(*id, NodeId(4))))
        });
        s.wait_for_moves();
        s.assert_throughout(secs(1), "nothing moves", || {
            s.map_satisfies(|map| ids.iter().all(|id| map.move_request(*id).is_none()))
        });
        let core = s.client().core();
        let error = s.wait(core.move_replica(ids[0], NodeId(1), NodeId(4))).unwrap_err().to_string();
        assert!(error.contains("a state machine that node 4 does not run"), "{error}");
        s.wait(core.remove(NodeId(1))).unwrap();
        assert!(find_wait_status(s, "no_state_machine").waits_for.contains("node 1"));
        ids.iter().for_each(|id| assert_has_state(s, 1, *id));

        restart_with_log_only_from(s, 4, 5);
        ids.iter().for_each(|id| assert_has_state(s, 4, *id));
    });
}

/// Regression test: the move completed, and deleted the only copy of the state.
#[test]
fn move_waits_for_state_machine_that_cannot_open() {
    scenario_with(log_only_from(4), |s| {
        let (id, from) = create_single_copy(s, "kv");
        let to = s.others(from)[0];
        let core = s.client().core();
        let set_state_machine_fails =
            |fails| s.testbed.borrow().cluster.nodes[&to].journal.set_stops_partition(fails);
        set_state_machine_fails(true);
        s.wait(core.move_replica(id, NodeId(from), NodeId(to))).unwrap();
        let waits_for = find_wait_status(s, "move").waits_for;
        assert!(waits_for.contains(&format!("the state machine on node {to} has stopped")), "{waits_for}");
        assert_eq!(s.voters(id), [from]);
        set_state_machine_fails(false);
        restart_with_log_only_from(s, to, 4);
        assert_has_state(s, to, id);
    });
}

/// Regression test: the leader rejected appends for as long as the other disks were deprioritized, which can take
/// minutes.
#[test]
fn leader_with_stopped_state_machine_yields_to_deprioritized_disk() {
    scenario_with(log_only_from(4), |s| {
        let id = create_log(s, "kv");
        let client = s.client();
        let health = |node| s.replica(node, id).unwrap().environment().disk.health;
        let load = s.start_appending(ms(20));
        // Each repeated stall doubles the time for which a disk is deprioritized in elections.
        for node in [2, 3].repeat(4) {
            s.world.hang_disk(node, WAIT_TIMEOUT);
            s.wait_until(WAIT_TIMEOUT, "the disk stalls", || s.status(node).stalled_ms > 0);
            s.world.resume_disk(node);
            s.wait_until(WAIT_TIMEOUT, "the disk recovers", || s.status(node).stalled_ms == 0);
        }
        s.wait(load.finish());
        s.make_leader(1, id);
        let set_state_machine_fails =
            |fails| s.testbed.borrow().cluster.nodes[&1].journal.set_stops_partition(fails);
        set_state_machine_fails(true);
        s.wait(client.append(id)).unwrap();
        s.wait_until(WAIT_TIMEOUT, "another node leads", || {
            s.current_leader(id).is_some_and(|leader| leader != 1)
        });
        s.wait(client.append(id)).unwrap();
        assert_eq!(health(s.leader(id)), tidelog_consensus::DiskHealth::Deprioritized);
        set_state_machine_fails(false);
        restart_with_log_only_from(s, 1, 4);
    });
}

#[test]
fn forced_change_cannot_remove_last_state_copy() {
    scenario_with(log_only_from(2), |s| {
        let id = create_log(s, "kv");
        assert_has_state(s, 1, id);
        let force_remove_node_1 = || {
            let request =
                ClientRequest::change_members(id, s.configuration(id), vec![NodeId(2), NodeId(3)], vec![]);
            s.retry_request(request.forced())
        };
        assert!(
            force_remove_node_1()
                .unwrap_err()
                .to_string()
                .contains("does not run the partition's state machine")
        );
        // The state remains on the node's disk even when the node restarts without its state machine.
        restart_with_log_only_from(s, 1, 1);
        assert!(
            force_remove_node_1()
                .unwrap_err()
                .to_string()
                .contains("does not run the partition's state machine")
        );
        s.wait(s.client().core().forget_state(id)).unwrap();
        s.wait_until(WAIT_TIMEOUT, "no replica reports missing state", || {
            (1..=3).all(|node| !status(s, node, id).missing_state)
        });
        force_remove_node_1().unwrap();
    });
}

/// Regression test: the log-only majority removed records that the only state machine had never applied.
#[test]
fn log_only_replicas_retain_entries_missing_from_last_state() {
    scenario_with(log_only_from(2), |s| {
        let id = create_log(s, "kv");
        assert_has_state(s, 1, id);
        s.kill(1);
        append_and_trim(s, id);
        [2, 3].into_iter().for_each(|node| restart_with_log_only_from(s, node, 2));
        s.leader(id);
        s.run_for(secs(2));
        s.wait(s.client().append(id)).unwrap();
        assert_eq!(status(s, 2, id).low_water_held_by, "state");
        s.start(1);
        assert_has_state(s, 1, id);
        [2, 3].into_iter().for_each(|node| wait_until_trimmed(s, node, id));
    });
}

/// A snapshot point at the log start would let another log-only replica lead with a log that begins too late for the
/// state machine to catch up from.
#[test]
fn log_only_snapshot_point_precedes_all_retained_entries() {
    scenario_with(log_only_from(2), |s| {
        let id = create_log(s, "kv");
        append_and_trim(s, id);
        [2, 3].into_iter().for_each(|node| wait_until_trimmed(s, node, id));
        s.kill(1);
        append_and_trim(s, id);
        let leader = s.replica(s.leader(id), id).unwrap();
        let snapshot_index = leader.snapshot_point(Default::default()).unwrap().start().index;
        assert!(
            snapshot_index < leader.watermarks().low_water
                && snapshot_index.next() < leader.durability().log_start()
        );
    });
}
