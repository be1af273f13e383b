//! Tests that a data directory that was copied or restored is rejected, while the original is accepted. The identity
//! file detects a copy because it records its own inode number and birth time. An operator can *adopt* a copy
//! (`tidelog node adopt`), which makes it count as the original.

use crate::sim_node::{NODE, options};
use std::path::Path;
use tidelog::embedded::no_machines;
use tidelog::internal::adoption::adopt;
use tidelog::internal::identity::{Identity, LoadedIdentity};
use tidelog::internal::transport::NoTransport;
use tidelog::internal::{DataDir, InboxReceiver, Node, Options};
use tidelog_io::{Foreground, Op, OpenMode};
use tidelog_sim::{DiskFault, World};

const DIR: &str = "/data/n";

/// Opens the node and crashes it. Returns the error message if the node failed to open.
fn start(world: &World, options: Options) -> Result<(), String> {
    let mut io = world.boot(NODE);
    let opened =
        Node::open(&mut io, options, Box::new(NoTransport), InboxReceiver::detached(), no_machines());
    world.crash(NODE);
    opened.map(drop).map_err(|error| error.to_string())
}

/// A world whose node has run once.
fn initialized_world(seed: u64) -> World {
    let world = World::new(seed);
    start(&world, options()).unwrap();
    world
}

fn load_identity(world: &World) -> LoadedIdentity {
    let loaded = Identity::load(&mut Foreground::new(&mut world.boot(NODE)), &DataDir::new(DIR));
    world.crash(NODE);
    loaded.unwrap().unwrap()
}

/// Runs `adopt`. Returns whether the directory was already the original, and whether it was adopted. Without
/// `apply`, this is a dry run.
fn run_adopt(world: &World, apply: bool) -> (bool, bool) {
    let adoption = adopt(&mut world.boot(NODE), Path::new(DIR), apply, false).unwrap();
    world.crash(NODE);
    (adoption.is_original, adoption.adopted)
}

#[test]
fn copied_directory_is_rejected_unmodified_until_adopted() {
    let world = initialized_world(1);
    start(&world, options()).unwrap();
    let original_image = world.disk_image(NODE);
    world.restore_image_as_copy(NODE, &original_image);
    let identity_before = load_identity(&world);
    for _ in 0..2 {
        let message = start(&world, options()).unwrap_err();
        assert!(
            message.contains("copied or restored") && message.contains("tidelog node adopt /data/n"),
            "{message}"
        );
    }
    assert_eq!(load_identity(&world), identity_before, "a rejected copy is not modified");
    assert_eq!(run_adopt(&world, false), (false, false), "a dry run adopts nothing");
    assert!(start(&world, options()).is_err());
    assert_eq!(run_adopt(&world, true), (false, true));
    assert_eq!(run_adopt(&world, true), (true, false), "nothing is left to adopt");
    start(&world, options()).unwrap();
    // Conversely, the adoption of the copy does not invalidate the original.
    world.restore_image(NODE, &original_image);
    start(&world, options()).expect("the original's identity is still valid");
}

#[test]
fn setting_disables_copy_check() {
    let world = initialized_world(1);
    world.restore_image_as_copy(NODE, &world.disk_image(NODE));
    start(&world, Options { reject_copied_dir: false, ..options() }).unwrap();
    assert!(start(&world, options()).is_err(), "the file still records its original file identity");
}

/// The birth time distinguishes a reused inode number from the original, if the file system records it.
#[test]
fn copy_check_uses_inode_alone_without_birth_times() {
    let mut reused_inodes = 0;
    for copies in 1..=16 {
        let world = World::new(1);
        world.set_birth_times(NODE, false);
        start(&world, options()).unwrap();
        for _ in 0..copies {
            world.restore_image_as_copy(NODE, &world.disk_image(NODE));
        }
        let loaded = load_identity(&world);
        let recorded_identity = loaded.content.identity.file_identity.unwrap();
        let actual_identity = loaded.file_identity;
        assert_eq!((recorded_identity.created_ns, actual_identity.created_ns), (None, None));
        assert_eq!(start(&world, options()).is_ok(), recorded_identity.inode == actual_identity.inode);
        reused_inodes += u32::from(recorded_identity.inode == actual_identity.inode);
        // If the file system records birth times, a copy never has the file identity of the original.
        let world = initialized_world(1);
        for _ in 0..copies {
            world.restore_image_as_copy(NODE, &world.disk_image(NODE));
        }
        assert!(start(&world, options()).is_err());
    }
    assert!(reused_inodes > 0, "the simulator reuses inode numbers");
}

/// Regression test: the data volume was not mounted on any node, so the nodes bootstrapped a second cluster, which
/// acknowledged appends.
#[test]
fn empty_directory_is_initialized_only_on_request() {
    let without_create = || Options { create_if_missing: false, ..options() };
    for mounted in [false, true] {
        let world = World::new(1);
        if mounted {
            world.make_directory(NODE, DIR);
        }
        let message = start(&world, without_create()).unwrap_err();
        assert!(message.contains("missing or empty") && message.contains("tidelog init"), "{message}");
        assert!(world.files(NODE).is_empty());
        start(&world, options()).unwrap();
        start(&world, without_create()).expect("the directory is initialized now");
    }
    start(&World::new(1), Options { joins: true, ..without_create() })
        .expect("a node that joins bootstraps no cluster");
}

#[test]
fn directory_in_earlier_format_is_rejected_unmodified() {
    for version in [1, 9] {
        let world = initialized_world(1);
        let mut page = load_identity(&world).content.identity.encode();
        // The format version is at byte 12, after the checksum. The file has two copies of the page.
        page[12] = version;
        let crc = crc32c::crc32c(&page[12..]);
        page[8..12].copy_from_slice(&crc.to_le_bytes());
        assert!(world.write_raw(NODE, "/data/n/identity", 0, &page.repeat(2)));
        let files = || {
            let with_bytes = |(name, _): (String, _)| (world.read_raw(NODE, &name), name);
            world.files(NODE).into_iter().map(with_bytes).collect::<Vec<_>>()
        };
        let files_before = files();
        for joins in [false, true] {
            let message = start(&world, Options { joins, ..options() }).unwrap_err();
            let parts = ["Tidelog 0.3 or earlier", "Nothing was changed", DIR];
            assert!(parts.iter().all(|part| message.contains(part)), "{message}");
        }
        assert!(adopt(&mut world.boot(NODE), Path::new(DIR), true, true).is_err());
        assert!(files() == files_before, "the directory is not modified");
    }
}

#[test]
fn rename_within_file_system_preserves_file_identity() {
    let world = initialized_world(1);
    let mut io = world.boot(NODE);
    let mut fg = Foreground::new(&mut io);
    for (from, to) in [("identity", "aside"), ("aside", "identity")] {
        fg.run(Op::Rename { from: Path::new(DIR).join(from), to: Path::new(DIR).join(to) }).unwrap();
    }
    fg.run(Op::SyncDir { path: DIR.into() }).unwrap();
    drop(fg);
    world.crash(NODE);
    start(&world, options()).unwrap();
}

/// Regression test: a process renamed the identity file just before it exited, and the next process assumed that the
/// rename was durable. A node could then run as a member, and be waiting for a bootstrap again after a power loss.
#[test]
fn identity_left_by_killed_process_is_made_durable_before_use() {
    let world = initialized_world(6);
    // `None` while a power loss may undo the rename.
    let durable_identity = || {
        let bytes = world.durable_contents(NODE, Path::new(DIR).join("identity"))?;
        Some(Identity::decode(&bytes[..4096]).unwrap())
    };
    let old_identity = load_identity(&world).content.identity;
    let mut io = world.boot(NODE);
    // Fail the directory fsync, which follows five operations: remove the leftover file, create, write, fsync and
    // rename.
    world.fail_at(NODE, 5, DiskFault::NameError);
    let stored = old_identity.clone().store(&mut Foreground::new(&mut io), &DataDir::new(DIR));
    assert!(stored.unwrap_err().to_string().contains("sync directory"));
    drop(io);
    world.kill(NODE);
    assert_eq!(durable_identity(), None, "a power loss may bring the old identity file back");

    let mut io = world.boot(NODE);
    let node =
        Node::open(&mut io, options(), Box::new(NoTransport), InboxReceiver::detached(), no_machines());
    let node = node.unwrap();
    assert_ne!(node.identity().unwrap().file_identity, old_identity.file_identity);
    assert_eq!(durable_identity().as_ref(), node.identity());
}

/// Regression test: one adversarial test restored only an older WAL, and another removed its newest segments. The node
/// then voted without the entries that it had acknowledged since. To detect this, the identity records how often the
/// WAL was opened.
#[test]
fn wal_older_than_identity_is_rejected_until_operator_overrides() {
    let world = initialized_world(3);
    let older_image = world.disk_image(NODE);
    start(&world, options()).unwrap();
    let newest_identity = world.read_raw(NODE, "/data/n/identity").unwrap();
    world.restore_image(NODE, &older_image);
    assert!(world.write_raw(NODE, "/data/n/identity", 0, &newest_identity));
    let without_copy_check = || Options { reject_copied_dir: false, ..options() };
    for _ in 0..3 {
        let message = start(&world, without_copy_check()).unwrap_err();
        assert!(message.contains("was rolled back") && message.contains("--lift-exclusion"), "{message}");
    }
    let apply = true;
    let lift_exclusion = true;
    adopt(&mut world.boot(NODE), Path::new(DIR), apply, lift_exclusion).unwrap();
    world.crash(NODE);
    start(&world, options()).unwrap();
    start(&world, options()).unwrap();
}

/// The WAL epoch counts how often the WAL was opened. Recording the new epoch in the identity needs space, but a node
/// with a full disk must still be able to vote.
#[test]
fn start_on_full_disk_succeeds_without_recording_wal_epoch() {
    let world = initialized_world(4);
    start(&world, options()).unwrap();
    let epoch_before = load_identity(&world).content.identity.wal_epoch;
    world.set_capacity(NODE, Some(world.disk_used(NODE)));
    start(&world, options()).unwrap();
    world.set_capacity(NODE, None);
    start(&world, options()).unwrap();
    assert!(load_identity(&world).content.identity.wal_epoch > epoch_before);
}

/// Regression test: `tidelog doctor` measures the disk with a file in the data directory. If it was killed, the node's
/// first start rejected the directory because of that file.
#[test]
fn first_start_removes_file_left_by_killed_doctor() {
    let world = World::new(9);
    world.make_directory(NODE, DIR);
    let leftover = Path::new(DIR).join(".tidelog-sync-7-00000000000000aa");
    let leftover_exists = || world.files(NODE).iter().any(|(name, _)| name.contains(".tidelog-sync-"));
    let mut io = world.boot(NODE);
    Foreground::new(&mut io).run(Op::Open { path: leftover, mode: OpenMode::Create }).unwrap();
    drop(io);
    assert!(leftover_exists());
    assert_eq!(start(&world, options()), Ok(()));
    assert!(!leftover_exists());
}
