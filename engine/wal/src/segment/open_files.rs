//! The files that are open for reading, and the operations that use them. Cold files are closed, and reopened by the
//! next read.

use std::collections::BTreeMap;
use tidelog_io::FileId;
use tidelog_types::Lsn;

/// Maximum files kept open, including the active segment but not those that are being read.
const FILES_OPEN_MAX: usize = 16;

#[derive(Debug, Default)]
struct OpenFile {
    /// `None` while it is being opened.
    file: Option<FileId>,
    users: u32,
    used: u64,
}

/// The files that are open or in use, by position.
#[derive(Debug, Default)]
pub(crate) struct OpenFiles {
    by_base: BTreeMap<Lsn, OpenFile>,
    clock: u64,
}

impl OpenFiles {
    /// Keeps the file at `base` from being closed or reclaimed, until [`Self::unpin`].
    pub(crate) fn pin(&mut self, base: Lsn) {
        self.clock += 1;
        let entry = self.by_base.entry(base).or_default();
        (entry.users, entry.used) = (entry.users + 1, self.clock);
    }

    pub(crate) fn unpin(&mut self, base: Lsn) {
        let entry = self.by_base.get_mut(&base).expect("a file is unpinned as often as it was pinned");
        entry.users -= 1;
        if entry.users == 0 && entry.file.is_none() {
            self.by_base.remove(&base);
        }
    }

    pub(crate) fn is_pinned(&self, base: Lsn) -> bool {
        self.by_base.get(&base).is_some_and(|entry| entry.users > 0)
    }

    pub(crate) fn get(&self, base: Lsn) -> Option<FileId> {
        self.by_base.get(&base)?.file
    }

    /// Notes that the file at `base` is open. Returns `file` if it was open already.
    pub(crate) fn insert(&mut self, base: Lsn, file: FileId) -> Option<FileId> {
        let entry = self.by_base.entry(base).or_default();
        entry.used = self.clock;
        (*entry.file.get_or_insert(file) != file).then_some(file)
    }

    /// Forgets a file that is not pinned. The caller closes it.
    pub(crate) fn remove(&mut self, base: Lsn) -> Option<FileId> {
        self.by_base.remove(&base)?.file
    }

    /// Whether too many files are open.
    pub(crate) fn has_surplus(&self) -> bool {
        self.by_base.len() > FILES_OPEN_MAX
    }

    /// Picks a file to close if too many are open: the least recently used one, other than `keep`.
    pub(crate) fn surplus(&mut self, keep: Lsn) -> Option<FileId> {
        if !self.has_surplus() {
            return None;
        }
        let unused = self.by_base.iter().filter(|(base, entry)| **base != keep && entry.users == 0);
        let (base, _) = unused.min_by_key(|(_, entry)| entry.used)?;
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
