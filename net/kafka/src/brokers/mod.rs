//! [`Brokers`] tells the request handlers which brokers exist and which of them leads each partition, and tells the
//! connections when to close.
//!
//! The decisions are made by [`BrokerView`], which does no I/O. This module feeds it: it watches the local node, probes
//! the shards of the other nodes, and asks the consistent core for the current version of the catalog.

mod addresses;
mod peers;
mod view;

use crate::listener::Listener;
use crate::lock;
use crate::node::{CORE_TIMEOUT, LocalNode, VERSION_QUERY, catalog_version};
use crate::signal::Signal;
use crate::wire::messages::metadata::Broker;
use addresses::Addresses;
use futures_channel::oneshot;
use futures_util::future::{LocalBoxFuture, join_all, join5, select_ok};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidelog_metadata::{PartitionMap, QueryResponse};
use tidelog_node::reads::Target;
use tidelog_node::{ConsistencyLevel, Error, NodeId, Partition, PartitionId, Pending};
use tidelog_protocol::{Host, NodeStatus, Read, Reply, Request, Routes, Until, WaitPolicy};
use tidelog_types::Address;
use view::{Answers, Availability, BrokerView, FAULT_TIMEOUT_MIN, LocalState};

/// The interval between the view's ticks. A round of probes lasts as long, plus `INTERVAL_PER_PROBE` for each probe,
/// and four times as long while no client is connected.
const TICK: Duration = Duration::from_millis(200);
const INTERVAL_PER_PROBE: Duration = Duration::from_millis(5);
/// The interval between the ticks while connections wait for the broker to start.
const STARTING_TICK: Duration = Duration::from_millis(10);
/// The pause between two rounds of requests for the peers' listeners. It grows with the number of peers, because a
/// status costs a node much more than a probe.
const LISTENERS_PAUSE: Duration = Duration::from_secs(2);
const LISTENERS_PAUSE_PER_PEER: Duration = Duration::from_millis(200);

pub(crate) struct Brokers {
    view: Mutex<BrokerView>,
    addresses: Mutex<Addresses>,
    /// Raised when all connections must be closed.
    must_close: Signal,
}

/// Returns the broker ID of a node, or -1 if the node ID does not fit into Kafka's 31 bits. Such a node has no gateway.
pub(crate) fn broker_id(node: NodeId) -> i32 {
    node.0.try_into().unwrap_or(-1)
}

impl Brokers {
    pub(crate) fn new(local_node: NodeId, election_timeout: Duration) -> Brokers {
        Brokers {
            view: Mutex::new(BrokerView::new(local_node, election_timeout)),
            addresses: Mutex::new(Addresses::new(local_node)),
            must_close: Signal::default(),
        }
    }

    /// Returns the number of nodes in the cluster, including unreachable ones.
    pub(crate) fn count(&self) -> usize {
        lock(&self.view).peers.hosts().count()
    }

    /// Whether the shard that holds a partition on another node answers this node's probes.
    pub(crate) fn is_reachable(&self, node: NodeId, partition: PartitionId) -> bool {
        lock(&self.view).peers.answers(node, partition)
    }

    /// Waits while the broker is starting. Returns a future that completes when the connection must be closed, or
    /// `None` if the broker is unavailable.
    pub(crate) async fn admit(&self, local_node: &LocalNode) -> Option<oneshot::Receiver<()>> {
        while lock(&self.view).availability() == Availability::Starting {
            local_node.time.sleep(STARTING_TICK).await;
        }
        // The connection is registered before the check, so that it cannot miss a change in between.
        let receiver = self.must_close.subscribe();
        (lock(&self.view).availability() == Availability::Serving).then_some(receiver)
    }

    /// Calls `describe` with the brokers and leaders to report to the clients of `listener`. Other requests for
    /// metadata wait for the call.
    pub(crate) fn with_layout<T>(
        &self,
        local_node: &LocalNode,
        listener: &Listener,
        map: &PartitionMap,
        describe: impl FnOnce(&Layout<'_>) -> T,
    ) -> T {
        let view = lock(&self.view);
        let answers = view.answers(map, local_node.known_leader(PartitionId::CORE));
        let brokers = answers.hosts().filter_map(|Host { node, address, .. }| {
            let address = lock(&self.addresses).get(&listener.settings, *node, address)?;
            let host = address.host();
            let rack = map.nodes().zone(*node).map(String::from);
            Some((*node, Broker { id: broker_id(*node), host, port: address.port().into(), rack }))
        });
        let brokers = brokers.collect();
        describe(&Layout { local_node, map, answers, brokers })
    }

    /// Keeps the view up to date. Never returns. The tasks are separate, because any of their requests may hang.
    pub(crate) async fn run(&self, local_node: &LocalNode, connections: &AtomicUsize) {
        let probe_peers = self.probe_peers(local_node, connections);
        let learn_listeners = self.learn_listeners(local_node);
        join5(
            self.tick(local_node),
            self.list_hosts(local_node),
            probe_peers,
            self.query_core(local_node),
            learn_listeners,
        )
        .await;
    }

    /// Ticks the view with the state of the local node, and acts on its decisions.
    async fn tick(&self, local_node: &LocalNode) {
        loop {
            let map = local_node.catalog().map;
            let reports = local_node.handles.reports();
            let core = local_node.handles.replica(PartitionId::CORE).watermarks();
            let local = LocalState {
                map: &map,
                shard_progress: &Vec::from_iter(reports.iter().map(|report| report.uptime_ms)),
                has_applied_core_log: core.applied >= core.durable,
                leading_shards: &|| local_node.leading_shards(&map),
            };
            let (previous, availability, hung_shards) = {
                let mut view = lock(&self.view);
                let previous = view.availability();
                view.tick(local_node.now(), &local);
                (previous, view.availability(), view.hung_shards())
            };
            // Any connection may be waiting for a shard that has just hung. Later requests are rejected at once.
            let has_new_hang = !hung_shards.is_subset_of(local_node.replace_hung_shards(hung_shards));
            if has_new_hang || matches!(availability, Availability::Unavailable(_)) {
                self.must_close.raise();
            }
            match (previous, availability) {
                (_, Availability::Unavailable(fault)) if previous != availability => {
                    tracing::warn!("{fault}, so it closes the connections of Kafka clients");
                }
                (Availability::Unavailable(_), Availability::Serving) => {
                    tracing::info!("this node serves Kafka clients again");
                }
                _ if has_new_hang => {
                    tracing::warn!("a shard is not responding, so Kafka clients must reconnect")
                }
                _ => {}
            }
            local_node
                .time
                .sleep(if availability == Availability::Starting { STARTING_TICK } else { TICK })
                .await;
        }
    }

    /// Keeps copying the list of the cluster's nodes from the local node. If a request fails, the previous list stays.
    async fn list_hosts(&self, local_node: &LocalNode) {
        // Routes come in pages of partitions. The page with this ID is empty, so the shard only has to list the nodes.
        let no_partition = local_node.handles.replica(PartitionId(u64::MAX - 1));
        loop {
            if let Ok(routes) = request_routes(&no_partition).await {
                lock(&self.view).peers.set_hosts(&routes.hosts);
            }
            local_node.time.sleep(TICK).await;
        }
    }

    async fn probe_peers(&self, local_node: &LocalNode, connections: &AtomicUsize) {
        let mut responses = FuturesUnordered::new();
        while !lock(&self.view).peers.knows_hosts() {
            local_node.time.sleep(STARTING_TICK).await;
        }
        loop {
            let map = local_node.catalog().map;
            let probes = lock(&self.view).peers.begin_round(&map);
            for peers::Probe { id, address, partition } in probes {
                let shard = local_node.cluster.partition_by_id(partition).at(Target::Address(address));
                responses
                    .push(request_routes(&shard.within(FAULT_TIMEOUT_MIN)).map(move |routes| (id, routes)));
            }
            let receive_responses = async {
                while let Some((id, routes)) = responses.next().await {
                    lock(&self.view).peers.record(id, routes.ok());
                }
                // Only the timeout ends a round, even if all responses have arrived.
                std::future::pending::<()>().await;
            };
            let round = TICK + INTERVAL_PER_PROBE * lock(&self.view).peers.probe_count() as u32;
            let is_idle = map.is_bootstrapped() && connections.load(Ordering::Relaxed) == 0;
            local_node.with_timeout(round * if is_idle { 4 } else { 1 }, receive_responses).await;
        }
    }

    /// Keeps asking the peers for the addresses of their listeners, if this node has more than the default one.
    async fn learn_listeners(&self, local_node: &LocalNode) {
        if local_node.options.listeners.is_empty() {
            return;
        }
        while !lock(&self.view).peers.knows_hosts() {
            local_node.time.sleep(STARTING_TICK).await;
        }
        loop {
            let peers = Vec::from_iter(
                lock(&self.view).peers.hosts().filter(|host| host.node != local_node.id).cloned(),
            );
            lock(&self.addresses).retain(|node| peers.iter().any(|peer| peer.node == node));
            let requests = peers.iter().map(async |peer| {
                if let Ok(status) = status_at(local_node, peer.address.clone()).await
                    && status.node == peer.node
                {
                    lock(&self.addresses).record(peer.node, &status.settings);
                }
            });
            join_all(requests).await;
            local_node.time.sleep(LISTENERS_PAUSE + LISTENERS_PAUSE_PER_PEER * peers.len() as u32).await;
        }
    }

    /// Asks the core for the version of the catalog whenever the view needs it. The query also goes through a peer,
    /// because the local replica of the core cannot answer if it is cut off from its leader or has stopped applying.
    async fn query_core(&self, local_node: &LocalNode) {
        loop {
            let map = local_node.catalog().map;
            let mut queries = Vec::<LocalBoxFuture<'_, Result<u64, Error>>>::new();
            if let view = lock(&self.view)
                && view.needs_core_version(&map)
            {
                // Prefer a peer with a newer catalog. After a start, a peer with the same version is enough.
                let peer = [0, 1]
                    .into_iter()
                    .find_map(|lag| view.peers.peer_ahead_of(map.version().saturating_sub(lag)))
                    .cloned();
                queries.push(Box::pin(local_node.core_version()));
                queries.extend(
                    peer.map(|peer| async move { core_version_at(local_node, peer).await }.boxed_local()),
                );
            }
            if !queries.is_empty()
                && let Some(Ok((version, _))) =
                    local_node.with_timeout(CORE_TIMEOUT, select_ok(queries)).await
            {
                lock(&self.view).record_core_version(version);
            }
            local_node.time.sleep(TICK).await;
        }
    }
}

/// The brokers and the leaders for one response.
pub(crate) struct Layout<'a> {
    local_node: &'a LocalNode,
    map: &'a PartitionMap,
    answers: Answers<'a>,
    brokers: BTreeMap<NodeId, Broker>,
}

impl Layout<'_> {
    /// The brokers to list, with the advertised addresses of their gateways.
    pub(crate) fn brokers(&self) -> impl Iterator<Item = &Broker> {
        self.brokers.values()
    }

    pub(crate) fn is_running(&self, node: NodeId) -> bool {
        self.answers.is_running(node)
    }

    /// Returns the broker to name as the leader of a partition.
    pub(crate) fn leader(&self, partition: PartitionId) -> Option<&Broker> {
        let has_replica = self.map.entry(partition)?.members.contains(self.local_node.id);
        let local_leader = has_replica.then(|| self.local_node.known_leader(partition)).flatten();
        self.brokers.get(&self.answers.leader(partition, local_leader)?)
    }

    /// Returns the leader epoch with which a client can discard older metadata. It is the generation of `leader`, or -1
    /// if this node only guesses that leader, or if the generation does not fit, as after a recovery or a restore.
    pub(crate) fn leader_epoch(&self, partition: PartitionId, leader: i32) -> i32 {
        let has_replica =
            self.map.entry(partition).is_some_and(|entry| entry.members.contains(self.local_node.id));
        let leader = u64::try_from(leader).ok().filter(|_| has_replica).map(NodeId);
        let generation = leader.and_then(|leader| self.local_node.generation_of(partition, leader));
        generation.and_then(|generation| generation.0.try_into().ok()).unwrap_or(-1)
    }

    /// Returns the ID of the broker to which admin clients should send their requests. Any broker that serves would do,
    /// and the leader of the core is the one that is certain to have the latest metadata.
    pub(crate) fn controller(&self) -> i32 {
        let candidates = self.local_node.known_leader(PartitionId::CORE).into_iter();
        let mut running =
            candidates.chain(self.brokers.keys().copied()).filter(|node| self.is_running(*node));
        running.find_map(|node| self.brokers.get(&node)).map_or(-1, |broker| broker.id)
    }
}

fn request_routes(partition: &Partition) -> Pending<Arc<Routes>> {
    partition.request(Request::Read(Read::Routes { around: partition.id() }), |reply| match reply {
        Reply::Routes(routes) => Ok(routes),
        _ => Err(Error::unexpected_reply()),
    })
}

/// Requests the status of the node at `address`, with as few of its partitions as possible.
fn status_at(local_node: &LocalNode, address: Address) -> Pending<Box<NodeStatus>> {
    let first = PartitionId(0);
    let shard =
        local_node.cluster.partition_by_id(first).at(Target::Address(address)).within(FAULT_TIMEOUT_MIN);
    shard.request(Request::Read(Read::Status { first, partitions_max: 1 }), |reply| match reply {
        Reply::Status(status) => Ok(status),
        _ => Err(Error::unexpected_reply()),
    })
}

/// Like [`LocalNode::core_version`], but asks the replica of the core at `address`.
fn core_version_at(local_node: &LocalNode, address: Address) -> Pending<u64> {
    let core = local_node.cluster.partition_by_id(PartitionId::CORE).at(Target::Address(address));
    let query = Read::Query {
        partition: PartitionId::CORE,
        consistency: ConsistencyLevel::Linearizable,
        wait_policy: WaitPolicy { time: CORE_TIMEOUT, until: Until::Applied },
        query: VERSION_QUERY.encode().into(),
    };
    core.within(CORE_TIMEOUT).request(Request::Read(query), |reply| {
        let Reply::QueryResult { result } = reply else { return Err(Error::unexpected_reply()) };
        QueryResponse::decode(&result).ok_or_else(Error::unexpected_reply).and_then(catalog_version)
    })
}
