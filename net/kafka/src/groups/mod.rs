//! Consumer groups: the requests about their members. [`commits`] has those about their offsets.

pub(crate) mod commits;
mod coordinator;
mod group;
pub(crate) mod rows;

pub(crate) use coordinator::Coordinators;

use crate::client::Client;
use crate::topics::operations;
use crate::wire::messages::{
    self as m, delete_groups, describe_groups, join_group, leave_group, list_groups, sync_group,
};
use crate::wire::{Code, Refusal};
use coordinator::Coordinator;
use futures_util::future::LocalBoxFuture;
use group::{Candidate, Context, Group, Promise};
use rows::{PARTITIONS, StoredMember, partition_of_group};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tidelog_metadata::{Command, LogSpec, Right};
use tidelog_types::{LogId, LogName, LogSettings};

const USE: &[Right] = &[Right::WriteResources];
const SEE: &[Right] = &[Right::ReadResources, Right::WriteResources, Right::Observe];
/// Kafka's operations as bits: read, delete and configure; describe.
const OPERATIONS: &[(i32, &[Right])] = &[(1 << 3 | 1 << 6 | 1 << 11, USE), (1 << 8 | 1 << 10, SEE)];
/// Kafka's default bounds of a session.
const SESSION_MS: std::ops::RangeInclusive<i32> = 6_000..=1_800_000;
const NAME_BYTES_MAX: usize = 512;
const PROTOCOLS_MAX: usize = 16;
/// The most members that one request removes. Each takes a search of the group.
const LEAVERS_MAX: usize = 4096;
const CREATION_TIME: Duration = Duration::from_secs(5);

/// A client's way to one group.
struct GroupHandle<'a> {
    client: &'a Client<'a>,
    name: &'a str,
    coordinator: Arc<Coordinator>,
}

impl<'a> GroupHandle<'a> {
    fn open(
        client: &'a Client<'a>,
        name: &'a str,
        rights: &'a [Right],
    ) -> LocalBoxFuture<'a, Result<GroupHandle<'a>, Code>> {
        Box::pin(async move {
            client.require(rights, name)?;
            if name.is_empty() || name.len() > NAME_BYTES_MAX {
                return Err(Code::INVALID_GROUP_ID);
            }
            Ok(GroupHandle {
                client,
                name,
                coordinator: client.gateway.coordinators.of(client.gateway, name).await?,
            })
        })
    }

    fn with<T>(&self, change: impl FnOnce(&mut Group, Context) -> Result<T, Code>) -> Result<T, Code> {
        self.coordinator.with_group(self.client.gateway, self.name, self.client.id(), change)
    }

    /// Waits for an answer, and for the rows that it depends on.
    async fn durable<T>(&self, promise: Promise<T>) -> Result<T, Code> {
        let answer = promise.await.or(Err(Code::NOT_COORDINATOR))??;
        self.coordinator.flush().await.map(|()| answer)
    }
}

pub(crate) async fn find_coordinator(
    client: &Client<'_>,
    request: m::find_coordinator::Request,
) -> m::find_coordinator::Response {
    let gateway = client.gateway;
    let find = async {
        if request.key_type != 0 {
            return Err(Code::TRANSACTIONAL_ID_AUTHORIZATION_FAILED
                .because("Tidelog has no transactions: leave transactional.id out"));
        }
        client.require(SEE, &request.key)?;
        if gateway.catalog().topic(LogName::GROUPS).is_none() {
            // It is created only now, because a restore needs a cluster without logs. Its policy bars a retention.
            let spec = LogSpec {
                partitions: PARTITIONS,
                replicas: None,
                settings: LogSettings { require_fence: true, ..LogSettings::UNTIL_TRIMMED },
            };
            let (log, properties) =
                (LogId(gateway.random()), [("cleanup.policy".into(), "compact".into())].into());
            let command = Command::CreateTopic {
                log,
                name: LogName::GROUPS.into(),
                spec,
                sites: Default::default(),
                properties,
            };
            let created = gateway.cluster.clone().within(CREATION_TIME).command_log(command).await;
            if gateway.fresh_catalog().await.topic(LogName::GROUPS).is_none() {
                created.map_err(|error| Code::COORDINATOR_NOT_AVAILABLE.because(error))?;
            }
        }
        let catalog = gateway.catalog();
        let partition = catalog.partition(LogName::GROUPS, partition_of_group(&request.key).cast_signed());
        let leader = partition.and_then(|(_, id)| gateway.brokers.leader(gateway, &catalog.map, id));
        leader
            .and_then(|node| gateway.brokers.list(gateway, &catalog.map).remove(&node))
            .ok_or(Code::COORDINATOR_NOT_AVAILABLE.into())
    };
    match find.await {
        Ok(m::metadata::Broker { id: node, host, port, .. }) => {
            m::find_coordinator::Response { node, host, port, ..Default::default() }
        }
        Err(Refusal { code, message }) => {
            m::find_coordinator::Response { code, message, ..Default::default() }
        }
    }
}

pub(crate) async fn join(
    client: &Client<'_>,
    request: join_group::Request,
    version: i16,
    client_id: &str,
) -> join_group::Response {
    let join_group::Request { group, session_ms, rebalance_ms, member, instance, protocol_type, protocols } =
        request;
    let is_new = member.is_empty();
    let id = if is_new {
        format!("{:.100}-{:032x}", instance.as_deref().unwrap_or(client_id), client.gateway.random())
    } else {
        member.clone()
    };
    let join = async {
        let group = GroupHandle::open(client, &group, USE).await?;
        if !SESSION_MS.contains(&session_ms) {
            return Err(Code::INVALID_SESSION_TIMEOUT);
        } else if protocols.len() > PROTOCOLS_MAX || protocol_type.len() > NAME_BYTES_MAX {
            return Err(Code::INCONSISTENT_GROUP_PROTOCOL);
        }
        let facts = StoredMember {
            instance,
            client_id: client_id.into(),
            host: client.remote.ip().to_string(),
            session_ms,
            rebalance_ms: if rebalance_ms < 0 { session_ms } else { rebalance_ms },
            protocols: protocols.into_iter().map(|it| (it.name, it.metadata.to_vec())).collect(),
            assignment: Vec::new(),
        };
        let candidate =
            Candidate { id: id.clone(), is_new, takes_invitation: version >= 4, protocol_type, facts };
        group
            .durable(
                group.with(|group, cx| group.join(cx, candidate, client.gateway.options.rebalance_delay))?,
            )
            .await
    };
    let joined = join.await;
    joined.unwrap_or_else(|code| join_group::Response {
        code,
        member: if code == Code::MEMBER_ID_REQUIRED { id } else { member },
        ..Default::default()
    })
}

pub(crate) async fn sync(client: &Client<'_>, request: sync_group::Request) -> sync_group::Response {
    let sync = async {
        let name = request.group.clone();
        let group = GroupHandle::open(client, &name, USE).await?;
        group.durable(group.with(move |group, cx| group.sync(cx, &request))?).await
    };
    // Clients do not expect to hear of a load here.
    let known = |code| if code == Code::COORDINATOR_LOADING { Code::REBALANCE_IN_PROGRESS } else { code };
    sync.await.unwrap_or_else(|code| sync_group::Response { code: known(code), ..Default::default() })
}

pub(crate) async fn heartbeat(client: &Client<'_>, request: m::heartbeat::Request) -> m::heartbeat::Response {
    let group = GroupHandle::open(client, &request.group, USE).await;
    let heard = group.and_then(|it| {
        it.with(|group, cx| {
            group.heartbeat(cx, &request.member, request.instance.as_deref(), request.generation)
        })
    });
    // Sessions begin anew after a load.
    m::heartbeat::Response {
        code: heard.err().filter(|code| *code != Code::COORDINATOR_LOADING).unwrap_or_default(),
        throttle_ms: 0,
    }
}

pub(crate) async fn leave(
    client: &Client<'_>,
    request: leave_group::Request,
    version: i16,
) -> leave_group::Response {
    let leave = |group: &mut Group, cx| {
        if version < 3 {
            group.leave(cx, &request.member, None)?;
        } else if request.members.len() > LEAVERS_MAX {
            return Err(Code::INVALID_REQUEST);
        }
        Ok(Vec::from_iter(request.members.into_iter().map(|leave_group::Member { id, instance }| {
            leave_group::Answer {
                code: group.leave(cx, &id, instance.as_deref()).err().unwrap_or_default(),
                id,
                instance,
            }
        })))
    };
    match GroupHandle::open(client, &request.group, USE).await.and_then(|group| group.with(leave)) {
        Ok(members) => leave_group::Response { members, ..Default::default() },
        Err(code) => leave_group::Response { code, ..Default::default() },
    }
}

pub(crate) async fn describe(
    client: &Client<'_>,
    request: describe_groups::Request,
) -> describe_groups::Response {
    let (mut groups, mut seen) = (Vec::new(), BTreeSet::new());
    for name in request.groups.iter().filter(|name| seen.insert(*name)) {
        let found = GroupHandle::open(client, name, SEE)
            .await
            .and_then(|it| it.with(|group, _| Ok(group.describe())));
        let answer = found.unwrap_or_else(|code| describe_groups::Answer { code, ..Default::default() });
        groups.push(describe_groups::Answer {
            group: name.clone(),
            operations: operations(client, request.with_operations, OPERATIONS, Some(name)),
            ..answer
        });
    }
    describe_groups::Response { groups, throttle_ms: 0 }
}

pub(crate) async fn list(client: &Client<'_>, request: list_groups::Request) -> list_groups::Response {
    let (mut response, states) = (
        list_groups::Response::default(),
        BTreeSet::from_iter(request.states.iter().map(|it| it.to_lowercase())),
    );
    for number in 0..PARTITIONS {
        let add = |name: &str, group: &Group| {
            response.groups.push(list_groups::Answer {
                group: name.into(),
                protocol_type: group.protocol_type().into(),
                state: group.state().into(),
            })
        };
        if client.gateway.coordinators.at(client.gateway, number).and_then(|it| it.visit(add))
            == Err(Code::COORDINATOR_LOADING)
        {
            response.code = Code::COORDINATOR_LOADING;
        }
    }
    response.groups.retain(|it| {
        client.has(SEE, Some(&it.group)) && (states.is_empty() || states.contains(&it.state.to_lowercase()))
    });
    response
}

pub(crate) async fn delete(client: &Client<'_>, request: delete_groups::Request) -> delete_groups::Response {
    let mut groups = Vec::new();
    for name in request.groups {
        let delete = async {
            let group = GroupHandle::open(client, &name, USE).await?;
            group.with(|group, cx| {
                // A session may have ended since the last tick.
                group.tick(cx);
                if group.is_dead() {
                    Err(Code::GROUP_ID_NOT_FOUND)
                } else {
                    group.is_empty().then(|| group.delete()).ok_or(Code::NON_EMPTY_GROUP)
                }
            })?;
            group.coordinator.flush().await
        };
        let code = delete.await.err().unwrap_or_default();
        groups.push(delete_groups::Answer { code, group: name });
    }
    delete_groups::Response { groups, throttle_ms: 0 }
}
