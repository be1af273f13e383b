//! [`Retry`]: retries a request that is safe to repeat, with a delay between attempts.
//!
//! The handles of an embedded node (a Tidelog node in this process) do not retry requests themselves, so without this a
//! read on such a node would fail during every election.

use std::time::Duration;
use tidelog_api::{Error, Pending};
use tokio::time::Instant;

const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The retry state of one request. The timeout starts at the first failure.
pub(crate) struct Retry {
    timeout: Duration,
    failing_since: Option<Instant>,
}

impl Retry {
    pub(crate) fn new(timeout: Duration) -> Retry {
        Retry { timeout, failing_since: None }
    }

    /// Waits until the next attempt is due. Returns `error` if it is not retryable or the timeout has expired.
    pub(crate) async fn back_off(&mut self, error: Error) -> Result<(), Error> {
        let failing_since = *self.failing_since.get_or_insert_with(Instant::now);
        if !error.is_retryable() || failing_since.elapsed() >= self.timeout {
            return Err(error);
        }
        tokio::time::sleep(RETRY_DELAY).await;
        Ok(())
    }

    /// Retries a request until it succeeds or fails permanently.
    pub(crate) async fn run<T>(mut self, request: impl Fn() -> Pending<T>) -> Result<T, Error> {
        loop {
            match request().await {
                Ok(value) => return Ok(value),
                Err(error) => self.back_off(error).await?,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_api::RequestError;

    #[tokio::test]
    async fn retries_only_transient_errors_until_timeout() {
        let transient = || Error::Rejected(RequestError::NotLeader { hint: None, address: None });
        assert_eq!(Retry::new(Duration::MAX).back_off(transient()).await, Ok(()));
        assert!(Retry::new(Duration::MAX).back_off(RequestError::LogDeleted.into()).await.is_err());
        // The timeout equals one delay, so the first failure is retried and the second is returned.
        let mut retry = Retry::new(RETRY_DELAY);
        assert_eq!(
            retry.back_off(transient()).await.and(retry.back_off(transient()).await),
            Err(transient())
        );
    }
}
