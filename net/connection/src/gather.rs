//! Vectored sends of many frames. Headers and small payloads are copied together; large payloads are sent in place.

use bytes::{Bytes, BytesMut};
use tidelog_io::Pieces;
use tidelog_protocol::frame::{FrameKind, padded, put_frame, put_frame_head};
use tidelog_types::limits::LARGE_PAYLOAD_BYTES;

/// Payloads up to this size are copied behind their header. That is cheaper than a piece of their own.
const COPY_BYTES_MAX: usize = 4096;

/// Frames for the next send of a connection. Heads and small frames share one buffer, which serves again
/// when its send has ended. Large payloads are not copied.
#[derive(Debug, Default)]
pub struct SendBuffer {
    small: BytesMut,
    /// Pieces, each with the offset in `small` at which it is inserted.
    pieces: Vec<(usize, Bytes)>,
    /// The number of places at which such pieces divide `small`.
    runs: usize,
    bytes: usize,
}

impl SendBuffer {
    /// A send without frames.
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
        self.bytes + self.small.len()
    }

    /// Returns an upper bound of the number of pieces so far.
    #[inline]
    pub fn pieces(&self) -> usize {
        self.pieces.len() + self.runs + 1
    }

    /// Adds frames that are encoded already.
    pub fn encoded(&mut self, frames: &[u8]) {
        self.small.extend_from_slice(frames);
    }

    /// Adds a frame without payload.
    #[inline]
    pub fn frame(&mut self, kind: FrameKind, fields: [u64; 5], meta: &[u8]) {
        put_frame(&mut self.small, kind, fields, meta);
    }

    /// Adds a frame whose payload lies in pieces. Small pieces are copied, unless the payload is large.
    #[inline]
    pub fn frame_with(
        &mut self,
        kind: FrameKind,
        fields: [u64; 5],
        meta: &[u8],
        payload: impl AsRef<[Bytes]>,
    ) {
        let len = payload.as_ref().iter().map(Bytes::len).sum();
        put_frame_head(&mut self.small, kind, fields, meta, len);
        let copied_max = if len < LARGE_PAYLOAD_BYTES { COPY_BYTES_MAX } else { 0 };
        for piece in payload.as_ref() {
            if piece.len() <= copied_max {
                self.small.extend_from_slice(piece);
            } else {
                self.insert(piece);
            }
        }
        if padded(len) > len {
            self.small.resize(self.small.len() + padded(len) - len, 0);
        }
    }

    /// Adds a frame whose payload is copied if it is small.
    pub fn frame_copying(&mut self, kind: FrameKind, fields: [u64; 5], meta: &[u8], payload: &Bytes) {
        self.frame_with(kind, fields, meta, std::slice::from_ref(payload));
    }

    fn insert(&mut self, piece: &Bytes) {
        let at = self.small.len();
        self.runs += usize::from(self.pieces.last().is_none_or(|(last, _)| *last < at));
        self.bytes += piece.len();
        self.pieces.push((at, piece.clone()));
    }

    /// Takes the bytes to send, in order.
    #[inline]
    pub fn finish(&mut self) -> Pieces {
        if self.small.is_empty() {
            return Pieces::new();
        }
        let small = self.small.split().freeze();
        if self.pieces.is_empty() { Pieces::from_buf([small]) } else { self.interleave(small) }
    }

    fn interleave(&mut self, small: Bytes) -> Pieces {
        let count = self.pieces();
        (self.bytes, self.runs) = (0, 0);
        let (mut out, mut at) = (Pieces::with_capacity(count), 0);
        for (end, piece) in self.pieces.drain(..) {
            if end > at {
                out.push(small.slice(at..end));
                at = end;
            }
            out.push(piece);
        }
        if small.len() > at {
            out.push(small.slice(at..));
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_protocol::frame::{FrameHeader, HEADER_BYTES};

    #[test]
    fn pieces_lie_where_their_frames_want_them() {
        let mut gather = SendBuffer::new();
        let (a, b) = (Bytes::from(vec![1u8; 6500]), Bytes::from(vec![2u8; 28]));
        gather.frame(FrameKind::Keepalive, [0; 5], &[]);
        gather.frame_with(FrameKind::Append, [0; 5], &[7; 64], [a, b]);
        gather.frame_copying(FrameKind::AppendRequest, [0; 5], &[], &Bytes::from_static(b"xyz"));
        assert_eq!(gather.bytes(), 64 + 128 + 6528 + 128);
        let pieces = gather.finish();
        assert_eq!(pieces.len(), 3, "only the small piece is copied");
        let all = pieces.concat();
        assert_eq!(all.len(), 6848);
        let header = FrameHeader::decode(&all[64..]).unwrap().unwrap();
        assert_eq!((header.meta_len, header.payload_len), (64, 6528));
        assert_eq!(all[192..6720], [vec![1u8; 6500], vec![2u8; 28]].concat());
        assert_eq!(&all[6720 + HEADER_BYTES..][..4], b"xyz\0");
    }

    #[test]
    fn no_piece_of_a_large_payload_is_copied() {
        let (mut gather, payload) =
            (SendBuffer::new(), [64, LARGE_PAYLOAD_BYTES].map(|len| Bytes::from(vec![1; len])));
        gather.frame_with(FrameKind::Append, [0; 5], &[], &payload);
        assert!(
            gather.finish()[1..]
                .iter()
                .map(|piece| piece.as_ptr())
                .eq(payload.iter().map(|piece| piece.as_ptr()))
        );
    }
}
