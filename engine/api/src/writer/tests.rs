//! The writer against a model of a partition, over a network that loses, delays and reorders.

use super::{WriterCore, WriterOptions};
use crate::Error;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_protocol::{Batch, Operation, Outcome, Reply, Request, RequestError, Response, TakenOver, Write};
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
    era: u64,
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
        Position::new(Index(1), Generation(1 + self.era * Generation::ERA))
    }

    fn open(&mut self, key: SessionKey, takes_over: bool) -> (SessionId, u64) {
        let session = SessionId(self.keys.len() as u64 + 1);
        *self.keys.entry(key).or_insert_with(|| {
            self.sessions.insert(session, Vec::new());
            self.token += u64::from(takes_over);
            (session, self.token)
        })
    }

    fn admit(&mut self, request: &Request) -> Response {
        let (end, position) = (self.end(), self.position());
        let (once, conditions, batch, crc) = match request {
            Request::Write(Write::OpenSession { key, .. }) => {
                return Ok(Reply::SessionOpened { session: self.open(*key, false).0, position });
            }
            Request::Write(Write::Operate { operation: Operation::TakeOver { key, .. }, .. }) => {
                let (session, token) = self.open(*key, true);
                return Ok(Reply::TakenOver(TakenOver {
                    session,
                    token,
                    end,
                    era: position.generation.era(),
                }));
            }
            Request::Write(Write::Operate {
                operation: Operation::CloseSession { key, session }, ..
            }) => {
                assert_eq!(self.keys[key].0, *session);
                self.sessions.remove(session);
                return Ok(Reply::Bounds(Default::default()));
            }
            Request::Write(Write::Append { session: Some(once), conditions, batch, .. }) => {
                (once, conditions.unwrap_or_default(), batch, tidelog_types::checksum(batch.payload()))
            }
            other => panic!("{other:?}"),
        };
        let known = self.sessions.get_mut(&once.session).ok_or(RequestError::SessionExpired)?;
        if let Some(&(first_crc, offsets)) = known.get(once.sequence.0 as usize - 1) {
            assert_eq!(crc, first_crc, "a retry is the same entry");
            return Ok(Reply::Appended {
                offsets,
                position,
                result: self.result.clone().ok_or(tidelog_protocol::NoResult::NoStateMachine),
            });
        }
        let expected = Sequence(known.len() as u64 + 1);
        match conditions.expected {
            _ if once.sequence != expected => Err(RequestError::SequenceGap { expected }),
            _ if self.sealed => Err(RequestError::Sealed { end }),
            _ if self.token > 0 && conditions.fence != Some(Fence::writer(self.token)) => {
                Err(RequestError::TokenTooOld { newest: self.token })
            }
            Some(at) if at.offset != end => Err(RequestError::Mismatch { end }),
            _ if self.over_quota => Err(RequestError::QuotaExceeded { bytes: 1, limit: 1 }),
            _ => {
                let offsets = Offsets::new(end, batch.head().count);
                known.push((crc, offsets));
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
    random: u64,
    /// Requests on their way. One without a tag was given up by its sender, and may still arrive.
    requests: Vec<(Option<u64>, Request)>,
    answers: Vec<(u64, Result<Reply, Error>)>,
    sent: Vec<Batch>,
    outcomes: Vec<Result<Offsets, Error>>,
    appends: usize,
}

impl World {
    fn new(seed: u64, options: WriterOptions) -> World {
        let writer = WriterCore::new(PartitionId(0), SessionKey(7), options, Monotonic(0));
        let (model, now, random) =
            (Model::default(), Monotonic(0), seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
        let (requests, answers, sent, outcomes) = Default::default();
        World { model, writer, now, random, requests, answers, sent, outcomes, appends: 0 }
    }

    fn open(options: WriterOptions) -> World {
        let mut world = World::new(0, options);
        world.pump();
        world.drain();
        assert!(world.writer.is_open());
        world
    }

    fn below(&mut self, bound: usize) -> usize {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        (self.random >> 16) as usize % bound
    }

    fn send(&mut self, records: usize, expected: Option<u64>) -> Result<(), Error> {
        let batch = Batch::from_iter((0..records).map(|record| format!("{}.{record}", self.sent.len())));
        self.writer.send(batch.clone(), expected.map(|end| Offset(end).into()), self.now)?;
        self.sent.push(batch);
        self.pump();
        Ok(())
    }

    fn pump(&mut self) {
        while let Some((tag, request)) = self.writer.next_request(self.now) {
            self.appends += usize::from(matches!(request, Request::Write(Write::Append { .. })));
            self.requests.push((Some(tag), request));
        }
        self.outcomes.extend(
            std::iter::from_fn(|| self.writer.next_outcome()).map(|outcome| outcome.map(|done| done.offsets)),
        );
    }

    fn arrive(&mut self, at: usize) {
        let (tag, request) = self.requests.remove(at);
        let answer = self.model.admit(&request).map_err(Error::from);
        self.answers.extend(tag.map(|tag| (tag, answer)));
    }

    /// Fails a request at its sender. It may still arrive if `error` allows that.
    fn break_off(&mut self, at: usize, error: RequestError) {
        let Some(tag) = self.requests[at].0.take() else { return };
        if error.outcome() == Outcome::NotDone {
            self.requests.remove(at);
        }
        self.answers.push((tag, Err(error.into())));
    }

    fn deliver(&mut self, at: usize) {
        let (tag, answer) = self.answers.remove(at);
        self.writer.answer(tag, answer, self.now);
        self.pump();
    }

    fn wait(&mut self) {
        self.now = self.writer.deadline().unwrap_or(self.now);
        self.pump();
    }

    /// Runs without faults until nothing is left to do.
    fn drain(&mut self) {
        for _ in 0..10_000 {
            match (self.requests.is_empty(), self.answers.is_empty(), self.writer.deadline()) {
                (false, ..) => self.arrive(0),
                (_, false, _) => self.deliver(0),
                (.., Some(_)) => self.wait(),
                _ => return,
            }
        }
        panic!("the writer never rests");
    }

    /// One step with the faults that a writer must survive.
    fn step(&mut self) {
        let (request, answer) = (self.below(self.requests.len() + 1), self.below(self.answers.len() + 1));
        let (has_request, has_answer) = (request < self.requests.len(), answer < self.answers.len());
        match self.below(40) {
            0..=9 => drop({
                let records = 1 + self.below(3);
                self.send(records, None)
            }),
            10..=17 if has_request => self.arrive(0),
            18..=20 if has_request => self.arrive(request),
            21..=31 if has_answer => self.deliver(answer),
            32 if has_request => self.break_off(request, RequestError::busy(Duration::ZERO)),
            33 if has_request => {
                self.break_off(request, RequestError::NotLeader { hint: None, address: None })
            }
            34 if has_answer => self.answers[answer].1 = Err(RequestError::Unknown.into()),
            // A fail-over: nothing in flight is answered.
            35 => (0..self.requests.len()).for_each(|at| self.break_off(at, RequestError::Unknown)),
            36..=39 => {
                self.now = self.now.after(Duration::from_millis(50));
                self.pump();
            }
            _ => {}
        }
    }

    /// The log is a prefix of what was sent, and every outcome is true.
    fn check(&self, seed: u64) {
        assert_eq!(self.outcomes.len(), self.sent.len(), "seed {seed}");
        let (mut next, mut has_gap) = (Offset(0), false);
        for (batch, outcome) in self.sent.iter().zip(&self.outcomes) {
            let offsets = Offsets::new(next, batch.head().count);
            let found = self.model.records.get(next.0 as usize..offsets.end.0 as usize).filter(|_| !has_gap);
            match (found, outcome) {
                (Some(found), _) if !found.iter().eq(batch.records()) => panic!("seed {seed}: not a prefix"),
                (Some(_), Ok(told)) => assert_eq!(*told, offsets, "seed {seed}"),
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

fn small(seed: u64) -> WriterOptions {
    let options = if seed.is_multiple_of(2) { WriterOptions::take_over() } else { WriterOptions::shared() };
    options.entries_in_flight(1 + seed as usize % 5).buffer_bytes(2000).entry_bytes(40)
}

#[test]
fn every_send_is_in_the_log_once_whatever_is_lost_or_overtaken() {
    for seed in 0..300 {
        let mut world = World::new(seed, small(seed));
        (0..400).for_each(|_| world.step());
        world.writer.close();
        world.drain();
        assert!(world.model.sessions.is_empty() && !world.writer.is_closing(), "seed {seed}");
        world.check(seed);
        assert!(world.outcomes.iter().all(Result::is_ok), "seed {seed}: {:?}", world.writer.failure());
        assert_eq!(world.model.token, 1 - seed % 2, "a repeated take-over counts once");
    }
}

#[test]
fn the_log_is_a_prefix_and_no_outcome_lies_when_the_writer_ends() {
    let mut seen = Vec::new();
    for seed in 0..1000 {
        let mut world = World::new(seed, small(seed));
        for _ in 0..400 {
            world.step();
            match world.below(600) {
                0 => world.model.token += 1,
                1 => world.model.sealed = true,
                2..=5 => world.model.over_quota ^= true,
                6..=9 => world.model.sessions.clear(),
                10 => world.wait(),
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
fn sends_that_wait_travel_as_one_entry_and_a_conditional_one_alone() {
    let mut world = World::open(WriterOptions::take_over().entries_in_flight(1));
    (0..10).for_each(|_| world.send(2, None).unwrap());
    assert_eq!(world.appends, 1, "the first one waits for nothing");
    world.send(1, Some(20)).unwrap();
    (0..10).for_each(|_| world.send(1, None).unwrap());
    world.drain();
    world.check(0);
    assert_eq!((world.appends, world.writer.end().map(|at| at.offset)), (4, Some(Offset(31))));
}

#[test]
fn a_bad_or_surplus_send_is_refused_and_the_writer_goes_on() {
    let mut world = World::open(WriterOptions::shared().buffer_bytes(100));
    assert!(matches!(world.send(0, None), Err(Error::Refused(RequestError::Invalid { .. }))));
    world.send(50, None).unwrap();
    assert_eq!(world.send(1, None), Err(Error::Full));
    world.drain();
    world.send(1, None).unwrap();
    world.drain();
    assert_eq!(world.effects(), [Outcome::Done; 2]);
}

#[test]
fn a_session_that_expired_while_idle_is_replaced_without_a_take_over() {
    let mut world = World::open(WriterOptions::take_over());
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
fn a_writer_does_not_go_on_behind_records_that_a_recovery_has_lost() {
    for loses_session in [false, true] {
        let mut world = World::open(WriterOptions::shared());
        world.send(1, None).unwrap();
        world.drain();
        world.model.records.clear();
        world.model.era += 1;
        world.model.sessions.values_mut().for_each(Vec::clear);
        world.model.sessions.retain(|_, _| !loses_session);
        world.send(1, None).unwrap();
        world.drain();
        assert_eq!((world.effects(), world.model.end()), (vec![Outcome::Done, Outcome::NotDone], Offset(0)));
    }
}

/// Seed 520000013: the first send was unknown, and the second one succeeded.
#[test]
fn no_send_succeeds_behind_one_whose_answer_never_came() {
    let mut world = World::open(WriterOptions::shared());
    (0..2).for_each(|_| world.send(1, None).unwrap());
    let answers: Vec<_> = world.requests.drain(..).map(|(tag, it)| (tag, world.model.admit(&it))).collect();
    let (tag, answer) = answers[1].clone();
    world.writer.answer(tag.unwrap(), Ok(answer.unwrap()), world.now);
    world.wait();
    assert_eq!(world.effects(), [Outcome::Unknown; 2]);
}

#[test]
fn at_the_deadline_only_what_has_left_is_unknown() {
    let mut world = World::open(WriterOptions::shared().entries_in_flight(2));
    (0..3).for_each(|_| world.send(1, None).unwrap());
    world.wait();
    assert_eq!(world.effects(), [Outcome::Unknown, Outcome::Unknown, Outcome::NotDone]);
    assert_eq!(world.send(1, None).unwrap_err().outcome(), Outcome::NotDone);
    assert_eq!(world.writer.deadline(), None);
}

/// Eight writers with results of 32 KiB lost a third of them on a healthy node.
#[test]
fn the_window_follows_the_size_of_the_results() {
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
