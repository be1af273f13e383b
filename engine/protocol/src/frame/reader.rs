//! A reader of numbers and texts in untrusted bytes.

use super::WireError;
use tidelog_types::Address;

/// Takes little-endian numbers and texts off the front of untrusted bytes.
///
/// # Examples
/// ```
/// use tidelog_protocol::frame::{Reader, WireError};
/// let mut reader = Reader::new(&[5, 0, 0, 0, 1]);
/// assert_eq!(reader.u32()?, 5);
/// assert_eq!(reader.u32(), Err(WireError::Short));
/// # Ok::<(), WireError>(())
/// ```
#[derive(Debug)]
pub struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    /// A reader at the front of `bytes`.
    pub fn new(bytes: &'a [u8]) -> Reader<'a> {
        Reader { rest: bytes }
    }

    /// Whether all bytes were taken.
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// The next `len` bytes.
    ///
    /// # Errors
    /// If there are fewer bytes.
    pub fn bytes(&mut self, len: usize) -> Result<&'a [u8], WireError> {
        let (taken, rest) = self.rest.split_at_checked(len).ok_or(WireError::Short)?;
        self.rest = rest;
        Ok(taken)
    }

    pub(super) fn chunk<const N: usize>(&mut self) -> Result<[u8; N], WireError> {
        let (taken, rest) = self.rest.split_first_chunk().ok_or(WireError::Short)?;
        self.rest = rest;
        Ok(*taken)
    }

    /// Reads a `u8`.
    ///
    /// # Errors
    /// If there are fewer bytes.
    pub fn u8(&mut self) -> Result<u8, WireError> {
        self.chunk().map(u8::from_le_bytes)
    }

    /// Reads a `u32`.
    ///
    /// # Errors
    /// If there are fewer bytes.
    pub fn u32(&mut self) -> Result<u32, WireError> {
        self.chunk().map(u32::from_le_bytes)
    }

    /// Reads a `u64`.
    ///
    /// # Errors
    /// If there are fewer bytes.
    pub fn u64(&mut self) -> Result<u64, WireError> {
        self.chunk().map(u64::from_le_bytes)
    }

    /// Reads a `u32` length as a `usize`.
    ///
    /// # Errors
    /// If there are fewer bytes.
    #[allow(clippy::len_without_is_empty)] // it reads a length, it does not have one
    pub fn len(&mut self) -> Result<usize, WireError> {
        self.u32().and_then(|n| usize::try_from(n).map_err(|_| WireError::Field("length")))
    }

    /// Skips `len` bytes that must be zero; `what` names them.
    ///
    /// # Errors
    /// If one is not zero, or there are fewer bytes.
    pub fn zeros(&mut self, len: usize, what: &'static str) -> Result<(), WireError> {
        if self.bytes(len)?.iter().any(|b| *b != 0) {
            return Err(WireError::Field(what));
        }
        Ok(())
    }

    /// An address, as [`put_address`] writes it.
    ///
    /// # Errors
    /// If the bytes end, or are not the text of an address in its usual form.
    pub(super) fn address(&mut self) -> Result<Address, WireError> {
        let len = u16::from_le_bytes(self.chunk()?);
        let text = self.text(usize::from(len), "address")?;
        text.parse().ok().filter(|read: &Address| read.to_string() == text).ok_or(WireError::Field("address"))
    }

    /// The next `len` bytes as UTF-8; `what` names them.
    ///
    /// # Errors
    /// If they are not UTF-8, or there are fewer bytes.
    pub fn text(&mut self, len: usize, what: &'static str) -> Result<String, WireError> {
        text(self.bytes(len)?, what)
    }
}

/// `bytes` as UTF-8; `what` names them.
pub(super) fn text(bytes: &[u8], what: &'static str) -> Result<String, WireError> {
    core::str::from_utf8(bytes).map(str::to_owned).map_err(|_| WireError::Field(what))
}

/// `text`, cut at a character boundary to at most `max` bytes.
pub(super) fn cut(text: &str, max: usize) -> &str {
    let end = (0..=max.min(text.len())).rev().find(|end| text.is_char_boundary(*end)).unwrap_or(0);
    text.get(..end).unwrap_or_default()
}

/// Appends an address: the length of its text in two bytes, and the text.
pub(super) fn put_address(out: &mut Vec<u8>, address: &Address) {
    let text = address.to_string();
    out.extend(u16::try_from(text.len()).expect("an address is short").to_le_bytes());
    out.extend(text.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_cut_between_characters() {
        assert_eq!((cut("grün", 3), cut("grün", 2), cut("grün", 9), cut("ü", 1)), ("gr", "gr", "grün", ""));
        assert_eq!(cut("grün", 4), "grü");
    }
}
