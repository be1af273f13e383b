//! The copies of a state machine's state, and the rule that keeps them (invariant 48).
//!
//! The log cannot rebuild a state once its first entries are gone, so a replica that has the log is not yet a copy. Only the
//! replica itself knows whether it is one ([`own`]). The others ask it when a decision depends on that:
//!
//! - A leader changes the members only if enough usable copies remain ([`judge`]).
//! - A *plain* replica, which lacks the state machine, removes only entries that a usable copy has.
//! - A plain leader transfers the leadership to a usable copy.
//!
//! Questions and answers may be lost. A replica that does not answer is never relied on.

use super::{Context, PartitionReplica};
use crate::model::transport::{PeerBody, StateCopy};
use std::time::Duration;
use tidelog_consensus::{ChangeRefused, Member};
use tidelog_metadata::PartitionMap;
use tidelog_types::memory::ConstDefault;
use tidelog_types::{Index, Monotonic, NodeId, PartitionId};

/// The shortest time between two questions.
const ASK_EVERY: Duration = Duration::from_millis(100);
/// The time for which an answer counts, from its question on.
const FRESH_FOR: Duration = Duration::from_secs(2);
/// The shortest time between two transfers of a plain leader. Appends wait during one that fails.
const TRANSFER_EVERY: Duration = Duration::from_secs(3);

/// The answers of the other members.
#[derive(Debug, Default)]
pub(super) struct StateCopies {
    /// The last answer of each, with the time of its question.
    answers: Vec<(Member, Monotonic, StateCopy)>,
    /// The last entry that a usable copy has had.
    secured: Index,
    ask_at: Monotonic,
    transfer_at: Monotonic,
}

impl ConstDefault for StateCopies {
    const UNUSED: &'static StateCopies = &StateCopies {
        answers: Vec::new(),
        secured: Index::ZERO,
        ask_at: Monotonic(0),
        transfer_at: Monotonic(0),
    };
}

impl StateCopies {
    /// The first entry that a plain replica must keep.
    pub(super) fn needed(&self) -> Index {
        self.secured.next()
    }

    fn answer_of(&self, member: Member, now: Monotonic) -> Option<StateCopy> {
        let (_, asked, copy) = self.answers.iter().find(|(of, ..)| *of == member)?;
        (now.since(*asked) <= FRESH_FOR).then_some(*copy)
    }

    /// Records an answer. `base` is the last entry that the own log has removed.
    fn note(&mut self, (from, asked, mut copy): (Member, Monotonic, StateCopy), base: Index) {
        match copy {
            // The next base will replace its log, and its state must then come from a peer.
            StateCopy::Usable(reach) if reach < base => copy = StateCopy::Incomplete,
            StateCopy::Usable(reach) => self.secured = self.secured.max(reach),
            _ => {}
        }
        self.answers.retain(|(of, then, _)| of.node != from.node && asked.since(*then) <= FRESH_FOR);
        self.answers.push((from, asked, copy));
    }
}

/// Whether the partition feeds a state machine, and this replica could not give its state even after a restart.
pub(crate) fn is_lacking(local: &PartitionReplica) -> bool {
    let log = local.replica.log();
    let is_cut_off =
        local.lacks_state() || local.applier.is_stopped() && log.snapshot().index < log.base().index;
    local.replica.status().environment.is_plain || local.id != PartitionId::CORE && is_cut_off
}

/// Whether a member has just answered that its state machine has stopped.
pub(crate) fn has_stopped(leader: &PartitionReplica, node: NodeId, now: Monotonic) -> bool {
    let member = leader.replica.configuration().member(node);
    member.and_then(|member| leader.copies.answer_of(member, now)) == Some(StateCopy::Stopped)
}

/// Judges the replica's own copy.
fn own(local: &PartitionReplica, now: Monotonic) -> StateCopy {
    let Some(machine) = local.applier.machine() else { return StateCopy::Plain };
    if machine.is_stopped() || machine.stalled_for(now).is_some() {
        return StateCopy::Stopped;
    }
    let (log, marks) = (local.replica.log(), local.marks());
    let mark = log.snapshot().index;
    let outlasts_restart = mark >= log.base().index && log.damaged_from(mark.next()).is_none();
    // An empty replica lacks nothing until it hears where the log begins. Its first `apply` may also fail.
    let has_begun = marks.applied >= local.replica.member().added.index;
    match has_begun && outlasts_restart && !local.applier.is_unavailable() && !local.lacks_state() {
        true => StateCopy::Usable(marks.high_water.min(marks.durable)),
        false => StateCopy::Incomplete,
    }
}

/// Asks the other members, unless that was done a moment ago.
pub(crate) fn ask(local: &mut PartitionReplica, cx: &mut Context<'_>) {
    let asked = cx.clock.now;
    if asked < local.copies.ask_at {
        return;
    }
    local.copies.ask_at = asked.after(ASK_EVERY);
    let (members, own) = (local.replica.configuration(), local.replica.member().node);
    for to in members.members().into_iter().filter(|it| *it != own).filter_map(|it| members.member(it)) {
        cx.send(&local.replica, to, PeerBody::Copy { asked, copy: None }, Default::default());
    }
}

/// Asks if a plain replica waits for an answer: to give up the leadership, or to remove entries.
#[cold]
pub(super) fn tick_plain(local: &mut PartitionReplica, cx: &mut Context<'_>) {
    let kept = local.copies.needed().max(local.replica.marks().low_water);
    if local.replica.is_leader() || kept < local.replica.status().log_start {
        ask(local, cx);
    }
}

/// Handles a question or an answer.
#[cold]
pub(super) fn handle_incoming(
    local: &mut PartitionReplica,
    cx: &mut Context<'_>,
    (from, asked, copy): (Member, Monotonic, Option<StateCopy>),
) {
    let now = cx.clock.now;
    let Some(copy) = copy else {
        cx.send(
            &local.replica,
            from,
            PeerBody::Copy { asked, copy: Some(own(local, now)) },
            Default::default(),
        );
        return;
    };
    if asked > now || !local.replica.configuration().names(from) {
        return;
    }
    local.copies.note((from, asked, copy), local.replica.log().base().index);
    local.heartbeats().handle_incoming(cx.liveness, cx.clock);
    if local.replica.status().environment.is_plain
        && matches!(copy, StateCopy::Usable(_))
        && now >= local.copies.transfer_at
        && local.replica.steady_transfer_target(cx.clock, &|node| node == from.node).is_some()
        && local.begin_transfer(cx, Some(from.node)).is_ok()
    {
        local.copies.transfer_at = now.after(TRANSFER_EVERY);
    }
}

/// Checks that a leader may change to these voters and learners, by the answers that it has. After a refusal it is to [`ask`].
pub(crate) fn check(
    leader: &PartitionReplica,
    now: Monotonic,
    (voters, learners): (&[NodeId], &[NodeId]),
    map: Option<&PartitionMap>,
    is_connected: &dyn Fn(NodeId) -> bool,
) -> Result<(), ChangeRefused> {
    let (replica, held) = (&leader.replica, map.and_then(|map| map.held(leader.id)));
    let is_fed = leader.applier.machine().is_some()
        || replica.status().environment.is_plain
        || held.is_some_and(|held| held.machines.fed);
    // Every node has the state machine of the core.
    if !is_fed || leader.id == PartitionId::CORE {
        return Ok(());
    }
    let members = replica.configuration();
    // An older entry of the map may speak of an earlier replica on the node.
    let current = map.zip(held).filter(|(_, held)| held.members.at == replica.log().configured_at());
    let seat = |node: NodeId| {
        let copy = match node == replica.member().node {
            true => Some(own(leader, now)),
            false => members.member(node).and_then(|member| leader.copies.answer_of(member, now)),
        };
        let is_gone = copy.is_none() && !is_connected(node);
        let marks = map.and_then(|map| map.nodes().get(node)).filter(|marks| marks.leaves);
        let was_plain = is_gone && current.is_some_and(|(_, held)| held.machines.is_plain(node));
        let is_lost = copy.is_none() && current.is_some_and(|(map, held)| map.is_lost(&held.members, node));
        (!is_lost).then(|| MemberTransition {
            node,
            copy: copy.or(was_plain.then_some(StateCopy::Plain)),
            is_from_dropped_replica: marks.is_some_and(|marks| marks.forced || is_gone),
            voted: members.is_voter(node),
            votes: voters.contains(&node),
            stays: voters.contains(&node) || learners.contains(&node),
        })
    };
    let replicas = held.map_or(members.voters().len(), |held| held.replicas as usize);
    // Fewer voters than replicas need an operator's force.
    judge(&Vec::from_iter(members.members().into_iter().filter_map(seat)), replicas.min(voters.len()))
}

/// A member before and after a change.
#[derive(Clone, Copy)]
struct MemberTransition {
    node: NodeId,
    /// Its answer, if there is one.
    copy: Option<StateCopy>,
    /// Whether an operator removes its node by force, or while it is down.
    is_from_dropped_replica: bool,
    voted: bool,
    votes: bool,
    stays: bool,
}

impl MemberTransition {
    fn is_usable(&self) -> bool {
        matches!(self.copy, Some(StateCopy::Usable(_)))
    }

    fn is_plain(&self) -> bool {
        self.copy == Some(StateCopy::Plain)
    }
}

/// The rule. In doubt, a voter that goes counts as a copy, and one that stays does not.
fn judge(seats: &[MemberTransition], replicas: usize) -> Result<(), ChangeRefused> {
    let count = |is: fn(&MemberTransition) -> bool| seats.iter().filter(|seat| is(seat)).count();
    let before = count(|it| {
        it.voted && if it.votes { it.is_usable() } else { !it.is_plain() && !it.is_from_dropped_replica }
    });
    // Even a plain voter may have the last state, from a program that ran on its directory before.
    let may_be_last = count(|it| if it.voted { !it.votes } else { !it.stays && it.is_usable() }) > 0;
    let is_short = count(|it| it.votes && it.is_usable()) < before.min(replicas).max(may_be_last.into());
    // A new voter that waits for its state would confirm no entry.
    let hinders =
        |it: &&MemberTransition| it.votes && !it.is_usable() && (is_short || !it.voted && !it.is_plain());
    let Some(seat) = seats.iter().filter(hinders).min_by_key(|it| (it.voted, it.is_plain())) else {
        let why = "the data directories of the new voters are lost".into();
        return if is_short { Err(ChangeRefused::Copies { why, is_retryable: false }) } else { Ok(()) };
    };
    let node = seat.node;
    let why = match seat.copy {
        None => format!("node {node} has not said whether it has the state"),
        Some(StateCopy::Plain) => format!("node {node} runs no state machine for the partition"),
        Some(StateCopy::Stopped) => format!("the state machine on node {node} has stopped or hangs"),
        Some(_) => format!("node {node} does not have the whole state yet"),
    };
    let is_retryable = seats.iter().any(|it| matches!(it.copy, None | Some(StateCopy::Incomplete)));
    Err(ChangeRefused::Copies { why, is_retryable })
}

/// Whether this replica may have the last copy: the catalog knows all other members to be plain.
pub(super) fn is_last(local: &PartitionReplica, map: Option<&PartitionMap>) -> bool {
    let Some(held) = map.and_then(|map| map.held(local.id)) else { return false };
    !is_lacking(local) && held.members.all().all(|node| held.machines.is_plain(node))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::Position;

    /// Each word is a member. It is `u`sable, `p`lain, `s`topped, `i`ncomplete, `g`iven up, or silent (`?`). It keeps its vote
    /// (`=`), gets one (`+`), loses it (`-`), or is a learner that goes (`x`).
    fn allows(change: &str, replicas: usize) -> bool {
        let seat = |word: &str| {
            let (kind, step) = word.split_at(1);
            let copy = match kind {
                "u" => Some(StateCopy::Usable(Index(1))),
                "p" => Some(StateCopy::Plain),
                "s" => Some(StateCopy::Stopped),
                "i" => Some(StateCopy::Incomplete),
                _ => None,
            };
            let (voted, votes) = ("=-".contains(step), "=+".contains(step));
            MemberTransition {
                node: NodeId(1),
                copy,
                is_from_dropped_replica: kind == "g",
                voted,
                votes,
                stays: votes,
            }
        };
        judge(&Vec::from_iter(change.split(' ').map(seat)), replicas).is_ok()
    }

    #[test]
    fn a_change_keeps_the_copies_that_there_are_up_to_the_replication_factor() {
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
    fn an_answer_counts_for_its_replica_for_a_while_and_only_if_it_reaches_the_log() {
        let (mut copies, asked) = (StateCopies::default(), Monotonic(5));
        let (member, usable) =
            (Member { node: NodeId(2), added: Position::ZERO }, StateCopy::Usable(Index(7)));
        copies.note((member, asked, usable), Index(8));
        assert_eq!(
            (copies.answer_of(member, asked), copies.needed()),
            (Some(StateCopy::Incomplete), Index(1))
        );
        copies.note((member, asked, usable), Index(7));
        assert_eq!((copies.answer_of(member, asked), copies.needed()), (Some(usable), Index(8)));
        let later = Member { added: Position { index: Index(9), ..Position::ZERO }, ..member };
        assert_eq!(
            [copies.answer_of(later, asked), copies.answer_of(member, asked.after(2 * FRESH_FOR))],
            [None; 2]
        );
    }
}
