//! Runs: plain appends that wait together for one partition and lane are one request (`docs/design/clients.md`).
//!
//! A run is routed, repeated and given up like its first append. If the node answers its appends one by one, each answer
//! takes its append out of the run, as a request of its own.

use super::{ClientCore, FinishedRequest, PendingRequest, RequestLocation};
use crate::Error;
use crate::route::RouteKey;
use bytes::Bytes;
use core::time::Duration;
use tidelog_connection::SlabKey;
use tidelog_protocol::{RUN_APPENDS_MAX, RUN_BYTES_MAX, RUN_RECORD_BYTES_MAX, Reply, Request, Write};
use tidelog_types::{AppendOptions, BatchHead, Monotonic, Offset, Offsets, PartitionId, framed_bytes};

/// The appends of a request that stands for several.
#[derive(Debug)]
pub(super) struct AppendRun {
    partition: PartitionId,
    /// An append that was answered alone leaves a gap.
    appends: Vec<Option<RunAppend>>,
    unanswered: usize,
    payload_bytes: usize,
}

#[derive(Debug)]
pub(super) struct RunAppend {
    pub(super) tag: u64,
    pub(super) order: u64,
    pub(super) record: Bytes,
}

impl AppendRun {
    #[inline]
    pub(super) fn push(&mut self, append: RunAppend) {
        self.payload_bytes += framed_bytes(append.record.len());
        self.unanswered += 1;
        self.appends.push(Some(append));
    }

    /// Returns the request that carries the run.
    pub(super) fn request(&self) -> Request {
        Request::run_of(self.partition, self.appends.iter().flatten().map(|append| &append.record[..]))
    }
}

/// The number of a request on the wire. It tells how many places a late answer frees on its connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct RequestNumber(pub(super) u64);

const _: () =
    assert!(RUN_APPENDS_MAX <= u8::MAX as usize, "a count and a place each take a byte of a number");

impl RequestNumber {
    pub(super) fn new(key: SlabKey, requests: usize) -> RequestNumber {
        RequestNumber(key.0 << 16 | (requests as u64) << 8)
    }

    fn key(self) -> SlabKey {
        SlabKey(self.0 >> 16)
    }

    /// The place of an append in its run, if the answer is only for that append.
    fn place(self) -> Option<usize> {
        usize::from(self.0 as u8).checked_sub(1)
    }

    /// The number of callers' requests that the answer is for.
    pub(super) fn requests(self) -> usize {
        self.place().map_or(usize::from((self.0 >> 8) as u8), |_| 1)
    }
}

impl PendingRequest {
    /// The number of callers' requests that this one stands for.
    pub(super) fn requests(&self) -> usize {
        self.run.as_ref().map_or(1, |run| run.unanswered)
    }
}

/// Returns the record of an append that may be in a run. The checksum of a run must not hide a wrong one.
#[inline]
fn record_for_run(request: &Request) -> Option<&Bytes> {
    let Request::Write(Write::Append { session: None, conditions: None, batch, payload_crc, .. }) = request
    else {
        return None;
    };
    let record = batch.payload();
    let fits = batch.head() == BatchHead::ONE && record.len() <= RUN_RECORD_BYTES_MAX;
    (fits && batch.is_intact(*payload_crc)).then_some(record)
}

impl ClientCore {
    /// Returns the run that `request` can join: that of the newest request of its partition and lane, which is unsent and
    /// has the same route, time-out and deadline.
    #[inline]
    pub(super) fn run_for(
        &mut self,
        request: &Request,
        (partition, lane): (PartitionId, u32),
        terms: (RouteKey, Duration, Monotonic),
    ) -> Option<&mut AppendRun> {
        let newest = self.requests.get_mut(*self.newest.get(&(partition, lane))?)?;
        if (newest.route, newest.timeout, newest.deadline) != terms
            || newest.requests() >= self.run_appends_max
        {
            return None;
        }
        let bytes = framed_bytes(record_for_run(request)?.len());
        if newest.run.is_none() {
            let record = record_for_run(&newest.request)?.clone();
            let run =
                AppendRun { partition, appends: Vec::with_capacity(16), unanswered: 0, payload_bytes: 0 };
            newest.run.insert(Box::new(run)).push(RunAppend { tag: newest.tag, order: newest.order, record });
        }
        newest.run.as_deref_mut().filter(|run| run.payload_bytes + bytes <= RUN_BYTES_MAX)
    }

    /// Returns the request that an answer from `link` is for. An append that is answered alone leaves its run here.
    pub(super) fn request_of(&mut self, number: RequestNumber, link: SlabKey) -> Option<SlabKey> {
        let key = number.key();
        let whole = self.requests.get_mut(key)?;
        let Some(place) = number.place() else {
            return (whole.requests() == number.requests()).then_some(key);
        };
        let run = whole.run.as_mut().filter(|_| whole.place == RequestLocation::Sent(link))?;
        let RunAppend { tag, order, record } = run.appends.get_mut(place)?.take()?;
        run.unanswered -= 1;
        let is_last = run.unanswered == 0;
        let request = Request::append(run.partition, AppendOptions::new(), record.into());
        let alone = PendingRequest { tag, order, request, run: None, earlier: Vec::new(), ..*whole };
        if is_last {
            // The route may know this key as its newest append.
            *whole = alone;
            return Some(key);
        }
        Some(self.requests.insert(alone))
    }

    /// Gives each append of a run its share of the result.
    pub(super) fn finish_run(&mut self, run: AppendRun, result: Result<Reply, Error>) {
        let entry = result.and_then(|reply| match reply {
            Reply::Appended { offsets, position, .. } if offsets.len() == run.unanswered as u64 => {
                Ok((offsets.start, position))
            }
            _ => Err(Error::Unknown { why: "the node's answer does not fit the appends".into() }),
        });
        for (append, place) in run.appends.into_iter().flatten().zip(0..) {
            self.request_bytes -= append.record.len();
            let result = entry.as_ref().map_err(Error::clone).map(|&(first, position)| Reply::Appended {
                offsets: Offsets::new(Offset(first.0 + place), 1),
                position,
                result: Err(tidelog_protocol::NoResult::NoStateMachine),
            });
            self.done.push(FinishedRequest { tag: append.tag, result });
        }
    }
}
