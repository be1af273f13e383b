//! `bench append`: one load, one subject, one report.

use crate::baseline::Baseline;
use crate::clock;
use crate::device::Device;
use crate::error::BenchError;
use crate::host::Host;
use crate::load::{Done, Driver, Measured, Outcome, Pace, Target};
use crate::payload::{Payloads, Stamp};
use crate::report::{Report, Shape};
use crate::target::{ClusterOptions, ClusterTarget, HandleTarget, InlineTarget, QueueTarget, ThreadsTarget};
use crate::usage::Meter;
use core::time::Duration;
use std::fs;
use std::io::BufWriter;
use std::net::{TcpStream, ToSocketAddrs};
use std::path::{Path, PathBuf};
use tidelog::config::{self, Config};
use tidelog_io::{BackEnd, SyncMode};
use tidelog_types::Address;

/// The pause between two attempts to reach a target that is not ready.
const READY_PAUSE: Duration = Duration::from_millis(20);
/// A cluster has to listen somewhere within this time.
const LISTENS_WITHIN: Duration = Duration::from_secs(5);
/// Most rounds of a run.
pub const ROUNDS_MAX: u32 = 1000;

/// The system that is measured.
#[derive(Clone, Debug)]
pub enum Subject {
    /// A single node in this process, through its public handle.
    Engine,
    /// A single node in this process, through its request queue.
    Queue,
    /// A single node in this process, with one blocking thread for each writer of a closed loop.
    Threads,
    /// A single node on the load generator's own thread.
    Inline,
    /// A running cluster.
    Cluster {
        /// Addresses of the cluster's nodes.
        addresses: Vec<Address>,
        /// Connections to each node. `None` means one for each writer of a closed loop, and 4 for an open one.
        connections: Option<u32>,
        /// The ids of the cluster's processes on this host, whose processor time is counted.
        servers: Vec<u32>,
    },
    /// Another way to write the same batches.
    Baseline {
        /// The kind of baseline.
        which: Baseline,
        /// Batches in flight, for the raw one.
        depth: usize,
    },
}

/// The options of a run.
#[derive(Clone, Debug)]
pub struct AppendOptions {
    /// The system that is measured.
    pub subject: Subject,
    /// The directory for the subject's data and for measuring the raw device. A subdirectory is created in it and
    /// removed afterwards. For a cluster on this host, it is a directory on the device of the nodes.
    pub dir: Option<PathBuf>,
    /// The load.
    pub pace: Pace,
    /// Length of each payload.
    pub payload_bytes: usize,
    /// Measured time, all rounds together.
    pub seconds: f64,
    /// The unmeasured warm-up before each round, in seconds.
    pub warm_seconds: f64,
    /// The number of rounds. Each measures the raw device and the load.
    pub rounds: u32,
    /// The time for each of the device's cells in a round. With `None` the device is not measured.
    pub device_cell: Option<Duration>,
    /// Profiles of the engine's configuration, applied in this order.
    pub profiles: Vec<String>,
    /// Partitions written to, one after the other.
    pub partitions: u64,
    /// The shards of the node in this process. `None` uses the profile's number.
    pub shards: Option<u32>,
    /// Overrides the profile's segment size. A segment that holds the whole run stands in for a WAL whose segments are
    /// recycled. Otherwise the figures include the zero-filling of new segments.
    pub segment_bytes: Option<u64>,
    /// Overrides the profile's back-end.
    pub back_end: Option<BackEnd>,
    /// Overrides the profile's sync mode.
    pub sync: Option<SyncMode>,
    /// The time-out for one record sent to a cluster.
    pub timeout: Duration,
    /// The first record must be acknowledged within this time: elections come before it, and recovery for a
    /// node in this process.
    pub ready: Duration,
    /// The name in the report. `None` derives it from the subject.
    pub label: Option<String>,
    /// Where to write the latencies as an HdrHistogram log.
    pub latency_log: Option<PathBuf>,
}

impl AppendOptions {
    /// 5 s of open-loop load, 1000 records of 1 KiB a second.
    pub fn new(subject: Subject, dir: Option<PathBuf>) -> AppendOptions {
        let ready = Duration::from_secs(if matches!(subject, Subject::Cluster { .. }) { 15 } else { 60 });
        AppendOptions {
            subject,
            dir,
            pace: Pace::Open {
                per_second: 1000.0,
                spacing: crate::arrival::Spacing::Poisson,
                in_flight_max: 1 << 14,
            },
            payload_bytes: 1024,
            seconds: 5.0,
            warm_seconds: 0.5,
            rounds: 1,
            device_cell: Some(Duration::from_millis(100)),
            profiles: Vec::new(),
            partitions: 1,
            shards: None,
            segment_bytes: None,
            back_end: None,
            sync: None,
            timeout: Duration::from_secs(5),
            ready,
            label: None,
            latency_log: None,
        }
    }

    fn check(&self) -> Result<(), BenchError> {
        let wrong = |what: &str| Err(BenchError::Options(what.to_owned()));
        if !(self.seconds > 0.0 && self.seconds <= 86_400.0) {
            return wrong("the measured time: more than 0 and at most 86400 s");
        }
        if !(self.warm_seconds >= 0.0 && self.warm_seconds <= 3600.0) {
            return wrong("the warm-up: 0 to 3600 s");
        }
        if !(1..=ROUNDS_MAX).contains(&self.rounds) {
            return wrong("rounds: 1 to 1000");
        }
        if !(1..=tidelog_types::limits::PARTITIONS_MAX).contains(&self.partitions) {
            return wrong("partitions: 1 to 65536");
        }
        let cluster = matches!(self.subject, Subject::Cluster { .. });
        if self.dir.is_none() && !cluster {
            return wrong("a directory is needed: the data goes there");
        }
        if matches!((&self.subject, self.pace), (Subject::Threads, Pace::Open { .. })) {
            return wrong("a thread for each writer: only in a closed loop");
        }
        if self.shards.is_some()
            && !matches!(self.subject, Subject::Engine | Subject::Queue | Subject::Threads)
        {
            return wrong("a number of shards: only for a node in this process that has threads of its own");
        }
        if cluster && (self.segment_bytes.is_some() || self.sync.is_some() || !self.profiles.is_empty()) {
            return wrong(
                "profiles, segment size and way of syncing are a cluster's own: configure its nodes",
            );
        }
        Ok(())
    }

    fn connections(&self) -> u32 {
        match (&self.subject, self.pace) {
            (Subject::Cluster { connections: Some(connections), .. }, _) => *connections,
            (_, Pace::Closed { writers }) => writers,
            (_, Pace::Open { .. }) => 4,
        }
    }

    fn name(&self) -> String {
        let name = match &self.subject {
            Subject::Engine => "tidelog",
            Subject::Queue => "tidelog-queue",
            Subject::Threads => "tidelog-threads",
            Subject::Inline => "tidelog-inline",
            Subject::Cluster { addresses, .. } => return format!("tidelog{}", addresses.len()),
            Subject::Baseline { which, .. } => which.name(),
        };
        name.to_owned()
    }

    fn shape(&self) -> Shape {
        let (mode, writers, offered_per_s) = match self.pace {
            Pace::Closed { writers } => ("closed", Some(writers), None),
            Pace::Open { per_second, .. } => ("open", None, Some(per_second)),
        };
        let cluster = matches!(self.subject, Subject::Cluster { .. });
        Shape {
            mode,
            writers,
            offered_per_s,
            connections: cluster.then(|| self.connections()),
            payload_bytes: self.payload_bytes,
            partitions: self.partitions,
        }
    }
}

/// A directory that is removed with everything in it.
struct Workplace {
    path: PathBuf,
}

impl Workplace {
    fn new(dir: &Path) -> Result<Workplace, BenchError> {
        let path = dir.join(format!("bench-{}.data", std::process::id()));
        let failed = |what| {
            let path = path.clone();
            move |source| BenchError::File { what, path, source }
        };
        match fs::remove_dir_all(&path) {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => return Err(failed("remove")(e)),
            _ => {}
        }
        fs::create_dir_all(&path).map_err(failed("create"))?;
        Ok(Workplace { path })
    }
}

impl Drop for Workplace {
    fn drop(&mut self) {
        // A failure is harmless: at worst a directory with an obvious name stays.
        drop(fs::remove_dir_all(&self.path));
    }
}

/// The engine's configuration in `data_dir`.
fn configuration(options: &AppendOptions, data_dir: PathBuf) -> Result<Config, BenchError> {
    let mut config = Config::single(data_dir);
    config.cluster.partitions = options.partitions;
    for profile in &options.profiles {
        config.apply_profile(profile)?;
    }
    config.node.shards = options.shards.unwrap_or(config.node.shards);
    if let Some(bytes) = options.segment_bytes {
        config.wal.segment_size = bytes;
        config.wal.spare_segments = 1;
    }
    match options.back_end {
        Some(BackEnd::Uring) => config.io.backend = config::BackEnd::Uring,
        Some(BackEnd::Blocking) => config.io.backend = config::BackEnd::Blocking,
        None => {}
    }
    match options.sync {
        Some(SyncMode::Auto) => config.wal.sync = config::SyncMethod::Auto,
        Some(SyncMode::Fdatasync) => config.wal.sync = config::SyncMethod::Fdatasync,
        Some(SyncMode::Dsync) => config.wal.sync = config::SyncMethod::Dsync,
        None => {}
    }
    Ok(config.checked()?)
}

fn open(options: &AppendOptions, workplace: Option<&Workplace>) -> Result<Box<dyn Target>, BenchError> {
    let back_end = options.back_end.unwrap_or(BackEnd::Uring);
    let place = || {
        workplace.map(|w| w.path.clone()).ok_or_else(|| BenchError::Options("a directory is needed".into()))
    };
    match &options.subject {
        Subject::Queue => {
            let config = configuration(options, place()?)?;
            Ok(Box::new(QueueTarget::open(config, options.pace.in_flight_max())?))
        }
        Subject::Threads => Err(BenchError::Options("threads drive themselves".into())),
        Subject::Engine => Ok(Box::new(HandleTarget::open(configuration(options, place()?)?)?)),
        Subject::Inline => Ok(Box::new(InlineTarget::open(&configuration(options, place()?)?)?)),
        Subject::Baseline { which, depth } => {
            which.open(&place()?, back_end, options.sync.unwrap_or(SyncMode::Auto), *depth)
        }
        Subject::Cluster { addresses, .. } => Ok(Box::new(ClusterTarget::open(&ClusterOptions {
            addresses: addresses.clone(),
            connections: options.connections(),
            partitions: options.partitions,
            in_flight_max: options.pace.in_flight_max(),
            payload_bytes: options.payload_bytes,
            timeout: options.timeout,
            back_end,
        })?)),
    }
}

/// An opened subject: one that the load generator drives, or one with its own writer threads.
enum Running {
    Driven(Box<dyn Target>),
    Threads(ThreadsTarget),
}

/// Fails soon if nothing listens at any of the addresses. It waits briefly for a cluster that is starting.
fn someone_listens(addresses: &[Address]) -> Result<(), BenchError> {
    let limit = clock::now().after(LISTENS_WITHIN);
    let sockets = |address: &Address| address.to_string().to_socket_addrs().unwrap_or_default();
    let listens = |socket| TcpStream::connect_timeout(&socket, LISTENS_WITHIN / 5).is_ok();
    while !addresses.iter().flat_map(sockets).any(listens) {
        if clock::now() >= limit {
            let addresses: Vec<String> = addresses.iter().map(Address::to_string).collect();
            let addresses = addresses.join(", ");
            return Err(BenchError::Target(format!(
                "nobody listens at {addresses}: start the cluster, or correct the addresses"
            )));
        }
        std::thread::park_timeout(READY_PAUSE);
    }
    Ok(())
}

/// Waits until the target acknowledges a record, which takes recovery, an election and a connection. Returns `false` on
/// a time-out.
fn wait_ready(target: &mut dyn Target, payload_bytes: usize, ready: Duration) -> Result<bool, BenchError> {
    let mut payloads = Payloads::new(payload_bytes).expect("the driver has checked the length");
    let limit = clock::now().after(ready);
    let mut done: Vec<Done> = Vec::new();
    for sequence in 1.. {
        // No load uses this writer, and the tag's high half differs from that of every load.
        let stamp = Stamp { writer: u32::MAX, sequence };
        target.submit(u64::from(u32::MAX), payloads.make(stamp));
        while done.is_empty() && clock::now() < limit {
            target.poll(limit, &mut done)?;
        }
        if done.drain(..).any(|d| d.outcome == Outcome::Acked) {
            return Ok(true);
        }
        if clock::now() >= limit {
            break;
        }
        std::thread::park_timeout(READY_PAUSE);
    }
    Ok(false)
}

/// Returns a note on how the chosen segment size affects the figures.
fn segment_note(options: &AppendOptions, records: u64, segment_bytes: u64) -> String {
    let warm = options.warm_seconds * f64::from(options.rounds) / options.seconds;
    let record_bytes = tidelog_types::record::record_bytes(options.payload_bytes, false);
    // A tenth more for batches' headers and footers, and for what was in flight at the spans' ends.
    let written = 1.1 * records as f64 * (1.0 + warm) * record_bytes as f64;
    let size = segment_bytes >> 20;
    if written < segment_bytes as f64 {
        format!(
            "the run fits its first segment of {size} MiB, as if segments were recycled: no zero-filling is in the figures"
        )
    } else {
        format!(
            "the run outgrew its first segment of {size} MiB: zero-filling of further ones is in the figures"
        )
    }
}

/// Runs the benchmark, and returns its report.
///
/// # Errors
/// If the options do not fit together, or the subject cannot be opened or goes away.
///
/// # Examples
/// ```no_run
/// use tidelog_bench::{AppendOptions, Pace, Subject, append};
/// let mut options = AppendOptions::new(Subject::Engine, Some("data".into()));
/// options.pace = Pace::Closed { writers: 16 };
/// println!("{}", append(&options)?.to_json());
/// # Ok::<(), tidelog_bench::BenchError>(())
/// ```
pub fn append(options: &AppendOptions) -> Result<Report, BenchError> {
    options.check()?;
    let mut driver = Driver::new(options.pace, options.payload_bytes)?;
    let workplace = match (&options.subject, &options.dir) {
        (Subject::Cluster { .. }, _) | (_, None) => None,
        (_, Some(dir)) => Some(Workplace::new(dir)?),
    };
    let servers = match &options.subject {
        Subject::Cluster { servers, .. } => servers.clone(),
        _ => Vec::new(),
    };
    let mut device = match (&options.dir, options.device_cell) {
        (Some(dir), Some(_)) => Some(Device::open(dir)?),
        _ => None,
    };
    let mut subject = match (&options.subject, options.pace, &workplace) {
        (Subject::Threads, Pace::Closed { writers }, Some(workplace)) => {
            let config = configuration(options, workplace.path.clone())?;
            Running::Threads(ThreadsTarget::open(config, writers, options.payload_bytes)?)
        }
        _ => {
            let mut target = open(options, workplace.as_ref())?;
            let mut advice = String::new();
            if let Subject::Cluster { addresses, .. } = &options.subject {
                someone_listens(addresses)?;
                let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
                advice = format!(
                    ". A majority of the cluster's nodes must run and reach each other: look at `tidelog status --cluster {}`",
                    addresses.join(",")
                );
            }
            if !wait_ready(&mut *target, options.payload_bytes, options.ready)? {
                let seconds = options.ready.as_secs_f64();
                return Err(BenchError::Target(format!(
                    "no record was acknowledged within {seconds} s{advice}"
                )));
            }
            Running::Driven(target)
        }
    };

    let meter = Meter::new(options.dir.as_deref(), servers);
    let run = Duration::from_secs_f64(options.seconds);
    let mut measured = Measured::new(run);
    for _ in 0..options.rounds {
        if let (Some(device), Some(each)) = (&mut device, options.device_cell) {
            device.round(each)?;
        }
        let warm = Duration::from_secs_f64(options.warm_seconds);
        let span = run / options.rounds;
        match &mut subject {
            Running::Driven(target) => driver.span(&mut **target, &meter, warm, span, &mut measured)?,
            Running::Threads(threads) => threads.span(&meter, warm, span, &mut measured)?,
        }
    }
    match subject {
        Running::Driven(target) => target.close()?,
        Running::Threads(threads) => threads.close()?,
    }
    let host = Host::of(options.dir.as_deref());
    let label = options.label.clone().unwrap_or_else(|| options.name());
    let mut report = Report::new(label, options.shape(), measured, device.map(|d| d.report()), host);
    report.profile = options.profiles.join(", ");
    if let Some(bytes) = options.segment_bytes {
        report.notes.push(segment_note(options, report.records, bytes));
    }
    if report.other_cores > 0.45 {
        report.notes.push(format!(
            "others kept {:.2} cores busy: measure again on a quiet machine",
            report.other_cores
        ));
    }
    if let Some(path) = &options.latency_log {
        let failed = |source| BenchError::File { what: "create", path: path.clone(), source };
        let mut out = BufWriter::new(fs::File::create(path).map_err(failed)?);
        report.latencies.write_log(&mut out, &report.to_string())?;
        std::io::Write::flush(&mut out).map_err(|e| BenchError::LatencyLog(e.to_string()))?;
    }
    Ok(report)
}
