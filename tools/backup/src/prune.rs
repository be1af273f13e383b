//! Removes old backups, and the files that no remaining backup needs. This is called a *prune*.
//!
//! A prune first appends an entry to the destination's *history* (the numbered sequence of its backups and prunes). The
//! entry lists the retained backups and the *condemned* files, which are those marked for deletion. Only then are files
//! deleted. [`crate::history`] explains why this is safe while other backups and prunes are running.

use crate::entry::PruneEntry;
use crate::file::BackupFile;
use crate::history::BackupHistory;
use crate::manifest::BackupKind;
use crate::requirements::{DirectoryListing, Requirements};
use crate::{ATTEMPTS_MAX, Error, LISTINGS_MAX, Progress, Result, Store, run_concurrently};
use serde::Serialize;
use std::collections::BTreeSet;

/// Selects the backups that a prune removes. The newest backup and the newest complete (neither partial nor stale)
/// backup are always retained.
#[derive(Clone, Debug, Default)]
pub struct PruneOptions {
    /// How far back a restore must remain possible. The period counts back from `now_ms` or from the newest backup,
    /// whichever is earlier, so a single wrong clock cannot cause backups to be removed.
    pub keep: std::time::Duration,
    /// The caller's current time, in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// The numbers of the backups to discard if their manifests cannot be read.
    pub forget: Vec<u64>,
    /// Whether to only report what would be removed.
    pub dry_run: bool,
}

/// The result of a prune, or the plan of a dry run.
#[derive(Clone, Debug, Serialize)]
pub struct PruneOutcome {
    /// The backups that are retained.
    pub kept: BTreeSet<u64>,
    /// The backups that are removed.
    pub removed: BTreeSet<u64>,
    /// The number of deleted files, excluding manifests.
    pub files: u64,
    /// The total size of the deleted files.
    pub bytes: u64,
    /// Whether this was a dry run, which changed nothing.
    pub dry_run: bool,
}

/// Removes old backups and deletes the files that no retained backup needs. It is safe to run concurrently with backups
/// and other prunes.
///
/// # Errors
/// Fails without changing anything if a manifest cannot be read, if the newest complete backup is missing a file, or if
/// the destination contains files of another cluster or of an earlier version. After an error from the store, the next
/// call continues the work.
pub async fn prune(store: &Store, options: &PruneOptions, progress: &dyn Progress) -> Result<PruneOutcome> {
    let mut history = BackupHistory::read(store).await?;
    history.check_writable()?;
    for _ in 0..ATTEMPTS_MAX {
        let (entry, files) = match plan_prune(&history, options).await {
            Ok(plan) => plan,
            // Another prune may have removed the missing file, so retry if the history has changed.
            Err(error @ Error::Rejected(_)) => {
                if std::mem::replace(&mut history, BackupHistory::read(store).await?).next_number()
                    == history.next_number()
                {
                    return Err(error);
                }
                continue;
            }
            Err(error) => return Err(error),
        };
        let removed = &history.backups - &entry.kept;
        let bytes = files.iter().map(BackupFile::bytes).sum();
        if !options.dry_run {
            let has_changes =
                !removed.is_empty() || !entry.condemned.is_subset(&history.last_prune.condemned);
            if has_changes && !history.append(&entry).await? {
                continue;
            }
            progress.begin_stage("deleting", bytes);
            run_concurrently(
                LISTINGS_MAX,
                history.obsolete_paths().map(async |path| store.delete(&path).await),
            )
            .await?;
            let delete = async |file: &BackupFile| {
                store.delete(&file.0).await.map(|()| progress.on_transferred(file.bytes()))
            };
            run_concurrently(LISTINGS_MAX, files.iter().map(delete)).await?;
            store.remove_temp_files(&entry.cluster, entry.kept.last().copied().unwrap_or(0))?;
        }
        return Ok(PruneOutcome {
            kept: entry.kept,
            removed,
            files: files.len() as u64,
            bytes,
            dry_run: options.dry_run,
        });
    }
    Err(Error::too_many_conflicts(store))
}

/// Returns the history entry for this prune, and the files that it marks for deletion.
async fn plan_prune(
    history: &BackupHistory<'_>,
    options: &PruneOptions,
) -> Result<(PruneEntry, Vec<BackupFile>)> {
    let store = history.store;
    let mut requirements = Requirements::default();
    let mut retained = BTreeSet::new();
    let mut newest_complete = None;
    let reject =
        |reason: String, advice: &str| Error::Rejected(format!("{reason}, so nothing was removed. {advice}"));
    // A point-in-time restore must remain possible within the period of `options.keep`. That needs all backups in this
    // period, and the last complete backup before it as their base. The loop goes from the newest backup to the oldest.
    let mut unreadable = Vec::new();
    let mut window_start_ms = None;
    let mut has_base_backup = false;
    let mut is_past_window = false;
    let keep_ms = u64::try_from(options.keep.as_millis()).unwrap_or(u64::MAX);
    for number in history.select(None)?.into_iter().rev() {
        match history.manifest(number).await? {
            Err(_) if options.forget.contains(&number) => {}
            Err(corruption) => unreadable.push((number, corruption)),
            Ok(manifest) => {
                let window_start = *window_start_ms
                    .get_or_insert(options.now_ms.min(manifest.ended_ms()).saturating_sub(keep_ms));
                let is_complete = manifest.kind == BackupKind::Complete;
                newest_complete = newest_complete.or(is_complete.then_some(number));
                // The last backup before the window may be a partial one, and may be the only backup of a log that was
                // deleted within the window.
                let has_last_copy =
                    !is_past_window && manifest.partitions().any(|it| !requirements.0.contains_key(&it.dir));
                is_past_window |= manifest.ended_ms() <= window_start;
                let is_in_window = manifest.began_ms > window_start;
                let may_be_base = is_complete && !has_base_backup;
                if is_in_window || may_be_base || has_last_copy || retained.is_empty() {
                    has_base_backup |= is_complete && manifest.ended_ms() <= window_start;
                    retained.insert(number);
                    requirements.add(&manifest);
                }
            }
        }
    }
    if let Some((_, corruption)) = unreadable.first() {
        let numbers = Vec::from_iter(unreadable.iter().map(|(number, _)| number.to_string())).join(",");
        return Err(reject(
            corruption.to_string(),
            &format!("Restore the file, or discard the affected backups with --forget {numbers}"),
        ));
    }
    let (Some(cluster), Some(&newest_backup)) = (history.cluster.clone(), retained.last()) else {
        return Err(reject("no backup manifest is readable".into(), "Take a backup first"));
    };
    if let Some(other_cluster) =
        store.clusters().await?.iter().find(|other_cluster| **other_cluster != cluster)
    {
        let reason = format!("{}/{other_cluster} contains the files of another cluster", store.destination());
        return Err(reject(reason, "Move that directory out of the destination"));
    }

    let mut dirs = store.dirs(&cluster).await?;
    dirs.extend(requirements.0.keys().cloned());
    let deletable_by_dir = dirs.iter().map(async |path| {
        let (files, unusable) = history.list_files(path).await?;
        let listing =
            DirectoryListing::new(path, requirements.0.get(path).map_or(&[], Vec::as_slice), &files);
        let required = listing.required_files();
        let missing = Vec::from_iter(listing.missing_files(store));
        if let Some((_, corruption)) = missing.iter().find(|(backup, _)| newest_complete == Some(*backup)) {
            return Err(reject(
                format!("the newest complete backup is corrupt: {corruption}"),
                "Take a backup first",
            ));
        }
        // If a file is missing, keep the rest of the directory, because the chunks below a missing chunk may still be
        // salvaged. Also keep the files of any backup that began after the newest finished one, because it may still be
        // in progress. A file's name has the number that its backup expected to get.
        let is_deletable = |file: &&BackupFile| {
            let is_condemned = history.last_prune.condemned.contains(&file.id());
            let is_unused = missing.is_empty() && !required.contains(file);
            let is_backup_over = file.tentative_number().is_some_and(|number| number <= newest_backup);
            is_condemned || (is_unused && is_backup_over)
        };
        // A listing includes subdirectories, which have their own requirements.
        Ok(Vec::from_iter(
            files.iter().chain(&unusable).filter(|file| file.dir() == path).filter(is_deletable).cloned(),
        ))
    });
    let files = run_concurrently(LISTINGS_MAX, deletable_by_dir).await?.concat();
    Ok((
        PruneEntry {
            number: history.next_number(),
            cluster,
            kept: retained,
            condemned: files.iter().map(BackupFile::id).collect(),
        },
        files,
    ))
}
