//! One round of a run, and the spread of a figure over rounds.

use super::rounded;
use crate::latency::LatencySummary;
use crate::load::Measurements;
use crate::usage::ratio;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The figures of one round.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Round {
    /// The start of the measured time, in milliseconds since 1970.
    pub started_ms: u64,
    /// Measured time.
    pub seconds: f64,
    /// Records acknowledged in the measured time.
    pub records: u64,
    /// Acknowledged records per second.
    pub records_per_s: f64,
    /// Latencies.
    pub latency_us: LatencySummary,
    /// Records not acknowledged.
    pub errors: u64,
    /// Processor time per record, of this process and of the servers.
    pub cpu_us_per_record: f64,
    /// Cores that other processes kept busy.
    pub other_cores: f64,
    /// The gigabytes that the device would write in a day of this load.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub written_gb_per_day: Option<f64>,
    /// The raw device just before this round.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub device: Option<DeviceSample>,
    /// The workload's own figures, such as `gap_ms` or `open_ms`. Each name ends with its unit.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub figures: BTreeMap<String, f64>,
}

/// The raw device in one round, each figure with the back-end and sync mode that did best.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DeviceSample {
    /// Durable writes of 4 KiB per second, one at a time.
    pub syncs_per_s: f64,
    /// Bytes per second of durable writes of 1 MiB, one at a time.
    pub write_bytes_per_s: f64,
    /// Bytes per second of direct sequential reads.
    pub read_bytes_per_s: f64,
}

impl Round {
    /// Returns the figures of the measurements of one round.
    pub fn of(measured: &Measurements) -> Round {
        let (usage, records) = (&measured.usage, measured.acked as f64);
        let cpu = usage.process_cpu + usage.servers_cpu;
        Round {
            started_ms: measured.latencies.started().as_millis() as u64,
            seconds: rounded(usage.elapsed.as_secs_f64(), 3),
            records: measured.acked,
            records_per_s: rounded(ratio(records, usage.elapsed.as_secs_f64()), 1),
            latency_us: measured.latencies.summary(),
            errors: measured.errors.total(),
            cpu_us_per_record: rounded(ratio(cpu.as_secs_f64() * 1e6, records), 3),
            other_cores: rounded(usage.other_cores(), 2),
            written_gb_per_day: usage.written_gb_per_day().map(|gb| rounded(gb, 1)),
            device: None,
            figures: BTreeMap::new(),
        }
    }

    /// Returns a figure by its name: `records_per_s`, `p50_us`, `p90_us`, `p99_us`, `p999_us`, `max_us`,
    /// `cpu_us_per_record`, `written_gb_per_day`, or one of [`Round::figures`].
    pub fn figure(&self, name: &str) -> Option<f64> {
        Some(match name {
            "records_per_s" => self.records_per_s,
            "p50_us" => self.latency_us.p50,
            "p90_us" => self.latency_us.p90,
            "p99_us" => self.latency_us.p99,
            "p999_us" => self.latency_us.p999,
            "max_us" => self.latency_us.max,
            "cpu_us_per_record" => self.cpu_us_per_record,
            "written_gb_per_day" => self.written_gb_per_day?,
            own => *self.figures.get(own)?,
        })
    }
}

/// Whether a higher value of the figure is better. That holds for rates, whose names end with `_per_s`.
pub fn higher_is_better(figure: &str) -> bool {
    figure.ends_with("_per_s")
}

/// The median and the range of a figure over rounds.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct Spread {
    /// The lowest value.
    pub min: f64,
    /// The median.
    pub median: f64,
    /// The highest value.
    pub max: f64,
}

impl Spread {
    /// Returns the spread of `values`, or `None` if there are none.
    pub fn of(values: &[f64]) -> Option<Spread> {
        let mut sorted = values.to_vec();
        sorted.sort_by(f64::total_cmp);
        let (min, max, count) = (*sorted.first()?, *sorted.last()?, sorted.len());
        Some(Spread { min, median: (sorted[(count - 1) / 2] + sorted[count / 2]) / 2.0, max })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians_of_odd_and_even_numbers_of_rounds() {
        assert_eq!(Spread::of(&[]), None);
        assert_eq!(Spread::of(&[5.0, 1.0, 3.0]), Some(Spread { min: 1.0, median: 3.0, max: 5.0 }));
        assert_eq!(Spread::of(&[5.0, 1.0, 3.0, 4.0]).unwrap().median, 3.5);
    }
}
