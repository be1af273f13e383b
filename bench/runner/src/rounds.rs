//! The rounds of a run. All workloads share them.
//!
//! A round measures the raw device, warms up, and measures the load. The speed of a disk changes from minute to minute,
//! so each figure is kept for each round.

use crate::clock::{self, Moment};
use crate::device::Device;
use crate::error::BenchError;
use crate::host::Host;
use crate::load::{LoadDriver, Measurements, Pace, Target};
use crate::merge::Generator;
use crate::progress::{Progress, Silent};
use crate::report::{Mark, Report, Round, Shape, Workload, number, rounded};
use crate::results::write_whole;
use crate::reuse::ReuseWatch;
use crate::seconds::{SECONDS_MAX, Seconds};
use crate::site::{Site, SystemUnderTest, shards};
use crate::slow::{SlowBatches, SlowProbe};
use crate::usage::Meter;
use crate::workplace::WorkDir;
use core::time::Duration;
use std::collections::BTreeMap;
use std::path::Path;
use tidelog_types::limits::PAGE_BYTES;

/// Most rounds of a run.
pub const ROUNDS_MAX: u32 = 1000;
/// A run that waits for a segment roll has at most this many times its rounds.
const LONGER_MAX: u32 = 6;
/// The time between two looks at the segments, while a run waits for their reuse.
const SETTLE_STEP: Duration = Duration::from_millis(100);
/// The longest wait for the time to start at.
const WAIT_MAX: Duration = Duration::from_secs(3600);
/// Cores of other processes above which a report warns.
pub(crate) const OTHER_CORES_MAX: f64 = 0.45;

/// The place and the length of a run.
#[derive(Clone, Copy)]
pub struct Run<'a> {
    /// The nodes.
    pub site: Site<'a>,
    /// Measured time, all rounds together.
    pub seconds: f64,
    /// The unmeasured warm-up of each round, in seconds.
    pub warm_seconds: f64,
    /// Before the first round, appends run until the WALs reuse segments, but for at most this many seconds. This
    /// applies only to nodes that the run starts.
    pub settle_seconds: f64,
    /// The number of rounds.
    pub rounds: u32,
    /// Whether a run of appends adds rounds until it has filled a segment, up to six times as many.
    pub until_roll: bool,
    /// Whether the raw device is measured before each round. That takes about half as long as the round.
    pub device: bool,
    /// The start of the measured time on the wall clock, since 1970. Such a run is one round of appends on a running
    /// cluster, and can be [merged](crate::merge) with those of other generators.
    pub start_at: Option<Duration>,
    /// Where to write the latencies as an HdrHistogram log.
    pub latency_log: Option<&'a Path>,
    /// The receiver of progress.
    pub progress: &'a dyn Progress,
}

/// One round, as a workload sees it.
pub(crate) struct Span {
    pub(crate) warm: Duration,
    pub(crate) measure: Duration,
    pub(crate) meter: Meter,
    pub(crate) measured: Measurements,
    /// Whether the nodes are in other processes.
    pub(crate) is_remote: bool,
    figures: BTreeMap<String, f64>,
    marks: Vec<(Moment, String)>,
}

impl Span {
    /// Runs the warm-up and the measured time.
    pub(crate) fn drive(
        &mut self,
        driver: &mut LoadDriver,
        target: &mut dyn Target,
    ) -> Result<(), BenchError> {
        driver.span(target, &self.meter, self.warm, self.measure, &mut self.measured)
    }

    /// Adds a figure of the workload's own.
    pub(crate) fn figure(&mut self, name: &str, value: f64) {
        self.figures.insert(name.to_owned(), rounded(value, 3));
    }

    /// Adds an event to the timeline.
    pub(crate) fn mark(&mut self, at: Moment, label: String) {
        self.marks.push((at, label));
    }
}

/// Returns the shape of a load on one partition.
pub(crate) fn shape(pace: Pace, payload_bytes: usize, parameters: &[(&str, String)]) -> Shape {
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
    /// One round of `measure` after `warm`, without the device and without progress.
    pub fn once(site: Site<'a>, warm: Duration, measure: Duration) -> Run<'a> {
        Run {
            site,
            seconds: measure.as_secs_f64(),
            warm_seconds: warm.as_secs_f64(),
            settle_seconds: 0.0,
            rounds: 1,
            until_roll: false,
            device: false,
            start_at: None,
            latency_log: None,
            progress: &Silent,
        }
    }

    /// Checks the bounds. A workload calls it before it creates anything.
    pub(crate) fn check(&self) -> Result<(), BenchError> {
        let wrong = |what: &str| Err(BenchError::Options(what.to_owned()));
        if !(self.seconds > 0.0 && self.seconds <= 86_400.0) {
            return wrong("the measured time must be more than 0 and at most 86400 s");
        }
        if ![self.warm_seconds, self.settle_seconds].iter().all(|time| (0.0..=3600.0).contains(time)) {
            return wrong("the warm-up and the time to settle must be 0 to 3600 s");
        }
        if !(1..=ROUNDS_MAX).contains(&self.rounds) {
            return wrong("a run has 1 to 1000 rounds");
        }
        if let Some(at) = self.start_at {
            if !matches!(self.site, Site::Cluster { .. }) || self.rounds > 1 {
                return wrong("a run with a time to start at has one round, on a running cluster");
            }
            if self.seconds.fract() != 0.0 || self.seconds > SECONDS_MAX as f64 {
                return wrong("a run with a time to start at measures 1 to 3600 whole seconds");
            }
            if at.checked_sub(clock::wall()).is_none_or(|wait| wait > WAIT_MAX) {
                return wrong(
                    "the time to start at must be within the next hour: check this host's clock too",
                );
            }
        }
        Ok(())
    }

    /// Calls `round` for each round, and returns the report. `subject` is `None` if the load has no nodes of its own.
    pub(crate) fn measure(
        &self,
        (workload, name, mut shape): (Workload, &str, Shape),
        subject: Option<&SystemUnderTest>,
        mut round: impl FnMut(&mut Span) -> Result<(), BenchError>,
    ) -> Result<Report, BenchError> {
        shape.nodes = subject.and_then(|subject| subject.replicas);
        self.progress.stage(&format!("{name} {workload}: {shape}"), self.rounds.into());
        let mut device = self.site.dir().filter(|_| self.device).map(Device::open).transpose()?;
        let whole = Duration::from_secs_f64(self.seconds);
        let (mut all, mut rounds, mut marks) = (Measurements::new(whole), Vec::new(), Vec::new());
        let rolls = workload == Workload::Append && subject.is_some();
        let mut slow_batches = SlowBatches::default();
        let lacks_roll = |all: &Measurements| rolls && !self.fills_a_segment(all, &shape);
        let lacks_reuse = workload == Workload::Append && !self.settle(&shape, subject, &mut round)?;
        for done in 0..(self.rounds * LONGER_MAX).min(ROUNDS_MAX) {
            if done >= self.rounds && !(self.until_roll && lacks_roll(&all)) {
                break;
            }
            self.progress.wait_for_turn();
            // The device has 18 cells.
            let cell = (whole / self.rounds / 40).min(Duration::from_millis(100));
            let sample = device.as_mut().map(|device| device.round(cell)).transpose()?;
            let probe =
                SlowProbe::new(subject.filter(|_| rolls).map(SystemUnderTest::nodes).unwrap_or_default());
            let span = self.span(subject, probe, &mut round)?;
            slow_batches.add(&span.meter.slow.finish());
            let figures = Round { device: sample, figures: span.figures, ..Round::of(&span.measured) };
            self.progress.step(&summary(&figures));
            rounds.push(figures);
            all.append(span.measured);
            marks.extend(
                span.marks
                    .into_iter()
                    .map(|(at, label)| Mark { at_s: all.latencies.seconds_before(at), label }),
            );
        }
        let misses_roll = lacks_roll(&all);
        let generator = self.start_at.zip(subject).map(|(at, subject)| Generator::of(at, subject, &mut all));
        let mut report = Report {
            generator: generator.transpose()?,
            device: device.map(|device| device.report()),
            profile: self.site.config().map(|config| config.profile.join(", ")).unwrap_or_default(),
            settings: self.site.settings(),
            host: Host::of(self.site.dir()),
            rounds,
            marks,
            slow_batches,
            ..Report::new(workload, name.to_owned(), shape, &all)
        };
        report.notes = notes(&report, misses_roll, lacks_reuse);
        if let Some(path) = self.latency_log {
            let mut log = Vec::new();
            all.latencies.write_log(&mut log, &report.to_string())?;
            write_whole(path, &log)?;
        }
        Ok(report)
    }

    /// Runs the load until as many WALs as there are nodes reuse segments. Returns `false` if the time does not suffice.
    ///
    /// A faster load would not do: the size of the batches decides how segments are prepared.
    fn settle(
        &self,
        shape: &Shape,
        subject: Option<&SystemUnderTest>,
        round: &mut impl FnMut(&mut Span) -> Result<(), BenchError>,
    ) -> Result<bool, BenchError> {
        let Some(config) = self.site.config().filter(|_| self.settle_seconds > 0.0) else { return Ok(true) };
        // At best each record is a batch of its own. A slow open loop cannot fill two segments even then.
        let bytes_max =
            |rate: f64| rate * self.settle_seconds * (shape.payload_bytes + 2 * PAGE_BYTES) as f64;
        if shape.offered_per_s.is_some_and(|rate| bytes_max(rate) < 2.0 * config.wal.segment_size as f64) {
            return Ok(false);
        }
        let (dir, mut watch) = (WorkDir::path_below(&config.node.data_dir), ReuseWatch::default());
        let until = clock::now().after(Duration::from_secs_f64(self.settle_seconds));
        while watch.scan(&dir) < shape.nodes.unwrap_or(1) as usize {
            if clock::now() >= until {
                return Ok(false);
            }
            Run::once(self.site, Duration::ZERO, SETTLE_STEP).span(subject, SlowProbe::default(), round)?;
        }
        Ok(true)
    }

    /// Runs the load of one round.
    fn span(
        &self,
        subject: Option<&SystemUnderTest>,
        probe: SlowProbe,
        round: &mut impl FnMut(&mut Span) -> Result<(), BenchError>,
    ) -> Result<Span, BenchError> {
        let whole = Duration::from_secs_f64(self.seconds);
        let mut meter =
            Meter::new(self.site.dir(), subject.map(SystemUnderTest::servers).unwrap_or_default());
        meter.slow = probe;
        let mut span = Span {
            warm: Duration::from_secs_f64(self.warm_seconds),
            measure: whole / self.rounds,
            meter: meter.counting(subject.and_then(|subject| subject.engine.clone())),
            measured: Measurements::new(whole),
            is_remote: subject.is_some_and(|subject| subject.engine.is_none()),
            figures: BTreeMap::new(),
            marks: Vec::new(),
        };
        if let Some(at) = self.start_at {
            self.progress
                .say(&format!("the measurement begins in {} s", at.saturating_sub(clock::wall()).as_secs()));
            clock::pause(at.saturating_sub(clock::wall() + span.warm));
            span.warm = at.saturating_sub(clock::wall());
            span.measured.seconds = Some(Seconds::default());
        }
        let result = round(&mut span);
        if let Some(config) = self.site.config()
            && (result.is_err() || span.measured.errors.total() > 0)
            && tidelog_io::space(&config.node.data_dir)?.free_bytes < 2 * config.wal.segment_size
        {
            return Err(BenchError::Full(config.node.data_dir.clone()));
        }
        result.map(|()| span)
    }

    /// Whether the measured records fill a segment of each shard. It is `true` if the segments are not known.
    fn fills_a_segment(&self, all: &Measurements, shape: &Shape) -> bool {
        let records = all.acked * tidelog_types::record::record_bytes(shape.payload_bytes, false) as u64;
        // A batch takes at least a page, and has at most one record of each writer.
        let batches = all.batches.or_else(|| all.acked.checked_div(shape.writers?.into()));
        let pages = batches.unwrap_or(0) * PAGE_BYTES as u64;
        self.site
            .config()
            .is_none_or(|config| records.max(pages) >= config.wal.segment_size * u64::from(shards(config)))
    }
}

/// Returns a few words about a round.
fn summary(round: &Round) -> String {
    let own: String =
        round.figures.iter().map(|(name, value)| format!(", {name} {}", number(*value))).collect();
    format!(
        "{:.0} records/s, p50 {:.0} µs, p99 {:.0} µs{own}",
        round.records_per_s, round.latency_us.p50, round.latency_us.p99
    )
}

/// Returns the caveats of a report.
fn notes(report: &Report, misses_roll: bool, lacks_reuse: bool) -> Vec<String> {
    let busy = format!("others kept {:.2} cores busy: measure again on a quiet machine", report.other_cores);
    let in_memory = matches!(report.host.filesystem.as_deref(), Some("tmpfs" | "ramfs"));
    let notes = [
        (report.build.optimised == Some(false), "this build is not optimised: build with --release"),
        (in_memory, "the directory is in memory, so nothing was durable"),
        (report.other_cores > OTHER_CORES_MAX, busy.as_str()),
        (lacks_reuse, "the rounds began before the WAL reused a segment: raise --settle"),
        (
            misses_roll,
            "the measured records fill less than one segment, so a segment roll may be missing from the figures",
        ),
    ];
    let notes = notes.into_iter().filter(|(applies, _)| *applies).map(|(_, note)| note.to_owned());
    notes.chain(report.saturation()).chain(report.generator.as_ref().and_then(Generator::defect)).collect()
}
