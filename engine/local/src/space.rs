//! Reports the free space of the file system to the WAL of a local log.
//!
//! The WAL prepares spare segments in advance, by filling them with zeros. On a full disk, it reserves the last
//! `RESERVED_SEGMENTS` of them for small writes without entries, purges and recovery.
//!
//! Without these reports, the WAL would detect a full disk only when zero-filling a new segment fails. By then, fast
//! writers would have consumed a reserved segment that a later recovery needs.

use std::path::{Path, PathBuf};
use tidelog_io::{Completion, Io, IoTag, Op, Output};
use tidelog_wal::{RESERVED_SEGMENTS, Wal};

/// Queries the free space whenever the WAL has prepared, started or freed a file. An idle log makes no queries.
pub(crate) struct SpaceMonitor {
    dir: PathBuf,
    /// The WAL's numbers of spare segments and of freed files at the last query.
    file_counts: Option<(usize, u64)>,
    is_query_in_flight: bool,
    segment_bytes: u64,
    /// The number of bytes that the WAL had written when it began to use the reserve on a full disk.
    reserve_start_bytes: Option<u64>,
}

impl SpaceMonitor {
    pub(crate) fn new(dir: &Path, segment_bytes: u64) -> SpaceMonitor {
        SpaceMonitor {
            dir: dir.to_path_buf(),
            file_counts: None,
            is_query_in_flight: false,
            segment_bytes,
            reserve_start_bytes: None,
        }
    }

    /// On a full disk, returns whether half of a reserved segment has been used, after which the log rejects small
    /// writes too. The other half is kept for purges, and the second reserved segment for recovery. Returns `None` if
    /// the disk is not full.
    pub(crate) fn is_reserve_exhausted(&mut self, wal: &Wal) -> Option<bool> {
        // `reserve_start_bytes` is cleared here, and is set again below only while the reserve is in use.
        let stats = wal.is_full().then(|| wal.stats());
        let start_bytes = self.reserve_start_bytes.take();
        let (written_bytes, spares) = stats.map(|stats| (stats.bytes, stats.spares))?;
        Some(
            spares < RESERVED_SEGMENTS
                && written_bytes - *self.reserve_start_bytes.insert(start_bytes.unwrap_or(written_bytes))
                    >= self.segment_bytes / 2,
        )
    }

    /// Starts a query if the WAL's files have changed since the last query.
    pub(crate) fn query(&mut self, wal: &Wal, io: &mut dyn Io) {
        let stats = wal.stats();
        let file_counts = Some((stats.spares, stats.reclaimed));
        if !self.is_query_in_flight && self.file_counts != file_counts {
            (self.file_counts, self.is_query_in_flight) = (file_counts, true);
            // Only one query is in flight at a time, so its tag needs no distinct value.
            io.submit(IoTag::engine(0), Op::Space { path: self.dir.clone() });
        }
    }

    /// Passes the result of a query to the WAL. A failed query is ignored.
    pub(crate) fn complete(&mut self, completion: Completion, wal: &mut Wal) {
        self.is_query_in_flight = false;
        if let Ok(Output::Space(space)) = completion.result {
            wal.record_space(space);
        }
    }
}
