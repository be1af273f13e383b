//! The snapshot that a restore has written into a log, on its way into the state machine.
//!
//! The state machine passes over the records that the snapshot holds. The pieces follow these records, and are collected
//! in a file. The last piece installs it. The file needs no sync: no snapshot is taken before the installation, so a restart
//! finds all pieces in the log again.

use super::slot::GuardedMachine;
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
use tidelog_wal::RecordRun;

/// The bytes that the file has for each piece, with the header of its entry.
const SLOT_BYTES: usize = Import::PIECE_BYTES + PAGE_BYTES;
/// The pause after a piece could not be written, as on a full disk.
const WRITE_AGAIN: Duration = Duration::from_secs(1);

/// Takes the entries of a run for a state machine that waits for `awaited`. `dir` has the partition's snapshots. Returns
/// the last entry taken, and the end of the state's records.
pub(super) fn take(
    fg: &mut Foreground<'_>,
    (dir, awaited): (&Path, ImportedState),
    run: &RecordRun,
    guarded: &mut GuardedMachine,
    ending: &AtomicBool,
) -> Result<(Index, Offset)> {
    guarded.check()?;
    // An opening removes a file of this name.
    let path = dir.join(snapshot_files::name(Position::ZERO) + ".tmp");
    for record in record::in_pieces(&run.pieces) {
        let (header, _, payload) = record.expect("runs hold verified records");
        if header.offsets().end > awaited.end {
            let why = format!("its log was restored without the state below offset {}", awaited.end);
            return Err(MachineError::StopPartition(why));
        }
        let Control::Import(Import::Piece { number }) = header.control() else { continue };
        write(fg, &path, number, &header.with_payload(payload)).map_err(|error| {
            if error.kind() == io::ErrorKind::NotFound {
                return error.into();
            }
            tracing::warn!(%error, "a piece of a restored snapshot could not be stored; it is tried again");
            MachineError::RetryAfter(WRITE_AGAIN)
        })?;
        if number + 1 == awaited.pieces {
            with_file(fg, &path, OpenMode::Read, |fg, file| {
                let mut pieces =
                    ImportedPieces { fg, file, left: 0..awaited.pieces, piece: Bytes::new(), ending };
                Ok(guarded.machine.install(Entry::new(&header, payload).applied(), &mut pieces))
            })??;
            drop(fg.run(Op::Remove { path }));
            return Ok((header.index, awaited.end));
        }
    }
    Ok((run.last, Offset::ZERO))
}

fn write(fg: &mut Foreground<'_>, path: &Path, number: u64, entry: &[u8]) -> io::Result<()> {
    if number == 0 {
        for dir in [2, 1].into_iter().filter_map(|up| path.ancestors().nth(up)) {
            run(fg, Op::CreateDir { path: dir.to_owned() })?;
        }
        drop(fg.run(Op::Remove { path: path.to_owned() }));
    }
    let mut buffer = fg.io().buffers().take_zeroed(entry.len());
    buffer[..entry.len()].copy_from_slice(entry);
    with_file(fg, path, if number == 0 { OpenMode::Create } else { OpenMode::ReadWrite }, |fg, file| {
        run(fg, Op::Write { file, offset: number * SLOT_BYTES as u64, data: vec![buffer.freeze()] }).map(drop)
    })
}

fn run(fg: &mut Foreground<'_>, op: Op) -> io::Result<Output> {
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
    let Output::Opened { file, .. } = run(fg, Op::Open { path: path.to_owned(), mode })? else {
        return Err(io::ErrorKind::InvalidData.into());
    };
    let result = work(fg, file);
    drop(fg.run(Op::CloseFile { file }));
    result
}

/// The verified bytes of the pieces in the file.
struct ImportedPieces<'f, 'io> {
    fg: &'f mut Foreground<'io>,
    file: FileId,
    /// The numbers of the pieces that are not read yet.
    left: Range<u64>,
    piece: Bytes,
    ending: &'f AtomicBool,
}

impl Read for ImportedPieces<'_, '_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() && !self.left.is_empty() {
            if self.ending.load(Ordering::Acquire) {
                return Err(io::Error::other("the node is stopping"));
            }
            let (file, number, buffer) =
                (self.file, self.left.start, self.fg.io().buffers().take(SLOT_BYTES));
            let damaged = || {
                io::Error::other(format!("the copy of piece {number} of the restored snapshot is damaged"))
            };
            let read = run(self.fg, Op::Read { file, offset: number * SLOT_BYTES as u64, buffer })?;
            let Output::Read { buffer, bytes } = read else { return Err(damaged()) };
            let slot = buffer.freeze().slice(..bytes);
            let entry = RecordHeader::decode_record(&slot).ok();
            let entry =
                entry.filter(|(header, _)| header.control() == Control::Import(Import::Piece { number }));
            (self.piece, self.left.start) = (slot.slice_ref(entry.ok_or_else(damaged)?.1), number + 1);
        }
        (&mut self.piece).reader().read(out)
    }
}
