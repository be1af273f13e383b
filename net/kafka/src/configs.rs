//! The settings of topics. Those that the engine enforces live in the log's settings, and all others in its properties.

use crate::client::{Client, SEE_TOPIC};
use crate::gateway::Gateway;
use crate::topics::{carry_out, owned};
use crate::wire::messages::describe_configs::{self, Config};
use crate::wire::messages::incremental_alter_configs as alter_configs;
use crate::wire::{Code, Refusal};
use std::collections::BTreeSet;
use std::num::NonZeroU64;
use tidelog_metadata::{Command, LogInfo, Properties};
use tidelog_types::LogSettings;

/// The kinds of resources, and the sources of values.
const TOPIC: i8 = 2;
const BROKER: i8 = 4;
const SET_FOR_TOPIC: i8 = 1;
const DEFAULT: i8 = 5;

const POLICY: &str = "cleanup.policy";
const AGE: &str = "retention.ms";
const SIZE: &str = "retention.bytes";
const RECORD_BYTES: &str = "max.message.bytes";
const TIMESTAMPS: &str = "message.timestamp.type";
const IN_SYNC: &str = "min.insync.replicas";
const COMPACTION_LAG: &str = "min.compaction.lag.ms";
const UNLIMITED: &str = "9223372036854775807";

#[derive(Clone, Copy)]
enum Values {
    Between(i64, i64),
    Ratio,
    OneOf(&'static [&'static str]),
}

use Values::{Between, OneOf, Ratio};
const ANY: Values = Between(0, i64::MAX);

/// The accepted settings, with their defaults. Those from `compression.type` on concern only Kafka's own files, and have no effect.
const SETTINGS: &[(&str, &str, Values)] = &[
    (POLICY, "delete", OneOf(&["delete", "compact", "compact,delete", "delete,compact"])),
    (AGE, "604800000", Between(-1, i64::MAX)),
    (SIZE, "-1", Between(i64::MIN, i64::MAX)),
    (RECORD_BYTES, "2097152", Between(1, tidelog_types::limits::PAYLOAD_BYTES_MAX as i64)),
    (TIMESTAMPS, "CreateTime", OneOf(&["CreateTime", "LogAppendTime"])),
    (IN_SYNC, "1", Between(1, 5)),
    ("unclean.leader.election.enable", "false", OneOf(&["false"])),
    ("compression.type", "producer", OneOf(&["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"])),
    (COMPACTION_LAG, UNLIMITED, ANY),
    ("delete.retention.ms", "86400000", ANY),
    ("file.delete.delay.ms", "60000", ANY),
    ("flush.messages", "1", ANY),
    ("flush.ms", "0", ANY),
    ("index.interval.bytes", "4096", ANY),
    ("min.cleanable.dirty.ratio", "0.5", Ratio),
    ("preallocate", "false", OneOf(&["false", "true"])),
    ("segment.bytes", "1073741824", ANY),
    ("segment.index.bytes", "10485760", ANY),
    ("segment.jitter.ms", "0", ANY),
    ("segment.ms", "604800000", ANY),
];

pub(crate) fn has_append_time(log: &LogInfo) -> bool {
    log.properties.get(TIMESTAMPS).is_some_and(|it| it == "LogAppendTime")
}

pub(crate) fn needs_keys(log: &LogInfo) -> bool {
    log.properties.get(POLICY).is_some_and(|it| it.contains("compact"))
}

/// The settings of a topic as Kafka's clients see them.
pub(crate) struct TopicConfig {
    given: Properties,
    pub(crate) replicas: u32,
}

impl TopicConfig {
    pub(crate) fn new(replicas: u32) -> TopicConfig {
        TopicConfig { given: Properties::new(), replicas }
    }

    fn of(log: &LogInfo) -> TopicConfig {
        let (mut config, settings) =
            (TopicConfig { given: log.properties.clone(), replicas: log.replicas }, log.settings);
        let limits = [(AGE, settings.retention_age_ms), (SIZE, settings.retention_bytes)]
            .into_iter()
            .filter(|_| !log.is_compact());
        for (name, limit) in limits.chain([(RECORD_BYTES, NonZeroU64::new(settings.record_bytes_max.into()))])
        {
            let value = limit.map_or("-1".into(), |limit| limit.to_string());
            if config.get(name) != value {
                config.given.insert(name.into(), value);
            }
        }
        config
    }

    fn get(&self, name: &str) -> &str {
        self.given
            .get(name)
            .map_or_else(|| SETTINGS.iter().find(|it| it.0 == name).map_or("", |it| it.1), String::as_str)
    }

    /// Sets a value, or the default.
    pub(crate) fn set(&mut self, name: &str, value: Option<&str>) -> Result<(), Refusal> {
        let refuse = |why: String| Err(Code::INVALID_CONFIG.because(format!("{name:.64} {why}")));
        let Some((.., values)) = SETTINGS.iter().find(|it| it.0 == name) else {
            return refuse("is no setting that Tidelog supports".into());
        };
        let Some(value) = value.map(|it| it.replace(' ', "")) else {
            self.given.remove(name);
            return Ok(());
        };
        // An append waits for a majority, and for no more.
        match if name == IN_SYNC { Between(1, (self.replicas / 2 + 1).into()) } else { *values } {
            Between(low, high) if !value.parse().is_ok_and(|it| (low..=high).contains(&it)) => {
                refuse(format!("must be a number from {low} to {high}"))
            }
            Ratio if !value.parse().is_ok_and(|it: f64| (0.0..=1.0).contains(&it)) => {
                refuse("must be a number from 0 to 1".into())
            }
            OneOf(words) if !words.contains(&&*value) => refuse(format!("must be one of {words:?}")),
            _ => {
                self.given.insert(name.into(), value);
                Ok(())
            }
        }
    }

    fn change(
        &mut self,
        alter_configs::Change { name, operation, value }: &alter_configs::Change,
    ) -> Result<(), Refusal> {
        match (operation, value) {
            (0, Some(value)) => self.set(name, Some(value)),
            (1, _) => self.set(name, None),
            (2 | 3, Some(value)) if name == POLICY => {
                let others =
                    self.get(POLICY).split(',').filter(|word| value.split(',').all(|it| it != *word));
                let words = Vec::from_iter(others.chain((*operation == 2).then_some(&**value))).join(",");
                self.set(name, Some(&words))
            }
            _ => Err(Code::INVALID_CONFIG.because(format!("{name:.64} does not take this operation"))),
        }
    }

    /// Returns the settings and the properties of the log. A compacted one only remembers its retention.
    pub(crate) fn apply(&self, before: LogSettings) -> (LogSettings, Properties) {
        let (mut properties, is_compact) = (self.given.clone(), self.get(POLICY) == "compact");
        properties.retain(|name, _| name != RECORD_BYTES && (is_compact || name != AGE && name != SIZE));
        let limit = |name| {
            self.get(name)
                .parse()
                .ok()
                .filter(|_| !is_compact)
                .and_then(|limit: u64| NonZeroU64::new(limit.max(1)))
        };
        let record_bytes_max = self.get(RECORD_BYTES).parse().unwrap_or(before.record_bytes_max);
        (
            LogSettings {
                retention_age_ms: limit(AGE),
                retention_bytes: limit(SIZE),
                record_bytes_max,
                ..before
            },
            properties,
        )
    }

    pub(crate) fn describe(&self) -> impl Iterator<Item = Config> {
        SETTINGS.iter().map(|&(name, ..)| {
            let source = if self.given.contains_key(name) { SET_FOR_TOPIC } else { DEFAULT };
            let value = match name {
                COMPACTION_LAG => UNLIMITED.into(),
                IN_SYNC if source == DEFAULT => (self.replicas / 2 + 1).to_string(),
                _ => self.get(name).into(),
            };
            Config { name: name.into(), value: Some(value), source, ..Default::default() }
        })
    }
}

fn of_broker(gateway: &Gateway) -> Vec<Config> {
    let usual = TopicConfig::new(gateway.brokers.count().min(3) as u32);
    let own = [
        ("broker.id", gateway.node.to_string()),
        ("auto.create.topics.enable", gateway.options.auto_create.to_string()),
        ("num.partitions", gateway.options.partitions.to_string()),
        ("default.replication.factor", usual.replicas.to_string()),
    ];
    let of_topics = [
        ("log.cleanup.policy", POLICY),
        ("log.retention.ms", AGE),
        ("log.retention.bytes", SIZE),
        ("message.max.bytes", RECORD_BYTES),
    ];
    let all = own.into_iter().chain(of_topics.map(|(name, of_topic)| (name, usual.get(of_topic).into())));
    all.map(|(name, value)| Config {
        name: name.into(),
        value: Some(value),
        is_read_only: true,
        source: DEFAULT,
        ..Default::default()
    })
    .collect()
}

pub(crate) async fn describe(
    client: &Client<'_>,
    request: describe_configs::Request,
) -> describe_configs::Response {
    let (catalog, mut seen) = (client.gateway.fresh_catalog().await, BTreeSet::new());
    let resources = request.resources.into_iter().map(|describe_configs::Resource { kind, name, keys }| {
        let found = match kind {
            _ if !seen.insert((kind, name.clone())) => Err(Code::INVALID_REQUEST),
            TOPIC => client
                .partition(&catalog, SEE_TOPIC, &name, 0)
                .map(|(log, _)| TopicConfig::of(log).describe().collect()),
            BROKER if name.is_empty() => Ok(Vec::new()),
            BROKER if name == client.gateway.node.to_string() => Ok(of_broker(client.gateway)),
            _ => Err(Code::INVALID_REQUEST),
        };
        let (code, mut configs) =
            found.map_or_else(|code| (code, Vec::new()), |configs| (Code::NONE, configs));
        configs
            .retain(|config| keys.as_ref().is_none_or(|keys| keys.is_empty() || keys.contains(&config.name)));
        describe_configs::Answer { code, message: None, kind, name, configs }
    });
    describe_configs::Response { resources: resources.collect(), throttle_ms: 0 }
}

pub(crate) async fn alter(client: &Client<'_>, request: alter_configs::Request) -> alter_configs::Response {
    let (catalog, mut resources) = (client.gateway.fresh_catalog().await, Vec::new());
    for alter_configs::Resource { kind, name, changes } in request.resources {
        let alter = async {
            if kind != TOPIC {
                return Err(Code::INVALID_REQUEST
                    .because("only topics can be altered: a node has its configuration file"));
            }
            let log = owned(client, &catalog, &name)?;
            let mut config = TopicConfig::of(log);
            changes.iter().try_for_each(|change| config.change(change))?;
            let (settings, properties) = config.apply(log.settings);
            if !request.validate_only {
                carry_out(
                    client,
                    Command::AlterTopic { log: log.id, expected: log.version, settings, properties },
                    0,
                )
                .await?;
            }
            Ok(())
        };
        let Refusal { code, message } = alter.await.err().unwrap_or_default();
        resources.push(alter_configs::Answer { code, message, kind, name });
    }
    alter_configs::Response { resources, throttle_ms: 0 }
}
