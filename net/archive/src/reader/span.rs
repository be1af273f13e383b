//! [`Span`]: downloaded frames with consecutive offsets, from which pages are cut.

use crate::Failure;
use crate::chunk::Times;
use bytes::{Buf, Bytes};
use std::collections::VecDeque;
use tidelog_node::internal::engine::{ArchiveRequest, ArchivedPage};
use tidelog_types::{Offset, Offsets, RecordHeader};

#[derive(Clone, Default)]
pub(super) struct Span {
    /// The remaining entries of each frame, with the offset after them.
    pub(super) frames: VecDeque<(Bytes, Offset)>,
    /// The offset after the last frame. Without frames, the records before it are not wanted.
    pub(super) end: Offset,
}

fn first_header(entries: &[u8]) -> Result<RecordHeader, Failure> {
    let header = RecordHeader::decode(entries).ok().filter(|header| header.record_bytes() <= entries.len());
    header
        .ok_or_else(|| "an object in the bucket has valid checksums, but does not consist of entries".into())
}

impl Span {
    /// Removes and returns the first entries that `request` needs at or after `from`.
    pub(super) fn take_page(
        &mut self,
        request: &ArchiveRequest,
        from: Offset,
    ) -> Result<ArchivedPage, Failure> {
        let to = request.offsets.end;
        let start = self.skip_unwanted(request, from)?.min(to);
        let mut page = ArchivedPage { offsets: Offsets::new(start, 0), entries: Vec::new() };
        let mut room = request.bytes_max;
        while page.offsets.end < to
            && let Some((entries, end)) = self.frames.front_mut()
        {
            if *end <= to && entries.len() <= room {
                page.offsets.end = *end;
                room -= entries.len();
                page.entries.extend(self.frames.pop_front().map(|(entries, _)| entries));
                continue;
            }
            // A frame is split only if that is necessary, because its rest may have to be downloaded again.
            let must_split = *end > to || page.entries.is_empty();
            let mut len = 0;
            while must_split && page.offsets.end < to && len < entries.len() {
                let header = first_header(&entries[len..])?;
                if !page.offsets.is_empty() && len + header.record_bytes() > room {
                    break;
                }
                page.offsets.end = header.offsets().end.min(to);
                len += header.record_bytes();
            }
            page.entries.extend((len > 0).then(|| entries.split_to(len)));
            self.frames.pop_front_if(|(entries, _)| entries.is_empty());
            break;
        }
        Ok(page)
    }

    /// Drops the entries before `from`, and those that are older than a requested time. Returns the first wanted
    /// offset.
    fn skip_unwanted(&mut self, request: &ArchiveRequest, from: Offset) -> Result<Offset, Failure> {
        while let Some((entries, _)) = self.frames.front_mut() {
            let header = first_header(entries)?;
            if header.partition != request.partition {
                return Err(format!(
                    "an object in the bucket has entries of the partition with id {}",
                    header.partition
                ));
            } else if header.offsets().end > from && Times::of(&header).may_match(request.from) {
                return Ok(header.offset.max(from));
            }
            entries.advance(header.record_bytes());
            self.frames.pop_front_if(|(entries, _)| entries.is_empty());
        }
        Ok(self.end)
    }
}
