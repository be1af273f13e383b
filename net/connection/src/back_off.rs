//! Jitter for back-off, so that callers that failed together do not retry together.

use core::time::Duration;

/// A time between half of `whole` and `whole`.
///
/// # Examples
/// ```
/// use std::time::Duration;
/// let whole = Duration::from_millis(200);
/// let wait = tidelog_connection::jittered(whole, 0x9e37_79b9_7f4a_7c15);
/// assert!(wait >= whole / 2 && wait <= whole);
/// ```
pub fn jittered(whole: Duration, random: u64) -> Duration {
    let half = whole / 2;
    let nanos = u64::try_from(half.as_nanos()).unwrap_or(u64::MAX);
    half + Duration::from_nanos(random % nanos.max(1))
}
