//! The way out of [`Error::Damaged`]: see what each group would lose, and copy the rest into a new log.
//!
//! The damaged log is never changed. The new log has the state after a prefix of the writes. In that state, each group
//! ends before its first damaged entry. `tidelog wal repair` makes the same calls.
//!
//! **A Raft member that has lost anything may break its promises.** Let it join its group again as a new member.
//!
//! ```
//! use tidelog_local::{LocalLog, Options, salvage};
//! # let temporary = tempfile::tempdir()?;
//! # let (dir, new_dir) = (temporary.path().join("log"), temporary.path().join("new"));
//! # let mut options = Options::new(&dir);
//! # options.segment_bytes = 1 << 20;
//! # LocalLog::open(options)?.close()?;
//! if salvage::survey(&dir)?.is_lossless() {
//!     let report = salvage::copy(&dir, &new_dir)?;
//!     assert!(report.is_lossless());
//!     let log = LocalLog::open(Options::new(new_dir))?;
//! }
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod source;
mod target;

use crate::handle::open_io;
use crate::{Error, identity};
use source::DamagedLog;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use target::NewLog;
use tidelog_io::{Io, lock_directory};

/// The data that a salvage keeps and loses.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
#[must_use = "it tells what is lost"]
pub struct Report {
    /// The reason why the log does not open. A log that opens may still have damaged entries.
    pub refusal: Option<String>,
    /// Whether writes of unknown content may be lost. **Any group may then be in an older state**, whatever its own report
    /// says: it may have older values of its keys, have entries that were removed, lack entries, or be missing.
    pub may_be_outdated: bool,
    /// Each known group.
    pub groups: BTreeMap<u64, GroupReport>,
}

/// The data that one group keeps and is known to lose.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct GroupReport {
    /// The entries that it keeps.
    pub kept: Range<u64>,
    /// The entries that it loses: from the first damaged one on, and those of lost writes.
    pub lost: Range<u64>,
    /// The keys that lost writes had set or removed.
    pub outdated_keys: BTreeSet<Vec<u8>>,
    /// Whether a lost write had truncated, purged or dropped the group. What it had removed is back.
    pub undoes_removal: bool,
}

impl Report {
    /// Whether a salvage keeps everything.
    pub fn is_lossless(&self) -> bool {
        !self.may_be_outdated && self.groups.values().all(|group| group.lost.is_empty())
    }
}

/// Reads the whole log in `dir`, which must be closed, and tells what [`copy`] would lose. The call blocks, and takes about
/// 100 bytes of memory for each entry.
///
/// # Errors
/// [`Error::Locked`], [`Error::Foreign`] or [`Error::Io`]. [`Error::Options`] if `dir` is empty.
pub fn survey(dir: impl AsRef<Path>) -> Result<Report, Error> {
    let dir = dir.as_ref();
    let _lock = lock_directory(dir).map_err(Error::of_lock)?;
    DamagedLog::read(&mut *open_io(dir)?, dir).map(|log| log.report)
}

/// Copies what is left of the log in `dir` into a new log in `into`, which must be missing or empty. The new log is durable
/// on return. After an error or a crash, repeat the call: a partial copy does not open, and is replaced.
///
/// # Errors
/// As [`survey`], and those of a write to the new log. [`Error::Options`] if `into` holds anything else.
pub fn copy(dir: impl AsRef<Path>, into: impl AsRef<Path>) -> Result<Report, Error> {
    let (dir, into) = (dir.as_ref(), &std::path::absolute(into).map_err(Error::io)?);
    let _source = lock_directory(dir).map_err(Error::of_lock)?;
    let mut io = open_io(into)?;
    identity::create_directory(&mut *io, into)?;
    let _target = lock_directory(into).map_err(Error::of_lock)?;
    copy_unlocked(io, dir, into)
}

/// [`copy`] on any back-end, for tests in the simulator. It is not a stable interface.
#[doc(hidden)]
pub fn copy_unlocked(mut io: Box<dyn Io>, dir: &Path, into: &Path) -> Result<Report, Error> {
    NewLog::claim(&mut *io, into)?;
    let source = DamagedLog::read(&mut *io, dir)?;
    let mut target = NewLog::create(io, into, source.segment_bytes)?;
    source.copy_to(&mut target)?;
    target.finish().map(|()| source.report)
}
