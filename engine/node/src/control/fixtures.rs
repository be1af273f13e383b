//! In-memory fakes of a cluster and its replicas, for the tests of the control plane. The local node is node 1.

use super::{ClusterNodes, LinkMonitor, PeerDirectories, ReplicaView, ReplicaViews};
use crate::model::address_book::AddressBook;
use crate::model::bootstrap::{BootstrapRecord, Member};
use std::collections::BTreeMap;
use tidelog_consensus::{ChangeRejected, Configuration};
use tidelog_metadata::{
    Command, Core, DesiredState, DirectoryRegistration, Members, PartitionMap, Registration,
};
use tidelog_types::{
    Address, Clock, ClusterId, Generation, Incarnation, Index, Monotonic, NodeId, PartitionId, Position,
};

/// The first partition, which is the only one in most tests.
pub(super) const P: PartitionId = PartitionId(0);
const LOCAL_NODE: NodeId = NodeId(1);
/// The feature level that the peers support.
const FEATURE_LEVEL: u32 = 1;
const REPLICATION_FACTOR: usize = 3;

/// The monotonic time `ms` milliseconds after the start of a test.
pub(super) fn at(ms: u64) -> Monotonic {
    Monotonic(ms * 1_000_000)
}

pub(super) fn clock(ms: u64) -> Clock {
    Clock { now: at(ms), ..Clock::default() }
}

pub(super) fn ids(nodes: &[u64]) -> Vec<NodeId> {
    nodes.iter().copied().map(NodeId).collect()
}

pub(super) fn address(node: u64) -> Address {
    format!("10.0.0.{node}:7101").parse().unwrap()
}

/// The registration of an initial member.
pub(super) fn registration_of(node: u64) -> DirectoryRegistration {
    let registration =
        Registration { version: 1, address: address(node), topology: Default::default(), key: None };
    DirectoryRegistration { node: NodeId(node), incarnation: Incarnation(node), joined: false, registration }
}

/// The state of a consistent core, with initial members that are all connected.
pub(super) struct Cluster {
    pub(super) core: Core,
    pub(super) peers: PeerDirectories,
    pub(super) links: LinkMonitor,
    applied_index: u64,
    bootstrapped: BootstrapRecord,
    addresses: AddressBook,
}

impl Cluster {
    /// Creates a cluster of `node_count` nodes. `placement` lists the initial voters of each partition.
    pub(super) fn new(node_count: u64, placement: &[&[u64]]) -> Cluster {
        let member = |directory: DirectoryRegistration| Member {
            node: directory.node,
            incarnation: directory.incarnation,
        };
        let members: Vec<Member> = (1..=node_count).map(registration_of).map(member).collect();
        let mut peers = PeerDirectories::default();
        members[1..].iter().for_each(|peer| peers.on_connected(peer.node, peer.incarnation, FEATURE_LEVEL));
        Cluster {
            core: Core::bootstrap(placement.iter().map(|voters| ids(voters)), REPLICATION_FACTOR),
            peers,
            links: LinkMonitor::default(),
            applied_index: 0,
            bootstrapped: BootstrapRecord { cluster: ClusterId(1), members },
            addresses: AddressBook::new(
                LOCAL_NODE,
                (1..=node_count).map(|node| (NodeId(node), address(node))),
            ),
        }
    }

    pub(super) fn map(&self) -> &PartitionMap {
        self.core.map()
    }

    pub(super) fn nodes(&self) -> ClusterNodes<'_> {
        ClusterNodes {
            local_node: LOCAL_NODE,
            bootstrapped: Some(&self.bootstrapped),
            addresses: &self.addresses,
            peers: &self.peers,
        }
    }

    pub(super) fn apply(&mut self, commands: impl IntoIterator<Item = Command>) {
        for command in commands {
            self.applied_index += 1;
            self.core.apply(Position::new(Index(self.applied_index), Generation(1)), &command.encode());
        }
    }

    /// Records the members of these leaders in the map.
    pub(super) fn report_members(&mut self, replicas: &BTreeMap<PartitionId, FakeReplica>) {
        let members = replicas.iter().filter_map(|(id, replica)| Some((*id, replica.members_if_leader()?)));
        self.apply([Command::ReportMembers(members.collect())]);
    }
}

/// The local node's replica of a partition, with fields that a test sets directly.
#[derive(Clone)]
pub(super) struct FakeReplica {
    pub(super) leader: NodeId,
    pub(super) configuration: Configuration,
    /// Whether the configuration is committed and is not a joint configuration.
    pub(super) is_stable: bool,
    /// Peers that have not caught up, so they cannot become voters or leaders yet.
    pub(super) lagging: Vec<NodeId>,
    /// Peers whose state machines have stopped.
    pub(super) stopped_state_machines: Vec<NodeId>,
    pub(super) committed_state: DesiredState,
}

impl FakeReplica {
    pub(super) fn leader(voters: &[u64]) -> FakeReplica {
        let configuration = Configuration::new(ids(voters));
        let committed_state = DesiredState::default();
        FakeReplica {
            leader: LOCAL_NODE,
            configuration,
            is_stable: true,
            lagging: Vec::new(),
            stopped_state_machines: Vec::new(),
            committed_state,
        }
    }

    pub(super) fn with_learner(self, node: u64) -> FakeReplica {
        let current = &self.configuration;
        let position = self.configured_at();
        FakeReplica {
            configuration: current.with_members(position, current.voters(), &[NodeId(node)]),
            ..self
        }
    }
}

/// The replicas of partitions 0, 1 and so on.
pub(super) fn replicas(
    in_partition_order: impl IntoIterator<Item = FakeReplica>,
) -> BTreeMap<PartitionId, FakeReplica> {
    (0..).map(PartitionId).zip(in_partition_order).collect()
}

impl ReplicaView for FakeReplica {
    fn is_leader(&self) -> bool {
        self.leader == LOCAL_NODE
    }
    fn leader(&self) -> Option<NodeId> {
        Some(self.leader)
    }
    fn generation(&self) -> Generation {
        Generation(1)
    }
    fn is_transferring(&self) -> bool {
        false
    }
    fn successor(
        &self,
        clock: Clock,
        _: tidelog_consensus::TransferCause,
        is_candidate: &dyn Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let mut voters = self.configuration.voters().iter().copied();
        voters.find(|node| *node != LOCAL_NODE && is_candidate(*node) && self.has_caught_up(*node, clock))
    }
    fn configuration(&self) -> &Configuration {
        &self.configuration
    }
    fn configured_at(&self) -> Position {
        Position::new(Index(1), Generation(1))
    }
    fn has_stable_members(&self) -> bool {
        self.is_stable
    }
    fn has_caught_up(&self, node: NodeId, _: Clock) -> bool {
        !self.lagging.contains(&node)
    }
    fn has_stopped_state_machine(&self, node: NodeId, _: Clock) -> bool {
        self.stopped_state_machines.contains(&node)
    }
    fn schema(&self) -> Option<tidelog_types::SchemaTag> {
        None
    }
    fn has_state_machine(&self) -> bool {
        false
    }
    fn check_state_copies(
        &self,
        _: Clock,
        _: &Members,
        _: &PartitionMap,
        _: &dyn Fn(NodeId) -> bool,
    ) -> Result<(), ChangeRejected> {
        let rejection = ChangeRejected::TooFewStateCopies {
            reason: "a state machine has stopped".into(),
            is_retryable: false,
        };
        if self.stopped_state_machines.is_empty() { Ok(()) } else { Err(rejection) }
    }
    fn committed_state(&self) -> Option<DesiredState> {
        Some(self.committed_state)
    }
}

impl ReplicaViews for BTreeMap<PartitionId, FakeReplica> {
    type Replica = FakeReplica;

    fn find(&self, partition: PartitionId) -> Option<&FakeReplica> {
        self.get(&partition)
    }
    fn all(&self) -> impl Iterator<Item = (PartitionId, &FakeReplica)> {
        self.iter().map(|(id, replica)| (*id, replica))
    }
}
