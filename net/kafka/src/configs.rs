//! The DescribeConfigs, AlterConfigs and IncrementalAlterConfigs APIs.
//!
//! Only topics have configs that can be changed. A broker's belong to the node's configuration file, and a classic
//! consumer group has none. For these two, a change is accepted only if it could have no effect anyway.

use crate::catalog::Catalog;
use crate::client::{Client, DESCRIBE_GROUP, DESCRIBE_TOPIC, WRITE_GROUP};
use crate::gateway::Gateway;
use crate::topic_config::{
    CLEANUP_POLICY, ConfigEdit, MAX_MESSAGE_BYTES, OPERATION_DELETE, RETENTION_BYTES, RETENTION_MS,
    SOURCE_DEFAULT, TopicConfig,
};
use crate::topics::{CONCURRENT_TOPICS_MAX, authorize, owned_topic, refresh_if_committed};
use crate::wire::messages::describe_configs::{self, Config};
use crate::wire::messages::incremental_alter_configs::{self, ResourceResponse};
use crate::wire::messages::{alter_configs, create_topics};
use crate::wire::{Code, Rejection};
use futures_util::{StreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_metadata::Command;
use tidelog_node::Error;
use tidelog_node::errors::LogRejection;

/// Kafka's codes for resource types.
const RESOURCE_TOPIC: i8 = 2;
const RESOURCE_BROKER: i8 = 4;
const RESOURCE_GROUP: i8 = 32;

/// The prefixes of the broker configs that tune parts of Kafka which Tidelog does not have: its thread pools, the
/// replica fetchers and their throttles, and Kerberos.
const IGNORED_BROKER_CONFIGS: &[&str] = &[
    "background.threads",
    "log.cleaner.threads",
    "num.io.threads",
    "num.network.threads",
    "num.recovery.threads.per.data.dir",
    "num.replica.fetchers",
    "follower.replication.throttled.rate",
    "leader.replication.throttled.rate",
    "sasl.kerberos.",
];
/// The same for groups. These configs apply only to the kinds of groups that Tidelog does not have.
const IGNORED_GROUP_CONFIGS: &[&str] = &["consumer.", "share.", "streams."];
/// How often a change is applied to a topic that other clients keep changing at the same time.
const ATTEMPTS_MAX: usize = 8;

fn broker_configs(gateway: &Gateway) -> Vec<Config> {
    let defaults = TopicConfig::new(gateway.default_replicas());
    let node_configs = [
        ("broker.id", gateway.node.id.to_string()),
        ("auto.create.topics.enable", gateway.node.options.auto_create.to_string()),
        ("num.partitions", gateway.node.options.partitions.to_string()),
        ("default.replication.factor", defaults.replicas.to_string()),
    ];
    let topic_defaults = [
        ("log.cleanup.policy", CLEANUP_POLICY),
        ("log.retention.ms", RETENTION_MS),
        ("log.retention.bytes", RETENTION_BYTES),
        ("message.max.bytes", MAX_MESSAGE_BYTES),
    ];
    let configs = node_configs
        .into_iter()
        .chain(topic_defaults.map(|(name, topic_config)| (name, defaults.get(topic_config).into())));
    configs
        .map(|(name, value)| Config {
            name: name.into(),
            value: Some(value),
            is_read_only: true,
            is_default: true,
            source: SOURCE_DEFAULT,
            ..Default::default()
        })
        .collect()
}

pub(crate) async fn describe(
    client: &Client<'_>,
    request: describe_configs::Request,
) -> describe_configs::Response {
    let catalog = client.gateway.node.fresh_catalog().await;
    let mut seen = BTreeSet::new();
    let with_synonyms = request.with_synonyms;
    let resources = request.resources.into_iter().map(|describe_configs::Resource { kind, name, keys }| {
        let result = match kind {
            // The request names this resource twice.
            _ if !seen.insert((kind, name.clone())) => Err(Code::INVALID_REQUEST),
            RESOURCE_TOPIC => client
                .partition(&catalog, DESCRIBE_TOPIC, &name, 0)
                .map(|(log, _)| TopicConfig::from_log(log).describe(with_synonyms).collect()),
            // An empty name requests the cluster-wide dynamic defaults, and there are none.
            RESOURCE_BROKER if name.is_empty() => Ok(Vec::new()),
            RESOURCE_BROKER if name == client.gateway.node.id.to_string() => {
                Ok(broker_configs(client.gateway))
            }
            RESOURCE_GROUP => client.require(DESCRIBE_GROUP, &name).map(|()| Vec::new()),
            _ => Err(Code::INVALID_REQUEST),
        };
        let (code, mut configs) =
            result.map_or_else(|code| (code, Vec::new()), |configs| (Code::NONE, configs));
        configs
            .retain(|config| keys.as_ref().is_none_or(|keys| keys.is_empty() || keys.contains(&config.name)));
        describe_configs::ResourceResult { code, message: None, kind, name, configs }
    });
    describe_configs::Response { resources: resources.collect(), throttle_ms: 0 }
}

/// The requested change to the configs of one resource.
#[derive(Clone, Copy)]
enum Edit<'a> {
    Replace(&'a [create_topics::Setting]),
    Apply(&'a [incremental_alter_configs::Change]),
}

impl<'a> Edit<'a> {
    /// The names of the configs that get a value, as opposed to being reset.
    fn assigned_names(self) -> Vec<&'a str> {
        match self {
            Edit::Replace(configs) => {
                configs.iter().filter(|config| config.value.is_some()).map(|config| &*config.name).collect()
            }
            Edit::Apply(changes) => changes
                .iter()
                .filter(|change| change.operation != OPERATION_DELETE)
                .map(|change| &*change.name)
                .collect(),
        }
    }
}

/// Handles AlterConfigs, which resets every config that it does not list.
pub(crate) async fn replace(client: &Client<'_>, request: alter_configs::Request) -> alter_configs::Response {
    let edits = request.resources.iter().map(|it| (it.kind, &*it.name, Edit::Replace(&it.configs)));
    let resources = edit_resources(client, edits.collect(), request.validate_only).await;
    alter_configs::Response { resources, throttle_ms: 0 }
}

/// Handles IncrementalAlterConfigs.
pub(crate) async fn alter(
    client: &Client<'_>,
    request: incremental_alter_configs::Request,
) -> incremental_alter_configs::Response {
    let edits = request.resources.iter().map(|it| (it.kind, &*it.name, Edit::Apply(&it.changes)));
    let resources = edit_resources(client, edits.collect(), request.validate_only).await;
    incremental_alter_configs::Response { resources, throttle_ms: 0 }
}

/// Edits resources, each of which is given by its type and name.
async fn edit_resources(
    client: &Client<'_>,
    edits: Vec<(i8, &str, Edit<'_>)>,
    validate_only: bool,
) -> Vec<ResourceResponse> {
    let catalog = client.gateway.node.fresh_catalog().await;
    let mut counts = BTreeMap::<_, usize>::new();
    edits.iter().for_each(|&(kind, name, _)| *counts.entry((kind, name)).or_default() += 1);
    let responses = stream::iter(edits).map(async |(kind, name, edit)| {
        let result = match kind {
            _ if counts[&(kind, name)] > 1 => {
                Err(Code::INVALID_REQUEST.with_message("the request names this resource more than once"))
            }
            RESOURCE_TOPIC => edit_topic(client, &catalog, name, edit, validate_only).await,
            RESOURCE_BROKER => edit_broker(client, edit),
            RESOURCE_GROUP => edit_group(client, name, edit),
            _ => Err(Code::INVALID_REQUEST.with_message("this type of resource has no configs in Tidelog")),
        };
        let Rejection { code, message } = result.err().unwrap_or_default();
        ResourceResponse { code, message, kind, name: name.into() }
    });
    responses.buffered(CONCURRENT_TOPICS_MAX).collect().await
}

async fn edit_topic(
    client: &Client<'_>,
    catalog: &Catalog,
    name: &str,
    edit: Edit<'_>,
    validate_only: bool,
) -> Result<(), Rejection> {
    let mut reloaded_catalog = None;
    for _ in 0..ATTEMPTS_MAX {
        let catalog = reloaded_catalog.as_ref().unwrap_or(catalog);
        let log = owned_topic(client, catalog, name)?;
        let mut config = TopicConfig::from_log(log);
        match edit {
            Edit::Replace(configs) => config.replace(configs)?,
            Edit::Apply(changes) => config.apply(changes)?,
        }
        let (settings, properties) = config.to_log_settings(log.settings);
        ConfigEdit::check_change(&client.gateway.node.cluster, log, &properties)
            .await
            .map_err(|reason| Code::INVALID_CONFIG.with_message(reason))?;
        // MirrorMaker sends the configs of all its topics again at every interval.
        if validate_only || catalog.is_fresh && (settings, &properties) == (log.settings, &log.properties) {
            return Ok(());
        }
        let command = Command::AlterTopic { log: log.id, expected: log.version, settings, properties };
        // These requests have no timeout field, so pass 0, which selects the minimum timeout.
        match authorize(client, &command, 0).await?.execute_log_command(command).await {
            Err(Error::Log(LogRejection::VersionConflict { .. })) => {
                reloaded_catalog = Some(client.gateway.node.fresh_catalog().await)
            }
            result => return refresh_if_committed(client, result.map(drop)).await.map(drop),
        }
    }
    Err(Code::REQUEST_TIMED_OUT.with_message("other clients keep changing this topic: retry"))
}

fn edit_broker(client: &Client<'_>, edit: Edit<'_>) -> Result<(), Rejection> {
    client.require_admin()?;
    check_ignored(edit, IGNORED_BROKER_CONFIGS, "change broker settings in the node's configuration file")
}

fn edit_group(client: &Client<'_>, name: &str, edit: Edit<'_>) -> Result<(), Rejection> {
    client.require(WRITE_GROUP, name)?;
    check_ignored(edit, IGNORED_GROUP_CONFIGS, "a classic consumer group has no configs")
}

/// Accepts an edit if every config that it sets begins with one of `prefixes`. Nothing is stored, so any config can be
/// reset.
fn check_ignored(edit: Edit<'_>, prefixes: &[&str], hint: &str) -> Result<(), Rejection> {
    let is_ignored = |name: &str| prefixes.iter().any(|prefix| name.starts_with(prefix));
    match edit.assigned_names().into_iter().find(|name| !is_ignored(name)) {
        Some(name) => {
            Err(Code::INVALID_REQUEST.with_message(format!("{name:.64} cannot be altered: {hint}")))
        }
        None => Ok(()),
    }
}
