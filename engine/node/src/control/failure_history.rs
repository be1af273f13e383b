//! Tracks a node's failures over a window of time, so that a node in a crash loop counts as absent although it keeps
//! coming back.
//!
//! Failures form one *series* while the *runs* between them, in which the node works, are shorter than the window. A
//! node is absent once its series has lasted [`ABSENT_AFTER`]. It then stays absent until it has worked for longer than
//! in any run of the series, because until then nothing suggests that it has recovered.
//!
//! After a single failure there is no such run, so the absence ends at once. In general, a node is never absent for
//! longer than its series lasts. A few restarts therefore cause no re-replication unless they continue for about
//! `rereplicate-after`.

use std::time::Duration;
use tidelog_metadata::ClusterSettings;
use tidelog_types::Monotonic;

/// A node that has been failing for this long counts as absent for re-replication.
pub(super) const ABSENT_AFTER: Duration = Duration::from_secs(10);
/// A node has failed once it has been offline, or its disk has hung, for this long. The delay ignores short stalls, and
/// gives other nodes time to report that only one link is cut.
const FAILED_AFTER: Duration = Duration::from_secs(3);
/// The length of the window in intervals of the absence counters. It is two minutes with the default settings, and
/// never less than [`ABSENT_AFTER`].
const WINDOW_INTERVALS: u32 = 2;

/// The state of a node at one check.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct NodeSample {
    /// How long the node has been offline without interruption, or how long a write has been pending on its disk.
    pub(super) unavailable_for: Duration,
    /// The WAL epoch in the node's last heartbeat, if this node is connected to it. The epoch changes when the node
    /// restarts or reopens its WAL after a disk error, and is 0 while the WAL is closed.
    pub(super) wal_epoch: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
struct Series {
    /// The time from the start of the first failure to `last_failed_at`.
    length: Duration,
    /// The last check at which the node was failing.
    last_failed_at: Monotonic,
    longest_run: Duration,
    /// Whether the node has worked since `last_failed_at`.
    is_in_run: bool,
}

/// The recent failures of one node.
#[derive(Debug, Default)]
pub(super) struct FailureHistory {
    series: Option<Series>,
    /// The last known WAL epoch. It reveals a restart that was too quick for any check to find the node offline.
    wal_epoch: Option<u64>,
}

impl FailureHistory {
    /// Records a check, and returns whether the node counts as absent.
    pub(super) fn observe(&mut self, now: Monotonic, sample: NodeSample, settings: ClusterSettings) -> bool {
        let has_lost_wal = sample.wal_epoch.is_some_and(|epoch| {
            self.wal_epoch.replace(epoch).is_some_and(|previous| previous != epoch) || epoch == 0
        });
        let is_failing = has_lost_wal || sample.unavailable_for >= FAILED_AFTER;
        let window = (settings.interval() * WINDOW_INTERVALS).max(ABSENT_AFTER);
        self.series.take_if(|series| series.is_in_run && now.since(series.last_failed_at) > window);
        if is_failing && self.series.is_none() {
            let length = sample.unavailable_for;
            let longest_run = Duration::ZERO;
            self.series = Some(Series { length, last_failed_at: now, longest_run, is_in_run: false });
        }
        let Some(series) = &mut self.series else { return false };
        if is_failing {
            let elapsed = now.since(std::mem::replace(&mut series.last_failed_at, now));
            series.length += elapsed;
            if series.is_in_run {
                series.longest_run = series.longest_run.max(elapsed);
            }
        }
        series.is_in_run = !is_failing;
        series.length >= ABSENT_AFTER && now.since(series.last_failed_at) <= series.longest_run
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::fixtures::at;

    const NONE: [u64; 0] = [];

    /// Checks a node once a second for `seconds`, and returns the seconds in which it is absent. `node` returns for how
    /// many seconds it has been unavailable, and its WAL epoch. The window is two minutes.
    fn absent_seconds(seconds: u64, node: impl Fn(u64) -> (u64, Option<u64>)) -> Vec<u64> {
        let mut history = FailureHistory::default();
        let is_absent = |second: &u64| {
            let (unavailable_for, wal_epoch) = node(*second);
            let sample = NodeSample { unavailable_for: Duration::from_secs(unavailable_for), wal_epoch };
            history.observe(at(second * 1000), sample, ClusterSettings::default())
        };
        (0..seconds).filter(is_absent).collect()
    }

    #[test]
    fn single_outage_counts_from_ten_seconds_until_its_end() {
        let node = |second| if second <= 30 { (second, None) } else { (0, Some(2)) };
        assert_eq!(absent_seconds(300, node), Vec::from_iter(10..=30));
    }

    /// No check ever finds the node offline, but its WAL epoch changes every 20 s.
    #[test]
    fn quick_restarts_count_for_as_long_as_they_continue() {
        let restarting =
            |restarts| absent_seconds(300, move |second| (0, Some(1 + (second / 20).min(restarts))));
        assert_eq!(restarting(1), NONE);
        assert_eq!(restarting(3), Vec::from_iter(40..=80), "as long as from the first restart to the last");
        assert_eq!(restarting(99), Vec::from_iter(40..300));
    }

    #[test]
    fn disk_that_hangs_again_and_again_counts_without_interruption() {
        assert_eq!(absent_seconds(100, |second| (second % 8, Some(1))), Vec::from_iter(11..100));
    }

    #[test]
    fn closed_wal_counts_as_a_failure() {
        assert_eq!(absent_seconds(20, |_| (0, Some(0))), Vec::from_iter(10..20));
    }

    #[test]
    fn short_stalls_and_rare_restarts_never_count() {
        assert_eq!(absent_seconds(1000, |second| (second % 3, Some(1))), NONE);
        assert_eq!(absent_seconds(1000, |second| (0, Some(1 + second / 121))), NONE);
    }
}
