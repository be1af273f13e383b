//! The metrics of a log, and the size of each group.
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
    /// The number of its entries.
    pub entries: u64,
    /// The estimated bytes of its entries on the disk, with their headers. They follow a write or a purge with a short
    /// delay. Truncated entries count until a purge has passed them.
    pub entry_bytes: u64,
    /// The bytes of its keys and values.
    pub key_bytes: u64,
}

/// Gauges, and counters since the opening.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Metrics {
    /// Writes that have become durable.
    pub writes: u64,
    /// Syncs of batches. One serves many writes.
    pub syncs: u64,
    /// The time that the last batch took, with its sync.
    pub last_sync: Duration,
    /// Bytes of all batches.
    pub written_bytes: u64,
    /// Bytes that were written again to free old files.
    pub rewritten_bytes: u64,
    /// Bytes that were read from the disk.
    pub read_bytes: u64,
    /// Bytes that count against [`Options::pending_bytes_max`](crate::Options::pending_bytes_max) now.
    pub pending_bytes: usize,
    /// Bytes that count against [`METADATA_BYTES_MAX`](crate::limits::METADATA_BYTES_MAX) now.
    pub metadata_bytes: usize,
    /// Files in use.
    pub files: usize,
    /// Bytes of those files, and of the prepared ones.
    pub disk_bytes: u64,
    /// Whether entries are refused for lack of space.
    pub is_disk_full: bool,
}

impl Metrics {
    /// The part that the WAL knows.
    pub(crate) fn of(wal: &Wal) -> Metrics {
        let stats = wal.stats();
        Metrics {
            syncs: stats.syncs,
            last_sync: wal.last_write(),
            written_bytes: stats.bytes,
            rewritten_bytes: stats.sorted_bytes,
            read_bytes: stats.disk_read_bytes,
            files: stats.segments + stats.sorted_files,
            disk_bytes: wal.disk_bytes(),
            is_disk_full: wal.is_full(),
            ..Metrics::default()
        }
    }
}
