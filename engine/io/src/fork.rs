//! [`ForkDetector`] distinguishes a process from its forked children, which share its file descriptors.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// A counter that is incremented in the child at each fork. Unlike the process id, it can be read without a system
/// call.
static FORK_COUNT: AtomicU64 = AtomicU64::new(0);
static FORK_HANDLER_INSTALLED: LazyLock<bool> = LazyLock::new(|| {
    extern "C" fn on_fork() {
        FORK_COUNT.fetch_add(1, Ordering::Relaxed);
    }
    // SAFETY: no memory is passed, and the handler only changes an atomic, which a forked child may do.
    unsafe { libc::pthread_atfork(None, None, Some(on_fork)) == 0 }
});

/// Identifies the process that created it, so that code can detect that it is running in a forked child. It holds the
/// value of `FORK_COUNT` at its creation.
#[derive(Clone, Copy, Debug)]
pub struct ForkDetector(u64);

impl ForkDetector {
    /// Returns a detector for this process, or `None` if the fork handler cannot be installed.
    pub fn current() -> Option<ForkDetector> {
        FORK_HANDLER_INSTALLED.then(|| ForkDetector(FORK_COUNT.load(Ordering::Relaxed)))
    }

    /// Whether this process is a forked child of the process that created the detector.
    #[inline]
    pub fn is_inherited(self) -> bool {
        self.0 != FORK_COUNT.load(Ordering::Relaxed)
    }
}
