//! [`Journal`] holds the records that a coordinator has applied in memory but that are not durable yet. It decides what
//! to append next, when to give up on records, and when to rewrite the log. It does no I/O and reads no clock.
//!
//! One batch is in flight at a time, and the records that arrive meanwhile form the next one. So if the log rejects a
//! batch, as a full disk does, none of the pending records is stored, and the caller can undo them all. A batch may also
//! stay in flight for as long as a majority of the followers is full. The journal then gives up on the records after
//! that batch, and accepts no more, so that no request has to wait for it.

use super::memory::OFFSET_BYTES_MAX;
use super::records::{GroupRecord, Undo};
use crate::wire::Code;
use futures_channel::oneshot::{Receiver, Sender, channel};
use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;
use tidelog_node::{Batch, Offset};
use tidelog_types::Monotonic;

/// The error for a change that cannot be stored now. Clients retry after it.
pub(crate) const NOT_STORED: Code = Code::COORDINATOR_NOT_AVAILABLE;
/// How long requests wait for one batch, which is Kafka's default of `offsets.commit.timeout.ms`.
pub(super) const APPEND_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the journal accepts no records after the log has rejected a batch.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The size at which a batch takes no further record.
const BATCH_BYTES: usize = 512 << 10;
/// The size of the pending records at which the journal accepts no more. A rewrite of all groups stays below it.
const PENDING_BYTES_MAX: usize = 8 * OFFSET_BYTES_MAX;
/// The log is not compacted by key. Instead, the live records are appended again and the older records are trimmed.
/// This rewrite happens when the obsolete records outnumber the live records by this many, or when the log has grown by
/// `REWRITE_AFTER_BYTES`.
pub(super) const REWRITE_AFTER_RECORDS: u64 = 16 << 10;
const REWRITE_AFTER_BYTES: usize = OFFSET_BYTES_MAX;
/// The pause after a rewrite has failed. Each attempt is costly, and adds garbage to a disk that is nearly full.
pub(super) const REWRITE_BACKOFF: Duration = Duration::from_secs(60);

/// Completes when certain records are durable, or with [`NOT_STORED`]. It is cancelled if the coordinator is dropped.
pub(super) type Receipt = Receiver<Result<(), Code>>;

/// Returns a receipt that is already complete.
pub(super) fn completed(result: Result<(), Code>) -> Receipt {
    let (sender, receipt) = channel();
    _ = sender.send(result);
    receipt
}

struct PendingRecord {
    payload: Vec<u8>,
    /// The group's name, and how to undo the record. A record of a rewrite changes nothing, and has `None`.
    undo: Option<(String, Undo)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LogState {
    Writable,
    /// The last batch was rejected at this time.
    Rejecting(Monotonic),
    /// The batch in flight has exceeded `APPEND_TIMEOUT`.
    Stuck,
}

pub(super) struct Journal {
    /// The durable records that a load would have to replay.
    durable: Range<Offset>,
    pending: VecDeque<PendingRecord>,
    pending_bytes: usize,
    /// The number of pending records that are in flight, and since when.
    in_flight: Option<(usize, Monotonic)>,
    state: LogState,
    /// The senders of the receipts, each with the end of the records that it waits for.
    waiters: VecDeque<(Offset, Sender<Result<(), Code>>)>,
    /// The bytes appended since the last rewrite or load.
    appended_bytes: usize,
    /// The records of the rewrite that is in progress.
    rewrite: Option<Range<Offset>>,
    rewrite_not_before: Monotonic,
}

impl Journal {
    pub(super) fn new(durable: Range<Offset>) -> Journal {
        Journal {
            durable,
            pending: VecDeque::new(),
            pending_bytes: 0,
            in_flight: None,
            state: LogState::Writable,
            waiters: VecDeque::new(),
            appended_bytes: 0,
            rewrite: None,
            rewrite_not_before: Monotonic(0),
        }
    }

    fn end_after(&self, pending_records: usize) -> Offset {
        Offset(self.durable.end.0 + pending_records as u64)
    }

    /// The highest offset at which the log can end, unless somebody else has appended to it.
    pub(super) fn sent_end(&self) -> Offset {
        self.end_after(self.in_flight.map_or(0, |(count, _)| count))
    }

    pub(super) fn durable_end(&self) -> Offset {
        self.durable.end
    }

    /// Whether the last batch was stored in time.
    pub(super) fn is_writable(&self) -> bool {
        self.state == LogState::Writable
    }

    /// Whether records may be pushed.
    pub(super) fn accepts(&self, now: Monotonic) -> bool {
        match self.state {
            _ if self.pending_bytes >= PENDING_BYTES_MAX => false,
            LogState::Writable => true,
            LogState::Rejecting(rejected_at) => now.since(rejected_at) >= RETRY_INTERVAL,
            LogState::Stuck => false,
        }
    }

    pub(super) fn push(&mut self, group: &str, record: &GroupRecord, undo: Option<Undo>) {
        let payload = record.encode(group);
        self.pending_bytes += payload.len();
        self.pending.push_back(PendingRecord { payload, undo: undo.map(|undo| (group.into(), undo)) });
    }

    /// Returns a receipt for all records that are pending now.
    pub(super) fn receipt(&mut self) -> Receipt {
        if self.pending.is_empty() {
            return completed(Ok(()));
        } else if self.state == LogState::Stuck {
            return completed(Err(NOT_STORED));
        }
        let (sender, receipt) = channel();
        self.waiters.push_back((self.end_after(self.pending.len()), sender));
        receipt
    }

    /// Returns how to undo the pending records of a group, newest first.
    pub(super) fn undos<'a>(&'a self, group: &'a str) -> impl Iterator<Item = &'a Undo> {
        let undos = self.pending.iter().rev().filter_map(|record| record.undo.as_ref());
        undos.filter(move |(name, _)| name == group).map(|(_, undo)| undo)
    }

    pub(super) fn has_batch(&self) -> bool {
        self.in_flight.is_none() && !self.pending.is_empty()
    }

    /// Returns the next batch, and the offset at which it must be appended. The caller reports its outcome.
    pub(super) fn take_batch(&mut self, now: Monotonic) -> Option<(Offset, Batch)> {
        if !self.has_batch() {
            return None;
        }
        let mut bytes = 0;
        let fits = |record: &&PendingRecord| {
            bytes += record.payload.len();
            bytes <= BATCH_BYTES
        };
        let count = self.pending.iter().take_while(fits).count().max(1);
        self.in_flight = Some((count, now));
        Some((self.durable.end, self.pending.iter().take(count).map(|record| &record.payload).collect()))
    }

    /// Records that the batch in flight is durable. If that completes a rewrite, returns the offset before which the
    /// log can be trimmed.
    pub(super) fn on_appended(&mut self) -> Option<Offset> {
        let (count, _) = self.in_flight.take()?;
        let bytes: usize = self.pending.drain(..count).map(|record| record.payload.len()).sum();
        (self.pending_bytes, self.appended_bytes) = (self.pending_bytes - bytes, self.appended_bytes + bytes);
        (self.durable.end, self.state) = (self.end_after(count), LogState::Writable);
        while let Some((_, waiter)) = self.waiters.pop_front_if(|(end, _)| *end <= self.durable.end) {
            _ = waiter.send(Ok(()));
        }
        let rewrite = self.rewrite.take_if(|rewrite| rewrite.end <= self.durable.end)?;
        (self.durable.start, self.appended_bytes) = (rewrite.start, 0);
        Some(rewrite.start)
    }

    /// Records that the batch in flight was certainly not stored. Returns the changes to undo, newest first.
    pub(super) fn on_rejected(&mut self, now: Monotonic) -> Vec<(String, Undo)> {
        (self.in_flight, self.state) = (None, LogState::Rejecting(now));
        self.abandon_after(0, now)
    }

    /// Stops waiting for a batch that has taken too long. Returns the changes to undo, newest first.
    pub(super) fn check_timeout(&mut self, now: Monotonic) -> Vec<(String, Undo)> {
        match self.in_flight {
            Some((count, sent_at)) if now.since(sent_at) >= APPEND_TIMEOUT => {
                self.state = LogState::Stuck;
                self.abandon_after(count, now)
            }
            _ => Vec::new(),
        }
    }

    /// Fails all receipts, and drops the pending records except for the first `kept_count`.
    fn abandon_after(&mut self, kept_count: usize, now: Monotonic) -> Vec<(String, Undo)> {
        self.waiters.drain(..).for_each(|(_, waiter)| _ = waiter.send(Err(NOT_STORED)));
        let kept_end = self.end_after(kept_count);
        if self.rewrite.take_if(|rewrite| rewrite.end > kept_end).is_some() {
            self.rewrite_not_before = now.after(REWRITE_BACKOFF);
        }
        let abandoned = self.pending.split_off(kept_count);
        self.pending_bytes -= abandoned.iter().map(|record| record.payload.len()).sum::<usize>();
        abandoned.into_iter().rev().filter_map(|record| record.undo).collect()
    }

    /// Whether the log is mostly garbage, given the number of records that are needed to rebuild all groups.
    pub(super) fn is_rewrite_due(&self, now: Monotonic, live_records: u64) -> bool {
        let has_garbage = self.durable.end.0 - self.durable.start.0
            >= 2 * live_records + REWRITE_AFTER_RECORDS
            || self.appended_bytes >= REWRITE_AFTER_BYTES;
        has_garbage && self.rewrite.is_none() && now >= self.rewrite_not_before && self.accepts(now)
    }

    /// Queues all live records, so that the records before them can be trimmed once they are durable.
    pub(super) fn rewrite<'a>(&mut self, records: impl Iterator<Item = (&'a str, GroupRecord)>) {
        let start = self.end_after(self.pending.len());
        records.for_each(|(group, record)| self.push(group, &record, None));
        if self.pending.is_empty() {
            // The trim follows an append, so a coordinator without groups appends a record that changes nothing. No
            // group has an empty name.
            self.push("", &GroupRecord::Deleted, None);
        }
        self.rewrite = Some(start..self.end_after(self.pending.len()));
    }
}
