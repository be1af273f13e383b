//! The shard-scaling workload, which appends with 1, 2, 4 and more shards on one drive. The load grows with the number
//! of shards.

use super::RETENTION_BYTES;
use super::append::Append;
use crate::deployment::DeploymentSpec;
use crate::error::BenchError;
use crate::load::Pace;
use crate::report::Report;
use crate::rounds::Run;

/// The name of the load parameter that holds the number of shards in a report.
pub const SHARDS_PARAMETER: &str = "shards";
const PARTITIONS_PER_SHARD: u32 = 4;

/// The options of the workload.
#[derive(Clone, Copy, Debug)]
pub struct Shards {
    /// The highest number of shards. `None` means the length of `node.cpus` if that is set, and otherwise half of the
    /// cores (at least 2), because the load generator needs the rest.
    pub shards_max: Option<u32>,
    /// Records in flight for each shard.
    pub in_flight: u32,
    /// Length of each payload.
    pub payload_bytes: usize,
}

impl Shards {
    /// Returns one report for each number of shards.
    ///
    /// # Errors
    /// As [`Append::run`], and if the deployment is a running cluster.
    pub fn run(&self, run: &Run<'_>) -> Result<Vec<Report>, BenchError> {
        let Some(base_config) = run.deployment.config() else {
            return Err(BenchError::Options(
                "cannot vary the number of shards of a running cluster: use --dir instead of --cluster"
                    .into(),
            ));
        };
        let cores = std::thread::available_parallelism().map_or(1, usize::from) as u32;
        let pinned_cores = base_config.node.cpus.len() as u32;
        let shards_max =
            self.shards_max.unwrap_or(if pinned_cores > 0 { pinned_cores } else { (cores / 2).max(2) });
        let measure = |shards: u32| {
            let mut config = base_config.clone();
            config.node.cpus.truncate(shards as usize);
            config.set("node.shards", &shards.to_string())?;
            let deployment = match run.deployment {
                DeploymentSpec::Processes { nodes, launcher, .. } => {
                    DeploymentSpec::Processes { config: &config, nodes, launcher }
                }
                _ => DeploymentSpec::Embedded(&config),
            };
            let append = Append {
                partitions: shards * PARTITIONS_PER_SHARD,
                workers: shards,
                connections: Some(1),
                retention_bytes: RETENTION_BYTES * u64::from(shards),
                ..Append::new(Pace::Closed { writers: self.in_flight * shards }, self.payload_bytes)
            };
            let mut report = append.run(&Run { deployment, ..*run })?;
            report.shape.parameters.insert(SHARDS_PARAMETER.into(), shards.to_string());
            if 2 * shards > cores {
                report.notes.push(format!(
                    "{shards} shards and the load generator share {cores} cores, which limits the rate"
                ));
            }
            Ok(report)
        };
        let powers_of_two = std::iter::successors(Some(1), |shards| Some(2 * shards));
        powers_of_two.take_while(|shards| *shards < shards_max).chain([shards_max]).map(measure).collect()
    }
}
