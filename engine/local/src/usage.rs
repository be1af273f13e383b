//! The metrics of a local log, and the size of each of its groups.
//!
//! ```
//! # fn watch(log: &tidelog_local::LocalLog) -> Result<(), tidelog_local::Error> {
//! if log.metrics()?.disk_bytes > 10 << 30 {
//!     for group in log.oldest_groups(8)? {
//!         println!("group {group} has {} bytes: take a snapshot, and purge", log.size(group)?.entry_bytes);
//!     }
//! }
//! # Ok(()) }
//! ```

use std::time::Duration;
use tidelog_wal::Wal;

/// The size of one group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct GroupSize {
    /// The number of entries in the group.
    pub entries: u64,
    /// The estimated size of the group's entries on disk, including their headers. It reflects a write or a purge after
    /// a short delay. Truncated entries keep their disk space, and count here, until a purge removes the entries that
    /// precede them.
    pub entry_bytes: u64,
    /// The size of the group's keys and values.
    pub key_bytes: u64,
}

/// Gauges, and counters since the log was opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Metrics {
    /// The number of writes that have become durable.
    pub writes: u64,
    /// The number of fsyncs of WAL batches. One fsync covers many writes.
    pub syncs: u64,
    /// The time that the last WAL batch took to write, including its fsync.
    pub last_sync: Duration,
    /// Bytes written in all WAL batches.
    pub written_bytes: u64,
    /// Bytes of live entries that were copied out of old files in order to free those files.
    pub rewritten_bytes: u64,
    /// Bytes that were read from the disk.
    pub read_bytes: u64,
    /// Bytes that count against [`Options::pending_bytes_max`](crate::Options::pending_bytes_max) now.
    pub pending_bytes: usize,
    /// Bytes that count against [`METADATA_BYTES_MAX`](crate::limits::METADATA_BYTES_MAX) now.
    pub metadata_bytes: usize,
    /// The number of WAL files in use.
    pub files: usize,
    /// The size of the files in use, and of the empty files that the WAL has preallocated.
    pub disk_bytes: u64,
    /// Whether new entries are rejected because the disk is full.
    pub is_disk_full: bool,
}

impl Metrics {
    /// Returns the metrics that the WAL provides.
    pub(crate) fn from_wal(wal: &Wal) -> Metrics {
        let stats = wal.stats();
        Metrics {
            syncs: stats.syncs,
            last_sync: wal.last_write_duration(),
            written_bytes: stats.bytes,
            rewritten_bytes: stats.rewrite_written_bytes,
            read_bytes: stats.disk_read_bytes,
            // Sorted segments are the files into which the live entries of old segments were copied.
            files: stats.segments + stats.sorted_segments,
            disk_bytes: wal.disk_bytes(),
            is_disk_full: wal.is_full(),
            ..Metrics::default()
        }
    }
}
