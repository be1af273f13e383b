//! `tidelog tune`: searches for the write-path settings that best suit a given disk and optimisation goal.
//!
//! A *candidate* is a set of configuration values to try, and the result is a *profile*, a file of configuration values
//! that a node can load.
//!
//! - **Method.** Each candidate is measured in rounds interleaved with the best configuration so far, until it has won
//!   or can no longer win. Winners are selected for their good rounds, so those rounds overstate their gain. A final
//!   confirmation therefore measures new rounds against the starting configuration, which decide the outcome and
//!   provide the reported results.
//! - **Guarantees.** The resulting profile sets values only if the confirmation shows a gain and no regression in any
//!   metric of the goal. None of the settings that are tried affects durability.
//! - **Not measured.** Replication and the network, because the system under test is a single node in this process. Its
//!   log has a retention limit, so the WAL reuses its segments.

mod candidate;
mod outcome;
mod round_runner;
mod search;
#[cfg(test)]
mod tests;

pub use outcome::{Attempt, Conclusion, PROFILE_HEADER, RaceOutcome, TuneResult};

use crate::clock::{self, Moment};
use crate::compare::ComparisonRow;
use crate::error::BenchError;
use crate::progress::Progress;
use crate::report::Report;
use crate::{Load, measure_one_round};
use core::time::Duration;
use round_runner::{Harness, RoundRunner};
use search::Search;
use serde::Serialize;
use tidelog::config::Config;

/// The metrics to optimise.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Goal {
    /// The median latency at a given rate. The 99th percentile must not get worse.
    Latency,
    /// The throughput of many concurrent writers.
    Throughput,
    /// Either latency or throughput. Neither may get worse, nor may the CPU time at the given rate.
    Balanced,
}

impl Goal {
    /// Returns the name, as in JSON and on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Goal::Latency => "latency",
            Goal::Throughput => "throughput",
            Goal::Balanced => "balanced",
        }
    }

    fn loop_kinds(self) -> &'static [LoopKind] {
        match self {
            Goal::Latency => &[LoopKind::Open],
            Goal::Throughput => &[LoopKind::Closed],
            Goal::Balanced => &[LoopKind::Closed, LoopKind::Open],
        }
    }

    /// Returns the metrics for one kind of load. Only the first metric counts towards a gain, and the others merely
    /// must not get worse.
    fn metrics(self, kind: LoopKind) -> &'static [&'static str] {
        match (kind, self) {
            (LoopKind::Closed, _) => &["records_per_s"],
            (LoopKind::Open, Goal::Balanced) => &["p50_us", "p99_us", "cpu_us_per_record"],
            (LoopKind::Open, _) => &["p50_us", "p99_us"],
        }
    }
}

/// The two kinds of load. Latency is measured in an open loop, and throughput in a closed loop.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LoopKind {
    Open,
    Closed,
}

impl LoopKind {
    /// For the latency load, compares the bytes written per day, if the device has counters. This row is informational
    /// and does not affect the outcome.
    fn write_volume_row(self, pairs: &[[Report; 2]]) -> Option<ComparisonRow> {
        let row = ComparisonRow::from_pairs("written_gb_per_day", pairs, outcome::CONFIRMATION_ALPHA);
        (self == LoopKind::Open && row.a > 0.0).then_some(row)
    }
}

/// The options of a search.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct TuneOptions {
    /// The metrics to optimise.
    pub goal: Goal,
    /// The time budget for the whole search. A larger budget makes the rounds longer. The initial rounds and the first
    /// ten pairs of the confirmation are measured even if they exceed the budget.
    pub seconds: u32,
    /// Length of each payload.
    pub payload_bytes: usize,
    /// Records per second at which latency is measured.
    pub offered_per_s: u32,
    /// The number of writers with which throughput is measured.
    pub writers: u32,
}

/// Searches for settings that perform better than those of the starting configuration `base`. The rounds write below
/// `base.node.data_dir` and remove their files afterwards.
///
/// # Errors
/// If a node with the best configuration so far fails to run or does not acknowledge the load. A candidate that fails
/// is merely skipped.
pub fn tune(base: &Config, options: TuneOptions, progress: &dyn Progress) -> Result<TuneResult, BenchError> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let candidates = candidate::for_host(base, cores);
    let mut harness = LocalHarness { start: clock::now() };
    let runner = RoundRunner::new(&mut harness, options, clock::wall().as_nanos() as u64);
    Search::new(runner, base, progress).run(candidates)
}

/// The harness that runs real nodes on this host.
struct LocalHarness {
    start: Moment,
}

impl Harness for LocalHarness {
    fn run_round(&mut self, config: &Config, load: &Load) -> Result<Report, BenchError> {
        measure_one_round(config, load)
    }

    fn elapsed(&self) -> Duration {
        clock::now().since(self.start)
    }
}
