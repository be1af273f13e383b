//! One session: its key, when it was used last, and where its sequences are.

use super::times::TimestampIndex;
use super::{RETRIES_KEPT, SequenceRun};
use core::num::NonZeroU32;
use std::collections::VecDeque;
use tidelog_types::{
    BatchHead, Control, EntryMeta, Index, KeyKind, Offset, ReplicatedMs, SessionKey, SessionTerms,
};

/// The checksum and the offsets of a request, with which its retries are compared and answered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RequestDigest {
    /// The payload's checksum, or a Kafka producer's number of the first record.
    pub(crate) tag: u32,
    pub(crate) count: NonZeroU32,
    pub(crate) offset: Offset,
}

impl RequestDigest {
    pub(super) fn of(entry: &EntryMeta) -> RequestDigest {
        let count = NonZeroU32::new(entry.batch.count).unwrap_or(NonZeroU32::MIN);
        let tag =
            if entry.batch.format == BatchHead::KAFKA { entry.producer_sequence } else { entry.payload_crc };
        RequestDigest { tag, count, offset: entry.offset }
    }
}

/// The time beyond its session's expiry for which a repeated take-over is recognised.
const TAKE_OVER_KNOWN_MS: u64 = 3_600_000;

/// The entry that has closed or evicted a session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct SessionEnd {
    pub(super) index: Index,
    pub(super) is_eviction: bool,
}

/// A session of the table.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Session {
    /// The session's key, or `None` if its opening entry is unknown.
    pub(super) key: Option<SessionKey>,
    /// The idle time-out in milliseconds. It is 0 if the session never expires, or if the time-out is unknown.
    pub(super) expiry_ms: u64,
    /// The token and the log's end at the take-over that opened the session, if one did.
    pub(super) take_over: Option<(u64, Offset)>,
    pub(super) terms: SessionTerms,
    pub(super) ending: Option<SessionEnd>,
    /// The entries that opened and used it.
    pub(super) used: TimestampIndex,
    /// The highest sequence whose index was forgotten.
    pub(super) forgotten: u64,
    /// Ascending by sequence and index. Sequences after `forgotten` have no gaps, except for unknown entries.
    pub(super) runs: VecDeque<SequenceRun>,
    /// The summaries of the newest sequences, where known. The last one belongs to the last sequence.
    pub(super) sums: VecDeque<Option<RequestDigest>>,
}

impl Session {
    /// Records the entry that opened the session.
    pub(super) fn open(&mut self, (key, expiry_ms): (SessionKey, u64), entry: &EntryMeta) {
        (self.key, self.expiry_ms) = (Some(key), expiry_ms);
        match entry.control {
            Control::TakeOver { token, window, .. } => {
                (self.take_over, self.terms) = (Some((token, entry.offset)), SessionTerms::random(window))
            }
            Control::Session { terms, .. } => self.terms = terms,
            _ => {}
        }
        self.used.note(entry.position.index, entry.timestamp);
    }

    /// The sequence that is admitted next, as far as known.
    #[inline(always)]
    pub(super) fn next(&self) -> u64 {
        self.runs.back().map_or(self.forgotten + 1, SequenceRun::end)
    }

    /// Returns the time at which the session expires unless it is used again.
    pub(super) fn expires_at(&self) -> Option<ReplicatedMs> {
        let used = self.used.last().filter(|_| self.expiry_ms > 0)?;
        Some(ReplicatedMs(used.0.saturating_add(self.expiry_ms)))
    }

    /// Whether the session has expired at time `at`, unless it is used before.
    pub(super) fn is_expired(&self, at: ReplicatedMs) -> bool {
        self.expires_at().is_some_and(|end| end <= at)
    }

    /// Whether the session has neither ended nor expired at time `at`.
    pub(super) fn is_open(&self, at: ReplicatedMs) -> bool {
        self.ending.is_none() && !self.is_expired(at)
    }

    /// Returns the time until which the key must open nothing once this session is over, if there is one.
    pub(super) fn key_retired_until(&self) -> Option<ReplicatedMs> {
        let expiry = self.expires_at().unwrap_or(ReplicatedMs(u64::MAX));
        if self.take_over.is_some() {
            return Some(ReplicatedMs(expiry.0.saturating_add(TAKE_OVER_KNOWN_MS)));
        }
        let is_evicted = self.ending.is_some_and(|ending| ending.is_eviction);
        (is_evicted && self.terms.key != KeyKind::Random && !self.is_producer()).then_some(expiry)
    }

    pub(super) fn is_producer(&self) -> bool {
        self.terms.key == KeyKind::Producer
    }

    /// The entry of the newest request.
    pub(super) fn last_request(&self) -> Option<Index> {
        self.runs.back().map(|run| Index(run.last_index()))
    }

    /// Returns the sequence after the last one that is forgotten, or lies at or before `index`.
    pub(super) fn next_as_of(&self, index: Index) -> u64 {
        let after = self.runs.partition_point(|run| run.index <= index.0);
        let run = after.checked_sub(1).and_then(|at| self.runs.get(at));
        run.map_or(self.forgotten + 1, |run| run.sequence + run.count.min(index.0 - run.index + 1))
    }

    /// Whether the opening entry and all kept sequences are known.
    pub(super) fn is_dense(&self) -> bool {
        let mut next = self.forgotten + 1;
        self.key.is_some()
            && self.runs.iter().all(|run| core::mem::replace(&mut next, run.end()) == run.sequence)
    }

    /// Returns the index of a sequence's entry.
    pub(super) fn place(&self, sequence: u64) -> Option<Index> {
        let after = self.runs.partition_point(|run| run.sequence <= sequence);
        let run = after.checked_sub(1).and_then(|at| self.runs.get(at))?;
        (sequence < run.end()).then(|| Index(run.index + (sequence - run.sequence)))
    }

    /// Returns the place of a sequence's summary in `sums`.
    fn sum_at(&self, sequence: u64) -> Option<usize> {
        let behind = self.next().checked_sub(sequence)?;
        self.sums.len().checked_sub(usize::try_from(behind).ok()?)
    }

    /// The first sequence in `sums`.
    pub(super) fn first_sum(&self) -> u64 {
        self.next() - self.sums.len() as u64
    }

    /// The summary of a sequence, if it is known.
    pub(super) fn sum(&self, sequence: u64) -> Option<RequestDigest> {
        self.sums.get(self.sum_at(sequence)?).copied().flatten()
    }

    /// Sets the summary of a sequence that is in the log.
    pub(super) fn set_sum(&mut self, sequence: u64, sum: RequestDigest) {
        if let Some(at) = self.sum_at(sequence)
            && let Some(known) = self.sums.get_mut(at)
        {
            *known = Some(sum);
        }
    }

    /// Adds `count` sequences with unknown summaries.
    pub(super) fn skip_sums(&mut self, count: u64) {
        match usize::try_from(count) {
            Ok(count) if count < RETRIES_KEPT => self.sums.extend(core::iter::repeat_n(None, count)),
            _ => self.sums.clear(),
        }
    }

    /// Appends `sequence` at `index`. It is the next sequence, or a later one if the log has unknown entries.
    #[inline(always)]
    pub(super) fn push(&mut self, sequence: u64, index: u64, sum: RequestDigest) {
        if let skipped @ 1.. = sequence - self.next() {
            self.skip_sums(skipped);
        }
        self.sums.push_back(Some(sum));
        match self.runs.back_mut() {
            Some(run) if run.last_index() + 1 == index && run.end() == sequence => run.count += 1,
            _ => self.runs.push_back(SequenceRun { sequence, index, count: 1 }),
        }
    }

    /// Undoes all entries above `keep`.
    pub(super) fn truncate(&mut self, keep: Index) {
        let before = self.next();
        while let Some(run) = self.runs.back_mut().filter(|run| run.last_index() > keep.0) {
            if run.index > keep.0 {
                self.runs.pop_back();
            } else {
                run.count = keep.0 - run.index + 1;
            }
        }
        let gone = usize::try_from(before - self.next()).unwrap_or(usize::MAX);
        self.sums.truncate(self.sums.len().saturating_sub(gone));
        self.used.truncate(keep);
        self.ending.take_if(|ending| ending.index > keep);
    }

    /// Forgets the sequences below `first`, which must be committed. Returns the index of the last one forgotten.
    pub(super) fn forget_below(&mut self, first: u64) -> Index {
        let mut last = Index::ZERO;
        while let Some(run) = self.runs.front_mut().filter(|run| run.sequence < first) {
            let drop = run.count.min(first - run.sequence);
            (run.sequence, run.index, run.count) = (run.sequence + drop, run.index + drop, run.count - drop);
            self.forgotten = run.sequence - 1;
            last = Index(run.index - 1);
            if run.count == 0 {
                self.runs.pop_front();
            }
        }
        let kept = usize::try_from(self.next() - 1 - self.forgotten).unwrap_or(usize::MAX);
        self.sums.drain(..self.sums.len().saturating_sub(kept));
        self.sums.shrink_to(4 * self.sums.len());
        self.runs.shrink_to(4 * self.runs.len());
        last
    }

    /// Forgets the oldest sequences beyond the limits, as far as they are committed. Returns the index of the last one
    /// forgotten.
    #[inline(always)]
    pub(super) fn trim(&mut self, runs_max: usize, high_water: Index) -> Index {
        let (mut last, newest) = (Index::ZERO, self.next() - 1);
        while self.runs.len() > runs_max || newest - self.forgotten > RETRIES_KEPT as u64 {
            let kept = newest - self.forgotten;
            let runs = self.runs.len();
            let Some(run) = self.runs.front_mut().filter(|run| run.index <= high_water.0) else { break };
            let settled = run.count.min(high_water.0 - run.index + 1);
            let unknown = run.sequence - 1 - self.forgotten;
            let over = kept.saturating_sub(RETRIES_KEPT as u64).saturating_sub(unknown);
            let drop = if runs > runs_max && settled == run.count { settled } else { over.min(settled) };
            if drop == 0 {
                break;
            }
            (run.sequence, run.index, run.count) = (run.sequence + drop, run.index + drop, run.count - drop);
            self.forgotten = run.sequence - 1;
            last = Index(run.index - 1);
            if run.count == 0 {
                self.runs.pop_front();
            }
        }
        while self.sums.len() as u64 > newest - self.forgotten {
            self.sums.pop_front();
        }
        last
    }
}
