//! A small file of a shard beside its WAL, such as `peers` and `time`.
//!
//! The file is replaced as a whole, one operation after the other, and no turn waits for it: the node goes on
//! while its disk is slow. A failure is reported, and the file is written again later.

use crate::model::error::Error;
use crate::model::options::Options;
use std::path::PathBuf;
use std::time::Duration;
use tidelog_io::{FileId, Foreground, Io, IoError, IoErrorKind, IoTag, Op, OpenMode, Output};
use tidelog_types::{Monotonic, ShardId};

/// Time after which a file that could not be written is written again.
const AGAIN_AFTER: Duration = Duration::from_secs(10);
/// Longest file that is read.
const BYTES_MAX: u64 = 1 << 20;

/// The name of a shard's file.
pub(super) fn name(stem: &str, shard: ShardId) -> String {
    match shard.get() {
        0 => stem.to_owned(),
        shard => format!("{stem}-{shard:04}"),
    }
}

/// Reads a shard's file, while no other operation is in flight. Returns `None` if there is no such file, and empty
/// content if it cannot be read.
///
/// # Errors
/// If the directory cannot be used.
pub(super) fn read(io: &mut dyn Io, options: &Options, stem: &str) -> Result<Option<Vec<u8>>, Error> {
    let path = options.data_dir.join(name(stem, options.shard));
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

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum WriteStage {
    Idle,
    /// Removes the temporary file, which a killed process may have left.
    Clear,
    Create,
    Write,
    Close,
    Rename,
    SyncDir,
}

/// The writer of one file.
#[derive(Debug)]
pub(super) struct SmallFile {
    data_dir: PathBuf,
    name: String,
    /// The I/O token of the file's operations. Only one is in flight at a time.
    tag: IoTag,
    /// The content that is to be written, or is being written.
    content: Vec<u8>,
    /// Whether the content has changed since the current write began.
    changed: bool,
    step: WriteStage,
    file: Option<FileId>,
    failed: Option<IoError>,
    again_at: Option<Monotonic>,
}

impl SmallFile {
    pub(super) fn new(options: &Options, stem: &str, tag: IoTag) -> SmallFile {
        SmallFile {
            data_dir: options.data_dir.clone(),
            name: name(stem, options.shard),
            tag,
            content: Vec::new(),
            changed: false,
            step: WriteStage::Idle,
            file: None,
            failed: None,
            again_at: None,
        }
    }

    /// Starts to write this content, at once or after the current write.
    pub(super) fn store(&mut self, io: &mut dyn Io, content: Vec<u8>) {
        (self.content, self.changed) = (content, true);
        if self.step == WriteStage::Idle {
            self.begin(io);
        }
    }

    /// The time of the retry after a failed write.
    pub(super) fn deadline(&self) -> Option<Monotonic> {
        self.again_at
    }

    pub(super) fn tick(&mut self, io: &mut dyn Io) {
        if self.again_at.is_some_and(|at| io.clock().now >= at) {
            self.begin(io);
        }
    }

    fn begin(&mut self, io: &mut dyn Io) {
        (self.changed, self.again_at) = (false, None);
        self.go(io, WriteStage::Clear);
    }

    fn go(&mut self, io: &mut dyn Io, step: WriteStage) {
        let (path, tmp) = (self.data_dir.join(&self.name), self.data_dir.join(format!("{}.tmp", self.name)));
        let op = match (step, self.file) {
            (WriteStage::Clear, _) => Op::Remove { path: tmp },
            (WriteStage::Create, _) => Op::Open { path: tmp, mode: OpenMode::Create },
            (WriteStage::Write, Some(file)) => {
                let mut pages = io.buffers().take(self.content.len());
                pages.copy_from_slice(&self.content);
                Op::WriteDurable { file, offset: 0, data: vec![pages.freeze()] }
            }
            (WriteStage::Close, Some(file)) => Op::CloseFile { file },
            (WriteStage::Rename, _) => Op::Rename { from: tmp, to: path },
            (WriteStage::SyncDir, _) => Op::SyncDir { path: self.data_dir.clone() },
            (WriteStage::Idle | WriteStage::Write | WriteStage::Close, _) => return,
        };
        self.step = step;
        io.submit(self.tag, op);
    }

    /// Handles a completed operation.
    pub(super) fn complete(&mut self, io: &mut dyn Io, result: Result<Output, IoError>) {
        let next = match (self.step, result) {
            (WriteStage::Clear, Err(error)) if error.kind != IoErrorKind::NotFound => {
                return self.fail(io, &error);
            }
            (WriteStage::Clear, _) => WriteStage::Create,
            (WriteStage::Create, Ok(Output::Opened { file, .. })) => {
                self.file = Some(file);
                WriteStage::Write
            }
            (WriteStage::Write, Ok(_)) => WriteStage::Close,
            (WriteStage::Write, Err(error)) => {
                self.failed = Some(error);
                WriteStage::Close
            }
            (WriteStage::Close, result) => {
                self.file = None;
                match self.failed.take().map_or(result, Err) {
                    Ok(_) => WriteStage::Rename,
                    Err(error) => return self.fail(io, &error),
                }
            }
            (WriteStage::Rename, Ok(_)) => WriteStage::SyncDir,
            (WriteStage::SyncDir, Ok(_)) => WriteStage::Idle,
            (_, Err(error)) => return self.fail(io, &error),
            (WriteStage::Idle | WriteStage::Create, Ok(_)) => WriteStage::Idle,
        };
        self.step = WriteStage::Idle;
        if next != WriteStage::Idle {
            self.go(io, next);
        } else if self.changed {
            self.begin(io);
        }
    }

    fn fail(&mut self, io: &dyn Io, error: &IoError) {
        tracing::warn!(%error, file = self.name, "the file could not be written. The node tries again later");
        (self.step, self.again_at) = (WriteStage::Idle, Some(io.clock().now.after(AGAIN_AFTER)));
    }
}
