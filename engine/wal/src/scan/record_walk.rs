//! A walk over records that lie back to back, as in a sorted file or a summary.
//!
//! A damaged payload costs one record. A damaged header ends the walk: a search for the next header could find the image
//! of a record in a payload.

use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::record::HEADER_BYTES;
use tidelog_types::{Lsn, RecordHeader};

const PAGE: u64 = PAGE_BYTES as u64;

/// The state of a walk.
#[derive(Clone, Debug)]
pub(crate) struct RecordWalk {
    at: Lsn,
    end: Lsn,
    /// The bytes that the next step needs.
    needed: usize,
    /// The first damaged record, and its defect.
    pub(crate) damage: Option<(Lsn, String)>,
}

impl RecordWalk {
    pub(crate) const fn new(at: Lsn, end: Lsn) -> RecordWalk {
        RecordWalk { at, end, needed: 2 * HEADER_BYTES, damage: None }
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
            let len = match RecordHeader::decode(rest).map(|header| header.record_bytes()) {
                Ok(len) if len <= left => len,
                Ok(_) => return self.stop("a record runs past the end".into()),
                Err(error) => return self.stop(error.to_string()),
            };
            let Some((record, after)) = rest.split_at_checked(len) else { return self.needed = len };
            match RecordHeader::decode_record(record) {
                Ok((header, payload)) => visit(self.at, &header, payload),
                Err(error) => _ = self.damage.get_or_insert((self.at, error.to_string())),
            }
            (self.at, self.needed, rest) = (self.at.plus(len as u64), 2 * HEADER_BYTES, after);
        }
    }

    /// Ends the walk at damage.
    pub(crate) fn stop(&mut self, why: String) {
        self.damage.get_or_insert((self.at, why));
        self.at = self.end;
    }
}
