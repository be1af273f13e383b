//! Hash maps with a deterministic iteration order. The default hasher uses random keys in each process, which would
//! make simulations irreproducible.

use rustc_hash::FxBuildHasher;

/// A hash map with a deterministic hasher. Use a `BTreeMap` for keys that come from outside the process, because this
/// hasher does not resist hash flooding.
#[allow(clippy::disallowed_types)]
pub type FixedMap<K, V> = std::collections::HashMap<K, V, FxBuildHasher>;
/// A hash set with the same deterministic hasher as `FixedMap`.
#[allow(clippy::disallowed_types)]
pub type FixedSet<K> = std::collections::HashSet<K, FxBuildHasher>;

#[cfg(test)]
mod tests {
    use super::*;
    use core::hash::BuildHasher;

    /// Hashes are never persisted or sent to a peer. But a map's iteration order can change the course of a simulation,
    /// so a dependency update that changes the hashes must not go unnoticed.
    #[test]
    #[cfg(target_pointer_width = "64")]
    fn hash_values_are_pinned() {
        let hasher = *FixedSet::<u64>::default().hasher();
        assert_eq!(
            [hasher.hash_one(1u64), hasher.hash_one((1u64, 2u64, 3u64))],
            [0xA8B9_8AA7_17C4_D5EB, 0xCB7C_8430_F94D_10FA]
        );
    }
}
