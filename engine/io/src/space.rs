//! The size of a file system and its free space.

use crate::IoError;
use crate::sys::{self, c_path, check, file_error, retry_on_eintr};
use std::path::Path;

/// The free and total space of a file system.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Space {
    /// Bytes available to an unprivileged process.
    pub free_bytes: u64,
    /// The total size in bytes.
    pub total_bytes: u64,
}

/// Returns the free and total space of the file system that contains `path`.
///
/// # Errors
/// If `path` does not exist, or the query fails.
pub fn space(path: &Path) -> Result<Space, IoError> {
    let raw_path = c_path("query free space of", path)?;
    // SAFETY: an all-zero statvfs is a valid value.
    let mut stats: libc::statvfs = unsafe { std::mem::zeroed() };
    retry_on_eintr(|| {
        // SAFETY: the path is a C string that outlives the call, `stats` is valid for writing during it.
        check(unsafe { libc::statvfs(raw_path.as_ptr(), &mut stats) })
    })
    .map_err(|errno| file_error(errno, "query free space of", path))?;
    let to_bytes = |blocks: u64| blocks.saturating_mul(stats.f_frsize);
    Ok(Space { free_bytes: to_bytes(stats.f_bavail), total_bytes: to_bytes(stats.f_blocks) })
}

/// Ignores SIGXFSZ, so that a write beyond the file size limit (`ulimit -f`) fails with EFBIG instead of killing the
/// process. A handler that the application has installed is left in place.
pub(crate) fn ignore_sigxfsz() {
    // SAFETY: an all-zero sigaction is a valid value.
    let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
    // SAFETY: `action` is valid for writing during the call; nothing is set.
    let query_result = unsafe { libc::sigaction(libc::SIGXFSZ, std::ptr::null(), &mut action) };
    if query_result == 0 && action.sa_sigaction == libc::SIG_DFL {
        action.sa_sigaction = libc::SIG_IGN;
        // SAFETY: `action` is valid for reading during the call; ignoring a signal runs no code of ours.
        let set_result = unsafe { libc::sigaction(libc::SIGXFSZ, &action, std::ptr::null_mut()) };
        if set_result != 0 {
            tracing::warn!(
                errno = sys::errno(),
                "cannot ignore SIGXFSZ: a write beyond `ulimit -f` will kill this process"
            );
        }
    }
}
