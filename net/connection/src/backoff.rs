//! Jitter for backoff, so that callers that failed at the same time do not retry at the same time.

use core::time::Duration;

/// Returns a duration between half of `delay` and `delay`, selected by `random`.
///
/// # Examples
/// ```
/// use std::time::Duration;
/// let delay = Duration::from_millis(200);
/// let wait = tidelog_connection::jittered(delay, 0x9e37_79b9_7f4a_7c15);
/// assert!(wait >= delay / 2 && wait <= delay);
/// ```
pub fn jittered(delay: Duration, random: u64) -> Duration {
    let half = delay / 2;
    let nanos = u64::try_from(half.as_nanos()).unwrap_or(u64::MAX);
    half + Duration::from_nanos(random % nanos.max(1))
}
