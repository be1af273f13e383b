//! Checks the protocol's invariants from the disks and the packets. A replica is trusted only for its role and its
//! watermarks.
//!
//! The failure messages cite the invariants of `docs/internals/invariants.md` by their numbers, and the requirements of
//! `docs/internals/requirements.md` as R10, R12 and so on.

use super::disk::{Disk, StoredEntry};
use super::last_applicable;
use super::partition::ModelHistory;
use super::{Body, Packet, PendingRejection};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_consensus::{
    AssertingMessage, Configuration, ImmediateMessage, Member, Message, Proposal, Rejection, RepairMessage,
    Replica,
};
use tidelog_types::{
    BatchHead, Control, Generation, Index, NodeId, Position, RecordKind, RecoveryEpoch, Sequence, SessionId,
    SessionRef,
};

/// What the checker last saw of one node.
#[derive(Clone, Debug, Default)]
struct ObservedNode {
    high_water: Index,
    generation: Generation,
    durable_hard_state: (Generation, Option<NodeId>),
    /// The entries of the node's durable log that are already recorded in `durable_on`.
    recorded_entries: Vec<Position>,
    /// The entry that added the replica for which `recorded_entries` was recorded.
    recorded_added_at: Position,
    /// The last generation in which the node was leader.
    last_led_generation: Generation,
}

/// The history of the whole world, against which the invariants are checked.
#[derive(Clone, Debug)]
pub struct Checker {
    /// The initial configuration.
    initial: Configuration,
    /// The node that led each generation.
    leaders: BTreeMap<Generation, u64>,
    leader_logs: BTreeMap<Generation, Vec<Position>>,
    /// The durable vote of each node in each generation.
    votes: BTreeMap<(u64, Generation), NodeId>,
    /// Every entry that any log has contained.
    entries: BTreeMap<(Index, Generation), StoredEntry>,
    /// The replicas on which each entry was durable. Successive replicas on one node count as different.
    durable_on: BTreeMap<(Index, Generation), BTreeSet<Member>>,
    /// The committed entries, each with the lowest generation in which a replica knew that it is committed.
    committed: BTreeMap<Index, (StoredEntry, Generation)>,
    /// The partition's expected state after each committed entry.
    pub models: ModelHistory,
    /// The index at which each idempotent request (a session and a sequence number) was committed.
    sessions: BTreeMap<SessionRef, Index>,
    /// The committed fencing tokens, by resource and entry.
    fences: BTreeMap<(u128, Index), u64>,
    /// The sessions that were reported to a client as expired, each with the last entry committed at that time.
    expired_sessions: BTreeMap<SessionId, Index>,
    /// The entries that were acknowledged to clients.
    acked: BTreeMap<Index, StoredEntry>,
    observed: BTreeMap<u64, ObservedNode>,
    /// New configuration entries that are not checked yet.
    unchecked_changes: Vec<StoredEntry>,
    /// Whether a disk was rolled back. Before that, no replica can have lost confirmed entries.
    had_rollback: bool,
    /// Whether only a log start may remove entries. Otherwise a snapshot may remove them too.
    retains_records: bool,
    /// The highest committed log start.
    log_start: Index,
    /// The highest recovery epoch that the faults and the operations so far can explain.
    recovery_epoch_max: RecoveryEpoch,
}

impl Checker {
    /// Creates the checker for `voters` initial voters, and `spares` further nodes that have no replica yet.
    pub fn new(voters: u64, spares: u64, retains_records: bool) -> Checker {
        Checker {
            initial: Configuration::new((1..=voters).map(NodeId).collect()),
            leaders: BTreeMap::new(),
            leader_logs: BTreeMap::new(),
            votes: BTreeMap::new(),
            entries: BTreeMap::new(),
            durable_on: BTreeMap::new(),
            committed: BTreeMap::new(),
            models: ModelHistory::default(),
            sessions: BTreeMap::new(),
            fences: BTreeMap::new(),
            expired_sessions: BTreeMap::new(),
            acked: BTreeMap::new(),
            observed: (1..=voters + spares).map(|id| (id, ObservedNode::default())).collect(),
            unchecked_changes: Vec::new(),
            had_rollback: false,
            retains_records,
            log_start: Index::ZERO,
            recovery_epoch_max: RecoveryEpoch(0),
        }
    }

    /// Returns the leaders, the committed entries and the acknowledged index.
    pub fn decisions(&self) -> impl core::fmt::Debug + '_ {
        let position =
            |(index, (entry, _)): (&Index, &(StoredEntry, Generation))| (*index, entry.meta.position);
        let committed: Vec<_> = self.committed.iter().map(position).collect();
        (&self.leaders, committed, self.acked_index())
    }

    /// Returns an entry that some log has contained.
    pub fn entry(&self, position: Position) -> &StoredEntry {
        &self.entries[&(position.index, position.generation)]
    }

    pub fn committed_index(&self) -> Index {
        self.committed.keys().next_back().copied().unwrap_or(Index::ZERO)
    }

    pub fn committed_entry(&self, index: Index) -> Option<&StoredEntry> {
        self.committed.get(&index).map(|(entry, _)| entry)
    }

    pub fn committed_configuration(&self) -> Configuration {
        let newest = self.committed.values().rev().find_map(|(entry, _)| entry.reconfiguration());
        newest.map_or_else(|| self.initial.clone(), |change| change.configuration)
    }

    /// Returns the index of the last committed configuration entry, or 0, and the configuration before it.
    pub fn last_committed_change(&self) -> (Index, Configuration) {
        let mut changes = self
            .committed
            .iter()
            .rev()
            .filter_map(|(index, (entry, _))| Some((*index, entry.reconfiguration()?)));
        let changed_at = changes.next().map_or(Index::ZERO, |(index, _)| index);
        (changed_at, changes.next().map_or_else(|| self.initial.clone(), |(_, change)| change.configuration))
    }

    /// The highest committed log start.
    pub fn log_start(&self) -> Index {
        self.log_start
    }

    /// Records that an operator has asked for a recovery epoch.
    pub fn allow_recovery_epoch(&mut self, epoch: RecoveryEpoch) {
        self.recovery_epoch_max = self.recovery_epoch_max.max(epoch);
    }

    /// Records a power loss of one or more nodes, which may cost one recovery epoch.
    pub fn on_power_loss(&mut self) {
        self.recovery_epoch_max.0 += 1;
    }

    /// Forgets the committed entries that are not among `retained`, because the guarantees allow their loss. Returns
    /// the last committed entry that is left.
    pub fn give_up_all_but(&mut self, retained: &[StoredEntry]) -> Index {
        let is_retained =
            |(entry, (committed, _)): &(&StoredEntry, &(StoredEntry, Generation))| *entry == committed;
        let last = Index(retained.iter().zip(self.committed.values()).take_while(is_retained).count() as u64);
        self.committed.retain(|index, _| *index <= last);
        self.acked.retain(|index, _| *index <= last);
        self.sessions.retain(|_, index| *index <= last);
        self.fences.retain(|(_, index), _| *index <= last);
        self.expired_sessions.retain(|_, index| *index <= last);
        self.models.truncate(last);
        // A lost log start may already have removed entries.
        self.log_start = self.log_start.min(last.next());
        last
    }

    pub fn acked_index(&self) -> Index {
        self.acked.keys().next_back().copied().unwrap_or(Index::ZERO)
    }

    /// Records that a replica was replaced or removed. Its log is gone, but its hard state must remain.
    pub fn on_replica_reset(&mut self, id: u64, disk: &Disk) {
        let observed = self.observed.get_mut(&id).unwrap();
        assert!(disk.hard_state == observed.durable_hard_state, "invariant 2: node {id} lost its hard state");
        *observed = ObservedNode {
            durable_hard_state: observed.durable_hard_state,
            last_led_generation: observed.last_led_generation,
            ..ObservedNode::default()
        };
    }

    /// Returns the configurations of a log, with the indexes of their entries.
    fn configurations(&self, disk: &Disk) -> Vec<(Index, Configuration)> {
        let decode =
            |entry: &StoredEntry| Some((entry.meta.position.index, entry.reconfiguration()?.configuration));
        core::iter::once((Index::ZERO, self.initial.clone()))
            .chain(disk.log().iter().filter_map(decode))
            .collect()
    }

    /// Returns the configuration under which this log's owner could commit when `committed` was the last known
    /// committed entry. This relies on the rule that a configuration is not proposed before its predecessor is
    /// committed.
    fn effective_configuration(&self, disk: &Disk, committed: Index) -> Configuration {
        let mut configurations = self.configurations(disk);
        // An operator's recovery takes effect whether or not its predecessor is committed.
        let is_forced = |index: Index| {
            disk.entry(index)
                .and_then(StoredEntry::reconfiguration)
                .is_some_and(|change| change.is_forced_recovery)
        };
        while let [.., (previous_index, _), (newest_index, _)] = configurations[..]
            && previous_index > committed
            && !is_forced(newest_index)
        {
            configurations.pop();
        }
        configurations.pop().expect("the list starts with the initial configuration").1
    }

    /// Checks that a new configuration's majorities intersect those of its predecessor, and that the predecessor is
    /// committed (invariant 15).
    fn check_reconfiguration(&self, disk: &Disk, entry: &StoredEntry, event: &str) {
        let Some(change) = entry.reconfiguration() else { return };
        if change.is_forced_recovery {
            return; // an operator has declared the majority lost
        }
        let entry_index = entry.meta.position.index;
        let configurations = self.configurations(disk);
        let slot = configurations
            .iter()
            .position(|(index, _)| *index == entry_index)
            .expect("the new configuration is in the log");
        let (previous_index, previous) = &configurations[slot - 1];
        let is_previous_committed =
            *previous_index == Index::ZERO || self.committed.contains_key(previous_index);
        assert!(
            is_previous_committed,
            "invariant 15, {event}: {entry:?} comes before the change at {previous_index} is committed"
        );
        let mut nodes: Vec<NodeId> = [previous.members(), change.configuration.members()].concat();
        nodes.sort_unstable();
        nodes.dedup();
        // Try every way to split the nodes in two. `subset` is a bit mask over `nodes`.
        for subset in 0u64..1 << nodes.len() {
            let inside = |node: &NodeId| {
                nodes.iter().position(|n| n == node).is_some_and(|bit| subset >> bit & 1 == 1)
            };
            let outside = |node: &NodeId| !inside(node);
            let are_disjoint = is_majority(previous, inside) && is_majority(&change.configuration, outside);
            assert!(
                !are_disjoint,
                "invariant 15, {event}: majorities of {previous:?} and of {change:?} can be disjoint"
            );
        }
    }

    /// Checks a node's disk after it has made a log step (one write of the replica) durable.
    pub fn on_durable(&mut self, id: u64, disk: &Disk) {
        let member = Member { node: NodeId(id), added_at: disk.added_at };
        let observed = self.observed.get_mut(&id).unwrap();
        let previous = observed.durable_hard_state;
        let current = disk.hard_state;
        assert!(
            current.0 >= previous.0,
            "invariant 2: node {id} has hard state {current:?} after {previous:?}"
        );
        if current.0 == previous.0 {
            assert!(
                previous.1.is_none() || previous.1 == current.1,
                "invariant 1: node {id} voted {current:?} after {previous:?}"
            );
        }
        observed.durable_hard_state = current;
        if let (generation, Some(candidate)) = current {
            let vote = *self.votes.entry((id, generation)).or_insert(candidate);
            assert!(
                vote == candidate,
                "invariant 1: node {id} voted for {vote} and {candidate} in {generation}"
            );
        }
        // Invariant 10: removed entries are covered by a committed log start, or else by the durable snapshot of a log
        // that retains no records.
        let after_snapshot = if self.retains_records { Index(1) } else { disk.snapshot.index.next() };
        let low_water_max = self.log_start.max(after_snapshot);
        let low_water = disk.low_water;
        assert!(
            low_water <= low_water_max,
            "invariant 10: node {id} retains entries from {low_water}, covered below {low_water_max}"
        );
        if core::mem::replace(&mut observed.recorded_added_at, disk.added_at) != disk.added_at {
            observed.recorded_entries.clear(); // after a recovery, the same log belongs to a different member
        }
        let common_prefix = observed
            .recorded_entries
            .iter()
            .zip(&disk.durable)
            .take_while(|(a, b)| **a == b.meta.position)
            .count();
        observed.recorded_entries.truncate(common_prefix);
        for entry in &disk.durable[common_prefix..] {
            let position = entry.meta.position;
            assert!(
                position.generation <= current.0,
                "R10: node {id} holds {position:?} under hard state {current:?}"
            );
            observed.recorded_entries.push(position);
            if !disk.is_corrupt(position.index) {
                self.durable_on.entry((position.index, position.generation)).or_default().insert(member);
            }
        }
        for position in &disk.repaired {
            self.durable_on.entry((position.index, position.generation)).or_default().insert(member);
        }
    }

    /// Checks a node's log after it emitted a log step.
    pub fn on_log_step(&mut self, id: u64, disk: &Disk, event: &str) {
        let Some(entry) = disk.log().last() else { return };
        let position = entry.meta.position;
        for entry in disk.log().iter().rev() {
            let position = entry.meta.position;
            match self.entries.get(&(position.index, position.generation)) {
                Some(recorded_entry) => {
                    assert!(
                        recorded_entry == entry,
                        "invariant 3, {event}: node {id} has {entry:?}, not {recorded_entry:?}"
                    );
                    break; // the entries before this one were checked when it was first recorded
                }
                None => {
                    let previous =
                        disk.entry(position.index.prev()).map_or(Position::ZERO, |e| e.meta.position);
                    let follows_previous = entry.meta.prev_generation == previous.generation;
                    assert!(
                        follows_previous,
                        "invariant 3, {event}: {entry:?} on node {id} follows {previous:?}"
                    );
                    self.entries.insert((position.index, position.generation), entry.clone());
                    // Checked later, when the same step's commits are known.
                    self.unchecked_changes
                        .extend((entry.meta.kind == RecordKind::Configuration).then(|| entry.clone()));
                }
            }
        }
        if self.leaders.get(&position.generation) == Some(&id) {
            let log = self.leader_logs.get_mut(&position.generation).unwrap();
            let recorded_len = log.len().min(disk.log().len());
            log.extend(disk.log()[recorded_len..].iter().map(|e| e.meta.position));
        }
    }

    /// Checks a truncation that a node is about to make.
    pub fn check_truncation(&mut self, id: u64, last_kept: Position, disk: &Disk, event: &str) {
        let high_water = self.observed[&id].high_water;
        assert!(
            last_kept.index >= high_water,
            "invariant 8, {event}: node {id} truncates to {last_kept:?}, its high-water mark is {high_water}"
        );
        for entry in &disk.log()[usize::try_from(last_kept.index.0).unwrap()..] {
            let committed = self.committed.get(&entry.meta.position.index).map(|(e, _)| e);
            assert!(
                committed != Some(entry),
                "invariant 8, {event}: node {id} truncates committed {entry:?}"
            );
        }
    }

    /// Returns the committed entries up to `start`, which a snapshot point at `start` replaces.
    pub fn prefix(&self, start: Position) -> Vec<StoredEntry> {
        let prefix: Vec<StoredEntry> =
            self.committed.range(..=start.index).map(|(_, (entry, _))| entry.clone()).collect();
        let last = prefix.last().map(|entry| entry.meta.position);
        assert!(
            last == Some(start) && prefix.len() as u64 == start.index.0,
            "snapshot point {start:?} is not committed"
        );
        prefix
    }

    /// Checks that a log that restarts after `prefix` drops no committed entry outside that prefix.
    pub fn check_log_replacement(&mut self, id: u64, prefix: &[StoredEntry], disk: &Disk, event: &str) {
        let common_prefix = disk.log().iter().zip(prefix).take_while(|(a, b)| a == b).count();
        if common_prefix < disk.log().len() {
            let last_kept = common_prefix.checked_sub(1).map_or(Position::ZERO, |i| prefix[i].meta.position);
            self.check_truncation(id, last_kept, disk, event);
        }
    }

    /// Records that a node's disk was rolled back. The node's own history starts over, but what it sent to other nodes
    /// remains on record.
    pub fn on_rollback(&mut self, id: u64, disk: &Disk) {
        self.had_rollback = true;
        self.observed
            .insert(id, ObservedNode { durable_hard_state: disk.hard_state, ..ObservedNode::default() });
    }

    pub fn on_crash(&mut self, id: u64) {
        let observed = self.observed.get_mut(&id).unwrap();
        observed.high_water = Index::ZERO;
    }

    /// Checks the invariants after an event on a node.
    pub fn check_node(&mut self, id: u64, replica: &Replica, disk: &Disk, event: &str) {
        let marks = replica.watermarks();
        let generation = replica.generation();
        let peer_with_loss = replica.followers().find(|peer| peer.lost_entries);
        assert!(
            self.had_rollback
                || peer_with_loss.is_none() && !replica.status().excluded && !replica.status().contradicted,
            "invariant 20, {event}: node {id} wrongly reports data loss on {peer_with_loss:?} or on itself"
        );
        let committed_index = self.committed_index();
        let configuration =
            (marks.high_water > committed_index).then(|| self.effective_configuration(disk, committed_index));
        let observed = self.observed.get_mut(&id).unwrap();
        assert!(
            generation >= observed.durable_hard_state.0,
            "invariant 2, {event}: node {id} is at generation {generation}, below its durable hard state"
        );
        assert!(
            generation.recovery_epoch() <= self.recovery_epoch_max,
            "{event}: node {id} is at generation {generation}, in a recovery epoch that nothing explains"
        );
        observed.generation = generation;
        assert!(
            marks.high_water >= observed.high_water,
            "invariant 2, {event}: node {id} lowered its high-water mark"
        );
        let newly_committed = observed.high_water.0 + 1..=marks.high_water.0;
        observed.high_water = marks.high_water;
        let low_water = marks.low_water;
        // A replica that was restored from snapshot metadata alone has no entries below the snapshot.
        assert!(
            low_water <= disk.low_water.max(disk.snapshot.index.next()),
            "invariant 10, {event}: node {id} has the low-water mark {low_water}, which is not durable"
        );
        assert!(
            low_water.prev() <= last_applicable(marks),
            "invariant 10, {event}: node {id} has the low-water mark {low_water}, above its applicable entries"
        );
        assert_eq!(
            marks.last.0,
            disk.log().len() as u64,
            "{event}: node {id} disagrees with its disk about the last index"
        );
        assert!(
            marks.durable <= disk.last_durable_appended(),
            "{event}: node {id} wrongly considers index {} durable",
            marks.durable
        );
        let has_new_commits = !newly_committed.is_empty();
        for i in newly_committed {
            let index = Index(i);
            let entry =
                disk.entry(index).unwrap_or_else(|| panic!("{event}: node {id} is missing entry {i}"));
            let position = entry.meta.position;
            if let Some(configuration) =
                configuration.as_ref().filter(|_| !self.committed.contains_key(&index))
            {
                let durable_members = self.durable_on.get(&(position.index, position.generation));
                let has_entry = |node: &NodeId| {
                    let member = configuration.member(*node);
                    durable_members.is_some_and(|durable_members| {
                        member.is_some_and(|member| durable_members.contains(&member))
                    })
                };
                let has_quorum = is_majority(configuration, has_entry);
                assert!(
                    has_quorum,
                    "invariant 6, {event}: node {id} commits {position:?}, durable on {durable_members:?} of {configuration:?}"
                );
            }
            let (recorded_entry, known_in_generation) =
                self.committed.entry(index).or_insert_with(|| (entry.clone(), generation));
            assert!(
                recorded_entry == entry,
                "invariant 5, {event}: node {id} commits {entry:?}, not {recorded_entry:?}"
            );
            *known_in_generation = generation.min(*known_in_generation);
            self.log_start = self.log_start.max(log_start_of(entry));
            self.models.commit(&entry.meta, event);
            if let Some(request) = entry.meta.session {
                let first_index = *self.sessions.entry(request).or_insert(index);
                assert!(
                    first_index == index,
                    "invariant 12, {event}: {request:?} at {first_index} and {index}"
                );
                let was_reported_expired =
                    self.expired_sessions.get(&request.session).is_some_and(|end| *end < index);
                assert!(
                    !was_reported_expired,
                    "invariant 21, {event}: {request:?} at {index}, its session had expired"
                );
            }
            if let Some(fence) = entry.meta.fence {
                let tokens_between =
                    |from, to| self.fences.range((fence.resource.get(), from)..=(fence.resource.get(), to));
                let previous_token =
                    tokens_between(Index::ZERO, index).next_back().map_or(0, |(_, token)| *token);
                let next_token =
                    tokens_between(index, Index(u64::MAX)).next().map_or(u64::MAX, |(_, token)| *token);
                let is_ordered = (previous_token..=next_token).contains(&fence.token);
                assert!(
                    is_ordered,
                    "invariant 13, {event}: {fence:?} at {index} between {previous_token} and {next_token}"
                );
                self.fences.insert((fence.resource.get(), index), fence.token);
            }
            for (later_generation, log) in self.leader_logs.range(generation.next()..) {
                let has_entry = log.get(usize::try_from(i - 1).unwrap()) == Some(&position);
                assert!(
                    has_entry,
                    "invariant 4, {event}: the leader of {later_generation} is missing {position:?}"
                );
            }
        }
        if has_new_commits {
            let has_snapshot_point = low_water > Index(1) || replica.status().low_water_pending;
            self.models.check(replica, has_snapshot_point && !replica.is_leader(), event);
        }
        for change in core::mem::take(&mut self.unchecked_changes) {
            self.check_reconfiguration(disk, &change, event);
        }
        assert!(
            replica.log().corrupt_entries()
                >= disk.corrupt_indexes().filter(|i| *i >= low_water).count() as u64,
            "{event}: node {id} is unaware of some corrupt entries"
        );
        let first_corrupt = disk.corrupt_indexes().find(|i| *i >= low_water);
        assert!(
            first_corrupt.is_none_or(|i| last_applicable(marks) < i),
            "{event}: node {id} may apply {first_corrupt:?}, which is corrupt"
        );
        let observed = self.observed.get_mut(&id).unwrap();
        if replica.is_leader() && observed.last_led_generation < generation {
            observed.last_led_generation = generation;
            self.record_leader(id, generation, disk, event);
            for (index, (entry, known_in_generation)) in &self.committed {
                let has_entry = disk.entry(*index) == Some(entry) || *known_in_generation >= generation;
                assert!(has_entry, "invariant 4, {event}: node {id} leads {generation} without {entry:?}");
            }
            for (index, entry) in &self.acked {
                let (_, known_in_generation) = &self.committed[index];
                let has_entry = disk.entry(*index) == Some(entry) || *known_in_generation >= generation;
                assert!(has_entry, "invariant 7, {event}: node {id} leads {generation} without {entry:?}");
            }
        }
    }

    fn record_leader(&mut self, id: u64, generation: Generation, disk: &Disk, event: &str) {
        let leader = *self.leaders.entry(generation).or_insert(id);
        assert!(leader == id, "invariant 1, {event}: nodes {leader} and {id} lead {generation}");
        let log = disk.log().iter().map(|e| e.meta.position).collect();
        self.leader_logs.entry(generation).or_insert(log);
    }

    /// Checks and records that an entry was acknowledged to a client.
    pub fn on_acked(&mut self, index: Index, entry: &StoredEntry) {
        let (committed, _) = self.committed.get(&index).expect("R12: acknowledged before it is committed");
        assert!(committed == entry, "invariant 7: {entry:?} acknowledged, {committed:?} committed");
        self.acked.insert(index, entry.clone());
    }

    /// Checks a final rejection that was returned to a client (invariant 21).
    pub fn check_rejection(&mut self, rejection: &PendingRejection, event: &str) {
        assert!(
            self.models.justifies(rejection.reason, rejection.last_index),
            "invariant 21, {event}: {rejection:?} is not justified"
        );
        // The newest fencing token must be that of the log's exclusive writer, or of the request's own resource.
        match rejection.reason {
            // Cursors and Kafka producers have tokens of their own, which `rules` has checked at admission.
            _ if matches!(rejection.proposal, Proposal::Cursor { .. } | Proposal::OpenSession { .. }) => {}
            Rejection::TokenTooOld { newest }
                if self.models.writer(rejection.last_index).unwrap_or(0) == newest => {}
            Rejection::TokenTooOld { newest } => {
                let resource = rejection.fence.map_or(0, |fence| fence.resource.get());
                let mut tokens =
                    self.fences.range((resource, Index::ZERO)..=(resource, rejection.last_index));
                assert!(
                    tokens.next_back().is_some_and(|(_, token)| *token == newest),
                    "invariant 21, {event}: {rejection:?} is not justified"
                );
            }
            _ => {}
        }
        let Some(request) = rejection.session else { return };
        let index = |sequence: Sequence| self.sessions.get(&SessionRef { sequence, ..request }).copied();
        match rejection.reason {
            Rejection::SessionExpired => {
                let committed_index = self.committed_index();
                self.expired_sessions.entry(request.session).or_insert(committed_index);
            }
            Rejection::SequenceGap { expected } => {
                let has_previous = expected.0 == 1 || index(Sequence(expected.0 - 1)).is_some();
                // A Kafka producer numbers its records, and not the requests of its session.
                let is_kafka = matches!(
                    rejection.proposal,
                    Proposal::Append { batch: BatchHead { format: BatchHead::KAFKA, .. }, .. }
                );
                let is_in_log = index(expected)
                    .or(index(request.sequence).filter(|_| !is_kafka))
                    .is_some_and(|index| index <= rejection.last_index);
                assert!(has_previous && !is_in_log, "invariant 21, {event}: {rejection:?} is not justified");
            }
            Rejection::SequenceReused { offset } => {
                let entry = &self.committed[&self.sessions[&request]].0;
                let is_justified = entry.meta.offset == offset && entry.payload != rejection.payload;
                assert!(is_justified, "invariant 21, {event}: {rejection:?}, but the log has {entry:?}");
            }
            _ => {}
        }
    }

    /// Checks an outgoing packet: everything that it asserts must be durable on the sender's disk (invariant 9).
    pub fn check_packet(&mut self, packet: &Packet, disk: &Disk, event: &str) {
        let from = packet.from;
        let to = packet.to;
        let (durable_generation, vote) = disk.hard_state;
        let require = |condition: bool, description: &str| {
            assert!(condition, "invariant 9, {event}: {from} -> {to}: {description}: {:?}", packet.message);
        };
        let check_leader_vote = |generation: Generation| {
            require(
                durable_generation == generation && vote == Some(NodeId(from)),
                "the leader's own vote is durable",
            );
        };
        let high_water = self.observed[&from].high_water;
        let check_matched = |generation: Generation, matched: Index| {
            let first_corrupt = disk.corrupt_indexes().find(|i| high_water < *i && *i <= matched);
            require(first_corrupt.is_none(), "no matched entry is corrupt");
            require(disk.durable.len() as u64 >= matched.0, "the entries are durable");
            let sender_entry = disk.durable.get(usize::try_from(matched.0).unwrap().wrapping_sub(1));
            let log = &self.leader_logs[&generation];
            let leader_entry = log.get(usize::try_from(matched.0).unwrap().wrapping_sub(1));
            require(sender_entry.map(|e| &e.meta.position) == leader_entry, "the entries match the leader's");
        };
        let message = match &packet.message {
            Body::Raft(message) => message,
            Body::Repair(RepairMessage::Fetched { .. }) => {
                let has_corrupt_entry = packet.entries.iter().any(|e| disk.is_corrupt(e.meta.position.index));
                return require(!has_corrupt_entry, "no corrupt entry is sent");
            }
            Body::Repair(_) => return,
        };
        match message {
            Message::Immediate(
                ImmediateMessage::PreVote { .. }
                | ImmediateMessage::TransferRejected { .. }
                | ImmediateMessage::ReadIndex { .. },
            ) => {}
            Message::Immediate(ImmediateMessage::ReadIndexReply { generation, index, .. }) => {
                if *index > Index::ZERO {
                    check_leader_vote(*generation);
                }
            }
            Message::Immediate(ImmediateMessage::PreVoteReply { generation, granted }) => {
                require(*granted || durable_generation >= *generation, "a rejection's generation is durable");
            }
            Message::Immediate(ImmediateMessage::Append(append)) => {
                check_leader_vote(append.generation);
                let leader = *self.leaders.get(&append.generation).unwrap_or(&from);
                assert!(leader == from, "invariant 1, {event}: {from} and {leader} lead");
                assert_eq!(packet.entries.len() as u64, append.count);
            }
            Message::Immediate(ImmediateMessage::SnapshotPoint { generation, .. }) => {
                check_leader_vote(*generation);
                assert!(
                    packet
                        .snapshot_point
                        .as_ref()
                        .is_none_or(|snapshot_point| snapshot_point.covered_to().index <= high_water),
                    "invariant 8, {event}: {from} sends an uncommitted snapshot point"
                );
            }
            Message::Immediate(
                ImmediateMessage::Heartbeat { generation, .. }
                | ImmediateMessage::TransferLeadership { generation, .. }
                | ImmediateMessage::Elected { generation }
                | ImmediateMessage::EntriesLost { generation, .. },
            ) => {
                check_leader_vote(*generation);
            }
            Message::Immediate(ImmediateMessage::Removed { entry: removed_by }) => {
                assert!(
                    self.committed[&removed_by.index].0.meta.position == *removed_by,
                    "invariant 15, {event}: {removed_by:?} is not committed"
                );
                let removed = Member { node: NodeId(to), added_at: packet.added_at.1 };
                let changes = self.committed.range(..=removed_by.index).rev();
                let current = changes.filter_map(|(_, (entry, _))| entry.reconfiguration()).next();
                let current = current.map_or(self.initial.clone(), |change| change.configuration);
                let is_member = current.member(removed.node) == Some(removed);
                assert!(
                    !is_member,
                    "invariant 15, {event}: {from} reports {removed:?} as removed, but it is in {current:?}"
                );
            }
            Message::Asserting(asserting_message) => {
                require(
                    durable_generation == asserting_message.generation(),
                    "the sender's generation is durable",
                );
                match asserting_message {
                    AssertingMessage::Vote { last, .. } => {
                        require(vote == Some(NodeId(from)), "the candidate's vote is durable");
                        let last_durable = disk.durable.last().map_or(Position::ZERO, |e| e.meta.position);
                        // A candidate may have installed a committed snapshot point since it requested votes. It then
                        // has more than it claims, which only makes voters stricter than necessary.
                        let recency = |position: &Position| (position.generation, position.index);
                        require(
                            recency(&last_durable) >= recency(last),
                            "the log that the candidate claims is durable",
                        );
                    }
                    AssertingMessage::VoteReply { granted, .. } => {
                        require(!granted || vote == Some(NodeId(to)), "the vote is durable");
                    }
                    AssertingMessage::AppendReply { generation, matched, .. } => {
                        check_matched(*generation, *matched)
                    }
                    AssertingMessage::HeartbeatReply { generation, matched, .. }
                        if *matched > Index::ZERO =>
                    {
                        check_matched(*generation, *matched);
                    }
                    AssertingMessage::AppendRejected { .. } | AssertingMessage::HeartbeatReply { .. } => {}
                }
            }
        }
    }
}

/// Returns the log start that an entry sets, or 0.
fn log_start_of(entry: &StoredEntry) -> Index {
    if let Control::LogStart { index, .. } = entry.meta.control { index } else { Index::ZERO }
}

/// Implements the definition of a majority: more than half of the voters, and of the outgoing voters if there are any.
pub fn is_majority(configuration: &Configuration, is_counted: impl Fn(&NodeId) -> bool) -> bool {
    let more_than_half =
        |voters: &[NodeId]| 2 * voters.iter().filter(|node| is_counted(node)).count() > voters.len();
    more_than_half(configuration.voters())
        && (configuration.outgoing().is_empty() || more_than_half(configuration.outgoing()))
}
