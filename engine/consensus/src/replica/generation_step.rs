//! Bounds on how fast peers can raise this replica's generation.
//!
//! An election raises the generation by one. A message with a far higher generation could exhaust the numbers. So a
//! single node can raise the generation only by a bounded amount per election time-out.
//!
//! A replica that is further behind asks the others. It adopts at once a generation that two members report. One faulty
//! or impersonated node is not enough.

use super::Replica;
use crate::codec::NUMBER_MAX;
use crate::effects::{Effects, Trouble};
use crate::membership::Member;
use crate::message::{Free, Message};
use tidelog_types::memory::Rare;
use tidelog_types::{Clock, Generation, Monotonic, NodeId};

/// The generation at the start of the current election time-out, and the generations beyond the bound that members have
/// reported since.
#[derive(Clone, Debug)]
pub(super) struct Step {
    from: Generation,
    since: Monotonic,
    stated: Rare<Vec<(NodeId, Generation)>>,
}

impl Step {
    pub(super) fn new(from: Generation, since: Monotonic) -> Step {
        Step { from, since, stated: Rare::NONE }
    }

    /// Records that a member has reached `generation`. Returns the highest generation that two members have reached,
    /// and whether this is the first report.
    fn state(&mut self, node: NodeId, generation: Generation) -> (Generation, bool) {
        let first = self.stated.is_empty();
        match self.stated.iter_mut().find(|(stated, _)| *stated == node) {
            Some((_, before)) => *before = generation.max(*before),
            None => self.stated.push((node, generation)),
        }
        self.stated.sort_unstable_by_key(|(_, generation)| core::cmp::Reverse(*generation));
        (self.stated.get(1).map_or(Generation::ZERO, |(_, generation)| *generation), first)
    }
}

/// The most that peers can raise the generation in one election time-out. A replica that missed a million elections
/// catches up in one step. At this rate, the generations last for more than 2^42 election time-outs.
const GENERATION_STEP_MAX: u64 = 1 << 20;

impl Replica {
    /// Whether `generation` is higher than elections can explain since the last step.
    pub(super) fn is_jump(&mut self, clock: Clock, generation: Generation) -> bool {
        generation > self.generation_max(clock)
    }

    /// Returns the highest generation that this replica accepts now.
    pub(super) fn generation_max(&mut self, clock: Clock) -> Generation {
        if clock.now.since(self.step.since) >= self.config.election_timeout {
            self.step = Step::new(self.generation, clock.now);
        }
        Generation(self.step.from.0.saturating_add(GENERATION_STEP_MAX))
    }

    /// Ignores a message whose generation is too high. The own generation rises as far as the bound allows, so that
    /// replicas which are that far apart still converge.
    pub(super) fn refuse_jump(
        &mut self,
        clock: Clock,
        from: Member,
        message: &Message,
        effects: &mut Effects,
    ) {
        self.incidents.jumps += 1;
        tidelog_types::Branch::GenerationJump.mark();
        effects.trouble.push(Trouble::Jump { from: from.node, generation: message.generation() });
        // These messages never change the receiver's generation.
        let free = matches!(
            message,
            Message::Free(
                Free::PreVote { .. }
                    | Free::PreVoteReply { granted: true, .. }
                    | Free::Removed { .. }
                    | Free::ReadIndexReply { .. }
            )
        );
        if free {
            return;
        }
        let step = self.step.from.0.saturating_add(GENERATION_STEP_MAX);
        let (agreed, first) = match self.configuration().names(from) {
            true => self.step.state(from.node, message.generation()),
            false => (Generation::ZERO, false),
        };
        let most = Generation(agreed.0.max(step).min(NUMBER_MAX));
        if most > self.generation {
            self.promise(clock, most, None, effects);
        }
        if most == agreed {
            self.step = Step::new(most, clock.now);
        } else if first {
            self.ask_pre_votes(effects); // the refusals carry the others' generations
        }
    }
}
