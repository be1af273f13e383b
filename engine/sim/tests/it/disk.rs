//! Tests of crashes and disk faults, as a process sees them through the I/O interface.
//!
//! A `World` is the simulator, and its seed determines all random choices. `boot` starts a process on a node, `kill`
//! ends only the process, and `crash` simulates a power loss, in which any part of the data that was not fsynced may be
//! lost. `read_raw` returns a file's current bytes, without going through a process.

use bytes::Bytes;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use tidelog_io::{FileId, Foreground, Io, IoError, IoErrorKind, IoTag, Op, OpenMode, Output, Wait};
use tidelog_sim::{
    CrashPoint, DiskFault, DiskFaults, Rate, SECTOR_BYTES, SimEvent, SimIo, UNCERTAIN, World, WriteShape,
};
use tidelog_types::limits::PAGE_BYTES;

const PAGE: u64 = PAGE_BYTES as u64;
/// The only node in these tests.
const NODE: u64 = 1;

/// Returns the data for a write of one page that is filled with `fill`.
fn page(io: &SimIo, fill: u8) -> Vec<Bytes> {
    pages(io, fill, 1)
}

/// Returns the data for a write of `count` pages that are filled with `fill`.
fn pages(io: &SimIo, fill: u8, count: usize) -> Vec<Bytes> {
    let mut buffer = io.buffers().take(count * PAGE_BYTES);
    buffer.fill(fill);
    vec![buffer.freeze()]
}

/// Submits `op` and blocks until it completes.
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

/// Returns a world in which the node has created the file `/data/f` with [`create_durable_file`].
fn world_with_file(seed: u64, fill: u8) -> (World, SimIo, FileId) {
    let world = World::new(seed);
    let mut io = world.boot(NODE);
    let file = create_durable_file(&mut io, "/data/f", fill);
    (world, io, file)
}

/// Writes `count` pages that are filled with `fill`, without an fsync.
fn write(io: &mut SimIo, file: FileId, offset: u64, fill: u8, count: usize) {
    run(io, Op::Write { file, offset, data: pages(io, fill, count) }).unwrap();
}

/// Like `write`, but the pages are durable when this returns.
fn write_durable(io: &mut SimIo, file: FileId, offset: u64, fill: u8, count: usize) {
    run(io, Op::WriteDurable { file, offset, data: pages(io, fill, count) }).unwrap();
}

fn error_kind(result: Result<Output, IoError>) -> IoErrorKind {
    result.expect_err("the operation should have failed").kind
}

#[test]
fn power_loss_keeps_synced_writes_and_may_lose_others() {
    let mut survived = 0;
    let mut lost = 0;
    for seed in 0..60 {
        let (world, mut io, file) = world_with_file(seed, 1);
        // The file starts as one durable page of 1s. Append a page of 2s and fsync it, then overwrite the first page
        // with 3s without an fsync. `durable_contents` shows sectors that a power loss may change as `UNCERTAIN`.
        write(&mut io, file, PAGE, 2, 1);
        run(&mut io, Op::Sync { file }).unwrap();
        write(&mut io, file, 0, 3, 1);
        assert_eq!(world.durable_contents(NODE, "/data/f").unwrap()[..PAGE_BYTES], [UNCERTAIN; PAGE_BYTES]);
        world.crash(NODE);
        let after_crash = world.read_raw(NODE, "/data/f").unwrap();
        assert_eq!(after_crash[PAGE_BYTES..], [2; PAGE_BYTES]);
        assert!(after_crash[..PAGE_BYTES].iter().all(|byte| *byte == 1 || *byte == 3));
        survived += usize::from(after_crash[..PAGE_BYTES] == [3; PAGE_BYTES]);
        lost += usize::from(after_crash[..PAGE_BYTES] == [1; PAGE_BYTES]);
    }
    assert!(
        survived > 0 && lost > 0,
        "the unsynced write survived {survived} times and was lost {lost} times"
    );
}

#[test]
fn kill_loses_no_writes_until_power_loss() {
    let mut was_ever_lost = false;
    for seed in 0..40 {
        let (world, mut io, file) = world_with_file(seed, 1);
        // Overwrite the page of 1s with 2s, without an fsync.
        write(&mut io, file, 0, 2, 1);
        world.kill(NODE);
        assert_eq!(world.read_raw(NODE, "/data/f").unwrap(), [2; PAGE_BYTES]);
        // A restart of the process does not lose the write either.
        let io = world.boot(NODE);
        drop(io);
        assert_eq!(world.read_raw(NODE, "/data/f").unwrap(), [2; PAGE_BYTES]);
        world.crash(NODE);
        was_ever_lost |= world.read_raw(NODE, "/data/f").unwrap() != [2; PAGE_BYTES];
    }
    assert!(was_ever_lost);
}

#[test]
fn kill_leaves_prefix_of_write_and_power_loss_leaves_any_sectors() {
    // For each seed, whether each sector of an interrupted write of two pages has reached the disk.
    let outcomes = |end_process: fn(&World, u64)| {
        BTreeSet::from_iter((0..400).map(|seed| {
            let (world, mut io, file) = world_with_file(seed, 1);
            write_durable(&mut io, file, PAGE, 1, 2);
            let data = pages(&io, 2, 2);
            io.submit(IoTag::wal(5), Op::WriteDurable { file, offset: PAGE, data });
            end_process(&world, NODE);
            let bytes = world.read_raw(NODE, "/data/f").unwrap();
            Vec::from_iter(bytes[PAGE_BYTES..].chunks(SECTOR_BYTES).map(|sector| sector[0] == 2))
        }))
    };
    let sectors = 2 * PAGE_BYTES / SECTOR_BYTES;
    let prefixes =
        BTreeSet::from_iter((0..=sectors).map(|len| Vec::from_iter((0..sectors).map(|i| i < len))));
    assert_eq!(outcomes(World::kill), prefixes);
    assert!(!outcomes(World::crash).is_subset(&prefixes));
}

#[test]
fn operations_of_crashed_process_are_cancelled_without_effect() {
    let world = World::new(3);
    let mut old_process = world.boot(NODE);
    let file = create_durable_file(&mut old_process, "/data/f", 1);
    let data = page(&old_process, 2);
    // Lose power while this write is in flight.
    old_process.submit(IoTag::wal(5), Op::WriteDurable { file, offset: PAGE, data });
    world.crash(NODE);
    assert!(!old_process.is_alive() && world.is_crashed(NODE));
    let mut new_process = world.boot(NODE);
    let contents_after_crash = world.read_raw(NODE, "/data/f").unwrap();
    let mut completions = Vec::new();
    assert_eq!(old_process.poll(Wait::Forever, &mut completions), 1);
    assert_eq!(completions[0].tag, IoTag::wal(5));
    assert_eq!(completions.remove(0).result.unwrap_err().kind, IoErrorKind::Cancelled);
    assert_eq!(
        error_kind(run(&mut old_process, Op::Remove { path: "/data/f".into() })),
        IoErrorKind::Cancelled
    );
    let deadline = old_process.clock().now.after(core::time::Duration::from_secs(9));
    old_process.poll(Wait::Until(deadline), &mut completions);
    assert!(old_process.clock().now >= deadline, "a loop that waits for a deadline terminates");
    assert_eq!(world.read_raw(NODE, "/data/f").unwrap(), contents_after_crash);
    drop(old_process);
    assert!(new_process.is_alive(), "dropping the old process does not end the new one");
    open(&mut new_process, "/data/f", OpenMode::Read).unwrap();
}

/// Creates a file under a temporary name, renames it, and durably writes two pages in sequence. The script is
/// crash-safe at every point.
///
/// The tests refer to its six disk operations by number: 0 create, 1 durable write, 2 rename, 3 directory fsync, 4
/// write, 5 fsync.
fn run_script(io: &mut SimIo) -> Result<(), IoError> {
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
    let op_count = {
        let world = World::new(0);
        let mut io = world.boot(NODE);
        run_script(&mut io).unwrap();
        world.disk_ops(NODE)
    };
    assert_eq!(op_count, 6);
    let mut outcomes = BTreeSet::new();
    for op_number in 0..op_count {
        for crash_point in [CrashPoint::Before, CrashPoint::Inside, CrashPoint::After] {
            for seed in 0..20 {
                let world = World::new(seed);
                let mut io = world.boot(NODE);
                world.crash_at(NODE, op_number, crash_point);
                assert_eq!(run_script(&mut io).unwrap_err().kind, IoErrorKind::Cancelled);
                assert!(world.is_crashed(NODE));
                assert_eq!(world.step(), Some(SimEvent::Down(NODE)));
                assert_eq!(world.disk_ops(NODE), op_number + 1);
                let log = world.read_raw(NODE, "/data/log");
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
                outcomes.insert((op_number, crash_point, log.map(|contents| contents.len())));
                // The disk is usable again after the reboot.
                let mut io = world.boot(NODE);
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

/// Any subset of a page's sectors can be chosen to survive a power loss: bit `n` of the mask selects sector `n`. The
/// `WriteShape` of the write reports which sectors it changes, because only those make a difference.
#[test]
fn write_tears_at_exactly_the_chosen_sectors() {
    for mask in 0..=0xFFu64 {
        let (world, mut io, file) = world_with_file(mask, 1);
        world.watch_writes(NODE);
        let op_number = world.disk_ops(NODE);
        // Overwrite the page of 1s with 2s, except that the third sector keeps its old content.
        let mut buffer = io.buffers().take(PAGE_BYTES);
        buffer.fill(2);
        buffer[2 * SECTOR_BYTES..3 * SECTOR_BYTES].fill(1);
        world.crash_at(NODE, op_number, CrashPoint::Sectors(mask));
        let data = vec![buffer.freeze()];
        run(&mut io, Op::WriteDurable { file, offset: 0, data }).unwrap_err();
        assert!(world.is_crashed(NODE));
        assert_eq!(
            world.take_writes(NODE),
            [WriteShape { number: op_number, sectors: 8, changed: 0b1111_1011 }]
        );
        let after_crash = world.read_raw(NODE, "/data/f").unwrap();
        for (sector, bytes) in after_crash[..PAGE_BYTES].chunks(SECTOR_BYTES).enumerate() {
            let was_overwritten = mask & (1 << sector) != 0 && sector != 2;
            assert!(
                bytes.iter().all(|byte| *byte == 1 + u8::from(was_overwritten)),
                "mask {mask:#b} sector {sector}"
            );
        }
    }
}

#[test]
fn missing_fsync_loses_data_for_some_seed() {
    let always_survived = (0..50).all(|seed| {
        let (world, mut io, file) = world_with_file(seed, 0);
        // Write four pages of 9s, and lose power without an fsync.
        write(&mut io, file, 0, 9, 4);
        world.crash(NODE);
        world.read_raw(NODE, "/data/f").unwrap() == [9; 4 * PAGE_BYTES]
    });
    assert!(!always_survived);
}

#[test]
fn missing_directory_fsync_loses_file_for_some_seeds() {
    let survival_count = (0..50)
        .filter(|seed| {
            let world = World::new(*seed);
            let mut io = world.boot(NODE);
            let file = open(&mut io, "/data/f", OpenMode::Create).unwrap();
            write_durable(&mut io, file, 0, 1, 1);
            run(&mut io, Op::Sync { file }).unwrap();
            assert_eq!(world.durable_contents(NODE, "/data/f"), None);
            world.crash(NODE);
            world.read_raw(NODE, "/data/f").is_some()
        })
        .count();
    assert!((1..50).contains(&survival_count), "the file survived with {survival_count} of 50 seeds");
}

#[test]
fn each_injected_fault_returns_its_error_kind() {
    let (world, mut io, file) = world_with_file(1, 1);
    let assert_fails = |io: &mut SimIo, fault, op, expected| {
        world.fail_next(NODE, fault);
        assert_eq!(error_kind(run(io, op)), expected, "{fault:?}");
    };
    let data = page(&io, 2);
    let write = || Op::Write { file, offset: 0, data: data.clone() };
    let durable_write = || Op::WriteDurable { file, offset: 0, data: data.clone() };
    let buffer = io.buffers().take(PAGE_BYTES);
    let read = Op::Read { file, offset: 0, buffer };
    assert_fails(&mut io, DiskFault::WriteError, write(), IoErrorKind::Device);
    assert_fails(&mut io, DiskFault::WriteError, durable_write(), IoErrorKind::Device);
    assert_fails(&mut io, DiskFault::ShortWrite, durable_write(), IoErrorKind::ShortWrite);
    assert_fails(&mut io, DiskFault::NoSpace, durable_write(), IoErrorKind::NoSpace);
    assert_fails(&mut io, DiskFault::SyncError, durable_write(), IoErrorKind::Device);
    assert_fails(&mut io, DiskFault::SyncError, Op::Sync { file }, IoErrorKind::Device);
    assert_fails(&mut io, DiskFault::ReadError, read, IoErrorKind::Device);
    assert_fails(&mut io, DiskFault::NameError, Op::Remove { path: "/data/f".into() }, IoErrorKind::Device);
    // Each injected fault fires only once, so the next write succeeds.
    run(&mut io, durable_write()).unwrap();
    let stall_start = io.clock().now;
    // A stall (here of 5 seconds, in nanoseconds) delays the write without failing it.
    world.fail_next(NODE, DiskFault::Stall(5_000_000_000));
    run(&mut io, durable_write()).unwrap();
    assert!(io.clock().now.since(stall_start).as_secs() >= 5);
}

#[test]
fn every_operation_can_be_made_to_fail() {
    // Fail each of the script's six operations in turn.
    for op_number in 0..6 {
        let world = World::new(op_number);
        let mut io = world.boot(NODE);
        world.fail_at(NODE, op_number, DiskFault::WriteError);
        let error = run_script(&mut io).unwrap_err();
        assert_eq!(error.kind, IoErrorKind::Device, "{op_number}: {error}");
        assert_eq!(world.disk_ops(NODE), op_number + 1);
    }
}

#[test]
fn retrying_failed_fsync_may_not_make_data_durable() {
    let mut readable_then_lost = false;
    let mut became_durable = false;
    for seed in 0..60 {
        let (world, mut io, file) = world_with_file(seed, 1);
        // Overwrite the page of 1s with 2s. The first fsync fails, and the retry reports success.
        write(&mut io, file, 0, 2, 1);
        world.fail_next(NODE, DiskFault::SyncError);
        run(&mut io, Op::Sync { file }).unwrap_err();
        run(&mut io, Op::Sync { file }).unwrap();
        let before_crash = world.read_raw(NODE, "/data/f").unwrap();
        let durable_contents = world.durable_contents(NODE, "/data/f").unwrap();
        world.crash(NODE);
        let after_crash = world.read_raw(NODE, "/data/f").unwrap();
        assert_eq!(
            durable_contents, after_crash,
            "after the second fsync, the effect of a power loss is certain"
        );
        readable_then_lost |= before_crash == [2; PAGE_BYTES] && after_crash == [1; PAGE_BYTES];
        became_durable |= after_crash == [2; PAGE_BYTES];
    }
    assert!(readable_then_lost && became_durable);
}

#[test]
fn full_disk_rejects_growth_until_capacity_returns() {
    let (world, mut io, file) = world_with_file(1, 1);
    world.set_capacity(NODE, Some(2 * PAGE));
    let data = page(&io, 2);
    let write = |page_number: u64| Op::WriteDurable { file, offset: page_number * PAGE, data: data.clone() };
    run(&mut io, write(1)).unwrap();
    assert_eq!(error_kind(run(&mut io, write(2))), IoErrorKind::NoSpace);
    run(&mut io, write(0)).expect("overwriting takes no space");
    world.set_capacity(NODE, None);
    run(&mut io, write(2)).unwrap();
    assert_eq!(world.disk_used(NODE), 3 * PAGE);
}

#[test]
fn injected_corruption_is_visible_to_reads() {
    let (world, mut io, file) = world_with_file(1, 4);
    assert!(world.flip_bit(NODE, "/data/f", 100));
    assert_eq!(world.read_raw(NODE, "/data/f").unwrap()[100], 5); // the fill byte 4, with its lowest bit flipped
    assert!(world.write_raw(NODE, "/data/f", 0, b"xyz"));
    assert!(world.make_unreadable(NODE, "/data/f", 0, 1));
    assert!(!world.flip_bit(NODE, "/data/none", 0));
    let buffer = io.buffers().take(PAGE_BYTES);
    assert_eq!(error_kind(run(&mut io, Op::Read { file, offset: 0, buffer })), IoErrorKind::Device);
    assert_eq!(world.files(NODE), [("/data/f".to_owned(), PAGE)]);
}

#[test]
fn misdirected_write_lands_elsewhere_without_error() {
    let misdirected_seeds = (0..20).filter(|seed| {
        let (world, mut io, file) = world_with_file(*seed, 0);
        // Fill 16 pages with zeros, and then aim a page of 8s at page 3.
        write_durable(&mut io, file, 0, 0, 16);
        world.fail_next(NODE, DiskFault::Misdirected);
        write_durable(&mut io, file, 3 * PAGE, 8, 1);
        let bytes = world.read_raw(NODE, "/data/f").unwrap();
        assert_eq!(bytes.iter().filter(|byte| **byte == 8).count(), PAGE_BYTES);
        bytes[3 * PAGE_BYTES] != 8
    });
    assert!(misdirected_seeds.count() > 10);
}

#[test]
fn durable_range_is_reported_once() {
    let world = World::new(1);
    world.watch_durable(NODE);
    let mut io = world.boot(NODE);
    let file = create_durable_file(&mut io, "/data/f", 1);
    write(&mut io, file, PAGE, 2, 3);
    // Returns the ranges that became durable since the last call, as (first page, number of pages).
    let take_ranges = |world: &World| -> Vec<(u64, usize)> {
        world
            .take_durable(NODE)
            .into_iter()
            .map(|range| (range.offset / PAGE, range.len / PAGE_BYTES))
            .collect()
    };
    assert_eq!(take_ranges(&world), [(0, 1)]);
    run(&mut io, Op::Sync { file }).unwrap();
    assert_eq!(take_ranges(&world), [(1, 3)]);
    assert_eq!(take_ranges(&world), []);
    assert_eq!(world.durable_range(NODE, "/data/f", PAGE, PAGE_BYTES).unwrap(), [2; PAGE_BYTES]);
}

/// Regression test: WAL recovery zero-filled and fsynced a segment, and then lost power while writing a batch to it.
/// The simulator's invariant checkers read the fsynced range only afterwards, and mistook the torn batch for a durable
/// one.
#[test]
fn torn_write_is_excluded_from_earlier_durable_range() {
    let world = World::new(1);
    let mut io = world.boot(NODE);
    let file = create_durable_file(&mut io, "/data/f", 1);
    let other_file = create_durable_file(&mut io, "/data/g", 1);
    world.watch_durable(NODE);
    // Zero-fill and fsync pages 0 to 5 of both files.
    for file in [file, other_file] {
        write(&mut io, file, 0, 0, 6);
        run(&mut io, Op::Sync { file }).unwrap();
    }
    // In the first file, overwrite page 0 durably, and lose power while pages 2 and 3 are being overwritten.
    write_durable(&mut io, file, 0, 2, 1);
    let data = pages(&io, 3, 2);
    io.submit(IoTag::engine(1), Op::WriteDurable { file, offset: 2 * PAGE, data });
    world.crash(NODE);
    let reported = world.take_durable(NODE);
    let reported: Vec<_> = reported
        .iter()
        .map(|range| (range.path.as_str(), range.offset / PAGE, range.len / PAGE_BYTES))
        .collect();
    // The ranges are (path, first page, number of pages). Pages 2 and 3 of `f` are missing, and its page 0 is reported
    // only for the later write.
    assert_eq!(reported, [("/data/f", 1, 1), ("/data/f", 4, 2), ("/data/g", 0, 6), ("/data/f", 0, 1)]);
}

#[test]
fn random_disk_faults_occur_and_are_counted() {
    let (world, mut io, file) = world_with_file(5, 1);
    let ten_percent = Rate::percent(10);
    world.set_disk_faults(
        NODE,
        DiskFaults {
            write_error: ten_percent,
            sync_error: ten_percent,
            stall: ten_percent,
            slow_factor: 3,
            ..DiskFaults::NONE
        },
    );
    let data = page(&io, 2);
    for _ in 0..300 {
        let _ = run(&mut io, Op::WriteDurable { file, offset: 0, data: data.clone() });
    }
    let counts = world.fault_counts();
    // "data doomed" is the failed fsync after which the data stays readable, but can never become durable.
    for name in ["write error", "disk stall", "slow disk", "sync error, data doomed"] {
        assert!(counts[name] > 0, "{name}: {counts:?}");
    }
    assert_eq!(counts["short write"], 0);
    world.clear_faults();
    for _ in 0..300 {
        run(&mut io, Op::WriteDurable { file, offset: 0, data: data.clone() }).unwrap();
    }
}
