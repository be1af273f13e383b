//! Clients against nodes that hang. Such a node costs only its share of a request's time, and causes no duplicate
//! append.

use crate::common::requests::*;
use crate::common::*;
use std::time::Duration;
use tidelog_net::client::wire::ClientRequest;
use tidelog_net::client::{ClientOptions, Error};
use tidelog_protocol::{Level, Reply};
use tidelog_types::{Index, Offset};

/// A client that knows all three nodes, in this order.
fn cluster(seed: u64, leader: u64, order: [u64; 3]) -> Cluster {
    let mut cluster = Cluster::of_three(seed);
    cluster.elect(leader, 1..=3);
    let addresses = order.map(|node| cluster.address(node)).to_vec();
    cluster.client(CLIENT, ClientOptions::new(addresses));
    cluster.until(2 * SECOND, Cluster::all_up);
    cluster
}

/// Returns the outcome of each request, without records.
fn ends(cluster: &Cluster) -> Vec<(u64, Result<(), &Error>)> {
    cluster.done(CLIENT).iter().map(|d| (d.tag, d.result.as_ref().map(drop))).collect()
}

fn hang(cluster: &mut Cluster, node: u64, black_hole: bool) {
    if black_hole {
        cluster.world.partition(CLIENT, node);
    } else {
        cluster.world.pause(node, Duration::from_secs(600));
    }
}

/// Regression: the first address had three seconds to send its hello, whatever the request's time-out.
#[test]
fn a_first_address_that_hangs_takes_a_share_of_a_short_time() {
    for (seed, black_hole) in (0..20).flat_map(|seed| [(seed, false), (seed, true)]) {
        for millis in [300, 500, 1000, 5000] {
            let mut cluster = cluster(seed, 2, [1, 2, 3]);
            hang(&mut cluster, 1, black_hole);
            cluster.ask(CLIENT, 1, plain(1).within(Duration::from_millis(millis)));
            let done = cluster.run_until(millis * MS, |c| !c.done(CLIENT).is_empty());
            assert!(done && of(&cluster, 1).unwrap().is_ok(), "{millis} ms: {:?}", ends(&cluster));
            assert_eq!(cluster.nodes[&2].log.len(), 1);
        }
    }
}

/// With two of three addresses hanging, the last one still gets its share.
#[test]
fn two_addresses_that_hang_leave_a_share_for_the_third() {
    for seed in 0..20 {
        let mut cluster = cluster(seed, 3, [1, 2, 3]);
        hang(&mut cluster, 1, true);
        hang(&mut cluster, 2, false);
        call(&mut cluster, CLIENT, plain(1).within(Duration::from_millis(500)), 500 * MS).unwrap();
    }
}

/// Regression: the old leader's silence blocked all later requests for the three seconds of the connection time-out.
#[test]
fn the_next_leader_is_learned_long_before_the_silent_one_is_given_up() {
    for (seed, black_hole) in (0..20).flat_map(|seed| [(seed, false), (seed, true)]) {
        let mut cluster = cluster(seed, 1, [1, 2, 3]);
        call(&mut cluster, CLIENT, once(1), SECOND).unwrap();
        hang(&mut cluster, 1, black_hole);
        cluster.ask(CLIENT, 1, plain(100));
        cluster.ask(CLIENT, 2, once(2));
        cluster.ask(CLIENT, 3, ClientRequest::read(P, Offset(0).., Level::Linearizable));
        cluster.run(400 * MS);
        // The new leader has replicated the old leader's log.
        let copied = cluster.nodes[&1].log.clone();
        cluster.node(2).log = copied;
        cluster.elect(2, [3]);
        cluster.run(500 * MS);
        cluster.ask(CLIENT, 4, plain(101));
        let all = |c: &Cluster| (2..=4).all(|tag| of(c, tag).is_some_and(|r| r.is_ok()));
        assert!(cluster.run_until(600 * MS, all), "seed {seed}: {:?}", ends(&cluster));
        // The plain append may be in the log, so it was not sent to another node. Waiting longer is pointless.
        assert!(matches!(of(&cluster, 1), Some(Err(Error::Unknown { .. }))), "{:?}", ends(&cluster));
        let log = &cluster.nodes[&2].log;
        assert!(!log.iter().any(|(_, p)| *p == payload(100)), "a plain append was sent again");
        assert_eq!(log.len(), 3);
    }
}

/// Regression: with every record in flight, no request was left to send to another node. The client now probes for the
/// leader itself.
#[test]
fn plain_appends_that_a_deposed_leader_took_are_unknown_when_the_next_one_leads() {
    let orders = [[1, 2, 3], [1, 3, 2]];
    for (seed, black_hole) in (0..20).flat_map(|seed| [(seed, false), (seed, true)]) {
        let mut cluster = cluster(seed, 1, orders[seed as usize % 2]);
        call(&mut cluster, CLIENT, plain(0), SECOND).unwrap();
        hang(&mut cluster, 1, black_hole);
        for n in 1..=50 {
            cluster.ask(CLIENT, n, plain(n).within(Duration::from_secs(15)));
        }
        cluster.run(1000 * MS);
        assert_eq!(cluster.done(CLIENT).len(), 1, "nobody else leads yet: they wait");
        cluster.elect(2, [3]);
        assert!(cluster.run_until(500 * MS, |c| c.done(CLIENT).len() == 51), "{:?}", ends(&cluster));
        for n in 1..=50 {
            let Some(Err(error @ Error::Unknown { .. })) = of(&cluster, n) else {
                panic!("{n}: {:?}", ends(&cluster))
            };
            let (text, old, new) = (error.to_string(), cluster.address(1), cluster.address(2));
            assert!(text.contains(&old.to_string()) && text.contains(&format!("{new} leads")), "{text}");
        }
        assert_eq!(cluster.nodes[&2].log, [], "nothing was sent again");
        assert_eq!(cluster.clients[&CLIENT].core.in_flight(), 0);
        call(&mut cluster, CLIENT, plain(51), 100 * MS).unwrap();
    }
}

/// The client tried other nodes meanwhile, but the slow node led all along. Its answers count, and nothing is appended
/// twice.
#[test]
fn a_leader_that_was_only_slow_is_believed() {
    for seed in 0..20 {
        let mut cluster = cluster(seed, 1, [1, 2, 3]);
        call(&mut cluster, CLIENT, once(1), SECOND).unwrap();
        cluster.world.pause(1, Duration::from_millis(1500));
        for n in 2..=20 {
            cluster.ask(CLIENT, n, once(n));
        }
        cluster.ask(CLIENT, 100, plain(100));
        assert!(cluster.run_until(2 * SECOND, |c| c.done(CLIENT).len() == 21), "{:?}", ends(&cluster));
        for done in &cluster.done(CLIENT)[1..] {
            let Ok(Reply::Appended { position, .. }) = &done.result else { panic!("{done:?}") };
            assert!(done.tag == 100 || position.index == Index(done.tag), "{done:?}");
        }
        assert_eq!(cluster.nodes[&1].log.len(), 21);
        let elsewhere = cluster.nodes[&2].asked + cluster.nodes[&3].asked;
        assert!((1..2000).contains(&elsewhere), "others were asked, with pauses between: {elsewhere}");
    }
}

/// Regression: idle time before a request counted as silence. A node that paused briefly was given up if the request
/// came after a long idle period.
#[test]
fn an_idle_connection_is_not_a_silent_node() {
    for pause in [260, 400, 700, 2000] {
        let mut cluster = cluster(3, 1, [1, 2, 3]);
        call(&mut cluster, CLIENT, plain(0), SECOND).unwrap();
        cluster.run(20 * SECOND);
        cluster.world.pause(1, Duration::from_millis(pause));
        cluster.ask(CLIENT, 1, plain(1));
        cluster.until(3 * SECOND, |c| of(c, 1).is_some());
        assert!(of(&cluster, 1).unwrap().is_ok(), "{pause} ms: {:?}", ends(&cluster));
    }
}

/// A node named by its number is found through whichever address answers.
#[test]
fn a_named_node_is_found_though_the_first_address_hangs() {
    for seed in 0..20 {
        let mut cluster = cluster(seed, 2, [1, 2, 3]);
        hang(&mut cluster, 1, seed % 2 == 0);
        let target = tidelog_net::client::reads::Target::Node(tidelog_types::NodeId(3));
        let status = ClientRequest::status(target).within(Duration::from_millis(500));
        call(&mut cluster, CLIENT, status, 500 * MS).unwrap();
    }
}

/// Addresses that never answer a connect do not use up the connects for other addresses.
#[test]
fn connects_that_never_end_are_bounded_and_leave_room_for_others() {
    let mut cluster = cluster(5, 2, [1, 2, 3]);
    (1..=3).for_each(|node| cluster.world.partition(CLIENT, node));
    for n in 0..100 {
        cluster.ask(CLIENT, n, plain(n).within(Duration::from_secs(2)));
        cluster.run(3 * SECOND);
    }
    assert!(cluster.done(CLIENT).iter().all(|d| d.result.is_err()));
    cluster.world.heal_all();
    call(&mut cluster, CLIENT, plain(200), 5 * SECOND).unwrap();
}

/// The error message says what each node did.
#[test]
fn a_request_that_failed_says_what_each_node_did() {
    let mut cluster = cluster(6, 1, [1, 2, 3]);
    for node in 1..=3 {
        cluster.node(node).mood = Mood::Follows(None);
    }
    hang(&mut cluster, 1, false);
    let error = call(&mut cluster, CLIENT, plain(1).within(Duration::from_secs(1)), 2 * SECOND).unwrap_err();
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
