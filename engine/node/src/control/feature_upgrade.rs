//! Handles an operator's request to raise the feature level, which determines the record and message formats that a
//! node may use. The shard checks that the peers support the new level, and the node then persists it.

use super::{ClusterNodes, ReplicaView, ReplicaViews, placement_nodes};
use crate::request::{InvalidReason, RequestError, UnavailableReason};
use std::collections::BTreeSet;
use tidelog_metadata::PartitionMap;
use tidelog_types::{NodeId, PartitionId, ShardId};

/// The state of a request to raise the feature level, passed from the shard to the node and back.
#[derive(Debug, Default)]
pub(crate) struct FeatureUpgrade {
    /// The level that the node is to use from now on.
    accepted_level: Option<u32>,
    /// The reason why the level could not be persisted, retained until it is reported.
    failure: Option<String>,
}

impl FeatureUpgrade {
    /// Requests a raise from the level in use to the level that this binary supports.
    ///
    /// # Errors
    /// If a member of the cluster or of a partition on this shard is disconnected or supports only a lower level, if
    /// the node cannot tell who the members of the cluster are, or if the previous raise could not be persisted.
    pub(crate) fn request(
        &mut self,
        shard: ShardId,
        (current_level, new_level): (u32, u32),
        replicas: Option<&impl ReplicaViews>,
        map: Option<&PartitionMap>,
        nodes: ClusterNodes<'_>,
    ) -> Result<(), RequestError> {
        let local_node = nodes.local_node;
        if let Some(reason) = self.failure.take() {
            let reason = format!("node {local_node} cannot write its `identity` file: {reason}");
            return Err(RequestError::unavailable(UnavailableReason::Other, reason));
        }
        // Only the consistent core knows every node. It runs on shard 0, which decides for the node.
        let core = replicas.and_then(|replicas| replicas.find(PartitionId::CORE));
        let knows_members = core.is_some();
        if shard == ShardId(0) && new_level > current_level && !knows_members {
            let reason = format!(
                "node {local_node} cannot check the versions of the other nodes, because its replica of the \
                 consistent core is not running yet"
            );
            return Err(RequestError::unavailable(UnavailableReason::Recovering, reason));
        }
        // An initial member belongs to the cluster even before the core has added it to its configuration.
        let cluster_members = core
            .into_iter()
            .flat_map(|core| placement_nodes(core, map, nodes).into_keys())
            .filter(|node| !map.is_some_and(|map| map.has_left(*node)));
        let replicas = replicas.into_iter().flat_map(|replicas| replicas.all());
        let members: BTreeSet<NodeId> = replicas
            .flat_map(|(_, replica)| replica.configuration().members())
            .chain(cluster_members)
            .filter(|node| *node != local_node)
            .collect();
        let blocking_reason = |node: NodeId| match nodes.peers.feature_level(node) {
            None => Some(format!("node {node} is not connected to node {local_node}")),
            Some(supported_level) => (supported_level < new_level).then(|| {
                format!(
                    "node {node} runs an older version of Tidelog, which only supports feature level \
                     {supported_level}"
                )
            }),
        };
        if let Some(reason) = members.into_iter().find_map(blocking_reason) {
            let reason = format!("cannot raise the feature level to {new_level}: {reason}");
            return Err(RequestError::invalid(InvalidReason::NotPermitted, reason));
        }
        self.accepted_level = (new_level > current_level).then_some(new_level);
        Ok(())
    }

    /// Takes the accepted level, which the node must persist.
    pub(crate) fn take_accepted(&mut self) -> Option<u32> {
        self.accepted_level.take()
    }

    /// Records that the node could not persist the level. The next request fails with this reason.
    pub(crate) fn record_failure(&mut self, reason: String) {
        self.failure = Some(reason);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::fixtures::{Cluster, FakeReplica};
    use std::collections::BTreeMap;
    use tidelog_metadata::Command;
    use tidelog_types::Incarnation;

    #[test]
    fn upgrade_needs_every_member_and_reports_failed_write_once() {
        let mut cluster = Cluster::new(2, &[&[1, 2]]);
        let replicas = BTreeMap::from([(PartitionId::CORE, FakeReplica::leader(&[1, 2]))]);
        let mut upgrade = FeatureUpgrade::default();
        assert!(
            upgrade.request(ShardId(0), (1, 2), Some(&replicas), None, cluster.nodes()).is_err(),
            "node 2 supports level 1"
        );
        cluster.peers.on_connected(NodeId(2), Incarnation(2), 2);
        upgrade.record_failure("no space".into());
        // The first request reports the failed write, and the second is accepted.
        let mut request = || {
            (
                upgrade.request(ShardId(0), (1, 2), Some(&replicas), None, cluster.nodes()).is_ok(),
                upgrade.take_accepted(),
            )
        };
        assert_eq!([request(), request()], [(false, None), (true, Some(2))]);
    }

    /// Regression: a node whose WAL was not open, or that had just joined, found no member to check. It raised its level,
    /// and then rejected all nodes of the older version.
    #[test]
    fn node_without_a_replica_of_the_core_does_not_raise_its_level() {
        let cluster = Cluster::new(2, &[&[1, 2]]);
        let no_replicas = BTreeMap::<PartitionId, FakeReplica>::new();
        for replicas in [None, Some(&no_replicas)] {
            let mut upgrade = FeatureUpgrade::default();
            assert!(upgrade.request(ShardId(0), (1, 2), replicas, None, cluster.nodes()).is_err());
            assert_eq!(upgrade.take_accepted(), None);
        }
    }

    /// Regression: the core begins with only some of the initial members, and the versions of the others were not checked.
    #[test]
    fn initial_member_outside_the_core_blocks_the_raise_until_it_has_left() {
        let mut cluster = Cluster::new(4, &[&[1, 2, 3]]);
        for node in [2, 3] {
            cluster.peers.on_connected(NodeId(node), Incarnation(node), 2);
        }
        let replicas = BTreeMap::from([(PartitionId::CORE, FakeReplica::leader(&[1, 2, 3]))]);
        let is_accepted = |cluster: &Cluster| {
            let map = Some(cluster.map());
            FeatureUpgrade::default()
                .request(ShardId(0), (1, 2), Some(&replicas), map, cluster.nodes())
                .is_ok()
        };
        assert!(!is_accepted(&cluster), "node 4 supports level 1");
        cluster.apply([Command::Remove { node: NodeId(4), force: false }, Command::NodeLeft(NodeId(4))]);
        assert!(is_accepted(&cluster));
    }
}
