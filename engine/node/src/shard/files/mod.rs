//! The small files next to the WAL, and the steady clock (a time of day that does not jump), which persists its time in
//! one of these files. The scrubber in this module checks these files and the snapshots for corruption.

mod file_check;
pub(crate) mod peer_files;
pub(super) mod scrubber;
pub(super) mod small_file;
pub(super) mod steady_clock;

use crate::model::address_book::AddressBook;
use crate::model::data_dir::CorruptFile;
use crate::model::error::Error;
use crate::model::identity::{self, IdentityFile};
use crate::model::options::Options;
use crate::model::wal_epochs::PeerEpochs;
use tidelog_io::Io;
use tidelog_types::NodeId;

/// One of the small files that each shard may have.
#[derive(Clone, Copy, Debug)]
enum SmallFileKind {
    Identity,
    Peers,
    Addresses,
    Time,
}

impl SmallFileKind {
    const ALL: [SmallFileKind; 4] =
        [SmallFileKind::Identity, SmallFileKind::Peers, SmallFileKind::Addresses, SmallFileKind::Time];

    /// The file's name without the shard number.
    fn stem(self) -> &'static str {
        match self {
            SmallFileKind::Identity => identity::FILE_STEM,
            SmallFileKind::Peers => peer_files::PEERS_FILE,
            SmallFileKind::Addresses => peer_files::ADDRESSES_FILE,
            SmallFileKind::Time => steady_clock::TIME_FILE,
        }
    }

    /// Whether `file` is valid as this file of `node`. An identity file must have both of its copies.
    fn is_intact(self, node: NodeId, file: &[u8]) -> bool {
        match self {
            SmallFileKind::Identity => IdentityFile::decode(file).is_ok_and(|file| file.corruption.is_none()),
            SmallFileKind::Peers => PeerEpochs::decode(file).is_some(),
            SmallFileKind::Addresses => AddressBook::new(node, []).with_file(file).is_some(),
            SmallFileKind::Time => steady_clock::decode(file).is_some(),
        }
    }
}

/// Returns the small files of a shard that are corrupt, and that the node would therefore ignore at startup.
///
/// # Errors
/// If a file cannot be opened. The node would then fail to start too.
pub(crate) fn find_corrupt(io: &mut dyn Io, options: &Options) -> Result<Vec<CorruptFile>, Error> {
    let mut corrupt_files = Vec::new();
    for kind in [SmallFileKind::Peers, SmallFileKind::Addresses, SmallFileKind::Time] {
        let content = small_file::read(io, options, kind.stem())?;
        corrupt_files.extend(content.filter(|content| !kind.is_intact(options.node, content)).map(|_| {
            CorruptFile {
                path: options.data_dir.file(kind.stem(), options.shard),
                reason: "the file is corrupt".into(),
                is_required: false,
            }
        }));
    }
    Ok(corrupt_files)
}
