//! The history of a destination: a numbered sequence of entries. Each entry is a file, and is either the manifest of a
//! backup or the record of a prune.
//!
//! Each backup or prune claims the next number with a conditional write, so it has seen every earlier entry. A prune
//! first lists the backups that it retains and the files that it *condemns* (marks for deletion), and deletes only
//! afterwards. From then on no backup uses a condemned file, so it does not matter how late the deletion takes effect.
//!
//! A slow backup or prune could write an entry under a number whose original entry a prune has already deleted. The
//! late entry is below the last prune, which does not list it as retained, so it is ignored. Its writer finds this out
//! by reading the history again.

use crate::entry::{Entry, PruneEntry};
use crate::file::BackupFile;
use crate::manifest::{Manifest, SavedCore};
use crate::{ATTEMPTS_MAX, Error, Result, Store, version_0_3};
use bytes::Bytes;
use serde::Serialize;
use std::collections::BTreeSet;
use tidelog_types::checksum;

/// The format of the entries that this version writes.
const FORMAT: u32 = 4;
const ENTRIES_DIR: &str = "backups";
/// After each entry, an empty *receipt* file is written to this directory, so that the loss of the newest entry is
/// detected.
const RECEIPTS_DIR: &str = "backups-written";
const ENTRY_BYTES_MAX: u64 = 512 << 20;
/// The maximum number of consecutive missing entries that are reported as lost backups.
const MISSING_ENTRIES_MAX: u64 = 1000;

/// The backups and the last prune of a destination, as of its newest entry.
pub(crate) struct BackupHistory<'a> {
    pub(crate) store: &'a Store,
    /// The numbers of the entry files (index 0), and the numbers of the receipts (index 1).
    listing: [BTreeSet<u64>; 2],
    /// The last prune. Its number is 0 if there has been none.
    pub(crate) last_prune: PruneEntry,
    /// The numbers of the backups. A lost or corrupt entry counts as a backup.
    pub(crate) backups: BTreeSet<u64>,
    /// The cluster of the newest entry that can be read.
    pub(crate) cluster: Option<String>,
    /// Whether an earlier version wrote that entry.
    has_earlier_format: bool,
}

impl<'a> BackupHistory<'a> {
    pub(crate) async fn read(store: &'a Store) -> Result<BackupHistory<'a>> {
        let mut listing = list_entries(store).await?;
        for _ in 0..ATTEMPTS_MAX {
            let (history, is_intact) = BackupHistory::from_listing(store, listing).await?;
            if is_intact {
                return Ok(history);
            }
            // A missing entry may have been pruned since the listing was taken, so list again.
            listing = list_entries(store).await?;
            if listing == history.listing {
                return Ok(history);
            }
        }
        Err(Error::too_many_conflicts(store))
    }

    /// Builds the history from a listing. Also returns whether the last entry and the last prune could be read.
    async fn from_listing(
        store: &'a Store,
        listing: [BTreeSet<u64>; 2],
    ) -> Result<(BackupHistory<'a>, bool)> {
        let mut prune = PruneEntry::default();
        let mut cluster = None;
        let mut is_intact = true;
        let mut has_earlier_format = false;
        let [entry_numbers, receipt_numbers] = &listing;
        let written_numbers = entry_numbers | receipt_numbers;
        // Find the newest readable entry. It is either the last prune, or a backup that has the number of that prune.
        for &number in written_numbers.iter().rev() {
            let Ok((format, entry)) = Error::catch_corruption(read_entry(store, number).await)? else {
                is_intact = false;
                continue;
            };
            has_earlier_format = format < FORMAT;
            match entry {
                Entry::Prune(prune_entry) => {
                    (cluster, prune) = (Some(prune_entry.cluster.clone()), prune_entry)
                }
                Entry::Backup(Manifest { after_prune: 0, cluster: entry_cluster, .. }) => {
                    cluster = Some(entry_cluster)
                }
                Entry::Backup(Manifest { after_prune: prune_number, cluster: entry_cluster, .. }) => {
                    cluster = Some(entry_cluster);
                    if let Ok((_, Entry::Prune(prune_entry))) =
                        Error::catch_corruption(read_entry(store, prune_number).await)?
                    {
                        prune = prune_entry;
                    } else {
                        // The prune's entry is lost, so assume that the prune retained every earlier entry that still
                        // exists. Its own number then counts as a corrupt backup.
                        let kept =
                            entry_numbers.range(..prune_number).copied().chain([prune_number]).collect();
                        (prune, is_intact) = (PruneEntry { number: prune_number, kept, ..prune }, false);
                    }
                }
                Entry::TooOld => {}
            }
            break;
        }
        // Every number after the last prune is a backup, including numbers whose entry and receipt are both lost.
        let mut backups = prune.kept.clone();
        let mut previous_number = prune.number;
        for &number in written_numbers.range(previous_number + 1..) {
            backups.extend(number.saturating_sub(MISSING_ENTRIES_MAX).max(previous_number + 1)..=number);
            previous_number = number;
        }
        Ok((
            BackupHistory { store, listing, last_prune: prune, backups, cluster, has_earlier_format },
            is_intact,
        ))
    }

    /// Fails if the destination belongs to an earlier version, so that this version must not add or delete backups.
    pub(crate) fn check_writable(&self) -> Result<()> {
        if self.has_earlier_format { Err(version_0_3::read_only_error(self.store)) } else { Ok(()) }
    }

    /// The number of the next entry.
    pub(crate) fn next_number(&self) -> u64 {
        self.listing.iter().filter_map(BTreeSet::last).max().map_or(1, |last| last + 1)
    }

    /// Returns the numbers of all backups, or only the `requested` one. Fails instead of returning an empty list.
    pub(crate) fn select(&self, requested: Option<u64>) -> Result<Vec<u64>> {
        let numbers = Vec::from_iter(
            self.backups.iter().copied().filter(|it| requested.is_none_or(|requested| requested == *it)),
        );
        let advice = match requested {
            _ if !numbers.is_empty() => return Ok(numbers),
            Some(number) => format!(" {number}: `tidelog backup list` shows the available backups"),
            None => " that has finished: check the destination, or run `tidelog backup create`".into(),
        };
        Err(Error::Rejected(format!("{} has no backup{advice}", self.store.destination())))
    }

    /// Reads the manifest of a backup. The inner error means that the manifest is missing, corrupt or too old.
    pub(crate) async fn manifest(&self, number: u64) -> Result<Result<Manifest>> {
        Ok(Error::catch_corruption(read_entry(self.store, number).await)?.and_then(
            |(_, entry)| match entry {
                Entry::Backup(manifest) if self.cluster.as_ref() == Some(&manifest.cluster) => Ok(manifest),
                Entry::TooOld => Err(version_0_3::too_old_error(self.store, number)),
                // The entry is a prune, or belongs to another cluster.
                _ => Err(self
                    .store
                    .corruption_error(&entry_path(number), "is not a backup manifest of this cluster")),
            },
        ))
    }

    /// Reads and decodes a backup's file with the metadata keys, accounts and users.
    pub(crate) async fn saved_core(&self, manifest: &Manifest) -> Result<SavedCore> {
        let content = self.store.read_content(&manifest.keys).await?;
        let core = if manifest.is_version_0_3 {
            version_0_3::decode_core(&content)
        } else {
            postcard::from_bytes(&content).ok()
        };
        core.ok_or_else(|| {
            self.store.corruption_error(&manifest.keys.0, "is not a valid list of metadata keys")
        })
    }

    /// Lists a directory. Returns the files that a backup may use, and the files that have the wrong size or are marked
    /// for deletion.
    pub(crate) async fn list_files(&self, dir: &str) -> Result<(BTreeSet<BackupFile>, Vec<BackupFile>)> {
        let mut usable = BTreeSet::new();
        let mut unusable = Vec::new();
        for object in self.store.list(dir).await? {
            let file = BackupFile(object.location.into());
            if file.bytes() == object.size && !self.last_prune.condemned.contains(&file.id()) {
                usable.insert(file);
            } else {
                unusable.push(file);
            }
        }
        Ok((usable, unusable))
    }

    /// The paths of the entries and receipts that the last prune has made obsolete.
    pub(crate) fn obsolete_paths(&self) -> impl Iterator<Item = String> {
        let [entries, receipts] =
            self.listing.each_ref().map(|numbers| numbers.range(..self.last_prune.number).copied());
        entries
            .filter(|number| !self.backups.contains(number))
            .map(entry_path)
            .chain(receipts.map(receipt_path))
    }

    /// Writes the next entry, and reads the history again. Returns whether the entry took effect, which it does not if
    /// another writer got its number first.
    pub(crate) async fn append(&mut self, entry: &impl Serialize) -> Result<bool> {
        let store = self.store;
        let number = self.next_number();
        let body =
            serde_json::to_string(entry).expect("an entry contains only numbers, strings and lists") + "\n";
        let bytes = Bytes::from(header_line(FORMAT, body.as_bytes()) + &body);
        if bytes.len() as u64 > ENTRY_BYTES_MAX {
            return Err(store.corruption_error(&entry_path(number), "would exceed the maximum size"));
        }
        let is_written = store.create_if_absent(&entry_path(number), bytes).await?;
        if is_written {
            store.create_if_absent(&receipt_path(number), Bytes::new()).await?;
        }
        *self = BackupHistory::read(store).await?;
        Ok(is_written && (self.last_prune.number == number || self.backups.contains(&number)))
    }
}

fn entry_path(number: u64) -> String {
    format!("{ENTRIES_DIR}/{number:08}.json")
}

fn receipt_path(number: u64) -> String {
    format!("{RECEIPTS_DIR}/{number:08}")
}

/// Lists the entries and the receipts. A receipt is written after its entry, so the receipts must be listed first.
async fn list_entries(store: &Store) -> Result<[BTreeSet<u64>; 2]> {
    let list_numbers = async |dir, path_of: fn(u64) -> String| -> Result<BTreeSet<u64>> {
        let parse_number = |object: &object_store::ObjectMeta| {
            let number = object.location.filename()?.trim_end_matches(".json").parse::<u32>().ok()?.into();
            (path_of(number) == object.location.as_ref()).then_some(number)
        };
        Ok(store.list(dir).await?.iter().filter_map(parse_number).collect())
    };
    let receipts = list_numbers(RECEIPTS_DIR, receipt_path).await?;
    Ok([list_numbers(ENTRIES_DIR, entry_path).await?, receipts])
}

/// Returns the first line of an entry file, with the format version and the checksum of the rest of the file.
fn header_line(format: u32, body: &[u8]) -> String {
    format!("{{\"format\":{format},\"crc32c\":\"{:08x}\"}}\n", checksum(body))
}

/// Reads an entry, and returns it with its format.
async fn read_entry(store: &Store, number: u64) -> Result<(u32, Entry)> {
    let path = entry_path(number);
    let bytes = store.read(&path, ENTRY_BYTES_MAX).await?;
    let (first_line, body) =
        bytes.split_at(bytes.iter().position(|byte| *byte == b'\n').map_or(0, |index| index + 1));
    let Some(format) = (1..=FORMAT).find(|format| first_line == header_line(*format, body).as_bytes()) else {
        return Err(store.corruption_error(&path, "is corrupt, or was written by a newer version of Tidelog"));
    };
    match decode_entry(format, body) {
        Some(entry) if entry.is_valid(number) => Ok((format, entry)),
        _ => Err(store.corruption_error(&path, "has invalid or inconsistent contents")),
    }
}

/// Decodes the second line of an entry file. Returns `None` if it is neither a manifest nor a prune.
fn decode_entry(format: u32, body: &[u8]) -> Option<Entry> {
    if format == FORMAT {
        let manifest = serde_json::from_slice(body).map(Entry::Backup);
        manifest.or_else(|_| serde_json::from_slice(body).map(Entry::Prune)).ok()
    } else if version_0_3::FORMATS.contains(&format) {
        version_0_3::decode_entry(body)
    } else {
        Some(Entry::TooOld)
    }
}
