//! Blocking file writes, used by the blocking I/O backend and by threads other than the one whose backend opened the
//! file.

use crate::ForkDetector;
use crate::alignment::check_write;
use crate::sys::{self, Errno, check, file_error, retry_on_eintr};
use crate::{IoError, SyncMode};
use bytes::Bytes;
use smallvec::SmallVec;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};

/// A duplicated descriptor of an open file, through which any thread may write. It is returned by [`crate::Io::share`].
#[derive(Debug)]
pub struct SharedFile {
    fd: OwnedFd,
    path: PathBuf,
    /// The method that makes writes durable.
    sync: SyncMode,
    fork_detector: ForkDetector,
}

impl SharedFile {
    pub(crate) fn new(fd: &OwnedFd, path: &Path, sync: SyncMode) -> Option<SharedFile> {
        let fork_detector = ForkDetector::current()?;
        Some(SharedFile { fd: fd.try_clone().ok()?, path: path.to_path_buf(), sync, fork_detector })
    }

    /// Whether this process is a forked child of the process that opened the file.
    #[inline]
    pub fn is_inherited(&self) -> bool {
        self.fork_detector.is_inherited()
    }

    /// Performs an [`crate::Op::WriteDurable`] on the calling thread, using the backend's sync method.
    ///
    /// # Errors
    /// The same as for `Op::WriteDurable`.
    pub fn write_durable(&self, offset: u64, data: &[Bytes]) -> Result<(), IoError> {
        write(self.fd.as_raw_fd(), &self.path, offset, data, Some(self.sync))
    }
}

/// Writes `data`, and makes it durable if `sync` is given.
pub(crate) fn write(
    fd: RawFd,
    path: &Path,
    offset: u64,
    data: &[Bytes],
    sync: Option<SyncMode>,
) -> Result<(), IoError> {
    let total_bytes = check_write("write", offset, data)?;
    let iovecs: SmallVec<[libc::iovec; 4]> = data.iter().map(sys::iovec_of).collect();
    let is_dsync = sync == Some(SyncMode::Dsync);
    let flags = if is_dsync { libc::RWF_DSYNC } else { 0 };
    let write_result = retry_on_eintr(|| {
        // SAFETY: the iovecs point into `data`, which outlives the call.
        sys::check_size(unsafe {
            libc::pwritev2(fd, iovecs.as_ptr(), iovecs.len() as i32, offset as i64, flags)
        })
    });
    let written_bytes = write_result.map_err(|errno| file_error(errno, "write", path))?;
    if written_bytes != total_bytes {
        // A write is at most 1 GiB, so the cast is exact.
        return Err(sys::write_error(path, written_bytes as i32, total_bytes));
    }
    if sync.is_some() && !is_dsync {
        fdatasync(fd).map_err(|errno| file_error(errno, "sync", path))?;
    }
    Ok(())
}

/// Calls `fdatasync`. It is never retried, because a successful fsync after a failed one does not prove that the data
/// is durable.
pub(crate) fn fdatasync(fd: RawFd) -> Result<(), Errno> {
    // SAFETY: no memory is passed.
    check(unsafe { libc::fdatasync(fd) }).map(drop)
}
