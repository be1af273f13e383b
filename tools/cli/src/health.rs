//! The health of a cluster, judged from the statuses of its nodes. The judgement does no I/O.
//!
//! Each node judges its own [symptoms](tidelog::status::Symptom). This module adds what no single node knows: silent nodes, partitions
//! that are not served, and settings that differ. It leaves out effects whose cause it names.

use crate::output::{about, count};
use crate::roll_call::NodeLine;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use tidelog::status::{NodeStatus, PartitionStatus, ReplicaRole, Symptom, SymptomKind};
use tidelog_net::client::admin::{PartitionPlan, RecoveryOutlook};
use tidelog_types::{NodeId, PartitionId, is_before_recovery};

/// The most partitions that a finding names.
const NAMED_MAX: usize = 3;

/// The weight of a finding, heaviest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Severity {
    /// A node or a partition does not serve.
    Error,
    /// Everything serves, but something is slow, stuck or at risk.
    Warning,
    /// The cluster is healthy all the same.
    Note,
}

/// One thing that is wrong.
#[derive(Debug, Serialize)]
pub(crate) struct Finding {
    pub(crate) severity: Severity,
    pub(crate) kind: &'static str,
    /// The nodes to look at.
    pub(crate) nodes: BTreeSet<NodeId>,
    pub(crate) text: String,
    /// The time for which it has lasted at least, or 0 if that is not known.
    pub(crate) for_ms: u64,
    pub(crate) advice: &'static str,
}

impl Finding {
    fn new(
        severity: Severity,
        kind: &'static str,
        nodes: impl IntoIterator<Item = NodeId>,
        text: String,
        for_ms: u64,
    ) -> Finding {
        Finding { severity, kind, nodes: nodes.into_iter().collect(), text, for_ms, advice: advice(kind) }
    }
}

impl std::fmt::Display for Finding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let age = if self.for_ms < 1000 { String::new() } else { format!(" (for {})", age(self.for_ms)) };
        write!(f, "{}: {}{age}", self.kind, self.text)
    }
}

fn advice(kind: &str) -> &'static str {
    match kind {
        "no_kafka_gateway" => "Set kafka.listen on all nodes, and restart those that lack it.",
        "two_logs" => "Stop the node that was given up. `tidelog recover plan` names all such nodes.",
        "unavailable" => {
            "Bring the missing nodes back. If they are lost for good, run `tidelog recover plan`."
        }
        "torn_entries" => {
            "Start all nodes. Then run `tidelog recover plan`, and the command in its last line."
        }
        "corrupt_entries" => "Start a node that has an intact copy. Otherwise run `tidelog recover plan`.",
        "awaiting_repair" => "Start all nodes, and check again after ten election timeouts.",
        "node_down" => {
            "Start it, or restart it if it hangs. If it is lost for good, run `tidelog member replace` or `tidelog member remove`."
        }
        "under_replicated" => "Stop no further node until the replicas have caught up.",
        "state_missing" => {
            "Run the program with the state machine on these nodes, or on others. If the state is obsolete, run `tidelog partition forget-state`."
        }
        "restoring" => "Repeat `tidelog restore` if it was interrupted.",
        "no_answer" => "Check --cluster and --cluster-name.",
        "stray_address" => "Take it out of --cluster.",
        "disk_full" | "disk_low" => "Free space, or run `tidelog log trim`.",
        "node_slow" => "Check the host's processors, its swap and the limits of the process.",
        "disk_slow" => "Check the disk. `tidelog node drain` takes the load off the node.",
        "clock_skew" => "Correct the clock. If it is right, run `tidelog cluster accept-time`.",
        "damage" => {
            "Check the disk. If no replica has an intact copy of a record, remove it with `tidelog log trim`."
        }
        "file_inaccessible" => {
            "Fix the file's owner, permissions or attributes, and do not delete it. No restart is needed."
        }
        "peer_unreachable" | "peer_slow" => "Check the network between the nodes, in both directions.",
        "cursor_behind" => "Start its reader, or run `tidelog cursor delete`.",
        "backup_old" => "Check the job that runs `tidelog backup create`.",
        "quota_reached" => "Run `tidelog log trim`, or raise the quota with `tidelog log alter`.",
        "accepts_plain" => "Remove that key once all nodes and clients use TLS, and restart the node.",
        "same_machine" => "Give them the same node.host, and restart them.",
        "healing_held" => "`tidelog node drain` moves them all the same.",
        "no_place" => "Start or add a node on another host, or free space.",
        "no_room_to_heal" => "Add a drive to that host, or add a host.",
        "settings_differ" => "Make the nodes equal, unless a rolling change is under way.",
        _ => "`tidelog status --partitions` and the node's log have the details.",
    }
}

/// A time for people: `42 s`, `7 min`, `3 h`, `12 d`.
pub(crate) fn age(ms: u64) -> String {
    let units = [("d", 86_400_000), ("h", 3_600_000), ("min", 60_000)];
    let (unit, length) = units.into_iter().find(|(_, length)| ms >= 2 * length).unwrap_or(("s", 1000));
    format!("{} {unit}", ms / length)
}

/// The state of a cluster.
#[derive(Debug, Serialize)]
pub(crate) struct Health {
    pub(crate) healthy: bool,
    nodes: usize,
    nodes_up: usize,
    /// With the consistent core.
    partitions: usize,
    served: usize,
    under_replicated: usize,
    /// The time since the last complete backup began.
    backup_age_ms: Option<u64>,
    pub(crate) findings: Vec<Finding>,
}

impl Health {
    pub(crate) fn of(lines: &[NodeLine]) -> Health {
        let view = ClusterView::of(lines);
        let (lines, strangers): (Vec<_>, Vec<_>) = lines.iter().partition(|line| view.may_be_member(line));
        let (served, unserved): (Vec<_>, Vec<_>) = view.partitions.values().partition(|it| it.is_served(&[]));
        let weak = Vec::from_iter(served.iter().copied().filter(|it| it.is_under_replicated()));
        let partitions = view.partitions.len() + view.unseen();
        let mut findings = Vec::from_iter(view.two_logs());
        let blocked = view.blocked_by_entries();
        let is_blocked = !blocked.is_empty();
        findings.extend(blocked);
        if served.len() < partitions {
            let waits = view.up.values().flat_map(|node| &node.waits);
            let waited = waits
                .filter(|wait| matches!(&*wait.kind, "leader" | "commit"))
                .map(|wait| wait.waited_ms)
                .max();
            let nodes = not_working(&unserved);
            let all_answer = !nodes.is_empty() && nodes.iter().all(|node| view.up.contains_key(node));
            let text = name(partitions - served.len(), &unserved, "without a leader and a working majority")
                + &blame(if all_answer { "unable to take appends" } else { "missing" }, &nodes);
            let found = Finding::new(Severity::Error, "unavailable", nodes, text, waited.unwrap_or(0));
            let advice = if all_answer && is_blocked {
                "The findings above name the cause."
            } else if all_answer {
                "These nodes answer, so do not recover. The other findings say what they lack."
            } else {
                found.advice
            };
            findings.push(Finding { advice, ..found });
        }
        let restoring = Vec::from_iter(served.iter().copied().filter(|it| it.status.restoring));
        if !restoring.is_empty() {
            let (_, text) = describe(restoring.len(), &restoring, "not served until a restore ends");
            findings.push(Finding::new(Severity::Error, "restoring", [], text, 0));
        }
        match lines.iter().find_map(|line| line.error.clone()).filter(|_| view.up.is_empty()) {
            Some(error) => findings.push(Finding::new(Severity::Error, "no_answer", [], error, 0)),
            None => findings.extend(lines.iter().filter_map(|line| view.trouble_of(line))),
        }
        findings.extend(strangers.iter().map(|line| {
            let text = format!("{} is the address of no member", line.status.address);
            Finding::new(Severity::Note, "stray_address", [], text, 0)
        }));
        view.add_symptoms(&mut findings);
        if !weak.is_empty() {
            let (nodes, text) = describe(weak.len(), &weak, "with too few replicas in sync");
            findings.push(Finding::new(Severity::Warning, "under_replicated", nodes, text, 0));
        }
        findings.extend(view.held_healing());
        findings.extend(view.missing_states());
        findings.extend(view.differences());
        let lacking = BTreeSet::from_iter(
            view.up.values().filter(|it| !it.settings.contains_key("kafka.listen")).map(|it| it.node),
        );
        if (1..view.up.len()).contains(&lacking.len()) {
            let text =
                format!("Kafka clients cannot reach the partitions that are led by {}", nodes_text(&lacking));

            findings.push(Finding::new(Severity::Warning, "no_kafka_gateway", lacking, text, 0));
        }
        findings.extend(view.same_machines());
        findings.sort_by_key(|finding| finding.severity);
        Health {
            healthy: findings.iter().all(|finding| finding.severity == Severity::Note),
            nodes: lines.len(),
            nodes_up: view.up.len(),
            partitions,
            served: served.len() - restoring.len(),
            under_replicated: weak.len(),
            backup_age_ms: view
                .up
                .values()
                .flat_map(|node| &node.reports)
                .filter_map(|it| it.backup_age_ms)
                .min(),
            findings,
        }
    }

    /// Adds the nodes that only the other nodes of their host could heal, with the bytes for which these lack room.
    pub(crate) fn note_lacking_room(&mut self, nodes: &[(NodeId, u64)]) {
        let Some(most) = nodes.iter().map(|(_, bytes)| *bytes).max() else { return };
        let nodes = BTreeSet::from_iter(nodes.iter().map(|(node, _)| *node));
        let text = format!(
            "if a drive fails, the other drives of its host lack up to {} for its replicas ({})",
            about(most),
            nodes_text(&nodes)
        );
        self.findings.push(Finding::new(Severity::Note, "no_room_to_heal", nodes, text, 0));
    }

    /// Whether every node and every partition serves.
    pub(crate) fn serves(&self) -> bool {
        self.findings.iter().all(|finding| finding.severity != Severity::Error)
    }

    /// The verdict and the counts in one line.
    pub(crate) fn summary(&self) -> String {
        let Health { nodes, nodes_up, partitions, served, .. } = self;
        let verdict = if self.healthy { "healthy" } else { "NOT HEALTHY" };
        let backup = self.backup_age_ms.map_or(String::new(), |ms| format!(", last backup {} ago", age(ms)));
        match nodes_up {
            0 => format!("{verdict}: no node answers"),
            _ => format!(
                "{verdict}: {nodes_up} of {nodes} nodes up, {served} of {partitions} partitions served{backup}"
            ),
        }
    }

    /// At most `most` lines with the heaviest findings, and what to do.
    pub(crate) fn lines(&self, most: usize) -> Vec<String> {
        let shown = if self.findings.len() > most { most - 1 } else { most };
        let line = |finding: &Finding| format!("  {finding}. {}", finding.advice);
        let more = self.findings.len().checked_sub(shown).filter(|more| *more > 0);
        let more =
            more.map(|more| format!("  {more} more findings: see `tidelog cluster health --output json`"));
        self.findings.iter().take(shown).map(line).chain(more).collect()
    }
}

/// Says why some nodes must not be stopped now. They may be if every partition in which they vote is served without them.
pub(crate) fn obstacle_to_stop(lines: &[NodeLine], nodes: &[NodeId]) -> Option<String> {
    let view = ClusterView::of(lines);
    if view.up.is_empty() || !lines.iter().any(|line| nodes.contains(&line.status.node)) {
        return Some("no node that answers knows it".into());
    }
    let needs =
        |it: &&PartitionHealth<'_>| it.voters().any(|voter| nodes.contains(&voter)) && !it.is_served(nodes);
    let needing = Vec::from_iter(view.partitions.values().filter(needs));
    // A silent node may have the only replica of a partition.
    let is_known = nodes.iter().all(|node| view.up.get(node).is_some_and(|status| status.has_all_shards()));
    let all = needing.len() + if is_known { 0 } else { view.unseen() };
    let is_last =
        |it: &&PartitionHealth<'_>| it.copies().count() > 0 && it.copies().all(|node| nodes.contains(&node));
    let last = Vec::from_iter(view.partitions.values().filter(is_last));
    let without_state = || describe(last.len(), &last, "would have no working copy of the state").1;
    (all > 0)
        .then(|| describe(all, &needing, "would have no working majority").1)
        .or_else(|| (!last.is_empty()).then(without_state))
}

/// Describes `all` partitions, of which some are known. Also returns their voters that do not work.
fn describe(all: usize, known: &[&PartitionHealth<'_>], state: &str) -> (BTreeSet<NodeId>, String) {
    let missing = not_working(known);
    let text = name(all, known, state) + &blame("missing", &missing);
    (missing, text)
}

/// Whether uncommitted entries are torn or corrupt, so that the replica cannot acknowledge later ones.
fn has_torn_end(replica: &PartitionStatus) -> bool {
    replica.damage.as_ref().is_some_and(|first| first.generation_before.is_some())
}

fn not_working(partitions: &[&PartitionHealth<'_>]) -> BTreeSet<NodeId> {
    partitions.iter().flat_map(|it| it.voters().filter(|node| !it.working.contains(node))).collect()
}

fn blame(state: &str, nodes: &BTreeSet<NodeId>) -> String {
    if nodes.is_empty() { String::new() } else { format!("; {state}: {}", nodes_text(nodes)) }
}

fn name(all: usize, known: &[&PartitionHealth<'_>], state: &str) -> String {
    let mut names = Vec::from_iter(known.iter().take(NAMED_MAX).map(|it| match &*it.status.log {
        "" => it.status.partition.to_string(),
        log => format!("{log}/{}", it.status.number),
    }));
    names.extend((known.len() > NAMED_MAX).then(|| "…".into()));
    names.extend((all > known.len()).then(|| format!("{} on no node that answers", all - known.len())));
    format!("{} {state} ({})", count(all as u64, "partition"), names.join(", "))
}

pub(crate) fn nodes_text(nodes: &BTreeSet<NodeId>) -> String {
    let numbers = Vec::from_iter(nodes.iter().map(NodeId::to_string)).join(", ");
    format!("node{} {numbers}", if nodes.len() == 1 { "" } else { "s" })
}

/// A partition, as its newest replica describes it.
struct PartitionHealth<'a> {
    status: &'a PartitionStatus,
    /// The voters that answer and can write. If there is a leader, they are also in sync with it.
    working: Vec<NodeId>,
    /// The voters that would be working, if they had no corrupt entries. These entries fail only the reads that reach them.
    corrupt: Vec<NodeId>,
    /// The voters that lack the state of the partition's state machine.
    stateless: Vec<NodeId>,
}

impl PartitionHealth<'_> {
    fn voters(&self) -> impl Iterator<Item = NodeId> {
        self.status.voters.iter().chain(&self.status.outgoing).copied()
    }

    /// The working voters that have everything.
    fn copies(&self) -> impl Iterator<Item = NodeId> {
        self.working.iter().copied().filter(|node| !self.stateless.contains(node))
    }

    fn working_among(&self, voters: &[NodeId], without: &[NodeId]) -> usize {
        voters.iter().filter(|node| self.working.contains(node) && !without.contains(node)).count()
    }

    fn is_served(&self, without: &[NodeId]) -> bool {
        // A replica with corrupt entries cannot stand in for a node that may have the intact copy.
        let corrupt = if self.working_among(without, &[]) == 0 { self.corrupt.as_slice() } else { &[] };
        let has_majority = |voters: &[NodeId]| {
            let corrupt = corrupt.iter().filter(|node| voters.contains(node) && !without.contains(node));
            voters.is_empty() || self.working_among(voters, without) + corrupt.count() > voters.len() / 2
        };
        self.status.role == ReplicaRole::Leader
            && has_majority(&self.status.voters)
            && has_majority(&self.status.outgoing)
    }

    fn is_under_replicated(&self) -> bool {
        self.working_among(&self.status.voters, &[])
            < self.status.voters.len().max(self.status.replicas as usize)
    }
}

/// The answers of the nodes, by node and by partition.
struct ClusterView<'a> {
    up: BTreeMap<NodeId, &'a NodeStatus>,
    partitions: BTreeMap<PartitionId, PartitionHealth<'a>>,
}

impl<'a> ClusterView<'a> {
    fn of(lines: &'a [NodeLine]) -> ClusterView<'a> {
        let up =
            lines.iter().filter(|line| line.reachable).map(|line| (line.status.node, &line.status)).collect();
        let mut view = ClusterView { up, partitions: BTreeMap::new() };
        let rank =
            |status: &PartitionStatus| (status.role == ReplicaRole::Leader, status.generation, status.last);
        let unfit = BTreeSet::from_iter(
            view.replicas()
                .filter(|(_, it)| it.damaged > 0 && has_torn_end(it) || it.excluded)
                .map(|(node, it)| (node, it.partition)),
        );
        let damaged = BTreeSet::from_iter(
            view.replicas().filter(|(_, it)| it.damaged > 0).map(|(node, it)| (node, it.partition)),
        );
        let lacking = BTreeSet::from_iter(
            view.replicas().filter(|(_, it)| it.lacks_state).map(|(node, it)| (node, it.partition)),
        );
        for (_, status) in Vec::from_iter(view.replicas()) {
            // A replica that the map lacks belongs to a log that was deleted.
            let exists = status.replicas > 0 || status.partition == PartitionId::CORE;
            if exists
                && view
                    .partitions
                    .get(&status.partition)
                    .is_none_or(|known| rank(known.status) < rank(status))
            {
                let works = |node: &NodeId| {
                    view.up.get(node).is_some_and(|node| can_write(node))
                        && !unfit.contains(&(*node, status.partition))
                        && status.followers.iter().all(|follower| follower.node != *node || follower.in_sync)
                };
                let serving = status.voters.iter().chain(&status.outgoing).copied().filter(works);
                let (corrupt, working) =
                    serving.partition(|node| damaged.contains(&(*node, status.partition)));
                let lacks = |node: &NodeId| lacking.contains(&(*node, status.partition));
                let stateless = status.voters.iter().copied().filter(lacks).collect();
                view.partitions
                    .insert(status.partition, PartitionHealth { status, working, corrupt, stateless });
            }
        }
        view
    }

    /// The reasons why the replicas of an absent or drained node stay where they are.
    fn held_healing(&self) -> impl Iterator<Item = Finding> {
        self.up.values().flat_map(|node| &node.waits).filter_map(|wait| {
            let kind = ["healing_held", "no_place"].into_iter().find(|kind| *kind == wait.kind)?;
            let text = format!("replicas wait for {}", wait.waits_for);
            Some(Finding::new(Severity::Note, kind, [], text, wait.waited_ms))
        })
    }

    fn replicas(&self) -> impl Iterator<Item = (NodeId, &'a PartitionStatus)> {
        self.up.values().flat_map(|&node| node.partitions.iter().map(move |replica| (node.node, replica)))
    }

    /// Whether a line is not certainly that of a removed node or a wrong address. A silent member has a line with its id.
    fn may_be_member(&self, line: &NodeLine) -> bool {
        let core = self.partitions.get(&PartitionId::CORE).filter(|core| core.is_served(&[]));
        let node = line.status.node;
        line.reachable
            || core
                .is_none_or(|core| core.voters().any(|it| it == node) || core.status.learners.contains(&node))
    }

    /// The number of partitions of which no node has reported a replica.
    fn unseen(&self) -> usize {
        let newest = self.up.values().max_by_key(|node| node.map_version);
        // A map that is not bootstrapped lacks at least the first log.
        let listed = |node: &NodeStatus| node.map_partitions.max((node.replication == 0).into());
        newest
            .map_or(0, |node| (listed(node) as usize).saturating_add(1))
            .saturating_sub(self.partitions.len())
    }

    fn symptoms(&self) -> impl Iterator<Item = (NodeId, &'a Symptom)> {
        self.up.values().flat_map(|&node| node.symptoms.iter().map(move |symptom| (node.node, symptom)))
    }

    /// Finds a partition with one leader from before a recovery and one from after it. Two leaders with closer generations share
    /// one log, and the older one is about to step down.
    fn two_logs(&self) -> Option<Finding> {
        let (node, old) =
            self.replicas().filter(|(_, it)| it.role == ReplicaRole::Leader).find(|(_, old)| {
                self.partitions
                    .get(&old.partition)
                    .is_some_and(|new| is_before_recovery(old.generation, new.status.generation))
            })?;
        let text = format!(
            "partition {} has two logs that serve clients: node {node} was given up as lost in a recovery, and leads again",
            old.partition
        );
        Some(Finding::new(Severity::Error, "two_logs", [node], text, 0))
    }

    /// Finds the partitions that have no leader because of torn or corrupt entries, as `tidelog recover plan` does.
    fn blocked_by_entries(&self) -> Vec<Finding> {
        let plans = PartitionPlan::with_blocking_entries(self.up.values().copied());
        let causes = [
            (
                RecoveryOutlook::Undecidable,
                "torn_entries",
                "stopped by a torn write that may have been committed, as after a power cut",
            ),
            (
                RecoveryOutlook::Damaged,
                "corrupt_entries",
                "stopped by a committed entry that is corrupt on every replica",
            ),
            (
                RecoveryOutlook::Waits,
                "awaiting_repair",
                "with torn or corrupt entries that the replicas may still repair",
            ),
        ];
        let finding = |(outlook, kind, state): (RecoveryOutlook, &'static str, &str)| {
            let ids = plans.iter().filter(|it| it.outcome == outlook).map(|it| PartitionId(it.partition));
            let ids = BTreeSet::from_iter(ids);
            let known = Vec::from_iter(ids.iter().filter_map(|id| self.partitions.get(id)));
            let affected =
                self.replicas().filter(|(_, it)| it.damage.is_some() && ids.contains(&it.partition));
            let nodes = BTreeSet::from_iter(affected.map(|(node, _)| node));
            let text = name(known.len(), &known, state) + &blame("affected", &nodes);
            (!known.is_empty()).then(|| Finding::new(Severity::Error, kind, nodes, text, 0))
        };
        causes.into_iter().filter_map(finding).collect()
    }

    /// Finds the partitions that have too few copies of their state, because voters lack it.
    fn missing_states(&self) -> Option<Finding> {
        let is_short = |it: &&PartitionHealth<'_>| {
            !it.stateless.is_empty() && it.copies().count() < it.status.replicas as usize
        };
        let short = Vec::from_iter(self.partitions.values().filter(is_short));
        let fewest = short.iter().map(|it| it.copies().count()).min()?;
        let nodes = BTreeSet::from_iter(short.iter().flat_map(|it| it.stateless.iter().copied()));
        let (_, text) =
            describe(short.len(), &short, &format!("without a copy of the state on {}", nodes_text(&nodes)));
        let severity = if fewest == 0 { Severity::Error } else { Severity::Warning };
        Some(Finding::new(severity, "state_missing", nodes, text, 0))
    }

    /// The reason why a node does not serve.
    fn trouble_of(&self, NodeLine { status, error, .. }: &NodeLine) -> Option<Finding> {
        let NodeStatus { node, address, .. } = status;
        let named = Some(*node).filter(|node| node.get() > 0);
        let (kind, text) = match error {
            Some(_) if named.is_none() => {
                ("node_down", format!("no node of the cluster answers at {address}"))
            }
            Some(_) => ("node_down", format!("node {node} at {address} does not answer")),
            None if !status.waiting.is_empty() => {
                ("node_waiting", format!("node {node} does not serve: {}", status.waiting))
            }
            None if status.reports.len() < status.shards as usize => (
                "shard_silent",
                format!(
                    "only {} of the {} shards of node {node} answer",
                    status.reports.len(),
                    status.shards
                ),
            ),
            None if status.partitions.iter().any(|replica| replica.contradicted) => (
                "contradicted",
                format!("node {node} has committed entries that its leader lacks: keep its directory"),
            ),
            None => return None,
        };
        let missed = self.symptoms().filter(|(_, it)| it.peer == Some(*node)).map(|(_, it)| it.for_ms).max();
        Some(Finding::new(Severity::Error, kind, named, text, missed.unwrap_or(0)))
    }

    fn add_symptoms(&self, findings: &mut Vec<Finding>) {
        let mut symptoms = Vec::from_iter(self.symptoms());
        symptoms.sort_by_key(|(_, symptom)| symptom.kind);
        for (node, Symptom { kind, peer, text, for_ms, .. }) in symptoms {
            let nodes = BTreeSet::from_iter(peer.iter().copied().chain([node]));
            let explains = |known: &Finding| match known.kind {
                "node_down" | "node_waiting" | "shard_silent" | "node_slow" => {
                    !known.nodes.is_disjoint(&nodes)
                }
                other => other == kind.name() && known.nodes == nodes,
            };
            if peer.is_some() && findings.iter().any(explains) {
                continue;
            }
            // A torn write is no reason to suspect the disk.
            let is_torn = |known: &Finding| known.kind == "torn_entries" && known.nodes.contains(&node);
            let is_corrupt = |it: &PartitionStatus| it.damaged > 0 && !has_torn_end(it);
            if *kind == SymptomKind::Damage
                && findings.iter().any(is_torn)
                && !self.up[&node].partitions.iter().any(is_corrupt)
            {
                continue;
            }
            let severity = match kind {
                SymptomKind::DiskFull | SymptomKind::PartitionStuck => Severity::Error,
                SymptomKind::Damage if self.up[&node].partitions.iter().all(|it| it.damaged == 0) => {
                    Severity::Note
                }
                // It must not hold up a rolling restart.
                SymptomKind::BackupOld => Severity::Note,
                // The owner of a log decides about these.
                SymptomKind::QuotaReached | SymptomKind::CursorBehind => Severity::Note,
                _ => Severity::Warning,
            };
            findings.push(Finding::new(
                severity,
                kind.name(),
                nodes,
                format!("on node {node}, {text}"),
                *for_ms,
            ));
        }
    }

    /// Finds nodes that share a kernel but no host. Nodes on loopback are a trial.
    fn same_machines(&self) -> impl Iterator<Item = Finding> {
        let mut machines: BTreeMap<&str, Vec<&NodeStatus>> = BTreeMap::new();
        let is_real = |node: &&&NodeStatus| {
            node.address.parse::<tidelog::reads::Address>().is_ok_and(|it| !it.is_loopback())
        };
        for node in self.up.values().filter(is_real).filter(|node| !node.boot_id.is_empty()) {
            machines.entry(&node.boot_id).or_default().push(node);
        }
        let differ =
            |all: &Vec<&NodeStatus>| all[1..].iter().any(|it| it.host.is_empty() || it.host != all[0].host);
        machines.into_values().filter(differ).map(|all| {
            let nodes = BTreeSet::from_iter(all.iter().map(|node| node.node));
            let text = format!("{} run on one kernel, and count as different hosts", nodes_text(&nodes));
            Finding::new(Severity::Note, "same_machine", nodes, text, 0)
        })
    }

    fn differences(&self) -> Option<Finding> {
        let mut values: BTreeMap<&str, BTreeMap<&str, BTreeSet<NodeId>>> = BTreeMap::new();
        for node in self.up.values() {
            let settings = node
                .settings
                .iter()
                .map(|(key, value)| (&**key, value))
                .filter(|(key, _)| !key.starts_with("admin.") && *key != "kafka.listen");
            for (key, value) in settings.chain([("the version", &node.version)]) {
                values.entry(key).or_default().entry(value).or_default().insert(node.node);
            }
        }
        let differences =
            Vec::from_iter(values.iter().filter(|(_, values)| values.len() > 1).map(|(key, values)| {
                let values = Vec::from_iter(
                    values.iter().map(|(value, nodes)| format!("{value} on {}", nodes_text(nodes))),
                );
                format!("{key} is {}", values.join(" and "))
            }));
        (!differences.is_empty())
            .then(|| Finding::new(Severity::Note, "settings_differ", [], differences.join("; "), 0))
    }
}

fn can_write(node: &NodeStatus) -> bool {
    node.waiting.is_empty()
        && node.stalled_ms == 0
        && node.symptoms.iter().all(|it| it.kind != SymptomKind::DiskFull)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use tidelog::status::{DamageStatus, FollowerStatus};
    use tidelog_types::{Generation, Index, filled};

    /// Four nodes. The nodes 1 to 3 have the core and one partition, and node 1 leads both.
    pub(crate) fn cluster() -> Vec<NodeLine> {
        let node = |id: u64| {
            let followers = [2, 3].map(|id| filled!(FollowerStatus { node: NodeId(id), in_sync: true }));
            let replica = |(partition, log, replicas): (PartitionId, &str, u32)| {
                let (role, followers) =
                    if id == 1 { (ReplicaRole::Leader, followers.to_vec()) } else { Default::default() };
                filled!(PartitionStatus {
                    partition,
                    log: log.into(),
                    replicas,
                    role,
                    followers,
                    voters: [1, 2, 3].map(NodeId).into()
                })
            };
            let held = [(PartitionId(0), "orders", 3), (PartitionId::CORE, "", 0)];
            let partitions = held.into_iter().filter(|_| id < 4).map(replica).collect();
            let (reports, scrub) = (vec![Default::default()], vec![Default::default()]);
            let status = filled!(NodeStatus {
                node: NodeId(id),
                partitions,
                map_partitions: 1,
                shards: 1,
                reports,
                scrub
            });
            NodeLine { reachable: true, status, ..NodeLine::default() }
        };
        (1..=4).map(node).collect()
    }

    pub(crate) fn stop(line: &mut NodeLine) {
        *line = NodeLine {
            status: filled!(NodeStatus { node: line.status.node }),
            error: Some("refused".into()),
            ..NodeLine::default()
        };
    }

    fn suffer(line: &mut NodeLine, kind: SymptomKind, peer: Option<u64>) {
        line.status.symptoms.push(filled!(Symptom { kind, peer: peer.map(NodeId) }));
    }

    fn found(lines: &[NodeLine]) -> Vec<String> {
        Health::of(lines).findings.iter().map(|it| format!("{} {}", it.kind, nodes_text(&it.nodes))).collect()
    }

    #[test]
    fn a_stopped_node_is_named_once_and_a_second_one_ends_the_service() {
        let mut lines = cluster();
        assert_eq!(Health::of(&lines).summary(), "healthy: 4 of 4 nodes up, 2 of 2 partitions served");
        stop(&mut lines[2]);
        suffer(&mut lines[0], SymptomKind::PeerUnreachable, Some(3));
        assert_eq!(found(&lines), ["node_down node 3", "under_replicated node 3"]);
        stop(&mut lines[1]);
        assert_eq!(found(&lines)[0], "unavailable nodes 2, 3", "node 1 still believes that it leads");
        stop(&mut lines[0]);
        assert!(Health::of(&lines).findings[0].text.contains("2 on no node that answers"));
    }

    #[test]
    fn a_voter_without_the_state_is_no_copy() {
        let mut lines = cluster();
        lines[2].status.partitions[0].lacks_state = true;
        assert_eq!(found(&lines), ["state_missing node 3"]);
        assert_eq!(obstacle_to_stop(&lines, &[NodeId(1)]), None);
        lines[1].status.partitions[0].lacks_state = true;
        assert!(obstacle_to_stop(&lines, &[NodeId(1)]).unwrap().contains("no working copy of the state"));
        assert!(Health::of(&lines).serves());
        lines[0].status.partitions[0].lacks_state = true;
        assert!(!Health::of(&lines).serves());
    }

    /// `status` exited with 0 in both cases.
    #[test]
    fn nodes_that_answer_do_not_serve_without_a_leader_or_without_space() {
        let (mut leaderless, mut full) = (cluster(), cluster());
        leaderless[0].status.partitions[0].role = ReplicaRole::Candidate;
        suffer(&mut full[3], SymptomKind::DiskFull, None);
        assert_eq!(
            [cluster(), leaderless, full].map(|lines| Health::of(&lines).serves()),
            [true, false, false]
        );
    }

    /// Regression: health advised a recovery, although the disks were only full.
    #[test]
    fn nodes_that_answer_are_not_called_missing() {
        let mut lines = cluster();
        lines.iter_mut().for_each(|line| suffer(line, SymptomKind::DiskFull, None));
        let found = &Health::of(&lines).findings[0];
        assert!(found.text.ends_with("unable to take appends: nodes 1, 2, 3"), "{found}");
        assert!(found.advice.contains("do not recover"));
    }

    /// Regression: health said "do not recover" and "check the disk", although only a recovery helps.
    #[test]
    fn entry_that_is_torn_on_a_majority_is_named_as_the_cause() {
        let mut lines = cluster();
        lines[0].status.partitions[0].role = ReplicaRole::Follower;
        for line in &mut lines[..2] {
            let damage = filled!(DamageStatus { index: Index(1), generation_before: Some(Generation(0)) });
            let replica = &mut line.status.partitions[0];
            (replica.last, replica.damaged, replica.damage) = (Index(1), 1, Some(damage));
            suffer(line, SymptomKind::Damage, None);
        }
        assert_eq!(found(&lines)[0], "awaiting_repair nodes 1, 2");
        lines[..3].iter_mut().for_each(|line| line.status.partitions[0].leaderless = true);
        assert_eq!(found(&lines), ["torn_entries nodes 1, 2", "unavailable nodes 1, 2"]);
        let text = Health::of(&lines).lines(8).concat();
        assert!(
            text.contains("(orders/0)") && text.contains("recover plan") && !text.contains("not recover")
        );
    }

    #[test]
    fn partition_whose_replicas_share_a_corrupt_record_is_served_and_allows_a_rolling_restart() {
        let mut lines = cluster();
        lines[..3].iter_mut().for_each(|line| line.status.partitions[0].damaged = 1);
        let health = Health::of(&lines);
        assert!(health.serves() && !health.healthy);
        assert_eq!(obstacle_to_stop(&lines, &[NodeId(2)]), None);
        assert!(obstacle_to_stop(&lines, &[NodeId(2), NodeId(3)]).is_some());
    }

    #[test]
    fn a_log_whose_restore_was_interrupted_is_not_served() {
        let mut lines = cluster();
        lines[0].status.partitions[0].restoring = true;
        assert_eq!(Health::of(&lines).summary(), "NOT HEALTHY: 4 of 4 nodes up, 1 of 2 partitions served");
    }

    #[test]
    fn wrong_addresses_are_not_taken_for_lost_nodes() {
        let mut lines = cluster();
        stop(&mut lines[3]);
        assert!(Health::of(&lines).healthy, "the core does not name node 4");
        lines[0].status.partitions[1].learners.push(NodeId(4));
        assert_eq!(found(&lines), ["node_down node 4"]);
        lines.iter_mut().for_each(stop);
        assert_eq!(
            Health::of(&lines).lines(8),
            ["  no_answer: refused. Check --cluster and --cluster-name."]
        );
    }

    #[test]
    fn a_slow_node_is_blamed_and_not_the_links_to_it() {
        let mut lines = cluster();
        suffer(&mut lines[0], SymptomKind::PeerSlow, Some(4));
        suffer(&mut lines[3], SymptomKind::PeerSlow, Some(1));
        assert_eq!(found(&lines), ["peer_slow nodes 1, 4"]);
        suffer(&mut lines[3], SymptomKind::NodeSlow, None);
        assert_eq!(found(&lines), ["node_slow node 4"]);
    }

    #[test]
    fn a_node_may_stop_only_if_the_others_are_a_majority_in_sync() {
        let may = |lines: &[NodeLine]| {
            [1, 2, 3, 4, 9].map(|node| obstacle_to_stop(lines, &[NodeId(node)]).is_none())
        };
        assert_eq!(may(&cluster()), [true, true, true, true, false]);
        let [mut behind, mut damaged, mut joint] = [(); 3].map(|()| cluster());
        behind[0].status.partitions[0].followers[1].in_sync = false;
        damaged[2].status.partitions[0].damaged = 1;
        joint[0].status.partitions[0].outgoing = [1, 2, 7].map(NodeId).into();
        for lines in [behind, damaged, joint] {
            assert_eq!(may(&lines), [false, false, true, true, false]);
        }
    }

    #[test]
    fn leaders_of_two_logs_are_told_from_a_change_of_the_leader() {
        let mut lines = cluster();
        lines[1].status.partitions[0].role = ReplicaRole::Leader;
        lines[0].status.partitions[0].generation = Generation(8);
        assert!(Health::of(&lines).healthy);
        lines[0].status.partitions[0].generation = Generation(8 + Generation::ERA);
        assert_eq!(found(&lines), ["two_logs node 2"]);
    }

    #[test]
    fn repaired_damage_and_different_settings_are_only_notes() {
        let mut lines = cluster();
        for (line, value) in lines.iter_mut().zip(["1s", "1s", "2s", "1s"]) {
            line.status.settings.insert("replication.election_timeout".into(), value.into());
            suffer(line, SymptomKind::Damage, None);
        }
        let health = Health::of(&lines);
        assert!(health.healthy && health.lines(3)[2].contains("3 more findings"));
        assert_eq!(
            health.findings[4].text,
            "replication.election_timeout is 1s on nodes 1, 2, 4 and 2s on node 3"
        );
    }

    #[test]
    fn nodes_on_one_kernel_need_one_host_unless_they_are_on_loopback() {
        let kinds = |address: &str, hosts: [&str; 2]| {
            let mut lines = cluster();
            for (line, host) in lines.iter_mut().zip(hosts) {
                (line.status.address, line.status.host, line.status.boot_id) =
                    (address.into(), host.into(), "x".into());
            }
            let health = Health::of(&lines);
            assert!(health.healthy);
            Vec::from_iter(health.findings.iter().map(|finding| finding.kind))
        };
        assert_eq!([kinds("db:1", ["", ""]), kinds("db:1", ["a", "b"])], [["same_machine"]; 2]);
        assert!(kinds("db:1", ["a", "a"]).is_empty() && kinds("127.0.0.1:1", ["", ""]).is_empty());
    }

    #[test]
    fn a_host_can_be_stopped_only_if_all_its_nodes_can_be_stopped_together() {
        let can_stop = |nodes: [u64; 2]| obstacle_to_stop(&cluster(), &nodes.map(NodeId)).is_none();
        assert_eq!([[3, 4], [2, 3]].map(can_stop), [true, false]);
    }
}
