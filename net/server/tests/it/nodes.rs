//! Real nodes in this process, with threads, files and loopback sockets.
//!
//! Prefer `TestCluster`, which runs nodes in the simulator. These nodes are for what it cannot simulate: the kernel I/O
//! backends, blocking calls, multiple shards per node, a clean shutdown, and a node that forwards the requests of the
//! application that embeds it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;
use tidelog::config::{Config, InitialMember};
use tidelog::embedded::{MachineFactory, no_machines};
use tidelog::{Engine, LocalReplica};
use tidelog_client::{Client, ClientOptions};
use tidelog_types::{Address, NodeId, PartitionId};

/// The only partition of a cluster with the default configuration.
pub(crate) const PARTITION: PartitionId = PartitionId(0);

/// The timeout for waits in tests. It is long because the host may be busy.
pub(crate) const LONG_TIMEOUT: Duration = Duration::from_secs(120);

/// Polls `poll` until it returns `Some`, and panics after `LONG_TIMEOUT`.
pub(crate) fn wait_for<T>(description: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let step = Duration::from_millis(50);
    for _ in 0..LONG_TIMEOUT.as_millis() / step.as_millis() {
        if let Some(value) = poll() {
            return value;
        }
        std::thread::park_timeout(step);
    }
    panic!("after {LONG_TIMEOUT:?} still waiting for {description}");
}

/// Returns an address that no other node and no outgoing connection uses. Each test process derives its own loopback IP
/// address from its process ID, and counts up the ports. Binding port 0 to find a free port would not be safe, because
/// the kernel may hand that port out again before the node binds it.
fn free_address() -> SocketAddr {
    static NEXT_PORT: AtomicU16 = AtomicU16::new(7301);
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    SocketAddr::from(([127, 128 + high % 64, middle, low], NEXT_PORT.fetch_add(1, Ordering::Relaxed)))
}

pub(crate) struct Nodes {
    dir: tempfile::TempDir,
    initial_members: Vec<InitialMember>,
    /// The running nodes, by ID.
    nodes: BTreeMap<u64, Engine>,
    /// Adjusts the configuration of each node before it starts. By default, the cluster has one partition.
    adjust_config: Box<dyn Fn(&mut Config) + Send>,
}

impl Nodes {
    /// Configures one node for each element of `address_counts`, with that many listen addresses (one for each shard),
    /// and starts none of them. The nodes are numbered from 1.
    pub(crate) fn new(
        address_counts: &[usize],
        adjust_config: impl Fn(&mut Config) + Send + 'static,
    ) -> Nodes {
        let free_addresses = |count| Vec::from_iter((0..count).map(|_| free_address()));
        let member = |(id, count): (u64, &usize)| InitialMember::new(NodeId(id), free_addresses(*count));
        let dir = tempfile::tempdir().unwrap();
        let initial_members = (1..).zip(address_counts).map(member).collect();
        Nodes { dir, initial_members, nodes: BTreeMap::new(), adjust_config: Box::new(adjust_config) }
    }

    /// Starts `count` nodes, and waits until all of them know a leader.
    pub(crate) fn start(count: usize) -> Nodes {
        Nodes::start_with(&vec![1; count], |_| {})
    }

    /// Starts one node for each element of `address_counts`, with that many listen addresses.
    pub(crate) fn start_with(
        address_counts: &[usize],
        adjust_config: impl Fn(&mut Config) + Send + 'static,
    ) -> Nodes {
        let mut nodes = Nodes::new(address_counts, adjust_config);
        (1..=address_counts.len() as u64).for_each(|id| nodes.open(id));
        nodes.nodes.keys().for_each(|id| nodes.wait_until_ready(*id));
        nodes
    }

    pub(crate) fn addresses(&self, id: u64) -> &[Address] {
        &self.initial_members[id as usize - 1].addresses
    }

    /// Starts a node without state machines. A node that was stopped reuses its data directory.
    pub(crate) fn open(&mut self, id: u64) {
        self.open_with(id, no_machines());
    }

    pub(crate) fn open_with(&mut self, id: u64, state_machines: MachineFactory) {
        let mut config = Config::single(self.dir.path().join(format!("n{id}")));
        config.apply_profile("tiny").unwrap();
        // A slow fsync on a busy host must not cause a leader change.
        config.replication.stall_timeout_override = Some(Duration::from_secs(10));
        config.node.id = NodeId(id);
        config.cluster.name = "test".into();
        config.cluster.nodes = self.initial_members.clone();
        (config.cluster.partitions, config.cluster.replication) = (1, self.initial_members.len());
        (self.adjust_config)(&mut config);
        self.nodes.insert(id, tidelog::open_with(config.with_network(), state_machines).wait().unwrap());
    }

    /// Waits until a node is serving and knows a leader.
    pub(crate) fn wait_until_ready(&self, id: u64) {
        self.nodes[&id].wait_serving(|_| {}).wait_timeout(LONG_TIMEOUT).unwrap();
        self.partition(id).wait_for_leader().wait_timeout(LONG_TIMEOUT).unwrap();
    }

    pub(crate) fn stop(&mut self, id: u64) {
        self.nodes.remove(&id).unwrap().close().wait().unwrap();
    }

    /// Returns a node's own replica of `PARTITION`.
    pub(crate) fn partition(&self, id: u64) -> LocalReplica {
        self.nodes[&id].replica(PARTITION)
    }

    pub(crate) fn engine(&self, id: u64) -> &Engine {
        &self.nodes[&id]
    }

    /// Returns the leader, as seen by the first running node.
    pub(crate) fn leader(&self) -> u64 {
        let (id, _) = self.nodes.first_key_value().unwrap();
        self.partition(*id).wait_for_leader().wait_timeout(LONG_TIMEOUT).unwrap().get()
    }

    pub(crate) fn client_options(&self) -> ClientOptions {
        let seeds = self.initial_members.iter().map(|member| member.addresses[0].clone());
        ClientOptions::at(seeds.collect()).cluster("test").timeout(LONG_TIMEOUT)
    }

    pub(crate) fn client(&self) -> Client {
        Client::connect(self.client_options()).unwrap()
    }

    pub(crate) fn close(self) {
        self.nodes.into_values().for_each(|node| node.close().wait().unwrap());
    }
}
