//! The identity of a data directory, and the page that stores it (`docs/internals/formats/identity.md`).
//!
//! Decoding detects any flipped bit in a page, and never guesses its content. The file holds two copies of the page
//! ([`IdentityFile`]).

mod file;

pub(crate) use file::STEM as FILE_STEM;
pub use file::{CopyCorruption, FileError, IdentityCopy, IdentityFile, LoadedIdentity, file_name};

use crate::model::bootstrap::BootstrapRecord;
use crate::model::wal_epochs::{EPOCH_HISTORY_MAX, WalEpoch};
use tidelog_io::FileIdentity;
use tidelog_types::envelope::{EnvelopeError, FileFormat};
use tidelog_types::limits::{PAGE_BYTES, PAYLOAD_BYTES_MAX};
use tidelog_types::{Incarnation, NodeId, PartitionId, Position};

/// The format version of the entire data directory, which is incremented when any format in the directory changes.
const VERSION: u32 = 10;
const FORMAT: FileFormat = FileFormat { magic: *b"TIDELOGI", version: VERSION };
/// The maximum length of a cluster name, in bytes.
pub const NAME_BYTES_MAX: usize = 256;

/// The identity and recorded state of a data directory. The order of the fields defines the on-disk format.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct Identity {
    /// Name of the cluster.
    pub cluster_name: String,
    /// The node that owns the directory.
    pub node: NodeId,
    /// The directory's incarnation.
    pub incarnation: Incarnation,
    /// Number of shards, each with its own WAL. Fixed at creation.
    pub shard_count: u32,
    /// The version of the hash that maps routing keys to partitions ([`crate::internal::KEY_HASH_VERSION`]).
    pub key_hash: u32,
    /// Set once the cluster is bootstrapped.
    pub bootstrapped: Option<BootstrapRecord>,
    /// The epoch that this shard's WAL began at the node's last start, or 0 if the WAL was never opened. Each open of a
    /// WAL begins a new epoch, so a WAL that does not contain this epoch has been rolled back.
    pub wal_epoch: u32,
    /// The most recent recorded epochs of the WAL, oldest first.
    pub epoch_history: Vec<WalEpoch>,
    /// The inode and creation time of this file when it was written. They differ in a copy, which is how a copied or
    /// restored directory is detected. `None` until the file is stored.
    pub file_identity: Option<FileIdentity>,
    /// Set when the directory is excluded from the cluster, because it turned out to be missing data that it once
    /// acknowledged.
    pub excluded: Option<ExclusionReason>,
    /// Whether the directory was created to join an existing cluster. If so, it takes no part in a bootstrap and holds
    /// none of a partition's initial replicas, regardless of its node id.
    pub joined: bool,
    /// The number of recovery epochs to skip when this shard's WAL is next opened, at most 7. It is set when an
    /// operator makes the node accept (adopt) a moved directory, because the WAL may have lost its tail.
    pub skip_recovery_epochs: u8,
    /// The [feature level](crate::internal::feature_level) that the node uses.
    pub feature_level: u32,
}

/// The reason why a directory is excluded from the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub enum ExclusionReason {
    /// The directory is missing an entry that it had acknowledged.
    MissingEntry {
        /// The partition.
        partition: PartitionId,
        /// The position of the missing entry.
        confirmed: Position,
    },
    /// Another directory has replaced it in the cluster.
    Replaced,
    /// Another node remembers a newer state of the directory, so the directory was rolled back.
    RolledBack {
        /// The node that remembers the newer state.
        by: NodeId,
    },
}

impl ExclusionReason {
    /// Returns advice for the operator.
    pub(crate) fn advice(&self) -> &'static str {
        match self {
            ExclusionReason::MissingEntry { .. } | ExclusionReason::RolledBack { .. } => {
                "Restore the latest state of the directory, or move it aside and run `tidelog serve --join`, then \
                 `tidelog node replace`"
            }
            ExclusionReason::Replaced => "Stop the node and remove the directory",
        }
    }
}

impl std::fmt::Display for ExclusionReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            ExclusionReason::MissingEntry { partition, confirmed: Position { index, generation } } => write!(
                f,
                "this data directory is missing entry {index} (generation {generation}) of partition {partition}, \
                 which the node had acknowledged: the directory was restored to an older state, or the disk lost \
                 fsynced writes"
            ),
            ExclusionReason::Replaced => {
                write!(f, "this data directory was replaced by another one with `tidelog node replace`")
            }
            ExclusionReason::RolledBack { by } => write!(
                f,
                "this data directory was rolled back to an older state than node {by} has seen: the directory or its \
                 disk was restored, or the disk lost fsynced writes"
            ),
        }
    }
}

/// The reason why a page is not a valid identity.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum IdentityError {
    /// The input does not have the size of a page.
    #[error("it has {0} bytes instead of {PAGE_BYTES}")]
    Size(usize),
    /// The magic number is wrong.
    #[error("it does not begin with the magic number of an identity file")]
    Magic,
    /// The checksum does not match.
    #[error("it is corrupt (stored checksum {found:#010x}, computed {computed:#010x})")]
    Checksum {
        /// The stored checksum.
        found: u32,
        /// The checksum computed over the bytes.
        computed: u32,
    },
    /// The read failed.
    #[error("it cannot be read: {0}")]
    Unreadable(String),
    /// The format version is unknown.
    #[error("it has format version {0}, which this version of Tidelog does not support")]
    Version(u32),
    /// A field is out of bounds.
    #[error("its {0} is invalid")]
    Field(&'static str),
}

impl IdentityError {
    /// Whether the page differs from what was written. With the other errors, the page is intact but this version
    /// cannot interpret it.
    fn is_corruption(&self) -> bool {
        match self {
            IdentityError::Size(_)
            | IdentityError::Magic
            | IdentityError::Checksum { .. }
            | IdentityError::Unreadable(_) => true,
            IdentityError::Version(_) | IdentityError::Field(_) => false,
        }
    }
}

impl Identity {
    /// Encodes the identity as a page.
    ///
    /// # Panics
    /// If a field is out of bounds, which validation of the configuration rules out beforehand.
    pub fn encode(&self) -> [u8; PAGE_BYTES] {
        assert_eq!(
            self.check_bounds(),
            Ok(()),
            "an identity that is out of bounds could not be decoded again"
        );
        FORMAT.encode(&(PAYLOAD_BYTES_MAX, self)).try_into().expect("a bounded identity fits a page")
    }

    /// Decodes a page from untrusted bytes.
    ///
    /// # Errors
    /// The reason why the bytes are not an identity.
    pub fn decode(bytes: &[u8]) -> Result<Identity, IdentityError> {
        if bytes.len() != PAGE_BYTES {
            return Err(IdentityError::Size(bytes.len()));
        }
        let (payload_limit, identity): (usize, Identity) =
            FORMAT.decode(bytes).map_err(|error| match error {
                EnvelopeError::Magic => IdentityError::Magic,
                EnvelopeError::Checksum { found, computed } => IdentityError::Checksum { found, computed },
                EnvelopeError::Version(version) => IdentityError::Version(version),
                EnvelopeError::Short | EnvelopeError::Content => IdentityError::Field("content"),
            })?;
        identity.check_bounds()?;
        require(payload_limit == PAYLOAD_BYTES_MAX, "payload limit")?;
        require(identity.wal_epoch == 0 || identity.bootstrapped.is_some(), "WAL epoch")?;
        require(identity.node.get() != 0 && identity.incarnation.get() != 0, "node id or incarnation")?;
        Ok(identity)
    }

    fn check_bounds(&self) -> Result<(), IdentityError> {
        require(self.cluster_name.len() <= NAME_BYTES_MAX, "cluster name")?;
        require(
            self.bootstrapped.as_ref().is_none_or(BootstrapRecord::is_valid),
            "cluster id or member count",
        )?;
        require(self.epoch_history.len() <= EPOCH_HISTORY_MAX, "number of WAL epochs")?;
        require(self.skip_recovery_epochs <= 7, "number of recovery epochs to skip")
    }
}

fn require(condition: bool, field: &'static str) -> Result<(), IdentityError> {
    condition.then_some(()).ok_or(IdentityError::Field(field))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::model::bootstrap::Member;
    use tidelog_types::{ClusterId, Generation, Index};

    pub(crate) fn sample() -> Identity {
        Identity {
            cluster_name: "demo".into(),
            node: NodeId(2),
            incarnation: Incarnation(77),
            shard_count: 1,
            key_hash: 1,
            bootstrapped: Some(BootstrapRecord {
                cluster: ClusterId(5),
                members: (1..=3)
                    .map(|n| Member { node: NodeId(n), incarnation: Incarnation(n + 75) })
                    .collect(),
            }),
            wal_epoch: 3,
            epoch_history: vec![
                WalEpoch { epoch: 2, nonce: 5, recovered_batch: 7 },
                WalEpoch { epoch: 3, nonce: 6, recovered_batch: 0 },
            ],
            file_identity: Some(FileIdentity { inode: 9, created_ns: Some(10) }),
            excluded: None,
            joined: false,
            skip_recovery_epochs: 0,
            feature_level: 2,
        }
    }

    #[test]
    fn round_trip() {
        let confirmed = Position::new(Index(7), Generation(3));
        let excluded = |reason| Identity { excluded: Some(reason), ..sample() };
        for identity in [
            sample(),
            Identity { bootstrapped: None, wal_epoch: 0, ..sample() },
            Identity { file_identity: Some(FileIdentity { inode: 9, created_ns: None }), ..sample() },
            excluded(ExclusionReason::MissingEntry { partition: PartitionId(4), confirmed }),
            excluded(ExclusionReason::Replaced),
            excluded(ExclusionReason::RolledBack { by: NodeId(9) }),
            Identity { joined: true, ..sample() },
            Identity { skip_recovery_epochs: 4, ..sample() },
        ] {
            assert_eq!(Identity::decode(&identity.encode()), Ok(identity));
        }
    }

    #[test]
    fn largest_identity_fits_page_and_out_of_bounds_is_rejected() {
        let max_u64 = u64::MAX;
        let max_u32 = u32::MAX;
        let node = NodeId(max_u64);
        let incarnation = Incarnation(max_u64);
        let members = vec![Member { node, incarnation }; BootstrapRecord::MEMBERS_MAX];
        let confirmed = Position::new(Index(max_u64), Generation(max_u64));
        let largest = Identity {
            cluster_name: "n".repeat(NAME_BYTES_MAX),
            node,
            incarnation,
            shard_count: max_u32,
            key_hash: max_u32,
            bootstrapped: Some(BootstrapRecord { cluster: ClusterId(max_u64), members }),
            wal_epoch: max_u32,
            epoch_history: vec![
                WalEpoch { epoch: max_u32, nonce: max_u64, recovered_batch: max_u64 };
                EPOCH_HISTORY_MAX
            ],
            file_identity: Some(FileIdentity { inode: max_u64, created_ns: Some(max_u64) }),
            excluded: Some(ExclusionReason::MissingEntry { partition: PartitionId(max_u64), confirmed }),
            joined: true,
            skip_recovery_epochs: 7,
            feature_level: max_u32,
        };
        assert_eq!(Identity::decode(&largest.encode()), Ok(largest.clone()));
        let mutations: [fn(&mut Identity); 6] = [
            |identity| identity.cluster_name.push('n'),
            |identity| identity.epoch_history.extend_from_within(..1),
            |identity| identity.bootstrapped.as_mut().unwrap().members.extend_from_within(..1),
            |identity| identity.bootstrapped = None,
            |identity| identity.incarnation = Incarnation(0),
            |identity| identity.skip_recovery_epochs = 8,
        ];
        for mutate in mutations {
            let mut invalid_identity = largest.clone();
            mutate(&mut invalid_identity);
            let decoded = Identity::decode(&FORMAT.encode(&(PAYLOAD_BYTES_MAX, invalid_identity)));
            assert!(matches!(decoded, Err(IdentityError::Field(_))), "{decoded:?}");
        }
    }

    #[test]
    fn every_flipped_bit_is_detected() {
        let intact_page = sample().encode();
        for bit in 0..intact_page.len() * 8 {
            let mut corrupt_page = intact_page;
            corrupt_page[bit / 8] ^= 1 << (bit % 8);
            assert!(Identity::decode(&corrupt_page).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn sizes_other_than_a_page_are_rejected() {
        assert_eq!(Identity::decode(&[]), Err(IdentityError::Size(0)));
        assert_eq!(Identity::decode(&[0; 4095]), Err(IdentityError::Size(4095)));
        assert_eq!(Identity::decode(&[0; PAGE_BYTES]), Err(IdentityError::Magic));
    }
}
