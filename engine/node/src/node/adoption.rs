//! Adopting a data directory that was moved: its identity file records the new place.
//!
//! A copy does not show whether the original still exists, so only an operator can decide this. The directory
//! changes only on request. Whether it is as new as the original was cannot be checked. So it is marked, and the next
//! opening of each log begins a new era.

use crate::model::data_dir::DataDir;
use crate::model::error::Error;
use crate::model::identity::{Identity, LoadedIdentity};
use crate::node::directory_checks::is_same_file;
use std::path::Path;
use tidelog_io::{FileIdentity, Foreground, Io};
use tidelog_types::ShardId;

/// A recovery skips three eras. A move skips fewer, so that a recovery on a node that missed the move still passes it.
const MOVE_ERAS: u8 = 1;
/// A restore skips more, so that it passes a recovery or three moves that the backup does not know.
const RESTORE_ERAS: u8 = 4;

/// The state in which a data directory was found, and what was done to it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Adoption {
    /// The identity of the directory.
    pub identity: Identity,
    /// The place recorded in the identity file, if any.
    pub written: Option<FileIdentity>,
    /// The current place of the directory.
    pub found: FileIdentity,
    /// Whether the directory is in its recorded place, so that there was nothing to adopt.
    pub in_place: bool,
    /// Whether it was adopted.
    pub adopted: bool,
    /// Whether the directory may take part again although it lacks data, or its WAL is older than it was.
    pub lifted: bool,
}

/// Inspects the directory of a stopped node, whose lock the caller holds. With `apply`, durably records the directory's
/// current place. With `lift`, an excluded directory takes part again; only an operator can know that its disk is
/// intact.
///
/// # Errors
/// If there is no valid identity, or it cannot be written.
pub fn adopt(io: &mut dyn Io, dir: &Path, apply: bool, lift: bool) -> Result<Adoption, Error> {
    let (mut fg, dir) = (Foreground::new(io), &DataDir::new(dir));
    let Some(LoadedIdentity { found, place }) = Identity::load(&mut fg, dir)? else {
        let why = "it has no file `identity`, so it is not the data directory of a node. Use the path in [node] data_dir";
        return Err(dir.refusal(why.into()));
    };
    let mut identity = found.identity;
    let written = identity.place;
    let mut in_place = written.is_some_and(|written| is_same_file(written, place)) && found.flaw.is_none();
    let mut logs = Vec::new();
    for shard in (1..identity.shard_count).map(ShardId) {
        let Some(LoadedIdentity { found, place }) = Identity::load_of(&mut fg, dir, shard)? else { continue };
        in_place &= found.identity.place.is_some_and(|written| is_same_file(written, place));
        logs.push((shard, found.identity));
    }
    let lifted = apply && lift;
    let adopted = apply && !in_place;
    if apply && lift {
        // The peers' directories may be older as well, so discard what this node remembers of them.
        crate::shard::files::peer_memory::forget(&mut fg, dir, identity.shard_count)?;
    }
    if adopted || lifted {
        let eras = if lift { RESTORE_ERAS } else { MOVE_ERAS };
        // The directory may be part of a copy of a cluster whose original still runs.
        crate::shard::files::peer_memory::forget_addresses(&mut fg, dir)?;
        for (shard, mut log) in logs {
            if lift {
                log.wal_epoch = log.wal_epoch.min(1);
            }
            log.skip_eras = log.skip_eras.max(eras);
            log.store_of(&mut fg, dir, shard, true)?;
        }
        identity.excluded = identity.excluded.filter(|_| !lift);
        if lift {
            // Accept any existing WAL, because the operator declares it the newest.
            identity.wal_epoch = identity.wal_epoch.min(1);
        }
        identity.skip_eras = identity.skip_eras.max(eras);
        identity.store(&mut fg, dir)?;
    }
    drop(fg.finish());
    Ok(Adoption { identity, written, found: place, in_place, adopted, lifted })
}
