//! The identity of a data directory, and the page that stores it (`docs/formats/identity.md`).
//!
//! Any flipped bit of a page is noticed, and its content is never guessed. The file holds two copies of the
//! page ([`Found`]).

mod file;

pub use file::{Copy, FileError, Flaw, Found, Loaded, file_name};

use crate::model::bootstrap::{Bootstrapped, Member};
use crate::model::openings::Opening;
use tidelog_io::Place;
use tidelog_types::limits::{PAGE_BYTES, PAYLOAD_BYTES_MAX};
use tidelog_types::{
    ClusterId, Generation, Incarnation, Index, NodeId, PartitionId, Position, u32_at, u64_at,
};

const MAGIC: &[u8; 8] = b"TIDELOGI";
/// The version of the whole data directory: it rises when any format in the directory changes.
const VERSION: u32 = 7;
const EXCLUDED_LACKS: u32 = 1;
const EXCLUDED_REPLACED: u32 = 2;
const EXCLUDED_OLDER: u32 = 3;
const MEMBERS_AT: usize = 512;
const MEMBER_BYTES: usize = 16;
const MEMBERS_MAX: usize = (PAGE_BYTES - MEMBERS_AT) / MEMBER_BYTES;
const NAME_AT: usize = 128;
const OPENING_BYTES: usize = 24;
const PLACE_WITH_BIRTH: u32 = 1;
const PLACE_BY_INODE: u32 = 2;
/// Longest cluster name in bytes.
pub const NAME_BYTES_MAX: usize = 368;

/// The identity and recorded state of a data directory.
#[derive(Clone, PartialEq, Eq, Debug)]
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
    pub bootstrapped: Option<Bootstrapped>,
    /// The epoch that this shard's WAL began at the node's last start, or 0 if it was never opened. A WAL without that
    /// epoch has been rolled back.
    pub wal_epoch: u32,
    /// The newest recorded openings of the WAL, in order.
    pub openings: Vec<Opening>,
    /// The place where the file was written; a copy has another place. `None` until the file is stored.
    pub place: Option<Place>,
    /// Set when the directory is excluded, because it turned out to lack what it once confirmed.
    pub excluded: Option<Excluded>,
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
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Excluded {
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

impl Excluded {
    /// Returns advice for the operator.
    pub(crate) fn advice(&self) -> &'static str {
        match self {
            Excluded::Lacks { .. } | Excluded::Older { .. } => {
                "Restore the directory, or move it away, start the node with `tidelog serve --join`, and run `tidelog member replace`"
            }
            Excluded::Replaced => "Stop it and remove the directory",
        }
    }
}

impl std::fmt::Display for Excluded {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Excluded::Lacks { partition, confirmed: Position { index, generation } } => write!(
                f,
                "this data directory lacks entry {index} of generation {generation} of partition {partition}, which the node had confirmed: the directory was restored to an older state, or the disk lost writes that it had reported as durable"
            ),
            Excluded::Replaced => write!(
                f,
                "this data directory was replaced: another one has taken its place in the cluster (`tidelog member replace`)"
            ),
            Excluded::Older { by } => write!(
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
    /// If the name or the member list is over its limit: the configuration's check comes first.
    pub fn encode(&self) -> [u8; PAGE_BYTES] {
        let mut page = [0u8; PAGE_BYTES];
        let mut put = |at: usize, bytes: &[u8]| page[at..at + bytes.len()].copy_from_slice(bytes);
        let members = self.bootstrapped.as_ref().map_or(&[][..], |f| &f.members);
        assert!(self.cluster_name.len() <= NAME_BYTES_MAX, "the configuration bounds the cluster's name");
        assert!(members.len() <= MEMBERS_MAX, "the configuration bounds the number of nodes");
        put(0, MAGIC);
        put(12, &VERSION.to_le_bytes());
        put(16, &self.node.get().to_le_bytes());
        put(24, &self.incarnation.get().to_le_bytes());
        put(32, &self.bootstrapped.as_ref().map_or(0, |f| f.cluster.get()).to_le_bytes());
        put(52, &self.shard_count.to_le_bytes());
        put(56, &self.key_hash.to_le_bytes());
        put(60, &(PAYLOAD_BYTES_MAX as u32).to_le_bytes());
        put(64, &(self.cluster_name.len() as u32).to_le_bytes());
        put(68, &(members.len() as u32).to_le_bytes());
        put(72, &self.wal_epoch.to_le_bytes());
        if let Some(Place { inode, born_ns }) = self.place {
            put(76, &(if born_ns.is_some() { PLACE_WITH_BIRTH } else { PLACE_BY_INODE }).to_le_bytes());
            put(80, &inode.to_le_bytes());
            put(88, &born_ns.unwrap_or(0).to_le_bytes());
        }
        let openings = self.listed(members.len());
        let marks = u8::from(self.joined) | (self.skip_eras & 7) << 1;
        put(100, &[marks, u8::try_from(self.feature_level).unwrap_or(u8::MAX)]);
        put(102, &(openings.len() as u16).to_le_bytes());
        match self.excluded {
            Some(Excluded::Lacks { partition, confirmed }) => {
                put(96, &EXCLUDED_LACKS.to_le_bytes());
                put(104, &partition.get().to_le_bytes());
                put(112, &confirmed.index.get().to_le_bytes());
                put(120, &confirmed.generation.get().to_le_bytes());
            }
            Some(Excluded::Replaced) => put(96, &EXCLUDED_REPLACED.to_le_bytes()),
            Some(Excluded::Older { by }) => {
                put(96, &EXCLUDED_OLDER.to_le_bytes());
                put(104, &by.get().to_le_bytes());
            }
            None => {}
        }
        put(NAME_AT, self.cluster_name.as_bytes());
        for (i, m) in members.iter().enumerate() {
            put(MEMBERS_AT + i * MEMBER_BYTES, &m.node.get().to_le_bytes());
            put(MEMBERS_AT + i * MEMBER_BYTES + 8, &m.incarnation.get().to_le_bytes());
        }
        let openings_at = MEMBERS_AT + members.len() * MEMBER_BYTES;
        for (at, opening) in (openings_at..).step_by(OPENING_BYTES).zip(openings) {
            put(at, &u64::from(opening.epoch).to_le_bytes());
            put(at + 8, &opening.name.to_le_bytes());
            put(at + 16, &opening.taken.to_le_bytes());
        }
        let crc = crc32c::crc32c(&page[12..]);
        page[8..12].copy_from_slice(&crc.to_le_bytes());
        page
    }

    /// Returns the newest openings that fit into the page after `members` members.
    fn listed(&self, members: usize) -> &[Opening] {
        let room = (PAGE_BYTES - MEMBERS_AT - members * MEMBER_BYTES) / OPENING_BYTES;
        &self.openings[self.openings.len().saturating_sub(room)..]
    }

    /// Decodes a page from untrusted bytes.
    ///
    /// # Errors
    /// The reason why the bytes are not an identity.
    pub fn decode(bytes: &[u8]) -> Result<Identity, IdentityError> {
        let page: &[u8; PAGE_BYTES] = bytes.try_into().map_err(|_| IdentityError::Size(bytes.len()))?;
        if !page.starts_with(MAGIC) {
            return Err(IdentityError::Magic);
        }
        let (found, computed) = (u32_at(page, 8), crc32c::crc32c(&page[12..]));
        if found != computed {
            return Err(IdentityError::Checksum { found, computed });
        }
        let version = u32_at(page, 12);
        if version != VERSION {
            return Err(IdentityError::Version(version));
        }
        if u32_at(page, 60) as usize != PAYLOAD_BYTES_MAX {
            return Err(IdentityError::Field("payload limit"));
        }
        let name_len = u32_at(page, 64) as usize;
        let name = page
            .get(NAME_AT..NAME_AT + NAME_BYTES_MAX)
            .and_then(|area| area.get(..name_len))
            .and_then(|name| core::str::from_utf8(name).ok())
            .ok_or(IdentityError::Field("cluster name"))?;
        let member_count = u32_at(page, 68) as usize;
        if member_count > MEMBERS_MAX {
            return Err(IdentityError::Field("member count"));
        }
        let members: Vec<Member> = (0..member_count)
            .map(|i| MEMBERS_AT + i * MEMBER_BYTES)
            .map(|at| Member {
                node: NodeId(u64_at(page, at)),
                incarnation: Incarnation(u64_at(page, at + 8)),
            })
            .collect();
        let cluster = ClusterId(u64_at(page, 32));
        let bootstrapped = match (cluster.get(), members.is_empty()) {
            (0, true) => None,
            (1.., false) => Some(Bootstrapped { cluster, members }),
            _ => return Err(IdentityError::Field("cluster id")),
        };
        let wal_epoch = match (u32_at(page, 72), bootstrapped.is_some()) {
            (0, _) => 0,
            (epoch, true) => epoch,
            _ => return Err(IdentityError::Field("WAL epoch")),
        };
        let (place, excluded) = (place(page)?, excluded(page)?);
        let openings = openings(page, MEMBERS_AT + member_count * MEMBER_BYTES)?;
        let identity = Identity {
            cluster_name: name.to_owned(),
            node: NodeId(u64_at(page, 16)),
            incarnation: Incarnation(u64_at(page, 24)),
            shard_count: u32_at(page, 52),
            key_hash: u32_at(page, 56),
            bootstrapped,
            wal_epoch,
            openings,
            place,
            excluded,
            joined: page[100] & 1 != 0,
            skip_eras: page[100] >> 1 & 7,
            feature_level: u32::from(page[101]),
        };
        if identity.node.get() == 0 || identity.incarnation.get() == 0 {
            return Err(IdentityError::Field("node id or incarnation"));
        }
        Ok(identity)
    }
}

fn place(page: &[u8; PAGE_BYTES]) -> Result<Option<Place>, IdentityError> {
    let (inode, born) = (u64_at(page, 80), u64_at(page, 88));
    match u32_at(page, 76) {
        0 => Ok(None),
        PLACE_WITH_BIRTH => Ok(Some(Place { inode, born_ns: Some(born) })),
        PLACE_BY_INODE => Ok(Some(Place { inode, born_ns: None })),
        _ => Err(IdentityError::Field("kind of place")),
    }
}

fn openings(page: &[u8; PAGE_BYTES], at: usize) -> Result<Vec<Opening>, IdentityError> {
    let count = (u32_at(page, 100) >> 16) as usize;
    let listed =
        page.get(at..at + count * OPENING_BYTES).ok_or(IdentityError::Field("number of openings"))?;
    let epoch =
        |opening: &[u8]| u32::try_from(u64_at(opening, 0)).map_err(|_| IdentityError::Field("opening"));
    let opening = |of: &[u8]| Ok(Opening { epoch: epoch(of)?, name: u64_at(of, 8), taken: u64_at(of, 16) });
    listed.chunks_exact(OPENING_BYTES).map(opening).collect()
}

fn excluded(page: &[u8; PAGE_BYTES]) -> Result<Option<Excluded>, IdentityError> {
    match u32_at(page, 96) {
        0 => Ok(None),
        EXCLUDED_LACKS => Ok(Some(Excluded::Lacks {
            partition: PartitionId(u64_at(page, 104)),
            confirmed: Position::new(Index(u64_at(page, 112)), Generation(u64_at(page, 120))),
        })),
        EXCLUDED_REPLACED => Ok(Some(Excluded::Replaced)),
        EXCLUDED_OLDER => Ok(Some(Excluded::Older { by: NodeId(u64_at(page, 104)) })),
        _ => Err(IdentityError::Field("exclusion")),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(super) fn sample() -> Identity {
        Identity {
            cluster_name: "demo".into(),
            node: NodeId(2),
            incarnation: Incarnation(77),
            shard_count: 1,
            key_hash: 1,
            bootstrapped: Some(Bootstrapped {
                cluster: ClusterId(5),
                members: (1..=3)
                    .map(|n| Member { node: NodeId(n), incarnation: Incarnation(n + 75) })
                    .collect(),
            }),
            wal_epoch: 3,
            openings: vec![Opening { epoch: 2, name: 5, taken: 7 }, Opening { epoch: 3, name: 6, taken: 0 }],
            place: Some(Place { inode: 9, born_ns: Some(10) }),
            excluded: None,
            joined: false,
            skip_eras: 0,
            feature_level: 2,
        }
    }

    #[test]
    fn round_trip() {
        let unbootstrapped = Identity { bootstrapped: None, wal_epoch: 0, ..sample() };
        assert_eq!(Identity::decode(&sample().encode()), Ok(sample()));
        assert_eq!(Identity::decode(&unbootstrapped.encode()), Ok(unbootstrapped));
        let by_inode = Identity { place: Some(Place { inode: 9, born_ns: None }), ..sample() };
        assert_eq!(Identity::decode(&by_inode.encode()), Ok(by_inode));
        let confirmed = Position::new(Index(7), Generation(3));
        let older = Excluded::Older { by: NodeId(9) };
        for excluded in [Excluded::Lacks { partition: PartitionId(4), confirmed }, Excluded::Replaced, older]
        {
            let excluded = Identity { excluded: Some(excluded), ..sample() };
            assert_eq!(Identity::decode(&excluded.encode()), Ok(excluded));
        }
        let joined = Identity { joined: true, ..sample() };
        assert_eq!(Identity::decode(&joined.encode()), Ok(joined));
        let adopted = Identity { skip_eras: 4, ..sample() };
        assert_eq!(Identity::decode(&adopted.encode()), Ok(adopted));
    }

    #[test]
    fn the_newest_openings_are_kept_that_find_room() {
        let openings: Vec<Opening> = (1..=64).map(|epoch| Opening { epoch, name: 9, taken: 9 }).collect();
        let member = |n| Member { node: NodeId(n), incarnation: Incarnation(n) };
        for (members, kept) in [(3, 64), (128, 64), (200, 16), (224, 0)] {
            let bootstrapped =
                Some(Bootstrapped { cluster: ClusterId(5), members: (1..=members).map(member).collect() });
            let read =
                Identity::decode(&Identity { bootstrapped, openings: openings.clone(), ..sample() }.encode());
            assert_eq!(read.unwrap().openings, openings[64 - kept..], "{members} members");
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
