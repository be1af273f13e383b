//! Tests of the admin APIs for leaders, disks and producers.

use crate::fake_tls::{FakeTls, connect_as};
use crate::harness::*;
use std::sync::Arc;
use tidelog::NodeId;
use tidelog::logs::LogChange;
use tidelog_metadata::{AccountChange, Grant, PermissionKind};

/// Kafka's codes for the types of elections.
const PREFERRED: i8 = 0;
const UNCLEAN: i8 = 1;
/// Without balancing, a leadership stays where a test has moved it.
const NO_BALANCING: (&str, &str) = ("replication.balance_after", "0s");

fn election_request(election_type: i8, topics: Option<Vec<Topic<i32>>>) -> elect_leaders::Request {
    elect_leaders::Request { election_type, topics, timeout_ms: 10_000 }
}

fn elect(harness: &mut Harness, broker: i32, election_type: i8) -> Code {
    harness.call(broker, &election_request(election_type, Some(single_partition(0)))).topics[0].partitions[0]
        .code
}

#[test]
fn metadata_lists_preferred_leader_first() {
    let harness = &mut Harness::new(1, 3, &[]);
    harness.run(harness.net.cluster.alter_log(TOPIC, LogChange::new().partitions(6))).unwrap();
    harness.wait(SECOND);
    let log = harness.run(harness.net.cluster.open_log(TOPIC)).unwrap();
    let partitions = harness.call(1, &metadata_request(TOPIC)).topics.remove(0).partitions;
    let map = harness.cluster.config_and_handles(NodeId(1)).1.catalog().map.unwrap();
    let preferred = log.info().partitions.iter().map(|id| map.entry(id).unwrap().preferred_leader.0 as i32);
    assert_eq!(Vec::from_iter(partitions.iter().map(|it| it.replicas[0])), Vec::from_iter(preferred));
    assert!(partitions.iter().any(|it| it.replicas[0] != 1));
}

#[test]
fn election_returns_leadership_to_preferred_leader_and_is_never_unclean() {
    let harness = &mut Harness::new(1, 3, &[NO_BALANCING]);
    harness.wait(SECOND);
    let log = harness.log();
    let replicas = harness.call(1, &metadata_request(TOPIC)).topics[0].partitions[0].replicas.clone();
    let [preferred, other, third] = replicas[..] else { panic!("{replicas:?}") };
    for topics in [Some(single_partition(0)), None] {
        // A new leader accepts a transfer once its peers have reported their disks' health.
        harness.wait(SECOND);
        harness.run(log.transfer_leadership(Some(NodeId(other as u64)))).unwrap();
        let response = harness.call(third, &election_request(PREFERRED, topics));
        let topic = response.topics.iter().find(|topic| topic.name == TOPIC).unwrap();
        assert_eq!(topic.partitions[0].code, Code::NONE);
        assert_eq!(harness.cluster.leader(log.id()), NodeId(preferred as u64));
    }
    assert!(harness.call(third, &election_request(PREFERRED, None)).topics.is_empty());
    assert_eq!([PREFERRED, UNCLEAN].map(|it| elect(harness, third, it)), [Code::ELECTION_NOT_NEEDED; 2]);
    // A topic with a single replica loses its leader while the broker keeps serving.
    let topic = create_topics::CreatableTopic { name: "t".into(), replicas: 1, ..Default::default() };
    harness.call(1, &create_topics::Request { topics: vec![topic], ..Default::default() });
    let holder = harness.call(1, &metadata_request("t")).topics[0].partitions[0].replicas[0];
    harness.lose_power(holder);
    harness.wait(5 * SECOND);
    for (election_type, code) in
        [(PREFERRED, Code::PREFERRED_LEADER_NOT_AVAILABLE), (UNCLEAN, Code::ELIGIBLE_LEADERS_NOT_AVAILABLE)]
    {
        let request =
            election_request(election_type, Some(vec![Topic { name: "t".into(), partitions: vec![0] }]));
        assert_eq!(harness.call(holder % 3 + 1, &request).topics[0].partitions[0].code, code);
    }
}

#[test]
fn log_dir_has_sizes_of_requested_replicas() {
    let harness = &mut Harness::new(1, 1, &[]);
    harness.run(harness.net.cluster.alter_log(TOPIC, LogChange::new().partitions(2))).unwrap();
    harness.produce(1, batch(NO_PRODUCER, &[&"x".repeat(100_000)])).unwrap();
    let mut sizes = |topics| {
        let dir = harness.call(1, &describe_log_dirs::Request { topics }).dirs.remove(0);
        assert_eq!((dir.code, &*dir.path), (Code::NONE, "/data/node"));
        let partitions =
            dir.topics.into_iter().filter(|topic| topic.name == TOPIC).flat_map(|it| it.partitions);
        Vec::from_iter(partitions.map(|partition| (partition.index, partition.bytes / 100_000)))
    };
    assert_eq!(sizes(None), [(0, 1), (1, 0)]);
    assert_eq!(sizes(Some(single_partition(1))), [(1, 0)]);
}

#[test]
fn new_leader_describes_latest_epoch_of_each_producer() {
    let harness = &mut Harness::new(1, 3, &[]);
    let old_leader = harness.leader();
    for producer_fields in [(7, 0, 0), (i64::MAX, 0, 0), (i64::MAX, 0, 2), (7, 1, 0)] {
        harness.produce(old_leader, batch(producer_fields, &["a", "b"])).unwrap();
    }
    harness.lose_power(old_leader);
    harness.wait(5 * SECOND);
    let leader = harness.leader();
    let request = describe_producers::Request { topics: single_partition(0) };
    let producers = harness.call(leader, &request).topics.remove(0).partitions.remove(0).producers;
    assert_eq!(
        Vec::from_iter(producers.iter().map(|it| (it.id, it.epoch, it.last_sequence))),
        [(7, 1, 1), (i64::MAX, 0, 3)]
    );
    let follower = 6 - old_leader - leader;
    assert_eq!(harness.call(follower, &request).topics[0].partitions[0].code, Code::NOT_LEADER);
}

#[test]
fn admin_requests_need_permissions() {
    let harness = &mut Harness::new(1, 1, &[]);
    harness.tls = Some(Arc::new(FakeTls));
    harness.start(1);
    let change = AccountChange::Grant(vec![Grant::exact(PermissionKind::AppendLogs, TOPIC)]);
    harness.run(harness.cluster.client().consistent_core().change_account("shop", change)).unwrap();
    harness.wait(SECOND);
    let connection = &mut connect_as(&harness.net, 1, "shop");
    let election = harness.run(connection.call(&election_request(PREFERRED, None))).unwrap();
    assert_eq!((election.code, election.topics.len()), (Code::CLUSTER_AUTHORIZATION_FAILED, 0));
    let log_dirs = harness.run(connection.call(&describe_log_dirs::Request::default())).unwrap();
    assert_eq!((log_dirs.code, log_dirs.dirs.len()), (Code::CLUSTER_AUTHORIZATION_FAILED, 0));
    let request = describe_producers::Request { topics: single_partition(0) };
    let producers = harness.run(connection.call(&request)).unwrap();
    assert_eq!(producers.topics[0].partitions[0].code, Code::TOPIC_AUTHORIZATION_FAILED);
    // A client that may not create a topic cannot block its automatic creation either.
    let topic = create_topics::CreatableTopic { name: "t".into(), partitions: 0, ..Default::default() };
    let request = create_topics::Request { topics: vec![topic], ..Default::default() };
    assert_eq!(
        harness.run(connection.call(&request)).unwrap().topics[0].code,
        Code::TOPIC_AUTHORIZATION_FAILED
    );
    assert_eq!(harness.call(1, &metadata_request("t")).topics[0].code, Code::NONE);
}
