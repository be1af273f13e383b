//! Packing: merges consecutive non-idempotent appends of one small record each into a single entry.
//!
//! The protocol, the WAL and the followers then do their work once for all of them. Each caller gets its own offset,
//! but shares the entry's position. An append is packed only if it would have been admitted on its own, so packing
//! never changes which appends are rejected.

use crate::mailbox::reply_to::QueuedRequest;
use crate::request::{Batch, Request, Write};
use tidelog_protocol::{COALESCED_BYTES_MAX, COALESCED_RECORD_BYTES_MAX};
use tidelog_types::{BatchHead, framed_bytes};

const _: () = assert!(
    COALESCED_BYTES_MAX <= tidelog_types::limits::RECORDS_MAX as usize,
    "each record takes at least one byte"
);

/// The limits of a packed entry.
#[derive(Clone, Copy, Debug)]
pub(super) struct PackLimits {
    /// The maximum number of appends in the entry.
    pub(super) appends: usize,
    /// The maximum size of the entry's payload, including the length prefix of each record.
    pub(super) payload_bytes: usize,
    /// The log's limit for one record.
    pub(super) record_bytes: usize,
}

/// The appends at the front of a queue that share an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Pack {
    pub(super) appends: usize,
    pub(super) payload_bytes: usize,
}

impl Pack {
    /// Returns the pack at the front of `queue`, or `None` if the first append needs its own entry. The caller must
    /// have verified that append.
    #[inline]
    pub(super) fn find(queue: &[QueuedRequest], limits: impl FnOnce() -> PackLimits) -> Option<Pack> {
        let [first, second, ..] = queue else { return None };
        packable(first).filter(|_| first.partition == second.partition)?;
        let limits = limits();
        let mut pack = Pack { appends: 0, payload_bytes: 0 };
        for write in queue.iter().take(limits.appends).take_while(|write| write.partition == first.partition)
        {
            let Some((batch, crc)) = packable(write) else { break };
            let payload_bytes = pack.payload_bytes + framed_bytes(batch.payload().len());
            if batch.payload().len() > limits.record_bytes.min(COALESCED_RECORD_BYTES_MAX)
                || payload_bytes > limits.payload_bytes.min(COALESCED_BYTES_MAX)
                || pack.appends > 0 && !batch.is_intact(crc)
            {
                break;
            }
            pack = Pack { appends: pack.appends + 1, payload_bytes };
        }
        (pack.appends > 1).then_some(pack)
    }

    /// The format and the record count of the packed entry.
    pub(super) fn head(self) -> BatchHead {
        BatchHead::framed(self.appends as u32) // cannot overflow: the count is at most `COALESCED_BYTES_MAX`
    }
}

/// The records of the appends of a pack.
pub(super) fn packed_records(appends: &[QueuedRequest]) -> impl Iterator<Item = &[u8]> + Clone {
    appends.iter().map(|write| match &write.request {
        Request::Write(Write::Append { batch, .. }) => &batch.payload()[..],
        _ => panic!("only appends are packed"),
    })
}

/// Returns the batch and the checksum of an append of one record, without a session or a condition.
#[inline]
fn packable(write: &QueuedRequest) -> Option<(&Batch, u32)> {
    match &write.request {
        Request::Write(Write::Append { session: None, conditions: None, batch, payload_crc, .. }) => {
            (batch.head() == BatchHead::ONE).then_some((batch, *payload_crc))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mailbox::reply_to::ReplyTo;
    use tidelog_types::{AppendOptions, Offset, PartitionId, Sequence, SessionId, SessionRef};

    const LOOSE_LIMITS: PackLimits =
        PackLimits { appends: usize::MAX, payload_bytes: usize::MAX, record_bytes: 1000 };

    fn append(partition: u64, options: AppendOptions, batch: Batch) -> QueuedRequest {
        let id = PartitionId(partition);
        QueuedRequest::new(ReplyTo::Node, id, Request::append(id, options, batch))
    }

    fn record(bytes: usize) -> QueuedRequest {
        append(0, AppendOptions::new(), vec![7; bytes].into())
    }

    #[test]
    fn pack_ends_before_unpackable_or_invalid_append() {
        let options = AppendOptions::new();
        let mut corrupt = record(1);
        if let Request::Write(Write::Append { payload_crc, .. }) = &mut corrupt.request {
            *payload_crc ^= 1;
        }
        for unpackable in [
            corrupt,
            record(1001),
            append(1, options, "a".into()),
            append(0, options, Batch::from_iter(["a", "b"])),
            append(0, options.expect(Offset(2)), "a".into()),
            append(
                0,
                options.session(SessionRef { session: SessionId(1), sequence: Sequence(1) }),
                "a".into(),
            ),
        ] {
            // The first two records take 1000 bytes, and their length prefixes take 1 and 2 bytes.
            let queue = [record(0), record(1000), unpackable, record(1)];
            assert_eq!(Pack::find(&queue, || LOOSE_LIMITS), Some(Pack { appends: 2, payload_bytes: 1003 }));
            assert_eq!(Pack::find(&queue[1..], || LOOSE_LIMITS), None);
        }
    }

    #[test]
    fn pack_respects_its_limits() {
        // Each record takes 1000 bytes with its length prefix, so 32 of them fit into `COALESCED_BYTES_MAX`.
        let queue = [998; 40].map(record);
        let limits = [
            LOOSE_LIMITS,
            PackLimits { appends: 5, ..LOOSE_LIMITS },
            PackLimits { payload_bytes: 3999, ..LOOSE_LIMITS },
        ];
        assert_eq!(limits.map(|limits| Pack::find(&queue, || limits).unwrap().appends), [32, 5, 3]);
    }
}
