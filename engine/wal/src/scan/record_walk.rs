//! A walk over records that lie back to back, as in a sorted file or a summary.
//!
//! A damaged payload costs one record. A damaged header ends the walk: a search for the next header could find the image
//! of a record in a payload.
//!
//! The walk also ends at an intact record that this WAL cannot have written there: one of another owner, or one that does not
//! fit the layout that the checkpoint gives for the file. The records before it must then be discarded too.

use crate::segment::owner::{FOREIGN_FILE, Owner};
use crate::segment::table::SegmentFile;
use std::ops::Range;
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::record::HEADER_BYTES;
use tidelog_types::{Lsn, RecordHeader};

const PAGE: u64 = PAGE_BYTES as u64;

/// The state of a walk.
#[derive(Clone, Debug)]
pub(crate) struct RecordWalk {
    owner: Owner,
    at: Lsn,
    /// The end of the entries, and of the summary that follows them.
    entries_end: Lsn,
    end: Lsn,
    /// The bytes that the next step needs.
    needed: usize,
    /// The first damaged record, and its defect.
    pub(crate) damage: Option<(Lsn, String)>,
    /// Whether the file belongs to another WAL.
    pub(crate) is_foreign: bool,
}

impl RecordWalk {
    /// A walk over some entries.
    pub(crate) const fn of_entries(owner: Owner, Range { start, end }: Range<Lsn>) -> RecordWalk {
        RecordWalk {
            owner,
            at: start,
            entries_end: end,
            end,
            needed: 2 * HEADER_BYTES,
            damage: None,
            is_foreign: false,
        }
    }

    /// A walk over the summary of the segment or sorted file at `base`.
    pub(crate) fn of_summary(owner: Owner, base: Lsn, file: &SegmentFile) -> RecordWalk {
        let start = file.summary_start(base);
        let end = file.summary.iter().flatten().last().map_or(start, |piece| piece.end());
        RecordWalk { end, ..RecordWalk::of_entries(owner, start..start) }
    }

    /// A walk over the entries and the summary of the sorted file at `base`.
    pub(crate) fn of_sorted_file(owner: Owner, base: Lsn, file: &SegmentFile) -> RecordWalk {
        RecordWalk { at: base, ..RecordWalk::of_summary(owner, base, file) }
    }

    /// The pages to read next: about `most` bytes, or one record. Returns `None` at the end.
    pub(crate) fn extent(&self, most: usize) -> Option<(Lsn, usize)> {
        let (from, to) = (self.at.0 / PAGE * PAGE, self.end.min(self.at.plus(most.max(self.needed) as u64)));
        (self.at < self.end).then(|| (Lsn(from), (to.0 - from).next_multiple_of(PAGE) as usize)) // a record more than `most`
    }

    /// Visits the whole records in the bytes of [`Self::extent`]. The file may have ended before them.
    pub(crate) fn take(&mut self, bytes: &[u8], mut visit: impl FnMut(Lsn, &RecordHeader, &[u8])) {
        let start = self.at;
        let mut rest = bytes.get((start.0 % PAGE) as usize..).unwrap_or_default();
        while self.at < self.end {
            let left = usize::try_from(self.end.0 - self.at.0).unwrap_or(usize::MAX);
            if rest.len() < self.needed.min(left) {
                if self.at == start {
                    self.stop("the file is cut short".into());
                }
                return;
            }
            let len = match RecordHeader::decode(rest) {
                Ok(header) if self.fits(&header) => header.record_bytes(),
                Ok(_) => return self.stop_at_foreign_record(),
                Err(error) => return self.stop(error.to_string()),
            };
            let Some((record, after)) = rest.split_at_checked(len) else { return self.needed = len };
            match RecordHeader::decode_record(record) {
                Ok((header, payload)) if self.owner.owns_record(&header, payload) => {
                    visit(self.at, &header, payload)
                }
                Ok(_) => return self.stop_at_foreign_record(),
                Err(error) => _ = self.damage.get_or_insert((self.at, error.to_string())),
            }
            (self.at, self.needed, rest) = (self.at.plus(len as u64), 2 * HEADER_BYTES, after);
        }
    }

    /// Whether the next record lies within the part of the file that holds records of its kind.
    fn fits(&self, header: &RecordHeader) -> bool {
        let end = self.at.plus(header.record_bytes() as u64);
        if header.kind.is_entry() {
            end <= self.entries_end
        } else {
            self.at >= self.entries_end && end <= self.end
        }
    }

    fn stop_at_foreign_record(&mut self) {
        (self.is_foreign, self.damage) = (true, None);
        self.stop(FOREIGN_FILE.into());
    }

    /// Ends the walk at damage.
    pub(crate) fn stop(&mut self, why: String) {
        self.damage.get_or_insert((self.at, why));
        self.at = self.end;
    }
}
