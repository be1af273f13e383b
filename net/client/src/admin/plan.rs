//! [`RecoveryPlan`]: the partitions that cannot recover by themselves, the replica that can continue each, and the data
//! lost.
//!
//! A replica may have been removed while its node was down, and may name voters that left long ago. So the members are
//! taken from the partition map, where that is newer than every log. This module does no I/O.

use super::replicas::ReplicaIndex;
use super::{Nodes, Recovery, RecoveryError, Survey, names, numbers};
use crate::placement::PartitionView;
use crate::status::{NodeStatus, PartitionStatus};
use serde::Serialize;
use std::collections::BTreeMap;
use tidelog_metadata::{PartitionLifecycle, key_hash};
use tidelog_protocol::ReplicaRole;
use tidelog_types::{Generation, NodeId, PartitionId, Position, is_before_recovery};

/// The outlook of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum RecoveryOutlook {
    /// The partition has a leader.
    Works,
    /// A majority answers, and can elect a leader by itself.
    Waits,
    /// The majority is missing. One of the surviving replicas can continue.
    Recoverable,
    /// A majority answers, but no replica has the bytes of an entry that may have been committed. One replica can
    /// continue without it.
    Undecidable,
    /// Every surviving replica has lost entries that it knows to be committed. One can continue only if it
    /// [skips them](PartitionPlan::skips_corrupt_entries).
    Damaged,
    /// No replica answers.
    #[default]
    Gone,
}

/// An entry whose bytes are lost.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[non_exhaustive]
pub struct DamagedEntry {
    /// The node whose log has the entry.
    pub node: u64,
    /// The entry's index.
    pub index: u64,
    /// The entry's generation.
    pub generation: u64,
}

/// The entries of the surviving logs that a recovery gives up.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct GivenUpEntries {
    /// The index of the first entry.
    pub first: u64,
    /// The index of the last entry.
    pub last: u64,
    /// Whether a surviving node knows that some of them were committed. Otherwise they may still have been committed and
    /// acknowledged, without any survivor knowing it.
    pub known_committed: bool,
}

impl GivenUpEntries {
    /// Returns the entries that are given up if the log ends with `kept`. A tail that is older than `kept` does not
    /// count, because it was never committed, and any leader would truncate it.
    fn of(replicas: &[(u64, &PartitionStatus)], kept: Position, committed_to: u64) -> Option<GivenUpEntries> {
        let (mut first, mut last) = (kept.index.next().get(), committed_to);
        for (_, newer) in replicas.iter().filter(|(_, p)| end(p) > kept) {
            last = last.max(newer.last.get());
            // A later generation may have reused indexes that the chosen log keeps.
            let torn = newer.damage.as_ref().filter(|damage| damage.generation > kept.generation);
            first = torn.map_or(first, |damage| first.min(damage.index.get()));
        }
        let known_committed = committed_to > kept.index.get();
        (first <= last).then_some(GivenUpEntries { first, last, known_committed })
    }
}

/// A partition that has replicas, and that the catalog does not know: the core has lost the creation of its log. Its
/// replicas are kept and go on working, but no name leads to them until [`Admin::name_orphans`](super::Admin::name_orphans).
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Orphan {
    /// The partition's id.
    pub partition: u64,
    /// The name that its log had. Another log may have it now.
    pub log: String,
    /// Its number in that log.
    pub number: u32,
    /// The nodes that have a replica.
    pub nodes: Nodes,
    #[serde(skip)]
    pub(super) initial: Vec<(tidelog_types::NodeId, u32)>,
}

/// Returns the orphans among the replicas of the nodes that have answered.
fn orphans(survey: &Survey) -> Vec<Orphan> {
    let mut orphans: BTreeMap<u64, Orphan> = BTreeMap::new();
    for (node, p) in survey.answered.iter().flat_map(|node| node.partitions.iter().map(|p| (node.node, p))) {
        let partition = p.partition.get();
        if matches!(
            survey.fates.get(&partition),
            Some(PartitionLifecycle::Orphan | PartitionLifecycle::Unknown)
        ) {
            let new = || Orphan { partition, log: p.log.clone(), number: p.number, ..Orphan::default() };
            let orphan = orphans.entry(partition).or_insert_with(new);
            orphan.nodes.insert(node.get());
            if orphan.initial.is_empty() {
                orphan.initial.clone_from(&p.initial);
            }
        }
    }
    orphans.into_values().collect()
}

/// One partition in a plan.
#[derive(Clone, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct PartitionPlan {
    /// The partition.
    pub partition: u64,
    /// The partition's outlook.
    pub outcome: RecoveryOutlook,
    /// The partition's voters, including outgoing ones.
    pub voters: Nodes,
    /// Reachable learners of a recovered partition that still has only one voter. They show that its recovery is
    /// unfinished.
    #[serde(skip_serializing_if = "Nodes::is_empty")]
    pub unpromoted: Nodes,
    /// Voters that do not answer, have no replica, or are excluded.
    pub missing: Nodes,
    /// Learners that do not answer, have no replica, or are excluded. A learner that was down during a recovery does
    /// not follow the new leader by itself.
    #[serde(skip_serializing_if = "Nodes::is_empty")]
    pub missing_learners: Nodes,
    /// Nodes that must answer or be declared lost before a recovery changes the partition. They may include
    /// non-members.
    #[serde(skip_serializing_if = "Nodes::is_empty")]
    pub silent: Nodes,
    /// The node that leads, or that is chosen to continue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<u64>,
    /// The last entry of that node's log that is kept.
    pub kept_to: u64,
    /// The generation of the entry at `kept_to`.
    pub kept_to_generation: u64,
    /// The highest index known to be committed. Entries up to it are kept, as far as the chosen log reaches. Later
    /// entries may have been committed without any survivor knowing it.
    pub committed_to: u64,
    /// The entries that the recovery gives up, as far as the nodes that answer know them. Missing voters may have more.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub given_up: Option<GivenUpEntries>,
    /// Whether the partition feeds a state machine, and neither a survivor nor the chosen log can give its state.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub loses_state: bool,
    /// Whether the chosen replica continues as if its corrupt committed entries had no effect. Their records are lost, and
    /// so is any fencing token, cursor, seal, trim or setting in them. Sessions that they may have used expire.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub skips_corrupt_entries: bool,
    /// The first damaged entry of the newest log that has one, if the partition has no leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub damaged: Option<DamagedEntry>,
    /// Nodes that still run with replicas from before a recovery that left them out.
    #[serde(skip_serializing_if = "Nodes::is_empty")]
    pub left_behind: Nodes,
    /// A second leader, which also serves clients but with other records. It leads the nodes in `left_behind`, or
    /// continued in another recovery.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub also_led_by: Option<u64>,
    /// Nodes that wait for a recovery of which no log has an entry, although a majority of the voters answers.
    #[serde(skip_serializing_if = "Nodes::is_empty")]
    pub stranded: Nodes,
    /// Nodes that have other committed entries than their leader.
    #[serde(skip_serializing_if = "Nodes::is_empty")]
    pub contradicted: Nodes,
}

/// The end of a replica's log. The newer log has the higher position.
pub(super) fn end(replica: &PartitionStatus) -> Position {
    Position::new(replica.last, replica.last_generation)
}

/// Returns the last entry that a replica keeps if it is chosen, or `None` if it cannot be chosen.
pub(super) fn keeps(replica: &PartitionStatus) -> Option<Position> {
    let Some(damage) = &replica.damage else { return Some(end(replica)) };
    Some(Position::new(damage.index.prev(), damage.generation_before?))
}

/// Whether the state of a state machine survives if this replica is chosen. The replica has the state, or its log goes on from
/// the first entry or from a replica that has.
fn keeps_state(chosen: &PartitionStatus, replicas: &[(u64, &PartitionStatus)]) -> bool {
    let joins = |p: &PartitionStatus| {
        let kept = keeps(p).unwrap_or(end(p));
        !p.lacks_state && Some(kept) <= keeps(chosen) && kept.index.next() >= chosen.low_water
    };
    !chosen.lacks_state || chosen.low_water.get() <= 1 || replicas.iter().any(|(_, p)| joins(p))
}

/// Whether the configuration of a replica names a node.
pub(super) fn has(replica: &PartitionStatus, node: u64) -> bool {
    [&replica.voters, &replica.outgoing, &replica.learners].iter().any(|of| of.contains(&NodeId(node)))
}

/// Whether these nodes are a majority of the voters, and of the outgoing voters.
fn is_majority(members: &PartitionStatus, counts: impl Fn(u64) -> bool) -> bool {
    let won = |half: &[NodeId]| {
        half.is_empty() || 2 * half.iter().filter(|node| counts(node.get())).count() > half.len()
    };
    won(&members.voters) && won(&members.outgoing)
}

/// Whether damage permanently keeps a reachable majority from electing a leader.
fn is_blocked(members: &PartitionStatus, replicas: &[(u64, &PartitionStatus)]) -> bool {
    let can_lead = |&(node, p): &(u64, &PartitionStatus)| {
        let grants = |voter| replicas.iter().any(|(other, of)| *other == voter && end(of) <= end(p));
        p.damage.is_none() && p.voters.contains(&NodeId(node)) && is_majority(members, grants)
    };
    let is_being_repaired = |&(node, p): &(u64, &PartitionStatus)| {
        let Some(damage) = &p.damage else { return false };
        replicas.iter().any(|&(other, of)| {
            let is_asked = other != node && has(p, other) && !damage.lacked_by.contains(&NodeId(other));
            let is_whole = of.damage.as_ref().is_none_or(|own| own.index != damage.index);
            is_asked && is_whole && (of.low_water..=of.last).contains(&damage.index)
        })
    };
    // It has lost committed entries, so no election is worth waiting for.
    let is_only_voter = |p: &PartitionStatus| p.voters.len() == 1 && p.outgoing.is_empty();
    replicas.iter().any(|(_, p)| p.damage.is_some())
        && replicas.iter().all(|(_, p)| p.leaderless || is_only_voter(p) && keeps(p).is_none())
        && !replicas.iter().any(|replica| can_lead(replica) || is_being_repaired(replica))
}

/// Returns the nodes whose replicas date from before a recovery of the partition.
fn left_behind(replicas: &[(u64, &PartitionStatus)]) -> Nodes {
    let of = |&(node, replica): &(u64, &PartitionStatus)| {
        let reached =
            if replica.role == ReplicaRole::Leader { replica.generation } else { replica.last_generation };
        (node, reached, replica.generation)
    };
    let replicas: Vec<_> = replicas.iter().map(of).collect();
    let newest = replicas.iter().map(|(_, reached, _)| *reached).max().unwrap_or_default();
    let behind = replicas.iter().filter(|(.., at)| is_before_recovery(*at, newest));
    behind.map(|(node, ..)| *node).collect()
}

impl PartitionPlan {
    /// Returns the partitions in which a torn or corrupt entry keeps a replica from leading, judged by these statuses
    /// alone. This is for monitoring. A recovery needs a [`RecoveryPlan`], which also consults the partition map.
    pub fn with_blocking_entries<'a>(nodes: impl IntoIterator<Item = &'a NodeStatus>) -> Vec<PartitionPlan> {
        let nodes = ReplicaIndex::new(nodes);
        let is_affected = |partition: &u64| nodes.all(*partition).iter().any(|(_, p)| p.damage.is_some());
        nodes.partitions().filter(is_affected).map(|id| PartitionPlan::new(id, &nodes, None)).collect()
    }

    /// Compares the replicas of a partition. `mapped` is the partition in the newest map.
    pub(super) fn new(
        partition: u64,
        nodes: &ReplicaIndex<'_>,
        mapped: Option<&PartitionView>,
    ) -> PartitionPlan {
        let replicas = nodes.of(partition);
        // A replica that continues alone leads once its new configuration is durable.
        let settled = |p: &PartitionStatus| p.voters.len() > 1 || p.high_water >= p.configuration;
        let leads = |p: &PartitionStatus| p.role == ReplicaRole::Leader && settled(p);
        // A leader of replicas from before a recovery does not count, even if the recovered log has no leader.
        let left_behind = left_behind(nodes.all(partition));
        let leaders = replicas.iter().filter(|(node, p)| leads(p) && !left_behind.contains(node));
        let leader = leaders.max_by_key(|(_, p)| p.generation).copied();
        let newest = leader.or_else(|| replicas.iter().max_by_key(|(_, p)| end(p)).copied());
        let Some((_, members)) = newest else {
            return PartitionPlan { partition, ..PartitionPlan::default() };
        };
        let mut members = members.clone();
        let mut committed_to = replicas.iter().map(|(_, p)| p.high_water.get()).max().unwrap_or(0);
        if let Some(view) = mapped.filter(|_| leader.is_none()) {
            if end(&members) < view.members.at {
                (members.voters, members.learners) =
                    (view.members.voters.clone(), view.members.learners.clone());
                members.outgoing.clear();
                committed_to = committed_to.max(view.members.at.index.get());
            }
            // A move may have gone further than the map says.
            members.learners.extend(view.order.iter().flat_map(|order| order.moved().0));
        }
        let is_apart =
            |node, p| leader.is_some_and(|(first, of)| first != node && !(has(of, node) && has(p, first)));
        // A single voter that was deposed elects itself again.
        let may_lead = |node, p: &PartitionStatus| {
            leads(p) || p.voters == [NodeId(node)] && p.outgoing.is_empty() && p.damage.is_none()
        };
        let also = replicas
            .iter()
            .find(|&&(node, p)| may_lead(node, p) && (left_behind.contains(&node) || is_apart(node, p)));
        let there = |node: u64| replicas.iter().any(|(there, _)| *there == node);
        // A state stands for all removed records, so it weighs more than the end of the log.
        // Among equal logs prefer an undamaged voter, because the other survivors ask it first.
        let able = replicas.iter().filter(|(_, p)| keeps(p).is_some());
        let best = able
            .max_by_key(|(node, p)| {
                (
                    keeps_state(p, &replicas),
                    keeps(p),
                    !p.lacks_state,
                    p.damage.is_none() && p.damaged == 0,
                    members.voters.contains(&NodeId(*node)),
                )
            })
            .copied();
        let has_majority = is_majority(&members, there);
        let outcome = match best {
            _ if leader.is_some() => RecoveryOutlook::Works,
            _ if has_majority && !is_blocked(&members, &replicas) => RecoveryOutlook::Waits,
            Some(_) if has_majority => RecoveryOutlook::Undecidable,
            Some(_) => RecoveryOutlook::Recoverable,
            None => RecoveryOutlook::Damaged,
        };
        // A state machine cannot skip an entry, and its state would be wrong if a log-only replica did.
        let has_state = replicas.iter().any(|(_, p)| p.applied.is_some() || p.lacks_state);
        // No replica can catch up across a corrupt entry, so all must have the same entries already.
        let are_equal =
            replicas.windows(2).all(|it| (end(it[0].1), it[0].1.damaged) == (end(it[1].1), it[1].1.damaged));
        let skipping = replicas
            .first()
            .copied()
            .filter(|_| outcome == RecoveryOutlook::Damaged && are_equal && !has_state);
        let kept =
            leader.or(skipping).map(|(_, p)| end(p)).or_else(|| keeps(best?.1)).unwrap_or(Position::ZERO);
        let damaged = replicas.iter().filter(|(_, p)| leader.is_none() && p.damage.is_some());
        let damaged = damaged.max_by_key(|(_, p)| end(p)).and_then(|&(node, p)| {
            p.damage.as_ref().map(|first| DamagedEntry {
                node,
                index: first.index.get(),
                generation: first.generation.get(),
            })
        });
        let voters = numbers(members.voters.iter().chain(&members.outgoing));
        let learners = numbers(&members.learners);
        let is_core = nodes.is_core(partition);
        let is_alone =
            leader.is_some() && voters.len() == 1 && members.generation.get() > Generation::ERA && !is_core;
        let those = |is: &dyn Fn(&PartitionStatus) -> bool| {
            replicas.iter().filter(|(_, p)| is(p)).map(|(node, _)| *node).collect()
        };
        let newest_entry = replicas.iter().map(|(_, p)| p.last_generation).max().unwrap_or_default();
        let waits_in_vain =
            |p: &PartitionStatus| p.awaits_recovery && is_before_recovery(newest_entry, p.generation);
        PartitionPlan {
            partition,
            outcome,
            unpromoted: learners
                .iter()
                .copied()
                .filter(|node| is_alone && nodes.has_answered(*node))
                .collect(),
            missing: voters.iter().copied().filter(|node| !there(*node)).collect(),
            missing_learners: learners.iter().copied().filter(|node| !there(*node)).collect(),
            silent: Nodes::new(),
            voters,
            node: leader.or(best).or(skipping).map(|(node, _)| node),
            kept_to: kept.index.get(),
            kept_to_generation: kept.generation.get(),
            committed_to,
            given_up: GivenUpEntries::of(&replicas, kept, committed_to)
                .filter(|_| matches!(outcome, RecoveryOutlook::Recoverable | RecoveryOutlook::Undecidable)),
            loses_state: leader.is_none() && best.is_some_and(|(_, p)| !keeps_state(p, &replicas)),
            skips_corrupt_entries: skipping.is_some(),
            damaged,
            also_led_by: also.map(|(node, _)| *node),
            stranded: those(&|p| {
                matches!(outcome, RecoveryOutlook::Works | RecoveryOutlook::Waits) && waits_in_vain(p)
            }),
            contradicted: those(&|p| p.contradicted),
            left_behind,
        }
    }

    /// Whether a recovery makes one replica continue alone.
    pub fn continues_alone(&self) -> bool {
        matches!(self.outcome, RecoveryOutlook::Recoverable | RecoveryOutlook::Undecidable)
            || self.skips_corrupt_entries
    }

    /// Whether a recovery may change this partition only if every node answers or is lost.
    fn needs_all_nodes(&self) -> bool {
        self.continues_alone() || !self.stranded.is_empty()
    }

    /// Whether nothing is left to do.
    pub fn is_healthy(&self) -> bool {
        let troubled = [&self.left_behind, &self.unpromoted, &self.stranded, &self.contradicted];
        self.outcome == RecoveryOutlook::Works
            && self.also_led_by.is_none()
            && troubled.iter().all(|nodes| nodes.is_empty())
    }

    /// Whether the partition has a problem that no recovery can fix.
    pub fn is_beyond_recovery(&self) -> bool {
        match self.outcome {
            RecoveryOutlook::Works => !self.contradicted.is_empty(),
            _ => !self.needs_all_nodes(),
        }
    }

    /// Members of which no replica answers.
    fn absent(&self) -> Nodes {
        &self.missing | &self.missing_learners
    }
}

/// The operator's agreement to a plan.
#[derive(Clone, Debug, Default)]
pub struct Consent {
    /// The nodes that are permanently lost. Records that only they have are given up.
    pub lost: Nodes,
    /// The [id](RecoveryPlan::id) of the plan that the operator has read. It is needed if a partition may lose entries.
    pub plan: Option<String>,
}

/// The plan for the partitions of a cluster. [The module](super) has an example.
#[derive(Clone, Debug)]
pub struct RecoveryPlan {
    /// A fingerprint of the chosen replicas, the entries that are kept and given up, and the silent nodes.
    pub id: String,
    /// The partitions, in ascending order.
    pub partitions: Vec<PartitionPlan>,
    /// Those of them that the catalog does not know.
    pub orphans: Vec<Orphan>,
    survey: Survey,
}

impl RecoveryPlan {
    /// The plan for all partitions, or for one.
    ///
    /// # Errors
    /// If no node answers, or there is no such partition.
    pub fn new(survey: Survey, only: Option<u64>) -> Result<RecoveryPlan, RecoveryError> {
        if survey.answered.is_empty() {
            let why = "no node of the cluster answers".into();
            return Err(RecoveryError::new(why, "see with `tidelog status` which nodes run"));
        }
        let mut wanted = survey.partitions();
        wanted.retain(|partition| only.is_none_or(|only| only == *partition));
        if let Some(only) = only.filter(|_| wanted.is_empty()) {
            let why = format!("there is no partition {only}");
            return Err(RecoveryError::new(why, "`tidelog status --partitions` lists the partitions"));
        }
        let mut orphans = orphans(&survey);
        orphans.retain(|orphan| wanted.contains(&orphan.partition));
        let (nodes, serving) = (ReplicaIndex::new(&survey.answered), survey.serving());
        let plan = |partition| PartitionPlan::new(partition, &nodes, survey.map.get(&partition));
        // Every node is a member of the core. A silent one may have a newer map than all others, or a replica that no map knows.
        let others = survey.core().map_or_else(|| survey.silent.clone(), |core| plan(core).absent());
        let mut partitions: Vec<PartitionPlan> = wanted.into_iter().map(plan).collect();
        let mut facts = Vec::new();
        for p in partitions.iter_mut().filter(|p| p.needs_all_nodes()) {
            p.silent = &(&p.absent() | &others) - &serving;
            facts.extend([p.partition, p.silent.len() as u64].iter().chain(&p.silent));
            if p.continues_alone() {
                facts.extend([p.node.unwrap_or(0), p.kept_to, p.kept_to_generation, p.committed_to]);
                facts.extend(p.damaged.as_ref().filter(|_| p.skips_corrupt_entries).map(|entry| entry.index));
                facts.extend(p.given_up.map_or([0; 2], |entries| [entries.first, entries.last]));
            }
        }
        let facts: Vec<u8> = facts.into_iter().flat_map(u64::to_le_bytes).collect();
        Ok(RecoveryPlan { id: format!("{:016x}", key_hash(&facts)), partitions, orphans, survey })
    }

    /// The nodes that must be named as lost, unless they come back.
    pub fn silent(&self) -> Nodes {
        self.partitions.iter().flat_map(|p| &p.silent).copied().collect()
    }

    /// Checks that the plan knows of all nodes that matter to it.
    ///
    /// # Errors
    /// If there is a sign of a node that was not asked.
    pub fn check_complete(&self) -> Result<(), RecoveryError> {
        match self.partitions.iter().any(PartitionPlan::needs_all_nodes) {
            true => self.survey.check_complete(),
            false => Ok(()),
        }
    }

    /// Returns the recovery for this plan. It leaves out the partitions that are
    /// [beyond it](PartitionPlan::is_beyond_recovery).
    ///
    /// # Errors
    /// If the consent does not cover all of the plan. Nothing has changed then.
    pub fn accept(&self, consent: &Consent) -> Result<Recovery, RecoveryError> {
        let (Consent { lost, plan }, nodes) = (consent, &self.survey.answered);
        let is_there = |node: &&NodeStatus| {
            lost.contains(&node.node.get()) && node.partitions.iter().any(|p| !p.excluded)
        };
        if let Some(node) = nodes.iter().find(is_there) {
            let why = format!("node {} answers, and has its replicas: it is not lost", node.node);
            return Err(RecoveryError::new(why, "name only nodes that never come back"));
        }
        self.check_complete()?;
        if let Some(shown) = plan.as_ref().filter(|shown| **shown != self.id) {
            let mut why = format!("the cluster has changed since the plan {shown} was made");
            if let Some(silent) = Some(&self.silent() - lost).filter(|silent| !silent.is_empty()) {
                why += &format!(", and the nodes {} do not answer now", names(&silent));
            }
            return Err(RecoveryError::new(why, "read the new plan with `tidelog recover plan`"));
        }
        for p in &self.partitions {
            let (partition, others) = (PartitionId(p.partition), &p.silent - lost);
            if p.also_led_by.is_some() {
                let why = format!("partition {partition} has two logs that serve clients");
                return Err(RecoveryError::new(why, "`tidelog recover plan` names their leaders"));
            }
            if !others.is_empty() {
                let why = if others.is_subset(&p.absent()) {
                    format!("partition {partition}: the members {} do not answer either", names(&others))
                } else {
                    format!("the nodes {} do not answer either, and may have newer replicas", names(&others))
                };
                let advice = "start them, and give the command again; or name them with --lost, too. An excluded node counts as lost";
                return Err(RecoveryError::new(why, advice));
            }
        }
        if let Some(p) = self.partitions.iter().find(|p| plan.is_none() && p.continues_alone()) {
            let (partition, kept_to) = (PartitionId(p.partition), p.kept_to);
            let why = match p.skips_corrupt_entries {
                true => format!("partition {partition} can continue only by skipping corrupt entries"),
                false => format!("partition {partition} can go on only without its entries behind {kept_to}"),
            };
            return Err(RecoveryError::new(why, "read `tidelog recover plan`, and name its id with --plan"));
        }
        Ok(Recovery::new(&self.partitions, nodes, lost))
    }
}
