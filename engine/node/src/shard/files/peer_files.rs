//! The files in which this node persists what it knows about other nodes.
//!
//! - `peers` holds the WAL epochs of the other nodes ([`crate::model::wal_epochs`]). A node begins a new WAL epoch each
//!   time it opens its WAL, so an older epoch reveals a data directory that was rolled back. Each shard has its own
//!   `peers` file, because it has its own connections to the peers.
//! - `addresses` holds the addresses that the other nodes have registered ([`crate::model::address_book`]).

use super::small_file::{self, SmallFile};
use crate::model::address_book::AddressBook;
use crate::model::data_dir::DataDir;
use crate::model::error::Error;
use crate::model::options::Options;
use crate::model::wal_epochs::PeerEpochs;
use tidelog_io::{Completion, Foreground, Io, IoErrorKind, IoTag, Op};
use tidelog_types::{Monotonic, ShardId};

/// The names of the files.
pub(in crate::shard) const PEERS_FILE: &str = "peers";
pub(in crate::shard) const ADDRESSES_FILE: &str = "addresses";

/// Writes the two files in the background.
pub(in crate::shard) struct PeerFiles {
    pub(in crate::shard) peers: SmallFile,
    /// Only shard 0 writes this file.
    pub(in crate::shard) addresses: SmallFile,
}

impl PeerFiles {
    pub(in crate::shard) fn new(options: &Options) -> PeerFiles {
        PeerFiles {
            peers: SmallFile::new(options, PEERS_FILE, IoTag::peers()),
            addresses: SmallFile::new(options, ADDRESSES_FILE, IoTag::addresses()),
        }
    }

    /// Reads the file `peers`. If it is missing or corrupt, nothing is known about the peers.
    ///
    /// # Errors
    /// If the directory cannot be used.
    pub(in crate::shard) fn load_peer_epochs(
        &mut self,
        io: &mut dyn Io,
        options: &Options,
    ) -> Result<PeerEpochs, Error> {
        let Some(file) = small_file::read(io, options, PEERS_FILE)? else { return Ok(PeerEpochs::default()) };
        let Some(peer_epochs) = PeerEpochs::decode(&file) else {
            tracing::warn!(
                file = %options.data_dir.file(PEERS_FILE, options.shard).display(),
                "the file is corrupt and will be rewritten. Until other nodes restart, this node cannot detect if their data directories were restored to an older state"
            );
            return Ok(PeerEpochs::default());
        };
        self.peers.on_loaded(file);
        Ok(peer_epochs)
    }

    /// Returns the address book of the configured nodes, plus the registrations in the file `addresses` if it is
    /// intact.
    ///
    /// # Errors
    /// If the directory cannot be used.
    pub(in crate::shard) fn load_address_book(
        &mut self,
        io: &mut dyn Io,
        options: &Options,
    ) -> Result<AddressBook, Error> {
        let seeds = AddressBook::new(options.node, options.nodes.iter().cloned());
        let Some(file) = small_file::read(io, options, ADDRESSES_FILE)? else { return Ok(seeds) };
        let Some(addresses) = seeds.with_file(&file) else {
            tracing::warn!(
                file = %options.data_dir.file(ADDRESSES_FILE, options.shard).display(),
                "the file is corrupt and will be rewritten. The node discovers its peers through its seed addresses"
            );
            return Ok(seeds);
        };
        self.addresses.on_loaded(file);
        Ok(addresses)
    }

    /// Handles a completed operation on one of the two files.
    pub(in crate::shard) fn complete(&mut self, io: &mut dyn Io, completion: Completion) {
        match completion.tag {
            tag if tag == IoTag::addresses() => self.addresses.complete(io, completion.result),
            _ => self.peers.complete(io, completion.result),
        }
    }

    /// Retries failed writes.
    pub(in crate::shard) fn retry(&mut self, io: &mut dyn Io) {
        self.peers.tick(io);
        self.addresses.tick(io);
    }

    /// The time at which [`Self::retry`] has work.
    pub(in crate::shard) fn deadline(&self) -> Option<Monotonic> {
        Monotonic::earliest([self.peers.deadline(), self.addresses.deadline()])
    }
}

/// Removes the `peers` files of all shards. The node must not be running.
///
/// # Errors
/// If a file cannot be removed, or the directory cannot be fsynced.
pub(crate) fn remove_peers_files(
    foreground: &mut Foreground<'_>,
    data_dir: &DataDir,
    shard_count: u32,
) -> Result<(), Error> {
    remove(foreground, data_dir, PEERS_FILE, shard_count)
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

/// Removes the file with the name `stem` for each of the first `shard_count` shards, and fsyncs the directory.
fn remove(
    foreground: &mut Foreground<'_>,
    data_dir: &DataDir,
    stem: &str,
    shard_count: u32,
) -> Result<(), Error> {
    for shard in (0..shard_count).map(ShardId) {
        match foreground.run(Op::Remove { path: data_dir.file(stem, shard) }) {
            Err(error) if error.kind != IoErrorKind::NotFound => return Err(error.into()),
            _ => {}
        }
    }
    foreground.run(data_dir.sync())?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::testing::{poll_for, sim_node};

    #[test]
    fn peers_and_addresses_files_are_written_concurrently() {
        let (world, mut io, options) = sim_node();
        let mut peer_files = PeerFiles::new(&options);
        peer_files.addresses.store(&mut io, vec![1; 4096]);
        peer_files.peers.store(&mut io, vec![2; 4096]);
        poll_for(&mut io, 2, |io, completion| peer_files.complete(io, completion));
        let files = ["/data/addresses", "/data/peers"].map(|path| world.durable_contents(1, path));
        assert_eq!((files, peer_files.deadline()), ([1, 2].map(|byte| Some(vec![byte; 4096])), None));
    }
}
