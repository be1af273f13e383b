//! Compares the contents of a restored cluster with the committed entries of the original one (invariants 64 and 65).

use super::{Attempt, BackupChecker, RESTORES_METADATA, RESTORES_RECORDS, checkpoint_key};
use crate::checkers::commit::Commits;
use crate::checkers::ledger::LedgerState;
use crate::checkers::{CheckResult, Checkers, ensure, violated};
use crate::wal_reader::UserRecord;
use std::collections::BTreeMap;
use tidelog::Record;
use tidelog_metadata::{KeyView, LogInfo, LogState};
use tidelog_protocol::{Bounds, Description};
use tidelog_types::{LogName, LogSettings, PartitionId, Suspended};

/// Whether compaction was allowed to drop a partition's records from one offset up to another, by their keys.
/// The result is `None` if the partition belongs to no Kafka topic.
type MaySkip<'a> = &'a dyn Fn(u64, u64, u64) -> Option<bool>;

/// What a restore was asked to bring back.
#[derive(Debug)]
pub(crate) struct RestorePoint {
    /// The attempt that took the backup.
    pub(crate) attempt: usize,
    /// The attempt whose backup provides the start offsets and the keys. Only a point-in-time restore has two.
    pub(crate) base_attempt: usize,
    pub(crate) until_ms: Option<u64>,
    /// The original name of the log, if only one was restored.
    pub(crate) only_log: Option<String>,
}

/// A log as a client of the restored cluster sees it.
pub(crate) struct RestoredLog {
    pub(crate) info: LogInfo,
    pub(crate) partitions: Vec<RestoredPartition>,
}

pub(crate) struct RestoredPartition {
    pub(crate) id: PartitionId,
    pub(crate) description: Description,
    /// Each record, and whether it is in a carried set.
    pub(crate) records: Vec<(Record, bool)>,
    pub(crate) is_compacted: bool,
    /// The end offset and the hash of the state machine of each replica.
    pub(crate) states: Vec<(u64, u32)>,
}

impl BackupChecker {
    /// Checks the logs and the checkpoints that a restore has brought back.
    pub(crate) fn check_restored(
        &self,
        point: &RestorePoint,
        logs: &[RestoredLog],
        keys: &[KeyView],
        source: &Checkers,
        may_skip: MaySkip<'_>,
    ) -> CheckResult {
        let attempt = &self.attempts[point.attempt];
        let base = &self.attempts[point.base_attempt];
        // The models follow a recovery that loses entries, so they no longer describe what an earlier backup has seen.
        if base.began.losses < source.commits.total_losses() {
            return Ok(());
        }
        let comparison =
            Comparison { attempt, base, until_ms: point.until_ms, commits: &source.commits, may_skip };
        let maps = Vec::from_iter(source.maps.between(attempt.began.map_version, attempt.ended.map_version));
        // The versions of each log that the backup may have seen.
        let mut originals = BTreeMap::<_, Vec<&LogInfo>>::new();
        for log in maps.iter().flat_map(|map| map.logs()).filter(|log| log.state != LogState::Deleting) {
            originals.entry(log.id).or_default().push(log);
        }
        let name_of = |log: &RestoredLog| point.only_log.clone().unwrap_or_else(|| log.info.name.clone());
        for versions in
            originals.values().filter(|versions| versions.len() == maps.len() && !attempt.is_stale)
        {
            let name = &versions[0].name;
            let is_required = attempt.began.map_version > 0
                && !attempt.skipped_logs.contains(name)
                && point.only_log.as_ref().is_none_or(|only_log| only_log == name);
            ensure(RESTORES_RECORDS, !is_required || logs.iter().any(|log| name_of(log) == *name), || {
                format!("the log {name} is missing")
            })?;
        }
        for log in logs {
            // Several logs may have had this name while the backup ran.
            let name = name_of(log);
            // Consumer groups come from the later backup, whatever the point in time.
            let comparison = match name.as_str() {
                LogName::GROUPS => Comparison { base: attempt, until_ms: None, ..comparison },
                _ => comparison,
            };
            let mut result = violated(RESTORES_RECORDS, format!("no log {name} existed during the backup"));
            for versions in originals.values().filter(|versions| versions[0].name == name) {
                result = result.or_else(|_| comparison.check_log(log, versions));
            }
            result?;
        }
        if point.only_log.is_some() { Ok(()) } else { self.check_checkpoints(&comparison, logs, keys) }
    }

    fn check_checkpoints(
        &self,
        comparison: &Comparison<'_>,
        logs: &[RestoredLog],
        keys: &[KeyView],
    ) -> CheckResult {
        let Attempt { began, ended, is_stale, .. } = comparison.base;
        let default_log = logs.iter().find(|log| log.info.name == "default");
        for (number, checkpoint) in self.checkpoints.iter().enumerate() {
            let name = checkpoint_key(number);
            let may_be_lost = checkpoint.losses < began.losses;
            let Some(key) = keys.iter().find(|key| key.key == name.as_bytes()) else {
                ensure(
                    RESTORES_METADATA,
                    may_be_lost || checkpoint.acked_ns.is_none_or(|ns| ns >= began.at_ns),
                    || format!("the key {name} is missing, although {checkpoint:?} is older than the backup"),
                )?;
                continue;
            };
            let is_original = key.value == checkpoint.end.to_le_bytes() && checkpoint.sent_ns <= ended.at_ns;
            ensure(RESTORES_METADATA, is_original, || format!("{key:?} is restored for {checkpoint:?}"))?;
            let partition = default_log.and_then(|log| log.partitions.get(checkpoint.partition as usize));
            let end = partition.map(|partition| partition.description.bounds.end.0);
            let is_ordered = !is_stale && !may_be_lost && comparison.until_ms.is_none();
            ensure(RESTORES_METADATA, !is_ordered || end.is_none_or(|end| checkpoint.end <= end), || {
                format!("{checkpoint:?} is past the restored end {end:?}")
            })?;
        }
        Ok(())
    }
}

/// The part of the original cluster's history that one restore must agree with.
#[derive(Clone, Copy)]
struct Comparison<'a> {
    attempt: &'a Attempt,
    base: &'a Attempt,
    until_ms: Option<u64>,
    commits: &'a Commits,
    may_skip: MaySkip<'a>,
}

impl Comparison<'_> {
    /// Checks a log against the versions that the original had during the backup, oldest first.
    fn check_log(&self, log: &RestoredLog, versions: &[&LogInfo]) -> CheckResult {
        let first = versions[0];
        let last = versions[versions.len() - 1];
        let counts = first.partitions.len()..=last.partitions.len();
        // The backup leaves out the partitions that are added while it reads the cursors for the last time.
        ensure(RESTORES_RECORDS, counts.contains(&log.info.partitions.len()), || {
            format!("the log {} has {} partitions instead of {counts:?}", first.name, log.partitions.len())
        })?;
        for (restored, original) in log.partitions.iter().zip(last.partitions.iter()) {
            self.check_bounds(restored, original.0)?;
            self.check_records(restored, original.0)?;
            self.check_metadata(restored, original.0)?;
        }
        // The checkers do not see every version of a log that changes twice in one tick.
        let suspended =
            if first.settings.has_retention() { Suspended::Retention } else { Suspended::Nothing };
        let settings = LogSettings { suspended, ..first.settings };
        let has_settings = log.info.settings == settings
            && log.partitions.iter().all(|partition| partition.description.settings == settings);
        ensure(RESTORES_METADATA, has_settings || first.version != last.version, || {
            format!("{first:?} is restored as {:?}", log.info)
        })
    }

    /// Returns the states of a partition that an attempt may have seen, oldest first.
    fn states(&self, attempt: &Attempt, partition: u64) -> Vec<&LedgerState> {
        self.commits.states_between(partition, attempt.indexes(partition))
    }

    fn check_bounds(&self, restored: &RestoredPartition, partition: u64) -> CheckResult {
        let Bounds { start, end, .. } = restored.description.bounds;
        let (first_index, last_index) = self.attempt.indexes(partition);
        let index_at_time = self.until_ms.map_or(u64::MAX, |until_ms| {
            let is_old_enough =
                |index: &u64| self.commits.get(partition, *index).is_some_and(|it| it.timestamp <= until_ms);
            (1..).take_while(is_old_enough).last().unwrap_or(0)
        });
        let end_at = |index: u64| self.commits.end_at(partition, index.min(index_at_time));
        let ends = end_at(first_index)..=end_at(last_index);
        let states = self.states(self.base, partition);
        let start_min = if self.until_ms.is_some() { 0 } else { states[0].start };
        let starts = start_min..=states[states.len() - 1].start;
        ensure(RESTORES_RECORDS, starts.contains(&start.0) && ends.contains(&end.0), || {
            format!(
                "partition {partition} has {start}..{end}, but must start in {starts:?} and end in {ends:?}"
            )
        })
    }

    fn check_records(&self, restored: &RestoredPartition, partition: u64) -> CheckResult {
        let Bounds { start, end, .. } = restored.description.bounds;
        let check_skip = |from: u64, to: u64| {
            let is_superseded = restored.is_compacted
                && (self.may_skip)(partition, from, to)
                    .unwrap_or_else(|| self.commits.may_skip(partition, from, to));
            ensure(RESTORES_RECORDS, from == to || is_superseded, || {
                format!("partition {partition}: the records {from}..{to} are missing")
            })
        };
        let mut next_offset = start.0;
        // The restored and the original index of the previous record, unless it is in a carried set.
        let mut previous_indexes = None;
        for (record, is_carried) in &restored.records {
            let offset = record.offset.0;
            check_skip(next_offset, offset)?;
            next_offset = offset + 1;
            let original = self.commits.record(partition, offset);
            // The label of a Kafka record is in a header, which a native read does not return.
            let digest = |record: &UserRecord| (record.len, record.crc);
            let actual = (digest(&UserRecord::of(&record.payload)), record.timestamp.0);
            let expected = original.map(|(_, entry, user_record)| (digest(user_record), entry.timestamp));
            ensure(RESTORES_RECORDS, expected == Some(actual), || {
                format!(
                    "partition {partition}: offset {offset} has {actual:?}, but {expected:?} was committed"
                )
            })?;
            let indexes = original.filter(|_| !is_carried).map(|(index, ..)| (record.index.0, index));
            let has_same_batches =
                previous_indexes.zip(indexes).is_none_or(|(previous, this): ((u64, u64), _)| {
                    (previous.0 == this.0) == (previous.1 == this.1)
                });
            ensure(RESTORES_RECORDS, has_same_batches, || {
                format!("partition {partition}: the batches around offset {offset} are not the original ones")
            })?;
            previous_indexes = indexes;
        }
        check_skip(next_offset, end.0)
    }

    /// Checks the states of the state machines, the writer's fencing token, the seal and the cursors.
    fn check_metadata(&self, restored: &RestoredPartition, partition: u64) -> CheckResult {
        let Description { bounds, writer_token, cursors, .. } = &restored.description;
        let last_record =
            bounds.end.0.checked_sub(1).and_then(|offset| self.commits.record(partition, offset));
        let state = (bounds.end.0, last_record.map_or(0, |(_, entry, _)| entry.state_hash));
        ensure(RESTORES_METADATA, restored.states.iter().all(|it| *it == state), || {
            format!("partition {partition} has the states {:?} instead of {state:?}", restored.states)
        })?;
        let states = self.states(self.attempt, partition);
        ensure(RESTORES_METADATA, states.iter().any(|state| state.writer == *writer_token), || {
            format!("partition {partition} has the writer {writer_token:?}, after {:?}", states[0])
        })?;
        if self.until_ms.is_some() {
            return Ok(());
        }
        let seal = bounds.sealed.then_some(bounds.end.0);
        ensure(RESTORES_METADATA, states.iter().any(|state| state.sealed == seal), || {
            format!("partition {partition} has {bounds:?}, after {:?}", states[0])
        })?;
        for cursor in cursors {
            let key = cursor.name.pack().to_words();
            let mut originals = states.iter().filter_map(|state| state.cursors.get(&key));
            let is_original = originals.any(|it| {
                it.offset == cursor.offset.0 && (it.expires_at < u64::MAX) == cursor.expires_in.is_some()
            });
            ensure(RESTORES_METADATA, is_original && !cursor.name.is_hold(), || {
                format!("partition {partition} has {cursor:?}, which the backup cannot have seen")
            })?;
        }
        let is_permanent = |key: &&[u64; 4]| {
            states.iter().all(|state| state.cursors.get(*key).is_some_and(|it| it.expires_at == u64::MAX))
        };
        let mut permanent_cursors = states[0].cursors.keys().filter(is_permanent);
        let has_all = permanent_cursors.all(|key| cursors.iter().any(|it| it.name.pack().to_words() == *key));
        ensure(RESTORES_METADATA, has_all, || {
            format!("partition {partition} has only the cursors {cursors:?} of {:?}", states[0])
        })
    }
}
