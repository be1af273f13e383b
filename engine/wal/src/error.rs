//! The WAL's errors, distinguished by what the caller should do next.

use crate::format::{FormatError, Span};
use std::path::PathBuf;
use tidelog_io::IoError;
use tidelog_types::{Index, Lsn, PartitionId, Position, RecordError};

/// The maximum number of spans that the text of a [`Finding`] lists.
const DISPLAYED_SPANS_MAX: usize = 8;

/// The description of a file that belongs to another WAL.
pub(crate) const FOREIGN_FILE: &str = "the file was not written by this data directory";

/// The WAL rejected an append and wrote nothing. `reason` says when, and whether, to retry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the WAL is busy ({reason:?}): it can accept only {room} more bytes now")]
pub struct Busy {
    /// The cause of the rejection.
    pub reason: WalBusyReason,
    /// The number of payload bytes that still fit into the current batch.
    pub room: usize,
}

/// The reason why the WAL rejects an append.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WalBusyReason {
    /// The current batch is full. Retry after the next flush. The caller must split a group of records that does not
    /// even fit into an empty batch, because it exceeds [`crate::Wal::message_bytes_max`] or spans thousands of
    /// generations.
    BatchFull,
    /// The next segment is not prepared yet. Retry after a few I/O completions.
    SegmentNotReady,
    /// Backpressure: the segment rewrite lags far behind the appends. Retry after a few I/O completions.
    RewriteLagging,
    /// The disk is full. Retry after `WalEvent::SpaceAvailable`. Control records, such as hard state and truncations,
    /// are still accepted.
    DiskFull,
    /// A write or an fsync failed. Do not retry; reopen the WAL.
    Failed,
    /// The payload exceeds [`tidelog_types::limits::PAYLOAD_BYTES_MAX`], so no reader would accept the record. Do not
    /// retry; split the payload.
    TooLarge,
}

/// The I/O operation that caused the WAL to fail, and its file.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{}: {operation} failed at byte {offset}: {error}", file.display())]
pub struct WalError {
    /// The file.
    pub file: PathBuf,
    /// The byte offset in the file.
    pub offset: u64,
    /// The name of the operation.
    pub operation: &'static str,
    /// The error from the I/O backend.
    pub error: IoError,
}

impl WalError {
    pub(crate) const DELETION_CHECK: &str = "checking that the file was not deleted";

    /// Whether the segment that was being written has been deleted externally.
    pub fn is_deletion(&self) -> bool {
        self.operation == WalError::DELETION_CHECK
    }
}

/// The reason why a read failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ReadError {
    /// The first requested index is not in the log, either not yet or no longer.
    #[error("index {first} is not in the log, which ends at {}", last.index)]
    NotInLog {
        /// The first requested index.
        first: Index,
        /// The partition's last entry.
        last: Position,
    },
    /// The entries were repeatedly truncated while they were read.
    #[error("the entries were truncated while they were being read")]
    Truncated,
    /// Too many reads are in flight, or the entry's batch is not submitted yet. Retry later.
    #[error("the entries cannot be read yet: retry later")]
    Busy,
    /// The bytes on disk differ from those that were written.
    #[error("{}: corrupt at byte {offset}: partition {partition} index {index}: {reason}", file.display())]
    Corrupt {
        /// The file.
        file: PathBuf,
        /// The byte offset in the file.
        offset: u64,
        /// The partition.
        partition: PartitionId,
        /// The first requested entry that is unreadable.
        index: Index,
        /// The last entry that is unreadable for the same reason. A corrupt header also hides the records after it.
        through: Index,
        /// A description of the corruption.
        reason: String,
    },
    /// The I/O backend failed.
    #[error("read failed: {0}")]
    Io(#[from] IoError),
    /// The WAL has failed or is closed.
    #[error("the WAL is closed")]
    Closed,
}

/// How recovery classifies an invalid batch.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Classification {
    /// The write never completed, so nothing in it was acknowledged. The batch is truncated.
    Torn,
    /// The batch is not known durable, but its contents are known. This disk alone cannot show whether it is torn or
    /// corrupt. It is copied to a quarantine file, and then truncated if the partition has a single voter, or treated
    /// as corrupt otherwise.
    Suspect,
    /// The batch is known durable and corrupt, but a later truncation or the end of its WAL epoch made it obsolete.
    Superseded,
    /// The batch is known durable and corrupt, and its contents are known.
    Corrupt,
    /// The batch is known durable and corrupt (or unreadable), and its contents are unknown.
    Unknown,
}

impl core::fmt::Display for Classification {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(match self {
            Classification::Torn => "torn",
            Classification::Suspect => "suspect",
            Classification::Superseded => "superseded",
            Classification::Corrupt => "corrupt",
            Classification::Unknown => "unknown",
        })
    }
}

/// What is wrong with an invalid batch.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BatchDefect {
    /// The batch header is not valid.
    #[error("batch header: {0}")]
    Header(FormatError),
    /// The header is valid, but belongs to another position, incarnation, segment or WAL epoch.
    #[error("found a stale or misplaced batch ({field} is {found}, expected {expected})")]
    Misplaced {
        /// The field that does not match.
        field: &'static str,
        /// The value found.
        found: u64,
        /// The expected value.
        expected: u64,
    },
    /// A record is not valid.
    #[error("record at byte {offset} of the batch: {error}")]
    Record {
        /// The record's offset in the batch.
        offset: u32,
        /// The record's defect.
        error: RecordError,
    },
    /// The records are valid, but do not match the batch header's checksum.
    #[error("the records do not match the checksum in the batch header")]
    Records,
    /// The device could not read the bytes.
    #[error("read error")]
    Unreadable,
    /// The batch runs past the end of its segment.
    #[error("it runs past the end of its segment")]
    Length,
    /// A record in a sorted segment or in a summary is not intact. These files hold records without batches.
    #[error("{0}")]
    UnbatchedRecord(String),
    /// The checkpoint lists the file, but it does not exist.
    #[error("the file is missing")]
    Missing,
    /// The checkpoint lists the file, but a file of another WAL has replaced it.
    #[error("{FOREIGN_FILE}")]
    Foreign,
    /// The file is shorter than the segment's recorded length.
    #[error("the file is truncated: the segment should have {expected} bytes")]
    Short {
        /// The recorded length of the segment.
        expected: u64,
    },
}

impl BatchDefect {
    /// Whether a file that the checkpoint lists is missing or was replaced.
    pub(crate) const fn is_file_lost(&self) -> bool {
        matches!(self, BatchDefect::Missing | BatchDefect::Foreign)
    }
}

/// An invalid batch, with its location, its contents and its classification.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finding {
    /// How recovery classified the batch.
    pub classification: Classification,
    /// The file.
    pub file: PathBuf,
    /// The batch's offset in the file.
    pub offset: u64,
    /// The batch's LSN.
    pub lsn: Lsn,
    /// The WAL epoch that wrote the batch.
    pub epoch: u64,
    /// The number of bytes up to the next valid batch, or the length that the batch declares.
    pub bytes: u64,
    /// The defect.
    pub reason: BatchDefect,
    /// The batch's contents, if they are known.
    pub spans: Vec<Span>,
    /// The quarantine file that holds a copy of the batch's bytes.
    pub quarantined: Option<PathBuf>,
    /// If the batch's contents are unknown, a read error at or after it that may have hidden them.
    pub read_error: Option<IoError>,
}

impl core::fmt::Display for Finding {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        let subject = match self.reason {
            _ if self.reason.is_file_lost() => "file",
            BatchDefect::UnbatchedRecord(_) => "record",
            _ => "batch",
        };
        write!(
            f,
            "{}: {} {subject} at byte {}: {}",
            self.file.display(),
            self.classification,
            self.offset,
            self.reason
        )?;
        for (i, span) in self.spans.iter().enumerate() {
            if i == DISPLAYED_SPANS_MAX {
                return write!(f, "; and {} more", self.spans.len() - i);
            }
            match span.kind {
                kind if kind.is_entry() => {
                    write!(f, "; partition {} index {}..={}", span.partition, span.index, span.last())?;
                }
                kind => write!(f, "; partition {} {kind:?}", span.partition)?,
            }
        }
        if self.spans.is_empty()
            && subject == "batch"
            && matches!(self.classification, Classification::Corrupt | Classification::Unknown)
        {
            write!(f, "; its contents are unknown, so any partition of this shard may be affected")?;
        }
        if let Some(error) = &self.read_error {
            write!(f, "; another attempt may succeed if this error is temporary: {error}")?;
        }
        Ok(())
    }
}

/// The reason why a WAL cannot be opened.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum OpenError {
    /// A setting is out of its range.
    #[error("invalid setting: {description}")]
    Options {
        /// The setting and its range.
        description: &'static str,
    },
    /// The I/O backend failed. Nothing is known about the state of the WAL, and the caller may try to open it again.
    #[error("{0}")]
    Io(#[from] IoError),
    /// There is no disk space for a new segment, and no spare.
    #[error(
        "no space for a segment of {segment_bytes} bytes in {}: {error}. Free space on that disk; the WAL was not \
         modified",
        dir.display()
    )]
    NoSpace {
        /// The directory.
        dir: PathBuf,
        /// The bytes that a segment needs.
        segment_bytes: u64,
        /// The error from the I/O backend.
        error: IoError,
    },
    /// A file belongs to another node, shard or data directory.
    #[error("{}: belongs to another {field}: found {found}, expected {expected}", file.display())]
    Foreign {
        /// The file.
        file: PathBuf,
        /// The field that differs.
        field: &'static str,
        /// The value found.
        found: u64,
        /// The expected value.
        expected: u64,
    },
    /// The WAL existed before, but is missing now.
    #[error(
        "the WAL is missing from {}, and a node without its WAL must not vote. Restore the directory",
        dir.display()
    )]
    WalMissing {
        /// The directory.
        dir: PathBuf,
    },
    /// The caller does not [accept](crate::Replay::allows_recovery) what was replayed.
    #[error("the WAL in {} is missing data that is required to open it", dir.display())]
    Rejected {
        /// The directory.
        dir: PathBuf,
    },
    /// The WAL was rolled back to an older state.
    #[error(
        "the WAL in {} was rolled back: it ends at WAL epoch {found}, but had reached {known}. Its newest segments \
         were deleted or replaced by an older copy, so it has lost acknowledged writes and the node must not vote. \
         Restore the newest files",
        dir.display()
    )]
    RolledBack {
        /// The directory.
        dir: PathBuf,
        /// The newest WAL epoch in the directory.
        found: u64,
        /// The newest WAL epoch that is known to have existed.
        known: u64,
    },
    /// The WAL ends before the position that it had reached at a clean close. [`crate::Wal::accept_lost_end`] lets it
    /// open again.
    #[error(
        "the WAL in {} has lost its end: it ends at LSN {found}, but had reached {known} when it was closed, so \
         acknowledged writes are missing",
        dir.display()
    )]
    EndLost {
        /// The directory.
        dir: PathBuf,
        /// The LSN at which the batches end.
        found: Lsn,
        /// The LSN up to which the WAL is known to have been durable.
        known: Lsn,
    },
    /// Neither copy of a segment's header is valid.
    #[error(
        "{}: segment header: {error}; the file's contents are unknown, so any partition of this shard may be affected",
        file.display()
    )]
    SegmentHeader {
        /// The file.
        file: PathBuf,
        /// The error of the first copy.
        error: FormatError,
    },
    /// A segment that other segments refer to is missing or too short.
    #[error("the segment that contains LSN {lsn} is missing or truncated in {}", dir.display())]
    SegmentMissing {
        /// The directory.
        dir: PathBuf,
        /// An LSN that the segment held.
        lsn: Lsn,
    },
    /// The older part of the WAL was reclaimed, and no checkpoint that replaces it is intact.
    #[error(
        "the checkpoint that ends at LSN {lsn} in {} is corrupt ({reason}), and so is the previous one; any partition \
         of this shard may be affected",
        dir.display()
    )]
    Checkpoint {
        /// The directory.
        dir: PathBuf,
        /// The LSN of the newest checkpoint's last batch.
        lsn: Lsn,
        /// A description of the corruption.
        reason: String,
    },
    /// A newer version of Tidelog wrote the file, which is left untouched.
    #[error("{}: byte {offset}: {description}: written by a newer version of Tidelog", file.display())]
    NewerVersion {
        /// The file.
        file: PathBuf,
        /// The byte offset in the file.
        offset: u64,
        /// The part that this version does not understand.
        description: String,
    },
    /// Data that may have been acknowledged is corrupt, or possibly corrupt. The node stays down.
    #[error("{0}")]
    Corrupt(Box<Finding>),
    /// A valid batch does not follow the previous one, so the batches between them are lost.
    #[error(
        "{}: batches are lost before byte {offset}; their contents are unknown, so any partition of this shard may be \
         affected",
        file.display()
    )]
    BatchesLost {
        /// The file.
        file: PathBuf,
        /// The offset of the batch after the gap.
        offset: u64,
    },
    /// A valid record contradicts the records before it. Either a record is lost, or there is a bug.
    #[error("{}: byte {offset}: partition {partition} index {index}: {description}", file.display())]
    Inconsistent {
        /// The file.
        file: PathBuf,
        /// The record's offset in the file.
        offset: u64,
        /// The partition.
        partition: PartitionId,
        /// The record's index.
        index: Index,
        /// A description of the contradiction.
        description: &'static str,
    },
}
