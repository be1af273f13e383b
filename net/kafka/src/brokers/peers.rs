//! [`Peers`] records which shards of the other nodes answer, and which leaders they report.
//!
//! Each probe asks one shard for its routes, and so learns the cluster's nodes, the version of the node's catalog, and
//! the leaders that the shard knows. A shard is *silent* once a probe has had no answer for the timeout, and its last
//! report is then ignored. This type does no I/O: its owner sends the probes and reports the passing time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidelog_metadata::PartitionMap;
use tidelog_node::{NodeId, PartitionId};
use tidelog_protocol::{Host, PartitionRoute, Routes};
use tidelog_types::Address;

/// The subject of a probe: a shard of a node, and a page of partitions (as many as fit into one response).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct ProbeId {
    pub(super) node: NodeId,
    shard: u64,
    page: u64,
}

impl ProbeId {
    /// Returns the probe whose routes contain `partition`.
    fn covering(host: &Host, partition: PartitionId) -> ProbeId {
        let shard = partition.0 % (1 + host.ports.len() as u64);
        let page = partition.0 / Routes::PARTITIONS_MAX as u64;
        ProbeId { node: host.node, shard, page }
    }
}

/// A probe to send.
pub(super) struct Probe {
    pub(super) id: ProbeId,
    pub(super) address: Address,
    /// A partition that selects the page.
    pub(super) partition: PartitionId,
}

struct ProbeState {
    partition: PartitionId,
    is_in_flight: bool,
    /// The time since the first probe that was sent after the last answer.
    unanswered_for: Option<Duration>,
    report: Option<Report>,
    /// A version of the local catalog that the shard's reports have yet to reach, and for how long they have not.
    lag: Option<(u64, Duration)>,
}

struct Report {
    /// Orders the reports of all shards by their arrival.
    number: u64,
    routes: Arc<Routes>,
    /// The nodes that the routes name. The reporting shard is in contact with them.
    contacts: BTreeSet<NodeId>,
    /// Whether the reporting shard leads any partition of the routes.
    leads: bool,
}

impl Report {
    /// Returns the node that the routes name for a partition, and whether they name it as the leader.
    fn route(&self, partition: PartitionId) -> Option<(NodeId, bool)> {
        let index = usize::try_from(partition.0.checked_sub(self.routes.first.0)?).ok()?;
        named_node(&self.routes, *self.routes.partitions.get(index)?)
    }
}

fn named_node(routes: &Routes, route: PartitionRoute) -> Option<(NodeId, bool)> {
    let (PartitionRoute::Leader(host) | PartitionRoute::Replica(host)) = route else { return None };
    Some((routes.hosts.get(usize::from(host))?.node, matches!(route, PartitionRoute::Leader(_))))
}

pub(super) struct Peers {
    local_node: NodeId,
    timeout: Duration,
    /// All nodes of the cluster, including this one. It is `None` until the local node has listed them.
    hosts: Option<BTreeMap<NodeId, Host>>,
    /// The version of the catalog that `probes` were planned for, or `None` if the hosts have changed since.
    planned_version: Option<u64>,
    probes: BTreeMap<ProbeId, ProbeState>,
    report_count: u64,
}

impl Peers {
    pub(super) fn new(local_node: NodeId, timeout: Duration) -> Peers {
        Peers {
            local_node,
            timeout,
            hosts: None,
            planned_version: None,
            probes: BTreeMap::new(),
            report_count: 0,
        }
    }

    pub(super) fn set_hosts(&mut self, hosts: &[Host]) {
        if !self.knows_hosts() || self.hosts().ne(hosts) {
            self.hosts = Some(hosts.iter().map(|host| (host.node, host.clone())).collect());
            self.planned_version = None;
        }
    }

    pub(super) fn knows_hosts(&self) -> bool {
        self.hosts.is_some()
    }

    /// All nodes of the cluster, including this one.
    pub(super) fn hosts(&self) -> impl Iterator<Item = &Host> {
        self.hosts.iter().flat_map(BTreeMap::values)
    }

    fn host(&self, node: NodeId) -> Option<&Host> {
        self.hosts.as_ref()?.get(&node)
    }

    /// The number of probes in a complete round.
    pub(super) fn probe_count(&self) -> usize {
        self.probes.len()
    }

    /// Returns the probes to send now, which are those that are not in flight. The caller must pass the outcome of each
    /// to [`Self::record`].
    pub(super) fn begin_round(&mut self, map: &PartitionMap) -> Vec<Probe> {
        if self.planned_version.replace(map.version()) != Some(map.version()) {
            self.plan(map);
        }
        let idle_probes = self.probes.iter_mut().filter(|(_, state)| !state.is_in_flight);
        let probes = idle_probes.filter_map(|(id, state)| {
            let address = self.hosts.as_ref()?.get(&id.node)?.address(state.partition);
            state.is_in_flight = true;
            state.unanswered_for.get_or_insert_default();
            Some(Probe { id: *id, address, partition: state.partition })
        });
        probes.collect()
    }

    /// Plans a probe for each shard that has a replica, and at least one for each node. Partitions with a replica on
    /// this node are included, because that replica may be cut off from its leader, or its shard may hang.
    fn plan(&mut self, map: &PartitionMap) {
        let mut previous = std::mem::take(&mut self.probes);
        let partitions = map.entries().filter(|(id, _)| *id != PartitionId::CORE);
        let replicas = partitions.flat_map(|(id, entry)| entry.members.all().map(move |node| (node, id)));
        let nodes = Vec::from_iter(self.hosts().map(|host| (host.node, PartitionId(0))));
        for (node, partition) in nodes.into_iter().chain(replicas) {
            let Some(host) = self.host(node).filter(|_| node != self.local_node) else { continue };
            let id = ProbeId::covering(host, partition);
            self.probes.entry(id).or_insert_with(|| {
                let new = ProbeState {
                    partition,
                    is_in_flight: false,
                    unanswered_for: None,
                    report: None,
                    lag: None,
                };
                ProbeState { partition, ..previous.remove(&id).unwrap_or(new) }
            });
        }
    }

    /// Records the answer to a probe, or its failure if `routes` is `None`.
    pub(super) fn record(&mut self, id: ProbeId, routes: Option<Arc<Routes>>) {
        let Some(state) = self.probes.get_mut(&id) else { return };
        state.is_in_flight = false;
        let Some(routes) = routes else { return };
        let contacts =
            routes.partitions.iter().filter_map(|route| Some(named_node(&routes, *route)?.0)).collect();
        let leads =
            routes.partitions.iter().any(|route| named_node(&routes, *route) == Some((id.node, true)));
        self.report_count += 1;
        state.report = Some(Report { number: self.report_count, routes, contacts, leads });
        state.unanswered_for = None;
    }

    /// Advances the timeouts. `local_version` is the version of the local catalog.
    pub(super) fn elapse(&mut self, time: Duration, local_version: u64) {
        for state in self.probes.values_mut() {
            state.unanswered_for = state.unanswered_for.map(|total| total + time);
            let Some(report) = &state.report else { continue };
            let is_ahead = |(version, _): &(u64, Duration)| *version > report.routes.map_version;
            let lag = state.lag.filter(is_ahead).map(|(version, total)| (version, total + time));
            state.lag = lag.or(Some((local_version, Duration::ZERO)).filter(is_ahead));
        }
    }

    /// Returns the peers that answer, but close the connections of their clients. Such a peer leads no partition, and
    /// either one of its shards is silent, or its catalog has lagged for `lag_max`, as it does on a full disk.
    pub(super) fn unavailable_nodes(&self, lag_max: Duration) -> BTreeSet<NodeId> {
        let lagging = self.answered().filter(|(_, state)| state.lag.is_some_and(|(_, time)| time >= lag_max));
        let mut nodes = BTreeSet::from_iter(lagging.map(|(id, _)| id.node));
        let silent = self.probes.iter().filter(|(_, state)| self.is_silent(state));
        let silent = Vec::from_iter(silent.map(|(id, _)| *id));
        if !silent.is_empty() {
            let answering = BTreeSet::from_iter(self.answered().map(|(id, _)| id.node));
            nodes.extend(silent.iter().map(|id| id.node).filter(|node| answering.contains(node)));
        }
        let leading = self.answered().filter(|(_, state)| state.report.as_ref().is_some_and(|it| it.leads));
        leading.for_each(|(id, _)| _ = nodes.remove(&id.node));
        // If only the link from this node is broken, a silent shard may still lead partitions.
        for id in silent {
            if nodes.contains(&id.node) && self.has_referral(id) {
                nodes.remove(&id.node);
            }
        }
        nodes
    }

    /// Whether a peer sends the clients of any partition to the shard that `id` probes.
    fn has_referral(&self, id: ProbeId) -> bool {
        let Some(host) = self.host(id.node) else { return false };
        let reports = self.answered().filter_map(|(_, state)| state.report.as_ref());
        reports.filter(|report| report.contacts.contains(&id.node)).any(|report| {
            let partitions = (report.routes.first.0..=u64::MAX).map(PartitionId);
            partitions.take(report.routes.partitions.len()).any(|partition| {
                ProbeId::covering(host, partition) == id
                    && report.route(partition).is_some_and(|(named, _)| named == id.node)
            })
        })
    }

    /// The probes of the shards that are not silent.
    fn answered(&self) -> impl Iterator<Item = (ProbeId, &ProbeState)> {
        self.probes.iter().filter(|(_, state)| !self.is_silent(state)).map(|(id, state)| (*id, state))
    }

    fn is_silent(&self, state: &ProbeState) -> bool {
        state.unanswered_for.is_some_and(|time| time >= self.timeout)
    }

    fn probe(&self, node: NodeId, partition: PartitionId) -> Option<&ProbeState> {
        self.probes.get(&ProbeId::covering(self.host(node)?, partition))
    }

    /// Whether the shard that holds a partition on `node` answers. A shard that has not been probed yet counts as
    /// answering, and so does the local node.
    pub(super) fn answers(&self, node: NodeId, partition: PartitionId) -> bool {
        self.probe(node, partition).is_none_or(|state| !self.is_silent(state))
    }

    /// Whether the cluster has other nodes, and all of their shards are silent.
    pub(super) fn are_all_silent(&self) -> bool {
        !self.probes.is_empty() && self.answered().next().is_none()
    }

    /// Returns the nodes that are known to run: this node, those with a shard that answers, and those with which such a
    /// shard is in contact. A single broken link therefore does not hide a node.
    pub(super) fn running_nodes(&self) -> BTreeSet<NodeId> {
        let mut nodes = BTreeSet::from_iter(self.hosts().map(|host| host.node));
        self.probes.keys().for_each(|id| _ = nodes.remove(&id.node));
        for (id, state) in self.answered() {
            nodes.insert(id.node);
            nodes.extend(state.report.iter().flat_map(|report| &report.contacts));
        }
        nodes
    }

    /// Returns the address of the peer that has most recently reported a catalog after `version`.
    pub(super) fn peer_ahead_of(&self, version: u64) -> Option<&Address> {
        let reports = self.answered().filter_map(|(id, state)| Some((id.node, state.report.as_ref()?)));
        let (node, _) = reports
            .filter(|(_, report)| report.routes.map_version > version)
            .max_by_key(|(_, report)| report.number)?;
        self.host(node).map(|host| &host.address)
    }

    /// Returns the one of `nodes` that has most recently reported itself as the leader of a partition.
    pub(super) fn claimant(
        &self,
        partition: PartitionId,
        nodes: impl Iterator<Item = NodeId>,
    ) -> Option<NodeId> {
        self.newest_route(partition, nodes, |reporter, named, is_leader| is_leader && named == reporter)
    }

    /// Returns a node that does not answer this node, but to which a peer sends the clients of a partition.
    pub(super) fn referral(&self, partition: PartitionId) -> Option<NodeId> {
        let reporters = self.hosts().map(|host| host.node);
        self.newest_route(partition, reporters, |_, named, _| !self.answers(named, partition))
    }

    /// Returns the node that the newest report of `reporters` names for a partition. `accepts` selects the reports, by
    /// the reporter, the named node, and whether that node is named as the leader.
    fn newest_route(
        &self,
        partition: PartitionId,
        reporters: impl Iterator<Item = NodeId>,
        accepts: impl Fn(NodeId, NodeId, bool) -> bool,
    ) -> Option<NodeId> {
        let routes = reporters.filter_map(|reporter| {
            let report =
                self.probe(reporter, partition).filter(|state| !self.is_silent(state))?.report.as_ref()?;
            let (named, is_leader) = report.route(partition)?;
            accepts(reporter, named, is_leader).then_some((report.number, named))
        });
        routes.max().map(|(_, node)| node)
    }
}
