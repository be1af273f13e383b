//! The share of the disk that a snapshot takes. It follows what the snapshot costs the appends.
//!
//! An append waits for at most one piece, so pieces are small while the WAL writes. A piece that has met a write of the WAL
//! is followed by a pause of its own duration. Other pieces have cost nothing, and are followed by none. So a few writes a
//! second hardly slow a snapshot, and a busy WAL keeps half of the disk's time.

use super::format::CHUNK_BYTES;
use crate::services::WalLoad;
use std::time::Duration;
use tidelog_types::Monotonic;

/// The longest pause, even after a stall of the disk.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The maximum bytes of the next piece.
pub(super) fn piece_bytes(load: &WalLoad, now: Monotonic) -> usize {
    CHUNK_BYTES * if load.is_idle(now) { 16 } else { 4 }
}

/// The pauses of one sequence of pieces.
#[derive(Debug, Default)]
pub(super) struct SnapshotPace {
    /// Bytes that the WAL had written at the end of the last piece.
    written: u64,
}

impl SnapshotPace {
    /// Returns the pause after a piece whose duration was `took`.
    pub(super) fn pause(&mut self, load: &WalLoad, took: Duration) -> Duration {
        let has_met_the_wal = std::mem::replace(&mut self.written, load.bytes()) != load.bytes();
        if has_met_the_wal { took.min(PAUSE_MAX) } else { Duration::ZERO }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOOK: Duration = Duration::from_millis(2);

    #[test]
    fn only_a_piece_that_has_met_a_write_is_followed_by_a_pause() {
        let (mut pace, mut load) = (SnapshotPace::default(), WalLoad::default());
        let mut step = |ms, wal_bytes, took| {
            let now = Monotonic(0).after(Duration::from_millis(ms));
            load.observe(now, wal_bytes);
            (pace.pause(&load, took), piece_bytes(&load, now) / CHUNK_BYTES)
        };
        assert_eq!(step(5000, 5000, TOOK), (TOOK, 4));
        assert_eq!(step(5004, 5000, TOOK), (Duration::ZERO, 4));
        assert_eq!(step(7000, 5000, TOOK), (Duration::ZERO, 16), "the WAL is idle");
        assert_eq!(step(7002, 9000, Duration::from_secs(9)), (PAUSE_MAX, 4));
    }
}
