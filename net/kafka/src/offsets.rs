//! ListOffsets and DeleteRecords: the two ends of a partition.

use crate::batches;
use crate::client::{Client, SEE_TOPIC};
use crate::fetch::{code_of_read, read};
use crate::gateway::{Catalog, leadership};
use crate::wire::messages::{delete_records, list_offsets};
use crate::wire::{Code, flatten, regroup};
use futures_util::{StreamExt, stream};
use std::collections::BTreeSet;
use tidelog::{Level, LocalReplica, Offset};
use tidelog_metadata::Right;
use tidelog_net::internal::Pool;
use tidelog_protocol::kafka::KafkaBatch;
use tidelog_protocol::{Operation, Request, Start};
use tidelog_types::limits::APPEND_BYTES_MAX;
use tidelog_types::{Authority, BatchHead, ReplicatedMs};

const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
/// The most that a producer's clock may be ahead of the leader's for its records to be found by time.
const CLOCK_LEAD_MS: u64 = 10_000;
const SCAN_BYTES_MAX: usize = 64 << 20;
const PARTITIONS_AT_ONCE: usize = 64;

fn led_replica(
    client: &Client<'_>,
    catalog: &Catalog,
    rights: &[Right],
    name: &str,
    index: i32,
) -> Result<LocalReplica, Code> {
    let replica = client.gateway.handles.replica(client.partition(catalog, rights, name, index)?.1);
    leadership(&replica).and(Some(replica)).ok_or(Code::NOT_LEADER)
}

pub(crate) async fn list(client: &Client<'_>, request: list_offsets::Request) -> list_offsets::Response {
    let catalog =
        client.gateway.catalog_with(flatten(&request.topics).map(|(name, it)| (name, it.index))).await;
    let mut seen = BTreeSet::new();
    let answers = stream::iter(flatten(&request.topics)).map(
        |(name, &list_offsets::Partition { index, timestamp, .. })| {
            let replica = if seen.insert((name, index)) {
                led_replica(client, &catalog, SEE_TOPIC, name, index)
            } else {
                Err(Code::INVALID_REQUEST)
            };
            async move {
                match async { find(client, &replica?, timestamp).await }.await {
                    Ok(Some((offset, timestamp))) => list_offsets::Answer {
                        index,
                        offset: offset.0.cast_signed(),
                        timestamp,
                        ..Default::default()
                    },
                    none => list_offsets::Answer {
                        index,
                        code: none.err().unwrap_or_default(),
                        ..Default::default()
                    },
                }
            }
        },
    );
    let answers: Vec<_> = answers.buffered(PARTITIONS_AT_ONCE).collect().await;
    list_offsets::Response { topics: regroup(&request.topics, answers), throttle_ms: 0 }
}

/// Returns an end, or the first record whose timestamp is at least `time`. A long search returns the place that it has reached.
async fn find(client: &Client<'_>, replica: &LocalReplica, time: i64) -> Result<Option<(Offset, i64)>, Code> {
    let bounds = read(replica, Start::End, 0, Level::Linearizable).await.map_err(code_of_read)?.bounds;
    let mut from = match time {
        LATEST => return Ok(Some((bounds.end, -1))),
        EARLIEST => return Ok(Some((bounds.start, -1))),
        0.. => Start::Time(ReplicatedMs(time.cast_unsigned().saturating_sub(CLOCK_LEAD_MS))),
        _ => return Err(Code::UNSUPPORTED_VERSION),
    };
    let (mut memory, mut scanned) = (client.memory(Pool::Answers), 0);
    memory.grow(APPEND_BYTES_MAX).await;
    loop {
        // A trim may overtake the search.
        let answer = read(replica, from, 1 << 20, Level::Local).await.or(Err(Code::NOT_LEADER))?;
        for (header, payload) in batches::entries(&answer)? {
            let (began, mut found) = (client.gateway.now(), None);
            let time = if scanned > SCAN_BYTES_MAX { i64::MIN } else { time };
            let mut see = |offset, ms| {
                found = found.or((offset >= answer.offsets.start && ms >= time).then_some((offset, ms)))
            };
            scanned += header.record_bytes();
            if header.batch.format == BatchHead::KAFKA {
                let visited = KafkaBatch::parse(payload).and_then(|it| {
                    it.visit(|number, record| see(header.offset.plus(number.into()), record.timestamp_ms))
                });
                scanned += visited.or(Err(Code::STORAGE_ERROR))?.saturating_sub(header.record_bytes());
            } else {
                see(header.offset.max(answer.offsets.start), header.timestamp.0.cast_signed());
            }
            client.worked(began).await;
            if found.is_some() {
                return Ok(found);
            }
        }
        if answer.offsets.end >= bounds.end {
            return Ok(None);
        }
        from = answer.offsets.end.into();
    }
}

pub(crate) async fn trim(client: &Client<'_>, request: delete_records::Request) -> delete_records::Response {
    let catalog =
        client.gateway.catalog_with(flatten(&request.topics).map(|(name, it)| (name, it.index))).await;
    let trim = async |name, index, offset| {
        let replica = led_replica(client, &catalog, &[Right::OwnLogs], name, index)?;
        let before = match offset {
            _ if catalog.topic(name).is_some_and(|log| log.is_compact()) => {
                return Err(Code::POLICY_VIOLATION);
            }
            LATEST => replica.describe().await?.bounds.end,
            offset => Offset(offset.try_into().or(Err(Code::OFFSET_OUT_OF_RANGE))?),
        };
        let operation = Operation::Trim { before: before.into(), by: Authority::None };
        client.pass(Request::operate(replica.id(), operation)).await.map_err(|it| it.code)?;
        Ok(replica.trim(before).await?.start.0.cast_signed())
    };
    let (mut answers, time) = (Vec::new(), crate::topics::admin_time(request.timeout_ms));
    for (name, &delete_records::Partition { index, offset }) in flatten(&request.topics) {
        let start = client
            .gateway
            .within(time, trim(name, index, offset))
            .await
            .unwrap_or(Err(Code::REQUEST_TIMED_OUT));
        answers.push(delete_records::Answer {
            index,
            start_offset: start.unwrap_or(-1),
            code: start.err().unwrap_or_default(),
        });
    }
    delete_records::Response { topics: regroup(&request.topics, answers), throttle_ms: 0 }
}
