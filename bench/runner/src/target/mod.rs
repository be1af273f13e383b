//! The targets of a load: an engine in this process in several ways of use, a cluster over the network, and
//! readers of either.

mod handle;
mod inline;
mod queue;
mod reads;
mod tails;
mod threads;

pub use handle::HandleTarget;
pub use inline::InlineTarget;
pub use queue::QueueTarget;
pub use reads::{Reads, ReadsTarget};
pub use tails::TailsTarget;
pub use threads::{THREADS_MAX, ThreadsTarget};

use crate::load::Outcome;
use tidelog::{Error, RequestError};

/// Maps an error to the outcome that a load counts.
fn outcome_of(error: &Error) -> Outcome {
    use RequestError::{Busy, NotLeader, Unavailable};
    match error {
        Error::Refused(Busy { .. } | NotLeader { .. } | Unavailable { .. }) => Outcome::Busy,
        Error::Refused(_) => Outcome::Refused,
        Error::Unknown { .. } => Outcome::Unknown,
        _ => Outcome::Busy,
    }
}

/// A round-robin over partitions, or over their writers.
#[derive(Debug)]
struct Rotation<T> {
    next: usize,
    all: Vec<T>,
}

impl<T> Rotation<T> {
    fn new(all: impl IntoIterator<Item = T>) -> Rotation<T> {
        let all = Vec::from_iter(all);
        assert!(!all.is_empty(), "a log has a partition");
        Rotation { next: 0, all }
    }

    fn next(&mut self) -> &mut T {
        let at = self.next;
        self.next = (at + 1) % self.all.len();
        &mut self.all[at]
    }
}
