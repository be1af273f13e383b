//! The targets that the load generator can drive: an embedded engine through its various APIs, a cluster over the
//! network, and readers of either.

mod handle;
mod inline;
mod queue;
mod reads;
mod streams;
mod tails;
mod threads;

pub use handle::HandleTarget;
pub use inline::InlineTarget;
pub use queue::QueueTarget;
pub use reads::{ReadOptions, ReadsTarget};
pub use streams::StreamsTarget;
pub use tails::TailsTarget;
pub use threads::{THREADS_MAX, ThreadsTarget};

use crate::load::Outcome;
use tidelog::{Error, RequestError};

/// Maps an error to the outcome that a load counts.
fn outcome_of(error: &Error) -> Outcome {
    use RequestError::{Busy, NotLeader, Unavailable};
    match error {
        Error::Rejected(Busy { .. } | NotLeader { .. } | Unavailable { .. }) => Outcome::Busy,
        Error::Rejected(_) => Outcome::Rejected,
        Error::Unknown { .. } => Outcome::Unknown,
        _ => Outcome::Busy,
    }
}

/// Iterates round-robin over partitions or their writers.
#[derive(Debug)]
struct RoundRobin<T> {
    next: usize,
    items: Vec<T>,
}

impl<T> RoundRobin<T> {
    fn new(items: impl IntoIterator<Item = T>) -> RoundRobin<T> {
        let items = Vec::from_iter(items);
        assert!(!items.is_empty(), "a log has at least one partition");
        RoundRobin { next: 0, items }
    }

    fn next(&mut self) -> &mut T {
        let index = self.next;
        self.next = (index + 1) % self.items.len();
        &mut self.items[index]
    }
}
