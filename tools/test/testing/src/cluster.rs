//! [`TestCluster`]: several nodes and a client in one simulation, which runs on the caller's thread.

use crate::internal::{EventLoop, HostSet, Hosts, NodeExit, SimProcess, net_options};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tidelog::config::Config;
use tidelog::embedded::{MachineFactory, OpenedNode, Role};
use tidelog::internal::Options;
use tidelog::internal::engine::{Handles, command_channel};
use tidelog::reads::Address;
use tidelog::{Engine, EngineError, LocalReplica, NodeId, PartitionId, Pending};
use tidelog_client::internal::Driver;
use tidelog_client::{Admin, Client, ClientOptions, Error};
use tidelog_io::Io;
use tidelog_net::internal::{NetOptions, NetTransport};
use tidelog_sim::{SimEvent, World};

const PORT: u16 = 7100;
/// The id of the simulated host that the client runs on.
const CLIENT_HOST: u64 = 1000;
/// The client of node `n` (see [`TestCluster::client_on`]) runs on the simulated host with this id plus `n`.
const NODE_CLIENT_HOSTS: u64 = 2000;
/// The simulated time after which [`TestCluster::run`] gives up.
const RUN_TIMEOUT: Duration = Duration::from_secs(600);

/// A cluster whose nodes, disks and network are simulated. Nodes are numbered from 1. The cluster makes progress, and
/// time passes, only inside [`Self::run`] and [`Self::run_for`], so a test must not block by calling `wait()`.
///
/// # Examples
/// ```
/// use tidelog::{ConsistencyLevel, PartitionId};
/// let mut cluster = tidelog_testing::TestCluster::new(3, |_| tidelog::embedded::no_machines());
/// let orders = cluster.client().partition_by_id(PartitionId(0));
/// cluster.run(orders.append("two apples"))?;
/// let leader = cluster.leader(PartitionId(0));
/// cluster.kill(leader);
/// let records = cluster.run(orders.read(..).consistency(ConsistencyLevel::Linearizable).all())?;
/// assert_eq!(records[0].payload, "two apples");
/// # Ok::<(), tidelog::Error>(())
/// ```
pub struct TestCluster {
    pub(crate) world: World,
    /// The configuration of each node.
    configs: BTreeMap<u64, Config>,
    nodes: Hosts<SimProcess>,
    /// The errors with which nodes have exited or failed to start.
    failures: BTreeMap<u64, EngineError>,
    state_machines: Box<dyn FnMut(NodeId) -> MachineFactory>,
    /// The client of the cluster, and those of the nodes.
    clients: Hosts<Driver>,
    /// The handles of the running nodes, which must learn when their process ends.
    handles: BTreeMap<u64, Handles>,
    /// The engines that were handed out for the running nodes.
    engines: BTreeMap<u64, Engine>,
    /// The futures from [`Self::spawn`] that have not completed.
    tasks: Vec<Pin<Box<dyn Future<Output = ()>>>>,
}

impl TestCluster {
    /// Starts a cluster of `nodes` nodes, with one partition that is replicated to up to three of them.
    /// `state_machines` is called whenever a node starts.
    pub fn new(nodes: u64, state_machines: impl FnMut(NodeId) -> MachineFactory + 'static) -> TestCluster {
        TestCluster::with(1, nodes, &[], state_machines)
    }

    /// Like [`Self::new`], but with a `seed` that determines all timing, and with `settings`, which are pairs of a
    /// configuration key and its value.
    ///
    /// # Panics
    /// Panics if the configuration is invalid.
    pub fn with(
        seed: u64,
        nodes: u64,
        settings: &[(&str, &str)],
        state_machines: impl FnMut(NodeId) -> MachineFactory + 'static,
    ) -> TestCluster {
        let mut cluster = TestCluster::stopped(seed, nodes, settings, state_machines);
        (1..=nodes).for_each(|id| cluster.start(NodeId(id)));
        cluster
    }

    /// Like [`Self::with`], but starts no node, so that [`Self::config_mut`] also affects the first start.
    #[doc(hidden)]
    pub fn stopped(
        seed: u64,
        nodes: u64,
        settings: &[(&str, &str)],
        state_machines: impl FnMut(NodeId) -> MachineFactory + 'static,
    ) -> TestCluster {
        let world = World::new(seed);
        // Tidelog's own tests change constants through this entry, which is not a key.
        let (hooks, keys): (Vec<_>, Vec<_>) =
            settings.iter().copied().partition(|(name, _)| *name == "test_hooks");
        let config = |id| {
            let builder =
                Config::builder("test").node(id, "/data/node").set("node.create", true).set("node.shards", 1);
            let builder = builder.set("cluster.partitions", 1).set("cluster.replication", nodes.min(3));
            let builder = builder.set("wal.segment_size", "16MiB");
            let builder = (1..=nodes)
                .fold(builder, |builder, member| builder.initial_member(member, world.address(member, PORT)));
            let builder = keys.iter().fold(builder, |builder, (key, value)| builder.set(key, value));
            let mut config = builder.build().unwrap_or_else(|error| panic!("{error}"));
            for (_, hooks) in &hooks {
                config.apply_test_hooks(hooks).unwrap_or_else(|error| panic!("{error}"));
            }
            (id, config)
        };
        let configs = (1..=nodes).map(config).collect();
        let options = ClientOptions::new((1..=nodes).map(|id| world.address(id, PORT)).collect());
        let mut clients = Hosts::new(&world);
        clients.insert(CLIENT_HOST, Driver::new(Box::new(world.boot(CLIENT_HOST)), options));
        TestCluster {
            nodes: Hosts::new(&world),
            world,
            configs,
            failures: BTreeMap::new(),
            state_machines: Box::new(state_machines),
            clients,
            handles: BTreeMap::new(),
            engines: BTreeMap::new(),
            tasks: Vec::new(),
        }
    }

    /// Returns a client of the cluster. Injected faults never disconnect it.
    pub fn client(&self) -> Client {
        self.clients[&CLIENT_HOST].client().clone()
    }

    /// Returns the [`Engine`] of a node, so that your service can run on it unchanged. As on a real node, its handles
    /// forward requests to the leader, and [`tidelog::admin`] accepts it. When the node's process ends, its calls fail,
    /// and you need a new engine after [`Self::start`].
    ///
    /// # Panics
    /// Panics if the node is down.
    pub fn engine(&mut self, node: NodeId) -> Engine {
        let client = self.client_on(node);
        let handles = self.handles.get(&node.0).unwrap_or_else(|| panic!("node {node} is down"));
        let engine = self.engines.entry(node.0).or_insert_with(|| {
            let mut opened = OpenedNode::default();
            opened.address = Some(self.world.address(node.0, PORT));
            // The client's clock keeps running when the node is down, so retries end with an error instead of hanging.
            let engine = handles.engine(client.cluster().backend().clock().clone(), opened);
            let started_alone = self.configs.len() == 1;
            engine.forward_through(
                Box::new(move || Ok((client.cluster(), Box::new(client.clone()) as _))),
                started_alone,
            );
            engine
        });
        engine.clone()
    }

    /// Runs a future in the background whenever the cluster runs, for example to keep up a load during a fault. Pass
    /// the returned future to [`Self::run`] to wait for the result.
    ///
    /// No simulated time passes within a poll. A task that retries in a loop must therefore [`Self::sleep`], because
    /// the calls of a node that is down fail immediately.
    pub fn spawn<F: Future + 'static>(&mut self, task: F) -> impl Future<Output = F::Output> + use<F> {
        let output = Rc::new(Cell::new(None));
        let task_output = Rc::clone(&output);
        self.tasks.push(Box::pin(async move { task_output.set(Some(task.await)) }));
        self.poll_tasks();
        std::future::poll_fn(move |_| output.take().map_or(Poll::Pending, Poll::Ready))
    }

    /// Returns a function whose futures wait for a span of simulated time, for use in [tasks](Self::spawn).
    pub fn sleep(&self) -> impl Fn(Duration) -> Pending<()> + Clone + use<> {
        let clock = self.client().cluster().backend().clock().clone();
        move |time| {
            let clock = clock.clone();
            Pending::from_future(async move {
                clock.sleep(time).await;
                Ok(())
            })
        }
    }

    fn poll_tasks(&mut self) {
        self.tasks.retain_mut(|task| poll_once(task.as_mut()).is_none());
    }

    /// Returns a client that stands for the one with which a node forwards requests. Later network partitions affect it
    /// as they affect its node.
    #[doc(hidden)]
    pub fn client_on(&mut self, node: NodeId) -> Client {
        let host = NODE_CLIENT_HOSTS + node.0;
        let driver = self.clients.entry(host).or_insert_with(|| {
            let options = ClientOptions::new(vec![self.world.address(node.0, PORT)]);
            Driver::new(Box::new(self.world.boot(host)), options)
        });
        driver.client().clone()
    }

    /// Returns the simulated world, for the faults that have no method here.
    #[doc(hidden)]
    pub fn world(&self) -> &World {
        &self.world
    }

    /// Returns a handle to a node's local replica of a partition. The handle is valid until the node stops.
    ///
    /// # Panics
    /// Panics if the node is down.
    pub fn replica(&self, node: NodeId, partition: PartitionId) -> LocalReplica {
        self.config_and_handles(node).1.replica(partition)
    }

    /// Returns the configuration with which a node starts from now on.
    #[doc(hidden)]
    pub fn config_mut(&mut self, node: NodeId) -> &mut Config {
        self.configs.get_mut(&node.0).unwrap_or_else(|| panic!("there is no node {node}"))
    }

    /// Returns the configuration and the handles of a running node.
    #[doc(hidden)]
    pub fn config_and_handles(&self, node: NodeId) -> (&Config, &Handles) {
        let handles = self.nodes.get(&node.0).and_then(|process| process.handles.as_ref());
        (&self.configs[&node.0], handles.unwrap_or_else(|| panic!("node {node} is down")))
    }

    /// Whether the node is running.
    pub fn is_up(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node.0)
    }

    /// Returns the error with which a node exited or failed to start. The error is cleared when the node is started
    /// again.
    pub fn failure(&self, node: NodeId) -> Option<&EngineError> {
        self.failures.get(&node.0)
    }

    /// Runs the cluster until the partition has a leader, and returns that node. If several nodes consider themselves
    /// the leader, returns the one with the highest generation.
    pub fn leader(&mut self, partition: PartitionId) -> NodeId {
        self.until(|cluster| {
            let leaderships =
                cluster.nodes.keys().filter_map(|id| cluster.replica(NodeId(*id), partition).leadership());
            leaderships
                .filter(|leadership| leadership.role == Role::Leader)
                .max_by_key(|leadership| leadership.generation)?
                .leader
        })
    }

    /// Runs the cluster until the future is ready.
    ///
    /// # Panics
    /// Panics if the future is not ready after ten simulated minutes.
    pub fn run<T>(&mut self, future: impl IntoFuture<Output = T>) -> T {
        let mut future = std::pin::pin!(future.into_future());
        self.until(|_| poll_once(future.as_mut()))
    }

    /// Runs the cluster until `check` returns a value. It is called after each simulation step.
    ///
    /// # Panics
    /// Panics if `check` has not returned a value after ten simulated minutes.
    pub fn until<T>(&mut self, mut check: impl FnMut(&TestCluster) -> Option<T>) -> T {
        let mut value = None;
        let Ok(_) = self.wait_for(self.deadline_after(RUN_TIMEOUT), |cluster| {
            value = check(cluster);
            value.is_some()
        });
        value.unwrap_or_else(|| {
            panic!("timed out after ten simulated minutes. Nodes that have exited: {:?}", self.failures)
        })
    }

    /// Runs the cluster for the given amount of simulated time.
    pub fn run_for(&mut self, time: Duration) {
        let Ok(_) = self.step_until(self.deadline_after(time), |_| false);
    }

    /// Kills the process of a node. Its state machines are dropped.
    pub fn kill(&mut self, node: NodeId) {
        self.nodes.kill(node.0);
        self.on_exit(node.0, Ok(()));
    }

    fn on_exit(&mut self, node: u64, outcome: Result<(), EngineError>) {
        self.engines.remove(&node);
        if let Some(handles) = self.handles.remove(&node) {
            handles.report_exit(outcome);
        }
    }

    /// Simulates a power loss on a node. Any subset of the writes that were not fsynced may survive on its disk.
    pub fn cut_power(&mut self, node: NodeId) {
        self.nodes.cut_power(node.0);
        self.on_exit(node.0, Ok(()));
    }

    /// Starts a node, unless it is already running. If it fails to start, [`Self::failure`] returns the error.
    pub fn start(&mut self, node: NodeId) {
        if self.is_up(node) {
            return;
        }
        let mut io = self.world.boot(node.0);
        let options = Options::from(&self.configs[&node.0]);
        let net =
            NetOptions { election_timeout: options.replication.election_timeout, ..net_options(&options) };
        let (sender, commands) = command_channel(options.limits.inbox, io.waker());
        let handles = sender.handles().seeded(io.random());
        let state_machines = (self.state_machines)(node);
        self.failures.remove(&node.0);
        let mut process = SimProcess { shards: Vec::new(), handles: Some(handles.clone()) };
        match process.open_shard(
            Box::new(io),
            options,
            Box::new(NetTransport::new(net)),
            commands,
            state_machines,
        ) {
            Ok(()) => {
                self.nodes.insert(node.0, process);
                self.engines.remove(&node.0);
                self.handles.insert(node.0, handles);
            }
            Err(error) => drop(self.failures.insert(node.0, error)),
        }
    }

    /// Moves the client away from all nodes, so that each of its round trips takes this much longer.
    pub fn set_client_round_trip(&self, round_trip: Duration) {
        let shape = tidelog_sim::LinkShape { round_trip, ..Default::default() };
        self.configs.keys().for_each(|node| self.world.shape_link(CLIENT_HOST, *node, shape));
    }

    /// Disconnects a node from all other nodes.
    pub fn isolate(&self, node: NodeId) {
        self.configs
            .keys()
            .filter(|other| **other != node.0)
            .for_each(|other| self.partition(node, NodeId(*other)));
    }

    /// Disconnects two nodes from each other.
    pub fn partition(&self, first: NodeId, second: NodeId) {
        self.world.partition(first.0, second.0);
        for (host, node) in [(NODE_CLIENT_HOSTS + first.0, second), (NODE_CLIENT_HOSTS + second.0, first)] {
            if self.clients.contains_key(&host) {
                self.world.partition(host, node.0);
            }
        }
    }

    /// Restores all network links.
    pub fn heal(&self) {
        self.world.heal_all();
    }

    /// Gives a node an empty disk, and runs the cluster until the node has its replicas again.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Admin::replace`].
    pub fn replace(&mut self, node: NodeId) -> Result<(), Error> {
        self.cut_power(node);
        let replacement = self.begin_replacement(node);
        self.run(replacement).map(drop)
    }

    /// Starts a new node, and runs the cluster until that node is a member. It then gets its share of the replicas in
    /// the background.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Admin::add`].
    pub fn add(&mut self, node: NodeId) -> Result<(), Error> {
        let address = self.start_joining(node);
        self.run(Admin::new(self.client()).add(node, address)).map(drop)
    }

    /// Starts a new node with the settings of node 1. Returns the address at which it waits until it is admitted, as by
    /// [`Admin::add`].
    ///
    /// # Panics
    /// Panics if the cluster already has a node with this id.
    pub fn start_joining(&mut self, node: NodeId) -> Address {
        assert!(!self.configs.contains_key(&node.0), "the cluster already has a node {node}");
        let address = self.world.address(node.0, PORT);
        let mut config = self.configs[&1].clone().join([self.world.address(1, PORT).into()]);
        (config.node.id, config.node.listen) = (node, Some(address.into()));
        self.configs.insert(node.0, config);
        self.start(node);
        address.into()
    }

    /// Restarts a stopped node with an empty disk, and requests that the cluster admit it as a replacement.
    pub(crate) fn begin_replacement(
        &mut self,
        node: NodeId,
    ) -> Pending<tidelog_client::placement::NodeProgress> {
        self.world.wipe(node.0);
        self.configs.entry(node.0).and_modify(|config| config.joins = true);
        self.start(node);
        Admin::new(self.client()).replace(node, self.world.address(node.0, PORT).into())
    }

    /// Returns the simulated timestamp, in nanoseconds, that is `time` from now.
    pub(crate) fn deadline_after(&self, time: Duration) -> u64 {
        self.world.now().saturating_add(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX))
    }
}

#[doc(hidden)]
impl EventLoop for TestCluster {
    type Error = Infallible;

    fn world(&self) -> &World {
        &self.world
    }

    fn visit_hosts(&self, visit: &mut dyn FnMut(&dyn HostSet)) {
        visit(&self.clients);
        visit(&self.nodes);
    }

    fn on_event(&mut self, event: SimEvent) -> Result<(), Infallible> {
        self.clients.handle_event(event);
        match self.nodes.handle_event(event) {
            Some((node, NodeExit::Failed(error))) => {
                self.on_exit(node, Err(error.clone()));
                self.failures.insert(node, error);
            }
            Some((node, NodeExit::Stopped)) => self.on_exit(node, Ok(())),
            None => {}
        }
        self.poll_tasks();
        Ok(())
    }
}

/// Polls a future once.
pub(crate) fn poll_once<F: Future + ?Sized>(future: Pin<&mut F>) -> Option<F::Output> {
    match future.poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => Some(value),
        Poll::Pending => None,
    }
}
