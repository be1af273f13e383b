//! The OffsetCommit, OffsetFetch and OffsetDelete APIs. A consumer that is told it has no committed offset skips or
//! repeats records, so any uncertainty is reported as an error instead.

use super::GroupHandle;
use crate::catalog::Catalog;
use crate::client::{Client, DESCRIBE_GROUP, DESCRIBE_TOPIC, WRITE_GROUP};
use crate::coordinator::group::{Context, Group};
use crate::coordinator::records::{Commit, GroupRecord, TopicPartition};
use crate::memory::Purpose;
use crate::wire::messages::{offset_commit, offset_delete, offset_fetch};
use crate::wire::{Code, Topic, flatten, regroup};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_metadata::{LogInfo, PermissionKind};

/// Kafka's default of `offset.metadata.max.bytes`.
const METADATA_BYTES_MAX: usize = 4096;

/// Looks up the topic of a partition that the client may read. If the topic may only be missing because the local
/// metadata is stale, the error is `COORDINATOR_LOADING`, which clients retry in a group request.
fn readable_topic<'c>(
    client: &Client<'_>,
    catalog: &'c Catalog,
    name: &str,
    index: i32,
) -> Result<&'c LogInfo, Code> {
    match client.partition(catalog, &[PermissionKind::ReadLogs], name, index) {
        Err(Code::NOT_LEADER) => Err(Code::COORDINATOR_LOADING),
        result => result.map(|(log, _)| log),
    }
}

/// Handles OffsetCommit. It responds once the offsets are durable.
pub(crate) async fn store(client: &Client<'_>, request: offset_commit::Request) -> offset_commit::Response {
    let store = async {
        let handle = GroupHandle::open(client, &request.group, WRITE_GROUP).await?;
        let catalog = client
            .gateway
            .node
            .catalog_with(flatten(&request.topics).map(|(name, partition)| (name, partition.index)))
            .await;
        let commit = |group: &mut Group, cx: Context| {
            group.validate_commit(cx, &request.member, request.instance.as_deref(), request.generation)?;
            let mut seen = BTreeSet::new();
            let mut commits = Vec::new();
            let codes = Vec::from_iter(flatten(&request.topics).map(|(name, requested)| {
                let log = readable_topic(client, &catalog, name, requested.index)?;
                let metadata = requested.metadata.as_deref().unwrap_or_default();
                if !seen.insert((name, requested.index)) {
                    return Err(Code::INVALID_REQUEST);
                } else if metadata.len() > METADATA_BYTES_MAX {
                    return Err(Code::OFFSET_METADATA_TOO_LARGE);
                }
                let commit = Commit {
                    topic: log.topic_id(),
                    log: log.id,
                    offset: requested.offset,
                    leader_epoch: requested.leader_epoch,
                    metadata: metadata.into(),
                    time_ms: cx.time_ms,
                };
                commits.push(((name.into(), requested.index), commit));
                Ok(())
            }));
            group.commit(cx, commits).map(|()| codes)
        };
        handle.write(commit).await
    };
    let codes = store.await.unwrap_or_else(|code| flatten(&request.topics).map(|_| Err(code)).collect());
    let responses = flatten(&request.topics).zip(codes).map(|((_, partition), code)| {
        offset_commit::CommitResult { index: partition.index, code: code.err().unwrap_or_default() }
    });
    offset_commit::Response { topics: regroup(&request.topics, responses), throttle_ms: 0 }
}

/// Handles OffsetFetch. A request without topics returns all offsets that the client may see.
pub(crate) async fn fetch(client: &Client<'_>, request: offset_fetch::Request) -> offset_fetch::Response {
    let result = committed_offsets(client, &request).await;
    let (code, mut commits) =
        result.map_or_else(|code| (code, BTreeMap::new()), |commits| (Code::NONE, commits));
    let topics = request.topics.unwrap_or_else(|| {
        let keys = Vec::from_iter(
            commits.keys().filter(|(name, _)| client.has_permission(DESCRIBE_TOPIC, Some(name))),
        );
        keys.chunk_by(|previous, next| previous.0 == next.0)
            .map(|keys| Topic { name: keys[0].0.clone(), partitions: keys.iter().map(|key| key.1).collect() })
            .collect()
    });
    let responses = topics.into_iter().map(|topic| {
        let code = client.require(DESCRIBE_TOPIC, &topic.name).err().unwrap_or(code);
        let mut key = (topic.name.clone(), 0);
        topic.map(|&index| {
            key.1 = index;
            // Move the metadata out instead of cloning it, so that a repeated partition costs no memory.
            let commit = commits
                .get_mut(&key)
                .filter(|_| code == Code::NONE)
                .map(|commit| (commit.offset, std::mem::take(&mut commit.metadata)));
            // An offset of -1 means that none is committed.
            let (offset, metadata) = commit.unwrap_or((-1, String::new()));
            // The stored epoch may be from another cluster. A Java consumer would wait until Metadata has reached it.
            let leader_epoch = -1;
            offset_fetch::CommittedOffset { index, offset, leader_epoch, metadata, code }
        })
    });
    offset_fetch::Response { topics: responses.collect(), code, throttle_ms: 0 }
}

/// Returns the requested offsets whose topics still exist.
async fn committed_offsets(
    client: &Client<'_>,
    request: &offset_fetch::Request,
) -> Result<BTreeMap<TopicPartition, Commit>, Code> {
    let node = &client.gateway.node;
    let handle = GroupHandle::open(client, &request.group, DESCRIBE_GROUP).await?;
    let mut memory = client.reservation_for(Purpose::Response);
    memory.grow(handle.with_group(|group, _| Ok(group.stored.offset_bytes))?).await;
    let requested_partitions = request
        .topics
        .as_deref()
        .map(|topics| BTreeSet::from_iter(flatten(topics).map(|(name, index)| (name, *index))));
    let mut commits = handle.coordinator.durable_offsets(&request.group, &|(name, index)| {
        requested_partitions.as_ref().is_none_or(|partitions| partitions.contains(&(name, *index)))
    })?;
    handle.coordinator.confirm(node).await?;
    let catalog = node.fresh_catalog().await;
    let commit_count_before = commits.len();
    commits.retain(|(name, index), commit| {
        catalog.partition(name, *index).is_some_and(|(log, _)| log.topic_id() == commit.topic)
    });
    // The topics may only be missing because the catalog is stale, so the client must retry.
    if commits.len() < commit_count_before && !catalog.is_fresh {
        return Err(Code::COORDINATOR_LOADING);
    }
    for (key, commit) in &mut commits {
        if let Some((log, id)) = catalog.partition(&key.0, key.1) {
            commit.offset = commit
                .resume_offset(log.id, &node.cluster.partition_by_id(id))
                .await
                .or(Err(Code::COORDINATOR_LOADING))?;
        }
    }
    Ok(commits)
}

/// Handles OffsetDelete.
pub(crate) async fn delete(client: &Client<'_>, request: offset_delete::Request) -> offset_delete::Response {
    let delete = async {
        let handle = GroupHandle::open(client, &request.group, WRITE_GROUP).await?;
        let catalog = client.gateway.node.fresh_catalog().await;
        let delete = |group: &mut Group, cx| {
            group.tick(cx);
            if group.is_dead() {
                return Err(Code::GROUP_ID_NOT_FOUND);
            }
            let subscribed_topics = BTreeSet::from_iter(group.subscriptions().ok_or(Code::NON_EMPTY_GROUP)?);
            let responses = flatten(&request.topics).map(|(name, &index)| {
                let code = readable_topic(client, &catalog, name, index)
                    .err()
                    .or(subscribed_topics.contains(name).then_some(Code::GROUP_SUBSCRIBED_TO_TOPIC));
                if code.is_none() && group.stored.offsets.contains_key(&(name.into(), index)) {
                    group.write(GroupRecord::Offset((name.into(), index), None));
                }
                offset_commit::CommitResult { index, code: code.unwrap_or_default() }
            });
            Ok(regroup(&request.topics, responses))
        };
        handle.write(delete).await.map(|topics| offset_delete::Response { topics, ..Default::default() })
    };
    delete.await.unwrap_or_else(|code| offset_delete::Response { code, ..Default::default() })
}
