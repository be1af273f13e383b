//! The ConsumerGroupHeartbeat and ConsumerGroupDescribe APIs of the consumer group protocol (KIP-848).

use super::{GroupHandle, NAME_BYTES_MAX, OPERATIONS};
use crate::catalog::Catalog;
use crate::client::{Client, DESCRIBE_TOPIC, WRITE_GROUP};
use crate::coordinator::assignor::Assignor;
use crate::coordinator::consumers::{
    AWAY_EPOCH, Heartbeat, JOIN_EPOCH, Progress, SUBSCRIPTION_BYTES_MAX, Topics,
};
use crate::coordinator::group::Group;
use crate::coordinator::partition_set::TOPIC_BYTES;
use crate::memory::Purpose;
use crate::wire::messages::{consumer_group_describe, consumer_group_heartbeat as wire};
use crate::wire::{Code, Rejection};
use regex_lite::RegexBuilder;
use std::collections::BTreeSet;
use tidelog_metadata::PermissionKind;

/// The number of heartbeats in a session timeout. With the default timeout they are three seconds apart.
const HEARTBEATS_PER_SESSION: i32 = 15;
/// The maximum length of a regular expression, and its maximum size when it is compiled.
const PATTERN_BYTES_MAX: usize = 8 << 10;
const COMPILED_PATTERN_BYTES_MAX: usize = 256 << 10;

impl Topics for Catalog {
    fn version(&self) -> u64 {
        self.map.version()
    }

    fn get(&self, name: &str) -> Option<(u128, usize)> {
        self.topic(name).map(|log| (log.topic_id(), log.partitions.iter().count()))
    }
}

/// Handles ConsumerGroupHeartbeat. A response that tells the member something new waits until that is durable.
pub(crate) async fn heartbeat(
    client: &Client<'_>,
    request: wire::Request,
    version: i16,
    client_id: &str,
) -> wire::Response {
    let node = &client.gateway.node;
    let session_timeout_ms = node.options.session_timeout.as_millis().try_into().unwrap_or(i32::MAX);
    let handle_request = async {
        let handle = GroupHandle::open(client, &request.group, WRITE_GROUP).await?;
        let mut heartbeat = Heartbeat {
            client_id: client_id.into(),
            host: client.remote.ip().to_string(),
            session_timeout_ms,
            ..validate(client, &request, version)?
        };
        let catalog = node.catalog_with(request.topics.iter().flatten().map(|name| (&**name, 0))).await;
        let outdated_pattern = handle
            .with_group(|group, _| Ok(group.consumers.outdated_pattern(&heartbeat.id, catalog.version())))?;
        if heartbeat.epoch >= JOIN_EPOCH
            && let Some(pattern) =
                request.pattern.clone().or(outdated_pattern.filter(|_| heartbeat.epoch != JOIN_EPOCH))
        {
            let matches = match_topics(client, &catalog, &pattern).await?;
            heartbeat.pattern = Some((pattern, matches));
        }
        let member = Some(heartbeat.id.clone());
        let started_at = node.now();
        let progress = handle.with_group(|group, cx| group.consumer_heartbeat(cx, &catalog, heartbeat));
        client.charge_cpu(node.now().since(started_at));
        let Progress { epoch, assignment } = progress.map_err(explain)?;
        // The assignment is charged while it waits. Without memory for it, the member must ask again.
        let mut memory = client.reservation_for(Purpose::Description);
        if !memory.try_cover(assignment.as_ref().map_or(0, |assignment| assignment.bytes())) {
            return Err(Code::COORDINATOR_LOADING.into());
        } else if assignment.is_some() || epoch < JOIN_EPOCH {
            handle.await_membership().await?;
        }
        let assignment = assignment.map(|assignment| {
            let topics = assignment.topics().map(|(topic, indexes)| wire::TopicPartitions {
                id: topic.id,
                partitions: indexes.iter().copied().collect(),
            });
            wire::Assignment { topics: topics.collect() }
        });
        let interval_ms = session_timeout_ms / HEARTBEATS_PER_SESSION;
        Ok(wire::Response { member, epoch, interval_ms, assignment, ..Default::default() })
    };
    let result: Result<_, Rejection> = handle_request.await;
    result.unwrap_or_else(|Rejection { code, message }| wire::Response {
        code,
        message,
        ..Default::default()
    })
}

/// Adds a message to the errors that end an application.
fn explain(code: Code) -> Rejection {
    match code {
        Code::GROUP_MAX_SIZE_REACHED => code.with_message("the subscription has too many topics"),
        Code::GROUP_ID_NOT_FOUND => code.with_message("the group has members that are not consumers"),
        Code::UNRELEASED_INSTANCE_ID | Code::FENCED_INSTANCE_ID => code.with_message(
            "another member has this group.instance.id: stop it, or wait until its session has expired",
        ),
        _ => code.into(),
    }
}

/// Checks a request as Kafka does, and converts all of it but its regular expression.
fn validate(client: &Client<'_>, request: &wire::Request, version: i16) -> Result<Heartbeat, Rejection> {
    let is_joining = request.epoch == JOIN_EPOCH;
    let is_valid_name = |name: &String| (1..=NAME_BYTES_MAX).contains(&name.len());
    // Only in version 0 does the coordinator choose the member's ID.
    let id = match request.member.is_empty() && is_joining && version == 0 {
        true => format!("{:032x}", client.gateway.node.random()),
        false => request.member.clone(),
    };
    let is_complete = request.rebalance_timeout_ms >= 0
        && request.owned.as_ref().is_some_and(Vec::is_empty)
        && (request.topics.is_some() || request.pattern.is_some());
    let is_away_without_instance = request.epoch == AWAY_EPOCH && request.instance.is_none();
    let invalid = |reason: &str| Err(Code::INVALID_REQUEST.with_message(reason));
    if !is_valid_name(&id) || !request.instance.iter().all(is_valid_name) {
        return invalid("a member ID and an instance ID must have 1 to 512 bytes");
    } else if request.epoch < AWAY_EPOCH || is_away_without_instance {
        return invalid("the member epoch is invalid");
    } else if is_joining && !is_complete {
        return invalid(
            "a joining member must send a rebalance timeout, a subscription and an empty list of partitions",
        );
    }
    request.topics.iter().flatten().try_for_each(|name| client.require(DESCRIBE_TOPIC, name))?;
    let unsupported =
        || Code::UNSUPPORTED_ASSIGNOR.with_message("group.remote.assignor must be uniform or range");
    let owned = request.owned.as_ref().map(|topics| {
        topics.iter().flat_map(|topic| topic.partitions.iter().map(|index| (topic.id, *index))).collect()
    });
    Ok(Heartbeat {
        id,
        epoch: request.epoch,
        instance: request.instance.clone(),
        rebalance_timeout_ms: Some(request.rebalance_timeout_ms).filter(|timeout_ms| *timeout_ms >= 0),
        assignor: request
            .assignor
            .as_ref()
            .map(|name| Assignor::named(name).ok_or_else(unsupported))
            .transpose()?,
        names: request.topics.as_ref().map(|names| names.iter().cloned().collect()),
        owned,
        ..Heartbeat::default()
    })
}

/// Returns the topics that the client may read and whose whole names match `pattern`. It stops once they are too many
/// for a subscription.
async fn match_topics(
    client: &Client<'_>,
    catalog: &Catalog,
    pattern: &str,
) -> Result<BTreeSet<String>, Rejection> {
    let mut matches = BTreeSet::new();
    if pattern.is_empty() {
        return Ok(matches);
    } else if pattern.len() > PATTERN_BYTES_MAX {
        let reason = format!("a regular expression may have at most {PATTERN_BYTES_MAX} bytes");
        return Err(Code::INVALID_REGULAR_EXPRESSION.with_message(reason));
    }
    let node = &client.gateway.node;
    let mut started_at = node.now();
    let compile = |pattern: &str| RegexBuilder::new(pattern).size_limit(COMPILED_PATTERN_BYTES_MAX).build();
    // The pattern must be valid by itself, or its parentheses could close those around it.
    let regex = compile(pattern).and_then(|_| compile(&format!("^(?:{pattern})$")));
    let regex = regex.map_err(|error| Code::INVALID_REGULAR_EXPRESSION.with_message(error))?;
    let mut bytes = 0;
    for name in catalog.map.logs().map(|log| &log.name) {
        if regex.is_match(name) && client.has_permission(&[PermissionKind::ReadLogs], Some(name)) {
            bytes += TOPIC_BYTES + name.len();
            matches.insert(name.clone());
        }
        if bytes > SUBSCRIPTION_BYTES_MAX {
            break;
        }
        client.charge_and_yield(started_at).await;
        started_at = node.now();
    }
    Ok(matches)
}

/// Handles ConsumerGroupDescribe. A client that is told that a group is not found tries DescribeGroups.
pub(crate) async fn describe(
    client: &Client<'_>,
    request: consumer_group_describe::Request,
) -> consumer_group_describe::Response {
    let describe = |group: &Group| match group.uses_consumer_protocol() {
        true => Ok(group.consumers.describe()),
        false => Err(Code::GROUP_ID_NOT_FOUND),
    };
    let groups =
        super::describe_each(client, &request.groups, describe).await.into_iter().map(|(name, result)| {
            let result = result.and_then(|described| require_topics(client, &described).map(|()| described));
            let described = result.unwrap_or_else(|code| consumer_group_describe::DescribedGroup {
                code,
                ..Default::default()
            });
            let authorized_operations =
                client.authorized_operations(request.include_authorized_operations, OPERATIONS, Some(name));
            consumer_group_describe::DescribedGroup {
                group: name.clone(),
                authorized_operations,
                ..described
            }
        });
    consumer_group_describe::Response { groups: groups.collect(), throttle_ms: 0 }
}

/// Checks that the client may see every topic that the coordinator has assigned in a group, as Kafka does.
fn require_topics(client: &Client<'_>, group: &consumer_group_describe::DescribedGroup) -> Result<(), Code> {
    let topics =
        group.members.iter().flat_map(|member| member.assignment.topics.iter().chain(&member.target.topics));
    let names = BTreeSet::from_iter(topics.map(|topic| &topic.name));
    names.into_iter().try_for_each(|name| client.require(DESCRIBE_TOPIC, name))
}
