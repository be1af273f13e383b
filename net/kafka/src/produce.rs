//! The Produce and InitProducerId APIs. An idempotent producer has one session for each partition and producer epoch,
//! so that the partition deduplicates the producer's batches by sequence number.
//!
//! The engine may reject one append and accept the next. To preserve order, a batch therefore waits for the outcome of
//! the previous batch on its connection and partition. Only a batch with a session is also attempted immediately,
//! because the session rejects a batch that is out of order.

use crate::catalog::Catalog;
use crate::client::Client;
use crate::failed_batches::hash_partition;
use crate::gateway::Gateway;
use crate::memory::Purpose;
use crate::reads::read;
use crate::topic_config::{has_append_time, needs_keys};
use crate::wire::messages::{init_producer_id, produce};
use crate::wire::{Code, Rejection, flatten, regroup};
use crate::{batches, lock, millis};
use futures_channel::oneshot;
use futures_util::future::{LocalBoxFuture, join_all};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tidelog_metadata::PermissionKind;
use tidelog_node::errors::BusyReason;
use tidelog_node::{
    Appended, Batch, ConsistencyLevel, Error, LocalReplica, Offset, PartitionId, Pending, RequestError,
};
use tidelog_protocol::kafka::KafkaBatch;
use tidelog_protocol::{ErrorKind, Reply, Request, Write};
use tidelog_types::limits::APPEND_BYTES_MAX;
use tidelog_types::{
    Index, LogName, Monotonic, ProducerSequence, SessionId, SessionKey, SessionRef, SessionTerms,
};

/// The range to which a request's timeout is clamped.
const TIMEOUT_RANGE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(300));
/// The number of partition queues above which a connection drops its idle ones.
const QUEUES_MAX: usize = 4096;

/// Returns the session key and base sequence of a batch, if its producer is idempotent.
fn producer_sequence_of(client: &Client<'_>, partition: &produce::Partition) -> Option<(SessionKey, u32)> {
    let records = partition.records.as_ref().filter(|records| records.len() > batches::FRAMING_BYTES)?;
    let batch = KafkaBatch::parse(records.slice(batches::FRAMING_BYTES..)).ok()?;
    // The key is the producer ID, with the epoch in the low 16 bits. A producer without idempotence has the ID -1.
    let key =
        u128::try_from(batch.producer_id).ok()? << 16 | u128::from(batch.producer_epoch.cast_unsigned());
    Some((client.id().session_key(SessionKey(key)), batch.first_sequence.cast_unsigned()))
}

/// Returns the kind under which the node's metrics count a batch that the gateway has rejected with `code`.
fn error_kind(code: Code) -> ErrorKind {
    match code {
        Code::NOT_LEADER => ErrorKind::NotLeader,
        Code::REQUEST_TIMED_OUT => ErrorKind::Busy,
        Code::UNKNOWN_TOPIC_OR_PARTITION
        | Code::TOPIC_AUTHORIZATION_FAILED
        | Code::TRANSACTIONAL_ID_AUTHORIZATION_FAILED => ErrorKind::Rejected,
        _ => ErrorKind::Invalid,
    }
}

/// Orders the batches of one connection for one partition.
struct PartitionQueue {
    replica: LocalReplica,
    /// The session of the producer that used this queue last.
    session: Cell<Option<(SessionKey, SessionId)>>,
    /// Completes when the most recently queued batch has its outcome.
    last_batch_done: Cell<Option<oneshot::Receiver<()>>>,
}

/// The produce state of one connection.
#[derive(Default)]
pub(crate) struct Producer {
    queues: BTreeMap<PartitionId, Rc<PartitionQueue>>,
}

impl Producer {
    /// Validates the request's batches, and queues them after those of earlier requests. The returned future appends
    /// them and yields the response.
    pub(crate) async fn begin<'a>(
        &mut self,
        client: &'a Client<'a>,
        request: produce::Request,
        version: i16,
    ) -> LocalBoxFuture<'a, produce::Response> {
        let catalog = client
            .gateway
            .node
            .catalog_with(flatten(&request.topics).map(|(name, partition)| (name, partition.index)))
            .await;
        let deadline = client
            .gateway
            .node
            .now()
            .after(millis(request.timeout_ms).clamp(TIMEOUT_RANGE.0, TIMEOUT_RANGE.1));
        if self.queues.len() > QUEUES_MAX {
            // A queue is idle if no batch holds a reference to it.
            self.queues.retain(|_, queue| Rc::strong_count(queue) > 1);
        }
        let mut responses = Vec::new();
        for (name, partition @ &produce::Partition { index, .. }) in flatten(&request.topics) {
            let started_at = client.gateway.node.now();
            let mut record_errors = Vec::new();
            let queued = match request.acks {
                _ if request.transactional_id.is_some() => {
                    Err(Code::TRANSACTIONAL_ID_AUTHORIZATION_FAILED.into())
                }
                _ if started_at > deadline => Err(Code::REQUEST_TIMED_OUT.into()),
                // Every valid value of `acks` is treated alike: an append completes when it is durable on a quorum.
                -1..=1 => self.enqueue(client, &catalog, name, partition, version, &mut record_errors),
                _ => Err(Code::INVALID_REQUIRED_ACKS.into()),
            };
            if let Err(Rejection { code, .. }) = queued {
                let id = catalog.partition(name, index).map(|(_, id)| id);
                client.gateway.node.handles.count_rejected_batch(id, error_kind(code));
            }
            if let Err(Rejection { code, .. }) = queued
                && let Some(producer_sequence) = producer_sequence_of(client, partition)
            {
                lock(&client.gateway.failed_batches).record_outcome(
                    hash_partition(name, index),
                    producer_sequence,
                    code,
                    started_at,
                );
            }
            responses.push(Box::pin(async move {
                let response = produce::PartitionResponse { index, ..Default::default() };
                match async { queued?.store(client, deadline).await }.await {
                    Ok((offset, append_time_ms)) => produce::PartitionResponse {
                        base_offset: offset.0.cast_signed(),
                        append_time_ms,
                        ..response
                    },
                    Err(Rejection { code, message }) => {
                        produce::PartitionResponse { code, message, record_errors, ..response }
                    }
                }
            }));
            client.charge_and_yield(started_at).await;
        }
        Box::pin(async move {
            produce::Response { topics: regroup(&request.topics, join_all(responses).await), throttle_ms: 0 }
        })
    }

    fn enqueue(
        &mut self,
        client: &Client<'_>,
        catalog: &Catalog,
        name: &str,
        partition: &produce::Partition,
        version: i16,
        record_errors: &mut Vec<produce::RecordError>,
    ) -> Result<QueuedBatch, Rejection> {
        let gateway = client.gateway;
        let (log, id) = client.partition(catalog, &[PermissionKind::AppendLogs], name, partition.index)?;
        if name == LogName::GROUPS {
            return Err(Code::INVALID_TOPIC
                .with_message("this is an internal topic: only group coordinators can write to it"));
        } else if gateway.node.is_hung(id) {
            return Err(Code::NOT_LEADER.into());
        }
        let append_ms = has_append_time(log).then(|| gateway.node.time.wall_ms().cast_signed());
        let records = partition.records.clone().unwrap_or_default();
        let bytes_max = log.settings.record_bytes_max as usize;
        let batch =
            batches::validate(records, bytes_max, needs_keys(log).then_some(record_errors), append_ms)?;
        // Kafka allows zstd from version 7 of Produce.
        if version < 7 && batches::is_zstd(batch.payload()) {
            return Err(Code::UNSUPPORTED_COMPRESSION_TYPE.into());
        }
        let partition_hash = hash_partition(name, partition.index);
        let producer_sequence = producer_sequence_of(client, partition);
        let new_queue = || {
            Rc::new(PartitionQueue {
                replica: gateway.node.client_handles.replica(id),
                session: Cell::default(),
                last_batch_done: Cell::default(),
            })
        };
        let queue = Rc::clone(self.queues.entry(id).or_insert_with(new_queue));
        let (_done_sender, done_receiver) = oneshot::channel();
        let mut queued = QueuedBatch {
            append_time_after: append_ms.map(|_| queue.replica.watermarks().high_water),
            previous_done: queue.last_batch_done.replace(Some(done_receiver)),
            queue,
            batch,
            partition_hash,
            producer_sequence,
            early_attempt: None,
            _done_sender,
        };
        // The early attempt must not be its session's first batch, because a new session accepts any sequence number
        // and the previous batch may still fail.
        queued.early_attempt = queued.session().map(|session| queued.append_in_session(session, false));
        Ok(queued)
    }
}

/// A validated batch that waits for its turn to be appended.
struct QueuedBatch {
    queue: Rc<PartitionQueue>,
    batch: Batch,
    partition_hash: u64,
    producer_sequence: Option<(SessionKey, u32)>,
    /// If the response reports the log append time, the high-water mark from before the batch was submitted.
    append_time_after: Option<Index>,
    /// An optimistic append that was started without waiting for the previous batch.
    early_attempt: Option<Pending<Appended>>,
    /// Completes when the previous batch has its outcome.
    previous_done: Option<oneshot::Receiver<()>>,
    /// Dropping this sender lets the next batch proceed.
    _done_sender: oneshot::Sender<()>,
}

impl QueuedBatch {
    /// Waits for the previous batch, and then appends this one. Returns its base offset and log append time, which is
    /// -1 unless the topic uses `LogAppendTime` and the entry can still be read.
    async fn store(mut self, client: &Client<'_>, deadline: Monotonic) -> Result<(Offset, i64), Rejection> {
        let gateway = client.gateway;
        if let Some(previous_done) = self.previous_done.take() {
            _ = previous_done.await;
        }
        let queue = Rc::clone(&self.queue);
        let append_result = gateway
            .node
            .while_leader(&queue.replica, deadline.since(gateway.node.now()), self.append(client))
            .await
            .unwrap_or(Err(Code::REQUEST_TIMED_OUT.into()));
        if let Some(producer_sequence) = self.producer_sequence {
            let code = append_result.as_ref().map_or_else(|rejection| rejection.code, |_| Code::NONE);
            lock(&gateway.failed_batches).record_outcome(
                self.partition_hash,
                producer_sequence,
                code,
                gateway.node.now(),
            );
        }
        let appended = append_result?;
        let append_time_after = self.append_time_after;
        // The next batch need not wait for the read.
        drop(self);
        let mut append_ms = None;
        if let Some(high_water) = append_time_after {
            let read = Box::pin(read_append_time(client, &queue.replica, &appended, high_water));
            let timeout = deadline.since(gateway.node.now());
            append_ms = gateway.node.while_leader(&queue.replica, timeout, read).await.flatten();
        }
        Ok((appended.offsets.start, append_ms.unwrap_or(-1)))
    }

    /// Appends the batch. Opens the producer's session if necessary, and retries after
    /// temporary rejections.
    async fn append(&mut self, client: &Client<'_>) -> Result<Appended, Rejection> {
        loop {
            let is_early = self.early_attempt.is_some();
            let follows_failure = self.follows_failed_batch(client.gateway);
            // `Ok(None)` means that a session was opened, so the batch has yet to be appended.
            let result = match (self.early_attempt.take(), self.producer_sequence, self.session()) {
                (Some(attempt), ..) => attempt.await.map(Some),
                (_, None, _) => self.queue.replica.append(self.batch.clone()).await.map(Some),
                (.., Some(session)) => self.append_in_session(session, !follows_failure).await.map(Some),
                (_, Some((key, _)), None) => self.open_session(client, key).await.map(|()| None),
            };
            match result {
                Ok(Some(appended)) => return Ok(appended),
                Ok(None) => {}
                Err(Error::Rejected(RequestError::Busy { retry_after, reason }))
                    if reason != BusyReason::DiskFull =>
                {
                    client.gateway.node.time.sleep(retry_after).await
                }
                Err(Error::Rejected(RequestError::SessionExpired)) => self.queue.session.set(None),
                // The early attempt may have overtaken the previous batch, which has its outcome by now, so try again.
                Err(Error::Rejected(RequestError::SequenceGap { .. })) if is_early => {}
                // `OUT_OF_ORDER_SEQUENCE` would make the producer bump its epoch, so that the failed batch could be
                // stored twice.
                Err(Error::Rejected(RequestError::SequenceGap { .. })) if follows_failure => {
                    return Err(Code::NOT_LEADER.into());
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn follows_failed_batch(&self, gateway: &Gateway) -> bool {
        self.producer_sequence.is_some_and(|producer_sequence| {
            lock(&gateway.failed_batches).has_earlier_failure(
                self.partition_hash,
                producer_sequence,
                gateway.node.now(),
            )
        })
    }

    /// Returns the queue's session if it belongs to this batch's producer.
    fn session(&self) -> Option<SessionId> {
        self.queue
            .session
            .get()
            .zip(self.producer_sequence)
            .filter(|((session_key, _), (key, _))| session_key == key)
            .map(|((_, session), _)| session)
    }

    fn append_in_session(&self, session: SessionId, may_start_session: bool) -> Pending<Appended> {
        let sequence = ProducerSequence {
            first: self.producer_sequence.map_or(0, |(_, first)| first),
            may_start_session,
        }
        .into();
        self.queue.replica.append_once(SessionRef { session, sequence }, self.batch.clone())
    }

    async fn open_session(&self, client: &Client<'_>, key: SessionKey) -> Result<(), Error> {
        let request = Request::Write(Write::OpenSession {
            partition: self.queue.replica.id(),
            key,
            terms: SessionTerms::PRODUCER,
        });
        client.charge_cpu(Duration::from_nanos(request.profile().cost.work_ns));
        let pending_session = self.queue.replica.request(request, |reply| match reply {
            Reply::SessionOpened { session, .. } => Ok(session),
            _ => Err(Error::unexpected_reply()),
        });
        pending_session.await.map(|session| self.queue.session.set(Some((key, session))))
    }
}

/// Returns the timestamp of the entry that holds an appended batch, which for a retry is that of the first attempt.
/// `high_water` is the high-water mark from before the append.
async fn read_append_time(
    client: &Client<'_>,
    replica: &LocalReplica,
    appended: &Appended,
    high_water: Index,
) -> Option<i64> {
    // A new entry shares its buffer with the shard's cache. An older one may come from the disk, and have any size.
    let mut memory = client.reservation_for(Purpose::Response);
    if appended.position.index <= high_water {
        memory.grow(APPEND_BYTES_MAX).await;
    }
    let page = read(replica, appended.offsets.start.into(), 1, ConsistencyLevel::Local).await.ok()?;
    // Once the batch has been compacted, its entry is gone.
    let (header, _) =
        batches::data_entries(&page).ok()?.into_iter().next().filter(|_| !page.is_compacted())?;
    Some(header.timestamp.0.cast_signed())
}

/// Handles InitProducerId. A producer ID is 63 random bits, so allocating one needs no coordinator.
pub(crate) async fn init_producer(
    client: &Client<'_>,
    request: init_producer_id::Request,
) -> init_producer_id::Response {
    let random = client.gateway.node.random();
    let default_response = init_producer_id::Response::default();
    match request.transactional_id {
        Some(_) => init_producer_id::Response {
            code: Code::TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
            ..default_response
        },
        None if !client.has_permission(&[PermissionKind::AppendLogs], None) => {
            init_producer_id::Response { code: Code::CLUSTER_AUTHORIZATION_FAILED, ..default_response }
        }
        None => init_producer_id::Response {
            producer: (random ^ random >> 64) as i64 & i64::MAX,
            epoch: 0,
            ..default_response
        },
    }
}
