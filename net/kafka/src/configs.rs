//! The DescribeConfigs and IncrementalAlterConfigs APIs. Topics can be described and altered, brokers only described.

use crate::client::{Client, DESCRIBE_TOPIC};
use crate::gateway::Gateway;
use crate::topic_config::{
    CLEANUP_POLICY, MAX_MESSAGE_BYTES, RETENTION_BYTES, RETENTION_MS, SOURCE_DEFAULT, TopicConfig,
};
use crate::topics::{execute, owned_topic};
use crate::wire::messages::describe_configs::{self, Config};
use crate::wire::messages::incremental_alter_configs as alter_configs;
use crate::wire::{Code, Rejection};
use std::collections::BTreeSet;
use tidelog_metadata::Command;

/// Kafka's codes for resource types.
const RESOURCE_TOPIC: i8 = 2;
const RESOURCE_BROKER: i8 = 4;

fn broker_configs(gateway: &Gateway) -> Vec<Config> {
    // A topic gets three replicas by default, or one on each broker if there are fewer brokers.
    let defaults = TopicConfig::new(gateway.brokers.count().min(3) as u32);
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
            source: SOURCE_DEFAULT,
            ..Default::default()
        })
        .collect()
}

pub(crate) async fn describe(
    client: &Client<'_>,
    request: describe_configs::Request,
) -> describe_configs::Response {
    let (catalog, mut seen) = (client.gateway.node.fresh_catalog().await, BTreeSet::new());
    let resources = request.resources.into_iter().map(|describe_configs::Resource { kind, name, keys }| {
        let result = match kind {
            // The request names this resource twice.
            _ if !seen.insert((kind, name.clone())) => Err(Code::INVALID_REQUEST),
            RESOURCE_TOPIC => client
                .partition(&catalog, DESCRIBE_TOPIC, &name, 0)
                .map(|(log, _)| TopicConfig::from_log(log).describe().collect()),
            // An empty name requests the cluster-wide dynamic defaults, and there are none.
            RESOURCE_BROKER if name.is_empty() => Ok(Vec::new()),
            RESOURCE_BROKER if name == client.gateway.node.id.to_string() => {
                Ok(broker_configs(client.gateway))
            }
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

pub(crate) async fn alter(client: &Client<'_>, request: alter_configs::Request) -> alter_configs::Response {
    let (catalog, mut resources) = (client.gateway.node.fresh_catalog().await, Vec::new());
    for alter_configs::Resource { kind, name, changes } in request.resources {
        let alter = async {
            if kind != RESOURCE_TOPIC {
                return Err(Code::INVALID_REQUEST.with_message(
                    "only topic configs can be altered: change broker settings in the node's \
                         configuration file",
                ));
            }
            let log = owned_topic(client, &catalog, &name)?;
            let mut config = TopicConfig::from_log(log);
            changes.iter().try_for_each(|change| config.apply_change(change))?;
            let (settings, properties) = config.to_log_settings(log.settings);
            if !request.validate_only {
                // This request has no timeout field, so pass 0, which selects the minimum timeout.
                execute(
                    client,
                    Command::AlterTopic { log: log.id, expected: log.version, settings, properties },
                    0,
                )
                .await?;
            }
            Ok(())
        };
        let Rejection { code, message } = alter.await.err().unwrap_or_default();
        resources.push(alter_configs::ResourceResponse { code, message, kind, name });
    }
    alter_configs::Response { resources, throttle_ms: 0 }
}
