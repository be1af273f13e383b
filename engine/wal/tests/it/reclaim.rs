//! Reclaiming on a full disk, and the checkpoint that an opening begins with.

use crate::common::scripts::stream;
use crate::common::{DIR, NODE, Rig, batches, checkpoints, tiny};
use std::time::Duration;
use tidelog_wal::{OpenError, Options};

/// The bases of the segments, ascending.
fn segments(rig: &Rig) -> Vec<u64> {
    let base = |name: &str| {
        let name = name.strip_prefix(DIR)?.strip_prefix('/')?.strip_suffix(".wal")?;
        (name.len() == 16).then(|| u64::from_str_radix(name, 16).ok()).flatten()
    };
    let mut bases: Vec<_> = rig.world.files(NODE).iter().filter_map(|f| base(&f.0)).collect();
    bases.sort_unstable();
    bases
}

/// A WAL on a full disk. An idle partition's entry lies in its second segment.
fn full_wal(options: Options) -> Rig {
    let mut rig = Rig::opened(1, options);
    for i in 0..40 {
        rig.entry(0, &[i; 6000]).unwrap();
        if segments(&rig)[1] < rig.wal().stats().bytes && rig.part(9).entries.is_empty() {
            rig.entry(9, b"quiet").unwrap();
        }
        rig.mark(0, u64::from(i) + 1);
        rig.drain();
    }
    rig.leave_space(64 * 1024);
    rig.fill(&[7; 6000], 2000);
    rig
}

/// Releases all but the last entry, and with `quiet` also the idle partition's entry. Then waits until the first
/// segments are reclaimed.
fn let_go(rig: &mut Rig, quiet: bool) {
    let parts: &[u64] = if quiet { &[0, 9] } else { &[0] };
    for &partition in parts {
        let last = rig.mark_all(partition);
        rig.drain();
        rig.low_water(partition, if partition == 0 { last } else { last + 1 }).unwrap();
    }
    let before = segments(rig);
    let mut steps = 0;
    while segments(rig)[0] == before[0] {
        rig.flush();
        rig.rest(Duration::from_millis(1));
        steps += 1;
        assert!(steps < 1000, "nothing goes: {:?}", rig.wal().stats());
    }
}

/// On a full disk checkpoints follow each other in one segment, so its first batch may name one that begins in a
/// removed or recycled segment. That is not damage: an opening skips it and takes one that later batches name. If those
/// are bad, it reports that and does not start with half a WAL.
#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn an_opening_passes_over_a_checkpoint_that_begins_in_what_was_given_back() {
    // Three cases for the checkpoint that the segment's first batch names: it is gone, its end and some chunks remain,
    // or its end and all chunks remain.
    let mut kinds = [0; 3];
    for every in (60..188).step_by(4) {
        for (quiet, wait) in [(true, 0), (true, 100), (false, 0), (false, 3), (false, 100)] {
            for bad in 0..3 {
                let mut rig = full_wal(Options { checkpoint_every: every << 10, ..tiny() });
                let_go(&mut rig, quiet);
                rig.rest(Duration::from_millis(wait));
                rig.world.crash(NODE);
                let named = checkpoints(&mut rig);
                let oldest = segments(&rig)[0];
                let what = format!("{every} KiB, quiet {quiet}, {wait} ms, {bad} bad: {named:x?}");
                let at = named.at.get(&named.first).copied();
                assert!(named.first > 0, "{what}");
                // The crash may have undone a removal, so the first checkpoint may have all that it needs.
                if oldest == 0
                    || named.first == named.last.0
                    || named.first == named.last.1
                    || at.is_some_and(|at| at >= oldest)
                {
                    continue; // it is one of the two that are kept
                }
                let whole = at.is_some_and(|at| named.chunks.iter().filter(|c| c.0 == at).count() >= 3);
                kinds[usize::from(at.is_some()) + usize::from(whole)] += 1;
                let kept = [named.last.0, named.last.1].map(|batch| named.at[&batch]);
                // An earlier one that still has all its segments would do as well.
                named.damage(
                    &rig,
                    &if bad == 2 { named.at.values().copied().collect() } else { kept[..bad].to_vec() },
                );
                let before = rig.world.files(NODE);
                let opened = rig.open();
                if bad == 2 {
                    let error = opened.expect_err(&what);
                    assert!(matches!(error, OpenError::Checkpoint { .. }), "{what}: {error}");
                    assert_eq!(rig.world.files(NODE), before, "{what}: nothing was changed");
                    continue;
                }
                let report = opened.unwrap_or_else(|e| panic!("{what}: {e}"));
                assert_eq!(report.checkpoint.map(|at| at.0), Some(kept[bad]), "{what}");
                assert_eq!(report.bad_checkpoints.len(), bad, "{what}: {:?}", report.bad_checkpoints);
                assert!(rig.check_all());
                rig.close();
                rig.open().unwrap_or_else(|e| panic!("{what}, again: {e}"));
                assert!(rig.check_all());
            }
        }
    }
    println!("{kinds:?}");
    assert!(kinds.iter().all(|n| *n > 0), "{kinds:?}");
}

/// As long as everything is there, no checkpoint is needed.
#[test]
fn an_opening_without_a_good_checkpoint_reads_everything() {
    let mut rig = Rig::opened(1, tiny());
    for i in 0..200u8 {
        rig.write(u64::from(i % 2), &vec![i; 6000]);
    }
    rig.close();
    let named = checkpoints(&mut rig);
    assert!(named.last.1 > 0 && segments(&rig)[0] == 0, "{named:x?}");
    for (_, file, offset) in &named.chunks {
        assert!(rig.world.flip(NODE, file, offset + 70));
    }
    let report = rig.open().unwrap();
    assert_eq!((report.checkpoint, report.bad_checkpoints.is_empty()), (None, false));
    assert!(rig.check_all());
}

/// A full WAL whose last segment is also filled with hard states: `hard_states` of them, or as many as fit.
fn filled_up(hard_states: u64) -> Rig {
    let mut rig = full_wal(Options { checkpoint_every: 96 << 10, ..tiny() });
    // Checkpoints would free the segments that hold only hard states.
    rig.saves = false;
    for generation in 2..2 + hard_states {
        if rig.hard_state(5, generation, 1).is_err() {
            break;
        }
        rig.drain();
    }
    rig.saves = true;
    // One last batch releases everything, if it fits.
    for partition in [0, 9] {
        let last = rig.mark_all(partition);
        let _ = rig.low_water(partition, last + 1);
    }
    rig.drain();
    rig
}

/// Waits up to `most` for the oldest segment's name to go, and returns whether it did. If `busy`, hard states keep
/// filling the WAL meanwhile.
fn until_one_goes(rig: &mut Rig, most: Duration, busy: bool) -> bool {
    let oldest = segments(rig)[0];
    let end = rig.time().after(most);
    while rig.time() < end {
        if segments(rig)[0] != oldest {
            return true;
        }
        if busy && rig.wal().stats().in_flight == 0 {
            let generation = rig.part(5).hard_state.0 + 1;
            let _ = rig.hard_state(5, generation, 1);
        }
        rig.flush();
        rig.rest(Duration::from_micros(200));
    }
    false
}

/// Whether there is room for one more batch, after the last one or in a later segment.
fn has_room(rig: &mut Rig) -> bool {
    let (_, offset, last) = batches(rig).pop().unwrap();
    let newest = last.lsn.0 - offset;
    last.end().0 + 8192 <= newest + tiny().segment_bytes || segments(rig).iter().any(|base| *base > newest)
}

/// If there is no room for a batch that names the newest checkpoint, a segment must be reclaimed without one. Otherwise
/// nothing is reclaimed before that batch is durable, even if it takes the last room, so that the older checkpoint
/// remains if the newest is bad. A stuck WAL resumes when there is space again.
#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn what_goes_when_there_is_no_room_for_a_batch() {
    let (mut named_first, mut nowhere, mut stuck) = (0, 0, 0);
    for (hard_states, busy) in (20..90).flat_map(|hard_states| [(hard_states, false), (hard_states, true)]) {
        let what = format!("{hard_states} hard states, busy {busy}");
        for damaged in [true, false] {
            let mut rig = filled_up(hard_states);
            if !until_one_goes(&mut rig, Duration::from_secs(2), busy) {
                if damaged {
                    stuck += 1;
                    goes_on(&mut rig, &what);
                }
                continue;
            }
            rig.world.crash(NODE);
            let named = checkpoints(&mut rig);
            let room = has_room(&mut rig);
            let newest = named.at[&named.last.0];
            if damaged {
                named.damage(&rig, &[newest]);
            }
            // An opening needs a segment of its own.
            rig.world.set_capacity(NODE, None);
            match rig.open() {
                Ok(_) => named_first += u64::from(damaged),
                Err(error) => {
                    assert!(damaged && !room, "{what}: {error}; {named:x?}");
                    nowhere += 1;
                    continue;
                }
            }
            assert!(rig.check_all());
            goes_on(&mut rig, &what);
        }
    }
    println!("{named_first} named first, {nowhere} without a place for it, {stuck} stuck");
    assert!(named_first > 20 && nowhere > 0 && stuck > 0);
}

/// Restores the space, and checks that the WAL accepts entries and reclaims segments.
fn goes_on(rig: &mut Rig, what: &str) {
    rig.world.set_capacity(NODE, None);
    rig.rest(Duration::from_millis(500));
    assert!(rig.await_space(), "{what}: writing never resumed");
    let before = rig.wal().stats().reclaimed;
    for partition in [0, 9] {
        let last = rig.mark_all(partition);
        rig.drain();
        rig.low_water(partition, last + 1).unwrap();
    }
    for i in 0..2000u64 {
        if rig.wal().stats().reclaimed > before {
            break;
        }
        // A checkpoint comes when sixteen times the length of the last one was written.
        rig.entry(0, &[i as u8; 6000]).unwrap_or_else(|e| panic!("{what}: {e}"));
        rig.drain();
        let last = rig.mark_all(0);
        rig.low_water(0, last).unwrap();
        rig.drain();
    }
    assert!(rig.wal().stats().reclaimed > before, "{what}: {:?}", rig.wal().stats());
    assert!(rig.check_all());
    rig.world.crash(NODE);
    rig.open().unwrap_or_else(|e| panic!("{what}: {e}"));
    assert!(rig.check_all());
}

/// A WAL with a scrubber, which has taken `entries` and then had a `rest`.
fn scrubbed(entries: u64, rest: Duration) -> Rig {
    let options = Options { scrub_rate: 64 << 20, scrub_every: Duration::from_secs(10), ..tiny() };
    let mut rig = Rig::opened(13, options);
    stream(&mut rig, 1, entries, 4);
    rig.rest(rest);
    rig
}

/// Two consecutive batches are unreadable, so nothing says what the first held. Recoverable entries are repaired, and
/// two checkpoints are begun after the damage. The next opening starts from one of them, although its segment's first
/// batch names an older one.
#[test]
fn an_opening_begins_behind_what_nothing_tells_of() {
    let make = |entries| scrubbed(entries, Duration::from_millis(20));
    let (mut older, mut opened) = (0, 0);
    for entries in (120..200).step_by(7) {
        let mut rig = make(entries);
        rig.close();
        let all = batches(&mut rig);
        for at in (all.len() - 30..all.len() - 6).step_by(5) {
            let mut rig = make(entries);
            for (file, offset, header) in &all[at..at + 2] {
                let len = u64::from(header.total_len);
                assert!(rig.world.make_unreadable(NODE, file, *offset, len));
            }
            let passes = rig.wal().scrubbed().passes;
            while rig.wal().scrubbed().passes == passes {
                rig.rest(Duration::from_secs(1));
            }
            rig.heal();
            for _ in 0..20 {
                rig.rest(Duration::from_millis(200));
                rig.flush();
            }
            rig.close();
            let what = format!("{entries}: {at}");
            let report = rig.open().unwrap_or_else(|e| panic!("{what}: {e}"));
            let began = report.checkpoint.unwrap().0;
            let (.., first) = all.iter().rfind(|(_, offset, _)| *offset == 8192).unwrap();
            let same = (first.lsn.0..first.lsn.0 + tiny().segment_bytes - 8192).contains(&began);
            older += u64::from(same && first.checkpoint.0 < began);
            assert!(rig.lost.is_empty(), "{what}: {:?}", rig.lost);
            rig.check_all();
            opened += 1;
        }
    }
    assert!(opened > 30 && older > 10, "{opened} opened, of {older} the first batch names an older one");
}

/// Regression: the scrubber looked for a successor that tells where the segment ends, and skipped the segment.
#[test]
fn the_newest_segment_is_scrubbed_when_it_is_exactly_full() {
    let make = |entries| scrubbed(entries, Duration::from_secs(1));
    let ends_full = |entries: u64| {
        let mut rig = make(entries);
        rig.close();
        let all = batches(&mut rig);
        let (_, offset, last) = all.last().unwrap();
        let (file, earlier, _) = all[all.len() - 5].clone();
        (offset + u64::from(last.total_len) == tiny().segment_bytes).then_some((entries, file, earlier))
    };
    let (entries, file, offset) = (10..80).find_map(ends_full).expect("some log fills its segment");
    let mut rig = make(entries);
    assert!(rig.world.make_unreadable(NODE, &file, offset, 4096));
    rig.rest(Duration::from_secs(25));
    assert!(rig.wal().scrubbed().last.contains(&format!("byte {offset}")), "{:?}", rig.wal().scrubbed());
}

/// Each start begins a segment. If the previous start's segment holds little, its records are rewritten and it is
/// reclaimed at once. Nothing else runs in this test that could free space later.
#[test]
fn a_start_gives_back_the_segment_of_a_start_that_added_little() {
    let mut rig = Rig::opened(1, tiny());
    rig.write(0, b"first");
    let mut after = Vec::new();
    for _ in 0..12 {
        rig.world.kill(NODE);
        rig.open().unwrap();
        rig.write(0, b"one more");
        after.push(segments(&rig).len());
    }
    assert!(after[11] <= after[1], "segments after each start: {after:?}");
}
