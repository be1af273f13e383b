//! The files that some backups need. One directory is resolved at a time, in work that is linear in its files and backups.

use crate::chain::{Chains, Tip};
use crate::file::BackupFile;
use crate::manifest::Manifest;
use crate::{Error, Store};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_types::Offset;

/// The needs by directory.
#[derive(Default)]
pub(crate) struct Needs(pub(crate) BTreeMap<String, Vec<Need>>);

/// The need of one backup in one directory.
pub(crate) struct Need {
    backup: u64,
    /// The start and the end of its chain.
    chain: Option<(Offset, Tip)>,
    listed: Vec<BackupFile>,
}

impl Needs {
    pub(crate) fn add(&mut self, manifest: &Manifest) {
        let mut add = |dir: &str, chain, listed| {
            self.0.entry(dir.into()).or_default().push(Need { backup: manifest.number, chain, listed });
        };
        add(manifest.keys.dir(), None, vec![manifest.keys.clone()]);
        for it in manifest.partitions() {
            add(
                &it.dir,
                it.chunks.is_empty().then(|| (it.bounds.start, it.tip())),
                it.listed_files().cloned().collect(),
            );
        }
    }
}

/// The needs of a directory beside its files.
pub(crate) struct Directory<'a> {
    path: &'a str,
    needs: &'a [Need],
    files: &'a BTreeSet<BackupFile>,
    chains: Chains,
}

impl<'a> Directory<'a> {
    pub(crate) fn new(path: &'a str, needs: &'a [Need], files: &'a BTreeSet<BackupFile>) -> Directory<'a> {
        Directory { path, needs, files, chains: Chains::new(files) }
    }

    /// The needed files that exist. Each chain counts back to the lowest start, because a restore up to a time begins at the
    /// start of an earlier backup.
    pub(crate) fn needed(&self) -> BTreeSet<&BackupFile> {
        let chains = || self.needs.iter().filter_map(|need| need.chain);
        let floor = chains().map(|(start, _)| start).min().unwrap_or_default();
        let listed = self.needs.iter().flat_map(|need| &need.listed);
        let mut needed = BTreeSet::from_iter(listed.filter(|file| self.files.contains(file)));
        for (_, tip) in chains() {
            _ = self.chains.back_from(tip, floor).all(|chunk| needed.insert(&chunk.file));
        }
        needed
    }

    /// The backups that lack files, each with the description of one.
    pub(crate) fn missing(&self, store: &Store) -> impl Iterator<Item = (u64, Error)> {
        self.needs.iter().filter_map(|need| {
            let listed = need.listed.iter().find(|file| !self.files.contains(file));
            let linked = need.chain.map(|(start, tip)| (start, self.chains.reach(tip)));
            let linked = linked
                .filter(|(start, reach)| reach > start)
                .map(|(_, reach)| broken(store, self.path, reach));
            Some((need.backup, listed.map(|file| store.damaged(&file.0, MISSING)).or(linked)?))
        })
    }

    /// The backups that need a file.
    pub(crate) fn users(&self, file: &BackupFile) -> impl Iterator<Item = u64> {
        let links = move |(start, tip)| self.chains.back_from(tip, start).any(|chunk| chunk.file == *file);
        self.needs
            .iter()
            .filter(move |it| it.listed.contains(file) || it.chain.is_some_and(links))
            .map(|it| it.backup)
    }
}

const MISSING: &str = "is missing, or has a wrong length";

/// The damage of a chain that leads back only to `reach`.
pub(crate) fn broken(store: &Store, dir: &str, reach: Offset) -> Error {
    store.damaged(&format!("{dir}/records-*-{reach}-*"), MISSING)
}
