//! The result that the reading half of recovery passes to the writing half.

use crate::batch::frozen::BatchPointer;
use crate::recovery::epoch_tail::UnconfirmedBatch;
use crate::state::log_state::ReplayedState;
use std::collections::BTreeSet;
use std::path::PathBuf;
use tidelog_types::{Lsn, PartitionId, RecordHeader};

/// The result of reading the WAL.
#[derive(Default)]
pub(crate) struct ScanResult {
    pub(crate) state: ReplayedState,
    /// The LSN at which the earlier epochs end, as the new epoch will record it.
    pub(crate) end: Lsn,
    /// The last batch before `end`.
    pub(crate) pointer: BatchPointer,
    /// The unconfirmed tail: the batches after `end`, which are rewritten into the new epoch.
    pub(crate) tail: Vec<UnconfirmedBatch>,
    /// Partitions whose hard state or marks are known only from the footer spans of an invalid batch.
    pub(crate) salvaged_partitions: BTreeSet<PartitionId>,
    /// The `Torn` records that the new epoch writes after the tail.
    pub(crate) torn_records: Vec<RecordHeader>,
    /// Trailing segments to which nothing was ever written.
    pub(crate) unwritten_segments: Vec<PathBuf>,
    /// Whether the disk was full in the previous run. If so, even the first epoch is rewritten in full if it is small.
    pub(crate) disk_was_full: bool,
    /// The total size of the valid batches, in bytes.
    pub(crate) bytes: u64,
}
