//! Carries the reports of missing channels between a shard's [`LinkMonitor`](crate::control::LinkMonitor) and its peers.

use super::control::ControlHost;
use crate::control::LinkReport;
use crate::model::transport::{PeerBody, PeerMessage, PeerShard};
use tidelog_types::{NodeId, PartitionId};

/// Handles and removes the reports in `messages`, and sends this shard's own reports if they are due.
pub(super) fn exchange(host: &mut ControlHost<'_>, messages: &mut Vec<(NodeId, PeerMessage)>) {
    let now = host.clock.now;
    messages.retain(|(from, message)| {
        let PeerBody::Link { node, is_up } = message.message else { return true };
        if host.network.is_peer(node) {
            host.control.links.record(now, *from, LinkReport { node, is_up });
            if !is_up && host.network.channel_to(node).is_some() {
                send(host, *from, message.partition, LinkReport { node, is_up: true });
            }
        }
        false
    });
    if !host.control.links.is_check_due(now) {
        return;
    }
    let is_disconnected = |node: &NodeId| {
        host.network.channel_to(*node).is_none()
            && !host.node.map.as_ref().is_some_and(|map| map.has_left(*node))
    };
    let disconnected = host.network.addresses.peers().filter(is_disconnected).collect();
    let reports = host.control.links.check(now, &disconnected);
    host.control.balancer.record_cut_link(now, host.control.links.local_cuts(now).next().is_some());
    if reports.is_empty() {
        return;
    }
    for peer in Vec::from_iter(host.network.connected.iter().copied()) {
        if let Some(partition) = common_partition(host, peer) {
            reports.iter().for_each(|report| send(host, peer.node, partition, *report));
        }
    }
}

/// Returns a partition id that belongs to both this shard and `peer`. A message is routed to its shard by its partition
/// id, whether or not the partition exists.
fn common_partition(host: &ControlHost<'_>, peer: PeerShard) -> Option<PartitionId> {
    let shard = u64::from(host.options.shard.get());
    let shards = u64::from(host.options.shards.max(1));
    (0..u64::from(peer.shards)).map(|n| PartitionId(shard + n * shards)).find(|id| peer.owns_partition(*id))
}

fn send(
    host: &mut ControlHost<'_>,
    to: NodeId,
    partition: PartitionId,
    LinkReport { node, is_up }: LinkReport,
) {
    let message = PeerBody::Link { node, is_up };
    let replicas = Default::default();
    let records = Default::default();
    host.network.transport.send(to, PeerMessage { partition, replicas, message, records });
}
