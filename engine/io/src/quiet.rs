//! Accounting for *quiet* completions, which `Io::poll` returns but which do not end its wait. The completion of an
//! [`Op::SendQuietly`] is quiet if the send succeeds in the poll that starts it. Its submitter has nothing to do on
//! success, so this saves an iteration of the event loop.

use crate::Op;

/// The number of the poll in which a send's success is quiet, or `None` if the operation is not a quiet send.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct QuietPoll(Option<u64>);

/// Counts a backend's quiet completions, so that the backend can tell whether a ready completion should end a wait.
#[derive(Debug, Default)]
pub struct QuietSends {
    /// The number of polls that have returned.
    poll_count: u64,
    /// The number of quiet completions that are ready, and that the current or next poll will return.
    quiet_ready_count: usize,
    /// The number of quiet completions that the last poll returned.
    returned: usize,
}

impl QuietSends {
    /// Returns the poll in which the success of `op` would be quiet. The backend stores it with `op` at submission, and
    /// passes it to `record_success` later.
    pub fn poll_of(&self, op: &Op) -> QuietPoll {
        QuietPoll(matches!(op, Op::SendQuietly { .. }).then_some(self.poll_count))
    }

    /// Whether the send's success would be quiet if it happened now.
    pub fn is_quiet(&self, quiet_poll: QuietPoll) -> bool {
        quiet_poll.0 == Some(self.poll_count)
    }

    /// Records that a send has succeeded and its completion is ready.
    pub fn record_success(&mut self, quiet_poll: QuietPoll) {
        self.quiet_ready_count += usize::from(self.is_quiet(quiet_poll));
    }

    /// Whether any of the backend's `ready_count` ready completions is not quiet, and so ends a wait.
    pub fn ends_wait(&self, ready_count: usize) -> bool {
        ready_count > self.quiet_ready_count
    }

    /// Records that a poll is returning all ready completions.
    pub fn end_poll(&mut self) {
        self.poll_count += 1;
        self.returned = std::mem::take(&mut self.quiet_ready_count);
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
        let [quick_send, slow_send] =
            [1, 2].map(|id| sends.poll_of(&Op::SendQuietly { conn: ConnId(id), data: BufferList::new() }));
        sends.record_success(quick_send);
        // Exactly one ready completion is quiet, so a wait ends only if a second completion is ready.
        assert!(!sends.ends_wait(1) && sends.ends_wait(2));
        sends.end_poll();
        // This send succeeds only in the next poll, so its completion is not quiet.
        sends.record_success(slow_send);
        assert!(sends.ends_wait(1));
    }
}
