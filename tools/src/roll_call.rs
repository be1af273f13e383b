//! The status of every node: of the given ones, and of those that the cluster names. All are asked at once.
//!
//! The status of many partitions comes in pieces, and a node that has sent one piece has more time for the next.

use crate::failure::Failure;
use serde::Serialize;
use std::collections::BTreeSet;
use std::time::Duration;
use tidelog::internal::request::Reply;
use tidelog::{NodeStatus, PartitionStatus};
use tidelog_bench::clock;
use tidelog_net::{Client, ClientRequest, Error, RequestQueue, Target};
use tidelog_types::{Address, NodeId, PartitionId, filled};

/// How long a node usually has to answer.
pub(crate) const QUICK: Duration = Duration::from_secs(1);
/// How long it has where a slow node must not pass for one that is down.
pub(crate) const PATIENT: Duration = Duration::from_secs(4);
/// The time-out for each further piece. It is longer, because a node that has answered is up and only busy.
const PIECE_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between checks for newly reported nodes.
const LOOK: Duration = Duration::from_millis(20);

/// A node that is being asked, with its answers so far.
struct Asked {
    address: Address,
    sent: clock::Moment,
    sent_wall: Duration,
    line: Line,
    done: bool,
    is_denied: bool,
}

/// The answer of one node, or the reason why there is none.
#[derive(Default, Serialize)]
pub(crate) struct Line {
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

impl Line {
    /// The replicas of the node, if it answered.
    pub(crate) fn partitions(&self) -> &[PartitionStatus] {
        &self.status.partitions
    }
}

impl Asked {
    fn new(address: Address) -> Asked {
        let status = filled!(NodeStatus { address: address.to_string() });
        let line = Line { status, ..Line::default() };
        Asked { address, sent: clock::now(), sent_wall: clock::wall(), line, done: false, is_denied: false }
    }

    /// Asks for the partitions from `first` on.
    fn ask(
        &mut self,
        bulk: &mut RequestQueue<Reply>,
        tag: u64,
        first: PartitionId,
        timeout: Duration,
    ) -> Result<(), Failure> {
        (self.sent, self.sent_wall) = (clock::now(), clock::wall());
        let request = ClientRequest::status_from(Target::Address(self.address.clone()), first);
        bulk.request(tag, request.within(timeout))
            .map_err(|_| Failure::failed("the cluster has more nodes than a client can ask at the same time"))
    }

    /// Handles a piece of the node's answer. Returns the partition to ask for next.
    fn answered(&mut self, result: Result<Reply, Error>) -> Option<PartitionId> {
        self.done = true;
        let status = match result {
            Ok(Reply::Status(status)) => *status,
            Ok(_) => {
                self.line.error = Some(
                    "the node sent an answer that is not a status: check that it runs the same version"
                        .into(),
                );
                return None;
            }
            Err(error) => {
                self.is_denied = error.is_denied();
                self.line.error = Some(error.to_string());
                return None;
            }
        };
        let next = status.next_partition;
        if self.line.reachable {
            self.line.status.partitions.extend(status.partitions);
            self.line.status.waits.extend(status.waits);
        } else {
            let half = clock::now().since(self.sent) / 2;
            let here = i64::try_from((self.sent_wall + half).as_millis()).unwrap_or(i64::MAX);
            if status.wall_ms > 0 {
                self.line.clock_skew_ms =
                    Some(i64::try_from(status.wall_ms).unwrap_or(i64::MAX).saturating_sub(here));
                self.line.clock_skew_error_ms = Some(u64::try_from(half.as_millis()).unwrap_or(u64::MAX) + 1);
            }
            self.line.reachable = true;
            self.line.status = status;
        }
        // A partition is never named twice, so this ends.
        let last = self.line.status.partitions.last().map(|p| p.partition);
        let next = next.filter(|next| last.is_some_and(|last| last < *next));
        self.line.status.next_partition = None;
        self.done = next.is_none();
        next
    }
}

/// Returns the status of each node that answers, among those given and those that the cluster names.
pub(crate) fn nodes_of(client: &Client, given: &[Address]) -> Result<Vec<NodeStatus>, Failure> {
    let lines = ask_all(client, given)?;
    Ok(lines.into_iter().filter(|line| line.reachable).map(|line| line.status).collect())
}

/// Returns the lines of the given nodes in that order, followed by those of the nodes that the cluster names.
pub(crate) fn ask_all(client: &Client, given: &[Address]) -> Result<Vec<Line>, Failure> {
    ask_within(client, given, QUICK)
}

fn ask_within(client: &Client, given: &[Address], timeout: Duration) -> Result<Vec<Line>, Failure> {
    let mut bulk = client.raw_queue();
    let mut asked: Vec<Asked> = Vec::new();
    let (mut wanted, mut results) = (given.to_vec(), Vec::new());
    loop {
        for address in wanted.drain(..) {
            if !asked.iter().any(|a| a.address == address) {
                let mut node = Asked::new(address);
                node.ask(&mut bulk, asked.len() as u64, PartitionId(0), timeout)?;
                asked.push(node);
            }
        }
        bulk.wait(Some(LOOK), &mut results);
        for done in results.drain(..) {
            let Some(node) = usize::try_from(done.tag).ok().and_then(|i| asked.get_mut(i)) else { continue };
            if let Some(next) = node.answered(done.outcome) {
                node.ask(&mut bulk, done.tag, next, PIECE_TIMEOUT)?;
            }
        }
        wanted.extend(client.nodes().into_values());
        let news = wanted.iter().any(|address| !asked.iter().any(|a| a.address == *address));
        if !news && asked.iter().all(|node| node.done) {
            break;
        }
    }
    // A cluster that denies this client is not down.
    if let Some(denial) = asked.iter().find(|a| a.is_denied).and_then(|a| a.line.error.as_ref())
        && !asked.iter().any(|a| a.line.reachable)
    {
        return Err(Failure::failed(denial));
    }
    // A node may have been given under another address than the one that the cluster names.
    let mut lines: Vec<Line> = Vec::new();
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
pub(crate) fn members(client: &Client, given: &[Address], timeout: Duration) -> Result<Vec<Line>, Failure> {
    let mut lines = ask_within(client, given, timeout)?;
    let Some(members) = of_core(&lines) else { return Ok(lines) };
    let is_given = |line: &Line| given.iter().any(|address| address.to_string() == line.status.address);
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
pub(crate) fn required(client: &Client, given: &[Address]) -> Result<Vec<Line>, Failure> {
    ask_all(client, given).map(without_former_members)
}

fn without_former_members(mut lines: Vec<Line>) -> Vec<Line> {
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
pub(crate) fn of_core(lines: &[Line]) -> Option<BTreeSet<NodeId>> {
    let cores = lines.iter().flat_map(Line::partitions).filter(|p| p.partition == PartitionId::CORE);
    let core = cores.max_by_key(|core| (core.last_generation, core.last))?;
    Some([&core.voters, &core.outgoing, &core.learners].into_iter().flatten().copied().collect())
}

/// Fails if no node has answered.
pub(crate) fn require_answer(lines: &[Line]) -> Result<(), Failure> {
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

    pub(crate) fn of(lines: &[Line]) -> ClusterName {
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
    fn line(node: u64, last: u64, members: &[u64]) -> Line {
        let (voters, last) = (members.iter().copied().map(NodeId).collect(), tidelog_types::Index(last));
        let partitions = vec![filled!(PartitionStatus { partition: PartitionId::CORE, last, voters })];
        let status = filled!(NodeStatus { node: NodeId(node), cluster: "c".into(), partitions });
        Line { reachable: !members.is_empty(), status, ..Line::default() }
    }

    /// Regression: `cluster raise` waited for an initial member that had been removed.
    #[test]
    fn a_node_that_has_left_is_not_required() {
        let required = |second: Line| {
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
