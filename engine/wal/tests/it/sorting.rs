//! Passes and sorted files: their cost, their crash points, damage, and full disks.

use crate::common::{Bare, MOMENTS, NODE, Naming, seeds};
use std::time::Duration;
use tidelog_sim::{DiskFault, Random};
use tidelog_types::{PartitionId, RecordHeader};
use tidelog_wal::format::BATCHES_START;
use tidelog_wal::{BatchDefect, Options, WalBusyReason};

const SMALL: u64 = 256 << 10;
const LARGE: u64 = 2 << 20;

/// A WAL of eight interleaved partitions, one round of appends before its first pass.
fn before_a_pass(seed: u64) -> Bare {
    let options = Options { log_bytes_target: 3 * SMALL, ..Bare::options(SMALL) };
    let mut bare = Bare::new(seed, options, |partition, _| if partition == 7 { 10 } else { 3000 });
    while bare.stats().summaries < 3 {
        bare.write(0..8);
    }
    assert_eq!((bare.stats().passes, bare.stats().is_passing), (0, false));
    bare
}

/// Appends until the first pass begins.
fn begin_pass(bare: &mut Bare) {
    while bare.works() && !bare.stats().is_passing && bare.stats().passes == 0 {
        bare.write(0..8);
    }
}

/// Waits until the sources of the first pass, the two oldest segments, are gone.
fn end_pass(bare: &mut Bare) {
    bare.until(|bare| bare.stats().reclaimed >= 2);
}

/// A WAL whose two oldest segments were sorted and freed.
fn after_a_pass(seed: u64) -> Bare {
    let mut bare = before_a_pass(seed);
    begin_pass(&mut bare);
    end_pass(&mut bare);
    bare.rest(1);
    bare
}

#[test]
fn survivors_are_copied_once_and_then_read_densely() {
    let mut bare = Bare::new(1, Bare::options(LARGE), |_, _| 1024);
    let before = bare.world.disk_written(NODE);
    while bare.stats().passes < 8 {
        bare.write((0..100).chain(0..100));
    }
    let (stats, written) = (bare.stats(), bare.world.disk_written(NODE) - before);
    let sorted = stats.live_bytes + stats.garbage_bytes - stats.unsorted_bytes;
    assert!(stats.unsorted_bytes <= 2 * bare.options.log_bytes_target, "{stats:?}");
    assert!(
        stats.sorted_bytes * 100 <= sorted * 103 && stats.sort_read_bytes * 100 <= sorted * 115,
        "{stats:?}"
    );
    // Zeros are written only for the first segments. Later ones are those that passes have freed.
    assert!(written <= stats.bytes + stats.sorted_bytes + 22 * LARGE, "{written} bytes written: {stats:?}");
    let cost = |bare: &mut Bare, partition| {
        let before = bare.stats().disk_read_bytes;
        let (bytes, _) = bare.replay(partition);
        (bare.stats().disk_read_bytes - before) as f64 / bytes as f64
    };
    let young = bare.last(1) - 40;
    bare.trim(1, young);
    let young = cost(&mut bare, 1);
    assert!(young <= 6.5, "{young} bytes read for each young one");
    bare.options.log_bytes_target = 0;
    bare.open().unwrap();
    bare.rest(5);
    let old = cost(&mut bare, 50);
    assert!(old <= 2.0, "{old} bytes read for each byte");
    bare.crash_and_check();
    assert!(!bare.verify().is_damaged());
}

#[test]
fn long_runs_of_few_partitions_are_never_sorted() {
    let mut bare = Bare::new(1, Bare::options(LARGE), |_, _| 16 << 10);
    (0..100).for_each(|_| bare.write(0..24));
    bare.rest(7);
    let stats = bare.stats();
    assert!(stats.segments > 16 && (stats.passes, stats.unsorted_bytes) == (0, 0), "{stats:?}");
}

#[test]
fn a_partition_that_fills_its_segments_stays_in_them() {
    let mut bare = Bare::new(1, Bare::options(LARGE), |partition, _| if partition == 0 { 60_000 } else { 8 });
    (0..120).for_each(|_| bare.write([0; 6].into_iter().chain(1..80)));
    bare.rest(7);
    let stats = bare.stats();
    assert!(stats.passes > 0 && stats.reclaimed == 0 && stats.sorted_bytes < LARGE, "{stats:?}");
    assert!(stats.unsorted_bytes <= bare.options.log_bytes_target, "{stats:?}");
    bare.crash_and_check();
}

/// Each pass leaves a thin file with a ref for every quiet partition. Merges bound their number.
#[test]
fn the_files_of_quiet_partitions_are_merged() {
    let mut bare = Bare::new(1, Bare::options(SMALL), |partition, _| if partition == 0 { 50_000 } else { 1 });
    let mut most = 0;
    while bare.stats().passes < 60 {
        bare.write([0, 0, 0, 0, 1, 2]);
        bare.trim(0, bare.last(0) + 1);
        most = most.max(bare.stats().sorted_files);
    }
    bare.rest(8);
    assert!((16..=22).contains(&most) && bare.used() <= 12, "{most} files: {:?}", bare.stats());
    bare.crash_and_check();
}

#[test]
fn garbage_goes_although_nothing_is_written() {
    let options = Options { log_bytes_target: u64::MAX, ..Bare::options(SMALL) };
    let mut bare = Bare::new(1, options, |_, _| 4000);
    (0..400).for_each(|_| bare.write([0, 1, 0, 0, 1, 0, 0, 1, 0, 0]));
    bare.forget(0);
    bare.sync();
    assert_eq!(bare.stats().passes, 0, "the other log may be trimmed soon too");
    bare.rest(12);
    let live = bare.replay(1).0;
    assert!(bare.used() <= (live + live / 4) / SMALL + 12, "{} segments: {:?}", bare.used(), bare.stats());
    assert_eq!(bare.wal.deadline(), None, "the WAL rests afterwards");
    bare.trim(1, bare.last(1));
    bare.rest(12);
    assert!(
        bare.used() <= 8 && bare.stats().sorted_files == 0,
        "{} segments: {:?}",
        bare.used(),
        bare.stats()
    );
    assert!(bare.files(".summary").len() <= 2);
}

/// The first entry of each log has nearly all of its bytes, so a trim leaves far less than its share.
#[test]
fn uneven_records_do_not_hide_garbage() {
    let mut bare = Bare::new(1, Bare::options(LARGE), |_, index| if index == 1 { 400_000 } else { 0 });
    (0..120).for_each(|partition| bare.write([partition; 30]));
    bare.rest(10);
    let before = bare.used();
    (0..120).for_each(|partition| bare.trim(partition, 2));
    bare.rest(15);
    assert!(before > 24 && bare.used() <= 13, "{before} segments, then {}: {:?}", bare.used(), bare.stats());
    bare.crash_and_check();
}

#[test]
fn a_power_cut_at_every_operation_of_a_pass_loses_nothing() {
    let run = |bare: &mut Bare| {
        begin_pass(bare);
        bare.trim(1, 5);
        bare.write(0..8);
        end_pass(bare);
        bare.rest(1);
    };
    let mut bare = before_a_pass(1);
    let first = bare.world.disk_ops(NODE);
    run(&mut bare);
    assert!(bare.stats().sorted_files >= 2 && !bare.files(".wal")[0].contains("0000000000000000"));
    let mut random = Random::new(1);
    for (boundary, round) in
        (0..bare.world.disk_ops(NODE) - first).flat_map(|at| seeds(4).map(move |round| (at, round)))
    {
        let seed = boundary * 1000 + round;
        let _naming = Naming(seed);
        let mut bare = before_a_pass(seed);
        bare.world.crash_at(
            NODE,
            bare.world.disk_ops(NODE) + boundary,
            MOMENTS[(boundary + round) as usize % 3],
        );
        run(&mut bare);
        bare.world.crash(NODE);
        // The second cut hits the opening, or the pass that follows it.
        bare.world.crash_at(NODE, random.below(160), *random.pick(&MOMENTS).unwrap());
        if bare.open().is_some() {
            bare.rest(3);
        }
        bare.crash_and_check();
        bare.rest(4);
        assert_eq!((bare.files(".sorted").len(), bare.files(".tmp").len()), (bare.stats().sorted_files, 0));
        assert!(bare.files(".sorted").len() <= 6, "{:?}", bare.files(".sorted"));
        bare.crash_and_check();
    }
}

/// A later sync of the directory would hide a missing one, so the files are checked in the turn that uses them.
#[test]
fn the_index_points_only_to_durable_files() {
    let is_durable = |bare: &Bare, file: &String| {
        bare.world
            .durable_contents(NODE, file)
            .is_some_and(|bytes| Some(bytes) == bare.world.read_raw(NODE, file))
    };
    let mut bare = before_a_pass(1);
    assert!(is_durable(&bare, &bare.files(".summary")[0]));
    begin_pass(&mut bare);
    bare.until(|bare| bare.stats().sorted_files > 0);
    assert!(bare.files(".sorted").iter().all(|file| is_durable(&bare, file)));
}

#[test]
fn a_sorted_file_stays_until_its_trim_is_durable() {
    let mut bare = after_a_pass(1);
    let files = bare.stats().sorted_files;
    (0..8).for_each(|partition| bare.trim(partition, bare.last(partition) + 1));
    bare.turn_for(Duration::ZERO);
    assert_eq!((bare.stats().in_flight, bare.stats().sorted_files), (1, files));
    bare.rest(1);
    assert_eq!(bare.files(".sorted").len(), 0);
}

/// An opening falls back to the older checkpoint, which must not need a source that is gone.
#[test]
fn a_source_outlives_both_checkpoints_that_need_it() {
    let mut bare = after_a_pass(1);
    // The source is a sorted file, which no opening replays.
    let (source, passes) = (largest_sorted(&bare), bare.stats().passes);
    damage_summary(&mut bare, &source);
    bare.check();
    bare.until(|bare| bare.stats().passes > passes && !bare.files(".sorted").contains(&source));
    let newest = bare.verify().checkpoint.unwrap();
    let segment =
        bare.files(".wal").into_iter().rfind(|path| *path <= format!("/data/wal/{:016x}.wal", newest.0));
    assert!(bare.world.flip(NODE, segment.unwrap(), newest.0 % SMALL + 200));
    assert_eq!(bare.open().unwrap().bad_checkpoints.len(), 1);
    bare.check();
}

/// Seed 7610707: the opening took the newest segment for blank, and began with a checkpoint whose files were gone.
#[test]
fn a_damaged_first_batch_does_not_hide_the_newest_checkpoints() {
    let options = Options { log_bytes_target: u64::MAX, ..Bare::options(SMALL) };
    let mut bare = Bare::new(1, options, |_, _| 30_000);
    // The first segments stay, with their checkpoints. All others but the newest are reclaimed.
    (0..40).for_each(|_| bare.write([0]));
    (0..40).for_each(|_| bare.write([1]));
    bare.open().unwrap();
    bare.trim(1, 41);
    bare.rest(10);
    let newest = bare.verify().checkpoint.unwrap();
    let segment = format!("/data/wal/{:016x}.wal", newest.0 - newest.0 % SMALL);
    assert!(bare.world.flip(NODE, segment, BATCHES_START + 20));
    assert_eq!(bare.open().unwrap().checkpoint, Some(newest));
    bare.check();
}

/// The newest checkpoint is unreadable for one opening, which does not know its sorted files.
#[test]
fn an_unlisted_file_awaits_two_checkpoints() {
    let mut bare = before_a_pass(1);
    begin_pass(&mut bare);
    bare.until(|bare| bare.stats().passes > 0);
    let files = bare.files(".sorted");
    bare.options.log_bytes_target = u64::MAX;
    bare.open().unwrap();
    bare.until(|bare| bare.stats().checkpoints == 1);
    assert_eq!(bare.files(".sorted"), files);
    bare.until(|bare| bare.files(".sorted").is_empty());
    assert!(bare.stats().checkpoints >= 2);
    bare.crash_and_check();
}

#[test]
fn entries_that_are_truncated_or_trimmed_during_a_pass_stay_so() {
    for turns in 0.. {
        let mut bare = before_a_pass(1);
        begin_pass(&mut bare);
        (0..turns).for_each(|_| bare.turn_for(Duration::from_millis(1)));
        let is_over = bare.stats().passes > 0;
        bare.truncate(2, 4);
        bare.truncate(3, 0);
        bare.trim(4, 6);
        bare.forget(5);
        (0..3).for_each(|_| _ = (bare.try_append(2), bare.try_append(3)));
        bare.sync();
        end_pass(&mut bare);
        bare.check();
        assert_eq!(bare.damaged, [].into(), "after {turns} turns");
        bare.crash_and_check();
        if is_over {
            return assert!(turns > 10);
        }
    }
}

/// The new entries are so old at the switch that they have refs too.
#[test]
fn a_long_pass_does_not_switch_entries_that_were_written_again() {
    let options = Options { log_bytes_target: 40 * SMALL, ..Bare::options(SMALL) };
    let mut bare = Bare::new(1, options, |_, _| 3000);
    while bare.stats().sort_read_bytes < 2 * SMALL {
        bare.write(0..8);
    }
    bare.truncate(2, 0);
    let summaries = bare.stats().summaries;
    while bare.stats().summaries < summaries + 4 {
        bare.write([2; 16]);
    }
    assert_eq!(bare.stats().sorted_files, 0, "the switch is still to come");
    end_pass(&mut bare);
    bare.check();
}

#[test]
fn a_failed_operation_abandons_only_the_pass() {
    let mut survived = 0;
    for (operation, fault) in (0..14).flat_map(|at| {
        [
            DiskFault::WriteError,
            DiskFault::ShortWrite,
            DiskFault::NoSpace,
            DiskFault::SyncError,
            DiskFault::NameError,
            DiskFault::ReadError,
        ]
        .map(|fault| (at * 2, fault))
    }) {
        let mut bare = before_a_pass(1);
        begin_pass(&mut bare);
        bare.world.fail_at(NODE, bare.world.disk_ops(NODE) + operation, fault);
        end_pass(&mut bare);
        survived += u64::from(bare.works());
        bare.world.calm();
        bare.rest(1);
        assert_eq!(bare.damaged, [].into(), "{fault:?} at {operation}");
        assert!(
            !bare.works()
                || bare.files(".tmp").is_empty() && bare.files(".sorted").len() == bare.stats().sorted_files
        );
        bare.crash_and_check();
    }
    assert!(survived > 60, "{survived}");
}

#[test]
fn a_damaged_record_holds_its_source_until_it_is_repaired() {
    let mut bare = before_a_pass(1);
    let oldest = bare.files(".wal").remove(0);
    let bytes = bare.world.read_raw(NODE, &oldest).unwrap();
    let payload =
        bytes.windows(3000).position(|found| found.iter().all(|byte| *byte == 3 * 31 + 2 * 7 + 1)).unwrap();
    assert!(bare.world.flip(NODE, &oldest, payload as u64 + 100));
    begin_pass(&mut bare);
    bare.rest(10);
    assert_eq!((&bare.damaged, bare.wal.scrubbed().lost), (&[(3, 2)].into(), 1));
    assert_eq!(
        (bare.files(".wal").remove(0), bare.stats().passes),
        (oldest.clone(), 1),
        "it counts for no trigger"
    );
    assert_eq!((bare.replay(3).1, bare.replay(4).1), (vec![2], vec![]));
    bare.repair();
    bare.until(|bare| !bare.files(".wal").contains(&oldest));
    bare.crash_and_check();
}

fn largest_sorted(bare: &Bare) -> String {
    bare.files(".sorted")
        .into_iter()
        .max_by_key(|file| bare.world.read_raw(NODE, file).unwrap().len())
        .unwrap()
}

fn damage_summary(bare: &mut Bare, file: &str) {
    let bytes = bare.world.read_raw(NODE, file).unwrap();
    assert!(bare.world.flip(NODE, file, bytes.iter().rposition(|byte| *byte != 0).unwrap() as u64));
}

/// Whatever happens to a sorted file or a summary, the tools and the scrubber agree on the lost entries, the others stay
/// readable, and the file goes after the repair.
#[test]
fn damage_to_a_sorted_file_or_a_summary_is_found_and_repaired() {
    type Harm = fn(&mut Bare, &str);
    let cases: [(&str, Harm, std::ops::Range<usize>); 9] = [
        (".sorted", |bare, file| assert!(bare.world.flip(NODE, file, 5000)), 1..2),
        (".sorted", |bare, file| assert!(bare.world.flip(NODE, file, 20)), 1..22),
        (".sorted", |bare, file| assert!(bare.world.make_unreadable(NODE, file, 8192, 4096)), 2..22),
        (".sorted", |bare, file| assert!(bare.world.truncate(NODE, file, 8192)), 22..100),
        (".sorted", |bare, file| assert!(bare.world.remove(NODE, file)), 22..100),
        (".sorted", damage_summary, 0..1),
        (".summary", damage_summary, 0..1),
        (".summary", |bare, file| assert!(bare.world.remove(NODE, file)), 0..1),
        (".wal", |bare, file| assert!(bare.world.remove(NODE, file)), 22..100),
    ];
    for (case, (extension, harm, expected)) in cases.into_iter().enumerate() {
        let _naming = Naming(case as u64);
        let mut bare = after_a_pass(1);
        let file =
            if extension == ".sorted" { largest_sorted(&bare) } else { bare.files(extension).remove(0) };
        harm(&mut bare, &file);
        let report = bare.verify();
        assert!(!report.findings.is_empty() && report.is_damaged() == (expected.start > 0), "{report:?}");
        bare.options.scrub_rate = 64 << 20;
        bare.open().unwrap();
        bare.open().unwrap();
        bare.rest(3);
        assert!(expected.contains(&bare.damaged.len()), "{:?}", bare.damaged);
        let unreadable =
            (0..8).flat_map(|id| bare.replay(id).1.into_iter().map(move |index| (id, index))).collect();
        assert_eq!(bare.damaged, unreadable);
        assert!(
            report.lost > 0 && report.lost <= bare.damaged.len() as u64 || expected.start == 0,
            "{report:?}"
        );
        bare.repair();
        bare.rest(5);
        assert!(!bare.files(extension).contains(&file), "{:?}", bare.stats());
        bare.crash_and_check();
        assert_eq!(bare.verify().findings, []);
    }
}

/// Seed 7610198: an idle WAL found no checkpoint worth its cost, so each opening went back to the damaged file.
#[test]
fn a_damaged_file_goes_although_it_is_small_beside_a_checkpoint() {
    let mut bare = after_a_pass(1);
    bare.write(8..2000);
    (bare.options.scrub_rate, bare.options.scrub_every) = (64 << 20, Duration::from_secs(2));
    bare.open().unwrap();
    bare.rest(10);
    let file = largest_sorted(&bare);
    damage_summary(&mut bare, &file);
    bare.rest(6);
    assert!(!bare.files(".sorted").contains(&file), "{:?}", bare.stats());
    let checkpoints = bare.stats().checkpoints;
    bare.rest(3);
    assert_eq!(bare.stats().checkpoints, checkpoints, "the WAL is idle again");
    bare.crash_and_check();
}

#[test]
fn no_unlisted_file_is_removed_while_a_listed_one_is_missing() {
    let mut bare = after_a_pass(1);
    let lost = bare.files(".sorted").remove(0);
    assert!(bare.world.remove(NODE, &lost));
    let stranger = "/data/wal/4000100000000000.sorted";
    bare.create(stranger);
    let report = bare.open().unwrap();
    assert!(report.findings.iter().any(|finding| finding.why == BatchDefect::Missing), "{report:?}");
    (0..60).for_each(|_| bare.write(0..8));
    bare.rest(5);
    assert!(bare.files(".sorted").iter().any(|file| file == stranger));
    bare.repair();
    bare.open().unwrap();
    bare.until(|bare| bare.files(".sorted").iter().all(|file| file != stranger));
}

#[test]
fn appends_wait_for_a_pass_that_is_far_behind_and_votes_do_not() {
    let options = Options { log_bytes_target: u64::MAX, ..Bare::options(4 * LARGE) };
    let mut bare = Bare::new(1, options, |_, _| 8000);
    while bare.stats().summaries < 8 {
        bare.write(0..200);
    }
    bare.rest(1);
    bare.options.log_bytes_target = 4 * LARGE;
    bare.open().unwrap();
    // Reads of the pass are slow, because they compete with the batches for the disk.
    let mut refused = 0;
    bare.until(|bare| {
        let why =
            (0..200).cycle().find_map(|partition| bare.try_append(partition).err()).map(|busy| busy.why);
        if why == Some(WalBusyReason::Sorting) {
            refused += 1;
            assert_ne!(
                bare.try_append(PartitionId::CORE.0).map_err(|busy| busy.why),
                Err(WalBusyReason::Sorting)
            );
        }
        bare.stats().passes >= 3
    });
    let stats = bare.stats();
    assert!(refused > 0 && stats.unsorted_bytes <= 10 * 4 * LARGE, "{refused} refusals: {stats:?}");
}

/// Regression: a shard that held its batch back for returning writers asked for its next turn at once, because a pass or
/// a summary had work that only a flush does.
#[test]
fn a_pass_asks_for_no_turn_while_the_caller_holds_a_batch_back() {
    let mut bare = before_a_pass(1);
    begin_pass(&mut bare);
    bare.until(|bare| {
        bare.try_append(7).unwrap();
        assert!(!bare.wal.is_ready() || bare.wal.deadline().is_none());
        bare.stats().passes > 0
    });
}

/// Nobody adds space. Each round fills the disk with three logs, and frees two thirds in some way.
#[test]
fn a_full_disk_is_freed_again_and_again() {
    for seed in seeds(8) {
        let (_naming, mut random) = (Naming(seed), Random::new(seed));
        let budget = [8 * SMALL, u64::MAX][seed as usize % 2];
        let mut bare =
            Bare::new(seed, Options { log_bytes_target: budget, ..Bare::options(SMALL) }, |_, _| 3000);
        bare.world.set_capacity(NODE, Some(32 * SMALL + random.below(SMALL)));
        let mut logs = [0, 1, 2];
        for round in 0..20 {
            let mut written = 0;
            while !bare.wal.is_full() {
                bare.tell_space();
                bare.write(logs.repeat(5));
                written += 15 * 3072;
            }
            assert!(written >= 4 * SMALL, "round {round} took {written} bytes: {:?}", bare.stats());
            logs.rotate_left(1);
            bare.trim(logs[0], bare.last(logs[0]) + 1);
            bare.forget(logs[1]);
            bare.trim(logs[2], bare.last(logs[2]).saturating_sub(500));
            logs[1] = 10 + round;
            bare.sync();
            for _ in 0..random.below(3) {
                bare.world.crash_at(
                    NODE,
                    bare.world.disk_ops(NODE) + random.below(300),
                    *random.pick(&MOMENTS).unwrap(),
                );
                bare.rest(2);
                bare.world.crash(NODE);
                bare.open().unwrap();
            }
            bare.rest(6);
            assert!(!bare.wal.is_full(), "round {round}: {:?}", bare.stats());
            bare.check();
        }
    }
}

/// Regression: no file was under four fifths live, so no pass ran and the disk stayed full.
#[test]
fn deleting_one_of_many_interleaved_logs_frees_a_full_disk() {
    // Large entries in large segments leave little padding, which counts as garbage too.
    const SEGMENT: u64 = 1 << 20;
    for (logs, segments) in [(8, 32), (16, 56)] {
        let options = Options { log_bytes_target: u64::MAX, ..Bare::options(SEGMENT) };
        let mut bare = Bare::new(1, options, |_, _| 16_320);
        bare.world.set_capacity(NODE, Some(segments * SEGMENT));
        let fill = |bare: &mut Bare, first: u64| {
            let before = bare.last(1);
            while !bare.wal.is_full() {
                while !bare.wal.is_full() {
                    bare.tell_space();
                    bare.write((first..logs).cycle().take(48));
                }
                bare.rest(2);
            }
            (bare.last(1) - before) * (logs - first) * (16 << 10)
        };
        let deleted = fill(&mut bare, 0) / logs;
        bare.forget(0);
        bare.rest(6);
        let taken = fill(&mut bare, 1);
        assert!(taken >= deleted / 2, "{logs} logs: {taken} of {deleted} bytes: {:?}", bare.stats());
        bare.crash_and_check();
    }
}

/// Passes once spent the reserve on files that corrupt entries still held, so that nothing could be freed any more.
#[test]
fn corrupt_entries_do_not_use_up_the_reserve_of_a_full_disk() {
    const SEGMENT: u64 = 512 << 10;
    let options = Options { log_bytes_target: u64::MAX, ..Bare::options(SEGMENT) };
    let mut bare = Bare::new(1, options, |_, _| 8128);
    bare.world.set_capacity(NODE, Some(24 * SEGMENT));
    while !bare.wal.is_full() {
        while !bare.wal.is_full() {
            bare.tell_space();
            bare.write((0..6).cycle().take(12));
        }
        bare.rest(2);
    }
    // Corrupt an entry of partition 5 in three of every four files.
    let mut corrupt = 0;
    let files = [bare.files(".sorted"), bare.files(".wal")].concat();
    for file in files.chunks(4).flat_map(|four| four.iter().take(3)) {
        let bytes = bare.world.read_raw(NODE, file).unwrap();
        let is_entry = |at: &usize| {
            RecordHeader::decode(&bytes[*at..]).is_ok_and(|it| it.kind.is_entry() && it.partition.0 == 5)
        };
        if let Some(at) = (0..bytes.len()).step_by(64).find(is_entry) {
            corrupt += usize::from(bare.world.flip(NODE, file, at as u64 + 1000));
        }
    }
    for deleted in [0..2, 2..5] {
        deleted.for_each(|partition| bare.forget(partition));
        bare.rest(10);
    }
    assert!(!bare.wal.is_full(), "{:?}", bare.stats());
    assert!(corrupt >= 8 && !bare.damaged.is_empty(), "{corrupt} {:?}", bare.damaged);
    let (_, unreadable) = bare.replay(5);
    bare.damaged.extend(unreadable.into_iter().map(|index| (5, index)));
    bare.repair();
    bare.crash_and_check();
}

/// Somebody else takes all free space, so that not even a summary fits.
#[test]
fn a_disk_without_any_room_is_freed_through_its_spares() {
    let options = Options { log_bytes_target: u64::MAX, ..Bare::options(SMALL) };
    let mut bare = Bare::new(1, options, |_, _| 3000);
    (0..100).for_each(|_| bare.write([0, 0, 1].repeat(5)));
    bare.rest(1);
    bare.world.set_capacity(NODE, Some(bare.world.disk_used(NODE)));
    bare.tell_space();
    while !bare.wal.is_full() {
        bare.write([0, 0, 1].repeat(5));
    }
    bare.trim(0, bare.last(0) + 1);
    bare.rest(6);
    assert!(!bare.wal.is_full() && bare.used() <= 16, "{} segments: {:?}", bare.used(), bare.stats());
    bare.crash_and_check();
}

/// Appends, truncations, trims and deletions meet passes of every trigger, and power cuts.
#[test]
#[ignore = "a search: `cargo xtask sim` runs it"]
fn random_lives_with_passes() {
    let mut passes = 0;
    for seed in seeds(24) {
        let (_naming, mut random) = (Naming(seed), Random::new(seed));
        let options = Options {
            log_bytes_target: random.below(6) * SMALL,
            in_flight_max: 1 + seed as usize % 3,
            scrub_rate: (seed % 2) << 24,
            scrub_every: Duration::from_millis(300),
            ..Bare::options(SMALL)
        };
        let mut bare =
            Bare::new(seed, options, |id, index| (id * 977 + index * index) as usize % (40 << (id % 9)));
        let mut logs = Vec::from_iter(0..2 + random.below(30));
        for _ in 0..8 {
            bare.world.crash_at(
                NODE,
                bare.world.disk_ops(NODE) + random.below(1500),
                *random.pick(&MOMENTS).unwrap(),
            );
            while bare.works() {
                let at = random.below(logs.len() as u64) as usize;
                let kept =
                    (bare.wal.low_water(PartitionId(logs[at])).0.saturating_sub(1), bare.last(logs[at]));
                match random.below(40) {
                    0..8 => bare.trim(logs[at], random.between(kept) + 1),
                    8..10 => bare.truncate(logs[at], random.between(kept)),
                    10 => bare.forget(std::mem::replace(&mut logs[at], random.bits() >> 20)),
                    11 => bare.rest(random.below(8)),
                    12 => assert_eq!(bare.replay(logs[at]).1, []),
                    _ => bare
                        .write(Vec::from_iter((0..random.below(40)).map(|_| *random.pick(&logs).unwrap()))),
                }
            }
            passes += bare.stats().passes;
            // The power cut itself fails a read of the scrubber that is under way.
            let found = Some(bare.wal.scrubbed().last.clone())
                .filter(|it| !it.is_empty() && !it.ends_with("the process is gone"));
            assert_eq!((&bare.damaged, found), (&[].into(), None));
            bare.crash_and_check();
        }
    }
    assert!(passes > 50, "{passes}");
}
