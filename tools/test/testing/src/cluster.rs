//! [`TestCluster`]: nodes and a client in one simulated world, on the caller's thread.

use crate::internal::{NodeExit, SimNodes, SimProcess, net_options};
use std::collections::BTreeMap;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tidelog::config::Config;
use tidelog::embedded::{MachineFactory, Role};
use tidelog::internal::Options;
use tidelog::internal::engine::commands;
use tidelog::{EngineError, LocalReplica, NodeId, PartitionId};
use tidelog_client::internal::Driver;
use tidelog_client::{Admin, Client, ClientOptions, Error};
use tidelog_io::Io;
use tidelog_net::internal::{NetOptions, NetTransport};
use tidelog_sim::World;

const PORT: u16 = 7100;
/// The client's machine in the world.
const CLIENT: u64 = 1000;
/// The simulated time after which [`TestCluster::run`] gives up.
const PATIENCE: Duration = Duration::from_secs(600);

/// A cluster whose nodes, disks and network are simulated. Its nodes are numbered from 1. Nothing happens, and no time
/// passes, except within [`Self::run`] and [`Self::run_for`]. So a test must not call `wait()`.
///
/// # Examples
/// ```
/// use tidelog::{Level, PartitionId};
/// let mut cluster = tidelog_testing::TestCluster::new(3, |_| tidelog::embedded::no_machines());
/// let orders = cluster.client().partition_by_id(PartitionId(0));
/// cluster.run(orders.append("two apples"))?;
/// let leader = cluster.leader(PartitionId(0));
/// cluster.kill(leader);
/// let records = cluster.run(orders.read(..).level(Level::Linearizable).all())?;
/// assert_eq!(records[0].payload, "two apples");
/// # Ok::<(), tidelog::Error>(())
/// ```
pub struct TestCluster {
    pub(crate) world: World,
    /// The configuration of each node.
    configs: BTreeMap<u64, Config>,
    nodes: SimNodes,
    /// The errors with which nodes have ended or failed to start.
    failures: BTreeMap<u64, EngineError>,
    machines: Box<dyn FnMut(NodeId) -> MachineFactory>,
    client: Driver,
}

impl TestCluster {
    /// Starts this many nodes, with one partition on up to three of them. `machines` is called whenever a node starts.
    pub fn new(nodes: u64, machines: impl FnMut(NodeId) -> MachineFactory + 'static) -> TestCluster {
        TestCluster::with(1, nodes, &[], machines)
    }

    /// Like [`Self::new`]. The `seed` decides all timing. `settings` are keys of the configuration and their values.
    ///
    /// # Panics
    /// If the configuration is not valid.
    pub fn with(
        seed: u64,
        nodes: u64,
        settings: &[(&str, &str)],
        machines: impl FnMut(NodeId) -> MachineFactory + 'static,
    ) -> TestCluster {
        let world = World::new(seed);
        let config = |id| {
            let builder =
                Config::builder("test").node(id, "/data/node").set("node.create", true).set("node.shards", 1);
            let builder = builder.set("cluster.partitions", 1).set("cluster.replication", nodes.min(3));
            let builder = builder.set("wal.segment_size", "16MiB");
            let builder =
                (1..=nodes).fold(builder, |it, other| it.initial_member(other, world.address(other, PORT)));
            let builder = settings.iter().fold(builder, |it, (key, value)| it.set(key, value));
            (id, builder.build().unwrap_or_else(|error| panic!("{error}")))
        };
        let configs = (1..=nodes).map(config).collect();
        let options = ClientOptions::new((1..=nodes).map(|id| world.address(id, PORT)).collect());
        let client = Driver::new(Box::new(world.node(CLIENT)), options);
        let (failures, machines) = (BTreeMap::new(), Box::new(machines));
        let mut cluster =
            TestCluster { nodes: SimNodes::new(&world), world, configs, failures, machines, client };
        (1..=nodes).for_each(|id| cluster.start(NodeId(id)));
        cluster
    }

    /// Returns a client of the cluster. No fault cuts it off.
    pub fn client(&self) -> Client {
        self.client.client().clone()
    }

    /// Returns the handle of a node's own replica. It is valid until the node ends.
    ///
    /// # Panics
    /// If the node is down.
    pub fn replica(&self, node: NodeId, partition: PartitionId) -> LocalReplica {
        self.parts(node).1.replica(partition)
    }

    /// The configuration and the handles of a running node.
    #[doc(hidden)]
    pub fn parts(&self, node: NodeId) -> (&Config, &tidelog::internal::engine::Handles) {
        let handles = self.nodes.running.get(&node.0).and_then(|process| process.handles.as_ref());
        (&self.configs[&node.0], handles.unwrap_or_else(|| panic!("node {node} is down")))
    }

    /// Whether a node runs.
    pub fn is_up(&self, node: NodeId) -> bool {
        self.nodes.running.contains_key(&node.0)
    }

    /// Returns the error with which a node has ended or failed to start, until it is started again.
    pub fn failure(&self, node: NodeId) -> Option<&EngineError> {
        self.failures.get(&node.0)
    }

    /// Runs the cluster until a node leads the partition, and returns the newest such node.
    pub fn leader(&mut self, partition: PartitionId) -> NodeId {
        self.until(|cluster| {
            let known = cluster
                .nodes
                .running
                .keys()
                .filter_map(|id| cluster.replica(NodeId(*id), partition).leadership());
            known.filter(|it| it.role == Role::Leader).max_by_key(|it| it.generation)?.leader
        })
    }

    /// Runs the cluster until the future is ready.
    ///
    /// # Panics
    /// After ten simulated minutes.
    pub fn run<T>(&mut self, future: impl IntoFuture<Output = T>) -> T {
        let mut future = std::pin::pin!(future.into_future());
        self.until(|_| ready(future.as_mut()))
    }

    /// Runs the cluster until `look` returns a value. It is called after each step.
    ///
    /// # Panics
    /// After ten simulated minutes.
    pub fn until<T>(&mut self, mut look: impl FnMut(&TestCluster) -> Option<T>) -> T {
        let limit = self.after(PATIENCE);
        loop {
            if let Some(seen) = look(self) {
                return seen;
            }
            assert!(
                self.step(limit),
                "nothing came of it in ten simulated minutes. Nodes that have ended: {:?}",
                self.failures
            );
        }
    }

    /// Runs the cluster for this simulated time.
    pub fn run_for(&mut self, time: Duration) {
        let limit = self.after(time);
        while self.step(limit) {}
    }

    /// Kills the process of a node. Its state machines are dropped.
    pub fn kill(&mut self, node: NodeId) {
        self.nodes.kill(node.0);
    }

    /// Cuts the power of a node. Its disk keeps any part of the writes that were not synced.
    pub fn cut_power(&mut self, node: NodeId) {
        self.nodes.cut_power(node.0);
    }

    /// Starts a node, unless it runs. [`Self::failure`] says if it has refused.
    pub fn start(&mut self, node: NodeId) {
        if self.is_up(node) {
            return;
        }
        let (mut io, options) = (self.world.node(node.0), Options::from(&self.configs[&node.0]));
        let net =
            NetOptions { election_timeout: options.replication.election_timeout, ..net_options(&options) };
        let (sender, commands) = commands(options.limits.inbox, io.waker());
        let (handles, machines) = (sender.handles().seeded(io.random()), (self.machines)(node));
        self.failures.remove(&node.0);
        let mut process = SimProcess { shards: Vec::new(), handles: Some(handles) };
        match process.open_shard(Box::new(io), options, Box::new(NetTransport::new(net)), commands, machines)
        {
            Ok(()) => drop(self.nodes.running.insert(node.0, process)),
            Err(error) => drop(self.failures.insert(node.0, error)),
        }
    }

    /// Cuts a node off from the other nodes.
    pub fn isolate(&self, node: NodeId) {
        self.configs
            .keys()
            .filter(|other| **other != node.0)
            .for_each(|other| self.partition(node, NodeId(*other)));
    }

    /// Cuts the link between two nodes.
    pub fn partition(&self, one: NodeId, other: NodeId) {
        self.world.partition(one.0, other.0);
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.world.heal_all();
    }

    /// Gives a node an empty disk, and runs the cluster until the node has its replicas again.
    ///
    /// # Errors
    /// As [`Admin::replace`].
    pub fn replace(&mut self, node: NodeId) -> Result<(), Error> {
        self.cut_power(node);
        let replaced = self.begin_replacement(node);
        self.run(replaced).map(drop)
    }

    /// Starts a node that is down on an empty disk, and asks for its admission.
    pub(crate) fn begin_replacement(
        &mut self,
        node: NodeId,
    ) -> tidelog::Pending<tidelog_client::placement::NodeProgress> {
        self.world.wipe(node.0);
        self.configs.entry(node.0).and_modify(|config| config.joins = true);
        self.start(node);
        Admin::new(self.client()).replace(node, self.world.address(node.0, PORT).into())
    }

    /// The simulated time, in nanoseconds, after `time` from now.
    pub(crate) fn after(&self, time: Duration) -> u64 {
        self.world.now().saturating_add(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX))
    }

    /// Gives a node or the client one turn. Returns `false` if the time `limit` has come instead.
    pub(crate) fn step(&mut self, limit: u64) -> bool {
        if self.client.has_work() {
            self.world.wake(CLIENT);
        }
        match self.nodes.step(limit, &mut |_| self.client.turn()) {
            Ok(false) => return false,
            Ok(true) => {}
            Err(NodeExit { node, error }) => self.failures.extend(error.map(|error| (node, error))),
        }
        self.client.set_time(self.world.clock(CLIENT).now);
        true
    }
}

/// Polls a future once.
pub(crate) fn ready<F: Future>(future: std::pin::Pin<&mut F>) -> Option<F::Output> {
    match future.poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => Some(value),
        Poll::Pending => None,
    }
}
