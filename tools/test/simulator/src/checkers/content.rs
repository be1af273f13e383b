//! Records the content of each (partition, generation, index) from the first disk on which it became durable, so that
//! other copies can be compared with it (invariant 3). Also records every replica on which it was ever durable, for
//! quorum checks (invariant 6). The invariants are listed in `docs/internals/invariants.md`.
//!
//! A `Member` is a node together with a replica number: the index and generation of the entry that added the replica,
//! or `(0, 0)` for an initial replica.

use super::durable_log::{DurableLog, StoredEntry, UNKNOWN_HASH};
use super::violation::{CheckResult, ensure, violated};
use crate::members::{Member, Members, ReplicaNumber};
use crate::wal_reader::{Record, UserRecord};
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
    /// The session and the sequence number of a data entry.
    pub(crate) session: Option<(u64, u64)>,
    /// The resource and the fencing token under which a data entry was appended.
    pub(crate) fence: Option<Fence>,
    /// The first offset, and the offset after the last record.
    pub(crate) offset: u64,
    pub(crate) end: u64,
    /// The integers of the record's header extension, whose meaning depends on `kind`.
    pub(crate) extension: [u64; 7],
    pub(crate) user_records: Arc<[UserRecord]>,
    /// The stored length.
    pub(crate) bytes: u64,
    /// The new members, if the entry is a membership change.
    pub(crate) members: Option<Arc<Members>>,
    /// Bit `n` is set if the entry was durable on the partition's initial replica on node `n`.
    durable_on_initial: u64,
    /// The replicas added after the bootstrap on which the entry was durable.
    durable_on_added: Vec<Member>,
}

impl EntryContent {
    /// Whether the entry was ever durable on `member`.
    pub(crate) fn was_durable_on(&self, member: &Member) -> bool {
        match member {
            (node, (0, 0)) => self.durable_on_initial >> node & 1 == 1,
            _ => self.durable_on_added.contains(member),
        }
    }

    /// Returns the number of initial replicas at which the entry was durable.
    fn initial_copy_count(&self) -> usize {
        self.durable_on_initial.count_ones() as usize
    }
}

/// A committed entry.
#[derive(Clone, Debug)]
pub(crate) struct CommittedEntry {
    pub(crate) generation: u64,
    pub(crate) kind: u8,
    pub(crate) hash: u64,
    /// The first offset, and the offset after the last record.
    pub(crate) offset: u64,
    pub(crate) end: u64,
    pub(crate) user_records: Arc<[UserRecord]>,
    /// The integers of the record's header extension, whose meaning depends on `kind`.
    pub(crate) extension: [u64; 7],
    pub(crate) bytes: u64,
    pub(crate) session: Option<(u64, u64)>,
    pub(crate) fence: Option<Fence>,
    pub(crate) timestamp: u64,
    /// The hash that a simulated state machine holds once it has applied the entry.
    pub(crate) state_hash: u32,
}

/// All entries that were ever durable anywhere.
#[derive(Debug, Default)]
pub(crate) struct Contents {
    /// The number of initial voters of a partition. If 0, quorums are not checked.
    replication: usize,
    /// The number of initial voters of the consistent core.
    core_voters: usize,
    /// The number of initial voters of each partition that was created after the bootstrap.
    created_voters: BTreeMap<u64, usize>,
    /// The entries, by (partition, generation, index).
    entries: FixedMap<(u64, u64, u64), EntryContent>,
    /// The (partition, member) pairs that a lost-quorum recovery made the sole voter.
    sole_survivors: BTreeSet<(u64, Member)>,
}

impl Contents {
    /// `nodes` are the cluster's initial members.
    pub(crate) fn new(replication: usize, nodes: &[u64]) -> Contents {
        let nodes: Vec<NodeId> = nodes.iter().copied().map(NodeId).collect();
        let core_voters = tidelog_metadata::initial_voters(&nodes).len();
        Contents { replication, core_voters, ..Contents::default() }
    }

    /// Returns the number of initial voters of a partition.
    fn initial_voter_count(&self, partition: u64) -> usize {
        if partition == tidelog_types::PartitionId::CORE.get() {
            return self.core_voters;
        }
        self.created_voters.get(&partition).copied().unwrap_or(self.replication)
    }

    /// Records the number of initial voters of a created partition.
    pub(crate) fn record_created(&mut self, partition: u64, voters: usize) {
        self.created_voters.insert(partition, voters);
    }

    /// Returns the entries of a partition above `index`, of all generations. This scans every entry of the run.
    pub(crate) fn above(&self, partition: u64, index: u64) -> impl Iterator<Item = &EntryContent> {
        let entries = self.entries.iter().filter(move |((entry_partition, _, entry_index), _)| {
            *entry_partition == partition && *entry_index > index
        });
        entries.map(|(_, content)| content)
    }

    /// Whether enough replicas had an entry for it to be committed. `members` is the configuration at the entry; `None`
    /// means the initial one.
    ///
    /// A leader may commit an entry of a joint configuration after it has left that configuration, so a majority of the
    /// incoming voters suffices. This does not apply to the entry that began the joint configuration.
    pub(crate) fn is_durable_on_quorum(
        &self,
        partition: u64,
        content: &EntryContent,
        members: Option<&Members>,
    ) -> bool {
        let had_entry = |member: &Member| content.was_durable_on(member);
        match members {
            None => 2 * content.initial_copy_count() > self.initial_voter_count(partition),
            Some(members) if content.members.is_some() => members.is_quorum(&had_entry),
            Some(members) => members.is_incoming_majority(&had_entry),
        }
    }

    /// Whether a member that a lost-quorum recovery later made the sole voter had the entry, which commits it.
    pub(crate) fn survived_recovery(&self, partition: u64, index: u64, content: &EntryContent) -> bool {
        let had_entry = |(member_partition, member): &(u64, Member)| {
            *member_partition == partition && index < member.1.0 && content.was_durable_on(member)
        };
        self.sole_survivors.iter().any(had_entry)
    }

    /// Whether so many voters deny having an entry that no majority can have it.
    pub(crate) fn is_denied(
        &self,
        partition: u64,
        members: Option<&Members>,
        deniers: &BTreeSet<Member>,
    ) -> bool {
        match members {
            None => {
                let denials = deniers.iter().filter(|(_, replica_number)| *replica_number == (0, 0)).count();
                let voter_count = self.initial_voter_count(partition);
                2 * (voter_count - denials.min(voter_count)) <= voter_count
            }
            Some(members) => members.is_blocking_set(&|member| deniers.contains(member)),
        }
    }

    /// Returns the members in force at `index` of a log, or `None` for the initial members.
    pub(crate) fn members_at(&self, partition: u64, log: &DurableLog, index: u64) -> Option<Arc<Members>> {
        let (change_index, generation) = log.membership_change_at(index)?;
        self.get(partition, generation, change_index)?.members.clone()
    }

    /// Checks a membership change that became durable in `log` (invariant 15). The previous change must be committed,
    /// and so must an entry of the leader's own generation.
    pub(crate) fn check_membership_change(
        &self,
        node: u64,
        log: &DurableLog,
        record: &Record,
    ) -> CheckResult {
        if self.replication == 0 {
            return Ok(());
        }
        let Record { partition, index, generation, .. } = *record;
        let context = || {
            format!(
                "node {node} partition {partition}: entry {index} of generation {generation} changes the membership"
            )
        };
        if let Some(next) = record.members.as_ref().filter(|members| members.is_forced) {
            // An operator declared the quorum lost, so the only voter must be a member that this entry adds.
            let all_new =
                next.voters.iter().all(|(_, replica_number)| *replica_number == (index, generation));
            return ensure(15, all_new && next.voters.len() == 1, || format!("{}: to {next:?}", context()));
        }
        let previous = self.members_at(partition, log, index - 1);
        let is_committed = |entry_index: u64, generation: u64| {
            let members = self.members_at(partition, log, entry_index);
            let content = self.get(partition, generation, entry_index);
            content.is_none_or(|content| self.is_durable_on_quorum(partition, content, members.as_deref()))
        };
        if let Some((entry_index, generation)) = log.membership_change_at(index - 1) {
            ensure(15, is_committed(entry_index, generation), || {
                format!("{}, but the change at {entry_index} was not committed", context())
            })?;
        }
        let mut generation_start = index;
        while generation_start > 1 && log.generation_at(generation_start - 1) == Some(generation) {
            generation_start -= 1;
        }
        ensure(15, generation_start < index && is_committed(generation_start, generation), || {
            format!("{}, but its leader had not committed an entry of its own generation", context())
        })?;
        let Some(next) = &record.members else {
            return violated(15, format!("{}, but has no valid configuration", context()));
        };
        let is_valid_transition = match &previous {
            Some(previous) => previous.may_change_to(next),
            None => {
                let old_voters = if next.outgoing.is_empty() { &next.voters } else { &next.outgoing };
                old_voters.len() == self.initial_voter_count(partition)
                    && old_voters.iter().all(|(_, replica_number)| *replica_number == (0, 0))
            }
        };
        ensure(15, is_valid_transition, || format!("{} from {previous:?} to {next:?}", context()))
    }

    /// Records that a lost-quorum recovery made `member` the sole voter of the partition.
    pub(crate) fn record_sole_survivor(&mut self, partition: u64, member: Member) {
        self.sole_survivors.insert((partition, member));
    }

    /// Records that a known entry was durable at another replica as well.
    pub(crate) fn record_also_durable_on(
        &mut self,
        partition: u64,
        generation: u64,
        index: u64,
        member: Member,
    ) {
        if let Some(content) = self.entries.get_mut(&(partition, generation, index))
            && !content.was_durable_on(&member)
        {
            content.durable_on_added.push(member);
        }
    }

    /// Records that `record` is durable on a replica of `node`, and compares it with the other copies.
    pub(crate) fn record_durable(
        &mut self,
        node: u64,
        replica_number: ReplicaNumber,
        record: &Record,
    ) -> CheckResult {
        let key = (record.partition, record.generation, record.index);
        let content = self.entries.entry(key).or_insert_with(|| EntryContent {
            kind: record.kind,
            hash: record.hash,
            prev_generation: record.prev_generation,
            timestamp: record.timestamp,
            session: record.session,
            fence: record.fence,
            offset: record.offset,
            end: record.offset.saturating_add(record.offset_count),
            extension: record.extension,
            user_records: Arc::clone(&record.user_records),
            bytes: record.bytes,
            members: record.members.clone(),
            durable_on_initial: 0,
            durable_on_added: Vec::new(),
        });
        match (node, replica_number) {
            (_, (0, 0)) => content.durable_on_initial |= 1 << node,
            member if content.durable_on_added.contains(&member) => {}
            member => content.durable_on_added.push(member),
        }
        ensure(3, content.hash == record.hash, || {
            format!(
                "node {node} has different bytes at partition {} index {} generation {} than another disk",
                record.partition, record.index, record.generation
            )
        })
    }

    /// Returns the entries up to `index`, as far back as they are known, which a snapshot point at `index` replaces.
    /// Each comes with whether it is a membership change.
    pub(crate) fn prefix(&self, partition: u64, index: u64, generation: u64) -> Vec<(StoredEntry, bool)> {
        let unknown = StoredEntry { generation, hash: UNKNOWN_HASH, batch: 0, bytes: 0, lost: false };
        let mut prefix = vec![(unknown, false); usize::try_from(index).unwrap_or_default()];
        let mut generation = generation;
        for (at, (entry, is_membership_change)) in prefix.iter_mut().enumerate().rev() {
            let Some(content) = self.get(partition, generation, at as u64 + 1) else { break };
            *entry = StoredEntry { generation, hash: content.hash, ..unknown };
            *is_membership_change = content.members.is_some();
            generation = content.prev_generation;
        }
        prefix
    }

    /// The entry, if it was ever durable.
    pub(crate) fn get(&self, partition: u64, generation: u64, index: u64) -> Option<&EntryContent> {
        self.entries.get(&(partition, generation, index))
    }
}
