//! The health of a disk: stalls without an error, its lower ranking after a stall, and repeated failures.
//!
//! A hanging disk reports nothing, so the shard watches the age of the oldest write that is not durable. A
//! disk whose oldest write is older than the stall time-out is *stalled* until that write is done. Then it is
//! *behind* for a time that doubles with each relapse, up to a limit. Without that time, leadership would
//! return too soon and move back and forth. The consensus core decides what follows
//! ([`tidelog_consensus::DiskState`]). Nothing here reads the disk or waits for it.

use std::collections::VecDeque;
use std::time::Duration;
use tidelog_consensus::{DiskHealth, DiskState};
use tidelog_types::Monotonic;

/// The number of election time-outs for which a disk ranks behind others after its first stall.
const BEHIND_TIMEOUTS: u32 = 10;
/// The maximum number of times that this period doubles.
const DOUBLINGS_MAX: u32 = 6;
/// Failures of the WAL within [`FAILURE_WINDOW`] after which the node stops.
const FAILURES_MAX: usize = 3;
const FAILURE_WINDOW: Duration = Duration::from_secs(600);

/// A change in the health of the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DiskChange {
    /// The disk has stalled.
    Stalled {
        /// The age of the oldest write.
        oldest: Duration,
    },
    /// The disk takes writes again.
    Back {
        /// The duration of the stall.
        stalled: Duration,
        /// The time for which the disk ranks behind others.
        behind: Duration,
    },
}

/// The stall history and current health of a shard's disk.
#[derive(Debug)]
pub(crate) struct DiskMonitor {
    timeout_ns: u64,
    behind_least: Duration,
    /// The number of relapses in a row.
    relapses: u32,
    stalled_since: Option<Monotonic>,
    behind_until: Monotonic,
    /// Another stall before this time is a relapse.
    forgiven_at: Monotonic,
    /// The write that was oldest during a pause of the process, and the time from which its age counts instead.
    excused: Option<(Monotonic, Monotonic)>,
    now: Monotonic,
    oldest: Option<Monotonic>,
    stalls: u64,
    /// The times of the recent failures of the WAL.
    failures: VecDeque<Monotonic>,
}

impl DiskMonitor {
    pub(crate) fn new(stall_timeout: Duration, election_timeout: Duration, now: Monotonic) -> DiskMonitor {
        DiskMonitor {
            timeout_ns: u64::try_from(stall_timeout.as_nanos()).unwrap_or(u64::MAX),
            behind_least: election_timeout * BEHIND_TIMEOUTS,
            relapses: 0,
            stalled_since: None,
            behind_until: now,
            forgiven_at: now,
            excused: None,
            now,
            oldest: None,
            stalls: 0,
            failures: VecDeque::new(),
        }
    }

    /// Restarts the age of the oldest write after a pause of the process, because the WAL may not have seen the disk's
    /// completions yet. Each write is excused only once.
    pub(crate) fn paused(&mut self, now: Monotonic) {
        if let Some(oldest) = self.oldest
            && self.excused.is_none_or(|(write, _)| write != oldest)
        {
            self.excused = Some((oldest, now));
        }
    }

    /// Updates the disk's health. `oldest` is the start time of the oldest write that is not durable.
    pub(crate) fn observe(&mut self, now: Monotonic, oldest: Option<Monotonic>) -> Option<DiskChange> {
        (self.now, self.oldest) = (now, oldest);
        let (age, timeout) = (self.age(), Duration::from_nanos(self.timeout_ns));
        match (self.stalled_since, age >= timeout) {
            (None, true) => {
                self.relapses =
                    if now < self.forgiven_at { (self.relapses + 1).min(DOUBLINGS_MAX) } else { 0 };
                self.stalled_since = Some(now);
                self.stalls += 1;
                Some(DiskChange::Stalled { oldest: age })
            }
            (Some(since), false) => {
                let behind = self.behind_least * (1 << self.relapses);
                self.stalled_since = None;
                self.behind_until = now.after(behind);
                self.forgiven_at = self.behind_until.after(behind);
                Some(DiskChange::Back { stalled: now.since(since) + timeout, behind })
            }
            _ => None,
        }
    }

    /// Follows the oldest write between two calls of [`Self::observe`], which is due at [`Self::deadline`].
    #[inline]
    pub(crate) fn note_oldest(&mut self, oldest: Option<Monotonic>) {
        self.oldest = oldest;
    }

    /// The time from which the age of the oldest write counts.
    fn waits_since(&self) -> Option<Monotonic> {
        self.oldest.map(|oldest| match self.excused {
            Some((write, from)) if write == oldest => from,
            _ => oldest,
        })
    }

    fn age(&self) -> Duration {
        self.waits_since().map_or(Duration::ZERO, |from| self.now.since(from))
    }

    /// Returns the disk's state for the replicas.
    pub(crate) fn disk(&self) -> DiskState {
        let health = match self.stalled_since {
            Some(_) => DiskHealth::Stalled,
            None if self.now < self.behind_until => DiskHealth::Behind,
            None => DiskHealth::Steady,
        };
        DiskState { oldest_ms: millis(self.age()), health }
    }

    /// The time at which the disk would stall if nothing became durable.
    pub(crate) fn deadline(&self) -> Option<Monotonic> {
        let from = self.waits_since().filter(|_| self.stalled_since.is_none())?;
        Some(Monotonic(from.0.saturating_add(self.timeout_ns)))
    }

    /// The age of the oldest write during a stall, otherwise 0.
    pub(crate) fn stalled_ms(&self) -> u64 {
        self.stalled_since.map_or(0, |_| millis(self.age()).max(1))
    }

    /// The remaining time for which the disk ranks behind others.
    pub(crate) fn behind_ms(&self) -> u64 {
        if self.stalled_since.is_some() { 0 } else { millis(self.behind_until.since(self.now)) }
    }

    /// Records a failure of the WAL, and returns whether the node must stop. A lack of space does not count.
    pub(crate) fn failed(&mut self, now: Monotonic, lacks_space: bool) -> bool {
        if !lacks_space {
            self.failures.push_back(now);
        }
        self.failures.retain(|at| now.since(*at) <= FAILURE_WINDOW);
        self.failures.len() >= FAILURES_MAX
    }

    /// The number of failures in the window that ends with the last one.
    #[cfg(test)]
    pub(crate) fn failures(&self) -> usize {
        self.failures.len()
    }

    /// The number of stalls so far.
    pub(crate) fn stalls(&self) -> u64 {
        self.stalls
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    fn at(ms: u64) -> Monotonic {
        Monotonic(ms * MS)
    }

    fn watch() -> DiskMonitor {
        DiskMonitor::new(Duration::from_millis(200), Duration::from_millis(100), at(0))
    }

    /// Stalls the disk at `from` for `ms`, and returns the time for which it ranks behind.
    fn stall(watch: &mut DiskMonitor, from: u64, ms: u64) -> u64 {
        assert_eq!(watch.observe(at(from), Some(at(from))), None);
        assert!(matches!(watch.observe(at(from + ms), Some(at(from))), Some(DiskChange::Stalled { .. })));
        match watch.observe(at(from + ms), None) {
            Some(DiskChange::Back { behind, .. }) => millis(behind),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_write_that_is_too_old_is_a_stall_until_it_is_done() {
        let mut watch = watch();
        assert_eq!(watch.observe(at(10), Some(at(5))), None);
        assert_eq!((watch.disk().oldest_ms, watch.deadline()), (5, Some(at(205))));
        assert_eq!(watch.observe(at(204), Some(at(5))), None);
        assert_eq!(
            watch.observe(at(205), Some(at(5))),
            Some(DiskChange::Stalled { oldest: Duration::from_millis(200) })
        );
        assert_eq!(
            (watch.disk(), watch.deadline()),
            (DiskState { oldest_ms: 200, health: DiskHealth::Stalled }, None)
        );
        assert_eq!(watch.observe(at(300), Some(at(5))), None);
        assert_eq!(watch.stalled_ms(), 295);
        // The oldest write is done, and the next one is younger.
        let back =
            DiskChange::Back { stalled: Duration::from_millis(395), behind: Duration::from_millis(1000) };
        assert_eq!(watch.observe(at(400), Some(at(390))), Some(back));
        assert_eq!(
            (watch.disk(), watch.behind_ms()),
            (DiskState { oldest_ms: 10, health: DiskHealth::Behind }, 1000)
        );
        watch.observe(at(1399), None);
        assert_eq!(watch.disk().health, DiskHealth::Behind);
        watch.observe(at(1400), None);
        assert_eq!((watch.disk(), watch.stalled_ms(), watch.stalls()), (DiskState::default(), 0, 1));
    }

    #[test]
    fn relapses_double_the_time_behind_up_to_a_cap_and_are_forgiven() {
        let mut watch = watch();
        let mut now = 1000;
        let mut behind = 1000;
        for _ in 0..10 {
            assert_eq!(stall(&mut watch, now, 300), behind);
            now += 300 + behind + behind / 2; // within the same time again
            behind = (2 * behind).min(64_000);
        }
        now += 2 * 64_000;
        assert_eq!(stall(&mut watch, now, 300), 1000);
    }

    #[test]
    fn the_third_failure_within_ten_minutes_is_fatal() {
        let mut watch = watch();
        assert!(!watch.failed(at(0), false) && !watch.failed(at(1000), false));
        assert!(!watch.failed(at(2000), true), "a lack of space does not count");
        assert!(!watch.failed(at(600_001), false), "the first one is forgotten");
        assert!(watch.failed(at(601_000), false));
    }

    #[test]
    fn a_pause_excuses_a_write_once() {
        let mut watch = watch();
        watch.observe(at(10), Some(at(10)));
        watch.paused(at(500));
        assert_eq!(watch.observe(at(500), Some(at(10))), None, "its end may not have been told yet");
        watch.paused(at(800));
        assert!(
            matches!(watch.observe(at(800), Some(at(10))), Some(DiskChange::Stalled { .. })),
            "300 ms later it has been"
        );
    }
}
