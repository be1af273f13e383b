//! Checks the feature levels that the nodes use (invariant 19).
//!
//! The level of a data directory never goes back. The first node that uses a level may do so only if every member was
//! last started with a version that supports it. A node that has joined counts only if that first node knows of it.

use super::{CheckResult, ensure};
use crate::node::Node;
use std::collections::{BTreeMap, BTreeSet};
use tidelog::internal::feature_level::SUPPORTED;
use tidelog_types::{Incarnation, PartitionId};

/// Holds the levels that each node was last seen to support and to use.
#[derive(Debug, Default)]
pub(super) struct FeatureLevelChecker {
    /// The boot count of each node's last process, and the highest level that its version supports.
    supported: BTreeMap<u64, (u64, u32)>,
    /// The data directory of each node, and the level that it uses.
    used: BTreeMap<u64, (Incarnation, u32)>,
    /// The nodes that still have the data directory with which they took part in the bootstrap.
    initial_members: BTreeSet<u64>,
}

impl FeatureLevelChecker {
    pub(super) fn new(initial_members: &[u64]) -> FeatureLevelChecker {
        FeatureLevelChecker {
            initial_members: initial_members.iter().copied().collect(),
            ..Default::default()
        }
    }

    /// Records that a node has lost its data directory, so that a recovery may drop it from the cluster.
    pub(super) fn record_wipe(&mut self, node: u64) {
        self.initial_members.remove(&node);
    }

    /// Checks a node after its tick or its start.
    pub(super) fn observe(&mut self, node: &Node) -> CheckResult {
        let id = node.id;
        let Some(process) = &node.process else { return Ok(()) };
        if self.supported.get(&id).is_none_or(|(boots, _)| *boots != node.boots)
            && let Some(hello) = process.node().hello()
        {
            self.supported.insert(id, (node.boots, hello.feature_level));
        }
        let Some(identity) = process.node().identity() else { return Ok(()) };
        // A node changes its identity before it writes that file, and uses the new level only if the write succeeds.
        let is_unchanged = self.used.get(&id) == Some(&(identity.incarnation, identity.feature_level));
        let level = if is_unchanged { identity.feature_level } else { process.node().status().feature_level };
        let is_first_use = level > SUPPORTED && self.used.values().all(|(_, other)| *other < level);
        if let Some((incarnation, previous_level)) = self.used.insert(id, (identity.incarnation, level)) {
            ensure(19, incarnation != identity.incarnation || level >= previous_level, || {
                format!("node {id}: its feature level went from {previous_level} to {level}")
            })?;
        }
        if !is_first_use {
            return Ok(());
        }
        let core = process.replica(PartitionId::CORE);
        let known_members =
            core.into_iter().flat_map(|core| core.configuration().members()).map(|node| node.0);
        let is_outdated =
            |member: &u64| self.supported.get(member).is_none_or(|(_, supported)| *supported < level);
        let outdated = self.initial_members.iter().copied().chain(known_members).find(is_outdated);
        ensure(19, outdated.is_none(), || {
            format!("node {id} uses feature level {level}, which the member {outdated:?} does not support")
        })
    }
}
