//! [`Writers`]: one [`Writer`] for each partition of the demo's log, with a single method to wait for the outcomes of
//! all of them. A writer batches its records, and retries them without duplicating or reordering them.

use crate::failure::Failure;
use std::collections::VecDeque;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;
use tidelog::writes::WriterOptions;
use tidelog::{Appended, Batch, Error, Log, Pending, Writer};
use tidelog_types::Offset;

/// The timeout for one record, including retries. It is far longer than a failover.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of bytes that one writer buffers.
const BUFFER_BYTES: usize = 256 << 20;

/// The caller's number for a record, and either the record's offset or the error.
pub(super) type RecordOutcome = (u64, Result<Offset, Error>);

/// A writer and its records in flight, each with the caller's number for it, in the order in which they were sent.
struct PartitionWriter {
    writer: Writer,
    in_flight: VecDeque<(u64, Pending<Appended>)>,
}

/// The writers of a log, indexed by partition number.
pub(super) struct Writers(Vec<PartitionWriter>);

impl Writers {
    /// Acquires the exclusive writer of each partition.
    pub(super) fn open(log: &Log) -> Result<Writers, Failure> {
        let writers = log.partitions().map(|partition| {
            let options = WriterOptions::exclusive().timeout(TIMEOUT).buffer_bytes(BUFFER_BYTES);
            Ok(PartitionWriter { writer: partition.writer_with(options).wait()?, in_flight: VecDeque::new() })
        });
        let writers = writers.collect::<Result<_, Error>>();
        writers.map(Writers).map_err(|error| {
            Failure::failed(format!("cannot acquire the writer of the log {}: {error}", log.name()))
        })
    }

    pub(super) fn partition_count(&self) -> u64 {
        self.0.len() as u64
    }

    pub(super) fn in_flight(&self) -> usize {
        self.0.iter().map(|writer| writer.in_flight.len()).sum()
    }

    /// Sends a record. `wait` later returns its outcome with `number`. Fails if the partition's writer is full or has
    /// terminated.
    pub(super) fn send(&mut self, partition: u64, number: u64, record: Batch) -> Result<(), Error> {
        let partition_writer = &mut self.0[partition as usize];
        partition_writer.in_flight.push_back((number, partition_writer.writer.try_send(record)?));
        Ok(())
    }

    /// Returns the outcomes of the records that have completed, waiting up to `timeout` for the first one.
    pub(super) fn wait(&mut self, timeout: Duration) -> Vec<RecordOutcome> {
        let mut completed = Vec::new();
        tidelog_io::wait_on_this_thread(Some(timeout), |cx| {
            for PartitionWriter { in_flight, .. } in &mut self.0 {
                while let Some((number, pending)) = in_flight.front_mut()
                    && let Poll::Ready(outcome) = Pin::new(pending).poll(cx)
                {
                    completed.push((*number, outcome.map(|appended| appended.offsets.start)));
                    in_flight.pop_front();
                }
            }
            if completed.is_empty() { Poll::Pending } else { Poll::Ready(()) }
        });
        completed
    }
}
