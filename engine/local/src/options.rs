//! The settings and limits of a local log.

use crate::Error;
use std::path::PathBuf;
use tidelog_types::limits::{PAGE_BYTES, SEGMENT_BYTES_MAX};

/// The maximum total size of the keys and values of all groups, which are kept in memory. Each key counts for 64 extra
/// bytes, and each group for 256. Every checkpoint of the WAL contains all keys and values, and several checkpoints
/// exist at a time, so the disk needs space for five times their size in addition to the entries.
pub const METADATA_BYTES_MAX: usize = 64 << 20;
/// The maximum number of reads that may wait for the disk.
pub const READS_MAX: usize = 1 << 14;
const SEGMENT_BYTES_MIN: u64 = 256 << 10;

/// The settings of a log.
///
/// # Examples
/// ```
/// let mut options = tidelog_local::Options::new("/var/lib/app/log");
/// options.cache_bytes = 256 << 20;
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// The directory of the log, which must contain nothing else. It is created if it is missing; its parent must
    /// exist.
    pub dir: PathBuf,
    /// The size of a segment file in bytes: a multiple of 4 KiB from 256 KiB to 4 GiB, 64 MiB by default. An empty log
    /// uses four files. An existing log keeps the size with which it was created.
    pub segment_bytes: u64,
    /// The size of the in-memory cache of the newest entries, 32 MiB by default. Entries that are not durable yet stay
    /// in memory regardless of this limit.
    pub cache_bytes: usize,
    /// Writers wait while this many bytes are not durable yet, 32 MiB by default. The write that reaches the limit may
    /// exceed it by any amount.
    pub pending_bytes_max: usize,
}

impl Options {
    /// Returns the default settings for a log in `dir`.
    pub fn new(dir: impl Into<PathBuf>) -> Options {
        Options {
            dir: dir.into(),
            segment_bytes: 64 << 20,
            cache_bytes: 32 << 20,
            pending_bytes_max: 32 << 20,
        }
    }

    pub(crate) fn validate(&self) -> Result<(), Error> {
        if !is_valid_segment_size(self.segment_bytes) {
            return Err(Error::Options {
                description: "segment_bytes must be a multiple of 4 KiB, from 256 KiB to 4 GiB",
            });
        }
        if self.pending_bytes_max == 0 {
            return Err(Error::Options { description: "pending_bytes_max must be greater than 0" });
        }
        Ok(())
    }
}

pub(crate) fn is_valid_segment_size(bytes: u64) -> bool {
    bytes.is_multiple_of(PAGE_BYTES as u64) && (SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX).contains(&bytes)
}
