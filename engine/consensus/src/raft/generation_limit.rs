//! A rate limit on how fast peers can raise this replica's generation.
//!
//! An election raises the generation by one, but a message with a far higher generation could exhaust the number space.
//! A single node can therefore raise the generation only by a bounded amount per election timeout.
//!
//! A replica that is further behind than that queries the other members, and immediately adopts a generation that two
//! members report. One faulty or impersonated node is not enough.

use crate::codec::NUMBER_MAX;
use core::time::Duration;
use tidelog_types::memory::LazyBox;
use tidelog_types::{Generation, Monotonic, NodeId};

/// The maximum amount by which peers can raise the generation in one election timeout. A replica that missed a million
/// elections catches up in one step. At this rate, the generations last for more than 2^42 election timeouts.
const GENERATION_STEP_MAX: u64 = 1 << 20;

/// The limit during the current window, which lasts one election timeout.
#[derive(Clone, Debug)]
pub(super) struct GenerationLimit {
    /// The generation at `window_start`.
    start_generation: Generation,
    window_start: Monotonic,
    /// The generations beyond the limit that members have reported, highest first.
    reported: LazyBox<Vec<(NodeId, Generation)>>,
}

impl GenerationLimit {
    pub(super) fn new(start_generation: Generation, window_start: Monotonic) -> GenerationLimit {
        GenerationLimit { start_generation, window_start, reported: LazyBox::NONE }
    }

    /// Returns the highest generation that a replica in `generation` accepts now.
    pub(super) fn max_accepted(
        &mut self,
        now: Monotonic,
        generation: Generation,
        timeout: Duration,
    ) -> Generation {
        if now.since(self.window_start) >= timeout {
            *self = GenerationLimit::new(generation, now);
        }
        Generation(self.start_generation.0.saturating_add(GENERATION_STEP_MAX))
    }

    /// Handles a `generation` beyond the limit. `member` is the sender, if the sender is a member. Returns the
    /// generation to adopt instead, and whether to query the other members for their generations.
    pub(super) fn on_exceeded(
        &mut self,
        now: Monotonic,
        member: Option<NodeId>,
        generation: Generation,
    ) -> (Generation, bool) {
        let limit = self.start_generation.0.saturating_add(GENERATION_STEP_MAX);
        let is_first_report = member.is_some() && self.reported.is_empty();
        let agreed_generation = member.map_or(Generation::ZERO, |node| self.report(node, generation));
        let allowed_generation = Generation(agreed_generation.0.max(limit).min(NUMBER_MAX));
        if allowed_generation == agreed_generation {
            *self = GenerationLimit::new(allowed_generation, now);
        }
        (allowed_generation, is_first_report && allowed_generation != agreed_generation)
    }

    /// Records that a member has reached `generation`. Returns the highest generation that two members have reached.
    fn report(&mut self, node: NodeId, generation: Generation) -> Generation {
        match self.reported.iter_mut().find(|(reporter, _)| *reporter == node) {
            Some((_, previous)) => *previous = generation.max(*previous),
            None => self.reported.push((node, generation)),
        }
        self.reported.sort_unstable_by_key(|(_, generation)| core::cmp::Reverse(*generation));
        // The second-highest report is the highest generation that two members have reached.
        self.reported.get(1).map_or(Generation::ZERO, |(_, generation)| *generation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Generation = Generation(GENERATION_STEP_MAX);
    const TIMEOUT: Duration = Duration::from_nanos(100);

    #[test]
    fn limit_rises_once_per_election_timeout() {
        let mut limit = GenerationLimit::new(Generation::ZERO, Monotonic(0));
        assert_eq!(limit.max_accepted(Monotonic(99), STEP, TIMEOUT), STEP);
        assert_eq!(limit.max_accepted(Monotonic(100), STEP, TIMEOUT), Generation(2 * STEP.0));
    }

    #[test]
    fn exceeding_limit_requires_two_members() {
        let mut limit = GenerationLimit::new(Generation::ZERO, Monotonic(0));
        // `node` is `None` for a sender that is not a member. The result is the generation to adopt, and whether to
        // query the other members.
        let mut exceed = |node: Option<u64>, steps: u64| {
            limit.on_exceeded(Monotonic(0), node.map(NodeId), Generation(steps * STEP.0))
        };
        assert_eq!(exceed(Some(1), 9), (STEP, true));
        assert_eq!(exceed(Some(1), 9), (STEP, false));
        assert_eq!(exceed(None, 9), (STEP, false));
        assert_eq!(exceed(Some(2), 7), (Generation(7 * STEP.0), false));
    }
}
