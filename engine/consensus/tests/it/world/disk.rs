//! One replica's log on a simulated disk, which reports durable steps and loses the others at a crash.

use std::collections::{BTreeSet, VecDeque};
use tidelog_consensus::{Configuration, DamagedRange, Reconfiguration, RestoredState, SnapshotMeta};
use tidelog_types::{EntryMeta, Generation, Index, NodeId, Position, RecordKind, Ticket};

/// An entry with its bytes.
#[derive(Clone, Eq, Debug)]
pub struct Stored {
    pub meta: EntryMeta,
    pub payload: String,
    /// The payload of a configuration entry.
    pub change: Vec<u8>,
}

/// The checker compares whole logs after each event. The derived comparison calls `memcmp` for empty fields too,
/// and on some processors that call is very slow for a dangling pointer.
impl PartialEq for Stored {
    fn eq(&self, other: &Stored) -> bool {
        let same = |a: &[u8], b: &[u8]| a.is_empty() && b.is_empty() || a == b;
        self.meta == other.meta
            && same(self.payload.as_bytes(), other.payload.as_bytes())
            && same(&self.change, &other.change)
    }
}

impl Stored {
    pub fn plain(meta: EntryMeta, payload: &str) -> Stored {
        Stored { meta, payload: payload.into(), change: Vec::new() }
    }

    /// The content of a configuration.
    pub fn reconfiguration(&self) -> Option<Reconfiguration> {
        (self.meta.kind == RecordKind::Configuration)
            .then(|| Reconfiguration::decode(&self.change).expect("what was encoded"))
    }

    pub fn show(&self) -> String {
        format!("{}@{}", self.payload, self.meta.position.generation)
    }
}

#[derive(Clone, Debug)]
pub enum DiskOp {
    Append(Vec<Stored>),
    HardState(Generation, Option<NodeId>),
    Truncate(Position),
    /// Bytes of damaged entries, written back.
    Repair(Vec<Stored>),
    HighWater(Index),
    /// With the bytes of the log's base, as a snapshot holds them.
    SnapshotMark(Position, Vec<u8>),
    LowWater(Index),
    /// The log begins after this entry. The step has the base's bytes, and the committed entries that it stands for.
    Base {
        start: Position,
        keeps: bool,
        snapshot: bool,
        base: Vec<u8>,
        prefix: Vec<Stored>,
    },
    /// The replica that this entry added begins, and the earlier log is dropped.
    Begin(Position),
    /// The replica is gone.
    Remove,
}

/// A configuration in words: voters, then `<` outgoing voters, then `+` learners.
pub fn name(configuration: &Configuration) -> String {
    let list = |nodes: &[NodeId]| nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    let mut name = list(configuration.voters());
    for (sign, nodes) in [('<', configuration.outgoing()), ('+', configuration.learners())] {
        if !nodes.is_empty() {
            name.push(sign);
            name.push_str(&list(nodes));
        }
    }
    name
}

#[derive(Clone, Debug, Default)]
pub struct Disk {
    node: u64,
    /// All steps that ever became durable, in order. A restart replays them.
    log_size: Vec<DiskOp>,
    /// The places (step, entry of the step) whose bytes are lost. `suspect` has those of torn writes.
    rotten: BTreeSet<(usize, usize)>,
    suspect: BTreeSet<(usize, usize)>,
    /// Indexes of the durable log whose newest copy is rotten.
    damaged: BTreeSet<u64>,
    /// Repaired since the checker last looked.
    pub healed: Vec<Position>,
    /// Not durable yet.
    pending: VecDeque<(Ticket, DiskOp)>,
    /// The log as appended, and as durable.
    appended: Vec<Stored>,
    pub durable: Vec<Stored>,
    pub hard_state: (Generation, Option<NodeId>),
    /// The highest durable ticket since the last start.
    pub reported: Ticket,
    /// The mark that the shard knows; a hint of it becomes durable with the next step.
    pub high_water: Index,
    /// The last entry that the durable snapshot covers. `low_water` is the durable low-water mark.
    pub snapshot: Position,
    pub low_water: Index,
    /// The entry that added the replica that it holds, or held last.
    pub added: Position,
    /// The durable value of `added`, while a recovery's entry is not durable yet.
    added_before: Option<Position>,
    /// Whether the replica was removed.
    pub removed: bool,
    /// Whether the disk stores no high-water hints.
    pub forgets_marks: bool,
}

fn apply(log: &mut Vec<Stored>, op: &DiskOp) {
    match op {
        DiskOp::Append(entries) => {
            for entry in entries {
                assert_eq!(entry.meta.position.index.0, log.len() as u64 + 1, "a disk's log is dense");
                log.push(entry.clone());
            }
        }
        DiskOp::Truncate(keep) => {
            log.truncate(usize::try_from(keep.index.0).unwrap());
            assert_eq!(
                log.last().map_or(Position::ZERO, |e| e.meta.position),
                *keep,
                "a truncation names its end"
            );
        }
        DiskOp::HardState(..)
        | DiskOp::HighWater(_)
        | DiskOp::Repair(_)
        | DiskOp::SnapshotMark(..)
        | DiskOp::LowWater(_)
        | DiskOp::Base { keeps: true, .. } => {}
        DiskOp::Base { prefix, .. } => prefix.clone_into(log),
        DiskOp::Begin(_) | DiskOp::Remove => log.clear(),
    }
}

/// Returns the position of this node's recovery entry, if the step appends it.
fn recovery(op: &DiskOp, node: u64) -> Option<Position> {
    let DiskOp::Append(entries) = op else { return None };
    let recovers = |entry: &&Stored| {
        entry
            .reconfiguration()
            .is_some_and(|change| change.recovers && change.configuration.is_voter(NodeId(node)))
    };
    entries.iter().find(recovers).map(|entry| entry.meta.position)
}

impl Disk {
    pub fn of(node: u64) -> Disk {
        Disk { node, ..Disk::default() }
    }

    pub fn order(&mut self, ticket: Ticket, op: DiskOp) {
        assert!(self.pending.back().is_none_or(|(last, _)| *last < ticket) && ticket > self.reported);
        apply(&mut self.appended, &op);
        if let Some(at) = recovery(&op, self.node).filter(|at| *at > self.added) {
            self.added_before = Some(core::mem::replace(&mut self.added, at));
        }
        self.pending.push_back((ticket, op));
    }

    /// The replica is replaced by one of this number, or by none. That is durable at once.
    pub fn reset(&mut self, added: Option<Position>) {
        let op = added.map_or(DiskOp::Remove, DiskOp::Begin);
        self.log_size.push(op);
        *self = Disk {
            log_size: core::mem::take(&mut self.log_size),
            rotten: core::mem::take(&mut self.rotten),
            suspect: core::mem::take(&mut self.suspect),
            hard_state: self.hard_state,
            forgets_marks: self.forgets_marks,
            added: added.unwrap_or(self.added),
            removed: added.is_none(),
            ..Disk::of(self.node)
        };
    }

    /// The entry at `index` of the log as appended.
    pub fn entry(&self, index: Index) -> Option<&Stored> {
        let at = usize::try_from(index.0).unwrap().checked_sub(1)?;
        self.appended.get(at)
    }

    pub fn log(&self) -> &[Stored] {
        &self.appended
    }

    /// The steps that are not durable yet.
    pub fn waiting(&self) -> &VecDeque<(Ticket, DiskOp)> {
        &self.pending
    }

    pub fn pending(&self) -> usize {
        self.pending.len()
    }

    /// The next step becomes durable; false if there is none.
    pub fn make_durable(&mut self) -> bool {
        let Some((ticket, op)) = self.pending.pop_front() else { return false };
        apply(&mut self.durable, &op);
        if recovery(&op, self.node).is_some() {
            self.added_before = None;
        }
        match &op {
            DiskOp::HardState(generation, vote) => self.hard_state = (*generation, *vote),
            DiskOp::SnapshotMark(covered, _) => self.snapshot = *covered,
            DiskOp::LowWater(first) => {
                assert!(*first >= self.low_water, "invariant 2: low-water {first} after {}", self.low_water);
                self.low_water = *first;
            }
            DiskOp::Truncate(keep) => self.damaged.retain(|i| *i <= keep.index.0),
            DiskOp::Base { start, keeps, snapshot, .. } => {
                self.damaged.retain(|i| *keeps && *i > start.index.0);
                self.low_water = self.low_water.max(start.index.next());
                if *snapshot {
                    self.snapshot = *start;
                }
            }
            DiskOp::Repair(entries) => {
                for entry in entries {
                    let at = entry.meta.position;
                    let there = usize::try_from(at.index.0).unwrap() - 1;
                    if self.durable.get(there) == Some(entry) && self.damaged.remove(&at.index.0) {
                        self.healed.push(at);
                    }
                }
            }
            _ => {}
        }
        self.log_size.push(op);
        // A hint refers to the log that precedes it, so it must not cover entries that are about to be truncated.
        let same = self.appended.iter().zip(&self.durable).take_while(|(a, b)| a == b).count();
        let hint = self.high_water.min(Index(same as u64));
        if !self.forgets_marks {
            self.log_size.push(DiskOp::HighWater(hint));
        }
        self.reported = ticket;
        true
    }

    /// Whether the newest copy of a durable entry is rotten.
    pub fn is_damaged(&self, index: Index) -> bool {
        self.damaged.contains(&index.0)
    }

    /// The damaged entries of the log as appended, without those that are about to be truncated.
    pub fn damaged(&self) -> impl Iterator<Item = Index> {
        let at = |i: u64| usize::try_from(i).unwrap() - 1;
        let begins = self.pending.iter().any(|(_, op)| matches!(op, DiskOp::Base { keeps: false, .. }));
        let there = move |i: &u64| !begins && self.appended.get(at(*i)) == self.durable.get(at(*i));
        self.damaged.iter().copied().filter(there).map(Index)
    }

    /// Destroys the bytes of a durable entry. Returns false if there is no such entry, or it is already damaged.
    pub fn rot(&mut self, index: Index) -> bool {
        let Some(entry) =
            index.0.checked_sub(1).and_then(|at| self.durable.get(usize::try_from(at).unwrap()))
        else {
            return false;
        };
        if self.is_damaged(index) || index < self.low_water {
            return false;
        }
        let place = self.log_size.iter().enumerate().rev().find_map(|(step, op)| match op {
            DiskOp::Append(entries) | DiskOp::Repair(entries) => {
                entries.iter().position(|e| e == entry).map(|at| (step, at))
            }
            _ => None,
        });
        self.rotten.insert(place.expect("a durable entry was written"));
        self.damaged.insert(index.0);
        true
    }

    /// Destroys the bytes of the newest base. Returns false if there is none.
    pub fn rot_base(&mut self) -> bool {
        // A snapshot would have the same contents.
        let is_base = |op: &DiskOp| matches!(op, DiskOp::Base { snapshot: false, .. });
        self.log_size.iter().rposition(is_base).is_some_and(|step| self.rotten.insert((step, 0)))
    }

    /// Crashes in the middle of writing the next step. The positions of its entries survive, but their bytes do not.
    pub fn crash_suspect(&mut self, each: &mut dyn FnMut(&Disk)) {
        if let Some((_, op)) = self.pending.front().cloned() {
            let step = self.log_size.len();
            if let DiskOp::Append(entries) = &op {
                for (at, entry) in entries.iter().enumerate() {
                    self.rotten.insert((step, at));
                    self.suspect.insert((step, at));
                    self.damaged.insert(entry.meta.position.index.0);
                }
            }
            if !matches!(op, DiskOp::Repair(_)) {
                self.make_durable();
                each(self);
            }
        }
        self.crash(0, each);
    }

    /// Crashes the node. The first `survives` pending steps reach the disk without being reported.
    pub fn crash(&mut self, survives: usize, each: &mut dyn FnMut(&Disk)) {
        for _ in 0..survives {
            self.make_durable();
            each(self);
        }
        self.pending.clear();
        self.added = self.added_before.take().unwrap_or(self.added);
        self.appended = self.durable.clone();
        self.reported = Ticket(0);
        self.high_water = Index::ZERO;
    }

    fn replay(&self, restored: &mut RestoredState, step: usize, op: &DiskOp) {
        match op {
            DiskOp::Append(entries) => {
                for (at, entry) in entries.iter().enumerate() {
                    let Position { index, generation } = entry.meta.position;
                    let range = DamagedRange { first: index, last: index, generation };
                    let changes = entry.meta.kind == RecordKind::Configuration;
                    match (self.rotten.contains(&(step, at)), self.suspect.contains(&(step, at))) {
                        (false, _) if changes => {
                            restored.configuration(NodeId(self.node), &entry.meta, &entry.change)
                        }
                        (false, _) => restored.entry(&entry.meta),
                        (true, false) => restored.damaged(range),
                        (true, true) => restored.suspect(range),
                    }
                    if changes {
                        restored.lost_configuration(index);
                    }
                }
            }
            DiskOp::Repair(entries) => {
                let good = entries.iter().enumerate().filter(|(at, _)| !self.rotten.contains(&(step, *at)));
                good.for_each(|(_, entry)| restored.moved(&entry.meta, &entry.change));
            }
            DiskOp::HardState(generation, vote) => restored.hard_state(*generation, *vote),
            DiskOp::Truncate(keep) => restored.truncate(*keep),
            DiskOp::HighWater(mark) => restored.high_water(*mark),
            DiskOp::SnapshotMark(covered, _) => restored.snapshot_mark(*covered),
            DiskOp::LowWater(first) => restored.low_water(*first),
            DiskOp::Base { start, keeps, snapshot, base, .. } => {
                let lost = self.rotten.contains(&(step, 0));
                restored.base(*start, *keeps, (!lost).then_some(base.as_slice()));
                if *snapshot {
                    restored.snapshot_mark(*start);
                }
            }
            DiskOp::Begin(added) => restored.begin(*added),
            DiskOp::Remove => restored.remove(),
        }
    }

    /// The protocol's part of the newest snapshot that this node took itself.
    pub fn snapshot_taken(&self) -> Option<SnapshotMeta> {
        let newest = self.log_size.iter().rev().find_map(|op| match op {
            DiskOp::SnapshotMark(covered, base) if *covered == self.snapshot => Some(base),
            _ => None,
        });
        newest.map(|base| SnapshotMeta::decode(base).expect("what was encoded"))
    }

    /// Returns the state that a restart finds. It replays the whole log, or, with `from_base` and no damage, the newest
    /// snapshot's base and the later steps.
    pub fn restored(&self, from_base: bool) -> RestoredState {
        let marks = self.log_size.iter().rposition(|op| matches!(op, DiskOp::SnapshotMark(..)));
        let begins = |op: &DiskOp| matches!(op, DiskOp::Begin(_) | DiskOp::Remove | DiskOp::Base { .. });
        let began = self.log_size.iter().rposition(begins);
        let Some(at) = marks.filter(|at| from_base && self.rotten.is_empty() && Some(*at) > began) else {
            let mut restored = RestoredState::new();
            self.log_size.iter().enumerate().for_each(|(step, op)| self.replay(&mut restored, step, op));
            return restored;
        };
        let (before, behind) = self.log_size.split_at(at);
        let DiskOp::SnapshotMark(covered, base) = &behind[0] else { panic!("that is what was looked for") };
        let base = SnapshotMeta::decode(base).expect("what was encoded");
        assert_eq!(base.position(), *covered);
        let (mut log, mut hard_state, mut low_water) = (Vec::new(), None, Index::ZERO);
        for op in before {
            apply(&mut log, op);
            match op {
                DiskOp::HardState(generation, vote) => hard_state = Some((*generation, *vote)),
                DiskOp::LowWater(first) => low_water = *first,
                _ => {}
            }
        }
        assert!(low_water.prev() <= covered.index, "a snapshot is of what is kept");
        let mut restored = RestoredState::behind(base, self.added);
        if let Some((generation, vote)) = hard_state {
            restored.hard_state(generation, vote);
        }
        for entry in &log[usize::try_from(covered.index.0).unwrap()..] {
            match entry.meta.kind {
                RecordKind::Configuration => {
                    restored.configuration(NodeId(self.node), &entry.meta, &entry.change)
                }
                _ => restored.entry(&entry.meta),
            }
        }
        // Skip later low-water marks that the base already covers.
        let more = (at..)
            .zip(behind)
            .filter(|(_, op)| !matches!(op, DiskOp::LowWater(first) if first.prev() <= covered.index));
        more.for_each(|(step, op)| self.replay(&mut restored, step, op));
        restored
    }
}
