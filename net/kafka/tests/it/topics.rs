//! Metadata and settings.

use crate::rig::*;
use tidelog::logs::LogChange;

#[test]
fn a_compacted_topic_has_no_retention_and_unknown_settings_are_refused() {
    let mut rig = Rig::new(1, 1, &[]);
    for (name, value, code, age) in [
        ("retention.ms", "5000", Code::NONE, Some(5000)),
        ("cleanup.policy", "compact", Code::NONE, None),
        ("max.compaction.lag.ms", "1", Code::INVALID_CONFIG, None),
        ("min.insync.replicas", "2", Code::INVALID_CONFIG, None),
        ("cleanup.policy", "compact,delete", Code::NONE, Some(5000)),
    ] {
        let changes = vec![incremental_alter_configs::Change {
            name: name.into(),
            operation: 0,
            value: Some(value.into()),
        }];
        let resources = vec![incremental_alter_configs::Resource { kind: 2, name: TOPIC.into(), changes }];
        assert_eq!(
            rig.call(1, &incremental_alter_configs::Request { resources, validate_only: false }).resources[0]
                .code,
            code
        );
        assert_eq!(
            rig.run(rig.net.cluster.open_log(TOPIC)).unwrap().info().settings.retention_age_ms.map(u64::from),
            age
        );
        assert_eq!(
            rig.run(rig.net.cluster.alter_log(TOPIC, LogChange::new().retention_bytes(Some(1 << 30))))
                .is_ok(),
            age.is_some()
        );
    }
    rig.run(rig.cluster.replica(tidelog::NodeId(1), tidelog::PartitionId::CORE).snapshot()).unwrap();
    rig.cut_power(1);
    rig.start(1);
    assert_eq!(
        rig.run(rig.net.cluster.list_logs()).unwrap()[1].properties["cleanup.policy"],
        "compact,delete"
    );
}

#[test]
fn every_broker_names_the_new_leader_and_none_calls_a_topic_unknown_without_the_core() {
    let mut rig = Rig::new(1, 5, &[]);
    let (old, log) = (rig.leader(), rig.log());
    rig.cut_power(old);
    rig.wait(8 * SECOND);
    let (new, up) = (rig.cluster.leader(log.id()).0 as i32, Vec::from_iter((1..=5).filter(|it| *it != old)));
    for broker in &up {
        let answer = rig.call(*broker, &metadata_of(TOPIC));
        assert!(
            answer.brokers.iter().map(|it| &it.id).eq(&up) && answer.topics[0].partitions[0].leader == new,
            "{answer:?}"
        );
    }
    let unknown = metadata::Request { may_create: false, ..metadata_of("unknown") };
    assert_eq!(rig.call(up[0], &unknown).topics[0].code, Code::UNKNOWN_TOPIC_OR_PARTITION);
    up[1..].iter().for_each(|broker| rig.cut_power(*broker));
    assert_eq!(
        [unknown, metadata_of(TOPIC)].map(|it| rig.call(up[0], &it).topics[0].code),
        [Code::LEADER_NOT_AVAILABLE, Code::NONE]
    );
}

#[test]
fn a_topic_only_grows_and_describes_the_settings_of_its_log() {
    let mut rig = Rig::new(1, 1, &[]);
    for (count, validate_only, code, partitions) in
        [(3, true, Code::NONE, 1), (3, false, Code::NONE, 3), (2, false, Code::INVALID_PARTITIONS, 3)]
    {
        let topics = vec![create_partitions::Wanted { name: TOPIC.into(), count, assignments: None }];
        assert_eq!(
            rig.call(1, &create_partitions::Request { topics, timeout_ms: 0, validate_only }).topics[0].code,
            code
        );
        assert_eq!(rig.call(1, &metadata_of(TOPIC)).topics[0].partitions.len(), partitions);
    }
    rig.run(rig.net.cluster.alter_log(TOPIC, LogChange::new().retention_bytes(Some(1 << 30)))).unwrap();
    let resources = [TOPIC, "unknown"].map(|name| describe_configs::Resource {
        kind: 2,
        name: name.into(),
        keys: Some(vec!["retention.bytes".into()]),
    });
    let found = rig
        .call(1, &describe_configs::Request { resources: resources.into(), ..Default::default() })
        .resources;
    assert_eq!(
        (found[0].configs[0].value.as_deref(), found[1].code),
        (Some("1073741824"), Code::UNKNOWN_TOPIC_OR_PARTITION)
    );
}

#[test]
fn deleted_records_are_out_of_range() {
    let mut rig = Rig::new(1, 1, &[]);
    rig.produce(1, batch(NOBODY, &["a", "b", "c"])).unwrap();
    for (offset, start) in [(1, Ok(1)), (0, Ok(1)), (4, Err(Code::OFFSET_OUT_OF_RANGE)), (-1, Ok(3))] {
        let request = delete_records::Request {
            topics: one(delete_records::Partition { index: 0, offset }),
            timeout_ms: 0,
        };
        let answer = &rig.call(1, &request).topics[0].partitions[0];
        assert_eq!(unless(answer.code, answer.start_offset), start);
        assert_eq!(fetched(rig.call(1, &fetching(0, 100))), Err(Code::OFFSET_OUT_OF_RANGE));
    }
}

#[test]
fn a_compacted_topic_names_the_records_without_a_key() {
    let mut rig = Rig::new(1, 1, &[]);
    let changes = vec![incremental_alter_configs::Change {
        name: "cleanup.policy".into(),
        operation: 2,
        value: Some("compact".into()),
    }];
    let resources = vec![incremental_alter_configs::Resource { kind: 2, name: TOPIC.into(), changes }];
    rig.call(1, &incremental_alter_configs::Request { resources, validate_only: false });
    let both = [records(&["a"]), vec![12, 0, 0, 2, 1, 0, 0]].concat();
    let answer = &rig.call(1, &producing(seal(NOBODY, 0, 2, &both))).topics[0].partitions[0];
    assert_eq!(
        (answer.code, Vec::from_iter(answer.record_errors.iter().map(|it| it.number))),
        (Code::INVALID_RECORD, vec![1])
    );
}

#[test]
fn many_topics_of_one_request_are_each_created_once() {
    let mut rig = Rig::new(1, 3, &[]);
    let topics = (0..40)
        .map(|at| create_topics::Wanted { name: format!("t{}", at / 2), ..Default::default() })
        .collect();
    let created = rig.call(1, &create_topics::Request { topics, ..Default::default() }).topics;
    assert_eq!(
        [Code::NONE, Code::TOPIC_ALREADY_EXISTS]
            .map(|code| created.iter().filter(|it| it.code == code).count()),
        [20; 2]
    );
}
