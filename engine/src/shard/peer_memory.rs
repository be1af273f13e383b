//! The file `peers`: what this node remembers of the others' openings ([`crate::node::openings`]).
//!
//! Each shard has one, because it knows the peers by channels of its own.

use super::small_file;
use crate::error::Error;
use crate::node::openings::PeerOpenings;
use crate::options::Options;
use std::path::Path;
use tidelog_io::{Foreground, Io, IoErrorKind, Op};
use tidelog_types::ShardId;

/// The file's name.
pub(super) const FILE: &str = "peers";

/// Reads the file. Without one, or with a damaged one, nothing is remembered.
///
/// # Errors
/// If the directory cannot be used.
pub(crate) fn load(io: &mut dyn Io, options: &Options) -> Result<PeerOpenings, Error> {
    let Some(file) = small_file::read(io, options, FILE)? else { return Ok(PeerOpenings::default()) };
    Ok(PeerOpenings::decode(&file).unwrap_or_else(|| {
        tracing::warn!(
            file = %options.data_dir.join(small_file::name(FILE, options.shard)).display(),
            "the file is damaged, and is written again. Until other nodes start again, this node does not notice if their data directories were restored to an older state"
        );
        PeerOpenings::default()
    }))
}

/// Removes the files of a node that does not run.
///
/// # Errors
/// If that fails.
pub(crate) fn forget(fg: &mut Foreground<'_>, data_dir: &Path, shards: u32) -> Result<(), Error> {
    for shard in (0..shards).map(ShardId) {
        match fg.run(Op::Remove { path: data_dir.join(small_file::name(FILE, shard)) }) {
            Err(error) if error.kind != IoErrorKind::NotFound => return Err(error.into()),
            _ => {}
        }
    }
    fg.run(Op::SyncDir { path: data_dir.to_owned() })?;
    Ok(())
}
