//! A simulated disk that holds one replica's log. It makes *log steps* (the writes that a replica emits) durable on
//! request, and loses the pending steps in a crash. Each step has a ticket.
//!
//! The disk retains all entries from index 1, even below the low-water mark, so that the checker can compare whole
//! logs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tidelog_consensus::{
    Configuration, CorruptRange, Reconfiguration, Replica, RestoredState, SnapshotMeta, SnapshotPoint,
};
use tidelog_types::{EntryMeta, Generation, Index, NodeId, Position, RecordKind, Ticket};

/// An entry with its payload.
#[derive(Clone, Eq, Debug)]
pub struct StoredEntry {
    pub meta: EntryMeta,
    pub payload: String,
    /// The payload of a configuration entry.
    pub change: Vec<u8>,
}

/// The checker compares whole logs after each event. The derived comparison calls `memcmp` for empty fields too, and on
/// some CPUs that call is very slow for a dangling pointer.
impl PartialEq for StoredEntry {
    fn eq(&self, other: &StoredEntry) -> bool {
        let same_bytes = |a: &[u8], b: &[u8]| a.is_empty() && b.is_empty() || a == b;
        self.meta == other.meta
            && same_bytes(self.payload.as_bytes(), other.payload.as_bytes())
            && same_bytes(&self.change, &other.change)
    }
}

impl StoredEntry {
    pub fn new(meta: EntryMeta, payload: &str) -> StoredEntry {
        StoredEntry { meta, payload: payload.into(), change: Vec::new() }
    }

    /// Decodes the payload if this is a configuration entry.
    pub fn reconfiguration(&self) -> Option<Reconfiguration> {
        (self.meta.kind == RecordKind::Configuration)
            .then(|| Reconfiguration::decode(&self.change).expect("the payload is a valid configuration"))
    }

    pub fn show(&self) -> String {
        format!("{}@{}", self.payload, self.meta.position.generation)
    }
}

/// A log step.
#[derive(Clone, Debug)]
pub enum DiskOp {
    Append(Vec<StoredEntry>),
    HardState(Generation, Option<NodeId>),
    /// Removes the entries after this position.
    Truncate(Position),
    /// Rewrites the bytes of corrupt entries.
    Repair(Vec<StoredEntry>),
    /// A *hint*: a high-water mark from which a restart can begin. It may be lower than the true mark.
    HighWater(Index),
    /// Records that a snapshot covers the log up to this entry.
    SnapshotMark(Position),
    LowWater(Index),
    /// A snapshot point at the entry `start`. The step carries the encoded snapshot point, and the committed entries
    /// that it replaces.
    SnapshotPoint {
        start: Position,
        retains_entries: bool,
        is_snapshot: bool,
        encoded: Vec<u8>,
        prefix: Vec<StoredEntry>,
    },
    /// Starts the replica that this entry added, and drops the earlier log.
    Begin(Position),
    /// Removes the replica.
    Remove,
    /// The replica's saved state, from which a restart begins.
    Checkpoint(Vec<u8>),
    /// The WAL's evidence that a crash has torn this entry. It follows all entries that reached the disk in that crash.
    Torn(Position),
}

/// Formats a configuration: the voters, then `<` and the outgoing voters, then `+` and the learners.
pub fn show_configuration(configuration: &Configuration) -> String {
    let list = |nodes: &[NodeId]| nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    let mut text = list(configuration.voters());
    for (sign, nodes) in [('<', configuration.outgoing()), ('+', configuration.learners())] {
        if !nodes.is_empty() {
            text.push(sign);
            text.push_str(&list(nodes));
        }
    }
    text
}

#[derive(Clone, Debug, Default)]
pub struct Disk {
    node: u64,
    /// All steps that ever became durable, in order. A restart replays them.
    journal: Vec<DiskOp>,
    /// The locations (step in `journal`, entry within the step) whose bytes are corrupt.
    corrupt_locations: BTreeSet<(usize, usize)>,
    /// The corrupt locations that stem from torn writes.
    suspect_locations: BTreeSet<(usize, usize)>,
    /// The indexes of the durable log whose newest copy is corrupt.
    corrupt: BTreeSet<u64>,
    /// The corrupt indexes that a crash has torn, if no entry was appended and no repair was written since.
    torn: BTreeSet<u64>,
    /// The first step in `journal` that no later write has proven to be durable.
    unproven_from: usize,
    /// The metadata of the snapshot files, by the last entry that they cover.
    snapshots: BTreeMap<Position, Vec<u8>>,
    /// The last entry that a snapshot point on this disk has reported as committed.
    pub covered_to: Index,
    /// The entries that were repaired since the last check.
    pub repaired: Vec<Position>,
    /// The steps that are not durable yet.
    pending: VecDeque<(Ticket, DiskOp)>,
    /// The log including the pending steps.
    appended: Vec<StoredEntry>,
    /// The log without the pending steps.
    pub durable: Vec<StoredEntry>,
    /// The durable generation and vote.
    pub hard_state: (Generation, Option<NodeId>),
    /// The highest durable ticket since the last start.
    pub durable_ticket: Ticket,
    /// The high-water mark that the shard knows. It is written as a hint with the next durable step.
    pub high_water: Index,
    /// The last entry that the durable snapshot covers.
    pub snapshot: Position,
    /// The durable low-water mark.
    pub low_water: Index,
    /// The entry that added the disk's current or most recent replica.
    pub added_at: Position,
    /// The durable value of `added_at`, while this node's recovery entry is not durable yet.
    durable_added_at: Option<Position>,
    /// Whether the replica was removed.
    pub removed: bool,
    /// Whether the disk stores no high-water hints.
    pub omits_hints: bool,
}

fn apply(log: &mut Vec<StoredEntry>, op: &DiskOp) {
    match op {
        DiskOp::Append(entries) => {
            for entry in entries {
                assert_eq!(entry.meta.position.index.0, log.len() as u64 + 1, "the log has no gaps");
                log.push(entry.clone());
            }
        }
        DiskOp::Truncate(last_kept) => {
            log.truncate(usize::try_from(last_kept.index.0).unwrap());
            assert_eq!(
                log.last().map_or(Position::ZERO, |e| e.meta.position),
                *last_kept,
                "a truncation names the new last entry"
            );
        }
        DiskOp::HardState(..)
        | DiskOp::HighWater(_)
        | DiskOp::Repair(_)
        | DiskOp::SnapshotMark(..)
        | DiskOp::LowWater(_)
        | DiskOp::Checkpoint(_)
        | DiskOp::Torn(_)
        | DiskOp::SnapshotPoint { retains_entries: true, .. } => {}
        DiskOp::SnapshotPoint { prefix, .. } => prefix.clone_into(log),
        DiskOp::Begin(_) | DiskOp::Remove => log.clear(),
    }
}

/// Returns the number of leading entries that two logs share. Equal positions imply equal prefixes (invariant 3, which
/// the checker verifies separately), so the search begins at the end.
pub fn common_prefix(a: &[StoredEntry], b: &[StoredEntry]) -> usize {
    a.iter().zip(b).rposition(|(a, b)| a.meta.position == b.meta.position).map_or(0, |slot| slot + 1)
}

/// Returns the range that consists of one entry.
pub fn entry_range(Position { index, generation }: Position) -> CorruptRange {
    CorruptRange { first: index, last: index, generation }
}

/// Returns the position of this node's *recovery entry*, if the step appends it. That is the configuration with which
/// the node recovers from a lost quorum, and which adds it as a new member.
fn recovery_entry(op: &DiskOp, node: u64) -> Option<Position> {
    let DiskOp::Append(entries) = op else { return None };
    let is_recovery_entry = |entry: &&StoredEntry| {
        entry
            .reconfiguration()
            .is_some_and(|change| change.is_forced_recovery && change.configuration.is_voter(NodeId(node)))
    };
    entries.iter().find(is_recovery_entry).map(|entry| entry.meta.position)
}

impl Disk {
    pub fn new(node: u64) -> Disk {
        Disk { node, ..Disk::default() }
    }

    pub fn submit(&mut self, ticket: Ticket, op: DiskOp) {
        assert!(self.pending.back().is_none_or(|(last, _)| *last < ticket) && ticket > self.durable_ticket);
        apply(&mut self.appended, &op);
        if let Some(position) = recovery_entry(&op, self.node).filter(|position| *position > self.added_at) {
            self.durable_added_at = Some(core::mem::replace(&mut self.added_at, position));
        }
        self.pending.push_back((ticket, op));
    }

    /// Replaces the replica by the one that was added by the entry `added_at`, or removes it if that is `None`. The
    /// change is durable immediately.
    pub fn reset(&mut self, added_at: Option<Position>) {
        let op = added_at.map_or(DiskOp::Remove, DiskOp::Begin);
        self.journal.push(op);
        let unproven_from = self.journal.len();
        *self = Disk {
            journal: core::mem::take(&mut self.journal),
            corrupt_locations: core::mem::take(&mut self.corrupt_locations),
            suspect_locations: core::mem::take(&mut self.suspect_locations),
            unproven_from,
            hard_state: self.hard_state,
            omits_hints: self.omits_hints,
            added_at: added_at.unwrap_or(self.added_at),
            removed: added_at.is_none(),
            ..Disk::new(self.node)
        };
    }

    /// Returns the entry at `index`, taking pending steps into account.
    pub fn entry(&self, index: Index) -> Option<&StoredEntry> {
        let slot = usize::try_from(index.0).unwrap().checked_sub(1)?;
        self.appended.get(slot)
    }

    pub fn log(&self) -> &[StoredEntry] {
        &self.appended
    }

    /// The steps that are not durable yet.
    pub fn pending_steps(&self) -> &VecDeque<(Ticket, DiskOp)> {
        &self.pending
    }

    pub fn pending_count(&self) -> usize {
        self.pending.len()
    }

    /// Makes the next pending step durable. Returns false if there is none.
    pub fn make_durable(&mut self) -> bool {
        let Some((ticket, op)) = self.pending.pop_front() else { return false };
        apply(&mut self.durable, &op);
        if recovery_entry(&op, self.node).is_some() {
            self.durable_added_at = None;
        }
        match &op {
            DiskOp::HardState(generation, vote) => self.hard_state = (*generation, *vote),
            DiskOp::Append(_) => self.torn.clear(),
            DiskOp::SnapshotMark(last_covered) => self.snapshot = *last_covered,
            DiskOp::LowWater(first) => {
                assert!(*first >= self.low_water, "invariant 2: low-water {first} after {}", self.low_water);
                self.low_water = *first;
            }
            DiskOp::Truncate(last_kept) => self.corrupt.retain(|i| *i <= last_kept.index.0),
            DiskOp::SnapshotPoint { start, retains_entries, is_snapshot, encoded, .. } => {
                let point = SnapshotPoint::decode(encoded).expect("the snapshot point is valid");
                self.covered_to = self.covered_to.max(point.covered_to().index);
                self.corrupt.retain(|i| *retains_entries && *i > start.index.0);
                self.low_water = self.low_water.max(start.index.next());
                if *is_snapshot {
                    self.snapshot = *start;
                }
            }
            DiskOp::Repair(entries) => {
                for entry in entries {
                    let position = entry.meta.position;
                    let slot = usize::try_from(position.index.0).unwrap() - 1;
                    if self.durable.get(slot) == Some(entry) && self.corrupt.remove(&position.index.0) {
                        self.repaired.push(position);
                    }
                }
            }
            _ => {}
        }
        self.journal.push(op);
        // A hint refers to the log that precedes it, so it must not cover entries that are about to be truncated.
        if !self.omits_hints {
            self.journal.push(DiskOp::HighWater(self.high_water.min(self.last_durable_appended())));
        }
        self.torn.retain(|index| self.corrupt.contains(index));
        self.durable_ticket = ticket;
        true
    }

    /// The last durable entry that no pending step replaces.
    pub fn last_durable_appended(&self) -> Index {
        Index(common_prefix(&self.appended, &self.durable) as u64)
    }

    /// Begins a write, which proves that the earlier steps are durable.
    pub fn begin_write(&mut self) {
        self.unproven_from = self.journal.len();
    }

    /// Writes a checkpoint of `replica`. No step may be pending.
    pub fn checkpoint(&mut self, replica: &Replica) {
        assert!(self.pending.is_empty(), "a checkpoint follows all steps that the replica has emitted");
        let mut state = Vec::new();
        replica.save(&mut state);
        self.journal.push(DiskOp::Checkpoint(state));
        self.begin_write();
    }

    /// Writes a snapshot file, which takes effect only through its mark.
    pub fn store_snapshot(&mut self, meta: &SnapshotMeta) {
        self.snapshots.insert(meta.position(), meta.encode());
    }

    /// Whether a durable entry is corrupt, and the disk has the evidence that a crash has torn it.
    pub fn is_torn(&self, index: Index) -> bool {
        self.torn.contains(&index.0)
    }

    /// Whether the newest copy of a durable entry is corrupt.
    pub fn is_corrupt(&self, index: Index) -> bool {
        self.corrupt.contains(&index.0)
    }

    /// Whether any bytes on the disk are corrupt, even if a later copy has repaired them.
    pub fn was_ever_corrupt(&self) -> bool {
        !self.corrupt_locations.is_empty()
    }

    /// Returns the indexes of the corrupt entries, except those that a pending step is about to truncate.
    pub fn corrupt_indexes(&self) -> impl Iterator<Item = Index> {
        let slot = |i: u64| usize::try_from(i).unwrap() - 1;
        let is_replacement_pending = !self.corrupt.is_empty()
            && self
                .pending
                .iter()
                .any(|(_, op)| matches!(op, DiskOp::SnapshotPoint { retains_entries: false, .. }));
        let survives = move |i: &u64| {
            !is_replacement_pending && self.appended.get(slot(*i)) == self.durable.get(slot(*i))
        };
        self.corrupt.iter().copied().filter(survives).map(Index)
    }

    /// Corrupts the bytes of a durable entry. Returns false if there is no such entry, or if it is already corrupt.
    pub fn corrupt_entry(&mut self, index: Index) -> bool {
        let Some(entry) =
            index.0.checked_sub(1).and_then(|slot| self.durable.get(usize::try_from(slot).unwrap()))
        else {
            return false;
        };
        if self.is_corrupt(index) || index < self.low_water {
            return false;
        }
        self.corrupt_locations.insert(self.newest_copy(entry).expect("a durable entry was written"));
        self.corrupt.insert(index.0);
        true
    }

    /// Returns the location of the newest copy of an entry.
    fn newest_copy(&self, entry: &StoredEntry) -> Option<(usize, usize)> {
        self.journal.iter().enumerate().rev().find_map(|(step, op)| match op {
            DiskOp::Append(entries) | DiskOp::Repair(entries) => {
                entries.iter().position(|e| e == entry).map(|slot| (step, slot))
            }
            _ => None,
        })
    }

    /// Corrupts the bytes of the newest snapshot point. Returns false if there is none.
    pub fn corrupt_snapshot_point(&mut self) -> bool {
        // Skip snapshot points that came with a snapshot, because the snapshot file has the same contents.
        let is_snapshot_point = |op: &DiskOp| matches!(op, DiskOp::SnapshotPoint { is_snapshot: false, .. });
        let step = self.journal.iter().rposition(is_snapshot_point);
        step.is_some_and(|step| self.corrupt_locations.insert((step, 0)))
    }

    /// Loses power while the next `steps` steps are being written. The positions of their entries survive, but the
    /// bytes of the nth entry or snapshot point are torn if bit n of `pattern` is set. If `includes_unproven` is set,
    /// the pattern begins with the last completed write, as if that had become corrupt afterwards.
    pub fn tear(&mut self, steps: usize, mut pattern: u64, includes_unproven: bool) {
        let first_step = if includes_unproven { self.unproven_from } else { self.journal.len() };
        for _ in 0..steps {
            self.make_durable();
        }
        let mut is_next_torn = || {
            pattern = pattern.rotate_right(1);
            pattern >> 63 == 1
        };
        let mut torn_entries = Vec::new();
        for (step, op) in self.journal.iter().enumerate().skip(first_step) {
            match op {
                DiskOp::Append(entries) | DiskOp::Repair(entries) => {
                    for (slot, entry) in entries.iter().enumerate().filter(|_| is_next_torn()) {
                        self.corrupt_locations.insert((step, slot));
                        self.suspect_locations.insert((step, slot));
                        let Position { index, .. } = entry.meta.position;
                        let is_in_log = self.durable.get(index.0 as usize - 1) == Some(entry);
                        if is_in_log
                            && index >= self.low_water
                            && self.newest_copy(entry) == Some((step, slot))
                        {
                            self.corrupt.insert(index.0);
                            torn_entries
                                .extend(matches!(op, DiskOp::Append(_)).then_some(entry.meta.position));
                        }
                    }
                }
                DiskOp::SnapshotPoint { is_snapshot: false, .. } if is_next_torn() => {
                    self.corrupt_locations.insert((step, 0));
                }
                _ => {}
            }
        }
        self.repaired.retain(|position| !self.corrupt.contains(&position.index.0));
        self.torn.extend(torn_entries.iter().map(|position| position.index.0));
        self.journal.extend(torn_entries.into_iter().map(DiskOp::Torn));
    }

    /// Crashes the node. The first `surviving_steps` pending steps reach the disk without being reported.
    pub fn crash(&mut self, surviving_steps: usize, on_durable: &mut dyn FnMut(&Disk)) {
        for _ in 0..surviving_steps {
            self.make_durable();
            on_durable(self);
        }
        self.pending.clear();
        self.added_at = self.durable_added_at.take().unwrap_or(self.added_at);
        self.appended.clone_from(&self.durable);
        self.durable_ticket = Ticket(0);
        self.high_water = Index::ZERO;
        self.begin_write(); // the next start rewrites the unproven steps
    }

    fn replay(&self, restored: &mut RestoredState, step: usize, op: &DiskOp) {
        match op {
            DiskOp::Append(entries) => {
                for (slot, entry) in entries.iter().enumerate() {
                    let range = entry_range(entry.meta.position);
                    let is_configuration = entry.meta.kind == RecordKind::Configuration;
                    match (
                        self.corrupt_locations.contains(&(step, slot)),
                        self.suspect_locations.contains(&(step, slot)),
                    ) {
                        (false, _) if is_configuration => {
                            restored.configuration(NodeId(self.node), &entry.meta, &entry.change)
                        }
                        (false, _) => restored.entry(&entry.meta),
                        (true, false) => restored.corrupt_range(range),
                        (true, true) => restored.suspect_range(range),
                    }
                    if is_configuration {
                        restored.mark_unknown_configuration(range.first);
                    }
                }
            }
            DiskOp::Repair(entries) => {
                for (slot, entry) in entries.iter().enumerate() {
                    if self.corrupt_locations.contains(&(step, slot)) {
                        restored.corrupt_range(entry_range(entry.meta.position));
                    } else {
                        restored.rewritten_entry(&entry.meta, &entry.change);
                    }
                }
            }
            DiskOp::Torn(entry) => restored.torn_range(entry_range(*entry)),
            DiskOp::Checkpoint(state) => {
                *restored = RestoredState::load(state).expect("the checkpoint is valid");
                restored.retry_corrupt();
            }
            DiskOp::HardState(generation, vote) => restored.hard_state(*generation, *vote),
            DiskOp::Truncate(last_kept) => restored.truncate(*last_kept),
            DiskOp::HighWater(mark) => restored.high_water(*mark),
            DiskOp::SnapshotMark(last_covered) => restored.snapshot_mark(*last_covered),
            DiskOp::LowWater(first) => restored.low_water(*first),
            DiskOp::SnapshotPoint { start, retains_entries, is_snapshot, encoded, .. } => {
                let is_corrupt = self.corrupt_locations.contains(&(step, 0));
                restored.snapshot_point(
                    *start,
                    *retains_entries,
                    (!is_corrupt).then_some(encoded.as_slice()),
                );
                if *is_snapshot {
                    restored.snapshot_mark(*start);
                }
            }
            DiskOp::Begin(added_at) => restored.begin_replica(*added_at),
            DiskOp::Remove => restored.remove(),
        }
    }

    /// Returns the metadata of the snapshot that the durable snapshot mark names.
    pub fn snapshot_meta(&self) -> Option<SnapshotMeta> {
        let encoded = self.snapshots.get(&self.snapshot)?;
        Some(SnapshotMeta::decode(encoded).expect("the snapshot metadata is valid"))
    }

    /// Returns the state that a restart finds. It replays the journal from its last checkpoint or, if `from_snapshot`
    /// is set and nothing is corrupt, starts from the newest snapshot's metadata and replays the later steps.
    pub fn restored(&self, from_snapshot: bool) -> RestoredState {
        let last_snapshot_mark = self.journal.iter().rposition(|op| matches!(op, DiskOp::SnapshotMark(..)));
        let resets_log =
            |op: &DiskOp| matches!(op, DiskOp::Begin(_) | DiskOp::Remove | DiskOp::SnapshotPoint { .. });
        let last_reset = self.journal.iter().rposition(resets_log);
        let Some(mark_step) = last_snapshot_mark.filter(|mark_step| {
            from_snapshot && self.corrupt_locations.is_empty() && Some(*mark_step) > last_reset
        }) else {
            let mut restored = RestoredState::new();
            let checkpoint = self.journal.iter().rposition(|op| matches!(op, DiskOp::Checkpoint(_)));
            let steps = self.journal.iter().enumerate().skip(checkpoint.unwrap_or(0));
            steps.for_each(|(step, op)| self.replay(&mut restored, step, op));
            return restored;
        };
        let (earlier_ops, ops_from_mark) = self.journal.split_at(mark_step);
        let meta = self.snapshot_meta().expect("a marked snapshot has a file");
        let last_covered = meta.position();
        let mut log = Vec::new();
        let mut hard_state = None;
        let mut low_water = Index::ZERO;
        for op in earlier_ops {
            apply(&mut log, op);
            match op {
                DiskOp::HardState(generation, vote) => hard_state = Some((*generation, *vote)),
                DiskOp::LowWater(first) => low_water = *first,
                _ => {}
            }
        }
        assert!(low_water.prev() <= last_covered.index, "no gap between the snapshot and the retained log");
        let mut restored = RestoredState::after_snapshot(meta, self.added_at);
        if let Some((generation, vote)) = hard_state {
            restored.hard_state(generation, vote);
        }
        for entry in &log[usize::try_from(last_covered.index.0).unwrap()..] {
            match entry.meta.kind {
                RecordKind::Configuration => {
                    restored.configuration(NodeId(self.node), &entry.meta, &entry.change)
                }
                _ => restored.entry(&entry.meta),
            }
        }
        // Skip later low-water marks that the snapshot already covers.
        let later_steps = (mark_step..)
            .zip(ops_from_mark)
            .filter(|(_, op)| !matches!(op, DiskOp::LowWater(first) if first.prev() <= last_covered.index));
        later_steps.for_each(|(step, op)| self.replay(&mut restored, step, op));
        restored
    }
}
