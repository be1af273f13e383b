//! Tracks the files that the file system does not let the WAL open, read or delete, for example because of wrong
//! ownership.
//!
//! Such a file is not corrupt, so its entries are not reported as lost. It is set aside instead: segment rewrites skip
//! it, all other work continues, and its name is reported to the operator. Each file is retried every
//! [`RETRY_INTERVAL`], so fixing the cause is enough. Nothing is persisted, because the next recovery runs into the
//! same errors.

use core::time::Duration;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::PathBuf;
use tidelog_io::{IoError, IoErrorKind, Op, OpenMode};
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
    pub(super) base: Option<Lsn>,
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
    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = &BadFile> {
        self.by_path.values()
    }

    pub(super) fn insert(&mut self, file: BadFile, now: Monotonic) {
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
    pub(super) fn begin_retry(&mut self, now: Monotonic) -> Option<Op> {
        self.retry_at().filter(|at| now >= *at)?;
        let start_bound =
            self.last_retried.take().map_or(Bound::Unbounded, |last| Bound::Excluded(last.path));
        let Some((_, file)) = self.by_path.range((start_bound, Bound::Unbounded)).next() else {
            self.next_retry_at = now.after(RETRY_INTERVAL);
            return None;
        };
        (self.last_retried, self.is_retrying) = (Some(file.clone()), true);
        let path = file.path.clone();
        Some(if file.base.is_some() { Op::Open { path, mode: OpenMode::Read } } else { Op::Remove { path } })
    }

    /// Finishes a retry. Returns the file if the problem is resolved.
    pub(super) fn end_retry(&mut self, has_succeeded: bool) -> Option<BadFile> {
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
