//! The inputs of a replica whose only outcome is [`Effects`], other than messages, tickets and time.

use super::Replica;
use crate::effects::Effects;
use crate::membership::Member;
use crate::state::damage::DamagedRange;
use tidelog_types::{Clock, Generation, Index, NodeId, Position};

/// An input for [`Replica::handle`].
#[derive(Clone, Copy, Debug)]
pub enum Input<'a> {
    /// The replica is to campaign without a time-out, if its partition has never had an election.
    FirstCampaign,
    /// The replica is to ask these nodes, if they are outside its configuration, whether it is still a member.
    AskStrangers(&'a [NodeId]),
    /// The member has sent a message to an earlier replica of this node.
    Misaddressed(Member),
    /// The member, which need not lead, says that this entry is committed.
    Committed(Member, Position),
    /// A shard heartbeat has brought the high-water mark of the node that leads this generation.
    HighWater(NodeId, Generation, Index),
    /// The node no longer follows or leads in this generation. `None` means all its leaderships.
    RoleEnded(NodeId, Option<Generation>),
    /// All [answers](crate::Observation::Answered) to shard heartbeats are reported. They may confirm reads.
    HeartbeatsAnswered,
    /// The bytes of these entries are lost here.
    Damaged(DamagedRange),
    /// The member [denies](crate::Log::denies) this entry, and has this durable generation.
    Denied(Member, Position, Generation),
    /// A snapshot up to this committed entry is durable and was read back. It must cover more than the last one, and
    /// [fit the log](Replica::takes_snapshot). No other snapshot mark may be pending.
    SnapshotTaken(Position),
    /// The entries below this index are no longer needed here. The mark must rise, and the durable snapshot or the
    /// committed log start must cover them. No other low-water mark may be pending.
    RaiseLowWater(Index),
}

impl Replica {
    /// Handles an input.
    ///
    /// # Panics
    /// If the conditions of [`Input::SnapshotTaken`] or [`Input::RaiseLowWater`] do not hold.
    #[inline(always)] // callers name the variant, so only its arm remains
    pub fn handle(&mut self, clock: Clock, input: Input<'_>, effects: &mut Effects) {
        match input {
            Input::FirstCampaign => self.campaign_now(clock, effects),
            Input::AskStrangers(nodes) => self.ask_strangers(nodes.iter().copied(), effects),
            Input::Misaddressed(from) => self.turn_away(from, effects),
            Input::Committed(from, entry) => self.learn_commit(from, entry, effects),
            Input::HighWater(leader, generation, mark) => self.learn_mark(leader, generation, mark, effects),
            Input::RoleEnded(node, generation) => self.role_ended(clock, node, generation, effects),
            Input::HeartbeatsAnswered => self.serve_reads(clock, effects),
            Input::Damaged(range) => self.damaged(clock, range, effects),
            Input::Denied(from, entry, promised) => self.denied(clock, from, entry, promised, effects),
            Input::SnapshotTaken(covered) => self.snapshot_taken(covered, effects),
            Input::RaiseLowWater(first) => self.raise_low_water(first, effects),
        }
    }
}
