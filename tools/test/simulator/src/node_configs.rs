//! The addresses and zones in the nodes' configuration files, which each node registers with the cluster when it
//! starts.
//!
//! A node changes its address by taking a new host name, after which the old name no longer resolves. Its IP address
//! stays the same, so clients still reach it, but the other nodes know it only by name.

use crate::profile::PORT;
use std::collections::{BTreeMap, BTreeSet};
use tidelog::internal::Options;
use tidelog_sim::World;
use tidelog_types::Address;

/// The configured addresses, zones and seed addresses of all nodes.
#[derive(Debug, Default)]
pub(crate) struct NodeConfigs {
    /// Whether nodes have host names. It is set before the first start.
    pub(crate) use_host_names: bool,
    /// Whether nodes may draw a different host name or zone when they start.
    pub(crate) randomize: bool,
    /// How often each node has changed its host name.
    renames: BTreeMap<u64, u64>,
    /// The value of `renames` when an operator last updated the node lists in the configuration files.
    listed_renames: BTreeMap<u64, u64>,
    /// The zones of the nodes that have one.
    pub(crate) zones: BTreeMap<u64, String>,
    /// The seed addresses with which each node is started, through which it finds the rest of the cluster.
    pub(crate) seeds: BTreeMap<u64, Vec<Address>>,
    /// The nodes whose configuration file sets a very short retention. After the bootstrap, this setting must have no
    /// effect.
    pub(crate) short_retention: BTreeSet<u64>,
}

fn host_name(node: u64, renames: &BTreeMap<u64, u64>) -> String {
    format!("node{node}-{}.sim", renames.get(&node).unwrap_or(&0))
}

impl NodeConfigs {
    /// Returns the address that a node registers at its next start.
    pub(crate) fn address(&self, world: &World, node: u64) -> Address {
        self.address_after(world, node, &self.renames)
    }

    /// Returns the address that a node has after as many changes of its host name as `renames` counts for it.
    fn address_after(&self, world: &World, node: u64, renames: &BTreeMap<u64, u64>) -> Address {
        match self.use_host_names {
            true => format!("{}:{PORT}", host_name(node, renames))
                .parse()
                .expect("a host name with a port is a valid address"),
            false => world.address(node, PORT).into(),
        }
    }

    /// Gives a new host name to a node that is down.
    pub(crate) fn rename(&mut self, world: &World, node: u64) {
        world.set_host_name(&host_name(node, &self.renames), None);
        *self.renames.entry(node).or_default() += 1;
    }

    /// Simulates an operator who writes the current addresses into all configuration files.
    pub(crate) fn update_node_lists(&mut self) {
        self.listed_renames.clone_from(&self.renames);
    }

    /// Fills in the addresses, zone and seeds of a starting node, and makes its host name resolve.
    pub(crate) fn configure(&self, world: &World, options: &mut Options) {
        let id = options.node.0;
        world.set_host_name(&host_name(id, &self.renames), Some(id));
        for (node, address) in &mut options.nodes {
            *address = self.address_after(
                world,
                node.0,
                if node.0 == id { &self.renames } else { &self.listed_renames },
            );
        }
        self.zones.get(&id).into_iter().for_each(|zone| options.zone.clone_from(zone));
        options.seeds = self.seeds.get(&id).cloned().unwrap_or_default();
    }
}
