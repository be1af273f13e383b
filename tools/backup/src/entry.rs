//! The content of an entry in a destination's history, independent of the format in which it is stored.

use crate::manifest::Manifest;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The history entry that a prune writes.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct PruneEntry {
    pub(crate) number: u64,
    /// The tag of the cluster that the backups belong to, in hexadecimal.
    pub(crate) cluster: String,
    /// The numbers of the earlier backups that the prune retains.
    pub(crate) kept: BTreeSet<u64>,
    /// The [ids](crate::file::BackupFile::id) of all files that were marked for deletion and still existed, including
    /// those marked by earlier prunes.
    pub(crate) condemned: BTreeSet<u64>,
}

/// The content of an entry file.
pub(crate) enum Entry {
    Backup(Manifest),
    Prune(PruneEntry),
    /// A backup in a format that is too old to be read.
    TooOld,
}

impl Entry {
    /// Whether the entry is consistent in itself, and with the `number` in its path.
    pub(crate) fn is_valid(&self, number: u64) -> bool {
        match self {
            Entry::Backup(manifest) => manifest.number == number && manifest.is_valid(),
            Entry::Prune(prune) => prune.number == number && prune.kept.last() < Some(&number),
            Entry::TooOld => true,
        }
    }
}
