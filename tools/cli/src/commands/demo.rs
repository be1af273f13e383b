//! `tidelog demo`: runs a cluster on this machine, kills its leader, and compares all replicas.
//!
//! The nodes are processes of this executable on the loopback interface, with real data directories. The demo creates a
//! log and writes to it under open-loop load (at a fixed rate, without waiting for responses), and the leader gets
//! SIGKILL halfway through. To validate the run, the clients' own record of their appends ([`ledger`]) is compared with
//! what each node reads from its local log, and with the files on disk after the nodes have stopped.

mod check;
mod disk_hang;
mod ledger;
mod load;
mod report;
mod writers;

use crate::disk_space::DiskSpace;
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::local_nodes;
use crate::logging;
use crate::output::{Output, OutputArgs, count};
use crate::preflight::Preflight;
use crate::signals;
use std::path::PathBuf;
use std::time::Duration;
use tidelog::LogOptions;
use tidelog::config::Config;
use tidelog_launcher::{ClusterSpec, LocalCluster};
use tidelog_net::{Client, ClientOptions};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog demo
  tidelog demo --seconds 60 --rate 20000 --payload 1KiB --report report
  tidelog demo --hang-disk
  tidelog demo --nodes 5 --tls

The demo starts a cluster on this machine, appends records at a fixed rate, and kills a leader with SIGKILL halfway \
through. It then compares every replica with the records that were acknowledged, and writes an HTML report.

With --hang-disk, the disk of a leader also hangs for a while, and the report shows the latency of the appends \
meanwhile. Hanging a real device would need root, so the hang is simulated: the node's I/O layer holds back all its \
file operations before they reach the kernel. The node has to detect the hang by itself.

It exits with 1 if an acknowledged record is missing, changed, duplicated or out of order on any node, if the \
cluster does not recover, or if less than 90% of the records sent outside the failover were acknowledged.";

/// The name of the log.
const LOG_NAME: &str = "demo";
/// The number of partitions of the log under load. It is raised to the number of shards per node if that is larger.
const PARTITIONS: u32 = 3;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of nodes, each in its own process. With fewer than 3, no leader is killed
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=9))]
    pub(crate) nodes: u64,
    /// Number of shards (event-loop threads, each with its own WAL) on each node
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=16), help_heading = "Advanced")]
    pub(crate) shards: u32,
    /// Duration of the load, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 20, value_parser = clap::value_parser!(u64).range(4..=86_400))]
    pub(crate) seconds: u64,
    /// Records to send per second
    #[arg(long, value_name = "N", default_value_t = 2000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub(crate) rate: u64,
    /// Size of each record's payload
    #[arg(long, value_name = "SIZE", default_value = "1KiB", value_parser = flag::bytes)]
    pub(crate) payload: u64,
    /// Keep the nodes' data in this directory, which must be empty or not exist. Default: a temporary directory, which
    /// is removed if the demo succeeds
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// Directory for report.html and the other files of the report. Default: a temporary directory
    #[arg(long, value_name = "DIR")]
    pub(crate) report: Option<PathBuf>,
    /// Profiles (sets of tuning settings) for the nodes, separated by commas: built-in names such as nvme, or
    /// profile files
    #[arg(
        long,
        value_name = "PROFILE,...",
        value_delimiter = ',',
        default_value = "laptop,balanced",
        help_heading = "Advanced"
    )]
    pub(crate) profile: Vec<String>,
    /// Use mTLS on every connection, with generated certificates
    #[arg(long)]
    pub(crate) tls: bool,
    /// Do not kill the leader
    #[arg(long)]
    pub(crate) no_kill: bool,
    /// Also simulate a hung disk on a leader, from a quarter to three eighths of the load's duration
    #[arg(long)]
    pub(crate) hang_disk: bool,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

/// Prints human-readable progress to stdout, unless the output is JSON.
pub(crate) struct ProgressPrinter {
    quiet: bool,
}

impl ProgressPrinter {
    pub(crate) fn println(&self, line: impl AsRef<str>) {
        use std::io::Write;
        if !self.quiet {
            let mut out = std::io::stdout().lock();
            // A closed stdout does not stop the run, because the exit code still reports the result.
            let _ = writeln!(out, "{}", line.as_ref()).and_then(|()| out.flush());
        }
    }
}

pub(crate) fn run(args: Args) -> Result<Exit, Failure> {
    if args.payload > tidelog_types::limits::PAYLOAD_BYTES_MAX as u64 {
        return Err(Failure::usage(format!(
            "--payload {} exceeds the maximum record size of 2 MiB",
            args.payload
        )));
    }
    if args.hang_disk && args.nodes < 3 {
        return Err(Failure::usage("--hang-disk needs at least 3 nodes, so that a quorum has working disks"));
    }
    let progress = ProgressPrinter { quiet: args.output.output == Output::Json };
    let temp_dir = std::env::temp_dir().join(format!("tidelog-demo-{}", std::process::id()));
    let dir = args.dir.clone().unwrap_or_else(|| temp_dir.join("data"));
    let report_dir = args.report.clone().unwrap_or_else(|| temp_dir.join("report"));
    let mut profile_config = Config::single(&dir);
    let profiles = apply_profiles(&mut profile_config, &args.profile)?;
    crate::old_directory::reject(&dir)?;
    if std::fs::read_dir(&dir).is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(Failure::usage(format!("{} is not empty", dir.display()))
            .advise("choose another --dir, or empty this one"));
    }
    report::check_replaceable(&report_dir)?;
    // Each shard has its own WAL, so it needs as much disk space as a node with one shard.
    let total_shards = args.nodes * u64::from(args.shards);
    if let Some(rejection) = DiskSpace::measure(&profile_config)
        .ok()
        .and_then(|space| space.rejection_reason_for_nodes(total_shards))
    {
        return Err(Failure::failed(rejection).advise("free some disk space, or choose another --dir"));
    }
    clean_up_on_interrupt(temp_dir.clone())?;
    for path in [&dir, &report_dir] {
        std::fs::create_dir_all(path)
            .map_err(|e| Failure::failed(format!("cannot create {}: {e}", path.display())))?;
    }
    if tidelog_io::IS_DEV_BUILD {
        progress
            .println("This build is only partly optimised, so it is several times slower than a release.");
        progress.println("To measure speed, run `cargo run --release -- bench append --dir .`\n");
    }
    progress.println("the host");
    let preflight = Preflight::measure(&dir, &profile_config).map_err(Failure::failed)?;
    preflight.lines().iter().for_each(|line| progress.println(format!("  {line}")));

    let partitions = PARTITIONS.max(args.shards);
    progress.println(format!(
        "\n{}{}, the log `{LOG_NAME}` with {}, replicated to every node{}",
        if args.nodes == 1 { "1 node process".to_owned() } else { format!("{} node processes", args.nodes) },
        if args.shards == 1 { String::new() } else { format!(" of {} shards", args.shards) },
        count(partitions.into(), "partition"),
        if args.tls { ", over TLS" } else { "" }
    ));
    let addresses = local_nodes::free_addresses(args.nodes, args.shards).map_err(Failure::failed)?;
    let mut spec =
        local_nodes::cluster_spec("demo", addresses.clone(), args.shards, /* replication */ args.nodes)
            .map_err(Failure::failed)?;
    if args.hang_disk {
        spec.customize_command = disk_hang::configure_command;
    }
    let mut cluster =
        LocalCluster::prepare(&dir, ClusterSpec { profiles, ..spec }).map_err(Failure::failed)?;
    let tls = args.tls.then(|| super::certificates::create(&cluster)).transpose()?;
    cluster.start_stopped().map_err(Failure::failed)?;
    // The report shows the configuration of node 1.
    let config = Config::load(cluster.config_path(1))?;
    let client_options = ClientOptions::new(addresses).timeout(writers::TIMEOUT);
    let client_options = super::pki::with_tls(client_options, tls)?;
    let client = Client::connect(client_options.in_flight_bytes_max(1 << 30)).map_err(Failure::failed)?;
    let log_options = LogOptions::until_trimmed().partitions(partitions).replicas(args.nodes as u32);
    let log = client.cluster().create_log(LOG_NAME, log_options).wait();
    let log = log.map_err(|error| Failure::failed(format!("cannot create the log {LOG_NAME}: {error}")))?;
    let demo_log = check::DemoLog { client, log, shards: args.shards };
    let outcome = load::run(&args, &demo_log, &mut cluster, &progress)?;
    let json = report::write(&report_dir, &outcome, describe_load(&args, partitions), &preflight, &config)?;
    report::print_summary(&outcome, (&report_dir, &json), args.output.output, &progress)?;
    if outcome.is_ok() && args.dir.is_none() {
        drop(cluster);
        std::fs::remove_dir_all(&dir)
            .map_err(|e| Failure::failed(format!("cannot remove {}: {e}", dir.display())))?;
        // With `--report`, the temporary directory is empty now. Otherwise it contains the report, so this call fails
        // and leaves it.
        let _ = std::fs::remove_dir(&temp_dir);
    } else {
        progress.println(format!("data     {}", dir.display()));
    }
    Ok(if outcome.is_ok() { Exit::Success } else { Exit::Failed })
}

/// Applies the profiles to `config`, and returns their names for the nodes' configurations. File paths are made
/// absolute, because those configurations are in another directory.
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

/// Describes the workload for the report.
fn describe_load(args: &Args, partitions: u32) -> tidelog_runner::Shape {
    tidelog_runner::Shape {
        mode: "open".into(),
        offered_per_s: Some(args.rate as f64),
        payload_bytes: (args.payload as usize).max(ledger::PAYLOAD_BYTES_MIN),
        partitions: partitions.into(),
        nodes: Some(args.nodes as u32),
        ..Default::default()
    }
}

/// Installs a signal handler that kills the nodes and removes the temporary directory. A directory given with `--dir`
/// or `--report` is left in place.
fn clean_up_on_interrupt(temp_dir: PathBuf) -> Result<(), Failure> {
    signals::on_interrupt(move || {
        tidelog_launcher::kill_all();
        let remove_result = signals::remove(&temp_dir);
        logging::eprint_line("error: interrupted before the end, so the demo has no result");
        if let Err(error) = remove_result {
            logging::eprint_line(&format!("  next: remove {} by hand ({error})", temp_dir.display()));
        }
        Exit::Failed
    })
}

/// Sleeps for `duration`. Blocking is fine, because this thread has nothing else to do.
pub(crate) fn pause(duration: Duration) {
    std::thread::park_timeout(duration);
}
