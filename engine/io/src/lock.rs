//! The lock on a data directory, which ensures that only one process uses it.

use crate::IoError;
use crate::sys::{self, c_path, check, file_error};
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

/// An exclusive lock on a directory, held until it is dropped or the process exits for any reason. A child forked
/// without exec shares the lock, but does not keep it held after the parent drops it.
#[derive(Debug)]
pub struct DirectoryLock {
    /// The locked directory itself. Unlike the `LOCK` file, it cannot be removed and recreated under a running node
    /// without losing the data in it. `None` if the file system cannot lock directories.
    dir: Option<std::fs::File>,
    /// The locked `LOCK` file in the directory.
    file: std::fs::File,
    /// The path of the `LOCK` file.
    path: PathBuf,
    /// The id of the process that took the lock.
    owner_pid: u32,
}

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        // Unlock explicitly, because closing is not enough if a forked child also has the file open. A child must not
        // release its parent's lock.
        if self.owner_pid == std::process::id() {
            for file in self.dir.iter().chain([&self.file]) {
                // SAFETY: no memory is passed.
                let _ = check(unsafe { libc::flock(file.as_raw_fd(), libc::LOCK_UN) });
            }
        }
    }
}

/// The reason why a directory cannot be locked.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LockError {
    /// The lock is held, by another process or by this one.
    #[error("{} is {}", directory.display(), LockError::in_use_message(*holder))]
    Held {
        /// The directory.
        directory: PathBuf,
        /// The holder's process id, if it was recorded.
        holder: Option<u32>,
    },
    /// The lock file cannot be used.
    #[error(transparent)]
    Io(#[from] IoError),
}

impl LockError {
    /// Returns a message that says which process is using the directory, and what to do about it.
    pub fn in_use_message(holder: Option<u32>) -> String {
        let holder_description = match holder {
            // A process in another container may have the same pid.
            Some(pid) if pid == std::process::id() => {
                format!("this process, or another process with the same pid {pid}")
            }
            Some(pid) => format!("another process (pid {pid})"),
            None => "another process".into(),
        };
        format!("in use by {holder_description}: stop it, or use another directory")
    }
}

/// Locks the directory at `path` with advisory locks on both the directory itself and the `LOCK` file in it. The file
/// records the holder's process id and remains after unlocking. If someone mistakes it for a leftover and deletes it,
/// the lock on the directory still holds. With a lock on the file alone, a second process could create a new file of
/// the same name and lock that.
///
/// An empty directory is made private (mode 0700), like the directories that this crate creates.
///
/// # Errors
/// If the lock is held, or the file cannot be created.
pub fn lock_directory(path: &Path) -> Result<DirectoryLock, LockError> {
    let lock_path = path.join("LOCK");
    let to_error = |errno| LockError::Io(file_error(errno, "lock", &lock_path));
    let held_error = |holder| LockError::Held { directory: path.to_path_buf(), holder };
    let dir = match flock_directory(path) {
        Ok(dir) => dir,
        Err(libc::EWOULDBLOCK) => {
            let contents = std::fs::read_to_string(&lock_path).unwrap_or_default();
            return Err(held_error(contents.trim().parse().ok()));
        }
        Err(errno) => return Err(to_error(errno)),
    };
    if crate::directory::list(path).is_ok_and(|names| names.iter().all(|name| name == "lost+found")) {
        // Only the directory's owner can change its mode, so ignore a failure. The files in it are private in any case.
        let _ = std::fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(0o700));
    }
    let raw_path = c_path("lock", &lock_path)?;
    let fd = sys::open(&raw_path, libc::O_RDWR | libc::O_CREAT).map_err(to_error)?;
    let mut file = std::fs::File::from(fd);
    // SAFETY: no memory is passed.
    match check(unsafe { libc::flock(file.as_raw_fd(), libc::LOCK_EX | libc::LOCK_NB) }) {
        Ok(_) => {}
        Err(libc::EWOULDBLOCK) => {
            let mut contents = String::new();
            let read_result = (&file).take(32).read_to_string(&mut contents);
            let holder = read_result.ok().and_then(|_| contents.trim().parse().ok());
            return Err(held_error(holder));
        }
        Err(errno) => return Err(to_error(errno)),
    }
    // The process id is only for operators and error messages, so it is not fsynced, and a failure to write it (on a
    // full disk) is ignored.
    let _ = file
        .set_len(0)
        .and_then(|()| file.seek(SeekFrom::Start(0)))
        .and_then(|_| writeln!(file, "{}", std::process::id()));
    Ok(DirectoryLock { dir, file, path: lock_path, owner_pid: std::process::id() })
}

/// Locks the directory itself. Returns `None` if the file system cannot do that (some network file systems lock only
/// files that are open for writing).
fn flock_directory(path: &Path) -> Result<Option<std::fs::File>, libc::c_int> {
    let raw_path = c_path("lock", path).map_err(|_| libc::EINVAL)?;
    let dir = std::fs::File::from(sys::open(&raw_path, libc::O_RDONLY | libc::O_DIRECTORY)?);
    // SAFETY: no memory is passed.
    match check(unsafe { libc::flock(dir.as_raw_fd(), libc::LOCK_EX | libc::LOCK_NB) }) {
        Ok(_) => Ok(Some(dir)),
        Err(libc::EBADF | libc::EINVAL | libc::EOPNOTSUPP | libc::ENOLCK | libc::ENOSYS) => Ok(None),
        Err(errno) => Err(errno),
    }
}

/// Checks that no process holds the lock on the directory at `path`, which need not exist. The check writes nothing,
/// but briefly takes a shared lock.
///
/// # Errors
/// [`LockError::Held`] if a process holds the lock.
pub fn check_unlocked(path: &Path) -> Result<(), LockError> {
    let lock_path = path.join("LOCK");
    let is_held = |path: &Path| {
        // Without `O_NONBLOCK`, opening a FIFO would block.
        let opened =
            c_path("lock", path).ok().map(|raw_path| sys::open(&raw_path, libc::O_RDONLY | libc::O_NONBLOCK));
        let Some(Ok(fd)) = opened else { return false };
        // SAFETY: no memory is passed.
        let flock = |operation| check(unsafe { libc::flock(fd.as_raw_fd(), operation) });
        // Unlock explicitly, because closing is not enough if a child is forked in the meantime.
        flock(libc::LOCK_SH | libc::LOCK_NB).and_then(|_| flock(libc::LOCK_UN)) == Err(libc::EWOULDBLOCK)
    };
    if is_held(path) || is_held(&lock_path) {
        let holder =
            std::fs::read_to_string(&lock_path).ok().and_then(|contents| contents.trim().parse().ok());
        return Err(LockError::Held { directory: path.to_path_buf(), holder });
    }
    Ok(())
}

/// Checks that this user could create the directory at `path`, if it is missing, and lock it with [`lock_directory`].
/// The check changes nothing, and ignores a process that holds the lock.
///
/// # Errors
/// If `path`, or its nearest existing ancestor, is not a directory or is not writable by this user.
pub fn may_lock_directory(path: &Path) -> Result<(), IoError> {
    let rwx = libc::R_OK | libc::W_OK | libc::X_OK;
    // Appending `.` makes the check fail if `path` is a regular file.
    if check_access(&path.join("."), rwx)? {
        // The lock file outlives its holder, so it may belong to another user.
        return check_access(&path.join("LOCK"), libc::R_OK | libc::W_OK).map(drop);
    }
    // The directory is missing, so its nearest existing ancestor must allow creating it.
    for ancestor in path.ancestors().skip(1) {
        if check_access(&ancestor.join("."), rwx)? {
            break;
        }
    }
    Ok(())
}

/// Checks that this user may read and modify a file, or the entries of a directory. A missing path passes the check.
///
/// # Errors
/// If the permissions or the mount options forbid it.
pub fn may_change(path: &Path) -> Result<(), IoError> {
    check_access(path, libc::R_OK | libc::W_OK | if path.is_dir() { libc::X_OK } else { 0 }).map(drop)
}

/// Checks this process's access to `path`. Returns `true` if it is allowed, `false` if the path does not exist, and an
/// error if it is denied.
fn check_access(path: &Path, mode: libc::c_int) -> Result<bool, IoError> {
    let raw_path = c_path("use", path)?;
    // SAFETY: the path is a C string that outlives the call.
    match check(unsafe { libc::faccessat(libc::AT_FDCWD, raw_path.as_ptr(), mode, libc::AT_EACCESS) }) {
        Ok(_) => Ok(true),
        Err(libc::ENOENT) => Ok(false),
        Err(errno) => Err(file_error(errno, "use", path)),
    }
}

impl DirectoryLock {
    /// The lock file.
    pub fn path(&self) -> &Path {
        &self.path
    }
}
