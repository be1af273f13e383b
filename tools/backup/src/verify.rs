//! Listing and checking backups, without a cluster.

use crate::manifest::{BackupFile, Summary};
use crate::{COPIES_MAX, Error, Progress, Result, Store, each};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// The verdict on one backup.
#[derive(Clone, Debug, Serialize)]
pub struct VerifyOutcome {
    /// Its number.
    pub backup: u64,
    /// One sentence for each file that is missing or damaged. A backup without any can be restored.
    pub faults: Vec<String>,
}

/// Returns each backup of a destination, the oldest first, or the reason why its manifest cannot be read.
///
/// # Errors
/// If the destination cannot be listed.
pub async fn list(store: &Store) -> Result<Vec<Result<Summary>>> {
    let summary = async |number| Ok(store.manifest(number).await.map(|manifest| manifest.summary()));
    each(COPIES_MAX, store.numbers().await?.into_iter().map(summary)).await
}

/// Reads every byte of one backup, or of all. A file that several backups share is read once.
///
/// # Errors
/// If there is no such backup, or the store fails.
pub async fn verify(
    store: &Store,
    backup: Option<u64>,
    progress: &dyn Progress,
) -> Result<Vec<VerifyOutcome>> {
    let (mut known, mut verdicts) = (BTreeMap::<BackupFile, Option<String>>::new(), Vec::new());
    let mut numbers = store.select(backup).await?;
    // Numbers have no gaps, so the manifest after each but the last must exist.
    numbers.extend(Vec::from_iter(numbers.iter().rev().skip(1).map(|number| number + 1)));
    for backup in numbers {
        let faults = match store.manifest(backup).await {
            Ok(manifest) => {
                let new: BTreeSet<&BackupFile> =
                    manifest.files().filter(|file| !known.contains_key(file)).collect();
                let faults = check(store, backup, &new, progress).await?;
                known.extend(
                    new.into_iter().cloned().zip(faults.iter().map(|it| it.as_ref().map(Error::to_string))),
                );
                manifest.files().filter_map(|file| known[file].clone()).collect()
            }
            Err(damage @ Error::Damaged { .. }) => vec![damage.to_string()],
            Err(error) => return Err(error),
        };
        verdicts.push(VerifyOutcome { backup, faults });
    }
    Ok(verdicts)
}

/// Returns the damage of each file.
pub(crate) async fn check(
    store: &Store,
    backup: u64,
    files: &BTreeSet<&BackupFile>,
    progress: &dyn Progress,
) -> Result<Vec<Option<Error>>> {
    progress.stage(&format!("verifying backup {backup}"), files.iter().map(|file| file.bytes()).sum());
    let checks = files.iter().map(async |file| {
        let read = store.get(file).await;
        progress.moved(file.bytes());
        match read {
            Err(damage @ Error::Damaged { .. }) => Ok(Some(damage)),
            read => read.map(|_| None),
        }
    });
    each(COPIES_MAX, checks).await
}
