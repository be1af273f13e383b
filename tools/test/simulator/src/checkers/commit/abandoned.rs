//! The histories that recoveries have abandoned.
//!
//! When a recovery loses committed entries, the model of the partition's log goes back to the entries that were kept,
//! and all checks continue from there. The previous log remains as an abandoned history, because responses about it may
//! still be in flight, and because a replica may still have it until the new leader reaches that replica. This module
//! does not know whether a loss is allowed.

use super::{Commits, CommittedLog};
use crate::checkers::content::CommittedEntry;
use crate::checkers::violation::CheckResult;
use crate::payload::AppendId;
use std::ops::Range;
use tidelog_consensus::Replica;
use tidelog_types::Index;

/// A committed log as it was before a recovery lost its end.
#[derive(Debug)]
pub(super) struct AbandonedLog {
    /// The index of the last entry that the recovery kept.
    kept_index: u64,
    pub(super) log: CommittedLog,
}

impl AbandonedLog {
    pub(super) fn lost_entries(&self) -> &[CommittedEntry] {
        self.log.entries.get(self.kept_index as usize..).unwrap_or_default()
    }

    fn has_lost(&self, index: u64, generation: u64) -> bool {
        let entry =
            index.checked_sub(self.kept_index + 1).and_then(|at| self.lost_entries().get(at as usize));
        entry.is_some_and(|entry| entry.generation == generation)
    }

    /// The offsets of the lost records.
    fn lost_offsets(&self) -> Range<u64> {
        let entries = self.lost_entries();
        entries.first().zip(entries.last()).map_or(0..0, |(first, last)| first.offset..last.end)
    }
}

impl Commits {
    /// Drops the committed entries after `kept_index`.
    pub(in crate::checkers) fn abandon_after(&mut self, partition: u64, kept_index: u64) -> CheckResult {
        let log = self.replay(partition, kept_index)?;
        self.abandoned.entry(partition).or_default().push(AbandonedLog { kept_index, log });
        Ok(())
    }

    /// Takes back the effects of committed entries that a recovery skips.
    pub(in crate::checkers) fn skip_effects(&mut self, partition: u64, indexes: &[u64]) -> CheckResult {
        self.ledger(partition).skipped.extend(indexes);
        self.replay(partition, self.len(partition)).map(drop)
    }

    /// Commits a partition's entries up to `last_index` again into an empty log, and returns the previous log.
    fn replay(
        &mut self,
        partition: u64,
        last_index: u64,
    ) -> Result<CommittedLog, crate::checkers::Violation> {
        let previous = self.logs.remove(&partition).unwrap_or_default();
        let mut commit_generations = previous.commit_generations.clone();
        commit_generations.truncate(commit_generations.partition_point(|(index, _)| *index < last_index) + 1);
        commit_generations.iter_mut().for_each(|(index, _)| *index = last_index.min(*index));
        let log = CommittedLog {
            commit_generations,
            not_appended: previous.not_appended.clone(),
            ledger: previous.ledger.without_entries(last_index),
            ..CommittedLog::default()
        };
        self.logs.insert(partition, log);
        for (index, entry) in (1..=last_index).zip(&previous.entries) {
            let context = || format!("partition {partition}: a recovery kept entry {index}");
            self.check_committed(partition, index, entry.generation, &context)?;
        }
        Ok(previous)
    }

    pub(super) fn abandoned(&self, partition: u64) -> &[AbandonedLog] {
        self.abandoned.get(&partition).map_or(&[], Vec::as_slice)
    }

    /// Returns how many recoveries have lost committed entries of a partition.
    pub(crate) fn losses(&self, partition: u64) -> usize {
        self.abandoned(partition).len()
    }

    /// Like [`Commits::losses`], for all partitions together.
    pub(in crate::checkers) fn total_losses(&self) -> usize {
        self.abandoned.values().map(Vec::len).sum()
    }

    /// Returns the highest timestamp in any current or abandoned history.
    pub(in crate::checkers) fn newest_timestamp(&self) -> u64 {
        let abandoned = self.abandoned.values().flatten().map(|abandoned| &abandoned.log);
        let last_entries = self.logs.values().chain(abandoned).filter_map(|log| log.entries.last());
        last_entries.map(|entry| entry.timestamp).max().unwrap_or(0)
    }

    /// Returns the number of the abandoned history that has an entry, unless the current history has it too.
    fn history_of(&self, partition: u64, (index, generation): (u64, u64)) -> Option<usize> {
        let number = self.abandoned(partition).iter().rposition(|log| log.has_lost(index, generation))?;
        self.get(partition, index).is_none_or(|entry| entry.generation != generation).then_some(number)
    }

    /// Whether the entry at this index and generation was committed, and a recovery has lost it.
    pub(crate) fn is_lost(&self, partition: u64, entry: (u64, u64)) -> bool {
        self.history_of(partition, entry).is_some()
    }

    /// Returns the index and generation of an entry that a replica has and that a recovery has lost.
    pub(crate) fn lost_entry_of(&self, replica: &Replica) -> Option<(u64, u64)> {
        let partition = replica.partition().get();
        self.abandoned(partition).iter().rev().find_map(|log| {
            let index = replica.watermarks().high_water.0.max(log.kept_index + 1);
            let entry = (index, replica.log().generation_at(Index(index))?.0);
            self.is_lost(partition, entry).then_some(entry)
        })
    }

    /// Runs `check` against the history that has `entry`, which is the current one unless that entry is lost.
    pub(crate) fn in_history_of(
        &mut self,
        partition: u64,
        entry: Option<(u64, u64)>,
        check: impl FnOnce(&mut Commits) -> CheckResult,
    ) -> CheckResult {
        match entry.and_then(|entry| self.history_of(partition, entry)) {
            Some(number) => self.in_abandoned(partition, number, check),
            None => check(self),
        }
    }

    /// Runs `check` against the abandoned history with this number.
    pub(in crate::checkers) fn in_abandoned(
        &mut self,
        partition: u64,
        number: usize,
        check: impl FnOnce(&mut Commits) -> CheckResult,
    ) -> CheckResult {
        let swap = |commits: &mut Commits| {
            let abandoned = &mut commits.abandoned.entry(partition).or_default()[number];
            std::mem::swap(commits.logs.entry(partition).or_default(), &mut abandoned.log);
        };
        swap(self);
        let result = check(self);
        swap(self);
        result
    }

    /// Whether a recovery has lost the record that had this offset.
    pub(crate) fn has_lost_offset(&self, partition: u64, offset: u64) -> bool {
        self.abandoned(partition).iter().any(|log| log.lost_offsets().contains(&offset))
    }

    /// Returns how far the records before `end` still reach after all losses but the first `earlier_losses`.
    pub(crate) fn surviving_end(&self, partition: u64, end: u64, earlier_losses: usize) -> u64 {
        let later = self.abandoned(partition).iter().skip(earlier_losses);
        later.map(|log| log.lost_offsets().start).fold(end, u64::min)
    }

    /// Whether a recovery has lost an append that has not been committed again.
    pub(in crate::checkers) fn has_lost_append(&self, partition: u64, append_id: &AppendId) -> bool {
        self.abandoned(partition).iter().any(|abandoned| abandoned.log.appends.contains_key(append_id))
            && self.find(partition, append_id).is_none()
    }

    /// Whether a recovery has skipped an entry, whose effect and timestamp no replica knows.
    pub(in crate::checkers) fn is_skipped(&self, partition: u64, index: u64) -> bool {
        self.logs.get(&partition).is_some_and(|log| log.ledger.skipped.contains(&index))
    }

    /// Whether a recovery has lost the entry that opened a session, or has skipped an entry that the session has used or
    /// may have used.
    pub(in crate::checkers) fn has_lost_session(&self, partition: u64, session: u64) -> bool {
        let is_opening_lost = self.abandoned(partition).iter().any(|abandoned| {
            session > abandoned.kept_index && abandoned.log.session_last_used.contains_key(&session)
        });
        let is_incomplete = self.logs.get(&partition).is_some_and(|log| {
            let last_used = log.session_last_used.get(&session);
            let is_used_at = |index: &u64| {
                log.sequences.range((session, 0)..=(session, u64::MAX)).any(|(_, used_at)| used_at == index)
            };
            let may_be_used_at = |index: &u64| {
                *index == session
                    || last_used.is_some_and(|last_used| last_used <= index)
                    || is_used_at(index)
            };
            log.ledger.skipped.iter().any(may_be_used_at)
        });
        is_opening_lost || is_incomplete
    }

    /// Whether a recovery has lost the entry of a (session, sequence number) that has not been used again.
    pub(crate) fn has_lost_sequence(&self, partition: u64, sequence: (u64, u64)) -> bool {
        self.abandoned(partition).iter().any(|abandoned| abandoned.log.sequences.contains_key(&sequence))
            && self.logs.get(&partition).is_none_or(|log| !log.sequences.contains_key(&sequence))
    }
}
