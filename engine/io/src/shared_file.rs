//! Blocking writes, also by threads that do not own the file's back-end.

use crate::alignment::check_write;
use crate::sys::{self, Errno, check, file_error, uninterrupted};
use crate::{IoError, SyncMode};
use bytes::Bytes;
use smallvec::SmallVec;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// It is higher in a forked child than in its parent. Unlike the process id, it is read without a system call.
static FORKS: AtomicU64 = AtomicU64::new(0);
static COUNTS_FORKS: LazyLock<bool> = LazyLock::new(|| {
    extern "C" fn count() {
        FORKS.fetch_add(1, Ordering::Relaxed);
    }
    // SAFETY: no memory is passed, and the handler only changes an atomic, which a forked child may do.
    unsafe { libc::pthread_atfork(None, None, Some(count)) == 0 }
});

/// A descriptor of its own for an open file, with which any thread may write. [`crate::Io::share`] returns it.
#[derive(Debug)]
pub struct SharedFile {
    fd: OwnedFd,
    path: PathBuf,
    sync: SyncMode,
    forks: u64,
}

impl SharedFile {
    pub(crate) fn new(fd: &OwnedFd, path: &Path, sync: SyncMode) -> Option<SharedFile> {
        let forks = COUNTS_FORKS.then(|| FORKS.load(Ordering::Relaxed))?;
        Some(SharedFile { fd: fd.try_clone().ok()?, path: path.to_path_buf(), sync, forks })
    }

    /// Whether this process is a forked child of the one that has opened the file.
    #[inline]
    pub fn is_inherited(&self) -> bool {
        self.forks != FORKS.load(Ordering::Relaxed)
    }

    /// Does [`crate::Op::WriteDurable`] on the calling thread, with the back-end's method.
    ///
    /// # Errors
    /// As that operation.
    pub fn write_durable(&self, offset: u64, data: &[Bytes]) -> Result<(), IoError> {
        write(self.fd.as_raw_fd(), &self.path, offset, data, Some(self.sync))
    }
}

/// Writes `data`, and makes it durable if `sync` names a method.
pub(crate) fn write(
    fd: RawFd,
    path: &Path,
    offset: u64,
    data: &[Bytes],
    sync: Option<SyncMode>,
) -> Result<(), IoError> {
    let bytes = check_write("write", offset, data)?;
    let pieces: SmallVec<[libc::iovec; 4]> = data.iter().map(sys::piece_of).collect();
    let dsync = sync == Some(SyncMode::Dsync);
    let flags = if dsync { libc::RWF_DSYNC } else { 0 };
    let written = uninterrupted(|| {
        // SAFETY: the pieces point into `data`, which outlives the call.
        sys::check_size(unsafe {
            libc::pwritev2(fd, pieces.as_ptr(), pieces.len() as i32, offset as i64, flags)
        })
    });
    let written = written.map_err(|errno| file_error(errno, "write", path))?;
    if written != bytes {
        return Err(sys::write_error(path, written as i32, bytes)); // at most 1 GiB
    }
    if sync.is_some() && !dsync {
        fdatasync(fd).map_err(|errno| file_error(errno, "sync", path))?;
    }
    Ok(())
}

/// The call is never retried, because a sync after a failed sync proves nothing.
pub(crate) fn fdatasync(fd: RawFd) -> Result<(), Errno> {
    // SAFETY: no memory is passed.
    check(unsafe { libc::fdatasync(fd) }).map(drop)
}
