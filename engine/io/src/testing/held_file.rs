//! Makes opening a file hang, for tests on a real file system.

use crate::sys::check;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::Path;

/// Blocks all further attempts to open a file, as if the disk were hung. It uses a Linux file lease (`F_SETLEASE`),
/// which the kernel breaks by itself 45 s after the first blocked open.
#[derive(Debug)]
pub struct HeldFile(File);

impl HeldFile {
    /// Takes the lease on the file. Returns `None` while the file is open elsewhere.
    ///
    /// # Panics
    /// If the file is missing, or its file system does not support leases.
    pub fn hold(path: &Path) -> Option<HeldFile> {
        let held_file = HeldFile(File::open(path).expect("cannot open the file to hold"));
        match held_file.fcntl(libc::F_SETLEASE, libc::F_WRLCK) {
            Err(libc::EAGAIN) => return None,
            lease_result => lease_result.expect("the file system must support file leases"),
        };
        // Clear the descriptor's signal owner, so that a blocked open does not send SIGIO to this process.
        held_file.fcntl(libc::F_SETOWN, 0).expect("cannot clear the descriptor's signal owner");
        Some(held_file)
    }

    /// Whether an open is blocked on the file, or has been.
    pub fn has_blocked_open(&self) -> bool {
        // Once an open is blocked, `F_GETLEASE` reports the type to which the lease must be downgraded.
        self.fcntl(libc::F_GETLEASE, 0) != Ok(libc::F_WRLCK)
    }

    /// Releases the lease, so that blocked opens continue. Returns `false` if the kernel had already broken it.
    pub fn release(self) -> bool {
        self.fcntl(libc::F_SETLEASE, libc::F_UNLCK).is_ok()
    }

    fn fcntl(&self, command: libc::c_int, argument: libc::c_int) -> Result<libc::c_int, i32> {
        // SAFETY: no memory is passed.
        check(unsafe { libc::fcntl(self.0.as_raw_fd(), command, argument) })
    }
}
