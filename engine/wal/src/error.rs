//! Errors, told apart by what the caller does next.

use crate::format::{FormatError, Span};
use std::path::PathBuf;
use tidelog_io::IoError;
use tidelog_types::{Index, Lsn, PartitionId, Position, RecordError};

/// The WAL refused an append and wrote nothing. Retry when the cause in `why` has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the WAL takes no more now: {why:?}, room for {room} bytes")]
pub struct Busy {
    /// The cause of the refusal.
    pub why: WalBusyReason,
    /// Payload bytes that the growing batch still takes.
    pub room: usize,
}

/// The reason why the WAL refuses an append.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WalBusyReason {
    /// The growing batch is full. Retry after the next flush. The caller must split records that do not even fit an
    /// empty batch (more than [`crate::Wal::message_bytes_max`], or of thousands of generations).
    Batch,
    /// The next segment is not prepared yet. Retry after a few completions.
    Segment,
    /// A pass is far behind the appends. Retry after a few completions.
    Sorting,
    /// The disk is full. Retry after `SpaceBack`. Control records are still accepted.
    Space,
    /// A write or a sync failed. Do not retry; reopen the WAL.
    Failed,
    /// The payload exceeds [`tidelog_types::limits::PAYLOAD_BYTES_MAX`], so no reader would accept the record. Do not
    /// retry; split the payload.
    TooLarge,
}

/// The operation that failed the WAL, and its file.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{}: {what} failed at byte {offset}: {error}", file.display())]
pub struct WalError {
    /// The file.
    pub file: PathBuf,
    /// The byte offset in the file.
    pub offset: u64,
    /// The name of the operation.
    pub what: &'static str,
    /// The back-end's error.
    pub error: IoError,
}

impl WalError {
    pub(crate) const CHECK: &str = "the check that the file was not deleted";

    /// Whether somebody has deleted the segment that was being written.
    pub fn is_deletion(&self) -> bool {
        self.what == WalError::CHECK
    }
}

/// The reason why a read failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ReadError {
    /// The first index asked for is not in the log (not yet, or not any more).
    #[error("index {first} is not in the log, which ends at {}", last.index)]
    NotHere {
        /// The first index asked for.
        first: Index,
        /// The partition's last entry.
        last: Position,
    },
    /// The entries were repeatedly truncated while they were read.
    #[error("the entries were truncated while they were read")]
    Truncated,
    /// Too many reads are in flight, or the entry's batch is not submitted yet. Retry later.
    #[error("not to be read at this moment")]
    Busy,
    /// The bytes on disk differ from those that were written.
    #[error("{}: damaged at byte {offset}: partition {partition} index {index}: {why}", file.display())]
    Damaged {
        /// The file.
        file: PathBuf,
        /// The byte offset in the file.
        offset: u64,
        /// The partition.
        partition: PartitionId,
        /// The first requested entry that is unreadable.
        index: Index,
        /// The last entry that is unreadable for the same reason. A damaged header also hides the records after it.
        through: Index,
        /// A description of the damage.
        why: String,
    },
    /// The back-end failed.
    #[error("read failed: {0}")]
    Io(#[from] IoError),
    /// The WAL has failed or is closed.
    #[error("the WAL is closed")]
    Closed,
}

/// Recovery's verdict on a bad batch.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Verdict {
    /// The write never completed, so nothing in it was acknowledged. The batch is truncated.
    Torn,
    /// The batch is not proven durable, but its contents are known. This disk alone cannot tell whether it is torn or
    /// damaged. It is quarantined, and then truncated with a single voter, or treated as damaged otherwise.
    Suspect,
    /// The batch is proven durable and damaged, but a later truncation or the end of its epoch made it obsolete.
    Superseded,
    /// The batch is proven durable and damaged, and its contents are known.
    Damaged,
    /// The batch is proven durable and damaged (or unreadable), and its contents are unknown.
    Unknown,
}

impl core::fmt::Display for Verdict {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(match self {
            Verdict::Torn => "torn",
            Verdict::Suspect => "suspect",
            Verdict::Superseded => "superseded",
            Verdict::Damaged => "damaged",
            Verdict::Unknown => "unknown",
        })
    }
}

/// The defect of a bad batch.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BatchDefect {
    /// Its header is not valid.
    #[error("batch header: {0}")]
    Header(FormatError),
    /// The header is valid, but belongs to another position, incarnation, segment or epoch.
    #[error("a batch of another place or life lies there ({field} is {found}, expected {expected})")]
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
    #[error("the records are not those of the header")]
    Records,
    /// The device could not read the bytes.
    #[error("read error")]
    Unreadable,
    /// The batch runs past the end of its segment.
    #[error("it runs past the end of its segment")]
    Length,
    /// A record of a sorted file or of a summary is not whole.
    #[error("{0}")]
    Plain(String),
    /// The checkpoint lists the file, and it does not exist.
    #[error("the file is missing")]
    Missing,
    /// The checkpoint lists the file, and a file of another WAL has taken its place.
    #[error("{}", crate::segment::owner::FOREIGN_FILE)]
    Foreign,
    /// The file is shorter than its segment.
    #[error("the file is cut short: its segment has {expected} bytes")]
    Short {
        /// Length of the segment.
        expected: u64,
    },
}

impl BatchDefect {
    /// Whether a file that the checkpoint lists is not there at all.
    pub(crate) const fn is_file_lost(&self) -> bool {
        matches!(self, BatchDefect::Missing | BatchDefect::Foreign)
    }
}

/// A bad batch, with its location, its contents and its verdict.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finding {
    /// Recovery's verdict.
    pub verdict: Verdict,
    /// The file.
    pub file: PathBuf,
    /// The batch's offset in it.
    pub offset: u64,
    /// The batch's position.
    pub lsn: Lsn,
    /// Its epoch.
    pub epoch: u64,
    /// Bytes up to the next good batch, or the length that the batch states.
    pub bytes: u64,
    /// The defect.
    pub why: BatchDefect,
    /// The batch's contents, if they are known.
    pub spans: Vec<Span>,
    /// The quarantine file that holds a copy of its bytes.
    pub quarantined: Option<PathBuf>,
}

impl core::fmt::Display for Finding {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        let what = match self.why {
            _ if self.why.is_file_lost() => "file",
            BatchDefect::Plain(_) => "record",
            _ => "batch",
        };
        write!(f, "{}: {} {what} at byte {}: {}", self.file.display(), self.verdict, self.offset, self.why)?;
        for (at, span) in self.spans.iter().enumerate() {
            if at == 8 {
                return write!(f, "; and {} more", self.spans.len() - at);
            }
            match span.kind {
                kind if kind.is_entry() => {
                    write!(f, "; partition {} index {}..={}", span.partition, span.a, span.last())?;
                }
                kind => write!(f, "; partition {} {kind:?}", span.partition)?,
            }
        }
        if self.spans.is_empty()
            && what == "batch"
            && matches!(self.verdict, Verdict::Damaged | Verdict::Unknown)
        {
            write!(f, "; what it held is not known: any partition of this shard")?;
        }
        Ok(())
    }
}

/// The reason why a WAL cannot be opened.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum OpenError {
    /// A setting is out of its range.
    #[error("wrong setting: {what}")]
    Options {
        /// The setting and its range.
        what: &'static str,
    },
    /// The back-end failed. Nothing is known about the WAL, and opening may be retried.
    #[error("{0}")]
    Io(#[from] IoError),
    /// There is no space for a segment, and no spare.
    #[error("no space for a segment of {segment_bytes} bytes in {}: {error}. Make room on that disk; the WAL is left as it is", dir.display())]
    NoSpace {
        /// The directory.
        dir: PathBuf,
        /// The bytes that a segment needs.
        segment_bytes: u64,
        /// The back-end's error.
        error: IoError,
    },
    /// A file of another node, shard or data directory.
    #[error("{}: belongs to another {field}: it says {found}, expected {expected}", file.display())]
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
    #[error("the WAL is gone from {}: a node without its WAL must not vote. Restore the directory", dir.display())]
    Gone {
        /// The directory.
        dir: PathBuf,
    },
    /// The caller does not [accept](crate::Replay::accepts) what was replayed.
    #[error("the WAL in {} lacks data that its owner needs", dir.display())]
    Refused {
        /// The directory.
        dir: PathBuf,
    },
    /// The WAL was rolled back to an older state.
    #[error("the WAL in {} is an older state of itself: it ends with epoch {found}, and the directory's identity knows of epoch {known}. Its newest segments were removed, or an older copy was put in its place. It lacks what the node has confirmed since, so it must not vote. Bring the newest state back", dir.display())]
    Older {
        /// The directory.
        dir: PathBuf,
        /// The newest epoch in it.
        found: u64,
        /// The newest epoch that the WAL is known to have had.
        known: u64,
    },
    /// Neither copy of a segment's header is valid.
    #[error("{}: segment header: {error}; what the file held is not known: any partition of this shard", file.display())]
    SegmentHeader {
        /// The file.
        file: PathBuf,
        /// The first copy's fault.
        error: FormatError,
    },
    /// A segment that other segments refer to is missing or too short.
    #[error("a segment that held LSN {lsn} is missing or cut short in {}", dir.display())]
    Missing {
        /// The directory.
        dir: PathBuf,
        /// A position that it held.
        lsn: Lsn,
    },
    /// The older part of the WAL was reclaimed, and no checkpoint that replaces it is intact.
    #[error("the checkpoint that ends at LSN {lsn} in {} is damaged ({why}), and so is the one before it; what they held is not known: any partition of this shard", dir.display())]
    Checkpoint {
        /// The directory.
        dir: PathBuf,
        /// The position of the newest checkpoint's last batch.
        lsn: Lsn,
        /// A description of the damage.
        why: String,
    },
    /// A newer program wrote the file, which is left untouched.
    #[error("{}: byte {offset}: {what}: written by a newer version of this program", file.display())]
    Newer {
        /// The file.
        file: PathBuf,
        /// The byte offset in the file.
        offset: u64,
        /// The part that this version does not understand.
        what: String,
    },
    /// Data that may have been acknowledged is damaged, or possibly damaged. The node stays down.
    #[error("{0}")]
    Damaged(Box<Finding>),
    /// A valid batch does not follow the previous one, so batches between them are lost.
    #[error("{}: batches are lost before byte {offset}; what they held is not known: any partition of this shard", file.display())]
    Lost {
        /// The file.
        file: PathBuf,
        /// The offset of the batch after the gap.
        offset: u64,
    },
    /// A valid record contradicts the records before it. Either a record is lost, or there is a bug.
    #[error("{}: byte {offset}: partition {partition} index {index}: {what}", file.display())]
    Inconsistent {
        /// The file.
        file: PathBuf,
        /// The record's offset in it.
        offset: u64,
        /// The partition.
        partition: PartitionId,
        /// The record's index.
        index: Index,
        /// A description of the contradiction.
        what: &'static str,
    },
}
