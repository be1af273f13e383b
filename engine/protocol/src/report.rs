//! The figures of a shard for operators. Their number does not depend on the number of partitions.

use crate::{BoundStatus, Histogram};
use serde::{Deserialize, Serialize};
use tidelog_types::NodeId;

/// Declares each metric once, as a field and as a word.
macro_rules! metrics {
    ($($(#[$doc:meta])* $field:ident,)*) => {
        /// Counters and gauges of a shard or a node, as of the end of one turn.
        ///
        /// Counters begin at 0 when the node is opened, and only rise.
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
            pub fn to_words(&self) -> [u64; Metrics::WORDS] {
                [$(self.$field),*]
            }

            pub fn from_words([$($field),*]: [u64; Metrics::WORDS]) -> Metrics {
                Metrics { $($field),* }
            }
        }
    };
}

metrics! {
    /// Records written to the WAL, including those received from a leader and the node's own control records.
    records,
    /// Payload bytes of the written records.
    payload_bytes,
    /// Bytes written to the WAL, with headers and padding.
    log_bytes,
    /// Bytes read from the WAL's files: for readers, peers, passes and scrubbing.
    read_bytes,
    /// Batches submitted: records that come together are written together.
    batches,
    /// Durable writes completed.
    syncs,
    /// Gauge: batches submitted to the disk and not yet completed.
    batches_in_flight,
    /// Gauge: requests of this process that the node has not taken yet.
    requests_waiting,
    /// Gauge: reads that wait for their turn, or for the disk.
    reads_waiting,
    /// Gauge: bytes of records from peers that wait for room in the WAL.
    peer_bytes_waiting,
    /// Changes of a partition's leader, or of this node's role, that this node has seen.
    leadership_changes,
    /// Elections that this node has won.
    elections_won,
    /// How often the disk has stalled without an error.
    stalls,
    /// Gauge: the duration of the current disk stall in milliseconds, or 0 if there is none.
    stalled_ms,
    /// How often a write or a sync failed, so that the WAL was opened again.
    wal_failures,
    /// How often this process was found to have been paused.
    pauses,
    /// Entries that scrubbing found damaged and that were repaired from a peer or rewritten.
    repaired,
    /// Gauge: free bytes of the disk, as far as they are known.
    free_bytes,
    /// Gauge: bytes that the WAL takes on the disk, its prepared segments included.
    disk_bytes,
}

impl Metrics {
    /// Combines the metrics of two shards. Those of the shared disk and process are not summed.
    #[must_use]
    pub fn with(&self, other: &Metrics) -> Metrics {
        let (own, others) = (self.to_words(), other.to_words());
        Metrics {
            free_bytes: if self.free_bytes == 0 { other.free_bytes } else { self.free_bytes },
            stalled_ms: self.stalled_ms.max(other.stalled_ms),
            pauses: self.pauses.max(other.pauses),
            ..Metrics::from_words(core::array::from_fn(|at| own[at].saturating_add(others[at])))
        }
    }
}

/// The report that a shard makes about once a second. Counters and histograms begin when the node is opened.
///
/// A status that was sent over the network has its reports without `peers`, `queues`, `symptoms` and the kinds of requests.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ShardReport {
    /// The shard.
    pub shard: u32,
    /// The time from the shard's start to this report. It stands still while the shard hangs.
    pub uptime_ms: u64,
    /// Whether the node stops, is being removed from its cluster, or has been.
    pub leaves: bool,
    /// Whether all of the shard's replicas that have leaders have caught up, at some time since the start.
    pub has_caught_up: bool,
    /// The counters and gauges that each turn updates.
    pub metrics: Metrics,
    /// The shard's connections.
    pub traffic: Traffic,
    /// The shard's replicas.
    pub replicas: ReplicaCounts,
    /// The files of the shard's WAL.
    pub storage: Storage,
    /// At leaders, for each advance of a high-water mark: the time since the proposal of its oldest entry.
    pub commit_us: Histogram,
    /// Durable writes to the WAL, from submission to completion.
    pub write_us: Histogram,
    /// Batches of entries in state machines, from the call to its result.
    pub apply_us: Histogram,
    /// Turns, without the wait for work.
    pub turn_us: Histogram,
    /// Sizes of the WAL's batches.
    pub batch_bytes: Histogram,
    /// How often damage was found: by a recovery, a read, or scrubbing.
    pub damage_found: u64,
    /// The lead of the host's clock over the time of most of the peers, as far as it is certain; negative if it is behind.
    pub clock_skew_ms: i64,
    /// The time since the cluster's last complete backup began, if it has had one.
    pub backup_age_ms: Option<u64>,
    /// The nodes with which the shard shares a partition.
    #[serde(skip)]
    pub peers: Vec<PeerReport>,
    /// The queues of the shard as a whole.
    #[serde(skip)]
    pub queues: Vec<BoundStatus>,
    /// The present symptoms.
    #[serde(skip)]
    pub symptoms: Vec<Symptom>,
}

/// The old entries of a shard's WAL, and the background work on them. The counters begin with each opening of the WAL.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Storage {
    /// Bytes of the live entries outside the two newest segments.
    pub live_bytes: u64,
    /// Bytes beside those entries in their files, which passes can free.
    pub garbage_bytes: u64,
    /// Bytes of the old segments whose partitions are interleaved. Passes keep them near `wal.budget`.
    pub unsorted_bytes: u64,
    /// Sorted files.
    pub sorted_files: u64,
    /// Whether a pass is under way.
    pub is_passing: bool,
    /// Passes that have ended.
    pub passes: u64,
    /// Bytes that passes have read.
    pub pass_read_bytes: u64,
    /// Bytes that passes have written.
    pub pass_written_bytes: u64,
    /// Bytes of the newest checkpoint.
    pub checkpoint_bytes: u64,
}

/// The counters of a shard's connections. Requests of the embedding program are not among them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Traffic {
    /// The requests of clients, by kind.
    #[serde(skip)]
    pub requests: Vec<(&'static str, u64)>,
    /// The errors that clients were told, by kind.
    #[serde(skip)]
    pub errors: Vec<(&'static str, u64)>,
    /// Acknowledged appends of clients, from the turn of their arrival to the turn of their answer.
    pub append_us: Histogram,
    /// Bytes of frames to peers.
    pub peer_sent_bytes: u64,
    /// Bytes from peers.
    pub peer_received_bytes: u64,
    /// Connections and requests that were refused for lack of a certificate, a right or a quota.
    pub denials: u64,
    /// The time at which the node's certificate expires, in milliseconds since 1970, if it has one.
    pub certificate_expiry_ms: Option<u64>,
    /// The time from which that certificate is valid.
    #[serde(skip)]
    pub certificate_start_ms: u64,
    /// Whether the node is in the mode `tls`, and still accepts connections without TLS.
    #[serde(skip)]
    pub accepts_plain: bool,
    /// How often clients have met each limit of their accounts.
    #[serde(skip)]
    pub throttles: Vec<(&'static str, u64)>,
    /// The 64 highest of these counts by principal and limit.
    #[serde(skip)]
    pub throttled: Vec<(String, &'static str, u64)>,
}

/// The replicas of a shard, including that of the consistent core. A shard counts 4,000 of them in a second.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ReplicaCounts {
    /// All replicas.
    pub all: u64,
    /// Those that lead.
    pub leaders: u64,
    /// Those that have had no leader for ten election time-outs.
    pub leaderless: u64,
    /// Leaders with fewer voters in sync than their log asks for.
    pub under_replicated: u64,
    /// Their entries that are damaged and not yet repaired.
    pub damaged_entries: u64,
    /// The most bytes that one cursor holds in a partition that is led here.
    pub cursor_bytes: u64,
}

/// Another node, as one shard sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct PeerReport {
    /// The node.
    pub node: NodeId,
    /// The round trip of the last shard heartbeat, or `None` while the node does not answer. Beside linearizable reads, it
    /// may be up to a quarter of `replication.heartbeat` too long.
    pub round_trip_us: Option<u64>,
    /// The committed entries that it has not confirmed, in the partitions that are led here.
    pub lag_entries: u64,
    /// The bytes of those of these entries that are still kept, roughly.
    pub lag_bytes: u64,
}

/// A condition that an operator should act on. The node logs its beginning and its end.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Symptom {
    /// Its kind.
    pub kind: SymptomKind,
    /// The other node that it concerns.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<NodeId>,
    /// A sentence with the figures.
    pub text: String,
    /// The time since it was noticed.
    pub for_ms: u64,
}

/// The kinds of symptoms, causes before their effects. `docs/monitoring.md` has their thresholds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SymptomKind {
    /// The WAL has no space.
    DiskFull,
    /// The shard does not get the processor, or its turns are long.
    NodeSlow,
    /// Durable writes are slow, or one hangs.
    DiskSlow,
    /// The wall clock differs from the cluster's time.
    ClockSkew,
    /// Damage was found recently, or is not repaired.
    Damage,
    /// A file of the WAL cannot be opened, read or deleted.
    FileInaccessible,
    /// A peer does not answer.
    PeerUnreachable,
    /// A peer answers late, or only at times.
    PeerSlow,
    /// A change of a partition's members makes no progress.
    MoveStuck,
    /// A partition has a leader, but commits or applies nothing.
    PartitionStuck,
    /// A cursor holds many bytes back.
    CursorBehind,
    /// The node's certificate is near the end of its life, or has expired.
    CertificateExpires,
    /// A partition has reached its log's quota, and refuses appends.
    QuotaReached,
    /// The node is in the mode `tls`, but gives all rights to connections without TLS.
    AcceptsPlain,
    /// The cluster has had a complete backup, but not for a long time.
    BackupOld,
    /// The disk is nearly full, but the WAL still accepts appends.
    DiskLow,
    /// A kind that only a later version knows.
    #[default]
    #[serde(other)]
    Other,
}

impl SymptomKind {
    /// The kinds that this version reports, with their names in JSON, metrics and the log.
    pub const NAMES: [(SymptomKind, &str); 16] = [
        (SymptomKind::DiskFull, "disk_full"),
        (SymptomKind::DiskLow, "disk_low"),
        (SymptomKind::NodeSlow, "node_slow"),
        (SymptomKind::DiskSlow, "disk_slow"),
        (SymptomKind::ClockSkew, "clock_skew"),
        (SymptomKind::Damage, "damage"),
        (SymptomKind::FileInaccessible, "file_inaccessible"),
        (SymptomKind::PeerUnreachable, "peer_unreachable"),
        (SymptomKind::PeerSlow, "peer_slow"),
        (SymptomKind::MoveStuck, "move_stuck"),
        (SymptomKind::PartitionStuck, "partition_stuck"),
        (SymptomKind::CursorBehind, "cursor_behind"),
        (SymptomKind::CertificateExpires, "certificate_expires"),
        (SymptomKind::QuotaReached, "quota_reached"),
        (SymptomKind::AcceptsPlain, "accepts_plain"),
        (SymptomKind::BackupOld, "backup_old"),
    ];

    /// Its name.
    pub fn name(self) -> &'static str {
        SymptomKind::NAMES.iter().find(|(kind, _)| *kind == self).map_or("other", |(_, name)| name)
    }
}
