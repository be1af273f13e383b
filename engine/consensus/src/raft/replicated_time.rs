//! Replicated time: the timestamps that a leader assigns to its entries.
//!
//! A timestamp is the highest time that a majority of the voters' wall clocks has reached. Each clock is estimated as
//! its last report plus the monotonic time since that report. So a single wrong clock has no effect, whether it is the
//! leader's or a follower's, and between reports time advances at the rate of the monotonic clock. The shards *slew*
//! their wall clocks (apply corrections gradually), so the reports contain no jumps either.
//!
//! Time never goes backwards, and never stands still (invariant 37). If the log is ahead of the majority's clocks, time
//! continues from the last timestamp slightly slower than monotonic time, until the clocks have caught up. This module
//! does not know what the timestamps are used for.

use crate::raft::membership::Membership;
use tidelog_types::{Clock, Monotonic, NodeId, ReplicatedMs, SLEW_DIVISOR, WallMs};

/// A voter's reported wall clock, and the time at which the report arrived.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ClockReport {
    wall: WallMs,
    last_heard: Monotonic,
}

impl ClockReport {
    pub(super) fn new(wall: WallMs, last_heard: Monotonic) -> ClockReport {
        ClockReport { wall, last_heard }
    }

    /// Estimates the time that this clock shows at `now`, in milliseconds.
    fn estimate(&self, now: Monotonic) -> u64 {
        let elapsed_ms = now.0.saturating_sub(self.last_heard.0) / 1_000_000;
        self.wall.0.saturating_add(elapsed_ms)
    }
}

/// A leader's source of timestamps.
#[derive(Clone, Debug, Default)]
pub(super) struct Timestamps {
    /// The time of the latest event-loop tick and its timestamp, which all entries of that tick share.
    cached: Option<(Monotonic, ReplicatedMs)>,
    /// The last timestamp taken from the clocks (initially the log's last timestamp), with its monotonic time. While
    /// the clocks are behind, replicated time advances from this point.
    anchor: Option<(Monotonic, ReplicatedMs)>,
}

impl Timestamps {
    /// Returns the timestamp for the entry that follows an entry with `last_timestamp`. `peer_clock` returns a peer's
    /// clock report, if there is one.
    #[inline]
    pub(super) fn timestamp(
        &mut self,
        clock: Clock,
        last_timestamp: ReplicatedMs,
        membership: &Membership,
        peer_clock: impl Fn(NodeId) -> Option<ClockReport>,
    ) -> ReplicatedMs {
        match self.cached {
            Some((cached_at, timestamp)) if cached_at == clock.now => timestamp.max(last_timestamp),
            _ => self.read_clocks(clock, last_timestamp, membership, peer_clock),
        }
    }

    /// Computes the first timestamp of a tick.
    fn read_clocks(
        &mut self,
        clock: Clock,
        last_timestamp: ReplicatedMs,
        membership: &Membership,
        peer_clock: impl Fn(NodeId) -> Option<ClockReport>,
    ) -> ReplicatedMs {
        let estimate = |peer| peer_clock(peer).map_or(0, |peer_clock| peer_clock.estimate(clock.now));
        let quorum_ms = membership.majority_value(clock.wall.0, estimate);
        let (anchor_time, anchor_timestamp) = *self.anchor.get_or_insert((clock.now, last_timestamp));
        let elapsed_ns = clock.now.0.saturating_sub(anchor_time.0);
        // Even if the majority's clocks are behind, time advances at the monotonic rate less the maximum slew.
        let min_ms = anchor_timestamp
            .0
            .saturating_add((elapsed_ns - elapsed_ns / u64::from(SLEW_DIVISOR)) / 1_000_000);
        if quorum_ms > min_ms {
            self.anchor = Some((clock.now, ReplicatedMs(quorum_ms)));
        }
        let timestamp = ReplicatedMs(quorum_ms.max(min_ms)).max(last_timestamp);
        self.cached = Some((clock.now, timestamp));
        timestamp
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::membership::{Configuration, Member};

    const NANOS_PER_MS: u64 = 1_000_000;

    fn clock(now_ms: u64, wall: u64) -> Clock {
        Clock { now: Monotonic(now_ms * NANOS_PER_MS), wall: WallMs(wall) }
    }

    /// Returns the membership of node 0 in a partition with the given number of peers.
    fn leader(peers: u64) -> Membership {
        let configuration = Configuration::new((0..=peers).map(NodeId).collect());
        Membership::new(Member::initial(NodeId(0)), configuration.into())
    }

    /// Returns a new leader's first timestamp after an entry with `last_timestamp`. `peer_walls_ms` has the wall clock
    /// that each peer reported at monotonic time 0, or 0 if the peer has not reported.
    fn timestamp(clock: Clock, last_timestamp: u64, peer_walls_ms: &[u64]) -> u64 {
        let wall = |peer: NodeId| peer_walls_ms[peer.0 as usize - 1];
        let peer_clock = |peer| (wall(peer) > 0).then(|| ClockReport::new(WallMs(wall(peer)), Monotonic(0)));
        Timestamps::default()
            .timestamp(clock, ReplicatedMs(last_timestamp), &leader(peer_walls_ms.len() as u64), peer_clock)
            .0
    }

    #[test]
    fn one_wrong_clock_does_not_skew_time() {
        assert_eq!(timestamp(clock(0, 1000), 0, &[1001, 999]), 1000);
        assert_eq!(timestamp(clock(0, u64::MAX), 0, &[1001, 999]), 1001, "the leader's clock is ahead");
        assert_eq!(timestamp(clock(0, 5), 0, &[1001, 999]), 999, "the leader's clock is behind");
        assert_eq!(timestamp(clock(0, 1000), 0, &[u64::MAX, 999]), 1000);
        assert_eq!(timestamp(clock(0, 1000), 0, &[3, 999]), 999);
    }

    #[test]
    fn time_advances_between_reports_and_never_decreases() {
        assert_eq!(timestamp(clock(250, 7), 0, &[1001, 999]), 1249);
        assert_eq!(timestamp(clock(0, 1000), 5000, &[1001, 999]), 5000);
        assert_eq!(
            timestamp(clock(u64::MAX / NANOS_PER_MS, 1), 0, &[u64::MAX, u64::MAX]),
            u64::MAX,
            "saturates"
        );
    }

    #[test]
    fn log_ahead_of_clocks_slews_until_they_catch_up() {
        // The log is 4 s ahead of the clock. Replicated time runs 5% slower, so the clock catches up after 80 s.
        let mut timestamps = Timestamps::default();
        let mut last_timestamp = ReplicatedMs(5000);
        let mut timestamp_at = |ms: u64| {
            last_timestamp = timestamps.timestamp(clock(ms, 1000 + ms), last_timestamp, &leader(0), |_| None);
            last_timestamp.0
        };
        assert_eq!(
            [0, 1, 2, 1000, 80_000, 90_000].map(&mut timestamp_at),
            [5000, 5000, 5001, 5950, 81_000, 91_000]
        );
    }

    #[test]
    fn single_voter_uses_its_own_clock() {
        assert_eq!(timestamp(clock(0, 1000), 0, &[]), 1000);
    }

    #[test]
    fn unreported_clock_does_not_advance_time() {
        assert_eq!(timestamp(clock(0, 1000), 10, &[0, 0]), 10);
    }

    #[test]
    fn entries_of_one_tick_share_timestamp() {
        let mut timestamps = Timestamps::default();
        let first = timestamps.timestamp(clock(1, 1000), ReplicatedMs(0), &leader(0), |_| None);
        assert_eq!(timestamps.timestamp(clock(1, 2000), first, &leader(0), |_| None), first);
        assert_eq!(timestamps.timestamp(clock(2, 2000), first, &leader(0), |_| None), ReplicatedMs(2000));
    }
}
