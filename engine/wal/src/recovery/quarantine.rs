//! Saves copies of suspect batches before the WAL is truncated, because an operator may still need the bytes.

use crate::error::OpenError;
use crate::options::Options;
use crate::scan::classify::Evidence;
use crate::scan::disk::BlockingDisk;
use crate::scan::read_ahead::ReadAhead;
use crate::scan::scanner::{RejectedBatch, Scanner};
use crate::segment::name::QUARANTINE_DIR;
use std::path::PathBuf;
use tidelog_io::{IoError, IoErrorKind, Op, OpenMode};
use tidelog_types::limits::{BATCH_BYTES_MAX, PAGE_BYTES};

/// The maximum number of quarantine files. A new file replaces the oldest.
const FILES_MAX: usize = 16;
/// The maximum number of bytes that are copied from each segment.
const RANGE_BYTES_MAX: u64 = 4 * BATCH_BYTES_MAX as u64;
/// The maximum size of one read or write of the copy, in bytes.
const COPY_CHUNK_BYTES: u64 = 1 << 20;

/// Durably copies a suspect batch, and the data after it, to a file in the quarantine directory. Returns `None` if the
/// disk is full, because the truncation is safe without the copy.
pub(crate) fn save_copy(
    disk: &mut BlockingDisk<'_>,
    options: &Options,
    scanner: &Scanner<'_>,
    invalid_batch: &RejectedBatch,
    evidence: &Evidence,
) -> Result<Option<PathBuf>, OpenError> {
    match create_copy(disk, options, scanner, invalid_batch, evidence) {
        Ok(path) => Ok(Some(path)),
        Err(e) if e.kind == IoErrorKind::NoSpace => {
            tracing::warn!(lsn = invalid_batch.lsn.0, error = %e, "no disk space to quarantine a suspect batch; truncating it without a copy");
            Ok(None)
        }
        Err(e) => Err(e.into()),
    }
}

fn create_copy(
    disk: &mut BlockingDisk<'_>,
    options: &Options,
    scanner: &Scanner<'_>,
    invalid_batch: &RejectedBatch,
    evidence: &Evidence,
) -> Result<PathBuf, IoError> {
    let dir = options.dir.join(QUARANTINE_DIR);
    disk.run(Op::CreateDir { path: dir.clone() })?;
    disk.run(Op::SyncDir { path: options.dir.clone() })?;
    let epoch = scanner.current_source().map_or(0, |s| s.header.epoch);
    let path = dir.join(format!("{epoch:016x}-{:016x}.bytes", invalid_batch.lsn.0));
    // Make room for the new file. The names begin with the WAL epoch and the LSN, so the oldest files sort first.
    let names = disk.list(&dir)?;
    for name in names.iter().take((names.len() + 1).saturating_sub(FILES_MAX)) {
        disk.run(Op::Remove { path: dir.join(name) })?;
    }
    match disk.run(Op::Remove { path: path.clone() }) {
        Err(e) if e.kind != IoErrorKind::NotFound => return Err(e),
        _ => {} // an interrupted recovery may have left a copy
    }
    let (target, _) = disk.open(&path, OpenMode::Create)?;
    let result = write_ranges(disk, scanner, evidence, target);
    disk.close(target)?;
    if result.is_err() {
        disk.run(Op::Remove { path: path.clone() })?;
    }
    result?;
    disk.run(Op::SyncDir { path: dir })?;
    Ok(path)
}

/// Copies the invalid batch and the data after it (`evidence.written_ranges`) into `target`, and fsyncs that file.
fn write_ranges(
    disk: &mut BlockingDisk<'_>,
    scanner: &Scanner<'_>,
    evidence: &Evidence,
    target: tidelog_io::FileId,
) -> Result<(), IoError> {
    let mut target_offset = 0;
    for &(segment_index, from, to) in &evidence.written_ranges {
        let Some(source) = scanner.source(segment_index) else { continue };
        let to = to.min(from + RANGE_BYTES_MAX);
        let (file, bytes) = disk.open(&source.path, OpenMode::Read)?;
        let mut reader = ReadAhead::new(file, bytes);
        let mut offset = from;
        while offset < to {
            let len = (to - offset).min(COPY_CHUNK_BYTES) as usize;
            let data = reader.view(disk, offset, len)?.to_vec();
            if data.is_empty() {
                break;
            }
            let mut buffer = disk.buffers().take_zeroed(data.len().next_multiple_of(PAGE_BYTES));
            if let Some(prefix) = buffer.get_mut(..data.len()) {
                prefix.copy_from_slice(&data);
            }
            let bytes = buffer.len() as u64;
            disk.run(Op::Write { file: target, offset: target_offset, data: vec![buffer.freeze()] })?;
            target_offset += bytes;
            offset += data.len() as u64;
        }
        disk.close(file)?;
    }
    disk.run(Op::Sync { file: target }).map(|_| ())
}
