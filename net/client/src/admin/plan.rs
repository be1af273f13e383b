//! A [`RecoveryPlan`] lists the partitions that cannot recover by themselves (for example after losing their quorum),
//! the replica that can continue each of them, and the data that would be lost.
//!
//! A replica may have been removed while its node was down, and may then list voters that left long ago. So the members
//! are taken from the partition map whenever the map is newer than every log.
//!
//! A recovery skips ahead by whole recovery epochs, so a replica's generation shows whether it dates from before or
//! after a recovery. The replicas of an excluded node do not count.
//!
//! Throughout this module, `(u64, &PartitionStatus)` is a node ID with the status of that node's replica. This module
//! does no I/O.

use super::commits::{KnownCommits, committed_end, has_stale_tail, log_end};
use super::replicas::ReplicaIndex;
use super::{Nodes, Recovery, RecoveryError, Survey, format_nodes, node_set};
use crate::placement::PartitionView;
use crate::status::{NodeStatus, PartitionStatus};
use serde::Serialize;
use std::collections::BTreeMap;
use tidelog_metadata::{PartitionLifecycle, key_hash};
use tidelog_protocol::ReplicaRole;
use tidelog_types::{Generation, Index, NodeId, PartitionId, Position, is_before_recovery};

/// Whether and how a partition can become available again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum RecoveryOutlook {
    /// The partition has a leader.
    Works,
    /// A majority of the voters responds, and can elect a leader by itself. Voters of a new partition may first need a
    /// leader of the consistent core, from which they learn of the partition.
    Waits,
    /// The quorum is lost. One of the surviving replicas can continue.
    Recoverable,
    /// A majority responds, but no replica has an intact copy of an entry that may have been committed. One replica can
    /// continue without that entry.
    Undecidable,
    /// Every surviving replica has lost entries that are known to be committed. A replica can continue only if it [skips
    /// them](PartitionPlan::skips_corrupt_entries).
    Corrupt,
    /// No replica responds.
    #[default]
    Gone,
}

/// A log entry whose contents are corrupt.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[non_exhaustive]
pub struct CorruptEntry {
    /// The node whose log has the entry.
    pub node: u64,
    /// The entry's index.
    pub index: u64,
    /// The entry's generation.
    pub generation: u64,
}

/// The range of entries in the surviving logs that a recovery discards.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct DiscardedEntries {
    /// The index of the first entry.
    pub first: u64,
    /// The index of the last entry.
    pub last: u64,
    /// Whether a surviving node knows that some of these entries were committed. Otherwise they may still have been
    /// committed and acknowledged, without any survivor knowing it.
    pub known_committed: bool,
}

impl DiscardedEntries {
    /// Returns the entries that are discarded if the log of `chosen` continues from `retained_end`. A tail that was
    /// never committed does not count, because any leader would truncate it. That is the tail of a log whose last entry
    /// has an older generation than `retained_end`, and a tail that conflicts with a committed entry.
    fn compute(
        (chosen, retained_end): (&PartitionStatus, Position),
        replicas: &[(u64, &PartitionStatus)],
        commits: &KnownCommits,
        committed_to: u64,
    ) -> Option<DiscardedEntries> {
        // The range may begin at an index that the chosen log uses for another entry.
        let mut first = retained_end.index.next();
        let mut last = committed_to;
        let retained_commit = commits.highest_in(chosen, retained_end);
        let misses_commit = retained_commit < commits.highest();
        if misses_commit {
            first = retained_commit.index.next();
        }
        let is_newer = |replica: &PartitionStatus| {
            log_end(replica) > retained_end && !has_stale_tail(replica, commits.highest())
        };
        for (_, newer_replica) in replicas.iter().filter(|(_, replica)| is_newer(replica)) {
            first = first.min(commits.shared_index((chosen, retained_end), newer_replica).next());
            last = last.max(newer_replica.last.get());
        }
        let known_committed = misses_commit || committed_to > retained_end.index.get();
        (first.get() <= last).then_some(DiscardedEntries { first: first.get(), last, known_committed })
    }
}

/// A partition that has replicas but is missing from the catalog, because the consistent core has lost the entry that
/// created the partition's log. Its replicas are retained and keep working, but no log name refers to them until
/// [`Admin::name_orphans`](super::Admin::name_orphans) is called.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Orphan {
    /// The partition's id.
    pub partition: u64,
    /// The former name of its log. Another log may have this name now.
    pub log: String,
    /// Its number in that log.
    pub number: u32,
    /// The nodes that have a replica.
    pub nodes: Nodes,
    /// The nodes of its initial replicas, each with a tag that identifies the node's data directory.
    #[serde(skip)]
    pub(super) initial_replicas: Vec<(tidelog_types::NodeId, u32)>,
}

/// Returns the orphans among the replicas of the nodes that have responded.
fn find_orphans(survey: &Survey) -> Vec<Orphan> {
    let mut orphans: BTreeMap<u64, Orphan> = BTreeMap::new();
    for (node, replica) in
        survey.statuses.iter().flat_map(|node| node.partitions.iter().map(|replica| (node.node, replica)))
    {
        let partition = replica.partition.get();
        if matches!(
            survey.lifecycles.get(&partition),
            Some(PartitionLifecycle::Orphan | PartitionLifecycle::Unknown)
        ) {
            let new_orphan = || Orphan {
                partition,
                log: replica.log.clone(),
                number: replica.number,
                ..Orphan::default()
            };
            let orphan = orphans.entry(partition).or_insert_with(new_orphan);
            orphan.nodes.insert(node.get());
            if orphan.initial_replicas.is_empty() {
                orphan.initial_replicas.clone_from(&replica.initial);
            }
        }
    }
    orphans.into_values().collect()
}

/// The part of a recovery plan that concerns one partition.
#[derive(Clone, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct PartitionPlan {
    /// The partition's ID.
    pub partition: u64,
    /// The partition's outlook.
    pub outcome: RecoveryOutlook,
    /// The partition's voters, including the outgoing voters of a membership change.
    pub voters: Nodes,
    /// Reachable learners of a recovered partition that still has only one voter. They show that its recovery is
    /// unfinished.
    #[serde(skip_serializing_if = "Nodes::is_empty")]
    pub unpromoted: Nodes,
    /// Voters that do not respond, have no replica, or are excluded.
    pub missing: Nodes,
    /// Learners that do not respond, have no replica, or are excluded. A learner that was down during a recovery does
    /// not follow the new leader by itself.
    #[serde(skip_serializing_if = "Nodes::is_empty")]
    pub missing_learners: Nodes,
    /// Nodes that must respond or be declared lost before a recovery changes the partition. They may include
    /// non-members.
    #[serde(skip_serializing_if = "Nodes::is_empty")]
    pub unreachable: Nodes,
    /// The leader, or the node that is chosen to continue the partition.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<u64>,
    /// The index of the last entry that is retained from that node's log.
    pub kept_to: u64,
    /// The generation of the entry at `kept_to`.
    pub kept_to_generation: u64,
    /// The highest index known to be committed. Entries up to it are retained, unless `given_up` lists them. Later
    /// entries may have been committed without any survivor knowing it.
    pub committed_to: u64,
    /// The entries that the recovery discards, as far as the responding nodes know them. Missing voters may have more.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub given_up: Option<DiscardedEntries>,
    /// Whether the partition feeds a state machine whose state can be restored neither from a survivor nor from the
    /// chosen log.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub loses_state: bool,
    /// Whether the chosen replica continues as if its corrupt committed entries had no effect. Their records are lost,
    /// and so is any other change in them: a fencing token, a cursor, a seal, a trim or a setting. Idempotent-append
    /// sessions that these entries may have used expire.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub skips_corrupt_entries: bool,
    /// The first corrupt entry in the newest log that has any, if the partition has no leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub corrupt_entry: Option<CorruptEntry>,
    /// Nodes that still run with replicas from before a recovery that left them out.
    #[serde(skip_serializing_if = "Nodes::is_empty")]
    pub left_behind: Nodes,
    /// Nodes of the cluster that a recovery of the consistent core must add to the core, because they have no replica of
    /// it and would otherwise drop out of the cluster. Empty for all other partitions.
    #[serde(skip_serializing_if = "Nodes::is_empty")]
    pub left_out: Nodes,
    /// A second leader, which also serves clients but with a diverged log (split brain). It either leads the nodes in
    /// `left_behind`, or was chosen in another recovery.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub also_led_by: Option<u64>,
    /// Nodes that were prepared for a recovery by another replica and still wait for it, although no log records that
    /// recovery and a majority of the voters responds.
    #[serde(skip_serializing_if = "Nodes::is_empty")]
    pub stranded: Nodes,
    /// Nodes whose committed entries differ from those of their leader.
    #[serde(skip_serializing_if = "Nodes::is_empty")]
    pub contradicted: Nodes,
    /// The nodes whose replicas may keep their logs in a recovery. The others start from an empty log.
    #[serde(skip)]
    pub(super) retained: Nodes,
}

/// Returns the last entry that a replica retains if it is chosen, or `None` if it cannot be chosen.
pub(super) fn usable_end(replica: &PartitionStatus) -> Option<Position> {
    let Some(corruption) = &replica.corruption else { return Some(log_end(replica)) };
    Some(Position::new(corruption.index.prev(), corruption.generation_before?))
}

/// Returns the index up to which `replica` may keep its log as a learner of `chosen`, whose log continues from `end`.
/// Returns `None` if it must start from an empty log instead, because it may have committed an entry that `chosen` is
/// missing.
fn index_kept_as_learner(
    replica: &PartitionStatus,
    (chosen, end): (&PartitionStatus, Position),
    commits: &KnownCommits,
) -> Option<Index> {
    let retained_commit = commits.highest_in(chosen, end);
    if has_stale_tail(replica, retained_commit) {
        return Some(commits.shared_index((chosen, end), replica));
    }
    // A corrupt tail that is not known to be committed does not count, because the new leader truncates it like any
    // other tail.
    let replica_end = usable_end(replica).unwrap_or(log_end(replica));
    (replica_end <= end && committed_end(replica) <= retained_commit).then_some(replica_end.index)
}

/// Whether the state of the application's state machine survives if `chosen` continues the partition from `end`. It
/// does if `chosen` has the state, if its log starts at the first entry, or if its log contains all entries that follow
/// the log of a learner that has the state.
fn preserves_state(
    (chosen, end): (&PartitionStatus, Position),
    replicas: &[(u64, &PartitionStatus)],
    commits: &KnownCommits,
) -> bool {
    let can_supply_state = |replica: &PartitionStatus| {
        !replica.missing_state
            && index_kept_as_learner(replica, (chosen, end), commits)
                .is_some_and(|index| index.next() >= chosen.low_water)
    };
    !chosen.missing_state
        || chosen.low_water.get() <= 1
        || replicas.iter().any(|(_, replica)| can_supply_state(replica))
}

/// Whether the configuration of a replica includes `node` as a voter or learner.
pub(super) fn has_member(replica: &PartitionStatus, node: u64) -> bool {
    [&replica.voters, &replica.outgoing, &replica.learners]
        .iter()
        .any(|members| members.contains(&NodeId(node)))
}

/// Whether the nodes that satisfy `includes` are a majority of the voters in `members`, and also of the outgoing
/// voters.
fn is_majority(members: &PartitionStatus, includes: impl Fn(u64) -> bool) -> bool {
    let is_majority_of = |voters: &[NodeId]| {
        voters.is_empty() || 2 * voters.iter().filter(|node| includes(node.get())).count() > voters.len()
    };
    is_majority_of(&members.voters) && is_majority_of(&members.outgoing)
}

/// Whether corruption permanently prevents a reachable majority from electing a leader. That is the case if no intact
/// replica can win an election, and no corrupt replica can be repaired from a peer. `members` supplies the voters.
fn is_blocked_by_corruption(members: &PartitionStatus, replicas: &[(u64, &PartitionStatus)]) -> bool {
    let can_lead = |&(node, replica): &(u64, &PartitionStatus)| {
        let grants_vote = |voter| {
            replicas
                .iter()
                .any(|(peer, peer_status)| *peer == voter && log_end(peer_status) <= log_end(replica))
        };
        replica.corruption.is_none()
            && replica.voters.contains(&NodeId(node))
            && is_majority(members, grants_vote)
    };
    let is_being_repaired = |&(node, replica): &(u64, &PartitionStatus)| {
        let Some(corruption) = &replica.corruption else { return false };
        replicas.iter().any(|&(peer, peer_status)| {
            let is_repair_source =
                peer != node && has_member(replica, peer) && !corruption.missing_on.contains(&NodeId(peer));
            let is_intact = peer_status
                .corruption
                .as_ref()
                .is_none_or(|peer_corruption| peer_corruption.index != corruption.index);
            is_repair_source
                && is_intact
                && (peer_status.low_water..=peer_status.last).contains(&corruption.index)
        })
    };
    // A sole voter that has lost committed entries cannot be elected, so there is no need to wait for an election.
    let is_unelectable_sole_voter = |replica: &PartitionStatus| {
        replica.voters.len() == 1 && replica.outgoing.is_empty() && usable_end(replica).is_none()
    };
    replicas.iter().any(|(_, replica)| replica.corruption.is_some())
        && replicas.iter().all(|(_, replica)| replica.leaderless || is_unelectable_sole_voter(replica))
        && !replicas.iter().any(|replica| can_lead(replica) || is_being_repaired(replica))
}

/// Returns the nodes whose replicas date from before a recovery of the partition.
fn left_behind(replicas: &[(u64, &PartitionStatus)]) -> Nodes {
    let with_generations = |&(node, replica): &(u64, &PartitionStatus)| {
        // A leader's log counts as being in the leader's generation, even before it has an entry of that generation.
        let log_generation =
            if replica.role == ReplicaRole::Leader { replica.generation } else { replica.last_generation };
        (node, log_generation, replica.generation)
    };
    let replicas: Vec<_> = replicas.iter().map(with_generations).collect();
    let newest_generation =
        replicas.iter().map(|(_, log_generation, _)| *log_generation).max().unwrap_or_default();
    let stale = replicas.iter().filter(|(.., generation)| is_before_recovery(*generation, newest_generation));
    stale.map(|(node, ..)| *node).collect()
}

/// Collects the committed positions of the active `replicas` and of the partition map. Positions from before an earlier
/// recovery do not count, because that recovery may have given them up.
fn known_commits(replicas: &[(u64, &PartitionStatus)], map_view: Option<&PartitionView>) -> KnownCommits {
    let left_behind = left_behind(replicas);
    let current_replicas = replicas.iter().filter(|(node, _)| !left_behind.contains(node));
    let map_position = map_view.map(|view| view.members.position).filter(|position| {
        !replicas.iter().any(|(_, replica)| is_before_recovery(position.generation, replica.last_generation))
    });
    KnownCommits::new(current_replicas.map(|(_, replica)| committed_end(replica)).chain(map_position))
}

/// Whether a replica is the leader. A replica that continues as the sole voter counts only once its new configuration
/// is durable.
fn is_leader(replica: &PartitionStatus) -> bool {
    let has_durable_configuration = replica.voters.len() > 1 || replica.high_water >= replica.configuration;
    replica.role == ReplicaRole::Leader && has_durable_configuration
}

/// Returns a node that leads the partition separately from `leader`, or that leads replicas that were `left_behind`.
fn second_leader(
    replicas: &[(u64, &PartitionStatus)],
    leader: Option<(u64, &PartitionStatus)>,
    left_behind: &Nodes,
) -> Option<u64> {
    // Two replicas belong to the same Raft group only if each has the other in its configuration.
    let is_separate_from_leader = |node, replica| {
        leader.is_some_and(|(leader_node, leader_status)| {
            leader_node != node && !(has_member(leader_status, node) && has_member(replica, leader_node))
        })
    };
    // A sole voter counts as a leader even if it was deposed, because it elects itself again.
    let elects_itself = |node, replica: &PartitionStatus| {
        replica.voters == [NodeId(node)] && replica.outgoing.is_empty() && replica.corruption.is_none()
    };
    let is_second_leader = |&(node, replica): &(u64, _)| {
        let may_lead = is_leader(replica) || elects_itself(node, replica);
        let is_apart = left_behind.contains(&node) || is_separate_from_leader(node, replica);
        may_lead && is_apart
    };
    replicas.iter().copied().find(is_second_leader).map(|(node, _)| node)
}

/// Returns the key by which logs are compared, here for the log of `replica` up to `end`. Committed entries matter more
/// than newer ones.
fn recency(replica: &PartitionStatus, end: Position, commits: &KnownCommits) -> (Position, Position) {
    (commits.highest_in(replica, end), end)
}

/// Returns the status of the newest replica, with its members corrected by the partition map if necessary.
fn current_members(
    newest_replica: &PartitionStatus,
    map_view: Option<&PartitionView>,
    commits: &KnownCommits,
) -> PartitionStatus {
    let mut members = newest_replica.clone();
    let Some(view) = map_view else { return members };
    let is_map_newest = commits.highest_in(&members, log_end(&members)) < view.members.position
        && view.members.position == commits.highest();
    if is_map_newest {
        members.voters.clone_from(&view.members.voters);
        members.learners.clone_from(&view.members.learners);
        members.outgoing.clear();
    }
    // A replica move may have gone further than the map says, so its target nodes may be members already.
    members.learners.extend(view.move_request.iter().flat_map(|request| request.targets_and_sources().0));
    members
}

/// Chooses the replica that continues, and returns it with its node and the last entry that it retains.
///
/// The state machine's state is all that remains of the trimmed records, so preserving it matters more than the entries
/// of the log. Among equal logs, a voter without corruption is preferred, because the other survivors contact it first.
fn best_replica<'a>(
    replicas: &[(u64, &'a PartitionStatus)],
    members: &PartitionStatus,
    commits: &KnownCommits,
) -> Option<(u64, &'a PartitionStatus, Position)> {
    let candidates =
        replicas.iter().filter_map(|&(node, replica)| Some((node, replica, usable_end(replica)?)));
    candidates.max_by_key(|&(node, replica, end)| {
        (
            preserves_state((replica, end), replicas, commits),
            recency(replica, end, commits),
            !replica.missing_state,
            replica.corruption.is_none() && replica.corrupt_entries == 0,
            members.voters.contains(&NodeId(node)),
        )
    })
}

/// Whether the replicas may continue as if their corrupt entries had no effect.
fn can_skip_corrupt_entries(replicas: &[(u64, &PartitionStatus)]) -> bool {
    // Corrupt entries can only be skipped in a partition without a state machine. A state machine cannot skip an
    // entry, and its state would also be wrong if a replica that only stores the log did so.
    let has_state_machine =
        replicas.iter().any(|(_, replica)| replica.applied.is_some() || replica.missing_state);
    // No replica can catch up across a corrupt entry, so all must have the same entries already.
    let are_logs_equal = replicas.windows(2).all(|pair| {
        let (_, left) = pair[0];
        let (_, right) = pair[1];
        (log_end(left), left.corrupt_entries) == (log_end(right), right.corrupt_entries)
    });
    are_logs_equal && !has_state_machine
}

/// Returns the first replica that knows its corrupt entries to be committed, if it may continue by skipping them.
fn skipping_replica<'a>(replicas: &[(u64, &'a PartitionStatus)]) -> Option<(u64, &'a PartitionStatus)> {
    let candidate = replicas.iter().copied().find(|(_, replica)| usable_end(replica).is_none());
    candidate.filter(|_| can_skip_corrupt_entries(replicas))
}

/// Returns the first corrupt entry in the newest log that has any.
fn newest_corrupt_entry(replicas: &[(u64, &PartitionStatus)]) -> Option<CorruptEntry> {
    let corrupt_replicas = replicas.iter().filter(|(_, replica)| replica.corruption.is_some());
    let (node, replica) = corrupt_replicas.max_by_key(|(_, replica)| log_end(replica))?;
    let corruption = replica.corruption.as_ref()?;
    Some(CorruptEntry { node: *node, index: corruption.index.get(), generation: corruption.generation.get() })
}

impl PartitionPlan {
    /// Returns the partitions in which a torn or corrupt entry prevents a replica from leading, based on these statuses
    /// alone. This is meant for monitoring. A recovery needs a [`RecoveryPlan`], which also consults the partition map.
    pub fn with_blocking_entries<'a>(nodes: impl IntoIterator<Item = &'a NodeStatus>) -> Vec<PartitionPlan> {
        let nodes = ReplicaIndex::new(nodes);
        let is_affected =
            |partition: &u64| nodes.all(*partition).iter().any(|(_, replica)| replica.corruption.is_some());
        nodes.partitions().filter(is_affected).map(|id| PartitionPlan::new(id, &nodes, None)).collect()
    }

    /// Compares the replicas of a partition. `map_view` is the partition's entry in the newest partition map.
    pub(super) fn new(
        partition: u64,
        nodes: &ReplicaIndex<'_>,
        map_view: Option<&PartitionView>,
    ) -> PartitionPlan {
        let replicas = nodes.active(partition);
        // A leader of replicas from before a recovery does not count, even if the recovered log has no leader.
        let left_behind = left_behind(nodes.all(partition));
        let leaders =
            replicas.iter().filter(|(node, replica)| is_leader(replica) && !left_behind.contains(node));
        let leader = leaders.max_by_key(|(_, replica)| replica.generation).copied();
        let map_view = map_view.filter(|_| leader.is_none());
        let commits = known_commits(&replicas, map_view);
        let newest_replica = leader.or_else(|| {
            replicas.iter().max_by_key(|(_, replica)| recency(replica, log_end(replica), &commits)).copied()
        });
        let Some((_, newest_replica)) = newest_replica else {
            return PartitionPlan { partition, ..PartitionPlan::default() };
        };
        let members = current_members(newest_replica, map_view, &commits);
        let high_water_marks = replicas.iter().map(|(_, replica)| replica.high_water);
        let committed_to = high_water_marks.fold(commits.highest().index, Index::max).get();
        let has_active_replica = |node: u64| replicas.iter().any(|(id, _)| *id == node);
        let skipping_replica = skipping_replica(&replicas);
        // A replica that does not know a corrupt entry to be committed would also give up the committed ones after it.
        let loses_more_than_skip =
            |end: Position| skipping_replica.is_some_and(|(_, skipping)| end.index < skipping.high_water);
        let best_replica =
            best_replica(&replicas, &members, &commits).filter(|(.., end)| !loses_more_than_skip(*end));
        // Voters that have yet to start their replicas would elect a leader of their own after a recovery.
        let has_majority = is_majority(&members, |node| {
            has_active_replica(node) || nodes.may_start_replica(node, partition)
        });
        let outcome = match best_replica {
            _ if leader.is_some() => RecoveryOutlook::Works,
            _ if has_majority && !is_blocked_by_corruption(&members, &replicas) => RecoveryOutlook::Waits,
            Some(_) if has_majority => RecoveryOutlook::Undecidable,
            Some(_) => RecoveryOutlook::Recoverable,
            None => RecoveryOutlook::Corrupt,
        };
        let skipping_replica = skipping_replica.filter(|_| outcome == RecoveryOutlook::Corrupt);
        let with_entire_log = |(node, replica)| (node, replica, log_end(replica));
        let chosen = leader.or(skipping_replica).map(with_entire_log).or(best_replica);
        let chosen_log = chosen.map(|(_, replica, end)| (replica, end));
        let retained_end = chosen_log.map_or(Position::ZERO, |(_, end)| end);
        let voters = node_set(members.voters.iter().chain(&members.outgoing));
        let learners = node_set(&members.learners);
        let is_core = nodes.is_core(partition);
        // The consistent core does not count, because it promotes its learners by itself.
        let is_recovered_sole_voter = leader.is_some()
            && voters.len() == 1
            && members.generation.get() > Generation::PER_RECOVERY_EPOCH
            && !is_core;
        let nodes_where = |predicate: &dyn Fn(&PartitionStatus) -> bool| {
            replicas.iter().filter(|(_, replica)| predicate(replica)).map(|(node, _)| *node).collect()
        };
        let newest_entry_generation =
            replicas.iter().map(|(_, replica)| replica.last_generation).max().unwrap_or_default();
        let is_stranded = |replica: &PartitionStatus| {
            replica.awaits_recovery && is_before_recovery(newest_entry_generation, replica.generation)
        };
        PartitionPlan {
            partition,
            outcome,
            unpromoted: learners
                .iter()
                .copied()
                .filter(|node| is_recovered_sole_voter && nodes.has_responded(*node))
                .collect(),
            missing: voters.iter().copied().filter(|node| !has_active_replica(*node)).collect(),
            missing_learners: learners.iter().copied().filter(|node| !has_active_replica(*node)).collect(),
            unreachable: Nodes::new(),
            voters,
            node: chosen.map(|(node, ..)| node),
            kept_to: retained_end.index.get(),
            kept_to_generation: retained_end.generation.get(),
            committed_to,
            given_up: chosen_log
                .filter(|_| matches!(outcome, RecoveryOutlook::Recoverable | RecoveryOutlook::Undecidable))
                .and_then(|log| DiscardedEntries::compute(log, &replicas, &commits, committed_to)),
            loses_state: leader.is_none()
                && best_replica
                    .is_some_and(|(_, replica, end)| !preserves_state((replica, end), &replicas, &commits)),
            retained: nodes_where(&|replica| {
                chosen_log.is_some_and(|log| index_kept_as_learner(replica, log, &commits).is_some())
            }),
            skips_corrupt_entries: skipping_replica.is_some(),
            corrupt_entry: newest_corrupt_entry(&replicas).filter(|_| leader.is_none()),
            also_led_by: second_leader(&replicas, leader, &left_behind),
            stranded: nodes_where(&|replica| {
                matches!(outcome, RecoveryOutlook::Works | RecoveryOutlook::Waits) && is_stranded(replica)
            }),
            contradicted: nodes_where(&|replica| replica.contradicted),
            left_behind,
            left_out: Nodes::new(),
        }
    }

    /// Given the plan of the consistent core, returns the `cluster_nodes` that have no replica of the core, and that a
    /// recovery leaves or has left out of its members.
    fn left_out_of_core(&self, nodes: &ReplicaIndex<'_>, mut cluster_nodes: Nodes) -> Nodes {
        let is_recovered = self.outcome == RecoveryOutlook::Works
            && self.kept_to_generation > Generation::PER_RECOVERY_EPOCH;
        if !is_recovered && !self.continues_alone() {
            return Nodes::new();
        }
        for (node, _) in nodes.all(self.partition) {
            cluster_nodes.remove(node);
        }
        // The leader of a recovered core creates the replicas of its members by itself.
        if is_recovered { &cluster_nodes - &self.missing_members() } else { cluster_nodes }
    }

    /// Whether a recovery makes one replica continue as the sole voter.
    pub fn continues_alone(&self) -> bool {
        matches!(self.outcome, RecoveryOutlook::Recoverable | RecoveryOutlook::Undecidable)
            || self.skips_corrupt_entries
    }

    /// Whether a recovery discards entries that are known to be committed.
    pub fn loses_committed_entries(&self) -> bool {
        self.kept_to < self.committed_to || self.given_up.is_some_and(|entries| entries.known_committed)
    }

    /// Whether a recovery may change this partition only once every node responds or is declared lost.
    fn needs_all_nodes(&self) -> bool {
        self.continues_alone() || !self.stranded.is_empty()
    }

    /// Whether the partition has a leader and needs no further recovery steps.
    pub fn is_healthy(&self) -> bool {
        let problem_nodes =
            [&self.left_behind, &self.left_out, &self.unpromoted, &self.stranded, &self.contradicted];
        self.outcome == RecoveryOutlook::Works
            && self.also_led_by.is_none()
            && problem_nodes.iter().all(|nodes| nodes.is_empty())
    }

    /// Whether the partition has a problem that no recovery can fix.
    pub fn is_beyond_recovery(&self) -> bool {
        match self.outcome {
            RecoveryOutlook::Works => !self.contradicted.is_empty(),
            _ => !self.needs_all_nodes(),
        }
    }

    /// Returns the voters and learners for which no replica responds.
    fn missing_members(&self) -> Nodes {
        &self.missing | &self.missing_learners
    }
}

/// The operator's approval of a plan.
#[derive(Clone, Debug, Default)]
pub struct Consent {
    /// The nodes that are permanently lost. Records that exist only on these nodes are discarded.
    pub lost: Nodes,
    /// The [id](RecoveryPlan::id) of the plan that the operator has reviewed. It is required if a partition may lose
    /// entries.
    pub plan: Option<String>,
}

/// The plan for the partitions of a cluster. [The module](super) has an example.
#[derive(Clone, Debug)]
pub struct RecoveryPlan {
    /// A fingerprint of the chosen replicas, the retained and discarded entries, and the unreachable nodes.
    pub id: String,
    /// The partitions, in ascending order.
    pub partitions: Vec<PartitionPlan>,
    /// The partitions that are missing from the catalog.
    pub orphans: Vec<Orphan>,
    survey: Survey,
}

impl RecoveryPlan {
    /// Creates the plan for all partitions, or for the partition `only`.
    ///
    /// # Errors
    /// If no node has responded, or if there is no such partition.
    pub fn new(mut survey: Survey, only: Option<u64>) -> Result<RecoveryPlan, RecoveryError> {
        if survey.statuses.is_empty() {
            let reason = "no node of the cluster is reachable".into();
            return Err(RecoveryError::new(reason, "run `tidelog status` to see which nodes are up"));
        }
        survey.ignore_core_of_removed_nodes();
        let mut selected = survey.partitions();
        selected.retain(|partition| only.is_none_or(|only| only == *partition));
        if let Some(only) = only.filter(|_| selected.is_empty()) {
            let reason = format!("partition {only} does not exist");
            return Err(RecoveryError::new(reason, "`tidelog status --partitions` lists the partitions"));
        }
        let mut orphans = find_orphans(&survey);
        orphans.retain(|orphan| selected.contains(&orphan.partition));
        let nodes = ReplicaIndex::new(&survey.statuses);
        let serving_nodes = survey.serving();
        let plan_partition = |partition| PartitionPlan::new(partition, &nodes, survey.map.get(&partition));
        // Every node is a member of the consistent core, so its missing members are the cluster's unreachable nodes.
        // Such a node may have a newer map than all others, or a replica that no map lists.
        let unreachable_nodes = survey
            .core_partition()
            .map_or_else(|| survey.unreachable.clone(), |core| plan_partition(core).missing_members());
        let mut partitions: Vec<PartitionPlan> = selected.into_iter().map(plan_partition).collect();
        if let Some(core) = partitions.iter_mut().find(|plan| nodes.is_core(plan.partition)) {
            core.left_out = core.left_out_of_core(&nodes, &serving_nodes - &survey.removed);
        }
        let mut fingerprint_fields = Vec::new();
        for plan in partitions.iter_mut().filter(|plan| plan.needs_all_nodes()) {
            plan.unreachable = &(&plan.missing_members() | &unreachable_nodes) - &serving_nodes;
            fingerprint_fields
                .extend([plan.partition, plan.unreachable.len() as u64].iter().chain(&plan.unreachable));
            if plan.continues_alone() {
                fingerprint_fields.extend([
                    plan.node.unwrap_or(0),
                    plan.kept_to,
                    plan.kept_to_generation,
                    plan.committed_to,
                ]);
                fingerprint_fields.extend(
                    plan.corrupt_entry
                        .as_ref()
                        .filter(|_| plan.skips_corrupt_entries)
                        .map(|entry| entry.index),
                );
                fingerprint_fields
                    .extend(plan.given_up.map_or([0; 2], |entries| [entries.first, entries.last]));
            }
        }
        let fingerprint_bytes: Vec<u8> = fingerprint_fields.into_iter().flat_map(u64::to_le_bytes).collect();
        Ok(RecoveryPlan { id: format!("{:016x}", key_hash(&fingerprint_bytes)), partitions, orphans, survey })
    }

    /// Returns the nodes that must be declared lost, unless they come back.
    pub fn unreachable(&self) -> Nodes {
        self.partitions.iter().flat_map(|plan| &plan.unreachable).copied().collect()
    }

    /// Checks that the plan accounts for all nodes that could affect it.
    ///
    /// # Errors
    /// If there is evidence of a node that the survey did not query.
    pub fn check_complete(&self) -> Result<(), RecoveryError> {
        match self.partitions.iter().any(PartitionPlan::needs_all_nodes) {
            true => self.survey.check_complete(),
            false => Ok(()),
        }
    }

    /// Accepts the plan, and returns its recovery. Partitions that are [beyond
    /// recovery](PartitionPlan::is_beyond_recovery) are left out.
    ///
    /// # Errors
    /// If the consent does not cover all of the plan. Nothing is changed in that case.
    pub fn accept(&self, consent: &Consent) -> Result<Recovery, RecoveryError> {
        let Consent { lost, plan: consented_id } = consent;
        let nodes = &self.survey.statuses;
        let is_wrongly_declared_lost = |node: &&NodeStatus| {
            lost.contains(&node.node.get()) && node.partitions.iter().any(|replica| !replica.excluded)
        };
        if let Some(node) = nodes.iter().find(is_wrongly_declared_lost) {
            let reason = format!("node {} is reachable and has its replicas, so it is not lost", node.node);
            return Err(RecoveryError::new(reason, "list only permanently lost nodes in --lost"));
        }
        self.check_complete()?;
        if let Some(reviewed_id) = consented_id.as_ref().filter(|reviewed_id| **reviewed_id != self.id) {
            let mut reason = format!("the cluster has changed since plan {reviewed_id} was made");
            if let Some(unreachable) =
                Some(&self.unreachable() - lost).filter(|unreachable| !unreachable.is_empty())
            {
                reason += &format!(", and nodes {} are now unreachable", format_nodes(&unreachable));
            }
            return Err(RecoveryError::new(reason, "review the new plan with `tidelog recover plan`"));
        }
        for plan in &self.partitions {
            let partition = PartitionId(plan.partition);
            let undeclared = &plan.unreachable - lost;
            if plan.also_led_by.is_some() {
                let reason = format!("split brain: partition {partition} has two logs that serve clients");
                return Err(RecoveryError::new(reason, "`tidelog recover plan` names their leaders"));
            }
            if !undeclared.is_empty() {
                let reason = if undeclared.is_subset(&plan.missing_members()) {
                    format!(
                        "partition {partition}: members {} are also unreachable",
                        format_nodes(&undeclared)
                    )
                } else {
                    format!(
                        "nodes {} are also unreachable, and may have newer replicas",
                        format_nodes(&undeclared)
                    )
                };
                let advice =
                    "start them and retry, or add them to --lost if they are permanently lost or excluded";
                return Err(RecoveryError::new(reason, advice));
            }
        }
        if let Some(plan) =
            self.partitions.iter().find(|plan| consented_id.is_none() && plan.continues_alone())
        {
            let partition = PartitionId(plan.partition);
            let kept_to = plan.kept_to;
            let reason = match plan.skips_corrupt_entries {
                true => format!("partition {partition} can continue only by skipping corrupt entries"),
                false => format!(
                    "partition {partition} can continue only by discarding its entries after index {kept_to}"
                ),
            };
            return Err(RecoveryError::new(
                reason,
                "review `tidelog recover plan`, and pass its ID with --plan",
            ));
        }
        Ok(Recovery::new(&self.partitions, nodes, lost))
    }
}
