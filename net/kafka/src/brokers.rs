//! [`Brokers`]: the nodes that answer, and the leaders of the partitions. All of it is a hint: a wrong broker refuses.

use crate::gateway::Gateway;
use crate::lock;
use crate::wire::messages::metadata::Broker;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidelog::reads::Target;
use tidelog::{Error, NodeId, Partition, PartitionId, Pending};
use tidelog_metadata::PartitionMap;
use tidelog_protocol::{Host, PartitionRoute, Read, Reply, Request, Routes};

/// A round of questions takes this time, and that for each question. Without a client it takes four times as long.
const ROUND: Duration = Duration::from_millis(200);
const PER_QUESTION: Duration = Duration::from_millis(5);
/// A node that is silent for this time is not listed.
const ANSWER_TIME: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct Brokers(Mutex<Observations>);

#[derive(Default)]
struct Observations {
    hosts: Vec<Host>,
    silent: BTreeSet<NodeId>,
    leaders: BTreeMap<PartitionId, NodeId>,
}

/// Kafka's ids have 31 bits. A node with a larger one has no gateway.
pub(crate) fn broker_id(node: NodeId) -> i32 {
    node.0.try_into().unwrap_or(-1)
}

impl Brokers {
    /// The nodes of the cluster, whether they answer or not.
    pub(crate) fn count(&self) -> usize {
        lock(&self.0).hosts.len()
    }

    /// The nodes that answer, with the addresses of their gateways.
    pub(crate) fn list(&self, gateway: &Gateway, map: &PartitionMap) -> BTreeMap<NodeId, Broker> {
        let seen = lock(&self.0);
        let brokers = seen.hosts.iter().filter(|host| !seen.silent.contains(&host.node)).filter_map(
            |Host { node, address, .. }| {
                let address = gateway.options.advertised(*node, address)?;
                let host =
                    address.name().map(String::from).or(address.socket().map(|it| it.ip().to_string()))?;
                Some((
                    *node,
                    Broker {
                        id: broker_id(*node),
                        host,
                        port: address.port().into(),
                        rack: map.nodes().zone(*node).map(String::from),
                    },
                ))
            },
        );
        brokers.collect()
    }

    pub(crate) fn leader(
        &self,
        gateway: &Gateway,
        map: &PartitionMap,
        partition: PartitionId,
    ) -> Option<NodeId> {
        let held = map.held(partition)?;
        let local =
            held.members.has(gateway.node).then(|| gateway.handles.replica(partition).leadership()?.leader);
        local.flatten().or_else(|| lock(&self.0).leaders.get(&partition).copied()).or(Some(held.preferred))
    }

    /// Asks each shard that has partitions which this node lacks, and at least one of each node.
    pub(crate) async fn follow(&self, gateway: &Gateway) {
        let (mut asked, mut answers) = (BTreeSet::new(), FuturesUnordered::new());
        let (mut version, mut questions) = (None, BTreeMap::new());
        loop {
            let (map, own) =
                (gateway.catalog().map, routes(&gateway.handles.replica(PartitionId::CORE)).await);
            let hosts = own.map_or(Vec::new(), |own| own.hosts.clone());
            if version.replace(map.version()) != Some(map.version()) || hosts != lock(&self.0).hosts {
                questions = questions_for(gateway.node, &hosts, &map);
                let mut seen = lock(&self.0);
                seen.leaders.retain(|partition, _| map.held(*partition).is_some());
                seen.hosts = hosts;
            }
            for (&key, (target, around)) in questions.iter().filter(|(key, _)| asked.insert(**key)) {
                let answer =
                    routes(&gateway.cluster.partition_by_id(*around).at(target.clone()).within(ANSWER_TIME));
                answers.push(async move { (key, answer.await) });
            }
            let listen = async {
                while let Some((key, answer)) = answers.next().await {
                    asked.remove(&key);
                    lock(&self.0).note(key.0, answer.ok().as_deref());
                }
                std::future::pending::<()>().await;
            };
            let is_idle = map.is_bootstrapped() && gateway.connections.load(Ordering::Relaxed) == 0;
            gateway
                .within((ROUND + PER_QUESTION * questions.len() as u32) * if is_idle { 4 } else { 1 }, listen)
                .await;
        }
    }
}

impl Observations {
    fn note(&mut self, node: NodeId, routes: Option<&Routes>) {
        let Some(routes) = routes else {
            self.silent.insert(node);
            return;
        };
        self.silent.remove(&node);
        for (partition, way) in (routes.first.0..).map(PartitionId).zip(&routes.ways) {
            if let PartitionRoute::Leader(host) = way
                && routes.hosts.get(usize::from(*host)).is_some_and(|host| host.node == node)
            {
                self.leaders.insert(partition, node);
            }
        }
    }
}

/// A question for each node, shard and page of partitions.
fn questions_for(
    own: NodeId,
    hosts: &[Host],
    map: &PartitionMap,
) -> BTreeMap<(NodeId, u64, u64), (Target, PartitionId)> {
    let others =
        BTreeMap::from_iter(hosts.iter().filter(|host| host.node != own).map(|host| (host.node, host)));
    let foreign = map.all().filter(|(id, held)| *id != PartitionId::CORE && !held.members.has(own));
    let replicas = foreign.flat_map(|(id, held)| held.members.all().map(move |node| (node, id)));
    let mut questions = BTreeMap::new();
    for (node, id) in others.keys().map(|node| (*node, PartitionId(0))).chain(replicas) {
        let Some(host) = others.get(&node) else { continue };
        let key = (node, id.0 % (1 + host.ports.len() as u64), id.0 / Routes::WAYS_MAX as u64);
        questions.entry(key).or_insert_with(|| (Target::Address(host.address(id)), id));
    }
    questions
}

fn routes(partition: &Partition) -> Pending<Arc<Routes>> {
    partition.request(Request::Read(Read::Routes { around: partition.id() }), |reply| match reply {
        Reply::Routes(routes) => Ok(routes),
        _ => Err(Error::mismatched()),
    })
}
