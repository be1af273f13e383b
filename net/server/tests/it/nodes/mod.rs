//! Some nodes in this process and over loopback.

use crate::loopback::free_address;
use crate::waiting::LONG;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog::config::{Config, InitialMember};
use tidelog::{Engine, LocalReplica};
use tidelog_client::{Client, ClientOptions};
use tidelog_types::{Address, NodeId, PartitionId};

pub(crate) const P: PartitionId = PartitionId(0);

pub(crate) struct Nodes {
    dir: tempfile::TempDir,
    initial_members: Vec<InitialMember>,
    nodes: BTreeMap<u64, Engine>,
    /// Changes the configuration of each node that starts. Without a change, the cluster has one partition.
    adjust: Box<dyn Fn(&mut Config) + Send>,
}

/// Returns initial members, each with so many free addresses.
fn initial_members(addresses: &[usize]) -> Vec<InitialMember> {
    let free = |count| Vec::from_iter((0..count).map(|_| free_address()));
    (1..).zip(addresses).map(|(id, count)| InitialMember::new(NodeId(id), free(*count))).collect()
}

impl Nodes {
    /// Starts `count` nodes, and waits until all of them know a leader.
    pub(crate) fn start(count: usize) -> Nodes {
        Nodes::start_with(&vec![1; count], |_| {})
    }

    /// Starts one node for each number of addresses.
    pub(crate) fn start_with(addresses: &[usize], adjust: impl Fn(&mut Config) + Send + 'static) -> Nodes {
        let (dir, initial_members) = (tempfile::tempdir().unwrap(), initial_members(addresses));
        let mut nodes = Nodes { dir, initial_members, nodes: BTreeMap::new(), adjust: Box::new(adjust) };
        (1..=addresses.len() as u64).for_each(|id| nodes.open(id));
        nodes.nodes.keys().for_each(|id| nodes.wait(*id));
        nodes
    }

    pub(crate) fn addresses(&self, id: u64) -> &[Address] {
        &self.initial_members[id as usize - 1].addresses
    }

    pub(crate) fn open(&mut self, id: u64) {
        let mut config = Config::single(self.dir.path().join(format!("n{id}")));
        config.apply_profile("tiny").unwrap();
        // A slow sync of a busy host does not change the leader.
        config.replication.stall_timeout = Duration::from_secs(10);
        config.node.id = NodeId(id);
        config.cluster.name = "reads".into();
        config.cluster.nodes = self.initial_members.clone();
        (config.cluster.partitions, config.cluster.replication) = (1, self.initial_members.len());
        (self.adjust)(&mut config);
        self.nodes.insert(id, tidelog_net::open(config).unwrap());
    }

    fn wait(&self, id: u64) {
        self.nodes[&id].wait_serving(|_| {}).wait_timeout(LONG).unwrap();
        self.partition(id).wait_for_leader().wait_timeout(LONG).unwrap();
    }

    pub(crate) fn stop(&mut self, id: u64) {
        self.nodes.remove(&id).unwrap().close().unwrap();
    }

    pub(crate) fn partition(&self, id: u64) -> LocalReplica {
        self.nodes[&id].replica(P)
    }

    pub(crate) fn engine(&self, id: u64) -> &Engine {
        &self.nodes[&id]
    }

    /// The node that leads, as one of them knows it.
    pub(crate) fn leader(&self) -> u64 {
        let (id, _) = self.nodes.first_key_value().unwrap();
        self.partition(*id).wait_for_leader().wait_timeout(LONG).unwrap().get()
    }

    pub(crate) fn client(&self) -> Client {
        let seeds: Vec<_> =
            self.initial_members.iter().map(|initial_member| initial_member.addresses[0].clone()).collect();
        Client::connect(ClientOptions::at(seeds).cluster("reads").timeout(LONG)).unwrap()
    }

    pub(crate) fn close(self) {
        self.nodes.into_values().for_each(|node| node.close().unwrap());
    }
}
