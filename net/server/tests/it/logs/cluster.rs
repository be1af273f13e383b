//! Whole nodes and their clients in a simulated world.

use crate::common::{MS, PORT, SECOND};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidelog::config::{Config, InitialMember};
use tidelog::internal::{Node, Options};
use tidelog_connection::LayerFactory;
use tidelog_io::Wait;
use tidelog_metadata::{
    Answer, Command, LogInfo, LogRefusal, LogSpec, LogView, Outcome, PartitionMap, Query,
};
use tidelog_net::client::wire::ClientRequest;
use tidelog_net::client::{ClientOptions, Error};
use tidelog_net::internal::{Limits, Security};
use tidelog_protocol::{Description, Level, Operation, PartitionStatus, Reply, Request};
use tidelog_sim::World;
use tidelog_testing::internal::{BareClient, SimNodes, SimProcess, net_options};
use tidelog_types::{LogId, NodeId, PartitionId};

pub(crate) const CLIENT: u64 = 9;
/// The longest wait, in simulated nanoseconds.
const PATIENCE: u64 = 60 * SECOND;

pub(crate) struct Cluster {
    pub(crate) world: World,
    size: u64,
    nodes: SimNodes,
    pub(crate) wiped: BTreeSet<u64>,
    /// The settings and the seeds of the next starts.
    pub(crate) security: BTreeMap<u64, Security>,
    pub(crate) seeds: Vec<tidelog_types::Address>,
    pub(crate) limits: Option<Limits>,
    clients: BTreeMap<u64, BareClient>,
    /// The machine of the client that makes the requests.
    client: u64,
    last_log: u128,
}

impl Cluster {
    /// Starts the nodes 1 to `size`, and waits until the core and the log `default` have leaders.
    pub(crate) fn start(seed: u64, size: u64) -> Cluster {
        Cluster::start_with(seed, size, BTreeMap::new(), None)
    }

    pub(crate) fn start_with(
        seed: u64,
        size: u64,
        security: BTreeMap<u64, Security>,
        tls: Option<Arc<dyn LayerFactory>>,
    ) -> Cluster {
        let (world, (wiped, seeds, clients)) = (World::new(seed), Default::default());
        let nodes = SimNodes::new(&world);
        let mut cluster = Cluster {
            world,
            size,
            nodes,
            wiped,
            security,
            seeds,
            limits: None,
            clients,
            client: CLIENT,
            last_log: 0,
        };
        cluster.connect(tls);
        (1..=size).for_each(|node| cluster.boot(node));
        cluster.append(PartitionId(0), "first").unwrap();
        cluster.log("default").unwrap();
        cluster
    }

    /// Starts a further client, which makes the next requests. Returns its machine.
    pub(crate) fn connect(&mut self, tls: Option<Arc<dyn LayerFactory>>) -> u64 {
        let mut options =
            ClientOptions::new((1..=self.size).map(|node| self.world.address(node, PORT)).collect());
        options.tls = tls;
        let timeout = Duration::from_nanos(PATIENCE / if self.clients.is_empty() { 2 } else { 20 });
        self.client = CLIENT + self.clients.len() as u64;
        let client = BareClient::new(Box::new(self.world.node(self.client)), options.timeout(timeout));
        self.clients.insert(self.client, client);
        self.client
    }

    /// Lets the client on a machine make the next requests. Returns the one that did so before.
    pub(crate) fn act_as(&mut self, machine: u64) -> u64 {
        std::mem::replace(&mut self.client, machine)
    }

    fn node(&self, node: u64) -> &Node {
        self.nodes.running[&node].node()
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = u64> {
        self.nodes.running.keys().copied()
    }

    pub(crate) fn status(&self, node: u64) -> tidelog::status::NodeStatus {
        self.node(node).status()
    }

    pub(crate) fn roster(&self, node: u64) -> &tidelog::internal::roster::Roster {
        self.node(node).shard().addresses().roster()
    }

    pub(crate) fn boot(&mut self, node: u64) {
        let mut config = Config::single("/data/node");
        config.apply_profile("tiny").unwrap();
        config.node.id = NodeId(node);
        let member = |node| InitialMember::new(NodeId(node), vec![self.world.address(node, PORT)]);
        config.cluster.nodes = (1..=self.size.max(node)).map(member).collect();
        config.cluster.replication = config.cluster.nodes.len();
        let options = Options { shards: 1, joins: self.wiped.contains(&node), ..Options::from(&config) };
        let mut net = net_options(&options);
        net.limits = self.limits.clone().unwrap_or(net.limits);
        (net.security, net.seeds) =
            (self.security.get(&node).cloned().unwrap_or_default(), self.seeds.clone());
        self.nodes
            .running
            .insert(node, SimProcess::server(Box::new(self.world.node(node)), options, net).unwrap());
    }

    /// The payload bytes that a node's WAL has written, and how many of them it has copied.
    pub(crate) fn payload_bytes(&self, node: u64) -> (u64, u64) {
        let stats = self.node(node).shard().wal().unwrap().stats();
        (stats.payload_bytes, stats.copied_bytes)
    }

    /// The node's machine loses its power. The client notices that, so its next append has a known outcome.
    pub(crate) fn crash(&mut self, node: u64) {
        self.clients.keys().for_each(|client| self.world.break_connections(*client, node));
        self.nodes.cut_power(node);
        self.run_until(10 * MS, |_| false);
    }

    /// The node loses its disk. At its next start it asks to join.
    pub(crate) fn wipe(&mut self, node: u64) {
        self.crash(node);
        self.world.wipe(node);
        self.wiped.insert(node);
    }

    /// Runs until the condition holds, for at most `limit_ns`. Returns whether it holds.
    pub(crate) fn run_until(&mut self, limit_ns: u64, mut met: impl FnMut(&Cluster) -> bool) -> bool {
        let end = self.world.now() + limit_ns;
        while !met(self) {
            if !self.nodes.step(end, &mut |id| self.clients.get_mut(&id)?.turn(Wait::No)).unwrap() {
                return false;
            }
        }
        true
    }

    #[track_caller]
    pub(crate) fn until(&mut self, what: &str, met: impl FnMut(&Cluster) -> bool) {
        assert!(self.run_until(PATIENCE, met), "still waiting for {what}");
    }

    /// Sends all requests at once, and returns their results in order.
    pub(crate) fn ask_all(
        &mut self,
        requests: impl Iterator<Item = ClientRequest>,
    ) -> Vec<Result<Reply, Error>> {
        let client = self.clients.get_mut(&self.client).unwrap();
        // The clock of an idle client is that of its last turn.
        client.turn(Wait::No);
        let mut count = 0;
        for request in requests {
            assert!(client.submit(request, count as u64), "room");
            count += 1;
        }
        self.world.sleep_until(self.client, client.turn(Wait::No));
        self.until("the answers", |cluster| cluster.clients[&cluster.client].done.len() == count);
        let done = &mut self.clients.get_mut(&self.client).unwrap().done;
        done.sort_by_key(|done| done.tag);
        done.drain(..).map(|done| done.result).collect()
    }

    pub(crate) fn ask(&mut self, request: ClientRequest) -> Result<Reply, Error> {
        self.ask_all([request].into_iter()).remove(0)
    }

    /// Sends commands for logs at once. Those whose outcomes are unknown are sent again.
    pub(crate) fn order_all(&mut self, commands: &[Command]) -> Vec<Result<LogInfo, LogRefusal>> {
        let results = self.ask_all(commands.iter().map(ClientRequest::command));
        let outcome = |(result, command): (_, &Command)| match result {
            Ok(Reply::Appended { result: Ok(result), .. }) => match Outcome::decode(&result) {
                Some(Outcome::Log(log)) => Ok(log.info),
                Some(Outcome::LogRefused(refusal)) => Err(refusal),
                other => panic!("{other:?}"),
            },
            Err(Error::Unknown { .. }) => self.order(command.clone()),
            other => panic!("{other:?}"),
        };
        results.into_iter().zip(commands).map(outcome).collect()
    }

    pub(crate) fn order(&mut self, command: Command) -> Result<LogInfo, LogRefusal> {
        self.order_all(&[command]).remove(0)
    }

    pub(crate) fn creation(&mut self, name: &str, spec: LogSpec) -> Command {
        self.last_log += 1;
        Command::create_log(LogId(self.last_log), name, spec)
    }

    /// Creates a log with one partition.
    pub(crate) fn create(&mut self, name: &str) -> (LogId, PartitionId) {
        let command = self.creation(name, LogSpec::default());
        let log = self.order(command).unwrap();
        (log.id, log.partitions.get(0).unwrap())
    }

    /// Deletes a log, and waits until the core has forgotten it.
    pub(crate) fn delete(&mut self, log: LogId) {
        self.order(Command::DeleteLog { log, force: false }).unwrap();
        assert_eq!(self.settled(log), None);
    }

    fn query(&mut self, query: &Query) -> Option<Option<LogView>> {
        let request = ClientRequest::query(PartitionId::CORE, query.encode(), Level::Linearizable);
        let Ok(Reply::Answer { answer }) = self.ask(request.wait_for_answer(Duration::from_secs(1))) else {
            panic!()
        };
        Answer::decode(&answer).map(|answer| if let Answer::Log(log) = answer { log } else { panic!() })
    }

    pub(crate) fn log(&mut self, name: &str) -> Option<LogView> {
        self.query(&Query::Log(name.into())).unwrap()
    }

    /// Waits until no partition of a log is pending.
    pub(crate) fn settled(&mut self, log: LogId) -> Option<LogInfo> {
        (0..60).find_map(|_| self.query(&Query::Settled(log))).expect("the log settles").map(|log| log.info)
    }

    /// Appends a record, and returns its offset.
    pub(crate) fn append(&mut self, partition: PartitionId, record: &'static str) -> Result<u64, Error> {
        let Reply::Appended { offsets, .. } = self.ask(ClientRequest::append(partition, record))? else {
            panic!()
        };
        Ok(offsets.start.0)
    }

    pub(crate) fn describe(&mut self, partition: PartitionId) -> Description {
        let request = ClientRequest::new(Request::operate(partition, Operation::Describe));
        let Ok(Reply::Described(description)) = self.ask(request) else { panic!("no description") };
        *description
    }

    /// The partitions of which a node has replicas.
    pub(crate) fn partitions(&self, node: u64) -> Vec<PartitionId> {
        self.node(node).shard().partitions().collect()
    }

    pub(crate) fn replica(&self, node: u64, partition: PartitionId) -> Option<PartitionStatus> {
        self.node(node).status().partitions.into_iter().find(|replica| replica.partition == partition)
    }

    /// A node's copy of the partition map.
    pub(crate) fn map(&self, node: u64) -> Option<&PartitionMap> {
        self.node(node).shard().partition_map()
    }
}
