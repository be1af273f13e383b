//! The data directory of a node: its paths, its lock and its free space. This module does not interpret file contents.
//!
//! | Name | Content |
//! |---|---|
//! | `LOCK` | the lock of the process that uses the directory |
//! | `identity`, `peers`, `time`, `addresses` | metadata files of shard 0. The files of shard 1 end in `-0001` |
//! | `shard-0000/` | the WAL of a shard |
//! | `snap/<partition>/` | the snapshots of a partition |

use crate::model::error::Error;
use std::path::{Path, PathBuf};
use tidelog_io::{DirectoryLock, Foreground, Io, IoErrorKind, LockError, Op};
use tidelog_types::{PartitionId, ShardId};

/// A file outside the WAL that is missing, unreadable or corrupt.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CorruptFile {
    /// The file.
    pub path: PathBuf,
    /// A description of the problem.
    pub reason: String,
    /// Whether the file's content exists nowhere else in the directory. If it does exist elsewhere, the node starts
    /// without the file and rewrites it.
    pub is_required: bool,
}

/// A node's data directory, which need not exist.
#[derive(Clone, Debug)]
pub struct DataDir(PathBuf);

impl DataDir {
    /// Wraps the path without touching the file system.
    pub fn new(path: impl Into<PathBuf>) -> DataDir {
        DataDir(path.into())
    }

    /// The path of the directory itself.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// The path of one of a shard's metadata files.
    pub fn file(&self, stem: &str, shard: ShardId) -> PathBuf {
        self.0.join(DataDir::file_name(stem, shard))
    }

    /// The name of one of a shard's metadata files.
    pub(crate) fn file_name(stem: &str, shard: ShardId) -> String {
        match shard.get() {
            0 => stem.to_owned(),
            shard => format!("{stem}-{shard:04}"),
        }
    }

    /// The directory of a shard's WAL.
    pub fn wal(&self, shard: ShardId) -> PathBuf {
        self.0.join(format!("shard-{:04}", shard.get()))
    }

    /// The directory of all partitions' snapshots.
    pub(crate) fn snapshot_root(&self) -> PathBuf {
        self.0.join("snap")
    }

    /// The directory of one partition's snapshots.
    pub(crate) fn snapshots(&self, partition: PartitionId) -> PathBuf {
        self.snapshot_root().join(partition.get().to_string())
    }

    /// The operations that durably create [`Self::snapshots`], to be run in order.
    pub(crate) fn create_snapshots(&self, partition: PartitionId) -> [Op; 4] {
        [
            Op::CreateDir { path: self.snapshot_root() },
            self.sync(),
            Op::CreateDir { path: self.snapshots(partition) },
            Op::SyncDir { path: self.snapshot_root() },
        ]
    }

    /// The operation that fsyncs the directory, which makes its entries durable.
    pub(crate) fn sync(&self) -> Op {
        Op::SyncDir { path: self.0.clone() }
    }

    /// The operation that queries the free space.
    pub(crate) fn free_space(&self) -> Op {
        Op::Space { path: self.0.clone() }
    }

    /// Durably creates the directory and its parents, if they are missing.
    pub(crate) fn create(&self, fg: &mut Foreground<'_>) -> Result<(), Error> {
        let mut missing_dirs = Vec::new();
        let mut current = Some(self.path());
        while let Some(path) = current.filter(|path| !path.as_os_str().is_empty()) {
            match fg.run(Op::List { path: path.to_owned() }) {
                Err(error) if error.kind == IoErrorKind::NotFound => missing_dirs.push(path.to_owned()),
                Err(error) => return Err(error.into()),
                Ok(_) => {
                    // A killed process may have created the directory without an fsync of its parent.
                    sync_parent(fg, path)?;
                    break;
                }
            }
            current = path.parent();
        }
        for path in missing_dirs.into_iter().rev() {
            fg.run(Op::CreateDir { path: path.clone() })?;
            sync_parent(fg, &path)?;
        }
        Ok(())
    }

    /// Creates the directory if it is missing, and locks it. No other operation may be in flight.
    pub(crate) fn lock(&self, io: &mut dyn Io) -> Result<DirectoryLock, Error> {
        self.create(&mut Foreground::new(io)).map_err(|error| self.unusable(&error))?;
        tidelog_io::lock_directory(&self.0).map_err(|error| self.lock_error(error))
    }

    /// Checks that this user has permission to lock the directory.
    pub(crate) fn check_lockable(&self) -> Result<(), Error> {
        tidelog_io::may_lock_directory(&self.0).map_err(|error| self.unusable(&error))
    }

    /// Checks that nobody holds the lock.
    pub(crate) fn check_unlocked(&self) -> Result<(), Error> {
        tidelog_io::check_unlocked(&self.0).map_err(|error| self.lock_error(error))
    }

    /// Builds the error that rejects this directory.
    pub(crate) fn rejection(&self, reason: String) -> Error {
        Error::Directory { path: self.0.clone(), reason }
    }

    /// The error for a directory that cannot be created or written to.
    pub(crate) fn unusable(&self, reason: &dyn std::fmt::Display) -> Error {
        self.rejection(format!("{reason}. Set [node] data_dir to a directory that this user can write to"))
    }

    fn lock_error(&self, error: LockError) -> Error {
        match error {
            LockError::Io(error) => self.unusable(&error),
            LockError::Held { holder, .. } => {
                self.rejection(format!("it is {}", LockError::in_use_message(holder)))
            }
        }
    }
}

fn sync_parent(fg: &mut Foreground<'_>, path: &Path) -> Result<(), Error> {
    let Some(parent) = path.parent() else { return Ok(()) };
    let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
    fg.run(Op::SyncDir { path: parent.to_owned() })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_sim::World;

    #[test]
    fn created_directories_survive_a_power_loss() {
        // Each seed makes the simulated power loss drop different changes that were not fsynced.
        for world in (0..16).map(World::new) {
            let dir = DataDir::new("/data/a/b");
            let mut io = world.boot(1);
            let mut fg = Foreground::new(&mut io);
            dir.create(&mut fg).unwrap();
            for op in dir.create_snapshots(PartitionId(7)) {
                fg.run(op).unwrap();
            }
            world.crash(1);
            drop(io);
            Foreground::new(&mut world.boot(1)).run(Op::List { path: "/data/a/b/snap/7".into() }).unwrap();
        }
    }
}
