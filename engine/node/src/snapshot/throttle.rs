//! Throttles snapshot I/O according to how much it delays appends.
//!
//! An append waits for at most one snapshot read or write, so these are small while the WAL is writing. An operation
//! that overlapped with a WAL write is followed by a pause as long as the operation itself. Other operations have
//! delayed nothing, so no pause follows them. A few WAL writes per second therefore hardly slow a snapshot down, and a
//! busy WAL keeps half of the disk's time.

use super::format::CHUNK_BYTES;
use crate::services::WalLoad;
use std::time::Duration;
use tidelog_types::Monotonic;

/// The longest pause, even after a stall of the disk.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The maximum size of the next snapshot read or write, in bytes.
pub(super) fn io_bytes_max(load: &WalLoad, now: Monotonic) -> usize {
    CHUNK_BYTES * if load.is_idle(now) { 16 } else { 4 }
}

/// Computes the pauses for one sequence of snapshot operations.
#[derive(Debug, Default)]
pub(super) struct SnapshotThrottle {
    /// The bytes that the WAL had written when the last operation completed.
    wal_written_bytes: u64,
}

impl SnapshotThrottle {
    /// Returns the pause after an operation that took `io_duration`.
    pub(super) fn pause(&mut self, load: &WalLoad, io_duration: Duration) -> Duration {
        let overlapped_wal_write =
            std::mem::replace(&mut self.wal_written_bytes, load.bytes_written()) != load.bytes_written();
        if overlapped_wal_write { io_duration.min(PAUSE_MAX) } else { Duration::ZERO }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IO_DURATION: Duration = Duration::from_millis(2);

    #[test]
    fn pauses_only_after_io_that_overlapped_wal_write() {
        let mut throttle = SnapshotThrottle::default();
        let mut load = WalLoad::default();
        // Returns the pause, and the size of the next operation in chunks.
        let mut step = |now_ms, wal_written_bytes, io_duration| {
            let now = Monotonic(0).after(Duration::from_millis(now_ms));
            load.observe(now, wal_written_bytes);
            (throttle.pause(&load, io_duration), io_bytes_max(&load, now) / CHUNK_BYTES)
        };
        assert_eq!(step(5000, 5000, IO_DURATION), (IO_DURATION, 4));
        assert_eq!(step(5004, 5000, IO_DURATION), (Duration::ZERO, 4));
        assert_eq!(step(7000, 5000, IO_DURATION), (Duration::ZERO, 16), "the WAL is idle");
        assert_eq!(step(7002, 9000, Duration::from_secs(9)), (PAUSE_MAX, 4));
    }
}
