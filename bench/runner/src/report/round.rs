//! The results of one round of a run.

use crate::device::DeviceSample;
use crate::latency::LatencySummary;
use crate::load::Measurements;
use crate::statistics::{ratio, rounded};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The results of one round.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Round {
    /// The start of the measurement window, in milliseconds since the Unix epoch.
    pub started_ms: u64,
    /// The length of the measurement window.
    pub seconds: f64,
    /// The number of records acknowledged within the measurement window.
    pub records: u64,
    /// Acknowledged records per second.
    pub records_per_s: f64,
    /// Latencies.
    pub latency_us: LatencySummary,
    /// Records not acknowledged.
    pub errors: u64,
    /// The CPU time per record, of this process and the server processes together.
    pub cpu_us_per_record: f64,
    /// The average number of cores that other processes kept busy.
    pub other_cores: f64,
    /// The gigabytes that the device would write in a day of this load.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub written_gb_per_day: Option<f64>,
    /// The performance of the raw device just before this round.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub device: Option<DeviceSample>,
    /// Workload-specific metrics, such as `gap_ms` or `mib_per_s`. Each name ends with its unit.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub metrics: BTreeMap<String, f64>,
}

impl Round {
    /// Computes the results of one round from its measurements.
    pub fn from_measurements(measurements: &Measurements) -> Round {
        let usage = &measurements.usage;
        let records = measurements.acked as f64;
        let cpu = usage.process_cpu + usage.servers_cpu;
        Round {
            started_ms: measurements.latencies.start_time().as_millis() as u64,
            seconds: rounded(usage.elapsed.as_secs_f64(), 3),
            records: measurements.acked,
            records_per_s: rounded(ratio(records, usage.elapsed.as_secs_f64()), 1),
            latency_us: measurements.latencies.summary(),
            errors: measurements.errors.total(),
            cpu_us_per_record: rounded(ratio(cpu.as_secs_f64() * 1e6, records), 3),
            other_cores: rounded(usage.other_cores(), 2),
            written_gb_per_day: usage.written_gb_per_day().map(|gb| rounded(gb, 1)),
            device: None,
            metrics: BTreeMap::new(),
        }
    }

    /// Returns a metric by name: `records_per_s`, `p50_us`, `p90_us`, `p99_us`, `p999_us`, `max_us`,
    /// `cpu_us_per_record`, `written_gb_per_day`, or a key of [`Round::metrics`].
    pub fn metric(&self, name: &str) -> Option<f64> {
        Some(match name {
            "records_per_s" => self.records_per_s,
            "p50_us" => self.latency_us.p50,
            "p90_us" => self.latency_us.p90,
            "p99_us" => self.latency_us.p99,
            "p999_us" => self.latency_us.p999,
            "max_us" => self.latency_us.max,
            "cpu_us_per_record" => self.cpu_us_per_record,
            "written_gb_per_day" => self.written_gb_per_day?,
            other => *self.metrics.get(other)?,
        })
    }
}

/// Whether a higher value of the metric is better. This is the case for rates, whose names end with `_per_s`.
pub fn higher_is_better(metric: &str) -> bool {
    metric.ends_with("_per_s")
}
