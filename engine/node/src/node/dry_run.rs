//! [`DryRun`]: a read-only rehearsal of one shard's startup, for tools (invariant 23 in
//! `docs/internals/invariants.md`).
//!
//! It has no rules of its own: the identity files, the other metadata files, the WAL and the snapshots are validated by
//! the same functions that startup calls. It omits the checks that need more than the directory: whether the
//! configuration matches, and whether the application's state machines accept their states.

use super::copy_detection::check_not_copied;
use super::directory_checks::check_feature_level;
use super::shard_identity::ShardIdentity;
use crate::config::Config;
use crate::model::data_dir::{CorruptFile, DataDir};
use crate::model::error::Error;
use crate::model::identity::{Identity, LoadedIdentity};
use crate::model::options::Options;
use crate::shard::files;
use crate::shard::replica_manager::dry_run::check_replica_recovery;
use tidelog_io::{Foreground, Io};
use tidelog_types::ShardId;

/// The predicted outcome of a shard's next startup.
#[derive(Clone, Debug, Default)]
pub struct DryRun {
    /// The error with which startup would fail.
    pub rejection: Option<Error>,
    /// The files outside the WAL that are missing or corrupt.
    pub corrupt_files: Vec<CorruptFile>,
    /// Whether the directory is a copy, which startup rejects unless an operator has accepted it with
    /// `tidelog node adopt`, or `node.reject_copied_dir` is false.
    pub is_copy: bool,
}

impl DryRun {
    /// Examines one shard of a data directory. Its node may be running and replacing files concurrently, so a problem
    /// counts only if a second run finds it too.
    pub fn for_directory(io: &mut dyn Io, dir: &DataDir, shard: ShardId) -> DryRun {
        let options = Options { shard, ..Options::from(&Config::single(dir.path())) };
        let first_run = DryRun::for_shard(io, &options);
        if first_run.rejection.is_none() && first_run.corrupt_files.is_empty() {
            return first_run;
        }
        let mut second_run = DryRun::for_shard(io, &options);
        second_run.corrupt_files.retain(|file| first_run.corrupt_files.contains(file));
        let message_of = |error: &Error| error.to_string();
        second_run
            .rejection
            .take_if(|error| Some(message_of(error)) != first_run.rejection.as_ref().map(message_of));
        second_run
    }

    /// Examines the shard that `options` specifies. Its node must be stopped.
    pub fn for_shard(io: &mut dyn Io, options: &Options) -> DryRun {
        let mut dry_run = DryRun::default();
        dry_run.rejection = dry_run.run(io, options).err();
        dry_run
    }

    fn run(&mut self, io: &mut dyn Io, options: &Options) -> Result<(), Error> {
        let mut fg = Foreground::new(io);
        let loaded = Identity::load(&mut fg, &options.data_dir)?;
        drop(fg.finish());
        let Some(LoadedIdentity { content, file_identity }) = loaded else { return Ok(()) };
        let mut identity = content.identity;
        self.is_copy = check_not_copied(&identity, file_identity, options, ShardId(0)).is_err();
        let options = Options {
            node: identity.node,
            shards: identity.shard_count,
            reject_copied_dir: false,
            ..options.clone()
        };
        check_feature_level(&identity, &options)?;
        if options.shard != ShardId(0) {
            identity = ShardIdentity::load_for_shard(io, &identity, &options)?.identity;
        }
        self.corrupt_files = files::find_corrupt(io, &options)?;
        check_replica_recovery(io, &options, &identity, &mut self.corrupt_files)
    }
}
