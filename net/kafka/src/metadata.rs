//! The Metadata and DescribeCluster APIs, which report the brokers, the topics and the leaders of their partitions. A
//! Metadata request may also create the topics that it names.

use crate::brokers::{Layout, broker_id};
use crate::catalog::Catalog;
use crate::client::{Client, DESCRIBE_TOPIC};
use crate::gateway::Gateway;
use crate::topics::{create_automatically, is_visible};
use crate::wire::Code;
use crate::wire::messages::{describe_cluster, metadata};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_metadata::{LogInfo, PartitionMap, PermissionKind};
use tidelog_types::LogName;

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

/// Handles Metadata.
pub(crate) async fn describe_topics(
    client: &Client<'_>,
    request: metadata::Request,
    version: i16,
) -> metadata::Response {
    // No list requests all topics. In version 0, so does an empty list.
    let gateway = client.gateway;
    let requested = request.topics.filter(|topics| version > 0 || !topics.is_empty());
    let mut catalog = gateway.node.catalog();
    let mut names = Vec::new();
    let mut seen = BTreeSet::new();
    let mut creation_errors = BTreeMap::new();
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
            && client.has_permission(DESCRIBE_TOPIC, Some(name))
        {
            if let Err(code) = client.require(&[PermissionKind::OwnLogs], name) {
                creation_errors.insert(name, code);
                continue;
            }
            creation_errors
                .extend(create_automatically(client, &catalog, name).await.err().map(|code| (name, code)));
            catalog = gateway.node.fresh_catalog().await;
        }
    }
    let started_at = gateway.node.now();
    let mut topics = Vec::from_iter(names.iter().map(|name| {
        let creation_error = creation_errors.get(name).copied();
        describe_topic(client, &catalog, name, creation_error, request.include_topic_authorized_operations)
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
    let operation_bits =
        client.authorized_operations(request.include_cluster_authorized_operations, CLUSTER_OPERATIONS, None);
    metadata::Response {
        brokers,
        cluster: cluster_id(gateway),
        controller,
        topics,
        authorized_operations: operation_bits,
        throttle_ms: 0,
    }
}

/// Returns the metadata of a topic without its partitions, or the reason why it cannot be described. `creation_error`
/// is set if this request has failed to create the topic.
fn describe_topic(
    client: &Client<'_>,
    catalog: &Catalog,
    name: &str,
    creation_error: Option<Code>,
    includes_operations: bool,
) -> metadata::TopicMetadata {
    let response = metadata::TopicMetadata {
        name: Some(name.to_owned()),
        is_internal: name == LogName::GROUPS,
        ..Default::default()
    };
    let code = match client.partition(catalog, DESCRIBE_TOPIC, name, 0) {
        Ok((log, _)) => {
            let operation_bits =
                client.authorized_operations(includes_operations, TOPIC_OPERATIONS, Some(name));
            return metadata::TopicMetadata {
                id: log.topic_id(),
                authorized_operations: operation_bits,
                ..response
            };
        }
        _ if name.parse::<LogName>().is_err() => Code::INVALID_TOPIC,
        // As in Kafka. A producer would otherwise wait for the topic until its records time out.
        _ if creation_error == Some(Code::TOPIC_AUTHORIZATION_FAILED) => Code::TOPIC_AUTHORIZATION_FAILED,
        // A client would conclude from an unknown topic that the name is free.
        Err(Code::UNKNOWN_TOPIC_OR_PARTITION) if catalog.deleting_topic(name).is_some() => {
            Code::LEADER_NOT_AVAILABLE
        }
        Err(code) if code == Code::NOT_LEADER || creation_error.is_some_and(|code| code.is_retriable()) => {
            Code::LEADER_NOT_AVAILABLE
        }
        Err(code) => code,
    };
    metadata::TopicMetadata { code, ..response }
}

/// Returns the names of the topics with these IDs, and a response for each ID that the client cannot see.
async fn look_up_ids(
    client: &Client<'_>,
    ids: BTreeSet<u128>,
) -> (Vec<String>, Vec<metadata::TopicMetadata>) {
    let look_up = |catalog: &Catalog| {
        let started_at = client.gateway.node.now();
        let mut unknown_ids = ids.clone();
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
            leader_epoch: layout.leader_epoch(id, leader),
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
        let code = Code::MISMATCHED_ENDPOINT_TYPE;
        let message = Some("Tidelog has no controllers".into());
        return describe_cluster::Response { code, message, ..Default::default() };
    }
    let node = &client.gateway.node;
    let to_described = |metadata::Broker { id, host, port, rack }| describe_cluster::Broker {
        id,
        host,
        port,
        rack,
        is_fenced: false,
    };
    let (brokers, controller) =
        client.gateway.brokers.with_layout(node, client.listener, &node.catalog().map, |layout| {
            (layout.brokers().cloned().map(to_described).collect(), layout.controller())
        });
    describe_cluster::Response {
        cluster: cluster_id(client.gateway).unwrap_or_default(),
        controller,
        brokers,
        authorized_operations: client.authorized_operations(
            request.include_authorized_operations,
            CLUSTER_OPERATIONS,
            None,
        ),
        ..Default::default()
    }
}

fn cluster_id(gateway: &Gateway) -> Option<String> {
    gateway.node.cluster.backend().cluster_tag().map(|tag| format!("tidelog-{tag:08x}"))
}
