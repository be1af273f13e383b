//! Consumer groups: the APIs for finding a coordinator and for group membership. [`commits`] has the APIs for committed
//! offsets, and [`consumers`] those of the consumer group protocol.

pub(crate) mod commits;
pub(crate) mod consumers;

use crate::client::{Client, DESCRIBE_GROUP, Reservation, WRITE_GROUP};
use crate::coordinator::group::{Context, Group, JoinRequest, is_provisional};
use crate::coordinator::records::{PARTITIONS, StoredMember, partition_of_group};
use crate::coordinator::{Coordinator, NOT_STORED};
use crate::gateway::Gateway;
use crate::memory::Purpose;
use crate::wire::messages::{
    self as m, delete_groups, describe_groups, find_coordinator, join_group, leave_group, list_groups,
    sync_group,
};
use crate::wire::{Code, Rejection};
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tidelog_metadata::{Command, LogSpec, PermissionKind};
use tidelog_types::{LogId, LogName, LogSettings};

/// Kafka's ACL operations on a group as bit masks. In order: Read, Delete and AlterConfigs; Describe and
/// DescribeConfigs.
const OPERATIONS: &[(i32, &[PermissionKind])] =
    &[(1 << 3 | 1 << 6 | 1 << 11, WRITE_GROUP), (1 << 8 | 1 << 10, DESCRIBE_GROUP)];
/// Kafka's default range of session timeouts.
const SESSION_TIMEOUT_RANGE_MS: std::ops::RangeInclusive<i32> = 6_000..=1_800_000;
const NAME_BYTES_MAX: usize = 512;
const PROTOCOLS_MAX: usize = 16;
/// The maximum number of members that one LeaveGroup request removes, because each costs a scan of the group.
const LEAVING_MEMBERS_MAX: usize = 4096;
/// The timeout for creating `__consumer_offsets`.
const CREATE_TIMEOUT: Duration = Duration::from_secs(5);

/// A client's authorized access to one group at its coordinator.
struct GroupHandle<'a> {
    client: &'a Client<'a>,
    name: &'a str,
    coordinator: Arc<Coordinator>,
}

impl<'a> GroupHandle<'a> {
    fn open(
        client: &'a Client<'a>,
        name: &'a str,
        permissions: &'a [PermissionKind],
    ) -> LocalBoxFuture<'a, Result<GroupHandle<'a>, Code>> {
        Box::pin(async move {
            client.require(permissions, name)?;
            if name.is_empty() || name.len() > NAME_BYTES_MAX {
                return Err(Code::INVALID_GROUP_ID);
            }
            Ok(GroupHandle {
                client,
                name,
                coordinator: client.gateway.coordinators.for_group(&client.gateway.node, name).await?,
            })
        })
    }

    fn with_group<T>(&self, f: impl FnOnce(&mut Group, Context) -> Result<T, Code>) -> Result<T, Code> {
        self.coordinator.with_group(&self.client.gateway.node, self.name, self.client.id(), f)
    }

    /// Like [`Self::with_group`], but succeeds only once the changes are durable.
    async fn write<T>(&self, f: impl FnOnce(&mut Group, Context) -> Result<T, Code>) -> Result<T, Code> {
        self.coordinator.write(&self.client.gateway.node, self.name, self.client.id(), f).await
    }

    /// Reserves the memory for the part of a response that was copied from the group. If there is no room, the part is
    /// dropped, and copied again after the wait.
    async fn reserve<T: Default>(
        &self,
        part: &mut T,
        bytes_of: fn(&T) -> usize,
        copy_again: impl Fn(&Group) -> Result<T, Code>,
    ) -> Result<Reservation<'a>, Code> {
        let mut memory = self.client.reservation_for(Purpose::Description);
        while !memory.try_cover(bytes_of(part)) {
            let bytes = bytes_of(&std::mem::take(part));
            memory.await_room(bytes).await;
            *part = self.with_group(|group, _| copy_again(group))?;
        }
        Ok(memory)
    }

    /// Waits for the attempt to store the membership that a response depends on. Returns whether it is durable.
    async fn await_membership(&self) -> Result<bool, Code> {
        self.coordinator.await_membership(&self.client.gateway.node, self.name).await
    }
}

pub(crate) async fn find_coordinator(
    client: &Client<'_>,
    request: find_coordinator::Request,
    version: i16,
) -> find_coordinator::Response {
    let gateway = client.gateway;
    // Before version 4, a request has one key instead of a list.
    let keys = if version < 4 { vec![request.key] } else { request.keys };
    let partitions = Vec::from_iter(keys.iter().map(|key| {
        // Key type 0 is a consumer group, and 1 is a transactional ID.
        if request.key_type != 0 {
            return Err(Code::TRANSACTIONAL_ID_AUTHORIZATION_FAILED
                .with_message("Tidelog does not support transactions: unset transactional.id"));
        }
        client.require(DESCRIBE_GROUP, key)?;
        Ok(partition_of_group(key).cast_signed())
    }));
    let creation =
        if partitions.iter().any(Result::is_ok) { create_offsets_topic(gateway).await } else { Ok(()) };
    let catalog = gateway.node.catalog();
    let leaders = gateway.brokers.with_layout(&gateway.node, client.listener, &catalog.map, |layout| {
        let leader = |index| layout.leader(catalog.partition(LogName::GROUPS, index)?.1).cloned();
        Vec::from_iter((0..PARTITIONS.cast_signed()).map(leader))
    });
    let mut coordinators = Vec::from_iter(keys.into_iter().zip(partitions).map(|(key, partition)| {
        let leader = partition.and_then(|index| {
            creation.clone()?;
            leaders[index as usize].clone().ok_or(Code::COORDINATOR_NOT_AVAILABLE.into())
        });
        match leader {
            Ok(m::metadata::Broker { id: node, host, port, .. }) => {
                find_coordinator::Coordinator { key, node, host, port, ..Default::default() }
            }
            Err(Rejection { code, message }) => {
                find_coordinator::Coordinator { key, code, message, ..Default::default() }
            }
        }
    }));
    match coordinators.pop_if(|_| version < 4) {
        Some(find_coordinator::Coordinator { node, host, port, code, message, .. }) => {
            find_coordinator::Response { node, host, port, code, message, ..Default::default() }
        }
        None => find_coordinator::Response { coordinators, ..Default::default() },
    }
}

/// Creates the offsets topic unless it exists. This happens on first use, because a restore from a backup needs a
/// cluster without logs.
async fn create_offsets_topic(gateway: &Gateway) -> Result<(), Rejection> {
    if gateway.node.catalog().topic(LogName::GROUPS).is_some() {
        return Ok(());
    }
    // The cleanup policy prevents anyone from setting a retention. `require_fence` rejects appends that do not come
    // from the coordinator that holds the partition's writer.
    let spec = LogSpec {
        partitions: PARTITIONS,
        replicas: None,
        settings: LogSettings { require_fence: true, ..LogSettings::UNTIL_TRIMMED },
    };
    let log = LogId(gateway.node.random());
    let properties = [("cleanup.policy".into(), "compact".into())].into();
    let command = Command::CreateTopic {
        log,
        name: LogName::GROUPS.into(),
        spec,
        placement_nodes: Default::default(),
        properties,
    };
    let create_result =
        gateway.node.cluster.clone().within(CREATE_TIMEOUT).execute_log_command(command).await;
    // A failure does not matter if the topic exists now, because another broker may have created it.
    if gateway.node.fresh_catalog().await.topic(LogName::GROUPS).is_none() {
        create_result.map_err(|error| Code::COORDINATOR_NOT_AVAILABLE.with_message(error))?;
    }
    Ok(())
}

pub(crate) async fn join(
    client: &Client<'_>,
    request: join_group::Request,
    version: i16,
    client_id: &str,
) -> join_group::Response {
    let join_group::Request {
        group,
        session_timeout_ms,
        rebalance_timeout_ms,
        member,
        instance,
        protocol_type,
        protocols,
        reason: _,
    } = request;
    let is_new = member.is_empty();
    let is_static = instance.is_some();
    let id = if is_new {
        format!("{:.100}-{:032x}", instance.as_deref().unwrap_or(client_id), client.gateway.node.random())
    } else {
        member.clone()
    };
    let join = async {
        let handle = GroupHandle::open(client, &group, WRITE_GROUP).await?;
        if !SESSION_TIMEOUT_RANGE_MS.contains(&session_timeout_ms) {
            return Err(Code::INVALID_SESSION_TIMEOUT);
        } else if protocols.len() > PROTOCOLS_MAX || protocol_type.len() > NAME_BYTES_MAX {
            return Err(Code::INCONSISTENT_GROUP_PROTOCOL);
        }
        let info = StoredMember {
            instance,
            client_id: client_id.into(),
            host: client.remote.ip().to_string(),
            session_timeout_ms,
            // Version 0 has no rebalance timeout.
            rebalance_timeout_ms: if rebalance_timeout_ms < 0 {
                session_timeout_ms
            } else {
                rebalance_timeout_ms
            },
            protocols: protocols
                .into_iter()
                .map(|protocol| (protocol.name, protocol.metadata.to_vec()))
                .collect(),
            assignment: Vec::new(),
        };
        let join_request = JoinRequest {
            id: id.clone(),
            is_new,
            requires_member_id: version >= 4,
            can_skip_assignment: version >= 9,
            protocol_type,
            info,
        };
        let delay = client.gateway.node.options.rebalance_delay;
        let receiver = handle.with_group(|group, cx| group.join(cx, join_request, delay))?;
        let mut response = receiver.await.or(Err(Code::NOT_COORDINATOR))??;
        let generation = response.generation;
        let bytes_of = |members: &Vec<join_group::Member>| {
            let instance_bytes =
                |member: &join_group::Member| member.instance.as_ref().map_or(0, String::len);
            members
                .iter()
                .map(|member| member.id.len() + instance_bytes(member) + member.metadata.len())
                .sum()
        };
        let _memory =
            handle.reserve(&mut response.members, bytes_of, |group| group.member_list_in(generation)).await?;
        let is_durable = handle.await_membership().await?;
        // The next coordinator would fence a static member whose new ID is neither stored nor provisional. The retry
        // gets a provisional ID, because the coordinator now knows that it cannot write.
        if is_new && is_static && !is_durable && !is_provisional(&response.member) {
            return Err(NOT_STORED);
        }
        Ok(response)
    };
    let join_result = join.await;
    join_result.unwrap_or_else(|code| join_group::Response {
        code,
        member: if code == Code::MEMBER_ID_REQUIRED { id } else { member },
        ..Default::default()
    })
}

pub(crate) async fn sync(client: &Client<'_>, request: sync_group::Request) -> sync_group::Response {
    let sync = async {
        let name = request.group.clone();
        let member = request.member.clone();
        let generation = request.generation;
        let handle = GroupHandle::open(client, &name, WRITE_GROUP).await?;
        let receiver = handle.with_group(move |group, cx| group.sync(cx, &request))?;
        let mut response = receiver.await.or(Err(Code::NOT_COORDINATOR))??;
        let copy_again = |group: &Group| group.assignment_in(generation, &member);
        let _memory = handle.reserve(&mut response.assignment, Bytes::len, copy_again).await?;
        handle.await_membership().await.map(|_| response)
    };
    // Clients do not expect `COORDINATOR_LOADING` in a SyncGroup response.
    let map_code = |code| if code == Code::COORDINATOR_LOADING { Code::REBALANCE_IN_PROGRESS } else { code };
    sync.await.unwrap_or_else(|code| sync_group::Response { code: map_code(code), ..Default::default() })
}

pub(crate) async fn heartbeat(client: &Client<'_>, request: m::heartbeat::Request) -> m::heartbeat::Response {
    let handle = GroupHandle::open(client, &request.group, WRITE_GROUP).await;
    let result = handle.and_then(|handle| {
        handle.with_group(|group, cx| {
            group.heartbeat(cx, &request.member, request.instance.as_deref(), request.generation)
        })
    });
    // A heartbeat succeeds while the coordinator is loading, because all session timers restart after the load.
    m::heartbeat::Response {
        code: result.err().filter(|code| *code != Code::COORDINATOR_LOADING).unwrap_or_default(),
        throttle_ms: 0,
    }
}

pub(crate) async fn leave(
    client: &Client<'_>,
    request: leave_group::Request,
    version: i16,
) -> leave_group::Response {
    let leave = |group: &mut Group, cx| {
        // Before version 3, a request names one member instead of a list.
        if version < 3 {
            group.leave(cx, &request.member, None)?;
        } else if request.members.len() > LEAVING_MEMBERS_MAX {
            return Err(Code::INVALID_REQUEST);
        }
        Ok(Vec::from_iter(request.members.into_iter().map(|leave_group::Member { id, instance }| {
            leave_group::MemberResponse {
                code: group.leave(cx, &id, instance.as_deref()).err().unwrap_or_default(),
                id,
                instance,
            }
        })))
    };
    match GroupHandle::open(client, &request.group, WRITE_GROUP)
        .await
        .and_then(|handle| handle.with_group(leave))
    {
        Ok(members) => leave_group::Response { members, ..Default::default() },
        Err(code) => leave_group::Response { code, ..Default::default() },
    }
}

/// Describes each of the groups once. When the descriptions are large, the remaining groups get a retriable error, so
/// that the client asks for them again.
async fn describe_each<'r, T>(
    client: &Client<'_>,
    names: &'r [String],
    describe: impl Fn(&Group) -> Result<T, Code>,
) -> Vec<(&'r String, Result<T, Code>)> {
    // All waits come first, because the descriptions are not charged yet.
    let mut handles = Vec::new();
    let mut seen = BTreeSet::new();
    for name in names.iter().filter(|name| seen.insert(*name)) {
        handles.push((name, GroupHandle::open(client, name, DESCRIBE_GROUP).await));
    }
    let mut groups = Vec::new();
    let mut free_bytes = client.gateway.ledger().description_reserve_bytes();
    for (name, handle) in handles {
        let describe = |group: &mut Group, _| {
            if free_bytes == 0 {
                return Err(Code::COORDINATOR_LOADING);
            }
            free_bytes = free_bytes.saturating_sub(group.description_bytes());
            describe(group)
        };
        groups.push((name, handle.and_then(|handle| handle.with_group(describe))));
    }
    groups
}

/// Handles DescribeGroups. As in Kafka, it reports a group of the consumer group protocol as `Dead`.
pub(crate) async fn describe(
    client: &Client<'_>,
    request: describe_groups::Request,
) -> describe_groups::Response {
    let describe = |group: &Group| match group.uses_consumer_protocol() {
        true => Ok(describe_groups::DescribedGroup { state: "Dead".into(), ..Default::default() }),
        false => Ok(group.describe()),
    };
    let groups = describe_each(client, &request.groups, describe).await.into_iter().map(|(name, result)| {
        let described =
            result.unwrap_or_else(|code| describe_groups::DescribedGroup { code, ..Default::default() });
        let authorized_operations =
            client.authorized_operations(request.include_authorized_operations, OPERATIONS, Some(name));
        describe_groups::DescribedGroup { group: name.clone(), authorized_operations, ..described }
    });
    describe_groups::Response { groups: groups.collect(), throttle_ms: 0 }
}

pub(crate) async fn list(client: &Client<'_>, request: list_groups::Request) -> list_groups::Response {
    let mut response = list_groups::Response::default();
    let states = BTreeSet::from_iter(request.states.iter().map(|state| state.to_lowercase()));
    let types = BTreeSet::from_iter(request.types.iter().map(|group_type| group_type.to_lowercase()));
    for index in 0..PARTITIONS {
        let add = |name: &str, group: &Group| {
            response.groups.push(list_groups::ListedGroup {
                group: name.into(),
                protocol_type: group.protocol_type().into(),
                state: group.state().into(),
                group_type: if group.uses_consumer_protocol() { "consumer" } else { "classic" }.into(),
            })
        };
        if client
            .gateway
            .coordinators
            .for_partition(&client.gateway.node, index)
            .and_then(|coordinator| coordinator.for_each_group(add))
            == Err(Code::COORDINATOR_LOADING)
        {
            response.code = Code::COORDINATOR_LOADING;
        }
    }
    response.groups.retain(|listed_group| {
        client.has_permission(DESCRIBE_GROUP, Some(&listed_group.group))
            && (states.is_empty() || states.contains(&listed_group.state.to_lowercase()))
            && (types.is_empty() || types.contains(&listed_group.group_type))
    });
    response
}

pub(crate) async fn delete(client: &Client<'_>, request: delete_groups::Request) -> delete_groups::Response {
    let mut groups = Vec::new();
    for name in request.groups {
        let delete = async {
            let handle = GroupHandle::open(client, &name, WRITE_GROUP).await?;
            let delete = |group: &mut Group, cx| {
                // A session may have expired since the last tick.
                group.tick(cx);
                if group.is_dead() {
                    Err(Code::GROUP_ID_NOT_FOUND)
                } else {
                    group.is_empty().then(|| group.delete()).ok_or(Code::NON_EMPTY_GROUP)
                }
            };
            handle.write(delete).await
        };
        let code = delete.await.err().unwrap_or_default();
        groups.push(delete_groups::GroupResult { code, group: name });
    }
    delete_groups::Response { groups, throttle_ms: 0 }
}
