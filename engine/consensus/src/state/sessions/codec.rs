//! The table as bytes, in snapshots and checkpoints; `docs/formats/snapshot.md` has the fields.

use super::fences::Fences;
use super::keys::SessionKeys;
use super::session::{RequestDigest, Session, SessionEnd};
use super::times::TimestampIndex;
use super::{RETRIES_KEPT, SequenceRun, Sessions};
use crate::codec::{DecodeError, NumberReader, put};
use crate::state::index_set::IndexSet;
use core::num::NonZeroU32;
use std::collections::VecDeque;
use tidelog_types::{Index, Offset, ReplicatedMs, SessionId, SessionKey, SessionTerms};

pub(super) const WRONG: DecodeError = DecodeError::Contradiction("sessions");

/// Bytes of an empty table.
pub(super) const TABLE_BYTES: usize = 8 * 4;
/// Bytes of a timestamp with its index.
pub(super) const TIME_BYTES: usize = 8 * 2;
/// Bytes of an open session with one timestamp and no answers.
pub(super) const SESSION_BYTES: usize = 8 * 9 + TIME_BYTES;
/// The further bytes of a take-over's session.
pub(super) const TAKE_OVER_BYTES: usize = 8 * 2;
/// The most bytes of an answer: a run of its own, and its summary.
pub(super) const ANSWER_BYTES: usize = 8 * 4;

pub(super) fn put_key(out: &mut Vec<u8>, key: SessionKey) {
    out.extend_from_slice(&key.0.to_le_bytes());
}

pub(super) fn take_key(input: &mut NumberReader<'_>) -> Result<SessionKey, DecodeError> {
    Ok(SessionKey(u128::from(input.number()?) | u128::from(input.number()?) << 64))
}

/// Appends the index and the count of each run. Sequences that unknown entries hold are a run with the index 0.
fn put_runs(out: &mut Vec<u8>, session: &Session) {
    let (mut next, mut runs) = (session.forgotten + 1, Vec::new());
    for run in &session.runs {
        runs.extend((run.sequence > next).then(|| [0, run.sequence - next]));
        runs.push([run.index, run.count]);
        next = run.end();
    }
    put(out, runs.len() as u64);
    runs.into_iter().flatten().for_each(|number| put(out, number));
}

fn put_times(out: &mut Vec<u8>, times: &TimestampIndex) {
    put(out, times.iter().len() as u64);
    for (index, timestamp) in times.iter() {
        put(out, index.0);
        put(out, timestamp.0);
    }
}

/// Decodes the timestamps of entries `first ..= last`.
fn times(input: &mut NumberReader<'_>, first: u64, last: Index) -> Result<TimestampIndex, DecodeError> {
    let mut before: Option<(u64, u64)> = None;
    (0..input.count(16)?)
        .map(|_| {
            let (index, timestamp) = (input.number()?, input.number()?);
            let rises = before.is_none_or(|(i, s)| i < index && s < timestamp);
            before = Some((index, timestamp));
            let fits = rises && index >= first && index <= last.0;
            if fits { Ok((Index(index), ReplicatedMs(timestamp))) } else { Err(WRONG) }
        })
        .collect()
}

impl Sessions {
    /// Appends the table's bytes. The unknown entries are not among them.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let mut ids: Vec<SessionId> = self.sessions.keys().copied().collect();
        ids.sort_unstable();
        put(out, self.forgotten.0);
        put_times(out, &self.time);
        put(out, ids.len() as u64);
        for id in ids {
            let Some(session) = self.sessions.get(&id) else { continue };
            put(out, id.0);
            let keyed = u64::from(session.key.is_some()) + u64::from(session.take_over.is_some());
            let ended = session.ending.map_or(0, |ending| 1 + u64::from(ending.is_eviction));
            put(out, keyed | ended << 8 | session.terms.to_number() << 16);
            put_key(out, session.key.unwrap_or(SessionKey(0)));
            put(out, session.expiry_ms);
            if let Some((token, end)) = session.take_over {
                put(out, token);
                put(out, end.0);
            }
            session.ending.iter().for_each(|ending| put(out, ending.index.0));
            put_times(out, &session.used);
            put(out, session.forgotten);
            put_runs(out, session);
            put(out, session.sums.len() as u64);
            for sum in &session.sums {
                put(out, sum.map_or(0, |sum| u64::from(sum.count.get()) << 32 | u64::from(sum.tag)));
                put(out, sum.map_or(0, |sum| sum.offset.0));
            }
        }
        put(out, u64::from(!self.fences.is_empty()) | u64::from(self.keys.has_retired()) << 1);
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
    /// If the bytes are not such a table.
    pub(crate) fn decode(
        input: &mut NumberReader<'_>,
        last: Index,
        unknown: IndexSet,
    ) -> Result<Sessions, DecodeError> {
        let mut table = Sessions { forgotten: Index(input.number()?), unknown, ..Sessions::default() };
        // A log that began after a base may end before the entries that the base covers.
        let last = last.max(table.forgotten);
        table.time = times(input, 1, last)?;
        let mut before = 0;
        for _ in 0..input.count(48)? {
            let id = input.number()?;
            let (flags, key) = (input.number()?, take_key(input)?);
            let (keyed, ended) = (flags & 0xff, flags >> 8 & 0xff);
            let terms = SessionTerms::from_number(flags >> 16).ok_or(WRONG)?;
            let mut session = Session { key: (keyed > 0).then_some(key), terms, ..Session::default() };
            session.expiry_ms = input.number()?;
            if keyed == 2 {
                session.take_over = Some((input.number()?, Offset(input.number()?)));
            }
            if ended > 0 {
                let index = Index(input.number()?);
                if ended > 2 || index.0 <= id || index > last {
                    return Err(WRONG);
                }
                session.ending = Some(SessionEnd { index, is_eviction: ended == 2 });
            }
            session.used = times(input, id, last)?;
            session.forgotten = input.number()?;
            session.runs = table.runs(input, id, session.forgotten, last)?;
            session.sums = sums(input, session.next() - 1 - session.forgotten)?;
            let opened = session.key.is_some() || table.unknown.contains(Index(id));
            // A session that expires has at least one use: its opening.
            let used = session.used.last().is_some() || session.expiry_ms == 0;
            if id <= before || id > last.0 || keyed > 2 || !opened || !used {
                return Err(WRONG);
            }
            before = id;
            table.sessions.insert(SessionId(id), session);
        }
        let parts @ 0..4 = input.number()? else { return Err(WRONG) };
        if parts & 1 != 0 {
            table.fences = Fences::decode(input, last)?.into();
        }
        if parts & 2 != 0 {
            table.keys = SessionKeys::decode(input)?.into();
        }
        table.find_keys();
        if table.contradicted_key().is_some() { Err(WRONG) } else { Ok(table) }
    }

    fn runs(
        &self,
        input: &mut NumberReader<'_>,
        id: u64,
        forgotten: u64,
        last: Index,
    ) -> Result<VecDeque<SequenceRun>, DecodeError> {
        let strict = self.unknown.is_empty();
        let mut runs = VecDeque::new();
        // The sequence and the index that follow the previous run.
        let mut end = (forgotten.checked_add(1).ok_or(WRONG)?, id.checked_add(1).ok_or(WRONG)?);
        for _ in 0..input.count(16)? {
            let run = SequenceRun { sequence: end.0, index: input.number()?, count: input.number()? };
            let behind = (run.sequence.checked_add(run.count), run.index.checked_add(run.count));
            let (Some(sequence), Some(index)) = behind else { return Err(WRONG) };
            if run.index == 0 && !strict {
                end.0 = sequence;
                continue;
            }
            if run.count == 0 || run.index < end.1 || index - 1 > last.0 {
                return Err(WRONG);
            }
            end = (sequence, index);
            runs.push_back(run);
        }
        Ok(runs)
    }
}

fn sums(input: &mut NumberReader<'_>, kept: u64) -> Result<VecDeque<Option<RequestDigest>>, DecodeError> {
    let count = input.count(16)?;
    // Uncommitted requests may exceed the number that is kept in the end.
    if count as u64 > kept {
        return Err(WRONG);
    }
    (0..count)
        .map(|_| {
            let [sum, offset] = input.numbers()?;
            let half = |half: u64| u32::try_from(half & u64::from(u32::MAX)).unwrap_or(0);
            match NonZeroU32::new(half(sum >> 32)) {
                Some(count) => Ok(Some(RequestDigest { tag: half(sum), count, offset: Offset(offset) })),
                None if sum == 0 && offset == 0 => Ok(None),
                None => Err(WRONG),
            }
        })
        .collect()
}

const _: () = assert!(RETRIES_KEPT > 0);
