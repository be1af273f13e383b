//! The partition map of the consistent core, as the nodes have it (invariant 24).
//!
//! The same version of the map says the same on every node. On one node, the version never goes back while the log
//! stays open and the core's replica is the same one, and the map never says that a partition is on nodes that were never its members.

use super::{Verdict, ensure};
use crate::cluster::Node;
use std::collections::{BTreeMap, BTreeSet};
use tidelog::internal::Shard;
use tidelog_metadata::{Map, Reason};
use tidelog_types::{PartitionId, Position};

/// The life of a node's log, and the entry that added its replica of the core. A new replica begins with an empty map.
type Life = ((u64, u64), Option<Position>);

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Maps {
    /// What each version says, and on which node it was seen first.
    versions: BTreeMap<u64, (Map, u64)>,
    /// The life of the core's replica, and the version, at the last look.
    seen: BTreeMap<u64, (Life, u64)>,
    /// Orders, by partition and number.
    orders: BTreeSet<(u64, u64)>,
    /// Those that operators gave.
    by_operators: BTreeSet<(u64, u64)>,
}

/// So many versions are remembered: replicas that are further behind are not compared.
const KEPT: usize = 4096;

impl Maps {
    /// Moves of partitions that were ordered.
    pub(crate) fn moves(&self) -> u64 {
        self.orders.len() as u64
    }

    /// Those of them that operators asked for.
    pub(crate) fn moves_by_operators(&self) -> u64 {
        self.by_operators.len() as u64
    }

    /// The partition map on a node.
    pub(crate) fn of(node: &Node) -> Option<&Map> {
        node.process.as_ref()?.shards().find_map(Shard::partition_map)
    }

    /// After a turn of a node.
    pub(super) fn observe(&mut self, node: &Node) -> Verdict {
        // The core catches its own panics.
        let failure =
            node.process.as_ref().and_then(|process| process.shards().find_map(Shard::core_failure));
        let bug = failure.filter(|why| why.contains("panicked") && !why.contains(crate::profile::INJECTED));
        ensure(17, bug.is_none(), || format!("the consistent core of node {} has failed: {bug:?}", node.id))?;
        let Some(map) = Maps::of(node) else { return Ok(()) };
        let core = node.process.as_ref().and_then(|process| process.shard().replica(PartitionId::CORE));
        let (life, version) = ((node.life_of(0), core.map(|core| core.member().added)), map.version());
        let before = self.seen.insert(node.id, (life, version));
        if before == Some((life, version)) {
            return Ok(());
        }
        let goes_back = before.is_some_and(|(then, before)| then == life && version < before);
        ensure(24, !goes_back, || {
            format!("node {}: the map went back from {before:?} to {version}", node.id)
        })?;
        for (partition, order) in map.orders() {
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
