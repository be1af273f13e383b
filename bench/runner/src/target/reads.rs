//! Target: reads of a partition. Each submission of the load stands for one read, and its payload is not used.

use super::outcome_of;
use crate::clock::{self, Moment};
use crate::error::{BenchError, cannot};
use crate::load::{Outcome, RecordResult, Target};
use bytes::Bytes;
use core::ops::Range;
use tidelog::reads::Page;
use tidelog::writes::{Completed, RequestQueue};
use tidelog::{Cluster, Level, Offset, PartitionId};
use tidelog_net::client::wire::{ClientRequest, Reply};

/// The reads of a load. Each reader goes through the records in order, from its own start, and then begins again.
#[derive(Clone, Debug)]
pub struct Reads {
    /// The partition.
    pub partition: PartitionId,
    /// The node that is asked.
    pub node: tidelog::reads::Target,
    /// How fresh the reads are.
    pub level: Level,
    /// The records of one read.
    pub records_each: u64,
    /// The number of different reads. They cover the partition from offset 0 on.
    pub places: u64,
    /// The bound on the bytes of an answer.
    pub answer_bytes: u32,
}

/// Readers of one partition.
pub struct ReadsTarget {
    reads: Reads,
    queue: RequestQueue<Reply>,
    /// For each reader, the offsets that its current read still lacks.
    lacking: Vec<Range<u64>>,
    answers: Vec<Completed<Reply>>,
    refused: Vec<RecordResult>,
}

impl ReadsTarget {
    /// Prepares the reads of a closed loop with `readers` readers.
    pub fn new(cluster: &Cluster, reads: Reads, readers: u32) -> ReadsTarget {
        let start = |reader: u32| u64::from(reader) * reads.places / u64::from(readers) * reads.records_each;
        ReadsTarget {
            queue: RequestQueue::new(cluster.backend().clone(), readers as usize, Ok),
            lacking: (0..readers).map(start).map(|start| start..start).collect(),
            reads,
            answers: Vec::new(),
            refused: Vec::new(),
        }
    }

    /// Asks for the records that the reader of `tag` lacks. The low half of a tag is the reader.
    fn ask(&mut self, tag: u64) {
        let (Range { start, end }, reads) = (self.lacking[tag as u32 as usize].clone(), &self.reads);
        let read = ClientRequest::read(reads.partition, Offset(start)..Offset(end), reads.level);
        if let Err(error) = self.queue.request(tag, read.at_most(reads.answer_bytes).at(reads.node.clone())) {
            self.refused.push(RecordResult { tag, outcome: outcome_of(&error) });
        }
    }
}

impl Target for ReadsTarget {
    fn submit(&mut self, tag: u64, _: Bytes) {
        let lacking = &mut self.lacking[tag as u32 as usize];
        let start = lacking.end % (self.reads.places * self.reads.records_each);
        *lacking = start..start + self.reads.records_each;
        self.ask(tag);
    }

    fn poll(&mut self, until: Moment, done: &mut Vec<RecordResult>) -> Result<(), BenchError> {
        done.append(&mut self.refused);
        let mut answers = core::mem::take(&mut self.answers);
        self.queue.wait(Some(until.since(clock::now())), &mut answers);
        for Completed { tag, outcome, .. } in answers.drain(..) {
            let page = match outcome.and_then(page_of) {
                Ok(page) => page,
                Err(error) if outcome_of(&error) == Outcome::Busy => {
                    done.push(RecordResult { tag, outcome: Outcome::Busy });
                    continue;
                }
                Err(error) => return Err(cannot("read")(error)),
            };
            let lacking = &mut self.lacking[tag as u32 as usize];
            lacking.start += page.records.len() as u64;
            if lacking.is_empty() {
                done.push(RecordResult { tag, outcome: Outcome::Acked });
            } else if page.records.is_empty() {
                done.push(RecordResult { tag, outcome: Outcome::Refused });
            } else {
                self.ask(tag);
            }
        }
        self.answers = answers;
        Ok(())
    }
}

/// Decodes and checks the answer to a read, as every reader does.
pub(super) fn page_of(reply: Reply) -> Result<Page, tidelog::Error> {
    match reply {
        Reply::Records(records) => Ok(Page::try_from(&*records)?),
        _ => Err(tidelog::Error::mismatched()),
    }
}
