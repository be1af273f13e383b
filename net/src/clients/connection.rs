//! One client's connection, on the node's side: its unanswered requests and unsent answers.
//!
//! A client may have many requests in flight, bounded by number and bytes. An answer counts until it was
//! sent: the node stops reading from a client that does not read its answers. Small answers that are queued
//! together are sent in one frame.

use super::budget::{ANSWER_BYTES, ClientMemory};
use crate::wire::{
    ANSWER_BYTES_MAX, APPENDED_BYTES, ClientCall, FrameKind, HEADER_BYTES, META_BYTES_MAX, encode_answer,
    encode_appended, encode_status, records_head,
};
use bytes::Bytes;
use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};
use tidelog::internal::transport::ClientRef;
use tidelog_connection::{SEND_BYTES_MAX, SEND_PIECES_MAX, SendBuffer, Slab, SlabKey};
use tidelog_io::Pieces;
use tidelog_protocol::{Batch, Read, Reply, Request, RequestError, Response, UnavailableReason, Write};
use tidelog_types::limits::APPEND_BYTES_MAX;
use tidelog_types::{Monotonic, PartitionId, SessionKey};

/// The most sessions that a connection remembers, unless the limit of one partition is higher.
const OPENED_MAX: usize = 4096;
/// The largest send whose buffer is used again.
const KEPT_BYTES_MAX: usize = 16 << 10;

#[derive(Clone, Copy, Debug)]
struct PendingRequest {
    number: u64,
    /// The unanswered appends of a run, or else 1.
    requests: usize,
    charge: usize,
    reads: bool,
    may_wait: bool,
    is_command: bool,
    arrived: Monotonic,
}

/// The size of a queued frame of small answers.
#[derive(Debug, Default)]
struct AnswersFrame {
    answers: usize,
    bytes: usize,
}

#[derive(Debug)]
enum LargeAnswer {
    Records { fields: [u64; 5], meta: [[u8; 8]; 4], records: Vec<Bytes>, bytes: usize },
    Status { number: u64, json: Vec<u8> },
}

impl LargeAnswer {
    fn bytes(&self) -> usize {
        match self {
            LargeAnswer::Records { bytes, .. } => 2 * HEADER_BYTES + bytes,
            LargeAnswer::Status { json, .. } => HEADER_BYTES + json.len(),
        }
    }
}

/// A client's connection.
#[derive(Debug)]
pub(crate) struct ClientConnection {
    asked: Slab<PendingRequest>,
    /// The unanswered appends of runs, beyond one for each run.
    joined: usize,
    /// The bytes that the answers to whole runs have saved since the last send. They count against the client's rate.
    saved_bytes: usize,
    /// Reads that wait for memory, in order. Later requests do not wait for them. Each is in `asked` with the
    /// least size of its answer.
    aside: VecDeque<(SlabKey, Request)>,
    /// The reads and queries that may wait, and so can be cancelled, by the client's numbers.
    waiting: BTreeMap<u64, SlabKey>,
    /// Small answers, encoded back to back.
    small: Vec<u8>,
    /// Their frames: those that are full, and the last one.
    full: VecDeque<AnswersFrame>,
    growing: AnswersFrame,
    large: VecDeque<LargeAnswer>,
    gather: SendBuffer,
    /// Answers queued or being sent, and their bytes.
    answers: usize,
    answer_bytes: usize,
    sending: usize,
    sending_bytes: usize,
    asked_bytes: usize,
    /// Bytes of reads and their answers, out of all bytes in flight.
    read_bytes: usize,
    sending_read_bytes: usize,
    /// Sessions that this connection opened or found, and the time of the request.
    opened: BTreeMap<(PartitionId, SessionKey), Monotonic>,
    /// The time of the last request.
    asked_at: Monotonic,
}

impl ClientConnection {
    pub(crate) fn new(now: Monotonic) -> ClientConnection {
        ClientConnection {
            asked: Slab::new(),
            joined: 0,
            saved_bytes: 0,
            aside: VecDeque::new(),
            waiting: BTreeMap::new(),
            small: Vec::new(),
            full: VecDeque::new(),
            growing: AnswersFrame::default(),
            large: VecDeque::new(),
            gather: SendBuffer::new(),
            answers: 0,
            answer_bytes: 0,
            sending: 0,
            sending_bytes: 0,
            asked_bytes: 0,
            read_bytes: 0,
            sending_read_bytes: 0,
            opened: BTreeMap::new(),
            asked_at: now,
        }
    }

    /// Number of requests without an answer.
    pub(crate) fn unanswered(&self) -> usize {
        self.asked.len() + self.joined
    }

    /// Number of unanswered requests and unsent answers.
    pub(crate) fn in_flight(&self) -> usize {
        self.unanswered() + self.answers
    }

    /// Bytes of unanswered requests and unsent answers.
    pub(crate) fn in_flight_bytes(&self) -> usize {
        self.asked_bytes + self.answer_bytes
    }

    /// Returns the bytes in flight, split by share.
    pub(crate) fn held(&self) -> ClientMemory {
        let reads = self.read_bytes;
        ClientMemory { upload: 0, reads, others: self.in_flight_bytes() - reads }
    }

    /// Returns the time of the last request, or `None` while anything is in flight.
    pub(crate) fn idle_since(&self) -> Option<Monotonic> {
        (self.in_flight() == 0).then_some(self.asked_at)
    }

    /// Whether the client may open another session in this partition. An opened one counts for the time `within`,
    /// after which an unused session expires. The sessions of other partitions never cause a refusal.
    ///
    /// # Errors
    /// If the limit is reached. The error is the time until the oldest session no longer counts.
    pub(crate) fn may_open(
        &mut self,
        partition: PartitionId,
        key: SessionKey,
        now: Monotonic,
        max: usize,
        within: Duration,
    ) -> Result<(), Duration> {
        if self.opened.contains_key(&(partition, key)) {
            return Ok(());
        }
        let own = (partition, SessionKey(0))..=(partition, SessionKey(u128::MAX));
        self.opened.extract_if(own.clone(), |_, at| now.since(*at) >= within).for_each(drop);
        let times = self.opened.range(own).map(|(_, at)| *at);
        if let Some(first) = times.clone().min().filter(|_| times.count() >= max) {
            return Err(within.saturating_sub(now.since(first)));
        }
        if self.opened.len() >= OPENED_MAX.max(max) {
            // This partition has fewer than `max` entries, so one end of the map belongs to another one.
            if self.opened.first_key_value().is_some_and(|((first, _), _)| *first != partition) {
                self.opened.pop_first();
            } else {
                self.opened.pop_last();
            }
        }
        self.opened.insert((partition, key), now);
        Ok(())
    }

    /// Stops counting a session that the client closes.
    pub(crate) fn close_session(&mut self, partition: PartitionId, key: SessionKey) {
        self.opened.remove(&(partition, key));
    }

    /// Bytes that a request counts for until it is answered.
    #[inline(always)]
    fn charge(request: &Request) -> usize {
        ANSWER_BYTES + request.profile().cost_bytes
    }

    /// Accepts a request and returns its number on this node.
    #[inline(always)]
    pub(crate) fn ask(&mut self, call: &ClientCall, now: Monotonic) -> u64 {
        let requests = call.request.as_run().map_or(1, Batch::len);
        let charge = ClientConnection::charge(&call.request) + (requests - 1) * ANSWER_BYTES;
        self.joined += requests - 1;
        let reads = matches!(
            call.request,
            Request::Read(Read::Records { .. } | Read::Status { .. } | Read::Export { .. })
        );
        self.asked_bytes += charge;
        self.read_bytes += if reads { charge } else { 0 };
        self.asked_at = now;
        let may_wait = matches!(
            &call.request,
            Request::Read(Read::Records { wait_policy, .. } | Read::Query { wait_policy, .. }) if !wait_policy.time.is_zero()
        );
        let is_command = matches!(call.request, Request::Write(Write::Command { .. }));
        let key = self.asked.insert(PendingRequest {
            number: call.number,
            requests,
            charge,
            reads,
            may_wait,
            is_command,
            arrived: now,
        });
        if may_wait {
            self.waiting.insert(call.number, key);
        }
        key.0
    }

    /// Whether a request in flight is a command of the consistent core.
    pub(crate) fn is_command(&self, request: u64) -> bool {
        self.asked.get(SlabKey(request)).is_some_and(|asked| asked.is_command)
    }

    /// Returns this node's number of the read that the client cancels, unless it is answered or cancelled.
    pub(crate) fn cancel(&mut self, number: u64) -> Option<u64> {
        self.waiting.remove(&number).map(|key| key.0)
    }

    /// Accepts a read that has to wait for memory.
    pub(crate) fn defer_read(&mut self, call: ClientCall, now: Monotonic) {
        self.asked_bytes += ANSWER_BYTES;
        self.asked_at = now;
        let asked = PendingRequest {
            number: call.number,
            requests: 1,
            charge: ANSWER_BYTES,
            reads: false,
            may_wait: false,
            is_command: false,
            arrived: now,
        };
        let key = self.asked.insert(asked);
        self.aside.push_back((key, call.request));
    }

    /// Bytes that the first waiting read will count for.
    pub(crate) fn first_deferred_bytes(&self) -> Option<usize> {
        self.aside.front().map(|(_, request)| ClientConnection::charge(request))
    }

    /// Takes the first waiting read, with its number on this node.
    pub(crate) fn take_deferred_read(&mut self) -> Option<(u64, Request)> {
        let (key, request) = self.aside.pop_front()?;
        let charge = ClientConnection::charge(&request);
        if let Some(asked) = self.asked.get_mut(key) {
            self.asked_bytes = self.asked_bytes - asked.charge + charge;
            self.read_bytes += charge;
            (asked.charge, asked.reads) = (charge, true);
        }
        Some((key.0, request))
    }

    /// Queues the answer to a request. The result of an append is left out if it needs more memory than the
    /// request did and `room` together: appends are accepted before the size of their results is known. Returns the
    /// time of the request's arrival.
    ///
    /// # Panics
    /// If the request is not in flight: each request is answered exactly once (R20).
    #[inline(always)]
    pub(crate) fn answer(&mut self, request: u64, response: Response, room: usize) -> Monotonic {
        let asked = self.take_asked(request).expect("each request is answered exactly once");
        self.asked_bytes -= asked.charge;
        self.read_bytes -= if asked.reads { asked.charge } else { 0 };
        let number = asked.number;
        if asked.may_wait {
            self.waiting.remove(&number);
        }
        let bytes = match response {
            Ok(Reply::Appended { offsets, position, result }) => {
                let result =
                    result.as_deref().filter(|result| HEADER_BYTES + result.len() <= asked.charge + room);
                self.queue_small(|out| encode_appended(out, number, offsets, position, result))
            }
            other => self.queue(number, other),
        };
        self.answers += 1;
        self.answer_bytes += bytes;
        asked.arrived
    }

    /// Queues an answer of any size, and returns its bytes.
    #[inline(never)]
    fn queue(&mut self, number: u64, response: Response) -> usize {
        match response {
            Ok(Reply::Records(r)) => {
                let bytes = r.records.iter().map(Bytes::len).sum();
                if bytes > APPEND_BYTES_MAX {
                    let why = format!("an answer of {bytes} bytes is over the limit of {APPEND_BYTES_MAX}");
                    self.small(number, &Err(RequestError::unavailable(UnavailableReason::Other, why)))
                } else {
                    let (fields, meta) = records_head(number, &r);
                    let large = LargeAnswer::Records { fields, meta, records: r.records, bytes };
                    let bytes = large.bytes();
                    self.large.push_back(large);
                    self.read_bytes += bytes;
                    bytes
                }
            }
            Ok(Reply::Status(status)) => match encode_status(&status) {
                Some(json) => {
                    let bytes = HEADER_BYTES + json.len();
                    self.large.push_back(LargeAnswer::Status { number, json });
                    self.read_bytes += bytes;
                    bytes
                }
                None => {
                    let why = format!("the status of {} partitions is too large", status.partitions.len());
                    self.small(number, &Err(RequestError::unavailable(UnavailableReason::Other, why)))
                }
            },
            small => self.small(number, &small),
        }
    }

    /// The number of the client's requests that the answer to `request` is for.
    pub(crate) fn answered_by(&self, request: u64) -> usize {
        self.asked.get(SlabKey(request)).map_or(1, |asked| asked.requests)
    }

    /// Removes a request, or one append of a run with its share of the run's bytes.
    fn take_asked(&mut self, request: u64) -> Option<PendingRequest> {
        let (key, nth) = ClientRef::parts(request);
        let whole = self.asked.get_mut(SlabKey(key))?;
        let mut taken = PendingRequest { number: whole.number.wrapping_add(nth), ..*whole };
        if nth > 0 && whole.requests > 1 {
            taken.charge /= whole.requests;
            whole.charge -= taken.charge;
            whole.requests -= 1;
            self.joined -= 1;
        } else {
            self.asked.remove(SlabKey(key));
            self.joined -= taken.requests - 1;
            self.saved_bytes += (taken.requests - 1) * APPENDED_BYTES;
        }
        Some(taken)
    }

    fn small(&mut self, number: u64, response: &Response) -> usize {
        self.queue_small(|out| encode_answer(out, number, response))
    }

    #[inline]
    fn queue_small(&mut self, encode: impl FnOnce(&mut Vec<u8>)) -> usize {
        let before = self.small.len();
        encode(&mut self.small);
        let bytes = self.small.len() - before;
        if self.growing.bytes + bytes > META_BYTES_MAX as usize {
            self.full.push_back(std::mem::take(&mut self.growing));
        }
        self.growing.answers += 1;
        self.growing.bytes += bytes;
        bytes
    }

    pub(crate) fn has_answers(&self) -> bool {
        !self.small.is_empty() || !self.large.is_empty()
    }

    /// The bytes of the next send. Call [`Self::sent`] when it has ended.
    pub(crate) fn take(&mut self) -> Pieces {
        let gather = &mut self.gather;
        let mut from = 0;
        while from < self.small.len() && gather.bytes() < SEND_BYTES_MAX {
            let frame = self.full.pop_front().unwrap_or_else(|| std::mem::take(&mut self.growing));
            gather.frame(FrameKind::Answers, [0; 5], &self.small[from..][..frame.bytes]);
            self.sending += frame.answers;
            from += frame.bytes;
        }
        self.sending_bytes += from;
        self.small.drain(..from);
        while let Some(large) = self.large.pop_front() {
            let pieces =
                if let LargeAnswer::Records { records, .. } = &large { 2 * records.len() } else { 0 };
            let fits = gather.bytes() + large.bytes() <= SEND_BYTES_MAX
                && gather.pieces() + pieces <= SEND_PIECES_MAX;
            if !fits && !gather.is_empty() {
                self.large.push_front(large);
                break;
            }
            self.sending += 1;
            self.sending_bytes += large.bytes();
            self.sending_read_bytes += large.bytes();
            match large {
                LargeAnswer::Records { fields, meta, records, .. } => {
                    gather.frame_with(FrameKind::Records, fields, meta.as_flattened(), records);
                }
                LargeAnswer::Status { number, json } => {
                    gather.frame(FrameKind::StatusAnswer, [number, 0, 0, 0, 0], &json);
                }
            }
        }
        // The budget does not count the buffer of a connection that is idle, so only a small one is kept.
        if gather.bytes() > KEPT_BYTES_MAX { std::mem::take(gather).finish() } else { gather.finish() }
    }

    /// Releases the answers of the completed send, and returns the bytes that count against the client's rate.
    pub(crate) fn sent(&mut self) -> usize {
        self.answers -= std::mem::take(&mut self.sending);
        self.answer_bytes -= self.sending_bytes;
        self.read_bytes -= std::mem::take(&mut self.sending_read_bytes);
        std::mem::take(&mut self.sending_bytes) + std::mem::take(&mut self.saved_bytes)
    }
}

const _: () = assert!(ANSWER_BYTES_MAX <= META_BYTES_MAX as usize, "any small answer fits an Answers frame");

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{self, Answer};
    use tidelog_connection::Inbound;
    use tidelog_io::BufferPool;
    use tidelog_protocol::{Level, Records, Start};
    use tidelog_types::{AppendOptions, Generation, Index, Offset, Offsets, Position};

    fn appended(position: Position, result: Option<Bytes>) -> Response {
        Ok(Reply::Appended { offsets: Offsets::new(Offset(position.index.0), 1), position, result })
    }

    fn append(number: u64) -> ClientCall {
        let request = Request::append(PartitionId(0), AppendOptions::new(), "abc".into());
        ClientCall { number, request }
    }

    fn receive(send: Pieces) -> (Vec<FrameKind>, Vec<Answer>) {
        let all = send.concat();
        let mut inbound = Inbound::new(BufferPool::new(0), all.len().max(64), all.len().max(64));
        let mut buffer = inbound.lend();
        let bytes = buffer.put(&all);
        inbound.give_back(buffer, bytes);
        let (mut kinds, mut out) = (Vec::new(), Vec::new());
        while let Some(header) = inbound.frame().unwrap() {
            kinds.push(header.kind);
            match header.kind {
                FrameKind::Answers => out.extend(wire::answers(inbound.meta()).map(Result::unwrap)),
                FrameKind::Records => {
                    let payload = inbound.payload();
                    out.push(wire::decode_records(&header, inbound.meta(), payload).unwrap());
                }
                _ => out.push(wire::decode_status(&header, inbound.meta()).unwrap()),
            }
            inbound.advance();
        }
        (kinds, out)
    }

    #[test]
    fn answers_of_a_turn_share_a_frame_and_count_until_they_have_left() {
        let mut connection = ClientConnection::new(Monotonic(0));
        let asked: Vec<u64> = (0..5000).map(|n| connection.ask(&append(n), Monotonic(0))).collect();
        for (i, request) in asked.iter().enumerate().rev() {
            let position = Position::new(Index(i as u64), Generation(1));
            connection.answer(*request, appended(position, None), 0);
        }
        assert_eq!((connection.unanswered(), connection.in_flight()), (0, 5000));
        let (kinds, answers) = receive(connection.take());
        assert_eq!(kinds.len(), 5000 * 40 / (64 << 10) + 1);
        assert_eq!(connection.in_flight(), 5000);
        connection.sent();
        assert_eq!((connection.in_flight(), connection.in_flight_bytes()), (0, 0));
        assert_eq!(answers.len(), 5000);
        for answer in answers {
            let position = Position::new(Index(answer.number), Generation(1));
            assert_eq!(answer.response, appended(position, None));
        }
    }

    #[test]
    fn a_result_is_sent_if_it_fits_the_memory_of_its_request_and_what_is_left() {
        let mut connection = ClientConnection::new(Monotonic(0));
        let position = Position::new(Index(1), Generation(1));
        let mut told = |len: usize, room: usize| {
            let request = connection.ask(&append(7), Monotonic(0));
            let result = Some(Bytes::from(vec![1; len]));
            connection.answer(request, appended(position, result), room);
            assert!(connection.in_flight_bytes() <= ANSWER_BYTES + 3 + room);
            let (_, mut answers) = receive(connection.take());
            connection.sent();
            match answers.remove(0).response {
                Ok(Reply::Appended { position: at, result, .. }) if at == position => {
                    result.map(|bytes| bytes.len())
                }
                other => panic!("{other:?}"),
            }
        };
        // The payload of the request has three bytes.
        assert_eq!((told(0, 0), told(3, 0), told(4, 0)), (Some(0), Some(3), None));
        assert_eq!((told(4, 1), told(30_000, 30_000), told(32 << 10, 30_000)), (Some(4), Some(30_000), None));
        assert_eq!(told(32 << 10, 32 << 10), Some(32 << 10));
        assert_eq!(connection.in_flight_bytes(), 0);
    }

    #[test]
    fn a_connection_opens_so_many_sessions_within_their_life() {
        let mut connection = ClientConnection::new(Monotonic(0));
        let hour = Duration::from_secs(3600);
        let at = |minutes: u64| Monotonic(0).after(Duration::from_secs(60 * minutes));
        let mut open =
            |key: u128, minutes| connection.may_open(PartitionId(0), SessionKey(key), at(minutes), 3, hour);
        assert!((0..3).all(|key| open(key, key as u64).is_ok()));
        assert_eq!(open(3, 10), Err(Duration::from_secs(50 * 60)));
        assert_eq!(open(1, 10), Ok(()), "it is open, as far as this connection knows");
        assert_eq!(open(3, 60), Ok(()), "the first one has expired, or is in use");
        assert_eq!(open(4, 60), Err(Duration::from_secs(60)));
    }

    /// Regression: a database with 1,000 logs could not open a writer for each.
    #[test]
    fn the_sessions_of_other_partitions_refuse_none_and_take_bounded_memory() {
        let (mut connection, hour) = (ClientConnection::new(Monotonic(0)), Duration::from_secs(3600));
        let mut open = |id, key| connection.may_open(PartitionId(id), SessionKey(key), Monotonic(0), 2, hour);
        assert!((1..10_000).all(|id| open(id, 0).is_ok()));
        for id in [0, 10_000] {
            assert_eq!([0, 1, 2].map(|key| open(id, key)), [Ok(()), Ok(()), Err(hour)]);
        }
        assert_eq!(connection.opened.len(), OPENED_MAX);
    }

    #[test]
    fn sends_are_bounded_and_reads_charged_by_what_they_may_bring() {
        let mut connection = ClientConnection::new(Monotonic(0));
        let bytes_max = 1 << 20;
        let mut asked = Vec::new();
        for number in 0..4 {
            let request = Request::Read(Read::Records {
                partition: PartitionId(0),
                from: Start::First,
                to: None,
                bytes_max,
                level: Level::Local,
                wait_policy: Default::default(),
            });
            asked.push(connection.ask(&ClientCall { number, request }, Monotonic(0)));
        }
        assert!(connection.in_flight_bytes() >= 4 << 20);
        assert_eq!(
            connection.held(),
            ClientMemory { reads: connection.in_flight_bytes(), ..ClientMemory::default() }
        );
        for request in asked {
            let records = vec![Bytes::from(vec![7u8; 300 << 10])];
            connection.answer(
                request,
                Ok(Reply::Records(Box::new(tidelog_types::filled!(Records { records })))),
                0,
            );
        }
        assert!(connection.in_flight_bytes() < 2 << 20);
        for left in (0..4).rev() {
            let (kinds, answers) = receive(connection.take());
            connection.sent();
            assert_eq!((kinds, answers.len(), connection.in_flight()), (vec![FrameKind::Records], 1, left));
        }
        assert_eq!(connection.in_flight_bytes(), 0);
        assert!(!connection.has_answers());
    }
}
