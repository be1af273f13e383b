//! The state of a node, as reported to clients. It is sent as JSON, so fields are only ever added.

use crate::{ShardReport, Symptom};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tidelog_types::{Generation, Index, NodeId, Offset, PartitionId};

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
    /// The node's configured id.
    pub node: NodeId,
    /// The address at which clients and peers reach it.
    pub address: String,
    /// Its zone (`node.zone`). If it is empty, the node shares no zone.
    pub zone: String,
    /// Its host (`node.host`). If it is empty, the node shares no host.
    #[serde(default)]
    pub host: String,
    /// The id that its machine's kernel has drawn at boot, or nothing if that is not known.
    #[serde(default)]
    pub boot_id: String,
    /// Number of its shards.
    pub shards: u32,
    /// Time since the process started.
    pub uptime_ms: u64,
    /// Version of the program.
    pub version: String,
    /// The cluster's tag in hex, which is the same on all its nodes. Empty before bootstrap. Clients never get the
    /// cluster's id itself.
    pub cluster: String,
    /// The name of the cluster. Empty before bootstrap, when it would let a stranger pose as an initial member.
    #[serde(default)]
    pub cluster_name: String,
    /// The reason why the node does not serve its log, or takes no part in the cluster; empty if it does
    /// both.
    #[serde(default)]
    pub waiting: String,
    /// The replication factor with which the log `default` began.
    #[serde(default)]
    pub replication: u32,
    /// The number of partitions with which the log `default` began.
    #[serde(default)]
    pub cluster_partitions: u64,
    /// The feature level that the node uses.
    #[serde(default)]
    pub feature_level: u32,
    /// The highest feature level that the node's version supports.
    #[serde(default)]
    pub feature_level_spoken: u32,
    /// The id of the consistent core. It is the same in every cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub core_partition: Option<PartitionId>,
    /// The version of the partition map that all shards of the node have, if they have one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub map_version: Option<u64>,
    /// Peers to which the node has an established connection.
    pub connected: Vec<NodeId>,
    /// The node's replicas, or those that were asked for.
    pub partitions: Vec<PartitionStatus>,
    /// The first partition after those in this answer, if there are more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_partition: Option<PartitionId>,
    /// The node's wall clock when it answered, in milliseconds since 1970.
    #[serde(default)]
    pub wall_ms: u64,
    /// How far that clock is ahead of the time that the node uses for timestamps; negative if it is behind.
    #[serde(default)]
    pub time_step_ms: i64,
    /// How long the oldest record has waited for the disk, or 0 if the disk is not stalled.
    #[serde(default)]
    pub stalled_ms: u64,
    /// Whether an operator has drained the node, so that it leads nothing that others can lead.
    #[serde(default)]
    pub drained: bool,
    /// Whether the node is in maintenance, as far as it knows.
    #[serde(default)]
    pub in_maintenance: bool,
    /// Whether the cluster has given the node up for its absences, and does not trust it again yet.
    #[serde(default)]
    pub has_failed: bool,
    /// How long the node will still rank behind others in elections, because its disk stalled recently.
    #[serde(default)]
    pub ranks_behind_ms: u64,
    /// Number of stalls of its disk since the process started.
    #[serde(default)]
    pub stalls: u64,
    /// Bytes of records from peers that wait for room in the WAL.
    #[serde(default)]
    pub waiting_bytes: u64,
    /// Free bytes of the data directory's file system, as measured within the last seconds. `None` before the first
    /// measurement.
    #[serde(default)]
    pub disk_free_bytes: Option<u64>,
    /// The part of its disk that the node needs for its replicas, in percent. Garbage counts as free, and the files of
    /// other programs make the disk smaller. `None` before the first count.
    #[serde(default)]
    pub disk_used_percent: Option<u8>,
    /// Bytes that the configuration needs on that file system, including the current WAL. With less, the node takes no
    /// records, or keeps less than `retention.bytes` says.
    #[serde(default)]
    pub disk_needed_bytes: u64,
    /// Bytes of the WAL's segments, prepared ones included.
    #[serde(default)]
    pub disk_log_bytes: u64,
    /// A description of a problem with disk space. Empty if there is none.
    #[serde(default)]
    pub disk_trouble: String,
    /// The scrubbing results of each shard that has answered and has an open WAL, since the WAL was opened.
    #[serde(default)]
    pub scrub: Vec<ScrubStatus>,
    /// The slow batches of all shards since their WALs were opened, by their likely cause.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub slow_batches: Vec<SlowStatus>,
    /// How full the node's queues are. Only the piece of a status that begins with partition 0 has them.
    #[serde(default)]
    pub bounds: Vec<BoundStatus>,
    /// Waits that may not end by themselves. A piece of a status has those of its range of partitions. The first piece
    /// also has those of the node.
    #[serde(default)]
    pub waits: Vec<WaitStatus>,
    /// The number of partitions in the node's copy of the partition map, without the consistent core.
    #[serde(default)]
    pub map_partitions: u64,
    /// The node's symptoms, one of each kind and peer. Only the first piece of a status has this field and the next two.
    #[serde(default)]
    pub symptoms: Vec<Symptom>,
    /// The last report of each shard that has answered.
    #[serde(default)]
    pub reports: Vec<ShardReport>,
    /// The node's values of the keys in the sections `replication`, `limits` and `admin`.
    #[serde(default)]
    pub settings: BTreeMap<String, String>,
}

impl NodeStatus {
    /// Whether every shard has answered with an open WAL. Otherwise replicas may be missing from the status.
    pub fn has_all_shards(&self) -> bool {
        self.scrub.len() >= self.shards.max(1) as usize
    }

    /// Keeps the waits that belong to this piece of a status, which begins at the partition `first`. Of more than 1,024, it
    /// keeps those of the node and of the lowest partitions.
    pub fn trim_waits(&mut self, first: PartitionId) {
        const WAITS_MAX: usize = 1024;
        let next = self.next_partition;
        let within = |partition| first <= partition && next.is_none_or(|next| partition < next);
        self.waits.retain(|wait| wait.partition.map_or(first == PartitionId(0), within));
        self.waits.sort_by_key(|wait| wait.partition);
        self.waits.truncate(WAITS_MAX);
    }
}

/// A wait that has no time limit, and the way out of it.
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
    /// The kind of wait, as a word for programs. `docs/operations.md` lists the kinds.
    pub kind: String,
    /// The affected partition, or `None` if the wait concerns the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partition: Option<PartitionId>,
    /// The thing that waits, such as `partition 3`.
    pub subject: String,
    /// The event that it waits for, such as `a leader`.
    pub waits_for: String,
    /// Time since the wait began, by the node's monotonic clock. A restart begins it again.
    pub waited_ms: u64,
    /// The command that ends the wait, without `--cluster`.
    pub command: String,
}

/// One bounded queue, in the shard in which it is fullest.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BoundStatus {
    /// Its name in `docs/guarantees.md`, which ends with the unit.
    pub name: String,
    /// The shard.
    pub shard: u32,
    /// How much it holds now.
    pub used: u64,
    /// Its capacity in one shard.
    pub limit: u64,
}

/// The batches that took more than three times the usual time, for one likely cause.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SlowStatus {
    /// The cause, as a word for programs. `docs/tuning.md` lists the causes.
    pub cause: String,
    /// The number of batches.
    pub batches: u64,
    /// The time that they took beyond the usual time.
    pub lost_us: u64,
}

/// Results of scrubbing one shard's WAL.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ScrubStatus {
    /// The shard.
    pub shard: u32,
    /// Complete passes over the WAL.
    pub passes: u64,
    /// Bytes read in the present pass, or in the last one.
    pub bytes: u64,
    /// Entries that were found damaged and handed to repair, or found in a damaged range and written again.
    pub repaired: u64,
    /// Bad places that held no entry that is still needed.
    pub superseded: u64,
    /// Summaries of segments, and copies of segment headers, that were bad and were written again.
    #[serde(default)]
    pub rewritten: u64,
    /// A description of the last damaged range. Empty if none was found.
    pub last: String,
}

/// A follower or learner, as its leader sees it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FollowerStatus {
    /// Its node.
    pub node: NodeId,
    /// The highest index that it has confirmed to this leader, or 0 if it has confirmed nothing in this leadership.
    pub confirmed: Index,
    /// Entries of the leader's log that it has not confirmed.
    pub entries_behind: u64,
    /// The size of those entries in bytes, or a little more. `None` if the leader has removed some of them.
    #[serde(default)]
    pub bytes_behind: Option<u64>,
    /// The time from the first of those entries to the leader's newest, or a little more. `None` if the leader has
    /// removed some of them.
    #[serde(default)]
    pub behind_ms: Option<u64>,
    /// Whether it answers, takes entries, and lacks at most 16 MiB of the committed ones.
    #[serde(default)]
    pub in_sync: bool,
}

/// A snapshot that a replica gets from another one.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SnapshotProgress {
    /// The node that sends it.
    pub from: NodeId,
    /// Bytes received so far.
    pub received_bytes: u64,
    /// Bytes of the whole snapshot, or 0 while they are not known: a state on disk is sent as it is read.
    pub bytes: u64,
    /// Time since the replica began to fetch it.
    #[serde(default)]
    pub running_ms: u64,
}

/// The first entry that keeps a replica from leading: its bytes are lost, or its effect is not known.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DamageStatus {
    /// Its index.
    pub index: Index,
    /// Its generation, or 0 if the entry is no longer kept.
    pub generation: Generation,
    /// The generation of the preceding entry, if a recovery may truncate the log here. `None` if the entry is known to
    /// be committed.
    pub generation_before: Option<Generation>,
    /// Nodes that were asked for it, and do not have its bytes.
    pub lacked_by: Vec<NodeId>,
}

/// The part that a replica plays in its partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReplicaRole {
    /// A voter that leads.
    Leader,
    /// A voter that follows a leader, or waits for one.
    #[default]
    Follower,
    /// A voter that stands for election.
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
    /// The partition's id.
    pub partition: PartitionId,
    /// The name of its log. Empty for the consistent core.
    #[serde(default)]
    pub log: String,
    /// The partition's number in its log.
    #[serde(default)]
    pub number: u32,
    /// Only if the node's map lacks the partition: the nodes of its initial replicas, with the tags of their directories.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub initial: Vec<(NodeId, u32)>,
    /// The first offset that can be read.
    #[serde(default)]
    pub start: Offset,
    /// The offset after the last record that the replica knows to be committed.
    #[serde(default)]
    pub end: Offset,
    /// Bytes of the entries from the start on, or a little more.
    #[serde(default)]
    pub bytes: u64,
    /// The number of voters that its log asks for. It is 0 for the consistent core, and if the node's map lacks the partition.
    #[serde(default)]
    pub replicas: u32,
    /// Its log is being restored from a backup, and serves nothing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restoring: bool,
    /// The replica's role.
    pub role: ReplicaRole,
    /// The partition's leader, if the replica knows one.
    pub leader: Option<NodeId>,
    /// The replica's generation.
    pub generation: Generation,
    /// Highest index that the replica knows to be committed.
    pub high_water: Index,
    /// First index that the node keeps, for itself and for its peers.
    pub low_water: Index,
    /// First index that can be read from this node: the later of low-water mark and log start.
    #[serde(default)]
    pub first_readable: Index,
    /// First index that readers may see, as all replicas agreed.
    #[serde(default)]
    pub log_start: Index,
    /// The highest index that the node's newest snapshot covers, or 0 if there is no snapshot.
    #[serde(default)]
    pub snapshot: Index,
    /// The reason why the log does not begin later: `snapshot` or `log_start` (a newer one would free more),
    /// `apply`, `reader` or `backup` (a pin), `repair`, `follower N` (it is behind), `followers` (this node
    /// does not lead, and must be able to), `state` (a state machine on another node may need the entries),
    /// `no snapshot and no log start`.
    #[serde(default)]
    pub low_water_held_by: String,
    /// At a leader: how far each of the other replicas is behind.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub followers: Vec<FollowerStatus>,
    /// The snapshot that this replica is receiving from another one, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub receives_snapshot: Option<SnapshotProgress>,
    /// At a leader: replicas that need a snapshot, because the entries that they lack are not
    /// kept any more. They fetch it.
    #[serde(default)]
    pub needs_snapshot: Vec<NodeId>,
    /// Highest index that is durable on this node.
    pub durable: Index,
    /// The highest index that the state machine has applied, or `None` if the partition has no state machine.
    pub applied: Option<Index>,
    /// The partition feeds a state machine, and this replica does not have the state: its node runs no state machine for it,
    /// or the state is yet to come from a peer.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_state: bool,
    /// Entries between this replica's high-water mark and the highest mark of any node. Programs that ask
    /// several nodes fill it in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag: Option<u64>,
    /// Highest index in the node's log.
    pub last: Index,
    /// The generation of the last entry, or 0 if the log is empty.
    #[serde(default)]
    pub last_generation: Generation,
    /// The voters. During a change, these are the incoming ones.
    pub voters: Vec<NodeId>,
    /// The outgoing voters during a change. They decide together with the incoming ones until the change is finished.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outgoing: Vec<NodeId>,
    /// Learners: they get the log and have no vote.
    pub learners: Vec<NodeId>,
    /// The id of the configuration: the index of its entry, or 0 for the initial configuration.
    #[serde(default)]
    pub configuration: Index,
    /// Nodes that report that this replica was removed from the partition. A single report is not enough
    /// ([`Admin::Forget`]).
    ///
    /// [`Admin::Forget`]: crate::Admin::Forget
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dismissed_by: Vec<NodeId>,
    /// Number of damaged entries.
    pub damaged: u64,
    /// The first entry that keeps the replica from leading.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damage: Option<DamageStatus>,
    /// The newest generation whose hard state is durable on this node.
    #[serde(default)]
    pub promised: Generation,
    /// The replica has had no leader for ten election time-outs. Only then does it take part in a recovery.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leaderless: bool,
    /// At a leader: replicas that lost entries which they had confirmed to it, and that no longer count
    /// towards a majority.
    #[serde(default)]
    pub lost: Vec<NodeId>,
    /// The leader has other entries at indexes that this replica knows to be committed. The replica does not
    /// follow it.
    #[serde(default)]
    pub contradicted: bool,
    /// The replica was prepared for another replica's recovery, and has no entry from after it yet. It does not
    /// campaign, and ignores replicas from before the recovery.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_recovery: bool,
    /// The replica is excluded: it neither votes nor confirms, because its node has lost entries that it had confirmed.
    #[serde(default, rename = "barred")]
    pub excluded: bool,
    /// Refused messages: those that no correct peer sends, and those of generations that no election
    /// explains.
    #[serde(default)]
    pub refused_messages: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_wait_is_in_one_piece_of_a_status() {
        let piece = |first, next: Option<u64>| {
            let next_partition = next.map(PartitionId);
            let waits = [Some(9), None, Some(0), Some(5)]
                .map(|id| WaitStatus { partition: id.map(PartitionId), ..WaitStatus::default() });
            let mut status = NodeStatus { waits: waits.into(), next_partition, ..NodeStatus::default() };
            status.trim_waits(PartitionId(first));
            status.waits.iter().map(|wait| wait.partition.map(PartitionId::get)).collect::<Vec<_>>()
        };
        assert_eq!(piece(0, Some(5)), [None, Some(0)]);
        assert_eq!(piece(5, None), [Some(5), Some(9)]);
    }
}
