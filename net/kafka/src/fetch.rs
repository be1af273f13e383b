//! Fetch. Only the leader answers, with whole batches.
//!
//! A consumer skips records after error 1, and trusts the end that it is told. So the first read of each leadership is
//! linearizable, and so is the one that confirms that error.

use crate::client::{Client, Memory};
use crate::gateway::leadership;
use crate::wire::messages::fetch;
use crate::wire::{Code, flatten, regroup};
use crate::{batches, millis};
use futures_util::future::select_all;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidelog::{Error, Level, LocalReplica, Offset, Partition, PartitionId, Pending};
use tidelog_metadata::Right;
use tidelog_net::internal::Pool;
use tidelog_protocol::{Bounds, Read, Records, Reply, Request, Start, Until, WaitPolicy};
use tidelog_types::limits::APPEND_BYTES_MAX;
use tidelog_types::{Generation, Index};

const ANSWER_BYTES_MAX: usize = 16 << 20;
const WAIT_MAX: Duration = Duration::from_secs(30);
/// The time for a read that waits for no record.
const READ_TIME: Duration = Duration::from_secs(5);
/// The pause of a request that cannot wait at its partition.
const PAUSE: Duration = Duration::from_millis(10);
const READS_AT_ONCE: usize = 16;

pub(crate) fn read(
    partition: &Partition,
    from: Start,
    bytes_max: usize,
    level: Level,
) -> Pending<Box<Records>> {
    read_with(partition, from, bytes_max, level, WaitPolicy::of(READ_TIME))
}

fn read_with(
    partition: &Partition,
    from: Start,
    bytes_max: usize,
    level: Level,
    wait_policy: WaitPolicy,
) -> Pending<Box<Records>> {
    let bytes_max = bytes_max.clamp(1, APPEND_BYTES_MAX) as u32;
    let request = Request::Read(Read::Records {
        partition: partition.id(),
        from,
        to: None,
        bytes_max,
        level,
        wait_policy,
    });
    partition.request(request, |reply| match reply {
        Reply::Records(records) => Ok(records),
        _ => Err(Error::mismatched()),
    })
}

/// The code for a failed read. Consumers end at a code that Kafka would not send.
pub(crate) fn code_of_read(error: Error) -> Code {
    let known = [Code::OFFSET_OUT_OF_RANGE, Code::STORAGE_ERROR];
    Some(error.into()).filter(|code| known.contains(code)).unwrap_or(Code::NOT_LEADER)
}

/// The extent of a partition at a high-water mark, under a confirmed leadership.
#[derive(Clone, Copy)]
struct Extent {
    generation: Generation,
    high_water: Index,
    bounds: Bounds,
}

/// The extents from the last request of a connection, so that an idle partition costs no read.
#[derive(Default)]
pub(crate) struct Fetcher {
    extents: BTreeMap<PartitionId, Extent>,
    requests: usize,
}

/// The part of a request for one partition.
struct Part {
    replica: LocalReplica,
    generation: Generation,
    extent: Option<Extent>,
    next: Offset,
    bytes_max: usize,
    records: Vec<u8>,
    code: Code,
}

/// The bytes of an answer.
struct Budget<'a> {
    used: usize,
    most: usize,
    memory: Memory<'a>,
}

impl Fetcher {
    pub(crate) async fn fetch(&mut self, client: &Client<'_>, request: fetch::Request) -> fetch::Response {
        if request.session_epoch > 0 {
            return fetch::Response { code: Code::FETCH_SESSION_ID_NOT_FOUND, ..Default::default() };
        }
        let (gateway, size, mut seen) =
            (client.gateway, |bytes: i32| usize::try_from(bytes).unwrap_or(0), BTreeSet::new());
        let catalog = gateway.catalog_with(flatten(&request.topics).map(|(name, it)| (name, it.index))).await;
        let mut parts = Vec::from_iter(flatten(&request.topics).map(|(name, wanted)| {
            let (_, id) = client.partition(&catalog, &[Right::ReadLogs], name, wanted.index)?;
            let replica =
                seen.insert(id).then(|| gateway.handles.replica(id)).ok_or(Code::INVALID_REQUEST)?;
            let generation = leadership(&replica).ok_or(Code::NOT_LEADER)?;
            let next = Offset(wanted.offset.try_into().or(Err(Code::OFFSET_OUT_OF_RANGE))?);
            let extent = self.extents.get(&id).filter(|it| it.generation == generation).copied();
            Ok(Part {
                replica,
                generation,
                extent,
                next,
                bytes_max: size(wanted.max_bytes),
                records: Vec::new(),
                code: Code::NONE,
            })
        }));
        let wait = if parts.iter().all(Result::is_ok) {
            millis(request.max_wait_ms).min(WAIT_MAX)
        } else {
            Duration::ZERO
        };
        let (deadline, mut open) = (gateway.now().after(wait), Vec::from_iter(parts.iter_mut().flatten()));
        // Each partition is the first in its turn, so that none starves.
        let first = self.requests.checked_rem(open.len()).unwrap_or(0);
        open.rotate_left(first);
        let budget = &mut Budget {
            used: 0,
            most: size(request.max_bytes).min(ANSWER_BYTES_MAX),
            memory: client.memory(Pool::Answers),
        };
        loop {
            fill(&mut open, budget).await;
            let left = deadline.since(gateway.now());
            if budget.used >= size(request.min_bytes)
                || left.is_zero()
                || open.iter().any(|it| it.code != Code::NONE || !it.is_at_end())
            {
                break;
            }
            await_records(client, &mut open, budget, left).await;
        }
        (self.extents, self.requests) =
            (open.iter().filter_map(|it| Some((it.replica.id(), it.extent?))).collect(), self.requests + 1);
        let answers = flatten(&request.topics).zip(parts).map(|((_, wanted), part)| {
            let answer = part
                .and_then(Part::into_answer)
                .unwrap_or_else(|code| fetch::Answer { code, ..Default::default() });
            fetch::Answer { index: wanted.index, ..answer }
        });
        fetch::Response { topics: regroup(&request.topics, answers), ..Default::default() }
    }
}

/// Reads the partitions that have changed. Memory is reserved before each read, and a partition without any gets only its extent.
async fn fill(parts: &mut [&mut Part], budget: &mut Budget<'_>) {
    let mut due = parts
        .iter_mut()
        .filter(|it| it.code == Code::NONE && !(it.is_at_end() && it.is_current()))
        .peekable();
    while due.peek().is_some() {
        let (mut reads, mut expected) = (Vec::new(), budget.used);
        while reads.len() < READS_AT_ONCE
            && let Some(part) = due.peek()
        {
            let bytes = part
                .bytes_max
                .saturating_sub(part.records.len())
                .min(budget.most.saturating_sub(expected))
                .min(APPEND_BYTES_MAX);
            if expected == 0 {
                budget.memory.grow(APPEND_BYTES_MAX).await;
            }
            let has_room = expected == 0 || bytes > 0 && budget.memory.try_grow(APPEND_BYTES_MAX);
            // The reads that have begun may leave room.
            if !has_room && expected > budget.used {
                break;
            }
            expected += if has_room { bytes.max(1) } else { 0 };
            reads.extend(
                due.next()
                    .filter(|part| has_room || !part.is_current())
                    .map(|part| (part.read(has_room.then_some(bytes)), part)),
            );
        }
        for (reading, part) in reads {
            let mut answer = reading.await.map_err(code_of_read);
            if answer == Err(Code::OFFSET_OUT_OF_RANGE) && part.extent.take().is_some() {
                answer = part.read(Some(1)).await.map_err(code_of_read);
            }
            part.code = answer.and_then(|answer| part.take(&answer, budget)).err().unwrap_or_default();
        }
        budget.memory.set(budget.used);
    }
}

/// Waits until a partition has a further record, or the time is up.
async fn await_records(
    client: &Client<'_>,
    parts: &mut [&mut Part],
    budget: &mut Budget<'_>,
    time: Duration,
) {
    let mut growing =
        Vec::from_iter(parts.iter_mut().filter(|it| it.extent.is_some_and(|it| !it.bounds.sealed)));
    if growing.is_empty() {
        return client.gateway.time.sleep(time).await;
    }
    let policy = WaitPolicy { time, until: Until::FirstRecord };
    let (answer, at, _) =
        select_all(growing.iter().map(|it| read_with(&it.replica, it.next.into(), 1, Level::Local, policy)))
            .await;
    match answer {
        // The answer shares the shard's cache, so memory is needed only for its copy.
        Ok(answer) if budget.memory.try_grow(answer.records.iter().map(|it| it.len()).sum()) => {
            growing[at].code = growing[at].take(&answer, budget).err().unwrap_or_default();
            budget.memory.set(budget.used);
        }
        _ => client.gateway.time.sleep(PAUSE.min(time)).await,
    }
}

impl Part {
    fn is_at_end(&self) -> bool {
        self.extent.is_some_and(|it| it.bounds.end == self.next)
    }

    fn is_current(&self) -> bool {
        self.extent.is_some_and(|it| it.high_water >= self.replica.marks().high_water)
    }

    /// Reads so many bytes, or only the extent.
    fn read(&self, bytes: Option<usize>) -> Pending<Box<Records>> {
        let level = if self.extent.is_some() { Level::Local } else { Level::Linearizable };
        read(&self.replica, bytes.map_or(Start::End, |_| self.next.into()), bytes.unwrap_or(0), level)
    }

    /// Takes the batches that fit. The first one of an answer always does.
    fn take(&mut self, answer: &Records, budget: &mut Budget<'_>) -> Result<(), Code> {
        self.extent = Some(Extent {
            generation: self.generation,
            high_water: answer.high_water,
            bounds: answer.bounds,
        });
        self.records.reserve(answer.records.iter().map(|it| it.len()).sum());
        for (header, payload) in batches::entries(answer)? {
            let before = self.records.len();
            batches::put(&mut self.records, &header, &payload)?;
            let used = budget.used + self.records.len() - before;
            if budget.used > 0 && (used > budget.most || self.records.len() > self.bytes_max) {
                self.records.truncate(before);
                break;
            }
            (self.next, budget.used) = (header.offsets().end, used);
        }
        self.records.shrink_to(self.records.len() * 5 / 4);
        Ok(())
    }

    /// An error behind some records is left to the next request, whose offset it concerns.
    fn into_answer(self) -> Result<fetch::Answer, Code> {
        let code = if self.records.is_empty() { self.code } else { Code::NOT_LEADER };
        let bounds =
            self.extent.filter(|_| self.code == Code::NONE || !self.records.is_empty()).ok_or(code)?.bounds;
        let (start_offset, end_offset) = (bounds.start.0.cast_signed(), bounds.end.0.cast_signed());
        Ok(fetch::Answer {
            start_offset,
            end_offset,
            stable_offset: end_offset,
            records: self.records.into(),
            ..Default::default()
        })
    }
}
