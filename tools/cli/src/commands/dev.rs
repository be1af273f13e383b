//! `tidelog dev`: runs a local development cluster until it is interrupted.

use super::member::POLL_INTERVAL;
use crate::failure::{Exit, Failure};
use crate::node_survey::ClusterName;
use crate::output::{OutputArgs, count, ignore_broken_pipe};
use crate::{local_nodes, logging, signals};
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

The cluster runs until you press Ctrl-C. In a second terminal, try `echo hello | tidelog append` and `tidelog read`, \
or the examples of the other commands. Each node is a separate process, so you can kill one to watch a failover.

The data is removed on exit, unless you pass --dir. With --dir, the same command starts the same cluster again.";

const CLUSTER_NAME: &str = "dev";
/// The offset from a node's port to its admin (metrics) port, as from 7101 to 7180.
const ADMIN_PORT_OFFSET: u16 = 79;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of nodes
    #[arg(short, long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    nodes: u16,
    /// Keep the nodes' configuration, data and log files in this directory. Default: a temporary directory, which is
    /// removed on exit
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Port of node 1 on 127.0.0.1. The other nodes use the following ports. Each node serves its metrics 79 ports
    /// higher (7180 for 7101)
    #[arg(long, value_name = "PORT", default_value_t = 7101, value_parser = clap::value_parser!(u16).range(1..=65_000))]
    port: u16,
    /// Also serve Kafka clients, with node 1 on this port (9092 if no port is given) and the other nodes on the
    /// following ports
    #[arg(long, value_name = "PORT", num_args = 0..=1, default_missing_value = "9092", value_parser = clap::value_parser!(u16).range(1..=65_000))]
    kafka: Option<u16>,
    #[command(flatten)]
    output: OutputArgs,
}

pub(crate) fn run(args: &Args) -> Result<Exit, Failure> {
    // Check all ports first, because the other nodes would keep waiting for a node that cannot listen.
    let kafka_ports = args.kafka.into_iter().flat_map(|first_port| first_port..first_port + args.nodes);
    for port in (args.port..args.port + args.nodes)
        .flat_map(|port| [port, port + ADMIN_PORT_OFFSET])
        .chain(kafka_ports)
    {
        TcpListener::bind(("127.0.0.1", port)).map_err(|error| {
            Failure::failed(format!("cannot listen on 127.0.0.1:{port}: {error}"))
                .advise("stop the process that uses this port, or choose other ports with --port or --kafka")
        })?;
    }
    let new_temp_dir =
        || std::env::temp_dir().join(format!("tidelog-dev-{:08x}", tidelog_io::random() as u32));
    let dir = std::path::absolute(args.dir.clone().unwrap_or_else(new_temp_dir)).map_err(Failure::usage)?;
    crate::old_directory::reject(&dir.join("n1"))?;
    check_dir_reusable(&dir, args.nodes)?;
    // After a failure the directory is left in place, because the error message refers to a log file in it.
    serve(args, &dir)?;
    let data_status = match &args.dir {
        Some(dir) => format!("stays in {}", dir.display()),
        None => {
            signals::remove(&dir)
                .map_err(|e| Failure::failed(format!("cannot remove {}: {e}", dir.display())))?;
            "is removed".into()
        }
    };
    ignore_broken_pipe(args.output.print(
        &json!({ "event": "stopped" }),
        format!("the cluster has stopped, and its data {data_status}"),
    ))?;
    Ok(Exit::Success)
}

/// Checks that `dir` is empty, or holds a stopped `tidelog dev` cluster of the same size, so that no other files are
/// overwritten.
fn check_dir_reusable(dir: &Path, nodes: u16) -> Result<(), Failure> {
    if !dir.read_dir().is_ok_and(|mut entries| entries.next().is_some()) {
        return Ok(());
    }
    crate::old_directory::reject(dir)?;
    match first_node_config(dir).filter(|config| config.cluster.name == CLUSTER_NAME) {
        None => {
            Err(Failure::usage(format!("{} is not empty, and `tidelog dev` did not write it", dir.display()))
                .advise("choose another --dir"))
        }
        Some(config) if config.cluster.nodes.len() != usize::from(nodes) => {
            let existing_nodes = config.cluster.nodes.len() as u64;
            Err(Failure::usage(format!(
                "{} already contains a cluster of {}",
                dir.display(),
                count(existing_nodes, "node")
            ))
            .advise(format!("pass --nodes {existing_nodes}, or choose another --dir")))
        }
        Some(config) => tidelog_io::check_unlocked(&config.node.data_dir).map_err(Failure::failed),
    }
}

/// The configuration of node 1, without the overrides of this process's environment.
fn first_node_config(dir: &Path) -> Option<Config> {
    Config::parse(&std::fs::read_to_string(dir.join("n1.toml")).ok()?, "n1.toml").ok()
}

/// Runs the nodes until a termination signal arrives.
fn serve(args: &Args, dir: &Path) -> Result<(), Failure> {
    static IS_UP: AtomicBool = AtomicBool::new(false);
    static STOP_REQUESTED: AtomicBool = AtomicBool::new(false);
    // The first signal requests a clean stop. A second signal, or a signal during startup, kills the nodes.
    let on_signal = |_| {
        if STOP_REQUESTED.swap(true, Ordering::SeqCst) || !IS_UP.load(Ordering::SeqCst) {
            tidelog_launcher::kill_all();
        }
    };
    tidelog_io::signals::on_termination(on_signal).map_err(Failure::failed)?;
    let addresses = (args.port..args.port + args.nodes).map(|port| ([127, 0, 0, 1], port).into()).collect();
    let mut spec = local_nodes::cluster_spec(
        CLUSTER_NAME,
        addresses,
        /* shards */ 1,
        /* replication */ args.nodes.min(3).into(),
    )
    .map_err(Failure::failed)?;
    spec.profiles.push("laptop".into());
    // Put each node in its own process group. Otherwise Ctrl-C would reach the node too, which would then treat the
    // stop signal from this process as a second one and abort.
    spec.customize_command = |command| local_nodes::configure_command(command.process_group(0));
    let mut cluster = LocalCluster::prepare(dir, spec).map_err(Failure::failed)?;
    for node in cluster.nodes() {
        let admin_section = format!("[admin]\nlisten = \"{}\"\n", admin_address(cluster.address(node)));
        cluster.add_section(node, &admin_section).map_err(Failure::failed)?;
        if let Some(port_base) = args.kafka.map(|first_port| u64::from(first_port) - 1) {
            // The node itself expands `{host}` and `{PORT_BASE+id}` in `advertise`.
            let kafka_section = format!(
                "[kafka]\nlisten = \"127.0.0.1:{}\"\nadvertise = \"{{host}}:{{{port_base}+id}}\"\nrebalance_delay = \"0s\"\n",
                port_base + node
            );
            cluster.add_section(node, &kafka_section).map_err(Failure::failed)?;
        }
    }
    let start_result = cluster.start_stopped();
    IS_UP.store(true, Ordering::SeqCst);
    // A signal during startup has killed the nodes, so a failed start is not an error.
    if STOP_REQUESTED.load(Ordering::SeqCst) {
        return Ok(());
    }
    start_result.map_err(Failure::failed)?;
    ignore_broken_pipe(announce(args, dir, &cluster))?;
    let mut should_stop = false;
    while !should_stop {
        std::thread::park_timeout(POLL_INTERVAL);
        should_stop = STOP_REQUESTED.load(Ordering::SeqCst);
        while let Some((node, exit)) = cluster.take_exited() {
            let config = cluster.config_path(node);
            logging::eprint_line(&format!(
                "warning: {exit}\n  next: `tidelog serve --config {}` starts it again",
                config.display()
            ));
        }
    }
    cluster.stop().map_err(Failure::failed)
}

fn admin_address(node_address: SocketAddr) -> SocketAddr {
    SocketAddr::new(node_address.ip(), node_address.port() + ADMIN_PORT_OFFSET)
}

/// Prints how to connect to the cluster.
fn announce(args: &Args, dir: &Path, cluster: &LocalCluster) -> std::io::Result<()> {
    // The cluster's random id is chosen at bootstrap, and stored in each data directory.
    let cluster_id = first_node_config(dir).and_then(|config| {
        let mut io = open_back_end(BackEnd::Blocking, &IoOptions::small()).ok()?;
        Some(directory::inspect(&mut *io, &Options::from(&config)).ok()??.bootstrapped?.cluster)
    });
    let mut text = format!(
        "{} is up. Its files and logs are in {}\n",
        ClusterName::new(CLUSTER_NAME, cluster_id),
        dir.display()
    );
    let mut nodes = Vec::new();
    for (node, pid) in cluster.nodes().zip(cluster.process_ids()) {
        let address = cluster.address(node);
        let admin = admin_address(cluster.address(node));
        text += &format!("  node {node}  {address}  http://{admin}/metrics  pid {pid}\n");
        nodes.push(json!({ "node": node, "address": address, "admin": admin, "pid": pid }));
    }
    let kafka = args.kafka.map(|port| format!("127.0.0.1:{port}"));
    text.extend(kafka.iter().map(|address| format!("Kafka clients connect to {address}\n")));
    let addresses = cluster.cluster_addresses();
    text += &format!(
        "\nIn another terminal:\n  export TIDELOG_CLUSTER={addresses}\n  echo hello | tidelog append default\n  tidelog read default\n\nCtrl-C stops the cluster."
    );
    args.output.print(
        &json!({ "event": "ready", "addresses": addresses, "dir": dir.to_string_lossy(), "nodes": nodes, "kafka": kafka }),
        text,
    )
}
