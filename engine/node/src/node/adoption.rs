//! Adoption of a data directory that was moved or restored. A node normally rejects a directory whose identity file has
//! a different inode or creation time than it recorded, because it may be a stale copy. Adoption records the new
//! values.
//!
//! A copy does not reveal whether the original still exists, so only an operator can decide to adopt it, and the
//! directory changes only on request. There is also no way to check that it is as recent as the original was. So the
//! directory is marked, and each log starts a new recovery epoch when it is next opened.

use crate::model::data_dir::DataDir;
use crate::model::error::Error;
use crate::model::identity::{Identity, LoadedIdentity};
use crate::node::copy_detection::is_same_file;
use std::path::Path;
use tidelog_io::{FileIdentity, Foreground, Io};
use tidelog_types::ShardId;
use tidelog_wal::Wal;

/// The number of recovery epochs that a moved directory skips. A recovery from a lost quorum skips three, and a move
/// skips fewer, so that such a recovery on a node that missed the move still ends up in a later epoch.
const MOVE_RECOVERY_EPOCHS: u8 = 1;
/// The number of recovery epochs that a restored directory skips. It is higher than the three of a recovery, so that
/// the directory gets past one recovery or three moves that happened after the backup.
const RESTORE_RECOVERY_EPOCHS: u8 = 4;

/// The state in which a data directory was found, and what was done to it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Adoption {
    /// The identity of the directory.
    pub identity: Identity,
    /// The inode and creation time that are recorded in the identity file, if any.
    pub recorded: Option<FileIdentity>,
    /// The current inode and creation time of the identity file.
    pub current: FileIdentity,
    /// Whether the directory is the original that its identity files describe, so that there was nothing to adopt.
    pub is_original: bool,
    /// Whether the directory was adopted.
    pub adopted: bool,
    /// Whether the directory may take part in the cluster again, even though it is missing data, or its WAL was
    /// rolled back or has lost its end.
    pub exclusion_lifted: bool,
}

/// Inspects the directory of a stopped node, whose lock the caller must hold. With `apply`, durably records the current
/// inode and creation time of its identity files. With `lift_exclusion`, an excluded directory takes part in the
/// cluster again. A directory is excluded when it has lost acknowledged data, and only an operator can know that its
/// disk is intact.
///
/// # Errors
/// If there is no valid identity, or it cannot be written.
pub fn adopt(io: &mut dyn Io, dir: &Path, apply: bool, lift_exclusion: bool) -> Result<Adoption, Error> {
    let mut fg = Foreground::new(io);
    let dir = &DataDir::new(dir);
    let Some(LoadedIdentity { content, file_identity }) = Identity::load(&mut fg, dir)? else {
        let reason = "it has no `identity` file, so it is not a node's data directory. Use the path in [node] data_dir";
        return Err(dir.rejection(reason.into()));
    };
    let mut identity = content.identity;
    let recorded = identity.file_identity;
    let mut is_original = recorded.is_some_and(|recorded| is_same_file(recorded, file_identity))
        && content.corruption.is_none();
    let mut shard_identities = Vec::new();
    for shard in (1..identity.shard_count).map(ShardId) {
        let Some(LoadedIdentity { content, file_identity }) = Identity::load_for_shard(&mut fg, dir, shard)?
        else {
            continue;
        };
        is_original &=
            content.identity.file_identity.is_some_and(|recorded| is_same_file(recorded, file_identity));
        shard_identities.push((shard, content.identity));
    }
    let exclusion_lifted = apply && lift_exclusion;
    let adopted = apply && !is_original;
    if apply && lift_exclusion {
        // The peers' directories may have been restored as well, so discard what this node remembers of them.
        crate::shard::files::peer_files::remove_peers_files(&mut fg, dir, identity.shard_count)?;
    }
    if adopted || exclusion_lifted {
        let recovery_epochs = if lift_exclusion { RESTORE_RECOVERY_EPOCHS } else { MOVE_RECOVERY_EPOCHS };
        // The directory may belong to a copy of a cluster whose original is still running, so discard the stored
        // addresses, which would lead to the original's nodes.
        crate::shard::files::peer_files::remove_addresses_file(&mut fg, dir)?;
        for (shard, mut shard_identity) in shard_identities {
            if lift_exclusion {
                shard_identity.wal_epoch = shard_identity.wal_epoch.min(1);
            }
            shard_identity.skip_recovery_epochs = shard_identity.skip_recovery_epochs.max(recovery_epochs);
            let update_file_identity = true;
            shard_identity.store_for_shard(&mut fg, dir, shard, update_file_identity)?;
        }
        identity.excluded = identity.excluded.filter(|_| !lift_exclusion);
        if lift_exclusion {
            // The operator declares the existing WAL to be the latest. Requiring only epoch 1 accepts a WAL of any age,
            // but still rejects a missing WAL.
            identity.wal_epoch = identity.wal_epoch.min(1);
        }
        identity.skip_recovery_epochs = identity.skip_recovery_epochs.max(recovery_epochs);
        identity.store(&mut fg, dir)?;
    }
    if exclusion_lifted {
        // This comes last, because a WAL that has lost its end must not open before its new recovery epoch is certain.
        for shard in (0..identity.shard_count).map(ShardId) {
            Wal::accept_lost_end(&mut fg, &dir.wal(shard))?;
        }
    }
    drop(fg.finish());
    Ok(Adoption { identity, recorded, current: file_identity, is_original, adopted, exclusion_lifted })
}
