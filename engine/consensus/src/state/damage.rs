//! Damaged entries: entries of this replica's log whose bytes are lost.
//!
//! A damaged entry is known by its index and generation, which determine its bytes (invariant 3), so any peer that has
//! it can supply it. Until then it is **present** where logs are compared (votes, log matching), because it may have
//! counted towards a commit. It is **absent** where this replica needs the bytes: nothing at or after it is applied,
//! and above the high-water mark it holds back the replica's confirmations, including a leader's own.
//! `replica/repair.rs` describes which damage keeps a replica from leading.
//!
//! A *suspect* entry is damaged, and it cannot be told whether it was ever durable. This module does not know
//! where the bytes come from; `replica/repair.rs` does.

use crate::codec::{DecodeError, NumberReader};
use crate::state::index_set::IndexSet;
use std::collections::VecDeque;
use tidelog_types::memory::ConstDefault;
use tidelog_types::{Generation, Index, Monotonic, Ticket};

/// Entries of one generation without their bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DamagedRange {
    /// First index.
    pub first: Index,
    /// Last index.
    pub last: Index,
    /// Their generation.
    pub generation: Generation,
}

#[derive(Clone, Copy, Debug)]
struct PendingRepair {
    ticket: Ticket,
    first: Index,
    last: Index,
}

/// The damaged entries of one log.
#[derive(Clone, Debug, Default)]
pub(crate) struct Damage {
    all: IndexSet,
    /// The suspect entries among `all`.
    suspect: IndexSet,
    /// The entries among `all` that are known to remove records.
    trims: IndexSet,
    /// The repairs that are not durable yet, in ticket order.
    repairs: VecDeque<PendingRepair>,
    /// The time since which a leader has had damage above its high-water mark, which blocks replication.
    since: Option<Monotonic>,
    /// The first suspect entry of the write that was torn when the previous run ended. Nothing after it was ever proven
    /// durable.
    pub(crate) torn: Option<Index>,
    /// A lower bound of the last entry that the state machine has applied. Only a log with damage needs it.
    pub(crate) applied: Index,
}

impl ConstDefault for Damage {
    const UNUSED: &Damage = &Damage {
        all: IndexSet::EMPTY,
        suspect: IndexSet::EMPTY,
        trims: IndexSet::EMPTY,
        repairs: VecDeque::new(),
        since: None,
        torn: None,
        applied: Index::ZERO,
    };
}

impl Damage {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn contains(&self, index: Index) -> bool {
        self.all.contains(index)
    }

    pub(crate) fn insert(&mut self, first: Index, last: Index) {
        self.all.insert(first, last);
    }

    /// Adds damaged entries that may never have been durable, because their write was in flight when the process ended.
    pub(crate) fn insert_suspect(&mut self, first: Index, last: Index) {
        self.all.insert(first, last);
        self.suspect.insert(first, last);
    }

    pub(crate) fn remove(&mut self, first: Index, last: Index) {
        self.all.remove(first, last);
        self.suspect.remove(first, last);
        self.trims.remove(first, last);
    }

    /// Records that a damaged entry removes records.
    pub(crate) fn note_trim(&mut self, index: Index) {
        self.trims.insert(index, index);
    }

    /// The first entry at or after `from` that may have removed records. The kind of a suspect entry is not kept, so each
    /// one counts once it is committed.
    pub(crate) fn trim_from(&self, from: Index, high_water: Index) -> Option<Index> {
        let suspect = self.suspect_from(from).filter(|first| *first <= high_water);
        self.trims.first_from(from).map(|(first, _)| first).into_iter().chain(suspect).min()
    }

    /// Appends the encoding of the state after all pending repairs: the damaged entries, the suspect ones, the trims.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let mut done = self.clone();
        for repair in &self.repairs {
            done.remove(repair.first, repair.last);
        }
        done.all.encode(out);
        done.suspect.encode(out);
        done.trims.encode(out);
    }

    /// Decodes the damage of a log that ends at `last`.
    ///
    /// # Errors
    /// If the bytes are not valid.
    pub(crate) fn decode(input: &mut NumberReader<'_>, last: Index) -> Result<Damage, DecodeError> {
        let all = IndexSet::decode(input, last)?;
        let suspect = IndexSet::decode(input, last)?;
        let trims = IndexSet::decode(input, last)?;
        Ok(Damage { all, suspect, trims, ..Damage::default() })
    }

    /// Drops the damage and the repairs above `keep`.
    pub(crate) fn truncate(&mut self, keep: Index) {
        self.all.truncate(keep);
        self.suspect.truncate(keep);
        self.trims.truncate(keep);
        self.torn = self.torn.filter(|torn| *torn <= keep);
        self.repairs.retain(|repair| repair.first <= keep);
        for repair in &mut self.repairs {
            repair.last = repair.last.min(keep);
        }
    }

    /// Drops the damage below `first`, where entries are no longer kept.
    pub(crate) fn discard_below(&mut self, first: Index) {
        if first > Index(1) {
            self.remove(Index(1), first.prev());
        }
    }

    /// The first damaged index at or after `from`.
    #[inline]
    pub(crate) fn first_from(&self, from: Index) -> Option<Index> {
        self.all.first_from(from).map(|(first, _)| first)
    }

    /// The first suspect index at or after `from`.
    pub(crate) fn suspect_from(&self, from: Index) -> Option<Index> {
        self.suspect.first_from(from).map(|(first, _)| first)
    }

    /// Returns the first suspect index at or after `from`, if every entry from there to `last` is suspect.
    pub(crate) fn suspect_tail(&self, from: Index, last: Index) -> Option<Index> {
        self.suspect.first_from(from).filter(|(_, end)| *end == last).map(|(first, _)| first)
    }

    /// How many entries are damaged.
    pub(crate) fn count(&self) -> u64 {
        self.all.count()
    }

    /// The number of suspect entries.
    pub(crate) fn suspects(&self) -> u64 {
        self.suspect.count()
    }

    /// The first run of damaged entries at or after `from`.
    pub(crate) fn run_from(&self, from: Index) -> Option<(Index, Index)> {
        self.all.first_from(from)
    }

    /// Records that the step `ticket` rewrites these entries.
    pub(crate) fn repair(&mut self, ticket: Ticket, first: Index, last: Index) {
        self.repairs.push_back(PendingRepair { ticket, first, last });
    }

    /// Returns the time at which a call first saw the current damage at or after `from`, or `None` if there is no such
    /// damage.
    pub(crate) fn first_seen_at(&mut self, from: Index, now: Monotonic) -> Option<Monotonic> {
        match self.first_from(from) {
            Some(_) => Some(*self.since.get_or_insert(now)),
            None => {
                self.since = None;
                None
            }
        }
    }

    fn repairing(&self, index: Index) -> Option<&PendingRepair> {
        self.repairs.iter().find(|repair| repair.first <= index && index <= repair.last)
    }

    /// Whether the entry is damaged and no repair of it is pending.
    pub(crate) fn is_wanted(&self, index: Index) -> bool {
        self.contains(index) && self.repairing(index).is_none()
    }

    /// Returns the first damaged run at or after `from` without a pending repair.
    #[cold]
    pub(crate) fn wanted_from(&self, from: Index) -> Option<(Index, Index)> {
        let mut from = from;
        while let Some((first, last)) = self.all.first_from(from) {
            match self.repairing(first) {
                Some(repair) => from = repair.last.next(),
                None => {
                    let until = self.repairs.iter().filter(|repair| repair.first > first);
                    let until = until.map(|repair| repair.first.prev()).min().unwrap_or(last);
                    return Some((first, last.min(until)));
                }
            }
        }
        None
    }

    /// Returns the ticket that completes the repair of `from ..= to`. All damage in that range must have a pending
    /// repair.
    pub(crate) fn covering(&self, from: Index, to: Index) -> Ticket {
        let within = self.repairs.iter().filter(|r| r.last >= from && r.first <= to);
        within.map(|r| r.ticket).max().unwrap_or(Ticket(0))
    }

    /// Completes the repairs up to `ticket`, which is durable.
    #[cold]
    pub(crate) fn report(&mut self, ticket: Ticket) {
        while let Some(repair) = self.repairs.front().filter(|r| r.ticket <= ticket).copied() {
            self.remove(repair.first, repair.last);
            self.repairs.pop_front();
        }
    }
}
