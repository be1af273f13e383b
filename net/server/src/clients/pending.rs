//! [`PendingRequests`]: the unanswered requests of one connection, and what they hold.
//!
//! A read is either at the shard or *aside*, where it waits for its account. Later requests do not wait for it. The size of an
//! answer is not known in advance, so a read at the shard can be put back aside. It is then *repeated*, with memory for its
//! largest answer. A read has no effect, so nobody can tell that from a late arrival.

use crate::accounts::{Pool, PoolUsage};
use crate::wire::ClientCall;
use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};
use tidelog::internal::transport::ClientRef;
use tidelog_connection::{Slab, SlabKey};
use tidelog_protocol::{Batch, Cost, Place, Read, Request, Start, Until, Write};
use tidelog_types::Monotonic;
use tidelog_types::limits::{APPEND_BYTES_MAX, PAYLOAD_BYTES_MAX, RESULT_BYTES_MAX};
use tidelog_types::record::record_bytes;

/// A request without an answer.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingRequest {
    /// The client's number.
    pub(super) number: u64,
    /// The unanswered appends of a run, or else 1.
    pub(super) requests: usize,
    pub(super) bytes: usize,
    pub(super) arrived: Monotonic,
    /// The memory that is reserved for its answer.
    answer_bytes: u32,
    hops: u16,
    pub(super) place: Place,
    pub(super) is_command: bool,
}

impl PendingRequest {
    #[inline(always)]
    pub(super) fn held(&self) -> PoolUsage {
        let mut held = PoolUsage::default();
        held[if self.place == Place::Wait { Pool::Waits } else { Pool::Requests }] = self.bytes;
        held[Pool::Answers] = self.answer_bytes as usize;
        held[Pool::Calls] = usize::from(self.place == Place::Call);
        held[Pool::Hops] = self.hops.into();
        held
    }

    /// Returns the part that the `nth` answer of [`ClientRef::parts`] is for, and whether that is all of the request.
    #[inline(always)]
    pub(super) fn split(&mut self, nth: u64) -> (PendingRequest, bool) {
        let whole = PendingRequest { number: self.number.wrapping_add(nth), ..*self };
        if nth == 0 || self.requests == 1 {
            return (whole, true);
        }
        let part = PendingRequest { requests: 1, bytes: self.bytes / self.requests, hops: 0, ..whole };
        self.bytes -= part.bytes;
        self.requests -= 1;
        (part, false)
    }
}

/// A read, as the shard would get it again.
#[derive(Debug)]
pub(super) struct KeptRead {
    read: Read,
    /// The memory that it reserves for its answer while it is at the shard.
    pub(super) answer_bytes: usize,
    /// Whether it is repeated, and so is not put back again.
    pub(super) is_repeat: bool,
    /// Whether its next evaluation is allowed already.
    pub(super) has_turn: bool,
    is_aside: bool,
    /// The end of its wait.
    until: Monotonic,
}

impl KeptRead {
    pub(super) fn is_query(&self) -> bool {
        matches!(self.read, Read::Query { .. })
    }
}

/// The place of a read that its client cancels.
pub(super) enum Cancelled {
    AtShard(u64),
    Aside(u64),
}

/// The unanswered requests of a connection, by this node's numbers.
#[derive(Debug, Default)]
pub(super) struct PendingRequests {
    asked: Slab<PendingRequest>,
    /// Their number. Each append of a run counts.
    count: usize,
    /// The holdings of the whole connection. Its owner adds those of answers and buffers.
    pub(super) held: PoolUsage,
    reads: BTreeMap<SlabKey, KeptRead>,
    aside: VecDeque<SlabKey>,
    /// The reads that may wait, and so can be cancelled, by the client's numbers.
    cancellable: BTreeMap<u64, SlabKey>,
}

impl PendingRequests {
    pub(super) fn len(&self) -> usize {
        self.count
    }

    pub(super) fn get(&self, request: u64) -> Option<&PendingRequest> {
        self.asked.get(SlabKey(request))
    }

    /// Accepts a request and returns its number on this node. A read that reserves an answer begins aside.
    #[inline(always)]
    pub(super) fn insert(&mut self, call: &ClientCall, cost: &Cost, now: Monotonic) -> u64 {
        let asked = PendingRequest {
            number: call.number,
            requests: call.request.as_run().map_or(1, Batch::len),
            bytes: cost.bytes,
            arrived: now,
            answer_bytes: 0,
            hops: 0,
            place: cost.place,
            is_command: matches!(call.request, Request::Write(Write::Command { .. })),
        };
        self.count += asked.requests;
        let key = self.asked.insert(asked);
        match cost.place {
            Place::Write => self.held[Pool::Requests] += cost.bytes,
            Place::Call | Place::Wait => self.insert_other(key, asked, &call.request, cost.answer_bytes),
        }
        key.0
    }

    #[inline(never)]
    fn insert_other(&mut self, key: SlabKey, asked: PendingRequest, request: &Request, answer_bytes: usize) {
        self.held.change(&PoolUsage::default(), &asked.held());
        let Request::Read(read) = request else { return };
        let (is_aside, mut until) = (answer_bytes > 0, asked.arrived);
        if let Read::Records { wait_policy, .. } | Read::Query { wait_policy, .. } = read
            && !wait_policy.time.is_zero()
        {
            self.cancellable.insert(asked.number, key);
            until = until.after(wait_policy.time);
        }
        self.aside.extend(is_aside.then_some(key));
        self.reads.insert(
            key,
            KeptRead { read: read.clone(), answer_bytes, is_repeat: false, has_turn: false, is_aside, until },
        );
    }

    /// Removes a request, or one append of a run.
    ///
    /// # Panics
    /// If the request is not in flight: each request is answered exactly once (R20).
    #[inline(always)]
    pub(super) fn remove(&mut self, request: u64) -> PendingRequest {
        let (key, nth) = ClientRef::parts(request);
        let key = SlabKey(key);
        let (taken, is_all) =
            self.asked.get_mut(key).expect("each request is answered exactly once").split(nth);
        if is_all {
            self.asked.remove(key);
        }
        self.count -= taken.requests;
        match (taken.place, taken.hops) {
            (Place::Write, 0) => self.held[Pool::Requests] -= taken.bytes,
            _ => self.remove_other(key, taken),
        }
        taken
    }

    #[inline(never)]
    fn remove_other(&mut self, key: SlabKey, taken: PendingRequest) {
        self.held.change(&taken.held(), &PoolUsage::default());
        let Some(read) = self.reads.remove(&key) else { return };
        self.cancellable.remove(&taken.number);
        if read.is_aside {
            self.aside.retain(|other| *other != key);
        }
    }

    fn update(&mut self, key: SlabKey, change: impl FnOnce(&mut PendingRequest)) {
        if let Some(asked) = self.asked.get_mut(key) {
            let before = asked.held();
            change(asked);
            self.held.change(&before, &asked.held());
        }
    }

    /// Records that a request takes places at another shard.
    pub(super) fn hop(&mut self, request: u64, places: usize) {
        self.update(SlabKey(request), |asked| asked.hops = u16::try_from(places).unwrap_or(u16::MAX));
    }

    /// Finds the read that the client cancels, unless it is answered or cancelled.
    pub(super) fn cancel(&mut self, number: u64) -> Option<Cancelled> {
        let key = self.cancellable.remove(&number)?;
        Some(if self.reads.get(&key)?.is_aside { Cancelled::Aside(key.0) } else { Cancelled::AtShard(key.0) })
    }

    /// The requests that the shard still has to answer.
    pub(super) fn at_shard(&self) -> impl Iterator<Item = (u64, PendingRequest)> {
        let asked =
            self.asked.iter().filter(|(key, _)| !self.reads.get(key).is_some_and(|read| read.is_aside));
        asked.map(|(key, asked)| (key.0, *asked))
    }

    // --- reads -------------------------------------------------------------------------------------------

    #[inline]
    pub(super) fn read(&mut self, request: u64) -> Option<&mut KeptRead> {
        self.reads.get_mut(&SlabKey(request))
    }

    /// Takes a read back from the shard, as it is.
    pub(super) fn put_back(&mut self, request: u64) {
        self.read(request).into_iter().for_each(|kept| kept.is_aside = true);
        self.aside.push_back(SlabKey(request));
        self.update(SlabKey(request), |asked| (asked.answer_bytes, asked.hops) = (0, 0));
    }

    /// Takes a read back that has an answer, so that its repetition need not wait for one. `found` is its first record.
    pub(super) fn repeat(&mut self, request: u64, found: Option<Start>) {
        let Some(kept) = self.read(request) else { return };
        kept.is_repeat = true;
        match &mut kept.read {
            Read::Records { from, bytes_max, wait_policy, .. } => {
                *from = found.filter(|_| *from == Start::End).unwrap_or(*from);
                wait_policy.until = Until::Fresh;
                kept.answer_bytes =
                    (*bytes_max as usize).clamp(record_bytes(PAYLOAD_BYTES_MAX, true), APPEND_BYTES_MAX);
            }
            Read::Query { wait_policy, .. } => {
                (wait_policy.until, kept.answer_bytes) = (Until::Applied, RESULT_BYTES_MAX)
            }
            Read::Export { .. } | Read::Routes { .. } | Read::Status { .. } => {}
        }
        self.put_back(request);
    }

    #[inline]
    pub(super) fn has_aside(&self) -> bool {
        !self.aside.is_empty()
    }

    pub(super) fn first_aside(&self) -> Option<&KeptRead> {
        self.reads.get(self.aside.front()?)
    }

    /// Takes the first read that is aside, and reserves its answer.
    pub(super) fn resume(&mut self, now: Monotonic) -> Option<(u64, Request)> {
        let key = self.aside.pop_front()?;
        let kept = self.reads.get_mut(&key)?;
        kept.is_aside = false;
        if let Read::Query { wait_policy, .. } = &mut kept.read {
            kept.has_turn = true;
            // A query without any wait would be for the leader.
            wait_policy.time = wait_policy.time.min(kept.until.since(now).max(Duration::from_millis(50)));
        }
        let (read, bytes) = (kept.read.clone(), u32::try_from(kept.answer_bytes).unwrap_or(u32::MAX));
        self.update(key, |asked| asked.answer_bytes = bytes);
        Some((key.0, Request::Read(read)))
    }
}
