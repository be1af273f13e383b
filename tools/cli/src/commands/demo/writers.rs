//! [`Writers`]: one [`Writer`] for each partition of the demo's log, with the outcomes of all in one place.

use crate::failure::Failure;
use std::collections::VecDeque;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;
use tidelog::writes::WriterOptions;
use tidelog::{Appended, Batch, Error, Log, Pending, Writer};
use tidelog_types::Offset;

/// The time for one record, retries included. A fail-over fits in easily.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
/// The bytes that may wait in one writer.
const BUFFER_BYTES: usize = 256 << 20;

/// The caller's number of a record, and its offset or the reason why it has none.
pub(super) type RecordOutcome = (u64, Result<Offset, Error>);

/// A writer, and its records in flight in the order of their sending.
struct WriterLane {
    writer: Writer,
    sent: VecDeque<(u64, Pending<Appended>)>,
}

/// The writers of a log, by the number of their partition.
pub(super) struct Writers(Vec<WriterLane>);

impl Writers {
    /// Takes each partition over.
    pub(super) fn open(log: &Log) -> Result<Writers, Failure> {
        let lanes = log.partitions().map(|partition| {
            let options = WriterOptions::take_over().timeout(TIMEOUT).buffer_bytes(BUFFER_BYTES);
            Ok(WriterLane { writer: partition.writer_with(options).wait()?, sent: VecDeque::new() })
        });
        let lanes = lanes.collect::<Result<_, Error>>();
        lanes
            .map(Writers)
            .map_err(|error| Failure::failed(format!("cannot take the log {} over: {error}", log.name())))
    }

    pub(super) fn partitions(&self) -> u64 {
        self.0.len() as u64
    }

    pub(super) fn in_flight(&self) -> usize {
        self.0.iter().map(|lane| lane.sent.len()).sum()
    }

    /// Sends a record, unless its writer is full or has ended.
    pub(super) fn send(&mut self, partition: u64, number: u64, record: Batch) -> Result<(), Error> {
        let lane = &mut self.0[partition as usize];
        lane.sent.push_back((number, lane.writer.try_send(record)?));
        Ok(())
    }

    /// Returns the records that have ended. Waits up to `time` for the first one.
    pub(super) fn wait(&mut self, time: Duration) -> Vec<RecordOutcome> {
        let mut ended = Vec::new();
        tidelog_io::wait_on_this_thread(Some(time), |cx| {
            for WriterLane { sent, .. } in &mut self.0 {
                while let Some((number, pending)) = sent.front_mut()
                    && let Poll::Ready(outcome) = Pin::new(pending).poll(cx)
                {
                    ended.push((*number, outcome.map(|done| done.offsets.start)));
                    sent.pop_front();
                }
            }
            if ended.is_empty() { Poll::Pending } else { Poll::Ready(()) }
        });
        ended
    }
}
