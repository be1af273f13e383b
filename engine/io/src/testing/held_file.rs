//! A file that hangs, for tests on a real file system.

use crate::sys::check;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::Path;

/// A file that nobody else can open: an open waits, as on a disk that hangs. This is a lease (`F_SETLEASE`), which the
/// kernel ends by itself 45 s after the first such open.
#[derive(Debug)]
pub struct HeldFile(File);

impl HeldFile {
    /// Holds the file. Returns `None` while it is open elsewhere.
    ///
    /// # Panics
    /// If the file is missing, or its file system has no leases.
    pub fn hold(path: &Path) -> Option<HeldFile> {
        let held = HeldFile(File::open(path).expect("the file exists"));
        match held.control(libc::F_SETLEASE, libc::F_WRLCK) {
            Err(libc::EAGAIN) => return None,
            leased => leased.expect("the file system has leases"),
        };
        // Without an owner, a waiting open sends no SIGIO.
        held.control(libc::F_SETOWN, 0).expect("an owner can be removed");
        Some(held)
    }

    /// Whether an open waits for the file, or has waited.
    pub fn is_awaited(&self) -> bool {
        self.control(libc::F_GETLEASE, 0) != Ok(libc::F_WRLCK)
    }

    /// Lets the opens go on. Returns `false` if the kernel has done so before.
    pub fn release(self) -> bool {
        self.control(libc::F_SETLEASE, libc::F_UNLCK).is_ok()
    }

    fn control(&self, command: libc::c_int, argument: libc::c_int) -> Result<libc::c_int, i32> {
        // SAFETY: no memory is passed.
        check(unsafe { libc::fcntl(self.0.as_raw_fd(), command, argument) })
    }
}
