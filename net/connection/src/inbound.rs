//! Framing: frames are cut out of the buffers that a connection receives into.
//!
//! **Small frames** share a buffer, and their payloads are slices of it. Two such buffers take turns, so a connection
//! allocates nothing while each payload is dropped before the receive after the next. Only the incomplete frame at the
//! end of a buffer is copied, to the start of the other one.
//!
//! **A large payload** ([`LARGE_PAYLOAD_BYTES`] or more) gets an aligned buffer of its own, from which the WAL can write
//! it. The part that has arrived among small frames is copied there. After a large frame, each receive ends where the
//! next payload would begin, so that nothing is copied.
//!
//! A frame that is announced and does not arrive costs no memory. A buffer is at most [`GROWTH`] times the largest of
//! three: the configured bound, the part of the frame that has arrived, and the largest payload that has arrived before.

use bytes::{Buf, Bytes, BytesMut};
use std::mem::{replace, take};
use tidelog_io::{AlignedBuf, BufferPool, RecvBuffer};
use tidelog_protocol::frame::{FrameHeader, FrameKind, HEADER_BYTES, WireError, padded};
use tidelog_types::limits::LARGE_PAYLOAD_BYTES;

/// The buffer is halved after this many consecutive receives that left most of it empty.
const QUIET_MAX: u32 = 16;
/// Each large frame makes this many later frames be received one by one, up to the maximum.
const SINGLY: u8 = 4;
const SINGLY_MAX: u8 = 16;

/// The largest ratio of a large frame's next buffer to the bytes that have arrived.
pub const GROWTH: usize = 4;

/// The part of a frame that has not arrived completely.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum AwaitedPart {
    Header,
    /// The frame from its header on, without a large payload.
    Body,
    LargePayload,
    Nothing,
}

/// Receive buffers and framing of one connection.
#[derive(Debug)]
pub struct Inbound {
    pool: BufferPool,
    awaits: AwaitedPart,
    /// The header of the current frame, once it has arrived.
    header: FrameHeader,
    /// The length of the awaited part, with its padding.
    awaited: usize,
    /// The bytes from the awaited part on, or from the end of `aligned` on. A frame without payload is read in place.
    bytes: BytesMut,
    /// The other buffer for small frames. It is empty, and its memory may still be in use.
    spare: BytesMut,
    /// The buffer of the large payload that is arriving, and the number of bytes in it.
    aligned: Option<(AlignedBuf, usize)>,
    /// The metadata and the payload of the current frame without padding, if it has a payload.
    meta: Vec<u8>,
    payload: Option<Bytes>,
    /// The number of frames that are still to be received one by one.
    singly: u8,
    /// The bytes before the payload in the last large frame.
    last_head: usize,
    /// The bytes of the largest payload that has arrived.
    largest: usize,
    /// Size of the largest buffer that was lent last.
    lent: usize,
    size: usize,
    size_min: usize,
    size_max: usize,
    quiet: u32,
    /// Frames taken so far.
    frames: u64,
}

const fn is_large(header: &FrameHeader) -> bool {
    header.payload_len as usize >= LARGE_PAYLOAD_BYTES
}

impl Inbound {
    /// The buffers for small frames begin with `size_min` bytes and grow with the traffic up to `size_max`. Those of
    /// large payloads come from `pool`.
    pub fn new(pool: BufferPool, size_min: usize, size_max: usize) -> Inbound {
        Inbound {
            pool,
            awaits: AwaitedPart::Header,
            header: FrameHeader::new(FrameKind::Keepalive, [0; 5]),
            awaited: HEADER_BYTES,
            bytes: BytesMut::new(),
            spare: BytesMut::new(),
            aligned: None,
            meta: Vec::new(),
            payload: None,
            singly: 0,
            last_head: HEADER_BYTES,
            largest: 0,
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

    // --- frames ------------------------------------------------------------------------------------------

    /// Frames taken so far.
    pub(crate) fn frames(&self) -> u64 {
        self.frames
    }

    /// Whether a part of a frame has arrived, and not all of it.
    #[inline]
    pub(crate) fn is_partial(&self) -> bool {
        match self.awaits {
            AwaitedPart::Header => !self.bytes.is_empty(),
            AwaitedPart::Body | AwaitedPart::LargePayload => true,
            AwaitedPart::Nothing => false,
        }
    }

    /// Returns the header of the next frame, or `None` if the frame is incomplete.
    ///
    /// # Errors
    /// If the bytes are not a valid frame. The connection is then of no more use.
    #[inline]
    pub fn frame(&mut self) -> Result<Option<FrameHeader>, WireError> {
        if self.is_partial() {
            self.parse()?;
        }
        Ok((self.awaits == AwaitedPart::Nothing).then_some(self.header))
    }

    /// The kind of the frame that is arriving, once [`Self::frame`] has seen its header.
    pub fn arriving(&self) -> Option<FrameKind> {
        (self.awaits != AwaitedPart::Header).then_some(self.header.kind)
    }

    /// Checks the parts of the current frame that have arrived.
    fn parse(&mut self) -> Result<(), WireError> {
        if self.awaits == AwaitedPart::Header {
            let Some(header) = FrameHeader::decode(&self.bytes)? else { return Ok(()) };
            (self.header, self.awaits) = (header, AwaitedPart::Body);
            if is_large(&header) {
                self.singly = (self.singly + SINGLY).min(SINGLY_MAX);
                self.last_head = HEADER_BYTES + header.meta_padded();
                self.awaited = self.last_head;
            } else {
                self.singly = self.singly.saturating_sub(1);
                self.awaited = header.frame_bytes();
            }
        }
        if self.awaits == AwaitedPart::LargePayload {
            return self.cut_large_payload();
        }
        if self.bytes.len() < self.awaited {
            return Ok(());
        }
        let head = HEADER_BYTES + self.header.meta_padded();
        if head > HEADER_BYTES {
            let meta = &self.bytes[HEADER_BYTES..head];
            self.header.check_meta(meta)?;
            if self.header.payload_len > 0 {
                self.meta.extend_from_slice(&meta[..self.header.meta_len as usize]);
            }
        }
        if self.header.payload_len == 0 {
            self.awaits = AwaitedPart::Nothing;
            return Ok(());
        }
        if is_large(&self.header) {
            self.bytes.advance(head);
            (self.awaits, self.awaited) =
                (AwaitedPart::LargePayload, padded(self.header.payload_len as usize));
            return self.cut_large_payload();
        }
        let mut payload = self.bytes.split_to(self.awaited).freeze();
        payload.advance(head);
        self.keep_payload(payload)
    }

    /// Takes a large payload out of the buffers if it has arrived.
    #[inline(never)]
    fn cut_large_payload(&mut self) -> Result<(), WireError> {
        if self.arrived() < self.awaited {
            return Ok(());
        }
        self.largest = self.largest.max(self.awaited);
        let payload = self.align(self.awaited).0.freeze();
        self.keep_payload(payload)
    }

    /// Completes the current frame with its padded payload.
    #[inline(always)]
    fn keep_payload(&mut self, mut payload: Bytes) -> Result<(), WireError> {
        let len = self.header.payload_len as usize;
        if payload.len() > len {
            if ![0; HEADER_BYTES].starts_with(&payload[len..]) {
                return Err(WireError::Field("padding of the payload"));
            }
            payload.truncate(len);
        }
        (self.payload, self.awaits) = (Some(payload), AwaitedPart::Nothing);
        Ok(())
    }

    /// Returns the metadata of the current frame, without padding.
    #[inline]
    pub fn meta(&self) -> &[u8] {
        if self.header.payload_len > 0 {
            return &self.meta;
        }
        self.bytes.get(HEADER_BYTES..HEADER_BYTES + self.header.meta_len as usize).unwrap_or_default()
    }

    /// Takes the payload of the current frame, without padding. A large one begins on a page.
    #[inline]
    pub fn payload(&mut self) -> Bytes {
        self.payload.take().unwrap_or_default()
    }

    /// Advances to the next frame, if the current one is complete.
    #[inline(always)]
    pub fn advance(&mut self) {
        if self.awaits != AwaitedPart::Nothing {
            return;
        }
        match self.header.payload_len {
            0 if self.bytes.len() > self.awaited => self.bytes.advance(self.awaited),
            // The next receive uses the same memory.
            0 => self.bytes.clear(),
            _ => {}
        }
        self.frames += 1;
        self.forget_frame();
    }

    #[inline]
    fn forget_frame(&mut self) {
        (self.awaits, self.awaited, self.payload) = (AwaitedPart::Header, HEADER_BYTES, None);
        self.meta.clear();
    }

    /// Drops all received bytes.
    pub fn discard(&mut self) {
        self.forget_frame();
        self.bytes.clear();
        (self.aligned, self.singly) = (None, 0);
    }

    // --- buffers -----------------------------------------------------------------------------------------

    /// The bytes that have arrived from the awaited part on.
    fn arrived(&self) -> usize {
        self.aligned.as_ref().map_or(0, |(_, filled)| *filled) + self.bytes.len()
    }

    fn awaits_large(&self) -> bool {
        self.awaits == AwaitedPart::LargePayload
    }

    /// Size of the largest buffer that the next [`Self::lend`] gives.
    #[inline]
    pub fn lends(&self) -> usize {
        if self.is_partial() { self.lends_within_frame() } else { self.size.max(HEADER_BYTES) }
    }

    fn lends_within_frame(&self) -> usize {
        let arrived = self.arrived();
        let bounded = |credit: usize| self.awaited.min(GROWTH * credit.max(arrived).max(self.size));
        match &self.aligned {
            Some((buffer, _)) if buffer.len() > arrived => buffer.len(),
            _ if self.awaits_large() => bounded(self.largest),
            _ if self.fits_in_buffer() => self.bytes.capacity(),
            _ => bounded(0).max(self.size),
        }
    }

    /// Size of the largest buffer that was lent last.
    #[inline]
    pub fn holds(&self) -> usize {
        self.lent
    }

    /// Whether the awaited part has begun, and can go on in its buffer: it fits, or the buffer has grown for it.
    fn fits_in_buffer(&self) -> bool {
        let (len, capacity) = (self.bytes.len(), self.bytes.capacity());
        0 < len && len < capacity && (capacity >= self.awaited || capacity > self.size)
    }

    /// Returns the buffers for the next receive. All complete frames must have been taken.
    #[inline(always)]
    pub fn lend(&mut self) -> RecvBuffer {
        self.lent = self.lends();
        let room = self.room();
        let aligned = self.awaits_large().then(|| self.align(self.lent));
        let len = if aligned.is_some() { self.size } else { self.lent };
        if !(len..=2 * len).contains(&self.bytes.capacity()) && !self.fits_in_buffer() {
            self.renew(len);
        }
        RecvBuffer { aligned, bytes: take(&mut self.bytes), room }
    }

    /// The most bytes for the buffer of small frames that cannot belong to a large payload, if one is expected.
    fn room(&self) -> usize {
        let end = match &self.awaits {
            _ if self.singly == 0 => return usize::MAX,
            AwaitedPart::LargePayload => return self.last_head,
            AwaitedPart::Body if is_large(&self.header) => self.awaited,
            AwaitedPart::Body => self.awaited + self.last_head,
            AwaitedPart::Header | AwaitedPart::Nothing => self.last_head,
        };
        end.saturating_sub(self.bytes.len())
    }

    /// Returns an aligned buffer of `len` bytes with the part of the large payload that has arrived, and the length of
    /// that part.
    fn align(&mut self, len: usize) -> (AlignedBuf, usize) {
        let (mut buffer, filled) = match self.aligned.take() {
            Some((buffer, filled)) if buffer.len() == len => (buffer, filled),
            smaller => {
                let arrived = smaller.as_ref().map_or(&[][..], |(buffer, filled)| &buffer[..*filled]);
                let mut buffer = self.pool.take(len);
                buffer.truncate(len);
                buffer[..arrived.len()].copy_from_slice(arrived);
                (buffer, arrived.len())
            }
        };
        let more = self.bytes.len().min(len - filled);
        self.bytes.copy_to_slice(&mut buffer[filled..filled + more]);
        (buffer, filled + more)
    }

    /// Gives `bytes` a capacity of at least `len` and not much more, in memory that no payload uses.
    #[inline(never)]
    fn renew(&mut self, len: usize) {
        let reclaim =
            |bytes: &mut BytesMut| bytes.try_reclaim(len - bytes.len()) && bytes.capacity() <= 2 * len;
        if reclaim(&mut self.bytes) {
            return;
        }
        let mut next = take(&mut self.spare);
        if !reclaim(&mut next) {
            next = BytesMut::with_capacity(len);
        }
        if !self.bytes.is_empty() {
            next.extend_from_slice(&self.bytes);
        }
        self.spare = replace(&mut self.bytes, next);
        self.spare.clear();
    }

    /// Takes the lent buffers back, into which `bytes` bytes were received.
    #[inline(always)]
    pub fn give_back(&mut self, buffer: RecvBuffer, bytes: usize) {
        self.adapt(bytes, buffer.free() == 0 && self.singly == 0);
        (self.aligned, self.bytes) = (buffer.aligned, buffer.bytes);
    }

    /// Appends bytes that a layer has decoded. They may be more than the buffers have room for, because a layer releases
    /// a whole record when its last byte arrives.
    pub(crate) fn push(&mut self, decoded: &[u8]) {
        let mut large = RecvBuffer { aligned: self.aligned.take(), bytes: BytesMut::new(), room: 0 };
        self.bytes.extend_from_slice(&decoded[large.put(decoded)..]);
        self.aligned = large.aligned;
    }

    /// Makes room for [`Self::push`], as [`Self::lend`] does for a receive.
    pub(crate) fn prepare(&mut self) {
        let buffer = self.lend();
        (self.aligned, self.bytes) = (buffer.aligned, buffer.bytes);
    }

    /// The bytes that have arrived before the header of the first frame is complete and valid.
    pub fn first_bytes(&self) -> &[u8] {
        &self.bytes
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
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tidelog_protocol::frame::{put_frame, put_frame_head};
    use tidelog_types::limits::PAGE_BYTES;

    type Frame = (Vec<u8>, Vec<u8>);

    fn inbound(size_max: usize) -> Inbound {
        Inbound::new(BufferPool::new(0), 4096, size_max)
    }

    /// A frame with so many bytes of metadata and payload.
    fn frame(meta: usize, payload: usize) -> Frame {
        let noise = |len| (0..len).map(|at| ((at + len) % 251) as u8).collect();
        (noise(if payload > 0 { meta % 129 } else { meta }), noise(payload))
    }

    fn stream(frames: &[Frame]) -> Vec<u8> {
        let mut out = Vec::new();
        for (meta, payload) in frames {
            let kind = if payload.is_empty() { FrameKind::Hello } else { FrameKind::Append };
            put_frame_head(&mut out, kind, [1, 2, 3, 4, 5], meta, payload.len());
            out.extend_from_slice(payload);
            out.resize(padded(out.len()), 0);
        }
        out
    }

    /// Receives up to `most` bytes from the front of `rest`.
    fn receive(inbound: &mut Inbound, rest: &mut &[u8], most: usize) {
        let mut buffer = inbound.lend();
        let bytes = buffer.put(&rest[..most.min(rest.len())]);
        assert!(bytes > 0, "there is room");
        rest.advance(bytes);
        inbound.give_back(buffer, bytes);
    }

    fn complete_frames(inbound: &mut Inbound) -> Vec<(Vec<u8>, Bytes)> {
        let next = || {
            inbound.frame().unwrap()?;
            let frame = (inbound.meta().to_vec(), inbound.payload());
            inbound.advance();
            Some(frame)
        };
        std::iter::from_fn(next).collect()
    }

    proptest! {
            #[test]
            fn frames_come_out_whole_however_the_stream_is_cut(
                sizes in prop::collection::vec(
                    (prop_oneof![0usize..300, 0usize..40_000], prop_oneof![0usize..2, 0usize..20_000, 16_000usize..90_000]),
                    1..12,
                ),
                cuts in prop::collection::vec((prop_oneof![1usize..200, 1usize..90_000], 0u8..8), 1..50),
            ) {
                let frames: Vec<Frame> = sizes.into_iter().map(|(meta, payload)| frame(meta, payload)).collect();
                let (mut inbound, bytes) = (inbound(32 << 10), stream(&frames));
                let (mut rest, mut cuts, mut got) = (&bytes[..], cuts.iter().cycle(), Vec::new());
                while !rest.is_empty() {
                    match *cuts.next().unwrap() {
                        (most, 0) => {
                            inbound.prepare();
    let decoded = rest.split_off(..most.min(rest.len())).unwrap();
    decoded.chunks(16 << 10).for_each(|record| inbound.push(record));
                        }
                        (most, _) => receive(&mut inbound, &mut rest, most),
                    }
                    got.extend(complete_frames(&mut inbound));
                }
                prop_assert!(got.len() == frames.len() && !inbound.is_partial());
                // Later receives have left the payloads alone.
                for ((meta, payload), sent) in got.iter().zip(&frames) {
                    prop_assert!(*meta == sent.0 && *payload == sent.1);
                    prop_assert!(payload.len() < LARGE_PAYLOAD_BYTES || payload.as_ptr().addr() % PAGE_BYTES == 0);
                }
            }

            #[test]
            fn garbage_is_an_error_and_nothing_else(bytes in prop::collection::vec(any::<u8>(), 64..400)) {
                let mut inbound = inbound(4096);
                receive(&mut inbound, &mut &bytes[..], usize::MAX);
                prop_assert!(inbound.frame().is_err());
            }
        }

    #[test]
    fn large_payloads_after_the_first_stay_where_they_were_received() {
        let (large, small) = (|bytes| frame(64, bytes), frame(64, 0));
        let frames = [large(20_000), large(16_384), small.clone(), small, large(60_000), large(200_000)];
        let (mut inbound, bytes) = (inbound(65536), stream(&frames));
        let (mut rest, mut copied, mut got) = (&bytes[..], 0, Vec::new());
        while !rest.is_empty() {
            let mut buffer = inbound.lend();
            let received_at = buffer.aligned.as_ref().map(|(aligned, _)| aligned.as_ptr());
            if !got.is_empty() {
                copied += buffer.aligned.as_ref().map_or(0, |(_, filled)| *filled);
            }
            let bytes = buffer.put(rest);
            rest.advance(bytes);
            inbound.give_back(buffer, bytes);
            for (_, payload) in complete_frames(&mut inbound) {
                assert!(payload.is_empty() || Some(payload.as_ptr()) == received_at);
                got.push(payload);
            }
        }
        assert_eq!((got.len(), copied), (frames.len(), 0));
    }

    #[test]
    fn two_buffers_take_turns() {
        let (mut inbound, bytes) = (inbound(65536), stream(&[frame(0, 1024)]));
        let (mut places, mut buffer) = (std::collections::BTreeSet::new(), inbound.lend());
        // These would take the place of any buffer that is freed.
        let mut others = Vec::new();
        for _ in 0..20 {
            buffer.put(&bytes);
            inbound.give_back(buffer, bytes.len());
            let frames = complete_frames(&mut inbound);
            // A server begins its next receive before it has used the payload.
            buffer = inbound.lend();
            places.insert(frames[0].1.as_ptr());
            drop(frames);
            others.push(Vec::<u8>::with_capacity(4096));
        }
        assert_eq!(places.len(), 2);
    }

    #[test]
    fn a_frame_that_was_announced_and_does_not_come_costs_nothing() {
        let (mut inbound, bytes) = (inbound(65536), stream(&[frame(0, 2 << 20)]));
        let (mut rest, mut got) = (&bytes[..], Vec::new());
        while !rest.is_empty() {
            let (arrived, lends) = (bytes.len() - rest.len(), inbound.lends());
            receive(&mut inbound, &mut rest, 10_000);
            assert!(inbound.holds() == lends && lends <= GROWTH * arrived.max(8192), "{lends} for {arrived}");
            got.extend(complete_frames(&mut inbound));
        }
        assert_eq!((got[0].1.len(), inbound.holds()), (2 << 20, 2 << 20));
    }

    #[test]
    fn buffers_follow_the_traffic() {
        let (mut inbound, mut frames) = (inbound(65536), Vec::new());
        (0..1024).for_each(|_| put_frame(&mut frames, FrameKind::Keepalive, [0; 5], &[]));
        let mut size_after = |receives, bytes| {
            for _ in 0..receives {
                receive(&mut inbound, &mut &frames[..], bytes);
                complete_frames(&mut inbound);
            }
            inbound.lends()
        };
        assert_eq!(size_after(8, usize::MAX), 65536, "grown to the bound");
        assert_eq!(size_after(200, 64), 4096, "shrunk again");
        assert!(inbound.lend().free() <= 2 * 4096);
    }
}
