//! Tests of the writer against a model of a partition, over a network that loses, delays and reorders messages.

use super::{WriterCore, WriterOptions};
use crate::Error;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_protocol::{
    Batch, Operation, Outcome, Reply, Request, RequestError, Response, Write, WriterAcquired,
};
use tidelog_types::{
    Fence, Generation, Index, Monotonic, Offset, Offsets, PartitionId, Position, Sequence, SessionId,
    SessionKey,
};

/// The admission rules of a partition.
#[derive(Default)]
struct Model {
    records: Vec<Bytes>,
    /// The checksum and the offsets of each sequence number of each session.
    sessions: BTreeMap<SessionId, Vec<(u32, Offsets)>>,
    keys: BTreeMap<SessionKey, (SessionId, u64)>,
    token: u64,
    recovery_epoch: u64,
    sealed: bool,
    over_quota: bool,
    /// The result of every entry, if there is a state machine.
    result: Option<Bytes>,
}

impl Model {
    fn end(&self) -> Offset {
        Offset(self.records.len() as u64)
    }

    fn position(&self) -> Position {
        Position::new(Index(1), Generation(1 + self.recovery_epoch * Generation::PER_RECOVERY_EPOCH))
    }

    fn open_session(&mut self, key: SessionKey, acquires_writer: bool) -> (SessionId, u64) {
        let session = SessionId(self.keys.len() as u64 + 1);
        *self.keys.entry(key).or_insert_with(|| {
            self.sessions.insert(session, Vec::new());
            self.token += u64::from(acquires_writer);
            (session, self.token)
        })
    }

    fn admit(&mut self, request: &Request) -> Response {
        let (end, position) = (self.end(), self.position());
        let (session_ref, conditions, batch, crc) = match request {
            Request::Write(Write::OpenSession { key, .. }) => {
                return Ok(Reply::SessionOpened { session: self.open_session(*key, false).0, position });
            }
            Request::Write(Write::Operate { operation: Operation::AcquireWriter { key, .. }, .. }) => {
                let (session, token) = self.open_session(*key, true);
                return Ok(Reply::WriterAcquired(WriterAcquired {
                    session,
                    token,
                    end,
                    recovery_epoch: position.generation.recovery_epoch(),
                }));
            }
            Request::Write(Write::Operate {
                operation: Operation::CloseSession { key, session }, ..
            }) => {
                assert_eq!(self.keys[key].0, *session);
                self.sessions.remove(session);
                return Ok(Reply::Bounds(Default::default()));
            }
            Request::Write(Write::Append { session: Some(session_ref), conditions, batch, .. }) => {
                (session_ref, conditions.unwrap_or_default(), batch, tidelog_types::checksum(batch.payload()))
            }
            other => panic!("{other:?}"),
        };
        let history = self.sessions.get_mut(&session_ref.session).ok_or(RequestError::SessionExpired)?;
        if let Some(&(first_crc, offsets)) = history.get(session_ref.sequence.0 as usize - 1) {
            assert_eq!(crc, first_crc, "a retry must carry the same entry");
            return Ok(Reply::Appended {
                offsets,
                position,
                result: self.result.clone().ok_or(tidelog_protocol::NoResult::NoStateMachine),
            });
        }
        let expected = Sequence(history.len() as u64 + 1);
        match conditions.expected {
            _ if session_ref.sequence != expected => Err(RequestError::SequenceGap { expected }),
            _ if self.sealed => Err(RequestError::Sealed { end }),
            _ if self.token > 0 && conditions.fence != Some(Fence::writer(self.token)) => {
                Err(RequestError::TokenTooOld { newest: self.token })
            }
            Some(at) if at.offset != end => Err(RequestError::Mismatch { end }),
            _ if self.over_quota => Err(RequestError::QuotaExceeded { bytes: 1, limit: 1 }),
            _ => {
                let offsets = Offsets::new(end, batch.head().count);
                history.push((crc, offsets));
                self.records.extend(batch.records().map(Bytes::copy_from_slice));
                Ok(Reply::Appended {
                    offsets,
                    position,
                    result: self.result.clone().ok_or(tidelog_protocol::NoResult::NoStateMachine),
                })
            }
        }
    }
}

struct World {
    model: Model,
    writer: WriterCore,
    now: Monotonic,
    rng_state: u64,
    /// Requests in transit. A request without a tag was abandoned by its sender, but may still arrive.
    requests: Vec<(Option<u64>, Request)>,
    responses: Vec<(u64, Result<Reply, Error>)>,
    sent: Vec<Batch>,
    outcomes: Vec<Result<Offsets, Error>>,
    append_requests: usize,
}

impl World {
    fn new(seed: u64, options: WriterOptions) -> World {
        let writer = WriterCore::new(PartitionId(0), SessionKey(7), options, Monotonic(0));
        let (model, now, rng_state) =
            (Model::default(), Monotonic(0), seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
        let (requests, responses, sent, outcomes) = Default::default();
        World { model, writer, now, rng_state, requests, responses, sent, outcomes, append_requests: 0 }
    }

    fn open(options: WriterOptions) -> World {
        let mut world = World::new(0, options);
        world.pump();
        world.drain();
        assert!(world.writer.is_open());
        world
    }

    fn random_below(&mut self, bound: usize) -> usize {
        self.rng_state ^= self.rng_state << 13;
        self.rng_state ^= self.rng_state >> 7;
        self.rng_state ^= self.rng_state << 17;
        (self.rng_state >> 16) as usize % bound
    }

    fn send(&mut self, records: usize, expected_end: Option<u64>) -> Result<(), Error> {
        let batch = Batch::from_iter((0..records).map(|record| format!("{}.{record}", self.sent.len())));
        self.writer.send(batch.clone(), expected_end.map(|end| Offset(end).into()), self.now)?;
        self.sent.push(batch);
        self.pump();
        Ok(())
    }

    fn pump(&mut self) {
        while let Some((tag, request)) = self.writer.next_request(self.now) {
            self.append_requests += usize::from(matches!(request, Request::Write(Write::Append { .. })));
            self.requests.push((Some(tag), request));
        }
        self.outcomes.extend(
            std::iter::from_fn(|| self.writer.next_outcome())
                .map(|outcome| outcome.map(|appended| appended.offsets)),
        );
    }

    fn deliver_request(&mut self, index: usize) {
        let (tag, request) = self.requests.remove(index);
        let response = self.model.admit(&request).map_err(Error::from);
        self.responses.extend(tag.map(|tag| (tag, response)));
    }

    /// Fails a request at its sender. It may still arrive if `error` allows that.
    fn fail_request(&mut self, index: usize, error: RequestError) {
        let Some(tag) = self.requests[index].0.take() else { return };
        if error.outcome() == Outcome::NotDone {
            self.requests.remove(index);
        }
        self.responses.push((tag, Err(error.into())));
    }

    fn deliver_response(&mut self, index: usize) {
        let (tag, response) = self.responses.remove(index);
        self.writer.on_response(tag, response, self.now);
        self.pump();
    }

    fn advance_to_deadline(&mut self) {
        self.now = self.writer.deadline().unwrap_or(self.now);
        self.pump();
    }

    /// Runs without faults until nothing is left to do.
    fn drain(&mut self) {
        for _ in 0..10_000 {
            match (self.requests.is_empty(), self.responses.is_empty(), self.writer.deadline()) {
                (false, ..) => self.deliver_request(0),
                (_, false, _) => self.deliver_response(0),
                (.., Some(_)) => self.advance_to_deadline(),
                _ => return,
            }
        }
        panic!("the writer never becomes idle");
    }

    /// Performs one random step, including the faults that a writer must survive.
    fn step(&mut self) {
        let (request_index, response_index) =
            (self.random_below(self.requests.len() + 1), self.random_below(self.responses.len() + 1));
        let (has_request, has_response) =
            (request_index < self.requests.len(), response_index < self.responses.len());
        match self.random_below(40) {
            0..=9 => drop({
                let records = 1 + self.random_below(3);
                self.send(records, None)
            }),
            10..=17 if has_request => self.deliver_request(0),
            18..=20 if has_request => self.deliver_request(request_index),
            21..=31 if has_response => self.deliver_response(response_index),
            32 if has_request => self.fail_request(request_index, RequestError::busy(Duration::ZERO)),
            33 if has_request => {
                self.fail_request(request_index, RequestError::NotLeader { hint: None, address: None })
            }
            34 if has_response => self.responses[response_index].1 = Err(RequestError::Unknown.into()),
            // A failover: no request in flight gets a response.
            35 => (0..self.requests.len()).for_each(|at| self.fail_request(at, RequestError::Unknown)),
            36..=39 => {
                self.now = self.now.after(Duration::from_millis(50));
                self.pump();
            }
            _ => {}
        }
    }

    /// Checks that the log is a prefix of the sent batches, and that every reported outcome is correct.
    fn check(&self, seed: u64) {
        assert_eq!(self.outcomes.len(), self.sent.len(), "seed {seed}");
        let (mut next, mut has_gap) = (Offset(0), false);
        for (batch, outcome) in self.sent.iter().zip(&self.outcomes) {
            let offsets = Offsets::new(next, batch.head().count);
            let found = self.model.records.get(next.0 as usize..offsets.end.0 as usize).filter(|_| !has_gap);
            match (found, outcome) {
                (Some(found), _) if !found.iter().eq(batch.records()) => panic!("seed {seed}: not a prefix"),
                (Some(_), Ok(reported)) => assert_eq!(*reported, offsets, "seed {seed}"),
                (Some(_), Err(error)) => {
                    assert_eq!(error.outcome(), Outcome::Unknown, "seed {seed}: {error}")
                }
                (None, _) => assert!(outcome.is_err(), "seed {seed}: an acknowledged send is lost"),
            }
            (next, has_gap) = if found.is_some() { (offsets.end, false) } else { (next, true) };
        }
        assert_eq!(next, self.model.end(), "seed {seed}: the log has more than was sent");
        assert!(self.outcomes.is_sorted_by_key(Result::is_err), "seed {seed}: a success follows a failure");
    }

    fn effects(&self) -> Vec<Outcome> {
        self.outcomes
            .iter()
            .map(|outcome| outcome.as_ref().map_or_else(Error::outcome, |_| Outcome::Done))
            .collect()
    }
}

fn small_options(seed: u64) -> WriterOptions {
    let options = if seed.is_multiple_of(2) { WriterOptions::exclusive() } else { WriterOptions::shared() };
    options.entries_in_flight(1 + seed as usize % 5).buffer_bytes(2000).entry_bytes(40)
}

#[test]
fn sends_are_appended_exactly_once_despite_loss_and_reordering() {
    for seed in 0..300 {
        let mut world = World::new(seed, small_options(seed));
        (0..400).for_each(|_| world.step());
        world.writer.close();
        world.drain();
        assert!(world.model.sessions.is_empty() && !world.writer.is_closing(), "seed {seed}");
        world.check(seed);
        assert!(world.outcomes.iter().all(Result::is_ok), "seed {seed}: {:?}", world.writer.failure());
        assert_eq!(world.model.token, 1 - seed % 2, "a retried acquisition counts once");
    }
}

#[test]
fn terminated_writer_leaves_prefix_and_reports_correct_outcomes() {
    let mut seen = Vec::new();
    for seed in 0..1000 {
        let mut world = World::new(seed, small_options(seed));
        for _ in 0..400 {
            world.step();
            match world.random_below(600) {
                0 => world.model.token += 1,
                1 => world.model.sealed = true,
                2..=5 => world.model.over_quota ^= true,
                6..=9 => world.model.sessions.clear(),
                10 => world.advance_to_deadline(),
                _ => {}
            }
        }
        world.drain();
        world.check(seed);
        seen.extend(world.effects());
    }
    assert!([Outcome::Done, Outcome::NotDone, Outcome::Unknown].iter().all(|effect| seen.contains(effect)));
}

#[test]
fn queued_sends_are_packed_except_conditional_sends() {
    let mut world = World::open(WriterOptions::exclusive().entries_in_flight(1));
    (0..10).for_each(|_| world.send(2, None).unwrap());
    assert_eq!(world.append_requests, 1, "the first send goes out immediately");
    world.send(1, Some(20)).unwrap();
    (0..10).for_each(|_| world.send(1, None).unwrap());
    world.drain();
    world.check(0);
    assert_eq!((world.append_requests, world.writer.end().map(|at| at.offset)), (4, Some(Offset(31))));
}

#[test]
fn invalid_or_excess_send_does_not_terminate_writer() {
    let mut world = World::open(WriterOptions::shared().buffer_bytes(100));
    assert!(matches!(world.send(0, None), Err(Error::Rejected(RequestError::Invalid { .. }))));
    world.send(50, None).unwrap();
    assert_eq!(world.send(1, None), Err(Error::Full));
    world.drain();
    world.send(1, None).unwrap();
    world.drain();
    assert_eq!(world.effects(), [Outcome::Done; 2]);
}

#[test]
fn expired_idle_session_is_replaced_without_reacquiring() {
    let mut world = World::open(WriterOptions::exclusive());
    world.model.sessions.clear();
    world.send(1, None).unwrap();
    world.drain();
    world.model.sessions.clear();
    world.model.token += 1;
    world.send(1, None).unwrap();
    world.drain();
    assert_eq!(world.outcomes[0], Ok(Offsets::new(Offset(0), 1)));
    assert_eq!(world.outcomes[1], Err(RequestError::TokenTooOld { newest: 2 }.into()));
}

#[test]
fn writer_terminates_after_recovery_loses_its_records() {
    for loses_session in [false, true] {
        let mut world = World::open(WriterOptions::shared());
        world.send(1, None).unwrap();
        world.drain();
        world.model.records.clear();
        world.model.recovery_epoch += 1;
        world.model.sessions.values_mut().for_each(Vec::clear);
        world.model.sessions.retain(|_, _| !loses_session);
        world.send(1, None).unwrap();
        world.drain();
        assert_eq!((world.effects(), world.model.end()), (vec![Outcome::Done, Outcome::NotDone], Offset(0)));
    }
}

/// Regression test for seed 520000013: the outcome of the first send was unknown, yet the second send succeeded.
#[test]
fn no_send_succeeds_after_send_without_response() {
    let mut world = World::open(WriterOptions::shared());
    (0..2).for_each(|_| world.send(1, None).unwrap());
    let responses: Vec<_> = world.requests.drain(..).map(|(tag, it)| (tag, world.model.admit(&it))).collect();
    let (tag, response) = responses[1].clone();
    world.writer.on_response(tag.unwrap(), Ok(response.unwrap()), world.now);
    world.advance_to_deadline();
    assert_eq!(world.effects(), [Outcome::Unknown; 2]);
}

#[test]
fn timeout_reports_unknown_only_for_transmitted_sends() {
    let mut world = World::open(WriterOptions::shared().entries_in_flight(2));
    (0..3).for_each(|_| world.send(1, None).unwrap());
    world.advance_to_deadline();
    assert_eq!(world.effects(), [Outcome::Unknown, Outcome::Unknown, Outcome::NotDone]);
    assert_eq!(world.send(1, None).unwrap_err().outcome(), Outcome::NotDone);
    assert_eq!(world.writer.deadline(), None);
}

/// Regression test: eight writers with results of 32 KiB lost a third of their results on a healthy node.
#[test]
fn window_adapts_to_result_size() {
    for (bytes, window) in [(8, 40), (32 << 10, 4)] {
        let mut world = World::open(WriterOptions::shared().entries_in_flight(64));
        world.model.result = Some(vec![0; bytes].into());
        world.send(1, None).unwrap();
        world.drain();
        (0..40).for_each(|_| world.send(1, None).unwrap());
        assert_eq!(world.requests.len(), window);
        world.drain();
        assert_eq!(world.effects(), [Outcome::Done; 41]);
    }
}
