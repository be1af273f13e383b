//! Checks the nodes' copies of the consistent core's partition map (invariants 24 and 50).
//!
//! A given version of the map is identical on every node. On one node, the version never decreases while the WAL stays
//! open and the node keeps the same replica of the core. No two voters of a partition share a host.

use super::{CheckResult, ensure};
use crate::node::Node;
use std::collections::{BTreeMap, BTreeSet};
use tidelog::internal::Shard;
use tidelog_metadata::{MoveReason, PartitionMap};
use tidelog_types::{NodeId, PartitionId, Position};

/// The process and WAL epoch of a node, and the position of the entry that added its replica of the core. A new replica
/// begins with an empty map.
type CoreReplicaIncarnation = ((u64, u64), Option<Position>);

/// Compares the partition maps of all nodes.
#[derive(Debug, Default)]
pub(crate) struct MapChecker {
    /// The map of each version, and the node on which it was first seen.
    versions: BTreeMap<u64, (PartitionMap, u64)>,
    /// Each node's `CoreReplicaIncarnation` and map version at the last check.
    observed: BTreeMap<u64, (CoreReplicaIncarnation, u64)>,
    /// The move requests, by partition and request number.
    move_requests: BTreeSet<(u64, u64)>,
    /// The move requests that came from operators.
    operator_moves: BTreeSet<(u64, u64)>,
}

/// The number of versions remembered. Replicas that are further behind are not compared.
const VERSIONS_MAX: usize = 4096;

impl MapChecker {
    /// Returns the number of partition moves that were requested.
    pub(crate) fn moves(&self) -> u64 {
        self.move_requests.len() as u64
    }

    /// Returns the number of partition moves that operators requested.
    pub(crate) fn moves_by_operators(&self) -> u64 {
        self.operator_moves.len() as u64
    }

    /// Forgets the maps so far, because the core has lost entries, and may give their versions to other maps.
    pub(super) fn forget_versions(&mut self) {
        self.versions.clear();
    }

    /// Returns the maps that were seen with a version from `first` to `last`, oldest first.
    pub(super) fn between(&self, first: u64, last: u64) -> impl DoubleEndedIterator<Item = &PartitionMap> {
        self.versions.range(first..=last).map(|(_, (map, _))| map)
    }

    /// Returns a node's copy of the partition map.
    pub(crate) fn map_of(node: &Node) -> Option<&PartitionMap> {
        node.process.as_ref()?.shards().find_map(Shard::partition_map)
    }

    /// Checks a node's map after a tick.
    pub(super) fn observe(&mut self, node: &Node) -> CheckResult {
        // The core catches its own panics, so they have to be detected from its failure reason.
        let failure =
            node.process.as_ref().and_then(|process| process.shards().find_map(Shard::core_failure));
        let unexpected_panic = failure
            .filter(|reason| reason.contains("panicked") && !reason.contains(crate::profile::INJECTED_PANIC));
        ensure(17, unexpected_panic.is_none(), || {
            format!("the consistent core of node {} has failed: {unexpected_panic:?}", node.id)
        })?;
        let Some(map) = MapChecker::map_of(node) else { return Ok(()) };
        let core = node.process.as_ref().and_then(|process| process.shard().replica(PartitionId::CORE));
        // In the simulator, a host never changes its name.
        let check_distinct_hosts = |voters: &[NodeId]| {
            let hosts = Vec::from_iter(voters.iter().filter_map(|node| map.nodes().host(*node)));
            ensure(50, BTreeSet::from_iter(&hosts).len() == hosts.len(), || {
                format!("two of the voters {voters:?} share a host")
            })
        };
        let incarnation = (node.run_id_of(0), core.map(|core| core.member().added_at));
        let version = map.version();
        let previous = self.observed.insert(node.id, (incarnation, version));
        if previous == Some((incarnation, version)) {
            return Ok(());
        }
        let regressed = previous.is_some_and(|(previous_incarnation, previous_version)| {
            previous_incarnation == incarnation && version < previous_version
        });
        ensure(24, !regressed, || {
            format!("node {}: the map went back from {previous:?} to {version}", node.id)
        })?;
        core.into_iter().try_for_each(|core| check_distinct_hosts(core.configuration().voters()))?;
        map.entries().try_for_each(|(_, entry)| check_distinct_hosts(&entry.members.voters))?;
        for (partition, request) in map.move_requests() {
            check_distinct_hosts(&request.to.voters)?;
            let id = (partition.get(), request.number);
            self.move_requests.insert(id);
            if request.reason == MoveReason::Operator {
                self.operator_moves.insert(id);
            }
        }
        let (first_map, first_node) = self.versions.entry(version).or_insert_with(|| (map.clone(), node.id));
        ensure(24, first_map == map, || {
            format!("version {version} of the map differs between node {first_node} and node {}", node.id)
        })?;
        if self.versions.len() > VERSIONS_MAX {
            self.versions.pop_first();
        }
        Ok(())
    }
}
