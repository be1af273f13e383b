//! Requests that concern the members of a partition.

use super::log_writes::Source;

use super::{Asked, Context, Origin, PartitionReplica, Waiter};
use crate::mailbox::inbox::RETRY_AFTER;
use crate::request::{InvalidReason, Reply, RequestError};
use std::collections::BTreeSet;
use tidelog_consensus::{Change, ChangeRefused};
use tidelog_metadata::Map;
use tidelog_types::{Generation, Index, NodeId, Position};

impl PartitionReplica {
    /// Asks other nodes whether this replica, which has no leader, was removed while it was down. It asks all nodes if
    /// one has said so. Otherwise it asks the voters in the partition map, if these are newer than its own. If it
    /// cannot reach a majority, it also asks every connected node, because the partition may have continued on a node
    /// that this one has never heard of.
    pub(crate) fn ask_strangers(&mut self, cx: &mut Context<'_>, map: Option<&Map>) {
        let (effects, beats, own) = (&mut cx.scratch.effects, &*cx.beats, self.replica.member().node);
        let reaches = |node| node == own || beats.is_connected(node, self.id);
        let dismissed = self.replica.dismissed_by().next().is_some();
        let mut asked = BTreeSet::new();
        if dismissed || !self.replica.configuration().is_won(reaches) {
            asked.extend(beats.holders(self.id));
        }
        if dismissed {
            asked.extend(cx.addresses.iter().map(|(node, _)| node));
        } else if let Some(held) = map.and_then(|map| map.held(self.id))
            && held.members.at > self.replica.configured_at()
        {
            asked.extend(&held.members.voters);
        }
        self.replica.ask_strangers(asked.into_iter(), effects);
        self.settle(cx, Source::None);
    }

    /// Whether the partition's configuration has changed since the last call.
    pub(crate) fn has_other_members(&mut self) -> bool {
        let now = Some(self.replica.configured_at());
        std::mem::replace(&mut self.configured, now) != now
    }

    /// Handles a request to change the members, all of which are on known nodes.
    pub(super) fn reconfigure(
        &mut self,
        cx: &mut Context<'_>,
        origin: Origin,
        expect: Index,
        voters: Vec<NodeId>,
        learners: Vec<NodeId>,
    ) {
        let now = self.replica.configuration();
        let come = voters.iter().chain(&learners).filter(|node| now.member(**node).is_none());
        let newcomers = come.filter_map(|node| cx.addresses.newcomer(*node)).collect();
        // A refusal has already been sent as the answer.
        _ = self.change_members(cx, origin, &Change { expect, voters, learners, newcomers, renews: false });
    }

    /// Proposes a change of the members. The answer is sent when the new configuration is committed.
    pub(crate) fn change_members(
        &mut self,
        cx: &mut Context<'_>,
        origin: Origin,
        change: &Change,
    ) -> Result<(), ChangeRefused> {
        // The peers of a quiesced partition are heard only through shard heartbeats.
        self.hear_beats(cx.beats, cx.clock);
        let changed = self.replica.change(cx.clock, change, &mut cx.scratch.effects);
        match changed {
            Ok(position) if position.index <= self.replica.marks().high_water => {
                cx.respond(origin, Ok(Reply::Reconfigured { position }));
            }
            Ok(position) => {
                tracing::info!(partition = %self.id, entry = %position.index, voters = ?change.voters, learners = ?change.learners, "the members change");
                self.waiting.push(position, Waiter { origin, asked: Asked::Members });
                self.settle(cx, Source::None);
            }
            Err(ChangeRefused::NotLeader { hint }) => {
                let error = cx.not_leader(self.id, hint);
                cx.respond(origin, Err(error));
            }
            Err(ref refused) => {
                let (current, again) = (self.replica.configured_at().index, refused.may_pass());
                cx.respond(
                    origin,
                    Err(RequestError::MembersUnchanged { current, again, why: refused.to_string() }),
                );
            }
        }
        changed.map(drop)
    }

    /// Handles an operator's statement that this replica no longer belongs to the partition.
    pub(super) fn forget(&mut self, cx: &mut Context<'_>, origin: Origin) {
        if self.replica.forget(cx.clock, &mut cx.scratch.effects) {
            cx.respond(origin, Ok(Reply::Forgotten));
            return self.settle(cx, Source::None);
        }
        let why = format!(
            "node {} keeps its replica of partition {}: no other node says that it was removed, or a leader counts it as a member. \
             `tidelog member remove` removes a member",
            self.replica.member().node,
            self.id
        );
        cx.respond(origin, Err(RequestError::invalid(InvalidReason::NotPermitted, why)));
    }

    /// Handles an operator's request to prepare for the recovery of a lost quorum at the replica on `chosen`.
    pub(super) fn prepare_recovery(
        &mut self,
        cx: &mut Context<'_>,
        origin: Origin,
        generation: Generation,
        chosen: NodeId,
    ) {
        let answer = match self.replica.prepare_recovery(
            cx.clock,
            generation,
            chosen,
            &mut cx.scratch.effects,
        ) {
            Ok(true) => {
                tracing::info!(partition = %self.id, %generation, %chosen, "the replica is prepared for a recovery");
                Ok(Reply::Prepared)
            }
            Ok(false) => Err(RequestError::busy(RETRY_AFTER)),
            Err(why) => {
                let node = self.replica.member().node;
                let why =
                    format!("node {node} does not prepare the recovery of partition {}: {why}", self.id);
                Err(RequestError::invalid(InvalidReason::NotPermitted, why))
            }
        };
        cx.respond(origin, answer);
        self.settle(cx, Source::None);
    }

    /// Handles an operator's request to continue with this replica as the only voter, after the quorum was lost.
    pub(super) fn go_on_alone(
        &mut self,
        cx: &mut Context<'_>,
        origin: Origin,
        end: Position,
        prepared: Generation,
        kept: &[NodeId],
    ) {
        let node = self.replica.member().node;
        match self.replica.go_on_alone(cx.clock, end, prepared, kept, &mut cx.scratch.effects) {
            Ok(position) => {
                tracing::warn!(partition = %self.id, entry = %position.index, "the majority is lost, as an operator says: the partition goes on with this node as its only voter");
                cx.respond(origin, Ok(Reply::Reconfigured { position }));
                self.settle(cx, Source::None);
            }
            Err(why) => {
                let why = format!("node {node} does not go on alone with partition {}: {why}", self.id);
                cx.respond(origin, Err(RequestError::invalid(InvalidReason::NotPermitted, why)));
            }
        }
    }
}
