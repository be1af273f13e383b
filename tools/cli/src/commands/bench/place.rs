//! The nodes of a measurement: where they are, how they start, and how all that a run made is removed.

use super::node::{NodeArgs, is_own};
use crate::commands::pki;
use crate::failure::Failure;
use crate::interrupted::{self, Undo};
use crate::{flag, logging, own_nodes};
use nix::sys::signal::Signal;
use std::cell::RefCell;
use std::path::PathBuf;
use tidelog::config::{self, Config};
use tidelog_launcher::{ClusterError, LocalCluster};
use tidelog_net::ClientOptions;
use tidelog_runner::site::{Launcher, Processes, use_cluster_defaults};
use tidelog_runner::{BenchError, OwnLog, Site};
use tidelog_types::{Address, NodeId};

/// The flags that say which nodes are measured.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Nodes")]
pub(super) struct DeploymentArgs {
    /// Start nodes with their data in a new directory below this one. With --cluster: a directory on the disk of the
    /// nodes, to measure the bare disk as well
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Start this many node processes, and reach them over loopback. Default: one node inside this process, or as many
    /// processes as the workload needs
    #[arg(long, value_name = "N", requires = "dir", conflicts_with = "cluster", value_parser = clap::value_parser!(u32).range(1..=7))]
    nodes: Option<u32>,
    /// Measure a running cluster at these addresses, in a new log that is deleted afterwards. Default without --dir:
    /// TIDELOG_CLUSTER
    #[arg(long, value_name = "A,B,C", value_delimiter = ',', value_parser = flag::address)]
    cluster: Vec<Address>,
    /// Process ids of the cluster's nodes on this host. Their processor time is reported
    #[arg(long, value_name = "PID,PID", value_delimiter = ',', requires = "cluster")]
    servers: Vec<u32>,
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    tls: pki::TlsArgs,
}

/// The nodes of a command. An interruption removes the command's files and its log.
pub(super) struct Deployment<'a> {
    args: &'a DeploymentArgs,
    nodes: DeploymentKind,
    _undo: Vec<Undo>,
}

enum DeploymentKind {
    Own { config: Box<Config>, processes: Option<u32> },
    Cluster(Box<OwnLog>),
}

impl DeploymentArgs {
    /// Checks the flags, and connects to the cluster if there is one. `processes` is the number of nodes by default, for
    /// a workload that kills them.
    pub(super) fn open(&self, processes: Option<u32>) -> Result<Deployment<'_>, Failure> {
        let mut undo = Vec::from_iter(self.dir.clone().map(interrupted::clean_up_guard).transpose()?);
        if let (Some(dir), []) = (&self.dir, &self.cluster[..]) {
            let (mut config, processes) = (Box::new(self.node.config(dir, 1)?), self.nodes.or(processes));
            use_cluster_defaults(&mut config, processes.unwrap_or(1))?;
            if processes.is_some() && !config.node.cores.is_empty() {
                return Err(Failure::usage("node.cores is for a node inside this process")
                    .advise("add --set node.cores=any"));
            }
            return Ok(Deployment {
                args: self,
                nodes: DeploymentKind::Own { config, processes },
                _undo: undo,
            });
        }
        if processes.is_some() {
            return Err(Failure::usage("this workload kills nodes, so it runs only nodes of its own")
                .advise("give --dir, without --cluster"));
        }
        let addresses = self.addresses()?;
        if !self.node.is_empty() {
            return Err(Failure::usage("--config, --profile and --set do not change a running cluster")
                .advise("configure its nodes, or give --dir and --nodes instead of --cluster"));
        }
        let log = OwnLog::connect(pki::secure(ClientOptions::at(addresses), self.tls.files())?)?;
        let shared = log.clone();
        undo.push(interrupted::undo(move || {
            if shared.close().is_err() {
                logging::say(&format!("  next: {}", delete_by_hand(&shared)));
            }
        })?);
        Ok(Deployment { args: self, nodes: DeploymentKind::Cluster(Box::new(log)), _undo: undo })
    }

    /// The variable counts only without --dir, so that a measurement of a disk never loads a cluster by accident.
    fn addresses(&self) -> Result<Vec<Address>, Failure> {
        if !self.cluster.is_empty() {
            return Ok(self.cluster.clone());
        }
        let Some(list) = std::env::var("TIDELOG_CLUSTER").ok().filter(|list| !list.is_empty()) else {
            return Err(Failure::usage("there is nothing to measure")
                .advise("give --dir for nodes of the run's own, or --cluster for a running cluster"));
        };
        let addresses: Result<_, _> = list.split(',').map(flag::address).collect();
        addresses.map_err(|why| Failure::usage(format!("TIDELOG_CLUSTER: {why}")))
    }
}

fn delete_by_hand(log: &OwnLog) -> String {
    let addresses: Vec<String> = log.addresses().iter().map(Address::to_string).collect();
    format!(
        "when the cluster works, run `tidelog log delete {} --cluster {}`",
        log.name(),
        addresses.join(",")
    )
}

impl Deployment<'_> {
    pub(super) fn site(&self) -> Site<'_> {
        match &self.nodes {
            DeploymentKind::Own { config, processes: None } => Site::Embedded(config),
            DeploymentKind::Own { config, processes: Some(nodes) } => {
                Site::Processes { config, nodes: *nodes, launcher: &ThisProgram }
            }
            DeploymentKind::Cluster(log) => {
                Site::Cluster { log, servers: &self.args.servers, dir: self.args.dir.as_deref() }
            }
        }
    }

    /// Deletes the log on a running cluster.
    pub(super) fn close(self) -> Result<(), Failure> {
        let DeploymentKind::Cluster(log) = &self.nodes else { return Ok(()) };
        log.close().map_err(|error| Failure::failed(error).advise(delete_by_hand(log)))
    }
}

/// Starts nodes as processes of this program.
struct ThisProgram;

struct StartedCluster {
    cluster: RefCell<LocalCluster>,
    _undo: Undo,
}

impl Launcher for ThisProgram {
    fn launch(&self, config: &Config, nodes: u32) -> Result<Box<dyn Processes>, BenchError> {
        let mut shape = own_nodes::free_addresses(nodes.into(), config.node.shards)
            .and_then(|addresses| own_nodes::shape("bench", addresses, config.node.shards, nodes.into()))
            .map_err(|error| BenchError::Target(error.to_string()))?;
        let keys =
            Vec::from_iter(config::keys().iter().filter(|key| key.section() != "node" && !is_own(key)));
        for section in keys.chunk_by(|a, b| a.section() == b.section()) {
            shape.cluster_lines += &format!("\n[{}]\n", section[0].section());
            shape.cluster_lines.extend(
                section.iter().filter_map(|key| Some(format!("{} = {}\n", key.short(), key.value(config)?))),
            );
        }
        let undo = interrupted::undo(tidelog_launcher::kill_all);
        let undo = undo.map_err(|_| BenchError::Target("cannot listen for signals".into()))?;
        let mut cluster = LocalCluster::prepare(&config.node.data_dir, shape).map_err(failed)?;
        cluster.start_stopped().map_err(failed)?;
        Ok(Box::new(StartedCluster { cluster: RefCell::new(cluster), _undo: undo }))
    }
}

/// Leaves out the path of the node's log, which is removed with the run's directory.
fn failed(error: ClusterError) -> BenchError {
    BenchError::Target(match error {
        ClusterError::NotReady { node, why, .. } => format!("node {node} did not become ready: {why}"),
        error => error.to_string(),
    })
}

impl Processes for StartedCluster {
    fn addresses(&self) -> Vec<Address> {
        let cluster = self.cluster.borrow();
        cluster.nodes().map(|node| cluster.address(node).into()).collect()
    }

    fn ids(&self) -> Vec<u32> {
        self.cluster.borrow().process_ids()
    }

    fn kill(&self, node: NodeId) {
        self.cluster.borrow_mut().take(node.get()).kill();
    }

    fn signal(&self, node: NodeId, signal: Signal) {
        self.cluster.borrow_mut().node(node.get()).signal(signal);
    }

    fn restart(&self) -> Result<(), BenchError> {
        self.cluster.borrow_mut().start_stopped().map_err(failed)
    }
}
