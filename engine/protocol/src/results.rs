//! The results that a state machine has returned for the records of an append.
//!
//! They have one encoding, which a node's cache, its response and the caller's futures share. Each record has a
//! little-endian `u16`, which is either the length of the result that follows or the complement of the code of a
//! [`NoResultReason`].

use bytes::{Bytes, BytesMut};
use std::ops::Range;
use tidelog_types::limits::{RECORDS_MAX, RESULT_BYTES_MAX, RESULTS_BYTES_MAX};

const PREFIX_BYTES: usize = size_of::<u16>();
/// The maximum size of the encoded results of one entry.
pub(crate) const ENCODED_BYTES_MAX: usize = RESULTS_BYTES_MAX + RECORDS_MAX as usize * PREFIX_BYTES;

const _: () =
    assert!(RESULT_BYTES_MAX + NoResultReason::ALL.len() <= u16::MAX as usize, "no length looks like a code");

/// The error for an appended record whose result is not available. **The record is in the log**, and every replica of
/// a state machine applies it once, so do not append it again.
///
/// The message gives the cause: the result exceeds 32 KiB, the node had no memory for it, or the leader has changed
/// and no longer has it. If you need to know the effect of the record, query the state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{message}")]
pub struct NoResult {
    was_applied: bool,
    message: &'static str,
}

impl NoResult {
    /// Whether the leader has applied the record. If not, the partition has no state machine, or its state machine
    /// applies the record later, before it answers a linearizable query.
    pub const fn was_applied(&self) -> bool {
        self.was_applied
    }

    /// Returns the error for a record that was applied, with this message.
    #[doc(hidden)]
    pub const fn of_applied(message: &'static str) -> NoResult {
        NoResult { was_applied: true, message }
    }
}

impl From<NoResultReason> for NoResult {
    fn from(reason: NoResultReason) -> NoResult {
        let unapplied = |message| NoResult { was_applied: false, message };
        match reason {
            NoResultReason::NoStateMachine => {
                unapplied("the record is in the log, but has no result: the partition has no state machine")
            }
            NoResultReason::NotApplied => unapplied(
                "the record is in the log, but its leader could not apply it: query the state for its effect",
            ),
            NoResultReason::TooLarge => NoResult::of_applied(
                "the record was applied, but its result exceeds 32 KiB: fetch it in smaller parts with queries",
            ),
            NoResultReason::NoMemory => NoResult::of_applied(
                "the record was applied, but the node had no memory for its result: reduce the number of records in flight",
            ),
            NoResultReason::Evicted => NoResult::of_applied(
                "the record was applied earlier, and its result is no longer cached: query the state for its effect",
            ),
        }
    }
}

/// The cause of a [`NoResult`], as the wire protocol and the writer distinguish it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum NoResultReason {
    /// The partition has no state machine.
    NoStateMachine = 0,
    /// The result is larger than 32 KiB.
    TooLarge = 1,
    /// The leader could not apply the record because it was deposed or its state machine has stopped. A retry in the
    /// same session may return the result; a `Writer` has already tried that.
    NotApplied = 2,
    /// The client's unread responses use up its share of the node's memory, in which case a retry in the same session
    /// may return the result. Or the results from one call of the state machine exceed 32 MiB.
    NoMemory = 3,
    /// The request is a retry, and the leader no longer has the result. Each shard caches the newest 16 MiB of results
    /// in memory. After a restart, the cache only holds the results of entries that the shard has applied again.
    Evicted = 4,
}

impl NoResultReason {
    /// All variants, in the order of their wire codes.
    pub(crate) const ALL: [NoResultReason; 5] = [
        NoResultReason::NoStateMachine,
        NoResultReason::TooLarge,
        NoResultReason::NotApplied,
        NoResultReason::NoMemory,
        NoResultReason::Evicted,
    ];
}

/// The results of consecutive records, or the one reason why none of them has a result.
///
/// # Examples
/// ```
/// use tidelog_protocol::{NoResultReason, RecordResults};
/// let mut results = RecordResults::from_iter([Ok(&b"first"[..]), Err(NoResultReason::TooLarge)]);
/// assert_eq!(results.take_first(1).last(), Ok("first".into()));
/// assert_eq!(results.last(), Err(NoResultReason::TooLarge));
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecordResults(Result<Bytes, NoResultReason>);

impl RecordResults {
    /// Returns the results of any number of records that have no result for this reason.
    #[inline]
    pub const fn missing(reason: NoResultReason) -> RecordResults {
        RecordResults(Err(reason))
    }

    /// Validates the encoded results of `count` records.
    pub(crate) fn decode(encoded: &[u8], count: u32) -> Option<RecordResults> {
        let end = (0..count).try_fold(0, |start, _| Some(parse(encoded, start)?.1))?;
        (end == encoded.len()).then(|| RecordResults(Ok(Bytes::copy_from_slice(encoded))))
    }

    /// The encoded results, or the reason why all of them are missing.
    ///
    /// # Errors
    /// If the results are [missing](Self::missing).
    #[inline]
    pub fn encoded(&self) -> Result<&[u8], NoResultReason> {
        self.0.as_deref().map_err(|reason| *reason)
    }

    /// Returns a copy that uses the next free bytes of `block`.
    #[must_use]
    pub fn copy_to(&self, block: &mut BytesMut) -> RecordResults {
        RecordResults(self.encoded().map(|encoded| {
            block.extend_from_slice(encoded);
            block.split().freeze()
        }))
    }

    /// Removes and returns the results of the first `count` records.
    #[inline]
    pub fn take_first(&mut self, count: u64) -> RecordResults {
        match &mut self.0 {
            Ok(encoded) => RecordResults(Ok(split_after(encoded, count))),
            Err(reason) => RecordResults::missing(*reason),
        }
    }

    /// Returns the result of the last record.
    ///
    /// # Errors
    /// If that record has no result.
    #[inline]
    pub fn last(&self) -> Result<Bytes, NoResultReason> {
        let encoded = self.0.as_ref().map_err(|reason| *reason)?;
        let (result, end) = walk(encoded).last().unwrap_or((Ok(0), 0));
        result.map(|len| encoded.slice(end - len..end))
    }
}

impl<'a> FromIterator<Result<&'a [u8], NoResultReason>> for RecordResults {
    /// Encodes one result for each record. A result above 32 KiB becomes [`NoResultReason::TooLarge`].
    fn from_iter<I: IntoIterator<Item = Result<&'a [u8], NoResultReason>>>(results: I) -> RecordResults {
        let mut encoded = Vec::new();
        results.into_iter().for_each(|result| encode(result, &mut encoded));
        RecordResults(Ok(encoded.into()))
    }
}

/// Collects the results of consecutive records, which may be set in any order.
///
/// Each result is encoded when it is set. Results that were set in order are therefore adjacent, unless they are empty
/// or missing, and are copied together.
#[derive(Debug, Default)]
pub struct ResultBuffer {
    /// The range of each record's result in `encoded`.
    ranges: Vec<Range<u32>>,
    /// The [`SHARED_RESULTS`], followed by the results that were set.
    encoded: Vec<u8>,
    /// The total length of the results that were set, without their prefixes.
    result_bytes: usize,
}

/// The results that have no bytes. A [`ResultBuffer`] stores them once, and records share them.
const SHARED_RESULTS: [Result<&[u8], NoResultReason>; 3] =
    [Ok(&[]), Err(NoResultReason::TooLarge), Err(NoResultReason::NoMemory)];
/// The ranges of the `SHARED_RESULTS` in a buffer.
const EMPTY: Range<u32> = 0..2;
const TOO_LARGE: Range<u32> = 2..4;
const NO_MEMORY: Range<u32> = 4..6;
/// The memory that a [`ResultBuffer`] keeps when it is reset.
const RETAINED_BYTES: usize = 256 << 10;

impl ResultBuffer {
    /// Starts again with `count` records, whose results are empty.
    #[inline]
    pub fn reset(&mut self, count: usize) {
        self.result_bytes = 0;
        self.ranges.clear();
        self.ranges.resize(count, EMPTY);
        self.encoded.truncate(NO_MEMORY.end as usize);
        self.encoded.shrink_to(RETAINED_BYTES);
        if self.encoded.is_empty() {
            // Most results are about as long as a number.
            self.encoded.reserve((SHARED_RESULTS.len() + count) * (PREFIX_BYTES + size_of::<u64>()));
            SHARED_RESULTS.into_iter().for_each(|result| encode(result, &mut self.encoded));
        }
    }

    /// Sets the result of the record at `index`, if there is such a record. A result above 32 KiB becomes
    /// [`NoResultReason::TooLarge`], and one that would take the buffer above 32 MiB becomes
    /// [`NoResultReason::NoMemory`].
    #[inline]
    pub fn set(&mut self, index: usize, result: &[u8]) {
        let Some(range) = self.ranges.get_mut(index) else { return };
        *range = if result.is_empty() {
            EMPTY
        } else if result.len() > RESULT_BYTES_MAX {
            TOO_LARGE
        } else if self.result_bytes + result.len() > RESULTS_BYTES_MAX {
            NO_MEMORY
        } else {
            let start = self.encoded.len();
            self.result_bytes += result.len();
            encode(Ok(result), &mut self.encoded);
            start as u32..self.encoded.len() as u32 // the prefixes at most triple `RESULTS_BYTES_MAX`
        };
    }

    /// Returns the result of the record at `index`, if there is such a record and it has a result.
    pub fn get(&self, index: usize) -> Option<&[u8]> {
        let (result, end) = parse(&self.encoded, self.ranges.get(index)?.start as usize)?;
        Some(&self.encoded[end - result.ok()?..end])
    }

    /// Returns the results of these records, or `None` if one of the records does not exist.
    pub fn results(&self, indexes: Range<usize>) -> Option<RecordResults> {
        let ranges = self.ranges.get(indexes)?;
        // The result cache counts the length, so no spare capacity may remain.
        let mut encoded = Vec::with_capacity(ranges.iter().map(Range::len).sum());
        for run in ranges.chunk_by(|range, next| range.end == next.start) {
            encoded.extend_from_slice(&self.encoded[run[0].start as usize..run[run.len() - 1].end as usize]);
        }
        Some(RecordResults(Ok(encoded.into())))
    }
}

/// [`RecordResults`] from which the result of any record can be taken in constant time.
#[derive(Debug)]
pub struct IndexedResults {
    results: RecordResults,
    /// The position after each record's result in the encoding.
    ends: Vec<u32>,
}

impl IndexedResults {
    /// Indexes the results.
    #[inline]
    pub fn new(results: RecordResults) -> IndexedResults {
        // An end is at most `ENCODED_BYTES_MAX`.
        let ends = results.encoded().map(|encoded| walk(encoded).map(|(_, end)| end as u32).collect());
        IndexedResults { results, ends: ends.unwrap_or_default() }
    }

    /// Returns the result of the record at `index`.
    ///
    /// # Panics
    /// If there are fewer results.
    #[inline]
    pub fn get(&self, index: usize) -> RecordResults {
        let end_of = |index: usize| self.ends[index] as usize;
        let range = || index.checked_sub(1).map_or(0, end_of)..end_of(index);
        RecordResults(self.results.0.as_ref().map(|encoded| encoded.slice(range())).map_err(|reason| *reason))
    }
}

/// Appends the encoding of a result. A result above 32 KiB becomes [`NoResultReason::TooLarge`].
#[inline]
fn encode(result: Result<&[u8], NoResultReason>, encoded: &mut Vec<u8>) {
    let (prefix, bytes) = match result {
        Ok(bytes) if bytes.len() <= RESULT_BYTES_MAX => (bytes.len() as u16, bytes),
        Ok(_) => (!(NoResultReason::TooLarge as u16), &[][..]),
        Err(reason) => (!(reason as u16), &[][..]),
    };
    encoded.extend_from_slice(&prefix.to_le_bytes());
    encoded.extend_from_slice(bytes);
}

/// The length of a result or the reason why it is missing, and the position after it.
type ParsedResult = (Result<usize, NoResultReason>, usize);

/// Parses the result at `start`. Returns `None` at the end of `encoded`, or if the result is invalid.
#[inline]
fn parse(encoded: &[u8], start: usize) -> Option<ParsedResult> {
    let prefix = u16::from_le_bytes(*encoded.get(start..)?.first_chunk()?);
    let result = match usize::from(prefix) {
        len @ ..=RESULT_BYTES_MAX => Ok(len),
        _ => Err(*NoResultReason::ALL.get(usize::from(!prefix))?),
    };
    let end = start + PREFIX_BYTES + result.unwrap_or(0);
    (end <= encoded.len()).then_some((result, end))
}

#[inline]
fn walk(encoded: &[u8]) -> impl Iterator<Item = ParsedResult> {
    std::iter::successors(parse(encoded, 0), |(_, end)| parse(encoded, *end))
}

/// Removes and returns the first `count` results.
fn split_after(encoded: &mut Bytes, count: u64) -> Bytes {
    let end = (0..count).zip(walk(encoded)).last().map_or(0, |(_, (_, end))| end);
    encoded.split_to(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONGEST: &[u8] = &[7; RESULT_BYTES_MAX];
    const SAMPLE: [Result<&[u8], NoResultReason>; 4] =
        [Ok(b""), Err(NoResultReason::NoMemory), Ok(LONGEST), Ok(b"last")];

    #[test]
    fn each_record_gets_its_own_result_in_order_and_by_index() {
        let mut results = RecordResults::from_iter(SAMPLE);
        let indexed = IndexedResults::new(results.clone());
        assert_eq!(results.last().unwrap(), "last");
        for (index, expected) in SAMPLE.into_iter().enumerate() {
            assert_eq!(indexed.get(index).last(), expected.map(Bytes::from));
            assert_eq!(results.take_first(1).last(), expected.map(Bytes::from));
        }
    }

    #[test]
    fn buffer_encodes_results_by_index_in_whichever_order_they_were_set() {
        let mut buffer = ResultBuffer::default();
        let too_long = [7; RESULT_BYTES_MAX + 1];
        let expected: [Result<&[u8], NoResultReason>; 5] =
            [Ok(b"a"), Ok(b"bb"), Ok(b""), Err(NoResultReason::TooLarge), Ok(b"last")];
        for order in [[0, 1, 3, 4], [4, 3, 1, 0], [1, 4, 0, 3]] {
            buffer.reset(expected.len());
            buffer.set(4, b"replaced");
            order.into_iter().for_each(|index| buffer.set(index, expected[index].unwrap_or(&too_long)));
            for start in 0..expected.len() {
                let encoded = RecordResults::from_iter(expected[start..].iter().copied());
                assert_eq!(buffer.results(start..expected.len()), Some(encoded));
                assert_eq!(buffer.get(start), expected[start].ok());
            }
        }
        assert!(buffer.results(0..6).is_none() && buffer.get(5).is_none());
    }

    #[test]
    fn decoding_rejects_wrong_count_truncation_and_unknown_code() {
        let results = RecordResults::from_iter(SAMPLE);
        let encoded = results.encoded().unwrap();
        assert_eq!(
            [3, 4, 5].map(|count| RecordResults::decode(encoded, count).is_some()),
            [false, true, false]
        );
        assert_eq!(RecordResults::decode(&encoded[..encoded.len() - 1], 4), None);
        assert_eq!(RecordResults::decode(&(!5u16).to_le_bytes(), 1), None);
    }
}
