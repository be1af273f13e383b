//! Framing: frames are cut out of the aligned buffers that a connection receives into.
//!
//! Bytes are received into a buffer of the pool and decoded where they lie. The payload of a frame is a slice
//! of that buffer, and the buffer lives until the last slice is dropped. Only the incomplete frame at the end
//! of a buffer is copied, once, to the start of the next buffer.
//!
//! A frame that is larger than a buffer gets larger ones as it arrives, so that an announced frame that does
//! not arrive costs no memory. At most one buffer is owned at a time. Its size is at most the largest of
//! three: the configured bound, the frame, and [`GROWTH`] times the part of the frame that has arrived.

use bytes::Bytes;
use tidelog_io::{AlignedBuf, BufferPool};
use tidelog_protocol::frame::{FrameHeader, HEADER_BYTES, WireError, padded};

/// The buffer is halved after this many consecutive receives that left most of it empty.
const QUIET_MAX: u32 = 16;

/// The largest ratio of a large frame's next buffer to the part of the frame that has arrived.
pub const GROWTH: usize = 4;

#[derive(Debug)]
enum Buffer {
    /// There is no buffer, or the back-end has it.
    None,
    Owned(AlignedBuf),
    Shared(Bytes),
}

/// Receive buffer and framing of one connection.
#[derive(Debug)]
pub struct Inbound {
    buffer: Buffer,
    /// First byte that was not taken yet; a multiple of 64.
    start: usize,
    /// End of the received bytes.
    filled: usize,
    /// The frame at `start`, once its header is complete and valid.
    header: Option<FrameHeader>,
    /// Whether the frame at `start` is complete and valid.
    complete: bool,
    /// Size of the buffer lent last.
    lent: usize,
    size: usize,
    size_min: usize,
    size_max: usize,
    quiet: u32,
    /// Frames taken so far.
    frames: u64,
}

impl Inbound {
    /// Buffers begin with `size_min` bytes and grow with the traffic up to `size_max`.
    pub fn new(size_min: usize, size_max: usize) -> Inbound {
        Inbound {
            buffer: Buffer::None,
            start: 0,
            filled: 0,
            header: None,
            complete: false,
            lent: 0,
            size: size_min,
            size_min,
            size_max,
            quiet: 0,
            frames: 0,
        }
    }

    /// Sets new bounds for its buffers.
    pub fn resize(&mut self, size_min: usize, size_max: usize) {
        (self.size_min, self.size_max) = (size_min, size_max);
        self.size = self.size.clamp(size_min, size_max);
    }

    /// Frames taken so far.
    pub(crate) fn frames(&self) -> u64 {
        self.frames
    }

    fn bytes(&self) -> &[u8] {
        match &self.buffer {
            Buffer::None => &[],
            Buffer::Owned(buffer) => buffer,
            Buffer::Shared(bytes) => bytes,
        }
    }

    /// Whether a part of a frame has arrived, and not all of it.
    pub(crate) fn is_partial(&self) -> bool {
        self.filled > self.start && !self.complete
    }

    /// Returns the header of the next frame, or `None` if the frame is incomplete.
    ///
    /// # Errors
    /// If the bytes are not a valid frame. The connection is then of no more use.
    pub fn frame(&mut self) -> Result<Option<FrameHeader>, WireError> {
        if self.complete {
            return Ok(self.header);
        }
        let received = self.bytes().get(self.start..self.filled).unwrap_or_default();
        let header = match self.header {
            Some(header) => header,
            None => match FrameHeader::decode(received)? {
                Some(header) => header,
                None => return Ok(None),
            },
        };
        let frame = received.get(..header.frame_bytes());
        let complete = match frame {
            Some(frame) => {
                let (meta, payload) = frame.split_at(HEADER_BYTES + header.meta_padded());
                header.check_meta(meta.get(HEADER_BYTES..).unwrap_or_default())?;
                if payload.iter().skip(header.payload_len as usize).any(|b| *b != 0) {
                    return Err(WireError::Field("padding of the payload"));
                }
                true
            }
            None => false,
        };
        self.header = Some(header);
        self.complete = complete;
        Ok(complete.then_some(header))
    }

    /// Returns the metadata of the current frame, without padding.
    pub fn meta(&self) -> &[u8] {
        let len = self.header.map_or(0, |h| h.meta_len as usize);
        let at = self.start + HEADER_BYTES;
        self.bytes().get(at..at + len).unwrap_or_default()
    }

    /// Returns the payload of the current frame, without padding, as a slice of the receive buffer.
    pub fn payload(&mut self) -> Bytes {
        let Some(header) = self.header.filter(|h| self.complete && h.payload_len > 0) else {
            return Bytes::new();
        };
        self.buffer = match std::mem::replace(&mut self.buffer, Buffer::None) {
            Buffer::Owned(mut buffer) => {
                buffer.truncate(self.filled);
                Buffer::Shared(buffer.freeze())
            }
            shared => shared,
        };
        let at = self.start + HEADER_BYTES + header.meta_padded();
        match &self.buffer {
            Buffer::Shared(bytes) => bytes.slice(at..at + header.payload_len as usize),
            Buffer::Owned(_) | Buffer::None => Bytes::new(),
        }
    }

    /// Advances to the next frame.
    pub fn advance(&mut self) {
        if let Some(header) = self.header.take().filter(|_| self.complete) {
            self.start += header.frame_bytes();
            self.frames += 1;
        }
        self.complete = false;
    }

    /// Drops all received bytes.
    pub fn discard(&mut self) {
        self.start = self.filled;
        self.header = None;
        self.complete = false;
    }

    /// A buffer to receive into, and the number of bytes in use at its front. All complete frames must have
    /// been taken.
    pub fn lend(&mut self, pool: &BufferPool) -> (AlignedBuf, usize) {
        let (rest, wants) = (self.filled - self.start, self.wants());
        let buffer = match std::mem::replace(&mut self.buffer, Buffer::None) {
            Buffer::Owned(buffer) if rest == 0 && (wants..=2 * wants).contains(&buffer.len()) => {
                (self.start, self.filled) = (0, 0);
                buffer
            }
            Buffer::Owned(buffer) if self.fits_on(buffer.len()) => buffer,
            Buffer::Owned(mut buffer) if rest > 0 && buffer.len() >= wants => {
                buffer.copy_within(self.start..self.filled, 0);
                (self.start, self.filled) = (0, rest);
                buffer
            }
            old => {
                let mut buffer = pool.take(wants);
                let prefix = match &old {
                    Buffer::None => &[],
                    Buffer::Owned(old) => &old[self.start..self.filled],
                    Buffer::Shared(old) => &old[self.start..self.filled],
                };
                buffer[..rest].copy_from_slice(prefix);
                (self.start, self.filled) = (0, rest);
                buffer
            }
        };
        self.lent = buffer.len();
        (buffer, self.filled)
    }

    /// Whether the incomplete frame can keep arriving in its current buffer of `len` bytes.
    fn fits_on(&self, len: usize) -> bool {
        let rest = self.filled - self.start;
        let frame = self.header.map_or(HEADER_BYTES, |h| h.frame_bytes());
        rest > 0 && (len - self.start >= frame || self.start == 0 && len > rest)
    }

    /// Returns the size for a new buffer: that of the frame, bounded by a multiple of the part that has arrived.
    fn wants(&self) -> usize {
        let rest = self.filled - self.start;
        let frame = self.header.map_or(HEADER_BYTES, |h| h.frame_bytes());
        frame.min(GROWTH * rest.max(self.size)).max(self.size).max(rest + 1)
    }

    /// Takes the lent buffer back, with `bytes` more bytes in use.
    ///
    /// # Panics
    /// If the buffer is smaller than that: the back-end returns the buffer that it was given.
    pub fn give_back(&mut self, buffer: AlignedBuf, bytes: usize) {
        self.filled += bytes;
        assert!(self.filled <= buffer.len(), "the seam receives into the buffer that it was given");
        self.adapt(bytes, self.filled == buffer.len());
        self.buffer = Buffer::Owned(buffer);
    }

    /// Takes the lent buffer back, and appends the bytes that a layer has decoded. They may need a larger buffer, because
    /// a layer releases a whole record when its last byte arrives.
    pub(crate) fn give_back_decoded(&mut self, pool: &BufferPool, mut buffer: AlignedBuf, decoded: &[u8]) {
        if self.filled + decoded.len() > buffer.len() {
            let rest = self.filled - self.start;
            let mut larger = pool.take(self.wants().max(rest + decoded.len()));
            larger[..rest].copy_from_slice(&buffer[self.start..self.filled]);
            (self.start, self.filled, buffer) = (0, rest, larger);
        }
        buffer[self.filled..][..decoded.len()].copy_from_slice(decoded);
        self.filled += decoded.len();
        self.buffer = Buffer::Owned(buffer);
    }

    /// Adapts the size of the next buffers to a receive of `bytes`, which may have filled its buffer.
    #[inline]
    pub(crate) fn adapt(&mut self, bytes: usize, is_full: bool) {
        if is_full {
            self.size = (self.size * 2).min(self.size_max);
            self.quiet = 0;
        } else if bytes < self.size / 4 && self.size > self.size_min {
            self.quiet += 1;
            if self.quiet >= QUIET_MAX {
                self.size = (self.size / 2).max(self.size_min);
                self.quiet = 0;
            }
        } else {
            self.quiet = 0;
        }
    }

    /// Size of the buffer that the next [`Self::lend`] gives.
    pub fn lends(&self) -> usize {
        match &self.buffer {
            Buffer::Owned(buffer) if self.fits_on(buffer.len()) => buffer.len(),
            _ => padded(self.wants()),
        }
    }

    /// Size of the present buffer.
    pub fn holds(&self) -> usize {
        match &self.buffer {
            Buffer::None => self.lent,
            Buffer::Owned(buffer) => buffer.len(),
            Buffer::Shared(bytes) => bytes.len(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tidelog_protocol::frame::{FrameKind, put_frame, put_frame_head};

    fn stream(frames: &[(Vec<u8>, Vec<u8>)]) -> Vec<u8> {
        let mut out = Vec::new();
        for (meta, payload) in frames {
            if payload.is_empty() {
                put_frame(&mut out, FrameKind::Hello, [1, 2, 3, 4, 5], meta);
            } else {
                put_frame_head(&mut out, FrameKind::AppendRequest, [0; 5], &[], payload.len());
                out.extend_from_slice(payload);
                out.resize(padded(out.len()), 0);
            }
        }
        out
    }

    proptest! {
        #[test]
        fn frames_come_out_whole_however_the_stream_is_cut(
            frames in prop::collection::vec(
                (prop::collection::vec(any::<u8>(), 0..300), prop::collection::vec(any::<u8>(), 0..20_000)), 1..20),
            cuts in prop::collection::vec(1usize..9000, 1..50),
        ) {
            let pool = BufferPool::new(1 << 20);
            let mut inbound = Inbound::new(4096, 16384);
            let bytes = stream(&frames);
            let (mut rest, mut cuts, mut got, mut held) = (&bytes[..], cuts.iter().cycle(), Vec::new(), Vec::new());
            while !rest.is_empty() {
                let (mut buffer, filled) = inbound.lend(&pool);
                prop_assert!(filled < buffer.len());
                let n = (*cuts.next().unwrap()).min(rest.len()).min(buffer.len() - filled);
                buffer[filled..filled + n].copy_from_slice(&rest[..n]);
                rest = &rest[n..];
                inbound.give_back(buffer, n);
                while inbound.frame().unwrap().is_some() {
                    let meta = inbound.meta().to_vec();
                    let payload = inbound.payload();
                    prop_assert_eq!(payload.as_ptr() as usize % 64 * payload.len().min(1), 0, "aligned");
                    got.push((meta, payload.to_vec()));
                    held.push(payload);
                    inbound.advance();
                }
            }
            let want: Vec<_> =
                frames.into_iter().map(|(m, p)| (if p.is_empty() { m } else { vec![] }, p)).collect();
            prop_assert_eq!(got.len(), want.len());
            prop_assert!(got == want);
            for (payload, (_, want)) in held.iter().zip(&want) {
                prop_assert!(payload == want, "later receives leave what was handed up alone");
            }
        }

        #[test]
        fn garbage_is_an_error_and_nothing_else(bytes in prop::collection::vec(any::<u8>(), 64..400)) {
            let pool = BufferPool::new(1 << 20);
            let mut inbound = Inbound::new(4096, 4096);
            let (mut buffer, _) = inbound.lend(&pool);
            buffer[..bytes.len()].copy_from_slice(&bytes);
            inbound.give_back(buffer, bytes.len());
            prop_assert!(inbound.frame().is_err());
        }
    }

    #[test]
    fn a_frame_that_was_announced_and_does_not_come_costs_nothing() {
        let pool = BufferPool::new(8 << 20);
        let mut inbound = Inbound::new(4096, 65536);
        let mut frame = Vec::new();
        put_frame_head(&mut frame, FrameKind::AppendRequest, [0; 5], &[], 2 << 20);
        frame.resize(frame.len() + (2 << 20), 1);
        let (mut at, mut most) = (0, 0);
        while at < frame.len() {
            let (mut buffer, filled) = inbound.lend(&pool);
            most = most.max(inbound.holds());
            // The pool rounds up.
            assert!(inbound.holds() <= 2 * GROWTH * at.max(4096), "{} for {at}", inbound.holds());
            let n = 10_000.min(frame.len() - at).min(buffer.len() - filled);
            buffer[filled..filled + n].copy_from_slice(&frame[at..at + n]);
            at += n;
            inbound.give_back(buffer, n);
            let _ = inbound.frame().unwrap();
        }
        assert_eq!(inbound.payload().len(), 2 << 20);
        assert!(most >= 2 << 20);
    }

    #[test]
    fn buffers_follow_the_traffic() {
        let pool = BufferPool::new(1 << 20);
        let mut inbound = Inbound::new(4096, 65536);
        let mut frame = Vec::new();
        put_frame(&mut frame, FrameKind::Keepalive, [0; 5], &[]);
        for _ in 0..8 {
            let (mut buffer, filled) = inbound.lend(&pool);
            let n = buffer.len() - filled;
            for chunk in buffer[filled..].chunks_mut(64) {
                chunk.copy_from_slice(&frame);
            }
            inbound.give_back(buffer, n);
            while inbound.frame().unwrap().is_some() {
                inbound.advance();
            }
        }
        assert_eq!(inbound.lends(), 65536, "grown to the bound");
        for _ in 0..200 {
            let (mut buffer, filled) = inbound.lend(&pool);
            buffer[filled..filled + 64].copy_from_slice(&frame);
            inbound.give_back(buffer, 64);
            while inbound.frame().unwrap().is_some() {
                inbound.advance();
            }
        }
        assert_eq!(inbound.lends(), 4096, "shrunk again");
    }
}
