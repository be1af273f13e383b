//! Tests of the client against stub nodes that hang. A hung node uses up only its share of a request's timeout, and
//! causes no duplicate append. The client may resend an idempotent append, which the leader deduplicates, but never a
//! non-idempotent one that may have reached a log.
//!
//! The helpers are called as `start_cluster(seed, leader, address_order)`, `elect(leader, followers)` and
//! `submit(client, tag, request)`, where the tag is a number that identifies the request among the results.

use crate::common::requests::*;
use crate::common::*;
use std::time::Duration;
use tidelog_net::client::wire::ClientRequest;
use tidelog_net::client::{ClientOptions, Error};
use tidelog_protocol::{ConsistencyLevel, Reply};
use tidelog_types::{Index, Offset};

/// Starts three nodes, and a client that knows their addresses in the given order.
fn start_cluster(seed: u64, leader: u64, address_order: [u64; 3]) -> Cluster {
    let mut cluster = Cluster::of_three(seed);
    cluster.elect(leader, 1..=3);
    let addresses = address_order.map(|node| cluster.address(node)).to_vec();
    cluster.add_client(CLIENT, ClientOptions::new(addresses));
    cluster.until(2 * SECOND, Cluster::all_up);
    cluster
}

/// Returns the tag and outcome of each finished request, for assertion messages.
fn outcomes(cluster: &Cluster) -> Vec<(u64, Result<(), &Error>)> {
    cluster.finished(CLIENT).iter().map(|it| (it.tag, it.result.as_ref().map(drop))).collect()
}

/// How a node stops responding to the client.
#[derive(Clone, Copy, PartialEq)]
enum Hang {
    /// The node's process is paused, but its kernel keeps running.
    Paused,
    /// The network drops all traffic between the client and the node.
    BlackHole,
}

fn hang(cluster: &mut Cluster, node: u64, hang_kind: Hang) {
    if hang_kind == Hang::BlackHole {
        cluster.world.partition(CLIENT, node);
    } else {
        cluster.world.pause(node, Duration::from_secs(600));
    }
}

/// Regression test: the client gave the first address three seconds to complete the handshake, regardless of the
/// request's timeout.
#[test]
fn hung_first_address_uses_only_part_of_short_timeout() {
    for (seed, hang_kind) in (0..20).flat_map(|seed| [(seed, Hang::Paused), (seed, Hang::BlackHole)]) {
        for timeout_ms in [300, 500, 1000, 5000] {
            let mut cluster = start_cluster(seed, 2, [1, 2, 3]);
            hang(&mut cluster, 1, hang_kind);
            cluster.submit(CLIENT, 1, non_idempotent_append(1).within(Duration::from_millis(timeout_ms)));
            let is_finished = cluster.run_until(timeout_ms * MS, |c| !c.finished(CLIENT).is_empty());
            assert!(
                is_finished && result_of(&cluster, 1).unwrap().is_ok(),
                "{timeout_ms} ms: {:?}",
                outcomes(&cluster)
            );
            assert_eq!(cluster.nodes[&2].log.len(), 1);
        }
    }
}

/// With two of three addresses hanging, the last one still gets its share of the timeout.
#[test]
fn two_hung_addresses_leave_time_for_third() {
    for seed in 0..20 {
        let mut cluster = start_cluster(seed, 3, [1, 2, 3]);
        hang(&mut cluster, 1, Hang::BlackHole);
        hang(&mut cluster, 2, Hang::Paused);
        call(&mut cluster, CLIENT, non_idempotent_append(1).within(Duration::from_millis(500)), 500 * MS)
            .unwrap();
    }
}

/// Regression test: an unreachable old leader blocked all later requests for the three seconds of the connection
/// timeout.
#[test]
fn client_finds_new_leader_before_old_connection_times_out() {
    for (seed, hang_kind) in (0..20).flat_map(|seed| [(seed, Hang::Paused), (seed, Hang::BlackHole)]) {
        let mut cluster = start_cluster(seed, 1, [1, 2, 3]);
        call(&mut cluster, CLIENT, idempotent_append(1), SECOND).unwrap();
        hang(&mut cluster, 1, hang_kind);
        cluster.submit(CLIENT, 1, non_idempotent_append(100));
        cluster.submit(CLIENT, 2, idempotent_append(2));
        cluster.submit(
            CLIENT,
            3,
            ClientRequest::read(PARTITION, Offset(0).., ConsistencyLevel::Linearizable),
        );
        cluster.run(400 * MS);
        // The new leader has replicated the old leader's log.
        let old_leader_log = cluster.nodes[&1].log.clone();
        cluster.node(2).log = old_leader_log;
        cluster.elect(2, [3]);
        cluster.run(500 * MS);
        cluster.submit(CLIENT, 4, non_idempotent_append(101));
        let all_succeeded = |c: &Cluster| (2..=4).all(|tag| result_of(c, tag).is_some_and(|r| r.is_ok()));
        assert!(cluster.run_until(600 * MS, all_succeeded), "seed {seed}: {:?}", outcomes(&cluster));
        // The first non-idempotent append may be in the old leader's log, so it was not resent to another node. The
        // client reports its outcome as unknown as soon as there is a new leader, instead of waiting for the timeout.
        assert!(
            matches!(result_of(&cluster, 1), Some(Err(Error::Unknown { .. }))),
            "{:?}",
            outcomes(&cluster)
        );
        let log = &cluster.nodes[&2].log;
        assert!(!log.iter().any(|(_, p)| *p == payload(100)), "a non-idempotent append was resent");
        // The two idempotent appends, and the non-idempotent one that was submitted after the election.
        assert_eq!(log.len(), 3);
    }
}

/// Regression test: all appends were in flight at the hung leader and could not be resent, so the client had no request
/// with which to discover the new leader. It must probe for the leader with a request of its own.
#[test]
fn non_idempotent_appends_at_deposed_leader_end_as_unknown() {
    let orders = [[1, 2, 3], [1, 3, 2]];
    for (seed, hang_kind) in (0..20).flat_map(|seed| [(seed, Hang::Paused), (seed, Hang::BlackHole)]) {
        let mut cluster = start_cluster(seed, 1, orders[seed as usize % 2]);
        call(&mut cluster, CLIENT, non_idempotent_append(0), SECOND).unwrap();
        hang(&mut cluster, 1, hang_kind);
        for n in 1..=50 {
            cluster.submit(CLIENT, n, non_idempotent_append(n).within(Duration::from_secs(15)));
        }
        cluster.run(1000 * MS);
        assert_eq!(cluster.finished(CLIENT).len(), 1, "the appends wait while there is no new leader");
        cluster.elect(2, [3]);
        assert!(cluster.run_until(500 * MS, |c| c.finished(CLIENT).len() == 51), "{:?}", outcomes(&cluster));
        for n in 1..=50 {
            let Some(Err(error @ Error::Unknown { .. })) = result_of(&cluster, n) else {
                panic!("{n}: {:?}", outcomes(&cluster))
            };
            let text = error.to_string();
            let old_leader = cluster.address(1);
            let new_leader = cluster.address(2);
            assert!(
                text.contains(&old_leader.to_string())
                    && text.contains(&format!("{new_leader} is the leader")),
                "{text}"
            );
        }
        assert_eq!(cluster.nodes[&2].log, [], "no append may be resent to the new leader");
        assert_eq!(cluster.clients[&CLIENT].in_flight(), 0);
        call(&mut cluster, CLIENT, non_idempotent_append(51), 100 * MS).unwrap();
    }
}

/// The client tries other nodes in the meantime, but the slow node remains the leader. Its responses are accepted, and
/// nothing is appended twice.
#[test]
fn late_responses_from_slow_leader_are_accepted() {
    for seed in 0..20 {
        let mut cluster = start_cluster(seed, 1, [1, 2, 3]);
        call(&mut cluster, CLIENT, idempotent_append(1), SECOND).unwrap();
        cluster.world.pause(1, Duration::from_millis(1500));
        for n in 2..=20 {
            cluster.submit(CLIENT, n, idempotent_append(n));
        }
        const NON_IDEMPOTENT_TAG: u64 = 100;
        cluster.submit(CLIENT, NON_IDEMPOTENT_TAG, non_idempotent_append(100));
        assert!(
            cluster.run_until(2 * SECOND, |c| c.finished(CLIENT).len() == 21),
            "{:?}",
            outcomes(&cluster)
        );
        for finished in &cluster.finished(CLIENT)[1..] {
            let Ok(Reply::Appended { position, .. }) = &finished.result else { panic!("{finished:?}") };
            assert!(
                finished.tag == NON_IDEMPOTENT_TAG || position.index == Index(finished.tag),
                "{finished:?}"
            );
        }
        assert_eq!(cluster.nodes[&1].log.len(), 21);
        let requests_to_followers = cluster.nodes[&2].request_count + cluster.nodes[&3].request_count;
        assert!(
            (1..2000).contains(&requests_to_followers),
            "the other nodes are tried, with backoff: {requests_to_followers}"
        );
    }
}

/// Regression test: the idle time before a request counted as time without a response, so the client gave up on a
/// briefly paused node if the request followed a long idle period.
#[test]
fn idle_connection_does_not_count_as_unreachable_node() {
    for pause_ms in [260, 400, 700, 2000] {
        let mut cluster = start_cluster(3, 1, [1, 2, 3]);
        call(&mut cluster, CLIENT, non_idempotent_append(0), SECOND).unwrap();
        cluster.run(20 * SECOND);
        cluster.world.pause(1, Duration::from_millis(pause_ms));
        cluster.submit(CLIENT, 1, non_idempotent_append(1));
        cluster.until(3 * SECOND, |c| result_of(c, 1).is_some());
        assert!(result_of(&cluster, 1).unwrap().is_ok(), "{pause_ms} ms: {:?}", outcomes(&cluster));
    }
}

/// A node that is addressed by its ID is found through whichever address responds.
#[test]
fn node_is_found_by_id_despite_hung_first_address() {
    for seed in 0..20 {
        let mut cluster = start_cluster(seed, 2, [1, 2, 3]);
        hang(&mut cluster, 1, if seed % 2 == 0 { Hang::BlackHole } else { Hang::Paused });
        let target = tidelog_net::client::reads::Target::Node(tidelog_types::NodeId(3));
        let status = ClientRequest::status(target).within(Duration::from_millis(500));
        call(&mut cluster, CLIENT, status, 500 * MS).unwrap();
    }
}

/// Connection attempts that never complete must not use up the limit on attempts to other addresses.
#[test]
fn hung_connects_are_bounded_and_do_not_block_others() {
    let mut cluster = start_cluster(5, 2, [1, 2, 3]);
    (1..=3).for_each(|node| cluster.world.partition(CLIENT, node));
    for n in 0..100 {
        cluster.submit(CLIENT, n, non_idempotent_append(n).within(Duration::from_secs(2)));
        cluster.run(3 * SECOND);
    }
    assert!(cluster.finished(CLIENT).iter().all(|it| it.result.is_err()));
    cluster.world.heal_all();
    call(&mut cluster, CLIENT, non_idempotent_append(200), 5 * SECOND).unwrap();
}

#[test]
fn error_message_describes_failure_of_each_node() {
    let mut cluster = start_cluster(6, 1, [1, 2, 3]);
    for node in 1..=3 {
        cluster.node(node).mode = StubMode::Follower(None);
    }
    hang(&mut cluster, 1, Hang::Paused);
    let error =
        call(&mut cluster, CLIENT, non_idempotent_append(1).within(Duration::from_secs(1)), 2 * SECOND)
            .unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error:?}");
    let text = error.to_string();
    for node in 1..=3 {
        assert!(text.contains(&cluster.address(node).to_string()), "{text}");
    }
    assert!(
        text.contains("1000 ms") && text.contains("knows no leader") && text.contains("no handshake"),
        "{text}"
    );
    // The message is for users, so it must not contain `Debug` output.
    assert!(!text.contains("None") && !text.contains("Some("), "{text}");
}
