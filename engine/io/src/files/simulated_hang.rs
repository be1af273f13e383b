//! A switch that holds back every file operation of this process, as if its disk hung. `tidelog demo` uses it, because
//! hanging a real device needs root.
//!
//! While the switch is on, the real backends pass all new file operations to their file threads, which block before
//! their system call. Nothing fails and nothing is lost: the operations continue when the switch is turned off. No
//! setting, environment variable, signal or request controls the switch, only a call of [`set`].

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, PoisonError};

static IS_ON: AtomicBool = AtomicBool::new(false);
/// Held while the switch changes, so that a thread that is about to wait cannot miss the change.
static CHANGE_LOCK: Mutex<()> = Mutex::new(());
static CHANGED: Condvar = Condvar::new();

/// Begins or ends the hang.
pub fn set(is_on: bool) {
    let _guard = CHANGE_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    IS_ON.store(is_on, Ordering::Relaxed);
    CHANGED.notify_all();
}

#[inline]
pub(crate) fn is_on() -> bool {
    IS_ON.load(Ordering::Relaxed)
}

/// Blocks while the switch is on.
pub(super) fn wait_until_over() {
    if is_on() {
        let guard = CHANGE_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
        drop(CHANGED.wait_while(guard, |()| is_on()));
    }
}
