//! Tests of the metrics and the alarms for Kafka clients.

use crate::groups::commit;
use crate::harness::*;
use std::time::Duration;
use tidelog::NodeId;
use tidelog::logs::LogChange;
use tidelog::status::{AlarmKind, KafkaReport, RequestReport};

/// Returns the last report of a broker's gateway.
pub(crate) fn gateway_report(harness: &Harness, broker: i32) -> KafkaReport {
    harness.cluster.config_and_handles(NodeId(broker as u64)).1.reports()[0].kafka.clone().unwrap()
}

/// Returns the text of an active alarm of a broker.
pub(crate) fn alarm(harness: &Harness, broker: i32, kind: AlarmKind) -> Option<String> {
    let reports = harness.cluster.config_and_handles(NodeId(broker as u64)).1.reports();
    reports[0].alarms.iter().find(|alarm| alarm.kind == kind).map(|alarm| alarm.text.clone())
}

/// Returns the requests that have reached the only shard of broker 1 by one way.
fn shard_requests(harness: &Harness, via: &str) -> RequestReport {
    let reports = harness.cluster.config_and_handles(NodeId(1)).1.reports();
    reports[0].traffic.requests.iter().find(|way| way.via == via).unwrap().clone()
}

/// Regression: no metric moved under a load from Kafka clients.
#[test]
fn requests_latencies_and_errors_of_kafka_clients_are_counted() {
    let mut harness = Harness::new(1, 1, &[]);
    harness.run(harness.net.cluster.alter_log(TOPIC, LogChange::new().record_bytes_max(Some(1024)))).unwrap();
    harness.wait(2 * SECOND);
    (0..200).for_each(|_| _ = harness.produce(1, batch(NO_PRODUCER, &["small"])).unwrap());
    let large = batch(NO_PRODUCER, &[&"large".repeat(1000)]);
    assert_eq!(harness.produce(1, large.clone()), Err(Code::MESSAGE_TOO_LARGE));
    // With `acks=0`, the client learns of the error only because its connection is closed.
    let unacknowledged = produce::Request { acks: 0, ..produce_request(large) };
    assert!(harness.run(harness.net.connect(1).call(&unacknowledged)).is_none());
    assert_eq!(fetched_records(harness.call(1, &fetch_request(0, 1 << 20))).unwrap().len(), 200);
    let mut consumer = harness.net.connect(1);
    harness.run(consumer.call(&fetch_request(200, 1 << 20))).unwrap();
    harness.wait(3 * SECOND);

    let kafka = shard_requests(&harness, "kafka");
    assert_eq!([kafka.requests["append"], kafka.append_us.count(), kafka.errors["invalid"]], [202, 200, 2]);
    assert!(kafka.requests["read"] >= 2 && kafka.append_us.sum() > 0);
    // The gateway's own requests, such as those for the routes, count for nobody.
    assert_eq!(kafka.requests.values().sum::<u64>(), 202 + kafka.requests["read"]);
    assert_eq!(shard_requests(&harness, "embedded").requests.values().sum::<u64>(), 0);

    let gateway = gateway_report(&harness, 1);
    let [produces, fetches] = ["Produce", "Fetch"].map(|api| &gateway.apis[api]);
    assert_eq!([produces.duration_us.count(), fetches.duration_us.count()], [202, 2]);
    assert_eq!(produces.errors, [("MESSAGE_TOO_LARGE".to_owned(), 2)].into());
    assert!(fetches.errors.is_empty() && fetches.duration_us.sum() >= 500_000, "the long poll counts");
    assert!(gateway.received_bytes > 200 * 70 + 2 * 5000 && gateway.sent_bytes > 200 * 70, "{gateway:?}");
    assert_eq!(gateway.connections, 1);
}

#[test]
fn memory_of_partly_received_request_is_reported() {
    let mut harness = Harness::new(1, 1, &[]);
    let request = encode_request(&produce_request(vec![0; 500_000].into()), 9);
    let connection = harness.net.connect(1);
    connection.requests.unbounded_send(request[..400_000].to_vec().into()).unwrap();
    harness.wait(3 * SECOND);
    assert!(gateway_report(&harness, 1).memory_bytes >= 400_000);
    drop(connection);
    harness.wait(3 * SECOND);
    assert_eq!(gateway_report(&harness, 1).memory_bytes, 0);
}

/// Joins the group as its only member, with a session of a minute, and takes partition 0 of the topic.
fn join_and_assign(harness: &mut Harness, broker: i32) -> join_group::Response {
    harness.wait(SECOND);
    let request = join_group::Request { session_timeout_ms: 60_000, ..join_request("", Some("only")) };
    let joined = harness.call(broker, &request);
    let mut sync = sync_request(&joined);
    sync.assignments[0].assignment = "\0\0\0\0\0\x01\0\x06orders\0\0\0\x01\0\0\0\0".into();
    assert_eq!(harness.call(broker, &sync).code, Code::NONE);
    joined
}

#[test]
fn coordinator_reports_lag_and_raises_alarm_for_stuck_group() {
    let mut harness = Harness::new(1, 3, &[("test_hooks", "admin.group_stall=30s")]);
    let (leader, coordinator) = (harness.leader(), harness.coordinator());
    harness.produce(leader, batch(NO_PRODUCER, &["a"; 10])).unwrap();
    let joined = join_and_assign(&mut harness, coordinator);
    // Waits, and returns the group's lag in the topic and the text of the alarm.
    let observe = |harness: &mut Harness, seconds| {
        harness.wait(Duration::from_secs(seconds));
        let groups = gateway_report(harness, coordinator).groups;
        let [lag] = &groups.topic_lags[..] else { panic!("{groups:?}") };
        assert_eq!((&*lag.group, &*lag.topic, lag.lag_records), ("billing", TOPIC, groups.lag_records));
        (lag.lag_records, alarm(harness, coordinator, AlarmKind::GroupStuck))
    };
    assert_eq!(observe(&mut harness, 8), (10, None), "without a commit, all records count");
    assert_eq!(gateway_report(&harness, coordinator).groups.rebalances, 1);
    assert_eq!((1..=3).map(|broker| gateway_report(&harness, broker).groups.count).sum::<u64>(), 1);

    assert_eq!(commit(&mut harness, coordinator, &joined, 4), Code::NONE);
    assert_eq!(observe(&mut harness, 28), (6, None));
    let (_, text) = observe(&mut harness, 15);
    assert!(text.as_ref().unwrap().contains("\"billing\" has made no progress in orders/0"), "{text:?}");
    // The consumer has crashed, so its session expires. That does not resolve anything.
    assert!(observe(&mut harness, 25).1.is_some());
    assert_eq!(gateway_report(&harness, coordinator).groups.most_lagging[0].state, "Empty");

    let joined = join_and_assign(&mut harness, coordinator);
    assert_eq!(commit(&mut harness, coordinator, &joined, 10), Code::NONE);
    assert_eq!(observe(&mut harness, 8), (0, None));
}
