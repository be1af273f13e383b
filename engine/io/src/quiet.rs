//! Accounting for *quiet* completions, which a poll returns but which do not end its wait. The completion of an
//! [`Op::SendQuietly`] is quiet if the send succeeds in the poll that starts it.

use crate::Op;

/// The number of the poll in which a send's success is quiet, or `None` if the operation is not a quiet send.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct QuietPoll(Option<u64>);

/// Counts a backend's quiet completions, so that the backend can tell whether a ready completion should end a wait.
#[derive(Debug, Default)]
pub struct QuietSends {
    /// The number of polls that have returned.
    polls: u64,
    completed: usize,
    returned: usize,
}

impl QuietSends {
    /// Returns the value that the backend stores with `op` at submission, and passes to `record_success` later.
    pub fn poll_of(&self, op: &Op) -> QuietPoll {
        QuietPoll(matches!(op, Op::SendQuietly { .. }).then_some(self.polls))
    }

    /// Whether the send's success would be quiet if it happened now.
    pub fn is_quiet(&self, send: QuietPoll) -> bool {
        send.0 == Some(self.polls)
    }

    /// Records that a send has succeeded and its completion is ready.
    pub fn record_success(&mut self, send: QuietPoll) {
        self.completed += usize::from(self.is_quiet(send));
    }

    /// Whether any of the `ready` completions is not quiet, and so ends a wait.
    pub fn ends_wait(&self, ready: usize) -> bool {
        ready > self.completed
    }

    /// Records that a poll is returning all ready completions.
    pub fn end_poll(&mut self) {
        self.polls += 1;
        self.returned = std::mem::take(&mut self.completed);
    }

    /// The number of quiet completions that the last poll returned.
    pub(crate) fn returned(&self) -> usize {
        self.returned
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{BufferList, ConnId};

    #[test]
    fn send_that_outlasts_its_poll_ends_wait() {
        let mut sends = QuietSends::default();
        let [quick, slow] =
            [1, 2].map(|id| sends.poll_of(&Op::SendQuietly { conn: ConnId(id), data: BufferList::new() }));
        sends.record_success(quick);
        assert!(!sends.ends_wait(1) && sends.ends_wait(2));
        sends.end_poll();
        sends.record_success(slow);
        assert!(sends.ends_wait(1));
    }
}
