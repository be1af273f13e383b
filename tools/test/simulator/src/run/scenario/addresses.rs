//! A node states its own address and zone. The nodes of these clusters know each other only by host names.

use super::*;
use crate::statements::Statements;

fn named(profile: &mut Profile) {
    (profile.host_names, profile.later_nodes) = (true, vec![4]);
}

fn named_and(shape: impl Fn(&mut Profile)) -> impl Fn(&mut Profile) {
    move |profile| {
        named(profile);
        shape(profile);
    }
}

fn statements<T>(s: &Scenario, change: impl FnOnce(&mut Statements) -> T) -> T {
    change(&mut s.run.borrow_mut().cluster.statements)
}

fn rename(s: &Scenario, node: u64) {
    statements(s, |statements| statements.rename(&s.world, node));
}

/// Waits until all nodes and the core have the statement of every node.
#[track_caller]
fn settle(s: &Scenario) {
    let known = || s.run.borrow().statements_are_known();
    s.advance(secs(30), || known().is_ok());
    known().unwrap();
    // The files of the nodes are written in the background.
    s.pass(secs(1));
}

fn join(s: &Scenario, node: u64) {
    s.start_joining(node);
    s.admit(node, false).unwrap();
}

/// The number of partitions in which a node votes on its admitted directory, once nothing moves.
fn votes(s: &Scenario, node: u64) -> usize {
    let (node, votes) = (NodeId(node), Cell::new(0));
    s.map(|map| {
        let voting =
            map.all().filter(|(_, it)| it.members.voters.contains(&node) && !map.is_lost(&it.members, node));
        votes.set(if map.orders().next().is_none() { voting.count() } else { 0 });
        true
    });
    votes.get()
}

/// Regression: the nodes kept the address that sorted higher, and sent clients there.
#[test]
fn clients_follow_a_node_to_an_address_that_sorts_lower() {
    let shape = |profile: &mut Profile| (profile.shards, profile.partitions) = (vec![2; 4], 2);
    scenario_with(named_and(shape), |s| {
        // The names are node4-9 and then node4-10.
        (0..9).for_each(|_| rename(s, 4));
        join(s, 4);
        s.until(PATIENCE, "the new node votes", || votes(s, 4) > 0);
        s.stop(4);
        rename(s, 4);
        s.start(4);
        settle(s);
        let votes_in = |p: &PartitionId| s.run.borrow().cluster.voters(4, p.0).contains(&4);
        let has = |p: &PartitionId| s.replica(4, *p).is_some();
        let partition = [P0, PartitionId(1)].into_iter().filter(has).find(votes_in).unwrap();
        s.make_leader(4, partition);
        s.wait_within(secs(1), s.client_of(&[1]).append(partition)).unwrap();
    });
}

/// Regression: recording the new addresses needed a leader, and electing a leader needed the new addresses.
#[test]
fn one_seed_is_enough_when_all_nodes_were_replaced_and_all_addresses_change() {
    scenario_with(named, |s| {
        s.wait(s.client().append(P0)).unwrap();
        for node in s.nodes() {
            s.wipe(node);
            s.start(node);
            s.admit(node, true).unwrap();
            s.until(PATIENCE, "the node has its replica again", || votes(s, node) == 1);
            s.converge();
        }
        settle(s);
        s.nodes().into_iter().for_each(|node| s.stop(node));
        s.nodes().into_iter().for_each(|node| rename(s, node));
        statements(s, |it| it.seeds = [2, 3].map(|node| (node, vec![it.address(&s.world, 1)])).into());
        s.start_all();
        settle(s);
        // The other two have learned of each other, and remember that.
        s.nodes().into_iter().for_each(|node| s.stop(node));
        [2, 3].into_iter().for_each(|node| s.start(node));
        s.wait(s.client().append(P0)).unwrap();
    });
}

/// A node that answered at the address of another one was only refused, so nobody connected.
#[test]
fn nodes_that_get_each_others_addresses_find_each_other() {
    scenario_with(named, |s| {
        settle(s);
        s.nodes().into_iter().for_each(|node| s.stop(node));
        for node in s.nodes() {
            let old = statements(s, |it| it.address(&s.world, node)).to_string();
            rename(s, node);
            s.world.name(old.split_once(':').unwrap().0, Some(node % 3 + 1));
        }
        s.start_all();
        settle(s);
        s.wait(s.client().append(P0)).unwrap();
    });
}

/// `--join` was the documented way to name a seed, and every initial member refused to start with it.
#[test]
fn an_initial_member_takes_a_seed_from_join() {
    scenario_with(named, |s| {
        settle(s);
        s.nodes().into_iter().for_each(|node| s.stop(node));
        s.nodes().into_iter().for_each(|node| rename(s, node));
        statements(s, |it| it.seeds = [2, 3].map(|node| (node, vec![it.address(&s.world, 1)])).into());
        s.run.borrow_mut().cluster.joined.extend([2, 3]);
        s.start_all();
        s.run.borrow_mut().cluster.joined.clear();
        settle(s);
        s.wait(s.client().append(P0)).unwrap();
    });
}

/// The cluster kept the directory with the larger number.
#[test]
fn a_node_id_that_joins_again_and_again_gets_replicas() {
    scenario_with(named_and(of_partitions(4)), |s| {
        join(s, 4);
        let directory = || super::super::identity::identity(&s.run.borrow(), 4).unwrap().incarnation;
        let (mut rose, mut fell) = (false, false);
        while !(rose && fell) {
            s.until(PATIENCE, "the node has its share", || votes(s, 4) == 3);
            let before = directory();
            s.remove(4);
            s.wipe(4);
            s.start(4);
            s.admit(4, false).unwrap();
            (rose, fell) = (rose || directory() > before, fell || directory() < before);
        }
        s.until(PATIENCE, "the node has its share", || votes(s, 4) == 3);
    });
}

/// Regression: a zone could be named only after the node had begun to get replicas.
#[test]
fn a_new_node_gets_replicas_only_from_its_own_zone() {
    scenario_with(named_and(of_partitions(6)), |s| {
        statements(s, |it| {
            it.zones = [(1, "a"), (2, "b"), (3, "c"), (4, "a")].map(|(n, z)| (n, z.into())).into()
        });
        s.nodes().into_iter().for_each(|node| s.stop(node));
        s.start_all();
        settle(s);
        s.start_joining(4);
        let request = ClientRequest::admit(NodeId(4), s.address(4), false);
        let operator = s.client();
        drop(operator.repeat(ms(100), async move |operator| operator.request(request.clone()).await));
        s.until(PATIENCE, "the node has half of its zone's replicas", || {
            let both = |voters: &[NodeId]| voters.contains(&NodeId(1)) && voters.contains(&NodeId(4));
            assert!(!s.map(|map| map.all().any(|(_, held)| both(&held.members.voters))));
            votes(s, 4) == 3
        });
    });
}

/// Regression: `member replace` recorded the port of shard 1 as the address of a node.
#[test]
fn a_node_is_admitted_with_the_address_that_it_states() {
    scenario_with(named_and(two_shards), |s| {
        s.wipe(3);
        s.start(3);
        s.insist(ClientRequest::admit(NodeId(3), s.world.address(3, PORT + 1), true)).unwrap();
        let stated = statements(s, |it| it.address(&s.world, 3));
        assert!(s.map(|map| map.statement(NodeId(3)).is_some_and(|it| it.address == stated)));
        s.until(PATIENCE, "the node has its replicas again", || votes(s, 3) == 2);
    });
}

/// A node keeps the number of its address statement in a file that it may lose.
#[test]
fn a_node_that_has_forgotten_its_number_is_still_followed() {
    scenario_with(named, |s| {
        let mut first = None;
        for _ in 0..3 {
            settle(s);
            s.stop(3);
            first.get_or_insert_with(|| s.world.read_raw(3, FILE).unwrap());
            rename(s, 3);
            s.start(3);
        }
        settle(s);
        s.stop(3);
        assert!(s.world.write_raw(3, FILE, 0, &first.unwrap()));
        rename(s, 3);
        s.start(3);
        settle(s);
    });
}

const FILE: &str = "/data/node/addresses";
