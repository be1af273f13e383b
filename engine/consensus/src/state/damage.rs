//! Damaged entries: entries of this replica's log whose bytes are lost.
//!
//! A damaged entry is known by its index and generation, which fix its bytes (invariant 3), so any peer that
//! has it can give it back. Until then it is **present** where logs are compared (votes, log matching),
//! because it may have counted for a commitment. It is **absent** where this replica answers for the bytes:
//! nothing at or behind it is applied, and above the high-water mark it holds back the replica's
//! confirmations, also those of a leader to itself. A replica with damage does not begin to lead: it could
//! not feed its followers, and it may not know the sessions that the entries opened or used.
//! `replica/nack.rs` says how it may come to lead.
//!
//! A *suspect* entry is damaged, and it cannot be told whether it was ever durable. This module does not know
//! where the bytes come from; `replica/repair.rs` does.

use crate::codec::{DecodeError, Input};
use crate::state::index_set::IndexSet;
use std::collections::VecDeque;
use tidelog_types::memory::Unused;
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
struct Repair {
    ticket: Ticket,
    first: Index,
    last: Index,
}

/// The damaged entries of one log.
#[derive(Clone, Debug, Default)]
pub(crate) struct Damage {
    all: IndexSet,
    /// The suspect ones among them.
    suspect: IndexSet,
    /// Those whose bytes are on the way into the log, by ticket.
    repairs: VecDeque<Repair>,
    /// Since when a leader has damage above its mark: it can feed nobody behind it.
    since: Option<Monotonic>,
    /// A suspect entry of the write that the end of the last life interrupted. Nothing behind it was ever proven durable.
    pub(crate) torn: Option<Index>,
}

impl Unused for Damage {
    const UNUSED: &Damage = &Damage {
        all: IndexSet::EMPTY,
        suspect: IndexSet::EMPTY,
        repairs: VecDeque::new(),
        since: None,
        torn: None,
    };
}

impl Damage {
    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn contains(&self, index: Index) -> bool {
        self.all.contains(index)
    }

    pub(crate) fn insert(&mut self, first: Index, last: Index) {
        self.all.insert(first, last);
    }

    /// They are damaged, and it cannot be told whether they were ever durable: their write was under way when
    /// the process ended.
    pub(crate) fn insert_suspect(&mut self, first: Index, last: Index) {
        self.all.insert(first, last);
        self.suspect.insert(first, last);
    }

    pub(crate) fn remove(&mut self, first: Index, last: Index) {
        self.all.remove(first, last);
        self.suspect.remove(first, last);
    }

    /// Appends its bytes as they are when every repair that is under way has ended: all, then the suspect
    /// ones.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let mut done = self.clone();
        for repair in &self.repairs {
            done.remove(repair.first, repair.last);
        }
        done.all.encode(out);
        done.suspect.encode(out);
    }

    /// Reads back the damage of a log that ends at `last`.
    ///
    /// # Errors
    /// In which way the bytes are not such.
    pub(crate) fn decode(input: &mut Input<'_>, last: Index) -> Result<Damage, DecodeError> {
        let all = IndexSet::decode(input, last)?;
        let suspect = IndexSet::decode(input, last)?;
        Ok(Damage { all, suspect, ..Damage::default() })
    }

    /// Entries above `keep` are gone, damaged or not, and repairs of them are for nothing.
    pub(crate) fn cut(&mut self, keep: Index) {
        self.all.cut(keep);
        self.suspect.cut(keep);
        self.torn = self.torn.filter(|torn| *torn <= keep);
        self.repairs.retain(|repair| repair.first <= keep);
        for repair in &mut self.repairs {
            repair.last = repair.last.min(keep);
        }
    }

    /// Entries below `first` are not kept any more, damaged or not.
    pub(crate) fn let_go(&mut self, first: Index) {
        if first > Index(1) {
            self.remove(Index(1), first.prev());
        }
    }

    /// The first damaged index at or behind `from`.
    pub(crate) fn first_from(&self, from: Index) -> Option<Index> {
        self.all.first_from(from).map(|(first, _)| first)
    }

    /// The first suspect index at or behind `from`.
    pub(crate) fn suspect_from(&self, from: Index) -> Option<Index> {
        self.suspect.first_from(from).map(|(first, _)| first)
    }

    /// How many entries are damaged.
    pub(crate) fn count(&self) -> u64 {
        self.all.count()
    }

    /// How many of these are suspect.
    pub(crate) fn suspects(&self) -> u64 {
        self.suspect.count()
    }

    /// The first run of damaged entries at or behind `from`.
    pub(crate) fn run_from(&self, from: Index) -> Option<(Index, Index)> {
        self.all.first_from(from)
    }

    /// The step `ticket` writes the bytes of these entries back.
    pub(crate) fn repair(&mut self, ticket: Ticket, first: Index, last: Index) {
        self.repairs.push_back(Repair { ticket, first, last });
    }

    /// Since when entries at or behind `from` have been damaged, as far as this was asked; none if none is.
    pub(crate) fn lasts_from(&mut self, from: Index, now: Monotonic) -> Option<Monotonic> {
        match self.first_from(from) {
            Some(_) => Some(*self.since.get_or_insert(now)),
            None => {
                self.since = None;
                None
            }
        }
    }

    fn repairing(&self, index: Index) -> Option<&Repair> {
        self.repairs.iter().find(|repair| repair.first <= index && index <= repair.last)
    }

    /// Whether the entry is damaged and nothing is on the way that heals it.
    pub(crate) fn is_wanted(&self, index: Index) -> bool {
        self.contains(index) && self.repairing(index).is_none()
    }

    /// The first damage at or behind `from` that nothing is on the way for.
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

    /// The ticket after which everything of `from ..= to` is whole, given that all of its damage is being
    /// repaired.
    pub(crate) fn covering(&self, from: Index, to: Index) -> Ticket {
        let within = self.repairs.iter().filter(|r| r.last >= from && r.first <= to);
        within.map(|r| r.ticket).max().unwrap_or(Ticket(0))
    }

    /// `ticket` and all before it are durable: what they wrote back is whole.
    pub(crate) fn report(&mut self, ticket: Ticket) {
        while let Some(repair) = self.repairs.front().filter(|r| r.ticket <= ticket).copied() {
            self.remove(repair.first, repair.last);
            self.repairs.pop_front();
        }
    }
}
