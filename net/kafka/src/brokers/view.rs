//! [`BrokerView`] decides what this broker tells clients about the cluster, and whether it serves them at all.
//!
//! A Kafka client keeps requesting metadata from a broker for as long as that broker responds. A broker with outdated
//! knowledge must therefore close its connections, or at least point to the nodes that know better. The rules are:
//!
//! - A broker that has just started serves nobody until its catalog is at least as new as any that it had before.
//! - A broker with a [`Fault`] serves nobody, unless it still leads a partition, whose clients have nowhere else to go.
//! - A broker names itself as a leader only while its replica leads on a running shard. Check-quorum ends that role
//!   when the majority stops answering.
//! - A broker in a minority cannot tell failed nodes from a network partition. It lists all nodes, and sends the
//!   clients of a partition that it cannot reach to that partition's replicas.
//!
//! This type does no I/O and reads no clock. Its timeouts count only the time that it has observed in
//! [`BrokerView::tick`], so a pause of the whole process is not mistaken for a failure of the peers or shards.

use super::peers::Peers;
use crate::shard_set::ShardSet;
use std::collections::BTreeSet;
use std::time::Duration;
use tidelog_metadata::PartitionMap;
use tidelog_node::{NodeId, PartitionId};
use tidelog_protocol::Host;
use tidelog_types::Monotonic;

/// How long a peer may be silent, a shard may make no progress, or the catalog may lag, before that counts as a fault.
/// It is far above ordinary jitter, and leaves clients enough time to move within ten seconds.
pub(super) const FAULT_TIMEOUT_MIN: Duration = Duration::from_secs(3);
/// The most by which one tick advances the timeouts. A longer interval means that the process was paused.
const STEP_MAX: Duration = Duration::from_millis(500);

/// Whether a broker serves clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Availability {
    /// The broker has just started, and connections wait for it.
    Starting,
    Serving,
    /// The broker closes its connections, so that the clients turn to another one.
    Unavailable(Fault),
}

/// A reason why a broker's metadata cannot be trusted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fault {
    Unconfirmed,
    Removed,
    HungShard,
    Isolated,
    Outdated,
}

impl std::fmt::Display for Fault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Fault::Unconfirmed => {
                "the consistent core has not confirmed this node's metadata since it started"
            }
            Fault::Removed => "this node has been removed from the cluster",
            Fault::HungShard => "a shard of this node is not responding",
            Fault::Isolated => "this node cannot reach any other node",
            Fault::Outdated => "this node's copy of the cluster's metadata is not being updated",
        })
    }
}

/// The state of the local node at a tick.
pub(super) struct LocalState<'a> {
    pub(super) map: &'a PartitionMap,
    /// For each shard, a value that changes about once a second while the shard runs.
    pub(super) shard_progress: &'a [u64],
    /// Whether the local replica of the consistent core has applied every entry in its log.
    pub(super) has_applied_core_log: bool,
    /// Returns the shards on which a replica is a leader. It is called only if there is a fault.
    pub(super) leading_shards: &'a dyn Fn() -> ShardSet,
}

pub(super) struct BrokerView {
    local_node: NodeId,
    timeout: Duration,
    pub(super) peers: Peers,
    last_tick: Option<Monotonic>,
    /// The time that the ticks have observed.
    uptime: Duration,
    /// For each shard, its progress and the `uptime` at which that last changed.
    shards: Vec<(u64, Duration)>,
    /// Whether the catalog is known to be at least as new as any that the node had before it started.
    is_confirmed: bool,
    /// A version of the catalog that the core has reported and that this node has yet to reach, and the `uptime` at
    /// which it was reported.
    awaited_version: Option<(u64, Duration)>,
    availability: Availability,
}

impl BrokerView {
    /// A shard may pause for an election timeout without losing its leaderships, so no shorter pause is a fault.
    pub(super) fn new(local_node: NodeId, election_timeout: Duration) -> BrokerView {
        let timeout = election_timeout.max(FAULT_TIMEOUT_MIN);
        BrokerView {
            local_node,
            timeout,
            peers: Peers::new(local_node, FAULT_TIMEOUT_MIN),
            last_tick: None,
            uptime: Duration::ZERO,
            shards: Vec::new(),
            is_confirmed: false,
            awaited_version: None,
            availability: Availability::Starting,
        }
    }

    /// The availability as of the last tick.
    pub(super) fn availability(&self) -> Availability {
        self.availability
    }

    /// Advances the timeouts, and decides on the availability.
    pub(super) fn tick(&mut self, now: Monotonic, local: &LocalState<'_>) {
        let step = self.last_tick.replace(now).map_or(Duration::ZERO, |last| now.since(last).min(STEP_MAX));
        self.uptime += step;
        self.peers.elapse(step, local.map.version());
        self.shards.resize(local.shard_progress.len(), (0, self.uptime));
        for (shard, progress) in self.shards.iter_mut().zip(local.shard_progress) {
            if shard.0 != *progress {
                *shard = (*progress, self.uptime);
            }
        }
        let has_reached_version =
            self.awaited_version.take_if(|(version, _)| local.map.version() >= *version);
        let is_start_overdue = self.uptime >= 2 * self.timeout;
        // Without a quorum the core confirms nothing, although partitions may be healthy. Every catalog that this node
        // had before came from its core log, so it is enough that none of that log is left to apply.
        let is_own_newest = is_start_overdue
            && local.has_applied_core_log
            && self.peers.peer_ahead_of(local.map.version()).is_none();
        self.is_confirmed |= local.map.is_bootstrapped() && (has_reached_version.is_some() || is_own_newest);
        self.availability = if self.is_confirmed && self.peers.knows_hosts() {
            let fault = self.fault(local.map);
            fault
                .filter(|_| (local.leading_shards)().is_subset_of(self.hung_shards()))
                .map_or(Availability::Serving, Availability::Unavailable)
        } else if is_start_overdue {
            Availability::Unavailable(Fault::Unconfirmed)
        } else {
            Availability::Starting
        };
    }

    fn fault(&self, map: &PartitionMap) -> Option<Fault> {
        let is_outdated = self.awaited_version.is_some_and(|(_, since)| self.uptime >= since + self.timeout);
        let faults = [
            (map.has_left(self.local_node), Fault::Removed),
            (self.hung_shards() != ShardSet::default(), Fault::HungShard),
            (self.peers.are_all_silent(), Fault::Isolated),
            (is_outdated, Fault::Outdated),
        ];
        faults.into_iter().find_map(|(is_present, fault)| is_present.then_some(fault))
    }

    /// Returns the local shards that have stopped making progress. A single node reports none, because its clients can
    /// only wait.
    pub(super) fn hung_shards(&self) -> ShardSet {
        let has_peers = self.peers.probe_count() > 0;
        let is_hung = |shard: &usize| has_peers && self.uptime >= self.shards[*shard].1 + self.timeout;
        (0..self.shards.len()).filter(is_hung).collect()
    }

    /// Whether the caller should ask the core for the current version of the catalog. A peer's newer version alone does
    /// not make this broker outdated: without a quorum, nobody could bring it up to date.
    pub(super) fn needs_core_version(&self, map: &PartitionMap) -> bool {
        self.awaited_version.is_none()
            && (!self.is_confirmed || self.peers.peer_ahead_of(map.version()).is_some())
    }

    /// Records the version of the catalog that a linearizable query has returned.
    pub(super) fn record_core_version(&mut self, version: u64) {
        self.awaited_version.get_or_insert((version, self.uptime));
    }

    /// Returns the answers to give to one request. `core_leader` is the core's leader according to the local replica.
    pub(super) fn answers<'a>(&'a self, map: &'a PartitionMap, core_leader: Option<NodeId>) -> Answers<'a> {
        let running = self.peers.running_nodes();
        let nodes = Vec::from_iter(self.peers.hosts().map(|host| host.node));
        let is_in_minority =
            !has_majority(&nodes, &running) || core_leader.is_none_or(|leader| !running.contains(&leader));
        Answers { view: self, map, running, is_in_minority }
    }
}

fn has_majority(nodes: &[NodeId], running: &BTreeSet<NodeId>) -> bool {
    2 * nodes.iter().filter(|node| running.contains(node)).count() > nodes.len()
}

/// The brokers and the leaders that a [`BrokerView`] reports at one moment.
pub(super) struct Answers<'a> {
    view: &'a BrokerView,
    map: &'a PartitionMap,
    running: BTreeSet<NodeId>,
    /// Whether this node may be cut off from a majority of the nodes, or of the core's voters.
    is_in_minority: bool,
}

impl Answers<'_> {
    /// The nodes to list as brokers. Admin clients wait for an answer from each of them, so a node that serves nobody is
    /// omitted. But clients forget a broker that is not listed, so a minority lists all nodes.
    pub(super) fn hosts(&self) -> impl Iterator<Item = &Host> {
        let unavailable = self.view.peers.unavailable_nodes(self.view.timeout);
        let serves = move |node| self.is_running(node) && !unavailable.contains(&node);
        self.view.peers.hosts().filter(move |host| self.is_in_minority || serves(host.node))
    }

    pub(super) fn is_running(&self, node: NodeId) -> bool {
        self.running.contains(&node)
    }

    /// Returns the node to name as the leader of a partition. `local_leader` is the leader according to the local
    /// replica, if there is one and its shard runs. Any other node than this one is only a hint, which is safe, because
    /// a broker that is not the leader rejects the requests.
    pub(super) fn leader(&self, partition: PartitionId, local_leader: Option<NodeId>) -> Option<NodeId> {
        let entry = self.map.entry(partition)?;
        let peers = &self.view.peers;
        let is_other = |node: &NodeId| *node != self.view.local_node;
        // A replica on a stalled disk does not campaign, so it keeps naming a leader that has gone silent.
        let known_leader = local_leader
            .filter(|leader| peers.answers(*leader, partition))
            .or_else(|| peers.claimant(partition, entry.members.all()))
            // The catalog may not show the latest move of the partition yet.
            .or_else(|| peers.claimant(partition, peers.hosts().map(|host| host.node)))
            .or_else(|| peers.referral(partition));
        known_leader.or_else(|| {
            if has_majority(&entry.members.voters, &self.running) {
                // A new partition's first leader is its preferred one, which the probes may not have shown yet.
                return Some(entry.preferred_leader).filter(|node| is_other(node) && self.is_running(*node));
            }
            // The replicas take turns, because some of them may really be down.
            let unreached =
                Vec::from_iter(entry.members.voters.iter().filter(|node| !self.is_running(**node)));
            let turn = (self.view.uptime.as_secs() as usize).checked_rem(unreached.len())?;
            self.is_in_minority.then(|| *unreached[turn])
        })
    }
}

#[cfg(test)]
mod tests;
