//! The targets of a load: an engine in this process in several ways of use, or a cluster over the network.

mod cluster;
mod handle;
mod inline;
mod queue;
mod threads;

pub use cluster::{ClusterOptions, ClusterTarget};
pub use handle::HandleTarget;
pub use inline::InlineTarget;
pub use queue::QueueTarget;
pub use threads::{THREADS_MAX, ThreadsTarget};

use crate::load::Outcome;
use tidelog::{Error, RequestError};
use tidelog_types::PartitionId;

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

/// A round-robin over the partitions.
#[derive(Debug)]
struct Rotation {
    next: u64,
    partitions: u64,
}

impl Rotation {
    fn new(partitions: u64) -> Rotation {
        Rotation { next: 0, partitions: partitions.max(1) }
    }

    fn next(&mut self) -> PartitionId {
        let partition = PartitionId(self.next);
        self.next = (self.next + 1) % self.partitions;
        partition
    }
}
