//! The requests about the offsets of a group. A consumer without an offset skips or repeats records, so doubt is always an error.

use super::rows::{Commit, Row, TopicPartition, commit_bytes};
use super::{GroupHandle, SEE, USE};
use crate::client::{Client, SEE_TOPIC};
use crate::gateway::Catalog;
use crate::wire::messages::{offset_commit, offset_delete, offset_fetch};
use crate::wire::{Code, Topic, flatten, regroup};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_metadata::{LogInfo, Right};
use tidelog_net::internal::Pool;

/// Kafka's default of `offset.metadata.max.bytes`.
const METADATA_BYTES_MAX: usize = 4096;

fn readable<'c>(
    client: &Client<'_>,
    catalog: &'c Catalog,
    name: &str,
    index: i32,
) -> Result<&'c LogInfo, Code> {
    match client.partition(catalog, &[Right::ReadLogs], name, index) {
        Err(Code::NOT_LEADER) => Err(Code::COORDINATOR_LOADING),
        found => found.map(|(log, _)| log),
    }
}

pub(crate) async fn store(client: &Client<'_>, request: offset_commit::Request) -> offset_commit::Response {
    let store = async {
        let handle = GroupHandle::open(client, &request.group, USE).await?;
        let catalog =
            client.gateway.catalog_with(flatten(&request.topics).map(|(name, it)| (name, it.index))).await;
        let codes = handle.with(|group, cx| {
            group.may_commit(cx, &request.member, request.instance.as_deref(), request.generation)?;
            let mut seen = BTreeSet::new();
            let (most, is_new) = (group.stored.offset_bytes + cx.room, group.is_dead());
            let codes = Vec::from_iter(flatten(&request.topics).map(|(name, given)| {
                let (log, key) = (readable(client, &catalog, name, given.index)?, (name.into(), given.index));
                let metadata = given.metadata.clone().unwrap_or_default();
                let commit = Commit {
                    topic: log.topic_id(),
                    log: log.id,
                    offset: given.offset,
                    leader_epoch: given.leader_epoch,
                    metadata,
                    time_ms: cx.wall_ms,
                };
                let freed = group.stored.offsets.get(&key).map_or(0, |it| commit_bytes(name, it));
                if !seen.insert((name, given.index)) {
                    return Err(Code::INVALID_REQUEST);
                } else if commit.metadata.len() > METADATA_BYTES_MAX {
                    return Err(Code::OFFSET_METADATA_TOO_LARGE);
                } else if group.stored.offset_bytes + commit_bytes(name, &commit) > most + freed {
                    return Err(Code::INVALID_COMMIT_OFFSET_SIZE);
                }
                group.write(Row::Offset(key, Some(commit)));
                Ok(())
            }));
            if is_new && !group.is_dead() {
                group.write_membership(cx);
            }
            Ok(codes)
        })?;
        handle.coordinator.flush().await.map(|()| codes)
    };
    let codes = store.await.unwrap_or_else(|code| flatten(&request.topics).map(|_| Err(code)).collect());
    let answers = flatten(&request.topics).zip(codes).map(|((_, it), code)| offset_commit::Answer {
        index: it.index,
        code: code.err().unwrap_or_default(),
    });
    offset_commit::Response { topics: regroup(&request.topics, answers), throttle_ms: 0 }
}

pub(crate) async fn fetch(client: &Client<'_>, request: offset_fetch::Request) -> offset_fetch::Response {
    let found = committed(client, &request).await;
    let (code, mut commits) =
        found.map_or_else(|code| (code, BTreeMap::new()), |commits| (Code::NONE, commits));
    let topics = request.topics.unwrap_or_else(|| {
        let keys = Vec::from_iter(commits.keys().filter(|(name, _)| client.has(SEE_TOPIC, Some(name))));
        keys.chunk_by(|one, next| one.0 == next.0)
            .map(|keys| Topic { name: keys[0].0.clone(), partitions: keys.iter().map(|it| it.1).collect() })
            .collect()
    });
    let answers = topics.into_iter().map(|topic| {
        let code = client.require(SEE_TOPIC, &topic.name).err().unwrap_or(code);
        let mut key = (topic.name.clone(), 0);
        topic.map(|&index| {
            key.1 = index;
            // The text is given once, so that a repeated partition costs no memory.
            let commit = commits
                .get_mut(&key)
                .filter(|_| code == Code::NONE)
                .map(|it| (it.offset, it.leader_epoch, std::mem::take(&mut it.metadata)));
            let (offset, leader_epoch, metadata) = commit.unwrap_or((-1, -1, String::new()));
            offset_fetch::Answer { index, offset, leader_epoch, metadata, code }
        })
    });
    offset_fetch::Response { topics: answers.collect(), code, throttle_ms: 0 }
}

/// Returns the wanted offsets whose topics still exist.
async fn committed(
    client: &Client<'_>,
    request: &offset_fetch::Request,
) -> Result<BTreeMap<TopicPartition, Commit>, Code> {
    let (gateway, handle) = (client.gateway, GroupHandle::open(client, &request.group, SEE).await?);
    let mut memory = client.memory(Pool::Answers);
    memory.grow(handle.with(|group, _| Ok(group.stored.offset_bytes))?).await;
    let wanted = request
        .topics
        .as_deref()
        .map(|topics| BTreeSet::from_iter(flatten(topics).map(|(name, index)| (name, *index))));
    let mut commits = handle.with(|group, _| {
        let found = group
            .stored
            .offsets
            .iter()
            .filter(|((name, index), _)| wanted.as_ref().is_none_or(|it| it.contains(&(name, *index))));
        Ok(BTreeMap::from_iter(found.map(|(key, commit)| (key.clone(), commit.clone()))))
    })?;
    handle.coordinator.confirm(gateway).await?;
    let (catalog, before) = (gateway.fresh_catalog().await, commits.len());
    commits.retain(|(name, index), commit| {
        catalog.partition(name, *index).is_some_and(|(log, _)| log.topic_id() == commit.topic)
    });
    if commits.len() < before && !catalog.is_fresh {
        return Err(Code::COORDINATOR_LOADING);
    }
    for (key, commit) in &mut commits {
        if let Some((log, id)) = catalog.partition(&key.0, key.1) {
            commit.offset = commit
                .offset_in(log.id, &gateway.cluster.partition_by_id(id))
                .await
                .or(Err(Code::COORDINATOR_LOADING))?;
        }
    }
    Ok(commits)
}

pub(crate) async fn delete(client: &Client<'_>, request: offset_delete::Request) -> offset_delete::Response {
    let delete = async {
        let (handle, catalog) =
            (GroupHandle::open(client, &request.group, USE).await?, client.gateway.fresh_catalog().await);
        let topics = handle.with(|group, cx| {
            group.tick(cx);
            if group.is_dead() {
                return Err(Code::GROUP_ID_NOT_FOUND);
            }
            let subscribed = BTreeSet::from_iter(group.subscriptions().ok_or(Code::NON_EMPTY_GROUP)?);
            let answers = flatten(&request.topics).map(|(name, &index)| {
                let code = readable(client, &catalog, name, index)
                    .err()
                    .or(subscribed.contains(name).then_some(Code::GROUP_SUBSCRIBED_TO_TOPIC));
                if code.is_none() && group.stored.offsets.contains_key(&(name.into(), index)) {
                    group.write(Row::Offset((name.into(), index), None));
                }
                offset_commit::Answer { index, code: code.unwrap_or_default() }
            });
            Ok(regroup(&request.topics, answers))
        })?;
        handle.coordinator.flush().await.map(|()| offset_delete::Response { topics, ..Default::default() })
    };
    delete.await.unwrap_or_else(|code| offset_delete::Response { code, ..Default::default() })
}
