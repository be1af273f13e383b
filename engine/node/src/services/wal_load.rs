//! The write load of the shard's WAL, and the rate limit on reads for peers. Background work yields to a busy WAL.

use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_types::{Monotonic, NodeId};

/// The time without a write after which the WAL is idle.
const IDLE_AFTER: Duration = Duration::from_secs(1);
/// The window over which the WAL's write rate is measured.
const WINDOW: Duration = Duration::from_millis(500);
/// The maximum bytes of one read for a lagging peer while the WAL is busy.
const PIECE_BYTES: usize = 512 << 10;
/// The burst allowance, as a time at the full rate.
const BURST: Duration = Duration::from_millis(100);

/// The write load of the WAL, as the shard's housekeeping observes it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WalLoad {
    bytes: u64,
    idle_at: Monotonic,
    /// The start of the current window, and the bytes written by then.
    window: (Monotonic, u64),
    rate: u64,
}

impl WalLoad {
    /// Updates the load. `bytes` is the total that the WAL has written since it was opened.
    pub(crate) fn observe(&mut self, now: Monotonic, bytes: u64) {
        if bytes != self.bytes {
            (self.bytes, self.idle_at) = (bytes, now.after(IDLE_AFTER));
        }
        let (since, before) = self.window;
        let time = now.since(since);
        if time >= WINDOW {
            let per_ms = (bytes - before) / u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
            (self.rate, self.window) = (per_ms.saturating_mul(1000), (now, bytes));
        }
    }

    /// Bytes written since the WAL was opened.
    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether the WAL has written nothing for a while.
    pub(crate) fn is_idle(&self, now: Monotonic) -> bool {
        now >= self.idle_at
    }
}

/// The rate at which a shard reads entries from disk for each peer that is behind.
///
/// While the WAL is idle, the rate is unlimited. Otherwise it is `replication.catch_up_rate`, or twice the WAL's write
/// rate if that is more, so that every peer catches up in any case.
#[derive(Debug, Default)]
pub(super) struct CatchUp {
    /// Bytes per second. 0 means no limit.
    rate: u64,
    /// For each peer, the earliest time of the next read while the WAL is busy.
    next_at: BTreeMap<NodeId, Monotonic>,
}

impl CatchUp {
    pub(super) fn new(rate: u64) -> CatchUp {
        CatchUp { rate, next_at: BTreeMap::new() }
    }

    /// Returns how much of `bytes` may be read for a peer now. With 0, the read must wait until [`Self::next_at`].
    pub(super) fn may_read(&self, load: &WalLoad, now: Monotonic, peer: NodeId, bytes: usize) -> usize {
        match self.is_paced(load, now) {
            false => bytes,
            true if now < self.next_at(peer) => 0,
            true => bytes.min(PIECE_BYTES),
        }
    }

    /// Whether the rate is limited now.
    pub(super) fn is_paced(&self, load: &WalLoad, now: Monotonic) -> bool {
        self.rate > 0 && !load.is_idle(now)
    }

    /// The earliest time of the next read for a peer while the WAL is busy.
    pub(super) fn next_at(&self, peer: NodeId) -> Monotonic {
        self.next_at.get(&peer).copied().unwrap_or_default()
    }

    /// Forgets the bytes that were read for a peer. Reads without a limit would otherwise delay the later ones for long.
    pub(super) fn forgive(&mut self, peer: NodeId) {
        self.next_at.remove(&peer);
    }

    /// Records that `bytes` were read for a peer.
    pub(super) fn has_read(&mut self, load: &WalLoad, now: Monotonic, peer: NodeId, bytes: usize) {
        let rate = self.rate.max(load.rate.saturating_mul(2)).max(1);
        let took = Duration::from_nanos((bytes as u64).saturating_mul(1_000_000_000) / rate);
        let earliest = Monotonic(now.0.saturating_sub(BURST.as_nanos() as u64));
        self.next_at.insert(peer, self.next_at(peer).max(earliest).after(took));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn at(ms: u64) -> Monotonic {
        Monotonic(0).after(Duration::from_secs(1000) + Duration::from_millis(ms))
    }

    /// Returns the bytes read for each of two peers in ten seconds, with one turn per millisecond, while the WAL writes
    /// at `wal_rate`.
    fn read(rate: u64, wal_rate: u64) -> u64 {
        let (mut load, mut catch_up, mut sum) = (WalLoad::default(), CatchUp::new(rate), 0);
        for ms in 0..10_000 {
            load.observe(at(ms), wal_rate * (ms + 1) / 1000);
            for peer in [2, 3].map(NodeId) {
                let bytes = catch_up.may_read(&load, at(ms), peer, 3 << 20);
                if bytes > 0 {
                    catch_up.has_read(&load, at(ms), peer, bytes);
                    sum += bytes as u64 / 2;
                }
            }
        }
        sum
    }

    #[test]
    fn a_peer_that_is_behind_gets_its_rate_and_more_than_the_log_writes() {
        let near = |sum: u64, expected: u64| sum.abs_diff(expected) <= expected / 20;
        assert!(near(read(8 * MIB, MIB), 80 * MIB), "{}", read(8 * MIB, MIB));
        assert!(near(read(8 * MIB, 20 * MIB), 400 * MIB), "{}", read(8 * MIB, 20 * MIB));
        assert_eq!(read(0, MIB), 10_000 * 3 * MIB, "no limit");
        assert!(read(8 * MIB, 0) >= 9000 * 3 * MIB, "an idle WAL");
    }
}
