//! Files that the file system does not let the WAL open, read or delete, for example because their owner is wrong.
//!
//! Such a file is not corrupt, so its entries are not reported as lost. It is set aside instead: passes skip it, all other
//! work goes on, and the operator is told its name. Each file is tried again every [`RETRY_EVERY`], so that fixing the
//! cause is enough. Nothing is stored, because the next opening runs into the same errors.

use super::Wal;
use super::operations::PendingOp;
use super::wal_core::WalCore;
use core::time::Duration;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::PathBuf;
use tidelog_io::{Io, IoError, IoErrorKind, Op, OpenMode, Output};
use tidelog_types::{Lsn, Monotonic};

const RETRY_EVERY: Duration = Duration::from_secs(10);

/// A file that the WAL cannot open, read or delete.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BadFile {
    /// The file.
    pub path: PathBuf,
    /// The error of the operation that failed.
    pub error: IoError,
    /// The position of a file that is to be read, or `None` if the file is to be deleted.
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

/// The bad files of one WAL. There is at most one entry for each file of its directory.
#[derive(Debug, Default)]
pub(super) struct BadFiles {
    by_path: BTreeMap<PathBuf, BadFile>,
    /// The file that was tried last in the current round, as it was then.
    tried: Option<BadFile>,
    is_trying: bool,
    next_at: Monotonic,
}

impl BadFiles {
    fn insert(&mut self, file: BadFile, now: Monotonic) {
        if self.by_path.is_empty() {
            self.next_at = now.after(RETRY_EVERY);
        }
        if self.by_path.get(&file.path).is_none_or(|known| known.base != file.base) {
            tracing::warn!(error = %file.error, "the WAL cannot use or delete a file, and continues without it");
        }
        self.by_path.insert(file.path.clone(), file);
    }

    /// The time of the next attempt.
    pub(super) fn retry_at(&self) -> Option<Monotonic> {
        (!self.by_path.is_empty() && !self.is_trying).then_some(self.next_at)
    }

    /// Returns the next attempt, if one is due. A round tries the files one after the other.
    fn begin_retry(&mut self, now: Monotonic) -> Option<Op> {
        self.retry_at().filter(|at| now >= *at)?;
        let after = self.tried.take().map_or(Bound::Unbounded, |last| Bound::Excluded(last.path));
        let Some((_, file)) = self.by_path.range((after, Bound::Unbounded)).next() else {
            self.next_at = now.after(RETRY_EVERY);
            return None;
        };
        (self.tried, self.is_trying) = (Some(file.clone()), true);
        let path = file.path.clone();
        Some(if file.base.is_some() { Op::Open { path, mode: OpenMode::Read } } else { Op::Remove { path } })
    }

    /// Ends an attempt. Returns the file if it is no longer bad.
    fn end_retry(&mut self, has_succeeded: bool) -> Option<BadFile> {
        self.is_trying = false;
        // A file that could not be read may have been reclaimed meanwhile, and is then still to be deleted.
        let is_current = |tried: &&BadFile| self.by_path.get(&tried.path) == Some(*tried);
        let tried = self.tried.as_ref().filter(is_current).filter(|_| has_succeeded)?;
        self.by_path.remove(&tried.path)
    }
}

/// Whether the error of a read leaves open if the file is intact. A missing file or a device error counts as corruption.
pub(super) fn is_access_error(error: &IoError) -> bool {
    !matches!(error.kind, IoErrorKind::Device | IoErrorKind::NotFound)
}

impl WalCore {
    pub(super) fn note_bad_file(&mut self, file: BadFile) {
        // A summary is not in the table. A pass does without it, and scans the segment.
        file.base.into_iter().for_each(|base| self.files.change(base, |it| it.is_inaccessible = true));
        self.bad_files.insert(file, self.clock.now);
        self.idle_limits.end();
    }

    /// Notes the result of opening or reading the file at `base`.
    pub(super) fn note_read(&mut self, base: Lsn, result: &Result<Output, IoError>) {
        if let Err(error) = result
            && is_access_error(error)
            && !self.failed
        {
            self.note_bad_file(BadFile::unreadable(self.path_of(base), base, error.clone()));
        }
    }

    pub(super) fn retry_bad_file(&mut self, io: &mut dyn Io) {
        if let Some(op) = self.bad_files.begin_retry(self.clock.now) {
            self.submit(io, PendingOp::Retry, op);
        }
    }

    #[cold]
    pub(super) fn bad_file_retried(&mut self, io: &mut dyn Io, result: &Result<Output, IoError>) {
        if let Ok(Output::Opened { file, .. }) = *result {
            self.submit(io, PendingOp::Closing, Op::CloseFile { file });
        }
        let has_succeeded = result.as_ref().err().is_none_or(|error| error.kind == IoErrorKind::NotFound);
        if let Some(file) = self.bad_files.end_retry(has_succeeded) {
            tracing::info!(file = %file.path.display(), "the file is accessible again, or deleted");
            file.base.into_iter().for_each(|base| self.files.change(base, |it| it.is_inaccessible = false));
        }
    }
}

impl Wal {
    /// The files that this WAL has failed to open, read or delete, and that still fail. It works without them, but their
    /// space is not freed, and reads of their entries fail.
    pub fn bad_files(&self) -> impl ExactSizeIterator<Item = &BadFile> {
        self.core.bad_files.by_path.values()
    }

    /// Takes over the bad files that the opening has found.
    pub(crate) fn adopt_bad_files(&mut self, files: &[BadFile]) {
        files.iter().for_each(|file| self.core.note_bad_file(file.clone()));
    }
}
