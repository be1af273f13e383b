//! Append coalescing: non-idempotent appends that are waiting together for the same partition and lane (one of the
//! connections to a node) are sent as one request (`docs/internals/design/clients.md`).
//!
//! A coalesced request is routed, retried and failed like its first append. If the node responds to the appends one by
//! one, each response splits its append off into a separate request.

use super::{ClientCore, FinishedRequest, PendingRequest, RequestLocation};
use crate::Error;
use crate::route::RouteKey;
use bytes::Bytes;
use core::time::Duration;
use tidelog_connection::SlabKey;
use tidelog_protocol::{
    COALESCED_APPENDS_MAX, COALESCED_BYTES_MAX, COALESCED_RECORD_BYTES_MAX, Reply, Request, Write,
};
use tidelog_types::{AppendOptions, BatchHead, Monotonic, Offset, Offsets, PartitionId, framed_bytes};

/// The appends of a coalesced request.
#[derive(Debug)]
pub(super) struct CoalescedAppends {
    partition: PartitionId,
    /// The appends in submission order. An append that got its own response leaves a `None`.
    appends: Vec<Option<CoalescedAppend>>,
    /// The number of `appends` that are not `None`.
    pending_count: usize,
    payload_bytes: usize,
}

/// One caller's append within a coalesced request.
#[derive(Debug)]
pub(super) struct CoalescedAppend {
    /// The tag under which the caller gets the result.
    pub(super) tag: u64,
    pub(super) submit_order: u64,
    pub(super) record: Bytes,
}

impl CoalescedAppends {
    #[inline]
    pub(super) fn push(&mut self, append: CoalescedAppend) {
        self.payload_bytes += framed_bytes(append.record.len());
        self.pending_count += 1;
        self.appends.push(Some(append));
    }

    /// Builds the single request that carries all pending appends.
    pub(super) fn to_request(&self) -> Request {
        Request::coalesce(self.partition, self.appends.iter().flatten().map(|append| &append.record[..]))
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

impl PendingRequest {
    /// Returns the number of caller requests that this request represents.
    pub(super) fn request_count(&self) -> usize {
        self.coalesced.as_ref().map_or(1, |coalesced| coalesced.pending_count)
    }
}

/// Returns the record of an append if it can be coalesced. An append with a wrong checksum cannot, because the checksum
/// of the coalesced request would hide the mismatch.
#[inline]
fn coalescible_record(request: &Request) -> Option<&Bytes> {
    let Request::Write(Write::Append { session: None, conditions: None, batch, payload_crc, .. }) = request
    else {
        return None;
    };
    let record = batch.payload();
    let fits = batch.head() == BatchHead::ONE && record.len() <= COALESCED_RECORD_BYTES_MAX;
    (fits && batch.is_intact(*payload_crc)).then_some(record)
}

impl ClientCore {
    /// Returns the coalesced appends that `request` can join. It can only join the newest request of its partition and
    /// lane, which must be unsent and have the same `delivery`: route (destination), timeout and deadline.
    #[inline]
    pub(super) fn coalesce_target(
        &mut self,
        request: &Request,
        (partition, lane): (PartitionId, u32),
        delivery: (RouteKey, Duration, Monotonic),
    ) -> Option<&mut CoalescedAppends> {
        let newest_request = self.requests.get_mut(*self.newest_requests.get(&(partition, lane))?)?;
        if (newest_request.route, newest_request.timeout, newest_request.deadline) != delivery
            || newest_request.request_count() >= self.coalesced_appends_max
        {
            return None;
        }
        let added_bytes = framed_bytes(coalescible_record(request)?.len());
        if newest_request.coalesced.is_none() {
            let record = coalescible_record(&newest_request.request)?.clone();
            let coalesced = CoalescedAppends {
                partition,
                appends: Vec::with_capacity(16),
                pending_count: 0,
                payload_bytes: 0,
            };
            newest_request.coalesced.insert(Box::new(coalesced)).push(CoalescedAppend {
                tag: newest_request.tag,
                submit_order: newest_request.submit_order,
                record,
            });
        }
        newest_request
            .coalesced
            .as_deref_mut()
            .filter(|coalesced| coalesced.payload_bytes + added_bytes <= COALESCED_BYTES_MAX)
    }

    /// Returns the key of the request that a response from `link` belongs to. An append that gets its own response is
    /// split off from its coalesced request here.
    pub(super) fn resolve_request(&mut self, request_id: WireRequestId, link: SlabKey) -> Option<SlabKey> {
        let key = request_id.key();
        let pending = self.requests.get_mut(key)?;
        let Some(index) = request_id.append_index() else {
            return (pending.request_count() == request_id.request_count()).then_some(key);
        };
        let coalesced =
            pending.coalesced.as_mut().filter(|_| pending.location == RequestLocation::Sent(link))?;
        let CoalescedAppend { tag, submit_order, record } = coalesced.appends.get_mut(index)?.take()?;
        coalesced.pending_count -= 1;
        let is_last = coalesced.pending_count == 0;
        let request = Request::append(coalesced.partition, AppendOptions::new(), record.into());
        let single_append = PendingRequest {
            tag,
            submit_order,
            request,
            coalesced: None,
            earlier_links: Vec::new(),
            ..*pending
        };
        if is_last {
            // Reuse the key, because `Route::newest_append` may refer to it.
            *pending = single_append;
            return Some(key);
        }
        Some(self.requests.insert(single_append))
    }

    /// Gives each append of a coalesced request its share of the result.
    pub(super) fn finish_coalesced(&mut self, coalesced: CoalescedAppends, result: Result<Reply, Error>) {
        let appended_at = result.and_then(|reply| match reply {
            Reply::Appended { offsets, position, .. } if offsets.len() == coalesced.pending_count as u64 => {
                Ok((offsets.start, position))
            }
            _ => Err(Error::Unknown { reason: "the node's response does not match the appends".into() }),
        });
        for (append, index) in coalesced.appends.into_iter().flatten().zip(0..) {
            self.request_bytes -= append.record.len();
            let result =
                appended_at.as_ref().map_err(Error::clone).map(|&(first_offset, position)| Reply::Appended {
                    offsets: Offsets::new(Offset(first_offset.0 + index), 1),
                    position,
                    result: Err(tidelog_protocol::NoResult::NoStateMachine),
                });
            self.finished.push(FinishedRequest { tag: append.tag, result });
        }
    }
}
