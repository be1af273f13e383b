//! The identity of a directory: the name of an empty file in it.
//!
//! The name is `local-1-STORE-SEGMENT-EPOCH-RECORD`: the version of the format, a random number that every batch repeats,
//! the length of a segment, and the newest epoch and record of the journal that the WAL is known to have. A name is
//! created and changed atomically, and needs no checksum. It tells a new directory from one that has lost its segments,
//! and a whole log from one that has lost its end.

use crate::closing::with_file;
use crate::error::{Error, checked};
use crate::front::WATCH_EVERY;
use crate::journal::CommittedState;
use crate::options::{Options, is_segment_length};
use std::path::Path;
use tidelog_io::{Foreground, Io, Op, OpenMode, Output};
use tidelog_types::limits::{BATCH_BYTES_MAX, PAGE_BYTES};
use tidelog_types::{Incarnation, NodeId, ShardId};

const PREFIX: &str = "local-1-";
/// The file that marks a partial copy of a log.
pub(crate) const UNFINISHED_SALVAGE: &str = "unfinished-salvage";
/// The names that a directory may have before it holds a log.
const HARMLESS: [&str; 2] = ["LOCK", "lost+found"];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct StoreIdentity {
    pub(crate) store: u64,
    pub(crate) segment_bytes: u64,
    /// It is 0 until the first opening is complete.
    pub(crate) epoch: u64,
    /// The last record of the journal at the last opening or clean close.
    pub(crate) record: u64,
}

impl StoreIdentity {
    /// Reads the identity of the directory, or gives an empty directory one.
    pub(crate) fn establish(io: &mut dyn Io, options: &Options) -> Result<StoreIdentity, Error> {
        let identity =
            StoreIdentity::find(io, &options.dir)?.map_or_else(|| StoreIdentity::create(io, options), Ok)?;
        // The name must be durable before any segment is, also if a killed process has left it.
        checked(Foreground::new(io).run(Op::SyncDir { path: options.dir.clone() }))?;
        Ok(identity)
    }

    /// Returns `None` for an empty directory.
    fn find(io: &mut dyn Io, dir: &Path) -> Result<Option<StoreIdentity>, Error> {
        let mut names = names(io, dir)?;
        if names.iter().any(|name| name == UNFINISHED_SALVAGE) {
            return Err(Error::UnfinishedSalvage { dir: dir.to_path_buf() });
        }
        let known: Vec<_> = names.iter().filter_map(|name| StoreIdentity::parse(name)).collect();
        match (known.as_slice(), names.pop()) {
            ([identity], _) => Ok(Some(*identity)),
            (_, Some(name)) => Err(Error::Foreign { dir: dir.to_path_buf(), name }),
            (_, None) => Ok(None),
        }
    }

    /// Reads the identity, or takes a lost one from a segment. Returns whether it did the latter.
    pub(crate) fn find_or_guess(io: &mut dyn Io, dir: &Path) -> Result<(StoreIdentity, bool), Error> {
        let is_of_other_version = |name: &String| name.starts_with("local-") && !name.starts_with(PREFIX);
        match StoreIdentity::find(io, dir) {
            Err(error @ Error::Foreign { .. }) if !names(io, dir)?.iter().any(is_of_other_version) => {
                let header = tidelog_wal::inspect::newest_header(io, dir).ok_or(error)?;
                Ok((
                    StoreIdentity { store: header.store.0, segment_bytes: header.bytes, epoch: 0, record: 0 },
                    true,
                ))
            }
            found => Ok((found?.ok_or(Error::Options { what: "dir must have a log, and is empty" })?, false)),
        }
    }

    pub(crate) fn create(io: &mut dyn Io, options: &Options) -> Result<StoreIdentity, Error> {
        let new =
            StoreIdentity { store: io.random(), segment_bytes: options.segment_bytes, epoch: 0, record: 0 };
        checked(with_file(
            &mut Foreground::new(io),
            &options.dir.join(new.name()),
            OpenMode::Create,
            |_, _, _| Ok(()),
        ))?;
        Ok(new)
    }

    /// Records that the WAL has begun `epoch`, and that `state` is durable.
    pub(crate) fn raise(
        &mut self,
        io: &mut dyn Io,
        dir: &Path,
        epoch: u64,
        state: &CommittedState,
    ) -> Result<(), Error> {
        let from = dir.join(self.name());
        (self.epoch, self.record) = (epoch, state.record);
        let mut disk = Foreground::new(io);
        checked(disk.run(Op::Rename { from, to: dir.join(self.name()) }))?;
        checked(disk.run(Op::SyncDir { path: dir.to_path_buf() })).map(drop)
    }

    /// The settings of this log's WAL.
    pub(crate) fn wal_options(&self, dir: &Path) -> tidelog_wal::Options {
        let segment_bytes = self.segment_bytes;
        let batch_bytes_max = BATCH_BYTES_MAX.min(segment_bytes as usize / 4) / PAGE_BYTES * PAGE_BYTES;
        tidelog_wal::Options {
            segment_bytes,
            batch_bytes_max,
            checkpoint_every: segment_bytes,
            // The front has the newest entries.
            cache_bytes_max: batch_bytes_max,
            epoch_min: self.epoch,
            // With a shorter time, each batch of a caller would have to wake the thread.
            marker_after: WATCH_EVERY,
            ..tidelog_wal::Options::new(dir, NodeId(1), ShardId(0), Incarnation(self.store))
        }
    }

    fn name(&self) -> String {
        let record = if self.record == 0 { String::new() } else { format!("-{:x}", self.record) };
        format!("{PREFIX}{:016x}-{:x}-{:x}{record}", self.store, self.segment_bytes, self.epoch)
    }

    fn parse(name: &str) -> Option<StoreIdentity> {
        let mut numbers = name.strip_prefix(PREFIX)?.split('-').map(|it| u64::from_str_radix(it, 16).ok());
        let identity = StoreIdentity {
            store: numbers.next()??,
            segment_bytes: numbers.next()??,
            epoch: numbers.next()??,
            record: numbers.next().unwrap_or(Some(0))?,
        };
        (identity.name() == name && is_segment_length(identity.segment_bytes)).then_some(identity)
    }
}

/// Creates the directory if it is missing. The first opening of the WAL makes its name durable.
pub(crate) fn create_directory(io: &mut dyn Io, dir: &Path) -> Result<(), Error> {
    checked(Foreground::new(io).run(Op::CreateDir { path: dir.to_path_buf() })).map(drop)
}

/// The names in the directory, without the harmless ones.
pub(crate) fn names(io: &mut dyn Io, dir: &Path) -> Result<Vec<String>, Error> {
    let Output::Names(mut names) = checked(Foreground::new(io).run(Op::List { path: dir.to_path_buf() }))?
    else {
        return Err(Error::io(format!("{} cannot be listed", dir.display())));
    };
    names.retain(|name| !HARMLESS.contains(&name.as_str()));
    Ok(names)
}
