//! `tidelog bench`: measurements.

use crate::failure::{Exit, Failure};
use crate::flag;
use crate::interrupted;
use crate::output::{Output, OutputArgs, Printer};
use std::path::PathBuf;
use std::time::Duration;
use tidelog_bench::{
    AppendOptions, Baseline, BenchError, Freshness, OnCluster, Pace, ReadOptions, Spacing, Subject,
    TailOptions,
};
use tidelog_io::{BackEnd, SyncMode};
use tidelog_net::Target;
use tidelog_types::{Address, NodeId, PartitionId};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog bench append --dir /mnt/disk/bench --payload 1KiB --rate 20000";

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// Measure appends, and the bare disk in the same run for comparison
    #[command(after_help = "Examples:
  tidelog bench append --dir /mnt/disk/bench --payload 1KiB --rate 20000
  tidelog bench append --dir /mnt/disk/bench --closed 256 --inline
  tidelog bench append --dir /mnt/disk/bench --closed 256 --baseline raw
  tidelog bench append --cluster 127.0.0.1:7101,127.0.0.1:7102 --pipelined 1024 --output json

The load is an open loop: each record is sent at a fixed time, whether or not earlier ones are answered, and its latency \
counts from that time. With --closed and --pipelined, new records wait for the answers to earlier ones.\n\n\
Exit code 1 if the rate was not reached: more than 1 % of the records were late or not acknowledged.")]
    Append(AppendArgs),
    /// Measure reads of one record from a running cluster, at one level of freshness
    #[command(after_help = "Examples:
  tidelog bench read --cluster 127.0.0.1:7101,127.0.0.1:7102 --closed 16
  tidelog bench read --cluster 127.0.0.1:7101 --node 2 --level stale --max-staleness 1s --closed 256 --output json

A record of 1 KiB is appended first. Each reader waits for the answer to its read before it sends the next.")]
    Read(ReadArgs),
    /// Measure many tails of one partition of a running cluster
    #[command(after_help = "Examples:
  tidelog bench tails --cluster 127.0.0.1:7101,127.0.0.1:7102 --tails 1000 --rate 100

All tails share the connections of one client. The delay of a record counts from its sending to its arrival at a tail.")]
    Tails(TailsArgs),
}

/// The partition of a running cluster that is measured.
#[derive(Debug, clap::Args)]
pub(crate) struct OnClusterArgs {
    /// Addresses of the nodes of a running cluster, separated by commas
    #[arg(long, value_name = "A,B,C", env = "TIDELOG_CLUSTER", value_delimiter = ',', required = true, value_parser = flag::address)]
    pub(crate) cluster: Vec<Address>,
    /// Number of the partition
    #[arg(long, value_name = "P", default_value_t = 0)]
    pub(crate) partition: u64,
    /// Read from the node with this id. Default: the leader
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) node: Option<u64>,
    /// Measured time in seconds
    #[arg(long, value_name = "S", default_value_t = 5.0)]
    pub(crate) seconds: f64,
    /// Time before the measurement, in seconds
    #[arg(long, value_name = "S", default_value_t = 0.5)]
    pub(crate) warmup: f64,
    /// Process ids of the cluster's nodes on this host. Their processor time is reported
    #[arg(long, value_name = "PID,PID", value_delimiter = ',')]
    pub(crate) servers: Vec<u32>,
}

impl OnClusterArgs {
    fn on(self) -> OnCluster {
        OnCluster {
            addresses: self.cluster,
            target: self.node.map_or(Target::Leader, |node| Target::Node(NodeId(node))),
            partition: PartitionId(self.partition),
            seconds: self.seconds,
            warm_seconds: self.warmup,
            servers: self.servers,
        }
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct TailsArgs {
    #[command(flatten)]
    pub(crate) on: OnClusterArgs,
    /// Number of tails
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=4000))]
    pub(crate) tails: u32,
    /// Records appended per second
    #[arg(long, value_name = "R", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(crate) rate: u32,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

fn tails(args: TailsArgs) -> Result<Exit, Failure> {
    let options = TailOptions { on: args.on.on(), tails: args.tails, rate: args.rate };
    let report = tidelog_bench::tails(&options).map_err(Failure::failed)?;
    let mut out = Printer::new();
    match args.output.output {
        Output::Json => out.object(&report)?,
        Output::Text => {
            let delay = &report.delay_us;
            out.line(format_args!(
                "{} records/s to all tails; delay p50 {} us, p99 {} us, at most {} us; {} errors; servers {} us of processor for each record and tail",
                report.records_per_s, delay.p50, delay.p99, delay.max, report.errors, report.cpu_servers_us_per_record
            ))?;
        }
    }
    out.flush()?;
    match report.first_error {
        Some(error) => Err(Failure::failed(format!("some requests failed, the first with: {error}"))),
        None => Ok(Exit::Done),
    }
}

/// How fresh the reads are.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub(crate) enum ReadLevel {
    /// Everything that was acknowledged before the read
    Linearizable,
    /// Like linearizable, but relying on the leader's lease
    Lease,
    /// Everything that was acknowledged longer ago than --max-staleness
    Stale,
    /// The record itself, by its token
    Session,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ReadArgs {
    #[command(flatten)]
    pub(crate) on: OnClusterArgs,
    /// How fresh the reads are
    #[arg(long, value_enum, default_value = "linearizable")]
    pub(crate) level: ReadLevel,
    /// With --level stale: the staleness that is allowed
    #[arg(long, value_name = "D", default_value = "1s", value_parser = flag::duration)]
    pub(crate) max_staleness: Duration,
    /// Number of readers
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub(crate) closed: u32,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

fn read(args: ReadArgs) -> Result<Exit, Failure> {
    let options = ReadOptions {
        on: args.on.on(),
        freshness: match args.level {
            ReadLevel::Linearizable => Freshness::Linearizable,
            ReadLevel::Lease => Freshness::Lease,
            ReadLevel::Stale => Freshness::Stale(args.max_staleness),
            ReadLevel::Session => Freshness::Session,
        },
        readers: args.closed,
    };
    let report = tidelog_bench::read(&options).map_err(Failure::failed)?;
    let mut out = Printer::new();
    match args.output.output {
        Output::Json => out.object(&report)?,
        Output::Text => {
            let latency = &report.latency_us;
            out.line(format_args!(
                "{} reads/s; latency p50 {} us, p99 {} us, at most {} us; {} errors; servers {} us of processor for each read",
                report.reads_per_s,
                latency.p50,
                latency.p99,
                latency.max,
                report.errors,
                report.cpu_servers_us_per_read
            ))?;
        }
    }
    out.flush()?;
    match report.first_error {
        Some(error) => Err(Failure::failed(format!("some reads failed, the first with: {error}"))),
        None => Ok(Exit::Done),
    }
}

/// The baselines: other ways to write the same batches.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub(crate) enum BaselineName {
    /// io_uring without any log: the lower bound for every engine
    Raw,
    /// Blocking system calls
    Blocking,
    /// The glommio executor (needs a build with --features baselines)
    Glommio,
    /// The tokio-uring executor (needs a build with --features baselines)
    TokioUring,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub(crate) enum Sync {
    /// One write with RWF_DSYNC
    Dsync,
    /// Write, then fdatasync
    Fdatasync,
}

#[derive(Debug, clap::Args)]
pub(crate) struct AppendArgs {
    /// Addresses of the nodes of a running cluster, separated by commas
    #[arg(long, value_name = "A,B,C", value_delimiter = ',', required_unless_present = "dir", value_parser = flag::address)]
    pub(crate) cluster: Vec<Address>,
    /// Measure a node inside this process, with its data in a new directory below this one. With --cluster: a
    /// directory on the disk of the nodes, if they run on this host, to measure the bare disk as well
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// Run the node on the thread of the load generator, to measure the engine without the hand-off between threads
    #[arg(long, conflicts_with_all = ["cluster", "baseline"])]
    pub(crate) inline: bool,
    /// With --closed: each writer is a thread of its own. Default: all writers are futures on one thread
    #[arg(long, requires_all = ["dir", "closed"], conflicts_with_all = ["cluster", "baseline", "inline"])]
    pub(crate) threads: bool,
    /// Use a request queue, which returns answers in bulk, instead of a future for each record
    #[arg(long, requires = "dir", conflicts_with_all = ["cluster", "baseline", "inline", "threads"])]
    pub(crate) queue: bool,
    /// Do not measure Tidelog, but another way to write the same batches
    #[arg(long, value_name = "NAME", value_enum, conflicts_with = "cluster")]
    pub(crate) baseline: Option<BaselineName>,
    /// Size of each record's payload
    #[arg(long, value_name = "BYTES", default_value = "1KiB", value_parser = flag::bytes)]
    pub(crate) payload: u64,
    /// Open loop: records sent per second
    #[arg(long, value_name = "R", default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) rate: u64,
    /// Closed loop: number of writers. Each waits for the answer to its record before it sends the next, and
    /// with --cluster has its own connection
    #[arg(long, value_name = "N", conflicts_with_all = ["rate", "pipelined"], value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub(crate) closed: Option<u32>,
    /// Pipelined load: number of records in flight, over few connections
    #[arg(long, value_name = "N", conflicts_with = "rate", requires = "cluster", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub(crate) pipelined: Option<u32>,
    /// Connections to each node. Default: one for each writer with --closed, otherwise 4
    #[arg(long, value_name = "N", requires = "cluster", value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub(crate) connections: Option<u32>,
    /// Measured time of all rounds together, in seconds
    #[arg(long, value_name = "S", default_value_t = 10.0)]
    pub(crate) seconds: f64,
    /// Time before the measurement in each round, in seconds
    #[arg(long, value_name = "S", default_value_t = 1.0)]
    pub(crate) warmup: f64,
    /// Number of rounds. Each measures the load and then the bare disk
    #[arg(long, value_name = "N", default_value_t = 3)]
    pub(crate) rounds: u32,
    /// Do not measure the bare disk
    #[arg(long)]
    pub(crate) no_device: bool,
    /// Number of partitions over which the records are spread
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=65_536))]
    pub(crate) partitions: u64,
    /// Shards of the node in this process. Give it at least as many partitions
    #[arg(long, value_name = "N", conflicts_with = "cluster", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub(crate) shards: Option<u32>,
    /// Configuration profiles of the node in this process; later ones override earlier ones
    #[arg(long, value_name = "A,B", value_delimiter = ',', conflicts_with = "cluster")]
    pub(crate) profile: Vec<String>,
    /// Size of a WAL segment. If the whole run fits into one, the preparation of new segments does not disturb the
    /// figures
    #[arg(long, value_name = "BYTES", value_parser = flag::bytes, conflicts_with = "cluster")]
    pub(crate) segment_size: Option<u64>,
    /// Use blocking system calls instead of io_uring
    #[arg(long, conflicts_with = "cluster")]
    pub(crate) blocking: bool,
    /// Method that makes writes durable. Default: that of the profile
    #[arg(long, value_enum, conflicts_with = "cluster")]
    pub(crate) sync: Option<Sync>,
    /// With --baseline raw: number of batches in flight
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub(crate) depth: usize,
    /// Process ids of the cluster's nodes on this host. Their processor time is reported
    #[arg(long, value_name = "PID,PID", value_delimiter = ',', requires = "cluster")]
    pub(crate) servers: Vec<u32>,
    /// Name of this measurement in the report
    #[arg(long, value_name = "NAME")]
    pub(crate) label: Option<String>,
    /// Write the latencies to this file, as an HdrHistogram log
    #[arg(long, value_name = "FILE")]
    pub(crate) latency_log: Option<PathBuf>,
    /// Print one line, in the form used to compare several engines
    #[arg(long)]
    pub(crate) peers: bool,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

pub(crate) fn run(command: Command) -> Result<Exit, Failure> {
    let args = match command {
        Command::Append(args) => args,
        Command::Read(args) => return read(args),
        Command::Tails(args) => return tails(args),
    };
    let (output, peers) = (args.output.output, args.peers);
    if let Some(dir) = &args.dir {
        interrupted::leave_nothing_in(dir.clone())?;
    }
    let report = tidelog_bench::append(&options(args)?).map_err(|error| match error {
        BenchError::Options(_) => Failure::usage(error),
        error => Failure::failed(error),
    })?;
    let mut out = Printer::new();
    match output {
        _ if peers => out.line(report.to_peers_json())?,
        Output::Json => out.line(report.to_json())?,
        Output::Text => out.line(&report)?,
    }
    out.flush()?;
    match report.shortfall() {
        Some(why) => {
            Err(Failure::failed(why).advise("offer less with --rate, or see what is possible with --closed"))
        }
        None => Ok(Exit::Done),
    }
}

fn options(args: AppendArgs) -> Result<AppendOptions, Failure> {
    let connections = args.connections.or(args.pipelined.map(|_| 4));
    let subject = if !args.cluster.is_empty() {
        Subject::Cluster { addresses: args.cluster, connections, servers: args.servers }
    } else if let Some(name) = args.baseline {
        let which = match name {
            BaselineName::Raw => Baseline::Raw,
            BaselineName::Blocking => Baseline::Blocking,
            BaselineName::Glommio => Baseline::Glommio,
            BaselineName::TokioUring => Baseline::TokioUring,
        };
        Subject::Baseline { which, depth: args.depth }
    } else if args.inline {
        Subject::Inline
    } else if args.queue {
        Subject::Queue
    } else if args.threads {
        Subject::Threads
    } else {
        Subject::Engine
    };
    let pace = match args.closed.or(args.pipelined) {
        Some(writers) => Pace::Closed { writers },
        None => {
            Pace::Open { per_second: args.rate as f64, spacing: Spacing::Poisson, in_flight_max: 1 << 16 }
        }
    };
    let defaults = AppendOptions::new(subject, args.dir);
    Ok(AppendOptions {
        pace,
        payload_bytes: usize::try_from(args.payload).map_err(Failure::usage)?,
        seconds: args.seconds,
        warm_seconds: args.warmup,
        rounds: args.rounds,
        device_cell: if args.no_device { None } else { defaults.device_cell },
        profiles: args.profile,
        partitions: args.partitions,
        shards: args.shards,
        segment_bytes: args.segment_size,
        back_end: args.blocking.then_some(BackEnd::Blocking),
        sync: args.sync.map(|sync| match sync {
            Sync::Dsync => SyncMode::Dsync,
            Sync::Fdatasync => SyncMode::Fdatasync,
        }),
        label: args.label,
        latency_log: args.latency_log,
        ..defaults
    })
}
