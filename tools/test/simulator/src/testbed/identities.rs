//! What the identity files on the nodes' disks say, whether or not the nodes are running.

use crate::checkers::{CheckResult, ensure};
use crate::node::Node;
use std::collections::BTreeSet;
use std::path::Path;
use tidelog::internal::Shard;
use tidelog::internal::identity::Identity;
use tidelog_sim::World;
use tidelog_types::limits::PAGE_BYTES;

const IDENTITY_PATH: &str = "/data/node/identity";

/// A view of the identity files of a cluster's nodes.
#[derive(Clone, Copy)]
pub(crate) struct Identities<'a> {
    world: &'a World,
    nodes: &'a [u64],
}

impl<'a> Identities<'a> {
    pub(super) fn new(world: &'a World, nodes: &'a [u64]) -> Identities<'a> {
        Identities { world, nodes }
    }

    /// Reads the identity file of a node's data directory.
    pub(crate) fn read(self, id: u64) -> Option<Identity> {
        let bytes = self.world.read_raw(id, Path::new(IDENTITY_PATH))?;
        bytes.chunks(PAGE_BYTES).find_map(|page| Identity::decode(page).ok())
    }

    /// Whether the node's disk records a completed bootstrap.
    pub(crate) fn is_bootstrapped(self, id: u64) -> bool {
        self.read(id).is_some_and(|identity| identity.bootstrapped.is_some())
    }

    /// Whether some node has bootstrapped with this node's current incarnation.
    pub(super) fn is_member_with_current_incarnation(self, id: u64) -> bool {
        let incarnation = self.read(id).map(|identity| identity.incarnation);
        let records = self.nodes.iter().filter_map(|other| self.read(*other)?.bootstrapped);
        records
            .flat_map(|record| record.members)
            .any(|member| member.node.0 == id && Some(member.incarnation) == incarnation)
    }

    /// Whether every other node that has bootstrapped did so with this node's current incarnation.
    pub(super) fn is_known_to_all_bootstrapped(self, id: u64) -> bool {
        let incarnation = self.read(id).map(|identity| identity.incarnation);
        self.others(id)
            .filter_map(|identity| identity.bootstrapped)
            .all(|record| record.members.iter().any(|member| Some(member.incarnation) == incarnation))
    }

    /// Whether another node has bootstrapped with another incarnation of this node.
    pub(super) fn is_bootstrapped_without(self, id: u64) -> bool {
        let incarnation = self.read(id).map(|identity| identity.incarnation);
        self.others(id)
            .filter_map(|identity| identity.bootstrapped)
            .flat_map(|record| record.members)
            .any(|member| member.node.0 == id && Some(member.incarnation) != incarnation)
    }

    /// Reads the identity files of all nodes except `id`.
    fn others(self, id: u64) -> impl Iterator<Item = Identity> {
        self.nodes.iter().filter(move |other| **other != id).filter_map(move |other| self.read(*other))
    }
}

/// Checks that a node that runs replicas has durably recorded the members, so that a power loss cannot make it
/// bootstrap again (invariant 9).
#[derive(Debug, Default)]
pub(super) struct BootstrapChecker {
    /// The processes that were checked, as (node, boot count).
    checked: BTreeSet<(u64, u64)>,
}

impl BootstrapChecker {
    /// Checks a node after its tick or its start.
    pub(super) fn check(&mut self, world: &World, node: &Node) -> CheckResult {
        let id = node.id;
        if !runs_replicas(node) || !self.checked.insert((id, node.boots)) {
            return Ok(());
        }
        let page = world.durable_range(id, Path::new(IDENTITY_PATH), 0, PAGE_BYTES);
        let is_durable = page
            .and_then(|page| Identity::decode(&page).ok())
            .is_some_and(|identity| identity.bootstrapped.is_some());
        ensure(9, is_durable, || {
            format!("node {id} runs replicas, and its disk may forget that the cluster was bootstrapped")
        })
    }
}

/// Whether the node's process is running, and considers the cluster bootstrapped.
pub(super) fn runs_replicas(node: &Node) -> bool {
    node.process.as_ref().is_some_and(|process| process.shards().any(Shard::is_bootstrapped))
}
