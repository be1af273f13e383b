//! The length of segments follows the load, so that a lightly loaded WAL takes little space.

use crate::common::{NODE, SyntheticHarness, tiny_options};
use std::time::Duration;
use tidelog_wal::Options;

const MIB: u64 = 1 << 20;
const RECORD_BYTES: u64 = 5000;
/// The partitions that get records. Another one has a single entry in every few segments, which keeps them alive.
const PARTITIONS: u64 = 4;

/// Appends 100 kB/s for `seconds`, and retains the last minute. Returns the largest disk use in MiB.
fn run_light_load(harness: &mut SyntheticHarness, seconds: u64) -> u64 {
    let records_per_second = 100_000 / RECORD_BYTES;
    let mut used_bytes_max = 0;
    for step in 0..seconds * records_per_second {
        let next_at = harness.world.clock(NODE).now.after(Duration::from_millis(1000 / records_per_second));
        let partition = if step % 500 == 0 { PARTITIONS } else { step % PARTITIONS };
        harness.write([partition]);
        if step % (10 * records_per_second) == 0 {
            for partition in 0..PARTITIONS {
                let first =
                    harness.last_index(partition).saturating_sub(60 * records_per_second / PARTITIONS);
                harness.trim(partition, first);
            }
        }
        harness.run_until(|harness| harness.world.clock(NODE).now >= next_at);
        used_bytes_max = used_bytes_max.max(harness.world.disk_used(NODE));
    }
    used_bytes_max / MIB
}

fn harness_with(segment_bytes: u64, batch_bytes_max: usize) -> SyntheticHarness {
    let options = Options {
        segment_bytes,
        batch_bytes_max,
        starts_small: true,
        spares: 2,
        surplus_retained_for: Options::SURPLUS_RETAINED_FOR,
        checkpoint_every: 64 * MIB,
        ..tiny_options()
    };
    SyntheticHarness::new(1, options, |_, _| RECORD_BYTES as usize)
}

/// With the default sizes, the WAL leaves room for the snapshots of a small state within 100 MiB.
#[test]
fn light_load_takes_less_than_75_mib() {
    let mut harness = harness_with(64 * MIB, 4 << 20);
    let used_mib = run_light_load(&mut harness, 600);
    assert!(used_mib < 75, "{used_mib} MiB: {:?}", harness.stats());
    harness.crash_and_check();
}

#[test]
fn segments_grow_with_the_load_and_shrink_after_it() {
    let mut harness = harness_with(MIB, 64 << 10);
    let newest_length = |harness: &SyntheticHarness| {
        let newest = harness.files(".wal").pop().unwrap();
        harness.world.files(NODE).into_iter().find(|(path, _)| *path == newest).unwrap().1
    };
    let shortest = Options::segment_bytes_min(64 << 10);
    assert_eq!(newest_length(&harness), shortest);
    harness.write([0; 3000]);
    assert_eq!(newest_length(&harness), MIB);
    harness.crash_and_check();
    assert_eq!(newest_length(&harness), MIB, "a restart keeps the length");
    for _ in 0..1000 {
        harness.write([0]);
        harness.trim(0, harness.last_index(0));
        harness.idle_secs(2);
    }
    assert_eq!(newest_length(&harness), shortest);
    harness.crash_and_check();
}

/// Writes about 20 segments of 1 MiB, and then trims all but the last record.
fn write_and_trim(harness: &mut SyntheticHarness) {
    harness.write([0; 4000]);
    harness.trim(0, harness.last_index(0));
    harness.idle_secs(10);
}

#[test]
fn freed_segments_are_reused_while_the_load_returns() {
    let mut harness = harness_with(MIB, 64 << 10);
    (0..2).for_each(|_| write_and_trim(&mut harness));
    let used_bytes = harness.world.disk_used(NODE);
    assert!(used_bytes > 16 * MIB, "{used_bytes} bytes");
    for _ in 0..20 {
        write_and_trim(&mut harness);
        assert!(harness.world.disk_used(NODE).abs_diff(used_bytes) <= 4 * MIB);
    }
    harness.crash_and_check();
}

#[test]
fn idle_wal_keeps_only_two_long_segments_after_a_burst() {
    let mut harness = harness_with(MIB, 64 << 10);
    write_and_trim(&mut harness);
    harness.idle_secs(180);
    let long_files = harness.world.files(NODE).into_iter().filter(|(_, bytes)| *bytes >= MIB).count();
    assert_eq!(long_files, 2, "the active segment and the next one: {:?}", harness.world.files(NODE));
    harness.crash_and_check();
}
