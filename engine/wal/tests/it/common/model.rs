//! A model of a WAL: the steps that it was given, and the resulting state.

use std::collections::BTreeMap;
use tidelog_types::{Generation, Index, Position};

/// One partition as the model has it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Part {
    pub entries: Vec<(u64, Vec<u8>)>,
    pub hard_state: (u64, u64),
    /// First index kept. 0 means that everything is kept.
    pub low: u64,
    /// The base after which the log begins, if any.
    pub base: Vec<u8>,
    /// Index and generation of the entry that added the replica, or zeros for an initial member.
    pub added: (u64, u64),
}

impl Part {
    /// Encodes the state that a shard would save in a checkpoint.
    pub fn save(&self, mark: u64, out: &mut Vec<u8>) {
        let (hard_state, added, count) = (self.hard_state, self.added, self.entries.len() as u64);
        for number in [hard_state.0, hard_state.1, added.0, added.1, self.low, mark, count] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        for (at, (generation, payload)) in self.entries.iter().enumerate() {
            let payload = if (at as u64) + 1 < self.low { &[] } else { payload.as_slice() };
            out.extend_from_slice(&generation.to_le_bytes());
            out.extend_from_slice(&(payload.len() as u64).to_le_bytes());
            out.extend_from_slice(payload);
        }
        out.extend_from_slice(&self.base);
    }
    /// A copy without the payloads below the low-water mark.
    pub fn kept(&self) -> Part {
        let mut kept = self.clone();
        for entry in kept.entries.iter_mut().take(self.low.saturating_sub(1) as usize) {
            entry.1.clear();
        }
        kept
    }
    pub fn load(mut bytes: &[u8]) -> (Part, u64) {
        let number = |bytes: &mut &[u8]| {
            let (head, rest) = bytes.split_first_chunk().expect("saved whole");
            *bytes = rest;
            u64::from_le_bytes(*head)
        };
        let hard_state = (number(&mut bytes), number(&mut bytes));
        let added = (number(&mut bytes), number(&mut bytes));
        let (low, mark, count) = (number(&mut bytes), number(&mut bytes), number(&mut bytes));
        let mut part = Part { hard_state, added, low, ..Part::default() };
        for _ in 0..count {
            let (generation, len) = (number(&mut bytes), number(&mut bytes));
            let (payload, rest) = bytes.split_at(len as usize);
            part.entries.push((generation, payload.to_vec()));
            bytes = rest;
        }
        part.base = bytes.to_vec();
        (part, mark)
    }
    /// Replaces the replica by a new one. Only the hard state stays.
    pub fn join(&mut self, added: (u64, u64)) {
        *self = Part { hard_state: self.hard_state, added, ..Part::default() };
    }
    /// Begins the log after an entry.
    pub fn begin(&mut self, index: u64, generation: u64, keeps: bool, base: &[u8]) {
        if !keeps {
            self.entries = vec![(generation, Vec::new()); index as usize];
        }
        (self.low, self.base) = (index + 1, base.to_vec());
    }
    pub fn last(&self) -> Position {
        let index = self.entries.len() as u64;
        Position::new(Index(index), Generation(self.entries.last().map_or(0, |e| e.0)))
    }
    pub fn position(&self, index: u64) -> Position {
        let at = (index as usize).checked_sub(1);
        Position::new(Index(index), Generation(at.map_or(0, |at| self.entries[at].0)))
    }
}

pub type State = BTreeMap<u64, Part>;

/// A step that the WAL was given.
#[derive(Clone, Debug)]
pub enum Act {
    Entry {
        partition: u64,
        generation: u64,
        payload: Vec<u8>,
    },
    HardState {
        partition: u64,
        generation: u64,
        vote: u64,
    },
    Truncate {
        partition: u64,
        keep: u64,
    },
    LowWater {
        partition: u64,
        first: u64,
    },
    /// The start of a replica that an entry added.
    Joined {
        partition: u64,
        added: (u64, u64),
    },
    /// The log begins after an entry, which it has if `keeps`.
    Base {
        partition: u64,
        index: u64,
        generation: u64,
        keeps: bool,
        base: Vec<u8>,
    },
    /// Lost entries were written again.
    Moved,
    Forget {
        partition: u64,
    },
    CatalogMark(Position),
}

pub fn apply(state: &mut State, act: &Act) {
    match act {
        Act::Entry { partition, generation, payload } => {
            state.entry(*partition).or_default().entries.push((*generation, payload.clone()));
        }
        Act::HardState { partition, generation, vote } => {
            state.entry(*partition).or_default().hard_state = (*generation, *vote);
        }
        Act::Truncate { partition, keep } => {
            state.entry(*partition).or_default().entries.truncate(*keep as usize);
        }
        Act::Moved | Act::CatalogMark(_) => {}
        Act::Forget { partition } => _ = state.remove(partition),
        Act::Joined { partition, added } => state.entry(*partition).or_default().join(*added),
        Act::Base { partition, index, generation, keeps, base } => {
            state.entry(*partition).or_default().begin(*index, *generation, *keeps, base);
        }
        Act::LowWater { partition, first } => state.entry(*partition).or_default().low = *first,
    }
}

/// A copy of the state without the payloads below the low-water marks.
pub fn kept(state: &State) -> State {
    state.iter().map(|(id, part)| (*id, part.kept())).collect()
}

/// A short description of a state.
pub fn brief(state: &State) -> BTreeMap<u64, String> {
    state
        .iter()
        .map(|(p, part)| {
            let runs: Vec<_> = part.entries.iter().map(|e| format!("{}:{}", e.0, e.1.len())).collect();
            (*p, format!("promise {:?} entries {}", part.hard_state, runs.join(" ")))
        })
        .collect()
}
