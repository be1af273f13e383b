//! A small file of a shard beside its WAL, such as `peers` and `time`.
//!
//! The file is replaced as a whole, one operation after the other, and no turn waits for it: the node goes on
//! while its disk is slow. A failure is reported, and the file is written again later.

use crate::model::atomic_file::{AtomicFile, ContentState, FileStep};
use crate::model::error::Error;
use crate::model::options::Options;
use std::path::PathBuf;
use std::time::Duration;
use tidelog_io::{Foreground, Io, IoError, IoErrorKind, IoTag, Op, OpenMode, Output};
use tidelog_types::Monotonic;

/// Time after which a file that could not be written is written again.
const AGAIN_AFTER: Duration = Duration::from_secs(10);
/// Longest file that is read.
const BYTES_MAX: u64 = 1 << 20;

/// Reads a shard's file, while no other operation is in flight. Returns `None` if there is no such file, and empty
/// content if it cannot be read.
///
/// # Errors
/// If the directory cannot be used.
pub(in crate::shard) fn read(
    io: &mut dyn Io,
    options: &Options,
    stem: &str,
) -> Result<Option<Vec<u8>>, Error> {
    let path = options.data_dir.file(stem, options.shard);
    let mut fg = Foreground::new(io);
    let (file, bytes) = match fg.run(Op::Open { path, mode: OpenMode::Read }) {
        Ok(Output::Opened { file, bytes }) => (file, bytes),
        Err(error) if error.kind != IoErrorKind::NotFound => return Err(error.into()),
        _ => {
            drop(fg.finish());
            return Ok(None);
        }
    };
    let buffer = fg.io().buffers().take(usize::try_from(bytes.min(BYTES_MAX)).unwrap_or(0));
    let content = match fg.run(Op::Read { file, offset: 0, buffer }) {
        Ok(Output::Read { buffer, bytes }) => buffer.get(..bytes).unwrap_or_default().to_vec(),
        _ => Vec::new(),
    };
    fg.run(Op::CloseFile { file })?;
    drop(fg.finish());
    Ok(Some(content))
}

/// The writer of one file.
#[derive(Debug)]
pub(in crate::shard) struct SmallFile {
    path: PathBuf,
    /// The I/O token of the file's operations. Only one is in flight at a time.
    tag: IoTag,
    /// The content that is to be written, or is being written.
    content: Vec<u8>,
    /// Whether the content has changed since the current write began.
    changed: bool,
    writing: Option<AtomicFile>,
    /// The error of the current write, while its file is closed.
    failed: Option<IoError>,
    again_at: Option<Monotonic>,
}

impl SmallFile {
    pub(in crate::shard) fn new(options: &Options, stem: &str, tag: IoTag) -> SmallFile {
        SmallFile {
            path: options.data_dir.file(stem, options.shard),
            tag,
            content: Vec::new(),
            changed: false,
            writing: None,
            failed: None,
            again_at: None,
        }
    }

    /// Starts to write this content, at once or after the current write.
    pub(in crate::shard) fn store(&mut self, io: &mut dyn Io, content: Vec<u8>) {
        (self.content, self.changed) = (content, true);
        if self.writing.is_none() {
            self.begin(io);
        }
    }

    /// The time of the retry after a failed write.
    pub(in crate::shard) fn deadline(&self) -> Option<Monotonic> {
        self.again_at
    }

    pub(in crate::shard) fn tick(&mut self, io: &mut dyn Io) {
        if self.again_at.is_some_and(|at| io.clock().now >= at) {
            self.begin(io);
        }
    }

    fn begin(&mut self, io: &mut dyn Io) {
        (self.changed, self.again_at) = (false, None);
        self.writing = Some(AtomicFile::new(self.path.clone()));
        self.submit_next(io);
    }

    fn submit_next(&mut self, io: &mut dyn Io) {
        match self.writing.as_ref().map(AtomicFile::step) {
            Some(FileStep::Run(op)) => io.submit(self.tag, op),
            Some(FileStep::Write(file)) => {
                let mut pages = io.buffers().take(self.content.len());
                pages.copy_from_slice(&self.content);
                io.submit(self.tag, Op::WriteDurable { file, offset: 0, data: vec![pages.freeze()] });
            }
            _ if self.changed => self.begin(io),
            _ => self.writing = None,
        }
    }

    /// Handles a completed operation.
    pub(in crate::shard) fn complete(&mut self, io: &mut dyn Io, result: Result<Output, IoError>) {
        let Some(file) = &mut self.writing else { return };
        let result = match self.failed.take() {
            Some(error) => Err(error),
            None if matches!(file.step(), FileStep::Write(_)) => {
                result.map(|_| file.commit(ContentState::Durable, None))
            }
            None => file.complete(result).map(drop),
        };
        let Err(error) = result else { return self.submit_next(io) };
        if let Some(close) = file.close() {
            self.failed = Some(error);
            return io.submit(self.tag, close);
        }
        tracing::warn!(%error, file = %self.path.display(), "the file could not be written. The node tries again later");
        (self.writing, self.again_at) = (None, Some(io.clock().now.after(AGAIN_AFTER)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::testing::{complete_for, site};

    #[test]
    fn a_failed_write_is_repeated_and_the_newest_content_wins() {
        let (world, mut io, options) = site();
        let mut file = SmallFile::new(&options, "peers", IoTag::peers());
        world.fail_next(1, tidelog_sim::DiskFault::WriteError);
        file.store(&mut io, vec![1; 4096]);
        complete_for(&mut io, 2 * AGAIN_AFTER.as_secs(), |io, done| file.complete(io, done.result));
        assert!(file.deadline().is_some() && read(&mut io, &options, "peers").unwrap().is_none());
        file.tick(&mut io);
        assert_eq!(file.deadline(), None);
        file.store(&mut io, vec![2; 4096]);
        complete_for(&mut io, 2, |io, done| file.complete(io, done.result));
        assert_eq!(read(&mut io, &options, "peers").unwrap(), Some(vec![2; 4096]));
    }
}
