//! Tracks the WAL's I/O operations in flight.

use super::read::job::{ReadJob, ReadPurpose};
use super::slow::SlowCause;
use tidelog_io::{FileId, IoTag};
use tidelog_types::Lsn;

/// The kind of an operation, which decides how its completion is handled.
#[derive(Debug)]
pub(super) enum PendingOp {
    /// The write of the batch with this sequence number.
    Batch(u64),
    /// A step of the segment allocator.
    Allocator,
    /// A read of entries. The job is boxed because it is large, and a value of this type is moved for every batch.
    Read(Box<ReadJob>),
    /// Opening the file that a read needs.
    OpenForRead(Box<ReadJob>),
    /// One of several extents of a read, given as the read's ID and the extent's start.
    ReadExtent(u64, Lsn),
    /// A step of writing a segment's summary.
    WriteSummary,
    /// A step of writing sorted segments.
    WriteSorted,
    /// Reading back part of a checkpoint to verify it.
    VerifyCheckpoint,
    /// Opening a segment in which one copy of the header is corrupt.
    OpenHeader,
    /// The write that repairs the corrupt copy.
    WriteHeader,
    /// The check that this file, the active segment, has not been deleted.
    CheckSegment(FileId),
    /// Another attempt to open or delete an inaccessible file.
    RetryBadFile,
    /// A step of recording the end of the WAL at a clean close.
    WriteEndMark,
    CloseFile,
}

impl PendingOp {
    /// The cause to blame if a batch is slow while this operation runs. `is_filling` says whether the allocator is
    /// writing zeros to a new segment file.
    pub(super) const fn slow_cause(&self, is_filling: bool) -> Option<SlowCause> {
        Some(match self {
            PendingOp::Batch(_)
            | PendingOp::CheckSegment(_)
            | PendingOp::RetryBadFile
            | PendingOp::WriteEndMark
            | PendingOp::CloseFile => return None,
            PendingOp::Allocator if is_filling => SlowCause::ZeroFill,
            PendingOp::Allocator => SlowCause::Roll,
            PendingOp::VerifyCheckpoint | PendingOp::WriteSummary => SlowCause::Checkpoint,
            PendingOp::WriteSorted => SlowCause::Rewrite,
            PendingOp::ReadExtent(..) => SlowCause::Read,
            PendingOp::OpenHeader | PendingOp::WriteHeader => SlowCause::Scrub,
            PendingOp::Read(job) | PendingOp::OpenForRead(job) => match job.purpose {
                ReadPurpose::Caller => SlowCause::Read,
                ReadPurpose::Rewrite => SlowCause::Rewrite,
                ReadPurpose::Scrub => SlowCause::Scrub,
            },
        })
    }

    /// Whether the operation leaves the disk unchanged.
    const fn is_read(&self) -> bool {
        matches!(
            self,
            PendingOp::Read(_)
                | PendingOp::OpenForRead(_)
                | PendingOp::ReadExtent(..)
                | PendingOp::VerifyCheckpoint
                | PendingOp::CheckSegment(_)
        )
    }
}

/// The operations in flight, by token: the number in an operation's I/O tag, which its completion carries too.
#[derive(Debug)]
pub(super) struct Operations {
    /// Unordered. A linear search is fine, because the number of reads is bounded.
    pending: Vec<(u64, PendingOp)>,
    next_token: u64,
}

impl Operations {
    /// A token has the low 16 bits of the WAL epoch above a 40-bit counter. The epoch increases each time the WAL is
    /// opened, so late completions from before a reopening on the same io_uring are not mistaken for this epoch's.
    pub(super) fn new(epoch: u64) -> Operations {
        Operations { pending: Vec::new(), next_token: (epoch & 0xffff) << 40 }
    }

    /// Registers an operation that is about to be submitted, and returns the I/O tag with its token.
    #[inline]
    pub(super) fn register(&mut self, pending: PendingOp) -> IoTag {
        let token = self.next_token;
        self.next_token += 1;
        self.pending.push((token, pending));
        IoTag::wal(token)
    }

    /// Removes and returns the operation with this token, or `None` if it does not belong to this WAL.
    pub(super) fn take(&mut self, completed_token: u64) -> Option<PendingOp> {
        let index = self.pending.iter().rposition(|(token, _)| *token == completed_token)?;
        Some(self.pending.swap_remove(index).1)
    }

    pub(super) const fn next_token(&self) -> u64 {
        self.next_token
    }

    pub(super) fn contains(&self, completed_token: u64) -> bool {
        self.pending.iter().any(|(token, _)| *token == completed_token)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Whether all operations in flight are reads.
    pub(super) fn has_only_reads(&self) -> bool {
        self.pending.iter().all(|(_, pending)| pending.is_read())
    }

    /// The number of operations in flight that may change the disk.
    pub(super) fn write_count(&self) -> usize {
        self.pending.iter().filter(|(_, pending)| !pending.is_read()).count()
    }

    /// Stops tracking the reads. If there were any, returns the number of operations that were in flight before.
    pub(super) fn abandon_reads(&mut self) -> Option<usize> {
        let count_before = self.pending.len();
        self.pending.retain(|(_, pending)| !pending.is_read());
        (self.pending.len() < count_before).then_some(count_before)
    }

    pub(super) fn clear(&mut self) {
        self.pending.clear();
    }
}
