//! The target of a salvage, which copies the intact data of a corrupt local log into a new log. The new log cannot be
//! opened until it is complete.
//!
//! An empty marker file identifies the directory as incomplete. The marker is durable before any other file, and is
//! removed once all other files are durable.

use crate::clean_close::with_file;
use crate::driver::Driver;
use crate::error::{Error, map_io_error};
use crate::identity::{self, StoreIdentity, UNFINISHED_SALVAGE};
use crate::{Batch, Options};
use std::path::{Path, PathBuf};
use std::task::{Poll, Waker};
use std::time::Duration;
use tidelog_io::{Foreground, Io, Op, OpenMode};

/// A batch is written when it has this many bytes.
const BATCH_BYTES: usize = 4 << 20;
/// The longest wait for I/O in one tick of the log's event loop.
const TICK_WAIT_MAX: Duration = Duration::from_millis(100);

pub(super) struct NewLog {
    /// The new log has no thread, so this module runs its event loop by calling `Driver::tick`.
    pub(super) driver: Driver,
    dir: PathBuf,
    /// The changes that have not been written yet.
    batch: Batch,
}

impl NewLog {
    /// Creates the marker in an empty directory, or clears a directory that already has the marker.
    pub(super) fn claim(io: &mut dyn Io, dir: &Path) -> Result<(), Error> {
        identity::create_directory(io, dir)?;
        let names = identity::list_names(io, dir)?;
        let mut disk = Foreground::new(io);
        if names.is_empty() {
            map_io_error(with_file(
                &mut disk,
                &dir.join(UNFINISHED_SALVAGE),
                OpenMode::Create,
                |_, _, _| Ok(()),
            ))?;
        } else if !names.iter().any(|name| name == UNFINISHED_SALVAGE) {
            return Err(Error::Options {
                description: "the target directory of a salvage must be empty or not exist",
            });
        }
        for name in names.iter().filter(|name| *name != UNFINISHED_SALVAGE) {
            map_io_error(disk.run(Op::Remove { path: dir.join(name) }))?;
        }
        map_io_error(disk.run(Op::SyncDir { path: dir.to_path_buf() })).map(drop)
    }

    /// Creates a log in a directory that `claim` has prepared.
    pub(super) fn create(mut io: Box<dyn Io>, dir: &Path, segment_bytes: u64) -> Result<NewLog, Error> {
        let options = Options { segment_bytes, cache_bytes: 0, ..Options::new(dir) };
        let identity = StoreIdentity::create(&mut *io, &options)?;
        Ok(NewLog {
            driver: Driver::open_with_identity(io, &options, identity)?,
            dir: options.dir,
            batch: Batch::new(),
        })
    }

    /// The batch for the next changes. If the current batch is full, it is written first.
    pub(super) fn batch(&mut self) -> Result<&mut Batch, Error> {
        if self.batch.bytes >= BATCH_BYTES {
            self.flush()?;
        }
        Ok(&mut self.batch)
    }

    /// Closes the log, and removes the marker.
    pub(super) fn finish(mut self) -> Result<(), Error> {
        self.flush()?;
        self.driver.log().frontend.close();
        while self.driver.tick(TICK_WAIT_MAX) {}
        self.driver.log().frontend.close_result()?;
        let mut disk = Foreground::new(self.driver.io());
        map_io_error(disk.run(Op::Remove { path: self.dir.join(UNFINISHED_SALVAGE) }))?;
        map_io_error(disk.run(Op::SyncDir { path: self.dir })).map(drop)
    }

    /// Writes the batch, and runs the event loop until the batch is durable.
    fn flush(&mut self) -> Result<(), Error> {
        let frontend = &self.driver.log().frontend;
        let is_blocking = false;
        let Poll::Ready((write_number, _)) = frontend.write(&mut self.batch, Waker::noop(), is_blocking)?
        else {
            unreachable!("a log without pending writes accepts a write immediately");
        };
        while !frontend.is_durable(write_number) {
            if !self.driver.tick(TICK_WAIT_MAX) {
                return Err(frontend.stop_reason());
            }
        }
        Ok(())
    }
}
