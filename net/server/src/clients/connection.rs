//! The server-side state of one client connection: its pending requests and unsent responses.
//!
//! A client may have many requests in flight, bounded by number and by bytes. A response counts as in flight until it
//! has been sent, which provides backpressure: the node stops reading from a client that does not read its responses.
//! Small responses that are queued together are sent in one frame.

use super::pending::{PendingRequest, PendingRequests};
use crate::accounts::Pool;
use crate::wire::{
    DecodedRequest, FrameKind, HEADER_BYTES, META_BYTES_MAX, encode_appended, encode_response, encode_status,
    records_head,
};
use bytes::Bytes;
use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};
use tidelog_connection::{SEND_BUFFERS_MAX, SEND_BYTES_MAX, SendBuffer};
use tidelog_io::BufferList;
use tidelog_protocol::{Cost, NoResultReason, Reply, RequestError, Response, UnavailableReason};
use tidelog_types::limits::APPEND_BYTES_MAX;
use tidelog_types::{Monotonic, PartitionId, SessionKey};

/// The maximum number of opened sessions that a connection tracks, unless the per-partition limit is higher.
const TRACKED_SESSIONS_MAX: usize = 4096;
/// The size of the largest send whose buffer is retained for reuse.
const RETAINED_BYTES_MAX: usize = 16 << 10;
/// Once this many large responses are queued, the records of further responses are copied. Otherwise each response
/// could keep a whole batch alive in memory.
const ZERO_COPY_RESPONSES_MAX: usize = 16;

/// The size of a queued frame of small responses.
#[derive(Debug, Default)]
struct ResponsesFrame {
    responses: usize,
    bytes: usize,
}

/// A response that is sent in a frame of its own.
#[derive(Debug)]
enum LargeResponse {
    /// The frame's encoded header fields and metadata, the records, and the total size of the records.
    Records {
        fields: [u64; 5],
        meta: [[u8; 8]; 4],
        records: Vec<Bytes>,
        bytes: usize,
    },
    Status {
        request_id: u64,
        json: Vec<u8>,
    },
}

impl LargeResponse {
    fn bytes(&self) -> usize {
        match self {
            LargeResponse::Records { bytes, .. } => 2 * HEADER_BYTES + bytes,
            LargeResponse::Status { json, .. } => HEADER_BYTES + json.len(),
        }
    }
}

/// The requests and responses in flight on a client's connection.
#[derive(Debug)]
pub(crate) struct ClientConnection {
    pub(super) pending: PendingRequests,
    /// Small responses, encoded back to back.
    small_responses: Vec<u8>,
    /// The frames into which `small_responses` is divided: the full frames, followed by the frame that is being filled.
    full_frames: VecDeque<ResponsesFrame>,
    open_frame: ResponsesFrame,
    large_responses: VecDeque<LargeResponse>,
    send_buffer: SendBuffer,
    /// The number of responses that are queued or being sent.
    unsent_responses: usize,
    /// The number of responses in the send in flight, and the bytes of the small and of the large responses among them.
    sending_responses: usize,
    sending_small_bytes: usize,
    sending_large_bytes: usize,
    /// The sessions that this connection has opened or reopened, each with the time of that request.
    opened_sessions: BTreeMap<(PartitionId, SessionKey), Monotonic>,
    /// The time of the last request.
    last_request_at: Monotonic,
}

impl ClientConnection {
    pub(crate) fn new(now: Monotonic) -> ClientConnection {
        ClientConnection {
            pending: PendingRequests::default(),
            small_responses: Vec::new(),
            full_frames: VecDeque::new(),
            open_frame: ResponsesFrame::default(),
            large_responses: VecDeque::new(),
            send_buffer: SendBuffer::new(),
            unsent_responses: 0,
            sending_responses: 0,
            sending_small_bytes: 0,
            sending_large_bytes: 0,
            opened_sessions: BTreeMap::new(),
            last_request_at: now,
        }
    }

    /// The number of pending requests and unsent responses.
    pub(crate) fn in_flight(&self) -> usize {
        self.pending.len() + self.unsent_responses
    }

    /// The bytes of pending requests and unsent responses.
    pub(crate) fn in_flight_bytes(&self) -> usize {
        self.pending.usage[Pool::Requests] + self.pending.usage[Pool::Responses]
    }

    /// Returns the time of the last request, or `None` while anything is in flight.
    pub(crate) fn idle_since(&self) -> Option<Monotonic> {
        (self.in_flight() == 0).then_some(self.last_request_at)
    }

    /// Counts a session that the client wants to open, if the per-partition limit `sessions_max` allows it. A session
    /// counts for the duration `expiry`, after which an unused session expires. Sessions in other partitions never
    /// cause a rejection.
    ///
    /// # Errors
    /// If the limit is reached. The error is the time until the oldest session no longer counts.
    pub(crate) fn try_open_session(
        &mut self,
        partition: PartitionId,
        key: SessionKey,
        now: Monotonic,
        sessions_max: usize,
        expiry: Duration,
    ) -> Result<(), Duration> {
        if self.opened_sessions.contains_key(&(partition, key)) {
            return Ok(());
        }
        let partition_range = (partition, SessionKey(0))..=(partition, SessionKey(u128::MAX));
        self.opened_sessions
            .extract_if(partition_range.clone(), |_, opened_at| now.since(*opened_at) >= expiry)
            .for_each(drop);
        let open_times = self.opened_sessions.range(partition_range).map(|(_, opened_at)| *opened_at);
        if let Some(oldest_opened_at) =
            open_times.clone().min().filter(|_| open_times.count() >= sessions_max)
        {
            return Err(expiry.saturating_sub(now.since(oldest_opened_at)));
        }
        if self.opened_sessions.len() >= TRACKED_SESSIONS_MAX.max(sessions_max) {
            // Forget a session of another partition. This partition has fewer than `sessions_max` entries, so at least
            // one end of the map belongs to another partition.
            if self
                .opened_sessions
                .first_key_value()
                .is_some_and(|((first_partition, _), _)| *first_partition != partition)
            {
                self.opened_sessions.pop_first();
            } else {
                self.opened_sessions.pop_last();
            }
        }
        self.opened_sessions.insert((partition, key), now);
        Ok(())
    }

    /// Stops counting a session that the client closes.
    pub(crate) fn close_session(&mut self, partition: PartitionId, key: SessionKey) {
        self.opened_sessions.remove(&(partition, key));
    }

    /// Registers a request, and returns the id by which this node refers to it.
    #[inline]
    pub(crate) fn add_request(&mut self, decoded: &DecodedRequest, cost: &Cost, now: Monotonic) -> u64 {
        self.last_request_at = now;
        self.pending.insert(decoded, cost, now)
    }

    /// Queues the response to a request, and returns its size in bytes. The results of an append are
    /// omitted if they need more memory than the request held plus `headroom`, because appends are admitted before the
    /// size of their results is known.
    #[inline]
    pub(super) fn respond(
        &mut self,
        pending: &PendingRequest,
        response: Response,
        headroom: impl FnOnce() -> usize,
    ) -> usize {
        self.unsent_responses += 1;
        match response {
            Ok(Reply::Appended { offsets, position, results }) => {
                let results = match results.encoded() {
                    Ok(encoded) if HEADER_BYTES + encoded.len() > pending.bytes + headroom() => {
                        Err(NoResultReason::NoMemory)
                    }
                    results => results,
                };
                self.queue_small(|out| encode_appended(out, pending.request_id, offsets, position, results))
            }
            other => self.queue(pending.request_id, other),
        }
    }

    /// Queues a response of any size, and returns its size in bytes.
    fn queue(&mut self, request_id: u64, response: Response) -> usize {
        let failure = |reason: String| Err(RequestError::unavailable(UnavailableReason::Other, reason));
        let large = match response {
            Ok(Reply::Records(page)) => {
                let bytes = page.records.iter().map(Bytes::len).sum();
                if bytes > APPEND_BYTES_MAX {
                    let reason =
                        format!("a response of {bytes} bytes exceeds the limit of {APPEND_BYTES_MAX}");
                    return self.queue_small_response(request_id, &failure(reason));
                }
                let (fields, meta) = records_head(request_id, &page);
                let is_backed_up = self.sending_responses > 0
                    && self.large_responses.len() >= ZERO_COPY_RESPONSES_MAX
                    && bytes > 0;
                let records = if is_backed_up { vec![page.records.concat().into()] } else { page.records };
                LargeResponse::Records { fields, meta, records, bytes }
            }
            Ok(Reply::Status(status)) => match encode_status(&status) {
                Some(json) => LargeResponse::Status { request_id, json },
                None => {
                    let reason = format!(
                        "the status response for {} partitions is too large",
                        status.partitions.len()
                    );
                    return self.queue_small_response(request_id, &failure(reason));
                }
            },
            small => return self.queue_small_response(request_id, &small),
        };
        let bytes = large.bytes();
        self.large_responses.push_back(large);
        self.pending.usage[Pool::Responses] += bytes;
        bytes
    }

    fn queue_small_response(&mut self, request_id: u64, response: &Response) -> usize {
        self.queue_small(|out| encode_response(out, request_id, response))
    }

    #[inline]
    fn queue_small(&mut self, encode: impl FnOnce(&mut Vec<u8>)) -> usize {
        let len_before = self.small_responses.len();
        encode(&mut self.small_responses);
        let bytes = self.small_responses.len() - len_before;
        // A response with many results exceeds the usual size of a frame, and so gets a frame of its own.
        if self.open_frame.bytes + bytes > META_BYTES_MAX as usize && self.open_frame.responses > 0 {
            self.full_frames.push_back(std::mem::take(&mut self.open_frame));
        }
        self.open_frame.responses += 1;
        self.open_frame.bytes += bytes;
        self.pending.usage[Pool::Requests] += bytes;
        bytes
    }

    pub(crate) fn has_responses(&self) -> bool {
        !self.small_responses.is_empty() || !self.large_responses.is_empty()
    }

    /// Takes the buffers of the next send. Call [`Self::on_sent`] when the send has completed.
    pub(crate) fn take_send(&mut self) -> BufferList {
        let send_buffer = &mut self.send_buffer;
        let mut offset = 0;
        while offset < self.small_responses.len() && send_buffer.bytes() < SEND_BYTES_MAX {
            let frame = self.full_frames.pop_front().unwrap_or_else(|| std::mem::take(&mut self.open_frame));
            send_buffer.frame(FrameKind::Responses, [0; 5], &self.small_responses[offset..][..frame.bytes]);
            self.sending_responses += frame.responses;
            offset += frame.bytes;
        }
        self.sending_small_bytes += offset;
        self.small_responses.drain(..offset);
        while let Some(large) = self.large_responses.pop_front() {
            let buffers =
                if let LargeResponse::Records { records, .. } = &large { 2 * records.len() } else { 0 };
            let fits = send_buffer.bytes() + large.bytes() <= SEND_BYTES_MAX
                && send_buffer.buffer_count() + buffers <= SEND_BUFFERS_MAX;
            if !fits && !send_buffer.is_empty() {
                self.large_responses.push_front(large);
                break;
            }
            self.sending_responses += 1;
            self.sending_large_bytes += large.bytes();
            match large {
                LargeResponse::Records { fields, meta, records, .. } => {
                    send_buffer.frame_with(FrameKind::Records, fields, meta.as_flattened(), records);
                }
                LargeResponse::Status { request_id, json } => {
                    send_buffer.frame(FrameKind::StatusResponse, [request_id, 0, 0, 0, 0], &json);
                }
            }
        }
        // The memory budget does not count the buffer of an idle connection, so only a small buffer is retained.
        if send_buffer.bytes() <= RETAINED_BYTES_MAX {
            return send_buffer.finish();
        }
        self.small_responses.shrink_to((2 * self.small_responses.len()).max(4 * RETAINED_BYTES_MAX));
        std::mem::take(send_buffer).finish()
    }

    /// Releases the responses of the completed send.
    pub(crate) fn on_sent(&mut self) {
        self.unsent_responses -= std::mem::take(&mut self.sending_responses);
        self.pending.usage[Pool::Requests] -= std::mem::take(&mut self.sending_small_bytes);
        self.pending.usage[Pool::Responses] -= std::mem::take(&mut self.sending_large_bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{self, DecodedResponse};
    use tidelog_connection::Inbound;
    use tidelog_io::BufferPool;
    use tidelog_protocol::{ConsistencyLevel, Read, RecordResults, Records, Request, Start};
    use tidelog_types::{AppendOptions, Generation, Index, Offset, Offsets, Position};

    fn appended(position: Position, result: Option<Bytes>) -> Response {
        let results = result.map_or(RecordResults::missing(NoResultReason::NoStateMachine), |result| {
            RecordResults::from_iter([Ok(&result[..])])
        });
        Ok(Reply::Appended { offsets: Offsets::new(Offset(position.index.0), 1), position, results })
    }

    fn append(request_id: u64) -> DecodedRequest {
        let request = Request::append(PartitionId(0), AppendOptions::new(), "abc".into());
        DecodedRequest { request_id, request }
    }

    impl ClientConnection {
        fn accept(&mut self, decoded: &DecodedRequest) -> u64 {
            let request = self.add_request(decoded, &decoded.request.profile().cost, Monotonic(0));
            self.pending.resume(Monotonic(0));
            request
        }

        fn reply(&mut self, request: u64, response: Response, headroom: usize) {
            let pending = self.pending.remove(request);
            self.respond(&pending, response, || headroom);
        }
    }

    fn receive(send: BufferList) -> (Vec<FrameKind>, Vec<DecodedResponse>) {
        let sent_bytes = send.concat();
        let mut inbound =
            Inbound::new(BufferPool::new(0), sent_bytes.len().max(64), sent_bytes.len().max(64));
        let mut buffer = inbound.lend_buffer();
        let bytes = buffer.put(&sent_bytes);
        inbound.return_buffer(buffer, bytes);
        let mut kinds = Vec::new();
        let mut responses = Vec::new();
        while let Some(header) = inbound.frame().unwrap() {
            kinds.push(header.kind);
            match header.kind {
                FrameKind::Responses => {
                    responses.extend(wire::decode_responses(inbound.meta()).map(Result::unwrap))
                }
                FrameKind::Records => {
                    let payload = inbound.payload();
                    responses.push(wire::decode_records(&header, inbound.meta(), payload).unwrap());
                }
                _ => responses.push(wire::decode_status(&header, inbound.meta()).unwrap()),
            }
            inbound.advance();
        }
        (kinds, responses)
    }

    #[test]
    fn responses_share_frames_and_count_until_sent() {
        let mut connection = ClientConnection::new(Monotonic(0));
        let requests: Vec<u64> = (0..5000).map(|n| connection.accept(&append(n))).collect();
        for (i, request) in requests.iter().enumerate().rev() {
            let position = Position::new(Index(i as u64), Generation(1));
            connection.reply(*request, appended(position, None), 0);
        }
        assert_eq!((connection.pending.len(), connection.in_flight()), (0, 5000));
        let (kinds, responses) = receive(connection.take_send());
        // Each response takes 40 bytes, and a frame holds 64 KiB of them.
        assert_eq!(kinds.len(), 5000 * 40 / (64 << 10) + 1);
        assert_eq!(connection.in_flight(), 5000);
        connection.on_sent();
        assert_eq!((connection.in_flight(), connection.in_flight_bytes()), (0, 0));
        assert_eq!(responses.len(), 5000);
        for decoded in responses {
            let position = Position::new(Index(decoded.request_id), Generation(1));
            assert_eq!(decoded.response, appended(position, None));
        }
    }

    #[test]
    fn append_result_is_sent_only_if_it_fits_in_memory() {
        let mut connection = ClientConnection::new(Monotonic(0));
        let position = Position::new(Index(1), Generation(1));
        let mut sent_result_len = |len: usize, headroom: usize| {
            let request = connection.accept(&append(7));
            let result = Some(Bytes::from(vec![1; len]));
            connection.reply(request, appended(position, result), headroom);
            assert!(connection.in_flight_bytes() <= Cost::APPEND_BYTES + 3 + headroom);
            let (_, mut responses) = receive(connection.take_send());
            connection.on_sent();
            match responses.remove(0).response {
                Ok(Reply::Appended { position: at, results, .. }) if at == position => results
                    .last()
                    .map(|bytes| bytes.len())
                    .map_err(|reason| assert_eq!(reason, NoResultReason::NoMemory))
                    .ok(),
                other => panic!("{other:?}"),
            }
        };
        // The payload of the request has three bytes, so a result and its two-byte length may have three bytes plus the
        // headroom.
        assert_eq!(
            (sent_result_len(0, 0), sent_result_len(1, 0), sent_result_len(2, 0)),
            (Some(0), Some(1), None)
        );
        assert_eq!(
            (sent_result_len(2, 1), sent_result_len(30_000, 30_000), sent_result_len(32 << 10, 30_000)),
            (Some(2), Some(30_000), None)
        );
        assert_eq!(sent_result_len(32 << 10, 32 << 10), Some(32 << 10));
        assert_eq!(connection.in_flight_bytes(), 0);
    }

    #[test]
    fn session_limit_applies_within_expiry_window() {
        let mut connection = ClientConnection::new(Monotonic(0));
        let hour = Duration::from_secs(3600);
        let at = |minutes: u64| Monotonic(0).after(Duration::from_secs(60 * minutes));
        // The limit is three sessions per hour. The first three are opened at minutes 0, 1 and 2.
        let mut open = |key: u128, minutes| {
            connection.try_open_session(PartitionId(0), SessionKey(key), at(minutes), 3, hour)
        };
        assert!((0..3).all(|key| open(key, key as u64).is_ok()));
        assert_eq!(open(3, 10), Err(Duration::from_secs(50 * 60)));
        assert_eq!(open(1, 10), Ok(()), "the session is already open, as far as this connection knows");
        assert_eq!(open(3, 60), Ok(()), "the first session no longer counts");
        assert_eq!(open(4, 60), Err(Duration::from_secs(60)));
    }

    /// Regression: a database with 1,000 logs could not open a writer for each.
    #[test]
    fn session_limit_is_per_partition_and_tracking_is_bounded() {
        let mut connection = ClientConnection::new(Monotonic(0));
        let hour = Duration::from_secs(3600);
        let mut open =
            |id, key| connection.try_open_session(PartitionId(id), SessionKey(key), Monotonic(0), 2, hour);
        assert!((1..10_000).all(|id| open(id, 0).is_ok()));
        for id in [0, 10_000] {
            assert_eq!([0, 1, 2].map(|key| open(id, key)), [Ok(()), Ok(()), Err(hour)]);
        }
        assert_eq!(connection.opened_sessions.len(), TRACKED_SESSIONS_MAX);
    }

    #[test]
    fn sends_are_bounded_and_reads_reserve_maximum_response_size() {
        let mut connection = ClientConnection::new(Monotonic(0));
        let bytes_max = 1 << 20;
        let mut requests = Vec::new();
        for number in 0..4 {
            let request = Request::Read(Read::Records {
                partition: PartitionId(0),
                from: Start::First,
                to: None,
                bytes_max,
                is_strict: false,
                consistency: ConsistencyLevel::Local,
                wait_policy: Default::default(),
            });
            requests.push(connection.accept(&DecodedRequest { request_id: number, request }));
        }
        assert!(connection.in_flight_bytes() >= 4 << 20);
        assert_eq!(connection.pending.usage[Pool::Responses], 4 << 20);
        for request in requests {
            let records = vec![Bytes::from(vec![7u8; 300 << 10])];
            connection.reply(
                request,
                Ok(Reply::Records(Box::new(tidelog_types::filled!(Records { records })))),
                0,
            );
        }
        assert!(connection.in_flight_bytes() < 2 << 20);
        for remaining in (0..4).rev() {
            let (kinds, responses) = receive(connection.take_send());
            connection.on_sent();
            assert_eq!(
                (kinds, responses.len(), connection.in_flight()),
                (vec![FrameKind::Records], 1, remaining)
            );
        }
        assert_eq!(connection.in_flight_bytes(), 0);
        assert!(!connection.has_responses());
    }
}
