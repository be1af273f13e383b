//! Produce and InitProducerId.
//!
//! The engine may refuse one append and take the next. So a batch waits for the outcome of the one before it on its connection
//! and partition. Only a producer with a session also tries at once, because the session refuses a batch that is out of order.

use crate::client::Client;
use crate::gateway::{Catalog, Gateway};
use crate::wire::messages::{init_producer_id, produce};
use crate::wire::{Code, Refusal, flatten, regroup};
use crate::{batches, configs, lock, millis};
use futures_channel::oneshot;
use futures_util::future::{LocalBoxFuture, join_all};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tidelog::errors::BusyReason;
use tidelog::{Appended, Batch, Error, LocalReplica, Offset, PartitionId, Pending, RequestError};
use tidelog_metadata::Right;
use tidelog_protocol::kafka::KafkaBatch;
use tidelog_protocol::{Reply, Request, Write};
use tidelog_types::{LogName, Monotonic, ProducerSequence, SessionId, SessionKey, SessionRef, SessionTerms};

/// The bounds of a request's time-out.
const TIME: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(300));
const FAILURE_KEPT: Duration = Duration::from_secs(60);
const FAILURES_MAX: usize = 1 << 16;
/// The idle lanes that a connection keeps.
const LANES_MAX: usize = 4096;

/// The partition of a batch, as a hash of its names: a node may not know its id yet. A collision only delays a first batch.
fn place_of(topic: &str, index: i32) -> u64 {
    u64::from(tidelog_types::checksum(topic.as_bytes())) << 32 | u64::from(index.cast_unsigned())
}

/// The session's key and the first sequence of a batch, if its producer is idempotent.
fn claim_of(client: &Client<'_>, partition: &produce::Partition) -> Option<(SessionKey, u32)> {
    let records = partition.records.as_ref().filter(|it| it.len() > batches::FRAMING_BYTES)?;
    let head = KafkaBatch::parse(records.slice(batches::FRAMING_BYTES..)).ok()?;
    let key = u128::try_from(head.producer_id).ok()? << 16 | u128::from(head.producer_epoch.cast_unsigned());
    Some((client.id().session_key(SessionKey(key)), head.first_sequence.cast_unsigned()))
}

/// The first batch of each producer and partition that has lately failed here, and will come again.
///
/// A session without a batch takes any sequence. If it took a later one now, the failed batch could never enter (KAFKA-15591).
#[derive(Default)]
pub(crate) struct FailedBatches(BTreeMap<(u64, SessionKey), (u32, Monotonic)>);

impl FailedBatches {
    fn precedes(&self, id: u64, (key, sequence): (SessionKey, u32), now: Monotonic) -> bool {
        // Sequences have 31 bits, and wrap.
        self.0.get(&(id, key)).is_some_and(|(failed, until)| {
            now < *until && (sequence.wrapping_sub(*failed) << 1).cast_signed() > 0
        })
    }

    fn note(&mut self, id: u64, claim @ (key, sequence): (SessionKey, u32), code: Code, now: Monotonic) {
        if code == Code::NONE || !self.precedes(id, claim, now) {
            self.0.remove(&(id, key));
            if code.is_retriable() {
                self.0.insert((id, key), (sequence, now.after(FAILURE_KEPT)));
            }
        }
        if self.0.len() > FAILURES_MAX {
            let mut ends = Vec::from_iter(self.0.values().map(|(_, until)| *until));
            let median = *ends.select_nth_unstable(FAILURES_MAX / 2).1;
            self.0.retain(|_, (_, until)| *until > median);
        }
    }
}

/// The batches of one connection for one partition.
struct PartitionLane {
    replica: LocalReplica,
    /// The session of the producer that has used it last.
    session: Cell<Option<(SessionKey, SessionId)>>,
    /// It ends when the newest batch has its outcome.
    last: Cell<Option<oneshot::Receiver<()>>>,
}

/// The lanes of a connection.
#[derive(Default)]
pub(crate) struct Producer {
    lanes: BTreeMap<PartitionId, Rc<PartitionLane>>,
}

impl Producer {
    /// Checks the batches, and gives them their places behind those of earlier requests. The returned future stores them.
    pub(crate) async fn begin<'a>(
        &mut self,
        client: &'a Client<'a>,
        request: produce::Request,
        version: i16,
    ) -> LocalBoxFuture<'a, produce::Response> {
        let catalog =
            client.gateway.catalog_with(flatten(&request.topics).map(|(name, it)| (name, it.index))).await;
        let deadline = client.gateway.now().after(millis(request.timeout_ms).clamp(TIME.0, TIME.1));
        if self.lanes.len() > LANES_MAX {
            self.lanes.retain(|_, lane| Rc::strong_count(lane) > 1);
        }
        let mut answers = Vec::new();
        for (name, partition @ &produce::Partition { index, .. }) in flatten(&request.topics) {
            let (began, mut record_errors) = (client.gateway.now(), Vec::new());
            let queued = match request.acks {
                _ if request.transactional_id.is_some() => {
                    Err(Code::TRANSACTIONAL_ID_AUTHORIZATION_FAILED.into())
                }
                _ if began > deadline => Err(Code::REQUEST_TIMED_OUT.into()),
                -1..=1 => self.queue(client, &catalog, name, partition, version, &mut record_errors),
                _ => Err(Code::INVALID_REQUIRED_ACKS.into()),
            };
            if let Err(Refusal { code, .. }) = queued
                && let Some(claim) = claim_of(client, partition)
            {
                lock(&client.gateway.failed_batches).note(place_of(name, index), claim, code, began);
            }
            answers.push(Box::pin(async move {
                let answer = produce::Answer { index, ..Default::default() };
                match async { queued?.store(client, deadline).await }.await {
                    Ok((offset, append_time_ms)) => {
                        produce::Answer { base_offset: offset.0.cast_signed(), append_time_ms, ..answer }
                    }
                    Err(Refusal { code, message }) => {
                        produce::Answer { code, message, record_errors, ..answer }
                    }
                }
            }));
            client.worked(began).await;
        }
        Box::pin(async move {
            produce::Response { topics: regroup(&request.topics, join_all(answers).await), throttle_ms: 0 }
        })
    }

    fn queue(
        &mut self,
        client: &Client<'_>,
        catalog: &Catalog,
        name: &str,
        partition: &produce::Partition,
        version: i16,
        record_errors: &mut Vec<produce::RecordError>,
    ) -> Result<QueuedBatch, Refusal> {
        let (gateway, (log, id)) =
            (client.gateway, client.partition(catalog, &[Right::AppendLogs], name, partition.index)?);
        if name == LogName::GROUPS {
            return Err(Code::INVALID_TOPIC.because("only coordinators write this topic"));
        }
        let append_ms = configs::has_append_time(log).then(|| gateway.time.wall_ms().cast_signed());
        let (records, limit) =
            (partition.records.clone().unwrap_or_default(), log.settings.record_bytes_max as usize);
        let batch =
            batches::admit(records, limit, configs::needs_keys(log).then_some(record_errors), append_ms)?;
        if version < 7 && batches::is_zstd(batch.payload()) {
            return Err(Code::UNSUPPORTED_COMPRESSION_TYPE.into());
        }
        let (place, claim) = (place_of(name, partition.index), claim_of(client, partition));
        let new = || {
            Rc::new(PartitionLane {
                replica: gateway.handles.replica(id),
                session: Cell::default(),
                last: Cell::default(),
            })
        };
        let (lane, (_turn, next)) = (Rc::clone(self.lanes.entry(id).or_insert_with(new)), oneshot::channel());
        let mut queued = QueuedBatch {
            before: lane.last.replace(Some(next)),
            lane,
            batch,
            place,
            claim,
            append_ms,
            early: None,
            _turn,
        };
        queued.early = queued.session().map(|session| queued.append_in(session, false));
        Ok(queued)
    }
}

struct QueuedBatch {
    lane: Rc<PartitionLane>,
    batch: Batch,
    place: u64,
    claim: Option<(SessionKey, u32)>,
    append_ms: Option<i64>,
    /// The attempt that has not waited for the batch before it.
    early: Option<Pending<Appended>>,
    before: Option<oneshot::Receiver<()>>,
    _turn: oneshot::Sender<()>,
}

impl QueuedBatch {
    /// Returns the offset and the append time.
    async fn store(mut self, client: &Client<'_>, deadline: Monotonic) -> Result<(Offset, i64), Refusal> {
        let gateway = client.gateway;
        if let Some(before) = self.before.take() {
            _ = before.await;
        }
        let stored = gateway
            .within(deadline.since(gateway.now()), self.append(client))
            .await
            .unwrap_or(Err(Code::REQUEST_TIMED_OUT.into()));
        if let Some(claim) = self.claim {
            let code = stored.as_ref().map_or_else(|refusal| refusal.code, |_| Code::NONE);
            lock(&gateway.failed_batches).note(self.place, claim, code, gateway.now());
        }
        Ok((stored?, self.append_ms.unwrap_or(-1)))
    }

    async fn append(&mut self, client: &Client<'_>) -> Result<Offset, Refusal> {
        loop {
            let (is_early, is_behind) = (self.early.is_some(), self.is_behind_failure(client.gateway));
            let answer = match (self.early.take(), self.claim, self.session()) {
                (Some(early), ..) => early.await.map(Some),
                (_, None, _) => self.lane.replica.append(self.batch.clone()).await.map(Some),
                (.., Some(session)) => self.append_in(session, !is_behind).await.map(Some),
                (_, Some((key, _)), None) => self.open_session(client, key).await.map(|()| None),
            };
            match answer {
                Ok(Some(done)) => return Ok(done.offsets.start),
                Ok(None) => {}
                Err(Error::Refused(RequestError::Busy { retry_after, reason }))
                    if reason != BusyReason::DiskFull =>
                {
                    client.gateway.time.sleep(retry_after).await
                }
                Err(Error::Refused(RequestError::SessionExpired)) => self.lane.session.set(None),
                Err(Error::Refused(RequestError::SequenceGap { .. })) if is_early => {}
                // Error 45 would make the producer raise its epoch, and store the failed batch twice.
                Err(Error::Refused(RequestError::SequenceGap { .. })) if is_behind => {
                    return Err(Code::NOT_LEADER.into());
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn is_behind_failure(&self, gateway: &Gateway) -> bool {
        self.claim
            .is_some_and(|claim| lock(&gateway.failed_batches).precedes(self.place, claim, gateway.now()))
    }

    fn session(&self) -> Option<SessionId> {
        self.lane
            .session
            .get()
            .zip(self.claim)
            .filter(|((known, _), (key, _))| known == key)
            .map(|((_, session), _)| session)
    }

    fn append_in(&self, session: SessionId, may_begin: bool) -> Pending<Appended> {
        let sequence = ProducerSequence { first: self.claim.map_or(0, |(_, first)| first), may_begin }.into();
        self.lane.replica.append_once(SessionRef { session, sequence }, self.batch.clone())
    }

    async fn open_session(&self, client: &Client<'_>, key: SessionKey) -> Result<(), Error> {
        let request = Request::Write(Write::OpenSession {
            partition: self.lane.replica.id(),
            key,
            terms: SessionTerms::PRODUCER,
        });
        client.spend(Duration::from_nanos(request.profile().cost.work_ns));
        let opened = self.lane.replica.request(request, |reply| match reply {
            Reply::SessionOpened { session, .. } => Ok(session),
            _ => Err(Error::mismatched()),
        });
        opened.await.map(|session| self.lane.session.set(Some((key, session))))
    }
}

/// An id is 63 random bits, so it needs no coordinator.
pub(crate) async fn init_producer(
    client: &Client<'_>,
    request: init_producer_id::Request,
) -> init_producer_id::Response {
    let (random, none) = (client.gateway.random(), init_producer_id::Response::default());
    match request.transactional_id {
        Some(_) => init_producer_id::Response { code: Code::TRANSACTIONAL_ID_AUTHORIZATION_FAILED, ..none },
        None if !client.has(&[Right::AppendLogs], None) => {
            init_producer_id::Response { code: Code::CLUSTER_AUTHORIZATION_FAILED, ..none }
        }
        None => init_producer_id::Response {
            producer: (random ^ random >> 64) as i64 & i64::MAX,
            epoch: 0,
            ..none
        },
    }
}
