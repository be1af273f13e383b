//! Bounds on the generations that peers may lead this replica to.
//!
//! Elections raise a generation by one at a time. A message of a generation far above that
//! would use the numbers up. So what one node says can raise the generation by no more than a
//! bound in each election time-out.
//!
//! A replica that is further behind asks the others. It adopts at once what two members state: one node that
//! was led astray, or somebody who speaks in its name, cannot bring it there.

use super::Replica;
use crate::codec::NUMBER_MAX;
use crate::effects::{Effects, Trouble};
use crate::membership::Member;
use crate::message::{Free, Message};
use tidelog_types::memory::Rare;
use tidelog_types::{Clock, Generation, Monotonic, NodeId};

/// Where generations stood when an election time-out began, and what members stated in it
/// that is beyond its bound.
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

    /// A member states that it is in this generation, or in a later one. Returns the highest one that two
    /// members have reached, and whether this is the first statement.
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

/// How far a generation may rise in one election time-out by what peers say. An election raises it by one, so
/// that a replica which was away for a million elections meets the others in one step. And no message can use
/// the generations up: at this pace they last for longer than 2^42 election time-outs.
const GENERATION_STEP_MAX: u64 = 1 << 20;

impl Replica {
    /// Whether so high a generation is more than elections can have made since the last step.
    pub(super) fn is_jump(&mut self, clock: Clock, generation: Generation) -> bool {
        generation > self.generation_max(clock)
    }

    /// The highest generation that it takes now.
    pub(super) fn generation_max(&mut self, clock: Clock) -> Generation {
        if clock.now.since(self.step.since) >= self.config.election_timeout {
            self.step = Step::new(self.generation, clock.now);
        }
        Generation(self.step.from.0.saturating_add(GENERATION_STEP_MAX))
    }

    /// A message of such a generation is not looked at. The generation rises as far as it may, so that
    /// replicas which are that far apart still meet.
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
        // Those change nothing, whatever they ask or answer.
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
            self.ask_pre_votes(effects); // the refusals say where the others are
        }
    }
}
