//! The report of a benchmark run. All workloads use the same format.
//!
//! Each metric comes with the data needed to interpret it (requirement B7 in `docs/internals/requirements.md`): its
//! value in every round, the host, the build, the settings, measurements of the raw device (the disk without an engine)
//! from the same run, the resource usage, and the concurrent load from other processes.
//!
//! Only `workload`, `name` and `rounds` are required in JSON, so that the benchmark driver of another engine can easily
//! write a report. [`Report::fill_missing_totals`] derives the missing totals.

mod build;
mod round;
mod shape;
mod text;

pub use crate::device::DeviceSample;
pub use crate::statistics::Spread;
pub use build::Build;
pub use round::{Round, higher_is_better};
pub use shape::{Shape, Workload};

use crate::device::DeviceReport;
use crate::generator::GeneratorData;
use crate::host::Host;
use crate::latency::{LatencySummary, Percentile, TimelinePoint};
use crate::load::Measurements;
use crate::slow_batches::SlowBatches;
use crate::statistics::{ratio, rounded};
use crate::unacknowledged::ErrorCounts;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The result of a run. Depending on the workload, the counts refer to records appended, read, delivered or recovered.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The kind of measurement.
    pub workload: Workload,
    /// The name of the system under test: `tidelog`, a baseline's name, or a name chosen by the caller.
    pub name: String,
    /// The parameters of the load.
    pub shape: Shape,
    /// The measured time of all rounds together.
    pub seconds: f64,
    /// Records acknowledged in the measured time.
    pub records: u64,
    /// In an open loop, the number of records that were due within the measured time. Each of them was acknowledged in
    /// time, acknowledged late, or counted as an error.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due: Option<u64>,
    /// The due records that were acknowledged only after the measured time, because the load exceeded the capacity.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub late: Option<u64>,
    /// Acknowledged records per second.
    pub records_per_s: f64,
    /// Acknowledged payload bytes per second.
    pub bytes_per_s: f64,
    /// Latencies, measured from the intended start in an open loop and from the submission in a closed one.
    pub latency_us: LatencySummary,
    /// Records not acknowledged.
    pub errors: u64,
    /// The unacknowledged records by kind.
    pub error_kinds: ErrorCounts,
    /// The CPU time per record of this process, including the load generator, plus that of the server processes whose
    /// ids were given.
    pub cpu_us_per_record: f64,
    /// The CPU time per record of the load generator's own threads.
    pub cpu_load_us_per_record: f64,
    /// The CPU time per record of the server processes.
    pub cpu_servers_us_per_record: f64,
    /// Bytes written to the device per payload byte.
    pub disk_bytes_per_payload_byte: Option<f64>,
    /// Bytes read from the device per payload byte.
    pub disk_read_bytes_per_payload_byte: Option<f64>,
    /// The gigabytes that the device would write in a day of this load.
    pub written_gb_per_day: Option<f64>,
    /// The share of the time in which the device had a request in flight.
    pub disk_busy_percent: Option<f64>,
    /// Device write operations per record.
    pub disk_writes_per_record: Option<f64>,
    /// Flushes of the device's cache.
    pub flushes: Option<u64>,
    /// The number of durable batches, if the system under test counts them.
    pub batches: Option<u64>,
    /// The mean number of records per batch.
    pub records_per_batch: Option<f64>,
    /// For an append workload, the unusually slow WAL batches of all nodes, by likely cause.
    #[serde(skip_serializing_if = "SlowBatches::is_empty")]
    pub slow_batches: SlowBatches,
    /// The average number of cores that other processes kept busy during the run. Above about half a core, the run
    /// should be repeated.
    pub other_cores: f64,
    /// For an append workload, the CPU utilisation of the load generator's busiest thread.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub busiest_worker_percent: Option<f64>,
    /// The data for a [merge](crate::merge) with other load generators, if the run had a scheduled start time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub generator: Option<GeneratorData>,
    /// The performance of the raw device, measured in the same directory between the rounds of the load.
    pub device: Option<DeviceReport>,
    /// The configuration profiles of the system under test.
    pub profile: String,
    /// The node's settings that differ from their defaults, and the value to which each `auto` resolved. This is empty
    /// for a cluster that the run did not start.
    pub settings: BTreeMap<String, String>,
    /// The host on which the run was measured.
    pub host: Host,
    /// The build of the benchmark executable.
    pub build: Build,
    /// The rounds, in the order in which they ran.
    pub rounds: Vec<Round>,
    /// The latency by percentile, of all rounds together.
    pub percentiles: Vec<Percentile>,
    /// Rate and latency over the measured time. The pauses between rounds are left out.
    pub timeline: Vec<TimelinePoint>,
    /// Events on the timeline.
    pub marks: Vec<TimelineMark>,
    /// Caveats for interpreting the results.
    pub notes: Vec<String>,
}

/// An event on the timeline, such as the kill of a leader.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct TimelineMark {
    /// The time of the event, on the axis of [`TimelinePoint::at_s`].
    pub at_s: f64,
    /// A short description of the event.
    pub label: String,
}

impl Report {
    /// Builds a report from the combined measurements of all rounds. The caller adds the individual rounds, the host
    /// and the settings.
    pub fn new(workload: Workload, name: String, shape: Shape, measurements: &Measurements) -> Report {
        let Measurements { acked, due, late, errors, ref latencies, usage, batches, busiest_worker, .. } =
            *measurements;
        let is_open_loop = shape.offered_per_s.is_some();
        let seconds = usage.elapsed.as_secs_f64();
        let records = acked as f64;
        let payload_bytes = records * shape.payload_bytes as f64;
        let us_per_record = |time: core::time::Duration| rounded(ratio(time.as_secs_f64() * 1e6, records), 3);
        Report {
            workload,
            name,
            shape,
            seconds: rounded(seconds, 3),
            records: acked,
            due: is_open_loop.then_some(due),
            late: is_open_loop.then_some(late),
            records_per_s: rounded(ratio(records, seconds), 1),
            bytes_per_s: rounded(ratio(payload_bytes, seconds), 0),
            latency_us: latencies.summary(),
            errors: errors.total(),
            error_kinds: errors,
            cpu_us_per_record: us_per_record(usage.process_cpu + usage.servers_cpu),
            cpu_load_us_per_record: us_per_record(usage.thread_cpu),
            cpu_servers_us_per_record: us_per_record(usage.servers_cpu),
            disk_bytes_per_payload_byte: usage
                .disk
                .map(|disk| rounded(ratio(disk.bytes_written as f64, payload_bytes), 3)),
            disk_read_bytes_per_payload_byte: usage
                .disk
                .map(|disk| rounded(ratio(disk.bytes_read as f64, payload_bytes), 3)),
            written_gb_per_day: usage.written_gb_per_day().map(|gb| rounded(gb, 1)),
            // Dividing by 10 converts milliseconds to seconds (/ 1000) and the fraction to percent (* 100).
            disk_busy_percent: usage
                .disk
                .map(|disk| ratio(disk.busy_ms as f64 / 10.0, seconds).min(100.0).round()),
            disk_writes_per_record: usage.disk.map(|disk| rounded(ratio(disk.writes as f64, records), 4)),
            flushes: usage.disk.map(|disk| disk.flushes),
            batches,
            records_per_batch: batches.map(|batch_count| rounded(ratio(records, batch_count as f64), 1)),
            other_cores: rounded(usage.other_cores(), 2),
            busiest_worker_percent: (busiest_worker > 0.0)
                .then(|| (100.0 * busiest_worker).min(100.0).round()),
            build: Build::current(),
            percentiles: latencies.percentiles(),
            timeline: latencies.timeline(),
            ..Report::default()
        }
    }

    /// Derives any total that is zero from the rounds, using the sum for counts and the measured time, the maximum for
    /// the highest latency, and the median for other metrics.
    pub fn fill_missing_totals(&mut self) {
        let median = |name: &str| self.spread(name).map_or(0.0, |spread| spread.median);
        let rate = median("records_per_s");
        let cpu = median("cpu_us_per_record");
        let latency = LatencySummary {
            p50: median("p50_us"),
            p90: median("p90_us"),
            p99: median("p99_us"),
            p999: median("p999_us"),
            max: self.spread("max_us").map_or(0.0, |spread| spread.max),
        };
        let fill_if_zero = |total: &mut f64, value: f64| *total = if *total == 0.0 { value } else { *total };
        fill_if_zero(&mut self.seconds, self.rounds.iter().map(|round| round.seconds).sum());
        fill_if_zero(&mut self.records_per_s, rate);
        fill_if_zero(&mut self.bytes_per_s, self.records_per_s * self.shape.payload_bytes as f64);
        fill_if_zero(&mut self.cpu_us_per_record, cpu);
        let sum = |field: fn(&Round) -> u64| self.rounds.iter().map(field).fold(0, u64::saturating_add);
        self.records = self.records.max(sum(|round| round.records));
        self.errors = self.errors.max(sum(|round| round.errors));
        if self.latency_us == LatencySummary::default() {
            self.latency_us = latency;
        }
    }

    /// Returns the names of the metrics by which this run is evaluated, starting with the most important one.
    pub fn metric_names(&self) -> Vec<String> {
        let workload_metrics =
            self.rounds.first().into_iter().flat_map(|round| round.metrics.keys().map(String::as_str));
        let names: Vec<&str> = match self.workload {
            Workload::Failover => workload_metrics.collect(),
            // The throughput and the disk reads of a scan matter more than its latencies.
            Workload::Read => ["records_per_s"]
                .into_iter()
                .chain(workload_metrics)
                .chain(["p50_us", "p99_us", "cpu_us_per_record"])
                .collect(),
            // The rate of an open loop is an input, so it is not a metric.
            _ if self.shape.offered_per_s.is_some() => {
                ["p50_us", "p99_us", "cpu_us_per_record"].into_iter().chain(workload_metrics).collect()
            }
            _ => ["records_per_s", "p50_us", "p99_us", "cpu_us_per_record"]
                .into_iter()
                .chain(workload_metrics)
                .collect(),
        };
        let was_measured = |name: &&str| self.series(name).iter().any(|value| *value != 0.0);
        names.into_iter().filter(was_measured).map(str::to_owned).collect()
    }

    /// Returns a metric's value in each round that has one. See [`Round::metric`] for the names. A round without
    /// records has a rate, but no latency.
    pub fn series(&self, metric: &str) -> Vec<f64> {
        let values = self.rounds.iter().filter_map(|round| round.metric(metric));
        values.filter(|value| *value != 0.0 || higher_is_better(metric)).collect()
    }

    /// Returns the minimum, median and maximum of a metric over the rounds, or `None` if no round has the metric.
    pub fn spread(&self, metric: &str) -> Option<Spread> {
        Spread::of(&self.series(metric))
    }

    /// Returns the fraction of an open loop's due records that were not acknowledged within the measured time. The few
    /// records that even a fast system has in flight at the end are ignored, but every error counts.
    pub fn missed_fraction(&self) -> f64 {
        const IN_FLIGHT_TOLERANCE: u64 = 64;
        let due = self.due.or_else(|| Some((self.shape.offered_per_s? * self.seconds) as u64)).unwrap_or(0);
        // `records` includes warm-up records that completed within the measured time, so a constant latency causes no
        // deficit.
        let deficit = due.saturating_sub(self.records);
        let missed = if deficit > IN_FLIGHT_TOLERANCE { deficit.max(self.errors) } else { self.errors };
        ratio(missed as f64, due as f64)
    }

    /// Returns a warning if the load generator, rather than the system under test, may have been the bottleneck.
    pub fn saturation_warning(&self) -> Option<String> {
        const BUSY_PERCENT_MAX: f64 = 90.0;
        self.busiest_worker_percent.filter(|percent| *percent > BUSY_PERCENT_MAX).map(|percent| {
            format!("a worker of the load generator was busy {percent} % of the time: raise --workers, or add load \
                     generators")
        })
    }

    /// Returns a warning if an open loop [missed](Report::missed_fraction) more than 1 % of its records. Workloads that
    /// kill nodes are exempt.
    pub fn shortfall_warning(&self) -> Option<String> {
        let due = self.due?;
        let late = self.late?;
        let rate_applies = self.workload != Workload::Failover;
        (rate_applies && self.missed_fraction() > 0.01).then(|| {
            format!(
                "the rate was not reached: of {due} scheduled records, {late} were late and {} not acknowledged",
                self.errors
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::Moment;
    use crate::usage::Usage;
    use core::time::Duration;
    use tidelog_io::DeviceCounters;

    fn report(acked: u64) -> Report {
        let mut measurements =
            Measurements { acked, batches: Some(50), ..Measurements::new(Duration::from_secs(2)) };
        measurements.latencies.begin(Moment::default(), Duration::ZERO);
        measurements.latencies.record(Moment::default(), 200_000, acked);
        measurements.usage = Usage {
            elapsed: Duration::from_secs(2),
            process_cpu: Duration::from_millis(300),
            thread_cpu: Duration::from_millis(100),
            disk: Some(DeviceCounters {
                writes: 50,
                bytes_written: 110_000,
                bytes_read: 30_000,
                flushes: 50,
                busy_ms: 500,
            }),
            ..Usage::default()
        };
        measurements.errors = ErrorCounts { busy: 1, unsent: 2, ..ErrorCounts::default() };
        let shape = Shape { writers: Some(4), payload_bytes: 100, partitions: 1, ..Shape::default() };
        Report {
            rounds: vec![Round::from_measurements(&measurements)],
            ..Report::new(Workload::Append, "x".into(), shape, &measurements)
        }
    }

    #[test]
    fn json_has_stable_field_names() {
        let json: serde_json::Value =
            serde_json::from_str(&serde_json::to_string(&report(1000)).unwrap()).unwrap();
        assert_eq!(json["records_per_s"], 500.0);
        assert_eq!(json["bytes_per_s"], 50_000.0);
        for field in ["p50", "p90", "p99", "p999", "max"] {
            assert!(json["latency_us"][field].as_f64().unwrap() > 199.0, "{field}");
        }
        assert_eq!((&json["errors"], &json["flushes"]), (&3.into(), &50.into()));
        assert_eq!(json["cpu_us_per_record"], 300.0);
        assert_eq!(json["disk_bytes_per_payload_byte"], 1.1);
        assert_eq!(json["disk_read_bytes_per_payload_byte"], 0.3);
        assert_eq!(json["written_gb_per_day"], 4.8);
        assert_eq!(json["disk_busy_percent"], 25.0);
        assert_eq!(json["records_per_batch"], 20.0);
        assert_eq!(json["rounds"][0]["records_per_s"], 500.0);
        for field in ["device", "profile", "host", "build", "settings", "percentiles", "timeline", "marks"] {
            assert!(json.get(field).is_some(), "{field}");
        }
    }

    #[test]
    fn report_without_acknowledged_records_is_valid() {
        let report = report(0);
        assert_eq!((report.records_per_s, report.cpu_us_per_record), (0.0, 0.0));
        assert!(report.to_string().contains("not acked  3"));
        assert_eq!((report.series("records_per_s"), report.series("p50_us")), (vec![0.0], vec![]));
        let json = serde_json::to_string(&report).unwrap();
        assert_eq!(serde_json::from_str::<Report>(&json).unwrap().errors, 3);
    }

    #[test]
    fn shortfall_is_reported_for_backlog_but_not_constant_latency() {
        let open_loop = |records, errors| Report {
            due: Some(10_000),
            late: Some(500),
            records,
            errors,
            ..Report::default()
        };
        // 500 records are late in each case. With a constant latency, about as many warm-up records complete within the
        // measured time and make up for them, whereas with a backlog they do not.
        assert_eq!(open_loop(9_990, 0).shortfall_warning(), None);
        assert!(
            open_loop(9_500, 0).shortfall_warning().is_some()
                && open_loop(10_000, 500).shortfall_warning().is_some()
        );
        assert!(
            Report { due: Some(100), ..open_loop(50, 50) }.shortfall_warning().is_some(),
            "half of a short run failed"
        );
        assert_eq!(report(1000).shortfall_warning(), None);
    }
}
