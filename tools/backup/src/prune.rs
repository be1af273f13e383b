//! Removing old backups, and the files that no other backup needs. [`crate::sequence`] says why that is safe.

use crate::file::BackupFile;
use crate::manifest::BackupKind;
use crate::needs::{Directory, Needs};
use crate::sequence::{Prune, Sequence};
use crate::{Error, LISTINGS_MAX, Progress, RUNS_MAX, Result, Store, each};
use serde::Serialize;
use std::collections::BTreeSet;

/// The backups that a prune removes. The newest complete one always stays, and so does the newest of all.
#[derive(Clone, Debug, Default)]
pub struct PruneOptions {
    /// The time that stays restorable. It counts back from `now_ms` or from the newest backup, whichever is earlier, so one wrong
    /// clock removes nothing.
    pub keep: std::time::Duration,
    /// The caller's time, in ms since 1970.
    pub now_ms: u64,
    /// Backups that are given up if their manifests cannot be read.
    pub forget: Vec<u64>,
    /// Whether nothing is changed.
    pub dry_run: bool,
}

/// The result of a prune, or the plan of a dry run.
#[derive(Clone, Debug, Serialize)]
pub struct PruneOutcome {
    /// The backups that stay.
    pub kept: BTreeSet<u64>,
    /// The backups that are removed.
    pub removed: BTreeSet<u64>,
    /// The number of deleted files, without the manifests.
    pub files: u64,
    /// Their bytes.
    pub bytes: u64,
    /// Whether nothing was changed.
    pub dry_run: bool,
}

/// Frees what no kept backup needs. It may run beside backups and other prunes.
///
/// # Errors
/// If a manifest cannot be read, the newest complete backup lacks a file, or another cluster has files here; nothing was
/// changed then. After an error of the store, the next call goes on.
pub async fn prune(store: &Store, options: &PruneOptions, progress: &dyn Progress) -> Result<PruneOutcome> {
    let mut sequence = Sequence::read(store).await?;
    for _ in 0..RUNS_MAX {
        let (entry, files) = match choose(&sequence, options).await {
            Ok(chosen) => chosen,
            // Another prune may have removed what is missed.
            Err(error @ Error::Refused(_)) => {
                if std::mem::replace(&mut sequence, Sequence::read(store).await?).next() == sequence.next() {
                    return Err(error);
                }
                continue;
            }
            Err(error) => return Err(error),
        };
        let (removed, bytes) = (&sequence.backups - &entry.kept, files.iter().map(BackupFile::bytes).sum());
        if !options.dry_run {
            let is_new = !removed.is_empty() || !entry.condemned.is_subset(&sequence.prune.condemned);
            if is_new && !sequence.append(&entry).await? {
                continue;
            }
            progress.stage("deleting", bytes);
            each(LISTINGS_MAX, sequence.obsolete().map(async |path| store.delete(&path).await)).await?;
            let delete =
                async |file: &BackupFile| store.delete(&file.0).await.map(|()| progress.moved(file.bytes()));
            each(LISTINGS_MAX, files.iter().map(delete)).await?;
            store.remove_drafts(&entry.cluster, entry.kept.last().copied().unwrap_or(0))?;
        }
        return Ok(PruneOutcome {
            kept: entry.kept,
            removed,
            files: files.len() as u64,
            bytes,
            dry_run: options.dry_run,
        });
    }
    Err(Error::overtaken(store))
}

/// Returns the next entry, and its condemned files.
async fn choose(sequence: &Sequence<'_>, options: &PruneOptions) -> Result<(Prune, Vec<BackupFile>)> {
    let (store, mut needs, mut kept, mut complete) =
        (sequence.store, Needs::default(), BTreeSet::new(), None);
    let stop = |why: String, advice: &str| Error::Refused(format!("{why}, so nothing was removed. {advice}"));
    let (mut unreadable, mut window, mut has_base, mut is_past) = (Vec::new(), None, false, false);
    let keep_ms = u64::try_from(options.keep.as_millis()).unwrap_or(u64::MAX);
    for number in sequence.select(None)?.into_iter().rev() {
        match sequence.manifest(number).await? {
            Err(_) if options.forget.contains(&number) => {}
            Err(damage) => unreadable.push((number, damage)),
            Ok(manifest) if manifest.is_of_0_1() => {
                return Err(stop(
                    "version 0.1 has written these backups".into(),
                    "Delete the destination as a whole",
                ));
            }
            Ok(manifest) => {
                let from_ms =
                    *window.get_or_insert(options.now_ms.min(manifest.ended_ms()).saturating_sub(keep_ms));
                let is_complete = manifest.kind == BackupKind::Complete;
                complete = complete.or(is_complete.then_some(number));
                // The last backup before the window may be a partial one, and alone have a log that was deleted within it.
                let has_last_copy =
                    !is_past && manifest.partitions().any(|it| !needs.0.contains_key(&it.dir));
                is_past |= manifest.ended_ms() <= from_ms;
                if manifest.began_ms > from_ms || is_complete && !has_base || has_last_copy || kept.is_empty()
                {
                    has_base |= is_complete && manifest.ended_ms() <= from_ms;
                    kept.insert(number);
                    needs.add(&manifest);
                }
            }
        }
    }
    if let Some((_, damage)) = unreadable.first() {
        let numbers = Vec::from_iter(unreadable.iter().map(|(number, _)| number.to_string())).join(",");
        return Err(stop(
            damage.to_string(),
            &format!("Put the file back, or give it up with --forget {numbers}"),
        ));
    }
    let (Some(cluster), Some(&newest)) = (sequence.cluster.clone(), kept.last()) else {
        return Err(stop("no manifest can be read".into(), "Take a backup first"));
    };
    if let Some(other) = store.clusters().await?.iter().find(|other| **other != cluster) {
        let why = format!("{}/{other} has the files of another cluster", store.destination());
        return Err(stop(why, "Move that directory away"));
    }

    let mut dirs = store.dirs(&cluster).await?;
    dirs.extend(needs.0.keys().cloned());
    let needless = dirs.iter().map(async |path| {
        let (files, unusable) = sequence.files(path).await?;
        let dir = Directory::new(path, needs.0.get(path).map_or(&[], Vec::as_slice), &files);
        let (needed, missing) = (dir.needed(), Vec::from_iter(dir.missing(store)));
        if let Some((_, damage)) = missing.iter().find(|(backup, _)| complete == Some(*backup)) {
            return Err(stop(
                format!("the newest complete backup is damaged: {damage}"),
                "Take a backup first",
            ));
        }
        // The chunks below a missing one may still be rescued, and a later run than the newest backup may still go on.
        let is_needless = |file: &&BackupFile| {
            sequence.prune.condemned.contains(&file.id())
                || missing.is_empty() && !needed.contains(file) && file.run().is_some_and(|run| run <= newest)
        };
        // A listing includes subdirectories, which have needs of their own.
        Ok(Vec::from_iter(
            files.iter().chain(&unusable).filter(|file| file.dir() == path).filter(is_needless).cloned(),
        ))
    });
    let files = each(LISTINGS_MAX, needless).await?.concat();
    Ok((
        Prune {
            number: sequence.next(),
            cluster,
            kept,
            condemned: files.iter().map(BackupFile::id).collect(),
        },
        files,
    ))
}
