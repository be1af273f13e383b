//! The settings and limits of a log.

use crate::Error;
use std::path::PathBuf;
use tidelog_types::limits::{PAGE_BYTES, SEGMENT_BYTES_MAX};

/// Maximum bytes of all keys and values, which are kept in memory. A key counts 64 bytes more, and a group 256.
/// Every checkpoint holds all of them, so the disk needs room for five times their bytes beside the entries.
pub const METADATA_BYTES_MAX: usize = 64 << 20;
/// Maximum reads that wait for the disk.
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
    /// The directory, which holds nothing else. It is created if it is missing; its parent must exist.
    pub dir: PathBuf,
    /// The length of a file in bytes: a multiple of 4 KiB from 256 KiB to 4 GiB, 64 MiB by default. An empty log takes
    /// four files. A log that exists keeps the length with which it was created.
    pub segment_bytes: u64,
    /// Bytes of the newest entries that are read from memory, 32 MiB by default. Entries that are not durable yet stay in
    /// memory in any case.
    pub cache_bytes: usize,
    /// Writers wait while this many bytes are not durable yet, 32 MiB by default. The write that reaches the limit may
    /// exceed it by any amount.
    pub pending_bytes_max: usize,
}

impl Options {
    /// The defaults, for a directory.
    pub fn new(dir: impl Into<PathBuf>) -> Options {
        Options {
            dir: dir.into(),
            segment_bytes: 64 << 20,
            cache_bytes: 32 << 20,
            pending_bytes_max: 32 << 20,
        }
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        if !is_segment_length(self.segment_bytes) {
            return Err(Error::Options { what: "segment_bytes: a multiple of 4 KiB, from 256 KiB to 4 GiB" });
        }
        if self.pending_bytes_max == 0 {
            return Err(Error::Options { what: "pending_bytes_max: not 0" });
        }
        Ok(())
    }
}

pub(crate) fn is_segment_length(bytes: u64) -> bool {
    bytes.is_multiple_of(PAGE_BYTES as u64) && (SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX).contains(&bytes)
}
