//! The workloads of `tidelog bench`: their flags, and their output.

use super::place::DeploymentArgs;
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::output::{Output, OutputArgs, Printer};
use crate::progress::Bar;
use std::path::PathBuf;
use std::time::Duration;
use tidelog_runner::workload::append::{Append, AppendPath};
use tidelog_runner::workload::read::{Freshness, Read};
use tidelog_runner::workload::{
    failover::Failover,
    mixed::Mixed,
    recovery::Recovery,
    shards::{SHARDS, Shards},
    tail::Tail,
};
use tidelog_runner::{Baseline, BenchError, Pace, Progress, Report, Results, Run, Silent, sweep};
use tidelog_types::{NodeId, ReplicatedMs};

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Workload {
    /// Measure appends, and the bare disk in the same run for comparison
    #[command(
        args_override_self = true,
        after_help = "Examples:
  tidelog bench append --dir . --payload 1KiB --rate 20000
  tidelog bench append --dir . --closed 256 --set wal.sync=fdatasync --save b.json
  tidelog bench append --dir . --nodes 3 --writer --pipelined 4096
  tidelog bench append --cluster 127.0.0.1:7101,127.0.0.1:7102 --pipelined 1024 --output json
  tidelog bench append --cluster db1:7101 --partitions 192 --workers 16 --rate 500000 --start-at 2027-01-05T12:00:00Z --save a.json

The load is an open loop: each record is sent at a fixed time, whether or not earlier ones are answered, and its latency \
counts from that time. With --closed and --pipelined, new records wait for the answers to earlier ones.\n\n\
Without --seconds and --rounds, rounds are added until the run has filled a WAL segment, for up to a minute.\n\n\
Exit code 1 if the rate was not reached: more than 1 % of the records were not acknowledged in the measured time."
    )]
    Append(AppendArgs),
    /// Measure reads of one record at a level of freshness, or scans from the disk
    #[command(
        args_override_self = true,
        after_help = "Examples:
  tidelog bench read --dir . --nodes 3 --closed 16
  tidelog bench read --dir . --scan 1GiB
  tidelog bench read --cluster 127.0.0.1:7101 --node 2 --level stale --max-staleness 1s --closed 256 --output json

Each reader waits for the answer to its read before it sends the next. A latency is that of one read."
    )]
    Read(ReadArgs),
    /// Measure the time until a new record has reached many tails
    #[command(
        args_override_self = true,
        after_help = "Examples:
  tidelog bench tail --dir . --nodes 3 --tails 1000 --rate 100

All tails share the connections of one client. The latency of a record counts from its intended start until the last \
tail has it."
    )]
    Tail(TailArgs),
    /// Measure appends while readers scan old records from the same disk
    #[command(
        args_override_self = true,
        after_help = "Examples:
  tidelog bench mixed --dir . --rate 10000 --readers 2

Rate and latencies are those of the appends. Compare them with `tidelog bench append` at the same rate."
    )]
    Mixed(MixedArgs),
    /// Measure the pause of a writer when the leader is killed
    #[command(
        args_override_self = true,
        after_help = "Examples:
  tidelog bench failover --dir .
  tidelog bench failover --dir . --freeze --set replication.election_timeout=300ms

The run starts three nodes. Each round kills the leader with SIGKILL, and restarts it afterwards. gap_ms is the longest \
time without an acknowledgement."
    )]
    Failover(FailoverArgs),
    /// Measure the restart of a node that was killed
    #[command(
        args_override_self = true,
        after_help = "Examples:
  tidelog bench recovery --dir . --size 4GiB

Each round appends, kills all nodes with SIGKILL, and starts them again. open_ms is the time until they are ready, and \
first_ack_ms the time until an append is acknowledged."
    )]
    Recovery(RecoveryArgs),
    /// Raise the offered rate of appends until the latency bends upwards
    #[command(
        args_override_self = true,
        after_help = "Examples:
  tidelog bench sweep --dir . --save sweep.json
  tidelog bench report sweep.json --out sweep.html

The rate doubles from run to run; --seconds and --rounds are those of each. The knee is the highest rate at which 95 % of \
the records are acknowledged in time, and the median latency is at most five times its lowest value."
    )]
    Sweep(SweepArgs),
    /// Measure how the rate of appends grows with the number of shards on one drive
    #[command(
        args_override_self = true,
        after_help = "Examples:
  tidelog bench shards --dir /mnt/a --save shards.json

The number of shards doubles from run to run; --seconds and --rounds are those of each. Each shard gets four partitions, a \
worker of the load generator, and --pipelined records in flight."
    )]
    Shards(ShardsArgs),
}

/// The flags of every workload.
#[derive(Debug, clap::Args)]
pub(crate) struct WorkloadArgs {
    /// Size of each record's payload
    #[arg(long, value_name = "BYTES", default_value = "1KiB", value_parser = flag::bytes)]
    payload: u64,
    /// Measured time of all rounds together, in seconds. Default: 2 for each round; 3 for failover; 1 for recovery,
    /// sweep and shards
    #[arg(long, value_name = "S", help_heading = "Run")]
    seconds: Option<f64>,
    /// Time before the measurement in each round, in seconds. Default: 0.5
    #[arg(long, value_name = "S", help_heading = "Run")]
    warmup: Option<f64>,
    /// For append and sweep with nodes of the run: before the first round, run the load until the WAL reuses segments,
    /// but for at most this many seconds. Default: 30 for append without --warmup, otherwise 0
    #[arg(long, value_name = "S", help_heading = "Run")]
    settle: Option<f64>,
    /// Before each round, print `ready` and wait for a line of input. A script can so let several runs take turns
    #[arg(long, help_heading = "Run")]
    take_turns: bool,
    /// Number of rounds. Each measures the bare disk and then the load. Default: 5; 3 for sweep and shards
    #[arg(long, value_name = "N", help_heading = "Run", value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: Option<u32>,
    /// Do not measure the bare disk
    #[arg(long, help_heading = "Run")]
    no_device: bool,
    /// Name of this measurement in the report
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    label: Option<String>,
    /// Write a result file, for `tidelog bench compare` and `tidelog bench report`
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
    /// Write the latencies to this file, as an HdrHistogram log
    #[arg(long, value_name = "FILE")]
    latency_log: Option<PathBuf>,
    /// Show no progress
    #[arg(long)]
    quiet: bool,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    place: DeploymentArgs,
}

/// The baselines: other ways to write the same batches.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
enum BaselineName {
    /// io_uring without any log: the lower bound for every engine
    Raw,
    /// Blocking system calls
    Blocking,
    /// The glommio executor (needs a build with --features baselines)
    Glommio,
    /// The tokio-uring executor (needs a build with --features baselines)
    TokioUring,
}

/// The flags that say how records are appended.
#[derive(Debug, clap::Args)]
struct AppendPathArgs {
    /// Send through an ordered writer for each partition, which packs records
    #[arg(long, group = "way")]
    writer: bool,
    /// Use a request queue, which returns answers in bulk, instead of a future for each record
    #[arg(long, group = "way")]
    queue: bool,
    /// With --closed: each writer is a thread of its own. Default: all writers are futures on one thread
    #[arg(long, group = "way")]
    threads: bool,
    /// Run the node on the thread of the load generator, to measure the engine without the hand-off between threads
    #[arg(long, group = "way", conflicts_with_all = ["cluster", "nodes"])]
    inline: bool,
    /// Do not measure Tidelog, but another way to write the same batches
    #[arg(long, group = "way", value_name = "NAME", value_enum, conflicts_with_all = ["cluster", "nodes"])]
    baseline: Option<BaselineName>,
    /// With --baseline raw: number of batches in flight
    #[arg(long, value_name = "N", default_value_t = 1, requires = "baseline")]
    depth: usize,
    /// Each worker's connections to each node. Default: one for each writer with --closed, otherwise 4
    #[arg(long, value_name = "N", conflicts_with = "way", value_parser = clap::value_parser!(u32).range(1..=4096))]
    connections: Option<u32>,
    /// Number of partitions over which the records are spread. Give each shard at least one
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    partitions: u32,
    /// Number of threads that generate the load. Each has its share of the partitions, and a thread of the client
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
    workers: u32,
    /// Size of the log. Older records are removed, so that the WAL reuses its segments
    #[arg(long, value_name = "BYTES", default_value = "128MiB", value_parser = flag::bytes)]
    keep: u64,
}

impl AppendPathArgs {
    fn append(&self, pace: Pace, payload_bytes: usize) -> Append {
        let baseline = self.baseline.map(|name| match name {
            BaselineName::Raw => Baseline::Raw,
            BaselineName::Blocking => Baseline::Blocking,
            BaselineName::Glommio => Baseline::Glommio,
            BaselineName::TokioUring => Baseline::TokioUring,
        });
        let way = match baseline {
            Some(which) => AppendPath::Baseline { which, depth: self.depth },
            None if self.writer => AppendPath::Writer,
            None if self.queue => AppendPath::Queue,
            None if self.threads => AppendPath::Threads,
            None if self.inline => AppendPath::Inline,
            None => AppendPath::Appends,
        };
        Append {
            way,
            pace,
            payload_bytes,
            partitions: self.partitions,
            connections: self.connections,
            workers: self.workers,
            keep_bytes: self.keep,
        }
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct AppendArgs {
    /// Open loop: records sent per second
    #[arg(long, value_name = "R", default_value_t = 10_000)]
    rate: u32,
    /// Closed loop: number of writers. Each waits for the answer to its record before it sends the next, and has its
    /// own connection
    #[arg(long, value_name = "N", conflicts_with_all = ["rate", "pipelined"], value_parser = clap::value_parser!(u32).range(1..=65_536))]
    closed: Option<u32>,
    /// Pipelined load: number of records in flight, over few connections
    #[arg(long, value_name = "N", conflicts_with = "rate", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pipelined: Option<u32>,
    /// With --cluster: begin to measure at this time, such as 2027-01-05T12:00:00Z. `tidelog bench merge` adds up the
    /// runs of several hosts that have the same time. The run has one round, by default of 30 s
    #[arg(long, value_name = "TIME", value_parser = flag::time, conflicts_with_all = ["rounds", "take_turns", "dir"])]
    start_at: Option<ReplicatedMs>,
    #[command(flatten)]
    way: AppendPathArgs,
    #[command(flatten)]
    common: WorkloadArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct SweepArgs {
    /// The first rate, in records per second
    #[arg(long, value_name = "R", default_value_t = 1000)]
    from: u32,
    /// The highest rate
    #[arg(long, value_name = "R", default_value_t = 10_000_000)]
    to: u32,
    #[command(flatten)]
    way: AppendPathArgs,
    #[command(flatten)]
    common: WorkloadArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ShardsArgs {
    /// The highest number of shards. Default: half of the cores, and at least 2
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=256))]
    to: Option<u32>,
    /// Records in flight for each shard
    #[arg(long, value_name = "N", default_value_t = 1024, value_parser = clap::value_parser!(u32).range(1..=4096))]
    pipelined: u32,
    #[command(flatten)]
    common: WorkloadArgs,
}

/// How fresh the reads are.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
enum ReadLevel {
    /// Everything that was acknowledged before the read
    Linearizable,
    /// Like linearizable, but relying on the leader's lease (needs replication.lease_reads)
    Lease,
    /// Everything that was acknowledged longer ago than --max-staleness
    Stale,
    /// The record itself, by its token
    Session,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ReadArgs {
    /// How fresh the reads are
    #[arg(long, value_enum, default_value = "linearizable")]
    level: ReadLevel,
    /// With --level stale: the staleness that is allowed
    #[arg(long, value_name = "D", default_value = "1s", value_parser = flag::duration)]
    max_staleness: Duration,
    /// Scan this many bytes of old records from the disk, again and again, in reads of 1 MiB. Default: read one record
    /// from memory
    #[arg(long, value_name = "BYTES", value_parser = flag::bytes)]
    scan: Option<u64>,
    /// Number of readers. Default: 16, or 1 with --scan
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    closed: Option<u32>,
    /// Read from the node with this id. Default: the leader
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    node: Option<u64>,
    #[command(flatten)]
    common: WorkloadArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct TailArgs {
    /// Number of tails
    #[arg(long, value_name = "N", default_value_t = 1000)]
    tails: u32,
    /// Records appended per second
    #[arg(long, value_name = "R", default_value_t = 100)]
    rate: u32,
    /// Follow the node with this id. Default: the leader
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    node: Option<u64>,
    #[command(flatten)]
    common: WorkloadArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct MixedArgs {
    /// Records appended per second
    #[arg(long, value_name = "R", default_value_t = 10_000)]
    rate: u32,
    /// Number of readers
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
    readers: u32,
    /// Bytes of old records that each reader scans, again and again
    #[arg(long, value_name = "BYTES", default_value = "256MiB", value_parser = flag::bytes)]
    scan: u64,
    #[command(flatten)]
    common: WorkloadArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct FailoverArgs {
    /// Freeze the leader with SIGSTOP instead of killing it. Its connections then stay open and silent, as when a host
    /// loses its power, and the others wait for their election time-out
    #[arg(long)]
    freeze: bool,
    /// Records appended per second
    #[arg(long, value_name = "R", default_value_t = 5000)]
    rate: u32,
    #[command(flatten)]
    common: WorkloadArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RecoveryArgs {
    /// Bytes of records in the log before the first round
    #[arg(long, value_name = "BYTES", default_value = "1GiB", value_parser = flag::bytes)]
    size: u64,
    /// Records appended per second before each kill
    #[arg(long, value_name = "R", default_value_t = 10_000)]
    rate: u32,
    #[command(flatten)]
    common: WorkloadArgs,
}

impl Workload {
    fn common(&self) -> &WorkloadArgs {
        match self {
            Workload::Append(AppendArgs { common, .. })
            | Workload::Read(ReadArgs { common, .. })
            | Workload::Tail(TailArgs { common, .. })
            | Workload::Mixed(MixedArgs { common, .. })
            | Workload::Failover(FailoverArgs { common, .. })
            | Workload::Recovery(RecoveryArgs { common, .. })
            | Workload::Shards(ShardsArgs { common, .. })
            | Workload::Sweep(SweepArgs { common, .. }) => common,
        }
    }

    /// Measures, prints the reports and saves them.
    pub(super) fn run(&self) -> Result<Exit, Failure> {
        let common = self.common();
        for (path, head) in
            [(&common.save, Results::HEAD), (&common.latency_log, tidelog_runner::latency::LOG_HEAD)]
        {
            path.as_deref().map(|path| super::prepare_to_write(path, head)).transpose()?;
        }
        let (reports, removed) = if common.take_turns {
            self.measure(&TurnTaking)
        } else if common.quiet {
            self.measure(&Silent)
        } else {
            super::warn_if_unoptimised();
            self.measure(&Bar::new())
        }?;
        let results = Results::new(reports);
        // The figures are printed also if they cannot be saved, and the other way round.
        let saved = common.save.as_ref().map_or(Ok(()), |path| results.save(path));
        let printed = self.print(&results.reports, common.output.output);
        removed.and(saved.map_err(Failure::from)).and(printed)?;
        self.verdict(&results.reports).map(|()| Exit::Done)
    }

    /// Returns the reports, and whether the run's log was deleted.
    pub(super) fn measure(
        &self,
        progress: &dyn Progress,
    ) -> Result<(Vec<Report>, Result<(), Failure>), Failure> {
        let common = self.common();
        let start_at = if let Workload::Append(args) = self { args.start_at } else { None };
        let (processes, rounds, round_seconds) = match self {
            _ if start_at.is_some() => (None, 1, 30.0),
            Workload::Failover(_) => (Some(3), 5, 3.0),
            Workload::Recovery(_) => (Some(1), 5, 1.0),
            Workload::Sweep(_) | Workload::Shards(_) => (None, 3, 1.0),
            _ => (None, 5, 2.0),
        };
        let place = common.place.open(processes)?;
        let rounds = common.rounds.unwrap_or(rounds);
        let settles = matches!(self, Workload::Append(_)) && common.warmup.is_none();
        let run = Run {
            site: place.site(),
            seconds: common.seconds.unwrap_or(round_seconds * f64::from(rounds)),
            warm_seconds: common.warmup.unwrap_or(0.5),
            settle_seconds: common.settle.unwrap_or(if settles { 30.0 } else { 0.0 }),
            rounds,
            until_roll: matches!(self, Workload::Append(_))
                && common.seconds.is_none()
                && common.rounds.is_none(),
            device: !common.no_device,
            start_at: start_at.map(|at| Duration::from_millis(at.0)),
            latency_log: common.latency_log.as_deref(),
            progress,
        };
        let reports = self.reports(&run, usize::try_from(common.payload).unwrap_or(usize::MAX));
        match (reports, place.close()) {
            (Ok(mut reports), removed) => {
                if let Some(label) = &common.label {
                    reports.iter_mut().for_each(|report| report.name.clone_from(label));
                }
                Ok((reports, removed))
            }
            (Err(error), Ok(())) => Err(error.into()),
            (Err(error), Err(kept)) => {
                Failure::from(error).report();
                Err(kept)
            }
        }
    }

    fn reports(&self, run: &Run<'_>, payload_bytes: usize) -> Result<Vec<Report>, BenchError> {
        let report = match self {
            Workload::Append(args) => {
                let closed = args.closed.or(args.pipelined).map(|writers| Pace::Closed { writers });
                let append = args.way.append(closed.unwrap_or(Pace::open(args.rate.into())), payload_bytes);
                Append { connections: append.connections.or(args.pipelined.map(|_| 4)), ..append }.run(run)
            }
            Workload::Read(args) => {
                let freshness = match args.level {
                    ReadLevel::Linearizable => Freshness::Linearizable,
                    ReadLevel::Lease => Freshness::Lease,
                    ReadLevel::Stale => Freshness::Stale(args.max_staleness),
                    ReadLevel::Session => Freshness::Session,
                };
                let readers = args.closed.unwrap_or(if args.scan.is_some() { 1 } else { 16 });
                Read { freshness, node: args.node.map(NodeId), readers, payload_bytes, scan_bytes: args.scan }
                    .run(run)
            }
            Workload::Tail(args) => Tail {
                per_second: args.rate.into(),
                payload_bytes,
                tails: args.tails,
                node: args.node.map(NodeId),
            }
            .run(run),
            Workload::Mixed(args) => Mixed {
                per_second: args.rate.into(),
                payload_bytes,
                readers: args.readers,
                scan_bytes: args.scan,
            }
            .run(run),
            Workload::Failover(args) => {
                Failover { per_second: args.rate.into(), payload_bytes, freezes: args.freeze }.run(run)
            }
            Workload::Recovery(args) => {
                Recovery { per_second: args.rate.into(), payload_bytes, log_bytes: args.size }.run(run)
            }
            Workload::Sweep(_) | Workload::Shards(_) if run.latency_log.is_some() => {
                Err(BenchError::Options("--latency-log is for one run, and this command has many".into()))
            }
            Workload::Shards(args) => {
                return Shards { to: args.to, in_flight: args.pipelined, payload_bytes }.run(run);
            }
            Workload::Sweep(args) => {
                let at = |rate| args.way.append(Pace::open(rate), payload_bytes).run(run);
                return sweep::sweep(args.from.into(), args.to.into(), at);
            }
        };
        report.map(|report| vec![report])
    }

    fn print(&self, reports: &[Report], output: Output) -> Result<(), Failure> {
        let mut out = Printer::new();
        match (output, self) {
            (Output::Json, _) => reports.iter().try_for_each(|report| out.object(report))?,
            (Output::Text, Workload::Sweep(_)) => {
                sweep_table(reports).iter().try_for_each(|line| out.line(line))?
            }
            (Output::Text, Workload::Shards(_)) => {
                shards_lines(reports)
                    .iter()
                    .chain(&note_lines(reports))
                    .try_for_each(|line| out.line(line))?;
                reports[0].device.iter().try_for_each(|device| out.line(device.to_string().trim_end()))?
            }
            (Output::Text, _) => reports.iter().try_for_each(|report| out.line(report))?,
        }
        Ok(out.flush()?)
    }

    /// Fails if the figures do not describe the load that was asked for.
    fn verdict(&self, reports: &[Report]) -> Result<(), Failure> {
        if let Workload::Sweep(_) = self {
            let none = || Failure::failed("no rate was sustained").advise("begin lower with --from");
            return sweep::knee(&Vec::from_iter(reports)).map(drop).ok_or_else(none);
        }
        reports.iter().try_for_each(verdict)
    }
}

/// Fails if the report's rate was not reached, or if its requests failed.
pub(super) fn verdict(report: &Report) -> Result<(), Failure> {
    match (report.shortfall(), report.errors - report.error_kinds.busy) {
        (Some(why), _) => Err(Failure::failed(why)
            .advise("offer less with --rate, or see what is possible with `tidelog bench sweep`")),
        (None, 0) if report.records > 0 || report.errors == 0 => Ok(()),
        (None, _) => Err(Failure::failed(format!("{} requests failed", report.errors))
            .advise("the report counts them by kind; the nodes' logs say why")),
    }
}

/// Returns the rate of each number of shards, and its ratio to that of one shard.
pub(super) fn shards_lines(reports: &[Report]) -> Vec<String> {
    let line = |report: &Report| {
        let (shards, rate) = (report.shape.parameters.get(SHARDS)?, report.spread("records_per_s")?);
        let ratio = rate.median / reports[0].spread("records_per_s")?.median;
        Some(format!("shards {shards}: {rate} records/s, {ratio:.2} ×"))
    };
    reports.iter().filter_map(line).collect()
}

/// Shows no progress, and lets the caller start each round. Without a caller, the rounds follow each other.
struct TurnTaking;

impl Progress for TurnTaking {
    fn wait_for_turn(&self) {
        let mut out = Printer::new();
        if out.line("ready").is_ok() && out.flush().is_ok() {
            drop(std::io::stdin().read_line(&mut String::new()));
        }
    }

    fn stage(&self, _: &str, _: u64) {}
    fn step(&self, _: &str) {}
    fn say(&self, _: &str) {}
}

/// Returns a sweep as a table, and its knee.
fn sweep_table(reports: &[Report]) -> Vec<String> {
    let row = |cells: [&dyn std::fmt::Display; 4]| {
        format!("{:>10} {:>10}  {:<30} {}", cells[0], cells[1], cells[2], cells[3])
    };
    let shape = tidelog_runner::Shape { offered_per_s: None, ..reports[0].shape.clone() };
    let mut lines = vec![
        format!(
            "{} append: {shape}. Latencies are the median (lowest to highest) of the rounds",
            reports[0].name
        ),
        row([&"offered/s", &"acked/s", &"p50 µs", &"p99 µs"]),
    ];
    for report in reports {
        let spread = |figure| report.spread(figure).map(|spread| spread.to_string()).unwrap_or_default();
        let offered = report.shape.offered_per_s.unwrap_or_default();
        lines.push(row([&offered, &report.records_per_s.round(), &spread("p50_us"), &spread("p99_us")]));
    }
    lines.push(knee_line(reports));
    lines.extend(note_lines(reports));
    lines
}

/// Returns one note of each kind that the reports have.
pub(super) fn note_lines(reports: &[Report]) -> Vec<String> {
    let mut notes = Vec::from_iter(reports.iter().flat_map(|report| &report.notes));
    // The notes of one kind differ only in their numbers. The highest one stays.
    notes.sort_by(|a, b| b.cmp(a));
    notes.dedup_by_key(|note| note.replace(|c: char| c.is_ascii_digit(), ""));
    notes.iter().map(|note| format!("note on some runs: {note}")).collect()
}

/// Says where the knee of a sweep is.
pub(super) fn knee_line(reports: &[Report]) -> String {
    let rate = |at: usize| reports[at].shape.offered_per_s.unwrap_or_default();
    match sweep::knee(&Vec::from_iter(reports)) {
        None => "no rate was sustained".to_owned(),
        Some(at) if at + 1 == reports.len() => format!("no knee up to {} records/s", rate(at)),
        Some(at) => format!("the knee is between {} and {} records/s", rate(at), rate(at + 1)),
    }
}
