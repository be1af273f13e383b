//! The simulator's independent model of one node's disk: the logs and hard states that no power loss can remove. The
//! model is built from the bytes that became durable, regardless of what the node believes.
//!
//! Batches are applied in LSN order, because recovery may drop a batch that follows a gap. Each time a node reopens its
//! WAL, a new WAL epoch begins: the batches before `prev_epoch_end` stay, and the batches that the recovery writes
//! follow them. At the recovery's last batch, everything that was durable before must still be present.
//!
//! An entry is *live* if it is at or above its partition's low-water mark. The WAL *releases* a file when it removes or
//! reuses it. The first argument of `ensure` and `violated` is the number of an invariant in
//! `docs/internals/invariants.md`.

use super::batch_location::BatchLocation;
use super::content::Contents;
use super::durable_log::{DurableLog, StoredEntry};
use super::sorted_segments::{EntryKey, SortedSegment, SortedSegments};
use super::violation::{CheckResult, ensure, violated};
use crate::node::RemovalPhase;
use crate::wal_reader::{self, Batch, Record, kind};
use std::collections::{BTreeMap, BTreeSet};

/// Sentinel LSN that means "no batch".
const NO_BATCH: u64 = u64::MAX;

/// A durable record, with the WAL epoch and LSN of its batch.
#[derive(Clone, Debug)]
struct WrittenRecord {
    epoch: u64,
    lsn: u64,
    /// Whether the record is a copy of an existing entry, announced by a preceding `MOVED` record.
    moved: bool,
    record: Record,
}

/// A truncation that has yet to be checked.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingTruncation {
    pub(crate) partition: u64,
    /// The index of the first removed entry.
    pub(crate) index: u64,
    pub(crate) generation: u64,
}

/// The model of one WAL on a node's disk.
#[derive(Debug, Default)]
pub(crate) struct DiskChecker {
    node: u64,
    epoch: u64,
    /// The LSN of the epoch's last batch. `next_lsn` is where the next batch begins if it is in the same segment.
    last_lsn: u64,
    next_lsn: u64,
    /// Durable batches that are waiting for an earlier batch to become durable, by LSN.
    out_of_order: BTreeMap<u64, Batch>,
    /// All durable records in order, from which the logs are rebuilt when an epoch begins.
    written: Vec<WrittenRecord>,
    /// The batches of the WAL, in order.
    batches: Vec<BatchLocation>,
    /// The last batch of this epoch that is needed, even if its segment has been released since.
    pub(crate) last_needed: Option<BatchLocation>,
    /// The LSN below which batches are known durable, according to the batch headers of the newest epoch.
    known_durable_lsn: u64,
    /// The LSNs of the batches that end the two checkpoints which the newest batch references.
    checkpoint_refs: (u64, u64),
    logs: BTreeMap<u64, DurableLog>,
    /// The logs that were durable before the recovery in progress. `None` if no recovery is in progress.
    logs_before_recovery: Option<BTreeMap<u64, DurableLog>>,
    /// Batches of older epochs are valid only below this LSN.
    retain_before: u64,
    /// The lowest last index that each partition was truncated to, among the truncations that this recovery found and
    /// that were not known to be durable.
    truncations: BTreeMap<u64, u64>,
    /// The record hashes of the truncations at or after `retain_before` that were known to be durable.
    known_truncations: BTreeSet<u64>,
    /// The log prefix that each snapshot point replaces, by the hash of its record. The flag marks membership changes.
    snapshot_prefixes: BTreeMap<u64, Vec<(StoredEntry, bool)>>,
    /// The hashes of the records with which a peer's snapshot point replaced corrupt or missing entries.
    snapshot_point_repairs: BTreeSet<u64>,
    /// The partition and index of the previous record, if it was a snapshot point. `installed_snapshots` counts the
    /// snapshots that arrived together with a snapshot point.
    last_snapshot_point: Option<(u64, u64)>,
    installed_snapshots: u64,
    /// The partitions whose logs were reset to a snapshot point and have had no snapshot since. Their next snapshot
    /// comes from a peer.
    awaiting_snapshot: BTreeSet<u64>,
    /// Every vote that was ever durable, by (partition, generation).
    votes: BTreeMap<(u64, u64), u64>,
    pub(crate) pending_truncations: Vec<PendingTruncation>,
    /// The partitions that were dropped since the last check.
    pub(crate) dropped_partitions: Vec<u64>,
    pub(crate) sorted: SortedSegments,
    /// The LSNs of the batches that the simulator has corrupted.
    pub(super) corrupt: BTreeSet<u64>,
    /// The epoch and end LSN of each segment's last durable batch, by the segment's base LSN. This is tracked because
    /// segments differ in length.
    segment_ends: BTreeMap<u64, (u64, u64)>,
    /// The positions of released files that have not been checked yet.
    released_files: Vec<(u64, RemovalPhase)>,
    /// The number of times that the WAL has been opened successfully.
    pub(crate) completed_opens: u64,
}

static EMPTY_LOG: DurableLog = DurableLog::empty();

/// Returns the node's new replica number if the record is a lost-quorum recovery that makes the replica with this `log`
/// the remaining voter. A replica that was added later receives the same entry when it catches up, and keeps its number.
fn recovered_replica_number(node: u64, log: &DurableLog, record: &Record) -> Option<(u64, u64)> {
    let members = record.members.as_ref()?;
    let number = (record.index, record.generation);
    let (added_index, added_generation) = log.replica.0;
    let is_newer = (record.generation, record.index) > (added_generation, added_index);
    (is_newer && members.is_forced && members.voters.first() == Some(&(node, number))).then_some(number)
}

impl DiskChecker {
    pub(crate) fn new(node: u64) -> DiskChecker {
        DiskChecker { node, ..DiskChecker::default() }
    }

    pub(crate) fn log(&self, partition: u64) -> &DurableLog {
        self.logs.get(&partition).unwrap_or(&EMPTY_LOG)
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns the LSN of the last batch.
    pub(crate) fn last_batch(&self) -> u64 {
        self.last_lsn
    }

    /// Returns the batches of the WAL, in order.
    pub(crate) fn batches(&self) -> &[BatchLocation] {
        &self.batches
    }

    /// Returns whether the batch at `lsn` is in a segment that has not been released.
    pub(crate) fn has_batch(&self, lsn: u64) -> bool {
        self.batches.iter().any(|location| location.lsn == lsn)
    }

    /// Returns the partition and the index of each entry that has a copy in a batch which overlaps `lsns`.
    pub(crate) fn entries_in(&self, lsns: &std::ops::Range<u64>) -> impl Iterator<Item = (u64, u64)> {
        let overlapping = self.batches.iter().filter(|batch| batch.lsn < lsns.end && lsns.start < batch.end);
        let batches = BTreeSet::from_iter(overlapping.map(|batch| batch.lsn));
        let records = self.written.iter().filter(move |written| batches.contains(&written.lsn));
        let entries =
            records.map(|written| &written.record).filter(|record| record.kind < kind::FIRST_CONTROL);
        entries.map(|record| (record.partition, record.index))
    }

    /// Returns the end of the last durable batch in the segment that begins at `base_lsn`.
    pub(crate) fn segment_end(&self, base_lsn: u64) -> u64 {
        self.segment_ends.get(&base_lsn).map_or(base_lsn, |(_, end)| *end)
    }

    /// Returns the live entries of all partitions.
    pub(crate) fn live_entries(&self) -> impl Iterator<Item = (EntryKey, &StoredEntry)> {
        self.logs().flat_map(|(partition, log)| {
            log.live_entries().map(move |(index, entry)| ((partition, index, entry.hash), entry))
        })
    }

    /// Returns the size in bytes of the newest referenced checkpoint.
    pub(crate) fn checkpoint_bytes(&self) -> u64 {
        let (newest, _) = self.referenced_checkpoints();
        self.batches
            .iter()
            .filter(|location| location.checkpoint == newest)
            .map(|location| location.chunk_bytes)
            .sum()
    }

    /// Returns whether a batch is known durable.
    pub(crate) fn is_known_durable(&self, location: &BatchLocation) -> bool {
        location.lsn < if location.epoch == self.epoch { self.known_durable_lsn } else { self.retain_before }
    }

    /// Returns the positions of up to two checkpoints that the newest batch references, the newer one first.
    pub(crate) fn referenced_checkpoints(&self) -> (Option<u64>, Option<u64>) {
        let checkpoint_of = |batch: u64| {
            let location =
                self.batches.iter().rfind(|location| location.lsn == batch && location.checkpoint_end)?;
            location.checkpoint
        };
        (checkpoint_of(self.checkpoint_refs.0), checkpoint_of(self.checkpoint_refs.1))
    }

    /// Returns the index of the last batch in `batches`, or `None` during a recovery.
    pub(crate) fn last_batch_index(&self) -> Option<usize> {
        let last = self.batches.len().checked_sub(1)?;
        let location = self
            .batches
            .get(last)
            .filter(|location| location.lsn == self.last_lsn && location.epoch == self.epoch);
        location.filter(|_| self.logs_before_recovery.is_none()).map(|_| last)
    }

    /// The logs of all partitions.
    pub(crate) fn logs(&self) -> impl Iterator<Item = (u64, &DurableLog)> {
        self.logs.iter().map(|(partition, log)| (*partition, log))
    }

    /// Records the files released since the last check.
    pub(crate) fn record_released(&mut self, segments: Vec<(u64, RemovalPhase)>) {
        self.released_files.extend(segments);
    }

    /// Checks the released files (invariant 10). `epoch` is the current or last epoch of the node's WAL, and `files`
    /// lists the existing files.
    ///
    /// A segment released by a running WAL is checked immediately. A segment removed during a recovery may be the
    /// leftover of an earlier, unfinished recovery. Its check is deferred until the current recovery completes, because
    /// that recovery may reuse the position.
    pub(crate) fn check_released(
        &mut self,
        epoch: u64,
        files: impl Fn() -> Vec<(String, u64)>,
    ) -> CheckResult {
        let is_open = self.logs_before_recovery.is_none() && self.epoch == epoch;
        for (base_lsn, phase) in std::mem::take(&mut self.released_files) {
            let base_lsns: Vec<u64> =
                files().iter().filter_map(|(path, _)| wal_reader::segment_base(path)).collect();
            let written_end = self.segment_end(base_lsn);
            let end = base_lsns.iter().copied().filter(|next| *next > base_lsn).fold(written_end, u64::min);
            match phase {
                RemovalPhase::Running if base_lsn >= wal_reader::FIRST_SORTED_POSITION => {
                    self.check_released_sorted(base_lsn)?
                }
                RemovalPhase::Running => self.check_released_segment(base_lsn..end)?,
                RemovalPhase::Recovering if !is_open => self.released_files.push((base_lsn, phase)),
                RemovalPhase::Recovering if base_lsn >= wal_reader::FIRST_SORTED_POSITION => {
                    self.check_released_sorted(base_lsn)?
                }
                RemovalPhase::Recovering if base_lsns.contains(&base_lsn) => {}
                RemovalPhase::Recovering => self.check_released_segment(base_lsn..end)?,
            }
        }
        Ok(())
    }

    /// Checks that each live entry of a released segment has a copy in a settled sorted segment (one that two
    /// checkpoints have followed).
    fn check_released_segment(&mut self, lsns: std::ops::Range<u64>) -> CheckResult {
        self.fall_back_to_older_copies(&lsns)?;
        for (key, _) in self.live_entries().filter(|(_, entry)| lsns.contains(&entry.batch)) {
            let has_copy = self.sorted.containing(key).any(SortedSegment::is_settled);
            ensure(10, has_copy, || self.describe_loss(&format!("the segment at {:#x}", lsns.start), key))?;
        }
        self.batches.retain(|location| !lsns.contains(&location.lsn));
        Ok(())
    }

    /// Points each entry whose repaired copy in `lsns` is corrupt back at its older copy, if that still exists. WAL
    /// recovery does the same.
    fn fall_back_to_older_copies(&mut self, lsns: &std::ops::Range<u64>) -> CheckResult {
        for i in (0..self.written.len()).rev() {
            let WrittenRecord { lsn, moved, record, .. } = &self.written[i];
            if !(*moved && lsns.contains(lsn) && self.corrupt.contains(lsn)) {
                continue;
            }
            let is_older_copy = |written: &&WrittenRecord| {
                let count = if kind::is_lost(written.record.kind) {
                    written.record.count
                } else {
                    u64::from(written.record.kind < kind::FIRST_CONTROL)
                };
                (written.record.partition, written.record.generation) == (record.partition, record.generation)
                    && record.index.checked_sub(written.record.index).is_some_and(|delta| delta < count)
                    && !lsns.contains(&written.lsn)
                    && self.has_batch(written.lsn)
            };
            let has_sorted_copy = self
                .sorted
                .containing((record.partition, record.index, record.hash))
                .any(SortedSegment::is_settled);
            if !has_sorted_copy
                && let Some(older) = self.written[..i].iter().rfind(is_older_copy)
                && let Some(log) = self.logs.get_mut(&record.partition)
                && log.entry(record.index).is_some_and(|entry| entry.batch == *lsn)
            {
                log.relocate(self.node, record, older.lsn)?;
                self.written.remove(i);
            }
        }
        Ok(())
    }

    /// Checks that each live entry of a released sorted segment has a copy in a batch or in another settled sorted
    /// segment.
    fn check_released_sorted(&mut self, position: u64) -> CheckResult {
        let Some(file) = self.sorted.remove(position) else { return Ok(()) };
        // A recovery cannot know that no checkpoint lists the file, because it may have failed to read a newer one.
        ensure(10, !file.is_unlisted || file.is_settled(), || {
            format!("node {}: {} was released before two checkpoints had followed it", self.node, file.path)
        })?;
        let batches: BTreeSet<u64> = self.batches.iter().map(|location| location.lsn).collect();
        let mut was_rewritten = false;
        for (key, _) in
            self.live_entries().filter(|(key, entry)| file.contains(*key) && !batches.contains(&entry.batch))
        {
            let has_copy = self.sorted.containing(key).any(SortedSegment::is_settled);
            ensure(10, has_copy, || self.describe_loss(&file.path, key))?;
            was_rewritten |= self.sorted.containing(key).all(|other| other.number > file.number);
        }
        self.sorted.rewritten_again += u64::from(was_rewritten);
        Ok(())
    }

    fn describe_loss(&self, file: &str, key @ (partition, index, _): EntryKey) -> String {
        format!(
            "node {}: {file} was released while it held entry {index} of partition {partition}, whose low-water mark is {}; its copies in {:?} await two checkpoints",
            self.node,
            self.log(partition).low_water,
            Vec::from_iter(self.sorted.containing(key).map(|file| &file.path))
        )
    }

    /// Returns the durable vote in a generation, if a hard state for it was ever durable. 0 means a hard state without
    /// a vote.
    pub(crate) fn vote(&self, partition: u64, generation: u64) -> Option<u64> {
        self.votes.get(&(partition, generation)).copied()
    }

    /// Records that a durable batch is in the segment that begins at `base_lsn`.
    pub(crate) fn record_segment_end(&mut self, base_lsn: u64, batch: &Batch) {
        let end = self.segment_ends.entry(base_lsn).or_default();
        *end = (batch.epoch, batch.end).max(*end);
    }

    /// Applies a batch that became durable. `prev_epoch_end` comes from its segment's header.
    pub(crate) fn on_durable_batch(
        &mut self,
        batch: Batch,
        prev_epoch_end: u64,
        contents: &mut Contents,
    ) -> CheckResult {
        if batch.epoch < self.epoch {
            return violated(
                3,
                format!("node {} writes batches of epoch {} in epoch {}", self.node, batch.epoch, self.epoch),
            );
        }
        if batch.epoch > self.epoch {
            self.begin_epoch(batch.epoch, batch.lsn, prev_epoch_end)?;
        }
        if batch.lsn < self.next_lsn && self.last_lsn != NO_BATCH {
            // The batch was applied before, because reading a range can return more durable bytes than were reported.
            return Ok(());
        }
        self.out_of_order.insert(batch.lsn, batch);
        while let Some(entry) = self.out_of_order.first_entry() {
            let batch = entry.get();
            if batch.lsn != self.next_lsn && batch.prev != self.last_lsn {
                break;
            }
            let batch = entry.remove();
            (self.last_lsn, self.next_lsn) = (batch.lsn, batch.end);
            self.known_durable_lsn = self.known_durable_lsn.max(batch.durable);
            self.checkpoint_refs = batch.checkpoint_lsns;
            let location = BatchLocation::of(&batch);
            self.batches.push(location);
            self.last_needed = Some(location).filter(|location| location.is_needed).or(self.last_needed);
            let mut remaining_copies = 0;
            for record in batch.records {
                let moved = remaining_copies > 0 && record.kind < kind::FIRST_CONTROL;
                remaining_copies -= u64::from(moved);
                if record.kind == kind::MOVED {
                    remaining_copies = record.index;
                }
                self.track_quorum_recovery(&record, contents);
                if record.kind < kind::FIRST_CONTROL {
                    contents.record_durable(self.node, self.log(record.partition).replica.0, &record)?;
                }
                if record.kind == kind::CHECKPOINT_END {
                    self.sorted.on_checkpoint_end();
                }
                if record.kind == kind::HARD_STATE {
                    self.check_vote(&record)?;
                }
                if record.kind == kind::SNAPSHOT_POINT {
                    let prefix = || contents.prefix(record.partition, record.index, record.generation);
                    self.snapshot_prefixes.entry(record.hash).or_insert_with(prefix);
                }
                let is_snapshot_point =
                    matches!(record.kind, kind::SNAPSHOT_POINT | kind::KNOWN_SNAPSHOT_POINT);
                let snapshot_point = self
                    .last_snapshot_point
                    .replace((record.partition, record.index))
                    .filter(|_| !is_snapshot_point);
                if record.kind == kind::SNAPSHOT_POINT {
                    self.awaiting_snapshot.insert(record.partition);
                }
                if record.kind == kind::SNAPSHOT_MARK
                    && (self.awaiting_snapshot.remove(&record.partition)
                        || snapshot_point == Some((record.partition, record.index)))
                {
                    self.installed_snapshots += 1;
                }
                if !is_snapshot_point {
                    self.last_snapshot_point = None;
                }
                if record.kind == kind::KNOWN_SNAPSHOT_POINT {
                    self.snapshot_point_repairs.insert(record.hash);
                }
                self.apply(&record, moved, batch.lsn)?;
                if record.kind == kind::FORGET {
                    self.dropped_partitions.push(record.partition);
                }
                // A recovery only rewrites existing records, so they need no new check.
                if record.kind == kind::MEMBERS && !moved && self.logs_before_recovery.is_none() {
                    contents.check_membership_change(self.node, self.log(record.partition), &record)?;
                }
                self.written.push(WrittenRecord { epoch: batch.epoch, lsn: batch.lsn, moved, record });
            }
            if batch.ends_recovery {
                self.finish_recovery()?;
            }
        }
        Ok(())
    }

    /// Tracks a recovery from a lost quorum. From this entry on, the replica is a new member with the same log.
    fn track_quorum_recovery(&mut self, record: &Record, contents: &mut Contents) {
        let partition = record.partition;
        let Some(number) = recovered_replica_number(self.node, self.log(partition), record) else { return };
        let log = self.logs.entry(partition).or_default();
        log.replica.0 = number;
        contents.record_sole_survivor(partition, (self.node, number));
        for (index, stored) in log.live_entries() {
            contents.record_also_durable_on(partition, stored.generation, index, (self.node, number));
        }
    }

    fn apply(&mut self, record: &Record, moved: bool, batch: u64) -> CheckResult {
        let Record { partition, index, .. } = *record;
        if kind::is_derived(record.kind) {
            return Ok(());
        }
        let log = self.logs.entry(partition).or_default();
        if moved {
            return log.relocate(self.node, record, batch);
        }
        if kind::is_lost(record.kind) {
            log.append_lost(
                record,
                batch,
                self.logs_before_recovery.as_ref().and_then(|logs| logs.get(&partition)),
            );
            return Ok(());
        }
        let prefix = self.snapshot_prefixes.get(&record.hash).filter(|_| record.kind == kind::SNAPSHOT_POINT);
        if record.kind == kind::TRUNCATE || prefix.is_some() {
            let last_retained =
                |log: &DurableLog| prefix.map_or(index, |prefix| log.common_prefix_len(prefix));
            // A truncation that was in progress during a crash becomes visible only when the WAL is reopened.
            let previous_logs =
                self.logs_before_recovery.as_ref().filter(|_| !self.known_truncations.contains(&record.hash));
            if let Some(old_log) = previous_logs.map(|logs| logs.get(&partition).unwrap_or(&EMPTY_LOG)) {
                let index = last_retained(old_log);
                let min_index = self.truncations.entry(partition).or_insert(index);
                *min_index = index.min(*min_index);
                if let Some(generation) = old_log.generation_at(index + 1) {
                    self.pending_truncations.push(PendingTruncation {
                        partition,
                        index: index + 1,
                        generation,
                    });
                }
            }
            let index = last_retained(log);
            if let Some(generation) = log.generation_at(index + 1) {
                self.pending_truncations.push(PendingTruncation { partition, index: index + 1, generation });
            }
        }
        match prefix {
            Some(prefix) => log.reset_to_snapshot_point(self.node, record, prefix),
            None => log.apply(self.node, record, batch),
        }
    }

    /// Returns how often a log was reset to a snapshot point.
    pub(crate) fn snapshot_point_resets(&self) -> u64 {
        self.snapshot_prefixes.len() as u64
    }

    /// Returns the number of snapshots installed from other replicas.
    pub(crate) fn installed_snapshots(&self) -> u64 {
        self.installed_snapshots
    }

    /// Returns how often a snapshot point repaired a log that retained its entries.
    pub(crate) fn snapshot_point_repairs(&self) -> u64 {
        self.snapshot_point_repairs.len() as u64
    }

    /// Checks that the node votes at most once per generation (invariant 1).
    fn check_vote(&mut self, record: &Record) -> CheckResult {
        // In a hard state record, `index` is the node that was voted for, or 0 for no vote.
        let vote = self.votes.entry((record.partition, record.generation)).or_insert(record.index);
        if *vote == 0 {
            *vote = record.index;
        }
        ensure(1, record.index == 0 || *vote == record.index, || {
            format!(
                "node {} voted for {} and for {} in partition {} generation {}",
                self.node, vote, record.index, record.partition, record.generation
            )
        })
    }

    /// Handles the first batch of a new epoch.
    fn begin_epoch(&mut self, epoch: u64, lsn: u64, prev_epoch_end: u64) -> CheckResult {
        let logs = std::mem::take(&mut self.logs);
        if self.logs_before_recovery.is_none() {
            self.logs_before_recovery = Some(logs);
        } else {
            // The previous recovery did not complete, so its batches are discarded.
            let discarded_epoch = self.epoch;
            self.written.retain(|written| written.epoch != discarded_epoch);
            self.batches.retain(|location| location.epoch != discarded_epoch);
        }
        self.epoch = epoch;
        self.last_needed = None;
        self.out_of_order.clear();
        self.sorted.on_reopen();
        (self.last_lsn, self.next_lsn) = (NO_BATCH, lsn);
        self.known_durable_lsn = 0;
        let is_retained =
            |written: &&WrittenRecord| written.lsn < prev_epoch_end && !kind::is_derived(written.record.kind);
        for written in self.written.iter().filter(is_retained) {
            let log = self.logs.entry(written.record.partition).or_default();
            let previous_log =
                self.logs_before_recovery.as_ref().and_then(|logs| logs.get(&written.record.partition));
            if let Some(number) =
                recovered_replica_number(self.node, log, &written.record).filter(|_| !written.moved)
            {
                log.replica.0 = number;
            }
            match written.moved {
                true => log.relocate(self.node, &written.record, written.lsn)?,
                // An entry that an earlier recovery marked as lost keeps its known hash.
                false if kind::is_lost(written.record.kind) => {
                    log.append_lost(&written.record, written.lsn, previous_log)
                }
                false if written.record.kind == kind::SNAPSHOT_POINT => {
                    let prefix =
                        self.snapshot_prefixes.get(&written.record.hash).map_or(&[][..], Vec::as_slice);
                    log.reset_to_snapshot_point(self.node, &written.record, prefix)?;
                }
                false => log.apply(self.node, &written.record, written.lsn)?,
            }
        }
        self.retain_before = prev_epoch_end;
        self.truncations.clear();
        let is_truncation = |kind| matches!(kind, kind::TRUNCATE | kind::SNAPSHOT_POINT);
        let truncation_records = self
            .written
            .iter()
            .filter(|written| written.lsn >= prev_epoch_end && is_truncation(written.record.kind));
        self.known_truncations = truncation_records.map(|written| written.record.hash).collect();
        Ok(())
    }

    /// Checks, at the last batch of a recovery, that everything that was durable before is still present.
    fn finish_recovery(&mut self) -> CheckResult {
        let epoch = self.epoch;
        let end = self.retain_before;
        self.written.retain(|written| written.epoch == epoch || written.lsn < end);
        self.batches.retain(|location| location.epoch == epoch || location.lsn < end);
        self.completed_opens += 1;
        let Some(previous_logs) = self.logs_before_recovery.take() else { return Ok(()) };
        for (partition, old_log) in &previous_logs {
            let new_log = self.log(*partition);
            ensure(45, new_log.dropped || !old_log.dropped, || {
                format!(
                    "node {} partition {partition}: recovery brought the deleted partition back",
                    self.node
                )
            })?;
            if new_log.dropped {
                continue;
            }
            // In a hard state, the vote 0 means none.
            ensure(2, new_log.hard_state.0 >= old_log.hard_state.0, || {
                format!(
                    "node {} partition {partition}: recovery forgot generation {}",
                    self.node, old_log.hard_state.0
                )
            })?;
            let vote_preserved = new_log.hard_state.0 > old_log.hard_state.0
                || old_log.hard_state.1 == 0
                || new_log.hard_state.1 == old_log.hard_state.1;
            ensure(1, vote_preserved, || {
                format!(
                    "node {} partition {partition}: recovery forgot the vote in generation {}",
                    self.node, old_log.hard_state.0
                )
            })?;
            // Replicas are ordered by the generation and index of the entry that added them, then by having left.
            let replica_order = |log: &DurableLog| (log.replica.0.1, log.replica.0.0, log.replica.1);
            ensure(15, replica_order(new_log) >= replica_order(old_log), || {
                format!(
                    "node {} partition {partition}: recovery produced replica {:?} (number, whether it left), which is older than {:?}",
                    self.node, new_log.replica, old_log.replica
                )
            })?;
            if new_log.replica != old_log.replica {
                continue; // The replica was being removed when the process ended.
            }
            let required_last = self
                .truncations
                .get(partition)
                .map_or(old_log.last(), |last_retained| old_log.last().min(*last_retained));
            // An entry whose bytes this disk never had may have them now, from a snapshot point or a repair that was
            // being written at the crash (seed 862177). Its generation must still match.
            let lost: BTreeSet<u64> = old_log.lost_indexes().collect();
            let has_required_entries = new_log.last() >= required_last
                && new_log.hash(required_last, &lost) == old_log.hash(required_last, &lost);
            ensure(8, has_required_entries, || {
                format!(
                    "node {} partition {partition}: recovery lost durable entries: {required_last} were there, now {}",
                    self.node,
                    new_log.last()
                )
            })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::Members;

    /// Builds a record of partition 0. `index` is the vote in a `HARD_STATE` record (0 for none), and the number of
    /// copies that follow in a `MOVED` record.
    fn record(kind: u8, index: u64, generation: u64, prev_generation: u64) -> Record {
        let hash = u64::from(kind) << 48 | generation << 32 | index;
        Record {
            kind,
            partition: 0,
            index,
            generation,
            prev_generation,
            bytes: 64,
            hash,
            ..Record::default()
        }
    }

    fn entry(index: u64, generation: u64, prev: u64) -> Record {
        record(kind::DATA, index, generation, prev)
    }

    struct TestWal {
        disk: DiskChecker,
        contents: Contents,
        epoch: u64,
        next_lsn: u64,
        last_lsn: u64,
        prev_epoch_end: u64,
    }

    impl TestWal {
        fn new() -> TestWal {
            let mut wal = TestWal {
                disk: DiskChecker::new(1),
                contents: Contents::default(),
                epoch: 0,
                next_lsn: 0,
                last_lsn: 0,
                prev_epoch_end: 0,
            };
            wal.open(0, vec![]).unwrap();
            wal
        }

        fn batch(&mut self, ends_recovery: bool, records: Vec<Record>) -> Batch {
            let batch = Batch {
                epoch: self.epoch,
                lsn: self.next_lsn,
                prev: self.last_lsn,
                end: self.next_lsn + 4096,
                durable: self.next_lsn,
                checkpoint_lsns: (0, 0),
                footer: 512,
                records_end: 512,
                ends_recovery,
                in_use: true,
                records,
            };
            (self.last_lsn, self.next_lsn) = (batch.lsn, batch.end);
            batch
        }

        fn write(&mut self, records: Vec<Record>) -> CheckResult {
            let batch = self.batch(false, records);
            self.disk.on_durable_batch(batch, self.prev_epoch_end, &mut self.contents)
        }

        /// Reopens the WAL, keeps the batches before `end`, and rewrites `records`.
        fn open(&mut self, end: u64, records: Vec<Record>) -> CheckResult {
            (self.epoch, self.prev_epoch_end) = (self.epoch + 1, end);
            self.next_lsn += 1 << 20;
            let batch = self.batch(true, records);
            self.disk.on_durable_batch(batch, end, &mut self.contents)
        }
    }

    fn violated_invariant(result: CheckResult) -> u8 {
        result.unwrap_err().invariant
    }

    #[test]
    fn entries_must_be_contiguous_and_follow_hard_state() {
        let mut wal = TestWal::new();
        assert_eq!(violated_invariant(wal.write(vec![entry(1, 1, 0)])), 2, "no hard state");
        let mut wal = TestWal::new();
        wal.write(vec![record(kind::HARD_STATE, 2, 1, 0), entry(1, 1, 0), entry(2, 1, 1)]).unwrap();
        assert_eq!((wal.disk.log(0).last(), wal.disk.log(0).hard_state), (2, (1, 2)));
        assert_eq!(violated_invariant(wal.write(vec![entry(4, 1, 1)])), 3, "a gap");
        assert_eq!(violated_invariant(wal.write(vec![entry(3, 1, 9)])), 3, "wrong previous generation");
        assert_eq!(
            violated_invariant(wal.write(vec![record(kind::HARD_STATE, 0, 0, 0)])),
            2,
            "the hard state regresses"
        );
        assert_eq!(
            violated_invariant(wal.write(vec![record(kind::HARD_STATE, 3, 1, 0)])),
            1,
            "a second vote"
        );
    }

    /// Seed 864462: the survivor of a recovery left the partition, was added again, and caught up from the first entry.
    #[test]
    fn replica_keeps_its_number_when_it_receives_the_recovery_of_its_predecessor() {
        let survivor =
            Members { voters: vec![(1, (1, 1))], outgoing: vec![], learners: vec![], is_forced: true };
        let recovery = Record { members: Some(survivor.into()), ..record(kind::MEMBERS, 1, 1, 0) };
        let mut wal = TestWal::new();
        wal.write(vec![record(kind::HARD_STATE, 0, 1, 0), recovery.clone()]).unwrap();
        assert_eq!(wal.disk.log(0).replica.0, (1, 1));
        wal.write(vec![record(kind::LEFT, 1, 1, 0), record(kind::JOINED, 9, 1, 0), recovery]).unwrap();
        assert_eq!(wal.disk.log(0).replica.0, (9, 1));
        wal.open(wal.next_lsn, vec![]).unwrap();
        assert_eq!(wal.disk.log(0).replica.0, (9, 1), "after a restart");
    }

    #[test]
    fn batch_applies_only_after_its_predecessors() {
        let mut wal = TestWal::new();
        let first = wal.batch(false, vec![record(kind::HARD_STATE, 0, 1, 0), entry(1, 1, 0)]);
        let second = wal.batch(false, vec![entry(2, 1, 1)]);
        wal.disk.on_durable_batch(second.clone(), 0, &mut wal.contents).unwrap();
        assert_eq!(wal.disk.log(0).last(), 0);
        wal.disk.on_durable_batch(first, 0, &mut wal.contents).unwrap();
        wal.disk.on_durable_batch(second, 0, &mut wal.contents).unwrap();
        assert_eq!(wal.disk.log(0).last(), 2, "a batch is applied only once");
    }

    #[test]
    fn recovery_must_preserve_durable_state() {
        let setup = || {
            let mut wal = TestWal::new();
            wal.write(vec![record(kind::HARD_STATE, 2, 1, 0), entry(1, 1, 0)]).unwrap();
            let durable_end = wal.next_lsn;
            wal.write(vec![entry(2, 1, 1), entry(3, 1, 1)]).unwrap();
            (wal, durable_end)
        };
        let (mut wal, durable_end) = setup();
        wal.open(durable_end, vec![entry(2, 1, 1), entry(3, 1, 1)]).unwrap();
        assert_eq!((wal.disk.log(0).last(), wal.disk.completed_opens), (3, 2));
        let (mut wal, durable_end) = setup();
        assert_eq!(violated_invariant(wal.open(durable_end, vec![entry(2, 1, 1)])), 8, "an entry is lost");
        let (mut wal, _) = setup();
        let hard_state = record(kind::HARD_STATE, 0, 1, 0);
        let all_records = vec![hard_state, entry(1, 1, 0), entry(2, 1, 1), entry(3, 1, 1)];
        assert_eq!(violated_invariant(wal.open(0, all_records)), 1, "the vote is lost");
    }

    #[test]
    fn lost_entry_keeps_its_hash_across_recoveries() {
        let mut wal = TestWal::new();
        wal.write(vec![record(kind::HARD_STATE, 2, 1, 0), entry(1, 1, 0)]).unwrap();
        let durable_end = wal.next_lsn;
        wal.write(vec![entry(2, 1, 1)]).unwrap();
        let lost = Record { count: 1, ..record(kind::LOST, 2, 1, 0) };
        wal.open(durable_end, vec![lost]).unwrap();
        let recovered_end = wal.next_lsn;
        wal.open(recovered_end, vec![]).unwrap();
        let second_entry = |wal: &TestWal| *wal.disk.log(0).entry(2).unwrap();
        assert!(second_entry(&wal).lost && second_entry(&wal).hash == entry(2, 1, 1).hash);
    }

    /// Regression (seed 383604129): the segment of a corrupt repaired copy was still considered necessary.
    #[test]
    fn repair_in_flight_at_crash_may_survive() {
        let mut wal = TestWal::new();
        wal.write(vec![record(kind::HARD_STATE, 0, 1, 0), entry(1, 1, 0)]).unwrap();
        wal.open(wal.next_lsn, vec![Record { count: 1, ..record(kind::LOST, 2, 1, 1) }]).unwrap();
        assert_eq!(wal.disk.log(0).lost_indexes().count(), 1);
        wal.open(wal.next_lsn, vec![record(kind::MOVED, 1, 0, 0), entry(2, 1, 1)]).unwrap();
        assert_eq!(wal.disk.log(0).lost_indexes().count(), 0);
    }

    #[test]
    fn older_copy_replaces_corrupt_repair() {
        let mut wal = TestWal::new();
        wal.write(vec![record(kind::HARD_STATE, 2, 1, 0), entry(1, 1, 0)]).unwrap();
        let repair_lsn = wal.next_lsn;
        wal.write(vec![record(kind::MOVED, 1, 0, 0), entry(1, 1, 0)]).unwrap();
        assert_eq!(violated_invariant(wal.disk.check_released_segment(repair_lsn..wal.next_lsn)), 10);
        wal.disk.corrupt.insert(repair_lsn);
        wal.disk.check_released_segment(repair_lsn..wal.next_lsn).unwrap();
        assert_eq!(violated_invariant(wal.disk.check_released_segment(0..repair_lsn)), 10);
    }

    /// Regression (seed 7610115): a short segment was assumed to extend into the next one, whose file was missing.
    #[test]
    fn released_segment_ends_at_its_last_batch() {
        let mut wal = TestWal::new();
        let [empty, live] = [record(kind::HARD_STATE, 2, 1, 0), entry(1, 1, 0)].map(|record| {
            let base_lsn = wal.next_lsn;
            let batch = wal.batch(false, vec![record]);
            wal.disk.record_segment_end(base_lsn, &batch);
            wal.disk.on_durable_batch(batch, 0, &mut wal.contents).unwrap();
            base_lsn
        });
        let mut release = |base_lsn| {
            wal.disk.record_released(vec![(base_lsn, RemovalPhase::Running)]);
            wal.disk.check_released(1, Vec::new)
        };
        release(empty).unwrap();
        assert_eq!(violated_invariant(release(live)), 10);
    }

    #[test]
    fn unfinished_recovery_is_discarded() {
        let mut wal = TestWal::new();
        wal.write(vec![record(kind::HARD_STATE, 0, 1, 0), entry(1, 1, 0)]).unwrap();
        let durable_end = wal.next_lsn;
        wal.write(vec![entry(2, 1, 1)]).unwrap();
        (wal.epoch, wal.prev_epoch_end, wal.next_lsn) = (2, durable_end, wal.next_lsn + (1 << 20));
        wal.write(vec![]).unwrap();
        assert_eq!(wal.disk.log(0).last(), 1, "entry 2 is not rewritten yet");
        wal.open(durable_end, vec![entry(2, 1, 1)]).unwrap();
        assert_eq!(wal.disk.log(0).last(), 2);
    }

    #[test]
    fn truncation_in_flight_at_crash_explains_missing_entries() {
        let mut wal = TestWal::new();
        wal.write(vec![record(kind::HARD_STATE, 0, 1, 0), entry(1, 1, 0), entry(2, 1, 1), entry(3, 1, 1)])
            .unwrap();
        let durable_end = wal.next_lsn;
        wal.open(
            durable_end,
            vec![record(kind::HARD_STATE, 0, 2, 0), record(kind::TRUNCATE, 1, 1, 0), entry(2, 2, 1)],
        )
        .unwrap();
        assert_eq!(wal.disk.log(0).last(), 2);
        let removed: Vec<_> = wal.disk.pending_truncations.iter().map(|r| (r.index, r.generation)).collect();
        assert!(removed.contains(&(2, 1)), "{removed:?}");
    }
}
