//! What the WAL reports to its shard: events, read results, statistics, and the result of closing.

use crate::error::{ReadError, WalError};
use bytes::Bytes;
use tidelog_io::{BufferList, Completion};
use tidelog_types::{Generation, Index, PartitionId, RecordHeader, Ticket, record};

/// The caller's id for a read.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ReadId(pub u64);

/// Consecutive records of one partition, in the encoding in which they are stored and sent to peers.
#[derive(Clone, Debug)]
pub struct RecordRange {
    /// First index.
    pub first: Index,
    /// Last index.
    pub last: Index,
    /// Generation of the entry before the first.
    pub prev_generation: Generation,
    /// The records, back to back. A payload may be in a buffer of its own, so iterate over the records with
    /// [`record::records_in_buffers`].
    pub buffers: BufferList,
    /// The total length of the buffers.
    pub bytes: usize,
    /// The bytes read from disk for this range, or 0 if it was in memory. Reads fetch whole pages, so this includes
    /// other partitions' records and the ends of batches.
    pub read_bytes: usize,
}

impl RecordRange {
    /// Returns each record's header with its bytes in one contiguous buffer.
    pub(crate) fn contiguous_records(&self) -> Vec<(RecordHeader, Bytes)> {
        let bytes = Bytes::from(self.buffers.concat());
        let records = record::records(&bytes).map_while(Result::ok);
        records
            .map(|(offset, header, _)| (header, bytes.slice(offset..offset + header.record_bytes())))
            .collect()
    }
}

/// An event that the WAL reports.
#[derive(Clone, Debug)]
pub enum WalEvent {
    /// All of this partition's writes up to this ticket are on stable storage.
    Durable {
        /// The partition.
        partition: PartitionId,
        /// The partition's highest durable ticket.
        ticket: Ticket,
    },
    /// A read has completed.
    Read {
        /// The caller's id for the read.
        read: ReadId,
        /// The records, including at least the first one requested, or the error.
        result: Result<RecordRange, ReadError>,
    },
    /// The WAL has failed, and nothing more will be reported durable. Call [`crate::Wal::close`], which waits for the
    /// operations in flight, then drop the WAL and reopen it.
    Failed {
        /// The failed operation and its file.
        error: WalError,
    },
    /// The disk is full. Entries are rejected from now on, but hard state and truncations are still accepted.
    Full,
    /// The disk has free space again.
    SpaceAvailable,
    /// Scrubbing or a segment rewrite found corrupt entries, which are in the log but cannot be read.
    Corrupt {
        /// The partition.
        partition: PartitionId,
        /// First index.
        first: Index,
        /// Last index.
        last: Index,
        /// The generation of the entries.
        generation: Generation,
        /// The location and kind of the corruption.
        error: ReadError,
    },
}

/// The result of [`crate::Wal::close`].
#[derive(Debug)]
pub struct CloseOutcome {
    /// The events reported while closing.
    pub events: Vec<WalEvent>,
    /// The I/O completions that arrived meanwhile for other users of the same ring.
    pub other_completions: Vec<Completion>,
    /// The number of operations that may still change the disk and did not finish in time. Until they finish, nobody
    /// else may use the WAL's directory.
    pub unfinished: usize,
}

/// The WAL's gauges, and its counters since it was opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Stats {
    /// Batches submitted, including sync markers.
    pub batches: u64,
    /// Durable writes completed.
    pub syncs: u64,
    /// Sync markers submitted. These are batches without entries, which record that earlier batches are durable.
    pub markers: u64,
    /// Records written, including padding records. A new data entry counts once for each client record that it holds.
    pub records: u64,
    /// Bytes of submitted batches.
    pub bytes: u64,
    /// Payload bytes in submitted batches.
    pub payload_bytes: u64,
    /// Payload bytes that were copied into batches, rather than written from the caller's buffer.
    pub copied_bytes: u64,
    /// Segments in use.
    pub segments: usize,
    /// Sorted segments in use.
    pub sorted_segments: usize,
    /// Prepared segment files that are ready to be written: the next segment and the spare segments.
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
    /// Bytes that the last checkpoint encoded in its first event-loop iteration: index spans and replica states.
    pub checkpoint_first_tick_bytes: u64,
    /// Bytes of all checkpoints that were put into batches.
    pub checkpoint_written_bytes: u64,
    /// Segment summaries written.
    pub summaries: u64,
    /// Bytes of these summaries.
    pub summary_bytes: u64,
    /// Segments and sorted segments that were recycled or removed.
    pub reclaimed: u64,
    /// Segment rewrites that have finished.
    pub rewrites: u64,
    /// Whether a segment rewrite is in progress.
    pub is_rewriting: bool,
    /// Bytes that segment rewrites have read.
    pub rewrite_read_bytes: u64,
    /// Bytes of sorted segments that rewrites have written.
    pub rewrite_written_bytes: u64,
    /// Bytes of the live entries outside the two newest segments.
    pub live_bytes: u64,
    /// All other bytes in the files of those entries, which segment rewrites can free.
    pub garbage_bytes: u64,
    /// Bytes of the old segments in which partitions are interleaved. Segment rewrites keep this near
    /// `Options::interleaved_budget`.
    pub unsorted_bytes: u64,
    /// Records that repairs and scrubbing have moved to the end of the WAL.
    pub moved_records: u64,
    /// Bytes of the moved records.
    pub moved_bytes: u64,
}

/// A hint about the caller's upcoming reads, which the WAL uses to choose between reading whole blocks and single
/// entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReadLocality {
    /// The number of other partitions that are about to be read within [`ReadLocality::NEAR_BYTES`] of the WAL.
    pub nearby_partitions: usize,
}

impl ReadLocality {
    /// The distance in the WAL, in bytes, within which entries count as near each other.
    pub const NEAR_BYTES: u64 = 1 << 20;
}
