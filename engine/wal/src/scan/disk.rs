//! Blocking disk operations for recovery and inspection. Every file that was opened is closed on all exit paths.

use std::collections::BTreeSet;
use std::path::Path;
use tidelog_io::{
    BufferPool, Completion, FileId, Foreground, Io, IoError, IoErrorKind, Op, OpHandle, OpenMode, Output,
};
use tidelog_types::Clock;

/// Blocking disk operations over the I/O interface.
pub(crate) struct BlockingDisk<'a> {
    foreground: Foreground<'a>,
    open_files: BTreeSet<FileId>,
}

impl<'a> BlockingDisk<'a> {
    pub(crate) fn new(io: &'a mut dyn Io) -> BlockingDisk<'a> {
        BlockingDisk { foreground: Foreground::new(io), open_files: BTreeSet::new() }
    }

    pub(crate) fn run(&mut self, op: Op) -> Result<Output, IoError> {
        self.foreground.run(op)
    }

    /// Starts an operation; [`Self::wait_for`] waits for it.
    pub(crate) fn start(&mut self, op: Op) -> OpHandle {
        self.foreground.begin(op)
    }

    /// Submits the started operations to the device and collects completions.
    pub(crate) fn submit_and_poll(&mut self) {
        self.foreground.submit_pending();
    }

    /// Waits for a started operation, and returns its result.
    pub(crate) fn wait_for(&mut self, handle: OpHandle) -> Result<Output, IoError> {
        self.foreground.wait_for(handle)
    }

    /// Whether the operation had succeeded as of the last poll.
    pub(crate) fn has_succeeded(&self, handle: &OpHandle) -> bool {
        self.foreground.has_succeeded(handle)
    }

    /// Opens a file, and returns it with its length in bytes. `finish` closes the file unless [`Self::leave_open`] was
    /// called for it.
    pub(crate) fn open(&mut self, path: &Path, mode: OpenMode) -> Result<(FileId, u64), IoError> {
        match self.run(Op::Open { path: path.to_path_buf(), mode })? {
            Output::Opened { file, bytes } => {
                self.open_files.insert(file);
                Ok((file, bytes))
            }
            _ => Err(unexpected_output("open", path)),
        }
    }

    pub(crate) fn close(&mut self, file: FileId) -> Result<(), IoError> {
        self.open_files.remove(&file);
        self.run(Op::CloseFile { file }).map(|_| ())
    }

    /// Registers a file that was opened through [`Self::run`], so that `finish` closes it too.
    pub(crate) fn track_file(&mut self, file: FileId) {
        self.open_files.insert(file);
    }

    /// Stops tracking a file, so that it stays open after `finish`.
    pub(crate) fn leave_open(&mut self, file: FileId) {
        self.open_files.remove(&file);
    }

    /// Lists the file names in a directory.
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

    /// Closes the open files, and returns the completions that arrived meanwhile for other users of the same [`Io`].
    pub(crate) fn finish(mut self) -> Vec<Completion> {
        // An error may have left read-aheads in flight.
        self.foreground.wait_all();
        for file in std::mem::take(&mut self.open_files) {
            // The file was only read, or belongs to a failed recovery, so an error here loses nothing.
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
        message: "the I/O backend returned an unexpected result".into(),
    }
}
