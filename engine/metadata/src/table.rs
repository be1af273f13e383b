//! The table of live partitions, and the load that they put on each node.

use crate::epoch::recovery_epoch_of;
use crate::loads::ShardCounts;
use crate::members::{Members, directory_tag};
use crate::pages::PagedMap;
use crate::state_machines::{StateMachineInfo, StateMachineReport};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tidelog_types::{Incarnation, LogId, NodeId, PartitionId, RecoveryEpoch};

/// The partition map's entry for a partition.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PartitionEntry {
    /// The log that the partition belongs to.
    pub log: LogId,
    /// The partition's number in that log.
    pub number: u32,
    /// The version of the map that created the partition, or 0 if its creation was lost in a forced recovery of the
    /// core.
    pub created_version: u64,
    /// The data directories of the initial replicas, starting with the first leader. Incarnation 0 stands for the
    /// directory that a node had at bootstrap.
    pub initial_replicas: Vec<(NodeId, Incarnation)>,
    /// The desired number of voters.
    pub replicas: u32,
    /// Whether `replicas` was lowered, and surplus voters have yet to be removed. Voters that an operator adds
    /// afterwards stay.
    pub is_shrinking: bool,
    /// The current members.
    pub members: Members,
    /// Whether the members are known to be accurate, so that moves can start from them. If not, they are the members
    /// from bootstrap, and may be stale.
    pub reported: bool,
    /// Whether the partition has yet to report that it has committed the log's settings, or its deletion.
    pub pending: bool,
    /// The voter that should lead the partition. For a moment after a move, this node may not be a voter.
    pub preferred_leader: NodeId,
    /// The size of the partition's log in bytes, as its leader last reported it.
    pub bytes: u64,
    /// Which nodes run a state machine for the partition.
    pub state_machines: StateMachineInfo,
    /// The recovery epochs at the last check that the consistent core's settings for the log are at least as new as the
    /// partition's. If either epoch advances, the settings must be compared again.
    pub verified_epochs: RecoveryEpochs,
}

/// The recovery epochs of a partition and of the consistent core. A log's recovery epoch advances whenever it may have
/// lost its tail.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RecoveryEpochs {
    /// The recovery epoch of the partition.
    pub partition: RecoveryEpoch,
    /// The recovery epoch of the core.
    pub core: RecoveryEpoch,
}

impl RecoveryEpochs {
    /// Whether either log may have lost its tail since `earlier`.
    pub fn any_advanced_since(self, earlier: RecoveryEpochs) -> bool {
        self.partition > earlier.partition || self.core > earlier.core
    }

    /// Whether both logs may have lost an acknowledged change of the settings since `earlier`. An advance of exactly
    /// one epoch loses no such change: it means that a data directory was moved or that one suspect WAL batch was
    /// removed, and the core writes two batches before it acknowledges.
    pub fn both_recovered(self, earlier: RecoveryEpochs) -> bool {
        let is_recovered =
            |current: RecoveryEpoch, earlier: RecoveryEpoch| current.get().saturating_sub(earlier.get()) > 1;
        is_recovered(self.partition, earlier.partition) && is_recovered(self.core, earlier.core)
    }
}

impl PartitionEntry {
    /// Returns the entry of a new partition.
    pub(crate) fn new(
        log: LogId,
        number: u32,
        created_version: u64,
        initial_replicas: Vec<(NodeId, Incarnation)>,
    ) -> PartitionEntry {
        let tag = |node| {
            initial_replicas
                .iter()
                .find(|(member, _)| *member == node)
                .map_or(0, |(_, directory)| tag_of(*directory))
        };
        let members = Members::new(initial_replicas.iter().map(|(node, _)| *node).collect(), Vec::new(), tag);
        let replicas = u32::try_from(initial_replicas.len()).unwrap_or(u32::MAX);
        PartitionEntry {
            log,
            number,
            created_version,
            preferred_leader: initial_replicas.first().map(|(node, _)| *node).unwrap_or_default(),
            bytes: 0,
            initial_replicas,
            replicas,
            is_shrinking: false,
            members,
            reported: true,
            pending: true,
            state_machines: StateMachineInfo::default(),
            verified_epochs: RecoveryEpochs {
                partition: RecoveryEpoch(0),
                core: recovery_epoch_of(created_version),
            },
        }
    }

    /// Whether this data directory should start an initial replica. `directory` is 0 unless the node joined after
    /// bootstrap. A replica that was removed before it started is not started.
    pub fn starts_on(&self, node: NodeId, directory: Incarnation) -> bool {
        self.initial_replicas.contains(&(node, directory)) && self.members.contains(node)
    }

    /// Whether a node's state machine report would change this entry. Only members may report on a replica, and only
    /// non-members may withdraw a report.
    pub fn accepts_report(&self, node: NodeId, report: StateMachineReport) -> bool {
        self.state_machines.is_changed_by(node, report)
            && self.members.contains(node) != (report == StateMachineReport::Unknown)
    }

    /// Whether the partition has fewer voters than it should.
    pub(crate) fn is_missing_voters(&self) -> bool {
        self.members.voters.len() < self.replicas as usize
    }

    /// Whether the partition has more voters than it needs.
    pub(crate) fn has_surplus_voters(&self) -> bool {
        self.members.voters.len() > self.replicas as usize
    }

    /// Whether the partition would have enough voters and enough copies of its state without this voter.
    pub(crate) fn is_surplus(&self, node: NodeId) -> bool {
        let state_copies = self.state_machines.count_state_copies(&self.members.voters);
        self.has_surplus_voters()
            && (self.state_machines.is_log_only(node) || state_copies > self.replicas as usize)
    }
}

/// Returns the short tag by which `Members` identifies a data directory. Incarnation 0 is the directory from bootstrap.
fn tag_of(directory: Incarnation) -> u32 {
    directory_tag(Some(directory).filter(|incarnation| *incarnation != Incarnation(0)))
}

/// A count for each shard of each node. Nodes whose counts are all zero are omitted.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct NodeCounts(BTreeMap<NodeId, ShardCounts>);

/// The number of partitions that each shard holds, and the number that it should lead.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct PlacementCounts {
    /// The number of shards of each node that has more than one.
    shards: BTreeMap<NodeId, u32>,
    replicas: NodeCounts,
    preferred_leaders: NodeCounts,
}

impl PlacementCounts {
    /// Adds a partition to the counts of its members if `delta` is 1, or subtracts it if `delta` is -1.
    fn adjust(&mut self, partition: PartitionId, entry: &PartitionEntry, delta: i32) {
        let add = |NodeCounts(by_node): &mut NodeCounts, node: NodeId| {
            let shards = || ShardCounts::new(self.shards.get(&node).copied().unwrap_or(1));
            let counts = by_node.entry(node).or_insert_with(shards);
            counts.add(partition, delta);
            if counts.total() == 0 {
                by_node.remove(&node);
            }
        };
        entry.members.all().for_each(|node| add(&mut self.replicas, node));
        add(&mut self.preferred_leaders, entry.preferred_leader);
    }
}

/// The live partitions. Clones share all unchanged data.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct PartitionTable {
    entries: PagedMap<PartitionEntry, PartitionId>,
    len: usize,
    counts: PlacementCounts,
}

impl PartitionTable {
    /// Returns the table of these partitions, given the number of shards of each node.
    pub(crate) fn new(
        entries: PagedMap<PartitionEntry, PartitionId>,
        shards: impl Iterator<Item = (NodeId, u32)>,
    ) -> PartitionTable {
        let mut counts = PlacementCounts {
            shards: shards.filter(|(_, shards)| *shards > 1).collect(),
            ..PlacementCounts::default()
        };
        let len = entries.iter().map(|(partition, entry)| counts.adjust(*partition, entry, 1)).count();
        PartitionTable { entries, len, counts }
    }

    pub(crate) fn pages(&self) -> &PagedMap<PartitionEntry, PartitionId> {
        &self.entries
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// The number of partitions, per shard, of which a node is a member, or `None` if there are none.
    pub(crate) fn replica_counts(&self, node: NodeId) -> Option<&ShardCounts> {
        self.counts.replicas.0.get(&node)
    }

    /// The number of partitions, per shard, whose preferred leader is this node, or `None` if there are none.
    pub(crate) fn preferred_leader_counts(&self, node: NodeId) -> Option<&ShardCounts> {
        self.counts.preferred_leaders.0.get(&node)
    }

    /// Adds a partition, or replaces it.
    pub(crate) fn insert(&mut self, partition: PartitionId, entry: PartitionEntry) {
        self.remove(partition);
        self.counts.adjust(partition, &entry, 1);
        self.entries.insert(partition, entry);
        self.len += 1;
    }

    pub(crate) fn update(&mut self, partition: PartitionId, update: impl FnOnce(&mut PartitionEntry)) {
        self.entries.update(&partition, |entry| {
            self.counts.adjust(partition, entry, -1);
            update(entry);
            self.counts.adjust(partition, entry, 1);
        });
    }

    pub(crate) fn remove(&mut self, partition: PartitionId) {
        if let Some(removed) = self.entries.remove(&partition) {
            self.counts.adjust(partition, &removed.1, -1);
            self.len -= 1;
        }
    }
}
