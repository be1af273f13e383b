//! `tidelog demo --hang-disk`: hangs the disk of a leader, and reports the latency of the appends meanwhile.
//!
//! Hanging a real device needs root, so the hang is simulated inside the node (`tidelog_io::simulated_hang`). The node
//! accepts the request only on its standard input, and only if it was started with a hidden flag.

use super::ledger::Ledger;
use crate::failure::Failure;
use crate::local_nodes::{self, HANG_DISK, RESUME_DISK};
use serde::Serialize;
use std::ops::Range;
use std::process::Command;
use std::time::Duration;
use tidelog_launcher::LocalCluster;

/// Says how the disk was hung, wherever the result appears.
const METHOD: &str = "simulated: the node's I/O layer held back all its file operations";

/// A hang of a leader's disk, and the outcomes of the records that were sent during it.
#[derive(Clone, Debug, Serialize)]
pub(super) struct DiskHang {
    /// The node whose disk hung.
    node: u64,
    /// The partitions that it led when the hang began.
    partitions: Vec<u64>,
    /// The start of the hang, measured from the start of the load.
    at_ms: u128,
    duration_ms: u128,
    method: &'static str,
    /// The number of records that were sent to these partitions during the hang.
    records: usize,
    /// The number of those that were rejected, or whose outcome is unknown.
    failed: usize,
    /// The latency of the others from their scheduled send time; null if there are none.
    p50_us: Option<u128>,
    p99_us: Option<u128>,
    max_us: Option<u128>,
}

impl DiskHang {
    /// Evaluates a hang during `period`, once the outcomes of all records are in the ledger.
    pub(super) fn new(
        node: u64,
        partitions: Vec<u64>,
        period: &Range<Duration>,
        ledger: &Ledger,
    ) -> DiskHang {
        let outcomes = ledger.latencies(&partitions, period);
        let mut latencies = Vec::from_iter(outcomes.iter().flatten().map(Duration::as_micros));
        latencies.sort_unstable();
        let percentile = |percent: usize| latencies.get(latencies.len() * percent / 100).copied();
        DiskHang {
            node,
            partitions,
            at_ms: period.start.as_millis(),
            duration_ms: period.end.saturating_sub(period.start).as_millis(),
            method: METHOD,
            records: outcomes.len(),
            failed: outcomes.len() - latencies.len(),
            p50_us: percentile(50),
            p99_us: percentile(99),
            max_us: latencies.last().copied(),
        }
    }

    /// Describes the hang for the summary.
    pub(super) fn summary(&self) -> String {
        let format =
            |us: Option<u128>| us.map_or("none".into(), |us| format!("{:.1} ms", us as f64 / 1000.0));
        format!(
            "node {} at {:.1} s for {:.1} s while leading partitions {:?}: {} records sent to them, {} failed; \
             latency p50 {}, p99 {}, max {} ({METHOD})",
            self.node,
            self.at_ms as f64 / 1000.0,
            self.duration_ms as f64 / 1000.0,
            self.partitions,
            self.records,
            self.failed,
            format(self.p50_us),
            format(self.p99_us),
            format(self.max_us)
        )
    }
}

/// Adjusts the command of a node so that [`set_hung`] can hang its disk.
pub(super) fn configure_command(command: &mut Command) {
    local_nodes::configure_command(command);
    command.arg("--hang-disk-from-stdin");
}

/// Begins or ends the hang of a node's disk.
pub(super) fn set_hung(cluster: &mut LocalCluster, node: u64, is_hung: bool) -> Result<(), Failure> {
    let written = cluster.node(node).write_line(if is_hung { HANG_DISK } else { RESUME_DISK });
    written.map_err(|error| Failure::failed(format!("cannot control the disk of node {node}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::super::ledger::Outcome;
    use super::*;

    #[test]
    fn only_records_sent_to_hung_leader_during_hang_count() {
        let ms = Duration::from_millis;
        let mut ledger = Ledger::default();
        let acked = |at| Outcome::Acked { offset: 0, acked_at: ms(at) };
        // Each request is a partition, a send time and an outcome. The first three do not count.
        let requests = [
            (0, 90, acked(900)),
            (1, 110, acked(900)),
            (0, 200, acked(900)),
            (0, 100, acked(102)),
            (0, 190, acked(230)),
            (0, 150, Outcome::Unknown),
        ];
        for (number, (partition, sent_at, outcome)) in (0..).zip(requests) {
            ledger.record(number, partition, ms(sent_at), outcome);
        }
        let hang = DiskHang::new(1, vec![0], &(ms(100)..ms(200)), &ledger);
        assert_eq!((hang.records, hang.failed, hang.max_us), (3, 1, Some(40_000)));
    }
}
