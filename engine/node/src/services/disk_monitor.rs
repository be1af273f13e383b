//! Monitors the health of a disk: stalls that produce no error, deprioritization after a stall, and repeated failures.
//!
//! A hung disk reports nothing, so the shard watches the age of the oldest write that is not yet durable. If that write
//! is older than the stall timeout, the disk is *stalled* until the write completes. Afterwards the disk is
//! *deprioritized*, which makes its replicas the last choice for leadership, for a period that doubles with each
//! repeated stall, up to a limit. Without that period, leadership would return too soon and flap. The consensus crate
//! decides on the consequences ([`tidelog_consensus::DiskState`]). This module never reads the disk or waits for it.

use std::collections::VecDeque;
use std::time::Duration;
use tidelog_consensus::{DiskHealth, DiskState};
use tidelog_types::Monotonic;

/// The number of election timeouts for which a disk is deprioritized after its first stall.
const DEPRIORITIZED_TIMEOUTS: u32 = 10;
/// The maximum number of times that the deprioritization period doubles.
const DOUBLINGS_MAX: u32 = 6;
/// The number of WAL failures within [`FAILURE_WINDOW`] at which the node stops.
const FAILURES_MAX: usize = 3;
const FAILURE_WINDOW: Duration = Duration::from_secs(600);

/// A change in the health of the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DiskChange {
    /// The disk has stalled.
    Stalled {
        /// The age of the oldest write.
        oldest_write_age: Duration,
    },
    /// The disk completes writes again.
    Recovered {
        /// The duration of the stall.
        stalled_for: Duration,
        /// The time for which the disk is now deprioritized.
        deprioritized_for: Duration,
    },
}

/// The stall history and current health of a shard's disk.
#[derive(Debug)]
pub(crate) struct DiskMonitor {
    stall_timeout_ns: u64,
    deprioritized_period_min: Duration,
    /// The number of consecutive repeated stalls, which is how often the deprioritization period is doubled.
    repeated_stalls: u32,
    stalled_since: Option<Monotonic>,
    deprioritized_until: Monotonic,
    /// Another stall before this time counts as a repeated stall.
    backoff_reset_at: Monotonic,
    /// After a process pause: the start time of the write that was oldest then, and the time from which its age counts
    /// instead.
    age_reset: Option<(Monotonic, Monotonic)>,
    /// The time of the last call to [`Self::observe`].
    now: Monotonic,
    /// The start time of the oldest write that is not yet durable.
    oldest_write: Option<Monotonic>,
    stall_count: u64,
    /// The times of recent WAL failures.
    failures: VecDeque<Monotonic>,
}

impl DiskMonitor {
    pub(crate) fn new(stall_timeout: Duration, election_timeout: Duration, now: Monotonic) -> DiskMonitor {
        DiskMonitor {
            stall_timeout_ns: u64::try_from(stall_timeout.as_nanos()).unwrap_or(u64::MAX),
            deprioritized_period_min: election_timeout * DEPRIORITIZED_TIMEOUTS,
            repeated_stalls: 0,
            stalled_since: None,
            deprioritized_until: now,
            backoff_reset_at: now,
            age_reset: None,
            now,
            oldest_write: None,
            stall_count: 0,
            failures: VecDeque::new(),
        }
    }

    /// Resets the age of the oldest write after the process was paused, because the WAL may not have seen the disk's
    /// completions yet. The age of each write is reset only once.
    pub(crate) fn on_process_pause(&mut self, now: Monotonic) {
        if let Some(oldest_write) = self.oldest_write
            && self.age_reset.is_none_or(|(reset_write, _)| reset_write != oldest_write)
        {
            self.age_reset = Some((oldest_write, now));
        }
    }

    /// Updates the disk's health. `oldest_write` is the start time of the oldest write that is not yet durable.
    pub(crate) fn observe(&mut self, now: Monotonic, oldest_write: Option<Monotonic>) -> Option<DiskChange> {
        (self.now, self.oldest_write) = (now, oldest_write);
        let (age, timeout) = (self.oldest_write_age(), Duration::from_nanos(self.stall_timeout_ns));
        match (self.stalled_since, age >= timeout) {
            (None, true) => {
                self.repeated_stalls = if now < self.backoff_reset_at {
                    (self.repeated_stalls + 1).min(DOUBLINGS_MAX)
                } else {
                    0
                };
                self.stalled_since = Some(now);
                self.stall_count += 1;
                Some(DiskChange::Stalled { oldest_write_age: age })
            }
            (Some(since), false) => {
                let deprioritized_for = self.deprioritized_period_min * (1 << self.repeated_stalls);
                self.stalled_since = None;
                self.deprioritized_until = now.after(deprioritized_for);
                self.backoff_reset_at = self.deprioritized_until.after(deprioritized_for);
                Some(DiskChange::Recovered { stalled_for: now.since(since) + timeout, deprioritized_for })
            }
            _ => None,
        }
    }

    /// Updates the oldest write between calls of [`Self::observe`], which must be called again at [`Self::deadline`].
    #[inline]
    pub(crate) fn set_oldest_write(&mut self, oldest_write: Option<Monotonic>) {
        self.oldest_write = oldest_write;
    }

    /// The time from which the age of the oldest write counts.
    fn pending_since(&self) -> Option<Monotonic> {
        self.oldest_write.map(|oldest_write| match self.age_reset {
            Some((reset_write, from)) if reset_write == oldest_write => from,
            _ => oldest_write,
        })
    }

    fn oldest_write_age(&self) -> Duration {
        self.pending_since().map_or(Duration::ZERO, |from| self.now.since(from))
    }

    /// Returns the disk's state for the replicas.
    pub(crate) fn disk_state(&self) -> DiskState {
        let health = match self.stalled_since {
            Some(_) => DiskHealth::Stalled,
            None if self.now < self.deprioritized_until => DiskHealth::Deprioritized,
            None => DiskHealth::Steady,
        };
        DiskState { oldest_write_age_ms: millis(self.oldest_write_age()), health }
    }

    /// The time at which the disk counts as stalled, unless its oldest write becomes durable first.
    pub(crate) fn deadline(&self) -> Option<Monotonic> {
        let from = self.pending_since().filter(|_| self.stalled_since.is_none())?;
        Some(Monotonic(from.0.saturating_add(self.stall_timeout_ns)))
    }

    /// The age of the oldest write during a stall, otherwise 0.
    pub(crate) fn stalled_ms(&self) -> u64 {
        self.stalled_since.map_or(0, |_| millis(self.oldest_write_age()).max(1))
    }

    /// The remaining time for which the disk is deprioritized.
    pub(crate) fn deprioritized_ms(&self) -> u64 {
        if self.stalled_since.is_some() { 0 } else { millis(self.deprioritized_until.since(self.now)) }
    }

    /// Records a WAL failure, and returns whether the node must stop. Running out of space does not count as a failure.
    pub(crate) fn record_failure(&mut self, now: Monotonic, is_out_of_space: bool) -> bool {
        if !is_out_of_space {
            self.failures.push_back(now);
        }
        self.failures.retain(|at| now.since(*at) <= FAILURE_WINDOW);
        self.failures.len() >= FAILURES_MAX
    }

    /// The number of failures in the window that ends with the latest failure.
    #[cfg(test)]
    pub(crate) fn failures(&self) -> usize {
        self.failures.len()
    }

    /// The number of stalls so far.
    pub(crate) fn stalls(&self) -> u64 {
        self.stall_count
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NANOS_PER_MS: u64 = 1_000_000;

    fn at(ms: u64) -> Monotonic {
        Monotonic(ms * NANOS_PER_MS)
    }

    /// A monitor with a stall timeout of 200 ms and an election timeout of 100 ms, so that the first stall
    /// deprioritizes the disk for 1000 ms.
    fn new_monitor() -> DiskMonitor {
        DiskMonitor::new(Duration::from_millis(200), Duration::from_millis(100), at(0))
    }

    /// Stalls the disk at `from_ms` for `duration_ms`, and returns the milliseconds for which it is then deprioritized.
    fn stall(monitor: &mut DiskMonitor, from_ms: u64, duration_ms: u64) -> u64 {
        assert_eq!(monitor.observe(at(from_ms), Some(at(from_ms))), None);
        assert!(matches!(
            monitor.observe(at(from_ms + duration_ms), Some(at(from_ms))),
            Some(DiskChange::Stalled { .. })
        ));
        match monitor.observe(at(from_ms + duration_ms), None) {
            Some(DiskChange::Recovered { deprioritized_for, .. }) => millis(deprioritized_for),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn overdue_write_stalls_disk_until_it_completes() {
        let mut monitor = new_monitor();
        assert_eq!(monitor.observe(at(10), Some(at(5))), None);
        assert_eq!((monitor.disk_state().oldest_write_age_ms, monitor.deadline()), (5, Some(at(205))));
        assert_eq!(monitor.observe(at(204), Some(at(5))), None);
        assert_eq!(
            monitor.observe(at(205), Some(at(5))),
            Some(DiskChange::Stalled { oldest_write_age: Duration::from_millis(200) })
        );
        assert_eq!(
            (monitor.disk_state(), monitor.deadline()),
            (DiskState { oldest_write_age_ms: 200, health: DiskHealth::Stalled }, None)
        );
        assert_eq!(monitor.observe(at(300), Some(at(5))), None);
        assert_eq!(monitor.stalled_ms(), 295);
        // The oldest write has completed, and the next write is more recent.
        let recovered = DiskChange::Recovered {
            stalled_for: Duration::from_millis(395),
            deprioritized_for: Duration::from_millis(1000),
        };
        assert_eq!(monitor.observe(at(400), Some(at(390))), Some(recovered));
        assert_eq!(
            (monitor.disk_state(), monitor.deprioritized_ms()),
            (DiskState { oldest_write_age_ms: 10, health: DiskHealth::Deprioritized }, 1000)
        );
        monitor.observe(at(1399), None);
        assert_eq!(monitor.disk_state().health, DiskHealth::Deprioritized);
        monitor.observe(at(1400), None);
        assert_eq!(
            (monitor.disk_state(), monitor.stalled_ms(), monitor.stalls()),
            (DiskState::default(), 0, 1)
        );
    }

    #[test]
    fn repeated_stalls_double_deprioritization_up_to_cap_then_reset() {
        let mut monitor = new_monitor();
        let mut now = 1000;
        let mut deprioritized_for = 1000;
        for _ in 0..10 {
            assert_eq!(stall(&mut monitor, now, 300), deprioritized_for);
            now += 300 + deprioritized_for + deprioritized_for / 2; // before the backoff resets
            deprioritized_for = (2 * deprioritized_for).min(64_000);
        }
        now += 2 * 64_000;
        assert_eq!(stall(&mut monitor, now, 300), 1000);
    }

    #[test]
    fn third_failure_within_ten_minutes_is_fatal() {
        let mut monitor = new_monitor();
        assert!(!monitor.record_failure(at(0), false) && !monitor.record_failure(at(1000), false));
        assert!(!monitor.record_failure(at(2000), true), "running out of space does not count");
        assert!(!monitor.record_failure(at(600_001), false), "the first failure has left the window");
        assert!(monitor.record_failure(at(601_000), false));
    }

    #[test]
    fn process_pause_resets_write_age_only_once() {
        let mut monitor = new_monitor();
        monitor.observe(at(10), Some(at(10)));
        monitor.on_process_pause(at(500));
        assert_eq!(monitor.observe(at(500), Some(at(10))), None, "the completion may not have been seen yet");
        monitor.on_process_pause(at(800));
        assert!(
            matches!(monitor.observe(at(800), Some(at(10))), Some(DiskChange::Stalled { .. })),
            "300 ms later the completion would have been seen"
        );
    }
}
