//! Per-shard metrics and alarms for operators. The number of metrics does not depend on the number of partitions.

use crate::{ArchiveReport, Histogram, KafkaReport, QueueStatus, RequestReport};
use serde::{Deserialize, Serialize};
use tidelog_types::NodeId;

/// Declares each metric once, generating both its field in `Metrics` and its slot in the flat `u64` array of
/// `words`.
macro_rules! metrics {
    ($($(#[$doc:meta])* $field:ident,)*) => {
        /// Counters and gauges of a shard or a node, as of the end of one event-loop tick.
        ///
        /// Counters start at 0 when the node is opened and never decrease.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
        #[serde(default)]
        #[non_exhaustive]
        pub struct Metrics {
            $($(#[$doc])* pub $field: u64,)*
        }

        #[doc(hidden)]
        impl Metrics {
            pub const WORDS: usize = [$(stringify!($field)),*].len();

            #[inline]
            pub fn words(&self) -> [&u64; Metrics::WORDS] {
                [$(&self.$field),*]
            }

            pub fn from_words([$($field),*]: [u64; Metrics::WORDS]) -> Metrics {
                Metrics { $($field),* }
            }
        }
    };
}

metrics! {
    /// Records written to the WAL, including those received from a leader and the node's own control records (such as
    /// Raft's hard state).
    records,
    /// Payload bytes of the records written to the WAL.
    payload_bytes,
    /// Bytes written to the WAL, including headers and padding.
    log_bytes,
    /// Bytes read from WAL files for readers, peers, segment rewrites and scrubbing.
    read_bytes,
    /// WAL batches submitted to the disk. Records that arrive together are written as one batch.
    batches,
    /// Durable (fsynced) writes completed.
    syncs,
    /// Gauge: batches submitted to the disk and not yet completed.
    batches_in_flight,
    /// Gauge: in-process requests that the node has not dequeued yet.
    requests_waiting,
    /// Gauge: reads that are queued or waiting for the disk.
    reads_waiting,
    /// Gauge: bytes of records from peers that are waiting for space in the WAL.
    peer_bytes_waiting,
    /// Changes of a partition's leader, or of this node's role, that this node has seen.
    leadership_changes,
    /// Elections that this node has won.
    elections_won,
    /// Number of times the disk has stalled without returning an error.
    stalls,
    /// Gauge: the duration of the current disk stall in milliseconds, or 0 if there is none.
    stalled_ms,
    /// Number of times a write or an fsync failed, which makes the shard reopen its WAL.
    wal_failures,
    /// Number of times the node detected that its process had been paused.
    pauses,
    /// Corrupt entries that scrubbing found and that were repaired from a peer or rewritten.
    repaired,
    /// Gauge: free bytes on the disk, if known.
    free_bytes,
    /// Gauge: bytes that the WAL occupies on disk, including preallocated segments.
    disk_bytes,
}

impl Metrics {
    /// Combines the metrics of two shards. Most are summed, except for free space, the current stall and pauses,
    /// because all shards share the disk and the process.
    #[must_use]
    pub fn merge(&self, other: &Metrics) -> Metrics {
        let words = self.words();
        let other_words = other.words();
        Metrics {
            free_bytes: if self.free_bytes == 0 { other.free_bytes } else { self.free_bytes },
            stalled_ms: self.stalled_ms.max(other.stalled_ms),
            pauses: self.pauses.max(other.pauses),
            ..Metrics::from_words(core::array::from_fn(|i| words[i].saturating_add(*other_words[i])))
        }
    }
}

/// The report that a shard publishes about once a second. Counters and histograms start when the node is opened.
///
/// In a status that was sent over the network, reports omit the fields that serde skips, such as `peers`, `queues` and
/// `alarms`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ShardReport {
    /// The shard's number.
    pub shard: u32,
    /// The time from the shard's start to this report. It stops advancing while the shard hangs.
    pub uptime_ms: u64,
    /// Whether the node is shutting down, or is being (or has been) removed from its cluster.
    pub is_leaving: bool,
    /// Whether, at some point since startup, all of the shard's replicas and their state machines had caught up. It is
    /// also set for as long as only replicas without a leader have not.
    pub has_caught_up: bool,
    /// The counters and gauges that are updated on every event-loop tick.
    pub metrics: Metrics,
    /// Counters of the shard's requests and network connections.
    pub traffic: Traffic,
    /// Counts of the shard's replicas, by state.
    pub replicas: ReplicaCounts,
    /// Statistics of the shard's WAL files.
    pub storage: Storage,
    /// The number of snapshots that were taken, including the flushes of states on disk.
    pub snapshots: u64,
    /// The total size of those snapshots, in bytes.
    pub snapshot_bytes: u64,
    /// The number of snapshots that have failed.
    pub failed_snapshots: u64,
    /// Commit latency on leaders. Each advance of a high-water mark records the time since the oldest newly committed
    /// entry was proposed.
    pub commit_us: Histogram,
    /// Latency of durable WAL writes, from submission to completion.
    pub write_us: Histogram,
    /// Latency of applying a batch of entries to a state machine, from the call to its result.
    pub apply_us: Histogram,
    /// Duration of event-loop ticks, excluding the time spent waiting for work.
    pub tick_us: Histogram,
    /// Sizes of the WAL's batches.
    pub batch_bytes: Histogram,
    /// Number of times corruption was found by WAL recovery, a read or scrubbing.
    pub corruption_found: u64,
    /// A lower bound on how far the host's clock is ahead of the clocks of most peers; negative if it is behind.
    pub clock_skew_ms: i64,
    /// The time since the cluster's last complete backup began, or `None` if there has been no backup.
    pub backup_age_ms: Option<u64>,
    /// The last report of the node's Kafka gateway, if it has one. Only shard 0 includes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kafka: Option<KafkaReport>,
    /// The last report of the node's archive, if the cluster has a bucket or a tiered log. Only shard 0 includes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archive: Option<ArchiveReport>,
    /// The nodes with which the shard shares a partition.
    #[serde(skip)]
    pub peers: Vec<PeerReport>,
    /// The fill levels of the shard-wide queues.
    #[serde(skip)]
    pub queues: Vec<QueueStatus>,
    /// The active alarms.
    #[serde(skip)]
    pub alarms: Vec<Alarm>,
}

/// Statistics of the older entries in a shard's WAL, and of segment rewrites. The counters restart whenever the WAL is
/// reopened.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Storage {
    /// Bytes of the live entries outside the two newest segments.
    pub live_bytes: u64,
    /// Bytes of garbage in the files that hold those entries. Segment rewrites can reclaim them.
    pub garbage_bytes: u64,
    /// Bytes of old segments in which partitions are still interleaved. Segment rewrites keep this close to the
    /// configuration key `wal.budget`.
    pub unsorted_bytes: u64,
    /// Number of sorted segments.
    pub sorted_segments: u64,
    /// Whether a segment rewrite is in progress.
    pub is_rewriting: bool,
    /// Number of finished segment rewrites.
    pub rewrites: u64,
    /// Bytes read by segment rewrites.
    pub rewrite_read_bytes: u64,
    /// Bytes written by segment rewrites.
    pub rewrite_written_bytes: u64,
    /// Size of the newest WAL checkpoint.
    pub checkpoint_bytes: u64,
}

/// Counters of a shard's requests and network connections.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Traffic {
    /// The requests of clients, for each way by which they can reach the shard.
    pub requests: Vec<RequestReport>,
    /// Bytes of frames sent to peers.
    pub peer_sent_bytes: u64,
    /// Bytes received from peers.
    pub peer_received_bytes: u64,
    /// Connections and requests that were rejected because of a missing certificate or permission, or because of a
    /// quota.
    pub denials: u64,
    /// The time at which the node's certificate expires, in milliseconds since 1970, if it has one.
    pub certificate_expiry_ms: Option<u64>,
    /// The time from which the node's certificate is valid, in milliseconds since 1970.
    #[serde(skip)]
    pub certificate_start_ms: u64,
    /// Whether the node is in `tls` mode but still accepts plaintext connections.
    #[serde(skip)]
    pub accepts_plaintext: bool,
    /// Number of times clients were throttled, by the name of the per-client limit that they hit.
    #[serde(skip)]
    pub throttles: Vec<(&'static str, u64)>,
    /// The 64 highest throttle counts, each as the client's name, the limit's name and the count.
    #[serde(skip)]
    pub top_throttled: Vec<(String, &'static str, u64)>,
}

impl Traffic {
    /// The latency of all acknowledged appends, by whichever way they arrived.
    pub fn append_us(&self) -> Histogram {
        self.requests.iter().fold(Histogram::default(), |all, way| all.merged(&way.append_us))
    }
}

/// Counts of a shard's replicas, including its replica of the consistent core. The shard scans 4,000 replicas per
/// second to count them, so with more replicas the figures are older than a second.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ReplicaCounts {
    /// All replicas.
    pub all: u64,
    /// Replicas that are leaders.
    pub leaders: u64,
    /// Replicas that have had no leader for ten election timeouts.
    pub leaderless: u64,
    /// Leaders with fewer in-sync voters than the replication factor of their log.
    pub under_replicated: u64,
    /// Corrupt entries in these replicas that are not repaired yet.
    pub corrupt_entries: u64,
    /// The largest number of bytes that a single cursor retains in any partition that this shard leads.
    pub cursor_bytes: u64,
    /// The largest number of committed entries that a single state machine has yet to apply.
    pub unapplied_entries: u64,
}

/// Another node, as one shard sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct PeerReport {
    /// The peer's node ID.
    pub node: NodeId,
    /// The round-trip time of the last heartbeat that the shard exchanged with the peer, or `None` while the peer is
    /// unreachable. While linearizable reads are being served, it may be overstated by up to a quarter of
    /// `replication.heartbeat`.
    pub round_trip_us: Option<u64>,
    /// Committed entries that the peer has not acknowledged, in the partitions that this shard leads.
    pub lag_entries: u64,
    /// The approximate size of those unacknowledged entries that are still retained.
    pub lag_bytes: u64,
}

/// A condition that an operator should act on. The node logs when an alarm is raised and when it clears.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Alarm {
    /// The kind of alarm.
    pub kind: AlarmKind,
    /// The peer that the alarm concerns, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<NodeId>,
    /// A human-readable description with the relevant figures.
    pub text: String,
    /// The time since the alarm was raised.
    pub for_ms: u64,
}

/// The kinds of alarms, ordered so that causes come before their effects. `docs/operations/monitoring.md` lists their
/// thresholds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AlarmKind {
    /// The WAL has no space.
    DiskFull,
    /// The shard is starved of CPU time, or its event-loop ticks take too long.
    NodeSlow,
    /// Durable writes are slow, or a write hangs.
    DiskSlow,
    /// The wall clock differs from the cluster's time.
    ClockSkew,
    /// Corruption was found recently, or has not been repaired.
    Corruption,
    /// A file of the WAL cannot be opened, read or deleted.
    FileInaccessible,
    /// A peer does not respond.
    PeerUnreachable,
    /// A peer responds slowly or intermittently.
    PeerSlow,
    /// A membership change of a partition makes no progress.
    MoveStuck,
    /// A partition has a leader, but commits or applies nothing.
    PartitionStuck,
    /// A lagging cursor prevents many bytes from being trimmed.
    CursorBehind,
    /// The node's certificate expires soon or has expired.
    CertificateExpires,
    /// A partition has reached its log's quota and rejects appends.
    QuotaReached,
    /// The node is in `tls` mode but grants all permissions to plaintext connections.
    AcceptsPlaintext,
    /// The cluster has been backed up before, but its last complete backup is old.
    BackupOld,
    /// The disk is nearly full, but the WAL still accepts appends.
    DiskLow,
    /// A partition may have given up acknowledged records. This alarm stays until an operator clears it.
    PossibleLoss,
    /// The snapshots of a partition keep failing, or a peer's snapshot makes no progress.
    SnapshotStuck,
    /// A log's retention is suspended since a restore, so the log only grows.
    RetentionSuspended,
    /// The compaction of a partition keeps failing.
    CompactionFailing,
    /// A Kafka consumer group has a lag in a partition, and has long made no progress in it.
    GroupStuck,
    /// The node cannot move records to the cluster's bucket, or cannot read them back.
    ArchiveFailing,
    /// A kind that was added in a later version.
    #[default]
    #[serde(other)]
    Other,
}

impl AlarmKind {
    /// The kinds that this version reports, with their names in JSON, metrics and the log.
    pub const NAMES: [(AlarmKind, &str); 22] = [
        (AlarmKind::DiskFull, "disk_full"),
        (AlarmKind::DiskLow, "disk_low"),
        (AlarmKind::NodeSlow, "node_slow"),
        (AlarmKind::DiskSlow, "disk_slow"),
        (AlarmKind::ClockSkew, "clock_skew"),
        (AlarmKind::Corruption, "corruption"),
        (AlarmKind::FileInaccessible, "file_inaccessible"),
        (AlarmKind::PeerUnreachable, "peer_unreachable"),
        (AlarmKind::PeerSlow, "peer_slow"),
        (AlarmKind::MoveStuck, "move_stuck"),
        (AlarmKind::PartitionStuck, "partition_stuck"),
        (AlarmKind::CursorBehind, "cursor_behind"),
        (AlarmKind::CertificateExpires, "certificate_expires"),
        (AlarmKind::QuotaReached, "quota_reached"),
        (AlarmKind::AcceptsPlaintext, "accepts_plaintext"),
        (AlarmKind::BackupOld, "backup_old"),
        (AlarmKind::PossibleLoss, "possible_loss"),
        (AlarmKind::SnapshotStuck, "snapshot_stuck"),
        (AlarmKind::RetentionSuspended, "retention_suspended"),
        (AlarmKind::CompactionFailing, "compaction_failing"),
        (AlarmKind::GroupStuck, "group_stuck"),
        (AlarmKind::ArchiveFailing, "archive_failing"),
    ];

    /// Returns the name used in JSON, metrics and the log.
    pub fn name(self) -> &'static str {
        AlarmKind::NAMES.iter().find(|(kind, _)| *kind == self).map_or("other", |(_, name)| name)
    }
}
