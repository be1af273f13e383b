//! The report that recovery returns to the caller of [`crate::Wal::open`].

use crate::error::{Classification, Finding};
use crate::wal::BadFile;
use core::time::Duration;
use tidelog_types::{Branch, Lsn};

/// What recovery found and did when the WAL was opened.
#[derive(Clone, Debug, Default)]
pub struct RecoveryReport {
    /// Whether the WAL is new, because no earlier recovery had completed. If the directory should have had a WAL, that
    /// WAL was lost.
    pub fresh: bool,
    /// The WAL epoch that this recovery started.
    pub epoch: u64,
    /// The previous completed epoch, and the sequence number of its last batch that this recovery accepted. Both are 0
    /// if there is none.
    pub last_recovered_batch: (u64, u64),
    /// The number of segments that make up the log.
    pub segments: usize,
    /// The number of valid batches read.
    pub batches: u64,
    /// The number of records read, including padding records.
    pub records: u64,
    /// Bytes read.
    pub bytes: u64,
    /// The total duration of recovery.
    pub duration: Duration,
    /// The part of `duration` spent reading and validating `bytes`. The rest went to finding the checkpoint, preparing
    /// segments, and starting the new epoch.
    pub read_duration: Duration,
    /// The invalid batches and their classifications.
    pub findings: Vec<Finding>,
    /// The number of records that were rewritten from the previous epoch's tail, because they were not known to be
    /// durable.
    pub rewritten: u64,
    /// The number of hard states and marks (such as low-water marks) that were known only from the footer spans of
    /// invalid batches, and were rewritten.
    pub salvaged_state_records: u64,
    /// The number of leftover files of earlier epochs that were removed.
    pub removed: usize,
    /// Files that could not be opened or deleted, and that recovery did not need.
    pub bad_files: Vec<BadFile>,
    /// Whether the disk was too full to create all spare segments.
    pub no_space: bool,
    /// The LSN of the checkpoint from which recovery started. Nothing before it was replayed.
    pub checkpoint: Option<Lsn>,
    /// The corrupt checkpoints: the LSN at which each ends, and what is wrong with it.
    pub bad_checkpoints: Vec<(Lsn, String)>,
}

impl RecoveryReport {
    /// Counts the coverage marks of a completed recovery. A dry run takes the same branches, but must not count.
    pub(super) fn mark_coverage(&self) {
        let has_found = |class| self.findings.iter().any(|finding| finding.classification == class);
        Branch::TornBatchTruncated.mark_if(has_found(Classification::Torn));
        Branch::SuspectBatchFound.mark_if(has_found(Classification::Suspect));
        Branch::CorruptBatchFound.mark_if(has_found(Classification::Corrupt));
        Branch::CheckpointSkipped.mark_if(!self.bad_checkpoints.is_empty());
        Branch::StateSalvaged.mark_if(self.salvaged_state_records > 0);
        Branch::SparesMissing.mark_if(self.no_space);
    }
}
