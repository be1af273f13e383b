//! Disk operations that run to completion, for opening and inspecting. A file that was opened is closed on
//! every way out.

use std::collections::BTreeSet;
use std::path::Path;
use tidelog_io::{
    BufferPool, Completion, FileId, Foreground, Io, IoError, IoErrorKind, Op, OpHandle, OpenMode, Output,
};
use tidelog_types::Clock;

/// Blocking disk operations over the I/O interface.
pub(crate) struct BlockingDisk<'a> {
    foreground: Foreground<'a>,
    open: BTreeSet<FileId>,
}

impl<'a> BlockingDisk<'a> {
    pub(crate) fn new(io: &'a mut dyn Io) -> BlockingDisk<'a> {
        BlockingDisk { foreground: Foreground::new(io), open: BTreeSet::new() }
    }

    pub(crate) fn run(&mut self, op: Op) -> Result<Output, IoError> {
        self.foreground.run(op)
    }

    /// Starts an operation; [`Self::result_of`] waits for it.
    pub(crate) fn begin(&mut self, op: Op) -> OpHandle {
        self.foreground.begin(op)
    }

    /// Submits the started operations to the device and collects completions.
    pub(crate) fn hand_over(&mut self) {
        self.foreground.hand_over();
    }

    pub(crate) fn result_of(&mut self, begun: OpHandle) -> Result<Output, IoError> {
        self.foreground.result_of(begun)
    }

    /// Whether the operation had succeeded as of the last poll.
    pub(crate) fn has_succeeded(&self, begun: &OpHandle) -> bool {
        self.foreground.has_succeeded(begun)
    }

    /// Opens a file; returns it with its length. It is closed at the end unless
    /// [`Self::keep`] says otherwise.
    pub(crate) fn open(&mut self, path: &Path, mode: OpenMode) -> Result<(FileId, u64), IoError> {
        match self.run(Op::Open { path: path.to_path_buf(), mode })? {
            Output::Opened { file, bytes } => {
                self.open.insert(file);
                Ok((file, bytes))
            }
            _ => Err(unexpected_output("open", path)),
        }
    }

    pub(crate) fn close(&mut self, file: FileId) -> Result<(), IoError> {
        self.open.remove(&file);
        self.run(Op::CloseFile { file }).map(|_| ())
    }

    /// Registers a file that was opened through [`Self::run`], so that it is closed at the end too.
    pub(crate) fn adopt(&mut self, file: FileId) {
        self.open.insert(file);
    }

    /// Leaves a file open.
    pub(crate) fn keep(&mut self, file: FileId) {
        self.open.remove(&file);
    }

    /// Names in a directory.
    pub(crate) fn list(&mut self, path: &Path) -> Result<Vec<String>, IoError> {
        match self.run(Op::List { path: path.to_path_buf() })? {
            Output::Names(names) => Ok(names),
            _ => Err(unexpected_output("list", path)),
        }
    }

    pub(crate) fn buffers(&mut self) -> BufferPool {
        self.foreground.io().buffers()
    }

    pub(crate) fn clock(&mut self) -> Clock {
        self.foreground.io().clock()
    }

    /// Closes the open files, and returns the completions of other submitters.
    pub(crate) fn finish(mut self) -> Vec<Completion> {
        // An error may have left read-aheads in flight.
        self.foreground.settle();
        for file in std::mem::take(&mut self.open) {
            // The file was only read, or belongs to a failed opening, so an error loses nothing.
            let _ = self.run(Op::CloseFile { file });
        }
        self.foreground.finish()
    }
}

fn unexpected_output(operation: &'static str, path: &Path) -> IoError {
    IoError {
        kind: IoErrorKind::Other,
        operation,
        subject: path.display().to_string(),
        message: "the back-end answered with something else".into(),
    }
}
