//! The metrics of a node's Kafka gateway. Their size is bounded, whatever the clients do.

use crate::Histogram;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The number of groups in a status that is sent over the network.
const STATUS_GROUPS_MAX: usize = 20;

/// The report that a Kafka gateway publishes once a second. Its counters start when the node is opened.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct KafkaReport {
    /// The time from the gateway's start to this report.
    pub uptime_ms: u64,
    /// The requests of each API that a client has used, by Kafka's name of the API.
    pub apis: BTreeMap<String, ApiReport>,
    /// The open connections, excluding those that are still authenticating.
    pub connections: u64,
    /// The setting `kafka.connections`.
    pub connections_max: u64,
    /// Bytes received from clients.
    pub received_bytes: u64,
    /// Bytes sent to clients.
    pub sent_bytes: u64,
    /// The memory that requests, responses and the subscriptions of consumers hold.
    pub memory_bytes: u64,
    /// The setting `kafka.memory`.
    pub memory_bytes_max: u64,
    /// The consumer groups that this node coordinates.
    pub groups: GroupsReport,
    /// The compaction of the partitions that this node leads.
    pub compaction: CompactionReport,
}

/// The completed requests of one Kafka API.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ApiReport {
    /// For each request, the time from its arrival until its response was ready.
    pub duration_us: Histogram,
    /// The number of responses that had an error code, by the name of that code.
    pub errors: BTreeMap<String, u64>,
}

/// The consumer groups that a node coordinates, as of its last measurement of their lag.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct GroupsReport {
    /// The number of groups, including those without members.
    pub count: u64,
    /// The number of rebalances that this node has coordinated.
    pub rebalances: u64,
    /// The total lag of the groups.
    pub lag_records: u64,
    /// The partition in which a group has made no progress for the longest time.
    pub longest_stall: Option<GroupStall>,
    /// The 1,000 groups with the highest lag, in descending order. A status that was sent over the network has only
    /// the first 20.
    #[serde(serialize_with = "serialize_first_groups", deserialize_with = "deserialize_groups")]
    pub most_lagging: Arc<[GroupReport]>,
    /// The 2,000 highest lags of a group in a topic. A status that was sent over the network has none.
    #[serde(skip)]
    pub topic_lags: Arc<[TopicLag]>,
}

fn serialize_first_groups<S: Serializer>(groups: &[GroupReport], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(groups.iter().take(STATUS_GROUPS_MAX))
}

fn deserialize_groups<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Arc<[GroupReport]>, D::Error> {
    Vec::deserialize(deserializer).map(Arc::from)
}

/// One consumer group.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct GroupReport {
    /// The group's name.
    pub group: String,
    /// Kafka's name of the group's state, such as `Stable` or `Empty`.
    pub state: String,
    /// The group's lag in all its topics.
    pub lag_records: u64,
    /// The duration of the group's longest current [stall](GroupStall), or 0 if it has none.
    pub stalled_ms: u64,
    /// The number of rebalances since this node became the group's coordinator.
    pub rebalances: u64,
}

/// The lag of a group in one topic.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct TopicLag {
    /// The group's name.
    pub group: String,
    /// The topic's name.
    pub topic: String,
    /// The number of records after the group's committed offsets.
    pub lag_records: u64,
}

/// A partition in which a group makes no progress. A stall begins when a partition that is assigned to a member has a
/// lag, and ends when the group commits another offset or has no lag any more. It continues if the member leaves.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct GroupStall {
    /// The group's name.
    pub group: String,
    /// The topic's name.
    pub topic: String,
    /// The number of the partition within its topic.
    pub partition: i32,
    /// The group's lag in this partition.
    pub lag_records: u64,
    /// The time since the stall began.
    pub stalled_ms: u64,
}

/// The compaction of the partitions that a node leads.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct CompactionReport {
    /// Bytes of the records that no cycle has compacted yet.
    pub dirty_bytes: u64,
    /// The number of partitions whose cycle is running, or is waiting for its turn.
    pub due_partitions: u64,
    /// The number of successful cycles.
    pub cycles: u64,
    /// The number of failed attempts.
    pub failures: u64,
    /// The partition with the most failures in a row, if the last attempt of any partition has failed.
    pub worst_failure: Option<CompactionFailure>,
}

/// A partition whose last attempts at compaction have failed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct CompactionFailure {
    /// The name of the partition's topic.
    pub topic: String,
    /// The number of attempts that have failed in a row.
    pub attempts: u64,
    /// The error of the last attempt.
    pub error: String,
}
