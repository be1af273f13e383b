//! The payload of a data entry: a batch of records.
//! `docs/internals/formats/record.md` describes the encoding.

use crate::limits::{KAFKA_RECORDS_MAX, RECORDS_MAX};

/// The format and the record count of a batch. Both are stored outside the payload, so a single record needs no
/// framing.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct BatchHead {
    /// [`Self::SINGLE`], [`Self::FRAMED`] or [`Self::KAFKA`].
    pub format: u8,
    /// The number of records, which is also the number of offsets that the entry occupies.
    pub count: u32,
}

/// The reason why a payload does not match its `BatchHead`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BatchError {
    /// The batch has no record, or more than [`RECORDS_MAX`].
    #[error("a batch must have 1 to {RECORDS_MAX} records, but this batch has {0}")]
    Count(u32),
    /// The format is unknown to this version, or is not allowed in an append.
    #[error("batch format {0} is unknown, or not allowed in an append")]
    Format(u8),
    /// The record lengths do not add up to the length of the payload.
    #[error("malformed batch: the lengths of its {0} records do not add up to the payload length")]
    Framing(u32),
}

impl BatchHead {
    /// Format: the payload is one record.
    pub const SINGLE: u8 = 0;
    /// Format: each record is prefixed with its length, as an unsigned LEB128 number.
    pub const FRAMED: u8 = 1;
    /// Format: a Kafka record batch without its first 21 bytes. It can hold keys and headers, and
    /// [`Self::records`] does not decode it.
    pub const KAFKA: u8 = 2;
    /// The `BatchHead` of an entry that is not a data entry.
    pub const NONE: BatchHead = BatchHead { format: Self::SINGLE, count: 0 };
    /// The `BatchHead` of a payload that is a single record.
    pub const ONE: BatchHead = BatchHead { format: Self::SINGLE, count: 1 };

    /// Returns the `BatchHead` for `count` records written by [`frame_record`].
    pub const fn framed(count: u32) -> BatchHead {
        BatchHead { format: Self::FRAMED, count }
    }

    /// Checks that `payload` has this format and record count, and returns the length of its largest record in bytes.
    ///
    /// # Errors
    /// If the format or the count is invalid, or the payload does not match them.
    #[inline]
    pub fn check(self, payload: &[u8]) -> Result<usize, BatchError> {
        if self == BatchHead::ONE { Ok(payload.len()) } else { self.check_framing(payload) }
    }

    /// The part of [`Self::check`] that a single record does not need.
    fn check_framing(self, payload: &[u8]) -> Result<usize, BatchError> {
        if self.format > Self::FRAMED {
            return Err(BatchError::Format(self.format));
        }
        if !(1..=RECORDS_MAX).contains(&self.count) {
            return Err(BatchError::Count(self.count));
        }
        let mut records = self.records(payload);
        let largest = records.by_ref().map(<[u8]>::len).max();
        largest
            .filter(|_| records.remaining_records == 0 && records.unread_payload.is_empty())
            .ok_or(BatchError::Framing(self.count))
    }

    /// Like [`Self::check`], but also accepts the Kafka format, which a leader may have stored. For that format, only
    /// the record count is checked.
    ///
    /// # Errors
    /// If the payload does not match the format and the record count.
    #[inline]
    pub fn check_stored(self, payload: &[u8]) -> Result<(), BatchError> {
        match self.check(payload) {
            // Bytes 36 to 39 are the record count in Kafka's own batch header.
            Err(BatchError::Format(Self::KAFKA))
                if self.has_valid_count() && payload.get(36..40) == Some(&self.count.to_be_bytes()) =>
            {
                Ok(())
            }
            result => result.map(drop),
        }
    }

    /// Whether the record count is within the limits of the format.
    #[inline]
    pub fn has_valid_count(self) -> bool {
        (1..=RECORDS_MAX).contains(&self.count)
            || self.format == Self::KAFKA && (1..=KAFKA_RECORDS_MAX).contains(&self.count)
    }

    /// Returns the records of `payload`. The iterator ends early if the payload does not pass [`Self::check`].
    #[inline]
    pub fn records(self, payload: &[u8]) -> BatchRecords<'_> {
        BatchRecords { head: self, remaining_records: self.count, unread_payload: payload }
    }
}

/// An iterator over the records of a batch, in order.
#[derive(Clone, Debug)]
pub struct BatchRecords<'a> {
    head: BatchHead,
    remaining_records: u32,
    unread_payload: &'a [u8],
}

impl BatchRecords<'_> {
    /// The size of the encoded records that the iterator has not returned yet.
    pub const fn unread_bytes(&self) -> usize {
        self.unread_payload.len()
    }
}

impl<'a> Iterator for BatchRecords<'a> {
    type Item = &'a [u8];

    #[inline]
    fn next(&mut self) -> Option<&'a [u8]> {
        let remaining_records = self.remaining_records.checked_sub(1)?;
        let (record, rest) = match self.head {
            BatchHead::ONE => (self.unread_payload, &[][..]),
            BatchHead { format: BatchHead::FRAMED, .. } => {
                let (len, rest) = read_length(self.unread_payload)?;
                rest.split_at_checked(len)?
            }
            _ => return None,
        };
        (self.remaining_records, self.unread_payload) = (remaining_records, rest);
        Some(record)
    }
}

/// Reads a LEB128 length and returns it with the remaining bytes. The length has at most four bytes, which is enough
/// for any payload.
#[inline]
fn read_length(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let mut len = 0;
    for (i, byte) in bytes.iter().take(4).enumerate() {
        len |= usize::from(byte & 0x7f) << (7 * i);
        if *byte < 0x80 {
            return Some((len, bytes.get(i + 1..)?));
        }
    }
    None
}

/// Appends a length-prefixed record to the payload of a [framed](BatchHead::FRAMED) batch.
#[inline]
pub fn frame_record(payload: &mut Vec<u8>, record: &[u8]) {
    write_length(record.len(), |byte| payload.push(byte));
    payload.extend_from_slice(record);
}

/// Fills `payload` with the [framed](BatchHead::FRAMED) batch of these records.
///
/// # Panics
/// If the length of `payload` is not the sum of the records' [`framed_bytes`].
pub fn frame_records<'r>(payload: &mut [u8], records: impl Iterator<Item = &'r [u8]>) {
    let mut offset = 0;
    for record in records {
        write_length(record.len(), |byte| {
            payload[offset] = byte;
            offset += 1;
        });
        payload[offset..][..record.len()].copy_from_slice(record);
        offset += record.len();
    }
    assert_eq!(offset, payload.len(), "the records fill the payload");
}

/// Writes `len` as an unsigned LEB128 number, one byte at a time.
#[inline]
fn write_length(mut len: usize, mut write_byte: impl FnMut(u8)) {
    while len >= 0x80 {
        write_byte(len as u8 | 0x80);
        len >>= 7;
    }
    write_byte(len as u8);
}

/// Returns the number of bytes that [`frame_record`] appends for a record of `len` bytes.
#[inline]
pub const fn framed_bytes(len: usize) -> usize {
    // The length prefix takes one byte for every 7 bits. `| 1` avoids the logarithm of 0.
    len + (len | 1).ilog2() as usize / 7 + 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn framed_records_round_trip_with_small_overhead() {
        // The lengths at which the prefix grows from one byte to two, and from two to three.
        let records = [0, 1, 127, 128, 16_383, 16_384].map(|len| vec![7; len]);
        let mut payload = Vec::new();
        records.iter().for_each(|record| frame_record(&mut payload, record));
        let record_bytes: usize = records.iter().map(Vec::len).sum();
        assert_eq!(payload.len(), record_bytes + 1 + 1 + 1 + 2 + 2 + 3);
        assert_eq!(payload.len(), records.iter().map(|record| framed_bytes(record.len())).sum::<usize>());
        assert_eq!(BatchHead::framed(6).check(&payload), Ok(16_384));
        assert!(BatchHead::framed(6).records(&payload).eq(records.iter().map(Vec::as_slice)));
    }

    #[test]
    fn check_rejects_head_that_mismatches_payload() {
        let two_records = [1, b'a', 1, b'b'];
        for count in [1, 3] {
            assert_eq!(BatchHead::framed(count).check(&two_records), Err(BatchError::Framing(count)));
        }
        assert_eq!(BatchHead::framed(2).check(&two_records[..3]), Err(BatchError::Framing(2)));
        assert_eq!(BatchHead { count: 2, ..BatchHead::ONE }.check(&two_records), Err(BatchError::Framing(2)));
        assert_eq!(BatchHead::NONE.check(&[]), Err(BatchError::Count(0)));
        assert_eq!(BatchHead::framed(u32::MAX).check(&two_records), Err(BatchError::Count(u32::MAX)));
        assert_eq!(
            BatchHead { format: BatchHead::KAFKA, count: 1 }.check(&two_records),
            Err(BatchError::Format(BatchHead::KAFKA))
        );
    }

    proptest! {
        #[test]
        fn valid_batch_yields_its_record_count(
            payload in proptest::collection::vec(prop_oneof![0u8..3, any::<u8>()], 0..8), format in 0u8..3, count in 0u32..5,
        ) {
            let head = BatchHead { format, count };
            let yielded = head.records(&payload).count();
            prop_assert!(yielded <= count as usize && (head.check(&payload).is_err() || yielded == count as usize));
        }
    }
}
