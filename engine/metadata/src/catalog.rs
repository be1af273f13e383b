//! The catalog of logs: their names, settings and partitions.
//!
//! The catalog says what is wanted. The leader of each partition writes that into its own log, as a `Settings` or a
//! `Delete` entry, and reports when the entry is committed. Until then the partition is *pending*.

use crate::ids::PartitionIds;
use crate::pages::PagedMap;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use tidelog_types::{CursorName, Era, LogId, LogName, LogSettings, NodeId, PartitionId, PrincipalId};

/// The number of deleted logs whose ids are remembered, so that a late copy of their creation is refused.
const DELETED_MAX: usize = 1024;

/// The cursors with which added partitions begin, each with its lifetime in ms, or 0 if it never expires.
pub type FirstCursors = BTreeMap<CursorName, u64>;

/// Texts that a log carries for the Kafka gateway, by their names. They have at most 2 KiB.
pub type Properties = BTreeMap<String, String>;

/// The wanted shape of a log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LogSpec {
    /// The number of partitions. It can only rise.
    pub partitions: u32,
    /// The number of replicas of each partition. With `None`, an existing log keeps its number. A new one gets 3, or
    /// `cluster.replication` of the bootstrap if that is more, and at most one on each node.
    pub replicas: Option<u32>,
    /// The settings.
    pub settings: LogSettings,
}

impl Default for LogSpec {
    fn default() -> LogSpec {
        LogSpec { partitions: 1, replicas: None, settings: LogSettings::default() }
    }
}

/// The stage of a log's life.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LogState {
    /// Not every partition has reported its first settings. The log can be used already.
    Creating,
    /// Every partition has begun.
    Live,
    /// The log is being deleted. Its name is free when all partitions have committed their deletion.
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
    /// The id, which its creator has drawn.
    pub id: LogId,
    /// The name.
    pub name: String,
    /// The stage of its life.
    pub state: LogState,
    /// The version of the settings. It rises with each alteration, also across recoveries of the core.
    pub version: u64,
    /// The settings.
    pub settings: LogSettings,
    /// The wanted number of replicas of each partition.
    pub replicas: u32,
    /// The partitions.
    pub partitions: PartitionIds,
    /// The number of partitions that have not reported these settings, or their deletion.
    pub pending: u32,
    /// The client that has created it or added partitions last, whose quota it counts for.
    pub owner: PrincipalId,
    /// Whether a seal of the whole log has begun. No partition can be added then.
    pub sealed: bool,
    /// The settings that only Kafka clients use. They travel in the tail of a message: see `docs/formats/envelope.md`.
    #[serde(skip)]
    pub properties: Properties,
}

impl LogInfo {
    /// The property with the id that the log had before its cluster was restored.
    pub const TOPIC_ID: &str = "topic.id";

    /// Whether Kafka clients rely on the last record of each key. Such a log keeps all records.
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

    /// Returns a log without partitions, whose settings remove nothing.
    pub(crate) fn new(id: LogId, name: String, owner: PrincipalId, version: u64, replicas: u32) -> LogInfo {
        let (state, settings, partitions) =
            (LogState::Creating, LogSettings::UNTIL_TRIMMED, PartitionIds::default());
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

    /// The log's shape, as the start of an alteration.
    pub fn spec(&self) -> LogSpec {
        LogSpec { partitions: self.partitions.len(), replicas: Some(self.replicas), settings: self.settings }
    }

    /// The state that each of its partitions is to reach.
    pub fn goal(&self) -> Goal {
        Goal {
            version: self.version,
            settings: self.settings,
            deleted: self.state == LogState::Deleting,
            era: Era(0),
        }
    }
}

/// The part of a partition's state that follows the catalog.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Goal {
    /// The version of the settings, or 0 if there is no `Settings` entry.
    pub version: u64,
    /// The settings.
    pub settings: LogSettings,
    /// Whether there is a `Delete` entry.
    pub deleted: bool,
    /// In a report: the era of the partition.
    pub era: Era,
}

impl Goal {
    /// Whether a partition in this state needs no further entry for `goal`.
    pub fn meets(&self, goal: &Goal) -> bool {
        self.deleted || !goal.deleted && self.version >= goal.version
    }
}

/// A partition whose creation the core has lost, as one of its replicas describes it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct OrphanPartition {
    /// Its id.
    pub id: PartitionId,
    /// Its initial replicas, each with the [tag](crate::directory_tag) of its data directory.
    pub initial: Vec<(NodeId, u32)>,
}

/// The reason why a log was not created, altered or deleted. Nothing has changed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum LogRefusal {
    /// The name is not allowed, for this reason.
    #[error("{0}")]
    BadName(String),
    /// Another log has the name.
    #[error("the log {name} exists already")]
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
    #[error("the log {name} is being deleted: wait until it is gone")]
    Deleting {
        /// Its name.
        name: String,
    },
    /// The log has another version than was expected.
    #[error("the log was altered meanwhile, and has version {version} now: read it again")]
    Changed {
        /// Its version.
        version: u64,
    },
    /// The cluster would have too many partitions.
    #[error("the cluster has room for {free} more partitions, not for {wanted}: delete a log first")]
    TooManyPartitions {
        /// The number of new partitions.
        wanted: u64,
        /// The number for which there is room.
        free: u64,
    },
    /// More replicas than hosts.
    #[error("{replicas} replicas need as many nodes on different hosts, and the cluster has {nodes}")]
    TooFewNodes {
        /// The wanted number of replicas.
        replicas: u32,
        /// The number of hosts that can hold one.
        nodes: u32,
    },
    /// A number or a setting is not allowed, for this reason.
    #[error("{0}")]
    Invalid(String),
    /// Partitions were to be added to a sealed log.
    #[error("the log {name} is sealed and takes no more partitions: create another log")]
    Sealed {
        /// Its name.
        name: String,
    },
}

/// Checks the name of a log.
///
/// # Errors
/// If it is no [`LogName`].
pub fn check_log_name(name: &str) -> Result<(), LogRefusal> {
    name.parse::<LogName>().map(drop).map_err(|invalid| LogRefusal::BadName(invalid.to_string()))
}

/// The logs, by id and by name. Copies share what has not changed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Catalog {
    /// A snapshot has them in parts of their own.
    #[serde(skip)]
    logs: PagedMap<LogInfo, LogId>,
    #[serde(skip)]
    names: PagedMap<LogId>,
    /// The logs that were deleted last, the oldest first.
    deleted: Arc<VecDeque<LogId>>,
    /// The version of the map that last added partitions to an existing log.
    pub(crate) grown: u64,
    /// The cursors for added partitions, until no partition of their log is pending.
    first_cursors: Arc<BTreeMap<LogId, Arc<FirstCursors>>>,
}

impl Catalog {
    pub(crate) fn get(&self, id: LogId) -> Option<&LogInfo> {
        self.logs.get(&id)
    }

    pub(crate) fn named(&self, name: &str) -> Option<&LogInfo> {
        self.get(*self.names.get(name.as_bytes())?)
    }

    /// The logs from this name on, in the order of their names.
    pub(crate) fn from<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a LogInfo> {
        self.names.from(name).filter_map(|(_, id)| self.get(*id))
    }

    /// Whether this log is one of those that were deleted last.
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

    pub(crate) fn first_cursors(&self, id: LogId) -> Option<&FirstCursors> {
        self.first_cursors.get(&id).map(Arc::as_ref)
    }

    /// Sets the cursors for the partitions of a pending log that have not begun yet.
    pub(crate) fn set_first_cursors(&mut self, id: LogId, cursors: FirstCursors) {
        Arc::make_mut(&mut self.first_cursors).insert(id, Arc::new(cursors));
    }

    /// Counts that so many partitions have reached the log's goal. The last one completes a creation or a deletion.
    pub(crate) fn settle(&mut self, id: LogId, partitions: u32) {
        let is_gone = self.logs.change(&id, |log| {
            log.pending = log.pending.saturating_sub(partitions);
            if log.pending == 0 && log.state == LogState::Creating {
                log.state = LogState::Live;
            }
            log.pending == 0 && log.state == LogState::Deleting
        });
        if self.first_cursors.contains_key(&id) && self.get(id).is_none_or(|log| log.pending == 0) {
            Arc::make_mut(&mut self.first_cursors).remove(&id);
        }
        if is_gone == Some(true)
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

    /// Takes the logs of a snapshot.
    pub(crate) fn restore(&mut self, logs: PagedMap<LogInfo, LogId>) {
        self.names = PagedMap::default();
        logs.iter().for_each(|(id, log)| self.names.insert(log.name.clone().into_bytes(), *id));
        self.logs = logs;
    }
}
