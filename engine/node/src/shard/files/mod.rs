//! The small files beside the WAL, and the time of day that one of them keeps.

pub(crate) mod peer_memory;
pub(super) mod small_file;
pub(super) mod steady_clock;

use crate::model::address_book::AddressBook;
use crate::model::data_dir::CorruptFile;
use crate::model::error::Error;
use crate::model::openings::PeerOpenings;
use crate::model::options::Options;
use tidelog_io::Io;

/// Returns the small files of a shard that a start would ignore, because they are corrupt.
///
/// # Errors
/// If a file cannot be opened. A start then fails too.
pub(crate) fn find_corrupt(io: &mut dyn Io, options: &Options) -> Result<Vec<CorruptFile>, Error> {
    let mut corrupt = Vec::new();
    let mut check = |stem, is_intact: &dyn Fn(&[u8]) -> bool| {
        let file = small_file::read(io, options, stem)?;
        corrupt.extend(file.filter(|file| !is_intact(file)).map(|_| CorruptFile {
            path: options.data_dir.file(stem, options.shard),
            why: "the file is corrupt".into(),
            is_needed: false,
        }));
        Ok::<(), Error>(())
    };
    check(peer_memory::FILE, &|file| PeerOpenings::decode(file).is_some())?;
    check(peer_memory::ADDRESSES, &|file| AddressBook::new(options.node, []).with_file(file).is_some())?;
    check(steady_clock::FILE, &|file| steady_clock::decode(file).is_some())?;
    Ok(corrupt)
}
