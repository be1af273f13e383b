//! Walks over records that lie back to back without batches, as in a sorted segment or a summary.
//!
//! A corrupt payload loses one record. A corrupt header ends the walk, because a search for the next header could find
//! bytes inside a payload that merely look like a record.
//!
//! The walk also ends at an intact record that this WAL cannot have written there, because it has another owner or does
//! not fit the layout that the checkpoint records for the file. The records before it must then be discarded too.

use crate::error::FOREIGN_FILE;
use crate::segment::owner::Owner;
use crate::segment::table::SegmentFile;
use std::ops::Range;
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::record::HEADER_BYTES;
use tidelog_types::{Lsn, RecordHeader};

const PAGE: u64 = PAGE_BYTES as u64;

/// The state of a walk. It does no I/O: the caller reads the ranges that it requests.
#[derive(Clone, Debug)]
pub(crate) struct RecordWalk {
    owner: Owner,
    /// The LSN of the next record.
    lsn: Lsn,
    /// The end of the entries, which is where the summary begins if the walk includes one.
    entries_end: Lsn,
    /// The LSN at which the walk ends.
    end: Lsn,
    /// The number of bytes that the next step needs in order to make progress.
    bytes_needed: usize,
    /// The LSN of the first corrupt record, and what is wrong with it.
    pub(crate) corruption: Option<(Lsn, String)>,
    /// Whether the file belongs to another WAL.
    pub(crate) is_foreign: bool,
}

impl RecordWalk {
    /// A walk over the entries in a range of LSNs.
    pub(crate) const fn of_entries(owner: Owner, Range { start, end }: Range<Lsn>) -> RecordWalk {
        RecordWalk {
            owner,
            lsn: start,
            entries_end: end,
            end,
            bytes_needed: 2 * HEADER_BYTES,
            corruption: None,
            is_foreign: false,
        }
    }

    /// A walk over the summary of the segment or sorted segment at `base`.
    pub(crate) fn of_summary(owner: Owner, base: Lsn, file: &SegmentFile) -> RecordWalk {
        let start = file.summary_start(base);
        let end = file.summary.iter().flatten().last().map_or(start, |chunk| chunk.end());
        RecordWalk { end, ..RecordWalk::of_entries(owner, start..start) }
    }

    /// A walk over the entries and the summary of the sorted segment at `base`.
    pub(crate) fn of_sorted_segment(owner: Owner, base: Lsn, file: &SegmentFile) -> RecordWalk {
        RecordWalk { lsn: base, ..RecordWalk::of_summary(owner, base, file) }
    }

    /// The LSN and length of the pages to read next: about `bytes_max` bytes, or one record if that is larger. Returns
    /// `None` at the end of the walk.
    pub(crate) fn next_read(&self, bytes_max: usize) -> Option<(Lsn, usize)> {
        let from = self.lsn.0 / PAGE * PAGE;
        let to = self.end.min(self.lsn.plus(bytes_max.max(self.bytes_needed) as u64));
        (self.lsn < self.end).then(|| (Lsn(from), (to.0 - from).next_multiple_of(PAGE) as usize))
    }

    /// Consumes the bytes that [`Self::next_read`] requested, and visits the intact records in them. `bytes` may be
    /// shorter than requested if the file is truncated.
    pub(crate) fn consume(&mut self, bytes: &[u8], mut visit: impl FnMut(Lsn, &RecordHeader, &[u8])) {
        let start = self.lsn;
        let mut unread_bytes = bytes.get((start.0 % PAGE) as usize..).unwrap_or_default();
        while self.lsn < self.end {
            let bytes_to_end = usize::try_from(self.end.0 - self.lsn.0).unwrap_or(usize::MAX);
            if unread_bytes.len() < self.bytes_needed.min(bytes_to_end) {
                // If not even the first record is complete, reading again would make no progress.
                if self.lsn == start {
                    self.stop("the file is truncated".into());
                }
                return;
            }
            let record_bytes = match RecordHeader::decode(unread_bytes) {
                Ok(header) if self.fits(&header) => header.record_bytes(),
                Ok(_) => return self.stop_at_foreign_record(),
                Err(error) => return self.stop(error.to_string()),
            };
            let Some((record, bytes_after_record)) = unread_bytes.split_at_checked(record_bytes) else {
                return self.bytes_needed = record_bytes;
            };
            match RecordHeader::decode_record(record) {
                Ok((header, payload)) if self.owner.owns_record(&header, payload) => {
                    visit(self.lsn, &header, payload)
                }
                Ok(_) => return self.stop_at_foreign_record(),
                Err(error) => _ = self.corruption.get_or_insert((self.lsn, error.to_string())),
            }
            (self.lsn, self.bytes_needed, unread_bytes) =
                (self.lsn.plus(record_bytes as u64), 2 * HEADER_BYTES, bytes_after_record);
        }
    }

    /// Whether the next record lies within the part of the file that holds records of its kind.
    fn fits(&self, header: &RecordHeader) -> bool {
        let end = self.lsn.plus(header.record_bytes() as u64);
        if header.kind.is_entry() {
            end <= self.entries_end
        } else {
            self.lsn >= self.entries_end && end <= self.end
        }
    }

    fn stop_at_foreign_record(&mut self) {
        (self.is_foreign, self.corruption) = (true, None);
        self.stop(FOREIGN_FILE.into());
    }

    /// Ends the walk because of corruption.
    pub(crate) fn stop(&mut self, reason: String) {
        self.corruption.get_or_insert((self.lsn, reason));
        self.lsn = self.end;
    }
}
