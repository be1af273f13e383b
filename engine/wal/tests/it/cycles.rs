//! Cycles of crash and recovery. Everything acknowledged survives, and nothing appears that was not appended.

use crate::common;
use crate::common::{MOMENTS, NODE, Naming, Rig, seeds, tiny, whole};
use std::time::Duration;
use tidelog_io::IoErrorKind;
use tidelog_sim::{CrashPoint, DiskFault, DiskFaults, Random, Rate};
use tidelog_wal::{OpenError, Options};

#[test]
fn a_log_is_written_closed_and_read_back() {
    let mut rig = Rig::new(1, tiny());
    let report = rig.open().unwrap();
    assert!(report.fresh);
    for i in 0..40u32 {
        rig.entry(u64::from(i % 3), &vec![i as u8; 700]).unwrap();
        if i % 4 == 0 {
            rig.drain();
        }
    }
    rig.drain();
    rig.check_all();
    let report = rig.reopen();
    assert!(!report.fresh);
    assert_eq!(report.findings, []);
    assert_eq!(report.rewritten, 0, "a closed WAL is proven to its end");
    rig.check_all();
}

/// Regression test: ten times a second, a WAL under load wrote a batch that held only high-water marks.
#[test]
fn high_water_marks_get_no_batch_of_their_own_while_entries_come() {
    let mut rig = Rig::opened(1, Options { checkpoint_every: 1 << 30, segment_bytes: 64 << 20, ..tiny() });
    let (begun, before) = (rig.time(), rig.wal().stats().batches);
    let mut entries = 0;
    while rig.time().since(begun) < Duration::from_secs(1) {
        rig.write(0, &[7; 100]);
        entries += 1;
        rig.mark(0, entries);
        rig.tick();
    }
    assert_eq!(rig.wal().stats().batches - before, entries);
    let before = rig.wal().stats().batches;
    rig.rest(Duration::from_secs(1));
    assert_eq!(rig.wal().stats().batches - before, 1, "an idle WAL writes them, and proves its end");
}

/// Regression test (simulation seed 95012). An opening rewrote the base but not the `Joined` record before it. The next
/// opening took the replica for the one that had left.
#[test]
fn a_replica_that_joined_and_began_behind_a_base_is_still_that_replica() {
    let mut rig = Rig::opened(1, whole());
    rig.hard_state(0, 1, 0).unwrap();
    rig.write(0, &[1; 100]);
    rig.join(0, (5, 1)).unwrap();
    rig.begin(0, 9, false, &[7; 50]).unwrap();
    rig.drain();
    for opening in 1..4 {
        rig.crash_and_reopen();
        assert_eq!(rig.part(0).added, (5, 1), "opening {opening}");
    }
}

/// Regression test: an opening rewrote a replica's `Left` record, but not its `Joined` record.
#[test]
fn a_replica_that_joined_and_left_is_still_that_replica() {
    let mut rig = Rig::opened(1, whole());
    rig.hard_state(0, 1, 0).unwrap();
    rig.join(0, (5, 1)).unwrap();
    rig.leave(0).unwrap();
    rig.drain();
    for opening in 1..4 {
        rig.crash_and_reopen();
        assert_eq!(rig.part(0).added, (5, 1), "opening {opening}");
    }
}

/// A short script with two partitions, hard state, entries, a truncation with new entries, a mark and idle time.
fn script(rig: &mut Rig) {
    let steps: [fn(&mut Rig); 12] = [
        |r| _ = r.entry(0, &[1; 300]),
        |r| _ = r.entry(1, &[2; 900]),
        |r| r.flush(),
        |r| _ = r.entry(0, &[3; 2000]),
        |r| _ = r.hard_state(1, 3, 2),
        |r| r.drain(),
        |r| _ = r.records(1, &[(2, vec![4; 50]), (3, vec![5; 5000])]),
        |r| r.drain(),
        |r| _ = r.truncate(1, 1).and_then(|()| r.records(1, &[(3, vec![6; 70])])),
        |r| r.mark(0, 1),
        |r| r.drain(),
        |r| r.rest(Duration::from_millis(120)),
    ];
    for step in steps {
        if !rig.works() {
            return;
        }
        step(rig);
    }
}

/// A script that fills segments, so that rolls and the preparation of segments are among the crash points.
fn rolling_script(rig: &mut Rig) {
    for i in 0..14u8 {
        if !rig.works() {
            return;
        }
        let _ = rig.entry(u64::from(i % 2), &vec![i; 20_000]);
        if i % 2 == 1 {
            rig.drain();
        }
    }
}

/// Crashes a script before, inside and after each of its operations, and recovers. With `again`, the recovery is
/// crashed too.
fn exhaust(options: &Options, script: fn(&mut Rig), seeds: u64, again: bool) {
    let mut rig = Rig::opened(1, options.clone());
    let first = rig.world.disk_ops(NODE);
    script(&mut rig);
    let boundaries = rig.world.disk_ops(NODE);
    let mut crashes = 0;
    for boundary in 0..boundaries {
        for moment in MOMENTS {
            let seeds = if moment == CrashPoint::Inside { seeds } else { 1 };
            for seed in 1..=seeds {
                let mut rig = Rig::new(seed, options.clone());
                rig.world.crash_at(NODE, boundary, moment);
                if rig.open().is_ok() {
                    script(&mut rig);
                }
                if rig.alive() {
                    // Completions in another order can make the script shorter by an operation or two.
                    rig.world.crash(NODE);
                }
                crashes += 1;
                rig.open().unwrap_or_else(|e| panic!("{boundary} {moment:?} seed {seed}: {e}"));
                rig.check_all();
                if again && boundary + 1 >= first {
                    recover_with_crashes(&mut rig, seed);
                }
                rig.reopen();
            }
        }
    }
    assert!(crashes > 60, "{crashes} crashes");
}

/// Crashes with an unfinished write, and then at each operation of the recovery.
fn recover_with_crashes(rig: &mut Rig, seed: u64) {
    let _ = rig.entry(0, &[9; 100]);
    rig.flush();
    let mut random = Random::new(seed);
    for boundary in 0.. {
        rig.world.crash(NODE);
        let moment = *random.pick(&MOMENTS).unwrap();
        rig.world.crash_at(NODE, boundary, moment);
        if rig.open().is_ok() {
            if rig.alive() {
                rig.world.calm();
                return;
            }
            continue;
        }
        rig.open().unwrap_or_else(|e| panic!("recovery crashed at {boundary} {moment:?}: {e}"));
        assert!(boundary < 200, "recovery takes so many operations");
    }
}

#[test]
fn every_crash_point_of_a_script() {
    exhaust(&tiny(), script, 6, false);
}

#[test]
#[ignore = "a search: `cargo xtask sim` runs it"]
fn every_crash_point_of_a_script_and_of_its_recovery() {
    exhaust(&tiny(), script, 1, true);
}

#[test]
fn every_crash_point_of_rolling() {
    exhaust(&tiny(), rolling_script, 2, false);
}

#[test]
#[ignore = "a search: `cargo xtask sim` runs it"]
fn every_crash_point_of_rolling_into_allocated_segments() {
    exhaust(&common::allocating(), rolling_script, 1, false);
    // The first segments get zeros, and those after the first roll do not.
    exhaust(&Options { allocate_from: 16 << 10, ..tiny() }, rolling_script, 1, false);
}

#[test]
fn every_crash_point_of_outgrowing_the_first_segments() {
    exhaust(&Options { starts_small: true, ..tiny() }, rolling_script, 1, false);
}

#[test]
fn every_crash_point_with_four_batches_in_flight() {
    let script = |rig: &mut Rig| {
        for i in 0..12u8 {
            if !rig.works() {
                return;
            }
            let _ = rig.entry(u64::from(i % 3), &vec![i; 1500]);
            if i == 7 {
                let _ = rig.truncate(1, 1);
            }
            rig.flush();
        }
        rig.drain();
    };
    exhaust(&Options { in_flight_max: 4, ..tiny() }, script, 6, false);
}

/// Four large batches are acknowledged but not proven by a later one. Rewriting them takes several batches.
#[test]
fn every_crash_point_of_writing_a_long_window_again() {
    let options = Options { in_flight_max: 4, segment_bytes: 512 << 10, ..whole() };
    for moment in MOMENTS {
        let mut boundary = 0;
        loop {
            let mut rig = Rig::opened(boundary, options.clone());
            for i in 0..4u8 {
                for _ in 0..3 {
                    rig.entry(0, &[i; 15_000]).unwrap();
                }
                rig.flush();
            }
            while rig.acked < rig.acts.len() {
                rig.poll(tidelog_io::Wait::Forever);
            }
            rig.world.crash(NODE);
            rig.world.crash_at(NODE, boundary, moment);
            if rig.open().is_ok() && rig.alive() {
                break;
            }
            assert!(!rig.alive());
            rig.open().unwrap_or_else(|e| panic!("{boundary} {moment:?}: {e}"));
            assert!(rig.check_all());
            assert_eq!(rig.now[&0].entries.len(), 12);
            boundary += 1;
        }
        assert!(boundary > 15, "{boundary}");
    }
}

/// An opening rewrites the previous epoch's tail, and its sync fails. The next opening in the same process can still
/// read the copy. If power fails before that opening finishes, only the old segments have the tail.
#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn every_crash_point_of_an_opening_behind_one_that_was_not_confirmed() {
    // The last batch is the first one of a segment, and nothing proves it.
    let make = || {
        let mut rig = Rig::opened(1, whole());
        let segments = rig.wal().stats().segments;
        while rig.wal().stats().segments < segments + 1 {
            rig.write(0, &[3; 9_000]);
        }
        rig.world.kill(NODE);
        rig.io = Some(rig.world.node(NODE));
        rig
    };
    let operations = {
        let mut rig = make();
        rig.open().unwrap();
        rig.world.disk_ops(NODE)
    };
    let mut crashes = 0;
    for number in 0..operations {
        for boundary in 0.. {
            let mut rig = make();
            rig.world.fail_at(NODE, number, DiskFault::SyncError);
            if rig.open().is_ok() {
                break; // the operation was not a sync
            }
            rig.world.crash_at(NODE, rig.world.disk_ops(NODE) + boundary, MOMENTS[boundary as usize % 3]);
            let _ = rig.open();
            if rig.alive() {
                break;
            }
            crashes += 1;
            let what = format!("a failed sync at {number}, a crash {boundary} operations behind it");
            rig.open().unwrap_or_else(|e| panic!("{what}: {e}"));
            assert!(rig.check_all(), "{what}");
        }
    }
    assert!(crashes > 50, "{crashes}");
}

/// Runs of random length with random acts, each ended by power loss, death of the process, a clean stop or a disk
/// error.
fn lives(seed: u64, options: Options, partitions: u64, payload_max: u64, faults: Option<DiskFaults>) {
    let _naming = Naming(seed);
    let mut random = Random::new(seed);
    let mut rig = Rig::new(seed, options);
    for _ in 0..8 {
        if random.chance(Rate::percent(40)) {
            rig.world.crash_at(NODE, random.below(60), *random.pick(&MOMENTS).unwrap());
        }
        // Now and then opening meets the errors, too, and is tried again in the same process.
        let faulty = faults.filter(|_| random.chance(Rate::percent(40)));
        rig.world.set_disk_faults(NODE, faulty.unwrap_or(DiskFaults::NONE));
        rig.foretold = faulty.is_none();
        let mut tries = 0;
        while let Err(e) = rig.open() {
            assert!(!rig.alive() || faulty.is_some(), "seed {seed}: a healthy disk opens: {e}");
            // A short write into a new segment is taken for a full disk.
            let short =
                matches!(&e, OpenError::NoSpace { error, .. } if error.kind == IoErrorKind::ShortWrite);
            assert!(short || matches!(e, OpenError::Io(_) | OpenError::Damaged(_)), "seed {seed}: {e}");
            rig.world.set_disk_faults(NODE, DiskFaults::NONE);
            tries += 1;
            assert!(tries < 3);
        }
        rig.world.set_disk_faults(NODE, DiskFaults::NONE);
        if !rig.check_all() {
            continue;
        }
        rig.world.set_disk_faults(NODE, faults.unwrap_or(DiskFaults::NONE));
        for _ in 0..random.below(120) {
            if !rig.works() {
                break;
            }
            rig.random_step(&mut random, partitions, payload_max);
        }
        if rig.failed.is_some() && rig.alive() {
            // Reopened in the same process, once nothing is in flight any more.
            assert!(rig.entry(0, b"late").is_err(), "a failed WAL takes nothing");
            rig.close();
            if random.coin() && rig.alive() {
                rig.world.calm();
                rig.open().unwrap();
                assert!(rig.check_all());
            }
        }
        match random.below(4) {
            0 if rig.alive() && rig.wal.is_some() => rig.close(),
            1 => rig.world.kill(NODE),
            _ => rig.world.crash(NODE),
        }
    }
}

#[test]
fn random_lives() {
    for seed in seeds(150) {
        lives(seed, tiny(), 4, 3000, None);
    }
}

#[test]
fn random_lives_in_allocated_segments() {
    for seed in seeds(30) {
        lives(
            seed,
            Options { in_flight_max: 1 + (seed as usize % 4), ..common::allocating() },
            4,
            3000,
            None,
        );
    }
}

#[test]
fn random_lives_with_large_records() {
    let options = Options { segment_bytes: 1 << 20, batch_bytes_max: 256 << 10, ..tiny() };
    for seed in seeds(25) {
        lives(seed, options.clone(), 2, 100_000, None);
    }
}

/// The extra seeds are regressions. With several batches in flight, a segment's last batch was missing, and part of the
/// next segment's first batch was there. Recovery assumed a roll, and the WAL did not open.
#[test]
fn random_lives_with_batches_in_flight() {
    for seed in seeds(80).chain([2071, 2146, 3266, 4221, 4979, 5301]) {
        lives(seed, Options { in_flight_max: 1 + (seed as usize % 4), ..tiny() }, 3, 2000, None);
    }
}

/// Seed 140 has a short write while an opening prepares a segment.
#[test]
fn random_lives_with_disk_errors() {
    for seed in seeds(120).chain([140]) {
        let faults = DiskFaults {
            write_error: Rate::per_million(5_000),
            short_write: Rate::per_million(5_000),
            sync_error: Rate::per_million(10_000),
            read_error: Rate::per_million(5_000),
            name_error: Rate::per_million(5_000),
            ..DiskFaults::NONE
        };
        lives(seed, tiny(), 3, 2000, Some(faults));
    }
}

/// The number of segments at the WAL's end in which nothing was ever written.
fn blanks(rig: &Rig) -> usize {
    let blank = |f: &str| {
        rig.world.durable_contents(NODE, f).is_some_and(|bytes| bytes.iter().skip(8192).all(|b| *b == 0))
    };
    common::segments(rig).iter().filter(|file| blank(file)).count()
}

/// Opening removes blank segments from the highest down, each durably before the next. It once removed them in any
/// order, and after a crash in between, every later opening took the gap for a lost segment.
#[test]
fn every_crash_point_of_removing_several_blank_segments() {
    let crashed = |boundary: u64| {
        let mut rig = Rig::new(boundary, whole());
        rig.foretold = boundary == 0; // an inspection takes time, and few crashes leave two blanks
        rig.world.crash_at(NODE, boundary, CrashPoint::Before);
        if rig.open().is_ok() {
            rolling_script(&mut rig);
        }
        let down = !rig.alive();
        (rig, down)
    };
    let mut several = 0;
    for boundary in 0.. {
        let (rig, down) = crashed(boundary);
        if !down {
            break;
        }
        if blanks(&rig) < 2 {
            continue;
        }
        several += 1;
        for step in 0.. {
            let moment = MOMENTS[step as usize % 3];
            let (mut rig, _) = crashed(boundary);
            rig.io = Some(rig.boot());
            rig.world.crash_at(NODE, step, moment);
            if rig.open().is_ok() && rig.alive() {
                break;
            }
            rig.open().unwrap_or_else(|e| panic!("crashed at {boundary}, then at {step} {moment:?}: {e}"));
            assert!(rig.check_all());
            assert!(step < 300, "an opening takes so many operations");
        }
    }
    assert!(several > 0, "no crash left two segments blank");
}
