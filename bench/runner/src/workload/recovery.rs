//! The restart of nodes that were killed with a filled log.

use super::append::Append;
use super::{check_size, fill, payloads, processes};
use crate::clock;
use crate::error::{BenchError, cannot};
use crate::load::{LoadDriver, Pace};
use crate::own_log::connect;
use crate::payload::Stamp;
use crate::report::{Report, Workload};
use crate::rounds::{Run, shape};
use crate::site::{LogRequirements, Site};
use tidelog::NodeId;
use tidelog::config::unit::size_text;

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
    /// Measures. Each round appends, so that the kills fall at different distances from a checkpoint. Then it kills all
    /// nodes and starts them again. `open_ms` is the time until all are ready, and `first_ack_ms` the time until a new
    /// client's append is acknowledged. Rate and latencies are those of the appends before the kills.
    ///
    /// # Errors
    /// If the site is not processes of the run, a node does not come back, or the log is shorter afterwards.
    pub fn run(&self, run: &Run<'_>) -> Result<Report, BenchError> {
        run.check()?;
        check_size(self.log_bytes)?;
        let Site::Processes { nodes: count, config, .. } = run.site else {
            return Err(BenchError::Options("a recovery needs nodes that the run starts".into()));
        };
        let append = Append::new(Pace::open(self.per_second), self.payload_bytes);
        let (mut driver, mut payloads) =
            (LoadDriver::new(append.pace, self.payload_bytes)?, payloads(self.payload_bytes)?);
        let record_bytes = super::record_bytes(self.payload_bytes) as f64;
        let seconds = run.seconds + run.warm_seconds * f64::from(run.rounds);
        let records = self.log_bytes as f64 / self.payload_bytes as f64 + self.per_second * seconds;
        // Each restart leaves a segment partly filled.
        let bytes =
            ((records * record_bytes) as u64).saturating_add(u64::from(run.rounds) * config.wal.segment_size);
        let subject = run.site.open(LogRequirements { partitions: 1, bytes, trims: false })?;
        let (mut partition, nodes) = (subject.partitions[0].clone(), processes(&subject));
        fill(&partition, &mut payloads, self.log_bytes, run.progress)?;
        let shape = shape(append.pace, self.payload_bytes, &[("size", size_text(self.log_bytes))]);
        let report = run.measure((Workload::Recovery, "tidelog", shape), Some(&subject), |span| {
            span.drive(&mut driver, &mut *append.target(&subject)?)?;
            let end = partition.describe().wait().map_err(cannot("find the end of the log"))?.bounds.end;
            (1..=count).for_each(|node| nodes.kill(NodeId(node.into())));
            let began = clock::now();
            nodes.restart()?;
            span.figure("open_ms", clock::now().since(began).as_secs_f64() * 1e3);
            // The old client would add its pause between attempts to connect.
            partition = connect(&subject.options)?.cluster().partition_by_id(partition.id());
            let first = partition.append(payloads.make(Stamp { writer: 0, sequence: 0 })).wait();
            let first = first.map_err(cannot("append after the restart"))?.offsets.start;
            span.figure("first_ack_ms", clock::now().since(began).as_secs_f64() * 1e3);
            if first < end {
                return Err(BenchError::Target(format!(
                    "the log ended at offset {end} before the kill, and at {first} after it"
                )));
            }
            Ok(())
        })?;
        subject.close().map(|()| report)
    }
}
