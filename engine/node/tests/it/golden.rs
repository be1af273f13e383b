//! Checks the worked example in `docs/internals/formats/identity.md`. The encoder must produce exactly those bytes, and
//! a small decoder, written from the document and sharing no code with the crate, must read the documented values from
//! them.

#[path = "../../../wal/tests/it/worked/mod.rs"]
mod worked;

use tidelog::internal::bootstrap::{BootstrapRecord, Member};
use tidelog::internal::identity::{ExclusionReason, Identity, IdentityFile};
use tidelog::internal::wal_epochs::WalEpoch;
use tidelog_types::{ClusterId, Incarnation, NodeId};
use worked::{assert_matches_example, crc, example, read_le};

const IDENTITY: &str = include_str!("../../../../docs/internals/formats/identity.md");

#[test]
fn identity_file_matches_documented_example() {
    let identity = Identity {
        cluster_name: "demo".into(),
        node: NodeId(2),
        incarnation: Incarnation(0x4d),
        shard_count: 1,
        key_hash: 0x1_0001,
        bootstrapped: Some(BootstrapRecord {
            cluster: ClusterId(5),
            members: vec![Member { node: NodeId(2), incarnation: Incarnation(0x4d) }],
        }),
        wal_epoch: 3,
        epoch_history: vec![WalEpoch { epoch: 3, nonce: 6, recovered_batch: 0 }],
        file_identity: Some(tidelog_io::FileIdentity { inode: 0x2a, created_ns: Some(0x1234) }),
        excluded: Some(ExclusionReason::RolledBack { by: NodeId(9) }),
        joined: false,
        skip_recovery_epochs: 4,
        feature_level: 1,
    };
    assert_matches_example(IDENTITY, 0, &identity.encode_file());

    let file = example(IDENTITY, 0);
    assert_eq!(file.len(), 8192);
    // The file has two copies of one page: magic, checksum, version, body length, a body of varints, and padding.
    for page in [&file[..4096], &file[4096..]] {
        assert_eq!(&page[..8], b"TIDELOGI");
        assert_eq!(read_le(page, 8, 4), u64::from(crc(&page[12..])));
        assert_eq!(read_le(page, 12, 4), 10, "version");
        let (body, padding) = page[20..].split_at(read_le(page, 16, 4) as usize);
        let varint = |bytes: &[u8]| bytes.iter().rev().fold(0, |sum, byte| sum << 7 | u64::from(byte & 127));
        let numbers: Vec<u64> = body.split_inclusive(|byte| *byte < 128).map(varint).collect();
        assert_eq!((&numbers[..2], &body[5..9]), (&[2 << 20, 4][..], &b"demo"[..]), "limit, name");
        assert_eq!(numbers[6..10], [2, 0x4d, 1, 0x1_0001], "node, incarnation, shards, hash");
        assert_eq!(numbers[10..20], [1, 5, 1, 2, 0x4d, 3, 1, 3, 6, 0], "cluster, epoch, epoch history");
        assert_eq!(numbers[20..27], [1, 0x2a, 1, 0x1234, 1, 2, 9], "file identity, excluded");
        assert_eq!(numbers[27..], [0, 4, 1], "joined, recovery epochs, feature level");
        assert!(padding.iter().all(|byte| *byte == 0));
    }
    assert_eq!(IdentityFile::decode(&file), Ok(IdentityFile { identity, corruption: None }));
}
