//! The WAL's operations in flight.

use super::read::job::{ReadJob, ReadPurpose};
use super::slow::SlowCause;
use tidelog_io::{FileId, IoTag};
use tidelog_types::Lsn;

/// The kind of an operation, which decides how its completion is handled.
#[derive(Debug)]
pub(super) enum PendingOp {
    /// The write of the batch with this number.
    Batch(u64),
    /// A step of preparing segments.
    Making,
    /// A job is large, and each batch moves a value of this type.
    Read(Box<ReadJob>),
    OpenForRead(Box<ReadJob>),
    /// One of several extents of the read with this number.
    ReadExtent(u64, Lsn),
    /// A step of writing a segment's summary.
    WriteSummary,
    /// A step of writing sorted files.
    WriteSorted,
    /// The read-back of a part of a checkpoint.
    Verify,
    /// The opening of a segment whose header has a damaged copy.
    OpenHeader,
    /// The write that repairs the damaged copy.
    WriteHeader,
    /// The check that this file, the active segment, still has a name.
    Check(FileId),
    /// Another attempt to open or delete a bad file.
    Retry,
    Closing,
}

impl PendingOp {
    /// The cause of a batch that is slow beside this operation. `filling` says whether a spare gets zeros.
    pub(super) const fn cause(&self, filling: bool) -> Option<SlowCause> {
        Some(match self {
            PendingOp::Batch(_) | PendingOp::Check(_) | PendingOp::Retry | PendingOp::Closing => return None,
            PendingOp::Making if filling => SlowCause::ZeroFill,
            PendingOp::Making => SlowCause::Roll,
            PendingOp::Verify | PendingOp::WriteSummary => SlowCause::Checkpoint,
            PendingOp::WriteSorted => SlowCause::Sorting,
            PendingOp::ReadExtent(..) => SlowCause::Read,
            PendingOp::OpenHeader | PendingOp::WriteHeader => SlowCause::Scrub,
            PendingOp::Read(job) | PendingOp::OpenForRead(job) => match job.purpose {
                ReadPurpose::Caller => SlowCause::Read,
                ReadPurpose::Sort => SlowCause::Sorting,
                ReadPurpose::Scrub => SlowCause::Scrub,
            },
        })
    }

    /// Whether it changes nothing on the disk.
    const fn is_read(&self) -> bool {
        matches!(
            self,
            PendingOp::Read(_)
                | PendingOp::OpenForRead(_)
                | PendingOp::ReadExtent(..)
                | PendingOp::Verify
                | PendingOp::Check(_)
        )
    }
}

/// The operations in flight, by token.
#[derive(Debug)]
pub(super) struct Operations {
    /// In no order. There are few, because reads are bounded.
    pending: Vec<(u64, PendingOp)>,
    next: u64,
}

impl Operations {
    /// Tokens include the epoch, so that those of an earlier epoch on the same ring are never mistaken for these.
    pub(super) fn new(epoch: u64) -> Operations {
        Operations { pending: Vec::new(), next: (epoch & 0xffff) << 40 }
    }

    /// Registers an operation that is about to be submitted, and returns its token.
    #[inline]
    pub(super) fn begin(&mut self, pending: PendingOp) -> IoTag {
        let value = self.next;
        self.next += 1;
        self.pending.push((value, pending));
        IoTag::wal(value)
    }

    /// Removes and returns the operation of a completed token, or `None` if it is not one of this WAL's.
    pub(super) fn end(&mut self, tag: u64) -> Option<PendingOp> {
        let at = self.pending.iter().rposition(|(token, _)| *token == tag)?;
        Some(self.pending.swap_remove(at).1)
    }

    pub(super) const fn next_token(&self) -> u64 {
        self.next
    }

    pub(super) fn has(&self, tag: u64) -> bool {
        self.pending.iter().any(|(token, _)| *token == tag)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Whether all operations in flight are reads.
    pub(super) fn are_reads(&self) -> bool {
        self.pending.iter().all(|(_, pending)| pending.is_read())
    }

    /// The number of operations in flight that may change the disk.
    pub(super) fn changes(&self) -> usize {
        self.pending.iter().filter(|(_, pending)| !pending.is_read()).count()
    }

    /// Forgets the reads; returns how many operations there were, if any of them was a read.
    pub(super) fn abandon_reads(&mut self) -> Option<usize> {
        let before = self.pending.len();
        self.pending.retain(|(_, pending)| !pending.is_read());
        (self.pending.len() < before).then_some(before)
    }

    pub(super) fn clear(&mut self) {
        self.pending.clear();
    }
}
