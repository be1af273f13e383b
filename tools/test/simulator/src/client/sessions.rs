//! Sessions of a client: appends that enter the log at most once, tried again until their outcome is clear.

use super::{Client, SentRequest};
use crate::checkers::{AwaitedAppend, Checkers};

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidelog::Batch;
use tidelog_net::ClientRequest;
use tidelog_types::{Monotonic, PartitionId, Sequence, SessionId, SessionKey, SessionRef};

/// The maximum number of unacknowledged sequences of a session.
const SESSION_WINDOW: usize = 8;
/// The delay before an append without a definite outcome is retried.
const PARKED_FOR: Duration = Duration::from_millis(50);

/// An append of a session. Its content is the same in every attempt.
#[derive(Clone, Debug)]
pub(super) struct SessionAppend {
    pub(super) append: AwaitedAppend,
    /// The session as its client names it. The append has its id in the log.
    pub(super) given: SessionId,
    pub(super) payload: Batch,
    /// Whether the outcome of an earlier attempt is unknown.
    pub(super) unknown: bool,
}

/// One partition's session of a client.
#[derive(Clone, Debug)]
pub(super) struct Session {
    pub(super) id: Option<SessionId>,
    /// Whether the request to open the session is in flight.
    pub(super) opening: bool,
    pub(super) next: u64,
    /// The unacknowledged appends, by sequence.
    pub(super) open: BTreeMap<u64, SessionAppend>,
    /// The sequences in `open` that wait for a retry.
    pub(super) parked: BTreeSet<u64>,
    /// The acknowledged appends, by sequence.
    pub(super) done: BTreeMap<u64, SessionAppend>,
}

impl Session {
    /// Whether it is the session with this id in the log.
    pub(super) fn is(&self, in_log: u64) -> bool {
        self.id.is_some_and(|id| id.in_log().0 == in_log)
    }

    /// Starts over after the session expired, and abandons its pending appends.
    pub(super) fn restart(&mut self, id: Option<SessionId>) {
        (self.id, self.next) = (id, 1);
        self.open.clear();
        self.parked.clear();
        self.done.clear();
    }
}

impl Client {
    /// Whether the client has a session in the partition and can append in it now.
    pub(crate) fn uses_at_once(&self, partition: u64) -> bool {
        self.sessions.get(&partition).is_some_and(|session| {
            session.id.is_some() && session.parked.is_empty() && session.open.len() < SESSION_WINDOW
        })
    }

    /// Submits the next append of a session, or opens the session first.
    pub(crate) fn ask_session(&mut self, partition: u64, checkers: &Checkers, payload_max: usize) {
        let key = u128::from(self.id) << 64 | u128::from(partition);
        let session = self.sessions.entry(partition).or_insert_with(|| Session {
            id: None,
            opening: false,
            next: 1,
            open: BTreeMap::new(),
            parked: BTreeSet::new(),
            done: BTreeMap::new(),
        });
        let Some(id) = session.id else {
            if !session.opening {
                session.opening = true;
                self.open(partition, key);
            }
            return;
        };
        if session.open.len() >= SESSION_WINDOW || !session.parked.is_empty() {
            return;
        }
        // Now and then the session is opened again, under its key.
        if self.random.below(50) == 0 {
            return self.open(partition, key);
        }
        let sequence = session.next;
        session.next += 1;
        let ident = self.ident();
        let len = self.payload_len(payload_max);
        let session = Some((id.in_log().0, sequence));
        let append = AwaitedAppend { session, ..AwaitedAppend::plain(partition, ident, &checkers.history) };
        let entry = SessionAppend { append, given: id, payload: ident.batch(len), unknown: false };
        let sent = self.send(&entry);
        if let Some(session) = self.sessions.get_mut(&partition) {
            session.open.insert(sequence, entry);
            if !sent {
                session.parked.insert(sequence);
            }
        }
    }

    /// Appends once into another client's session, near that session's current sequence.
    pub(crate) fn append_as_rival(&mut self, rival: Option<(u64, SessionId, u64)>, checkers: &Checkers) {
        let Some((partition, id, next)) = rival else { return };
        let sequence = (next + 1).saturating_sub(self.random.below(4)).max(1);
        let ident = self.ident();
        let session = Some((id.in_log().0, sequence));
        let append = AwaitedAppend { session, ..AwaitedAppend::plain(partition, ident, &checkers.history) };
        self.send(&SessionAppend { append, given: id, payload: ident.batch(100), unknown: false });
    }

    pub(super) fn open(&mut self, partition: u64, key: u128) {
        let request = ClientRequest::open_session(PartitionId(partition), SessionKey(key));
        if !self.submit(request, SentRequest::Open { partition, key })
            && let Some(session) = self.sessions.get_mut(&partition)
        {
            session.opening = false;
        }
    }

    pub(super) fn send(&mut self, entry: &SessionAppend) -> bool {
        let Some((_, sequence)) = entry.append.session else { return false };
        let of = SessionRef { session: entry.given, sequence: Sequence(sequence) };
        let request =
            ClientRequest::append_once(PartitionId(entry.append.partition), of, entry.payload.clone());
        self.submit(request, SentRequest::Append(entry.append, !entry.unknown))
    }

    /// Resends an append that was already acknowledged.
    pub(super) fn repeat(&mut self, partition: u64) {
        let Some(session) = self.sessions.get(&partition) else { return };
        let known: Vec<u64> = session.done.keys().copied().collect();
        if let Some(entry) = self.random.pick(&known).and_then(|s| session.done.get(s)).cloned() {
            // The real-time order was checked at the first acknowledgement.
            let append = AwaitedAppend { floor: 0, ..entry.append };
            self.send(&SessionAppend { append, unknown: true, ..entry });
        }
    }

    /// Retries the appends without a definite outcome, in sequence order.
    pub(super) fn resume(&mut self, now: Monotonic) {
        self.parked_until = now.after(PARKED_FOR);
        let mut again = Vec::new();
        for session in self.sessions.values_mut() {
            // No append of the session may be in flight, or the sequences could be reordered.
            if session.parked.len() == session.open.len() {
                session.parked.clear();
                again.extend(session.open.values().cloned());
            }
        }
        for entry in again {
            if !self.send(&entry)
                && let Some((_, sequence)) = entry.append.session
                && let Some(session) = self.sessions.get_mut(&entry.append.partition)
            {
                session.parked.insert(sequence);
            }
        }
    }
}
