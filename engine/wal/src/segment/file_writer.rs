//! The writing of immutable files: summaries and sorted files.
//!
//! A file is written from its start under a temporary name, synced, and then renamed. One operation runs at a time, in
//! the order of the calls. After an error the writer removes all files since the last [`FileWriter::keep`]. Nothing
//! depends on these files before a checkpoint lists them, so an error fails the WAL only if it concerns the directory.

use crate::error::WalError;
use crate::segment::allocator::Spare;
use crate::segment::name;
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use tidelog_io::{BufferPool, FileId, IoError, IoErrorKind, Op, OpenMode, Output};
use tidelog_types::Lsn;
use tidelog_types::limits::PAGE_BYTES;

#[derive(Debug)]
enum Step {
    Create(Lsn),
    Write(Lsn, u64, Bytes),
    Sync(Lsn),
    Close(Lsn),
    Rename(Lsn, PathBuf),
    Remove(Lsn),
    SyncDir,
}

#[derive(Debug)]
struct NewFile {
    path: PathBuf,
    file: Option<FileId>,
    /// The bytes that have their writes, in whole pages, and the part of a page behind them.
    queued: u64,
    tail: Vec<u8>,
}

/// A queue of operations on new files, which are known by their positions.
#[derive(Debug)]
pub(crate) struct FileWriter {
    dir: PathBuf,
    pool: BufferPool,
    files: BTreeMap<Lsn, NewFile>,
    steps: VecDeque<Step>,
    running: Option<Step>,
    /// The first error since the last [`Self::take_error`].
    error: Option<IoError>,
}

impl FileWriter {
    pub(crate) const fn new(dir: PathBuf, pool: BufferPool) -> FileWriter {
        FileWriter { dir, pool, files: BTreeMap::new(), steps: VecDeque::new(), running: None, error: None }
    }

    /// Begins a new file.
    pub(crate) fn create(&mut self, base: Lsn) {
        let path = self.dir.join(name::unfinished(base));
        self.files.insert(base, NewFile { path, file: None, queued: 0, tail: Vec::new() });
        self.steps.push_back(Step::Create(base));
    }

    /// Begins a file in the space of a spare. Its new name is durable first, because a spare holds zeros or a header.
    pub(crate) fn overwrite(&mut self, base: Lsn, Spare { file, path, .. }: Spare) {
        self.files.insert(base, NewFile { path, file: Some(file), queued: 0, tail: Vec::new() });
        self.steps.extend([Step::Rename(base, self.dir.join(name::unfinished(base))), Step::SyncDir]);
    }

    /// Appends `pieces` to a file, with one write.
    pub(crate) fn append<'p>(&mut self, base: Lsn, pieces: impl Iterator<Item = &'p [u8]> + Clone) {
        let Some(new) = self.files.get_mut(&base) else { return };
        let mut end = new.tail.len();
        let mut buffer = self.pool.take(end + pieces.clone().map(<[u8]>::len).sum::<usize>());
        buffer[..end].copy_from_slice(&new.tail);
        for piece in pieces {
            buffer[end..end + piece.len()].copy_from_slice(piece);
            end += piece.len();
        }
        let whole = end / PAGE_BYTES * PAGE_BYTES;
        new.tail = buffer[whole..end].to_vec();
        if whole > 0 {
            buffer.truncate(whole);
            self.steps.push_back(Step::Write(base, new.queued, buffer.freeze()));
            new.queued += whole as u64;
        }
    }

    /// Appends `last` and zeros up to the end of a page, syncs the file and gives it its name.
    pub(crate) fn finish(&mut self, base: Lsn, last: &[u8]) {
        let Some(new) = self.files.get(&base) else { return };
        let end = new.tail.len() + last.len();
        let zeros = &[0; PAGE_BYTES][..end.next_multiple_of(PAGE_BYTES) - end];
        self.append(base, [last, zeros].into_iter());
        let path = self.dir.join(name::file(base));
        self.steps.extend([Step::Sync(base), Step::Close(base), Step::Rename(base, path)]);
    }

    /// Makes the names of the finished files durable.
    pub(crate) fn sync_names(&mut self) {
        self.steps.push_back(Step::SyncDir);
    }

    /// Hands the finished files over to the caller.
    pub(crate) fn keep(&mut self) {
        self.files.clear();
    }

    /// Gives up because of `error`, and removes the files that were not kept.
    pub(crate) fn abandon(&mut self, error: IoError) {
        if self.error.is_none() {
            self.error = Some(error);
            self.steps =
                self.files.keys().flat_map(|base| [Step::Close(*base), Step::Remove(*base)]).collect();
            // Their space may be freed only by the sync.
            self.steps.push_back(Step::SyncDir);
        }
    }

    /// The number of operations that have not ended.
    pub(crate) fn backlog(&self) -> usize {
        self.steps.len() + usize::from(self.running.is_some())
    }

    /// Whether an operation has failed. The caller must queue nothing until it has taken the error.
    pub(crate) const fn has_failed(&self) -> bool {
        self.error.is_some()
    }

    /// Takes the error, once its files are removed.
    pub(crate) fn take_error(&mut self) -> Option<IoError> {
        let error = if self.backlog() == 0 { self.error.take() } else { None };
        error.inspect(|_| self.files.clear())
    }

    /// The files that are open.
    pub(crate) fn files(&self) -> impl Iterator<Item = FileId> {
        self.files.values().filter_map(|new| new.file)
    }

    /// Whether an operation waits, and none is in flight.
    pub(crate) fn has_next(&self) -> bool {
        self.running.is_none() && !self.steps.is_empty()
    }

    /// Returns the next operation, unless one is in flight.
    pub(crate) fn operation(&mut self) -> Option<Op> {
        while self.running.is_none() {
            let step = self.steps.pop_front()?;
            if let Some(op) = self.op(&step) {
                self.running = Some(step);
                return Some(op);
            }
        }
        None
    }

    fn op(&mut self, step: &Step) -> Option<Op> {
        let path = |base| self.files.get(base).map(|new| new.path.clone());
        let file = |base| self.files.get(base)?.file;
        Some(match step {
            Step::Create(base) => Op::Open { path: path(base)?, mode: OpenMode::Create },
            Step::Write(base, offset, data) => {
                Op::Write { file: file(base)?, offset: *offset, data: vec![data.clone()] }
            }
            Step::Sync(base) => Op::Sync { file: file(base)? },
            Step::Close(base) => Op::CloseFile { file: self.files.get_mut(base)?.file.take()? },
            Step::Rename(base, to) => Op::Rename { from: path(base)?, to: to.clone() },
            Step::Remove(base) => Op::Remove { path: path(base)? },
            Step::SyncDir => Op::SyncDir { path: self.dir.clone() },
        })
    }

    /// Handles the result of the operation in flight. The error fails the WAL: a failed sync of the directory may have
    /// lost the name of a segment too.
    pub(crate) fn done(&mut self, result: Result<Output, IoError>) -> Result<(), WalError> {
        match (self.running.take(), result) {
            (Some(Step::SyncDir), Err(error)) if error.kind != IoErrorKind::NoSpace => {
                return Err(WalError {
                    file: self.dir.clone(),
                    offset: 0,
                    what: "syncing the directory",
                    error,
                });
            }
            // An opening removes the files that this leaves behind.
            (_, Err(error)) => self.abandon(error),
            (Some(Step::Create(base)), Ok(Output::Opened { file, .. })) => {
                self.files.entry(base).and_modify(|new| new.file = Some(file));
            }
            (Some(Step::Rename(base, to)), Ok(_)) => {
                _ = self.files.entry(base).and_modify(|new| new.path = to)
            }
            _ => {}
        }
        Ok(())
    }
}
