//! Leaders, votes, and the claims of replicas in their messages to each other (invariants 1, 2, 4, 9).

use super::commit::Commits;
use super::disk::DiskChecker;
use super::violation::{Verdict, broken, ensure};
use crate::members::{Member, number};
use std::collections::BTreeMap;
use tidelog::internal::transport::{PeerBody, PeerMessage};
use tidelog_consensus::{AssertingMessage, FreeMessage, Message, RepairMessage, Replica};
use tidelog_types::{Generation, Index, Position};

/// A leader, and the log that it was elected with.
#[derive(Clone, Debug)]
struct Leader {
    node: u64,
    /// The leader's last index when it was first observed.
    last: u64,
    /// The runs of equal generation in that log, as (first index, generation).
    runs: Vec<(u64, u64)>,
}

impl Leader {
    fn generation_at(&self, generation: u64, index: u64) -> u64 {
        if index > self.last {
            return generation;
        }
        let behind = self.runs.partition_point(|(first, _)| *first <= index);
        behind.checked_sub(1).and_then(|at| self.runs.get(at)).map_or(0, |(_, generation)| *generation)
    }
}

/// The last observed state of a replica, within one opening of its WAL.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct ObservedReplica {
    run_id: (u64, u64),
    /// The position of the entry that added the replica.
    added: Position,
    generation: u64,
    high_water: u64,
    led: Option<u64>,
}

/// The key of an acknowledgement: partition, generation, the receiving leader and the sending replica.
type AckKey = (u64, u64, u64, Member);

/// Elections of all partitions.
#[derive(Debug, Default)]
pub(crate) struct ElectionChecker {
    leaders: BTreeMap<(u64, u64), Leader>,
    /// The node that acted as leader, by (partition, generation).
    claims: BTreeMap<(u64, u64), u64>,
    /// The highest index acknowledged to each leader.
    confirmed: BTreeMap<AckKey, u64>,
    seen: BTreeMap<(u64, u64), ObservedReplica>,
    /// Each replica's generation before the turn being checked.
    spoke: BTreeMap<(u64, u64), u64>,
    /// Each replica's first known damaged entry above its high-water mark, before and after that turn.
    damaged: BTreeMap<(u64, u64), (Option<Index>, Option<Index>)>,
    pub(crate) elected: u64,
    /// Requests to stand for election in planned transfers.
    pub(crate) transfers: u64,
    /// Whether a member lies. Rules that compare two nodes are then not checked.
    alone: bool,
}

/// Finds the generation runs of a replica's log by bisection. Entries that it no longer keeps come from the disk model.
fn runs(replica: &Replica, durable: &super::durable_log::DurableLog) -> Vec<(u64, u64)> {
    let last = replica.marks().last.0;
    let at = |index: u64| {
        let kept = replica.log().generation_at(Index(index)).map(|g| g.0);
        kept.or_else(|| durable.generation_at(index)).unwrap_or(0)
    };
    let mut out = Vec::new();
    let mut first = 1;
    while first <= last {
        let generation = at(first);
        let (mut low, mut high) = (first, last);
        while low < high {
            let middle = low + (high - low).div_ceil(2);
            if at(middle) == generation { low = middle } else { high = middle - 1 }
        }
        out.push((first, generation));
        first = low + 1;
    }
    out
}

impl ElectionChecker {
    /// Creates a checker that checks each node in isolation.
    pub(crate) fn alone() -> ElectionChecker {
        ElectionChecker { alone: true, ..ElectionChecker::default() }
    }

    /// The leader of the highest generation seen in a partition.
    pub(crate) fn newest(&self, partition: u64) -> Option<(u64, u64)> {
        let mut of = self.leaders.range((partition, 0)..=(partition, u64::MAX));
        of.next_back().map(|((_, generation), leader)| (*generation, leader.node))
    }

    fn claim(&mut self, partition: u64, generation: u64, node: u64) -> Verdict {
        if self.alone {
            return Ok(());
        }
        let holder = *self.claims.entry((partition, generation)).or_insert(node);
        ensure(1, holder == node, || {
            format!(
                "partition {partition} generation {generation} has two leaders: nodes {holder} and {node}"
            )
        })
    }

    /// Checks a replica's state after a turn. `run_id` identifies the process and the opening of its WAL.
    pub(crate) fn observe(
        &mut self,
        node: u64,
        run_id: (u64, u64),
        partition: u64,
        replica: &Replica,
        disk: &DiskChecker,
        commits: &mut Commits,
    ) -> Verdict {
        let (generation, marks) = (replica.generation().0, replica.marks());
        let before = self.seen.get(&(node, partition)).copied().filter(|s| s.run_id == run_id);
        let added = replica.member().added;
        let before = before.filter(|s| s.added == added);
        let now = ObservedReplica {
            run_id,
            added,
            generation,
            high_water: marks.high_water.0,
            led: replica.is_leader().then_some(generation),
        };
        let damaged = replica.log().damaged_from(marks.high_water.next());
        let known = self.damaged.get(&(node, partition)).and_then(|(_, now)| *now);
        self.damaged.insert((node, partition), (known, damaged));
        self.spoke.insert((node, partition), before.map_or(0, |before| before.generation));
        if before == Some(now) && !replica.is_leader() {
            return Ok(());
        }
        self.seen.insert((node, partition), now);
        let here = || format!("node {node} partition {partition}");
        let durable = disk.log(partition);
        ensure(2, generation >= durable.hard_state.0, || {
            format!("{} is in generation {generation}, its disk promised {}", here(), durable.hard_state.0)
        })?;
        let vote = replica.status().vote.map_or(0, |n| n.0);
        ensure(
            1,
            generation > durable.hard_state.0 || durable.hard_state.1 == 0 || vote == durable.hard_state.1,
            || {
                format!(
                    "{} forgot its vote for {} in generation {generation}: it believes {vote}",
                    here(),
                    durable.hard_state.1
                )
            },
        )?;
        if let Some(before) = before {
            ensure(2, generation >= before.generation, || {
                format!("{}: generation went from {} to {generation}", here(), before.generation)
            })?;
            ensure(2, marks.high_water.0 >= before.high_water, || {
                format!("{}: high-water mark went from {} to {}", here(), before.high_water, marks.high_water)
            })?;
        }
        ensure(9, marks.durable.0 <= durable.whole(marks.high_water.0), || {
            format!(
                "{} believes {} entries durable, its disk has {}",
                here(),
                marks.durable,
                durable.whole(marks.high_water.0)
            )
        })?;
        let (believed, stored) =
            (replica.log().generation_at(marks.durable).map(|g| g.0), durable.generation_at(marks.durable.0));
        // While a base is being written, the marks still refer to the previous log.
        let begins = believed.is_none() && replica.status().raising;
        ensure(9, believed == stored || begins, || {
            format!(
                "{} believes entry {} of generation {believed:?} durable, its disk has there one of {stored:?}",
                here(),
                marks.durable
            )
        })?;
        if !self.alone && before.is_none_or(|b| b.high_water != marks.high_water.0) && marks.high_water.0 > 0
        {
            // Entries below the low-water mark were committed when they were removed.
            let removed = marks.low_water.0.saturating_sub(1);
            let from = before.map_or(removed, |b| b.high_water.max(removed));
            let led = before.and_then(|b| b.led).filter(|led| replica.is_leader() && *led == generation);
            commits.raised(node, partition, from, replica, led.is_some())?;
        }
        for peer in replica.followers().filter(|_| !self.alone) {
            let number =
                replica.configuration().member(peer.node).map_or((0, 0), |member| number(member.added));
            let told = (partition, generation, node, (peer.node.0, number));
            let told = self.confirmed.get(&told).copied().unwrap_or(0);
            ensure(6, peer.matched.0 <= told, || {
                format!(
                    "{}: the leader of generation {generation} counts node {} up to {}; in that generation it was told {told}",
                    here(),
                    peer.node,
                    peer.matched
                )
            })?;
        }
        if replica.is_leader() && before.is_none_or(|b| b.led != Some(generation)) {
            self.elect(node, partition, replica, disk, commits)?;
        }
        Ok(())
    }

    fn elect(
        &mut self,
        node: u64,
        partition: u64,
        replica: &Replica,
        disk: &DiskChecker,
        commits: &Commits,
    ) -> Verdict {
        let generation = replica.generation().0;
        self.elected += 1;
        self.claim(partition, generation, node)?;
        ensure(9, disk.vote(partition, generation) == Some(node), || {
            format!(
                "node {node} leads partition {partition} in generation {generation} without a durable vote for itself"
            )
        })?;
        if self.alone {
            return Ok(());
        }
        let runs = runs(replica, disk.log(partition));
        let leader = Leader { node, last: replica.marks().last.0, runs };
        commits
            .held_by(partition, generation, leader.last, |index| leader.generation_at(generation, index))
            .map_err(|mut v| {
                v.message = format!("leader {node} of generation {generation}: {}", v.message);
                v
            })?;
        self.leaders.entry((partition, generation)).or_insert(leader);
        Ok(())
    }

    /// Checks that a leader transfers leadership only to a node that has acknowledged its whole log (invariant 28).
    pub(crate) fn asked_to_stand(
        &mut self,
        node: u64,
        to: u64,
        message: &PeerMessage,
        replica: &Replica,
    ) -> Verdict {
        let PeerBody::Raft(Message::Free(FreeMessage::TransferLeadership { generation, transfer: 1.. })) =
            &message.message
        else {
            return Ok(());
        };
        if !replica.is_leader() || replica.generation() != *generation {
            return Ok(()); // deposed in the same turn
        }
        self.transfers += 1;
        let partition = message.partition.0;
        let told = (partition, generation.0, node, (to, number(message.ends.to)));
        let told = self.confirmed.get(&told).copied().unwrap_or(0);
        let last = replica.marks().last.0;
        ensure(28, told >= last, || {
            format!(
                "partition {partition}: node {node} asks node {to} to stand, which has confirmed its log up to {told} of {last}"
            )
        })
    }

    /// Checks a message from `node` to `to` against the node's durable state `disk`. Entries up to `committed` may be
    /// lost there.
    pub(crate) fn sent(
        &mut self,
        node: u64,
        to: u64,
        message: &PeerMessage,
        disk: &DiskChecker,
        committed: u64,
    ) -> Verdict {
        let partition = message.partition.0;
        let own = (node, number(message.ends.from));
        let promised = |generation: Generation, what: &str| {
            ensure(9, disk.log(partition).hard_state.0 >= generation.0, || {
                format!(
                    "node {node} sent {what} of partition {partition} generation {generation} to node {to}, its disk promised {}",
                    disk.log(partition).hard_state.0
                )
            })
        };
        let message = match &message.message {
            PeerBody::Raft(message) => message,
            PeerBody::Repair(RepairMessage::Missing { promised: by, .. }) => {
                return promised(*by, "a denial");
            }
            PeerBody::Repair(_)
            | PeerBody::Snapshot(_)
            | PeerBody::Command
            | PeerBody::Deleted { .. }
            | PeerBody::Copy { .. } => {
                return Ok(());
            }
        };
        if let Message::Asserting(said) = message {
            // A message that waited for the disk must be checked again before it is sent. It is obsolete once the
            // replica has adopted another generation.
            let was = self.spoke.get(&(node, partition)).copied().unwrap_or(0);
            ensure(2, said.generation().0 >= was, || {
                format!(
                    "node {node} was in generation {was} of partition {partition}, and then said {said:?} to node {to}"
                )
            })?;
        }
        let vote = |generation: Generation| disk.vote(partition, generation.0).unwrap_or(0);
        match message {
            Message::Free(
                FreeMessage::PreVote { .. }
                | FreeMessage::PreVoteReply { granted: true, .. }
                | FreeMessage::Removed { .. }
                | FreeMessage::TransferRefused { .. }
                | FreeMessage::ReadIndex { .. }
                | FreeMessage::ReadIndexReply { index: Index::ZERO, .. },
            ) => Ok(()),
            Message::Free(FreeMessage::PreVoteReply { generation, granted: false }) => {
                promised(*generation, "a pre-vote's refusal")
            }
            Message::Free(
                FreeMessage::Append(tidelog_consensus::Append { generation, .. })
                | FreeMessage::Lost { generation, .. }
                | FreeMessage::Heartbeat { generation, .. }
                | FreeMessage::Base { generation, .. }
                | FreeMessage::TransferLeadership { generation, .. }
                | FreeMessage::ReadIndexReply { generation, .. },
            ) => {
                promised(*generation, "a leader's message")?;
                self.claim(partition, generation.0, node)
            }
            Message::Asserting(AssertingMessage::Vote { generation, .. }) => {
                promised(*generation, "a vote request")?;
                ensure(9, vote(*generation) == node, || {
                    format!(
                        "node {node} asks for votes in partition {partition} generation {generation}; its disk's vote is {}",
                        vote(*generation)
                    )
                })
            }
            Message::Asserting(AssertingMessage::VoteReply { generation, granted, .. }) => {
                promised(*generation, "a vote")?;
                ensure(9, !granted || vote(*generation) == to, || {
                    format!(
                        "node {node} gave node {to} its vote in partition {partition} generation {generation}; its disk's vote is {}",
                        vote(*generation)
                    )
                })
            }
            Message::Asserting(AssertingMessage::AppendReply { generation, matched, .. }) => {
                promised(*generation, "an acknowledgement")?;
                self.confirm((partition, generation.0, to, own), *matched);
                self.matched(node, partition, *generation, *matched, disk, committed)
            }
            Message::Asserting(AssertingMessage::HeartbeatReply { generation, matched, .. }) => {
                promised(*generation, "a heartbeat's answer")?;
                self.confirm((partition, generation.0, to, own), *matched);
                self.matched(node, partition, *generation, *matched, disk, committed)
            }
            Message::Asserting(AssertingMessage::AppendRefused { generation, .. }) => {
                promised(*generation, "a refusal")
            }
        }
    }

    fn confirm(&mut self, told: AckKey, matched: Index) {
        let most = self.confirmed.entry(told).or_default();
        *most = matched.0.max(*most);
    }

    /// Checks a node's claim that its log is durable and matches the leader's up to `matched`.
    fn matched(
        &self,
        node: u64,
        partition: u64,
        generation: Generation,
        matched: Index,
        disk: &DiskChecker,
        committed: u64,
    ) -> Verdict {
        if let Some((before, Some(lost))) = self.damaged.get(&(node, partition)) {
            ensure(9, *before != Some(*lost) || matched < *lost, || {
                format!(
                    "node {node} acknowledged partition {partition} up to {matched}, and knows that entry {lost} is damaged"
                )
            })?;
        }
        let log = disk.log(partition);
        let there = log.generation_at(matched.0).filter(|_| matched.0 <= log.whole(committed));
        let Some(own) = there else {
            return broken(
                9,
                format!(
                    "node {node} acknowledged partition {partition} up to {matched}, its disk has {}",
                    log.whole(committed)
                ),
            );
        };
        let Some(leader) = self.leaders.get(&(partition, generation.0)) else { return Ok(()) };
        let theirs = leader.generation_at(generation.0, matched.0);
        ensure(9, own == theirs, || {
            format!(
                "node {node} acknowledged partition {partition} index {matched} to the leader of generation {generation}: on its disk that is an entry of generation {own}, at the leader one of {theirs}"
            )
        })
    }
}
