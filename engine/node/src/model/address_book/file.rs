//! The encoding of the file `addresses` (`docs/formats/identity.md`).

use super::{AddressBook, DirectoryStatement};
use crate::model::roster::Roster;
use tidelog_types::envelope::FileFormat;

const FORMAT: FileFormat = FileFormat { magic: *b"TIDELOGA", version: 4 };

impl AddressBook {
    /// The bytes of the file: the adopted statements and the roster, in whole pages.
    pub fn encode(&self) -> Vec<u8> {
        FORMAT.encode(&(Vec::from_iter(self.statements.values()), &self.roster))
    }

    /// Returns this book with the file's statements added, or `None` if the file is damaged or of another version.
    pub fn with_file(&self, file: &[u8]) -> Option<AddressBook> {
        let (statements, roster): (Vec<DirectoryStatement>, Roster) = FORMAT.decode(file).ok()?;
        if !roster.is_valid() || statements.iter().any(|it| !it.statement.site.is_valid()) {
            return None;
        }
        let mut book = AddressBook { roster, ..self.clone() };
        book.statements.extend(statements.into_iter().map(|stated| (stated.node, stated)));
        Some(book)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{book, stated};
    use tidelog_types::{Incarnation, NodeId};

    #[test]
    fn the_file_has_the_documented_bytes_and_bound() {
        let file = |zone: &str| {
            let mut own = super::AddressBook::new(NodeId(2), []);
            let site = super::super::Site { zone: zone.into(), host: "h".into(), shards: 8 };
            own.state((Incarnation(7), false), "a:1".parse().unwrap(), site, None);
            own.encode()
        };
        assert_eq!(
            file("z")[12..38],
            *b"\x04\0\0\0\x12\0\0\0\x01\x02\x07\0\x01\x03a:1\x01z\x01h\x08\0\0\0\0"
        );
        assert_eq!([64, 65].map(|n| book().with_file(&file(&"z".repeat(n))).is_some()), [true, false]);
    }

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
