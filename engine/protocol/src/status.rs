//! The state of a node, as reported to clients. It is sent as JSON, so fields are only ever added. A node with many
//! partitions returns its status in several pages, each for a range of partitions.
//!
//! In a *lost-quorum recovery*, an operator lets one replica continue after a majority is permanently lost.

use crate::{Alarm, ShardReport};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tidelog_types::{Generation, Index, NodeId, Offset, PartitionId, PossibleLoss};

/// State of a node.
///
/// # Examples
/// ```
/// use tidelog_protocol::NodeStatus;
/// let status = NodeStatus::default();
/// assert_eq!(status.stalled_ms, 0, "node {} waits for its disk", status.node);
/// ```
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeStatus {
    /// The node's configured ID.
    pub node: NodeId,
    /// The address at which clients and peers reach the node.
    pub address: String,
    /// The node's zone (`node.zone`). If it is empty, the node shares a zone with no other node.
    pub zone: String,
    /// The node's host (`node.host`). If it is empty, the node shares a host with no other node.
    #[serde(default)]
    pub host: String,
    /// The kernel's boot ID on the node's host, or empty if it is unknown.
    #[serde(default)]
    pub boot_id: String,
    /// The number of shards on the node.
    pub shards: u32,
    /// Time since the process started.
    pub uptime_ms: u64,
    /// The Tidelog version that the node runs.
    pub version: String,
    /// The cluster's tag in hex, which is the same on all its nodes. Empty before bootstrap. The cluster ID itself is
    /// never disclosed to clients.
    pub cluster: String,
    /// The name of the cluster. Empty before bootstrap, because an unauthenticated client could then use it to pose as
    /// an initial member.
    #[serde(default)]
    pub cluster_name: String,
    /// The reason why the node is not serving its log or not participating in the cluster. Empty if it does both.
    #[serde(default)]
    pub waiting: String,
    /// The replication factor with which the cluster's initial log (named `default`) was created.
    #[serde(default)]
    pub replication: u32,
    /// The number of partitions with which the log `default` was created.
    #[serde(default)]
    pub cluster_partitions: u64,
    /// The feature level that the node uses. It determines which record and message formats are allowed, so that two
    /// versions can run together during a rolling upgrade.
    #[serde(default)]
    pub feature_level: u32,
    /// The highest feature level that the node's version supports.
    #[serde(default)]
    pub feature_level_supported: u32,
    /// The partition ID of the consistent core. It is the same in every cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub core_partition: Option<PartitionId>,
    /// The version of the partition map that all shards of the node have, if they have one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub map_version: Option<u64>,
    /// The node has started its initial replicas of all partitions with a lower ID. It may still start a replica of any
    /// other partition, once its copy of the catalog has caught up.
    #[serde(default)]
    pub started_below: PartitionId,
    /// Peers to which the node has an established connection.
    pub connected: Vec<NodeId>,
    /// The node's replicas, limited to the requested range of partitions.
    pub partitions: Vec<PartitionStatus>,
    /// The first partition of the next page, if this response does not cover all partitions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_partition: Option<PartitionId>,
    /// The node's wall clock when it responded, in milliseconds since 1970.
    #[serde(default)]
    pub wall_ms: u64,
    /// How far the wall clock is ahead of the smoothed clock that the node uses for timestamps; negative if it is
    /// behind.
    #[serde(default)]
    pub time_step_ms: i64,
    /// How long the oldest record has waited for the disk, or 0 if the disk is not stalled.
    #[serde(default)]
    pub stalled_ms: u64,
    /// Whether an operator has drained the node, so that it leads no partition that another node can lead.
    #[serde(default)]
    pub drained: bool,
    /// Whether an operator has put the node in maintenance, as far as the node knows. Its replicas are then not
    /// re-replicated elsewhere while it is offline.
    #[serde(default)]
    pub in_maintenance: bool,
    /// Whether the cluster has marked the node as failed because it was offline for too long, and does not place
    /// replicas on it again yet.
    #[serde(default)]
    pub has_failed: bool,
    /// How much longer the node is deprioritized in elections because its disk stalled recently.
    #[serde(default)]
    pub deprioritized_ms: u64,
    /// Number of disk stalls since the process started.
    #[serde(default)]
    pub stalls: u64,
    /// Bytes of records from peers that are waiting for space in the WAL.
    #[serde(default)]
    pub waiting_bytes: u64,
    /// Free bytes on the data directory's file system, as measured within the last few seconds. `None` before the first
    /// measurement.
    #[serde(default)]
    pub disk_free_bytes: Option<u64>,
    /// The percentage of its disk that the node needs for its replicas. Removed entries whose space is not reclaimed
    /// yet count as free, and files of other programs reduce the capacity. `None` before the first measurement.
    #[serde(default)]
    pub disk_used_percent: Option<u8>,
    /// Bytes that the configuration requires on that file system, including the current WAL. With less space, the node
    /// accepts no records or retains less than `retention.bytes`.
    #[serde(default)]
    pub disk_needed_bytes: u64,
    /// Bytes of the WAL's segments, including preallocated ones.
    #[serde(default)]
    pub disk_log_bytes: u64,
    /// A description of a problem with disk space. Empty if there is none.
    #[serde(default)]
    pub disk_shortfall: String,
    /// The scrub results of each shard that has responded and has an open WAL, since that WAL was opened.
    #[serde(default)]
    pub scrub: Vec<ScrubStatus>,
    /// The slow WAL batches of all shards since their WALs were opened, grouped by likely cause.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub slow_batches: Vec<SlowBatchStatus>,
    /// The fill levels and limits of the node's bounded queues. Only the page that begins with partition 0 includes
    /// them.
    #[serde(default)]
    pub queues: Vec<QueueStatus>,
    /// Waits that may need an operator to resolve them. Each page of a status lists the waits of its range of
    /// partitions, and the first page also lists those of the node.
    #[serde(default)]
    pub waits: Vec<WaitStatus>,
    /// The number of partitions in the node's copy of the partition map, excluding the consistent core.
    #[serde(default)]
    pub map_partitions: u64,
    /// The node's active alarms, at most one per kind and peer. Only the first page of a status has `alarms`, `reports`
    /// and `settings`.
    #[serde(default)]
    pub alarms: Vec<Alarm>,
    /// The latest report of each shard that has responded.
    #[serde(default)]
    pub reports: Vec<ShardReport>,
    /// The node's values of the configuration keys in the sections `replication`, `limits` and `admin`. A node with a
    /// Kafka gateway adds those of `kafka`, and the advertised address of each further listener.
    #[serde(default)]
    pub settings: BTreeMap<String, String>,
}

impl NodeStatus {
    /// Whether every shard has responded and has an open WAL. Otherwise replicas may be missing from the status.
    pub fn has_all_shards(&self) -> bool {
        // `scrub` has one element for each such shard.
        self.scrub.len() >= self.shards.max(1) as usize
    }

    /// Retains only the waits that belong to this page of the status, which begins at partition `first`. If there are
    /// more than 1,024, the waits of the node and of the lowest partitions take priority.
    pub fn trim_waits(&mut self, first: PartitionId) {
        const WAITS_MAX: usize = 1024;
        let next_page_start = self.next_partition;
        let is_in_page = |partition| first <= partition && next_page_start.is_none_or(|end| partition < end);
        self.waits.retain(|wait| wait.partition.map_or(first == PartitionId(0), is_in_page));
        self.waits.sort_by_key(|wait| wait.partition);
        self.waits.truncate(WAITS_MAX);
    }
}

/// Something that the node is waiting for without a timeout, and the command that resolves the wait.
///
/// # Examples
/// ```
/// use tidelog_protocol::NodeStatus;
/// for wait in NodeStatus::default().waits {
///     println!("{} waits for {}: {}", wait.subject, wait.waits_for, wait.command);
/// }
/// ```
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct WaitStatus {
    /// The kind of wait, as a machine-readable identifier. `docs/operations/troubleshooting.md` lists the kinds.
    pub kind: String,
    /// The affected partition, or `None` if the wait concerns the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partition: Option<PartitionId>,
    /// The thing that waits, such as `partition 3`.
    pub subject: String,
    /// The event that it waits for, such as `a leader`.
    pub waits_for: String,
    /// Time since the wait began, by the node's monotonic clock. A restart resets it.
    pub waited_ms: u64,
    /// The command that ends the wait, without `--cluster`.
    pub command: String,
}

/// The fill level of one bounded queue, in the shard where it is fullest.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct QueueStatus {
    /// The queue's name in `docs/reference/limits.md`, which ends with the unit.
    pub name: String,
    /// The shard's number.
    pub shard: u32,
    /// The current fill level, in the unit of `name`.
    pub used: u64,
    /// The queue's capacity in one shard.
    pub limit: u64,
}

/// The WAL batches that took more than three times the usual time and share a likely cause.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SlowBatchStatus {
    /// The cause, as a machine-readable identifier. `docs/operations/tuning.md` lists the causes.
    pub cause: String,
    /// The number of batches.
    pub batches: u64,
    /// The total time that these batches took beyond the usual time.
    pub lost_us: u64,
}

/// Results of scrubbing one shard's WAL, snapshots and small files.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ScrubStatus {
    /// The shard's number.
    pub shard: u32,
    /// Number of complete scrub passes over the WAL.
    pub passes: u64,
    /// Bytes read in the current scrub pass, or in the last one.
    pub bytes: u64,
    /// Entries that were found corrupt and queued for repair, or that were found in a corrupt range and rewritten.
    pub repaired: u64,
    /// Corrupt ranges that needed no repair, because they held no entry that is still needed.
    pub superseded: u64,
    /// Segment summaries and copies of segment headers that were corrupt and were rewritten.
    #[serde(default)]
    pub rewritten: u64,
    /// Snapshots and small files, such as `identity`, that are corrupt or missing and have not been replaced yet.
    #[serde(default)]
    pub corrupt_files: u64,
    /// A description of the last corrupt range of the WAL, and of the last corrupt file. Empty if none was found.
    pub last: String,
}

/// A follower or learner, as its leader sees it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FollowerStatus {
    /// The follower's node ID.
    pub node: NodeId,
    /// The highest index that the follower has acknowledged to this leader (Raft's match index), or 0 if it has
    /// acknowledged nothing since this leader was elected.
    pub confirmed: Index,
    /// Entries in the leader's log that the follower has not acknowledged.
    pub entries_behind: u64,
    /// The size of those entries in bytes, possibly slightly overstated. `None` if the leader has removed some of them.
    #[serde(default)]
    pub bytes_behind: Option<u64>,
    /// The time from the first of those entries to the leader's newest entry, possibly slightly overstated. `None` if
    /// the leader has removed some of them.
    #[serde(default)]
    pub behind_ms: Option<u64>,
    /// Whether the follower responds, accepts entries, and is missing at most 16 MiB of committed entries.
    #[serde(default)]
    pub in_sync: bool,
}

/// The progress of a snapshot that a replica is receiving from a peer.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SnapshotProgress {
    /// The node that sends the snapshot.
    pub from: NodeId,
    /// Bytes received so far.
    pub received_bytes: u64,
    /// The total size of the snapshot, or 0 while it is unknown. The sender does not know the size in advance if the
    /// state machine keeps its state on disk, because that state is streamed as it is read.
    pub bytes: u64,
    /// Time since the replica began to fetch the snapshot.
    #[serde(default)]
    pub running_ms: u64,
}

/// The first corrupt entry that prevents a replica from leading, because its bytes are lost or its effect on the
/// partition's state is unknown.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CorruptionStatus {
    /// The entry's index.
    pub index: Index,
    /// The entry's generation, or 0 if the entry is no longer retained.
    pub generation: Generation,
    /// The generation of the preceding entry, if a lost-quorum recovery may truncate the log just before the corrupt
    /// entry. `None` if the corrupt entry is known to be committed.
    pub generation_before: Option<Generation>,
    /// Nodes from which the entry was requested and that do not have its bytes.
    pub missing_on: Vec<NodeId>,
}

/// The role of a replica in its partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReplicaRole {
    /// The voter that is the leader.
    Leader,
    /// A voter that follows a leader, or waits for one.
    #[default]
    Follower,
    /// A voter that is campaigning.
    Candidate,
    /// A replica without a vote.
    Learner,
}

impl std::fmt::Display for ReplicaRole {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(match self {
            ReplicaRole::Leader => "leader",
            ReplicaRole::Follower => "follower",
            ReplicaRole::Candidate => "candidate",
            ReplicaRole::Learner => "learner",
        })
    }
}

/// State of one replica.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PartitionStatus {
    /// The partition's ID.
    pub partition: PartitionId,
    /// The name of the partition's log. Empty for the consistent core.
    #[serde(default)]
    pub log: String,
    /// The partition's number in its log.
    #[serde(default)]
    pub number: u32,
    /// The nodes of the partition's initial replicas, each with a 32-bit tag that identifies its data directory. Only
    /// set if the partition is missing from the node's partition map.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub initial: Vec<(NodeId, u32)>,
    /// The first offset that can be read.
    #[serde(default)]
    pub start: Offset,
    /// The offset after the last record that the replica knows to be committed.
    #[serde(default)]
    pub end: Offset,
    /// Bytes of the entries from `start` on, possibly slightly overstated.
    #[serde(default)]
    pub bytes: u64,
    /// The replication factor of the partition's log. It is 0 for the consistent core, and if the partition is missing
    /// from the node's partition map.
    #[serde(default)]
    pub replicas: u32,
    /// Whether the partition's log is being restored from a backup, during which it serves no requests.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restoring: bool,
    /// The records that the partition may have given up, until an operator clears this alarm.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub possible_loss: Option<PossibleLoss>,
    /// The replica's role.
    pub role: ReplicaRole,
    /// The partition's leader, if the replica knows one.
    pub leader: Option<NodeId>,
    /// The cause of the last leadership transfer that this replica has begun since its node started: `requested`,
    /// `shutdown`, `removal`, `disk_stalled`, `disk_lagging`, `disk_full`, `drained`, `state_machine`, `log_only`,
    /// `no_bucket`, `cut_link` or `balancing`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_transfer: Option<String>,
    /// The replica's generation.
    pub generation: Generation,
    /// Highest index that the replica knows to be committed.
    pub high_water: Index,
    /// The replica's low-water mark, which also accounts for the entries that its peers need.
    pub low_water: Index,
    /// First index that can be read from this node: the later of low-water mark and log start.
    #[serde(default)]
    pub first_readable: Index,
    /// First index that readers may see, as agreed by all replicas.
    #[serde(default)]
    pub log_start: Index,
    /// The highest index that the node's newest snapshot covers, or 0 if there is no snapshot.
    #[serde(default)]
    pub snapshot: Index,
    /// The reason why the low-water mark cannot advance: `snapshot` or `log_start` (a newer one would free more),
    /// `apply`, `reader` or `backup` (the entries are pinned), `repair`, `follower N` (that follower lags), `followers`
    /// (this node is not the leader, and must be able to serve followers if it is elected), `state` (a state machine on
    /// another node may need the entries), or `no snapshot and no log start`.
    #[serde(default)]
    pub low_water_held_by: String,
    /// On a leader: the lag of each other replica.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub followers: Vec<FollowerStatus>,
    /// The snapshot that this replica is receiving from a peer, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub receives_snapshot: Option<SnapshotProgress>,
    /// On a leader: replicas that must fetch a snapshot, because the entries that they are missing are no longer
    /// retained.
    #[serde(default)]
    pub needs_snapshot: Vec<NodeId>,
    /// Highest index that is durable on this node.
    pub durable: Index,
    /// The highest index that the state machine has applied, or `None` if the partition has no state machine.
    pub applied: Option<Index>,
    /// Whether the partition feeds a state machine whose state this replica does not have, either because its node runs
    /// no state machine for the partition or because the state has yet to arrive from a peer.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub missing_state: bool,
    /// Entries between this replica's high-water mark and the highest mark of any node. Clients that query several
    /// nodes fill this in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag: Option<u64>,
    /// Highest index in the node's log.
    pub last: Index,
    /// The generation of the last entry, or 0 if the log is empty.
    #[serde(default)]
    pub last_generation: Generation,
    /// The last entry of each earlier generation, newest first, back to the generation of the entry at `high_water`.
    /// A recovery plan compares the uncommitted tails of logs by these entries.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier_generations: Vec<tidelog_types::Position>,
    /// The voters. During a membership change, these are the incoming voters.
    pub voters: Vec<NodeId>,
    /// The outgoing voters during a membership change. Until the change finishes, decisions need a majority of both
    /// sets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outgoing: Vec<NodeId>,
    /// The learners, which receive the log but do not vote.
    pub learners: Vec<NodeId>,
    /// The ID of the configuration: the index of its entry, or 0 for the initial configuration.
    #[serde(default)]
    pub configuration: Index,
    /// Nodes that report that this replica was removed from the partition. A single report is not enough for the node
    /// to drop the replica, but an operator can confirm the removal with [`Admin::Forget`].
    ///
    /// [`Admin::Forget`]: crate::Admin::Forget
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removal_reported_by: Vec<NodeId>,
    /// Number of corrupt entries.
    pub corrupt_entries: u64,
    /// The first corrupt entry that prevents the replica from leading.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub corruption: Option<CorruptionStatus>,
    /// The newest generation whose hard state is durable on this node.
    #[serde(default)]
    pub durable_generation: Generation,
    /// Whether the replica has had no leader for ten election timeouts. Only then does it take part in a lost-quorum
    /// recovery.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leaderless: bool,
    /// On a leader: replicas that lost entries which they had acknowledged to it, and that no longer count towards a
    /// majority.
    #[serde(default)]
    pub lost: Vec<NodeId>,
    /// Whether the leader's log conflicts with entries that this replica knows to be committed. The replica does not
    /// follow such a leader.
    #[serde(default)]
    pub contradicted: bool,
    /// Whether this replica was prepared for a lost-quorum recovery in which another replica continues, and has no
    /// entry from after that recovery yet. Meanwhile it does not campaign, and it ignores replicas from before the
    /// recovery.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_recovery: bool,
    /// Whether the replica is excluded: it neither votes nor acknowledges entries, because its node has lost entries
    /// that it had acknowledged.
    #[serde(default)]
    pub excluded: bool,
    /// Number of rejected messages: messages that no correct peer sends, and messages whose generation is too high for
    /// elections to explain.
    #[serde(default)]
    pub rejected_messages: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_wait_appears_in_exactly_one_status_page() {
        // Returns the partitions of the waits that remain in the page from `first` up to `next`. `None` is the node's
        // wait.
        let waits_in_page = |first, next: Option<u64>| {
            let next_partition = next.map(PartitionId);
            let waits = [Some(9), None, Some(0), Some(5)]
                .map(|id| WaitStatus { partition: id.map(PartitionId), ..WaitStatus::default() });
            let mut status = NodeStatus { waits: waits.into(), next_partition, ..NodeStatus::default() };
            status.trim_waits(PartitionId(first));
            status.waits.iter().map(|wait| wait.partition.map(PartitionId::get)).collect::<Vec<_>>()
        };
        assert_eq!(waits_in_page(0, Some(5)), [None, Some(0)]);
        assert_eq!(waits_in_page(5, None), [Some(5), Some(9)]);
    }
}
