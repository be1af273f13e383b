//! The chunks of one partition, linked by their names.
//!
//! A manifest names only its last entry. The chunk that ends with that entry names the entry before its first one, and so on.
//! Chunks that end with the same entry can replace each other. Those of another history are never reached.

use crate::file::{BackupFile, Chunk, Link};
use std::collections::BTreeMap;
use tidelog_types::Offset;

/// An entry, with the offset after it.
pub(crate) type Tip = (Offset, Link);

/// For each entry, the lowest offset to which a chain leads back from it, and the last chunk of that chain.
pub(crate) struct Chains(BTreeMap<Tip, (Offset, Chunk)>);

impl Chains {
    pub(crate) fn new<'a>(files: impl IntoIterator<Item = &'a BackupFile>) -> Chains {
        let mut chunks = Vec::from_iter(files.into_iter().filter_map(Chunk::of));
        chunks.sort_by_key(|chunk| chunk.offsets.end);
        let mut chains = Chains(BTreeMap::new());
        for chunk in chunks {
            let (tip, reach) =
                ((chunk.offsets.end, chunk.last), chains.reach((chunk.offsets.start, chunk.previous)));
            if reach < chains.reach(tip) {
                chains.0.insert(tip, (reach, chunk));
            }
        }
        chains
    }

    /// The offset from which all records up to an entry are stored.
    pub(crate) fn reach(&self, tip: Tip) -> Offset {
        self.0.get(&tip).map_or(tip.0, |(reach, _)| *reach)
    }

    /// The entries with which chunks end, the latest first.
    pub(crate) fn tips(&self) -> impl Iterator<Item = Tip> {
        self.0.keys().rev().copied()
    }

    /// The chunks from an entry back to the offset `floor`, or to the first missing one.
    pub(crate) fn back_from(&self, tip: Tip, floor: Offset) -> impl Iterator<Item = &Chunk> {
        let ending = move |tip: Tip| self.0.get(&tip).filter(|_| tip.0 > floor).map(|(_, chunk)| chunk);
        std::iter::successors(ending(tip), move |chunk| ending((chunk.offsets.start, chunk.previous)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chain_avoids_dead_ends_and_other_histories() {
        // The chunk from 7 is of a killed run, and the one with the link 99 of a lost history.
        let names = ["7-9-0-0-17-19", "0-5-0-0-0-99", "5-9-0-0-15-19", "2-5-0-0-12-15"];
        let files = names.map(|name| BackupFile(format!("dir/records-{name}")));
        let (chains, tip) = (Chains::new(&files), (Offset(9), Link(19)));
        let starts =
            |floor| Vec::from_iter(chains.back_from(tip, Offset(floor)).map(|it| it.offsets.start.0));
        assert_eq!(
            (starts(0), starts(5), starts(9), chains.reach(tip)),
            (vec![5, 2], vec![5], vec![], Offset(2))
        );
    }
}
