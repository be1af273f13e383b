//! Batches many frames into one vectored send. Headers and small payloads are copied into one buffer, while large
//! payloads are sent without copying.
//!
//! A frame consists of a 64-byte header with five numeric `fields`, optional metadata (`meta`), and an optional
//! payload. The metadata and the payload are each padded to a multiple of 64 bytes.

use bytes::{Bytes, BytesMut};
use tidelog_io::BufferList;
use tidelog_protocol::frame::{FrameKind, padded, put_frame, put_frame_head};
use tidelog_types::limits::LARGE_PAYLOAD_BYTES;

/// Payload chunks up to this size are copied after their header, which is cheaper than sending them as a separate
/// buffer.
const COPY_BYTES_MAX: usize = 4096;

/// The frames for the next send on a connection. Headers and small frames share one buffer, which is reused when its
/// send has completed. Large payloads are not copied.
#[derive(Debug, Default)]
pub struct SendBuffer {
    /// The headers, metadata and small payloads of all frames.
    copied: BytesMut,
    /// The payload chunks that are not copied, each with the offset in `copied` at which it is inserted.
    chunks: Vec<(usize, Bytes)>,
    /// The number of distinct offsets at which these chunks split `copied`.
    splits: usize,
    /// The total size of `chunks`.
    chunk_bytes: usize,
}

impl SendBuffer {
    /// Creates an empty send buffer.
    pub fn new() -> SendBuffer {
        SendBuffer::default()
    }

    /// Whether there is nothing to send.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.bytes() == 0
    }

    /// Returns the number of bytes added so far.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.chunk_bytes + self.copied.len()
    }

    /// Returns an upper bound on the number of buffers that the send needs so far.
    #[inline]
    pub fn buffer_count(&self) -> usize {
        self.chunks.len() + self.splits + 1
    }

    /// Adds frames that are already encoded.
    pub fn push_encoded(&mut self, frames: &[u8]) {
        self.copied.extend_from_slice(frames);
    }

    /// Adds a frame without payload.
    #[inline]
    pub fn frame(&mut self, kind: FrameKind, fields: [u64; 5], meta: &[u8]) {
        put_frame(&mut self.copied, kind, fields, meta);
    }

    /// Adds a frame whose payload consists of several chunks. Small chunks are copied, unless the payload as a whole is
    /// large.
    #[inline]
    pub fn frame_with(
        &mut self,
        kind: FrameKind,
        fields: [u64; 5],
        meta: &[u8],
        payload: impl AsRef<[Bytes]>,
    ) {
        let len = payload.as_ref().iter().map(Bytes::len).sum();
        put_frame_head(&mut self.copied, kind, fields, meta, len);
        let copied_max = if len < LARGE_PAYLOAD_BYTES { COPY_BYTES_MAX } else { 0 };
        for chunk in payload.as_ref() {
            if chunk.len() <= copied_max {
                self.copied.extend_from_slice(chunk);
            } else {
                self.insert_uncopied(chunk);
            }
        }
        if padded(len) > len {
            self.copied.resize(self.copied.len() + padded(len) - len, 0);
        }
    }

    /// Adds a frame whose payload is copied if it is small.
    pub fn frame_copying(&mut self, kind: FrameKind, fields: [u64; 5], meta: &[u8], payload: &Bytes) {
        self.frame_with(kind, fields, meta, std::slice::from_ref(payload));
    }

    fn insert_uncopied(&mut self, chunk: &Bytes) {
        let offset = self.copied.len();
        self.splits += usize::from(self.chunks.last().is_none_or(|(last_offset, _)| *last_offset < offset));
        self.chunk_bytes += chunk.len();
        self.chunks.push((offset, chunk.clone()));
    }

    /// Removes and returns the buffers to send, in order.
    #[inline]
    pub fn finish(&mut self) -> BufferList {
        if self.copied.is_empty() {
            return BufferList::new();
        }
        let copied = self.copied.split().freeze();
        if self.chunks.is_empty() { BufferList::from_buf([copied]) } else { self.interleave(copied) }
    }

    fn interleave(&mut self, copied: Bytes) -> BufferList {
        let count = self.buffer_count();
        (self.chunk_bytes, self.splits) = (0, 0);
        let mut out = BufferList::with_capacity(count);
        let mut start = 0;
        for (end, chunk) in self.chunks.drain(..) {
            if end > start {
                out.push(copied.slice(start..end));
                start = end;
            }
            out.push(chunk);
        }
        if copied.len() > start {
            out.push(copied.slice(start..));
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_protocol::frame::{FrameHeader, HEADER_BYTES};

    #[test]
    fn payload_chunks_are_interleaved_at_their_frame_offsets() {
        let mut send_buffer = SendBuffer::new();
        let large_chunk = Bytes::from(vec![1u8; 6500]);
        let small_chunk = Bytes::from(vec![2u8; 28]);
        send_buffer.frame(FrameKind::Keepalive, [0; 5], &[]);
        send_buffer.frame_with(FrameKind::Append, [0; 5], &[7; 64], [large_chunk, small_chunk]);
        send_buffer.frame_copying(FrameKind::AppendRequest, [0; 5], &[], &Bytes::from_static(b"xyz"));
        // The keepalive, the header and metadata of the append, its payload, and the last frame with its padding.
        assert_eq!(send_buffer.bytes(), 64 + 128 + 6528 + 128);
        let buffers = send_buffer.finish();
        assert_eq!(buffers.len(), 3, "the large chunk is sent on its own, between two copied parts");
        let sent = buffers.concat();
        assert_eq!(sent.len(), 6848);
        let header = FrameHeader::decode(&sent[64..]).unwrap().unwrap();
        assert_eq!((header.meta_len, header.payload_len), (64, 6528));
        // The append's payload follows the keepalive, its own header and its metadata, of 64 bytes each.
        assert_eq!(sent[192..6720], [vec![1u8; 6500], vec![2u8; 28]].concat());
        assert_eq!(&sent[6720 + HEADER_BYTES..][..4], b"xyz\0");
    }

    #[test]
    fn no_chunk_of_large_payload_is_copied() {
        let mut send_buffer = SendBuffer::new();
        let payload = [64, LARGE_PAYLOAD_BYTES].map(|len| Bytes::from(vec![1; len]));
        send_buffer.frame_with(FrameKind::Append, [0; 5], &[], &payload);
        // The first buffer holds the header, and the others must be the original chunks.
        assert!(
            send_buffer.finish()[1..]
                .iter()
                .map(|chunk| chunk.as_ptr())
                .eq(payload.iter().map(|chunk| chunk.as_ptr()))
        );
    }
}
