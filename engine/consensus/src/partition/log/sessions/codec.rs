//! Encodes the session table for snapshots and checkpoints. `docs/internals/formats/snapshot.md` specifies the fields.
//!
//! A request's *digest* is its checksum, record count and offset.

use super::fences::Fences;
use super::keys::{INVALID, SessionKeys, put_key, take_key};
use super::session::{RequestDigest, Session, SessionEnd};
use super::timestamps::TimestampIndex;
use super::{RETRY_WINDOW, SequenceRange, Sessions};
use crate::codec::{DecodeError, NumberReader, put_u64};
use crate::raft::log::index_set::IndexSet;
use core::num::NonZeroU32;
use std::collections::VecDeque;
use tidelog_types::{Index, Offset, ReplicatedMs, SessionId, SessionKey, SessionTerms};

/// The encoded size of an empty table.
pub(super) const TABLE_BYTES: usize = 8 * 4;
/// The encoded size of a timestamp with its index.
pub(super) const TIMESTAMP_BYTES: usize = 8 * 2;
/// The encoded size of an open session with one timestamp and no cached results.
pub(super) const SESSION_BYTES: usize = 8 * 9 + TIMESTAMP_BYTES;
/// The additional encoded size of a session that a writer acquisition opened.
pub(super) const ACQUISITION_BYTES: usize = 8 * 2;
/// The maximum encoded size of a request's cached result: a sequence range of its own, and its digest.
pub(super) const RESULT_BYTES: usize = 8 * 4;

/// Appends the index and the count of each sequence range. Sequence numbers that belong to unknown entries are written
/// as a range with index 0.
fn put_ranges(out: &mut Vec<u8>, session: &Session) {
    let mut next_sequence = session.last_pruned + 1;
    let mut ranges = Vec::new();
    for range in &session.ranges {
        ranges.extend((range.sequence > next_sequence).then(|| [0, range.sequence - next_sequence]));
        ranges.push([range.index, range.count]);
        next_sequence = range.end();
    }
    put_u64(out, ranges.len() as u64);
    ranges.into_iter().flatten().for_each(|number| put_u64(out, number));
}

fn put_timestamps(out: &mut Vec<u8>, timestamps: impl ExactSizeIterator<Item = (Index, ReplicatedMs)>) {
    put_u64(out, timestamps.len() as u64);
    for (index, timestamp) in timestamps {
        put_u64(out, index.0);
        put_u64(out, timestamp.0);
    }
}

/// Decodes the timestamps of entries `first ..= last`.
fn take_timestamps(
    input: &mut NumberReader<'_>,
    first: u64,
    last: Index,
) -> Result<TimestampIndex, DecodeError> {
    let mut previous: Option<(u64, u64)> = None;
    (0..input.count(TIMESTAMP_BYTES)?)
        .map(|_| {
            let index = input.number()?;
            let timestamp = input.number()?;
            let is_ascending = previous.is_none_or(|(previous_index, previous_timestamp)| {
                previous_index < index && previous_timestamp < timestamp
            });
            previous = Some((index, timestamp));
            let is_valid = is_ascending && index >= first && index <= last.0;
            if is_valid { Ok((Index(index), ReplicatedMs(timestamp))) } else { Err(INVALID) }
        })
        .collect()
}

impl Sessions {
    /// Appends the encoded table to `out`. The set of unknown entries is not included.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        self.encode_after(0, out);
    }

    /// Like `encode`, but leaves out the oldest `skipped_timestamps` timestamps of the log.
    pub(super) fn encode_after(&self, skipped_timestamps: usize, out: &mut Vec<u8>) {
        let mut ids: Vec<SessionId> = self.sessions.keys().copied().collect();
        ids.sort_unstable();
        put_u64(out, self.pruned_to.0);
        put_timestamps(out, self.timestamps.iter().skip(skipped_timestamps));
        put_u64(out, ids.len() as u64);
        for id in ids {
            let Some(session) = self.sessions.get(&id) else { continue };
            put_u64(out, id.0);
            // 0: the entry that opened the session is unknown; 1: ordinary session; 2: writer acquisition.
            let open_kind = u64::from(session.key.is_some()) + u64::from(session.acquisition.is_some());
            // 0: not ended; 1: closed; 2: evicted.
            let end_kind = session.ended_by.map_or(0, |ending| 1 + u64::from(ending.is_eviction));
            put_u64(out, open_kind | end_kind << 8 | session.terms.to_word() << 16);
            put_key(out, session.key.unwrap_or(SessionKey(0)));
            put_u64(out, session.expiry_ms);
            if let Some((token, end)) = session.acquisition {
                put_u64(out, token);
                put_u64(out, end.0);
            }
            session.ended_by.iter().for_each(|ending| put_u64(out, ending.index.0));
            put_timestamps(out, session.uses.iter());
            put_u64(out, session.last_pruned);
            put_ranges(out, session);
            put_u64(out, session.digests.len() as u64);
            for digest in &session.digests {
                put_u64(
                    out,
                    digest.map_or(0, |digest| u64::from(digest.count.get()) << 32 | u64::from(digest.tag)),
                );
                put_u64(out, digest.map_or(0, |digest| digest.offset.0));
            }
        }
        // Flags for the optional sections: bit 0 for the fencing tokens, and bit 1 for the retired session keys.
        put_u64(out, u64::from(!self.fences.is_empty()) | u64::from(self.keys.has_retired()) << 1);
        if !self.fences.is_empty() {
            self.fences.encode(out);
        }
        if self.keys.has_retired() {
            self.keys.encode(out);
        }
    }

    /// Decodes the table of a log that ends at `last`, and whose unknown entries are `unknown`.
    ///
    /// # Errors
    /// If the bytes are not a valid table for such a log.
    pub(crate) fn decode(
        input: &mut NumberReader<'_>,
        last: Index,
        unknown: IndexSet,
    ) -> Result<Sessions, DecodeError> {
        let mut table = Sessions { pruned_to: Index(input.number()?), unknown, ..Sessions::default() };
        // A log that starts at a snapshot point may not yet have all entries that the table covers.
        let last = last.max(table.pruned_to);
        table.timestamps = take_timestamps(input, 1, last)?;
        let mut previous_id = 0;
        const SESSION_BYTES_MIN: usize = 48;
        for _ in 0..input.count(SESSION_BYTES_MIN)? {
            let id = input.number()?;
            let flags = input.number()?;
            let key = take_key(input)?;
            // `encode_after` lists the values of both kinds.
            let open_kind = flags & 0xff;
            let end_kind = flags >> 8 & 0xff;
            let terms = SessionTerms::from_word(flags >> 16).ok_or(INVALID)?;
            let mut session = Session { key: (open_kind > 0).then_some(key), terms, ..Session::default() };
            session.expiry_ms = input.number()?;
            if open_kind == 2 {
                session.acquisition = Some((input.number()?, Offset(input.number()?)));
            }
            if end_kind > 0 {
                let index = Index(input.number()?);
                if end_kind > 2 || index.0 <= id || index > last {
                    return Err(INVALID);
                }
                session.ended_by = Some(SessionEnd { index, is_eviction: end_kind == 2 });
            }
            session.uses = take_timestamps(input, id, last)?;
            session.last_pruned = input.number()?;
            session.ranges = table.take_ranges(input, id, session.last_pruned, last)?;
            session.digests = take_digests(input, session.next_sequence() - 1 - session.last_pruned)?;
            let was_opened = session.key.is_some() || table.unknown.contains(Index(id));
            // A session that expires has been used at least once, by the entry that opened it.
            let has_last_use = session.uses.last().is_some() || session.expiry_ms == 0;
            if id <= previous_id || id > last.0 || open_kind > 2 || !was_opened || !has_last_use {
                return Err(INVALID);
            }
            previous_id = id;
            table.sessions.insert(SessionId(id), session);
        }
        let section_flags @ 0..4 = input.number()? else { return Err(INVALID) };
        if section_flags & 1 != 0 {
            table.fences = Fences::decode(input, last)?.into();
        }
        if section_flags & 2 != 0 {
            table.keys = SessionKeys::decode(input)?.into();
        }
        table.rebuild_key_map();
        if table.find_key_conflict().is_some() { Err(INVALID) } else { Ok(table) }
    }

    /// Decodes the output of `put_ranges` for the session `id`.
    fn take_ranges(
        &self,
        input: &mut NumberReader<'_>,
        id: u64,
        last_pruned: u64,
        last: Index,
    ) -> Result<VecDeque<SequenceRange>, DecodeError> {
        let is_fully_known = self.unknown.is_empty();
        let mut ranges = VecDeque::new();
        // The sequence number and the index that follow the previous range.
        let mut end = (last_pruned.checked_add(1).ok_or(INVALID)?, id.checked_add(1).ok_or(INVALID)?);
        const RANGE_BYTES: usize = 16;
        for _ in 0..input.count(RANGE_BYTES)? {
            let range = SequenceRange { sequence: end.0, index: input.number()?, count: input.number()? };
            let range_end = (range.sequence.checked_add(range.count), range.index.checked_add(range.count));
            let (Some(sequence), Some(index)) = range_end else { return Err(INVALID) };
            if range.index == 0 && !is_fully_known {
                end.0 = sequence;
                continue;
            }
            if range.count == 0 || range.index < end.1 || index - 1 > last.0 {
                return Err(INVALID);
            }
            end = (sequence, index);
            ranges.push_back(range);
        }
        Ok(ranges)
    }
}

fn take_digests(
    input: &mut NumberReader<'_>,
    retained_requests: u64,
) -> Result<VecDeque<Option<RequestDigest>>, DecodeError> {
    const DIGEST_BYTES: usize = 16;
    let count = input.count(DIGEST_BYTES)?;
    // The bound is the number of retained requests, because uncommitted requests may exceed `RETRY_WINDOW`.
    if count as u64 > retained_requests {
        return Err(INVALID);
    }
    (0..count)
        .map(|_| {
            let [count_and_tag, offset] = input.numbers()?;
            let low_half = |word: u64| u32::try_from(word & u64::from(u32::MAX)).unwrap_or(0);
            match NonZeroU32::new(low_half(count_and_tag >> 32)) {
                Some(count) => {
                    Ok(Some(RequestDigest { tag: low_half(count_and_tag), count, offset: Offset(offset) }))
                }
                None if count_and_tag == 0 && offset == 0 => Ok(None),
                None => Err(INVALID),
            }
        })
        .collect()
}

const _: () = assert!(RETRY_WINDOW > 0);
