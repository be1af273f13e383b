//! The record of a shard's WAL in its identity file, and the opening of the WAL.
//!
//! The file lists an opening before the shard announces it. A WAL that later does not know of that opening has been
//! rolled back, or is gone.

use crate::model::data_dir::DataDir;
use crate::model::error::Error;
use crate::model::identity::{Identity, LoadedIdentity, file_name};
use crate::model::openings;
use crate::model::options::Options;
use crate::node::directory_checks::is_in_place;
use crate::shard::Shard;
use tidelog_io::{Foreground, Io, IoErrorKind};
use tidelog_types::ShardId;

/// A shard's identity file. Each shard writes its own, on its own ring.
#[derive(Debug)]
pub(super) struct ShardIdentity {
    /// The content of the file. For shards other than 0, only the openings count.
    pub(super) identity: Identity,
    shard: ShardId,
    data_dir: DataDir,
    place_checked: bool,
    /// Whether the configuration names no other node.
    is_only_node: bool,
    /// Whether this process has recorded an opening of the WAL in the file.
    noted: bool,
}

impl ShardIdentity {
    pub(super) fn new(identity: Identity, options: &Options) -> ShardIdentity {
        ShardIdentity {
            identity,
            shard: options.shard,
            data_dir: options.data_dir.clone(),
            place_checked: options.place_checked,
            is_only_node: options.nodes.len() == 1,
            noted: false,
        }
    }

    /// Whether this node is the only initial member of its cluster.
    pub(super) fn is_alone(&self) -> bool {
        self.is_only_node && !self.identity.joined
    }

    /// Creates the record of a shard other than 0. The openings come from its file, the rest from the node's identity.
    ///
    /// # Errors
    /// If there is a file that cannot be read, or is not valid.
    pub(super) fn of_sibling(
        io: &mut dyn Io,
        node: &Identity,
        options: &Options,
    ) -> Result<ShardIdentity, Error> {
        let mut fg = Foreground::new(io);
        let loaded = Identity::load_of(&mut fg, &options.data_dir, options.shard)?;
        drop(fg.finish());
        let Some(LoadedIdentity { found, place: lies }) = loaded else {
            let why = format!(
                "its file `{}` is missing, which says how new the WAL of shard {} is. Restore it from a backup of this directory, or replace the node",
                file_name(options.shard),
                options.shard
            );
            return Err(options.data_dir.refusal(why));
        };
        is_in_place(&found.identity, lies, options, options.shard)?;
        if let Some(flaw) = &found.flaw {
            let file = options.data_dir.file("identity", options.shard);
            tracing::warn!(file = %file.display(), "{flaw}. The other copy is good, and the opening of the WAL writes both again. Check the disk");
        }
        let Identity { incarnation, wal_epoch, openings, place, skip_eras, .. } = found.identity;
        if incarnation != node.incarnation && wal_epoch > 0 {
            let why = format!(
                "its file `{}` belongs to another data directory. Restore the file of this directory, or replace the node",
                file_name(options.shard)
            );
            return Err(options.data_dir.refusal(why));
        }
        // A directory that was created for a bootstrap and then joined a cluster got a new incarnation before it had a
        // WAL.
        let (wal_epoch, openings) =
            if incarnation == node.incarnation { (wal_epoch, openings) } else { (0, Vec::new()) };
        Ok(ShardIdentity::new(Identity { wal_epoch, openings, place, skip_eras, ..node.clone() }, options))
    }

    /// Takes over the node's new identity, keeping this shard's own fields.
    pub(super) fn follow(&mut self, node: &Identity) {
        let Identity { wal_epoch, place, skip_eras, .. } = self.identity;
        let openings = std::mem::take(&mut self.identity.openings);
        self.identity = Identity { wal_epoch, openings, place, skip_eras, ..node.clone() };
    }

    /// Makes the file durable.
    pub(super) fn store(&mut self, io: &mut dyn Io, shard: &mut Shard) -> Result<(), Error> {
        let mut fg = Foreground::new(io);
        let stored = self.identity.store_of(&mut fg, &self.data_dir, self.shard, self.place_checked);
        let others = fg.finish();
        shard.complete_all(io, others);
        stored
    }

    /// Prepares a shard that starts: opens its WAL if the cluster is bootstrapped.
    ///
    /// # Errors
    /// If the WAL cannot be used.
    pub(super) fn prepare(&mut self, io: &mut dyn Io, shard: &mut Shard) -> Result<(), Error> {
        if self.identity.bootstrapped.is_some() { self.open_wal(io, shard) } else { Ok(()) }
    }

    /// Opens the WAL again if the shard asks for that, and tells the peers. Returns whether it tried.
    ///
    /// # Errors
    /// As [`Self::open_wal`].
    pub(super) fn reopen(&mut self, io: &mut dyn Io, shard: &mut Shard) -> Result<bool, Error> {
        let is_due = shard.wants_wal();
        if is_due {
            self.open_wal(io, shard)?;
            shard.introduce(io, &self.identity);
        }
        Ok(is_due)
    }

    /// Opens the shard's WAL and starts its replicas, or leaves the shard waiting for space.
    ///
    /// # Errors
    /// If the WAL cannot be used, or its opening cannot be recorded.
    pub(super) fn open_wal(&mut self, io: &mut dyn Io, shard: &mut Shard) -> Result<(), Error> {
        let Some(opened) = shard.open_wal(io, &self.identity)? else { return Ok(()) };
        let before = self.identity.clone();
        (self.identity.wal_epoch, self.identity.skip_eras) = (opened.epoch(), 0);
        openings::begin(&mut self.identity.openings, opened.taken(), opened.epoch(), io.random());
        match self.store(io, shard) {
            Ok(()) => self.noted = true,
            // A node with a full disk must still vote, and a WAL that failed may still continue. Peers do not get the
            // name of such an opening, so they cannot detect a rollback of the directory to a state after it.
            Err(Error::Io(error)) if self.noted || error.kind == IoErrorKind::NoSpace => {
                let never = before.wal_epoch == 0;
                self.identity = before;
                if never {
                    shard.close_unused(io, opened, error.to_string());
                    return Ok(());
                }
                tracing::warn!(%error, "the opening of the WAL is not written down in the file `identity`");
            }
            Err(error) => return Err(error),
        }
        shard.start_replicas(io, opened, self.identity.excluded.is_some())
    }
}
