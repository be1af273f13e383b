//! The target of a salvage: a new log that no opening accepts until it is complete.
//!
//! An empty file marks the directory. It is durable before any other file, and is removed when all others are durable.

use crate::closing::with_file;
use crate::driver::Driver;
use crate::error::{Error, checked};
use crate::identity::{self, StoreIdentity, UNFINISHED_SALVAGE};
use crate::{Batch, Options};
use std::path::{Path, PathBuf};
use std::task::{Poll, Waker};
use std::time::Duration;
use tidelog_io::{Foreground, Io, Op, OpenMode};

/// A batch is written when it has this many bytes.
const BATCH_BYTES: usize = 4 << 20;
const TURN_MAX: Duration = Duration::from_millis(100);

pub(super) struct NewLog {
    pub(super) driver: Driver,
    dir: PathBuf,
    batch: Batch,
}

impl NewLog {
    /// Marks an empty directory, or empties one that has the mark.
    pub(super) fn claim(io: &mut dyn Io, dir: &Path) -> Result<(), Error> {
        identity::create_directory(io, dir)?;
        let names = identity::names(io, dir)?;
        let mut disk = Foreground::new(io);
        if names.is_empty() {
            checked(with_file(&mut disk, &dir.join(UNFINISHED_SALVAGE), OpenMode::Create, |_, _, _| Ok(())))?;
        } else if !names.iter().any(|name| name == UNFINISHED_SALVAGE) {
            return Err(Error::Options { what: "the target of a salvage: a missing or empty directory" });
        }
        for name in names.iter().filter(|name| *name != UNFINISHED_SALVAGE) {
            checked(disk.run(Op::Remove { path: dir.join(name) }))?;
        }
        checked(disk.run(Op::SyncDir { path: dir.to_path_buf() })).map(drop)
    }

    /// Creates a log in a directory that was claimed.
    pub(super) fn create(mut io: Box<dyn Io>, dir: &Path, segment_bytes: u64) -> Result<NewLog, Error> {
        let options = Options { segment_bytes, cache_bytes: 0, ..Options::new(dir) };
        let identity = StoreIdentity::create(&mut *io, &options)?;
        Ok(NewLog { driver: Driver::open_as(io, &options, identity)?, dir: options.dir, batch: Batch::new() })
    }

    /// The batch for the next changes.
    pub(super) fn batch(&mut self) -> Result<&mut Batch, Error> {
        if self.batch.bytes >= BATCH_BYTES {
            self.flush()?;
        }
        Ok(&mut self.batch)
    }

    /// Closes the log, and removes the mark.
    pub(super) fn finish(mut self) -> Result<(), Error> {
        self.flush()?;
        self.driver.log().front.close();
        while self.driver.turn(TURN_MAX) {}
        self.driver.log().front.result_of_close()?;
        let mut disk = Foreground::new(self.driver.io());
        checked(disk.run(Op::Remove { path: self.dir.join(UNFINISHED_SALVAGE) }))?;
        checked(disk.run(Op::SyncDir { path: self.dir })).map(drop)
    }

    fn flush(&mut self) -> Result<(), Error> {
        let front = &self.driver.log().front;
        let Poll::Ready((write, _)) = front.write(&mut self.batch, Waker::noop(), false)? else {
            unreachable!("a log without pending writes has room");
        };
        while !front.is_durable(write) {
            if !self.driver.turn(TURN_MAX) {
                return Err(front.end_reason());
            }
        }
        Ok(())
    }
}
