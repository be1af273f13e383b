//! The status of every node: of the given ones, and of those that the cluster names. All are asked at once.
//!
//! The status of many partitions comes in pieces, and a node that has sent one piece has more time for the next.

use crate::clock;
use crate::failure::Failure;
use serde::Serialize;
use std::collections::BTreeSet;
use std::task::Poll;
use std::time::Duration;
use tidelog::internal::request::Reply;
use tidelog::status::{NodeStatus, PartitionStatus};
use tidelog_net::client::Admin;
use tidelog_net::reads::Target;
use tidelog_net::{Client, ClientRequest, Error};
use tidelog_types::{Address, NodeId, PartitionId, filled};

/// How long a node usually has to answer.
pub(crate) const QUICK: Duration = Duration::from_secs(1);
/// How long it has where a slow node must not pass for one that is down.
pub(crate) const PATIENT: Duration = Duration::from_secs(4);
/// How long it has where a slow node must not pass for one that is lost for good.
const PERSISTENT: Duration = Duration::from_secs(15);
/// The interval between checks for newly reported nodes.
const LOOK: Duration = Duration::from_millis(20);

/// The outcome of asking one address.
struct Probe {
    address: Address,
    line: NodeLine,
    is_denied: bool,
}

/// The answer of one node, or the reason why there is none.
#[derive(Default, Serialize)]
pub(crate) struct NodeLine {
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

impl NodeLine {
    /// The replicas of the node, if it answered.
    pub(crate) fn partitions(&self) -> &[PartitionStatus] {
        &self.status.partitions
    }
}

/// Asks one node. `timeout` applies to the first piece of its status.
async fn probe(client: &Client, address: Address, timeout: Duration) -> Probe {
    let mut line =
        NodeLine { status: filled!(NodeStatus { address: address.to_string() }), ..NodeLine::default() };
    let (target, sent, sent_wall) = (Target::Address(address.clone()), clock::now(), clock::wall());
    let error = match client.request(ClientRequest::status(target.clone()).within(timeout)).await {
        Ok(Reply::Status(status)) => {
            let half = clock::now().since(sent) / 2;
            let here = i64::try_from((sent_wall + half).as_millis()).unwrap_or(i64::MAX);
            if status.wall_ms > 0 {
                line.clock_skew_ms =
                    Some(i64::try_from(status.wall_ms).unwrap_or(i64::MAX).saturating_sub(here));
                line.clock_skew_error_ms = Some(u64::try_from(half.as_millis()).unwrap_or(u64::MAX) + 1);
            }
            (line.reachable, line.status) = (true, *status);
            Admin::new(client.clone()).complete_status(target, &mut line.status).await.err()
        }
        Ok(_) => Some(Error::mismatched()),
        Err(error) => Some(error),
    };
    line.error = error.as_ref().map(Error::to_string);
    Probe { address, line, is_denied: error.is_some_and(|error| error.is_denied()) }
}

/// Returns the status of each node that answers, among those given and those that the cluster names.
pub(crate) fn nodes_of(client: &Client, given: &[Address]) -> Result<Vec<NodeStatus>, Failure> {
    let lines = ask_all(client, given)?;
    Ok(lines.into_iter().filter(|line| line.reachable).map(|line| line.status).collect())
}

/// Returns the lines of the given nodes in that order, followed by those of the nodes that the cluster names.
pub(crate) fn ask_all(client: &Client, given: &[Address]) -> Result<Vec<NodeLine>, Failure> {
    ask_within(client, given, QUICK)
}

/// Like [`ask_all`], but asks again with a long timeout unless the silent nodes look down to the other nodes too.
pub(crate) fn ask_persistently(client: &Client, given: &[Address]) -> Result<Vec<NodeLine>, Failure> {
    let lines = ask_all(client, given)?;
    if may_have_slow_nodes(&lines) { ask_within(client, given, PERSISTENT) } else { Ok(lines) }
}

/// Whether no node has answered, or one that has answered is connected to a node that has not.
fn may_have_slow_nodes(lines: &[NodeLine]) -> bool {
    let answered = Vec::from_iter(lines.iter().filter(|line| line.reachable).map(|line| &line.status));
    let mut connected = answered.iter().flat_map(|status| &status.connected);
    answered.is_empty() || connected.any(|peer| answered.iter().all(|status| status.node != *peer))
}

fn ask_within(client: &Client, given: &[Address], timeout: Duration) -> Result<Vec<NodeLine>, Failure> {
    let (mut addresses, mut running, mut asked) = (Vec::new(), Vec::new(), Vec::new());
    let mut wanted = given.to_vec();
    loop {
        for address in wanted {
            if !addresses.contains(&address) {
                addresses.push(address.clone());
                running.push(Box::pin(probe(client, address, timeout)));
            }
        }
        tidelog_io::wait_on_this_thread(Some(LOOK), |cx| {
            let before = asked.len();
            running.retain_mut(|probe| probe.as_mut().poll(cx).map(|done| asked.push(done)).is_pending());
            if asked.len() > before { Poll::Ready(()) } else { Poll::Pending }
        });
        wanted = client.nodes().into_values().collect();
        if running.is_empty() && wanted.iter().all(|address| addresses.contains(address)) {
            break;
        }
    }
    asked.sort_by_key(|node| addresses.iter().position(|address| *address == node.address));
    // A cluster that denies this client is not down.
    if let Some(denial) = asked.iter().find(|a| a.is_denied).and_then(|a| a.line.error.as_ref())
        && !asked.iter().any(|a| a.line.reachable)
    {
        return Err(Failure::failed(denial));
    }
    // A node may have been given under another address than the one that the cluster names.
    let mut lines: Vec<NodeLine> = Vec::new();
    let met: Vec<NodeId> = asked.iter().filter(|a| a.line.reachable).map(|a| a.line.status.node).collect();
    for node in asked {
        let id = node.line.status.node;
        let twice = node.line.reachable && lines.iter().any(|l| l.reachable && l.status.node == id);
        let named = client.nodes().into_iter().find(|(_, at)| *at == node.address).map(|(n, _)| n);
        let other_name =
            !node.line.reachable && !given.contains(&node.address) && named.is_some_and(|n| met.contains(&n));
        if !twice && !other_name {
            let mut line = node.line;
            if !line.reachable {
                line.status.node = named.unwrap_or_default();
            }
            lines.push(line);
        }
    }
    Ok(lines)
}

/// Like [`ask_all`], without the nodes that have left the cluster. The other nodes' configurations name initial members for ever.
pub(crate) fn members(
    client: &Client,
    given: &[Address],
    timeout: Duration,
) -> Result<Vec<NodeLine>, Failure> {
    let mut lines = ask_within(client, given, timeout)?;
    let Some(members) = of_core(&lines) else { return Ok(lines) };
    let is_given = |line: &NodeLine| given.iter().any(|address| address.to_string() == line.status.address);
    lines.retain(|line| {
        line.reachable
            || line.status.node == NodeId(0)
            || members.contains(&line.status.node)
            || is_given(line)
    });
    Ok(lines)
}

/// Like [`ask_all`], for a command that needs every member. A node that has left does not count, even if it still runs
/// or its address was given.
pub(crate) fn required(client: &Client, given: &[Address]) -> Result<Vec<NodeLine>, Failure> {
    ask_all(client, given).map(without_former_members)
}

fn without_former_members(mut lines: Vec<NodeLine>) -> Vec<NodeLine> {
    let Some(members) = of_core(&lines) else { return lines };
    let has_answered = |node: &NodeId| lines.iter().any(|line| line.reachable && line.status.node == *node);
    let is_complete = members.iter().all(has_answered);
    lines.retain(|line| {
        let waits_to_join = line.reachable && line.status.cluster.is_empty();
        let may_be_member = line.status.node == NodeId(0) && !is_complete;
        members.contains(&line.status.node) || waits_to_join || may_be_member
    });
    lines
}

/// The members of the consistent core, which are all nodes, according to its newest replica that has answered.
pub(crate) fn of_core(lines: &[NodeLine]) -> Option<BTreeSet<NodeId>> {
    let cores = lines.iter().flat_map(NodeLine::partitions).filter(|p| p.partition == PartitionId::CORE);
    let core = cores.max_by_key(|core| (core.last_generation, core.last))?;
    Some([&core.voters, &core.outgoing, &core.learners].into_iter().flatten().copied().collect())
}

/// Fails if no node has answered.
pub(crate) fn require_answer(lines: &[NodeLine]) -> Result<(), Failure> {
    if lines.iter().any(|line| line.reachable) {
        return Ok(());
    }
    let why = lines.iter().find_map(|line| line.error.as_deref()).unwrap_or_default();
    Err(Failure::failed(format!("no node answers: {why}")).advise("check --cluster, and that the nodes run"))
}

/// The name and the id of the cluster whose nodes have answered. Both are empty before its bootstrap.
#[derive(Default, Serialize)]
pub(crate) struct ClusterName {
    cluster_name: String,
    cluster: String,
}

impl ClusterName {
    /// Names the cluster of a data directory as the status does.
    pub(crate) fn new(name: &str, id: Option<tidelog_types::ClusterId>) -> ClusterName {
        ClusterName {
            cluster_name: name.into(),
            cluster: id.map(|id| format!("{:08x}", id.tag())).unwrap_or_default(),
        }
    }

    pub(crate) fn of(lines: &[NodeLine]) -> ClusterName {
        let status = lines.iter().map(|line| &line.status).find(|status| !status.cluster.is_empty());
        status
            .map(|it| ClusterName { cluster_name: it.cluster_name.clone(), cluster: it.cluster.clone() })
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

    /// Returns the line of a node that knows these members. A node that knows none has not answered.
    fn line(node: u64, last: u64, members: &[u64]) -> NodeLine {
        let (voters, last) = (members.iter().copied().map(NodeId).collect(), tidelog_types::Index(last));
        let partitions = vec![filled!(PartitionStatus { partition: PartitionId::CORE, last, voters })];
        let status = filled!(NodeStatus { node: NodeId(node), cluster: "c".into(), partitions });
        NodeLine { reachable: !members.is_empty(), status, ..NodeLine::default() }
    }

    /// Regression: `recover plan` advised giving up nodes that were only busy.
    #[test]
    fn silent_node_that_a_peer_still_hears_is_asked_again() {
        let mut lines = [line(1, 1, &[1, 2]), line(2, 1, &[])];
        assert!(!may_have_slow_nodes(&lines) && may_have_slow_nodes(&lines[1..]));
        lines[0].status.connected.push(NodeId(2));
        assert!(may_have_slow_nodes(&lines));
    }

    /// Regression: `cluster raise` waited for an initial member that had been removed.
    #[test]
    fn a_node_that_has_left_is_not_required() {
        let required = |second: NodeLine| {
            let lines = vec![
                line(1, 9, &[1, 2]),
                second,
                line(3, 5, &[1, 2, 3, 4]),
                line(4, 0, &[]),
                line(0, 0, &[]),
            ];
            Vec::from_iter(without_former_members(lines).iter().map(|line| line.status.node.get()))
        };
        assert_eq!(required(line(2, 9, &[1, 2])), [1, 2]);
        assert_eq!(required(line(2, 0, &[])), [1, 2, 0], "a silent address may be that of the silent member");
    }
}
