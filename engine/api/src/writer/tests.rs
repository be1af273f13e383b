//! Tests of the writer against a model of a partition, over a network that loses, delays and reorders messages.
//!
//! The writer appends within a session, so sequence numbers let the partition detect retries and gaps. An exclusive
//! writer also *acquires* the partition, which raises the fencing token.

use super::{Joining, SendOutcome, WriterOptions, WriterProtocol, records_of};
use crate::Error;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_protocol::{
    Appended, Batch, InvalidReason, NoResultReason, Operation, Outcome, RecordResults, Reply, Request,
    RequestError, Response, Write, WriterAcquired,
};
use tidelog_types::{
    Fence, Generation, Index, Monotonic, Offset, Offsets, PartitionId, Position, Sequence, SessionId,
    SessionKey,
};

/// A partition, reduced to its records and the rules by which its leader accepts or rejects requests.
#[derive(Default)]
struct PartitionModel {
    records: Vec<Bytes>,
    /// The checksum and the offsets of each sequence number of each session.
    sessions: BTreeMap<SessionId, Vec<(u32, Offsets)>>,
    /// The session that each key has opened, and the fencing token at that time.
    sessions_by_key: BTreeMap<SessionKey, (SessionId, u64)>,
    /// The newest fencing token, or 0 if no writer has acquired the partition.
    token: u64,
    /// Advances whenever the log may have lost its tail. Responses carry it as part of the generation.
    recovery_epoch: u64,
    /// Whether the partition is closed to further appends.
    sealed: bool,
    over_quota: bool,
    /// If there is a state machine, the size to which it pads each record to form its result.
    result_bytes: Option<usize>,
}

impl PartitionModel {
    fn end(&self) -> Offset {
        Offset(self.records.len() as u64)
    }

    fn position(&self) -> Position {
        Position::new(Index(1), Generation(1 + self.recovery_epoch * Generation::PER_RECOVERY_EPOCH))
    }

    fn results(&self, batch: &Batch) -> RecordResults {
        let Some(result_bytes) = self.result_bytes else {
            return RecordResults::missing(NoResultReason::NoStateMachine);
        };
        let padded = |record: &[u8]| [record, &vec![0; result_bytes.saturating_sub(record.len())]].concat();
        Vec::from_iter(batch.records().map(padded)).iter().map(|result| Ok(&result[..])).collect()
    }

    /// Opens a session, or finds the one that `key` has already opened. Returns it with its fencing token.
    fn open_session(&mut self, key: SessionKey, acquires_writer: bool) -> (SessionId, u64) {
        let session = SessionId(self.sessions_by_key.len() as u64 + 1);
        *self.sessions_by_key.entry(key).or_insert_with(|| {
            self.sessions.insert(session, Vec::new());
            self.token += u64::from(acquires_writer);
            (session, self.token)
        })
    }

    /// Handles a request as the leader would.
    fn admit(&mut self, request: &Request) -> Response {
        let end = self.end();
        let position = self.position();
        let (session_ref, conditions, batch, crc) = match request {
            Request::Write(Write::OpenSession { key, .. }) => {
                let acquires_writer = false;
                let (session, _) = self.open_session(*key, acquires_writer);
                return Ok(Reply::SessionOpened { session, position });
            }
            Request::Write(Write::Operate { operation: Operation::AcquireWriter { key, .. }, .. }) => {
                let acquires_writer = true;
                let (session, token) = self.open_session(*key, acquires_writer);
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
                let (opened_session, _) = self.sessions_by_key[key];
                assert_eq!(opened_session, *session);
                self.sessions.remove(session);
                return Ok(Reply::Bounds(Default::default()));
            }
            Request::Write(Write::Append { session: Some(session_ref), conditions, batch, .. }) => {
                (session_ref, conditions.unwrap_or_default(), batch, tidelog_types::checksum(batch.payload()))
            }
            other => panic!("unexpected request: {other:?}"),
        };
        let results = self.results(batch);
        let history = self.sessions.get_mut(&session_ref.session).ok_or(RequestError::SessionExpired)?;
        if let Some(&(first_crc, offsets)) = history.get(session_ref.sequence.0 as usize - 1) {
            assert_eq!(crc, first_crc, "a retry must carry the same entry");
            return Ok(Reply::Appended { offsets, position, results });
        }
        let expected = Sequence(history.len() as u64 + 1);
        match conditions.expected {
            _ if session_ref.sequence != expected => Err(RequestError::SequenceGap { expected }),
            _ if self.sealed => Err(RequestError::Sealed { end }),
            _ if self.token > 0 && conditions.fence != Some(Fence::writer(self.token)) => {
                Err(RequestError::TokenTooOld { newest: self.token })
            }
            Some(expected_end) if expected_end.offset != end => Err(RequestError::Mismatch { end }),
            _ if self.over_quota => Err(RequestError::QuotaExceeded { bytes: 1, limit: 1 }),
            _ => {
                let offsets = Offsets::new(end, batch.head().count);
                history.push((crc, offsets));
                self.records.extend(batch.records().map(Bytes::copy_from_slice));
                Ok(Reply::Appended { offsets, position, results })
            }
        }
    }
}

/// A writer, the model of its partition, and the network between them.
struct World {
    model: PartitionModel,
    writer: WriterProtocol,
    now: Monotonic,
    rng_state: u64,
    /// Requests in transit. A request without a tag was abandoned by its sender, but may still arrive.
    requests: Vec<(Option<u64>, Request)>,
    /// Responses in transit, each with the tag of its request.
    responses: Vec<(u64, Result<Reply, Error>)>,
    sent_batches: Vec<Batch>,
    outcomes: Vec<Result<Offsets, Error>>,
    /// Whether the last send has joined a group.
    has_group: bool,
    append_request_count: usize,
}

impl World {
    fn new(seed: u64, options: WriterOptions) -> World {
        let writer = WriterProtocol::new(PartitionId(0), SessionKey(7), options, Monotonic(0));
        let model = PartitionModel::default();
        let now = Monotonic(0);
        let rng_state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
        let (requests, responses, sent_batches, outcomes) = Default::default();
        World {
            model,
            writer,
            now,
            rng_state,
            requests,
            responses,
            sent_batches,
            outcomes,
            has_group: false,
            append_request_count: 0,
        }
    }

    /// Returns a world whose writer has already opened its session.
    fn open(options: WriterOptions) -> World {
        let mut world = World::new(0, options);
        world.poll_writer();
        world.drain();
        assert!(world.writer.is_open());
        world
    }

    /// Returns a pseudo-random number below `bound` (xorshift).
    fn random_below(&mut self, bound: usize) -> usize {
        self.rng_state ^= self.rng_state << 13;
        self.rng_state ^= self.rng_state >> 7;
        self.rng_state ^= self.rng_state << 17;
        (self.rng_state >> 16) as usize % bound
    }

    /// Sends a batch of unique records. With `expected_end`, it may only be appended at that offset.
    fn send(&mut self, record_count: usize, expected_end: Option<u64>) -> Result<(), Error> {
        let batch =
            Batch::from_iter((0..record_count).map(|record| format!("{}.{record}", self.sent_batches.len())));
        let joining = if self.has_group { Joining::LastGroup } else { Joining::NewGroup };
        let may_join = expected_end.is_none() && self.writer.has_space(0, batch.payload().len());
        if may_join && self.writer.try_pack(records_of(&batch), 0, joining) {
            self.has_group = true;
        } else {
            self.writer.send(batch.clone(), expected_end.map(|end| Offset(end).into()), 0, self.now)?;
            self.has_group = false;
        }
        self.sent_batches.push(batch);
        self.poll_writer();
        Ok(())
    }

    /// Puts the writer's due requests on the network, and collects the outcomes that it has reported.
    fn poll_writer(&mut self) {
        while let Some((tag, request)) = self.writer.next_request(self.now) {
            self.append_request_count += usize::from(matches!(request, Request::Write(Write::Append { .. })));
            self.requests.push((Some(tag), request));
        }
        while let Some(SendOutcome { records, mut outcome }) = self.writer.next_outcome() {
            let first_send = self.outcomes.len();
            let send_count = records as usize / self.sent_batches[first_send].len();
            for batch in &self.sent_batches[first_send..][..send_count] {
                let Ok(rest) = &mut outcome else {
                    self.outcomes.push(Err(outcome.clone().unwrap_err()));
                    continue;
                };
                let offsets = Offsets::new(rest.offsets.start, batch.head().count);
                let mut results = rest.record_results().clone();
                assert_eq!(results.take_first(offsets.len()), self.model.results(batch));
                *rest = Appended::new(Offsets { start: offsets.end, ..rest.offsets }, rest.position, results);
                self.outcomes.push(Ok(offsets));
            }
        }
    }

    fn deliver_request(&mut self, index: usize) {
        let (tag, request) = self.requests.remove(index);
        let response = self.model.admit(&request).map_err(Error::from);
        self.responses.extend(tag.map(|tag| (tag, response)));
    }

    /// Makes a request fail at its sender. The request may still reach the partition, unless `error` guarantees that it
    /// had no effect.
    fn fail_request(&mut self, index: usize, error: RequestError) {
        let (tag, _) = &mut self.requests[index];
        let Some(tag) = tag.take() else { return };
        if error.outcome() == Outcome::NotDone {
            self.requests.remove(index);
        }
        self.responses.push((tag, Err(error.into())));
    }

    fn deliver_response(&mut self, index: usize) {
        let (tag, response) = self.responses.remove(index);
        self.writer.on_response(tag, response, self.now);
        self.poll_writer();
    }

    /// Advances the clock to the writer's next retry or timeout.
    fn advance_to_deadline(&mut self) {
        self.now = self.writer.deadline().unwrap_or(self.now);
        self.poll_writer();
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
        let request_index = self.random_below(self.requests.len() + 1);
        let response_index = self.random_below(self.responses.len() + 1);
        let has_request = request_index < self.requests.len();
        let has_response = response_index < self.responses.len();
        // The width of each range is the weight of its action.
        match self.random_below(40) {
            0..=9 => drop({
                let record_count = 1 + self.random_below(3);
                self.send(record_count, None)
            }),
            10..=17 if has_request => self.deliver_request(0),
            18..=20 if has_request => self.deliver_request(request_index),
            21..=31 if has_response => self.deliver_response(response_index),
            32 if has_request => self.fail_request(request_index, RequestError::busy(Duration::ZERO)),
            33 if has_request => {
                self.fail_request(request_index, RequestError::NotLeader { hint: None, address: None })
            }
            // A response is lost, so the sender learns only that the outcome is unknown.
            34 if has_response => self.responses[response_index].1 = Err(RequestError::Unknown.into()),
            // A failover: no request in flight gets a response.
            35 => (0..self.requests.len()).for_each(|index| self.fail_request(index, RequestError::Unknown)),
            36..=39 => {
                self.now = self.now.after(Duration::from_millis(50));
                self.poll_writer();
            }
            _ => {}
        }
    }

    /// Checks that the log is a prefix of the sent batches, and that every reported outcome is correct.
    fn check(&self, seed: u64) {
        assert_eq!(self.outcomes.len(), self.sent_batches.len(), "seed {seed}");
        let mut next_offset = Offset(0);
        let mut has_gap = false;
        for (batch, outcome) in self.sent_batches.iter().zip(&self.outcomes) {
            let offsets = Offsets::new(next_offset, batch.head().count);
            let log_records =
                self.model.records.get(next_offset.0 as usize..offsets.end.0 as usize).filter(|_| !has_gap);
            match (log_records, outcome) {
                (Some(log_records), _) if !log_records.iter().eq(batch.records()) => {
                    panic!("seed {seed}: the log is not a prefix of the sent batches")
                }
                (Some(_), Ok(reported)) => assert_eq!(*reported, offsets, "seed {seed}"),
                (Some(_), Err(error)) => {
                    assert_eq!(error.outcome(), Outcome::Unknown, "seed {seed}: {error}")
                }
                (None, _) => assert!(outcome.is_err(), "seed {seed}: an acknowledged send is lost"),
            }
            (next_offset, has_gap) =
                if log_records.is_some() { (offsets.end, false) } else { (next_offset, true) };
        }
        assert_eq!(next_offset, self.model.end(), "seed {seed}: the log has more than was sent");
        assert!(self.outcomes.is_sorted_by_key(Result::is_err), "seed {seed}: a success follows a failure");
    }

    /// For each send: whether it was appended (`Done`), was not appended (`NotDone`), or may have been (`Unknown`).
    fn outcome_kinds(&self) -> Vec<Outcome> {
        self.outcomes
            .iter()
            .map(|outcome| outcome.as_ref().map_or_else(Error::outcome, |_| Outcome::Done))
            .collect()
    }
}

/// The state machines of the random tests: none, one with small results, and one whose results limit an entry to three
/// records.
const RESULT_BYTES: [Option<usize>; 3] = [None, Some(0), Some(10 << 10)];

/// Options with limits so small that the tests reach them. Even seeds get an exclusive writer, odd seeds a shared one.
fn small_options(seed: u64) -> WriterOptions {
    let options = if seed.is_multiple_of(2) { WriterOptions::exclusive() } else { WriterOptions::shared() };
    options.entries_in_flight(1 + seed as usize % 5).buffer_bytes(2000).entry_bytes(40)
}

#[test]
fn sends_are_appended_exactly_once_despite_loss_and_reordering() {
    for seed in 0..300 {
        let mut world = World::new(seed, small_options(seed));
        world.model.result_bytes = RESULT_BYTES[seed as usize % RESULT_BYTES.len()];
        (0..400).for_each(|_| world.step());
        world.writer.close();
        world.drain();
        assert!(world.model.sessions.is_empty() && !world.writer.is_closing(), "seed {seed}");
        world.check(seed);
        assert!(world.outcomes.iter().all(Result::is_ok), "seed {seed}: {:?}", world.writer.failure());
        // An exclusive writer (even seed) raises the fencing token exactly once, and a shared writer never does.
        assert_eq!(world.model.token, 1 - seed % 2, "a retried acquisition counts once");
    }
}

#[test]
fn terminated_writer_leaves_prefix_and_reports_correct_outcomes() {
    let mut observed_kinds = Vec::new();
    for seed in 0..1000 {
        let mut world = World::new(seed, small_options(seed));
        world.model.result_bytes = RESULT_BYTES[seed as usize % RESULT_BYTES.len()];
        for _ in 0..400 {
            world.step();
            // Rare events that can terminate the writer: another writer fences it, the partition is sealed or exceeds
            // its quota, the sessions expire, or the writer times out.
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
        observed_kinds.extend(world.outcome_kinds());
    }
    // The seeds must cover all three kinds of outcome.
    assert!(
        [Outcome::Done, Outcome::NotDone, Outcome::Unknown].iter().all(|kind| observed_kinds.contains(kind))
    );
}

#[test]
fn queued_sends_are_packed_except_conditional_sends() {
    let mut world = World::open(WriterOptions::exclusive().entries_in_flight(1));
    (0..10).for_each(|_| world.send(2, None).unwrap());
    assert_eq!(world.append_request_count, 1, "the first send goes out immediately");
    world.send(1, Some(20)).unwrap();
    (0..10).for_each(|_| world.send(1, None).unwrap());
    world.drain();
    world.check(0); // the seed that `World::open` uses
    // Four entries: the first send, the next nine sends, the conditional send, and the last ten sends.
    assert_eq!(world.append_request_count, 4);
    assert_eq!(world.writer.end().map(|end| end.offset), Some(Offset(31)));
}

#[test]
fn invalid_or_excess_send_does_not_terminate_writer() {
    let mut world = World::open(WriterOptions::shared().buffer_bytes(100));
    // An empty batch is invalid.
    assert!(matches!(world.send(0, None), Err(Error::Rejected(RequestError::Invalid { .. }))));
    // An empty buffer accepts a send of any size, and this send fills it.
    world.send(50, None).unwrap();
    assert_eq!(world.send(1, None), Err(Error::Full));
    world.drain();
    world.send(1, None).unwrap();
    world.drain();
    assert_eq!(world.outcome_kinds(), [Outcome::Done; 2]);
}

#[test]
fn expired_idle_session_is_replaced_without_reacquiring() {
    let mut world = World::open(WriterOptions::exclusive());
    // The session expires, and the send succeeds in a new one.
    world.model.sessions.clear();
    world.send(1, None).unwrap();
    world.drain();
    // The session expires again, and another writer acquires the partition. The new session must not undo that fencing.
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
        // The log loses the acknowledged record. Appending the next record would leave a gap, so it must fail.
        world.model.records.clear();
        world.model.recovery_epoch += 1;
        world.model.sessions.values_mut().for_each(Vec::clear);
        world.model.sessions.retain(|_, _| !loses_session);
        world.send(1, None).unwrap();
        world.drain();
        assert_eq!(
            (world.outcome_kinds(), world.model.end()),
            (vec![Outcome::Done, Outcome::NotDone], Offset(0))
        );
    }
}

/// Regression test for seed 520000013: the outcome of the first send was unknown, yet the second send succeeded.
#[test]
fn no_send_succeeds_after_send_without_response() {
    let mut world = World::open(WriterOptions::shared());
    (0..2).for_each(|_| world.send(1, None).unwrap());
    // Both sends are appended, but only the second response arrives before the writer times out.
    let responses: Vec<_> =
        world.requests.drain(..).map(|(tag, request)| (tag, world.model.admit(&request))).collect();
    let (tag, response) = responses[1].clone();
    world.writer.on_response(tag.unwrap(), Ok(response.unwrap()), world.now);
    world.advance_to_deadline();
    assert_eq!(world.outcome_kinds(), [Outcome::Unknown; 2]);
}

#[test]
fn timeout_reports_unknown_only_for_transmitted_sends() {
    let mut world = World::open(WriterOptions::shared().entries_in_flight(2));
    // The network delivers nothing, so the third send is still queued when the writer times out.
    (0..3).for_each(|_| world.send(1, None).unwrap());
    world.advance_to_deadline();
    assert_eq!(world.outcome_kinds(), [Outcome::Unknown, Outcome::Unknown, Outcome::NotDone]);
    assert_eq!(world.send(1, None).unwrap_err().outcome(), Outcome::NotDone);
    assert_eq!(world.writer.deadline(), None);
}

/// Regression test: eight writers with results of 32 KiB lost a third of their results on a healthy node.
#[test]
fn window_adapts_to_result_size() {
    // With small results, all 40 sends go out at once. Of 32 KiB results, only 4 fit the limit of 128 KiB in flight.
    for (result_bytes, expected_in_flight) in [(8, 40), (32 << 10, 4)] {
        let mut world = World::open(WriterOptions::shared().entries_in_flight(64));
        world.model.result_bytes = Some(result_bytes);
        // The first send shows the writer how large the results are.
        world.send(1, None).unwrap();
        world.drain();
        (0..40).for_each(|_| world.send(1, None).unwrap());
        assert_eq!(world.requests.len(), expected_in_flight);
        world.drain();
        assert_eq!(world.outcome_kinds(), [Outcome::Done; 41]);
    }
}

#[test]
fn commands_are_packed_once_the_state_machine_has_kept_up() {
    let mut world = World::open(WriterOptions::shared().entries_in_flight(1));
    world.model.result_bytes = Some(8);
    (0..1023).for_each(|_| world.send(1, None).unwrap());
    world.drain();
    world.check(0);
    assert_eq!(world.append_request_count, 10, "each entry has twice the records of the one before");
}

/// Sends 4 KiB records as fast as the writer accepts them, over a link with this round trip and bandwidth. Returns the
/// share of the link that the second half used, in percent, and the longest time that one of its appends took.
fn saturate(world: &mut World, round_trip_ms: u64, bytes_per_second: u64) -> (u128, Duration) {
    const RECORDS: usize = 2000;
    let record = Bytes::from(vec![0; 4 << 10]);
    let mut sent_records = 0;
    let mut link_free_at = world.now;
    let mut half_way = None;
    let mut latency_max = Duration::ZERO;
    // The requests in transit, each with the times of its send and of its response.
    let mut in_transit = std::collections::VecDeque::new();
    while world.outcomes.len() < RECORDS {
        while sent_records < RECORDS && world.writer.send(record.clone().into(), None, 0, world.now).is_ok() {
            world.sent_batches.push(record.clone().into());
            sent_records += 1;
        }
        world.poll_writer();
        for (tag, request) in world.requests.drain(..) {
            let transfer_ns = request.written_bytes() as u64 * 1_000_000_000 / bytes_per_second;
            link_free_at = link_free_at.max(world.now).after(Duration::from_nanos(transfer_ns));
            in_transit.push_back((
                world.now,
                link_free_at.after(Duration::from_millis(round_trip_ms)),
                tag,
                request,
            ));
        }
        let (sent_at, now, tag, request) = in_transit.pop_front().unwrap();
        world.now = now;
        world.writer.on_response(tag.unwrap(), world.model.admit(&request).map_err(Error::from), now);
        world.poll_writer();
        if world.outcomes.len() >= RECORDS / 2 {
            half_way.get_or_insert((now, world.outcomes.len()));
            latency_max = latency_max.max(now.since(sent_at));
        }
    }
    assert!(world.outcomes.iter().all(Result::is_ok) && world.model.records.len() == RECORDS);
    let (began, records_before) = half_way.unwrap();
    let bytes = ((RECORDS - records_before) * record.len()) as u128;
    (bytes * 100_000_000 / u128::from(bytes_per_second) / world.now.since(began).as_micros(), latency_max)
}

#[test]
fn far_writer_widens_its_session_and_fills_link() {
    // The entries have 1/16 of the default size, and the link carries 1/16 of 64 MiB/s.
    let options = WriterOptions::exclusive().entry_bytes(17 << 10).buffer_bytes(1 << 20);
    for (options, round_trip_ms, sessions, fills_link) in
        [(options, 80, 2, true), (options, 0, 1, true), (options.entries_in_flight(8), 80, 1, false)]
    {
        let mut world = World::open(options);
        let (percent, _) = saturate(&mut world, round_trip_ms, 4 << 20);
        assert_eq!((world.model.sessions_by_key.len(), percent >= 90), (sessions, fills_link), "{percent}%");
        assert_eq!(world.model.token, 1);
    }
}

#[test]
fn writer_on_narrow_link_keeps_its_queue_short() {
    // Eight full entries would take 8 s, which is more than a client's timeout.
    let (percent, latency_max) = saturate(&mut World::open(WriterOptions::shared()), 20, 256 << 10);
    assert!(percent >= 90 && latency_max < Duration::from_millis(2500), "{percent}%, {latency_max:?}");
}

#[test]
fn successor_closes_the_stale_session_so_that_a_delayed_append_cannot_follow_its_own() {
    let mut world = World::open(WriterOptions::shared());
    world.send(1, None).unwrap();
    let (_, delayed_append) = world.requests.remove(0);
    world.advance_to_deadline();
    assert_eq!(world.outcome_kinds(), [Outcome::Unknown]);

    let successor = WriterProtocol::new(PartitionId(0), SessionKey(8), WriterOptions::shared(), world.now);
    world.writer = successor.succeeding(world.writer.unclosed_session());
    world.send(1, None).unwrap();
    world.fail_request(0, RequestError::busy(Duration::ZERO));
    world.drain();
    assert_eq!(world.outcome_kinds(), [Outcome::Unknown, Outcome::Done]);
    assert_eq!(world.model.admit(&delayed_append), Err(RequestError::SessionExpired));
}

#[test]
fn rejection_of_a_new_version_fails_only_its_own_commands() {
    let mut world = World::open(WriterOptions::shared());
    for (record, version) in [("old", 1), ("new", 2), ("old again", 1)] {
        world.writer.send(record.into(), None, version, world.now).unwrap();
        world.sent_batches.push(record.into());
        world.poll_writer();
    }
    world.deliver_request(0);
    world.deliver_response(0);
    assert_eq!(world.requests.len(), 1, "nothing is sent after the new command");
    world.fail_request(0, RequestError::invalid(InvalidReason::NewerVersion, "a node is outdated"));
    world.drain();
    assert_eq!(world.outcome_kinds(), [Outcome::Done, Outcome::NotDone, Outcome::Done]);
    assert_eq!(world.model.records, ["old", "old again"]);
}
