//! The addresses and zones in the nodes' configurations.
//!
//! A node changes its address by taking another host name; the old name is not known any more. Its IP address stays,
//! so clients still reach it there. The other nodes know it only by name.

use crate::profile::PORT;
use std::collections::{BTreeMap, BTreeSet};
use tidelog::internal::Options;
use tidelog_sim::World;
use tidelog_types::Address;

/// The configured addresses, zones and seeds of all nodes.
#[derive(Debug, Default)]
pub(crate) struct Statements {
    /// Whether nodes have host names. It is set before the first start.
    pub(crate) named: bool,
    /// Whether nodes draw other names and zones when they start.
    pub(crate) are_drawn: bool,
    /// How often each node has changed its name.
    moves: BTreeMap<u64, u64>,
    /// The value of `moves` when an operator last corrected the lists of nodes.
    listed: BTreeMap<u64, u64>,
    /// The zones of the nodes that have one.
    pub(crate) zones: BTreeMap<u64, String>,
    /// The seeds that each node is started with.
    pub(crate) seeds: BTreeMap<u64, Vec<Address>>,
    /// The nodes whose files have a very short retention. After the bootstrap it must have no effect.
    pub(crate) stale_files: BTreeSet<u64>,
}

fn name(node: u64, moves: &BTreeMap<u64, u64>) -> String {
    format!("node{node}-{}.sim", moves.get(&node).unwrap_or(&0))
}

impl Statements {
    /// The address that a node states at its next start.
    pub(crate) fn address(&self, world: &World, node: u64) -> Address {
        self.address_by(world, node, &self.moves)
    }

    fn address_by(&self, world: &World, node: u64, moves: &BTreeMap<u64, u64>) -> Address {
        match self.named {
            true => format!("{}:{PORT}", name(node, moves)).parse().expect("a name and a port"),
            false => world.address(node, PORT).into(),
        }
    }

    /// Gives a node that is down another name.
    pub(crate) fn rename(&mut self, world: &World, node: u64) {
        world.name(&name(node, &self.moves), None);
        *self.moves.entry(node).or_default() += 1;
    }

    /// An operator writes the present addresses into all configurations.
    pub(crate) fn correct_lists(&mut self) {
        self.listed.clone_from(&self.moves);
    }

    /// Completes the settings of a node that starts.
    pub(crate) fn configure(&self, world: &World, options: &mut Options) {
        let own = options.node.0;
        world.name(&name(own, &self.moves), Some(own));
        for (node, address) in &mut options.nodes {
            *address = self.address_by(world, node.0, if node.0 == own { &self.moves } else { &self.listed });
        }
        self.zones.get(&own).into_iter().for_each(|zone| options.zone.clone_from(zone));
        options.seeds = self.seeds.get(&own).cloned().unwrap_or_default();
    }
}
