//! The topic settings of Kafka 3.9 and 4.4: their defaults, their valid values, and their effect in Tidelog.

use Effect::{Applied, Fixed, Stored};
use Values::{Boolean, FormatVersion, Int, Long, OneOf, Policies, Ratio, Replicas};

pub(crate) const CLEANUP_POLICY: &str = "cleanup.policy";
pub(crate) const RETENTION_MS: &str = "retention.ms";
pub(crate) const RETENTION_BYTES: &str = "retention.bytes";
pub(crate) const MAX_MESSAGE_BYTES: &str = "max.message.bytes";
pub(super) const TIMESTAMP_TYPE: &str = "message.timestamp.type";
pub(super) const MIN_INSYNC_REPLICAS: &str = "min.insync.replicas";
pub(super) const DELETE_RETENTION_MS: &str = "delete.retention.ms";
pub(super) const MIN_COMPACTION_LAG_MS: &str = "min.compaction.lag.ms";
pub(super) const MAX_COMPACTION_LAG_MS: &str = "max.compaction.lag.ms";
pub(super) const DIRTY_RATIO: &str = "min.cleanable.dirty.ratio";
pub(super) const SEGMENT_BYTES: &str = "segment.bytes";
pub(super) const SEGMENT_MS: &str = "segment.ms";

/// `i64::MAX`, which Kafka uses for "no limit".
const UNLIMITED: &str = "9223372036854775807";
const INT_MAX: i32 = i32::MAX;
/// The longest values that are not numbers. They are bounded so that all settings fit into a log's properties.
const TEXT_BYTES_MAX: usize = 24;
const REPLICA_LIST_BYTES_MAX: usize = 32;

/// The effect of a setting.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    /// Tidelog acts on the value.
    Applied,
    /// The setting tunes a part of Kafka that Tidelog does not have. The value is reported as it was set.
    Stored,
    /// Tidelog keeps its behaviour whatever the value. A client could rely on the value, so that behaviour is reported.
    Fixed,
}

/// The valid values of a setting. Where the two versions of Kafka differ, the values of both are valid.
#[derive(Clone, Copy)]
enum Values {
    Boolean,
    /// A 32-bit number between these bounds.
    Int(i32, i32),
    /// A 64-bit number with this minimum.
    Long(i64),
    Ratio,
    OneOf(&'static [&'static str]),
    /// A list of cleanup policies. If it is empty, the topic keeps all records.
    Policies,
    /// `*`, or a list of pairs `partition:broker`.
    Replicas,
    /// A version of Kafka, such as `2.8-IV1`.
    FormatVersion,
}

pub(super) struct Setting {
    pub(super) name: &'static str,
    /// A setting without a default is one that Kafka 4.4 does not list. It is described only if it is set.
    pub(super) default: Option<&'static str>,
    values: Values,
    pub(super) effect: Effect,
}

const fn listed(name: &'static str, default: &'static str, values: Values, effect: Effect) -> Setting {
    Setting { name, default: Some(default), values, effect }
}

const fn unlisted(name: &'static str, values: Values) -> Setting {
    Setting { name, default: None, values, effect: Stored }
}

pub(super) const SETTINGS: &[Setting] = &[
    listed(CLEANUP_POLICY, "delete", Policies, Applied),
    listed(RETENTION_MS, "604800000", Long(-1), Applied),
    listed(RETENTION_BYTES, "-1", Long(i64::MIN), Applied),
    listed(MAX_MESSAGE_BYTES, "2097152", Int(0, INT_MAX), Applied),
    listed(TIMESTAMP_TYPE, "CreateTime", OneOf(&["CreateTime", "LogAppendTime"]), Applied),
    listed(DELETE_RETENTION_MS, "86400000", Long(0), Applied),
    listed(MIN_COMPACTION_LAG_MS, "0", Long(0), Applied),
    listed(MAX_COMPACTION_LAG_MS, UNLIMITED, Long(1), Applied),
    listed(DIRTY_RATIO, "0.5", Ratio, Applied),
    listed(SEGMENT_BYTES, "1073741824", Int(0, INT_MAX), Applied),
    listed(SEGMENT_MS, "604800000", Long(0), Applied),
    listed(MIN_INSYNC_REPLICAS, "1", Int(1, INT_MAX), Fixed),
    listed("unclean.leader.election.enable", "false", Boolean, Fixed),
    listed("flush.messages", "1", Long(0), Fixed),
    listed("flush.ms", "0", Long(0), Fixed),
    listed("max.decompressed.message.bytes", "16777216", Int(1, INT_MAX), Fixed),
    listed("message.timestamp.after.max.ms", UNLIMITED, Long(0), Fixed),
    listed("message.timestamp.before.max.ms", UNLIMITED, Long(0), Fixed),
    listed("message.timestamp.difference.max.ms", UNLIMITED, Long(0), Fixed),
    listed("remote.storage.enable", "false", Boolean, Applied),
    listed("follower.replication.throttled.replicas", "", Replicas, Fixed),
    listed("leader.replication.throttled.replicas", "", Replicas, Fixed),
    listed(
        "compression.type",
        "producer",
        OneOf(&["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"]),
        Stored,
    ),
    listed("compression.gzip.level", "-1", Int(-1, 9), Stored),
    listed("compression.lz4.level", "9", Int(1, 17), Stored),
    listed("compression.zstd.level", "3", Int(-131_072, 22), Stored),
    listed("errors.deadletterqueue.group.enable", "false", Boolean, Stored),
    listed("file.delete.delay.ms", "60000", Long(0), Stored),
    listed("index.interval.bytes", "4096", Int(0, INT_MAX), Stored),
    listed("local.retention.bytes", "-2", Long(-2), Applied),
    listed("local.retention.ms", "-2", Long(-2), Applied),
    listed("preallocate", "false", Boolean, Stored),
    listed("remote.copy.lag.bytes", "-1", Long(-1), Stored),
    listed("remote.copy.lag.ms", "0", Long(-1), Stored),
    listed("remote.log.copy.disable", "false", Boolean, Applied),
    listed("remote.log.delete.on.disable", "false", Boolean, Stored),
    listed("segment.index.bytes", "10485760", Int(0, INT_MAX), Stored),
    listed("segment.jitter.ms", "0", Long(0), Stored),
    unlisted("internal.segment.bytes", Int(0, INT_MAX)),
    unlisted("message.downconversion.enable", Boolean),
    unlisted("message.format.version", FormatVersion),
];

/// Splits a list into its elements.
pub(super) fn elements(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|element| !element.is_empty())
}

impl Setting {
    pub(super) fn named(name: &str) -> Option<&'static Setting> {
        SETTINGS.iter().find(|setting| setting.name == name)
    }

    pub(super) fn is_list(&self) -> bool {
        matches!(self.values, Policies | Replicas)
    }

    /// Kafka's code for the type of the value.
    pub(super) fn value_type(&self) -> i8 {
        match self.values {
            Boolean => 1,
            OneOf(_) | FormatVersion => 2,
            Int(..) => 3,
            Long(_) => 5,
            Ratio => 6,
            Policies | Replicas => 7,
        }
    }

    /// Returns the form in which a value is stored, or a description of the valid values. The stored form contains
    /// neither `;` nor `=`.
    pub(super) fn normalize(&self, value: &str) -> Result<String, String> {
        let value = value.trim();
        let number = |min: i64, max: i64| match value.parse::<i64>() {
            Ok(number) if (min..=max).contains(&number) => Ok(number.to_string()),
            _ => Err(format!("a number from {min} to {max}")),
        };
        let text = |is_valid: bool, expected: &str| {
            (is_valid && value.len() <= TEXT_BYTES_MAX).then(|| value.to_owned()).ok_or(expected.to_owned())
        };
        match self.values {
            Boolean => ["true", "false"]
                .into_iter()
                .find(|word| word.eq_ignore_ascii_case(value))
                .map(String::from)
                .ok_or("true or false".into()),
            Int(min, max) => number(min.into(), max.into()),
            Long(min) => number(min, i64::MAX),
            Ratio => text(
                value.parse().is_ok_and(|ratio: f64| (0.0..=1.0).contains(&ratio)),
                "a number from 0 to 1",
            ),
            OneOf(choices) => text(choices.contains(&value), &format!("one of {}", choices.join(", "))),
            FormatVersion => text(
                value.starts_with(|c: char| c.is_ascii_digit())
                    && value.chars().all(|c| c.is_ascii_alphanumeric() || ".-".contains(c)),
                "a version of Kafka",
            ),
            Policies => {
                let mut policies = Vec::new();
                for policy in elements(value) {
                    if !["delete", "compact"].contains(&policy) {
                        return Err("a list of the policies delete and compact".into());
                    } else if !policies.contains(&policy) {
                        policies.push(policy);
                    }
                }
                Ok(policies.join(","))
            }
            Replicas => {
                let is_number = |text: &str| text.parse::<u32>().is_ok();
                let is_pair = |pair: &str| {
                    pair.split_once(':').is_some_and(|(index, broker)| is_number(index) && is_number(broker))
                };
                if value != "*" && !elements(value).all(is_pair) {
                    return Err("* or a list of pairs partition:broker".into());
                }
                // Nothing is throttled, so the wildcard can stand for a list that is too long to store.
                let list = Vec::from_iter(elements(value)).join(",");
                Ok(if list.len() <= REPLICA_LIST_BYTES_MAX { list } else { "*".into() })
            }
        }
    }
}
