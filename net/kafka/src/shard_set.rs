//! [`ShardSet`] is a set of a node's shards, small enough to be shared in one atomic word.

use tidelog_types::limits::SHARDS_MAX;

const _: () = assert!(SHARDS_MAX <= u64::BITS);

/// Bit `n` stands for shard `n`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct ShardSet(pub(crate) u64);

impl ShardSet {
    pub(crate) fn contains(self, shard: usize) -> bool {
        self.0 >> shard & 1 == 1
    }

    pub(crate) fn is_subset_of(self, other: ShardSet) -> bool {
        self.0 & !other.0 == 0
    }
}

impl FromIterator<usize> for ShardSet {
    fn from_iter<I: IntoIterator<Item = usize>>(shards: I) -> ShardSet {
        ShardSet(shards.into_iter().fold(0, |bits, shard| bits | 1 << shard))
    }
}
