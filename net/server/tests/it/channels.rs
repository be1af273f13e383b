//! Channels between nodes: identities, replacement, liveness, bounds.

use crate::common::*;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::time::Duration;
use tidelog::internal::bootstrap::Hello;
use tidelog::internal::openings::WalOpening;
use tidelog::internal::transport::{PeerBody, Transport};
use tidelog_consensus::{FreeMessage, Message};
use tidelog_net::internal::wire;
use tidelog_sim::{NetFaults, Rate};
use tidelog_types::{Incarnation, NodeId, PartitionId, ShardId};

#[test]
fn both_dial_and_one_connection_a_pair_stays() {
    for seed in 0..20 {
        let mut cluster = Cluster::connected(seed);
        cluster.run(3 * SECOND);
        assert!(cluster.all_up(), "seed {seed}: it stays up");
        for node in cluster.nodes.values() {
            assert_eq!(node.net.connections(), 2, "seed {seed}");
            assert_eq!(node.ups - node.downs, 2);
        }
    }
}

#[test]
fn messages_arrive_whole_and_in_their_lane_s_order() {
    let mut cluster = Cluster::connected(3);
    for round in 0..100 {
        assert!(cluster.send(1, 2, append(round, 64 * (1 + round as usize * 37))));
        assert!(cluster.send(1, 2, heartbeat(1000 + round)));
        assert!(cluster.send(2, 1, heartbeat(round)));
    }
    cluster.until(5 * SECOND, |c| c.nodes[&2].heard.len() == 200 && c.nodes[&1].heard.len() == 100);
    let appends: Vec<_> =
        cluster.nodes[&2].heard.iter().filter(|(_, m)| !m.records.is_empty()).map(|(_, m)| m).collect();
    assert_eq!(appends.len(), 100);
    for (round, message) in appends.iter().enumerate() {
        assert_eq!(message.records.len(), 1, "received in one piece");
        assert_eq!(message.records[0], append(round as u64, 64 * (1 + round * 37)).records[0]);
        assert!(crate::common::is_aligned_if_large(&message.records[0]));
    }
    assert_eq!(cluster.nodes[&1].rounds(), (0..100).collect::<Vec<_>>());
}

#[test]
fn unformed_nodes_say_hello_and_nothing_else_until_both_are_formed() {
    let mut cluster = Cluster::new(5).with_nodes(unbootstrapped);
    let greeters = |node: &Node| BTreeSet::from_iter(node.hellos.iter().map(|hello| hello.node));
    cluster.until(2 * SECOND, |c| c.nodes.values().all(|node| greeters(node).len() == 2));
    cluster.run(3 * SECOND);
    assert!(cluster.nodes.values().all(|n| n.ups == 0));
    assert!(!cluster.send(1, 2, heartbeat(1)), "nothing flows");
    let bootstrapped = bootstrapped(&[1, 2, 3]);
    cluster.bootstrap(1, &bootstrapped);
    cluster.run(SECOND);
    assert!(cluster.nodes.values().all(|n| n.ups == 0));
    let told = |c: &Cluster, n: u64| c.nodes[&n].hellos.iter().any(|h| h.bootstrapped.is_some());
    assert!(told(&cluster, 2) && told(&cluster, 3));
    cluster.bootstrap(2, &bootstrapped);
    cluster.until(SECOND, |c| c.nodes[&1].up == [2] && c.nodes[&2].up == [1]);
    assert!(cluster.send(1, 2, heartbeat(1)) && cluster.send(2, 1, heartbeat(2)));
    assert!(!cluster.send(1, 3, heartbeat(1)));
    cluster.bootstrap(3, &bootstrapped);
    cluster.until(SECOND, Cluster::all_up);
    cluster.until(SECOND, |c| c.nodes[&1].rounds() == [2] && c.nodes[&2].rounds() == [1]);
    assert!(cluster.nodes.values().all(|n| n.downs == 0), "the connections stayed");
}

/// Regression: a paused node read a peer's hello from before a restart after the new one, and advised to empty that peer.
#[test]
fn a_delayed_hello_accuses_nobody() {
    use crate::common::strangers::{STRANGER, refusal, said_to};
    let opened = |names: &[u64]| Hello {
        openings: (1..).zip(names).map(|(epoch, &name)| WalOpening { epoch, name, taken: 0 }).collect(),
        ..hello(2)
    };
    let mut cluster =
        Cluster::new(1).with_nodes(|node| if node == 2 { opened(&[7, 8]) } else { hello(node) });
    cluster.until(2 * SECOND, Cluster::all_up);
    cluster.stranger(STRANGER, 2);
    for (n, names, is_fork) in [(1, &[7][..], false), (2, &[7, 9], true)] {
        cluster.stranger_mut(STRANGER).say(n, &said_to(0, Hello { process: 5, ..opened(names) }));
        cluster.until(SECOND, |c| c.ended(STRANGER, n));
        let refusal = refusal(&cluster, n).unwrap();
        assert_eq!(refusal.code, Some(wire::RefusalCode::Older), "a sender that still runs excludes itself");
        assert_eq!(refusal.reason.contains("member replace"), is_fork, "{}", refusal.reason);
        assert_eq!(cluster.nodes[&1].refusals.len(), usize::from(is_fork));
    }
    assert!(cluster.all_up());
}

/// Regression: a hello received before bootstrap was checked again afterwards, but its WAL openings were not
/// remembered. An older state of that peer's directory was then accepted.
#[test]
fn openings_told_before_formation_are_remembered() {
    for seed in 0..10 {
        let mut cluster = Cluster::new(seed).with_nodes(unbootstrapped);
        cluster.run(SECOND);
        let opening = |name| vec![WalOpening { epoch: 1, name, taken: 0 }];
        for node in 1..=3 {
            // A node opens its WAL as soon as it is bootstrapped.
            cluster.node(node).own.openings = opening(node);
            cluster.bootstrap(node, &bootstrapped(&[1, 2, 3]));
            cluster.run(SECOND / 10);
        }
        cluster.until(SECOND, Cluster::all_up);
        for (own, node) in &cluster.nodes {
            for peer in (1..=3).filter(|peer| peer != own) {
                let directory = ((NodeId(peer), ShardId(0)), hello(peer).incarnation);
                assert!(node.remembered.judge(directory, &opening(peer)).is_ok());
                let other = node.remembered.judge(directory, &opening(99));
                assert!(other.is_err(), "seed {seed}: node {own} knows the opening of node {peer}");
            }
        }
    }
}

#[test]
fn a_node_with_a_wrong_identity_is_refused_and_the_others_do_not_mind() {
    let wrong: [fn(&mut tidelog::internal::bootstrap::Hello); 5] = [
        |h| h.cluster_name = "other".into(),
        |h| h.incarnation = Incarnation(999),
        |h| h.key_hash = 9,
        |h| h.bootstrapped.as_mut().unwrap().cluster = tidelog_types::ClusterId(78),
        |h| h.shard = 1,
    ];
    for (i, spoil) in wrong.into_iter().enumerate() {
        let mut hellos = [1, 2, 3].map(hello);
        spoil(&mut hellos[2]);
        let mut cluster = Cluster::new(i as u64).with_nodes(|node| hellos[node as usize - 1].clone());
        assert!(
            cluster.run_until(2 * SECOND, |c| c.nodes[&1].up == [2] && c.nodes[&2].up == [1]),
            "case {i}"
        );
        cluster.run(10 * SECOND);
        assert_eq!([1, 2, 3].map(|node| cluster.nodes[&node].ups), [1, 1, 0], "case {i}");
        assert!(cluster.nodes.values().all(|n| n.net.connections() <= 4), "case {i}: nothing piles up");
    }
}

#[test]
fn two_nodes_under_one_id_are_told_apart() {
    let mut cluster = Cluster::connected(8);
    // A fourth process claims to be node 2, with another directory.
    let impostor = Hello { incarnation: Incarnation(55), ..hello(2) };
    let (_, heard) = Double::start(&cluster, 4, &[1, 2, 3], impostor).run(&mut cluster, 2000);
    assert!(heard.is_empty(), "{heard:?}");
    assert!(cluster.all_up());
    assert!(cluster.nodes.values().all(|n| n.downs == n.ups - 2 && n.downs <= 2));
}

/// Two processes on one directory, or on copies of it, used to take the channel from each other in turn, and
/// both counted.
#[test]
fn a_second_process_on_one_directory_is_not_heard_while_the_first_one_is_alive() {
    let mut cluster = Cluster::connected(9);
    let mut second = Double::start(&cluster, 4, &[1, 2, 3], Hello { process: 4242, ..hello(2) });
    let ups = cluster.nodes[&1].ups;
    let (reasons, heard) = second.run(&mut cluster, 3000);
    assert!(heard.is_empty() && cluster.all_up(), "the second one never has a channel");
    for peer in [1, 3] {
        let told = reasons.iter().find(|(node, _)| *node == peer).expect("each peer says why it refuses");
        for part in ["a working connection to another process of node 2", "stop one of them"] {
            assert!(told.1.contains(part), "{told:?}");
        }
    }
    assert_eq!(cluster.nodes[&1].ups, ups, "the first one's does not flap");
    // The first process ends, so the second one is accepted.
    cluster.kill(2);
    let (_, heard) = second.run(&mut cluster, 5000);
    assert!(!heard.is_empty() && cluster.nodes[&1].up.contains(&2) && cluster.nodes[&3].up.contains(&2));
}

/// A machine that lost power cannot close its connections. Its next process is accepted soon after the old channel has
/// been silent for an election time-out.
#[test]
fn a_machine_that_lost_power_is_let_in_again_soon() {
    for seed in 0..10 {
        let mut cluster = Cluster::connected(seed);
        cluster.world.crash(2);
        cluster.nodes.remove(&2);
        cluster.start(hello(2));
        assert!(cluster.run_until(3 * SECOND, Cluster::all_up), "seed {seed}");
    }
}

#[test]
fn a_restarted_process_replaces_the_channel_of_the_old_one() {
    for seed in 0..10 {
        let mut cluster = Cluster::connected(seed);
        cluster.kill(2);
        assert!(
            cluster.run_until(2 * SECOND, |c| c.nodes.values().all(|n| !n.up.contains(&2))),
            "seed {seed}"
        );
        cluster.start(hello(2));
        assert!(cluster.run_until(5 * SECOND, Cluster::all_up), "seed {seed}");
        cluster.run(2 * SECOND);
        assert!(cluster.all_up() && cluster.nodes.values().all(|n| n.net.connections() == 2), "seed {seed}");
    }
}

/// The end of a process is seen at once. A broken connection alone proves nothing, and neither does silence.
#[test]
fn only_a_host_that_refuses_connections_shows_that_a_process_has_ended() {
    for seed in 0..10 {
        let mut cluster = Cluster::connected(seed);
        // A network partition: the host does not answer.
        cluster.world.partition(1, 3);
        cluster.until(5 * SECOND, |c| !c.nodes[&1].up.contains(&3));
        cluster.run(2 * SECOND);
        cluster.world.heal_all();
        cluster.until(10 * SECOND, Cluster::all_up);
        assert!(cluster.nodes.values().all(|node| node.ended.is_empty()), "seed {seed}: nobody has ended");
        cluster.kill(3);
        let told = |c: &Cluster| [1, 2].iter().all(|node| c.nodes[node].ended == [3]);
        assert!(cluster.run_until(20 * MS, told), "seed {seed}: long before a time-out");
        // The next process is a new one, and its end is reported as well.
        cluster.start(hello(3));
        cluster.until(10 * SECOND, Cluster::all_up);
        assert!(told(&cluster), "seed {seed}: each process ends once");
        cluster.kill(3);
        cluster.until(SECOND, |c| c.nodes[&1].ended == [3, 3]);
    }
}

#[test]
fn a_silent_peer_is_down_after_ten_intervals_and_up_again_after_healing() {
    for seed in 0..10 {
        let mut cluster = Cluster::connected(seed);
        cluster.run(2 * SECOND);
        if seed % 2 == 0 {
            cluster.world.partition(1, 3);
        } else {
            cluster.world.partition_one_way(1, 3);
        }
        let before = cluster.world.now();
        assert!(cluster.run_until(3 * SECOND, |c| !c.nodes[&3].up.contains(&1)), "seed {seed}");
        let took = cluster.world.now() - before;
        assert!((400 * MS..700 * MS).contains(&took), "seed {seed}: {took}");
        assert!(cluster.nodes[&2].up.len() == 2 && cluster.nodes[&3].up.contains(&2));
        cluster.run(5 * SECOND);
        cluster.world.heal_all();
        assert!(cluster.run_until(8 * SECOND, Cluster::all_up), "seed {seed}");
        cluster.run(3 * SECOND);
        assert!(cluster.all_up(), "seed {seed}");
    }
}

#[test]
fn a_node_that_slept_does_not_blame_its_peers() {
    let mut cluster = Cluster::connected(4);
    cluster.run(2 * SECOND);
    let before: Vec<usize> = cluster.nodes.values().map(|n| n.downs).collect();
    for node in 1..=3 {
        cluster.world.pause(node, Duration::from_secs(7));
    }
    cluster.run(12 * SECOND);
    let after: Vec<usize> = cluster.nodes.values().map(|n| n.downs).collect();
    assert_eq!(before, after);
    assert!(cluster.all_up());
}

#[test]
fn a_stalled_peer_costs_flat_memory_and_its_heartbeats_do_not_wait_for_bulk() {
    let mut cluster = Cluster::new(6);
    cluster.channel_timeout = Duration::from_secs(3600);
    let mut cluster = cluster.with_nodes(hello);
    cluster.until(2 * SECOND, Cluster::all_up);
    cluster.world.pause(2, Duration::from_secs(20));
    let (mut taken, mut bytes) = (0u64, 0);
    let budget = cluster.limits.peer_bytes_max;
    for round in 0..10_000u64 {
        if cluster.send(1, 2, append(round, 256 << 10)) {
            taken += 1;
            bytes += 256 << 10;
        }
        if round % 100 == 0 {
            cluster.run(10 * MS);
        }
    }
    assert!(bytes <= budget + (2 << 20), "{bytes} bytes taken: the budget, and what the connection holds");
    assert!(cluster.node(1).net.room(NodeId(2), PartitionId(0)) < 256 << 10);
    assert!(cluster.node(1).net.room(NodeId(3), PartitionId(0)) == budget, "the other peer is not affected");
    assert!(cluster.send(1, 2, heartbeat(77_777)), "the urgent lane has its own room");
    cluster.until(60 * SECOND, |c| c.nodes[&2].heard.len() as u64 == taken + 1);
    let rounds = cluster.nodes[&2].rounds();
    let heard_at = rounds.iter().position(|r| *r == 77_777).unwrap();
    assert!(
        heard_at <= 4,
        "behind one bounded send and what the connection held, not behind all: {heard_at}"
    );
    let bulk: Vec<u64> = rounds.into_iter().filter(|r| *r != 77_777).collect();
    assert!(bulk.is_sorted(), "bulk in order");
    cluster.turn(1); // it reaps the last send
    assert_eq!(cluster.node(1).net.room(NodeId(2), PartitionId(0)), budget, "all given back");
}

#[test]
fn the_largest_append_passes() {
    let mut cluster = Cluster::connected(9);
    let mut message = append(1, 0);
    message.records = (0..48).map(|i| Bytes::from(vec![i as u8; 64 << 10])).collect();
    let want = message.records.concat();
    assert_eq!(want.len(), tidelog_types::limits::APPEND_BYTES_MAX);
    assert!(cluster.send(1, 2, message));
    cluster.until(5 * SECOND, |c| c.nodes[&2].heard.len() == 1);
    let heard = &cluster.nodes[&2].heard[0].1;
    assert!(matches!(heard.message, PeerBody::Raft(Message::Free(FreeMessage::Append(_)))));
    assert_eq!(heard.records.len(), 1);
    assert!(heard.records[0] == want);
}

#[test]
fn channels_come_back_whatever_the_network_did() {
    for seed in 0..20 {
        let mut cluster = Cluster::of_three(seed);
        cluster.world.frames(&[1, 2, 3], wire::frame_length);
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
        cluster.world.calm();
        assert!(cluster.run_until(8 * SECOND, Cluster::all_up), "seed {seed}");
        cluster.run(2 * SECOND);
        assert!(cluster.all_up(), "seed {seed}");
        for node in cluster.nodes.values() {
            assert_eq!(node.net.connections(), 2, "seed {seed}");
        }
    }
}

#[test]
fn a_hello_that_went_astray_is_said_again() {
    let cluster = Cluster::new(12);
    cluster.world.frames(&[1, 2, 3], wire::frame_length);
    let mut cluster = cluster.with_nodes(unbootstrapped);
    cluster.run(2 * SECOND);
    let before: Vec<usize> = cluster.nodes.values().map(|n| n.net.connections()).collect();
    let bootstrapped = bootstrapped(&[1, 2, 3]);
    for node in 1..=3 {
        cluster.world.set_net_faults(NetFaults { drop: Rate::ALWAYS, ..NetFaults::NONE });
        cluster.bootstrap(node, &bootstrapped);
        cluster.run(100 * MS);
        cluster.world.set_net_faults(NetFaults::NONE);
        cluster.run(2 * SECOND);
    }
    assert!(cluster.all_up());
    let after: Vec<usize> = cluster.nodes.values().map(|n| n.net.connections()).collect();
    assert_eq!((before, after), (vec![2; 3], vec![2; 3]));
}
