//! The growing batch, to which records are added.
//!
//! Records are copied once, into aligned chunks that go unchanged to the disk and to the peers. Large ones are borrowed
//! instead (`chunk`). A record never crosses two chunks. If one does not fit, a padding record fills the chunk up to
//! the next page boundary, where it ends. The first chunk is as large as recent batches were, and later ones double.
//! `spans` has the lists for the footer.

use crate::batch::chunk::Chunk;
use crate::batch::frozen::{BatchExtent, BatchIdentity, BatchLink, FrozenBatch, OffsetPieces};
use crate::batch::headers::HeadersChecksum;
use crate::batch::layout::{RecordClass, RecordShape, in_pages, measure};
use crate::batch::spans::{BatchSpans, ENTRY_SPANS_MAX, EntrySpan, SPANS_MAX};
use crate::format::{
    BATCH_HEADER_BYTES, BatchHeader, FLAG_DONE, FLAG_MARKER, FLAG_OPEN, Footer, SPAN_BYTES, footer_bytes,
};
use crate::index::partition::PartitionLog;
use bytes::Bytes;
use tidelog_io::BufferPool;
use tidelog_types::limits::{APPEND_BYTES_MAX, BATCH_BYTES_MAX, PAGE_BYTES, RECORD_ALIGN};
use tidelog_types::record::HEADER_BYTES;
use tidelog_types::{Lsn, PartitionId, RecordHeader, RecordKind, Ticket, checksum};

/// Maximum bytes of a batch that are reserved for control records.
const CONTROL_BYTES_MAX: usize = 256 << 10;
const CHUNK_DOUBLING_MAX: usize = 1 << 20;
const ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];

/// A placement of records that [`GrowingBatch::plan`] has found to fit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecordPlacement {
    /// The minimum size of a new chunk that must be added first, if any.
    chunk: Option<usize>,
}

/// The batch that is being filled.
#[derive(Debug)]
pub(crate) struct GrowingBatch {
    pub(crate) lsn: Lsn,
    pub(crate) seq: u64,
    pool: BufferPool,
    /// Maximum bytes of this batch, footer included.
    limit: usize,
    /// Bytes at the end that entries may not use.
    reserve: usize,
    chunks: Vec<Chunk>,
    /// The offset of the next record, or 0 while the batch is empty.
    at: usize,
    records: u32,
    records_crc: HeadersChecksum,
    payload_bytes: u64,
    spans: BatchSpans,
    tickets: Vec<(PartitionId, Ticket)>,
    /// Empty ticket lists of earlier batches, kept for reuse.
    ticket_lists: Vec<Vec<(PartitionId, Ticket)>>,
    /// The size of the next first chunk.
    predicted: usize,
    /// Bytes of memory that the batch holds.
    held: usize,
    /// Bytes of the batch that are borrowed.
    borrowed: usize,
}

impl GrowingBatch {
    pub(crate) fn new(pool: BufferPool, lsn: Lsn, seq: u64) -> GrowingBatch {
        GrowingBatch {
            lsn,
            seq,
            pool,
            limit: 0,
            reserve: 0,
            chunks: Vec::new(),
            at: 0,
            records: 0,
            records_crc: HeadersChecksum::default(),
            payload_bytes: 0,
            spans: BatchSpans::default(),
            tickets: Vec::new(),
            ticket_lists: Vec::new(),
            predicted: 2 * PAGE_BYTES,
            held: 0,
            borrowed: 0,
        }
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.at == 0
    }

    /// The batch's length so far, without a footer.
    pub(crate) fn bytes(&self) -> usize {
        self.at
    }

    /// Moves the batch, while it is empty, to `lsn`, where it may take `limit` bytes.
    pub(crate) fn place_at(&mut self, lsn: Lsn, limit: usize) {
        assert!(self.is_empty(), "the positions of a batch's records are handed out while it grows");
        self.lsn = lsn;
        self.limit = limit;
        self.reserve = reserve(limit);
    }

    /// Whether a footer with `more` further spans still fits when the records end at `end`.
    #[inline(always)]
    fn fits(&self, end: usize, more: usize, class: RecordClass) -> bool {
        let (spans_max, reserve) = match class {
            RecordClass::Bulk | RecordClass::Room => (ENTRY_SPANS_MAX, self.reserve),
            RecordClass::Control => (SPANS_MAX, 0),
        };
        let footer = in_pages(self.spans.footer_bytes(more));
        self.spans.own().len() + more <= spans_max && in_pages(end) + footer + reserve <= self.limit
    }

    /// Plans the placement of records of these shapes, which add at most `spans` spans. Returns `None` unless all fit.
    #[inline(always)]
    pub(crate) fn plan(
        &self,
        shapes: impl Iterator<Item = RecordShape>,
        spans: usize,
        class: RecordClass,
    ) -> Option<RecordPlacement> {
        let at = self.at.max(BATCH_HEADER_BYTES);
        let (bytes, borrowed) = measure(shapes);
        let (end, chunk) = match self.chunks.last() {
            None => (at + bytes, Some(at + bytes - borrowed)),
            Some(chunk) if at + bytes - borrowed <= chunk.end() => (at + bytes, None),
            Some(_) => (in_pages(at) + bytes, Some(bytes - borrowed)),
        };
        self.fits(end, spans, class).then_some(RecordPlacement { chunk })
    }

    /// The payload size of one record that is guaranteed to fit.
    #[inline]
    pub(crate) fn room(&self) -> usize {
        let used = in_pages(self.at) + in_pages(self.spans.footer_bytes(1)) + self.reserve + 3 * PAGE_BYTES;
        if self.spans.own().len() < ENTRY_SPANS_MAX { self.limit.saturating_sub(used) } else { 0 }
    }

    /// The record bytes that are guaranteed to fit an empty batch of `limit` bytes, even if the previous batch had the
    /// maximum number of spans.
    pub(crate) const fn room_of_empty(limit: usize) -> usize {
        let most = limit / (HEADER_BYTES + SPAN_BYTES);
        let spans = if most < SPANS_MAX { most } else { SPANS_MAX };
        limit.saturating_sub(reserve(limit) + in_pages(footer_bytes(1 + spans)) + 4 * PAGE_BYTES)
    }

    pub(crate) fn limit(&self) -> usize {
        self.limit
    }

    /// Whether the batch, which is empty, has room for its footer.
    pub(crate) fn takes_marker(&self) -> bool {
        self.fits(PAGE_BYTES, 0, RecordClass::Control)
    }

    /// Allocates the plan's chunk. The caller must put all records of the plan next.
    #[inline]
    pub(crate) fn begin(&mut self, plan: RecordPlacement) {
        if let Some(need) = plan.chunk {
            self.grow(need);
        }
    }

    #[inline(never)]
    fn grow(&mut self, need: usize) {
        if self.at == 0 {
            self.add_chunk(0, need.max(self.predicted));
            self.at = BATCH_HEADER_BYTES;
        } else {
            let start = in_pages(self.at);
            self.pad(start - self.at);
            self.close_chunk();
            self.add_chunk(start, need.max((start - self.borrowed).min(CHUNK_DOUBLING_MAX)));
        }
    }

    #[inline(always)]
    fn add_chunk(&mut self, start: usize, bytes: usize) {
        // Use a whole size class of the pool, which would allocate that much anyway.
        let buffer = self.pool.take(bytes.next_power_of_two());
        self.held += buffer.len();
        self.chunks.push(Chunk::new(start, buffer));
    }

    /// Ends the last chunk at the page that `at` has reached.
    fn close_chunk(&mut self) {
        if let Some(chunk) = self.chunks.last_mut() {
            chunk.close(self.at);
        }
    }

    /// The next `bytes` bytes of the last chunk.
    #[inline(always)]
    fn next(&mut self, bytes: usize) -> &mut [u8] {
        let at = self.at;
        self.at += bytes;
        self.chunks.last_mut().expect("a plan made a chunk").slot(at, bytes)
    }

    /// Counts a record that was put, by its encoded header and the bytes of its payload.
    #[inline(always)]
    pub(crate) fn count(&mut self, record: &[u8], payload: usize) {
        self.records += 1;
        self.records_crc.add(record);
        self.payload_bytes += payload as u64;
    }

    fn pad(&mut self, bytes: usize) {
        if bytes == 0 {
            return;
        }
        let zeros = &ZEROS[..bytes - HEADER_BYTES];
        let header = RecordHeader {
            payload_len: zeros.len() as u32, // below a page
            payload_crc: checksum(zeros),
            ..RecordHeader::new(RecordKind::Pad, PartitionId(0))
        };
        self.put_head(&header);
        self.next(zeros.len()).fill(0);
        self.exclude_from_payload(zeros.len());
    }

    /// Pads the batch until the offset `ahead` bytes further has the place in its page that `bytes` have in memory.
    fn pad_for(&mut self, bytes: &Bytes, ahead: usize) {
        self.pad(bytes.as_ptr().addr().wrapping_sub(self.at + ahead) % PAGE_BYTES);
    }

    fn borrow(&mut self, bytes: &Bytes, pages: usize) {
        self.chunks.last_mut().expect("a plan made a chunk").borrow(self.at, bytes);
        self.at += bytes.len();
        self.borrowed += pages;
        // The size class of a buffer of the pool.
        self.held += bytes.len().next_power_of_two();
    }

    /// Encodes a record's header, and returns its offset.
    #[inline(always)]
    fn put_head(&mut self, header: &RecordHeader) -> usize {
        let offset = self.at;
        let head = self.next(header.head_bytes());
        header.encode(head);
        let first: [u8; HEADER_BYTES] = *head.first_chunk().expect("a record has a header");
        self.count(&first, header.payload_len as usize);
        offset
    }

    /// Ends the record whose payload was put last.
    fn put_zeros(&mut self) {
        let zeros = self.at.wrapping_neg() % RECORD_ALIGN;
        if zeros > 0 {
            self.next(zeros).fill(0);
        }
    }

    /// Encodes a record into the batch and returns its offset.
    pub(crate) fn put(&mut self, header: &RecordHeader, payload: &[u8]) -> usize {
        let offset = self.put_head(header);
        self.next(payload.len()).copy_from_slice(payload);
        self.put_zeros();
        offset
    }

    /// Like [`Self::put`], but frames `records` as the payload, and computes its checksum.
    pub(crate) fn put_framed<'r>(
        &mut self,
        header: &RecordHeader,
        records: impl Iterator<Item = &'r [u8]>,
    ) -> usize {
        let (offset, shape) = (self.at, RecordShape::of(header));
        let payload = &mut self.next(shape.head + shape.payload)[shape.head..];
        tidelog_types::frame_records(payload, records);
        let payload_crc = checksum(payload);
        self.at = offset;
        self.put_head(&RecordHeader { payload_crc, ..*header });
        self.at += shape.payload;
        self.put_zeros();
        offset
    }

    /// Like [`Self::put`], for a shape that borrows its payload. The payload must begin at a multiple of 64 in memory.
    pub(crate) fn put_borrowing(
        &mut self,
        header: &RecordHeader,
        payload: &Bytes,
        shape: RecordShape,
    ) -> usize {
        self.pad_for(payload, shape.head);
        let offset = self.put_head(header);
        self.borrow(payload, shape.borrowed);
        self.put_zeros();
        offset
    }

    /// Copies an already encoded record and returns its offset.
    pub(crate) fn put_encoded(&mut self, record: &[u8], shape: RecordShape) -> usize {
        let offset = self.at;
        self.next(record.len()).copy_from_slice(record);
        self.count(record, shape.payload);
        offset
    }

    /// Copies or borrows encoded records, as `shape` says, and returns their offset. The caller must [count](Self::count)
    /// each of them. Borrowed records must begin at a multiple of 64 in memory.
    #[inline]
    pub(crate) fn put_run(&mut self, records: &Bytes, shape: RecordShape) -> usize {
        if shape.borrowed > 0 {
            self.pad_for(records, 0);
            self.borrow(records, shape.borrowed);
        } else {
            self.next(records.len()).copy_from_slice(records);
        }
        self.at - records.len()
    }

    /// Adds an entry to the footer.
    #[inline(always)]
    pub(crate) fn span_entry(&mut self, log: &mut PartitionLog, entry: &EntrySpan) {
        self.spans.entry(self.seq, log, entry);
    }

    /// Puts a control record, with its span.
    pub(crate) fn put_control(&mut self, header: &RecordHeader) {
        self.put_local(header, &[]);
    }

    /// Puts a record that is local to this WAL, with its span, and returns its offset.
    pub(crate) fn put_local(&mut self, header: &RecordHeader, payload: &[u8]) -> usize {
        let offset = self.put(header, payload);
        self.exclude_from_payload(payload.len());
        self.spans.control(header, offset);
        offset
    }

    /// Excludes `bytes` of the last record from the payload count, because they are not new client data.
    pub(crate) fn exclude_from_payload(&mut self, bytes: usize) {
        self.payload_bytes -= bytes as u64;
    }

    /// Remembers which ticket becomes durable with this batch.
    #[inline]
    pub(crate) fn ticket(&mut self, partition: PartitionId, log: &mut PartitionLog, ticket: Ticket) {
        assert!(ticket > log.ticket, "tickets of a replica increase: durability is told by them");
        log.ticket = ticket;
        let (seq, at) = log.ticket_slot;
        if seq == self.seq
            && let Some(slot) = self.tickets.get_mut(at as usize)
        {
            slot.1 = ticket;
            return;
        }
        log.ticket_slot = (self.seq, self.tickets.len() as u32); // at most one a record
        self.tickets.push((partition, ticket));
    }

    /// Partitions with tickets in this batch.
    pub(crate) fn touched(&self) -> impl Iterator<Item = PartitionId> {
        self.tickets.iter().map(|t| t.0)
    }

    /// Finishes the batch and begins the next one, which has no position until [`Self::place_at`] is called.
    #[inline(always)]
    pub(crate) fn freeze(&mut self, identity: &BatchIdentity, prev: BatchLink, flags: u32) -> FrozenBatch {
        if self.at == 0 {
            let need = PAGE_BYTES + self.spans.footer_bytes(0);
            self.begin(RecordPlacement { chunk: Some(need) });
        }
        let records_end = self.at;
        let footer_len = self.spans.footer_bytes(0);
        // The footer is never in the first page, so that one unreadable page cannot erase all evidence of a batch.
        let mut footer_offset = records_end.max(PAGE_BYTES);
        if footer_offset + footer_len > self.chunks.last().map_or(0, Chunk::end) {
            footer_offset = in_pages(records_end);
            self.next(footer_offset - records_end).fill(0);
            self.close_chunk();
            self.add_chunk(footer_offset, footer_len);
        }
        let total = in_pages(footer_offset + footer_len);
        assert!(total <= self.limit, "a batch never runs past its segment");

        let header = BatchHeader {
            crc: 0,
            flags,
            store: identity.store,
            segment_seq: identity.segment_seq,
            epoch: identity.epoch,
            lsn: self.lsn,
            batch_seq: self.seq,
            prev: prev.lsn,
            durable: identity.durable,
            checkpoint: identity.checkpoints.0,
            older_checkpoint: identity.checkpoints.1,
            total_len: total as u32,             // at most BATCH_BYTES_MAX
            footer_offset: footer_offset as u32, // below it
            record_count: self.records,
            records_crc: self.records_crc.take(),
            prev_crc: prev.crc,
            wall: identity.wall,
        };
        assert!(
            flags & (FLAG_MARKER | FLAG_OPEN | FLAG_DONE) != 0 || self.records > 0,
            "a batch without records says why it is there"
        );
        let crc = header.encode(self.chunks.first_mut().expect("begun above").front());
        let footer = Footer {
            store: identity.store,
            segment_seq: identity.segment_seq,
            lsn: self.lsn,
            batch_seq: self.seq,
            echo_batch_seq: self.spans.echo_seq(),
            header_crc: crc,
            own: Vec::new(),
            echo: Vec::new(),
        };
        let mut last = self.chunks.pop().expect("begun above");
        last.slot(self.at, total - self.at).fill(0);
        footer.encode_into(self.spans.own(), self.spans.echo(), last.slot(footer_offset, footer_len));
        last.close(total);
        let count = self.chunks.iter().map(Chunk::pieces_max).sum::<usize>() + last.pieces_max();
        let (mut pages, mut pieces) = (Vec::with_capacity(count), OffsetPieces::with_capacity(count));
        if !self.chunks.is_empty() {
            self.chunks.drain(..).for_each(|chunk| chunk.freeze(&mut pages, &mut pieces));
        }
        last.freeze(&mut pages, &mut pieces);

        let link = BatchLink { lsn: self.lsn, crc, seq: self.seq };
        self.predicted = (total - self.borrowed).max(self.predicted - self.predicted / 8);
        self.spans.next_batch(self.seq);
        self.lsn = self.lsn.plus(total as u64);
        self.seq += 1;
        (self.limit, self.at, self.borrowed) = (0, 0, 0);
        FrozenBatch {
            extent: BatchExtent {
                link,
                bytes: total as u64,
                held: std::mem::take(&mut self.held),
                payload_bytes: std::mem::take(&mut self.payload_bytes),
                records: std::mem::take(&mut self.records),
            },
            pages,
            pieces,
            tickets: std::mem::replace(&mut self.tickets, self.ticket_lists.pop().unwrap_or_default()),
        }
    }

    /// Takes an emptied ticket list back for reuse.
    pub(crate) fn recycle(&mut self, mut tickets: Vec<(PartitionId, Ticket)>) {
        tickets.clear();
        self.ticket_lists.push(tickets);
    }
}

/// Bytes of a batch of `limit` bytes that only control records may use.
const fn reserve(limit: usize) -> usize {
    let part = limit / 16;
    let part = if part < CONTROL_BYTES_MAX { part } else { CONTROL_BYTES_MAX };
    in_pages(part)
}

const _: () = assert!(
    GrowingBatch::room_of_empty(BATCH_BYTES_MAX) >= APPEND_BYTES_MAX,
    "any append message fits an empty batch, whatever the batch before it held"
);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::layout::whole_pages;
    use proptest::prelude::*;
    use tidelog_types::limits::LARGE_PAYLOAD_BYTES;
    use tidelog_types::record::Extension;
    use tidelog_types::{Generation, Incarnation, Index, NodeId, Offset, ReplicatedMs, WallMs};

    const STORE: Incarnation = Incarnation(0x1122_3344_5566_7788);

    fn growing(lsn: u64, seq: u64, limit: usize) -> GrowingBatch {
        let mut growing = GrowingBatch::new(BufferPool::new(1 << 20), Lsn(lsn), seq);
        growing.place_at(Lsn(lsn), limit);
        growing
    }

    fn identity(durable: u64) -> BatchIdentity {
        let (store, wall) = (STORE, WallMs(1_790_000_000_123));
        BatchIdentity {
            store,
            segment_seq: 2,
            epoch: 2,
            durable: Lsn(durable),
            checkpoints: Default::default(),
            wall,
        }
    }

    fn entry(index: u64, generation: u64, prev: u64, payload: &[u8], extended: bool) -> RecordHeader {
        RecordHeader {
            index: Index(index),
            generation: Generation(generation),
            prev_generation: Generation(prev),
            offset: Offset(5),
            timestamp: ReplicatedMs(1_790_000_000_000),
            cluster: 0xc1a5_7e12,
            payload_len: payload.len() as u32,
            payload_crc: crc32c::crc32c(payload),
            extension: extended.then_some(Extension([4, 9, 0, 0, 0, 0, 0])),
            ..RecordHeader::new(RecordKind::Data, PartitionId(3))
        }
    }

    fn put(
        growing: &mut GrowingBatch,
        log: &mut PartitionLog,
        header: &RecordHeader,
        payload: &[u8],
    ) -> bool {
        put_as(growing, log, header, RecordShape::of(header), |growing| growing.put(header, payload))
    }

    /// A copy of `bytes` that begins `at` bytes behind the start of a page.
    fn placed(bytes: &[u8], at: usize) -> Bytes {
        let mut buffer = BufferPool::new(0).take(at + bytes.len());
        buffer[at..][..bytes.len()].copy_from_slice(bytes);
        buffer.freeze().slice(at..at + bytes.len())
    }

    /// Borrows a payload as a leader does, or the whole record as a follower does. Its memory begins `at` in a page.
    fn borrow(
        growing: &mut GrowingBatch,
        log: &mut PartitionLog,
        header: &RecordHeader,
        payload: &[u8],
        at: Option<usize>,
    ) -> bool {
        let Some(at) = at else {
            let payload = placed(payload, 0);
            let shape = RecordShape { borrowed: whole_pages(&payload).len(), ..RecordShape::of(header) };
            return put_as(growing, log, header, shape, |growing| {
                growing.put_borrowing(header, &payload, shape)
            });
        };
        let record = placed(&header.with_payload(payload), at);
        let shape = RecordShape { head: 0, payload: record.len(), borrowed: whole_pages(&record).len() };
        put_as(growing, log, header, shape, |growing| {
            let offset = growing.put_run(&record, shape);
            growing.count(&record, payload.len());
            offset
        })
    }

    fn put_as(
        growing: &mut GrowingBatch,
        log: &mut PartitionLog,
        header: &RecordHeader,
        shape: RecordShape,
        put: impl FnOnce(&mut GrowingBatch) -> usize,
    ) -> bool {
        let Some(plan) = growing.plan(std::iter::once(shape), 1, RecordClass::Bulk) else { return false };
        growing.begin(plan);
        let offset = put(growing);
        let span = EntrySpan {
            partition: header.partition,
            generation: header.generation,
            index: header.index,
            offset,
            kind: RecordKind::Data,
        };
        growing.span_entry(log, &span);
        true
    }

    fn bytes(frozen: &FrozenBatch) -> Vec<u8> {
        let mut all = Vec::new();
        for (start, piece) in &frozen.pieces {
            assert_eq!(*start, all.len());
            all.extend_from_slice(piece);
        }
        assert!(frozen.pages.iter().all(|pages| !pages.is_empty() && whole_pages(pages) == (0..pages.len())));
        assert!(frozen.pages.concat() == all, "the disk and the readers get the same bytes");
        assert_eq!(all.len() as u64, frozen.extent.bytes);
        all
    }

    /// The encoder writes exactly the example in `docs/formats/batch.md`.
    #[test]
    fn the_documents_example() {
        let document = include_str!("../../pages/batch.txt");
        let mut growing = growing(0x40_2000, 5, 1 << 20);
        let mut log = PartitionLog::default();
        assert!(put(&mut growing, &mut log, &entry(6, 1, 1, b"", false), b""));
        let before = growing.freeze(&identity(0x40_2000), BatchLink::default(), FLAG_OPEN | FLAG_DONE);
        growing.place_at(before.extent.end(), 1 << 20);
        let hard_state = RecordHeader {
            cluster: 0xc1a5_7e12,
            ..RecordHeader::hard_state(PartitionId(3), Generation(2), Some(NodeId(1)))
        };
        let plan =
            growing.plan(std::iter::once(RecordShape::of(&hard_state)), 1, RecordClass::Control).unwrap();
        growing.begin(plan);
        growing.put_control(&hard_state);
        assert!(put(&mut growing, &mut log, &entry(7, 2, 1, b"hello", true), b"hello"));
        let link = BatchLink { crc: 0xb0a7_0001, ..before.extent.link };
        let got = bytes(&growing.freeze(&identity(0x40_3000), link, 0));
        crate::worked::pinned(document, 0, &got);
    }

    #[test]
    fn overhead_of_small_records_is_under_a_tenth() {
        let mut growing = growing(8192, 1, 4 << 20);
        let mut log = PartitionLog::default();
        let payload = [7; 1024];
        for _ in 0..2 {
            for i in 0..256 {
                assert!(put(&mut growing, &mut log, &entry(i + 1, 1, 1, &payload, false), &payload));
                if i == 0 {
                    log.footer_span = (growing.seq, 0)
                }
            }
            let frozen = growing.freeze(&identity(8192), BatchLink::default(), 0);
            assert!(frozen.extent.bytes as f64 <= 1.1 * 256.0 * 1024.0, "{} bytes", frozen.extent.bytes);
            growing.place_at(frozen.extent.end(), 4 << 20);
        }
    }

    proptest! {
        /// Records come out whole and in order, whether copied or borrowed, and the batch keeps its limit.
        #[test]
        fn batches_are_what_was_put(
            lens in proptest::collection::vec((prop_oneof![Just(0), 0usize..5000], 0usize..400, any::<bool>()), 1..60),
            limit in 16usize..256,
        ) {
            let limit = limit * PAGE_BYTES;
            let mut growing = growing(8192, 1, limit);
            let mut log = PartitionLog::default();
            let mut put_in = Vec::new();
            for (i, (len, way, extended)) in lens.iter().enumerate() {
                let len = if *way < 150 { len + LARGE_PAYLOAD_BYTES } else { *len };
                let payload: Vec<u8> = (i..i + len).map(|at| (at % 251) as u8).collect();
                let header = entry(i as u64 + 1, 1, 1, &payload, *extended);
                let room = growing.room();
                let fits = match *way {
                    0..64 => borrow(&mut growing, &mut log, &header, &payload, Some(way * RECORD_ALIGN)),
                    64..128 => borrow(&mut growing, &mut log, &header, &payload, None),
                    _ => put(&mut growing, &mut log, &header, &payload),
                };
                if fits {
                    put_in.push((header, payload));
                } else {
                    // A room of zero promises nothing, also for an empty payload.
                    prop_assert!(room < len.max(1), "room {} for {}", room, len);
                    break;
                }
            }
            let frozen = growing.freeze(&identity(8192), BatchLink::default(), FLAG_OPEN);
            let all = bytes(&frozen);
            prop_assert!(all.len() <= limit);
            let header = BatchHeader::decode(&all).unwrap();
            prop_assert_eq!(crate::scan::scanner::check_records(&all, &header), Ok(()));
            let mut out = Vec::new();
            for (_, record, payload, _) in crate::scan::scanner::records_of(&all, &header) {
                if record.kind == RecordKind::Pad { continue }
                out.push((record, payload.to_vec()));
            }
            prop_assert_eq!(&out, &put_in);
            let footer = Footer::decode(&all[header.footer_offset as usize..]).unwrap();
            let held: u32 = footer.own.iter().map(|s| s.count).sum();
            prop_assert_eq!((footer.own.len(), held as usize), (usize::from(!put_in.is_empty()), put_in.len()));
        }
    }
}
