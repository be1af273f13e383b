//! Measures tiered storage on one embedded node, with incompressible records. "Tiered storage" in
//! `docs/reference/benchmarks.md` describes the method, and has the results.
//!
//! `tidelog-tiering appends DIR BUCKET_DIR WAL_CACHE` compares appends with and without tiering, and `tidelog-tiering
//! reads DIR s3://BUCKET/PREFIX` compares readers with a plain download. The exit code is 1 if a goal is missed.

#![allow(clippy::disallowed_methods, reason = "a benchmark measures and waits in real time")]

mod appends;
mod reads;

use bytes::Bytes;
use std::collections::VecDeque;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;
use tidelog::status::ArchiveReport;
use tidelog::{Appended, Batch, Config, Engine, Partition, Pending};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const MIB: u64 = 1 << 20;
const ROUNDS: usize = 5;
const RECORD_BYTES: usize = 1024;
const BATCH_RECORDS: usize = 64;
const BATCH_BYTES: u64 = (RECORD_BYTES * BATCH_RECORDS) as u64;
const BATCHES_IN_FLIGHT: usize = 96;
const POLL_INTERVAL: Duration = Duration::from_millis(5);

fn main() -> ExitCode {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let goals_are_met = match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        ["appends", dir, bucket, cache] => appends::run(Path::new(dir), Path::new(bucket), cache),
        ["reads", dir, url] => reads::run(Path::new(dir), url),
        _ => {
            eprintln!(
                "usage: tidelog-tiering appends DIR BUCKET_DIR WAL_CACHE | reads DIR s3://BUCKET/PREFIX"
            );
            return ExitCode::from(2);
        }
    };
    match goals_are_met {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Opens a new node that has a bucket, and accepts clients on the loopback interface.
fn open_node(config: Config, bucket: &str) -> Result<Engine> {
    let engine = tidelog_archive::attach(tidelog::open(config.with_network())).wait()?;
    engine.cluster().set_archive(Some(bucket)).wait()?;
    Ok(engine)
}

/// Returns the archive's counters, which are up to two seconds old. Fails if the archive has a problem.
fn archive_report(engine: &Engine) -> Result<ArchiveReport> {
    let report = engine.reports()[0].archive.clone().unwrap_or_default();
    report.problem.clone().map_or(Ok(report), |problem| Err(problem.into()))
}

/// Appends batches of random bytes, many at once.
struct Load {
    /// The batches repeat, but less often than the window of a compressor could notice.
    batches: Vec<Batch>,
    in_flight: VecDeque<Pending<Appended>>,
    sent_count: usize,
}

impl Load {
    fn new() -> Load {
        let mut random = tidelog_sim::Random::new(1);
        let mut record = || Bytes::from_iter((0..RECORD_BYTES / 8).flat_map(|_| random.bits().to_le_bytes()));
        let batches = (0..256).map(|_| (0..BATCH_RECORDS).map(|_| record()).collect()).collect();
        Load { batches, in_flight: VecDeque::new(), sent_count: 0 }
    }

    fn send(&mut self, partition: &Partition) -> Result<()> {
        if self.in_flight.len() == BATCHES_IN_FLIGHT {
            self.in_flight.pop_front().map(Pending::wait).transpose()?;
        }
        self.in_flight
            .push_back(partition.append(self.batches[self.sent_count % self.batches.len()].clone()));
        self.sent_count += 1;
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        Ok(self.in_flight.drain(..).try_for_each(|append| append.wait().map(drop))?)
    }
}

/// Prints the median and the range of a figure's rounds, and returns the median.
fn print_median(name: &str, values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    let median = values[values.len() / 2];
    println!("{name}: {median:.2} ({:.2} to {:.2})", values[0], values[values.len() - 1]);
    median
}

/// Returns the resident memory of this process without its mapped files, in MiB.
fn memory_mib() -> Result<f64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"))
        .ok_or("the kernel reports no RssAnon")?;
    Ok(line.trim_end_matches("kB").trim().parse::<f64>()? / 1024.0)
}
