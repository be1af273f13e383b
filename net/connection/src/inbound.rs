//! Framing: splits the bytes that a connection receives into frames, mostly without copying them. A frame consists of a
//! *head* (a 64-byte header and optional metadata) and an optional payload.
//!
//! **Small frames** share a buffer, and their payloads are slices of that buffer. Two such buffers alternate, so a
//! connection allocates nothing as long as each payload is dropped before the receive after the next one. Only the
//! incomplete frame at the end of a buffer is copied, to the start of the other buffer.
//!
//! **A large payload** ([`LARGE_PAYLOAD_BYTES`] or more) gets its own aligned buffer, from which the WAL can write it
//! directly. Any part of it that has already arrived in the shared buffer is copied there. After a large frame, each
//! receive is limited to end where the next payload would begin, so that further large payloads need no copy.
//!
//! A length in a header does not by itself cause an allocation, so a sender cannot exhaust memory by announcing frames
//! that never arrive. A buffer is at most [`BUFFER_GROWTH_FACTOR`] times the largest of three sizes: the configured
//! bound, the part of the frame that has arrived, and the largest payload that has arrived before.

use bytes::{Buf, Bytes, BytesMut};
use std::mem::{replace, take};
use tidelog_io::{AlignedBuf, BufferPool, RecvBuffer};
use tidelog_protocol::frame::{FrameHeader, FrameKind, HEADER_BYTES, META_BYTES_MAX, WireError, padded};
use tidelog_types::limits::LARGE_PAYLOAD_BYTES;

/// The buffer is halved after this many consecutive receives that left most of it empty.
const SHRINK_AFTER_RECEIVES: u32 = 16;
/// After each large frame, this many more frames are received one at a time, up to `ONE_BY_ONE_MAX` in total. Such a
/// receive ends before the next payload, in case that payload is large too and needs its own buffer.
const ONE_BY_ONE_PER_LARGE_FRAME: u8 = 4;
const ONE_BY_ONE_MAX: u8 = 16;

/// The maximum ratio between the size of a large frame's next buffer and the bytes that have arrived.
pub const BUFFER_GROWTH_FACTOR: usize = 4;

/// The part of the current frame that the parser is waiting for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum AwaitedPart {
    Header,
    /// The frame including its header, but excluding a large payload.
    Body,
    LargePayload,
    /// The current frame is complete.
    Nothing,
}

/// Receive buffers and framing of one connection.
#[derive(Debug)]
pub struct Inbound {
    pool: BufferPool,
    awaited_part: AwaitedPart,
    /// The header of the current frame, once it has arrived.
    header: FrameHeader,
    /// The length of the awaited part, with its padding.
    awaited_bytes: usize,
    /// The shared buffer for small frames. It holds the received bytes from the start of the awaited part, or those
    /// that follow the contents of `aligned`. A frame without a payload is read in place.
    bytes: BytesMut,
    /// The shared buffer that alternates with `bytes`. It is empty, but payloads may still refer to its memory.
    spare: BytesMut,
    /// The buffer of the large payload that is arriving, and the number of bytes in it.
    aligned: Option<(AlignedBuf, usize)>,
    /// The metadata and the payload of the current frame without padding, if it has a payload.
    meta: Vec<u8>,
    payload: Option<Bytes>,
    /// The number of upcoming frames that are received one at a time, because a large payload may follow.
    one_by_one_remaining: u8,
    /// The size of the head of the last large frame. It serves as the guess for the size of the next head.
    last_head_bytes: usize,
    /// The bytes of the largest payload that has arrived.
    largest_payload_bytes: usize,
    /// The size of the largest buffer that was lent to the most recent receive.
    lent_bytes: usize,
    /// The current target size of a buffer for small frames, in bytes. It adapts to the traffic.
    target_size: usize,
    /// The bounds of `target_size`.
    size_min: usize,
    size_max: usize,
    /// The number of consecutive receives that left most of the buffer empty.
    underfilled_receives: u32,
    /// The number of frames consumed so far.
    frames_consumed: u64,
    /// Whether this is a client's end of a connection. Responses can be much larger than other frames, so no other end
    /// buffers one.
    expects_responses: bool,
}

const fn is_large(header: &FrameHeader) -> bool {
    header.payload_len as usize >= LARGE_PAYLOAD_BYTES
}

impl Inbound {
    /// Creates the receive state of a connection. The buffers for small frames start at `size_min` bytes and grow with
    /// the traffic up to `size_max`. The buffers for large payloads come from `pool`.
    pub fn new(pool: BufferPool, size_min: usize, size_max: usize) -> Inbound {
        Inbound {
            pool,
            awaited_part: AwaitedPart::Header,
            header: FrameHeader::new(FrameKind::Keepalive, [0; 5]),
            awaited_bytes: HEADER_BYTES,
            bytes: BytesMut::new(),
            spare: BytesMut::new(),
            aligned: None,
            meta: Vec::new(),
            payload: None,
            one_by_one_remaining: 0,
            last_head_bytes: HEADER_BYTES,
            largest_payload_bytes: 0,
            lent_bytes: 0,
            target_size: size_min,
            size_min,
            size_max,
            underfilled_receives: 0,
            frames_consumed: 0,
            expects_responses: false,
        }
    }

    /// Accepts responses of any valid size, as a client must.
    pub const fn expect_responses(&mut self) {
        self.expects_responses = true;
    }

    /// Sets new bounds for the size of the small-frame buffers.
    pub fn resize(&mut self, size_min: usize, size_max: usize) {
        (self.size_min, self.size_max) = (size_min, size_max);
        self.target_size = self.target_size.clamp(size_min, size_max);
    }

    // --- frames ------------------------------------------------------------------------------------------

    /// Returns the number of frames consumed so far.
    pub(crate) fn frames_consumed(&self) -> u64 {
        self.frames_consumed
    }

    /// Whether a frame has arrived only in part.
    #[inline]
    pub(crate) fn is_partial(&self) -> bool {
        match self.awaited_part {
            AwaitedPart::Header => !self.bytes.is_empty(),
            AwaitedPart::Body | AwaitedPart::LargePayload => true,
            AwaitedPart::Nothing => false,
        }
    }

    /// Returns the header of the next frame, or `None` if the frame is incomplete.
    ///
    /// # Errors
    /// If the bytes are not a valid frame. The connection is then unusable.
    #[inline]
    pub fn frame(&mut self) -> Result<Option<FrameHeader>, WireError> {
        if self.is_partial() {
            self.parse()?;
        }
        Ok((self.awaited_part == AwaitedPart::Nothing).then_some(self.header))
    }

    /// The kind of the frame that is arriving, once [`Self::frame`] has seen its header.
    pub fn arriving_kind(&self) -> Option<FrameKind> {
        (self.awaited_part != AwaitedPart::Header).then_some(self.header.kind)
    }

    /// The header of the frame that is arriving, once [`Self::frame`] has seen it.
    pub fn arriving_header(&self) -> Option<&FrameHeader> {
        (self.awaited_part != AwaitedPart::Header).then_some(&self.header)
    }

    /// Parses and validates the parts of the current frame that have arrived.
    fn parse(&mut self) -> Result<(), WireError> {
        if self.awaited_part == AwaitedPart::Header {
            let Some(header) = FrameHeader::decode(&self.bytes)? else { return Ok(()) };
            (self.header, self.awaited_part) = (header, AwaitedPart::Body);
            if is_large(&header) {
                self.one_by_one_remaining =
                    (self.one_by_one_remaining + ONE_BY_ONE_PER_LARGE_FRAME).min(ONE_BY_ONE_MAX);
                self.last_head_bytes = HEADER_BYTES + header.meta_padded();
                self.awaited_bytes = self.last_head_bytes;
            } else {
                self.one_by_one_remaining = self.one_by_one_remaining.saturating_sub(1);
                self.awaited_bytes = header.frame_bytes();
            }
        }
        if self.awaited_part == AwaitedPart::LargePayload {
            return self.finish_large_payload();
        }
        if self.bytes.len() < self.awaited_bytes {
            let FrameHeader { kind, meta_len, .. } = self.header;
            if kind == FrameKind::Responses && meta_len > META_BYTES_MAX && !self.expects_responses {
                return Err(WireError::Unexpected(kind));
            }
            return Ok(());
        }
        let head_bytes = HEADER_BYTES + self.header.meta_padded();
        if head_bytes > HEADER_BYTES {
            let meta = &self.bytes[HEADER_BYTES..head_bytes];
            self.header.check_meta(meta)?;
            if self.header.payload_len > 0 {
                self.meta.extend_from_slice(&meta[..self.header.meta_len as usize]);
            }
        }
        if self.header.payload_len == 0 {
            self.awaited_part = AwaitedPart::Nothing;
            return Ok(());
        }
        if is_large(&self.header) {
            self.bytes.advance(head_bytes);
            (self.awaited_part, self.awaited_bytes) =
                (AwaitedPart::LargePayload, padded(self.header.payload_len as usize));
            return self.finish_large_payload();
        }
        let mut payload = self.bytes.split_to(self.awaited_bytes).freeze();
        payload.advance(head_bytes);
        self.complete_with_payload(payload)
    }

    /// Completes the current frame if all of its large payload has arrived.
    fn finish_large_payload(&mut self) -> Result<(), WireError> {
        if self.arrived_bytes() < self.awaited_bytes {
            return Ok(());
        }
        self.largest_payload_bytes = self.largest_payload_bytes.max(self.awaited_bytes);
        let payload = self.take_aligned_buffer(self.awaited_bytes).0.freeze();
        self.complete_with_payload(payload)
    }

    /// Completes the current frame with `payload`, after checking and removing its padding.
    #[inline]
    fn complete_with_payload(&mut self, mut payload: Bytes) -> Result<(), WireError> {
        let len = self.header.payload_len as usize;
        if payload.len() > len {
            // The padding is shorter than a header, and must consist of zeros.
            if ![0; HEADER_BYTES].starts_with(&payload[len..]) {
                return Err(WireError::Field("padding of the payload"));
            }
            payload.truncate(len);
        }
        (self.payload, self.awaited_part) = (Some(payload), AwaitedPart::Nothing);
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

    /// Takes the payload of the current frame, without padding. A large payload is page-aligned.
    #[inline]
    pub fn payload(&mut self) -> Bytes {
        self.payload.take().unwrap_or_default()
    }

    /// Advances to the next frame, if the current one is complete.
    #[inline]
    pub fn advance(&mut self) {
        if self.awaited_part != AwaitedPart::Nothing {
            return;
        }
        // A frame with a payload was already removed from `bytes` when it was parsed.
        match self.header.payload_len {
            0 if self.bytes.len() > self.awaited_bytes => self.bytes.advance(self.awaited_bytes),
            // Clearing instead of advancing lets the next receive reuse the same memory.
            0 => self.bytes.clear(),
            _ => {}
        }
        self.frames_consumed += 1;
        self.reset_frame();
    }

    #[inline]
    fn reset_frame(&mut self) {
        (self.awaited_part, self.awaited_bytes, self.payload) = (AwaitedPart::Header, HEADER_BYTES, None);
        self.meta.clear();
    }

    /// Drops all received bytes.
    pub fn discard(&mut self) {
        self.reset_frame();
        self.bytes.clear();
        (self.aligned, self.one_by_one_remaining) = (None, 0);
    }

    // --- buffers -----------------------------------------------------------------------------------------

    /// Returns the number of bytes that have arrived, counted from the start of the awaited part.
    pub(crate) fn arrived_bytes(&self) -> usize {
        self.aligned.as_ref().map_or(0, |(_, filled)| *filled) + self.bytes.len()
    }

    fn awaits_large_payload(&self) -> bool {
        self.awaited_part == AwaitedPart::LargePayload
    }

    /// Returns the size of the largest buffer that the next [`Self::lend_buffer`] will return.
    #[inline]
    pub fn next_buffer_bytes(&self) -> usize {
        if self.is_partial() {
            self.next_buffer_bytes_mid_frame()
        } else {
            self.target_size.max(HEADER_BYTES)
        }
    }

    fn next_buffer_bytes_mid_frame(&self) -> usize {
        let arrived = self.arrived_bytes();
        let growth_limited_size = |largest_seen_bytes: usize| {
            self.awaited_bytes
                .min(BUFFER_GROWTH_FACTOR * largest_seen_bytes.max(arrived).max(self.target_size))
        };
        match &self.aligned {
            Some((buffer, _)) if buffer.len() > arrived => buffer.len(),
            _ if self.awaits_large_payload() => growth_limited_size(self.largest_payload_bytes),
            _ if self.fits_in_buffer() => self.bytes.capacity(),
            _ => growth_limited_size(0).max(self.target_size),
        }
    }

    /// Returns the size of the largest buffer that was lent to the most recent receive.
    #[inline]
    pub fn lent_bytes(&self) -> usize {
        self.lent_bytes
    }

    /// Whether the awaited part has begun to arrive and can continue in its current buffer, because it fits or because
    /// the buffer was already grown for it.
    fn fits_in_buffer(&self) -> bool {
        let len = self.bytes.len();
        let capacity = self.bytes.capacity();
        0 < len && len < capacity && (capacity >= self.awaited_bytes || capacity > self.target_size)
    }

    /// Lends out the buffers for the next receive, which returns them through `return_buffer`. All complete frames must
    /// have been consumed.
    #[inline]
    pub fn lend_buffer(&mut self) -> RecvBuffer {
        self.lent_bytes = self.next_buffer_bytes();
        let limit = self.receive_limit();
        let aligned = self.awaits_large_payload().then(|| self.take_aligned_buffer(self.lent_bytes));
        let len = if aligned.is_some() { self.target_size } else { self.lent_bytes };
        // Replace the shared buffer if it is too small or more than twice as large as needed, unless a frame can
        // continue in it.
        if !(len..=2 * len).contains(&self.bytes.capacity()) && !self.fits_in_buffer() {
            self.replace_buffer(len);
        }
        RecvBuffer { aligned, bytes: take(&mut self.bytes), room: limit }
    }

    /// Returns how many bytes the next receive may add to the small-frame buffer without reading into a large payload.
    /// There is no limit unless a large frame is expected.
    fn receive_limit(&self) -> usize {
        let end = match &self.awaited_part {
            _ if self.one_by_one_remaining == 0 => return usize::MAX,
            AwaitedPart::LargePayload => return self.last_head_bytes,
            AwaitedPart::Body if is_large(&self.header) => self.awaited_bytes,
            AwaitedPart::Body => self.awaited_bytes + self.last_head_bytes,
            AwaitedPart::Header | AwaitedPart::Nothing => self.last_head_bytes,
        };
        end.saturating_sub(self.bytes.len())
    }

    /// Returns an aligned buffer of `len` bytes that contains the part of the large payload that has arrived, and the
    /// length of that part.
    fn take_aligned_buffer(&mut self, len: usize) -> (AlignedBuf, usize) {
        let (mut buffer, filled) = match self.aligned.take() {
            Some((buffer, filled)) if buffer.len() == len => (buffer, filled),
            smaller_buffer => {
                let arrived = smaller_buffer.as_ref().map_or(&[][..], |(buffer, filled)| &buffer[..*filled]);
                let mut buffer = self.pool.take(len);
                buffer.truncate(len);
                buffer[..arrived.len()].copy_from_slice(arrived);
                (buffer, arrived.len())
            }
        };
        let copied = self.bytes.len().min(len - filled);
        self.bytes.copy_to_slice(&mut buffer[filled..filled + copied]);
        (buffer, filled + copied)
    }

    /// Gives `bytes` a capacity of at least `len` and not much more, in memory that no payload refers to.
    fn replace_buffer(&mut self, len: usize) {
        let try_reuse =
            |bytes: &mut BytesMut| bytes.try_reclaim(len - bytes.len()) && bytes.capacity() <= 2 * len;
        if try_reuse(&mut self.bytes) {
            return;
        }
        let mut next_buffer = take(&mut self.spare);
        if !try_reuse(&mut next_buffer) {
            next_buffer = BytesMut::with_capacity(len);
        }
        if !self.bytes.is_empty() {
            next_buffer.extend_from_slice(&self.bytes);
        }
        self.spare = replace(&mut self.bytes, next_buffer);
        self.spare.clear();
    }

    /// Takes back the lent buffers after a receive has written `bytes` bytes into them.
    #[inline]
    pub fn return_buffer(&mut self, buffer: RecvBuffer, bytes: usize) {
        self.adapt_size(bytes, buffer.free() == 0 && self.one_by_one_remaining == 0);
        (self.aligned, self.bytes) = (buffer.aligned, buffer.bytes);
    }

    /// Appends bytes that a byte layer (TLS) has decoded. They may exceed the free space in the buffers, because the
    /// layer releases an entire record when its last byte arrives.
    pub(crate) fn push(&mut self, decoded: &[u8]) {
        // Fill the aligned buffer of a large payload first, if there is one. The rest goes to the shared buffer.
        let mut aligned_target = RecvBuffer { aligned: self.aligned.take(), bytes: BytesMut::new(), room: 0 };
        self.bytes.extend_from_slice(&decoded[aligned_target.put(decoded)..]);
        self.aligned = aligned_target.aligned;
    }

    /// Allocates space for [`Self::push`], as [`Self::lend_buffer`] does for a receive.
    pub(crate) fn prepare_push(&mut self) {
        let buffer = self.lend_buffer();
        (self.aligned, self.bytes) = (buffer.aligned, buffer.bytes);
    }

    /// Returns the raw bytes received so far. Only meaningful until the first frame has a complete and valid header.
    pub fn first_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Adapts the size of future buffers after a receive of `bytes` bytes. `is_full` says whether that receive filled
    /// its buffer.
    #[inline]
    pub(crate) fn adapt_size(&mut self, bytes: usize, is_full: bool) {
        if is_full {
            self.target_size = (self.target_size * 2).min(self.size_max);
            self.underfilled_receives = 0;
        } else if bytes < self.target_size / 4 && self.target_size > self.size_min {
            self.underfilled_receives += 1;
            if self.underfilled_receives >= SHRINK_AFTER_RECEIVES {
                self.target_size = (self.target_size / 2).max(self.size_min);
                self.underfilled_receives = 0;
            }
        } else {
            self.underfilled_receives = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tidelog_protocol::frame::{put_frame, put_frame_head};
    use tidelog_types::limits::PAGE_BYTES;

    /// The metadata and the payload of a frame.
    type Frame = (Vec<u8>, Vec<u8>);

    fn inbound(size_max: usize) -> Inbound {
        Inbound::new(BufferPool::new(0), 4096, size_max)
    }

    /// Returns a frame with `payload` bytes of payload and `meta` bytes of metadata. With a payload, the metadata is
    /// reduced to at most 128 bytes.
    fn frame(meta: usize, payload: usize) -> Frame {
        let pattern = |len| (0..len).map(|i| ((i + len) % 251) as u8).collect();
        (pattern(if payload > 0 { meta % 129 } else { meta }), pattern(payload))
    }

    /// Encodes frames as they would arrive on a connection.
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

    /// Receives up to `bytes_max` bytes from the front of `rest`.
    fn receive(inbound: &mut Inbound, rest: &mut &[u8], bytes_max: usize) {
        let mut buffer = inbound.lend_buffer();
        let bytes = buffer.put(&rest[..bytes_max.min(rest.len())]);
        assert!(bytes > 0, "the buffer has free space");
        rest.advance(bytes);
        inbound.return_buffer(buffer, bytes);
    }

    /// Consumes the complete frames, and returns the metadata and the payload of each.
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
            fn frames_are_intact_for_any_stream_split(
                // The metadata size and the payload size of each frame.
                sizes in prop::collection::vec(
                    (prop_oneof![0usize..300, 0usize..40_000], prop_oneof![0usize..2, 0usize..20_000, 16_000usize..90_000]),
                    1..12,
                ),
                // The size limit of each receive, and a selector that passes one in eight through `push`, as TLS does.
                splits in prop::collection::vec((prop_oneof![1usize..200, 1usize..90_000], 0u8..8), 1..50),
            ) {
                let frames: Vec<Frame> = sizes.into_iter().map(|(meta, payload)| frame(meta, payload)).collect();
                let mut inbound = inbound(32 << 10);
                let bytes = stream(&frames);
                let mut rest = &bytes[..];
                let mut splits = splits.iter().cycle();
                let mut received = Vec::new();
                while !rest.is_empty() {
                    match *splits.next().unwrap() {
                        (bytes_max, 0) => {
                            inbound.prepare_push();
    let decoded = rest.split_off(..bytes_max.min(rest.len())).unwrap();
    decoded.chunks(16 << 10).for_each(|record| inbound.push(record));
                        }
                        (bytes_max, _) => receive(&mut inbound, &mut rest, bytes_max),
                    }
                    received.extend(complete_frames(&mut inbound));
                }
                prop_assert!(received.len() == frames.len() && !inbound.is_partial());
                // Later receives must not have overwritten the payloads.
                for ((meta, payload), (sent_meta, sent_payload)) in received.iter().zip(&frames) {
                    prop_assert!(*meta == *sent_meta && *payload == *sent_payload);
                    prop_assert!(payload.len() < LARGE_PAYLOAD_BYTES || payload.as_ptr().addr() % PAGE_BYTES == 0);
                }
            }

            #[test]
            fn garbage_returns_error_without_panic(bytes in prop::collection::vec(any::<u8>(), 64..400)) {
                let mut inbound = inbound(4096);
                receive(&mut inbound, &mut &bytes[..], usize::MAX);
                prop_assert!(inbound.frame().is_err());
            }
        }

    #[test]
    fn large_payloads_after_the_first_are_not_copied() {
        let large = |bytes| frame(64, bytes);
        let small = frame(64, 0);
        let frames = [large(20_000), large(16_384), small.clone(), small, large(60_000), large(200_000)];
        let mut inbound = inbound(65536);
        let bytes = stream(&frames);
        let mut rest = &bytes[..];
        let mut copied_bytes = 0;
        let mut payloads = Vec::new();
        while !rest.is_empty() {
            let mut buffer = inbound.lend_buffer();
            let aligned_address = buffer.aligned.as_ref().map(|(aligned, _)| aligned.as_ptr());
            // Any bytes that are in a newly lent aligned buffer were copied there from the shared buffer.
            if !payloads.is_empty() {
                copied_bytes += buffer.aligned.as_ref().map_or(0, |(_, filled)| *filled);
            }
            let bytes = buffer.put(rest);
            rest.advance(bytes);
            inbound.return_buffer(buffer, bytes);
            for (_, payload) in complete_frames(&mut inbound) {
                assert!(payload.is_empty() || Some(payload.as_ptr()) == aligned_address);
                payloads.push(payload);
            }
        }
        assert_eq!((payloads.len(), copied_bytes), (frames.len(), 0));
    }

    #[test]
    fn small_frames_alternate_between_two_buffers() {
        let mut inbound = inbound(65536);
        let bytes = stream(&[frame(0, 1024)]);
        let mut addresses = std::collections::BTreeSet::new();
        let mut buffer = inbound.lend_buffer();
        // These allocations would reuse the memory of any freed buffer, so a reallocated buffer gets a new address.
        let mut fillers = Vec::new();
        for _ in 0..20 {
            buffer.put(&bytes);
            inbound.return_buffer(buffer, bytes.len());
            let frames = complete_frames(&mut inbound);
            // A server begins its next receive before it has used the payload.
            buffer = inbound.lend_buffer();
            addresses.insert(frames[0].1.as_ptr());
            drop(frames);
            fillers.push(Vec::<u8>::with_capacity(4096));
        }
        assert_eq!(addresses.len(), 2);
    }

    #[test]
    fn buffer_grows_with_received_bytes_not_announced_length() {
        let mut inbound = inbound(65536);
        let bytes = stream(&[frame(0, 2 << 20)]);
        let mut rest = &bytes[..];
        let mut frames = Vec::new();
        while !rest.is_empty() {
            let arrived = bytes.len() - rest.len();
            let buffer_bytes = inbound.next_buffer_bytes();
            receive(&mut inbound, &mut rest, 10_000);
            assert!(
                inbound.lent_bytes() == buffer_bytes
                    && buffer_bytes <= BUFFER_GROWTH_FACTOR * arrived.max(8192),
                "a buffer of {buffer_bytes} bytes after {arrived} bytes have arrived"
            );
            frames.extend(complete_frames(&mut inbound));
        }
        assert_eq!((frames[0].1.len(), inbound.lent_bytes()), (2 << 20, 2 << 20));
    }

    #[test]
    fn buffers_grow_and_shrink_with_traffic() {
        let mut inbound = inbound(65536);
        let mut frames = Vec::new();
        (0..1024).for_each(|_| put_frame(&mut frames, FrameKind::Keepalive, [0; 5], &[]));
        // Returns the buffer size after `receives` receives of up to `bytes` bytes each.
        let mut size_after = |receives, bytes| {
            for _ in 0..receives {
                receive(&mut inbound, &mut &frames[..], bytes);
                complete_frames(&mut inbound);
            }
            inbound.next_buffer_bytes()
        };
        assert_eq!(size_after(8, usize::MAX), 65536, "grown to the bound");
        assert_eq!(size_after(200, 64), 4096, "shrunk again");
        assert!(inbound.lend_buffer().free() <= 2 * 4096);
    }
}
