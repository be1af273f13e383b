//! Tracks which replicas have a copy of a state machine's state, and enforces the rule that preserves these copies
//! (invariant 48 in `docs/internals/invariants.md`).
//!
//! The log cannot rebuild the state once its first entries are removed, so having the log does not make a replica a
//! copy. Only the replica itself knows whether it is one ([`local_copy`]), so the others probe it when a decision
//! depends on that:
//!
//! - A leader changes the membership only if enough usable copies remain ([`validate_transitions`]).
//! - A log-only replica removes only entries that a usable copy has.
//! - A leader removes the records that its snapshot covers only if a majority of the voters are usable copies that have
//!   them ([`StateCopies::last_snapshotted`]).
//! - A log-only leader transfers its leadership to a usable copy.
//!
//! Probes and responses may be lost. A replica that does not respond is never relied on.

use crate::model::transport::{PeerBody, StateCopy};
use crate::replica::apply::MachineView;
use crate::replica::ports::Peers;
use std::time::Duration;
use tidelog_consensus::{ChangeRejected, Member, Replica};
use tidelog_metadata::PartitionMap;
use tidelog_types::memory::ConstDefault;
use tidelog_types::{Index, Monotonic, NodeId, PartitionId};

/// The minimum interval between two probes.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// How long a response stays valid, measured from when its probe was sent.
const RESPONSE_TTL: Duration = Duration::from_secs(2);

/// What the other members have reported about their copies of the state.
#[derive(Debug, Default)]
pub(crate) struct StateCopies {
    /// The last response of each member, with the time at which its probe was sent.
    responses: Vec<(Member, Monotonic, StateCopy)>,
    /// The last entry that any usable copy is known to have reached.
    last_usable_index: Index,
    next_probe_at: Monotonic,
}

impl ConstDefault for StateCopies {
    const DEFAULT: &'static StateCopies =
        &StateCopies { responses: Vec::new(), last_usable_index: Index::ZERO, next_probe_at: Monotonic(0) };
}

impl StateCopies {
    /// The first entry that a log-only replica must retain.
    pub(crate) fn first_needed(&self) -> Index {
        self.last_usable_index.next()
    }

    /// Returns the last entry that a leader may remove from a log that is retained until snapshotted: its own durable
    /// snapshot covers the entry (`last_in_snapshot`), and a majority of the voters could rebuild the state up to there
    /// from their own disks. Each of these voters retains the entries after its own snapshot, wherever the log starts, so
    /// the state survives the loss of any minority.
    pub(crate) fn last_snapshotted(
        &self,
        leader: MachineView<'_>,
        last_in_snapshot: Index,
        now: Monotonic,
    ) -> Index {
        let members = leader.replica.configuration();
        let last_in_copy = |node: NodeId| {
            let copy = match node == leader.replica.member().node {
                true => Some(local_copy(leader, now)),
                false => members.member(node).and_then(|member| self.response_of(member, now)),
            };
            if let Some(StateCopy::Usable(last)) = copy { last } else { Index::ZERO }
        };
        last_in_snapshot.min(members.majority_value(last_in_copy))
    }

    /// Whether a member has recently reported that its state machine has stopped.
    pub(crate) fn is_reported_stopped(&self, replica: &Replica, node: NodeId, now: Monotonic) -> bool {
        let member = replica.configuration().member(node);
        member.and_then(|member| self.response_of(member, now)) == Some(StateCopy::Stopped)
    }

    /// Whether a log-only replica needs a response to a probe, either to transfer its leadership or to remove entries.
    pub(crate) fn needs_probe(&self, replica: &Replica) -> bool {
        let first_retained = || self.first_needed().max(replica.watermarks().low_water);
        replica.environment().is_log_only
            && (replica.is_leader() || first_retained() < replica.durability().log_start())
    }

    /// Probes the other members, unless the last probe was very recent.
    pub(crate) fn probe(&mut self, replica: &Replica, peers: &mut Peers<'_>, now: Monotonic) {
        if now < self.next_probe_at {
            return;
        }
        self.next_probe_at = now.after(PROBE_INTERVAL);
        let members = replica.configuration();
        let local_node = replica.member().node;
        for to in members
            .members()
            .into_iter()
            .filter(|node| *node != local_node)
            .filter_map(|node| members.member(node))
        {
            peers.send(replica, to, PeerBody::Copy { requested_at: now, copy: None }, Default::default());
        }
    }

    /// Handles the response to a probe. Returns `false` if it is ignored, because it is not from a member or names a
    /// probe that cannot have been sent.
    pub(crate) fn on_response(
        &mut self,
        replica: &Replica,
        (from, probed_at, copy): (Member, Monotonic, StateCopy),
        now: Monotonic,
    ) -> bool {
        let is_valid = probed_at <= now && replica.configuration().contains(from);
        if is_valid {
            self.record((from, probed_at, copy), replica.log().snapshot_point().index);
        }
        is_valid
    }

    /// Checks whether a leader may change to these voters and learners, based on the responses that it has. After a
    /// rejection, the caller should [`Self::probe`].
    pub(crate) fn check_membership_change(
        &self,
        leader: MachineView<'_>,
        now: Monotonic,
        (voters, learners): (&[NodeId], &[NodeId]),
        map: Option<&PartitionMap>,
        is_connected: &dyn Fn(NodeId) -> bool,
    ) -> Result<(), ChangeRejected> {
        let replica = leader.replica;
        let id = leader.replica.partition();
        let entry = map.and_then(|map| map.entry(id));
        let has_state_machine =
            leader.runs_on_any_node() || entry.is_some_and(|entry| entry.state_machines.has_state_machine);
        // Every node runs the state machine of the consistent core.
        if !has_state_machine || id == PartitionId::CORE {
            return Ok(());
        }
        let members = replica.configuration();
        // An older entry of the partition map may describe an earlier replica on the same node.
        let current_map_entry =
            map.zip(entry).filter(|(_, entry)| entry.members.position == replica.log().configured_at());
        let transition_of = |node: NodeId| {
            let copy = match node == replica.member().node {
                true => Some(local_copy(leader, now)),
                false => members.member(node).and_then(|member| self.response_of(member, now)),
            };
            let is_offline = copy.is_none() && !is_connected(node);
            let leaving_node =
                map.and_then(|map| map.nodes().get(node)).filter(|leaving_node| leaving_node.leaving);
            let was_log_only = is_offline
                && current_map_entry.is_some_and(|(_, entry)| entry.state_machines.is_log_only(node));
            let is_lost = copy.is_none()
                && current_map_entry.is_some_and(|(map, entry)| map.is_lost(&entry.members, node));
            (!is_lost).then(|| MemberTransition {
                node,
                copy: copy.or(was_log_only.then_some(StateCopy::LogOnly)),
                is_written_off: leaving_node.is_some_and(|leaving_node| leaving_node.forced || is_offline),
                was_voter: members.is_voter(node),
                will_be_voter: voters.contains(&node),
                will_be_member: voters.contains(&node) || learners.contains(&node),
            })
        };
        let replication_factor = entry.map_or(members.voters().len(), |entry| entry.replicas as usize);
        // Only an operator can force a change to fewer voters than the replication factor, and such a change needs only
        // as many copies as it has voters.
        validate_transitions(
            &Vec::from_iter(members.members().into_iter().filter_map(transition_of)),
            replication_factor.min(voters.len()),
        )
    }

    fn response_of(&self, member: Member, now: Monotonic) -> Option<StateCopy> {
        let (_, probed_at, copy) = self.responses.iter().find(|(responder, ..)| *responder == member)?;
        (now.since(*probed_at) <= RESPONSE_TTL).then_some(*copy)
    }

    /// Records a response. `snapshot_point` is the last entry that the local log has removed.
    fn record(&mut self, (from, probed_at, mut copy): (Member, Monotonic, StateCopy), snapshot_point: Index) {
        match copy {
            // The member needs entries that the local log has removed. Its log will therefore be replaced, and its
            // state must then come from a peer.
            StateCopy::Usable(last) if last < snapshot_point => copy = StateCopy::Incomplete,
            StateCopy::Usable(last) => self.last_usable_index = self.last_usable_index.max(last),
            _ => {}
        }
        self.responses.retain(|(responder, earlier_probed_at, _)| {
            responder.node != from.node && probed_at.since(*earlier_probed_at) <= RESPONSE_TTL
        });
        self.responses.push((from, probed_at, copy));
    }
}

/// Classifies the local replica's copy of the state.
pub(crate) fn local_copy(local: MachineView<'_>, now: Monotonic) -> StateCopy {
    let Some(machine) = local.applier.machine() else { return StateCopy::LogOnly };
    if machine.is_stopped() || machine.stuck_for(now).is_some() {
        return StateCopy::Stopped;
    }
    let log = local.replica.log();
    let marks = local.applier.watermarks(local.replica);
    let snapshot_mark = log.snapshot().index;
    let survives_restart = snapshot_mark >= log.snapshot_point().index
        && log.corrupt_from(snapshot_mark.next()).is_none()
        && !local.is_snapshot_corrupt();
    // An empty replica appears to be missing nothing until it learns where the log begins, and its first `apply` may
    // still fail. So it must have applied the entry that added it.
    let has_applied = marks.applied >= local.replica.member().added_at.index;
    match has_applied && survives_restart && !local.applier.is_unavailable() && !local.is_missing_state() {
        true => StateCopy::Usable(marks.high_water.min(marks.durable)),
        false => StateCopy::Incomplete,
    }
}

/// A member's status before and after a membership change.
#[derive(Clone, Copy)]
struct MemberTransition {
    node: NodeId,
    /// The member's response to the probe, if there is one.
    copy: Option<StateCopy>,
    /// Whether an operator is removing the member's node by force, or while the node is offline.
    is_written_off: bool,
    was_voter: bool,
    will_be_voter: bool,
    will_be_member: bool,
}

impl MemberTransition {
    fn is_usable(&self) -> bool {
        matches!(self.copy, Some(StateCopy::Usable(_)))
    }

    fn is_log_only(&self) -> bool {
        self.copy == Some(StateCopy::LogOnly)
    }
}

/// Rejects a change that would leave too few usable copies. When in doubt, a departing voter counts as a copy, and a
/// remaining voter does not.
fn validate_transitions(
    members: &[MemberTransition],
    replication_factor: usize,
) -> Result<(), ChangeRejected> {
    let count =
        |predicate: fn(&MemberTransition) -> bool| members.iter().filter(|member| predicate(member)).count();
    let copies_before = count(|member| {
        member.was_voter
            && if member.will_be_voter {
                member.is_usable()
            } else {
                !member.is_log_only() && !member.is_written_off
            }
    });
    // Even a log-only voter may hold the last copy, left by an application that ran on its data directory before.
    let may_lose_last_copy = count(|member| {
        if member.was_voter { !member.will_be_voter } else { !member.will_be_member && member.is_usable() }
    }) > 0;
    let has_too_few_copies = count(|member| member.will_be_voter && member.is_usable())
        < copies_before.min(replication_factor).max(may_lose_last_copy.into());
    // A new voter that is still waiting for its state would not acknowledge any entry.
    let is_blocker = |member: &&MemberTransition| {
        let is_new_voter_with_state_machine = !member.was_voter && !member.is_log_only();
        member.will_be_voter && !member.is_usable() && (has_too_few_copies || is_new_voter_with_state_machine)
    };
    // The rejection names one blocker, preferably a new voter that runs the state machine.
    let Some(member) =
        members.iter().filter(is_blocker).min_by_key(|member| (member.was_voter, member.is_log_only()))
    else {
        let reason = "the data directories of the new voters are lost".into();
        return if has_too_few_copies {
            Err(ChangeRejected::TooFewStateCopies { reason, is_retryable: false })
        } else {
            Ok(())
        };
    };
    let node = member.node;
    let reason = match member.copy {
        None => format!("node {node} has not reported whether it has the state"),
        Some(StateCopy::LogOnly) => format!("node {node} does not run the partition's state machine"),
        Some(StateCopy::Stopped) => format!("the state machine on node {node} has stopped or is hung"),
        Some(_) => format!("node {node} does not have the complete state yet"),
    };
    let is_retryable = members.iter().any(|member| matches!(member.copy, None | Some(StateCopy::Incomplete)));
    Err(ChangeRejected::TooFewStateCopies { reason, is_retryable })
}

/// Whether this replica may have the last copy of the state, because the partition map lists all members as log-only.
pub(crate) fn is_last_copy(local: MachineView<'_>, map: Option<&PartitionMap>) -> bool {
    let Some(entry) = map.and_then(|map| map.entry(local.replica.partition())) else { return false };
    !local.cannot_provide_state() && entry.members.all().all(|node| entry.state_machines.is_log_only(node))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::{CLOCK, TestPeers, follower};
    use tidelog_types::Position;

    /// Each word of `change` is a member. Its copy is `u`sable, `s`topped or `i`ncomplete, or the member is log-only
    /// (`p`), written off (`g`) or unreachable (`?`). It stays a voter (`=`), becomes one (`+`), stops being one (`-`),
    /// or is a learner that is removed (`x`).
    fn allows(change: &str, replication_factor: usize) -> bool {
        let parse_member = |word: &str| {
            let (kind, action) = word.split_at(1);
            let copy = match kind {
                "u" => Some(StateCopy::Usable(Index(1))),
                "p" => Some(StateCopy::LogOnly),
                "s" => Some(StateCopy::Stopped),
                "i" => Some(StateCopy::Incomplete),
                _ => None,
            };
            let was_voter = "=-".contains(action);
            let will_be_voter = "=+".contains(action);
            MemberTransition {
                node: NodeId(1),
                copy,
                is_written_off: kind == "g",
                was_voter,
                will_be_voter,
                will_be_member: will_be_voter,
            }
        };
        validate_transitions(&Vec::from_iter(change.split(' ').map(parse_member)), replication_factor).is_ok()
    }

    #[test]
    fn membership_change_preserves_copies_up_to_replication_factor() {
        for change in ["u- u+", "s- u+", "u= u-", "u= p+", "s= ix", "u= ux"] {
            assert!(allows(change, 1), "{change}");
        }
        for change in ["u- p+", "u- s+", "u- i+", "u- ?+", "p- p+", "p= u-", "p= g-", "u= i+", "s= ux"] {
            assert!(!allows(change, 1), "{change}");
        }
        for change in ["u= ?= u- u+", "u= p= p- p+", "u= u= g- p+", "u= u= ?= ux"] {
            assert!(allows(change, 3), "{change}");
        }
        for change in ["u= u= u- p+", "u= u= ?- p+", "u= u= i- p+", "u= u= ?= u-"] {
            assert!(!allows(change, 3), "{change}");
        }
    }

    #[test]
    fn response_counts_only_if_fresh_and_within_retained_log() {
        let mut copies = StateCopies::default();
        let probed_at = Monotonic(5);
        let member = Member { node: NodeId(2), added_at: Position::ZERO };
        let usable = StateCopy::Usable(Index(7));
        // The copy reaches entry 7. It counts if the local log has removed entries up to 7, but not if up to 8.
        copies.record((member, probed_at, usable), Index(8));
        assert_eq!(
            (copies.response_of(member, probed_at), copies.first_needed()),
            (Some(StateCopy::Incomplete), Index(1))
        );
        copies.record((member, probed_at, usable), Index(7));
        assert_eq!((copies.response_of(member, probed_at), copies.first_needed()), (Some(usable), Index(8)));
        let readded = Member { added_at: Position { index: Index(9), ..Position::ZERO }, ..member };
        assert_eq!(
            [
                copies.response_of(readded, probed_at),
                copies.response_of(member, probed_at.after(2 * RESPONSE_TTL))
            ],
            [None; 2]
        );
    }

    #[test]
    fn members_are_probed_at_most_once_per_interval() {
        let mut copies = StateCopies::default();
        let mut peers = TestPeers::default();
        let replica = follower(|_| {});
        // Each round of probes sends one message to each of the two other members.
        let sent_totals = [Duration::ZERO, PROBE_INTERVAL / 2, PROBE_INTERVAL].map(|delay| {
            copies.probe(&replica, &mut peers.port(), CLOCK.now.after(delay));
            peers.sent.len()
        });
        assert_eq!(sent_totals, [2, 2, 4]);
    }
}
