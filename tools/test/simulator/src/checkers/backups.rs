//! Checks backups and restores (invariants 63 to 66).
//!
//! A backup reads the cluster over a period of time, so it has no single expected content. For each attempt at a
//! backup, the checker notes how far every log was committed when the attempt began and when it ended. Everything that
//! is [restored] must lie between these two moments.

pub(crate) mod restored;

use super::{CheckResult, Checkers, Violation, ensure, violated};
use std::collections::BTreeMap;
use tidelog_backup::{BackupKind, BackupOptions, ListedBackup, PruneOptions, Summary};
use tidelog_types::{CursorName, PackedName};

/// The invariant that every listed backup is intact, and that a backup stays listed until a prune may remove it.
pub(crate) const LISTED_IS_INTACT: u8 = 63;
/// The invariant that a restore brings back the records.
const RESTORES_RECORDS: u8 = 64;
/// The invariant that a restore brings back everything else.
const RESTORES_METADATA: u8 = 65;
/// The invariant that backups, prunes and restores finish, and leave nothing behind.
pub(crate) const FINISHES: u8 = 66;

/// The prefix of the metadata keys that hold checkpoints.
pub(crate) const CHECKPOINT_PREFIX: &str = "checkpoint/";
/// The longest time for which a hold may outlive its backup: two minutes, and the eighth that a leader adds to a cursor
/// that is set again.
const HOLD_MS_MAX: u64 = 135_000;

/// Returns the metadata key of the checkpoint with this number.
pub(crate) fn checkpoint_key(number: usize) -> String {
    format!("{CHECKPOINT_PREFIX}{number}")
}

/// How far the cluster had got at some time. The default is the time before it started.
#[derive(Clone, Debug, Default)]
struct Moment {
    at_ns: u64,
    map_version: u64,
    /// The number of recoveries that had lost committed entries.
    losses: usize,
    /// The index of the last committed entry of each partition that existed.
    indexes: BTreeMap<u64, u64>,
}

impl Moment {
    fn now(checkers: &Checkers) -> Moment {
        let indexes = checkers.partitions().iter().map(|id| (*id, checkers.committed_index(*id))).collect();
        let map_version = checkers.maps.between(0, u64::MAX).next_back().map_or(0, |map| map.version());
        Moment { at_ns: checkers.world.now(), map_version, losses: checkers.commits.total_losses(), indexes }
    }
}

/// One run of the command that takes a backup.
#[derive(Debug)]
struct Attempt {
    /// The backup reflects at least this moment. For a stale backup, that is the time before the cluster started.
    began: Moment,
    /// The backup reflects at most this moment.
    ended: Moment,
    is_stale: bool,
    skipped_logs: Vec<String>,
}

impl Attempt {
    /// The first and the last index of a partition that the backup may reflect.
    fn indexes(&self, partition: u64) -> (u64, u64) {
        let first = self.began.indexes.get(&partition).copied().unwrap_or(0);
        (first, self.ended.indexes.get(&partition).copied().unwrap_or(u64::MAX))
    }
}

/// An end offset that an application has stored in a metadata key.
#[derive(Debug)]
struct Checkpoint {
    partition: u64,
    end: u64,
    sent_ns: u64,
    acked_ns: Option<u64>,
    /// See [`Moment::losses`]. A later recovery may lose the key, or the records that it refers to.
    losses: usize,
}

/// Tracks the backups of one destination.
#[derive(Debug, Default)]
pub(crate) struct BackupChecker {
    attempts: Vec<Attempt>,
    checkpoints: Vec<Checkpoint>,
    /// The backups that have reported success, by number.
    successes: BTreeMap<u64, Summary>,
    /// A prune may have removed the backups that began up to this time.
    prunable_ms: u64,
}

impl BackupChecker {
    /// Records that an attempt at a backup begins, and returns its number.
    pub(crate) fn begin_attempt(&mut self, options: &BackupOptions, checkers: &Checkers) -> usize {
        let began = if options.stale { Moment::default() } else { Moment::now(checkers) };
        let skipped_logs = options.skip.clone();
        self.attempts.push(Attempt { ended: began.clone(), began, is_stale: options.stale, skipped_logs });
        self.attempts.len() - 1
    }

    /// Records that an attempt has ended or was killed.
    pub(crate) fn end_attempt(&mut self, attempt: usize, checkers: &Checkers) {
        let mut ended = Moment::now(checkers);
        for (partition, index) in &mut ended.indexes {
            *index += checkers.commits.durable_on_quorum(*partition).count() as u64;
        }
        self.attempts[attempt].ended = ended;
    }

    /// Records that a backup has reported success.
    pub(crate) fn record_success(&mut self, summary: Summary) -> CheckResult {
        let number = summary.backup;
        // Seed 17647: two backups that begin in the same millisecond may write the same manifest.
        let earlier = self.successes.insert(number, summary.clone());
        ensure(LISTED_IS_INTACT, earlier.is_none_or(|earlier| earlier == summary), || {
            format!("two backups have reported the number {number}")
        })
    }

    pub(crate) fn begin_prune(&mut self, options: &PruneOptions) {
        self.prunable_ms = self.prunable_ms.max(options.now_ms - options.keep.as_millis() as u64);
    }

    /// Records that the end of a partition is about to be stored. Returns the checkpoint's number and its value.
    pub(crate) fn begin_checkpoint(&mut self, partition: u64, checkers: &Checkers) -> (usize, [u8; 8]) {
        let end = checkers.history.acked_end(partition);
        let losses = checkers.commits.total_losses();
        self.checkpoints.push(Checkpoint {
            partition,
            end,
            sent_ns: checkers.world.now(),
            acked_ns: None,
            losses,
        });
        (self.checkpoints.len() - 1, end.to_le_bytes())
    }

    pub(crate) fn acknowledge_checkpoint(&mut self, number: usize, now_ns: u64) {
        self.checkpoints[number].acked_ns = Some(now_ns);
    }

    /// Checks the verified list of the destination's backups.
    pub(crate) fn check_listing(&self, listing: &[ListedBackup]) -> CheckResult {
        if let Some(ListedBackup { summary, faults, .. }) = listing.iter().find(|it| !it.faults.is_empty()) {
            return violated(
                LISTED_IS_INTACT,
                format!("backup {} is listed, but {faults:?}", summary.backup),
            );
        }
        let listed = || listing.iter().map(|backup| &backup.summary);
        for success in self.successes.values() {
            let is_listed = listed().any(|it| (it.backup, it.began_ms) == (success.backup, success.began_ms));
            let replaces = |it: &Summary| {
                it.backup > success.backup
                    && (it.kind == BackupKind::Complete || success.kind != BackupKind::Complete)
            };
            let may_be_pruned = success.began_ms <= self.prunable_ms && listed().any(replaces);
            ensure(LISTED_IS_INTACT, is_listed || may_be_pruned, || {
                let numbers = Vec::from_iter(listed().map(|it| it.backup));
                format!("{success:?} has reported success, but only the backups {numbers:?} are listed")
            })?;
        }
        Ok(())
    }
}

/// Returns the holds that are in force, each with its partition, and checks that they will expire.
pub(crate) fn holds(checkers: &Checkers) -> Result<Vec<(u64, CursorName)>, Violation> {
    let mut holds = Vec::new();
    for &partition in checkers.partitions() {
        let now_ms = checkers.last_timestamp(partition);
        let state = checkers.commits.state(partition).filter(|state| !state.deleted);
        for (key, cursor) in state.iter().flat_map(|state| &state.cursors) {
            let name = PackedName::from_words(*key).map(PackedName::unpack);
            let Some(name) = name.filter(|name| name.is_hold() && now_ms < cursor.expires_at) else {
                continue;
            };
            ensure(FINISHES, cursor.expires_at <= now_ms + HOLD_MS_MAX, || {
                format!("partition {partition}: the hold {name} is {cursor:?} at the time {now_ms}")
            })?;
            holds.push((partition, name));
        }
    }
    Ok(holds)
}

impl Checkers {
    fn last_timestamp(&self, partition: u64) -> u64 {
        self.commits.get(partition, self.commits.len(partition)).map_or(0, |entry| entry.timestamp)
    }

    /// Returns the highest committed timestamp of any partition that has ever existed.
    pub(crate) fn newest_timestamp(&self) -> u64 {
        self.commits.newest_timestamp()
    }
}
