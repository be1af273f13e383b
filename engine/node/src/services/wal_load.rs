//! Measures the write load of the shard's WAL, and limits the rate of catch-up reads for peers. Background work yields
//! to a busy WAL.

use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_types::{Monotonic, NodeId};

/// The time without a write after which the WAL is idle.
const IDLE_AFTER: Duration = Duration::from_secs(1);
/// The window over which the WAL's write rate is measured.
const WINDOW: Duration = Duration::from_millis(500);
/// The maximum bytes of one read for a lagging peer while the WAL is busy.
const CHUNK_BYTES: usize = 512 << 10;
/// The burst allowance, expressed as time at the full rate.
const BURST: Duration = Duration::from_millis(100);

/// The write load of the WAL, as sampled by the shard's housekeeping.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WalLoad {
    bytes_written: u64,
    /// The time from which the WAL counts as idle, unless it writes again first.
    idle_at: Monotonic,
    /// The start of the current window, and the total bytes written at that time.
    window: (Monotonic, u64),
    bytes_per_second: u64,
}

impl WalLoad {
    /// Updates the load. `bytes_written` is the total that the WAL has written since it was opened.
    pub(crate) fn observe(&mut self, now: Monotonic, bytes_written: u64) {
        if bytes_written != self.bytes_written {
            (self.bytes_written, self.idle_at) = (bytes_written, now.after(IDLE_AFTER));
        }
        let (window_start, bytes_at_start) = self.window;
        let elapsed = now.since(window_start);
        if elapsed >= WINDOW {
            let bytes_per_ms =
                (bytes_written - bytes_at_start) / u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
            (self.bytes_per_second, self.window) = (bytes_per_ms.saturating_mul(1000), (now, bytes_written));
        }
    }

    /// Bytes written since the WAL was opened.
    pub(crate) const fn bytes_written(&self) -> u64 {
        self.bytes_written
    }

    /// Whether the WAL has written nothing for a while.
    pub(crate) fn is_idle(&self, now: Monotonic) -> bool {
        now >= self.idle_at
    }
}

/// Limits the rate at which a shard reads entries from disk for each lagging peer.
///
/// While the WAL is idle, the rate is unlimited. Otherwise it is `replication.catch_up_rate`, or twice the WAL's write
/// rate if that is higher, so that every peer eventually catches up.
#[derive(Debug, Default)]
pub(super) struct CatchUpThrottle {
    /// Bytes per second. 0 means no limit.
    rate: u64,
    /// For each peer, the earliest time of the next read while the WAL is busy.
    next_at: BTreeMap<NodeId, Monotonic>,
}

impl CatchUpThrottle {
    pub(super) fn new(rate: u64) -> CatchUpThrottle {
        CatchUpThrottle { rate, next_at: BTreeMap::new() }
    }

    /// Returns how many of `bytes` may be read for a peer now. If the result is 0, the read must wait until
    /// [`Self::next_at`].
    pub(super) fn allowed_bytes(&self, load: &WalLoad, now: Monotonic, peer: NodeId, bytes: usize) -> usize {
        match self.is_throttled(load, now) {
            false => bytes,
            true if now < self.next_at(peer) => 0,
            true => bytes.min(CHUNK_BYTES),
        }
    }

    /// Whether the rate limit currently applies.
    pub(super) fn is_throttled(&self, load: &WalLoad, now: Monotonic) -> bool {
        self.rate > 0 && !load.is_idle(now)
    }

    /// The earliest time of the next read for a peer while the WAL is busy.
    pub(super) fn next_at(&self, peer: NodeId) -> Monotonic {
        self.next_at.get(&peer).copied().unwrap_or_default()
    }

    /// Resets a peer's rate limit. Otherwise, reads that were exempt from the limit would delay later reads for a long
    /// time.
    pub(super) fn reset(&mut self, peer: NodeId) {
        self.next_at.remove(&peer);
    }

    /// Records that `bytes` were read for a peer.
    pub(super) fn record_read(&mut self, load: &WalLoad, now: Monotonic, peer: NodeId, bytes: usize) {
        let rate = self.rate.max(load.bytes_per_second.saturating_mul(2)).max(1);
        let time_at_full_rate = Duration::from_nanos((bytes as u64).saturating_mul(1_000_000_000) / rate);
        // A peer that has not read for a while gets credit for at most `BURST` of that time.
        let earliest = Monotonic(now.0.saturating_sub(BURST.as_nanos() as u64));
        self.next_at.insert(peer, self.next_at(peer).max(earliest).after(time_at_full_rate));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn at(ms: u64) -> Monotonic {
        Monotonic(0).after(Duration::from_secs(1000) + Duration::from_millis(ms))
    }

    /// Returns the bytes read for each of two peers in ten seconds, with one tick per millisecond, while the WAL writes
    /// at `wal_rate`. `rate` is the configured limit, and each peer requests 3 MiB in every tick.
    fn bytes_read(rate: u64, wal_rate: u64) -> u64 {
        let mut load = WalLoad::default();
        let mut catch_up = CatchUpThrottle::new(rate);
        let mut bytes_per_peer = 0;
        for ms in 0..10_000 {
            load.observe(at(ms), wal_rate * (ms + 1) / 1000);
            for peer in [2, 3].map(NodeId) {
                let bytes = catch_up.allowed_bytes(&load, at(ms), peer, 3 << 20);
                if bytes > 0 {
                    catch_up.record_read(&load, at(ms), peer, bytes);
                    bytes_per_peer += bytes as u64 / 2;
                }
            }
        }
        bytes_per_peer
    }

    #[test]
    fn lagging_peer_gets_configured_rate_or_twice_wal_rate() {
        let is_near = |bytes_per_peer: u64, expected: u64| bytes_per_peer.abs_diff(expected) <= expected / 20;
        assert!(is_near(bytes_read(8 * MIB, MIB), 80 * MIB), "{}", bytes_read(8 * MIB, MIB));
        assert!(is_near(bytes_read(8 * MIB, 20 * MIB), 400 * MIB), "{}", bytes_read(8 * MIB, 20 * MIB));
        assert_eq!(bytes_read(0, MIB), 10_000 * 3 * MIB, "a rate of 0 means no limit");
        assert!(bytes_read(8 * MIB, 0) >= 9000 * 3 * MIB, "an idle WAL lifts the limit");
    }
}
