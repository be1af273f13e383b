//! The record of what the faults of one disk have touched, so that a checker can excuse their consequences and no others.

use std::ops::Range;
use tidelog_io::{IoError, IoErrorKind};

/// The range that stands for all bytes of a file.
pub(crate) const ENTIRE_FILE: Range<u64> = 0..u64::MAX;

/// Bytes of a file that were corrupted or removed, or that a read has failed to return.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FaultyRange {
    /// The path that the file had at that time.
    pub path: String,
    /// The offsets of the bytes. The range may extend past the end of the file.
    pub bytes: Range<u64>,
}

/// An error that a faulty or full disk has returned to a process.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DiskFailure {
    /// The error as the process has received it.
    pub error: IoError,
    /// Whether the fault struck only this operation. Otherwise the same operation fails again until the disk changes.
    pub is_transient: bool,
}

#[derive(Debug, Default)]
pub(crate) struct FaultRecord {
    /// The ranges that have not been taken yet.
    pub(crate) ranges: Vec<FaultyRange>,
    /// The distinct failures of the node's latest process.
    pub(crate) failures: Vec<DiskFailure>,
}

impl FaultRecord {
    /// Records a failed operation, unless a healthy disk would have returned the same error. `unread_bytes` are the
    /// bytes that the operation was meant to read or to give access to.
    pub(crate) fn add_failure(&mut self, failure: DiskFailure, unread_bytes: Option<Range<u64>>) {
        use IoErrorKind::{Denied, Device, NoSpace, ShortWrite};
        if !matches!(failure.error.kind, Device | ShortWrite | NoSpace | Denied) {
            return;
        }
        self.ranges
            .extend(unread_bytes.map(|bytes| FaultyRange { path: failure.error.subject.clone(), bytes }));
        if !self.failures.contains(&failure) {
            self.failures.push(failure);
        }
    }
}
