//! Tests the settings that control WAL batching, by counting writes to the simulated disk.

use super::append_request;
use crate::config::Config;
use crate::model::options::Options;
use crate::snapshot::tests::Process;
use bytes::Bytes;
use std::task::{Context, Waker};
use std::time::Duration;
use tidelog_io::{Io, Wait};
use tidelog_sim::World;

/// A closed-loop workload: each writer appends a record, waits for the response, and appends again one round trip
/// later.
struct Load {
    writers: u32,
    /// The number of records that all writers append in total.
    records: usize,
    record_bytes: usize,
}

const ROUND_TRIP: Duration = Duration::from_micros(300);

/// Runs `load` on a slow disk with these settings. Returns the number of disk operations and the simulated time that it
/// took.
fn cost(load: &Load, settings: &[(&str, &str)]) -> (u64, Duration) {
    cost_on_disk(20, load, settings)
}

/// Like [`cost`], on a disk whose operations take `slowdown` times as long as usual.
fn cost_on_disk(slowdown: u64, load: &Load, settings: &[(&str, &str)]) -> (u64, Duration) {
    cost_with_options(slowdown, load, options_with(settings))
}

fn options_with(settings: &[(&str, &str)]) -> Options {
    let mut config = Config::single("/data");
    for (key, value) in [("wal.segment_size", "32MiB"), ("scrub.rate", "0B")].iter().chain(settings) {
        config.set(key, value).unwrap();
    }
    config.wal.allocate_from = 0;
    Options::from(&config)
}

fn cost_with_options(slowdown: u64, load: &Load, options: Options) -> (u64, Duration) {
    let world = World::new(1);
    let mut process = Process::open_with(&world, options, false).unwrap().unwrap();
    world.slow_disk(1, slowdown);
    let request = append_request(Bytes::from(vec![7; load.record_bytes]));
    let ops_before = world.disk_ops(1);
    let started_at = process.io.clock().now;
    let mut arrival_times: Vec<_> =
        (0..load.writers).map(|n| started_at.after(ROUND_TRIP / load.writers * n)).collect();
    let mut in_flight = Vec::new();
    let mut completed_count = 0;
    let cx = &mut Context::from_waker(Waker::noop());
    while completed_count < load.records {
        let now = process.io.clock().now;
        let has_new_request = arrival_times.iter().any(|at| *at <= now);
        in_flight.extend(
            arrival_times.extract_if(.., |at| *at <= now).map(|_| process.inbox.request(request.clone())),
        );
        if let (Wait::Until(deadline), Some(next)) = (process.wait, arrival_times.iter().min()) {
            process.wait = Wait::Until(deadline.min(*next));
        }
        // The simulated I/O backend has no waker.
        if has_new_request {
            process.wait = Wait::No;
        }
        process.tick().unwrap();
        for _ in in_flight.extract_if(.., |append| append.poll(cx).map(Result::unwrap).is_ready()) {
            completed_count += 1;
            arrival_times.push(process.io.clock().now.after(ROUND_TRIP));
        }
    }
    (world.disk_ops(1) - ops_before, process.io.clock().now.since(started_at))
}

#[test]
fn batch_below_target_size_waits_for_active_writers() {
    let load = Load { writers: 8, records: 400, record_bytes: 5_000 };
    let (short_delay_writes, _) = cost(&load, &[("wal.batch_delay", "100us")]);
    let (long_delay_writes, _) = cost(&load, &[("wal.batch_delay", "2ms")]);
    // A single record already exceeds this target size, so the delay does not apply.
    let (small_target_writes, _) = cost(&load, &[("wal.batch_delay", "2ms"), ("wal.batch_target", "4KiB")]);
    assert!(
        long_delay_writes * 3 < short_delay_writes * 2 && long_delay_writes * 3 < small_target_writes * 2,
        "{short_delay_writes}, {long_delay_writes} and {small_target_writes} writes"
    );
}

#[test]
fn batch_delay_does_not_slow_single_writer() {
    let load = Load { writers: 1, records: 50, record_bytes: 100 };
    assert_eq!(cost(&load, &[("wal.batch_delay", "10ms")]), cost(&load, &[("wal.batch_delay", "0s")]));
}

#[test]
fn more_batches_in_flight_overlap_their_writes() {
    let load = Load { writers: 4, records: 100, record_bytes: 100 };
    let (_, serial_time) = cost(&load, &[]);
    let (_, overlapped_time) = cost(&load, &[("wal.in_flight", "4")]);
    assert!(overlapped_time * 4 < serial_time * 3, "{serial_time:?} and {overlapped_time:?}");
}

#[test]
fn smaller_batches_take_more_writes() {
    let load = Load { writers: 7, records: 7, record_bytes: 1800 << 10 };
    let mut small_batches = options_with(&[]);
    small_batches.wal.batch_max = 3328 << 10;
    let (large_batch_writes, _) = cost(&load, &[]);
    let (small_batch_writes, _) = cost_with_options(1, &load, small_batches);
    assert!(small_batch_writes > large_batch_writes, "{large_batch_writes} and {small_batch_writes} writes");
}

#[test]
fn padding_delay_groups_several_writers_and_never_delays_one() {
    let plain = [("wal.batch_delay", "0s")];
    let delayed = [("wal.batch_delay", "0s"), ("wal.padding_delay", "1ms")];
    let several = Load { writers: 8, records: 400, record_bytes: 100 };
    let writes_without = cost_on_disk(1, &several, &plain).0;
    let writes_with = cost_on_disk(1, &several, &delayed).0;
    assert!(writes_with < writes_without * 3 / 4, "{writes_without} and {writes_with} writes");
    let single = Load { writers: 1, ..several };
    assert_eq!(cost_on_disk(1, &single, &delayed), cost_on_disk(1, &single, &plain));
}

#[test]
fn write_interval_groups_small_records_without_delaying_large_batches() {
    let paced_settings = [("wal.write_interval", "10ms"), ("wal.batch_target", "64KiB")];
    let small_load = Load { writers: 8, records: 400, record_bytes: 100 };
    let baseline = cost_on_disk(1, &small_load, &[]);
    let (writes, time) = cost_on_disk(1, &small_load, &paced_settings);
    // Each batch has one record from each of the 8 writers, so 400 records take 50 batches, which are 10 ms apart.
    assert!(writes == 50 && baseline.0 > writes, "{} and {writes} writes", baseline.0);
    assert!((490..520).contains(&time.as_millis()), "{time:?} for 50 batches");
    let large_load = Load { writers: 1, records: 20, record_bytes: 64 << 10 };
    assert!(cost_on_disk(1, &large_load, &paced_settings).1 < Duration::from_millis(100));
}
