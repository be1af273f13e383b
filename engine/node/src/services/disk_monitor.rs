//! Monitors the health of a disk: lag and stalls, which produce no error, the deprioritization after them, and repeated
//! failures.
//!
//! A hung disk reports nothing, so the shard watches the age of the oldest write that is not yet durable. If that write
//! is older than the stall timeout, the disk is *stalled* until the write completes. Afterwards the disk is
//! *deprioritized*, which makes its replicas the last choice for leadership, for a period that doubles with each
//! repeated stall, up to a limit. Without that period, leadership would return too soon and flap. The consensus crate
//! decides on the consequences ([`tidelog_consensus::DiskState`]). This module never reads the disk or waits for it.
//!
//! A leader notices trouble much earlier, because it can compare: the disk *lags* if a write has been pending several
//! times as long as the followers need to commit an entry without it. The comparison uses only this node's clock, and
//! finds no lag among disks that are equally slow. If the WAL has no room for such an entry, the write is compared with
//! the previous write instead. A disk that has lagged is deprioritized as after a stall, and stays so for as long as
//! its writes remain slow.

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

/// The minimum age of a write at which the disk lags. The jitter of a healthy disk stays well below it.
const LAG_MIN: Duration = Duration::from_millis(150);
/// The minimum while writers wait for room in the WAL. It is lower, because every further millisecond adds to their
/// latency.
const BLOCKING_LAG_MIN: Duration = Duration::from_millis(25);
/// A disk lags if the age of its oldest write is this many times the latency of a commit by the followers alone. A
/// record may wait for two writes here and for only one at a follower, so equally slow disks reach a factor of 2.
const LAG_FACTOR: u32 = 4;
/// After a stall that the disks share, they resume at slightly different times. So a write must remain pending after
/// the followers' commit, for the length of the stall until then divided by this number.
const RESUME_SKEW_DIVISOR: u32 = 4;

/// The commit of an entry that the leader's own disk has yet to write.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RemoteCommit {
    pub(crate) at: Monotonic,
    /// The time from the proposal to the commit.
    pub(crate) latency: Duration,
    /// The age of the leader's oldest write at the commit. That write may have completed by the time of the comparison.
    pub(crate) oldest_write_age: Duration,
}

/// Compares the oldest pending write with the commits that did not need it.
#[derive(Debug, Default)]
struct LagDetector {
    /// The start of the oldest pending write, and the lowest latency of a commit since then.
    fastest: Option<(Monotonic, Duration)>,
    /// The time that the write before it took.
    previous_write: Duration,
    /// The start of the oldest pending write, and the age at which it lags because of a late commit.
    overtaken: Option<(Monotonic, Duration)>,
    /// The time at which the disk lags if nothing changes.
    deadline: Option<Monotonic>,
}

impl LagDetector {
    /// Returns whether the disk lags, given a write that has been pending `since` that time.
    fn check(
        &mut self,
        (since, now): (Monotonic, Monotonic),
        commit: Option<RemoteCommit>,
        is_bottleneck: impl FnOnce() -> bool,
    ) -> bool {
        let commit = commit.filter(|commit| commit.at >= since);
        let earlier_latency = self.fastest.filter(|(start, _)| *start == since).map(|(_, latency)| latency);
        let latency = earlier_latency.into_iter().chain(commit.map(|commit| commit.latency)).min();
        self.fastest = latency.map(|latency| (since, latency));
        // An early commit does not show that the followers' disks still work, because they may share a device that has
        // stalled since. So the commit must have happened when the write was already old.
        let lagging_age = commit.and_then(|commit| {
            let age = commit.at.since(since);
            let lagging_age = age + age.max(commit.oldest_write_age) / RESUME_SKEW_DIVISOR;
            (lagging_age >= LAG_MIN && age >= commit.latency * LAG_FACTOR).then_some((since, lagging_age))
        });
        self.overtaken = self.overtaken.filter(|(start, _)| *start == since).or(lagging_age);
        // While the WAL has no room, there can be no further commit, so an earlier commit counts too. If the room ran
        // out before any commit, the disk can only be compared with itself, which is weaker evidence.
        let age_max = match latency {
            Some(latency) => BLOCKING_LAG_MIN.max(latency * LAG_FACTOR),
            None => LAG_MIN.max(self.previous_write * LAG_FACTOR),
        };
        let ages = [self.overtaken.map(|(_, age)| age), is_bottleneck().then_some(age_max)];
        let lags_at = ages.into_iter().flatten().min().map(|age| since.after(age));
        self.deadline = lags_at.filter(|at| now < *at);
        lags_at.is_some_and(|at| now >= at)
    }
}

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
    lag: LagDetector,
    /// While the disk lags, the age of the oldest write at which that was detected.
    lag_age: Option<Duration>,
    /// Whether the disk has lagged, and has been deprioritized ever since.
    has_lagged: bool,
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
            lag: LagDetector::default(),
            lag_age: None,
            has_lagged: false,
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
        if let Some(completed) = self.oldest_write.filter(|started_at| Some(*started_at) != oldest_write) {
            self.lag.previous_write = now.since(completed);
        }
        (self.now, self.oldest_write) = (now, oldest_write);
        let age = self.oldest_write_age();
        let timeout = Duration::from_nanos(self.stall_timeout_ns);
        self.has_lagged = self.is_lagging() || self.has_lagged && now < self.deprioritized_until;
        if self.is_lagging() || self.has_lagged && age >= LAG_MIN {
            self.deprioritize();
        }
        self.lag_age.take_if(|lag_age| age < *lag_age / 2);
        match (self.stalled_since, age >= timeout) {
            (None, true) => {
                self.count_incident();
                self.stalled_since = Some(now);
                self.stall_count += 1;
                Some(DiskChange::Stalled { oldest_write_age: age })
            }
            (Some(since), false) => {
                let deprioritized_for = self.deprioritize();
                self.stalled_since = None;
                Some(DiskChange::Recovered { stalled_for: now.since(since) + timeout, deprioritized_for })
            }
            _ => None,
        }
    }

    /// Compares the disk with those of the followers, after [`Self::observe`]. `commit` is the fastest commit without
    /// this disk since the last call, and `is_bottleneck` returns whether writers wait for this disk alone. Returns
    /// `true` if the disk has begun to lag.
    pub(crate) fn check_lag(
        &mut self,
        commit: Option<RemoteCommit>,
        is_bottleneck: impl FnOnce() -> bool,
    ) -> bool {
        self.lag.deadline = None;
        let Some(since) = self.pending_since().filter(|_| !self.is_lagging()) else { return false };
        let has_begun = self.lag.check((since, self.now), commit, is_bottleneck);
        if has_begun {
            self.count_incident();
            self.deprioritize();
            self.lag_age = Some(self.oldest_write_age());
        }
        has_begun
    }

    /// Whether the disk is much slower than those of the followers, so that they should lead.
    pub(crate) const fn is_lagging(&self) -> bool {
        self.lag_age.is_some()
    }

    /// Advances the backoff for a stall or a lag that begins now, unless the disk is already stalled or lagging.
    fn count_incident(&mut self) {
        if !self.is_lagging() && self.stalled_since.is_none() {
            let is_repeated = self.now < self.backoff_reset_at;
            self.repeated_stalls =
                if is_repeated { (self.repeated_stalls + 1).min(DOUBLINGS_MAX) } else { 0 };
        }
    }

    /// Starts the deprioritization period now, and returns its length.
    fn deprioritize(&mut self) -> Duration {
        let period = self.deprioritized_period_min * (1 << self.repeated_stalls);
        self.deprioritized_until = self.now.after(period);
        self.backoff_reset_at = self.deprioritized_until.after(period);
        period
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

    /// The time at which the disk counts as lagging or stalled, unless its oldest write becomes durable first.
    pub(crate) fn deadline(&self) -> Option<Monotonic> {
        let from = self.pending_since().filter(|_| self.stalled_since.is_none())?;
        let stalls_at = Monotonic(from.0.saturating_add(self.stall_timeout_ns));
        Some(self.lag.deadline.map_or(stalls_at, |lags_at| lags_at.min(stalls_at)))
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

    fn commit(at_ms: u64, latency_ms: u64) -> Option<RemoteCommit> {
        let latency = Duration::from_millis(latency_ms);
        Some(RemoteCommit { at: at(at_ms), latency, oldest_write_age: Duration::ZERO })
    }

    /// Observes a write that has been pending since `since_ms`, and returns whether the disk lags.
    fn lags(
        monitor: &mut DiskMonitor,
        (since_ms, now_ms): (u64, u64),
        commit: Option<RemoteCommit>,
        is_bottleneck: bool,
    ) -> bool {
        monitor.observe(at(now_ms), Some(at(since_ms)));
        monitor.check_lag(commit, || is_bottleneck);
        monitor.is_lagging()
    }

    #[test]
    fn disk_lags_only_behind_followers_that_are_much_faster_now() {
        let mut monitor = new_monitor();
        assert!(!lags(&mut monitor, (0, 90), commit(90, 1), false), "this is ordinary jitter");
        assert!(!lags(&mut monitor, (0, 120), commit(120, 60), false), "the followers are equally slow");
        assert!(!lags(&mut monitor, (0, 150), None, false), "the followers may have stalled since");
        assert!(
            !lags(&mut monitor, (0, 152), commit(152, 30), false),
            "they may have resumed a moment earlier"
        );
        assert_eq!(monitor.deadline(), Some(at(190)));
        assert!(lags(&mut monitor, (0, 190), commit(190, 1), false));
        assert_eq!(monitor.disk_state().health, DiskHealth::Deprioritized);
        assert!(!lags(&mut monitor, (195, 199), None, false), "the next write is prompt");
    }

    /// Seed 31266: when the leader's disk resumed, a younger write became the oldest, and was allowed a smaller skew.
    #[test]
    fn skew_after_a_shared_stall_follows_the_whole_stall() {
        let mut monitor = new_monitor();
        let commit = commit(280, 5)
            .map(|commit| RemoteCommit { oldest_write_age: Duration::from_millis(280), ..commit });
        assert!(!lags(&mut monitor, (155, 315), commit, false));
        assert_eq!(monitor.deadline(), Some(at(350)));
    }

    #[test]
    fn disk_lags_early_if_writers_wait_for_it_alone() {
        let mut monitor = new_monitor();
        assert!(!lags(&mut monitor, (0, 10), commit(8, 2), true));
        assert_eq!(monitor.deadline(), Some(at(25)));
        assert!(!lags(&mut monitor, (0, 25), None, false), "the followers are busy too");
        assert!(!lags(&mut monitor, (26, 60), None, true), "no commit has overtaken this write");
        assert!(lags(&mut monitor, (26, 61), commit(61, 2), true));
    }

    #[test]
    fn disk_is_compared_with_its_previous_write_if_writers_wait_before_any_commit() {
        let mut monitor = new_monitor();
        assert!(!lags(&mut monitor, (0, 100), None, true));
        assert_eq!(monitor.deadline(), Some(at(150)));
        assert!(!lags(&mut monitor, (100, 100), None, true));
        assert!(!lags(&mut monitor, (100, 499), None, true), "the previous write took 100 ms");
        assert!(!lags(&mut monitor, (100, 500), None, false), "no writer waits for this disk alone");
        assert!(lags(&mut monitor, (100, 500), None, true));
    }

    #[test]
    fn disk_that_has_lagged_stays_deprioritized_while_its_writes_are_slow() {
        let mut monitor = new_monitor();
        assert!(lags(&mut monitor, (0, 150), commit(120, 1), false));
        for now in (200..5000).step_by(500) {
            monitor.observe(at(now), None);
            monitor.observe(at(now + 150), Some(at(now)));
            assert_eq!(
                (monitor.is_lagging(), monitor.disk_state().health),
                (false, DiskHealth::Deprioritized)
            );
        }
        monitor.observe(at(6000), None);
        monitor.observe(at(6150), Some(at(6000)));
        assert_eq!(monitor.disk_state().health, DiskHealth::Steady);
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
