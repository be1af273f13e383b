//! Scrubbing reads the entire WAL in the background, in repeated *passes*, to find old corruption. Its statistics count
//! what it finds:
//! - `lost`: live entries that are unreadable, and are reported for repair by a peer;
//! - `moved`: readable entries of a corrupt batch, which are written again at the end of the WAL;
//! - `superseded`: corrupt ranges that hold nothing that is still needed;
//! - `rewritten`: corrupt copies of segment headers, and files, that were replaced.
//!
//! A segment begins with two copies of its header, one in each page of 4096 bytes. A batch has a header of 128 bytes,
//! records with headers of 64 bytes, and a footer that lists the records.

use crate::common::{ModelHarness, NODE, segments, summaries, tiny_options};
use std::time::Duration;
use tidelog_io::Wait;
use tidelog_sim::{CrashPoint, DiskFault};
use tidelog_types::RecordKind;
use tidelog_wal::inspect::Item;
use tidelog_wal::{Options, ScrubStats};

/// The first scrub pass sees an empty WAL, and the next pass begins after this time.
const SCRUB_INTERVAL: Duration = Duration::from_secs(10);

/// Options with which segments stay in place, so that a test can corrupt them.
fn scrub_options() -> Options {
    Options { scrub_rate: 64 << 20, scrub_every: SCRUB_INTERVAL, reclaims_eagerly: false, ..tiny_options() }
}

/// A WAL of several segments, with entries of three partitions, hard state, a truncation, low-water marks, checkpoints
/// and summaries.
fn long_wal(options: &Options) -> ModelHarness {
    long_wal_with_seed(11, options)
}

fn long_wal_with_seed(seed: u64, options: &Options) -> ModelHarness {
    let mut harness = ModelHarness::opened(seed, options.clone());
    for i in 0..150u64 {
        harness.append_entry(i % 3, &vec![i as u8; 300 + (i as usize * 97) % 6000]).unwrap();
        if i % 2 == 0 {
            harness.append_entry(2, &[7; 20]).unwrap();
        }
        harness.wait_until_durable();
        match i {
            30 => harness.append_hard_state(0, 3, 2).unwrap(),
            60 => harness.truncate(1, 15).unwrap(),
            80 => harness.append_hard_state(1, 5, 0).unwrap(),
            90 => {
                harness.set_high_water(2, 60);
                harness.append_low_water(2, 40).unwrap();
            }
            _ => {}
        }
        harness.wait_until_durable();
    }
    harness.idle_for(Duration::from_millis(50));
    harness
}

/// The location and contents of a batch on the disk.
#[derive(Clone, Debug)]
struct Batch {
    file: String,
    offset: u64,
    len: u64,
    footer_offset: u64,
    /// The kinds of the records that the footer lists.
    kinds: Vec<RecordKind>,
}

/// The batches of the WAL that `long_wal` builds.
fn long_wal_batches(options: &Options) -> Vec<Batch> {
    let mut harness = long_wal(options);
    harness.close();
    batches(&mut harness)
}

fn batches(harness: &mut ModelHarness) -> Vec<Batch> {
    let mut batches = Vec::new();
    harness.walk(|item| {
        if let Item::Batch { file, offset, header, footer } = item {
            batches.push(Batch {
                file: file.display().to_string(),
                offset,
                len: u64::from(header.total_len),
                footer_offset: u64::from(header.footer_offset),
                kinds: footer.map_or(vec![], |footer| footer.current.iter().map(|span| span.kind).collect()),
            });
        }
    });
    batches
}

fn scrub_stats(harness: &mut ModelHarness) -> ScrubStats {
    harness.wal().scrub_stats().clone()
}

/// Runs until the scrubber has completed another pass.
fn run_scrub_pass(harness: &mut ModelHarness) {
    let passes_before = scrub_stats(harness).passes;
    for _ in 0..100 {
        harness.idle_for(SCRUB_INTERVAL / 10);
        if scrub_stats(harness).passes > passes_before {
            return;
        }
    }
    panic!("no scrub pass completed: {:?}", scrub_stats(harness));
}

/// Repairs the lost entries as a peer would, and checks that the WAL is intact: while it runs, according to the offline
/// verifier, and after reopening.
fn repair_and_check(harness: &mut ModelHarness, context: &str) {
    harness.repair_lost();
    harness.check_all_entries();
    let stats_before = scrub_stats(harness);
    run_scrub_pass(harness);
    let stats_after = scrub_stats(harness);
    assert_eq!(
        (stats_after.lost, stats_after.moved),
        (stats_before.lost, stats_before.moved),
        "{context}: the next pass found the corruption again"
    );
    harness.close();
    let report = harness.verify().unwrap();
    assert!(!report.is_corrupt(), "{context}: {} {:?}", report.lost, report.findings);
    harness.open().unwrap_or_else(|e| panic!("{context}: {e}"));
    assert!(harness.lost.is_empty(), "{context}: {:?}", harness.lost);
    harness.check_all_entries();
}

#[test]
fn intact_wal_has_no_findings() {
    let mut harness = long_wal(&scrub_options());
    assert!(
        harness.wal().stats().segments > 4 && harness.wal().stats().summaries > 1,
        "{:?}",
        harness.wal().stats()
    );
    run_scrub_pass(&mut harness);
    let findings = scrub_stats(&mut harness);
    assert_eq!(
        (findings.lost, findings.moved, findings.superseded, findings.last_corruption.as_str()),
        (0, 0, 0, "")
    );
    let wal_bytes: u64 = harness.wal().stats().segments as u64 * scrub_options().segment_bytes;
    assert!(findings.bytes > wal_bytes / 2, "the scrubber read only {} of {wal_bytes} bytes", findings.bytes);
    // After a restart, the WAL continues in a new segment. The unused rest of the previous segment is not corruption.
    for run in 0..4u8 {
        harness.write_many(0, 20, 5000);
        if run % 2 == 0 {
            harness.close()
        } else {
            harness.world.crash(NODE)
        }
        harness.open().unwrap();
        run_scrub_pass(&mut harness);
        run_scrub_pass(&mut harness);
        assert_eq!(scrub_stats(&mut harness).last_corruption, "", "run {run}");
    }
}

#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn any_flipped_byte_is_detected_and_repaired() {
    let options = scrub_options();
    let all_batches = long_wal_batches(&options);
    // Leave out the last few batches, so that each corrupted batch has a later batch that records its fsync.
    let known_durable: Vec<&Batch> = all_batches.iter().take(all_batches.len() - 3).collect();
    let mut lost = 0;
    let mut moved = 0;
    let mut superseded = 0;
    for (batch_number, batch) in known_durable.iter().enumerate().step_by(5) {
        // Two bytes in the batch header, and one each in the first record's header, after that header, and in the
        // footer.
        for byte in [9, 70, 128 + 9, 128 + 64 + 5, batch.footer_offset + 10] {
            let is_after_records =
                batch.kinds.is_empty() || (byte == 128 + 64 + 5 && !batch.kinds.contains(&RecordKind::Data));
            if is_after_records && byte > 128 && byte != batch.footer_offset + 10 {
                continue; // padding, which is not checked
            }
            let mut harness = long_wal(&options);
            let context = format!("{batch:?}, byte {byte}, batch {batch_number}");
            assert!(
                harness.world.flip_bit(NODE, &batch.file, batch.offset + byte.min(batch.len - 1)),
                "{context}"
            );
            run_scrub_pass(&mut harness);
            let findings = scrub_stats(&mut harness);
            assert_ne!(findings.last_corruption, "", "{context}");
            assert!(
                findings.last_corruption.contains(&batch.file),
                "{context}: {}",
                findings.last_corruption
            );
            if byte < 128 {
                assert_eq!(findings.lost, 0, "{context}: a corrupt batch header loses no entry");
            }
            if byte == batch.footer_offset + 10 {
                assert_eq!((findings.lost, findings.moved, findings.superseded), (0, 0, 1), "{context}");
            }
            assert!(findings.lost + findings.moved + findings.superseded > 0, "{context}");
            assert_eq!(harness.lost.len() as u64, findings.lost, "{context}");
            (lost, moved, superseded) =
                (lost + findings.lost, moved + findings.moved, superseded + findings.superseded);
            repair_and_check(&mut harness, &context);
        }
    }
    assert!(
        lost > 20 && moved > 20 && superseded > 20,
        "lost {lost}, moved {moved}, superseded {superseded}"
    );
}

#[test]
fn unreadable_pages_and_lost_writes_are_detected_and_repaired() {
    let options = scrub_options();
    let all_batches = long_wal_batches(&options);
    for batch in all_batches.iter().take(all_batches.len() - 3).skip(2).step_by(9) {
        for is_zeroed in [false, true] {
            let mut harness = long_wal(&options);
            let context = format!("{batch:?}, zeros {is_zeroed}");
            if is_zeroed {
                assert!(harness.world.write_raw(
                    NODE,
                    &batch.file,
                    batch.offset,
                    &vec![0; batch.len as usize]
                ));
            } else {
                assert!(harness.world.make_unreadable(NODE, &batch.file, batch.offset, 4096));
            }
            run_scrub_pass(&mut harness);
            assert_ne!(scrub_stats(&mut harness).last_corruption, "", "{context}");
            repair_and_check(&mut harness, &context);
        }
    }
}

/// Regression test (simulator seed 201280): the scrubber took the end of a WAL epoch from the next segment's header. When
/// that could not be read, it continued past the end, and reported the torn write there as corruption.
#[test]
fn torn_write_is_no_corruption_although_the_end_of_its_epoch_is_unreadable() {
    for is_earlier_batch_corrupt in [false, true] {
        let mut harness = long_wal(&scrub_options());
        harness.close();
        let [.., earlier, _, last] = &batches(&mut harness)[..] else { panic!("too few batches") };
        assert_eq!(earlier.file, last.file);
        for batch in [last].into_iter().chain(is_earlier_batch_corrupt.then_some(earlier)) {
            assert!(harness.world.write_raw(NODE, &batch.file, batch.offset + batch.footer_offset, &[0; 64]));
        }
        let next_segment =
            |harness: &ModelHarness| segments(harness).into_iter().find(|name| *name > last.file);
        // An interrupted recovery has removed the unused segment, so the next epoch begins where this segment ends.
        assert!(harness.world.remove(NODE, next_segment(&harness).unwrap()));
        harness.open().unwrap();
        assert!(harness.world.make_unreadable(NODE, next_segment(&harness).unwrap(), 4096, 4096));
        run_scrub_pass(&mut harness);
        // One finding is the unreadable copy of the header.
        let stats = scrub_stats(&mut harness);
        assert_eq!(stats.superseded, 1 + u64::from(is_earlier_batch_corrupt), "{stats:?}");
    }
}

/// Regression test: recovery knew only that such a batch is followed by one in the next segment, and did not record it as
/// part of its own segment. The scrubber then skipped it, and reported the intact batch after it instead.
#[test]
fn last_batch_of_a_segment_is_scrubbed_after_recovery_without_its_footer() {
    let crashed_wal = |appends| {
        let mut harness = ModelHarness::opened(11, scrub_options());
        for _ in 0..appends {
            harness.append_entry(0, &[7; 5000]).unwrap();
            harness.wait_until_durable();
        }
        harness.world.crash(NODE);
        let all_batches = batches(&mut harness);
        let first_segment = all_batches.chunk_by(|a, b| a.file == b.file).next().unwrap().to_vec();
        (harness, first_segment)
    };
    let (_, first_segment) = crashed_wal(100);
    let last = first_segment.last().unwrap();
    for corrupt_byte in [9, 128 + 9] {
        let (mut harness, _) = crashed_wal(first_segment.len() + 3);
        for byte in [corrupt_byte, last.footer_offset + 10] {
            assert!(harness.world.flip_bit(NODE, &last.file, last.offset + byte));
        }
        harness.open().unwrap();
        run_scrub_pass(&mut harness);
        let stats = scrub_stats(&mut harness);
        assert!(stats.last_corruption.contains(&last.file), "{last:?}: {stats:?}");
        repair_and_check(&mut harness, &format!("byte {corrupt_byte}"));
    }
}

#[test]
fn corrupt_header_copy_is_repaired() {
    let options = scrub_options();
    let files: std::collections::BTreeSet<String> =
        long_wal_batches(&options).into_iter().map(|batch| batch.file).collect();
    for (file, header_copy) in files.iter().flat_map(|file| [(file, 0), (file, 1)]) {
        for is_unreadable in [false, true] {
            let mut harness = long_wal(&options);
            let intact_headers = harness.world.durable_range(NODE, file, 0, 8192).unwrap();
            if is_unreadable {
                harness.world.make_unreadable(NODE, file, header_copy * 4096, 4096);
            } else {
                harness.world.flip_bit(NODE, file, header_copy * 4096 + 33);
            }
            run_scrub_pass(&mut harness);
            let findings = scrub_stats(&mut harness);
            assert!(
                findings.superseded == 1 && findings.last_corruption.contains("segment's header"),
                "{findings:?}"
            );
            harness.idle_for(Duration::from_millis(20));
            assert_eq!(scrub_stats(&mut harness).rewritten, 1, "{:?}", scrub_stats(&mut harness));
            assert!(
                harness.world.durable_range(NODE, file, 0, 8192).unwrap() == intact_headers,
                "the header is restored exactly"
            );
            run_scrub_pass(&mut harness);
            assert_eq!(scrub_stats(&mut harness).superseded, 1, "the corruption is not found again");
            // Now the WAL survives corruption of the other copy.
            harness.world.flip_bit(NODE, file, (1 - header_copy) * 4096 + 33);
            harness.reopen();
            harness.check_all_entries();
        }
    }
}

#[test]
fn header_with_both_copies_corrupt_is_not_rewritten() {
    let options = scrub_options();
    let file = long_wal_batches(&options)[0].file.clone();
    let mut harness = long_wal(&options);
    harness.world.flip_bit(NODE, &file, 33);
    harness.world.flip_bit(NODE, &file, 4096 + 33);
    run_scrub_pass(&mut harness);
    harness.idle_for(Duration::from_millis(20));
    assert_eq!((scrub_stats(&mut harness).superseded, scrub_stats(&mut harness).rewritten), (2, 0));
}

/// A power loss or a failed write at any step of a header repair leaves the WAL no worse than before.
#[test]
fn interrupted_header_repair_is_harmless() {
    let options = scrub_options();
    let file = long_wal_batches(&options)[2].file.clone();
    let mut crashed = 0;
    for (op, crash_point) in (0..6).flat_map(|op| {
        [CrashPoint::Before, CrashPoint::Inside, CrashPoint::After].map(|crash_point| (op, crash_point))
    }) {
        let mut harness = long_wal(&options);
        harness.world.flip_bit(NODE, &file, 4096 + 33);
        harness.world.crash_at(NODE, harness.world.disk_ops(NODE) + op, crash_point);
        while harness.is_alive() && scrub_stats(&mut harness).rewritten == 0 {
            harness.idle_for(SCRUB_INTERVAL / 10);
        }
        for _ in 0..6 {
            if harness.is_alive() {
                harness.write(0, &[8; 100]);
            }
        }
        crashed += u64::from(!harness.is_alive());
        if harness.is_alive() {
            harness.world.crash(NODE);
        }
        harness.open().unwrap();
        harness.check_all_entries();
        run_scrub_pass(&mut harness);
        run_scrub_pass(&mut harness);
        harness.idle_for(Duration::from_millis(20));
        let headers = harness.world.durable_range(NODE, &file, 0, 8192).unwrap();
        assert!(headers[..4096] == headers[4096..], "step {op}, {crash_point:?}");
    }
    assert!(crashed > 6, "only {crashed} of the scheduled crashes occurred");
    // Now fail a write instead.
    let mut failed_repairs = 0;
    for (seed, op) in (0..8).flat_map(|seed| (0..3).map(move |op| (seed, op))) {
        let mut harness = long_wal_with_seed(seed, &options);
        harness.world.flip_bit(NODE, &file, 33);
        harness.world.fail_at(NODE, harness.world.disk_ops(NODE) + op, DiskFault::WriteError);
        while harness.failed.is_none() && scrub_stats(&mut harness).superseded == 0 {
            harness.idle_for(SCRUB_INTERVAL / 10);
        }
        if harness.failed.is_some() || scrub_stats(&mut harness).rewritten == 1 {
            continue; // the fault hit another operation
        }
        // A failed write may have reached the disk anyway, in which case there is nothing left to repair.
        let contents = harness.world.read_raw(NODE, &file).unwrap();
        let pending_repairs = u64::from(contents[..4096] != contents[4096..8192]);
        failed_repairs += pending_repairs;
        // Nothing depends on the repair. The WAL continues, and the next scrub pass finds the corruption again.
        harness.write(0, b"on");
        run_scrub_pass(&mut harness);
        harness.idle_for(Duration::from_millis(20));
        assert_eq!(scrub_stats(&mut harness).rewritten, pending_repairs);
        let contents = harness.world.read_raw(NODE, &file).unwrap();
        assert!(contents[..4096] == contents[4096..8192], "seed {seed}, operation {op}");
    }
    assert!(failed_repairs > 0, "no fault hit a header repair");
}

/// The path of the segment that a summary describes.
fn segment_of(summary: &str) -> String {
    summary.replace(".summary", ".wal")
}

#[test]
fn segment_with_corrupt_summary_is_rewritten() {
    let options = scrub_options();
    let summary_files = summaries(&long_wal(&options));
    assert!(summary_files.len() > 2, "{summary_files:?}");
    for (file, found_by_read) in summary_files.iter().flat_map(|file| [(file, false), (file, true)]) {
        let mut harness = long_wal(&options);
        assert!(harness.world.flip_bit(NODE, file, 80));
        if found_by_read {
            harness.check_all_entries();
        } else {
            run_scrub_pass(&mut harness);
        }
        harness.idle_for(Duration::from_millis(300));
        // The summary is replaced by a segment rewrite, which copies the segment's live entries into a new file.
        assert_eq!((scrub_stats(&mut harness).rewritten, harness.wal().stats().rewrites), (1, 1), "{file}");
        run_scrub_pass(&mut harness);
        assert_eq!(
            (scrub_stats(&mut harness).rewritten, harness.lost.len()),
            (1, 0),
            "{file}: the summary is replaced only once"
        );
        harness.check_across_crash();
    }
}

/// A segment's summary and one of its pages are corrupt. The readable part is rewritten, and the rest is reported.
#[test]
fn segment_with_corrupt_summary_and_page_is_salvaged() {
    let options = scrub_options();
    let mut harness = long_wal(&options);
    harness.close();
    let all_batches = batches(&mut harness);
    let summary_files = summaries(&harness);
    let mut lost = 0;
    let mut tried = 0;
    for file in &summary_files {
        let in_segment: Vec<&Batch> =
            all_batches.iter().filter(|batch| batch.file == segment_of(file)).collect();
        let last = in_segment.len() - 1;
        // The first or last page of the first, a middle and the last batch.
        for (batch, is_last_page) in [0, last / 2, last]
            .into_iter()
            .flat_map(|batch_number| [(in_segment[batch_number], false), (in_segment[batch_number], true)])
        {
            let mut harness = long_wal(&options);
            let context = format!("{batch:?}, last page {is_last_page}");
            let page = batch.offset + if is_last_page { batch.len - 4096 } else { 0 };
            assert!(harness.world.make_unreadable(NODE, &batch.file, page, 4096));
            assert!(harness.world.flip_bit(NODE, file, 80));
            run_scrub_pass(&mut harness);
            harness.idle_for(Duration::from_millis(300));
            tried += 1;
            assert!(scrub_stats(&mut harness).rewritten > 0, "{context}: {:?}", scrub_stats(&mut harness));
            lost += harness.lost.len();
            harness.check_all_entries();
            harness.repair_lost();
            harness.check_all_entries();
            harness.close();
            harness.open().unwrap_or_else(|e| panic!("{context}: {e}"));
            harness.check_all_entries();
        }
    }
    assert!(tried > 10 && lost > 5, "{tried} tried, {lost} lost");
}

/// The summary is corrupt, so the segment is scanned instead, but its truncation record is unreadable. The later
/// entries must still replace the truncated ones.
#[test]
fn segment_scan_handles_unreadable_truncation() {
    let options = scrub_options();
    let mut harness = long_wal(&options);
    harness.close();
    let all_batches = batches(&mut harness);
    let summary_files = summaries(&harness);
    let truncation = all_batches.iter().find(|batch| batch.kinds.contains(&RecordKind::Truncate)).unwrap();
    let file = summary_files
        .iter()
        .find(|file| segment_of(file) == truncation.file)
        .expect("the segment has a summary");
    for byte in [9, 128 + 9, truncation.footer_offset + 10] {
        let mut harness = long_wal(&options);
        // Corrupt the batch header, a second byte in the header, the record or the footer, and the summary.
        harness.world.flip_bit(NODE, &truncation.file, truncation.offset + 9);
        harness.world.flip_bit(NODE, &truncation.file, truncation.offset + byte + 1);
        harness.world.flip_bit(NODE, file, 80);
        run_scrub_pass(&mut harness);
        harness.idle_for(Duration::from_millis(300));
        assert_eq!(scrub_stats(&mut harness).rewritten, 1, "{:?}", scrub_stats(&mut harness));
        repair_and_check(&mut harness, &format!("byte {byte}"));
    }
}

#[test]
fn corrupt_checkpoint_is_replaced_proactively() {
    let options = scrub_options();
    let all_batches = long_wal_batches(&options);
    let newest_checkpoint =
        all_batches.iter().rfind(|batch| batch.kinds.contains(&RecordKind::CheckpointEnd)).unwrap().clone();
    let mut harness = long_wal(&options);
    let checkpoints_before = harness.wal().stats().checkpoints;
    harness.world.flip_bit(NODE, &newest_checkpoint.file, newest_checkpoint.offset + 128 + 80);
    run_scrub_pass(&mut harness);
    for _ in 0..30 {
        // The WAL starts a checkpoint only in a flush, between two batches.
        harness.idle_for(Duration::from_millis(200));
        harness.flush();
    }
    assert!(harness.wal().stats().checkpoints >= checkpoints_before + 2, "both retained checkpoints are new");
    repair_and_check(&mut harness, "a checkpoint");
}

/// Regression: the scrubber skips entries that a recovery has given up. After one more restart nothing reported them,
/// so they were never repaired.
#[test]
fn entries_that_a_recovery_has_lost_are_reported_again_from_a_checkpoint() {
    let options = Options { scrub_rate: 0, ..scrub_options() };
    let mut harness = long_wal(&options);
    (0..4).for_each(|_| {
        harness.append_entry(0, b"after the last checkpoint").unwrap();
        harness.wait_until_durable();
    });
    harness.close();
    let all_batches = batches(&mut harness);
    let batch = all_batches.iter().filter(|batch| batch.kinds == [RecordKind::Data]).nth_back(2).unwrap();
    harness.world.flip_bit(NODE, &batch.file, batch.offset + 128 + 9);
    harness.open().unwrap();
    let lost = std::mem::take(&mut harness.lost);
    assert_eq!(lost.len(), 1);

    let checkpoints_before = harness.wal().stats().checkpoints;
    while harness.wal().stats().checkpoints < checkpoints_before + 2 {
        harness.append_entry(1, &[1; 6000]).unwrap();
        harness.wait_until_durable();
    }
    harness.close();
    harness.open().unwrap();
    assert_eq!(harness.lost, lost);
}

#[test]
fn hard_state_in_corrupt_batch_is_rewritten() {
    let options = scrub_options();
    let all_batches = long_wal_batches(&options);
    // The batch with the newest hard state of partition 1. The hard state would be lost only if all three of its copies
    // were corrupt: the record, the batch's footer, and the next batch's footer.
    let batch =
        all_batches.iter().rfind(|batch| batch.kinds.contains(&RecordKind::HardState)).unwrap().clone();
    let mut harness = long_wal(&options);
    harness.world.flip_bit(NODE, &batch.file, batch.offset + 128 + 9);
    run_scrub_pass(&mut harness);
    assert!(scrub_stats(&mut harness).last_corruption.contains(&batch.file));
    harness.close();
    let newest = harness.find_records(RecordKind::HardState).rfind(|(.., header)| header.partition.0 == 1);
    let (.., header) = newest.unwrap();
    assert_eq!(header.generation.0, 5, "the generation (Raft term) that `long_wal` has set");
    harness.open().unwrap();
}

#[test]
fn scrub_respects_rate_limit() {
    let rate = 1u64 << 20;
    let options = Options { scrub_rate: rate, scrub_every: Duration::from_secs(1), ..tiny_options() };
    let mut harness = long_wal(&options);
    let passes = harness.wal().scrub_stats().passes;
    // Wait for the end of the current pass, and then time the next one.
    while harness.wal().scrub_stats().passes == passes {
        harness.idle_for(Duration::from_millis(1));
    }
    let start = harness.time();
    let mut bytes = 0;
    while harness.wal().scrub_stats().passes == passes + 1 {
        bytes = bytes.max(harness.wal().scrub_stats().bytes);
        harness.idle_for(Duration::from_millis(1));
    }
    let elapsed = harness.time().since(start);
    let min_duration = Duration::from_nanos(bytes * 1_000_000_000 / rate);
    assert!(elapsed >= min_duration, "{bytes} bytes in {elapsed:?}");
    assert!(elapsed < 4 * min_duration, "{bytes} bytes in {elapsed:?}: scrubbing is too slow");
}

#[test]
fn scrub_makes_progress_under_continuous_load() {
    let mut harness = long_wal(&Options { scrub_every: Duration::from_secs(1), ..scrub_options() });
    for partition in 1..3 {
        let last = harness.commit_all(partition);
        harness.append_low_water(partition, last + 1).unwrap();
    }
    harness.wait_until_durable();
    let passes_before = harness.wal().scrub_stats().passes;
    let end = harness.time().after(Duration::from_secs(60));
    let mut appended = 0;
    while harness.wal().scrub_stats().passes < passes_before + 2 {
        assert!(harness.time() < end, "{:?}", harness.wal().scrub_stats());
        // The next batch is submitted when the previous one completes.
        if harness.append_entry(0, &[1; 900]).is_ok() {
            appended += 1;
            let last = harness.partition(0).entries.len() as u64;
            if appended % 50 == 0 {
                harness.set_high_water(0, last);
                let _ = harness.append_low_water(0, last - 20);
            }
        }
        harness.flush();
        harness.poll(Wait::Forever);
        harness.tick();
    }
    assert!(
        harness.wal().stats().reclaimed > 2,
        "segments were reclaimed while scrubbing: {:?}",
        harness.wal().stats()
    );
    assert_eq!(
        harness.wal().scrub_stats().last_corruption,
        "",
        "no reclaimed segment was mistaken for corruption"
    );
}
