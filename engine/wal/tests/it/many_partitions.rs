//! Ten thousand partitions on one WAL, nearly all of them idle. Appends, recovery and reclamation work, and an idle
//! partition costs little memory.

use crate::common::{ModelHarness, tiny_options};
use std::time::Duration;
use tidelog_io::testing::{CountingAllocator, allocated};
use tidelog_wal::Options;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

const PARTITIONS: u64 = 10_000;
/// The one busy partition.
const BUSY: u64 = PARTITIONS;
/// Maximum bytes of memory for an idle partition, including its entries in every table.
const IDLE_BYTES_MAX: usize = 500;

/// Measures the WAL's memory by the bytes freed when it is dropped.
fn wal_memory_bytes(harness: &mut ModelHarness) -> usize {
    let before = allocated();
    harness.wal = None;
    usize::try_from(before - allocated()).unwrap()
}

/// Appends this many large entries to the busy partition, and trims all but the last few.
fn append_and_trim(harness: &mut ModelHarness, entries: u64) {
    for i in 0..entries {
        harness.append_when_ready(BUSY, &vec![i as u8; 60_000]);
        let last = harness.partition(BUSY).entries.len() as u64;
        if i % 4 == 3 {
            harness.drain();
            harness.set_high_water(BUSY, last);
            harness.append_low_water(BUSY, last - 1).unwrap();
        }
    }
    harness.drain();
}

#[test]
#[ignore = "a search: `cargo xtask sim` runs it"]
fn ten_thousand_idle_partitions_use_little_memory() {
    let options = Options {
        segment_bytes: 8 << 20,
        batch_bytes_max: 512 << 10,
        checkpoint_every: 1 << 20,
        interleaved_budget: 4 << 20,
        ..tiny_options()
    };
    let mut harness = ModelHarness::opened(1, options);
    for partition in 0..PARTITIONS {
        while harness.append_entry(partition, &partition.to_le_bytes()).is_err() {
            harness.drain();
        }
        harness.set_high_water(partition, 1);
    }
    harness.drain();
    let report = harness.reopen();
    assert!(report.records >= 2 * PARTITIONS, "a hard state and an entry each: {report:?}");

    // The busy partition's traffic ages the segment that holds the entries of all others. That segment exceeds the
    // budget, so their entries are rewritten into sorted segments.
    for _ in 0..6 {
        append_and_trim(&mut harness, 300);
        harness.idle_for(Duration::from_secs(6));
    }
    let stats = harness.wal().stats();
    assert!(stats.checkpoints >= 2, "{stats:?}");
    assert!(stats.reclaimed >= 5, "{stats:?}");
    assert!(stats.sorted_segments > 0, "{stats:?}");
    assert!(stats.rewrite_written_bytes * 16 <= stats.payload_bytes, "{stats:?}");
    assert!(stats.segments <= 12, "{stats:?}");
    assert!(harness.check_all());

    let report = harness.crash_and_reopen();
    assert!(report.checkpoint.is_some(), "{report:?}");
    assert!(report.bytes < 64 << 20, "{report:?}");
    assert_eq!(harness.model.len() as u64, PARTITIONS + 1);
    assert!(harness.check_all());
    harness.write(7, b"awake");
    harness.idle_for(Duration::from_millis(200));

    let with_all = wal_memory_bytes(&mut harness);
    let mut baseline = ModelHarness::new(1, harness.options.clone());
    baseline.open().unwrap();
    append_and_trim(&mut baseline, 20);
    baseline.close();
    baseline.open().unwrap();
    let with_one = wal_memory_bytes(&mut baseline);
    let per_partition = with_all.saturating_sub(with_one) / PARTITIONS as usize;
    println!(
        "{stats:?}\n{with_all} bytes of memory with {PARTITIONS} idle partitions, {with_one} without: {per_partition} each"
    );
    assert!(per_partition <= IDLE_BYTES_MAX, "{per_partition} bytes of memory per idle partition");
}
