//! Packing: consecutive plain appends of one small record each become one entry.
//!
//! The protocol, the WAL and the followers then work once for all of them. A caller sees its own offset, and shares the
//! entry's position. An append joins only if it would have been admitted alone, so packing changes no refusal.

use crate::mailbox::origin::QueuedRequest;
use crate::request::{Batch, Request, Write};
use tidelog_protocol::{RUN_BYTES_MAX, RUN_RECORD_BYTES_MAX};
use tidelog_types::{BatchHead, framed_bytes};

const _: () = assert!(RUN_BYTES_MAX <= tidelog_types::limits::RECORDS_MAX as usize, "a record takes a byte");

/// The limits of a packed entry.
#[derive(Clone, Copy, Debug)]
pub(super) struct PackLimits {
    pub(super) appends: usize,
    pub(super) payload_bytes: usize,
    /// The log's limit for one record.
    pub(super) record_bytes: usize,
}

/// The appends at the front of a line that share an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Pack {
    pub(super) appends: usize,
    pub(super) payload_bytes: usize,
}

impl Pack {
    /// Returns the pack that begins `line`, unless the first append stays alone. That append must be verified.
    #[inline]
    pub(super) fn find(line: &[QueuedRequest], limits: impl FnOnce() -> PackLimits) -> Option<Pack> {
        let [first, second, ..] = line else { return None };
        plain(first).filter(|_| first.partition == second.partition)?;
        let limits = limits();
        let mut pack = Pack { appends: 0, payload_bytes: 0 };
        for write in line.iter().take(limits.appends).take_while(|write| write.partition == first.partition) {
            let Some((batch, crc)) = plain(write) else { break };
            let payload_bytes = pack.payload_bytes + framed_bytes(batch.payload().len());
            if batch.payload().len() > limits.record_bytes.min(RUN_RECORD_BYTES_MAX)
                || payload_bytes > limits.payload_bytes.min(RUN_BYTES_MAX)
                || pack.appends > 0 && !batch.is_intact(crc)
            {
                break;
            }
            pack = Pack { appends: pack.appends + 1, payload_bytes };
        }
        (pack.appends > 1).then_some(pack)
    }

    pub(super) fn head(self) -> BatchHead {
        BatchHead::framed(self.appends as u32) // at most `RUN_BYTES_MAX`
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
fn plain(write: &QueuedRequest) -> Option<(&Batch, u32)> {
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
    use crate::mailbox::origin::Origin;
    use tidelog_types::{AppendOptions, Offset, PartitionId, Sequence, SessionId, SessionRef};

    const WIDE: PackLimits =
        PackLimits { appends: usize::MAX, payload_bytes: usize::MAX, record_bytes: 1000 };

    fn append(partition: u64, options: AppendOptions, batch: Batch) -> QueuedRequest {
        let id = PartitionId(partition);
        QueuedRequest::new(Origin::Node, id, Request::append(id, options, batch))
    }

    fn record(bytes: usize) -> QueuedRequest {
        append(0, AppendOptions::new(), vec![7; bytes].into())
    }

    #[test]
    fn a_pack_ends_before_an_append_that_needs_its_own_entry_or_its_own_refusal() {
        let (plain, mut damaged) = (AppendOptions::new(), record(1));
        if let Request::Write(Write::Append { payload_crc, .. }) = &mut damaged.request {
            *payload_crc ^= 1;
        }
        for other in [
            damaged,
            record(1001),
            append(1, plain, "a".into()),
            append(0, plain, Batch::from_iter(["a", "b"])),
            append(0, plain.expect(Offset(2)), "a".into()),
            append(0, plain.session(SessionRef { session: SessionId(1), sequence: Sequence(1) }), "a".into()),
        ] {
            let line = [record(0), record(1000), other, record(1)];
            assert_eq!(Pack::find(&line, || WIDE), Some(Pack { appends: 2, payload_bytes: 1003 }));
            assert_eq!(Pack::find(&line[1..], || WIDE), None);
        }
    }

    #[test]
    fn a_pack_keeps_its_limits() {
        let line = [998; 40].map(record);
        let limits = [WIDE, PackLimits { appends: 5, ..WIDE }, PackLimits { payload_bytes: 3999, ..WIDE }];
        assert_eq!(limits.map(|limits| Pack::find(&line, || limits).unwrap().appends), [32, 5, 3]);
    }
}
