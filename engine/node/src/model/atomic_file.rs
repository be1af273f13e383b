//! Atomic creation or replacement of a file: the file gets its final name only when it is complete and durable.
//!
//! The file is written under a temporary name, fsynced, and optionally read back. Then it is renamed, and its directory
//! is fsynced. After a crash, the final name refers to either the old content or the new content. After
//! [`FileStep::Done`] it refers to the new content.
//!
//! This is a state machine that does no I/O itself. The owner runs the operations, one at a time and at its own pace,
//! and writes and verifies the content. After an error the owner may only close or discard the file, because a failed
//! fsync must never be retried.

use std::path::{Path, PathBuf};
use tidelog_io::{FileId, IoError, IoErrorKind, Op, OpenMode, Output};

/// One attempt to create or replace a file.
#[derive(Debug)]
pub(crate) struct AtomicFile {
    path: PathBuf,
    temporary_path: PathBuf,
    file: Option<FileId>,
    /// The expected length in bytes, if the file is to be read back.
    read_back_bytes: Option<u64>,
    stage: FileStage,
}

/// The next action that the owner must take.
pub(crate) enum FileStep {
    /// Run the operation, and pass its result to [`AtomicFile::complete`].
    Run(Op),
    /// Write the content, and then call [`AtomicFile::commit`].
    Write(FileId),
    /// Read and verify the content, and then call [`AtomicFile::verified`].
    ReadBack(FileId),
    /// The content and the name are durable.
    Done,
}

/// Whether the owner's writes still need an fsync.
pub(crate) enum ContentState {
    Unsynced,
    /// Each write was an [`Op::WriteDurable`].
    Durable,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FileStage {
    /// Removes the temporary file, which a killed process may have left behind.
    RemoveStale,
    Open(OpenMode),
    Write,
    Sync,
    Close,
    Reopen,
    ReadBack,
    CloseAfterReadBack,
    Rename,
    SyncDir,
    Done,
}

impl AtomicFile {
    /// Starts a file whose temporary name ends in `.tmp`.
    pub(crate) fn new(path: PathBuf) -> AtomicFile {
        AtomicFile::with_temporary(path.with_added_extension("tmp"), path)
    }

    /// Starts a file with a custom temporary name, which must be in the same directory.
    pub(crate) fn with_temporary(temporary_path: PathBuf, path: PathBuf) -> AtomicFile {
        AtomicFile { path, temporary_path, file: None, read_back_bytes: None, stage: FileStage::RemoveStale }
    }

    /// Continues the temporary file of an earlier attempt.
    pub(crate) fn resumed(self) -> AtomicFile {
        AtomicFile { stage: FileStage::Open(OpenMode::ReadWrite), ..self }
    }

    pub(crate) fn step(&self) -> FileStep {
        let file = || self.file.expect("an abandoned file must not be continued");
        FileStep::Run(match self.stage {
            FileStage::RemoveStale => Op::Remove { path: self.temporary_path.clone() },
            FileStage::Open(mode) => Op::Open { path: self.temporary_path.clone(), mode },
            FileStage::Write => return FileStep::Write(file()),
            FileStage::Sync => Op::Sync { file: file() },
            FileStage::Close | FileStage::CloseAfterReadBack => Op::CloseFile { file: file() },
            FileStage::Reopen => Op::Open { path: self.temporary_path.clone(), mode: OpenMode::Read },
            FileStage::ReadBack => return FileStep::ReadBack(file()),
            FileStage::Rename => Op::Rename { from: self.temporary_path.clone(), to: self.path.clone() },
            FileStage::SyncDir => {
                Op::SyncDir { path: self.path.parent().unwrap_or(Path::new(".")).to_owned() }
            }
            FileStage::Done => return FileStep::Done,
        })
    }

    /// Advances with the result of an operation, and returns that result. The results of the owner's own writes and
    /// reads do not change the stage.
    pub(crate) fn complete(&mut self, result: Result<Output, IoError>) -> Result<Output, IoError> {
        if matches!(self.stage, FileStage::Close | FileStage::CloseAfterReadBack) {
            self.file = None;
        }
        let output = match result {
            Err(error) if self.stage == FileStage::RemoveStale && error.kind == IoErrorKind::NotFound => {
                Output::Done
            }
            result => result?,
        };
        if let Output::Opened { file, bytes } = output {
            self.file = Some(file);
            if let Some(written) = self.read_back_bytes.filter(|written| *written != bytes) {
                return Err(IoError {
                    kind: IoErrorKind::Other,
                    operation: "open",
                    subject: self.temporary_path.display().to_string(),
                    message: format!("the file has {bytes} bytes, but {written} were written"),
                });
            }
        }
        self.stage = match self.stage {
            FileStage::RemoveStale => FileStage::Open(OpenMode::Create),
            FileStage::Open(_) | FileStage::Write => FileStage::Write,
            FileStage::Sync => FileStage::Close,
            FileStage::Close if self.read_back_bytes.is_some() => FileStage::Reopen,
            FileStage::Reopen | FileStage::ReadBack => FileStage::ReadBack,
            FileStage::Close | FileStage::CloseAfterReadBack => FileStage::Rename,
            FileStage::Rename => FileStage::SyncDir,
            FileStage::SyncDir | FileStage::Done => FileStage::Done,
        };
        Ok(output)
    }

    /// Finishes writing, after the last write has succeeded. If `read_back_bytes` is given, the file is read back
    /// before it is renamed.
    pub(crate) fn commit(&mut self, content: ContentState, read_back_bytes: Option<u64>) {
        assert_eq!(self.stage, FileStage::Write, "only a file that is being written can be committed");
        self.read_back_bytes = read_back_bytes;
        self.stage = match content {
            ContentState::Unsynced => FileStage::Sync,
            ContentState::Durable => FileStage::Close,
        };
    }

    /// Records that the content was read back and verified.
    pub(crate) fn verified(&mut self) {
        assert_eq!(self.stage, FileStage::ReadBack, "only a file that is being read back can be verified");
        self.stage = FileStage::CloseAfterReadBack;
    }

    /// Abandons the attempt. Returns the operation that closes the temporary file, if it is open.
    pub(crate) fn close(&mut self) -> Option<Op> {
        self.file.take().map(|file| Op::CloseFile { file })
    }

    /// Abandons the attempt. Returns the operations that close and remove the temporary file.
    pub(crate) fn discard(&mut self) -> impl Iterator<Item = Op> + use<> {
        self.close().into_iter().chain([Op::Remove { path: self.temporary_path.clone() }])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the names of the operations of an attempt on an 8-byte file, in which the operation named `failing_op`
    /// fails.
    fn trace(mut file: AtomicFile, read_back_bytes: Option<u64>, failing_op: &str) -> String {
        let name = |op: &Op| format!("{op:?}").split(' ').next().unwrap().to_owned();
        let mut names = Vec::new();
        loop {
            match file.step() {
                FileStep::Run(op) => {
                    names.push(name(&op));
                    let kind = IoErrorKind::NotFound;
                    let (subject, message) = Default::default();
                    let result = match op {
                        _ if name(&op) == failing_op => {
                            Err(IoError { kind, operation: "", subject, message })
                        }
                        Op::Open { .. } => Ok(Output::Opened { file: FileId(1), bytes: 8 }),
                        _ => Ok(Output::Done),
                    };
                    if file.complete(result).is_err() {
                        names.extend(file.discard().map(|op| name(&op)));
                        return names.join(" ");
                    }
                }
                FileStep::Write(_) => file.commit(ContentState::Unsynced, read_back_bytes),
                FileStep::ReadBack(_) => file.verified(),
                FileStep::Done => return names.join(" "),
            }
        }
    }

    #[test]
    fn only_complete_and_durable_file_is_renamed() {
        let new = || AtomicFile::new("/data/a".into());
        // It is no error if there is no stale temporary file to remove.
        assert_eq!(trace(new(), None, "Remove"), "Remove Open Sync CloseFile Rename SyncDir");
        assert_eq!(trace(new().resumed(), Some(8), ""), "Open Sync CloseFile Open CloseFile Rename SyncDir");
        // A wrong length on read-back, a failed fsync and a failed close each discard the file without renaming it.
        assert_eq!(trace(new(), Some(9), ""), "Remove Open Sync CloseFile Open CloseFile Remove");
        assert_eq!(trace(new(), None, "Sync"), "Remove Open Sync CloseFile Remove");
        assert_eq!(trace(new(), None, "CloseFile"), "Remove Open Sync CloseFile Remove");
    }
}
