//! Reclaiming segments on a full disk, and the choice of the checkpoint from which recovery starts.

use crate::common::scripts::append_and_trim;
use crate::common::{DIR, ModelHarness, NODE, batches, checkpoints, tiny_options};
use std::time::Duration;
use tidelog_wal::{OpenError, Options};

/// The base LSNs of the segments, in ascending order.
fn segments(harness: &ModelHarness) -> Vec<u64> {
    let base = |name: &str| {
        let name = name.strip_prefix(DIR)?.strip_prefix('/')?.strip_suffix(".wal")?;
        (name.len() == 16).then(|| u64::from_str_radix(name, 16).ok()).flatten()
    };
    let mut bases: Vec<_> = harness.world.files(NODE).iter().filter_map(|f| base(&f.0)).collect();
    bases.sort_unstable();
    bases
}

/// A WAL on a full disk. An idle partition's entry lies in its second segment.
fn full_wal(options: Options) -> ModelHarness {
    fill(ModelHarness::opened(1, options))
}

fn fill(mut harness: ModelHarness) -> ModelHarness {
    for i in 0..40 {
        harness.append_entry(0, &[i; 6000]).unwrap();
        if segments(&harness)[1] < harness.wal().stats().bytes && harness.partition(9).entries.is_empty() {
            harness.append_entry(9, b"quiet").unwrap();
        }
        harness.set_high_water(0, u64::from(i) + 1);
        harness.drain();
    }
    harness.set_free_space(64 * 1024);
    harness.fill_disk(&[7; 6000], 2000);
    harness
}

/// Trims all but the last entry, and with `trims_idle` also the idle partition's entry. Then waits until the first
/// segments are reclaimed.
fn trim_and_reclaim(harness: &mut ModelHarness, trims_idle: bool) {
    let partitions: &[u64] = if trims_idle { &[0, 9] } else { &[0] };
    for &partition in partitions {
        let last = harness.commit_all(partition);
        harness.drain();
        harness.append_low_water(partition, if partition == 0 { last } else { last + 1 }).unwrap();
    }
    let before = segments(harness);
    let mut steps = 0;
    while segments(harness)[0] == before[0] {
        harness.flush();
        harness.idle_for(Duration::from_millis(1));
        steps += 1;
        assert!(steps < 1000, "nothing is reclaimed: {:?}", harness.wal().stats());
    }
}

/// On a full disk, checkpoints follow each other within one segment, so its first batch may reference a checkpoint that
/// begins in a removed or recycled segment. That is not corruption: recovery skips it and uses one that later batches
/// reference. If those are corrupt, recovery fails rather than starting with half a WAL.
#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn recovery_skips_checkpoint_that_begins_in_reclaimed_segment() {
    // Counts three cases for the checkpoint that the segment's first batch references: it is gone, its end record and
    // some chunks remain, or its end record and all chunks remain.
    let mut kinds = [0; 3];
    for interval_kib in (60..188).step_by(4) {
        for (trims_idle, wait_ms) in [(true, 0), (true, 100), (false, 0), (false, 3), (false, 100)] {
            for corrupt_count in 0..3 {
                let mut harness =
                    full_wal(Options { checkpoint_every: interval_kib << 10, ..tiny_options() });
                trim_and_reclaim(&mut harness, trims_idle);
                harness.idle_for(Duration::from_millis(wait_ms));
                harness.world.crash(NODE);
                let on_disk = checkpoints(&mut harness);
                let oldest = segments(&harness)[0];
                let context = format!(
                    "{interval_kib} KiB, trims idle {trims_idle}, {wait_ms} ms, {corrupt_count} corrupt: {on_disk:x?}"
                );
                let checkpoint_lsn = on_disk.lsn_by_end_batch.get(&on_disk.first_reference).copied();
                assert!(on_disk.first_reference > 0, "{context}");
                // The crash may have undone a removal, so the first checkpoint may have all that it needs.
                if oldest == 0
                    || on_disk.first_reference == on_disk.last_references.0
                    || on_disk.first_reference == on_disk.last_references.1
                    || checkpoint_lsn.is_some_and(|checkpoint_lsn| checkpoint_lsn >= oldest)
                {
                    continue; // it is one of the two retained checkpoints
                }
                let is_complete = checkpoint_lsn.is_some_and(|checkpoint_lsn| {
                    on_disk.chunks.iter().filter(|c| c.0 == checkpoint_lsn).count() >= 3
                });
                kinds[usize::from(checkpoint_lsn.is_some()) + usize::from(is_complete)] += 1;
                let retained = [on_disk.last_references.0, on_disk.last_references.1]
                    .map(|batch| on_disk.lsn_by_end_batch[&batch]);
                // An earlier checkpoint that still has all its segments would be usable too.
                on_disk.corrupt(
                    &harness,
                    &if corrupt_count == 2 {
                        on_disk.lsn_by_end_batch.values().copied().collect()
                    } else {
                        retained[..corrupt_count].to_vec()
                    },
                );
                let before = harness.world.files(NODE);
                let opened = harness.open();
                if corrupt_count == 2 {
                    let error = opened.expect_err(&context);
                    assert!(matches!(error, OpenError::Checkpoint { .. }), "{context}: {error}");
                    assert_eq!(harness.world.files(NODE), before, "{context}: nothing was changed");
                    continue;
                }
                let report = opened.unwrap_or_else(|e| panic!("{context}: {e}"));
                assert_eq!(
                    report.checkpoint.map(|checkpoint_lsn| checkpoint_lsn.0),
                    Some(retained[corrupt_count]),
                    "{context}"
                );
                assert_eq!(
                    report.bad_checkpoints.len(),
                    corrupt_count,
                    "{context}: {:?}",
                    report.bad_checkpoints
                );
                assert!(harness.check_all());
                if harness.wal().stats().spares == 0 {
                    // Checkpoints and this recovery have used the entire reserve. The next recovery needs a segment, so
                    // the WAL must first run long enough to reclaim one.
                    harness.idle_for(Duration::from_millis(100));
                }
                harness.close();
                harness.open().unwrap_or_else(|e| panic!("{context}, again: {e}"));
                assert!(harness.check_all());
            }
        }
    }
    println!("{kinds:?}");
    assert!(kinds.iter().all(|n| *n > 0), "{kinds:?}");
}

/// Regression: a checkpoint of the untrimmed state exceeded the reserve and stalled, so no later one could start.
#[test]
fn trim_frees_full_disk_although_large_checkpoint_has_stalled() {
    let mut harness = full_wal(Options { checkpoint_every: 148 << 10, ..tiny_options() });
    trim_and_reclaim(&mut harness, true);
    assert!(harness.await_space());
    assert!(harness.check_all());
}

/// As long as all segments exist, recovery needs no checkpoint.
#[test]
fn recovery_without_intact_checkpoint_replays_everything() {
    let mut harness = ModelHarness::opened(1, tiny_options());
    for i in 0..200u8 {
        harness.write(u64::from(i % 2), &vec![i; 6000]);
    }
    harness.close();
    let on_disk = checkpoints(&mut harness);
    assert!(on_disk.last_references.1 > 0 && segments(&harness)[0] == 0, "{on_disk:x?}");
    for (_, file, offset) in &on_disk.chunks {
        assert!(harness.world.flip_bit(NODE, file, offset + 70));
    }
    let report = harness.open().unwrap();
    assert_eq!((report.checkpoint, report.bad_checkpoints.is_empty()), (None, false));
    assert!(harness.check_all());
}

/// A full WAL whose last segment is also filled with hard states: `hard_states` of them, or as many as fit.
fn full_wal_with_hard_states(seed: u64, hard_states: u64) -> ModelHarness {
    let mut harness = ModelHarness::opened(seed, Options { checkpoint_every: 96 << 10, ..tiny_options() });
    // A segment rewrite copies the first segment into a spare. This entry is never trimmed, because the trim would
    // otherwise free that spare at once, and there would always be room for another batch.
    harness.append_entry(8, b"retained").unwrap();
    let mut harness = fill(harness);
    // Checkpoints would free the segments that hold only hard states.
    harness.allows_checkpoints = false;
    for generation in 2..2 + hard_states {
        if harness.append_hard_state(5, generation, 1).is_err() {
            break;
        }
        harness.drain();
    }
    harness.allows_checkpoints = true;
    // One last batch trims the other partitions, if it fits.
    for partition in [0, 9] {
        let last = harness.commit_all(partition);
        let _ = harness.append_low_water(partition, last + 1);
    }
    harness.drain();
    harness
}

/// Waits up to `timeout` for the oldest segment to be reclaimed, and returns whether it was. If `busy`, hard states
/// keep filling the WAL meanwhile.
fn await_reclaim(harness: &mut ModelHarness, timeout: Duration, busy: bool) -> bool {
    let oldest = segments(harness)[0];
    let end = harness.time().after(timeout);
    while harness.time() < end {
        if segments(harness)[0] != oldest {
            return true;
        }
        if busy && harness.wal().stats().in_flight == 0 {
            let generation = harness.partition(5).hard_state.0 + 1;
            let _ = harness.append_hard_state(5, generation, 1);
        }
        harness.flush();
        harness.idle_for(Duration::from_micros(200));
    }
    false
}

/// Whether there is room for one more batch, after the last one or in a later segment.
fn has_room(harness: &mut ModelHarness) -> bool {
    let (_, offset, last) = batches(harness).pop().unwrap();
    let newest = last.lsn.0 - offset;
    last.end().0 + 8192 <= newest + tiny_options().segment_bytes
        || segments(harness).iter().any(|base| *base > newest)
}

/// If there is no room for a batch that references the newest checkpoint, a segment must be reclaimed without such a
/// batch. Otherwise nothing is reclaimed before that batch is durable, even if it takes the last free space, so that
/// the older checkpoint remains usable if the newest is corrupt. A stuck WAL resumes when there is space again.
#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn reclaim_waits_for_reference_unless_no_batch_fits() {
    let (mut referenced_first, mut no_room, mut stuck) = (0, 0, 0);
    let sweep = (20..90).flat_map(|hard_states| [(1, hard_states, false), (1, hard_states, true)]);
    // If both checkpoints barely fit, the disk's timing decides whether the last batch references the second one.
    let races = (2..12).flat_map(|seed| (36..39).map(move |hard_states| (seed, hard_states, true)));
    for (seed, hard_states, busy) in sweep.chain(races) {
        let context = format!("seed {seed}, {hard_states} hard states, busy {busy}");
        for corrupt in [true, false] {
            let mut harness = full_wal_with_hard_states(seed, hard_states);
            if !await_reclaim(&mut harness, Duration::from_secs(2), busy) {
                if corrupt {
                    stuck += 1;
                    assert_resumes(&mut harness, &context);
                }
                continue;
            }
            harness.world.crash(NODE);
            let on_disk = checkpoints(&mut harness);
            let room = has_room(&mut harness);
            let newest = on_disk.lsn_by_end_batch[&on_disk.last_references.0];
            if corrupt {
                on_disk.corrupt(&harness, &[newest]);
            }
            // Recovery needs a segment of its own.
            harness.world.set_capacity(NODE, None);
            match harness.open() {
                Ok(_) => referenced_first += u64::from(corrupt),
                Err(error) => {
                    assert!(corrupt && !room, "{context}: {error}; {on_disk:x?}");
                    no_room += 1;
                    continue;
                }
            }
            assert!(harness.check_all());
            assert_resumes(&mut harness, &context);
        }
    }
    println!("{referenced_first} referenced first, {no_room} without room for a batch, {stuck} stuck");
    assert!(referenced_first > 20 && no_room > 0 && stuck > 0);
}

/// Restores the space, and checks that the WAL accepts entries and reclaims segments.
fn assert_resumes(harness: &mut ModelHarness, context: &str) {
    harness.world.set_capacity(NODE, None);
    harness.idle_for(Duration::from_millis(500));
    assert!(harness.await_space(), "{context}: writing never resumed");
    let before = harness.wal().stats().reclaimed;
    for partition in [0, 9] {
        let last = harness.commit_all(partition);
        harness.drain();
        harness.append_low_water(partition, last + 1).unwrap();
    }
    for i in 0..2000u64 {
        if harness.wal().stats().reclaimed > before {
            break;
        }
        // A checkpoint is written after sixteen times the size of the previous one in other data.
        harness.append_entry(0, &[i as u8; 6000]).unwrap_or_else(|e| panic!("{context}: {e}"));
        harness.drain();
        let last = harness.commit_all(0);
        harness.append_low_water(0, last).unwrap();
        harness.drain();
    }
    assert!(harness.wal().stats().reclaimed > before, "{context}: {:?}", harness.wal().stats());
    assert!(harness.check_all());
    harness.world.crash(NODE);
    harness.open().unwrap_or_else(|e| panic!("{context}: {e}"));
    assert!(harness.check_all());
}

/// A WAL with a scrubber, which has appended `entries` and then been idle for `idle_time`.
fn scrubbed_wal(entries: u64, idle_time: Duration) -> ModelHarness {
    let options = Options { scrub_rate: 64 << 20, scrub_every: Duration::from_secs(10), ..tiny_options() };
    let mut harness = ModelHarness::opened(13, options);
    append_and_trim(&mut harness, 1, entries, 4);
    harness.idle_for(idle_time);
    harness
}

/// Two consecutive batches are unreadable, so nothing records what the first one held. Recoverable entries are
/// repaired, and two checkpoints are started after the corruption. The next recovery starts from one of them, although
/// its segment's first batch references an older one.
#[test]
fn recovery_starts_after_corruption_with_unknown_contents() {
    let make = |entries| scrubbed_wal(entries, Duration::from_millis(20));
    let (mut older, mut opened) = (0, 0);
    for entries in (120..200).step_by(7) {
        let mut harness = make(entries);
        harness.close();
        let all = batches(&mut harness);
        for at in (all.len() - 30..all.len() - 6).step_by(5) {
            let mut harness = make(entries);
            for (file, offset, header) in &all[at..at + 2] {
                let len = u64::from(header.total_len);
                assert!(harness.world.make_unreadable(NODE, file, *offset, len));
            }
            let passes = harness.wal().scrub_stats().passes;
            while harness.wal().scrub_stats().passes == passes {
                harness.idle_for(Duration::from_secs(1));
            }
            harness.repair_lost();
            for _ in 0..20 {
                harness.idle_for(Duration::from_millis(200));
                harness.flush();
            }
            harness.close();
            let context = format!("{entries}: {at}");
            let report = harness.open().unwrap_or_else(|e| panic!("{context}: {e}"));
            let checkpoint_lsn = report.checkpoint.unwrap().0;
            let (.., first) = all.iter().rfind(|(_, offset, _)| *offset == 8192).unwrap();
            let is_same_segment =
                (first.lsn.0..first.lsn.0 + tiny_options().segment_bytes - 8192).contains(&checkpoint_lsn);
            older += u64::from(is_same_segment && first.checkpoint.0 < checkpoint_lsn);
            assert!(harness.lost.is_empty(), "{context}: {:?}", harness.lost);
            harness.check_all();
            opened += 1;
        }
    }
    assert!(
        opened > 30 && older > 10,
        "{opened} opened, in {older} the first batch references an older checkpoint"
    );
}

/// Regression test: the scrubber looked for a next segment to learn where this one ends, and skipped the segment.
#[test]
fn exactly_full_newest_segment_is_scrubbed() {
    let make = |entries| scrubbed_wal(entries, Duration::from_secs(1));
    let ends_full = |entries: u64| {
        let mut harness = make(entries);
        harness.close();
        let all = batches(&mut harness);
        let (_, offset, last) = all.last().unwrap();
        let (file, earlier, _) = all[all.len() - 5].clone();
        (offset + u64::from(last.total_len) == tiny_options().segment_bytes)
            .then_some((entries, file, earlier))
    };
    let (entries, file, offset) = (10..80).find_map(ends_full).expect("some log fills its segment");
    let mut harness = make(entries);
    assert!(harness.world.make_unreadable(NODE, &file, offset, 4096));
    harness.idle_for(Duration::from_secs(25));
    assert!(
        harness.wal().scrub_stats().last_corruption.contains(&format!("byte {offset}")),
        "{:?}",
        harness.wal().scrub_stats()
    );
}

/// Each restart begins a new segment. If the previous run's segment holds little, its records are rewritten and it is
/// reclaimed at once. Nothing else runs in this test that could free the space later.
#[test]
fn restart_reclaims_nearly_empty_segment_of_previous_run() {
    let mut harness = ModelHarness::opened(1, tiny_options());
    harness.write(0, b"first");
    let mut segment_counts = Vec::new();
    for _ in 0..12 {
        harness.world.kill(NODE);
        harness.open().unwrap();
        harness.write(0, b"one more");
        segment_counts.push(segments(&harness).len());
    }
    assert!(segment_counts[11] <= segment_counts[1], "segments after each start: {segment_counts:?}");
}
