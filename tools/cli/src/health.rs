//! Assesses the health of a cluster from the statuses of its nodes. This module does no I/O.
//!
//! Each node raises its own [alarms](tidelog::status::Alarm). This module adds the problems that no single node can
//! see: unreachable nodes, partitions that are not served, and settings that differ between nodes. It omits findings
//! that are merely effects of a cause that it already reports.
//!
//! A partition is *served* if it has a leader and a majority of working voters (see `PartitionHealth`). A partition's
//! *state* is the state of the application's state machine, which a voter can be missing although it has the log.

use crate::node_survey::NodeReport;
use crate::output::{count, human_size};
use crate::possible_loss::AffectedPartition;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use tidelog::config::KafkaListener;
use tidelog::status::{Alarm, AlarmKind, NodeStatus, PartitionStatus, ReplicaRole};
use tidelog_net::client::admin::{PartitionPlan, RecoveryOutlook};
use tidelog_net::internal::wire::WireError;
use tidelog_types::{LogName, NodeId, PartitionId, is_before_recovery};

/// The maximum number of partitions that a finding lists by name.
const LISTED_PARTITIONS_MAX: usize = 3;

/// The severity of a finding, most severe first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Severity {
    /// A node or a partition is not serving requests.
    Error,
    /// Everything is serving requests, but something is slow, stuck or at risk.
    Warning,
    /// Worth knowing, but the cluster still counts as healthy.
    Note,
}

/// One problem that the health check has found.
#[derive(Debug, Serialize)]
pub(crate) struct Finding {
    pub(crate) severity: Severity,
    /// The name of the problem in the output, such as `node_down`. It also selects the advice.
    pub(crate) kind: &'static str,
    /// The nodes that the operator should investigate.
    pub(crate) nodes: BTreeSet<NodeId>,
    pub(crate) text: String,
    /// A lower bound on how long the problem has lasted, or 0 if that is not known.
    pub(crate) for_ms: u64,
    pub(crate) advice: String,
}

impl Finding {
    fn new(
        severity: Severity,
        kind: &'static str,
        nodes: impl IntoIterator<Item = NodeId>,
        text: String,
        for_ms: u64,
    ) -> Finding {
        Finding {
            severity,
            kind,
            nodes: nodes.into_iter().collect(),
            text,
            for_ms,
            advice: advice_for(kind).into(),
        }
    }
}

impl std::fmt::Display for Finding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let age =
            if self.for_ms < 1000 { String::new() } else { format!(" (for {})", format_age(self.for_ms)) };
        write!(f, "{}: {}{age}", self.kind, self.text)
    }
}

fn advice_for(kind: &str) -> &'static str {
    match kind {
        "no_kafka_listener" => "Add the listener to kafka.listeners on these nodes, and restart them.",
        "no_kafka_gateway" => "Set kafka.listen on these nodes, and restart them.",
        "groups_at_risk" => {
            "On three or more hosts, run `tidelog log alter __consumer_offsets --replicas 3`. Otherwise add a host."
        }
        "split_brain" => "Stop this node. `tidelog recover plan` lists every node that must be stopped.",
        "unavailable" => {
            "Bring the missing nodes back. If they are permanently lost, run `tidelog recover plan`."
        }
        "torn_entries" => {
            "Start all nodes, which usually resolves this. If it persists, run `tidelog recover plan`, and then the \
             command that it prints last."
        }
        "corrupt_entries" => "Start a node that has an intact copy. Otherwise run `tidelog recover plan`.",
        "awaiting_repair" => "Start all nodes, and check again after ten election timeouts.",
        "node_down" => {
            "Start the node, or restart it if it hangs. If it is permanently lost, run `tidelog node replace` or \
             `tidelog node remove`."
        }
        "under_replicated" => "Do not stop another node until the replicas have caught up.",
        "state_missing" => {
            "Run the application that embeds the state machine on these nodes, or on others. If the state is \
             obsolete, run `tidelog partition forget-state`."
        }
        "restoring" => "Wait for `tidelog restore` to finish, or run it again if it was interrupted.",
        "unreachable" => "Check --cluster and --cluster-name.",
        "stray_address" => "Remove this address from --cluster.",
        "disk_full" | "disk_low" => "Free up disk space, or delete old records with `tidelog log trim`.",
        "node_slow" => "Check the host's CPU load, its swap usage and the resource limits of the process.",
        "disk_slow" => "Check the disk. To move the replicas off this node, run `tidelog node drain`.",
        "clock_skew" => "Fix the node's clock. If the clock is correct, run `tidelog cluster accept-time`.",
        "corruption" => {
            "Check the disk. If no replica has an intact copy of a record, remove it with `tidelog log trim`."
        }
        "file_inaccessible" => {
            "Fix the file's owner, permissions or attributes, and do not delete it. No restart is needed."
        }
        "peer_unreachable" | "peer_slow" => "Check the network between the nodes, in both directions.",
        "snapshot_stuck" => "Check the state machine and the disk of the node. Its log names the errors.",
        "retention_suspended" => {
            "Once the old records may expire, run `tidelog log alter --resume-retention`."
        }
        "cursor_behind" => "Start the consumer that advances this cursor, or run `tidelog cursor delete`.",
        "group_stuck" => {
            "Check the consumers of this group. `tidelog group describe` shows its members and offsets."
        }
        "compaction_failing" => {
            "Fix the cause that the error names. Usually a disk needs more free space, or the log a higher quota."
        }
        "archive_failing" => {
            "Fix the cause that the message names. The disks fill while no record can be archived."
        }
        "possible_loss" => {
            "List the partitions with `tidelog recover clear-alarm --dry-run`, check that your applications are not \
             missing any data, and then run that command without --dry-run."
        }
        "backup_old" => "Check the job that runs `tidelog backup create`.",
        "quota_reached" => "Run `tidelog log trim`, or raise the quota with `tidelog log alter`.",
        "accepts_plaintext" => {
            "Once all nodes and clients use TLS, remove that setting and restart the node."
        }
        "same_host" => "Set node.host to the same value on these nodes, and restart them.",
        "rereplication_on_hold" => "To re-replicate without waiting, run `tidelog node drain`.",
        "no_target" => "Start or add a node on another host, or free up disk space.",
        "no_room_to_rereplicate" => "Add a drive to that host, or add a host.",
        "settings_differ" => {
            "Use the same value on all nodes, unless a rolling restart or upgrade is in progress."
        }
        _ => "For details, see `tidelog status --partitions` and the node's log output.",
    }
}

/// Returns the advice for a new cluster that waits for its initial members. An id of 0 stands for an unknown node.
fn bootstrap_advice(unreachable: impl Iterator<Item = NodeId>) -> String {
    let nodes = BTreeSet::from_iter(unreachable.filter(|node| node.get() > 0));
    match nodes.is_empty() {
        true => {
            "The cluster has not bootstrapped yet. The findings below say what the nodes are waiting for."
                .into()
        }
        false => format!(
            "The cluster has not bootstrapped yet, and needs all its initial members. Start {}.",
            format_nodes(&nodes)
        ),
    }
}

/// Formats a duration for humans, such as `42 s`, `7 min`, `3 h` or `12 d`.
pub(crate) fn format_age(ms: u64) -> String {
    let units = [("d", 86_400_000), ("h", 3_600_000), ("min", 60_000)];
    let (unit, unit_ms) = units.into_iter().find(|(_, unit_ms)| ms >= 2 * unit_ms).unwrap_or(("s", 1000));
    format!("{} {unit}", ms / unit_ms)
}

/// The health of a cluster.
#[derive(Debug, Serialize)]
pub(crate) struct Health {
    pub(crate) healthy: bool,
    nodes: usize,
    nodes_up: usize,
    /// The number of partitions, including the consistent core.
    partitions: usize,
    /// The number of partitions that are served, not counting those that wait for a restore to end.
    served: usize,
    under_replicated: usize,
    /// The time since the last complete backup began.
    backup_age_ms: Option<u64>,
    pub(crate) findings: Vec<Finding>,
}

impl Health {
    pub(crate) fn from_reports(reports: &[NodeReport]) -> Health {
        let view = ClusterView::new(reports);
        let (reports, non_members): (Vec<_>, Vec<_>) =
            reports.iter().partition(|report| view.may_be_member(report));
        let (served, unserved): (Vec<_>, Vec<_>) =
            view.partitions.values().partition(|partition| partition.is_served(&[]));
        let under_replicated =
            Vec::from_iter(served.iter().copied().filter(|partition| partition.is_under_replicated()));
        let partitions = view.partitions.len() + view.unreported_partitions();
        let mut findings = Vec::from_iter(view.split_brain());
        let corruption_findings = view.blocked_by_corruption();
        let is_blocked_by_corruption = !corruption_findings.is_empty();
        findings.extend(corruption_findings);
        if served.len() < partitions {
            let unserved_count = partitions - served.len();
            findings.push(view.unavailable(unserved_count, &unserved, &reports, is_blocked_by_corruption));
        }
        let restoring = Vec::from_iter(served.iter().copied().filter(|partition| partition.status.restoring));
        if !restoring.is_empty() {
            let (_, text) =
                describe_partitions(restoring.len(), &restoring, "unavailable until a restore finishes");
            findings.push(Finding::new(Severity::Error, "restoring", [], text, 0));
        }
        match reports.iter().find_map(|report| report.error.clone()).filter(|_| view.reachable.is_empty()) {
            Some(error) => findings.push(Finding::new(Severity::Error, "unreachable", [], error, 0)),
            None => findings.extend(reports.iter().filter_map(|report| view.node_finding(report))),
        }
        findings.extend(non_members.iter().map(|report| {
            let text = format!("{} is not the address of any cluster member", report.status.address);
            Finding::new(Severity::Note, "stray_address", [], text, 0)
        }));
        view.add_alarms(&mut findings);
        findings.extend(view.possible_loss());
        if !under_replicated.is_empty() {
            let (nodes, text) = describe_partitions(
                under_replicated.len(),
                &under_replicated,
                "with too few replicas in sync",
            );
            findings.push(Finding::new(Severity::Warning, "under_replicated", nodes, text, 0));
        }
        findings.extend(view.blocked_re_replication());
        findings.extend(view.missing_states());
        findings.extend(view.differing_settings());
        findings.extend(view.missing_gateways());
        findings.extend(view.missing_listeners());
        findings.extend(view.groups_at_risk());
        findings.extend(view.undeclared_shared_hosts());
        findings.sort_by_key(|finding| finding.severity);
        Health {
            healthy: findings.iter().all(|finding| finding.severity == Severity::Note),
            nodes: reports.len(),
            nodes_up: view.reachable.len(),
            partitions,
            served: served.len() - restoring.len(),
            under_replicated: under_replicated.len(),
            backup_age_ms: view
                .reachable
                .values()
                .flat_map(|node| &node.reports)
                .filter_map(|shard| shard.backup_age_ms)
                .min(),
            findings,
        }
    }

    /// Adds a note about the nodes whose replicas can only be re-replicated to other nodes of the same host, where they
    /// would not fit. `nodes` pairs each affected node with the number of bytes that would not fit.
    pub(crate) fn add_space_shortfalls(&mut self, nodes: &[(NodeId, u64)]) {
        let Some(max_bytes) = nodes.iter().map(|(_, bytes)| *bytes).max() else { return };
        let nodes = BTreeSet::from_iter(nodes.iter().map(|(node, _)| *node));
        let text = format!(
            "if a drive fails, the other drives of its host are up to {} short of the space to re-replicate it ({})",
            human_size(max_bytes),
            format_nodes(&nodes)
        );
        self.findings.push(Finding::new(Severity::Note, "no_room_to_rereplicate", nodes, text, 0));
    }

    /// Whether every node and every partition is serving requests.
    pub(crate) fn is_serving(&self) -> bool {
        self.findings.iter().all(|finding| finding.severity != Severity::Error)
    }

    /// Returns the overall result and the counts, in one line.
    pub(crate) fn summary(&self) -> String {
        let Health { nodes, nodes_up, partitions, served, .. } = self;
        let result = if self.healthy { "healthy" } else { "NOT HEALTHY" };
        let backup =
            self.backup_age_ms.map_or(String::new(), |ms| format!(", last backup {} ago", format_age(ms)));
        match nodes_up {
            0 => format!("{result}: no node is reachable"),
            _ => format!(
                "{result}: {nodes_up} of {nodes} nodes up, {served} of {partitions} partitions served{backup}"
            ),
        }
    }

    /// Returns at most `max_lines` lines with the most severe findings and their advice.
    pub(crate) fn finding_lines(&self, max_lines: usize) -> Vec<String> {
        let shown_count = if self.findings.len() > max_lines { max_lines - 1 } else { max_lines };
        let format_finding = |finding: &Finding| format!("  {finding}. {}", finding.advice);
        let omitted = self.findings.len().checked_sub(shown_count).filter(|omitted| *omitted > 0);
        let omitted =
            omitted.map(|omitted| format!("  {omitted} more findings: see `tidelog health --output json`"));
        self.findings.iter().take(shown_count).map(format_finding).chain(omitted).collect()
    }
}

/// Returns the leaders' statuses of the partitions that are served.
pub(crate) fn served_leaders(reports: &[NodeReport]) -> Vec<&PartitionStatus> {
    let partitions = ClusterView::new(reports).partitions.into_values();
    partitions.filter(|partition| partition.is_served(&[])).map(|partition| partition.status).collect()
}

/// Returns the reason why `nodes` must not be stopped now, or `None` if that is safe. It is safe if every partition in
/// which they vote can be served without them, keeps a working copy of its state, and has no other voter whose state
/// machine is still replaying its log.
pub(crate) fn reason_not_to_stop(reports: &[NodeReport], nodes: &[NodeId]) -> Option<String> {
    let view = ClusterView::new(reports);
    if view.reachable.is_empty() || !reports.iter().any(|report| nodes.contains(&report.status.node)) {
        return Some("it is not known to any reachable node".into());
    }
    let depends_on_nodes = |partition: &&PartitionHealth<'_>| {
        partition.voters().any(|voter| nodes.contains(&voter)) && !partition.is_served(nodes)
    };
    let dependent = Vec::from_iter(view.partitions.values().filter(depends_on_nodes));
    // An unreachable node may have the only replica of a partition.
    let all_replicas_reported =
        nodes.iter().all(|node| view.reachable.get(node).is_some_and(|status| status.has_all_shards()));
    let dependent_count =
        dependent.len() + if all_replicas_reported { 0 } else { view.unreported_partitions() };
    let holds_last_copy = |partition: &&PartitionHealth<'_>| {
        partition.complete_copies().count() > 0
            && partition.complete_copies().all(|node| nodes.contains(&node))
    };
    let losing_state = Vec::from_iter(view.partitions.values().filter(holds_last_copy));
    let describe_state_loss = || {
        describe_partitions(
            losing_state.len(),
            &losing_state,
            "would have no working copy of the state machine",
        )
        .1
    };
    (dependent_count > 0)
        .then(|| describe_partitions(dependent_count, &dependent, "would have no quorum").1)
        .or_else(|| (!losing_state.is_empty()).then(describe_state_loss))
        .or_else(|| {
            let node = view.replaying_peer_of(nodes)?;
            Some(format!("the state machines of node {node} have not caught up since it started"))
        })
}

/// Describes `total` partitions that have `problem`. Only the partitions in `reported` can be named, because no
/// reachable node has a replica of the others. Returns their voters that are not working, and the description.
fn describe_partitions(
    total: usize,
    reported: &[&PartitionHealth<'_>],
    problem: &str,
) -> (BTreeSet<NodeId>, String) {
    let missing = non_working_voters(reported);
    let text = format_partitions(total, reported, problem) + &format_affected_nodes("missing", &missing);
    (missing, text)
}

/// Whether the replica has torn or corrupt uncommitted entries, which keep it from acknowledging later ones.
fn has_torn_tail(replica: &PartitionStatus) -> bool {
    // `generation_before` is set only if the first corrupt entry is not known to be committed.
    replica.corruption.as_ref().is_some_and(|corruption| corruption.generation_before.is_some())
}

fn non_working_voters(partitions: &[&PartitionHealth<'_>]) -> BTreeSet<NodeId> {
    partitions
        .iter()
        .flat_map(|partition| partition.voters().filter(|node| !partition.working.contains(node)))
        .collect()
}

fn format_affected_nodes(problem: &str, nodes: &BTreeSet<NodeId>) -> String {
    if nodes.is_empty() { String::new() } else { format!("; {problem}: {}", format_nodes(nodes)) }
}

fn format_partitions(total: usize, reported: &[&PartitionHealth<'_>], problem: &str) -> String {
    let mut names = Vec::from_iter(reported.iter().take(LISTED_PARTITIONS_MAX).map(|partition| {
        match &*partition.status.log {
            "" => partition.status.partition.to_string(),
            log => format!("{log}/{}", partition.status.number),
        }
    }));
    names.extend((reported.len() > LISTED_PARTITIONS_MAX).then(|| "…".into()));
    names.extend(
        (total > reported.len()).then(|| format!("{} with no reachable replica", total - reported.len())),
    );
    format!("{} {problem} ({})", count(total as u64, "partition"), names.join(", "))
}

pub(crate) fn format_nodes(nodes: &BTreeSet<NodeId>) -> String {
    let numbers = Vec::from_iter(nodes.iter().map(NodeId::to_string)).join(", ");
    format!("node{} {numbers}", if nodes.len() == 1 { "" } else { "s" })
}

/// The health of a partition, according to its most up-to-date replica.
struct PartitionHealth<'a> {
    status: &'a PartitionStatus,
    /// The voters that are reachable and can write. If there is a leader, they must also be in sync with it.
    working: Vec<NodeId>,
    /// The voters that would count as working if they had no corrupt entries. Those entries only fail the reads that
    /// reach them.
    corrupt: Vec<NodeId>,
    /// The voters that are missing the state of the partition's state machine.
    missing_state: Vec<NodeId>,
}

impl PartitionHealth<'_> {
    /// The voters, including the outgoing voters of a joint configuration.
    fn voters(&self) -> impl Iterator<Item = NodeId> {
        self.status.voters.iter().chain(&self.status.outgoing).copied()
    }

    /// The working voters that also have the state machine's state.
    fn complete_copies(&self) -> impl Iterator<Item = NodeId> {
        self.working.iter().copied().filter(|node| !self.missing_state.contains(node))
    }

    fn count_working(&self, voters: &[NodeId], excluded: &[NodeId]) -> usize {
        voters.iter().filter(|node| self.working.contains(node) && !excluded.contains(node)).count()
    }

    /// Whether the partition has a leader and a majority of voters, not counting the nodes in `excluded`.
    fn is_served(&self, excluded: &[NodeId]) -> bool {
        // Voters with corrupt entries count towards the majority only if no excluded node is a working voter, because
        // that node may have the only intact copy of those entries.
        let corrupt = if self.count_working(excluded, &[]) == 0 { self.corrupt.as_slice() } else { &[] };
        let has_majority = |voters: &[NodeId]| {
            let corrupt = corrupt.iter().filter(|node| voters.contains(node) && !excluded.contains(node));
            voters.is_empty() || self.count_working(voters, excluded) + corrupt.count() > voters.len() / 2
        };
        self.status.role == ReplicaRole::Leader
            && has_majority(&self.status.voters)
            && has_majority(&self.status.outgoing)
    }

    fn is_under_replicated(&self) -> bool {
        self.count_working(&self.status.voters, &[])
            < self.status.voters.len().max(self.status.replicas as usize)
    }
}

/// The statuses that the nodes returned, indexed by node and by partition.
struct ClusterView<'a> {
    reachable: BTreeMap<NodeId, &'a NodeStatus>,
    partitions: BTreeMap<PartitionId, PartitionHealth<'a>>,
}

impl<'a> ClusterView<'a> {
    fn new(reports: &'a [NodeReport]) -> ClusterView<'a> {
        let reachable = reports
            .iter()
            .filter(|report| report.reachable)
            .map(|report| (report.status.node, &report.status))
            .collect();
        let mut view = ClusterView { reachable, partitions: BTreeMap::new() };
        // Each partition is assessed from the replica with the highest rank, which is the most up to date.
        let rank =
            |status: &PartitionStatus| (status.role == ReplicaRole::Leader, status.generation, status.last);
        // These replicas cannot acknowledge new entries. An excluded replica has lost entries that it had acknowledged.
        let unusable = BTreeSet::from_iter(
            view.replicas()
                .filter(|(_, replica)| {
                    replica.corrupt_entries > 0 && has_torn_tail(replica) || replica.excluded
                })
                .map(|(node, replica)| (node, replica.partition)),
        );
        let with_corruption = BTreeSet::from_iter(
            view.replicas()
                .filter(|(_, replica)| replica.corrupt_entries > 0)
                .map(|(node, replica)| (node, replica.partition)),
        );
        let without_state = BTreeSet::from_iter(
            view.replicas()
                .filter(|(_, replica)| replica.missing_state)
                .map(|(node, replica)| (node, replica.partition)),
        );
        for (_, status) in Vec::from_iter(view.replicas()) {
            // `replicas` is 0 for a partition that is not in the partition map. Except for the consistent core, such a
            // partition belongs to a deleted log.
            let exists = status.replicas > 0 || status.partition == PartitionId::CORE;
            if exists
                && view
                    .partitions
                    .get(&status.partition)
                    .is_none_or(|best_so_far| rank(best_so_far.status) < rank(status))
            {
                let is_working = |node: &NodeId| {
                    view.reachable.get(node).is_some_and(|node| can_write(node))
                        && !unusable.contains(&(*node, status.partition))
                        && status.followers.iter().all(|follower| follower.node != *node || follower.in_sync)
                };
                let serving = status.voters.iter().chain(&status.outgoing).copied().filter(is_working);
                let (corrupt, working) =
                    serving.partition(|node| with_corruption.contains(&(*node, status.partition)));
                let is_missing_state = |node: &NodeId| without_state.contains(&(*node, status.partition));
                let missing_state = status.voters.iter().copied().filter(is_missing_state).collect();
                view.partitions
                    .insert(status.partition, PartitionHealth { status, working, corrupt, missing_state });
            }
        }
        view
    }

    /// Returns another node that runs the state machine of a partition in which one of `nodes` votes, and that is not
    /// ready yet by the rule of `/readyz`.
    fn replaying_peer_of(&self, nodes: &[NodeId]) -> Option<NodeId> {
        let is_shared = |replica: &PartitionStatus| {
            replica.applied.is_some() && replica.voters.iter().any(|voter| nodes.contains(voter))
        };
        let is_replaying = |status: &&&NodeStatus| {
            !nodes.contains(&status.node)
                && status.reports.iter().any(|report| !report.has_caught_up)
                && status
                    .partitions
                    .iter()
                    .any(|replica| replica.partition != PartitionId::CORE && is_shared(replica))
        };
        self.reachable.values().find(is_replaying).map(|status| status.node)
    }

    /// Reports why the replicas of an offline or drained node are not being re-replicated.
    fn blocked_re_replication(&self) -> impl Iterator<Item = Finding> {
        self.reachable.values().flat_map(|node| &node.waits).filter_map(|wait| {
            let kind = ["rereplication_on_hold", "no_target"].into_iter().find(|kind| *kind == wait.kind)?;
            let text = format!("re-replication is waiting for {}", wait.waits_for);
            Some(Finding::new(Severity::Note, kind, [], text, wait.waited_ms))
        })
    }

    fn replicas(&self) -> impl Iterator<Item = (NodeId, &'a PartitionStatus)> {
        self.reachable
            .values()
            .flat_map(|&node| node.partitions.iter().map(move |replica| (node.node, replica)))
    }

    /// Whether a report may belong to a member, as opposed to a removed node or a wrong address. An unreachable member
    /// has a report that carries its id.
    fn may_be_member(&self, report: &NodeReport) -> bool {
        let core = self.partitions.get(&PartitionId::CORE).filter(|core| core.is_served(&[]));
        let node = report.status.node;
        report.reachable
            || core.is_none_or(|core| {
                core.voters().any(|voter| voter == node) || core.status.learners.contains(&node)
            })
    }

    /// Whether no reachable node belongs to a bootstrapped cluster, so that there is nothing to recover or replace.
    fn awaits_bootstrap(&self) -> bool {
        self.reachable.values().all(|node| node.cluster.is_empty())
    }

    /// Whether a node waits to be admitted with the id of a member. The node cannot know that, so its own message
    /// suggests `node add` first.
    fn awaits_replacement(&self, status: &NodeStatus) -> bool {
        let is_member = |core: &PartitionHealth<'_>| {
            core.voters().any(|voter| voter == status.node) || core.status.learners.contains(&status.node)
        };
        status.cluster.is_empty()
            && status.waiting.contains(&format!("`tidelog node add {}", status.node))
            && self.partitions.get(&PartitionId::CORE).is_some_and(is_member)
    }

    /// The number of partitions for which no node has reported a replica.
    fn unreported_partitions(&self) -> usize {
        let node_with_newest_map = self.reachable.values().max_by_key(|node| node.map_version);
        // A partition map that is not bootstrapped yet (`replication` is 0) is missing at least the first log. The
        // consistent core is never in the map, so it is added below.
        let partition_count = |node: &NodeStatus| node.map_partitions.max((node.replication == 0).into());
        node_with_newest_map
            .map_or(0, |node| (partition_count(node) as usize).saturating_add(1))
            .saturating_sub(self.partitions.len())
    }

    fn alarms(&self) -> impl Iterator<Item = (NodeId, &'a Alarm)> {
        self.reachable.values().flat_map(|&node| node.alarms.iter().map(move |alarm| (node.node, alarm)))
    }

    /// Reports that `total` partitions are not served, with advice that fits the cause. `unserved` are those of them
    /// that a reachable node has reported, and `reports` are the reports of the members.
    fn unavailable(
        &self,
        total: usize,
        unserved: &[&PartitionHealth<'_>],
        reports: &[&NodeReport],
        is_blocked_by_corruption: bool,
    ) -> Finding {
        let waits = self.reachable.values().flat_map(|node| &node.waits);
        let max_waited_ms =
            waits.filter(|wait| matches!(&*wait.kind, "leader" | "commit")).map(|wait| wait.waited_ms).max();
        let nodes = non_working_voters(unserved);
        let (unable, missing): (BTreeSet<_>, BTreeSet<_>) =
            nodes.iter().partition(|node| self.reachable.contains_key(node));
        let text = format_partitions(total, unserved, "without a leader or without a quorum")
            + &format_affected_nodes("missing", &missing)
            + &format_affected_nodes("unable to accept appends", &unable);
        let finding = Finding::new(Severity::Error, "unavailable", nodes, text, max_waited_ms.unwrap_or(0));
        let unreachable = Vec::from_iter(reports.iter().filter(|report| !report.reachable));
        // The voters of a partition that no node has reported are unknown, so any unreachable node may be one.
        let may_miss_unknown_voter = self.unreported_partitions() > 0 && !unreachable.is_empty();
        let is_node_missing = !missing.is_empty() || may_miss_unknown_voter;
        let has_disk_problem = unable.iter().any(|node| !can_write(self.reachable[node]));
        let advice = match () {
            () if self.awaits_bootstrap() => bootstrap_advice(unreachable.iter().map(|report| report.status.node)),
            () if is_node_missing && has_disk_problem => {
                "Bring the missing nodes back, or repair the reachable nodes as the other findings describe.".into()
            }
            () if is_node_missing => finding.advice.clone(),
            () if is_blocked_by_corruption => "See the findings above for the cause.".into(),
            () if self.replicas().any(|(_, replica)| replica.awaits_recovery) => {
                "A recovery was begun but not completed. Run `tidelog recover plan`.".into()
            }
            () if !unable.is_empty() => {
                "These nodes are reachable, so do not run `tidelog recover`. See the other findings for the cause.".into()
            }
            () => "No node is missing, and leaders are being elected. Run `tidelog health --wait 30s`, and \
                   `tidelog status` if that fails.".into(),
        };
        Finding { advice, ..finding }
    }

    /// Detects split brain: a partition with one leader from before a forced recovery and another from after it. A
    /// forced recovery shows as a large jump of the generation. Two leaders without such a jump between them are
    /// harmless, because they share one log, and the older leader is about to step down.
    fn split_brain(&self) -> Option<Finding> {
        let (node, old_leader) = self
            .replicas()
            .filter(|(_, replica)| replica.role == ReplicaRole::Leader)
            .find(|(_, old_leader)| {
            self.partitions
                .get(&old_leader.partition)
                .is_some_and(|current| is_before_recovery(old_leader.generation, current.status.generation))
        })?;
        let text = format!(
            "split brain in partition {}: node {node} was declared lost in a forced recovery, but is serving clients \
             as a second leader",
            old_leader.partition
        );
        Some(Finding::new(Severity::Error, "split_brain", [node], text, 0))
    }

    /// Finds the partitions that have no leader because of torn or corrupt entries, as `tidelog recover plan` does.
    fn blocked_by_corruption(&self) -> Vec<Finding> {
        let plans = PartitionPlan::with_blocking_entries(self.reachable.values().copied());
        let causes = [
            (
                RecoveryOutlook::Undecidable,
                "torn_entries",
                "blocked by a torn write that may have been committed, as happens after a power loss",
            ),
            (
                RecoveryOutlook::Corrupt,
                "corrupt_entries",
                "blocked by a committed entry that is corrupt on every replica",
            ),
            (
                RecoveryOutlook::Waits,
                "awaiting_repair",
                "with torn or corrupt entries that the replicas may still repair",
            ),
        ];
        let finding = |(outlook, kind, problem): (RecoveryOutlook, &'static str, &str)| {
            let ids =
                plans.iter().filter(|plan| plan.outcome == outlook).map(|plan| PartitionId(plan.partition));
            let ids = BTreeSet::from_iter(ids);
            let reported = Vec::from_iter(ids.iter().filter_map(|id| self.partitions.get(id)));
            let affected = self
                .replicas()
                .filter(|(_, replica)| replica.corruption.is_some() && ids.contains(&replica.partition));
            let nodes = BTreeSet::from_iter(affected.map(|(node, _)| node));
            let text = format_partitions(reported.len(), &reported, problem)
                + &format_affected_nodes("affected", &nodes);
            (!reported.is_empty()).then(|| Finding::new(Severity::Error, kind, nodes, text, 0))
        };
        causes.into_iter().filter_map(finding).collect()
    }

    /// Reports all partitions that may have given up records in one finding, because a power loss can affect many.
    fn possible_loss(&self) -> Option<Finding> {
        let affected = AffectedPartition::all(self.reachable.values().copied());
        let mut texts = Vec::from_iter(affected.iter().take(LISTED_PARTITIONS_MAX).map(ToString::to_string));
        if affected.len() > LISTED_PARTITIONS_MAX {
            texts.push(format!("{} partitions are affected in all", affected.len()));
        }
        let nodes = affected.iter().flat_map(|partition| partition.nodes.iter().copied());
        let kind = AlarmKind::PossibleLoss.name();
        (!affected.is_empty()).then(|| Finding::new(Severity::Warning, kind, nodes, texts.join("; "), 0))
    }

    /// Finds the partitions that have too few copies of their state, because some voters are missing it.
    fn missing_states(&self) -> Option<Finding> {
        let has_too_few_copies = |partition: &&PartitionHealth<'_>| {
            !partition.missing_state.is_empty()
                && partition.complete_copies().count() < partition.status.replicas as usize
        };
        let affected = Vec::from_iter(self.partitions.values().filter(has_too_few_copies));
        let min_copies = affected.iter().map(|partition| partition.complete_copies().count()).min()?;
        let nodes = BTreeSet::from_iter(
            affected.iter().flat_map(|partition| partition.missing_state.iter().copied()),
        );
        let (_, text) = describe_partitions(
            affected.len(),
            &affected,
            &format!("without a copy of the state machine on {}", format_nodes(&nodes)),
        );
        let severity = if min_copies == 0 { Severity::Error } else { Severity::Warning };
        Some(Finding::new(severity, "state_missing", nodes, text, 0))
    }

    /// Reports that Kafka's consumer groups would not survive the loss of one node, in a cluster with several. It is
    /// only a note, because an operator may have chosen so few replicas.
    fn groups_at_risk(&self) -> Option<Finding> {
        let status =
            self.partitions.values().find(|partition| partition.status.log == LogName::GROUPS)?.status;
        ((status.replicas as usize) < self.reachable.len().min(3)).then(|| {
            let text = format!(
                "the log {} has only {}, so Kafka consumer groups stop if one node fails",
                LogName::GROUPS,
                count(status.replicas.into(), "replica")
            );
            Finding::new(Severity::Note, "groups_at_risk", [], text, 0)
        })
    }

    /// Returns the reason why a node is not serving requests, if there is one.
    fn node_finding(&self, NodeReport { status, error, .. }: &NodeReport) -> Option<Finding> {
        let NodeStatus { node, address, .. } = status;
        let known_id = Some(*node).filter(|node| node.get() > 0);
        let (kind, text) = match error {
            Some(_) if known_id.is_none() => {
                ("node_down", format!("no node of the cluster is reachable at {address}"))
            }
            Some(_) => ("node_down", format!("node {node} at {address} is unreachable")),
            None if self.awaits_replacement(status) => (
                "node_waiting",
                format!(
                    "node {node} is already a member, but is running on a new data directory: if the old one is lost, \
                     run `tidelog node replace {node}`"
                ),
            ),
            None if !status.waiting.is_empty() => {
                ("node_waiting", format!("node {node} is not serving requests: {}", status.waiting))
            }
            None if status.reports.len() < status.shards as usize => (
                "shard_unresponsive",
                format!(
                    "only {} of the {} shards of node {node} respond",
                    status.reports.len(),
                    status.shards
                ),
            ),
            None if status.partitions.iter().any(|replica| replica.contradicted) => (
                "contradicted",
                format!(
                    "node {node} has committed entries that its leader is missing, so do not delete its data \
                    directory"
                ),
            ),
            None => return None,
        };
        let unreachable_ms =
            self.alarms().filter(|(_, alarm)| alarm.peer == Some(*node)).map(|(_, alarm)| alarm.for_ms).max();
        let mut finding = Finding::new(Severity::Error, kind, known_id, text, unreachable_ms.unwrap_or(0));
        let old_node_reason = WireError::OldNode.to_string();
        if error.as_ref().is_some_and(|error| error.contains(&old_node_reason)) {
            finding.text += &format!(", because {old_node_reason}");
            finding.advice = "All nodes must run the same version.".into();
        } else if error.is_some() && self.awaits_bootstrap() {
            finding.advice = "Start the node.".into();
        } else if error.is_some() && self.is_connected_to_majority(*node) {
            finding.text += " from here, but most other nodes are connected to it";
            finding.advice =
                "The node is running, so do not replace it. Check the network between this host and \
                              the node."
                    .into();
        }
        Some(finding)
    }

    /// Whether most of the reachable nodes have a connection to `node`.
    fn is_connected_to_majority(&self, node: NodeId) -> bool {
        let connected = self.reachable.values().filter(|other| other.connected.contains(&node));
        connected.count() > self.reachable.len() / 2
    }

    /// Adds a finding for each alarm, unless an earlier finding already reports its cause.
    fn add_alarms(&self, findings: &mut Vec<Finding>) {
        let mut alarms = Vec::from_iter(self.alarms());
        alarms.sort_by_key(|(_, alarm)| alarm.kind);
        for (node, Alarm { kind, peer, text, for_ms, .. }) in alarms {
            let nodes = BTreeSet::from_iter(peer.iter().copied().chain([node]));
            let explains_alarm = |finding: &Finding| match finding.kind {
                "node_down" | "node_waiting" | "shard_unresponsive" | "node_slow" => {
                    !finding.nodes.is_disjoint(&nodes)
                }
                other => other == kind.name() && finding.nodes == nodes,
            };
            if peer.is_some() && findings.iter().any(explains_alarm) {
                continue;
            }
            // A torn write is no reason to suspect the disk.
            let is_torn = |finding: &Finding| finding.kind == "torn_entries" && finding.nodes.contains(&node);
            let is_corrupt =
                |replica: &PartitionStatus| replica.corrupt_entries > 0 && !has_torn_tail(replica);
            let has_corrupt_files = self.reachable[&node].scrub.iter().any(|scrub| scrub.corrupt_files > 0);
            if *kind == AlarmKind::Corruption
                && !has_corrupt_files
                && findings.iter().any(is_torn)
                && !self.reachable[&node].partitions.iter().any(is_corrupt)
            {
                continue;
            }
            let severity = match kind {
                AlarmKind::DiskFull | AlarmKind::PartitionStuck => Severity::Error,
                // The corruption has been repaired, because no corrupt entries or files remain.
                AlarmKind::Corruption
                    if !has_corrupt_files
                        && self.reachable[&node]
                            .partitions
                            .iter()
                            .all(|replica| replica.corrupt_entries == 0) =>
                {
                    Severity::Note
                }
                // `possible_loss` reports this alarm once for all nodes.
                AlarmKind::PossibleLoss => continue,
                // An old backup must not block a rolling restart.
                AlarmKind::BackupOld => Severity::Note,
                // These are for the owner of the log to resolve.
                AlarmKind::QuotaReached | AlarmKind::CursorBehind | AlarmKind::RetentionSuspended => {
                    Severity::Note
                }
                // Neither is a reason to hold up a rolling restart.
                AlarmKind::GroupStuck | AlarmKind::CompactionFailing => Severity::Note,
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

    /// Finds nodes that run on the same kernel but are not configured with the same host. Nodes on loopback addresses
    /// are ignored, because they are only a test setup.
    fn undeclared_shared_hosts(&self) -> impl Iterator<Item = Finding> {
        let mut nodes_by_boot_id: BTreeMap<&str, Vec<&NodeStatus>> = BTreeMap::new();
        let is_not_loopback = |node: &&&NodeStatus| {
            node.address.parse::<tidelog::reads::Address>().is_ok_and(|address| !address.is_loopback())
        };
        for node in self.reachable.values().filter(is_not_loopback).filter(|node| !node.boot_id.is_empty()) {
            nodes_by_boot_id.entry(&node.boot_id).or_default().push(node);
        }
        let hosts_differ = |colocated: &Vec<&NodeStatus>| {
            colocated[1..].iter().any(|node| node.host.is_empty() || node.host != colocated[0].host)
        };
        nodes_by_boot_id.into_values().filter(hosts_differ).map(|colocated| {
            let nodes = BTreeSet::from_iter(colocated.iter().map(|node| node.node));
            let text = format!(
                "{} run on the same machine, but replica placement treats them as different hosts",
                format_nodes(&nodes)
            );
            Finding::new(Severity::Note, "same_host", nodes, text, 0)
        })
    }

    /// Reports the nodes without a Kafka gateway, which are a problem only if other nodes have one.
    fn missing_gateways(&self) -> Option<Finding> {
        let nodes = self.reachable.values().filter(|node| !node.settings.contains_key("kafka.listen"));
        let nodes = BTreeSet::from_iter(nodes.map(|node| node.node));
        if !(1..self.reachable.len()).contains(&nodes.len()) {
            return None;
        }
        let text =
            format!("Kafka clients cannot reach the partitions that are led by {}", format_nodes(&nodes));
        Some(Finding::new(Severity::Warning, "no_kafka_gateway", nodes, text, 0))
    }

    /// Finds the items of `kafka.listeners` that only some of the reachable nodes have.
    fn missing_listeners(&self) -> Vec<Finding> {
        let keys = self.reachable.values().flat_map(|node| node.settings.keys());
        let keys = BTreeSet::from_iter(keys.filter(|key| key.starts_with(KafkaListener::STATUS_PREFIX)));
        let findings = keys.into_iter().filter_map(|key| {
            let without_listener = self.reachable.values().filter(|node| !node.settings.contains_key(key));
            let nodes = BTreeSet::from_iter(without_listener.map(|node| node.node));
            (!nodes.is_empty()).then(|| {
                let text = format!(
                    "Kafka clients of the listener {} cannot reach the partitions that are led by {}",
                    &key[KafkaListener::STATUS_PREFIX.len()..],
                    format_nodes(&nodes)
                );
                Finding::new(Severity::Warning, "no_kafka_listener", nodes, text, 0)
            })
        });
        findings.collect()
    }

    /// Finds the settings, and the software version, in which the reachable nodes differ.
    fn differing_settings(&self) -> Option<Finding> {
        // For each setting and each of its values, the nodes that have that value.
        let mut values: BTreeMap<&str, BTreeMap<&str, BTreeSet<NodeId>>> = BTreeMap::new();
        for node in self.reachable.values() {
            let settings = node
                .settings
                .iter()
                .map(|(key, value)| (&**key, value))
                .filter(|(key, _)| !key.starts_with("admin.") && !key.starts_with("kafka.listen"));
            for (key, value) in settings.chain([("the version", &node.version)]) {
                values.entry(key).or_default().entry(value).or_default().insert(node.node);
            }
        }
        let differences =
            Vec::from_iter(values.iter().filter(|(_, values)| values.len() > 1).map(|(key, values)| {
                let values = Vec::from_iter(
                    values.iter().map(|(value, nodes)| format!("{value} on {}", format_nodes(nodes))),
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
        && node.alarms.iter().all(|alarm| alarm.kind != AlarmKind::DiskFull)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use tidelog::status::{CorruptionStatus, FollowerStatus};
    use tidelog_types::{Generation, Index, Offset, PossibleLoss, RecoveryEpoch, filled};

    /// Returns the reports of four nodes. Nodes 1 to 3 have replicas of the core and of one partition, and node 1 leads
    /// both. Node `n` is `reports[n - 1]`. In its status, `partitions[0]` is `orders/0` and `partitions[1]` is the
    /// core.
    pub(crate) fn cluster() -> Vec<NodeReport> {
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
            let replica_specs = [(PartitionId(0), "orders", 3), (PartitionId::CORE, "", 0)];
            let partitions = replica_specs.into_iter().filter(|_| id < 4).map(replica).collect();
            let reports = vec![Default::default()];
            let scrub = vec![Default::default()];
            let status = filled!(NodeStatus {
                node: NodeId(id),
                cluster: "c".into(),
                partitions,
                map_partitions: 1,
                shards: 1,
                reports,
                scrub
            });
            NodeReport { reachable: true, status, ..NodeReport::default() }
        };
        (1..=4).map(node).collect()
    }

    pub(crate) fn stop_node(report: &mut NodeReport) {
        *report = NodeReport {
            status: filled!(NodeStatus { node: report.status.node }),
            error: Some("refused".into()),
            ..NodeReport::default()
        };
    }

    fn raise_alarm(report: &mut NodeReport, kind: AlarmKind, peer: Option<u64>) {
        report.status.alarms.push(filled!(Alarm { kind, peer: peer.map(NodeId) }));
    }

    fn findings(reports: &[NodeReport]) -> Vec<String> {
        Health::from_reports(reports)
            .findings
            .iter()
            .map(|finding| format!("{} {}", finding.kind, format_nodes(&finding.nodes)))
            .collect()
    }

    #[test]
    fn stopped_node_is_reported_once_and_second_causes_unavailability() {
        let mut reports = cluster();
        assert_eq!(
            Health::from_reports(&reports).summary(),
            "healthy: 4 of 4 nodes up, 2 of 2 partitions served"
        );
        stop_node(&mut reports[2]);
        raise_alarm(&mut reports[0], AlarmKind::PeerUnreachable, Some(3));
        assert_eq!(findings(&reports), ["node_down node 3", "under_replicated node 3"]);
        stop_node(&mut reports[1]);
        assert_eq!(
            findings(&reports)[0],
            "unavailable nodes 2, 3",
            "node 1 still believes that it is the leader"
        );
        stop_node(&mut reports[0]);
        assert!(Health::from_reports(&reports).findings[0].text.contains("2 with no reachable replica"));
    }

    #[test]
    fn consumer_groups_with_too_few_replicas_are_reported() {
        let is_reported = |(log, replicas): (&str, u32)| {
            let mut reports = cluster();
            for replica in reports.iter_mut().filter_map(|report| report.status.partitions.first_mut()) {
                (replica.log, replica.replicas) = (log.into(), replicas);
            }
            Health::from_reports(&reports).findings.iter().any(|finding| finding.kind == "groups_at_risk")
        };
        let logs = [(LogName::GROUPS, 1), (LogName::GROUPS, 2), (LogName::GROUPS, 3), ("orders", 1)];
        assert_eq!(logs.map(is_reported), [true, true, false, false]);
    }

    #[test]
    fn unreachable_node_is_reported_as_running_if_most_peers_reach_it() {
        let mut reports = cluster();
        stop_node(&mut reports[2]);
        let is_reported_as_running = |peer: usize| {
            reports[peer].status.connected.push(NodeId(3));
            Health::from_reports(&reports).findings[0].advice.contains("The node is running")
        };
        assert_eq!([0, 1].map(is_reported_as_running), [false, true]);
    }

    #[test]
    fn voter_without_state_does_not_count_as_copy() {
        let mut reports = cluster();
        reports[2].status.partitions[0].missing_state = true;
        assert_eq!(findings(&reports), ["state_missing node 3"]);
        assert_eq!(reason_not_to_stop(&reports, &[NodeId(1)]), None);
        reports[1].status.partitions[0].missing_state = true;
        assert!(reason_not_to_stop(&reports, &[NodeId(1)]).unwrap().contains("no working copy of the state"));
        assert!(Health::from_reports(&reports).is_serving());
        reports[0].status.partitions[0].missing_state = true;
        assert!(!Health::from_reports(&reports).is_serving());
    }

    /// Regression test: `status` exited with 0 in both cases.
    #[test]
    fn reachable_cluster_is_not_serving_without_leader_or_space() {
        let mut leaderless = cluster();
        let mut full = cluster();
        leaderless[0].status.partitions[0].role = ReplicaRole::Candidate;
        raise_alarm(&mut full[3], AlarmKind::DiskFull, None);
        assert_eq!(
            [cluster(), leaderless, full].map(|reports| Health::from_reports(&reports).is_serving()),
            [true, false, false]
        );
    }

    /// Regression test: the health check recommended a recovery although the disks were merely full.
    #[test]
    fn reachable_nodes_are_not_reported_as_missing() {
        let mut reports = cluster();
        reports.iter_mut().for_each(|report| raise_alarm(report, AlarmKind::DiskFull, None));
        let finding = &Health::from_reports(&reports).findings[0];
        assert!(finding.text.ends_with("unable to accept appends: nodes 1, 2, 3"), "{finding}");
        assert!(finding.advice.contains("do not run `tidelog recover`"));
    }

    /// Regression test: the health check said "do not recover" and "check the disk", although only a recovery helps.
    #[test]
    fn entry_torn_on_majority_is_reported_as_cause() {
        let mut reports = cluster();
        reports[0].status.partitions[0].role = ReplicaRole::Follower;
        for report in &mut reports[..2] {
            let corruption =
                filled!(CorruptionStatus { index: Index(1), generation_before: Some(Generation(0)) });
            let replica = &mut report.status.partitions[0];
            (replica.last, replica.corrupt_entries, replica.corruption) = (Index(1), 1, Some(corruption));
            raise_alarm(report, AlarmKind::Corruption, None);
        }
        assert_eq!(findings(&reports)[0], "awaiting_repair nodes 1, 2");
        reports[..3].iter_mut().for_each(|report| report.status.partitions[0].leaderless = true);
        assert_eq!(findings(&reports), ["torn_entries nodes 1, 2", "unavailable nodes 1, 2"]);
        let text = Health::from_reports(&reports).finding_lines(8).concat();
        assert!(text.contains("(orders/0)") && text.contains("recover plan") && !text.contains("do not run"));
    }

    /// Regression test: the node with the slow disk was called missing, and the advice was to plan a recovery.
    #[test]
    fn reachable_node_with_stalled_disk_is_not_called_missing() {
        let mut reports = cluster();
        stop_node(&mut reports[1]);
        reports[2].status.stalled_ms = 1500;
        let finding = &Health::from_reports(&reports).finding_lines(8)[0];
        assert!(finding.contains("; missing: node 2; unable to accept appends: node 3."), "{finding}");
        assert!(!finding.contains("recover"), "{finding}");
    }

    #[test]
    fn record_corrupt_on_all_replicas_still_allows_rolling_restart() {
        let mut reports = cluster();
        reports[..3].iter_mut().for_each(|report| report.status.partitions[0].corrupt_entries = 1);
        let health = Health::from_reports(&reports);
        assert!(health.is_serving() && !health.healthy);
        assert_eq!(reason_not_to_stop(&reports, &[NodeId(2)]), None);
        assert!(reason_not_to_stop(&reports, &[NodeId(2), NodeId(3)]).is_some());
    }

    #[test]
    fn log_with_interrupted_restore_is_not_served() {
        let mut reports = cluster();
        reports[0].status.partitions[0].restoring = true;
        assert_eq!(
            Health::from_reports(&reports).summary(),
            "NOT HEALTHY: 4 of 4 nodes up, 1 of 2 partitions served"
        );
    }

    #[test]
    fn wrong_addresses_are_not_mistaken_for_lost_nodes() {
        let mut reports = cluster();
        stop_node(&mut reports[3]);
        assert!(Health::from_reports(&reports).healthy, "node 4 is not a member of the core");
        reports[0].status.partitions[1].learners.push(NodeId(4));
        assert_eq!(findings(&reports), ["node_down node 4"]);
        reports.iter_mut().for_each(stop_node);
        assert_eq!(
            Health::from_reports(&reports).finding_lines(8),
            ["  unreachable: refused. Check --cluster and --cluster-name."]
        );
    }

    #[test]
    fn slow_node_is_reported_instead_of_its_links() {
        let mut reports = cluster();
        raise_alarm(&mut reports[0], AlarmKind::PeerSlow, Some(4));
        raise_alarm(&mut reports[3], AlarmKind::PeerSlow, Some(1));
        assert_eq!(findings(&reports), ["peer_slow nodes 1, 4"]);
        raise_alarm(&mut reports[3], AlarmKind::NodeSlow, None);
        assert_eq!(findings(&reports), ["node_slow node 4"]);
    }

    #[test]
    fn node_may_stop_only_if_in_sync_majority_remains() {
        // Node 4 has no replicas, and node 9 does not exist. In `lagging` and `corrupt`, node 3 does not count as
        // working. In `joint`, the outgoing voter 7 is missing. So all three clusters need nodes 1 and 2.
        let may_stop = |reports: &[NodeReport]| {
            [1, 2, 3, 4, 9].map(|node| reason_not_to_stop(reports, &[NodeId(node)]).is_none())
        };
        assert_eq!(may_stop(&cluster()), [true, true, true, true, false]);
        let [mut lagging, mut corrupt, mut joint] = [(); 3].map(|()| cluster());
        lagging[0].status.partitions[0].followers[1].in_sync = false;
        corrupt[2].status.partitions[0].corrupt_entries = 1;
        joint[0].status.partitions[0].outgoing = [1, 2, 7].map(NodeId).into();
        for reports in [lagging, corrupt, joint] {
            assert_eq!(may_stop(&reports), [false, false, true, true, false]);
        }
    }

    /// Regression test: a rolling restart that followed the manual stopped the last node that had replayed its log.
    #[test]
    fn node_may_not_stop_while_a_peer_replays_its_log() {
        let mut reports = cluster();
        let may_stop = |reports: &[NodeReport]| {
            [1, 2, 4].map(|node| reason_not_to_stop(reports, &[NodeId(node)]).is_none())
        };
        reports[1].status.partitions[0].applied = Some(Default::default());
        assert_eq!(may_stop(&reports), [false, true, true]);
        reports[1].status.reports[0].has_caught_up = true;
        assert_eq!(may_stop(&reports), [true; 3]);
    }

    #[test]
    fn split_brain_is_distinguished_from_leader_change() {
        let mut reports = cluster();
        reports[1].status.partitions[0].role = ReplicaRole::Leader;
        reports[0].status.partitions[0].generation = Generation(8);
        assert!(Health::from_reports(&reports).healthy);
        reports[0].status.partitions[0].generation = Generation(8 + Generation::PER_RECOVERY_EPOCH);
        assert_eq!(findings(&reports), ["split_brain node 2"]);
    }

    #[test]
    fn listener_may_have_different_addresses_but_must_be_on_all_nodes() {
        let mut reports = cluster();
        for (index, report) in reports.iter_mut().enumerate() {
            report.status.settings.insert("kafka.listeners.external".into(), format!("lb-{index}:9094"));
        }
        assert_eq!(findings(&reports), [""; 0]);
        reports[2].status.settings.clear();
        assert_eq!(findings(&reports), ["no_kafka_listener node 3"]);
    }

    #[test]
    fn repaired_corruption_and_different_settings_are_only_notes() {
        let mut reports = cluster();
        for (report, value) in reports.iter_mut().zip(["1s", "1s", "2s", "1s"]) {
            report.status.settings.insert("replication.election_timeout".into(), value.into());
            raise_alarm(report, AlarmKind::Corruption, None);
        }
        let health = Health::from_reports(&reports);
        assert!(health.healthy && health.finding_lines(3)[2].contains("3 more findings"));
        assert_eq!(
            health.findings[4].text,
            "replication.election_timeout is 1s on nodes 1, 2, 4 and 2s on node 3"
        );
    }

    #[test]
    fn possible_loss_is_one_warning_that_does_not_block_rolling_restart() {
        let mut reports = cluster();
        for (report, offset) in reports.iter_mut().zip([9, 7]) {
            let loss = PossibleLoss { first_offset: Offset(offset), recovery_epoch: RecoveryEpoch(1) };
            report.status.partitions.iter_mut().for_each(|replica| replica.possible_loss = Some(loss));
            raise_alarm(report, AlarmKind::PossibleLoss, None);
        }
        assert_eq!(findings(&reports), ["possible_loss nodes 1, 2"]);
        let health = Health::from_reports(&reports);
        assert_eq!(
            health.findings[0].text,
            "the consistent core may have given up its newest metadata changes, and its leases have ended; partition 0 \
             of log orders may have given up records from offset 7 on"
        );
        assert!(!health.healthy && health.is_serving());
        assert_eq!(reason_not_to_stop(&reports, &[NodeId(1)]), None);
    }

    #[test]
    fn corrupt_file_is_unhealthy_until_it_is_replaced() {
        let mut reports = cluster();
        raise_alarm(&mut reports[0], AlarmKind::Corruption, None);
        for (corrupt_files, is_healthy) in [(1, false), (0, true)] {
            reports[0].status.scrub[0].corrupt_files = corrupt_files;
            assert_eq!(Health::from_reports(&reports).healthy, is_healthy);
        }
    }

    #[test]
    fn nodes_on_same_kernel_need_same_host_unless_on_loopback() {
        let kinds = |address: &str, hosts: [&str; 2]| {
            let mut reports = cluster();
            for (report, host) in reports.iter_mut().zip(hosts) {
                (report.status.address, report.status.host, report.status.boot_id) =
                    (address.into(), host.into(), "x".into());
            }
            let health = Health::from_reports(&reports);
            assert!(health.healthy);
            Vec::from_iter(health.findings.iter().map(|finding| finding.kind))
        };
        assert_eq!([kinds("db:1", ["", ""]), kinds("db:1", ["a", "b"])], [["same_host"]; 2]);
        assert!(kinds("db:1", ["a", "a"]).is_empty() && kinds("127.0.0.1:1", ["", ""]).is_empty());
    }

    #[test]
    fn host_may_stop_only_if_its_nodes_can_stop_together() {
        let can_stop = |nodes: [u64; 2]| reason_not_to_stop(&cluster(), &nodes.map(NodeId)).is_none();
        assert_eq!([[3, 4], [2, 3]].map(can_stop), [true, false]);
    }

    #[test]
    fn election_is_not_mistaken_for_lost_nodes() {
        let mut reports = cluster();
        reports[0].status.partitions[0].role = ReplicaRole::Candidate;
        let advice = |reports: &[NodeReport]| Health::from_reports(reports).findings.remove(0).advice;
        assert!(advice(&reports).contains("leaders are being elected"));
        stop_node(&mut reports[3]);
        assert!(advice(&reports).contains("leaders are being elected"), "node 4 is not a voter");
        reports[0].status.partitions[0].awaits_recovery = true;
        assert!(advice(&reports).contains("recover plan"));
        stop_node(&mut reports[2]);
        assert!(advice(&reports).contains("Bring the missing nodes back"));
    }

    #[test]
    fn new_cluster_names_node_to_start() {
        let mut reports = Vec::from_iter((1..=3).map(|node| {
            let status = filled!(NodeStatus { node: NodeId(node), waiting: "not bootstrapped".into() });
            NodeReport { reachable: true, status, ..NodeReport::default() }
        }));
        stop_node(&mut reports[2]);
        let text = Health::from_reports(&reports).finding_lines(8).concat();
        assert!(
            text.contains("Start node 3.") && !text.contains("recover") && !text.contains("replace"),
            "{text}"
        );
    }
}
