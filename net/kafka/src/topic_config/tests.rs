use super::*;

const DAY_MS: u64 = 86_400_000;

/// Returns the settings and properties of a new topic with three replicas.
fn create(configs: &[(&str, &str)]) -> Result<(LogSettings, Properties), Code> {
    let mut config = TopicConfig::new(3);
    let configs = configs
        .iter()
        .map(|&(name, value)| create_topics::Setting { name: name.into(), value: Some(value.into()) });
    config.replace(&Vec::from_iter(configs)).map_err(|rejection| rejection.code)?;
    Ok(config.to_log_settings(LogSettings::default()))
}

fn load((settings, properties): (LogSettings, Properties)) -> TopicConfig {
    TopicConfig::from_stored(settings, properties, 3)
}

/// Returns the effective value of a config, and the value that was set.
fn described(config: &TopicConfig, name: &str) -> (String, Option<String>) {
    let config = config.describe(true).find(|config| config.name == name).unwrap();
    let synonym = config.synonyms.into_iter().find(|synonym| synonym.source == SOURCE_TOPIC);
    assert_eq!((config.source == SOURCE_TOPIC, config.is_default), (synonym.is_some(), synonym.is_none()));
    (config.value.unwrap(), synonym.and_then(|synonym| synonym.value))
}

fn change(name: &str, operation: i8, value: &str) -> Change {
    Change { name: name.into(), operation, value: Some(value.into()) }
}

#[test]
fn value_that_tidelog_does_not_follow_is_stored_and_effective_value_is_reported() {
    for (name, value, effective) in [
        (MAX_MESSAGE_BYTES, "10485760", "2097152"),
        (MAX_MESSAGE_BYTES, "1000", "1000"),
        ("unclean.leader.election.enable", "true", "false"),
        (MIN_INSYNC_REPLICAS, "1", "2"),
        ("flush.ms", "5000", "0"),
        ("remote.storage.enable", "true", "true"),
        ("segment.jitter.ms", "600000", "600000"),
        ("message.format.version", "2.8-IV1", "2.8-IV1"),
        // Terraform would otherwise set these again in every run.
        (RETENTION_MS, "604800000", "604800000"),
        (RETENTION_MS, "0", "0"),
        (RETENTION_MS, "-1", "-1"),
        (RETENTION_BYTES, "-1", "-1"),
    ] {
        let config = load(create(&[(name, value)]).unwrap());
        assert_eq!(described(&config, name), (effective.into(), Some(value.into())), "{name}");
    }
}

#[test]
fn invalid_values_and_more_durability_than_a_majority_are_rejected() {
    for configs in [
        &[(MIN_INSYNC_REPLICAS, "3")][..],
        &[("no.such.config", "1")],
        &[(LogInfo::TOPIC_ID, "1")],
        &[(RETENTION_MS, "-2")],
        &[(CLEANUP_POLICY, "compact,shred")],
        &[("preallocate", "yes")],
        &[("message.format.version", "1;a=b")],
        &[("leader.replication.throttled.replicas", "0:1,2")],
        &[(MIN_COMPACTION_LAG_MS, "2"), (MAX_COMPACTION_LAG_MS, "1")],
    ] {
        assert_eq!(create(configs).err(), Some(Code::INVALID_CONFIG), "{configs:?}");
    }
}

#[test]
fn retention_is_enforced_only_if_policy_includes_delete() {
    for (policy, stored_policy, age_ms) in [
        ("delete", "delete", Some(5000)),
        ("compact, delete", "compact,delete", Some(5000)),
        ("compact,compact", "compact", None),
        ("", "", None),
    ] {
        let stored = create(&[(CLEANUP_POLICY, policy), (RETENTION_MS, "5000")]).unwrap();
        assert_eq!(stored.0.retention_age_ms.map(u64::from), age_ms);
        assert_eq!(stored.1[CLEANUP_POLICY], stored_policy);
        let mut config = load(stored);
        config.apply(&[change(CLEANUP_POLICY, OPERATION_APPEND, "delete")]).unwrap();
        assert_eq!(config.limit(RETENTION_MS), NonZeroU64::new(5000));
    }
}

#[test]
fn unlimited_retention_survives_change_of_policy() {
    let mut config = load(create(&[(CLEANUP_POLICY, "compact"), (RETENTION_MS, "-1")]).unwrap());
    config.apply(&[change(CLEANUP_POLICY, OPERATION_SET, "delete")]).unwrap();
    assert_eq!(config.to_log_settings(LogSettings::default()).0.retention_age_ms, None);
}

#[test]
fn native_change_of_log_settings_takes_precedence() {
    for policy in ["delete", ""] {
        let (settings, properties) = create(&[(CLEANUP_POLICY, policy), (RETENTION_MS, "0")]).unwrap();
        let altered = LogSettings { retention_age_ms: NonZeroU64::new(9), ..settings };
        let config = load((altered, properties));
        assert_eq!((config.get(CLEANUP_POLICY), config.get(RETENTION_MS)), ("delete", "9"));
        assert_eq!(config.to_log_settings(altered).0, altered);
    }
}

#[test]
fn resets_succeed_for_unknown_names_and_keep_other_properties() {
    let (settings, mut properties) = create(&[("segment.jitter.ms", "1")]).unwrap();
    properties.insert(LogInfo::TOPIC_ID.into(), "ab".into());
    let mut config = load((settings, properties));
    config
        .apply(&["no.such.config", LogInfo::TOPIC_ID].map(|name| change(name, OPERATION_DELETE, "")))
        .unwrap();
    config.replace(&[]).unwrap();
    assert_eq!(Vec::from_iter(config.to_log_settings(settings).1.into_keys()), [LogInfo::TOPIC_ID]);
}

#[test]
fn topic_with_all_configs_is_described_and_altered() {
    let configs = Vec::from_iter(SETTINGS.iter().filter_map(|it| Some((it.name, it.default?))));
    let stored = create(&configs).unwrap();
    let mut config = load(stored.clone());
    assert_eq!(config.to_log_settings(stored.0), stored);
    config.apply(&[change("segment.jitter.ms", OPERATION_DELETE, "")]).unwrap();
    let config = load(config.to_log_settings(stored.0));
    for (name, value) in configs {
        assert_eq!(described(&config, name).1.as_deref(), (name != "segment.jitter.ms").then_some(value));
    }
}

#[test]
fn compaction_settings_have_kafka_defaults_and_follow_the_configs() {
    let defaults = CompactionSettings {
        delete_retention_ms: DAY_MS,
        min_lag_ms: 0,
        max_lag_ms: u64::MAX / 2,
        dirty_ratio: 0.5,
        segment_bytes: 1 << 30,
        segment_ms: 7 * DAY_MS,
    };
    assert_eq!(CompactionSettings::from_properties(&Properties::new()), defaults);
    let names = [
        DELETE_RETENTION_MS,
        MIN_COMPACTION_LAG_MS,
        MAX_COMPACTION_LAG_MS,
        DIRTY_RATIO,
        SEGMENT_BYTES,
        SEGMENT_MS,
    ];
    let mut configs = Vec::from_iter(SETTINGS.iter().filter_map(|it| Some((it.name, it.default?))));
    configs.extend(names.into_iter().zip(["2", "3", "4", "0.25", "5", "6"]));
    assert_eq!(
        CompactionSettings::from_properties(&create(&configs).unwrap().1),
        CompactionSettings {
            delete_retention_ms: 2,
            min_lag_ms: 3,
            max_lag_ms: 4,
            dirty_ratio: 0.25,
            segment_bytes: 5,
            segment_ms: 6
        }
    );
}

#[test]
fn tiered_topic_is_not_compacted_and_its_local_retention_is_within_its_retention() {
    let is_valid =
        |configs: &[(&str, &str)]| create(&[&[("remote.storage.enable", "true")], configs].concat()).is_ok();
    assert!(!is_valid(&[(CLEANUP_POLICY, "compact,delete")]));
    assert!(!is_valid(&[(RETENTION_MS, "100"), ("local.retention.ms", "101")]));
    assert!(!is_valid(&[(RETENTION_BYTES, "100"), ("local.retention.bytes", "101")]));
    assert!(is_valid(&[
        (RETENTION_MS, "100"),
        ("local.retention.ms", "100"),
        ("local.retention.bytes", "101")
    ]));
}
