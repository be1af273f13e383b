//! [`ProcessMark`]: tells a process from its forked children, which share its descriptors.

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

/// The mark of the process that made it.
#[derive(Clone, Copy, Debug)]
pub struct ProcessMark(u64);

impl ProcessMark {
    /// Marks this process. Returns `None` if forks cannot be counted.
    pub fn current() -> Option<ProcessMark> {
        COUNTS_FORKS.then(|| ProcessMark(FORKS.load(Ordering::Relaxed)))
    }

    /// Whether this process is a forked child of the marked one.
    #[inline]
    pub fn is_inherited(self) -> bool {
        self.0 != FORKS.load(Ordering::Relaxed)
    }
}
