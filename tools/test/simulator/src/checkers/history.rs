//! Checks the responses that clients receive (invariants 7, 12, 14, 27):
//!
//! - An acknowledged append is committed exactly once, at the index that was reported to the client, and the order of
//!   indexes respects real time.
//! - A read returns only committed entries.
//! - A linearizable read reflects every entry that was acknowledged before the read began, and a read with a read
//!   position reflects the entry at that position.
//! - Any other read reflects every entry that was acknowledged longer ago than its staleness bound, measured in true
//!   (simulator) time.
//! - The result returned for a record is the state machine's result for that very record.

use super::commit::Commits;
use super::content::CommittedEntry;
use super::ledger::appends;
use super::violation::{CheckResult, ensure, violated};
use crate::log_history::LogHistory;
use crate::payload::AppendId;
use crate::wal_reader::{self, Record, kind};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;
use tidelog::Appended;
use tidelog::internal::request::{Bounds, NoResultReason, Page, Records, Start};
use tidelog_types::limits::RESULT_BYTES_MAX;
use tidelog_types::{AppendOptions, Fence, Offset, OffsetAndEpoch, Offsets, RecoveryEpoch, ResourceId};

/// An append that a client is waiting for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AwaitedAppend {
    pub(crate) partition: u64,
    pub(crate) append_id: AppendId,
    /// The session ID and the sequence number of an idempotent append.
    pub(crate) session: Option<(u64, u64)>,
    /// The offset at which the log must end for a conditional append to succeed.
    pub(crate) expected: Option<OffsetAndEpoch>,
    /// The resource and the fencing token that the append is sent with.
    pub(crate) fence: Option<Fence>,
    /// The highest index acknowledged to any client when the append was first submitted.
    pub(crate) acked_index: u64,
    /// The true time of the first submission, in nanoseconds.
    pub(crate) submitted_ns: u64,
}

impl AwaitedAppend {
    /// Creates a non-idempotent append, which has no session and no conditions.
    pub(crate) fn non_idempotent(
        partition: u64,
        append_id: AppendId,
        history: &HistoryChecker,
    ) -> AwaitedAppend {
        let acked_index = history.acked_index(partition);
        let submitted_ns = history.now;
        AwaitedAppend {
            partition,
            append_id,
            session: None,
            expected: None,
            fence: None,
            acked_index,
            submitted_ns,
        }
    }

    /// Randomly gives the append an expected log end (the highest acknowledged one), a fence, both or neither. Some of
    /// the fencing tokens are deliberately stale.
    pub(crate) fn randomize_conditions(&mut self, history: &HistoryChecker) {
        // Each choice uses different bits of the random number in the append's ID.
        let random = self.append_id.random;
        let acked_index = self.acked_index;
        let stale_by = u64::from((random / 32).is_multiple_of(8));
        let fence = Fence {
            resource: ResourceId::numbered(1 + random / 8 % 3),
            token: (2 + acked_index / 64).saturating_sub(stale_by),
        };
        // The recovery epoch, which advances whenever a log may have lost its tail, is the generation divided by 2^16.
        let recovery_epoch =
            history.latest_acked(self.partition).map(|(_, generation)| RecoveryEpoch(generation >> 16));
        let end = OffsetAndEpoch {
            offset: Offset(history.acked_end(self.partition)),
            recovery_epoch: recovery_epoch.filter(|_| (random / 256).is_multiple_of(2)),
        };
        self.expected = (random % 8 < 2).then_some(end);
        self.fence = (1..4).contains(&(random % 8)).then_some(fence);
    }

    pub(crate) fn options(&self) -> AppendOptions {
        let mut options = AppendOptions::new();
        (options.expected, options.fence) = (self.expected, self.fence);
        options
    }
}

/// A read that a client is waiting for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AwaitedRead {
    pub(crate) partition: u64,
    pub(crate) from: Start,
    /// The exclusive end offset of the read.
    pub(crate) to: Option<Offset>,
    /// The highest index that the read must reflect, given its consistency level.
    pub(crate) min_index: u64,
    /// The true time at which the read was submitted, in nanoseconds.
    pub(crate) submitted_ns: u64,
    /// Whether the read's consistency level promises linearizability.
    pub(crate) linearizable: bool,
}

/// The maximum drift of node clocks in parts per million, unless the profile sets a drift beyond the supported bound.
const DRIFT_PPM: u64 = 500;

/// The number of operations with each outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Outcomes {
    pub(crate) acked: u64,
    pub(crate) unknown: u64,
    pub(crate) rejected: u64,
    pub(crate) reads: u64,
    /// Records that were acknowledged with a result.
    pub(crate) results: u64,
    /// Records that were acknowledged without a result, although the state machine returned one that is small enough to
    /// send.
    pub(crate) without_result: u64,
}

/// Committed entries that a recovery has lost.
#[derive(Debug)]
struct Loss {
    indexes: RangeInclusive<u64>,
    /// The true time of the recovery, in nanoseconds.
    at_ns: u64,
}

/// Records the histories of all clients and checks each response against them.
#[derive(Debug, Default)]
pub(crate) struct HistoryChecker {
    /// Whether partitions have state machines.
    has_state_machines: bool,
    /// The partitions and high-water marks at which a replica did not know where its log ends, because the header of
    /// that entry was corrupt.
    hidden_ends: BTreeSet<(u64, u64)>,
    /// The maximum clock drift in parts per million.
    drift_ppm: u64,
    /// The true time, in nanoseconds.
    pub(crate) now: u64,
    /// Each increase of the highest acknowledged index, as (time, index, generation), by partition.
    ack_timeline: BTreeMap<u64, Vec<(u64, u64, u64)>>,
    /// The offset after the highest acknowledged record, by partition.
    acked_ends: BTreeMap<u64, u64>,
    /// The index and generation of each acknowledged append, by partition and append ID.
    acked: BTreeMap<(u64, AppendId), (u64, u64)>,
    /// Session IDs by (partition, session key). A session's ID is the index of the entry that opened it.
    sessions: BTreeMap<(u64, u128), u64>,
    pub(crate) outcomes: Outcomes,
    /// The appends and linearizable reads of each partition, for the external linearizability checker.
    logs: BTreeMap<u64, LogHistory>,
    /// The losses of each partition, in the order of its abandoned histories.
    losses: BTreeMap<u64, Vec<Loss>>,
}

impl HistoryChecker {
    pub(crate) fn new(has_state_machines: bool, excess_drift_ppm: Option<u64>) -> HistoryChecker {
        let drift_ppm = excess_drift_ppm.unwrap_or(DRIFT_PPM);
        HistoryChecker { has_state_machines, drift_ppm, ..HistoryChecker::default() }
    }

    pub(crate) fn record_hidden_end(&mut self, partition: u64, high_water: u64) {
        self.hidden_ends.insert((partition, high_water));
    }

    /// Forgets the responses about the entries that a recovery has just removed from `commits`.
    pub(super) fn record_loss(&mut self, partition: u64, indexes: RangeInclusive<u64>, commits: &Commits) {
        let first_lost = *indexes.start();
        self.ack_timeline.entry(partition).or_default().retain(|(_, index, _)| *index < first_lost);
        self.acked_ends.insert(partition, commits.end_at(partition, self.acked_index(partition)));
        self.acked.retain(|(other, _), (index, _)| *other != partition || *index < first_lost);
        self.sessions.retain(|(other, _), session| *other != partition || *session < first_lost);
        self.logs.entry(partition).or_default().forget_from(first_lost);
        self.losses.entry(partition).or_default().push(Loss { indexes, at_ns: self.now });
    }

    fn losses(&self, partition: u64) -> &[Loss] {
        self.losses.get(&partition).map_or(&[], Vec::as_slice)
    }

    /// Returns how far the entries up to `index` still reach after the losses since `since_ns`.
    fn surviving_index(&self, partition: u64, index: u64, since_ns: u64) -> u64 {
        let losses = self.losses(partition).iter().filter(|loss| loss.at_ns >= since_ns);
        losses.fold(
            index,
            |index, loss| if loss.indexes.contains(&index) { loss.indexes.start() - 1 } else { index },
        )
    }

    /// Runs `check` on the response to a read. If that fails, the response may come from an abandoned history, unless
    /// the read is linearizable and began after that history's loss.
    fn check_in_any_history(
        &mut self,
        read: &AwaitedRead,
        commits: &mut Commits,
        check: impl Fn(&mut HistoryChecker, &mut Commits) -> CheckResult,
    ) -> CheckResult {
        let Err(violation) = check(self, commits) else { return Ok(()) };
        for number in 0..self.losses(read.partition).len() {
            let may_see =
                !read.linearizable || read.submitted_ns <= self.losses(read.partition)[number].at_ns;
            if may_see && commits.in_abandoned(read.partition, number, |commits| check(self, commits)).is_ok()
            {
                return Ok(());
            }
        }
        Err(violation)
    }

    /// Returns the highest index acknowledged so far.
    pub(crate) fn acked_index(&self, partition: u64) -> u64 {
        self.latest_acked(partition).map_or(0, |(index, _)| index)
    }

    /// The offset after the highest record acknowledged so far.
    pub(crate) fn acked_end(&self, partition: u64) -> u64 {
        self.acked_ends.get(&partition).copied().unwrap_or(0)
    }

    /// Returns the index and generation of the highest acknowledged entry.
    pub(crate) fn latest_acked(&self, partition: u64) -> Option<(u64, u64)> {
        self.ack_timeline.get(&partition)?.last().map(|(_, index, generation)| (*index, *generation))
    }

    /// Returns the highest index that was acknowledged more than `age_ns` ago, allowing for clock drift.
    pub(crate) fn acked_index_before(&self, partition: u64, age_ns: u64) -> u64 {
        self.acked_index_at(partition, self.now, age_ns)
    }

    /// Like `acked_index_before`, but measured from the time `now`.
    fn acked_index_at(&self, partition: u64, now: u64, age_ns: u64) -> u64 {
        let Some(timeline) = self.ack_timeline.get(&partition) else { return 0 };
        // Staleness is measured by two clocks, which may drift in opposite directions.
        let drift_ns = age_ns / 1_000_000 * 2 * self.drift_ppm + 1000;
        let cutoff_ns = now.saturating_sub(age_ns.saturating_add(drift_ns));
        let count = timeline.partition_point(|(time, ..)| *time < cutoff_ns);
        count.checked_sub(1).and_then(|last| timeline.get(last)).map_or(0, |(_, index, _)| *index)
    }

    /// Checks the acknowledgement of an append.
    pub(crate) fn check_append(
        &mut self,
        append: &AwaitedAppend,
        appended: &Appended,
        commits: &mut Commits,
    ) -> CheckResult {
        self.outcomes.acked += 1;
        let index = appended.index.0;
        let generation = appended.generation.0;
        let AwaitedAppend { partition, append_id, session, expected, fence, acked_index, submitted_ns } =
            append;
        let context = || {
            format!("partition {partition}: {append_id:?} (session {session:?}) was acknowledged at {index}")
        };
        if commits.is_lost(*partition, (index, generation)) {
            let is_late = self.losses(*partition).iter().any(|loss| *submitted_ns <= loss.at_ns);
            return ensure(7, is_late, || format!("{}, after a recovery had lost that entry", context()));
        }
        commits.check_exposed(*partition, index, generation, &context)?;
        let entry = commits.get(*partition, index);
        let committed_appends = || entry.into_iter().flat_map(|entry| appends(&entry.user_records));
        ensure(7, committed_appends().any(|committed_id| committed_id == *append_id), || {
            format!("{}; committed there is {:?}", context(), Vec::from_iter(committed_appends()))
        })?;
        let Offsets { start, end } = appended.offsets;
        let entry_end = entry.map_or(0, |entry| entry.end);
        // Only a non-idempotent, unconditional append of one record may share its entry with other appends.
        let may_share = session.is_none() && expected.is_none() && fence.is_none();
        let is_packed = |entry: &CommittedEntry| {
            let record = start.0.checked_sub(entry.offset).and_then(|i| entry.user_records.get(i as usize));
            let label = record.and_then(|record| record.label).map(|label| (label.append_id, label.parts));
            may_share && end == start.next() && label == Some((*append_id, 1))
        };
        let owns_entry = |entry: &CommittedEntry| {
            (entry.offset, entry.end, committed_appends().count()) == (start.0, end.0, 1)
        };
        ensure(40, entry.is_some_and(|entry| owns_entry(entry) || is_packed(entry)), || {
            format!("{} with the offsets {start}..{end}; committed there is {entry:?}", context())
        })?;
        ensure(30, expected.is_none_or(|expected| expected.offset == start), || {
            format!("{}, at offset {start}, but its expected end was {expected:?}", context())
        })?;
        let committed_fence = commits.get(*partition, index).and_then(|entry| entry.fence);
        ensure(13, committed_fence == *fence, || {
            format!("{} with {committed_fence:?} instead of {fence:?}", context())
        })?;
        if let Some(previous) = self.acked.insert((*partition, *append_id), (index, generation)) {
            ensure(12, previous == (index, generation), || {
                format!("{} and before that at {previous:?}", context())
            })?;
        } else if committed_appends().count() > 1 {
            self.logs.entry(*partition).or_default().record_packed_append(*submitted_ns, self.now, index);
        } else {
            self.logs.entry(*partition).or_default().record_append(*submitted_ns, self.now, index);
        }
        ensure(7, index > self.surviving_index(*partition, *acked_index, *submitted_ns), || {
            format!("{}, though {acked_index} was acknowledged before it was submitted", context())
        })?;
        self.advance_acked(*partition, index, generation, entry_end);
        self.check_results(*partition, appended, commits)
    }

    /// Checks that each record of a committed append has got its own result, or none.
    fn check_results(&mut self, partition: u64, appended: &Appended, commits: &Commits) -> CheckResult {
        for (offset, reported) in appended.offsets.into_iter().zip(appended.results()) {
            let expected = self.expected_result(partition, appended.index.0, offset, commits);
            let is_correct = match &reported {
                Ok(result) => expected.as_deref() == Some(result),
                Err(reason) => *reason != NoResultReason::TooLarge.into() || expected.is_none(),
            };
            self.outcomes.results += u64::from(reported.is_ok());
            self.outcomes.without_result += u64::from(reported.is_err() && expected.is_some());
            ensure(27, is_correct, || {
                let summarize = |bytes: &[u8]| (bytes.len(), bytes.get(..4).map(<[u8]>::to_vec));
                format!(
                    "partition {partition}: the record at offset {offset} got the result {:?} instead of {:?} (length and first bytes)",
                    reported.as_deref().map(summarize),
                    expected.as_deref().map(summarize)
                )
            })?;
        }
        Ok(())
    }

    /// Advances the highest acknowledged index and end offset, if `index` is higher.
    fn advance_acked(&mut self, partition: u64, index: u64, generation: u64, end: u64) {
        if index > self.acked_index(partition) {
            self.ack_timeline.entry(partition).or_default().push((self.now, index, generation));
            self.acked_ends.insert(partition, end);
        }
    }

    /// Checks the offsets that a `Writer` reports for a batch. Its entry may hold other batches too.
    pub(crate) fn check_writer_batch(
        &mut self,
        append: &AwaitedAppend,
        appended: &Appended,
        commits: &Commits,
    ) -> CheckResult {
        self.outcomes.acked += 1;
        let offsets = appended.offsets;
        let AwaitedAppend { partition, append_id, expected, acked_index, submitted_ns, .. } = *append;
        if commits.has_lost_append(partition, &append_id) {
            return Ok(());
        }
        let context =
            || format!("partition {partition}: {append_id:?} was acknowledged with the offsets {offsets}");
        let Some((index, entry, first_record)) = commits.record(partition, offsets.start.0) else {
            let is_committed = commits
                .durable_on_quorum(partition)
                .any(|entry| appends(&entry.user_records).any(|committed_id| committed_id == append_id));
            return ensure(7, is_committed, || format!("{}, and is not committed", context()));
        };
        let label = first_record.label.map(|label| (label.append_id, label.part, u64::from(label.parts)));
        ensure(40, label == Some((append_id, 0, offsets.len())), || {
            format!("{}; committed there is {first_record:?}", context())
        })?;
        ensure(30, expected.is_none_or(|expected| expected.offset == offsets.start), || {
            format!("{}, but its expected end was {expected:?}", context())
        })?;
        ensure(7, index > self.surviving_index(partition, acked_index, submitted_ns), || {
            format!("{} in entry {index}; {acked_index} was acknowledged before", context())
        })?;
        self.acked.insert((partition, append_id), (index, entry.generation));
        self.advance_acked(partition, index, entry.generation, entry.end);
        self.check_results(partition, appended, commits)
    }

    /// Checks that a log start reported to a reader is backed by a committed trim.
    pub(crate) fn check_log_start(
        &self,
        partition: u64,
        start_offset: u64,
        commits: &Commits,
    ) -> CheckResult {
        ensure(42, commits.is_trimmed_to(partition, start_offset), || {
            format!(
                "partition {partition}: a response claims that the records below {start_offset} are removed; committed is {:?}",
                commits.state(partition)
            )
        })
    }

    /// Checks the log bounds that a response reports. The response must reflect the entry at `min_index`.
    pub(crate) fn check_bounds(
        &self,
        partition: u64,
        min_index: u64,
        bounds: Bounds,
        commits: &Commits,
    ) -> CheckResult {
        let context = || format!("partition {partition}: a response reports {bounds:?}");
        self.check_log_start(partition, bounds.start.0, commits)?;
        let end = bounds.end.0;
        let min_end = commits.end_at(partition, self.surviving_index(partition, min_index, 0));
        ensure(14, end >= min_end, || format!("{}, and must see the records below {min_end}", context()))?;
        // A replica that was reset to a snapshot point may know of a log start inside a batch that it does not have
        // yet.
        ensure(
            40,
            end == bounds.start.0 || commits.has_evidence(partition, |(_, entry_end, _)| entry_end == end),
            || format!("{}; no committed entry ends there", context()),
        )?;
        ensure(43, !bounds.sealed || commits.is_sealed_at(partition, end), || {
            format!("{}; no such seal is committed", context())
        })
    }

    /// Returns the result that the client which appended a committed record must get, or `None` if there is no state
    /// machine or the result is too large to send.
    pub(crate) fn expected_result(
        &self,
        partition: u64,
        index: u64,
        offset: Offset,
        commits: &Commits,
    ) -> Option<Vec<u8>> {
        let entry = commits.get(partition, index).filter(|_| self.has_state_machines)?;
        let mut result = Vec::new();
        crate::state_machine::write_result(entry.state_hash, offset, &mut result);
        (result.len() <= RESULT_BYTES_MAX).then_some(result)
    }

    /// Checks a session that was opened, or found under its key. A session expires when it is unused for `expiry_ms`,
    /// and only then may its key refer to a new session.
    pub(crate) fn check_session(
        &mut self,
        partition: u64,
        key: u128,
        session: u64,
        generation: u64,
        commits: &mut Commits,
        expiry_ms: u64,
    ) -> CheckResult {
        if commits.is_lost(partition, (session, generation)) {
            return Ok(());
        }
        let previous_session = *self.sessions.entry((partition, key)).or_insert(session);
        commits.check_exposed(partition, session, generation, &|| {
            format!("partition {partition}: session {session} was opened")
        })?;
        if previous_session != session {
            // A response about the older session may arrive late.
            let older = previous_session.min(session);
            let newer = previous_session.max(session);
            let idle_ms = commits.session_idle_ms(partition, older, newer);
            let has_ended =
                idle_ms.is_some_and(|ms| ms >= expiry_ms) || commits.has_lost_session(partition, older);
            ensure(12, has_ended, || {
                format!(
                    "partition {partition}: session key {key:x} is session {older}, and then {newer}, after {idle_ms:?} ms"
                )
            })?;
            self.sessions.insert((partition, key), newer);
        }
        let is_open = commits.get(partition, session).is_some_and(|e| e.kind == kind::SESSION_OPEN);
        ensure(7, is_open, || {
            format!(
                "partition {partition}: session {session} was opened, but no committed entry there opens one"
            )
        })
    }

    /// Checks the raw response to a read.
    pub(crate) fn check_read(
        &mut self,
        read: &AwaitedRead,
        response: &Records,
        commits: &mut Commits,
    ) -> CheckResult {
        self.check_in_any_history(read, commits, |history, commits| {
            history.check_entries(read, response, commits)
        })
    }

    fn check_entries(
        &mut self,
        read: &AwaitedRead,
        response: &Records,
        commits: &mut Commits,
    ) -> CheckResult {
        let AwaitedRead { partition, from, min_index, .. } = read;
        let high_water = response.high_water.0;
        let bytes = response.records.concat();
        let context = || format!("partition {partition}: a read from {from:?} that reflects {min_index}");
        let records: Vec<Record> = match wal_reader::decode_records(&bytes) {
            Ok(records) => records,
            Err(reason) => {
                return violated(
                    3,
                    format!("{} returned bytes that are not valid records: {reason}", context()),
                );
            }
        };
        let mut next_index = records.first().map_or(0, |first| first.index);
        if let Some(last) = records.last() {
            commits.check_exposed(*partition, last.index, last.generation, &context)?;
        }
        for record in &records {
            // The bucket has only the entries with records. The offsets are checked for gaps below.
            if record.index > next_index && commits.was_archived(*partition, record.offset) {
                next_index = record.index;
            }
            let committed_entry = commits.get(*partition, record.index);
            let is_committed = record.index == next_index
                && committed_entry
                    .is_some_and(|e| e.generation == record.generation && e.hash == record.hash);
            ensure(5, is_committed, || {
                format!(
                    "{} returned entry {} of generation {}, expected is {next_index}: {committed_entry:?}",
                    context(),
                    record.index,
                    record.generation
                )
            })?;
            next_index += 1;
        }
        ensure(5, next_index <= high_water + 1, || {
            format!("{} went up to {next_index} above the high-water mark {high_water}", context())
        })?;
        self.outcomes.reads += 1;
        match Page::try_from(response) {
            Ok(page) => self.check_records(read, &page, commits),
            Err(reason) => violated(5, format!("{} returned {}: {reason}", context(), response.offsets)),
        }
    }

    /// Checks the decoded response to a read: it must have the committed records from the requested position, without
    /// other gaps than those of compaction.
    pub(crate) fn check_page(
        &mut self,
        read: &AwaitedRead,
        page: &Page,
        commits: &mut Commits,
    ) -> CheckResult {
        self.check_in_any_history(read, commits, |history, commits| {
            history.check_records(read, page, commits)
        })
    }

    fn check_records(&mut self, read: &AwaitedRead, page: &Page, commits: &mut Commits) -> CheckResult {
        let AwaitedRead { partition, from, to, min_index, submitted_ns, .. } = *read;
        let min_index = self.surviving_index(partition, min_index, submitted_ns);
        self.check_freshness(read, page.high_water.0, page.staleness)?;
        page.records.iter().try_for_each(|record| commits.check_delivered(partition, record))?;
        let Page { next: OffsetAndEpoch { offset: next, .. }, bounds, .. } = *page;
        // While corruption hides the end of its log, a replica still serves a read that ends within its intact records,
        // and can report only a lower bound for the end (seed 864048).
        let is_lower_bound = to.is_some_and(|to| to <= bounds.end)
            && self.hidden_ends.contains(&(partition, page.high_water.0));
        self.check_bounds(partition, if is_lower_bound { 0 } else { min_index }, bounds, commits)?;
        let first_offset = match from {
            Start::At(position) if page.is_compacted => position.offset,
            _ => page.records.first().map_or(next, |record| record.offset),
        };
        let context = || {
            format!(
                "partition {partition}: a read from {from:?} to {to:?} returned {first_offset}..{next} of {bounds:?}"
            )
        };
        let timestamp_at =
            |offset: u64| commits.record(partition, offset).map(|(_, entry, _)| entry.timestamp);
        let is_past_limit = page.records.is_empty() && to.is_some_and(|to| to <= next);
        let starts_correctly = match from {
            Start::At(position) => first_offset == position.offset,
            // The records may have been read before or after a later log start was committed.
            Start::First => {
                first_offset <= bounds.start
                    || self.check_log_start(partition, first_offset.0, commits).is_ok()
            }
            Start::RecordTime { .. } => unreachable!("only a Kafka gateway reads like this"),
            Start::End => first_offset.0 >= commits.end_at(partition, min_index),
            Start::Time(time) => {
                let skips_matching_record = first_offset > bounds.start
                    && timestamp_at(first_offset.0 - 1).is_some_and(|previous| previous >= time.0);
                (!skips_matching_record || self.check_log_start(partition, first_offset.0, commits).is_ok())
                    && page.records.first().is_none_or(|record| record.timestamp >= time)
            }
        };
        ensure(14, starts_correctly || is_past_limit, || {
            let times =
                [first_offset.0.checked_sub(1), Some(first_offset.0)].map(|offset| timestamp_at(offset?));
            format!(
                "{}: it begins at the wrong offset. The timestamps before and at its start are {times:?}",
                context()
            )
        })?;
        let offsets = || page.records.iter().map(|record| record.offset.0);
        if page.is_compacted {
            let gap_starts = [first_offset.0].into_iter().chain(offsets().map(|offset| offset + 1));
            let mut gaps = gap_starts.zip(offsets().chain([next.0]));
            let skipped = gaps.find(|(start, end)| !commits.may_skip(partition, *start, *end));
            ensure(55, skipped.is_none(), || format!("{}: it skips the offsets {skipped:?}", context()))?;
        }
        let consecutive = page.is_compacted || offsets().eq(first_offset.0..next.0);
        let within_limit = page.records.is_empty() || next <= bounds.end.min(to.unwrap_or(next));
        ensure(40, consecutive && within_limit, || format!("{}: it has a gap, or goes too far", context()))
    }

    /// Checks the high-water mark and the staleness that a response reports.
    pub(crate) fn check_freshness(
        &mut self,
        read: &AwaitedRead,
        high_water: u64,
        staleness: Option<Duration>,
    ) -> CheckResult {
        let AwaitedRead { partition, from, min_index, submitted_ns, linearizable, .. } = read;
        let min_index = self.surviving_index(*partition, *min_index, *submitted_ns);
        if *linearizable && self.surviving_index(*partition, high_water, *submitted_ns) == high_water {
            self.logs.entry(*partition).or_default().record_read(*submitted_ns, self.now, high_water);
        }
        ensure(14, high_water >= min_index, || {
            format!(
                "partition {partition}: a read from {from:?} saw a high-water mark of {high_water}; it must reflect {min_index}"
            )
        })?;
        let Some(staleness) = staleness else { return Ok(()) };
        // The response was produced after the read was submitted, so staleness is measured from the submission.
        let staleness_ns = u64::try_from(staleness.as_nanos()).unwrap_or(u64::MAX);
        let min_index = self.acked_index_at(*partition, *submitted_ns, staleness_ns);
        ensure(14, high_water >= min_index, || {
            format!(
                "partition {partition}: a read from {from:?} saw a high-water mark of {high_water}, and reported a staleness of at most {staleness:?}; {min_index} was acknowledged before that"
            )
        })
    }

    /// Checks that the appends and linearizable reads of each partition are linearizable.
    pub(crate) fn check_linearizable(&self) -> CheckResult {
        self.logs.iter().try_for_each(|(partition, log)| {
            log.check_linearizable()
                .or_else(|reason| violated(14, format!("partition {partition}: {reason}")))
        })
    }

    /// Checks at the end of a run that every acknowledged append is still at its acknowledged index.
    pub(crate) fn check_acked_present(&self, commits: &Commits) -> CheckResult {
        for ((partition, append_id), (index, _)) in &self.acked {
            let found = commits.find(*partition, append_id);
            ensure(7, found == Some(*index), || {
                format!(
                    "partition {partition}: {append_id:?} was acknowledged at {index} and is found at {found:?}"
                )
            })?;
        }
        Ok(())
    }
}
