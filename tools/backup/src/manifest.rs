//! The manifest, which describes one backup. `docs/internals/formats/backup.md` specifies the format.
//!
//! A partition's records are stored in chunks, whose names chain each chunk to the one before it. The manifest
//! identifies only the end of each chain, so its size does not depend on the number of chunks or of earlier backups.

use crate::chain::Tip;
use crate::file::{BackupFile, Fingerprint, SetFile};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_metadata::{Account, DecoyKey, Properties, Verifier};
use tidelog_protocol::{Bounds, Cursor};
use tidelog_types::limits::{CURSORS_MAX, NUMBERED_FENCES_MAX, PARTITIONS_MAX};
use tidelog_types::{
    CursorName, Fence, Import, LogName, LogSettings, Offset, PrincipalId, RecoveryEpoch, ReplicatedMs,
    ResourceId,
};

/// The number of recovery epochs that a restore skips beyond the epoch in the backup, because the original cluster may
/// have gone through two recoveries since.
pub(crate) const RECOVERY_EPOCHS_SKIPPED: u64 = 8;
/// The highest offset that a manifest may contain. At ten million records per second, a partition reaches it after
/// fourteen years. The limit bounds the work of a restore, which writes one entry for every 2³² trimmed records.
const OFFSET_MAX: Offset = Offset(1 << 52);

/// What a backup is guaranteed to contain. Only a complete backup can be restored without specifying its number.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupKind {
    /// Contains every record that was acknowledged before the backup began and had not been removed by then.
    #[default]
    Complete,
    /// Complete, except for the logs that were skipped.
    Partial,
    /// Contains what the surviving nodes knew to be committed. No quorum was consulted.
    Stale,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Manifest {
    /// The backup's number within its destination.
    pub(crate) number: u64,
    /// The number of the last prune before this backup, or 0 if there was none.
    pub(crate) after_prune: u64,
    pub(crate) kind: BackupKind,
    /// The tag of the cluster, in hexadecimal.
    pub(crate) cluster: String,
    pub(crate) cluster_name: String,
    /// The cluster time at which the backup began, in milliseconds since the Unix epoch.
    pub(crate) began_ms: u64,
    /// The time by which everything except the partitions' end offsets had been read.
    pub(crate) metadata_read_ms: u64,
    /// The public keys for which the files are encrypted, sorted.
    pub(crate) recipients: Vec<String>,
    /// The recovery epoch of the consistent core.
    pub(crate) recovery_epoch: RecoveryEpoch,
    /// The file that contains the [`SavedCore`].
    pub(crate) keys: BackupFile,
    pub(crate) logs: Vec<SavedLog>,
    /// Whether this manifest was converted from one of version 0.3, so that the file `keys` has that version's format.
    #[serde(skip)]
    pub(crate) is_version_0_3: bool,
}

/// The saved state of the consistent core: the metadata keys that are not attached to a lease, each with its value and
/// owner, the accounts, and the users.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct SavedCore {
    pub(crate) keys: BTreeMap<Vec<u8>, (Vec<u8>, PrincipalId)>,
    pub(crate) accounts: Vec<Account>,
    pub(crate) users: SavedUsers,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct SavedUsers {
    pub(crate) decoy_key: DecoyKey,
    pub(crate) verifiers: BTreeMap<String, Vec<Verifier>>,
}

impl SavedCore {
    pub(crate) fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("serializing into a vector cannot fail")
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SavedLog {
    pub(crate) name: String,
    pub(crate) owner: PrincipalId,
    pub(crate) replicas: u32,
    pub(crate) settings: LogSettings,
    #[serde(default, skip_serializing_if = "Properties::is_empty")]
    pub(crate) properties: Properties,
    pub(crate) partitions: Vec<SavedPartition>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct SavedPartition {
    /// The directory that contains the partition's files. Its path identifies the cluster, the log and the partition.
    pub(crate) dir: String,
    /// The offsets that the chunks hold. In a compacted log, they begin at the end of the carried set.
    pub(crate) bounds: Bounds,
    /// The records below `bounds.start` that have survived compaction.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) carried: Option<SavedSet>,
    /// The fingerprint of the last data entry.
    pub(crate) last: Fingerprint,
    /// The total size of the chain of chunks that leads to the last entry.
    pub(crate) chain_bytes: u64,
    /// The highest fencing token of each resource, including that of the partition's exclusive writer.
    pub(crate) tokens: Vec<Fence>,
    /// The partition's cursors.
    pub(crate) cursors: Vec<Cursor>,
    /// The fencing token of each cursor that has one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) cursor_tokens: BTreeMap<CursorName, u64>,
    /// The snapshot of the partition's state machine, if it has one.
    pub(crate) state: Option<SavedState>,
    /// Whether a stale backup found no replica, and therefore saved the partition as empty.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) lost: bool,
}

/// The carried set of a compacted log: the entries with the records that have survived its last compaction cycle.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SavedSet {
    /// The partition's start offset.
    pub(crate) start: Offset,
    /// The number of the cycle.
    pub(crate) cycle: u64,
    /// See [`tidelog_types::CarriedSet::oldest_tombstone`].
    pub(crate) oldest_tombstone: ReplicatedMs,
    /// The files, in order. Two of them may share entries.
    pub(crate) files: Vec<BackupFile>,
}

impl SavedSet {
    /// Whether all records that the set replaces were appended by `time`, so that it is a state which the log had by
    /// then.
    pub(crate) fn is_complete_at(&self, time: ReplicatedMs) -> bool {
        self.files.last().and_then(SetFile::parse).is_some_and(|last| last.newest <= time)
    }

    /// Whether the files cover all offsets from the start up to `end`.
    fn is_valid(&self, end: Offset) -> bool {
        let covered_end = self.files.iter().try_fold(self.start, |offset, file| {
            let offsets = SetFile::parse(file)?.offsets;
            (offsets.start <= offset && offset < offsets.end).then_some(offsets.end)
        });
        self.start < end && covered_end == Some(end)
    }
}

/// The snapshot of a state machine.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SavedState {
    /// The offset after the last record that the snapshot covers.
    pub(crate) end: Offset,
    /// The files that contain the snapshot's chunks, in order.
    pub(crate) chunks: Vec<BackupFile>,
}

/// The summary of a backup.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Summary {
    /// The backup's number within its destination. Prunes also consume numbers, so backup numbers are not consecutive.
    pub backup: u64,
    /// What the backup is guaranteed to contain.
    pub kind: BackupKind,
    /// The id of the cluster, as `tidelog status` shows it.
    pub cluster: String,
    /// The name of the cluster.
    pub cluster_name: String,
    /// The cluster time at which the backup began, in milliseconds since the Unix epoch.
    pub began_ms: u64,
    /// The public keys for which the backup is encrypted.
    pub recipients: Vec<String>,
    /// The names of the logs in the backup.
    pub logs: Vec<String>,
    /// The number of records in the backup. For a compacted log, this counts offsets.
    pub records: u64,
    /// The total size of the backup's files, including those that it shares with other backups.
    pub bytes: u64,
}

impl Manifest {
    /// The earliest time for which this backup can serve as the base of a point-in-time restore, that is, provide the
    /// start offsets, cursors and keys. All of those had been read by then.
    pub(crate) fn ended_ms(&self) -> u64 {
        self.metadata_read_ms.max(self.began_ms)
    }

    pub(crate) fn partitions(&self) -> impl Iterator<Item = &SavedPartition> {
        self.logs.iter().flat_map(|log| &log.partitions)
    }

    /// The partitions, each with the name of its log and its number.
    pub(crate) fn named_partitions(&self) -> impl Iterator<Item = (&str, u32, &SavedPartition)> {
        self.logs
            .iter()
            .flat_map(|log| (0..).zip(&log.partitions).map(|(number, it)| (&*log.name, number, it)))
    }

    pub(crate) fn summary(&self) -> Summary {
        let listed_files = self.partitions().flat_map(SavedPartition::listed_files).chain([&self.keys]);
        let sizes = listed_files.map(BackupFile::bytes).chain(self.partitions().map(|it| it.chain_bytes));
        Summary {
            backup: self.number,
            kind: self.kind,
            cluster: self.cluster.clone(),
            cluster_name: self.cluster_name.clone(),
            began_ms: self.began_ms,
            recipients: self.recipients.clone(),
            logs: self.logs.iter().map(|log| log.name.clone()).collect(),
            records: self
                .partitions()
                .map(|it| it.bounds.end.0 - it.log_start().0)
                .fold(0, u64::saturating_add),
            bytes: sizes.fold(0, u64::saturating_add),
        }
    }

    /// Returns a warning for each partition that is missing from a stale backup.
    pub(crate) fn lost_partition_warnings(&self) -> impl Iterator<Item = String> {
        self.named_partitions().filter(|(.., it)| it.lost).map(|(log, number, _)| {
            format!("partition {number} of the log {log} is empty in this backup, because none of its replicas responded")
        })
    }

    /// Whether a real cluster could have had this content. Log settings are not checked here, because the target
    /// cluster validates them.
    pub(crate) fn is_valid(&self) -> bool {
        let mut names = BTreeSet::new();
        let mut dirs = BTreeSet::new();
        let is_valid_log = |log: &SavedLog| log.name.parse::<LogName>().is_ok() && !log.partitions.is_empty();
        self.after_prune < self.number
            && is_restorable_epoch(self.recovery_epoch)
            && self.logs.iter().all(|log| is_valid_log(log) && names.insert(&log.name))
            && self.partitions().all(|it| it.is_valid() && dirs.insert(&it.dir))
            && dirs.len() as u64 <= PARTITIONS_MAX
    }
}

/// Whether `recovery_epoch` is low enough for a restore to skip `RECOVERY_EPOCHS_SKIPPED` epochs beyond it.
fn is_restorable_epoch(recovery_epoch: RecoveryEpoch) -> bool {
    recovery_epoch.0 <= Import::RECOVERY_EPOCH_MAX.0 - RECOVERY_EPOCHS_SKIPPED
}

impl SavedPartition {
    /// The first offset that readers see.
    pub(crate) fn log_start(&self) -> Offset {
        self.carried.as_ref().map_or(self.bounds.start, |set| set.start)
    }

    /// The end of the partition's chain of chunks: the end offset, and the fingerprint of the last entry.
    pub(crate) fn tip(&self) -> Tip {
        (self.bounds.end, self.last)
    }

    /// The files whose paths appear in the manifest.
    pub(crate) fn listed_files(&self) -> impl Iterator<Item = &BackupFile> {
        let snapshot_files = self.state.iter().flat_map(|state| &state.chunks);
        snapshot_files.chain(self.carried.iter().flat_map(|set| &set.files))
    }

    fn is_valid(&self) -> bool {
        let Bounds { start, end, recovery_epoch, .. } = self.bounds;
        let is_valid_state =
            |it: &SavedState| (start.max(Offset(1))..=end).contains(&it.end) && !it.chunks.is_empty();
        [start, end, OFFSET_MAX].is_sorted()
            && is_restorable_epoch(recovery_epoch)
            && self.state.iter().all(is_valid_state)
            && self.carried.iter().all(|set| set.is_valid(start))
            && self.listed_files().all(|file| file.dir() == self.dir)
            && self.has_valid_cursors()
            && self.has_valid_tokens()
    }

    /// Whether the cursors are within their limit. A manifest never contains the holds of running backups.
    fn has_valid_cursors(&self) -> bool {
        self.cursors.len() <= CURSORS_MAX && self.cursors.iter().all(|cursor| !cursor.name.is_hold())
    }

    /// Whether the fencing tokens are within their limit. A manifest never contains the tokens of leases, whose
    /// resources are named.
    fn has_valid_tokens(&self) -> bool {
        let numbered_count = self.tokens.iter().filter(|it| it.resource != ResourceId::WRITER).count();
        numbered_count <= NUMBERED_FENCES_MAX
            && self.tokens.iter().all(|it| it.token > 0 && !it.resource.is_named())
    }
}
