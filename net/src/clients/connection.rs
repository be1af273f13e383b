//! One client's connection, on the node's side: its unanswered requests and unsent answers.
//!
//! A client may have many requests in flight, bounded by number and bytes. An answer counts until it was
//! sent: the node stops reading from a client that does not read its answers. Small answers that are queued
//! together are sent in one frame.

use super::budget::{ANSWER_BYTES, Held, STATUS_CHARGE};
use crate::wire::{
    ANSWER_BYTES_MAX, ClientCall, FrameKind, HEADER_BYTES, META_BYTES_MAX, encode_answer, encode_status,
    is_patient, records_fields,
};
use bytes::Bytes;
use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};
use tidelog_connection::{Gather, Key, SEND_BYTES_MAX, SEND_PIECES_MAX, Slab};
use tidelog_protocol::{Reply, Request, RequestError, Response, UnavailableReason, Until};
use tidelog_types::limits::{APPEND_BYTES_MAX, RESULT_BYTES_MAX};
use tidelog_types::{Monotonic, PartitionId, SessionKey};

#[derive(Debug)]
struct Asked {
    number: u64,
    charge: usize,
    reads: bool,
    /// Whether the request is a `PatientRead`. Only its answer carries the staleness; other clients would refuse that.
    patient: bool,
}

#[derive(Debug)]
enum Large {
    Records { fields: [u64; 5], records: Vec<Bytes>, bytes: usize },
    Status { number: u64, json: Vec<u8> },
}

impl Large {
    fn bytes(&self) -> usize {
        match self {
            Large::Records { bytes, .. } => HEADER_BYTES + bytes,
            Large::Status { json, .. } => HEADER_BYTES + json.len(),
        }
    }
}

/// A client's connection.
#[derive(Debug)]
pub(crate) struct ClientConnection {
    asked: Slab<Asked>,
    /// Reads that wait for memory, in order. Later requests do not wait for them. Each is in `asked` with the
    /// least size of its answer.
    aside: VecDeque<(Key, Request)>,
    /// Small answers, encoded back to back, and the end of each.
    small: Vec<u8>,
    ends: VecDeque<usize>,
    large: VecDeque<Large>,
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
            aside: VecDeque::new(),
            small: Vec::new(),
            ends: VecDeque::new(),
            large: VecDeque::new(),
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
        self.asked.len()
    }

    /// Number of unanswered requests and unsent answers.
    pub(crate) fn in_flight(&self) -> usize {
        self.asked.len() + self.answers
    }

    /// Bytes of unanswered requests and unsent answers.
    pub(crate) fn in_flight_bytes(&self) -> usize {
        self.asked_bytes + self.answer_bytes
    }

    /// Returns the bytes in flight, split by share.
    pub(crate) fn held(&self) -> Held {
        let reads = self.read_bytes;
        Held { upload: 0, reads, others: self.in_flight_bytes() - reads }
    }

    /// Returns the time of the last request, or `None` while anything is in flight.
    pub(crate) fn idle_since(&self) -> Option<Monotonic> {
        (self.in_flight() == 0).then_some(self.asked_at)
    }

    /// Whether the client may open another session. An opened one counts for the time `within`, after which
    /// an unused session expires.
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
        if self.opened.len() >= max && !self.opened.contains_key(&(partition, key)) {
            self.opened.retain(|_, at| now.since(*at) < within);
            let first = self.opened.values().min().copied();
            if let Some(first) = first.filter(|_| self.opened.len() >= max) {
                return Err(within.saturating_sub(now.since(first)));
            }
        }
        self.opened.entry((partition, key)).or_insert(now);
        Ok(())
    }

    /// Bytes that a request counts for until it is answered.
    fn charge(request: &Request) -> usize {
        ANSWER_BYTES
            + match request {
                Request::Append { payload, .. } | Request::Command { command: payload } => payload.len(),
                Request::OpenSession { .. }
                | Request::Snapshot { .. }
                | Request::Reconfigure { .. }
                | Request::Admit { .. }
                | Request::Transfer { .. }
                | Request::Forget { .. }
                | Request::PrepareRecovery { .. }
                | Request::Recover { .. }
                | Request::Raise
                | Request::AcceptTime
                | Request::Drain { .. } => 0,
                // A waiting read may wait long, and holds no memory meanwhile.
                Request::Read { wait_policy, .. } if wait_policy.until != Until::Fresh => 0,
                Request::Read { bytes_max, .. } => (*bytes_max as usize).clamp(1, APPEND_BYTES_MAX),
                Request::Query { wait_policy, query, .. } if wait_policy.until == Until::Answered => {
                    query.len()
                }
                Request::Query { query, .. } => query.len() + RESULT_BYTES_MAX,
                Request::Status { .. } => STATUS_CHARGE,
                Request::Routes { .. } => RESULT_BYTES_MAX,
            }
    }

    /// Accepts a request and returns its number on this node.
    pub(crate) fn ask(&mut self, call: &ClientCall, now: Monotonic) -> u64 {
        let charge = ClientConnection::charge(&call.request);
        let reads = matches!(call.request, Request::Read { .. } | Request::Status { .. });
        self.asked_bytes += charge;
        self.read_bytes += if reads { charge } else { 0 };
        self.asked_at = now;
        let patient = is_patient(&call.request);
        self.asked.insert(Asked { number: call.number, charge, reads, patient }).0
    }

    /// Accepts a read that has to wait for memory.
    pub(crate) fn put_aside(&mut self, call: ClientCall, now: Monotonic) {
        self.asked_bytes += ANSWER_BYTES;
        self.asked_at = now;
        let patient = is_patient(&call.request);
        let asked = Asked { number: call.number, charge: ANSWER_BYTES, reads: false, patient };
        let key = self.asked.insert(asked);
        self.aside.push_back((key, call.request));
    }

    /// Bytes that the first waiting read will count for.
    pub(crate) fn first_aside(&self) -> Option<usize> {
        self.aside.front().map(|(_, request)| ClientConnection::charge(request))
    }

    /// Takes the first waiting read, with its number on this node.
    pub(crate) fn take_aside(&mut self) -> Option<(u64, Request)> {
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
    /// request did and `room` together: appends are accepted before the size of their results is known.
    ///
    /// # Panics
    /// If the request is not in flight: each request is answered exactly once (R20).
    pub(crate) fn answer(&mut self, request: u64, response: Response, room: usize) {
        let asked = self.asked.remove(Key(request)).expect("each request is answered exactly once");
        self.asked_bytes -= asked.charge;
        self.read_bytes -= if asked.reads { asked.charge } else { 0 };
        let number = asked.number;
        let bytes = match response {
            Ok(Reply::Records(r)) => {
                let bytes = r.records.iter().map(Bytes::len).sum();
                if bytes > APPEND_BYTES_MAX {
                    let why = format!("an answer of {bytes} bytes is over the limit of {APPEND_BYTES_MAX}");
                    self.small(number, &Err(RequestError::unavailable(UnavailableReason::Other, why)))
                } else {
                    let fields = records_fields(number, &r, asked.patient);
                    self.large.push_back(Large::Records { fields, records: r.records, bytes });
                    self.read_bytes += HEADER_BYTES + bytes;
                    HEADER_BYTES + bytes
                }
            }
            Ok(Reply::Status(status)) => match encode_status(&status) {
                Some(json) => {
                    let bytes = HEADER_BYTES + json.len();
                    self.large.push_back(Large::Status { number, json });
                    self.read_bytes += bytes;
                    bytes
                }
                None => {
                    let why = format!("the status of {} partitions is too large", status.partitions.len());
                    self.small(number, &Err(RequestError::unavailable(UnavailableReason::Other, why)))
                }
            },
            Ok(Reply::Appended { position, result: Some(result) })
                if HEADER_BYTES + result.len() > asked.charge + room =>
            {
                self.small(number, &Ok(Reply::Appended { position, result: None }))
            }
            small => self.small(number, &small),
        };
        self.answers += 1;
        self.answer_bytes += bytes;
    }

    fn small(&mut self, number: u64, response: &Response) -> usize {
        let before = self.small.len();
        encode_answer(&mut self.small, number, response);
        self.ends.push_back(self.small.len());
        self.small.len() - before
    }

    pub(crate) fn has_answers(&self) -> bool {
        !self.ends.is_empty() || !self.large.is_empty()
    }

    /// The bytes of the next send. Call [`Self::sent`] when it has ended.
    pub(crate) fn take(&mut self) -> Vec<Bytes> {
        let mut gather = Gather::new();
        let mut from = 0;
        while !self.ends.is_empty() && gather.bytes() < SEND_BYTES_MAX {
            let mut to = from;
            while let Some(end) = self.ends.front().copied().filter(|e| e - from <= META_BYTES_MAX as usize) {
                to = end;
                self.sending += 1;
                self.ends.pop_front();
            }
            gather.frame(FrameKind::Answers, [0; 5], &self.small[from..to]);
            from = to;
        }
        self.sending_bytes += from;
        if self.ends.is_empty() {
            self.small.clear();
        } else {
            self.small.drain(..from);
            self.ends.iter_mut().for_each(|end| *end -= from);
        }
        while let Some(large) = self.large.pop_front() {
            let pieces = if let Large::Records { records, .. } = &large { 2 * records.len() } else { 0 };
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
                Large::Records { fields, records, .. } => {
                    gather.frame_with(FrameKind::Records, fields, &[], &records);
                }
                Large::Status { number, json } => {
                    gather.frame(FrameKind::StatusAnswer, [number, 0, 0, 0, 0], &json);
                }
            }
        }
        gather.finish()
    }

    /// Releases the answers of the completed send.
    pub(crate) fn sent(&mut self) {
        self.answers -= std::mem::take(&mut self.sending);
        self.answer_bytes -= std::mem::take(&mut self.sending_bytes);
        self.read_bytes -= std::mem::take(&mut self.sending_read_bytes);
    }
}

const _: () = assert!(ANSWER_BYTES_MAX <= META_BYTES_MAX as usize, "any small answer fits an Answers frame");

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{self, Answer};
    use tidelog_connection::Inbound;
    use tidelog_io::BufferPool;
    use tidelog_protocol::{Level, Records};
    use tidelog_types::{Generation, Index, Position};

    fn append(number: u64) -> ClientCall {
        let payload = Bytes::from_static(b"abc");
        let request = Request::Append {
            partition: PartitionId(0),
            session: None,
            conditions: None,
            payload,
            payload_crc: 0,
        };
        ClientCall { number, request }
    }

    fn receive(send: Vec<Bytes>) -> (Vec<FrameKind>, Vec<Answer>) {
        let (all, pool) = (send.concat(), BufferPool::new(0));
        let mut inbound = Inbound::new(all.len().max(1), all.len().max(1));
        let (mut buffer, _) = inbound.lend(&pool);
        buffer[..all.len()].copy_from_slice(&all);
        inbound.give_back(buffer, all.len());
        let (mut kinds, mut out) = (Vec::new(), Vec::new());
        while let Some(header) = inbound.frame().unwrap() {
            kinds.push(header.kind);
            match header.kind {
                FrameKind::Answers => out.extend(wire::answers(inbound.meta()).map(Result::unwrap)),
                FrameKind::Records => out.push(wire::decode_records(&header, inbound.payload()).unwrap()),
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
            connection.answer(*request, Ok(Reply::Appended { position, result: None }), 0);
        }
        assert_eq!((connection.unanswered(), connection.in_flight()), (0, 5000));
        let (kinds, answers) = receive(connection.take());
        assert_eq!(kinds.len(), 5000 * 32 / (64 << 10) + 1);
        assert_eq!(connection.in_flight(), 5000);
        connection.sent();
        assert_eq!((connection.in_flight(), connection.in_flight_bytes()), (0, 0));
        assert_eq!(answers.len(), 5000);
        for answer in answers {
            let position = Position::new(Index(answer.number), Generation(1));
            assert_eq!(answer.response, Ok(Reply::Appended { position, result: None }));
        }
    }

    #[test]
    fn a_result_is_sent_if_it_fits_the_memory_of_its_request_and_what_is_left() {
        let mut connection = ClientConnection::new(Monotonic(0));
        let position = Position::new(Index(1), Generation(1));
        let mut told = |len: usize, room: usize| {
            let request = connection.ask(&append(7), Monotonic(0));
            let result = Some(Bytes::from(vec![1; len]));
            connection.answer(request, Ok(Reply::Appended { position, result }), room);
            assert!(connection.in_flight_bytes() <= ANSWER_BYTES + 3 + room);
            let (_, mut answers) = receive(connection.take());
            connection.sent();
            match answers.remove(0).response {
                Ok(Reply::Appended { position: at, result }) if at == position => {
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

    #[test]
    fn sends_are_bounded_and_reads_charged_by_what_they_may_bring() {
        let mut connection = ClientConnection::new(Monotonic(0));
        let bytes_max = 1 << 20;
        let mut asked = Vec::new();
        for number in 0..4 {
            let request = Request::Read {
                partition: PartitionId(0),
                from: Index(1),
                to: None,
                bytes_max,
                level: Level::Local,
                wait_policy: Default::default(),
            };
            asked.push(connection.ask(&ClientCall { number, request }, Monotonic(0)));
        }
        assert!(connection.in_flight_bytes() >= 4 << 20);
        assert_eq!(connection.held(), Held { reads: connection.in_flight_bytes(), ..Held::default() });
        for request in asked {
            let records = vec![Bytes::from(vec![7u8; 300 << 10])];
            connection.answer(
                request,
                Ok(Reply::Records(tidelog_types::filled!(Records {
                    next: Index(2),
                    high_water: Index(3),
                    first_readable: Index(1),
                    records,
                }))),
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
