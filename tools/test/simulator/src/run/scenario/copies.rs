//! The last copies of a state, beside nodes that run no state machine (invariant 48).

use super::members::wait_of;
use super::*;
use tidelog_net::client::LogOptions;
use tidelog_net::client::logs::LogChange;
use tidelog_net::client::status::PartitionStatus;
use tidelog_net::reads::Target;

/// The nodes from this id on are plain, and no entry is kept long for a replica that is away.
fn plain_from(first: u64) -> impl Fn(&mut Profile) {
    move |profile| {
        profile.leave_behind();
        (profile.machines, profile.states.on_disk, profile.states.plain_from) = (true, 2, Some(first));
    }
}

/// Creates a log on all three nodes.
fn create(s: &Scenario, name: &str) -> PartitionId {
    let log = s.wait(s.client().handle.cluster().create_log(name, LogOptions::until_trimmed())).unwrap();
    let id = log.partition(0).id();
    s.until(PATIENCE, "all nodes know of the state machine", || {
        s.nodes().into_iter().all(|node| s.map_of(node, |map| map.held(id).is_some_and(|it| it.machines.fed)))
    });
    id
}

fn append_and_trim(s: &Scenario, id: PartitionId) {
    let client = s.client();
    let end = (0..5).map(|_| s.wait(client.append(id)).unwrap().offsets.end).max().unwrap();
    s.pass(secs(1));
    s.run.borrow_mut().checkers.commits_mut().ledger(id.0).trims.insert(end.0);
    s.wait(client.partition(id).trim(end)).unwrap();
}

/// Creates a log with one replica, whose state alone has the records. Returns its partition and its node.
fn only_copy(s: &Scenario, name: &str) -> (PartitionId, u64) {
    let (id, client) = (create(s, name), s.client());
    s.wait(client.handle.cluster().alter_log(name, LogChange::new().replicas(1))).unwrap();
    s.until(PATIENCE, "one replica is left", || {
        s.map(|map| map.held(id).unwrap().members.all().count() == 1)
    });
    append_and_trim(s, id);
    let node = s.leader(id);
    s.wait(client.request(ClientRequest::snapshot(id, Target::Node(NodeId(node))))).unwrap();
    until_trimmed(s, node, id);
    (id, node)
}

fn status(s: &Scenario, node: u64, id: PartitionId) -> PartitionStatus {
    s.status(node).partitions.into_iter().find(|it| it.partition == id).expect("a replica")
}

fn until_trimmed(s: &Scenario, node: u64, id: PartitionId) {
    s.until(PATIENCE, "the trimmed entries are removed", || {
        s.replica(node, id).is_some_and(|it| it.marks().low_water.0 > 5)
    });
}

/// The node comes to lead, and gives a result, which follows from all records that the log ever had.
fn has_state(s: &Scenario, node: u64, id: PartitionId) {
    s.until(PATIENCE, "the node leads", || s.leading(id) == Some(node));
    let client = s.client();
    assert!((0..3).any(|_| s.wait(client.append(id)).unwrap().result.is_ok()));
}

fn restart_as(s: &Scenario, node: u64, plain_from: u64) {
    s.stop(node);
    s.run.borrow_mut().cluster.profile.states.plain_from = Some(plain_from);
    s.start(node);
}

/// Regression: the balancer moved the only replica to the new node, and the state was deleted.
#[test]
fn a_plain_node_gets_no_state_until_it_runs_the_state_machine() {
    let shape = |profile: &mut Profile| {
        plain_from(2)(profile);
        profile.later_nodes = vec![4];
    };
    scenario_with(shape, |s| {
        let ids = ["a", "b"].map(|name| only_copy(s, name).0);
        s.start_joining(4);
        s.admit(4, false).unwrap();
        s.until(PATIENCE, "the node was tried", || {
            s.map(|map| ids.iter().all(|id| map.is_plain(*id, NodeId(4))))
        });
        s.rest();
        s.throughout(secs(1), "nothing moves", || s.map(|map| ids.iter().all(|id| map.order(*id).is_none())));
        let core = s.client().core();
        let refused = s.wait(core.move_replica(ids[0], NodeId(1), NodeId(4))).unwrap_err().to_string();
        assert!(refused.contains("node 4 runs none"), "{refused}");
        s.wait(core.remove(NodeId(1))).unwrap();
        assert!(wait_of(s, "no_machine").waits_for.contains("node 1"));
        ids.iter().for_each(|id| has_state(s, 1, *id));

        restart_as(s, 4, 5);
        ids.iter().for_each(|id| has_state(s, 4, *id));
    });
}

/// Regression: the move ended, and deleted the only state.
#[test]
fn a_move_waits_for_a_state_machine_that_cannot_open() {
    scenario_with(plain_from(4), |s| {
        let (id, from) = only_copy(s, "kv");
        let (to, core) = (s.others(from)[0], s.client().core());
        let set_stops = |stops| s.run.borrow().cluster.nodes[&to].journal.set_stops(stops);
        set_stops(true);
        s.wait(core.move_replica(id, NodeId(from), NodeId(to))).unwrap();
        let waits_for = wait_of(s, "move").waits_for;
        assert!(waits_for.contains(&format!("the state machine on node {to} has stopped")), "{waits_for}");
        assert_eq!(s.voters(id), [from]);
        set_stops(false);
        restart_as(s, to, 4);
        has_state(s, to, id);
    });
}

/// Regression: the leader refused appends for as long as the other disks ranked behind, which can be minutes.
#[test]
fn a_leader_whose_state_machine_stops_gives_way_to_a_disk_that_has_stalled_before() {
    scenario_with(plain_from(4), |s| {
        let (id, client) = (create(s, "kv"), s.client());
        let health = |node| s.replica(node, id).unwrap().status().environment.disk.health;
        let load = s.appending(ms(20));
        // Each relapse doubles the time for which a disk ranks behind.
        for node in [2, 3].repeat(4) {
            s.world.hang_disk(node, PATIENCE);
            s.until(PATIENCE, "the disk stalls", || s.status(node).stalled_ms > 0);
            s.world.thaw_disk(node);
            s.until(PATIENCE, "the disk is back", || s.status(node).stalled_ms == 0);
        }
        s.wait(load.finish());
        s.make_leader(1, id);
        let set_stops = |stops| s.run.borrow().cluster.nodes[&1].journal.set_stops(stops);
        set_stops(true);
        s.wait(client.append(id)).unwrap();
        s.until(PATIENCE, "another node leads", || s.leading(id).is_some_and(|it| it != 1));
        s.wait(client.append(id)).unwrap();
        assert_eq!(health(s.leader(id)), tidelog_consensus::DiskHealth::Behind);
        set_stops(false);
        restart_as(s, 1, 4);
    });
}

#[test]
fn no_force_takes_the_last_copy_of_a_state() {
    scenario_with(plain_from(2), |s| {
        let id = create(s, "kv");
        has_state(s, 1, id);
        let without_it = || {
            let request =
                ClientRequest::change_members(id, s.configuration(id), vec![NodeId(2), NodeId(3)], vec![]);
            s.insist(request.forced())
        };
        assert!(without_it().unwrap_err().to_string().contains("runs no state machine"));
        // The state stays on the disk of a node that runs without its program.
        restart_as(s, 1, 1);
        assert!(without_it().unwrap_err().to_string().contains("runs no state machine"));
        s.wait(s.client().core().forget_state(id)).unwrap();
        s.until(PATIENCE, "no state is missed", || (1..=3).all(|node| !status(s, node, id).lacks_state));
        without_it().unwrap();
    });
}

/// The plain majority removed records that the only state machine had never seen.
#[test]
fn plain_replicas_keep_the_entries_that_the_last_state_lacks() {
    scenario_with(plain_from(2), |s| {
        let id = create(s, "kv");
        has_state(s, 1, id);
        s.kill(1);
        append_and_trim(s, id);
        [2, 3].into_iter().for_each(|node| restart_as(s, node, 2));
        s.leader(id);
        s.pass(secs(2));
        s.wait(s.client().append(id)).unwrap();
        assert_eq!(status(s, 2, id).low_water_held_by, "state");
        s.start(1);
        has_state(s, 1, id);
        [2, 3].into_iter().for_each(|node| until_trimmed(s, node, id));
    });
}

/// A base at the log start would let a further plain replica lead with a log that the state cannot join.
#[test]
fn the_base_of_a_plain_replica_leaves_out_no_entry_that_it_keeps() {
    scenario_with(plain_from(2), |s| {
        let id = create(s, "kv");
        append_and_trim(s, id);
        [2, 3].into_iter().for_each(|node| until_trimmed(s, node, id));
        s.kill(1);
        append_and_trim(s, id);
        let leader = s.replica(s.leader(id), id).unwrap();
        let base = leader.base(Default::default()).unwrap().start().index;
        assert!(base < leader.marks().low_water && base.next() < leader.status().log_start);
    });
}
