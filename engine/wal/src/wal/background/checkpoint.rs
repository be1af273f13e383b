//! Writing a base checkpoint, and reading it back.
//!
//! The state is captured in one turn, at a position between two batches, and encoded in the next few. Its chunks then go into the WAL one at a time,
//! alongside the traffic, followed by the end record. When that is durable, the whole checkpoint is read back from the
//! disk and compared. Only then do batch headers name it. Once such a header is durable, a segment that neither named
//! checkpoint needs may be reclaimed.
//!
//! There is one checkpoint at a time. One that cannot be read back is forgotten, and
//! another one is written later.

use crate::batch::frozen::BatchLink;
use crate::batch::layout::{RecordClass, RecordShape};
use crate::format::{BATCHES_START, CheckpointEnd, ChunkPlace, Span};
use crate::options::CHECKPOINT_SHARE;
use crate::segment::allocator::Segment;
use crate::segment::contents::Health;
use crate::state::checkpoint::{self, CheckpointEncoder, StoredCheckpoint};
use crate::wal::operations::PendingOp;
use crate::wal::wal_core::WalCore;
use core::time::Duration;
use tidelog_io::{Io, IoError, Op, Output};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::record::HEADER_BYTES;
use tidelog_types::{Generation, Index, Lsn, Monotonic, PartitionId, RecordHeader, RecordKind};

/// Maximum bytes of a chunk.
const CHUNK_BYTES_MAX: usize = 256 << 10;
const PAGE: u64 = PAGE_BYTES as u64;
/// Bytes that one turn encodes, beside those of the first turn.
const ENCODE_BYTES: usize = 256 << 10;
/// However little is written, unused files get their two checkpoints if those cost this part of their bytes at most.
const RELEASE_PART: u64 = CHECKPOINT_SHARE;
/// Minimum time between two checkpoints for that reason.
const RELEASE_EVERY: Duration = Duration::from_secs(1);
/// The number of partitions prefetched ahead of the one being saved, so that their cache misses overlap.
const AHEAD: usize = 16;

/// The bytes of a full chunk.
fn chunk_bytes(core: &WalCore) -> usize {
    CHUNK_BYTES_MAX.min(core.message_bytes_max().saturating_sub(HEADER_BYTES))
}

/// The space that a checkpoint of `bytes` takes in segments. Each chunk has a batch of its own, and none spans two segments.
pub(crate) fn bytes_on_disk(core: &WalCore, bytes: u64) -> u64 {
    let (chunk, segment) = (chunk_bytes(core) as u64, core.options.segment_bytes);
    let chunks = (segment - BATCHES_START) / (chunk.next_multiple_of(PAGE) + PAGE);
    bytes.saturating_mul(segment) / (chunks * chunk)
}

/// The last record of a checkpoint.
#[derive(Debug)]
struct CheckpointTrailer {
    /// Position of the record.
    lsn: Lsn,
    payload: Vec<u8>,
    /// Position and number of its batch.
    batch: Lsn,
    seq: u64,
}

/// A checkpoint under way.
#[derive(Debug)]
struct CheckpointJob {
    at: Lsn,
    content: Vec<u8>,
    /// Bytes of the content that are already in batches.
    put: usize,
    /// Their checksum.
    crc: u32,
    chunks: Vec<ChunkPlace>,
    end: Option<CheckpointTrailer>,
    /// How many records were read back.
    checked: usize,
    /// Whether a record is being read back.
    reading: bool,
    /// Segments kept open for the read-back.
    pinned: Vec<Lsn>,
}

/// The checkpoints of one WAL.
#[derive(Debug, Default)]
pub(crate) struct Checkpoints {
    /// The checkpoint at `saved_at`, before and after it is encoded.
    encoding: Option<Box<CheckpointEncoder>>,
    saving: Option<CheckpointJob>,
    /// The two newest checkpoints that were read back.
    newest: Option<StoredCheckpoint>,
    older: Option<StoredCheckpoint>,
    /// The time and the WAL position at which the last checkpoint was begun.
    begun_at: Monotonic,
    saved_at: Lsn,
    /// The position from which unsaved bytes are counted, normally `saved_at`. An opening leaves a gap in the
    /// positions, so it sets this to the new start minus the bytes written since the last checkpoint.
    unsaved_from: Lsn,
    /// The checkpoint that the active segment's first batch names. An opening looks there first.
    segment_names: Lsn,
    /// The checkpoints that the last batch named, and the first batch that named these two.
    named_by: ((Lsn, Lsn), u64),
    /// Whether a checkpoint was requested since the last one was begun: by the WAL's owner, or because a corrupt
    /// checkpoint was dropped, which an idle WAL would otherwise name for ever.
    is_requested: bool,
    /// Whether the last checkpoint was begun to free space on a tight disk.
    is_freeing: bool,
}

impl Checkpoints {
    /// Starts from the checkpoints that an opening found. The new epoch begins at `start`, and `read` bytes of batches
    /// lie after the newest checkpoint.
    pub(crate) fn restore(
        &mut self,
        newest: Option<StoredCheckpoint>,
        older: Option<StoredCheckpoint>,
        start: Lsn,
        read: u64,
    ) {
        self.saved_at = newest.map_or(Lsn(0), |k| k.at);
        self.unsaved_from = newest.map_or(Lsn(0), |_| Lsn(start.0.saturating_sub(read)));
        (self.newest, self.older) = (newest, older);
    }

    /// Bytes of the newest checkpoint.
    pub(crate) fn bytes(&self) -> u64 {
        self.newest.map_or(0, |kept| kept.bytes)
    }

    /// The time at which the last checkpoint was begun.
    pub(crate) const fn begun_at(&self) -> Monotonic {
        self.begun_at
    }

    /// The checkpoints that batches name.
    pub(crate) fn named(&self) -> (Lsn, Lsn) {
        let end = |kept: &Option<StoredCheckpoint>| kept.as_ref().map_or(Lsn(0), |k| k.batch);
        (end(&self.newest), end(&self.older))
    }

    /// Records that the batch of `link`, in the segment `active`, names the checkpoints `named`.
    pub(crate) fn note_named(&mut self, named: (Lsn, Lsn), link: BatchLink, active: &Segment) {
        if link.lsn == active.header.start() {
            self.segment_names = named.0;
        }
        if self.named_by.0 != named {
            self.named_by = (named, link.seq);
        }
    }

    /// Whether the last batch names the checkpoints that are kept.
    pub(crate) fn are_named(&self) -> bool {
        self.named_by.0 == self.named()
    }

    /// Whether the kept checkpoints are named by batch number `seq` or an earlier one, and so by all later ones.
    pub(crate) fn are_named_before(&self, seq: u64) -> bool {
        self.are_named() && seq >= self.named_by.1
    }

    /// The position from which an opening reads if the newest checkpoint turns out to be damaged.
    pub(crate) fn replay_start(&self) -> Lsn {
        match (self.newest, self.older) {
            (Some(newest), Some(older)) => newest.at.min(older.at),
            _ => Lsn(0),
        }
    }

    /// Whether a record is waiting to be put, and there is room for it.
    pub(crate) fn has_work(&self, core: &WalCore) -> bool {
        self.saving.as_ref().is_some_and(|s| s.end.is_none()) && core.has_background_room(self.class(core))
    }

    /// The position from which no checkpoint has begun yet.
    pub(crate) const fn next_from(&self) -> Lsn {
        self.saved_at.plus(1)
    }

    /// Whether a checkpoint is due and the WAL is between two batches. `wanted` says whether the scrubber asks for one.
    pub(crate) fn is_due(&self, core: &WalCore, wanted: impl FnOnce() -> bool) -> bool {
        if !self.may_idle() || core.failed || !core.growing.is_empty() {
            return false;
        }
        core.growing.lsn >= self.due_from(core)
            || self.due_at(core).is_some_and(|at| core.clock.now >= at)
            || !core.is_full() && wanted()
    }

    pub(crate) fn request(&mut self) {
        self.is_requested = true;
    }

    /// Whether no checkpoint is under way.
    pub(crate) const fn may_idle(&self) -> bool {
        self.saving.is_none() && !self.is_encoding()
    }

    pub(crate) const fn is_encoding(&self) -> bool {
        self.encoding.is_some()
    }

    /// The end of the WAL from which a checkpoint is due, unless something else changes.
    pub(crate) fn due_from(&self, core: &WalCore) -> Lsn {
        if self.frees_space(core) {
            return self.next_from();
        }
        if core.is_full() || !self.is_findable() {
            return Lsn(u64::MAX);
        }
        let affordable = self.unsaved_from.0.saturating_add(self.bytes() * CHECKPOINT_SHARE);
        let periodic = self.unsaved_from.0.saturating_add(core.options.checkpoint_every);
        let releases = core.options.steady && self.holds_more_than(core, 0);
        let releasing = if releases { self.saved_at.0 + core.options.segment_bytes } else { u64::MAX };
        Lsn(affordable.max(periodic.min(releasing)))
    }

    /// The time from which a checkpoint is due for the files that it would release, even if nothing is written.
    pub(crate) fn due_at(&self, core: &WalCore) -> Option<Monotonic> {
        let is_worth = || {
            // Until then an opening would go back to a damaged file, however small that is.
            let mut held = core.unused_files().filter(|(_, file)| file.needed_until > self.replay_start());
            self.holds_more_than(core, 2 * RELEASE_PART * self.bytes())
                || held.any(|(_, file)| file.contents.health != Health::Whole)
        };
        let is_possible = core.options.steady && self.may_idle() && core.growing.lsn > self.saved_at;
        (is_possible && is_worth()).then(|| self.begun_at.after(RELEASE_EVERY))
    }

    /// Whether the active segment's first batch names the newest checkpoint. An opening looks there first, so that
    /// batch must name one of the two that are kept.
    fn is_findable(&self) -> bool {
        self.newest.is_none_or(|k| k.batch == self.segment_names)
    }

    /// Whether the disk is tight, and checkpoints would free more than they take. They then follow each other at once.
    pub(crate) fn frees_space(&self, core: &WalCore) -> bool {
        // Large checkpoints leave unused segments of their own behind, for which further ones would follow without end.
        let is_small = core.is_full() && 2 * self.bytes() < core.options.segment_bytes;
        core.is_tight() && self.holds_more_than(core, if is_small { 0 } else { 3 * self.bytes() })
    }

    /// Whether the unused files that only the kept checkpoints need have more than `bytes`.
    fn holds_more_than(&self, core: &WalCore, bytes: u64) -> bool {
        let (mut held, replay_start) = (0, self.replay_start());
        core.unused_files().filter(|(_, file)| file.needed_until > replay_start).any(|(base, file)| {
            held += file.end.0 - base.0;
            held > bytes
        })
    }

    /// The class with which a checkpoint may roll to the next segment. It is that of control records only if the
    /// checkpoint frees space on a full disk, and leaves half a segment for votes. Otherwise it would use the reserve up,
    /// and then stall.
    fn class(&self, core: &WalCore) -> RecordClass {
        let left = self.saving.as_ref().map_or(0, |s| s.content.len() - s.put) as u64;
        let ends = left + core.options.segment_bytes / 2 <= core.segments.ready_bytes();
        if core.is_full() && ends && self.holds_more_than(core, 0) {
            RecordClass::Control
        } else {
            RecordClass::Bulk
        }
    }

    /// Begins a checkpoint by capturing the state.
    pub(crate) fn begin(&mut self, core: &mut WalCore, save: &mut dyn FnMut(PartitionId, &mut Vec<u8>)) {
        assert!(core.growing.is_empty(), "a checkpoint is of a position between two batches");
        self.is_freeing = self.frees_space(core);
        let at = core.growing.lsn;
        let ids: Vec<_> = core.partitions.ids().collect();
        let size = self.newest.map_or(4096, |k| k.bytes as usize);
        let content = Vec::with_capacity(size + size / 8);
        let mut encoder = CheckpointEncoder::new(
            content,
            (at, core.link),
            self.newest,
            core.catalog_mark,
            &core.files,
            ids.len(),
        );
        let mut state = Vec::new();
        for (at, &id) in ids.iter().enumerate() {
            if at.is_multiple_of(AHEAD) {
                let ahead = ids.iter().skip(at).take(AHEAD);
                (0..2).for_each(|depth| ahead.clone().for_each(|id| core.partitions.prefetch(*id, depth)));
            }
            if let Some(log) = core.partitions.get(id) {
                state.clear();
                save(id, &mut state);
                encoder.partition(id, log, &state);
            }
        }
        (self.saved_at, self.unsaved_from, self.begun_at) = (at, at, core.clock.now);
        core.stats.checkpoint_turn_bytes = encoder.out.len() as u64;
        (self.is_requested, self.encoding) = (false, Some(Box::new(encoder)));
    }

    /// Encodes the next part of a checkpoint that has begun.
    pub(crate) fn encode(&mut self, core: &WalCore) {
        let Some(encoder) = self.encoding.take_if(|encoder| encoder.step(&core.files, ENCODE_BYTES)) else {
            return;
        };
        let (at, content) = (self.saved_at, encoder.out);
        if content.len() as u64 > checkpoint::CHECKPOINT_BYTES_MAX {
            tracing::warn!(
                bytes = content.len(),
                "a checkpoint would be too large: the WAL is not shortened"
            );
            return;
        }
        self.saving = Some(CheckpointJob {
            at,
            content,
            put: 0,
            crc: 0,
            chunks: Vec::new(),
            end: None,
            checked: 0,
            reading: false,
            pinned: Vec::new(),
        });
    }

    /// Puts the next chunk, or the end record, into the empty growing batch. Returns `false` if there is none, or no
    /// room for it.
    pub(crate) fn put(&mut self, core: &mut WalCore) -> bool {
        let roll = self.class(core);
        let Some(saving) = &mut self.saving else { return false };
        if saving.end.is_some() {
            return false;
        }
        let chunk_max = chunk_bytes(core);
        let left = saving.content.get(saving.put..).unwrap_or_default();
        let (kind, number, mut payload) = if left.is_empty() {
            let end = CheckpointEnd {
                store: core.options.store,
                epoch: core.epoch,
                at: saving.at,
                // Corrected below if the batch moves on to the next segment.
                batch: core.growing.lsn,
                bytes: saving.content.len() as u64,
                crc: saving.crc,
                chunks: saving.chunks.clone(),
            };
            (RecordKind::CheckpointEnd, saving.chunks.len(), end.encode())
        } else {
            let chunk = left.get(..chunk_max.min(left.len())).unwrap_or_default();
            (RecordKind::CheckpointChunk, saving.chunks.len() + 1, chunk.to_vec())
        };
        let mut header = RecordHeader {
            index: Index(number as u64),
            generation: Generation(saving.at.0),
            cluster: core.options.cluster_tag,
            payload_len: payload.len() as u32, // bounded above; an end has 12 bytes a chunk
            payload_crc: crc32c::crc32c(&payload),
            ..RecordHeader::new(kind, PartitionId(0))
        };
        let before = core.growing.lsn;
        let placed =
            core.place_rolling(std::iter::once(RecordShape::of(&header)), 1, RecordClass::Bulk, roll);
        let Ok(plan) = placed else { return false };
        let batch = core.growing.lsn;
        if kind == RecordKind::CheckpointEnd && batch != before {
            // The batch has moved to the next segment, and the end record contains its position.
            if let Ok(end) = CheckpointEnd::decode(&payload) {
                payload = CheckpointEnd { batch, ..end }.encode();
                header.payload_crc = crc32c::crc32c(&payload);
            }
        }
        core.growing.begin(plan);
        let offset = core.growing.put_local(&header, &payload);
        let lsn = batch.plus(offset as u64);
        if kind == RecordKind::CheckpointEnd {
            saving.end = Some(CheckpointTrailer { lsn, payload, batch, seq: core.growing.seq });
        } else {
            saving.put += payload.len();
            saving.crc = crc32c::crc32c_append(saving.crc, &payload);
            core.stats.checkpoint_written_bytes += payload.len() as u64;
            saving.chunks.push(ChunkPlace { lsn, len: header.payload_len });
        }
        let base = core.active.base();
        if !saving.pinned.contains(&base) {
            core.open.pin(base);
            saving.pinned.push(base);
        }
        true
    }

    /// Reads the next record of the checkpoint back, once its end is durable.
    pub(crate) fn verify(&mut self, core: &mut WalCore, io: &mut dyn Io) {
        let Some(saving) = &mut self.saving else { return };
        let Some(end) = &saving.end else { return };
        if saving.reading || core.durable_seq < end.seq {
            return;
        }
        let (lsn, len) = match saving.chunks.get(saving.checked) {
            Some(chunk) => (chunk.lsn, chunk.len as usize),
            None => (end.lsn, end.payload.len()),
        };
        let Some((base, _)) = core.files.holding(lsn) else {
            return self.give_up(core, "its segment is gone");
        };
        let Some(file) = core.open.get(base) else {
            return self.give_up(core, "its segment is closed");
        };
        let start = lsn.0 / PAGE * PAGE;
        let bytes = (lsn.0 + (HEADER_BYTES + len) as u64 - start).next_multiple_of(PAGE) as usize; // a chunk
        saving.reading = true;
        let buffer = io.buffers().take(bytes);
        core.submit(io, PendingOp::Verify, Op::Read { file, offset: start - base.0, buffer });
    }

    /// Checks a record that was read back. Returns `true` if it was the last one, which makes the checkpoint valid.
    #[cold]
    pub(crate) fn verified(
        &mut self,
        core: &mut WalCore,
        io: &mut dyn Io,
        result: Result<Output, IoError>,
    ) -> bool {
        let Some(saving) = &mut self.saving else { return false };
        saving.reading = false;
        let read = match &result {
            Ok(Output::Read { buffer, bytes }) => buffer.get(..*bytes).unwrap_or_default(),
            Ok(_) => {
                self.give_up(core, "the back-end answered with something else");
                return false;
            }
            Err(error) => {
                tracing::warn!(%error, "reading a checkpoint back failed");
                self.give_up(core, "it could not be read back");
                return false;
            }
        };
        let Some(end) = &saving.end else { return false };
        let before: usize = saving.chunks.iter().take(saving.checked).map(|c| c.len as usize).sum();
        let (lsn, expected) = match saving.chunks.get(saving.checked) {
            Some(chunk) => (chunk.lsn, saving.content.get(before..before + chunk.len as usize)),
            None => (end.lsn, Some(end.payload.as_slice())),
        };
        let record = read.get((lsn.0 % PAGE) as usize..).unwrap_or_default();
        if !RecordHeader::decode_record(record).is_ok_and(|(_, found)| Some(found) == expected) {
            self.give_up(core, "the bytes read back differ from those written");
            return false;
        }
        saving.checked += 1;
        if saving.checked <= saving.chunks.len() {
            self.verify(core, io);
            return false;
        }
        let kept = StoredCheckpoint { at: saving.at, batch: end.batch, bytes: saving.content.len() as u64 };
        self.end(core);
        self.older = self.newest.replace(kept);
        core.stats.checkpoints += 1;
        core.stats.checkpoint_bytes = kept.bytes;
        tracing::debug!(at = kept.at.0, bytes = kept.bytes, "checkpoint");
        true
    }

    /// Abandons a large checkpoint that is under way when the disk becomes full, unless it frees space. It began too early
    /// for the files that trims will release, so it would use up the reserve of the two checkpoints that free them.
    pub(crate) fn spare_reserve(&mut self, core: &mut WalCore) {
        let left = self.saving.as_ref().map_or(0, |saving| saving.content.len() - saving.put);
        if !self.is_freeing && left as u64 > core.options.segment_bytes / 2 {
            self.give_up(core, "the disk is full");
        }
    }

    fn give_up(&mut self, core: &mut WalCore, why: &'static str) {
        tracing::warn!(why, "a checkpoint is given up");
        self.end(core);
    }

    fn end(&mut self, core: &mut WalCore) {
        if let Some(saving) = self.saving.take() {
            saving.pinned.into_iter().for_each(|base| core.open.unpin(base));
        }
    }

    /// Drops any kept checkpoint with a part in the damaged range `from .. to`, so that no segment is reclaimed on its
    /// strength. `spans` are the range's contents, if known.
    pub(crate) fn drop_damaged(&mut self, from: Lsn, to: Lsn, spans: Option<&[Span]>) {
        let touched = |kept: &StoredCheckpoint| match spans {
            Some(spans) => spans.iter().any(|span| {
                matches!(span.kind, RecordKind::CheckpointChunk | RecordKind::CheckpointEnd)
                    && span.generation.0 == kept.at.0
            }),
            None => kept.at < to && from <= kept.batch,
        };
        let before = self.named();
        if let Some(older) = self.older.take_if(|kept| touched(kept)) {
            tracing::warn!(at = older.at.0, "the older checkpoint is damaged");
        }
        if let Some(newest) = self.newest.filter(touched) {
            tracing::warn!(at = newest.at.0, "the newest checkpoint is damaged");
            self.newest = self.older.take();
        }
        self.is_requested |= self.named() != before;
    }

    /// Whether batches may still name a damaged checkpoint.
    pub(crate) const fn is_requested(&self) -> bool {
        self.is_requested
    }
}
