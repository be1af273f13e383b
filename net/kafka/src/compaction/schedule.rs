//! The timing of compaction: [`Schedule`] says when to look at a partition, [`Lane`] which cycles wait for each other,
//! and [`Throttle`] how fast they may proceed. None of them does I/O or reads a clock.

use super::policy::{Backlog, Policy, SETTLE_TIME};
use std::time::Duration;
use tidelog_types::{Generation, Index, Monotonic, Offset, ReplicatedMs};

/// The longest pause after failed cycles. Each of them may have read the whole partition.
const BACKOFF_MAX: Duration = Duration::from_secs(600);
/// The longest pause while the dirty records are too young.
const LAG_PAUSE_MAX: Duration = Duration::from_secs(600);
/// How far the throttle lets a cycle catch up after it has been slower than the rate.
const BURST: Duration = Duration::from_millis(50);

/// A class of cycles with a similar amount of work. Each lane runs one cycle at a time, and the lanes run concurrently,
/// so a partition waits only for others of about its own size.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Lane(u32);

impl Lane {
    pub(super) const ALL: [Lane; 4] = [Lane(0), Lane(1), Lane(2), Lane(3)];

    /// The work after which a cycle must leave this lane: 128 MiB, 2 GiB, 32 GiB, and no limit.
    pub(super) fn work_bytes_max(self) -> u64 {
        if Lane::ALL.last() == Some(&self) { u64::MAX } else { 128 << 20 << (4 * self.0) }
    }

    /// Returns the first lane that allows twice the expected work.
    fn for_work(bytes: u64) -> Lane {
        let fits = |lane: &Lane| bytes.saturating_mul(2) <= lane.work_bytes_max();
        Lane::ALL.into_iter().find(fits).expect("the last lane has no limit")
    }
}

/// The place of a partition whose cycle is due or running.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Turn {
    pub(super) lane: Lane,
    pub(super) deadline: Monotonic,
}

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
    /// The version of the log's settings, and the generation in which this node leads.
    key: (u64, Generation),
    not_before: Monotonic,
    failures: u32,
    observation: Option<Observation>,
    turn: Option<Turn>,
    /// The work of the last attempt. Compressed batches can make it far greater than the partition's size suggests.
    last_work_bytes: u64,
}

impl Schedule {
    /// Whether the partition has changed since it was observed, or enough time has passed to make a cycle due.
    pub(super) fn needs_inspection(
        &mut self,
        policy: &Policy,
        key: (u64, Generation),
        high_water: Index,
        now: Monotonic,
    ) -> bool {
        if self.turn.is_some() {
            return false;
        } else if self.key != key {
            *self = Schedule { key, last_work_bytes: self.last_work_bytes, ..Schedule::default() };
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

    pub(super) fn turn(&self) -> Option<Turn> {
        self.turn
    }

    /// Queues a cycle for a partition of `bytes`, which it reads twice and copies at most once.
    pub(super) fn on_due(&mut self, bytes: u64, deadline: Monotonic) {
        let lane = Lane::for_work(bytes.saturating_mul(3).max(self.last_work_bytes));
        self.turn = Some(Turn { lane, deadline });
    }

    /// Ends the partition's turn. Returns `false` if it has exceeded the work that its lane allows, and so has got a
    /// turn in a later lane instead.
    pub(super) fn end_turn(&mut self, work_bytes: u64) -> bool {
        let exceeded = self.turn.take().filter(|turn| work_bytes > turn.lane.work_bytes_max());
        self.last_work_bytes = work_bytes;
        exceeded.inspect(|turn| self.on_due(0, turn.deadline)).is_none()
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
