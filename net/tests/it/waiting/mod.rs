//! Waiting, always with an end.

use std::time::Duration;

/// After this, a test that waits for something has failed. Long: the machine may be busy with other things.
pub(crate) const LONG: Duration = Duration::from_secs(120);

/// Looks again and again until there is something to see.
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
