//! [`TopicConfig`] translates between Kafka's topic configs and a log. Configs that the engine enforces are stored in
//! the log's settings, and all others in its free-form properties.

use crate::wire::messages::describe_configs::Config;
use crate::wire::messages::incremental_alter_configs as alter_configs;
use crate::wire::{Code, Rejection};
use std::num::NonZeroU64;
use tidelog_metadata::{LogInfo, Properties};
use tidelog_types::LogSettings;

/// Kafka's codes for config sources.
const SOURCE_TOPIC: i8 = 1;
pub(crate) const SOURCE_DEFAULT: i8 = 5;

/// Kafka's codes for the operations of IncrementalAlterConfigs.
const OPERATION_SET: i8 = 0;
const OPERATION_DELETE: i8 = 1;
const OPERATION_APPEND: i8 = 2;
const OPERATION_SUBTRACT: i8 = 3;

pub(crate) const CLEANUP_POLICY: &str = "cleanup.policy";
pub(crate) const RETENTION_MS: &str = "retention.ms";
pub(crate) const RETENTION_BYTES: &str = "retention.bytes";
pub(crate) const MAX_MESSAGE_BYTES: &str = "max.message.bytes";
const TIMESTAMP_TYPE: &str = "message.timestamp.type";
const MIN_INSYNC_REPLICAS: &str = "min.insync.replicas";
const COMPACTION_LAG: &str = "min.compaction.lag.ms";
/// `i64::MAX`, which Kafka uses for "no limit".
const UNLIMITED: &str = "9223372036854775807";

#[derive(Clone, Copy)]
enum ValidValues {
    Between(i64, i64),
    Ratio,
    OneOf(&'static [&'static str]),
}

use ValidValues::{Between, OneOf, Ratio};
const NON_NEGATIVE: ValidValues = Between(0, i64::MAX);

/// The accepted configs, each as its name, default and valid values. The configs from `compression.type` onwards
/// concern only Kafka's own storage, so they have no effect.
const SETTINGS: &[(&str, &str, ValidValues)] = &[
    (CLEANUP_POLICY, "delete", OneOf(&["delete", "compact", "compact,delete", "delete,compact"])),
    (RETENTION_MS, "604800000", Between(-1, i64::MAX)),
    (RETENTION_BYTES, "-1", Between(i64::MIN, i64::MAX)),
    (MAX_MESSAGE_BYTES, "2097152", Between(1, tidelog_types::limits::PAYLOAD_BYTES_MAX as i64)),
    (TIMESTAMP_TYPE, "CreateTime", OneOf(&["CreateTime", "LogAppendTime"])),
    (MIN_INSYNC_REPLICAS, "1", Between(1, 5)),
    ("unclean.leader.election.enable", "false", OneOf(&["false"])),
    ("compression.type", "producer", OneOf(&["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"])),
    (COMPACTION_LAG, UNLIMITED, NON_NEGATIVE),
    ("delete.retention.ms", "86400000", NON_NEGATIVE),
    ("file.delete.delay.ms", "60000", NON_NEGATIVE),
    ("flush.messages", "1", NON_NEGATIVE),
    ("flush.ms", "0", NON_NEGATIVE),
    ("index.interval.bytes", "4096", NON_NEGATIVE),
    ("min.cleanable.dirty.ratio", "0.5", Ratio),
    ("preallocate", "false", OneOf(&["false", "true"])),
    ("segment.bytes", "1073741824", NON_NEGATIVE),
    ("segment.index.bytes", "10485760", NON_NEGATIVE),
    ("segment.jitter.ms", "0", NON_NEGATIVE),
    ("segment.ms", "604800000", NON_NEGATIVE),
];

pub(crate) fn has_append_time(log: &LogInfo) -> bool {
    log.properties.get(TIMESTAMP_TYPE).is_some_and(|value| value == "LogAppendTime")
}

pub(crate) fn needs_keys(log: &LogInfo) -> bool {
    log.properties.get(CLEANUP_POLICY).is_some_and(|policy| policy.contains("compact"))
}

/// A topic's configuration as Kafka clients see it.
pub(crate) struct TopicConfig {
    /// The configs that are set explicitly.
    overrides: Properties,
    pub(crate) replicas: u32,
}

impl TopicConfig {
    pub(crate) fn new(replicas: u32) -> TopicConfig {
        TopicConfig { overrides: Properties::new(), replicas }
    }

    pub(crate) fn from_log(log: &LogInfo) -> TopicConfig {
        let (mut config, settings) =
            (TopicConfig { overrides: log.properties.clone(), replicas: log.replicas }, log.settings);
        let limits = [(RETENTION_MS, settings.retention_age_ms), (RETENTION_BYTES, settings.retention_bytes)]
            .into_iter()
            .filter(|_| !log.is_compact());
        for (name, limit) in
            limits.chain([(MAX_MESSAGE_BYTES, NonZeroU64::new(settings.record_bytes_max.into()))])
        {
            let value = limit.map_or("-1".into(), |limit| limit.to_string());
            if config.get(name) != value {
                config.overrides.insert(name.into(), value);
            }
        }
        config
    }

    pub(crate) fn get(&self, name: &str) -> &str {
        self.overrides.get(name).map_or_else(
            || SETTINGS.iter().find(|setting| setting.0 == name).map_or("", |(_, default, _)| *default),
            String::as_str,
        )
    }

    /// Validates and sets a config, or resets it to its default if `value` is `None`.
    pub(crate) fn set(&mut self, name: &str, value: Option<&str>) -> Result<(), Rejection> {
        let reject = |reason: String| Err(Code::INVALID_CONFIG.with_message(format!("{name:.64} {reason}")));
        let Some((.., valid_values)) = SETTINGS.iter().find(|setting| setting.0 == name) else {
            return reject("is not a topic config that Tidelog supports".into());
        };
        let Some(value) = value.map(|value| value.replace(' ', "")) else {
            self.overrides.remove(name);
            return Ok(());
        };
        // An append always waits for exactly a quorum, so a higher minimum cannot be honoured.
        match if name == MIN_INSYNC_REPLICAS {
            Between(1, (self.replicas / 2 + 1).into())
        } else {
            *valid_values
        } {
            Between(min, max) if !value.parse().is_ok_and(|number| (min..=max).contains(&number)) => {
                reject(format!("must be a number from {min} to {max}"))
            }
            Ratio if !value.parse().is_ok_and(|number: f64| (0.0..=1.0).contains(&number)) => {
                reject("must be a number from 0 to 1".into())
            }
            OneOf(choices) if !choices.contains(&&*value) => reject(format!("must be one of {choices:?}")),
            _ => {
                self.overrides.insert(name.into(), value);
                Ok(())
            }
        }
    }

    /// Applies one IncrementalAlterConfigs operation. Only `cleanup.policy` is a list, so only it supports append and
    /// subtract.
    pub(crate) fn apply_change(
        &mut self,
        alter_configs::Change { name, operation, value }: &alter_configs::Change,
    ) -> Result<(), Rejection> {
        match (operation, value) {
            (&OPERATION_SET, Some(value)) => self.set(name, Some(value)),
            (&OPERATION_DELETE, _) => self.set(name, None),
            (&OPERATION_APPEND | &OPERATION_SUBTRACT, Some(value)) if name == CLEANUP_POLICY => {
                let other_policies = self
                    .get(CLEANUP_POLICY)
                    .split(',')
                    .filter(|policy| value.split(',').all(|named_policy| named_policy != *policy));
                let policies = Vec::from_iter(
                    other_policies.chain((*operation == OPERATION_APPEND).then_some(&**value)),
                )
                .join(",");
                self.set(name, Some(&policies))
            }
            _ => {
                Err(Code::INVALID_CONFIG.with_message(format!("{name:.64} does not support this operation")))
            }
        }
    }

    /// Returns the log settings and properties for this configuration, based on the `current` settings. If the cleanup
    /// policy is just `compact`, the retention is stored as a property but not enforced.
    pub(crate) fn to_log_settings(&self, current: LogSettings) -> (LogSettings, Properties) {
        let (mut properties, is_compact) = (self.overrides.clone(), self.get(CLEANUP_POLICY) == "compact");
        properties.retain(|name, _| {
            name != MAX_MESSAGE_BYTES && (is_compact || name != RETENTION_MS && name != RETENTION_BYTES)
        });
        // A negative value does not parse, and so means no limit. 0 becomes 1, the smallest limit that a log can have.
        let limit = |name| {
            self.get(name)
                .parse()
                .ok()
                .filter(|_| !is_compact)
                .and_then(|limit: u64| NonZeroU64::new(limit.max(1)))
        };
        let record_bytes_max = self.get(MAX_MESSAGE_BYTES).parse().unwrap_or(current.record_bytes_max);
        (
            LogSettings {
                retention_age_ms: limit(RETENTION_MS),
                retention_bytes: limit(RETENTION_BYTES),
                record_bytes_max,
                // An age takes the place of this setting.
                until_snapshotted: current.until_snapshotted && limit(RETENTION_MS).is_none(),
                ..current
            },
            properties,
        )
    }

    pub(crate) fn describe(&self) -> impl Iterator<Item = Config> {
        SETTINGS.iter().map(|&(name, ..)| {
            let source = if self.overrides.contains_key(name) { SOURCE_TOPIC } else { SOURCE_DEFAULT };
            let value = match name {
                // Records are never compacted, whichever lag was set.
                COMPACTION_LAG => UNLIMITED.into(),
                // An append waits for a majority, whichever minimum was set.
                MIN_INSYNC_REPLICAS => (self.replicas / 2 + 1).to_string(),
                _ => self.get(name).into(),
            };
            Config { name: name.into(), value: Some(value), source, ..Default::default() }
        })
    }
}
