//! [`Coalescer`]: a queue of requests that merges small appends while they wait to be sent
//! (`docs/internals/design/clients.md`).
//!
//! A non-idempotent append of one small record is copied into the newest queued request of its partition and lane, if
//! that is such an append too. From then on the client handles only the *coalesced* request, so the work for each
//! record is one copy and one result.
//!
//! The queue never reorders the requests of a partition and lane, and never holds a request back for later ones.

use crate::request::{ClientRequest, is_long_poll, partition_of};
use crate::{ClientOptions, Lanes};
use smallvec::{SmallVec, smallvec};
use tidelog_api::backend::{Responder, SendOptions};
use tidelog_protocol::{COALESCED_BYTES_MAX, COALESCED_RECORD_BYTES_MAX, Request, Write};
use tidelog_types::{BatchHead, FixedMap, PartitionId, frame_record, framed_bytes};

/// The maximum capacity, in requests, that a queue retains after a burst.
const RETAINED_CAPACITY_MAX: usize = 4096;
/// The number of records for which a new coalesced request has room before its payload must grow.
const INITIAL_RECORDS: usize = 4;

/// The destination of a request's result.
pub trait Recipient {
    /// Merges `next`, the recipient of the following append, into this recipient. Returns `false` if the two cannot be
    /// merged.
    fn absorb(&mut self, next: &mut Self) -> bool;
}

impl Recipient for Responder {
    #[inline]
    fn absorb(&mut self, next: &mut Responder) -> bool {
        self.merge(next)
    }
}

/// A tag that the caller has chosen. Tags are never merged.
impl Recipient for u64 {
    fn absorb(&mut self, _: &mut u64) -> bool {
        false
    }
}

/// The recipients of a request, in the order of its appends.
pub type Recipients<R> = SmallVec<[R; 2]>;

/// The queued requests, each with the recipients of its results.
#[derive(Debug)]
pub struct Coalescer<R> {
    requests: Vec<QueuedRequest<R>>,
    /// The position in `requests` of the newest request of each partition and lane.
    newest: FixedMap<(PartitionId, u32), usize>,
    lanes: Lanes,
    appends_max: usize,
}

#[derive(Debug)]
struct QueuedRequest<R> {
    /// The request, or the first append of a coalesced request.
    first: ClientRequest,
    /// The partition and the lane.
    stream: (PartitionId, u32),
    /// The records of all appends with their length prefixes. It is empty until a second append is added.
    payload: Vec<u8>,
    append_count: usize,
    recipients: Recipients<R>,
}

impl<R: Recipient> Coalescer<R> {
    /// Creates an empty queue, which coalesces nothing until [`Self::set_appends_max`] is called.
    pub fn new(options: &ClientOptions) -> Coalescer<R> {
        Coalescer {
            requests: Vec::new(),
            newest: FixedMap::default(),
            lanes: options.lanes(),
            appends_max: 1,
        }
    }

    /// Sets the limit on the appends in one request: see
    /// [`Dispatcher::coalesced_appends_max`](crate::wire::Dispatcher::coalesced_appends_max).
    pub fn set_appends_max(&mut self, appends_max: usize) {
        self.appends_max = appends_max;
    }

    /// Whether no request is queued.
    pub fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// Copies a record into the newest request of its partition and lane, as a non-idempotent append. Returns the
    /// recipients of that request, to which the caller must add the record's recipient, or `None` if the record needs
    /// its own request.
    #[inline]
    pub fn try_add_record(
        &mut self,
        partition: PartitionId,
        record: &[u8],
        send_options: &SendOptions,
    ) -> Option<&mut Recipients<R>> {
        let appends_max = self.appends_max;
        let newest = self.newest_of((partition, self.lanes.regular(partition, send_options.lane)))?;
        let fits = newest.append_count < appends_max && record.len() <= COALESCED_RECORD_BYTES_MAX;
        (fits && newest.add(record, send_options)).then_some(&mut newest.recipients)
    }

    /// Like [`Self::try_add_record`], for any request.
    ///
    /// # Errors
    /// Returns the recipient if the request was not added. The caller must then [push](Self::push) it.
    pub fn try_add(
        &mut self,
        request: &Request,
        send_options: &SendOptions,
        mut recipient: R,
    ) -> Result<(), R> {
        let added = coalescible_record(request)
            .and_then(|(partition, record)| self.try_add_record(partition, record, send_options));
        let Some(recipients) = added else { return Err(recipient) };
        if !recipients.last_mut().is_some_and(|last| last.absorb(&mut recipient)) {
            recipients.push(recipient);
        }
        Ok(())
    }

    /// Removes all requests, oldest first.
    pub fn drain(&mut self) -> impl Iterator<Item = (ClientRequest, Recipients<R>)> {
        self.newest.clear();
        self.requests.drain(..).map(
            |QueuedRequest { mut first, stream, payload, append_count, recipients }| {
                if append_count > 1 {
                    first.request = Request::coalesced(stream.0, append_count, payload.into());
                }
                (first, recipients)
            },
        )
    }

    /// Releases the memory that a burst has left unused.
    pub fn shrink(&mut self) {
        self.requests.shrink_to(RETAINED_CAPACITY_MAX);
        self.newest.shrink_to(RETAINED_CAPACITY_MAX);
    }

    #[inline]
    fn newest_of(&mut self, stream: (PartitionId, u32)) -> Option<&mut QueuedRequest<R>> {
        if self.requests.last()?.stream == stream {
            return self.requests.last_mut();
        }
        self.requests.get_mut(*self.newest.get(&stream)?)
    }

    /// Queues a request without coalescing it with an earlier request.
    #[inline(never)]
    pub fn push(&mut self, request: Request, send_options: &SendOptions, recipient: R) {
        let partition = partition_of(&request);
        let stream = (partition, self.lanes.select(partition, send_options.lane, is_long_poll(&request)));
        self.newest.insert(stream, self.requests.len());
        self.requests.push(QueuedRequest {
            first: ClientRequest::with_send_options(request, send_options),
            stream,
            payload: Vec::new(),
            append_count: 1,
            recipients: smallvec![recipient],
        });
    }
}

impl<R> QueuedRequest<R> {
    /// Adds an append if it has the same destination and timeout, and if there is room. Returns whether it was added.
    #[inline]
    fn add(&mut self, record: &[u8], send_options: &SendOptions) -> bool {
        if self.first.target != send_options.target || self.first.timeout != send_options.timeout {
            return false;
        }
        if self.append_count == 1 {
            let Some((_, first_record)) = coalescible_record(&self.first.request) else { return false };
            self.payload.reserve_exact(INITIAL_RECORDS * framed_bytes(first_record.len()));
            frame_record(&mut self.payload, first_record);
        } else if self.payload.len() + framed_bytes(record.len()) > COALESCED_BYTES_MAX {
            return false;
        }
        frame_record(&mut self.payload, record);
        self.append_count += 1;
        true
    }
}

const _: () = assert!(
    4 * COALESCED_RECORD_BYTES_MAX <= COALESCED_BYTES_MAX,
    "any two records fit into a coalesced request with their length prefixes"
);

/// Returns the partition and the record of an append if it can be coalesced. An append with a wrong checksum cannot,
/// because the checksum of the coalesced request would hide the mismatch.
#[inline]
fn coalescible_record(request: &Request) -> Option<(PartitionId, &[u8])> {
    let Request::Write(Write::Append {
        partition, session: None, conditions: None, batch, payload_crc, ..
    }) = request
    else {
        return None;
    };
    let record = batch.payload();
    let fits = batch.head() == BatchHead::ONE && record.len() <= COALESCED_RECORD_BYTES_MAX;
    (fits && batch.is_intact(*payload_crc)).then_some((*partition, record))
}

#[cfg(test)]
mod tests {
    use super::*;
    use core::time::Duration;
    use tidelog_protocol::ConsistencyLevel;

    /// Queues the requests under their positions as tags, and returns the tags of each request that results.
    fn coalesce(connections: u32, requests: impl IntoIterator<Item = ClientRequest>) -> Vec<Vec<u64>> {
        let mut queue = Coalescer::new(&ClientOptions::at(Vec::new()).connections_per_node(connections));
        queue.set_appends_max(10);
        for (tag, (request, send_options)) in (0..).zip(requests.into_iter().map(Into::into)) {
            if let Err(tag) = queue.try_add(&request, &send_options, tag) {
                queue.push(request, &send_options, tag);
            }
        }
        queue.drain().map(|(_, tags)| tags.into_vec()).collect()
    }

    fn append(partition: u64, bytes: usize) -> ClientRequest {
        ClientRequest::append(PartitionId(partition), vec![7; bytes])
    }

    #[test]
    fn appends_to_interleaved_partitions_are_coalesced_by_partition() {
        assert_eq!(coalesce(1, (0..5).map(|n| append(n % 2, 1))), [vec![0, 2, 4], vec![1, 3]]);
    }

    #[test]
    fn append_never_overtakes_a_request_of_its_partition_and_connection() {
        let read = ClientRequest::read(PartitionId(0), .., ConsistencyLevel::Local);
        assert_eq!(coalesce(1, [append(0, 1), read, append(1, 1), append(0, 1)]), [[0], [1], [2], [3]]);
        // With two connections, lane 2 is the connection of partition 0, and lane 1 is the other one.
        let around = |lane| [append(0, 1), append(0, 5000).on_lane(lane), append(0, 1)];
        assert_eq!(coalesce(2, around(2)), [[0], [1], [2]]);
        assert_eq!(coalesce(2, around(1)), [vec![0, 2], vec![1]]);
    }

    #[test]
    fn request_ends_at_its_limits_and_at_another_timeout() {
        let counts =
            |requests: Vec<ClientRequest>| Vec::from_iter(coalesce(1, requests).iter().map(Vec::len));
        assert_eq!(counts(vec![append(0, 0); 23]), [10, 10, 3]);
        assert_eq!(counts(vec![append(0, COALESCED_RECORD_BYTES_MAX); 9]), [7, 2]);
        assert_eq!(counts(vec![append(0, 1), append(0, 1), append(0, 1).within(Duration::MAX)]), [2, 1]);
    }
}
