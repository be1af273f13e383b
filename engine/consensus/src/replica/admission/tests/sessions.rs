//! Producers that come and go: closing, eviction and take-overs, at a single voter.

use super::*;

const HOUR_MS: u64 = 3_600_000;
const MAX: u128 = SESSIONS_MAX as u128;
const RANDOM: SessionTerms = SessionTerms::random(8);

/// A leader that commits each entry at once.
struct Partition {
    replica: Replica,
    clock: Clock,
}

impl Partition {
    fn new() -> Partition {
        Partition::start(RestoredState::new(), Clock::default())
    }

    fn start(restored: RestoredState, clock: Clock) -> Partition {
        let (mut replica, mut effects) = (Replica::new(config(), restored, clock), Effects::default());
        replica.tick(clock, &mut effects);
        let mut partition = Partition { replica, clock };
        partition.sync(effects);
        partition
    }

    fn sync(&mut self, mut effects: Effects) {
        while let Some(step) = core::mem::take(&mut effects.append).pop() {
            self.replica.durable(self.clock, step.ticket, &mut effects);
        }
    }

    /// Starts again from a checkpoint.
    fn restart(&mut self) {
        let mut bytes = Vec::new();
        self.replica.save(&mut bytes);
        *self = Partition::start(RestoredState::load(&bytes).unwrap(), self.clock);
    }

    fn ask(&mut self, proposal: Proposal) -> Result<Receipt, Refused> {
        let mut effects = Effects::default();
        let admitted = self.replica.propose(self.clock, proposal, &mut effects);
        self.sync(effects);
        admitted.map(|admitted| admitted.receipt())
    }

    fn open(&mut self, key: u128, terms: SessionTerms) -> Result<SessionId, Refused> {
        self.ask(Proposal::OpenSession { key: SessionKey(key), terms }).map(session_of)
    }

    /// Opens a session for each key without a search for room, which would take most of a test's time.
    fn fill(&mut self, keys: core::ops::Range<u128>, terms: SessionTerms, evicts: bool) {
        let mut effects = Effects::default();
        for key in keys {
            let evicts = evicts.then_some(SessionId(self.replica.log.last().index.0));
            let control = Control::Session { key: SessionKey(key), expiry_ms: HOUR_MS, terms, evicts };
            let entry: EntryMeta = self.replica.extend(self.clock, NewEntry::of(control));
            self.replica.order(LogOpKind::Make(Box::new(entry)), &mut effects);
        }
        self.sync(effects);
    }

    fn close(&mut self, key: u128, session: SessionId) {
        self.ask(Proposal::CloseSession { key: SessionKey(key), session }).unwrap();
    }

    fn take_over(&mut self, key: u128) -> Result<Receipt, Refused> {
        self.ask(Proposal::TakeOver { key: SessionKey(key), token: None, window: 8 })
    }

    /// Returns the record's offset. The token 0 is none.
    fn append(&mut self, session: SessionId, sequence: u64, token: u64) -> Result<u64, Refused> {
        let session = Some(SessionRef { session, sequence: Sequence(sequence) });
        let (batch, fence) = (BatchHead::ONE, (token > 0).then_some(Fence::writer(token)));
        let append =
            Proposal::Append { batch, session, fence, expect: None, record_bytes: 192, payload_crc: 0 };
        self.ask(append).map(|receipt| receipt.offset.0)
    }
}

fn session_of(opening: Receipt) -> SessionId {
    SessionId(opening.position.index.0)
}

#[test]
fn a_closed_session_takes_nothing_and_a_late_close_spares_its_successor() {
    let mut log = Partition::new();
    let first = log.open(7, SessionTerms::NAMED).unwrap();
    log.close(8, first);
    assert_eq!(log.append(first, 1, 0), Ok(0), "another key closes nothing");
    log.close(7, first);
    assert_eq!([1, 2].map(|sequence| log.append(first, sequence, 0)), [Err(Refused::SessionExpired); 2]);
    let second = log.open(7, SessionTerms::NAMED).unwrap();
    log.close(7, first);
    log.restart();
    assert_eq!((log.append(second, 1, 0), log.replica.log.sessions().len()), (Ok(1), 1));
}

/// Regression: the 4,097th short job was refused.
#[test]
fn a_full_table_evicts_the_longest_idle_session_but_no_named_one() {
    let mut log = Partition::new();
    let [named, busy, idle] = [(0, SessionTerms::NAMED), (1, RANDOM), (2, RANDOM)]
        .map(|(key, terms)| log.open(key, terms).unwrap());
    assert_eq!([named, busy, idle].map(|session| log.append(session, 1, 0)), [Ok(0), Ok(1), Ok(2)]);
    log.fill(3..MAX, RANDOM, false);
    log.append(busy, 2, 0).unwrap();
    let late = log.open(MAX, SessionTerms::NAMED).unwrap();
    for _ in 0..2 {
        let retries = [named, busy, idle].map(|session| log.append(session, 1, 0));
        assert_eq!(retries, [Ok(0), Ok(1), Err(Refused::SessionExpired)]);
        log.restart();
    }
    assert_eq!(log.replica.log.sessions().len(), SESSIONS_MAX);
    log.clock = clock(HOUR_MS - 1);
    assert_eq!(log.append(late, 1, 0), Ok(4), "sessions that can be evicted shorten nobody's life");
}

#[test]
fn an_evicted_key_of_unstated_origin_opens_nothing_until_its_expiry() {
    let (mut log, unstated) = (Partition::new(), SessionTerms::default());
    log.fill(0..MAX, unstated, false);
    log.open(MAX, unstated).unwrap();
    assert_eq!(log.open(0, unstated), Err(Refused::SessionExpired));
    log.fill(MAX + 1..2 * MAX, unstated, true);
    for _ in 0..2 {
        assert_eq!(log.open(0, SessionTerms::NAMED), Err(Refused::SessionExpired));
        assert!(
            matches!(log.open(2 * MAX, RANDOM), Err(Refused::SessionsFull { .. })),
            "no more keys can be retired"
        );
        log.restart();
    }
    log.clock = clock(HOUR_MS);
    assert!(log.open(0, unstated).is_ok());
}

#[test]
fn a_take_over_always_has_room_and_its_writer_is_never_evicted() {
    let mut log = Partition::new();
    let renewed = log.open(0, RANDOM).unwrap();
    log.fill(1..MAX, SessionTerms::NAMED, false);
    let writer = log.take_over(MAX).unwrap();
    log.append(renewed, 1, writer.token).unwrap();
    assert!(matches!(log.open(MAX + 1, RANDOM), Err(Refused::SessionsFull { .. })));
    assert_eq!(log.append(session_of(writer), 1, writer.token), Ok(1));
}

#[test]
fn a_take_over_ends_the_session_before_it_which_still_answers_retries() {
    let mut log = Partition::new();
    let old = session_of(log.take_over(1).unwrap());
    log.append(old, 1, 1).unwrap();
    log.take_over(2).unwrap();
    log.restart();
    assert_eq!(log.append(old, 1, 1), Ok(0));
    assert_eq!(log.append(old, 2, 1), Err(Refused::TokenTooOld { newest: 2 }));
    assert_eq!(log.append(old, 2, 2), Err(Refused::SessionExpired));
}

#[test]
fn a_repeated_take_over_wins_no_second_token_after_its_session_is_gone() {
    let mut log = Partition::new();
    let sessions = Vec::from_iter((0..100).map(|key| session_of(log.take_over(key).unwrap())));
    log.close(99, sessions[99]);
    let refused = Err(Refused::TokenTooOld { newest: 100 });
    for _ in 0..2 {
        assert_eq!([0, 99].map(|key| log.take_over(key)), [refused; 2], "superseded, and closed");
        log.restart();
    }
    assert!(log.replica.log.sessions().len() <= 16);
    log.clock = clock(HOUR_MS + 1);
    assert_eq!(log.take_over(98), refused, "expired");
}
