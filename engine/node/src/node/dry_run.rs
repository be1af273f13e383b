//! [`DryRun`]: a start of one shard that only reads, for tools (invariant 23).
//!
//! It has no rules of its own: the identity files, the small files, the WAL and the snapshots are validated by the functions
//! that a start calls. It leaves out what the directory alone cannot tell: whether the configuration matches, and whether the
//! application's state machines accept their states.

use super::directory_checks::{check_feature_level, is_in_place};
use super::shard_identity::ShardIdentity;
use crate::config::Config;
use crate::model::data_dir::{CorruptFile, DataDir};
use crate::model::error::Error;
use crate::model::identity::{Identity, LoadedIdentity};
use crate::model::options::Options;
use crate::shard::files;
use crate::shard::population::dry_run::resume_replicas;
use tidelog_io::{Foreground, Io};
use tidelog_types::ShardId;

/// The prediction for the next start of a shard.
#[derive(Clone, Debug, Default)]
pub struct DryRun {
    /// The error with which the start would fail.
    pub rejection: Option<Error>,
    /// The files beside the WAL that are not intact.
    pub corrupt_files: Vec<CorruptFile>,
    /// Whether the directory is a copy, which a start rejects unless it was adopted or `node.place` is `unchecked`.
    pub is_copy: bool,
}

impl DryRun {
    /// Examines one shard of a data directory. Its node may be running and replace files meanwhile, so a fault counts only if a
    /// second run finds it too.
    pub fn of_directory(io: &mut dyn Io, dir: &DataDir, shard: ShardId) -> DryRun {
        let options = Options { shard, ..Options::from(&Config::single(dir.path())) };
        let first = DryRun::of(io, &options);
        if first.rejection.is_none() && first.corrupt_files.is_empty() {
            return first;
        }
        let mut second = DryRun::of(io, &options);
        second.corrupt_files.retain(|file| first.corrupt_files.contains(file));
        let text = |error: &Error| error.to_string();
        second.rejection.take_if(|error| Some(text(error)) != first.rejection.as_ref().map(text));
        second
    }

    /// Examines the shard that `options` name, whose node is stopped.
    pub fn of(io: &mut dyn Io, options: &Options) -> DryRun {
        let mut found = DryRun::default();
        found.rejection = found.run(io, options).err();
        found
    }

    fn run(&mut self, io: &mut dyn Io, options: &Options) -> Result<(), Error> {
        let mut fg = Foreground::new(io);
        let loaded = Identity::load(&mut fg, &options.data_dir)?;
        drop(fg.finish());
        let Some(LoadedIdentity { found, place }) = loaded else { return Ok(()) };
        let mut identity = found.identity;
        self.is_copy = is_in_place(&identity, place, options, ShardId(0)).is_err();
        let options = Options {
            node: identity.node,
            shards: identity.shard_count,
            place_checked: false,
            ..options.clone()
        };
        check_feature_level(&identity, &options)?;
        if options.shard != ShardId(0) {
            identity = ShardIdentity::of_sibling(io, &identity, &options)?.identity;
        }
        self.corrupt_files = files::find_corrupt(io, &options)?;
        resume_replicas(io, &options, &identity, &mut self.corrupt_files)
    }
}
