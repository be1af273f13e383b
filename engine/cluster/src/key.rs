//! The partition of a key.
//!
//! The hash is XXH64 with seed 0. Clients, nodes and tools of all versions must agree on it, so the tests pin it
//! with the published vectors of the algorithm. It does not defend against keys that are chosen to collide,
//! because partitions divide load and do not isolate users.

use tidelog_types::PartitionId;
use twox_hash::XxHash64;

/// Version of the map from keys to partitions. Nodes with another version refuse each other.
pub const KEY_HASH_VERSION: u32 = 1;

/// The pinned hash of a key: XXH64, seed 0.
///
/// ```
/// assert_eq!(tidelog_cluster::key_hash(b""), 0xEF46_DB37_51D8_E999);
/// ```
pub fn key_hash(key: &[u8]) -> u64 {
    XxHash64::oneshot(0, key)
}

/// The partition that a key belongs to: the hash's share of the whole range,
/// `floor(hash × partitions / 2^64)`.
///
/// ```
/// let orders = tidelog_cluster::partition_of(b"orders", 8);
/// assert!(orders.get() < 8);
/// ```
///
/// # Panics
/// If `partitions` is 0: a cluster has at least one.
pub fn partition_of(key: &[u8], partitions: u64) -> PartitionId {
    share_of(key_hash(key), partitions)
}

/// Returns the partition of a key, given only the key's hash.
///
/// # Panics
/// If `partitions` is 0.
pub fn share_of(hash: u64, partitions: u64) -> PartitionId {
    assert!(partitions > 0, "a cluster has at least one partition");
    let share = (u128::from(hash) * u128::from(partitions)) >> 64;
    PartitionId(u64::try_from(share).expect("a share of the partitions is below their count"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Published vectors of XXH64 with seed 0; lengths below, at and above each of its steps.
    #[test]
    fn published_vectors() {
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

    /// Keys never change their partition: these were written down when version 1 was made.
    #[test]
    fn pinned_partitions() {
        for (key, partitions, partition) in [
            ("orders", 1, 0),
            ("", 8, 7),
            ("a", 8, 6),
            ("asdf", 8, 2),
            ("abc", 1 << 16, 0x44BC),
            ("asd", 3, 1),
        ] {
            assert_eq!(partition_of(key.as_bytes(), partitions), PartitionId(partition), "{key:?}");
        }
    }

    /// 100,000 keys over 64 partitions: each gets its share within five standard deviations.
    #[test]
    fn keys_spread_evenly() {
        let mut loads = [0u32; 64];
        for key in 0..100_000u32 {
            let partition = partition_of(format!("customer/{key}").as_bytes(), 64);
            loads[usize::try_from(partition.get()).unwrap()] += 1;
        }
        let (mean, deviation) = (100_000.0 / 64.0, (100_000.0f64 / 64.0).sqrt());
        for load in loads {
            assert!((f64::from(load) - mean).abs() < 5.0 * deviation, "{loads:?}");
        }
    }

    proptest::proptest! {
        #[test]
        fn always_within_range(key: Vec<u8>, partitions in 1u64..) {
            proptest::prop_assert!(partition_of(&key, partitions).get() < partitions);
        }
    }
}
