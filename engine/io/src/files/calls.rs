//! The blocking system calls behind the file operations. Each of them may wait for the disk.

use crate::alignment::{AfterShortRead, after_short_read};
use crate::shared_file::{self, fdatasync};
use crate::sys::{self, Errno, c_path, check, file_error, retry_on_eintr};
use crate::{AlignedBuf, IoError, OpenMode, Output, SyncMode};
use bytes::Bytes;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;

/// An open file. It is closed when its last clone is dropped.
#[derive(Clone)]
pub(crate) struct File {
    pub(crate) fd: Arc<OwnedFd>,
    /// The name for error messages.
    pub(crate) path: Arc<Path>,
}

/// A file that has just been opened.
pub(super) struct OpenedFile {
    pub(super) file: File,
    pub(super) bytes: u64,
    /// Whether the file system supports direct I/O.
    pub(super) is_direct: bool,
}

impl File {
    pub(super) fn open(path: &Path, mode: OpenMode) -> Result<OpenedFile, IoError> {
        let to_error = |errno| file_error(errno, "open", path);
        let fd = sys::open(&c_path("open", path)?, sys::open_flags(mode)).map_err(to_error)?;
        let is_direct = sys::set_direct(fd.as_raw_fd()).map_err(to_error)?;
        let bytes = sys::file_bytes(fd.as_raw_fd()).map_err(to_error)?;
        Ok(OpenedFile { file: File { fd: Arc::new(fd), path: path.into() }, bytes, is_direct })
    }

    /// Writes `data`, and makes it durable if a `sync` method is given.
    pub(super) fn write(&self, offset: u64, data: &[Bytes], sync: Option<SyncMode>) -> Result<(), IoError> {
        shared_file::write(self.fd.as_raw_fd(), &self.path, offset, data, sync)
    }

    pub(super) fn sync(&self) -> Result<(), IoError> {
        fdatasync(self.fd.as_raw_fd()).map_err(|errno| file_error(errno, "sync", &self.path))
    }

    pub(super) fn allocate(&self, bytes: u64, zeroed: bool) -> Result<(), IoError> {
        let fd = self.fd.as_raw_fd();
        let mode = sys::allocate_mode(zeroed);
        // SAFETY: no memory is passed.
        retry_on_eintr(|| check(unsafe { libc::fallocate(fd, mode, 0, bytes as i64) }))
            .map(drop)
            .map_err(|errno| file_error(errno, "allocate", &self.path))
    }

    pub(super) fn identify(&self) -> Result<Output, IoError> {
        sys::file_identity(self.fd.as_raw_fd())
            .map(Output::Identity)
            .map_err(|errno| file_error(errno, "locate", &self.path))
    }

    /// Reads until the buffer is full or the file ends. If the caller has made the first attempt itself,
    /// `first_attempt_bytes` is its result.
    pub(super) fn read(
        &self,
        offset: u64,
        mut buffer: AlignedBuf,
        mut first_attempt_bytes: Option<usize>,
    ) -> Result<Output, IoError> {
        let to_error = |errno| file_error(errno, "read", &self.path);
        let mut filled_bytes = 0;
        while filled_bytes < buffer.len() {
            let attempt_start = filled_bytes;
            let read_bytes = match first_attempt_bytes.take() {
                Some(read_bytes) => read_bytes,
                None => self
                    .pread(offset + attempt_start as u64, &mut buffer[attempt_start..])
                    .map_err(to_error)?,
            };
            if read_bytes == 0 {
                break;
            }
            filled_bytes += read_bytes;
            if filled_bytes < buffer.len() {
                let file_bytes = sys::file_bytes(self.fd.as_raw_fd()).map_err(to_error)?;
                match after_short_read(offset, attempt_start, filled_bytes, file_bytes) {
                    AfterShortRead::Eof => break,
                    AfterShortRead::ResumeAt(resume_at) => filled_bytes = resume_at,
                    AfterShortRead::NoProgress => return Err(to_error(libc::EIO)),
                }
            }
        }
        Ok(Output::Read { buffer, bytes: filled_bytes })
    }

    fn pread(&self, offset: u64, buffer: &mut [u8]) -> Result<usize, Errno> {
        retry_on_eintr(|| {
            // SAFETY: `buffer` is exclusively borrowed and valid for writing during the call.
            sys::check_size(unsafe {
                libc::pread(self.fd.as_raw_fd(), buffer.as_mut_ptr().cast(), buffer.len(), offset as i64)
            })
        })
    }
}

pub(super) fn rename(from: &Path, to: &Path) -> Result<(), IoError> {
    let c_from = c_path("rename", from)?;
    let c_to = c_path("rename", to)?;
    // SAFETY: both paths are C strings that outlive the call.
    check(unsafe { libc::rename(c_from.as_ptr(), c_to.as_ptr()) })
        .map(drop)
        .map_err(|errno| file_error(errno, "rename", from))
}

/// Removes a file, or an empty directory.
pub(super) fn remove(path: &Path) -> Result<(), IoError> {
    let raw_path = c_path("remove", path)?;
    // SAFETY: the path is a C string that outlives the call.
    match check(unsafe { libc::unlink(raw_path.as_ptr()) }) {
        Ok(_) => Ok(()),
        Err(libc::EISDIR) => crate::directory::remove(path),
        Err(errno) => Err(file_error(errno, "remove", path)),
    }
}

pub(super) fn sync_directory(path: &Path) -> Result<(), IoError> {
    let to_error = |errno| file_error(errno, "sync directory", path);
    let raw_path = c_path("sync directory", path)?;
    let dir = sys::open(&raw_path, libc::O_RDONLY | libc::O_DIRECTORY).map_err(to_error)?;
    // SAFETY: no memory is passed.
    check(unsafe { libc::fsync(dir.as_raw_fd()) }).map(drop).map_err(to_error)
}
