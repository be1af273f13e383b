//! File operations of the blocking backend. Each runs to completion inside `Io::submit`.

use super::BlockingIo;
use crate::alignment::{AfterShortRead, after_short_read, check_read};
use crate::shared_file::{self, fdatasync};
use crate::sys::{self, c_path, check, file_error, misuse, retry_on_eintr};
use crate::{AlignedBuf, FileId, IoError, Op, OpenMode, Output, SyncMode};
use bytes::Bytes;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

/// An open file.
pub(super) struct File {
    pub(super) fd: OwnedFd,
    pub(super) path: PathBuf,
}

impl BlockingIo {
    /// Runs a file operation to completion.
    pub(super) fn run_file(&mut self, op: Op) -> Result<Output, IoError> {
        match op {
            Op::Open { path, mode } => return self.open_file(path, mode),
            Op::CloseFile { file: FileId(id) } => {
                let removed_file = self.files.remove(id);
                drop(removed_file.ok_or_else(|| misuse("close", format_args!("file {id}"), "not open"))?);
            }
            Op::Write { file, offset, data } => self.write(file, offset, &data, None)?,
            Op::WriteDurable { file, offset, data } => self.write(file, offset, &data, Some(self.sync))?,
            Op::Sync { file } => {
                let file = self.file("sync", file)?;
                fdatasync(file.fd.as_raw_fd()).map_err(|errno| file_error(errno, "sync", &file.path))?;
            }
            Op::Allocate { file, bytes, zeroed } => {
                let file = self.file("allocate", file)?;
                let (fd, mode) = (file.fd.as_raw_fd(), sys::allocate_mode(zeroed));
                // SAFETY: no memory is passed.
                retry_on_eintr(|| check(unsafe { libc::fallocate(fd, mode, 0, bytes as i64) }))
                    .map_err(|errno| file_error(errno, "allocate", &file.path))?;
            }
            Op::Read { file, offset, buffer } => return self.read(file, offset, buffer),
            Op::Identify { file } => {
                let file = self.file("locate", file)?;
                return sys::file_identity(file.fd.as_raw_fd())
                    .map(Output::Identity)
                    .map_err(|errno| file_error(errno, "locate", &file.path));
            }
            Op::Rename { from, to } => {
                let (c_from, c_to) = (c_path("rename", &from)?, c_path("rename", &to)?);
                // SAFETY: both paths are C strings that outlive the call.
                check(unsafe { libc::rename(c_from.as_ptr(), c_to.as_ptr()) })
                    .map_err(|errno| file_error(errno, "rename", &from))?;
                // Update the stored path, so that later errors about an open file use its new name.
                for file in self.files.values_mut().filter(|file| file.path == from) {
                    file.path.clone_from(&to);
                }
            }
            Op::Remove { path } => {
                let raw_path = c_path("remove", &path)?;
                // SAFETY: the path is a C string that outlives the call.
                match check(unsafe { libc::unlink(raw_path.as_ptr()) }) {
                    Ok(_) => {}
                    Err(libc::EISDIR) => crate::directory::remove(&path)?,
                    Err(errno) => return Err(file_error(errno, "remove", &path)),
                }
            }
            Op::CreateDir { path } => crate::directory::create(&path)?,
            Op::SyncDir { path } => sync_directory(&path)?,
            Op::List { path } => return crate::directory::list(&path).map(Output::Names),
            Op::Space { path } => return crate::space(&path).map(Output::Space),
            _ => unreachable!("`begin` dispatches only file operations here"),
        }
        Ok(Output::Done)
    }

    /// Returns an open file. `operation` names the caller's operation in the error.
    fn file(&self, operation: &'static str, FileId(id): FileId) -> Result<&File, IoError> {
        self.files.get(id).ok_or_else(|| misuse(operation, format_args!("file {id}"), "not open"))
    }

    fn open_file(&mut self, path: PathBuf, mode: OpenMode) -> Result<Output, IoError> {
        if self.files.is_full() {
            return Err(misuse("open", path.display(), "too many open files"));
        }
        let raw_path = c_path("open", &path)?;
        let to_error = |errno| file_error(errno, "open", &path);
        let fd = sys::open(&raw_path, sys::open_flags(mode)).map_err(to_error)?;
        let file_bytes =
            sys::prepare_file(fd.as_raw_fd(), &path, &mut self.warned_no_direct_io).map_err(to_error)?;
        let id = self
            .files
            .insert(File { fd, path })
            .map_err(|file| misuse("open", file.path.display(), "too many open files"))?;
        Ok(Output::Opened { file: FileId(id), bytes: file_bytes })
    }

    /// Writes `data`, and makes it durable if a `sync` method is given.
    fn write(
        &self,
        file: FileId,
        offset: u64,
        data: &[Bytes],
        sync: Option<SyncMode>,
    ) -> Result<(), IoError> {
        let file = self.file("write", file)?;
        shared_file::write(file.fd.as_raw_fd(), &file.path, offset, data, sync)
    }

    /// Reads until the buffer is full or the file ends.
    fn read(&self, file: FileId, offset: u64, mut buffer: AlignedBuf) -> Result<Output, IoError> {
        check_read(offset, &buffer)?;
        let file = self.file("read", file)?;
        let to_error = |errno| file_error(errno, "read", &file.path);
        let fd = file.fd.as_raw_fd();
        let mut filled_bytes = 0;
        while filled_bytes < buffer.len() {
            let attempt_start = filled_bytes;
            let unfilled = &mut buffer[filled_bytes..];
            let read_bytes = retry_on_eintr(|| {
                // SAFETY: `unfilled` is exclusively borrowed and valid for writing during the call.
                sys::check_size(unsafe {
                    libc::pread(
                        fd,
                        unfilled.as_mut_ptr().cast(),
                        unfilled.len(),
                        (offset + attempt_start as u64) as i64,
                    )
                })
            })
            .map_err(to_error)?;
            if read_bytes == 0 {
                break;
            }
            filled_bytes += read_bytes;
            if filled_bytes < buffer.len() {
                match after_short_read(
                    offset,
                    attempt_start,
                    filled_bytes,
                    sys::file_bytes(fd).map_err(to_error)?,
                ) {
                    AfterShortRead::Eof => break,
                    AfterShortRead::ResumeAt(resume_at) => filled_bytes = resume_at,
                    AfterShortRead::NoProgress => return Err(to_error(libc::EIO)),
                }
            }
        }
        Ok(Output::Read { buffer, bytes: filled_bytes })
    }
}

fn sync_directory(path: &Path) -> Result<(), IoError> {
    let to_error = |errno| file_error(errno, "sync directory", path);
    let raw_path = c_path("sync directory", path)?;
    let dir = sys::open(&raw_path, libc::O_RDONLY | libc::O_DIRECTORY).map_err(to_error)?;
    // SAFETY: no memory is passed.
    check(unsafe { libc::fsync(dir.as_raw_fd()) }).map(drop).map_err(to_error)
}
