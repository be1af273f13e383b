//! The small files next to the WAL, and the steady clock (a time of day that does not jump), which persists its time in
//! one of these files.

pub(crate) mod peer_files;
pub(super) mod small_file;
pub(super) mod steady_clock;

use crate::model::address_book::AddressBook;
use crate::model::data_dir::CorruptFile;
use crate::model::error::Error;
use crate::model::options::Options;
use crate::model::wal_epochs::PeerEpochs;
use tidelog_io::Io;

/// Returns the small files of a shard that are corrupt, and that the node would therefore ignore at startup.
///
/// # Errors
/// If a file cannot be opened. The node would then fail to start too.
pub(crate) fn find_corrupt(io: &mut dyn Io, options: &Options) -> Result<Vec<CorruptFile>, Error> {
    let mut corrupt_files = Vec::new();
    let mut check = |stem, is_intact: &dyn Fn(&[u8]) -> bool| {
        let content = small_file::read(io, options, stem)?;
        corrupt_files.extend(content.filter(|content| !is_intact(content)).map(|_| CorruptFile {
            path: options.data_dir.file(stem, options.shard),
            reason: "the file is corrupt".into(),
            is_required: false,
        }));
        Ok::<(), Error>(())
    };
    check(peer_files::PEERS_FILE, &|file| PeerEpochs::decode(file).is_some())?;
    check(peer_files::ADDRESSES_FILE, &|file| AddressBook::new(options.node, []).with_file(file).is_some())?;
    check(steady_clock::TIME_FILE, &|file| steady_clock::decode(file).is_some())?;
    Ok(corrupt_files)
}
