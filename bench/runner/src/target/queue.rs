//! A target that uses an embedded engine through its request queue. One thread has many records in flight and collects
//! their responses in bulk, like a server that writes on behalf of its own clients.

use super::{RoundRobin, outcome_of};
use crate::clock::{self, Moment};
use crate::error::BenchError;
use crate::load::{Outcome, RecordResult, Target};
use bytes::Bytes;
use tidelog::writes::{Completed, RequestQueue};
use tidelog::{Cluster, Partition};

/// An engine in this process, used through its request queue.
pub struct QueueTarget {
    queue: RequestQueue,
    partitions: RoundRobin<Partition>,
    completions: Vec<Completed>,
    /// The results of records that the queue did not accept. The next `poll` returns them.
    rejected: Vec<RecordResult>,
}

impl QueueTarget {
    /// Creates a queue that appends to `partitions` round-robin.
    pub fn new(cluster: &Cluster, partitions: Vec<Partition>, in_flight_max: u32) -> QueueTarget {
        QueueTarget {
            queue: cluster.request_queue(in_flight_max as usize),
            partitions: RoundRobin::new(partitions),
            completions: Vec::new(),
            rejected: Vec::new(),
        }
    }
}

impl Target for QueueTarget {
    fn submit(&mut self, tag: u64, payload: Bytes) {
        if let Err(error) = self.queue.append(self.partitions.next(), tag, payload) {
            self.rejected.push(RecordResult { tag, outcome: outcome_of(&error) });
        }
    }

    fn poll(&mut self, deadline: Moment, results: &mut Vec<RecordResult>) -> Result<(), BenchError> {
        results.append(&mut self.rejected);
        loop {
            let time_left = deadline.since(clock::now());
            self.queue.wait(Some(time_left), &mut self.completions);
            results.extend(self.completions.drain(..).map(|Completed { tag, outcome, .. }| RecordResult {
                tag,
                outcome: outcome.as_ref().map_or_else(outcome_of, |_| Outcome::Acked),
            }));
            if !results.is_empty() || time_left.is_zero() {
                return Ok(());
            }
            if self.queue.in_flight() == 0 {
                std::thread::park_timeout(time_left);
            }
        }
    }
}
