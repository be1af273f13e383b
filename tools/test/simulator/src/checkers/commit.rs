//! Reconstructs the committed log of each partition and checks it (invariants 4, 5, 6, 12, 21). A node's high-water
//! mark is accepted only if the simulator's own model of the disks confirms it.
//!
//! The first argument of `ensure` and `violated` is the number of an invariant in `docs/internals/invariants.md`. `R4`
//! and `R15` are requirements in `docs/internals/requirements.md`.

mod abandoned;

use super::compaction::{Set, covered_offsets, is_superseded};
use super::content::{CommittedEntry, Contents, EntryContent};
use super::ledger::{INITIAL_STATE, Ledger, LedgerState, appends, local_start_of};
use super::violation::{CheckResult, ensure, violated};
use crate::members::{Member, Members};
use crate::payload::AppendId;
use crate::wal_reader::{UserRecord, kind};
use abandoned::AbandonedLog;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tidelog::RequestError;
use tidelog_consensus::Replica;
use tidelog_types::{Fence, Index, OffsetAndEpoch, ResourceId};

/// The parts of an entry that can justify a response: its kind, the offset after it, and its header extension.
type Evidence = (u8, u64, [u64; 7]);

#[derive(Debug, Default)]
struct CommittedLog {
    /// The index of the last entry that opened or used each session. A session's id is the index of the entry that
    /// opened it.
    session_last_used: BTreeMap<u64, u64>,
    /// The sessions that an entry has ended, or that were reported to a client as expired.
    expired_sessions: BTreeSet<u64>,
    entries: Vec<CommittedEntry>,
    /// Pairs of (commit index, generation): a leader of that generation or an older one committed up to that index.
    /// Both values increase monotonically.
    commit_generations: Vec<(u64, u64)>,
    /// The index at which each (session, sequence number) is committed.
    sequences: BTreeMap<(u64, u64), u64>,
    /// The fences of all entries that no recovery has skipped.
    fences: BTreeSet<Fence>,
    /// The index at which each client append is committed.
    appends: BTreeMap<AppendId, u64>,
    /// Pairs of (index of a log-start entry, first index retained once it is committed). Both values increase
    /// monotonically.
    log_starts: Vec<(u64, u64)>,
    /// The membership changes, by index.
    members: BTreeMap<u64, Arc<Members>>,
    /// The appends that were reported to their clients as definitely not appended.
    not_appended: BTreeSet<AppendId>,
    ledger: Ledger,
}

impl CommittedLog {
    fn highest_token(fences: &BTreeSet<Fence>, resource: ResourceId) -> u64 {
        let of_resource = Fence { resource, token: 0 }..=Fence { resource, token: u64::MAX };
        fences.range(of_resource).next_back().map_or(0, |fence| fence.token)
    }

    /// Records the session and the appends of a newly committed entry, and checks that none of them is committed twice
    /// or after it was reported as ended or rejected.
    fn record_session_and_appends(
        &mut self,
        partition: u64,
        index: u64,
        content: &EntryContent,
    ) -> CheckResult {
        if let Some((session, sequence)) = content.session {
            ensure(21, !self.expired_sessions.contains(&session), || {
                format!(
                    "partition {partition}: session {session} has ended or was reported as expired, and its sequence {sequence} is committed at {index}"
                )
            })?;
            self.session_last_used.insert(session, index);
        } else if matches!(content.kind, kind::SESSION_OPEN | kind::ACQUIRE_WRITER) {
            self.session_last_used.insert(index, index);
        }
        // The opening of a session can end another one, as a close does. Its id is then in the header extension.
        if let (kind::SESSION_CLOSE, [ended_session @ (1..), ..])
        | (kind::SESSION_OPEN, [_, _, _, ended_session @ (1..), ..]) = (content.kind, content.extension)
        {
            self.expired_sessions.insert(ended_session);
        }
        if let Some(session) = content.session
            && let Some(first_index) = self.sequences.insert(session, index)
        {
            return violated(
                12,
                format!("partition {partition}: {session:?} is committed at {first_index} and at {index}"),
            );
        }
        for append_id in appends(&content.user_records) {
            if let Some(first_index) = self.appends.insert(append_id, index) {
                return violated(
                    12,
                    format!(
                        "partition {partition}: {append_id:?} was appended once and is committed at {first_index} and at {index}"
                    ),
                );
            }
            ensure(7, !self.not_appended.contains(&append_id), || {
                format!(
                    "partition {partition}: {append_id:?} was reported as not appended and is committed at {index} (R4)"
                )
            })?;
        }
        Ok(())
    }
}

/// The committed log of every partition.
#[derive(Debug)]
pub(crate) struct Commits {
    contents: Contents,
    logs: BTreeMap<u64, CommittedLog>,
    /// The logs whose ends were lost in recoveries, by partition, the oldest first.
    abandoned: BTreeMap<u64, Vec<AbandonedLog>>,
}

impl Commits {
    /// See [`Contents::new`].
    pub(crate) fn new(replication: usize, nodes: &[u64]) -> Commits {
        Commits {
            contents: Contents::new(replication, nodes),
            logs: BTreeMap::new(),
            abandoned: BTreeMap::new(),
        }
    }

    /// Returns the number of committed membership changes in all partitions.
    pub(crate) fn membership_changes(&self) -> u64 {
        self.logs.values().map(|log| log.members.len() as u64).sum()
    }

    /// Checks a message which notifies a replica that the entry `removed_by` removed it from its partition (invariant
    /// 15). The same entry may have removed the leader that committed it, so that leader's high-water mark may no
    /// longer be observable. `removed_by` is the entry's index and generation.
    pub(crate) fn check_removal_notice(
        &mut self,
        partition: u64,
        member: &Member,
        removed_by: (u64, u64),
    ) -> CheckResult {
        self.check_exposed(partition, removed_by.0, removed_by.1, &|| {
            format!("partition {partition}: replica {member:?} was notified of its removal")
        })?;
        let committed =
            self.get(partition, removed_by.0).is_some_and(|entry| entry.generation == removed_by.1);
        let members =
            self.logs.get(&partition).and_then(|log| log.members.range(..=removed_by.0).next_back());
        // Without a committed membership change, the members are those of the bootstrap, whose replica number is
        // (0, 0). Any other replica then counts as removed, because the entry that added it was truncated.
        let is_removed = members.map_or(member.1 != (0, 0), |(_, members)| !members.contains(member));
        ensure(15, committed && is_removed, || {
            format!(
                "partition {partition}: replica {member:?} was notified of its removal by entry {removed_by:?} (index, generation); committed {committed}, members {members:?}"
            )
        })
    }

    pub(crate) fn contents(&mut self) -> &mut Contents {
        &mut self.contents
    }

    /// Returns the number of committed entries in a partition.
    pub(crate) fn len(&self, partition: u64) -> u64 {
        self.logs.get(&partition).map_or(0, |log| log.entries.len() as u64)
    }

    /// Returns the number of committed entries in all partitions.
    pub(crate) fn total(&self) -> u64 {
        self.logs.values().map(|log| log.entries.len() as u64).sum()
    }

    pub(crate) fn get(&self, partition: u64, index: u64) -> Option<&CommittedEntry> {
        self.logs.get(&partition)?.entries.get(usize::try_from(index.checked_sub(1)?).ok()?)
    }

    /// The offset after the committed entry `index`, or after the last one if `index` is above it.
    pub(crate) fn end_at(&self, partition: u64, index: u64) -> u64 {
        self.get(partition, index.min(self.len(partition))).map_or(0, |entry| entry.end)
    }

    /// Returns the index of the committed entry that holds a record, the entry, and the record.
    pub(crate) fn record(&self, partition: u64, offset: u64) -> Option<(u64, &CommittedEntry, &UserRecord)> {
        let entries = &self.logs.get(&partition)?.entries;
        let at = entries.partition_point(|entry| entry.end <= offset);
        let entry = entries.get(at)?;
        Some((
            at as u64 + 1,
            entry,
            entry.user_records.get(usize::try_from(offset.checked_sub(entry.offset)?).ok()?)?,
        ))
    }

    /// Returns the index of the last committed entry that has no record at or after `offset`.
    pub(crate) fn last_below(&self, partition: u64, offset: u64) -> u64 {
        self.record(partition, offset).map_or(self.len(partition), |(index, ..)| index - 1)
    }

    /// Whether a lost-quorum recovery began a new recovery epoch at `offset`.
    pub(crate) fn recovery_epoch_begins_at(&self, partition: u64, offset: u64) -> bool {
        // Each recovery skips to a new block of 2^16 generations, so the high bits of a generation are its epoch.
        let recovery_epoch = |entry: &CommittedEntry| entry.generation >> 16;
        let entries = self.logs.get(&partition).map_or(&[][..], |log| &log.entries);
        let previous_epochs = std::iter::once(0).chain(entries.iter().map(recovery_epoch));
        entries
            .iter()
            .zip(previous_epochs)
            .any(|(entry, previous_epoch)| entry.offset == offset && recovery_epoch(entry) > previous_epoch)
    }

    /// Checks that a record which a reader received matches the committed one.
    pub(crate) fn check_delivered(&mut self, partition: u64, record: &tidelog::Record) -> CheckResult {
        let context = || {
            format!(
                "partition {partition}: a reader received offset {} in entry {}",
                record.offset, record.index
            )
        };
        self.check_exposed(partition, record.index.0, record.generation.0, &context)?;
        let is_carried = self
            .get(partition, record.index.0)
            .and_then(covered_offsets)
            .is_some_and(|offsets| offsets.contains(&record.offset.0));
        // A carried record has another index, but keeps the time of its append.
        let committed = self.record(partition, record.offset.0).map(|(index, entry, user_record)| {
            (
                if is_carried && entry.timestamp == record.timestamp.0 { record.index.0 } else { index },
                *user_record,
            )
        });
        let user_record = UserRecord::of(&record.payload);
        ensure(5, committed == Some((record.index.0, user_record)), || {
            format!("{} as {user_record:?}; the committed record is {committed:?}", context())
        })
    }

    /// Whether a reader that is at the offset `from` may continue at `to`, because compaction has superseded every
    /// record between them (invariant 55).
    pub(crate) fn may_skip(&self, partition: u64, from: u64, to: u64) -> bool {
        let supersedes_all = |set: Set| (from..to).all(|offset| is_superseded(offset, set.end));
        from == to
            || from < to
                && self.has_evidence(partition, |(kind, _, words)| {
                    kind == kind::LOG_START && Set::of_log_start(words).is_some_and(supersedes_all)
                })
    }

    /// Returns the ledger, which tracks the partition state that follows from the committed entries.
    pub(crate) fn ledger(&mut self, partition: u64) -> &mut Ledger {
        &mut self.logs.entry(partition).or_default().ledger
    }

    /// The newest committed state of a partition, if it has any entry.
    pub(crate) fn state(&self, partition: u64) -> Option<&LedgerState> {
        self.logs.get(&partition).map(|log| log.ledger.latest_state())
    }

    /// Returns the states of a partition after the entries from `first` to `last`. There is at least one.
    pub(super) fn states_between(&self, partition: u64, (first, last): (u64, u64)) -> Vec<&LedgerState> {
        self.logs.get(&partition).map_or(vec![&INITIAL_STATE], |log| log.ledger.states_between(first, last))
    }

    /// Checks the end offset and the partition state that a replica has derived from its committed entries (invariants
    /// 40, 46).
    pub(crate) fn check_replica_state(&self, node: u64, partition: u64, replica: &Replica) -> CheckResult {
        let high_water = replica.watermarks().high_water.0;
        let replica_log = replica.log();
        let is_log_fully_known =
            replica_log.unknown_from(Index(1)).is_none() && !replica.status().low_water_pending;
        let Some(log) = self.logs.get(&partition).filter(|_| is_log_fully_known) else { return Ok(()) };
        let context = || format!("node {node} partition {partition}");
        let end = self.end_at(partition, high_water);
        // A snapshot point does not carry the end offset of the entry that it replaces. The replica learns it from the
        // next entry.
        let is_end_unknown = replica.watermarks().low_water.0 > high_water && replica.end_offset().0 < end;
        // A recovery that skips the last entry leaves room for as many records as that entry may have had.
        let is_upper_bound = log.ledger.skipped.contains(&high_water) && replica.end_offset().0 > end;
        ensure(40, is_end_unknown || is_upper_bound || replica.end_offset().0 == end, || {
            format!(
                "{}: its records up to entry {high_water} end at {}, the committed ones at {end}",
                context(),
                replica.end_offset()
            )
        })?;
        log.ledger.check_replica(replica, log.entries.last().map_or(0, |entry| entry.timestamp), &context)
    }

    /// Returns the entries that are durable on a majority but not known to be committed. A node may have committed
    /// them, responded to a client and lost its high-water mark, all within one tick.
    pub(crate) fn durable_on_quorum(&self, partition: u64) -> impl Iterator<Item = &EntryContent> {
        let members = self.logs.get(&partition).and_then(|log| log.members.values().next_back());
        let above = self.contents.above(partition, self.len(partition));
        above.filter(move |content| {
            self.contents.is_durable_on_quorum(partition, content, members.map(|m| &**m))
        })
    }

    /// Whether a committed, lost or [quorum-durable](Self::durable_on_quorum) entry satisfies `supports`. Used for
    /// responses that do not identify an entry.
    pub(crate) fn has_evidence(&self, partition: u64, supports: impl Fn(Evidence) -> bool) -> bool {
        let entries = self.logs.get(&partition).into_iter().flat_map(|log| log.entries.iter().rev());
        let mut entries =
            entries.chain(self.abandoned(partition).iter().flat_map(AbandonedLog::lost_entries));
        entries.any(|entry| supports((entry.kind, entry.end, entry.extension)))
            || self
                .durable_on_quorum(partition)
                .any(|entry| supports((entry.kind, entry.end, entry.extension)))
    }

    /// Whether the log was sealed at `end`.
    pub(crate) fn is_sealed_at(&self, partition: u64, end: u64) -> bool {
        self.has_evidence(partition, |(kind, entry_end, _)| (kind, entry_end) == (kind::SEAL, end))
    }

    /// Whether the record at `offset` was moved to the bucket.
    pub(super) fn was_archived(&self, partition: u64, offset: u64) -> bool {
        self.has_evidence(partition, |(kind, _, words)| {
            kind == kind::LOG_START && local_start_of(words) > Some(offset)
        })
    }

    /// Whether the records below `first` were removed for all replicas.
    pub(crate) fn is_trimmed_to(&self, partition: u64, first: u64) -> bool {
        first <= self.state(partition).map_or(0, |state| state.start)
            || self.has_evidence(partition, |(kind, _, extension)| {
                // Word 1 of a log-start entry is the first offset that is retained.
                kind == kind::LOG_START && first <= extension[1]
            })
    }

    /// Returns the highest fencing token of a resource that was ever committed, or is
    /// [quorum-durable](Self::durable_on_quorum). With seed 22041, a leader commits a token and its own removal at
    /// once.
    fn highest_token(&self, partition: u64, resource: ResourceId) -> u64 {
        let abandoned = self.abandoned(partition).iter().map(|abandoned| &abandoned.log);
        let logs = self.logs.get(&partition).into_iter().chain(abandoned);
        let highest_in = |log: &CommittedLog| {
            let skipped =
                log.ledger.skipped.iter().filter_map(|index| log.entries.get(*index as usize - 1)?.fence);
            let skipped_tokens = skipped.filter(|fence| fence.resource == resource).map(|fence| fence.token);
            skipped_tokens.fold(CommittedLog::highest_token(&log.fences, resource), u64::max)
        };
        let durable_fences = self.durable_on_quorum(partition).filter_map(|entry| entry.fence);
        let durable_tokens =
            durable_fences.filter(|fence| fence.resource == resource).map(|fence| fence.token);
        logs.map(highest_in).chain(durable_tokens).max().unwrap_or(0)
    }

    /// Checks the rejection of a conditional append: the reported log end or fencing token must be correct.
    pub(crate) fn check_condition_failure(
        &self,
        partition: u64,
        expected: Option<OffsetAndEpoch>,
        fence: Option<Fence>,
        error: &RequestError,
    ) -> CheckResult {
        match error {
            RequestError::Mismatch { end } => {
                let was_log_end =
                    end.0 == 0 || self.has_evidence(partition, |(_, entry_end, _)| entry_end == end.0);
                ensure(21, was_log_end && expected.is_some_and(|expected| expected.offset != *end), || {
                    format!(
                        "partition {partition}: an append expected {expected:?}, but was rejected with the log end {end}; committed: {was_log_end}"
                    )
                })
            }
            RequestError::Sealed { end } => ensure(21, self.is_sealed_at(partition, end.0), || {
                format!(
                    "partition {partition}: an append was rejected because of a seal at {end}, which is not committed"
                )
            }),
            RequestError::TokenTooOld { newest }
                if fence.is_none_or(|fence| fence.resource == ResourceId::WRITER) =>
            {
                let was_acquired = self.has_evidence(partition, |(kind, _, extension)| {
                    // Word 3 of a writer acquisition is its fencing token.
                    (kind, extension[3]) == (kind::ACQUIRE_WRITER, *newest)
                });
                ensure(21, was_acquired && fence != Some(Fence::writer(*newest)), || {
                    format!(
                        "partition {partition}: {fence:?} was rejected because of a writer acquisition with token {newest}; committed: {was_acquired}"
                    )
                })
            }
            // Token 0 means that the lease on a named resource has ended.
            RequestError::TokenTooOld { newest: 0 } => {
                ensure(21, fence.is_some_and(|fence| fence.resource.is_named()), || {
                    format!("partition {partition}: {fence:?} was rejected because its lease has ended")
                })
            }
            RequestError::TokenTooOld { newest } => {
                let highest_committed_token =
                    fence.map_or(0, |fence| self.highest_token(partition, fence.resource));
                ensure(
                    21,
                    fence.is_some_and(|fence| fence.token < *newest) && *newest <= highest_committed_token,
                    || {
                        format!(
                            "partition {partition}: {fence:?} was rejected because the newest token is {newest}; the committed one is {highest_committed_token}"
                        )
                    },
                )
            }
            _ => Ok(()),
        }
    }

    /// Returns the index at which a client's append is committed.
    pub(crate) fn find(&self, partition: u64, append_id: &AppendId) -> Option<u64> {
        self.logs.get(&partition)?.appends.get(append_id).copied()
    }

    /// Returns the log start that follows from the committed entries up to `high_water`, or 1 if none of them sets it.
    pub(crate) fn log_start(&self, partition: u64, high_water: u64) -> u64 {
        let Some(log) = self.logs.get(&partition) else { return 1 };
        let count = log.log_starts.partition_point(|(index, _)| *index <= high_water);
        count.checked_sub(1).and_then(|at| log.log_starts.get(at)).map_or(1, |(_, first)| *first)
    }

    /// Records that an append was reported to its client as definitely not appended, and checks that it is not
    /// committed.
    pub(crate) fn record_not_appended(
        &mut self,
        partition: u64,
        append_id: AppendId,
        reason: &str,
    ) -> CheckResult {
        let log = self.logs.entry(partition).or_default();
        log.not_appended.insert(append_id);
        ensure(7, !log.appends.contains_key(&append_id), || {
            format!(
                "partition {partition}: {append_id:?} is committed and was reported as not appended: {reason} (R4)"
            )
        })
    }

    /// Returns how many milliseconds a session had been idle at the entry `until`, by the timestamps of committed
    /// entries. Returns `None` if the session was never opened.
    pub(crate) fn session_idle_ms(&self, partition: u64, session: u64, until: u64) -> Option<u64> {
        let last_used = *self.logs.get(&partition)?.session_last_used.get(&session)?;
        let timestamp = |index| self.get(partition, index).map(|entry| entry.timestamp);
        Some(timestamp(until)?.saturating_sub(timestamp(last_used)?))
    }

    /// Checks a report that a session has expired. The committed or [quorum-durable](Self::durable_on_quorum) entries
    /// must show that it was unused for `expiry_ms`, and no later entry may belong to it.
    pub(crate) fn check_session_expired(
        &mut self,
        partition: u64,
        session: u64,
        expiry_ms: u64,
    ) -> CheckResult {
        if self.has_lost_session(partition, session) {
            return Ok(());
        }
        let last_timestamp = self.get(partition, self.len(partition)).map_or(0, |entry| entry.timestamp);
        let later_ms =
            self.durable_on_quorum(partition).map(|entry| entry.timestamp.saturating_sub(last_timestamp));
        let later_ms = later_ms.max().unwrap_or(0);
        let idle_ms = self.session_idle_ms(partition, session, self.len(partition)).map(|ms| ms + later_ms);
        ensure(21, idle_ms.is_some_and(|ms| ms >= expiry_ms), || {
            format!(
                "partition {partition}: session {session} was reported as expired; according to the committed entries it was idle for {idle_ms:?} ms of {expiry_ms}"
            )
        })?;
        self.logs.entry(partition).or_default().expired_sessions.insert(session);
        Ok(())
    }

    /// Checks a report that a session's next sequence number is `expected`. The preceding one must be committed or
    /// [quorum-durable](Self::durable_on_quorum).
    pub(crate) fn check_sequence_gap(&self, partition: u64, session: u64, expected: u64) -> CheckResult {
        let log = self.logs.get(&partition);
        let has_previous = expected == 1
            || log.is_some_and(|log| log.sequences.contains_key(&(session, expected - 1)))
            || self.has_lost_sequence(partition, (session, expected - 1))
            || self.durable_on_quorum(partition).any(|entry| entry.session == Some((session, expected - 1)));
        ensure(21, has_previous, || {
            format!(
                "partition {partition}: session {session} was reported to be at sequence {expected}; the previous sequence is not committed"
            )
        })
    }

    /// Checks a report that a (session, sequence number) was already used at `offset` with a different payload.
    pub(crate) fn check_sequence_reused(
        &self,
        partition: u64,
        sequence: (u64, u64),
        append_id: AppendId,
        offset: u64,
    ) -> CheckResult {
        let committed_entry =
            self.record(partition, offset).map(|(_, entry, _)| entry).filter(|entry| entry.offset == offset);
        let is_other_append = |session, user_records| {
            session == Some(sequence) && appends(user_records).next() != Some(append_id)
        };
        let is_confirmed = match committed_entry {
            Some(entry) => is_other_append(entry.session, &entry.user_records),
            None => self
                .durable_on_quorum(partition)
                .any(|entry| entry.offset == offset && is_other_append(entry.session, &entry.user_records)),
        };
        ensure(21, is_confirmed || self.has_lost_sequence(partition, sequence), || {
            format!(
                "partition {partition}: {sequence:?} of {append_id:?} was reported to be used at offset {offset}: {committed_entry:?}"
            )
        })
    }

    /// Checks an advance of `node`'s high-water mark from `previous_high_water`. `leading` is set if the node was the
    /// leader of its generation both before and after the advance.
    pub(crate) fn check_high_water_advance(
        &mut self,
        node: u64,
        partition: u64,
        previous_high_water: u64,
        replica: &Replica,
        leading: bool,
    ) -> CheckResult {
        let high_water = replica.watermarks().high_water.0;
        let commit_generation = replica.generation().0;
        let context = || format!("node {node} partition {partition}: high-water mark {high_water}");
        // The high-water mark advanced and a snapshot point replaced the log in the same tick, so only the mark itself
        // can be checked.
        if replica.status().low_water_pending && replica.log().generation_at(Index(high_water)).is_none() {
            return ensure(5, high_water <= self.len(partition), || {
                format!("{} is not committed", context())
            });
        }
        for index in previous_high_water + 1..=high_water {
            let Some(generation) = replica.log().generation_at(Index(index)).map(|g| g.0) else {
                return violated(5, format!("{} is past the end of its log", context()));
            };
            self.check_committed(partition, index, generation, &context)?;
        }
        let log = self.logs.entry(partition).or_default();
        if log.commit_generations.last().is_none_or(|(last, _)| *last < high_water) {
            let commit_generation = log
                .commit_generations
                .last()
                .map_or(commit_generation, |(_, older)| commit_generation.max(*older));
            log.commit_generations.push((high_water, commit_generation));
        }
        let entry_generation = log
            .entries
            .get(usize::try_from(high_water - 1).unwrap_or(usize::MAX))
            .map_or(0, |e| e.generation);
        ensure(4, !leading || entry_generation == commit_generation, || {
            format!(
                "{}: the leader of generation {commit_generation} committed an entry of generation {entry_generation} by counting replicas (R15)",
                context()
            )
        })
    }

    /// Checks an entry that a node exposed as committed to a client or a state machine. The high-water mark that
    /// covered it during the tick may no longer be observable, so the entry and its predecessors are checked against
    /// the disks.
    pub(crate) fn check_exposed(
        &mut self,
        partition: u64,
        index: u64,
        generation: u64,
        context: &dyn Fn() -> String,
    ) -> CheckResult {
        if self.is_lost(partition, (index, generation)) {
            return Ok(()); // It was checked before it was lost.
        }
        self.check_chain_committed(partition, index, generation, context)
    }

    /// Checks the claim that an entry and all its predecessors are committed.
    pub(super) fn check_chain_committed(
        &mut self,
        partition: u64,
        index: u64,
        generation: u64,
        context: &dyn Fn() -> String,
    ) -> CheckResult {
        let mut chain = vec![(index, generation)];
        while let Some((index, generation)) = chain.last().copied()
            && index > self.len(partition) + 1
        {
            let Some(content) = self.contents.get(partition, generation, index) else {
                return violated(
                    6,
                    format!("{}: entry {index} of generation {generation} is on no disk", context()),
                );
            };
            chain.push((index - 1, content.prev_generation));
        }
        chain
            .into_iter()
            .rev()
            .try_for_each(|(index, generation)| self.check_committed(partition, index, generation, context))
    }

    /// Checks the claim that entry `index` is committed and has `generation`. A newly committed entry is added to the
    /// model.
    fn check_committed(
        &mut self,
        partition: u64,
        index: u64,
        generation: u64,
        context: &dyn Fn() -> String,
    ) -> CheckResult {
        let Commits { contents, logs, .. } = self;
        let log = logs.entry(partition).or_default();
        if let Some(committed_entry) = usize::try_from(index - 1).ok().and_then(|at| log.entries.get(at)) {
            return ensure(5, committed_entry.generation == generation, || {
                format!(
                    "{}: committed entry {index} is of generation {generation}, but elsewhere of generation {}",
                    context(),
                    committed_entry.generation
                )
            });
        }
        let durable_content = contents.get(partition, generation, index);
        let newest_members = log.members.last_key_value().map(|(_, members)| members);
        let members = durable_content.and_then(|content| content.members.as_ref()).or(newest_members);
        let is_committed = |content: &&EntryContent| {
            contents.is_durable_on_quorum(partition, content, members.map(|m| &**m))
                || contents.survived_recovery(partition, index, content)
        };
        let Some(content) = durable_content.filter(is_committed) else {
            return violated(
                6,
                format!(
                    "{}: entry {index} of generation {generation} was not durable at a majority of {members:?} (None: the initial members): {durable_content:?}",
                    context()
                ),
            );
        };
        let previous_generation = log.entries.last().map_or(0, |e| e.generation);
        ensure(3, content.prev_generation == previous_generation, || {
            format!(
                "{}: entry {index} follows generation {}, but the previous committed entry has generation {previous_generation}",
                context(),
                content.prev_generation
            )
        })?;
        log.record_session_and_appends(partition, index, content)?;
        log.ledger.apply(partition, &log.entries, content)?;
        // The ledger is checked first, because it has the stricter rule for a writer's fencing token. An entry that a
        // recovery has skipped no longer fences anybody.
        if let Some(fence) = content.fence.filter(|_| !log.ledger.skipped.contains(&index)) {
            let newest_token = CommittedLog::highest_token(&log.fences, fence.resource);
            ensure(13, fence.token >= newest_token, || {
                format!(
                    "partition {partition}: {fence:?} is committed at {index}, but token {newest_token} was committed earlier"
                )
            })?;
            log.fences.insert(fence);
        }
        // The first index that the log retains after this entry, or 0 if the entry does not change the log start.
        let first_index = match content.kind {
            kind::LOG_START => content.extension[0],
            kind::DELETE => index,
            _ => 0,
        };
        if first_index > log.log_starts.last().map_or(1, |(_, first_index)| *first_index) {
            log.log_starts.push((index, first_index));
        }
        if let Some(members) = &content.members {
            log.members.insert(index, Arc::clone(members));
        }
        let previous_hash = log.entries.last().map_or(0, |entry| entry.state_hash);
        let state_hash = content.user_records.iter().fold(previous_hash, |hash, user_record| {
            crate::state_machine::extend_hash(hash, user_record.crc)
        });
        log.entries.push(CommittedEntry {
            generation,
            kind: content.kind,
            hash: content.hash,
            offset: content.offset,
            end: content.end,
            user_records: Arc::clone(&content.user_records),
            extension: content.extension,
            bytes: content.bytes,
            session: content.session,
            fence: content.fence,
            timestamp: content.timestamp,
            state_hash,
        });
        Ok(())
    }

    /// Checks leader completeness: a leader of `generation`, elected with a log up to `last`, must have all entries
    /// committed in earlier generations.
    pub(crate) fn check_leader_completeness(
        &self,
        partition: u64,
        generation: u64,
        last: u64,
        generation_at: impl Fn(u64) -> u64,
    ) -> CheckResult {
        let Some(log) = self.logs.get(&partition) else { return Ok(()) };
        let earlier_commit_count =
            log.commit_generations.partition_point(|(_, commit_generation)| *commit_generation < generation);
        let Some((required_index, _)) =
            earlier_commit_count.checked_sub(1).and_then(|at| log.commit_generations.get(at))
        else {
            return Ok(());
        };
        ensure(4, last >= *required_index, || {
            format!(
                "partition {partition}: its log ends at {last}, {required_index} entries were committed before"
            )
        })?;
        let committed = log.entries.iter().take(usize::try_from(*required_index).unwrap_or(usize::MAX));
        for (index, entry) in (1..).zip(committed) {
            ensure(4, generation_at(index) == entry.generation, || {
                format!(
                    "partition {partition}: its entry {index} is of generation {}, the committed one of {}",
                    generation_at(index),
                    entry.generation
                )
            })?;
        }
        Ok(())
    }

    /// Checks a truncation that removed `index` of `generation`, and all later entries, from a disk.
    pub(crate) fn check_truncation(
        &self,
        node: u64,
        partition: u64,
        index: u64,
        generation: u64,
    ) -> CheckResult {
        let committed = self.get(partition, index).is_some_and(|e| e.generation == generation);
        ensure(8, !committed, || {
            format!(
                "node {node} partition {partition}: truncated committed entry {index} of generation {generation}"
            )
        })
    }

    /// Checks a state machine that had applied `previous_index` and was restored from a snapshot up to `index`.
    pub(crate) fn check_restored(
        &self,
        node: u64,
        partition: u64,
        previous_index: u64,
        index: u64,
        hash: u32,
    ) -> CheckResult {
        let context = || format!("node {node} partition {partition}: restored entries up to {index}");
        ensure(11, previous_index <= index, || {
            format!("{}, after it had applied {previous_index}", context())
        })?;
        ensure(6, index <= self.len(partition), || {
            format!("{}, {} are committed", context(), self.len(partition))
        })?;
        let committed = self.get(partition, index).map(|entry| entry.state_hash);
        ensure(11, committed == Some(hash), || {
            format!("{}: the state does not match the committed entries", context())
        })
    }

    /// Checks that a state machine applied the committed entry `index` directly after `previous_index`, skipping only
    /// entries without data. `records` has the offset and the checksum of each record that it was given.
    pub(crate) fn check_applied(
        &mut self,
        (node, partition): (u64, u64),
        previous_index: u64,
        (index, generation): (u64, u64),
        records: &[(u64, u32)],
    ) -> CheckResult {
        let context =
            || format!("node {node} partition {partition}: applied entry {index} of generation {generation}");
        self.check_exposed(partition, index, generation, &context)?;
        let entry = self.get(partition, index);
        let has_same_offsets =
            |entry: &CommittedEntry| records.iter().map(|(offset, _)| *offset).eq(entry.offset..entry.end);
        ensure(41, entry.is_some_and(has_same_offsets), || {
            format!("{} as {records:?}; the committed entry is {entry:?}", context())
        })?;
        let has_same_payloads = |entry: &CommittedEntry| {
            entry
                .user_records
                .iter()
                .map(|user_record| user_record.crc)
                .eq(records.iter().map(|(_, crc)| *crc))
        };
        ensure(5, entry.is_some_and(has_same_payloads), || {
            format!("{}, but the committed entry has different records", context())
        })?;
        let skipped = (previous_index + 1..index)
            .find(|i| self.get(partition, *i).is_none_or(|e| e.kind == kind::DATA));
        ensure(5, previous_index < index && skipped.is_none(), || {
            format!("{} after {previous_index}: a gap, or out of order", context())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::payload::{FIRST_WRITER_ID, Label};
    use crate::wal_reader::Record;

    /// Builds a data entry of partition 0 with one user record. `session` is a (session, sequence number) pair.
    fn record(
        index: u64,
        generation: u64,
        prev_generation: u64,
        session: Option<(u64, u64)>,
        client: u64,
    ) -> Record {
        Record {
            kind: kind::DATA,
            bytes: 64,
            partition: 0,
            index,
            generation,
            prev_generation,
            session,
            offset: index - 1,
            offset_count: 1,
            hash: generation << 32 | index,
            user_records: records_of_append(AppendId { client, number: index, random: 0 }, &[(0, 1)]),
            ..Record::default()
        }
    }

    /// Builds the user records of one append, each given as (part, parts). Their checksum is the append's number.
    fn records_of_append(append_id: AppendId, parts: &[(u16, u16)]) -> Arc<[UserRecord]> {
        let user_record = |&(part, parts)| UserRecord {
            label: Some(Label { append_id, part, parts }),
            len: 32,
            crc: append_id.number as u32,
        };
        parts.iter().map(user_record).collect()
    }

    /// Builds the model of a three-node cluster in which each record is durable on the listed nodes.
    fn stored(records: &[(Record, &[u64])]) -> Commits {
        let mut commits = Commits::new(3, &[1, 2, 3]);
        for (record, nodes) in records {
            nodes.iter().for_each(|node| commits.contents().record_durable(*node, (0, 0), record).unwrap());
        }
        commits
    }

    fn violated_invariant(result: CheckResult) -> u8 {
        result.unwrap_err().invariant
    }

    fn context() -> String {
        "a test".into()
    }

    #[test]
    fn entry_is_committed_only_if_durable_on_quorum() {
        let mut commits = stored(&[(record(1, 1, 0, None, 1), &[1, 2]), (record(2, 1, 1, None, 1), &[3])]);
        commits.check_exposed(0, 1, 1, &context).unwrap();
        assert_eq!(violated_invariant(commits.check_exposed(0, 2, 1, &context)), 6, "on one disk");
        assert_eq!(violated_invariant(commits.check_exposed(0, 3, 1, &context)), 6, "on no disk");
        assert_eq!(violated_invariant(commits.check_exposed(0, 1, 2, &context)), 5, "another entry");
        assert_eq!((commits.len(0), commits.total()), (1, 1));
    }

    /// Seed 611000017: a leader committed an entry, rejected a request and left its partition, all in one tick.
    #[test]
    fn sequence_rejection_requires_entry_durable_on_quorum() {
        let append_id = AppendId { client: 2, number: 1, random: 0 };
        for (nodes, is_valid) in [(&[1, 2][..], true), (&[1], false)] {
            let commits = stored(&[(record(1, 1, 0, Some((9, 1)), 1), nodes)]);
            assert_eq!(commits.check_sequence_reused(0, (9, 1), append_id, 0).is_ok(), is_valid);
            assert_eq!(commits.check_sequence_gap(0, 9, 2).is_ok(), is_valid);
            assert!(
                commits.check_sequence_reused(0, (9, 2), append_id, 0).is_err()
                    && commits.check_sequence_gap(0, 9, 3).is_err()
            );
        }
    }

    #[test]
    fn checks_continue_after_a_loss() {
        let append_id = |number| AppendId { client: 1, number, random: 0 };
        let mut commits = stored(&[
            (record(1, 1, 0, Some((9, 1)), 1), &[1, 2]),
            (record(2, 1, 1, Some((9, 2)), 1), &[1, 2]),
            (record(2, 7, 1, Some((9, 2)), 2), &[1, 2]),
            (record(3, 7, 7, Some((9, 1)), 2), &[1, 2]),
        ]);
        commits.check_exposed(0, 2, 1, &context).unwrap();
        commits.abandon_after(0, 1).unwrap();
        commits.check_exposed(0, 2, 1, &context).unwrap();
        assert_eq!(commits.len(0), 1, "a late response does not commit the lost entry again");
        assert_eq!([1, 2].map(|number| commits.has_lost_append(0, &append_id(number))), [false, true]);
        assert_eq!(violated_invariant(commits.check_truncation(1, 0, 1, 1)), 8, "a kept entry");
        commits.check_exposed(0, 2, 7, &context).unwrap();
        assert_eq!(violated_invariant(commits.check_exposed(0, 3, 7, &context)), 12, "a kept sequence");
    }

    #[test]
    fn different_bytes_at_same_position_are_detected() {
        let mut commits = stored(&[(record(1, 1, 0, None, 1), &[1])]);
        let other = Record { hash: 9, ..record(1, 1, 0, None, 1) };
        assert_eq!(violated_invariant(commits.contents().record_durable(2, (0, 0), &other)), 3);
    }

    #[test]
    fn duplicate_sequence_or_append_is_detected() {
        let commit_second = |second: Record| {
            let mut commits = stored(&[(record(1, 1, 0, Some((9, 1)), 1), &[1, 2]), (second, &[1, 2])]);
            commits.check_exposed(0, 2, 1, &context)
        };
        commit_second(record(2, 1, 1, Some((9, 2)), 2)).unwrap();
        assert_eq!(violated_invariant(commit_second(record(2, 1, 1, Some((9, 1)), 2))), 12);
        let same_append = Record {
            user_records: records_of_append(AppendId { client: 1, number: 1, random: 0 }, &[(0, 1)]),
            ..record(2, 1, 1, None, 1)
        };
        assert_eq!(violated_invariant(commit_second(same_append)), 12);
    }

    #[test]
    fn append_reported_as_not_appended_must_not_commit() {
        let append_id = AppendId { client: 1, number: 1, random: 0 };
        let mut commits = stored(&[(record(1, 1, 0, None, 1), &[1, 2])]);
        commits.record_not_appended(0, append_id, "busy").unwrap();
        assert_eq!(violated_invariant(commits.check_exposed(0, 1, 1, &context)), 7);
        let mut commits = stored(&[(record(1, 1, 0, None, 1), &[1, 2])]);
        commits.check_exposed(0, 1, 1, &context).unwrap();
        assert_eq!(violated_invariant(commits.record_not_appended(0, append_id, "busy")), 7);
        assert_eq!(violated_invariant(commits.check_truncation(1, 0, 1, 1)), 8);
        commits.check_truncation(1, 0, 1, 2).unwrap();
    }

    #[test]
    fn state_machines_must_apply_committed_log_in_order() {
        let mut commits = stored(&[(record(1, 1, 0, None, 1), &[1, 2]), (record(2, 1, 1, None, 1), &[1, 2])]);
        commits.check_applied((1, 0), 0, (1, 1), &[(0, 1)]).unwrap();
        commits.check_applied((1, 0), 1, (2, 1), &[(1, 2)]).unwrap();
        assert_eq!(violated_invariant(commits.check_applied((1, 0), 0, (2, 1), &[(1, 2)])), 5, "a gap");
        assert_eq!(violated_invariant(commits.check_applied((1, 0), 2, (1, 1), &[(0, 1)])), 5, "again");
        assert_eq!(
            violated_invariant(commits.check_applied((1, 0), 1, (2, 1), &[(2, 2)])),
            41,
            "another offset"
        );
        assert_eq!(violated_invariant(commits.check_applied((1, 0), 1, (2, 1), &[(1, 7)])), 5, "other bytes");
    }

    /// Commits one record followed by `entries`, after clients have requested a seal and a trim to offset 1. Returns
    /// the invariant that is violated, if any.
    fn violation_of(entries: &[Record]) -> Option<u8> {
        let mut commits = stored(&[(record(1, 1, 0, None, 1), &[1, 2])]);
        (commits.ledger(0).forced_seal, commits.ledger(0).forced_trims) = (true, [1].into());
        for (index, entry) in (2..).zip(entries) {
            let entry = Record { index, ..entry.clone() };
            [1, 2]
                .into_iter()
                .for_each(|node| commits.contents().record_durable(node, (0, 0), &entry).unwrap());
        }
        commits
            .check_exposed(0, entries.len() as u64 + 1, 1, &context)
            .err()
            .map(|violation| violation.invariant)
    }

    /// Builds an entry without user records, whose header extension begins with `words`. These are: for `LOG_START`,
    /// the first index and offset; for `CURSOR`, the offset, the time to live and the name; for `SETTINGS`, the version
    /// and the values, beginning with the retention age; and for `ACQUIRE_WRITER`, the fencing token as word 3.
    fn control(kind: u8, words: &[u64]) -> Record {
        let extension = std::array::from_fn(|at| words.get(at).copied().unwrap_or(0));
        Record { kind, generation: 1, prev_generation: 1, offset: 1, extension, ..Record::default() }
    }

    fn data() -> Record {
        record(2, 1, 1, None, 1)
    }

    #[test]
    fn offset_gaps_and_partial_batches_are_detected() {
        let batch = |parts: &[(u16, u16)]| {
            let user_records = records_of_append(AppendId { client: 2, number: 1, random: 0 }, parts);
            violation_of(&[Record { offset_count: parts.len() as u64, user_records, ..data() }])
        };
        assert_eq!(batch(&[(0, 2), (1, 2)]), None);
        assert_eq!([batch(&[(0, 2)]), batch(&[(1, 2)]), batch(&[(1, 2), (0, 2)])], [Some(41); 3]);
        assert_eq!([0, 2].map(|offset| violation_of(&[Record { offset, ..data() }])), [Some(40); 2]);
    }

    #[test]
    fn trim_needs_cause_and_must_not_pass_cursor() {
        let trim = control(kind::LOG_START, &[2, 1]);
        let cursor = control(kind::CURSOR, &[0, 0, 7]);
        assert_eq!(violation_of(&[control(kind::CURSOR, &[1, 0, 7]), trim.clone()]), None);
        assert_eq!(violation_of(&[cursor.clone(), trim.clone()]), Some(42));
        assert_eq!(violation_of(&[trim, cursor]), Some(42));
        let unrequested = Record { offset: 2, timestamp: 500, ..control(kind::LOG_START, &[1, 2]) };
        let with_age =
            |age| violation_of(&[control(kind::SETTINGS, &[1, age, 0, 0, 99]), data(), unrequested.clone()]);
        assert_eq!([0, 501, 500].map(with_age), [Some(42), Some(42), None]);
    }

    #[test]
    fn carried_set_must_be_complete_and_retained_and_must_not_pass_cursor() {
        let carried = Record { bytes: 64, ..control(kind::CARRIED, &[0, 1, 7]) };
        let cursor = control(kind::CURSOR, &[0, 0, 7]);
        // The set consists of entry 2.
        let log_start = |index, end| control(kind::LOG_START, &[index, 0, 2, 2, end, 64]);
        assert_eq!(violation_of(&[carried.clone(), log_start(2, 1), cursor.clone(), log_start(2, 1)]), None);
        assert_eq!(violation_of(&[carried.clone(), cursor, log_start(2, 1)]), Some(55));
        assert_eq!(violation_of(&[carried.clone(), log_start(2, 2)]), Some(55));
        for releases_set in [log_start(3, 1), control(kind::LOG_START, &[2, 0])] {
            assert_eq!(violation_of(&[carried.clone(), log_start(2, 1), releases_set]), Some(55));
        }
    }

    #[test]
    fn copies_of_compaction_must_not_pile_up() {
        let carried = |cycle| Record { bytes: 64, ..control(kind::CARRIED, &[0, 1, cycle, 0, 0, 1]) };
        let log_start = |index, entry| control(kind::LOG_START, &[index, 0, entry, entry, 1, 64]);
        assert_eq!(violation_of(&[carried(7), carried(8)]), Some(55));
        assert_eq!(violation_of(&[carried(7), log_start(2, 2), carried(8), log_start(2, 4)]), Some(55));
        assert_eq!(violation_of(&[carried(7), log_start(2, 2), carried(8), log_start(3, 4)]), None);
    }

    #[test]
    fn records_after_seal_deletion_or_fencing_are_detected() {
        assert_eq!(violation_of(&[control(kind::SEAL, &[]), data()]), Some(43));
        assert_eq!(violation_of(&[control(kind::DELETE, &[]), data()]), Some(45));
        let acquire_writer = || control(kind::ACQUIRE_WRITER, &[0, 0, 0, 5]);
        let fenced = |token: Option<u64>| {
            violation_of(&[acquire_writer(), Record { fence: token.map(Fence::writer), ..data() }])
        };
        assert_eq!([Some(5), Some(4), None].map(fenced), [None, Some(44), Some(44)]);
        assert_eq!(violation_of(&[acquire_writer(), acquire_writer()]), Some(44));
        assert_eq!(
            violation_of(&[record(2, 1, 1, None, FIRST_WRITER_ID)]),
            Some(44),
            "the writer's first batch is missing"
        );
    }
}
