//! Tests of clients against nodes that hang. A hung node uses up only its share of a request's timeout, and causes no
//! duplicate append.

use crate::common::requests::*;
use crate::common::*;
use std::time::Duration;
use tidelog_net::client::wire::ClientRequest;
use tidelog_net::client::{ClientOptions, Error};
use tidelog_protocol::{ConsistencyLevel, Reply};
use tidelog_types::{Index, Offset};

/// Starts three nodes, and a client that knows their addresses in the given order.
fn cluster(seed: u64, leader: u64, order: [u64; 3]) -> Cluster {
    let mut cluster = Cluster::of_three(seed);
    cluster.elect(leader, 1..=3);
    let addresses = order.map(|node| cluster.address(node)).to_vec();
    cluster.add_client(CLIENT, ClientOptions::new(addresses));
    cluster.until(2 * SECOND, Cluster::all_up);
    cluster
}

/// Returns the outcome of each request, without records.
fn outcomes(cluster: &Cluster) -> Vec<(u64, Result<(), &Error>)> {
    cluster.finished(CLIENT).iter().map(|d| (d.tag, d.result.as_ref().map(drop))).collect()
}

fn hang(cluster: &mut Cluster, node: u64, black_hole: bool) {
    if black_hole {
        cluster.world.partition(CLIENT, node);
    } else {
        cluster.world.pause(node, Duration::from_secs(600));
    }
}

/// Regression test: the first address had three seconds to send its hello, regardless of the request's timeout.
#[test]
fn hung_first_address_uses_only_part_of_short_timeout() {
    for (seed, black_hole) in (0..20).flat_map(|seed| [(seed, false), (seed, true)]) {
        for millis in [300, 500, 1000, 5000] {
            let mut cluster = cluster(seed, 2, [1, 2, 3]);
            hang(&mut cluster, 1, black_hole);
            cluster.submit(CLIENT, 1, non_idempotent_append(1).within(Duration::from_millis(millis)));
            let done = cluster.run_until(millis * MS, |c| !c.finished(CLIENT).is_empty());
            assert!(done && result_of(&cluster, 1).unwrap().is_ok(), "{millis} ms: {:?}", outcomes(&cluster));
            assert_eq!(cluster.nodes[&2].log.len(), 1);
        }
    }
}

/// With two of three addresses hanging, the last one still gets its share of the timeout.
#[test]
fn two_hung_addresses_leave_time_for_third() {
    for seed in 0..20 {
        let mut cluster = cluster(seed, 3, [1, 2, 3]);
        hang(&mut cluster, 1, true);
        hang(&mut cluster, 2, false);
        call(&mut cluster, CLIENT, non_idempotent_append(1).within(Duration::from_millis(500)), 500 * MS)
            .unwrap();
    }
}

/// Regression test: an unreachable old leader blocked all later requests for the three seconds of the connection
/// timeout.
#[test]
fn client_finds_new_leader_before_old_connection_times_out() {
    for (seed, black_hole) in (0..20).flat_map(|seed| [(seed, false), (seed, true)]) {
        let mut cluster = cluster(seed, 1, [1, 2, 3]);
        call(&mut cluster, CLIENT, idempotent_append(1), SECOND).unwrap();
        hang(&mut cluster, 1, black_hole);
        cluster.submit(CLIENT, 1, non_idempotent_append(100));
        cluster.submit(CLIENT, 2, idempotent_append(2));
        cluster.submit(CLIENT, 3, ClientRequest::read(P, Offset(0).., ConsistencyLevel::Linearizable));
        cluster.run(400 * MS);
        // The new leader has replicated the old leader's log.
        let copied = cluster.nodes[&1].log.clone();
        cluster.node(2).log = copied;
        cluster.elect(2, [3]);
        cluster.run(500 * MS);
        cluster.submit(CLIENT, 4, non_idempotent_append(101));
        let all_succeeded = |c: &Cluster| (2..=4).all(|tag| result_of(c, tag).is_some_and(|r| r.is_ok()));
        assert!(cluster.run_until(600 * MS, all_succeeded), "seed {seed}: {:?}", outcomes(&cluster));
        // The non-idempotent append may be in the log, so it was not resent to another node. Waiting longer is
        // pointless.
        assert!(
            matches!(result_of(&cluster, 1), Some(Err(Error::Unknown { .. }))),
            "{:?}",
            outcomes(&cluster)
        );
        let log = &cluster.nodes[&2].log;
        assert!(!log.iter().any(|(_, p)| *p == payload(100)), "a non-idempotent append was resent");
        assert_eq!(log.len(), 3);
    }
}

/// Regression test: with every append in flight, no request was left to discover the new leader with. The client now
/// probes for the leader itself.
#[test]
fn non_idempotent_appends_at_deposed_leader_end_as_unknown() {
    let orders = [[1, 2, 3], [1, 3, 2]];
    for (seed, black_hole) in (0..20).flat_map(|seed| [(seed, false), (seed, true)]) {
        let mut cluster = cluster(seed, 1, orders[seed as usize % 2]);
        call(&mut cluster, CLIENT, non_idempotent_append(0), SECOND).unwrap();
        hang(&mut cluster, 1, black_hole);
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
            let (text, old, new) = (error.to_string(), cluster.address(1), cluster.address(2));
            assert!(text.contains(&old.to_string()) && text.contains(&format!("{new} leads")), "{text}");
        }
        assert_eq!(cluster.nodes[&2].log, [], "nothing was sent again");
        assert_eq!(cluster.clients[&CLIENT].core.in_flight(), 0);
        call(&mut cluster, CLIENT, non_idempotent_append(51), 100 * MS).unwrap();
    }
}

/// The client tries other nodes in the meantime, but the slow node remains the leader. Its responses are accepted, and
/// nothing is appended twice.
#[test]
fn late_responses_from_slow_leader_are_accepted() {
    for seed in 0..20 {
        let mut cluster = cluster(seed, 1, [1, 2, 3]);
        call(&mut cluster, CLIENT, idempotent_append(1), SECOND).unwrap();
        cluster.world.pause(1, Duration::from_millis(1500));
        for n in 2..=20 {
            cluster.submit(CLIENT, n, idempotent_append(n));
        }
        cluster.submit(CLIENT, 100, non_idempotent_append(100));
        assert!(
            cluster.run_until(2 * SECOND, |c| c.finished(CLIENT).len() == 21),
            "{:?}",
            outcomes(&cluster)
        );
        for finished in &cluster.finished(CLIENT)[1..] {
            let Ok(Reply::Appended { position, .. }) = &finished.result else { panic!("{finished:?}") };
            assert!(finished.tag == 100 || position.index == Index(finished.tag), "{finished:?}");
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
    for pause in [260, 400, 700, 2000] {
        let mut cluster = cluster(3, 1, [1, 2, 3]);
        call(&mut cluster, CLIENT, non_idempotent_append(0), SECOND).unwrap();
        cluster.run(20 * SECOND);
        cluster.world.pause(1, Duration::from_millis(pause));
        cluster.submit(CLIENT, 1, non_idempotent_append(1));
        cluster.until(3 * SECOND, |c| result_of(c, 1).is_some());
        assert!(result_of(&cluster, 1).unwrap().is_ok(), "{pause} ms: {:?}", outcomes(&cluster));
    }
}

/// A node that is addressed by its ID is found through whichever address responds.
#[test]
fn node_is_found_by_id_despite_hung_first_address() {
    for seed in 0..20 {
        let mut cluster = cluster(seed, 2, [1, 2, 3]);
        hang(&mut cluster, 1, seed % 2 == 0);
        let target = tidelog_net::client::reads::Target::Node(tidelog_types::NodeId(3));
        let status = ClientRequest::status(target).within(Duration::from_millis(500));
        call(&mut cluster, CLIENT, status, 500 * MS).unwrap();
    }
}

/// Connection attempts that never complete must not use up the limit on attempts to other addresses.
#[test]
fn hung_connects_are_bounded_and_do_not_block_others() {
    let mut cluster = cluster(5, 2, [1, 2, 3]);
    (1..=3).for_each(|node| cluster.world.partition(CLIENT, node));
    for n in 0..100 {
        cluster.submit(CLIENT, n, non_idempotent_append(n).within(Duration::from_secs(2)));
        cluster.run(3 * SECOND);
    }
    assert!(cluster.finished(CLIENT).iter().all(|d| d.result.is_err()));
    cluster.world.heal_all();
    call(&mut cluster, CLIENT, non_idempotent_append(200), 5 * SECOND).unwrap();
}

#[test]
fn error_message_describes_failure_of_each_node() {
    let mut cluster = cluster(6, 1, [1, 2, 3]);
    for node in 1..=3 {
        cluster.node(node).mode = StubMode::Follower(None);
    }
    hang(&mut cluster, 1, false);
    let error =
        call(&mut cluster, CLIENT, non_idempotent_append(1).within(Duration::from_secs(1)), 2 * SECOND)
            .unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error:?}");
    let text = error.to_string();
    for node in 1..=3 {
        assert!(text.contains(&cluster.address(node).to_string()), "{text}");
    }
    assert!(
        text.contains("1000 ms") && text.contains("knows no leader") && text.contains("did not greet"),
        "{text}"
    );
    assert!(!text.contains("None") && !text.contains("Some("), "{text}");
}
