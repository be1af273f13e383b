//! Reclaiming segments on a full disk, and the choice of the checkpoint from which recovery starts.
//!
//! A checkpoint is stored in the WAL itself, as chunk records and an end record. Each batch header *references* the two
//! newest checkpoints, and a segment may be reclaimed only if neither of them needs it. On a full disk, the last spares
//! are a reserve for control records, checkpoints and recovery.

use crate::common::scripts::append_and_trim;
use crate::common::{DIR, ModelHarness, NODE, batches, checkpoints, tiny_options};
use std::time::Duration;
use tidelog_wal::format::BATCHES_START;
use tidelog_wal::{OpenError, Options};

/// The partition that fills the disk.
const BUSY_PARTITION: u64 = 0;
/// A partition with a single entry.
const IDLE_PARTITION: u64 = 9;
/// A partition that writes only hard states.
const VOTING_PARTITION: u64 = 5;
/// A batch has at least two pages.
const SMALLEST_BATCH_BYTES: u64 = 8192;

/// The LSNs at which the segments begin, in ascending order. A segment is named after its LSN, in 16 hex digits.
fn segment_lsns(harness: &ModelHarness) -> Vec<u64> {
    let parse_lsn = |name: &str| {
        let name = name.strip_prefix(DIR)?.strip_prefix('/')?.strip_suffix(".wal")?;
        (name.len() == 16).then(|| u64::from_str_radix(name, 16).ok()).flatten()
    };
    let mut lsns: Vec<_> = harness.world.files(NODE).iter().filter_map(|(path, _)| parse_lsn(path)).collect();
    lsns.sort_unstable();
    lsns
}

/// A WAL on a full disk. An idle partition's entry lies in its second segment.
fn full_wal(options: Options) -> ModelHarness {
    fill_wal(ModelHarness::opened(1, options))
}

fn fill_wal(mut harness: ModelHarness) -> ModelHarness {
    for i in 0..40 {
        harness.append_entry(BUSY_PARTITION, &[i; 6000]).unwrap();
        if segment_lsns(&harness)[1] < harness.wal().stats().bytes
            && harness.partition(IDLE_PARTITION).entries.is_empty()
        {
            harness.append_entry(IDLE_PARTITION, b"quiet").unwrap();
        }
        harness.set_high_water(BUSY_PARTITION, u64::from(i) + 1);
        harness.wait_until_durable();
    }
    harness.set_free_space(64 * 1024);
    harness.fill_disk(&[7; 6000], 2000);
    harness
}

/// Trims all but the last entry, and with `trims_idle` also the idle partition's entry. Then waits until the first
/// segments are reclaimed.
fn trim_and_reclaim(harness: &mut ModelHarness, trims_idle: bool) {
    let partitions: &[u64] = if trims_idle { &[BUSY_PARTITION, IDLE_PARTITION] } else { &[BUSY_PARTITION] };
    for &partition in partitions {
        let last = harness.commit_all(partition);
        harness.wait_until_durable();
        harness
            .append_low_water(partition, if partition == BUSY_PARTITION { last } else { last + 1 })
            .unwrap();
    }
    let lsns_before = segment_lsns(harness);
    let mut steps = 0;
    while segment_lsns(harness)[0] == lsns_before[0] {
        harness.flush();
        harness.idle_for(Duration::from_millis(1));
        steps += 1;
        assert!(steps < 1000, "nothing is reclaimed: {:?}", harness.wal().stats());
    }
}

/// On a full disk, checkpoints follow each other within one segment. So that segment's first batch may reference an
/// outdated checkpoint that begins in a removed or recycled segment. That is not corruption: recovery skips the
/// outdated checkpoint, and uses one that later batches reference. If those checkpoints are corrupt, recovery fails
/// rather than starting with half a WAL.
#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn recovery_skips_checkpoint_that_begins_in_reclaimed_segment() {
    // Counts three cases for the checkpoint that the segment's first batch references: it is gone, its end record and
    // some chunks remain, or its end record and all chunks remain.
    let mut case_counts = [0; 3];
    for interval_kib in (60..188).step_by(4) {
        for (trims_idle, wait_ms) in [(true, 0), (true, 100), (false, 0), (false, 3), (false, 100)] {
            for corrupt_count in 0..3 {
                let mut harness =
                    full_wal(Options { checkpoint_every: interval_kib << 10, ..tiny_options() });
                trim_and_reclaim(&mut harness, trims_idle);
                harness.idle_for(Duration::from_millis(wait_ms));
                harness.world.crash(NODE);
                let checkpoints_on_disk = checkpoints(&mut harness);
                let oldest_segment_lsn = segment_lsns(&harness)[0];
                let context = format!(
                    "{interval_kib} KiB, trims idle {trims_idle}, {wait_ms} ms, {corrupt_count} corrupt: {checkpoints_on_disk:x?}"
                );
                let (newer_reference, older_reference) = checkpoints_on_disk.last_references;
                let checkpoint_lsn =
                    checkpoints_on_disk.lsn_by_end_batch.get(&checkpoints_on_disk.first_reference).copied();
                assert!(checkpoints_on_disk.first_reference > 0, "{context}");
                // Skip the case if the first batch's checkpoint is not outdated: it is one of the two retained
                // checkpoints, or it still has all its segments, for example because the crash has undone a removal.
                if oldest_segment_lsn == 0
                    || checkpoints_on_disk.first_reference == newer_reference
                    || checkpoints_on_disk.first_reference == older_reference
                    || checkpoint_lsn.is_some_and(|checkpoint_lsn| checkpoint_lsn >= oldest_segment_lsn)
                {
                    continue;
                }
                let is_complete = checkpoint_lsn.is_some_and(|checkpoint_lsn| {
                    checkpoints_on_disk.chunks.iter().filter(|(lsn, ..)| *lsn == checkpoint_lsn).count() >= 3
                });
                case_counts[usize::from(checkpoint_lsn.is_some()) + usize::from(is_complete)] += 1;
                let retained_lsns = [newer_reference, older_reference]
                    .map(|batch| checkpoints_on_disk.lsn_by_end_batch[&batch]);
                // An earlier checkpoint that still has all its segments would be usable too, so the case that must fail
                // corrupts all checkpoints.
                checkpoints_on_disk.corrupt(
                    &harness,
                    &if corrupt_count == 2 {
                        checkpoints_on_disk.lsn_by_end_batch.values().copied().collect()
                    } else {
                        retained_lsns[..corrupt_count].to_vec()
                    },
                );
                let files_before = harness.world.files(NODE);
                let opened = harness.open();
                if corrupt_count == 2 {
                    let error = opened.expect_err(&context);
                    assert!(matches!(error, OpenError::Checkpoint { .. }), "{context}: {error}");
                    assert_eq!(harness.world.files(NODE), files_before, "{context}: nothing was changed");
                    continue;
                }
                let report = opened.unwrap_or_else(|e| panic!("{context}: {e}"));
                assert_eq!(
                    report.checkpoint.map(|checkpoint_lsn| checkpoint_lsn.0),
                    Some(retained_lsns[corrupt_count]),
                    "{context}"
                );
                assert_eq!(
                    report.bad_checkpoints.len(),
                    corrupt_count,
                    "{context}: {:?}",
                    report.bad_checkpoints
                );
                assert!(harness.check_all_entries());
                if harness.wal().stats().spares == 0 {
                    // Checkpoints and this recovery have used the entire reserve. The next recovery needs a segment, so
                    // the WAL must first run long enough to reclaim one.
                    harness.idle_for(Duration::from_millis(100));
                }
                harness.close();
                harness.open().unwrap_or_else(|e| panic!("{context}, second recovery: {e}"));
                assert!(harness.check_all_entries());
            }
        }
    }
    println!("{case_counts:?}");
    assert!(case_counts.iter().all(|n| *n > 0), "a case never occurred: {case_counts:?}");
}

/// Regression: a checkpoint of the untrimmed state exceeded the reserve and got stuck, so no later one could start.
#[test]
fn trim_frees_full_disk_although_large_checkpoint_has_stuck() {
    // This checkpoint interval reproduces the problem.
    let mut harness = full_wal(Options { checkpoint_every: 148 << 10, ..tiny_options() });
    trim_and_reclaim(&mut harness, true);
    assert!(harness.await_space());
    assert!(harness.check_all_entries());
}

/// As long as all segments exist, recovery needs no checkpoint.
#[test]
fn recovery_without_intact_checkpoint_replays_everything() {
    let mut harness = ModelHarness::opened(1, tiny_options());
    for i in 0..200u8 {
        harness.write(u64::from(i % 2), &vec![i; 6000]);
    }
    harness.close();
    let checkpoints_on_disk = checkpoints(&mut harness);
    let (_, older_reference) = checkpoints_on_disk.last_references;
    assert!(older_reference > 0 && segment_lsns(&harness)[0] == 0, "{checkpoints_on_disk:x?}");
    for (_, file, offset) in &checkpoints_on_disk.chunks {
        // The chunk's payload begins after a record header of 64 bytes.
        assert!(harness.world.flip_bit(NODE, file, offset + 70));
    }
    let report = harness.open().unwrap();
    assert_eq!((report.checkpoint, report.bad_checkpoints.is_empty()), (None, false));
    assert!(harness.check_all_entries());
}

/// A full WAL whose last segment is also filled with hard states: `hard_states` of them, or as many as fit.
fn full_wal_with_hard_states(seed: u64, hard_states: u64) -> ModelHarness {
    let mut harness = ModelHarness::opened(seed, Options { checkpoint_every: 96 << 10, ..tiny_options() });
    // Before the first segment is reclaimed, its live entries are copied into a spare. This entry is never trimmed,
    // because the trim would otherwise free that spare at once, and there would always be room for another batch.
    harness.append_entry(8, b"retained").unwrap();
    let mut harness = fill_wal(harness);
    // Checkpoints would free the segments that hold only hard states.
    harness.allows_checkpoints = false;
    for generation in 2..2 + hard_states {
        if harness.append_hard_state(VOTING_PARTITION, generation, 1).is_err() {
            break;
        }
        harness.wait_until_durable();
    }
    harness.allows_checkpoints = true;
    // One last batch trims the other partitions, if it fits.
    for partition in [BUSY_PARTITION, IDLE_PARTITION] {
        let last = harness.commit_all(partition);
        let _ = harness.append_low_water(partition, last + 1);
    }
    harness.wait_until_durable();
    harness
}

/// Waits up to `timeout` for the oldest segment to be reclaimed, and returns whether it was. With `keeps_voting`, hard
/// states keep filling the WAL meanwhile.
fn await_reclaim(harness: &mut ModelHarness, timeout: Duration, keeps_voting: bool) -> bool {
    let oldest_segment_lsn = segment_lsns(harness)[0];
    let end = harness.time().after(timeout);
    while harness.time() < end {
        if segment_lsns(harness)[0] != oldest_segment_lsn {
            return true;
        }
        if keeps_voting && harness.wal().stats().in_flight == 0 {
            let generation = harness.partition(VOTING_PARTITION).generation() + 1;
            let _ = harness.append_hard_state(VOTING_PARTITION, generation, 1);
        }
        harness.flush();
        harness.idle_for(Duration::from_micros(200));
    }
    false
}

/// Whether there is room for one more batch, after the last one or in a later segment.
fn has_room(harness: &mut ModelHarness) -> bool {
    let (_, offset, last_batch) = batches(harness).pop().unwrap();
    let newest_segment_lsn = last_batch.lsn.0 - offset;
    last_batch.end().0 + SMALLEST_BATCH_BYTES <= newest_segment_lsn + tiny_options().segment_bytes
        || segment_lsns(harness).iter().any(|lsn| *lsn > newest_segment_lsn)
}

/// The WAL normally reclaims a segment only after a durable batch references the newest checkpoint, even if that batch
/// takes the last free space. The older checkpoint then remains usable if the newest is corrupt. But if there is no
/// room for such a batch, the WAL must reclaim a segment without it. A WAL that cannot reclaim anything (is *stuck*)
/// resumes when there is space again.
#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn reclaim_waits_for_reference_unless_no_batch_fits() {
    let mut referenced_first = 0;
    let mut no_room = 0;
    let mut stuck = 0;
    // Each case is (seed, number of hard states, whether voting continues).
    let fill_levels = (20..90).flat_map(|hard_states| [(1, hard_states, false), (1, hard_states, true)]);
    // If both checkpoints barely fit, the disk's timing decides whether the last batch references the second one.
    let races = (2..12).flat_map(|seed| (36..39).map(move |hard_states| (seed, hard_states, true)));
    for (seed, hard_states, keeps_voting) in fill_levels.chain(races) {
        let context = format!("seed {seed}, {hard_states} hard states, keeps voting {keeps_voting}");
        for corrupts_newest in [true, false] {
            let mut harness = full_wal_with_hard_states(seed, hard_states);
            if !await_reclaim(&mut harness, Duration::from_secs(2), keeps_voting) {
                if corrupts_newest {
                    stuck += 1;
                    assert_resumes(&mut harness, &context);
                }
                continue;
            }
            harness.world.crash(NODE);
            let checkpoints_on_disk = checkpoints(&mut harness);
            let has_room_for_batch = has_room(&mut harness);
            let (newer_reference, _) = checkpoints_on_disk.last_references;
            let newest_lsn = checkpoints_on_disk.lsn_by_end_batch[&newer_reference];
            if corrupts_newest {
                checkpoints_on_disk.corrupt(&harness, &[newest_lsn]);
            }
            // Recovery needs a segment of its own.
            harness.world.set_capacity(NODE, None);
            match harness.open() {
                Ok(_) => referenced_first += u64::from(corrupts_newest),
                Err(error) => {
                    assert!(
                        corrupts_newest && !has_room_for_batch,
                        "{context}: {error}; {checkpoints_on_disk:x?}"
                    );
                    no_room += 1;
                    continue;
                }
            }
            assert!(harness.check_all_entries());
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
    let reclaimed_before = harness.wal().stats().reclaimed;
    for partition in [BUSY_PARTITION, IDLE_PARTITION] {
        let last = harness.commit_all(partition);
        harness.wait_until_durable();
        harness.append_low_water(partition, last + 1).unwrap();
    }
    for i in 0..2000u64 {
        if harness.wal().stats().reclaimed > reclaimed_before {
            break;
        }
        // Keep writing and trimming, because the next checkpoint is due only after sixteen times the size of the
        // previous one in other data.
        harness.append_entry(BUSY_PARTITION, &[i as u8; 6000]).unwrap_or_else(|e| panic!("{context}: {e}"));
        harness.wait_until_durable();
        let last = harness.commit_all(BUSY_PARTITION);
        harness.append_low_water(BUSY_PARTITION, last).unwrap();
        harness.wait_until_durable();
    }
    assert!(harness.wal().stats().reclaimed > reclaimed_before, "{context}: {:?}", harness.wal().stats());
    assert!(harness.check_all_entries());
    harness.world.crash(NODE);
    harness.open().unwrap_or_else(|e| panic!("{context}: {e}"));
    assert!(harness.check_all_entries());
}

/// A WAL with a scrubber, which has appended `entries` and then been idle for `idle_time`.
fn scrubbed_wal(entries: u64, idle_time: Duration) -> ModelHarness {
    let options = Options { scrub_rate: 64 << 20, scrub_every: Duration::from_secs(10), ..tiny_options() };
    let mut harness = ModelHarness::opened(13, options);
    let partitions = 1;
    let keep = 4;
    append_and_trim(&mut harness, partitions, entries, keep);
    harness.idle_for(idle_time);
    harness
}

/// A batch's contents are also listed in the next batch. Here two consecutive batches are unreadable, so nothing
/// records what the first one held, and a replay could not pass it. The scrubber finds this, the lost entries are
/// repaired, and two checkpoints are started after the corruption. The next recovery starts from one of them, although
/// the first batch of its segment references an older checkpoint.
#[test]
fn recovery_starts_after_corruption_with_unknown_contents() {
    let build_wal = |entries| scrubbed_wal(entries, Duration::from_millis(20));
    let mut with_older_reference = 0;
    let mut opened = 0;
    for entries in (120..200).step_by(7) {
        let mut harness = build_wal(entries);
        harness.close();
        let all_batches = batches(&mut harness);
        for batch_number in (all_batches.len() - 30..all_batches.len() - 6).step_by(5) {
            let mut harness = build_wal(entries);
            for (file, offset, header) in &all_batches[batch_number..batch_number + 2] {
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
            let context = format!("{entries} entries, batch {batch_number}");
            let report = harness.open().unwrap_or_else(|e| panic!("{context}: {e}"));
            let checkpoint_lsn = report.checkpoint.unwrap().0;
            let (.., first_batch) =
                all_batches.iter().rfind(|(_, offset, _)| *offset == BATCHES_START).unwrap();
            let is_same_segment = (first_batch.lsn.0
                ..first_batch.lsn.0 + tiny_options().segment_bytes - BATCHES_START)
                .contains(&checkpoint_lsn);
            with_older_reference += u64::from(is_same_segment && first_batch.checkpoint.0 < checkpoint_lsn);
            assert!(harness.lost.is_empty(), "{context}: {:?}", harness.lost);
            harness.check_all_entries();
            opened += 1;
        }
    }
    assert!(
        opened > 30 && with_older_reference > 10,
        "{opened} opened, in {with_older_reference} the first batch references an older checkpoint"
    );
}

/// Regression test: the scrubber looked for a next segment to learn where the newest segment ends. It found none, and
/// skipped the newest segment.
#[test]
fn exactly_full_newest_segment_is_scrubbed() {
    let build_wal = |entries| scrubbed_wal(entries, Duration::from_secs(1));
    // If that many entries fill the newest segment exactly, returns their number and the location of a batch near the
    // end.
    let batch_in_full_segment = |entries: u64| {
        let mut harness = build_wal(entries);
        harness.close();
        let all_batches = batches(&mut harness);
        let (_, offset, last_batch) = all_batches.last().unwrap();
        let (file, earlier_offset, _) = all_batches[all_batches.len() - 5].clone();
        (offset + u64::from(last_batch.total_len) == tiny_options().segment_bytes).then_some((
            entries,
            file,
            earlier_offset,
        ))
    };
    let (entries, file, offset) =
        (10..80).find_map(batch_in_full_segment).expect("some log fills its segment");
    let mut harness = build_wal(entries);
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
        segment_counts.push(segment_lsns(&harness).len());
    }
    assert!(segment_counts[11] <= segment_counts[1], "segments after each start: {segment_counts:?}");
}
