//! A reference model of the client sessions, written from `docs/internals/design/clients.md` and `kafka.md`.
//!
//! The model forgets nothing. Where a replica may have pruned its session table, the model tolerates both responses.

use super::rules::{AllowedResponses, Leader};
use std::collections::BTreeMap;
use tidelog_consensus::{Receipt, Rejection};
use tidelog_types::{
    BatchHead, Control, EntryMeta, Index, KeyKind, Offset, Position, PrincipalId, ProducerSequence,
    ReplicatedMs, Sequence, SessionId, SessionKey, SessionRef, SessionTerms,
};

/// The number of a session's newest requests whose retries always get the original response.
const RESPONSES_GUARANTEED: usize = 5;
/// The number of writer acquisitions whose sessions still respond to retries.
const ACQUISITIONS_RETAINED: usize = 16;
/// How long an acquisition is remembered after its session has expired.
const ACQUISITION_RETENTION_MS: u64 = 60 * 60_000;
/// How long the session of an idle Kafka producer is safe from eviction.
const PRODUCER_RETENTION_MS: u64 = 15 * 60_000;
/// A running replica drops no ended session before it has seen this many sessions.
const SWEEP_SESSIONS_MIN: usize = 64;

/// An append of a session.
#[derive(Clone, Debug)]
struct Request {
    /// The payload's checksum or, for a Kafka producer, the sequence number of the first record.
    tag: u32,
    receipt: Receipt,
}

#[derive(Clone, Debug)]
struct Session {
    key: SessionKey,
    terms: SessionTerms,
    /// The response to the request that opened the session. It has a token if that was a writer acquisition.
    receipt: Receipt,
    expiry_ms: u64,
    last_used: ReplicatedMs,
    /// Whether the session was closed or evicted.
    is_ended: bool,
    /// Whether the session replaced that of its Kafka producer's earlier epoch.
    replaces_epoch: bool,
    requests: Vec<Request>,
}

impl Session {
    fn id(&self) -> SessionId {
        SessionId(self.receipt.position.index.0)
    }

    fn is_acquisition(&self) -> bool {
        self.receipt.token > 0
    }

    fn expires_at_ms(&self) -> u64 {
        if self.expiry_ms == 0 { u64::MAX } else { self.last_used.0 + self.expiry_ms }
    }

    fn is_open(&self, now: ReplicatedMs) -> bool {
        !self.is_ended && now.0 < self.expires_at_ms()
    }

    /// The last entry that opened or used the session.
    fn last_index(&self) -> Index {
        self.requests.last().map_or(self.receipt, |request| request.receipt).position.index
    }

    /// Whether this is a session of the Kafka producer that has `key`, in any of its epochs.
    fn has_producer(&self, key: SessionKey) -> bool {
        self.terms.key == KeyKind::Producer && self.key.0 >> u16::BITS == key.0 >> u16::BITS
    }

    fn is_evictable(&self, now: ReplicatedMs) -> bool {
        match self.terms.key {
            KeyKind::Named => false,
            KeyKind::Random => true,
            KeyKind::Producer => now.0 >= self.last_used.0 + PRODUCER_RETENTION_MS,
        }
    }

    /// Whether the response to the request in this slot of `requests` may be forgotten.
    fn may_forget(&self, slot: usize) -> bool {
        let window = if self.terms.window == 0 { usize::MAX } else { self.terms.window.into() };
        self.requests.len() - slot > window.min(RESPONSES_GUARANTEED)
    }
}

/// All sessions that a log has ever opened.
#[derive(Clone, Debug, Default)]
pub(super) struct SessionModel {
    sessions: BTreeMap<SessionId, Session>,
    /// The session through which the exclusive writer has made its newest append.
    writer_session: Option<SessionId>,
}

impl SessionModel {
    /// Advances the model past the log's next entry. `has_writer` says whether the log has an exclusive writer.
    pub(super) fn apply(&mut self, entry: &EntryMeta, has_writer: bool) {
        let receipt =
            Receipt { position: entry.position, offset: entry.offset, count: entry.batch.count, token: 0 };
        match entry.control {
            Control::Session { key, expiry_ms, terms, evicts } => {
                let evicted = evicts.and_then(|id| self.end(id));
                let replaces_epoch = evicted.is_some_and(|evicted| evicted.has_producer(key));
                let receipt = Receipt { offset: Offset::ZERO, ..receipt };
                self.open(entry, key, terms, expiry_ms, receipt).replaces_epoch = replaces_epoch;
            }
            Control::AcquireWriter { key, expiry_ms, token, window } => {
                self.open(entry, key, SessionTerms::random(window), expiry_ms, Receipt { token, ..receipt });
                self.writer_session = None;
            }
            Control::SessionClose(id) => _ = self.end(id),
            _ => {}
        }
        if let Some(session) = entry.session.and_then(|request| self.sessions.get_mut(&request.session)) {
            let is_kafka = entry.batch.format == BatchHead::KAFKA;
            let tag = if is_kafka { entry.producer_sequence } else { entry.payload_crc };
            session.requests.push(Request { tag, receipt });
            session.last_used = entry.timestamp;
            self.writer_session = has_writer.then(|| session.id());
        }
    }

    fn open(
        &mut self,
        entry: &EntryMeta,
        key: SessionKey,
        terms: SessionTerms,
        expiry_ms: u64,
        receipt: Receipt,
    ) -> &mut Session {
        self.sessions.entry(SessionId(entry.position.index.0)).or_insert(Session {
            key,
            terms,
            receipt,
            expiry_ms,
            last_used: entry.timestamp,
            is_ended: false,
            replaces_epoch: false,
            requests: Vec::new(),
        })
    }

    fn end(&mut self, id: SessionId) -> Option<&Session> {
        let session = self.sessions.get_mut(&id)?;
        session.is_ended = true;
        Some(session)
    }

    fn open_sessions(&self, now: ReplicatedMs) -> impl Iterator<Item = &Session> + Clone {
        self.sessions.values().filter(move |session| session.is_open(now))
    }

    /// Returns the next request of each session that every replica must still have at `time`.
    pub(super) fn next_requests(&self, time: ReplicatedMs) -> impl Iterator<Item = SessionRef> {
        let retained = self.open_sessions(time).filter(|session| !self.may_be_dropped(session));
        retained.map(|session| SessionRef {
            session: session.id(),
            sequence: Sequence(session.requests.len() as u64 + 1),
        })
    }

    /// Whether so many acquisitions have followed that of `session` that a replica may have dropped it.
    fn may_be_dropped(&self, session: &Session) -> bool {
        let acquisitions = self.sessions.range(session.id()..).filter(|(_, later)| later.is_acquisition());
        session.is_acquisition() && acquisitions.count() > ACQUISITIONS_RETAINED
    }

    /// Judges the use of a key to open a session or to acquire the writer. Returns the session that has the key. The
    /// key of an acquisition that is still remembered opens no second session, and gets the rejection `retired`
    /// instead.
    fn judge_key(
        &self,
        key: SessionKey,
        retired: Rejection,
        now: ReplicatedMs,
        responses: &mut AllowedResponses,
    ) -> Option<&Session> {
        let session = self.sessions.values().rfind(|session| session.key == key)?;
        if session.is_open(now) {
            responses.tolerate_if(self.may_be_dropped(session), retired);
            responses.original = Some(session.receipt);
            return Some(session);
        }
        let is_remembered = now.0 < session.expires_at_ms().saturating_add(ACQUISITION_RETENTION_MS);
        responses.reject_if(session.is_acquisition() && is_remembered, retired);
        None
    }

    /// Judges the key of a writer acquisition. `newest` is the token of the current writer.
    pub(super) fn judge_acquisition(
        &self,
        key: SessionKey,
        newest: u64,
        leader: &Leader,
        responses: &mut AllowedResponses,
    ) {
        let holder = self.judge_key(key, Rejection::TokenTooOld { newest }, leader.now, responses);
        responses.reject_if(holder.is_some_and(|session| !session.is_acquisition()), Rejection::KeyInUse);
    }

    /// Judges a request to open a session. Returns the sessions of which the new one must evict one, where `None`
    /// stands for no eviction.
    pub(super) fn judge_opening(
        &self,
        key: SessionKey,
        terms: SessionTerms,
        has_writer: bool,
        leader: &Leader,
        responses: &mut AllowedResponses,
    ) -> [Option<SessionId>; 2] {
        if self.judge_key(key, Rejection::SessionExpired, leader.now, responses).is_some() {
            return [None; 2];
        }
        let open = self.open_sessions(leader.now);
        if let Some(other_epoch) = open.clone().find(|session| session.has_producer(key))
            && terms.key == KeyKind::Producer
        {
            let newest = u64::from(other_epoch.key.0 as u16);
            responses.reject_if(other_epoch.key > key, Rejection::TokenTooOld { newest });
            return [Some(other_epoch.id()); 2];
        }
        let with_slot = open.clone().filter(|session| !session.is_acquisition());
        let is_own =
            |session: &&Session| PrincipalId::of_session(session.key) == PrincipalId::of_session(key);
        let has_full_share = leader.limits_session_share
            && with_slot.clone().filter(is_own).count() >= leader.sessions_max / 2;
        if !has_full_share && with_slot.clone().count() < leader.sessions_max {
            return [None; 2];
        }
        let longest_idle_except = |spared: Option<SessionId>| {
            let candidates = with_slot.clone().filter(|session| {
                session.is_evictable(leader.now)
                    && Some(session.id()) != spared
                    && (!has_full_share || is_own(session))
            });
            candidates.min_by_key(|session| session.last_index()).map(Session::id)
        };
        // A leader may also take the session with the newest request for that of the writer.
        let newest_user =
            open.filter(|session| has_writer && !session.requests.is_empty()).max_by_key(|s| s.last_index());
        let victim = longest_idle_except(self.writer_session);
        let cautious_victim = longest_idle_except(newest_user.map(Session::id));
        responses.reject_if(victim.is_none(), Rejection::SessionsFull { until_ms: 0 });
        responses.tolerate_if(cautious_victim.is_none(), Rejection::SessionsFull { until_ms: 0 });
        [victim, cautious_victim.or(victim)]
    }

    /// Whether a request to close a session ends it, as of the time of the log's last entry. Returns `None` if a
    /// replica may have dropped the session.
    pub(super) fn closes(&self, id: SessionId, key: SessionKey, time: ReplicatedMs) -> Option<bool> {
        let Some(session) = self.sessions.get(&id) else { return Some(false) };
        (!self.may_be_dropped(session)).then(|| session.key == key && session.is_open(time))
    }

    /// Judges the session and the sequence number of an append (invariants 12 and 56).
    pub(super) fn judge_append(
        &self,
        request: SessionRef,
        batch: BatchHead,
        payload_crc: u32,
        writer: Option<u64>,
        leader: &Leader,
        responses: &mut AllowedResponses,
    ) {
        let Some(session) = self.sessions.get(&request.session).filter(|s| s.is_open(leader.now)) else {
            return responses.reject_if(true, Rejection::SessionExpired);
        };
        responses.tolerate_if(self.may_be_dropped(session), Rejection::SessionExpired);
        let next_slot = session.requests.len();
        let gap = Rejection::SequenceGap { expected: Sequence(next_slot as u64 + 1) };
        let (slot, tag) = if batch.format == BatchHead::KAFKA {
            let sequence = ProducerSequence::from(request.sequence);
            (self.slot_of_batch(session, sequence, batch.count, leader, gap, responses), sequence.first)
        } else {
            ((request.sequence.0 as usize).checked_sub(1), payload_crc)
        };
        let Some(slot) = slot.filter(|slot| *slot <= next_slot) else {
            return responses.reject_if(true, gap);
        };
        let Some(original) = session.requests.get(slot) else {
            let is_superseded = session.is_acquisition() && Some(session.receipt.token) < writer;
            return responses.reject_if(is_superseded, Rejection::SessionExpired);
        };
        responses.original = Some(original.receipt);
        responses.reject_if(
            (original.tag, original.receipt.count) != (tag, batch.count),
            Rejection::SequenceReused { offset: original.receipt.offset },
        );
        responses.tolerate_if(session.may_forget(slot), Rejection::SequenceTooOld);
        responses.tolerate_if(session.may_forget(slot) && batch.format == BatchHead::KAFKA, gap);
    }

    /// Returns the slot among the session's requests that a Kafka batch takes, or that its first attempt took.
    fn slot_of_batch(
        &self,
        session: &Session,
        sequence: ProducerSequence,
        count: u32,
        leader: &Leader,
        gap: Rejection,
        responses: &mut AllowedResponses,
    ) -> Option<usize> {
        let Some(last) = session.requests.last() else {
            // A new epoch begins at 0, as long as the leader's table has the session of the earlier epoch.
            let skips_records = session.replaces_epoch && sequence.first != 0;
            let Position { generation, .. } = session.receipt.position;
            let knows_earlier_epoch =
                generation == leader.generation && self.sessions.len() < SWEEP_SESSIONS_MIN;
            responses.tolerate_if(skips_records, gap);
            return (sequence.may_start_session && !(skips_records && knows_earlier_epoch)).then_some(0);
        };
        if last.tag.wrapping_add(last.receipt.count) % (1 << 31) == sequence.first {
            return Some(session.requests.len());
        }
        session.requests.iter().rposition(|first| (first.tag, first.receipt.count) == (sequence.first, count))
    }
}
