//! The WAL's reports to its shard: events, read results, counters, and the result of closing.

use crate::error::{ReadError, WalError};
use bytes::Bytes;
use tidelog_io::{Completion, Pieces};
use tidelog_types::{Generation, Index, PartitionId, RecordHeader, Ticket, record};

/// The caller's id for a read.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ReadId(pub u64);

/// Consecutive records of one partition, as they lie on the disk and travel to peers.
#[derive(Clone, Debug)]
pub struct RecordRun {
    /// First index.
    pub first: Index,
    /// Last index.
    pub last: Index,
    /// Generation of the entry before the first.
    pub prev_generation: Generation,
    /// The records back to back. A payload may be a piece of its own, so walk over them with [`record::in_pieces`].
    pub pieces: Pieces,
    /// Total length of the pieces.
    pub bytes: usize,
    /// Bytes read from the disk for this run, or 0 if it was in memory. They are whole pages, including other
    /// partitions' records and the ends of batches.
    pub read_bytes: usize,
}

impl RecordRun {
    /// The records with their bytes, each in one piece.
    pub(crate) fn whole_records(&self) -> Vec<(RecordHeader, Bytes)> {
        let bytes = Bytes::from(self.pieces.concat());
        let records = record::records(&bytes).map_while(Result::ok);
        records.map(|(at, header, _)| (header, bytes.slice(at..at + header.record_bytes()))).collect()
    }
}

/// An event that the WAL reports.
#[derive(Clone, Debug)]
pub enum WalEvent {
    /// Everything of this partition up to this ticket is on stable storage.
    Durable {
        /// The partition.
        partition: PartitionId,
        /// Its highest ticket that is durable.
        ticket: Ticket,
    },
    /// A read's result.
    Read {
        /// The caller's id for the read.
        read: ReadId,
        /// The records, including at least the first one requested, or the error.
        result: Result<RecordRun, ReadError>,
    },
    /// The WAL has failed, and nothing more will be reported durable. Call [`crate::Wal::close`], which waits for the
    /// operations in flight, then drop the WAL and reopen it.
    Failed {
        /// The failed operation and its file.
        error: WalError,
    },
    /// The disk is full. Entries are refused from now on; hard state and truncations are still accepted.
    Full,
    /// There is space again.
    SpaceBack,
    /// Scrubbing or a pass found entries whose bytes are damaged: they are in the log, and cannot be read.
    Damaged {
        /// The partition.
        partition: PartitionId,
        /// First index.
        first: Index,
        /// Last index.
        last: Index,
        /// Their generation.
        generation: Generation,
        /// The location and kind of the damage.
        error: ReadError,
    },
}

/// The result of [`crate::Wal::close`].
#[derive(Debug)]
pub struct CloseOutcome {
    /// The events reported while closing.
    pub events: Vec<WalEvent>,
    /// Completions of other submitters that arrived meanwhile.
    pub others: Vec<Completion>,
    /// Operations that may still change the disk and had not ended in time. Until they end, nobody else may
    /// use the log's directory.
    pub unfinished: usize,
}

/// Counters since opening, and gauges.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Stats {
    /// Batches submitted, sync markers among them.
    pub batches: u64,
    /// Durable writes completed.
    pub syncs: u64,
    /// Sync markers submitted.
    pub markers: u64,
    /// Records that were written, padding included. A new data entry counts once for each record of its batch.
    pub records: u64,
    /// Bytes of submitted batches.
    pub bytes: u64,
    /// Payload bytes in submitted batches.
    pub payload_bytes: u64,
    /// Payload bytes that were copied into batches, and not borrowed.
    pub copied_bytes: u64,
    /// Segments in use.
    pub segments: usize,
    /// Sorted files in use.
    pub sorted_files: usize,
    /// Segments and spares ready to be written.
    pub spares: usize,
    /// Batches in flight.
    pub in_flight: usize,
    /// Reads of segments that were submitted to the disk.
    pub disk_reads: u64,
    /// Bytes of these reads.
    pub disk_read_bytes: u64,
    /// Reads in flight.
    pub reads: usize,
    /// Memory held by the tail cache.
    pub cache_bytes: usize,
    /// Checkpoints that were written, read back and referenced by a batch header.
    pub checkpoints: u64,
    /// Bytes of the newest checkpoint.
    pub checkpoint_bytes: u64,
    /// Bytes that the last checkpoint encoded in its first turn: spans and replica states.
    pub checkpoint_turn_bytes: u64,
    /// Bytes of all checkpoints that were put into batches.
    pub checkpoint_written_bytes: u64,
    /// Summaries of segments that were written.
    pub summaries: u64,
    /// Bytes of these summaries.
    pub summary_bytes: u64,
    /// Segments and sorted files that were recycled or removed.
    pub reclaimed: u64,
    /// Passes that have ended.
    pub passes: u64,
    /// Whether a pass is under way.
    pub is_passing: bool,
    /// Bytes that passes have read.
    pub sort_read_bytes: u64,
    /// Bytes of the sorted files that passes have written.
    pub sorted_bytes: u64,
    /// Bytes of the live entries outside the two newest segments.
    pub live_bytes: u64,
    /// Bytes beside those entries in their files, which passes can free.
    pub garbage_bytes: u64,
    /// Bytes of the old segments whose partitions are interleaved. Passes keep them near the budget.
    pub unsorted_bytes: u64,
    /// Records that repairs and scrubbing have written again.
    pub moved_records: u64,
    /// Bytes of the moved records.
    pub moved_bytes: u64,
}

/// A hint about the caller's other reads, by which the WAL chooses between reading whole blocks and single entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Sweep {
    /// The number of other partitions that are about to be read within [`Sweep::NEAR_BYTES`] of the WAL.
    pub others: usize,
}

impl Sweep {
    /// The distance in the WAL, in bytes, within which entries count as near each other.
    pub const NEAR_BYTES: u64 = 1 << 20;
}
