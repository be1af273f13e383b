//! The ListOffsets and DeleteRecords APIs, which look up offsets in a partition and advance its start.

use crate::catalog::Catalog;
use crate::client::{Client, DESCRIBE_TOPIC};
use crate::reads::{read, read_error_code};
use crate::time_lookup::{Match, Target, TimeLookup};
use crate::wire::messages::{delete_records, list_offsets};
use crate::wire::{Code, flatten, regroup};
use futures_util::{StreamExt, stream};
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_metadata::PermissionKind;
use tidelog_node::{ConsistencyLevel, LocalReplica, Offset};
use tidelog_protocol::{Bounds, Operation, Request, Start};
use tidelog_types::{Authority, Monotonic};

/// Kafka's special timestamps. DeleteRecords also uses `LATEST` as an offset.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const MAX_TIMESTAMP: i64 = -3;
const EARLIEST_LOCAL: i64 = -4;
const LATEST_TIERED: i64 = -5;
const EARLIEST_PENDING_UPLOAD: i64 = -6;
const CONCURRENT_PARTITIONS_MAX: usize = 64;
/// The time after which a request gives up its remaining lookups by time. A client that timed out instead would repeat
/// the finished ones too.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// The error for a lookup by time that has timed out. `OFFSET_NOT_AVAILABLE` would be more precise, but it is
/// missing from older versions, and librdkafka does not retry it.
const NOT_READY: Code = Code::LEADER_NOT_AVAILABLE;

fn leader_replica(
    client: &Client<'_>,
    catalog: &Catalog,
    permissions: &[PermissionKind],
    name: &str,
    index: i32,
) -> Result<LocalReplica, Code> {
    let replica =
        client.gateway.node.client_handles.replica(client.partition(catalog, permissions, name, index)?.1);
    client.gateway.node.leader_generation(&replica).and(Some(replica)).ok_or(Code::NOT_LEADER)
}

/// The offset that a ListOffsets request asks of one partition.
#[derive(Clone, Copy)]
enum Query {
    Start,
    End,
    /// The first record that is on the nodes' disks.
    LocalStart,
    /// The last archived record, and the record after it. Neither exists unless the partition has archived records.
    LastArchived,
    NextToArchive,
    Time(Target),
}

impl Query {
    fn parse(timestamp: i64, version: i16) -> Result<Query, Code> {
        match (timestamp, version) {
            (0.., _) => Ok(Query::Time(Target::AtLeast(timestamp))),
            (LATEST, _) => Ok(Query::End),
            (EARLIEST, _) => Ok(Query::Start),
            (EARLIEST_LOCAL, 8..) => Ok(Query::LocalStart),
            (MAX_TIMESTAMP, 7..) => Ok(Query::Time(Target::Highest)),
            (LATEST_TIERED, 9..) => Ok(Query::LastArchived),
            (EARLIEST_PENDING_UPLOAD, 11..) => Ok(Query::NextToArchive),
            _ => Err(Code::UNSUPPORTED_VERSION),
        }
    }
}

/// The bounds of a partition, and the offset and timestamp that were found in it.
type Answer = Result<(Bounds, Option<Match>), Code>;

pub(crate) async fn list(
    client: &Client<'_>,
    request: list_offsets::Request,
    version: i16,
) -> list_offsets::Response {
    let node = &client.gateway.node;
    let names = || flatten(&request.topics).map(|(name, partition)| (name, partition.index));
    let catalog = node.catalog_with(names()).await;
    let mut counts = BTreeMap::<_, usize>::new();
    names().for_each(|name| *counts.entry(name).or_default() += 1);
    let lookups = Vec::from_iter(flatten(&request.topics).map(|(name, partition)| {
        if counts[&(name, partition.index)] > 1 {
            return Err(Code::INVALID_REQUEST);
        }
        let replica = leader_replica(client, &catalog, DESCRIBE_TOPIC, name, partition.index)?;
        Ok((replica, Query::parse(partition.timestamp, version)?))
    }));
    let deadline = node.now().after(LOOKUP_TIMEOUT);
    let mut answers = vec![Err(NOT_READY); lookups.len()];
    stream::iter(lookups.iter().zip(&mut answers))
        .for_each_concurrent(CONCURRENT_PARTITIONS_MAX, |(lookup, answer)| async move {
            *answer = match lookup {
                Ok((replica, query)) => find(client, replica, *query, deadline).await,
                Err(code) => Err(*code),
            };
        })
        .await;
    let responses = flatten(&request.topics)
        .zip(answers)
        .map(|((_, partition), answer)| respond(partition, answer, version));
    list_offsets::Response { topics: regroup(&request.topics, responses), throttle_ms: 0 }
}

fn respond(
    partition: &list_offsets::Partition,
    answer: Answer,
    version: i16,
) -> list_offsets::PartitionOffset {
    let mut response = list_offsets::PartitionOffset { index: partition.index, ..Default::default() };
    match answer {
        Err(code) => response.code = code,
        // Version 0 lists the boundaries of Kafka's segments in descending order, and cannot say that nothing was found.
        // The first offset is one from which a consumer misses no matching record.
        Ok((bounds, found)) if version == 0 => {
            let first = found.map_or(bounds.end, |(offset, _)| offset);
            let offsets = std::iter::once(first).chain((bounds.start < first).then_some(bounds.start));
            let count = partition.max_offsets.try_into().unwrap_or(0);
            response.offsets = offsets.take(count).map(|offset| offset.0.cast_signed()).collect();
        }
        Ok((_, Some((offset, timestamp)))) => {
            (response.offset, response.timestamp) = (offset.0.cast_signed(), timestamp)
        }
        Ok((_, None)) => {}
    }
    response
}

async fn find(client: &Client<'_>, replica: &LocalReplica, query: Query, deadline: Monotonic) -> Answer {
    let node = &client.gateway.node;
    let bounds =
        read(replica, Start::End, 0, ConsistencyLevel::Linearizable).await.map_err(read_error_code)?.bounds;
    let archived_end =
        async || Ok::<_, Code>(replica.describe().await?.archived.map(|archived| archived.end));
    let found = match query {
        Query::Start => Some((bounds.start, -1)),
        Query::End => Some((bounds.end, -1)),
        Query::LocalStart => Some((archived_end().await?.unwrap_or(bounds.start), -1)),
        Query::LastArchived => archived_end().await?.map(|end| (Offset(end.0 - 1), -1)),
        Query::NextToArchive => archived_end().await?.map(|end| (end, -1)),
        Query::Time(_) if node.now() >= deadline => return Err(NOT_READY),
        Query::Time(target) => {
            let search = Box::pin(TimeLookup::run(client, replica, target, bounds.end));
            node.while_leader(replica, deadline.since(node.now()), search).await.ok_or(NOT_READY)??
        }
    };
    Ok((bounds, found))
}

/// Handles DeleteRecords, which trims each partition before an offset.
pub(crate) async fn trim(client: &Client<'_>, request: delete_records::Request) -> delete_records::Response {
    let catalog = client
        .gateway
        .node
        .catalog_with(flatten(&request.topics).map(|(name, partition)| (name, partition.index)))
        .await;
    let trim = async |name, index, offset| {
        let replica = leader_replica(client, &catalog, &[PermissionKind::OwnLogs], name, index)?;
        let new_start = match offset {
            _ if catalog.topic(name).is_some_and(|log| log.is_compact()) => {
                return Err(Code::POLICY_VIOLATION);
            }
            LATEST => replica.describe().await?.bounds.end,
            offset => Offset(offset.try_into().or(Err(Code::OFFSET_OUT_OF_RANGE))?),
        };
        let operation = Operation::Trim { before: new_start.into(), by: Authority::None };
        client
            .authorize(Request::operate(replica.id(), operation))
            .await
            .map_err(|rejection| rejection.code)?;
        Ok(replica.trim(new_start).await?.start.0.cast_signed())
    };
    let mut responses = Vec::new();
    let timeout = crate::topics::admin_timeout(request.timeout_ms);
    for (name, &delete_records::Partition { index, offset }) in flatten(&request.topics) {
        let start = client
            .gateway
            .node
            .with_timeout(timeout, trim(name, index, offset))
            .await
            .unwrap_or(Err(Code::REQUEST_TIMED_OUT));
        responses.push(delete_records::PartitionResult {
            index,
            start_offset: start.unwrap_or(-1),
            code: start.err().unwrap_or_default(),
        });
    }
    delete_records::Response { topics: regroup(&request.topics, responses), throttle_ms: 0 }
}
