//! Checks what Kafka producers and consumers are told against the committed log, as the disks show it (invariants 56 to
//! 59).
//!
//! A node can commit an entry, respond, and lose its high-water mark within one tick, so a response may be ahead of the
//! checkers. Such a response becomes a *claim*, which the disks must support, and its client treats it as lost. The
//! methods then return `Ok(None)`.

use super::commit::Commits;
use super::compaction::Set;
use super::content::CommittedEntry;
use super::violation::{CheckResult, Violation, ensure, violated};
use crate::kafka::{TopicPartition, event};
use crate::kafka_batch::{self, KafkaRecord};
use crate::payload::{AppendId, Label};
use crate::wal_reader::kind;
use std::collections::BTreeMap;
use std::ops::Range;

/// Where a batch may stand among the other batches of its producer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum BatchOrder {
    /// The producer is not idempotent.
    Any,
    /// It is the first batch of a producer epoch, so the producer may have given up the batches before it.
    BeginsEpoch,
    FollowsPrevious,
}

/// The bounds of a partition at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LogView {
    start: u64,
    /// The end of the carried set, or 0 if there is none.
    compacted_end: u64,
    end: u64,
}

#[derive(Debug)]
struct SentBatch {
    partition: TopicPartition,
    order: BatchOrder,
    /// The number of attempts that have not been rejected.
    attempts: u32,
    /// The number of times that the batch is in the log.
    copies: u32,
}

/// What the log holds of an idempotent producer.
#[derive(Clone, Copy, Debug, Default)]
struct StoredProducer {
    last_number: u64,
    highest_number: u64,
    /// The session of its last batch, and the replicated time from which that session may have expired.
    session: Option<(u64, u64)>,
    has_lost_session: bool,
}

#[derive(Debug)]
struct StoredRecord {
    label: Label,
    /// The offset of the next record with the same key.
    superseded_by: Option<u64>,
}

/// The committed log of one partition.
#[derive(Debug, Default)]
struct Log {
    id: u64,
    /// The setting `delete.retention.ms`, if the topic is compacted.
    tombstone_retention_ms: Option<u64>,
    /// The number of recoveries that have lost committed entries.
    losses: usize,
    /// The index and the timestamp of the last entry that has been read.
    last_index: u64,
    time: u64,
    start: u64,
    records: Vec<StoredRecord>,
    newest_by_key: BTreeMap<Vec<u8>, u64>,
    /// The set of each compaction cycle, with the time at which the cycle ended.
    cycles: Vec<(Set, u64)>,
    producers: BTreeMap<u64, StoredProducer>,
}

/// What a response implies about the bounds of a partition.
#[derive(Clone, Copy, Debug)]
enum Claim {
    Start(u64),
    End(u64),
    /// The offset is below the start, or a recovery has lost the record before it.
    OutOfRange(u64),
}

/// The checker of all topics.
#[derive(Debug, Default)]
pub(crate) struct TopicChecker {
    logs: BTreeMap<TopicPartition, Log>,
    batches: BTreeMap<AppendId, SentBatch>,
    /// The claims of the current tick, each with its partition and with what is violated if it is false.
    claims: Vec<(u64, Claim, Violation)>,
    events: Vec<&'static str>,
}

impl TopicChecker {
    /// The numbers of the invariants.
    pub(crate) const BATCHES: u8 = 56;
    const REJECTIONS: u8 = 57;
    pub(crate) const FETCHES: u8 = 58;
    const KEYS: u8 = 59;

    /// Adds a partition that has the id `id`.
    pub(crate) fn add(&mut self, partition: TopicPartition, id: u64, tombstone_retention_ms: Option<u64>) {
        self.logs.insert(partition, Log { id, tombstone_retention_ms, ..Log::default() });
    }

    pub(crate) fn compacted_partitions(&self) -> Vec<u64> {
        self.logs.values().filter(|log| log.tombstone_retention_ms.is_some()).map(|log| log.id).collect()
    }

    /// Whether compaction was allowed to drop all these records, or `None` if the partition belongs to no topic.
    pub(crate) fn may_skip(&self, id: u64, mut offsets: Range<u64>) -> Option<bool> {
        let log = self.logs.values().find(|log| log.id == id)?;
        let is_committed = offsets.end <= log.records.len() as u64;
        Some(is_committed && offsets.all(|offset| log.check_skipped(offset, &String::new).is_ok()))
    }

    /// Starts over with the partitions in which a recovery has lost committed entries. Returns whether there are any
    /// since the last call. All clients must then restart, because Kafka's protocol cannot tell them of the loss.
    pub(crate) fn rewind_after_losses(&mut self, commits: &Commits) -> bool {
        let mut has_rewound = false;
        for (partition, log) in self.logs.iter_mut().filter(|(_, log)| log.losses < commits.losses(log.id)) {
            let Log { id, tombstone_retention_ms, .. } = *log;
            *log = Log { id, tombstone_retention_ms, losses: commits.losses(id), ..Log::default() };
            // A request that is still in flight may find its session without the batches before it.
            for batch in self.batches.values_mut().filter(|batch| batch.partition == *partition) {
                (batch.copies, batch.order) = (0, BatchOrder::Any);
            }
            has_rewound = true;
        }
        has_rewound
    }

    /// Whether a recovery has lost committed entries of a partition. A follower may still serve them.
    pub(crate) fn has_lost_entries(&self, partition: TopicPartition) -> bool {
        self.logs[&partition].losses > 0
    }

    /// Takes the events to count in the report.
    pub(crate) fn take_events(&mut self) -> Vec<&'static str> {
        std::mem::take(&mut self.events)
    }

    /// Reads and checks the entries that have been committed since the last call.
    pub(crate) fn read_commits(&mut self, commits: &Commits) -> CheckResult {
        for (partition, log) in &mut self.logs {
            while let Some(entry) = commits.get(log.id, log.last_index + 1) {
                (log.last_index, log.time) = (log.last_index + 1, entry.timestamp);
                if entry.kind == kind::DATA {
                    let append_id = entry.user_records[0].label.map(|label| label.append_id);
                    let batch = append_id.and_then(|append_id| self.batches.get_mut(&append_id));
                    let Some((append_id, batch)) =
                        append_id.zip(batch.filter(|it| it.partition == *partition))
                    else {
                        return violated(
                            Self::BATCHES,
                            format!("nobody has sent {entry:?} to {partition:?}"),
                        );
                    };
                    batch.copies += 1;
                    log.check_order(append_id, batch.order, entry, commits)?;
                    batch.check_copies(append_id)?;
                    log.append(entry);
                } else if entry.kind == kind::LOG_START {
                    log.start = log.start.max(entry.extension[1]);
                    let is_new = |set: &Set| log.cycles.last().is_none_or(|(old, _)| old.last != set.last);
                    if let Some(set) = Set::of_log_start(entry.extension).filter(is_new) {
                        log.cycles.push((set, entry.timestamp));
                        self.events.push(event::COMPACTED);
                    }
                }
            }
        }
        Ok(())
    }

    /// Checks the claims against the entries that are durable on a majority.
    pub(crate) fn check_claims(&mut self, commits: &Commits) -> CheckResult {
        let is_true = |id: u64, claim: Claim| match claim {
            Claim::OutOfRange(offset) => {
                commits.is_trimmed_to(id, offset + 1) || commits.has_lost_offset(id, offset.saturating_sub(1))
            }
            Claim::Start(start) => commits.is_trimmed_to(id, start),
            Claim::End(end) => commits.has_evidence(id, |(_, entry_end, _)| entry_end >= end),
        };
        let false_claim = self.claims.drain(..).find(|(id, claim, _)| !is_true(*id, *claim));
        false_claim.map_or(Ok(()), |(.., violation)| Err(violation))
    }

    /// Returns `Some` if the partition is known to have reached a bound, and otherwise records the claim.
    fn claim(&mut self, partition: TopicPartition, claim: Claim, invariant: u8, source: &str) -> Option<()> {
        let view = self.view(partition);
        match claim {
            Claim::Start(start) if start <= view.start => return Some(()),
            Claim::End(end) if end <= view.end => return Some(()),
            _ => {}
        }
        let message =
            format!("{source} for {partition:?} implies {claim:?}, but the committed log has {view:?}");
        self.claims.push((self.logs[&partition].id, claim, Violation { invariant, message }));
        None
    }

    /// Returns the bounds of a partition's committed log.
    pub(crate) fn view(&self, partition: TopicPartition) -> LogView {
        let log = &self.logs[&partition];
        LogView { start: log.start, compacted_end: log.compacted_end(), end: log.records.len() as u64 }
    }

    // Producers.

    pub(crate) fn record_batch(&mut self, partition: TopicPartition, append_id: AppendId, order: BatchOrder) {
        self.batches.insert(append_id, SentBatch { partition, order, attempts: 0, copies: 0 });
    }

    fn batch(&mut self, append_id: AppendId) -> &mut SentBatch {
        self.batches.get_mut(&append_id).expect("a batch is recorded before it is sent")
    }

    /// Records that a batch has been sent. Returns whether it is in the log already.
    pub(crate) fn record_attempt(&mut self, append_id: AppendId) -> bool {
        let batch = self.batch(append_id);
        batch.attempts += 1;
        batch.copies > 0
    }

    /// Checks that a batch is at its acknowledged offset, and after the batch that preceded it on its connection.
    pub(crate) fn check_acknowledged(
        &mut self,
        append_id: AppendId,
        offset: i64,
        previous_offset: Option<i64>,
    ) -> Result<Option<()>, Violation> {
        let partition = self.batch(append_id).partition;
        ensure(Self::BATCHES, offset > previous_offset.unwrap_or(-1), || {
            format!("{append_id:?} got the offset {offset}, after {previous_offset:?} on its connection")
        })?;
        if self.claim(partition, Claim::End(offset as u64 + 1), Self::BATCHES, "an acknowledgement").is_none()
        {
            return Ok(None);
        }
        let label = self.logs[&partition].records[offset as usize].label;
        ensure(Self::BATCHES, (label.append_id, label.part) == (append_id, 0), || {
            format!("{append_id:?} was acknowledged at offset {offset} of {partition:?}, which has {label:?}")
        })
        .map(Some)
    }

    /// Checks a response which says that one attempt has not stored a batch.
    pub(crate) fn check_rejected(&mut self, append_id: AppendId, code: i16) -> CheckResult {
        let batch = self.batch(append_id);
        batch.attempts -= 1;
        batch.check_copies(append_id).map_err(|violation| Violation {
            message: format!("after the error {code}, {}", violation.message),
            ..violation
        })
    }

    /// Whether a session of the batch's producer may have expired. The partition then no longer knows its sequence.
    pub(crate) fn may_have_lost_session(&mut self, append_id: AppendId) -> bool {
        let partition = self.batch(append_id).partition;
        let log = &self.logs[&partition];
        let producer = log.producers.get(&append_id.client).copied().unwrap_or_default();
        producer.has_lost_session || producer.session.is_some_and(|(_, expires_at)| expires_at <= log.time)
    }

    // Consumers. `oldest` is a view of the partition that the response must not lag behind.

    /// Checks the start offset in a response.
    pub(crate) fn check_start(
        &mut self,
        partition: TopicPartition,
        start: u64,
        oldest: LogView,
    ) -> Result<Option<()>, Violation> {
        ensure(Self::FETCHES, start >= oldest.start, || {
            format!("a broker reports that {partition:?} starts at {start}, but it had {oldest:?} before")
        })?;
        Ok(self.claim(partition, Claim::Start(start), Self::FETCHES, "a start offset"))
    }

    /// Checks the end offset in a response.
    pub(crate) fn check_end(
        &mut self,
        partition: TopicPartition,
        end: u64,
        oldest: LogView,
    ) -> Result<Option<()>, Violation> {
        ensure(Self::FETCHES, end >= oldest.end, || {
            format!("a broker reports that {partition:?} ends at {end}, but it had {oldest:?} before")
        })?;
        Ok(self.claim(partition, Claim::End(end), Self::FETCHES, "an end offset"))
    }

    /// Checks the offset and timestamp that a lookup has found for the first record from `min_ms` on, or without `min_ms`
    /// for the first record with the highest timestamp. It may miss only records that are no longer in the log.
    pub(crate) fn check_lookup(
        &mut self,
        partition: TopicPartition,
        min_ms: Option<i64>,
        found: Option<(u64, i64)>,
        oldest: LogView,
    ) -> Result<Option<()>, Violation> {
        let context = || format!("a lookup of the timestamp {min_ms:?} that finds {found:?}");
        if let Some((offset, timestamp_ms)) = found {
            if self.claim(partition, Claim::End(offset + 1), Self::FETCHES, &context()).is_none() {
                return Ok(None);
            }
            let log = &self.logs[&partition];
            let record = KafkaRecord { timestamp_ms, ..KafkaRecord::of(log.records[offset as usize].label) };
            log.check_returned(offset, &record, oldest, &context)?;
            ensure(Self::FETCHES, offset >= oldest.start && Some(timestamp_ms) >= min_ms, || {
                format!("{} returns a record that is trimmed or too old: {oldest:?}", context())
            })?;
            self.events.push(event::FOUND_BY_TIME);
        }
        let log = &self.logs[&partition];
        let is_better = |offset: u64| {
            let timestamp_ms = KafkaRecord::of(log.records[offset as usize].label).timestamp_ms;
            match min_ms {
                Some(min_ms) => timestamp_ms >= min_ms && found.is_none_or(|found| offset < found.0),
                None => found.is_none_or(|found| (timestamp_ms, found.0) > (found.1, offset)),
            }
        };
        let is_missed =
            |offset: &u64| is_better(*offset) && log.check_skipped(*offset, &String::new).is_err();
        Ok(match (log.start..oldest.end).rfind(is_missed) {
            Some(missed) => self.claim(partition, Claim::Start(missed + 1), Self::FETCHES, &context()),
            None => Some(()),
        })
    }

    /// Checks that an offset is out of range.
    pub(crate) fn check_out_of_range(&mut self, partition: TopicPartition, offset: u64) {
        self.claim(partition, Claim::OutOfRange(offset), Self::FETCHES, "OFFSET_OUT_OF_RANGE");
    }

    /// Checks the batches of a fetch. `offsets` reaches from the requested offset to the reported end, which has been
    /// checked. Returns the offset at which the consumer continues.
    pub(crate) fn check_fetched(
        &mut self,
        partition: TopicPartition,
        offsets: Range<u64>,
        bytes: &[u8],
        oldest: LogView,
    ) -> Result<u64, Violation> {
        let context = || format!("a fetch of {offsets:?} from {partition:?}");
        let Some(batches) = kafka_batch::decode_all(bytes) else {
            return violated(Self::FETCHES, format!("{} returns a malformed batch", context()));
        };
        let log = &self.logs[&partition];
        let mut position = offsets.start;
        for (number, batch) in batches.iter().enumerate() {
            // Only the first batch may begin before the requested offset.
            let continues =
                batch.offsets.start == position || number == 0 && batch.offsets.contains(&position);
            ensure(Self::FETCHES, continues && batch.offsets.end <= offsets.end, || {
                format!("{} continues at {position} with the batch {:?}", context(), batch.offsets)
            })?;
            let mut records = batch.records.iter().skip_while(|(offset, _)| *offset < position).peekable();
            for offset in position..batch.offsets.end {
                match records.next_if(|(record_offset, _)| *record_offset == offset) {
                    Some((_, record)) => log.check_returned(offset, record, oldest, &context)?,
                    None => self.events.push(log.check_skipped(offset, &context)?),
                }
            }
            ensure(Self::FETCHES, records.next().is_none(), || format!("{} returns {batch:?}", context()))?;
            position = batch.offsets.end;
        }
        Ok(position)
    }
}

impl SentBatch {
    fn check_copies(&self, append_id: AppendId) -> CheckResult {
        ensure(TopicChecker::REJECTIONS, self.copies <= self.attempts, || {
            format!("{append_id:?} has more copies in the log than attempts that were not rejected: {self:?}")
        })
    }
}

impl Log {
    fn compacted_end(&self) -> u64 {
        self.cycles.last().map_or(0, |(set, _)| set.end)
    }

    fn append(&mut self, entry: &CommittedEntry) {
        for label in entry.user_records.iter().filter_map(|record| record.label) {
            let offset = self.records.len() as u64;
            if let Some(previous) = self.newest_by_key.insert(KafkaRecord::of(label).key, offset) {
                self.records[previous as usize].superseded_by = Some(offset);
            }
            self.records.push(StoredRecord { label, superseded_by: None });
        }
    }

    /// Checks that an idempotent producer's batch follows its previous one, which rules out duplicates and gaps. Only
    /// after its session has expired may the log repeat batches.
    fn check_order(
        &mut self,
        append_id: AppendId,
        order: BatchOrder,
        entry: &CommittedEntry,
        commits: &Commits,
    ) -> CheckResult {
        if order == BatchOrder::Any {
            return Ok(());
        }
        let producer = self.producers.entry(append_id.client).or_default();
        let session = entry.session.map_or(0, |(session, _)| session);
        let has_expired =
            producer.session.is_some_and(|(old, expires_at)| old != session && expires_at <= entry.timestamp);
        let number = append_id.number;
        let is_in_order = number == producer.last_number + 1
            || order == BatchOrder::BeginsEpoch && number > producer.last_number
            || has_expired && number <= producer.highest_number + 1;
        ensure(TopicChecker::BATCHES, is_in_order, || {
            format!("{append_id:?} is at offset {} in session {session}, after {producer:?}", entry.offset)
        })?;
        // Word 2 of the entry that opens a session is its idle timeout.
        let timeout_ms = commits.get(self.id, session).map_or(u64::MAX, |opening| opening.extension[2]);
        *producer = StoredProducer {
            last_number: number,
            highest_number: producer.highest_number.max(number),
            session: Some((session, entry.timestamp.saturating_add(timeout_ms))),
            has_lost_session: producer.has_lost_session || has_expired,
        };
        Ok(())
    }

    /// Checks that a fetched record is the committed one, and that no cycle should have removed it. A superseded record
    /// that stays would revive its key when the key's tombstone expires.
    fn check_returned(
        &self,
        offset: u64,
        record: &KafkaRecord,
        oldest: LogView,
        context: &dyn Fn() -> String,
    ) -> CheckResult {
        let stored = &self.records[offset as usize];
        ensure(TopicChecker::FETCHES, *record == KafkaRecord::of(stored.label), || {
            format!("{} returns {record:?} at offset {offset}, where the log has {stored:?}", context())
        })?;
        ensure(
            TopicChecker::KEYS,
            stored.superseded_by.is_none_or(|newer| newer >= oldest.compacted_end),
            || {
                format!(
                    "{} returns {stored:?} at offset {offset}, although the log had {oldest:?}",
                    context()
                )
            },
        )
    }

    /// Checks that a cycle was allowed to drop a record. Returns the event that names the reason.
    fn check_skipped(&self, offset: u64, context: &dyn Fn() -> String) -> Result<&'static str, Violation> {
        let stored = &self.records[offset as usize];
        let Some(retention_ms) = self.tombstone_retention_ms else {
            return violated(TopicChecker::FETCHES, format!("{} skips the offset {offset}", context()));
        };
        if stored.superseded_by.is_some_and(|newer| newer < self.compacted_end()) {
            return Ok(event::SUPERSEDED);
        }
        // A tombstone survives its first cycle, and its retention begins at the end of that cycle.
        let first_cycle = self.cycles.partition_point(|(set, _)| set.end <= offset);
        let expires_at =
            self.cycles.get(first_cycle).map_or(u64::MAX, |(_, ended_at)| ended_at + retention_ms);
        let has_expired =
            self.cycles.iter().skip(first_cycle + 1).any(|(_, ended_at)| *ended_at >= expires_at);
        let record = KafkaRecord::of(stored.label);
        ensure(TopicChecker::KEYS, record.value.is_none() && has_expired, || {
            format!("{} skips {record:?} at offset {offset}: {stored:?}, cycles {:?}", context(), self.cycles)
        })?;
        Ok(event::EXPIRED)
    }
}
