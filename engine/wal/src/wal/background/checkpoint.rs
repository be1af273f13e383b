//! Writes checkpoints and verifies them by reading them back. A checkpoint holds the WAL's index and the saved state of
//! every partition at one LSN, so that recovery only has to replay the batches after that LSN.
//!
//! The state is captured in a single tick, at a batch boundary, and encoded over the next few ticks. Its chunks are
//! then appended to the WAL one at a time, alongside foreground writes, followed by an end record. Once the end record
//! is durable, the entire checkpoint is read back from disk and compared. Only then do batch headers reference it. Each
//! header references the two newest checkpoints, and once such a header is durable, a segment that neither of them
//! needs may be reclaimed.
//!
//! Only one checkpoint is in progress at a time. A checkpoint that fails verification is abandoned, and another is
//! written later.
//!
//! Because files are freed only through checkpoints, checkpoints must still be possible on a full disk. They may then
//! use the reserve: the preallocated segments that ordinary entries may not use. Disk space is tight when less is free
//! than a full set of preallocated segments takes, and the disk is *full* once entries are rejected.

use crate::batch::frozen::BatchPointer;
use crate::batch::layout::{RecordClass, RecordShape};
use crate::format::{BATCHES_START, CheckpointEnd, ChunkLocation, Span};
use crate::options::CHECKPOINT_SHARE;
use crate::segment::allocator::Segment;
use crate::segment::stats::Health;
use crate::state::checkpoint::{self, CheckpointEncoder, StoredCheckpoint};
use crate::wal::operations::PendingOp;
use crate::wal::shared_state::SharedState;
use core::time::Duration;
use tidelog_io::{Io, IoError, Op, Output};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::record::HEADER_BYTES;
use tidelog_types::{Generation, Index, Lsn, Monotonic, PartitionId, RecordHeader, RecordKind};

/// Maximum size of a chunk in bytes.
const CHUNK_BYTES_MAX: usize = 256 << 10;
const PAGE: u64 = PAGE_BYTES as u64;
/// Bytes encoded per tick, after the first tick has captured the state.
const ENCODE_BYTES_PER_TICK: usize = 256 << 10;
/// Freeing an unused file takes two checkpoints. Even an idle WAL writes them, provided that the unused files are more
/// than this many times as large as both checkpoints together.
const RECLAIM_GAIN_RATIO: u64 = CHECKPOINT_SHARE;
/// Minimum time between two checkpoints that are written only to free unused files.
const RECLAIM_INTERVAL: Duration = Duration::from_secs(1);

/// The payload size of a full chunk in bytes.
fn chunk_bytes(shared: &SharedState) -> usize {
    CHUNK_BYTES_MAX.min(shared.message_bytes_max().saturating_sub(HEADER_BYTES))
}

/// The space that a checkpoint of `bytes` takes in segments. Each chunk has a batch of its own, which adds about a page
/// of overhead, and no batch spans two segments.
pub(crate) fn bytes_on_disk(shared: &SharedState, bytes: u64) -> u64 {
    let chunk_size = chunk_bytes(shared) as u64;
    let segment_size = shared.options.segment_bytes;
    let chunks_per_segment = (segment_size - BATCHES_START) / (chunk_size.next_multiple_of(PAGE) + PAGE);
    bytes.saturating_mul(segment_size) / (chunks_per_segment * chunk_size)
}

/// The last record of a checkpoint.
#[derive(Debug)]
struct EndRecord {
    /// Position of the record.
    lsn: Lsn,
    payload: Vec<u8>,
    /// The LSN and sequence number of the batch that contains the record.
    batch_lsn: Lsn,
    batch_seq: u64,
}

/// An encoded checkpoint that is being written or verified.
#[derive(Debug)]
struct CheckpointJob {
    /// The LSN at which the state was captured.
    lsn: Lsn,
    content: Vec<u8>,
    /// The number of bytes of `content` that have been appended to batches.
    appended_bytes: usize,
    /// The checksum of the appended bytes.
    crc: u32,
    chunks: Vec<ChunkLocation>,
    /// The end record, once it has been appended.
    end_record: Option<EndRecord>,
    /// The number of records that have been read back and verified.
    verified_records: usize,
    /// Whether a record is being read back.
    is_reading: bool,
    /// The base LSNs of the segments that are kept open until verification ends.
    pinned_segments: Vec<Lsn>,
}

/// The checkpoint state of one WAL: the two retained checkpoints, the one in progress, and when the next is due.
#[derive(Debug, Default)]
pub(crate) struct Checkpoints {
    /// The checkpoint at `captured_lsn` is in `encoder` while it is encoded, and then in `job` while it is written and
    /// verified.
    encoder: Option<Box<CheckpointEncoder>>,
    job: Option<CheckpointJob>,
    /// The two newest verified checkpoints.
    newest: Option<StoredCheckpoint>,
    older: Option<StoredCheckpoint>,
    /// The time and the LSN at which the last checkpoint was started.
    started_at: Monotonic,
    captured_lsn: Lsn,
    /// The LSN from which bytes count towards the next checkpoint, normally `captured_lsn`. Recovery leaves a gap in
    /// the LSNs, so it sets this to the start of the new WAL epoch minus the bytes written since the last checkpoint.
    uncheckpointed_from: Lsn,
    /// The checkpoint that the active segment's first batch references. Recovery looks there first.
    segment_reference: Lsn,
    /// The two checkpoints that the last batch referenced, and the sequence number of the first batch that referenced
    /// this pair.
    last_references: ((Lsn, Lsn), u64),
    /// Whether a checkpoint was requested since the last one was started, either by the WAL's owner or because a
    /// corrupt checkpoint was dropped, which an idle WAL would otherwise reference forever.
    is_requested: bool,
    /// Whether the last checkpoint was started in order to free space on a nearly full disk.
    is_freeing_space: bool,
}

impl Checkpoints {
    /// Initializes the state from the checkpoints that recovery found. The new WAL epoch begins at `epoch_start`, and
    /// recovery replayed `replayed_bytes` of batches after the newest checkpoint.
    pub(crate) fn restore(
        &mut self,
        newest: Option<StoredCheckpoint>,
        older: Option<StoredCheckpoint>,
        epoch_start: Lsn,
        replayed_bytes: u64,
    ) {
        self.captured_lsn = newest.map_or(Lsn(0), |stored| stored.lsn);
        self.uncheckpointed_from =
            newest.map_or(Lsn(0), |_| Lsn(epoch_start.0.saturating_sub(replayed_bytes)));
        (self.newest, self.older) = (newest, older);
    }

    /// The size of the newest checkpoint in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.newest.map_or(0, |stored| stored.bytes)
    }

    /// The time at which the last checkpoint was started.
    pub(crate) const fn started_at(&self) -> Monotonic {
        self.started_at
    }

    /// The references that batch headers carry: the LSNs of the batches with the end records of the newest and the
    /// older checkpoint, or 0 for a checkpoint that does not exist.
    pub(crate) fn references(&self) -> (Lsn, Lsn) {
        let end_batch =
            |stored: &Option<StoredCheckpoint>| stored.as_ref().map_or(Lsn(0), |stored| stored.end_batch);
        (end_batch(&self.newest), end_batch(&self.older))
    }

    /// Records that the batch of `pointer`, in the segment `active`, carries the checkpoint `references`.
    pub(crate) fn record_references(
        &mut self,
        references: (Lsn, Lsn),
        pointer: BatchPointer,
        active: &Segment,
    ) {
        if pointer.lsn == active.header.start() {
            self.segment_reference = references.0;
        }
        if self.last_references.0 != references {
            self.last_references = (references, pointer.seq);
        }
    }

    /// Whether the last batch references the retained checkpoints.
    pub(crate) fn are_referenced(&self) -> bool {
        self.last_references.0 == self.references()
    }

    /// Whether the retained checkpoints are referenced by batch `seq` or an earlier batch, and therefore by all later
    /// batches.
    pub(crate) fn are_referenced_by(&self, seq: u64) -> bool {
        self.are_referenced() && seq >= self.last_references.1
    }

    /// The LSN from which recovery replays if the newest checkpoint turns out to be corrupt.
    pub(crate) fn replay_start(&self) -> Lsn {
        match (self.newest, self.older) {
            (Some(newest), Some(older)) => newest.lsn.min(older.lsn),
            _ => Lsn(0),
        }
    }

    /// Whether a checkpoint record is waiting to be appended, and the WAL has room for it.
    pub(crate) fn has_work(&self, shared: &SharedState) -> bool {
        self.job.as_ref().is_some_and(|job| job.end_record.is_none())
            && shared.has_background_room(self.roll_class(shared))
    }

    /// A lower bound for the LSN of the next checkpoint. No checkpoint has been started at or after this LSN.
    pub(crate) const fn next_lsn_min(&self) -> Lsn {
        self.captured_lsn.plus(1)
    }

    /// Whether a checkpoint is due and the WAL is at a batch boundary. `is_needed_by_scrub` returns whether the
    /// scrubber requests a checkpoint.
    pub(crate) fn is_due(&self, shared: &SharedState, is_needed_by_scrub: impl FnOnce() -> bool) -> bool {
        if !self.may_idle() || shared.failed || !shared.growing.is_empty() {
            return false;
        }
        shared.growing.lsn >= self.due_lsn(shared)
            || self.due_at(shared).is_some_and(|due_at| shared.clock.now >= due_at)
            || !shared.is_full() && is_needed_by_scrub()
    }

    pub(crate) fn request(&mut self) {
        self.is_requested = true;
    }

    /// Whether no checkpoint is in progress.
    pub(crate) const fn may_idle(&self) -> bool {
        self.job.is_none() && !self.is_encoding()
    }

    pub(crate) const fn is_encoding(&self) -> bool {
        self.encoder.is_some()
    }

    /// The LSN that the WAL must reach for a checkpoint to be due, unless conditions change.
    pub(crate) fn due_lsn(&self, shared: &SharedState) -> Lsn {
        if self.frees_space(shared) {
            return self.next_lsn_min();
        }
        if shared.is_full() || !self.is_referenced_by_segment() {
            return Lsn(u64::MAX);
        }
        // A checkpoint is due periodically, or after one segment if it would free files. But it is never due so early
        // that checkpoints would exceed their share of the bytes written.
        let amortized_lsn = self.uncheckpointed_from.0.saturating_add(self.bytes() * CHECKPOINT_SHARE);
        let periodic_lsn = self.uncheckpointed_from.0.saturating_add(shared.options.checkpoint_every);
        let would_free_files = shared.options.reclaims_eagerly && self.retains_more_than(shared, 0);
        let reclaim_lsn =
            if would_free_files { self.captured_lsn.0 + shared.options.segment_bytes } else { u64::MAX };
        Lsn(amortized_lsn.max(periodic_lsn.min(reclaim_lsn)))
    }

    /// The time at which a checkpoint is due in order to free unused files, even if nothing is written until then.
    pub(crate) fn due_at(&self, shared: &SharedState) -> Option<Monotonic> {
        let is_worthwhile = || {
            // A corrupt file is worth a checkpoint however small it is, because recovery would otherwise still use it.
            let mut retained_files =
                shared.unused_files().filter(|(_, file)| file.needed_until > self.replay_start());
            self.retains_more_than(shared, 2 * RECLAIM_GAIN_RATIO * self.bytes())
                || retained_files.any(|(_, file)| file.stats.health != Health::Intact)
        };
        let is_possible =
            shared.options.reclaims_eagerly && self.may_idle() && shared.growing.lsn > self.captured_lsn;
        (is_possible && is_worthwhile()).then(|| self.started_at.after(RECLAIM_INTERVAL))
    }

    /// Whether the active segment's first batch references the newest checkpoint. Recovery looks there first, so that
    /// batch must always reference one of the two retained checkpoints. If this is `false`, a further checkpoint would
    /// displace the checkpoint that the batch references.
    fn is_referenced_by_segment(&self) -> bool {
        self.newest.is_none_or(|stored| stored.end_batch == self.segment_reference)
    }

    /// Whether disk space is tight and checkpoints would free more space than they take. Checkpoints are then written
    /// back to back.
    pub(crate) fn frees_space(&self, shared: &SharedState) -> bool {
        // Large checkpoints leave unused segments of their own behind, which would trigger further checkpoints
        // endlessly. So the gain must exceed the size of three checkpoints, unless the disk is full and both
        // checkpoints fit into one segment.
        let is_small = shared.is_full() && 2 * self.bytes() < shared.options.segment_bytes;
        shared.is_tight() && self.retains_more_than(shared, if is_small { 0 } else { 3 * self.bytes() })
    }

    /// Whether the unused files that are retained only for the two checkpoints add up to more than `bytes`.
    fn retains_more_than(&self, shared: &SharedState, bytes: u64) -> bool {
        let mut retained_bytes = 0;
        let replay_start = self.replay_start();
        shared.unused_files().filter(|(_, file)| file.needed_until > replay_start).any(|(base, file)| {
            retained_bytes += file.end.0 - base.0;
            retained_bytes > bytes
        })
    }

    /// The record class with which a checkpoint may roll over to the next segment. `Control` records, such as votes,
    /// may use the reserve, so a checkpoint gets that class only if it frees space on a full disk and leaves half a
    /// segment for votes. Otherwise it would exhaust the reserve and then get stuck.
    fn roll_class(&self, shared: &SharedState) -> RecordClass {
        let remaining_bytes =
            self.job.as_ref().map_or(0, |job| job.content.len() - job.appended_bytes) as u64;
        let fits_reserve =
            remaining_bytes + shared.options.segment_bytes / 2 <= shared.allocator.ready_bytes();
        if shared.is_full() && fits_reserve && self.retains_more_than(shared, 0) {
            RecordClass::Control
        } else {
            RecordClass::Bulk
        }
    }

    /// Starts a checkpoint by capturing the state. `save` serializes the caller's state for one partition.
    pub(crate) fn begin(
        &mut self,
        shared: &mut SharedState,
        save: &mut dyn FnMut(PartitionId, &mut Vec<u8>),
    ) {
        assert!(shared.growing.is_empty(), "a checkpoint must start at a batch boundary");
        self.is_freeing_space = self.frees_space(shared);
        tidelog_types::Branch::CheckpointBegun.mark();
        let captured_lsn = shared.growing.lsn;
        let ids: Vec<_> = shared.partitions.ids().collect();
        // Expect about the size of the last checkpoint, or a page for the first, and leave an eighth for growth.
        let expected_bytes = self.newest.map_or(4096, |stored| stored.bytes as usize);
        let content = Vec::with_capacity(expected_bytes + expected_bytes / 8);
        let mut encoder = CheckpointEncoder::new(
            content,
            (captured_lsn, shared.pointer),
            self.newest,
            shared.catalog_mark,
            &shared.files,
            ids.len(),
        );
        let mut state = Vec::new();
        for &id in &ids {
            if let Some(log) = shared.partitions.get(id) {
                state.clear();
                save(id, &mut state);
                encoder.add_partition(id, log, &state);
            }
        }
        (self.captured_lsn, self.uncheckpointed_from, self.started_at) =
            (captured_lsn, captured_lsn, shared.clock.now);
        shared.stats.checkpoint_first_tick_bytes = encoder.out.len() as u64;
        (self.is_requested, self.encoder) = (false, Some(Box::new(encoder)));
    }

    /// Encodes the next part of the checkpoint in progress, and hands it over for writing once it is complete.
    pub(crate) fn encode(&mut self, shared: &SharedState) {
        let Some(encoder) =
            self.encoder.take_if(|encoder| encoder.step(&shared.files, ENCODE_BYTES_PER_TICK))
        else {
            return;
        };
        let lsn = self.captured_lsn;
        let content = encoder.out;
        if content.len() as u64 > checkpoint::CHECKPOINT_BYTES_MAX {
            tracing::warn!(
                bytes = content.len(),
                "checkpoint skipped because it would be too large; WAL segments cannot be reclaimed"
            );
            return;
        }
        self.job = Some(CheckpointJob {
            lsn,
            content,
            appended_bytes: 0,
            crc: 0,
            chunks: Vec::new(),
            end_record: None,
            verified_records: 0,
            is_reading: false,
            pinned_segments: Vec::new(),
        });
    }

    /// Appends the next chunk, or the end record, to the growing batch, which must be empty. Returns `false` if there
    /// is no record to append or no room for it.
    pub(crate) fn append_next(&mut self, shared: &mut SharedState) -> bool {
        let roll_class = self.roll_class(shared);
        let Some(job) = &mut self.job else { return false };
        if job.end_record.is_some() {
            return false;
        }
        let chunk_bytes_max = chunk_bytes(shared);
        let remaining_content = job.content.get(job.appended_bytes..).unwrap_or_default();
        let (kind, chunk_number, mut payload) = if remaining_content.is_empty() {
            let end = CheckpointEnd {
                incarnation: shared.options.incarnation,
                epoch: shared.epoch,
                lsn: job.lsn,
                // Corrected below if the batch moves on to the next segment.
                end_batch: shared.growing.lsn,
                bytes: job.content.len() as u64,
                crc: job.crc,
                chunks: job.chunks.clone(),
            };
            (RecordKind::CheckpointEnd, job.chunks.len(), end.encode())
        } else {
            let chunk =
                remaining_content.get(..chunk_bytes_max.min(remaining_content.len())).unwrap_or_default();
            (RecordKind::CheckpointChunk, job.chunks.len() + 1, chunk.to_vec())
        };
        // Checkpoint records reuse two header fields: the index holds the number of the chunk (in the end record, the
        // number of chunks), and the generation holds the checkpoint's LSN.
        let mut header = RecordHeader {
            index: Index(chunk_number as u64),
            generation: Generation(job.lsn.0),
            cluster: shared.options.cluster_tag,
            payload_len: payload.len() as u32, // at most one chunk, or 12 bytes per chunk for the end record
            payload_crc: crc32c::crc32c(&payload),
            ..RecordHeader::new(kind, PartitionId(0))
        };
        let lsn_before_roll = shared.growing.lsn;
        let placement = shared.plan_with_roll_class(
            std::iter::once(RecordShape::of(&header)),
            1,
            RecordClass::Bulk,
            roll_class,
        );
        let Ok(plan) = placement else { return false };
        let batch_lsn = shared.growing.lsn;
        if kind == RecordKind::CheckpointEnd && batch_lsn != lsn_before_roll {
            // The batch has rolled over to the next segment, so the batch LSN in the end record must be updated.
            if let Ok(end) = CheckpointEnd::decode(&payload) {
                payload = CheckpointEnd { end_batch: batch_lsn, ..end }.encode();
                header.payload_crc = crc32c::crc32c(&payload);
            }
        }
        shared.growing.apply_plan(plan);
        let offset = shared.growing.put_local(&header, &payload);
        let lsn = batch_lsn.plus(offset as u64);
        if kind == RecordKind::CheckpointEnd {
            job.end_record = Some(EndRecord { lsn, payload, batch_lsn, batch_seq: shared.growing.seq });
        } else {
            job.appended_bytes += payload.len();
            job.crc = crc32c::crc32c_append(job.crc, &payload);
            shared.stats.checkpoint_written_bytes += payload.len() as u64;
            job.chunks.push(ChunkLocation { lsn, len: header.payload_len });
        }
        let base = shared.active.base();
        if !job.pinned_segments.contains(&base) {
            shared.open_files.pin(base);
            job.pinned_segments.push(base);
        }
        true
    }

    /// Submits the read that verifies the checkpoint's next record, once the end record is durable.
    pub(crate) fn submit_verify_read(&mut self, shared: &mut SharedState, io: &mut dyn Io) {
        let Some(job) = &mut self.job else { return };
        let Some(end_record) = &job.end_record else { return };
        if job.is_reading || shared.durable_seq < end_record.batch_seq {
            return;
        }
        let (lsn, len) = match job.chunks.get(job.verified_records) {
            Some(chunk) => (chunk.lsn, chunk.len as usize),
            None => (end_record.lsn, end_record.payload.len()),
        };
        let Some((base, _)) = shared.files.file_containing(lsn) else {
            return self.abandon(shared, "its segment was removed");
        };
        let Some(file) = shared.open_files.get(base) else {
            return self.abandon(shared, "its segment is closed");
        };
        let start = lsn.0 / PAGE * PAGE;
        let bytes = (lsn.0 + (HEADER_BYTES + len) as u64 - start).next_multiple_of(PAGE) as usize; // about one chunk
        job.is_reading = true;
        let buffer = io.buffers().take(bytes);
        shared.submit(io, PendingOp::VerifyCheckpoint, Op::Read { file, offset: start - base.0, buffer });
    }

    /// Checks a record that was read back. Returns `true` if it was the last one, which makes the checkpoint valid.
    pub(crate) fn on_verify_read(
        &mut self,
        shared: &mut SharedState,
        io: &mut dyn Io,
        result: Result<Output, IoError>,
    ) -> bool {
        let Some(job) = &mut self.job else { return false };
        job.is_reading = false;
        let data = match &result {
            Ok(Output::Read { buffer, bytes }) => buffer.get(..*bytes).unwrap_or_default(),
            Ok(_) => {
                self.abandon(shared, "the I/O backend returned an unexpected result");
                return false;
            }
            Err(error) => {
                tracing::warn!(%error, "failed to read a checkpoint back");
                self.abandon(shared, "it could not be read back");
                return false;
            }
        };
        let Some(end_record) = &job.end_record else { return false };
        let content_offset: usize =
            job.chunks.iter().take(job.verified_records).map(|chunk| chunk.len as usize).sum();
        let (lsn, expected) = match job.chunks.get(job.verified_records) {
            Some(chunk) => (chunk.lsn, job.content.get(content_offset..content_offset + chunk.len as usize)),
            None => (end_record.lsn, Some(end_record.payload.as_slice())),
        };
        let record = data.get((lsn.0 % PAGE) as usize..).unwrap_or_default();
        if !RecordHeader::decode_record(record).is_ok_and(|(_, actual)| Some(actual) == expected) {
            self.abandon(shared, "the bytes read back differ from those written");
            return false;
        }
        job.verified_records += 1;
        if job.verified_records <= job.chunks.len() {
            self.submit_verify_read(shared, io);
            return false;
        }
        let stored = StoredCheckpoint {
            lsn: job.lsn,
            end_batch: end_record.batch_lsn,
            bytes: job.content.len() as u64,
        };
        self.finish_job(shared);
        self.older = self.newest.replace(stored);
        shared.stats.checkpoints += 1;
        shared.stats.checkpoint_bytes = stored.bytes;
        tracing::debug!(at = stored.lsn.0, bytes = stored.bytes, "checkpoint");
        true
    }

    /// Abandons a large checkpoint that is in progress when the disk becomes full, unless it was started to free space.
    /// Such a checkpoint started too early to free the files that later trims release, so it would use up the space
    /// reserved for the two checkpoints that can free them.
    pub(crate) fn protect_reserve(&mut self, shared: &mut SharedState) {
        let remaining_bytes = self.job.as_ref().map_or(0, |job| job.content.len() - job.appended_bytes);
        if !self.is_freeing_space && remaining_bytes as u64 > shared.options.segment_bytes / 2 {
            self.abandon(shared, "the disk is full");
        }
    }

    /// Abandons a checkpoint that has been stuck on a full disk because its remainder exceeds the reserve, provided
    /// that a batch was written since it captured the state. That batch may have trimmed or deleted most of the state,
    /// so the checkpoint that starts next may fit. Otherwise the stuck checkpoint would block reclamation forever.
    pub(crate) fn abandon_if_stuck(&mut self, shared: &mut SharedState) {
        let is_outdated = |job: &CheckpointJob| job.end_record.is_none() && job.lsn < shared.growing.lsn;
        // The reserve looks smaller than it is while the allocator prepares or recycles a segment.
        let is_reserve_known = shared.allocator.next.is_some() && !shared.allocator.is_recycling();
        if shared.is_full()
            && self.job.as_ref().is_some_and(is_outdated)
            && is_reserve_known
            && !self.has_work(shared)
            && self.frees_space(shared)
        {
            self.abandon(shared, "the disk is full, and it does not fit into the reserved space");
        }
    }

    fn abandon(&mut self, shared: &mut SharedState, reason: &'static str) {
        tracing::warn!(reason, "checkpoint abandoned");
        tidelog_types::Branch::CheckpointAbandoned.mark();
        self.finish_job(shared);
    }

    fn finish_job(&mut self, shared: &mut SharedState) {
        if let Some(job) = self.job.take() {
            job.pinned_segments.into_iter().for_each(|base| shared.open_files.unpin(base));
        }
    }

    /// Drops any retained checkpoint that has a record in the corrupt range `from .. to`, so that no segment is
    /// reclaimed in reliance on it. `spans` describe the range's contents, if they are known.
    pub(crate) fn drop_corrupt(&mut self, from: Lsn, to: Lsn, spans: Option<&[Span]>) {
        // The generation field of a checkpoint record holds the LSN of its checkpoint.
        let is_affected = |stored: &StoredCheckpoint| match spans {
            Some(spans) => spans.iter().any(|span| {
                matches!(span.kind, RecordKind::CheckpointChunk | RecordKind::CheckpointEnd)
                    && span.generation.0 == stored.lsn.0
            }),
            None => stored.lsn < to && from <= stored.end_batch,
        };
        let old_references = self.references();
        if let Some(older) = self.older.take_if(|stored| is_affected(stored)) {
            tracing::warn!(at = older.lsn.0, "the older checkpoint is corrupt");
        }
        if let Some(newest) = self.newest.filter(is_affected) {
            tracing::warn!(at = newest.lsn.0, "the newest checkpoint is corrupt");
            self.newest = self.older.take();
        }
        self.is_requested |= self.references() != old_references;
    }

    /// Whether a requested checkpoint has yet to start. Until then, batches may still reference a corrupt checkpoint.
    pub(crate) const fn is_requested(&self) -> bool {
        self.is_requested
    }
}
