//! The files in which this node persists what it knows about other nodes. `peers` holds their WAL epochs
//! ([`crate::model::wal_epochs`]), and each shard has its own because it has its own channels to the peers. `addresses`
//! holds their registrations ([`crate::model::address_book`]).

use super::small_file;
use crate::model::address_book::AddressBook;
use crate::model::data_dir::DataDir;
use crate::model::error::Error;
use crate::model::options::Options;
use crate::model::wal_epochs::PeerEpochs;
use tidelog_io::{Foreground, Io, IoErrorKind, Op};
use tidelog_types::ShardId;

/// The names of the files.
pub(in crate::shard) const PEERS_FILE: &str = "peers";
pub(in crate::shard) const ADDRESSES_FILE: &str = "addresses";

/// Reads the file `peers`. If it is missing or corrupt, nothing is known about the peers.
///
/// # Errors
/// If the directory cannot be used.
pub(crate) fn load_peer_epochs(io: &mut dyn Io, options: &Options) -> Result<PeerEpochs, Error> {
    let Some(file) = small_file::read(io, options, PEERS_FILE)? else { return Ok(PeerEpochs::default()) };
    Ok(PeerEpochs::decode(&file).unwrap_or_else(|| {
        tracing::warn!(
            file = %options.data_dir.file(PEERS_FILE, options.shard).display(),
            "the file is corrupt and will be rewritten. Until other nodes restart, this node cannot detect if their data directories were restored to an older state"
        );
        PeerEpochs::default()
    }))
}

/// Returns the address book of the configured nodes, plus the registrations in the file `addresses` if it is intact.
///
/// # Errors
/// If the directory cannot be used.
pub(crate) fn load_address_book(io: &mut dyn Io, options: &Options) -> Result<AddressBook, Error> {
    let seeds = AddressBook::new(options.node, options.nodes.iter().cloned());
    let Some(file) = small_file::read(io, options, ADDRESSES_FILE)? else { return Ok(seeds) };
    Ok(seeds.with_file(&file).unwrap_or_else(|| {
        tracing::warn!(
            file = %options.data_dir.file(ADDRESSES_FILE, options.shard).display(),
            "the file is corrupt and will be rewritten. The node discovers its peers through its seed addresses"
        );
        seeds
    }))
}

/// Removes the `peers` files of all shards. The node must not be running.
///
/// # Errors
/// If a file cannot be removed, or the directory cannot be fsynced.
pub(crate) fn remove_peers_files(
    foreground: &mut Foreground<'_>,
    data_dir: &DataDir,
    shards: u32,
) -> Result<(), Error> {
    remove(foreground, data_dir, PEERS_FILE, shards)
}

/// Removes the file `addresses`. The node must not be running.
///
/// # Errors
/// If the file cannot be removed, or the directory cannot be fsynced.
pub(crate) fn remove_addresses_file(
    foreground: &mut Foreground<'_>,
    data_dir: &DataDir,
) -> Result<(), Error> {
    remove(foreground, data_dir, ADDRESSES_FILE, 1)
}

fn remove(foreground: &mut Foreground<'_>, data_dir: &DataDir, stem: &str, shards: u32) -> Result<(), Error> {
    for shard in (0..shards).map(ShardId) {
        match foreground.run(Op::Remove { path: data_dir.file(stem, shard) }) {
            Err(error) if error.kind != IoErrorKind::NotFound => return Err(error.into()),
            _ => {}
        }
    }
    foreground.run(data_dir.sync())?;
    Ok(())
}
