//! Tests of topic metadata, administration and configuration. Each Kafka topic is a Tidelog log, which the tests also
//! inspect through Tidelog's native API. The consistent core holds the list of logs and their settings.
//!
//! The harness is called as `Harness::new(seed, broker_count, settings)` and `call(broker, request)`.

use crate::harness::*;
use tidelog::logs::LogChange;

/// Kafka's resource type for a topic.
const TOPIC_RESOURCE: i8 = 2;
/// The operation of IncrementalAlterConfigs that sets a value.
const SET: i8 = 0;
/// The operation of IncrementalAlterConfigs that adds an element to a list.
const APPEND: i8 = 2;

#[test]
fn compacted_topic_has_no_retention_and_unknown_configs_are_rejected() {
    let mut harness = Harness::new(1, 1, &[]);
    for (name, value, code, expected_retention_ms) in [
        ("retention.ms", "5000", Code::NONE, Some(5000)),
        ("cleanup.policy", "compact", Code::NONE, None),
        ("no.such.config", "1", Code::INVALID_CONFIG, None),
        ("min.insync.replicas", "2", Code::INVALID_CONFIG, None),
        ("cleanup.policy", "compact,delete", Code::NONE, Some(5000)),
    ] {
        let changes = vec![incremental_alter_configs::Change {
            name: name.into(),
            operation: SET,
            value: Some(value.into()),
        }];
        let resources =
            vec![incremental_alter_configs::Resource { kind: TOPIC_RESOURCE, name: TOPIC.into(), changes }];
        assert_eq!(
            harness
                .call(1, &incremental_alter_configs::Request { resources, validate_only: false })
                .resources[0]
                .code,
            code
        );
        assert_eq!(
            harness
                .run(harness.net.cluster.open_log(TOPIC))
                .unwrap()
                .info()
                .settings
                .retention_age_ms
                .map(u64::from),
            expected_retention_ms
        );
        // While the policy is only `compact`, the native API cannot set a retention limit either.
        assert_eq!(
            harness
                .run(harness.net.cluster.alter_log(TOPIC, LogChange::new().retention_bytes(Some(1 << 30))))
                .is_ok(),
            expected_retention_ms.is_some()
        );
    }
    // The Kafka configuration must survive a restart from a snapshot of the consistent core.
    harness.run(harness.cluster.replica(tidelog::NodeId(1), tidelog::PartitionId::CORE).snapshot()).unwrap();
    harness.lose_power(1);
    harness.start(1);
    assert_eq!(
        harness.run(harness.net.cluster.list_logs()).unwrap()[1].properties["cleanup.policy"],
        "compact,delete"
    );
}

#[test]
fn metadata_reports_new_leader_and_unknown_topic() {
    let mut harness = Harness::new(1, 5, &[]);
    let old_leader = harness.leader();
    let log = harness.log();
    harness.lose_power(old_leader);
    harness.wait(8 * SECOND);
    let new_leader = harness.cluster.leader(log.id()).0 as i32;
    let running_brokers = Vec::from_iter((1..=5).filter(|it| *it != old_leader));
    for broker in &running_brokers {
        let response = harness.call(*broker, &metadata_request(TOPIC));
        assert!(
            response.brokers.iter().map(|it| &it.id).eq(&running_brokers)
                && response.topics[0].partitions[0].leader == new_leader,
            "{response:?}"
        );
    }
    let unknown_topic_request =
        metadata::Request { allow_auto_topic_creation: false, ..metadata_request("unknown") };
    assert_eq!(
        harness.call(running_brokers[0], &unknown_topic_request).topics[0].code,
        Code::UNKNOWN_TOPIC_OR_PARTITION
    );
}

#[test]
fn partition_count_only_grows_and_configs_reflect_log_settings() {
    let mut harness = Harness::new(1, 1, &[]);
    for (count, validate_only, code, expected_count) in
        [(3, true, Code::NONE, 1), (3, false, Code::NONE, 3), (2, false, Code::INVALID_PARTITIONS, 3)]
    {
        let topics =
            vec![create_partitions::CreatePartitionsTopic { name: TOPIC.into(), count, assignments: None }];
        assert_eq!(
            harness.call(1, &create_partitions::Request { topics, timeout_ms: 0, validate_only }).topics[0]
                .code,
            code
        );
        assert_eq!(harness.call(1, &metadata_request(TOPIC)).topics[0].partitions.len(), expected_count);
    }
    harness
        .run(harness.net.cluster.alter_log(TOPIC, LogChange::new().retention_bytes(Some(1 << 30))))
        .unwrap();
    let resources = [TOPIC, "unknown"].map(|name| describe_configs::Resource {
        kind: TOPIC_RESOURCE,
        name: name.into(),
        keys: Some(vec!["retention.bytes".into()]),
    });
    let results = harness
        .call(1, &describe_configs::Request { resources: resources.into(), ..Default::default() })
        .resources;
    assert_eq!(
        (results[0].configs[0].value.as_deref(), results[1].code),
        (Some("1073741824"), Code::UNKNOWN_TOPIC_OR_PARTITION)
    );
}

#[test]
fn deleted_records_are_out_of_range() {
    let mut harness = Harness::new(1, 1, &[]);
    harness.produce(1, batch(NO_PRODUCER, &["a", "b", "c"])).unwrap();
    // The log's start never moves backwards or past the end. The offset -1 stands for the high-water mark.
    for (offset, expected_start) in [(1, Ok(1)), (0, Ok(1)), (4, Err(Code::OFFSET_OUT_OF_RANGE)), (-1, Ok(3))]
    {
        let request = delete_records::Request {
            topics: single_partition(delete_records::Partition { index: 0, offset }),
            timeout_ms: 0,
        };
        let result = &harness.call(1, &request).topics[0].partitions[0];
        assert_eq!(to_result(result.code, result.start_offset), expected_start);
        assert_eq!(fetched_records(harness.call(1, &fetch_request(0, 100))), Err(Code::OFFSET_OUT_OF_RANGE));
    }
}

#[test]
fn compacted_topic_reports_records_without_key() {
    let mut harness = Harness::new(1, 1, &[]);
    let changes = vec![incremental_alter_configs::Change {
        name: "cleanup.policy".into(),
        operation: APPEND,
        value: Some("compact".into()),
    }];
    let resources =
        vec![incremental_alter_configs::Resource { kind: TOPIC_RESOURCE, name: TOPIC.into(), changes }];
    harness.call(1, &incremental_alter_configs::Request { resources, validate_only: false });
    // The second record is encoded by hand, in zigzag varints: length 6, no attributes, timestamp delta 0, offset delta
    // 1, a null key, an empty value and no headers.
    let keyed_and_keyless = [encode_records(&["a"]), vec![12, 0, 0, 2, 1, 0, 0]].concat();
    let attributes = 0;
    let record_count = 2;
    let response = &harness
        .call(1, &produce_request(encode_batch(NO_PRODUCER, attributes, record_count, &keyed_and_keyless)))
        .topics[0]
        .partitions[0];
    assert_eq!(
        (response.code, Vec::from_iter(response.record_errors.iter().map(|it| it.batch_index))),
        (Code::INVALID_RECORD, vec![1])
    );
}

#[test]
fn duplicate_topics_in_one_request_are_created_once() {
    let mut harness = Harness::new(1, 3, &[]);
    // Twenty names, each of them twice.
    let topics = (0..40)
        .map(|i| create_topics::CreatableTopic { name: format!("t{}", i / 2), ..Default::default() })
        .collect();
    let results = harness.call(1, &create_topics::Request { topics, ..Default::default() }).topics;
    assert_eq!(
        [Code::NONE, Code::TOPIC_ALREADY_EXISTS]
            .map(|code| results.iter().filter(|it| it.code == code).count()),
        [20; 2]
    );
}

#[test]
fn deletion_times_out_and_topic_stays_known_while_partition_has_no_leader() {
    let mut harness = Harness::new(1, 3, &[]);
    let topics = vec![create_topics::CreatableTopic {
        name: "t".into(),
        partitions: 6,
        replicas: 1,
        ..Default::default()
    }];
    let create = create_topics::Request { topics, ..Default::default() };
    let delete = delete_topics::Request {
        topics: vec![delete_topics::DeletableTopic { name: Some("t".into()), id: 0 }],
        ..Default::default()
    };
    let lookup = metadata::Request { allow_auto_topic_creation: false, ..metadata_request("t") };
    assert_eq!(harness.call(1, &create).topics[0].code, Code::NONE);
    harness.lose_power(3);
    harness.wait(5 * SECOND);
    // A second request must not report the topic as unknown either.
    for _ in 0..2 {
        assert_eq!(harness.call(1, &delete).topics[0].code, Code::REQUEST_TIMED_OUT);
    }
    assert_eq!(harness.call(2, &lookup).topics[0].code, Code::LEADER_NOT_AVAILABLE);
    assert_eq!(harness.call(2, &create).topics[0].code, Code::TOPIC_ALREADY_EXISTS);
    harness.start(3);
    harness.wait(10 * SECOND);
    assert_eq!(harness.call(2, &lookup).topics[0].code, Code::UNKNOWN_TOPIC_OR_PARTITION);
    // After a successful deletion, the name is free at once.
    assert_eq!(harness.call(2, &create).topics[0].code, Code::NONE);
    assert_eq!(harness.call(1, &delete).topics[0].code, Code::NONE);
    assert_eq!(harness.call(2, &create).topics[0].code, Code::NONE);
}

#[test]
fn min_insync_replicas_is_reported_as_majority() {
    let mut harness = Harness::new(1, 3, &[]);
    let name = "min.insync.replicas";
    let configs = vec![create_topics::Setting { name: name.into(), value: Some("1".into()) }];
    let topics =
        vec![create_topics::CreatableTopic { name: "t".into(), replicas: 2, configs, ..Default::default() }];
    let created = harness.call(1, &create_topics::Request { topics, ..Default::default() }).topics.remove(0);
    let resources = vec![describe_configs::Resource {
        kind: TOPIC_RESOURCE,
        name: "t".into(),
        keys: Some(vec![name.into()]),
    }];
    let described = harness.call(1, &describe_configs::Request { resources, ..Default::default() });
    assert_eq!(created.configs.iter().find(|it| it.name == name).unwrap().value.as_deref(), Some("2"));
    assert_eq!(described.resources[0].configs[0].value.as_deref(), Some("2"));
}
