//! Clients against nodes: redirects, retries, what is unknown and what is refused, order, bounds (R4, R8).

use crate::common::requests::*;
use crate::common::*;
use bytes::Bytes;
use std::time::Duration;
use tidelog_net::client::reads::Target;
use tidelog_net::client::wire::ClientRequest;
use tidelog_net::client::{ClientOptions, Error};
use tidelog_protocol::{BusyReason, Host, InvalidReason, Level, Reply, RequestError, Routes};
use tidelog_types::{Index, NodeId, Offset, PartitionId, Sequence, SessionId, SessionKey};

fn cluster(seed: u64, leader: u64) -> Cluster {
    let mut cluster = Cluster::of_three(seed);
    let map = std::sync::Arc::new(
        tidelog_metadata::Core::bootstrap(vec![vec![NodeId(leader)]; 8], 1).map().clone(),
    );
    for node in 1..=3 {
        tidelog::internal::transport::Transport::follow_map(&mut cluster.node(node).net, &map);
        cluster.node(node).mood = if node == leader { Mood::Leads } else { Mood::Follows(Some(leader)) };
    }
    cluster.plain_client(CLIENT);
    cluster.until(2 * SECOND, Cluster::all_up);
    cluster
}

fn all_done(cluster: &mut Cluster, count: usize, within: u64) {
    let is_done = cluster.run_until(within, |c| c.done(CLIENT).len() >= count);
    assert!(is_done, "{} of {count} done", cluster.done(CLIENT).len());
}

#[test]
fn the_leader_is_found_by_redirect_and_remembered() {
    let mut cluster = cluster(1, 3);
    for n in 0..100 {
        cluster.ask(CLIENT, n, plain(n));
        all_done(&mut cluster, n as usize + 1, SECOND);
    }
    assert!(cluster.done(CLIENT).iter().all(|d| matches!(d.result, Ok(Reply::Appended { .. }))));
    assert_eq!(cluster.nodes[&1].asked, 1, "one redirect");
    assert_eq!(cluster.nodes[&3].log.len(), 100);
    let core = &cluster.clients[&CLIENT].core;
    assert_eq!((core.nodes().len(), core.in_flight()), (3, 0));
}

/// Regression: a tail stayed at one node while all nodes that it knew were replaced, and did not find the new ones.
#[test]
fn a_client_that_is_never_redirected_learns_of_new_nodes() {
    let mut cluster = cluster(1, 1);
    let address = cluster.address(4);
    let hosts = vec![Host { node: NodeId(4), address: address.into(), ports: vec![] }];
    cluster.node(1).routes = Some(Routes { map_version: 9, hosts, first: P, ways: Vec::new() });
    for second in 0..12 {
        cluster.ask(CLIENT, second, plain(second));
        cluster.run(SECOND);
        let known = cluster.clients[&CLIENT].core.nodes().remove(&NodeId(4));
        assert!(second >= 9 || known.is_none(), "it does not ask with each request");
    }
    assert_eq!(cluster.clients[&CLIENT].core.nodes().get(&NodeId(4)), Some(&address.into()));
}

#[test]
fn pipelined_requests_keep_their_order_and_share_sends() {
    let mut cluster = cluster(2, 1);
    for n in 0..5000 {
        cluster.ask(CLIENT, n, plain(n));
    }
    all_done(&mut cluster, 5000, 5 * SECOND);
    let log: Vec<Bytes> = cluster.nodes[&1].log.iter().map(|(_, p)| p.clone()).collect();
    assert!(log.into_iter().eq((0..5000).map(payload)));
    cluster.turn(1); // it reaps the last send
    assert_eq!(cluster.nodes[&1].net.client_bytes(), 0);
}

#[test]
fn only_the_refused_appends_of_a_run_are_repeated_and_a_redirect_keeps_their_order() {
    let mut cluster = cluster(2, 1);
    call(&mut cluster, CLIENT, plain(0), SECOND).unwrap();
    cluster.elect(2, [1, 3]);
    for (tags, mood, node) in [(1..300, Mood::Leads, 1), (300..600, Mood::BusyEvery(7), 2)] {
        cluster.node(2).mood = mood;
        let client = cluster.clients.get_mut(&CLIENT).unwrap();
        tags.clone().for_each(|n| assert!(client.submit(plain(n), n)));
        assert_eq!(client.core.in_flight(), tags.clone().count());
        cluster.turn(CLIENT);
        all_done(&mut cluster, tags.end as usize, SECOND);
        assert_eq!(cluster.nodes[&node].runs, 3);
    }
    let log = &cluster.nodes[&2].log;
    for done in &cluster.done(CLIENT)[1..] {
        let Ok(Reply::Appended { offsets, .. }) = done.result else { panic!("{done:?}") };
        assert_eq!(log[offsets.start.0 as usize].1, payload(done.tag));
        assert!(done.tag >= 300 || offsets.end.0 == done.tag);
    }
    let core = &cluster.clients[&CLIENT].core;
    assert_eq!((log.len(), core.in_flight(), core.has_room(1 << 30)), (599, 0, true));
    cluster.turn(2); // it reaps the last send
    assert_eq!(cluster.nodes[&2].net.client_bytes(), 0);
}

/// Regression: appends submitted after the first redirect overtook those that the follower had yet to refuse.
#[test]
fn appends_keep_their_order_across_a_redirect() {
    for seed in 0..20 {
        let mut cluster = cluster(seed, 3);
        for n in 0..300 {
            cluster.ask(CLIENT, n, plain(n));
            cluster.run(20_000);
        }
        all_done(&mut cluster, 300, SECOND / 5);
        assert!(cluster.nodes[&1].asked > 1, "seed {seed}: several appends were redirected");
        let log = cluster.nodes[&3].log.iter().map(|(_, payload)| payload.clone());
        assert!(log.eq((0..300).map(payload)), "seed {seed}");
    }
}

#[test]
fn no_leader_is_waited_for_and_its_election_noticed() {
    for seed in 0..10 {
        let mut cluster = cluster(seed, 1);
        for node in 1..=3 {
            cluster.node(node).mood = Mood::Follows(None);
        }
        for n in 0..10 {
            cluster.ask(CLIENT, n, plain(n));
        }
        cluster.run(2 * SECOND);
        assert!(cluster.done(CLIENT).is_empty());
        let asked: u64 = cluster.nodes.values().map(|n| n.asked).sum();
        assert!((30..1000).contains(&asked), "backed off, and still trying: {asked}");
        cluster.node(2).mood = Mood::Leads;
        all_done(&mut cluster, 10, SECOND);
        assert!(cluster.done(CLIENT).iter().all(|d| d.result.is_ok()));
    }
}

/// Two nodes no longer have a replica of the partition, and each believes that the other is a member.
#[test]
fn nodes_that_name_each_other_do_not_hide_the_leader() {
    for leader in 1..=3 {
        let mut cluster = cluster(leader, leader);
        let (one, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        cluster.node(one).mood = Mood::Follows(Some(other));
        cluster.node(other).mood = Mood::Follows(Some(one));
        call(&mut cluster, CLIENT, plain(1), 2 * SECOND).unwrap();
    }
}

#[test]
fn followers_that_name_each_other_do_not_make_a_storm() {
    let mut cluster = cluster(3, 1);
    for (node, other) in [(1, 2), (2, 3), (3, 1)] {
        cluster.node(node).mood = Mood::Follows(Some(other));
    }
    let result = call(&mut cluster, CLIENT, plain(1).within(Duration::from_secs(3)), 4 * SECOND);
    assert!(matches!(result, Err(Error::Unavailable { .. })));
    let asked: u64 = cluster.nodes.values().map(|n| n.asked).sum();
    assert!(asked < 200, "{asked}");
}

#[test]
fn busy_is_retried_and_a_session_keeps_its_order_by_it() {
    for seed in 0..10 {
        let mut cluster = cluster(seed, 1);
        cluster.node(1).mood = Mood::BusyEvery(7);
        for n in 1..=500 {
            cluster.ask(CLIENT, n, once(n));
        }
        all_done(&mut cluster, 500, 5 * SECOND);
        for done in cluster.done(CLIENT) {
            let Ok(Reply::Appended { position, .. }) = &done.result else { panic!("{done:?}") };
            assert_eq!(position.index, Index(done.tag));
        }
        assert_eq!(cluster.nodes[&1].log.len(), 500);
    }
}

/// If a node stays busy until the time-out, the client returns the node's reason as a typed error.
#[test]
fn busy_to_the_end_is_told_with_its_reason() {
    let mut cluster = cluster(4, 1);
    cluster.node(1).mood = Mood::BusyEvery(1);
    let error = call(&mut cluster, CLIENT, plain(1).within(Duration::from_secs(1)), 2 * SECOND).unwrap_err();
    assert!(matches!(error, Error::Busy { reason: BusyReason::DiskFull, .. }), "{error:?}");
    assert!(error.to_string().contains("busy: the disk is full"), "{error}");
    assert!(cluster.nodes[&1].log.is_empty());
}

#[test]
fn a_gap_that_nothing_of_this_client_fills_is_said() {
    let mut cluster = cluster(4, 1);
    let gap = Error::Refused(RequestError::SequenceGap { expected: Sequence(1) });
    assert_eq!(call(&mut cluster, CLIENT, once(5), SECOND), Err(gap));
}

#[test]
fn a_broken_connection_makes_plain_appends_unknown_and_sessions_are_retried() {
    for seed in 0..20 {
        let mut cluster = cluster(seed, 1);
        // The connection is there, the node takes requests and dies before it answers.
        call(&mut cluster, CLIENT, plain(900), SECOND).unwrap();
        cluster.node(1).mood = Mood::Silent;
        cluster.ask(CLIENT, 1000, plain(1000));
        for n in 1..=20 {
            cluster.ask(CLIENT, n, once(n));
        }
        cluster.run(200 * MS);
        assert_eq!(cluster.nodes[&1].unanswered.len(), 21);
        cluster.kill(1);
        cluster.elect(2, [3]);
        all_done(&mut cluster, 22, 4 * SECOND);
        for done in &cluster.done(CLIENT)[1..] {
            if done.tag == 1000 {
                assert!(matches!(done.result, Err(Error::Unknown { .. })), "{done:?}");
            } else {
                let Ok(Reply::Appended { position, .. }) = &done.result else { panic!("{done:?}") };
                assert_eq!(position.index, Index(done.tag), "in order, once");
            }
        }
        assert_eq!(cluster.nodes[&2].log.len(), 20, "the plain append was not sent again");
    }
}

#[test]
fn a_leader_that_steps_down_says_unknown() {
    let mut cluster = cluster(5, 1);
    cluster.node(1).mood = Mood::Unknown;
    cluster.ask(CLIENT, 1, plain(1));
    cluster.ask(CLIENT, 2, once(1));
    all_done(&mut cluster, 1, SECOND);
    assert!(matches!(cluster.done(CLIENT)[0].result, Err(Error::Unknown { .. })));
    cluster.elect(2, [1]);
    all_done(&mut cluster, 2, 2 * SECOND);
    assert!(cluster.done(CLIENT)[1].result.is_ok(), "the session's retry tells");
    assert_eq!(cluster.nodes[&2].log.len(), 1);
}

/// The first attempt got no answer and may be in the log of a leader that comes back. The answer to a later attempt
/// says nothing about it.
#[test]
fn an_append_with_an_unanswered_try_stays_unknown_whatever_a_later_try_is_told() {
    let mut cluster = cluster(5, 1);
    cluster.node(1).mood = Mood::Unknown;
    cluster.ask(CLIENT, 1, once(3));
    cluster.run(200 * MS);
    assert!(cluster.done(CLIENT).is_empty(), "it asks again");
    cluster.elect(2, [1]);
    all_done(&mut cluster, 1, 2 * SECOND);
    let Err(Error::Unknown { why }) = &cluster.done(CLIENT)[0].result else {
        panic!("{:?}", cluster.done(CLIENT));
    };
    assert!(why.contains("sequence gap"), "it says what it was told: {why}");
}

/// The first attempt may be in the log, however a later one is refused. Only a reused sequence or an outdated fencing
/// token also settles the first attempt.
#[test]
fn a_refusal_says_nothing_of_an_earlier_try_without_an_answer() {
    let refusals = [
        RequestError::SessionExpired,
        RequestError::SequenceTooOld,
        RequestError::TokenTooOld { newest: 7 },
        RequestError::NoSuchPartition(PartitionId(8)),
        RequestError::invalid(InvalidReason::Other, "a reason"),
        RequestError::SequenceReused { offset: Offset(7) },
    ];
    for (seed, error) in (20..).zip(refusals) {
        for ambiguous in [false, true] {
            let mut cluster = cluster(seed, 1);
            if ambiguous {
                cluster.node(1).mood = Mood::Unknown;
                cluster.ask(CLIENT, 1, once(1));
                assert!(
                    cluster.run_until(SECOND, |c| c.nodes[&1].asked > 0) && cluster.done(CLIENT).is_empty()
                );
                cluster.node(1).mood = Mood::Follows(Some(2));
                cluster.node(2).mood = Mood::Refuses(error.clone());
            } else {
                cluster.node(1).mood = Mood::Refuses(error.clone());
                cluster.ask(CLIENT, 1, once(1));
            }
            all_done(&mut cluster, 1, 3 * SECOND);
            let settled =
                matches!(error, RequestError::SequenceReused { .. } | RequestError::TokenTooOld { .. });
            let known = !ambiguous || settled;
            match &cluster.done(CLIENT)[0].result {
                Err(Error::Refused(told)) if known => assert_eq!(*told, error),
                Err(Error::Unknown { .. }) if !known => {}
                other => panic!("{error:?}, asked before: {ambiguous}: {other:?}"),
            }
        }
    }
}

#[test]
fn what_was_sent_and_never_answered_is_unknown_and_what_was_not_sent_is_not() {
    let mut cluster = cluster(6, 1);
    cluster.node(1).mood = Mood::Silent;
    let short = Duration::from_millis(700);
    cluster.ask(CLIENT, 1, plain(1).within(short));
    cluster.ask(CLIENT, 2, once(1).within(short));
    all_done(&mut cluster, 2, SECOND);
    for done in cluster.done(CLIENT) {
        assert!(matches!(done.result, Err(Error::Unknown { .. })), "{done:?}");
    }
    // Late answers change nothing.
    cluster.node(1).answer_all();
    cluster.run(500 * MS);
    assert_eq!(cluster.done(CLIENT).len(), 2);

    // No node is left to send to.
    for node in 1..=3 {
        cluster.kill(node);
    }
    cluster.run(SECOND);
    cluster.ask(CLIENT, 3, plain(3).within(short));
    cluster.ask(CLIENT, 4, once(2).within(short));
    cluster.ask(CLIENT, 5, ClientRequest::read(P, Offset(0).., Level::Linearizable).within(short));
    all_done(&mut cluster, 5, 2 * SECOND);
    for done in &cluster.done(CLIENT)[2..] {
        assert!(matches!(done.result, Err(Error::Unavailable { .. })), "{done:?}");
    }
    assert_eq!(cluster.clients[&CLIENT].core.in_flight(), 0);
}

#[test]
fn a_node_that_falls_silent_is_left_before_the_request_s_time_is_up() {
    let mut cluster = cluster(7, 1);
    call(&mut cluster, CLIENT, once(1), SECOND).unwrap();
    cluster.world.pause(1, Duration::from_secs(60));
    cluster.elect(2, [3]);
    cluster.ask(CLIENT, 1, once(1).within(Duration::from_secs(10)));
    cluster.ask(CLIENT, 2, plain(1).within(Duration::from_secs(10)));
    all_done(&mut cluster, 3, 5 * SECOND);
    let of = |tag| of(&cluster, tag).unwrap();
    assert!(of(1).is_ok());
    assert!(matches!(of(2), Err(Error::Unknown { .. })));
}

#[test]
fn a_slow_quorum_is_not_a_dead_node() {
    let mut cluster = cluster(8, 1);
    cluster.node(1).mood = Mood::Silent;
    cluster.ask(CLIENT, 1, plain(1).within(Duration::from_secs(30)));
    cluster.run(20 * SECOND);
    assert!(cluster.done(CLIENT).is_empty(), "the node says that it is there");
    cluster.node(1).answer_all();
    all_done(&mut cluster, 1, SECOND);
    assert!(cluster.done(CLIENT)[0].result.is_ok());
}

#[test]
fn named_nodes_answer_for_themselves() {
    let mut cluster = cluster(9, 1);
    let read = |level, target| ClientRequest::read(P, Offset(3).., level).at(target);
    cluster.ask(CLIENT, 1, read(Level::Local, Target::Node(NodeId(3))));
    cluster.ask(CLIENT, 2, ClientRequest::status(Target::Node(NodeId(2))));
    let address = cluster.address(3);
    cluster.ask(CLIENT, 3, ClientRequest::status(Target::Address(address.into())));
    // The unknown node is refused long before the time-out, and with the same error once the nodes are known.
    let nobody = || ClientRequest::status(Target::Node(NodeId(17))).within(Duration::from_secs(60));
    cluster.ask(CLIENT, 4, nobody());
    cluster.ask(CLIENT, 5, ClientRequest::status(Target::Leader));
    all_done(&mut cluster, 5, 3 * SECOND);
    let of = |tag| of(&cluster, tag).unwrap();
    let Ok(Reply::Records(records)) = of(1) else { panic!("{:?}", of(1)) };
    assert_eq!(
        (records.offsets.end, records.records.len(), records.records[0].len()),
        (Offset(4), 1, 1 << 20)
    );
    let node = |reply| match reply {
        Ok(Reply::Status(status)) => status.node.get(),
        other => panic!("{other:?}"),
    };
    assert_eq!((node(of(2)), node(of(3))), (2, 3));
    let Err(Error::Refused(RequestError::Invalid { reason: InvalidReason::UnknownNode, why })) = of(4) else {
        panic!("{:?}", of(4))
    };
    assert!(why.contains("this cluster has no node 17; its nodes are 1, 2, 3"), "{why}");
    assert!(matches!(of(5), Err(Error::Refused(RequestError::Invalid { .. }))));
    assert_eq!(cluster.nodes[&3].asked, 2);
    cluster.ask(CLIENT, 6, nobody());
    assert_eq!(requests::of(&cluster, 6), requests::of(&cluster, 4));
}

/// The search for a node goes on past addresses that refuse, however soon those may be tried again.
#[test]
fn a_named_node_is_found_behind_dead_ones() {
    let mut cluster = cluster(6, 3);
    cluster.kill(1);
    cluster.kill(2);
    let options = ClientOptions::new((1..=3).map(|n| cluster.world.address(n, PORT)).collect());
    cluster.client(CLIENT + 1, options.cluster("test"));
    let read = ClientRequest::read(P, Offset(0).., Level::Local).at(Target::Node(NodeId(3)));
    call(&mut cluster, CLIENT + 1, read.within(Duration::from_millis(1500)), 2 * SECOND).unwrap();
}

#[test]
fn sessions_are_opened_and_too_large_payloads_never_sent() {
    let mut cluster = cluster(10, 2);
    cluster.ask(CLIENT, 1, ClientRequest::open_session(P, SessionKey(7)));
    let limit = tidelog_types::limits::PAYLOAD_BYTES_MAX;
    cluster.ask(CLIENT, 2, ClientRequest::append(P, Bytes::from(vec![0u8; limit + 1])));
    cluster.ask(CLIENT, 3, ClientRequest::append(P, Bytes::from(vec![9u8; limit])));
    all_done(&mut cluster, 3, 2 * SECOND);
    let of = |tag| of(&cluster, tag).unwrap();
    assert!(matches!(of(1), Ok(Reply::SessionOpened { session: SessionId(9), .. })));
    let too_large = RequestError::TooLarge { bytes: limit as u64 + 1, limit: limit as u64 };
    assert_eq!(of(2), Err(Error::Refused(too_large)));
    assert!(of(3).is_ok());
    assert!(cluster.nodes[&2].log[0].1 == vec![9u8; limit]);
}

#[test]
fn another_cluster_s_node_is_refused() {
    let mut cluster = cluster(11, 1);
    cluster.client(20, ClientOptions::new(vec![cluster.address(1)]).cluster("other"));
    let result = call(&mut cluster, 20, plain(1).within(Duration::from_secs(1)), 2 * SECOND);
    let Err(Error::Unavailable { why }) = result else { panic!() };
    assert!(why.contains("this is cluster \"test\", not \"other\""), "{why}");
    assert_eq!(cluster.nodes[&1].asked, 0);
}

/// Regression: a node of a test cluster got an address that clients of another cluster still listed, and took their
/// records.
#[test]
fn addresses_of_two_clusters_are_refused_unless_the_client_names_one() {
    for (other_name, named, is_served) in
        [("other", "", false), ("other", "test", true), ("test", "test", false)]
    {
        for order in [[1, 2, 3], [3, 2, 1]] {
            let mut cluster = cluster(32, 2);
            cluster.kill(1);
            let mut other = hello(1);
            other.cluster_name = other_name.into();
            other.bootstrapped.as_mut().unwrap().cluster.0 += 1;
            cluster.start(other);
            cluster.node(1).mood = Mood::Leads;
            let seeds = order.map(|node| cluster.address(node)).to_vec();
            cluster.client(20, ClientOptions::new(seeds).cluster(named));
            for n in 0..2 {
                match call(&mut cluster, 20, plain(n), SECOND) {
                    Ok(_) => assert!(is_served),
                    Err(Error::Refused(error)) if !is_served => {
                        let (why, wrong) = (error.to_string(), cluster.address(1).to_string());
                        assert!(why.contains("different clusters") && why.contains(&wrong), "{why}");
                    }
                    Err(error) => panic!("{error}"),
                }
            }
            assert_eq!(
                (cluster.nodes[&1].asked, cluster.nodes[&2].log.len()),
                (0, 2 * usize::from(is_served))
            );
        }
    }
}

#[test]
fn lanes_have_connections_of_their_own_and_the_client_its_bounds() {
    let mut cluster = cluster(12, 1);
    let options = ClientOptions::new(vec![cluster.address(1)]).connections_per_node(100).in_flight_max(100);
    cluster.client(20, options);
    for lane in 0..100 {
        cluster.ask(20, lane, plain(lane).on_lane(lane as u32));
    }
    let asker = cluster.clients.get_mut(&20).unwrap();
    assert!(!asker.submit(plain(1), 1), "full");
    cluster.until(2 * SECOND, |c| c.done(20).len() == 100);
    assert!(cluster.done(20).iter().all(|d| d.result.is_ok()));
    assert_eq!(cluster.nodes[&1].net.connections(), 2 + 100);
}

#[test]
fn every_request_ends_exactly_once_whatever_breaks() {
    for seed in 0..20 {
        let mut cluster = cluster(seed, 1);
        let mut next = 0;
        for round in 0..200u64 {
            for _ in 0..10 {
                next += 1;
                let request = match next % 3 {
                    0 => ClientRequest::read(P, .., Level::Linearizable).at_most(3000),
                    _ => plain(next),
                };
                cluster.ask(CLIENT, next, request.within(Duration::from_secs(2)));
            }
            cluster.run(10 * MS);
            match (round + seed) % 40 {
                7 => cluster.world.break_connections(CLIENT, 1),
                17 => cluster.elect(1 + round % 3, 1..=3),
                27 => cluster.world.partition(CLIENT, 1 + round % 3),
                37 => cluster.world.heal_all(),
                _ => {}
            }
        }
        cluster.world.heal_all();
        cluster.until(5 * SECOND, |c| c.clients[&CLIENT].core.in_flight() == 0);
        let mut tags: Vec<u64> = cluster.done(CLIENT).iter().map(|d| d.tag).collect();
        tags.sort_unstable();
        assert!(tags.into_iter().eq(1..=next), "seed {seed}");
        // Each acknowledged record was appended once, and no refused or unsent record was appended.
        let mut log: Vec<Bytes> =
            cluster.nodes.values().flat_map(|n| n.log.iter().map(|(_, p)| p.clone())).collect();
        let total = log.len();
        log.sort_unstable();
        log.dedup();
        assert_eq!(log.len(), total, "seed {seed}: no plain append twice");
        for done in cluster.done(CLIENT).iter().filter(|d| d.tag % 3 != 0) {
            let there = log.binary_search(&payload(done.tag)).is_ok();
            match &done.result {
                Ok(_) => assert!(there),
                Err(Error::Unavailable { .. } | Error::Refused(_)) => assert!(!there, "{done:?}"),
                Err(_) => {}
            }
        }
    }
}

/// Regression: the client connected while the new node waited for bootstrap, and mistook that connection for one to its
/// own cluster.
#[test]
fn a_client_sends_nothing_to_another_cluster_that_is_formed_at_its_addresses() {
    for is_other in [true, false] {
        let mut cluster = cluster(31, 1);
        call(&mut cluster, CLIENT, plain(0), SECOND).unwrap();
        (1..=3).for_each(|node| cluster.kill(node));
        let mut unbootstrapped = hello(1);
        let mut bootstrapped = unbootstrapped.bootstrapped.take().unwrap();
        bootstrapped.cluster.0 += u64::from(is_other);
        cluster.start(unbootstrapped);
        cluster.run(SECOND);
        cluster.ask(CLIENT, 1, plain(1));
        cluster.run(SECOND);
        cluster.bootstrap(1, &bootstrapped);
        cluster.node(1).mood = Mood::Leads;
        all_done(&mut cluster, 2, 60 * SECOND);
        assert_eq!(cluster.nodes[&1].log.len(), usize::from(!is_other));
        let error = cluster.done(CLIENT)[1].result.as_ref().err().map(ToString::to_string);
        assert_eq!(error.is_some_and(|error| error.contains("another cluster")), is_other);
    }
}

#[test]
fn a_slow_request_does_not_hold_a_run_back() {
    let mut cluster = Cluster::new(1);
    cluster.limits.requests_in_flight_max = 64;
    let mut cluster = cluster.with_nodes(hello);
    cluster.elect(1, [2, 3]);
    cluster.plain_client(CLIENT);
    call(&mut cluster, CLIENT, plain(0), SECOND).unwrap();
    cluster.node(1).reads_hang = true;
    cluster.ask(CLIENT, 999, ClientRequest::read(P, .., Level::Local));
    let client = cluster.clients.get_mut(&CLIENT).unwrap();
    (1..=64).for_each(|n| assert!(client.submit(plain(n), n)));
    cluster.turn(CLIENT);
    all_done(&mut cluster, 65, 100 * MS);
}
