//! [`Codec`]: how the values of a typed state machine become bytes.

use serde::Serialize;
use serde::de::DeserializeOwned;
use std::convert::Infallible;
use std::io::{self, Read, Write};

/// A serde format for the commands, replies, queries, answers and snapshots of a [`Schema`](super::Schema).
///
/// # Examples
/// ```
/// use serde::{Serialize, de::DeserializeOwned};
/// use std::io;
/// use tidelog::typed::Codec;
///
/// struct Json;
///
/// impl Codec for Json {
///     const NAME: &str = "json";
///     fn encode(value: &impl Serialize, out: impl io::Write) -> io::Result<()> {
///         Ok(serde_json::to_writer(out, value)?)
///     }
///     fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
///         Ok(serde_json::from_slice(bytes)?)
///     }
/// }
/// ```
pub trait Codec {
    /// The name of the format. Every command carries a hash of it, so that no node decodes a command with another
    /// codec.
    const NAME: &str;

    /// Writes the encoding of a value to `out`.
    ///
    /// # Errors
    /// If the format cannot represent the value, or `out` fails.
    fn encode(value: &impl Serialize, out: impl Write) -> io::Result<()>;

    /// Decodes a value that takes up all of `bytes`. The result must be the same on every node.
    ///
    /// # Errors
    /// If the bytes are not the encoding of a `T`.
    fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T>;

    /// Writes one of a series of values, such as the rows of a snapshot. The value is preceded by its length, as a
    /// little-endian `u32`.
    ///
    /// # Errors
    /// As [`Self::encode`], and if the encoding has 4 GiB or more.
    ///
    /// # Examples
    /// ```
    /// use tidelog::typed::{Codec, Postcard};
    /// let mut snapshot = Vec::new();
    /// Postcard::write_row(&("Ada", 36), &mut snapshot)?;
    /// let rows = &mut &snapshot[..];
    /// assert_eq!(Postcard::read_row(rows)?, Some(("Ada".to_owned(), 36)));
    /// assert_eq!(Postcard::read_row::<(String, i32)>(rows)?, None);
    /// # Ok::<(), std::io::Error>(())
    /// ```
    fn write_row(row: &impl Serialize, out: &mut dyn Write) -> io::Result<()> {
        let mut encoded = Vec::new();
        Self::encode(row, &mut encoded)?;
        out.write_all(&u32::try_from(encoded.len()).map_err(io::Error::other)?.to_le_bytes())?;
        out.write_all(&encoded)
    }

    /// Reads the next value that [`Self::write_row`] has written. Returns `None` at the end of `input`.
    ///
    /// # Errors
    /// As [`Self::decode`], and if `input` fails or ends within a row.
    fn read_row<T: DeserializeOwned>(input: &mut dyn Read) -> io::Result<Option<T>> {
        let mut prefix = [0; 4];
        if input.read(&mut prefix[..1])? == 0 {
            return Ok(None);
        }
        input.read_exact(&mut prefix[1..])?;
        let len = u64::from(u32::from_le_bytes(prefix));
        let mut encoded = Vec::new();
        if (input.take(len).read_to_end(&mut encoded)? as u64) < len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Self::decode(&encoded).map(Some)
    }
}

/// The compact binary format [postcard](https://postcard.jamesmunns.com/wire-format), whose encoding is stable.
///
/// It identifies fields and enum variants by their position, and not by their name. It cannot decode types that need a
/// self-describing format, such as those with `#[serde(untagged)]`, `#[serde(tag)]`, `#[serde(flatten)]` or
/// `#[serde(skip_serializing_if)]`.
#[derive(Clone, Copy, Debug)]
pub struct Postcard;

impl Codec for Postcard {
    const NAME: &str = "postcard";

    #[inline]
    fn encode(value: &impl Serialize, out: impl Write) -> io::Result<()> {
        postcard::serialize_with_flavor(value, WriteFlavor(out)).map_err(invalid_data)
    }

    #[inline]
    fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
        postcard::from_bytes_exact(bytes).map_err(invalid_data)
    }
}

/// Converts one of postcard's errors, whose `Display` omits the cause.
fn invalid_data(error: impl std::fmt::Debug) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("postcard: {error:?}"))
}

/// Lets postcard serialize into a [`Write`].
struct WriteFlavor<W>(W);

impl<W: Write> postcard::ser_flavors::Flavor for WriteFlavor<W> {
    type Output = ();
    type PushError = io::Error;
    type FinalizeError = Infallible;

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all(bytes)
    }

    #[inline]
    fn try_push(&mut self, byte: u8) -> io::Result<()> {
        self.0.write_all(&[byte])
    }

    fn finalize(self) -> Result<(), Infallible> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_row_is_an_error_and_not_the_end() {
        let mut rows = Vec::new();
        Postcard::write_row(&"row", &mut rows).unwrap();
        for len in 1..rows.len() {
            assert!(Postcard::read_row::<String>(&mut &rows[..len]).is_err(), "{len} bytes");
        }
    }

    #[test]
    fn value_of_a_longer_type_is_not_decoded() {
        let mut pair = Vec::new();
        Postcard::encode(&(1u8, 2u8), &mut pair).unwrap();
        assert!(Postcard::decode::<u8>(&pair).is_err());
    }
}
