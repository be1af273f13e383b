//! Creating and opening the [`DataDir`] of a node.
//!
//! Opening the directory checks that it belongs to this node and is not a copy. A directory that fails a check is
//! rejected and left unchanged.
//!
//! The directory's [`Identity`] records its node and cluster, and its incarnation, by which peers tell it apart from
//! earlier directories of the same node.

use super::copy_detection::check_not_copied;
use super::shard_identity::ShardIdentity;
use crate::config::Config;
use crate::model::data_dir::DataDir;
use crate::model::error::Error;
use crate::model::feature_level::INITIAL_LEVEL;
use crate::model::identity::{CopyCorruption, Identity, IdentityFile, LoadedIdentity};
use crate::model::options::Options;
use std::path::Path;
use tidelog_io::{BackEnd, FileIdentity, Foreground, Io, IoErrorKind, IoOptions, Op, Output, open_back_end};
use tidelog_types::{Incarnation, ShardId};

/// The version of the hash that maps routing keys to partitions. It is fixed when a cluster is created.
pub const KEY_HASH_VERSION: u32 = tidelog_metadata::KEY_HASH_VERSION;

/// Reads the identity of the configured data directory, and checks that it belongs to this node and is not a copy. An
/// empty directory gets a new identity if the options allow that. An identity file with only one intact copy is
/// repaired before this function returns.
///
/// A directory that is to join a running cluster is permanently marked as such when it is created. A directory that was
/// created for a bootstrap but never completed one gets a new incarnation when it joins, because a cluster may have
/// been bootstrapped with the old incarnation without this node's knowledge.
///
/// # Errors
/// If the directory belongs to another node or cluster, has no identity and may not get one, or cannot be used.
pub(crate) fn open(io: &mut dyn Io, options: &Options) -> Result<Identity, Error> {
    let incarnation = Incarnation(io.random().max(1));
    let mut fg = Foreground::new(io);
    let identity = match Identity::load(&mut fg, &options.data_dir)? {
        Some(LoadedIdentity { content: IdentityFile { identity, corruption: None }, file_identity })
            if options.joins && !identity.joined && identity.bootstrapped.is_none() =>
        {
            check_matches_config(&identity, options)?;
            check_file_identity(&identity, file_identity, options)?;
            let mut identity = Identity { incarnation, joined: true, ..identity };
            identity.store(&mut fg, &options.data_dir)?;
            identity
        }
        Some(LoadedIdentity { content: IdentityFile { mut identity, corruption }, file_identity }) => {
            check_matches_config(&identity, options)?;
            check_file_identity(&identity, file_identity, options)?;
            // If a process died between the file's rename and the directory's fsync, a power loss can still undo the
            // rename, and with it the member list. So fsync the directory before anything depends on the file.
            fg.run(options.data_dir.sync())?;
            if let Some(corruption) = corruption {
                repair_identity(&mut fg, &options.data_dir, &mut identity, &corruption)?;
            }
            identity
        }
        None => {
            check_may_create(options)?;
            create(&mut fg, options, incarnation)?
        }
    };
    // The transport has not started, so no other operations are in flight.
    drop(fg.finish());
    Ok(identity)
}

/// Fails unless the options allow the data directory to be created. If every node with a missing directory created a
/// new one, they would bootstrap a second cluster.
pub(crate) fn check_may_create(options: &Options) -> Result<(), Error> {
    // On a host with several drives, the directory is a mount point. If it is empty because the drive is not mounted,
    // creating it would put the WAL on the root disk. So a joining node creates its directory implicitly only if no
    // `host` is configured.
    if options.create_if_missing || options.joins && options.host.is_empty() {
        return Ok(());
    }
    // Initializing a second directory is the wrong fix for a wrong working directory, so that cause comes first.
    let relative_hint = if options.data_dir.path().is_relative() {
        "[node] data_dir is relative, so check the working directory. "
    } else {
        ""
    };
    let reason = format!(
        "it is missing or empty. {relative_hint}If the node had data, mount its volume or correct [node] data_dir. For a \
         new cluster, run `tidelog init --config FILE` on each node, or set [node] create = true. To join a running \
         cluster, also after a lost disk, run `tidelog init --config FILE --join ADDRESS`"
    );
    reject(options, reason)
}

/// Creates the data directory of a node, as `tidelog init` does, without starting the node. With `Config::joins`, the
/// node will wait for a running cluster to admit it.
///
/// # Errors
/// If the directory already belongs to a node, is not empty, or cannot be written.
pub fn init(config: &Config) -> Result<(), Error> {
    let options = Options::from(config);
    let dir = &options.data_dir;
    config
        .check_shards(options.shard_count_for_new_dir())
        .map_err(|error| Error::Config { reason: error.to_string() })?;
    let mut io = open_back_end(BackEnd::Blocking, &IoOptions::small())
        .map_err(|error| Error::Host { reason: error.to_string() })?;
    let check_uninitialized = |io: &mut dyn Io| {
        let mut fg = Foreground::new(io);
        let Some(LoadedIdentity { content: IdentityFile { identity, .. }, .. }) =
            Identity::load(&mut fg, dir)?
        else {
            return check_empty(&mut fg, &options);
        };
        let node = identity.node;
        let cluster = identity.cluster_name;
        let reason = format!(
            "it is already initialized for node {node} of cluster {cluster:?}. Nothing was changed. Start the node \
             with `tidelog serve`"
        );
        reject(&options, reason)
    };
    dir.check_lockable()?;
    // The first check avoids leaving a lock file in a foreign directory. The second check, under the lock, is
    // authoritative.
    check_uninitialized(&mut *io)?;
    let _lock = dir.lock(&mut *io)?;
    check_uninitialized(&mut *io)?;
    let incarnation = Incarnation(io.random().max(1));
    create(&mut Foreground::new(&mut *io), &options, incarnation).map(drop)
}

/// Returns the node's shard count: the configured count if there is one, or else that of its data directory, or the
/// count for a new directory.
///
/// # Errors
/// If there is an identity that cannot be read.
pub fn shards(io: &mut dyn Io, options: &Options) -> Result<u32, Error> {
    if options.shards != 0 {
        return Ok(options.shards);
    }
    let mut fg = Foreground::new(io);
    let loaded = Identity::load(&mut fg, &options.data_dir)?;
    drop(fg.finish());
    Ok(loaded.map_or_else(|| options.shard_count_for_new_dir(), |loaded| loaded.content.identity.shard_count))
}

/// Checks the configured data directory in the same way as startup does. It changes nothing and takes no lock, so a
/// node may be running on the directory. It checks only that the WAL exists, and does not read it.
///
/// # Errors
/// The reason why startup would reject the directory.
pub fn inspect(io: &mut dyn Io, options: &Options) -> Result<Option<Identity>, Error> {
    let dir = &options.data_dir;
    dir.check_lockable()?;
    let mut fg = Foreground::new(io);
    let Some(LoadedIdentity { content, file_identity }) = Identity::load(&mut fg, dir)? else {
        check_empty(&mut fg, options)?;
        return Ok(None);
    };
    check_matches_config(&content.identity, options)?;
    check_not_copied(&content.identity, file_identity, options, ShardId(0))?;
    drop(fg.finish());
    let shards = content.identity.shard_count;
    for shard in (0..shards).map(ShardId) {
        let wal_epoch = match shard {
            ShardId(0) => content.identity.wal_epoch,
            _ => {
                let shard_identity =
                    ShardIdentity::load_for_shard(io, &content.identity, &options.for_shard(shard, shards))?;
                shard_identity.identity.wal_epoch
            }
        };
        let mut fg = Foreground::new(io);
        let wal_dir = dir.wal(shard);
        tidelog_io::may_change(&wal_dir).map_err(|error| dir.unusable(&error))?;
        let mut files = list_dir(&mut fg, &wal_dir)?;
        files.retain(|name| name.ends_with(".wal"));
        // The WAL was opened before, so it must have a segment other than the preallocated empty ones (`free-*`).
        if wal_epoch > 0 && files.iter().all(|name| name.starts_with("free-")) {
            return Err(tidelog_wal::OpenError::WalMissing { dir: wal_dir }.into());
        }
        for name in &files {
            tidelog_io::may_change(&wal_dir.join(name)).map_err(|error| {
                dir.rejection(format!(
                    "{error}. Fix the owner or the permissions of this file, and start again"
                ))
            })?;
        }
        drop(fg.finish());
    }
    Ok(Some(content.identity))
}

/// Returns the names in a directory, or an empty list if it does not exist.
fn list_dir(fg: &mut Foreground<'_>, dir: &Path) -> Result<Vec<String>, Error> {
    match fg.run(Op::List { path: dir.to_owned() }) {
        Ok(Output::Names(names)) => Ok(names),
        Err(error) if error.kind != IoErrorKind::NotFound => Err(error.into()),
        _ => Ok(Vec::new()),
    }
}

fn reject<T>(options: &Options, reason: String) -> Result<T, Error> {
    Err(options.data_dir.rejection(reason))
}

/// Checks that the identity file is the original. A copy has a different inode or creation time, and is missing
/// whatever the original has acknowledged since the copy was made.
fn check_file_identity(
    identity: &Identity,
    file_identity: FileIdentity,
    options: &Options,
) -> Result<(), Error> {
    if !options.reject_copied_dir {
        tracing::warn!(
            directory = %options.data_dir.path().display(),
            "node.reject_copied_dir is false: the node would not notice that its data directory was copied or restored"
        );
        return Ok(());
    }
    check_not_copied(identity, file_identity, options, ShardId(0))
}

/// Rewrites the identity file with two intact copies and its new inode, in the same way as for any other change.
fn repair_identity(
    fg: &mut Foreground<'_>,
    dir: &DataDir,
    identity: &mut Identity,
    corruption: &CopyCorruption,
) -> Result<(), Error> {
    let file = dir.file("identity", ShardId(0));
    tracing::warn!(file = %file.display(), "{corruption}. The other copy is intact, so the file is being rewritten from it. Check the disk");
    match identity.store(fg, dir) {
        // A node with a full disk must still be able to vote, and the intact copy is still there.
        Err(Error::Io(error)) if error.kind == IoErrorKind::NoSpace => {
            tracing::warn!(%error, "cannot rewrite the identity file. One copy is intact, and the next start will retry");
            Ok(())
        }
        result => result,
    }
}

pub(super) fn check_feature_level(identity: &Identity, options: &Options) -> Result<(), Error> {
    // The WAL may hold records of that level, and a node without peers has no other node to reject it.
    if identity.feature_level > options.feature_level {
        let reason = format!(
            "this version of Tidelog is too old: it supports feature level {}, but the directory was raised to level \
             {}. Start the node with a newer version",
            options.feature_level, identity.feature_level
        );
        return reject(options, reason);
    }
    Ok(())
}

fn check_matches_config(identity: &Identity, options: &Options) -> Result<(), Error> {
    if identity.cluster_name != options.cluster_name {
        let reason = format!(
            "it belongs to cluster {:?}, but the configuration is for cluster {:?}: correct [cluster] name, or use \
             another [node] data_dir",
            identity.cluster_name, options.cluster_name
        );
        return reject(options, reason);
    }
    if identity.node != options.node {
        let reason = format!(
            "it belongs to node {}, but the configuration is for node {}: correct [node] id, or use that node's own \
             directory",
            identity.node, options.node
        );
        return reject(options, reason);
    }
    check_feature_level(identity, options)?;
    let shards = if options.shards == 0 { identity.shard_count } else { options.shards };
    let shards = u64::from(shards);
    for (setting, stored, configured) in [
        ("key hash version", u64::from(identity.key_hash), u64::from(KEY_HASH_VERSION)),
        ("[node] shards", u64::from(identity.shard_count), shards),
    ] {
        if stored != configured {
            let advice = match identity.bootstrapped {
                Some(_) if setting == "[node] shards" => {
                    "This cannot be changed later: correct the configuration, or replace the node using an empty \
                     directory (`tidelog serve --join`, then `tidelog node replace`)"
                }
                Some(_) => "This cannot be changed later: correct the configuration",
                None => {
                    "The node was never part of a bootstrapped cluster, so the directory holds no records: correct the configuration, or remove the directory if the configuration is right"
                }
            };
            let reason = format!(
                "it was created with {setting} = {stored}, but the configuration says {configured}. {advice}"
            );
            return reject(options, reason);
        }
    }
    // Only an initial member must list the initial members, because a joined node finds the others through its log.
    if let Some(bootstrapped) = identity.bootstrapped.as_ref().filter(|_| !identity.joined) {
        let members: Vec<u64> = bootstrapped.members.iter().map(|member| member.node.get()).collect();
        let configured: Vec<u64> = options.nodes.iter().map(|(node, _)| node.get()).collect();
        if members != configured {
            let reason = format!(
                "its cluster was bootstrapped by the nodes {members:?}, but the configuration lists {configured:?}: correct [cluster] nodes"
            );
            return reject(options, reason);
        }
    }
    Ok(())
}

/// Checks that a directory without an identity is empty, apart from known leftovers such as those of a killed
/// `tidelog doctor`.
fn check_empty(fg: &mut Foreground<'_>, options: &Options) -> Result<(), Error> {
    let is_expected = |name: &str| {
        ["LOCK", "identity.tmp", "lost+found"].contains(&name)
            || name.starts_with("identity-")
            || tidelog_io::is_probe_leftover(name)
    };
    match list_dir(fg, options.data_dir.path())?.iter().find(|name| !is_expected(name)) {
        None => Ok(()),
        Some(foreign_name) => reject(
            options,
            format!(
                "it has no identity file, and is not empty (it contains {foreign_name:?}). If it is the directory of a node, restore the identity file; otherwise use an empty directory"
            ),
        ),
    }
}

fn create(fg: &mut Foreground<'_>, options: &Options, incarnation: Incarnation) -> Result<Identity, Error> {
    let dir = &options.data_dir;
    dir.create(fg)?;
    check_empty(fg, options)?;
    for leftover in list_dir(fg, dir.path())?.into_iter().filter(|name| tidelog_io::is_probe_leftover(name)) {
        // A leftover file only takes space, so a failure is not fatal.
        if let Err(error) = fg.run(Op::Remove { path: dir.path().join(&leftover) }) {
            tracing::warn!(%error, "cannot remove a file left behind by `tidelog doctor`");
        }
    }
    let mut identity = Identity {
        cluster_name: options.cluster_name.clone(),
        node: options.node,
        incarnation,
        shard_count: options.shard_count_for_new_dir(),
        key_hash: KEY_HASH_VERSION,
        bootstrapped: None,
        wal_epoch: 0,
        epoch_history: Vec::new(),
        file_identity: None,
        excluded: None,
        joined: options.joins,
        skip_recovery_epochs: 0,
        feature_level: INITIAL_LEVEL,
    };
    // The file of shard 0 is written last, because it makes the directory valid.
    for shard in (0..identity.shard_count).rev().map(ShardId) {
        let update_file_identity = true;
        identity.store_for_shard(fg, dir, shard, update_file_identity)?;
    }
    tracing::info!(directory = %dir.path().display(), incarnation = format!("{:016x}", incarnation.get()), "data directory created");
    Ok(identity)
}
