//! Some nodes with one partition, in this process and over loopback.

use crate::loopback::free_address;
use crate::waiting::LONG;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog::config::{Config, InitialMember};
use tidelog::{Engine, LocalReplica};
use tidelog_client::{Client, ClientOptions};
use tidelog_types::{NodeId, PartitionId};

pub(crate) const P: PartitionId = PartitionId(0);

pub(crate) struct Nodes {
    dir: tempfile::TempDir,
    initial_members: Vec<InitialMember>,
    nodes: BTreeMap<u64, Engine>,
    /// The certificates of the nodes in their order, or none.
    tls: Vec<tidelog_tls::Files>,
}

/// Returns `count` initial members at free addresses.
fn initial_members(count: u64) -> Vec<InitialMember> {
    (1..=count).map(|id| InitialMember::new(NodeId(id), vec![free_address()])).collect()
}

impl Nodes {
    /// Starts `count` nodes, and waits until all of them know a leader.
    pub(crate) fn start(count: u64) -> Nodes {
        Nodes::start_with(count, Vec::new())
    }

    pub(crate) fn start_with(count: u64, tls: Vec<tidelog_tls::Files>) -> Nodes {
        let initial_members = initial_members(count);
        let mut nodes =
            Nodes { dir: tempfile::tempdir().unwrap(), initial_members, nodes: BTreeMap::new(), tls };
        (1..=count).for_each(|id| nodes.open(id));
        for id in 1..=count {
            nodes.wait(id);
        }
        nodes
    }

    fn open(&mut self, id: u64) {
        let mut config = Config::single(self.dir.path().join(format!("n{id}")));
        config.apply_profile("tiny").unwrap();
        // A slow sync of a busy host does not change the leader.
        config.replication.stall_timeout = Duration::from_secs(10);
        config.node.id = NodeId(id);
        config.cluster.name = "reads".into();
        config.cluster.nodes = self.initial_members.clone();
        (config.cluster.partitions, config.cluster.replication) = (1, self.initial_members.len());
        if let Some(files) = self.tls.get(id as usize - 1).cloned() {
            let security = &mut config.security;
            [security.ca, security.certificate, security.key] =
                [files.ca, files.certificate, files.key].map(Some);
        }
        self.nodes.insert(id, tidelog_net::open(config).unwrap());
    }

    fn wait(&self, id: u64) {
        self.nodes[&id].wait_serving(|_| {}).wait_timeout(LONG).unwrap();
        self.partition(id).wait_for_leader().wait_timeout(LONG).unwrap();
    }

    pub(crate) fn stop(&mut self, id: u64) {
        self.nodes.remove(&id).unwrap().close().unwrap();
    }

    /// Restarts a node at another address and with only wrong addresses for the others, so that no channel comes up.
    /// Returns a client that asks this node first.
    pub(crate) fn open_cut_off(&mut self, id: u64) -> Client {
        let elsewhere = initial_members(self.initial_members.len() as u64);
        let first = elsewhere[id as usize - 1].addresses[0].clone();
        std::fs::remove_file(self.dir.path().join(format!("n{id}/addresses"))).unwrap();
        let real = std::mem::replace(&mut self.initial_members, elsewhere);
        self.open(id);
        self.initial_members = real;
        let seeds = std::iter::once(first)
            .chain(self.initial_members.iter().map(|initial_member| initial_member.addresses[0].clone()));
        Client::connect(ClientOptions::at(seeds.collect()).timeout(LONG)).unwrap()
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
