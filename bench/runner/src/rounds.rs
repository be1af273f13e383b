//! Executes a benchmark run as a sequence of rounds. All workloads share this code.
//!
//! Each round measures the raw device, warms up, and then measures the load. The speed of a disk changes from minute to
//! minute, so every metric is recorded per round.
//!
//! An append run should include the costs that a long-running node pays. It therefore first *settles*, that is, appends
//! until the WAL recycles its segment files, and it can add rounds until it has included a *segment roll*, the switch
//! from a full segment to the next.

use crate::clock::{self, Moment};
use crate::deployment::{DeploymentSpec, SystemUnderTest, shard_count};
use crate::device::DeviceBench;
use crate::error::BenchError;
use crate::generator::GeneratorData;
use crate::host::Host;
use crate::load::{LoadDriver, Measurements, Pace, Target};
use crate::progress::{NoProgress, Progress};
use crate::report::{Report, Round, Shape, TimelineMark, Workload};
use crate::results::write_atomically;
use crate::reuse::SegmentReuseWatcher;
use crate::seconds::{PerSecondRecorder, SECONDS_MAX};
use crate::slow_batches::{SlowBatchProbe, SlowBatches};
use crate::statistics::{format_number, rounded};
use crate::usage::Meter;
use crate::work_dir::WorkDir;
use core::time::Duration;
use std::collections::BTreeMap;
use std::path::Path;
use tidelog_types::limits::PAGE_BYTES;

/// The maximum number of rounds in a run.
pub const ROUNDS_MAX: u32 = 1000;
/// A run that waits for a segment roll is extended to at most this multiple of its configured rounds.
const EXTENSION_FACTOR_MAX: u32 = 6;
/// How often the segment files are checked while a run waits for their reuse.
const REUSE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How far in the future a scheduled start time may be.
const START_DELAY_MAX: Duration = Duration::from_secs(3600);
/// A report warns if other processes kept more than this many cores busy.
pub(crate) const OTHER_CORES_MAX: f64 = 0.45;

/// The options that all workloads share: where a run executes and how long it lasts.
#[derive(Clone, Copy)]
pub struct Run<'a> {
    /// The nodes to measure.
    pub deployment: DeploymentSpec<'a>,
    /// The measured time of all rounds together.
    pub seconds: f64,
    /// The unmeasured warm-up of each round, in seconds.
    pub warm_up_seconds: f64,
    /// Before the first round, appends run until the WALs start to reuse segments (steady state), but for at most this
    /// many seconds. This applies only to nodes that the run starts.
    pub settle_seconds: f64,
    /// The number of rounds.
    pub rounds: u32,
    /// Whether an append workload adds rounds until it has filled a segment, up to six times the configured number.
    pub until_roll: bool,
    /// Whether the raw device is measured before each round. That takes about half as long as the round.
    pub measure_device: bool,
    /// The scheduled wall-clock start of the measurement window, since the Unix epoch. A scheduled run is one round of
    /// appends against a running cluster, and can be [merged](crate::merge) with the runs of other load generators.
    pub start_at: Option<Duration>,
    /// Where to write the latencies as an HdrHistogram log.
    pub latency_log: Option<&'a Path>,
    /// The receiver of progress updates.
    pub progress: &'a dyn Progress,
}

/// The state that a workload uses to execute one round and record its results.
pub(crate) struct RoundContext {
    pub(crate) warm_up: Duration,
    pub(crate) window: Duration,
    pub(crate) meter: Meter,
    pub(crate) measurements: Measurements,
    /// Whether the nodes are in other processes.
    pub(crate) is_remote: bool,
    metrics: BTreeMap<String, f64>,
    marks: Vec<(Moment, String)>,
}

impl RoundContext {
    /// Drives `target` through the warm-up and the measurement window.
    pub(crate) fn drive(
        &mut self,
        driver: &mut LoadDriver,
        target: &mut dyn Target,
    ) -> Result<(), BenchError> {
        driver.run_round(target, &self.meter, self.warm_up, self.window, &mut self.measurements)
    }

    /// Records a workload-specific metric.
    pub(crate) fn record_metric(&mut self, name: &str, value: f64) {
        self.metrics.insert(name.to_owned(), rounded(value, 3));
    }

    /// Adds an event to the timeline.
    pub(crate) fn add_mark(&mut self, at: Moment, label: String) {
        self.marks.push((at, label));
    }
}

/// Returns the parameters of a load on a single partition, for the report.
pub(crate) fn load_shape(pace: Pace, payload_bytes: usize, parameters: &[(&str, String)]) -> Shape {
    let (mode, writers, offered_per_s) = match pace {
        Pace::Closed { writers } => ("closed", Some(writers), None),
        Pace::Open { per_second, .. } => ("open", None, Some(per_second)),
    };
    let parameters = parameters.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect();
    Shape {
        mode: mode.into(),
        writers,
        offered_per_s,
        payload_bytes,
        partitions: 1,
        parameters,
        ..Shape::default()
    }
}

impl<'a> Run<'a> {
    /// Creates a run with a single round, which measures for `window` after `warm_up`. It neither measures the raw
    /// device nor reports progress.
    pub fn once(deployment: DeploymentSpec<'a>, warm_up: Duration, window: Duration) -> Run<'a> {
        Run {
            deployment,
            seconds: window.as_secs_f64(),
            warm_up_seconds: warm_up.as_secs_f64(),
            settle_seconds: 0.0,
            rounds: 1,
            until_roll: false,
            measure_device: false,
            start_at: None,
            latency_log: None,
            progress: &NoProgress,
        }
    }

    /// Validates the options. A workload calls this before it creates anything.
    pub(crate) fn validate(&self) -> Result<(), BenchError> {
        let invalid = |message: &str| Err(BenchError::Options(message.to_owned()));
        if !(self.seconds > 0.0 && self.seconds <= 86_400.0) {
            return invalid("the measured time must be more than 0 and at most 86400 s");
        }
        if ![self.warm_up_seconds, self.settle_seconds].iter().all(|time| (0.0..=3600.0).contains(time)) {
            return invalid("--warmup and --settle must be 0 to 3600 s");
        }
        if !(1..=ROUNDS_MAX).contains(&self.rounds) {
            return invalid("the number of rounds must be 1 to 1000");
        }
        if let Some(start_at) = self.start_at {
            if !matches!(self.deployment, DeploymentSpec::Cluster { .. }) || self.rounds > 1 {
                return invalid("--start-at requires a running cluster (--cluster) and a single round");
            }
            if self.seconds.fract() != 0.0 || self.seconds > SECONDS_MAX as f64 {
                return invalid("with --start-at, the measured time must be 1 to 3600 whole seconds");
            }
            if start_at.checked_sub(clock::wall()).is_none_or(|wait| wait > START_DELAY_MAX) {
                return invalid(
                    "--start-at must be within the next hour: check the time and this host's clock",
                );
            }
        }
        Ok(())
    }

    /// Calls `run_round` for each round, and returns the report. `name` is the name of the system in that report.
    /// `system` is `None` if the target writes to the disk itself, as a baseline or a node on the load generator's own
    /// thread does.
    pub(crate) fn measure(
        &self,
        (workload, name, mut shape): (Workload, &str, Shape),
        system: Option<&SystemUnderTest>,
        mut run_round: impl FnMut(&mut RoundContext) -> Result<(), BenchError>,
    ) -> Result<Report, BenchError> {
        shape.nodes = system.and_then(|system| system.replicas);
        self.progress.begin_stage(&format!("{name} {workload}: {shape}"), self.rounds.into());
        let mut device =
            self.deployment.dir().filter(|_| self.measure_device).map(DeviceBench::open).transpose()?;
        let total_duration = Duration::from_secs_f64(self.seconds);
        let mut totals = Measurements::new(total_duration);
        let mut rounds = Vec::new();
        let mut marks = Vec::new();
        let appends_to_nodes = workload == Workload::Append && system.is_some();
        let mut slow_batches = SlowBatches::default();
        let is_roll_missing = |totals: &Measurements| appends_to_nodes && !self.fills_segment(totals, &shape);
        let reuse_missing =
            workload == Workload::Append && !self.wait_for_segment_reuse(&shape, system, &mut run_round)?;
        for completed_rounds in 0..(self.rounds * EXTENSION_FACTOR_MAX).min(ROUNDS_MAX) {
            if completed_rounds >= self.rounds && !(self.until_roll && is_roll_missing(&totals)) {
                break;
            }
            self.progress.wait_for_next_round();
            // The device benchmark has 18 test cases. At 1/40 of a round each, it takes about half as long as a round.
            let case_duration = (total_duration / self.rounds / 40).min(Duration::from_millis(100));
            let device_sample =
                device.as_mut().map(|device| device.measure_round(case_duration)).transpose()?;
            let probe = SlowBatchProbe::new(
                system.filter(|_| appends_to_nodes).map(SystemUnderTest::status_sources).unwrap_or_default(),
            );
            let context = self.execute_round(system, probe, &mut run_round)?;
            slow_batches.add(&context.meter.slow_batches.finish());
            let round = Round {
                device: device_sample,
                metrics: context.metrics,
                ..Round::from_measurements(&context.measurements)
            };
            self.progress.step(&summary(&round));
            rounds.push(round);
            totals.append(context.measurements);
            marks.extend(
                context
                    .marks
                    .into_iter()
                    .map(|(at, label)| TimelineMark { at_s: totals.latencies.seconds_before(at), label }),
            );
        }
        let roll_missing = is_roll_missing(&totals);
        let generator =
            self.start_at.zip(system).map(|(at, system)| GeneratorData::collect(at, system, &mut totals));
        let mut report = Report {
            generator: generator.transpose()?,
            device: device.map(|device| device.report()),
            profile: self.deployment.config().map(|config| config.profile.join(", ")).unwrap_or_default(),
            settings: self.deployment.settings(),
            host: Host::detect(self.deployment.dir()),
            rounds,
            marks,
            slow_batches,
            ..Report::new(workload, name.to_owned(), shape, &totals)
        };
        report.notes = notes(&report, roll_missing, reuse_missing);
        if let Some(path) = self.latency_log {
            let mut log = Vec::new();
            totals.latencies.write_log(&mut log, &report.to_string())?;
            write_atomically(path, &log)?;
        }
        Ok(report)
    }

    /// Runs the load until as many WALs as there are nodes reuse segments. Returns `false` if that takes longer than
    /// `settle_seconds`.
    ///
    /// Speeding this up with a heavier load would not work, because the batch size determines how segments are
    /// prepared.
    fn wait_for_segment_reuse(
        &self,
        shape: &Shape,
        system: Option<&SystemUnderTest>,
        run_round: &mut impl FnMut(&mut RoundContext) -> Result<(), BenchError>,
    ) -> Result<bool, BenchError> {
        let Some(config) = self.deployment.config().filter(|_| self.settle_seconds > 0.0) else {
            return Ok(true);
        };
        // The WAL grows fastest if each record is a batch of its own. Give up at once if an open loop is too slow to
        // fill two segments even then.
        let wal_bytes_max =
            |rate: f64| rate * self.settle_seconds * (shape.payload_bytes + 2 * PAGE_BYTES) as f64;
        if shape.offered_per_s.is_some_and(|rate| wal_bytes_max(rate) < 2.0 * config.wal.segment_size as f64)
        {
            return Ok(false);
        }
        let dir = WorkDir::path_below(&config.node.data_dir);
        let mut watcher = SegmentReuseWatcher::default();
        let deadline = clock::now().after(Duration::from_secs_f64(self.settle_seconds));
        while watcher.scan(&dir) < shape.nodes.unwrap_or(1) as usize {
            if clock::now() >= deadline {
                return Ok(false);
            }
            Run::once(self.deployment, Duration::ZERO, REUSE_POLL_INTERVAL).execute_round(
                system,
                SlowBatchProbe::default(),
                run_round,
            )?;
        }
        Ok(true)
    }

    /// Runs the load of one round.
    fn execute_round(
        &self,
        system: Option<&SystemUnderTest>,
        probe: SlowBatchProbe,
        run_round: &mut impl FnMut(&mut RoundContext) -> Result<(), BenchError>,
    ) -> Result<RoundContext, BenchError> {
        let total_duration = Duration::from_secs_f64(self.seconds);
        let mut meter =
            Meter::new(self.deployment.dir(), system.map(SystemUnderTest::server_pids).unwrap_or_default());
        meter.slow_batches = probe;
        let mut context = RoundContext {
            warm_up: Duration::from_secs_f64(self.warm_up_seconds),
            window: total_duration / self.rounds,
            meter: meter.with_engine(system.and_then(|system| system.engine.clone())),
            measurements: Measurements::new(total_duration),
            is_remote: system.is_some_and(|system| system.engine.is_none()),
            metrics: BTreeMap::new(),
            marks: Vec::new(),
        };
        if let Some(start_at) = self.start_at {
            self.progress.print_line(&format!(
                "the measurement begins in {} s",
                start_at.saturating_sub(clock::wall()).as_secs()
            ));
            // Sleep until the warm-up must begin, and then adjust its length so that it ends exactly at `start_at`.
            clock::sleep(start_at.saturating_sub(clock::wall() + context.warm_up));
            context.warm_up = start_at.saturating_sub(clock::wall());
            context.measurements.per_second = Some(PerSecondRecorder::default());
        }
        let result = run_round(&mut context);
        // If the round had errors and the disk is almost full, report the full disk, because it is the likely cause.
        if let Some(config) = self.deployment.config()
            && (result.is_err() || context.measurements.errors.total() > 0)
            && tidelog_io::space(&config.node.data_dir)?.free_bytes < 2 * config.wal.segment_size
        {
            return Err(BenchError::Full(config.node.data_dir.clone()));
        }
        result.map(|()| context)
    }

    /// Whether the measured records fill one segment on each shard. Returns `true` if the segment size is not known.
    fn fills_segment(&self, totals: &Measurements, shape: &Shape) -> bool {
        let has_extension = false;
        let record_bytes =
            totals.acked * tidelog_types::record::record_bytes(shape.payload_bytes, has_extension) as u64;
        // A batch occupies at least one page, and in a closed loop it has at most one record from each writer.
        let batches = totals.batches.or_else(|| totals.acked.checked_div(shape.writers?.into()));
        let page_bytes = batches.unwrap_or(0) * PAGE_BYTES as u64;
        self.deployment.config().is_none_or(|config| {
            record_bytes.max(page_bytes) >= config.wal.segment_size * u64::from(shard_count(config))
        })
    }
}

/// Returns a one-line summary of a round.
fn summary(round: &Round) -> String {
    let workload_metrics: String =
        round.metrics.iter().map(|(name, value)| format!(", {name} {}", format_number(*value))).collect();
    format!(
        "{:.0} records/s, p50 {:.0} µs, p99 {:.0} µs{workload_metrics}",
        round.records_per_s, round.latency_us.p50, round.latency_us.p99
    )
}

/// Returns the caveats of a report.
fn notes(report: &Report, roll_missing: bool, reuse_missing: bool) -> Vec<String> {
    let busy_note = format!(
        "other processes kept {:.2} cores busy: measure again on a quiet machine",
        report.other_cores
    );
    let in_memory = matches!(report.host.filesystem.as_deref(), Some("tmpfs" | "ramfs"));
    let notes = [
        (report.build.optimised == Some(false), "this build is not optimised: build with --release"),
        (in_memory, "the directory is on a RAM disk, so nothing was durable"),
        (report.other_cores > OTHER_CORES_MAX, busy_note.as_str()),
        (reuse_missing, "the rounds began before the WAL reused a segment: raise --settle"),
        (
            roll_missing,
            "the measured records fill less than one segment, so a segment roll may be missing from the results",
        ),
    ];
    let notes = notes.into_iter().filter(|(applies, _)| *applies).map(|(_, note)| note.to_owned());
    notes
        .chain(report.saturation_warning())
        .chain(report.generator.as_ref().and_then(GeneratorData::timing_error))
        .collect()
}
