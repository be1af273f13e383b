//! Tests of topic, broker and group configs, as MirrorMaker and admin tools use them.

use crate::harness::*;
use futures_util::future::join_all;
use std::collections::BTreeMap;

/// Kafka's resource types.
const TOPIC_RESOURCE: i8 = 2;
const BROKER_RESOURCE: i8 = 4;
const GROUP_RESOURCE: i8 = 32;
/// The operations of IncrementalAlterConfigs.
const SET: i8 = 0;
const DELETE: i8 = 1;
const LONG_MAX: &str = "9223372036854775807";
const INT_MAX: &str = "2147483647";
const REPLICA_LIST: &str = "100:1,101:1,102:1,103:1,104000:1";

/// Every topic config of Kafka 3.9 and 4.4, with one of its longest values.
const ALL_CONFIGS: &[(&str, &str)] = &[
    ("cleanup.policy", "compact"),
    ("compression.gzip.level", "-1"),
    ("compression.lz4.level", "17"),
    ("compression.type", "uncompressed"),
    ("compression.zstd.level", "-131072"),
    ("delete.retention.ms", LONG_MAX),
    ("errors.deadletterqueue.group.enable", "false"),
    ("file.delete.delay.ms", LONG_MAX),
    ("flush.messages", LONG_MAX),
    ("flush.ms", LONG_MAX),
    ("follower.replication.throttled.replicas", REPLICA_LIST),
    ("index.interval.bytes", INT_MAX),
    ("internal.segment.bytes", INT_MAX),
    ("leader.replication.throttled.replicas", REPLICA_LIST),
    ("local.retention.bytes", LONG_MAX),
    ("local.retention.ms", LONG_MAX),
    ("max.compaction.lag.ms", LONG_MAX),
    ("max.decompressed.message.bytes", "2147483639"),
    ("max.message.bytes", INT_MAX),
    ("message.downconversion.enable", "false"),
    ("message.format.version", "0.11.0-IV2"),
    ("message.timestamp.after.max.ms", LONG_MAX),
    ("message.timestamp.before.max.ms", LONG_MAX),
    ("message.timestamp.difference.max.ms", LONG_MAX),
    ("message.timestamp.type", "LogAppendTime"),
    ("min.cleanable.dirty.ratio", "0.30000000000000004"),
    ("min.compaction.lag.ms", LONG_MAX),
    ("min.insync.replicas", "1"),
    ("preallocate", "false"),
    ("remote.copy.lag.bytes", LONG_MAX),
    ("remote.copy.lag.ms", LONG_MAX),
    ("remote.log.copy.disable", "false"),
    ("remote.log.delete.on.disable", "false"),
    ("remote.storage.enable", "false"),
    ("retention.bytes", LONG_MAX),
    ("retention.ms", LONG_MAX),
    ("segment.bytes", INT_MAX),
    ("segment.index.bytes", INT_MAX),
    ("segment.jitter.ms", LONG_MAX),
    ("segment.ms", LONG_MAX),
    ("unclean.leader.election.enable", "false"),
];

fn settings(configs: &[(&str, &str)]) -> Vec<create_topics::Setting> {
    configs
        .iter()
        .map(|&(name, value)| create_topics::Setting { name: name.into(), value: Some(value.into()) })
        .collect()
}

fn create_request(name: &str, configs: &[(&str, &str)]) -> create_topics::Request {
    let topic =
        create_topics::CreatableTopic { name: name.into(), configs: settings(configs), ..Default::default() };
    create_topics::Request { topics: vec![topic], ..Default::default() }
}

fn alter_request(kind: i8, name: &str, changes: &[(&str, i8, &str)]) -> incremental_alter_configs::Request {
    let changes = changes.iter().map(|&(name, operation, value)| incremental_alter_configs::Change {
        name: name.into(),
        operation,
        value: Some(value.into()),
    });
    let resource =
        incremental_alter_configs::Resource { kind, name: name.into(), changes: changes.collect() };
    incremental_alter_configs::Request { resources: vec![resource], validate_only: false }
}

fn describe_request(kind: i8, name: &str) -> describe_configs::Request {
    let resources = vec![describe_configs::Resource { kind, name: name.into(), keys: None }];
    describe_configs::Request { resources, with_synonyms: true, with_documentation: false }
}

/// Checks that exactly these configs are set on a topic.
#[track_caller]
fn assert_configs(harness: &mut Harness, topic: &str, expected: &[(&str, &str)]) {
    let result = harness.call(1, &describe_request(TOPIC_RESOURCE, topic)).resources.remove(0);
    let set_configs = result.configs.iter().filter(|config| config.source == 1);
    assert_eq!(
        BTreeMap::from_iter(set_configs.map(|it| (&*it.name, it.synonyms[0].value.as_deref().unwrap()))),
        BTreeMap::from_iter(expected.iter().copied())
    );
}

#[test]
fn all_kafka_configs_are_stored_and_survive_synchronization_by_mirror_maker() {
    let harness = &mut Harness::new(1, 1, &[]);
    assert_eq!(harness.call(1, &create_request("copy", ALL_CONFIGS)).topics[0].code, Code::NONE);
    assert_configs(harness, "copy", ALL_CONFIGS);
    // A restore adds the topic's ID to the properties, so there must be room for it.
    let log = harness.run(harness.net.cluster.open_log("copy")).unwrap().info().clone();
    let mut properties = log.properties.clone();
    properties.insert(tidelog_metadata::LogInfo::TOPIC_ID.into(), "f".repeat(32));
    let expected = log.version;
    let settings = log.settings;
    let command = tidelog_metadata::Command::AlterTopic { log: log.id, expected, settings, properties };
    harness.run(harness.net.cluster.clone().execute_log_command(command)).unwrap();
    // MirrorMaker sets the configs that its source has set, and resets all others that the source knows.
    let names = ALL_CONFIGS.iter().map(|(name, _)| *name).chain(["confluent.placement.constraints"]);
    let changes = names.map(|name| (name, if name == "retention.ms" { SET } else { DELETE }, "-1"));
    let request = alter_request(TOPIC_RESOURCE, "copy", &Vec::from_iter(changes));
    assert_eq!(harness.call(1, &request).resources[0].code, Code::NONE);
    assert_configs(harness, "copy", &[("retention.ms", "-1")]);
    let log = harness.run(harness.net.cluster.open_log("copy")).unwrap().info().clone();
    assert_eq!((log.settings.has_retention(), log.topic_id()), (false, u128::MAX));
}

#[test]
fn alter_configs_resets_configs_that_it_does_not_list() {
    let harness = &mut Harness::new(1, 1, &[]);
    let old = [("retention.ms", "-1"), ("segment.ms", "5")];
    let new = [("retention.bytes", "1000000")];
    harness.call(1, &create_request("t", &old));
    let resource =
        alter_configs::Resource { kind: TOPIC_RESOURCE, name: "t".into(), configs: settings(&new) };
    for (count, validate_only, code, expected) in [
        (1, true, Code::NONE, &old[..]),
        (2, false, Code::INVALID_REQUEST, &old),
        (1, false, Code::NONE, &new),
    ] {
        let request = alter_configs::Request { resources: vec![resource.clone(); count], validate_only };
        assert_eq!(harness.call(1, &request).resources[0].code, code);
        assert_configs(harness, "t", expected);
    }
}

#[test]
fn concurrent_changes_of_one_topic_all_take_effect() {
    let harness = &mut Harness::new(1, 3, &[]);
    let configs = [("retention.ms", "1000"), ("segment.ms", "2000"), ("flush.ms", "3000")];
    let calls = (1..).zip(configs).map(|(broker, (name, value))| {
        let mut connection = harness.net.connect(broker);
        async move { connection.call(&alter_request(TOPIC_RESOURCE, TOPIC, &[(name, SET, value)])).await }
    });
    let calls = join_all(calls);
    for response in harness.run(calls) {
        assert_eq!(response.unwrap().resources[0].code, Code::NONE);
    }
    assert_configs(harness, TOPIC, &configs);
}

#[test]
fn brokers_and_groups_accept_only_changes_that_could_have_no_effect() {
    let harness = &mut Harness::new(1, 1, &[]);
    for (kind, name, operation, code) in [
        (BROKER_RESOURCE, "sasl.kerberos.min.time.before.relogin", SET, Code::NONE),
        (BROKER_RESOURCE, "log.retention.ms", SET, Code::INVALID_REQUEST),
        (BROKER_RESOURCE, "log.retention.ms", DELETE, Code::NONE),
        (GROUP_RESOURCE, "consumer.session.timeout.ms", SET, Code::NONE),
        (GROUP_RESOURCE, "retention.ms", SET, Code::INVALID_REQUEST),
    ] {
        let request = alter_request(kind, "1", &[(name, operation, "50000")]);
        assert_eq!(harness.call(1, &request).resources[0].code, code, "{name}");
    }
    let group = harness.call(1, &describe_request(GROUP_RESOURCE, "1")).resources.remove(0);
    assert_eq!((group.code, group.configs.len()), (Code::NONE, 0));
}

#[test]
fn topic_whose_creation_was_rejected_is_not_created_automatically_by_any_broker() {
    let harness = &mut Harness::new(1, 3, &[]);
    let request = |name| create_request(name, &[("retention.ms", "-1"), ("min.insync.replicas", "3")]);
    let validation = create_topics::Request { validate_only: true, ..request("validated") };
    for request in [request("copy"), validation] {
        assert_eq!(harness.call(1, &request).topics[0].code, Code::INVALID_CONFIG);
    }
    // The block does not depend on the memory of the broker that has rejected the request.
    harness.lose_power(1);
    harness.start(1);
    harness.wait(10 * SECOND);
    for broker in 1..=3 {
        let [copy, validated] =
            ["copy", "validated"].map(|name| harness.call(broker, &metadata_request(name)).topics[0].code);
        assert_eq!((copy, validated), (Code::UNKNOWN_TOPIC_OR_PARTITION, Code::NONE));
    }
    assert_eq!(
        harness.call(2, &create_request("copy", &[("retention.ms", "-1")])).topics[0].code,
        Code::NONE
    );
    assert_configs(harness, "copy", &[("retention.ms", "-1")]);
    // The successful creation has ended the block.
    harness.cluster.run(harness.cluster.client().cluster().delete_log("copy")).unwrap();
    harness.wait(SECOND);
    assert_eq!(harness.call(3, &metadata_request("copy")).topics[0].code, Code::NONE);
}
