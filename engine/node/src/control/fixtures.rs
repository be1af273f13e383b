//! A cluster and replicas made of plain values, for the tests of the control plane. The tests run on node 1.

use super::{ClusterNodes, PeerDirectories, ReplicaSet, ReplicaView};
use crate::model::address_book::AddressBook;
use crate::model::bootstrap::{BootstrapRecord, Member};
use std::collections::BTreeMap;
use tidelog_consensus::{ChangeRefused, Configuration};
use tidelog_metadata::{Command, Core, DirectoryStatement, Goal, Members, PartitionMap, Statement};
use tidelog_types::{
    Address, Clock, ClusterId, Generation, Incarnation, Index, Monotonic, NodeId, PartitionId, Position,
};

pub(super) const P: PartitionId = PartitionId(0);
const OWN: NodeId = NodeId(1);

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

/// The statement of an initial member.
pub(super) fn stated(node: u64) -> DirectoryStatement {
    let statement = Statement { number: 1, address: address(node), site: Default::default(), key: None };
    DirectoryStatement { node: NodeId(node), incarnation: Incarnation(node), joined: false, statement }
}

/// The state of a core, and initial members that are all connected.
pub(super) struct Cluster {
    pub(super) core: Core,
    pub(super) connected: PeerDirectories,
    applied: u64,
    bootstrapped: BootstrapRecord,
    book: AddressBook,
}

impl Cluster {
    /// `placement` has the initial voters of each partition.
    pub(super) fn new(nodes: u64, placement: &[&[u64]]) -> Cluster {
        let member = |it: DirectoryStatement| Member { node: it.node, incarnation: it.incarnation };
        let members: Vec<Member> = (1..=nodes).map(stated).map(member).collect();
        let mut connected = PeerDirectories::default();
        members[1..].iter().for_each(|it| connected.connected(it.node, it.incarnation, 1));
        Cluster {
            core: Core::bootstrap(placement.iter().map(|voters| ids(voters)), 3),
            connected,
            applied: 0,
            bootstrapped: BootstrapRecord { cluster: ClusterId(1), members },
            book: AddressBook::new(OWN, (1..=nodes).map(|node| (NodeId(node), address(node)))),
        }
    }

    pub(super) fn map(&self) -> &PartitionMap {
        self.core.map()
    }

    pub(super) fn nodes(&self) -> ClusterNodes<'_> {
        ClusterNodes {
            own: OWN,
            bootstrapped: Some(&self.bootstrapped),
            book: &self.book,
            connected: &self.connected,
        }
    }

    pub(super) fn apply(&mut self, commands: impl IntoIterator<Item = Command>) {
        for command in commands {
            self.applied += 1;
            self.core.apply(Position::new(Index(self.applied), Generation(1)), &command.encode());
        }
    }

    /// Records the members of these leaders in the map.
    pub(super) fn report(&mut self, replicas: &BTreeMap<PartitionId, FakeReplica>) {
        let members = replicas.iter().filter_map(|(id, replica)| Some((*id, replica.led_members()?)));
        self.apply([Command::Report(members.collect())]);
    }
}

#[derive(Clone)]
pub(super) struct FakeReplica {
    pub(super) leader: NodeId,
    pub(super) configuration: Configuration,
    pub(super) is_stable: bool,
    /// Peers that can neither vote nor lead yet.
    pub(super) behind: Vec<NodeId>,
    /// Peers whose state machines have stopped.
    pub(super) stopped: Vec<NodeId>,
    pub(super) attained: Goal,
}

impl FakeReplica {
    pub(super) fn leader(voters: &[u64]) -> FakeReplica {
        let configuration = Configuration::new(ids(voters));
        let attained = Goal::default();
        FakeReplica {
            leader: OWN,
            configuration,
            is_stable: true,
            behind: Vec::new(),
            stopped: Vec::new(),
            attained,
        }
    }

    pub(super) fn with_learner(self, node: u64) -> FakeReplica {
        let (now, at) = (&self.configuration, self.configured_at());
        FakeReplica { configuration: now.changed(at, now.voters(), &[NodeId(node)]), ..self }
    }
}

/// The replicas of partitions 0, 1 and so on.
pub(super) fn replicas(all: impl IntoIterator<Item = FakeReplica>) -> BTreeMap<PartitionId, FakeReplica> {
    (0..).map(PartitionId).zip(all).collect()
}

impl ReplicaView for FakeReplica {
    fn is_leader(&self) -> bool {
        self.leader == OWN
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
    fn successor(&self, clock: Clock, wanted: &dyn Fn(NodeId) -> bool) -> Option<NodeId> {
        let mut voters = self.configuration.voters().iter().copied();
        voters.find(|node| *node != OWN && wanted(*node) && self.has_caught_up(*node, clock))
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
        !self.behind.contains(&node)
    }
    fn has_stopped_machine(&self, node: NodeId, _: Clock) -> bool {
        self.stopped.contains(&node)
    }
    fn has_machine(&self) -> bool {
        false
    }
    fn check_copies(
        &self,
        _: Clock,
        _: &Members,
        _: &PartitionMap,
        _: &dyn Fn(NodeId) -> bool,
    ) -> Result<(), ChangeRefused> {
        let refused =
            ChangeRefused::Copies { why: "a state machine has stopped".into(), is_retryable: false };
        if self.stopped.is_empty() { Ok(()) } else { Err(refused) }
    }
    fn attained(&self) -> Option<Goal> {
        Some(self.attained)
    }
}

impl ReplicaSet for BTreeMap<PartitionId, FakeReplica> {
    type Replica = FakeReplica;

    fn find(&self, partition: PartitionId) -> Option<&FakeReplica> {
        self.get(&partition)
    }
    fn all(&self) -> impl Iterator<Item = (PartitionId, &FakeReplica)> {
        self.iter().map(|(id, replica)| (*id, replica))
    }
}
