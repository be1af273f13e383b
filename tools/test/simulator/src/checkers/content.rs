//! The content of each (partition, generation, index), taken from the first disk on which it was durable
//! (invariant 3), and the disks on which it was ever durable (for invariant 6).

use super::durable_log::{ABSENT, DurableLog, StoredEntry};
use super::violation::{Verdict, broken, ensure};
use crate::members::{Member, Members, ReplicaNumber};
use crate::platter::{Piece, Record};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tidelog_types::{Fence, FixedMap, NodeId};

/// The known properties of an entry.
#[derive(Clone, Debug)]
pub(crate) struct EntryContent {
    pub(crate) kind: u8,
    pub(crate) hash: u64,
    pub(crate) prev_generation: u64,
    pub(crate) timestamp: u64,
    pub(crate) session: Option<(u64, u64)>,
    pub(crate) fence: Option<Fence>,
    /// The first offset, and the offset after the last record.
    pub(crate) offset: u64,
    pub(crate) end: u64,
    /// The numbers of the extension.
    pub(crate) numbers: [u64; 7],
    pub(crate) pieces: Arc<[Piece]>,
    /// The stored length.
    pub(crate) bytes: u64,
    /// The new members, if the entry is a membership change.
    pub(crate) members: Option<Arc<Members>>,
    /// Bit n is set if the entry was durable at the partition's initial replica on node n.
    initial_members: u64,
    /// The other replicas at which the entry was durable.
    later: Vec<Member>,
}

impl EntryContent {
    /// Whether it was ever durable at a replica.
    pub(crate) fn was_on(&self, member: &Member) -> bool {
        match member {
            (node, (0, 0)) => self.initial_members >> node & 1 == 1,
            _ => self.later.contains(member),
        }
    }

    /// Returns the number of initial replicas at which the entry was durable.
    fn initial_members(&self) -> usize {
        self.initial_members.count_ones() as usize
    }
}

/// All entries that were ever durable anywhere.
#[derive(Debug, Default)]
pub(crate) struct Contents {
    /// The number of initial voters of a partition. With 0, nothing is counted.
    replication: usize,
    /// The number of initial voters of the consistent core.
    core: usize,
    /// The number of initial voters of each partition that was created after the bootstrap.
    created: BTreeMap<u64, usize>,
    entries: FixedMap<(u64, u64, u64), EntryContent>,
    /// The members that continued without a majority, by partition.
    alone: BTreeSet<(u64, Member)>,
}

impl Contents {
    /// `nodes` are the cluster's initial members.
    pub(crate) fn new(replication: usize, nodes: &[u64]) -> Contents {
        let nodes: Vec<NodeId> = nodes.iter().copied().map(NodeId).collect();
        let core = tidelog_metadata::first_voters(&nodes).len();
        Contents { replication, core, ..Contents::default() }
    }

    /// Returns the number of initial voters of a partition.
    fn initial(&self, partition: u64) -> usize {
        if partition == tidelog_types::PartitionId::CORE.get() {
            return self.core;
        }
        self.created.get(&partition).copied().unwrap_or(self.replication)
    }

    /// Records the number of initial voters of a created partition.
    pub(crate) fn created(&mut self, partition: u64, voters: usize) {
        self.created.insert(partition, voters);
    }

    /// Returns the entries of a partition above `index`, of all generations. It visits every entry of the run.
    pub(crate) fn above(&self, partition: u64, index: u64) -> impl Iterator<Item = &EntryContent> {
        let entries = self.entries.iter().filter(move |((of, _, at), _)| *of == partition && *at > index);
        entries.map(|(_, content)| content)
    }

    /// Whether enough replicas had an entry for it to be committed. `members` is the configuration at the entry; `None`
    /// means the initial one.
    ///
    /// A leader may count an entry of a joint configuration after it has left that configuration. This does not apply
    /// to the entry that began the joint configuration.
    pub(crate) fn is_decided(
        &self,
        partition: u64,
        content: &EntryContent,
        members: Option<&Members>,
    ) -> bool {
        let had = |member: &Member| content.was_on(member);
        match members {
            None => 2 * content.initial_members() > self.initial(partition),
            Some(members) if content.members.is_some() => members.decide(&had),
            Some(members) => members.is_incoming(&had),
        }
    }

    /// Whether a member that later continued alone had the entry. That commits it.
    pub(crate) fn went_on(&self, partition: u64, index: u64, content: &EntryContent) -> bool {
        let had =
            |(of, member): &(u64, Member)| *of == partition && index < member.1.0 && content.was_on(member);
        self.alone.iter().any(had)
    }

    /// Whether so many voters deny an entry that no majority can have it.
    pub(crate) fn is_denied(&self, partition: u64, members: Option<&Members>, by: &BTreeSet<Member>) -> bool {
        match members {
            None => {
                let denials = by.iter().filter(|(_, added)| *added == (0, 0)).count();
                let initial = self.initial(partition);
                2 * (initial - denials.min(initial)) <= initial
            }
            Some(members) => members.deny(&|member| by.contains(member)),
        }
    }

    /// Returns the members in force at `index` of a log, or `None` for the initial members.
    pub(crate) fn members_at(&self, partition: u64, log: &DurableLog, index: u64) -> Option<Arc<Members>> {
        let (at, generation) = log.configured_at(index)?;
        self.get(partition, generation, at)?.members.clone()
    }

    /// Checks a membership change that became durable in `log` (invariant 15). The previous change must be committed,
    /// and so must an entry of the leader's own generation.
    pub(crate) fn judge_change(&self, node: u64, log: &DurableLog, record: &Record) -> Verdict {
        if self.replication == 0 {
            return Ok(());
        }
        let Record { partition, index, generation, .. } = *record;
        let here = || {
            format!(
                "node {node} partition {partition}: entry {index} of generation {generation} changes the members"
            )
        };
        if let Some(next) = record.members.as_ref().filter(|members| members.recovers) {
            // An operator declared the quorum lost. One new member remains.
            let alone = next.voters.iter().all(|(_, added)| *added == (index, generation));
            return ensure(15, alone && next.voters.len() == 1, || format!("{}: to {next:?}", here()));
        }
        let before = self.members_at(partition, log, index - 1);
        let is_decided = |at: u64, generation: u64| {
            let members = self.members_at(partition, log, at);
            let content = self.get(partition, generation, at);
            content.is_none_or(|content| self.is_decided(partition, content, members.as_deref()))
        };
        if let Some((at, generation)) = log.configured_at(index - 1) {
            ensure(15, is_decided(at, generation), || {
                format!("{}, and the change at {at} was not committed", here())
            })?;
        }
        let mut own = index;
        while own > 1 && log.generation_at(own - 1) == Some(generation) {
            own -= 1;
        }
        ensure(15, own < index && is_decided(own, generation), || {
            format!("{}, and its leader had committed nothing of its generation", here())
        })?;
        let Some(next) = &record.members else {
            return broken(15, format!("{}, and does not say to what", here()));
        };
        let follows = match &before {
            Some(before) => before.lead_to(next),
            None => {
                let initial = if next.outgoing.is_empty() { &next.voters } else { &next.outgoing };
                initial.len() == self.initial(partition) && initial.iter().all(|(_, added)| *added == (0, 0))
            }
        };
        ensure(15, follows, || format!("{} from {before:?} to {next:?}", here()))
    }

    /// Records that a replica continues as this member, the only one.
    pub(crate) fn goes_on(&mut self, partition: u64, member: Member) {
        self.alone.insert((partition, member));
    }

    /// Records that a known entry was durable at another replica as well.
    pub(crate) fn also_on(&mut self, partition: u64, generation: u64, index: u64, member: Member) {
        if let Some(content) = self.entries.get_mut(&(partition, generation, index))
            && !content.was_on(&member)
        {
            content.later.push(member);
        }
    }

    /// Records that `record` is durable at the replica `added` on `node`, and compares it with other copies.
    pub(crate) fn durable(&mut self, node: u64, added: ReplicaNumber, record: &Record) -> Verdict {
        let key = (record.partition, record.generation, record.index);
        let known = self.entries.entry(key).or_insert_with(|| EntryContent {
            kind: record.kind,
            hash: record.hash,
            prev_generation: record.prev_generation,
            timestamp: record.timestamp,
            session: record.session,
            fence: record.fence,
            offset: record.offset,
            end: record.offset.saturating_add(record.offsets),
            numbers: record.numbers,
            pieces: Arc::clone(&record.pieces),
            bytes: record.bytes,
            members: record.members.clone(),
            initial_members: 0,
            later: Vec::new(),
        });
        match (node, added) {
            (_, (0, 0)) => known.initial_members |= 1 << node,
            member if known.later.contains(&member) => {}
            member => known.later.push(member),
        }
        ensure(3, known.hash == record.hash, || {
            format!(
                "node {node} holds other bytes at partition {} index {} generation {} than another disk",
                record.partition, record.index, record.generation
            )
        })
    }

    /// Returns the entries up to `index`, as far back as they are known. A base at `index` stands for them. Each comes
    /// with whether it is a membership change.
    pub(crate) fn prefix(&self, partition: u64, index: u64, generation: u64) -> Vec<(StoredEntry, bool)> {
        let unknown = StoredEntry { generation, hash: ABSENT, batch: 0, bytes: 0, lost: false };
        let mut prefix = vec![(unknown, false); usize::try_from(index).unwrap_or_default()];
        let mut generation = generation;
        for (at, (entry, changes)) in prefix.iter_mut().enumerate().rev() {
            let Some(content) = self.get(partition, generation, at as u64 + 1) else { break };
            *entry = StoredEntry { generation, hash: content.hash, ..unknown };
            *changes = content.members.is_some();
            generation = content.prev_generation;
        }
        prefix
    }

    /// The entry, if it was ever durable.
    pub(crate) fn get(&self, partition: u64, generation: u64, index: u64) -> Option<&EntryContent> {
        self.entries.get(&(partition, generation, index))
    }
}
