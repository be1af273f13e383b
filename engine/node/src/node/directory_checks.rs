//! Creating and opening the [`DataDir`] of a node.
//!
//! Opening the directory checks that it belongs to this node and is in its recorded place. A directory that fails a
//! check is refused and left unchanged.

use super::shard_identity::ShardIdentity;
use crate::config::Config;
use crate::model::data_dir::DataDir;
use crate::model::error::Error;
use crate::model::feature_level::FIRST;
use crate::model::identity::{CopyDamage, Identity, IdentityFile, LoadedIdentity, file_name};
use crate::model::options::Options;
use std::path::Path;
use tidelog_io::{BackEnd, FileIdentity, Foreground, Io, IoErrorKind, IoOptions, Op, Output, open_back_end};
use tidelog_types::{Incarnation, ShardId};

/// The version of the mapping from keys to replicas. The low half is the version of the key hash, the high half that of
/// the placement. It is fixed when a cluster is created.
pub const MAP_VERSION: u32 = tidelog_metadata::KEY_HASH_VERSION;

/// Reads the identity of the configured data directory, and checks that it belongs to this node and is in its recorded
/// place. An empty directory gets a new identity if the options allow that. A file with only one good copy is repaired
/// before this returns.
///
/// A directory that is to join a running cluster is permanently marked as such when it is created. A directory that was
/// created for a bootstrap but completed none gets a new incarnation when it joins, because a cluster may have been
/// bootstrapped with the old one without telling it.
///
/// # Errors
/// If the directory belongs to another node or cluster, has no identity and may not get one, or cannot be used.
pub(crate) fn open(io: &mut dyn Io, options: &Options) -> Result<Identity, Error> {
    let incarnation = Incarnation(io.random().max(1));
    let mut fg = Foreground::new(io);
    let identity = match Identity::load(&mut fg, &options.data_dir)? {
        Some(LoadedIdentity { found: IdentityFile { identity, flaw: None }, place })
            if options.joins && !identity.joined && identity.bootstrapped.is_none() =>
        {
            check(&identity, options)?;
            check_file_identity(&identity, place, options)?;
            let mut identity = Identity { incarnation, joined: true, ..identity };
            identity.store(&mut fg, &options.data_dir)?;
            identity
        }
        Some(LoadedIdentity { found: IdentityFile { mut identity, flaw }, place }) => {
            check(&identity, options)?;
            check_file_identity(&identity, place, options)?;
            // If a process ended between the file's rename and the directory's sync, a power loss can still undo the
            // rename, and with it the member list. Sync the directory before anything depends on the file.
            fg.run(options.data_dir.sync())?;
            if let Some(flaw) = flaw {
                repair_identity(&mut fg, &options.data_dir, &mut identity, &flaw)?;
            }
            identity
        }
        None => {
            may_create(options)?;
            create(&mut fg, options, incarnation)?
        }
    };
    // The transport has not started, so no other operations are in flight.
    drop(fg.finish());
    Ok(identity)
}

/// Refuses to create the data directory unless the options allow that. If every node created one, they would bootstrap a
/// second cluster.
pub(crate) fn may_create(options: &Options) -> Result<(), Error> {
    // A host with several drives has mount points. An empty one would put the WAL on the root disk.
    if options.creates || options.joins && options.host.is_empty() {
        return Ok(());
    }
    let why = "it is missing or empty. If the node had data, mount its volume or correct [node] data_dir. For a new cluster, run `tidelog init --config FILE` on each node, or set [node] create = true. For a new or emptied node of a running cluster, run `tidelog init --config FILE --join ADDRESS`";
    refuse(options, why.into())
}

/// Creates the data directory of a node, as `tidelog init` does. The node does not start. With `Config::joins`, it will
/// wait for a running cluster to admit it.
///
/// # Errors
/// If the directory is that of a node already, is not empty, or cannot be written.
///
/// # Examples
/// ```
/// # let dir = tempfile::tempdir()?;
/// let config = tidelog::config::Config::single(dir.path());
/// tidelog::init(&config)?;
/// assert!(tidelog::init(&config).is_err(), "a directory is created once");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub fn init(config: &Config) -> Result<(), Error> {
    let options = Options::from(config);
    let dir = &options.data_dir;
    config.check_shards(options.shards_of_new()).map_err(|error| Error::Config { why: error.to_string() })?;
    let mut io = open_back_end(BackEnd::Blocking, &IoOptions::small())
        .map_err(|error| Error::Host { why: error.to_string() })?;
    let check_new = |io: &mut dyn Io| {
        let mut fg = Foreground::new(io);
        let Some(LoadedIdentity { found: IdentityFile { identity, .. }, .. }) = Identity::load(&mut fg, dir)?
        else {
            return check_empty(&mut fg, &options);
        };
        let (node, cluster) = (identity.node, identity.cluster_name);
        let why = format!(
            "it is the data directory of node {node} of the cluster {cluster:?} already. Nothing was changed. `tidelog serve` starts the node"
        );
        refuse(&options, why)
    };
    dir.check_lockable()?;
    // The first check leaves no lock in a foreign directory. The second one decides.
    check_new(&mut *io)?;
    let _lock = dir.lock(&mut *io)?;
    check_new(&mut *io)?;
    let incarnation = Incarnation(io.random().max(1));
    create(&mut Foreground::new(&mut *io), &options, incarnation).map(drop)
}

/// Returns the node's number of shards: that of its data directory, or the number for a new directory.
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
    Ok(loaded.map_or_else(|| options.shards_of_new(), |loaded| loaded.found.identity.shard_count))
}

/// Checks the configured data directory as a start does. It changes nothing and takes no lock, so a node may be running
/// on it. It checks only that the WAL exists, and does not read it.
///
/// # Errors
/// The reason why a start would refuse the directory.
pub fn inspect(io: &mut dyn Io, options: &Options) -> Result<Option<Identity>, Error> {
    let dir = &options.data_dir;
    dir.check_lockable()?;
    let mut fg = Foreground::new(io);
    let Some(LoadedIdentity { found, place }) = Identity::load(&mut fg, dir)? else {
        check_empty(&mut fg, options)?;
        return Ok(None);
    };
    check(&found.identity, options)?;
    is_in_place(&found.identity, place, options, ShardId(0))?;
    drop(fg.finish());
    let shards = found.identity.shard_count;
    for shard in (0..shards).map(ShardId) {
        let epoch = match shard {
            ShardId(0) => found.identity.wal_epoch,
            _ => {
                let own = ShardIdentity::of_sibling(io, &found.identity, &options.of_shard(shard, shards))?;
                own.identity.wal_epoch
            }
        };
        let mut fg = Foreground::new(io);
        let log = dir.wal(shard);
        tidelog_io::may_change(&log).map_err(|error| dir.unusable(&error))?;
        let mut files = names(&mut fg, &log)?;
        files.retain(|name| name.ends_with(".wal"));
        if epoch > 0 && files.iter().all(|name| name.starts_with("free-")) {
            return Err(tidelog_wal::OpenError::Gone { dir: log }.into());
        }
        for name in &files {
            tidelog_io::may_change(&log.join(name)).map_err(|error| {
                dir.refusal(format!(
                    "{error}. Fix the owner or the permissions of this file, and start again"
                ))
            })?;
        }
        drop(fg.finish());
    }
    Ok(Some(found.identity))
}

/// Returns the names in a directory, or an empty list if it does not exist.
fn names(fg: &mut Foreground<'_>, dir: &Path) -> Result<Vec<String>, Error> {
    match fg.run(Op::List { path: dir.to_owned() }) {
        Ok(Output::Names(names)) => Ok(names),
        Err(e) if e.kind != IoErrorKind::NotFound => Err(e.into()),
        _ => Ok(Vec::new()),
    }
}

fn refuse<T>(options: &Options, why: String) -> Result<T, Error> {
    Err(options.data_dir.refusal(why))
}

/// Whether a file's recorded place and its current place may be the same. If either lacks the birth time, the inode
/// alone decides.
pub fn is_same_file(written: FileIdentity, found: FileIdentity) -> bool {
    written.inode == found.inode
        && written.born_ns.zip(found.born_ns).is_none_or(|(written, found)| written == found)
}

/// Formats a place for a message.
pub fn describe_file_identity(place: FileIdentity) -> String {
    match place.born_ns {
        Some(born) => {
            format!("inode {}, made at {}.{:09}", place.inode, born / 1_000_000_000, born % 1_000_000_000)
        }
        None => format!("inode {}", place.inode),
    }
}

/// Checks that the identity file is in its recorded place. A copy is in another place, and lacks what the original has
/// confirmed since.
fn check_file_identity(identity: &Identity, place: FileIdentity, options: &Options) -> Result<(), Error> {
    if !options.place_checked {
        tracing::warn!(
            directory = %options.data_dir.path().display(),
            "[node] place = \"unchecked\" is set: the node would not notice that its data directory was copied or restored"
        );
        return Ok(());
    }
    is_in_place(identity, place, options, ShardId(0))
}

/// Checks the place of one shard's identity file. It logs no warning if the check is disabled.
pub(super) fn is_in_place(
    identity: &Identity,
    place: FileIdentity,
    options: &Options,
    shard: ShardId,
) -> Result<(), Error> {
    match identity.place {
        Some(written) if options.place_checked && !is_same_file(written, place) => refuse(
            options,
            format!(
                "it was copied or restored: its file `{}` was written at {}, and is at {} now. A copy lacks the records that node {} has confirmed since the copy was made, so the node does not start on it: use the original. If the directory was moved and the original is gone for good, run `tidelog node adopt {}`",
                file_name(shard),
                describe_file_identity(written),
                describe_file_identity(place),
                identity.node,
                options.data_dir.path().display()
            ),
        ),
        _ => Ok(()),
    }
}

/// Rewrites the identity file with two copies and its place, in the same way as for any other change.
fn repair_identity(
    fg: &mut Foreground<'_>,
    dir: &DataDir,
    identity: &mut Identity,
    flaw: &CopyDamage,
) -> Result<(), Error> {
    let file = dir.file("identity", ShardId(0));
    tracing::warn!(file = %file.display(), "{flaw}. The other copy is good, and the file is written again from it. Check the disk");
    match identity.store(fg, dir) {
        // A node with a full disk must still vote, and the good copy is still there.
        Err(Error::Io(error)) if error.kind == IoErrorKind::NoSpace => {
            tracing::warn!(%error, "the file could not be written again. One copy is good, and the next start tries again");
            Ok(())
        }
        stored => stored,
    }
}

pub(super) fn check_feature_level(identity: &Identity, options: &Options) -> Result<(), Error> {
    // The WAL may hold records of that level, and a node without peers has nobody else to refuse it.
    if identity.feature_level > options.feature_level {
        let why = format!(
            "this program is too old: it speaks feature level {}, and the directory uses {} (`tidelog cluster raise`). Start the node with a newer version",
            options.feature_level, identity.feature_level
        );
        return refuse(options, why);
    }
    Ok(())
}

fn check(identity: &Identity, options: &Options) -> Result<(), Error> {
    if identity.cluster_name != options.cluster_name {
        let why = format!(
            "it belongs to the cluster {:?}, but the configuration names the cluster {:?}: correct [cluster] name, or use another [node] data_dir",
            identity.cluster_name, options.cluster_name
        );
        return refuse(options, why);
    }
    if identity.node != options.node {
        let why = format!(
            "it belongs to node {}, but the configuration is that of node {}: correct [node] id, or use that node's own directory",
            identity.node, options.node
        );
        return refuse(options, why);
    }
    check_feature_level(identity, options)?;
    let shards = if options.shards == 0 { identity.shard_count } else { options.shards };
    let shards = u64::from(shards);
    for (what, directory, configured) in [
        ("version of the key hash", u64::from(identity.key_hash), u64::from(MAP_VERSION)),
        ("[node] shards", u64::from(identity.shard_count), shards),
    ] {
        if directory != configured {
            let way_out = match identity.bootstrapped {
                Some(_) if what == "[node] shards" => {
                    "This cannot be changed later: correct the configuration, or replace the node by one with an empty directory (`tidelog serve --join`, then `tidelog member replace`)"
                }
                Some(_) => "This cannot be changed later: correct the configuration",
                None => {
                    "The node was never part of a bootstrapped cluster, so the directory holds no records: correct the configuration, or remove the directory if the configuration is right"
                }
            };
            let why = format!(
                "it was created with {what} = {directory}, but the configuration says {configured}. {way_out}"
            );
            return refuse(options, why);
        }
    }
    // A joined node finds the other nodes through its log.
    if let Some(bootstrapped) = identity.bootstrapped.as_ref().filter(|_| !identity.joined) {
        let members: Vec<u64> = bootstrapped.members.iter().map(|m| m.node.get()).collect();
        let configured: Vec<u64> = options.nodes.iter().map(|(n, _)| n.get()).collect();
        if members != configured {
            let why = format!(
                "its cluster was bootstrapped by the nodes {members:?}, but the configuration lists {configured:?}: correct [cluster] nodes"
            );
            return refuse(options, why);
        }
    }
    Ok(())
}

/// Checks that a directory without an identity is empty, apart from known leftovers such as those of a killed
/// `tidelog doctor`.
fn check_empty(fg: &mut Foreground<'_>, options: &Options) -> Result<(), Error> {
    let known = |n: &str| {
        ["LOCK", "identity.tmp", "lost+found"].contains(&n)
            || n.starts_with("identity-")
            || tidelog_io::is_left_by_probe(n)
    };
    match names(fg, options.data_dir.path())?.iter().find(|n| !known(n)) {
        None => Ok(()),
        Some(foreign) => refuse(
            options,
            format!(
                "it has no identity file, and is not empty (it contains {foreign:?}). If it is the directory of a node, restore the identity file; otherwise use an empty directory"
            ),
        ),
    }
}

fn create(fg: &mut Foreground<'_>, options: &Options, incarnation: Incarnation) -> Result<Identity, Error> {
    let dir = &options.data_dir;
    dir.create(fg)?;
    check_empty(fg, options)?;
    for left in names(fg, dir.path())?.into_iter().filter(|name| tidelog_io::is_left_by_probe(name)) {
        // A leftover file only takes space, so a failure is not fatal.
        if let Err(error) = fg.run(Op::Remove { path: dir.path().join(&left) }) {
            tracing::warn!(%error, "a file that `tidelog doctor` left stays");
        }
    }
    let mut identity = Identity {
        cluster_name: options.cluster_name.clone(),
        node: options.node,
        incarnation,
        shard_count: options.shards_of_new(),
        key_hash: MAP_VERSION,
        bootstrapped: None,
        wal_epoch: 0,
        openings: Vec::new(),
        place: None,
        excluded: None,
        joined: options.joins,
        skip_eras: 0,
        feature_level: FIRST,
    };
    // The file of shard 0 is written last, because it makes the directory valid.
    for shard in (0..identity.shard_count).rev().map(ShardId) {
        identity.store_of(fg, dir, shard, true)?;
    }
    tracing::info!(directory = %dir.path().display(), incarnation = format!("{:016x}", incarnation.get()), "data directory created");
    Ok(identity)
}
