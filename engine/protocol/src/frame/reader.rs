//! A bounds-checked reader for numbers and strings in untrusted bytes.

use super::WireError;
use tidelog_types::Address;

/// Consumes little-endian numbers and strings from the front of untrusted bytes.
///
/// # Examples
/// ```
/// use tidelog_protocol::frame::{Reader, WireError};
/// let mut reader = Reader::new(&[5, 0, 0, 0, 1]);
/// assert_eq!(reader.u32()?, 5);
/// assert_eq!(reader.u32(), Err(WireError::Truncated));
/// # Ok::<(), WireError>(())
/// ```
#[derive(Debug)]
pub struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    /// Creates a reader at the start of `bytes`.
    pub fn new(bytes: &'a [u8]) -> Reader<'a> {
        Reader { rest: bytes }
    }

    /// Whether all bytes have been consumed.
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Reads the next `len` bytes.
    ///
    /// # Errors
    /// If too few bytes remain.
    pub fn bytes(&mut self, len: usize) -> Result<&'a [u8], WireError> {
        let (head, rest) = self.rest.split_at_checked(len).ok_or(WireError::Truncated)?;
        self.rest = rest;
        Ok(head)
    }

    /// Reads the next `N` bytes as an array.
    pub(super) fn chunk<const N: usize>(&mut self) -> Result<[u8; N], WireError> {
        let (head, rest) = self.rest.split_first_chunk().ok_or(WireError::Truncated)?;
        self.rest = rest;
        Ok(*head)
    }

    /// Reads a `u8`.
    ///
    /// # Errors
    /// If too few bytes remain.
    pub fn u8(&mut self) -> Result<u8, WireError> {
        self.chunk().map(u8::from_le_bytes)
    }

    /// Reads a `u32`.
    ///
    /// # Errors
    /// If too few bytes remain.
    pub fn u32(&mut self) -> Result<u32, WireError> {
        self.chunk().map(u32::from_le_bytes)
    }

    /// Reads a `u64`.
    ///
    /// # Errors
    /// If too few bytes remain.
    pub fn u64(&mut self) -> Result<u64, WireError> {
        self.chunk().map(u64::from_le_bytes)
    }

    /// Reads a `u32` length as a `usize`.
    ///
    /// # Errors
    /// If too few bytes remain.
    #[allow(clippy::len_without_is_empty)] // `len` decodes a length field; it is not the reader's size
    pub fn len(&mut self) -> Result<usize, WireError> {
        self.u32().and_then(|n| usize::try_from(n).map_err(|_| WireError::Field("length")))
    }

    /// Skips `len` bytes that must be zero. `field` names them in the error.
    ///
    /// # Errors
    /// If a byte is not zero, or too few bytes remain.
    pub fn zeros(&mut self, len: usize, field: &'static str) -> Result<(), WireError> {
        if self.bytes(len)?.iter().any(|b| *b != 0) {
            return Err(WireError::Field(field));
        }
        Ok(())
    }

    /// Reads an address in the encoding of [`put_address`].
    ///
    /// # Errors
    /// If too few bytes remain, or they are not an address in canonical form.
    pub(super) fn address(&mut self) -> Result<Address, WireError> {
        let len = u16::from_le_bytes(self.chunk()?);
        let text = self.text(usize::from(len), "address")?;
        // Accept only the text that `put_address` would write, so that each address has exactly one encoding.
        text.parse()
            .ok()
            .filter(|parsed: &Address| parsed.to_string() == text)
            .ok_or(WireError::Field("address"))
    }

    /// Reads the next `len` bytes as UTF-8. `field` names them in the error.
    ///
    /// # Errors
    /// If the bytes are not UTF-8, or too few remain.
    pub fn text(&mut self, len: usize, field: &'static str) -> Result<String, WireError> {
        text(self.bytes(len)?, field)
    }
}

/// Decodes `bytes` as UTF-8. `field` names them in the error.
pub(super) fn text(bytes: &[u8], field: &'static str) -> Result<String, WireError> {
    core::str::from_utf8(bytes).map(str::to_owned).map_err(|_| WireError::Field(field))
}

/// Truncates `text` at a character boundary to at most `max` bytes.
pub(super) fn truncate_utf8(text: &str, max: usize) -> &str {
    let end = (0..=max.min(text.len())).rev().find(|end| text.is_char_boundary(*end)).unwrap_or(0);
    text.get(..end).unwrap_or_default()
}

/// Appends an address as text, prefixed with its two-byte length.
pub(super) fn put_address(out: &mut Vec<u8>, address: &Address) {
    let text = address.to_string();
    out.extend(u16::try_from(text.len()).expect("an address is shorter than 64 KiB").to_le_bytes());
    out.extend(text.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncation_respects_character_boundaries() {
        // "ü" takes two bytes, so it is dropped if only its first byte fits.
        assert_eq!(
            (
                truncate_utf8("grün", 3),
                truncate_utf8("grün", 2),
                truncate_utf8("grün", 9),
                truncate_utf8("ü", 1)
            ),
            ("gr", "gr", "grün", "")
        );
        assert_eq!(truncate_utf8("grün", 4), "grü");
    }
}
