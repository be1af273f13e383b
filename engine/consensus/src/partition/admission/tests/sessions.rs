//! Tests of the session lifecycle on a single voter: closing, eviction and writer acquisition.

use super::*;

const HOUR_MS: u64 = 3_600_000;
/// The capacity of the session table, in the type of a session key.
const MAX: u128 = SESSIONS_MAX as u128;
/// The terms of a session that may be evicted, with a window of eight requests in flight.
const RANDOM_KEY_TERMS: SessionTerms = SessionTerms::random(8);

/// A leader that commits each entry immediately.
struct Partition {
    replica: Replica,
    clock: Clock,
}

impl Partition {
    fn new() -> Partition {
        Partition::start(RestoredState::new(), Clock::default())
    }

    fn start(restored: RestoredState, clock: Clock) -> Partition {
        let mut replica = Replica::new(config(), restored, clock);
        let mut effects = Effects::default();
        replica.tick(clock, &mut effects);
        let mut partition = Partition { replica, clock };
        partition.complete_writes(effects);
        partition
    }

    fn complete_writes(&mut self, mut effects: Effects) {
        while let Some(op) = core::mem::take(&mut effects.log_ops).pop() {
            self.replica.on_durable(self.clock, op.ticket, &mut effects);
        }
    }

    /// Restarts the replica from a checkpoint.
    fn restart(&mut self) {
        let mut bytes = Vec::new();
        self.replica.save(&mut bytes);
        *self = Partition::start(RestoredState::load(&bytes).unwrap(), self.clock);
    }

    fn request(&mut self, proposal: Proposal) -> Result<Receipt, Rejection> {
        let mut effects = Effects::default();
        let admitted = self.replica.propose(self.clock, proposal, &mut effects);
        self.complete_writes(effects);
        admitted.map(|admitted| admitted.receipt())
    }

    fn open(&mut self, key: u128, terms: SessionTerms) -> Result<SessionId, Rejection> {
        self.request(Proposal::OpenSession { key: SessionKey(key), terms }).map(session_of)
    }

    /// Opens a session for each key directly, bypassing the search for a free slot, which would take most of a test's
    /// time. With `evicts_previous`, each session evicts the session that the preceding entry opened.
    fn open_many(&mut self, keys: core::ops::Range<u128>, terms: SessionTerms, evicts_previous: bool) {
        let mut effects = Effects::default();
        for key in keys {
            let evicts = evicts_previous.then_some(SessionId(self.replica.log().last().index.0));
            let control = Control::Session { key: SessionKey(key), expiry_ms: HOUR_MS, terms, evicts };
            self.replica.append_control_entry(self.clock, control_entry(control), &mut effects);
        }
        self.complete_writes(effects);
    }

    fn close(&mut self, key: u128, session: SessionId) {
        self.request(Proposal::CloseSession { key: SessionKey(key), session }).unwrap();
    }

    fn acquire_writer(&mut self, key: u128) -> Result<Receipt, Rejection> {
        self.request(Proposal::AcquireWriter { key: SessionKey(key), token: None, window: 8 })
    }

    /// Appends a record and returns its offset. A `token` of 0 means no fencing token.
    fn append(&mut self, session: SessionId, sequence: u64, token: u64) -> Result<u64, Rejection> {
        let session = Some(SessionRef { session, sequence: Sequence(sequence) });
        let batch = BatchHead::ONE;
        let fence = (token > 0).then_some(Fence::writer(token));
        let append =
            Proposal::Append { batch, session, fence, expected_end: None, record_bytes: 192, payload_crc: 0 };
        self.request(append).map(|receipt| receipt.offset.0)
    }
}

fn session_of(receipt: Receipt) -> SessionId {
    SessionId(receipt.position.index.0)
}

#[test]
fn closed_session_rejects_appends_and_late_close_spares_successor() {
    let mut log = Partition::new();
    let first = log.open(7, SessionTerms::NAMED).unwrap();
    log.close(8, first);
    assert_eq!(log.append(first, 1, 0), Ok(0), "a close with another key has no effect");
    log.close(7, first);
    assert_eq!([1, 2].map(|sequence| log.append(first, sequence, 0)), [Err(Rejection::SessionExpired); 2]);
    let second = log.open(7, SessionTerms::NAMED).unwrap();
    log.close(7, first);
    log.restart();
    assert_eq!((log.append(second, 1, 0), log.replica.log().sessions().len()), (Ok(1), 1));
}

/// Regression: the session of the 4,097th short-lived job was rejected.
#[test]
fn full_table_evicts_longest_idle_unnamed_session() {
    let mut log = Partition::new();
    let [named, busy, idle] = [(0, SessionTerms::NAMED), (1, RANDOM_KEY_TERMS), (2, RANDOM_KEY_TERMS)]
        .map(|(key, terms)| log.open(key, terms).unwrap());
    assert_eq!([named, busy, idle].map(|session| log.append(session, 1, 0)), [Ok(0), Ok(1), Ok(2)]);
    log.open_many(3..MAX, RANDOM_KEY_TERMS, false);
    log.append(busy, 2, 0).unwrap();
    let newest = log.open(MAX, SessionTerms::NAMED).unwrap();
    for _ in 0..2 {
        let retries = [named, busy, idle].map(|session| log.append(session, 1, 0));
        assert_eq!(retries, [Ok(0), Ok(1), Err(Rejection::SessionExpired)]);
        log.restart();
    }
    assert_eq!(log.replica.log().sessions().len(), SESSIONS_MAX);
    log.clock = clock(HOUR_MS - 1);
    assert_eq!(log.append(newest, 1, 0), Ok(4), "evictable sessions do not make other sessions expire early");
}

/// The writer is acquired although the table is full. It then appends through an ordinary session, the only evictable
/// kind in the table, and that session must not be evicted either.
#[test]
fn writer_session_always_has_room_and_is_never_evicted() {
    let mut log = Partition::new();
    let writer_second_session = log.open(0, RANDOM_KEY_TERMS).unwrap();
    log.open_many(1..MAX, SessionTerms::NAMED, false);
    let writer = log.acquire_writer(MAX).unwrap();
    log.append(writer_second_session, 1, writer.token).unwrap();
    assert!(matches!(log.open(MAX + 1, RANDOM_KEY_TERMS), Err(Rejection::SessionsFull { .. })));
    assert_eq!(log.append(session_of(writer), 1, writer.token), Ok(1));
}

#[test]
fn fenced_writer_session_ends_but_still_deduplicates_retries() {
    let mut log = Partition::new();
    let fenced_session = session_of(log.acquire_writer(1).unwrap());
    log.append(fenced_session, 1, 1).unwrap();
    log.acquire_writer(2).unwrap();
    log.restart();
    assert_eq!(log.append(fenced_session, 1, 1), Ok(0));
    assert_eq!(log.append(fenced_session, 2, 1), Err(Rejection::TokenTooOld { newest: 2 }));
    assert_eq!(log.append(fenced_session, 2, 2), Err(Rejection::SessionExpired));
}

#[test]
fn retried_writer_acquisition_gets_no_token_after_session_ends() {
    let mut log = Partition::new();
    let sessions = Vec::from_iter((0..100).map(|key| session_of(log.acquire_writer(key).unwrap())));
    log.close(99, sessions[99]);
    let rejected = Err(Rejection::TokenTooOld { newest: 100 });
    for _ in 0..2 {
        assert_eq!(
            [0, 99].map(|key| log.acquire_writer(key)),
            [rejected; 2],
            "session 0 is superseded, and session 99 is closed"
        );
        log.restart();
    }
    assert!(
        log.replica.log().sessions().len() <= 16,
        "only the sessions of the newest acquisitions are retained"
    );
    log.clock = clock(HOUR_MS + 1);
    assert_eq!(log.acquire_writer(98), rejected, "session 98 has expired");
}
