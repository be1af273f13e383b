//! The workloads of `tidelog bench`: their flags, how they are run, and their output.
//!
//! Each run measures one load in several rounds, and yields one report. A workload has one run, except that a sweep has
//! a run for each rate.

use super::deployment::DeploymentArgs;
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::output::{Output, OutputArgs, Printer};
use crate::progress::Bar;
use std::path::PathBuf;
use std::time::Duration;
use tidelog_runner::workload::append::{Append, AppendPath};
use tidelog_runner::workload::read::{Read, ReadConsistency};
use tidelog_runner::workload::{failover::Failover, tail::Tail};
use tidelog_runner::{Baseline, BenchError, NoProgress, Pace, Progress, Report, Results, Run, sweep};
use tidelog_types::{NodeId, ReplicatedMs};

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Workload {
    /// Measure append throughput and latency, and compare them with the raw disk
    #[command(
        args_override_self = true,
        after_help = "Examples:
  tidelog bench append --dir . --payload 1KiB --rate 20000
  tidelog bench append --dir . --closed 256 --set wal.sync=fdatasync --save b.json
  tidelog bench append --dir . --rate 1000.. --save sweep.json
  tidelog bench append --dir . --nodes 3 --writer --pipelined 4096 --state-machine
  tidelog bench append --dir . --nodes 3 --pipelined 4096 --batch 512 --payload 128B
  tidelog bench append --cluster 127.0.0.1:7101,127.0.0.1:7102 --pipelined 1024 --output json
  tidelog bench append --cluster db1:7101 --partitions 192 --workers 16 --rate 500000 --start-at 2027-01-05T12:00:00Z --save a.json

By default the load is an open loop: each record is sent at a scheduled time, whether or not earlier records have \
been acknowledged, and its latency is measured from that time. With --closed or --pipelined, new records wait for \
the responses to earlier ones.

With a range of rates, the command runs a sweep: the rate doubles from one run to the next, and --seconds and --rounds \
apply to each run. The result is the knee: the highest rate at which 95% of the records are acknowledged in time, and \
the median latency is at most five times its lowest value.

For a single rate without --seconds and --rounds, rounds are added until the run has filled a WAL segment, for up to a \
minute.

The exit code is 1 if the target rate was not reached, which means that more than 1% of the records were not \
acknowledged within the measured time."
    )]
    Append(AppendArgs),
    /// Measure single-record reads at a consistency level, or scans from the disk
    #[command(
        args_override_self = true,
        after_help = "Examples:
  tidelog bench read --dir . --nodes 3 --closed 16
  tidelog bench read --dir . --scan 1GiB
  tidelog bench read --dir . --nodes 3 --scan 256MiB --stream --closed 10
  tidelog bench read --cluster 127.0.0.1:7101 --node 2 --consistency stale --max-staleness 1s --closed 256 --output json

Each reader waits for the response to its read before it sends the next one. Latencies are per read. With \
--stream, the readers read ahead, and latencies are per MiB consumed.

A scan also reports mib_per_s, the payload that all readers received, and disk_read_bytes_per_payload_byte, the bytes \
read from the disk for each byte of that payload."
    )]
    Read(ReadArgs),
    /// Measure the time until a new record has reached many tailing readers
    #[command(
        args_override_self = true,
        after_help = "Examples:
  tidelog bench tail --dir . --nodes 3 --tails 1000 --rate 100
  tidelog bench tail --dir . --nodes 3 --tails 1 --rate 20 --follower

All readers share the connections of one client. A record's latency is measured from the time at which it was \
scheduled to be sent until the last reader has received it."
    )]
    Tail(TailArgs),
    /// Measure how long appends pause when the leader is killed
    #[command(
        args_override_self = true,
        after_help = "Examples:
  tidelog bench failover --dir .
  tidelog bench failover --dir . --freeze --set replication.election_timeout=300ms

The benchmark starts three nodes. Each round kills the leader with SIGKILL, and restarts it afterwards. The result \
gap_ms is the longest time without an acknowledgement."
    )]
    Failover(FailoverArgs),
}

/// The flags that all workloads share.
#[derive(Debug, clap::Args)]
pub(crate) struct WorkloadArgs {
    /// Size of each record's payload
    #[arg(long, value_name = "SIZE", default_value = "1KiB", value_parser = flag::bytes)]
    payload: u64,
    /// Total measured time of all rounds, in seconds. Default: 2 per round (3 for failover, and 1 for a sweep)
    #[arg(long, value_name = "SECONDS", help_heading = "Run")]
    seconds: Option<f64>,
    /// Warm-up time before each round is measured, in seconds. Default: 0.5
    #[arg(long, value_name = "SECONDS", help_heading = "Run")]
    warmup: Option<f64>,
    /// For append on nodes that the benchmark starts: before the first round, run the load until the WAL
    /// reuses segments, but for at most this many seconds. Default: 30, or 0 with --warmup and for a sweep
    #[arg(long, value_name = "SECONDS", help_heading = "Run")]
    settle: Option<f64>,
    /// Before each round, print `ready` and wait for a line of input, so that a script can interleave several runs
    #[arg(long, help_heading = "Run")]
    take_turns: bool,
    /// Number of rounds. Each measures the raw disk and then the load. Default: 5, or 3 for a sweep
    #[arg(long, value_name = "N", help_heading = "Run", value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: Option<u32>,
    /// Do not measure the raw disk
    #[arg(long, help_heading = "Run")]
    no_device: bool,
    /// Name of this measurement in the report
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new(), help_heading = "Advanced")]
    label: Option<String>,
    /// Write a result file, for `tidelog bench compare` and `tidelog bench report`
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
    /// Write the latencies to this file, as an HdrHistogram log
    #[arg(long, value_name = "FILE", help_heading = "Advanced")]
    latency_log: Option<PathBuf>,
    /// Do not show progress
    #[arg(long)]
    quiet: bool,
    #[command(flatten)]
    output: OutputArgs,
    // Where the measured nodes run.
    #[command(flatten)]
    place: DeploymentArgs,
}

/// The baselines: other ways to write the same batches.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
enum BaselineName {
    /// Plain io_uring writes without a log, which is the best that any engine can do
    Raw,
    /// Blocking system calls
    Blocking,
    /// The glommio executor (needs a build with --features baselines)
    Glommio,
    /// The tokio-uring executor (needs a build with --features baselines)
    TokioUring,
}

/// The flags that select how records are appended.
#[derive(Debug, clap::Args)]
struct AppendPathArgs {
    /// Send through an ordered writer for each partition, which batches records
    #[arg(long, group = "way", help_heading = "Advanced")]
    writer: bool,
    /// Use a request queue, which returns responses in bulk, instead of a future for each record
    #[arg(long, group = "way", help_heading = "Advanced")]
    queue: bool,
    /// With --closed: each writer is a thread of its own. Default: all writers are futures on one thread
    #[arg(long, group = "way", help_heading = "Advanced")]
    threads: bool,
    /// Run the node on the thread of the load generator, to measure the engine without the hand-off between threads
    #[arg(long, group = "way", conflicts_with_all = ["cluster", "nodes"], help_heading = "Advanced")]
    inline: bool,
    /// Instead of Tidelog, measure a baseline that writes the same batches
    #[arg(long, group = "way", value_name = "NAME", value_enum, conflicts_with_all = ["cluster", "nodes"], help_heading = "Advanced")]
    baseline: Option<BaselineName>,
    /// With --baseline raw: number of batches in flight
    #[arg(long, value_name = "N", default_value_t = 1, requires = "baseline", help_heading = "Advanced")]
    depth: usize,
    /// Number of connections from each worker to each node. Default: one per writer with --closed, otherwise 4
    #[arg(long, value_name = "N", conflicts_with = "way", value_parser = clap::value_parser!(u32).range(1..=4096), help_heading = "Advanced")]
    connections: Option<u32>,
    /// With --pipelined: number of records in each append. It must divide the number of records in flight
    #[arg(long, value_name = "N", default_value_t = 1, conflicts_with_all = ["way", "closed"], requires = "pipelined", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    batch: u32,
    /// Apply the records to a minimal state machine, and wait for the result of each
    #[arg(long, conflicts_with = "cluster")]
    state_machine: bool,
    /// Number of partitions over which the records are spread. Give each shard at least one
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    partitions: u32,
    /// Number of threads that generate the load. Each has its share of the partitions, and its own client thread. With
    /// fewer partitions than workers, all workers share the partitions and, with --writer, their writers
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256), help_heading = "Advanced")]
    workers: u32,
    /// Retention size of the log. Older records are deleted, so that the WAL reuses its segments
    #[arg(long, value_name = "SIZE", default_value = "128MiB", value_parser = flag::bytes, help_heading = "Advanced")]
    retention_bytes: u64,
}

impl AppendPathArgs {
    fn to_workload(&self, pace: Pace, payload_bytes: usize) -> Append {
        let baseline = self.baseline.map(|name| match name {
            BaselineName::Raw => Baseline::Raw,
            BaselineName::Blocking => Baseline::Blocking,
            BaselineName::Glommio => Baseline::Glommio,
            BaselineName::TokioUring => Baseline::TokioUring,
        });
        let path = match baseline {
            Some(kind) => AppendPath::Baseline { kind, depth: self.depth },
            None if self.writer => AppendPath::Writer,
            None if self.queue => AppendPath::Queue,
            None if self.threads => AppendPath::Threads,
            None if self.inline => AppendPath::Inline,
            None => AppendPath::Appends,
        };
        Append {
            path,
            pace,
            payload_bytes,
            batch_records: self.batch,
            has_state_machine: self.state_machine,
            partitions: self.partitions,
            connections: self.connections,
            workers: self.workers,
            retention_bytes: self.retention_bytes,
        }
    }
}

/// The records per second of an open loop.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Rate {
    Fixed(u32),
    /// The rate doubles from one run to the next.
    Sweep {
        from: u32,
        to: u32,
    },
}

/// The end of a sweep whose range has none.
const SWEEP_RATE_MAX: u32 = 10_000_000;

fn parse_rate(text: &str) -> Result<Rate, String> {
    let number =
        |text: &str| text.parse::<u32>().map_err(|_| "expected a number, or a range such as 1000..64000");
    Ok(match text.split_once("..") {
        None => Rate::Fixed(number(text)?),
        Some((from, "")) => Rate::Sweep { from: number(from)?, to: SWEEP_RATE_MAX },
        Some((from, to)) => Rate::Sweep { from: number(from)?, to: number(to)? },
    })
}

#[derive(Debug, clap::Args)]
pub(crate) struct AppendArgs {
    /// Open loop: records sent per second. A range, such as 1000..64000 or 1000.., runs a sweep
    #[arg(long, value_name = "RATE", default_value = "10000", value_parser = parse_rate)]
    rate: Rate,
    /// Closed loop: number of writers. Each waits for the response to its record before it sends the next, and has its
    /// own connection
    #[arg(long, value_name = "N", conflicts_with_all = ["rate", "pipelined"], value_parser = clap::value_parser!(u32).range(1..=65_536))]
    closed: Option<u32>,
    /// Pipelined load: number of records in flight, over few connections
    #[arg(long, value_name = "N", conflicts_with = "rate", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pipelined: Option<u32>,
    /// With --cluster: start measuring at this time, such as 2027-01-05T12:00:00Z. `tidelog bench report` combines the
    /// runs of several hosts that have the same start time. The run has one round, by default of 30 s
    #[arg(long, value_name = "TIME", value_parser = flag::time, conflicts_with_all = ["batch", "rounds", "take_turns", "dir"], help_heading = "Advanced")]
    start_at: Option<ReplicatedMs>,
    // How the records are appended.
    #[command(flatten)]
    way: AppendPathArgs,
    #[command(flatten)]
    common: WorkloadArgs,
}

/// The consistency level of the reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
enum ReadLevel {
    /// The read sees every record that was acknowledged before it began
    Linearizable,
    /// Like linearizable, but relying on the leader's lease (needs replication.lease_reads)
    Lease,
    /// The read sees every record that was acknowledged more than --max-staleness ago
    Stale,
    /// Read-your-writes: the read sees the record whose read position it passes
    Session,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ReadArgs {
    /// Consistency level of the reads
    #[arg(value_enum, default_value = "linearizable", long = "consistency")]
    level: ReadLevel,
    /// With --consistency stale: the maximum staleness of a read
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = flag::duration)]
    max_staleness: Duration,
    /// Repeatedly scan this many bytes of old records (1MiB to 1024GiB) from the disk, in reads of 1 MiB. Default: read
    /// one record from memory
    #[arg(long, value_name = "SIZE", value_parser = flag::bytes)]
    scan: Option<u64>,
    /// With --scan: stream the records through the client's reader, which reads ahead. All readers start at the first
    /// record together, like lagging consumers of one log
    #[arg(long, requires = "scan")]
    stream: bool,
    /// Number of concurrent readers. Default: 16, or 1 with --scan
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
    /// Number of tailing readers
    #[arg(long, value_name = "N", default_value_t = 1000)]
    tails: u32,
    /// Records appended per second
    #[arg(long, value_name = "RATE", default_value_t = 100)]
    rate: u32,
    /// Follow the node with this id. Default: the leader
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    node: Option<u64>,
    /// Follow a replica that is not the leader. This requires more than one node
    #[arg(long, conflicts_with = "node")]
    follower: bool,
    #[command(flatten)]
    common: WorkloadArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct FailoverArgs {
    /// Freeze the leader with SIGSTOP instead of killing it. Its connections then stay open but unresponsive, as when a
    /// host loses power, and the other nodes wait for their election timeout
    #[arg(long)]
    freeze: bool,
    /// Records appended per second
    #[arg(long, value_name = "RATE", default_value_t = 5000)]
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
            | Workload::Failover(FailoverArgs { common, .. }) => common,
        }
    }

    fn is_sweep(&self) -> bool {
        matches!(self, Workload::Append(AppendArgs { rate: Rate::Sweep { .. }, .. }))
    }

    /// Runs the benchmark, and then prints and saves its reports.
    pub(super) fn run(&self) -> Result<Exit, Failure> {
        let common = self.common();
        for (path, file_prefix) in
            [(&common.save, Results::PREFIX), (&common.latency_log, tidelog_runner::latency::LOG_HEADER)]
        {
            path.as_deref().map(|path| super::prepare_to_write(path, file_prefix)).transpose()?;
        }
        let (reports, cleanup_result) = if common.take_turns {
            self.measure(&StdinPacer)
        } else if common.quiet {
            self.measure(&NoProgress)
        } else {
            super::warn_if_unoptimised();
            self.measure(&Bar::new())
        }?;
        let results = Results::new(reports);
        // Both steps are always attempted, so the results are printed even if they cannot be saved, and vice versa.
        let save_result = common.save.as_ref().map_or(Ok(()), |path| results.save(path));
        let print_result = self.print(&results.reports, common.output.output);
        cleanup_result.and(save_result.map_err(Failure::from)).and(print_result)?;
        self.check_reports(&results.reports).map(|()| Exit::Success)
    }

    /// Runs the benchmark. Returns the reports, and the result of deleting the benchmark's temporary log.
    fn measure(&self, progress: &dyn Progress) -> Result<(Vec<Report>, Result<(), Failure>), Failure> {
        let common = self.common();
        let start_at = if let Workload::Append(args) = self { args.start_at } else { None };
        // The workload's defaults: the number of node processes if it kills nodes, the number of rounds, and the length
        // of a round.
        let (processes, default_rounds, round_seconds) = match self {
            _ if start_at.is_some() => (None, 1, 30.0),
            Workload::Failover(_) => (Some(3), 5, 3.0),
            Workload::Tail(args) if args.follower && common.place.starts_nodes() => (Some(3), 5, 2.0),
            _ if self.is_sweep() => (None, 3, 1.0),
            _ => (None, 5, 2.0),
        };
        let deployment = common.place.open(processes)?;
        let rounds = common.rounds.unwrap_or(default_rounds);
        let is_single_append = matches!(self, Workload::Append(_)) && !self.is_sweep();
        // Settling runs the load before the measurement, until the WAL reuses its segments.
        let should_settle = is_single_append && common.warmup.is_none();
        let run = Run {
            deployment: deployment.spec(),
            seconds: common.seconds.unwrap_or(round_seconds * f64::from(rounds)),
            warm_up_seconds: common.warmup.unwrap_or(0.5),
            settle_seconds: common.settle.unwrap_or(if should_settle { 30.0 } else { 0.0 }),
            rounds,
            // Unless the length of the run is given, add rounds until the WAL has rolled over to a new segment.
            until_roll: is_single_append && common.seconds.is_none() && common.rounds.is_none(),
            measure_device: !common.no_device,
            start_at: start_at.map(|ReplicatedMs(unix_ms)| Duration::from_millis(unix_ms)),
            latency_log: common.latency_log.as_deref(),
            progress,
        };
        let reports = self.run_workload(&run, usize::try_from(common.payload).unwrap_or(usize::MAX));
        match (reports, deployment.close()) {
            (Ok(mut reports), cleanup_result) => {
                if let Some(label) = &common.label {
                    reports.iter_mut().for_each(|report| report.name.clone_from(label));
                }
                Ok((reports, cleanup_result))
            }
            (Err(error), Ok(())) => Err(error.into()),
            (Err(error), Err(cleanup_error)) => {
                Failure::from(error).report();
                Err(cleanup_error)
            }
        }
    }

    fn run_workload(&self, run: &Run<'_>, payload_bytes: usize) -> Result<Vec<Report>, BenchError> {
        let report = match self {
            Workload::Append(AppendArgs {
                rate: Rate::Sweep { from, to }, way, common, start_at, ..
            }) => {
                if common.latency_log.is_some() || start_at.is_some() {
                    let reason = "--latency-log and --start-at need a single --rate, and not a range";
                    return Err(BenchError::Options(reason.into()));
                }
                let run_at_rate = |rate| way.to_workload(Pace::open(rate), payload_bytes).run(run);
                return sweep::sweep((*from).into(), (*to).into(), run_at_rate);
            }
            Workload::Append(args @ AppendArgs { rate: Rate::Fixed(rate), .. }) => {
                let closed_loop = args.closed.or(args.pipelined).map(|writers| Pace::Closed { writers });
                let append =
                    args.way.to_workload(closed_loop.unwrap_or(Pace::open((*rate).into())), payload_bytes);
                // `--pipelined` defaults to 4 connections, not to one for each record in flight.
                Append { connections: append.connections.or(args.pipelined.map(|_| 4)), ..append }.run(run)
            }
            Workload::Read(args) => {
                let consistency = match args.level {
                    ReadLevel::Linearizable => ReadConsistency::Linearizable,
                    ReadLevel::Lease => ReadConsistency::Lease,
                    ReadLevel::Stale => ReadConsistency::Stale(args.max_staleness),
                    ReadLevel::Session => ReadConsistency::Session,
                };
                let readers = args.closed.unwrap_or(if args.scan.is_some() { 1 } else { 16 });
                Read {
                    consistency,
                    node: args.node.map(NodeId),
                    readers,
                    payload_bytes,
                    scan_bytes: args.scan,
                    stream: args.stream,
                }
                .run(run)
            }
            Workload::Tail(args) => Tail {
                per_second: args.rate.into(),
                payload_bytes,
                tails: args.tails,
                node: args.node.map(NodeId),
                follower: args.follower,
            }
            .run(run),
            Workload::Failover(args) => {
                Failover { per_second: args.rate.into(), payload_bytes, freeze_leader: args.freeze }.run(run)
            }
        };
        report.map(|report| vec![report])
    }

    fn print(&self, reports: &[Report], output: Output) -> Result<(), Failure> {
        let mut out = Printer::new();
        match output {
            Output::Json => reports.iter().try_for_each(|report| out.object(report))?,
            Output::Text if self.is_sweep() => {
                sweep_table(reports).iter().try_for_each(|line| out.line(line))?
            }
            Output::Text => reports.iter().try_for_each(|report| out.line(report))?,
        }
        Ok(out.flush()?)
    }

    /// Fails if a run did not sustain its load, or for a sweep, if no run did.
    fn check_reports(&self, reports: &[Report]) -> Result<(), Failure> {
        if self.is_sweep() {
            let no_sustained_rate = || {
                Failure::failed("no rate was sustained").advise("begin the range of --rate at a lower rate")
            };
            return sweep::knee(&Vec::from_iter(reports)).map(drop).ok_or_else(no_sustained_rate);
        }
        reports.iter().try_for_each(check_report)
    }
}

/// Fails if the report's rate was not reached, or if its requests failed.
fn check_report(report: &Report) -> Result<(), Failure> {
    // A busy node rejects records temporarily. That is backpressure, so it is a failure only if no record got through.
    match (report.shortfall_warning(), report.errors - report.error_kinds.busy) {
        (Some(reason), _) => Err(Failure::failed(reason).advise(
            "lower --rate, or find the highest sustainable rate with a range, such as --rate 1000..",
        )),
        (None, 0) if report.records > 0 || report.errors == 0 => Ok(()),
        (None, _) => Err(Failure::failed(format!("{} requests failed", report.errors))
            .advise("the report counts the errors by kind; see the nodes' logs for the cause")),
    }
}

/// The progress reporter for `--take-turns`. It shows no progress, and waits for a line on stdin before each round. If
/// stdin is closed, the rounds run back to back.
struct StdinPacer;

impl Progress for StdinPacer {
    fn wait_for_next_round(&self) {
        let mut out = Printer::new();
        if out.line("ready").is_ok() && out.flush().is_ok() {
            drop(std::io::stdin().read_line(&mut String::new()));
        }
    }

    fn begin_stage(&self, _: &str, _: u64) {}
    fn step(&self, _: &str) {}
    fn print_line(&self, _: &str) {}
}

/// Formats a rate sweep as a table, followed by the position of its knee.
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
        // The median of a metric over the rounds, with its lowest and highest value.
        let spread = |metric| report.spread(metric).map(|spread| spread.to_string()).unwrap_or_default();
        let offered = report.shape.offered_per_s.unwrap_or_default();
        lines.push(row([&offered, &report.records_per_s.round(), &spread("p50_us"), &spread("p99_us")]));
    }
    lines.push(knee_line(reports));
    lines.extend(note_lines(reports));
    lines
}

/// Returns one line for each kind of note (a remark on the quality of a measurement) in the reports. Notes of the same
/// kind differ only in their numbers, and the note with the highest numbers is shown.
fn note_lines(reports: &[Report]) -> Vec<String> {
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let kind = |note: &str| note.replace(is_numeric, "");
    let numbers = |note: &str| -> Vec<f64> {
        note.split(|c| !is_numeric(c)).filter_map(|number| number.parse().ok()).collect()
    };
    let mut notes = Vec::from_iter(reports.iter().flat_map(|report| &report.notes));
    notes.sort_by(|a, b| {
        (kind(b), numbers(b)).partial_cmp(&(kind(a), numbers(a))).expect("digits never parse as NaN")
    });
    notes.dedup_by_key(|note| kind(note));
    notes.iter().map(|note| format!("note on some runs: {note}")).collect()
}

/// Describes the position of a sweep's knee.
fn knee_line(reports: &[Report]) -> String {
    let rate = |index: usize| reports[index].shape.offered_per_s.unwrap_or_default();
    match sweep::knee(&Vec::from_iter(reports)) {
        None => "no rate was sustained".to_owned(),
        Some(index) if index + 1 == reports.len() => format!("no knee up to {} records/s", rate(index)),
        Some(index) => format!("the knee is between {} and {} records/s", rate(index), rate(index + 1)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_is_a_number_or_a_range() {
        assert_eq!(parse_rate("5"), Ok(Rate::Fixed(5)));
        assert_eq!(parse_rate("5..20"), Ok(Rate::Sweep { from: 5, to: 20 }));
        assert_eq!(parse_rate("5.."), Ok(Rate::Sweep { from: 5, to: SWEEP_RATE_MAX }));
        assert!(parse_rate("..20").is_err() && parse_rate("5...20").is_err());
    }

    #[test]
    fn note_with_highest_number_represents_its_kind() {
        let report = |notes: [&str; 2]| Report { notes: notes.map(String::from).into(), ..Report::default() };
        let reports = [
            report(["9 records were late", "9.5 cores were busy"]),
            report(["100 records were late", "10.25 cores were busy"]),
            report(["20 records were late", "10.5 cores were busy"]),
        ];
        assert_eq!(
            note_lines(&reports),
            ["note on some runs: 100 records were late", "note on some runs: 10.5 cores were busy"]
        );
    }
}
