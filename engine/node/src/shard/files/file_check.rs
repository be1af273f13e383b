//! [`FileCheck`]: reads one file chunk by chunk, and verifies it as a start of the node would.
//!
//! This is a state machine that does no I/O itself. Its owner runs the operations, one at a time and at its own pace.
//! Files are only ever replaced by a rename, so a check that has opened its file sees one version of it, even if the
//! file is replaced or removed meanwhile.

use super::SmallFileKind;
use super::small_file;
use crate::model::snapshot_format::{FormatError, SnapshotHeader, SnapshotVerifier};
use std::path::{Path, PathBuf};
use tidelog_io::{BufferPool, FileId, IoError, IoErrorKind, Op, OpenMode, Output};
use tidelog_types::NodeId;
use tidelog_types::limits::PAGE_BYTES;

/// The maximum size of one read.
const READ_BYTES_MAX: usize = 256 << 10;
/// A file counts as corrupt after this many consecutive errors of the device.
const ATTEMPTS: u32 = 3;

/// The result of a check.
#[derive(Debug)]
pub(super) enum CheckResult {
    Intact,
    /// The file is missing, unreadable or invalid, for this reason.
    Corrupt(String),
    /// The check was abandoned, or failed for a reason that says nothing about the file's content.
    Unknown,
}

/// The expected content of a file, and the progress of its verification.
#[derive(Debug)]
pub(super) enum Content {
    /// A small file of this node, with the bytes that have been read so far.
    Small(SmallFileKind, NodeId, Vec<u8>),
    Snapshot(SnapshotHeader, SnapshotVerifier),
}

/// The check of one file.
#[derive(Debug)]
pub(super) struct FileCheck {
    path: PathBuf,
    content: Content,
    /// The open file and its length.
    file: Option<(FileId, u64)>,
    failed_attempts: u32,
    result: Option<CheckResult>,
}

impl FileCheck {
    pub(super) fn new(path: PathBuf, content: Content) -> FileCheck {
        FileCheck { path, content, file: None, failed_attempts: 0, result: None }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn content(&self) -> &Content {
        &self.content
    }

    /// The result, once nothing more has to be read. The file may still have to be closed.
    pub(super) fn result(&self) -> Option<&CheckResult> {
        self.result.as_ref()
    }

    /// Ends the check, and discards any result that it has.
    pub(super) fn abandon(&mut self) {
        self.result = Some(CheckResult::Unknown);
    }

    /// Returns the next operation, or `None` once the check has its result and has closed the file.
    pub(super) fn next_op(&mut self, buffers: &BufferPool) -> Option<Op> {
        if self.result.is_some() {
            return self.file.take().map(|(file, _)| Op::CloseFile { file });
        }
        let Some((file, file_bytes)) = self.file else {
            return Some(Op::Open { path: self.path.clone(), mode: OpenMode::Read });
        };
        let offset = match &self.content {
            Content::Small(_, _, bytes) => bytes.len() as u64,
            Content::Snapshot(_, verifier) => verifier.offset(),
        };
        let remaining_bytes = usize::try_from(file_bytes.saturating_sub(offset)).unwrap_or(usize::MAX);
        let length = remaining_bytes.clamp(1, READ_BYTES_MAX).next_multiple_of(PAGE_BYTES);
        Some(Op::Read { file, offset, buffer: buffers.take(length) })
    }

    /// Handles the result of the operation from [`Self::next_op`].
    pub(super) fn complete(&mut self, result: Result<Output, IoError>) {
        match result {
            Ok(Output::Opened { file, bytes }) => self.file = Some((file, bytes)),
            _ if self.result.is_some() => {}
            Ok(Output::Read { buffer, bytes }) => {
                self.failed_attempts = 0;
                self.result = self.verify(buffer.get(..bytes).unwrap_or_default());
            }
            Ok(_) => self.abandon(),
            Err(error) => self.on_error(&error),
        }
    }

    fn on_error(&mut self, error: &IoError) {
        if error.kind == IoErrorKind::NotFound {
            self.result = Some(CheckResult::Corrupt("it is missing".into()));
        } else if error.kind == IoErrorKind::Device || self.file.is_some() {
            self.failed_attempts += 1;
            self.result = (self.failed_attempts >= ATTEMPTS).then(|| CheckResult::Corrupt(error.to_string()));
        } else {
            // For example, the process has too many open files.
            tracing::warn!(%error, "the scrubber cannot open a file, and skips it in this pass");
            self.abandon();
        }
    }

    /// Verifies the next bytes of the file. Returns `None` if more have to be read.
    fn verify(&mut self, chunk: &[u8]) -> Option<CheckResult> {
        let file_bytes = self.file.map_or(0, |(_, bytes)| bytes);
        match &mut self.content {
            Content::Small(kind, node, bytes) => {
                bytes.extend_from_slice(chunk);
                if !chunk.is_empty() && (bytes.len() as u64) < file_bytes.min(small_file::BYTES_MAX) {
                    return None;
                }
                Some(match kind.is_intact(*node, bytes) {
                    true => CheckResult::Intact,
                    false => CheckResult::Corrupt("its content is invalid".into()),
                })
            }
            Content::Snapshot(header, verifier) => {
                let error = match verifier.verify_all(chunk, *header, |_, _| {}) {
                    Ok(false) => return None,
                    Ok(true) if verifier.offset() == file_bytes => return Some(CheckResult::Intact),
                    Ok(true) => FormatError::Length { bytes: file_bytes, expected_bytes: verifier.offset() },
                    Err(error) => error,
                };
                Some(CheckResult::Corrupt(error.to_string()))
            }
        }
    }
}
