//! One client's connection, on the node's side: its unanswered requests and unsent answers.
//!
//! A client may have many requests in flight, bounded by number and bytes. An answer counts until it was
//! sent: the node stops reading from a client that does not read its answers. Small answers that are queued
//! together are sent in one frame.

use super::pending::{PendingRequest, PendingRequests};
use crate::accounts::Pool;
use crate::wire::{
    ANSWER_BYTES_MAX, ClientCall, FrameKind, HEADER_BYTES, META_BYTES_MAX, encode_answer, encode_appended,
    encode_status, records_head,
};
use bytes::Bytes;
use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};
use tidelog_connection::{SEND_BYTES_MAX, SEND_PIECES_MAX, SendBuffer};
use tidelog_io::Pieces;
use tidelog_protocol::{Cost, NoResult, Reply, RequestError, Response, UnavailableReason};
use tidelog_types::limits::APPEND_BYTES_MAX;
use tidelog_types::{Monotonic, PartitionId, SessionKey};

/// The most sessions that a connection remembers, unless the limit of one partition is higher.
const OPENED_MAX: usize = 4096;
/// The largest send whose buffer is used again.
const KEPT_BYTES_MAX: usize = 16 << 10;
/// From this many unsent answers on, the records of further ones are copied. Otherwise each could keep a whole batch alive.
const SHARED_ANSWERS_MAX: usize = 16;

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
    pub(super) pending: PendingRequests,
    /// Small answers, encoded back to back.
    small: Vec<u8>,
    /// Their frames: those that are full, and the last one.
    full: VecDeque<AnswersFrame>,
    growing: AnswersFrame,
    large: VecDeque<LargeAnswer>,
    gather: SendBuffer,
    /// The number of answers that are queued or being sent.
    answers: usize,
    /// The answers of the send in flight, and the bytes of the small and the large ones.
    sending: usize,
    sending_small: usize,
    sending_large: usize,
    /// Sessions that this connection opened or found, and the time of the request.
    opened: BTreeMap<(PartitionId, SessionKey), Monotonic>,
    /// The time of the last request.
    asked_at: Monotonic,
}

impl ClientConnection {
    pub(crate) fn new(now: Monotonic) -> ClientConnection {
        ClientConnection {
            pending: PendingRequests::default(),
            small: Vec::new(),
            full: VecDeque::new(),
            growing: AnswersFrame::default(),
            large: VecDeque::new(),
            gather: SendBuffer::new(),
            answers: 0,
            sending: 0,
            sending_small: 0,
            sending_large: 0,
            opened: BTreeMap::new(),
            asked_at: now,
        }
    }

    /// Number of unanswered requests and unsent answers.
    pub(crate) fn in_flight(&self) -> usize {
        self.pending.len() + self.answers
    }

    /// Bytes of unanswered requests and unsent answers.
    pub(crate) fn in_flight_bytes(&self) -> usize {
        self.pending.held[Pool::Requests] + self.pending.held[Pool::Answers]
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

    /// Accepts a request and returns its number on this node.
    #[inline(always)]
    pub(crate) fn ask(&mut self, call: &ClientCall, cost: &Cost, now: Monotonic) -> u64 {
        self.asked_at = now;
        self.pending.insert(call, cost, now)
    }

    /// Queues the answer to a request, and returns its bytes. The result of an append is left out if it needs more memory
    /// than the request did and `room` together: appends are accepted before the size of their results is known.
    #[inline(always)]
    pub(super) fn answer(
        &mut self,
        asked: &PendingRequest,
        response: Response,
        room: impl FnOnce() -> usize,
    ) -> usize {
        self.answers += 1;
        match response {
            Ok(Reply::Appended { offsets, position, result }) => {
                let result = match &result {
                    Ok(result) if HEADER_BYTES + result.len() > asked.bytes + room() => Err(NoResult::NoRoom),
                    result => result.as_deref().map_err(|why| *why),
                };
                self.queue_small(|out| encode_appended(out, asked.number, offsets, position, result))
            }
            other => self.queue(asked.number, other),
        }
    }

    /// Queues an answer of any size, and returns its bytes.
    #[inline(never)]
    fn queue(&mut self, number: u64, response: Response) -> usize {
        let failure = |why: String| Err(RequestError::unavailable(UnavailableReason::Other, why));
        let large = match response {
            Ok(Reply::Records(r)) => {
                let bytes = r.records.iter().map(Bytes::len).sum();
                if bytes > APPEND_BYTES_MAX {
                    let why = format!("an answer of {bytes} bytes is over the limit of {APPEND_BYTES_MAX}");
                    return self.small(number, &failure(why));
                }
                let (fields, meta) = records_head(number, &r);
                let is_backed_up = self.sending > 0 && self.large.len() >= SHARED_ANSWERS_MAX && bytes > 0;
                let records = if is_backed_up { vec![r.records.concat().into()] } else { r.records };
                LargeAnswer::Records { fields, meta, records, bytes }
            }
            Ok(Reply::Status(status)) => match encode_status(&status) {
                Some(json) => LargeAnswer::Status { number, json },
                None => {
                    let why = format!("the status of {} partitions is too large", status.partitions.len());
                    return self.small(number, &failure(why));
                }
            },
            small => return self.small(number, &small),
        };
        let bytes = large.bytes();
        self.large.push_back(large);
        self.pending.held[Pool::Answers] += bytes;
        bytes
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
        self.pending.held[Pool::Requests] += bytes;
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
        self.sending_small += from;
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
            self.sending_large += large.bytes();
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
        if gather.bytes() <= KEPT_BYTES_MAX {
            return gather.finish();
        }
        self.small.shrink_to((2 * self.small.len()).max(4 * KEPT_BYTES_MAX));
        std::mem::take(gather).finish()
    }

    /// Releases the answers of the completed send.
    pub(crate) fn sent(&mut self) {
        self.answers -= std::mem::take(&mut self.sending);
        self.pending.held[Pool::Requests] -= std::mem::take(&mut self.sending_small);
        self.pending.held[Pool::Answers] -= std::mem::take(&mut self.sending_large);
    }
}

const _: () = assert!(ANSWER_BYTES_MAX <= META_BYTES_MAX as usize, "any small answer fits an Answers frame");

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{self, Answer};
    use tidelog_connection::Inbound;
    use tidelog_io::BufferPool;
    use tidelog_protocol::{Level, Read, Records, Request, Start};
    use tidelog_types::{AppendOptions, Generation, Index, Offset, Offsets, Position};

    fn appended(position: Position, result: Option<Bytes>) -> Response {
        let result = result.ok_or(NoResult::NoStateMachine);
        Ok(Reply::Appended { offsets: Offsets::new(Offset(position.index.0), 1), position, result })
    }

    fn append(number: u64) -> ClientCall {
        let request = Request::append(PartitionId(0), AppendOptions::new(), "abc".into());
        ClientCall { number, request }
    }

    impl ClientConnection {
        fn take_in(&mut self, call: &ClientCall) -> u64 {
            let request = self.ask(call, &call.request.profile().cost, Monotonic(0));
            self.pending.resume(Monotonic(0));
            request
        }

        fn reply(&mut self, request: u64, response: Response, room: usize) {
            let asked = self.pending.remove(request);
            self.answer(&asked, response, || room);
        }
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
        let asked: Vec<u64> = (0..5000).map(|n| connection.take_in(&append(n))).collect();
        for (i, request) in asked.iter().enumerate().rev() {
            let position = Position::new(Index(i as u64), Generation(1));
            connection.reply(*request, appended(position, None), 0);
        }
        assert_eq!((connection.pending.len(), connection.in_flight()), (0, 5000));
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
            let request = connection.take_in(&append(7));
            let result = Some(Bytes::from(vec![1; len]));
            connection.reply(request, appended(position, result), room);
            assert!(connection.in_flight_bytes() <= Cost::APPEND_BYTES + 3 + room);
            let (_, mut answers) = receive(connection.take());
            connection.sent();
            match answers.remove(0).response {
                Ok(Reply::Appended { position: at, result, .. }) if at == position => {
                    result.map(|bytes| bytes.len()).map_err(|why| assert_eq!(why, NoResult::NoRoom)).ok()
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
            asked.push(connection.take_in(&ClientCall { number, request }));
        }
        assert!(connection.in_flight_bytes() >= 4 << 20);
        assert_eq!(connection.pending.held[Pool::Answers], 4 << 20);
        for request in asked {
            let records = vec![Bytes::from(vec![7u8; 300 << 10])];
            connection.reply(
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
