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
const BUSY_PARTITION: u64 = PARTITIONS;
/// The maximum bytes of memory for an idle partition, counted over all of the WAL's data structures.
const IDLE_BYTES_MAX: usize = 500;

/// Measures the WAL's memory by the bytes freed when it is dropped.
fn wal_memory_bytes(harness: &mut ModelHarness) -> usize {
    let allocated_before = allocated();
    harness.wal = None;
    usize::try_from(allocated_before - allocated()).unwrap()
}

/// Appends this many large entries to the busy partition, and trims all but the last few.
fn append_and_trim(harness: &mut ModelHarness, entries: u64) {
    for i in 0..entries {
        harness.append_when_ready(BUSY_PARTITION, &vec![i as u8; 60_000]);
        let last = harness.partition(BUSY_PARTITION).entries.len() as u64;
        if i % 4 == 3 {
            harness.wait_until_durable();
            harness.set_high_water(BUSY_PARTITION, last);
            harness.append_low_water(BUSY_PARTITION, last - 1).unwrap();
        }
    }
    harness.wait_until_durable();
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
            harness.wait_until_durable();
        }
        harness.set_high_water(partition, 1);
    }
    harness.wait_until_durable();
    let report = harness.reopen();
    assert!(report.records >= 2 * PARTITIONS, "a hard state and an entry each: {report:?}");

    // The busy partition's traffic makes the segment with the idle partitions' entries an old one. It exceeds the
    // budget for old segments in which partitions are interleaved, so the WAL copies its entries into sorted segments.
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
    assert!(harness.check_all_entries());

    let report = harness.crash_and_reopen();
    assert!(report.checkpoint.is_some(), "{report:?}");
    assert!(report.bytes < 64 << 20, "{report:?}");
    assert_eq!(harness.model.len() as u64, PARTITIONS + 1);
    assert!(harness.check_all_entries());
    harness.write(7, b"awake");
    harness.idle_for(Duration::from_millis(200));

    let memory_with_idle = wal_memory_bytes(&mut harness);
    let mut baseline = ModelHarness::new(1, harness.options.clone());
    baseline.open().unwrap();
    append_and_trim(&mut baseline, 20);
    baseline.close();
    baseline.open().unwrap();
    let memory_without_idle = wal_memory_bytes(&mut baseline);
    let per_partition = memory_with_idle.saturating_sub(memory_without_idle) / PARTITIONS as usize;
    println!(
        "{stats:?}\n{memory_with_idle} bytes of memory with {PARTITIONS} idle partitions, {memory_without_idle} without: {per_partition} each"
    );
    assert!(per_partition <= IDLE_BYTES_MAX, "{per_partition} bytes of memory per idle partition");
}
