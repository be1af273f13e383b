//! Target: an engine in this process, used through its request queue. One thread has many records in flight
//! and takes its answers in groups, as a server does that writes for its own clients.

use super::{Rotation, outcome_of};
use crate::clock::{self, Moment};
use crate::error::BenchError;
use crate::load::{Done, Outcome, Target};
use bytes::Bytes;
use tidelog::config::Config;
use tidelog::{Completed, Engine, Partition, RequestQueue};
use tidelog_types::PartitionId;

/// An engine in this process, used through its request queue.
pub struct QueueTarget {
    queue: RequestQueue,
    engine: Engine,
    partitions: Vec<Partition>,
    rotation: Rotation,
    appended: Vec<Completed>,
    refused: Vec<Done>,
}

impl QueueTarget {
    /// Opens a single node.
    ///
    /// # Errors
    /// If the engine does not open.
    pub fn open(config: Config, in_flight_max: u32) -> Result<QueueTarget, BenchError> {
        let count = config.cluster.partitions;
        let engine = Engine::open(config)?;
        let partitions: Vec<Partition> =
            (0..count).map(|id| engine.partition_by_id(PartitionId(id))).collect();
        Ok(QueueTarget {
            queue: engine.request_queue(in_flight_max as usize),
            engine,
            partitions,
            rotation: Rotation::new(count),
            appended: Vec::new(),
            refused: Vec::new(),
        })
    }
}

impl Target for QueueTarget {
    fn submit(&mut self, tag: u64, payload: Bytes) {
        let partition = self.rotation.next();
        // The partitions of the log `default` have the ids from 0 on.
        let partition = &self.partitions[partition.0 as usize];
        if let Err(error) = self.queue.append(partition, tag, payload) {
            self.refused.push(Done { tag, outcome: outcome_of(&error) });
        }
    }

    fn poll(&mut self, until: Moment, done: &mut Vec<Done>) -> Result<(), BenchError> {
        done.append(&mut self.refused);
        loop {
            let left = until.since(clock::now());
            self.queue.wait(Some(left), &mut self.appended);
            done.extend(self.appended.drain(..).map(|Completed { tag, outcome, .. }| Done {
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

    fn close(self: Box<Self>) -> Result<(), BenchError> {
        Ok(self.engine.close()?)
    }
}
