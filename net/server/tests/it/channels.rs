//! Tests of the channels between nodes: identity checks, connection replacement, failure detection and limits.
//!
//! A hello carries the sender's incarnation, a nonce that identifies its process, and the nonces of its recent WAL
//! epochs, so peers can detect a directory that was rolled back to an older copy. A channel sends from two lanes: one
//! for urgent messages, and one for bulk data.
//!
//! The argument of `Cluster::new` and `Cluster::connected` is the simulation's seed. In `send(from, to, message)`,
//! `heartbeat(round)` and `append(round, bytes)`, the round only labels the message.

use crate::common::*;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::time::Duration;
use tidelog::internal::bootstrap::Hello;
use tidelog::internal::transport::{PeerBody, PeerTransport};
use tidelog::internal::wal_epochs::WalEpoch;
use tidelog_consensus::{ImmediateMessage, Message};
use tidelog_net::internal::wire;
use tidelog_sim::{NetFaults, Rate};
use tidelog_types::{Incarnation, NodeId, PartitionId, ShardId};

#[test]
fn simultaneous_dials_leave_one_connection_per_pair() {
    for seed in 0..20 {
        let mut cluster = Cluster::connected(seed);
        cluster.run(3 * SECOND);
        assert!(cluster.all_up(), "seed {seed}: all channels must stay up");
        for node in cluster.nodes.values() {
            assert_eq!(node.net.connections(), 2, "seed {seed}");
            assert_eq!(node.up_count - node.down_count, 2);
        }
    }
}

#[test]
fn messages_arrive_intact_and_in_order_per_lane() {
    let mut cluster = Cluster::connected(3);
    for round in 0..100 {
        assert!(cluster.send(1, 2, append(round, 64 * (1 + round as usize * 37))));
        assert!(cluster.send(1, 2, heartbeat(1000 + round)));
        assert!(cluster.send(2, 1, heartbeat(round)));
    }
    cluster.until(5 * SECOND, |c| c.nodes[&2].received.len() == 200 && c.nodes[&1].received.len() == 100);
    let appends: Vec<_> =
        cluster.nodes[&2].received.iter().filter(|(_, m)| !m.records.is_empty()).map(|(_, m)| m).collect();
    assert_eq!(appends.len(), 100);
    for (round, message) in appends.iter().enumerate() {
        assert_eq!(message.records.len(), 1, "the records must arrive in one buffer");
        assert_eq!(message.records[0], append(round as u64, 64 * (1 + round * 37)).records[0]);
        assert!(crate::common::is_aligned_if_large(&message.records[0]));
    }
    assert_eq!(cluster.nodes[&1].rounds(), (0..100).collect::<Vec<_>>());
}

#[test]
fn nodes_exchange_only_hellos_until_both_are_bootstrapped() {
    let mut cluster = Cluster::new(5).with_nodes(unbootstrapped_hello);
    let hello_senders = |node: &Node| BTreeSet::from_iter(node.hellos.iter().map(|hello| hello.node));
    cluster.until(2 * SECOND, |c| c.nodes.values().all(|node| hello_senders(node).len() == 2));
    cluster.run(3 * SECOND);
    assert!(cluster.nodes.values().all(|n| n.up_count == 0));
    assert!(!cluster.send(1, 2, heartbeat(1)), "no messages flow before bootstrap");
    let record = bootstrap_record(&[1, 2, 3]);
    cluster.bootstrap(1, &record);
    cluster.run(SECOND);
    assert!(cluster.nodes.values().all(|n| n.up_count == 0));
    let saw_bootstrapped_hello =
        |c: &Cluster, n: u64| c.nodes[&n].hellos.iter().any(|h| h.bootstrapped.is_some());
    assert!(saw_bootstrapped_hello(&cluster, 2) && saw_bootstrapped_hello(&cluster, 3));
    cluster.bootstrap(2, &record);
    cluster.until(SECOND, |c| c.nodes[&1].connected_peers == [2] && c.nodes[&2].connected_peers == [1]);
    assert!(cluster.send(1, 2, heartbeat(1)) && cluster.send(2, 1, heartbeat(2)));
    assert!(!cluster.send(1, 3, heartbeat(1)));
    cluster.bootstrap(3, &record);
    cluster.until(SECOND, Cluster::all_up);
    cluster.until(SECOND, |c| c.nodes[&1].rounds() == [2] && c.nodes[&2].rounds() == [1]);
    assert!(cluster.nodes.values().all(|n| n.down_count == 0), "no connection was closed");
}

/// Regression: a paused node read a peer's pre-restart hello after its newer hello, and advised the operator to wipe
/// that peer.
#[test]
fn delayed_hello_is_not_reported_as_rollback() {
    use crate::common::raw_endpoint::{RAW_ENDPOINT, encode_hello_to, rejection};
    let hello_with_epochs = |nonces: &[u64]| Hello {
        epoch_history: (1..)
            .zip(nonces)
            .map(|(epoch, &nonce)| WalEpoch { epoch, nonce, recovered_batch: 0 })
            .collect(),
        ..hello(2)
    };
    let mut cluster =
        Cluster::new(1).with_nodes(|node| if node == 2 { hello_with_epochs(&[7, 8]) } else { hello(node) });
    cluster.until(2 * SECOND, Cluster::all_up);
    cluster.add_raw_endpoint(RAW_ENDPOINT, 2);
    // Node 1 knows node 2's epochs with the nonces 7 and 8. A hello with only the first epoch may simply be old. A
    // hello with another nonce for the second epoch proves that the history has forked. Both are rejected, but only the
    // fork is reported to the operator.
    for (conn_number, nonces, is_fork) in [(1, &[7][..], false), (2, &[7, 9], true)] {
        cluster
            .raw_endpoint_mut(RAW_ENDPOINT)
            .send(conn_number, &encode_hello_to(0, Hello { process_nonce: 5, ..hello_with_epochs(nonces) }));
        cluster.until(SECOND, |c| c.is_closed(RAW_ENDPOINT, conn_number));
        let response = rejection(&cluster, conn_number).unwrap();
        assert_eq!(
            response.code,
            Some(wire::RejectionCode::RolledBack),
            "the sender must be told of the rollback, so that it excludes itself if this is its current hello"
        );
        assert_eq!(response.reason.contains("node replace"), is_fork, "{}", response.reason);
        assert_eq!(cluster.nodes[&1].rejections.len(), usize::from(is_fork));
    }
    assert!(cluster.all_up());
}

/// Regression: a hello received before bootstrap was checked again afterwards, but its WAL epochs were not recorded. A
/// rolled-back copy of that peer's data directory was then accepted.
#[test]
fn wal_epochs_received_before_bootstrap_are_recorded() {
    for seed in 0..10 {
        let mut cluster = Cluster::new(seed).with_nodes(unbootstrapped_hello);
        cluster.run(SECOND);
        let wal_epochs = |nonce| vec![WalEpoch { epoch: 1, nonce, recovered_batch: 0 }];
        for node in 1..=3 {
            // A node opens its WAL as soon as it is bootstrapped.
            cluster.node(node).local_hello.epoch_history = wal_epochs(node);
            cluster.bootstrap(node, &bootstrap_record(&[1, 2, 3]));
            cluster.run(SECOND / 10);
        }
        cluster.until(SECOND, Cluster::all_up);
        for (node_id, node) in &cluster.nodes {
            for peer in (1..=3).filter(|peer| peer != node_id) {
                let directory = ((NodeId(peer), ShardId(0)), hello(peer).incarnation);
                assert!(node.persisted_epochs.validate(directory, &wal_epochs(peer)).is_ok());
                // Another nonce for the same epoch is rejected only if the node has recorded the real one.
                let fork_result = node.persisted_epochs.validate(directory, &wal_epochs(99));
                assert!(
                    fork_result.is_err(),
                    "seed {seed}: node {node_id} must know the WAL epoch of node {peer}"
                );
            }
        }
    }
}

#[test]
fn node_with_wrong_identity_is_rejected_without_affecting_others() {
    // Each case makes one field of node 3's hello disagree with what the other nodes expect.
    let mutations: [fn(&mut tidelog::internal::bootstrap::Hello); 5] = [
        |h| h.cluster_name = "other".into(),
        |h| h.incarnation = Incarnation(999),
        |h| h.key_hash = 9,
        |h| h.bootstrapped.as_mut().unwrap().cluster = tidelog_types::ClusterId(78),
        |h| h.shard = 1,
    ];
    for (i, mutate) in mutations.into_iter().enumerate() {
        let mut hellos = [1, 2, 3].map(hello);
        mutate(&mut hellos[2]);
        let mut cluster = Cluster::new(i as u64).with_nodes(|node| hellos[node as usize - 1].clone());
        assert!(
            cluster.run_until(2 * SECOND, |c| c.nodes[&1].connected_peers == [2]
                && c.nodes[&2].connected_peers == [1]),
            "case {i}"
        );
        cluster.run(10 * SECOND);
        // Nodes 1 and 2 only ever got a channel to each other.
        assert_eq!([1, 2, 3].map(|node| cluster.nodes[&node].up_count), [1, 1, 0], "case {i}");
        assert!(
            cluster.nodes.values().all(|n| n.net.connections() <= 4),
            "case {i}: connections do not accumulate"
        );
    }
}

#[test]
fn impostor_with_same_node_id_gets_no_channel() {
    let mut cluster = Cluster::connected(8);
    // A fourth process claims to be node 2, with a different data directory.
    let impostor = Hello { incarnation: Incarnation(55), ..hello(2) };
    let machine = 4;
    let peers = [1, 2, 3];
    let run_ms = 2000;
    let (_, events) = Impostor::start(&cluster, machine, &peers, impostor).run(&mut cluster, run_ms);
    assert!(events.is_empty(), "{events:?}");
    assert!(cluster.all_up());
    // A channel may have been replaced once at the start, when both nodes dialled, but the impostor closed none.
    assert!(cluster.nodes.values().all(|n| n.down_count == n.up_count - 2 && n.down_count <= 2));
}

/// Regression: two processes on the same data directory, or on copies of it, took the channel from each other
/// alternately, and both were accepted as the node.
#[test]
fn duplicate_process_is_rejected_while_first_is_alive() {
    let mut cluster = Cluster::connected(9);
    let machine = 4;
    let peers = [1, 2, 3];
    let mut second_process =
        Impostor::start(&cluster, machine, &peers, Hello { process_nonce: 4242, ..hello(2) });
    let up_count_before = cluster.nodes[&1].up_count;
    let (rejections, events) = second_process.run(&mut cluster, 3000);
    assert!(events.is_empty() && cluster.all_up(), "the second process never gets a channel");
    for peer in [1, 3] {
        let (_, reason) = rejections
            .iter()
            .find(|(node, _)| *node == peer)
            .expect("each peer sends the reason for its rejection");
        for part in ["already connected to another process of node 2", "stop one of them"] {
            assert!(reason.contains(part), "{reason:?}");
        }
    }
    assert_eq!(cluster.nodes[&1].up_count, up_count_before, "the first process's channel does not flap");
    // Once the first process exits, the second is accepted.
    cluster.kill(2);
    let (_, events) = second_process.run(&mut cluster, 5000);
    assert!(
        !events.is_empty()
            && cluster.nodes[&1].connected_peers.contains(&2)
            && cluster.nodes[&3].connected_peers.contains(&2)
    );
}

/// A host that has lost power cannot close its connections. Its next process is accepted soon after the old channel has
/// been silent for an election timeout.
#[test]
fn node_reconnects_soon_after_power_loss() {
    for seed in 0..10 {
        let mut cluster = Cluster::connected(seed);
        cluster.nodes.cut_power(2);
        cluster.start(hello(2));
        assert!(cluster.run_until(3 * SECOND, Cluster::all_up), "seed {seed}");
    }
}

#[test]
fn restarted_process_replaces_old_channel() {
    for seed in 0..10 {
        let mut cluster = Cluster::connected(seed);
        cluster.kill(2);
        assert!(
            cluster.run_until(2 * SECOND, |c| c.nodes.values().all(|n| !n.connected_peers.contains(&2))),
            "seed {seed}"
        );
        cluster.start(hello(2));
        assert!(cluster.run_until(5 * SECOND, Cluster::all_up), "seed {seed}");
        cluster.run(2 * SECOND);
        assert!(cluster.all_up() && cluster.nodes.values().all(|n| n.net.connections() == 2), "seed {seed}");
    }
}

/// A process exit is detected immediately, because its host refuses connections. A broken connection alone proves
/// nothing, and neither does silence.
#[test]
fn only_refused_connection_proves_process_exit() {
    for seed in 0..10 {
        let mut cluster = Cluster::connected(seed);
        // In a network partition, the host does not respond at all.
        cluster.world.partition(1, 3);
        cluster.until(5 * SECOND, |c| !c.nodes[&1].connected_peers.contains(&3));
        cluster.run(2 * SECOND);
        cluster.world.heal_all();
        cluster.until(10 * SECOND, Cluster::all_up);
        assert!(
            cluster.nodes.values().all(|node| node.exited_peers.is_empty()),
            "seed {seed}: no process has exited"
        );
        cluster.kill(3);
        let exit_reported = |c: &Cluster| [1, 2].iter().all(|node| c.nodes[node].exited_peers == [3]);
        assert!(
            cluster.run_until(20 * MS, exit_reported),
            "seed {seed}: the exit must be reported long before the channel would time out"
        );
        // The exit of the restarted process is reported as well.
        cluster.start(hello(3));
        cluster.until(10 * SECOND, Cluster::all_up);
        assert!(exit_reported(&cluster), "seed {seed}: each exit is reported once");
        cluster.kill(3);
        cluster.until(SECOND, |c| c.nodes[&1].exited_peers == [3, 3]);
    }
}

#[test]
fn unreachable_peer_times_out_and_reconnects_after_partition_heals() {
    for seed in 0..10 {
        let mut cluster = Cluster::connected(seed);
        cluster.run(2 * SECOND);
        if seed % 2 == 0 {
            cluster.world.partition(1, 3);
        } else {
            cluster.world.partition_one_way(1, 3);
        }
        let partitioned_at = cluster.world.now();
        assert!(cluster.run_until(3 * SECOND, |c| !c.nodes[&3].connected_peers.contains(&1)), "seed {seed}");
        let elapsed = cluster.world.now() - partitioned_at;
        // The channel times out after 500 ms of silence.
        assert!(
            (400 * MS..700 * MS).contains(&elapsed),
            "seed {seed}: the channel went down after {elapsed} ns"
        );
        assert!(
            cluster.nodes[&2].connected_peers.len() == 2 && cluster.nodes[&3].connected_peers.contains(&2)
        );
        cluster.run(5 * SECOND);
        cluster.world.heal_all();
        assert!(cluster.run_until(8 * SECOND, Cluster::all_up), "seed {seed}");
        cluster.run(3 * SECOND);
        assert!(cluster.all_up(), "seed {seed}");
    }
}

#[test]
fn suspended_node_does_not_time_out_its_peers() {
    let mut cluster = Cluster::connected(4);
    cluster.run(2 * SECOND);
    let downs_before: Vec<usize> = cluster.nodes.values().map(|n| n.down_count).collect();
    // Pause all nodes for much longer than the channel timeout. A node's own pause must not count as its peers'
    // silence.
    for node in 1..=3 {
        cluster.world.pause(node, Duration::from_secs(7));
    }
    cluster.run(12 * SECOND);
    let downs_after: Vec<usize> = cluster.nodes.values().map(|n| n.down_count).collect();
    assert_eq!(downs_before, downs_after);
    assert!(cluster.all_up());
}

#[test]
fn stuck_peer_uses_bounded_memory_and_heartbeats_overtake_bulk() {
    let mut cluster = Cluster::new(6);
    // The channel must survive the pause of node 2.
    cluster.channel_timeout = Duration::from_secs(3600);
    let mut cluster = cluster.with_nodes(hello);
    cluster.until(2 * SECOND, Cluster::all_up);
    cluster.world.pause(2, Duration::from_secs(20));
    let mut accepted_count = 0u64;
    let mut accepted_bytes = 0;
    let budget = cluster.limits.peer_bytes_max;
    // A quarter of the budget is reserved for small appends.
    let unreserved = budget / 4 * 3;
    for round in 0..10_000u64 {
        if cluster.send(1, 2, append(round, 256 << 10)) {
            accepted_count += 1;
            accepted_bytes += 256 << 10;
        }
        if round % 100 == 0 {
            cluster.run(10 * MS);
        }
    }
    assert!(
        accepted_bytes <= budget + (2 << 20),
        "{accepted_bytes} bytes were accepted, which exceeds the budget plus the socket buffers"
    );
    assert!(cluster.node(1).net.send_capacity(NodeId(2), PartitionId(0)) < 256 << 10);
    assert!(
        cluster.node(1).net.send_capacity(NodeId(3), PartitionId(0)) == unreserved,
        "the other peer is not affected"
    );
    const HEARTBEAT_ROUND: u64 = 77_777;
    assert!(cluster.send(1, 2, heartbeat(HEARTBEAT_ROUND)), "the urgent lane has its own capacity");
    cluster.until(60 * SECOND, |c| c.nodes[&2].received.len() as u64 == accepted_count + 1);
    let rounds = cluster.nodes[&2].rounds();
    let heartbeat_position = rounds.iter().position(|r| *r == HEARTBEAT_ROUND).unwrap();
    assert!(
        heartbeat_position <= 4,
        "the heartbeat waits only for one bounded send and the socket buffers: {heartbeat_position}"
    );
    let bulk_rounds: Vec<u64> = rounds.into_iter().filter(|r| *r != HEARTBEAT_ROUND).collect();
    assert!(bulk_rounds.is_sorted(), "bulk messages arrive in order");
    cluster.tick(1); // let node 1 process the completion of its last send
    assert_eq!(
        cluster.node(1).net.send_capacity(NodeId(2), PartitionId(0)),
        unreserved,
        "the whole budget is released"
    );
}

#[test]
fn largest_append_is_delivered() {
    let mut cluster = Cluster::connected(9);
    let mut message = append(1, 0);
    message.records = (0..48).map(|i| Bytes::from(vec![i as u8; 64 << 10])).collect();
    let expected = message.records.concat();
    assert_eq!(expected.len(), tidelog_types::limits::APPEND_BYTES_MAX);
    assert!(cluster.send(1, 2, message));
    cluster.until(5 * SECOND, |c| c.nodes[&2].received.len() == 1);
    let received = &cluster.nodes[&2].received[0].1;
    assert!(matches!(received.message, PeerBody::Raft(Message::Immediate(ImmediateMessage::Append(_)))));
    assert_eq!(received.records.len(), 1);
    assert!(received.records[0] == expected);
}

#[test]
fn channels_recover_after_network_faults() {
    for seed in 0..20 {
        let mut cluster = Cluster::of_three(seed);
        // Tell the simulator where frames end, so that it drops and duplicates whole frames.
        cluster.world.set_framing(&[1, 2, 3], wire::frame_length);
        cluster.world.set_net_faults(NetFaults {
            drop: Rate::per_million(20_000),
            duplicate: Rate::per_million(20_000),
            break_connection: Rate::per_million(2_000),
            ..NetFaults::NONE
        });
        for round in 0..400 {
            for (from, to) in [(1, 2), (2, 3), (3, 1), (2, 1)] {
                cluster.send(from, to, heartbeat(round));
                cluster.send(from, to, append(round, 5000));
            }
            cluster.run(10 * MS);
        }
        cluster.world.clear_faults();
        assert!(cluster.run_until(8 * SECOND, Cluster::all_up), "seed {seed}");
        cluster.run(2 * SECOND);
        assert!(cluster.all_up(), "seed {seed}");
        for node in cluster.nodes.values() {
            assert_eq!(node.net.connections(), 2, "seed {seed}");
        }
    }
}

#[test]
fn lost_hello_is_resent() {
    let cluster = Cluster::new(12);
    cluster.world.set_framing(&[1, 2, 3], wire::frame_length);
    let mut cluster = cluster.with_nodes(unbootstrapped_hello);
    cluster.run(2 * SECOND);
    let connections_before: Vec<usize> = cluster.nodes.values().map(|n| n.net.connections()).collect();
    let record = bootstrap_record(&[1, 2, 3]);
    // Drop all frames just while each node announces that it is bootstrapped. The channels must come up all the same,
    // without additional connections.
    for node in 1..=3 {
        cluster.world.set_net_faults(NetFaults { drop: Rate::ALWAYS, ..NetFaults::NONE });
        cluster.bootstrap(node, &record);
        cluster.run(100 * MS);
        cluster.world.set_net_faults(NetFaults::NONE);
        cluster.run(2 * SECOND);
    }
    assert!(cluster.all_up());
    let connections_after: Vec<usize> = cluster.nodes.values().map(|n| n.net.connections()).collect();
    assert_eq!((connections_before, connections_after), (vec![2; 3], vec![2; 3]));
}
