//! A target that appends to a partition while many tails follow it. A record is complete when the last tail has
//! received it.
//!
//! As in any client, each tail sends a sequence of long-polling reads, each of which waits at the node for its first
//! record. All tails share the connections of one client.

use super::outcome_of;
use super::reads::decode_page;
use crate::clock::{self, Moment};
use crate::error::{BenchError, cannot};
use crate::load::{Outcome, RecordResult, Target};
use crate::payload::STAMP_BYTES;
use bytes::Bytes;
use core::time::Duration;
use std::collections::BTreeMap;
use tidelog::positions::OffsetAndEpoch;
use tidelog::writes::{Completed, RequestQueue};
use tidelog::{Cluster, ConsistencyLevel, PartitionId};
use tidelog_net::client::wire::{ClientRequest, Read, Reply, Request, Until, WaitPolicy};

/// The maximum size of a read response.
const RESPONSE_BYTES_MAX: u32 = 64 << 10;
/// How long a tail's read waits at the node for a record.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(20);
/// The queue tag of every read. It cannot collide with the load generator's tags, whose high 32 bits are smaller.
const TAIL_TAG: u64 = u64::MAX;

/// A writer and the tails of one partition.
pub struct TailsTarget {
    partition: PartitionId,
    node: tidelog::reads::Target,
    tails: u32,
    queue: RequestQueue<Reply>,
    /// The records in flight, keyed by stamp (the payload's header, which names its writer and sequence number). Each
    /// has its tag and the number of tails that have not received it yet.
    in_flight: BTreeMap<[u8; STAMP_BYTES], (u64, u32)>,
    responses: Vec<Completed<Reply>>,
    /// The results of records that the queue did not accept. The next `poll` returns them.
    rejected: Vec<RecordResult>,
}

impl TailsTarget {
    /// Starts `tails` tailing readers at `node`, beginning at the position `from`.
    ///
    /// # Errors
    /// If a tail's read is rejected.
    pub fn open(
        cluster: &Cluster,
        (partition, from): (PartitionId, OffsetAndEpoch),
        node: tidelog::reads::Target,
        tails: u32,
        in_flight_max: u32,
    ) -> Result<TailsTarget, BenchError> {
        let queue = RequestQueue::new(cluster.backend().clone(), (tails + in_flight_max) as usize, Ok);
        let (in_flight, responses, rejected) = Default::default();
        let mut target = TailsTarget { partition, node, tails, queue, in_flight, responses, rejected };
        (0..tails).try_for_each(|_| target.follow(from))?;
        Ok(target)
    }

    /// Starts one tail's next long-polling read at `from`.
    fn follow(&mut self, from: OffsetAndEpoch) -> Result<(), BenchError> {
        let partition = self.partition;
        let wait_policy = WaitPolicy { time: LONG_POLL_TIMEOUT, until: Until::FirstRecord };
        let to = None;
        let bytes_max = RESPONSE_BYTES_MAX;
        let consistency = ConsistencyLevel::Local;
        let read = Request::Read(Read::Records {
            partition,
            from: from.into(),
            to,
            bytes_max,
            is_strict: false,
            consistency,
            wait_policy,
        });
        let read = ClientRequest::new(read).at(self.node.clone()).within(2 * LONG_POLL_TIMEOUT);
        self.queue.request(TAIL_TAG, read).map_err(cannot("follow the log"))
    }

    /// Records that one tail has received a record. Returns the record's result once all tails have received it.
    fn on_delivery(&mut self, payload: &[u8]) -> Option<RecordResult> {
        let stamp = payload.first_chunk()?;
        let (tag, remaining_tails) = self.in_flight.get_mut(stamp)?;
        *remaining_tails -= 1;
        let result =
            (*remaining_tails == 0).then_some(RecordResult { tag: *tag, outcome: Outcome::Acked })?;
        self.in_flight.remove(stamp);
        Some(result)
    }
}

impl Target for TailsTarget {
    fn submit(&mut self, tag: u64, payload: Bytes) {
        let stamp = *payload.first_chunk().expect("every payload begins with a stamp");
        match self.queue.request(tag, ClientRequest::append(self.partition, payload)) {
            Ok(()) => drop(self.in_flight.insert(stamp, (tag, self.tails))),
            Err(error) => self.rejected.push(RecordResult { tag, outcome: outcome_of(&error) }),
        }
    }

    fn poll(&mut self, deadline: Moment, results: &mut Vec<RecordResult>) -> Result<(), BenchError> {
        results.append(&mut self.rejected);
        let mut responses = core::mem::take(&mut self.responses);
        self.queue.wait(Some(deadline.since(clock::now())), &mut responses);
        for Completed { tag, outcome, .. } in responses.drain(..) {
            if tag == TAIL_TAG {
                let page = outcome.and_then(decode_page).map_err(cannot("follow the log"))?;
                results.extend(page.records.iter().filter_map(|record| self.on_delivery(&record.payload)));
                self.follow(page.next)?;
            } else if let Err(error) = outcome {
                self.in_flight.retain(|_, (in_flight_tag, _)| *in_flight_tag != tag);
                results.push(RecordResult { tag, outcome: outcome_of(&error) });
            }
        }
        self.responses = responses;
        Ok(())
    }
}
