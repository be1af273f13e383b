//! A single client session: its key, the time of its last use, and the log index of each of its requests.

use super::timestamps::TimestampIndex;
use super::{RETRY_WINDOW, SequenceRange};
use core::num::NonZeroU32;
use std::collections::VecDeque;
use tidelog_types::{
    BatchHead, Control, EntryMeta, Index, KeyKind, Offset, ReplicatedMs, SessionKey, SessionTerms,
};

/// The checksum and the offsets of a request, which are used to verify its retries and to respond to them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RequestDigest {
    /// The payload's checksum or, for a Kafka producer, the sequence number of the first record.
    pub(crate) tag: u32,
    /// The number of records.
    pub(crate) count: NonZeroU32,
    /// The offset of the first record.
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

/// How long a retried writer acquisition is still recognised after its session has expired.
const ACQUISITION_RETENTION_MS: u64 = 3_600_000;

/// The entry that closed or evicted a session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct SessionEnd {
    pub(super) index: Index,
    pub(super) is_eviction: bool,
}

/// A session in the table.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Session {
    /// The session's key, or `None` if the entry that opened the session is unknown.
    pub(super) key: Option<SessionKey>,
    /// The idle timeout in milliseconds, or 0 if the session never expires or its timeout is unknown.
    pub(super) expiry_ms: u64,
    /// If a writer acquisition opened the session, its fencing token and the log's end offset at that point.
    pub(super) acquisition: Option<(u64, Offset)>,
    /// What the client declared when it opened the session: the kind of its key, and its window of requests in flight.
    pub(super) terms: SessionTerms,
    pub(super) ended_by: Option<SessionEnd>,
    /// The timestamps of the entries that opened and used the session.
    pub(super) uses: TimestampIndex,
    /// The highest sequence number whose index was pruned.
    pub(super) last_pruned: u64,
    /// Ascending by sequence number and by index. The sequence numbers after `last_pruned` have no gaps, except for
    /// unknown entries.
    pub(super) ranges: VecDeque<SequenceRange>,
    /// The digests of the newest requests, where known. The last element belongs to the last sequence number.
    pub(super) digests: VecDeque<Option<RequestDigest>>,
}

impl Session {
    /// Records the entry that opened the session.
    pub(super) fn open(&mut self, (key, expiry_ms): (SessionKey, u64), entry: &EntryMeta) {
        (self.key, self.expiry_ms) = (Some(key), expiry_ms);
        match entry.control {
            Control::AcquireWriter { token, window, .. } => {
                (self.acquisition, self.terms) = (Some((token, entry.offset)), SessionTerms::random(window))
            }
            Control::Session { terms, .. } => self.terms = terms,
            _ => {}
        }
        self.uses.record(entry.position.index, entry.timestamp);
    }

    /// The next sequence number to admit, as far as the known entries show.
    #[inline]
    pub(super) fn next_sequence(&self) -> u64 {
        self.ranges.back().map_or(self.last_pruned + 1, SequenceRange::end)
    }

    /// Returns the time at which the session expires unless it is used again.
    pub(super) fn expires_at(&self) -> Option<ReplicatedMs> {
        let last_used = self.uses.last().filter(|_| self.expiry_ms > 0)?;
        Some(ReplicatedMs(last_used.0.saturating_add(self.expiry_ms)))
    }

    /// Whether the session will have expired at time `now`, unless it is used before then.
    pub(super) fn is_expired(&self, now: ReplicatedMs) -> bool {
        self.expires_at().is_some_and(|expiry| expiry <= now)
    }

    /// Whether the session has neither ended nor expired at time `now`.
    pub(super) fn is_open(&self, now: ReplicatedMs) -> bool {
        self.ended_by.is_none() && !self.is_expired(now)
    }

    /// Returns the time until which the key must not open a new session once this session is finished, or `None` if the
    /// key may be reused immediately. [`super::keys`] explains why keys are *retired* in this way.
    pub(super) fn key_retired_until(&self) -> Option<ReplicatedMs> {
        let expiry = self.expires_at().unwrap_or(ReplicatedMs(u64::MAX));
        self.acquisition.map(|_| ReplicatedMs(expiry.0.saturating_add(ACQUISITION_RETENTION_MS)))
    }

    pub(super) fn is_producer(&self) -> bool {
        self.terms.key == KeyKind::Producer
    }

    /// The index of the newest request.
    pub(super) fn last_request(&self) -> Option<Index> {
        self.ranges.back().map(|range| Index(range.last_index()))
    }

    /// Returns the next sequence number as of the entry `index`: the number after the last request that is pruned, or
    /// is at or before `index`.
    pub(super) fn next_sequence_as_of(&self, index: Index) -> u64 {
        let next_slot = self.ranges.partition_point(|range| range.index <= index.0);
        let range = next_slot.checked_sub(1).and_then(|i| self.ranges.get(i));
        range
            .map_or(self.last_pruned + 1, |range| range.sequence + range.count.min(index.0 - range.index + 1))
    }

    /// Whether the entry that opened the session and all retained requests are known.
    pub(super) fn is_complete(&self) -> bool {
        let mut expected_sequence = self.last_pruned + 1;
        self.key.is_some()
            && self
                .ranges
                .iter()
                .all(|range| core::mem::replace(&mut expected_sequence, range.end()) == range.sequence)
    }

    /// Returns the index of the entry with this sequence number.
    pub(super) fn index_of(&self, sequence: u64) -> Option<Index> {
        let next_slot = self.ranges.partition_point(|range| range.sequence <= sequence);
        let range = next_slot.checked_sub(1).and_then(|i| self.ranges.get(i))?;
        (sequence < range.end()).then(|| Index(range.index + (sequence - range.sequence)))
    }

    /// Returns the position of a request's digest in `digests`.
    fn digest_slot(&self, sequence: u64) -> Option<usize> {
        let distance_from_end = self.next_sequence().checked_sub(sequence)?;
        self.digests.len().checked_sub(usize::try_from(distance_from_end).ok()?)
    }

    /// The first sequence number that has a slot in `digests`.
    pub(super) fn first_digest_sequence(&self) -> u64 {
        self.next_sequence() - self.digests.len() as u64
    }

    /// Returns the digest of a request, if it is known.
    pub(super) fn digest(&self, sequence: u64) -> Option<RequestDigest> {
        self.digests.get(self.digest_slot(sequence)?).copied().flatten()
    }

    /// Sets the digest of a request that is in the log.
    pub(super) fn set_digest(&mut self, sequence: u64, digest: RequestDigest) {
        if let Some(i) = self.digest_slot(sequence)
            && let Some(slot) = self.digests.get_mut(i)
        {
            *slot = Some(digest);
        }
    }

    /// Appends `count` empty digest slots, for the sequence numbers of unknown entries.
    pub(super) fn skip_digests(&mut self, count: u64) {
        match usize::try_from(count) {
            Ok(count) if count < RETRY_WINDOW => self.digests.extend(core::iter::repeat_n(None, count)),
            _ => self.digests.clear(),
        }
    }

    /// Appends `sequence` at `index`. It is the next sequence number, or a later one if the log has unknown entries.
    #[inline]
    pub(super) fn push(&mut self, sequence: u64, index: u64, digest: RequestDigest) {
        if let skipped @ 1.. = sequence - self.next_sequence() {
            self.skip_digests(skipped);
        }
        self.digests.push_back(Some(digest));
        match self.ranges.back_mut() {
            Some(range) if range.last_index() + 1 == index && range.end() == sequence => range.count += 1,
            _ => self.ranges.push_back(SequenceRange { sequence, index, count: 1 }),
        }
    }

    /// Rolls back all entries above `keep`.
    pub(super) fn truncate(&mut self, keep: Index) {
        let next_sequence_before = self.next_sequence();
        while let Some(range) = self.ranges.back_mut().filter(|range| range.last_index() > keep.0) {
            if range.index > keep.0 {
                self.ranges.pop_back();
            } else {
                range.count = keep.0 - range.index + 1;
            }
        }
        let removed_count =
            usize::try_from(next_sequence_before - self.next_sequence()).unwrap_or(usize::MAX);
        self.digests.truncate(self.digests.len().saturating_sub(removed_count));
        self.uses.truncate(keep);
        self.ended_by.take_if(|ending| ending.index > keep);
    }

    /// Prunes the sequence numbers below `first`, which must be committed. Returns the index of the last pruned
    /// request.
    pub(super) fn prune_below(&mut self, first: u64) -> Index {
        let mut last_pruned_index = Index::ZERO;
        while let Some(range) = self.ranges.front_mut().filter(|range| range.sequence < first) {
            let prune_count = range.count.min(first - range.sequence);
            (range.sequence, range.index, range.count) =
                (range.sequence + prune_count, range.index + prune_count, range.count - prune_count);
            self.last_pruned = range.sequence - 1;
            last_pruned_index = Index(range.index - 1);
            if range.count == 0 {
                self.ranges.pop_front();
            }
        }
        let retained_count =
            usize::try_from(self.next_sequence() - 1 - self.last_pruned).unwrap_or(usize::MAX);
        self.digests.drain(..self.digests.len().saturating_sub(retained_count));
        self.digests.shrink_to(4 * self.digests.len());
        self.ranges.shrink_to(4 * self.ranges.len());
        last_pruned_index
    }

    /// Whether [`Self::prune_excess`] may have anything to prune, given the `newest_sequence` number.
    #[inline]
    pub(super) fn has_excess(&self, ranges_max: usize, newest_sequence: u64) -> bool {
        self.ranges.len() > ranges_max || newest_sequence - self.last_pruned > RETRY_WINDOW as u64
    }

    /// Prunes the oldest committed requests while the session has more than `ranges_max` ranges or [`RETRY_WINDOW`]
    /// requests. Returns the index of the last pruned request.
    #[inline]
    pub(super) fn prune_excess(&mut self, ranges_max: usize, high_water: Index) -> Index {
        let mut last_pruned_index = Index::ZERO;
        let newest_sequence = self.next_sequence() - 1;
        while self.has_excess(ranges_max, newest_sequence) {
            let retained_count = newest_sequence - self.last_pruned;
            let range_count = self.ranges.len();
            let Some(range) = self.ranges.front_mut().filter(|range| range.index <= high_water.0) else {
                break;
            };
            let committed_count = range.count.min(high_water.0 - range.index + 1);
            // The sequence numbers between `last_pruned` and this range belong to unknown entries. Pruning any part of
            // the range drops them too.
            let unknown_count = range.sequence - 1 - self.last_pruned;
            let excess_count =
                retained_count.saturating_sub(RETRY_WINDOW as u64).saturating_sub(unknown_count);
            let prune_count = if range_count > ranges_max && committed_count == range.count {
                committed_count
            } else {
                excess_count.min(committed_count)
            };
            if prune_count == 0 {
                break;
            }
            (range.sequence, range.index, range.count) =
                (range.sequence + prune_count, range.index + prune_count, range.count - prune_count);
            self.last_pruned = range.sequence - 1;
            last_pruned_index = Index(range.index - 1);
            if range.count == 0 {
                self.ranges.pop_front();
            }
        }
        while self.digests.len() as u64 > newest_sequence - self.last_pruned {
            self.digests.pop_front();
        }
        last_pruned_index
    }
}
