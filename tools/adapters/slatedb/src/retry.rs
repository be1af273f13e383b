//! [`Retry`]: the pauses between the tries of a request that is safe to repeat.
//!
//! An embedded node does not repeat requests, so a read fails there during each election.

use std::time::Duration;
use tidelog_api::{Error, Pending};
use tokio::time::Instant;

const PAUSE: Duration = Duration::from_millis(50);

/// The tries of one request. Its time-out begins at the first failure.
pub(crate) struct Retry {
    timeout: Duration,
    failing_since: Option<Instant>,
}

impl Retry {
    pub(crate) fn new(timeout: Duration) -> Retry {
        Retry { timeout, failing_since: None }
    }

    /// Waits until the next try is due. Returns the error if there is to be none.
    pub(crate) async fn pause(&mut self, error: Error) -> Result<(), Error> {
        let since = *self.failing_since.get_or_insert_with(Instant::now);
        if !error.is_worth_a_retry() || since.elapsed() >= self.timeout {
            return Err(error);
        }
        tokio::time::sleep(PAUSE).await;
        Ok(())
    }

    /// Repeats a request until it succeeds or fails for good.
    pub(crate) async fn run<T>(mut self, request: impl Fn() -> Pending<T>) -> Result<T, Error> {
        loop {
            match request().await {
                Ok(value) => return Ok(value),
                Err(error) => self.pause(error).await?,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_api::RequestError;

    #[tokio::test]
    async fn only_a_passing_failure_is_repeated_and_only_within_the_time() {
        let passing = || Error::Refused(RequestError::NotLeader { hint: None, address: None });
        assert_eq!(Retry::new(Duration::MAX).pause(passing()).await, Ok(()));
        assert!(Retry::new(Duration::MAX).pause(RequestError::LogDeleted.into()).await.is_err());
        let mut retry = Retry::new(PAUSE);
        assert_eq!(retry.pause(passing()).await.and(retry.pause(passing()).await), Err(passing()));
    }
}
