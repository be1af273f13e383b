//! A target that reads from a partition. Each record that the load generator submits triggers one read, and its payload
//! is ignored.

use super::outcome_of;
use crate::clock::{self, Moment};
use crate::error::{BenchError, cannot};
use crate::load::{Outcome, RecordResult, Target};
use bytes::Bytes;
use core::ops::Range;
use tidelog::reads::Page;
use tidelog::writes::{Completed, RequestQueue};
use tidelog::{Cluster, ConsistencyLevel, Offset, PartitionId};
use tidelog_net::client::wire::{ClientRequest, Reply};

/// The parameters of a read load.
#[derive(Clone, Debug)]
pub struct ReadOptions {
    /// The partition.
    pub partition: PartitionId,
    /// The node that serves the reads.
    pub node: tidelog::reads::Target,
    /// The consistency level of the reads.
    pub consistency: ConsistencyLevel,
    /// The number of records in one read.
    pub records_per_read: u64,
    /// The number of distinct offset ranges that are read. They cover the partition from offset 0.
    pub range_count: u64,
    /// The maximum size of a response.
    pub response_bytes_max: u32,
}

/// Readers of one partition. Each scans the records in order from its own starting point, and wraps around at the end.
pub struct ReadsTarget {
    options: ReadOptions,
    queue: RequestQueue<Reply>,
    /// For each reader, the offsets that its current read has not received yet.
    remaining_offsets: Vec<Range<u64>>,
    responses: Vec<Completed<Reply>>,
    /// The results of reads that the queue did not accept. The next `poll` returns them.
    rejected: Vec<RecordResult>,
}

impl ReadsTarget {
    /// Prepares the reads of a closed loop with `readers` readers.
    pub fn new(cluster: &Cluster, options: ReadOptions, readers: u32) -> ReadsTarget {
        let start = |reader: u32| {
            u64::from(reader) * options.range_count / u64::from(readers) * options.records_per_read
        };
        ReadsTarget {
            queue: RequestQueue::new(cluster.backend().clone(), readers as usize, Ok),
            remaining_offsets: (0..readers).map(start).map(|start| start..start).collect(),
            options,
            responses: Vec::new(),
            rejected: Vec::new(),
        }
    }

    /// Requests the remaining records of the reader that `tag` identifies. The low 32 bits of a tag are the reader's
    /// number.
    fn request_remaining(&mut self, tag: u64) {
        let Range { start, end } = self.remaining_offsets[tag as u32 as usize].clone();
        let options = &self.options;
        let read = ClientRequest::read(options.partition, Offset(start)..Offset(end), options.consistency);
        if let Err(error) =
            self.queue.request(tag, read.with_bytes_max(options.response_bytes_max).at(options.node.clone()))
        {
            self.rejected.push(RecordResult { tag, outcome: outcome_of(&error) });
        }
    }
}

impl Target for ReadsTarget {
    fn submit(&mut self, tag: u64, _: Bytes) {
        let remaining_offsets = &mut self.remaining_offsets[tag as u32 as usize];
        let start = remaining_offsets.end % (self.options.range_count * self.options.records_per_read);
        *remaining_offsets = start..start + self.options.records_per_read;
        self.request_remaining(tag);
    }

    fn poll(&mut self, deadline: Moment, results: &mut Vec<RecordResult>) -> Result<(), BenchError> {
        results.append(&mut self.rejected);
        let mut responses = core::mem::take(&mut self.responses);
        self.queue.wait(Some(deadline.since(clock::now())), &mut responses);
        for Completed { tag, outcome, .. } in responses.drain(..) {
            let page = match outcome.and_then(decode_page) {
                Ok(page) => page,
                Err(error) if outcome_of(&error) == Outcome::Busy => {
                    results.push(RecordResult { tag, outcome: Outcome::Busy });
                    continue;
                }
                Err(error) => return Err(cannot("read")(error)),
            };
            let remaining_offsets = &mut self.remaining_offsets[tag as u32 as usize];
            remaining_offsets.start += page.records.len() as u64;
            if remaining_offsets.is_empty() {
                results.push(RecordResult { tag, outcome: Outcome::Acked });
            } else if page.records.is_empty() {
                // The read made no progress, so repeating it could loop forever.
                results.push(RecordResult { tag, outcome: Outcome::Rejected });
            } else {
                self.request_remaining(tag);
            }
        }
        self.responses = responses;
        Ok(())
    }
}

/// Decodes and verifies the response to a read, as any real reader does.
pub(super) fn decode_page(reply: Reply) -> Result<Page, tidelog::Error> {
    match reply {
        Reply::Records(records) => Ok(Page::try_from(&*records)?),
        _ => Err(tidelog::Error::unexpected_reply()),
    }
}
