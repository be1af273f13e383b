//! [`GeneratorData`] is what one of several load generators adds to its report, so that the reports can be
//! [merged](crate::merge).

use crate::clock;
use crate::deployment::SystemUnderTest;
use crate::error::{BenchError, cannot};
use crate::load::Measurements;
use crate::seconds::SecondStats;
use core::time::Duration;
use serde::{Deserialize, Serialize};
use tidelog_net::reads::Target;

/// The maximum tolerated start delay or clock skew of a generator, in milliseconds.
const SKEW_MS_MAX: u64 = 100;

/// The data in one load generator's report that is needed for a merge.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct GeneratorData {
    /// The id of the cluster.
    pub cluster: String,
    /// The id of the first partition of the run's log. It identifies the run, because no other run on the cluster uses
    /// that partition.
    pub first_partition: u64,
    /// The intended start of the measurement window, in milliseconds since the Unix epoch.
    pub start_at_ms: u64,
    /// How late the measurement window actually began.
    pub late_ms: u64,
    /// A lower bound on how far the generator's clock lagged behind the median of the nodes' clocks. It is negative if
    /// the clock was ahead.
    pub clock_behind_ms: i64,
    /// The results for each second of the measurement window.
    pub seconds: Vec<SecondStats>,
}

impl GeneratorData {
    /// Takes the per-second results out of the `measurements` of a run that was scheduled for `start_at`, and compares
    /// this host's clock with the nodes' clocks.
    pub(crate) fn collect(
        start_at: Duration,
        system: &SystemUnderTest,
        measurements: &mut Measurements,
    ) -> Result<GeneratorData, BenchError> {
        let client = system.client.as_ref().expect("the run has checked that it uses a running cluster");
        let mut skews_ms = Vec::new();
        let mut cluster_id = String::new();
        let mut last_error = None;
        for node in client.nodes().into_keys() {
            let requested_ms = clock::wall().as_millis() as i64;
            match client.with_timeout(Duration::from_secs(1)).status(Target::Node(node)).wait() {
                Ok(status) => {
                    // The node read its clock at some point during the request, so only a time outside that interval
                    // proves a skew.
                    let node_ms = status.wall_ms as i64;
                    let answered_ms = clock::wall().as_millis() as i64;
                    skews_ms.push(node_ms - node_ms.clamp(requested_ms, answered_ms.max(requested_ms)));
                    cluster_id = status.cluster;
                }
                Err(request_error) => last_error = Some(request_error),
            }
        }
        if let Some(error) = last_error.filter(|_| skews_ms.is_empty()) {
            return Err(cannot("read the clock of any node")(error));
        }
        skews_ms.sort_unstable();
        Ok(GeneratorData {
            cluster: cluster_id,
            first_partition: system.partitions[0].id().0,
            start_at_ms: start_at.as_millis() as u64,
            late_ms: measurements.latencies.start_time().saturating_sub(start_at).as_millis() as u64,
            clock_behind_ms: skews_ms.get(skews_ms.len() / 2).copied().unwrap_or(0),
            seconds: measurements
                .per_second
                .take()
                .unwrap_or_default()
                .finish(measurements.usage.elapsed.as_secs_f64().round() as u64),
        })
    }

    /// Returns an error message if a late start or clock skew misaligns this generator's seconds with those of the
    /// other generators.
    pub(crate) fn timing_error(&self) -> Option<String> {
        let skew_ms = self.clock_behind_ms.unsigned_abs();
        if self.late_ms > SKEW_MS_MAX {
            return Some(format!(
                "the run began {} ms late: launch it earlier, or choose a later --start-at",
                self.late_ms
            ));
        }
        (skew_ms > SKEW_MS_MAX).then(|| {
            format!("the load generator's clock is {skew_ms} ms off the cluster's: synchronise the clocks")
        })
    }
}
