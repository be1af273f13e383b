//! A data directory that was copied or restored is refused. One that is in its recorded place is not.

use crate::turned::{NODE, options};
use std::path::Path;
use tidelog::embedded::no_machines;
use tidelog::internal::adoption::adopt;
use tidelog::internal::identity::{Identity, LoadedIdentity};
use tidelog::internal::transport::NoTransport;
use tidelog::internal::{Commands, DataDir, Node, Options};
use tidelog_io::{Foreground, Op, OpenMode};
use tidelog_sim::{DiskFault, World};

const DIR: &str = "/data/n";

/// Opens the node and crashes it. Returns the message if the opening was refused.
fn start(world: &World, options: Options) -> Result<(), String> {
    let mut io = world.node(NODE);
    let opened = Node::open(&mut io, options, Box::new(NoTransport), Commands::none(), no_machines());
    world.crash(NODE);
    opened.map(drop).map_err(|error| error.to_string())
}

/// A world whose node has run once.
fn started(seed: u64) -> World {
    let world = World::new(seed);
    start(&world, options()).unwrap();
    world
}

fn load(world: &World) -> LoadedIdentity {
    let loaded = Identity::load(&mut Foreground::new(&mut world.node(NODE)), &DataDir::new(DIR));
    world.crash(NODE);
    loaded.unwrap().unwrap()
}

fn adopted(world: &World, apply: bool) -> (bool, bool) {
    let adoption = adopt(&mut world.node(NODE), Path::new(DIR), apply, false).unwrap();
    world.crash(NODE);
    (adoption.in_place, adoption.adopted)
}

#[test]
fn a_copy_is_refused_until_it_is_adopted_and_is_not_touched() {
    let world = started(1);
    start(&world, options()).unwrap();
    let original = world.disk_image(NODE);
    world.put_copy(NODE, &original);
    let before = load(&world);
    for _ in 0..2 {
        let said = start(&world, options()).unwrap_err();
        assert!(said.contains("copied or restored") && said.contains("tidelog node adopt /data/n"), "{said}");
    }
    assert_eq!(load(&world), before, "a refused copy stays as it is");
    assert_eq!(adopted(&world, false), (false, false), "only looked at");
    assert!(start(&world, options()).is_err());
    assert_eq!(adopted(&world, true), (false, true));
    assert_eq!(adopted(&world, true), (true, false), "nothing is left to adopt");
    start(&world, options()).unwrap();
    // Conversely, the adoption of the copy does not invalidate the original.
    world.put_back(NODE, &original);
    start(&world, options()).expect("what the original says of itself is still so");
}

#[test]
fn the_key_turns_the_check_off() {
    let world = started(1);
    world.put_copy(NODE, &world.disk_image(NODE));
    start(&world, Options { place_checked: false, ..options() }).unwrap();
    assert!(start(&world, options()).is_err(), "the file still names the place where it was written");
}

/// The birth time tells a reused inode number from the original, if the file system records it.
#[test]
fn without_a_birth_the_inode_decides() {
    let mut taken = 0;
    for copies in 1..=16 {
        let world = World::new(1);
        world.set_birth_times(NODE, false);
        start(&world, options()).unwrap();
        for _ in 0..copies {
            world.put_copy(NODE, &world.disk_image(NODE));
        }
        let found = load(&world);
        let (written, found) = (found.found.identity.place.unwrap(), found.place);
        assert_eq!((written.born_ns, found.born_ns), (None, None));
        assert_eq!(start(&world, options()).is_ok(), written.inode == found.inode);
        taken += u32::from(written.inode == found.inode);
        // If the file system records birth times, a copy never has the place of the original.
        let world = started(1);
        for _ in 0..copies {
            world.put_copy(NODE, &world.disk_image(NODE));
        }
        assert!(start(&world, options()).is_err());
    }
    assert!(taken > 0, "the simulated numbers do come back");
}

/// Regression: the volume was not mounted on any node. They bootstrapped a second cluster, which acknowledged appends.
#[test]
fn an_empty_directory_is_created_only_by_order() {
    let plain = || Options { creates: false, ..options() };
    for mounted in [false, true] {
        let world = World::new(1);
        if mounted {
            world.make_directory(NODE, DIR);
        }
        let said = start(&world, plain()).unwrap_err();
        assert!(said.contains("missing or empty") && said.contains("tidelog init"), "{said}");
        assert!(world.files(NODE).is_empty());
        start(&world, options()).unwrap();
        start(&world, plain()).expect("it is there now");
    }
    start(&World::new(1), Options { joins: true, ..plain() })
        .expect("a node that joins bootstraps no cluster");
}

#[test]
fn a_directory_of_an_earlier_format_is_refused_and_not_touched() {
    for version in 1..=3 {
        let world = started(1);
        let mut page = load(&world).found.identity.encode();
        page[12] = version;
        let crc = crc32c::crc32c(&page[12..]);
        page[8..12].copy_from_slice(&crc.to_le_bytes());
        assert!(world.write_raw(NODE, "/data/n/identity", 0, &page.repeat(2)));
        let files = || {
            let with_bytes = |(name, _): (String, _)| (world.read_raw(NODE, &name), name);
            world.files(NODE).into_iter().map(with_bytes).collect::<Vec<_>>()
        };
        let before = files();
        for joins in [false, true] {
            let said = start(&world, Options { joins, ..options() }).unwrap_err();
            let parts = [&format!("format {version} of an earlier version"), "Nothing was changed", DIR];
            assert!(parts.iter().all(|part| said.contains(part)), "{said}");
        }
        assert!(adopt(&mut world.node(NODE), Path::new(DIR), true, true).is_err());
        assert!(files() == before, "the directory is left as it is");
    }
}

#[test]
fn moving_within_a_file_system_keeps_the_place() {
    let world = started(1);
    let mut io = world.node(NODE);
    let mut fg = Foreground::new(&mut io);
    for (from, to) in [("identity", "aside"), ("aside", "identity")] {
        fg.run(Op::Rename { from: Path::new(DIR).join(from), to: Path::new(DIR).join(to) }).unwrap();
    }
    fg.run(Op::SyncDir { path: DIR.into() }).unwrap();
    drop(fg);
    world.crash(NODE);
    start(&world, options()).unwrap();
}

/// Regression: a process renamed the file just before it ended, and the next one took the name for durable. A node
/// could run as a member, and wait for a bootstrap again after a power loss.
#[test]
fn an_identity_that_a_dead_process_left_is_made_durable_before_anything_rests_on_it() {
    let world = started(6);
    // `None` while a power loss may undo the rename.
    let durable = || {
        let bytes = world.durable_contents(NODE, Path::new(DIR).join("identity"))?;
        Some(Identity::decode(&bytes[..4096]).unwrap())
    };
    let old = load(&world).found.identity;
    let mut io = world.node(NODE);
    // Removing what was left, creating, writing, syncing, renaming; and then the sync of the directory.
    world.fail_at(NODE, 5, DiskFault::NameError);
    let stored = old.clone().store(&mut Foreground::new(&mut io), &DataDir::new(DIR));
    assert!(stored.unwrap_err().to_string().contains("sync directory"));
    drop(io);
    world.kill(NODE);
    assert_eq!(durable(), None, "a power loss may bring the old one back");

    let mut io = world.node(NODE);
    let node = Node::open(&mut io, options(), Box::new(NoTransport), Commands::none(), no_machines());
    let node = node.unwrap();
    assert_ne!(node.identity().unwrap().place, old.place);
    assert_eq!(durable().as_ref(), node.identity());
}

/// Regression: one attack restored only an older WAL, and another removed its newest segments. The node then voted
/// without what it had confirmed since. The identity records how often the WAL was opened.
#[test]
fn a_log_older_than_its_identity_is_refused_until_people_say_that_it_is_the_newest() {
    let world = started(3);
    let older = world.disk_image(NODE);
    start(&world, options()).unwrap();
    let newest = world.read_raw(NODE, "/data/n/identity").unwrap();
    world.put_back(NODE, &older);
    assert!(world.write_raw(NODE, "/data/n/identity", 0, &newest));
    let unchecked = || Options { place_checked: false, ..options() };
    for _ in 0..3 {
        let said = start(&world, unchecked()).unwrap_err();
        assert!(said.contains("an older state of itself") && said.contains("--lift-bar"), "{said}");
    }
    adopt(&mut world.node(NODE), Path::new(DIR), true, true).unwrap();
    world.crash(NODE);
    start(&world, options()).unwrap();
    start(&world, options()).unwrap();
}

/// Recording the opening of the WAL needs space, but a node with a full disk must still vote.
#[test]
fn a_start_on_a_full_disk_notes_nothing_and_goes_on() {
    let world = started(4);
    start(&world, options()).unwrap();
    let before = load(&world).found.identity.wal_epoch;
    world.set_capacity(NODE, Some(world.disk_used(NODE)));
    start(&world, options()).unwrap();
    world.set_capacity(NODE, None);
    start(&world, options()).unwrap();
    assert!(load(&world).found.identity.wal_epoch > before);
}

/// `tidelog doctor` measures the disk with a file in the data directory. When it was killed, the node's first
/// start refused the directory.
#[test]
fn a_first_start_removes_what_a_killed_doctor_left() {
    let world = World::new(9);
    world.make_directory(NODE, DIR);
    let left = Path::new(DIR).join(".tidelog-sync-7-00000000000000aa");
    let there = || world.files(NODE).iter().any(|(name, _)| name.contains(".tidelog-sync-"));
    let mut io = world.node(NODE);
    Foreground::new(&mut io).run(Op::Open { path: left, mode: OpenMode::Create }).unwrap();
    drop(io);
    assert!(there());
    assert_eq!(start(&world, options()), Ok(()));
    assert!(!there());
}
