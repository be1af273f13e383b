//! Tests of consumers that name their zone in `client.rack`, and fetch from a follower there. Durations are in
//! simulated time.

use crate::harness::*;
use tidelog::NodeId;

fn zone(broker: i32) -> String {
    format!("zone-{broker}")
}

/// Starts three brokers, each in its own zone, and produces the record `a`. Returns the leader and a follower too.
fn cluster_in_zones() -> (Harness, i32, i32) {
    let mut harness = Harness::new(1, 3, &[("replication.balance_after", "0s")]);
    for broker in 1..=3 {
        harness.lose_power(broker);
        harness.cluster.config_mut(NodeId(broker as u64)).node.zone = zone(broker);
        harness.start(broker);
    }
    harness.wait(10 * SECOND);
    let leader = harness.leader();
    let racks = harness.call(leader, &metadata_request(TOPIC)).brokers.into_iter().map(|broker| broker.rack);
    assert_eq!(Vec::from_iter(racks), [1, 2, 3].map(|broker| Some(zone(broker))));
    harness.produce(leader, batch(NO_PRODUCER, &["a"])).unwrap();
    (harness, leader, leader % 3 + 1)
}

/// Returns the request of a consumer in the zone of `broker`.
fn request_near(broker: i32, offset: i64) -> fetch::Request {
    fetch::Request { rack: zone(broker), ..fetch_request(offset, 1000) }
}

/// Returns the preferred read replica in a response, and the offsets of its records.
fn outcome(response: fetch::Response) -> Result<(i32, Vec<i64>), Code> {
    let replica = response.topics[0].partitions[0].preferred_replica;
    fetched_records(response).map(|records| (replica, records.iter().map(|(offset, _)| *offset).collect()))
}

fn fetch(
    harness: &mut Harness,
    connection: &mut Connection,
    request: &fetch::Request,
) -> Result<(i32, Vec<i64>), Code> {
    outcome(harness.run(connection.call(request)).unwrap())
}

#[test]
fn consumer_is_sent_to_follower_in_its_zone_and_follows_the_log_there() {
    let (harness, leader, follower) = &mut cluster_in_zones();
    let leader = *leader;
    let follower = *follower;
    for (broker, request, expected) in [
        (leader, request_near(follower, 0), Ok((follower, vec![]))),
        (leader, request_near(follower, 1), Ok((follower, vec![]))),
        (leader, request_near(leader, 0), Ok((-1, vec![0]))),
        (leader, request_near(9, 0), Ok((-1, vec![0]))),
        (follower, request_near(follower, 0), Ok((-1, vec![0]))),
        (follower, request_near(leader, 0), Err(Code::NOT_LEADER)),
        (follower, fetch_request(0, 1000), Err(Code::NOT_LEADER)),
        // Only the leader decides that an offset is out of range.
        (follower, request_near(follower, 2), Ok((leader, vec![]))),
        (leader, request_near(follower, 2), Err(Code::OFFSET_OUT_OF_RANGE)),
    ] {
        assert_eq!(outcome(harness.call(broker, &request)), expected, "{broker}: {request:?}");
    }
    let mut connection = harness.net.connect(follower);
    connection.send(&fetch::Request { max_wait_ms: 30_000, ..request_near(follower, 1) });
    harness.wait(SECOND);
    harness.produce(leader, batch(NO_PRODUCER, &["b"])).unwrap();
    assert_eq!(outcome(harness.run(connection.receive::<fetch::Request>()).unwrap()), Ok((-1, vec![1])));
}

/// Regression test: after two contradictory Metadata responses, librdkafka kept fetching from a former leader.
#[test]
fn consumer_that_ignores_not_leader_is_redirected_to_the_leader() {
    let (harness, leader, follower) = &mut cluster_in_zones();
    let connection = &mut harness.net.connect(*follower);
    let rejected = Err(Code::NOT_LEADER);
    let redirected = Ok((*leader, vec![]));
    // A rejection long ago does not count, and a redirect starts the wait again.
    for (pause, expected) in
        [(0, &rejected), (60, &rejected), (2, &rejected), (2, &redirected), (1, &rejected)]
    {
        harness.wait(pause * SECOND);
        assert_eq!(fetch(harness, connection, &fetch_request(0, 1000)), *expected, "after {pause} s");
    }
}

#[test]
fn leader_serves_consumer_that_comes_back_or_whose_follower_is_down() {
    let (harness, leader, follower) = &mut cluster_in_zones();
    let connection = &mut harness.net.connect(*leader);
    let request = request_near(*follower, 0);
    assert_eq!(fetch(harness, connection, &request), Ok((*follower, vec![])));
    harness.wait(2 * SECOND);
    assert_eq!(fetch(harness, connection, &request), Ok((-1, vec![0])));
    harness.lose_power(*follower);
    harness.wait(5 * SECOND);
    assert_eq!(outcome(harness.call(*leader, &request)), Ok((-1, vec![0])));
}

#[test]
fn follower_that_cannot_keep_up_sends_its_consumer_back() {
    let (harness, leader, follower) = &mut cluster_in_zones();
    let connection = &mut harness.net.connect(*follower);
    let request = request_near(*follower, 1);
    let first_request = fetch::Request { session_epoch: 0, ..request.clone() };
    let session = harness.run(connection.call(&first_request)).unwrap().session;
    assert_ne!(session, 0);
    // A write to another log stalls the follower's disk. It keeps naming its leader, and nothing marks the subscription.
    let other_log = harness.run(harness.net.cluster.open_log("default")).unwrap().partition(0);
    harness.cluster.world().hang_disk(*follower as u64, 3600 * SECOND);
    harness.run(other_log.append("stalls")).unwrap();
    // Each request without news waits for half a second.
    let first_news = (1..60).find_map(|session_epoch| {
        let request = fetch::Request { session, session_epoch, topics: Vec::new(), ..request.clone() };
        harness.run(connection.call(&request)).filter(|response| !response.topics.is_empty())
    });
    assert_eq!(first_news.map(outcome), Some(Ok((*leader, vec![]))));
}
