//! The WAL's append calls, which admit records to the growing batch.
//!
//! The assertions here keep a caller's bug from becoming wrong data on disk, so they stay on in release builds.

use crate::batch::builder::GrowingBatch;
use crate::batch::layout::{RecordClass, RecordShape, whole_pages};
use crate::batch::spans::EntrySpan;
use crate::error::{Busy, WalBusyReason};
use crate::format::Boundary;
use crate::index::partition::PartitionLog;
use crate::segment::table::SegmentTable;
use crate::wal::Wal;
use crate::wal::wal_core::records_in;
use bytes::Bytes;
use tidelog_types::limits::{LARGE_PAYLOAD_BYTES, PAGE_BYTES, PAYLOAD_BYTES_MAX, RECORD_ALIGN};
use tidelog_types::record::TrustedHeader;
use tidelog_types::{
    EntryMeta, Generation, Index, NodeId, PartitionId, Position, RecordHeader, RecordKind, Ticket,
};

/// A leader's message of this size is borrowed even if its records are small. A smaller one is copied faster than the
/// disk writes the padding before it.
const BORROWED_RUN_BYTES_MIN: usize = 256 << 10;

impl Wal {
    /// Puts one entry that this node leads into the growing batch: encodes it, and copies the payload. The caller must
    /// have verified `header.payload_crc`.
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot take it now. Nothing has changed then.
    ///
    /// # Panics
    /// If the entry does not follow the partition's last one, its generation is above that of the hard state, the
    /// ticket does not rise, or the payload's length is not that of `header`. Each would make wrong data durable.
    pub fn append_entry(
        &mut self,
        ticket: Ticket,
        header: &RecordHeader,
        payload: &[u8],
    ) -> Result<(), Busy> {
        check_payload(header, payload)?;
        self.append_entry_as(ticket, header, RecordShape::of(header), |growing| growing.put(header, payload))
    }

    /// Like [`Self::append_entry`], but a payload of at least [`LARGE_PAYLOAD_BYTES`] that begins on a page is borrowed.
    /// Only its last page is copied, if it is not full. The WAL keeps the payload while its batch is in the tail cache.
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot take it now. Nothing has changed then.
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
        self.append_entry_as(ticket, header, shape, |growing| growing.put_borrowing(header, payload, shape))
    }

    /// Like [`Self::append_entry`], but the payload is the framed batch of `records`. The WAL computes its checksum.
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot take it now. Nothing has changed then.
    ///
    /// # Panics
    /// As [`Self::append_entry`].
    pub fn append_framed<'r>(
        &mut self,
        ticket: Ticket,
        header: RecordHeader,
        records: impl Iterator<Item = &'r [u8]>,
    ) -> Result<(), Busy> {
        refuse_oversized(header.payload_len as usize)?;
        self.append_entry_as(ticket, &header, RecordShape::of(&header), |growing| {
            growing.put_framed(&header, records)
        })
    }

    /// Appends an entry that `put` encodes.
    fn append_entry_as(
        &mut self,
        ticket: Ticket,
        header: &RecordHeader,
        shape: RecordShape,
        put: impl FnOnce(&mut GrowingBatch) -> usize,
    ) -> Result<(), Busy> {
        let core = &mut self.core;
        assert!(header.kind.is_entry(), "only entries are appended");
        let class = class_of(header.kind, shape.payload);
        core.admit_entries(class, header.partition)?;
        let plan = core.place(std::iter::once(shape), 1, class)?;
        let log = core.partitions.of(header.partition);
        follows(log, header.position(), header.prev_generation);
        core.growing.begin(plan);
        let offset = put(&mut core.growing);
        let lsn = core.growing.lsn;
        let place = lsn.plus(offset as u64);
        log.note(
            header.position(),
            Boundary::before(header),
            place,
            shape.bytes() as u32,
            lsn,
            &mut core.files,
        );
        let span = EntrySpan {
            partition: header.partition,
            generation: header.generation,
            index: header.index,
            offset,
            kind: header.kind,
        };
        core.growing.span_entry(log, &span);
        core.growing.ticket(header.partition, log, ticket);
        core.stats.records += u64::from(header.batch.count.saturating_sub(1));
        core.stats.copied_bytes += (shape.payload - shape.borrowed) as u64;
        Ok(())
    }

    /// Puts entries received from a leader into the growing batch unchanged, either all or none. `records` holds them
    /// back to back, each verified by [`RecordHeader::decode_record`], and `metas` describes them. Large or many
    /// entries are borrowed if they begin at a multiple of 64 in memory, as in [`Self::append_entry_in_place`].
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot take them now. Nothing has changed then.
    ///
    /// # Panics
    /// If the entries do not follow the partition's last one or do not match `metas`, their generation is above that of
    /// the hard state, or the ticket does not rise.
    #[inline]
    pub fn append_records(
        &mut self,
        ticket: Ticket,
        partition: PartitionId,
        records: &Bytes,
        metas: &[EntryMeta],
    ) -> Result<(), Busy> {
        self.append_records_as(ticket, partition, records, metas, RecordClass::Bulk)
    }

    /// Like `append_records`, for entries that lead to a log start. On a full disk they may use the space reserved for
    /// work that frees space.
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot take them now. Nothing has changed then.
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
        self.append_records_as(ticket, partition, records, metas, self.core.class_of_moves())
    }

    fn append_records_as(
        &mut self,
        ticket: Ticket,
        partition: PartitionId,
        records: &Bytes,
        metas: &[EntryMeta],
        class: RecordClass,
    ) -> Result<(), Busy> {
        let core = &mut self.core;
        assert!(!metas.is_empty(), "an append has entries");
        let mut rest = &records[..];
        let bare = metas.iter().all(|meta| {
            meta.kind.has_reserved_space()
                && class_of(meta.kind, next_record(&mut rest).0.payload().len()) == RecordClass::Control
        });
        // Entries without payload may use the batch's reserve, within the same bound as all control records.
        let class = if bare { RecordClass::Control } else { class };
        core.admit_entries(class, partition)?;
        let mut runs = 1;
        for pair in metas.windows(2) {
            runs += usize::from(pair[0].position.generation != pair[1].position.generation);
        }
        let is_large = |meta: &EntryMeta| meta.record_bytes as usize > LARGE_PAYLOAD_BYTES;
        let borrows = (records.len() >= BORROWED_RUN_BYTES_MIN || metas.iter().any(is_large))
            && records.as_ptr().addr().is_multiple_of(RECORD_ALIGN);
        let pages = if borrows { whole_pages(records) } else { 0..0 };
        let shape = RecordShape { head: 0, payload: records.len(), borrowed: pages.len() };
        let plan = core.place(std::iter::once(shape), runs, class)?;
        let log = core.partitions.of(partition);
        core.growing.begin(plan);
        let lsn = core.growing.lsn;
        let start = core.growing.put_run(records, shape);
        let mut rest = &records[..];
        for meta in metas {
            let at = records.len() - rest.len();
            let (header, record) = next_record(&mut rest);
            let payload = header.payload();
            assert!(header.is_entry_at(partition, meta.position), "the metas are the records'");
            follows(log, meta.position, meta.prev_generation);
            core.stats.records += u64::from(meta.batch.count.saturating_sub(1));
            core.growing.count(record, payload.len());
            let offset = start + at;
            let place = lsn.plus(offset as u64);
            let before = Boundary { offset: meta.offset, time: meta.timestamp };
            log.note(meta.position, before, place, record.len() as u32, lsn, &mut core.files);
            let (generation, index) = (meta.position.generation, meta.position.index);
            let span = EntrySpan { partition, generation, index, offset, kind: meta.kind };
            core.growing.span_entry(log, &span);
            core.stats.copied_bytes += payload.len() as u64;
            if borrows {
                let borrowed = (at + payload.start).max(pages.start)..(at + payload.end).min(pages.end);
                core.stats.copied_bytes -= borrowed.len() as u64;
            }
        }
        assert!(rest.is_empty(), "there are as many metas as records");
        core.growing.ticket(partition, log, ticket);
        Ok(())
    }

    /// Puts a hard state into the growing batch. There is room for it beside any amount of bulk data.
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot take it now. Nothing has changed then.
    ///
    /// # Panics
    /// If the generation goes back, or it is a second vote in one generation, or the ticket does not rise.
    pub fn append_hard_state(
        &mut self,
        ticket: Ticket,
        partition: PartitionId,
        generation: Generation,
        vote: Option<NodeId>,
    ) -> Result<(), Busy> {
        let header = RecordHeader {
            cluster: self.core.options.cluster_tag,
            ..RecordHeader::hard_state(partition, generation, vote)
        };
        self.append_control(ticket, &header, |log, _| {
            assert!(
                generation > log.generation
                    || (generation == log.generation && (log.vote.is_none() || log.vote == vote)),
                "a hard state never goes back, and a generation has one vote"
            );
            log.generation = generation;
            log.vote = vote;
        })
    }

    /// Puts a truncation into the growing batch, which removes the entries above `keep`.
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot take it now. Nothing has changed then.
    ///
    /// # Panics
    /// If `keep` is not an entry of the log, or below the partition's high-water mark, or
    /// the ticket does not rise.
    pub fn append_truncation(
        &mut self,
        ticket: Ticket,
        partition: PartitionId,
        keep: Position,
    ) -> Result<(), Busy> {
        let header = self.header_at(RecordKind::Truncate, partition, keep);
        self.append_control(ticket, &header, |log, files| {
            assert!(keep.index <= log.last.index, "a truncation keeps an entry of the log");
            assert_eq!(
                log.generation_at(keep.index),
                Some(keep.generation),
                "a truncation keeps an entry of the log"
            );
            assert!(
                keep.index.next() >= log.low_water,
                "what is not kept any more was never to be truncated"
            );
            assert!(
                keep.index >= log.high_water,
                "nothing at or below the high-water mark is ever truncated"
            );
            log.truncate(keep, files);
        })
    }

    /// Puts a low-water mark into the growing batch, which releases the entries below `first`. Their space can be
    /// reclaimed once the mark is durable. The partition's hint precedes it, so that an opening knows the commit of the
    /// entry that has released them.
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot take it now. Nothing has changed then.
    ///
    /// # Panics
    /// If the mark goes back or beyond the log's end, or the ticket does not rise.
    pub fn append_low_water(
        &mut self,
        ticket: Ticket,
        partition: PartitionId,
        first: Index,
    ) -> Result<(), Busy> {
        self.core.admit(RecordClass::Control)?;
        super::hints::put_hint(&mut self.core, partition, RecordClass::Control)?;
        let header = RecordHeader {
            index: first,
            cluster: self.core.options.cluster_tag,
            ..RecordHeader::new(RecordKind::LowWater, partition)
        };
        self.append_control(ticket, &header, |log, files| {
            assert!(first >= log.low_water, "a low-water mark never goes back (invariant 2)");
            assert!(first <= log.last.index.next(), "a low-water mark is at most behind the last entry");
            log.trim(first, files);
        })
    }

    /// Puts a snapshot mark into the growing batch. The snapshot counts once the mark is durable. The caller must
    /// already have made the snapshot durable and read it back.
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot take it now. Nothing has changed then.
    ///
    /// # Panics
    /// If the mark goes back or names no entry of the log, or the ticket does not rise.
    pub fn append_snapshot_mark(
        &mut self,
        ticket: Ticket,
        partition: PartitionId,
        covered: Position,
    ) -> Result<(), Busy> {
        let header = self.header_at(RecordKind::SnapshotMark, partition, covered);
        self.append_control(ticket, &header, |log, _| {
            assert!(covered >= log.snapshot, "a snapshot mark never goes back");
            assert!(covered.index <= log.last.index, "a snapshot of this node covers entries of its log");
            log.snapshot = covered;
        })
    }

    /// Begins the log of a replica that the entry `added` added to the partition. An earlier replica's data is
    /// discarded, except the hard state. Returns this step's ticket, which the new replica's tickets must follow.
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot take it now. Nothing has changed then.
    pub fn append_joined(&mut self, partition: PartitionId, added: Position) -> Result<Ticket, Busy> {
        self.append_membership(RecordKind::Joined, partition, added)
    }

    /// Ends the log of the replica that the entry `added` added. Only its hard state is kept.
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot take it now. Nothing has changed then.
    pub fn append_left(&mut self, partition: PartitionId, added: Position) -> Result<Ticket, Busy> {
        self.append_membership(RecordKind::Left, partition, added)
    }

    /// Notes that the replica which the entry `added` added is no member any more. Its entries stay until
    /// [`Self::append_left`] or [`Self::append_joined`].
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot take it now. Nothing has changed then.
    pub fn append_removed(&mut self, partition: PartitionId, added: Position) -> Result<Ticket, Busy> {
        self.append_membership(RecordKind::Removed, partition, added)
    }

    fn append_membership(
        &mut self,
        kind: RecordKind,
        partition: PartitionId,
        added: Position,
    ) -> Result<Ticket, Busy> {
        let ticket = Ticket(self.core.partitions.of(partition).ticket.0 + 1);
        let header = self.header_at(kind, partition, added);
        self.append_control(ticket, &header, |log, files| {
            if kind != RecordKind::Removed {
                log.clear(files);
            }
        })?;
        Ok(ticket)
    }

    /// Begins the log of an initial replica of a created partition. An opening replays `origin`
    /// ([`crate::Replay::created`]). Returns this step's ticket, which the new replica's tickets must follow.
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot take it now. Nothing has changed then.
    ///
    /// # Panics
    /// If `origin` is longer than a page.
    pub fn append_created(&mut self, partition: PartitionId, origin: &[u8]) -> Result<Ticket, Busy> {
        self.append_origin(partition, origin)?;
        let log = self.core.partitions.of(partition);
        let ticket = Ticket(log.ticket.0 + 1);
        self.core.growing.ticket(partition, log, ticket);
        Ok(ticket)
    }

    /// Writes the record of [`Self::append_created`] without a ticket, for a replica that exists already.
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot take it now. Nothing has changed then.
    ///
    /// # Panics
    /// If `origin` is longer than a page.
    pub fn append_origin(&mut self, partition: PartitionId, origin: &[u8]) -> Result<(), Busy> {
        assert!(origin.len() <= PAGE_BYTES, "an origin fits the reserve for control records");
        let header = RecordHeader {
            payload_len: origin.len() as u32, // at most a page
            payload_crc: tidelog_types::checksum(origin),
            ..RecordHeader::new(RecordKind::Created, partition)
        };
        self.append_unticketed(header, origin)?;
        self.core.partitions.of(partition);
        Ok(())
    }

    /// Forgets a deleted partition entirely, including its hard state. The step is durable with the growing batch
    /// ([`Self::growing_batch`]). Earlier tickets of the partition may still be reported.
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot take it now. Nothing has changed then.
    pub fn append_forget(&mut self, partition: PartitionId) -> Result<(), Busy> {
        if self.knows(partition) {
            self.append_unticketed(RecordHeader::new(RecordKind::Forget, partition), &[])?;
            self.core.partitions.forget(partition, &mut self.core.files);
        }
        Ok(())
    }

    /// Records how far the shard has followed the catalog. The WAL keeps the last mark and does not interpret it. The
    /// mark is durable with the growing batch ([`Self::growing_batch`]).
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot take it now. Nothing has changed then.
    ///
    /// # Panics
    /// If the mark's index is the largest number, which a footer cannot hold.
    pub fn append_catalog_mark(&mut self, mark: Position) -> Result<(), Busy> {
        let Position { index, generation } = mark;
        assert!(index.0 < u64::MAX, "a span's index and count do not overflow");
        let header = RecordHeader::new(RecordKind::CatalogMark, PartitionId(0));
        self.append_unticketed(RecordHeader { index, generation, ..header }, &[])?;
        self.core.catalog_mark = mark;
        Ok(())
    }

    /// The last catalog mark, which may not be durable yet. It is zero if there is none.
    pub const fn catalog_mark(&self) -> Position {
        self.core.catalog_mark
    }

    /// The partitions of which this WAL has any state, ascending.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.core.partitions.ids()
    }

    /// The header of a control record that names the entry `at`.
    const fn header_at(&self, kind: RecordKind, partition: PartitionId, at: Position) -> RecordHeader {
        let cluster = self.core.options.cluster_tag;
        RecordHeader {
            index: at.index,
            generation: at.generation,
            cluster,
            ..RecordHeader::new(kind, partition)
        }
    }

    fn append_unticketed(&mut self, header: RecordHeader, payload: &[u8]) -> Result<(), Busy> {
        let core = &mut self.core;
        core.admit(RecordClass::Control)?;
        let header = RecordHeader { cluster: core.options.cluster_tag, ..header };
        let plan = core.place(std::iter::once(RecordShape::of(&header)), 1, RecordClass::Control)?;
        core.growing.begin(plan);
        core.growing.put_local(&header, payload);
        Ok(())
    }

    /// Begins the log after the entry `start`. If `keeps`, the log has that entry and keeps the later ones; otherwise
    /// everything earlier is discarded, except the hard state. An opening replays `base` ([`crate::Replay::base`]). If
    /// `snapshot`, a snapshot mark for `start` ([`Self::append_snapshot_mark`]) goes into the same batch.
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot take it now. Nothing has changed then.
    ///
    /// # Panics
    /// If a log that keeps its entries has no such entry, if committed ones would be replaced, or
    /// the ticket does not rise.
    pub fn append_base(
        &mut self,
        ticket: Ticket,
        partition: PartitionId,
        start: Position,
        keeps: bool,
        snapshot: bool,
        base: &[u8],
    ) -> Result<(), Busy> {
        refuse_oversized(base.len())?;
        let kind = if keeps { RecordKind::KnownBase } else { RecordKind::Base };
        let header = RecordHeader {
            payload_len: u32::try_from(base.len()).expect("a base is no longer than a record may be"),
            payload_crc: tidelog_types::checksum(base),
            ..self.header_at(kind, partition, start)
        };
        let mark = self.header_at(RecordKind::SnapshotMark, partition, start);
        let mark = snapshot.then_some(&mark);
        self.append_local(ticket, &header, base, mark, |log, files| {
            if keeps {
                assert_eq!(log.generation_at(start.index), Some(start.generation), "the log has the entry");
                log.start_after_own_entry(start.index, files);
            } else {
                assert!(start.index > log.high_water, "nothing at or below the high-water mark is replaced");
                log.restart_after(start, files);
            }
            if snapshot {
                assert!(start >= log.snapshot, "a snapshot mark never goes back");
                log.snapshot = start;
            }
        })
    }

    /// The partition's newest hard state in this WAL, which may not be durable yet.
    pub fn hard_state(&self, partition: PartitionId) -> (Generation, Option<NodeId>) {
        self.core.partitions.get(partition).map_or((Generation::ZERO, None), |log| (log.generation, log.vote))
    }

    fn append_control(
        &mut self,
        ticket: Ticket,
        header: &RecordHeader,
        change: impl FnOnce(&mut PartitionLog, &mut SegmentTable),
    ) -> Result<(), Busy> {
        self.append_local(ticket, header, &[], None, change)
    }

    fn append_local(
        &mut self,
        ticket: Ticket,
        header: &RecordHeader,
        payload: &[u8],
        also: Option<&RecordHeader>,
        change: impl FnOnce(&mut PartitionLog, &mut SegmentTable),
    ) -> Result<(), Busy> {
        let core = &mut self.core;
        core.admit(RecordClass::Control)?;
        let shapes = std::iter::once(header).chain(also).map(RecordShape::of);
        let plan = core.place(shapes, 1 + usize::from(also.is_some()), RecordClass::Control)?;
        let log = core.partitions.of(header.partition);
        change(log, &mut core.files);
        core.growing.begin(plan);
        core.growing.put_local(header, payload);
        if let Some(also) = also {
            core.growing.put_control(also);
        }
        core.growing.ticket(header.partition, log, ticket);
        Ok(())
    }

    /// Rewrites entries that the log already has, by index and generation, unchanged at the WAL's end. They are a
    /// peer's replacements for damaged copies. `records` holds them back to back, each verified by
    /// [`RecordHeader::decode_record`], and `metas` describes them. Entries that are no longer in the log are skipped.
    /// Returns the number written. The index points to the new copies at once, and they become durable with the batch
    /// ([`Self::growing_batch`], [`Self::durable_batch`]).
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot take them now. Nothing has changed then.
    ///
    /// # Panics
    /// If the records are not those of `metas`.
    pub fn append_moved(
        &mut self,
        partition: PartitionId,
        records: &[u8],
        metas: &[EntryMeta],
    ) -> Result<usize, Busy> {
        let core = &mut self.core;
        let class = core.class_of_moves();
        core.admit(class)?;
        let mut live = Vec::new();
        let mut given = metas.iter();
        for (header, whole) in records_in(records) {
            let meta = given.next().expect("there are as many metas as records");
            assert!(
                header.partition == partition && header.position() == meta.position,
                "the metas are the records'"
            );
            let there = core.partitions.get(partition).is_some_and(|log| {
                log.find(header.index).is_some() && log.generation_at(header.index) == Some(header.generation)
            });
            if there {
                live.push((header, whole));
            }
        }
        assert!(given.next().is_none(), "there are as many records as metas");
        if live.is_empty() {
            return Ok(0);
        }
        let marker = core.moved_marker(live.len());
        let shapes =
            std::iter::once(RecordShape::of(&marker)).chain(live.iter().map(|(h, _)| RecordShape::of(h)));
        let plan = core.place(shapes, 1 + live.len(), class)?;
        core.growing.begin(plan);
        core.growing.put_control(&marker);
        for (header, whole) in &live {
            core.put_moved(header, whole);
        }
        Ok(live.len())
    }

    /// Writes good copies of damaged entries at the WAL's end, either all or none. Once the ticket is durable they are
    /// read from there. `records` and `metas` are as for [`Self::append_moved`].
    ///
    /// # Errors
    /// [`Busy`] if the WAL cannot take them now. Nothing has changed then.
    ///
    /// # Panics
    /// If the records are not those of `metas`, an entry is not one of the log's, or
    /// the ticket does not rise.
    pub fn append_repair(
        &mut self,
        ticket: Ticket,
        partition: PartitionId,
        records: &[u8],
        metas: &[EntryMeta],
    ) -> Result<(), Busy> {
        let taken = self.append_moved(partition, records, metas)?;
        assert!(taken == metas.len() && taken > 0, "a repair gives bytes to entries that the log has");
        let core = &mut self.core;
        let log = core.partitions.of(partition);
        core.growing.ticket(partition, log, ticket);
        Ok(())
    }

    /// Number of the growing batch.
    pub fn growing_batch(&self) -> u64 {
        self.core.growing.seq
    }

    /// Number of the last batch that is durable with all before it.
    pub fn durable_batch(&self) -> u64 {
        self.core.durable_seq
    }

    /// Number of the last durable batch of this epoch with content that was reported durable, or 0 if there is none
    /// yet. An opening that finds less has lost data that others may rely on.
    pub fn reported_batch(&self) -> u64 {
        self.core.reported_seq
    }

    /// The payload size of one entry that is guaranteed to fit the growing batch.
    #[inline]
    pub fn room(&self) -> usize {
        self.core.room()
    }

    /// Like `room`, for entries of [`Self::append_records_to_log_start`].
    pub fn room_to_log_start(&self) -> usize {
        self.core.room_of(self.core.class_of_moves())
    }

    /// The record bytes that are guaranteed to fit an empty batch, whatever the previous batch held.
    pub fn message_bytes_max(&self) -> usize {
        self.core.message_bytes_max()
    }

    /// Prefetches the memory that an append to `partition` touches. Depth 1 follows the pointers that depth 0 fetches.
    #[inline]
    pub fn prefetch(&self, partition: PartitionId, depth: usize) {
        self.core.partitions.prefetch(partition, depth);
    }

    /// Gives back memory that the index of an idle partition does not use.
    pub fn shrink(&mut self, partition: PartitionId) {
        if let Some(log) = self.core.partitions.get_mut(partition) {
            log.spans.shrink_to_fit();
        }
    }

    /// Notes a high-water mark, as far as it lies within the log; it is written as a hint now and then.
    pub fn note_high_water(&mut self, partition: PartitionId, mark: Index) {
        self.hints.note(&mut self.core, partition, mark);
    }
}

/// Maximum bytes of a configuration: 9 old and 9 new voters and 64 learners, all of them added by entries.
const CONFIGURATION_BYTES_MAX: usize = 4096;

/// Entries that a node with a full disk needs in order to lead or to free space count as control records.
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
    refuse_oversized(payload.len())?;
    debug_assert_eq!(header.check(payload), Ok(()), "the caller has verified the payload");
    assert_eq!(header.payload_len as usize, payload.len(), "the header is the payload's");
    Ok(())
}

/// Refuses a payload that would fit a batch, but whose record would be invalid.
fn refuse_oversized(bytes: usize) -> Result<(), Busy> {
    if bytes > PAYLOAD_BYTES_MAX { Err(Busy { why: WalBusyReason::TooLarge, room: 0 }) } else { Ok(()) }
}

/// Asserts that an entry follows the last one, in a generation that the hard state has reached.
#[inline(always)]
fn follows(log: &PartitionLog, position: Position, prev_generation: Generation) {
    assert_eq!(
        position.index,
        log.last.index.next(),
        "a gap in the log is taken for a lost batch when it is opened"
    );
    assert_eq!(prev_generation, log.last.generation, "an entry names the one before it");
    assert!(position.generation >= log.last.generation, "generations do not fall within a log");
    assert!(
        position.generation <= log.generation,
        "a generation is promised in the WAL before its first entry"
    );
}

/// Takes the first record off `records`, which were verified already.
#[inline(always)]
fn next_record<'a>(records: &mut &'a [u8]) -> (TrustedHeader<'a>, &'a [u8]) {
    let record = TrustedHeader::at(records)
        .and_then(|header| Some((header, records.split_off(..header.record_bytes())?)));
    record.expect("there are as many records as metas")
}
