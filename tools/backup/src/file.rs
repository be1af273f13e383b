//! The names of backup files. Each name describes the file's content, so a directory listing is enough and no index is
//! needed.
//!
//! A name is a *stem*, which says what the file holds, followed by `-NUMBER-SALT-CONTENT_BYTES-BYTES-CRC.lz4`, and by
//! `.age` if the file is encrypted.

use serde::{Deserialize, Serialize};
use tidelog_types::{Offset, Offsets, RecordHeader, RecoveryEpoch, ReplicatedMs, checksum};
use twox_hash::XxHash64;

/// The maximum size of a file, and of its decoded content. The file with the metadata keys is the largest.
pub(crate) const FILE_BYTES_MAX: u64 = 128 << 20;

/// The path of a backup file. The name ends with the file's length and checksum, and each path is written at most once.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct BackupFile(pub(crate) String);

/// The bytes of a file, after compression and optional encryption.
pub(crate) struct EncodedFile {
    pub(crate) bytes: bytes::Bytes,
    /// The size of the content before it was encoded.
    pub(crate) content_bytes: usize,
    pub(crate) is_encrypted: bool,
}

impl BackupFile {
    /// Builds the name for `file`. `tentative_number` is the number that the backup being written expects to get.
    /// `salt` is random, so that a delayed upload cannot bring back a path that has been deleted.
    pub(crate) fn new(stem: &str, tentative_number: u64, salt: u64, file: &EncodedFile) -> BackupFile {
        let content_bytes = file.content_bytes;
        let bytes = file.bytes.len();
        let crc = checksum(&file.bytes);
        let age_suffix = if file.is_encrypted { ".age" } else { "" };
        BackupFile(format!(
            "{stem}-{tentative_number}-{salt:016x}-{content_bytes}-{bytes}-{crc:08x}.lz4{age_suffix}"
        ))
    }

    /// Parses the dash-separated numeric field of the name that is `from_end` positions before the last one: 0 is the
    /// checksum, 1 the file's size, 2 the content's size, 3 the salt and 4 the tentative number.
    fn name_field(&self, from_end: usize, radix: u32) -> Option<u64> {
        u64::from_str_radix(self.0.rsplit('-').nth(from_end)?.split('.').next()?, radix).ok()
    }

    pub(crate) fn dir(&self) -> &str {
        self.0.rsplit_once('/').map_or("", |(dir, _)| dir)
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        self.0.ends_with(".lz4.age")
    }

    /// The size of the file according to its name.
    pub(crate) fn bytes(&self) -> u64 {
        self.name_field(1, 10).unwrap_or(0).min(FILE_BYTES_MAX)
    }

    /// The size of the decoded content according to the file's name.
    pub(crate) fn content_bytes(&self) -> u64 {
        self.name_field(2, 10).unwrap_or(0).min(FILE_BYTES_MAX)
    }

    /// The number that the backup which wrote this file expected to get; see [`Self::new`]. Returns `None` if the name
    /// is not that of a backup file.
    pub(crate) fn tentative_number(&self) -> Option<u64> {
        self.name_field(4, 10).filter(|_| self.is_encrypted() || self.0.ends_with(".lz4"))
    }

    /// Whether `bytes` has the length and checksum that the name records.
    pub(crate) fn matches(&self, bytes: &[u8]) -> bool {
        self.bytes() == bytes.len() as u64 && self.name_field(0, 16) == Some(checksum(bytes).into())
    }

    /// A hash of the path. A prune uses it to list the files that it marks for deletion.
    pub(crate) fn id(&self) -> u64 {
        XxHash64::oneshot(0, self.0.as_bytes())
    }
}

/// A hash of a log entry, which also identifies the history that leads to the entry. The names of chunks contain
/// fingerprints, so that chunks can be chained. The default value, 0, stands for an unknown entry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Fingerprint(pub(crate) u64);

impl Fingerprint {
    /// Computes the fingerprint of `entry`. The hash is seeded with `recipients`, the backup's public keys, so files
    /// that are encrypted for other keys get different fingerprints. It does not cover the payload's checksum, because
    /// file names are not encrypted and must not reveal anything about payloads.
    pub(crate) fn from_entry(entry: &RecordHeader, recipients: &[String]) -> Fingerprint {
        let end = entry.offsets().end.0;
        let payload_len = entry.payload_len.into();
        let fields =
            [end, entry.index.0, entry.generation.0, entry.timestamp.0, payload_len].map(u64::to_le_bytes);
        Fingerprint::hash(fields.as_flattened(), recipients)
    }

    /// Computes the fingerprint that the files of one compaction cycle share.
    pub(crate) fn from_cycle(cycle: u64, recipients: &[String]) -> Fingerprint {
        Fingerprint::hash(&cycle.to_le_bytes(), recipients)
    }

    fn hash(bytes: &[u8], recipients: &[String]) -> Fingerprint {
        let seed = XxHash64::oneshot(0, recipients.concat().as_bytes());
        // Keep the upper 53 bits, because many JSON parsers preserve no more of a number. 0 is reserved.
        Fingerprint((XxHash64::oneshot(seed, bytes) >> 11).max(1))
    }
}

/// A backup file that contains consecutive carried entries, with records that survived one compaction cycle.
#[derive(Clone, Debug)]
pub(crate) struct SetFile {
    /// The offsets that the entries cover.
    pub(crate) offsets: Offsets,
    /// See [`tidelog_types::Carried::newest`], for the last entry.
    pub(crate) newest: ReplicatedMs,
    /// The fingerprint of the cycle.
    pub(crate) fingerprint: Fingerprint,
    pub(crate) file: BackupFile,
}

impl SetFile {
    pub(crate) fn stem(
        dir: &str,
        offsets: Offsets,
        newest: ReplicatedMs,
        fingerprint: Fingerprint,
    ) -> String {
        format!("{dir}/carried-{}-{}-{}-{}", offsets.start, offsets.end, newest.0, fingerprint.0)
    }

    /// Parses a file's name. Returns `None` if the file has other contents.
    pub(crate) fn parse(file: &BackupFile) -> Option<SetFile> {
        let mut fields = file.0.rsplit_once("/carried-")?.1.split('-');
        let mut next_field = || fields.next()?.parse().ok();
        let offsets = Offsets { start: Offset(next_field()?), end: Offset(next_field()?) };
        let newest = ReplicatedMs(next_field()?);
        let fingerprint = Fingerprint(next_field()?);
        (!offsets.is_empty()).then(|| SetFile { offsets, newest, fingerprint, file: file.clone() })
    }

    /// Whether `entries` are the entries that the file's name describes.
    pub(crate) fn matches_entries(&self, entries: &[RecordHeader]) -> bool {
        let Some(entries) = entries.iter().map(RecordHeader::carried).collect::<Option<Vec<_>>>() else {
            return false;
        };
        entries
            .is_sorted_by(|entry, next| entry.cycle == next.cycle && entry.offsets.end == next.offsets.start)
            && entries.first().is_some_and(|first| first.offsets.start == self.offsets.start)
            && entries
                .last()
                .is_some_and(|last| (last.offsets.end, last.newest) == (self.offsets.end, self.newest))
    }
}

/// A backup file that contains consecutive data entries of one recovery epoch.
#[derive(Clone, Debug)]
pub(crate) struct Chunk {
    pub(crate) offsets: Offsets,
    pub(crate) recovery_epoch: RecoveryEpoch,
    /// The timestamp of the last entry.
    pub(crate) time_ms: u64,
    /// The fingerprint of the data entry that precedes the first one.
    pub(crate) previous: Fingerprint,
    /// The fingerprint of the last entry.
    pub(crate) last: Fingerprint,
    pub(crate) file: BackupFile,
}

impl Chunk {
    /// Returns the path prefix for a chunk that starts at `start` and ends with `last_entry`. The fingerprints are
    /// those of the entry before the chunk and of `last_entry`.
    pub(crate) fn stem(
        dir: &str,
        start: Offset,
        last_entry: &RecordHeader,
        [previous_fingerprint, last_fingerprint]: [Fingerprint; 2],
    ) -> String {
        let end = last_entry.offsets().end;
        let recovery_epoch = last_entry.generation.recovery_epoch();
        let time = last_entry.timestamp.0;
        format!(
            "{dir}/records-{start}-{end}-{recovery_epoch}-{time}-{}-{}",
            previous_fingerprint.0, last_fingerprint.0
        )
    }

    /// Parses a file's name. Returns `None` if the file is not a chunk.
    pub(crate) fn parse(file: &BackupFile) -> Option<Chunk> {
        let mut fields = file.0.rsplit_once("/records-")?.1.split('-');
        let mut next_field = || fields.next()?.parse().ok();
        let offsets = Offsets { start: Offset(next_field()?), end: Offset(next_field()?) };
        let recovery_epoch = RecoveryEpoch(next_field()?);
        let time_ms = next_field()?;
        let previous = Fingerprint(next_field()?);
        let last = Fingerprint(next_field()?);
        (offsets.start < offsets.end).then(|| Chunk {
            offsets,
            recovery_epoch,
            time_ms,
            previous,
            last,
            file: file.clone(),
        })
    }

    /// Whether `entries` are the entries that the chunk's name describes.
    pub(crate) fn matches_entries(&self, entries: &[RecordHeader]) -> bool {
        let belongs_to_chunk = |entry: &RecordHeader| {
            entry.kind == tidelog_types::RecordKind::Data
                && entry.generation.recovery_epoch() == self.recovery_epoch
                && entry.offset < self.offsets.end
        };
        entries.iter().all(belongs_to_chunk)
            && entries.is_sorted_by(|entry, next| {
                entry.offsets().end == next.offset && entry.timestamp <= next.timestamp
            })
            && entries.first().is_some_and(|first| first.offset == self.offsets.start)
            && entries.last().map(|last| (last.offsets().end, last.timestamp.0))
                == Some((self.offsets.end, self.time_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// No recorded backup is encrypted. The expected value comes from the reference implementation of XXH64.
    #[test]
    fn fingerprint_of_an_encrypted_backup_matches_the_format() {
        let recipients = ["age1a", "age1b"].map(String::from);
        assert_eq!(Fingerprint::from_cycle(7, &recipients), Fingerprint(5_435_849_484_494_461));
    }
}
