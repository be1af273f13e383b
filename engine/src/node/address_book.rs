//! The nodes of a cluster as one node knows them: their addresses, and the data directories of newcomers.
//!
//! A *newcomer* is a node that the cluster was not formed with, or whose first data directory is lost. The
//! configurations in the log name its directory and its address. The address book is a copy of what they say,
//! and is made again when one of them changes. The addresses of the founders come from the configuration
//! file, and the number of shards of a node from its hello.

use crate::node::formation::Hello;
use crate::node::router;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use tidelog_consensus::{Configuration, Newcomer};
use tidelog_types::{Incarnation, NodeId, PartitionId, ShardId};

/// Most newcomers that a leader knows when it admits another one.
pub const NEWCOMERS_MAX: usize = 64;

/// The shards of a node, as its hello names them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Host {
    /// Number of shards.
    pub shards: u32,
    /// The ports on which they listen; empty until all of them do.
    ports: Vec<u16>,
}

impl Host {
    /// As the node says it.
    pub(crate) fn of(hello: &Hello) -> Host {
        Host { shards: hello.shard_count.max(1), ports: hello.ports.clone() }
    }

    /// The ports of its shards; empty while they are not known.
    pub(crate) fn ports(&self) -> &[u16] {
        &self.ports
    }

    /// The address of a shard of the node whose shard 0 has the address `base`; none while it is not known.
    pub fn address(&self, base: SocketAddr, shard: ShardId) -> Option<SocketAddr> {
        let port = self.ports.get(usize::try_from(shard.get()).ok()?);
        if shard.get() == 0 { Some(base) } else { port.map(|port| SocketAddr::new(base.ip(), *port)) }
    }
}

/// See the module.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AddressBook {
    configured: BTreeMap<NodeId, SocketAddr>,
    /// The same, where a newcomer's address takes the place of a configured one.
    addresses: BTreeMap<NodeId, SocketAddr>,
    /// As configurations in force name them.
    newcomers: Vec<Newcomer>,
    /// Directories of newcomers that others have replaced.
    replaced: BTreeSet<(NodeId, Incarnation)>,
    /// Nodes that are or were newcomers: if one of them was a founder, its first directory is replaced.
    came_later: BTreeSet<NodeId>,
    /// The shards of nodes. One that is not listed has one shard, as far as this node has heard.
    hosts: BTreeMap<NodeId, Host>,
}

impl AddressBook {
    /// Of the nodes in the configuration file.
    pub fn new(configured: impl IntoIterator<Item = (NodeId, SocketAddr)>) -> AddressBook {
        let configured: BTreeMap<_, _> = configured.into_iter().collect();
        AddressBook { addresses: configured.clone(), configured, ..AddressBook::default() }
    }

    /// The book that follows from what the partitions' logs say now. For each partition: its configurations,
    /// oldest first; the last one is in force.
    pub fn followed<'a, P>(&self, partitions: impl Iterator<Item = P>) -> AddressBook
    where
        P: Iterator<Item = &'a Configuration>,
    {
        let mut next = AddressBook { hosts: self.hosts.clone(), ..AddressBook::new(self.configured.clone()) };
        for configurations in partitions {
            let mut last = BTreeMap::new();
            let mut in_force: &[Newcomer] = &[];
            for configuration in configurations {
                in_force = configuration.newcomers();
                for newcomer in in_force {
                    next.came_later.insert(newcomer.node);
                    let before = last.insert(newcomer.node, newcomer.incarnation);
                    let replaced = before.filter(|before| *before != newcomer.incarnation);
                    next.replaced.extend(replaced.map(|before| (newcomer.node, before)));
                }
            }
            next.newcomers.extend(in_force);
        }
        next.settle();
        next
    }

    /// Adds the newcomers that another shard of this node knows by the logs of its partitions.
    pub(crate) fn add(&mut self, other: &AddressBook) {
        self.newcomers.extend(&other.newcomers);
        self.replaced.extend(&other.replaced);
        self.came_later.extend(&other.came_later);
        self.settle();
    }

    /// Only the newest directory of each newcomer counts.
    fn settle(&mut self) {
        let replaced = &self.replaced;
        self.newcomers.retain(|newcomer| !replaced.contains(&(newcomer.node, newcomer.incarnation)));
        self.newcomers.sort_unstable();
        self.newcomers.dedup();
        self.addresses.extend(self.newcomers.iter().map(|newcomer| (newcomer.node, newcomer.address)));
    }

    /// A node has said how many shards it has, and where they listen. True if that is new.
    pub fn hears(&mut self, hello: &Hello) -> bool {
        let host = Host::of(hello);
        match self.hosts.get(&hello.node) {
            None if host.shards == 1 => false,
            Some(known) if *known == host => false,
            _ => {
                self.hosts.insert(hello.node, host);
                true
            }
        }
    }

    /// Another shard of this node has heard that.
    pub(crate) fn learn(&mut self, node: NodeId, host: &Host) -> bool {
        self.hosts.insert(node, host.clone()).as_ref() != Some(host)
    }

    /// The shards of a node, if they are known.
    pub fn host(&self, node: NodeId) -> Option<&Host> {
        self.hosts.get(&node)
    }

    /// The least number such that partitions whose numbers differ by it are in one shard on each of these nodes.
    /// `own`: this node, and its shards.
    pub(crate) fn step(&self, own: (NodeId, u32), nodes: &[NodeId]) -> u64 {
        let shards = |node: &NodeId| match self.hosts.get(node) {
            _ if *node == own.0 => own.1,
            Some(host) => host.shards,
            None => 1,
        };
        let common = |mut a: u64, mut b: u64| {
            while b != 0 {
                (a, b) = (b, a % b);
            }
            a
        };
        nodes
            .iter()
            .map(|node| u64::from(shards(node).max(1)))
            .fold(1, |all, one| all / common(all, one) * one)
    }

    /// The address of the shard that holds a partition on a node.
    pub(crate) fn of(&self, node: NodeId, partition: PartitionId) -> Option<SocketAddr> {
        let base = *self.addresses.get(&node)?;
        let host = self.hosts.get(&node);
        let exact = host.and_then(|host| host.address(base, router::owner(partition, host.shards)));
        Some(exact.unwrap_or(base))
    }

    /// The address of a node.
    pub fn get(&self, node: &NodeId) -> Option<&SocketAddr> {
        self.addresses.get(node)
    }

    /// Whether the node's address is known.
    pub fn contains_key(&self, node: &NodeId) -> bool {
        self.addresses.contains_key(node)
    }

    /// All nodes with their addresses, in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, SocketAddr)> {
        self.addresses.iter().map(|(node, address)| (*node, *address))
    }

    /// Newcomers that configurations in force name.
    pub fn newcomers(&self) -> &[Newcomer] {
        &self.newcomers
    }

    /// What is known of a node that is a newcomer.
    pub fn newcomer(&self, node: NodeId) -> Option<Newcomer> {
        self.newcomers.iter().rfind(|newcomer| newcomer.node == node).copied()
    }

    /// Whether the node may become a newcomer: there may be too many, or it is one.
    pub(crate) fn has_room_for(&self, node: NodeId) -> bool {
        self.newcomers.len() < NEWCOMERS_MAX || self.newcomer(node).is_some()
    }

    /// Whether a configuration in force names this directory as a newcomer's.
    pub fn admits(&self, node: NodeId, incarnation: Incarnation) -> bool {
        let is = |newcomer: &Newcomer| (newcomer.node, newcomer.incarnation) == (node, incarnation);
        self.newcomers.iter().any(is)
    }

    /// Whether another directory has taken the place of this one. `joined`: it is a newcomer's.
    pub fn is_replaced(&self, node: NodeId, incarnation: Incarnation, joined: bool) -> bool {
        self.replaced.contains(&(node, incarnation)) || !joined && self.came_later.contains(&node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::{Generation, Index, Position};

    fn nodes(ids: &[u64]) -> Vec<NodeId> {
        ids.iter().map(|id| NodeId(*id)).collect()
    }

    fn newcomer(node: u64, incarnation: u64, port: u16) -> Newcomer {
        Newcomer::new(NodeId(node), Incarnation(incarnation), SocketAddr::from(([10, 0, 0, 1], port)))
    }

    /// Configurations of voters 1 and 2 with these learners, one after the other.
    fn history(learners: &[&[Newcomer]]) -> Vec<Configuration> {
        let mut all = vec![Configuration::new(nodes(&[1, 2]))];
        for (index, newcomers) in (1..).zip(learners) {
            let ids: Vec<_> = newcomers.iter().map(|newcomer| newcomer.node).collect();
            let at = Position::new(Index(index), Generation(1));
            all.push(all.last().unwrap().changed_with(at, &nodes(&[1, 2]), &ids, newcomers));
        }
        all.split_off(1)
    }

    #[test]
    fn partitions_that_all_nodes_have_in_one_shard_are_a_step_apart() {
        let mut book = AddressBook::default();
        for (node, shard_count) in [(2, 4), (3, 6), (4, 1)] {
            let hello = Hello { node: NodeId(node), shard_count, ..Hello::default() };
            assert_eq!((book.hears(&hello), book.hears(&hello)), (shard_count > 1, false));
        }
        let step = |own, of: &[u64]| book.step((NodeId(1), own), &nodes(of));
        assert_eq!(
            [step(1, &[1, 4]), step(2, &[1, 2]), step(3, &[1, 2, 3]), step(5, &[2, 3])],
            [1, 4, 12, 12]
        );
    }

    #[test]
    fn newcomers_come_move_and_go_with_the_configurations() {
        let at = |port: u16| SocketAddr::from(([10, 0, 0, 1], port));
        let empty = AddressBook::new([(NodeId(1), at(1)), (NodeId(2), at(2)), (NodeId(3), at(3))]);
        let follow = |of: &[Vec<Configuration>]| empty.followed(of.iter().map(|one| one.iter()));
        let (first, second) = (newcomer(4, 41, 4), newcomer(4, 42, 44));

        let one = follow(&[history(&[&[first]]), history(&[])]);
        assert_eq!((one.get(&NodeId(4)), one.newcomer(NodeId(4))), (Some(&at(4)), Some(first)));
        assert!(one.admits(NodeId(4), Incarnation(41)) && !one.admits(NodeId(4), Incarnation(42)));

        // Another partition still has the directory that one partition has replaced.
        let both = follow(&[history(&[&[first], &[second]]), history(&[&[first]])]);
        assert_eq!((both.get(&NodeId(4)), both.newcomers()), (Some(&at(44)), &[second][..]));
        assert!(both.is_replaced(NodeId(4), Incarnation(41), true));
        assert!(!both.is_replaced(NodeId(4), Incarnation(42), true));

        // A founder's first directory is older than any newcomer's.
        let founder = follow(&[history(&[&[newcomer(3, 33, 5)]])]);
        assert!(
            founder.is_replaced(NodeId(3), Incarnation(7), false) && founder.get(&NodeId(3)) == Some(&at(5))
        );
        assert!(!founder.is_replaced(NodeId(2), Incarnation(7), false));

        let many: Vec<_> = (10..).take(NEWCOMERS_MAX).map(|id| newcomer(id, id, 9)).collect();
        let full = follow(&[history(&[&many])]);
        assert!(!full.has_room_for(NodeId(4)) && full.has_room_for(NodeId(10)));
        assert!(follow(&[history(&[&many[1..]])]).has_room_for(NodeId(4)));

        let gone = follow(&[history(&[&[first], &[]])]);
        assert!(!gone.contains_key(&NodeId(4)) && gone.newcomers().is_empty());
        assert!(!gone.is_replaced(NodeId(4), Incarnation(41), true));
    }
}
