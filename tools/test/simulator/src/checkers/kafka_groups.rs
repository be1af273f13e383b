//! Checks the responses to the members of Kafka consumer groups against each other (invariants 60 and 61).
//!
//! Each commit carries a unique number as its metadata, so a fetched offset names the commit that has stored it. Time
//! is counted in *moments*, which order the requests and the responses of all clients.
//!
//! A coordinator that cannot write hands out assignments nevertheless, and its successor may use their generation
//! again. Such a generation is *uncertain* until a commit in it is stored.
//!
//! The consumer group protocol has no generations. Each partition has its own series of owners instead, and the epoch
//! with which an owner got the partition takes the place of the generation in its commits.

use super::commit::Commits;
use super::violation::{CheckResult, ensure, violated};
use crate::kafka::TopicPartition;
use crate::time::SECOND;
use crate::wal_reader::kind;
use std::collections::BTreeMap;
use tidelog_io::IoErrorKind;
use tidelog_sim::World;

/// A coordinator stops waiting for an append after five seconds by its own clock, which may be fast.
const STUCK_AFTER_NS: u64 = 4 * SECOND;
/// The time that a coordinator may need to save a membership once it can write again.
const SAVE_MAX_NS: u64 = SECOND;
/// For how long after it has sent a successful heartbeat a member is certain to keep its partitions. The session timeout
/// is longer by the time for which a deposed coordinator may still answer.
const OWNERSHIP_NS: u64 = 2 * SECOND;
/// Only a disk whose capacity the run has limited has less free space than this.
const LOW_SPACE_BYTES: u64 = 1 << 30;

/// A request to commit an offset.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OffsetCommit {
    pub(crate) group: &'static str,
    pub(crate) partition: TopicPartition,
    pub(crate) generation: i32,
    /// Whether `generation` is an epoch, which orders only the commits for the same partition.
    pub(crate) is_epoch: bool,
    pub(crate) offset: u64,
}

#[derive(Clone, Copy, Debug)]
struct SentCommit {
    request: OffsetCommit,
    /// The highest generation that was certainly durable when the commit was sent.
    durable_generation: i32,
    /// The moment at which a client first learned that the commit is stored.
    stored_at: Option<u64>,
    is_rejected: bool,
}

/// The member that consumes a partition in the consumer group protocol.
#[derive(Debug)]
struct Owner {
    member: String,
    until_ns: u64,
    /// Whether the coordinator could write when the member got the partition.
    is_certain: bool,
}

#[derive(Debug, Default)]
struct Group {
    owners: BTreeMap<TopicPartition, Owner>,
    /// The highest generation that is certainly durable.
    durable_generation: i32,
    /// The assignments that leaders have computed, by generation, each by member id.
    deals: BTreeMap<i32, Vec<BTreeMap<String, String>>>,
    /// For each certainly durable generation, the position in `deals` of the assignment that members have received.
    received_deals: BTreeMap<i32, usize>,
    /// The partition that stores the group, and the index of its last entry that has been read.
    partition: Option<u64>,
    last_index: u64,
    /// The number of recoveries that have lost committed entries of that partition.
    losses: usize,
    /// The last time at which that partition committed records, and at which it had committed none for too long.
    written_at_ns: u64,
    stuck_at_ns: Option<u64>,
}

/// The checker of all groups.
#[derive(Debug, Default)]
pub(crate) struct GroupChecker {
    moment: u64,
    groups: BTreeMap<&'static str, Group>,
    /// All commits, by their numbers, which are the moments at which they were sent.
    commits: BTreeMap<u64, SentCommit>,
}

impl GroupChecker {
    /// The numbers of the invariants.
    const OFFSETS: u8 = 60;
    pub(crate) const GENERATIONS: u8 = 61;

    /// Returns a moment that is later than all earlier ones.
    pub(crate) fn next_moment(&mut self) -> u64 {
        self.moment += 1;
        self.moment
    }

    /// Forgets what was durable in the groups whose partitions have lost committed entries in a recovery. Returns
    /// whether there are any since the last call. All clients must then restart.
    pub(crate) fn rewind_after_losses(&mut self, commits: &Commits) -> bool {
        let mut has_rewound = false;
        for (name, group) in &mut self.groups {
            let losses = group.partition.map_or(0, |id| commits.losses(id));
            if losses > group.losses {
                let deals = std::mem::take(&mut group.deals);
                *group = Group { losses, deals, partition: group.partition, ..Group::default() };
                for commit in self.commits.values_mut().filter(|commit| commit.request.group == *name) {
                    (commit.stored_at, commit.durable_generation) = (None, 0);
                }
                has_rewound = true;
            }
        }
        has_rewound
    }

    /// Notes whether the partitions of the groups commit records. `partition_of` looks up a group's partition.
    pub(crate) fn observe(
        &mut self,
        now_ns: u64,
        commits: &Commits,
        partition_of: impl Fn(&str) -> Option<u64>,
    ) {
        for (name, group) in &mut self.groups {
            group.partition = group.partition.or_else(|| partition_of(name));
            if now_ns - group.written_at_ns >= STUCK_AFTER_NS {
                group.stuck_at_ns = Some(now_ns);
            }
            while let Some(entry) = group.partition.and_then(|id| commits.get(id, group.last_index + 1)) {
                group.last_index += 1;
                if entry.kind == kind::DATA {
                    group.written_at_ns = now_ns;
                }
            }
        }
    }

    /// Records the assignments that the leader of a generation is about to send.
    pub(crate) fn record_deal(
        &mut self,
        group: &'static str,
        generation: i32,
        deal: BTreeMap<String, String>,
    ) {
        self.groups.entry(group).or_default().deals.entry(generation).or_default().push(deal);
    }

    /// Checks the response to a SyncGroup request that was sent at `sent_at_ns`.
    pub(crate) fn check_assignment(
        &mut self,
        (world, nodes): (&World, &[u64]),
        (name, member): (&'static str, &str),
        generation: i32,
        assignment: &str,
        sent_at_ns: u64,
    ) -> CheckResult {
        let group = self.groups.entry(name).or_default();
        let deals = group.deals.get(&generation).map_or(&[][..], Vec::as_slice);
        // A static member that has restarted has another id than in the assignment. A member that the leader did not
        // know gets nothing.
        let is_from = |deal: &BTreeMap<String, String>| match deal.get(member) {
            Some(dealt) => dealt == assignment,
            None => assignment.is_empty() || deal.values().any(|dealt| dealt == assignment),
        };
        let context =
            || format!("{member} of {name} got the assignment {assignment:?} in generation {generation}");
        if let Some(received) = group.received_deals.get(&generation).map(|position| &deals[*position]) {
            return ensure(Self::GENERATIONS, is_from(received), || {
                format!("{}, in which another member has got its part of {received:?}", context())
            });
        }
        let Some(position) = deals.iter().position(is_from) else {
            return violated(Self::GENERATIONS, format!("{}, whose leaders have sent {deals:?}", context()));
        };
        if !assignment.is_empty() && group.could_write(world, nodes, sent_at_ns) {
            group.received_deals.insert(generation, position);
            group.durable_generation = group.durable_generation.max(generation);
        }
        Ok(())
    }

    /// Checks that no other member consumes a partition that is in a member's assignment after a heartbeat, which was
    /// sent at `sent_at_ns`.
    pub(crate) fn check_owner(
        &mut self,
        (world, nodes): (&World, &[u64]),
        (name, member): (&'static str, &str),
        partition: TopicPartition,
        sent_at_ns: u64,
    ) -> CheckResult {
        let group = self.groups.entry(name).or_default();
        let mut is_certain = group.could_write(world, nodes, sent_at_ns);
        let until_ns = sent_at_ns + OWNERSHIP_NS;
        // A response that has taken this long may be outdated.
        if until_ns <= world.now() {
            return Ok(());
        }
        match group.owners.get(&partition) {
            Some(owner) if owner.member == member => is_certain &= owner.is_certain,
            Some(owner) => ensure(
                Self::GENERATIONS,
                !(is_certain && owner.is_certain) || owner.until_ns <= world.now(),
                || format!("{member} of {name} got {partition:?}, which is consumed by {owner:?}"),
            )?,
            None => {}
        }
        group.owners.insert(partition, Owner { member: member.into(), until_ns, is_certain });
        Ok(())
    }

    /// Records that a member has stopped consuming a partition.
    pub(crate) fn record_release(&mut self, name: &'static str, partition: TopicPartition, member: &str) {
        self.groups
            .entry(name)
            .or_default()
            .owners
            .retain(|other, owner| (*other, &*owner.member) != (partition, member));
    }

    /// Forgets all owners, because the members have been stopped.
    pub(crate) fn release_all(&mut self) {
        self.groups.values_mut().for_each(|group| group.owners.clear());
    }

    /// Records a commit that is about to be sent, and returns its number.
    pub(crate) fn record_commit(&mut self, request: OffsetCommit) -> u64 {
        let number = self.next_moment();
        let mut durable_generation = self.groups.entry(request.group).or_default().durable_generation;
        if request.is_epoch {
            let stored = self.commits.values().filter(|it| it.stored_at.is_some()).map(|it| it.request);
            let rivals = stored.filter(|it| (it.group, it.partition) == (request.group, request.partition));
            durable_generation = rivals.map(|it| it.generation).max().unwrap_or(0);
        }
        self.commits
            .insert(number, SentCommit { request, durable_generation, stored_at: None, is_rejected: false });
        number
    }

    /// Checks a commit that has been acknowledged or fetched.
    pub(crate) fn check_stored(&mut self, number: u64) -> CheckResult {
        let now = self.next_moment();
        let commit = self.commits.get_mut(&number).expect("a commit is recorded before it is sent");
        commit.stored_at.get_or_insert(now);
        let group = self.groups.entry(commit.request.group).or_default();
        group.durable_generation = group.durable_generation.max(commit.request.generation);
        commit.check()
    }

    /// Checks a commit whose response says that it has not been stored.
    pub(crate) fn check_rejected(&mut self, number: u64) -> CheckResult {
        let commit = self.commits.get_mut(&number).expect("a commit is recorded before it is sent");
        commit.is_rejected = true;
        commit.check()
    }

    /// Checks the offset and the metadata that a request has returned which was sent at the moment `sent_at`.
    pub(crate) fn check_fetched(
        &mut self,
        group: &'static str,
        partition: TopicPartition,
        sent_at: u64,
        found: Option<(u64, &str)>,
    ) -> CheckResult {
        let context = || format!("the committed offset of {group} for {partition:?} is {found:?}");
        let mut commits = self
            .commits
            .iter()
            .filter(|(_, it)| (it.request.group, it.request.partition) == (group, partition));
        let number = found.and_then(|(_, metadata)| metadata.parse::<u64>().ok());
        let source = commits.clone().find(|(other, _)| Some(**other) == number).map(|(_, commit)| commit);
        ensure(
            Self::OFFSETS,
            source.map(|commit| commit.request.offset) == found.map(|(offset, _)| offset),
            || format!("{}, which nobody has committed", context()),
        )?;
        let newer = commits.find(|(number, commit)| {
            let follows = |source: &SentCommit| {
                source.stored_at.is_some_and(|stored_at| stored_at < **number)
                    || source.request.generation < commit.request.generation
            };
            commit.stored_at.is_some_and(|stored_at| stored_at < sent_at) && source.is_none_or(follows)
        });
        ensure(Self::OFFSETS, newer.is_none(), || {
            format!("{} from {source:?}, although {newer:?} was stored before the request", context())
        })?;
        number.map_or(Ok(()), |number| self.check_stored(number))
    }
}

impl Group {
    /// Whether the coordinator has certainly stored what it has told a request that was sent at `sent_at_ns`.
    fn could_write(&self, world: &World, nodes: &[u64], sent_at_ns: u64) -> bool {
        let was_stuck = self.stuck_at_ns.is_some_and(|stuck_at_ns| stuck_at_ns + SAVE_MAX_NS >= sent_at_ns);
        !was_stuck && !may_lack_space(world, nodes)
    }
}

impl SentCommit {
    fn check(&self) -> CheckResult {
        let is_stored = self.stored_at.is_some();
        ensure(GroupChecker::OFFSETS, !(is_stored && self.is_rejected), || {
            format!("a commit was rejected, but is stored: {self:?}")
        })?;
        ensure(
            GroupChecker::GENERATIONS,
            !is_stored || self.request.generation >= self.durable_generation,
            || format!("a commit for a generation that had ended is stored: {self:?}"),
        )
    }
}

/// Whether a write of a node's latest process has failed for lack of space, or a node may reject appends before that
/// happens.
fn may_lack_space(world: &World, nodes: &[u64]) -> bool {
    let is_low = |node: &u64| world.disk_space(*node).is_some_and(|space| space.free_bytes < LOW_SPACE_BYTES);
    let was_full = |node: &u64| {
        world.disk_failures(*node).iter().any(|failure| failure.error.kind == IoErrorKind::NoSpace)
    };
    nodes.iter().any(|node| is_low(node) || was_full(node))
}
