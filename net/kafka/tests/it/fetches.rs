//! Tests of Fetch requests that wait, that have many partitions, or that belong to a fetch session. Durations are in
//! simulated time.

use crate::fake_tls::{FakeTls, connect_as};
use crate::harness::*;
use std::sync::Arc;
use std::time::Duration;
use tidelog::logs::LogChange;
use tidelog::{LogOptions, NodeId, Offset};
use tidelog_metadata::{AccountChange, Grant, PermissionKind};

/// The longest wait that the gateway allows, which no test expects to pass.
const LONG_WAIT_MS: i32 = 30_000;
/// Leaves room for three reads of the largest size, or about 200 of the smallest.
const LITTLE_MEMORY: (&str, &str) = ("kafka.memory", "16MiB");

/// Starts one broker whose `TOPIC` has this many partitions.
fn broker_with_partitions(partitions: u32, settings: &[(&str, &str)]) -> Harness {
    let mut harness = Harness::new(1, 1, settings);
    harness.run(harness.net.cluster.alter_log(TOPIC, LogChange::new().partitions(partitions))).unwrap();
    harness.wait(SECOND);
    harness
}

fn produce_to(harness: &mut Harness, broker: i32, index: i32, value: &str) {
    let mut request = produce_request(batch(NO_PRODUCER, &[value]));
    request.topics[0].partitions[0].index = index;
    produce_result(harness.call(broker, &request)).unwrap();
}

/// Returns a request without a session for these partitions of `TOPIC`, each with its offset.
fn request(max_wait_ms: i32, offsets: impl IntoIterator<Item = (i32, i64)>) -> fetch::Request {
    let partition =
        |(index, offset)| fetch::Partition { index, offset, max_bytes: 2 << 20, ..Default::default() };
    let topics = vec![Topic { name: TOPIC.into(), partitions: offsets.into_iter().map(partition).collect() }];
    fetch::Request { max_wait_ms, min_bytes: 1, max_bytes: 16 << 20, topics, ..Default::default() }
}

fn from_start(partitions: i32) -> impl Iterator<Item = (i32, i64)> {
    (0..partitions).map(|index| (index, 0))
}

fn partitions(response: &fetch::Response) -> impl Iterator<Item = &fetch::PartitionData> {
    response.topics.iter().flat_map(|topic| &topic.partitions)
}

/// A partition's start and end offsets, or its error.
type PartitionBounds = Result<(i64, i64), Code>;

/// Returns each partition in a response with its error, or with its start and end offsets.
fn bounds(response: &fetch::Response) -> Vec<(i32, PartitionBounds)> {
    partitions(response)
        .map(|it| (it.index, to_result(it.code, (it.start_offset, it.high_watermark))))
        .collect()
}

fn with_records(response: &fetch::Response) -> Vec<i32> {
    partitions(response).filter(|it| !it.records.is_empty()).map(|it| it.index).collect()
}

/// Receives a Fetch response, which must arrive within `time_max`.
fn receive(harness: &mut Harness, connection: &mut Connection, time_max: Duration) -> fetch::Response {
    let clock = harness.net.cluster.backend().clock().clone();
    let started_at = clock.now();
    let response = harness.run(connection.receive::<fetch::Request>()).unwrap();
    let time = clock.now().since(started_at);
    assert!(time <= time_max, "the response took {time:?}");
    response
}

/// A consumer with a fetch session.
struct Consumer {
    connection: Connection,
    session: i32,
    epoch: i32,
}

impl Consumer {
    /// Opens a session on the first partitions of `TOPIC`. Its ID is 0 if the broker has declined.
    fn open(harness: &mut Harness, broker: i32, partition_count: i32) -> Consumer {
        let mut consumer = Consumer { connection: harness.net.connect(broker), session: 0, epoch: 0 };
        let response = consumer.call(harness, request(0, from_start(partition_count)));
        assert_eq!(partitions(&response).count() as i32, partition_count);
        Consumer { session: response.session, ..consumer }
    }

    fn send(&mut self, request: fetch::Request) {
        self.connection.send(&fetch::Request { session: self.session, session_epoch: self.epoch, ..request });
        self.epoch += 1;
    }

    fn call(&mut self, harness: &mut Harness, request: fetch::Request) -> fetch::Response {
        self.send(request);
        receive(harness, &mut self.connection, SECOND)
    }
}

#[test]
fn idle_partitions_are_fetched_without_their_shard() {
    let harness = &mut broker_with_partitions(50, &[]);
    let mut consumer = Consumer::open(harness, 1, 50);
    let mut sessionless = harness.net.connect(1);
    harness.run(sessionless.call(&request(0, from_start(50)))).unwrap();
    // Any read would now wait until the pause ends.
    harness.cluster.world().pause(1, 2 * SECOND);
    assert_eq!(bounds(&consumer.call(harness, request(100, []))), []);
    sessionless.send(&request(100, from_start(50)));
    let expected = Vec::from_iter((0..50).map(|index| (index, Ok((0, 0)))));
    assert_eq!(bounds(&receive(harness, &mut sessionless, SECOND / 2)), expected);
}

#[test]
fn every_commit_wakes_all_waiting_consumers_while_metadata_stays_correct() {
    // The shard's inbox has no room for the reads of all consumers.
    let harness = &mut broker_with_partitions(20, &[("test_hooks", "limits.inbox=16")]);
    let mut consumers = Vec::from_iter((0..40).map(|_| Consumer::open(harness, 1, 20)));
    for offset in 0..3 {
        consumers.iter_mut().for_each(|consumer| consumer.send(request(LONG_WAIT_MS, [(7, offset)])));
        harness.wait(SECOND / 10);
        produce_to(harness, 1, 7, "a");
        let metadata = harness.call(1, &metadata_request(TOPIC));
        assert_eq!(metadata.topics[0].partitions.iter().filter(|it| it.leader == 1).count(), 20);
        for consumer in &mut consumers {
            let response = receive(harness, &mut consumer.connection, SECOND / 10);
            assert_eq!(
                (bounds(&response), with_records(&response)),
                (vec![(7, Ok((0, offset + 1)))], vec![7])
            );
        }
        // The other subscriptions to the partition outlive this one.
        consumers.pop();
    }
}

#[test]
fn request_collects_commits_until_it_has_minimum_size() {
    let harness = &mut broker_with_partitions(3, &[]);
    let mut consumer = Consumer::open(harness, 1, 3);
    let min_bytes = 3 * batch(NO_PRODUCER, &["a"]).len() as i32;
    consumer.send(fetch::Request { min_bytes, ..request(LONG_WAIT_MS, []) });
    for index in [2, 0, 2] {
        harness.wait(SECOND);
        produce_to(harness, 1, index, "a");
    }
    let response = receive(harness, &mut consumer.connection, SECOND / 10);
    assert_eq!(bounds(&response), [(0, Ok((0, 1))), (2, Ok((0, 2)))]);
    assert_eq!(partitions(&response).map(|it| it.records.len() as i32).sum::<i32>(), min_bytes);
}

#[test]
fn partitions_are_served_in_order_of_request_and_in_turn_within_session() {
    let harness = &mut broker_with_partitions(3, &[]);
    (0..3).for_each(|index| produce_to(harness, 1, index, "a"));
    // Only the first batch of a response may exceed its limit.
    let one_batch =
        |order: &[i32]| fetch::Request { max_bytes: 1, ..request(0, order.iter().map(|it| (*it, 0))) };
    // librdkafka rotates its list in each request, and relies on the broker to keep that order.
    let mut connection = harness.net.connect(1);
    for order in [[0, 1], [1, 0], [0, 1], [0, 1]] {
        let response = harness.run(connection.call(&one_batch(&order))).unwrap();
        assert_eq!(bounds(&response), order.map(|index| (index, Ok((0, 1)))));
        assert_eq!(with_records(&response), [order[0]]);
    }
    let mut consumer = Consumer::open(harness, 1, 3);
    assert_eq!([(); 4].map(|()| with_records(&consumer.call(harness, one_batch(&[])))), [[0], [1], [2], [0]]);
}

#[test]
fn session_reports_trim_deletion_and_recreation_of_idle_partition() {
    let harness = &mut Harness::new(1, 1, &[]);
    let log = harness.log();
    let cluster = harness.net.cluster.clone();
    (0..2).for_each(|_| produce_to(harness, 1, 0, "old"));
    let mut consumer = Consumer::open(harness, 1, 1);
    assert_eq!(bounds(&consumer.call(harness, request(0, [(0, 2)]))), []);
    harness.run(log.trim(Offset(1))).unwrap();
    assert_eq!(bounds(&consumer.call(harness, request(0, []))), [(0, Ok((1, 2)))]);

    consumer.send(request(LONG_WAIT_MS, []));
    harness.run(cluster.delete_log(TOPIC)).unwrap();
    assert_eq!(bounds(&receive(harness, &mut consumer.connection, SECOND)), [(0, Err(Code::NOT_LEADER))]);
    harness.wait(5 * SECOND);
    assert_eq!(bounds(&consumer.call(harness, request(0, []))), [(0, Err(Code::UNKNOWN_TOPIC_OR_PARTITION))]);

    harness.run(cluster.create_log(TOPIC, LogOptions::until_trimmed())).unwrap();
    harness.leader();
    produce_to(harness, 1, 0, "new");
    assert_eq!(bounds(&consumer.call(harness, request(0, []))), [(0, Err(Code::OFFSET_OUT_OF_RANGE))]);
    assert_eq!(fetched_records(consumer.call(harness, request(0, [(0, 0)]))), Ok(vec![(0, "new".into())]));
}

#[test]
fn session_follows_topic_that_was_recreated_between_two_requests() {
    let harness = &mut Harness::new(1, 1, &[]);
    let mut consumer = Consumer::open(harness, 1, 1);
    let cluster = harness.net.cluster.clone();
    harness.run(cluster.delete_log(TOPIC)).unwrap();
    harness.wait(5 * SECOND);
    harness.run(cluster.create_log(TOPIC, LogOptions::until_trimmed())).unwrap();
    harness.leader();
    produce_to(harness, 1, 0, "new");
    assert_eq!(fetched_records(consumer.call(harness, request(0, []))), Ok(vec![(0, "new".into())]));
}

#[test]
fn waiting_session_learns_of_lost_leadership_and_resumes_when_it_returns() {
    let harness = &mut Harness::new(1, 3, &[]);
    let leader = harness.leader();
    let log = harness.log();
    let mut consumer = Consumer::open(harness, leader, 1);
    consumer.send(request(LONG_WAIT_MS, []));
    // A leader that is cut off steps down without any commit.
    harness.cluster.isolate(NodeId(leader as u64));
    assert_eq!(bounds(&receive(harness, &mut consumer.connection, 2 * SECOND)), [(0, Err(Code::NOT_LEADER))]);
    harness.cluster.heal();
    harness.wait(3 * SECOND);
    harness.run(log.append("a")).unwrap();
    harness.run(log.transfer_leadership(Some(NodeId(leader as u64)))).unwrap();
    assert_eq!(fetched_records(consumer.call(harness, request(0, []))), Ok(vec![(0, "a".into())]));
}

#[test]
fn session_gets_records_only_while_client_has_permission() {
    let harness = &mut Harness::new(1, 1, &[]);
    harness.tls = Some(Arc::new(FakeTls));
    harness.start(1);
    let change_account = |harness: &mut Harness, change: fn(Vec<Grant>) -> AccountChange| {
        let change = change(vec![Grant::exact(PermissionKind::ReadLogs, TOPIC)]);
        harness.run(harness.cluster.client().consistent_core().change_account("shop", change)).unwrap();
        harness.wait(SECOND);
    };
    let mut consumer = Consumer { connection: connect_as(&harness.net, 1, "shop"), session: 0, epoch: 0 };
    let denied = consumer.call(harness, request(0, from_start(1)));
    assert_eq!(bounds(&denied), [(0, Err(Code::TOPIC_AUTHORIZATION_FAILED))]);
    consumer.session = denied.session;
    change_account(harness, AccountChange::Grant);
    assert_eq!(bounds(&consumer.call(harness, request(0, []))), [(0, Ok((0, 0)))]);
    consumer.send(request(LONG_WAIT_MS, []));
    change_account(harness, AccountChange::Withdraw);
    produce_to(harness, 1, 0, "secret");
    assert!(harness.run(consumer.connection.receive::<fetch::Request>()).is_none());
}

#[test]
fn session_is_unknown_on_other_connections() {
    let harness = &mut Harness::new(1, 1, &[]);
    let mut consumer = Consumer::open(harness, 1, 1);
    let mut reconnected = Consumer { connection: harness.net.connect(1), ..consumer };
    assert_eq!(reconnected.call(harness, request(0, [])).code, Code::FETCH_SESSION_ID_NOT_FOUND);
    // A client then asks to replace its session, which does not affect a session of another connection.
    reconnected.epoch = 0;
    let new_session = reconnected.call(harness, request(0, from_start(1))).session;
    assert!(![0, consumer.session].contains(&new_session));
    assert_eq!(consumer.call(harness, request(0, [])).session, consumer.session);
}

#[test]
fn sessions_are_limited_by_memory_that_closed_connections_return() {
    let harness = &mut Harness::new(1, 1, &[LITTLE_MEMORY]);
    // Partitions that do not exist take memory too. There is room for about 8,700.
    let [first, mut second] = [(); 2].map(|()| Consumer::open(harness, 1, 4500));
    assert!(first.session != 0 && second.session == 0);
    produce_to(harness, 1, 0, "a");
    second.epoch = -1;
    assert_eq!(with_records(&second.call(harness, request(0, from_start(4500)))), [0]);
    drop(first);
    harness.wait(SECOND / 10);
    assert_ne!(Consumer::open(harness, 1, 4500).session, 0);
}

#[test]
fn fetch_waits_for_memory_only_until_its_deadline() {
    let harness = &mut Harness::new(1, 3, &[LITTLE_MEMORY, ("replication.election_timeout", "3s")]);
    let leader = harness.leader();
    produce_to(harness, leader, 0, "a");
    let mut consumer = Consumer::open(harness, leader, 1);
    // The first read of a connection needs a quorum, so these requests hold their memory while the leader is cut off.
    harness.cluster.isolate(NodeId(leader as u64));
    let stuck = [(); 256].map(|()| harness.net.connect(leader));
    stuck.iter().for_each(|connection| connection.send(&request(0, from_start(1))));
    harness.wait(SECOND / 10);
    consumer.send(request(200, []));
    assert_eq!(bounds(&receive(harness, &mut consumer.connection, SECOND / 4)), []);
    harness.cluster.heal();
    consumer.send(request(LONG_WAIT_MS, []));
    assert_eq!(with_records(&receive(harness, &mut consumer.connection, 2 * SECOND)), [0]);
}

#[test]
fn requests_that_wait_for_large_minimum_size_leave_memory_for_others() {
    let harness = &mut Harness::new(1, 1, &[LITTLE_MEMORY]);
    produce_to(harness, 1, 0, &"x".repeat(1500 << 10));
    let greedy = [(); 5].map(|()| harness.net.connect(1));
    let insatiable = fetch::Request { min_bytes: i32::MAX, ..request(LONG_WAIT_MS, from_start(1)) };
    greedy.iter().for_each(|connection| connection.send(&insatiable));
    harness.wait(SECOND / 10);
    assert_eq!(with_records(&harness.call(1, &request(500, from_start(1)))), [0]);
}

/// Regression: every read reserved 2 MiB, so most of these responses were empty.
#[test]
fn simultaneous_small_fetches_all_get_their_records() {
    let harness = &mut broker_with_partitions(32, &[]);
    (0..32).for_each(|index| produce_to(harness, 1, index, "small"));
    let mut connections = [(); 60].map(|()| harness.net.connect(1));
    connections.iter().for_each(|connection| connection.send(&request(0, from_start(32))));
    for connection in &mut connections {
        assert_eq!(with_records(&receive(harness, connection, SECOND)), Vec::from_iter(0..32));
    }
}

/// The first read of a partition is small, and the request has no time to wait for another attempt.
#[test]
fn response_is_filled_whatever_the_sizes_of_the_batches() {
    let harness = &mut broker_with_partitions(2, &[]);
    for (index, bytes) in [(0, 10), (0, 100 << 10), (0, 10), (0, 900 << 10), (1, 1500 << 10), (1, 10)] {
        produce_to(harness, 1, index, &"x".repeat(bytes));
    }
    let response = harness.call(1, &request(0, from_start(2)));
    let kibibytes = Vec::from_iter(partitions(&response).map(|partition| partition.records.len() >> 10));
    assert_eq!(kibibytes, [1000, 1500]);
}
