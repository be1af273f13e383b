//! Finds the checkpoint from which recovery starts. A checkpoint is stored in the WAL as chunk records, followed by an
//! *end record* that lists them. It is referenced by the LSN of the batch that holds its end record.
//!
//! Every batch header references the two newest checkpoints that had been read back and verified when the batch was
//! written. The search first reads the batch headers of the newest written segment, up to the first large gap. One
//! header is not enough: the first may reference a checkpoint that begins before an unreadable range, and the last ones
//! may reference two that were begun after it. If this yields no valid checkpoint, the search reads every batch header
//! of the newest segments.
//!
//! A checkpoint is valid if its end record and all its chunks are intact and belong together. A referenced checkpoint
//! was durable and was read back once, so if none is valid, the WAL is corrupt. The caller decides whether the WAL can
//! be opened without a checkpoint.

use crate::error::OpenError;
use crate::format::{BatchHeader, CheckpointEnd};
use crate::scan::directory::{SegmentPath, read_header};
use crate::scan::disk::BlockingDisk;
use crate::scan::read_ahead::ReadAhead;
use crate::scan::scanner::{check_placement, check_records, records_of};
use crate::state::checkpoint::StoredCheckpoint;
use crate::state::checkpoint::{self, CHECKPOINT_BYTES_MAX, CheckpointContent};
use std::collections::BTreeSet;
use std::path::Path;
use tidelog_io::OpenMode;
use tidelog_types::limits::{BATCH_BYTES_MAX, PAGE_BYTES, RECORD_ALIGN};
use tidelog_types::record::HEADER_BYTES;
use tidelog_types::{Incarnation, Lsn, RecordHeader, RecordKind};

const PAGE: u64 = PAGE_BYTES as u64;
/// The number of written segments, newest first, that are searched in full if the first search fails.
const SEARCHED_SEGMENTS: usize = 3;
/// The first search stops after this many bytes without a batch header, which is more than two invalid batches in a
/// row.
const GAP_BYTES_MAX: u64 = 2 * BATCH_BYTES_MAX as u64 + PAGE;

/// A checkpoint and its location.
#[derive(Debug)]
pub(crate) struct LoadedCheckpoint {
    pub(crate) location: StoredCheckpoint,
    pub(crate) content: CheckpointContent,
}

/// The result of the search for a checkpoint.
#[derive(Debug, Default)]
pub(crate) struct CheckpointSearch {
    /// The newest valid checkpoint.
    pub(crate) loaded: Option<LoadedCheckpoint>,
    /// The referenced checkpoints that are corrupt, newest first, each with the reason.
    pub(crate) corrupt: Vec<(Lsn, String)>,
}

/// Searches for the newest valid checkpoint. `segments` must be sorted by base LSN.
pub(crate) fn search(
    disk: &mut BlockingDisk<'_>,
    segments: &[SegmentPath],
    incarnation: Incarnation,
) -> Result<CheckpointSearch, OpenError> {
    let mut search = CheckpointSearch::default();
    let mut tried_lsns = BTreeSet::new();
    let mut referenced = BTreeSet::new();
    // A segment counts as written even if its first batch is corrupt. Falling back to an earlier segment would be
    // wrong, because the checkpoints that it references may need files that have been reclaimed.
    for segment in segments.iter().rev() {
        if collect_references(disk, segment, GAP_BYTES_MAX, &mut referenced)? {
            break;
        }
    }
    search.try_load_newest(disk, segments, incarnation, &referenced, &mut tried_lsns)?;
    if search.loaded.is_some() {
        return Ok(search);
    }
    let mut written_segments = 0;
    for segment in segments.iter().rev() {
        if collect_references(disk, segment, u64::MAX, &mut referenced)? {
            written_segments += 1;
        }
        if written_segments >= SEARCHED_SEGMENTS {
            break;
        }
    }
    search.try_load_newest(disk, segments, incarnation, &referenced, &mut tried_lsns)?;
    Ok(search)
}

impl CheckpointSearch {
    /// Tries to load the referenced checkpoints, newest first, until one is valid.
    fn try_load_newest(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        segments: &[SegmentPath],
        incarnation: Incarnation,
        referenced: &BTreeSet<Lsn>,
        tried_lsns: &mut BTreeSet<Lsn>,
    ) -> Result<(), OpenError> {
        for &batch_lsn in referenced.iter().rev() {
            if batch_lsn == Lsn(0) || is_reclaimed(segments, batch_lsn) || !tried_lsns.insert(batch_lsn) {
                continue;
            }
            match load(disk, segments, incarnation, batch_lsn)? {
                Ok(None) => {}
                Ok(Some(loaded)) => self.loaded = Some(loaded),
                Err(reason) => {
                    let reason = match segment_containing(segments, batch_lsn) {
                        Some(segment) => {
                            format!(
                                "{}: byte {}: {reason}",
                                segment.path.display(),
                                batch_lsn.0 - segment.base.0
                            )
                        }
                        None => reason,
                    };
                    tracing::warn!(lsn = batch_lsn.0, %reason, "skipping a corrupt checkpoint");
                    self.corrupt.push((batch_lsn, reason));
                }
            }
            if self.loaded.is_some() {
                break;
            }
        }
        Ok(())
    }

    /// Attributes an error about missing data to the newest corrupt checkpoint, if there is one.
    pub(crate) fn attribute_to_checkpoint(&self, dir: &Path, error: OpenError) -> OpenError {
        match (error, self.corrupt.first()) {
            (OpenError::SegmentMissing { .. } | OpenError::BatchesLost { .. }, Some((lsn, reason))) => {
                OpenError::Checkpoint { dir: dir.to_path_buf(), lsn: *lsn, reason: reason.clone() }
            }
            (error, _) => error,
        }
    }
}

/// Adds the checkpoints that a segment's batch headers reference to `referenced`, and stops after `gap_bytes_max` bytes
/// without a batch. Returns whether the segment contains a batch.
fn collect_references(
    disk: &mut BlockingDisk<'_>,
    segment: &SegmentPath,
    gap_bytes_max: u64,
    referenced: &mut BTreeSet<Lsn>,
) -> Result<bool, OpenError> {
    let header = read_header(disk, segment)?;
    let (file, bytes) = disk.open(&segment.path, OpenMode::Read)?;
    let mut reader = ReadAhead::background(file, bytes.min(header.bytes), None);
    let mut lsn = header.start();
    let mut last_batch_end = header.start();
    let mut has_batch = false;
    while lsn.0 + PAGE <= header.end().0 && lsn.0 - last_batch_end.0 <= gap_bytes_max {
        match BatchHeader::decode(reader.view(disk, lsn.0 - header.base.0, PAGE_BYTES)?) {
            Ok(batch) if check_placement(&batch, &header, lsn).is_ok() => {
                referenced.extend([batch.checkpoint, batch.older_checkpoint]);
                has_batch = true;
                lsn = batch.end();
                last_batch_end = lsn;
            }
            _ => lsn = lsn.plus(PAGE),
        }
    }
    reader.drain(disk);
    disk.close(file)?;
    referenced.remove(&Lsn(0));
    Ok(has_batch)
}

/// The segment that contains `lsn`.
fn segment_containing(segments: &[SegmentPath], lsn: Lsn) -> Option<&SegmentPath> {
    segments.get(segments.partition_point(|segment| segment.base <= lsn).checked_sub(1)?)
}

/// Reads `len` bytes at `lsn`, or fewer if the segment is missing or ends earlier.
pub(crate) fn read_at(
    disk: &mut BlockingDisk<'_>,
    segments: &[SegmentPath],
    lsn: Lsn,
    len: usize,
) -> Result<Vec<u8>, OpenError> {
    let Some(segment) = segment_containing(segments, lsn) else { return Ok(Vec::new()) };
    let (file, file_bytes) = disk.open(&segment.path, OpenMode::Read)?;
    let mut reader = ReadAhead::new(file, file_bytes);
    let page_start = lsn.0 / PAGE * PAGE;
    let page_offset = (lsn.0 - page_start) as usize; // less than a page
    let data = reader
        .view(disk, page_start - segment.base.0, page_offset + len)?
        .get(page_offset..)
        .unwrap_or_default()
        .to_vec();
    disk.close(file)?;
    Ok(data)
}

/// Whether `lsn` lies in a reclaimed segment. A checkpoint that begins or ends there has been replaced by two newer
/// ones.
fn is_reclaimed(segments: &[SegmentPath], lsn: Lsn) -> bool {
    segments.first().is_none_or(|oldest| lsn < oldest.base)
}

/// Reads the checkpoint whose end record is in the batch at `batch_lsn`. Returns `None` if it begins in a reclaimed
/// segment. The inner error describes why the checkpoint is corrupt.
pub(crate) fn load(
    disk: &mut BlockingDisk<'_>,
    segments: &[SegmentPath],
    incarnation: Incarnation,
    batch_lsn: Lsn,
) -> Result<Result<Option<LoadedCheckpoint>, String>, OpenError> {
    let invalid = |reason: &str| Ok(Err(reason.to_owned()));
    let newer_format_error = |error| {
        let file =
            segment_containing(segments, batch_lsn).map(|segment| segment.path.clone()).unwrap_or_default();
        OpenError::NewerVersion { file, offset: 0, description: format!("checkpoint: {error}") }
    };
    let first_page = read_at(disk, segments, batch_lsn, PAGE_BYTES)?;
    let header = match BatchHeader::decode(&first_page) {
        Ok(header) if header.lsn == batch_lsn && header.incarnation == incarnation => header,
        Ok(_) => return invalid("found a different batch at the position of its last batch"),
        Err(error) => return Ok(Err(format!("its last batch: {error}"))),
    };
    let bytes = read_at(disk, segments, batch_lsn, (header.total_len as usize).min(BATCH_BYTES_MAX))?;
    if let Err(error) = check_records(&bytes, &header) {
        return Ok(Err(format!("its last batch: {error}")));
    }
    let end = records_of(&bytes, &header)
        .filter(|(_, record, _, _)| record.kind == RecordKind::CheckpointEnd)
        .map(|(_, _, payload, _)| CheckpointEnd::decode(payload))
        .next();
    let end = match end {
        Some(Ok(end))
            if end.end_batch == batch_lsn && end.incarnation == incarnation && end.epoch == header.epoch =>
        {
            end
        }
        Some(Err(error)) if error.is_newer() => return Err(newer_format_error(error)),
        Some(Err(error)) => return Ok(Err(format!("its end record: {error}"))),
        Some(Ok(_)) => return invalid("its end record belongs to another checkpoint"),
        None => return invalid("its last batch has no checkpoint end record"),
    };
    // The checkpoint's chunks may have been reclaimed, which is not corruption.
    if is_reclaimed(segments, end.lsn) {
        return Ok(Ok(None));
    }
    if end.bytes > CHECKPOINT_BYTES_MAX {
        return invalid("it is too large");
    }
    let mut content = Vec::with_capacity(end.bytes as usize);
    for (chunk_index, chunk) in end.chunks.iter().enumerate() {
        let record = read_at(
            disk,
            segments,
            chunk.lsn,
            (HEADER_BYTES + chunk.len as usize).next_multiple_of(RECORD_ALIGN),
        )?;
        // A chunk's record stores its number, from 1, in `index`, and the checkpoint's LSN in `generation`.
        match RecordHeader::decode_record(&record) {
            Ok((chunk_header, payload))
                if chunk_header.kind == RecordKind::CheckpointChunk
                    && chunk_header.index.0 == chunk_index as u64 + 1
                    && chunk_header.generation.0 == end.lsn.0 =>
            {
                content.extend_from_slice(payload);
            }
            Ok(_) => {
                return Ok(Err(format!(
                    "found a different record at the position of its chunk {}",
                    chunk_index + 1
                )));
            }
            Err(error) => return Ok(Err(format!("its chunk {}: {error}", chunk_index + 1))),
        }
    }
    if content.len() as u64 != end.bytes || crc32c::crc32c(&content) != end.crc {
        return invalid("its chunks do not match the length or checksum in its end record");
    }
    let content = match checkpoint::decode(&content) {
        Ok(content) => content,
        Err(error) if error.is_newer() => return Err(newer_format_error(error)),
        Err(error) => return Ok(Err(format!("its content: {error}"))),
    };
    let location = StoredCheckpoint { lsn: end.lsn, end_batch: batch_lsn, bytes: end.bytes };
    Ok(Ok(Some(LoadedCheckpoint { location, content })))
}

/// The index of the first segment that recovery reads when it starts from the checkpoint at `checkpoint_lsn`. Earlier
/// segments are either described by the checkpoint or are left over from an interrupted recovery or a rewritten tail.
pub(crate) fn first_replayed_segment(segments: &[SegmentPath], checkpoint_lsn: Lsn) -> usize {
    segments.partition_point(|segment| segment.base < checkpoint_lsn).saturating_sub(1)
}
