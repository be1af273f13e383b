//! A [`RecoveryPlan`] lists the partitions that cannot recover by themselves (for example after losing their quorum),
//! the replica that can continue each of them, and the data that would be lost.
//!
//! A replica may have been removed while its node was down, and may then list voters that left long ago. So the members
//! are taken from the partition map whenever the map is newer than every log. This module does no I/O.

use super::replicas::ReplicaIndex;
use super::{Nodes, Recovery, RecoveryError, Survey, format_nodes, node_set};
use crate::placement::PartitionView;
use crate::status::{NodeStatus, PartitionStatus};
use serde::Serialize;
use std::collections::BTreeMap;
use tidelog_metadata::{PartitionLifecycle, key_hash};
use tidelog_protocol::ReplicaRole;
use tidelog_types::{Generation, NodeId, PartitionId, Position, is_before_recovery};

/// Whether and how a partition can become available again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum RecoveryOutlook {
    /// The partition has a leader.
    Works,
    /// A majority of the voters responds, and can elect a leader by itself.
    Waits,
    /// The quorum is lost. One of the surviving replicas can continue.
    Recoverable,
    /// A majority responds, but no replica has an intact copy of an entry that may have been committed. One replica can
    /// continue without that entry.
    Undecidable,
    /// Every surviving replica has lost entries that it knows to be committed. A replica can continue only if it [skips
    /// them](PartitionPlan::skips_corrupt_entries).
    #[serde(rename = "damaged")]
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
    /// Whether a surviving node knows that some of them were committed. Otherwise they may still have been committed and
    /// acknowledged, without any survivor knowing it.
    pub known_committed: bool,
}

impl DiscardedEntries {
    /// Returns the entries that are discarded if the log ends at `retained_end`. A tail that is older than
    /// `retained_end` does not count, because it was never committed, and any leader would truncate it.
    fn compute(
        replicas: &[(u64, &PartitionStatus)],
        retained_end: Position,
        committed_to: u64,
    ) -> Option<DiscardedEntries> {
        let (mut first, mut last) = (retained_end.index.next().get(), committed_to);
        for (_, newer) in replicas.iter().filter(|(_, p)| log_end(p) > retained_end) {
            last = last.max(newer.last.get());
            // A later generation may have reused indexes that the chosen log keeps.
            let torn = newer
                .corruption
                .as_ref()
                .filter(|corruption| corruption.generation > retained_end.generation);
            first = torn.map_or(first, |corruption| first.min(corruption.index.get()));
        }
        let known_committed = committed_to > retained_end.index.get();
        (first <= last).then_some(DiscardedEntries { first, last, known_committed })
    }
}

/// A partition that has replicas but is missing from the catalog, because the core has lost the creation of its log.
/// Its replicas are retained and keep working, but no log name refers to them until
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
    #[serde(skip)]
    pub(super) initial_replicas: Vec<(tidelog_types::NodeId, u32)>,
}

/// Returns the orphans among the replicas of the nodes that have responded.
fn find_orphans(survey: &Survey) -> Vec<Orphan> {
    let mut orphans: BTreeMap<u64, Orphan> = BTreeMap::new();
    for (node, p) in survey.statuses.iter().flat_map(|node| node.partitions.iter().map(|p| (node.node, p))) {
        let partition = p.partition.get();
        if matches!(
            survey.lifecycles.get(&partition),
            Some(PartitionLifecycle::Orphan | PartitionLifecycle::Unknown)
        ) {
            let new = || Orphan { partition, log: p.log.clone(), number: p.number, ..Orphan::default() };
            let orphan = orphans.entry(partition).or_insert_with(new);
            orphan.nodes.insert(node.get());
            if orphan.initial_replicas.is_empty() {
                orphan.initial_replicas.clone_from(&p.initial);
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
    /// The partition's voters, including outgoing ones.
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
    #[serde(rename = "silent")]
    pub unreachable: Nodes,
    /// The leader, or the node that is chosen to continue the partition.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<u64>,
    /// The index of the last entry that is retained from that node's log.
    pub kept_to: u64,
    /// The generation of the entry at `kept_to`.
    pub kept_to_generation: u64,
    /// The highest index known to be committed. Entries up to it are retained, as far as the chosen log reaches. Later
    /// entries may have been committed without any survivor knowing it.
    pub committed_to: u64,
    /// The entries that the recovery discards, as far as the responding nodes know them. Missing voters may have more.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub given_up: Option<DiscardedEntries>,
    /// Whether the partition feeds a state machine whose state can be restored neither from a survivor nor from the
    /// chosen log.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub loses_state: bool,
    /// Whether the chosen replica continues as if its corrupt committed entries had no effect. Their records are lost, and
    /// so is any fencing token, cursor, seal, trim or setting in them. Sessions that they may have used expire.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub skips_corrupt_entries: bool,
    /// The first corrupt entry in the newest log that has any, if the partition has no leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "damaged")]
    pub corrupt_entry: Option<CorruptEntry>,
    /// Nodes that still run with replicas from before a recovery that left them out.
    #[serde(skip_serializing_if = "Nodes::is_empty")]
    pub left_behind: Nodes,
    /// A second leader, which also serves clients but with a diverged log (split brain). It either leads the nodes in
    /// `left_behind`, or was chosen in another recovery.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub also_led_by: Option<u64>,
    /// Nodes that are waiting for a recovery that no log records, although a majority of the voters responds.
    #[serde(skip_serializing_if = "Nodes::is_empty")]
    pub stranded: Nodes,
    /// Nodes whose committed entries differ from those of their leader.
    #[serde(skip_serializing_if = "Nodes::is_empty")]
    pub contradicted: Nodes,
}

/// Returns the end of a replica's log. A newer log has a higher position.
pub(super) fn log_end(replica: &PartitionStatus) -> Position {
    Position::new(replica.last, replica.last_generation)
}

/// Returns the last entry that a replica retains if it is chosen, or `None` if it cannot be chosen.
pub(super) fn usable_end(replica: &PartitionStatus) -> Option<Position> {
    let Some(corruption) = &replica.corruption else { return Some(log_end(replica)) };
    Some(Position::new(corruption.index.prev(), corruption.generation_before?))
}

/// Whether the state machine's state survives if `chosen` continues the partition. It does if `chosen` has the state,
/// if its log starts at the first entry, or if its log continues from another replica that has the state.
fn preserves_state(chosen: &PartitionStatus, replicas: &[(u64, &PartitionStatus)]) -> bool {
    let can_supply_state = |p: &PartitionStatus| {
        let retained_end = usable_end(p).unwrap_or(log_end(p));
        !p.missing_state
            && Some(retained_end) <= usable_end(chosen)
            && retained_end.index.next() >= chosen.low_water
    };
    !chosen.missing_state || chosen.low_water.get() <= 1 || replicas.iter().any(|(_, p)| can_supply_state(p))
}

/// Whether the configuration of a replica includes `node` as a voter or learner.
pub(super) fn has_member(replica: &PartitionStatus, node: u64) -> bool {
    [&replica.voters, &replica.outgoing, &replica.learners]
        .iter()
        .any(|members| members.contains(&NodeId(node)))
}

/// Whether the nodes that satisfy `includes` are a majority of the voters, and also of the outgoing voters.
fn is_majority(members: &PartitionStatus, includes: impl Fn(u64) -> bool) -> bool {
    let is_majority_of = |voters: &[NodeId]| {
        voters.is_empty() || 2 * voters.iter().filter(|node| includes(node.get())).count() > voters.len()
    };
    is_majority_of(&members.voters) && is_majority_of(&members.outgoing)
}

/// Whether corruption permanently prevents a reachable majority from electing a leader.
fn is_blocked(members: &PartitionStatus, replicas: &[(u64, &PartitionStatus)]) -> bool {
    let can_lead = |&(node, p): &(u64, &PartitionStatus)| {
        let grants_vote =
            |voter| replicas.iter().any(|(other, status)| *other == voter && log_end(status) <= log_end(p));
        p.corruption.is_none() && p.voters.contains(&NodeId(node)) && is_majority(members, grants_vote)
    };
    let is_being_repaired = |&(node, p): &(u64, &PartitionStatus)| {
        let Some(corruption) = &p.corruption else { return false };
        replicas.iter().any(|&(other, status)| {
            let is_repair_source =
                other != node && has_member(p, other) && !corruption.missing_on.contains(&NodeId(other));
            let is_intact = status.corruption.as_ref().is_none_or(|theirs| theirs.index != corruption.index);
            is_repair_source && is_intact && (status.low_water..=status.last).contains(&corruption.index)
        })
    };
    // A sole voter that has lost committed entries cannot be elected, so there is no need to wait for an election.
    let is_only_voter = |p: &PartitionStatus| p.voters.len() == 1 && p.outgoing.is_empty();
    replicas.iter().any(|(_, p)| p.corruption.is_some())
        && replicas.iter().all(|(_, p)| p.leaderless || is_only_voter(p) && usable_end(p).is_none())
        && !replicas.iter().any(|replica| can_lead(replica) || is_being_repaired(replica))
}

/// Returns the nodes whose replicas date from before a recovery of the partition.
fn left_behind(replicas: &[(u64, &PartitionStatus)]) -> Nodes {
    let generations = |&(node, replica): &(u64, &PartitionStatus)| {
        let log_generation =
            if replica.role == ReplicaRole::Leader { replica.generation } else { replica.last_generation };
        (node, log_generation, replica.generation)
    };
    let replicas: Vec<_> = replicas.iter().map(generations).collect();
    let newest = replicas.iter().map(|(_, log_generation, _)| *log_generation).max().unwrap_or_default();
    let stale = replicas.iter().filter(|(.., generation)| is_before_recovery(*generation, newest));
    stale.map(|(node, ..)| *node).collect()
}

impl PartitionPlan {
    /// Returns the partitions in which a torn or corrupt entry prevents a replica from leading, based on these statuses
    /// alone. This is meant for monitoring. A recovery needs a [`RecoveryPlan`], which also consults the partition map.
    pub fn with_blocking_entries<'a>(nodes: impl IntoIterator<Item = &'a NodeStatus>) -> Vec<PartitionPlan> {
        let nodes = ReplicaIndex::new(nodes);
        let is_affected = |partition: &u64| nodes.all(*partition).iter().any(|(_, p)| p.corruption.is_some());
        nodes.partitions().filter(is_affected).map(|id| PartitionPlan::new(id, &nodes, None)).collect()
    }

    /// Compares the replicas of a partition. `map_view` is the partition's entry in the newest partition map.
    pub(super) fn new(
        partition: u64,
        nodes: &ReplicaIndex<'_>,
        map_view: Option<&PartitionView>,
    ) -> PartitionPlan {
        let replicas = nodes.active(partition);
        // A replica that continues as the sole voter counts as the leader only once its new configuration is durable.
        let is_settled = |p: &PartitionStatus| p.voters.len() > 1 || p.high_water >= p.configuration;
        let is_leader = |p: &PartitionStatus| p.role == ReplicaRole::Leader && is_settled(p);
        // A leader of replicas from before a recovery does not count, even if the recovered log has no leader.
        let left_behind = left_behind(nodes.all(partition));
        let leaders = replicas.iter().filter(|(node, p)| is_leader(p) && !left_behind.contains(node));
        let leader = leaders.max_by_key(|(_, p)| p.generation).copied();
        let newest = leader.or_else(|| replicas.iter().max_by_key(|(_, p)| log_end(p)).copied());
        let Some((_, members)) = newest else {
            return PartitionPlan { partition, ..PartitionPlan::default() };
        };
        let mut members = members.clone();
        let mut committed_to = replicas.iter().map(|(_, p)| p.high_water.get()).max().unwrap_or(0);
        if let Some(view) = map_view.filter(|_| leader.is_none()) {
            if log_end(&members) < view.members.position {
                (members.voters, members.learners) =
                    (view.members.voters.clone(), view.members.learners.clone());
                members.outgoing.clear();
                committed_to = committed_to.max(view.members.position.index.get());
            }
            // A move may have gone further than the map says.
            members
                .learners
                .extend(view.move_request.iter().flat_map(|request| request.targets_and_sources().0));
        }
        let is_separate_from_leader = |node, p| {
            leader.is_some_and(|(first, leader_status)| {
                first != node && !(has_member(leader_status, node) && has_member(p, first))
            })
        };
        // A single voter that was deposed elects itself again.
        let may_lead = |node, p: &PartitionStatus| {
            is_leader(p) || p.voters == [NodeId(node)] && p.outgoing.is_empty() && p.corruption.is_none()
        };
        let second_leader = replicas.iter().find(|&&(node, p)| {
            may_lead(node, p) && (left_behind.contains(&node) || is_separate_from_leader(node, p))
        });
        let present = |node: u64| replicas.iter().any(|(present, _)| *present == node);
        // The state machine's state stands for all trimmed records, so preserving it matters more than the length of
        // the log. Among equal logs, prefer a voter without corruption, because the other survivors contact it first.
        let candidates = replicas.iter().filter(|(_, p)| usable_end(p).is_some());
        let best = candidates
            .max_by_key(|(node, p)| {
                (
                    preserves_state(p, &replicas),
                    usable_end(p),
                    !p.missing_state,
                    p.corruption.is_none() && p.corrupt_entries == 0,
                    members.voters.contains(&NodeId(*node)),
                )
            })
            .copied();
        let has_majority = is_majority(&members, present);
        let outcome = match best {
            _ if leader.is_some() => RecoveryOutlook::Works,
            _ if has_majority && !is_blocked(&members, &replicas) => RecoveryOutlook::Waits,
            Some(_) if has_majority => RecoveryOutlook::Undecidable,
            Some(_) => RecoveryOutlook::Recoverable,
            None => RecoveryOutlook::Corrupt,
        };
        // A state machine cannot skip an entry, and its state would be wrong if a log-only replica did.
        let has_state = replicas.iter().any(|(_, p)| p.applied.is_some() || p.missing_state);
        // No replica can catch up across a corrupt entry, so all must have the same entries already.
        let are_equal = replicas.windows(2).all(|it| {
            (log_end(it[0].1), it[0].1.corrupt_entries) == (log_end(it[1].1), it[1].1.corrupt_entries)
        });
        let skipping = replicas
            .first()
            .copied()
            .filter(|_| outcome == RecoveryOutlook::Corrupt && are_equal && !has_state);
        let retained_end = leader
            .or(skipping)
            .map(|(_, p)| log_end(p))
            .or_else(|| usable_end(best?.1))
            .unwrap_or(Position::ZERO);
        let corrupt = replicas.iter().filter(|(_, p)| leader.is_none() && p.corruption.is_some());
        let corrupt = corrupt.max_by_key(|(_, p)| log_end(p)).and_then(|&(node, p)| {
            p.corruption.as_ref().map(|first| CorruptEntry {
                node,
                index: first.index.get(),
                generation: first.generation.get(),
            })
        });
        let voters = node_set(members.voters.iter().chain(&members.outgoing));
        let learners = node_set(&members.learners);
        let is_core = nodes.is_core(partition);
        let is_alone = leader.is_some()
            && voters.len() == 1
            && members.generation.get() > Generation::PER_RECOVERY_EPOCH
            && !is_core;
        let nodes_where = |predicate: &dyn Fn(&PartitionStatus) -> bool| {
            replicas.iter().filter(|(_, p)| predicate(p)).map(|(node, _)| *node).collect()
        };
        let newest_entry = replicas.iter().map(|(_, p)| p.last_generation).max().unwrap_or_default();
        let is_stranded =
            |p: &PartitionStatus| p.awaits_recovery && is_before_recovery(newest_entry, p.generation);
        PartitionPlan {
            partition,
            outcome,
            unpromoted: learners
                .iter()
                .copied()
                .filter(|node| is_alone && nodes.has_responded(*node))
                .collect(),
            missing: voters.iter().copied().filter(|node| !present(*node)).collect(),
            missing_learners: learners.iter().copied().filter(|node| !present(*node)).collect(),
            unreachable: Nodes::new(),
            voters,
            node: leader.or(best).or(skipping).map(|(node, _)| node),
            kept_to: retained_end.index.get(),
            kept_to_generation: retained_end.generation.get(),
            committed_to,
            given_up: DiscardedEntries::compute(&replicas, retained_end, committed_to)
                .filter(|_| matches!(outcome, RecoveryOutlook::Recoverable | RecoveryOutlook::Undecidable)),
            loses_state: leader.is_none() && best.is_some_and(|(_, p)| !preserves_state(p, &replicas)),
            skips_corrupt_entries: skipping.is_some(),
            corrupt_entry: corrupt,
            also_led_by: second_leader.map(|(node, _)| *node),
            stranded: nodes_where(&|p| {
                matches!(outcome, RecoveryOutlook::Works | RecoveryOutlook::Waits) && is_stranded(p)
            }),
            contradicted: nodes_where(&|p| p.contradicted),
            left_behind,
        }
    }

    /// Whether a recovery makes one replica continue as the sole voter.
    pub fn continues_alone(&self) -> bool {
        matches!(self.outcome, RecoveryOutlook::Recoverable | RecoveryOutlook::Undecidable)
            || self.skips_corrupt_entries
    }

    /// Whether a recovery may change this partition only once every node responds or is declared lost.
    fn needs_all_nodes(&self) -> bool {
        self.continues_alone() || !self.stranded.is_empty()
    }

    /// Whether the partition has a leader and needs no further recovery steps.
    pub fn is_healthy(&self) -> bool {
        let problem_nodes = [&self.left_behind, &self.unpromoted, &self.stranded, &self.contradicted];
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
    pub fn new(survey: Survey, only: Option<u64>) -> Result<RecoveryPlan, RecoveryError> {
        if survey.statuses.is_empty() {
            let reason = "no node of the cluster answers".into();
            return Err(RecoveryError::new(reason, "see with `tidelog status` which nodes run"));
        }
        let mut selected = survey.partitions();
        selected.retain(|partition| only.is_none_or(|only| only == *partition));
        if let Some(only) = only.filter(|_| selected.is_empty()) {
            let reason = format!("there is no partition {only}");
            return Err(RecoveryError::new(reason, "`tidelog status --partitions` lists the partitions"));
        }
        let mut orphans = find_orphans(&survey);
        orphans.retain(|orphan| selected.contains(&orphan.partition));
        let (nodes, serving) = (ReplicaIndex::new(&survey.statuses), survey.serving());
        let plan = |partition| PartitionPlan::new(partition, &nodes, survey.map.get(&partition));
        // Every node is a member of the core. An unreachable node may have a newer map than all others, or a replica
        // that no map lists.
        let unreachable_nodes = survey
            .core_partition()
            .map_or_else(|| survey.unreachable.clone(), |core| plan(core).missing_members());
        let mut partitions: Vec<PartitionPlan> = selected.into_iter().map(plan).collect();
        let mut fingerprint_bytes = Vec::new();
        for p in partitions.iter_mut().filter(|p| p.needs_all_nodes()) {
            p.unreachable = &(&p.missing_members() | &unreachable_nodes) - &serving;
            fingerprint_bytes.extend([p.partition, p.unreachable.len() as u64].iter().chain(&p.unreachable));
            if p.continues_alone() {
                fingerprint_bytes.extend([
                    p.node.unwrap_or(0),
                    p.kept_to,
                    p.kept_to_generation,
                    p.committed_to,
                ]);
                fingerprint_bytes.extend(
                    p.corrupt_entry.as_ref().filter(|_| p.skips_corrupt_entries).map(|entry| entry.index),
                );
                fingerprint_bytes.extend(p.given_up.map_or([0; 2], |entries| [entries.first, entries.last]));
            }
        }
        let fingerprint_bytes: Vec<u8> = fingerprint_bytes.into_iter().flat_map(u64::to_le_bytes).collect();
        Ok(RecoveryPlan { id: format!("{:016x}", key_hash(&fingerprint_bytes)), partitions, orphans, survey })
    }

    /// Returns the nodes that must be declared lost, unless they come back.
    pub fn unreachable(&self) -> Nodes {
        self.partitions.iter().flat_map(|p| &p.unreachable).copied().collect()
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
        let (Consent { lost, plan }, nodes) = (consent, &self.survey.statuses);
        let is_wrongly_declared_lost = |node: &&NodeStatus| {
            lost.contains(&node.node.get()) && node.partitions.iter().any(|p| !p.excluded)
        };
        if let Some(node) = nodes.iter().find(is_wrongly_declared_lost) {
            let reason = format!("node {} answers, and has its replicas: it is not lost", node.node);
            return Err(RecoveryError::new(reason, "name only nodes that never come back"));
        }
        self.check_complete()?;
        if let Some(reviewed_id) = plan.as_ref().filter(|reviewed_id| **reviewed_id != self.id) {
            let mut reason = format!("the cluster has changed since the plan {reviewed_id} was made");
            if let Some(unreachable) =
                Some(&self.unreachable() - lost).filter(|unreachable| !unreachable.is_empty())
            {
                reason += &format!(", and the nodes {} do not answer now", format_nodes(&unreachable));
            }
            return Err(RecoveryError::new(reason, "read the new plan with `tidelog recover plan`"));
        }
        for p in &self.partitions {
            let (partition, undeclared) = (PartitionId(p.partition), &p.unreachable - lost);
            if p.also_led_by.is_some() {
                let reason = format!("partition {partition} has two logs that serve clients");
                return Err(RecoveryError::new(reason, "`tidelog recover plan` names their leaders"));
            }
            if !undeclared.is_empty() {
                let reason = if undeclared.is_subset(&p.missing_members()) {
                    format!(
                        "partition {partition}: the members {} do not answer either",
                        format_nodes(&undeclared)
                    )
                } else {
                    format!(
                        "the nodes {} do not answer either, and may have newer replicas",
                        format_nodes(&undeclared)
                    )
                };
                let advice = "start them, and give the command again; or name them with --lost, too. An excluded node counts as lost";
                return Err(RecoveryError::new(reason, advice));
            }
        }
        if let Some(p) = self.partitions.iter().find(|p| plan.is_none() && p.continues_alone()) {
            let (partition, kept_to) = (PartitionId(p.partition), p.kept_to);
            let reason = match p.skips_corrupt_entries {
                true => format!("partition {partition} can continue only by skipping corrupt entries"),
                false => format!("partition {partition} can go on only without its entries behind {kept_to}"),
            };
            return Err(RecoveryError::new(
                reason,
                "read `tidelog recover plan`, and name its id with --plan",
            ));
        }
        Ok(Recovery::new(&self.partitions, nodes, lost))
    }
}
