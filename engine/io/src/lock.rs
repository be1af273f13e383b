//! The lock of a data directory, so that only one process uses it.

use crate::IoError;
use crate::sys::{self, c_path, check, file_error};
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

/// An exclusive lock on a directory, held until it is dropped or the process ends in any way. A child that was forked
/// without exec shares the lock, but does not extend its life.
#[derive(Debug)]
pub struct DirectoryLock {
    /// The locked directory itself, which cannot be removed and recreated under a running node without losing its
    /// contents. `None` if the file system cannot lock directories.
    dir: Option<std::fs::File>,
    file: std::fs::File,
    path: PathBuf,
    /// The id of the process that took the lock.
    process: u32,
}

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        // Closing is not enough if a forked child also has the file open. A child must not release its parent's lock.
        if self.process == std::process::id() {
            for held in self.dir.iter().chain([&self.file]) {
                // SAFETY: no memory is passed.
                let _ = check(unsafe { libc::flock(held.as_raw_fd(), libc::LOCK_UN) });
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
    /// Says who uses a directory whose lock names `holder`, and what to do.
    pub fn in_use_message(holder: Option<u32>) -> String {
        let who = match holder {
            // Each container may have a process with this id.
            Some(pid) if pid == std::process::id() => format!("this process, or another with its pid {pid}"),
            Some(pid) => format!("another process (pid {pid})"),
            None => "another process".into(),
        };
        format!("in use by {who}: stop it, or use another directory")
    }
}

/// Locks the directory at `path` with advisory locks on the directory itself and on the file `LOCK` in it. The file
/// records the holder's process id and stays after the unlock. If somebody removes it as a leftover, the lock on the
/// directory still holds. (With the file alone, two processes could lock two files of the same name.)
///
/// An empty directory becomes private (0700), like one that this crate creates.
///
/// # Errors
/// If the lock is held, or the file cannot be created.
pub fn lock_directory(path: &Path) -> Result<DirectoryLock, LockError> {
    let lock = path.join("LOCK");
    let refuse = |errno| LockError::Io(file_error(errno, "lock", &lock));
    let held = |holder| LockError::Held { directory: path.to_path_buf(), holder };
    let dir = match lock_itself(path) {
        Ok(dir) => dir,
        Err(libc::EWOULDBLOCK) => {
            let told = std::fs::read_to_string(&lock).unwrap_or_default();
            return Err(held(told.trim().parse().ok()));
        }
        Err(errno) => return Err(refuse(errno)),
    };
    if crate::directory::list(path).is_ok_and(|names| names.iter().all(|name| name == "lost+found")) {
        // Only its owner can change it. The files in it are private in any case.
        let _ = std::fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(0o700));
    }
    let raw = c_path("lock", &lock)?;
    let fd = sys::open(&raw, libc::O_RDWR | libc::O_CREAT).map_err(refuse)?;
    let mut file = std::fs::File::from(fd);
    // SAFETY: no memory is passed.
    match check(unsafe { libc::flock(file.as_raw_fd(), libc::LOCK_EX | libc::LOCK_NB) }) {
        Ok(_) => {}
        Err(libc::EWOULDBLOCK) => {
            let mut holder = String::new();
            let read = (&file).take(32).read_to_string(&mut holder);
            let holder = read.ok().and_then(|_| holder.trim().parse().ok());
            return Err(held(holder));
        }
        Err(errno) => return Err(refuse(errno)),
    }
    // The process id serves only operators and the message above, so it is not synced, and a full disk may refuse it.
    let _ = file
        .set_len(0)
        .and_then(|()| file.seek(SeekFrom::Start(0)))
        .and_then(|_| writeln!(file, "{}", std::process::id()));
    Ok(DirectoryLock { dir, file, path: lock, process: std::process::id() })
}

/// Locks the directory itself. Returns `None` if the file system cannot do that (some network file systems lock only
/// files that are open for writing).
fn lock_itself(path: &Path) -> Result<Option<std::fs::File>, libc::c_int> {
    let raw = c_path("lock", path).map_err(|_| libc::EINVAL)?;
    let dir = std::fs::File::from(sys::open(&raw, libc::O_RDONLY | libc::O_DIRECTORY)?);
    // SAFETY: no memory is passed.
    match check(unsafe { libc::flock(dir.as_raw_fd(), libc::LOCK_EX | libc::LOCK_NB) }) {
        Ok(_) => Ok(Some(dir)),
        Err(libc::EBADF | libc::EINVAL | libc::EOPNOTSUPP | libc::ENOLCK | libc::ENOSYS) => Ok(None),
        Err(errno) => Err(errno),
    }
}

/// Checks that no process holds the lock of the directory at `path`, which need not exist. The check writes nothing, and
/// holds a shared lock for an instant.
///
/// # Errors
/// [`LockError::Held`] if a process holds the lock.
pub fn check_unlocked(path: &Path) -> Result<(), LockError> {
    let lock = path.join("LOCK");
    let is_held = |path: &Path| {
        // Without `O_NONBLOCK`, opening a pipe would wait.
        let opened = c_path("lock", path).ok().map(|raw| sys::open(&raw, libc::O_RDONLY | libc::O_NONBLOCK));
        let Some(Ok(fd)) = opened else { return false };
        // SAFETY: no memory is passed.
        let flock = |how| check(unsafe { libc::flock(fd.as_raw_fd(), how) });
        // Closing is not enough if a child is forked meanwhile.
        flock(libc::LOCK_SH | libc::LOCK_NB).and_then(|_| flock(libc::LOCK_UN)) == Err(libc::EWOULDBLOCK)
    };
    if is_held(path) || is_held(&lock) {
        let holder = std::fs::read_to_string(&lock).ok().and_then(|told| told.trim().parse().ok());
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
    let everything = libc::R_OK | libc::W_OK | libc::X_OK;
    // Appending the dot makes the check fail for a plain file.
    if may_use(&path.join("."), everything)? {
        // The file outlives its holder, so it may belong to another user.
        return may_use(&path.join("LOCK"), libc::R_OK | libc::W_OK).map(drop);
    }
    for above in path.ancestors().skip(1) {
        if may_use(&above.join("."), everything)? {
            break;
        }
    }
    Ok(())
}

/// Checks that this user may read and change a file, or the entries of a directory. A missing one passes.
///
/// # Errors
/// If the permissions or the mount forbid that.
pub fn may_change(path: &Path) -> Result<(), IoError> {
    may_use(path, libc::R_OK | libc::W_OK | if path.is_dir() { libc::X_OK } else { 0 }).map(drop)
}

/// Checks this process's access to `path`. Returns `false` if the path does not exist.
fn may_use(path: &Path, ways: libc::c_int) -> Result<bool, IoError> {
    let raw = c_path("use", path)?;
    // SAFETY: the path is a C string that outlives the call.
    match check(unsafe { libc::faccessat(libc::AT_FDCWD, raw.as_ptr(), ways, libc::AT_EACCESS) }) {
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
