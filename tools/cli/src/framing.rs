//! Framing of records in a byte stream: either one record per line, or each record prefixed with its length.

use std::io::{BufRead, Read, Write};
use tidelog_types::limits::PAYLOAD_BYTES_MAX;

/// The framing of records in a byte stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, clap::ValueEnum)]
pub(crate) enum Framing {
    /// One record per line; the newline is not part of the record
    #[default]
    Lines,
    /// Each record is preceded by its length in bytes, as a 32-bit little-endian integer. Use this for binary data
    Length,
}

/// The reason why the next record cannot be read from the input.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InputError {
    #[error("cannot read the input: {0}")]
    Io(#[from] std::io::Error),
    #[error(
        "record {record} is too large: {bytes} bytes, over the limit of {PAYLOAD_BYTES_MAX}; split it into several \
         records"
    )]
    // The record is skipped, so the next one can be read.
    TooLarge { record: u64, bytes: u64 },
    #[error("the input ends in the middle of record {record}: got {actual_bytes} of {expected_bytes} bytes")]
    Truncated { record: u64, actual_bytes: u64, expected_bytes: u64 },
}

/// Reads records one at a time, so memory use is bounded by the size of one record.
pub(crate) struct RecordReader<R> {
    input: R,
    framing: Framing,
    /// The number of records consumed so far, including those that were skipped as too large.
    records_consumed: u64,
}

impl<R: BufRead> RecordReader<R> {
    pub(crate) fn new(input: R, framing: Framing) -> RecordReader<R> {
        RecordReader { input, framing, records_consumed: 0 }
    }

    /// Returns the next record, or `None` at the end of the input.
    pub(crate) fn next(&mut self) -> Result<Option<Vec<u8>>, InputError> {
        let record = match self.framing {
            Framing::Lines => self.read_line(),
            Framing::Length => self.read_length_prefixed(),
        };
        self.records_consumed += u64::from(matches!(record, Ok(Some(_)) | Err(InputError::TooLarge { .. })));
        record
    }

    fn read_line(&mut self) -> Result<Option<Vec<u8>>, InputError> {
        let mut line = Vec::new();
        // The extra byte is for the newline after a record of the maximum size.
        let line_bytes_max = PAYLOAD_BYTES_MAX as u64 + 1;
        if (&mut self.input).take(line_bytes_max).read_until(b'\n', &mut line)? == 0 {
            return Ok(None);
        }
        if line.last() == Some(&b'\n') {
            line.pop();
        } else if line.len() as u64 == line_bytes_max {
            let bytes = line_bytes_max + self.skip_rest_of_line()?;
            return Err(InputError::TooLarge { record: self.records_consumed + 1, bytes });
        }
        Ok(Some(line))
    }

    /// Skips the rest of a line. Returns the skipped length without the newline.
    fn skip_rest_of_line(&mut self) -> Result<u64, InputError> {
        let mut skipped_bytes = 0;
        loop {
            let buffer = self.input.fill_buf()?;
            let newline = buffer.iter().position(|byte| *byte == b'\n');
            let is_at_end = newline.is_some() || buffer.is_empty();
            let chunk_bytes = newline.unwrap_or(buffer.len());
            self.input.consume(chunk_bytes + usize::from(newline.is_some()));
            skipped_bytes += chunk_bytes as u64;
            if is_at_end {
                return Ok(skipped_bytes);
            }
        }
    }

    fn read_length_prefixed(&mut self) -> Result<Option<Vec<u8>>, InputError> {
        let record = self.records_consumed + 1;
        let mut length = Vec::new();
        (&mut self.input).take(4).read_to_end(&mut length)?;
        if length.is_empty() {
            return Ok(None);
        }
        let Some(length) = length.first_chunk().filter(|_| length.len() == 4) else {
            return Err(InputError::Truncated {
                record,
                actual_bytes: length.len() as u64,
                expected_bytes: 4,
            });
        };
        let expected_bytes = u64::from(u32::from_le_bytes(*length));
        if expected_bytes > PAYLOAD_BYTES_MAX as u64 {
            let actual_bytes =
                std::io::copy(&mut (&mut self.input).take(expected_bytes), &mut std::io::sink())?;
            return Err(if actual_bytes == expected_bytes {
                InputError::TooLarge { record, bytes: expected_bytes }
            } else {
                InputError::Truncated { record, actual_bytes, expected_bytes }
            });
        }
        let mut bytes = Vec::new();
        (&mut self.input).take(expected_bytes).read_to_end(&mut bytes)?;
        if bytes.len() as u64 != expected_bytes {
            return Err(InputError::Truncated { record, actual_bytes: bytes.len() as u64, expected_bytes });
        }
        Ok(Some(bytes))
    }
}

/// Writes one record.
pub(crate) fn write(out: &mut impl Write, framing: Framing, record: &[u8]) -> std::io::Result<()> {
    match framing {
        Framing::Lines => {
            out.write_all(record)?;
            out.write_all(b"\n")
        }
        Framing::Length => {
            let length = u32::try_from(record.len()).map_err(std::io::Error::other)?;
            out.write_all(&length.to_le_bytes())?;
            out.write_all(record)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_all(input: &[u8], framing: Framing) -> Result<Vec<Vec<u8>>, InputError> {
        let mut records = RecordReader::new(input, framing);
        std::iter::from_fn(|| records.next().transpose()).collect()
    }

    #[test]
    fn line_framing_splits_records_and_skips_oversized_ones() {
        assert_eq!(read_all(b"a\n\nbc", Framing::Lines).unwrap(), [&b"a"[..], b"", b"bc"]);
        assert_eq!(read_all(b"a\r\n", Framing::Lines).unwrap(), [b"a\r"]);
        let oversized_line = vec![b'x'; PAYLOAD_BYTES_MAX + 1];
        assert!(matches!(
            read_all(&oversized_line, Framing::Lines),
            Err(InputError::TooLarge { record: 1, .. })
        ));
        // The whole oversized line is skipped.
        let stream = [b"a\n", oversized_line.as_slice(), b"yy\nb\n"].concat();
        let mut records = RecordReader::new(&stream[..], Framing::Lines);
        assert_eq!(records.next().unwrap().unwrap(), b"a");
        let length = PAYLOAD_BYTES_MAX as u64 + 3;
        assert!(matches!(records.next(), Err(InputError::TooLarge { record: 2, bytes }) if bytes == length));
        assert_eq!(records.next().unwrap().unwrap(), b"b");
        assert!(records.next().unwrap().is_none());
        let mut largest_line = vec![b'x'; PAYLOAD_BYTES_MAX];
        largest_line.push(b'\n');
        assert_eq!(read_all(&largest_line, Framing::Lines).unwrap()[0].len(), PAYLOAD_BYTES_MAX);
    }

    #[test]
    fn length_framing_round_trips_and_reports_truncation() {
        let mut stream = Vec::new();
        for record in [&b"a\nb"[..], b"", b"cd"] {
            write(&mut stream, Framing::Length, record).unwrap();
        }
        assert_eq!(read_all(&stream, Framing::Length).unwrap(), [&b"a\nb"[..], b"", b"cd"]);
        assert!(matches!(
            read_all(&stream[..stream.len() - 1], Framing::Length),
            Err(InputError::Truncated { record: 3, actual_bytes: 1, expected_bytes: 2 })
        ));
        assert!(matches!(
            read_all(&[0xff; 8], Framing::Length),
            Err(InputError::Truncated { record: 1, actual_bytes: 4, expected_bytes: 0xffff_ffff })
        ));
        let oversized_record = vec![0; PAYLOAD_BYTES_MAX + 1];
        let mut stream = Vec::new();
        write(&mut stream, Framing::Length, &oversized_record).unwrap();
        write(&mut stream, Framing::Length, b"b").unwrap();
        let mut records = RecordReader::new(&stream[..], Framing::Length);
        assert!(matches!(records.next(), Err(InputError::TooLarge { record: 1, .. })));
        assert_eq!(records.next().unwrap().unwrap(), b"b");
        assert!(matches!(
            read_all(&[1, 0], Framing::Length),
            Err(InputError::Truncated { record: 1, actual_bytes: 2, expected_bytes: 4 })
        ));
    }
}
