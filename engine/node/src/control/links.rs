//! Distinguishes a node that is down from a cut network link (a partial network partition), by asking the other nodes.
//!
//! A shard that has no channel to a node reports that to its other peers, and repeats the report while the channel is
//! missing. A peer that does have a channel to that node responds, and so becomes a *witness* that the node is running.
//! A missing channel with a witness is a *cut link*. While all nodes are connected, nothing is sent.
//!
//! The reports are only hints. A false or lost report can move a leadership, or change when replicas are re-replicated,
//! but no quorum counts it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidelog_types::{Monotonic, NodeId};

/// The interval between two checks of the channels. A connected shard wakes up for its heartbeats anyway, so the checks
/// need no deadline.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The interval at which a missing channel is reported again.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a report stays valid. This allows for one lost repetition.
const REPORT_TTL: Duration = Duration::from_secs(3);
/// How long a missing channel must have had a witness to count as a cut link. The nodes do not all notice at the same
/// moment that a node has stopped or returned, and that delay must not cause a leadership transfer.
const CUT_AFTER: Duration = Duration::from_secs(2);

/// A shard's statement on whether it has a channel to a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LinkReport {
    pub(crate) node: NodeId,
    pub(crate) is_up: bool,
}

/// A node to which this shard has no channel.
#[derive(Debug, Default)]
struct MissingChannel {
    reported_at: Option<Monotonic>,
    /// The time since which the node has had a witness without interruption.
    witnessed_since: Option<Monotonic>,
}

/// Tracks this shard's missing channels, and those that its peers have reported.
#[derive(Debug, Default)]
pub(crate) struct LinkMonitor {
    missing: BTreeMap<NodeId, MissingChannel>,
    /// The peers' latest reports with their arrival times, keyed by the node that they are about and by their sender.
    reports: BTreeMap<(NodeId, NodeId), (bool, Monotonic)>,
    next_check_at: Monotonic,
}

impl LinkMonitor {
    /// Records a peer's report. The caller must drop reports about unknown nodes, which bounds the memory.
    pub(crate) fn record(&mut self, now: Monotonic, from: NodeId, report: LinkReport) {
        self.reports.insert((report.node, from), (report.is_up, now));
    }

    pub(crate) fn is_check_due(&self, now: Monotonic) -> bool {
        now >= self.next_check_at
    }

    /// Takes the nodes to which this shard has no channel now, and returns the reports to send to all its peers.
    pub(crate) fn check(&mut self, now: Monotonic, disconnected: &BTreeSet<NodeId>) -> Vec<LinkReport> {
        self.next_check_at = now.after(CHECK_INTERVAL);
        self.reports.retain(|_, (_, received_at)| now.since(*received_at) < REPORT_TTL);
        let mut reports = Vec::new();
        self.missing.retain(|&node, channel| {
            let is_up = !disconnected.contains(&node);
            reports.extend(channel.reported_at.filter(|_| is_up).map(|_| LinkReport { node, is_up }));
            !is_up
        });
        for &node in disconnected {
            let has_witness = self.has_witness(node);
            // The first report waits for the next check, because most channels are missing only while they connect.
            let Some(channel) = self.missing.get_mut(&node) else {
                self.missing.insert(node, MissingChannel::default());
                continue;
            };
            channel.witnessed_since = has_witness.then(|| channel.witnessed_since.unwrap_or(now));
            if channel.reported_at.is_none_or(|at| now.since(at) >= REPORT_INTERVAL) {
                channel.reported_at = Some(now);
                reports.push(LinkReport { node, is_up: false });
            }
        }
        reports
    }

    /// Whether the cluster sees `node`: some node has a channel to it, and no majority of the `voters` reports that it
    /// has none. `is_connected` says whether `local_node`, on which this shard runs, has a channel to it.
    pub(super) fn is_online(
        &self,
        node: NodeId,
        voters: &[NodeId],
        (local_node, is_connected): (NodeId, bool),
    ) -> bool {
        let is_missing_node = |voter: &&NodeId| match **voter {
            voter if voter == local_node => !is_connected,
            voter => self.report(node, voter) == Some(false),
        };
        (is_connected || self.has_witness(node))
            && voters.iter().filter(is_missing_node).count() <= voters.len() / 2
    }

    /// The running nodes that this shard cannot reach.
    pub(crate) fn local_cuts(&self, now: Monotonic) -> impl Iterator<Item = NodeId> {
        let is_cut = move |channel: &MissingChannel| {
            channel.witnessed_since.is_some_and(|since| now.since(since) >= CUT_AFTER)
        };
        self.missing.iter().filter(move |(_, channel)| is_cut(channel)).map(|(node, _)| *node)
    }

    /// The running nodes that `peer` may be unable to reach. A peer that reaches a node which this shard has reported
    /// would have responded, so a peer that has not responded counts as cut off from that node.
    pub(super) fn peer_cuts(&self, peer: NodeId) -> impl Iterator<Item = NodeId> {
        let unconfirmed = self.missing.keys().copied();
        let unconfirmed =
            unconfirmed.filter(move |node| self.has_witness(*node) && self.report(*node, peer) != Some(true));
        let reported = self.reports.iter().filter(move |((node, from), (is_up, _))| {
            *from == peer && !is_up && !self.missing.contains_key(node)
        });
        unconfirmed.chain(reported.map(|((node, _), _)| *node))
    }

    /// Whether any peer has reported a missing channel to a node that this shard reaches.
    pub(crate) fn is_cut_between_peers(&self) -> bool {
        self.reports.iter().any(|((node, _), (is_up, _))| !is_up && !self.missing.contains_key(node))
    }

    fn report(&self, node: NodeId, from: NodeId) -> Option<bool> {
        self.reports.get(&(node, from)).map(|(is_up, _)| *is_up)
    }

    fn has_witness(&self, node: NodeId) -> bool {
        self.reports.range((node, NodeId(0))..=(node, NodeId(u64::MAX))).any(|(_, (is_up, _))| *is_up)
    }
}

#[cfg(test)]
impl LinkMonitor {
    /// Returns a monitor that has had no channel to the `disconnected` nodes from time 0 until `now`. Each of the
    /// `reports` is a sender, a node, and whether the sender has a channel to that node.
    pub(super) fn with_reports(now: Monotonic, disconnected: &[u64], reports: &[(u64, u64, bool)]) -> Self {
        let mut links = LinkMonitor::default();
        let disconnected = disconnected.iter().copied().map(NodeId).collect();
        for &(from, node, is_up) in reports {
            links.record(now, NodeId(from), LinkReport { node: NodeId(node), is_up });
        }
        for at in [Monotonic(0), Monotonic(0), now] {
            links.check(at, &disconnected);
        }
        links
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::fixtures::{at, ids};

    const NODE: NodeId = NodeId(4);

    #[test]
    fn missing_channel_is_reported_until_it_is_up() {
        let mut links = LinkMonitor::default();
        let mut check = |(ms, is_missing): (u64, bool)| {
            let reports = links.check(at(ms), &is_missing.then_some(NODE).into_iter().collect());
            reports.first().map(|report| report.is_up)
        };
        assert_eq!([(0, true), (250, false)].map(&mut check), [None, None], "a short gap is not reported");
        assert_eq!(
            [(500, true), (750, true), (1000, true), (1750, true), (2000, false), (2250, false)].map(check),
            [None, Some(false), None, Some(false), Some(true), None]
        );
    }

    #[test]
    fn node_is_offline_if_nobody_or_only_a_minority_of_voters_reaches_it() {
        let is_online = |is_connected, reports: &[_]| {
            let links = LinkMonitor::with_reports(at(0), &[], reports);
            links.is_online(NODE, &ids(&[1, 2, 3]), (NodeId(1), is_connected))
        };
        assert!(is_online(true, &[]) && is_online(true, &[(2, 4, false)]));
        assert!(is_online(false, &[(2, 4, true)]), "a voter that is silent does not side with this node");
        assert!(!is_online(false, &[]));
        assert!(!is_online(false, &[(2, 4, true), (3, 4, false)]));
        assert!(!is_online(true, &[(2, 4, false), (3, 4, false)]));
    }

    #[test]
    fn link_is_cut_only_while_it_has_a_lasting_witness() {
        let cuts = |ms, is_up| {
            Vec::from_iter(LinkMonitor::with_reports(at(ms), &[4], &[(2, 4, is_up)]).local_cuts(at(ms)))
        };
        assert_eq!([cuts(1999, true), cuts(2000, true), cuts(2000, false)], [vec![], vec![NODE], vec![]]);
        let mut links = LinkMonitor::with_reports(at(2000), &[4], &[(2, 4, true)]);
        links.check(at(5000), &[NODE].into());
        assert_eq!(links.local_cuts(at(5000)).count(), 0, "the witness has fallen silent");
    }

    /// Node 4 is running but cut off from this shard, node 5 is down, and this shard reaches node 6.
    #[test]
    fn nodes_that_are_down_do_not_count_as_cuts_of_a_peer() {
        let reports = [(2, 4, true), (2, 5, false), (3, 5, false), (3, 6, false)];
        let links = LinkMonitor::with_reports(at(0), &[4, 5], &reports);
        assert_eq!([2, 3].map(|peer| Vec::from_iter(links.peer_cuts(NodeId(peer)))), [vec![], ids(&[4, 6])]);
    }
}
