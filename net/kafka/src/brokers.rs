//! [`Brokers`] tracks which nodes are reachable and which node leads each partition, by polling the other nodes' shards
//! for their routes. All of this is only a hint for clients, because a broker that is not the leader rejects their
//! requests.
//!
//! A *probe* is one such request, and its response, the *routes*, lists the cluster's nodes and the leaders that the
//! shard knows. In that response, a `Host` is a node with its addresses.

use crate::lock;
use crate::node::LocalNode;
use crate::wire::messages::metadata::Broker;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidelog_metadata::PartitionMap;
use tidelog_node::reads::Target;
use tidelog_node::{Error, NodeId, Partition, PartitionId, Pending};
use tidelog_protocol::{Host, PartitionRoute, Read, Reply, Request, Routes};

/// A polling round lasts this long, plus `INTERVAL_PER_PROBE` for each probe. It lasts four times as long while no
/// client is connected.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const INTERVAL_PER_PROBE: Duration = Duration::from_millis(5);
/// A node that does not respond within this time is not listed as a broker.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct Brokers(Mutex<Observations>);

/// The results of the latest probes.
#[derive(Default)]
struct Observations {
    hosts: Vec<Host>,
    unreachable: BTreeSet<NodeId>,
    leaders: BTreeMap<PartitionId, NodeId>,
}

/// Returns the broker ID of a node, or -1 if the node ID does not fit into Kafka's 31 bits. Such a node has no gateway.
pub(crate) fn broker_id(node: NodeId) -> i32 {
    node.0.try_into().unwrap_or(-1)
}

impl Brokers {
    /// Returns the number of nodes in the cluster, including unreachable ones.
    pub(crate) fn count(&self) -> usize {
        lock(&self.0).hosts.len()
    }

    /// Returns the reachable nodes, with the advertised addresses of their gateways.
    pub(crate) fn list(&self, local_node: &LocalNode, map: &PartitionMap) -> BTreeMap<NodeId, Broker> {
        let observations = lock(&self.0);
        let brokers = observations
            .hosts
            .iter()
            .filter(|host| !observations.unreachable.contains(&host.node))
            .filter_map(|Host { node, address, .. }| {
                let address = local_node.options.advertised_address(*node, address)?;
                let host = address
                    .name()
                    .map(String::from)
                    .or(address.socket().map(|socket| socket.ip().to_string()))?;
                Some((
                    *node,
                    Broker {
                        id: broker_id(*node),
                        host,
                        port: address.port().into(),
                        rack: map.nodes().zone(*node).map(String::from),
                    },
                ))
            });
        brokers.collect()
    }

    /// Returns the best guess for a partition's leader: the local replica's view, else the last polled leader, else the
    /// preferred leader.
    pub(crate) fn leader(
        &self,
        local_node: &LocalNode,
        map: &PartitionMap,
        partition: PartitionId,
    ) -> Option<NodeId> {
        let entry = map.entry(partition)?;
        let local_leader = entry
            .members
            .contains(local_node.id)
            .then(|| local_node.handles.replica(partition).leadership()?.leader);
        local_leader
            .flatten()
            .or_else(|| lock(&self.0).leaders.get(&partition).copied())
            .or(Some(entry.preferred_leader))
    }

    /// Polls the other nodes forever. Each round probes every shard that hosts a partition without a replica on this
    /// node, and at least one shard of each node. Rounds are longer while the number of `connections` is 0.
    pub(crate) async fn run(&self, local_node: &LocalNode, connections: &AtomicUsize) {
        let (mut in_flight, mut responses) = (BTreeSet::new(), FuturesUnordered::new());
        let (mut planned_version, mut probes) = (None, BTreeMap::new());
        loop {
            let (map, local_routes) = (
                local_node.catalog().map,
                request_routes(&local_node.handles.replica(PartitionId::CORE)).await,
            );
            let hosts = local_routes.map_or(Vec::new(), |local_routes| local_routes.hosts.clone());
            if planned_version.replace(map.version()) != Some(map.version()) || hosts != lock(&self.0).hosts {
                probes = plan_probes(local_node.id, &hosts, &map);
                let mut observations = lock(&self.0);
                observations.leaders.retain(|partition, _| map.entry(*partition).is_some());
                observations.hosts = hosts;
            }
            for (&key, (target, partition)) in probes.iter().filter(|(key, _)| in_flight.insert(**key)) {
                let response = request_routes(
                    &local_node.cluster.partition_by_id(*partition).at(target.clone()).within(PROBE_TIMEOUT),
                );
                responses.push(async move { (key, response.await) });
            }
            let receive_responses = async {
                while let Some((key, response)) = responses.next().await {
                    in_flight.remove(&key);
                    lock(&self.0).record(key.0, response.ok().as_deref());
                }
                // Only the timeout ends a round, even if all responses have arrived.
                std::future::pending::<()>().await;
            };
            let is_idle = map.is_bootstrapped() && connections.load(Ordering::Relaxed) == 0;
            local_node
                .with_timeout(
                    (POLL_INTERVAL + INTERVAL_PER_PROBE * probes.len() as u32) * if is_idle { 4 } else { 1 },
                    receive_responses,
                )
                .await;
        }
    }
}

impl Observations {
    /// Records the response to a probe, or its failure if `routes` is `None`. Only a node's claim that it is itself the
    /// leader is recorded.
    fn record(&mut self, node: NodeId, routes: Option<&Routes>) {
        let Some(routes) = routes else {
            self.unreachable.insert(node);
            return;
        };
        self.unreachable.remove(&node);
        for (partition, route) in (routes.first.0..).map(PartitionId).zip(&routes.partitions) {
            if let PartitionRoute::Leader(host) = route
                && routes.hosts.get(usize::from(*host)).is_some_and(|host| host.node == node)
            {
                self.leaders.insert(partition, node);
            }
        }
    }
}

/// Returns the probes to send. Each key is a node, one of its shards and a page of partitions (as many as fit into one
/// response). Each value is that shard's address and a partition on the page.
fn plan_probes(
    local_node: NodeId,
    hosts: &[Host],
    map: &PartitionMap,
) -> BTreeMap<(NodeId, u64, u64), (Target, PartitionId)> {
    let other_hosts = BTreeMap::from_iter(
        hosts.iter().filter(|host| host.node != local_node).map(|host| (host.node, host)),
    );
    let remote_partitions =
        map.entries().filter(|(id, entry)| *id != PartitionId::CORE && !entry.members.contains(local_node));
    let replicas = remote_partitions.flat_map(|(id, entry)| entry.members.all().map(move |node| (node, id)));
    let mut probes = BTreeMap::new();
    for (node, id) in other_hosts.keys().map(|node| (*node, PartitionId(0))).chain(replicas) {
        let Some(host) = other_hosts.get(&node) else { continue };
        let key = (node, id.0 % (1 + host.ports.len() as u64), id.0 / Routes::PARTITIONS_MAX as u64);
        probes.entry(key).or_insert_with(|| (Target::Address(host.address(id)), id));
    }
    probes
}

fn request_routes(partition: &Partition) -> Pending<Arc<Routes>> {
    partition.request(Request::Read(Read::Routes { around: partition.id() }), |reply| match reply {
        Reply::Routes(routes) => Ok(routes),
        _ => Err(Error::unexpected_reply()),
    })
}
