//! The nodes that a benchmark measures: where they run, how they are started, and how everything that a run created is
//! removed.

use super::node::{NodeArgs, is_set_by_benchmark};
use crate::commands::pki;
use crate::failure::Failure;
use crate::signals::{self, CleanupGuard};
use crate::{flag, local_nodes, logging};
use nix::sys::signal::Signal;
use std::cell::RefCell;
use std::path::PathBuf;
use tidelog::config::{self, Config};
use tidelog_launcher::{ClusterError, LocalCluster};
use tidelog_net::ClientOptions;
use tidelog_runner::deployment::{Launcher, Processes, use_cluster_defaults};
use tidelog_runner::{BenchError, BenchLog, DeploymentSpec};
use tidelog_types::{Address, NodeId};

/// The flags that select the nodes to measure.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Nodes")]
pub(super) struct DeploymentArgs {
    /// Start nodes with their data in a new subdirectory of this directory. With --cluster: a directory on the nodes'
    /// disk, in which the raw disk is measured for comparison
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Start this many node processes, and reach them over loopback. Default: one node inside this process, or as many
    /// processes as the workload needs
    #[arg(long, value_name = "N", requires = "dir", conflicts_with = "cluster", value_parser = clap::value_parser!(u32).range(1..=7))]
    nodes: Option<u32>,
    /// Measure a running cluster at these addresses, in a new log that is deleted afterwards. Default without --dir:
    /// TIDELOG_CLUSTER
    #[arg(long, value_name = "ADDRESS,...", value_delimiter = ',', value_parser = flag::address)]
    cluster: Vec<Address>,
    /// Measure the running cluster of this saved context. A benchmark never uses the current context implicitly
    #[arg(long, value_name = "NAME", conflicts_with_all = ["cluster", "dir"])]
    context: Option<String>,
    /// Process IDs of the cluster's nodes on this host, so that their CPU time is reported
    #[arg(long, value_name = "PID,...", value_delimiter = ',', requires = "cluster")]
    servers: Vec<u32>,
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    tls: pki::TlsArgs,
}

/// The nodes that one benchmark command runs against. On an interrupt, the command's files and its temporary log are
/// removed.
pub(super) struct Deployment<'a> {
    args: &'a DeploymentArgs,
    kind: DeploymentKind,
    /// Keeps the cleanup actions for an interrupt registered.
    _cleanup: Vec<CleanupGuard>,
}

enum DeploymentKind {
    /// Nodes that the benchmark starts itself: this many processes, or one embedded node if `processes` is `None`.
    Local { config: Box<Config>, processes: Option<u32> },
    /// A running cluster, on which the benchmark uses a temporary log.
    Cluster(Box<BenchLog>),
}

impl DeploymentArgs {
    /// Whether the benchmark starts its own nodes, instead of using an existing cluster.
    pub(super) fn starts_nodes(&self) -> bool {
        self.dir.is_some() && self.cluster.is_empty()
    }

    /// Validates the flags, and connects to the cluster if there is one. For a workload that needs its own nodes,
    /// `processes` is the default number of node processes.
    pub(super) fn open(&self, processes: Option<u32>) -> Result<Deployment<'_>, Failure> {
        // On an interrupt, remove the files in `--dir` that are named after this process.
        let mut cleanup = Vec::from_iter(self.dir.clone().map(signals::sweep_guard).transpose()?);
        if let (Some(dir), []) = (&self.dir, &self.cluster[..]) {
            let mut config = Box::new(self.node.config(dir, /* partitions */ 1)?);
            let processes = self.nodes.or(processes);
            use_cluster_defaults(&mut config, processes.unwrap_or(1))?;
            if processes.is_some() && !config.node.cpus.is_empty() {
                return Err(Failure::usage(
                    "node.cpus cannot be used when the benchmark starts separate node \
                    processes",
                )
                .advise("add --set node.cpus=any"));
            }
            return Ok(Deployment {
                args: self,
                kind: DeploymentKind::Local { config, processes },
                _cleanup: cleanup,
            });
        }
        if processes.is_some() {
            return Err(Failure::usage(
                "this workload kills nodes, so it cannot run against an existing cluster",
            )
            .advise("use --dir without --cluster, so that the benchmark starts its own nodes"));
        }
        let options = match &self.context {
            Some(name) => crate::commands::ClusterArgs::options_of_context(name)?,
            None => pki::with_tls(ClientOptions::at(self.addresses()?), self.tls.files()?)?,
        };
        if !self.node.is_empty() {
            return Err(Failure::usage("--config, --profile and --set do not change a running cluster")
                .advise(
                    "change the nodes' configuration files, or use --dir and --nodes instead of --cluster",
                ));
        }
        let log = BenchLog::connect(options)?;
        let shared_log = log.clone();
        cleanup.push(signals::register_cleanup(move || {
            if shared_log.close().is_err() {
                logging::eprint_line(&format!("  next: {}", manual_delete_advice(&shared_log)));
            }
        })?);
        Ok(Deployment { args: self, kind: DeploymentKind::Cluster(Box::new(log)), _cleanup: cleanup })
    }

    /// Returns the addresses from `--cluster`, or else from `TIDELOG_CLUSTER`. The variable is only used without
    /// `--dir`, so that a disk benchmark never puts load on a cluster by accident.
    fn addresses(&self) -> Result<Vec<Address>, Failure> {
        if !self.cluster.is_empty() {
            return Ok(self.cluster.clone());
        }
        let Some(list) = std::env::var("TIDELOG_CLUSTER").ok().filter(|list| !list.is_empty()) else {
            return Err(Failure::usage("nothing to measure: neither --dir nor --cluster was given").advise(
                "use --dir DIR to start temporary nodes, or --cluster ADDRESS to measure a running cluster",
            ));
        };
        let addresses: Result<_, _> = list.split(',').map(flag::address).collect();
        addresses.map_err(|reason| Failure::usage(format!("TIDELOG_CLUSTER: {reason}")))
    }
}

/// Tells the user how to delete the benchmark's temporary log after the automatic deletion has failed.
fn manual_delete_advice(log: &BenchLog) -> String {
    let addresses: Vec<String> = log.addresses().iter().map(Address::to_string).collect();
    format!(
        "when the cluster is available again, run `tidelog log delete {} --cluster {}`",
        log.name(),
        addresses.join(",")
    )
}

impl Deployment<'_> {
    /// Describes the deployment for the benchmark runner.
    pub(super) fn spec(&self) -> DeploymentSpec<'_> {
        match &self.kind {
            DeploymentKind::Local { config, processes: None } => DeploymentSpec::Embedded(config),
            DeploymentKind::Local { config, processes: Some(nodes) } => {
                DeploymentSpec::Processes { config, nodes: *nodes, launcher: &CurrentExeLauncher }
            }
            DeploymentKind::Cluster(log) => DeploymentSpec::Cluster {
                log,
                server_pids: &self.args.servers,
                dir: self.args.dir.as_deref(),
            },
        }
    }

    /// Deletes the temporary log, if the benchmark ran against an existing cluster.
    pub(super) fn close(self) -> Result<(), Failure> {
        let DeploymentKind::Cluster(log) = &self.kind else { return Ok(()) };
        log.close().map_err(|error| Failure::failed(error).advise(manual_delete_advice(log)))
    }
}

/// Starts nodes as child processes of the current executable.
struct CurrentExeLauncher;

/// The node processes that `CurrentExeLauncher` has started.
struct StartedCluster {
    cluster: RefCell<LocalCluster>,
    /// Keeps the action registered that kills the nodes on an interrupt.
    _cleanup: CleanupGuard,
}

impl Launcher for CurrentExeLauncher {
    fn launch(
        &self,
        config: &Config,
        nodes: u32,
        has_state_machine: bool,
    ) -> Result<Box<dyn Processes>, BenchError> {
        let mut spec = local_nodes::free_addresses(nodes.into(), config.node.shards)
            .and_then(|addresses| {
                local_nodes::cluster_spec("bench", addresses, config.node.shards, nodes.into())
            })
            .map_err(|error| BenchError::Target(error.to_string()))?;
        spec.customize_command = match has_state_machine {
            true => |command| {
                local_nodes::configure_command(
                    command.args(["--full-size-segments", "--bench-state-machine"]),
                )
            },
            false => |command| local_nodes::configure_command(command.arg("--full-size-segments")),
        };
        // A built-in profile may also set limits that have no key.
        let built_in_profiles = config::PROFILES.iter().map(|profile| profile.name.to_owned());
        spec.profiles = built_in_profiles.filter(|name| config.profile.contains(name)).collect();
        // Copy the settings into the nodes' configuration files as TOML, except those that the launcher sets.
        let keys = Vec::from_iter(
            config::keys().iter().filter(|key| key.section() != "node" && !is_set_by_benchmark(key)),
        );
        for section in keys.chunk_by(|a, b| a.section() == b.section()) {
            spec.cluster_lines += &format!("\n[{}]\n", section[0].section());
            spec.cluster_lines.extend(
                section
                    .iter()
                    .filter_map(|key| Some(format!("{} = {}\n", key.short_name(), key.value(config)?))),
            );
        }
        let cleanup = signals::register_cleanup(tidelog_launcher::kill_all);
        let cleanup = cleanup.map_err(|_| BenchError::Target("cannot listen for signals".into()))?;
        let mut cluster = LocalCluster::prepare(&config.node.data_dir, spec).map_err(to_bench_error)?;
        cluster.start_stopped().map_err(to_bench_error)?;
        Ok(Box::new(StartedCluster { cluster: RefCell::new(cluster), _cleanup: cleanup }))
    }
}

/// Converts a launcher error. The path of the node's log file is omitted, because the file is removed with the run's
/// directory.
fn to_bench_error(error: ClusterError) -> BenchError {
    BenchError::Target(match error {
        ClusterError::NotReady { node, reason, .. } => format!("node {node} did not become ready: {reason}"),
        error => error.to_string(),
    })
}

impl Processes for StartedCluster {
    fn addresses(&self) -> Vec<Address> {
        let cluster = self.cluster.borrow();
        cluster.nodes().map(|node| cluster.address(node).into()).collect()
    }

    fn pids(&self) -> Vec<u32> {
        self.cluster.borrow().process_ids()
    }

    fn kill(&self, node: NodeId) {
        self.cluster.borrow_mut().take(node.get()).kill();
    }

    fn signal(&self, node: NodeId, signal: Signal) {
        self.cluster.borrow_mut().node(node.get()).signal(signal);
    }

    fn restart(&self) -> Result<(), BenchError> {
        self.cluster.borrow_mut().start_stopped().map_err(to_bench_error)
    }
}
