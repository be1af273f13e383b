//! The manifest: everything that one backup consists of. `docs/formats/backup.md` describes it.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tidelog_protocol::{Bounds, Cursor};
use tidelog_types::{CursorName, Era, Fence, LogSettings, Offset, Offsets, RecordHeader, checksum};

const FORMAT: u32 = 1;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) number: u64,
    /// The tag of the cluster, in hexadecimal.
    pub(crate) cluster: String,
    pub(crate) cluster_name: String,
    pub(crate) began_ms: u64,
    /// The era of the consistent core.
    pub(crate) era: Era,
    pub(crate) keys: BackupFile,
    pub(crate) logs: Vec<SavedLog>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SavedLog {
    pub(crate) name: String,
    pub(crate) replicas: u32,
    pub(crate) settings: LogSettings,
    pub(crate) partitions: Vec<SavedPartition>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SavedPartition {
    /// The directory of its files. It names cluster, log and partition.
    pub(crate) dir: String,
    pub(crate) bounds: Bounds,
    /// The writer's token is among them.
    pub(crate) tokens: Vec<Fence>,
    pub(crate) cursors: Vec<Cursor>,
    /// The tokens of the cursors that have one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) cursor_tokens: BTreeMap<CursorName, u64>,
    /// They follow each other without a gap, from the start or an earlier offset to the end.
    pub(crate) chunks: Vec<Chunk>,
    pub(crate) state: Option<SavedState>,
}

/// A file with consecutive data entries of one era.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Chunk {
    pub(crate) offsets: Offsets,
    pub(crate) era: Era,
    /// The timestamp of the last entry.
    pub(crate) time_ms: u64,
    /// The checksum of the last entry's payload.
    last_crc: u64,
    pub(crate) file: BackupFile,
}

/// The snapshot of a state machine.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SavedState {
    /// The offset after the records that it holds.
    pub(crate) end: Offset,
    /// None of these records is newer.
    pub(crate) time_ms: u64,
    pub(crate) pieces: Vec<BackupFile>,
}

/// The path of a file, which ends with the file's length and checksum. A file of a given path thus never changes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct BackupFile(pub(crate) String);

impl BackupFile {
    pub(crate) fn new(stem: &str, content: &[u8]) -> BackupFile {
        BackupFile(format!("{stem}-{}-{:08x}", content.len(), checksum(content)))
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.0.rsplit('-').nth(1).and_then(|bytes| bytes.parse().ok()).unwrap_or(0)
    }

    pub(crate) fn has(&self, content: &[u8]) -> bool {
        self.0.ends_with(&BackupFile::new("", content).0)
    }
}

impl Chunk {
    pub(crate) fn new(dir: &str, start: Offset, last: &RecordHeader, content: &[u8]) -> Chunk {
        let (end, era, time_ms, last_crc) = identity(last);
        let file =
            BackupFile::new(&format!("{dir}/records-{start}-{end}-{era}-{time_ms}-{last_crc}"), content);
        Chunk { offsets: Offsets { start, end }, era, time_ms, last_crc, file }
    }

    pub(crate) fn ends_with(&self, entry: &RecordHeader) -> bool {
        (self.offsets.end, self.era, self.time_ms, self.last_crc) == identity(entry)
    }

    /// Reads the name of a file. Returns `None` if it is no chunk's.
    pub(crate) fn of(file: &BackupFile) -> Option<Chunk> {
        let mut numbers = file.0.rsplit_once("/records-")?.1.split('-');
        let mut next = || numbers.next()?.parse().ok();
        let offsets = Offsets { start: Offset(next()?), end: Offset(next()?) };
        let chunk =
            Chunk { offsets, era: Era(next()?), time_ms: next()?, last_crc: next()?, file: file.clone() };
        (!offsets.is_empty()).then_some(chunk)
    }
}

/// The fields that tell an entry from those of other histories of its partition.
fn identity(entry: &RecordHeader) -> (Offset, Era, u64, u64) {
    (entry.offsets().end, entry.generation.era(), entry.timestamp.0, entry.payload_crc.into())
}

/// The totals of a backup.
#[derive(Clone, Debug, Serialize)]
pub struct Summary {
    /// Its number in its destination, from 1.
    pub backup: u64,
    /// The id of the cluster, as `tidelog status` shows it.
    pub cluster: String,
    /// The name of the cluster.
    pub cluster_name: String,
    /// The time at which it began, in ms since 1970.
    pub began_ms: u64,
    /// The names of its logs.
    pub logs: Vec<String>,
    /// The number of its records.
    pub records: u64,
    /// The bytes of its files, including those that it shares with other backups.
    pub bytes: u64,
}

impl Manifest {
    pub(crate) fn partitions(&self) -> impl Iterator<Item = &SavedPartition> {
        self.logs.iter().flat_map(|log| &log.partitions)
    }

    pub(crate) fn files(&self) -> impl Iterator<Item = &BackupFile> {
        let chunks = self.partitions().flat_map(|it| &it.chunks).map(|chunk| &chunk.file);
        chunks.chain(self.partitions().flat_map(|it| &it.state).flat_map(|it| &it.pieces)).chain([&self.keys])
    }

    pub(crate) fn summary(&self) -> Summary {
        Summary {
            backup: self.number,
            cluster: self.cluster.clone(),
            cluster_name: self.cluster_name.clone(),
            began_ms: self.began_ms,
            logs: self.logs.iter().map(|log| log.name.clone()).collect(),
            records: self.partitions().map(|it| it.bounds.end.0.saturating_sub(it.bounds.start.0)).sum(),
            bytes: self.files().map(BackupFile::bytes).sum(),
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let body = serde_json::to_string(self).expect("a manifest has numbers, texts and lists") + "\n";
        (head(body.as_bytes()) + &body).into()
    }

    /// Returns `None` if the bytes are damaged, or of another format.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Manifest> {
        let (first, body) = bytes.split_at(bytes.iter().position(|byte| *byte == b'\n')? + 1);
        let manifest: Manifest =
            serde_json::from_slice(body).ok().filter(|_| first == head(body).as_bytes())?;
        let is_whole = manifest.partitions().all(SavedPartition::is_whole);
        is_whole.then_some(manifest)
    }
}

fn head(body: &[u8]) -> String {
    format!("{{\"format\":{FORMAT},\"crc32c\":\"{:08x}\"}}\n", checksum(body))
}

impl SavedPartition {
    /// The offset of the first saved record.
    pub(crate) fn first(&self) -> Offset {
        self.chunks.first().map_or(self.bounds.end, |chunk| chunk.offsets.start)
    }

    /// Whether the chunks have all records within the bounds, and all after the state.
    pub(crate) fn is_whole(&self) -> bool {
        self.first() <= self.bounds.start
            && self.chunks.is_sorted_by(|one, next| one.offsets.end == next.offsets.start)
            && self.chunks.last().is_none_or(|last| last.offsets.end == self.bounds.end)
            && self.state.iter().all(|state| (self.first()..=self.bounds.end).contains(&state.end))
    }
}
