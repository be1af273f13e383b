//! Compares the rate of appends to a tiered log with that of a log which deletes its old records.
//!
//! The writer pauses whenever the backlog of the uploads exceeds a bound, so the rate is one that can last. It also
//! deletes old objects, so that the bucket reuses its memory: in a virtual machine, the first use of a page can cost
//! more than everything that the node does with its bytes.

use crate::{BATCH_BYTES, Load, MIB, POLL_INTERVAL, ROUNDS, Result, memory_mib, open_node, print_median};
use nix::time::{ClockId, clock_gettime};
use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};
use tidelog::{Config, LogOptions, Partition};

const GOAL: f64 = 0.7;
const RETAINED_BYTES: u64 = 128 * MIB;
const BACKLOG_BYTES_MAX: u64 = 256 * MIB;
/// The warm-up fills the backlog, and makes the WAL reuse its segments.
const WARM_UP_BYTES: u64 = 1024 * MIB;
const MEASURED_BYTES: u64 = 1024 * MIB;
const KEPT_OBJECTS: usize = 16;
/// The bytes between two checks of the backlog.
const STEP_BYTES: u64 = 16 * MIB;

struct Round {
    mib_per_second: f64,
    cpu_ns_per_byte: f64,
    /// The memory after the warm-up, and at the end.
    memory_mib: [f64; 2],
}

pub(crate) fn run(dir: &Path, bucket: &Path, cache: &str) -> Result<bool> {
    let mut rounds = Vec::new();
    for number in 1..=ROUNDS {
        eprintln!("round {number} of {ROUNDS}");
        rounds.push([measure(dir, bucket, cache, false)?, measure(dir, bucket, cache, true)?]);
    }
    for (kind, name) in ["without tiering", "with tiering"].into_iter().enumerate() {
        let rounds = || rounds.iter().map(|pair| &pair[kind]);
        print_median(&format!("MiB/s {name}"), rounds().map(|round| round.mib_per_second));
        print_median(&format!("CPU ns per byte {name}"), rounds().map(|round| round.cpu_ns_per_byte));
        print_median(
            &format!("MiB of memory {name}, after the warm-up"),
            rounds().map(|it| it.memory_mib[0]),
        );
        print_median(&format!("MiB of memory {name}, at the end"), rounds().map(|it| it.memory_mib[1]));
    }
    let ratios = rounds.iter().map(|[plain, tiered]| tiered.mib_per_second / plain.mib_per_second);
    Ok(print_median(&format!("ratio of the rates, with the goal {GOAL}"), ratios) >= GOAL)
}

fn measure(dir: &Path, bucket: &Path, cache: &str, is_tiered: bool) -> Result<Round> {
    let (dir, bucket) = (tempfile::tempdir_in(dir)?, tempfile::tempdir_in(bucket)?);
    let mut config = Config::single(dir.path());
    config.set("wal.cache", cache)?;
    let engine = open_node(config, &bucket.path().to_string_lossy())?;
    let options = match is_tiered {
        true => LogOptions::until_trimmed().local_retention_bytes(RETAINED_BYTES),
        false => LogOptions::until_trimmed().retention_bytes(RETAINED_BYTES),
    };
    let partition = engine.cluster().create_log("events", options).wait()?.partition(0);
    let mut load = Load::new();
    let objects = is_tiered.then(|| bucket.path().join(partition.id().to_string()));
    append(&mut load, &partition, WARM_UP_BYTES, objects.as_deref())?;
    let cpu_time = || clock_gettime(ClockId::CLOCK_PROCESS_CPUTIME_ID).map(Duration::from);
    let (memory_before, cpu_before, began_at) = (memory_mib()?, cpu_time()?, Instant::now());
    append(&mut load, &partition, MEASURED_BYTES, objects.as_deref())?;
    let round = Round {
        mib_per_second: (MEASURED_BYTES / MIB) as f64 / began_at.elapsed().as_secs_f64(),
        cpu_ns_per_byte: (cpu_time()? - cpu_before).as_nanos() as f64 / MEASURED_BYTES as f64,
        memory_mib: [memory_before, memory_mib()?],
    };
    engine.close().wait()?;
    Ok(round)
}

/// `objects` is the directory of the partition's objects, if it is tiered.
fn append(load: &mut Load, partition: &Partition, bytes: u64, objects: Option<&Path>) -> Result<()> {
    for _ in 0..bytes / STEP_BYTES {
        (0..STEP_BYTES / BATCH_BYTES).try_for_each(|_| load.send(partition))?;
        objects.map(delete_old_objects).transpose()?;
        let waiting_since = Instant::now();
        // Both logs are described, because that waits for the appends in flight.
        while partition.describe().wait()?.bytes > RETAINED_BYTES + BACKLOG_BYTES_MAX && objects.is_some() {
            if waiting_since.elapsed() > Duration::from_secs(60) {
                return Err("the uploads make no progress".into());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    load.flush()
}

fn delete_old_objects(dir: &Path) -> Result<()> {
    // The directory does not exist before the first upload.
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let paths = BTreeSet::from_iter(entries.map(|entry| entry.path()));
    Ok(paths.iter().rev().skip(KEPT_OBJECTS).try_for_each(std::fs::remove_file)?)
}
