//! The identity of a data directory, and the page that stores it (`docs/formats/identity.md`).
//!
//! Any flipped bit of a page is noticed, and its content is never guessed. The file holds two copies of the
//! page ([`IdentityFile`]).

mod file;

pub use file::{CopyDamage, FileError, IdentityCopy, IdentityFile, LoadedIdentity, file_name};

use crate::model::bootstrap::BootstrapRecord;
use crate::model::openings::{OPENINGS_MAX, WalOpening};
use tidelog_io::FileIdentity;
use tidelog_types::envelope::{EnvelopeError, FileFormat};
use tidelog_types::limits::{PAGE_BYTES, PAYLOAD_BYTES_MAX};
use tidelog_types::{Incarnation, NodeId, PartitionId, Position};

/// The version of the whole data directory: it rises when any format in the directory changes.
const VERSION: u32 = 9;
const FORMAT: FileFormat = FileFormat { magic: *b"TIDELOGI", version: VERSION };
/// Longest cluster name in bytes.
pub const NAME_BYTES_MAX: usize = 256;

/// The identity and recorded state of a data directory. The order of the fields is the format.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct Identity {
    /// Name of the cluster.
    pub cluster_name: String,
    /// The node that owns the directory.
    pub node: NodeId,
    /// The directory's random name, drawn when it was created.
    pub incarnation: Incarnation,
    /// Number of shards, each with its own WAL. Fixed at creation.
    pub shard_count: u32,
    /// Version of the key hash ([`crate::internal::MAP_VERSION`]).
    pub key_hash: u32,
    /// Set once the cluster is bootstrapped.
    pub bootstrapped: Option<BootstrapRecord>,
    /// The epoch that this shard's WAL began at the node's last start, or 0 if it was never opened. A WAL without that
    /// epoch has been rolled back.
    pub wal_epoch: u32,
    /// The newest recorded openings of the WAL, in order.
    pub openings: Vec<WalOpening>,
    /// The place where the file was written; a copy has another place. `None` until the file is stored.
    pub place: Option<FileIdentity>,
    /// Set when the directory is excluded, because it turned out to lack what it once confirmed.
    pub excluded: Option<ExclusionReason>,
    /// Whether the directory was created to join an existing cluster. It then takes no part in a bootstrap, and holds
    /// none of a partition's initial replicas, whatever its node's id is.
    pub joined: bool,
    /// The eras that the next opening of this shard's WAL skips, up to 7. An adoption sets it, because the WAL may have
    /// lost its end.
    pub skip_eras: u8,
    /// The [feature level](crate::internal::feature_level) that the node uses.
    pub feature_level: u32,
}

/// The reason why a directory is excluded from the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub enum ExclusionReason {
    /// The directory lacks an entry that it had confirmed.
    Lacks {
        /// The partition.
        partition: PartitionId,
        /// The entry.
        confirmed: Position,
    },
    /// Another directory has taken its place in the cluster.
    Replaced,
    /// Another node remembers a newer state of the directory.
    Older {
        /// The node that remembers the newer state.
        by: NodeId,
    },
}

impl ExclusionReason {
    /// Returns advice for the operator.
    pub(crate) fn advice(&self) -> &'static str {
        match self {
            ExclusionReason::Lacks { .. } | ExclusionReason::Older { .. } => {
                "Restore the directory, or move it away, start the node with `tidelog serve --join`, and run `tidelog member replace`"
            }
            ExclusionReason::Replaced => "Stop it and remove the directory",
        }
    }
}

impl std::fmt::Display for ExclusionReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            ExclusionReason::Lacks { partition, confirmed: Position { index, generation } } => write!(
                f,
                "this data directory lacks entry {index} of generation {generation} of partition {partition}, which the node had confirmed: the directory was restored to an older state, or the disk lost writes that it had reported as durable"
            ),
            ExclusionReason::Replaced => write!(
                f,
                "this data directory was replaced: another one has taken its place in the cluster (`tidelog member replace`)"
            ),
            ExclusionReason::Older { by } => write!(
                f,
                "this data directory is an older state of itself, as node {by} remembers it: the directory or its disk was restored, or the disk lost writes that it had reported as durable"
            ),
        }
    }
}

/// Why a page is not an identity.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum IdentityError {
    /// The input does not have the size of a page.
    #[error("it has {0} bytes instead of {PAGE_BYTES}")]
    Size(usize),
    /// The magic number is wrong.
    #[error("it does not begin with the identity file's magic")]
    Magic,
    /// The checksum does not match.
    #[error("its checksum is {found:#010x}, computed {computed:#010x}: the file is damaged")]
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
    #[error("it has version {0}, which this program does not know")]
    Version(u32),
    /// A field out of its bounds.
    #[error("its {0} is out of bounds")]
    Field(&'static str),
}

impl IdentityError {
    /// Whether the page differs from what was written. With the other errors, the page is intact but this program
    /// cannot interpret it.
    fn is_damage(&self) -> bool {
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
    /// The page to write.
    ///
    /// # Panics
    /// If a field is out of its bounds: the configuration's check comes first.
    pub fn encode(&self) -> [u8; PAGE_BYTES] {
        assert_eq!(self.check_bounds(), Ok(()), "the page could not be read again");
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
        require(self.openings.len() <= OPENINGS_MAX, "number of openings")?;
        require(self.skip_eras <= 7, "number of eras to skip")
    }
}

fn require(holds: bool, field: &'static str) -> Result<(), IdentityError> {
    holds.then_some(()).ok_or(IdentityError::Field(field))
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
            openings: vec![
                WalOpening { epoch: 2, name: 5, taken: 7 },
                WalOpening { epoch: 3, name: 6, taken: 0 },
            ],
            place: Some(FileIdentity { inode: 9, born_ns: Some(10) }),
            excluded: None,
            joined: false,
            skip_eras: 0,
            feature_level: 2,
        }
    }

    #[test]
    fn round_trip() {
        let confirmed = Position::new(Index(7), Generation(3));
        let excluded = |why| Identity { excluded: Some(why), ..sample() };
        for identity in [
            sample(),
            Identity { bootstrapped: None, wal_epoch: 0, ..sample() },
            Identity { place: Some(FileIdentity { inode: 9, born_ns: None }), ..sample() },
            excluded(ExclusionReason::Lacks { partition: PartitionId(4), confirmed }),
            excluded(ExclusionReason::Replaced),
            excluded(ExclusionReason::Older { by: NodeId(9) }),
            Identity { joined: true, ..sample() },
            Identity { skip_eras: 4, ..sample() },
        ] {
            assert_eq!(Identity::decode(&identity.encode()), Ok(identity));
        }
    }

    #[test]
    fn the_largest_identity_fits_a_page_and_a_larger_one_is_refused() {
        let (long, short) = (u64::MAX, u32::MAX);
        let (node, incarnation) = (NodeId(long), Incarnation(long));
        let members = vec![Member { node, incarnation }; BootstrapRecord::MEMBERS_MAX];
        let confirmed = Position::new(Index(long), Generation(long));
        let largest = Identity {
            cluster_name: "n".repeat(NAME_BYTES_MAX),
            node,
            incarnation,
            shard_count: short,
            key_hash: short,
            bootstrapped: Some(BootstrapRecord { cluster: ClusterId(long), members }),
            wal_epoch: short,
            openings: vec![WalOpening { epoch: short, name: long, taken: long }; OPENINGS_MAX],
            place: Some(FileIdentity { inode: long, born_ns: Some(long) }),
            excluded: Some(ExclusionReason::Lacks { partition: PartitionId(long), confirmed }),
            joined: true,
            skip_eras: 7,
            feature_level: short,
        };
        assert_eq!(Identity::decode(&largest.encode()), Ok(largest.clone()));
        let spoils: [fn(&mut Identity); 6] = [
            |it| it.cluster_name.push('n'),
            |it| it.openings.extend_from_within(..1),
            |it| it.bootstrapped.as_mut().unwrap().members.extend_from_within(..1),
            |it| it.bootstrapped = None,
            |it| it.incarnation = Incarnation(0),
            |it| it.skip_eras = 8,
        ];
        for spoil in spoils {
            let mut bad = largest.clone();
            spoil(&mut bad);
            let read = Identity::decode(&FORMAT.encode(&(PAYLOAD_BYTES_MAX, bad)));
            assert!(matches!(read, Err(IdentityError::Field(_))), "{read:?}");
        }
    }

    #[test]
    fn every_flipped_bit_is_noticed() {
        let good = sample().encode();
        for bit in 0..good.len() * 8 {
            let mut bad = good;
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(Identity::decode(&bad).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn sizes_other_than_a_page_are_refused() {
        assert_eq!(Identity::decode(&[]), Err(IdentityError::Size(0)));
        assert_eq!(Identity::decode(&[0; 4095]), Err(IdentityError::Size(4095)));
        assert_eq!(Identity::decode(&[0; PAGE_BYTES]), Err(IdentityError::Magic));
    }
}
