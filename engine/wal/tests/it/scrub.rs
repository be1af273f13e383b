//! Scrubbing finds old corruption while the WAL runs. Live entries are reported or rewritten, and other corruption is
//! counted.

use crate::common::{ModelHarness, NODE, summaries, tiny_options};
use std::time::Duration;
use tidelog_io::Wait;
use tidelog_sim::{CrashPoint, DiskFault};
use tidelog_types::RecordKind;
use tidelog_wal::inspect::Item;
use tidelog_wal::{Options, ScrubStats};

/// The first scrub pass sees an empty WAL, and the next pass begins after this time.
const SCRUB_INTERVAL: Duration = Duration::from_secs(10);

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
        harness.drain();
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
        harness.drain();
    }
    harness.idle_for(Duration::from_millis(50));
    harness
}

#[derive(Clone, Debug)]
struct Batch {
    file: String,
    offset: u64,
    len: u64,
    footer: u64,
    kinds: Vec<RecordKind>,
}

/// The batches of the WAL that `long_wal` builds.
fn layout(options: &Options) -> Vec<Batch> {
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
                footer: u64::from(header.footer_offset),
                kinds: footer.map_or(vec![], |f| f.current.iter().map(|s| s.kind).collect()),
            });
        }
    });
    batches
}

fn stats(harness: &mut ModelHarness) -> ScrubStats {
    harness.wal().scrub_stats().clone()
}

/// Runs until the scrubber has completed another pass.
fn run_scrub_pass(harness: &mut ModelHarness) {
    let before = stats(harness).passes;
    for _ in 0..100 {
        harness.idle_for(SCRUB_INTERVAL / 10);
        if stats(harness).passes > before {
            return;
        }
    }
    panic!("no scrub pass completed: {:?}", stats(harness));
}

/// Repairs the lost entries as a peer would, and checks that the WAL is intact: while it runs, under inspection, and
/// after reopening.
fn repair_and_check(harness: &mut ModelHarness, context: &str) {
    harness.repair_lost();
    harness.check_all();
    let before = stats(harness);
    run_scrub_pass(harness);
    let after = stats(harness);
    assert_eq!((after.lost, after.moved), (before.lost, before.moved), "{context}: found twice");
    harness.close();
    let report = harness.verify().unwrap();
    assert!(!report.is_corrupt(), "{context}: {} {:?}", report.lost, report.findings);
    harness.open().unwrap_or_else(|e| panic!("{context}: {e}"));
    assert!(harness.lost.is_empty(), "{context}: {:?}", harness.lost);
    harness.check_all();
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
    let found = stats(&mut harness);
    assert_eq!((found.lost, found.moved, found.superseded, found.last_corruption.as_str()), (0, 0, 0, ""));
    let bytes: u64 = harness.wal().stats().segments as u64 * (192 << 10);
    assert!(found.bytes > bytes / 2, "it read {} bytes of segments of {bytes}", found.bytes);
    // The ends of earlier WAL epochs are not corruption.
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
        assert_eq!(stats(&mut harness).last_corruption, "", "run {run}");
    }
}

#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn any_flipped_byte_is_detected_and_repaired() {
    let options = scrub_options();
    let all = layout(&options);
    let known_durable: Vec<&Batch> = all.iter().take(all.len() - 3).collect();
    let (mut lost, mut moved, mut superseded) = (0, 0, 0);
    for (at, batch) in known_durable.iter().enumerate().step_by(5) {
        for byte in [9, 70, 128 + 9, 128 + 64 + 5, batch.footer + 10] {
            let is_short =
                batch.kinds.is_empty() || (byte == 197 && !batch.kinds.contains(&RecordKind::Data));
            if is_short && byte > 128 && byte != batch.footer + 10 {
                continue; // padding, which is not checked
            }
            let mut harness = long_wal(&options);
            let context = format!("{batch:?}, byte {byte}, batch {at}");
            assert!(
                harness.world.flip_bit(NODE, &batch.file, batch.offset + byte.min(batch.len - 1)),
                "{context}"
            );
            run_scrub_pass(&mut harness);
            let found = stats(&mut harness);
            assert_ne!(found.last_corruption, "", "{context}");
            assert!(found.last_corruption.contains(&batch.file), "{context}: {}", found.last_corruption);
            if byte < 128 {
                assert_eq!(found.lost, 0, "{context}: a corrupt batch header loses no entry");
            }
            if byte == batch.footer + 10 {
                assert_eq!((found.lost, found.moved, found.superseded), (0, 0, 1), "{context}");
            }
            assert!(found.lost + found.moved + found.superseded > 0, "{context}");
            assert_eq!(harness.lost.len() as u64, found.lost, "{context}");
            (lost, moved, superseded) =
                (lost + found.lost, moved + found.moved, superseded + found.superseded);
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
    let all = layout(&options);
    for batch in all.iter().take(all.len() - 3).skip(2).step_by(9) {
        for zeros in [false, true] {
            let mut harness = long_wal(&options);
            let context = format!("{batch:?}, zeros {zeros}");
            if zeros {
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
            assert_ne!(stats(&mut harness).last_corruption, "", "{context}");
            repair_and_check(&mut harness, &context);
        }
    }
}

#[test]
fn corrupt_header_copy_is_repaired() {
    let options = scrub_options();
    let files: std::collections::BTreeSet<String> = layout(&options).into_iter().map(|b| b.file).collect();
    for (file, copy) in files.iter().flat_map(|file| [(file, 0), (file, 1)]) {
        for unreadable in [false, true] {
            let mut harness = long_wal(&options);
            let before = harness.world.durable_range(NODE, file, 0, 8192).unwrap();
            if unreadable {
                harness.world.make_unreadable(NODE, file, copy * 4096, 4096);
            } else {
                harness.world.flip_bit(NODE, file, copy * 4096 + 33);
            }
            run_scrub_pass(&mut harness);
            let found = stats(&mut harness);
            assert!(found.superseded == 1 && found.last_corruption.contains("segment's header"), "{found:?}");
            harness.idle_for(Duration::from_millis(20));
            assert_eq!(stats(&mut harness).rewritten, 1, "{:?}", stats(&mut harness));
            assert!(
                harness.world.durable_range(NODE, file, 0, 8192).unwrap() == before,
                "the header is restored exactly"
            );
            run_scrub_pass(&mut harness);
            assert_eq!(stats(&mut harness).superseded, 1, "it is not found again");
            // Now the WAL survives corruption of the other copy.
            harness.world.flip_bit(NODE, file, (1 - copy) * 4096 + 33);
            harness.reopen();
            harness.check_all();
        }
    }
}

#[test]
fn header_with_both_copies_corrupt_is_not_rewritten() {
    let options = scrub_options();
    let file = layout(&options)[0].file.clone();
    let mut harness = long_wal(&options);
    harness.world.flip_bit(NODE, &file, 33);
    harness.world.flip_bit(NODE, &file, 4096 + 33);
    run_scrub_pass(&mut harness);
    harness.idle_for(Duration::from_millis(20));
    assert_eq!((stats(&mut harness).superseded, stats(&mut harness).rewritten), (2, 0));
}

/// A power loss or a failed write at any step of a header repair leaves the WAL no worse than before.
#[test]
fn interrupted_header_repair_is_harmless() {
    let options = scrub_options();
    let file = layout(&options)[2].file.clone();
    let mut crashed = 0;
    for (step, crash_point) in
        (0..6).flat_map(|step| [CrashPoint::Before, CrashPoint::Inside, CrashPoint::After].map(|m| (step, m)))
    {
        let mut harness = long_wal(&options);
        harness.world.flip_bit(NODE, &file, 4096 + 33);
        harness.world.crash_at(NODE, harness.world.disk_ops(NODE) + step, crash_point);
        while harness.is_alive() && stats(&mut harness).rewritten == 0 {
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
        harness.check_all();
        run_scrub_pass(&mut harness);
        run_scrub_pass(&mut harness);
        harness.idle_for(Duration::from_millis(20));
        let page = harness.world.durable_range(NODE, &file, 0, 8192).unwrap();
        assert!(page[..4096] == page[4096..], "step {step}, {crash_point:?}");
    }
    assert!(crashed > 6, "{crashed}");
    let mut failed = 0;
    for (seed, n) in (0..8).flat_map(|seed| (0..3).map(move |n| (seed, n))) {
        let mut harness = long_wal_with_seed(seed, &options);
        harness.world.flip_bit(NODE, &file, 33);
        harness.world.fail_at(NODE, harness.world.disk_ops(NODE) + n, DiskFault::WriteError);
        while harness.failed.is_none() && stats(&mut harness).superseded == 0 {
            harness.idle_for(SCRUB_INTERVAL / 10);
        }
        if harness.failed.is_some() || stats(&mut harness).rewritten == 1 {
            continue; // the fault hit another operation
        }
        // A failed write may have reached the disk anyway, in which case there is nothing left to repair.
        let page = harness.world.read_raw(NODE, &file).unwrap();
        let pending_repairs = u64::from(page[..4096] != page[4096..8192]);
        failed += pending_repairs;
        // Nothing depends on the repair. The WAL continues, and the next scrub pass finds the corruption again.
        harness.write(0, b"on");
        run_scrub_pass(&mut harness);
        harness.idle_for(Duration::from_millis(20));
        assert_eq!(stats(&mut harness).rewritten, pending_repairs);
        let page = harness.world.read_raw(NODE, &file).unwrap();
        assert!(page[..4096] == page[4096..8192], "seed {seed}, operation {n}");
    }
    assert!(failed > 0);
}

/// The segment of a summary.
fn segment_of(summary: &str) -> String {
    summary.replace(".summary", ".wal")
}

#[test]
fn segment_with_corrupt_summary_is_rewritten() {
    let options = scrub_options();
    let all = summaries(&long_wal(&options));
    assert!(all.len() > 2, "{all:?}");
    for (file, found_by_read) in all.iter().flat_map(|file| [(file, false), (file, true)]) {
        let mut harness = long_wal(&options);
        assert!(harness.world.flip_bit(NODE, file, 80));
        if found_by_read {
            harness.check_all();
        } else {
            run_scrub_pass(&mut harness);
        }
        harness.idle_for(Duration::from_millis(300));
        assert_eq!((stats(&mut harness).rewritten, harness.wal().stats().rewrites), (1, 1), "{file}");
        run_scrub_pass(&mut harness);
        assert_eq!((stats(&mut harness).rewritten, harness.lost.len()), (1, 0), "{file}: once");
        harness.check_across_crash();
    }
}

/// A segment's summary and one of its pages are corrupt. The readable part is rewritten, and the rest is reported.
#[test]
fn segment_with_corrupt_summary_and_page_is_salvaged() {
    let options = scrub_options();
    let mut harness = long_wal(&options);
    harness.close();
    let (all, summary_files) = (batches(&mut harness), summaries(&harness));
    let (mut lost, mut tried) = (0, 0);
    for file in &summary_files {
        let in_segment: Vec<&Batch> = all.iter().filter(|batch| batch.file == segment_of(file)).collect();
        let last = in_segment.len() - 1;
        // The first or last page of the first, a middle and the last batch.
        for (batch, is_last_page) in
            [0, last / 2, last].into_iter().flat_map(|at| [(in_segment[at], false), (in_segment[at], true)])
        {
            let mut harness = long_wal(&options);
            let context = format!("{batch:?}, end {is_last_page}");
            let page = batch.offset + if is_last_page { batch.len - 4096 } else { 0 };
            assert!(harness.world.make_unreadable(NODE, &batch.file, page, 4096));
            assert!(harness.world.flip_bit(NODE, file, 80));
            run_scrub_pass(&mut harness);
            harness.idle_for(Duration::from_millis(300));
            tried += 1;
            assert!(stats(&mut harness).rewritten > 0, "{context}: {:?}", stats(&mut harness));
            lost += harness.lost.len();
            harness.check_all();
            harness.repair_lost();
            harness.check_all();
            harness.close();
            harness.open().unwrap_or_else(|e| panic!("{context}: {e}"));
            harness.check_all();
        }
    }
    assert!(tried > 10 && lost > 5, "{tried} tried, {lost} lost");
}

/// A segment with an unreadable truncation record is scanned. The later entries must replace the truncated ones.
#[test]
fn segment_scan_handles_unreadable_truncation() {
    let options = scrub_options();
    let mut harness = long_wal(&options);
    harness.close();
    let (all, summary_files) = (batches(&mut harness), summaries(&harness));
    let truncation = all.iter().find(|batch| batch.kinds.contains(&RecordKind::Truncate)).unwrap();
    let file = summary_files
        .iter()
        .find(|file| segment_of(file) == truncation.file)
        .expect("the segment has a summary");
    for byte in [9, 128 + 9, truncation.footer + 10] {
        let mut harness = long_wal(&options);
        harness.world.flip_bit(NODE, &truncation.file, truncation.offset + 9);
        harness.world.flip_bit(NODE, &truncation.file, truncation.offset + byte + 1);
        harness.world.flip_bit(NODE, file, 80);
        run_scrub_pass(&mut harness);
        harness.idle_for(Duration::from_millis(300));
        assert_eq!(stats(&mut harness).rewritten, 1, "{:?}", stats(&mut harness));
        repair_and_check(&mut harness, &format!("byte {byte}"));
    }
}

#[test]
fn corrupt_checkpoint_is_replaced_proactively() {
    let options = scrub_options();
    let all = layout(&options);
    let newest = all.iter().rfind(|b| b.kinds.contains(&RecordKind::CheckpointEnd)).unwrap().clone();
    let mut harness = long_wal(&options);
    let before = harness.wal().stats().checkpoints;
    harness.world.flip_bit(NODE, &newest.file, newest.offset + 128 + 80);
    run_scrub_pass(&mut harness);
    for _ in 0..30 {
        // A checkpoint needs a flush that saves state, at a batch boundary.
        harness.idle_for(Duration::from_millis(200));
        harness.flush();
    }
    assert!(harness.wal().stats().checkpoints >= before + 2, "both retained checkpoints are new");
    repair_and_check(&mut harness, "a checkpoint");
}

#[test]
fn hard_state_in_corrupt_batch_is_rewritten() {
    let options = scrub_options();
    let all = layout(&options);
    // The newest hard state of partition 1. It would be lost only if its record, its span in the footer and the next
    // batch's echo of that span were all corrupt.
    let batch = all.iter().rfind(|b| b.kinds.contains(&RecordKind::HardState)).unwrap().clone();
    let mut harness = long_wal(&options);
    harness.world.flip_bit(NODE, &batch.file, batch.offset + 128 + 9);
    run_scrub_pass(&mut harness);
    assert!(stats(&mut harness).last_corruption.contains(&batch.file));
    harness.close();
    let newest = harness.find_records(RecordKind::HardState).rfind(|(.., header)| header.partition.0 == 1);
    assert_eq!(newest.unwrap().2.generation.0, 5);
    harness.open().unwrap();
}

#[test]
fn scrub_respects_rate_limit() {
    let rate = 1u64 << 20;
    let options = Options { scrub_rate: rate, scrub_every: Duration::from_secs(1), ..tiny_options() };
    let mut harness = long_wal(&options);
    let passes = harness.wal().scrub_stats().passes;
    while harness.wal().scrub_stats().passes == passes {
        harness.idle_for(Duration::from_millis(1));
    }
    let (start, mut bytes) = (harness.time(), 0);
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
    harness.drain();
    let before = harness.wal().scrub_stats().passes;
    let end = harness.time().after(Duration::from_secs(60));
    let mut appended = 0;
    while harness.wal().scrub_stats().passes < before + 2 {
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
