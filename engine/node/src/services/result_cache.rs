//! A cache of the most recent results of a shard's state machines, so that a session's retried append gets its original
//! results.
//!
//! Every replica caches the results, so a new leader has those of its predecessor. They are not part of any snapshot,
//! and are never written to disk.

use bytes::BytesMut;
use std::collections::{BTreeMap, VecDeque};
use tidelog_protocol::{NoResultReason, RecordResults};
use tidelog_types::{Generation, Index, PartitionId, Position};

/// The memory overhead of the results of an entry, in addition to their bytes.
const ENTRY_OVERHEAD_BYTES: usize = 160;
/// The size of a block of memory that the results of consecutive entries share. An allocation for each entry would
/// fragment the heap, and searching that heap takes about as long as applying small commands.
const BLOCK_BYTES: usize = 256 << 10;
/// Larger results keep their own allocation, so that little of a block is unused, and nothing large is copied while the
/// cache is locked.
const SHARED_BYTES_MAX: usize = BLOCK_BYTES / 8;

type Key = (PartitionId, Index, Generation);

pub(crate) struct ResultCache {
    results: BTreeMap<Key, RecordResults>,
    /// The keys and their memory costs in bytes, oldest first.
    eviction_order: VecDeque<(Key, usize)>,
    /// The unused rest of the newest block.
    block: BytesMut,
    bytes: usize,
    bytes_max: usize,
}

impl ResultCache {
    pub(crate) fn new(bytes_max: usize) -> ResultCache {
        ResultCache {
            results: BTreeMap::new(),
            eviction_order: VecDeque::new(),
            block: BytesMut::new(),
            bytes: 0,
            bytes_max,
        }
    }

    /// Caches the results of an entry's records, unless they would evict everything else and still not fit.
    pub(crate) fn insert(&mut self, partition: PartitionId, entry: Position, results: RecordResults) {
        let key = (partition, entry.index, entry.generation);
        let encoded_bytes = results.encoded().map_or(0, <[u8]>::len);
        let cost_bytes = ENTRY_OVERHEAD_BYTES + encoded_bytes;
        if cost_bytes <= self.bytes_max && !self.results.contains_key(&key) {
            let is_shared = encoded_bytes <= SHARED_BYTES_MAX;
            if is_shared && encoded_bytes > self.block.capacity() {
                self.block = BytesMut::with_capacity(BLOCK_BYTES);
            }
            self.results.insert(key, if is_shared { results.copy_to(&mut self.block) } else { results });
            self.eviction_order.push_back((key, cost_bytes));
            self.bytes += cost_bytes;
        }
        while let Some((oldest_key, cost_bytes)) =
            self.eviction_order.pop_front_if(|_| self.bytes > self.bytes_max)
        {
            self.results.remove(&oldest_key);
            self.bytes -= cost_bytes;
        }
    }

    pub(crate) fn get(&self, partition: PartitionId, entry: Position) -> RecordResults {
        let cached = self.results.get(&(partition, entry.index, entry.generation));
        cached.cloned().unwrap_or(RecordResults::missing(NoResultReason::Evicted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_keep_their_own_results_across_blocks() {
        let mut cache = ResultCache::new(16 << 20);
        let position = |index: usize| Position::new(Index(index as u64), Generation(1));
        // The results of the last entries are too large to share a block.
        let results = |index: usize| RecordResults::from_iter(vec![Ok(&[index as u8; 1000][..]); index]);
        (1..40).for_each(|index| cache.insert(PartitionId(1), position(index), results(index)));
        assert!((1..40).all(|index| cache.get(PartitionId(1), position(index)) == results(index)));
    }

    #[test]
    fn cache_retains_newest_16_mib_of_results() {
        let mut cache = ResultCache::new(16 << 20);
        let position = |index| Position::new(Index(index), Generation(1));
        // With its two-byte length, each result costs 16 KiB, so 1024 results fit, and the 1025th evicts the result at
        // index 0.
        (0..=1024).for_each(|index| {
            let result = [7; (16 << 10) - ENTRY_OVERHEAD_BYTES - 2];
            cache.insert(PartitionId(1), position(index), RecordResults::from_iter([Ok(&result[..])]))
        });
        // Look up the evicted result, the oldest retained result, and a result that was never cached.
        let errors = [(1, 0), (1, 1), (2, 1)]
            .map(|(partition, index)| cache.get(PartitionId(partition), position(index)).last().err());
        assert_eq!(errors, [Some(NoResultReason::Evicted), None, Some(NoResultReason::Evicted)]);
    }
}
