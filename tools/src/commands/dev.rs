//! `tidelog dev`: a cluster on this machine that stays up.

use super::member::LOOK;
use crate::failure::{Exit, Failure};
use crate::local_cluster::{ADMIN_PORT_OFFSET, LocalCluster, Nodes, Shape};
use crate::output::{OutputArgs, count, unless_gone};
use crate::roll_call::ClusterName;
use crate::{interrupted, logging};
use serde_json::json;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use tidelog::config::Config;
use tidelog::internal::{Options, directory};
use tidelog_io::{BackEnd, IoOptions, open_back_end};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog dev
  tidelog dev -n 5 --dir five --port 7201

The cluster runs until Ctrl-C. The examples of the other commands work against it, from a second terminal. Each node is a \
process: kill one, and the others go on. With --dir, the same command starts the same cluster again.";

const NAME: &str = "dev";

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
    #[command(flatten)]
    output: OutputArgs,
}

pub(crate) fn run(args: &Args) -> Result<Exit, Failure> {
    // The other nodes would wait for one that cannot listen.
    for port in (args.port..args.port + args.nodes).flat_map(|port| [port, port + ADMIN_PORT_OFFSET]) {
        TcpListener::bind(("127.0.0.1", port)).map_err(|error| {
            Failure::failed(format!("cannot listen on 127.0.0.1:{port}: {error}"))
                .advise("stop the program that listens there, or give another --port")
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
    unless_gone(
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
    let processes = Nodes::default();
    let shared = processes.clone();
    let stop = move |_| {
        if STOPS.swap(true, Ordering::SeqCst) || !IS_UP.load(Ordering::SeqCst) {
            shared.kill_all();
        }
    };
    tidelog_io::signals::on_termination(stop).map_err(Failure::failed)?;
    let shape = Shape {
        name: NAME.into(),
        nodes: args.nodes.into(),
        shards: 1,
        partitions: 1,
        replication: args.nodes.min(3).into(),
        port: Some(args.port),
        profiles: vec!["laptop".into()],
        extra: String::new(),
        tls: false,
    };
    let program =
        std::env::current_exe().map_err(|e| Failure::failed(format!("cannot find this program: {e}")))?;
    let started = LocalCluster::start(&program, dir, &shape, processes);
    IS_UP.store(true, Ordering::SeqCst);
    if STOPS.load(Ordering::SeqCst) {
        return Ok(());
    }
    let mut cluster = started.map_err(Failure::failed)?;
    unless_gone(announce(args, dir, &cluster))?;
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

/// Says how to reach the cluster.
fn announce(args: &Args, dir: &Path, cluster: &LocalCluster) -> std::io::Result<()> {
    let id = first_node(dir).and_then(|config| {
        let mut io = open_back_end(BackEnd::Blocking, &IoOptions::small()).ok()?;
        Some(directory::inspect(&mut *io, &Options::from(&config)).ok()??.bootstrapped?.cluster)
    });
    let mut text =
        format!("{} is up. Its files and logs are in {}\n", ClusterName::new(NAME, id), dir.display());
    let mut nodes = Vec::new();
    for ((node, address), pid) in cluster.nodes().zip(cluster.addresses()).zip(cluster.process_ids()) {
        let admin = cluster.admin_address(node);
        text += &format!("  node {node}  {address}  http://{admin}/metrics  pid {pid}\n");
        nodes.push(json!({ "node": node, "address": address, "admin": admin, "pid": pid }));
    }
    let addresses = cluster.addresses().iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    text += &format!(
        "\nIn another terminal:\n  export TIDELOG_CLUSTER={addresses}\n  echo hello | tidelog append\n  tidelog read\n\nCtrl-C stops the cluster."
    );
    args.output.print(
        &json!({ "event": "ready", "addresses": addresses, "dir": dir.to_string_lossy(), "nodes": nodes }),
        text,
    )
}
