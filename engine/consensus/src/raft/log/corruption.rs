//! Corrupt entries: entries of this replica's log whose bytes cannot be read.
//!
//! A corrupt entry is identified by its index and generation, which determine its bytes (invariant 3 in
//! `docs/internals/invariants.md`), so any peer that has the entry can supply it. Until then it counts as **present**
//! where logs are compared (votes, log matching), because it may have counted towards a commit. It counts as **absent**
//! where this replica needs the bytes: nothing at or after it is applied, and above the high-water mark it holds back
//! the replica's acknowledgements, including a leader's own. `raft/repair.rs` describes which corruption prevents a
//! replica from leading.
//!
//! This module does not know where the repaired bytes come from; `raft/repair.rs` does.

use crate::codec::{DecodeError, NumberReader};
use crate::raft::log::index_set::IndexSet;
use std::collections::VecDeque;
use tidelog_types::memory::ConstDefault;
use tidelog_types::{Generation, Index, Monotonic, Ticket};

/// A range of corrupt entries that all have the same generation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CorruptRange {
    /// First index.
    pub first: Index,
    /// Last index.
    pub last: Index,
    /// The generation of the entries.
    pub generation: Generation,
}

/// A rewrite of the corrupt entries `first ..= last` that is not durable yet.
#[derive(Clone, Copy, Debug)]
struct PendingRepair {
    /// The sequence number of the WAL write.
    ticket: Ticket,
    first: Index,
    last: Index,
}

/// The corrupt entries of one log.
#[derive(Clone, Debug, Default)]
pub(crate) struct Corruption {
    corrupt: IndexSet,
    /// The suspect entries among `corrupt`.
    suspect: IndexSet,
    /// The entries among `suspect` that a crash has torn, according to the WAL's evidence. The evidence ends when the
    /// log grows, because the later entries may depend on the torn ones, and when another copy of the entry is written.
    torn: IndexSet,
    /// The entries among `corrupt` that are known to be trims.
    trims: IndexSet,
    /// The repairs that are not durable yet, in ticket order.
    repairs: VecDeque<PendingRepair>,
    /// The time since which a leader has been blocked by corruption.
    pub(super) blocked_since: Option<Monotonic>,
    /// A lower bound on the last entry that the state machine has applied. Only a log with corrupt entries needs it.
    pub(crate) applied: Index,
}

impl ConstDefault for Corruption {
    const DEFAULT: &Corruption = &Corruption {
        corrupt: IndexSet::EMPTY,
        suspect: IndexSet::EMPTY,
        torn: IndexSet::EMPTY,
        trims: IndexSet::EMPTY,
        repairs: VecDeque::new(),
        blocked_since: None,
        applied: Index::ZERO,
    };
}

impl Corruption {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.corrupt.is_empty()
    }

    pub(crate) fn contains(&self, index: Index) -> bool {
        self.corrupt.contains(index)
    }

    pub(crate) fn insert(&mut self, first: Index, last: Index) {
        self.corrupt.insert(first, last);
    }

    /// Adds corrupt entries that may never have been durable, because their write was in flight when the process ended.
    pub(crate) fn insert_suspect(&mut self, first: Index, last: Index) {
        self.corrupt.insert(first, last);
        self.suspect.insert(first, last);
    }

    pub(crate) fn remove(&mut self, first: Index, last: Index) {
        self.corrupt.remove(first, last);
        self.suspect.remove(first, last);
        self.torn.remove(first, last);
        self.trims.remove(first, last);
    }

    /// Records that a crash has torn the suspect entries from `first` to `last`.
    pub(crate) fn mark_torn(&mut self, first: Index, last: Index) {
        let mut from = first;
        while let Some((start, end)) = self.suspect.first_from(from).filter(|(start, _)| *start <= last) {
            self.torn.insert(start, end.min(last));
            from = end.next();
        }
    }

    pub(crate) fn is_torn(&self, index: Index) -> bool {
        self.torn.contains(index)
    }

    /// Discards the evidence that the entries from `first` to `last` are torn.
    pub(crate) fn unmark_torn(&mut self, first: Index, last: Index) {
        self.torn.remove(first, last);
    }

    /// Records that the log has grown, which ends the evidence about all torn entries.
    #[cold]
    #[inline(never)]
    pub(crate) fn on_append(&mut self) {
        self.torn = IndexSet::EMPTY;
    }

    /// Records that a corrupt entry removes records.
    pub(crate) fn mark_trim(&mut self, index: Index) {
        self.trims.insert(index, index);
    }

    /// The first corrupt entry at or after `from` that may have removed records. The kind of a suspect entry is not
    /// recorded, so every suspect entry counts once it is committed.
    pub(crate) fn possible_trim_from(&self, from: Index, high_water: Index) -> Option<Index> {
        let suspect = self.suspect_from(from).filter(|first| *first <= high_water);
        self.trims.first_from(from).map(|(first, _)| first).into_iter().chain(suspect).min()
    }

    /// Appends the encoding of the state after all pending repairs: the corrupt entries, the suspect entries, the
    /// trims and the torn entries.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let mut repaired = self.clone();
        for repair in &self.repairs {
            repaired.remove(repair.first, repair.last);
        }
        repaired.corrupt.encode(out);
        repaired.suspect.encode(out);
        repaired.trims.encode(out);
        repaired.torn.encode(out);
    }

    /// Decodes the corrupt entries of a log that ends at `last`.
    ///
    /// # Errors
    /// If the bytes are not valid.
    pub(crate) fn decode(input: &mut NumberReader<'_>, last: Index) -> Result<Corruption, DecodeError> {
        let corrupt = IndexSet::decode(input, last)?;
        let suspect = IndexSet::decode(input, last)?;
        let trims = IndexSet::decode(input, last)?;
        let torn = IndexSet::decode(input, last)?;
        Ok(Corruption { corrupt, suspect, torn, trims, ..Corruption::default() })
    }

    /// Drops the corrupt entries and the pending repairs above `keep`.
    pub(crate) fn truncate(&mut self, keep: Index) {
        self.corrupt.truncate(keep);
        self.suspect.truncate(keep);
        self.trims.truncate(keep);
        self.torn.truncate(keep);
        self.repairs.retain(|repair| repair.first <= keep);
        for repair in &mut self.repairs {
            repair.last = repair.last.min(keep);
        }
    }

    /// Drops the corrupt entries below `first`, which are no longer retained.
    pub(crate) fn discard_below(&mut self, first: Index) {
        if first > Index(1) {
            self.remove(Index(1), first.prev());
        }
    }

    /// The first corrupt index at or after `from`.
    #[inline]
    pub(crate) fn first_from(&self, from: Index) -> Option<Index> {
        self.corrupt.first_from(from).map(|(first, _)| first)
    }

    /// The first suspect index at or after `from`.
    pub(crate) fn suspect_from(&self, from: Index) -> Option<Index> {
        self.suspect.first_from(from).map(|(first, _)| first)
    }

    /// The number of corrupt entries.
    pub(crate) fn count(&self) -> u64 {
        self.corrupt.count()
    }

    /// The number of suspect entries.
    pub(crate) fn suspect_count(&self) -> u64 {
        self.suspect.count()
    }

    /// The first range of corrupt entries at or after `from`.
    pub(crate) fn range_from(&self, from: Index) -> Option<(Index, Index)> {
        self.corrupt.first_from(from)
    }

    /// Records that the log operation with `ticket` rewrites these entries.
    pub(crate) fn begin_repair(&mut self, ticket: Ticket, first: Index, last: Index) {
        self.repairs.push_back(PendingRepair { ticket, first, last });
    }

    fn pending_repair_of(&self, index: Index) -> Option<&PendingRepair> {
        self.repairs.iter().find(|repair| repair.first <= index && index <= repair.last)
    }

    /// Whether the entry is corrupt and no repair of it is pending.
    pub(crate) fn needs_repair(&self, index: Index) -> bool {
        self.contains(index) && self.pending_repair_of(index).is_none()
    }

    /// Returns the first corrupt range at or after `from` that has no pending repair.
    pub(crate) fn unrepaired_range_from(&self, from: Index) -> Option<(Index, Index)> {
        let mut from = from;
        while let Some((first, last)) = self.corrupt.first_from(from) {
            match self.pending_repair_of(first) {
                Some(repair) => from = repair.last.next(),
                None => {
                    let later_repairs = self.repairs.iter().filter(|repair| repair.first > first);
                    let last_unrepaired =
                        later_repairs.map(|repair| repair.first.prev()).min().unwrap_or(last);
                    return Some((first, last.min(last_unrepaired)));
                }
            }
        }
        None
    }

    /// Returns the ticket that completes the repair of `from ..= to`. Every corrupt entry in that range must have a
    /// pending repair.
    pub(crate) fn repair_ticket(&self, from: Index, to: Index) -> Ticket {
        let overlapping = self.repairs.iter().filter(|repair| repair.last >= from && repair.first <= to);
        overlapping.map(|repair| repair.ticket).max().unwrap_or(Ticket(0))
    }

    /// Completes the repairs up to `ticket`, which is durable.
    pub(crate) fn finish_repairs(&mut self, ticket: Ticket) {
        while let Some(repair) = self.repairs.front().filter(|repair| repair.ticket <= ticket).copied() {
            self.remove(repair.first, repair.last);
            self.repairs.pop_front();
        }
    }
}
