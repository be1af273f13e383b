//! Requests that reach a created partition before the settings of its log.
//!
//! A record that was admitted without the settings could break the quota or lack a required fence. The leader proposes
//! the settings right after its election, so the requests wait here for a moment instead of being refused.

use crate::mailbox::origin::Origin;
use crate::request::Request;
use std::collections::VecDeque;
use std::time::Duration;
use tidelog_types::Monotonic;
use tidelog_types::memory::Rare;

/// The longest wait. It is reached only if the leader's copy of the catalog lacks the log.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// The maximum number of waiting requests, and the payload bytes from which on no further one is taken.
const REQUESTS_MAX: usize = 1024;
const BYTES_MAX: usize = 4 << 20;

/// A request with its sender and its deadline.
#[derive(Debug)]
pub(super) struct EarlyRequest {
    pub(super) origin: Origin,
    pub(super) request: Request,
    pub(super) until: Monotonic,
}

/// The early requests of one replica, in the order of their arrival.
#[derive(Debug, Default)]
pub(super) struct EarlyRequests(Rare<VecDeque<EarlyRequest>>);

impl EarlyRequests {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn deadline(&self) -> Option<Monotonic> {
        self.0.front().map(|first| first.until)
    }

    /// Keeps a request. Returns its sender if too many wait.
    pub(super) fn push(&mut self, now: Monotonic, origin: Origin, request: Request) -> Result<(), Origin> {
        let bytes = |early: &EarlyRequest| early.request.written_bytes();
        if self.len() >= REQUESTS_MAX || self.0.iter().map(bytes).sum::<usize>() >= BYTES_MAX {
            return Err(origin);
        }
        self.0.push_back(EarlyRequest { origin, request, until: now.after(WAIT_MAX) });
        Ok(())
    }

    /// Removes the oldest request.
    pub(super) fn pop(&mut self) -> Option<EarlyRequest> {
        let first = self.0.used()?.pop_front();
        self.0.shrink_if(VecDeque::is_empty);
        first
    }

    /// Undoes [`Self::pop`].
    pub(super) fn put_back(&mut self, first: EarlyRequest) {
        self.0.push_front(first);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::{AppendOptions, PartitionId};

    #[test]
    fn early_requests_are_bounded_in_bytes_and_in_time() {
        let mut early = EarlyRequests::default();
        let append = Request::append(PartitionId(0), AppendOptions::new(), vec![0; BYTES_MAX / 2].into());
        let taken = [1, 2, 3].map(|at| early.push(Monotonic(at), Origin::Node, append.clone()).is_ok());
        assert_eq!((taken, early.deadline()), ([true, true, false], Some(Monotonic(1).after(WAIT_MAX))));
        assert_eq!(std::iter::from_fn(|| early.pop()).count(), 2);
        assert_eq!(early.deadline(), None);
    }
}
