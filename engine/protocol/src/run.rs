//! A client's *run*: plain appends of one record each, which travel as one request (`docs/design/clients.md`).

use crate::{Batch, Request, Write};
use tidelog_types::{AppendOptions, BatchHead, PartitionId};
use tidelog_types::{checksum, frame_record, framed_bytes};

/// Most appends of a run.
pub const RUN_APPENDS_MAX: usize = 128;
/// Most bytes of a run's payload. A read gets whole entries, and damage takes a whole entry.
pub const RUN_BYTES_MAX: usize = 32 << 10;
/// The largest record that a client puts into a run. Larger ones are sent without a copy.
pub const RUN_RECORD_BYTES_MAX: usize = 4 << 10;

impl Request {
    /// Returns the run with these records. The caller keeps to the limits of a run.
    #[doc(hidden)]
    pub fn run_of<'a>(partition: PartitionId, records: impl Iterator<Item = &'a [u8]> + Clone) -> Request {
        let mut payload = Vec::with_capacity(records.clone().map(|record| framed_bytes(record.len())).sum());
        let mut count = 0;
        for record in records {
            frame_record(&mut payload, record);
            count += 1;
        }
        let batch = Batch::from_parts(BatchHead::framed(count), payload.into());
        Request::append(partition, AppendOptions::new(), batch.into_run())
    }

    /// Returns the records, if this is a run.
    #[doc(hidden)]
    #[inline]
    pub fn as_run(&self) -> Option<&Batch> {
        match self {
            Request::Write(Write::Append { batch, .. }) if batch.is_run() => Some(batch),
            _ => None,
        }
    }

    /// Returns the appends of a run. A damaged run has none: it is refused like any damaged batch.
    #[doc(hidden)]
    pub fn split_run(&self) -> Option<impl Iterator<Item = Request>> {
        let Request::Write(Write::Append { partition, ref batch, payload_crc, by, .. }) = *self else {
            return None;
        };
        let payload = batch.payload();
        let is_intact_run =
            batch.is_run() && checksum(payload) == payload_crc && batch.head().check(payload).is_ok();
        is_intact_run.then(|| {
            batch.records().map(move |record| {
                let (batch, payload_crc) = (payload.slice_ref(record).into(), checksum(record));
                Request::Write(Write::Append {
                    partition,
                    session: None,
                    conditions: None,
                    batch,
                    payload_crc,
                    by,
                })
            })
        })
    }
}
