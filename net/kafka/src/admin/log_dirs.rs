//! The DescribeLogDirs API, which reports the size of each replica on this broker. A node has one data directory.

use crate::client::Client;
use crate::wire::messages::describe_log_dirs::{self, LogDir, Partition};
use crate::wire::{Code, Topic, flatten};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidelog_node::{Error, PartitionId};
use tidelog_protocol::{Read, Reply, Request};

/// The size of a page of the node's status, which a shard builds between two of its heartbeats, and the timeout for it.
const PAGE_PARTITIONS_MAX: u32 = 512;
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn describe(
    client: &Client<'_>,
    request: describe_log_dirs::Request,
) -> describe_log_dirs::Response {
    let path = client.gateway.node.data_dir.clone();
    let (code, dirs) = match describe_dir(client, request.topics.as_deref()).await {
        Ok(dir) => (Code::NONE, vec![LogDir { path, ..dir }]),
        // Versions without a top-level code report this error by listing no directory.
        Err(code @ Code::CLUSTER_AUTHORIZATION_FAILED) => (code, Vec::new()),
        Err(code) => (Code::NONE, vec![LogDir { code, path, ..Default::default() }]),
    };
    describe_log_dirs::Response { code, dirs, throttle_ms: 0 }
}

/// Describes the data directory with the requested partitions, or with all of them if there is no list.
async fn describe_dir(client: &Client<'_>, requested: Option<&[Topic<i32>]>) -> Result<LogDir, Code> {
    let node = &client.gateway.node;
    let requested =
        requested.map(|topics| BTreeSet::from_iter(flatten(topics).map(|(name, index)| (name, *index))));
    let catalog = node.catalog();
    let mut topics = BTreeMap::<&str, Vec<Partition>>::new();
    let mut next_partition = Some(PartitionId(0));
    let mut free_bytes = None;
    while let Some(first) = next_partition {
        let request = Request::Read(Read::Status { first, partitions_max: PAGE_PARTITIONS_MAX });
        let request = client.authorize(request).await.map_err(|rejection| match rejection.code {
            Code::POLICY_VIOLATION => Code::CLUSTER_AUTHORIZATION_FAILED,
            _ => Code::REQUEST_TIMED_OUT,
        })?;
        let status = node.handles.replica(PartitionId::CORE).request(request, |reply| match reply {
            Reply::Status(status) => Ok(status),
            _ => Err(Error::unexpected_reply()),
        });
        let status = node
            .with_timeout(STATUS_TIMEOUT, status)
            .await
            .and_then(Result::ok)
            .ok_or(Code::STORAGE_ERROR)?;
        for replica in &status.partitions {
            let Some(entry) = catalog.map.entry(replica.partition) else { continue };
            let Some(log) = catalog.map.log(entry.log).and_then(|log| catalog.topic(&log.name)) else {
                continue;
            };
            let name = &*log.name;
            let index = entry.number.cast_signed();
            if requested.as_ref().is_none_or(|requested| requested.contains(&(name, index))) {
                let partition = Partition { index, bytes: replica.bytes.cast_signed(), ..Default::default() };
                topics.entry(name).or_default().push(partition);
            }
        }
        (next_partition, free_bytes) = (status.next_partition, status.disk_free_bytes);
    }
    let total_bytes = catalog.map.nodes().disk(node.id).map(|disk| disk.report.usage.total_bytes);
    Ok(LogDir {
        topics: topics
            .into_iter()
            .map(|(name, partitions)| Topic { name: name.into(), partitions })
            .collect(),
        total_bytes: total_bytes.and_then(|bytes| bytes.try_into().ok()).unwrap_or(-1),
        usable_bytes: free_bytes.and_then(|bytes| bytes.try_into().ok()).unwrap_or(-1),
        ..Default::default()
    })
}
