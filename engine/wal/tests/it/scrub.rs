//! Scrubbing finds old damage while the WAL runs. Live entries are reported or rewritten, and other damage is counted.

use crate::common::{NODE, Rig, summaries, tiny};
use std::time::Duration;
use tidelog_io::Wait;
use tidelog_sim::{CrashPoint, DiskFault};
use tidelog_types::RecordKind;
use tidelog_wal::inspect::Item;
use tidelog_wal::{Options, ScrubStats};

/// The first pass sees an empty WAL, and the next one begins after this time.
const EVERY: Duration = Duration::from_secs(10);

fn scrubbed() -> Options {
    Options { scrub_rate: 64 << 20, scrub_every: EVERY, steady: false, ..tiny() }
}

/// A WAL of several segments, with entries of three partitions, hard state, a truncation, low-water marks, checkpoints
/// and summaries.
fn long_wal(options: &Options) -> Rig {
    long_wal_of(11, options)
}

fn long_wal_of(seed: u64, options: &Options) -> Rig {
    let mut rig = Rig::opened(seed, options.clone());
    for i in 0..150u64 {
        rig.entry(i % 3, &vec![i as u8; 300 + (i as usize * 97) % 6000]).unwrap();
        if i % 2 == 0 {
            rig.entry(2, &[7; 20]).unwrap();
        }
        rig.drain();
        match i {
            30 => rig.hard_state(0, 3, 2).unwrap(),
            60 => rig.truncate(1, 15).unwrap(),
            80 => rig.hard_state(1, 5, 0).unwrap(),
            90 => {
                rig.mark(2, 60);
                rig.low_water(2, 40).unwrap();
            }
            _ => {}
        }
        rig.drain();
    }
    rig.rest(Duration::from_millis(50));
    rig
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
    let mut rig = long_wal(options);
    rig.close();
    batches(&mut rig)
}

fn batches(rig: &mut Rig) -> Vec<Batch> {
    let mut batches = Vec::new();
    rig.walk(|item| {
        if let Item::Batch { file, offset, header, footer } = item {
            batches.push(Batch {
                file: file.display().to_string(),
                offset,
                len: u64::from(header.total_len),
                footer: u64::from(header.footer_offset),
                kinds: footer.map_or(vec![], |f| f.own.iter().map(|s| s.kind).collect()),
            });
        }
    });
    batches
}

fn stats(rig: &mut Rig) -> ScrubStats {
    rig.wal().scrubbed().clone()
}

/// Runs until the scrubber has completed another pass.
fn pass(rig: &mut Rig) {
    let before = stats(rig).passes;
    for _ in 0..100 {
        rig.rest(EVERY / 10);
        if stats(rig).passes > before {
            return;
        }
    }
    panic!("no pass: {:?}", stats(rig));
}

/// Repairs the lost entries as a peer would, and checks that the WAL is intact: while it runs, under inspection, and
/// after reopening.
fn whole_again(rig: &mut Rig, what: &str) {
    rig.heal();
    rig.check_all();
    let before = stats(rig);
    pass(rig);
    let after = stats(rig);
    assert_eq!((after.lost, after.moved), (before.lost, before.moved), "{what}: found twice");
    rig.close();
    let report = rig.verify().unwrap();
    assert!(!report.is_damaged(), "{what}: {} {:?}", report.lost, report.findings);
    rig.open().unwrap_or_else(|e| panic!("{what}: {e}"));
    assert!(rig.lost.is_empty(), "{what}: {:?}", rig.lost);
    rig.check_all();
}

#[test]
fn a_log_without_damage_has_no_findings() {
    let mut rig = long_wal(&scrubbed());
    assert!(rig.wal().stats().segments > 4 && rig.wal().stats().summaries > 1, "{:?}", rig.wal().stats());
    pass(&mut rig);
    let found = stats(&mut rig);
    assert_eq!((found.lost, found.moved, found.superseded, found.last.as_str()), (0, 0, 0, ""));
    let bytes: u64 = rig.wal().stats().segments as u64 * (192 << 10);
    assert!(found.bytes > bytes / 2, "it read {} bytes of segments of {bytes}", found.bytes);
    // The ends of earlier epochs are not damage.
    for life in 0..4u8 {
        rig.write_many(0, 20, 5000);
        if life % 2 == 0 {
            rig.close()
        } else {
            rig.world.crash(NODE)
        }
        rig.open().unwrap();
        pass(&mut rig);
        pass(&mut rig);
        assert_eq!(stats(&mut rig).last, "", "life {life}");
    }
}

#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn a_flipped_byte_anywhere_is_found_and_nothing_stays_lost() {
    let options = scrubbed();
    let all = layout(&options);
    let proven: Vec<&Batch> = all.iter().take(all.len() - 3).collect();
    let (mut lost, mut moved, mut superseded) = (0, 0, 0);
    for (at, batch) in proven.iter().enumerate().step_by(5) {
        for place in [9, 70, 128 + 9, 128 + 64 + 5, batch.footer + 10] {
            let short = batch.kinds.is_empty() || (place == 197 && !batch.kinds.contains(&RecordKind::Data));
            if short && place > 128 && place != batch.footer + 10 {
                continue; // padding, which is not checked
            }
            let mut rig = long_wal(&options);
            let what = format!("{batch:?}, byte {place}, batch {at}");
            assert!(rig.world.flip(NODE, &batch.file, batch.offset + place.min(batch.len - 1)), "{what}");
            pass(&mut rig);
            let found = stats(&mut rig);
            assert_ne!(found.last, "", "{what}");
            assert!(found.last.contains(&batch.file), "{what}: {}", found.last);
            if place < 128 {
                assert_eq!(found.lost, 0, "{what}: a header costs no entry");
            }
            if place == batch.footer + 10 {
                assert_eq!((found.lost, found.moved, found.superseded), (0, 0, 1), "{what}");
            }
            assert!(found.lost + found.moved + found.superseded > 0, "{what}");
            assert_eq!(rig.lost.len() as u64, found.lost, "{what}");
            (lost, moved, superseded) =
                (lost + found.lost, moved + found.moved, superseded + found.superseded);
            whole_again(&mut rig, &what);
        }
    }
    assert!(
        lost > 20 && moved > 20 && superseded > 20,
        "lost {lost}, moved {moved}, superseded {superseded}"
    );
}

#[test]
fn pages_that_cannot_be_read_and_writes_that_never_came() {
    let options = scrubbed();
    let all = layout(&options);
    for batch in all.iter().take(all.len() - 3).skip(2).step_by(9) {
        for zeros in [false, true] {
            let mut rig = long_wal(&options);
            let what = format!("{batch:?}, zeros {zeros}");
            if zeros {
                assert!(rig.world.write_raw(NODE, &batch.file, batch.offset, &vec![0; batch.len as usize]));
            } else {
                assert!(rig.world.make_unreadable(NODE, &batch.file, batch.offset, 4096));
            }
            pass(&mut rig);
            assert_ne!(stats(&mut rig).last, "", "{what}");
            whole_again(&mut rig, &what);
        }
    }
}

#[test]
fn a_bad_copy_of_a_header_is_written_again() {
    let options = scrubbed();
    let files: std::collections::BTreeSet<String> = layout(&options).into_iter().map(|b| b.file).collect();
    for (file, copy) in files.iter().flat_map(|file| [(file, 0), (file, 1)]) {
        for unreadable in [false, true] {
            let mut rig = long_wal(&options);
            let before = rig.world.durable_range(NODE, file, 0, 8192).unwrap();
            if unreadable {
                rig.world.make_unreadable(NODE, file, copy * 4096, 4096);
            } else {
                rig.world.flip(NODE, file, copy * 4096 + 33);
            }
            pass(&mut rig);
            let found = stats(&mut rig);
            assert!(found.superseded == 1 && found.last.contains("segment's header"), "{found:?}");
            rig.rest(Duration::from_millis(20));
            assert_eq!(stats(&mut rig).rewritten, 1, "{:?}", stats(&mut rig));
            assert!(
                rig.world.durable_range(NODE, file, 0, 8192).unwrap() == before,
                "as it was written first"
            );
            pass(&mut rig);
            assert_eq!(stats(&mut rig).superseded, 1, "it is not found again");
            // Now the other copy may be damaged.
            rig.world.flip(NODE, file, (1 - copy) * 4096 + 33);
            rig.reopen();
            rig.check_all();
        }
    }
}

#[test]
fn a_header_of_which_both_copies_are_bad_is_not_written() {
    let options = scrubbed();
    let file = layout(&options)[0].file.clone();
    let mut rig = long_wal(&options);
    rig.world.flip(NODE, &file, 33);
    rig.world.flip(NODE, &file, 4096 + 33);
    pass(&mut rig);
    rig.rest(Duration::from_millis(20));
    assert_eq!((stats(&mut rig).superseded, stats(&mut rig).rewritten), (2, 0));
}

/// A power loss or a failed write at any step of a header repair leaves the WAL no worse than before.
#[test]
fn a_copy_of_a_header_that_could_not_be_written() {
    let options = scrubbed();
    let file = layout(&options)[2].file.clone();
    let mut crashed = 0;
    for (step, moment) in
        (0..6).flat_map(|step| [CrashPoint::Before, CrashPoint::Inside, CrashPoint::After].map(|m| (step, m)))
    {
        let mut rig = long_wal(&options);
        rig.world.flip(NODE, &file, 4096 + 33);
        rig.world.crash_at(NODE, rig.world.disk_ops(NODE) + step, moment);
        while rig.alive() && stats(&mut rig).rewritten == 0 {
            rig.rest(EVERY / 10);
        }
        for _ in 0..6 {
            if rig.alive() {
                rig.write(0, &[8; 100]);
            }
        }
        crashed += u64::from(!rig.alive());
        if rig.alive() {
            rig.world.crash(NODE);
        }
        rig.open().unwrap();
        rig.check_all();
        pass(&mut rig);
        pass(&mut rig);
        rig.rest(Duration::from_millis(20));
        let page = rig.world.durable_range(NODE, &file, 0, 8192).unwrap();
        assert!(page[..4096] == page[4096..], "step {step}, {moment:?}");
    }
    assert!(crashed > 6, "{crashed}");
    let mut failed = 0;
    for (seed, n) in (0..8).flat_map(|seed| (0..3).map(move |n| (seed, n))) {
        let mut rig = long_wal_of(seed, &options);
        rig.world.flip(NODE, &file, 33);
        rig.world.fail_at(NODE, rig.world.disk_ops(NODE) + n, DiskFault::WriteError);
        while rig.failed.is_none() && stats(&mut rig).superseded == 0 {
            rig.rest(EVERY / 10);
        }
        if rig.failed.is_some() || stats(&mut rig).rewritten == 1 {
            continue; // the fault hit another operation
        }
        // A write that fails may have arrived all the same: then there is nothing left to write.
        let page = rig.world.read_raw(NODE, &file).unwrap();
        let left = u64::from(page[..4096] != page[4096..8192]);
        failed += left;
        // Nothing depends on the repair. The WAL continues, and the next pass finds the damage again.
        rig.write(0, b"on");
        pass(&mut rig);
        rig.rest(Duration::from_millis(20));
        assert_eq!(stats(&mut rig).rewritten, left);
        let page = rig.world.read_raw(NODE, &file).unwrap();
        assert!(page[..4096] == page[4096..8192], "seed {seed}, operation {n}");
    }
    assert!(failed > 0);
}

/// The segment of a summary.
fn segment_of(summary: &str) -> String {
    summary.replace(".summary", ".wal")
}

#[test]
fn a_segment_with_a_bad_summary_is_sorted() {
    let options = scrubbed();
    let all = summaries(&long_wal(&options));
    assert!(all.len() > 2, "{all:?}");
    for (file, reader) in all.iter().flat_map(|file| [(file, false), (file, true)]) {
        let mut rig = long_wal(&options);
        assert!(rig.world.flip(NODE, file, 80));
        if reader {
            rig.check_all();
        } else {
            pass(&mut rig);
        }
        rig.rest(Duration::from_millis(300));
        assert_eq!((stats(&mut rig).rewritten, rig.wal().stats().passes), (1, 1), "{file}");
        pass(&mut rig);
        assert_eq!((stats(&mut rig).rewritten, rig.lost.len()), (1, 0), "{file}: once");
        rig.check_across_crash();
    }
}

/// A segment's summary and one of its pages are damaged. The readable part is sorted, and the rest is reported.
#[test]
fn a_bad_summary_of_a_segment_with_a_bad_page() {
    let options = scrubbed();
    let mut rig = long_wal(&options);
    rig.close();
    let (all, summed) = (batches(&mut rig), summaries(&rig));
    let (mut lost, mut tried) = (0, 0);
    for file in &summed {
        let inside: Vec<&Batch> = all.iter().filter(|batch| batch.file == segment_of(file)).collect();
        let last = inside.len() - 1;
        // The first or last page of the first, a middle and the last batch.
        for (batch, end) in
            [0, last / 2, last].into_iter().flat_map(|at| [(inside[at], false), (inside[at], true)])
        {
            let mut rig = long_wal(&options);
            let what = format!("{batch:?}, end {end}");
            let page = batch.offset + if end { batch.len - 4096 } else { 0 };
            assert!(rig.world.make_unreadable(NODE, &batch.file, page, 4096));
            assert!(rig.world.flip(NODE, file, 80));
            pass(&mut rig);
            rig.rest(Duration::from_millis(300));
            tried += 1;
            assert!(stats(&mut rig).rewritten > 0, "{what}: {:?}", stats(&mut rig));
            lost += rig.lost.len();
            rig.check_all();
            rig.heal();
            rig.check_all();
            rig.close();
            rig.open().unwrap_or_else(|e| panic!("{what}: {e}"));
            rig.check_all();
        }
    }
    assert!(tried > 10 && lost > 5, "{tried} tried, {lost} lost");
}

/// A segment with an unreadable truncation is scanned. The later entries must replace the truncated ones.
#[test]
fn a_summary_of_a_segment_with_an_unreadable_cut() {
    let options = scrubbed();
    let mut rig = long_wal(&options);
    rig.close();
    let (all, summed) = (batches(&mut rig), summaries(&rig));
    let cut = all.iter().find(|batch| batch.kinds.contains(&RecordKind::Truncate)).unwrap();
    let file = summed.iter().find(|file| segment_of(file) == cut.file).expect("it is summed up");
    for place in [9, 128 + 9, cut.footer + 10] {
        let mut rig = long_wal(&options);
        rig.world.flip(NODE, &cut.file, cut.offset + 9);
        rig.world.flip(NODE, &cut.file, cut.offset + place + 1);
        rig.world.flip(NODE, file, 80);
        pass(&mut rig);
        rig.rest(Duration::from_millis(300));
        assert_eq!(stats(&mut rig).rewritten, 1, "{:?}", stats(&mut rig));
        whole_again(&mut rig, &format!("byte {place}"));
    }
}

#[test]
fn a_bad_checkpoint_is_replaced_before_the_other_one_goes_bad() {
    let options = scrubbed();
    let all = layout(&options);
    let newest = all.iter().rfind(|b| b.kinds.contains(&RecordKind::CheckpointEnd)).unwrap().clone();
    let mut rig = long_wal(&options);
    let before = rig.wal().stats().checkpoints;
    rig.world.flip(NODE, &newest.file, newest.offset + 128 + 80);
    pass(&mut rig);
    for _ in 0..30 {
        // A checkpoint needs a flush that saves state, between two batches.
        rig.rest(Duration::from_millis(200));
        rig.flush();
    }
    assert!(rig.wal().stats().checkpoints >= before + 2, "both that are kept are new");
    whole_again(&mut rig, "a checkpoint");
}

#[test]
fn a_promise_in_a_bad_batch_is_written_again() {
    let options = scrubbed();
    let all = layout(&options);
    // The newest hard state of partition 1. Only damage to record, span and echo together would lose it.
    let holder = all.iter().rfind(|b| b.kinds.contains(&RecordKind::HardState)).unwrap().clone();
    let mut rig = long_wal(&options);
    rig.world.flip(NODE, &holder.file, holder.offset + 128 + 9);
    pass(&mut rig);
    assert!(stats(&mut rig).last.contains(&holder.file));
    rig.close();
    let newest = rig.find(RecordKind::HardState).rfind(|(.., header)| header.partition.0 == 1);
    assert_eq!(newest.unwrap().2.generation.0, 5);
    rig.open().unwrap();
}

#[test]
fn the_rate_is_kept() {
    let rate = 1u64 << 20;
    let options = Options { scrub_rate: rate, scrub_every: Duration::from_secs(1), ..tiny() };
    let mut rig = long_wal(&options);
    let passes = rig.wal().scrubbed().passes;
    while rig.wal().scrubbed().passes == passes {
        rig.rest(Duration::from_millis(1));
    }
    let (start, mut bytes) = (rig.time(), 0);
    while rig.wal().scrubbed().passes == passes + 1 {
        bytes = bytes.max(rig.wal().scrubbed().bytes);
        rig.rest(Duration::from_millis(1));
    }
    let took = rig.time().since(start);
    let least = Duration::from_nanos(bytes * 1_000_000_000 / rate);
    assert!(took >= least, "{bytes} bytes in {took:?}");
    assert!(took < 4 * least, "{bytes} bytes in {took:?}: it does come on");
}

#[test]
fn it_goes_on_beside_a_log_that_is_never_idle() {
    let mut rig = long_wal(&Options { scrub_every: Duration::from_secs(1), ..scrubbed() });
    for partition in 1..3 {
        let last = rig.mark_all(partition);
        rig.low_water(partition, last + 1).unwrap();
    }
    rig.drain();
    let before = rig.wal().scrubbed().passes;
    let end = rig.time().after(Duration::from_secs(60));
    let mut appended = 0;
    while rig.wal().scrubbed().passes < before + 2 {
        assert!(rig.time() < end, "{:?}", rig.wal().scrubbed());
        // The next batch is submitted when the previous one completes.
        if rig.entry(0, &[1; 900]).is_ok() {
            appended += 1;
            let last = rig.part(0).entries.len() as u64;
            if appended % 50 == 0 {
                rig.mark(0, last);
                let _ = rig.low_water(0, last - 20);
            }
        }
        rig.flush();
        rig.poll(Wait::Forever);
        rig.tick();
    }
    assert!(rig.wal().stats().reclaimed > 2, "segments were given back under it: {:?}", rig.wal().stats());
    assert_eq!(rig.wal().scrubbed().last, "", "none of them was taken for damage");
}
