//! The growing batch, which collects records for the next write.
//!
//! Records are copied once, into aligned chunks that go unchanged to the disk and to the peers. Large records are
//! *borrowed* instead, which means that they are written from the caller's memory (see `chunk`). A record never crosses
//! a chunk boundary. If a record does not fit, a padding record fills the chunk up to the next page boundary, where the
//! chunk then ends. The first chunk is as large as recent batches were, and later chunks double in size. `spans` builds
//! the footer's list of the records.
//!
//! A part of each batch is reserved for control records, so that they still fit when entries have filled the batch.

use crate::batch::chunk::Chunk;
use crate::batch::frozen::{BatchExtent, BatchIdentity, BatchPointer, FrozenBatch, OffsetBuffers};
use crate::batch::headers::HeadersChecksum;
use crate::batch::layout::{RecordClass, RecordShape, measure, round_up_to_page};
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
/// The size at which chunks stop doubling.
const CHUNK_DOUBLING_MAX: usize = 1 << 20;
const ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];

/// A placement of records that [`GrowingBatch::plan`] has found to fit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecordPlacement {
    /// The minimum size of a new chunk that must be added first, if any.
    new_chunk_bytes: Option<usize>,
}

/// The batch that is being filled.
#[derive(Debug)]
pub(crate) struct GrowingBatch {
    pub(crate) lsn: Lsn,
    pub(crate) seq: u64,
    pool: BufferPool,
    /// The maximum size of this batch, including its footer.
    limit: usize,
    /// The bytes at the end that only control records may use.
    reserve: usize,
    chunks: Vec<Chunk>,
    /// The offset of the next record, or 0 while the batch is empty.
    offset: usize,
    records: u32,
    records_crc: HeadersChecksum,
    payload_bytes: u64,
    spans: BatchSpans,
    /// The newest ticket of each partition in this batch. The tickets are reported when the batch is durable.
    tickets: Vec<(PartitionId, Ticket)>,
    /// Empty ticket lists of earlier batches, retained for reuse.
    spare_ticket_lists: Vec<Vec<(PartitionId, Ticket)>>,
    /// The size of the next batch's first chunk.
    predicted_bytes: usize,
    /// The bytes of memory that the batch keeps allocated.
    memory_bytes: usize,
    /// The bytes of the batch that are borrowed rather than copied.
    borrowed_bytes: usize,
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
            offset: 0,
            records: 0,
            records_crc: HeadersChecksum::default(),
            payload_bytes: 0,
            spans: BatchSpans::default(),
            tickets: Vec::new(),
            spare_ticket_lists: Vec::new(),
            predicted_bytes: 2 * PAGE_BYTES,
            memory_bytes: 0,
            borrowed_bytes: 0,
        }
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.offset == 0
    }

    /// The batch's length so far, without a footer.
    pub(crate) fn bytes(&self) -> usize {
        self.offset
    }

    /// Positions the empty batch at `lsn`, where it may take up to `limit` bytes.
    pub(crate) fn start_at(&mut self, lsn: Lsn, limit: usize) {
        assert!(self.is_empty(), "a batch cannot move once its records have LSNs");
        self.lsn = lsn;
        self.limit = limit;
        self.reserve = control_reserve(limit);
    }

    /// Whether a footer with `extra_spans` more spans still fits if the records end at `end`.
    #[inline(always)]
    fn fits(&self, end: usize, extra_spans: usize, class: RecordClass) -> bool {
        let (spans_max, reserve) = match class {
            RecordClass::Bulk | RecordClass::Reclaim => (ENTRY_SPANS_MAX, self.reserve),
            RecordClass::Control => (SPANS_MAX, 0),
        };
        let footer_len = round_up_to_page(self.spans.footer_bytes(extra_spans));
        self.spans.current().len() + extra_spans <= spans_max
            && round_up_to_page(end) + footer_len + reserve <= self.limit
    }

    /// Plans the placement of records of these shapes, which add at most `extra_spans` spans. Returns `None` unless all
    /// of the records fit.
    #[inline]
    pub(crate) fn plan(
        &self,
        shapes: impl Iterator<Item = RecordShape>,
        extra_spans: usize,
        class: RecordClass,
    ) -> Option<RecordPlacement> {
        let offset = self.offset.max(BATCH_HEADER_BYTES);
        let (bytes, borrowed_bytes) = measure(shapes);
        let (end, new_chunk_bytes) = match self.chunks.last() {
            None => (offset + bytes, Some(offset + bytes - borrowed_bytes)),
            Some(chunk) if offset + bytes - borrowed_bytes <= chunk.end() => (offset + bytes, None),
            Some(_) => (round_up_to_page(offset) + bytes, Some(bytes - borrowed_bytes)),
        };
        self.fits(end, extra_spans, class).then_some(RecordPlacement { new_chunk_bytes })
    }

    /// The payload size of one record that is guaranteed to fit.
    #[inline]
    pub(crate) fn room(&self) -> usize {
        let unavailable_bytes = round_up_to_page(self.offset)
            + round_up_to_page(self.spans.footer_bytes(1))
            + self.reserve
            + 3 * PAGE_BYTES;
        if self.spans.current().len() < ENTRY_SPANS_MAX {
            self.limit.saturating_sub(unavailable_bytes)
        } else {
            0
        }
    }

    /// The record bytes that are guaranteed to fit into an empty batch of `limit` bytes, even if its footer must repeat
    /// the maximum number of spans from the previous batch.
    pub(crate) const fn room_when_empty(limit: usize) -> usize {
        let records_max = limit / (HEADER_BYTES + SPAN_BYTES);
        let spans = if records_max < SPANS_MAX { records_max } else { SPANS_MAX };
        limit.saturating_sub(
            control_reserve(limit) + round_up_to_page(footer_bytes(1 + spans)) + 4 * PAGE_BYTES,
        )
    }

    pub(crate) fn limit(&self) -> usize {
        self.limit
    }

    /// Whether the empty batch has room for its footer, so that it can be written as a sync marker: a batch without
    /// entries, which records that the earlier batches are durable.
    pub(crate) fn fits_marker(&self) -> bool {
        self.fits(PAGE_BYTES, 0, RecordClass::Control)
    }

    /// Allocates the chunk that the plan needs, if any. The caller must then put all records of the plan.
    #[inline]
    pub(crate) fn apply_plan(&mut self, plan: RecordPlacement) {
        if let Some(min_bytes) = plan.new_chunk_bytes {
            self.grow(min_bytes);
        }
    }

    /// Adds a chunk of at least `min_bytes`, after padding and closing the current chunk if there is one.
    fn grow(&mut self, min_bytes: usize) {
        if self.offset == 0 {
            self.add_chunk(0, min_bytes.max(self.predicted_bytes));
            self.offset = BATCH_HEADER_BYTES;
        } else {
            let start = round_up_to_page(self.offset);
            self.pad(start - self.offset);
            self.close_chunk();
            self.add_chunk(start, min_bytes.max((start - self.borrowed_bytes).min(CHUNK_DOUBLING_MAX)));
        }
    }

    #[inline]
    fn add_chunk(&mut self, start: usize, bytes: usize) {
        // Use a whole size class of the pool, which would allocate that much anyway.
        let buffer = self.pool.take(bytes.next_power_of_two());
        self.memory_bytes += buffer.len();
        self.chunks.push(Chunk::new(start, buffer));
    }

    /// Ends the last chunk at the current offset, which must be a page boundary.
    fn close_chunk(&mut self) {
        if let Some(chunk) = self.chunks.last_mut() {
            chunk.close(self.offset);
        }
    }

    /// Returns the next `bytes` bytes of the last chunk, and advances the offset past them.
    #[inline(always)]
    fn next_slot(&mut self, bytes: usize) -> &mut [u8] {
        let offset = self.offset;
        self.offset += bytes;
        self.chunks.last_mut().expect("the plan allocated a chunk").slot(offset, bytes)
    }

    /// Accounts for a record that was put, given its encoded header and the length of its payload.
    #[inline(always)]
    pub(crate) fn count_record(&mut self, record: &[u8], payload_len: usize) {
        self.records += 1;
        self.records_crc.add(record);
        self.payload_bytes += payload_len as u64;
    }

    /// Puts a padding record whose total size, including its header, is `bytes`.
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
        self.put_header(&header);
        self.next_slot(zeros.len()).fill(0);
        self.exclude_from_payload(zeros.len());
    }

    /// Pads the batch so that the current offset plus `bytes_ahead` has the same alignment within a page as `bytes` has
    /// in memory.
    fn pad_to_align(&mut self, bytes: &Bytes, bytes_ahead: usize) {
        self.pad(bytes.as_ptr().addr().wrapping_sub(self.offset + bytes_ahead) % PAGE_BYTES);
    }

    /// Adds `bytes` to the last chunk without copying their whole pages, whose total size is `page_bytes`.
    fn borrow(&mut self, bytes: &Bytes, page_bytes: usize) {
        self.chunks.last_mut().expect("the plan allocated a chunk").borrow(self.offset, bytes);
        self.offset += bytes.len();
        self.borrowed_bytes += page_bytes;
        // The borrowed buffer is accounted with its size class in the pool.
        self.memory_bytes += bytes.len().next_power_of_two();
    }

    /// Encodes a record's header, and returns its offset.
    #[inline]
    fn put_header(&mut self, header: &RecordHeader) -> usize {
        let offset = self.offset;
        let header_slot = self.next_slot(header.header_bytes());
        header.encode(header_slot);
        let fixed_header: [u8; HEADER_BYTES] = *header_slot.first_chunk().expect("a record has a header");
        self.count_record(&fixed_header, header.payload_len as usize);
        offset
    }

    /// Pads the record whose payload was put last with zeros, up to the record alignment.
    fn finish_record(&mut self) {
        let zeros = self.offset.wrapping_neg() % RECORD_ALIGN;
        if zeros > 0 {
            self.next_slot(zeros).fill(0);
        }
    }

    /// Encodes a record into the batch and returns its offset.
    pub(crate) fn put(&mut self, header: &RecordHeader, payload: &[u8]) -> usize {
        let offset = self.put_header(header);
        self.next_slot(payload.len()).copy_from_slice(payload);
        self.finish_record();
        offset
    }

    /// Like [`Self::put`], but frames `records` as the payload, and computes its checksum.
    pub(crate) fn put_framed<'r>(
        &mut self,
        header: &RecordHeader,
        records: impl Iterator<Item = &'r [u8]>,
    ) -> usize {
        let offset = self.offset;
        let shape = RecordShape::of(header);
        let payload = &mut self.next_slot(shape.header + shape.payload)[shape.header..];
        tidelog_types::frame_records(payload, records);
        let payload_crc = checksum(payload);
        // The header contains the payload's checksum, so go back and encode the header last.
        self.offset = offset;
        self.put_header(&RecordHeader { payload_crc, ..*header });
        self.offset += shape.payload;
        self.finish_record();
        offset
    }

    /// Like [`Self::put`], but borrows the payload. The payload's address must be a multiple of 64.
    pub(crate) fn put_borrowing(
        &mut self,
        header: &RecordHeader,
        payload: &Bytes,
        shape: RecordShape,
    ) -> usize {
        self.pad_to_align(payload, shape.header);
        let offset = self.put_header(header);
        self.borrow(payload, shape.borrowed);
        self.finish_record();
        offset
    }

    /// Copies an already encoded record and returns its offset.
    pub(crate) fn put_encoded(&mut self, record: &[u8], shape: RecordShape) -> usize {
        let offset = self.offset;
        self.next_slot(record.len()).copy_from_slice(record);
        self.count_record(record, shape.payload);
        offset
    }

    /// Copies or borrows consecutive encoded records, as `shape` specifies, and returns their offset. The caller must
    /// [count](Self::count_record) each record. The address of borrowed records must be a multiple of 64.
    #[inline]
    pub(crate) fn put_records(&mut self, records: &Bytes, shape: RecordShape) -> usize {
        if shape.borrowed > 0 {
            self.pad_to_align(records, 0);
            self.borrow(records, shape.borrowed);
        } else {
            self.next_slot(records.len()).copy_from_slice(records);
        }
        self.offset - records.len()
    }

    /// Adds an entry to the footer.
    #[inline]
    pub(crate) fn add_entry_span(&mut self, log: &mut PartitionLog, entry: &EntrySpan) {
        self.spans.add_entry(self.seq, log, entry);
    }

    /// Puts a control record, with its span.
    pub(crate) fn put_control(&mut self, header: &RecordHeader) {
        self.put_local(header, &[]);
    }

    /// Puts a record that is local to this WAL (not a replicated entry), with its span, and returns its offset.
    pub(crate) fn put_local(&mut self, header: &RecordHeader, payload: &[u8]) -> usize {
        let offset = self.put(header, payload);
        self.exclude_from_payload(payload.len());
        self.spans.add_control(header, offset);
        offset
    }

    /// Excludes `bytes` of the last record from the payload statistics, because they are not new client data.
    pub(crate) fn exclude_from_payload(&mut self, bytes: usize) {
        self.payload_bytes -= bytes as u64;
    }

    /// Records the ticket that becomes durable for `partition` with this batch.
    #[inline]
    pub(crate) fn record_ticket(&mut self, partition: PartitionId, log: &mut PartitionLog, ticket: Ticket) {
        assert!(ticket > log.ticket, "a replica's tickets must increase, because they report durability");
        log.ticket = ticket;
        let (seq, slot_index) = log.ticket_slot;
        if seq == self.seq
            && let Some(slot) = self.tickets.get_mut(slot_index as usize)
        {
            slot.1 = ticket;
            return;
        }
        log.ticket_slot = (self.seq, self.tickets.len() as u32); // at most one per record
        self.tickets.push((partition, ticket));
    }

    /// Returns the partitions that have tickets in this batch.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.tickets.iter().map(|(partition, _)| *partition)
    }

    /// The contiguous bytes that begin at `offset`, which must be inside a record. They include the record's whole
    /// header if `offset` is its start, and may extend beyond the last record.
    pub(crate) fn bytes_at(&self, offset: usize) -> &[u8] {
        let chunk = self.chunks.iter().rfind(|chunk| chunk.start() <= offset);
        chunk.expect("a record lies in a chunk").bytes_at(offset)
    }

    /// Whether the batch has a record that recovery cannot do without.
    #[inline]
    pub(crate) fn is_needed(&self) -> bool {
        !self.spans.current().iter().all(|span| span.is_dispensable())
    }

    /// Finishes the batch and begins the next one, which has no LSN until [`Self::start_at`] is called.
    #[inline]
    pub(crate) fn freeze(&mut self, identity: &BatchIdentity, prev: BatchPointer, flags: u32) -> FrozenBatch {
        if self.offset == 0 {
            let min_bytes = PAGE_BYTES + self.spans.footer_bytes(0);
            self.apply_plan(RecordPlacement { new_chunk_bytes: Some(min_bytes) });
        }
        let records_end = self.offset;
        let footer_len = self.spans.footer_bytes(0);
        // The footer is never in the first page, so that one unreadable page cannot erase all evidence of a batch.
        let mut footer_offset = records_end.max(PAGE_BYTES);
        if footer_offset + footer_len > self.chunks.last().map_or(0, Chunk::end) {
            footer_offset = round_up_to_page(records_end);
            self.next_slot(footer_offset - records_end).fill(0);
            self.close_chunk();
            self.add_chunk(footer_offset, footer_len);
        }
        let total_len = round_up_to_page(footer_offset + footer_len);
        assert!(total_len <= self.limit, "a batch never runs past its segment");

        let header = BatchHeader {
            crc: 0,
            flags,
            incarnation: identity.incarnation,
            segment_seq: identity.segment_seq,
            epoch: identity.epoch,
            lsn: self.lsn,
            batch_seq: self.seq,
            prev: prev.lsn,
            durable: identity.durable,
            checkpoint: identity.checkpoints.0,
            older_checkpoint: identity.checkpoints.1,
            total_len: total_len as u32,         // at most BATCH_BYTES_MAX
            footer_offset: footer_offset as u32, // below `total_len`
            record_count: self.records,
            records_crc: self.records_crc.take(),
            prev_crc: prev.crc,
            wall: identity.wall,
        };
        assert!(
            flags & (FLAG_MARKER | FLAG_OPEN | FLAG_DONE) != 0 || self.records > 0,
            "a batch without records needs a flag that explains it"
        );
        let crc = header.encode(self.chunks.first_mut().expect("a chunk was allocated above").front());
        let footer = Footer {
            incarnation: identity.incarnation,
            segment_seq: identity.segment_seq,
            lsn: self.lsn,
            batch_seq: self.seq,
            echo_batch_seq: self.spans.echo_seq(),
            header_crc: crc,
            current: Vec::new(),
            echo: Vec::new(),
        };
        let mut last_chunk = self.chunks.pop().expect("a chunk was allocated above");
        last_chunk.slot(self.offset, total_len - self.offset).fill(0);
        footer.encode_into(
            self.spans.current(),
            self.spans.echo(),
            last_chunk.slot(footer_offset, footer_len),
        );
        last_chunk.close(total_len);
        let buffer_count =
            self.chunks.iter().map(Chunk::buffers_max).sum::<usize>() + last_chunk.buffers_max();
        let mut pages = Vec::with_capacity(buffer_count);
        let mut buffers = OffsetBuffers::with_capacity(buffer_count);
        if !self.chunks.is_empty() {
            self.chunks.drain(..).for_each(|chunk| chunk.freeze(&mut pages, &mut buffers));
        }
        last_chunk.freeze(&mut pages, &mut buffers);

        let pointer = BatchPointer { lsn: self.lsn, crc, seq: self.seq };
        // The prediction follows a larger batch at once, but shrinks by at most an eighth for each batch.
        self.predicted_bytes =
            (total_len - self.borrowed_bytes).max(self.predicted_bytes - self.predicted_bytes / 8);
        self.spans.next_batch(self.seq);
        self.lsn = self.lsn.plus(total_len as u64);
        self.seq += 1;
        (self.limit, self.offset, self.borrowed_bytes) = (0, 0, 0);
        FrozenBatch {
            extent: BatchExtent {
                pointer,
                bytes: total_len as u64,
                memory_bytes: std::mem::take(&mut self.memory_bytes),
                payload_bytes: std::mem::take(&mut self.payload_bytes),
                records: std::mem::take(&mut self.records),
            },
            pages,
            buffers,
            tickets: std::mem::replace(&mut self.tickets, self.spare_ticket_lists.pop().unwrap_or_default()),
        }
    }

    /// Takes an emptied ticket list back for reuse.
    pub(crate) fn recycle(&mut self, mut tickets: Vec<(PartitionId, Ticket)>) {
        tickets.clear();
        self.spare_ticket_lists.push(tickets);
    }
}

/// Returns the bytes of a batch of `limit` bytes that only control records may use.
const fn control_reserve(limit: usize) -> usize {
    let reserve_bytes = limit / 16;
    let reserve_bytes = if reserve_bytes < CONTROL_BYTES_MAX { reserve_bytes } else { CONTROL_BYTES_MAX };
    round_up_to_page(reserve_bytes)
}

const _: () = assert!(
    GrowingBatch::room_when_empty(BATCH_BYTES_MAX) >= APPEND_BYTES_MAX,
    "any append message fits an empty batch, whatever the previous batch held"
);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::layout::whole_pages;
    use proptest::prelude::*;
    use tidelog_types::limits::LARGE_PAYLOAD_BYTES;
    use tidelog_types::record::Extension;
    use tidelog_types::{Generation, Incarnation, Index, NodeId, Offset, ReplicatedMs, WallMs};

    const INCARNATION: Incarnation = Incarnation(0x1122_3344_5566_7788);

    fn growing(lsn: u64, seq: u64, limit: usize) -> GrowingBatch {
        let mut growing = GrowingBatch::new(BufferPool::new(1 << 20), Lsn(lsn), seq);
        growing.start_at(Lsn(lsn), limit);
        growing
    }

    fn identity(durable: u64) -> BatchIdentity {
        let incarnation = INCARNATION;
        let wall = WallMs(1_790_000_000_123);
        BatchIdentity {
            incarnation,
            segment_seq: 2,
            epoch: 2,
            durable: Lsn(durable),
            checkpoints: Default::default(),
            wall,
        }
    }

    fn entry(
        index: u64,
        generation: u64,
        prev_generation: u64,
        payload: &[u8],
        has_extension: bool,
    ) -> RecordHeader {
        RecordHeader {
            index: Index(index),
            generation: Generation(generation),
            prev_generation: Generation(prev_generation),
            offset: Offset(5),
            timestamp: ReplicatedMs(1_790_000_000_000),
            cluster: 0xc1a5_7e12,
            payload_len: payload.len() as u32,
            payload_crc: crc32c::crc32c(payload),
            extension: has_extension.then_some(Extension([4, 9, 0, 0, 0, 0, 0])),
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

    /// Returns a copy of `bytes` that begins `page_offset` bytes after the start of a page.
    fn copy_at_page_offset(bytes: &[u8], page_offset: usize) -> Bytes {
        let mut buffer = BufferPool::new(0).take(page_offset + bytes.len());
        buffer[page_offset..][..bytes.len()].copy_from_slice(bytes);
        buffer.freeze().slice(page_offset..page_offset + bytes.len())
    }

    /// Borrows the whole record, located at `page_offset` within a page, as a follower does. Without an offset, borrows
    /// only the payload, as a leader does.
    fn borrow(
        growing: &mut GrowingBatch,
        log: &mut PartitionLog,
        header: &RecordHeader,
        payload: &[u8],
        page_offset: Option<usize>,
    ) -> bool {
        let Some(page_offset) = page_offset else {
            let payload = copy_at_page_offset(payload, 0);
            let shape = RecordShape { borrowed: whole_pages(&payload).len(), ..RecordShape::of(header) };
            return put_as(growing, log, header, shape, |growing| {
                growing.put_borrowing(header, &payload, shape)
            });
        };
        let record = copy_at_page_offset(&header.with_payload(payload), page_offset);
        let shape = RecordShape { header: 0, payload: record.len(), borrowed: whole_pages(&record).len() };
        put_as(growing, log, header, shape, |growing| {
            let offset = growing.put_records(&record, shape);
            growing.count_record(&record, payload.len());
            offset
        })
    }

    /// Plans space for one entry, lets `put` write the entry, and adds its span. Returns false if it does not fit.
    fn put_as(
        growing: &mut GrowingBatch,
        log: &mut PartitionLog,
        header: &RecordHeader,
        shape: RecordShape,
        put: impl FnOnce(&mut GrowingBatch) -> usize,
    ) -> bool {
        let Some(plan) = growing.plan(std::iter::once(shape), 1, RecordClass::Bulk) else { return false };
        growing.apply_plan(plan);
        let offset = put(growing);
        let span = EntrySpan {
            partition: header.partition,
            generation: header.generation,
            index: header.index,
            offset,
            kind: RecordKind::Data,
        };
        growing.add_entry_span(log, &span);
        true
    }

    /// Returns the bytes of a finished batch, after checking that its two lists of buffers agree.
    fn batch_bytes(frozen: &FrozenBatch) -> Vec<u8> {
        let mut batch = Vec::new();
        for (start, buffer) in &frozen.buffers {
            assert_eq!(*start, batch.len());
            batch.extend_from_slice(buffer);
        }
        assert!(frozen.pages.iter().all(|pages| !pages.is_empty() && whole_pages(pages) == (0..pages.len())));
        assert!(frozen.pages.concat() == batch, "the disk and the readers get the same bytes");
        assert_eq!(batch.len() as u64, frozen.extent.bytes);
        batch
    }

    /// The encoder writes exactly the example in `docs/internals/formats/batch.md`.
    #[test]
    fn encoding_matches_documented_example() {
        let document = include_str!("../../pages/batch.txt");
        let mut growing = growing(0x40_2000, 5, 1 << 20);
        let mut log = PartitionLog::default();
        assert!(put(&mut growing, &mut log, &entry(6, 1, 1, b"", false), b""));
        let previous = growing.freeze(&identity(0x40_2000), BatchPointer::default(), FLAG_OPEN | FLAG_DONE);
        growing.start_at(previous.extent.end(), 1 << 20);
        let hard_state = RecordHeader {
            cluster: 0xc1a5_7e12,
            ..RecordHeader::hard_state(PartitionId(3), Generation(2), Some(NodeId(1)))
        };
        let plan =
            growing.plan(std::iter::once(RecordShape::of(&hard_state)), 1, RecordClass::Control).unwrap();
        growing.apply_plan(plan);
        growing.put_control(&hard_state);
        assert!(put(&mut growing, &mut log, &entry(7, 2, 1, b"hello", true), b"hello"));
        let pointer = BatchPointer { crc: 0xb0a7_0001, ..previous.extent.pointer };
        let encoded = batch_bytes(&growing.freeze(&identity(0x40_3000), pointer, 0));
        crate::worked::assert_matches_example(document, 0, &encoded);
    }

    /// Writes two batches of 256 records of 1 KiB. The second batch also repeats the spans of the first in its footer.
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
            let frozen = growing.freeze(&identity(8192), BatchPointer::default(), 0);
            assert!(frozen.extent.bytes as f64 <= 1.1 * 256.0 * 1024.0, "{} bytes", frozen.extent.bytes);
            growing.start_at(frozen.extent.end(), 4 << 20);
        }
    }

    proptest! {
        /// Records are read back intact and in order, whether they were copied or borrowed, and the batch stays within
        /// its limit.
        ///
        /// Each record has a random `mode`. Below 64, the whole record is borrowed, and the mode also chooses its
        /// offset within a page. From 64 to 127, only the payload is borrowed. All other records are copied, and their
        /// payloads are large if the mode is below 150.
        #[test]
        fn records_round_trip_through_batch(
            record_specs in proptest::collection::vec((prop_oneof![Just(0), 0usize..5000], 0usize..400, any::<bool>()), 1..60),
            limit in 16usize..256,
        ) {
            let limit = limit * PAGE_BYTES;
            let mut growing = growing(8192, 1, limit);
            let mut log = PartitionLog::default();
            let mut expected = Vec::new();
            for (i, (len, mode, has_extension)) in record_specs.iter().enumerate() {
                let len = if *mode < 150 { len + LARGE_PAYLOAD_BYTES } else { *len };
                let payload: Vec<u8> = (i..i + len).map(|n| (n % 251) as u8).collect();
                let header = entry(i as u64 + 1, 1, 1, &payload, *has_extension);
                let room = growing.room();
                let fits = match *mode {
                    0..64 => borrow(&mut growing, &mut log, &header, &payload, Some(mode * RECORD_ALIGN)),
                    64..128 => borrow(&mut growing, &mut log, &header, &payload, None),
                    _ => put(&mut growing, &mut log, &header, &payload),
                };
                if fits {
                    expected.push((header, payload));
                } else {
                    // Zero room guarantees nothing, not even for an empty payload.
                    prop_assert!(room < len.max(1), "room {} for {}", room, len);
                    break;
                }
            }
            let frozen = growing.freeze(&identity(8192), BatchPointer::default(), FLAG_OPEN);
            let batch = batch_bytes(&frozen);
            prop_assert!(batch.len() <= limit);
            let header = BatchHeader::decode(&batch).unwrap();
            prop_assert_eq!(crate::scan::scanner::check_records(&batch, &header), Ok(()));
            let mut decoded = Vec::new();
            for (_, record, payload, _) in crate::scan::scanner::records_of(&batch, &header) {
                if record.kind == RecordKind::Pad { continue }
                decoded.push((record, payload.to_vec()));
            }
            prop_assert_eq!(&decoded, &expected);
            let footer = Footer::decode(&batch[header.footer_offset as usize..]).unwrap();
            let listed_entries: u32 = footer.current.iter().map(|s| s.count).sum();
            prop_assert_eq!((footer.current.len(), listed_entries as usize), (usize::from(!expected.is_empty()), expected.len()));
        }
    }
}
