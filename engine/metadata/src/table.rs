//! The table of live partitions, and the load that they put on each node.

use crate::leases::era_of;
use crate::loads::ShardCounts;
use crate::machines::{MachineReport, Machines};
use crate::map::{Members, directory_tag};
use crate::pages::PagedMap;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tidelog_types::{Era, Incarnation, LogId, NodeId, PartitionId};

/// The map's entry for a partition.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PartitionEntry {
    /// Its log.
    pub log: LogId,
    /// Its number in that log.
    pub number: u32,
    /// The version of the map that created it, or 0 if a recovery has lost its creation.
    pub since: u64,
    /// The data directories of its initial replicas, the first leader first. The incarnation 0 stands for the
    /// directory with which a node took part in the bootstrap.
    pub initial: Vec<(NodeId, Incarnation)>,
    /// The wanted number of voters.
    pub replicas: u32,
    /// Whether that number was lowered, and voters have yet to go. Voters that an operator adds afterwards stay.
    pub shrinks: bool,
    /// Its members.
    pub members: Members,
    /// Whether orders can begin from these members. Otherwise they are those of the bootstrap, and may be outdated.
    pub reported: bool,
    /// Whether it has yet to report the log's settings, or its deletion.
    pub pending: bool,
    /// The voter that should lead it. It may be no voter for a moment after a move.
    pub preferred: NodeId,
    /// Bytes of its log, as its leader has last reported them.
    pub bytes: u64,
    /// Its state machines.
    pub machines: Machines,
    /// The eras in which the catalog last had the partition's settings, or newer ones.
    pub compared: Eras,
}

/// The eras of a partition and of the consistent core.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Eras {
    /// The era of the partition.
    pub partition: Era,
    /// The era of the core.
    pub core: Era,
}

impl Eras {
    /// Whether either log may have lost its end since `before`.
    pub fn any_after(self, before: Eras) -> bool {
        self.partition > before.partition || self.core > before.core
    }

    /// Whether both may have lost an acknowledged alteration. A step of one era loses none: it follows a move of a
    /// directory, or the removal of one suspect batch, and the core writes two batches before it acknowledges.
    pub fn both_recovered(self, before: Eras) -> bool {
        let is_recovered = |now: Era, before: Era| now.get().saturating_sub(before.get()) > 1;
        is_recovered(self.partition, before.partition) && is_recovered(self.core, before.core)
    }
}

impl PartitionEntry {
    /// Returns the entry of a new partition.
    pub(crate) fn new(
        log: LogId,
        number: u32,
        since: u64,
        initial: Vec<(NodeId, Incarnation)>,
    ) -> PartitionEntry {
        let tag = |node| initial.iter().find(|(of, _)| *of == node).map_or(0, |(_, it)| tag_of(*it));
        let members = Members::new(initial.iter().map(|(node, _)| *node).collect(), Vec::new(), tag);
        let replicas = u32::try_from(initial.len()).unwrap_or(u32::MAX);
        PartitionEntry {
            log,
            number,
            since,
            preferred: initial.first().map(|(node, _)| *node).unwrap_or_default(),
            bytes: 0,
            initial,
            replicas,
            shrinks: false,
            members,
            reported: true,
            pending: true,
            machines: Machines::default(),
            compared: Eras { partition: Era(0), core: era_of(since) },
        }
    }

    /// Whether this data directory is to begin an initial replica. `directory` is 0 unless the node has joined after the
    /// bootstrap. A replica that was removed before it began is not begun.
    pub fn begins_on(&self, node: NodeId, directory: Incarnation) -> bool {
        self.initial.contains(&(node, directory)) && self.members.has(node)
    }

    /// Whether a node's report would change this entry. Only members speak about replicas.
    pub fn takes(&self, node: NodeId, report: MachineReport) -> bool {
        self.machines.is_news(node, report) && self.members.has(node) != (report == MachineReport::Unknown)
    }

    /// Whether it has fewer voters than it should.
    pub(crate) fn lacks_voters(&self) -> bool {
        self.members.voters.len() < self.replicas as usize
    }

    /// Whether it has more voters than it needs.
    pub(crate) fn has_spare_voters(&self) -> bool {
        self.members.voters.len() > self.replicas as usize
    }

    /// Whether it has enough voters and copies of its state without this voter.
    pub(crate) fn can_spare(&self, node: NodeId) -> bool {
        let copies = self.machines.among(&self.members.voters);
        self.has_spare_voters() && (self.machines.is_plain(node) || copies > self.replicas as usize)
    }
}

fn tag_of(directory: Incarnation) -> u32 {
    directory_tag(Some(directory).filter(|it| *it != Incarnation(0)))
}

/// A count for each shard of each node. No node has only zeros.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct NodeCounts(BTreeMap<NodeId, ShardCounts>);

/// The partitions that each shard holds, and those that it should lead.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Tally {
    /// The nodes with more than one shard.
    shards: BTreeMap<NodeId, u32>,
    replicas: NodeCounts,
    preferences: NodeCounts,
}

impl Tally {
    /// Adds a partition to the counts of its members, or takes it out.
    fn count(&mut self, partition: PartitionId, held: &PartitionEntry, step: i32) {
        let add = |NodeCounts(all): &mut NodeCounts, node: NodeId| {
            let shards = || ShardCounts::new(self.shards.get(&node).copied().unwrap_or(1));
            let counts = all.entry(node).or_insert_with(shards);
            counts.add(partition, step);
            if counts.total() == 0 {
                all.remove(&node);
            }
        };
        held.members.all().for_each(|node| add(&mut self.replicas, node));
        add(&mut self.preferences, held.preferred);
    }
}

/// The live partitions. Copies share what has not changed.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct PartitionTable {
    held: PagedMap<PartitionEntry, PartitionId>,
    len: usize,
    tally: Tally,
}

impl PartitionTable {
    /// Returns the table of these partitions, on nodes with so many shards.
    pub(crate) fn of(
        held: PagedMap<PartitionEntry, PartitionId>,
        shards: impl Iterator<Item = (NodeId, u32)>,
    ) -> PartitionTable {
        let mut tally =
            Tally { shards: shards.filter(|(_, shards)| *shards > 1).collect(), ..Tally::default() };
        let len = held.iter().map(|(partition, held)| tally.count(*partition, held, 1)).count();
        PartitionTable { held, len, tally }
    }

    pub(crate) fn pages(&self) -> &PagedMap<PartitionEntry, PartitionId> {
        &self.held
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// The partitions of which a node is a member, or `None` if there are none.
    pub(crate) fn replicas(&self, node: NodeId) -> Option<&ShardCounts> {
        self.tally.replicas.0.get(&node)
    }

    /// The partitions that prefer a node as their leader, or `None` if there are none.
    pub(crate) fn preferences(&self, node: NodeId) -> Option<&ShardCounts> {
        self.tally.preferences.0.get(&node)
    }

    /// Adds a partition, or replaces it.
    pub(crate) fn insert(&mut self, partition: PartitionId, held: PartitionEntry) {
        self.remove(partition);
        self.tally.count(partition, &held, 1);
        self.held.insert(partition, held);
        self.len += 1;
    }

    pub(crate) fn change(&mut self, partition: PartitionId, change: impl FnOnce(&mut PartitionEntry)) {
        self.held.change(&partition, |held| {
            self.tally.count(partition, held, -1);
            change(held);
            self.tally.count(partition, held, 1);
        });
    }

    pub(crate) fn remove(&mut self, partition: PartitionId) {
        if let Some(entry) = self.held.remove(&partition) {
            self.tally.count(partition, &entry.1, -1);
            self.len -= 1;
        }
    }
}
