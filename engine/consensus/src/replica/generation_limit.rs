//! The bound on how fast peers can raise this replica's generation.
//!
//! An election raises the generation by one. A message with a far higher generation could exhaust the numbers. So a
//! single node can raise the generation only by a bounded amount per election time-out.
//!
//! A replica that is further behind asks the others. It adopts at once a generation that two members report. One faulty
//! or impersonated node is not enough.

use crate::codec::NUMBER_MAX;
use core::time::Duration;
use tidelog_types::memory::LazyBox;
use tidelog_types::{Generation, Monotonic, NodeId};

/// The most that peers can raise the generation in one election time-out. A replica that missed a million elections
/// catches up in one step. At this rate, the generations last for more than 2^42 election time-outs.
const GENERATION_STEP_MAX: u64 = 1 << 20;

/// The limit during the current election time-out.
#[derive(Clone, Debug)]
pub(super) struct GenerationLimit {
    /// The generation at `since`.
    from: Generation,
    since: Monotonic,
    /// The generations beyond the limit that members have reported, highest first.
    reported: LazyBox<Vec<(NodeId, Generation)>>,
}

impl GenerationLimit {
    pub(super) fn new(from: Generation, since: Monotonic) -> GenerationLimit {
        GenerationLimit { from, since, reported: LazyBox::NONE }
    }

    /// Returns the highest generation that a replica in `generation` accepts now.
    pub(super) fn highest(
        &mut self,
        now: Monotonic,
        generation: Generation,
        timeout: Duration,
    ) -> Generation {
        if now.since(self.since) >= timeout {
            *self = GenerationLimit::new(generation, now);
        }
        Generation(self.from.0.saturating_add(GENERATION_STEP_MAX))
    }

    /// Handles a `generation` beyond the limit. `member` is its sender, if that is a member. Returns the generation to
    /// adopt instead, and whether the other members should be asked for theirs.
    pub(super) fn exceed(
        &mut self,
        now: Monotonic,
        member: Option<NodeId>,
        generation: Generation,
    ) -> (Generation, bool) {
        let limit = self.from.0.saturating_add(GENERATION_STEP_MAX);
        let is_first = member.is_some() && self.reported.is_empty();
        let agreed = member.map_or(Generation::ZERO, |node| self.report(node, generation));
        let most = Generation(agreed.0.max(limit).min(NUMBER_MAX));
        if most == agreed {
            *self = GenerationLimit::new(most, now);
        }
        (most, is_first && most != agreed)
    }

    /// Records that a member has reached `generation`. Returns the highest generation that two members have reached.
    fn report(&mut self, node: NodeId, generation: Generation) -> Generation {
        match self.reported.iter_mut().find(|(reporter, _)| *reporter == node) {
            Some((_, before)) => *before = generation.max(*before),
            None => self.reported.push((node, generation)),
        }
        self.reported.sort_unstable_by_key(|(_, generation)| core::cmp::Reverse(*generation));
        self.reported.get(1).map_or(Generation::ZERO, |(_, generation)| *generation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Generation = Generation(GENERATION_STEP_MAX);
    const TIMEOUT: Duration = Duration::from_nanos(100);

    #[test]
    fn the_limit_rises_once_in_an_election_time_out() {
        let mut limit = GenerationLimit::new(Generation::ZERO, Monotonic(0));
        assert_eq!(limit.highest(Monotonic(99), STEP, TIMEOUT), STEP);
        assert_eq!(limit.highest(Monotonic(100), STEP, TIMEOUT), Generation(2 * STEP.0));
    }

    #[test]
    fn only_two_members_together_pass_the_limit() {
        let mut limit = GenerationLimit::new(Generation::ZERO, Monotonic(0));
        let mut exceed = |node: Option<u64>, steps: u64| {
            limit.exceed(Monotonic(0), node.map(NodeId), Generation(steps * STEP.0))
        };
        assert_eq!(exceed(Some(1), 9), (STEP, true));
        assert_eq!(exceed(Some(1), 9), (STEP, false));
        assert_eq!(exceed(None, 9), (STEP, false));
        assert_eq!(exceed(Some(2), 7), (Generation(7 * STEP.0), false));
    }
}
