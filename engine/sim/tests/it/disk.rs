//! Tests of crashes and disk faults, as a process sees them through the I/O interface.

use bytes::Bytes;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use tidelog_io::{FileId, Foreground, Io, IoError, IoErrorKind, IoTag, Op, OpenMode, Output, Wait};
use tidelog_sim::{
    CrashPoint, DiskFault, DiskFaults, Rate, SECTOR_BYTES, SimEvent, SimIo, UNCERTAIN, World, WriteShape,
};
use tidelog_types::limits::PAGE_BYTES;

const PAGE: u64 = PAGE_BYTES as u64;

fn page(io: &SimIo, fill: u8) -> Vec<Bytes> {
    pages(io, fill, 1)
}

fn pages(io: &SimIo, fill: u8, count: usize) -> Vec<Bytes> {
    let mut buffer = io.buffers().take(count * PAGE_BYTES);
    buffer.fill(fill);
    vec![buffer.freeze()]
}

fn run(io: &mut SimIo, op: Op) -> Result<Output, IoError> {
    Foreground::new(io).run(op)
}

fn open(io: &mut SimIo, path: &str, mode: OpenMode) -> Result<FileId, IoError> {
    match run(io, Op::Open { path: path.into(), mode })? {
        Output::Opened { file, .. } => Ok(file),
        other => panic!("open returned {other:?}"),
    }
}

/// Creates a file with a durable directory entry and one durable page that is filled with `fill`.
fn create_durable_file(io: &mut SimIo, path: &str, fill: u8) -> FileId {
    let file = open(io, path, OpenMode::Create).unwrap();
    let dir: PathBuf = Path::new(path).parent().unwrap().into();
    run(io, Op::SyncDir { path: dir }).unwrap();
    let data = page(io, fill);
    run(io, Op::WriteDurable { file, offset: 0, data }).unwrap();
    file
}

/// Returns a world in which node 1 has created the file `/data/f` with [`create_durable_file`].
fn world_with_file(seed: u64, fill: u8) -> (World, SimIo, FileId) {
    let world = World::new(seed);
    let mut io = world.boot(1);
    let file = create_durable_file(&mut io, "/data/f", fill);
    (world, io, file)
}

fn write(io: &mut SimIo, file: FileId, offset: u64, fill: u8, count: usize) {
    run(io, Op::Write { file, offset, data: pages(io, fill, count) }).unwrap();
}

fn write_durable(io: &mut SimIo, file: FileId, offset: u64, fill: u8, count: usize) {
    run(io, Op::WriteDurable { file, offset, data: pages(io, fill, count) }).unwrap();
}

fn error_kind(result: Result<Output, IoError>) -> IoErrorKind {
    result.expect_err("an error").kind
}

#[test]
fn power_loss_keeps_synced_writes_and_may_lose_others() {
    let (mut survived, mut lost) = (0, 0);
    for seed in 0..60 {
        let (world, mut io, file) = world_with_file(seed, 1);
        write(&mut io, file, PAGE, 2, 1);
        run(&mut io, Op::Sync { file }).unwrap();
        write(&mut io, file, 0, 3, 1);
        assert_eq!(world.durable_contents(1, "/data/f").unwrap()[..PAGE_BYTES], [UNCERTAIN; PAGE_BYTES]);
        world.crash(1);
        let after = world.read_raw(1, "/data/f").unwrap();
        assert_eq!(after[PAGE_BYTES..], [2; PAGE_BYTES]);
        assert!(after[..PAGE_BYTES].iter().all(|b| *b == 1 || *b == 3));
        survived += usize::from(after[..PAGE_BYTES] == [3; PAGE_BYTES]);
        lost += usize::from(after[..PAGE_BYTES] == [1; PAGE_BYTES]);
    }
    assert!(survived > 0 && lost > 0, "kept {survived}, lost {lost}");
}

#[test]
fn kill_loses_no_writes_until_power_loss() {
    let mut lost = false;
    for seed in 0..40 {
        let (world, mut io, file) = world_with_file(seed, 1);
        write(&mut io, file, 0, 2, 1);
        world.kill(1);
        assert_eq!(world.read_raw(1, "/data/f").unwrap(), [2; PAGE_BYTES]);
        let io = world.boot(1);
        drop(io);
        assert_eq!(world.read_raw(1, "/data/f").unwrap(), [2; PAGE_BYTES]);
        world.crash(1);
        lost |= world.read_raw(1, "/data/f").unwrap() != [2; PAGE_BYTES];
    }
    assert!(lost);
}

#[test]
fn operations_of_crashed_process_are_cancelled_without_effect() {
    let world = World::new(3);
    let mut old = world.boot(1);
    let file = create_durable_file(&mut old, "/data/f", 1);
    let data = page(&old, 2);
    old.submit(IoTag::wal(5), Op::WriteDurable { file, offset: PAGE, data });
    world.crash(1);
    assert!(!old.is_alive() && world.is_crashed(1));
    let mut new = world.boot(1);
    let before = world.read_raw(1, "/data/f").unwrap();
    let mut out = Vec::new();
    assert_eq!(old.poll(Wait::Forever, &mut out), 1);
    assert_eq!(out[0].tag, IoTag::wal(5));
    assert_eq!(out.remove(0).result.unwrap_err().kind, IoErrorKind::Cancelled);
    assert_eq!(error_kind(run(&mut old, Op::Remove { path: "/data/f".into() })), IoErrorKind::Cancelled);
    let deadline = old.clock().now.after(core::time::Duration::from_secs(9));
    old.poll(Wait::Until(deadline), &mut out);
    assert!(old.clock().now >= deadline, "a loop that waits for a deadline terminates");
    assert_eq!(world.read_raw(1, "/data/f").unwrap(), before);
    drop(old);
    assert!(new.is_alive(), "dropping the old process does not end the new one");
    open(&mut new, "/data/f", OpenMode::Read).unwrap();
}

/// Creates a file under a temporary name, renames it, and durably writes two pages in sequence. The script is
/// crash-safe at every point.
fn script(io: &mut SimIo) -> Result<(), IoError> {
    let file = open(io, "/data/tmp", OpenMode::Create)?;
    let data = page(io, 1);
    run(io, Op::WriteDurable { file, offset: 0, data })?;
    run(io, Op::Rename { from: "/data/tmp".into(), to: "/data/log".into() })?;
    run(io, Op::SyncDir { path: "/data".into() })?;
    let data = page(io, 2);
    run(io, Op::Write { file, offset: PAGE, data })?;
    run(io, Op::Sync { file })?;
    Ok(())
}

#[test]
fn crash_at_every_operation_preserves_durable_state() {
    let total = {
        let world = World::new(0);
        let mut io = world.boot(1);
        script(&mut io).unwrap();
        world.disk_ops(1)
    };
    assert_eq!(total, 6);
    let mut outcomes = BTreeSet::new();
    for op_number in 0..total {
        for crash_point in [CrashPoint::Before, CrashPoint::Inside, CrashPoint::After] {
            for seed in 0..20 {
                let world = World::new(seed);
                let mut io = world.boot(1);
                world.crash_at(1, op_number, crash_point);
                assert_eq!(script(&mut io).unwrap_err().kind, IoErrorKind::Cancelled);
                assert!(world.is_crashed(1));
                assert_eq!(world.step(), Some(SimEvent::Down(1)));
                assert_eq!(world.disk_ops(1), op_number + 1);
                let log = world.read_raw(1, "/data/log");
                if (op_number, crash_point) >= (3, CrashPoint::After) {
                    let log = log.as_ref().expect("the rename was fsynced");
                    assert_eq!(log[..PAGE_BYTES], [1; PAGE_BYTES]);
                }
                if (op_number, crash_point) == (5, CrashPoint::After) {
                    assert_eq!(log.as_ref().unwrap()[PAGE_BYTES..], [2; PAGE_BYTES]);
                }
                if (op_number, crash_point) < (2, CrashPoint::Inside) {
                    assert!(log.is_none(), "the file was not renamed yet");
                }
                outcomes.insert((op_number, crash_point, log.map(|l| l.len())));
                // The disk can be used again.
                let mut io = world.boot(1);
                create_durable_file(&mut io, "/data/next", 7);
            }
        }
    }
    assert!(
        outcomes.contains(&(2, CrashPoint::Inside, Some(PAGE_BYTES))),
        "an unsynced rename survives sometimes"
    );
    assert!(outcomes.contains(&(2, CrashPoint::After, None)), "an unsynced rename is sometimes lost");
}

/// Any subset of a page's sectors can be chosen to survive a power loss. The `WriteShape` reports which sectors matter.
#[test]
fn write_tears_at_exactly_the_chosen_sectors() {
    for mask in 0..=0xFFu64 {
        let (world, mut io, file) = world_with_file(mask, 1);
        world.watch_writes(1);
        let number = world.disk_ops(1);
        // The third sector keeps its old content.
        let mut buffer = io.buffers().take(PAGE_BYTES);
        buffer.fill(2);
        buffer[2 * SECTOR_BYTES..3 * SECTOR_BYTES].fill(1);
        world.crash_at(1, number, CrashPoint::Sectors(mask));
        let data = vec![buffer.freeze()];
        run(&mut io, Op::WriteDurable { file, offset: 0, data }).unwrap_err();
        assert!(world.is_crashed(1));
        assert_eq!(world.take_writes(1), [WriteShape { number, sectors: 8, changed: 0b1111_1011 }]);
        let after = world.read_raw(1, "/data/f").unwrap();
        for (sector, bytes) in after[..PAGE_BYTES].chunks(SECTOR_BYTES).enumerate() {
            let arrived = mask & (1 << sector) != 0 && sector != 2;
            assert!(bytes.iter().all(|b| *b == 1 + u8::from(arrived)), "mask {mask:#b} sector {sector}");
        }
    }
}

#[test]
fn missing_fsync_loses_data_for_some_seed() {
    let survived = (0..50).all(|seed| {
        let (world, mut io, file) = world_with_file(seed, 0);
        write(&mut io, file, 0, 9, 4);
        world.crash(1);
        world.read_raw(1, "/data/f").unwrap() == [9; 4 * PAGE_BYTES]
    });
    assert!(!survived);
}

#[test]
fn missing_directory_fsync_loses_file_for_some_seeds() {
    let survived = (0..50)
        .filter(|seed| {
            let world = World::new(*seed);
            let mut io = world.boot(1);
            let file = open(&mut io, "/data/f", OpenMode::Create).unwrap();
            write_durable(&mut io, file, 0, 1, 1);
            run(&mut io, Op::Sync { file }).unwrap();
            assert_eq!(world.durable_contents(1, "/data/f"), None);
            world.crash(1);
            world.read_raw(1, "/data/f").is_some()
        })
        .count();
    assert!((1..50).contains(&survived), "{survived}");
}

#[test]
fn each_injected_fault_returns_its_error_kind() {
    let (world, mut io, file) = world_with_file(1, 1);
    let expect = |io: &mut SimIo, fault, op, expected| {
        world.fail_next(1, fault);
        assert_eq!(error_kind(run(io, op)), expected, "{fault:?}");
    };
    let data = page(&io, 2);
    let write = || Op::Write { file, offset: 0, data: data.clone() };
    let durable = || Op::WriteDurable { file, offset: 0, data: data.clone() };
    let buffer = io.buffers().take(PAGE_BYTES);
    let read = Op::Read { file, offset: 0, buffer };
    expect(&mut io, DiskFault::WriteError, write(), IoErrorKind::Device);
    expect(&mut io, DiskFault::WriteError, durable(), IoErrorKind::Device);
    expect(&mut io, DiskFault::ShortWrite, durable(), IoErrorKind::ShortWrite);
    expect(&mut io, DiskFault::NoSpace, durable(), IoErrorKind::NoSpace);
    expect(&mut io, DiskFault::SyncError, durable(), IoErrorKind::Device);
    expect(&mut io, DiskFault::SyncError, Op::Sync { file }, IoErrorKind::Device);
    expect(&mut io, DiskFault::ReadError, read, IoErrorKind::Device);
    expect(&mut io, DiskFault::NameError, Op::Remove { path: "/data/f".into() }, IoErrorKind::Device);
    // The injected faults are used up.
    run(&mut io, durable()).unwrap();
    let before = io.clock().now;
    world.fail_next(1, DiskFault::Stall(5_000_000_000));
    run(&mut io, durable()).unwrap();
    assert!(io.clock().now.since(before).as_secs() >= 5);
}

#[test]
fn every_operation_can_be_made_to_fail() {
    for number in 0..6 {
        let world = World::new(number);
        let mut io = world.boot(1);
        world.fail_at(1, number, DiskFault::WriteError);
        let error = script(&mut io).unwrap_err();
        assert_eq!(error.kind, IoErrorKind::Device, "{number}: {error}");
        assert_eq!(world.disk_ops(1), number + 1);
    }
}

#[test]
fn retrying_failed_fsync_may_not_make_data_durable() {
    let (mut readable_then_lost, mut saved) = (false, false);
    for seed in 0..60 {
        let (world, mut io, file) = world_with_file(seed, 1);
        write(&mut io, file, 0, 2, 1);
        world.fail_next(1, DiskFault::SyncError);
        run(&mut io, Op::Sync { file }).unwrap_err();
        run(&mut io, Op::Sync { file }).unwrap();
        let visible = world.read_raw(1, "/data/f").unwrap();
        let certain = world.durable_contents(1, "/data/f").unwrap();
        world.crash(1);
        let after = world.read_raw(1, "/data/f").unwrap();
        assert_eq!(certain, after, "no sector was uncertain");
        readable_then_lost |= visible == [2; PAGE_BYTES] && after == [1; PAGE_BYTES];
        saved |= after == [2; PAGE_BYTES];
    }
    assert!(readable_then_lost && saved);
}

#[test]
fn full_disk_rejects_growth_until_capacity_returns() {
    let (world, mut io, file) = world_with_file(1, 1);
    world.set_capacity(1, Some(2 * PAGE));
    let data = page(&io, 2);
    let write = |at: u64| Op::WriteDurable { file, offset: at * PAGE, data: data.clone() };
    run(&mut io, write(1)).unwrap();
    assert_eq!(error_kind(run(&mut io, write(2))), IoErrorKind::NoSpace);
    run(&mut io, write(0)).expect("overwriting takes no space");
    world.set_capacity(1, None);
    run(&mut io, write(2)).unwrap();
    assert_eq!(world.disk_used(1), 3 * PAGE);
}

#[test]
fn injected_corruption_is_visible_to_reads() {
    let (world, mut io, file) = world_with_file(1, 4);
    assert!(world.flip_bit(1, "/data/f", 100));
    assert_eq!(world.read_raw(1, "/data/f").unwrap()[100], 5);
    assert!(world.write_raw(1, "/data/f", 0, b"xyz"));
    assert!(world.make_unreadable(1, "/data/f", 0, 1));
    assert!(!world.flip_bit(1, "/data/none", 0));
    let buffer = io.buffers().take(PAGE_BYTES);
    assert_eq!(error_kind(run(&mut io, Op::Read { file, offset: 0, buffer })), IoErrorKind::Device);
    assert_eq!(world.files(1), [("/data/f".to_owned(), PAGE)]);
}

#[test]
fn misdirected_write_lands_elsewhere_without_error() {
    let missed = (0..20).filter(|seed| {
        let (world, mut io, file) = world_with_file(*seed, 0);
        write_durable(&mut io, file, 0, 0, 16);
        world.fail_next(1, DiskFault::Misdirected);
        write_durable(&mut io, file, 3 * PAGE, 8, 1);
        let bytes = world.read_raw(1, "/data/f").unwrap();
        assert_eq!(bytes.iter().filter(|b| **b == 8).count(), PAGE_BYTES);
        bytes[3 * PAGE_BYTES] != 8
    });
    assert!(missed.count() > 10);
}

#[test]
fn durable_range_is_reported_once() {
    let world = World::new(1);
    world.watch_durable(1);
    let mut io = world.boot(1);
    let file = create_durable_file(&mut io, "/data/f", 1);
    write(&mut io, file, PAGE, 2, 3);
    let take_ranges = |world: &World| -> Vec<(u64, usize)> {
        world.take_durable(1).into_iter().map(|r| (r.offset / PAGE, r.len / PAGE_BYTES)).collect()
    };
    assert_eq!(take_ranges(&world), [(0, 1)]);
    run(&mut io, Op::Sync { file }).unwrap();
    assert_eq!(take_ranges(&world), [(1, 3)]);
    assert_eq!(take_ranges(&world), []);
    assert_eq!(world.durable_range(1, "/data/f", PAGE, PAGE_BYTES).unwrap(), [2; PAGE_BYTES]);
}

/// Regression test: recovery zero-filled and fsynced a segment, and then lost power while writing a batch to it. The
/// simulator's checkers read the fsynced range only afterwards, and mistook the torn batch for a durable one.
#[test]
fn torn_write_is_excluded_from_earlier_durable_range() {
    let world = World::new(1);
    let mut io = world.boot(1);
    let (file, other) =
        (create_durable_file(&mut io, "/data/f", 1), create_durable_file(&mut io, "/data/g", 1));
    world.watch_durable(1);
    for file in [file, other] {
        write(&mut io, file, 0, 0, 6);
        run(&mut io, Op::Sync { file }).unwrap();
    }
    write_durable(&mut io, file, 0, 2, 1);
    let data = pages(&io, 3, 2);
    io.submit(IoTag::engine(1), Op::WriteDurable { file, offset: 2 * PAGE, data });
    world.crash(1);
    let reported = world.take_durable(1);
    let reported: Vec<_> =
        reported.iter().map(|r| (r.path.as_str(), r.offset / PAGE, r.len / PAGE_BYTES)).collect();
    assert_eq!(reported, [("/data/f", 1, 1), ("/data/f", 4, 2), ("/data/g", 0, 6), ("/data/f", 0, 1)]);
}

#[test]
fn random_disk_faults_occur_and_are_counted() {
    let (world, mut io, file) = world_with_file(5, 1);
    let tenth = Rate::percent(10);
    world.set_disk_faults(
        1,
        DiskFaults {
            write_error: tenth,
            sync_error: tenth,
            stall: tenth,
            slow_factor: 3,
            ..DiskFaults::NONE
        },
    );
    let data = page(&io, 2);
    for _ in 0..300 {
        let _ = run(&mut io, Op::WriteDurable { file, offset: 0, data: data.clone() });
    }
    let counts = world.fault_counts();
    for name in ["write error", "disk stall", "slow disk", "sync error, data doomed"] {
        assert!(counts[name] > 0, "{name}: {counts:?}");
    }
    assert_eq!(counts["short write"], 0);
    world.clear_faults();
    for _ in 0..300 {
        run(&mut io, Op::WriteDurable { file, offset: 0, data: data.clone() }).unwrap();
    }
}
