//! A minimal parser and encoder for DER, the encoding of certificates. It reads fields that webpki does not expose.

use std::ops::Range;

pub(crate) const SEQUENCE: u8 = 0x30;

/// A DER element. Its offsets are within the bytes that it was parsed from.
pub(crate) struct Element {
    pub(crate) tag: u8,
    pub(crate) start: usize,
    pub(crate) content: Range<usize>,
}

impl Element {
    pub(crate) fn children<'a>(&self, der: &'a [u8]) -> impl Iterator<Item = Element> + use<'a> {
        elements(der, self.content.clone())
    }
}

/// Returns the elements in a range of `der`, up to the first malformed one.
pub(crate) fn elements(der: &[u8], mut range: Range<usize>) -> impl Iterator<Item = Element> {
    std::iter::from_fn(move || {
        let (tag, header_len, length) = match *der.get(range.clone())? {
            [tag, length @ ..=0x7f, ..] => (tag, 2, usize::from(length)),
            [tag, 0x81, length, ..] => (tag, 3, usize::from(length)),
            [tag, 0x82, high, low, ..] => (tag, 4, usize::from(u16::from_be_bytes([high, low]))),
            _ => return None,
        };
        let start = range.start;
        let content = range.start + header_len..range.start + header_len + length;
        range.start = content.end;
        (content.end <= range.end).then_some(Element { tag, start, content })
    })
}

/// Encodes an element. Returns `None` if it is longer than a certificate may be.
pub(crate) fn encode(tag: u8, content: &[u8]) -> Option<Vec<u8>> {
    let header = match u16::try_from(content.len()).ok()?.to_be_bytes() {
        [0, length @ ..=0x7f] => vec![tag, length],
        [0, length] => vec![tag, 0x81, length],
        [high, low] => vec![tag, 0x82, high, low],
    };
    Some([&header[..], content].concat())
}
