//! An operator's request to raise the feature level. The shard checks the peers, and the node makes the level durable.

use super::{ClusterNodes, ReplicaSet, ReplicaView};
use crate::request::{InvalidReason, RequestError, UnavailableReason};
use std::collections::BTreeSet;
use tidelog_types::NodeId;

/// A raise of the feature level, on its way to the node and back.
#[derive(Debug, Default)]
pub(crate) struct LevelRaise {
    /// The level that the node is to use from now on.
    accepted: Option<u32>,
    /// The reason why the level could not be made durable, kept until it is reported.
    failure: Option<String>,
}

impl LevelRaise {
    /// Asks for a raise from the level in use to the one that this program supports.
    ///
    /// # Errors
    /// If a member of some partition here is not connected or supports only a lower level, or if the previous raise
    /// could not be made durable.
    pub(crate) fn request(
        &mut self,
        (in_use, level): (u32, u32),
        replicas: Option<&impl ReplicaSet>,
        nodes: ClusterNodes<'_>,
    ) -> Result<(), RequestError> {
        let own = nodes.own;
        if let Some(why) = self.failure.take() {
            let why = format!("node {own} cannot write its file `identity`: {why}");
            return Err(RequestError::unavailable(UnavailableReason::Other, why));
        }
        let replicas = replicas.into_iter().flat_map(|replicas| replicas.all());
        let members: BTreeSet<NodeId> =
            replicas.flat_map(|(_, it)| it.configuration().members()).filter(|node| *node != own).collect();
        let cannot = |node: NodeId| match nodes.connected.feature_level(node) {
            None => Some(format!("node {node} is not connected to node {own}")),
            Some(speaks) => (speaks < level)
                .then(|| format!("node {node} runs an earlier program, which speaks level {speaks}")),
        };
        if let Some(why) = members.into_iter().find_map(cannot) {
            let why = format!("the feature level is not raised to {level}: {why}");
            return Err(RequestError::invalid(InvalidReason::NotPermitted, why));
        }
        self.accepted = (level > in_use).then_some(level);
        Ok(())
    }

    /// Takes the level that the node is to make durable.
    pub(crate) fn take_accepted(&mut self) -> Option<u32> {
        self.accepted.take()
    }

    /// Records that the node could not make the level durable. The next request is answered with the reason.
    pub(crate) fn note_failure(&mut self, why: String) {
        self.failure = Some(why);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::fixtures::{Cluster, FakeReplica, replicas};
    use tidelog_types::Incarnation;

    #[test]
    fn a_raise_needs_every_member_and_reports_a_failed_write_once() {
        let (mut cluster, replicas) = (Cluster::new(2, &[&[1, 2]]), replicas([FakeReplica::leader(&[1, 2])]));
        let mut raise = LevelRaise::default();
        assert!(raise.request((1, 2), Some(&replicas), cluster.nodes()).is_err(), "node 2 supports level 1");
        cluster.connected.connected(NodeId(2), Incarnation(2), 2);
        raise.note_failure("no space".into());
        let mut ask =
            || (raise.request((1, 2), Some(&replicas), cluster.nodes()).is_ok(), raise.take_accepted());
        assert_eq!([ask(), ask()], [(false, None), (true, Some(2))]);
    }
}
