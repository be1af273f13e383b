//! Finding the checkpoint that an opening begins with.
//!
//! Every batch names the two newest checkpoints that had been read back when it was written. The search first reads the
//! batch headers of the newest written segment, up to the first large gap. One header is not enough: the first may name
//! a checkpoint that begins before an unreadable range, and the last ones may name two that were begun after it. If
//! this yields no good checkpoint, the search reads every batch header of the newest segments.
//!
//! A checkpoint is good if its end and all its chunks are intact and belong together. A named checkpoint was durable
//! and was read back once, so if none is good, that is damage. The caller decides whether the WAL can be opened without
//! one.

use crate::error::OpenError;
use crate::format::{BatchHeader, CheckpointEnd};
use crate::scan::directory::{NamedSegment, read_header};
use crate::scan::disk::BlockingDisk;
use crate::scan::read_ahead::ReadAhead;
use crate::scan::scanner::{belongs, check_records, records_of};
use crate::state::checkpoint::StoredCheckpoint;
use crate::state::checkpoint::{self, CHECKPOINT_BYTES_MAX, CheckpointContent};
use std::collections::BTreeSet;
use std::path::Path;
use tidelog_io::OpenMode;
use tidelog_types::limits::{BATCH_BYTES_MAX, PAGE_BYTES};
use tidelog_types::record::HEADER_BYTES;
use tidelog_types::{Incarnation, Lsn, RecordHeader, RecordKind};

const PAGE: u64 = PAGE_BYTES as u64;
/// The number of newest written segments that are searched completely if the first search fails.
const SEARCHED_SEGMENTS: usize = 3;
/// The gap without a batch at which the first search stops. It is longer than two invalid batches in a row.
const GAP_MAX: u64 = 2 * BATCH_BYTES_MAX as u64 + PAGE;

/// A checkpoint and its location.
#[derive(Debug)]
pub(crate) struct LoadedCheckpoint {
    pub(crate) kept: StoredCheckpoint,
    pub(crate) content: CheckpointContent,
}

/// The result of the search for a checkpoint.
#[derive(Debug, Default)]
pub(crate) struct CheckpointSearch {
    /// The newest good checkpoint.
    pub(crate) loaded: Option<LoadedCheckpoint>,
    /// Named checkpoints that are damaged, newest first, with the reason.
    pub(crate) damaged: Vec<(Lsn, String)>,
}

/// Looks for the newest good checkpoint. `names` ascend.
pub(crate) fn search(
    disk: &mut BlockingDisk<'_>,
    names: &[NamedSegment],
    store: Incarnation,
) -> Result<CheckpointSearch, OpenError> {
    let mut search = CheckpointSearch::default();
    let mut tried = BTreeSet::new();
    let mut named = BTreeSet::new();
    // A segment whose first batch is damaged is still written. The checkpoints that an earlier one names may need files
    // that are gone.
    for name in names.iter().rev() {
        if gather(disk, name, GAP_MAX, &mut named)? {
            break;
        }
    }
    search.attempt_all(disk, names, store, &named, &mut tried)?;
    if search.loaded.is_some() {
        return Ok(search);
    }
    let mut written = 0;
    for name in names.iter().rev() {
        if gather(disk, name, u64::MAX, &mut named)? {
            written += 1;
        }
        if written >= SEARCHED_SEGMENTS {
            break;
        }
    }
    search.attempt_all(disk, names, store, &named, &mut tried)?;
    Ok(search)
}

impl CheckpointSearch {
    /// Tries the named checkpoints, newest first, until one is good.
    fn attempt_all(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        names: &[NamedSegment],
        store: Incarnation,
        named: &BTreeSet<Lsn>,
        tried: &mut BTreeSet<Lsn>,
    ) -> Result<(), OpenError> {
        for &batch in named.iter().rev() {
            if batch == Lsn(0) || is_gone(names, batch) || !tried.insert(batch) {
                continue;
            }
            match load(disk, names, store, batch)? {
                Ok(None) => {}
                Ok(Some(loaded)) => self.loaded = Some(loaded),
                Err(why) => {
                    let why = match holder(names, batch) {
                        Some(name) => {
                            format!("{}: byte {}: {why}", name.path.display(), batch.0 - name.base.0)
                        }
                        None => why,
                    };
                    tracing::warn!(lsn = batch.0, %why, "a checkpoint is bad");
                    self.damaged.push((batch, why));
                }
            }
            if self.loaded.is_some() {
                break;
            }
        }
        Ok(())
    }

    /// Attributes an error about missing data to the newest damaged checkpoint, if there is one.
    pub(crate) fn attribute_to_checkpoint(&self, dir: &Path, error: OpenError) -> OpenError {
        match (error, self.damaged.first()) {
            (OpenError::Missing { .. } | OpenError::Lost { .. }, Some((lsn, why))) => {
                OpenError::Checkpoint { dir: dir.to_path_buf(), lsn: *lsn, why: why.clone() }
            }
            (error, _) => error,
        }
    }
}

/// Collects the checkpoints that a segment's batches name, until `gap` bytes pass without a batch. Returns whether the
/// segment has a batch.
fn gather(
    disk: &mut BlockingDisk<'_>,
    name: &NamedSegment,
    gap: u64,
    named: &mut BTreeSet<Lsn>,
) -> Result<bool, OpenError> {
    let header = read_header(disk, name)?;
    let (file, bytes) = disk.open(&name.path, OpenMode::Read)?;
    let mut window = ReadAhead::ahead(file, bytes.min(header.bytes), None);
    let (mut at, mut last, mut any) = (header.start(), header.start(), false);
    while at.0 + PAGE <= header.end().0 && at.0 - last.0 <= gap {
        match BatchHeader::decode(window.view(disk, at.0 - header.base.0, PAGE_BYTES)?) {
            Ok(batch) if belongs(&batch, &header, at).is_ok() => {
                named.extend([batch.checkpoint, batch.older_checkpoint]);
                any = true;
                at = batch.end();
                last = at;
            }
            _ => at = at.plus(PAGE),
        }
    }
    window.end(disk);
    disk.close(file)?;
    named.remove(&Lsn(0));
    Ok(any)
}

/// The file that holds `lsn`.
fn holder(names: &[NamedSegment], lsn: Lsn) -> Option<&NamedSegment> {
    names.get(names.partition_point(|n| n.base <= lsn).checked_sub(1)?)
}

/// Reads `len` bytes at `lsn`, or fewer if they do not exist.
pub(crate) fn bytes_at(
    disk: &mut BlockingDisk<'_>,
    names: &[NamedSegment],
    lsn: Lsn,
    len: usize,
) -> Result<Vec<u8>, OpenError> {
    let Some(name) = holder(names, lsn) else { return Ok(Vec::new()) };
    let (file, bytes) = disk.open(&name.path, OpenMode::Read)?;
    let mut window = ReadAhead::new(file, bytes);
    let from = lsn.0 / PAGE * PAGE;
    let skip = (lsn.0 - from) as usize; // below a page
    let got = window.view(disk, from - name.base.0, skip + len)?.get(skip..).unwrap_or_default().to_vec();
    disk.close(file)?;
    Ok(got)
}

/// Whether a position lies in a reclaimed segment. A checkpoint that ends or begins there has two newer ones after it.
fn is_gone(names: &[NamedSegment], lsn: Lsn) -> bool {
    names.first().is_none_or(|oldest| lsn < oldest.base)
}

/// Reads the checkpoint that ends in the batch at `batch`. Returns `None` if it begins in a reclaimed segment.
pub(crate) fn load(
    disk: &mut BlockingDisk<'_>,
    names: &[NamedSegment],
    store: Incarnation,
    batch: Lsn,
) -> Result<Result<Option<LoadedCheckpoint>, String>, OpenError> {
    let no = |why: &str| Ok(Err(why.to_owned()));
    let newer = |error| {
        let file = holder(names, batch).map(|n| n.path.clone()).unwrap_or_default();
        OpenError::Newer { file, offset: 0, what: format!("checkpoint: {error}") }
    };
    let head = bytes_at(disk, names, batch, PAGE_BYTES)?;
    let header = match BatchHeader::decode(&head) {
        Ok(header) if header.lsn == batch && header.store == store => header,
        Ok(_) => return no("another batch lies where its last one should"),
        Err(error) => return Ok(Err(format!("its last batch: {error}"))),
    };
    let bytes = bytes_at(disk, names, batch, (header.total_len as usize).min(BATCH_BYTES_MAX))?;
    if let Err(error) = check_records(&bytes, &header) {
        return Ok(Err(format!("its last batch: {error}")));
    }
    let end = records_of(&bytes, &header)
        .filter(|(_, record, _, _)| record.kind == RecordKind::CheckpointEnd)
        .map(|(_, _, payload, _)| CheckpointEnd::decode(payload))
        .next();
    let end = match end {
        Some(Ok(end)) if end.batch == batch && end.store == store && end.epoch == header.epoch => end,
        Some(Err(error)) if error.is_newer() => return Err(newer(error)),
        Some(Err(error)) => return Ok(Err(format!("its end: {error}"))),
        Some(Ok(_)) => return no("its end is another one's"),
        None => return no("its last batch has no end of a checkpoint"),
    };
    // Its chunks may have been reclaimed too, which is not damage.
    if is_gone(names, end.at) {
        return Ok(Ok(None));
    }
    if end.bytes > CHECKPOINT_BYTES_MAX {
        return no("it is too large");
    }
    let mut content = Vec::with_capacity(end.bytes as usize);
    for (at, chunk) in end.chunks.iter().enumerate() {
        let record =
            bytes_at(disk, names, chunk.lsn, (HEADER_BYTES + chunk.len as usize).next_multiple_of(64))?;
        match RecordHeader::decode_record(&record) {
            Ok((found, payload))
                if found.kind == RecordKind::CheckpointChunk
                    && found.index.0 == at as u64 + 1
                    && found.generation.0 == end.at.0 =>
            {
                content.extend_from_slice(payload);
            }
            Ok(_) => return Ok(Err(format!("another record lies where its chunk {} should", at + 1))),
            Err(error) => return Ok(Err(format!("its chunk {}: {error}", at + 1))),
        }
    }
    if content.len() as u64 != end.bytes || crc32c::crc32c(&content) != end.crc {
        return no("its chunks are not those of its end");
    }
    let content = match checkpoint::decode(&content) {
        Ok(content) => content,
        Err(error) if error.is_newer() => return Err(newer(error)),
        Err(error) => return Ok(Err(format!("its content: {error}"))),
    };
    let kept = StoredCheckpoint { at: end.at, batch, bytes: end.bytes };
    Ok(Ok(Some(LoadedCheckpoint { kept, content })))
}

/// The index of the first file that an opening from the checkpoint at `at` reads. Earlier files are known from the
/// checkpoint, or are left over.
pub(crate) fn floor(names: &[NamedSegment], at: Lsn) -> usize {
    names.partition_point(|n| n.base < at).saturating_sub(1)
}
