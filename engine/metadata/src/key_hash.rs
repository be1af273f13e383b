//! Maps a routing key to a partition.
//!
//! The hash is XXH64 with seed 0. Clients, nodes and tools of all versions must agree on it, so the tests pin it
//! with the published vectors of the algorithm. It does not defend against keys that are chosen to collide,
//! because partitions divide load and do not isolate users.
//!
//! The hash is mapped to a partition of the key's log by jump consistent hashing (Lamping and Veach, 2014). When a log
//! grows from n to m partitions, the fraction (m − n) / m of its keys moves, and only to the new partitions.

use twox_hash::XxHash64;

/// The version of the mapping from keys to partitions. Nodes with different versions reject each other.
pub const KEY_HASH_VERSION: u32 = 2;

/// The pinned hash of a key: XXH64, seed 0.
///
/// ```
/// assert_eq!(tidelog_metadata::key_hash(b""), 0xEF46_DB37_51D8_E999);
/// ```
pub fn key_hash(key: &[u8]) -> u64 {
    XxHash64::oneshot(0, key)
}

/// Returns the number of the partition that a key belongs to, in a log with `partitions` partitions.
///
/// ```
/// assert!(tidelog_metadata::partition_of(b"orders", 8) < 8);
/// ```
///
/// # Panics
/// If `partitions` is 0: a log has at least one.
pub fn partition_of(key: &[u8], partitions: u32) -> u32 {
    partition_of_hash(key_hash(key), partitions)
}

/// Returns the number of a key's partition, given only the key's hash.
///
/// # Panics
/// If `partitions` is 0.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the algorithm rounds down")]
pub fn partition_of_hash(mut hash: u64, partitions: u32) -> u32 {
    assert!(partitions > 0, "a log has at least one partition");
    let mut number = 0;
    let mut next_jump = 0;
    while next_jump < partitions {
        number = next_jump;
        // The linear congruential generator of the paper.
        hash = hash.wrapping_mul(2_862_933_555_777_941_757).wrapping_add(1);
        // Floating point as in the paper, so that implementations in other languages agree. The last cast saturates.
        let stride = f64::from(1u32 << 31) / f64::from((hash >> 33) as u32 + 1);
        next_jump = (f64::from(number + 1) * stride) as u32;
    }
    number
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The published test vectors of XXH64 with seed 0, with input lengths below, at and above each of its block sizes.
    #[test]
    fn hash_matches_published_vectors() {
        for (key, hash) in [
            ("", 0xEF46_DB37_51D8_E999),
            ("a", 0xD24E_C4F1_A98C_6E5B),
            ("as", 0x1C33_0FB2_D66B_E179),
            ("asd", 0x631C_37CE_72A9_7393),
            ("asdf", 0x4158_72F5_99CE_A71E),
            ("abc", 0x44BC_2CF5_AD77_0999),
            ("Nobody inspects the spammish repetition", 0xFBCE_A83C_8A37_8BF1),
            ("Call me Ishmael. Some years ago--never mind how long precisely-", 0x02A2_E854_70D6_FD96),
        ] {
            assert_eq!(key_hash(key.as_bytes()), hash, "{key:?}");
        }
    }

    /// The vectors of the Go implementation `lithammer/go-jump-consistent-hash`.
    #[test]
    fn jump_hash_matches_published_vectors() {
        let inputs = [(1, 1), (42, 57), (0xDEAD_10CC, 1), (0xDEAD_10CC, 666), (256, 1024)];
        assert_eq!(
            inputs.map(|(hash, partitions)| partition_of_hash(hash, partitions)),
            [0, 43, 0, 361, 520]
        );
    }

    /// A key must never change its partition. These values were recorded when version 2 of the mapping was introduced.
    #[test]
    fn keys_map_to_pinned_partitions() {
        for (key, partitions, partition) in [
            ("orders", 1, 0),
            ("", 8, 7),
            ("a", 8, 6),
            ("asdf", 8, 6),
            ("abc", 65_536, 24_853),
            ("asd", 3, 1),
        ] {
            assert_eq!(partition_of(key.as_bytes(), partitions), partition, "{key:?}");
        }
    }

    /// 100,000 keys over 64 partitions: each gets its share within five standard deviations.
    #[test]
    fn keys_spread_evenly() {
        let mut loads = [0u32; 64];
        for key in 0..100_000u32 {
            let partition = partition_of(format!("customer/{key}").as_bytes(), 64);
            loads[partition as usize] += 1;
        }
        let mean = 100_000.0 / 64.0;
        let deviation = (100_000.0f64 / 64.0).sqrt();
        for load in loads {
            assert!((f64::from(load) - mean).abs() < 5.0 * deviation, "{loads:?}");
        }
    }

    proptest::proptest! {
        #[test]
        fn partition_is_always_within_range(key: Vec<u8>, partitions in 1u32..) {
            proptest::prop_assert!(partition_of(&key, partitions) < partitions);
        }

        #[test]
        fn keys_move_only_to_new_partitions(hash: u64, old_count in 1u32..100, added_count in 1u32..100) {
            let new_number = partition_of_hash(hash, old_count + added_count);
            proptest::prop_assert!(new_number == partition_of_hash(hash, old_count) || new_number >= old_count);
        }
    }
}
