//! The inputs of a replica whose outcome is in [`Effects`], other than messages, tickets and time.

use super::Replica;
use crate::effects::Effects;
use crate::membership::Member;
use crate::message::Entries;
use crate::proposal::Refused;
use crate::state::base::Base;
use crate::state::damage::DamagedRange;
use crate::state::snapshot_meta::SnapshotMeta;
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
    /// A peer has sent these verified entries. The damaged ones become [`crate::LogOpKind::Repair`] steps, for which the
    /// caller has the bytes.
    Repair(Entries<'a>),
    /// A peer has sent the [wanted](Replica::base_wanted) base.
    Base(&'a Base),
    /// No peer has the first damaged entry. The only voter then truncates a torn last write, and begins a new era.
    Unrepairable,
    /// A snapshot from the given peer is complete and durable here. If it is of use, the log restarts after it. The snapshot
    /// is valid once that step is durable.
    Snapshot(NodeId, &'a SnapshotMeta),
    /// A leader is to propose a later log start, if the log's settings require one.
    Retain,
    /// A snapshot up to this committed entry is durable and was read back. It must cover more than the last one, and
    /// [fit the log](Replica::takes_snapshot). No other snapshot mark may be pending.
    SnapshotTaken(Position),
    /// The entries below this index are no longer needed here. The mark must rise, and the durable snapshot or the
    /// committed log start must cover them. No other low-water mark may be pending.
    RaiseLowWater(Index),
}

/// The subject of [`Replica::request_round`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RoundKind {
    /// A linearizable read at the leader.
    LeaderRead,
    /// A linearizable read at any other replica. Its number must be higher than all earlier ones. If this replica
    /// becomes leader meanwhile, the answer is [`crate::ReadOutcome::NotLeader`].
    FollowerRead,
    /// An answer that the leader has based on the current end of its log. The round ends once the log is committed up to
    /// there. A refused request is then not in the log, and no earlier message can add it.
    LogEnd,
}

impl Replica {
    /// Asks for the proof that the leader still led after this call. The answer appears in [`Effects::reads`] under the
    /// number `request`.
    ///
    /// # Errors
    /// If the kind needs a leader and this replica is none, or too many requests are pending.
    ///
    /// # Panics
    /// If a leader is given [`RoundKind::FollowerRead`].
    #[inline]
    pub fn request_round(
        &mut self,
        clock: Clock,
        kind: RoundKind,
        request: u64,
        effects: &mut Effects,
    ) -> Result<(), Refused> {
        match kind {
            RoundKind::LeaderRead => self.read_index(clock, request, effects),
            RoundKind::FollowerRead => self.ask_read_index(request),
            RoundKind::LogEnd => self.confirm(clock, request, effects),
        }
    }

    /// Handles an input. Returns whether it has led to a log step.
    ///
    /// # Panics
    /// If the conditions of [`Input::SnapshotTaken`] or [`Input::RaiseLowWater`] do not hold.
    #[inline(always)] // callers name the variant, so only its arm remains
    pub fn handle(&mut self, clock: Clock, input: Input<'_>, effects: &mut Effects) -> bool {
        let steps = effects.append.len();
        match input {
            Input::FirstCampaign => self.campaign_now(clock, effects),
            Input::AskStrangers(nodes) => self.query_non_members(nodes.iter().copied(), effects),
            Input::Misaddressed(from) => self.on_misaddressed(from, effects),
            Input::Committed(from, entry) => self.learn_commit(from, entry, effects),
            Input::HighWater(leader, generation, mark) => self.learn_mark(leader, generation, mark, effects),
            Input::RoleEnded(node, generation) => self.role_ended(clock, node, generation, effects),
            Input::HeartbeatsAnswered => self.serve_reads(clock, effects),
            Input::Damaged(range) => self.damaged(clock, range, effects),
            Input::Denied(from, entry, promised) => self.denied(clock, from, entry, promised, effects),
            Input::Repair(entries) => self.repair(clock, entries, effects),
            Input::Base(base) => self.recover(clock, base, effects),
            Input::Unrepairable => _ = self.truncate_torn_write(clock, effects),
            Input::Snapshot(from, meta) => self.install(clock, meta, from, effects),
            Input::Retain => _ = self.retain(clock, effects),
            Input::SnapshotTaken(covered) => self.snapshot_taken(covered, effects),
            Input::RaiseLowWater(first) => self.raise_low_water(first, effects),
        }
        effects.append.len() > steps
    }
}
