//! An LRU cache of open file handles. Operations pin the files that they use. Cold files are closed, and are reopened
//! by the next read.

use std::collections::BTreeMap;
use tidelog_io::FileId;
use tidelog_types::Lsn;

/// The maximum number of files that stay open, including the active segment but not the files that are being read.
const FILES_OPEN_MAX: usize = 16;

#[derive(Debug, Default)]
struct OpenFile {
    /// `None` while it is being opened.
    file: Option<FileId>,
    /// The number of operations that are using the file.
    pins: u32,
    /// The value of `OpenFiles::clock` at the file's last use.
    last_used: u64,
}

/// The files that are open or in use, by base LSN.
#[derive(Debug, Default)]
pub(crate) struct OpenFiles {
    by_base: BTreeMap<Lsn, OpenFile>,
    /// A logical clock for the LRU order.
    clock: u64,
}

impl OpenFiles {
    /// Prevents the file at `base` from being closed or reclaimed, until [`Self::unpin`].
    pub(crate) fn pin(&mut self, base: Lsn) {
        self.clock += 1;
        let entry = self.by_base.entry(base).or_default();
        (entry.pins, entry.last_used) = (entry.pins + 1, self.clock);
    }

    pub(crate) fn unpin(&mut self, base: Lsn) {
        let entry = self.by_base.get_mut(&base).expect("only a pinned file may be unpinned");
        entry.pins -= 1;
        if entry.pins == 0 && entry.file.is_none() {
            self.by_base.remove(&base);
        }
    }

    pub(crate) fn is_pinned(&self, base: Lsn) -> bool {
        self.by_base.get(&base).is_some_and(|entry| entry.pins > 0)
    }

    pub(crate) fn get(&self, base: Lsn) -> Option<FileId> {
        self.by_base.get(&base)?.file
    }

    /// Records that the file at `base` is open. If it was open already, returns the redundant `file` for the caller to
    /// close.
    pub(crate) fn insert(&mut self, base: Lsn, file: FileId) -> Option<FileId> {
        let entry = self.by_base.entry(base).or_default();
        entry.last_used = self.clock;
        (*entry.file.get_or_insert(file) != file).then_some(file)
    }

    /// Removes a file that is not pinned, and returns its handle for the caller to close.
    pub(crate) fn remove(&mut self, base: Lsn) -> Option<FileId> {
        self.by_base.remove(&base)?.file
    }

    /// Whether too many files are open.
    pub(crate) fn has_surplus(&self) -> bool {
        self.by_base.len() > FILES_OPEN_MAX
    }

    /// If too many files are open, removes the least recently used file that is neither pinned nor the active segment
    /// (at `active_base`), and returns its handle for the caller to close.
    pub(crate) fn evict(&mut self, active_base: Lsn) -> Option<FileId> {
        if !self.has_surplus() {
            return None;
        }
        let unpinned_files =
            self.by_base.iter().filter(|(base, entry)| **base != active_base && entry.pins == 0);
        let (base, _) = unpinned_files.min_by_key(|(_, entry)| entry.last_used)?;
        self.remove(*base)
    }

    pub(crate) fn files(&self) -> impl Iterator<Item = FileId> {
        self.by_base.values().filter_map(|entry| entry.file)
    }

    /// Takes every open file, for the caller to close.
    pub(crate) fn close_all(&mut self) -> Vec<FileId> {
        self.by_base.values_mut().filter_map(|entry| entry.file.take()).collect()
    }
}
