//! The Fetch API. Only a partition's leader serves fetches, and it returns only complete batches.
//!
//! A consumer skips records after `OFFSET_OUT_OF_RANGE`, and trusts the end offset that it receives. Therefore the
//! first read in each generation (Raft term) is linearizable, and so is the read that confirms that error. Otherwise a
//! deposed leader could report a stale end.

use crate::client::{Client, Reservation};
use crate::node::{LEADER_CHECK_INTERVAL, LocalNode};
use crate::reads::{read, read_error_code, read_with};
use crate::wire::messages::fetch;
use crate::wire::{Code, flatten, regroup};
use crate::{batches, millis};
use futures_util::future::select_all;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidelog_metadata::PermissionKind;
use tidelog_net::internal::Pool;
use tidelog_node::{ConsistencyLevel, LocalReplica, Offset, PartitionId, Pending};
use tidelog_protocol::{Bounds, Records, Start, Until, WaitPolicy};
use tidelog_types::limits::APPEND_BYTES_MAX;
use tidelog_types::{Generation, Index};

const RESPONSE_BYTES_MAX: usize = 16 << 20;
const WAIT_MAX: Duration = Duration::from_secs(30);
/// The backoff of a request whose long poll has failed, or has no memory for its result.
const BACKOFF: Duration = Duration::from_millis(10);
const CONCURRENT_READS_MAX: usize = 16;

/// A partition's start and end offsets at some high-water mark, read under a confirmed leadership.
#[derive(Clone, Copy)]
struct CachedBounds {
    generation: Generation,
    high_water: Index,
    bounds: Bounds,
}

/// The fetch state of one connection. It caches the bounds from the previous request, so that an idle partition costs
/// no read.
#[derive(Default)]
pub(crate) struct Fetcher {
    bounds_cache: BTreeMap<PartitionId, CachedBounds>,
    /// The number of requests so far, which determines the partition that is read first.
    request_count: usize,
}

/// The state of one partition within a Fetch request.
struct PartitionFetch {
    replica: LocalReplica,
    generation: Generation,
    cached_bounds: Option<CachedBounds>,
    next_offset: Offset,
    bytes_max: usize,
    records: Vec<u8>,
    code: Code,
}

/// The size of a response so far, its limit, and the memory reserved for it.
struct Budget<'a> {
    used_bytes: usize,
    bytes_max: usize,
    memory: Reservation<'a>,
}

impl Fetcher {
    pub(crate) async fn fetch(&mut self, client: &Client<'_>, request: fetch::Request) -> fetch::Response {
        // Incremental fetch sessions (KIP-227) are not supported, so clients must send full requests.
        if request.session_epoch > 0 {
            return fetch::Response { code: Code::FETCH_SESSION_ID_NOT_FOUND, ..Default::default() };
        }
        let (node, to_bytes, mut seen) =
            (&client.gateway.node, |bytes: i32| usize::try_from(bytes).unwrap_or(0), BTreeSet::new());
        let catalog = node
            .catalog_with(flatten(&request.topics).map(|(name, partition)| (name, partition.index)))
            .await;
        let mut fetches = Vec::from_iter(flatten(&request.topics).map(|(name, requested)| {
            let (_, id) = client.partition(&catalog, &[PermissionKind::ReadLogs], name, requested.index)?;
            let replica = seen.insert(id).then(|| node.handles.replica(id)).ok_or(Code::INVALID_REQUEST)?;
            let generation = node.leader_generation(&replica).ok_or(Code::NOT_LEADER)?;
            let next_offset = Offset(requested.offset.try_into().or(Err(Code::OFFSET_OUT_OF_RANGE))?);
            let cached_bounds =
                self.bounds_cache.get(&id).filter(|cached| cached.generation == generation).copied();
            Ok(PartitionFetch {
                replica,
                generation,
                cached_bounds,
                next_offset,
                bytes_max: to_bytes(requested.max_bytes),
                records: Vec::new(),
                code: Code::NONE,
            })
        }));
        // An error in any partition is returned without waiting for records.
        let wait = if fetches.iter().all(Result::is_ok) {
            millis(request.max_wait_ms).min(WAIT_MAX)
        } else {
            Duration::ZERO
        };
        let (deadline, mut valid_fetches) =
            (node.now().after(wait), Vec::from_iter(fetches.iter_mut().flatten()));
        // Rotate the partitions round-robin, so that each gets to go first and none starves.
        let first_index = self.request_count.checked_rem(valid_fetches.len()).unwrap_or(0);
        valid_fetches.rotate_left(first_index);
        let budget = &mut Budget {
            used_bytes: 0,
            bytes_max: to_bytes(request.max_bytes).min(RESPONSE_BYTES_MAX),
            memory: client.new_reservation(Pool::Responses),
        };
        loop {
            read_partitions(node, &mut valid_fetches, budget).await;
            let remaining = deadline.since(node.now());
            if budget.used_bytes >= to_bytes(request.min_bytes)
                || remaining.is_zero()
                || valid_fetches
                    .iter()
                    .any(|fetch_state| fetch_state.code != Code::NONE || !fetch_state.is_at_end())
            {
                break;
            }
            let bytes_before = budget.used_bytes;
            await_records(client, &mut valid_fetches, budget, remaining.min(LEADER_CHECK_INTERVAL)).await;
            // A replica that has lost its leadership may never get another record.
            if budget.used_bytes == bytes_before {
                valid_fetches
                    .iter_mut()
                    .filter(|fetch_state| node.leader_generation(&fetch_state.replica).is_none())
                    .for_each(|fetch_state| fetch_state.code = Code::NOT_LEADER);
            }
        }
        (self.bounds_cache, self.request_count) = (
            valid_fetches
                .iter()
                .filter_map(|fetch_state| Some((fetch_state.replica.id(), fetch_state.cached_bounds?)))
                .collect(),
            self.request_count + 1,
        );
        let responses = flatten(&request.topics).zip(fetches).map(|((_, requested), fetch_state)| {
            let response = fetch_state
                .and_then(PartitionFetch::into_response)
                .unwrap_or_else(|code| fetch::PartitionData { code, ..Default::default() });
            fetch::PartitionData { index: requested.index, ..response }
        });
        fetch::Response { topics: regroup(&request.topics, responses), ..Default::default() }
    }
}

/// Reads the partitions that have new records or outdated bounds. Memory is reserved before each read. If there is none
/// for a partition, only its bounds are read.
async fn read_partitions(node: &LocalNode, fetches: &mut [&mut PartitionFetch], budget: &mut Budget<'_>) {
    let mut unread_fetches = fetches
        .iter_mut()
        .filter(|fetch_state| {
            fetch_state.code == Code::NONE && !(fetch_state.is_at_end() && fetch_state.has_current_bounds())
        })
        .peekable();
    while unread_fetches.peek().is_some() {
        let (mut reads, mut expected_bytes) = (Vec::new(), budget.used_bytes);
        while reads.len() < CONCURRENT_READS_MAX
            && let Some(fetch_state) = unread_fetches.peek()
        {
            let bytes = fetch_state
                .bytes_max
                .saturating_sub(fetch_state.records.len())
                .min(budget.bytes_max.saturating_sub(expected_bytes))
                .min(APPEND_BYTES_MAX);
            // A read can return an entry of the maximum size whatever its limit, so that much is reserved. Only the
            // first read waits for memory, because the request holds none yet.
            if expected_bytes == 0 {
                budget.memory.grow(APPEND_BYTES_MAX).await;
            }
            let has_room = expected_bytes == 0 || bytes > 0 && budget.memory.try_grow(APPEND_BYTES_MAX);
            // The reads already started may return less than expected, so finish them first.
            if !has_room && expected_bytes > budget.used_bytes {
                break;
            }
            expected_bytes += if has_room { bytes.max(1) } else { 0 };
            reads.extend(
                unread_fetches
                    .next()
                    .filter(|fetch_state| has_room || !fetch_state.has_current_bounds())
                    .map(|fetch_state| (fetch_state.read(has_room.then_some(bytes)), fetch_state)),
            );
        }
        for (pending_read, fetch_state) in reads {
            let mut result = fetch_state.await_read(node, pending_read).await;
            // Confirm the error. Without cached bounds, the second read is linearizable.
            if result == Err(Code::OFFSET_OUT_OF_RANGE) && fetch_state.cached_bounds.take().is_some() {
                result = fetch_state.await_read(node, fetch_state.read(Some(1))).await;
            }
            fetch_state.code =
                result.and_then(|result| fetch_state.add_batches(&result, budget)).err().unwrap_or_default();
        }
        budget.memory.set(budget.used_bytes);
    }
}

/// Waits until one of the partitions has a new record, or `timeout` has passed.
async fn await_records(
    client: &Client<'_>,
    fetches: &mut [&mut PartitionFetch],
    budget: &mut Budget<'_>,
    timeout: Duration,
) {
    // A sealed partition accepts no more appends, so there is nothing to wait for.
    let mut unsealed_fetches = Vec::from_iter(
        fetches
            .iter_mut()
            .filter(|fetch_state| fetch_state.cached_bounds.is_some_and(|cached| !cached.bounds.sealed)),
    );
    if unsealed_fetches.is_empty() {
        return client.gateway.node.time.sleep(timeout).await;
    }
    let policy = WaitPolicy { time: timeout, until: Until::FirstRecord };
    let (result, ready_index, _) = select_all(unsealed_fetches.iter().map(|fetch_state| {
        read_with(&fetch_state.replica, fetch_state.next_offset.into(), 1, ConsistencyLevel::Local, policy)
    }))
    .await;
    match result {
        // The records share their buffers with the shard's cache, so memory is needed only for the copy.
        Ok(result) if budget.memory.try_grow(result.records.iter().map(|buffer| buffer.len()).sum()) => {
            unsealed_fetches[ready_index].code =
                unsealed_fetches[ready_index].add_batches(&result, budget).err().unwrap_or_default();
            budget.memory.set(budget.used_bytes);
        }
        _ => client.gateway.node.time.sleep(BACKOFF.min(timeout)).await,
    }
}

impl PartitionFetch {
    fn is_at_end(&self) -> bool {
        self.cached_bounds.is_some_and(|cached| cached.bounds.end == self.next_offset)
    }

    /// Whether nothing has been committed since the bounds were cached.
    fn has_current_bounds(&self) -> bool {
        self.cached_bounds.is_some_and(|cached| cached.high_water >= self.replica.watermarks().high_water)
    }

    /// Reads up to `bytes` bytes of records, or only the bounds if `bytes` is `None`.
    fn read(&self, bytes: Option<usize>) -> Pending<Box<Records>> {
        let consistency = if self.cached_bounds.is_some() {
            ConsistencyLevel::Local
        } else {
            ConsistencyLevel::Linearizable
        };
        read(
            &self.replica,
            bytes.map_or(Start::End, |_| self.next_offset.into()),
            bytes.unwrap_or(0),
            consistency,
        )
    }

    /// Waits for a read while the replica is the leader. A replica that is cut off would wait for a new leader until the
    /// read times out, and the timeouts of many partitions would add up.
    async fn await_read(&self, node: &LocalNode, read: Pending<Box<Records>>) -> Result<Box<Records>, Code> {
        node.leader_generation(&self.replica).ok_or(Code::NOT_LEADER)?;
        let result = node.while_leader(&self.replica, Duration::MAX, read).await;
        result.ok_or(Code::NOT_LEADER)?.map_err(read_error_code)
    }

    /// Adds the batches that fit to the response. The first batch of a response is always added, even if it exceeds the
    /// limits.
    fn add_batches(&mut self, page: &Records, budget: &mut Budget<'_>) -> Result<(), Code> {
        self.cached_bounds = Some(CachedBounds {
            generation: self.generation,
            high_water: page.high_water,
            bounds: page.bounds,
        });
        self.records.reserve(page.records.iter().map(|buffer| buffer.len()).sum());
        for (header, payload) in batches::data_entries(page)? {
            let old_len = self.records.len();
            batches::encode_entry(&mut self.records, &header, &payload)?;
            let used_bytes = budget.used_bytes + self.records.len() - old_len;
            if budget.used_bytes > 0 && (used_bytes > budget.bytes_max || self.records.len() > self.bytes_max)
            {
                self.records.truncate(old_len);
                break;
            }
            (self.next_offset, budget.used_bytes) = (header.offsets().end, used_bytes);
        }
        // Release most of the capacity that was reserved for batches that did not fit.
        self.records.shrink_to(self.records.len() * 5 / 4);
        Ok(())
    }

    /// Builds the partition's response. An error that occurred after some records is not reported, because it concerns
    /// the offset of the next request.
    fn into_response(self) -> Result<fetch::PartitionData, Code> {
        let code = if self.records.is_empty() { self.code } else { Code::NOT_LEADER };
        let bounds = self
            .cached_bounds
            .filter(|_| self.code == Code::NONE || !self.records.is_empty())
            .ok_or(code)?
            .bounds;
        let (start_offset, end_offset) = (bounds.start.0.cast_signed(), bounds.end.0.cast_signed());
        Ok(fetch::PartitionData {
            start_offset,
            high_watermark: end_offset,
            last_stable_offset: end_offset,
            records: self.records.into(),
            ..Default::default()
        })
    }
}
