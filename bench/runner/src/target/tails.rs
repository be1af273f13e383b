//! Target: appends to a partition that many tails follow. A record is done when the last tail has it.
//!
//! As in any client, a tail is a sequence of reads, each of which waits at the node for its first record. All tails
//! share the connections of one client.

use super::outcome_of;
use super::reads::page_of;
use crate::clock::{self, Moment};
use crate::error::{BenchError, cannot};
use crate::load::{Outcome, RecordResult, Target};
use crate::payload::STAMP_BYTES;
use bytes::Bytes;
use core::time::Duration;
use std::collections::BTreeMap;
use tidelog::positions::At;
use tidelog::writes::{Completed, RequestQueue};
use tidelog::{Cluster, Level, PartitionId};
use tidelog_net::client::wire::{ClientRequest, Read, Reply, Request, Until, WaitPolicy};

/// Most bytes of an answer.
const ANSWER_BYTES: u32 = 64 << 10;
/// How long a node keeps a tail waiting for a record.
const WAIT: Duration = Duration::from_secs(20);
/// The queue's tag of every read. The tags of a load have a smaller high half.
const TAIL: u64 = u64::MAX;

/// A writer and the tails of one partition.
pub struct TailsTarget {
    partition: PartitionId,
    node: tidelog::reads::Target,
    tails: u32,
    queue: RequestQueue<Reply>,
    /// The records on their way, by their stamps: the tag, and the tails that lack the record.
    open: BTreeMap<[u8; STAMP_BYTES], (u64, u32)>,
    answers: Vec<Completed<Reply>>,
    refused: Vec<RecordResult>,
}

impl TailsTarget {
    /// Starts `tails` tails at `node`, behind the place `from`.
    ///
    /// # Errors
    /// If a tail is refused.
    pub fn open(
        cluster: &Cluster,
        (partition, from): (PartitionId, At),
        node: tidelog::reads::Target,
        tails: u32,
        in_flight_max: u32,
    ) -> Result<TailsTarget, BenchError> {
        let queue = RequestQueue::new(cluster.backend().clone(), (tails + in_flight_max) as usize, Ok);
        let (open, answers, refused) = Default::default();
        let mut target = TailsTarget { partition, node, tails, queue, open, answers, refused };
        (0..tails).try_for_each(|_| target.follow(from))?;
        Ok(target)
    }

    fn follow(&mut self, from: At) -> Result<(), BenchError> {
        let (partition, wait_policy) = (self.partition, WaitPolicy { time: WAIT, until: Until::FirstRecord });
        let (to, bytes_max, level) = (None, ANSWER_BYTES, Level::Local);
        let read =
            Request::Read(Read::Records { partition, from: from.into(), to, bytes_max, level, wait_policy });
        let read = ClientRequest::new(read).at(self.node.clone()).within(2 * WAIT);
        self.queue.request(TAIL, read).map_err(cannot("follow the log"))
    }

    /// Counts the arrival of a record at one tail.
    fn arrived(&mut self, payload: &[u8]) -> Option<RecordResult> {
        let stamp = payload.first_chunk()?;
        let (tag, lacking) = self.open.get_mut(stamp)?;
        *lacking -= 1;
        let done = (*lacking == 0).then_some(RecordResult { tag: *tag, outcome: Outcome::Acked })?;
        self.open.remove(stamp);
        Some(done)
    }
}

impl Target for TailsTarget {
    fn submit(&mut self, tag: u64, payload: Bytes) {
        let stamp = *payload.first_chunk().expect("a payload has a stamp");
        match self.queue.request(tag, ClientRequest::append(self.partition, payload)) {
            Ok(()) => drop(self.open.insert(stamp, (tag, self.tails))),
            Err(error) => self.refused.push(RecordResult { tag, outcome: outcome_of(&error) }),
        }
    }

    fn poll(&mut self, until: Moment, done: &mut Vec<RecordResult>) -> Result<(), BenchError> {
        done.append(&mut self.refused);
        let mut answers = core::mem::take(&mut self.answers);
        self.queue.wait(Some(until.since(clock::now())), &mut answers);
        for Completed { tag, outcome, .. } in answers.drain(..) {
            if tag == TAIL {
                let page = outcome.and_then(page_of).map_err(cannot("follow the log"))?;
                done.extend(page.records.iter().filter_map(|record| self.arrived(&record.payload)));
                self.follow(page.next)?;
            } else if let Err(error) = outcome {
                self.open.retain(|_, (open, _)| *open != tag);
                done.push(RecordResult { tag, outcome: outcome_of(&error) });
            }
        }
        self.answers = answers;
        Ok(())
    }
}
