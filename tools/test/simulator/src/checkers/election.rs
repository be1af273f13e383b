//! Checks leaders, votes, and the claims that replicas make in their messages to each other (invariants 1, 2, 4, 9).

use super::commit::Commits;
use super::disk::DiskChecker;
use super::durable_log::DurableLog;
use super::violation::{CheckResult, ensure, violated};
use crate::members::{Member, replica_number};
use std::collections::{BTreeMap, BTreeSet};
use tidelog::internal::transport::{PeerBody, PeerMessage};
use tidelog_consensus::{AssertingMessage, ImmediateMessage, Message, RepairMessage, Replica};
use tidelog_types::{Generation, Index, Position};

/// A leader, and the log that it was elected with.
#[derive(Clone, Debug)]
struct Leader {
    node: u64,
    /// The leader's last index when it was first observed.
    last: u64,
    /// The ranges of equal generation in that log, as (first index, generation).
    generation_ranges: Vec<(u64, u64)>,
}

impl Leader {
    /// Returns the generation of the leader's entry at `index`. Entries after the log that it was elected with are its
    /// own, so they have the `generation` that it leads.
    fn generation_at(&self, generation: u64, index: u64) -> u64 {
        if index > self.last {
            return generation;
        }
        let next_range = self.generation_ranges.partition_point(|(first, _)| *first <= index);
        next_range
            .checked_sub(1)
            .and_then(|i| self.generation_ranges.get(i))
            .map_or(0, |(_, generation)| *generation)
    }
}

/// The last observed state of a replica, within one WAL epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct ObservedReplica {
    /// The node's boot count and the WAL epoch.
    run_id: (u64, u64),
    /// The position of the entry that added the replica.
    added_at: Position,
    generation: u64,
    high_water: u64,
    /// The generation in which the replica is the leader, if it is one.
    leader_generation: Option<u64>,
}

/// The key of an acknowledgement: partition, generation, the receiving leader and the sending replica.
type AckKey = (u64, u64, u64, Member);

/// Elections of all partitions.
#[derive(Debug, Default)]
pub(crate) struct ElectionChecker {
    /// The elected leaders, by (partition, generation).
    leaders: BTreeMap<(u64, u64), Leader>,
    /// The node that acted as leader, by (partition, generation).
    claims: BTreeMap<(u64, u64), u64>,
    /// The highest index acknowledged to each leader.
    acked: BTreeMap<AckKey, u64>,
    /// The last observed state of each replica. This map and the next two are keyed by (node, partition).
    observed: BTreeMap<(u64, u64), ObservedReplica>,
    /// Each replica's generation before the tick being checked.
    previous_generations: BTreeMap<(u64, u64), u64>,
    /// Each replica's first known corrupt entry above its high-water mark, before and after that tick.
    first_corrupt: BTreeMap<(u64, u64), (Option<Index>, Option<Index>)>,
    pub(crate) elections_won: u64,
    /// The number of requests to start an election (Raft's `TimeoutNow`) in planned leadership transfers.
    pub(crate) transfers: u64,
    /// The generations whose leader has sent such a request, as (partition, generation).
    pub(crate) transferred: BTreeSet<(u64, u64)>,
    /// Whether a member is Byzantine, that is, sends false messages. Rules that compare two nodes are then not checked.
    single_node: bool,
}

/// Finds the ranges of equal generation in a replica's log by binary search. Entries that the replica no longer retains
/// are looked up in the disk model.
fn generation_ranges(replica: &Replica, durable: &DurableLog) -> Vec<(u64, u64)> {
    let last_index = replica.watermarks().last.0;
    let generation_at = |index: u64| {
        let retained = replica.log().generation_at(Index(index)).map(|g| g.0);
        retained.or_else(|| durable.generation_at(index)).unwrap_or(0)
    };
    let mut ranges = Vec::new();
    let mut first = 1;
    while first <= last_index {
        let generation = generation_at(first);
        let mut low = first;
        let mut high = last_index;
        while low < high {
            let middle = low + (high - low).div_ceil(2);
            if generation_at(middle) == generation { low = middle } else { high = middle - 1 }
        }
        ranges.push((first, generation));
        first = low + 1;
    }
    ranges
}

impl ElectionChecker {
    /// Creates a checker that checks each node in isolation.
    pub(crate) fn single_node() -> ElectionChecker {
        ElectionChecker { single_node: true, ..ElectionChecker::default() }
    }

    /// Returns how many of these generations have had a leader in a partition.
    pub(crate) fn count_leaders(&self, partition: u64, generations: std::ops::Range<u64>) -> u64 {
        let is_counted = |generation: &u64| self.leaders.contains_key(&(partition, *generation));
        generations.filter(is_counted).count() as u64
    }

    /// Returns the highest generation that has had a leader in a partition, and that leader.
    pub(crate) fn latest_leader(&self, partition: u64) -> Option<(u64, u64)> {
        let mut leaders = self.leaders.range((partition, 0)..=(partition, u64::MAX));
        leaders.next_back().map(|((_, generation), leader)| (*generation, leader.node))
    }

    /// Records that `node` acts as leader, and checks that the generation has no other leader (invariant 1).
    fn claim_leadership(&mut self, partition: u64, generation: u64, node: u64) -> CheckResult {
        if self.single_node {
            return Ok(());
        }
        let holder = *self.claims.entry((partition, generation)).or_insert(node);
        ensure(1, holder == node, || {
            format!(
                "partition {partition} generation {generation} has two leaders: nodes {holder} and {node}"
            )
        })
    }

    /// Checks a replica's state after a tick. `run_id` identifies the process and its WAL epoch.
    pub(crate) fn observe(
        &mut self,
        node: u64,
        run_id: (u64, u64),
        partition: u64,
        replica: &Replica,
        disk: &DiskChecker,
        commits: &mut Commits,
    ) -> CheckResult {
        let generation = replica.generation().0;
        let watermarks = replica.watermarks();
        let previous = self.observed.get(&(node, partition)).copied().filter(|state| state.run_id == run_id);
        let added_at = replica.member().added_at;
        let previous = previous.filter(|state| state.added_at == added_at);
        let current = ObservedReplica {
            run_id,
            added_at,
            generation,
            high_water: watermarks.high_water.0,
            leader_generation: replica.is_leader().then_some(generation),
        };
        let corrupt = replica.log().corrupt_from(watermarks.high_water.next());
        let previous_corrupt = self.first_corrupt.get(&(node, partition)).and_then(|(_, current)| *current);
        self.first_corrupt.insert((node, partition), (previous_corrupt, corrupt));
        self.previous_generations
            .insert((node, partition), previous.map_or(0, |previous| previous.generation));
        if previous == Some(current) && !replica.is_leader() {
            return Ok(());
        }
        self.observed.insert((node, partition), current);
        let label = || format!("node {node} partition {partition}");
        let durable = disk.log(partition);
        check_hard_state(replica, durable, &label)?;
        if let Some(previous) = previous {
            ensure(2, generation >= previous.generation, || {
                format!("{}: generation went from {} to {generation}", label(), previous.generation)
            })?;
            ensure(2, watermarks.high_water.0 >= previous.high_water, || {
                format!(
                    "{}: high-water mark went from {} to {}",
                    label(),
                    previous.high_water,
                    watermarks.high_water
                )
            })?;
        }
        check_durable_watermark(replica, durable, &label)?;
        if !self.single_node
            && previous.is_none_or(|previous| previous.high_water != watermarks.high_water.0)
            && watermarks.high_water.0 > 0
        {
            // Entries below the low-water mark were committed when they were removed.
            let last_removed_index = watermarks.low_water.0.saturating_sub(1);
            let from =
                previous.map_or(last_removed_index, |previous| previous.high_water.max(last_removed_index));
            let led_generation = previous
                .and_then(|previous| previous.leader_generation)
                .filter(|led_generation| replica.is_leader() && *led_generation == generation);
            commits.check_high_water_advance(node, partition, from, replica, led_generation.is_some())?;
        }
        for peer in replica.followers().filter(|_| !self.single_node) {
            let number = replica
                .configuration()
                .member(peer.node)
                .map_or((0, 0), |member| replica_number(member.added_at));
            let ack_key = (partition, generation, node, (peer.node.0, number));
            let acked = self.acked.get(&ack_key).copied().unwrap_or(0);
            ensure(6, peer.matched.0 <= acked, || {
                format!(
                    "{}: the leader of generation {generation} counts node {} up to {}; in that generation the node acknowledged only {acked}",
                    label(),
                    peer.node,
                    peer.matched
                )
            })?;
        }
        if replica.is_leader()
            && previous.is_none_or(|previous| previous.leader_generation != Some(generation))
        {
            self.on_elected(node, partition, replica, disk, commits)?;
        }
        Ok(())
    }

    /// Checks a newly elected leader: its vote for itself is durable, and it has every committed entry.
    fn on_elected(
        &mut self,
        node: u64,
        partition: u64,
        replica: &Replica,
        disk: &DiskChecker,
        commits: &Commits,
    ) -> CheckResult {
        let generation = replica.generation().0;
        self.elections_won += 1;
        self.claim_leadership(partition, generation, node)?;
        ensure(9, disk.vote(partition, generation) == Some(node), || {
            format!(
                "node {node} leads partition {partition} in generation {generation} without a durable vote for itself"
            )
        })?;
        if self.single_node {
            return Ok(());
        }
        let ranges = generation_ranges(replica, disk.log(partition));
        let leader = Leader { node, last: replica.watermarks().last.0, generation_ranges: ranges };
        commits
            .check_leader_completeness(partition, generation, leader.last, |index| {
                leader.generation_at(generation, index)
            })
            .map_err(|mut violation| {
                violation.message =
                    format!("leader {node} of generation {generation}: {}", violation.message);
                violation
            })?;
        self.leaders.entry((partition, generation)).or_insert(leader);
        Ok(())
    }

    /// Checks that a leader transfers leadership only to a node that has acknowledged its entire log (invariant 28).
    /// Transfer number 0 is exempt, because it marks an unplanned transfer after a stall of the leader's disk.
    pub(crate) fn check_transfer(
        &mut self,
        node: u64,
        to: u64,
        message: &PeerMessage,
        replica: &Replica,
    ) -> CheckResult {
        let PeerBody::Raft(Message::Immediate(ImmediateMessage::TransferLeadership {
            generation,
            transfer: 1..,
        })) = &message.message
        else {
            return Ok(());
        };
        self.transferred.insert((message.partition.0, generation.0));
        if !replica.is_leader() || replica.generation() != *generation {
            return Ok(()); // The leader was deposed in the same tick.
        }
        self.transfers += 1;
        let partition = message.partition.0;
        let ack_key = (partition, generation.0, node, (to, replica_number(message.replicas.to)));
        let acked = self.acked.get(&ack_key).copied().unwrap_or(0);
        let last = replica.watermarks().last.0;
        ensure(28, acked >= last, || {
            format!(
                "partition {partition}: node {node} asks node {to} to start an election, but that node has acknowledged its log only up to {acked} of {last}"
            )
        })
    }

    /// Checks a message from `node` to `to` against the node's durable state `disk`. The bytes of entries up to the
    /// commit index `committed_index` may be lost on that disk.
    pub(crate) fn check_sent(
        &mut self,
        node: u64,
        to: u64,
        message: &PeerMessage,
        disk: &DiskChecker,
        committed_index: u64,
    ) -> CheckResult {
        let partition = message.partition.0;
        let sender = (node, replica_number(message.replicas.from));
        let check_generation_durable = |generation: Generation, description: &str| {
            ensure(9, disk.log(partition).hard_state.0 >= generation.0, || {
                format!(
                    "node {node} sent {description} of partition {partition} generation {generation} to node {to}, but its durable generation is {}",
                    disk.log(partition).hard_state.0
                )
            })
        };
        let message = match &message.message {
            PeerBody::Raft(message) => message,
            PeerBody::Repair(RepairMessage::Missing(report)) => {
                return check_generation_durable(report.durable_generation, "a missing-entry response");
            }
            PeerBody::Repair(_)
            | PeerBody::Snapshot(_)
            | PeerBody::Command
            | PeerBody::Deleted { .. }
            | PeerBody::Link { .. }
            | PeerBody::Fitness(_)
            | PeerBody::Copy { .. } => {
                return Ok(());
            }
        };
        if let Message::Asserting(assertion) = message {
            // A message that waited for the disk must be checked again before it is sent, because it is obsolete once
            // the replica has adopted another generation.
            let previous_generation = self.previous_generations.get(&(node, partition)).copied().unwrap_or(0);
            ensure(2, assertion.generation().0 >= previous_generation, || {
                format!(
                    "node {node} was in generation {previous_generation} of partition {partition}, and then sent {assertion:?} to node {to}"
                )
            })?;
        }
        let vote = |generation: Generation| disk.vote(partition, generation.0).unwrap_or(0);
        match message {
            Message::Immediate(
                ImmediateMessage::PreVote { .. }
                | ImmediateMessage::PreVoteReply { granted: true, .. }
                | ImmediateMessage::Removed { .. }
                | ImmediateMessage::TransferRejected { .. }
                | ImmediateMessage::ReadIndex { .. }
                | ImmediateMessage::ReadIndexReply { index: Index::ZERO, .. },
            ) => Ok(()),
            Message::Immediate(ImmediateMessage::PreVoteReply { generation, granted: false }) => {
                check_generation_durable(*generation, "a pre-vote rejection")
            }
            Message::Immediate(
                ImmediateMessage::Append(tidelog_consensus::Append { generation, .. })
                | ImmediateMessage::Elected { generation }
                | ImmediateMessage::EntriesLost { generation, .. }
                | ImmediateMessage::Heartbeat { generation, .. }
                | ImmediateMessage::SnapshotPoint { generation, .. }
                | ImmediateMessage::TransferLeadership { generation, .. }
                | ImmediateMessage::ReadIndexReply { generation, .. },
            ) => {
                check_generation_durable(*generation, "a leader's message")?;
                self.claim_leadership(partition, generation.0, node)
            }
            Message::Asserting(AssertingMessage::Vote { generation, .. }) => {
                check_generation_durable(*generation, "a vote request")?;
                ensure(9, vote(*generation) == node, || {
                    format!(
                        "node {node} asks for votes in partition {partition} generation {generation}; its disk's vote is {}",
                        vote(*generation)
                    )
                })
            }
            Message::Asserting(AssertingMessage::VoteReply { generation, granted, .. }) => {
                check_generation_durable(*generation, "a vote")?;
                ensure(9, !granted || vote(*generation) == to, || {
                    format!(
                        "node {node} gave node {to} its vote in partition {partition} generation {generation}; its disk's vote is {}",
                        vote(*generation)
                    )
                })
            }
            Message::Asserting(AssertingMessage::AppendReply { generation, matched, .. }) => {
                check_generation_durable(*generation, "an acknowledgement")?;
                self.record_ack((partition, generation.0, to, sender), *matched);
                self.check_matched(node, partition, *generation, *matched, disk, committed_index)
            }
            Message::Asserting(AssertingMessage::HeartbeatReply { generation, matched, .. }) => {
                check_generation_durable(*generation, "a heartbeat response")?;
                self.record_ack((partition, generation.0, to, sender), *matched);
                self.check_matched(node, partition, *generation, *matched, disk, committed_index)
            }
            Message::Asserting(AssertingMessage::AppendRejected { generation, .. }) => {
                check_generation_durable(*generation, "an append rejection")
            }
        }
    }

    /// Forgets the corruption of a replica that has stopped. It may have been repaired in the replica's last tick.
    pub(super) fn forget_corruption(&mut self, node: u64, partition: u64) {
        self.first_corrupt.remove(&(node, partition));
    }

    fn record_ack(&mut self, key: AckKey, matched: Index) {
        let max_acked = self.acked.entry(key).or_default();
        *max_acked = matched.0.max(*max_acked);
    }

    /// Checks a node's claim that its log is durable and matches the leader's up to `matched`.
    fn check_matched(
        &self,
        node: u64,
        partition: u64,
        generation: Generation,
        matched: Index,
        disk: &DiskChecker,
        committed_index: u64,
    ) -> CheckResult {
        // Corruption counts only if the replica knew of it before this tick. Otherwise the replica may have sent the
        // acknowledgement before it found the corruption.
        if let Some((previous, Some(corrupt_index))) = self.first_corrupt.get(&(node, partition)) {
            ensure(9, *previous != Some(*corrupt_index) || matched < *corrupt_index, || {
                format!(
                    "node {node} acknowledged partition {partition} up to {matched}, and knows that entry {corrupt_index} is corrupt"
                )
            })?;
        }
        let log = disk.log(partition);
        let on_disk =
            log.generation_at(matched.0).filter(|_| matched.0 <= log.last_intact_index(committed_index));
        let Some(disk_generation) = on_disk else {
            return violated(
                9,
                format!(
                    "node {node} acknowledged partition {partition} up to {matched}, its disk has {}",
                    log.last_intact_index(committed_index)
                ),
            );
        };
        let Some(leader) = self.leaders.get(&(partition, generation.0)) else { return Ok(()) };
        let leader_generation = leader.generation_at(generation.0, matched.0);
        ensure(9, disk_generation == leader_generation, || {
            format!(
                "node {node} acknowledged partition {partition} index {matched} to the leader of generation {generation}: on its disk that is an entry of generation {disk_generation}, at the leader one of generation {leader_generation}"
            )
        })
    }
}

/// Checks that a replica has forgotten neither its durable generation nor its durable vote.
fn check_hard_state(replica: &Replica, durable: &DurableLog, label: &dyn Fn() -> String) -> CheckResult {
    let generation = replica.generation().0;
    ensure(2, generation >= durable.hard_state.0, || {
        format!(
            "{} is in generation {generation}, its durable generation is {}",
            label(),
            durable.hard_state.0
        )
    })?;
    let vote = replica.status().vote.map_or(0, |n| n.0);
    ensure(
        1,
        generation > durable.hard_state.0 || durable.hard_state.1 == 0 || vote == durable.hard_state.1,
        || {
            format!(
                "{} forgot its vote for {} in generation {generation}: it believes {vote}",
                label(),
                durable.hard_state.1
            )
        },
    )
}

/// Checks that the entries which a replica considers durable are on its disk.
fn check_durable_watermark(
    replica: &Replica,
    durable: &DurableLog,
    label: &dyn Fn() -> String,
) -> CheckResult {
    let watermarks = replica.watermarks();
    ensure(9, watermarks.durable.0 <= durable.last_intact_index(watermarks.high_water.0), || {
        format!(
            "{} believes {} entries durable, its disk has {}",
            label(),
            watermarks.durable,
            durable.last_intact_index(watermarks.high_water.0)
        )
    })?;
    let believed_generation = replica.log().generation_at(watermarks.durable).map(|g| g.0);
    let stored_generation = durable.generation_at(watermarks.durable.0);
    // While a snapshot point is being written, the watermarks still refer to the previous log.
    let is_resetting = believed_generation.is_none() && replica.status().low_water_pending;
    ensure(9, believed_generation == stored_generation || is_resetting, || {
        format!(
            "{} believes entry {} of generation {believed_generation:?} durable, but the entry on its disk has generation {stored_generation:?}",
            label(),
            watermarks.durable
        )
    })
}
