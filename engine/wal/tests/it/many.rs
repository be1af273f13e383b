//! Ten thousand partitions on one WAL, nearly all of them idle. Appends, opening and reclaiming work, and an idle
//! partition costs little memory.

use crate::common::{Rig, tiny};
use std::time::Duration;
use tidelog_io::testing::{CountingAllocator, allocated};
use tidelog_wal::Options;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

const PARTITIONS: u64 = 10_000;
/// The one busy partition.
const BUSY: u64 = PARTITIONS;
/// Maximum bytes of memory for an idle partition, including its entries in every table.
const QUIET_BYTES_MAX: usize = 500;

/// Measures the WAL's memory by the bytes freed when it is dropped.
fn held(rig: &mut Rig) -> usize {
    let before = allocated();
    rig.wal = None;
    usize::try_from(before - allocated()).unwrap()
}

/// Appends this many large entries to the busy partition, which keeps only a few.
fn stream(rig: &mut Rig, entries: u64) {
    for i in 0..entries {
        rig.entry_when_ready(BUSY, &vec![i as u8; 60_000]);
        let last = rig.part(BUSY).entries.len() as u64;
        if i % 4 == 3 {
            rig.drain();
            rig.mark(BUSY, last);
            rig.low_water(BUSY, last - 1).unwrap();
        }
    }
    rig.drain();
}

#[test]
#[ignore = "a search: `cargo xtask sim` runs it"]
fn ten_thousand_partitions() {
    let options = Options {
        segment_bytes: 8 << 20,
        batch_bytes_max: 512 << 10,
        checkpoint_every: 1 << 20,
        log_bytes_target: 4 << 20,
        ..tiny()
    };
    let mut rig = Rig::opened(1, options);
    for partition in 0..PARTITIONS {
        while rig.entry(partition, &partition.to_le_bytes()).is_err() {
            rig.drain();
        }
        rig.mark(partition, 1);
    }
    rig.drain();
    let report = rig.reopen();
    assert!(report.records >= 2 * PARTITIONS, "a hard state and an entry each: {report:?}");

    // The busy partition's traffic ages the segments of all others. Their segment exceeds the budget, so
    // their entries are sorted.
    for _ in 0..6 {
        stream(&mut rig, 300);
        rig.rest(Duration::from_secs(6));
    }
    let stats = rig.wal().stats();
    assert!(stats.checkpoints >= 2, "{stats:?}");
    assert!(stats.reclaimed >= 5, "{stats:?}");
    assert!(stats.sorted_files > 0, "{stats:?}");
    assert!(stats.sorted_bytes * 16 <= stats.payload_bytes, "{stats:?}");
    assert!(stats.segments <= 12, "{stats:?}");
    assert!(rig.check_all());

    let report = rig.crash_and_reopen();
    assert!(report.checkpoint.is_some(), "{report:?}");
    assert!(report.bytes < 64 << 20, "{report:?}");
    assert_eq!(rig.now.len() as u64, PARTITIONS + 1);
    assert!(rig.check_all());
    rig.write(7, b"awake");
    rig.rest(Duration::from_millis(200));

    let with_all = held(&mut rig);
    let mut few = Rig::new(1, rig.options.clone());
    few.open().unwrap();
    stream(&mut few, 20);
    few.close();
    few.open().unwrap();
    let with_one = held(&mut few);
    let each = with_all.saturating_sub(with_one) / PARTITIONS as usize;
    println!(
        "{stats:?}\n{with_all} bytes of memory with {PARTITIONS} quiet partitions, {with_one} without: {each} each"
    );
    assert!(each <= QUIET_BYTES_MAX, "{each} bytes of memory a quiet partition");
}
