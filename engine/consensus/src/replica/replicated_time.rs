//! Replicated time: the timestamps that a leader gives its entries.
//!
//! A timestamp is the highest time that a majority of the voters' wall clocks has reached. Each clock counts as its
//! last report plus the monotonic time since. So one wrong clock has no effect, whether it is the leader's or a
//! follower's, and between reports time runs at the monotonic clock's pace. The shards smooth their clocks, so the
//! reports have no jumps either.
//!
//! Time never goes back, and never stands still (invariant 37). If the log is ahead of the majority's clocks, time
//! continues from the last timestamp a little slower than monotonic time, until the clocks have caught up. This module
//! does not know what the timestamps are used for.

use crate::membership::Membership;
use tidelog_types::{Clock, Monotonic, NodeId, ReplicatedMs, SLEW_PART, WallMs};

/// A voter's reported wall clock, and the time at which the report arrived.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ClockReport {
    wall: WallMs,
    heard: Monotonic,
}

impl ClockReport {
    pub(super) fn new(wall: WallMs, heard: Monotonic) -> ClockReport {
        ClockReport { wall, heard }
    }

    /// The time that this clock should show now.
    fn estimate(&self, now: Monotonic) -> u64 {
        let elapsed = now.0.saturating_sub(self.heard.0) / 1_000_000;
        self.wall.0.saturating_add(elapsed)
    }
}

/// A leader's source of timestamps.
#[derive(Clone, Debug, Default)]
pub(super) struct Timestamps {
    /// The time of the latest turn and its timestamp. All entries of a turn get the same one.
    made: Option<(Monotonic, ReplicatedMs)>,
    /// The last timestamp taken from the clocks, or the first of this leadership, with its monotonic time.
    anchor: Option<(Monotonic, ReplicatedMs)>,
}

impl Timestamps {
    /// Returns the timestamp for the entry after one with timestamp `last`. `witness` gives a peer's clock, if known.
    #[inline]
    pub(super) fn timestamp(
        &mut self,
        clock: Clock,
        last: ReplicatedMs,
        membership: &Membership,
        witness: impl Fn(NodeId) -> Option<ClockReport>,
    ) -> ReplicatedMs {
        match self.made {
            Some((at, timestamp)) if at == clock.now => timestamp.max(last),
            _ => self.read_clocks(clock, last, membership, witness),
        }
    }

    /// Returns the first timestamp of a turn.
    #[inline(never)]
    fn read_clocks(
        &mut self,
        clock: Clock,
        last: ReplicatedMs,
        membership: &Membership,
        witness: impl Fn(NodeId) -> Option<ClockReport>,
    ) -> ReplicatedMs {
        let estimate = |peer| witness(peer).map_or(0, |witness| witness.estimate(clock.now));
        let agreed = membership.agreed(clock.wall.0, estimate);
        let (since, from) = *self.anchor.get_or_insert((clock.now, last));
        let elapsed = clock.now.0.saturating_sub(since.0);
        let least = from.0.saturating_add((elapsed - elapsed / u64::from(SLEW_PART)) / 1_000_000);
        if agreed > least {
            self.anchor = Some((clock.now, ReplicatedMs(agreed)));
        }
        let timestamp = ReplicatedMs(agreed.max(least)).max(last);
        self.made = Some((clock.now, timestamp));
        timestamp
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::{Configuration, Member};

    const MS: u64 = 1_000_000;

    fn clock(now_ms: u64, wall: u64) -> Clock {
        Clock { now: Monotonic(now_ms * MS), wall: WallMs(wall) }
    }

    /// Node 0 of a partition with so many peers.
    fn leader(peers: u64) -> Membership {
        let configuration = Configuration::new((0..=peers).map(NodeId).collect());
        Membership::new(Member::initial(NodeId(0)), configuration.into())
    }

    fn timestamp(clock: Clock, last: u64, walls: &[u64]) -> u64 {
        let wall = |peer: NodeId| walls[peer.0 as usize - 1];
        let witness = |peer| (wall(peer) > 0).then(|| ClockReport::new(WallMs(wall(peer)), Monotonic(0)));
        Timestamps::default().timestamp(clock, ReplicatedMs(last), &leader(walls.len() as u64), witness).0
    }

    #[test]
    fn one_wrong_clock_moves_nothing() {
        assert_eq!(timestamp(clock(0, 1000), 0, &[1001, 999]), 1000);
        assert_eq!(timestamp(clock(0, u64::MAX), 0, &[1001, 999]), 1001, "the leader's own, ahead");
        assert_eq!(timestamp(clock(0, 5), 0, &[1001, 999]), 999, "the leader's own, behind");
        assert_eq!(timestamp(clock(0, 1000), 0, &[u64::MAX, 999]), 1000);
        assert_eq!(timestamp(clock(0, 1000), 0, &[3, 999]), 999);
    }

    #[test]
    fn time_goes_on_between_reports_and_never_back() {
        assert_eq!(timestamp(clock(250, 7), 0, &[1001, 999]), 1249);
        assert_eq!(timestamp(clock(0, 1000), 5000, &[1001, 999]), 5000);
        assert_eq!(timestamp(clock(u64::MAX / MS, 1), 0, &[u64::MAX, u64::MAX]), u64::MAX, "saturates");
    }

    #[test]
    fn a_log_that_is_ahead_of_the_clocks_goes_on_slowly_until_they_reach_it() {
        let (mut timestamps, mut last) = (Timestamps::default(), ReplicatedMs(5000));
        let mut at = |ms: u64| {
            last = timestamps.timestamp(clock(ms, 1000 + ms), last, &leader(0), |_| None);
            last.0
        };
        assert_eq!([0, 1, 2, 1000, 80_000, 90_000].map(&mut at), [5000, 5000, 5001, 5950, 81_000, 91_000]);
    }

    #[test]
    fn a_single_voter_has_only_its_own_clock() {
        assert_eq!(timestamp(clock(0, 1000), 0, &[]), 1000);
    }

    #[test]
    fn a_clock_never_heard_of_does_not_advance_time() {
        assert_eq!(timestamp(clock(0, 1000), 10, &[0, 0]), 10);
    }

    #[test]
    fn a_turn_has_one_time() {
        let mut timestamps = Timestamps::default();
        let first = timestamps.timestamp(clock(1, 1000), ReplicatedMs(0), &leader(0), |_| None);
        assert_eq!(timestamps.timestamp(clock(1, 2000), first, &leader(0), |_| None), first);
        assert_eq!(timestamps.timestamp(clock(2, 2000), first, &leader(0), |_| None), ReplicatedMs(2000));
    }
}
