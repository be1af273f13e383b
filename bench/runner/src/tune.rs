//! `tune`: the values of the write path's keys that suit one disk and one goal.
//!
//! - **Method.** Each candidate takes turns with the best configuration so far, until it has won or cannot win. The
//!   winners were picked for their good rounds, so those rounds overstate them. New rounds against the starting
//!   configuration therefore decide, and give the figures that are reported.
//! - **Guarantees.** The profile sets values only if these last rounds show a gain, and no figure of the goal worse. No
//!   key that is tried changes durability.
//! - **Not measured.** Replication and the network: the subject is one node in this process. Its log has a
//!   retention, so the WAL reuses its segments.

mod arena;
mod candidate;
mod outcome;
mod search;
#[cfg(test)]
mod tests;

pub use outcome::{Attempt, Conclusion, PROFILE_HEAD, RaceOutcome, TuneResult};

use crate::clock::{self, Moment};
use crate::compare::Row;
use crate::error::BenchError;
use crate::progress::Progress;
use crate::report::Report;
use crate::{Load, one_round};
use arena::{Arena, Rig};
use core::time::Duration;
use search::Search;
use serde::Serialize;
use tidelog::config::Config;

/// The figures that are to improve.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Goal {
    /// The median latency at a given rate. The 99th percentile must not get worse.
    Latency,
    /// The rate of many writers.
    Throughput,
    /// Either of the two. Neither may get worse, nor may the processor time at the given rate.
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

    fn loops(self) -> &'static [Loop] {
        match self {
            Goal::Latency => &[Loop::Open],
            Goal::Throughput => &[Loop::Closed],
            Goal::Balanced => &[Loop::Closed, Loop::Open],
        }
    }

    /// A gain counts in the first figure. The others only must not get worse.
    fn figures(self, kind: Loop) -> &'static [&'static str] {
        match (kind, self) {
            (Loop::Closed, _) => &["records_per_s"],
            (Loop::Open, Goal::Balanced) => &["p50_us", "p99_us", "cpu_us_per_record"],
            (Loop::Open, _) => &["p50_us", "p99_us"],
        }
    }
}

/// The two loads: latency is measured in an open loop, and throughput in a closed one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Loop {
    Open,
    Closed,
}

impl Loop {
    /// Returns the bytes a day beside the latency, if the device counts them. They are shown, and decide nothing.
    fn written(self, turns: &[[Report; 2]]) -> Option<Row> {
        let row = Row::of_turns("written_gb_per_day", turns, outcome::CONFIRMATION_ALPHA);
        (self == Loop::Open && row.a > 0.0).then_some(row)
    }
}

/// The options of a search.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct TuneOptions {
    /// The figures that are to improve.
    pub goal: Goal,
    /// The time for the whole search. The length of the rounds grows with it. The first rounds and the ten pairs of a
    /// confirmation are measured even if they take longer.
    pub seconds: u32,
    /// Length of each payload.
    pub payload_bytes: usize,
    /// Records per second at which latency is measured.
    pub offered_per_s: u32,
    /// The number of writers with which throughput is measured.
    pub writers: u32,
}

/// Searches for values that are better than those of `base`. The rounds write below `base.node.data_dir`, and remove
/// their files.
///
/// # Errors
/// If a node with the best configuration so far does not run, or does not acknowledge the load. A candidate that
/// fails is only left out.
pub fn tune(base: &Config, options: TuneOptions, progress: &dyn Progress) -> Result<TuneResult, BenchError> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let candidates = candidate::for_host(base, cores);
    let mut rig = ThisHost { began: clock::now() };
    let arena = Arena::new(&mut rig, options, clock::wall().as_nanos() as u64);
    Search::new(arena, base, progress).run(candidates)
}

struct ThisHost {
    began: Moment,
}

impl Rig for ThisHost {
    fn round(&mut self, config: &Config, load: &Load) -> Result<Report, BenchError> {
        one_round(config, load)
    }

    fn elapsed(&self) -> Duration {
        clock::now().since(self.began)
    }
}
