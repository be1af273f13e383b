//! The CreateTopics, CreatePartitions and DeleteTopics APIs. Every broker acts as the controller.
//!
//! The topics are stored in the consistent core, and a [`Catalog`] is this node's copy of them. A catalog is *fresh* if
//! the core has confirmed it during the current request.

use crate::auto_creation::AutoCreation;
use crate::catalog::Catalog;
use crate::client::{Client, DESCRIBE_TOPIC};
use crate::millis;
use crate::topic_config::TopicConfig;
use crate::wire::messages::{create_partitions, create_topics, delete_topics};
use crate::wire::{Code, Rejection};
use futures_util::future::LocalBoxFuture;
use futures_util::{StreamExt, stream};
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_metadata::{Command, LogInfo, LogSpec, PermissionKind};
use tidelog_node::errors::LogRejection;
use tidelog_node::logs::LogChange;
use tidelog_node::{Cluster, Error};
use tidelog_protocol::{Request, Write};
use tidelog_types::limits::VOTERS_MAX;
use tidelog_types::{LogId, LogName, PrincipalId};

/// Each change of a topic waits for its partitions, so up to this many topics of a request are handled concurrently.
pub(crate) const CONCURRENT_TOPICS_MAX: usize = 16;
const NO_ASSIGNMENT_MESSAGE: &str = "manual replica assignment is not supported: specify only the number of partitions and the replication factor";
/// The errors of CreateTopics that block the automatic creation of the topic. They reject the requested settings, and
/// only a client that owns a valid name can get them.
const BLOCKING_CODES: &[Code] = &[
    Code::INVALID_CONFIG,
    Code::INVALID_PARTITIONS,
    Code::INVALID_REPLICA_ASSIGNMENT,
    Code::INVALID_REPLICATION_FACTOR,
    Code::POLICY_VIOLATION,
];

/// Returns the timeout for an admin request. It has a minimum, because some clients send 0 for "do not wait".
pub(crate) fn admin_timeout(timeout_ms: i32) -> Duration {
    millis(timeout_ms).clamp(Duration::from_secs(5), Duration::from_secs(60))
}

/// Authorizes a command, and returns a cluster handle that sends it on the client's behalf.
pub(crate) async fn authorize(
    client: &Client<'_>,
    command: &Command,
    timeout_ms: i32,
) -> Result<Cluster, Rejection> {
    client.authorize(Request::Write(Write::Command { command: command.encode().into() })).await?;
    // An admin's command has no author, so that ownership checks and quotas do not apply to it.
    let author =
        if client.has_permission(&[PermissionKind::Admin], None) { PrincipalId::NONE } else { client.id() };
    Ok(client.gateway.node.cluster.clone().within(admin_timeout(timeout_ms)).on_behalf_of(author))
}

/// Executes a command. It counts as successful once the consistent core has committed it, and the returned catalog then
/// reflects it.
fn execute<'a>(
    client: &'a Client<'a>,
    command: Command,
    timeout_ms: i32,
) -> LocalBoxFuture<'a, Result<Catalog, Rejection>> {
    Box::pin(async move {
        let result = authorize(client, &command, timeout_ms).await?.execute_log_command(command).await;
        refresh_if_committed(client, result.map(drop)).await
    })
}

pub(crate) async fn refresh_if_committed(
    client: &Client<'_>,
    result: Result<(), Error>,
) -> Result<Catalog, Rejection> {
    match result {
        // `Incomplete` means that the core has committed the change, and only some partitions have yet to commit it.
        Ok(()) | Err(Error::Incomplete { .. }) => Ok(client.gateway.node.fresh_catalog().await),
        Err(error) => Err(error.into()),
    }
}

/// Looks up a topic that the client wants to change, which requires the `own` permission.
pub(crate) fn owned_topic<'c>(
    client: &Client<'_>,
    catalog: &'c Catalog,
    name: &str,
) -> Result<&'c LogInfo, Rejection> {
    let (log, _) = client.partition(catalog, &[PermissionKind::OwnLogs], name, 0)?;
    if name == LogName::GROUPS {
        Err(Code::INVALID_TOPIC
            .with_message("this is an internal topic: only group coordinators can change it"))
    } else {
        Ok(log)
    }
}

/// Creates a topic with the default settings, unless its creation with other settings has just been rejected.
pub(crate) async fn create_automatically(
    client: &Client<'_>,
    catalog: &Catalog,
    name: &str,
) -> Result<(), Code> {
    let is_blocked = AutoCreation::is_blocked(&client.gateway.node, name, client.id()).await;
    if is_blocked.or(Err(Code::LEADER_NOT_AVAILABLE))? {
        return Err(Code::POLICY_VIOLATION);
    }
    let requested = create_topics::CreatableTopic { name: name.into(), ..Default::default() };
    create_one(client, catalog, &requested, &Default::default()).await.map(drop).map_err(|it| it.code)
}

/// Whether the client may see a topic that it has not requested by name. `__consumer_offsets` is shown only to clients
/// that may read it.
pub(crate) fn is_visible(client: &Client<'_>, name: &str) -> bool {
    client.has_permission(
        if name == LogName::GROUPS { &[PermissionKind::ReadLogs] } else { DESCRIBE_TOPIC },
        Some(name),
    )
}

pub(crate) async fn create(client: &Client<'_>, request: create_topics::Request) -> create_topics::Response {
    let catalog = client.gateway.node.fresh_catalog().await;
    let responses = stream::iter(&request.topics).map(async |requested| {
        let create_result = create_one(client, &catalog, requested, &request).await;
        if let Err(rejection) = &create_result
            && BLOCKING_CODES.contains(&rejection.code)
            && !request.validate_only
        {
            client.gateway.auto_creation.block(&client.gateway.node, &requested.name, client.id()).await;
        } else if create_result.is_ok() && !request.validate_only {
            client.gateway.auto_creation.unblock(&client.gateway.node, &requested.name).await;
        }
        let response = create_result.unwrap_or_else(|Rejection { code, message }| {
            create_topics::TopicResult { code, message, ..Default::default() }
        });
        create_topics::TopicResult { name: requested.name.clone(), ..response }
    });
    create_topics::Response {
        topics: responses.buffered(CONCURRENT_TOPICS_MAX).collect().await,
        throttle_ms: 0,
    }
}

async fn create_one(
    client: &Client<'_>,
    catalog: &Catalog,
    requested: &create_topics::CreatableTopic,
    request: &create_topics::Request,
) -> Result<create_topics::TopicResult, Rejection> {
    let name = &requested.name;
    client.require(&[PermissionKind::OwnLogs], name)?;
    name.parse::<LogName>().map_err(Error::from)?;
    if catalog.topic(name).is_some() {
        return Err(Code::TOPIC_ALREADY_EXISTS.with_message(format!("topic {name} already exists")));
    } else if name == LogName::GROUPS {
        return Err(Code::INVALID_TOPIC.with_message(
            "this is an internal topic, which is created automatically for the first consumer group",
        ));
    } else if !requested.assignments.is_empty() {
        return Err(Code::INVALID_REPLICA_ASSIGNMENT.with_message(NO_ASSIGNMENT_MESSAGE));
    }
    // -1 selects the default, for both the number of partitions and the number of replicas.
    let partitions = match requested.partitions {
        -1 => client.gateway.node.options.partitions,
        count @ 1.. => count.cast_unsigned(),
        _ => return Err(Code::INVALID_PARTITIONS.with_message("a topic must have at least one partition")),
    };
    let replicas_max = client.gateway.brokers.count().min(VOTERS_MAX) as u32;
    let replicas = match u32::try_from(requested.replicas) {
        _ if requested.replicas == -1 => None,
        Ok(count) if (1..=replicas_max).contains(&count) => Some(count),
        _ => {
            return Err(Code::INVALID_REPLICATION_FACTOR.with_message(format!(
                "the replication factor must be between 1 and {replicas_max} in this cluster"
            )));
        }
    };
    let mut config = TopicConfig::new(replicas.unwrap_or_else(|| client.gateway.default_replicas()));
    config.replace(&requested.configs)?;
    let (settings, properties) = config.to_log_settings(Default::default());
    let mut response = create_topics::TopicResult {
        partitions: partitions.cast_signed(),
        replicas: config.replicas as i16,
        ..Default::default()
    };
    if !request.validate_only {
        let log = LogId(client.gateway.node.random());
        let spec = LogSpec { partitions, replicas, settings };
        let command = Command::CreateTopic {
            log,
            name: name.clone(),
            spec,
            placement_nodes: BTreeMap::new(),
            properties,
        };
        let catalog = execute(client, command, request.timeout_ms).await?;
        (response.id, response.replicas) =
            (log.0, catalog.topic(name).map_or(response.replicas, |log| log.replicas as i16));
        response.configs.extend(config.describe(false).map(|topic_config| create_topics::Config {
            name: topic_config.name,
            value: topic_config.value,
            source: topic_config.source,
            ..Default::default()
        }));
    }
    Ok(response)
}

pub(crate) async fn delete(client: &Client<'_>, request: delete_topics::Request) -> delete_topics::Response {
    let catalog = client.gateway.node.fresh_catalog().await;
    // From version 6, a request may identify a topic by its ID. Earlier versions have only a list of names.
    let names_by_id = BTreeMap::from_iter(catalog.map.logs().map(|log| (log.topic_id(), &log.name)));
    let requested_by_name = request.names.into_iter().map(|name| (Some(name), 0));
    let requested = request.topics.into_iter().map(|topic| (topic.name, topic.id)).chain(requested_by_name);
    let responses = stream::iter(requested).map(async |(name, id)| {
        let name =
            name.or_else(|| names_by_id.get(&id).copied().filter(|name| is_visible(client, name)).cloned());
        let delete = async {
            let name = name.as_ref().ok_or(catalog.code_for_missing(Code::UNKNOWN_TOPIC_ID))?;
            delete_one(client, &catalog, name, request.timeout_ms).await
        };
        let Rejection { code, message } = delete.await.err().unwrap_or_default();
        delete_topics::DeletableTopicResult { name, id, code, message }
    });
    delete_topics::Response {
        topics: responses.buffered(CONCURRENT_TOPICS_MAX).collect().await,
        throttle_ms: 0,
    }
}

/// Deletes a topic, or waits again for a deletion that has begun. Success means that the name is free, so unlike other
/// changes, a deletion times out if a partition has not committed it.
async fn delete_one(
    client: &Client<'_>,
    catalog: &Catalog,
    name: &str,
    timeout_ms: i32,
) -> Result<(), Rejection> {
    let log = match catalog.deleting_topic(name) {
        Some(log) => client.require(&[PermissionKind::OwnLogs], name).map(|()| log.id)?,
        None => owned_topic(client, catalog, name)?.id,
    };
    let command = Command::DeleteLog { log, force: false };
    let result = authorize(client, &command, timeout_ms).await?.execute_log_command(command).await;
    client.gateway.node.fresh_catalog().await;
    match result {
        // `NotFound` means that an earlier deletion has finished in the meantime.
        Ok(_) | Err(Error::Log(LogRejection::NotFound)) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

pub(crate) async fn create_partitions(
    client: &Client<'_>,
    request: create_partitions::Request,
) -> create_partitions::Response {
    let catalog = client.gateway.node.fresh_catalog().await;
    let mut topics = Vec::new();
    for create_partitions::CreatePartitionsTopic { name, count, assignments } in request.topics {
        let add_partitions = async {
            let log = owned_topic(client, &catalog, &name)?;
            let partitions = count.try_into().unwrap_or(0);
            if partitions <= log.partitions.len() {
                return Err(Code::INVALID_PARTITIONS.with_message(format!(
                    "the topic already has {} partitions, and the new count must be higher",
                    log.partitions.len()
                )));
            } else if assignments.is_some_and(|assignments| !assignments.is_empty()) {
                return Err(Code::INVALID_REPLICA_ASSIGNMENT.with_message(NO_ASSIGNMENT_MESSAGE));
            } else if request.validate_only {
                return Ok(());
            }
            let command = Command::alter_log(log.id, None, LogSpec { partitions, ..log.spec() });
            let pending_change = authorize(client, &command, request.timeout_ms)
                .await?
                .alter_log(&name, LogChange::new().partitions(partitions));
            refresh_if_committed(client, pending_change.await.map(drop)).await.map(drop)
        };
        let Rejection { code, message } = add_partitions.await.err().unwrap_or_default();
        topics.push(create_partitions::CreatePartitionsResult { name, code, message });
    }
    create_partitions::Response { topics, throttle_ms: 0 }
}
