//! Determines which files a set of backups requires. Backups share files, and each partition has its own directory.
//! Directories are resolved one at a time, and the work for each is linear in its number of files and backups.
//!
//! A backup's manifest does not list the chunks of a partition. It names only the tip, and the file name of each chunk
//! identifies the entry before the chunk, so the chain can be followed back from the tip.

use crate::chain::{Chains, Tip};
use crate::file::BackupFile;
use crate::manifest::Manifest;
use crate::{Error, Store};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_types::Offset;

/// The requirements of a set of backups, keyed by directory.
#[derive(Default)]
pub(crate) struct Requirements(pub(crate) BTreeMap<String, Vec<Requirement>>);

/// The files that one backup requires in one directory.
pub(crate) struct Requirement {
    /// The number of the backup.
    backup: u64,
    /// The start offset and the tip of the chain that the backup requires. `None` if the manifest lists all files by
    /// path, as it does for the metadata keys.
    chain: Option<(Offset, Tip)>,
    /// The files that the manifest lists by path.
    listed_files: Vec<BackupFile>,
}

impl Requirements {
    pub(crate) fn add(&mut self, manifest: &Manifest) {
        let mut add_requirement = |dir: &str, chain, listed_files| {
            self.0.entry(dir.into()).or_default().push(Requirement {
                backup: manifest.number,
                chain,
                listed_files,
            });
        };
        // The file with the cluster's metadata keys.
        add_requirement(manifest.keys.dir(), None, vec![manifest.keys.clone()]);
        for partition in manifest.partitions() {
            add_requirement(
                &partition.dir,
                Some((partition.bounds.start, partition.tip())),
                partition.listed_files().cloned().collect(),
            );
        }
    }
}

/// The requirements for one directory, together with the files that the directory actually contains.
pub(crate) struct DirectoryListing<'a> {
    path: &'a str,
    requirements: &'a [Requirement],
    files: &'a BTreeSet<BackupFile>,
    chains: Chains,
}

impl<'a> DirectoryListing<'a> {
    pub(crate) fn new(
        path: &'a str,
        requirements: &'a [Requirement],
        files: &'a BTreeSet<BackupFile>,
    ) -> DirectoryListing<'a> {
        DirectoryListing { path, requirements, files, chains: Chains::new(files) }
    }

    /// Returns the required files that exist. Every chain is followed back to the lowest start offset of any backup,
    /// because a point-in-time restore begins at the start offset of an earlier backup.
    pub(crate) fn required_files(&self) -> BTreeSet<&BackupFile> {
        let chains = || self.requirements.iter().filter_map(|requirement| requirement.chain);
        let min_start = chains().map(|(start, _)| start).min().unwrap_or_default();
        let listed_files = self.requirements.iter().flat_map(|requirement| &requirement.listed_files);
        let mut required = BTreeSet::from_iter(listed_files.filter(|file| self.files.contains(file)));
        for (_, tip) in chains() {
            // `all` stops at the first chunk that is already in the set, because the chunks before it are in the set
            // too.
            _ = self.chains.walk_back(tip, min_start).all(|chunk| required.insert(&chunk.file));
        }
        required
    }

    /// Returns the backups that are missing files, each with an error that describes one of those files.
    pub(crate) fn missing_files(&self, store: &Store) -> impl Iterator<Item = (u64, Error)> {
        self.requirements.iter().filter_map(|requirement| {
            let missing_listed_file = requirement.listed_files.iter().find(|file| !self.files.contains(file));
            // The chain is broken if the existing chunks do not reach back to the backup's start offset.
            let starts = requirement.chain.map(|(start, tip)| (start, self.chains.chain_start(tip)));
            let chain_error = starts
                .filter(|(start, chain_start)| chain_start > start)
                .map(|(_, chain_start)| broken_chain_error(store, self.path, chain_start));
            Some((
                requirement.backup,
                missing_listed_file
                    .map(|file| store.corruption_error(&file.0, MISSING_MESSAGE))
                    .or(chain_error)?,
            ))
        })
    }

    /// Returns the backups that require `file`.
    pub(crate) fn backups_requiring(&self, file: &BackupFile) -> impl Iterator<Item = u64> {
        let chain_contains =
            move |(start, tip)| self.chains.walk_back(tip, start).any(|chunk| chunk.file == *file);
        self.requirements
            .iter()
            .filter(move |requirement| {
                requirement.listed_files.contains(file) || requirement.chain.is_some_and(chain_contains)
            })
            .map(|requirement| requirement.backup)
    }
}

const MISSING_MESSAGE: &str = "is missing, or has the wrong size";

/// Returns the corruption error for a chain of chunks that leads back only as far as `chain_start`. The missing chunk's
/// full name is unknown, so the error gives a pattern with its end offset.
pub(crate) fn broken_chain_error(store: &Store, dir: &str, chain_start: Offset) -> Error {
    store.corruption_error(&format!("{dir}/records-*-{chain_start}-*"), MISSING_MESSAGE)
}
