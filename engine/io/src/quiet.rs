//! The count of the completions that end no wait: those of [`Op::SendQuietly`] in the poll that starts it.

use crate::Op;

/// The poll in which the success of a send ends no wait, if there is one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct QuietPoll(Option<u64>);

/// A back-end's count of its quiet completions.
#[derive(Debug, Default)]
pub struct QuietSends {
    /// The number of polls that have returned.
    polls: u64,
    completed: usize,
    returned: usize,
}

impl QuietSends {
    /// The value that an operation keeps from its submission on.
    pub fn poll_of(&self, op: &Op) -> QuietPoll {
        QuietPoll(matches!(op, Op::SendQuietly { .. }).then_some(self.polls))
    }

    /// Whether the success of a send would end no wait now.
    pub fn is_quiet(&self, send: QuietPoll) -> bool {
        send.0 == Some(self.polls)
    }

    /// Notes that the completion of a successful send is ready.
    pub fn succeeded(&mut self, send: QuietPoll) {
        self.completed += usize::from(self.is_quiet(send));
    }

    /// Whether one of the `ready` completions ends a wait.
    pub fn ends_wait(&self, ready: usize) -> bool {
        ready > self.completed
    }

    /// Notes that a poll returns all completions that are ready.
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
    use crate::{ConnId, Pieces};

    #[test]
    fn a_send_that_has_outlasted_a_poll_ends_a_wait() {
        let mut sends = QuietSends::default();
        let [quick, slow] =
            [1, 2].map(|id| sends.poll_of(&Op::SendQuietly { conn: ConnId(id), data: Pieces::new() }));
        sends.succeeded(quick);
        assert!(!sends.ends_wait(1) && sends.ends_wait(2));
        sends.end_poll();
        sends.succeeded(slow);
        assert!(sends.ends_wait(1));
    }
}
