//! [`AccessMonitor`] derives a node's [`BucketAccess`] from the regular checks of the bucket. It does no I/O.
//!
//! The nodes check the bucket independently, so they notice the start and the end of an outage at different times. A
//! node therefore waits before it gives up its leaderships, and before it offers to take any. An outage that affects
//! all nodes alike then moves no leadership.

use crate::Failure;
use std::time::Duration;
use tidelog_node::internal::engine::BucketAccess;
use tidelog_types::Monotonic;

/// The number of check intervals for which a failing access stays uncertain. The other nodes check within one.
const FAILING_INTERVALS: u32 = 2;
/// The same for an access that has returned. Another node's check may hang until it times out, after three intervals.
const RETURNING_INTERVALS: u32 = 4;

pub(crate) struct AccessMonitor {
    check_interval: Duration,
    /// The reason why the last check has failed, if it has.
    failure: Option<Failure>,
    /// The time of the second failed check in a row, because one failed request is normal.
    failing_since: Option<Monotonic>,
    /// The earliest time at which the access counts as working. It is `None` until a check has succeeded.
    working_at: Option<Monotonic>,
}

impl AccessMonitor {
    pub(crate) fn new(check_interval: Duration) -> AccessMonitor {
        AccessMonitor { check_interval, failure: None, failing_since: None, working_at: None }
    }

    /// Records the result of a check.
    pub(crate) fn record(&mut self, result: Result<(), Failure>, now: Monotonic) -> BucketAccess {
        if self.failing_since.is_some() {
            self.working_at = Some(now.after(self.check_interval * RETURNING_INTERVALS));
        } else if result.is_ok() {
            self.working_at.get_or_insert(now);
        }
        let is_repeated = result.is_err() && self.failure.is_some();
        self.failing_since = is_repeated.then(|| self.failing_since.unwrap_or(now));
        self.failure = result.err();
        match self.failing_since {
            Some(since) if now.since(since) >= self.check_interval * FAILING_INTERVALS => BucketAccess::Lost,
            None if self.working_at.is_some_and(|at| now >= at) => BucketAccess::Working,
            _ => BucketAccess::Uncertain,
        }
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    /// Returns the reason why the checks keep failing, if they do.
    pub(crate) fn problem(&self) -> Option<Failure> {
        self.failing_since.and_then(|_| self.failure.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use BucketAccess::{Lost, Uncertain, Working};

    #[test]
    fn access_is_uncertain_at_both_ends_of_an_outage() {
        let mut monitor = AccessMonitor::new(Duration::from_secs(10));
        let (up, down) = (|| Ok(()), || Err("down".to_owned()));
        for (second, result, access) in [
            (0, down(), Uncertain),
            (1, up(), Working),
            (11, down(), Working),
            (12, down(), Uncertain),
            (31, down(), Uncertain),
            (32, down(), Lost),
            (33, up(), Uncertain),
            (72, up(), Uncertain),
            (73, up(), Working),
        ] {
            assert_eq!(
                monitor.record(result, Monotonic(0).after(Duration::from_secs(second))),
                access,
                "{second}"
            );
        }
    }
}
