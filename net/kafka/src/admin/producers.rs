//! The DescribeProducers API, which lists the idempotent producers that a partition remembers.

use crate::catalog::Catalog;
use crate::client::{Client, Reservation};
use crate::memory::Purpose;
use crate::reads::read_error_code;
use crate::wire::messages::describe_producers::{self, PartitionResult, Producer};
use crate::wire::{Code, Rejection, flatten, regroup};
use std::time::Duration;
use tidelog_metadata::PermissionKind;
use tidelog_protocol::ProducerSession;

/// The timeout of a whole request, which has none of its own.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Estimates of the memory and the CPU time for one producer in a response, including its encoding.
const PRODUCER_BYTES: usize = 2 * size_of::<Producer>();
const PRODUCER_CPU_TIME: Duration = Duration::from_nanos(100);
/// An estimate of the shard's CPU time for describing a partition.
const PARTITION_CPU_TIME: Duration = Duration::from_micros(20);

pub(crate) async fn describe(
    client: &Client<'_>,
    request: describe_producers::Request,
) -> describe_producers::Response {
    let node = &client.gateway.node;
    let catalog = node.catalog_with(flatten(&request.topics).map(|(name, index)| (name, *index))).await;
    let deadline = node.now().after(TIMEOUT);
    let mut memory = client.reservation_for(Purpose::Response);
    let mut results = Vec::new();
    for (name, &index) in flatten(&request.topics) {
        let timeout = deadline.since(node.now());
        results.push(match producers_of(client, &catalog, (name, index), timeout, &mut memory).await {
            Ok(producers) => PartitionResult { index, producers, ..Default::default() },
            Err(Rejection { code, message }) => {
                PartitionResult { index, code, message, producers: Vec::new() }
            }
        });
    }
    describe_producers::Response { topics: regroup(&request.topics, results), throttle_ms: 0 }
}

async fn producers_of(
    client: &Client<'_>,
    catalog: &Catalog,
    (name, index): (&str, i32),
    timeout: Duration,
    memory: &mut Reservation<'_>,
) -> Result<Vec<Producer>, Rejection> {
    let node = &client.gateway.node;
    let (_, id) = client.partition(catalog, &[PermissionKind::ReadLogs], name, index)?;
    let replica = node.handles.replica(id);
    node.leader_generation(&replica).ok_or(Code::NOT_LEADER)?;
    if timeout.is_zero() {
        return Err(Code::REQUEST_TIMED_OUT.into());
    }
    let description =
        node.while_leader(&replica, timeout, replica.describe()).await.ok_or(Code::NOT_LEADER)?;
    let sessions = description.map_err(read_error_code)?.producers;
    client.charge_cpu(PARTITION_CPU_TIME + PRODUCER_CPU_TIME * sessions.len() as u32);
    // The request already holds memory, so it must not wait for more.
    if !sessions.is_empty() && !memory.try_grow(sessions.len() * PRODUCER_BYTES) {
        return Err(Code::REQUEST_TIMED_OUT.with_message(
            "the broker has no memory for more producers in this response: describe fewer partitions",
        ));
    }
    Ok(sessions.into_iter().map(to_producer).collect())
}

/// A session's key ends with the producer's ID and its epoch of 16 bits (see `produce`).
fn to_producer(ProducerSession { key, last_sequence, last_used }: ProducerSession) -> Producer {
    Producer {
        id: (key.0 >> 16) as i64 & i64::MAX,
        epoch: (key.0 as u16).into(),
        last_sequence: last_sequence.map_or(-1, u32::cast_signed),
        last_timestamp_ms: last_used.0.cast_signed(),
        ..Default::default()
    }
}
