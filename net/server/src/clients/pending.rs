//! [`PendingRequests`]: the requests of one connection that have no response yet, and the resources that they hold.
//!
//! A read is either at the shard or parked here until its client's resource account can afford it. Later requests do
//! not wait for a parked read. The size of a response is not known in advance, so a read that is already at the shard
//! can be parked again. It is then *retried*, with memory reserved for its largest possible response. A read has no
//! side effects, so a retry is indistinguishable from a read that arrived late.
//!
//! A *coalesced append* is one request into which the client has merged several appends. The shard responds either once
//! for all of them, or to each append separately.

use crate::accounts::{Pool, PoolUsage};
use crate::wire::DecodedRequest;
use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};
use tidelog_connection::{Slab, SlabKey};
use tidelog_node::internal::transport::ClientRef;
use tidelog_protocol::{AdmissionPool, Batch, Cost, Read, Request, Start, Until, Write};
use tidelog_types::Monotonic;
use tidelog_types::limits::{APPEND_BYTES_MAX, PAYLOAD_BYTES_MAX, RESULT_BYTES_MAX};
use tidelog_types::record::record_bytes;

/// A request that has no response yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingRequest {
    /// The id that the client gave the request.
    pub(super) request_id: u64,
    /// The number of pending appends in a coalesced append, or 1 for any other request.
    pub(super) request_count: usize,
    /// The memory that the request holds, including room for a small response.
    pub(super) bytes: usize,
    pub(super) arrived_at: Monotonic,
    /// The memory that is reserved for the response.
    response_bytes: u32,
    /// The slots that the request occupies at the shard to which it was forwarded.
    forward_slots: u16,
    pub(super) admission_pool: AdmissionPool,
    /// Whether the request is a command for the consistent core.
    pub(super) is_command: bool,
}

impl PendingRequest {
    #[inline]
    pub(super) fn usage(&self) -> PoolUsage {
        let mut usage = PoolUsage::default();
        usage[if self.admission_pool == AdmissionPool::Wait { Pool::LongPolls } else { Pool::Requests }] =
            self.bytes;
        usage[Pool::Responses] = self.response_bytes as usize;
        usage[Pool::Calls] = usize::from(self.admission_pool == AdmissionPool::Call);
        usage[Pool::Forwards] = self.forward_slots.into();
        usage
    }

    /// Splits off the part of the request that the `nth` response belongs to (see [`ClientRef::parts`]). Also returns
    /// whether that completes the request.
    #[inline]
    pub(super) fn split(&mut self, nth: u64) -> (PendingRequest, bool) {
        let whole_request = PendingRequest { request_id: self.request_id.wrapping_add(nth), ..*self };
        if nth == 0 || self.request_count == 1 {
            return (whole_request, true);
        }
        let part = PendingRequest {
            request_count: 1,
            bytes: self.bytes / self.request_count,
            forward_slots: 0,
            ..whole_request
        };
        self.bytes -= part.bytes;
        self.request_count -= 1;
        (part, false)
    }
}

/// A copy of a read, retained so that it can be submitted to the shard again.
#[derive(Debug)]
pub(super) struct RetainedRead {
    read: Read,
    /// The memory that the read reserves for its response while it is at the shard.
    pub(super) response_bytes: usize,
    /// Whether this is a retry, which is never parked again.
    pub(super) is_retry: bool,
    /// Whether the read's next evaluation has already been allowed.
    pub(super) is_preapproved: bool,
    is_parked: bool,
    /// The time at which the read's long poll ends.
    deadline: Monotonic,
}

impl RetainedRead {
    pub(super) fn is_query(&self) -> bool {
        matches!(self.read, Read::Query { .. })
    }
}

/// Where a read was when its client cancelled it, with the id that this node gave the read.
pub(super) enum Cancelled {
    AtShard(u64),
    Parked(u64),
}

/// The pending requests of a connection, by the ids that this node gave them.
#[derive(Debug, Default)]
pub(super) struct PendingRequests {
    requests: Slab<PendingRequest>,
    /// The number of pending requests. Each append in a coalesced append counts separately.
    count: usize,
    /// The usage of the whole connection. `ClientConnection` and `ClientServer` add the usage of responses and buffers.
    pub(super) usage: PoolUsage,
    reads: BTreeMap<SlabKey, RetainedRead>,
    parked: VecDeque<SlabKey>,
    /// The long-polling reads, which can be cancelled, by the client's request id.
    cancellable: BTreeMap<u64, SlabKey>,
}

impl PendingRequests {
    pub(super) fn len(&self) -> usize {
        self.count
    }

    pub(super) fn get(&self, request: u64) -> Option<&PendingRequest> {
        self.requests.get(SlabKey(request))
    }

    /// Registers a request, and returns the id by which this node refers to it. A read that reserves response memory
    /// starts out parked.
    #[inline]
    pub(super) fn insert(&mut self, decoded: &DecodedRequest, cost: &Cost, now: Monotonic) -> u64 {
        let pending = PendingRequest {
            request_id: decoded.request_id,
            request_count: decoded.request.as_coalesced().map_or(1, Batch::len),
            bytes: cost.bytes,
            arrived_at: now,
            response_bytes: 0,
            forward_slots: 0,
            admission_pool: cost.pool,
            is_command: matches!(decoded.request, Request::Write(Write::Command { .. })),
        };
        self.count += pending.request_count;
        let key = self.requests.insert(pending);
        match cost.pool {
            AdmissionPool::Write => self.usage[Pool::Requests] += cost.bytes,
            AdmissionPool::Call | AdmissionPool::Wait => {
                self.insert_slow(key, pending, &decoded.request, cost.response_bytes)
            }
        }
        key.0
    }

    /// The part of [`Self::insert`] that writes of records, the hot path, do not need.
    fn insert_slow(
        &mut self,
        key: SlabKey,
        pending: PendingRequest,
        request: &Request,
        response_bytes: usize,
    ) {
        self.usage.update(&PoolUsage::default(), &pending.usage());
        let Request::Read(read) = request else { return };
        let is_parked = response_bytes > 0;
        let mut deadline = pending.arrived_at;
        if let Read::Records { wait_policy, .. } | Read::Query { wait_policy, .. } = read
            && !wait_policy.time.is_zero()
        {
            self.cancellable.insert(pending.request_id, key);
            deadline = deadline.after(wait_policy.time);
        }
        self.parked.extend(is_parked.then_some(key));
        self.reads.insert(
            key,
            RetainedRead {
                read: read.clone(),
                response_bytes,
                is_retry: false,
                is_preapproved: false,
                is_parked,
                deadline,
            },
        );
    }

    /// Removes a request, or one append of a coalesced append.
    ///
    /// # Panics
    /// If the request is not in flight, because each request gets exactly one response (R20).
    #[inline]
    pub(super) fn remove(&mut self, request: u64) -> PendingRequest {
        let (key, nth) = ClientRef::parts(request);
        let key = SlabKey(key);
        let (removed, is_complete) =
            self.requests.get_mut(key).expect("each request gets exactly one response").split(nth);
        if is_complete {
            self.requests.remove(key);
        }
        self.count -= removed.request_count;
        match (removed.admission_pool, removed.forward_slots) {
            (AdmissionPool::Write, 0) => self.usage[Pool::Requests] -= removed.bytes,
            _ => self.remove_slow(key, removed),
        }
        removed
    }

    /// The part of [`Self::remove`] that only forwarded writes and other kinds of requests need.
    fn remove_slow(&mut self, key: SlabKey, removed: PendingRequest) {
        self.usage.update(&removed.usage(), &PoolUsage::default());
        let Some(read) = self.reads.remove(&key) else { return };
        self.cancellable.remove(&removed.request_id);
        if read.is_parked {
            self.parked.retain(|other| *other != key);
        }
    }

    fn update(&mut self, key: SlabKey, change: impl FnOnce(&mut PendingRequest)) {
        if let Some(pending) = self.requests.get_mut(key) {
            let old_usage = pending.usage();
            change(pending);
            self.usage.update(&old_usage, &pending.usage());
        }
    }

    /// Records that a request occupies slots at another shard.
    pub(super) fn record_forward(&mut self, request: u64, slots: usize) {
        self.update(SlabKey(request), |pending| {
            pending.forward_slots = u16::try_from(slots).unwrap_or(u16::MAX)
        });
    }

    /// Finds the read that the client is cancelling, unless it has already completed or been cancelled.
    pub(super) fn cancel(&mut self, request_id: u64) -> Option<Cancelled> {
        let key = self.cancellable.remove(&request_id)?;
        Some(if self.reads.get(&key)?.is_parked {
            Cancelled::Parked(key.0)
        } else {
            Cancelled::AtShard(key.0)
        })
    }

    /// The requests that the shard has yet to respond to.
    pub(super) fn at_shard(&self) -> impl Iterator<Item = (u64, PendingRequest)> {
        let pending =
            self.requests.iter().filter(|(key, _)| !self.reads.get(key).is_some_and(|read| read.is_parked));
        pending.map(|(key, pending)| (key.0, *pending))
    }

    // --- reads -------------------------------------------------------------------------------------------

    #[inline]
    pub(super) fn read_mut(&mut self, request: u64) -> Option<&mut RetainedRead> {
        self.reads.get_mut(&SlabKey(request))
    }

    /// Takes a read back from the shard and parks it unchanged.
    pub(super) fn park(&mut self, request: u64) {
        self.read_mut(request).into_iter().for_each(|retained| retained.is_parked = true);
        self.parked.push_back(SlabKey(request));
        self.update(SlabKey(request), |pending| (pending.response_bytes, pending.forward_slots) = (0, 0));
    }

    /// Parks a read whose response is already available, and adjusts it so that the retry does not long-poll.
    /// `first_record` is the first record that the read found.
    pub(super) fn park_for_retry(&mut self, request: u64, first_record: Option<Start>) {
        let Some(retained) = self.read_mut(request) else { return };
        retained.is_retry = true;
        match &mut retained.read {
            Read::Records { from, bytes_max, wait_policy, .. } => {
                // The end of the log may move before the retry, which would then skip the records that this read found.
                *from = first_record.filter(|_| *from == Start::End).unwrap_or(*from);
                wait_policy.until = Until::Fresh;
                retained.response_bytes =
                    (*bytes_max as usize).clamp(record_bytes(PAYLOAD_BYTES_MAX, true), APPEND_BYTES_MAX);
            }
            Read::Query { wait_policy, .. } => {
                (wait_policy.until, retained.response_bytes) = (Until::Applied, RESULT_BYTES_MAX)
            }
            Read::Export { .. } | Read::Routes { .. } | Read::Status { .. } => {}
        }
        self.park(request);
    }

    #[inline]
    pub(super) fn has_parked(&self) -> bool {
        !self.parked.is_empty()
    }

    pub(super) fn first_parked(&self) -> Option<&RetainedRead> {
        self.reads.get(self.parked.front()?)
    }

    /// Unparks the first parked read, and reserves memory for its response.
    pub(super) fn resume(&mut self, now: Monotonic) -> Option<(u64, Request)> {
        let key = self.parked.pop_front()?;
        let retained = self.reads.get_mut(&key)?;
        retained.is_parked = false;
        if let Read::Query { wait_policy, .. } = &mut retained.read {
            retained.is_preapproved = true;
            // Keep a minimum wait, because only the leader serves a query with no wait at all.
            wait_policy.time =
                wait_policy.time.min(retained.deadline.since(now).max(Duration::from_millis(50)));
        }
        let read = retained.read.clone();
        let bytes = u32::try_from(retained.response_bytes).unwrap_or(u32::MAX);
        self.update(key, |pending| pending.response_bytes = bytes);
        Some((key.0, Request::Read(read)))
    }
}
