//! The recovery workload, which measures how long nodes with a filled log take to restart after being killed.

use super::append::Append;
use super::{check_size, fill_log, payload_generator, processes};
use crate::bench_log::connect;
use crate::clock;
use crate::deployment::{DeploymentSpec, LogRequirements};
use crate::error::{BenchError, cannot};
use crate::load::{LoadDriver, Pace};
use crate::payload::Stamp;
use crate::report::{Report, Workload};
use crate::rounds::{Run, load_shape};
use tidelog::NodeId;
use tidelog::config::unit::format_size;

/// The options of the workload.
#[derive(Clone, Copy, Debug)]
pub struct Recovery {
    /// Records appended per second before each kill.
    pub per_second: f64,
    /// Length of each payload.
    pub payload_bytes: usize,
    /// The payload bytes of the log.
    pub log_bytes: u64,
}

impl Recovery {
    /// Runs the workload. Each round first appends, so that the kills happen at varying distances from a checkpoint,
    /// and then kills and restarts all nodes. `open_ms` is the time until all nodes are ready, and `first_ack_ms` is
    /// the time until a new client's append is acknowledged. The rate and the latencies are those of the appends before
    /// the kills.
    ///
    /// # Errors
    /// If the run does not start the node processes itself, a node fails to restart, or the log is shorter afterwards.
    pub fn run(&self, run: &Run<'_>) -> Result<Report, BenchError> {
        run.validate()?;
        check_size(self.log_bytes)?;
        let DeploymentSpec::Processes { nodes: node_count, config, .. } = run.deployment else {
            return Err(BenchError::Options(
                "the recovery benchmark must start its own node processes: use --dir with --nodes".into(),
            ));
        };
        let append = Append::new(Pace::open(self.per_second), self.payload_bytes);
        let (mut driver, mut payloads) =
            (LoadDriver::new(append.pace, self.payload_bytes)?, payload_generator(self.payload_bytes)?);
        let record_bytes = super::record_bytes(self.payload_bytes) as f64;
        let load_seconds = run.seconds + run.warm_up_seconds * f64::from(run.rounds);
        let record_count = self.log_bytes as f64 / self.payload_bytes as f64 + self.per_second * load_seconds;
        // Allow one extra segment per round, because each restart leaves a segment partly filled.
        let bytes = ((record_count * record_bytes) as u64)
            .saturating_add(u64::from(run.rounds) * config.wal.segment_size);
        let system = run.deployment.open(LogRequirements { partitions: 1, bytes, uses_retention: false })?;
        let (mut partition, nodes) = (system.partitions[0].clone(), processes(&system));
        fill_log(&partition, &mut payloads, self.log_bytes, run.progress)?;
        let shape = load_shape(append.pace, self.payload_bytes, &[("size", format_size(self.log_bytes))]);
        let report = run.measure((Workload::Recovery, "tidelog", shape), Some(&system), |context| {
            context.drive(&mut driver, &mut *append.open_target(&system)?)?;
            let end_before_kill =
                partition.describe().wait().map_err(cannot("find the end of the log"))?.bounds.end;
            (1..=node_count).for_each(|node| nodes.kill(NodeId(node.into())));
            let restart_time = clock::now();
            nodes.restart()?;
            context.record_metric("open_ms", clock::now().since(restart_time).as_secs_f64() * 1e3);
            // Use a new client, because the old client's reconnect backoff would inflate the result.
            partition = connect(&system.client_options)?.cluster().partition_by_id(partition.id());
            let first_append = partition.append(payloads.generate(Stamp { writer: 0, sequence: 0 })).wait();
            let first_new_offset = first_append.map_err(cannot("append after the restart"))?.offsets.start;
            context.record_metric("first_ack_ms", clock::now().since(restart_time).as_secs_f64() * 1e3);
            if first_new_offset < end_before_kill {
                return Err(BenchError::Target(format!(
                    "records were lost: the log ended at offset {end_before_kill} before the kill, but at \
                     {first_new_offset} after the restart"
                )));
            }
            Ok(())
        })?;
        system.close().map(|()| report)
    }
}
