//! Real nodes in this process, with threads, files and loopback sockets.
//!
//! Prefer `TestCluster`. These nodes are for what it does not have: the kernel's back-ends, calls that block, several
//! shards, a clean stop, and the forwarding of an embedded node.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;
use tidelog::config::{Config, InitialMember};
use tidelog::embedded::{MachineFactory, no_machines};
use tidelog::{Engine, LocalReplica};
use tidelog_client::{Client, ClientOptions};
use tidelog_types::{Address, NodeId, PartitionId};

pub(crate) const P: PartitionId = PartitionId(0);

/// The time-out of a test's wait. It is long because the machine may be busy.
pub(crate) const LONG: Duration = Duration::from_secs(120);

/// Polls `seen` until it returns a value.
pub(crate) fn wait_for<T>(what: &str, mut seen: impl FnMut() -> Option<T>) -> T {
    let step = Duration::from_millis(50);
    for _ in 0..LONG.as_millis() / step.as_millis() {
        if let Some(seen) = seen() {
            return seen;
        }
        std::thread::park_timeout(step);
    }
    panic!("after {LONG:?} still waiting for {what}");
}

/// Returns an address that no other node and no outgoing connection uses: each test process has its own loopback
/// address. A port chosen by the kernel would not do, because it may be chosen again after its release.
fn free_address() -> SocketAddr {
    static NEXT: AtomicU16 = AtomicU16::new(7301);
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    SocketAddr::from(([127, 128 + high % 64, middle, low], NEXT.fetch_add(1, Ordering::Relaxed)))
}

pub(crate) struct Nodes {
    dir: tempfile::TempDir,
    initial_members: Vec<InitialMember>,
    nodes: BTreeMap<u64, Engine>,
    /// Changes the configuration of each node that starts. Without a change, the cluster has one partition.
    adjust: Box<dyn Fn(&mut Config) + Send>,
}

impl Nodes {
    /// Configures one node for each number of addresses, and starts none of them.
    pub(crate) fn new(addresses: &[usize], adjust: impl Fn(&mut Config) + Send + 'static) -> Nodes {
        let free = |count| Vec::from_iter((0..count).map(|_| free_address()));
        let member = |(id, count): (u64, &usize)| InitialMember::new(NodeId(id), free(*count));
        let (dir, initial_members) =
            (tempfile::tempdir().unwrap(), (1..).zip(addresses).map(member).collect());
        Nodes { dir, initial_members, nodes: BTreeMap::new(), adjust: Box::new(adjust) }
    }

    /// Starts `count` nodes, and waits until all of them know a leader.
    pub(crate) fn start(count: usize) -> Nodes {
        Nodes::start_with(&vec![1; count], |_| {})
    }

    /// Starts one node for each number of addresses.
    pub(crate) fn start_with(addresses: &[usize], adjust: impl Fn(&mut Config) + Send + 'static) -> Nodes {
        let mut nodes = Nodes::new(addresses, adjust);
        (1..=addresses.len() as u64).for_each(|id| nodes.open(id));
        nodes.nodes.keys().for_each(|id| nodes.wait(*id));
        nodes
    }

    pub(crate) fn addresses(&self, id: u64) -> &[Address] {
        &self.initial_members[id as usize - 1].addresses
    }

    pub(crate) fn open(&mut self, id: u64) {
        self.open_with(id, no_machines());
    }

    pub(crate) fn open_with(&mut self, id: u64, machines: MachineFactory) {
        let mut config = Config::single(self.dir.path().join(format!("n{id}")));
        config.apply_profile("tiny").unwrap();
        // A slow sync of a busy host does not change the leader.
        config.replication.stall_timeout = Duration::from_secs(10);
        config.node.id = NodeId(id);
        config.cluster.name = "test".into();
        config.cluster.nodes = self.initial_members.clone();
        (config.cluster.partitions, config.cluster.replication) = (1, self.initial_members.len());
        (self.adjust)(&mut config);
        self.nodes.insert(id, tidelog_net::open_with(config, machines).unwrap());
    }

    /// Waits until a node serves, and knows a leader.
    pub(crate) fn wait(&self, id: u64) {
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

    pub(crate) fn client_options(&self) -> ClientOptions {
        let seeds = self.initial_members.iter().map(|member| member.addresses[0].clone());
        ClientOptions::at(seeds.collect()).cluster("test").timeout(LONG)
    }

    pub(crate) fn client(&self) -> Client {
        Client::connect(self.client_options()).unwrap()
    }

    pub(crate) fn close(self) {
        self.nodes.into_values().for_each(|node| node.close().unwrap());
    }
}
