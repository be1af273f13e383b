//! The ListOffsets and DeleteRecords APIs, which look up offsets in a partition and advance its start.

use crate::catalog::Catalog;
use crate::client::{Client, DESCRIBE_TOPIC};
use crate::lock;
use crate::memory::Purpose;
use crate::reads::{read, read_error_code};
use crate::time_index::{Match, Target, scan_page};
use crate::wire::messages::{delete_records, list_offsets};
use crate::wire::{Code, flatten, regroup};
use futures_util::{StreamExt, stream};
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_metadata::PermissionKind;
use tidelog_node::{ConsistencyLevel, LocalReplica, Offset};
use tidelog_protocol::{Bounds, Operation, Request, Start};
use tidelog_types::limits::APPEND_BYTES_MAX;
use tidelog_types::{Authority, Monotonic};

/// Kafka's special timestamps. DeleteRecords also uses `LATEST` as an offset.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const MAX_TIMESTAMP: i64 = -3;
const EARLIEST_LOCAL: i64 = -4;
const LATEST_TIERED: i64 = -5;
const EARLIEST_PENDING_UPLOAD: i64 = -6;
const CONCURRENT_PARTITIONS_MAX: usize = 64;
/// The number of pages that a lookup by time reads in the gaps of the index, before it leaves them to a rebuild.
const GAP_PAGES_MAX: usize = 4;
/// The time for which a request waits for rebuilds, and the interval at which it checks them.
const REBUILD_WAIT: Duration = Duration::from_secs(3);
const REBUILD_CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// The time after which a request gives up its remaining lookups by time. A client that timed out instead would repeat
/// the finished ones too.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// The error for a lookup by time that has no answer yet. `OFFSET_NOT_AVAILABLE` would be more precise, but it is
/// missing from older versions, and librdkafka does not retry it.
const NOT_READY: Code = Code::LEADER_NOT_AVAILABLE;

fn leader_replica(
    client: &Client<'_>,
    catalog: &Catalog,
    permissions: &[PermissionKind],
    name: &str,
    index: i32,
) -> Result<LocalReplica, Code> {
    let replica = client.gateway.node.handles.replica(client.partition(catalog, permissions, name, index)?.1);
    client.gateway.node.leader_generation(&replica).and(Some(replica)).ok_or(Code::NOT_LEADER)
}

/// The offset that a ListOffsets request asks of one partition.
#[derive(Clone, Copy)]
enum Query {
    Start,
    End,
    /// An offset in Kafka's tiered storage, which Tidelog does not have.
    Tiered,
    Time(Target),
}

impl Query {
    fn parse(timestamp: i64, version: i16) -> Result<Query, Code> {
        match (timestamp, version) {
            (0.., _) => Ok(Query::Time(Target::AtLeast(timestamp))),
            (LATEST, _) => Ok(Query::End),
            (EARLIEST, _) | (EARLIEST_LOCAL, 8..) => Ok(Query::Start),
            (MAX_TIMESTAMP, 7..) => Ok(Query::Time(Target::Highest)),
            (LATEST_TIERED, 9..) | (EARLIEST_PENDING_UPLOAD, 11..) => Ok(Query::Tiered),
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
    let time_indexes = &client.gateway.time_indexes;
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
    let wait_until = node.now().after(REBUILD_WAIT);
    let deadline = node.now().after(LOOKUP_TIMEOUT);
    let mut answers = vec![Err(NOT_READY); lookups.len()];
    answer_pending(client, &lookups, &mut answers, deadline).await;
    // Many applications give up after a few errors, so a short rebuild should cause none.
    let rebuilds = lookups.iter().zip(&answers).filter(|(_, answer)| **answer == Err(NOT_READY));
    for (replica, _) in rebuilds.flat_map(|(lookup, _)| lookup) {
        while time_indexes.is_rebuilding(replica.id()) && node.now() < wait_until {
            node.time.sleep(REBUILD_CHECK_INTERVAL).await;
        }
    }
    answer_pending(client, &lookups, &mut answers, deadline).await;
    let responses = flatten(&request.topics)
        .zip(answers)
        .map(|((_, partition), answer)| respond(partition, answer, version));
    list_offsets::Response { topics: regroup(&request.topics, responses), throttle_ms: 0 }
}

/// Runs the lookups that have no answer yet.
async fn answer_pending(
    client: &Client<'_>,
    lookups: &[Result<(LocalReplica, Query), Code>],
    answers: &mut [Answer],
    deadline: Monotonic,
) {
    let pending = lookups.iter().zip(answers).filter(|(_, answer)| **answer == Err(NOT_READY));
    stream::iter(pending)
        .for_each_concurrent(CONCURRENT_PARTITIONS_MAX, |(lookup, answer)| async move {
            *answer = match lookup {
                Ok((replica, query)) => find(client, replica, *query, deadline).await,
                Err(code) => Err(*code),
            };
        })
        .await;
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
    let found = match query {
        Query::Start => Some((bounds.start, -1)),
        Query::End => Some((bounds.end, -1)),
        Query::Tiered => None,
        Query::Time(_) if node.now() >= deadline => return Err(NOT_READY),
        Query::Time(target) => {
            let search = Box::pin(search(client, replica, target, bounds));
            node.while_leader(replica, deadline.since(node.now()), search).await.ok_or(NOT_READY)??
        }
    };
    Ok((bounds, found))
}

/// Looks up a record by its timestamp. The answer reflects at least the records within `bounds`.
async fn search(
    client: &Client<'_>,
    replica: &LocalReplica,
    target: Target,
    bounds: Bounds,
) -> Result<Option<Match>, Code> {
    let node = &client.gateway.node;
    let time_indexes = &client.gateway.time_indexes;
    let index = time_indexes.of(replica.id());
    let mut memory = client.reservation_for(Purpose::Response);
    let mut gap_pages_left = if time_indexes.is_rebuilding(replica.id()) { 0 } else { GAP_PAGES_MAX };
    lock(&index).observe(bounds);
    loop {
        let started_at = node.now();
        let step = lock(&index).next_step(target, bounds.end);
        client.charge_and_yield(started_at).await;
        let Some(step) = step else { return Ok(None) };
        if step.is_gap && gap_pages_left == 0 {
            time_indexes.request_rebuild(replica.id(), target);
            return Err(NOT_READY);
        }
        gap_pages_left -= usize::from(step.is_gap);
        if memory.bytes() == 0 {
            memory.grow(APPEND_BYTES_MAX).await;
        }
        let pause = async |started_at: Monotonic| client.charge_and_yield(started_at).await;
        if let Some(found) = scan_page(node, replica, &index, (step.from, step.min_ms), pause).await? {
            return Ok(Some(found));
        }
    }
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
