//! The deployment that a run measures (an embedded node, local processes or a running cluster), and the log that the
//! run uses on it.
//!
//! Each run gets a new log. Nodes that the run starts also get a new directory, which is removed when the run ends.

use crate::bench_log::BenchLog;
use crate::error::{BenchError, cannot};
use crate::slow_batches::StatusSource;
use crate::work_dir::WorkDir;
use nix::sys::signal::Signal;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use tidelog::config::{self, Config, InitialMember};
use tidelog::embedded::Opening;
use tidelog::internal::Options;
use tidelog::internal::engine::prepare_without_network;
use tidelog::internal::space::SpaceRequirement;
use tidelog::{Cluster, Engine, LogOptions, Partition};
use tidelog_net::Client;
use tidelog_net::ClientOptions;
use tidelog_types::{Address, NodeId};

/// The minimum number of bytes that a partition retains. With less, trimming would dominate the load.
const RETENTION_BYTES_MIN: u64 = 256 << 10;

/// The nodes to measure. Where a variant has a [`Config`], the run creates its own directory below `node.data_dir`, and
/// overrides the number of partitions and the retention.
#[derive(Clone, Copy)]
pub enum DeploymentSpec<'a> {
    /// A single node in this process.
    Embedded(&'a Config),
    /// Node processes on this host, which the run starts.
    Processes {
        /// The settings of each node.
        config: &'a Config,
        /// The number of nodes. Each has a replica of every partition.
        nodes: u32,
        /// Starts the processes.
        launcher: &'a dyn Launcher,
    },
    /// A running cluster.
    Cluster {
        /// The run's log. The caller closes it.
        log: &'a BenchLog,
        /// The process ids of the cluster's nodes on this host, whose CPU time is counted.
        server_pids: &'a [u32],
        /// A directory on the disk of the nodes, for measuring the raw device.
        dir: Option<&'a Path>,
    },
}

/// Starts node processes.
pub trait Launcher {
    /// Starts a new cluster with its files in `config.node.data_dir`, and waits until it is ready. With
    /// `has_state_machine`, the nodes run the benchmark's [state machines](crate::state_machines).
    ///
    /// # Errors
    /// If a node does not start.
    fn launch(
        &self,
        config: &Config,
        nodes: u32,
        has_state_machine: bool,
    ) -> Result<Box<dyn Processes>, BenchError>;
}

/// Node processes, numbered from 1. Dropping them kills them.
pub trait Processes {
    /// Returns the address of each node.
    fn addresses(&self) -> Vec<Address>;

    /// Returns the process ids of the running nodes.
    fn pids(&self) -> Vec<u32>;

    /// Kills a running node with SIGKILL, and waits until its process is gone.
    fn kill(&self, node: NodeId);

    /// Sends a signal to a running node without waiting. A node can only be restarted after [`Processes::kill`].
    fn signal(&self, node: NodeId, signal: Signal);

    /// Starts all killed nodes, and waits until they are ready.
    ///
    /// # Errors
    /// If a node does not start.
    fn restart(&self) -> Result<(), BenchError>;
}

/// The log that a workload needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogRequirements {
    pub(crate) partitions: u32,
    /// The maximum number of record bytes, across all partitions.
    pub(crate) bytes: u64,
    /// Whether retention removes old records to stay within `bytes`. If not, the workload itself writes no more than
    /// that.
    pub(crate) uses_retention: bool,
    pub(crate) has_state_machine: bool,
}

impl LogRequirements {
    /// Returns the retention limit of each partition, or `None` if the workload uses no retention.
    fn retention_bytes(self) -> Option<u64> {
        self.uses_retention.then(|| (self.bytes / u64::from(self.partitions)).max(RETENTION_BYTES_MIN))
    }
}

impl<'a> DeploymentSpec<'a> {
    /// Returns the settings of the nodes, if the run starts them.
    pub fn config(&self) -> Option<&'a Config> {
        match *self {
            DeploymentSpec::Embedded(config) | DeploymentSpec::Processes { config, .. } => Some(config),
            DeploymentSpec::Cluster { .. } => None,
        }
    }

    /// Returns the directory on the disk of the nodes, if it is known.
    pub fn dir(&self) -> Option<&'a Path> {
        match *self {
            DeploymentSpec::Embedded(config) | DeploymentSpec::Processes { config, .. } => {
                Some(&config.node.data_dir)
            }
            DeploymentSpec::Cluster { dir, .. } => dir,
        }
    }

    /// Returns the settings that differ from their defaults, and the value to which each `auto` resolves.
    pub fn settings(&self) -> BTreeMap<String, String> {
        let Some(config) = self.config() else { return BTreeMap::new() };
        let defaults = Config::single(&config.node.data_dir);
        let names = config::keys().iter().filter(|key| key.section() != "cluster").map(|key| key.name);
        let changed_names = names.filter(|name| config.get(name) != defaults.get(name));
        let mut settings: BTreeMap<String, String> =
            changed_names.filter_map(|name| Some((name.to_owned(), config.get(name)?))).collect();
        let plan = tidelog::hosting::io_plan(config);
        settings.insert("io.backend".into(), crate::device::back_end_name(plan.back_end).into());
        settings.insert("wal.sync".into(), crate::device::sync_name(plan.options.sync).into());
        settings.entry("io.polled".into()).and_modify(|value| {
            if !plan.options.polled {
                value.push_str(" (not available)");
            }
        });
        settings.entry("node.shards".into()).and_modify(|value| *value = shard_count(config).to_string());
        settings
    }

    /// Starts the nodes, unless the deployment is a running cluster, and creates the log.
    pub(crate) fn open(&self, requirements: LogRequirements) -> Result<SystemUnderTest, BenchError> {
        let options = LogOptions::until_trimmed().partitions(requirements.partitions);
        let options = requirements.retention_bytes().into_iter().fold(options, LogOptions::retention_bytes);
        let system = match *self {
            DeploymentSpec::Embedded(config) => {
                let (work_dir, mut config) = prepare_work_dir(config, 1, requirements)?;
                config.cluster.partitions = 1;
                // The benchmark measures the engine alone, whichever ports the configuration names.
                let prepared =
                    prepare_without_network(&config, crate::state_machines(requirements.has_state_machine));
                let engine = Opening::on_threads(prepared).wait()?;
                let log = engine
                    .cluster()
                    .create_log("bench", options)
                    .wait()
                    .map_err(cannot("create the benchmark's log"))?;
                SystemUnderTest {
                    cluster: engine.cluster(),
                    partitions: log.partitions().collect(),
                    client_options: ClientOptions::at(Vec::new()),
                    replicas: None,
                    server_pids: Vec::new(),
                    client: None,
                    engine: Some(engine),
                    processes: None,
                    _work_dir: Some(work_dir),
                }
            }
            DeploymentSpec::Processes { config, nodes, launcher } => {
                let (work_dir, config) = prepare_work_dir(config, nodes, requirements)?;
                let processes = launcher.launch(&config, nodes, requirements.has_state_machine)?;
                let system = SystemUnderTest::with_new_log(
                    &BenchLog::connect(ClientOptions::at(processes.addresses()))?,
                    options.replicas(nodes),
                )?;
                SystemUnderTest { processes: Some(processes), _work_dir: Some(work_dir), ..system }
            }
            DeploymentSpec::Cluster { log, server_pids, .. } => SystemUnderTest {
                server_pids: server_pids.to_vec(),
                ..SystemUnderTest::with_new_log(log, options)?
            },
        };
        // A partition responds only once it has recovered and has a leader, so this waits until the log is ready.
        for description in system.partitions.iter().map(Partition::describe).collect::<Vec<_>>() {
            description.wait().map_err(cannot("reach a partition of the benchmark's log"))?;
        }
        Ok(system)
    }
}

/// Returns the number of shards of a new node.
pub fn shard_count(config: &Config) -> u32 {
    Options::from(config).shard_count_for_new_dir()
}

/// Applies the defaults of a cluster of `nodes` nodes to a single-node configuration. Explicitly set keys keep their
/// values.
///
/// # Errors
/// If the configuration rejects one of the defaults.
pub fn use_cluster_defaults(config: &mut Config, nodes: u32) -> Result<(), BenchError> {
    let mut cluster_config = config.clone();
    let member = |id: u32| InitialMember::new(NodeId(id.into()), vec![SocketAddr::from(([127, 0, 0, 1], 0))]);
    cluster_config.cluster.nodes = (1..=nodes).map(member).collect();
    // Setting any key recomputes the derived defaults.
    cluster_config.set("cluster.name", &config.cluster.name)?;
    for key in config::keys().iter().filter(|key| !matches!(key.section(), "node" | "cluster")) {
        if let Some(value) = cluster_config.get(key.name)
            && config.get(key.name).as_ref() != Some(&value)
        {
            config.set(key.name, &value)?;
        }
    }
    Ok(())
}

/// Creates a working directory with enough free space for `nodes` nodes, and returns it with a configuration that uses
/// it.
pub(crate) fn prepare_work_dir(
    config: &Config,
    nodes: u32,
    requirements: LogRequirements,
) -> Result<(WorkDir, Config), BenchError> {
    let mut run_config = config.clone();
    run_config.node.shards = shard_count(config);
    run_config.cluster.partitions = requirements.partitions.into();
    // Segments have their full size from the start, as on a node that has been running for a while.
    run_config.wal.start_small = false;
    run_config.set("retention.age", "0s")?;
    run_config.set("retention.bytes", &format!("{}B", requirements.retention_bytes().unwrap_or(0)))?;
    let mut run_config = run_config.validated()?;
    let segment_bytes = SpaceRequirement::for_node(&Options::from(&run_config)).min_bytes
        + run_config.wal.segment_size * u64::from(run_config.node.shards);
    let record_bytes = requirements.retention_bytes().map_or(requirements.bytes, |partition_bytes| {
        partition_bytes.saturating_mul(requirements.partitions.into())
    });
    // Each node stores all records. A quarter of their size is added as headroom.
    let bytes_per_node = segment_bytes.saturating_add(record_bytes).saturating_add(record_bytes / 4);
    let needed_bytes = bytes_per_node.saturating_mul(nodes.into()).saturating_add(crate::device::FILE_BYTES);
    let work_dir = WorkDir::new(&config.node.data_dir, needed_bytes)?;
    run_config.node.data_dir = work_dir.path().to_owned();
    Ok((work_dir, run_config))
}

/// The running nodes, together with the run's log. Fields are dropped in declaration order, so the directory is removed
/// last.
pub(crate) struct SystemUnderTest {
    pub(crate) cluster: Cluster,
    pub(crate) partitions: Vec<Partition>,
    /// The options for connecting further clients. They have no addresses for a node in this process.
    pub(crate) client_options: ClientOptions,
    /// The number of replicas of each partition, or `None` for a node in this process.
    pub(crate) replicas: Option<u32>,
    server_pids: Vec<u32>,
    pub(crate) client: Option<Client>,
    pub(crate) engine: Option<Engine>,
    pub(crate) processes: Option<Box<dyn Processes>>,
    _work_dir: Option<WorkDir>,
}

impl SystemUnderTest {
    fn with_new_log(bench_log: &BenchLog, options: LogOptions) -> Result<SystemUnderTest, BenchError> {
        let log = bench_log.create(options)?;
        Ok(SystemUnderTest {
            cluster: bench_log.cluster().clone(),
            partitions: log.partitions().collect(),
            client_options: bench_log.options.clone(),
            replicas: Some(log.info().replicas),
            server_pids: Vec::new(),
            client: Some(bench_log.client().clone()),
            engine: None,
            processes: None,
            _work_dir: None,
        })
    }

    /// Returns the ids of the nodes' processes on this host.
    pub(crate) fn server_pids(&self) -> Vec<u32> {
        self.processes.as_ref().map_or_else(|| self.server_pids.clone(), |processes| processes.pids())
    }

    /// Returns the nodes whose status can be requested.
    pub(crate) fn status_sources(&self) -> Vec<StatusSource> {
        let remote_sources = |client| {
            Client::nodes(client).into_keys().map(move |id| StatusSource::Remote(Client::clone(client), id))
        };
        self.client
            .iter()
            .flat_map(remote_sources)
            .chain(self.engine.clone().map(StatusSource::Embedded))
            .collect()
    }

    /// Stops the nodes of the run, and removes their files.
    pub(crate) fn close(self) -> Result<(), BenchError> {
        Ok(self.engine.as_ref().map_or(Ok(()), |engine| engine.close().wait())?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_defaults_apply_except_to_explicit_keys() {
        let cache_in_cluster = |mut config: Config| {
            use_cluster_defaults(&mut config, 3).unwrap();
            config.validated().unwrap().wal.cache
        };
        let mut config = Config::single("data");
        assert_eq!(cache_in_cluster(config.clone()), 64 << 20);
        // An explicit value stays, even if it equals the default of a single node.
        config.set("wal.cache", "8MiB").unwrap();
        assert_eq!(cache_in_cluster(config), 8 << 20);
    }
}
