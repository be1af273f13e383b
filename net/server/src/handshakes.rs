//! Rate limiting for the TLS handshakes of accepted connections.
//!
//! Each step processes the handshake bytes that one receive has delivered.
//!
//! One handshake step costs as much CPU time as hundreds of appends, and any unauthenticated client can trigger one. So
//! each event-loop iteration runs at most one step, and both the rate of steps and their share of the shard's time are
//! bounded. Peers have the highest priority, followed by handshakes in progress and then new ones, but no class can
//! starve another. A connection has at most one step queued.

use core::time::Duration;
use std::collections::VecDeque;
use tidelog_connection::SlabKey;
use tidelog_io::Completion;
use tidelog_types::Monotonic;

/// The average interval between two steps, and how far a burst may run ahead of that rate.
const STEP_INTERVAL: Duration = Duration::from_millis(2);
const BURST: Duration = Duration::from_millis(256);
/// Handshakes get at most `1 / TIME_SHARE_DIVISOR` of the shard's time, whatever keys and certificate chains the other
/// ends choose.
const TIME_SHARE_DIVISOR: u32 = 5;
/// The maximum time charged for one step. A step that takes longer must have been preempted.
const STEP_TIME_MAX: Duration = Duration::from_millis(50);
/// The weighted round-robin schedule: the index of the queue that is tried first for each step of a round. Peers get
/// three steps, handshakes in progress two, and new handshakes one.
const SCHEDULE: [usize; 6] = [0, 1, 0, 1, 0, 2];

/// The pending handshake work of one connection.
#[derive(Debug)]
pub(crate) struct HandshakeStep {
    pub(crate) key: SlabKey,
    /// A completed receive, or `None` for the first step, whose bytes are already in the connection's receive buffer.
    /// The connection has no TLS layer yet in that case.
    pub(crate) received: Option<Completion>,
}

/// The queued handshake steps of a shard, and their rate limiter.
#[derive(Debug, Default)]
pub(crate) struct Handshakes {
    /// The queues in order of priority: peers, handshakes in progress, new handshakes.
    queues: [VecDeque<HandshakeStep>; 3],
    queued_steps: usize,
    steps_run: usize,
    /// The time at which the steps run so far are paid off at the allowed rate.
    paid_off_at: Monotonic,
}

impl Handshakes {
    /// Queues a step. `is_peer` is only what the other end claims, because it is not authenticated yet.
    pub(crate) fn push(&mut self, step: HandshakeStep, is_peer: bool) {
        let priority = if is_peer { 0 } else { 1 + usize::from(step.received.is_none()) };
        self.queues[priority].push_back(step);
        self.queued_steps += 1;
    }

    /// Takes a step from the front of a queue if its connection has been closed in the meantime. Such a step does not
    /// count against the rate.
    pub(crate) fn pop_closed(&mut self, is_closed: impl Fn(SlabKey) -> bool) -> Option<HandshakeStep> {
        let step = self.queues.iter_mut().find_map(|queue| queue.pop_front_if(|step| is_closed(step.key)));
        step.inspect(|_| self.queued_steps -= 1)
    }

    /// Takes the step to run in this event-loop iteration, if the rate limit allows one.
    pub(crate) fn pop(&mut self, now: Monotonic) -> Option<HandshakeStep> {
        self.deadline().filter(|at| *at <= now)?;
        self.paid_off_at = self.paid_off_at.max(now).after(STEP_INTERVAL);
        self.queued_steps -= 1;
        self.steps_run = self.steps_run.wrapping_add(1);
        self.queues[SCHEDULE[self.steps_run % SCHEDULE.len()]]
            .pop_front()
            .or_else(|| self.queues.iter_mut().find_map(VecDeque::pop_front))
    }

    /// Charges the measured duration of the last step, less the `STEP_INTERVAL` that [`Self::pop`] has already charged.
    pub(crate) fn record_duration(&mut self, elapsed: Duration) {
        self.paid_off_at = self
            .paid_off_at
            .after((elapsed.min(STEP_TIME_MAX) * TIME_SHARE_DIVISOR).saturating_sub(STEP_INTERVAL));
    }

    /// The time at which the next step may run, if any step is queued.
    #[inline]
    pub(crate) fn deadline(&self) -> Option<Monotonic> {
        (self.queued_steps > 0).then(|| Monotonic(self.paid_off_at.0.saturating_sub(BURST.as_nanos() as u64)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handshake_flood_is_rate_limited_and_peers_have_priority() {
        let mut handshakes = Handshakes::default();
        let now = Monotonic(1 << 40);
        (0..1000).for_each(|key| handshakes.push(HandshakeStep { key: SlabKey(key), received: None }, false));
        // One step, plus a burst of 256 ms at 2 ms per step.
        assert_eq!(std::iter::from_fn(|| handshakes.pop(now)).count(), 129);
        handshakes.push(HandshakeStep { key: SlabKey(5000), received: None }, true);
        assert_eq!(handshakes.deadline(), Some(now.after(STEP_INTERVAL)));
        let next_keys: Vec<_> =
            std::iter::from_fn(|| handshakes.pop(now.after(STEP_INTERVAL))).map(|step| step.key).collect();
        assert_eq!(next_keys, [SlabKey(5000)]);
        assert_eq!(std::iter::from_fn(|| handshakes.pop_closed(|_| true)).count(), 871);
        assert_eq!(handshakes.deadline(), None);
    }

    #[test]
    fn expensive_steps_get_one_fifth_of_shard_time() {
        let mut handshakes = Handshakes::default();
        (0..10_000)
            .for_each(|key| handshakes.push(HandshakeStep { key: SlabKey(key), received: None }, false));
        let step = Duration::from_millis(10);
        let steps = (0..1000).filter_map(|tick| {
            handshakes.pop(Monotonic(0).after(step * tick)).map(|_| handshakes.record_duration(step))
        });
        // One fifth of the 1,000 intervals of 10 ms, plus the initial burst.
        assert_eq!(steps.count(), 205);
    }

    #[test]
    fn fake_peer_sending_single_bytes_does_not_starve_clients() {
        let mut handshakes = Handshakes::default();
        handshakes.push(HandshakeStep { key: SlabKey(1), received: None }, false);
        assert!(SCHEDULE.iter().any(|_| {
            handshakes.push(HandshakeStep { key: SlabKey(2), received: None }, true);
            handshakes.pop(Monotonic(0)).unwrap().key == SlabKey(1)
        }));
    }
}
