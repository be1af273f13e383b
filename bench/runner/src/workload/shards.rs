//! Appends with 1, 2, 4 and more shards on one drive. The load grows with the shards.

use super::KEEP_BYTES;
use super::append::Append;
use crate::error::BenchError;
use crate::load::Pace;
use crate::report::Report;
use crate::rounds::Run;
use crate::site::Site;

/// The parameter of a report's shape that has the number of shards.
pub const SHARDS: &str = "shards";
const PARTITIONS_OF_A_SHARD: u32 = 4;

/// The options of the workload.
#[derive(Clone, Copy, Debug)]
pub struct Shards {
    /// The highest number of shards. `None` is the number of `node.cores` if that is set. Otherwise it is half of the
    /// cores, because the load needs the others, and at least 2.
    pub to: Option<u32>,
    /// Records in flight for each shard.
    pub in_flight: u32,
    /// Length of each payload.
    pub payload_bytes: usize,
}

impl Shards {
    /// Returns one report for each number of shards.
    ///
    /// # Errors
    /// As [`Append::run`], and if the site is a running cluster.
    pub fn run(&self, run: &Run<'_>) -> Result<Vec<Report>, BenchError> {
        let Some(base) = run.site.config() else {
            return Err(BenchError::Options("the shards of a running cluster are fixed: give --dir".into()));
        };
        let cores = std::thread::available_parallelism().map_or(1, usize::from) as u32;
        let pinned = base.node.cores.len() as u32;
        let to = self.to.unwrap_or(if pinned > 0 { pinned } else { (cores / 2).max(2) });
        let measure = |shards: u32| {
            let mut config = base.clone();
            config.node.cores.truncate(shards as usize);
            config.set("node.shards", &shards.to_string())?;
            let site = match run.site {
                Site::Processes { nodes, launcher, .. } => {
                    Site::Processes { config: &config, nodes, launcher }
                }
                _ => Site::Embedded(&config),
            };
            let append = Append {
                partitions: shards * PARTITIONS_OF_A_SHARD,
                workers: shards,
                connections: Some(1),
                keep_bytes: KEEP_BYTES * u64::from(shards),
                ..Append::new(Pace::Closed { writers: self.in_flight * shards }, self.payload_bytes)
            };
            let mut report = append.run(&Run { site, ..*run })?;
            report.shape.parameters.insert(SHARDS.into(), shards.to_string());
            if 2 * shards > cores {
                report.notes.push(format!(
                    "{shards} shards and their load share {cores} cores, which limits the rate"
                ));
            }
            Ok(report)
        };
        let doubling = std::iter::successors(Some(1), |shards| Some(2 * shards));
        doubling.take_while(|shards| *shards < to).chain([to]).map(measure).collect()
    }
}
