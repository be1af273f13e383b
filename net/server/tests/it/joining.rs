//! Tests of nodes that join an existing cluster: how a leader finds such a node, which nodes the members accept, and
//! what an unknown node can learn.
//!
//! A joining node waits until the consistent core admits the incarnation of its data directory. To find that
//! incarnation, the leader probes the node's address: both sides exchange introductions, which carry none of the
//! cluster's secrets. An ordinary hello also carries the sender's registration. Nodes that accept each other's hellos
//! get a channel.

use crate::common::raw_endpoint::{RAW_ENDPOINT, encode_hello, received_frames, received_hellos};
use crate::common::*;
use std::net::SocketAddr;
use tidelog::internal::address_book::AddressBook;
use tidelog::internal::bootstrap::Hello;
use tidelog::internal::transport::{AddressUpdate, MembershipTransport, PeerMessage, ReplicaPair, Transport};
use tidelog_metadata::{Command, Core, DirectoryRegistration, Registration};
use tidelog_net::internal::wire::{FrameKind, PeerHello, Rejection, RejectionCode};
use tidelog_node::internal::transport::LookupId;
use tidelog_types::{ClusterId, Generation, Incarnation, Index, NodeId, Position};

/// The data directory of node 4.
const DIRECTORY: Incarnation = directory(4);

/// Starts three initial members, and node 4, which waits to be admitted.
fn cluster_with_waiting_node() -> Cluster {
    let mut cluster = Cluster::of_three(1);
    // `joined` marks a data directory that was created to join an existing cluster.
    cluster.start(Hello { joined: true, ..unbootstrapped_hello(4) });
    cluster.until(2 * SECOND, |c| (1..=3).all(|n| c.nodes[&n].connected_peers.len() == 2));
    for node in 1..=4 {
        let version = 1;
        let registration = registration_at(&cluster, node, version);
        set_registration(&mut cluster, node, registration);
    }
    cluster
}

/// Returns a registration that advertises the address of the simulated machine `machine`.
fn registration_at(cluster: &Cluster, machine: u64, version: u64) -> Registration {
    Registration {
        version,
        address: cluster.address(machine).into(),
        topology: Default::default(),
        key: None,
    }
}

/// Makes a node send this registration in its hellos from now on.
fn set_registration(cluster: &mut Cluster, id: u64, registration: Registration) {
    let node = cluster.node(id);
    node.local_hello.registration = Some(registration);
    node.net.update_hello(&mut node.io, node.local_hello.clone());
    node.net.flush(&mut node.io);
}

/// Node 1 adopts a peer's new address only after it has dialled that address and reached the same peer there.
#[test]
fn new_address_needs_dial_back_and_never_displaces_live_channel() {
    let mut cluster = Cluster::connected(1);
    // Runs for two seconds, and returns the last address that node 1 has adopted in that time, if any.
    let adopted_address = |cluster: &mut Cluster| {
        cluster.run(2 * SECOND);
        let updates = std::mem::take(&mut cluster.node(1).address_updates);
        let address = |update| {
            if let AddressUpdate::Registration(peer) = update {
                Some(peer.registration.address)
            } else {
                None
            }
        };
        updates.into_iter().filter_map(address).next_back().map(|address| address.to_string())
    };
    // The first host name resolves to node 3, and the second does not resolve yet.
    cluster.world.set_host_name("three", Some(3));
    let registration_for = |name: &str| Registration {
        version: 2,
        address: format!("{name}:{PORT}").parse().unwrap(),
        topology: Default::default(),
        key: None,
    };
    for name in ["three", "two"] {
        set_registration(&mut cluster, 2, registration_for(name));
        assert_eq!(adopted_address(&mut cluster), None, "{name}");
    }

    // A second process of node 2 listens at the address that it advertises, while the first process still has its
    // channel.
    let newer_version = 9;
    let impostor_hello =
        Hello { registration: Some(registration_at(&cluster, RAW_ENDPOINT, newer_version)), ..hello(2) };
    let mut impostor = Impostor::start(&cluster, RAW_ENDPOINT, &[1], impostor_hello);
    let (rejections, _) = impostor.run(&mut cluster, 2000);
    assert!(rejections.iter().any(|(node, _)| *node == 1), "{rejections:?}");
    assert_eq!(adopted_address(&mut cluster), None);

    // Once the advertised name resolves to the real node 2, node 1 adopts it.
    cluster.world.set_host_name("two", Some(2));
    assert_eq!(adopted_address(&mut cluster), Some(format!("two:{PORT}")));
}

/// Updates nodes 1 to 3 as if the consistent core had admitted these directories of node 4, each replacing the previous
/// one.
fn admit(cluster: &mut Cluster, directories: &[Incarnation]) {
    let mut core = Core::bootstrap([vec![NodeId(1)]], 1);
    let mut replaces = None;
    for incarnation in directories.iter().copied() {
        let registration = DirectoryRegistration {
            node: NodeId(4),
            incarnation,
            joined: true,
            registration: registration_at(cluster, 4, 1),
        };
        core.apply(Position::ZERO, &Command::Admit { registration, replaces }.encode());
        replaces = Some(incarnation);
    }
    for id in 1..=3 {
        let mut address_book =
            AddressBook::new(NodeId(id), (1..=3).map(|n| (NodeId(n), cluster.address(n).into())));
        address_book.update_from_map(core.map());
        let node = cluster.node(id);
        node.net.set_address_book(&mut node.io, &address_book);
        node.net.flush(&mut node.io);
        let deadline = node.net.deadline();
        cluster.world.sleep_until(id, deadline);
    }
}

fn lookup_of(node: u64) -> LookupId {
    LookupId { node: NodeId(node), admission: Default::default() }
}

/// Makes node 1 probe `address` for `node`. Returns the node's data directory if it is waiting to be admitted, `None`
/// if it is a member, or the reason why it was not found.
fn probe(cluster: &mut Cluster, node: u64, address: SocketAddr) -> Result<Option<Incarnation>, String> {
    let node_1 = cluster.node(1);
    node_1.probe_results.clear();
    node_1.net.probe(&mut node_1.io, lookup_of(node), address.into());
    cluster.until(2 * SECOND, |c| !c.nodes[&1].probe_results.is_empty());
    let (probed_node, result) = cluster.node(1).probe_results.remove(0);
    assert_eq!(probed_node, node);
    result.map_err(|not_found| not_found.reason)
}

#[test]
fn waiting_node_is_found_admitted_and_replaced() {
    let mut cluster = cluster_with_waiting_node();
    let address_4 = cluster.address(4);
    let address_2 = cluster.address(2);
    assert_eq!(probe(&mut cluster, 4, address_4), Ok(Some(DIRECTORY)));
    assert_eq!(probe(&mut cluster, 2, address_2), Ok(None), "a member does not reveal its directory");
    assert!(probe(&mut cluster, 5, address_4).unwrap_err().contains("found node 4 at that address"));
    let unused_address = cluster.world.address(2, 9);
    assert!(probe(&mut cluster, 4, unused_address).unwrap_err().contains("cannot connect to that address"));
    assert!(
        (1..=3).all(|n| cluster.nodes[&n].up_count == 2 && cluster.nodes[&n].down_count == 0),
        "probes do not disturb existing channels"
    );
    cluster.run(2 * SECOND);
    assert!(cluster.nodes[&4].connected_peers.is_empty(), "node 4 has no channels before its admission");

    admit(&mut cluster, &[DIRECTORY]);
    cluster.until(5 * SECOND, |c| !c.nodes[&4].hellos.is_empty());
    cluster.bootstrap(4, &bootstrap_record(&[1, 2, 3]));
    cluster.until(5 * SECOND, |c| c.nodes.values().all(|n| n.connected_peers.len() == 3));

    // Each message names the sending replica by the log entry that added it to the partition, or by zero for an initial
    // replica. A node that joined later cannot be an initial replica of the consistent core, so that claim closes its
    // channel.
    let added_at = Position::new(Index(1), Generation(1));
    let replicas = ReplicaPair { from: added_at, ..ReplicaPair::default() };
    cluster.send(4, 1, PeerMessage { replicas, ..heartbeat(7) });
    // `rounds` lists the numbers of the heartbeats that have arrived.
    cluster.until(SECOND, |c| c.nodes[&1].rounds() == [7]);
    let down_count_before = cluster.nodes[&1].down_count;
    cluster.send(4, 1, PeerMessage { partition: tidelog_types::PartitionId::CORE, ..heartbeat(8) });
    cluster.until(SECOND, |c| c.nodes[&1].down_count > down_count_before);
    assert_eq!(cluster.nodes[&1].rounds(), [7]);
    cluster.until(10 * SECOND, |c| c.nodes.values().all(|n| n.connected_peers.len() == 3));

    // Admitting another directory for node 4 disconnects the old directory for good.
    admit(&mut cluster, &[DIRECTORY, Incarnation(204)]);
    cluster.until(SECOND, |c| c.nodes[&4].connected_peers.is_empty());
    cluster.run(5 * SECOND);
    assert!(
        cluster.nodes[&4].connected_peers.is_empty()
            && (1..=3).all(|n| cluster.nodes[&n].connected_peers.len() == 2)
    );
}

/// A node that was started without `--join` must not be admitted, because it would wait forever for the bootstrap of a
/// new cluster.
#[test]
fn probe_rejects_node_started_without_join() {
    let mut cluster = Cluster::of_three(1);
    cluster.start(unbootstrapped_hello(4));
    let address_4 = cluster.address(4);
    let reason = probe(&mut cluster, 4, address_4).unwrap_err();
    assert!(
        reason.contains("node 4 was started without --join") && reason.contains("serve --join"),
        "{reason}"
    );
}

/// An unknown node claims that it was admitted, or probes for a node's identity.
#[test]
fn unknown_nodes_cannot_join_or_learn_identity() {
    let mut cluster = cluster_with_waiting_node();
    // Directory 304 of node 4 was admitted and then replaced by 305. `hello(4)` names neither of them.
    admit(&mut cluster, &[Incarnation(304), Incarnation(305)]);
    let joined_hello = Hello { joined: true, process_nonce: 5, ..hello(4) };
    let mut other_cluster = joined_hello.clone();
    other_cluster.bootstrapped.as_mut().unwrap().cluster = ClusterId(78);
    let replaced = Hello { incarnation: Incarnation(304), ..joined_hello.clone() };
    let introduction = hello(4).introduction();
    let cases = [
        (other_cluster, Some(RejectionCode::Identity)),
        (Hello { bootstrapped: None, ..joined_hello }, Some(RejectionCode::NotAdmitted)),
        (replaced, Some(RejectionCode::Replaced)),
        (introduction, None),
    ];
    cluster.add_raw_endpoint(RAW_ENDPOINT, cases.len() as u64);
    for (conn_number, (hello, expected_code)) in (1..).zip(cases) {
        let is_introduction = hello.process_nonce == 0;
        let hello = PeerHello { hello, attempt: 1, admitted: true, is_introduction, ..PeerHello::default() };
        cluster.raw_endpoint_mut(RAW_ENDPOINT).send(conn_number, &encode_hello(&hello));
        assert!(
            cluster.run_until(2 * SECOND, |c| c.is_closed(RAW_ENDPOINT, conn_number)),
            "connection {conn_number}"
        );
        let mut rejection_code = None;
        for (header, meta) in received_frames(&cluster, conn_number) {
            if header.kind == FrameKind::Rejected {
                rejection_code = Rejection::decode(&header, meta).unwrap().code;
            } else {
                // Any hello in response must be an introduction, which reveals no identifier.
                let hello = PeerHello::decode(&header, meta).unwrap().hello;
                assert_eq!(
                    (hello.incarnation, hello.process_nonce, hello.bootstrapped),
                    (Incarnation(0), 0, None)
                );
            }
        }
        assert_eq!(rejection_code, expected_code, "connection {conn_number}");
    }
    assert!(
        (1..=3).all(|n| cluster.nodes[&n].connected_peers.len() == 2 && cluster.nodes[&n].down_count == 0)
    );
}

/// A client can make a leader probe for nodes at any address, any number of times. At most 16 probes run at once, and
/// the others fail immediately.
#[test]
fn concurrent_probes_are_bounded() {
    let mut cluster = cluster_with_waiting_node();
    let address = cluster.address(4);
    let node_1 = cluster.node(1);
    for node in 10..40 {
        node_1.net.probe(&mut node_1.io, lookup_of(node), address.into());
    }
    cluster.until(5 * SECOND, |c| c.nodes[&1].probe_results.len() == 30);
    let count_errors = |text: &str| {
        let results = cluster.nodes[&1].probe_results.iter();
        results.filter(|(_, result)| result.as_ref().is_err_and(|e| e.reason.contains(text))).count()
    };
    assert_eq!((count_errors("too many"), count_errors("found node 4 at that address")), (14, 16));
}

/// A node that was suspended reconnects before its old connection is known to be dead. Regression test: if no
/// configuration listed the node yet, node 1 dropped its state for that peer together with the old connection. Node 1's
/// next hello then had no process nonce, and was rejected with "node id, incarnation or process out of bounds".
#[test]
fn node_known_only_by_connection_can_reconnect() {
    let mut cluster = Cluster::of_three(1);
    cluster.add_raw_endpoint(RAW_ENDPOINT, 2);
    let hello = Hello { joined: true, process_nonce: 5, ..hello(4) };
    let mut process_nonces = Vec::new();
    for conn_number in 1..=2 {
        let hello = hello.clone();
        let hello = PeerHello { hello, attempt: conn_number, admitted: true, ..PeerHello::default() };
        cluster.raw_endpoint_mut(RAW_ENDPOINT).send(conn_number, &encode_hello(&hello));
        cluster.run(SECOND / 5);
        process_nonces
            .extend(received_hellos(&cluster, conn_number).iter().map(|hello| hello.hello.process_nonce));
    }
    assert!(!cluster.is_closed(RAW_ENDPOINT, 2), "the new connection stays open");
    assert!(process_nonces.len() == 2 && process_nonces[0] == process_nonces[1], "{process_nonces:?}");
}

/// A probe reveals only the node's introduction to the listener, even if the node sends new hellos to its peers in the
/// meantime.
#[test]
fn probe_reveals_no_identity_to_unknown_listener() {
    let mut cluster = cluster_with_waiting_node();
    cluster.add_raw_endpoint(RAW_ENDPOINT, 0);
    let address = cluster.world.address(RAW_ENDPOINT, PORT);
    let conn_number = cluster.raw_endpoint_mut(RAW_ENDPOINT).listen(address);
    cluster.run(SECOND / 10);
    let node_1 = cluster.node(1);
    node_1.net.probe(&mut node_1.io, lookup_of(5), address.into());
    cluster.run(SECOND / 10);
    admit(&mut cluster, &[DIRECTORY]);
    cluster.run(SECOND / 10);
    let hellos = received_hellos(&cluster, conn_number);
    assert!(
        hellos.len() == 1 && hellos[0].is_introduction && hellos[0].hello.bootstrapped.is_none(),
        "{hellos:?}"
    );
}

/// Regression test: a node that had just joined was rejected as rolled back (restored from an older copy), because the
/// hello that it sent before opening its WAL arrived after a newer hello. Such a rejection must exclude the node from
/// the cluster only if it refers to the node's current hello.
#[test]
fn rejection_of_outdated_hello_does_not_exclude_node() {
    let mut cluster = Cluster::new(1);
    // Raw endpoints play nodes 1 and 3, and only node 2 is real.
    let endpoint = RawEndpoint::new(&cluster.world, 1);
    cluster.raw_endpoints.insert(1, endpoint);
    let reject = |cluster: &mut Cluster, machine, conn_number| {
        let mut bytes = Vec::new();
        let shard = 0;
        tidelog_net::internal::wire::put_rejection(&mut bytes, RejectionCode::RolledBack, shard, "older");
        cluster.raw_endpoint_mut(machine).send(conn_number, &bytes);
        cluster.until(SECOND, |c| c.is_closed(machine, conn_number));
    };
    let address_1 = cluster.address(1);
    let address_3 = cluster.address(3);
    let first_conn = cluster.raw_endpoint_mut(1).listen(address_1);
    cluster.start(hello(2));
    cluster.until(SECOND, |c| {
        c.raw_endpoints[&1].conns.get(&first_conn).is_some_and(|conn| !conn.received.is_empty())
    });
    // Node 2 has sent its first hello. It now opens its WAL, which adds a WAL epoch to its hello.
    cluster.node(2).local_hello.epoch_history =
        vec![tidelog::internal::wal_epochs::WalEpoch { epoch: 1, nonce: 7, recovered_batch: 0 }];
    cluster.bootstrap(2, &bootstrap_record(&[1, 2, 3]));
    reject(&mut cluster, 1, first_conn);
    assert_eq!(cluster.nodes[&2].exclusion_reasons, []);

    // The same rejection does count if it refers to the current hello.
    cluster.raw_endpoints.insert(3, RawEndpoint::new(&cluster.world, 3));
    let second_conn = cluster.raw_endpoint_mut(3).listen(address_3);
    cluster.until(10 * SECOND, |c| c.raw_endpoints[&3].conns.contains_key(&second_conn));
    reject(&mut cluster, 3, second_conn);
    assert_eq!(
        cluster.nodes[&2].exclusion_reasons,
        [tidelog::internal::transport::ReportedExclusion::RolledBack]
    );
}
