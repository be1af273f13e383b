//! The place where a run's nodes are, and the log that the run uses there.
//!
//! Each run has a new log. Nodes that the run starts get a new directory, which is removed at its end.

use crate::error::{BenchError, cannot};
use crate::own_log::OwnLog;
use crate::slow::StatusSource;
use crate::workplace::WorkDir;
use nix::sys::signal::Signal;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use tidelog::config::{self, Config, InitialMember};
use tidelog::internal::Options;
use tidelog::internal::space::SpaceRequirement;
use tidelog::{Cluster, Engine, LogOptions, Partition};
use tidelog_net::Client;
use tidelog_net::ClientOptions;
use tidelog_types::{Address, NodeId};

/// The least that a partition keeps. With less, the trimming would be the load.
const KEPT_BYTES_MIN: u64 = 256 << 10;

/// The nodes that are measured. Of a [`Config`], `node.data_dir` is the directory below which the run creates its own.
/// The run sets the number of partitions and the retention.
#[derive(Clone, Copy)]
pub enum Site<'a> {
    /// A single node in this process.
    Embedded(&'a Config),
    /// Node processes on this host, which the run starts.
    Processes {
        /// The settings of each node.
        config: &'a Config,
        /// The number of nodes. Each has a replica of every partition.
        nodes: u32,
        /// The means to start them.
        launcher: &'a dyn Launcher,
    },
    /// A running cluster.
    Cluster {
        /// The run's log. The caller closes it.
        log: &'a OwnLog,
        /// The ids of the cluster's processes on this host, whose processor time is counted.
        servers: &'a [u32],
        /// A directory on the disk of the nodes, for measuring the raw device.
        dir: Option<&'a Path>,
    },
}

/// Starts node processes.
pub trait Launcher {
    /// Starts a new cluster with its files in `config.node.data_dir`, and waits until it is ready.
    ///
    /// # Errors
    /// If a node does not start.
    fn launch(&self, config: &Config, nodes: u32) -> Result<Box<dyn Processes>, BenchError>;
}

/// Node processes, numbered from 1. Dropping them kills them.
pub trait Processes {
    /// Returns the address of each node.
    fn addresses(&self) -> Vec<Address>;

    /// Returns the process ids of the running nodes.
    fn ids(&self) -> Vec<u32>;

    /// Kills a running node with SIGKILL, and waits until its process is gone.
    fn kill(&self, node: NodeId);

    /// Sends a signal to a running node, and does not wait. Only [`Processes::kill`] makes the node ready for a restart.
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
    /// The most bytes of records, in all partitions together.
    pub(crate) bytes: u64,
    /// Whether older records are removed to stay at `bytes`. Otherwise the workload writes no more than that.
    pub(crate) trims: bool,
}

impl LogRequirements {
    /// Returns the limit of each partition.
    fn retention_bytes(self) -> Option<u64> {
        self.trims.then(|| (self.bytes / u64::from(self.partitions)).max(KEPT_BYTES_MIN))
    }
}

impl<'a> Site<'a> {
    /// Returns the settings of the nodes, if the run starts them.
    pub fn config(&self) -> Option<&'a Config> {
        match *self {
            Site::Embedded(config) | Site::Processes { config, .. } => Some(config),
            Site::Cluster { .. } => None,
        }
    }

    /// Returns the directory on the disk of the nodes, if it is known.
    pub fn dir(&self) -> Option<&'a Path> {
        match *self {
            Site::Embedded(config) | Site::Processes { config, .. } => Some(&config.node.data_dir),
            Site::Cluster { dir, .. } => dir,
        }
    }

    /// Returns the keys that differ from their defaults, and the value that each `auto` becomes.
    pub fn settings(&self) -> BTreeMap<String, String> {
        let Some(config) = self.config() else { return BTreeMap::new() };
        let defaults = Config::single(&config.node.data_dir);
        let names = config::keys().iter().filter(|key| key.section() != "cluster").map(|key| key.name);
        let changed = names.filter(|name| config.get(name) != defaults.get(name));
        let mut settings: BTreeMap<String, String> =
            changed.filter_map(|name| Some((name.to_owned(), config.get(name)?))).collect();
        let plan = tidelog::hosting::io_plan(config);
        settings.insert("io.backend".into(), crate::device::back_end_name(plan.back_end).into());
        settings.insert("wal.sync".into(), crate::device::sync_name(plan.options.sync).into());
        settings.entry("io.polled".into()).and_modify(|value| {
            if !plan.options.polled {
                value.push_str(" (not available)");
            }
        });
        settings.entry("node.shards".into()).and_modify(|value| *value = shards(config).to_string());
        settings
    }

    /// Starts the nodes if they are the run's own, and creates the log.
    pub(crate) fn open(&self, needs: LogRequirements) -> Result<SystemUnderTest, BenchError> {
        let options = LogOptions::until_trimmed().partitions(needs.partitions);
        let options = needs.retention_bytes().into_iter().fold(options, LogOptions::retention_bytes);
        let subject = match *self {
            Site::Embedded(config) => {
                let (workplace, mut config) = prepare(config, 1, needs)?;
                config.cluster.partitions = 1;
                let engine = Engine::open(config)?;
                let log = engine
                    .cluster()
                    .create_log("bench", options)
                    .wait()
                    .map_err(cannot("create the log of the run"))?;
                SystemUnderTest {
                    cluster: engine.cluster(),
                    partitions: log.partitions().collect(),
                    options: ClientOptions::at(Vec::new()),
                    replicas: None,
                    servers: Vec::new(),
                    client: None,
                    engine: Some(engine),
                    processes: None,
                    _workplace: Some(workplace),
                }
            }
            Site::Processes { config, nodes, launcher } => {
                let (workplace, config) = prepare(config, nodes, needs)?;
                let processes = launcher.launch(&config, nodes)?;
                let subject = SystemUnderTest::on(
                    &OwnLog::connect(ClientOptions::at(processes.addresses()))?,
                    options.replicas(nodes),
                )?;
                SystemUnderTest { processes: Some(processes), _workplace: Some(workplace), ..subject }
            }
            Site::Cluster { log, servers, .. } => {
                SystemUnderTest { servers: servers.to_vec(), ..SystemUnderTest::on(log, options)? }
            }
        };
        // A partition answers when it has recovered and has a leader.
        for described in subject.partitions.iter().map(Partition::describe).collect::<Vec<_>>() {
            described.wait().map_err(cannot("reach a partition of the run's log"))?;
        }
        Ok(subject)
    }
}

/// Returns the number of shards of a new node.
pub fn shards(config: &Config) -> u32 {
    Options::from(config).shards_of_new()
}

/// Gives the configuration of a single node the defaults of a cluster of `nodes`. Keys that were set keep their values.
///
/// # Errors
/// If the configuration refuses a default.
pub fn use_cluster_defaults(config: &mut Config, nodes: u32) -> Result<(), BenchError> {
    let mut cluster = config.clone();
    let member = |id: u32| InitialMember::new(NodeId(id.into()), vec![SocketAddr::from(([127, 0, 0, 1], 0))]);
    cluster.cluster.nodes = (1..=nodes).map(member).collect();
    // Setting any key derives the defaults again.
    cluster.set("cluster.name", &config.cluster.name)?;
    for key in config::keys().iter().filter(|key| !matches!(key.section(), "node" | "cluster")) {
        if let Some(value) = cluster.get(key.name)
            && config.get(key.name).as_ref() != Some(&value)
        {
            config.set(key.name, &value)?;
        }
    }
    Ok(())
}

/// Creates the directory for `nodes` nodes, and returns it with the configuration that uses it.
pub(crate) fn prepare(
    config: &Config,
    nodes: u32,
    needs: LogRequirements,
) -> Result<(WorkDir, Config), BenchError> {
    let mut own = config.clone();
    own.node.shards = shards(config);
    own.cluster.partitions = needs.partitions.into();
    own.set("wal.start_small", "off")?;
    own.set("retention.age", "0s")?;
    own.set("retention.bytes", &format!("{}B", needs.retention_bytes().unwrap_or(0)))?;
    let mut own = own.checked()?;
    let segments = SpaceRequirement::of_node(&Options::from(&own)).least_bytes
        + own.wal.segment_size * u64::from(own.node.shards);
    let records =
        needs.retention_bytes().map_or(needs.bytes, |each| each.saturating_mul(needs.partitions.into()));
    let each = segments.saturating_add(records).saturating_add(records / 4);
    let needed = each.saturating_mul(nodes.into()).saturating_add(crate::device::FILE_BYTES);
    let workplace = WorkDir::new(&config.node.data_dir, needed)?;
    own.node.data_dir = workplace.path().to_owned();
    Ok((workplace, own))
}

/// Running nodes with the log of a run. The fields are dropped in their order, so the directory goes last.
pub(crate) struct SystemUnderTest {
    pub(crate) cluster: Cluster,
    pub(crate) partitions: Vec<Partition>,
    /// Empty for a node in this process.
    pub(crate) options: ClientOptions,
    /// The replicas of each partition, or `None` for a node in this process.
    pub(crate) replicas: Option<u32>,
    servers: Vec<u32>,
    pub(crate) client: Option<Client>,
    pub(crate) engine: Option<Engine>,
    pub(crate) processes: Option<Box<dyn Processes>>,
    _workplace: Option<WorkDir>,
}

impl SystemUnderTest {
    fn on(own: &OwnLog, options: LogOptions) -> Result<SystemUnderTest, BenchError> {
        let log = own.create(options)?;
        Ok(SystemUnderTest {
            cluster: own.cluster().clone(),
            partitions: log.partitions().collect(),
            options: own.options.clone(),
            replicas: Some(log.info().replicas),
            servers: Vec::new(),
            client: Some(own.client().clone()),
            engine: None,
            processes: None,
            _workplace: None,
        })
    }

    /// Returns the ids of the nodes' processes on this host.
    pub(crate) fn servers(&self) -> Vec<u32> {
        self.processes.as_ref().map_or_else(|| self.servers.clone(), |processes| processes.ids())
    }

    /// Returns the nodes that can be asked for their status.
    pub(crate) fn nodes(&self) -> Vec<StatusSource> {
        let remote = |client| {
            Client::nodes(client).into_keys().map(move |id| StatusSource::Remote(Client::clone(client), id))
        };
        self.client.iter().flat_map(remote).chain(self.engine.clone().map(StatusSource::Embedded)).collect()
    }

    /// Stops the nodes of the run, and removes their files.
    pub(crate) fn close(self) -> Result<(), BenchError> {
        Ok(self.engine.as_ref().map_or(Ok(()), Engine::close)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_nodes_get_a_cluster_s_defaults_unless_a_key_was_set() {
        let mut config = Config::single("data");
        config.set("io.registered_memory", "32MiB").unwrap();
        use_cluster_defaults(&mut config, 3).unwrap();
        let config = config.checked().unwrap();
        assert_eq!((config.wal.cache, config.io.registered_memory), (64 << 20, 32 << 20));
    }
}
