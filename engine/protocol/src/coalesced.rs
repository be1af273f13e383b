//! Coalesced appends: several independent, single-record appends that a client sends as one request, to save the
//! overhead of a request for each (`docs/internals/design/clients.md`). Only non-idempotent appends are coalesced, that
//! is, those without a session and a sequence number.

use crate::{Batch, Request, Write};
use bytes::Bytes;
use tidelog_types::{AppendOptions, BatchHead, PartitionId, checksum};

/// The maximum number of appends in a coalesced request.
pub const COALESCED_APPENDS_MAX: usize = 128;
/// The maximum payload size of a coalesced request. It is small because the request may be stored as one log entry: a
/// read of one record returns the entire entry, and corruption loses the entire entry.
pub const COALESCED_BYTES_MAX: usize = 32 << 10;
/// The largest record that a client coalesces. Coalescing copies the record, so larger records are sent individually.
pub const COALESCED_RECORD_BYTES_MAX: usize = 4 << 10;

impl Request {
    /// Returns a coalesced request of `count` appends. `payload` has their records, each with a length prefix. The
    /// caller must respect the `COALESCED_*` limits.
    #[doc(hidden)]
    pub fn coalesced(partition: PartitionId, count: usize, payload: Bytes) -> Request {
        let batch = Batch::from_parts(BatchHead::framed(u32::try_from(count).unwrap_or(u32::MAX)), payload);
        Request::append(partition, AppendOptions::new(), batch.into_coalesced())
    }

    /// Returns the records if this is a coalesced request.
    #[doc(hidden)]
    #[inline]
    pub fn as_coalesced(&self) -> Option<&Batch> {
        match self {
            Request::Write(Write::Append { batch, .. }) if batch.is_coalesced() => Some(batch),
            _ => None,
        }
    }

    /// Splits a coalesced request into its individual appends. Returns `None` if the request is not coalesced, or is
    /// corrupt. A corrupt request stays unsplit, and is then rejected like any other corrupt batch.
    #[doc(hidden)]
    pub fn split_coalesced(&self) -> Option<impl Iterator<Item = Request>> {
        let Request::Write(Write::Append { partition, ref batch, payload_crc, principal, .. }) = *self else {
            return None;
        };
        let payload = batch.payload();
        let can_split =
            batch.is_coalesced() && checksum(payload) == payload_crc && batch.head().check(payload).is_ok();
        can_split.then(|| {
            batch.records().map(move |record| {
                let batch = payload.slice_ref(record).into();
                let payload_crc = checksum(record);
                Request::Write(Write::Append {
                    partition,
                    session: None,
                    conditions: None,
                    batch,
                    payload_crc,
                    principal,
                })
            })
        })
    }
}
