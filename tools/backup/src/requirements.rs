//! Determines which files a set of backups requires. Directories are resolved one at a time, and the work for each is
//! linear in its number of files and backups.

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
    backup: u64,
    /// The start offset and the last entry of the chain of chunks that the backup requires.
    chain: Option<(Offset, Tip)>,
    /// The files that the manifest lists by path.
    listed_files: Vec<BackupFile>,
}

impl Requirements {
    pub(crate) fn add(&mut self, manifest: &Manifest) {
        let mut add = |dir: &str, chain, listed_files| {
            self.0.entry(dir.into()).or_default().push(Requirement {
                backup: manifest.number,
                chain,
                listed_files,
            });
        };
        add(manifest.keys.dir(), None, vec![manifest.keys.clone()]);
        for partition in manifest.partitions() {
            add(
                &partition.dir,
                partition.chunks.is_empty().then(|| (partition.bounds.start, partition.tip())),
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
        let listed = self.requirements.iter().flat_map(|requirement| &requirement.listed_files);
        let mut required = BTreeSet::from_iter(listed.filter(|file| self.files.contains(file)));
        for (_, tip) in chains() {
            _ = self.chains.walk_back(tip, min_start).all(|chunk| required.insert(&chunk.file));
        }
        required
    }

    /// Returns the backups that are missing files, each with an error that describes one of those files.
    pub(crate) fn missing_files(&self, store: &Store) -> impl Iterator<Item = (u64, Error)> {
        self.requirements.iter().filter_map(|requirement| {
            let missing_listed = requirement.listed_files.iter().find(|file| !self.files.contains(file));
            let chain = requirement.chain.map(|(start, tip)| (start, self.chains.chain_start(tip)));
            let chain = chain
                .filter(|(start, chain_start)| chain_start > start)
                .map(|(_, chain_start)| broken_chain_error(store, self.path, chain_start));
            Some((
                requirement.backup,
                missing_listed.map(|file| store.corruption_error(&file.0, MISSING_MESSAGE)).or(chain)?,
            ))
        })
    }

    /// Returns the backups that require `file`.
    pub(crate) fn backups_requiring(&self, file: &BackupFile) -> impl Iterator<Item = u64> {
        let chain_contains =
            move |(start, tip)| self.chains.walk_back(tip, start).any(|chunk| chunk.file == *file);
        self.requirements
            .iter()
            .filter(move |it| it.listed_files.contains(file) || it.chain.is_some_and(chain_contains))
            .map(|it| it.backup)
    }
}

const MISSING_MESSAGE: &str = "is missing, or has a wrong length";

/// Returns the corruption error for a chain of chunks that leads back only as far as `chain_start`.
pub(crate) fn broken_chain_error(store: &Store, dir: &str, chain_start: Offset) -> Error {
    store.corruption_error(&format!("{dir}/records-*-{chain_start}-*"), MISSING_MESSAGE)
}
