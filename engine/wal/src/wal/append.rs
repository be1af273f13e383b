//! The WAL's append API, which adds records to the growing batch.
//!
//! Most appends take a ticket, which must increase within each partition, and which the WAL reports back once the write
//! is durable. Besides log entries, the WAL stores control records, such as hard states, truncations and low-water
//! marks. Space is reserved for these in every batch and on a full disk. A batch's footer lists its contents as spans,
//! so each append also plans room for its spans.
//!
//! The assertions here prevent a bug in the caller from putting wrong data on disk, so they stay enabled in release
//! builds.

use crate::batch::builder::GrowingBatch;
use crate::batch::layout::{RecordClass, RecordShape, whole_pages};
use crate::batch::spans::EntrySpan;
use crate::error::{Busy, WalBusyReason};
use crate::format::Boundary;
use crate::index::partition::PartitionLog;
use crate::index::span::SearchKeys;
use crate::segment::table::SegmentTable;
use crate::wal::Wal;
use crate::wal::shared_state::records_in;
use bytes::Bytes;
use tidelog_types::limits::{LARGE_PAYLOAD_BYTES, PAGE_BYTES, PAYLOAD_BYTES_MAX, RECORD_ALIGN};
use tidelog_types::record::TrustedHeader;
use tidelog_types::{
    EntryMeta, Generation, Index, NodeId, PartitionId, Position, RecordHeader, RecordKind, Ticket,
};

/// Entries from a leader that total at least this many bytes are borrowed (written without a copy) even if each is
/// small. Copying less than this is faster than writing the alignment padding that borrowing needs.
const BORROW_BYTES_MIN: usize = 256 << 10;

impl Wal {
    /// Appends one entry that this node creates as the leader: encodes it into the growing batch, and copies the
    /// payload. The caller must have verified `header.payload_crc`.
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot accept the entry now. The WAL is then unchanged.
    ///
    /// # Panics
    /// If the entry does not follow the partition's last entry, its generation is above that of the hard state, the
    /// ticket does not increase, or the payload's length does not match `header`. Any of these would make wrong data
    /// durable.
    pub fn append_entry(
        &mut self,
        ticket: Ticket,
        header: &RecordHeader,
        payload: &[u8],
    ) -> Result<(), Busy> {
        check_payload(header, payload)?;
        self.append_entry_with(ticket, header, RecordShape::of(header), |growing| {
            growing.put(header, payload)
        })
    }

    /// Like [`Self::append_entry`], but a page-aligned payload of at least [`LARGE_PAYLOAD_BYTES`] is borrowed instead
    /// of copied. Only a partial last page is copied. The WAL holds on to the payload while its batch is in the tail
    /// cache.
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot accept the entry now. The WAL is then unchanged.
    ///
    /// # Panics
    /// As [`Self::append_entry`].
    #[inline]
    pub fn append_entry_in_place(
        &mut self,
        ticket: Ticket,
        header: &RecordHeader,
        payload: &Bytes,
    ) -> Result<(), Busy> {
        if payload.len() < LARGE_PAYLOAD_BYTES || whole_pages(payload).start > 0 {
            return self.append_entry(ticket, header, payload);
        }
        let shape = RecordShape { borrowed: whole_pages(payload).len(), ..RecordShape::of(header) };
        check_payload(header, payload)?;
        self.append_entry_with(ticket, header, shape, |growing| growing.put_borrowing(header, payload, shape))
    }

    /// Like [`Self::append_entry`], but the WAL builds the payload from the application's `records`, by framing each
    /// with its length, and computes the payload's checksum.
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot accept the entry now. The WAL is then unchanged.
    ///
    /// # Panics
    /// As [`Self::append_entry`].
    pub fn append_framed<'r>(
        &mut self,
        ticket: Ticket,
        header: RecordHeader,
        records: impl Iterator<Item = &'r [u8]>,
    ) -> Result<(), Busy> {
        reject_oversized(header.payload_len as usize)?;
        self.append_entry_with(ticket, &header, RecordShape::of(&header), |growing| {
            growing.put_framed(&header, records)
        })
    }

    /// Appends an entry, which `encode` writes into the growing batch.
    fn append_entry_with(
        &mut self,
        ticket: Ticket,
        header: &RecordHeader,
        shape: RecordShape,
        encode: impl FnOnce(&mut GrowingBatch) -> usize,
    ) -> Result<(), Busy> {
        let shared = &mut self.shared;
        assert!(header.kind.is_entry(), "the record must be a log entry, not a control record");
        let class = class_of(header.kind, shape.payload);
        shared.admit_entries(class, header.partition)?;
        let plan = shared.plan_records(std::iter::once(shape), 1, class)?;
        let log = shared.partitions.get_or_create(header.partition);
        assert_follows(log, header.position(), header.prev_generation);
        shared.growing.apply_plan(plan);
        let offset = encode(&mut shared.growing);
        let batch_lsn = shared.growing.lsn;
        let record_lsn = batch_lsn.plus(offset as u64);
        log.append(
            header.position(),
            SearchKeys::of(header),
            record_lsn,
            shape.bytes() as u32,
            batch_lsn,
            &mut shared.files,
        );
        let span = EntrySpan {
            partition: header.partition,
            generation: header.generation,
            index: header.index,
            offset,
            kind: header.kind,
        };
        shared.growing.add_entry_span(log, &span);
        shared.growing.record_ticket(header.partition, log, ticket);
        // One entry may hold several of the application's records. Writing the entry has already counted the first.
        shared.stats.records += u64::from(header.batch.count.saturating_sub(1));
        shared.stats.copied_bytes += (shape.payload - shape.borrowed) as u64;
        Ok(())
    }

    /// Appends entries that were received from a leader, unchanged and atomically. `records` holds them back to back,
    /// each verified by [`RecordHeader::decode_record`], and `metas` describes them. Large or numerous entries are
    /// borrowed, as in [`Self::append_entry_in_place`], if `records` is 64-byte aligned in memory.
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot accept the entries now. The WAL is then unchanged.
    ///
    /// # Panics
    /// If the entries do not follow the partition's last entry or do not match `metas`, their generation is above that
    /// of the hard state, or the ticket does not increase.
    #[inline]
    pub fn append_records(
        &mut self,
        ticket: Ticket,
        partition: PartitionId,
        records: &Bytes,
        metas: &[EntryMeta],
    ) -> Result<(), Busy> {
        self.append_records_in_class(ticket, partition, records, metas, RecordClass::Bulk)
    }

    /// Like `append_records`, for entries that lead up to a trim. On a full disk they may use the space reserved for
    /// work that frees space, because a full follower would otherwise never receive the trim.
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot accept the entries now. The WAL is then unchanged.
    ///
    /// # Panics
    /// As [`Self::append_records`].
    pub fn append_records_to_log_start(
        &mut self,
        ticket: Ticket,
        partition: PartitionId,
        records: &Bytes,
        metas: &[EntryMeta],
    ) -> Result<(), Busy> {
        self.append_records_in_class(ticket, partition, records, metas, self.shared.reclaim_class())
    }

    fn append_records_in_class(
        &mut self,
        ticket: Ticket,
        partition: PartitionId,
        records: &Bytes,
        metas: &[EntryMeta],
        class: RecordClass,
    ) -> Result<(), Busy> {
        let shared = &mut self.shared;
        assert!(!metas.is_empty(), "an append must have entries");
        let mut remaining_records = &records[..];
        let are_control = metas.iter().all(|meta| {
            meta.kind.has_reserved_space()
                && class_of(meta.kind, next_record(&mut remaining_records).0.payload().len())
                    == RecordClass::Control
        });
        // Entries without a payload may use the batch's reserved space, within the same limit as all control records.
        let class = if are_control { RecordClass::Control } else { class };
        shared.admit_entries(class, partition)?;
        // A span covers entries of only one generation.
        let mut span_count = 1;
        for pair in metas.windows(2) {
            span_count += usize::from(pair[0].position.generation != pair[1].position.generation);
        }
        let is_large = |meta: &EntryMeta| meta.record_bytes as usize > LARGE_PAYLOAD_BYTES;
        let is_borrowed = (records.len() >= BORROW_BYTES_MIN || metas.iter().any(is_large))
            && records.as_ptr().addr().is_multiple_of(RECORD_ALIGN);
        let borrowed_pages = if is_borrowed { whole_pages(records) } else { 0..0 };
        let shape = RecordShape { header: 0, payload: records.len(), borrowed: borrowed_pages.len() };
        let plan = shared.plan_records(std::iter::once(shape), span_count, class)?;
        let log = shared.partitions.get_or_create(partition);
        shared.growing.apply_plan(plan);
        let batch_lsn = shared.growing.lsn;
        let first_record_offset = shared.growing.put_records(records, shape);
        let mut remaining_records = &records[..];
        for meta in metas {
            let record_start = records.len() - remaining_records.len();
            let (header, record) = next_record(&mut remaining_records);
            let payload = header.payload();
            assert!(header.is_entry_at(partition, meta.position), "the metas must match the records");
            assert_follows(log, meta.position, meta.prev_generation);
            shared.stats.records += u64::from(meta.batch.count.saturating_sub(1));
            shared.growing.count_record(record, payload.len());
            let offset = first_record_offset + record_start;
            let record_lsn = batch_lsn.plus(offset as u64);
            let before = Boundary { offset: meta.offset, time: meta.timestamp };
            let keys = SearchKeys { before, record_time: header.record_time(meta) };
            log.append(meta.position, keys, record_lsn, record.len() as u32, batch_lsn, &mut shared.files);
            let generation = meta.position.generation;
            let index = meta.position.index;
            let span = EntrySpan { partition, generation, index, offset, kind: meta.kind };
            shared.growing.add_entry_span(log, &span);
            shared.stats.copied_bytes += payload.len() as u64;
            if is_borrowed {
                let borrowed = (record_start + payload.start).max(borrowed_pages.start)
                    ..(record_start + payload.end).min(borrowed_pages.end);
                shared.stats.copied_bytes -= borrowed.len() as u64;
            }
        }
        assert!(remaining_records.is_empty(), "there must be as many metas as records");
        shared.growing.record_ticket(partition, log, ticket);
        Ok(())
    }

    /// Appends a hard state. A batch reserves room for it regardless of how much entry data it holds.
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot accept the record now. The WAL is then unchanged.
    ///
    /// # Panics
    /// If the generation decreases, this is a second vote in the same generation, or the ticket does not increase.
    pub fn append_hard_state(
        &mut self,
        ticket: Ticket,
        partition: PartitionId,
        generation: Generation,
        vote: Option<NodeId>,
    ) -> Result<(), Busy> {
        let header = RecordHeader {
            cluster: self.shared.options.cluster_tag,
            ..RecordHeader::hard_state(partition, generation, vote)
        };
        self.append_control(ticket, &header, |log, _| {
            assert!(
                generation > log.generation
                    || (generation == log.generation && (log.vote.is_none() || log.vote == vote)),
                "the generation must not decrease, and a generation must have only one vote"
            );
            log.generation = generation;
            log.vote = vote;
        })
    }

    /// Appends a truncation, which removes the entries above `last_retained`.
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot accept the record now. The WAL is then unchanged.
    ///
    /// # Panics
    /// If `last_retained` is not an entry of the log or is below the partition's high-water mark, or the ticket does
    /// not increase.
    pub fn append_truncation(
        &mut self,
        ticket: Ticket,
        partition: PartitionId,
        last_retained: Position,
    ) -> Result<(), Busy> {
        let header = self.control_header(RecordKind::Truncate, partition, last_retained);
        self.append_control(ticket, &header, |log, files| {
            assert!(
                last_retained.index <= log.last.index,
                "a truncation point must not be past the end of the log"
            );
            assert_eq!(
                log.generation_at(last_retained.index),
                Some(last_retained.generation),
                "a truncation point must have the generation of the log's entry at that index"
            );
            assert!(
                last_retained.index.next() >= log.low_water,
                "a truncation must not reach below the low-water mark"
            );
            assert!(
                last_retained.index >= log.high_water,
                "entries at or below the high-water mark must not be truncated"
            );
            log.truncate(last_retained, files);
        })
    }

    /// Appends a low-water mark, which releases the entries below `first`. Their space can be reclaimed once the mark
    /// is durable. The partition's high-water mark ([`Self::record_high_water`]) is written first, so that recovery
    /// knows that the trim entry which released these entries was committed.
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot accept the record now. The WAL is then unchanged.
    ///
    /// # Panics
    /// If the mark decreases or is past the end of the log, or the ticket does not increase.
    pub fn append_low_water(
        &mut self,
        ticket: Ticket,
        partition: PartitionId,
        first: Index,
    ) -> Result<(), Busy> {
        self.shared.admit(RecordClass::Control)?;
        super::hints::append_hint(&mut self.shared, partition, RecordClass::Control)?;
        let header = RecordHeader {
            index: first,
            cluster: self.shared.options.cluster_tag,
            ..RecordHeader::new(RecordKind::LowWater, partition)
        };
        self.append_control(ticket, &header, |log, files| {
            assert!(first >= log.low_water, "the low-water mark must not decrease (invariant 2)");
            assert!(
                first <= log.last.index.next(),
                "the low-water mark must be at most one past the last entry"
            );
            log.trim(first, files);
        })
    }

    /// Appends a snapshot mark, which records that a snapshot covers the entries up to `last_covered`. The snapshot
    /// takes effect once the mark is durable. The caller must already have made the snapshot durable and read it back.
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot accept the record now. The WAL is then unchanged.
    ///
    /// # Panics
    /// If the mark decreases or is not an entry of the log, or the ticket does not increase.
    pub fn append_snapshot_mark(
        &mut self,
        ticket: Ticket,
        partition: PartitionId,
        last_covered: Position,
    ) -> Result<(), Busy> {
        let header = self.control_header(RecordKind::SnapshotMark, partition, last_covered);
        self.append_control(ticket, &header, |log, _| {
            assert!(last_covered >= log.snapshot, "the snapshot mark must not decrease");
            assert!(
                last_covered.index <= log.last.index,
                "a snapshot mark must not be past the end of the log"
            );
            log.snapshot = last_covered;
        })
    }

    /// Starts the log of a replica that the configuration entry at `added_at` added to the partition. An earlier
    /// replica's data is discarded, except the hard state. Returns the ticket of this write; the new replica's tickets
    /// must be higher.
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot accept the record now. The WAL is then unchanged.
    pub fn append_joined(&mut self, partition: PartitionId, added_at: Position) -> Result<Ticket, Busy> {
        self.append_membership(RecordKind::Joined, partition, added_at)
    }

    /// Ends the log of the replica that the configuration entry at `added_at` added. Only its hard state is retained.
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot accept the record now. The WAL is then unchanged.
    pub fn append_left(&mut self, partition: PartitionId, added_at: Position) -> Result<Ticket, Busy> {
        self.append_membership(RecordKind::Left, partition, added_at)
    }

    /// Records that the replica which the configuration entry at `added_at` added is no longer a member. Its entries
    /// stay until [`Self::append_left`] or [`Self::append_joined`].
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot accept the record now. The WAL is then unchanged.
    pub fn append_removed(&mut self, partition: PartitionId, added_at: Position) -> Result<Ticket, Busy> {
        self.append_membership(RecordKind::Removed, partition, added_at)
    }

    fn append_membership(
        &mut self,
        kind: RecordKind,
        partition: PartitionId,
        added_at: Position,
    ) -> Result<Ticket, Busy> {
        let ticket = Ticket(self.shared.partitions.get_or_create(partition).ticket.0 + 1);
        let header = self.control_header(kind, partition, added_at);
        self.append_control(ticket, &header, |log, files| {
            if kind != RecordKind::Removed {
                log.clear(files);
            }
        })?;
        Ok(ticket)
    }

    /// Starts the log of an initial replica of a newly created partition. `metadata` describes the partition and is
    /// opaque to the WAL; recovery passes it to [`crate::Replay::created`]. Returns the ticket of this write; the new
    /// replica's tickets must be higher.
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot accept the record now. The WAL is then unchanged.
    ///
    /// # Panics
    /// If `metadata` is longer than a page.
    pub fn append_created(&mut self, partition: PartitionId, metadata: &[u8]) -> Result<Ticket, Busy> {
        self.append_creation_metadata(partition, metadata)?;
        let log = self.shared.partitions.get_or_create(partition);
        let ticket = Ticket(log.ticket.0 + 1);
        self.shared.growing.record_ticket(partition, log, ticket);
        Ok(ticket)
    }

    /// Writes the record of [`Self::append_created`] without a ticket, for a replica that exists already.
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot accept the record now. The WAL is then unchanged.
    ///
    /// # Panics
    /// If `metadata` is longer than a page.
    pub fn append_creation_metadata(&mut self, partition: PartitionId, metadata: &[u8]) -> Result<(), Busy> {
        assert!(
            metadata.len() <= PAGE_BYTES,
            "creation metadata must fit the space reserved for control records"
        );
        let header = RecordHeader {
            payload_len: metadata.len() as u32, // at most a page
            payload_crc: tidelog_types::checksum(metadata),
            ..RecordHeader::new(RecordKind::Created, partition)
        };
        self.append_unticketed(header, metadata)?;
        self.shared.partitions.get_or_create(partition);
        Ok(())
    }

    /// Removes all state of a deleted partition, including its hard state. The removal becomes durable with the growing
    /// batch ([`Self::growing_batch`]). Earlier tickets of the partition may still be reported.
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot accept the record now. The WAL is then unchanged.
    pub fn append_forget(&mut self, partition: PartitionId) -> Result<(), Busy> {
        if self.has_partition(partition) {
            self.append_unticketed(RecordHeader::new(RecordKind::Forget, partition), &[])?;
            self.shared.partitions.remove(partition, &mut self.shared.files);
        }
        Ok(())
    }

    /// Records how far the shard has followed the catalog. The WAL retains the last mark and does not interpret it. The
    /// mark becomes durable with the growing batch ([`Self::growing_batch`]).
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot accept the record now. The WAL is then unchanged.
    ///
    /// # Panics
    /// If the mark's index is `u64::MAX`, which a batch footer cannot represent.
    pub fn append_catalog_mark(&mut self, mark: Position) -> Result<(), Busy> {
        let Position { index, generation } = mark;
        assert!(index.0 < u64::MAX, "a catalog mark's index must not overflow its span in the batch footer");
        let header = RecordHeader::new(RecordKind::CatalogMark, PartitionId(0));
        self.append_unticketed(RecordHeader { index, generation, ..header }, &[])?;
        self.shared.catalog_mark = mark;
        Ok(())
    }

    /// The last catalog mark, which may not be durable yet. It is zero if there is none.
    pub const fn catalog_mark(&self) -> Position {
        self.shared.catalog_mark
    }

    /// The partitions for which this WAL has any state, in ascending order.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.shared.partitions.ids()
    }

    /// The header of a control record that refers to the entry at `position`.
    const fn control_header(
        &self,
        kind: RecordKind,
        partition: PartitionId,
        position: Position,
    ) -> RecordHeader {
        let cluster = self.shared.options.cluster_tag;
        RecordHeader {
            index: position.index,
            generation: position.generation,
            cluster,
            ..RecordHeader::new(kind, partition)
        }
    }

    /// Appends a control record without a ticket, so no event reports when it is durable.
    fn append_unticketed(&mut self, header: RecordHeader, payload: &[u8]) -> Result<(), Busy> {
        let shared = &mut self.shared;
        shared.admit(RecordClass::Control)?;
        let header = RecordHeader { cluster: shared.options.cluster_tag, ..header };
        let plan = shared.plan_records(std::iter::once(RecordShape::of(&header)), 1, RecordClass::Control)?;
        shared.growing.apply_plan(plan);
        shared.growing.put_local(&header, payload);
        Ok(())
    }

    /// Appends a snapshot point, so that the log begins after the entry `start`.
    ///
    /// If `retains_entries`, the log contains that entry and retains the later ones; otherwise all earlier state is
    /// discarded, except the hard state. Recovery passes `payload` to [`crate::Replay::snapshot_point`]. If
    /// `has_snapshot`, a snapshot mark for `start` ([`Self::append_snapshot_mark`]) goes into the same batch.
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot accept the record now. The WAL is then unchanged.
    ///
    /// # Panics
    /// If `retains_entries` is set but the log has no such entry, if committed entries would be replaced, or if the
    /// ticket does not increase.
    pub fn append_snapshot_point(
        &mut self,
        ticket: Ticket,
        partition: PartitionId,
        start: Position,
        retains_entries: bool,
        has_snapshot: bool,
        payload: &[u8],
    ) -> Result<(), Busy> {
        reject_oversized(payload.len())?;
        let kind = if retains_entries { RecordKind::KnownSnapshotPoint } else { RecordKind::SnapshotPoint };
        let header = RecordHeader {
            payload_len: u32::try_from(payload.len()).expect("a snapshot point fits in one record"),
            payload_crc: tidelog_types::checksum(payload),
            ..self.control_header(kind, partition, start)
        };
        let mark = self.control_header(RecordKind::SnapshotMark, partition, start);
        let mark = has_snapshot.then_some(&mark);
        self.append_control_with_payload(ticket, &header, payload, mark, |log, files| {
            if retains_entries {
                assert_eq!(
                    log.generation_at(start.index),
                    Some(start.generation),
                    "a snapshot point that retains entries must be an entry of the log"
                );
                log.trim_through(start.index, files);
            } else {
                assert!(
                    start.index > log.high_water,
                    "a snapshot point must not replace entries at or below the high-water mark"
                );
                log.restart_after(start, files);
            }
            if has_snapshot {
                assert!(start >= log.snapshot, "the snapshot mark must not decrease");
                log.snapshot = start;
            }
        })
    }

    /// The partition's newest hard state in this WAL, which may not be durable yet.
    pub fn hard_state(&self, partition: PartitionId) -> (Generation, Option<NodeId>) {
        self.shared
            .partitions
            .get(partition)
            .map_or((Generation::ZERO, None), |log| (log.generation, log.vote))
    }

    fn append_control(
        &mut self,
        ticket: Ticket,
        header: &RecordHeader,
        update_index: impl FnOnce(&mut PartitionLog, &mut SegmentTable),
    ) -> Result<(), Busy> {
        self.append_control_with_payload(ticket, header, &[], None, update_index)
    }

    /// Appends a control record, followed by `extra_record` in the same batch. `update_index` applies their effect to
    /// the partition's index, and runs only once the records are certain to fit.
    fn append_control_with_payload(
        &mut self,
        ticket: Ticket,
        header: &RecordHeader,
        payload: &[u8],
        extra_record: Option<&RecordHeader>,
        update_index: impl FnOnce(&mut PartitionLog, &mut SegmentTable),
    ) -> Result<(), Busy> {
        let shared = &mut self.shared;
        shared.admit(RecordClass::Control)?;
        let shapes = std::iter::once(header).chain(extra_record).map(RecordShape::of);
        let plan =
            shared.plan_records(shapes, 1 + usize::from(extra_record.is_some()), RecordClass::Control)?;
        let log = shared.partitions.get_or_create(header.partition);
        update_index(log, &mut shared.files);
        shared.growing.apply_plan(plan);
        shared.growing.put_local(header, payload);
        if let Some(extra_record) = extra_record {
            shared.growing.put_control(extra_record);
        }
        shared.growing.record_ticket(header.partition, log, ticket);
        Ok(())
    }

    /// Writes new copies of entries that the log already has (by index and generation) at the end of the WAL,
    /// unchanged. They come from a peer, and replace corrupt copies.
    ///
    /// `records` holds them back to back, each verified by [`RecordHeader::decode_record`], and `metas` describes them.
    /// Entries that are no longer in the log are skipped. Returns the number of entries written. The index points to
    /// the new copies immediately, and they become durable with the batch ([`Self::growing_batch`],
    /// [`Self::durable_batch`]).
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot accept the entries now. The WAL is then unchanged.
    ///
    /// # Panics
    /// If the records do not match `metas`.
    pub fn append_moved(
        &mut self,
        partition: PartitionId,
        records: &[u8],
        metas: &[EntryMeta],
    ) -> Result<usize, Busy> {
        let shared = &mut self.shared;
        let class = shared.reclaim_class();
        shared.admit(class)?;
        let mut live_entries = Vec::new();
        let mut remaining_metas = metas.iter();
        for (header, encoded) in records_in(records) {
            let meta = remaining_metas.next().expect("every record must have a meta");
            assert!(
                header.partition == partition && header.position() == meta.position,
                "the metas must match the records"
            );
            let is_in_log = shared.partitions.get(partition).is_some_and(|log| {
                log.find(header.index).is_some() && log.generation_at(header.index) == Some(header.generation)
            });
            if is_in_log {
                live_entries.push((header, encoded));
            }
        }
        assert!(remaining_metas.next().is_none(), "every meta must have a record");
        if live_entries.is_empty() {
            return Ok(0);
        }
        // The marker tells recovery that the next entries are copies, which do not extend the log.
        let marker = shared.moved_marker(live_entries.len());
        let shapes = std::iter::once(RecordShape::of(&marker))
            .chain(live_entries.iter().map(|(header, _)| RecordShape::of(header)));
        let plan = shared.plan_records(shapes, 1 + live_entries.len(), class)?;
        shared.growing.apply_plan(plan);
        shared.growing.put_control(&marker);
        for (header, encoded) in &live_entries {
            shared.put_moved(header, encoded);
        }
        Ok(live_entries.len())
    }

    /// Atomically writes intact copies of corrupt entries at the end of the WAL. Once the ticket is durable, they are
    /// read from there. `records` and `metas` are as for [`Self::append_moved`].
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot accept the entries now. The WAL is then unchanged.
    ///
    /// # Panics
    /// If the records do not match `metas`, an entry is not in the log, or the ticket does not increase.
    pub fn append_repair(
        &mut self,
        ticket: Ticket,
        partition: PartitionId,
        records: &[u8],
        metas: &[EntryMeta],
    ) -> Result<(), Busy> {
        let written_count = self.append_moved(partition, records, metas)?;
        assert!(
            written_count == metas.len() && written_count > 0,
            "a repair must only replace entries that are in the log"
        );
        let shared = &mut self.shared;
        let log = shared.partitions.get_or_create(partition);
        shared.growing.record_ticket(partition, log, ticket);
        Ok(())
    }

    /// The sequence number of the growing batch.
    pub fn growing_batch(&self) -> u64 {
        self.shared.growing.seq
    }

    /// The sequence number of the last batch that is durable along with all batches before it.
    pub fn durable_batch(&self) -> u64 {
        self.shared.durable_seq
    }

    /// The sequence number of the last batch for which a ticket was reported durable since the WAL was opened, or 0 if
    /// there is none yet. A recovery that finds fewer batches has lost data that other nodes may rely on.
    pub fn reported_batch(&self) -> u64 {
        self.shared.reported_seq
    }

    /// The largest payload, in bytes, with which one entry is guaranteed to fit the growing batch.
    #[inline]
    pub fn room(&self) -> usize {
        self.shared.room()
    }

    /// Like `room`, for entries of [`Self::append_records_to_log_start`].
    pub fn room_to_log_start(&self) -> usize {
        self.shared.room_for(self.shared.reclaim_class())
    }

    /// The number of record bytes that are guaranteed to fit an empty batch, whatever the previous batch held.
    pub fn message_bytes_max(&self) -> usize {
        self.shared.message_bytes_max()
    }

    /// Frees the unused memory in the index of an idle partition.
    pub fn shrink(&mut self, partition: PartitionId) {
        if let Some(log) = self.shared.partitions.get_mut(partition) {
            log.spans.shrink_to_fit();
        }
    }

    /// Records a high-water mark, capped at the log's last index. It is written periodically as a hint for recovery.
    pub fn record_high_water(&mut self, partition: PartitionId, mark: Index) {
        self.hints.record(&mut self.shared, partition, mark);
    }
}

/// The maximum size of a configuration entry, in bytes: 9 old voters, 9 new voters and 64 learners, none of them an
/// initial member.
const CONFIGURATION_BYTES_MAX: usize = 4096;

/// The class of an entry. Entries that a node with a full disk needs in order to lead or to free space count as control
/// records.
fn class_of(kind: RecordKind, payload_bytes: usize) -> RecordClass {
    let payload_max = if matches!(kind, RecordKind::Configuration) { CONFIGURATION_BYTES_MAX } else { 0 };
    if kind.has_reserved_space() && payload_bytes <= payload_max {
        RecordClass::Control
    } else {
        RecordClass::Bulk
    }
}

#[inline]
fn check_payload(header: &RecordHeader, payload: &[u8]) -> Result<(), Busy> {
    reject_oversized(payload.len())?;
    debug_assert_eq!(header.verify_payload(payload), Ok(()), "the caller has verified the payload");
    assert_eq!(header.payload_len as usize, payload.len(), "the header must match the payload");
    Ok(())
}

/// Rejects a payload above the limit of the record format. It might fit a batch, but its record could not be decoded.
fn reject_oversized(bytes: usize) -> Result<(), Busy> {
    if bytes > PAYLOAD_BYTES_MAX { Err(Busy { reason: WalBusyReason::TooLarge, room: 0 }) } else { Ok(()) }
}

/// Asserts that an entry follows the log's last entry, in a generation that the hard state has reached.
#[inline]
fn assert_follows(log: &PartitionLog, position: Position, prev_generation: Generation) {
    assert_eq!(
        position.index,
        log.last.index.next(),
        "the log must have no gap, which recovery would mistake for a lost batch"
    );
    assert_eq!(
        prev_generation, log.last.generation,
        "an entry must record the generation of the previous entry"
    );
    assert!(position.generation >= log.last.generation, "generations must not decrease within a log");
    assert!(
        position.generation <= log.generation,
        "the hard state must reach a generation before its first entry is appended"
    );
}

/// Splits the first record off `records`, which have been verified already.
#[inline]
fn next_record<'a>(records: &mut &'a [u8]) -> (TrustedHeader<'a>, &'a [u8]) {
    let record = TrustedHeader::at(records)
        .and_then(|header| Some((header, records.split_off(..header.record_bytes())?)));
    record.expect("every meta must have a record")
}
