//! The encoding of a statement, and of the file `addresses` (`docs/formats/identity.md`).

use super::{AddressBook, Stated, Statement};
use crate::model::roster::{Roster, put_key, read_key};
use tidelog_protocol::frame::{Reader, WireError, put_address};
use tidelog_types::limits::{PAGE_BYTES, ZONE_BYTES_MAX};
use tidelog_types::{Incarnation, NodeId, u32_at};

const MAGIC: &[u8; 8] = b"TIDELOGA";
const VERSION: u32 = 2;

/// Appends a statement: its number, its address, the length of its zone in one byte, the zone, and its key.
///
/// # Panics
/// If the zone is too long. The configuration and [`read_statement`] refuse such a zone.
pub fn put_statement(out: &mut Vec<u8>, Statement { number, address, zone, key }: &Statement) {
    let len = u8::try_from(zone.len()).ok().filter(|len| usize::from(*len) <= ZONE_BYTES_MAX);
    out.extend(number.to_le_bytes());
    put_address(out, address);
    out.push(len.expect("a zone's name is bounded"));
    out.extend(zone.as_bytes());
    put_key(out, *key);
}

/// Reads a statement back.
///
/// # Errors
/// If the bytes are not a valid statement.
pub fn read_statement(r: &mut Reader<'_>) -> Result<Statement, WireError> {
    let (number, address, len) = (r.u64()?, r.address()?, usize::from(r.u8()?));
    if len > ZONE_BYTES_MAX {
        return Err(WireError::Field("zone"));
    }
    Ok(Statement { number, address, zone: r.text(len, "zone")?, key: read_key(r)? })
}

impl AddressBook {
    /// The bytes of the file: the adopted statements and the roster, in whole pages.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut file = [&MAGIC[..], &[0; 4], &VERSION.to_le_bytes()].concat();
        file.extend((self.statements.len() as u64).to_le_bytes());
        for Stated { node, incarnation, joined, statement } in self.statements.values() {
            file.extend([node.get(), incarnation.get()].into_iter().flat_map(u64::to_le_bytes));
            file.push(u8::from(*joined));
            put_statement(&mut file, statement);
        }
        self.roster.put(&mut file);
        file.resize(file.len().next_multiple_of(PAGE_BYTES), 0);
        let crc = crc32c::crc32c(&file[12..]);
        file[8..12].copy_from_slice(&crc.to_le_bytes());
        file
    }

    /// Returns this book with the file's statements added, or `None` if the file is damaged or of another version.
    pub(crate) fn with_file(&self, file: &[u8]) -> Option<AddressBook> {
        let is_whole = file.len() >= PAGE_BYTES
            && file.starts_with(MAGIC)
            && u32_at(file, 8) == crc32c::crc32c(&file[12..])
            && u32_at(file, 12) == VERSION;
        let mut r = Reader::new(file.get(16..).filter(|_| is_whole)?);
        let mut book = self.clone();
        for _ in 0..r.u64().ok()? {
            let (node, incarnation) = (NodeId(r.u64().ok()?), Incarnation(r.u64().ok()?));
            let (joined, statement) = (r.u8().ok()? != 0, read_statement(&mut r).ok()?);
            book.statements.insert(node, Stated { node, incarnation, joined, statement });
        }
        book.roster = Roster::read(&mut r).ok()?;
        Some(book)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{book, stated};

    #[test]
    fn statements_come_back_from_a_file_that_is_whole() {
        let mut known = book();
        assert!(known.adopt(&stated(2, 7, 5, 50)) && known.adopt(&stated(4, 8, 1, 40)));
        let file = known.encode();
        assert_eq!(book().with_file(&file), Some(known));
        for at in (0..file.len()).step_by(13) {
            let mut damaged = file.clone();
            damaged[at] ^= 1 << (at % 8);
            assert_eq!((book().with_file(&damaged), book().with_file(&file[..at])), (None, None), "{at}");
        }
    }
}
