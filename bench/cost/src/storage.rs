//! Counts the bytes that a WAL reads and writes in the background to retain data, and checks them against their limits.
//!
//! Each workload runs against its own WAL on a real disk, without a node around it. Nothing is timed, but the counts
//! depend a little on the order in which I/O completes. They therefore have fixed limits instead of reference figures.
//!
//! A *scale* divides the segment size, the batch size and the budget (`wal.budget`), so that a small WAL rewrites its
//! segments as often as a large WAL does. `docs/internals/design/space.md` describes segment rewrites.

mod driver;

use crate::Result;
use driver::Driver;
use std::collections::VecDeque;
use std::fs;
use std::path::Path;
use tidelog_types::{Incarnation, NodeId, ShardId};
use tidelog_wal::Options;

/// The bytes that [`background_writes_per_byte`] writes, in multiples of the budget. The first budget is a warm-up.
const BUDGETS: u64 = 3;

/// A workload, and the limit of the count that it returns.
struct Workload {
    description: &'static str,
    scale: u64,
    count: fn(&mut Driver) -> Result<f64>,
    limit: f64,
}

const WORKLOADS: [Workload; 3] = [
    Workload {
        description: "background bytes written per byte that is soon trimmed",
        scale: 64,
        count: |driver| background_writes_per_byte(driver, 100, 512, Retention::Trim),
        limit: 0.2,
    },
    Workload {
        description: "background bytes written per retained byte of large batches",
        scale: 64,
        count: |driver| background_writes_per_byte(driver, 32, 16 << 10, Retention::RetainAll),
        limit: 0.1,
    },
    Workload {
        description: "MiB read to retain quiet partitions next to a busy one",
        scale: 4,
        count: quiet_reads_mib,
        limit: 200.0,
    },
];

/// The rule by which a workload removes its old records.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Retention {
    RetainAll,
    /// Records are trimmed once another quarter of the budget has been written.
    Trim,
}

/// Runs the workloads below `dir`, and prints their counts. Returns whether all counts are within their limits.
pub(crate) fn check(dir: &Path) -> Result<bool> {
    let wal_dir = dir.join("wal");
    let mut passed = true;
    for Workload { description, scale, count, limit } in WORKLOADS {
        let mut driver = Driver::open(scaled_options(&wal_dir, scale))?;
        let value = count(&mut driver)?;
        driver.close();
        fs::remove_dir_all(&wal_dir)?;
        // A count of zero would mean that the workload has not caused the work that it is meant to count.
        let holds = value > 0.0 && value <= limit;
        println!("{}{description}: {value:.2} (limit: {limit})", if holds { "" } else { "error: " });
        passed &= holds;
    }
    Ok(passed)
}

fn scaled_options(dir: &Path, scale: u64) -> Options {
    let defaults = Options::new(dir.to_owned(), NodeId(1), ShardId(0), Incarnation(1));
    Options {
        segment_bytes: defaults.segment_bytes / scale,
        batch_bytes_max: defaults.batch_bytes_max / scale as usize,
        checkpoint_every: defaults.checkpoint_every / scale,
        interleaved_budget: defaults.interleaved_budget / scale,
        cache_bytes_max: defaults.cache_bytes_max / scale as usize,
        // Always allocate new segments instead of filling them with zeros, because zero-filling the segments of a
        // growing WAL is not a cost of retaining data.
        allocate_from: 0,
        ..defaults
    }
}

/// A snapshot of the counters.
struct Sample {
    /// The bytes of the sorted segments, summaries and checkpoints that have been written.
    background_bytes: u64,
    /// The bytes of the appended entries, including their headers.
    entry_bytes: u64,
}

impl Sample {
    fn capture(driver: &Driver) -> Sample {
        let stats = driver.wal.stats();
        Sample {
            background_bytes: stats.rewrite_written_bytes
                + stats.summary_bytes
                + stats.checkpoint_written_bytes,
            entry_bytes: driver.appended_bytes,
        }
    }
}

/// Writes [`BUDGETS`] times the budget, round-robin to `partitions`, and returns the background write amplification. If
/// segment rewrites run, the count begins and ends right after a rewrite, so that it covers only complete rewrites.
fn background_writes_per_byte(
    driver: &mut Driver,
    partitions: u64,
    payload_bytes: usize,
    retention: Retention,
) -> Result<f64> {
    let budget = driver.budget();
    let mut start = None;
    // Each trim point is the bytes that the WAL had written, and the last index of the partitions at that time.
    let mut trim_points = VecDeque::new();
    let mut rewrites = 0;
    for last_index in 1.. {
        (0..partitions).try_for_each(|partition| driver.append(partition, payload_bytes))?;
        let stats = driver.wal.stats();
        // After every sixteenth of the budget, note the current index. Once a further quarter of the budget has been
        // written, trim up to that index.
        if retention == Retention::Trim
            && trim_points.back().is_none_or(|(bytes, _)| stats.bytes >= bytes + budget / 16)
        {
            trim_points.push_back((stats.bytes, last_index));
            if let Some((_, first_retained)) =
                trim_points.pop_front_if(|(bytes, _)| stats.bytes >= *bytes + budget / 4)
            {
                (0..partitions).try_for_each(|partition| driver.trim(partition, first_retained))?;
            }
        }
        // Either a rewrite has just finished, or the interleaved segments are far too few for a rewrite to start.
        let is_between_rewrites = std::mem::replace(&mut rewrites, stats.rewrites) != stats.rewrites
            || stats.unsorted_bytes < budget / 2;
        match start {
            None if is_between_rewrites && stats.bytes >= budget => start = Some(Sample::capture(driver)),
            Some(_) if is_between_rewrites && stats.bytes >= BUDGETS * budget => break,
            _ => {}
        }
    }
    driver.sync()?;
    let start = start.expect("the loop ends only after the first sample");
    let end = Sample::capture(driver);
    Ok((end.background_bytes - start.background_bytes) as f64 / (end.entry_bytes - start.entry_bytes) as f64)
}

/// Returns the MiB that the WAL reads to preserve the few records of low-traffic partitions, while it reclaims the
/// space of a busy partition.
fn quiet_reads_mib(driver: &mut Driver) -> Result<f64> {
    // Partitions 0 to 99 are the low-traffic partitions. In each round they append 64 bytes, and the busy partition
    // appends 80 kB. Every 100 rounds, all records of the busy partition are trimmed.
    const BUSY_PARTITION: u64 = 100;
    for round in 1..=1500 {
        (0..BUSY_PARTITION).try_for_each(|partition| driver.append(partition, 64))?;
        driver.append(BUSY_PARTITION, 80_000)?;
        if round % 100 == 0 {
            driver.trim(BUSY_PARTITION, round + 1)?;
        }
        driver.sync()?;
    }
    driver.run_until_idle()?;
    Ok(driver.wal.stats().disk_read_bytes as f64 / f64::from(1 << 20))
}
