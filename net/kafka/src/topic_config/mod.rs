//! [`TopicConfig`] translates between Kafka's topic configs and a log. The limits that the engine enforces are stored
//! in the log's settings, and all other configs in its free-form properties. It does no I/O.
//!
//! Every topic config of Kafka is accepted, because a tool that copies a topic does not notice that its creation has
//! failed. The only valid value that is rejected is one that promises more durability than Tidelog gives.

mod edit;
mod settings;

pub use edit::ConfigEdit;
pub(crate) use settings::{CLEANUP_POLICY, MAX_MESSAGE_BYTES, RETENTION_BYTES, RETENTION_MS};

use crate::wire::messages::create_topics;
use crate::wire::messages::describe_configs::{Config, Synonym};
use crate::wire::messages::incremental_alter_configs::Change;
use crate::wire::{Code, Rejection};
use settings::{
    DELETE_RETENTION_MS, DIRTY_RATIO, Effect, MAX_COMPACTION_LAG_MS, MIN_COMPACTION_LAG_MS,
    MIN_INSYNC_REPLICAS, SEGMENT_BYTES, SEGMENT_MS, SETTINGS, Setting, TIMESTAMP_TYPE, elements,
};
use std::num::NonZeroU64;
use tidelog_metadata::{LocalRetention, LogInfo, Properties};
use tidelog_types::LogSettings;
use tidelog_types::limits::PAYLOAD_BYTES_MAX;

/// Kafka's codes for config sources.
const SOURCE_TOPIC: i8 = 1;
pub(crate) const SOURCE_DEFAULT: i8 = 5;

/// Kafka's codes for the operations of IncrementalAlterConfigs.
const OPERATION_SET: i8 = 0;
pub(crate) const OPERATION_DELETE: i8 = 1;
const OPERATION_APPEND: i8 = 2;
const OPERATION_SUBTRACT: i8 = 3;

pub(crate) fn has_append_time(log: &LogInfo) -> bool {
    log.properties.get(TIMESTAMP_TYPE).is_some_and(|value| value == "LogAppendTime")
}

pub(crate) fn needs_keys(log: &LogInfo) -> bool {
    log.properties.get(CLEANUP_POLICY).is_some_and(|policy| policy.contains("compact"))
}

/// The settings of a topic whose `cleanup.policy` includes `compact`. If the policy includes `delete` too, the log's own
/// settings have the retention.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct CompactionSettings {
    /// `delete.retention.ms`: how long a tombstone stays readable after it was first compacted.
    pub(crate) delete_retention_ms: u64,
    /// `min.compaction.lag.ms`: the age below which a record is not compacted.
    pub(crate) min_lag_ms: u64,
    /// `max.compaction.lag.ms`: the age at which a record is due for compaction, however little has been written. It is
    /// at least `min_lag_ms`, and `i64::MAX` by default.
    pub(crate) max_lag_ms: u64,
    /// `min.cleanable.dirty.ratio`: the part of the log that must be uncompacted before a compaction is due.
    pub(crate) dirty_ratio: f64,
    /// `segment.bytes`: the size at which Kafka would close the newest segment, and so allow it to be compacted.
    pub(crate) segment_bytes: u64,
    /// `segment.ms`: the age at which Kafka would do the same.
    pub(crate) segment_ms: u64,
}

impl CompactionSettings {
    /// Returns the settings of a log, or `None` if its cleanup policy does not include `compact`.
    pub(crate) fn of(log: &LogInfo) -> Option<CompactionSettings> {
        needs_keys(log).then(|| CompactionSettings::from_properties(&log.properties))
    }

    /// Returns the settings in a log's properties, whatever its cleanup policy.
    pub(crate) fn from_properties(properties: &Properties) -> CompactionSettings {
        // A native client can store any text. The highest value then errs on the side of keeping records.
        let number = |name| value_in(properties, name).parse().unwrap_or(i64::MAX.cast_unsigned());
        let min_lag_ms = number(MIN_COMPACTION_LAG_MS);
        CompactionSettings {
            delete_retention_ms: number(DELETE_RETENTION_MS),
            min_lag_ms,
            max_lag_ms: number(MAX_COMPACTION_LAG_MS).max(min_lag_ms),
            dirty_ratio: value_in(properties, DIRTY_RATIO).parse().unwrap_or(1.0),
            segment_bytes: number(SEGMENT_BYTES),
            segment_ms: number(SEGMENT_MS),
        }
    }
}

/// Returns the value that a config has in `overrides`, or else its default.
fn value_in<'a>(overrides: &'a Properties, name: &str) -> &'a str {
    overrides.get(name).map(String::as_str).or_else(|| Setting::named(name)?.default).unwrap_or_default()
}

/// Returns the limits in a log's settings, each with the name of its config.
fn limits(settings: LogSettings) -> [(&'static str, Option<NonZeroU64>); 3] {
    [
        (RETENTION_MS, settings.retention_age_ms),
        (RETENTION_BYTES, settings.retention_bytes),
        (MAX_MESSAGE_BYTES, NonZeroU64::new(settings.record_bytes_max.into())),
    ]
}

fn format_limit(limit: Option<NonZeroU64>) -> String {
    limit.map_or("-1".into(), |limit| limit.to_string())
}

fn invalid(name: &str, reason: &str) -> Rejection {
    Code::INVALID_CONFIG.with_message(format!("{name:.64} {reason}"))
}

/// A topic's configuration as Kafka clients see it.
pub(crate) struct TopicConfig {
    /// The configs that are set explicitly, and the log's properties that are not configs.
    overrides: Properties,
    pub(crate) replicas: u32,
}

impl TopicConfig {
    pub(crate) fn new(replicas: u32) -> TopicConfig {
        TopicConfig { overrides: Properties::new(), replicas }
    }

    pub(crate) fn from_log(log: &LogInfo) -> TopicConfig {
        TopicConfig::from_stored(log.settings, log.properties.clone(), log.replicas)
    }

    /// The inverse of [`Self::to_log_settings`]. Native clients change only the log's settings, so those take precedence
    /// over the properties.
    fn from_stored(settings: LogSettings, overrides: Properties, replicas: u32) -> TopicConfig {
        let mut config = TopicConfig { overrides, replicas };
        if config.get(CLEANUP_POLICY).is_empty()
            && settings.retention_age_ms.or(settings.retention_bytes).is_some()
        {
            config.overrides.remove(CLEANUP_POLICY);
        }
        for (name, limit) in limits(settings) {
            if config.limit(name) != limit {
                config.overrides.insert(name.into(), format_limit(limit));
            }
        }
        config
    }

    /// Returns the value that was set, or else the default.
    pub(crate) fn get(&self, name: &str) -> &str {
        value_in(&self.overrides, name)
    }

    /// Returns the limit that the log enforces for one of the configs in [`limits`].
    fn limit(&self, name: &str) -> Option<NonZeroU64> {
        // A negative value does not parse, and so means no limit. 0 becomes 1, the smallest limit that a log can have.
        let limit = self.get(name).parse::<u64>().ok().map(|limit| limit.max(1));
        let enforced_limit = if name == MAX_MESSAGE_BYTES {
            Some(limit.unwrap_or(u64::MAX).min(PAYLOAD_BYTES_MAX as u64))
        } else {
            limit.filter(|_| elements(self.get(CLEANUP_POLICY)).any(|policy| policy == "delete"))
        };
        enforced_limit.and_then(NonZeroU64::new)
    }

    fn majority(&self) -> u32 {
        self.replicas / 2 + 1
    }

    /// Makes these configs the only ones that are set, as CreateTopics and AlterConfigs do. A config without a value
    /// keeps its default.
    pub(crate) fn replace(&mut self, configs: &[create_topics::Setting]) -> Result<(), Rejection> {
        self.overrides.retain(|name, _| Setting::named(name).is_none());
        configs.iter().try_for_each(|config| self.set(&config.name, config.value.as_deref()))?;
        self.check_combinations()
    }

    /// Applies the operations of IncrementalAlterConfigs.
    pub(crate) fn apply(&mut self, changes: &[Change]) -> Result<(), Rejection> {
        for Change { name, operation, value } in changes {
            match (*operation, value) {
                (OPERATION_SET, Some(value)) => self.set(name, Some(value))?,
                (OPERATION_DELETE, _) => self.set(name, None)?,
                (OPERATION_APPEND | OPERATION_SUBTRACT, Some(value))
                    if Setting::named(name).is_some_and(Setting::is_list) =>
                {
                    let is_named = |element: &&str| elements(value).any(|named| named == *element);
                    let mut list = Vec::from_iter(elements(self.get(name)).filter(|it| !is_named(it)));
                    list.extend(elements(value).filter(|_| *operation == OPERATION_APPEND));
                    let list = list.join(",");
                    self.set(name, Some(&list))?;
                }
                _ => return Err(invalid(name, "does not support this operation")),
            }
        }
        self.check_combinations()
    }

    /// Validates and sets a config, or resets it to its default if `value` is `None`.
    fn set(&mut self, name: &str, value: Option<&str>) -> Result<(), Rejection> {
        match (Setting::named(name), value) {
            // MirrorMaker resets every config that its source knows. A property that is not a config must stay.
            (None, None) => {}
            (None, Some(_)) => return Err(invalid(name, "is not a topic config")),
            (Some(_), None) => _ = self.overrides.remove(name),
            (Some(setting), Some(value)) => {
                let value =
                    setting.normalize(value).map_err(|valid| invalid(name, &format!("must be {valid}")))?;
                let majority = self.majority();
                let replicas = self.replicas;
                if name == MIN_INSYNC_REPLICAS && value.parse().is_ok_and(|min: u32| min > majority) {
                    let reason = format!(
                        "must be at most {majority}, because Tidelog acknowledges a batch once a majority of the \
                         {replicas} replicas has it"
                    );
                    return Err(invalid(name, &reason));
                }
                self.overrides.insert(name.into(), value);
            }
        }
        Ok(())
    }

    /// Rejects the combinations of configs that Kafka rejects.
    fn check_combinations(&self) -> Result<(), Rejection> {
        if let Some(local) = LocalRetention::of(&self.overrides) {
            if self.get(CLEANUP_POLICY).contains("compact") {
                return Err(invalid("remote.storage.enable", "must be false for a compacted topic"));
            }
            for (name, local_limit) in [(RETENTION_MS, local.age_ms), (RETENTION_BYTES, local.bytes)] {
                if self.limit(name).is_some_and(|limit| local_limit > Some(limit.get())) {
                    return Err(invalid(&format!("local.{name}"), &format!("must be at most {name}")));
                }
            }
        }
        let [min, max] =
            [MIN_COMPACTION_LAG_MS, MAX_COMPACTION_LAG_MS].map(|name| self.get(name).parse::<i64>().ok());
        if min > max {
            return Err(invalid(MIN_COMPACTION_LAG_MS, &format!("must be at most {MAX_COMPACTION_LAG_MS}")));
        }
        Ok(())
    }

    /// Returns the log settings and properties for this configuration, based on the `current` settings. Unless the
    /// cleanup policy includes `delete`, the retention is stored as a property but not enforced.
    pub(crate) fn to_log_settings(&self, current: LogSettings) -> (LogSettings, Properties) {
        let retention_age_ms = self.limit(RETENTION_MS);
        let settings = LogSettings {
            retention_age_ms,
            retention_bytes: self.limit(RETENTION_BYTES),
            record_bytes_max: self
                .limit(MAX_MESSAGE_BYTES)
                .map_or(current.record_bytes_max, |bytes| bytes.get() as u32),
            // Retention by age replaces retention until a snapshot.
            until_snapshotted: current.until_snapshotted && retention_age_ms.is_none(),
            ..current
        };
        // A limit needs a property only if the log's settings do not show that it was set, and to which value.
        let mut properties = self.overrides.clone();
        let mut implied = TopicConfig::new(self.replicas);
        implied.overrides.insert(CLEANUP_POLICY.into(), self.get(CLEANUP_POLICY).into());
        for (name, limit) in limits(settings) {
            if implied.limit(name) != limit && self.get(name) == format_limit(limit) {
                properties.remove(name);
            }
        }
        (settings, properties)
    }

    /// Describes the configs with their effective values. The synonyms show the value that was set, and the default.
    pub(crate) fn describe(&self, with_synonyms: bool) -> impl Iterator<Item = Config> {
        SETTINGS.iter().filter_map(move |setting| {
            let name = setting.name;
            let set_value = self.overrides.get(setting.name).map(String::as_str);
            let value = match name {
                MIN_INSYNC_REPLICAS => self.majority().to_string(),
                MAX_MESSAGE_BYTES => format_limit(self.limit(name)),
                _ if setting.effect == Effect::Fixed => setting.default?.into(),
                _ => set_value.or(setting.default)?.into(),
            };
            let synonyms = [(set_value, SOURCE_TOPIC), (setting.default, SOURCE_DEFAULT)]
                .into_iter()
                .filter(|(value, _)| with_synonyms && value.is_some())
                .map(|(value, source)| Synonym { name: name.into(), value: value.map(String::from), source });
            Some(Config {
                name: name.into(),
                value: Some(value),
                is_default: set_value.is_none(),
                source: if set_value.is_some() { SOURCE_TOPIC } else { SOURCE_DEFAULT },
                synonyms: synonyms.collect(),
                value_type: setting.value_type(),
                ..Default::default()
            })
        })
    }
}

#[cfg(test)]
mod tests;
