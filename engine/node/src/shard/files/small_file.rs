//! A small file that a shard stores next to its WAL, such as `peers` or `time`.
//!
//! The file is replaced atomically by a sequence of asynchronous operations. No tick waits for them, so the node keeps
//! running while its disk is slow. A failure is logged, and the write is retried later.

use crate::model::atomic_file::{AtomicFile, ContentState, FileStep};
use crate::model::error::Error;
use crate::model::options::Options;
use std::path::PathBuf;
use std::time::Duration;
use tidelog_io::{Foreground, Io, IoError, IoErrorKind, IoTag, Op, OpenMode, Output};
use tidelog_types::Monotonic;

/// The delay before a failed write is retried.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(10);
/// The maximum number of bytes that are read from a file.
pub(super) const BYTES_MAX: u64 = 1 << 20;

/// Reads one of a shard's small files. No other operation may be in flight. Returns `None` if the file does not exist,
/// and empty content if it cannot be read, which the callers treat as corruption. `stem` is the file's name without the
/// shard number.
///
/// # Errors
/// If the directory cannot be used.
pub(in crate::shard) fn read(
    io: &mut dyn Io,
    options: &Options,
    stem: &str,
) -> Result<Option<Vec<u8>>, Error> {
    let path = options.data_dir.file(stem, options.shard);
    let mut foreground = Foreground::new(io);
    let (file, bytes) = match foreground.run(Op::Open { path, mode: OpenMode::Read }) {
        Ok(Output::Opened { file, bytes }) => (file, bytes),
        Err(error) if error.kind != IoErrorKind::NotFound => return Err(error.into()),
        _ => {
            drop(foreground.finish());
            return Ok(None);
        }
    };
    let buffer = foreground.io().buffers().take(usize::try_from(bytes.min(BYTES_MAX)).unwrap_or(0));
    let content = match foreground.run(Op::Read { file, offset: 0, buffer }) {
        Ok(Output::Read { buffer, bytes }) => buffer.get(..bytes).unwrap_or_default().to_vec(),
        _ => Vec::new(),
    };
    foreground.run(Op::CloseFile { file })?;
    drop(foreground.finish());
    Ok(Some(content))
}

/// The last known condition of the file on the disk.
#[derive(Clone, Copy, PartialEq, Debug)]
enum OnDisk {
    /// This process has neither read nor written a valid file, so there may be none.
    Unknown,
    Valid,
    /// The file was found to be corrupt or missing, and has not been replaced yet.
    Corrupt,
}

/// Writes one small file in the background.
#[derive(Debug)]
pub(in crate::shard) struct SmallFile {
    path: PathBuf,
    /// The I/O tag of the file's operations. Only one operation is in flight at a time.
    tag: IoTag,
    /// The newest content, which the file has or is going to get.
    content: Vec<u8>,
    on_disk: OnDisk,
    /// Whether the content has changed since the current write began.
    is_dirty: bool,
    current_write: Option<AtomicFile>,
    /// The error of the current write, stored while its file is being closed.
    pending_error: Option<IoError>,
    retry_at: Option<Monotonic>,
}

impl SmallFile {
    pub(in crate::shard) fn new(options: &Options, stem: &str, tag: IoTag) -> SmallFile {
        SmallFile {
            path: options.data_dir.file(stem, options.shard),
            tag,
            content: Vec::new(),
            on_disk: OnDisk::Unknown,
            is_dirty: false,
            current_write: None,
            pending_error: None,
            retry_at: None,
        }
    }

    /// Starts writing this content, either immediately or after the current write.
    pub(in crate::shard) fn store(&mut self, io: &mut dyn Io, content: Vec<u8>) {
        (self.content, self.is_dirty) = (content, true);
        if self.current_write.is_none() {
            self.start_write(io);
        }
    }

    /// Records the valid content that the file had at startup.
    pub(super) fn on_loaded(&mut self, content: Vec<u8>) {
        (self.content, self.on_disk) = (content, OnDisk::Valid);
    }

    /// Whether the disk should have a valid file.
    pub(super) fn should_be_intact(&self) -> bool {
        self.on_disk == OnDisk::Valid
    }

    pub(in crate::shard) fn is_corrupt(&self) -> bool {
        self.on_disk == OnDisk::Corrupt
    }

    /// Starts writing the newest content again, because the file is corrupt or missing.
    pub(super) fn replace_corrupt(&mut self, io: &mut dyn Io) {
        self.on_disk = OnDisk::Corrupt;
        let content = std::mem::take(&mut self.content);
        self.store(io, content);
    }

    /// The time of the retry after a failed write.
    pub(in crate::shard) fn deadline(&self) -> Option<Monotonic> {
        self.retry_at
    }

    /// Retries a failed write if the retry is due.
    pub(in crate::shard) fn tick(&mut self, io: &mut dyn Io) {
        if self.retry_at.is_some_and(|at| io.clock().now >= at) {
            self.start_write(io);
        }
    }

    fn start_write(&mut self, io: &mut dyn Io) {
        (self.is_dirty, self.retry_at) = (false, None);
        self.current_write = Some(AtomicFile::new(self.path.clone()));
        self.submit_next(io);
    }

    fn submit_next(&mut self, io: &mut dyn Io) {
        match self.current_write.as_ref().map(AtomicFile::step) {
            Some(FileStep::Run(op)) => io.submit(self.tag, op),
            Some(FileStep::Write(file)) => {
                let mut pages = io.buffers().take(self.content.len());
                pages.copy_from_slice(&self.content);
                io.submit(self.tag, Op::WriteDurable { file, offset: 0, data: vec![pages.freeze()] });
            }
            _ if self.is_dirty => self.start_write(io),
            _ => (self.current_write, self.on_disk) = (None, OnDisk::Valid),
        }
    }

    /// Handles a completed operation.
    pub(in crate::shard) fn complete(&mut self, io: &mut dyn Io, result: Result<Output, IoError>) {
        let Some(file) = &mut self.current_write else { return };
        let result = match self.pending_error.take() {
            Some(error) => Err(error),
            None if matches!(file.step(), FileStep::Write(_)) => {
                result.map(|_| file.commit(ContentState::Durable, None))
            }
            None => file.complete(result).map(drop),
        };
        let Err(error) = result else { return self.submit_next(io) };
        if let Some(close_op) = file.close() {
            self.pending_error = Some(error);
            return io.submit(self.tag, close_op);
        }
        tracing::warn!(%error, file = %self.path.display(), "cannot write the file. The node will retry later");
        (self.current_write, self.retry_at) = (None, Some(io.clock().now.after(RETRY_DELAY)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::testing::{poll_for, sim_node};

    #[test]
    fn failed_write_is_retried_and_newest_content_wins() {
        let (world, mut io, options) = sim_node();
        let mut file = SmallFile::new(&options, "peers", IoTag::peers());
        world.fail_next(1, tidelog_sim::DiskFault::WriteError);
        file.store(&mut io, vec![1; 4096]);
        poll_for(&mut io, 2 * RETRY_DELAY.as_secs(), |io, completion| file.complete(io, completion.result));
        assert!(file.deadline().is_some() && read(&mut io, &options, "peers").unwrap().is_none());
        file.tick(&mut io);
        assert_eq!(file.deadline(), None);
        file.store(&mut io, vec![2; 4096]);
        poll_for(&mut io, 2, |io, completion| file.complete(io, completion.result));
        assert_eq!(read(&mut io, &options, "peers").unwrap(), Some(vec![2; 4096]));
    }
}
