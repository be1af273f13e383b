//! The size of a file system and its free space.
//!
//! A hanging file system may not answer for a long time. The io_uring back-end therefore queries it on a separate
//! thread.

use crate::sys::{self, c_path, check, file_error, misuse, uninterrupted};
use crate::{Completion, IoError, IoTag, Output, Waker};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

/// Space of a file system.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Space {
    /// Bytes available to an unprivileged process.
    pub free_bytes: u64,
    /// The total size in bytes.
    pub total_bytes: u64,
}

/// The space of the file system that `path` lies on.
///
/// # Errors
/// If `path` does not exist, or the query fails.
pub fn space(path: &Path) -> Result<Space, IoError> {
    let raw = c_path("ask for space of", path)?;
    // SAFETY: an all-zero statvfs is a valid value.
    let mut told: libc::statvfs = unsafe { std::mem::zeroed() };
    uninterrupted(|| {
        // SAFETY: the path is a C string that outlives the call, `told` is valid for writing during it.
        check(unsafe { libc::statvfs(raw.as_ptr(), &mut told) })
    })
    .map_err(|errno| file_error(errno, "ask for space of", path))?;
    let bytes = |blocks: u64| blocks.saturating_mul(told.f_frsize);
    Ok(Space { free_bytes: bytes(told.f_bavail), total_bytes: bytes(told.f_blocks) })
}

/// A space query on a background thread, and its result. Only one runs at a time.
#[derive(Default)]
pub(crate) struct SpaceQuery {
    answers: Arc<Mutex<Vec<Completion>>>,
    under_way: bool,
}

impl SpaceQuery {
    /// Starts a query. After `waker` fires, [`Self::answers`] returns the result.
    pub(crate) fn begin(&mut self, tag: IoTag, path: PathBuf, waker: Waker) -> Result<(), IoError> {
        if self.under_way {
            return Err(misuse("ask for space of", path.display(), "another question is under way"));
        }
        let answers = Arc::clone(&self.answers);
        let named = path.display().to_string();
        std::thread::Builder::new()
            .name("tidelog-space".into())
            .spawn(move || {
                crate::cores::unpin();
                let result = space(&path).map(Output::Space);
                answers.lock().unwrap_or_else(PoisonError::into_inner).push(Completion { tag, result });
                waker.wake();
            })
            .map_err(|error| {
                let errno = error.raw_os_error().unwrap_or(libc::EAGAIN);
                misuse("ask for space of", named, std::io::Error::from_raw_os_error(errno).to_string())
            })?;
        self.under_way = true;
        Ok(())
    }

    /// Moves the result to `out` if the query has finished.
    pub(crate) fn answers(&mut self, out: &mut Vec<Completion>) {
        if self.under_way {
            let mut answers = self.answers.lock().unwrap_or_else(PoisonError::into_inner);
            self.under_way = answers.is_empty();
            out.append(&mut answers);
        }
    }
}

/// Ignores SIGXFSZ, so that a write beyond the file size limit (`ulimit -f`) fails with EFBIG instead of killing the
/// process. A handler that the program has installed stays.
pub(crate) fn ignore_sigxfsz() {
    // SAFETY: an all-zero sigaction is a valid value.
    let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
    // SAFETY: `action` is valid for writing during the call; nothing is set.
    let asked = unsafe { libc::sigaction(libc::SIGXFSZ, std::ptr::null(), &mut action) };
    if asked == 0 && action.sa_sigaction == libc::SIG_DFL {
        action.sa_sigaction = libc::SIG_IGN;
        // SAFETY: `action` is valid for reading during the call; ignoring a signal runs no code of ours.
        let set = unsafe { libc::sigaction(libc::SIGXFSZ, &action, std::ptr::null_mut()) };
        if set != 0 {
            tracing::warn!(
                errno = sys::errno(),
                "SIGXFSZ stays as it is: a file above `ulimit -f` ends this process"
            );
        }
    }
}
