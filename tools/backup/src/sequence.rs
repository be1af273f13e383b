//! The order of a destination's backups and prunes.
//!
//! Each takes the next number with a conditional write, so each has seen all before it. A prune lists the backups that it keeps
//! and the files that it *condemns*, and deletes only afterwards. From then on nobody uses a condemned file, however late its
//! deletion arrives.
//!
//! A deleted entry's number could be written again by a slow run. Such an entry lies below the last prune, which does not keep
//! it, so it is ignored. Its writer learns that by reading the sequence again.

use crate::file::BackupFile;
use crate::manifest::Manifest;
use crate::{Error, RUNS_MAX, Result, Store};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use tidelog_types::checksum;

const FORMAT: u32 = 2;
const ENTRIES: &str = "backups";
/// An empty file here follows each entry, so that the loss of the newest one is noticed.
const RECEIPTS: &str = "backups-written";
const ENTRY_BYTES_MAX: u64 = 512 << 20;
/// The most missing numbers in a row that count as lost backups.
const MISSING_MAX: u64 = 1000;

/// The entry of a prune.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Prune {
    pub(crate) number: u64,
    pub(crate) cluster: String,
    /// The backups before it that still exist.
    pub(crate) kept: BTreeSet<u64>,
    /// The [ids](BackupFile::id) of all condemned files that still existed, also those of earlier prunes.
    pub(crate) condemned: BTreeSet<u64>,
}

enum Entry {
    Backup(Manifest),
    Prune(Prune),
}

/// The state of a destination as of its last entry.
pub(crate) struct Sequence<'a> {
    pub(crate) store: &'a Store,
    /// The numbers of the entries' files, and those of the receipts.
    listed: [BTreeSet<u64>; 2],
    /// The last one. Its number is 0 if there was none.
    pub(crate) prune: Prune,
    /// The numbers of the backups. An entry that is lost or damaged counts as one.
    pub(crate) backups: BTreeSet<u64>,
    /// The cluster of the newest entry that can be read.
    pub(crate) cluster: Option<String>,
}

impl<'a> Sequence<'a> {
    pub(crate) async fn read(store: &'a Store) -> Result<Sequence<'a>> {
        let mut listed = list(store).await?;
        for _ in 0..RUNS_MAX {
            let (sequence, is_whole) = Sequence::of(store, listed).await?;
            if is_whole {
                return Ok(sequence);
            }
            // An entry that is missing may have been pruned since the listing.
            listed = list(store).await?;
            if listed == sequence.listed {
                return Ok(sequence);
            }
        }
        Err(Error::overtaken(store))
    }

    /// Also returns whether the last entry and the last prune could be read.
    async fn of(store: &'a Store, listed: [BTreeSet<u64>; 2]) -> Result<(Sequence<'a>, bool)> {
        let (mut prune, mut cluster, mut is_whole) = (Prune::default(), None, true);
        let written = &listed[0] | &listed[1];
        for &number in written.iter().rev() {
            match Error::unless_damaged(read_entry(store, number).await)? {
                Ok(Entry::Prune(last)) => (cluster, prune) = (Some(last.cluster.clone()), last),
                Ok(Entry::Backup(Manifest { after_prune: 0, cluster: of, .. })) => cluster = Some(of),
                Ok(Entry::Backup(Manifest { after_prune: number, cluster: of, .. })) => {
                    cluster = Some(of);
                    if let Ok(Entry::Prune(last)) = Error::unless_damaged(read_entry(store, number).await)? {
                        prune = last;
                    } else {
                        let kept = listed[0].range(..number).copied().chain([number]).collect();
                        (prune, is_whole) = (Prune { number, kept, ..prune }, false);
                    }
                }
                Err(_) => is_whole = false,
            }
            if cluster.is_some() {
                break;
            }
        }
        let (mut backups, mut before) = (prune.kept.clone(), prune.number);
        for &number in written.range(before + 1..) {
            backups.extend(number.saturating_sub(MISSING_MAX).max(before + 1)..=number);
            before = number;
        }
        Ok((Sequence { store, listed, prune, backups, cluster }, is_whole))
    }

    /// The number of the next entry.
    pub(crate) fn next(&self) -> u64 {
        self.listed.iter().filter_map(BTreeSet::last).max().map_or(1, |last| last + 1)
    }

    /// The numbers of the backups, or only the `wanted` one. There is at least one.
    pub(crate) fn select(&self, wanted: Option<u64>) -> Result<Vec<u64>> {
        let numbers = Vec::from_iter(
            self.backups.iter().copied().filter(|it| wanted.is_none_or(|wanted| wanted == *it)),
        );
        let advice = match wanted {
            _ if !numbers.is_empty() => return Ok(numbers),
            Some(number) => format!(" {number}: `tidelog backup list` shows those that it has"),
            None => " that has ended: check the destination, or run `tidelog backup create`".into(),
        };
        Err(Error::Refused(format!("{} has no backup{advice}", self.store.destination())))
    }

    /// The inner error is the damage of the manifest.
    pub(crate) async fn manifest(&self, number: u64) -> Result<Result<Manifest>> {
        Ok(Error::unless_damaged(read_entry(self.store, number).await)?.and_then(|entry| match entry {
            Entry::Backup(manifest) if self.cluster.as_ref() == Some(&manifest.cluster) => Ok(manifest),
            _ => Err(self.store.damaged(&entry_path(number), "is no manifest of this cluster")),
        }))
    }

    /// The files of a directory that a backup may use, and the others.
    pub(crate) async fn files(&self, dir: &str) -> Result<(BTreeSet<BackupFile>, Vec<BackupFile>)> {
        let (mut usable, mut others) = (BTreeSet::new(), Vec::new());
        for found in self.store.list(dir).await? {
            let file = BackupFile(found.location.into());
            if file.bytes() == found.size && !self.prune.condemned.contains(&file.id()) {
                usable.insert(file);
            } else {
                others.push(file);
            }
        }
        Ok((usable, others))
    }

    /// The paths of the entries and receipts that the last prune has made needless.
    pub(crate) fn obsolete(&self) -> impl Iterator<Item = String> {
        let [entries, receipts] =
            self.listed.each_ref().map(|numbers| numbers.range(..self.prune.number).copied());
        entries
            .filter(|number| !self.backups.contains(number))
            .map(entry_path)
            .chain(receipts.map(receipt_path))
    }

    /// Writes the next entry, and reads the sequence again. Returns whether the entry counts.
    pub(crate) async fn append(&mut self, entry: &impl Serialize) -> Result<bool> {
        let (store, number) = (self.store, self.next());
        let body = serde_json::to_string(entry).expect("an entry has numbers, texts and lists") + "\n";
        let bytes = Bytes::from(head(FORMAT, body.as_bytes()) + &body);
        if bytes.len() as u64 > ENTRY_BYTES_MAX {
            return Err(store.damaged(&entry_path(number), "would be too long"));
        }
        let is_written = store.create(&entry_path(number), bytes).await?;
        if is_written {
            store.create(&receipt_path(number), Bytes::new()).await?;
        }
        *self = Sequence::read(store).await?;
        Ok(is_written && (self.prune.number == number || self.backups.contains(&number)))
    }
}

fn entry_path(number: u64) -> String {
    format!("{ENTRIES}/{number:08}.json")
}

fn receipt_path(number: u64) -> String {
    format!("{RECEIPTS}/{number:08}")
}

/// A receipt follows its entry, so the receipts are listed first.
async fn list(store: &Store) -> Result<[BTreeSet<u64>; 2]> {
    let numbers = async |dir, path_of: fn(u64) -> String| -> Result<BTreeSet<u64>> {
        let number = |it: &object_store::ObjectMeta| {
            let number = it.location.filename()?.trim_end_matches(".json").parse::<u32>().ok()?.into();
            (path_of(number) == it.location.as_ref()).then_some(number)
        };
        Ok(store.list(dir).await?.iter().filter_map(number).collect())
    };
    let receipts = numbers(RECEIPTS, receipt_path).await?;
    Ok([numbers(ENTRIES, entry_path).await?, receipts])
}

fn head(format: u32, body: &[u8]) -> String {
    format!("{{\"format\":{format},\"crc32c\":\"{:08x}\"}}\n", checksum(body))
}

async fn read_entry(store: &Store, number: u64) -> Result<Entry> {
    let path = entry_path(number);
    let bytes = store.read(&path, ENTRY_BYTES_MAX).await?;
    let (first, body) = bytes.split_at(bytes.iter().position(|byte| *byte == b'\n').map_or(0, |at| at + 1));
    if !(1..=FORMAT).any(|format| first == head(format, body).as_bytes()) {
        return Err(store.damaged(&path, "is damaged, or was written by a later version"));
    }
    let prune = || {
        let is_possible = |it: &Prune| it.number == number && it.kept.last() < Some(&number);
        serde_json::from_slice(body).ok().filter(is_possible).map(Entry::Prune)
    };
    let manifest =
        serde_json::from_slice(body).ok().filter(|it: &Manifest| it.number == number && it.is_possible());
    manifest
        .map(Entry::Backup)
        .or_else(prune)
        .ok_or_else(|| store.damaged(&path, "describes what no cluster can have had"))
}
