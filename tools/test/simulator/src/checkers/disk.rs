//! The simulator's own model of one node's disk: the logs and hard states that no power loss can remove. It is read
//! from bytes that became durable, whatever the node believes.
//!
//! Batches count in order, because recovery may drop a batch behind a gap. When a node reopens its WAL, the part before
//! `prev_epoch_end` stays, and the batches written by the recovery follow. At the last of these, everything that was
//! durable before must still be there.

use super::content::Contents;
use super::durable_log::{DurableLog, StoredEntry};
use super::place::BatchLocation;
use super::sorted::{EntryKey, SortedFile, SortedFiles};
use super::violation::{Verdict, broken, ensure};
use crate::platter::{self, Batch, Record, kind};
use std::collections::{BTreeMap, BTreeSet};

/// The LSN that stands for no batch.
const NONE: u64 = u64::MAX;

/// The phase in which a segment or a sorted file was removed or renamed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RemovalPhase {
    /// While the WAL was running. The file must not be needed at that moment.
    Running,
    /// While the WAL was being opened, or in a turn that opened it. The leftovers of an unfinished opening are removed
    /// then, and their position is reused.
    Opening,
}

#[derive(Clone, Debug)]
struct WrittenRecord {
    epoch: u64,
    lsn: u64,
    /// Whether the record is a copy behind a move marker.
    moved: bool,
    record: Record,
}

/// A truncation that has yet to be checked.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingTruncation {
    pub(crate) partition: u64,
    /// The first entry removed.
    pub(crate) index: u64,
    pub(crate) generation: u64,
}

/// One node's disk.
#[derive(Debug, Default)]
pub(crate) struct DiskChecker {
    node: u64,
    epoch: u64,
    /// The last batch of the epoch, and where the next one begins if it is in the same segment.
    last: u64,
    expected: u64,
    /// Durable batches that follow one that is not durable yet, by LSN.
    early: BTreeMap<u64, Batch>,
    written: Vec<WrittenRecord>,
    /// The batches of the WAL, in order.
    places: Vec<BatchLocation>,
    /// The LSN up to which the newest epoch's own headers prove durability.
    proven: u64,
    /// The checkpoints that the newest batch names.
    named: (u64, u64),
    logs: BTreeMap<u64, DurableLog>,
    /// The logs that were durable before the opening in progress.
    before: Option<BTreeMap<u64, DurableLog>>,
    /// Batches of older epochs count only before this LSN.
    retain_before: u64,
    /// The lowest index kept in each partition by truncations that this opening found and that were not known to be
    /// durable.
    truncations: BTreeMap<u64, u64>,
    /// Truncations behind `retain_before` that were known to be durable.
    known_truncations: BTreeSet<u64>,
    /// The entries that each base stands for, by the hash of the base's record.
    bases: BTreeMap<u64, Vec<(StoredEntry, bool)>>,
    /// The records with which a peer's base replaced damaged or forgotten entries.
    recoveries: BTreeSet<u64>,
    /// The partition and index of the last record if it was a base. `installed` counts the snapshots that came with
    /// such a base.
    begun: Option<(u64, u64)>,
    installed: u64,
    /// The partitions whose logs restarted after a base, and have had no snapshot since. The next one is a peer's.
    restarted: BTreeSet<u64>,
    /// Votes that were ever durable: (partition, generation).
    votes: BTreeMap<(u64, u64), u64>,
    pub(crate) removed: Vec<PendingTruncation>,
    /// The partitions that were dropped since the last check.
    pub(crate) forgotten: Vec<u64>,
    pub(crate) sorted: SortedFiles,
    /// The batches that the simulator has damaged.
    pub(super) damaged: BTreeSet<u64>,
    /// The epoch and the end of the last durable batch of each segment, by its position. Segments differ in length.
    segment_ends: BTreeMap<u64, (u64, u64)>,
    /// The positions of released files that have not been checked yet.
    given_up: Vec<(u64, RemovalPhase)>,
    /// The number of completed openings.
    pub(crate) openings: u64,
}

static EMPTY: DurableLog = DurableLog::empty();

/// Returns the node's new member number if the record makes it continue alone.
fn recovered_member(node: u64, record: &Record) -> Option<(u64, u64)> {
    let (members, number) = (record.members.as_ref()?, (record.index, record.generation));
    (members.recovers && members.voters.first() == Some(&(node, number))).then_some(number)
}

impl DiskChecker {
    pub(crate) fn new(node: u64) -> DiskChecker {
        DiskChecker { node, ..DiskChecker::default() }
    }

    pub(crate) fn log(&self, partition: u64) -> &DurableLog {
        self.logs.get(&partition).unwrap_or(&EMPTY)
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns the LSN of the last batch.
    pub(crate) fn last_batch(&self) -> u64 {
        self.last
    }

    /// Returns the batches of the WAL, in order.
    pub(crate) fn places(&self) -> &[BatchLocation] {
        &self.places
    }

    /// Whether a batch lies in a segment that was not given up.
    pub(crate) fn has_batch(&self, lsn: u64) -> bool {
        self.places.iter().any(|place| place.lsn == lsn)
    }

    /// Returns the live entries of all partitions.
    pub(crate) fn live(&self) -> impl Iterator<Item = (EntryKey, &StoredEntry)> {
        self.logs().flat_map(|(partition, log)| {
            log.live().map(move |(index, entry)| ((partition, index, entry.hash), entry))
        })
    }

    /// Returns the length of the newest checkpoint that is named.
    pub(crate) fn checkpoint_bytes(&self) -> u64 {
        let (newest, _) = self.named();
        self.places.iter().filter(|place| place.checkpoint == newest).map(|place| place.chunk_bytes).sum()
    }

    /// Whether later batches prove that a batch is durable.
    pub(crate) fn is_proven(&self, place: &BatchLocation) -> bool {
        place.lsn < if place.epoch == self.epoch { self.proven } else { self.retain_before }
    }

    /// Returns the positions of up to two checkpoints that the newest batch names, the newer one first.
    pub(crate) fn named(&self) -> (Option<u64>, Option<u64>) {
        let at = |batch: u64| {
            let place = self.places.iter().rfind(|p| p.lsn == batch && p.checkpoint_end)?;
            place.checkpoint
        };
        (at(self.named.0), at(self.named.1))
    }

    /// Returns the index of the last batch in `places`, unless the WAL is being opened.
    pub(crate) fn tail(&self) -> Option<usize> {
        let last = self.places.len().checked_sub(1)?;
        let place = self.places.get(last).filter(|place| place.lsn == self.last && place.epoch == self.epoch);
        place.filter(|_| self.before.is_none()).map(|_| last)
    }

    /// The logs of all partitions.
    pub(crate) fn logs(&self) -> impl Iterator<Item = (u64, &DurableLog)> {
        self.logs.iter().map(|(partition, log)| (*partition, log))
    }

    /// Records the files released since the last check.
    pub(crate) fn given_up(&mut self, segments: Vec<(u64, RemovalPhase)>) {
        self.given_up.extend(segments);
    }

    /// Checks the released files (invariant 10). `epoch` is the current or last epoch of the node's WAL, and `files`
    /// lists the existing files.
    ///
    /// A segment released by a running WAL is checked at once. A segment removed by an opening may be the leftover of
    /// an unfinished opening. That is known only when this opening completes, and it may have reused the position.
    pub(crate) fn judge_given_up(&mut self, epoch: u64, files: impl Fn() -> Vec<(String, u64)>) -> Verdict {
        let opened = self.before.is_none() && self.epoch == epoch;
        for (base, by) in std::mem::take(&mut self.given_up) {
            let bases: Vec<u64> =
                files().iter().filter_map(|(path, _)| platter::segment_base(path)).collect();
            let written = self.segment_ends.get(&base).map_or(base, |(_, end)| *end);
            let end = bases.iter().copied().filter(|next| *next > base).fold(written, u64::min);
            match by {
                RemovalPhase::Running if base >= platter::SORTED_FROM => self.released_sorted(base)?,
                RemovalPhase::Running => self.released(base..end)?,
                RemovalPhase::Opening if !opened => self.given_up.push((base, by)),
                RemovalPhase::Opening if base >= platter::SORTED_FROM => self.released_sorted(base)?,
                RemovalPhase::Opening if bases.contains(&base) => {}
                RemovalPhase::Opening => self.released(base..end)?,
            }
        }
        Ok(())
    }

    /// Checks that each live entry of a released segment is in a settled sorted file.
    fn released(&mut self, held: std::ops::Range<u64>) -> Verdict {
        self.fall_back(&held)?;
        for (key, _) in self.live().filter(|(_, entry)| held.contains(&entry.batch)) {
            let is_kept = self.sorted.holding(key).any(SortedFile::is_settled);
            ensure(10, is_kept, || self.describe_loss(&format!("the segment at {:#x}", held.start), key))?;
        }
        self.places.retain(|place| !held.contains(&place.lsn));
        Ok(())
    }

    /// Points each entry whose repair in `held` is damaged at its older copy, if that still exists. An opening does the same.
    fn fall_back(&mut self, held: &std::ops::Range<u64>) -> Verdict {
        for at in (0..self.written.len()).rev() {
            let WrittenRecord { lsn, moved, record, .. } = &self.written[at];
            if !(*moved && held.contains(lsn) && self.damaged.contains(lsn)) {
                continue;
            }
            let is_older = |w: &&WrittenRecord| {
                let count = if kind::is_lost(w.record.kind) {
                    w.record.count
                } else {
                    u64::from(w.record.kind < kind::ENTRIES)
                };
                (w.record.partition, w.record.generation) == (record.partition, record.generation)
                    && record.index.checked_sub(w.record.index).is_some_and(|nth| nth < count)
                    && !held.contains(&w.lsn)
                    && self.has_batch(w.lsn)
            };
            let is_sorted = self
                .sorted
                .holding((record.partition, record.index, record.hash))
                .any(SortedFile::is_settled);
            if !is_sorted
                && let Some(older) = self.written[..at].iter().rfind(is_older)
                && let Some(log) = self.logs.get_mut(&record.partition)
                && log.entry(record.index).is_some_and(|entry| entry.batch == *lsn)
            {
                log.relocate(self.node, record, older.lsn)?;
                self.written.remove(at);
            }
        }
        Ok(())
    }

    /// Checks that each live entry of a released sorted file is in a batch or in a settled sorted file.
    fn released_sorted(&mut self, position: u64) -> Verdict {
        let Some(file) = self.sorted.remove(position) else { return Ok(()) };
        let batches: BTreeSet<u64> = self.places.iter().map(|place| place.lsn).collect();
        let mut was_source = false;
        for (key, _) in self.live().filter(|(key, entry)| file.holds(*key) && !batches.contains(&entry.batch))
        {
            let is_kept = self.sorted.holding(key).any(SortedFile::is_settled);
            ensure(10, is_kept, || self.describe_loss(&file.path, key))?;
            was_source |= self.sorted.holding(key).all(|other| other.number > file.number);
        }
        self.sorted.sorted_again += u64::from(was_source);
        Ok(())
    }

    fn describe_loss(&self, file: &str, key @ (partition, index, _): EntryKey) -> String {
        format!(
            "node {}: {file} is given up with entry {index} of partition {partition}, whose low-water mark is {}; its copies in {:?} await two checkpoints",
            self.node,
            self.log(partition).low_water,
            Vec::from_iter(self.sorted.holding(key).map(|file| &file.path))
        )
    }

    /// Returns the vote that was ever durable in a generation. 0 stands for a hard state without a vote.
    pub(crate) fn vote(&self, partition: u64, generation: u64) -> Option<u64> {
        self.votes.get(&(partition, generation)).copied()
    }

    /// Notes that a durable batch lies in the segment at `base`.
    pub(crate) fn note_segment(&mut self, base: u64, batch: &Batch) {
        let end = self.segment_ends.entry(base).or_default();
        *end = (batch.epoch, batch.end).max(*end);
    }

    /// Applies a batch that became durable. `prev_epoch_end` comes from its segment's header.
    pub(crate) fn durable(&mut self, batch: Batch, prev_epoch_end: u64, contents: &mut Contents) -> Verdict {
        if batch.epoch < self.epoch {
            return broken(
                3,
                format!("node {} writes batches of epoch {} in epoch {}", self.node, batch.epoch, self.epoch),
            );
        }
        if batch.epoch > self.epoch {
            self.begin(batch.epoch, batch.lsn, prev_epoch_end)?;
        }
        if batch.lsn < self.expected && self.last != NONE {
            // The batch was seen before. A range may be read when more of it is durable than was reported.
            return Ok(());
        }
        self.early.insert(batch.lsn, batch);
        while let Some(entry) = self.early.first_entry() {
            let batch = entry.get();
            if batch.lsn != self.expected && batch.prev != self.last {
                break;
            }
            let batch = entry.remove();
            (self.last, self.expected) = (batch.lsn, batch.end);
            self.proven = self.proven.max(batch.durable);
            self.named = batch.named;
            self.places.push(BatchLocation::of(&batch));
            let mut copies = 0;
            for record in batch.records {
                let moved = copies > 0 && record.kind < kind::ENTRIES;
                copies -= u64::from(moved);
                if record.kind == kind::MOVED {
                    copies = record.index;
                }
                self.follow_recovery(&record, contents);
                if record.kind < kind::ENTRIES {
                    contents.durable(self.node, self.log(record.partition).replica.0, &record)?;
                }
                if record.kind == kind::CHECKPOINT_END {
                    self.sorted.checkpoint_ended();
                }
                if record.kind == kind::HARD_STATE {
                    self.voted(&record)?;
                }
                if record.kind == kind::BASE {
                    let prefix = || contents.prefix(record.partition, record.index, record.generation);
                    self.bases.entry(record.hash).or_insert_with(prefix);
                }
                let begins = matches!(record.kind, kind::BASE | kind::KNOWN_BASE);
                let begun = self.begun.replace((record.partition, record.index)).filter(|_| !begins);
                if record.kind == kind::BASE {
                    self.restarted.insert(record.partition);
                }
                if record.kind == kind::SNAPSHOT_MARK
                    && (self.restarted.remove(&record.partition)
                        || begun == Some((record.partition, record.index)))
                {
                    self.installed += 1;
                }
                if !begins {
                    self.begun = None;
                }
                if record.kind == kind::KNOWN_BASE {
                    self.recoveries.insert(record.hash);
                }
                self.apply(&record, moved, batch.lsn)?;
                if record.kind == kind::FORGET {
                    self.forgotten.push(record.partition);
                }
                // An opening only rewrites existing records.
                if record.kind == kind::MEMBERS && !moved && self.before.is_none() {
                    contents.judge_change(self.node, self.log(record.partition), &record)?;
                }
                self.written.push(WrittenRecord { epoch: batch.epoch, lsn: batch.lsn, moved, record });
            }
            if batch.done {
                self.opened()?;
            }
        }
        Ok(())
    }

    /// Follows a recovery from a lost quorum. From this entry on, the replica is a new member with the same log.
    fn follow_recovery(&mut self, record: &Record, contents: &mut Contents) {
        let (partition, Some(number)) = (record.partition, recovered_member(self.node, record)) else {
            return;
        };
        let log = self.logs.entry(partition).or_default();
        if log.replica.0 == number {
            return;
        }
        log.replica.0 = number;
        contents.goes_on(partition, (self.node, number));
        for (index, stored) in log.live() {
            contents.also_on(partition, stored.generation, index, (self.node, number));
        }
    }

    fn apply(&mut self, record: &Record, moved: bool, batch: u64) -> Verdict {
        let Record { partition, index, .. } = *record;
        if kind::is_derived(record.kind) {
            return Ok(());
        }
        let log = self.logs.entry(partition).or_default();
        if moved {
            return log.relocate(self.node, record, batch);
        }
        if kind::is_lost(record.kind) {
            log.lose(record, batch, self.before.as_ref().and_then(|before| before.get(&partition)));
            return Ok(());
        }
        let prefix = self.bases.get(&record.hash).filter(|_| record.kind == kind::BASE);
        if record.kind == kind::TRUNCATE || prefix.is_some() {
            let kept = |log: &DurableLog| prefix.map_or(index, |prefix| log.shared(prefix));
            // A truncation that was in progress at a crash shows only when the WAL is reopened.
            let found = self.before.as_ref().filter(|_| !self.known_truncations.contains(&record.hash));
            if let Some(old) = found.map(|before| before.get(&partition).unwrap_or(&EMPTY)) {
                let index = kept(old);
                let least = self.truncations.entry(partition).or_insert(index);
                *least = index.min(*least);
                if let Some(generation) = old.generation_at(index + 1) {
                    self.removed.push(PendingTruncation { partition, index: index + 1, generation });
                }
            }
            let index = kept(log);
            if let Some(generation) = log.generation_at(index + 1) {
                self.removed.push(PendingTruncation { partition, index: index + 1, generation });
            }
        }
        match prefix {
            Some(prefix) => log.begin(self.node, record, prefix),
            None => log.apply(self.node, record, batch),
        }
    }

    /// Returns how often a log restarted from a base.
    pub(crate) fn based(&self) -> u64 {
        self.bases.len() as u64
    }

    /// Returns the number of snapshots installed from other replicas.
    pub(crate) fn installed(&self) -> u64 {
        self.installed
    }

    /// Returns how often a base repaired a log that kept its entries.
    pub(crate) fn made_whole(&self) -> u64 {
        self.recoveries.len() as u64
    }

    fn voted(&mut self, record: &Record) -> Verdict {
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
    fn begin(&mut self, epoch: u64, lsn: u64, prev_epoch_end: u64) -> Verdict {
        let logs = std::mem::take(&mut self.logs);
        if self.before.is_none() {
            self.before = Some(logs);
        } else {
            // The previous opening did not complete, so its batches do not count.
            let discarded = self.epoch;
            self.written.retain(|w| w.epoch != discarded);
            self.places.retain(|place| place.epoch != discarded);
        }
        self.epoch = epoch;
        self.early.clear();
        self.sorted.opening();
        (self.last, self.expected) = (NONE, lsn);
        self.proven = 0;
        let kept = |w: &&WrittenRecord| w.lsn < prev_epoch_end && !kind::is_derived(w.record.kind);
        for w in self.written.iter().filter(kept) {
            let log = self.logs.entry(w.record.partition).or_default();
            let before = self.before.as_ref().and_then(|before| before.get(&w.record.partition));
            if let Some(number) = recovered_member(self.node, &w.record).filter(|_| !w.moved) {
                log.replica.0 = number;
            }
            match w.moved {
                true => log.relocate(self.node, &w.record, w.lsn)?,
                // An entry that an earlier opening lost keeps its known hash.
                false if kind::is_lost(w.record.kind) => log.lose(&w.record, w.lsn, before),
                false if w.record.kind == kind::BASE => {
                    let prefix = self.bases.get(&w.record.hash).map_or(&[][..], Vec::as_slice);
                    log.begin(self.node, &w.record, prefix)?;
                }
                false => log.apply(self.node, &w.record, w.lsn)?,
            }
        }
        self.retain_before = prev_epoch_end;
        self.truncations.clear();
        let truncations = |kind| matches!(kind, kind::TRUNCATE | kind::BASE);
        let behind = self.written.iter().filter(|w| w.lsn >= prev_epoch_end && truncations(w.record.kind));
        self.known_truncations = behind.map(|w| w.record.hash).collect();
        Ok(())
    }

    /// Checks, at an opening's last batch, that everything that was durable before is still there.
    fn opened(&mut self) -> Verdict {
        let (epoch, end) = (self.epoch, self.retain_before);
        self.written.retain(|w| w.epoch == epoch || w.lsn < end);
        self.places.retain(|place| place.epoch == epoch || place.lsn < end);
        self.openings += 1;
        let Some(before) = self.before.take() else { return Ok(()) };
        for (partition, old) in &before {
            let new = self.log(*partition);
            ensure(45, new.forgotten || !old.forgotten, || {
                format!(
                    "node {} partition {partition}: recovery brought the deleted partition back",
                    self.node
                )
            })?;
            if new.forgotten {
                continue;
            }
            ensure(2, new.hard_state.0 >= old.hard_state.0, || {
                format!(
                    "node {} partition {partition}: recovery forgot generation {}",
                    self.node, old.hard_state.0
                )
            })?;
            let voted = new.hard_state.0 > old.hard_state.0
                || old.hard_state.1 == 0
                || new.hard_state.1 == old.hard_state.1;
            ensure(1, voted, || {
                format!(
                    "node {} partition {partition}: recovery forgot the vote in generation {}",
                    self.node, old.hard_state.0
                )
            })?;
            let later = |log: &DurableLog| (log.replica.0.1, log.replica.0.0, log.replica.1);
            ensure(15, later(new) >= later(old), || {
                format!(
                    "node {} partition {partition}: recovery made replica {:?} (number, whether it left) of {:?}",
                    self.node, new.replica, old.replica
                )
            })?;
            if new.replica != old.replica {
                continue; // The replica was being removed when the process ended.
            }
            let must = self.truncations.get(partition).map_or(old.last(), |kept| old.last().min(*kept));
            // A base also stands for entries that were lost on this disk.
            let lost: BTreeSet<u64> =
                if new.base > old.base { old.lost().collect() } else { BTreeSet::new() };
            let kept = new.last() >= must && new.hash(must, &lost) == old.hash(must, &lost);
            ensure(8, kept, || {
                format!(
                    "node {} partition {partition}: recovery lost durable entries: {must} were there, now {}",
                    self.node,
                    new.last()
                )
            })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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

    struct Log {
        disk: DiskChecker,
        contents: Contents,
        epoch: u64,
        at: u64,
        last: u64,
        end: u64,
    }

    impl Log {
        fn new() -> Log {
            let mut log = Log {
                disk: DiskChecker::new(1),
                contents: Contents::default(),
                epoch: 0,
                at: 0,
                last: 0,
                end: 0,
            };
            log.open(0, vec![]).unwrap();
            log
        }

        fn batch(&mut self, done: bool, records: Vec<Record>) -> Batch {
            let batch = Batch {
                epoch: self.epoch,
                lsn: self.at,
                prev: self.last,
                end: self.at + 4096,
                durable: self.at,
                named: (0, 0),
                footer: 512,
                records_end: 512,
                done,
                in_use: true,
                records,
            };
            (self.last, self.at) = (batch.lsn, batch.end);
            batch
        }

        fn write(&mut self, records: Vec<Record>) -> Verdict {
            let batch = self.batch(false, records);
            self.disk.durable(batch, self.end, &mut self.contents)
        }

        /// Reopens the WAL, keeps the batches before `end`, and rewrites `records`.
        fn open(&mut self, end: u64, records: Vec<Record>) -> Verdict {
            (self.epoch, self.end) = (self.epoch + 1, end);
            self.at += 1 << 20;
            let batch = self.batch(true, records);
            self.disk.durable(batch, end, &mut self.contents)
        }
    }

    fn number(verdict: Verdict) -> u8 {
        verdict.unwrap_err().invariant
    }

    #[test]
    fn entries_follow_each_other_and_their_promise() {
        let mut log = Log::new();
        assert_eq!(number(log.write(vec![entry(1, 1, 0)])), 2, "no hard state");
        let mut log = Log::new();
        log.write(vec![record(kind::HARD_STATE, 2, 1, 0), entry(1, 1, 0), entry(2, 1, 1)]).unwrap();
        assert_eq!((log.disk.log(0).last(), log.disk.log(0).hard_state), (2, (1, 2)));
        assert_eq!(number(log.write(vec![entry(4, 1, 1)])), 3, "a gap");
        assert_eq!(number(log.write(vec![entry(3, 1, 9)])), 3, "another one before it");
        assert_eq!(number(log.write(vec![record(kind::HARD_STATE, 0, 0, 0)])), 2, "a hard state going back");
        assert_eq!(number(log.write(vec![record(kind::HARD_STATE, 3, 1, 0)])), 1, "a second vote");
    }

    #[test]
    fn a_batch_counts_once_all_before_it_do() {
        let mut log = Log::new();
        let first = log.batch(false, vec![record(kind::HARD_STATE, 0, 1, 0), entry(1, 1, 0)]);
        let second = log.batch(false, vec![entry(2, 1, 1)]);
        log.disk.durable(second.clone(), 0, &mut log.contents).unwrap();
        assert_eq!(log.disk.log(0).last(), 0);
        log.disk.durable(first, 0, &mut log.contents).unwrap();
        log.disk.durable(second, 0, &mut log.contents).unwrap();
        assert_eq!(log.disk.log(0).last(), 2, "and not twice");
    }

    #[test]
    fn recovery_must_bring_back_what_was_durable() {
        let start = || {
            let mut log = Log::new();
            log.write(vec![record(kind::HARD_STATE, 2, 1, 0), entry(1, 1, 0)]).unwrap();
            let proven = log.at;
            log.write(vec![entry(2, 1, 1), entry(3, 1, 1)]).unwrap();
            (log, proven)
        };
        let (mut log, proven) = start();
        log.open(proven, vec![entry(2, 1, 1), entry(3, 1, 1)]).unwrap();
        assert_eq!((log.disk.log(0).last(), log.disk.openings), (3, 2));
        let (mut log, proven) = start();
        assert_eq!(number(log.open(proven, vec![entry(2, 1, 1)])), 8, "an entry is lost");
        let (mut log, _) = start();
        let hard_state = record(kind::HARD_STATE, 0, 1, 0);
        let all = vec![hard_state, entry(1, 1, 0), entry(2, 1, 1), entry(3, 1, 1)];
        assert_eq!(number(log.open(0, all)), 1, "the vote is lost");
    }

    #[test]
    fn what_an_opening_lost_is_the_same_at_the_next_one() {
        let mut log = Log::new();
        log.write(vec![record(kind::HARD_STATE, 2, 1, 0), entry(1, 1, 0)]).unwrap();
        let proven = log.at;
        log.write(vec![entry(2, 1, 1)]).unwrap();
        let lost = Record { count: 1, ..record(kind::LOST, 2, 1, 0) };
        log.open(proven, vec![lost]).unwrap();
        let kept = log.at;
        log.open(kept, vec![]).unwrap();
        let of = |log: &Log| *log.disk.log(0).entry(2).unwrap();
        assert!(of(&log).lost && of(&log).hash == entry(2, 1, 1).hash);
    }

    /// Regression (seed 383604129): the segment of a damaged repair was still taken for needed.
    #[test]
    fn the_older_copy_takes_the_place_of_a_damaged_repair() {
        let mut log = Log::new();
        log.write(vec![record(kind::HARD_STATE, 2, 1, 0), entry(1, 1, 0)]).unwrap();
        let repair = log.at;
        log.write(vec![record(kind::MOVED, 1, 0, 0), entry(1, 1, 0)]).unwrap();
        assert_eq!(number(log.disk.released(repair..log.at)), 10);
        log.disk.damaged.insert(repair);
        log.disk.released(repair..log.at).unwrap();
        assert_eq!(number(log.disk.released(0..repair)), 10);
    }

    /// Seed 7610115: a short segment was taken to reach into the next one, whose file was missing.
    #[test]
    fn a_released_segment_ends_with_its_own_batches() {
        let mut log = Log::new();
        let [empty, live] = [record(kind::HARD_STATE, 2, 1, 0), entry(1, 1, 0)].map(|record| {
            let (base, batch) = (log.at, log.batch(false, vec![record]));
            log.disk.note_segment(base, &batch);
            log.disk.durable(batch, 0, &mut log.contents).unwrap();
            base
        });
        let mut release = |base| {
            log.disk.given_up(vec![(base, RemovalPhase::Running)]);
            log.disk.judge_given_up(1, Vec::new)
        };
        release(empty).unwrap();
        assert_eq!(number(release(live)), 10);
    }

    #[test]
    fn an_opening_that_was_not_finished_does_not_count() {
        let mut log = Log::new();
        log.write(vec![record(kind::HARD_STATE, 0, 1, 0), entry(1, 1, 0)]).unwrap();
        let proven = log.at;
        log.write(vec![entry(2, 1, 1)]).unwrap();
        (log.epoch, log.end, log.at) = (2, proven, log.at + (1 << 20));
        log.write(vec![]).unwrap();
        assert_eq!(log.disk.log(0).last(), 1, "not yet written again");
        log.open(proven, vec![entry(2, 1, 1)]).unwrap();
        assert_eq!(log.disk.log(0).last(), 2);
    }

    #[test]
    fn a_cut_that_was_under_way_at_a_crash_explains_what_is_missing() {
        let mut log = Log::new();
        log.write(vec![record(kind::HARD_STATE, 0, 1, 0), entry(1, 1, 0), entry(2, 1, 1), entry(3, 1, 1)])
            .unwrap();
        let proven = log.at;
        log.open(
            proven,
            vec![record(kind::HARD_STATE, 0, 2, 0), record(kind::TRUNCATE, 1, 1, 0), entry(2, 2, 1)],
        )
        .unwrap();
        assert_eq!(log.disk.log(0).last(), 2);
        let removed: Vec<_> = log.disk.removed.iter().map(|r| (r.index, r.generation)).collect();
        assert!(removed.contains(&(2, 1)), "{removed:?}");
    }
}
