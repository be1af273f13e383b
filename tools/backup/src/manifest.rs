//! The manifest: the description of one backup. Its size does not depend on the number of chunks or of earlier backups.
//! `docs/formats/backup.md` describes it. Fields with a default are those that version 0.1 lacks.

use crate::chain::Tip;
use crate::file::{BackupFile, Chunk, Link};
use crate::{Result, Store};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_metadata::{Account, Properties};
use tidelog_protocol::{Bounds, Cursor};
use tidelog_types::limits::{CURSORS_MAX, OWN_FENCES_MAX, PARTITIONS_MAX};
use tidelog_types::{CursorName, Era, Fence, Import, LogName, LogSettings, Offset, PrincipalId, ResourceId};

/// The eras between a backup and its restoration. The original cluster may have gone through two recoveries since.
pub(crate) const ERAS_SKIPPED: u64 = 8;
/// The highest offset. Ten million records a second reach it after fourteen years. A restore writes an entry for every
/// 2³² records that were trimmed.
const OFFSET_MAX: Offset = Offset(1 << 52);

/// The promise of a backup. Only a complete one is restored without its number.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupKind {
    /// It has every record that was acknowledged before it began, and was not removed by then.
    #[default]
    Complete,
    /// It is complete but for the logs that were skipped.
    Partial,
    /// It has what surviving nodes knew to be committed. No majority was asked.
    Stale,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) number: u64,
    /// The number of the last prune before it, or 0.
    #[serde(default)]
    pub(crate) after_prune: u64,
    #[serde(default)]
    pub(crate) kind: BackupKind,
    /// The tag of the cluster, in hexadecimal.
    pub(crate) cluster: String,
    pub(crate) cluster_name: String,
    pub(crate) began_ms: u64,
    /// The time by which everything but the ends of the partitions was read.
    #[serde(default)]
    pub(crate) fixed_ms: u64,
    #[serde(default)]
    pub(crate) recipients: Vec<String>,
    /// The era of the consistent core.
    pub(crate) era: Era,
    /// It has a [`SavedCore`].
    pub(crate) keys: BackupFile,
    pub(crate) logs: Vec<SavedLog>,
}

/// The keys without a lease, each with its value and owner, and the accounts.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct SavedCore {
    pub(crate) keys: BTreeMap<Vec<u8>, (Vec<u8>, PrincipalId)>,
    pub(crate) accounts: Vec<Account>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SavedLog {
    pub(crate) name: String,
    #[serde(default)]
    pub(crate) owner: PrincipalId,
    pub(crate) replicas: u32,
    pub(crate) settings: LogSettings,
    #[serde(default, skip_serializing_if = "Properties::is_empty")]
    pub(crate) properties: Properties,
    pub(crate) partitions: Vec<SavedPartition>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct SavedPartition {
    /// The directory of its files. It names cluster, log and partition.
    pub(crate) dir: String,
    pub(crate) bounds: Bounds,
    /// The last data entry.
    #[serde(default)]
    pub(crate) last: Link,
    /// The bytes of the chunks that lead to it.
    #[serde(default)]
    pub(crate) chain_bytes: u64,
    /// The writer's token is among them.
    pub(crate) tokens: Vec<Fence>,
    pub(crate) cursors: Vec<Cursor>,
    /// The tokens of the cursors that have one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) cursor_tokens: BTreeMap<CursorName, u64>,
    /// Version 0.1 lists the chunks instead of linking them.
    #[serde(default, skip_serializing)]
    pub(crate) chunks: Vec<ListedChunk>,
    pub(crate) state: Option<SavedState>,
    /// Whether a stale backup has found no replica, and has the partition as empty.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) lost: bool,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct ListedChunk {
    file: BackupFile,
}

/// The snapshot of a state machine.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SavedState {
    /// The offset after the records that it holds.
    pub(crate) end: Offset,
    pub(crate) pieces: Vec<BackupFile>,
}

/// The totals of a backup.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Summary {
    /// Its number in its destination. Prunes take numbers too.
    pub backup: u64,
    /// Its promise.
    pub kind: BackupKind,
    /// The id of the cluster, as `tidelog status` shows it.
    pub cluster: String,
    /// The name of the cluster.
    pub cluster_name: String,
    /// The cluster's time at which it began, in ms since 1970.
    pub began_ms: u64,
    /// The public keys for which it is encrypted.
    pub recipients: Vec<String>,
    /// The names of its logs.
    pub logs: Vec<String>,
    /// The number of its records.
    pub records: u64,
    /// The bytes of its files, including those that it shares with other backups.
    pub bytes: u64,
}

impl Manifest {
    /// The time from which it can be the base of a restore up to a time.
    pub(crate) fn ended_ms(&self) -> u64 {
        self.fixed_ms.max(self.began_ms)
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

    pub(crate) fn is_of_0_1(&self) -> bool {
        !self.keys.is_compressed()
    }

    pub(crate) fn summary(&self) -> Summary {
        let listed = self.partitions().flat_map(SavedPartition::listed_files).chain([&self.keys]);
        let bytes = listed.map(BackupFile::bytes).chain(self.partitions().map(|it| it.chain_bytes));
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
                .map(|it| it.bounds.end.0 - it.bounds.start.0)
                .fold(0, u64::saturating_add),
            bytes: bytes.fold(0, u64::saturating_add),
        }
    }

    /// One sentence for each partition that a stale backup lacks.
    pub(crate) fn losses(&self) -> impl Iterator<Item = String> {
        self.named_partitions().filter(|(.., it)| it.lost).map(|(log, number, _)| {
            format!("partition {number} of the log {log} is empty in this backup, because no node with a replica answered")
        })
    }

    /// Whether a cluster can have had this content. The settings of logs are judged by the cluster that gets them.
    pub(crate) fn is_possible(&self) -> bool {
        let (mut names, mut dirs) = (BTreeSet::new(), BTreeSet::new());
        let is_log = |log: &SavedLog| log.name.parse::<LogName>().is_ok() && !log.partitions.is_empty();
        self.after_prune < self.number
            && can_follow(self.era)
            && self.logs.iter().all(|log| is_log(log) && names.insert(&log.name))
            && self.partitions().all(|it| it.is_possible() && dirs.insert(&it.dir))
            && dirs.len() as u64 <= PARTITIONS_MAX
    }

    pub(crate) async fn core(&self, store: &Store) -> Result<SavedCore> {
        let content = store.content(&self.keys).await?;
        let unowned = |keys: Vec<_>| SavedCore {
            keys: keys.into_iter().map(|(key, value)| (key, (value, PrincipalId::NONE))).collect(),
            accounts: Vec::new(),
        };
        let core = if self.is_of_0_1() {
            postcard::from_bytes(&content).map(unowned)
        } else {
            postcard::from_bytes(&content)
        };
        core.map_err(|_| store.damaged(&self.keys.0, "is no list of keys"))
    }
}

fn can_follow(era: Era) -> bool {
    era.0 <= Import::ERA_MAX.0 - ERAS_SKIPPED
}

impl SavedPartition {
    pub(crate) fn tip(&self) -> Tip {
        (self.bounds.end, self.last)
    }

    /// The chunks, if the manifest lists them.
    pub(crate) fn listed_chunks(&self) -> Vec<Chunk> {
        self.chunks.iter().filter_map(|it| Chunk::of(&it.file)).collect()
    }

    /// The files whose paths the manifest has.
    pub(crate) fn listed_files(&self) -> impl Iterator<Item = &BackupFile> {
        self.chunks.iter().map(|it| &it.file).chain(self.state.iter().flat_map(|it| &it.pieces))
    }

    fn is_possible(&self) -> bool {
        let (Bounds { start, end, era, .. }, chunks) = (self.bounds, self.listed_chunks());
        let first = chunks.first().map_or(start, |chunk| chunk.offsets.start);
        let has_state =
            |it: &SavedState| (first.max(Offset(1))..=end).contains(&it.end) && !it.pieces.is_empty();
        [first, start, end, OFFSET_MAX].is_sorted()
            && can_follow(era)
            && chunks.len() == self.chunks.len()
            && chunks.is_sorted_by(|one, next| one.offsets.end == next.offsets.start)
            && chunks.last().is_none_or(|last| last.offsets.end == end)
            && self.state.iter().all(has_state)
            && self.listed_files().all(|file| file.dir() == self.dir)
            && self.cursors.len() <= CURSORS_MAX
            && self.cursors.iter().all(|cursor| !cursor.name.is_hold())
            && self.tokens.iter().filter(|it| it.resource != ResourceId::WRITER).count() <= OWN_FENCES_MAX
            && self.tokens.iter().all(|it| it.token > 0 && !it.resource.is_named())
    }
}
