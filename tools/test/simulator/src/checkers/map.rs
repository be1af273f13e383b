//! The partition map of the consistent core, as the nodes have it (invariants 24 and 50).
//!
//! The same version of the map is equal on every node. On one node, the version never goes back while the WAL stays
//! open and the core's replica is the same one.

use super::{Verdict, ensure};
use crate::cluster::Node;
use std::collections::{BTreeMap, BTreeSet};
use tidelog::internal::Shard;
use tidelog_metadata::{PartitionMap, Reason};
use tidelog_types::{NodeId, PartitionId, Position};

/// The opening of a node's WAL, and the entry that added its replica of the core. A new replica begins with an empty
/// map.
type CoreReplicaRun = ((u64, u64), Option<Position>);

/// Compares the partition maps of all nodes.
#[derive(Debug, Default)]
pub(crate) struct MapChecker {
    /// The map of each version, and the node on which it was first seen.
    versions: BTreeMap<u64, (PartitionMap, u64)>,
    /// Each node's `CoreReplicaRun` and map version at the last check.
    seen: BTreeMap<u64, (CoreReplicaRun, u64)>,
    /// The ordered moves, by partition and number.
    orders: BTreeSet<(u64, u64)>,
    /// The moves that operators ordered.
    by_operators: BTreeSet<(u64, u64)>,
}

/// The number of versions remembered. Replicas that are further behind are not compared.
const KEPT: usize = 4096;

impl MapChecker {
    /// Returns the number of partition moves that were ordered.
    pub(crate) fn moves(&self) -> u64 {
        self.orders.len() as u64
    }

    /// Returns the number of partition moves that operators ordered.
    pub(crate) fn moves_by_operators(&self) -> u64 {
        self.by_operators.len() as u64
    }

    /// The partition map on a node.
    pub(crate) fn of(node: &Node) -> Option<&PartitionMap> {
        node.process.as_ref()?.shards().find_map(Shard::partition_map)
    }

    /// Checks a node's map after a turn.
    pub(super) fn observe(&mut self, node: &Node) -> Verdict {
        // The core catches its own panics.
        let failure =
            node.process.as_ref().and_then(|process| process.shards().find_map(Shard::core_failure));
        let bug = failure.filter(|why| why.contains("panicked") && !why.contains(crate::profile::INJECTED));
        ensure(17, bug.is_none(), || format!("the consistent core of node {} has failed: {bug:?}", node.id))?;
        let Some(map) = MapChecker::of(node) else { return Ok(()) };
        let core = node.process.as_ref().and_then(|process| process.shard().replica(PartitionId::CORE));
        // A host never changes its name here.
        let are_apart = |voters: &[NodeId]| {
            let hosts = Vec::from_iter(voters.iter().filter_map(|node| map.nodes().host(*node)));
            ensure(50, BTreeSet::from_iter(&hosts).len() == hosts.len(), || {
                format!("two of the voters {voters:?} share a host")
            })
        };
        let (run_id, version) = ((node.run_id_of(0), core.map(|core| core.member().added)), map.version());
        let before = self.seen.insert(node.id, (run_id, version));
        if before == Some((run_id, version)) {
            return Ok(());
        }
        let goes_back = before.is_some_and(|(then, before)| then == run_id && version < before);
        ensure(24, !goes_back, || {
            format!("node {}: the map went back from {before:?} to {version}", node.id)
        })?;
        core.into_iter().try_for_each(|core| are_apart(core.configuration().voters()))?;
        map.all().try_for_each(|(_, held)| are_apart(&held.members.voters))?;
        for (partition, order) in map.orders() {
            are_apart(&order.to.voters)?;
            let id = (partition.get(), order.number);
            self.orders.insert(id);
            if order.reason == Reason::Operator {
                self.by_operators.insert(id);
            }
        }
        let (known, by) = self.versions.entry(version).or_insert_with(|| (map.clone(), node.id));
        ensure(24, known == map, || {
            format!(
                "version {version} of the map says one thing on node {by}, and another one on node {}",
                node.id
            )
        })?;
        if self.versions.len() > KEPT {
            self.versions.pop_first();
        }
        Ok(())
    }
}
