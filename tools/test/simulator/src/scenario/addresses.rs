//! Address changes. Each node registers its own address and zone with the consistent core. In these scenarios the nodes
//! know each other only by host name.
//!
//! Here a seed is an address through which a starting node finds the cluster, and not the seed of a simulation.

use super::*;
use crate::node_configs::NodeConfigs;

/// Values for the `replace` argument of an admission: the node is either new, or replaces its earlier data directory.
const ADD: bool = false;
const REPLACE: bool = true;

fn host_names(profile: &mut Profile) {
    (profile.host_names, profile.later_nodes) = (true, vec![4]);
}

fn host_names_and(configure: impl Fn(&mut Profile)) -> impl Fn(&mut Profile) {
    move |profile| {
        host_names(profile);
        configure(profile);
    }
}

/// Runs `change` on the addresses, zones and seeds in the nodes' configurations.
fn with_node_configs<T>(s: &Scenario, change: impl FnOnce(&mut NodeConfigs) -> T) -> T {
    change(&mut s.testbed.borrow_mut().cluster.node_configs)
}

fn change_host_name(s: &Scenario, node: u64) {
    with_node_configs(s, |configs| configs.rename(&s.world, node));
}

/// Waits until all nodes and the consistent core have the current registration of every node.
#[track_caller]
fn wait_for_registrations(s: &Scenario) {
    let check = || s.testbed.borrow().check_registrations();
    s.advance(secs(30), || check().is_ok());
    check().unwrap();
    // The nodes write their address files in the background.
    s.run_for(secs(1));
}

/// Starts a new node on an empty disk, and admits it to the cluster.
fn join(s: &Scenario, node: u64) {
    s.start_joining(node);
    s.admit(node, ADD).unwrap();
}

/// Returns the number of partitions in which a node is a voter with its admitted data directory, or 0 while a replica
/// move is pending.
fn voter_count(s: &Scenario, node: u64) -> usize {
    let node = NodeId(node);
    let count = Cell::new(0);
    s.map_satisfies(|map| {
        let voter_entries = map
            .entries()
            .filter(|(_, entry)| entry.members.voters.contains(&node) && !map.is_lost(&entry.members, node));
        count.set(if map.move_requests().next().is_none() { voter_entries.count() } else { 0 });
        true
    });
    count.get()
}

/// Regression test: the nodes retained whichever address sorted higher, and sent clients there.
#[test]
fn clients_follow_node_to_lower_sorting_address() {
    let configure = |profile: &mut Profile| (profile.shards, profile.partitions) = (vec![2; 4], 2);
    scenario_with(host_names_and(configure), |s| {
        // The last two host names are `node4-9` and then `node4-10`, which sorts lower.
        (0..9).for_each(|_| change_host_name(s, 4));
        join(s, 4);
        s.wait_until(WAIT_TIMEOUT, "the new node is a voter", || voter_count(s, 4) > 0);
        s.stop(4);
        change_host_name(s, 4);
        s.start(4);
        wait_for_registrations(s);
        let is_voter_in = |p: &PartitionId| s.testbed.borrow().cluster.voters(4, p.0).contains(&4);
        let has_replica = |p: &PartitionId| s.replica(4, *p).is_some();
        let partition = [P0, PartitionId(1)].into_iter().filter(has_replica).find(is_voter_in).unwrap();
        s.make_leader(4, partition);
        s.wait_within(secs(1), s.client_of(&[1]).append(partition)).unwrap();
    });
}

/// Regression test: only the responses of leaders made a client refresh the addresses of the nodes.
#[test]
fn client_that_only_asks_for_statuses_learns_a_new_address() {
    scenario_with(host_names, |s| {
        let admin = tidelog_net::client::Admin::new(s.client_of(&[1]).handle);
        let responding_nodes = || s.wait(admin.statuses([1, 2, 3])).unwrap().len();
        assert_eq!(responding_nodes(), 3);
        s.stop(3);
        change_host_name(s, 3);
        s.start(3);
        wait_for_registrations(s);
        let has_learned = (0..30).any(|_| {
            s.run_for(secs(1));
            responding_nodes() == 3
        });
        assert!(has_learned, "the client still uses the old address of node 3");
    });
}

/// Regression test: recording the new addresses needed a leader, and electing a leader needed the new addresses.
#[test]
fn one_seed_suffices_after_all_nodes_and_addresses_change() {
    scenario_with(host_names, |s| {
        s.wait(s.client().append(P0)).unwrap();
        for node in s.nodes() {
            s.wipe(node);
            s.start(node);
            s.admit(node, REPLACE).unwrap();
            s.wait_until(WAIT_TIMEOUT, "the node has its replica again", || voter_count(s, node) == 1);
            s.wait_for_convergence();
        }
        wait_for_registrations(s);
        s.nodes().into_iter().for_each(|node| s.stop(node));
        s.nodes().into_iter().for_each(|node| change_host_name(s, node));
        with_node_configs(s, |configs| {
            configs.seeds = [2, 3].map(|node| (node, vec![configs.address(&s.world, 1)])).into()
        });
        s.start_all();
        wait_for_registrations(s);
        // Nodes 2 and 3 have learned each other's addresses, and remember them across a restart.
        s.nodes().into_iter().for_each(|node| s.stop(node));
        [2, 3].into_iter().for_each(|node| s.start(node));
        s.wait(s.client().append(P0)).unwrap();
    });
}

/// Regression test: a node that responded at another node's address was simply rejected, so no node could connect.
#[test]
fn nodes_reconnect_after_swapping_addresses() {
    scenario_with(host_names, |s| {
        wait_for_registrations(s);
        s.nodes().into_iter().for_each(|node| s.stop(node));
        for node in s.nodes() {
            let old_address = with_node_configs(s, |configs| configs.address(&s.world, node)).to_string();
            change_host_name(s, node);
            // Each node's old host name now resolves to the next node.
            s.world.set_host_name(old_address.split_once(':').unwrap().0, Some(node % 3 + 1));
        }
        s.start_all();
        wait_for_registrations(s);
        s.wait(s.client().append(P0)).unwrap();
    });
}

/// Regression test: `--join` was the documented way to specify a seed, but initial members failed to start with it.
#[test]
fn initial_member_accepts_seed_from_join_flag() {
    scenario_with(host_names, |s| {
        wait_for_registrations(s);
        s.nodes().into_iter().for_each(|node| s.stop(node));
        s.nodes().into_iter().for_each(|node| change_host_name(s, node));
        with_node_configs(s, |configs| {
            configs.seeds = [2, 3].map(|node| (node, vec![configs.address(&s.world, 1)])).into()
        });
        // Nodes in this set are started with `--join`.
        s.testbed.borrow_mut().cluster.joined.extend([2, 3]);
        s.start_all();
        s.testbed.borrow_mut().cluster.joined.clear();
        wait_for_registrations(s);
        s.wait(s.client().append(P0)).unwrap();
    });
}

/// Regression test: the cluster retained the data directory with the higher incarnation number instead of the newer
/// directory.
#[test]
fn repeatedly_rejoining_node_id_gets_replicas() {
    scenario_with(host_names_and(with_partitions(4)), |s| {
        join(s, 4);
        let incarnation = || s.testbed.borrow().identities().read(4).unwrap().incarnation;
        // Incarnations are random, so repeat until a new one has been both higher and lower than its predecessor.
        let mut increased = false;
        let mut decreased = false;
        while !(increased && decreased) {
            s.wait_until(WAIT_TIMEOUT, "the node has its share of the replicas", || voter_count(s, 4) == 3);
            let old_incarnation = incarnation();
            s.remove(4);
            s.wipe(4);
            s.start(4);
            s.admit(4, ADD).unwrap();
            (increased, decreased) =
                (increased || incarnation() > old_incarnation, decreased || incarnation() < old_incarnation);
        }
        s.wait_until(WAIT_TIMEOUT, "the node has its share of the replicas", || voter_count(s, 4) == 3);
    });
}

/// Regression test: a node's zone could be set only after the node had begun to receive replicas.
#[test]
fn new_node_gets_replicas_only_from_its_own_zone() {
    scenario_with(host_names_and(with_partitions(6)), |s| {
        with_node_configs(s, |configs| {
            configs.zones = [(1, "a"), (2, "b"), (3, "c"), (4, "a")].map(|(n, z)| (n, z.into())).into()
        });
        s.nodes().into_iter().for_each(|node| s.stop(node));
        s.start_all();
        wait_for_registrations(s);
        s.start_joining(4);
        let request = ClientRequest::admit(NodeId(4), s.address(4), ADD);
        let operator = s.client();
        drop(operator.repeat(ms(100), async move |operator| operator.request(request.clone()).await));
        s.wait_until(WAIT_TIMEOUT, "the node has half of its zone's replicas", || {
            let contains_both =
                |voters: &[NodeId]| voters.contains(&NodeId(1)) && voters.contains(&NodeId(4));
            assert!(
                !s.map_satisfies(|map| map.entries().any(|(_, entry)| contains_both(&entry.members.voters)))
            );
            voter_count(s, 4) == 3
        });
    });
}

/// Regression test: `node replace` recorded the port of shard 1 as the address of a node.
#[test]
fn node_is_admitted_with_its_advertised_address() {
    scenario_with(host_names_and(two_shards), |s| {
        s.wipe(3);
        s.start(3);
        s.retry_request(ClientRequest::admit(NodeId(3), s.world.address(3, PORT + 1), REPLACE)).unwrap();
        let advertised_address = with_node_configs(s, |configs| configs.address(&s.world, 3));
        assert!(s.map_satisfies(|map| {
            map.registration(NodeId(3)).is_some_and(|registration| registration.address == advertised_address)
        }));
        s.wait_until(WAIT_TIMEOUT, "the node has its replicas again", || voter_count(s, 3) == 2);
    });
}

/// A node stores the version of its registration in a file, which may be lost or, as here, rolled back.
#[test]
fn address_change_propagates_after_registration_version_is_lost() {
    scenario_with(host_names, |s| {
        let mut old_file = None;
        for _ in 0..3 {
            wait_for_registrations(s);
            s.stop(3);
            old_file.get_or_insert_with(|| s.world.read_raw(3, ADDRESS_FILE).unwrap());
            change_host_name(s, 3);
            s.start(3);
        }
        wait_for_registrations(s);
        s.stop(3);
        assert!(s.world.write_raw(3, ADDRESS_FILE, 0, &old_file.unwrap()));
        change_host_name(s, 3);
        s.start(3);
        wait_for_registrations(s);
    });
}

const ADDRESS_FILE: &str = "/data/node/addresses";
