//! The responses to coalesced requests, each of which carries several appends ([`Coalescer`](crate::coalescer)).
//!
//! A coalesced request is routed, retried and failed as a whole. If the node responds to the appends one by one, each
//! response splits its append off into a separate request. The remainder is never sent again, because the node has
//! received it and the appends are not idempotent.

use bytes::Bytes;
use tidelog_connection::SlabKey;
use tidelog_protocol::{Batch, COALESCED_APPENDS_MAX, Request};

/// The appends of a coalesced request to which the node responds one by one.
#[derive(Debug)]
pub(super) struct SplitAppends {
    /// The records in submission order. An append that got its response leaves a `None`.
    records: Vec<Option<Bytes>>,
    /// The number of `records` that are not `None`.
    pending_count: usize,
}

impl SplitAppends {
    pub(super) fn new(batch: &Batch) -> SplitAppends {
        let records = batch.records().map(|record| Some(batch.payload().slice_ref(record))).collect();
        SplitAppends { records, pending_count: batch.len() }
    }

    /// Removes the record at `index`. Returns `None` if that append does not exist or already has its response.
    pub(super) fn take(&mut self, index: usize) -> Option<Bytes> {
        let record = self.records.get_mut(index)?.take()?;
        self.pending_count -= 1;
        Some(record)
    }

    /// Whether every append has got its response.
    pub(super) fn is_empty(&self) -> bool {
        self.pending_count == 0
    }

    /// Returns the records in submission order, with `None` for each append that has got its response.
    pub(super) fn into_records(self) -> impl Iterator<Item = Option<Bytes>> {
        self.records.into_iter()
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
    pub(super) fn append_index(self) -> Option<usize> {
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
