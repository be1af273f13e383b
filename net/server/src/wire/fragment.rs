//! *Fragment* frames, in which a large *Append* or *Fetched* frame travels over a slow link, so that other frames can be
//! sent between its parts.
//!
//! A channel carries the fragments of one frame at a time, in order. Each fragment has a part of the payload, and the
//! last one also has the metadata.

use bytes::Bytes;
use tidelog_io::{AlignedBuf, BufferPool};
use tidelog_protocol::frame::{FrameHeader, FrameKind, WireError};
use tidelog_types::limits::APPEND_BYTES_MAX;

/// The position of a fragment in its frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FragmentHeader {
    /// The kind of the frame: *Append* or *Fetched*.
    pub kind: FrameKind,
    /// The number of frames that were fragmented on the channel before this one.
    pub frame_number: u64,
    /// The position of the fragment's bytes in the frame's payload.
    pub offset: usize,
    /// The size of the frame's whole payload.
    pub total_bytes: usize,
}

impl FragmentHeader {
    /// Returns the header fields. The first two are the sender's WAL epoch and its last durable batch.
    pub fn fields(&self, [epoch, batch]: [u64; 2]) -> [u64; 5] {
        let kind_and_size = (self.kind as u64) << 32 | self.total_bytes as u64;
        [epoch, batch, self.frame_number, self.offset as u64, kind_and_size]
    }

    /// Decodes the header of a *Fragment* frame.
    ///
    /// # Errors
    /// If the fragment is empty or outside its frame, or if no such frame may be fragmented.
    pub fn decode(header: &FrameHeader) -> Result<FragmentHeader, WireError> {
        let [_, _, frame_number, offset, kind_and_size] = header.fields;
        let kind = u8::try_from(kind_and_size >> 32).ok().and_then(FrameKind::from_code);
        let Some(kind @ (FrameKind::Append | FrameKind::Fetched)) = kind else {
            return Err(WireError::Field("kind of a fragmented frame"));
        };
        let [offset, total_bytes, len] =
            [offset, kind_and_size & u64::from(u32::MAX), header.payload_len.into()]
                .map(|value| usize::try_from(value).unwrap_or(usize::MAX));
        let end = offset.saturating_add(len);
        if len == 0 || end > total_bytes || total_bytes > APPEND_BYTES_MAX {
            return Err(WireError::Field("position of a fragment"));
        }
        if (end == total_bytes) != (header.meta_len > 0) {
            return Err(WireError::Field("metadata of a fragment"));
        }
        Ok(FragmentHeader { kind, frame_number, offset, total_bytes })
    }
}

/// Joins the fragments that arrive on one channel. It holds at most one frame.
#[derive(Debug, Default)]
pub struct Reassembly {
    /// The header that the next fragment must have, and the payload so far.
    partial: Option<(FragmentHeader, AlignedBuf)>,
}

impl Reassembly {
    /// Adds a fragment. If it completes its frame, returns the kind of the frame and its payload, which is page-aligned
    /// like that of any large frame.
    ///
    /// A fragment that does not continue the current frame is ignored, so a frame with a missing fragment is lost, as
    /// any message between replicas may be.
    ///
    /// # Errors
    /// If the header is invalid, or does not describe `payload`.
    pub fn push(
        &mut self,
        pool: &BufferPool,
        header: &FrameHeader,
        payload: &[u8],
    ) -> Result<Option<(FrameKind, Bytes)>, WireError> {
        let fragment = FragmentHeader::decode(header)?;
        if u32::try_from(payload.len()) != Ok(header.payload_len) {
            return Err(WireError::Truncated);
        }
        if fragment.offset == 0 {
            let mut buffer = pool.take(fragment.total_bytes);
            buffer.truncate(fragment.total_bytes);
            self.partial = Some((fragment, buffer));
        }
        let Some((expected, buffer)) = self.partial.as_mut().filter(|(expected, _)| *expected == fragment)
        else {
            return Ok(None);
        };
        expected.offset += payload.len();
        let target = buffer.get_mut(fragment.offset..expected.offset).ok_or(WireError::Truncated)?;
        target.copy_from_slice(payload);
        let complete = self.partial.take_if(|(expected, _)| expected.offset == expected.total_bytes);
        Ok(complete.map(|(_, buffer)| (fragment.kind, buffer.freeze())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the header of a fragment with two bytes of a payload of six.
    fn header(frame_number: u64, offset: usize) -> FrameHeader {
        let fields =
            FragmentHeader { kind: FrameKind::Append, frame_number, offset, total_bytes: 6 }.fields([0; 2]);
        let meta_len = if offset == 4 { 64 } else { 0 };
        FrameHeader { meta_len, payload_len: 2, ..FrameHeader::new(FrameKind::Fragment, fields) }
    }

    /// Returns the payloads that these fragments complete. Each byte is ten times its frame's number plus its offset.
    fn reassemble(fragments: &[(u8, u8)]) -> Vec<Vec<u8>> {
        let mut reassembly = Reassembly::default();
        let pool = BufferPool::new(0);
        let push = |&(frame, offset): &(u8, u8)| {
            let payload = [10 * frame + offset, 10 * frame + offset + 1];
            reassembly.push(&pool, &header(frame.into(), offset.into()), &payload).unwrap()
        };
        fragments.iter().filter_map(push).map(|(_, payload)| payload.to_vec()).collect()
    }

    #[test]
    fn frame_is_delivered_only_with_all_of_its_own_fragments() {
        assert_eq!(reassemble(&[(0, 0), (0, 2), (0, 2), (0, 4), (0, 4)]), [[0, 1, 2, 3, 4, 5]]);
        assert_eq!(reassemble(&[(0, 0), (0, 4), (1, 0), (1, 2), (1, 4)]), [[10, 11, 12, 13, 14, 15]]);
        assert!(reassemble(&[(0, 0), (1, 2), (1, 4)]).is_empty(), "the fragments are of two frames");
    }

    #[test]
    fn invalid_fragment_headers_are_rejected() {
        let forgeries: [fn(&mut FrameHeader); 6] = [
            |header| header.payload_len = 0,
            |header| header.payload_len = 7,
            |header| header.meta_len = 64,
            |header| header.fields[3] = u64::MAX,
            |header| header.fields[4] += APPEND_BYTES_MAX as u64,
            |header| header.fields[4] = (FrameKind::Messages as u64) << 32 | 6,
        ];
        for forge in forgeries {
            let mut header = header(0, 0);
            forge(&mut header);
            assert!(FragmentHeader::decode(&header).is_err(), "{header:?}");
        }
    }
}
