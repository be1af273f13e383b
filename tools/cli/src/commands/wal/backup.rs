//! Backs up the files that a repair is about to change. The copies are durable before the repair starts.
//!
//! Each backup is a separate directory (`repair-0001` and so on) with one subdirectory for each shard. The files keep
//! their names, so copying them back undoes the repair. Tidelog never modifies or removes a finished backup.

use std::path::{Path, PathBuf};
use tidelog_io::{BufferPool, FileId, Foreground, Io, IoError, IoErrorKind, Op, OpenMode, Output};
use tidelog_types::limits::PAGE_BYTES;

/// The number of bytes copied at a time.
const COPY_CHUNK_BYTES: usize = 1 << 20;

/// A backup directory that is being filled.
pub(super) struct Backup {
    pub(super) dir: PathBuf,
}

impl Backup {
    /// Creates a new backup directory in `parent`.
    pub(super) fn create(io: &mut dyn Io, parent: &Path) -> Result<Backup, IoError> {
        let mut foreground = Foreground::new(io);
        foreground.run(Op::CreateDir { path: parent.to_owned() })?;
        let names = list(&mut foreground, parent)?;
        let backup_number = |name: &String| name.strip_prefix("repair-")?.parse::<u32>().ok();
        let number = names.iter().filter_map(backup_number).max().unwrap_or(0).saturating_add(1);
        let dir = parent.join(format!("repair-{number:04}"));
        foreground.run(Op::CreateDir { path: dir.clone() })?;
        foreground.run(Op::SyncDir { path: parent.to_owned() })?;
        Ok(Backup { dir })
    }

    /// Copies a file of a shard, and makes the copy and its directory entry durable.
    pub(super) fn copy_file(&self, io: &mut dyn Io, shard_dir: &Path, file: &Path) -> Result<(), IoError> {
        let (Some(shard), Some(name)) = (shard_dir.file_name(), file.file_name()) else {
            return Err(io_error("back up", file, "the path has no file name"));
        };
        let pool = io.buffers();
        let mut foreground = Foreground::new(io);
        let dir = self.dir.join(shard);
        foreground.run(Op::CreateDir { path: dir.clone() })?;
        foreground.run(Op::SyncDir { path: self.dir.clone() })?;
        let (source, file_bytes) = open(&mut foreground, file, OpenMode::Read)?;
        let copy_path = dir.join(name);
        let (target, _) = open(&mut foreground, &copy_path, OpenMode::Create)?;
        let copy_result = copy_bytes(&mut foreground, &pool, (source, file), target, file_bytes);
        foreground.run(Op::CloseFile { file: source })?;
        foreground.run(Op::CloseFile { file: target })?;
        copy_result?;
        foreground.run(Op::SyncDir { path: dir }).map(|_| ())
    }
}

/// Copies the entire file, and pads its last chunk with zeros to a full page.
fn copy_bytes(
    foreground: &mut Foreground<'_>,
    pool: &BufferPool,
    (source, source_path): (FileId, &Path),
    target: FileId,
    file_bytes: u64,
) -> Result<(), IoError> {
    let mut offset = 0;
    while offset < file_bytes {
        let Output::Read { mut buffer, bytes: bytes_read } =
            foreground.run(Op::Read { file: source, offset, buffer: pool.take_zeroed(COPY_CHUNK_BYTES) })?
        else {
            return Err(io_error("read", source_path, "unexpected reply from the I/O backend"));
        };
        if bytes_read == 0 {
            return Err(io_error("read", source_path, "the file shrank while it was being copied"));
        }
        let padded_len = bytes_read.next_multiple_of(PAGE_BYTES);
        if let Some(padding) = buffer.get_mut(bytes_read..padded_len) {
            padding.fill(0);
        }
        let data = vec![buffer.freeze().slice(..padded_len)];
        foreground.run(Op::Write { file: target, offset, data })?;
        offset += bytes_read as u64;
    }
    foreground.run(Op::Sync { file: target }).map(|_| ())
}

/// Returns the names of the entries in a directory.
pub(super) fn list(foreground: &mut Foreground<'_>, dir: &Path) -> Result<Vec<String>, IoError> {
    match foreground.run(Op::List { path: dir.to_owned() })? {
        Output::Names(names) => Ok(names),
        _ => Err(io_error("list", dir, "unexpected reply from the I/O backend")),
    }
}

/// Opens a file, and returns its handle and its size in bytes.
fn open(foreground: &mut Foreground<'_>, path: &Path, mode: OpenMode) -> Result<(FileId, u64), IoError> {
    match foreground.run(Op::Open { path: path.to_owned(), mode })? {
        Output::Opened { file, bytes } => Ok((file, bytes)),
        _ => Err(io_error("open", path, "unexpected reply from the I/O backend")),
    }
}

fn io_error(operation: &'static str, path: &Path, message: &str) -> IoError {
    IoError {
        kind: IoErrorKind::Other,
        operation,
        subject: path.display().to_string(),
        message: message.to_owned(),
    }
}
