//! Opens a shard's WAL, and records each new WAL epoch in the shard's identity file.
//!
//! An epoch begins each time the WAL is opened, and the file lists it before the shard announces it to peers. If the
//! WAL later turns out not to contain that epoch, it has been rolled back or lost.

use crate::model::data_dir::DataDir;
use crate::model::error::Error;
use crate::model::identity::{Identity, LoadedIdentity, file_name};
use crate::model::options::Options;
use crate::model::wal_epochs;
use crate::node::copy_detection::check_not_copied;
use crate::shard::Shard;
use tidelog_io::{Foreground, Io, IoErrorKind};
use tidelog_types::ShardId;

/// A shard's identity file. Each shard writes its own file, on its own io_uring instance.
#[derive(Debug)]
pub(super) struct ShardIdentity {
    /// The content of the file. For shards other than 0, only the fields about the shard's WAL and the file itself are
    /// significant.
    pub(super) identity: Identity,
    shard: ShardId,
    data_dir: DataDir,
    reject_copied_dir: bool,
    /// Whether the configuration names no other node.
    is_only_node: bool,
    /// Whether this process has recorded a WAL epoch in the file.
    has_recorded_epoch: bool,
}

impl ShardIdentity {
    pub(super) fn new(identity: Identity, options: &Options) -> ShardIdentity {
        ShardIdentity {
            identity,
            shard: options.shard,
            data_dir: options.data_dir.clone(),
            reject_copied_dir: options.reject_copied_dir,
            is_only_node: options.nodes.len() == 1,
            has_recorded_epoch: false,
        }
    }

    /// Whether this node is the only initial member of its cluster.
    pub(super) fn is_sole_initial_member(&self) -> bool {
        self.is_only_node && !self.identity.joined
    }

    /// Loads the identity of a shard other than 0. The epoch history comes from the shard's file, and the rest from the
    /// node's identity.
    ///
    /// # Errors
    /// If the file is missing, cannot be read, or is not valid.
    pub(super) fn load_for_shard(
        io: &mut dyn Io,
        node_identity: &Identity,
        options: &Options,
    ) -> Result<ShardIdentity, Error> {
        let mut fg = Foreground::new(io);
        let loaded = Identity::load_for_shard(&mut fg, &options.data_dir, options.shard)?;
        drop(fg.finish());
        let Some(LoadedIdentity { content, file_identity: current_file_identity }) = loaded else {
            let reason = format!(
                "its file `{}` is missing, so the node cannot verify that the WAL of shard {} is up to date. Restore \
                 it from a backup of this directory, or replace the node",
                file_name(options.shard),
                options.shard
            );
            return Err(options.data_dir.rejection(reason));
        };
        check_not_copied(&content.identity, current_file_identity, options, options.shard)?;
        if let Some(corruption) = &content.corruption {
            let file = options.data_dir.file("identity", options.shard);
            tracing::warn!(file = %file.display(), "{corruption}. The other copy is intact, and both will be rewritten when the WAL is opened. Check the disk");
        }
        let Identity { incarnation, wal_epoch, epoch_history, file_identity, skip_recovery_epochs, .. } =
            content.identity;
        if incarnation != node_identity.incarnation && wal_epoch > 0 {
            let reason = format!(
                "its file `{}` belongs to another data directory. Restore this directory's own file, or replace the \
                 node",
                file_name(options.shard)
            );
            return Err(options.data_dir.rejection(reason));
        }
        // A directory that was created for a bootstrap and then joined a cluster got a new incarnation before it had a
        // WAL. The shard's file may still have the old incarnation, and then has no epochs to retain.
        let (wal_epoch, epoch_history) = if incarnation == node_identity.incarnation {
            (wal_epoch, epoch_history)
        } else {
            (0, Vec::new())
        };
        Ok(ShardIdentity::new(
            Identity {
                wal_epoch,
                epoch_history,
                file_identity,
                skip_recovery_epochs,
                ..node_identity.clone()
            },
            options,
        ))
    }

    /// Updates this identity from the node's new identity, retaining this shard's own fields.
    pub(super) fn update_from(&mut self, node_identity: &Identity) {
        let Identity { wal_epoch, file_identity, skip_recovery_epochs, .. } = self.identity;
        let epoch_history = std::mem::take(&mut self.identity.epoch_history);
        self.identity = Identity {
            wal_epoch,
            epoch_history,
            file_identity,
            skip_recovery_epochs,
            ..node_identity.clone()
        };
    }

    /// Writes the file durably.
    pub(super) fn store(&mut self, io: &mut dyn Io, shard: &mut Shard) -> Result<(), Error> {
        let mut fg = Foreground::new(io);
        let result =
            self.identity.store_for_shard(&mut fg, &self.data_dir, self.shard, self.reject_copied_dir);
        let other_completions = fg.finish();
        shard.handle_completions(io, other_completions);
        result
    }

    /// Opens the WAL of a starting shard, if the cluster is bootstrapped.
    ///
    /// # Errors
    /// If the WAL cannot be used.
    pub(super) fn open_wal_if_bootstrapped(
        &mut self,
        io: &mut dyn Io,
        shard: &mut Shard,
    ) -> Result<(), Error> {
        if self.identity.bootstrapped.is_some() { self.open_wal(io, shard) } else { Ok(()) }
    }

    /// Does the work that the shard has left for the owner of its identity file. Returns whether there was any.
    ///
    /// # Errors
    /// As [`Self::open_wal`].
    pub(super) fn maintain(&mut self, io: &mut dyn Io, shard: &mut Shard) -> Result<bool, Error> {
        let has_tried_replacement = self.replace_file_if_corrupt(io, shard);
        Ok(self.reopen_wal_if_needed(io, shard)? || has_tried_replacement)
    }

    /// Writes the file again if the shard's scrubber has found it corrupt. Returns whether it tried.
    fn replace_file_if_corrupt(&mut self, io: &mut dyn Io, shard: &mut Shard) -> bool {
        let is_due = shard.should_replace_identity();
        if is_due {
            let result = self.store(io, shard).inspect_err(|error| {
                tracing::warn!(%error, "cannot replace the corrupt `identity` file. The node will retry later");
            });
            shard.on_identity_written(result.is_ok());
        }
        is_due
    }

    /// Reopens the WAL if the shard requests it, and announces the new epoch to the peers. Returns whether it tried.
    ///
    /// # Errors
    /// As [`Self::open_wal`].
    fn reopen_wal_if_needed(&mut self, io: &mut dyn Io, shard: &mut Shard) -> Result<bool, Error> {
        let is_due = shard.should_open_wal();
        if is_due {
            self.open_wal(io, shard)?;
            shard.send_hello(io, &self.identity);
        }
        Ok(is_due)
    }

    /// Opens the shard's WAL and starts its replicas, or leaves the shard waiting for space.
    ///
    /// # Errors
    /// If the WAL cannot be used, or its new epoch cannot be recorded.
    pub(super) fn open_wal(&mut self, io: &mut dyn Io, shard: &mut Shard) -> Result<(), Error> {
        let Some(opened_wal) = shard.open_wal(io, &self.identity)? else { return Ok(()) };
        let previous_identity = self.identity.clone();
        (self.identity.wal_epoch, self.identity.skip_recovery_epochs) = (opened_wal.epoch(), 0);
        wal_epochs::begin_epoch(
            &mut self.identity.epoch_history,
            opened_wal.last_recovered_batch(),
            opened_wal.epoch(),
            io.random(),
        );
        match self.store(io, shard) {
            Ok(()) => self.has_recorded_epoch = true,
            // A node with a full disk must still be able to vote, and a running node that reopens its WAL after a
            // failure should continue, so the epoch stays unrecorded. The cost is that peers do not learn its nonce, so
            // they cannot detect a rollback of the directory to a state after that epoch began.
            Err(Error::Io(error)) if self.has_recorded_epoch || error.kind == IoErrorKind::NoSpace => {
                let is_first_open = previous_identity.wal_epoch == 0;
                self.identity = previous_identity;
                if is_first_open {
                    shard.close_unused(io, opened_wal, error.to_string());
                    return Ok(());
                }
                tracing::warn!(%error, "cannot record the new WAL epoch in the `identity` file");
            }
            Err(error) => return Err(error),
        }
        shard.start_replicas(io, opened_wal, self.identity.excluded.is_some())
    }
}
