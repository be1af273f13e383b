//! Vectored sends of many frames. Headers and small payloads are copied together; large payloads are sent in place.

use bytes::{Bytes, BytesMut};
use tidelog_io::Pieces;
use tidelog_protocol::frame::{FrameKind, padded, put_frame, put_frame_head};

/// Payloads up to this size are copied behind their header. That is cheaper than a piece of their own.
const COPY_BYTES_MAX: usize = 4096;

/// Frames for the next send of a connection. Heads and small frames share one buffer, which serves again
/// when its send has ended. Payloads are not copied.
#[derive(Debug, Default)]
pub struct SendBuffer {
    small: BytesMut,
    /// Pieces, each with the offset in `small` at which it is inserted.
    pieces: Vec<(usize, Bytes)>,
    /// The number of frames with such pieces. Each of them divides `small`.
    runs: usize,
    bytes: usize,
}

impl SendBuffer {
    /// A send without frames.
    pub fn new() -> SendBuffer {
        SendBuffer::default()
    }

    /// Whether there is nothing to send.
    pub fn is_empty(&self) -> bool {
        self.bytes() == 0
    }

    /// Returns the number of bytes added so far.
    pub fn bytes(&self) -> usize {
        self.bytes + self.small.len()
    }

    /// Returns an upper bound of the number of pieces so far.
    pub fn pieces(&self) -> usize {
        self.pieces.len() + self.runs + 1
    }

    /// Adds frames that are encoded already.
    pub fn encoded(&mut self, frames: &[u8]) {
        self.small.extend_from_slice(frames);
    }

    /// Adds a frame without payload.
    pub fn frame(&mut self, kind: FrameKind, fields: [u64; 5], meta: &[u8]) {
        put_frame(&mut self.small, kind, fields, meta);
    }

    /// Adds a frame whose payload lies in pieces. They are not copied.
    pub fn frame_with<P>(&mut self, kind: FrameKind, fields: [u64; 5], meta: &[u8], payload: P)
    where
        P: AsRef<[Bytes]> + IntoIterator<Item = Bytes>,
    {
        let len = payload.as_ref().iter().map(Bytes::len).sum();
        put_frame_head(&mut self.small, kind, fields, meta, len);
        let at = self.small.len();
        self.runs += 1;
        self.pieces.extend(payload.into_iter().filter(|piece| !piece.is_empty()).map(|piece| (at, piece)));
        self.bytes += len;
        self.pad(len);
    }

    /// Adds a frame whose payload is copied if it is small.
    pub fn frame_copying(&mut self, kind: FrameKind, fields: [u64; 5], meta: &[u8], payload: &Bytes) {
        let len = payload.len();
        put_frame_head(&mut self.small, kind, fields, meta, len);
        if payload.len() > COPY_BYTES_MAX {
            self.pieces.push((self.small.len(), payload.clone()));
            self.runs += 1;
            self.bytes += payload.len();
        } else {
            self.small.extend_from_slice(payload);
        }
        self.pad(len);
    }

    fn pad(&mut self, len: usize) {
        let zeros = padded(len) - len;
        self.small.resize(self.small.len() + zeros, 0);
    }

    /// Takes the bytes to send, in order.
    pub fn finish(&mut self) -> Pieces {
        if self.small.is_empty() {
            return Pieces::new();
        }
        let small = self.small.split().freeze();
        let count = self.pieces();
        (self.bytes, self.runs) = (0, 0);
        if self.pieces.is_empty() {
            return Pieces::from_buf([small]);
        }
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
        let (a, b) = (Bytes::from(vec![1u8; 100]), Bytes::from(vec![2u8; 28]));
        gather.frame(FrameKind::Keepalive, [0; 5], &[]);
        gather.frame_with(FrameKind::Append, [0; 5], &[7; 64], [a, b]);
        gather.frame_copying(FrameKind::AppendRequest, [0; 5], &[], &Bytes::from_static(b"xyz"));
        assert_eq!(gather.bytes(), 64 + 128 + 128 + 128);
        let pieces = gather.finish();
        assert_eq!(pieces.len(), 4, "the two payload pieces are not copied");
        let all = pieces.concat();
        assert_eq!(all.len(), 448);
        let header = FrameHeader::decode(&all[64..]).unwrap().unwrap();
        assert_eq!((header.meta_len, header.payload_len), (64, 128));
        assert_eq!(all[192..320], [vec![1u8; 100], vec![2u8; 28]].concat());
        assert_eq!(&all[320 + HEADER_BYTES..][..4], b"xyz\0");
    }
}
