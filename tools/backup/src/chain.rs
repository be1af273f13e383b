//! The backup chunks of one partition, which form chains through their file names.
//!
//! An entry is identified by its *fingerprint*, a hash of its header. A manifest has only the fingerprint of the
//! partition's last entry. The name of the chunk that ends with this entry has the fingerprint of the entry before the
//! chunk's first one, which leads to the previous chunk, and so on. Chunks that end with the same entry are
//! interchangeable. Chunks from a divergent history (records that the partition has since lost and replaced) are never
//! reached.

use crate::file::{BackupFile, Chunk, Fingerprint};
use std::collections::BTreeMap;
use tidelog_types::Offset;

/// The end of a chain: the offset after its last entry, and the fingerprint of this entry.
pub(crate) type Tip = (Offset, Fingerprint);

/// Maps each tip to the lowest offset that a chain from this tip reaches, and to the last chunk of that chain.
pub(crate) struct Chains(BTreeMap<Tip, (Offset, Chunk)>);

impl Chains {
    pub(crate) fn new<'a>(files: impl IntoIterator<Item = &'a BackupFile>) -> Chains {
        let mut chunks = Vec::from_iter(files.into_iter().filter_map(Chunk::parse));
        // In this order, each chunk comes after the chunks that precede it in its chain.
        chunks.sort_by_key(|chunk| chunk.offsets.end);
        let mut chains = Chains(BTreeMap::new());
        for chunk in chunks {
            let tip = (chunk.offsets.end, chunk.last);
            let chain_start = chains.chain_start((chunk.offsets.start, chunk.previous));
            // Of the chunks with the same tip, keep the one whose chain reaches back furthest.
            if chain_start < chains.chain_start(tip) {
                chains.0.insert(tip, (chain_start, chunk));
            }
        }
        chains
    }

    /// Returns the lowest offset from which all records up to `tip` are stored. If no chunk ends at `tip`, that is the
    /// tip's own offset.
    pub(crate) fn chain_start(&self, tip: Tip) -> Offset {
        self.0.get(&tip).map_or(tip.0, |(chain_start, _)| *chain_start)
    }

    /// Returns the tips of all chains, latest first.
    pub(crate) fn tips(&self) -> impl Iterator<Item = Tip> {
        self.0.keys().rev().copied()
    }

    /// Returns the chunks from `tip` back to `min_offset`, or up to the first missing chunk.
    pub(crate) fn walk_back(&self, tip: Tip, min_offset: Offset) -> impl Iterator<Item = &Chunk> {
        let chunk_ending_at =
            move |tip: Tip| self.0.get(&tip).filter(|_| tip.0 > min_offset).map(|(_, chunk)| chunk);
        std::iter::successors(chunk_ending_at(tip), move |chunk| {
            chunk_ending_at((chunk.offsets.start, chunk.previous))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chain_skips_dead_ends_and_divergent_histories() {
        // The fields of a name are: start, end, recovery epoch, timestamp, fingerprint of the previous entry,
        // fingerprint of the last entry. The chunk that starts at 7 is from a killed backup, and the chunk with
        // fingerprint 99 is from a divergent history.
        let names = ["7-9-0-0-17-19", "0-5-0-0-0-99", "5-9-0-0-15-19", "2-5-0-0-12-15"];
        let files = names.map(|name| BackupFile(format!("dir/records-{name}")));
        let chains = Chains::new(&files);
        let tip = (Offset(9), Fingerprint(19));
        let chunk_starts = |min_offset| {
            Vec::from_iter(chains.walk_back(tip, Offset(min_offset)).map(|it| it.offsets.start.0))
        };
        assert_eq!(
            (chunk_starts(0), chunk_starts(5), chunk_starts(9), chains.chain_start(tip)),
            (vec![5, 2], vec![5], vec![], Offset(2))
        );
    }
}
