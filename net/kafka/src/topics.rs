//! Metadata, and the creation, growth and deletion of topics. Every broker acts as the controller.

use crate::brokers::broker_id;
use crate::client::{Client, SEE_TOPIC};
use crate::configs::TopicConfig;
use crate::gateway::{Catalog, Gateway};
use crate::millis;
use crate::wire::messages::{create_partitions, create_topics, delete_topics, describe_cluster, metadata};
use crate::wire::{Code, Refusal};
use futures_util::future::LocalBoxFuture;
use futures_util::{StreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidelog::logs::LogChange;
use tidelog::{Cluster, Error, NodeId};
use tidelog_metadata::{Command, LogInfo, LogSpec, PartitionMap, Right};
use tidelog_protocol::{Request, Write};
use tidelog_types::limits::VOTERS_MAX;
use tidelog_types::{LogId, LogName, PrincipalId};

/// Each creation and deletion waits for its partitions, so those of a request overlap.
const TOPICS_AT_ONCE: usize = 16;
const PLACEMENT: &str = "the cluster places replicas itself: give only their number";

/// Kafka's operations as bits, and the rights that allow them: read; write; create, delete, alter and configure; describe.
const TOPIC_OPERATIONS: &[(i32, &[Right])] = &[
    (1 << 3, &[Right::ReadLogs]),
    (1 << 4, &[Right::AppendLogs]),
    (0b111 << 5 | 1 << 11, &[Right::OwnLogs]),
    (1 << 8 | 1 << 10, SEE_TOPIC),
];
/// Create; alter, act and configure; describe; write idempotently.
const CLUSTER_OPERATIONS: &[(i32, &[Right])] = &[
    (1 << 5, &[Right::OwnLogs]),
    (0b10101 << 7, &[Right::Admin]),
    (1 << 8 | 1 << 10, SEE_TOPIC),
    (1 << 12, &[Right::AppendLogs]),
];

pub(crate) fn operations(
    client: &Client<'_>,
    is_wanted: bool,
    table: &[(i32, &[Right])],
    name: Option<&str>,
) -> i32 {
    if is_wanted {
        table.iter().filter(|(_, rights)| client.has(rights, name)).map(|(bits, _)| bits).sum()
    } else {
        i32::MIN
    }
}

/// The time for a change. Some clients send 0 for "do not wait".
pub(crate) fn admin_time(timeout_ms: i32) -> Duration {
    millis(timeout_ms).clamp(Duration::from_secs(5), Duration::from_secs(60))
}

/// Lets a command pass the gate, and returns the handle that sends it in the client's name.
async fn authorize(client: &Client<'_>, command: &Command, timeout_ms: i32) -> Result<Cluster, Refusal> {
    client.pass(Request::Write(Write::Command { command: command.encode().into() })).await?;
    let author = if client.has(&[Right::Admin], None) { PrincipalId::NONE } else { client.id() };
    Ok(client.gateway.cluster.clone().within(admin_time(timeout_ms)).on_behalf_of(author))
}

/// Carries out a command. It counts once the consistent core has it, and this node's catalog then shows it.
pub(crate) fn carry_out<'a>(
    client: &'a Client<'a>,
    command: Command,
    timeout_ms: i32,
) -> LocalBoxFuture<'a, Result<Catalog, Refusal>> {
    Box::pin(async move {
        let done = authorize(client, &command, timeout_ms).await?.command_log(command).await;
        accepted(client, done.map(drop)).await
    })
}

async fn accepted(client: &Client<'_>, done: Result<(), Error>) -> Result<Catalog, Refusal> {
    match done {
        Ok(()) | Err(Error::Incomplete { .. }) => Ok(client.gateway.fresh_catalog().await),
        Err(error) => Err(error.into()),
    }
}

/// Finds a topic that the client wants to change.
pub(crate) fn owned<'c>(
    client: &Client<'_>,
    catalog: &'c Catalog,
    name: &str,
) -> Result<&'c LogInfo, Refusal> {
    let (log, _) = client.partition(catalog, &[Right::OwnLogs], name, 0)?;
    if name == LogName::GROUPS {
        Err(Code::INVALID_TOPIC.because("only coordinators change this topic"))
    } else {
        Ok(log)
    }
}

fn cluster_id(gateway: &Gateway) -> Option<String> {
    gateway.cluster.backend().cluster_tag().map(|tag| format!("tidelog-{tag:08x}"))
}

pub(crate) async fn metadata(
    client: &Client<'_>,
    request: metadata::Request,
    version: i16,
) -> metadata::Response {
    let (gateway, wanted) =
        (client.gateway, request.topics.filter(|topics| version > 0 || !topics.is_empty()));
    let mut catalog = gateway.catalog();
    let (mut names, mut seen, mut refused) = (Vec::new(), BTreeSet::new(), BTreeMap::new());
    match wanted {
        Some(wanted) => names.extend(
            wanted.into_iter().map(|it| it.name.unwrap_or_default()).filter(|name| seen.insert(name.clone())),
        ),
        None => names.extend(
            catalog
                .map
                .logs()
                .map(|log| log.name.clone())
                .filter(|name| catalog.topic(name).is_some() && is_listed(client, name)),
        ),
    }
    catalog = gateway.catalog_with(names.iter().map(|name| (&**name, 0))).await;
    for name in names.iter().filter(|_| request.may_create && gateway.options.auto_create) {
        if catalog.is_fresh && catalog.topic(name).is_none() && client.has(&[Right::OwnLogs], Some(name)) {
            let wanted = create_topics::Wanted { name: name.clone(), ..Default::default() };
            refused.extend(
                create_one(client, &catalog, &wanted, &Default::default())
                    .await
                    .err()
                    .map(|refusal| (name, refusal.code)),
            );
            catalog = gateway.fresh_catalog().await;
        }
    }
    let (brokers, began) = (gateway.brokers.list(gateway, &catalog.map), gateway.now());
    let topics = Vec::from_iter(names.iter().map(|name| {
        let answer = metadata::Answer {
            name: name.clone(),
            is_internal: name == LogName::GROUPS,
            ..Default::default()
        };
        let code = match client.partition(&catalog, SEE_TOPIC, name, 0) {
            Ok((log, _)) => {
                let operations = operations(client, request.with_operations, TOPIC_OPERATIONS, Some(name));
                return metadata::Answer {
                    id: log.topic_id(),
                    partitions: partitions(gateway, &catalog.map, &brokers, log),
                    operations,
                    ..answer
                };
            }
            _ if name.parse::<LogName>().is_err() => Code::INVALID_TOPIC,
            Err(code)
                if code == Code::NOT_LEADER || refused.get(name).is_some_and(|it| it.is_retriable()) =>
            {
                Code::LEADER_NOT_AVAILABLE
            }
            Err(code) => code,
        };
        metadata::Answer { code, ..answer }
    }));
    client.spend(gateway.now().since(began));
    let operations = operations(client, request.with_cluster_operations, CLUSTER_OPERATIONS, None);
    let controller = brokers.values().next().map_or(-1, |broker| broker.id);
    metadata::Response {
        brokers: brokers.into_values().collect(),
        cluster: cluster_id(gateway),
        controller,
        topics,
        operations,
        throttle_ms: 0,
    }
}

fn is_listed(client: &Client<'_>, name: &str) -> bool {
    client.has(if name == LogName::GROUPS { &[Right::ReadLogs] } else { SEE_TOPIC }, Some(name))
}

fn partitions(
    gateway: &Gateway,
    map: &PartitionMap,
    brokers: &BTreeMap<NodeId, metadata::Broker>,
    log: &LogInfo,
) -> Vec<metadata::Partition> {
    let describe = |(index, id)| {
        let voters = map.held(id).map_or(&[][..], |held| &held.members.voters);
        let those = |is_up| {
            voters
                .iter()
                .filter(|node| brokers.contains_key(node) == is_up)
                .map(|node| broker_id(*node))
                .collect()
        };
        let leader = gateway.brokers.leader(gateway, map, id).and_then(|node| brokers.get(&node));
        let (code, leader) =
            leader.map_or((Code::LEADER_NOT_AVAILABLE, -1), |broker| (Code::NONE, broker.id));
        let replicas = voters.iter().copied().map(broker_id).collect();
        metadata::Partition {
            code,
            index,
            leader,
            leader_epoch: -1,
            replicas,
            in_sync: those(true),
            offline: those(false),
        }
    };
    (0..).zip(log.partitions.iter()).map(describe).collect()
}

pub(crate) async fn describe_cluster(
    client: &Client<'_>,
    request: describe_cluster::Request,
) -> describe_cluster::Response {
    let brokers = client.gateway.brokers.list(client.gateway, &client.gateway.catalog().map).into_values();
    let brokers =
        Vec::from_iter(brokers.map(|metadata::Broker { id, host, port, rack }| describe_cluster::Broker {
            id,
            host,
            port,
            rack,
        }));
    describe_cluster::Response {
        cluster: cluster_id(client.gateway).unwrap_or_default(),
        controller: brokers.first().map_or(-1, |broker| broker.id),
        brokers,
        operations: operations(client, request.with_operations, CLUSTER_OPERATIONS, None),
        ..Default::default()
    }
}

pub(crate) async fn create(client: &Client<'_>, request: create_topics::Request) -> create_topics::Response {
    let catalog = client.gateway.fresh_catalog().await;
    let answers = stream::iter(&request.topics).map(async |wanted| {
        let created = create_one(client, &catalog, wanted, &request).await;
        let answer = created.unwrap_or_else(|Refusal { code, message }| create_topics::Answer {
            code,
            message,
            ..Default::default()
        });
        create_topics::Answer { name: wanted.name.clone(), ..answer }
    });
    create_topics::Response { topics: answers.buffered(TOPICS_AT_ONCE).collect().await, throttle_ms: 0 }
}

async fn create_one(
    client: &Client<'_>,
    catalog: &Catalog,
    wanted: &create_topics::Wanted,
    request: &create_topics::Request,
) -> Result<create_topics::Answer, Refusal> {
    let name = &wanted.name;
    client.require(&[Right::OwnLogs], name)?;
    name.parse::<LogName>().map_err(Error::from)?;
    if catalog.topic(name).is_some() {
        return Err(Code::TOPIC_ALREADY_EXISTS.because(format!("the topic {name} exists already")));
    } else if name == LogName::GROUPS {
        return Err(Code::INVALID_TOPIC.because("the first consumer group creates this topic"));
    } else if !wanted.assignments.is_empty() {
        return Err(Code::INVALID_REPLICA_ASSIGNMENT.because(PLACEMENT));
    }
    let partitions = match wanted.partitions {
        -1 => client.gateway.options.partitions,
        count @ 1.. => count.cast_unsigned(),
        _ => return Err(Code::INVALID_PARTITIONS.because("a topic has at least one partition")),
    };
    let most = client.gateway.brokers.count().min(VOTERS_MAX) as u32;
    let replicas = match u32::try_from(wanted.replicas) {
        _ if wanted.replicas == -1 => None,
        Ok(count) if (1..=most).contains(&count) => Some(count),
        _ => {
            return Err(Code::INVALID_REPLICATION_FACTOR
                .because(format!("a topic of this cluster has 1 to {most} replicas")));
        }
    };
    let mut config = TopicConfig::new(replicas.unwrap_or(most.min(3)));
    wanted.configs.iter().try_for_each(|it| config.set(&it.name, it.value.as_deref()))?;
    let (settings, properties) = config.apply(Default::default());
    let mut answer = create_topics::Answer {
        partitions: partitions.cast_signed(),
        replicas: config.replicas as i16,
        ..Default::default()
    };
    if !request.validate_only {
        let (log, spec) = (LogId(client.gateway.random()), LogSpec { partitions, replicas, settings });
        let command =
            Command::CreateTopic { log, name: name.clone(), spec, sites: BTreeMap::new(), properties };
        let catalog = carry_out(client, command, request.timeout_ms).await?;
        (answer.id, answer.replicas) =
            (log.0, catalog.topic(name).map_or(answer.replicas, |log| log.replicas as i16));
        answer.configs.extend(config.describe().map(|it| create_topics::Config {
            name: it.name,
            value: it.value,
            source: it.source,
            ..Default::default()
        }));
    }
    Ok(answer)
}

pub(crate) async fn delete(client: &Client<'_>, request: delete_topics::Request) -> delete_topics::Response {
    let catalog = client.gateway.fresh_catalog().await;
    let by_id = BTreeMap::from_iter(catalog.map.logs().map(|log| (log.topic_id(), &log.name)));
    let named = request.names.into_iter().map(|name| (Some(name), 0));
    let wanted = request.topics.into_iter().map(|it| (it.name, it.id)).chain(named);
    let answers = stream::iter(wanted).map(async |(name, id)| {
        let name = name.or_else(|| by_id.get(&id).copied().filter(|name| is_listed(client, name)).cloned());
        let delete = async {
            let log = owned(
                client,
                &catalog,
                name.as_ref().ok_or(catalog.code_for_missing(Code::UNKNOWN_TOPIC_ID))?,
            )?
            .id;
            carry_out(client, Command::DeleteLog { log, force: false }, request.timeout_ms).await
        };
        let Refusal { code, message } = delete.await.err().unwrap_or_default();
        delete_topics::Answer { name, id, code, message }
    });
    delete_topics::Response { topics: answers.buffered(TOPICS_AT_ONCE).collect().await, throttle_ms: 0 }
}

pub(crate) async fn grow(
    client: &Client<'_>,
    request: create_partitions::Request,
) -> create_partitions::Response {
    let (catalog, mut topics) = (client.gateway.fresh_catalog().await, Vec::new());
    for create_partitions::Wanted { name, count, assignments } in request.topics {
        let grow = async {
            let (log, partitions) = (owned(client, &catalog, &name)?, count.try_into().unwrap_or(0));
            if partitions <= log.partitions.len() {
                return Err(Code::INVALID_PARTITIONS
                    .because(format!("the topic has {} partitions already", log.partitions.len())));
            } else if assignments.is_some_and(|it| !it.is_empty()) {
                return Err(Code::INVALID_REPLICA_ASSIGNMENT.because(PLACEMENT));
            } else if request.validate_only {
                return Ok(());
            }
            let command = Command::alter_log(log.id, None, LogSpec { partitions, ..log.spec() });
            let grown = authorize(client, &command, request.timeout_ms)
                .await?
                .alter_log(&name, LogChange::new().partitions(partitions));
            accepted(client, grown.await.map(drop)).await.map(drop)
        };
        let Refusal { code, message } = grow.await.err().unwrap_or_default();
        topics.push(create_partitions::Answer { name, code, message });
    }
    create_partitions::Response { topics, throttle_ms: 0 }
}
