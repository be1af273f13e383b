//! Tenant isolation: the latency of a well-behaved client while a hostile client floods the cluster with requests.
//!
//! Two identical clusters run on this host, each with a well-behaved client, and only one is flooded. For the other
//! (*unrelated*) cluster, the flood and the flooded nodes are just processes that load the host, as much as they do for
//! the flooded cluster. The ratio of the two latencies therefore excludes contention on the host itself.

mod floods;

use crate::BoxError;
use crate::output::OutputArgs;
use clap::ValueEnum;
use floods::Flood;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tidelog::{Log, LogOptions};
use tidelog_launcher::{ClusterSpec, LocalCluster, free_address};
use tidelog_metadata::{AccountChange, Grant, PermissionKind};
use tidelog_net::reads::Target;
use tidelog_net::{Client, ClientOptions};
use tidelog_runner::latency::Latencies;
use tidelog_runner::{WorkDir, clock};
use tidelog_tls::{Authority, Credentials, Files};
use tidelog_types::{NodeId, PartitionId, Principal};

pub(crate) const EXAMPLES: &str = "Examples:
  cargo xtask devbench isolation --dir .
  cargo xtask devbench isolation --dir . --flood reads,handshakes --rounds 5

The run starts two clusters of three nodes with TLS and without quotas. A client appends 500 records a second to each, and \
another client floods one of them. The ratio of the two p99 shows what the flood costs beyond the load on the host.";

const NODES: u64 = 3;
/// The name of the well-behaved client and of its log.
const WELL_BEHAVED_NAME: &str = "modest";
const APPEND_INTERVAL: Duration = Duration::from_millis(2);
const WARM_UP: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(30);
/// Certificates are valid for this long before and after they are issued.
const VALIDITY: Duration = Duration::from_secs(365 * 24 * 3600);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Write into a new directory below this one
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Run only these floods. Default: all
    #[arg(long, value_name = "A,B", value_delimiter = ',')]
    flood: Vec<Flood>,
    /// Measured seconds of each round
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Rounds of each flood. The result is the round with the median ratio
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=1000))]
    rounds: u64,
    /// The executable that runs the nodes. Default: the tidelog in the directory of this executable
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
    #[command(flatten)]
    output: OutputArgs,
}

/// The result of one flood.
#[derive(serde::Serialize)]
struct FloodResult {
    flood: String,
    /// The rate at which the hostile client got responses.
    answered_per_second: f64,
    /// The well-behaved client's p99 latency in the flooded cluster.
    p99_us: f64,
    unrelated_p99_us: f64,
    ratio: f64,
    /// The number of elections over all rounds, in the well-behaved client's log and in the consistent core (the Raft
    /// group that stores the cluster's metadata).
    elections: u64,
}

/// A client, and the log that it owns.
struct Tenant {
    options: ClientOptions,
    client: Client,
    log: Log,
}

/// A cluster with two tenants.
struct TenantCluster {
    admin: Client,
    well_behaved: Tenant,
    hostile: Tenant,
    nodes: LocalCluster,
}

/// Makes a node create its data directory, and stop when this process ends for any reason.
fn adjust_node_command(command: &mut Command) {
    command.arg("--until-stdin-closes").stdin(Stdio::piped());
    // The environment may contain the settings of another node, such as its data directory.
    for variable in tidelog::config::Environment::from_process().names() {
        command.env_remove(variable);
    }
    command.env("TIDELOG_NODE_CREATE", "true");
}

impl TenantCluster {
    fn start(program: &Path, dir: &Path) -> Result<TenantCluster, BoxError> {
        let addresses = Vec::from_iter((0..NODES).map(|_| free_address()));
        let spec = ClusterSpec {
            program: program.into(),
            customize_command: adjust_node_command,
            name: "isolation".into(),
            addresses: addresses.clone(),
            profiles: vec!["laptop".into()],
            node_lines: "shards = 1\n".into(),
            // Leader balancing is off, because a transfer would count as an election.
            cluster_lines: format!(
                "partitions = 1\nreplication = {NODES}\n[replication]\nbalance_after = \"0s\"\n"
            ),
        };
        let mut nodes = LocalCluster::prepare(dir, spec)?;
        let (authority, now) = (Authority::create(&dir.join("pki"), "tidelog")?, clock::wall());
        let issue =
            |principal| authority.issue(&principal, &[], now.saturating_sub(VALIDITY)..now + VALIDITY);
        for node in nodes.nodes() {
            let Files { ca, certificate, key } = issue(Principal::Node(NodeId(node)))?;
            let paths = format!("ca = {ca:?}\ncertificate = {certificate:?}\nkey = {key:?}\n");
            nodes.add_section(node, &format!("[security]\nmode = \"tls\"\n{paths}"))?;
        }
        let connect = |name: &str| {
            let files = issue(Principal::Client(name.into()))?;
            let options =
                ClientOptions::new(addresses.clone()).timeout(TIMEOUT).tls(Credentials::load(files)?);
            Ok::<_, BoxError>((Client::connect(options.clone())?, options))
        };
        let (admin, _) = connect("admin")?;
        // No node has run yet, so this starts all of them.
        nodes.start_stopped()?;
        // Creates a client with a log of the same name. It has permissions on everything with that name as a prefix,
        // and may observe the whole cluster.
        let tenant = |name: &str| {
            use PermissionKind::*;
            let grants = [ReadLogs, AppendLogs, OwnLogs, ReadKeys, WriteKeys, WriteResources]
                .map(|permission| Grant::prefix(permission, name));
            let grants = AccountChange::Grant([&grants[..], &[Grant::prefix(Observe, "")]].concat());
            admin.consistent_core().change_account(name, grants).wait()?;
            // Each node leads one partition of the log, so its creation completes only when all nodes have also learned
            // the grants.
            let log_options = LogOptions::until_trimmed().retention_bytes(32 << 20).partitions(NODES as u32);
            admin.cluster().create_log(name, log_options).wait()?;
            let (client, options) = connect(name)?;
            let log = client.cluster().open_log(name).wait()?;
            Ok::<_, BoxError>(Tenant { options, client, log })
        };
        Ok(TenantCluster {
            well_behaved: tenant(WELL_BEHAVED_NAME)?,
            hostile: tenant(floods::NAME)?,
            admin,
            nodes,
        })
    }

    /// Appends at a fixed rate for `duration`, and returns the p99 latency in microseconds. Latency is measured from
    /// each append's scheduled time, which avoids coordinated omission.
    fn measure_p99_us(&self, duration: Duration) -> Result<f64, BoxError> {
        let Tenant { client, log, .. } = &self.well_behaved;
        let (mut queue, mut completions, mut latencies) =
            (client.request_queue(1 << 14), Vec::new(), Latencies::new(duration));
        let (start, mut sent_appends) = (clock::now(), 0);
        let (scheduled_at, measure_from) =
            (|n: u64| start.after(APPEND_INTERVAL * n as u32), start.after(WARM_UP));
        latencies.begin(measure_from, clock::wall());
        loop {
            let next_send_at =
                Some(scheduled_at(sent_appends)).filter(|time| *time < measure_from.after(duration));
            if next_send_at.is_some_and(|time| time <= clock::now()) {
                // The number of the append is its tag, from which its scheduled time is recomputed on completion.
                queue.append(&log.partition((sent_appends % NODES) as u32), sent_appends, vec![7; 1024])?;
                sent_appends += 1;
                continue;
            }
            match (queue.in_flight(), next_send_at.map(|time| time.since(clock::now()))) {
                (0, None) => return Ok(latencies.summary().p99),
                (0, Some(remaining)) => std::thread::park_timeout(remaining),
                (_, remaining) => queue.wait(remaining, &mut completions),
            }
            for append in completions.drain(..).filter(|append| scheduled_at(append.tag) >= measure_from) {
                append
                    .outcome
                    .map_err(|error| format!("an append of the well-behaved client failed: {error}"))?;
                latencies.record(clock::now(), clock::now().nanos_since(scheduled_at(append.tag)), 1);
            }
        }
    }

    /// Returns the sum of the generations (Raft terms) of the consistent core and of the partitions of the well-behaved
    /// client's log. Each election increases it.
    fn generation_sum(&self) -> Result<u64, BoxError> {
        let status = self.admin.status(Target::Node(NodeId(1))).wait()?;
        let partitions = status
            .partitions
            .iter()
            .filter(|it| it.partition == PartitionId::CORE || it.log == WELL_BEHAVED_NAME);
        Ok(partitions.map(|it| it.generation.get()).sum())
    }

    /// Floods this cluster for `args.rounds` rounds, and returns the round with the median latency ratio.
    fn measure(&self, unrelated: &TenantCluster, flood: Flood, args: &Args) -> Result<FloodResult, BoxError> {
        flood.prepare(&self.hostile)?;
        let (duration, stop, generations_before) =
            (Duration::from_secs(args.seconds), AtomicBool::new(false), self.generation_sum()?);
        let started_at = clock::now();
        let (rounds, responses_per_second) = std::thread::scope(|scope| {
            let flood_thread = scope.spawn(|| flood.run(&self.hostile, &stop));
            let round = |_| {
                let [flooded_p99, unrelated_p99] = [self, unrelated]
                    .map(|cluster| scope.spawn(move || cluster.measure_p99_us(duration)))
                    .map(|thread| thread.join().expect("the measuring thread does not panic"));
                Ok((flooded_p99?, unrelated_p99?))
            };
            let rounds: Result<Vec<_>, BoxError> = (0..args.rounds).map(round).collect();
            stop.store(true, Ordering::Relaxed);
            let seconds = clock::now().since(started_at).as_secs_f64();
            (
                rounds,
                flood_thread
                    .join()
                    .expect("the flood thread does not panic")
                    .map(|count| count as f64 / seconds),
            )
        });
        let mut rounds = rounds?;
        let ratio = |&(flooded_p99, unrelated_p99): &(f64, f64)| flooded_p99 / unrelated_p99;
        rounds.sort_by(|a, b| ratio(a).total_cmp(&ratio(b)));
        let (p99_us, unrelated_p99_us) = rounds[rounds.len() / 2];
        Ok(FloodResult {
            flood: flood
                .to_possible_value()
                .expect("every flood has a name on the command line")
                .get_name()
                .into(),
            answered_per_second: responses_per_second?,
            p99_us,
            unrelated_p99_us,
            ratio: p99_us / unrelated_p99_us,
            elections: self.generation_sum()?.saturating_sub(generations_before),
        })
    }
}

fn measure_all(dir: &Path, args: &Args) -> Result<Vec<FloodResult>, BoxError> {
    let program = match &args.program {
        Some(program) => program.clone(),
        None => std::env::current_exe()?.with_file_name("tidelog"),
    };
    let floods = if args.flood.is_empty() { Flood::value_variants() } else { &args.flood };
    let mut flooded = TenantCluster::start(&program, &dir.join("flooded"))?;
    let unrelated = TenantCluster::start(&program, &dir.join("unrelated"))?;
    let measure = |(flood, number): (&Flood, usize)| {
        let result = flooded.measure(&unrelated, *flood, args)?;
        eprintln!("{number}/{} {}: {:.2}", floods.len(), result.flood, result.ratio);
        Ok(result)
    };
    let results = floods.iter().zip(1..).map(measure).collect();
    // If a flooded node has exited, report that instead of the results.
    flooded.nodes.take_exited().map_or(results, |(_, error)| Err(error.into()))
}

pub(crate) fn run(args: &Args) -> Result<(), BoxError> {
    crate::clean_up_on_interrupt(&args.dir)?;
    let free_bytes_needed = 0;
    let work_dir = WorkDir::new(&std::path::absolute(&args.dir)?, free_bytes_needed)?;
    let results = measure_all(work_dir.path(), args)?;
    let row = |result: &FloodResult| {
        let [flooded, unrelated, ratio] = [result.p99_us / 1e3, result.unrelated_p99_us / 1e3, result.ratio]
            .map(|number| format!("{number:.2}"));
        let responses = format!("{:.0}", result.answered_per_second);
        [result.flood.clone(), responses, flooded, unrelated, ratio, result.elections.to_string()]
    };
    let header = ["FLOOD", "ANSWERS/S", "P99 MS", "UNRELATED MS", "RATIO", "ELECTIONS"];
    Ok(args.output.print(&results, header, row)?)
}
