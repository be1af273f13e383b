//! The speed at which a node takes a snapshot: the size of its pieces, and the pause after each, which leaves the disk
//! to the WAL.
//!
//! - While the WAL is idle, pieces are large and there is no pause.
//! - While the WAL writes, pieces are small, and the pause is ten times as long as the piece took. So few appends
//!   meet a piece on the disk.
//! - If the WAL has written more than the snapshot since that began, the pause is only as long as the piece took. A
//!   busy WAL would otherwise grow without bound during a large snapshot.

use crate::services::WalLoad;
use std::time::Duration;
use tidelog_types::Monotonic;

/// The pause after a piece, as a multiple of the piece's duration.
const FACTOR: u32 = 10;
/// The minimum of a pause that is computed with `FACTOR`.
const PAUSE_MIN: Duration = Duration::from_millis(5);
/// The longest pause, even after a stall of the disk.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Chunks in a large piece.
const CHUNKS: usize = 8;

#[derive(Debug, Default)]
pub(super) struct Pace {
    /// Bytes that the WAL had written when the snapshot began.
    began_at: u64,
    /// Whether the WAL is idle, so that pieces are large.
    idle: bool,
}

impl Pace {
    /// Resets the pace for a new snapshot.
    pub(super) fn begin(&mut self, load: &WalLoad) {
        (self.began_at, self.idle) = (load.bytes(), false);
    }

    /// How many chunks the next piece has at most.
    pub(super) fn chunks(&self) -> usize {
        if self.idle { CHUNKS } else { 1 }
    }

    /// Returns the pause after a piece whose duration was `took`. `moved` is the number of the snapshot's bytes that
    /// were written or read back.
    pub(super) fn pause(&mut self, now: Monotonic, load: &WalLoad, moved: u64, took: Duration) -> Duration {
        self.idle = load.is_idle(now);
        match load.bytes().saturating_sub(self.began_at) > moved {
            _ if self.idle => Duration::ZERO,
            true => took.min(PAUSE_MAX),
            false => took.saturating_mul(FACTOR).clamp(PAUSE_MIN, PAUSE_MAX),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOOK: Duration = Duration::from_millis(2);

    fn at(ms: u64) -> Monotonic {
        Monotonic(0).after(Duration::from_millis(ms))
    }

    #[test]
    fn a_snapshot_pauses_for_a_log_that_writes_and_never_falls_behind_it() {
        let (mut pace, mut load) = (Pace::default(), WalLoad::default());
        load.observe(at(5000), 5000);
        pace.begin(&load);
        let mut step = |ms, log_bytes, moved, took| {
            load.observe(at(ms), log_bytes);
            (pace.pause(at(ms), &load, moved, took), pace.chunks())
        };
        assert_eq!(step(5000, 5000, 1000, TOOK), (10 * TOOK, 1), "the WAL has just written");
        assert_eq!(step(5500, 6000, 2000, TOOK), (10 * TOOK, 1), "it has written less than the snapshot");
        assert_eq!(step(6000, 9000, 3000, TOOK), (TOOK, 1), "it has written more");
        assert_eq!(step(6900, 9000, 4000, TOOK), (10 * TOOK, 1));
        assert_eq!(step(7000, 9000, 5000, TOOK), (Duration::ZERO, CHUNKS), "it is idle");
        assert_eq!(step(7001, 9001, 6000, Duration::ZERO), (PAUSE_MIN, 1));
        assert_eq!(step(7002, 9002, 7000, Duration::from_secs(9)), (PAUSE_MAX, 1));
    }
}
