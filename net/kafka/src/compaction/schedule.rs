//! The timing of compaction: [`Schedule`] says when to look at a partition, and [`Throttle`] how fast a cycle may
//! proceed. Neither does I/O or reads a clock.

use super::policy::{Backlog, Policy, SETTLE_TIME};
use std::time::Duration;
use tidelog_types::{Index, Monotonic, Offset, ReplicatedMs};

/// The longest pause after failed cycles. Each of them may have left a copy of the set on the disks.
const BACKOFF_MAX: Duration = Duration::from_secs(3600);
/// The longest pause while the dirty records are too young.
const LAG_PAUSE_MAX: Duration = Duration::from_secs(600);
/// How far the throttle lets a cycle catch up after it has been slower than the rate.
const BURST: Duration = Duration::from_millis(50);

/// A partition as it was at one moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Observation {
    pub(super) at: Monotonic,
    /// The partition's replicated time at that moment.
    pub(super) time: ReplicatedMs,
    pub(super) high_water: Index,
    /// The time until a cursor expires, which changes the backlog without a new entry.
    pub(super) valid_for: Option<Duration>,
    pub(super) backlog: Backlog,
}

/// The state of one partition that this node leads. An idle partition costs no request, however long it has to wait for
/// its next cycle.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    settings_version: u64,
    not_before: Monotonic,
    failures: u32,
    observation: Option<Observation>,
    /// See [`Backlog::end_at_last_cycle`].
    pub(super) end_at_last_cycle: Offset,
}

impl Schedule {
    /// Whether the partition has changed since it was observed, or enough time has passed to make a cycle due.
    pub(super) fn needs_inspection(
        &mut self,
        (policy, settings_version): (&Policy, u64),
        high_water: Index,
        now: Monotonic,
    ) -> bool {
        if self.settings_version != settings_version {
            *self = Schedule { settings_version, ..Schedule::default() };
        }
        now >= self.not_before
            && self.observation.is_none_or(|seen| {
                let elapsed = now.since(seen.at);
                let time = ReplicatedMs(seen.time.0.saturating_add(elapsed.as_millis() as u64));
                seen.high_water != high_water
                    || seen.valid_for.is_some_and(|valid_for| elapsed >= valid_for)
                    || policy.is_due(&seen.backlog, time)
            })
    }

    /// Returns the append time of the first dirty record, if that record was also the first at the last observation.
    pub(super) fn oldest_dirty(&self, offset: Offset) -> Option<ReplicatedMs> {
        self.observation.filter(|seen| seen.backlog.dirty.start == offset)?.backlog.oldest_dirty
    }

    /// Records an observation that does not call for a cycle.
    pub(super) fn on_idle(&mut self, observation: Observation, now: Monotonic) {
        (self.observation, self.not_before) = (Some(observation), now.after(SETTLE_TIME));
    }

    /// Records that a cycle would be due if more of the dirty records were old enough. Finding that out takes a read.
    pub(super) fn on_too_young(&mut self, observation: Observation, policy: &Policy, now: Monotonic) {
        let pause = Duration::from_millis(policy.lag_ms() / 16).clamp(SETTLE_TIME, LAG_PAUSE_MAX);
        (self.observation, self.not_before) = (Some(observation), now.after(pause));
    }

    /// Records a successful cycle. The pause lets the next cycle see the records up to this cycle's entries, and so
    /// release them.
    pub(super) fn on_compacted(&mut self, now: Monotonic) {
        (self.observation, self.failures, self.not_before) = (None, 0, now.after(SETTLE_TIME));
    }

    /// Records a failure, and returns how many there have been since the last successful cycle.
    pub(super) fn on_failed(&mut self, now: Monotonic) -> u32 {
        let pause = SETTLE_TIME.saturating_mul(2u32.saturating_pow(self.failures)).min(BACKOFF_MAX);
        (self.observation, self.not_before) = (None, now.after(pause));
        self.failures = self.failures.saturating_add(1);
        self.failures
    }
}

/// Limits the bytes that the cycles of one node read and append.
#[derive(Debug)]
pub(super) struct Throttle {
    bytes_per_second: u64,
    /// The time up to which the rate has been used.
    used_until: Monotonic,
}

impl Throttle {
    pub(super) fn new(bytes_per_second: u64) -> Throttle {
        Throttle { bytes_per_second: bytes_per_second.max(1), used_until: Monotonic(0) }
    }

    /// Accounts for `bytes`, and returns how long to pause.
    pub(super) fn charge(&mut self, bytes: usize, now: Monotonic) -> Duration {
        let cost = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        self.used_until = self.used_until.max(now).after(cost);
        self.used_until.since(now.after(BURST))
    }
}
