//! [`ReadAhead`]: concurrent reads of the committed records that a stream will ask for next.
//!
//! The reads are ordinary reads of disjoint ranges of offsets, so they need no state at the node, and any replica of
//! any version serves them. They work like a cache. A page is returned only if it continues the stream at its position,
//! within the same recovery epoch. Anything else, such as a rejection or a lagging replica, ends the read-ahead, and
//! the stream's own read then finds out what has happened.

use super::page_read::PageRead;
use super::plan::{Claim, EntrySizes, Plan};
use crate::window::{Departure, LONG_PATH_LATENCY, Window};
use crate::{Error, Partition, Pending};
use core::pin::Pin;
use core::task::{Context, Poll};
use core::time::Duration;
use std::collections::VecDeque;
use tidelog_protocol::{Bounds, ConsistencyLevel, Records, Start};
use tidelog_types::limits::APPEND_BYTES_MAX;
use tidelog_types::{Monotonic, Offset, OffsetAndEpoch, Offsets, RecoveryEpoch};

/// The maximum number of pages that are in flight or buffered, however small they are.
const PAGES_MAX: u32 = 64;

/// The window of a stream near its node, in pages. It lets the node read its disk, the network carry a page, and the
/// application consume one, all at the same time.
const NEAR_WINDOW_PAGES: usize = 2;
/// The pages that such a stream may have in flight or buffered, for example while they wait behind a slow one.
const NEAR_PAGES_MAX: u32 = 4;

/// Ends the read-ahead. It holds an error only if a read that the stream was waiting for has timed out, because
/// repeating that read would double the stream's timeout.
pub(super) type Interruption = Option<Error>;

fn is_timeout(error: &Error) -> bool {
    matches!(error, Error::Unavailable { .. } | Error::Busy { .. })
}

/// The reads ahead of one stream. Dropping it cancels them.
#[derive(Debug)]
pub(super) struct ReadAhead {
    partition: Partition,
    recovery_epoch: RecoveryEpoch,
    /// The highest end of the log that a node has reported in `recovery_epoch`.
    log_end: Offset,
    buffer_bytes: u32,
    /// The [round trip](Records::round_trip) to the node that sent the latest page.
    round_trip: Duration,
    window: Window,
    /// Whether `window` has learned from a read of the stream itself.
    is_measured: bool,
    sizes: EntrySizes,
    /// The requested ranges in the order of their offsets. There may be gaps between them.
    ranges: VecDeque<Range>,
    /// Whether the stream has found its next page missing, and waits for it.
    is_awaited: bool,
}

#[derive(Debug)]
struct Range {
    /// See [`Claim::offsets`].
    offsets: Offsets,
    state: RangeState,
}

#[derive(Debug)]
enum RangeState {
    InFlight(Pending<Box<Records>>, Departure),
    Arrived(Box<Records>),
}

impl Range {
    fn claim(&self) -> Claim {
        Claim { offsets: self.offsets, has_arrived: matches!(self.state, RangeState::Arrived(_)) }
    }
}

impl ReadAhead {
    pub(super) fn new(partition: Partition, bounds: Bounds, buffer_bytes: u32) -> ReadAhead {
        ReadAhead {
            partition,
            recovery_epoch: bounds.recovery_epoch,
            log_end: bounds.end,
            buffer_bytes,
            round_trip: Duration::ZERO,
            window: Window::default(),
            is_measured: false,
            sizes: EntrySizes::default(),
            ranges: VecDeque::new(),
            is_awaited: false,
        }
    }

    pub(super) fn recovery_epoch(&self) -> RecoveryEpoch {
        self.recovery_epoch
    }

    /// Learns from the response to a read of the stream itself. `sent_at` is set if that read did not wait for records.
    pub(super) fn on_ordinary_page(&mut self, page: &Records, sent_at: Option<Monotonic>) {
        self.log_end = self.log_end.max(page.bounds.end);
        self.round_trip = page.round_trip;
        if let Some(at) = sent_at {
            let bytes_in_flight = page.records.iter().map(bytes::Bytes::len).sum();
            self.window.on_response(Departure { at, bytes_in_flight, is_alone: true }, self.now());
            self.is_measured = true;
            self.sizes.learn(page);
        }
    }

    /// Whether a few pages fill the path. Pages also take long if the node's disk is slow, or if other streams share the
    /// connection. A wide window would then only lengthen the queue, so the connection's round trip must be long too.
    fn is_near(&self) -> bool {
        self.window.target() == 0 || self.round_trip < LONG_PATH_LATENCY
    }

    /// The bytes to keep in flight. Reading ahead is only worthwhile if they are more than a page.
    fn window_bytes(&self, read: &PageRead) -> usize {
        if !self.is_near() {
            return self.window.target();
        }
        let near_bytes = NEAR_WINDOW_PAGES * read.bytes_max as usize;
        if self.is_measured && near_bytes < self.window.limit() { near_bytes } else { 0 }
    }

    /// Whether the page for `read` should come from [`Self::poll`].
    pub(super) fn serves(&self, read: &PageRead) -> bool {
        let is_worthwhile = self.window_bytes(read) > read.bytes_max as usize && self.pages_max(read) > 1;
        (is_worthwhile || !self.ranges.is_empty()) && self.remaining(read).is_some()
    }

    /// Polls for the page that begins at the position of `read`, and keeps the window full. Returns `None` if
    /// the stream should send `read` itself after all.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        read: &PageRead,
    ) -> Poll<Result<Option<Box<Records>>, Interruption>> {
        if !self.serves(read) {
            return Poll::Ready(Ok(None));
        }
        loop {
            self.receive(cx)?;
            let mut remaining = self.remaining(read).ok_or(None)?;
            while self.ranges.pop_front_if(|first| first.offsets.end <= remaining.start).is_some() {}
            let next = self
                .ranges
                .pop_front_if(|first| first.claim().has_arrived && first.offsets.start <= remaining.start);
            if let Some(Range { offsets, state: RangeState::Arrived(mut page) }) = next {
                page.offsets = Offsets { start: remaining.start, end: offsets.end.min(remaining.end) };
                // This page may be older than the one before it, but the end that a stream sees must not go back.
                page.bounds.end = self.log_end;
                remaining.start = page.offsets.end;
                // Without a window, the ranges drain, and the stream returns to its own reads.
                if self.window_bytes(read) > read.bytes_max as usize {
                    self.send(read, remaining);
                }
                self.is_awaited = false;
                return Poll::Ready(Ok(Some(page)));
            }
            self.is_awaited = true;
            // New reads must be polled once, so that their responses wake the task.
            if !self.send(read, remaining) {
                return Poll::Pending;
            }
        }
    }

    /// The records that `read` and its successors will return and that are known to be committed, if there are any.
    fn remaining(&self, read: &PageRead) -> Option<Offsets> {
        let Start::At(position) = read.from else { return None };
        let end = read.to.map_or(self.log_end, |to| to.min(self.log_end));
        let is_same_epoch = position.recovery_epoch.is_none_or(|epoch| epoch == self.recovery_epoch);
        (is_same_epoch && position.offset < end).then_some(Offsets { start: position.offset, end })
    }

    fn pages_max(&self, read: &PageRead) -> u32 {
        let pages_max = if self.is_near() { NEAR_PAGES_MAX } else { PAGES_MAX };
        (self.buffer_bytes / read.bytes_max.max(1)).min(pages_max)
    }

    /// The number of records that have arrived, but are separated from `position` by a range that has not.
    fn held_records(&self, mut position: Offset) -> u64 {
        let mut held_records = 0;
        for range in self.ranges.iter().filter(|range| range.claim().has_arrived) {
            if range.offsets.start <= position {
                position = position.max(range.offsets.end);
            } else {
                held_records += range.offsets.len();
            }
        }
        held_records
    }

    /// Takes the responses that have arrived.
    fn receive(&mut self, cx: &mut Context<'_>) -> Result<(), Interruption> {
        let now = self.now();
        for range in &mut self.ranges {
            let RangeState::InFlight(response, departure) = &mut range.state else { continue };
            let Poll::Ready(response) = Pin::new(response).poll(cx) else { continue };
            let page =
                response.map_err(|error| Some(error).filter(|error| self.is_awaited && is_timeout(error)))?;
            let is_usable = page.bounds.recovery_epoch == self.recovery_epoch
                && page.offsets.start == range.offsets.start
                && page.offsets.start < page.offsets.end;
            let entries = is_usable.then(|| self.sizes.learn(&page)).flatten().ok_or(None)?;
            self.window.on_response(*departure, now);
            self.round_trip = page.round_trip;
            self.log_end = self.log_end.max(page.bounds.end);
            // The first and the last entry are committed as a whole, so their records outside the range are valid too,
            // unless they have been trimmed.
            range.offsets = Offsets {
                start: entries.start.max(page.bounds.start).min(page.offsets.start),
                end: entries.end.min(page.bounds.end).max(page.offsets.end),
            };
            range.state = RangeState::Arrived(page);
        }
        Ok(())
    }

    /// Requests the ranges that the window allows. Returns whether there were any.
    fn send(&mut self, read: &PageRead, remaining: Offsets) -> bool {
        let pages_max = self.pages_max(read);
        let now = self.now();
        let mut has_sent = false;
        let plan = Plan::new(
            remaining,
            self.held_records(remaining.start),
            &self.sizes,
            self.window_bytes(read) as u64,
            read.bytes_max.into(),
            pages_max.into(),
        );
        while let Some((index, offsets)) = plan.next_range(self.ranges.iter().map(Range::claim)) {
            if self.ranges.len() >= pages_max as usize {
                let is_next_page = offsets.start == remaining.start;
                let has_made_room = index < self.ranges.len()
                    && self
                        .ranges
                        .pop_back_if(|last| is_next_page || plan.is_far_off(last.claim()))
                        .is_some();
                if !has_made_room {
                    break;
                }
            }
            let in_flight = self.ranges.iter().filter(|range| !range.claim().has_arrived);
            let bytes = |offsets: Offsets| {
                offsets.len().saturating_mul(self.sizes.record_bytes()).min(APPEND_BYTES_MAX as u64)
            };
            let bytes_in_flight = in_flight.map(|range| bytes(range.offsets)).sum::<u64>() + bytes(offsets);
            let bytes_in_flight = usize::try_from(bytes_in_flight).unwrap_or(usize::MAX);
            // The response may be taken long after it has arrived, so it must not raise the base latency.
            let departure = Departure { at: now, bytes_in_flight, is_alone: false };
            // A long poll has a consistency level only so that it does not wait at an isolated node.
            let consistency = if read.is_long_poll() { ConsistencyLevel::Local } else { read.consistency };
            let from = OffsetAndEpoch::new(offsets.start, self.recovery_epoch).into();
            let response =
                PageRead::new(from, Some(offsets.end), read.bytes_max, consistency).send(&self.partition);
            self.ranges.insert(index, Range { offsets, state: RangeState::InFlight(response, departure) });
            has_sent = true;
        }
        has_sent
    }

    fn now(&self) -> Monotonic {
        self.partition.backend().clock().now()
    }
}

impl Drop for ReadAhead {
    fn drop(&mut self) {
        if !self.ranges.is_empty() {
            self.ranges.clear();
            self.partition.backend().on_read_dropped(self.partition.id());
        }
    }
}
