//! The invariants, checked from disks and packets; a replica is only asked for its role and its marks.

use super::applicable;
use super::disk::{Disk, Stored};
use super::partition::Models;
use super::{Body, Packet, Refusal};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_consensus::{
    AssertingMessage, Configuration, FreeMessage, Member, Message, Refused, RepairMessage, Replica,
};
use tidelog_types::{
    Control, Generation, Index, NodeId, Position, RecordKind, Sequence, SessionId, SessionRef,
};

#[derive(Clone, Debug, Default)]
struct ObservedMarks {
    high_water: Index,
    generation: Generation,
    durable_hard_state: (Generation, Option<NodeId>),
    /// Entries of its durable log already counted, for the replica of this number.
    counted: Vec<Position>,
    counted_for: Position,
    led: Generation,
}

/// The history of the whole world, against which the invariants are checked.
#[derive(Clone, Debug)]
pub struct Checker {
    /// The initial configuration.
    initial: Configuration,
    leaders: BTreeMap<Generation, u64>,
    leader_logs: BTreeMap<Generation, Vec<Position>>,
    votes: BTreeMap<(u64, Generation), NodeId>,
    entries: BTreeMap<(Index, Generation), Stored>,
    /// The replicas on which each entry was durable. Two replicas of one node count as different.
    durable_on: BTreeMap<(Index, Generation), BTreeSet<Member>>,
    /// Committed entries and the lowest generation in which a replica knew that they are.
    committed: BTreeMap<Index, (Stored, Generation)>,
    pub models: Models,
    sessions: BTreeMap<SessionRef, Index>,
    /// The committed fences: by resource and entry, the token.
    fences: BTreeMap<(u128, Index), u64>,
    /// Sessions of which a client was told that they have expired, and the last entry committed by then.
    expired: BTreeMap<SessionId, Index>,
    acked: BTreeMap<Index, Stored>,
    seen: BTreeMap<u64, ObservedMarks>,
    /// New configuration entries that are not checked yet.
    changes: Vec<Stored>,
    /// Whether a disk was rolled back. Before that, no replica can have lost confirmed entries.
    rolled_back: bool,
}

impl Checker {
    pub fn new(voters: u64, spares: u64) -> Checker {
        Checker {
            initial: Configuration::new((1..=voters).map(NodeId).collect()),
            leaders: BTreeMap::new(),
            leader_logs: BTreeMap::new(),
            votes: BTreeMap::new(),
            entries: BTreeMap::new(),
            durable_on: BTreeMap::new(),
            committed: BTreeMap::new(),
            models: Models::default(),
            sessions: BTreeMap::new(),
            fences: BTreeMap::new(),
            expired: BTreeMap::new(),
            acked: BTreeMap::new(),
            seen: (1..=voters + spares).map(|id| (id, ObservedMarks::default())).collect(),
            changes: Vec::new(),
            rolled_back: false,
        }
    }

    /// Returns the leaders, the committed entries and the acknowledged index.
    pub fn decided(&self) -> impl core::fmt::Debug + '_ {
        let position = |(index, (entry, _)): (&Index, &(Stored, Generation))| (*index, entry.meta.position);
        let committed: Vec<_> = self.committed.iter().map(position).collect();
        (&self.leaders, committed, self.acked_index())
    }

    /// An entry that some log has had.
    pub fn entry(&self, at: Position) -> &Stored {
        &self.entries[&(at.index, at.generation)]
    }

    pub fn committed_index(&self) -> Index {
        self.committed.keys().next_back().copied().unwrap_or(Index::ZERO)
    }

    pub fn acked_index(&self) -> Index {
        self.acked.keys().next_back().copied().unwrap_or(Index::ZERO)
    }

    /// Records that a replica was replaced or removed. Its log is gone, and its hard state stays.
    pub fn reset(&mut self, id: u64, disk: &Disk) {
        let seen = self.seen.get_mut(&id).unwrap();
        assert!(disk.hard_state == seen.durable_hard_state, "invariant 2: node {id} forgets its hard state");
        *seen = ObservedMarks {
            durable_hard_state: seen.durable_hard_state,
            led: seen.led,
            ..ObservedMarks::default()
        };
    }

    /// The configurations of a log, with their entries' indexes.
    fn configurations(&self, disk: &Disk) -> Vec<(Index, Configuration)> {
        let of = |entry: &Stored| Some((entry.meta.position.index, entry.reconfiguration()?.configuration));
        core::iter::once((Index::ZERO, self.initial.clone()))
            .chain(disk.log().iter().filter_map(of))
            .collect()
    }

    /// Returns the configuration under which this log's owner could commit, when `committed` was the last known
    /// committed entry. A configuration is not proposed before its predecessor is committed.
    fn in_force(&self, disk: &Disk, committed: Index) -> Configuration {
        let mut all = self.configurations(disk);
        while all.len() > 1 && all[all.len() - 2].0 > committed {
            all.pop();
        }
        all.pop().expect("there is an initial one").1
    }

    /// Checks that a new configuration's majorities intersect those of its predecessor, and that the predecessor is
    /// committed (invariant 15).
    fn reconfigured(&self, disk: &Disk, entry: &Stored, event: &str) {
        let Some(change) = entry.reconfiguration() else { return };
        if change.recovers {
            return; // an operator says that the majority is lost
        }
        let at = entry.meta.position.index;
        let all = self.configurations(disk);
        let next = all.iter().position(|(index, _)| *index == at).expect("it is in the log");
        let (before_at, before) = &all[next - 1];
        let settled = *before_at == Index::ZERO || self.committed.contains_key(before_at);
        assert!(
            settled,
            "invariant 15, {event}: {entry:?} comes before the change at {before_at} is committed"
        );
        let mut all: Vec<NodeId> = [before.members(), change.configuration.members()].concat();
        all.sort_unstable();
        all.dedup();
        for set in 0u64..1 << all.len() {
            let inside =
                |node: &NodeId| all.iter().position(|n| n == node).is_some_and(|at| set >> at & 1 == 1);
            let outside = |node: &NodeId| !inside(node);
            let apart = is_majority(before, inside) && is_majority(&change.configuration, outside);
            assert!(
                !apart,
                "invariant 15, {event}: majorities of {before:?} and of {change:?} can miss each other"
            );
        }
    }

    /// A node's disk made something durable.
    pub fn disk_moved(&mut self, id: u64, disk: &Disk) {
        let member = Member { node: NodeId(id), added: disk.added };
        let seen = self.seen.get_mut(&id).unwrap();
        let (was, is) = (seen.durable_hard_state, disk.hard_state);
        assert!(is.0 >= was.0, "invariant 2: node {id} promised {is:?} after {was:?}");
        if is.0 == was.0 {
            assert!(was.1.is_none() || was.1 == is.1, "invariant 1: node {id} voted {is:?} after {was:?}");
        }
        seen.durable_hard_state = is;
        if let (generation, Some(to)) = is {
            let vote = *self.votes.entry((id, generation)).or_insert(to);
            assert!(vote == to, "invariant 1: node {id} voted for {vote} and {to} in {generation}");
        }
        // Invariant 10: removed entries are covered by the durable snapshot or a committed log start.
        let starts = self.committed.values().filter_map(|(entry, _)| match entry.meta.control {
            Control::LogStart { index, .. } => Some(index),
            _ => None,
        });
        let covered = starts.fold(disk.snapshot.index.next(), Index::max);
        let low = disk.low_water;
        assert!(low <= covered, "invariant 10: node {id} keeps entries from {low} on, covered are {covered}");
        if core::mem::replace(&mut seen.counted_for, disk.added) != disk.added {
            seen.counted.clear(); // after a recovery it is another member with the same log
        }
        let same = seen.counted.iter().zip(&disk.durable).take_while(|(a, b)| **a == b.meta.position).count();
        seen.counted.truncate(same);
        for entry in &disk.durable[same..] {
            let p = entry.meta.position;
            assert!(p.generation <= is.0, "R10: node {id} holds {p:?} under hard state {is:?}");
            seen.counted.push(p);
            if !disk.is_damaged(p.index) {
                self.durable_on.entry((p.index, p.generation)).or_default().insert(member);
            }
        }
        for p in &disk.healed {
            self.durable_on.entry((p.index, p.generation)).or_default().insert(member);
        }
    }

    /// Checks a node's log after it emitted a log step.
    pub fn appended(&mut self, id: u64, disk: &Disk, event: &str) {
        let Some(entry) = disk.log().last() else { return };
        let p = entry.meta.position;
        for entry in disk.log().iter().rev() {
            let p = entry.meta.position;
            match self.entries.get(&(p.index, p.generation)) {
                Some(known) => {
                    assert!(known == entry, "invariant 3, {event}: node {id} has {entry:?}, not {known:?}");
                    break; // its prefix was compared when it was first seen, by the chain of generations
                }
                None => {
                    let before = disk.entry(p.index.prev()).map_or(Position::ZERO, |e| e.meta.position);
                    let chained = entry.meta.prev_generation == before.generation;
                    assert!(chained, "invariant 3, {event}: {entry:?} on node {id} follows {before:?}");
                    self.entries.insert((p.index, p.generation), entry.clone());
                    // Checked later, when the same step's commits are known.
                    self.changes
                        .extend((entry.meta.kind == RecordKind::Configuration).then(|| entry.clone()));
                }
            }
        }
        if self.leaders.get(&p.generation) == Some(&id) {
            let log = self.leader_logs.get_mut(&p.generation).unwrap();
            let known = log.len().min(disk.log().len());
            log.extend(disk.log()[known..].iter().map(|e| e.meta.position));
        }
    }

    /// Checks a truncation that a node is about to make.
    pub fn truncate(&mut self, id: u64, keep: Position, disk: &Disk, event: &str) {
        let mark = self.seen[&id].high_water;
        assert!(
            keep.index >= mark,
            "invariant 8, {event}: node {id} truncates to {keep:?}, its mark is {mark}"
        );
        for entry in &disk.log()[usize::try_from(keep.index.0).unwrap()..] {
            let committed = self.committed.get(&entry.meta.position.index).map(|(e, _)| e);
            assert!(
                committed != Some(entry),
                "invariant 8, {event}: node {id} truncates committed {entry:?}"
            );
        }
    }

    /// Returns the committed entries up to `start`, which a base at `start` stands for.
    pub fn prefix(&self, start: Position) -> Vec<Stored> {
        let prefix: Vec<Stored> =
            self.committed.range(..=start.index).map(|(_, (entry, _))| entry.clone()).collect();
        let last = prefix.last().map(|entry| entry.meta.position);
        assert!(last == Some(start) && prefix.len() as u64 == start.index.0, "a base begins at {start:?}");
        prefix
    }

    /// Checks that a log that restarts after `prefix` drops no committed entry outside of it.
    pub fn replaced(&mut self, id: u64, prefix: &[Stored], disk: &Disk, event: &str) {
        let same = disk.log().iter().zip(prefix).take_while(|(a, b)| a == b).count();
        if same < disk.log().len() {
            let keep = same.checked_sub(1).map_or(Position::ZERO, |at| prefix[at].meta.position);
            self.truncate(id, keep, disk, event);
        }
    }

    /// Records that a node's disk was rolled back. Its own history restarts; what other nodes were told stays.
    pub fn rolled_back(&mut self, id: u64, disk: &Disk) {
        self.rolled_back = true;
        self.seen
            .insert(id, ObservedMarks { durable_hard_state: disk.hard_state, ..ObservedMarks::default() });
    }

    pub fn life_ended(&mut self, id: u64) {
        let seen = self.seen.get_mut(&id).unwrap();
        seen.high_water = Index::ZERO;
    }

    /// Checks the invariants after an event of a node.
    pub fn look(&mut self, id: u64, replica: &Replica, disk: &Disk, event: &str) {
        let (marks, generation) = (replica.marks(), replica.generation());
        let lost = replica.followers().find(|peer| peer.lost);
        assert!(
            self.rolled_back
                || lost.is_none() && !replica.status().excluded && !replica.status().contradicted,
            "invariant 20, {event}: node {id} takes {lost:?} for one that lost what it confirmed, or itself"
        );
        let committed = self.committed_index();
        let in_force = (marks.high_water > committed).then(|| self.in_force(disk, committed));
        let seen = self.seen.get_mut(&id).unwrap();
        assert!(
            generation >= seen.durable_hard_state.0,
            "invariant 2, {event}: node {id} is at {generation}"
        );
        seen.generation = generation;
        assert!(marks.high_water >= seen.high_water, "invariant 2, {event}: node {id} mark went back");
        let news = seen.high_water.0 + 1..=marks.high_water.0;
        seen.high_water = marks.high_water;
        let low = marks.low_water;
        // A replica restored from a snapshot's base alone has nothing below it.
        assert!(
            low <= disk.low_water.max(disk.snapshot.index.next()),
            "invariant 10, {event}: node {id} low-water {low}"
        );
        assert!(low.prev() <= applicable(marks), "invariant 10, {event}: node {id} low-water {low}");
        assert_eq!(marks.last.0, disk.log().len() as u64, "{event}: node {id} knows its log");
        let agree = disk.log().iter().zip(&disk.durable).take_while(|(a, b)| a == b).count() as u64;
        assert!(marks.durable.0 <= agree, "RULES 1, {event}: node {id} believes {} durable", marks.durable);
        let has_news = !news.is_empty();
        for i in news {
            let index = Index(i);
            let entry = disk.entry(index).unwrap_or_else(|| panic!("{event}: node {id} lacks {i}"));
            let p = entry.meta.position;
            if let Some(in_force) = in_force.as_ref().filter(|_| !self.committed.contains_key(&index)) {
                let on = self.durable_on.get(&(p.index, p.generation));
                let holds = |node: &NodeId| {
                    let member = in_force.member(*node);
                    on.is_some_and(|on| member.is_some_and(|member| on.contains(&member)))
                };
                let enough = is_majority(in_force, holds);
                assert!(
                    enough,
                    "invariant 6, {event}: node {id} commits {p:?}, durable on {on:?} of {in_force:?}"
                );
            }
            let (known, known_in) =
                self.committed.entry(index).or_insert_with(|| (entry.clone(), generation));
            assert!(known == entry, "invariant 5, {event}: node {id} commits {entry:?}, not {known:?}");
            *known_in = generation.min(*known_in);
            self.models.commit(&entry.meta, event);
            if let Some(request) = entry.meta.session {
                let at = *self.sessions.entry(request).or_insert(index);
                assert!(at == index, "invariant 12, {event}: {request:?} at {at} and {index}");
                let told = self.expired.get(&request.session).is_some_and(|end| *end < index);
                assert!(!told, "invariant 21, {event}: {request:?} at {index}, its session had expired");
            }
            if let Some(fence) = entry.meta.fence {
                let of_it =
                    |from, to| self.fences.range((fence.resource.get(), from)..=(fence.resource.get(), to));
                let before = of_it(Index::ZERO, index).next_back().map_or(0, |(_, token)| *token);
                let behind = of_it(index, Index(u64::MAX)).next().map_or(u64::MAX, |(_, token)| *token);
                let rises = (before..=behind).contains(&fence.token);
                assert!(rises, "invariant 13, {event}: {fence:?} at {index} between {before} and {behind}");
                self.fences.insert((fence.resource.get(), index), fence.token);
            }
            for (later, log) in self.leader_logs.range(generation.next()..) {
                let holds = log.get(usize::try_from(i - 1).unwrap()) == Some(&p);
                assert!(holds, "invariant 4, {event}: the leader of {later} lacks {p:?}");
            }
        }
        if has_news {
            let has_base = low > Index(1) || replica.status().raising;
            self.models.check(replica, has_base && !replica.is_leader(), event);
        }
        for change in core::mem::take(&mut self.changes) {
            self.reconfigured(disk, &change, event);
        }
        assert!(
            replica.log().damaged_entries() >= disk.damaged().filter(|i| *i >= low).count() as u64,
            "{event}: node {id} knows its damage"
        );
        let lost = disk.damaged().find(|i| *i >= low);
        assert!(
            lost.is_none_or(|i| applicable(marks) < i),
            "{event}: node {id} may apply {lost:?}, which is lost"
        );
        let seen = self.seen.get_mut(&id).unwrap();
        if replica.is_leader() && seen.led < generation {
            seen.led = generation;
            self.leads(id, generation, disk, event);
            for (index, (entry, known_in)) in &self.committed {
                let holds = disk.entry(*index) == Some(entry) || *known_in >= generation;
                assert!(holds, "invariant 4, {event}: node {id} leads {generation} without {entry:?}");
            }
            for (index, entry) in &self.acked {
                let (_, known_in) = &self.committed[index];
                let holds = disk.entry(*index) == Some(entry) || *known_in >= generation;
                assert!(holds, "invariant 7, {event}: node {id} leads {generation} without {entry:?}");
            }
        }
    }

    fn leads(&mut self, id: u64, generation: Generation, disk: &Disk, event: &str) {
        let leader = *self.leaders.entry(generation).or_insert(id);
        assert!(leader == id, "invariant 1, {event}: nodes {leader} and {id} lead {generation}");
        let log = disk.log().iter().map(|e| e.meta.position).collect();
        self.leader_logs.entry(generation).or_insert(log);
    }

    /// A client was told that its entry is committed.
    pub fn acked(&mut self, at: Index, entry: &Stored) {
        let (committed, _) = self.committed.get(&at).expect("R12: acknowledged before it is committed");
        assert!(committed == entry, "invariant 7: {entry:?} acknowledged, {committed:?} committed");
        self.acked.insert(at, entry.clone());
    }

    /// Checks a definite refusal that a client was given (invariant 21).
    pub fn refused(&mut self, refusal: &Refusal, event: &str) {
        assert!(
            self.models.justify(refusal.refused, refusal.end),
            "invariant 21, {event}: {refusal:?} is not so"
        );
        match refusal.refused {
            Refused::TokenTooOld { newest } if self.models.writer(refusal.end).unwrap_or(0) == newest => {}
            Refused::TokenTooOld { newest } => {
                let resource = refusal.fence.map_or(0, |fence| fence.resource.get());
                let mut of_it = self.fences.range((resource, Index::ZERO)..=(resource, refusal.end));
                assert!(
                    of_it.next_back().is_some_and(|(_, token)| *token == newest),
                    "invariant 21, {event}: {refusal:?} is not so"
                );
            }
            _ => {}
        }
        let Some(request) = refusal.session else { return };
        let at = |sequence: Sequence| self.sessions.get(&SessionRef { sequence, ..request }).copied();
        match refusal.refused {
            Refused::SessionExpired => {
                let end = self.committed_index();
                self.expired.entry(request.session).or_insert(end);
            }
            Refused::SequenceGap { expected } => {
                let before = expected.0 == 1 || at(Sequence(expected.0 - 1)).is_some();
                let there = at(expected).or(at(request.sequence)).is_some_and(|at| at <= refusal.end);
                assert!(before && !there, "invariant 21, {event}: {refusal:?} is not so");
            }
            Refused::SequenceReused { offset } => {
                let entry = &self.committed[&self.sessions[&request]].0;
                let so = entry.meta.offset == offset && entry.payload != refusal.payload;
                assert!(so, "invariant 21, {event}: {refusal:?}, and there is {entry:?}");
            }
            _ => {}
        }
    }

    /// A packet leaves: what it asserts must be on the sender's disk (invariant 9).
    pub fn sent(&mut self, packet: &Packet, disk: &Disk, event: &str) {
        let (from, to) = (packet.from, packet.to);
        let (promised, vote) = disk.hard_state;
        let claim = |holds: bool, what: &str| {
            assert!(holds, "invariant 9, {event}: {from} -> {to}: {what}: {:?}", packet.message);
        };
        let speaks_as_leader = |generation: Generation| {
            claim(promised == generation && vote == Some(NodeId(from)), "its own vote is durable");
        };
        let mark = self.seen[&from].high_water;
        let matches = |generation: Generation, matched: Index| {
            let lost = disk.damaged().find(|i| mark < *i && *i <= matched);
            claim(lost.is_none(), "nothing of it is damaged");
            claim(disk.durable.len() as u64 >= matched.0, "the entries are durable");
            let own = disk.durable.get(usize::try_from(matched.0).unwrap().wrapping_sub(1));
            let log = &self.leader_logs[&generation];
            let leaders = log.get(usize::try_from(matched.0).unwrap().wrapping_sub(1));
            claim(own.map(|e| &e.meta.position) == leaders, "they are the leader's");
        };
        let message = match &packet.message {
            Body::Raft(message) => message,
            Body::Repair(RepairMessage::Fetched { .. }) => {
                let rotten = packet.entries.iter().any(|e| disk.is_damaged(e.meta.position.index));
                return claim(!rotten, "nothing damaged is given away");
            }
            Body::Repair(_) => return,
        };
        match message {
            Message::Free(
                FreeMessage::PreVote { .. }
                | FreeMessage::TransferRefused { .. }
                | FreeMessage::ReadIndex { .. },
            ) => {}
            Message::Free(FreeMessage::ReadIndexReply { generation, index, .. }) => {
                if *index > Index::ZERO {
                    speaks_as_leader(*generation);
                }
            }
            Message::Free(FreeMessage::PreVoteReply { generation, granted }) => {
                claim(*granted || promised >= *generation, "a refusal's generation is durable");
            }
            Message::Free(FreeMessage::Append(append)) => {
                speaks_as_leader(append.generation);
                let leader = *self.leaders.get(&append.generation).unwrap_or(&from);
                assert!(leader == from, "invariant 1, {event}: {from} and {leader} lead");
                assert_eq!(packet.entries.len() as u64, append.count);
            }
            Message::Free(FreeMessage::Base { generation, .. }) => {
                speaks_as_leader(*generation);
                assert!(
                    packet.base.as_ref().is_none_or(|base| base.covered_to().index <= mark),
                    "invariant 8, {event}: {from} tells what is not committed"
                );
            }
            Message::Free(
                FreeMessage::Heartbeat { generation, .. }
                | FreeMessage::TransferLeadership { generation, .. }
                | FreeMessage::Lost { generation, .. },
            ) => {
                speaks_as_leader(*generation);
            }
            Message::Free(FreeMessage::Removed { by }) => {
                assert!(
                    self.committed[&by.index].0.meta.position == *by,
                    "invariant 15, {event}: {by:?} is not committed"
                );
                let gone = Member { node: NodeId(to), added: packet.numbers.1 };
                let changes = self.committed.range(..=by.index).rev();
                let now = changes.filter_map(|(_, (entry, _))| entry.reconfiguration()).next();
                let now = now.map_or(self.initial.clone(), |change| change.configuration);
                let kept = now.member(gone.node) == Some(gone);
                assert!(!kept, "invariant 15, {event}: {from} sends {gone:?} away, which {now:?} has");
            }
            Message::Asserting(m) => {
                claim(promised == m.generation(), "its generation is durable");
                match m {
                    AssertingMessage::Vote { last, .. } => {
                        claim(vote == Some(NodeId(from)), "the candidate's vote is durable");
                        let end = disk.durable.last().map_or(Position::ZERO, |e| e.meta.position);
                        // A candidate may have installed a committed base since it asked. It then has more than it
                        // claims, and voters are stricter than necessary.
                        let up_to_date = |at: &Position| (at.generation, at.index);
                        claim(
                            up_to_date(&end) >= up_to_date(last),
                            "the log that it is asked for is durable",
                        );
                    }
                    AssertingMessage::VoteReply { granted, .. } => {
                        claim(!granted || vote == Some(NodeId(to)), "the vote is durable");
                    }
                    AssertingMessage::AppendReply { generation, matched, .. } => {
                        matches(*generation, *matched)
                    }
                    AssertingMessage::HeartbeatReply { generation, matched, .. }
                        if *matched > Index::ZERO =>
                    {
                        matches(*generation, *matched);
                    }
                    AssertingMessage::AppendRefused { .. } | AssertingMessage::HeartbeatReply { .. } => {}
                }
            }
        }
    }
}

/// The definition: more than half of the voters, and of the outgoing ones if there are any.
fn is_majority(of: &Configuration, holds: impl Fn(&NodeId) -> bool) -> bool {
    let more_than_half = |half: &[NodeId]| 2 * half.iter().filter(|node| holds(node)).count() > half.len();
    more_than_half(of.voters()) && (of.outgoing().is_empty() || more_than_half(of.outgoing()))
}
