//! A test harness that runs complete nodes and their clients in the simulator. Each runs on a simulated machine, and is
//! identified by that machine's ID.
//!
//! Logs are created, altered and deleted by commands to the consistent core.

use crate::common::{MS, PORT, SECOND};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidelog::config::{Config, InitialMember};
use tidelog::internal::{Node, Options};
use tidelog_connection::LayerFactory;
use tidelog_io::Wait;
use tidelog_metadata::{
    Command, LogInfo, LogRejection, LogSpec, LogView, Outcome, PartitionMap, Query, QueryResponse,
};
use tidelog_net::client::wire::ClientRequest;
use tidelog_net::client::{ClientOptions, Error};
use tidelog_net::internal::{Limits, Security};
use tidelog_protocol::{ConsistencyLevel, Description, Operation, PartitionStatus, Reply, Request};
use tidelog_sim::{SimEvent, World};
use tidelog_testing::internal::{BareClient, EventLoop, HostSet, Hosts, NodeExit, SimProcess, net_options};
use tidelog_types::{LogId, NodeId, PartitionId};

/// The simulated machine of the first client. Further clients get the following IDs.
pub(crate) const CLIENT: u64 = 9;
/// The timeout of a wait, in simulated nanoseconds.
const WAIT_TIMEOUT_NS: u64 = 60 * SECOND;

pub(crate) struct Cluster {
    pub(crate) world: World,
    /// The number of initial members.
    node_count: u64,
    nodes: Hosts<SimProcess>,
    /// The nodes whose disks were erased. When they boot, they ask to join the cluster instead of bootstrapping it.
    pub(crate) wiped: BTreeSet<u64>,
    /// The security settings of each node. Like `seeds` and `limits`, they take effect when a node next boots.
    pub(crate) security: BTreeMap<u64, Security>,
    /// The addresses of other nodes that a booting node contacts, in addition to the configured members.
    pub(crate) seeds: Vec<tidelog_types::Address>,
    pub(crate) limits: Option<Limits>,
    clients: Hosts<BareClient>,
    /// The simulated machine of the active client, which sends all requests.
    active_client: u64,
    last_log_id: u128,
}

impl EventLoop for Cluster {
    type Error = (u64, NodeExit);

    fn world(&self) -> &World {
        &self.world
    }

    fn visit_hosts(&self, visit: &mut dyn FnMut(&dyn HostSet)) {
        visit(&self.nodes);
        visit(&self.clients);
    }

    fn on_event(&mut self, event: SimEvent) -> Result<(), (u64, NodeExit)> {
        self.clients.handle_event(event);
        self.nodes.handle_event(event).map_or(Ok(()), Err)
    }
}

impl Cluster {
    /// Starts the nodes 1 to `node_count`, and waits until the consistent core and the log `default` have leaders. That
    /// log then has one record.
    pub(crate) fn start(seed: u64, node_count: u64) -> Cluster {
        Cluster::start_with(seed, node_count, BTreeMap::new(), None)
    }

    /// Like `start`, but with security settings for each node, and with the TLS credentials of the first client.
    pub(crate) fn start_with(
        seed: u64,
        node_count: u64,
        security: BTreeMap<u64, Security>,
        tls: Option<Arc<dyn LayerFactory>>,
    ) -> Cluster {
        let world = World::new(seed);
        let mut cluster = Cluster {
            nodes: Hosts::new(&world),
            clients: Hosts::new(&world),
            world,
            node_count,
            wiped: BTreeSet::new(),
            security,
            seeds: Vec::new(),
            limits: None,
            active_client: CLIENT,
            last_log_id: 0,
        };
        cluster.connect(tls);
        (1..=node_count).for_each(|node| cluster.boot(node));
        cluster.append(PartitionId(0), "first").unwrap();
        cluster.log("default").unwrap();
        cluster
    }

    /// Starts another client and makes it the active client. Returns its simulated machine.
    pub(crate) fn connect(&mut self, tls: Option<Arc<dyn LayerFactory>>) -> u64 {
        let mut options =
            ClientOptions::new((1..=self.node_count).map(|node| self.world.address(node, PORT)).collect());
        options.tls = tls;
        // The first client's requests time out after 30 seconds, and those of later clients after 3 seconds.
        let timeout = Duration::from_nanos(WAIT_TIMEOUT_NS / if self.clients.is_empty() { 2 } else { 20 });
        self.active_client = CLIENT + self.clients.len() as u64;
        let client = BareClient::new(Box::new(self.world.boot(self.active_client)), options.timeout(timeout));
        self.clients.insert(self.active_client, client);
        self.active_client
    }

    /// Makes the client on `machine` the active client. Returns the machine of the previous one.
    pub(crate) fn act_as(&mut self, machine: u64) -> u64 {
        std::mem::replace(&mut self.active_client, machine)
    }

    fn node(&self, node: u64) -> &Node {
        self.nodes[&node].node()
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = u64> {
        self.nodes.keys().copied()
    }

    pub(crate) fn status(&self, node: u64) -> tidelog::status::NodeStatus {
        self.node(node).status()
    }

    /// Returns a node's peer allowlist: the members that it accepts, with the keys of their data directories.
    pub(crate) fn allowlist(&self, node: u64) -> &tidelog::internal::peer_allowlist::PeerAllowlist {
        self.node(node).shard().addresses().allowlist()
    }

    /// Starts a node's process on whatever its disk contains.
    pub(crate) fn boot(&mut self, node: u64) {
        let mut config = Config::single("/data/node");
        config.apply_profile("tiny").unwrap();
        config.node.id = NodeId(node);
        let member = |node| InitialMember::new(NodeId(node), vec![self.world.address(node, PORT)]);
        config.cluster.nodes = (1..=self.node_count.max(node)).map(member).collect();
        config.cluster.replication = config.cluster.nodes.len();
        let options = Options { shards: 1, joins: self.wiped.contains(&node), ..Options::from(&config) };
        let mut network_options = net_options(&options);
        network_options.limits = self.limits.clone().unwrap_or(network_options.limits);
        (network_options.security, network_options.seeds) =
            (self.security.get(&node).cloned().unwrap_or_default(), self.seeds.clone());
        self.nodes.insert(
            node,
            SimProcess::server(Box::new(self.world.boot(node)), options, network_options).unwrap(),
        );
    }

    /// Returns the number of payload bytes that a node's WAL has written, and how many of them it had to copy.
    pub(crate) fn payload_bytes(&self, node: u64) -> (u64, u64) {
        let stats = self.node(node).shard().wal().unwrap().stats();
        (stats.payload_bytes, stats.copied_bytes)
    }

    /// Simulates a power loss on the node's machine. The clients' connections are reset, so that the next append has a
    /// known outcome.
    pub(crate) fn crash(&mut self, node: u64) {
        self.clients.keys().for_each(|client| self.world.break_connections(*client, node));
        self.nodes.cut_power(node);
        self.run_until(10 * MS, |_| false);
    }

    /// Crashes the node and erases its disk. On its next boot, the node requests to join the cluster.
    pub(crate) fn wipe(&mut self, node: u64) {
        self.crash(node);
        self.world.wipe(node);
        self.wiped.insert(node);
    }

    /// Runs until the condition holds, for at most `limit_ns`. Returns whether it holds.
    pub(crate) fn run_until(&mut self, limit_ns: u64, condition: impl FnMut(&Cluster) -> bool) -> bool {
        self.wait_for(self.world.now() + limit_ns, condition).expect("no node exits by itself")
    }

    #[track_caller]
    pub(crate) fn until(&mut self, description: &str, condition: impl FnMut(&Cluster) -> bool) {
        assert!(self.run_until(WAIT_TIMEOUT_NS, condition), "still waiting for {description}");
    }

    /// Sends all requests at once, and returns their results in order.
    pub(crate) fn request_all(
        &mut self,
        requests: impl Iterator<Item = ClientRequest>,
    ) -> Vec<Result<Reply, Error>> {
        let client = self.clients.get_mut(&self.active_client).unwrap();
        // An idle client's clock still shows the time of its last tick. Run another tick first, because the requests'
        // timeouts would otherwise start in the past.
        client.tick(Wait::No);
        let mut count = 0;
        for request in requests {
            assert!(client.submit(request, count as u64), "the client has room for the request");
            count += 1;
        }
        self.world.sleep_until(self.active_client, client.tick(Wait::No));
        self.until("the responses", |cluster| {
            cluster.clients[&cluster.active_client].finished.len() == count
        });
        let finished = &mut self.clients.get_mut(&self.active_client).unwrap().finished;
        finished.sort_by_key(|request| request.tag);
        finished.drain(..).map(|request| request.result).collect()
    }

    pub(crate) fn request(&mut self, request: ClientRequest) -> Result<Reply, Error> {
        self.request_all([request].into_iter()).remove(0)
    }

    /// Sends commands that create, alter or delete logs concurrently, and retries any command whose outcome is unknown.
    pub(crate) fn execute_all(&mut self, commands: &[Command]) -> Vec<Result<LogInfo, LogRejection>> {
        let results = self.request_all(commands.iter().map(ClientRequest::command));
        let outcome = |(result, command): (_, &Command)| match result {
            Ok(Reply::Appended { results, .. }) if let Ok(result) = results.last() => {
                match Outcome::decode(&result) {
                    Some(Outcome::Log(log)) => Ok(log.info),
                    Some(Outcome::LogRejected(rejection)) => Err(rejection),
                    other => panic!("unexpected outcome of a log command: {other:?}"),
                }
            }
            Err(Error::Unknown { .. }) => self.execute(command.clone()),
            other => panic!("unexpected response to a log command: {other:?}"),
        };
        results.into_iter().zip(commands).map(outcome).collect()
    }

    pub(crate) fn execute(&mut self, command: Command) -> Result<LogInfo, LogRejection> {
        self.execute_all(&[command]).remove(0)
    }

    /// Returns a command that creates a log with a new ID.
    pub(crate) fn create_log_command(&mut self, name: &str, spec: LogSpec) -> Command {
        self.last_log_id += 1;
        Command::create_log(LogId(self.last_log_id), name, spec)
    }

    /// Creates a log with one partition.
    pub(crate) fn create_log(&mut self, name: &str) -> (LogId, PartitionId) {
        let command = self.create_log_command(name, LogSpec::default());
        let log = self.execute(command).unwrap();
        (log.id, log.partitions.get(0).unwrap())
    }

    /// Deletes a log, and waits until the consistent core has removed it.
    pub(crate) fn delete_log(&mut self, log: LogId) {
        self.execute(Command::DeleteLog { log, force: false }).unwrap();
        assert_eq!(self.wait_until_settled(log), None);
    }

    /// Queries the consistent core about a log. Returns `None` if the query has no result within a second, and
    /// `Some(None)` if the log does not exist.
    fn query(&mut self, query: &Query) -> Option<Option<LogView>> {
        let request = ClientRequest::query(PartitionId::CORE, query.encode(), ConsistencyLevel::Linearizable);
        let Ok(Reply::QueryResult { result: response }) =
            self.request(request.wait_for_result(Duration::from_secs(1)))
        else {
            panic!("expected a query result")
        };
        QueryResponse::decode(&response).map(|response| {
            if let QueryResponse::Log(log) = response { log } else { panic!("expected a log") }
        })
    }

    pub(crate) fn log(&mut self, name: &str) -> Option<LogView> {
        self.query(&Query::Log(name.into())).unwrap()
    }

    /// Waits until all partitions of a log have applied its latest change. Returns `None` if the log no longer exists.
    pub(crate) fn wait_until_settled(&mut self, log: LogId) -> Option<LogInfo> {
        (0..60)
            .find_map(|_| self.query(&Query::WaitUntilSettled(log)))
            .expect("the log settles")
            .map(|log| log.info)
    }

    /// Appends a record, and returns its offset.
    pub(crate) fn append(&mut self, partition: PartitionId, record: &'static str) -> Result<u64, Error> {
        let Reply::Appended { offsets, .. } = self.request(ClientRequest::append(partition, record))? else {
            panic!("expected the reply to an append")
        };
        Ok(offsets.start.0)
    }

    pub(crate) fn describe(&mut self, partition: PartitionId) -> Description {
        let request = ClientRequest::new(Request::operate(partition, Operation::Describe));
        let Ok(Reply::Described(description)) = self.request(request) else {
            panic!("expected the partition's description")
        };
        *description
    }

    /// Returns the partitions that have a replica on the node.
    pub(crate) fn partitions(&self, node: u64) -> Vec<PartitionId> {
        self.node(node).shard().partitions().collect()
    }

    /// Returns the status of a node's replica of the partition, if it has one.
    pub(crate) fn replica(&self, node: u64, partition: PartitionId) -> Option<PartitionStatus> {
        self.node(node).status().partitions.into_iter().find(|replica| replica.partition == partition)
    }

    /// Returns a node's copy of the partition map, which says where each partition's replicas are.
    pub(crate) fn map(&self, node: u64) -> Option<&PartitionMap> {
        self.node(node).shard().partition_map()
    }
}
