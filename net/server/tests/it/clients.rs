//! Tests of the client against stub nodes: redirects, retries, unknown outcomes, rejections, ordering and limits
//! (requirements R4 and R8).
//!
//! An *idempotent* append has a session and a sequence number, by which the leader deduplicates it, so the client may
//! resend it. A *non-idempotent* append has neither. If it may have reached a log, the client must report its outcome
//! as unknown instead of resending it.
//!
//! The helpers are called as `start_cluster(seed, leader)`, `elect(leader, followers)` and `submit(client, tag,
//! request)`, where the tag is a number that identifies the request among the results.

use crate::common::requests::*;
use crate::common::*;
use bytes::Bytes;
use std::time::Duration;
use tidelog_net::client::reads::Target;
use tidelog_net::client::wire::ClientRequest;
use tidelog_net::client::{ClientOptions, Error};
use tidelog_protocol::{BusyReason, ConsistencyLevel, Host, InvalidReason, Reply, RequestError, Routes};
use tidelog_types::{Index, NodeId, Offset, PartitionId, Sequence, SessionId, SessionKey};

/// The simulated machine of an additional client.
const SECOND_CLIENT: u64 = 20;

/// Starts three connected nodes, of which `leader` acts as the leader, and a client that knows only node 1's address.
fn start_cluster(seed: u64, leader: u64) -> Cluster {
    let mut cluster = Cluster::of_three(seed);
    let partition_map = std::sync::Arc::new(
        tidelog_metadata::Core::bootstrap(vec![vec![NodeId(leader)]; 8], 1).map().clone(),
    );
    for node in 1..=3 {
        tidelog::internal::transport::MembershipTransport::set_map(
            &mut cluster.node(node).net,
            &partition_map,
        );
        cluster.node(node).mode =
            if node == leader { StubMode::Leader } else { StubMode::Follower(Some(leader)) };
    }
    cluster.add_default_client(CLIENT);
    cluster.until(2 * SECOND, Cluster::all_up);
    cluster
}

/// Runs until `count` requests of the client have finished in total.
fn wait_for_results(cluster: &mut Cluster, count: usize, timeout_ns: u64) {
    let is_done = cluster.run_until(timeout_ns, |c| c.finished(CLIENT).len() >= count);
    assert!(is_done, "only {} of {count} requests have finished", cluster.finished(CLIENT).len());
}

#[test]
fn leader_is_found_by_redirect_and_cached() {
    let mut cluster = start_cluster(1, 3);
    for n in 0..100 {
        cluster.submit(CLIENT, n, non_idempotent_append(n));
        wait_for_results(&mut cluster, n as usize + 1, SECOND);
    }
    assert!(cluster.finished(CLIENT).iter().all(|it| matches!(it.result, Ok(Reply::Appended { .. }))));
    assert_eq!(cluster.nodes[&1].request_count, 1, "only the first request may go to the follower");
    assert_eq!(cluster.nodes[&3].log.len(), 100);
    let dispatcher = &cluster.clients[&CLIENT].dispatcher;
    assert_eq!((dispatcher.nodes().len(), dispatcher.in_flight()), (3, 0));
}

/// The client periodically asks a node for its routes, which list the nodes and the partitions' leaders. Regression
/// test: a client that tailed a log stayed connected to one node while all the nodes that it knew were replaced, and
/// could not find the new nodes.
#[test]
fn client_discovers_new_nodes_without_redirects() {
    let mut cluster = start_cluster(1, 1);
    let address = cluster.address(4);
    let hosts = vec![Host { node: NodeId(4), address: address.into(), ports: vec![] }];
    cluster.node(1).routes = Some(Routes { map_version: 9, hosts, first: PARTITION, partitions: Vec::new() });
    for second in 0..12 {
        cluster.submit(CLIENT, second, non_idempotent_append(second));
        cluster.run(SECOND);
        let address_of_node_4 = cluster.clients[&CLIENT].dispatcher.nodes().remove(&NodeId(4));
        assert!(
            second >= 9 || address_of_node_4.is_none(),
            "the client must refresh its routes only about every ten seconds"
        );
    }
    assert_eq!(cluster.clients[&CLIENT].dispatcher.nodes().get(&NodeId(4)), Some(&address.into()));
}

#[test]
fn pipelined_requests_keep_their_order_and_share_sends() {
    let mut cluster = start_cluster(2, 1);
    for n in 0..5000 {
        cluster.submit(CLIENT, n, non_idempotent_append(n));
    }
    wait_for_results(&mut cluster, 5000, 5 * SECOND);
    let log: Vec<Bytes> = cluster.nodes[&1].log.iter().map(|(_, p)| p.clone()).collect();
    assert!(log.into_iter().eq((0..5000).map(payload)));
    cluster.tick(1); // let node 1 process the completion of its last send
    assert_eq!(cluster.nodes[&1].net.client_bytes(), 0);
}

#[test]
fn coalesced_appends_retry_only_rejected_and_keep_order_on_redirect() {
    let mut cluster = start_cluster(2, 1);
    call(&mut cluster, CLIENT, non_idempotent_append(0), SECOND).unwrap();
    cluster.elect(2, [1, 3]);
    // The client coalesces each range of appends into three requests. It sends the first range to node 1, which is no
    // longer the leader and redirects it. The second range goes to node 2, which rejects every seventh append as busy.
    for (tags, leader_mode, first_receiver) in
        [(1..300, StubMode::Leader, 1), (300..600, StubMode::BusyEvery(7), 2)]
    {
        cluster.node(2).mode = leader_mode;
        let client = cluster.clients.get_mut(&CLIENT).unwrap();
        tags.clone().for_each(|n| assert!(client.submit(non_idempotent_append(n), n)));
        assert_eq!(client.in_flight(), tags.clone().count());
        cluster.tick(CLIENT);
        wait_for_results(&mut cluster, tags.end as usize, SECOND);
        assert_eq!(cluster.nodes[&first_receiver].coalesced_request_count, 3);
    }
    let log = &cluster.nodes[&2].log;
    for finished in &cluster.finished(CLIENT)[1..] {
        let Ok(Reply::Appended { offsets, .. }) = finished.result else { panic!("{finished:?}") };
        assert_eq!(log[offsets.start.0 as usize].1, payload(finished.tag));
        // The redirected appends kept their order. Those that were retried after a busy response may have been
        // overtaken.
        assert!(finished.tag >= 300 || offsets.end.0 == finished.tag);
    }
    let dispatcher = &cluster.clients[&CLIENT].dispatcher;
    // No append is duplicated, and none is still accounted for: only then does the client have room for a huge request.
    assert_eq!((log.len(), dispatcher.in_flight(), dispatcher.has_room(1 << 30)), (599, 0, true));
    cluster.tick(2); // let node 2 process the completion of its last send
    assert_eq!(cluster.nodes[&2].net.client_bytes(), 0);
}

/// Regression: appends submitted after the first redirect overtook those that the follower had yet to reject.
#[test]
fn appends_keep_their_order_across_a_redirect() {
    for seed in 0..20 {
        let mut cluster = start_cluster(seed, 3);
        for n in 0..300 {
            cluster.submit(CLIENT, n, non_idempotent_append(n));
            cluster.run(MS / 50);
        }
        wait_for_results(&mut cluster, 300, SECOND / 5);
        assert!(
            cluster.nodes[&1].request_count > 1,
            "seed {seed}: the test needs several appends to be redirected"
        );
        let log = cluster.nodes[&3].log.iter().map(|(_, payload)| payload.clone());
        assert!(log.eq((0..300).map(payload)), "seed {seed}");
    }
}

#[test]
fn client_retries_until_leader_is_elected() {
    for seed in 0..10 {
        let mut cluster = start_cluster(seed, 1);
        for node in 1..=3 {
            cluster.node(node).mode = StubMode::Follower(None);
        }
        for n in 0..10 {
            cluster.submit(CLIENT, n, non_idempotent_append(n));
        }
        cluster.run(2 * SECOND);
        assert!(cluster.finished(CLIENT).is_empty());
        let request_count: u64 = cluster.nodes.values().map(|n| n.request_count).sum();
        assert!(
            (30..1000).contains(&request_count),
            "the client backs off but keeps retrying: {request_count}"
        );
        cluster.node(2).mode = StubMode::Leader;
        wait_for_results(&mut cluster, 10, SECOND);
        assert!(cluster.finished(CLIENT).iter().all(|it| it.result.is_ok()));
    }
}

/// Two nodes no longer have a replica of the partition, and each redirects to the other because it believes that the
/// other is a member.
#[test]
fn client_finds_leader_despite_redirect_loop() {
    for leader in 1..=3 {
        let mut cluster = start_cluster(leader, leader);
        let first_follower = leader % 3 + 1;
        let second_follower = (leader + 1) % 3 + 1;
        cluster.node(first_follower).mode = StubMode::Follower(Some(second_follower));
        cluster.node(second_follower).mode = StubMode::Follower(Some(first_follower));
        call(&mut cluster, CLIENT, non_idempotent_append(1), 2 * SECOND).unwrap();
    }
}

#[test]
fn redirect_loop_causes_no_retry_storm() {
    let mut cluster = start_cluster(3, 1);
    for (node, leader_hint) in [(1, 2), (2, 3), (3, 1)] {
        cluster.node(node).mode = StubMode::Follower(Some(leader_hint));
    }
    let result =
        call(&mut cluster, CLIENT, non_idempotent_append(1).within(Duration::from_secs(3)), 4 * SECOND);
    assert!(matches!(result, Err(Error::Unavailable { .. })));
    let request_count: u64 = cluster.nodes.values().map(|n| n.request_count).sum();
    assert!(request_count < 200, "{request_count}");
}

#[test]
fn busy_retries_preserve_session_order() {
    for seed in 0..10 {
        let mut cluster = start_cluster(seed, 1);
        cluster.node(1).mode = StubMode::BusyEvery(7);
        for n in 1..=500 {
            cluster.submit(CLIENT, n, idempotent_append(n));
        }
        wait_for_results(&mut cluster, 500, 5 * SECOND);
        for finished in cluster.finished(CLIENT) {
            let Ok(Reply::Appended { position, .. }) = &finished.result else { panic!("{finished:?}") };
            assert_eq!(position.index, Index(finished.tag));
        }
        assert_eq!(cluster.nodes[&1].log.len(), 500);
    }
}

/// If a node stays busy until the timeout, the client returns the node's reason as a typed error.
#[test]
fn busy_until_timeout_reports_reason() {
    let mut cluster = start_cluster(4, 1);
    cluster.node(1).mode = StubMode::BusyEvery(1);
    let error =
        call(&mut cluster, CLIENT, non_idempotent_append(1).within(Duration::from_secs(1)), 2 * SECOND)
            .unwrap_err();
    assert!(matches!(error, Error::Busy { reason: BusyReason::DiskFull, .. }), "{error:?}");
    assert!(error.to_string().contains("busy: the disk is full"), "{error}");
    assert!(cluster.nodes[&1].log.is_empty());
}

#[test]
fn unfillable_sequence_gap_is_reported() {
    let mut cluster = start_cluster(4, 1);
    let gap_error = Error::Rejected(RequestError::SequenceGap { expected: Sequence(1) });
    assert_eq!(call(&mut cluster, CLIENT, idempotent_append(5), SECOND), Err(gap_error));
}

#[test]
fn broken_connection_retries_only_idempotent_appends() {
    for seed in 0..20 {
        let mut cluster = start_cluster(seed, 1);
        // Establish the connection. The node then accepts requests, and crashes before it responds.
        call(&mut cluster, CLIENT, non_idempotent_append(900), SECOND).unwrap();
        cluster.node(1).mode = StubMode::Unresponsive;
        const NON_IDEMPOTENT_TAG: u64 = 1000;
        cluster.submit(CLIENT, NON_IDEMPOTENT_TAG, non_idempotent_append(1000));
        for n in 1..=20 {
            cluster.submit(CLIENT, n, idempotent_append(n));
        }
        cluster.run(200 * MS);
        assert_eq!(cluster.nodes[&1].pending_requests.len(), 21);
        cluster.kill(1);
        cluster.elect(2, [3]);
        wait_for_results(&mut cluster, 22, 4 * SECOND);
        for finished in &cluster.finished(CLIENT)[1..] {
            if finished.tag == NON_IDEMPOTENT_TAG {
                assert!(matches!(finished.result, Err(Error::Unknown { .. })), "{finished:?}");
            } else {
                let Ok(Reply::Appended { position, .. }) = &finished.result else { panic!("{finished:?}") };
                assert_eq!(
                    position.index,
                    Index(finished.tag),
                    "idempotent appends must be appended in order, exactly once"
                );
            }
        }
        assert_eq!(cluster.nodes[&2].log.len(), 20, "the non-idempotent append was not sent again");
    }
}

#[test]
fn leader_stepping_down_reports_unknown_outcome() {
    let mut cluster = start_cluster(5, 1);
    cluster.node(1).mode = StubMode::UnknownOutcome;
    cluster.submit(CLIENT, 1, non_idempotent_append(1));
    cluster.submit(CLIENT, 2, idempotent_append(1));
    wait_for_results(&mut cluster, 1, SECOND);
    assert!(matches!(cluster.finished(CLIENT)[0].result, Err(Error::Unknown { .. })));
    cluster.elect(2, [1]);
    wait_for_results(&mut cluster, 2, 2 * SECOND);
    assert!(cluster.finished(CLIENT)[1].result.is_ok(), "the idempotent retry resolves the outcome");
    assert_eq!(cluster.nodes[&2].log.len(), 1);
}

/// The first attempt has an unknown outcome, and may be in the log of a leader that comes back. The response to a later
/// attempt says nothing about it.
#[test]
fn unknown_outcome_persists_after_retry_is_rejected() {
    let mut cluster = start_cluster(5, 1);
    cluster.node(1).mode = StubMode::UnknownOutcome;
    // The sequence number 3 leaves a gap, so node 2 will reject the retry.
    cluster.submit(CLIENT, 1, idempotent_append(3));
    cluster.run(200 * MS);
    assert!(cluster.finished(CLIENT).is_empty(), "the client keeps retrying");
    cluster.elect(2, [1]);
    wait_for_results(&mut cluster, 1, 2 * SECOND);
    let Err(Error::Unknown { reason }) = &cluster.finished(CLIENT)[0].result else {
        panic!("{:?}", cluster.finished(CLIENT));
    };
    assert!(reason.contains("sequence gap"), "the error includes the later rejection: {reason}");
}

/// A first attempt with an unknown outcome may be in the log, even if a later attempt is rejected. Only two rejections
/// prove that it is not: another payload has the sequence number, or the fencing token is stale.
#[test]
fn only_definitive_rejections_settle_earlier_unknown_attempt() {
    let rejections = [
        RequestError::SessionExpired,
        RequestError::SequenceTooOld,
        RequestError::TokenTooOld { newest: 7 },
        RequestError::NoSuchPartition(PartitionId(8)),
        RequestError::invalid(InvalidReason::Other, "a reason"),
        RequestError::SequenceReused { offset: Offset(7) },
    ];
    for (seed, error) in (20..).zip(rejections) {
        for has_unknown_attempt in [false, true] {
            let mut cluster = start_cluster(seed, 1);
            if has_unknown_attempt {
                cluster.node(1).mode = StubMode::UnknownOutcome;
                cluster.submit(CLIENT, 1, idempotent_append(1));
                assert!(
                    cluster.run_until(SECOND, |c| c.nodes[&1].request_count > 0)
                        && cluster.finished(CLIENT).is_empty()
                );
                cluster.node(1).mode = StubMode::Follower(Some(2));
                cluster.node(2).mode = StubMode::Rejects(error.clone());
            } else {
                cluster.node(1).mode = StubMode::Rejects(error.clone());
                cluster.submit(CLIENT, 1, idempotent_append(1));
            }
            wait_for_results(&mut cluster, 1, 3 * SECOND);
            let is_definitive =
                matches!(error, RequestError::SequenceReused { .. } | RequestError::TokenTooOld { .. });
            let is_outcome_known = !has_unknown_attempt || is_definitive;
            match &cluster.finished(CLIENT)[0].result {
                Err(Error::Rejected(reported)) if is_outcome_known => assert_eq!(*reported, error),
                Err(Error::Unknown { .. }) if !is_outcome_known => {}
                other => panic!(
                    "{error:?}, earlier unknown attempt: {has_unknown_attempt}, unexpected result: {other:?}"
                ),
            }
        }
    }
}

#[test]
fn timeout_is_unknown_if_sent_and_unavailable_if_unsent() {
    let mut cluster = start_cluster(6, 1);
    cluster.node(1).mode = StubMode::Unresponsive;
    let timeout = Duration::from_millis(700);
    cluster.submit(CLIENT, 1, non_idempotent_append(1).within(timeout));
    cluster.submit(CLIENT, 2, idempotent_append(1).within(timeout));
    wait_for_results(&mut cluster, 2, SECOND);
    for finished in cluster.finished(CLIENT) {
        assert!(matches!(finished.result, Err(Error::Unknown { .. })), "{finished:?}");
    }
    // Late responses change nothing.
    cluster.node(1).respond_to_all();
    cluster.run(500 * MS);
    assert_eq!(cluster.finished(CLIENT).len(), 2);

    // No node is left to send to.
    for node in 1..=3 {
        cluster.kill(node);
    }
    cluster.run(SECOND);
    cluster.submit(CLIENT, 3, non_idempotent_append(3).within(timeout));
    cluster.submit(CLIENT, 4, idempotent_append(2).within(timeout));
    cluster.submit(
        CLIENT,
        5,
        ClientRequest::read(PARTITION, Offset(0).., ConsistencyLevel::Linearizable).within(timeout),
    );
    wait_for_results(&mut cluster, 5, 2 * SECOND);
    for finished in &cluster.finished(CLIENT)[2..] {
        assert!(matches!(finished.result, Err(Error::Unavailable { .. })), "{finished:?}");
    }
    assert_eq!(cluster.clients[&CLIENT].in_flight(), 0);
}

#[test]
fn client_abandons_unresponsive_node_before_request_timeout() {
    let mut cluster = start_cluster(7, 1);
    call(&mut cluster, CLIENT, idempotent_append(1), SECOND).unwrap();
    // Node 1 hangs without closing its connections, and node 2 takes over.
    cluster.world.pause(1, Duration::from_secs(60));
    cluster.elect(2, [3]);
    cluster.submit(CLIENT, 1, idempotent_append(1).within(Duration::from_secs(10)));
    cluster.submit(CLIENT, 2, non_idempotent_append(1).within(Duration::from_secs(10)));
    wait_for_results(&mut cluster, 3, 5 * SECOND);
    let result_for = |tag| result_of(&cluster, tag).unwrap();
    assert!(result_for(1).is_ok());
    assert!(matches!(result_for(2), Err(Error::Unknown { .. })));
}

#[test]
fn slow_quorum_is_not_mistaken_for_dead_node() {
    let mut cluster = start_cluster(8, 1);
    // The node does not respond to the append, as if it were waiting for a slow quorum, but it does send keepalives.
    cluster.node(1).mode = StubMode::Unresponsive;
    cluster.submit(CLIENT, 1, non_idempotent_append(1).within(Duration::from_secs(30)));
    cluster.run(20 * SECOND);
    assert!(cluster.finished(CLIENT).is_empty(), "keepalives show that the node is alive");
    cluster.node(1).respond_to_all();
    wait_for_results(&mut cluster, 1, SECOND);
    assert!(cluster.finished(CLIENT)[0].result.is_ok());
}

#[test]
fn targeted_requests_are_served_by_that_node() {
    let mut cluster = start_cluster(9, 1);
    let read = |consistency, target| ClientRequest::read(PARTITION, Offset(3).., consistency).at(target);
    cluster.submit(CLIENT, 1, read(ConsistencyLevel::Local, Target::Node(NodeId(3))));
    cluster.submit(CLIENT, 2, ClientRequest::status(Target::Node(NodeId(2))));
    let address = cluster.address(3);
    cluster.submit(CLIENT, 3, ClientRequest::status(Target::Address(address.into())));
    // A request for a node that does not exist is rejected long before its timeout. This first request is sent before
    // the client has learned the cluster's nodes. The one at the end of the test is sent afterwards, and must get the
    // same error.
    let unknown_node_status =
        || ClientRequest::status(Target::Node(NodeId(17))).within(Duration::from_secs(60));
    cluster.submit(CLIENT, 4, unknown_node_status());
    // A status request concerns no partition, so it cannot target a leader.
    cluster.submit(CLIENT, 5, ClientRequest::status(Target::Leader));
    wait_for_results(&mut cluster, 5, 3 * SECOND);
    let result_for = |tag| result_of(&cluster, tag).unwrap();
    let Ok(Reply::Records(records)) = result_for(1) else { panic!("{:?}", result_for(1)) };
    // The stub responds with one record that has the maximum size of a read.
    assert_eq!(
        (records.offsets.end, records.records.len(), records.records[0].len()),
        (Offset(4), 1, 1 << 20)
    );
    let responding_node = |reply| match reply {
        Ok(Reply::Status(status)) => status.node.get(),
        other => panic!("expected a status, got {other:?}"),
    };
    assert_eq!((responding_node(result_for(2)), responding_node(result_for(3))), (2, 3));
    let Err(Error::Rejected(RequestError::Invalid { reason: InvalidReason::UnknownNode, message: reason })) =
        result_for(4)
    else {
        panic!("{:?}", result_for(4))
    };
    assert!(reason.contains("this cluster has no node 17; its nodes are 1, 2, 3"), "{reason}");
    assert!(matches!(result_for(5), Err(Error::Rejected(RequestError::Invalid { .. }))));
    assert_eq!(cluster.nodes[&3].request_count, 2);
    cluster.submit(CLIENT, 6, unknown_node_status());
    assert_eq!(requests::result_of(&cluster, 6), requests::result_of(&cluster, 4));
}

/// The client tries its seeds to find node 3. It must move on from the addresses that refuse connections, even if their
/// retry delay ends before it has tried the last seed.
#[test]
fn target_node_is_found_despite_dead_seeds() {
    let mut cluster = start_cluster(6, 3);
    cluster.kill(1);
    cluster.kill(2);
    let options = ClientOptions::new((1..=3).map(|n| cluster.world.address(n, PORT)).collect());
    cluster.add_client(SECOND_CLIENT, options.cluster("test"));
    let read =
        ClientRequest::read(PARTITION, Offset(0).., ConsistencyLevel::Local).at(Target::Node(NodeId(3)));
    call(&mut cluster, SECOND_CLIENT, read.within(Duration::from_millis(1500)), 2 * SECOND).unwrap();
}

#[test]
fn session_opens_and_oversized_payload_is_rejected_locally() {
    let mut cluster = start_cluster(10, 2);
    cluster.submit(CLIENT, 1, ClientRequest::open_session(PARTITION, SessionKey(7)));
    let limit = tidelog_types::limits::PAYLOAD_BYTES_MAX;
    cluster.submit(CLIENT, 2, ClientRequest::append(PARTITION, Bytes::from(vec![0u8; limit + 1])));
    cluster.submit(CLIENT, 3, ClientRequest::append(PARTITION, Bytes::from(vec![9u8; limit])));
    wait_for_results(&mut cluster, 3, 2 * SECOND);
    let result_for = |tag| result_of(&cluster, tag).unwrap();
    assert!(matches!(result_for(1), Ok(Reply::SessionOpened { session: SessionId(9), .. })));
    let too_large = RequestError::TooLarge { bytes: limit as u64 + 1, limit: limit as u64 };
    assert_eq!(result_for(2), Err(Error::Rejected(too_large)));
    assert!(result_for(3).is_ok());
    assert!(cluster.nodes[&2].log[0].1 == vec![9u8; limit]);
}

#[test]
fn node_of_another_cluster_rejects_client() {
    let mut cluster = start_cluster(11, 1);
    cluster.add_client(SECOND_CLIENT, ClientOptions::new(vec![cluster.address(1)]).cluster("other"));
    let result = call(
        &mut cluster,
        SECOND_CLIENT,
        non_idempotent_append(1).within(Duration::from_secs(1)),
        2 * SECOND,
    );
    let Err(Error::Unavailable { reason }) = result else { panic!("expected the error `Unavailable`") };
    assert!(reason.contains("this is cluster \"test\", not \"other\""), "{reason}");
    assert_eq!(cluster.nodes[&1].request_count, 0);
}

/// Regression: a node of a test cluster was given an address that clients of another cluster still listed, and accepted
/// their records.
#[test]
fn seeds_from_two_clusters_require_cluster_name() {
    // Node 1 is replaced by a node of another cluster. The client can tell which seeds are right only if it expects a
    // name and the two clusters have different names.
    for (other_cluster_name, expected_name, is_served) in
        [("other", "", false), ("other", "test", true), ("test", "test", false)]
    {
        for seed_order in [[1, 2, 3], [3, 2, 1]] {
            let mut cluster = start_cluster(32, 2);
            cluster.kill(1);
            let mut foreign_hello = hello(1);
            foreign_hello.cluster_name = other_cluster_name.into();
            foreign_hello.bootstrapped.as_mut().unwrap().cluster.0 += 1;
            cluster.start(foreign_hello);
            cluster.node(1).mode = StubMode::Leader;
            let seeds = seed_order.map(|node| cluster.address(node)).to_vec();
            cluster.add_client(SECOND_CLIENT, ClientOptions::new(seeds).cluster(expected_name));
            for n in 0..2 {
                match call(&mut cluster, SECOND_CLIENT, non_idempotent_append(n), SECOND) {
                    Ok(_) => assert!(is_served),
                    Err(Error::Rejected(error)) if !is_served => {
                        let reason = error.to_string();
                        let wrong_address = cluster.address(1).to_string();
                        assert!(
                            reason.contains("different clusters") && reason.contains(&wrong_address),
                            "{reason}"
                        );
                    }
                    Err(error) => panic!("{error}"),
                }
            }
            assert_eq!(
                (cluster.nodes[&1].request_count, cluster.nodes[&2].log.len()),
                (0, 2 * usize::from(is_served))
            );
        }
    }
}

/// A request's lane selects which of the client's connections to a node it uses.
#[test]
fn each_lane_has_own_connection_and_in_flight_limit_applies() {
    let mut cluster = start_cluster(12, 1);
    let options = ClientOptions::new(vec![cluster.address(1)]).connections_per_node(100).in_flight_max(100);
    cluster.add_client(SECOND_CLIENT, options);
    for lane in 0..100 {
        cluster.submit(SECOND_CLIENT, lane, non_idempotent_append(lane).on_lane(lane as u32));
    }
    let client = cluster.clients.get_mut(&SECOND_CLIENT).unwrap();
    assert!(
        !client.submit(non_idempotent_append(1), 1),
        "the client must reject a request beyond its in-flight limit"
    );
    cluster.until(2 * SECOND, |c| c.finished(SECOND_CLIENT).len() == 100);
    assert!(cluster.finished(SECOND_CLIENT).iter().all(|it| it.result.is_ok()));
    // Two peers, and one connection for each lane.
    assert_eq!(cluster.nodes[&1].net.connections(), 2 + 100);
}

#[test]
fn every_request_completes_exactly_once_under_faults() {
    for seed in 0..20 {
        let mut cluster = start_cluster(seed, 1);
        let mut last_tag = 0;
        for round in 0..200u64 {
            for _ in 0..10 {
                last_tag += 1;
                let request = match last_tag % 3 {
                    0 => ClientRequest::read(PARTITION, .., ConsistencyLevel::Linearizable)
                        .with_bytes_max(3000),
                    _ => non_idempotent_append(last_tag),
                };
                cluster.submit(CLIENT, last_tag, request.within(Duration::from_secs(2)));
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
        cluster.until(5 * SECOND, |c| c.clients[&CLIENT].in_flight() == 0);
        let mut tags: Vec<u64> = cluster.finished(CLIENT).iter().map(|it| it.tag).collect();
        tags.sort_unstable();
        assert!(tags.into_iter().eq(1..=last_tag), "seed {seed}");
        // Each acknowledged record was appended once, and no rejected or unsent record was appended.
        let mut log: Vec<Bytes> =
            cluster.nodes.values().flat_map(|n| n.log.iter().map(|(_, p)| p.clone())).collect();
        let total = log.len();
        log.sort_unstable();
        log.dedup();
        assert_eq!(log.len(), total, "seed {seed}: no non-idempotent append is duplicated");
        for finished in cluster.finished(CLIENT).iter().filter(|it| it.tag % 3 != 0) {
            let is_in_log = log.binary_search(&payload(finished.tag)).is_ok();
            match &finished.result {
                Ok(_) => assert!(is_in_log),
                Err(Error::Unavailable { .. } | Error::Rejected(_)) => assert!(!is_in_log, "{finished:?}"),
                Err(_) => {}
            }
        }
    }
}

/// Regression test: the client connected to a new node that had not been bootstrapped (had not formed a cluster) yet.
/// When the node then formed another cluster, the client mistook that connection for one to its own cluster.
#[test]
fn client_sends_nothing_to_new_cluster_at_same_addresses() {
    for is_other_cluster in [true, false] {
        let mut cluster = start_cluster(31, 1);
        call(&mut cluster, CLIENT, non_idempotent_append(0), SECOND).unwrap();
        (1..=3).for_each(|node| cluster.kill(node));
        let mut new_hello = hello(1);
        let mut record = new_hello.bootstrapped.take().unwrap();
        record.cluster.0 += u64::from(is_other_cluster);
        cluster.start(new_hello);
        cluster.run(SECOND);
        cluster.submit(CLIENT, 1, non_idempotent_append(1));
        cluster.run(SECOND);
        cluster.bootstrap(1, &record);
        cluster.node(1).mode = StubMode::Leader;
        wait_for_results(&mut cluster, 2, 60 * SECOND);
        assert_eq!(cluster.nodes[&1].log.len(), usize::from(!is_other_cluster));
        let error = cluster.finished(CLIENT)[1].result.as_ref().err().map(ToString::to_string);
        assert_eq!(error.is_some_and(|error| error.contains("a different cluster")), is_other_cluster);
    }
}

#[test]
fn slow_request_does_not_block_coalesced_appends() {
    let mut cluster = Cluster::new(1);
    cluster.limits.requests_in_flight_max = 64;
    let mut cluster = cluster.with_nodes(hello);
    cluster.elect(1, [2, 3]);
    cluster.add_default_client(CLIENT);
    call(&mut cluster, CLIENT, non_idempotent_append(0), SECOND).unwrap();
    cluster.node(1).reads_hang = true;
    // The read holds one of the connection's 64 request slots. A coalesced request with all 64 appends would not fit
    // until the read ends.
    cluster.submit(CLIENT, 999, ClientRequest::read(PARTITION, .., ConsistencyLevel::Local));
    let client = cluster.clients.get_mut(&CLIENT).unwrap();
    (1..=64).for_each(|n| assert!(client.submit(non_idempotent_append(n), n)));
    cluster.tick(CLIENT);
    wait_for_results(&mut cluster, 65, 100 * MS);
}
