//! Checks the answers to clients (invariants 7, 12, 14, 27). An acknowledged append is committed once, at the index
//! that the client was told. Positions respect real time. A read shows only committed entries. A linearizable read
//! shows all entries that were acknowledged before it began. A read with a token shows the token's entry. Any other
//! read shows the entries that were acknowledged longer ago than its staleness, by true time. The result of an append
//! is that of its own entry.

use super::commit::{Commits, CommittedEntry};
use super::ledger::appends;
use super::violation::{Verdict, broken, ensure};
use crate::log_history::LogHistory;
use crate::payload::AppendId;
use crate::platter::{self, Record, kind};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidelog::Appended;
use tidelog::internal::request::{Bounds, Page, Records, Start};
use tidelog_types::limits::RESULT_BYTES_MAX;
use tidelog_types::{AppendOptions, At, Era, Fence, Offset, Offsets, ResourceId};

/// An append that a client is waiting for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AwaitedAppend {
    pub(crate) partition: u64,
    pub(crate) ident: AppendId,
    pub(crate) session: Option<(u64, u64)>,
    pub(crate) expected: Option<At>,
    pub(crate) fence: Option<Fence>,
    /// The highest index acknowledged to any client when the append was first submitted.
    pub(crate) floor: u64,
    /// The true time of the first submission.
    pub(crate) asked_ns: u64,
}

impl AwaitedAppend {
    /// A plain append.
    pub(crate) fn plain(partition: u64, ident: AppendId, history: &HistoryChecker) -> AwaitedAppend {
        let (floor, asked_ns) = (history.floor(partition), history.now);
        AwaitedAppend { partition, ident, session: None, expected: None, fence: None, floor, asked_ns }
    }

    /// Gives some appends an expected log end (the highest acknowledged one), a fence, or both. Some of the fencing
    /// tokens are stale.
    pub(crate) fn draw_conditions(&mut self, history: &HistoryChecker) {
        let (luck, floor) = (self.ident.random, self.floor);
        let old = u64::from(luck / 32 % 8 == 0);
        let fence = Fence {
            resource: ResourceId::own(1 + luck / 8 % 3),
            token: (2 + floor / 64).saturating_sub(old),
        };
        let era = history.newest(self.partition).map(|(_, generation)| Era(generation >> 16));
        let end =
            At { offset: Offset(history.end(self.partition)), era: era.filter(|_| luck / 256 % 2 == 0) };
        self.expected = (luck % 8 < 2).then_some(end);
        self.fence = (1..4).contains(&(luck % 8)).then_some(fence);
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
    /// The offset after the last record wanted.
    pub(crate) to: Option<Offset>,
    /// The highest index that the read must reflect, given its consistency level.
    pub(crate) floor: u64,
    /// The true time at which the read was submitted.
    pub(crate) asked_ns: u64,
    /// Whether the read's consistency level promises linearizability.
    pub(crate) linearizable: bool,
}

/// The maximum drift of node clocks in parts per million, unless the profile has `wild_clocks`.
const DRIFT_PPM: u64 = 500;

/// The number of operations with each outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Outcomes {
    pub(crate) acked: u64,
    pub(crate) unknown: u64,
    pub(crate) refused: u64,
    pub(crate) reads: u64,
    /// Appends that were acknowledged with a result.
    pub(crate) results: u64,
    /// Appends that were acknowledged without a result, although the state machine returns one that may be sent.
    pub(crate) without_result: u64,
}

/// All clients' histories.
#[derive(Debug, Default)]
pub(crate) struct HistoryChecker {
    /// Whether partitions have state machines.
    machines: bool,
    /// The first of the nodes that run none nevertheless.
    plain_from: Option<u64>,
    /// The partitions and generations that such nodes have led. They pack appends until they hear of a state machine.
    led_plainly: BTreeSet<(u64, u64)>,
    /// The maximum clock drift in parts per million.
    drift_ppm: u64,
    /// The true time.
    pub(crate) now: u64,
    /// Each rise of the highest acknowledged index, as (time, index, generation), by partition.
    highest: BTreeMap<u64, Vec<(u64, u64, u64)>>,
    /// The offset after the highest acknowledged record, by partition.
    ends: BTreeMap<u64, u64>,
    acked: BTreeMap<(u64, AppendId), (u64, u64)>,
    /// Session ids by (partition, key).
    sessions: BTreeMap<(u64, u128), u64>,
    pub(crate) outcomes: Outcomes,
    /// The appends and linearizable reads of each partition, for the external linearizability checker.
    logs: BTreeMap<u64, LogHistory>,
}

impl HistoryChecker {
    pub(crate) fn new(machines: bool, plain_from: Option<u64>, wild_clocks: Option<u64>) -> HistoryChecker {
        let drift_ppm = wild_clocks.unwrap_or(DRIFT_PPM);
        HistoryChecker { machines, plain_from, drift_ppm, ..HistoryChecker::default() }
    }

    pub(crate) fn note_leader(&mut self, node: u64, partition: u64, generation: u64) {
        if self.plain_from.is_some_and(|first| node >= first) {
            self.led_plainly.insert((partition, generation));
        }
    }

    /// Highest index acknowledged so far.
    pub(crate) fn floor(&self, partition: u64) -> u64 {
        self.newest(partition).map_or(0, |(index, _)| index)
    }

    /// The offset after the highest record acknowledged so far.
    pub(crate) fn end(&self, partition: u64) -> u64 {
        self.ends.get(&partition).copied().unwrap_or(0)
    }

    /// Returns the index and generation of the highest acknowledged entry.
    pub(crate) fn newest(&self, partition: u64) -> Option<(u64, u64)> {
        self.highest.get(&partition)?.last().map(|(_, index, generation)| (*index, *generation))
    }

    /// Returns the highest index that was acknowledged more than `ns` ago, allowing for clock drift.
    pub(crate) fn floor_before(&self, partition: u64, ns: u64) -> u64 {
        self.floor_at(partition, self.now, ns)
    }

    /// Like `floor_before`, but measured from the time `now`.
    fn floor_at(&self, partition: u64, now: u64, ns: u64) -> u64 {
        let Some(highest) = self.highest.get(&partition) else { return 0 };
        // A staleness is measured by two clocks, which may drift in opposite directions.
        let drift = ns / 1_000_000 * 2 * self.drift_ppm + 1000;
        let since = now.saturating_sub(ns.saturating_add(drift));
        let before = highest.partition_point(|(at, ..)| *at < since);
        before.checked_sub(1).and_then(|last| highest.get(last)).map_or(0, |(_, index, _)| *index)
    }

    /// Checks the acknowledgement of an append.
    pub(crate) fn acked(
        &mut self,
        append: &AwaitedAppend,
        done: &Appended,
        commits: &mut Commits,
    ) -> Verdict {
        self.outcomes.acked += 1;
        let (index, generation) = (done.index.0, done.generation.0);
        let AwaitedAppend { partition, ident, session, expected, fence, floor, asked_ns } = append;
        let here =
            || format!("partition {partition}: {ident:?} (session {session:?}) was acknowledged at {index}");
        commits.shown(*partition, index, generation, &here)?;
        let entry = commits.get(*partition, index);
        let committed = || entry.into_iter().flat_map(|entry| appends(&entry.pieces));
        ensure(7, committed().any(|it| it == *ident), || {
            format!("{}; committed there is {:?}", here(), Vec::from_iter(committed()))
        })?;
        let (Offsets { start, end }, entry_end) = (done.offsets, entry.map_or(0, |entry| entry.end));
        // Only a plain append of one record may share its entry.
        let has_machine = self.machines && !self.led_plainly.contains(&(*partition, generation));
        let may_share = !has_machine && session.is_none() && expected.is_none() && fence.is_none();
        let is_packed = |entry: &CommittedEntry| {
            let piece = start.0.checked_sub(entry.offset).and_then(|at| entry.pieces.get(at as usize));
            let label = piece.and_then(|piece| piece.label).map(|label| (label.ident, label.parts));
            may_share && end == start.next() && label == Some((*ident, 1))
        };
        let is_alone =
            |entry: &CommittedEntry| (entry.offset, entry.end, committed().count()) == (start.0, end.0, 1);
        ensure(40, entry.is_some_and(|entry| is_alone(entry) || is_packed(entry)), || {
            format!("{} with the offsets {start}..{end}; committed there is {entry:?}", here())
        })?;
        ensure(30, expected.is_none_or(|expected| expected.offset == start), || {
            format!("{}, at offset {start}, and was to follow {expected:?}", here())
        })?;
        let kept = commits.get(*partition, index).and_then(|entry| entry.fence);
        ensure(13, kept == *fence, || format!("{} with {kept:?} instead of {fence:?}", here()))?;
        if let Some(before) = self.acked.insert((*partition, *ident), (index, generation)) {
            ensure(12, before == (index, generation), || {
                format!("{} and before that at {before:?}", here())
            })?;
        } else if committed().count() > 1 {
            self.logs.entry(*partition).or_default().packed(*asked_ns, self.now, index);
        } else {
            self.logs.entry(*partition).or_default().appended(*asked_ns, self.now, index);
        }
        ensure(7, index > *floor, || {
            format!("{}, though {floor} was acknowledged before it was submitted", here())
        })?;
        self.raise(*partition, index, generation, entry_end);
        let expected = self.result(*partition, index, commits);
        match (done.result.as_ref().ok(), expected) {
            (Some(told), expected) => {
                self.outcomes.results += 1;
                ensure(27, expected.as_deref() == Some(told), || {
                    let start = |bytes: &[u8]| (bytes.len(), bytes.get(..4).map(<[u8]>::to_vec));
                    format!(
                        "{} with the result {:?}; its own is {:?} (length and first bytes)",
                        here(),
                        start(told),
                        expected.as_deref().map(start)
                    )
                })
            }
            (None, Some(_)) => {
                self.outcomes.without_result += 1;
                Ok(())
            }
            (None, None) => Ok(()),
        }
    }

    fn raise(&mut self, partition: u64, index: u64, generation: u64, end: u64) {
        if index > self.floor(partition) {
            self.highest.entry(partition).or_default().push((self.now, index, generation));
            self.ends.insert(partition, end);
        }
    }

    /// Checks the offsets that a `Writer` reports for a batch. Its entry may hold other batches too.
    pub(crate) fn written(&mut self, append: &AwaitedAppend, offsets: Offsets, commits: &Commits) -> Verdict {
        self.outcomes.acked += 1;
        let AwaitedAppend { partition, ident, expected, floor, .. } = *append;
        let here = || format!("partition {partition}: {ident:?} was acknowledged with the offsets {offsets}");
        let Some((index, entry, first)) = commits.record(partition, offsets.start.0) else {
            let decided =
                commits.decided(partition).any(|entry| appends(&entry.pieces).any(|it| it == ident));
            return ensure(7, decided, || format!("{}, and is not committed", here()));
        };
        let label = first.label.map(|label| (label.ident, label.part, u64::from(label.parts)));
        ensure(40, label == Some((ident, 0, offsets.len())), || {
            format!("{}; committed there is {first:?}", here())
        })?;
        ensure(30, expected.is_none_or(|expected| expected.offset == offsets.start), || {
            format!("{}, and was to follow {expected:?}", here())
        })?;
        ensure(7, index > floor, || format!("{} in entry {index}; {floor} was acknowledged before", here()))?;
        self.acked.insert((partition, ident), (index, entry.generation));
        self.raise(partition, index, entry.generation, entry.end);
        Ok(())
    }

    /// Checks that a reader is told of no start that the log does not have.
    pub(crate) fn begins_at(&self, partition: u64, first: u64, commits: &Commits) -> Verdict {
        ensure(42, commits.is_trimmed_to(partition, first), || {
            format!(
                "partition {partition}: a client is told that the records below {first} are removed; committed is {:?}",
                commits.state(partition)
            )
        })
    }

    /// Checks the extent that an answer reports. The answer must reflect the entry `floor`.
    pub(crate) fn extends(&self, partition: u64, floor: u64, bounds: Bounds, commits: &Commits) -> Verdict {
        let here = || format!("partition {partition}: a client is told of {bounds:?}");
        self.begins_at(partition, bounds.start.0, commits)?;
        let (end, least) = (bounds.end.0, commits.end_at(partition, floor));
        ensure(14, end >= least, || format!("{}, and must see the records below {least}", here()))?;
        // A replica behind a base may know of a start inside a batch that it does not have yet.
        ensure(40, end == bounds.start.0 || commits.proves(partition, |(_, at, _)| at == end), || {
            format!("{}; no committed entry ends there", here())
        })?;
        ensure(43, !bounds.sealed || commits.is_sealed_at(partition, end), || {
            format!("{}; no such seal is committed", here())
        })
    }

    /// Returns the result that the appender of a committed entry must get, or `None` if there is no result that may be
    /// sent.
    pub(crate) fn result(&self, partition: u64, index: u64, commits: &Commits) -> Option<Vec<u8>> {
        let entry = commits.get(partition, index).filter(|_| self.machines)?;
        let mut result = Vec::new();
        crate::machine::result_of(entry.state, &mut result);
        (result.len() <= RESULT_BYTES_MAX).then_some(result)
    }

    /// Checks a session that was opened or found under a key. A session expires when it is unused for `expiry_ms`; its
    /// key may then name a new one.
    pub(crate) fn opened(
        &mut self,
        partition: u64,
        key: u128,
        session: u64,
        generation: u64,
        commits: &mut Commits,
        expiry_ms: u64,
    ) -> Verdict {
        let known = *self.sessions.entry((partition, key)).or_insert(session);
        commits.shown(partition, session, generation, &|| {
            format!("partition {partition}: session {session} was opened")
        })?;
        if known != session {
            // An answer about the older one may arrive late.
            let (older, newer) = (known.min(session), known.max(session));
            let unused = commits.unused(partition, older, newer);
            ensure(12, unused.is_some_and(|ms| ms >= expiry_ms), || {
                format!(
                    "partition {partition}: session key {key:x} is session {older}, and then {newer}, after {unused:?} ms"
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

    /// Checks the answer to a read.
    pub(crate) fn read(&mut self, read: &AwaitedRead, answer: &Records, commits: &mut Commits) -> Verdict {
        let AwaitedRead { partition, from, floor, .. } = read;
        let (high_water, bytes) = (answer.high_water.0, answer.records.concat());
        let here = || format!("partition {partition}: a read from {from:?} that reflects {floor}");
        let records: Vec<Record> = match platter::records(&bytes) {
            Ok(records) => records,
            Err(why) => return broken(3, format!("{} gave bytes that are no records: {why}", here())),
        };
        let mut expected = records.first().map_or(0, |first| first.index);
        if let Some(last) = records.last() {
            commits.shown(*partition, last.index, last.generation, &here)?;
        }
        for record in &records {
            let committed = commits.get(*partition, record.index);
            let same = record.index == expected
                && committed.is_some_and(|e| e.generation == record.generation && e.hash == record.hash);
            ensure(5, same, || {
                format!(
                    "{} gave entry {} of generation {}, expected is {expected}: {committed:?}",
                    here(),
                    record.index,
                    record.generation
                )
            })?;
            expected += 1;
        }
        ensure(5, expected <= high_water + 1, || {
            format!("{} went up to {expected} above the mark {high_water}", here())
        })?;
        self.outcomes.reads += 1;
        match Page::try_from(answer) {
            Ok(page) => self.page(read, &page, commits),
            Err(why) => broken(5, format!("{} gave {}: {why}", here(), answer.offsets)),
        }
    }

    /// Checks the decoded answer to a read: it has the committed records from the place that was asked for, without gaps.
    pub(crate) fn page(&mut self, read: &AwaitedRead, page: &Page, commits: &mut Commits) -> Verdict {
        let AwaitedRead { partition, from, to, floor, .. } = *read;
        self.reflects(read, page.high_water.0, page.staleness)?;
        page.records.iter().try_for_each(|record| commits.delivered(partition, record))?;
        let Page { next: At { offset: next, .. }, bounds, .. } = *page;
        self.extends(partition, floor, bounds, commits)?;
        let first = page.records.first().map_or(next, |record| record.offset);
        let here = || {
            format!(
                "partition {partition}: a read from {from:?} to {to:?} gave {first}..{next} of {bounds:?}"
            )
        };
        let stamp = |offset: u64| commits.record(partition, offset).map(|(_, entry, _)| entry.timestamp);
        let is_cut = page.records.is_empty() && to.is_some_and(|to| to <= next);
        let begins = match from {
            Start::At(at) => first == at.offset,
            // The answer may have been read before a later start was committed, or after it.
            Start::First => first <= bounds.start || self.begins_at(partition, first.0, commits).is_ok(),
            Start::End => first.0 >= commits.end_at(partition, floor),
            Start::Time(time) => {
                let skips = first > bounds.start && stamp(first.0 - 1).is_some_and(|before| before >= time.0);
                (!skips || self.begins_at(partition, first.0, commits).is_ok())
                    && page.records.first().is_none_or(|record| record.timestamp >= time)
            }
        };
        ensure(14, begins || is_cut, || {
            let times = [first.0.checked_sub(1), Some(first.0)].map(|offset| stamp(offset?));
            format!("{}: it begins elsewhere. The timestamps before and at its start are {times:?}", here())
        })?;
        let consecutive = page.records.iter().map(|record| record.offset.0).eq(first.0..next.0);
        let ends = page.records.is_empty() || next <= bounds.end.min(to.unwrap_or(next));
        ensure(40, consecutive && ends, || format!("{}: it has a gap, or goes too far", here()))
    }

    /// Checks the high-water mark and the staleness that an answer reports.
    pub(crate) fn reflects(
        &mut self,
        read: &AwaitedRead,
        high_water: u64,
        staleness: Option<Duration>,
    ) -> Verdict {
        let AwaitedRead { partition, from, floor, asked_ns, linearizable, .. } = read;
        if *linearizable {
            self.logs.entry(*partition).or_default().read(*asked_ns, self.now, high_water);
        }
        ensure(14, high_water >= *floor, || {
            format!(
                "partition {partition}: a read from {from:?} saw a mark of {high_water}; it must reflect {floor}"
            )
        })?;
        let Some(staleness) = staleness else { return Ok(()) };
        // The answer was made after the read was submitted.
        let ns = u64::try_from(staleness.as_nanos()).unwrap_or(u64::MAX);
        let floor = self.floor_at(*partition, *asked_ns, ns);
        ensure(14, high_water >= floor, || {
            format!(
                "partition {partition}: a read from {from:?} saw a mark of {high_water}, and said that it misses nothing older than {staleness:?}; {floor} was acknowledged before that"
            )
        })
    }

    /// Checks that the appends and linearizable reads of each partition are linearizable.
    pub(crate) fn is_linearizable(&self) -> Verdict {
        self.logs.iter().try_for_each(|(partition, log)| {
            log.judge().or_else(|why| broken(14, format!("partition {partition}: {why}")))
        })
    }

    /// Checks at the end of a run that every acknowledged append is still at its acknowledged index.
    pub(crate) fn check_acked_present(&self, commits: &Commits) -> Verdict {
        for ((partition, ident), (index, _)) in &self.acked {
            let found = commits.find(*partition, ident);
            ensure(7, found == Some(*index), || {
                format!(
                    "partition {partition}: {ident:?} was acknowledged at {index} and is found at {found:?}"
                )
            })?;
        }
        Ok(())
    }
}
