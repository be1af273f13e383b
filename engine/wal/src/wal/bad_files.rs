//! Tracks the files that the file system does not let the WAL open, read or delete, for example because of wrong
//! ownership.
//!
//! Such a file is not corrupt, so its entries are not reported as lost. It is set aside instead: segment rewrites skip
//! it, all other work continues, and its name is reported to the operator. Each file is retried every
//! [`RETRY_INTERVAL`], so fixing the cause is enough. Nothing is persisted, because the next recovery runs into the
//! same errors.

use super::Wal;
use super::operations::PendingOp;
use super::wal_core::WalCore;
use core::time::Duration;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::PathBuf;
use tidelog_io::{Io, IoError, IoErrorKind, Op, OpenMode, Output};
use tidelog_types::{Lsn, Monotonic};

const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// A file that the WAL cannot open, read or delete.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BadFile {
    /// The file.
    pub path: PathBuf,
    /// The error of the operation that failed.
    pub error: IoError,
    /// The base LSN of a file that needs to be read, or `None` if the file needs to be deleted.
    base: Option<Lsn>,
}

impl BadFile {
    pub(crate) const fn unreadable(path: PathBuf, base: Lsn, error: IoError) -> BadFile {
        BadFile { path, error, base: Some(base) }
    }

    /// A file that is no longer part of the WAL. Its name must not be needed for another segment.
    pub(crate) const fn undeletable(path: PathBuf, error: IoError) -> BadFile {
        BadFile { path, error, base: None }
    }
}

/// The inaccessible files of one WAL. There is at most one entry for each file in its directory.
#[derive(Debug, Default)]
pub(super) struct BadFiles {
    by_path: BTreeMap<PathBuf, BadFile>,
    /// The file that was retried last in the current round, as it was when that retry started.
    last_retried: Option<BadFile>,
    is_retrying: bool,
    next_retry_at: Monotonic,
}

impl BadFiles {
    fn insert(&mut self, file: BadFile, now: Monotonic) {
        if self.by_path.is_empty() {
            self.next_retry_at = now.after(RETRY_INTERVAL);
        }
        if self.by_path.get(&file.path).is_none_or(|existing| existing.base != file.base) {
            tracing::warn!(error = %file.error, "cannot access or delete a WAL file; continuing without it");
        }
        self.by_path.insert(file.path.clone(), file);
    }

    /// The time of the next attempt.
    pub(super) fn retry_at(&self) -> Option<Monotonic> {
        (!self.by_path.is_empty() && !self.is_retrying).then_some(self.next_retry_at)
    }

    /// Returns the operation of the next retry, if one is due. A round retries the files one after the other.
    fn begin_retry(&mut self, now: Monotonic) -> Option<Op> {
        self.retry_at().filter(|at| now >= *at)?;
        let after = self.last_retried.take().map_or(Bound::Unbounded, |last| Bound::Excluded(last.path));
        let Some((_, file)) = self.by_path.range((after, Bound::Unbounded)).next() else {
            self.next_retry_at = now.after(RETRY_INTERVAL);
            return None;
        };
        (self.last_retried, self.is_retrying) = (Some(file.clone()), true);
        let path = file.path.clone();
        Some(if file.base.is_some() { Op::Open { path, mode: OpenMode::Read } } else { Op::Remove { path } })
    }

    /// Finishes a retry. Returns the file if the problem is resolved.
    fn end_retry(&mut self, has_succeeded: bool) -> Option<BadFile> {
        self.is_retrying = false;
        // A file that could not be read may have been reclaimed during the retry, and then still needs to be deleted.
        let is_current = |retried: &&BadFile| self.by_path.get(&retried.path) == Some(*retried);
        let retried = self.last_retried.as_ref().filter(is_current).filter(|_| has_succeeded)?;
        self.by_path.remove(&retried.path)
    }
}

/// Whether a read error says nothing about the integrity of the file. A missing file or a device error counts as
/// corruption instead.
pub(super) fn is_access_error(error: &IoError) -> bool {
    !matches!(error.kind, IoErrorKind::Device | IoErrorKind::NotFound)
}

impl WalCore {
    pub(super) fn record_bad_file(&mut self, file: BadFile) {
        // A summary is not in the table, so nothing is marked for it. A segment rewrite scans the segment instead.
        file.base.into_iter().for_each(|base| self.files.update_stats(base, |it| it.is_inaccessible = true));
        self.bad_files.insert(file, self.clock.now);
        self.idle_limits.expire();
    }

    /// Records the file at `base` as inaccessible if opening or reading it failed with an access error.
    pub(super) fn record_read_result(&mut self, base: Lsn, result: &Result<Output, IoError>) {
        if let Err(error) = result
            && is_access_error(error)
            && !self.failed
        {
            self.record_bad_file(BadFile::unreadable(self.path_of(base), base, error.clone()));
        }
    }

    pub(super) fn retry_bad_file(&mut self, io: &mut dyn Io) {
        if let Some(op) = self.bad_files.begin_retry(self.clock.now) {
            self.submit(io, PendingOp::RetryBadFile, op);
        }
    }

    pub(super) fn on_bad_file_retried(&mut self, io: &mut dyn Io, result: &Result<Output, IoError>) {
        if let Ok(Output::Opened { file, .. }) = *result {
            self.submit(io, PendingOp::CloseFile, Op::CloseFile { file });
        }
        let has_succeeded = result.as_ref().err().is_none_or(|error| error.kind == IoErrorKind::NotFound);
        if let Some(file) = self.bad_files.end_retry(has_succeeded) {
            tracing::info!(file = %file.path.display(), "the file is accessible again, or was deleted");
            file.base
                .into_iter()
                .for_each(|base| self.files.update_stats(base, |it| it.is_inaccessible = false));
        }
    }
}

impl Wal {
    /// The files that this WAL has failed to open, read or delete, and for which retries still fail. The WAL works
    /// without them, but their space is not freed, and reads of their entries fail.
    pub fn bad_files(&self) -> impl ExactSizeIterator<Item = &BadFile> {
        self.core.bad_files.by_path.values()
    }

    /// Registers the inaccessible files that recovery found.
    pub(crate) fn add_bad_files(&mut self, files: &[BadFile]) {
        files.iter().for_each(|file| self.core.record_bad_file(file.clone()));
    }
}
