//! The responses to coalesced requests, each of which carries several appends ([`Coalescer`](crate::coalescer)).
//!
//! A coalesced request is routed, retried and failed as a whole. If the node responds to the appends one by one, each
//! response splits its append off into a separate request. The remainder is never sent again, because the node has
//! received it and the appends are not idempotent.

use super::{Dispatcher, FinishedRequest, PendingRequest, RequestLocation};
use crate::Error;
use bytes::Bytes;
use tidelog_connection::SlabKey;
use tidelog_protocol::{Batch, COALESCED_APPENDS_MAX, NoResult, Reply, Request};
use tidelog_types::{AppendOptions, Offsets, framed_bytes};

/// The appends of a coalesced request to which the node responds one by one.
#[derive(Debug)]
pub(super) struct SplitAppends {
    /// The records in submission order. An append that got its response leaves a `None`.
    records: Vec<Option<Bytes>>,
    /// The number of `records` that are not `None`.
    pending_count: usize,
}

impl SplitAppends {
    fn new(batch: &Batch) -> SplitAppends {
        let records = batch.records().map(|record| Some(batch.payload().slice_ref(record))).collect();
        SplitAppends { records, pending_count: batch.len() }
    }
}

/// The ID of a request on the wire. From the high bits to the low, it consists of the request's slab key, one byte for
/// the number of appends, and one byte for the 1-based position of an append that gets its own response (0 otherwise).
/// So even a response that arrives after its request has finished says how many in-flight slots it frees on its
/// connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct WireRequestId(pub(super) u64);

const _: () = assert!(
    COALESCED_APPENDS_MAX <= u8::MAX as usize,
    "a count and a position each take one byte of a request ID"
);

impl WireRequestId {
    pub(super) fn new(key: SlabKey, request_count: usize) -> WireRequestId {
        WireRequestId(key.0 << 16 | (request_count as u64) << 8)
    }

    pub(super) fn key(self) -> SlabKey {
        SlabKey(self.0 >> 16)
    }

    /// Returns the position of an append within its coalesced request, if the response is only for that append.
    fn append_index(self) -> Option<usize> {
        usize::from(self.0 as u8).checked_sub(1)
    }

    /// Returns the number of caller requests that the response covers.
    pub(super) fn request_count(self) -> usize {
        self.append_index().map_or(usize::from((self.0 >> 8) as u8), |_| 1)
    }
}

/// Returns the number of caller requests that a request represents.
pub(super) fn request_count(request: &Request) -> usize {
    request.as_coalesced().map_or(1, Batch::len)
}

impl FinishedRequest {
    /// Returns the result of a request that is not coalesced.
    pub(crate) fn new(tag: u64, result: Result<Reply, Error>) -> FinishedRequest {
        FinishedRequest { tag, count: 1, result }
    }

    /// Returns a separate result for each of the [`count`](Self::count) requests.
    pub fn split(self) -> impl Iterator<Item = FinishedRequest> {
        let FinishedRequest { tag, count, result } = self;
        std::iter::repeat_n(result, count).zip(0..).map(move |(mut result, index)| {
            if let (Ok(Reply::Appended { offsets, .. }), 2..) = (&mut result, count) {
                *offsets = Offsets::new(offsets.start.plus(index), 1);
            }
            FinishedRequest::new(tag + index, result)
        })
    }
}

impl Dispatcher {
    /// The most appends that a coalesced request should have. It is 1 until a node has reported its limits.
    pub fn coalesced_appends_max(&self) -> usize {
        self.coalesced_appends_max
    }

    /// Returns the key of the request that a response from `connection` belongs to. An append that gets its own
    /// response is split off from its coalesced request here.
    pub(super) fn resolve_request(
        &mut self,
        request_id: WireRequestId,
        connection: SlabKey,
    ) -> Option<SlabKey> {
        let key = request_id.key();
        let pending = self.requests.get_mut(key)?;
        let Some(index) = request_id.append_index() else {
            let is_whole =
                pending.split.is_none() && request_count(&pending.request) == request_id.request_count();
            return is_whole.then_some(key);
        };
        let batch = pending
            .request
            .as_coalesced()
            .filter(|_| pending.location == RequestLocation::Sent(connection))?;
        let split = pending.split.get_or_insert_with(|| Box::new(SplitAppends::new(batch)));
        let record = split.records.get_mut(index)?.take()?;
        split.pending_count -= 1;
        let is_last = split.pending_count == 0;
        self.request_bytes -= framed_bytes(record.len()) - record.len();
        let single_append = PendingRequest {
            tag: pending.tag + index as u64,
            submit_order: pending.submit_order + index as u64,
            request: Request::append_in_process(
                pending.request.partition()?,
                AppendOptions::new(),
                record.into(),
            ),
            split: None,
            earlier_connections: Vec::new(),
            ..*pending
        };
        if is_last {
            // Reuse the key, because `Route::newest_append` may refer to it.
            *pending = single_append;
            return Some(key);
        }
        Some(self.requests.insert(single_append))
    }

    /// Reports the result of a caller's request, which may be coalesced.
    pub(super) fn report(&mut self, pending: PendingRequest, mut result: Result<Reply, Error>) {
        let count = request_count(&pending.request);
        if pending.request.as_coalesced().is_some() {
            result = result.and_then(|reply| match reply {
                Reply::Appended { offsets, position, .. } if offsets.len() == count as u64 => {
                    Ok(Reply::Appended { offsets, position, result: Err(NoResult::NoStateMachine) })
                }
                _ => Err(Error::Unknown { reason: "the node's response does not match the appends".into() }),
            });
        }
        let Some(split) = pending.split else {
            self.in_flight -= count;
            self.request_bytes -= pending.request.written_bytes();
            return self.finished.push(FinishedRequest { tag: pending.tag, count, result });
        };
        let results = FinishedRequest { tag: pending.tag, count, result }.split();
        for (record, finished) in split.records.into_iter().zip(results) {
            if let Some(record) = record {
                self.in_flight -= 1;
                self.request_bytes -= framed_bytes(record.len());
                self.finished.push(finished);
            }
        }
    }
}
