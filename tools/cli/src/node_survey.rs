//! Collects the status of all nodes concurrently: the seed addresses given by the user, and the nodes discovered from
//! the cluster.
//!
//! A status with many partitions arrives in pages. Once a node has sent the first page, it gets a longer timeout for
//! the others. In a report, the node id 0 means that the address did not respond and no known node advertises it.

use crate::clock;
use crate::failure::Failure;
use serde::Serialize;
use std::collections::BTreeSet;
use std::task::Poll;
use std::time::Duration;
use tidelog::internal::request::Reply;
use tidelog::status::{NodeStatus, PartitionStatus};
use tidelog_net::client::{Admin, ConnectAttempt, ConnectError};
use tidelog_net::reads::Target;
use tidelog_net::{Client, ClientRequest, Error};
use tidelog_types::{Address, NodeId, PartitionId, filled};

/// The usual time that a node has to respond.
pub(crate) const SHORT_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for cases where a slow node must not be mistaken for one that is down.
pub(crate) const MEDIUM_TIMEOUT: Duration = Duration::from_secs(4);
/// The timeout for cases where a slow node must not be mistaken for one that is permanently lost.
const LONG_TIMEOUT: Duration = Duration::from_secs(15);
/// The interval between checks for newly discovered nodes.
const DISCOVERY_INTERVAL: Duration = Duration::from_millis(20);

/// The outcome of a status request to one address.
struct Probe {
    address: Address,
    report: NodeReport,
    /// Whether the node denied this client permission for the request.
    is_denied: bool,
}

/// The status that one node returned, or the reason why it returned none.
#[derive(Default, Serialize)]
pub(crate) struct NodeReport {
    pub(crate) reachable: bool,
    #[serde(flatten)]
    pub(crate) status: NodeStatus,
    /// How far the node's wall clock is ahead of this machine's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) clock_skew_ms: Option<i64>,
    /// The error bound of the skew: half the round-trip time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) clock_skew_error_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<String>,
}

impl NodeReport {
    /// The node's replicas. Empty if the node did not respond.
    pub(crate) fn partitions(&self) -> &[PartitionStatus] {
        &self.status.partitions
    }
}

/// Requests the status of one node. `timeout` applies to the first page of the status.
async fn probe(client: &Client, address: Address, timeout: Duration) -> Probe {
    let mut report =
        NodeReport { status: filled!(NodeStatus { address: address.to_string() }), ..NodeReport::default() };
    let target = Target::Address(address.clone());
    let sent_at = clock::now();
    let sent_wall = clock::wall();
    let error = match client.request(ClientRequest::status(target.clone()).within(timeout)).await {
        Ok(Reply::Status(status)) => {
            let half_rtt = clock::now().since(sent_at) / 2;
            let local_wall_ms = i64::try_from((sent_wall + half_rtt).as_millis()).unwrap_or(i64::MAX);
            if status.wall_ms > 0 {
                report.clock_skew_ms =
                    Some(i64::try_from(status.wall_ms).unwrap_or(i64::MAX).saturating_sub(local_wall_ms));
                report.clock_skew_error_ms =
                    Some(u64::try_from(half_rtt.as_millis()).unwrap_or(u64::MAX) + 1);
            }
            (report.reachable, report.status) = (true, *status);
            Admin::new(client.clone()).complete_status(target, &mut report.status).await.err()
        }
        Ok(_) => Some(Error::unexpected_reply()),
        Err(error) => Some(error),
    };
    report.error = error.as_ref().map(Error::to_string);
    Probe { address, report, is_denied: error.is_some_and(|error| error.is_denied()) }
}

/// Returns the status of every node that responds, among the seeds and the discovered nodes.
pub(crate) fn reachable_statuses(client: &Client, seeds: &[Address]) -> Result<Vec<NodeStatus>, Failure> {
    let reports = query_all(client, seeds)?;
    Ok(reports.into_iter().filter(|report| report.reachable).map(|report| report.status).collect())
}

/// Returns the reports of the seed nodes in the given order, followed by those of the discovered nodes.
pub(crate) fn query_all(client: &Client, seeds: &[Address]) -> Result<Vec<NodeReport>, Failure> {
    query_with_timeout(client, seeds, SHORT_TIMEOUT)
}

/// Like [`query_all`], but retries with a long timeout unless the other nodes also consider the unreachable nodes down.
pub(crate) fn query_all_with_retry(client: &Client, seeds: &[Address]) -> Result<Vec<NodeReport>, Failure> {
    let reports = query_all(client, seeds)?;
    if may_have_slow_nodes(&reports) { query_with_timeout(client, seeds, LONG_TIMEOUT) } else { Ok(reports) }
}

/// Whether no node responded, or a node that responded is still connected to one that did not.
fn may_have_slow_nodes(reports: &[NodeReport]) -> bool {
    let responders =
        Vec::from_iter(reports.iter().filter(|report| report.reachable).map(|report| &report.status));
    let mut connected = responders.iter().flat_map(|status| &status.connected);
    responders.is_empty() || connected.any(|peer| responders.iter().all(|status| status.node != *peer))
}

fn query_with_timeout(
    client: &Client,
    seeds: &[Address],
    timeout: Duration,
) -> Result<Vec<NodeReport>, Failure> {
    let mut probed_addresses = Vec::new();
    let mut in_flight = Vec::new();
    let mut probes = Vec::new();
    let mut candidates = seeds.to_vec();
    loop {
        for address in candidates {
            if !probed_addresses.contains(&address) {
                probed_addresses.push(address.clone());
                in_flight.push(Box::pin(probe(client, address, timeout)));
            }
        }
        tidelog_io::wait_on_this_thread(Some(DISCOVERY_INTERVAL), |cx| {
            let count_before = probes.len();
            in_flight.retain_mut(|probe| {
                probe.as_mut().poll(cx).map(|finished_probe| probes.push(finished_probe)).is_pending()
            });
            if probes.len() > count_before { Poll::Ready(()) } else { Poll::Pending }
        });
        candidates = client.nodes().into_values().collect();
        if in_flight.is_empty() && candidates.iter().all(|address| probed_addresses.contains(address)) {
            break;
        }
    }
    probes.sort_by_key(|probe| probed_addresses.iter().position(|address| *address == probe.address));
    // If the cluster denies this client access, report the denial rather than an outage.
    if let Some(denial) =
        probes.iter().find(|probe| probe.is_denied).and_then(|probe| probe.report.error.as_ref())
        && !probes.iter().any(|probe| probe.report.reachable)
    {
        return Err(Failure::failed(denial));
    }
    // Remove duplicates, because a node's seed address may differ from the address that the cluster advertises for it.
    let mut reports: Vec<NodeReport> = Vec::new();
    let reachable_ids: Vec<NodeId> =
        probes.iter().filter(|probe| probe.report.reachable).map(|probe| probe.report.status.node).collect();
    for probe in probes {
        let id = probe.report.status.node;
        let is_duplicate =
            probe.report.reachable && reports.iter().any(|other| other.reachable && other.status.node == id);
        let advertised_id = client
            .nodes()
            .into_iter()
            .find(|(_, address)| *address == probe.address)
            .map(|(node_id, _)| node_id);
        // An alias is an advertised address that did not respond, although its node responded at another address.
        let is_alias = !probe.report.reachable
            && !seeds.contains(&probe.address)
            && advertised_id.is_some_and(|node_id| reachable_ids.contains(&node_id));
        if !is_duplicate && !is_alias {
            let mut report = probe.report;
            if !report.reachable {
                report.status.node = advertised_id.unwrap_or_default();
            }
            reports.push(report);
        }
    }
    Ok(reports)
}

/// Like [`query_all`], but omits unreachable nodes that have left the cluster. They are still discovered, because the
/// other nodes' configurations list the initial members forever.
pub(crate) fn query_members(
    client: &Client,
    seeds: &[Address],
    timeout: Duration,
) -> Result<Vec<NodeReport>, Failure> {
    let mut reports = query_with_timeout(client, seeds, timeout)?;
    let Some(members) = core_members(&reports) else { return Ok(reports) };
    let is_seed =
        |report: &NodeReport| seeds.iter().any(|address| address.to_string() == report.status.address);
    reports.retain(|report| {
        report.reachable
            || report.status.node == NodeId(0)
            || members.contains(&report.status.node)
            || is_seed(report)
    });
    Ok(reports)
}

/// Like [`query_all`], for a command that needs every member to respond. A node that has left the cluster is omitted,
/// even if it is still running or its address is a seed.
pub(crate) fn query_required(client: &Client, seeds: &[Address]) -> Result<Vec<NodeReport>, Failure> {
    query_all(client, seeds).map(without_former_members)
}

fn without_former_members(mut reports: Vec<NodeReport>) -> Vec<NodeReport> {
    let Some(members) = core_members(&reports) else { return reports };
    let has_responded =
        |node: &NodeId| reports.iter().any(|report| report.reachable && report.status.node == *node);
    let all_responded = members.iter().all(has_responded);
    reports.retain(|report| {
        let waits_to_join = report.reachable && report.status.cluster.is_empty();
        let may_be_member = report.status.node == NodeId(0) && !all_responded;
        members.contains(&report.status.node) || waits_to_join || may_be_member
    });
    reports
}

/// Returns the members of the consistent core, which include every node, according to the most up-to-date core replica
/// that responded.
pub(crate) fn core_members(reports: &[NodeReport]) -> Option<BTreeSet<NodeId>> {
    let core_replicas = reports
        .iter()
        .flat_map(NodeReport::partitions)
        .filter(|replica| replica.partition == PartitionId::CORE);
    let core = core_replicas.max_by_key(|core| (core.last_generation, core.last))?;
    Some([&core.voters, &core.outgoing, &core.learners].into_iter().flatten().copied().collect())
}

/// Returns the reports for a cluster that the client could not connect to.
pub(crate) fn unreachable_reports(error: &ConnectError) -> Vec<NodeReport> {
    let report = |attempt: &ConnectAttempt| NodeReport {
        status: filled!(NodeStatus { address: attempt.address.to_string() }),
        error: Some(format!("{}: {}", attempt.address, attempt.reason)),
        ..NodeReport::default()
    };
    error.attempts.iter().map(report).collect()
}

/// Fails if no node responded.
pub(crate) fn require_response(reports: &[NodeReport]) -> Result<(), Failure> {
    if reports.iter().any(|report| report.reachable) {
        return Ok(());
    }
    let reason = reports.iter().find_map(|report| report.error.as_deref()).unwrap_or_default();
    Err(Failure::failed(format!("no node is reachable: {reason}"))
        .advise("check that the nodes are running, and that --cluster has their addresses"))
}

/// The name and id of the cluster whose nodes responded. Both are empty before the cluster is bootstrapped.
#[derive(Default, Serialize)]
pub(crate) struct ClusterName {
    cluster_name: String,
    cluster: String,
}

impl ClusterName {
    /// Identifies the cluster of a data directory, in the same format as a node's status.
    pub(crate) fn new(name: &str, id: Option<tidelog_types::ClusterId>) -> ClusterName {
        ClusterName {
            cluster_name: name.into(),
            cluster: id.map(|id| format!("{:08x}", id.tag())).unwrap_or_default(),
        }
    }

    pub(crate) fn of(reports: &[NodeReport]) -> ClusterName {
        let status = reports.iter().map(|report| &report.status).find(|status| !status.cluster.is_empty());
        status
            .map(|status| ClusterName {
                cluster_name: status.cluster_name.clone(),
                cluster: status.cluster.clone(),
            })
            .unwrap_or_default()
    }
}

impl std::fmt::Display for ClusterName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &*self.cluster {
            "" if self.cluster_name.is_empty() => f.write_str("the cluster"),
            "" => write!(f, "cluster {:?}", self.cluster_name),
            id => write!(f, "cluster {:?} ({id})", self.cluster_name),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds the report of a node whose core replica has the last index `last` and the voters `members`. An empty list
    /// stands for a node that did not respond.
    fn node_report(node: u64, last: u64, members: &[u64]) -> NodeReport {
        let voters = members.iter().copied().map(NodeId).collect();
        let last = tidelog_types::Index(last);
        let partitions = vec![filled!(PartitionStatus { partition: PartitionId::CORE, last, voters })];
        let status = filled!(NodeStatus { node: NodeId(node), cluster: "c".into(), partitions });
        NodeReport { reachable: !members.is_empty(), status, ..NodeReport::default() }
    }

    /// Regression test: `recover plan` advised abandoning nodes that were only busy.
    #[test]
    fn unreachable_node_connected_to_peer_is_retried() {
        let mut reports = [node_report(1, 1, &[1, 2]), node_report(2, 1, &[])];
        assert!(!may_have_slow_nodes(&reports) && may_have_slow_nodes(&reports[1..]));
        reports[0].status.connected.push(NodeId(2));
        assert!(may_have_slow_nodes(&reports));
    }

    /// Regression: `cluster finalize-upgrade` waited for an initial member that had been removed.
    #[test]
    fn removed_node_is_not_required() {
        // Nodes 3 and 4 have been removed. Node 3 still runs with an outdated configuration, and node 4 is down. The
        // last report is for an unreachable address of an unknown node.
        let required_nodes = |node_2_report: NodeReport| {
            let reports = vec![
                node_report(1, 9, &[1, 2]),
                node_2_report,
                node_report(3, 5, &[1, 2, 3, 4]),
                node_report(4, 0, &[]),
                node_report(0, 0, &[]),
            ];
            Vec::from_iter(without_former_members(reports).iter().map(|report| report.status.node.get()))
        };
        assert_eq!(required_nodes(node_report(2, 9, &[1, 2])), [1, 2]);
        assert_eq!(
            required_nodes(node_report(2, 0, &[])),
            [1, 2, 0],
            "an unreachable address may belong to the unreachable member"
        );
    }
}
