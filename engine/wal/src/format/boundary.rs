//! The record offset and the timestamp at a boundary between two entries, as the WAL's index stores them in summaries
//! and checkpoints.

use super::{FieldReader, FormatError, varint};
use tidelog_types::{Offset, RecordHeader, RecordMs, ReplicatedMs};

/// An upper bound on the entries of a partition before some index: their records are below `offset`, and their
/// timestamps are at most `time`. A search may skip these entries if its target is past the bound.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Boundary {
    /// The next offset after these entries.
    pub offset: Offset,
    /// The timestamp of the last of these entries, or a later time.
    pub time: ReplicatedMs,
}

impl Boundary {
    /// The bound that is used next to corrupt entries. It holds for any log, and lets no search skip anything.
    pub const UNKNOWN: Boundary = Boundary { offset: Offset(u64::MAX), time: ReplicatedMs(u64::MAX) };

    /// The boundary before an entry.
    pub(crate) const fn before(entry: &RecordHeader) -> Boundary {
        Boundary { offset: entry.offset, time: entry.timestamp }
    }

    /// The boundary after an entry.
    pub(crate) fn after(entry: &RecordHeader) -> Boundary {
        let offset = Offset(entry.offset.0.saturating_add(u64::from(entry.batch.count)));
        Boundary { offset, time: entry.timestamp }
    }

    /// The tighter of two bounds on the same entries.
    pub(crate) fn tighter(self, other: Boundary) -> Boundary {
        Boundary { offset: self.offset.min(other.offset), time: self.time.min(other.time) }
    }

    /// Appends this boundary as deltas from `previous`, and then stores it in `previous`.
    pub(crate) fn put(self, out: &mut Vec<u8>, previous: &mut Boundary) {
        varint::put_delta(out, self.offset.0, previous.offset.0);
        varint::put_delta(out, self.time.0, previous.time.0);
        *previous = self;
    }

    /// Appends the record time of the entries that begin at this boundary, as a delta from the boundary's time.
    pub(crate) fn put_record_time(self, out: &mut Vec<u8>, record_time: RecordMs) {
        varint::put_delta(out, record_time.0, self.time.0);
    }
}

impl FieldReader<'_> {
    /// Decodes a boundary from its deltas to `previous`, and also stores it in `previous`.
    pub(crate) fn boundary(&mut self, previous: &mut Boundary) -> Result<Boundary, FormatError> {
        previous.offset.0 = previous.offset.0.wrapping_add_signed(self.signed()?);
        previous.time.0 = previous.time.0.wrapping_add_signed(self.signed()?);
        Ok(*previous)
    }

    /// Decodes the record time of the entries that begin at `boundary`.
    pub(crate) fn record_time(&mut self, boundary: Boundary) -> Result<RecordMs, FormatError> {
        Ok(RecordMs(boundary.time.0.wrapping_add_signed(self.signed()?)))
    }
}
