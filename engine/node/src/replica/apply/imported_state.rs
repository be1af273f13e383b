//! Installs a snapshot that a restore from backup has written into the log as a series of chunks.
//!
//! The state machine skips the records that the snapshot covers. The chunks follow these records in the log and are
//! collected in a file, which is installed when the last chunk arrives. The file needs no fsync, because no snapshot is
//! taken before the installation, so a restart finds all chunks in the log again.

use super::machine_slot::GuardedMachine;
use super::snapshot_files;
use crate::model::state_machine::{Entry, MachineError, Result};
use bytes::{Buf, Bytes};
use std::io::{self, Read};
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tidelog_consensus::ImportedState;
use tidelog_io::{FileId, Foreground, Op, OpenMode, Output};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{Control, Import, Index, Offset, Position, RecordHeader, record};
use tidelog_wal::RecordRange;

/// The bytes reserved in the file for each chunk, including the header of its entry.
const SLOT_BYTES: usize = Import::CHUNK_BYTES + PAGE_BYTES;
/// The delay before retrying a chunk that could not be written, for example on a full disk.
const WRITE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Processes a range of entries for a state machine that waits for `import`. `dir` is the partition's snapshot
/// directory. Returns the last entry processed, and the end offset of the state's records (zero until the snapshot is
/// installed).
pub(super) fn process_range(
    fg: &mut Foreground<'_>,
    (dir, import): (&Path, ImportedState),
    range: &RecordRange,
    guarded: &mut GuardedMachine,
    stopping: &AtomicBool,
) -> Result<(Index, Offset)> {
    guarded.check()?;
    // Opening the WAL removes any leftover file with this name.
    let path = dir.join(snapshot_files::file_name(Position::ZERO) + ".tmp");
    for record in record::records_in_buffers(&range.buffers) {
        let (header, _, payload) = record.expect("the WAL returns only verified records");
        if header.offsets().end > import.end {
            let reason = format!("its log was restored without the state below offset {}", import.end);
            return Err(MachineError::StopPartition(reason));
        }
        let Control::Import(Import::SnapshotChunk { number }) = header.control() else { continue };
        write_chunk(fg, &path, number, &header.with_payload(payload)).map_err(|error| {
            if error.kind() == io::ErrorKind::NotFound {
                return error.into();
            }
            tracing::warn!(%error, "cannot store a chunk of a restored snapshot; retrying");
            MachineError::RetryAfter(WRITE_RETRY_DELAY)
        })?;
        if number + 1 == import.chunks {
            with_file(fg, &path, OpenMode::Read, |fg, file| {
                let mut reader =
                    ChunkReader { fg, file, unread_chunks: 0..import.chunks, chunk: Bytes::new(), stopping };
                Ok(guarded.machine.install(Entry::new(&header, payload).applied(), &mut reader))
            })??;
            drop(fg.run(Op::Remove { path }));
            return Ok((header.index, import.end));
        }
    }
    Ok((range.last, Offset::ZERO))
}

fn write_chunk(fg: &mut Foreground<'_>, path: &Path, chunk_number: u64, entry: &[u8]) -> io::Result<()> {
    if chunk_number == 0 {
        // Create the root directory of the snapshots, and then the partition's directory in it.
        for dir in [2, 1].into_iter().filter_map(|levels_up| path.ancestors().nth(levels_up)) {
            run_op(fg, Op::CreateDir { path: dir.to_owned() })?;
        }
        drop(fg.run(Op::Remove { path: path.to_owned() }));
    }
    let mut buffer = fg.io().buffers().take_zeroed(entry.len());
    buffer[..entry.len()].copy_from_slice(entry);
    with_file(fg, path, if chunk_number == 0 { OpenMode::Create } else { OpenMode::ReadWrite }, |fg, file| {
        run_op(fg, Op::Write { file, offset: chunk_number * SLOT_BYTES as u64, data: vec![buffer.freeze()] })
            .map(drop)
    })
}

fn run_op(fg: &mut Foreground<'_>, op: Op) -> io::Result<Output> {
    fg.run(op).map_err(|error| match error.kind {
        tidelog_io::IoErrorKind::NotFound => io::Error::new(io::ErrorKind::NotFound, error),
        _ => io::Error::other(error),
    })
}

fn with_file<T>(
    fg: &mut Foreground<'_>,
    path: &Path,
    mode: OpenMode,
    work: impl FnOnce(&mut Foreground<'_>, FileId) -> io::Result<T>,
) -> io::Result<T> {
    let Output::Opened { file, .. } = run_op(fg, Op::Open { path: path.to_owned(), mode })? else {
        return Err(io::ErrorKind::InvalidData.into());
    };
    let result = work(fg, file);
    drop(fg.run(Op::CloseFile { file }));
    result
}

/// Reads the chunks back from the file, and verifies each one.
struct ChunkReader<'f, 'io> {
    fg: &'f mut Foreground<'io>,
    file: FileId,
    /// The numbers of the chunks that have not been read yet.
    unread_chunks: Range<u64>,
    /// The bytes of the current chunk that have not been consumed yet.
    chunk: Bytes,
    stopping: &'f AtomicBool,
}

impl Read for ChunkReader<'_, '_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() && !self.unread_chunks.is_empty() {
            if self.stopping.load(Ordering::Acquire) {
                return Err(io::Error::other("the node is stopping"));
            }
            let file = self.file;
            let number = self.unread_chunks.start;
            let buffer = self.fg.io().buffers().take(SLOT_BYTES);
            let corruption_error = || {
                io::Error::other(format!(
                    "the local copy of chunk {number} of the restored snapshot is corrupt"
                ))
            };
            let read = run_op(self.fg, Op::Read { file, offset: number * SLOT_BYTES as u64, buffer })?;
            let Output::Read { buffer, bytes } = read else { return Err(corruption_error()) };
            let slot = buffer.freeze().slice(..bytes);
            let entry = RecordHeader::decode_record(&slot).ok();
            let entry = entry
                .filter(|(header, _)| header.control() == Control::Import(Import::SnapshotChunk { number }));
            (self.chunk, self.unread_chunks.start) =
                (slot.slice_ref(entry.ok_or_else(corruption_error)?.1), number + 1);
        }
        (&mut self.chunk).reader().read(out)
    }
}
