//! The names of a backup's files. A name describes its content, so a listing needs no index.

use serde::{Deserialize, Serialize};
use tidelog_types::{Era, Offset, Offsets, RecordHeader, checksum};
use twox_hash::XxHash64;

/// The most bytes of a file, and of its content. The keys are the largest.
pub(crate) const FILE_BYTES_MAX: u64 = 128 << 20;

/// The path of a file. It ends with the file's length and checksum, and is written at most once.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct BackupFile(pub(crate) String);

/// The bytes of a file.
pub(crate) struct Encoded {
    pub(crate) bytes: bytes::Bytes,
    pub(crate) content_bytes: usize,
    pub(crate) is_encrypted: bool,
}

impl BackupFile {
    /// `run` is the number that the writing backup hopes for, and `salt` is random.
    pub(crate) fn new(stem: &str, run: u64, salt: u64, file: &Encoded) -> BackupFile {
        let (content, bytes, crc) = (file.content_bytes, file.bytes.len(), checksum(&file.bytes));
        let age = if file.is_encrypted { ".age" } else { "" };
        BackupFile(format!("{stem}-{run}-{salt:016x}-{content}-{bytes}-{crc:08x}.lz4{age}"))
    }

    /// A number of the name, counted from its end.
    fn field(&self, from_end: usize, radix: u32) -> Option<u64> {
        u64::from_str_radix(self.0.rsplit('-').nth(from_end)?.split('.').next()?, radix).ok()
    }

    pub(crate) fn dir(&self) -> &str {
        self.0.rsplit_once('/').map_or("", |(dir, _)| dir)
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        self.0.ends_with(".lz4.age")
    }

    /// The files of version 0.1 are not.
    pub(crate) fn is_compressed(&self) -> bool {
        self.is_encrypted() || self.0.ends_with(".lz4")
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.field(1, 10).unwrap_or(0).min(FILE_BYTES_MAX)
    }

    pub(crate) fn content_bytes(&self) -> u64 {
        self.field(1 + usize::from(self.is_compressed()), 10).unwrap_or(0).min(FILE_BYTES_MAX)
    }

    /// See [`Self::new`]. It is `None` if this version has not written the file.
    pub(crate) fn run(&self) -> Option<u64> {
        self.field(4, 10).filter(|_| self.is_compressed())
    }

    pub(crate) fn has(&self, bytes: &[u8]) -> bool {
        self.bytes() == bytes.len() as u64 && self.field(0, 16) == Some(checksum(bytes).into())
    }

    /// The file in a list of condemned ones.
    pub(crate) fn id(&self) -> u64 {
        XxHash64::oneshot(0, self.0.as_bytes())
    }
}

/// The identity of an entry, and so of the history that leads to it. The default stands for an unknown entry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Link(pub(crate) u64);

impl Link {
    /// Files for other `recipients` get other links. Names are not encrypted, so the payload's checksum has no part in it.
    pub(crate) fn of(entry: &RecordHeader, recipients: &[String]) -> Link {
        let (end, bytes) = (entry.offsets().end.0, entry.payload_len.into());
        let numbers =
            [end, entry.index.0, entry.generation.0, entry.timestamp.0, bytes].map(u64::to_le_bytes);
        let seed = XxHash64::oneshot(0, recipients.concat().as_bytes());
        // Programs that read JSON keep 53 bits of a number.
        Link((XxHash64::oneshot(seed, numbers.as_flattened()) >> 11).max(1))
    }
}

/// A file with consecutive data entries of one era.
#[derive(Clone, Debug)]
pub(crate) struct Chunk {
    pub(crate) offsets: Offsets,
    pub(crate) era: Era,
    /// The timestamp of the last entry.
    pub(crate) time_ms: u64,
    /// The data entry before the first one.
    pub(crate) previous: Link,
    pub(crate) last: Link,
    pub(crate) file: BackupFile,
}

impl Chunk {
    /// The beginning of the path of a chunk that ends with `entry`.
    pub(crate) fn stem(
        dir: &str,
        start: Offset,
        entry: &RecordHeader,
        [previous, last]: [Link; 2],
    ) -> String {
        let (end, era, time) = (entry.offsets().end, entry.generation.era(), entry.timestamp.0);
        format!("{dir}/records-{start}-{end}-{era}-{time}-{}-{}", previous.0, last.0)
    }

    /// Reads the name of a file. Returns `None` if it is no chunk's. The links of version 0.1 mean nothing.
    pub(crate) fn of(file: &BackupFile) -> Option<Chunk> {
        let mut numbers = file.0.rsplit_once("/records-")?.1.split('-');
        let mut next = || numbers.next()?.parse().ok();
        let offsets = Offsets { start: Offset(next()?), end: Offset(next()?) };
        let (era, time_ms, previous, last) = (Era(next()?), next()?, Link(next()?), Link(next()?));
        (offsets.start < offsets.end).then(|| Chunk {
            offsets,
            era,
            time_ms,
            previous,
            last,
            file: file.clone(),
        })
    }

    /// Whether these are the entries that the name describes.
    pub(crate) fn describes(&self, entries: &[RecordHeader]) -> bool {
        let is_ours = |it: &RecordHeader| {
            it.kind == tidelog_types::RecordKind::Data
                && it.generation.era() == self.era
                && it.offset < self.offsets.end
        };
        entries.iter().all(is_ours)
            && entries
                .is_sorted_by(|one, next| one.offsets().end == next.offset && one.timestamp <= next.timestamp)
            && entries.first().is_some_and(|first| first.offset == self.offsets.start)
            && entries.last().map(|last| (last.offsets().end, last.timestamp.0))
                == Some((self.offsets.end, self.time_ms))
    }
}
