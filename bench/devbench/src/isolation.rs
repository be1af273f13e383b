//! The latency of a modest client beside each flood of a hostile one.
//!
//! Two equal clusters run on this host, each with a modest client, and one gets the flood. For the other cluster, the flood and
//! its nodes are unrelated processes that are exactly as busy. So the ratio of the two leaves out the host's own contention.

mod floods;

use crate::Failure;
use crate::output::OutputArgs;
use clap::ValueEnum;
use floods::Flood;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tidelog::{Log, LogOptions};
use tidelog_launcher::{LocalCluster, Shape, free_address};
use tidelog_metadata::{AccountChange, Grant, Right};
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
const APPEND_EVERY: Duration = Duration::from_millis(2);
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
    /// The program that runs the nodes. Default: the tidelog in the directory of this executable
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
    #[command(flatten)]
    output: OutputArgs,
}

/// The result of one flood.
#[derive(serde::Serialize)]
struct FloodResult {
    flood: String,
    answered_per_second: f64,
    p99_us: f64,
    unrelated_p99_us: f64,
    ratio: f64,
    /// In all rounds, of the consistent core and the modest client's log.
    elections: u64,
}

/// A client, and the log that it owns.
struct Tenant {
    options: ClientOptions,
    client: Client,
    log: Log,
}

/// A cluster with two tenants.
struct Arena {
    admin: Client,
    modest: Tenant,
    hostile: Tenant,
    nodes: LocalCluster,
}

/// Makes a node create its data directory, and stop when this process ends for any reason.
fn adjust_node_command(command: &mut Command) {
    command.arg("--until-stdin-closes").stdin(Stdio::piped());
    // The environment may have the settings of another node, such as its data directory.
    for variable in tidelog::config::Environment::of_process().names() {
        command.env_remove(variable);
    }
    command.env("TIDELOG_NODE_CREATE", "true");
}

impl Arena {
    fn start(program: &Path, dir: &Path) -> Result<Arena, Failure> {
        let addresses = Vec::from_iter((0..NODES).map(|_| free_address()));
        let shape = Shape {
            program: program.into(),
            adjust: adjust_node_command,
            name: "isolation".into(),
            addresses: addresses.clone(),
            profiles: vec!["laptop".into()],
            node_lines: "shards = 1\n".into(),
            // Leaders are not balanced, because a transfer would count as an election.
            cluster_lines: format!(
                "partitions = 1\nreplication = {NODES}\n[replication]\nbalance_after = \"0s\"\n"
            ),
        };
        let mut nodes = LocalCluster::prepare(dir, shape)?;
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
            Ok::<_, Failure>((Client::connect(options.clone())?, options))
        };
        let (admin, _) = connect("admin")?;
        nodes.start_stopped()?;
        let tenant = |name: &str| {
            use Right::*;
            let grants = [ReadLogs, AppendLogs, OwnLogs, ReadKeys, WriteKeys, WriteResources]
                .map(|it| Grant::prefix(it, name));
            let grants = AccountChange::Grant([&grants[..], &[Grant::prefix(Observe, "")]].concat());
            admin.consistent_core().change_account(name, grants).wait()?;
            // Each node leads one partition, so the creation ends only when all have the grants.
            let shape = LogOptions::until_trimmed().retention_bytes(32 << 20).partitions(NODES as u32);
            admin.cluster().create_log(name, shape).wait()?;
            let (client, options) = connect(name)?;
            let log = client.cluster().open_log(name).wait()?;
            Ok::<_, Failure>(Tenant { options, client, log })
        };
        Ok(Arena { modest: tenant("modest")?, hostile: tenant(floods::NAME)?, admin, nodes })
    }

    /// Appends at a fixed rate, and returns the p99 in microseconds from the intended times.
    fn p99(&self, time: Duration) -> Result<f64, Failure> {
        let Tenant { client, log, .. } = &self.modest;
        let (mut queue, mut done, mut latencies) =
            (client.request_queue(1 << 14), Vec::new(), Latencies::new(time));
        let (start, mut sent) = (clock::now(), 0);
        let (due, measured) = (|n: u64| start.after(APPEND_EVERY * n as u32), start.after(WARM_UP));
        latencies.begin(measured, clock::wall());
        loop {
            let next = Some(due(sent)).filter(|at| *at < measured.after(time));
            if next.is_some_and(|at| at <= clock::now()) {
                queue.append(&log.partition((sent % NODES) as u32), sent, vec![7; 1024])?;
                sent += 1;
                continue;
            }
            match (queue.in_flight(), next.map(|at| at.since(clock::now()))) {
                (0, None) => return Ok(latencies.summary().p99),
                (0, Some(left)) => std::thread::park_timeout(left),
                (_, left) => queue.wait(left, &mut done),
            }
            for append in done.drain(..).filter(|append| due(append.tag) >= measured) {
                append.outcome.map_err(|error| format!("the modest client was not served: {error}"))?;
                latencies.record(clock::now(), clock::now().nanos_since(due(append.tag)), 1);
            }
        }
    }

    /// A sum of generations, which each election raises.
    fn generations(&self) -> Result<u64, Failure> {
        let status = self.admin.status(Target::Node(NodeId(1))).wait()?;
        let counted =
            status.partitions.iter().filter(|it| it.partition == PartitionId::CORE || it.log == "modest");
        Ok(counted.map(|it| it.generation.get()).sum())
    }

    /// Floods this cluster for some rounds.
    fn measure(&self, unrelated: &Arena, flood: Flood, args: &Args) -> Result<FloodResult, Failure> {
        flood.prepare(&self.hostile)?;
        let (time, stop, before) =
            (Duration::from_secs(args.seconds), AtomicBool::new(false), self.generations()?);
        let began = clock::now();
        let (rounds, answered) = std::thread::scope(|scope| {
            let flooding = scope.spawn(|| flood.run(&self.hostile, &stop));
            let round = |_| {
                let [own, other] = [self, unrelated]
                    .map(|it| scope.spawn(move || it.p99(time)))
                    .map(|it| it.join().expect("it does not panic"));
                Ok((own?, other?))
            };
            let rounds: Result<Vec<_>, Failure> = (0..args.rounds).map(round).collect();
            stop.store(true, Ordering::Relaxed);
            let seconds = clock::now().since(began).as_secs_f64();
            (rounds, flooding.join().expect("it does not panic").map(|count| count as f64 / seconds))
        });
        let mut rounds = rounds?;
        rounds.sort_by(|a, b| (a.0 / a.1).total_cmp(&(b.0 / b.1)));
        let (p99_us, unrelated_p99_us) = rounds[rounds.len() / 2];
        Ok(FloodResult {
            flood: flood.to_possible_value().expect("no flood is hidden").get_name().into(),
            answered_per_second: answered?,
            p99_us,
            unrelated_p99_us,
            ratio: p99_us / unrelated_p99_us,
            elections: self.generations()?.saturating_sub(before),
        })
    }
}

fn measure_all(dir: &Path, args: &Args) -> Result<Vec<FloodResult>, Failure> {
    let program = match &args.program {
        Some(program) => program.clone(),
        None => std::env::current_exe()?.with_file_name("tidelog"),
    };
    let floods = if args.flood.is_empty() { Flood::value_variants() } else { &args.flood };
    let mut flooded = Arena::start(&program, &dir.join("flooded"))?;
    let unrelated = Arena::start(&program, &dir.join("unrelated"))?;
    let measure = |(flood, number): (&Flood, usize)| {
        let result = flooded.measure(&unrelated, *flood, args)?;
        eprintln!("{number}/{} {}: {:.2}", floods.len(), result.flood, result.ratio);
        Ok(result)
    };
    let results = floods.iter().zip(1..).map(measure).collect();
    flooded.nodes.take_ended().map_or(results, |(_, error)| Err(error.into()))
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    crate::clean_up_on_interrupt(&args.dir)?;
    let work_dir = WorkDir::new(&std::path::absolute(&args.dir)?, 0)?;
    let results = measure_all(work_dir.path(), args)?;
    let row = |it: &FloodResult| {
        let [own, unrelated, ratio] =
            [it.p99_us / 1e3, it.unrelated_p99_us / 1e3, it.ratio].map(|it| format!("{it:.2}"));
        let answers = format!("{:.0}", it.answered_per_second);
        [it.flood.clone(), answers, own, unrelated, ratio, it.elections.to_string()]
    };
    let head = ["FLOOD", "ANSWERS/S", "P99 MS", "UNRELATED MS", "RATIO", "ELECTIONS"];
    Ok(args.output.print(&results, head, row)?)
}
