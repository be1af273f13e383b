//! The catalog of logs: their names, settings and partitions.
//!
//! The catalog holds the desired state of each log. The leader of each partition writes that state into the partition's
//! own log, as a `Settings` or a `Delete` entry, and reports back once the entry is committed. Until then the partition
//! is *pending*.

use crate::ids::PartitionIds;
use crate::pages::PagedMap;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use tidelog_types::{
    CursorName, LogId, LogName, LogSettings, NodeId, PartitionId, PrincipalId, RecoveryEpoch,
};

/// The number of deleted logs whose ids are remembered, so that a delayed duplicate of their create command is
/// rejected.
const DELETED_MAX: usize = 1024;

/// The cursors that newly added partitions start with, each with its lifetime in milliseconds, or 0 if it never
/// expires.
pub type InitialCursors = BTreeMap<CursorName, u64>;

/// Named string properties that a log stores for the Kafka gateway. Their total size is at most 4 KiB.
pub type Properties = BTreeMap<String, String>;

/// The requested configuration of a log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LogSpec {
    /// The number of partitions. It can only increase.
    pub partitions: u32,
    /// The number of replicas of each partition. With `None`, an existing log keeps its current number. A new log gets
    /// 3, or the value that `cluster.replication` had at bootstrap if that is higher, but at most one per host.
    pub replicas: Option<u32>,
    /// The settings.
    pub settings: LogSettings,
}

impl Default for LogSpec {
    fn default() -> LogSpec {
        LogSpec { partitions: 1, replicas: None, settings: LogSettings::default() }
    }
}

/// The lifecycle stage of a log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LogState {
    /// Not every partition has reported its first settings yet, but the log can already be used.
    Creating,
    /// Every partition has started.
    Live,
    /// The log is being deleted. Its name becomes available once all partitions have committed their deletion.
    Deleting,
}

impl core::fmt::Display for LogState {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.pad(match self {
            LogState::Creating => "creating",
            LogState::Live => "live",
            LogState::Deleting => "deleting",
        })
    }
}

/// A log in the catalog.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LogInfo {
    /// The id, which the log's creator chose at random.
    pub id: LogId,
    /// The name.
    pub name: String,
    /// The lifecycle stage.
    pub state: LogState,
    /// The version of the settings. It increases with each alteration, even across forced recoveries of the consistent
    /// core.
    pub version: u64,
    /// The settings.
    pub settings: LogSettings,
    /// The desired number of replicas of each partition.
    pub replicas: u32,
    /// The ids of the partitions.
    pub partitions: PartitionIds,
    /// The number of partitions that have not yet reported these settings, or their deletion, as committed.
    pub pending: u32,
    /// The client whose quota the log counts against: its creator, or the last client that added partitions.
    pub owner: PrincipalId,
    /// Whether sealing (closing the log to appends) has begun for the whole log, after which no partition can be added.
    pub sealed: bool,
    /// The settings that only Kafka clients use.
    pub properties: Properties,
}

impl LogInfo {
    /// The name of the property that holds the id that the log had before its cluster was restored from a backup.
    pub const TOPIC_ID: &str = "topic.id";

    /// Whether the log is compacted by key, because its `cleanup.policy` includes `compact`. The log of the consumer
    /// groups is not, because its coordinators remove old records themselves.
    pub fn is_compacted(&self) -> bool {
        self.properties.get("cleanup.policy").is_some_and(|policy| policy.contains("compact"))
            && self.name != tidelog_types::LogName::GROUPS
    }

    /// Whether the log has `cleanup.policy=compact`, without `delete`. Kafka clients then rely on the last record of
    /// each key, so the log has no retention. To find out whether compaction runs, use [`Self::is_compacted`].
    pub fn is_compact(&self) -> bool {
        self.properties.get("cleanup.policy").is_some_and(|policy| policy == "compact")
    }

    /// The id by which Kafka clients know the log.
    pub fn topic_id(&self) -> u128 {
        self.properties
            .get(Self::TOPIC_ID)
            .and_then(|id| u128::from_str_radix(id, 16).ok())
            .unwrap_or(self.id.0)
    }

    /// Returns a log without partitions, whose settings retain all records.
    pub(crate) fn new(id: LogId, name: String, owner: PrincipalId, version: u64, replicas: u32) -> LogInfo {
        let state = LogState::Creating;
        let settings = LogSettings::UNTIL_TRIMMED;
        let partitions = PartitionIds::default();
        LogInfo {
            id,
            name,
            state,
            version,
            settings,
            replicas,
            partitions,
            pending: 0,
            owner,
            sealed: false,
            properties: Properties::new(),
        }
    }

    /// The log's current configuration, as the starting point for an alteration.
    pub fn spec(&self) -> LogSpec {
        LogSpec { partitions: self.partitions.len(), replicas: Some(self.replicas), settings: self.settings }
    }

    /// The state that each of the log's partitions must reach.
    pub fn desired_state(&self) -> DesiredState {
        DesiredState {
            version: self.version,
            settings: self.settings,
            deleted: self.state == LogState::Deleting,
            recovery_epoch: RecoveryEpoch(0),
        }
    }
}

/// The part of a partition's state that the catalog determines. A partition's leader uses the same type to report the
/// state that it has committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DesiredState {
    /// The version of the settings, or 0 if there is no `Settings` entry.
    pub version: u64,
    /// The settings.
    pub settings: LogSettings,
    /// Whether there is a `Delete` entry.
    pub deleted: bool,
    /// The partition's recovery epoch, which advances whenever its log may have lost its tail. It is only set in
    /// reports.
    pub recovery_epoch: RecoveryEpoch,
}

impl DesiredState {
    /// Whether a partition in this state needs no further entry to reach `desired`.
    pub fn satisfies(&self, desired: &DesiredState) -> bool {
        self.deleted || !desired.deleted && self.version >= desired.version
    }
}

/// A partition whose creation was lost when the core was recovered without the tail of its log, as described by one of
/// the partition's replicas.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct OrphanPartition {
    /// The partition's id.
    pub id: PartitionId,
    /// The initial replicas, each with the [tag](crate::directory_tag) of its data directory.
    pub initial_replicas: Vec<(NodeId, u32)>,
}

/// The reason why a log was not created, altered or deleted. Nothing has changed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum LogRejection {
    /// The name is invalid, for the given reason.
    #[error("{0}")]
    BadName(String),
    /// Another log has the name.
    #[error("the log {name} already exists")]
    Exists {
        /// The name.
        name: String,
        /// The id of the log that has it.
        log: LogId,
    },
    /// There is no log with this id, or it was deleted.
    #[error("the log does not exist, or was deleted")]
    NotFound,
    /// The log is being deleted.
    #[error("the log {name} is being deleted: wait for the deletion to finish")]
    Deleting {
        /// The log's name.
        name: String,
    },
    /// The log's version differs from the expected one.
    #[error("the log was altered concurrently and now has version {version}: reload and retry")]
    VersionConflict {
        /// The log's current version.
        version: u64,
    },
    /// The cluster would have too many partitions.
    #[error(
        "too many partitions: {requested} requested, but the cluster has room for only {free} more; delete a log first"
    )]
    TooManyPartitions {
        /// The requested number of new partitions.
        requested: u64,
        /// The number of partitions that can still be created.
        free: u64,
    },
    /// The log would have more replicas than there are hosts.
    #[error("{replicas} replicas need as many nodes on different hosts, but the cluster has only {nodes}")]
    TooFewNodes {
        /// The requested number of replicas.
        replicas: u32,
        /// The number of hosts that can hold a replica.
        nodes: u32,
    },
    /// A number or a setting is invalid, for the given reason.
    #[error("{0}")]
    Invalid(String),
    /// The command would add partitions to a sealed log.
    #[error("the log {name} is sealed, so no partitions can be added: create another log")]
    Sealed {
        /// The log's name.
        name: String,
    },
    /// The command would add partitions to a log with a state machine, and was not forced.
    #[error(
        "the log {name} has a state machine, so adding partitions would route some keys to empty states. Force the \
         change only if the application does not route by key, or moves its state itself"
    )]
    HasStateMachine {
        /// The log's name.
        name: String,
    },
    /// The log to be created exists, but has fewer partitions than were requested.
    #[error(
        "the log {name} already exists with fewer partitions: it has {existing}, and {requested} were requested"
    )]
    FewerPartitions {
        /// The log's name.
        name: String,
        /// The number of partitions that it has.
        existing: u32,
        /// The requested number.
        requested: u32,
    },
}

/// Checks the name of a log.
///
/// # Errors
/// If `name` is not a valid [`LogName`].
pub fn check_log_name(name: &str) -> Result<(), LogRejection> {
    name.parse::<LogName>().map(drop).map_err(|invalid| LogRejection::BadName(invalid.to_string()))
}

/// The logs, indexed by id and by name. Clones share all unchanged data.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Catalog {
    /// Skipped by serde, because a snapshot stores the logs in separate sections.
    #[serde(skip)]
    logs: PagedMap<LogInfo, LogId>,
    /// The id of each log, keyed by its name. It is rebuilt from `logs` when a snapshot is restored.
    #[serde(skip)]
    names: PagedMap<LogId>,
    /// The most recently deleted logs, oldest first.
    deleted: Arc<VecDeque<LogId>>,
    /// The version of the partition map that last added partitions to an existing log.
    pub(crate) last_growth_version: u64,
    /// The initial cursors for added partitions. They are retained until their log has no pending partition.
    initial_cursors: Arc<BTreeMap<LogId, Arc<InitialCursors>>>,
}

impl Catalog {
    pub(crate) fn get(&self, id: LogId) -> Option<&LogInfo> {
        self.logs.get(&id)
    }

    pub(crate) fn get_by_name(&self, name: &str) -> Option<&LogInfo> {
        self.get(*self.names.get(name.as_bytes())?)
    }

    /// The logs whose names are at or after `name`, in the order of their names.
    pub(crate) fn iter_from<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a LogInfo> {
        self.names.iter_from(name).filter_map(|(_, id)| self.get(*id))
    }

    /// Whether the log is among the most recently deleted ones.
    pub(crate) fn was_deleted(&self, id: LogId) -> bool {
        self.deleted.contains(&id)
    }

    /// Adds a log, or replaces one that has the same id and name.
    pub(crate) fn put(&mut self, log: LogInfo) {
        if self.names.get(log.name.as_bytes()).is_none() {
            self.names.insert(log.name.clone().into_bytes(), log.id);
        }
        self.logs.insert(log.id, log);
    }

    pub(crate) fn initial_cursors(&self, id: LogId) -> Option<&InitialCursors> {
        self.initial_cursors.get(&id).map(Arc::as_ref)
    }

    /// Sets the initial cursors for those partitions of a pending log that have not started yet.
    pub(crate) fn set_initial_cursors(&mut self, id: LogId, cursors: InitialCursors) {
        Arc::make_mut(&mut self.initial_cursors).insert(id, Arc::new(cursors));
    }

    /// Records that `count` more partitions have reached the log's desired state. The last partition to do so completes
    /// the log's creation or deletion.
    pub(crate) fn complete_pending(&mut self, id: LogId, partition_count: u32) {
        let is_deletion_complete = self.logs.update(&id, |log| {
            log.pending = log.pending.saturating_sub(partition_count);
            if log.pending == 0 && log.state == LogState::Creating {
                log.state = LogState::Live;
            }
            log.pending == 0 && log.state == LogState::Deleting
        });
        if self.initial_cursors.contains_key(&id) && self.get(id).is_none_or(|log| log.pending == 0) {
            Arc::make_mut(&mut self.initial_cursors).remove(&id);
        }
        if is_deletion_complete == Some(true)
            && let Some(entry) = self.logs.remove(&id)
        {
            self.names.remove(entry.1.name.as_bytes());
            let deleted = Arc::make_mut(&mut self.deleted);
            deleted.drain(..deleted.len().saturating_sub(DELETED_MAX - 1));
            deleted.push_back(id);
        }
    }

    /// The logs, for a snapshot.
    pub(crate) fn pages(&self) -> &PagedMap<LogInfo, LogId> {
        &self.logs
    }

    /// Replaces the logs with those from a snapshot.
    pub(crate) fn restore(&mut self, logs: PagedMap<LogInfo, LogId>) {
        self.names = PagedMap::default();
        logs.iter().for_each(|(id, log)| self.names.insert(log.name.clone().into_bytes(), *id));
        self.logs = logs;
    }
}
