//! [`Requests`] holds the requests that have no result yet, and the results that the caller has yet to take.
//!
//! Each request of a caller gets exactly one result, and counts against the in-flight limits until then. The client's
//! internal requests count against no limit, and their results go to nobody. `Requests` does not know where a request
//! should be sent, or whether it may be retried.

use super::coalescing::{SplitAppends, WireRequestId, request_count};
use super::pending_request::{PendingRequest, RequestLocation, Submission};
use crate::request::{ClientRequest, is_long_poll};
use crate::route::RouteKey;
use crate::{ClientOptions, Error};
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use tidelog_connection::{Slab, SlabKey};
use tidelog_protocol::{Reply, Request};
use tidelog_types::{AppendOptions, Monotonic, Offsets, PartitionId, Sequence, SessionId, framed_bytes};

/// The shortest interval between two scans for requests that have passed their deadline.
const DEADLINE_SCAN_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(super) struct Requests {
    pending: Slab<PendingRequest>,
    /// The number of submitted requests without a result.
    in_flight: usize,
    in_flight_max: usize,
    /// The payload bytes of all submitted requests without a result.
    request_bytes: usize,
    request_bytes_max: usize,
    /// The number of long polls in `pending`.
    long_polls: usize,
    /// The client's own requests in `pending`, which find leaders. Each route has at most one.
    internal_requests: BTreeMap<RouteKey, SlabKey>,
    /// The sequence numbers in flight for each session.
    sessions: BTreeMap<(PartitionId, SessionId), BTreeSet<Sequence>>,
    last_submit_order: u64,
    /// The results that the caller has yet to take with [`Self::drain`].
    finished: Vec<FinishedRequest>,
    /// The time of the next scan for requests that have passed their deadline.
    deadline_scan_at: Option<Monotonic>,
}

/// The share of the in-flight limits that a caller's request takes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Footprint {
    /// The number of appends in a coalesced request, and otherwise 1.
    pub(super) count: usize,
    pub(super) payload_bytes: usize,
    pub(super) is_long_poll: bool,
}

impl Footprint {
    #[inline]
    pub(super) fn of(submitted: &ClientRequest) -> Footprint {
        Footprint {
            count: request_count(&submitted.request),
            payload_bytes: submitted.payload_bytes(),
            is_long_poll: submitted.is_long_poll(),
        }
    }
}

/// The position of a request in the wait queue of its route.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct QueuePosition {
    pub(super) route: RouteKey,
    pub(super) submit_order: u64,
}

impl Requests {
    pub(super) fn new(options: &ClientOptions) -> Requests {
        Requests {
            pending: Slab::new(),
            in_flight: 0,
            in_flight_max: options.in_flight_max,
            request_bytes: 0,
            request_bytes_max: options.in_flight_bytes_max,
            long_polls: 0,
            internal_requests: BTreeMap::new(),
            sessions: BTreeMap::new(),
            last_submit_order: 0,
            finished: Vec::new(),
            deadline_scan_at: None,
        }
    }

    #[inline]
    pub(super) fn get(&self, key: SlabKey) -> Option<&PendingRequest> {
        self.pending.get(key)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, key: SlabKey) -> Option<&mut PendingRequest> {
        self.pending.get_mut(key)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (SlabKey, &PendingRequest)> {
        self.pending.iter()
    }

    pub(super) fn keys(&self) -> Vec<SlabKey> {
        self.pending.keys()
    }

    /// Returns the keys of the requests that satisfy `predicate`.
    pub(super) fn keys_where(&self, predicate: impl Fn(&PendingRequest) -> bool) -> Vec<SlabKey> {
        self.iter().filter(|(_, pending)| predicate(pending)).map(|(key, _)| key).collect()
    }

    /// Returns the number of submitted requests that have no result yet.
    pub(super) fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Returns the number of long polls among the requests in flight.
    pub(super) fn long_polls(&self) -> usize {
        self.long_polls
    }

    /// Whether `count` requests with this total payload would be accepted now. A single request may exceed the limit on
    /// bytes if it is alone.
    #[inline]
    pub(super) fn has_room_for(&self, count: usize, payload_bytes: usize) -> bool {
        let is_alone = self.request_bytes == 0 && count == 1;
        self.in_flight - self.long_polls + count <= self.in_flight_max
            && (is_alone || self.request_bytes + payload_bytes <= self.request_bytes_max)
    }

    /// Whether a long poll would be accepted now. Long polls have a limit of their own.
    pub(super) fn has_room_for_long_poll(&self) -> bool {
        self.long_polls < self.in_flight_max
    }

    /// Whether an append of the same session with a lower sequence number than `pending` has no result yet.
    pub(super) fn has_earlier_append(&self, pending: &PendingRequest) -> bool {
        pending.session().is_some_and(|(session, sequence)| {
            self.sessions.get(&session).and_then(BTreeSet::first).is_some_and(|lowest| *lowest < sequence)
        })
    }

    /// Adds a caller's request, whether or not there is room for it.
    #[inline]
    pub(super) fn insert(
        &mut self,
        request: Request,
        footprint: Footprint,
        submission: Submission,
        now: Monotonic,
    ) -> SlabKey {
        let submit_order = self.last_submit_order + 1;
        self.last_submit_order += footprint.count as u64;
        self.in_flight += footprint.count;
        self.request_bytes += footprint.payload_bytes;
        self.long_polls += usize::from(footprint.is_long_poll);
        let pending = PendingRequest::new(request, submission, submit_order, now);
        if let Some((session, sequence)) = pending.session() {
            self.sessions.entry(session).or_default().insert(sequence);
        }
        self.scan_no_later_than(pending.deadline);
        self.pending.insert(pending)
    }

    /// Adds a request of the client's own. Returns `None` instead if its route already has an internal request.
    pub(super) fn insert_internal(
        &mut self,
        request: Request,
        submission: Submission,
        deadline: Monotonic,
    ) -> Option<SlabKey> {
        if self.internal_requests.contains_key(&submission.route) {
            return None;
        }
        self.last_submit_order += 1;
        let pending = PendingRequest::new(request, submission, self.last_submit_order, Monotonic(0));
        let key = self.pending.insert(PendingRequest { deadline, is_internal: true, ..pending });
        self.scan_no_later_than(deadline);
        self.internal_requests.insert(submission.route, key);
        Some(key)
    }

    /// Reports an error for `count` requests that were submitted from `tag` on, but never inserted.
    pub(super) fn reject(&mut self, tag: u64, count: usize, error: Error) {
        self.finished.push(FinishedRequest { tag, count, result: Err(error) });
    }

    /// Returns the key of the request that a response from `connection` belongs to. An append that gets its own
    /// response is split off from its coalesced request here.
    pub(super) fn resolve(&mut self, request_id: WireRequestId, connection: SlabKey) -> Option<SlabKey> {
        let key = request_id.key();
        let pending = self.pending.get_mut(key)?;
        let Some(index) = request_id.append_index() else {
            let is_whole =
                pending.split.is_none() && request_count(&pending.request) == request_id.request_count();
            return is_whole.then_some(key);
        };
        let batch = pending
            .request
            .as_coalesced()
            .filter(|_| pending.location == RequestLocation::Sent(connection))?;
        let split = pending.split.get_or_insert_with(|| Box::new(SplitAppends::new(batch)));
        let record = split.take(index)?;
        let is_last = split.is_empty();
        self.request_bytes -= framed_bytes(record.len()) - record.len();
        let single_append = PendingRequest {
            tag: pending.tag + index as u64,
            submit_order: pending.submit_order + index as u64,
            request: Request::append_in_process(
                pending.request.partition()?,
                AppendOptions::new(),
                record.into(),
            ),
            split: None,
            earlier_connections: Vec::new(),
            ..*pending
        };
        if is_last {
            // Reuse the key, because `Route::newest_append` may refer to it.
            *pending = single_append;
            return Some(key);
        }
        Some(self.pending.insert(single_append))
    }

    /// Removes a request, and reports `result` unless the request is internal. If the request was waiting in its route,
    /// returns the position that must be removed from the route's queue.
    #[inline]
    #[must_use]
    pub(super) fn finish(&mut self, key: SlabKey, result: Result<Reply, Error>) -> Option<QueuePosition> {
        let pending = self.pending.remove(key)?;
        self.long_polls -= usize::from(is_long_poll(&pending.request));
        if let Some((session, sequence)) = pending.session()
            && let Some(sequences) = self.sessions.get_mut(&session)
        {
            sequences.remove(&sequence);
            if sequences.is_empty() {
                self.sessions.remove(&session);
            }
        }
        let position = (pending.location == RequestLocation::Waiting)
            .then_some(QueuePosition { route: pending.route, submit_order: pending.submit_order });
        if pending.is_internal {
            self.internal_requests.remove(&pending.route);
        } else {
            self.report(pending, result);
        }
        position
    }

    /// Reports the result of a caller's request, which may be coalesced.
    fn report(&mut self, pending: PendingRequest, mut result: Result<Reply, Error>) {
        let count = request_count(&pending.request);
        if pending.request.as_coalesced().is_some() {
            result = result.and_then(|reply| match reply {
                Reply::Appended { offsets, .. } if offsets.len() == count as u64 => Ok(reply),
                _ => Err(Error::Unknown { reason: "the node's response does not match the appends".into() }),
            });
        }
        let Some(split) = pending.split else {
            self.in_flight -= count;
            self.request_bytes -= pending.request.written_bytes();
            return self.finished.push(FinishedRequest { tag: pending.tag, count, result });
        };
        let results = FinishedRequest { tag: pending.tag, count, result }.split();
        for (record, finished) in split.into_records().zip(results) {
            if let Some(record) = record {
                self.in_flight -= 1;
                self.request_bytes -= framed_bytes(record.len());
                self.finished.push(finished);
            }
        }
    }

    /// Moves the available results to `out`.
    pub(super) fn drain(&mut self, out: &mut Vec<FinishedRequest>) {
        out.append(&mut self.finished);
    }

    /// Returns the time of the next scan for requests that have passed their deadline.
    pub(super) fn deadline_scan_at(&self) -> Option<Monotonic> {
        self.deadline_scan_at
    }

    /// Schedules the next scan, after the requests that had passed their deadline at `now` were dealt with.
    pub(super) fn schedule_deadline_scan(&mut self, now: Monotonic) {
        let earliest_deadline = self.iter().map(|(_, pending)| pending.deadline).min();
        self.deadline_scan_at = earliest_deadline.map(|at| at.max(now.after(DEADLINE_SCAN_INTERVAL)));
    }

    fn scan_no_later_than(&mut self, deadline: Monotonic) {
        self.deadline_scan_at = Some(self.deadline_scan_at.map_or(deadline, |at| at.min(deadline)));
    }
}

/// The result of a request.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct FinishedRequest {
    /// The tag under which the request was submitted.
    pub tag: u64,
    /// The number of requests with consecutive tags that this is the result of. It is 1 except for a coalesced request,
    /// whose appends then get one offset and one result each ([`Self::split`]).
    pub count: usize,
    /// The reply, or the error.
    pub result: Result<Reply, Error>,
}

impl FinishedRequest {
    /// Returns the result of a request that is not coalesced.
    pub(crate) fn new(tag: u64, result: Result<Reply, Error>) -> FinishedRequest {
        FinishedRequest { tag, count: 1, result }
    }

    /// Returns a separate result for each of the [`count`](Self::count) requests.
    pub fn split(self) -> impl Iterator<Item = FinishedRequest> {
        let FinishedRequest { tag, count, result } = self;
        let mut rest = Some(result);
        (1..=count).filter_map(move |number| {
            let result = match &mut rest {
                _ if number == count => rest.take()?,
                Some(Ok(Reply::Appended { offsets, position, results })) => {
                    let first = Offsets::new(offsets.start, 1);
                    offsets.start = first.end;
                    Ok(Reply::Appended {
                        offsets: first,
                        position: *position,
                        results: results.take_first(1),
                    })
                }
                other => other.clone()?,
            };
            Some(FinishedRequest::new(tag + number as u64 - 1, result))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dispatcher::fixtures::{
        PARTITION, ROUTE, SUBMISSION, append, at_ms, insert, options_with_seeds, session_append,
    };
    use tidelog_protocol::{ConsistencyLevel, Read, RequestError};

    fn fail(requests: &mut Requests, key: SlabKey) -> Option<QueuePosition> {
        requests.finish(key, Err(Error::Rejected(RequestError::Checksum)))
    }

    fn finished_tags(requests: &mut Requests) -> Vec<u64> {
        let mut finished = Vec::new();
        requests.drain(&mut finished);
        finished.into_iter().flat_map(FinishedRequest::split).map(|finished| finished.tag).collect()
    }

    #[test]
    fn request_takes_room_until_its_only_result() {
        let mut requests = Requests::new(&options_with_seeds(1).in_flight_max(1));
        let key = insert(&mut requests, append(), 7);
        assert!(!requests.has_room_for(1, 0));
        assert_eq!(fail(&mut requests, key), Some(QueuePosition { route: ROUTE, submit_order: 1 }));
        assert_eq!(fail(&mut requests, key), None);
        assert_eq!(finished_tags(&mut requests), [7]);
        assert!(requests.has_room_for(1, 0));
    }

    #[test]
    fn only_a_single_request_may_exceed_the_byte_limit() {
        let mut requests = Requests::new(&options_with_seeds(1).in_flight_bytes_max(100));
        assert!(requests.has_room_for(1, 1000));
        assert!(!requests.has_room_for(2, 1000));
        insert(&mut requests, append(), 1);
        assert!(!requests.has_room_for(1, 100));
        assert!(requests.has_room_for(1, 50));
    }

    #[test]
    fn long_polls_have_their_own_limit() {
        let mut requests = Requests::new(&options_with_seeds(1).in_flight_max(1));
        let query = ClientRequest::query(PARTITION, "query", ConsistencyLevel::Local);
        let key = insert(&mut requests, query.wait_for_result(Duration::from_secs(1)), 1);
        assert!(!requests.has_room_for_long_poll());
        assert!(requests.has_room_for(1, 0));
        fail(&mut requests, key);
        assert!(requests.has_room_for_long_poll());
    }

    #[test]
    fn route_has_one_internal_request_whose_result_is_dropped() {
        let mut requests = Requests::new(&options_with_seeds(1));
        let routes = || Request::Read(Read::Routes { around: PARTITION });
        let key = requests.insert_internal(routes(), SUBMISSION, at_ms(100)).unwrap();
        assert_eq!(requests.insert_internal(routes(), SUBMISSION, at_ms(50)), None);
        assert_eq!(requests.in_flight(), 0);
        assert_eq!(requests.deadline_scan_at(), Some(at_ms(100)));
        fail(&mut requests, key);
        assert!(finished_tags(&mut requests).is_empty());
        assert!(requests.insert_internal(routes(), SUBMISSION, at_ms(100)).is_some());
    }

    #[test]
    fn append_has_an_earlier_one_until_that_finishes() {
        let mut requests = Requests::new(&options_with_seeds(1));
        let [first, second] =
            [1, 2].map(|sequence| insert(&mut requests, session_append(sequence), sequence));
        let has_earlier = |requests: &Requests, key| requests.has_earlier_append(requests.get(key).unwrap());
        assert!(!has_earlier(&requests, first));
        assert!(has_earlier(&requests, second));
        fail(&mut requests, first);
        assert!(!has_earlier(&requests, second));
    }

    #[test]
    fn append_with_its_own_response_leaves_its_coalesced_request() {
        let mut requests = Requests::new(&options_with_seeds(1));
        let three_records = Request::coalesced(PARTITION, 3, "\x01a\x01b\x01c".into());
        let key = insert(&mut requests, ClientRequest::new(three_records), 10);
        let connection = SlabKey(0);
        requests.get_mut(key).unwrap().location = RequestLocation::Sent(connection);
        let whole = WireRequestId::new(key, 3);
        let second_append = WireRequestId(whole.0 | 2);

        let split_off = requests.resolve(second_append, connection).unwrap();
        assert_eq!(requests.resolve(second_append, connection), None);
        assert_eq!(requests.resolve(whole, connection), None);
        fail(&mut requests, split_off);
        assert_eq!(finished_tags(&mut requests), [11]);
        fail(&mut requests, key);
        assert_eq!(finished_tags(&mut requests), [10, 12]);
        assert_eq!((requests.in_flight, requests.request_bytes), (0, 0));
    }
}
