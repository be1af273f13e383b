//! The ListOffsets and DeleteRecords APIs, which look up offsets in a partition and advance its start.

use crate::batches;
use crate::catalog::Catalog;
use crate::client::{Client, DESCRIBE_TOPIC};
use crate::reads::{read, read_error_code};
use crate::wire::messages::{delete_records, list_offsets};
use crate::wire::{Code, flatten, regroup};
use futures_util::{StreamExt, stream};
use std::collections::BTreeSet;
use tidelog_metadata::PermissionKind;
use tidelog_net::internal::Pool;
use tidelog_node::{ConsistencyLevel, LocalReplica, Offset};
use tidelog_protocol::kafka::KafkaBatch;
use tidelog_protocol::{Operation, Request, Start};
use tidelog_types::limits::APPEND_BYTES_MAX;
use tidelog_types::{Authority, BatchHead, ReplicatedMs};

/// Kafka's special timestamps, which select the end and the start of a partition. DeleteRecords also uses `LATEST` as
/// an offset.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
/// How far a producer's clock may be ahead of the leader's for its records to still be found by timestamp.
const CLOCK_SKEW_MAX_MS: u64 = 10_000;
/// The number of bytes after which a search by timestamp stops.
const SCAN_BYTES_MAX: usize = 64 << 20;
const CONCURRENT_PARTITIONS_MAX: usize = 64;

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

pub(crate) async fn list(client: &Client<'_>, request: list_offsets::Request) -> list_offsets::Response {
    let catalog = client
        .gateway
        .node
        .catalog_with(flatten(&request.topics).map(|(name, partition)| (name, partition.index)))
        .await;
    let mut seen = BTreeSet::new();
    let responses = stream::iter(flatten(&request.topics)).map(
        |(name, &list_offsets::Partition { index, timestamp, .. })| {
            let replica = if seen.insert((name, index)) {
                leader_replica(client, &catalog, DESCRIBE_TOPIC, name, index)
            } else {
                Err(Code::INVALID_REQUEST)
            };
            async move {
                match async { find_offset(client, &replica?, timestamp).await }.await {
                    Ok(Some((offset, timestamp))) => list_offsets::PartitionOffset {
                        index,
                        offset: offset.0.cast_signed(),
                        timestamp,
                        ..Default::default()
                    },
                    not_found => list_offsets::PartitionOffset {
                        index,
                        code: not_found.err().unwrap_or_default(),
                        ..Default::default()
                    },
                }
            }
        },
    );
    let responses: Vec<_> = responses.buffered(CONCURRENT_PARTITIONS_MAX).collect().await;
    list_offsets::Response { topics: regroup(&request.topics, responses), throttle_ms: 0 }
}

/// Returns the latest or earliest offset, or the offset and timestamp of the first record whose timestamp is at least
/// `timestamp`. After scanning `SCAN_BYTES_MAX`, the search returns the position that it has reached.
async fn find_offset(
    client: &Client<'_>,
    replica: &LocalReplica,
    timestamp: i64,
) -> Result<Option<(Offset, i64)>, Code> {
    let bounds =
        read(replica, Start::End, 0, ConsistencyLevel::Linearizable).await.map_err(read_error_code)?.bounds;
    let mut from = match timestamp {
        LATEST => return Ok(Some((bounds.end, -1))),
        EARLIEST => return Ok(Some((bounds.start, -1))),
        // The log is indexed by the leader's append time, not by the producers' timestamps, so the scan starts a little
        // earlier.
        0.. => Start::Time(ReplicatedMs(timestamp.cast_unsigned().saturating_sub(CLOCK_SKEW_MAX_MS))),
        // The other special timestamps belong to newer versions of the API.
        _ => return Err(Code::UNSUPPORTED_VERSION),
    };
    let (mut memory, mut scanned_bytes) = (client.new_reservation(Pool::Responses), 0);
    memory.grow(APPEND_BYTES_MAX).await;
    loop {
        // This read can fail because a trim has overtaken the search, so the error is retriable.
        let page = read(replica, from, 1 << 20, ConsistencyLevel::Local).await.or(Err(Code::NOT_LEADER))?;
        for (header, payload) in batches::data_entries(&page)? {
            let (started_at, mut first_match) = (client.gateway.node.now(), None);
            // Past the scan limit, any record matches, so the search ends at the next record.
            let timestamp = if scanned_bytes > SCAN_BYTES_MAX { i64::MIN } else { timestamp };
            let mut check_record = |offset, record_ms| {
                first_match = first_match
                    .or((offset >= page.offsets.start && record_ms >= timestamp)
                        .then_some((offset, record_ms)))
            };
            scanned_bytes += header.record_bytes();
            if header.batch.format == BatchHead::KAFKA {
                let decoded_bytes = KafkaBatch::parse_stored(payload, header.timestamp).and_then(|batch| {
                    batch.visit(|offset_delta, record| {
                        check_record(header.offset.plus(offset_delta.into()), record.timestamp_ms)
                    })
                });
                // A compressed batch counts with its uncompressed size.
                scanned_bytes +=
                    decoded_bytes.or(Err(Code::STORAGE_ERROR))?.saturating_sub(header.record_bytes());
            } else {
                check_record(header.offset.max(page.offsets.start), header.timestamp.0.cast_signed());
            }
            client.charge_and_yield(started_at).await;
            if first_match.is_some() {
                return Ok(first_match);
            }
        }
        if page.offsets.end >= bounds.end {
            return Ok(None);
        }
        from = page.offsets.end.into();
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
    let (mut responses, timeout) = (Vec::new(), crate::topics::admin_timeout(request.timeout_ms));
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
