//! Target: an engine in this process, used through its request queue. One thread has many records in flight
//! and takes its answers in groups, as a server does that writes for its own clients.

use super::{Rotation, outcome_of};
use crate::clock::{self, Moment};
use crate::error::BenchError;
use crate::load::{Outcome, RecordResult, Target};
use bytes::Bytes;
use tidelog::writes::{Completed, RequestQueue};
use tidelog::{Cluster, Partition};

/// An engine in this process, used through its request queue.
pub struct QueueTarget {
    queue: RequestQueue,
    partitions: Rotation<Partition>,
    appended: Vec<Completed>,
    refused: Vec<RecordResult>,
}

impl QueueTarget {
    /// Creates a queue that appends to `partitions` in turn.
    pub fn new(cluster: &Cluster, partitions: Vec<Partition>, in_flight_max: u32) -> QueueTarget {
        QueueTarget {
            queue: cluster.request_queue(in_flight_max as usize),
            partitions: Rotation::new(partitions),
            appended: Vec::new(),
            refused: Vec::new(),
        }
    }
}

impl Target for QueueTarget {
    fn submit(&mut self, tag: u64, payload: Bytes) {
        if let Err(error) = self.queue.append(self.partitions.next(), tag, payload) {
            self.refused.push(RecordResult { tag, outcome: outcome_of(&error) });
        }
    }

    fn poll(&mut self, until: Moment, done: &mut Vec<RecordResult>) -> Result<(), BenchError> {
        done.append(&mut self.refused);
        loop {
            let left = until.since(clock::now());
            self.queue.wait(Some(left), &mut self.appended);
            done.extend(self.appended.drain(..).map(|Completed { tag, outcome, .. }| RecordResult {
                tag,
                outcome: outcome.as_ref().map_or_else(outcome_of, |_| Outcome::Acked),
            }));
            if !done.is_empty() || left.is_zero() {
                return Ok(());
            }
            if self.queue.in_flight() == 0 {
                std::thread::park_timeout(left);
            }
        }
    }
}
