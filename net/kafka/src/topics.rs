//! The Metadata and DescribeCluster APIs, and the creation, expansion and deletion of topics. Every broker acts as the
//! controller.
//!
//! The topics are stored in the consistent core (the cluster's metadata Raft group), and a [`Catalog`] is this node's
//! copy of them. A catalog is *fresh* if the core has confirmed it during the current request.

use crate::auto_creation::AutoCreation;
use crate::brokers::{Layout, broker_id};
use crate::catalog::Catalog;
use crate::client::{Client, DESCRIBE_TOPIC};
use crate::gateway::Gateway;
use crate::millis;
use crate::topic_config::TopicConfig;
use crate::wire::messages::{create_partitions, create_topics, delete_topics, describe_cluster, metadata};
use crate::wire::{Code, Rejection};
use futures_util::future::LocalBoxFuture;
use futures_util::{StreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidelog_metadata::{Command, LogInfo, LogSpec, PartitionMap, PermissionKind};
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

/// Kafka's ACL operations on a topic as bit masks, each with the permissions that allow it. In order: Read; Write;
/// Create, Delete, Alter and AlterConfigs; Describe and DescribeConfigs.
const TOPIC_OPERATIONS: &[(i32, &[PermissionKind])] = &[
    (1 << 3, &[PermissionKind::ReadLogs]),
    (1 << 4, &[PermissionKind::AppendLogs]),
    (0b111 << 5 | 1 << 11, &[PermissionKind::OwnLogs]),
    (1 << 8 | 1 << 10, DESCRIBE_TOPIC),
];
/// The same for the cluster. In order: Create; Alter, ClusterAction and AlterConfigs; Describe and DescribeConfigs;
/// IdempotentWrite.
const CLUSTER_OPERATIONS: &[(i32, &[PermissionKind])] = &[
    (1 << 5, &[PermissionKind::OwnLogs]),
    (0b10101 << 7, &[PermissionKind::Admin]),
    (1 << 8 | 1 << 10, DESCRIBE_TOPIC),
    (1 << 12, &[PermissionKind::AppendLogs]),
];

/// Returns the bit field of the operations that the client is authorized for, or `i32::MIN` if it was not requested.
pub(crate) fn authorized_operations(
    client: &Client<'_>,
    is_requested: bool,
    table: &[(i32, &[PermissionKind])],
    name: Option<&str>,
) -> i32 {
    if is_requested {
        table
            .iter()
            .filter(|(_, permissions)| client.has_permission(permissions, name))
            .map(|(bits, _)| bits)
            .sum()
    } else {
        i32::MIN
    }
}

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

fn cluster_id(gateway: &Gateway) -> Option<String> {
    gateway.node.cluster.backend().cluster_tag().map(|tag| format!("tidelog-{tag:08x}"))
}

pub(crate) async fn metadata(
    client: &Client<'_>,
    request: metadata::Request,
    version: i16,
) -> metadata::Response {
    // No list requests all topics. In version 0, so does an empty list.
    let (gateway, requested) =
        (client.gateway, request.topics.filter(|topics| version > 0 || !topics.is_empty()));
    let mut catalog = gateway.node.catalog();
    let (mut names, mut seen, mut creation_errors) = (Vec::new(), BTreeSet::new(), BTreeMap::new());
    let mut unknown_ids = Vec::new();
    match requested {
        // From version 12, a request may identify topics by their IDs. As in Kafka, its names are then ignored.
        Some(requested) if version >= 12 && requested.iter().any(|topic| topic.id != 0) => {
            let ids = requested.iter().map(|topic| topic.id).filter(|id| *id != 0);
            (names, unknown_ids) = look_up_ids(client, ids.collect()).await;
        }
        Some(requested) => names.extend(
            requested
                .into_iter()
                .map(|topic| topic.name.unwrap_or_default())
                .filter(|name| seen.insert(name.clone())),
        ),
        None => names.extend(
            catalog
                .map
                .logs()
                .map(|log| log.name.clone())
                .filter(|name| catalog.topic(name).is_some() && is_visible(client, name)),
        ),
    }
    // Every topic has a partition 0, so this refreshes the catalog if any topic is missing.
    catalog = gateway.node.catalog_with(names.iter().map(|name| (&**name, 0))).await;
    // A topic that was found by its ID, and has been deleted since, must not be created again. Only the names that the
    // client has sent are in `seen`.
    let may_create = request.allow_auto_topic_creation && gateway.node.options.auto_create;
    for name in names.iter().filter(|name| may_create && seen.contains(*name)) {
        if catalog.is_fresh
            && catalog.map.log_named(name).is_none()
            && name.parse::<LogName>().is_ok()
            && client.has_permission(&[PermissionKind::OwnLogs], Some(name))
        {
            creation_errors
                .extend(create_automatically(client, &catalog, name).await.err().map(|code| (name, code)));
            catalog = gateway.node.fresh_catalog().await;
        }
    }
    let started_at = gateway.node.now();
    let mut topics = Vec::from_iter(names.iter().map(|name| {
        let response = metadata::TopicMetadata {
            name: Some(name.clone()),
            is_internal: name == LogName::GROUPS,
            ..Default::default()
        };
        let code = match client.partition(&catalog, DESCRIBE_TOPIC, name, 0) {
            Ok((log, _)) => {
                let operation_bits = authorized_operations(
                    client,
                    request.include_topic_authorized_operations,
                    TOPIC_OPERATIONS,
                    Some(name),
                );
                return metadata::TopicMetadata {
                    id: log.topic_id(),
                    authorized_operations: operation_bits,
                    ..response
                };
            }
            _ if name.parse::<LogName>().is_err() => Code::INVALID_TOPIC,
            // A client would conclude from an unknown topic that the name is free.
            Err(Code::UNKNOWN_TOPIC_OR_PARTITION) if catalog.deleting_topic(name).is_some() => {
                Code::LEADER_NOT_AVAILABLE
            }
            Err(code)
                if code == Code::NOT_LEADER
                    || creation_errors.get(name).is_some_and(|code| code.is_retriable()) =>
            {
                Code::LEADER_NOT_AVAILABLE
            }
            Err(code) => code,
        };
        metadata::TopicMetadata { code, ..response }
    }));
    let (brokers, controller) =
        gateway.brokers.with_layout(&gateway.node, client.listener, &catalog.map, |layout| {
            for topic in topics.iter_mut().filter(|topic| topic.code == Code::NONE) {
                let log = topic.name.as_ref().and_then(|name| catalog.topic(name));
                topic.partitions =
                    log.map(|log| partition_metadata(layout, &catalog.map, log)).unwrap_or_default();
            }
            (layout.brokers().cloned().collect(), layout.controller())
        });
    topics.extend(unknown_ids);
    client.charge_cpu(gateway.node.now().since(started_at));
    let operation_bits = authorized_operations(
        client,
        request.include_cluster_authorized_operations,
        CLUSTER_OPERATIONS,
        None,
    );
    metadata::Response {
        brokers,
        cluster: cluster_id(gateway),
        controller,
        topics,
        authorized_operations: operation_bits,
        throttle_ms: 0,
    }
}

/// Returns the names of the topics with these IDs, and a response for each ID that the client cannot see.
async fn look_up_ids(
    client: &Client<'_>,
    ids: BTreeSet<u128>,
) -> (Vec<String>, Vec<metadata::TopicMetadata>) {
    let look_up = |catalog: &Catalog| {
        let (started_at, mut unknown_ids) = (client.gateway.node.now(), ids.clone());
        let logs = catalog.map.logs().filter(|log| {
            ids.contains(&log.topic_id())
                && catalog.topic(&log.name).is_some()
                && is_visible(client, &log.name)
                && unknown_ids.remove(&log.topic_id())
        });
        let names = Vec::from_iter(logs.map(|log| log.name.clone()));
        let code = if catalog.is_fresh { Code::UNKNOWN_TOPIC_ID } else { Code::LEADER_NOT_AVAILABLE };
        let responses =
            unknown_ids.into_iter().map(|id| metadata::TopicMetadata { code, id, ..Default::default() });
        client.charge_cpu(client.gateway.node.now().since(started_at));
        (names, Vec::from_iter(responses))
    };
    match look_up(&client.gateway.node.catalog()) {
        (names, unknown) if unknown.is_empty() => (names, unknown),
        _ => look_up(&client.gateway.node.fresh_catalog().await),
    }
}

/// Creates a topic with the default settings, unless its creation with other settings has just been rejected.
async fn create_automatically(client: &Client<'_>, catalog: &Catalog, name: &str) -> Result<(), Code> {
    let is_blocked = AutoCreation::is_blocked(&client.gateway.node, name, client.id()).await;
    if is_blocked.or(Err(Code::LEADER_NOT_AVAILABLE))? {
        return Err(Code::POLICY_VIOLATION);
    }
    let requested = create_topics::CreatableTopic { name: name.into(), ..Default::default() };
    create_one(client, catalog, &requested, &Default::default()).await.map(drop).map_err(|it| it.code)
}

/// Whether the client may see a topic that it has not requested by name. `__consumer_offsets` is shown only to clients
/// that may read it.
fn is_visible(client: &Client<'_>, name: &str) -> bool {
    client.has_permission(
        if name == LogName::GROUPS { &[PermissionKind::ReadLogs] } else { DESCRIBE_TOPIC },
        Some(name),
    )
}

fn partition_metadata(layout: &Layout<'_>, map: &PartitionMap, log: &LogInfo) -> Vec<metadata::Partition> {
    let describe = |(index, id)| {
        // Kafka's tools take the first replica for the preferred leader.
        let mut voters = map.entry(id).map(|entry| entry.members.voters.clone()).unwrap_or_default();
        let preferred_leader = map.entry(id).map(|entry| entry.preferred_leader);
        voters.sort_by_key(|node| Some(*node) != preferred_leader);
        let broker_ids = |is_up| {
            voters
                .iter()
                .filter(|node| layout.is_running(**node) == is_up)
                .map(|node| broker_id(*node))
                .collect()
        };
        let (code, leader) =
            layout.leader(id).map_or((Code::LEADER_NOT_AVAILABLE, -1), |broker| (Code::NONE, broker.id));
        let replicas = voters.iter().copied().map(broker_id).collect();
        metadata::Partition {
            code,
            index,
            leader,
            leader_epoch: -1,
            replicas,
            in_sync: broker_ids(true),
            offline: broker_ids(false),
        }
    };
    (0..).zip(log.partitions.iter()).map(describe).collect()
}

pub(crate) async fn describe_cluster(
    client: &Client<'_>,
    request: describe_cluster::Request,
) -> describe_cluster::Response {
    const BROKERS: i8 = 1;
    if request.endpoint_type != BROKERS {
        let (code, message) = (Code::MISMATCHED_ENDPOINT_TYPE, Some("Tidelog has no controllers".into()));
        return describe_cluster::Response { code, message, ..Default::default() };
    }
    let (node, to_described) = (&client.gateway.node, |metadata::Broker { id, host, port, rack }| {
        describe_cluster::Broker { id, host, port, rack, is_fenced: false }
    });
    let (brokers, controller) =
        client.gateway.brokers.with_layout(node, client.listener, &node.catalog().map, |layout| {
            (layout.brokers().cloned().map(to_described).collect(), layout.controller())
        });
    describe_cluster::Response {
        cluster: cluster_id(client.gateway).unwrap_or_default(),
        controller,
        brokers,
        authorized_operations: authorized_operations(
            client,
            request.include_authorized_operations,
            CLUSTER_OPERATIONS,
            None,
        ),
        ..Default::default()
    }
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
        let (log, spec) = (LogId(client.gateway.node.random()), LogSpec { partitions, replicas, settings });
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
    let (catalog, mut topics) = (client.gateway.node.fresh_catalog().await, Vec::new());
    for create_partitions::CreatePartitionsTopic { name, count, assignments } in request.topics {
        let add_partitions = async {
            let (log, partitions) = (owned_topic(client, &catalog, &name)?, count.try_into().unwrap_or(0));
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
