//! Checks the conduct of each replica: whether its actions follow from its inputs.
//!
//! The [checker](super::checker) finds the consequences of a broken rule, which may take a rare coincidence. These
//! checks state the rules of `docs/internals/design` themselves, and fail in the step that breaks one. A [`Witness`]
//! records the inputs of one replica since its start, and shares no state with that replica.

mod elections;
mod leadership;
mod log;

use super::{Body, World};
use elections::Candidacy;
use leadership::Leadership;
use std::collections::BTreeSet;
use tidelog_consensus::{Effects, LogOpKind, Member, MissingReason, RepairMessage};
use tidelog_types::{Generation, Monotonic, Position};

/// The record of one replica's inputs and actions since its start.
#[derive(Clone, Debug, Default)]
pub struct Witness {
    /// The replica helps to elect nobody before this time.
    abstains_until: Monotonic,
    /// The last time at which the replica started, led, or accepted a heartbeat.
    pub had_leader_at: Monotonic,
    /// The newest generation whose end a peer's shard has announced.
    pub ended_generation: Generation,
    /// The generation in which an operator has asked the replica to become the only voter.
    pub recovery_generation: Option<Generation>,
    candidacy: Candidacy,
    leadership: Option<Box<Leadership>>,
    /// The denials that have arrived, each with the entry and the sender's durable generation.
    denials: BTreeSet<(Member, Position, Generation)>,
    /// Whether the replica started with a log that needed no repair, so that it knows the effect of every entry.
    started_intact: bool,
    /// The entry whose state was in the snapshot point that has replaced the log.
    awaited_entry: Option<Position>,
}

impl World {
    /// Begins the record of a replica that has just started.
    pub(super) fn witness_start(&mut self, id: u64) {
        let log = self.replica(id).log();
        self.node_mut(id).witness = Witness {
            abstains_until: self.now.after(self.abstention_after_start(id)),
            had_leader_at: self.now,
            started_intact: !log.is_corrupt() && log.first_unusable().is_none(),
            ..Witness::default()
        };
    }

    /// Records a message that the replica of node `id` is about to handle.
    pub(super) fn witness_message(&mut self, id: u64, from: Member, message: &Body) {
        match message {
            _ if !self.is_up(id) => {}
            Body::Raft(message) => {
                self.witness_election_message(id, from, message);
                self.witness_reply(id, from, message);
            }
            Body::Repair(RepairMessage::Missing(report)) if report.reason == MissingReason::Absent => {
                self.node_mut(id).witness.denials.insert((from, report.entry, report.durable_generation));
            }
            Body::Repair(_) => {}
        }
    }

    /// Checks the effects of an input, before the disk of node `id` has seen them.
    pub(super) fn check_effects(&mut self, id: u64, effects: &Effects) {
        for op in &effects.log_ops {
            match &op.kind {
                LogOpKind::Truncate { keep } => self.check_own_truncation(id, *keep),
                LogOpKind::SnapshotPoint { retains_suffix: false, encoded, .. } => {
                    self.witness_log_replacement(id, encoded)
                }
                _ => {}
            }
        }
        self.check_leader_effects(id, effects);
    }

    /// Checks node `id` after an input. The packets that it has sent in response begin at `first_sent` on the wire.
    pub(super) fn check_conduct(&mut self, id: u64, first_sent: usize) {
        self.check_election(id, first_sent);
        self.check_leadership(id, first_sent);
        self.check_freshness(id);
        self.check_log_knowledge(id);
    }
}
