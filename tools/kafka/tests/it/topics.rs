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
