//! Nodes that join later: how a leader finds one, which ones the others accept, and what a stranger can learn.

use crate::common::strangers::{STRANGER, encoded, frames, told};
use crate::common::*;
use std::net::SocketAddr;
use tidelog::internal::address_book::AddressBook;
use tidelog::internal::bootstrap::Hello;
use tidelog::internal::transport::{AddressUpdate, PeerMessage, ReplicaPair, Transport};
use tidelog_metadata::{Command, Core, DirectoryStatement, Statement};
use tidelog_net::internal::wire::{FrameKind, PeerHello, Refusal, RefusalCode};
use tidelog_types::{ClusterId, Generation, Incarnation, Index, NodeId, Position};

/// The data directory of node 4.
const DIRECTORY: Incarnation = directory(4);

/// Three initial members, and node 4, which waits to be admitted.
fn cluster_with_waiting_node() -> Cluster {
    let mut cluster = Cluster::of_three(1);
    cluster.start(Hello { joined: true, ..unbootstrapped(4) });
    cluster.until(2 * SECOND, |c| (1..=3).all(|n| c.nodes[&n].up.len() == 2));
    for node in 1..=4 {
        let statement = statement(&cluster, node, 1);
        state(&mut cluster, node, statement);
    }
    cluster
}

/// The statement of a node at the address of this machine.
fn statement(cluster: &Cluster, machine: u64, number: u64) -> Statement {
    Statement { number, address: cluster.address(machine).into(), site: Default::default(), key: None }
}

/// Makes a node send this statement in its hellos from now on.
fn state(cluster: &mut Cluster, id: u64, statement: Statement) {
    let node = cluster.node(id);
    node.own.statement = Some(statement);
    node.net.introduce(&mut node.io, node.own.clone());
    node.net.flush(&mut node.io);
}

#[test]
fn a_statement_is_adopted_after_a_dial_back_and_never_against_a_live_channel() {
    let mut cluster = Cluster::connected(1);
    let adopted = |cluster: &mut Cluster| {
        cluster.run(2 * SECOND);
        let learned = std::mem::take(&mut cluster.node(1).learned);
        let address =
            |it| if let AddressUpdate::Statement(it) = it { Some(it.statement.address) } else { None };
        learned.into_iter().filter_map(address).next_back().map(|address| address.to_string())
    };
    // Node 3 answers at the first name, and nobody at the second.
    cluster.world.name("three", Some(3));
    let named = |name: &str| Statement {
        number: 2,
        address: format!("{name}:{PORT}").parse().unwrap(),
        site: Default::default(),
        key: None,
    };
    for name in ["three", "two"] {
        state(&mut cluster, 2, named(name));
        assert_eq!(adopted(&mut cluster), None, "{name}");
    }

    // A second process of node 2 listens at the address that it advertises, while the first one has its channel.
    let claim = Hello { statement: Some(statement(&cluster, STRANGER, 9)), ..hello(2) };
    let mut second = Double::start(&cluster, STRANGER, &[1], claim);
    let (refusals, _) = second.run(&mut cluster, 2000);
    assert!(refusals.iter().any(|(node, _)| *node == 1), "{refusals:?}");
    assert_eq!(adopted(&mut cluster), None);

    cluster.world.name("two", Some(2));
    assert_eq!(adopted(&mut cluster), Some(format!("two:{PORT}")));
}

/// The core has admitted these directories of node 4, one after the other.
fn admit(cluster: &mut Cluster, directories: &[Incarnation]) {
    let (mut core, mut replaces) = (Core::bootstrap([vec![NodeId(1)]], 1), None);
    for incarnation in directories.iter().copied() {
        let stated = DirectoryStatement {
            node: NodeId(4),
            incarnation,
            joined: true,
            statement: statement(cluster, 4, 1),
        };
        core.apply(Position::ZERO, &Command::Admit { stated, replaces }.encode());
        replaces = Some(incarnation);
    }
    for id in 1..=3 {
        let mut book = AddressBook::new(NodeId(id), (1..=3).map(|n| (NodeId(n), cluster.address(n).into())));
        book.follow(core.map());
        let node = cluster.node(id);
        node.net.follow(&mut node.io, &book);
        node.net.flush(&mut node.io);
        let deadline = node.net.deadline();
        cluster.world.sleep_until(id, deadline);
    }
}

/// Returns the result of node 1's search for `node` at `address`.
fn found(cluster: &mut Cluster, node: u64, address: SocketAddr) -> Result<Option<Incarnation>, String> {
    let first = cluster.node(1);
    first.sought.clear();
    first.net.seek(&mut first.io, NodeId(node), address.into());
    cluster.until(2 * SECOND, |c| !c.nodes[&1].sought.is_empty());
    let (about, found) = cluster.node(1).sought.remove(0);
    assert_eq!(about, node);
    found.map_err(|not_found| not_found.why)
}

#[test]
fn a_node_that_waits_is_found_admitted_and_replaced() {
    let mut cluster = cluster_with_waiting_node();
    let (at_4, at_2) = (cluster.address(4), cluster.address(2));
    assert_eq!(found(&mut cluster, 4, at_4), Ok(Some(DIRECTORY)));
    assert_eq!(found(&mut cluster, 2, at_2), Ok(None), "a member does not say its directory");
    assert!(found(&mut cluster, 5, at_4).unwrap_err().contains("node 4 answers there"));
    let nobody = cluster.world.address(2, 9);
    assert!(found(&mut cluster, 4, nobody).unwrap_err().contains("nobody answers there"));
    assert!(
        (1..=3).all(|n| cluster.nodes[&n].ups == 2 && cluster.nodes[&n].downs == 0),
        "nobody else notices"
    );
    cluster.run(2 * SECOND);
    assert!(cluster.nodes[&4].up.is_empty(), "nobody has admitted it");

    admit(&mut cluster, &[DIRECTORY]);
    cluster.until(5 * SECOND, |c| !c.nodes[&4].hellos.is_empty());
    cluster.bootstrap(4, &bootstrapped(&[1, 2, 3]));
    cluster.until(5 * SECOND, |c| c.nodes.values().all(|n| n.up.len() == 3));

    // The joined node may send as a replica that an entry has added, but not as an initial replica of the core.
    let added = Position::new(Index(1), Generation(1));
    let ends = ReplicaPair { from: added, ..ReplicaPair::default() };
    cluster.send(4, 1, PeerMessage { ends, ..heartbeat(7) });
    cluster.until(SECOND, |c| c.nodes[&1].rounds() == [7]);
    let downs = cluster.nodes[&1].downs;
    cluster.send(4, 1, PeerMessage { partition: tidelog_types::PartitionId::CORE, ..heartbeat(8) });
    cluster.until(SECOND, |c| c.nodes[&1].downs > downs);
    assert_eq!(cluster.nodes[&1].rounds(), [7]);
    cluster.until(10 * SECOND, |c| c.nodes.values().all(|n| n.up.len() == 3));

    admit(&mut cluster, &[DIRECTORY, Incarnation(204)]);
    cluster.until(SECOND, |c| c.nodes[&4].up.is_empty());
    cluster.run(5 * SECOND);
    assert!(cluster.nodes[&4].up.is_empty() && (1..=3).all(|n| cluster.nodes[&n].up.len() == 2));
}

/// Such a node would wait for ever for the bootstrap of a new cluster.
#[test]
fn a_node_that_was_started_without_join_is_not_waited_for() {
    let mut cluster = Cluster::of_three(1);
    cluster.start(unbootstrapped(4));
    let at_4 = cluster.address(4);
    let why = found(&mut cluster, 4, at_4).unwrap_err();
    assert!(why.contains("node 4 was started without --join") && why.contains("serve --join"), "{why}");
}

/// A stranger claims that it was admitted, or probes for a node's identity.
#[test]
fn strangers_are_no_newcomers() {
    let mut cluster = cluster_with_waiting_node();
    admit(&mut cluster, &[Incarnation(304), Incarnation(305)]);
    let joined = Hello { joined: true, process: 5, ..hello(4) };
    let mut other_cluster = joined.clone();
    other_cluster.bootstrapped.as_mut().unwrap().cluster = ClusterId(78);
    let replaced = Hello { incarnation: Incarnation(304), ..joined.clone() };
    let asks = hello(4).introduction();
    let cases = [
        (other_cluster, Some(RefusalCode::Identity)),
        (Hello { bootstrapped: None, ..joined }, Some(RefusalCode::NotAdmitted)),
        (replaced, Some(RefusalCode::Replaced)),
        (asks, None),
    ];
    cluster.stranger(STRANGER, cases.len() as u64);
    for (n, (hello, code)) in (1..).zip(cases) {
        let introduces = hello.process == 0;
        let hello = PeerHello { hello, attempt: 1, admitted: true, introduces, ..PeerHello::default() };
        cluster.stranger_mut(STRANGER).say(n, &encoded(&hello));
        assert!(cluster.run_until(2 * SECOND, |c| c.ended(STRANGER, n)), "connection {n}");
        let mut refusal = None;
        for (header, meta) in frames(&cluster, n) {
            if header.kind == FrameKind::Refused {
                refusal = Refusal::decode(&header, meta).unwrap().code;
            } else {
                let hello = PeerHello::decode(&header, meta).unwrap().hello;
                assert_eq!((hello.incarnation, hello.process, hello.bootstrapped), (Incarnation(0), 0, None));
            }
        }
        assert_eq!(refusal, code, "connection {n}");
    }
    assert!((1..=3).all(|n| cluster.nodes[&n].up.len() == 2 && cluster.nodes[&n].downs == 0));
}

/// A client can make a leader search for nodes at any address, and any number of times.
#[test]
fn searches_are_bounded() {
    let mut cluster = cluster_with_waiting_node();
    let address = cluster.address(4);
    let first = cluster.node(1);
    for node in 10..40 {
        first.net.seek(&mut first.io, NodeId(node), address.into());
    }
    cluster.until(5 * SECOND, |c| c.nodes[&1].sought.len() == 30);
    let said = |part: &str| {
        let sought = cluster.nodes[&1].sought.iter();
        sought.filter(|(_, found)| found.as_ref().is_err_and(|e| e.why.contains(part))).count()
    };
    assert_eq!((said("too many"), said("node 4 answers there")), (14, 16));
}

/// A node that was suspended reconnects before its old connection is known to be dead. Regression: if no configuration
/// named the node yet, its state was dropped with the old connection, and the answer named no process: "node id,
/// incarnation or process out of bounds".
#[test]
fn a_node_that_is_known_by_its_connection_alone_may_replace_it() {
    let mut cluster = Cluster::of_three(1);
    cluster.stranger(STRANGER, 2);
    let hello = Hello { joined: true, process: 5, ..hello(4) };
    let mut processes = Vec::new();
    for n in 1..=2 {
        let hello = hello.clone();
        let hello = PeerHello { hello, attempt: n, admitted: true, ..PeerHello::default() };
        cluster.stranger_mut(STRANGER).say(n, &encoded(&hello));
        cluster.run(SECOND / 5);
        processes.extend(told(&cluster, n).iter().map(|hello| hello.hello.process));
    }
    assert!(!cluster.ended(STRANGER, 2), "the new connection stays");
    assert!(processes.len() == 2 && processes[0] == processes[1], "{processes:?}");
}

/// A search reveals only the node's introduction to the listener, even if the node sends new hellos to its peers
/// meanwhile.
#[test]
fn a_search_tells_a_stranger_nothing() {
    let mut cluster = cluster_with_waiting_node();
    cluster.stranger(STRANGER, 0);
    let address = cluster.world.address(STRANGER, PORT);
    let n = cluster.stranger_mut(STRANGER).listen(address);
    cluster.run(SECOND / 10);
    let first = cluster.node(1);
    first.net.seek(&mut first.io, NodeId(5), address.into());
    cluster.run(SECOND / 10);
    admit(&mut cluster, &[DIRECTORY]);
    cluster.run(SECOND / 10);
    let told = told(&cluster, n);
    assert!(told.len() == 1 && told[0].introduces && told[0].hello.bootstrapped.is_none(), "{told:?}");
}

/// Regression: a node that had just joined was refused as an older state of itself, because its hello from before it
/// opened its WAL arrived after a newer one.
#[test]
fn a_refusal_of_an_earlier_hello_bars_nobody() {
    let mut cluster = Cluster::new(1);
    let stranger = Stranger::on(&cluster.world, 1);
    cluster.strangers.insert(1, stranger);
    let refuse = |cluster: &mut Cluster, id, n| {
        let mut bytes = Vec::new();
        tidelog_net::internal::wire::put_refusal(&mut bytes, RefusalCode::Older, 0, "older");
        cluster.stranger_mut(id).say(n, &bytes);
        cluster.until(SECOND, |c| c.ended(id, n));
    };
    let (address, other) = (cluster.address(1), cluster.address(3));
    let first = cluster.stranger_mut(1).listen(address);
    cluster.start(hello(2));
    cluster.until(SECOND, |c| c.strangers[&1].conns.get(&first).is_some_and(|c| !c.1.is_empty()));
    cluster.node(2).own.openings =
        vec![tidelog::internal::openings::WalOpening { epoch: 1, name: 7, taken: 0 }];
    cluster.bootstrap(2, &bootstrapped(&[1, 2, 3]));
    refuse(&mut cluster, 1, first);
    assert_eq!(cluster.nodes[&2].verdicts, []);

    // The same refusal of the current hello does count.
    cluster.strangers.insert(3, Stranger::on(&cluster.world, 3));
    let n = cluster.stranger_mut(3).listen(other);
    cluster.until(10 * SECOND, |c| c.strangers[&3].conns.contains_key(&n));
    refuse(&mut cluster, 3, n);
    assert_eq!(cluster.nodes[&2].verdicts, [tidelog::internal::transport::ExpulsionReason::Older]);
}
