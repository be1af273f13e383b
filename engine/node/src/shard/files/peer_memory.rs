//! The files in which this node remembers the others. `peers` has their openings ([`crate::model::openings`]): each shard has
//! one, because it knows the peers by channels of its own. `addresses` has their statements ([`crate::model::address_book`]).

use super::small_file;
use crate::model::address_book::AddressBook;
use crate::model::data_dir::DataDir;
use crate::model::error::Error;
use crate::model::openings::PeerOpenings;
use crate::model::options::Options;
use tidelog_io::{Foreground, Io, IoErrorKind, Op};
use tidelog_types::ShardId;

/// The names of the files.
pub(in crate::shard) const FILE: &str = "peers";
pub(in crate::shard) const ADDRESSES: &str = "addresses";

/// Reads the file `peers`. Without one, or with a damaged one, nothing is remembered.
///
/// # Errors
/// If the directory cannot be used.
pub(crate) fn load(io: &mut dyn Io, options: &Options) -> Result<PeerOpenings, Error> {
    let Some(file) = small_file::read(io, options, FILE)? else { return Ok(PeerOpenings::default()) };
    Ok(PeerOpenings::decode(&file).unwrap_or_else(|| {
        tracing::warn!(
            file = %options.data_dir.file(FILE, options.shard).display(),
            "the file is damaged, and is written again. Until other nodes start again, this node does not notice if their data directories were restored to an older state"
        );
        PeerOpenings::default()
    }))
}

/// Returns the book of the configured nodes, with the statements of the file `addresses` if that is intact.
///
/// # Errors
/// If the directory cannot be used.
pub(crate) fn load_book(io: &mut dyn Io, options: &Options) -> Result<AddressBook, Error> {
    let seeds = AddressBook::new(options.node, options.nodes.iter().cloned());
    let Some(file) = small_file::read(io, options, ADDRESSES)? else { return Ok(seeds) };
    Ok(seeds.with_file(&file).unwrap_or_else(|| {
        tracing::warn!(
            file = %options.data_dir.file(ADDRESSES, options.shard).display(),
            "the file is damaged, and is written again. The node looks for the others at its seeds"
        );
        seeds
    }))
}

/// Removes the files `peers` of a node that does not run.
///
/// # Errors
/// If that fails.
pub(crate) fn forget(fg: &mut Foreground<'_>, data_dir: &DataDir, shards: u32) -> Result<(), Error> {
    remove(fg, data_dir, FILE, shards)
}

/// Removes the file `addresses` of a node that does not run.
///
/// # Errors
/// If that fails.
pub(crate) fn forget_addresses(fg: &mut Foreground<'_>, data_dir: &DataDir) -> Result<(), Error> {
    remove(fg, data_dir, ADDRESSES, 1)
}

fn remove(fg: &mut Foreground<'_>, data_dir: &DataDir, stem: &str, shards: u32) -> Result<(), Error> {
    for shard in (0..shards).map(ShardId) {
        match fg.run(Op::Remove { path: data_dir.file(stem, shard) }) {
            Err(error) if error.kind != IoErrorKind::NotFound => return Err(error.into()),
            _ => {}
        }
    }
    fg.run(data_dir.sync())?;
    Ok(())
}
