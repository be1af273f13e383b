//! Hash maps with a fixed order. The default hasher draws random keys for each process, so that a simulated
//! run could not be repeated.

use rustc_hash::FxBuildHasher;

/// A hash map with a fixed hasher. Keys from outside the process go into a `BTreeMap` instead: this hasher
/// does not defend against chosen keys.
#[allow(clippy::disallowed_types)]
pub type FixedMap<K, V> = std::collections::HashMap<K, V, FxBuildHasher>;
/// A hash set with the same fixed hasher as `FixedMap`.
#[allow(clippy::disallowed_types)]
pub type FixedSet<K> = std::collections::HashSet<K, FxBuildHasher>;

#[cfg(test)]
mod tests {
    use super::*;
    use core::hash::BuildHasher;

    /// No hash reaches a disk or a peer. But the order of a map may decide the course of a simulated run, so an
    /// update of the library that changes the hashes must not pass unnoticed.
    #[test]
    #[cfg(target_pointer_width = "64")]
    fn the_hashes_are_pinned() {
        let hasher = *FixedSet::<u64>::default().hasher();
        assert_eq!(
            [hasher.hash_one(1u64), hasher.hash_one((1u64, 2u64, 3u64))],
            [0xA8B9_8AA7_17C4_D5EB, 0xCB7C_8430_F94D_10FA]
        );
    }
}
