//! Copies the carried set of a compacted partition.
//!
//! Each *compaction cycle* replaces the whole set, so its files form no chain with those of other cycles. A backup
//! reuses the files of the same cycle that the destination has, and lists all files of the set in its manifest.

use crate::Result;
use crate::file::{BackupFile, Fingerprint, SetFile};
use crate::manifest::SavedSet;
use crate::remote::{RemotePartition, VerifiedEntry};
use crate::uploader::{CHUNK_BYTES, Uploader};
use std::collections::BTreeSet;
use tidelog_protocol::{Bounds, Export};
use tidelog_types::{Carried, CarriedSet, Control, Offset, Offsets};

/// The state of copying one set.
pub(crate) struct SetCopy {
    set: CarriedSet,
    /// The partition's start offset.
    start: Offset,
    cycle: u64,
    fingerprint: Fingerprint,
    /// The files of this cycle that the destination has.
    stored_files: Vec<SetFile>,
}

/// Reads the entry of `set` that covers `offset`. Fails if another cycle has replaced the set.
async fn read_entry(
    remote: &RemotePartition,
    set: CarriedSet,
    offset: Offset,
) -> Result<(Carried, VerifiedEntry)> {
    let response = remote.read(offset.into(), Some(set.end), /* bytes_max */ 1).await?;
    let entry = remote.entries(response).next().transpose()?;
    let entry = entry.filter(|entry| (set.first..=set.last).contains(&entry.header.index));
    let carried = entry.as_ref().and_then(|entry| entry.header.carried());
    let carried = carried.filter(|carried| carried.offsets.start <= offset && offset < carried.offsets.end);
    carried.zip(entry).ok_or_else(|| remote.compacted_error(set.end))
}

impl SetCopy {
    /// Prepares the copy, or returns `None` if the partition has no carried set. `bounds` are the partition's current
    /// bounds, and `files` are the files that the destination has for it.
    pub(crate) async fn begin(
        uploader: &Uploader<'_>,
        remote: &RemotePartition,
        bounds: Bounds,
        files: &BTreeSet<BackupFile>,
    ) -> Result<Option<SetCopy>> {
        let exported = remote.export(Offset::ZERO, Export::Tokens).await?;
        let set = exported.iter().find_map(|entry| match entry.header.control() {
            Control::LogStart { offset, prefix, .. } => Some((offset.max(bounds.start), prefix.carried()?)),
            _ => None,
        });
        let Some((start, set)) = set.filter(|(start, set)| *start < set.end) else { return Ok(None) };
        if set.end > bounds.end {
            return Err(remote.compacted_error(set.end));
        }
        let cycle = read_entry(remote, set, start).await?.0.cycle.number;
        let fingerprint = Fingerprint::from_cycle(cycle, &uploader.public_keys());
        let stored_files =
            files.iter().filter_map(SetFile::parse).filter(|file| file.fingerprint == fingerprint).collect();
        Ok(Some(SetCopy { set, start, cycle, fingerprint, stored_files }))
    }

    pub(crate) fn start(&self) -> Offset {
        self.start
    }

    pub(crate) fn end(&self) -> Offset {
        self.set.end
    }

    /// Skips the offsets below `start`, which were trimmed. Returns `None` if the whole set was trimmed.
    pub(crate) fn trimmed_to(self, start: Offset) -> Option<SetCopy> {
        (start < self.set.end).then_some(SetCopy { start: start.max(self.start), ..self })
    }

    fn stored_file_at(&self, offset: Offset) -> Option<&SetFile> {
        self.stored_files.iter().find(|file| file.offsets.start <= offset && offset < file.offsets.end)
    }

    /// The first offset of the set that the destination does not have.
    pub(crate) fn first_missing(&self) -> Option<Offset> {
        let file_ends =
            std::iter::successors(Some(self.start), |offset| Some(self.stored_file_at(*offset)?.offsets.end));
        file_ends.last().filter(|offset| *offset < self.set.end)
    }

    /// Writes the missing files into the directory `dir`.
    pub(crate) async fn copy(
        self,
        uploader: &Uploader<'_>,
        remote: &RemotePartition,
        dir: &str,
    ) -> Result<SavedSet> {
        let mut offset = self.start;
        let mut files = Vec::new();
        while offset < self.set.end {
            let file;
            (offset, file) = match self.stored_file_at(offset) {
                Some(stored) => (stored.offsets.end, stored.file.clone()),
                None => self.copy_file(uploader, remote, dir, offset).await?,
            };
            files.push(file);
        }
        Ok(SavedSet {
            start: self.start,
            cycle: self.cycle,
            oldest_tombstone: self.set.oldest_tombstone,
            files,
        })
    }

    /// Writes a file that begins with the entry that covers `from`. Returns the offset after it, and its name.
    async fn copy_file(
        &self,
        uploader: &Uploader<'_>,
        remote: &RemotePartition,
        dir: &str,
        from: Offset,
    ) -> Result<(Offset, BackupFile)> {
        let mut content = Vec::new();
        let mut offsets = Offsets::new(from, 0);
        let newest = loop {
            let (carried, entry) = read_entry(remote, self.set, offsets.end).await?;
            if carried.cycle.number != self.cycle {
                return Err(remote.compacted_error(self.set.end));
            }
            uploader.throttle(entry.bytes.len()).await;
            content.extend_from_slice(&entry.bytes);
            offsets = Offsets { start: offsets.start.min(carried.offsets.start), end: carried.offsets.end };
            if content.len() >= CHUNK_BYTES || offsets.end >= self.set.end {
                break carried.newest;
            }
        };
        let stem = SetFile::stem(dir, offsets, newest, self.fingerprint);
        Ok((offsets.end, uploader.write(&stem, uploader.encode(&content)?).await?))
    }
}
