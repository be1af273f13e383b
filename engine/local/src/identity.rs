//! The identity of a directory: the name of an empty file in it.
//!
//! The name is `local-1-STORE-SEGMENT-EPOCH`: the version of the format, a random number that every batch repeats, the
//! length of a segment, and the newest epoch that the WAL is known to have. A name is created and changed atomically, and
//! needs no checksum. It tells a new directory from one that has lost its segments.

use crate::error::{Error, checked};
use crate::options::{Options, is_segment_length};
use std::path::Path;
use tidelog_io::{Foreground, Io, Op, OpenMode, Output};

const PREFIX: &str = "local-1-";
/// The names that a directory may have before it holds a log.
const HARMLESS: [&str; 2] = ["LOCK", "lost+found"];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct StoreIdentity {
    pub(crate) store: u64,
    pub(crate) segment_bytes: u64,
    /// It is 0 until the first opening is complete.
    pub(crate) epoch: u64,
}

impl StoreIdentity {
    /// Reads the identity of the directory, or gives an empty directory one.
    pub(crate) fn establish(io: &mut dyn Io, options: &Options) -> Result<StoreIdentity, Error> {
        let (dir, mut disk) = (&options.dir, Foreground::new(io));
        let Output::Names(mut names) = checked(disk.run(Op::List { path: dir.clone() }))? else {
            return Err(Error::io(format!("{} cannot be listed", dir.display())));
        };
        names.retain(|name| !HARMLESS.contains(&name.as_str()));
        let known: Vec<_> = names.iter().filter_map(|name| StoreIdentity::parse(name)).collect();
        let identity = match (known.as_slice(), names.pop()) {
            ([identity], _) => *identity,
            (_, Some(name)) => return Err(Error::Foreign { dir: dir.clone(), name }),
            (_, None) => {
                let new = StoreIdentity {
                    store: disk.io().random(),
                    segment_bytes: options.segment_bytes,
                    epoch: 0,
                };
                let create = Op::Open { path: dir.join(new.name()), mode: OpenMode::Create };
                if let Output::Opened { file, .. } = checked(disk.run(create))? {
                    checked(disk.run(Op::CloseFile { file }))?;
                }
                new
            }
        };
        // The name must be durable before any segment is, also if a killed process has left it.
        checked(disk.run(Op::SyncDir { path: dir.clone() }))?;
        Ok(identity)
    }

    /// Records that the WAL has begun `epoch`.
    pub(crate) fn raise(self, io: &mut dyn Io, dir: &Path, epoch: u64) -> Result<(), Error> {
        let (from, to) = (dir.join(self.name()), dir.join(StoreIdentity { epoch, ..self }.name()));
        let mut disk = Foreground::new(io);
        checked(disk.run(Op::Rename { from, to }))?;
        checked(disk.run(Op::SyncDir { path: dir.to_path_buf() })).map(drop)
    }

    fn name(&self) -> String {
        format!("{PREFIX}{:016x}-{:x}-{:x}", self.store, self.segment_bytes, self.epoch)
    }

    fn parse(name: &str) -> Option<StoreIdentity> {
        let mut numbers = name.strip_prefix(PREFIX)?.split('-').map(|it| u64::from_str_radix(it, 16).ok());
        let identity = StoreIdentity {
            store: numbers.next()??,
            segment_bytes: numbers.next()??,
            epoch: numbers.next()??,
        };
        (identity.name() == name && is_segment_length(identity.segment_bytes)).then_some(identity)
    }
}

/// Creates the directory if it is missing. The first opening of the WAL makes its name durable.
pub(crate) fn create_directory(io: &mut dyn Io, dir: &Path) -> Result<(), Error> {
    checked(Foreground::new(io).run(Op::CreateDir { path: dir.to_path_buf() })).map(drop)
}
