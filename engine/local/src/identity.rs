//! The identity of a local log's directory, which is encoded in the name of an empty file in it.
//!
//! The name is `local-2-STORE-SEGMENT-EPOCH`: the format version, a random store id that every WAL batch repeats, the
//! segment size, and the newest WAL epoch that the WAL is known to contain. The WAL epoch increases at every open.
//!
//! A file name is created and changed atomically, and needs no checksum. The identity distinguishes a new directory
//! from one that has lost its segments, and an intact log from one that has lost its newest epoch.

use crate::clean_close::with_file;
use crate::error::{Error, map_io_error};
use crate::frontend::POLL_INTERVAL;
use crate::options::{Options, is_valid_segment_size};
use std::path::Path;
use tidelog_io::{Foreground, Io, Op, OpenMode, Output};
use tidelog_types::limits::{BATCH_BYTES_MAX, PAGE_BYTES};
use tidelog_types::{Incarnation, NodeId, ShardId};

const PREFIX: &str = "local-2-";
/// The prefix in the local logs of Tidelog 0.3.
const PREFIX_OF_0_3: &str = "local-1-";
/// The file that marks the incomplete target of a salvage, which copies the intact data of a corrupt log into a new
/// one.
pub(crate) const UNFINISHED_SALVAGE: &str = "unfinished-salvage";
/// The file names that a directory may contain and still count as empty.
const IGNORED_NAMES: [&str; 2] = ["LOCK", "lost+found"];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct StoreIdentity {
    pub(crate) store_id: u64,
    pub(crate) segment_bytes: u64,
    /// The WAL epoch, which advances at every open. It is 0 until the first open has completed.
    pub(crate) epoch: u64,
}

impl StoreIdentity {
    /// Reads the identity of the directory, or creates one if the directory is empty.
    pub(crate) fn load_or_create(io: &mut dyn Io, options: &Options) -> Result<StoreIdentity, Error> {
        let identity =
            StoreIdentity::find(io, &options.dir)?.map_or_else(|| StoreIdentity::create(io, options), Ok)?;
        // The name must be durable before any segment is, even if it was created by a process that was then killed.
        map_io_error(Foreground::new(io).run(Op::SyncDir { path: options.dir.clone() }))?;
        Ok(identity)
    }

    /// Reads the identity from the directory's file names. Returns `None` for an empty directory, and fails if any
    /// other directory does not have exactly one identity file.
    fn find(io: &mut dyn Io, dir: &Path) -> Result<Option<StoreIdentity>, Error> {
        let mut names = list_names(io, dir)?;
        reject_version_0_3(dir, &names)?;
        if names.iter().any(|name| name == UNFINISHED_SALVAGE) {
            return Err(Error::UnfinishedSalvage { dir: dir.to_path_buf() });
        }
        let identities: Vec<_> = names.iter().filter_map(|name| StoreIdentity::parse(name)).collect();
        match (identities.as_slice(), names.pop()) {
            ([identity], _) => Ok(Some(*identity)),
            (_, Some(name)) => Err(Error::Foreign { dir: dir.to_path_buf(), name }),
            (_, None) => Ok(None),
        }
    }

    /// Reads the identity, or reconstructs it from a segment header if its file is lost. Also returns whether it was
    /// reconstructed.
    pub(crate) fn find_or_reconstruct(io: &mut dyn Io, dir: &Path) -> Result<(StoreIdentity, bool), Error> {
        let is_other_version = |name: &String| name.starts_with("local-") && !name.starts_with(PREFIX);
        match StoreIdentity::find(io, dir) {
            // An identity file of another format version is not a lost identity, so that error stands.
            Err(error @ Error::Foreign { .. }) if !list_names(io, dir)?.iter().any(is_other_version) => {
                let header = tidelog_wal::inspect::newest_header(io, dir).ok_or(error)?;
                // The WAL calls the store id an incarnation. The newest known epoch cannot be reconstructed.
                Ok((
                    StoreIdentity { store_id: header.incarnation.0, segment_bytes: header.bytes, epoch: 0 },
                    true, // reconstructed
                ))
            }
            find_result => Ok((
                find_result?.ok_or(Error::Options {
                    description: "dir must contain an existing log, but it is empty",
                })?,
                false, // not reconstructed
            )),
        }
    }

    /// Creates the identity file of a new log. The caller must fsync the directory.
    pub(crate) fn create(io: &mut dyn Io, options: &Options) -> Result<StoreIdentity, Error> {
        let identity =
            StoreIdentity { store_id: io.random(), segment_bytes: options.segment_bytes, epoch: 0 };
        map_io_error(with_file(
            &mut Foreground::new(io),
            &options.dir.join(identity.file_name()),
            OpenMode::Create,
            |_, _, _| Ok(()),
        ))?;
        Ok(identity)
    }

    /// Records that the WAL has begun `epoch`, by renaming the identity file.
    pub(crate) fn advance(&mut self, io: &mut dyn Io, dir: &Path, epoch: u64) -> Result<(), Error> {
        let old_path = dir.join(self.file_name());
        self.epoch = epoch;
        let mut disk = Foreground::new(io);
        map_io_error(disk.run(Op::Rename { from: old_path, to: dir.join(self.file_name()) }))?;
        map_io_error(disk.run(Op::SyncDir { path: dir.to_path_buf() })).map(drop)
    }

    /// The settings of this log's WAL.
    pub(crate) fn wal_options(&self, dir: &Path) -> tidelog_wal::Options {
        let segment_bytes = self.segment_bytes;
        let batch_bytes_max = BATCH_BYTES_MAX.min(segment_bytes as usize / 4) / PAGE_BYTES * PAGE_BYTES;
        tidelog_wal::Options {
            segment_bytes,
            batch_bytes_max,
            checkpoint_every: segment_bytes,
            // The WAL needs only a small cache, because the frontend caches the newest entries.
            cache_bytes_max: batch_bytes_max,
            epoch_min: self.epoch,
            // An idle WAL writes a sync marker after this delay. While callers write batches on their own threads, the
            // log's thread wakes up every `POLL_INTERVAL` anyway. With a shorter delay, each of those batches would
            // have to wake it for the marker.
            marker_after: POLL_INTERVAL,
            // A local log has neither nodes nor shards, so their ids are constants.
            ..tidelog_wal::Options::new(dir, NodeId(1), ShardId(0), Incarnation(self.store_id))
        }
    }

    fn file_name(&self) -> String {
        format!("{PREFIX}{:016x}-{:x}-{:x}", self.store_id, self.segment_bytes, self.epoch)
    }

    fn parse(name: &str) -> Option<StoreIdentity> {
        let mut numbers = name.strip_prefix(PREFIX)?.split('-').map(|it| u64::from_str_radix(it, 16).ok());
        let identity = StoreIdentity {
            store_id: numbers.next()??,
            segment_bytes: numbers.next()??,
            epoch: numbers.next()??,
        };
        // Comparing with `file_name` rejects names with extra fields or non-canonical numbers.
        (identity.file_name() == name && is_valid_segment_size(identity.segment_bytes)).then_some(identity)
    }
}

/// Fails if `dir` contains a local log of Tidelog 0.3. This check precedes the directory lock, because taking the lock
/// writes to the directory.
///
/// # Errors
/// [`Error::OldVersion`].
pub fn check_version(io: &mut dyn Io, dir: &Path) -> Result<(), Error> {
    // If the directory cannot be listed, the steps that follow report that.
    reject_version_0_3(dir, &list_names(io, dir).unwrap_or_default())
}

fn reject_version_0_3(dir: &Path, names: &[String]) -> Result<(), Error> {
    if names.iter().any(|name| name.starts_with(PREFIX_OF_0_3)) {
        return Err(Error::OldVersion { dir: dir.to_path_buf() });
    }
    Ok(())
}

/// Creates the directory if it is missing. The first open of the WAL makes its directory entry durable.
pub(crate) fn create_directory(io: &mut dyn Io, dir: &Path) -> Result<(), Error> {
    map_io_error(Foreground::new(io).run(Op::CreateDir { path: dir.to_path_buf() })).map(drop)
}

/// Lists the file names in the directory, except for those in `IGNORED_NAMES`.
pub(crate) fn list_names(io: &mut dyn Io, dir: &Path) -> Result<Vec<String>, Error> {
    let Output::Names(mut names) =
        map_io_error(Foreground::new(io).run(Op::List { path: dir.to_path_buf() }))?
    else {
        return Err(Error::io(format!("cannot list the directory {}", dir.display())));
    };
    names.retain(|name| !IGNORED_NAMES.contains(&name.as_str()));
    Ok(names)
}
