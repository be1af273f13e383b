//! The TLS handshakes of accepted connections, which wait here for their share of the shard's time.
//!
//! A step of a handshake costs as much as hundreds of appends, and anybody can ask for one. So a turn runs one step, and
//! their rate and their time are bounded. Peers go first, then the handshakes that have begun, but no kind can
//! starve another. A connection has at most one step here.

use core::time::Duration;
use std::collections::VecDeque;
use tidelog_connection::SlabKey;
use tidelog_io::Completion;
use tidelog_types::Monotonic;

/// The mean time between two steps, and the time that may be used in advance.
const STEP_EVERY: Duration = Duration::from_millis(2);
const BURST: Duration = Duration::from_millis(256);
/// Handshakes get one part in this many of the shard's time, whatever keys and chains the other ends choose.
const TIME_PARTS: u32 = 5;
/// A step that takes longer was interrupted.
const STEP_MAX: Duration = Duration::from_millis(50);
/// The queue that is asked first for each step of a round.
const SHARES: [usize; 6] = [0, 1, 0, 1, 0, 2];

/// The work that waits for a connection.
#[derive(Debug)]
pub(crate) struct HandshakeStep {
    pub(crate) key: SlabKey,
    /// A completed receive. With `None`, the first bytes are in the pipe, which has no layer yet.
    pub(crate) received: Option<Completion>,
}

#[derive(Debug, Default)]
pub(crate) struct Handshakes {
    /// The most urgent queue is first.
    queues: [VecDeque<HandshakeStep>; 3],
    waiting: usize,
    steps: usize,
    /// The time at which the rate has covered the steps so far.
    paid_at: Monotonic,
}

impl Handshakes {
    /// Queues a step. `is_peer` is only the claim of the other end.
    pub(crate) fn push(&mut self, step: HandshakeStep, is_peer: bool) {
        let rank = if is_peer { 0 } else { 1 + usize::from(step.received.is_none()) };
        self.queues[rank].push_back(step);
        self.waiting += 1;
    }

    /// Takes an oldest step whose connection has ended meanwhile. It costs nothing.
    pub(crate) fn pop_ended(&mut self, has_ended: impl Fn(SlabKey) -> bool) -> Option<HandshakeStep> {
        let step = self.queues.iter_mut().find_map(|queue| queue.pop_front_if(|step| has_ended(step.key)));
        step.inspect(|_| self.waiting -= 1)
    }

    /// Takes the step of this turn.
    pub(crate) fn pop(&mut self, now: Monotonic) -> Option<HandshakeStep> {
        self.deadline().filter(|at| *at <= now)?;
        self.paid_at = self.paid_at.max(now).after(STEP_EVERY);
        self.waiting -= 1;
        self.steps = self.steps.wrapping_add(1);
        self.queues[SHARES[self.steps % SHARES.len()]]
            .pop_front()
            .or_else(|| self.queues.iter_mut().find_map(VecDeque::pop_front))
    }

    /// Counts the real time of the last step.
    pub(crate) fn took(&mut self, time: Duration) {
        self.paid_at = self.paid_at.after((time.min(STEP_MAX) * TIME_PARTS).saturating_sub(STEP_EVERY));
    }

    /// The time of the next step, if one waits.
    #[inline]
    pub(crate) fn deadline(&self) -> Option<Monotonic> {
        (self.waiting > 0).then(|| Monotonic(self.paid_at.0.saturating_sub(BURST.as_nanos() as u64)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_storm_is_served_at_a_bounded_rate_and_a_peer_overtakes_it() {
        let (mut handshakes, now) = (Handshakes::default(), Monotonic(1 << 40));
        (0..1000).for_each(|key| handshakes.push(HandshakeStep { key: SlabKey(key), received: None }, false));
        assert_eq!(std::iter::from_fn(|| handshakes.pop(now)).count(), 129);
        handshakes.push(HandshakeStep { key: SlabKey(5000), received: None }, true);
        assert_eq!(handshakes.deadline(), Some(now.after(STEP_EVERY)));
        let next: Vec<_> =
            std::iter::from_fn(|| handshakes.pop(now.after(STEP_EVERY))).map(|step| step.key).collect();
        assert_eq!(next, [SlabKey(5000)]);
        assert_eq!(std::iter::from_fn(|| handshakes.pop_ended(|_| true)).count(), 871);
        assert_eq!(handshakes.deadline(), None);
    }

    #[test]
    fn costly_steps_get_a_fifth_of_the_time() {
        let mut handshakes = Handshakes::default();
        (0..10_000)
            .for_each(|key| handshakes.push(HandshakeStep { key: SlabKey(key), received: None }, false));
        let step = Duration::from_millis(10);
        let steps = (0..1000).filter_map(|turn| {
            handshakes.pop(Monotonic(0).after(step * turn)).map(|_| handshakes.took(step))
        });
        assert_eq!(steps.count(), 205);
    }

    #[test]
    fn a_false_peer_that_sends_byte_by_byte_keeps_no_client_out() {
        let mut handshakes = Handshakes::default();
        handshakes.push(HandshakeStep { key: SlabKey(1), received: None }, false);
        assert!(SHARES.iter().any(|_| {
            handshakes.push(HandshakeStep { key: SlabKey(2), received: None }, true);
            handshakes.pop(Monotonic(0)).unwrap().key == SlabKey(1)
        }));
    }
}
