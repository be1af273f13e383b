//! The effect of the keys that shape batches, counted in writes to the simulated disk.

use super::append_of;
use crate::config::Config;
use crate::model::options::Options;
use crate::snapshot::tests::Process;
use bytes::Bytes;
use std::task::{Context, Waker};
use std::time::Duration;
use tidelog_io::{Io, Wait};
use tidelog_sim::World;

/// Writers that each append a record, wait for the answer, and return after a round trip.
struct Load {
    writers: u32,
    records: usize,
    record_bytes: usize,
}

const ROUND_TRIP: Duration = Duration::from_micros(300);

/// Returns the operations of a slow disk and the simulated time that `load` takes with these keys.
fn cost(load: &Load, keys: &[(&str, &str)]) -> (u64, Duration) {
    cost_on_disk(20, load, keys)
}

fn cost_on_disk(slowness: u64, load: &Load, keys: &[(&str, &str)]) -> (u64, Duration) {
    let mut config = Config::single("/data");
    for (key, value) in [("wal.segment_size", "32MiB"), ("wal.allocate_from", "0B")].iter().chain(keys) {
        config.set(key, value).unwrap();
    }
    let world = World::new(1);
    let mut options = Options::from(&config);
    options.scrub.rate = 0;
    let mut process = Process::open_with(&world, options, false).unwrap().unwrap();
    world.slow_disk(1, slowness);
    let request = append_of(Bytes::from(vec![7; load.record_bytes]));
    let (before, began) = (world.disk_ops(1), process.io.clock().now);
    let mut away: Vec<_> = (0..load.writers).map(|n| began.after(ROUND_TRIP / load.writers * n)).collect();
    let (mut waiting, mut answered) = (Vec::new(), 0);
    let cx = &mut Context::from_waker(Waker::noop());
    while answered < load.records {
        let now = process.io.clock().now;
        let arrived = away.iter().any(|at| *at <= now);
        waiting.extend(away.extract_if(.., |at| *at <= now).map(|_| process.inbox.request(request.clone())));
        if let (Wait::Until(wanted), Some(next)) = (process.wait, away.iter().min()) {
            process.wait = Wait::Until(wanted.min(*next));
        }
        // The simulated back-end has no waker.
        if arrived {
            process.wait = Wait::No;
        }
        process.turn().unwrap();
        for _ in waiting.extract_if(.., |append| append.poll(cx).map(Result::unwrap).is_ready()) {
            answered += 1;
            away.push(process.io.clock().now.after(ROUND_TRIP));
        }
    }
    (world.disk_ops(1) - before, process.io.clock().now.since(began))
}

#[test]
fn a_batch_below_the_target_waits_for_returning_writers() {
    let load = Load { writers: 8, records: 400, record_bytes: 5_000 };
    let (plain, _) = cost(&load, &[("wal.batch_delay", "100us")]);
    let (delayed, _) = cost(&load, &[("wal.batch_delay", "2ms")]);
    let (large, _) = cost(&load, &[("wal.batch_delay", "2ms"), ("wal.batch_target", "4KiB")]);
    assert!(delayed * 3 < plain * 2 && delayed * 3 < large * 2, "{plain}, {delayed} and {large} writes");
}

#[test]
fn a_lone_writer_does_not_pay_for_the_delay() {
    let load = Load { writers: 1, records: 50, record_bytes: 100 };
    assert_eq!(cost(&load, &[("wal.batch_delay", "10ms")]), cost(&load, &[("wal.batch_delay", "0s")]));
}

#[test]
fn more_batches_in_flight_overlap_their_writes() {
    let load = Load { writers: 4, records: 100, record_bytes: 100 };
    let (one, four) = (cost(&load, &[]), cost(&load, &[("wal.in_flight", "4")]));
    assert!(four.1 * 4 < one.1 * 3, "{one:?} and {four:?}");
}

#[test]
fn smaller_batches_take_more_writes() {
    let load = Load { writers: 7, records: 7, record_bytes: 1800 << 10 };
    let (large, small) = (cost(&load, &[]).0, cost(&load, &[("wal.batch_max", "3328KiB")]).0);
    assert!(small > large, "{large} and {small} writes");
}

#[test]
fn the_write_interval_groups_small_records_and_delays_no_large_batch() {
    let paced = [("wal.write_interval", "10ms"), ("wal.batch_target", "64KiB")];
    let small = Load { writers: 8, records: 400, record_bytes: 100 };
    let (plain, (writes, time)) = (cost_on_disk(1, &small, &[]), cost_on_disk(1, &small, &paced));
    assert!(writes == 50 && plain.0 > writes, "{} and {writes} writes", plain.0);
    assert!((490..520).contains(&time.as_millis()), "{time:?} for 50 batches");
    let large = Load { writers: 1, records: 20, record_bytes: 64 << 10 };
    assert!(cost_on_disk(1, &large, &paced).1 < Duration::from_millis(100));
}
