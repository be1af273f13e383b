//! Bounded waiting for tests.

use std::time::Duration;

/// The time-out of a test's wait. It is long because the machine may be busy.
pub(crate) const LONG: Duration = Duration::from_secs(120);

/// Polls `seen` until it returns a value.
pub(crate) fn wait_for<T>(what: &str, mut seen: impl FnMut() -> Option<T>) -> T {
    let step = Duration::from_millis(50);
    for _ in 0..LONG.as_millis() / step.as_millis() {
        if let Some(seen) = seen() {
            return seen;
        }
        std::thread::park_timeout(step);
    }
    panic!("after {LONG:?} still waiting for {what}");
}
