//! A cache of the most recent results of a shard's state machines, so that a session's retried append gets its original
//! results.
//!
//! Every replica caches the results, so a new leader has those of its predecessor. They are not part of any snapshot,
//! and are never written to disk.

use std::collections::{BTreeMap, VecDeque};
use tidelog_protocol::{NoResult, RecordResults};
use tidelog_types::{Generation, Index, PartitionId, Position};

/// The memory overhead of the results of an entry, in addition to their bytes.
const ENTRY_OVERHEAD_BYTES: usize = 160;

type Key = (PartitionId, Index, Generation);

pub(crate) struct ResultCache {
    results: BTreeMap<Key, RecordResults>,
    /// The keys and their memory costs in bytes, oldest first.
    eviction_order: VecDeque<(Key, usize)>,
    bytes: usize,
    bytes_max: usize,
}

impl ResultCache {
    pub(crate) const fn new(bytes_max: usize) -> ResultCache {
        ResultCache { results: BTreeMap::new(), eviction_order: VecDeque::new(), bytes: 0, bytes_max }
    }

    /// Caches the results of an entry's records, unless they would evict everything else and still not fit.
    pub(crate) fn insert(&mut self, partition: PartitionId, entry: Position, results: RecordResults) {
        let key = (partition, entry.index, entry.generation);
        let cost_bytes = ENTRY_OVERHEAD_BYTES + results.encoded().map_or(0, <[u8]>::len);
        if cost_bytes <= self.bytes_max && self.results.insert(key, results).is_none() {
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
        cached.cloned().unwrap_or(RecordResults::missing(NoResult::Evicted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        assert_eq!(errors, [Some(NoResult::Evicted), None, Some(NoResult::Evicted)]);
    }
}
