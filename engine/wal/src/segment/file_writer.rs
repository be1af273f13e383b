//! Writes the WAL's immutable files: summaries and sorted segments.
//!
//! A file is written sequentially under a temporary name, fsynced, and then renamed. One operation runs at a time, in
//! the order of the calls. After an error, the writer removes all files created since the last [`FileWriter::commit`].
//! Nothing depends on these files until a checkpoint lists them, so an error fails the WAL only if it concerns the
//! directory.

use crate::error::WalError;
use crate::segment::allocator::Spare;
use crate::segment::name;
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use tidelog_io::{BufferPool, FileId, IoError, IoErrorKind, Op, OpenMode, Output};
use tidelog_types::Lsn;
use tidelog_types::limits::PAGE_BYTES;

/// One I/O operation. The LSN is the base LSN of the file that it acts on.
#[derive(Debug)]
enum Step {
    Create(Lsn),
    /// Writes the bytes at the given file offset.
    Write(Lsn, u64, Bytes),
    Sync(Lsn),
    Close(Lsn),
    Rename(Lsn, PathBuf),
    Remove(Lsn),
    /// Removes the target of a failed rename, which may have taken effect nevertheless.
    RemoveTarget(PathBuf),
    SyncDir,
}

/// A file that has not been committed yet.
#[derive(Debug)]
struct NewFile {
    /// Its current path, which changes with each rename.
    path: PathBuf,
    /// Its handle, while it is open.
    file: Option<FileId>,
    /// The number of bytes whose writes have been queued so far, which is a multiple of the page size.
    queued_bytes: u64,
    /// The bytes after `queued_bytes`, which wait until they fill a page.
    partial_page: Vec<u8>,
}

/// A queue of operations on new files, which are identified by their base LSNs.
#[derive(Debug)]
pub(crate) struct FileWriter {
    dir: PathBuf,
    pool: BufferPool,
    files: BTreeMap<Lsn, NewFile>,
    steps: VecDeque<Step>,
    in_flight: Option<Step>,
    /// The first error since the last [`Self::take_error`].
    error: Option<IoError>,
}

impl FileWriter {
    pub(crate) const fn new(dir: PathBuf, pool: BufferPool) -> FileWriter {
        FileWriter { dir, pool, files: BTreeMap::new(), steps: VecDeque::new(), in_flight: None, error: None }
    }

    /// Starts a new file.
    pub(crate) fn create(&mut self, base: Lsn) {
        let path = self.dir.join(name::unfinished(base));
        self.files.insert(base, NewFile { path, file: None, queued_bytes: 0, partial_page: Vec::new() });
        self.steps.push_back(Step::Create(base));
    }

    /// Starts a new file that reuses the space of a spare. The spare is renamed durably before it is written, because a
    /// file named like a spare must contain zeros or a segment header.
    pub(crate) fn overwrite(&mut self, base: Lsn, Spare { file, path, .. }: Spare) {
        self.files
            .insert(base, NewFile { path, file: Some(file), queued_bytes: 0, partial_page: Vec::new() });
        self.steps.extend([Step::Rename(base, self.dir.join(name::unfinished(base))), Step::SyncDir]);
    }

    /// Appends `chunks` to a file with a single write.
    pub(crate) fn append<'p>(&mut self, base: Lsn, chunks: impl Iterator<Item = &'p [u8]> + Clone) {
        let Some(new_file) = self.files.get_mut(&base) else { return };
        let mut end = new_file.partial_page.len();
        let mut buffer = self.pool.take(end + chunks.clone().map(<[u8]>::len).sum::<usize>());
        buffer[..end].copy_from_slice(&new_file.partial_page);
        for chunk in chunks {
            buffer[end..end + chunk.len()].copy_from_slice(chunk);
            end += chunk.len();
        }
        let aligned_len = end / PAGE_BYTES * PAGE_BYTES;
        new_file.partial_page = buffer[aligned_len..end].to_vec();
        if aligned_len > 0 {
            buffer.truncate(aligned_len);
            self.steps.push_back(Step::Write(base, new_file.queued_bytes, buffer.freeze()));
            new_file.queued_bytes += aligned_len as u64;
        }
    }

    /// Appends `trailer`, pads the file with zeros to a page boundary, fsyncs it, and renames it to its final name.
    pub(crate) fn finish(&mut self, base: Lsn, trailer: &[u8]) {
        let Some(new_file) = self.files.get(&base) else { return };
        let end = new_file.partial_page.len() + trailer.len();
        let zeros = &[0; PAGE_BYTES][..end.next_multiple_of(PAGE_BYTES) - end];
        self.append(base, [trailer, zeros].into_iter());
        let path = self.dir.join(name::file(base));
        self.steps.extend([Step::Sync(base), Step::Close(base), Step::Rename(base, path)]);
    }

    /// Makes the names of the finished files durable.
    pub(crate) fn sync_directory(&mut self) {
        self.steps.push_back(Step::SyncDir);
    }

    /// Hands the finished files over to the caller, so that a later error no longer removes them.
    pub(crate) fn commit(&mut self) {
        self.files.clear();
    }

    /// Aborts because of `error`, and removes the files that were not committed.
    pub(crate) fn abandon(&mut self, error: IoError) {
        if self.error.is_none() {
            self.error = Some(error);
            self.steps =
                self.files.keys().flat_map(|base| [Step::Close(*base), Step::Remove(*base)]).collect();
            // The file system may free their space only on fsync.
            self.steps.push_back(Step::SyncDir);
        }
    }

    /// The number of operations that are queued or in flight.
    pub(crate) fn backlog(&self) -> usize {
        self.steps.len() + usize::from(self.in_flight.is_some())
    }

    /// Whether an operation has failed. The caller must queue nothing until it has taken the error.
    pub(crate) const fn has_failed(&self) -> bool {
        self.error.is_some()
    }

    /// Takes the error, once the uncommitted files have been removed.
    pub(crate) fn take_error(&mut self) -> Option<IoError> {
        let error = if self.backlog() == 0 { self.error.take() } else { None };
        error.inspect(|_| self.files.clear())
    }

    /// The files that are open.
    pub(crate) fn files(&self) -> impl Iterator<Item = FileId> {
        self.files.values().filter_map(|new_file| new_file.file)
    }

    /// Whether an operation is queued and none is in flight.
    pub(crate) fn has_next(&self) -> bool {
        self.in_flight.is_none() && !self.steps.is_empty()
    }

    /// Returns the next operation, unless one is in flight.
    pub(crate) fn next_operation(&mut self) -> Option<Op> {
        while self.in_flight.is_none() {
            let step = self.steps.pop_front()?;
            if let Some(op) = self.operation_for(&step) {
                self.in_flight = Some(step);
                return Some(op);
            }
        }
        None
    }

    fn operation_for(&mut self, step: &Step) -> Option<Op> {
        let path = |base| self.files.get(base).map(|new_file| new_file.path.clone());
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
            Step::RemoveTarget(path) => Op::Remove { path: path.clone() },
            Step::SyncDir => Op::SyncDir { path: self.dir.clone() },
        })
    }

    /// Handles the result of the operation in flight. A returned error fails the WAL, because a failed fsync of the
    /// directory may also have lost the name of a segment.
    pub(crate) fn on_complete(&mut self, result: Result<Output, IoError>) -> Result<(), WalError> {
        match (self.in_flight.take(), result) {
            (Some(Step::SyncDir), Err(error)) if error.kind != IoErrorKind::NoSpace => {
                return Err(WalError {
                    file: self.dir.clone(),
                    offset: 0,
                    operation: "syncing the directory",
                    error,
                });
            }
            (Some(Step::Rename(_, to)), Err(error)) => {
                self.abandon(error);
                self.steps.extend([Step::RemoveTarget(to), Step::SyncDir]);
            }
            // The next recovery removes any files that this leaves behind.
            (_, Err(error)) => self.abandon(error),
            (Some(Step::Create(base)), Ok(Output::Opened { file, .. })) => {
                self.files.entry(base).and_modify(|new_file| new_file.file = Some(file));
            }
            (Some(Step::Rename(base, to)), Ok(_)) => {
                _ = self.files.entry(base).and_modify(|new_file| new_file.path = to)
            }
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test for simulation seed 1040587: the file stayed under its final name until the next recovery.
    #[test]
    fn failed_rename_removes_the_file_under_both_names() {
        let mut writer = FileWriter::new("wal".into(), BufferPool::new(0));
        let base = Lsn(1 << 62);
        writer.create(base);
        writer.finish(base, &[]);
        let mut renamed = Vec::new();
        let mut removed = Vec::new();
        while let Some(op) = writer.next_operation() {
            let mut result = Ok(Output::Done);
            match op {
                Op::Rename { from, to } => {
                    renamed = vec![from, to];
                    let (subject, message) = Default::default();
                    result = Err(IoError { kind: IoErrorKind::Other, operation: "rename", subject, message });
                }
                Op::Remove { path } => removed.push(path),
                _ => {}
            }
            writer.on_complete(result).unwrap();
        }
        assert!(writer.take_error().is_some());
        assert_eq!(removed, renamed);
    }
}
