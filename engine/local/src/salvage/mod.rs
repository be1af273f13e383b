//! Recovery of a local log from [`Error::Corrupt`]: inspect what each group would lose, and copy the rest into a new
//! log.
//!
//! The corrupt log is never modified. The new log has the state after a prefix of the writes, and in that state each
//! group ends before its first corrupt entry. The command `tidelog wal repair` uses these functions.
//!
//! **A Raft member that has lost any data may violate its earlier votes and acknowledgements.** Let it rejoin its group
//! as a new member.
//!
//! ```
//! use tidelog_local::{LocalLog, Options, salvage};
//! # let temporary = tempfile::tempdir()?;
//! # let dir = temporary.path().join("log");
//! # let new_dir = temporary.path().join("new");
//! # let mut options = Options::new(&dir);
//! # options.segment_bytes = 1 << 20;
//! # LocalLog::open(options).wait()?.close().wait()?;
//! if salvage::survey(&dir)?.is_lossless() {
//!     let report = salvage::copy(&dir, &new_dir)?;
//!     assert!(report.is_lossless());
//!     let log = LocalLog::open(Options::new(new_dir)).wait()?;
//! }
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod source;
mod target;

use crate::handle::open_io;
use crate::{Error, identity};
use source::CorruptLog;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use target::NewLog;
use tidelog_io::{Io, lock_directory};

/// The data that a salvage keeps and loses.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
#[must_use = "it reports what is lost"]
pub struct Report {
    /// The reason why the log fails to open, if it does. A log that opens may still have corrupt entries.
    pub rejection: Option<String>,
    /// Whether writes with unknown content may be lost. **Any group may then be in an older state**, regardless of its
    /// own report: it may have older values of its keys, contain entries that were removed, be missing entries, or be
    /// missing entirely.
    pub may_be_outdated: bool,
    /// The report for each known group.
    pub groups: BTreeMap<u64, GroupReport>,
}

/// The data that one group keeps and is known to lose.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct GroupReport {
    /// The indexes of the entries that the group keeps.
    pub kept: Range<u64>,
    /// The indexes of the entries that the group loses: all entries from the first corrupt one on, and the entries of
    /// lost writes.
    pub lost: Range<u64>,
    /// The keys that lost writes had set or removed.
    pub outdated_keys: BTreeSet<Vec<u8>>,
    /// Whether a lost write had truncated, purged or dropped the group, so that the removed data reappears.
    pub undoes_removal: bool,
}

impl Report {
    /// Whether a salvage keeps everything.
    pub fn is_lossless(&self) -> bool {
        !self.may_be_outdated && self.groups.values().all(|group| group.lost.is_empty())
    }
}

/// Reads the entire log in `dir`, which must be closed, and reports what [`copy`] would lose. The call blocks, and uses
/// about 100 bytes of memory per entry.
///
/// # Errors
/// [`Error::Locked`], [`Error::Foreign`], [`Error::OldVersion`] or [`Error::Io`]. [`Error::Options`] if `dir` is empty.
pub fn survey(dir: impl AsRef<Path>) -> Result<Report, Error> {
    let dir = dir.as_ref();
    let mut io = open_io(dir)?;
    identity::check_version(&mut *io, dir)?;
    let _lock = lock_directory(dir).map_err(Error::from_lock_error)?;
    CorruptLog::read(&mut *io, dir).map(|log| log.report)
}

/// Copies what is left of the log in `dir` into a new log in `target_dir`, which must be missing or empty. The new log
/// is durable on return. After an error or a crash, repeat the call: a partial copy cannot be opened, and is replaced.
///
/// # Errors
/// As [`survey`], plus the errors of a write to the new log. [`Error::Options`] if `target_dir` contains anything else.
pub fn copy(dir: impl AsRef<Path>, target_dir: impl AsRef<Path>) -> Result<Report, Error> {
    let dir = dir.as_ref();
    let target_dir = &std::path::absolute(target_dir).map_err(Error::io)?;
    let mut io = open_io(target_dir)?;
    identity::check_version(&mut *io, dir)?;
    identity::check_version(&mut *io, target_dir)?;
    let _source_lock = lock_directory(dir).map_err(Error::from_lock_error)?;
    identity::create_directory(&mut *io, target_dir)?;
    let _target_lock = lock_directory(target_dir).map_err(Error::from_lock_error)?;
    copy_unlocked(io, dir, target_dir)
}

/// [`copy`] on any I/O backend and without directory locks, for tests in the simulator. This is not a stable interface.
#[doc(hidden)]
pub fn copy_unlocked(mut io: Box<dyn Io>, dir: &Path, target_dir: &Path) -> Result<Report, Error> {
    // Mark the target as incomplete before anything is written to it.
    NewLog::claim(&mut *io, target_dir)?;
    let source = CorruptLog::read(&mut *io, dir)?;
    let mut target = NewLog::create(io, target_dir, source.segment_bytes)?;
    source.copy_to(&mut target)?;
    target.finish().map(|()| source.report)
}
