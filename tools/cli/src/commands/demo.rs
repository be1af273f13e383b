//! `tidelog demo`: runs a cluster on this machine, kills its leader, and compares all copies.
//!
//! The nodes are processes of this program on loopback, with real data directories. The demo creates a log, and writes
//! to it under open-loop load. The leader gets SIGKILL half-way. The verdict compares the clients' own list ([`ledger`]) with
//! the answers of each node from its own log, and with the files after the nodes have stopped.

mod check;
mod drive;
mod ledger;
mod lines;
mod report;
mod tour;
mod writers;

use crate::disk_space::DiskSpace;
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::interrupted;
use crate::logging;
use crate::output::{Output, OutputArgs, count};
use crate::own_nodes;
use crate::preflight::Preflight;
use std::path::PathBuf;
use std::time::Duration;
use tidelog::LogOptions;
use tidelog::config::Config;
use tidelog_launcher::{LocalCluster, Shape};
use tidelog_net::{Client, ClientOptions};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog demo
  tidelog demo --seconds 60 --rate 20000 --payload 1KiB --report report
  tidelog demo --tour --tls
  tidelog demo --input /etc/os-release

Exit code 1 if an acknowledged record is missing, changed, doubled or out of order on any node, or if less than 90 % \
of the records offered outside the fail-over were acknowledged.";

/// The default number of records offered per second.
const RATE: u64 = 2000;
/// The name of the log.
const LOG: &str = "demo";
/// Partitions of the log under load, unless the nodes have more shards.
const PARTITIONS: u32 = 3;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of nodes, each a process of its own
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=9))]
    pub(crate) nodes: u64,
    /// Shards of each node
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=16))]
    pub(crate) shards: u32,
    /// Duration of the load, in seconds. Default with --tour: 110, plus the time of its steps
    #[arg(default_value_if("tour", "true", "110"))]
    #[arg(long, value_name = "S", default_value_t = 20, value_parser = clap::value_parser!(u64).range(4..=86_400))]
    pub(crate) seconds: u64,
    /// Records offered per second, 2000 by default
    #[arg(long, value_name = "R", value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub(crate) rate: Option<u64>,
    /// Size of each record's payload
    #[arg(long, value_name = "BYTES", default_value = "1KiB", value_parser = flag::bytes)]
    pub(crate) payload: u64,
    /// Append the lines of this file, and compare the copy on each node with it by a hash
    #[arg(long, value_name = "FILE", conflicts_with_all = ["rate", "payload", "seconds"])]
    pub(crate) input: Option<PathBuf>,
    /// Directory for the data of the nodes, which must be empty or not exist; it is kept. Default: a
    /// temporary directory, which is removed after a success
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// Directory for report.html and the other files of the report. Default: a temporary directory
    #[arg(long, value_name = "DIR")]
    pub(crate) report: Option<PathBuf>,
    /// Profiles of the nodes: names, or files such as the one that `tidelog tune` writes
    #[arg(long, value_name = "A,B", value_delimiter = ',', default_value = "laptop,balanced")]
    pub(crate) profile: Vec<String>,
    /// Use TLS with certificates on every connection
    #[arg(long)]
    pub(crate) tls: bool,
    /// Do not kill the leader half-way
    #[arg(long)]
    pub(crate) no_kill: bool,
    /// Run a two-minute tour under load, using an operator's commands: a leader is killed, a node joins, one is
    /// drained, and one loses its disk and is replaced
    #[arg(long, conflicts_with_all = ["input", "no_kill", "nodes", "shards"])]
    pub(crate) tour: bool,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

/// Prints human-readable progress, unless the output is JSON.
pub(crate) struct ProgressPrinter {
    quiet: bool,
}

impl ProgressPrinter {
    pub(crate) fn say(&self, line: impl AsRef<str>) {
        use std::io::Write;
        if !self.quiet {
            let mut out = std::io::stdout().lock();
            // A reader that went away does not stop the run; the exit code still tells.
            let _ = writeln!(out, "{}", line.as_ref()).and_then(|()| out.flush());
        }
    }
}

pub(crate) fn run(args: Args) -> Result<Exit, Failure> {
    if args.payload > tidelog_types::limits::PAYLOAD_BYTES_MAX as u64 {
        return Err(Failure::usage(format!("--payload {} is over the limit of 2 MiB", args.payload)));
    }
    // Read the input first, so that a missing file starts no nodes.
    let source = args.input.as_deref().map(lines::Source::read).transpose()?;
    let talk = ProgressPrinter { quiet: args.output.output == Output::Json };
    let base = std::env::temp_dir().join(format!("tidelog-demo-{}", std::process::id()));
    let dir = args.dir.clone().unwrap_or_else(|| base.join("data"));
    let report_dir = args.report.clone().unwrap_or_else(|| base.join("report"));
    let mut profiled = Config::single(&dir);
    let profiles = apply_profiles(&mut profiled, &args.profile)?;
    if std::fs::read_dir(&dir).is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(Failure::usage(format!("{} is not empty", dir.display()))
            .advise("name another --dir, or empty it"));
    }
    report::check_replaceable(&report_dir)?;
    let shards = args.nodes * u64::from(args.shards);
    if let Some(refusal) = DiskSpace::of(&profiled).ok().and_then(|space| space.refusal_of_several(shards)) {
        return Err(Failure::failed(refusal).advise("make room, or name another --dir"));
    }
    register_clean_up(base.clone())?;
    for path in [&dir, &report_dir] {
        std::fs::create_dir_all(path)
            .map_err(|e| Failure::failed(format!("cannot create {}: {e}", path.display())))?;
    }
    if tidelog_io::IS_DEV_BUILD {
        talk.say("This build is only partly optimised, so it is several times slower than a release.");
        talk.say("To measure speed, run `cargo run --release -- bench suite --dir .`\n");
    }
    talk.say("the host");
    let preflight = Preflight::measure(&dir, &profiled).map_err(Failure::failed)?;
    preflight.lines().iter().for_each(|line| talk.say(format!("  {line}")));

    let partitions = if args.input.is_some() { 1 } else { PARTITIONS.max(args.shards) };
    talk.say(format!(
        "\n{}{}, the log `{LOG}` with {}, replicated to every node{}",
        if args.nodes == 1 { "1 node process".to_owned() } else { format!("{} node processes", args.nodes) },
        if args.shards == 1 { String::new() } else { format!(" of {} shards", args.shards) },
        count(partitions.into(), "partition"),
        if args.tls { ", over TLS" } else { "" }
    ));
    let addresses = own_nodes::free_addresses(args.nodes, args.shards).map_err(Failure::failed)?;
    let shape =
        own_nodes::shape("demo", addresses.clone(), args.shards, args.nodes).map_err(Failure::failed)?;
    let mut cluster = LocalCluster::prepare(&dir, Shape { profiles, ..shape }).map_err(Failure::failed)?;
    let tls = args.tls.then(|| super::certificates::create(&cluster)).transpose()?;
    cluster.start_stopped().map_err(Failure::failed)?;
    let config = Config::load(cluster.config_path(1))?;
    let options = ClientOptions::new(addresses).timeout(writers::TIMEOUT);
    let options = super::pki::secure(options, tls.clone())?;
    let client = Client::connect(options.in_flight_bytes_max(1 << 30)).map_err(Failure::failed)?;
    let options = LogOptions::until_trimmed().partitions(partitions).replicas(args.nodes as u32);
    let log = client.cluster().create_log(LOG, options).wait();
    let log = log.map_err(|error| Failure::failed(format!("cannot create the log {LOG}: {error}")))?;
    let subject = check::DemoLog { client, log, shards: args.shards };
    let rate = args.rate.unwrap_or(if args.tour { RATE / 4 } else { RATE });
    let outcome = match &source {
        _ if args.tour => tour::run(&args, rate, tls, &subject, &mut cluster, &talk),
        Some(source) => lines::run(&args, source, &subject, &mut cluster, &talk),
        None => drive::run(&args, rate, &subject, &mut cluster, &talk),
    }?;
    let json = report::write(&report_dir, &outcome, load_of(&args, rate, partitions), &preflight, &config)?;
    report::show(&outcome, (&report_dir, &json), args.output.output, &talk)?;
    if outcome.is_good() && args.dir.is_none() {
        drop(cluster);
        std::fs::remove_dir_all(&dir)
            .map_err(|e| Failure::failed(format!("cannot remove {}: {e}", dir.display())))?;
        // With --report, the temporary directory is empty now. Otherwise it has the report, and this call fails.
        let _ = std::fs::remove_dir(&base);
    } else {
        talk.say(format!("data     {}", dir.display()));
    }
    Ok(if outcome.is_good() { Exit::Done } else { Exit::Failed })
}

/// Applies the profiles. Returns their names for the nodes' configurations, which lie in another directory.
fn apply_profiles(config: &mut Config, profiles: &[String]) -> Result<Vec<String>, Failure> {
    let apply = |name: &String| {
        config.apply_profile(name).map_err(|error| Failure::usage(error.to_string()))?;
        if tidelog::config::PROFILES.iter().any(|profile| profile.name == name) {
            return Ok(name.clone());
        }
        Ok(std::path::absolute(name).map_err(Failure::failed)?.display().to_string())
    };
    profiles.iter().map(apply).collect()
}

/// Describes the load for the report. The lines of a file have no fixed size and no schedule.
fn load_of(args: &Args, rate: u64, partitions: u32) -> tidelog_runner::Shape {
    let mut load = tidelog_runner::Shape {
        partitions: partitions.into(),
        nodes: Some(args.nodes as u32),
        ..Default::default()
    };
    if args.input.is_some() {
        (load.mode, load.writers) = ("closed".into(), Some(lines::IN_FLIGHT as u32));
    } else {
        (load.mode, load.offered_per_s) = ("open".into(), Some(rate as f64));
        load.payload_bytes = (args.payload as usize).max(ledger::PAYLOAD_BYTES_MIN);
    }
    load
}

/// Installs an interruption handler that kills the nodes and removes the temporary directory. A directory named by
/// --dir or --report stays.
fn register_clean_up(base: PathBuf) -> Result<(), Failure> {
    interrupted::on_interruption(move || {
        tidelog_launcher::kill_all();
        let removed = interrupted::remove(&base);
        logging::say("error: interrupted before the end, so the result is not known");
        if let Err(error) = removed {
            logging::say(&format!("  next: remove {}: {error}", base.display()));
        }
        Exit::Failed
    })
}

/// Blocks this thread, which has nothing else to do meanwhile.
pub(crate) fn pause(time: Duration) {
    std::thread::park_timeout(time);
}
