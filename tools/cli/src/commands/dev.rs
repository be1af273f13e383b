//! `tidelog dev`: a cluster on this machine that stays up.

use super::member::LOOK;
use crate::failure::{Exit, Failure};
use crate::output::{OutputArgs, count, ignore_broken_pipe};
use crate::roll_call::ClusterName;
use crate::{interrupted, logging, own_nodes};
use serde_json::json;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use tidelog::config::Config;
use tidelog::internal::{Options, directory};
use tidelog_io::{BackEnd, IoOptions, open_back_end};
use tidelog_launcher::LocalCluster;

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog dev
  tidelog dev --kafka
  tidelog dev -n 5 --dir five --port 7201

The cluster runs until Ctrl-C. The examples of the other commands work against it, from a second terminal. Each node is a \
process: kill one, and the others go on. With --dir, the same command starts the same cluster again.";

const NAME: &str = "dev";
/// The distance from a node's port to that of its metrics: from 7101 to 7180.
const ADMIN_PORT_OFFSET: u16 = 79;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of nodes
    #[arg(short, long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    nodes: u16,
    /// Keep configurations, data and logs here. Default: a temporary directory, which is removed at the end
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Port of node 1 on 127.0.0.1. The other nodes follow it. The metrics of a node are 79 ports higher
    #[arg(long, value_name = "PORT", default_value_t = 7101, value_parser = clap::value_parser!(u16).range(1..=65_000))]
    port: u16,
    /// Serve Kafka's clients too: node 1 on this port, and the other nodes on the following ones
    #[arg(long, value_name = "PORT", num_args = 0..=1, default_missing_value = "9092", value_parser = clap::value_parser!(u16).range(1..=65_000))]
    kafka: Option<u16>,
    #[command(flatten)]
    output: OutputArgs,
}

pub(crate) fn run(args: &Args) -> Result<Exit, Failure> {
    // The other nodes would wait for one that cannot listen.
    let kafka = args.kafka.into_iter().flat_map(|first| first..first + args.nodes);
    for port in
        (args.port..args.port + args.nodes).flat_map(|port| [port, port + ADMIN_PORT_OFFSET]).chain(kafka)
    {
        TcpListener::bind(("127.0.0.1", port)).map_err(|error| {
            Failure::failed(format!("cannot listen on 127.0.0.1:{port}: {error}"))
                .advise("stop the program that listens there, or give another --port or --kafka")
        })?;
    }
    let temporary = || std::env::temp_dir().join(format!("tidelog-dev-{:08x}", tidelog_io::random() as u32));
    let dir = std::path::absolute(args.dir.clone().unwrap_or_else(temporary)).map_err(Failure::usage)?;
    check_own(&dir, args.nodes)?;
    // After a failure the directory stays, because the error names a log in it.
    serve(args, &dir)?;
    let fate = match &args.dir {
        Some(dir) => format!("stays in {}", dir.display()),
        None => {
            interrupted::remove(&dir)
                .map_err(|e| Failure::failed(format!("cannot remove {}: {e}", dir.display())))?;
            "is removed".into()
        }
    };
    ignore_broken_pipe(
        args.output
            .print(&json!({ "event": "stopped" }), format!("the cluster has stopped, and its data {fate}")),
    )?;
    Ok(Exit::Done)
}

/// Refuses a directory whose files must not be overwritten.
fn check_own(dir: &Path, nodes: u16) -> Result<(), Failure> {
    if !dir.read_dir().is_ok_and(|mut entries| entries.next().is_some()) {
        return Ok(());
    }
    match first_node(dir).filter(|config| config.cluster.name == NAME) {
        None => {
            Err(Failure::usage(format!("{} is not empty, and `tidelog dev` did not write it", dir.display()))
                .advise("name another --dir"))
        }
        Some(config) if config.cluster.nodes.len() != usize::from(nodes) => {
            let had = config.cluster.nodes.len() as u64;
            Err(Failure::usage(format!("{} has a cluster of {}", dir.display(), count(had, "node")))
                .advise(format!("give --nodes {had}, or name another --dir")))
        }
        Some(config) => tidelog_io::check_unlocked(&config.node.data_dir).map_err(Failure::failed),
    }
}

/// The configuration of node 1, without the overrides of this process's environment.
fn first_node(dir: &Path) -> Option<Config> {
    Config::parse(&std::fs::read_to_string(dir.join("n1.toml")).ok()?, "n1.toml").ok()
}

/// Runs the nodes until an interruption.
fn serve(args: &Args, dir: &Path) -> Result<(), Failure> {
    static IS_UP: AtomicBool = AtomicBool::new(false);
    static STOPS: AtomicBool = AtomicBool::new(false);
    let stop = |_| {
        if STOPS.swap(true, Ordering::SeqCst) || !IS_UP.load(Ordering::SeqCst) {
            tidelog_launcher::kill_all();
        }
    };
    tidelog_io::signals::on_termination(stop).map_err(Failure::failed)?;
    let addresses = (args.port..args.port + args.nodes).map(|port| ([127, 0, 0, 1], port).into()).collect();
    let mut shape =
        own_nodes::shape(NAME, addresses, 1, args.nodes.min(3).into()).map_err(Failure::failed)?;
    shape.profiles.push("laptop".into());
    // Ctrl-C must not reach a node, which would take the signal of `stop` for a second one, and abort.
    shape.adjust = |command| own_nodes::adjust(command.process_group(0));
    let mut cluster = LocalCluster::prepare(dir, shape).map_err(Failure::failed)?;
    for node in cluster.nodes() {
        let admin = format!("[admin]\nlisten = \"{}\"\n", admin_address(cluster.address(node)));
        cluster.add_section(node, &admin).map_err(Failure::failed)?;
        if let Some(before) = args.kafka.map(|first| u64::from(first) - 1) {
            let kafka = format!(
                "[kafka]\nlisten = \"127.0.0.1:{}\"\nadvertise = \"{{host}}:{{{before}+id}}\"\nrebalance_delay = \"0s\"\n",
                before + node
            );
            cluster.add_section(node, &kafka).map_err(Failure::failed)?;
        }
    }
    let started = cluster.start_stopped();
    IS_UP.store(true, Ordering::SeqCst);
    if STOPS.load(Ordering::SeqCst) {
        return Ok(());
    }
    started.map_err(Failure::failed)?;
    ignore_broken_pipe(announce(args, dir, &cluster))?;
    let mut stops = false;
    while !stops {
        std::thread::park_timeout(LOOK);
        stops = STOPS.load(Ordering::SeqCst);
        while let Some((node, ended)) = cluster.take_ended() {
            let config = cluster.config_path(node);
            logging::say(&format!(
                "warning: {ended}\n  next: `tidelog serve --config {}` starts it again",
                config.display()
            ));
        }
    }
    cluster.stop().map_err(Failure::failed)
}

fn admin_address(node: SocketAddr) -> SocketAddr {
    SocketAddr::new(node.ip(), node.port() + ADMIN_PORT_OFFSET)
}

/// Says how to reach the cluster.
fn announce(args: &Args, dir: &Path, cluster: &LocalCluster) -> std::io::Result<()> {
    let id = first_node(dir).and_then(|config| {
        let mut io = open_back_end(BackEnd::Blocking, &IoOptions::small()).ok()?;
        Some(directory::inspect(&mut *io, &Options::from(&config)).ok()??.bootstrapped?.cluster)
    });
    let mut text =
        format!("{} is up. Its files and logs are in {}\n", ClusterName::new(NAME, id), dir.display());
    let mut nodes = Vec::new();
    for (node, pid) in cluster.nodes().zip(cluster.process_ids()) {
        let (address, admin) = (cluster.address(node), admin_address(cluster.address(node)));
        text += &format!("  node {node}  {address}  http://{admin}/metrics  pid {pid}\n");
        nodes.push(json!({ "node": node, "address": address, "admin": admin, "pid": pid }));
    }
    let kafka = args.kafka.map(|port| format!("127.0.0.1:{port}"));
    text.extend(kafka.iter().map(|address| format!("Kafka's clients connect to {address}\n")));
    let addresses = cluster.contact();
    text += &format!(
        "\nIn another terminal:\n  export TIDELOG_CLUSTER={addresses}\n  echo hello | tidelog append\n  tidelog read\n\nCtrl-C stops the cluster."
    );
    args.output.print(
        &json!({ "event": "ready", "addresses": addresses, "dir": dir.to_string_lossy(), "nodes": nodes, "kafka": kafka }),
        text,
    )
}
