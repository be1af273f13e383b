//! Blocking writes, also by threads that do not own the file's back-end.

use crate::ProcessMark;
use crate::alignment::check_write;
use crate::sys::{self, Errno, check, file_error, uninterrupted};
use crate::{IoError, SyncMode};
use bytes::Bytes;
use smallvec::SmallVec;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};

/// A descriptor of its own for an open file, with which any thread may write. [`crate::Io::share`] returns it.
#[derive(Debug)]
pub struct SharedFile {
    fd: OwnedFd,
    path: PathBuf,
    sync: SyncMode,
    opener: ProcessMark,
}

impl SharedFile {
    pub(crate) fn new(fd: &OwnedFd, path: &Path, sync: SyncMode) -> Option<SharedFile> {
        let opener = ProcessMark::current()?;
        Some(SharedFile { fd: fd.try_clone().ok()?, path: path.to_path_buf(), sync, opener })
    }

    /// Whether this process is a forked child of the one that has opened the file.
    #[inline]
    pub fn is_inherited(&self) -> bool {
        self.opener.is_inherited()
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
