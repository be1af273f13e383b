//! The sessions of a simulated client. An append in a session is idempotent: it enters the log at most once, so the
//! client retries it until its outcome is known.

use super::{Client, SentRequest};
use crate::checkers::{AwaitedAppend, Checkers};

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidelog::Batch;
use tidelog_net::ClientRequest;
use tidelog_types::{Monotonic, PartitionId, Sequence, SessionId, SessionKey, SessionRef};

/// The maximum number of unacknowledged sequence numbers in a session.
const SESSION_WINDOW: usize = 8;
/// The delay before an append without a definite outcome is retried.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// An append in a session. Its content is the same in every attempt.
#[derive(Clone, Debug)]
pub(super) struct SessionAppend {
    pub(super) append: AwaitedAppend,
    /// The session ID as the client knows it. `append` has the ID that the log stores, which omits the recovery epoch.
    pub(super) session_id: SessionId,
    pub(super) payload: Batch,
    /// Whether the outcome of an earlier attempt is unknown.
    pub(super) outcome_unknown: bool,
}

/// A client's session in one partition.
#[derive(Clone, Debug)]
pub(super) struct Session {
    /// The session's ID, or `None` until the session has been opened.
    pub(super) id: Option<SessionId>,
    /// Whether the request to open the session is in flight.
    pub(super) open_in_flight: bool,
    pub(super) next_sequence: u64,
    /// The unacknowledged appends, by sequence.
    pub(super) unacked: BTreeMap<u64, SessionAppend>,
    /// The sequence numbers in `unacked` that are waiting for a retry.
    pub(super) awaiting_retry: BTreeSet<u64>,
    /// The acknowledged appends, by sequence.
    pub(super) acked: BTreeMap<u64, SessionAppend>,
}

impl Session {
    /// Returns whether the log stores this session under the ID `id_in_log`.
    pub(super) fn has_log_id(&self, id_in_log: u64) -> bool {
        self.id.is_some_and(|id| id.without_recovery_epoch().0 == id_in_log)
    }

    /// Starts over after the session expired, and abandons its pending appends.
    pub(super) fn restart(&mut self, id: Option<SessionId>) {
        (self.id, self.next_sequence) = (id, 1);
        self.unacked.clear();
        self.awaiting_retry.clear();
        self.acked.clear();
    }

    /// Continues at a sequence number whose entry a recovery has lost. If its append was acknowledged, no retry would
    /// fill the gap, so the later appends are abandoned.
    pub(super) fn continue_after_loss(&mut self, sequence: u64) {
        if !self.unacked.contains_key(&sequence) {
            self.next_sequence = sequence;
            self.unacked.clear();
            self.awaiting_retry.clear();
            self.acked.retain(|acked, _| *acked < sequence);
        }
    }
}

impl Client {
    /// Whether the client has a session in the partition and can append in it now.
    pub(crate) fn is_session_ready(&self, partition: u64) -> bool {
        self.sessions.get(&partition).is_some_and(|session| {
            session.id.is_some()
                && session.awaiting_retry.is_empty()
                && session.unacked.len() < SESSION_WINDOW
        })
    }

    /// Submits the next append of a session, or opens the session first.
    pub(crate) fn submit_session_append(&mut self, partition: u64, checkers: &Checkers, payload_max: usize) {
        let key = u128::from(self.id) << 64 | u128::from(partition);
        let session = self.sessions.entry(partition).or_insert_with(|| Session {
            id: None,
            open_in_flight: false,
            next_sequence: 1,
            unacked: BTreeMap::new(),
            awaiting_retry: BTreeSet::new(),
            acked: BTreeMap::new(),
        });
        let Some(id) = session.id else {
            if !session.open_in_flight {
                session.open_in_flight = true;
                self.open_session(partition, key);
            }
            return;
        };
        if session.unacked.len() >= SESSION_WINDOW || !session.awaiting_retry.is_empty() {
            return;
        }
        // Occasionally reopen the session under the same key.
        if self.random.below(50) == 0 {
            return self.open_session(partition, key);
        }
        let sequence = session.next_sequence;
        session.next_sequence += 1;
        let append_id = self.new_append_id();
        let len = self.payload_len(payload_max);
        let session = Some((id.without_recovery_epoch().0, sequence));
        let append = AwaitedAppend {
            session,
            ..AwaitedAppend::non_idempotent(partition, append_id, &checkers.history)
        };
        let entry =
            SessionAppend { append, session_id: id, payload: append_id.batch(len), outcome_unknown: false };
        let sent = self.send_session_append(&entry);
        if let Some(session) = self.sessions.get_mut(&partition) {
            session.unacked.insert(sequence, entry);
            if !sent {
                session.awaiting_retry.insert(sequence);
            }
        }
    }

    /// Appends once in another client's session, with a sequence number close to that session's current one. `victim`
    /// is that session's partition, ID and next sequence number.
    pub(crate) fn append_in_foreign_session(
        &mut self,
        victim: Option<(u64, SessionId, u64)>,
        checkers: &Checkers,
    ) {
        let Some((partition, id, next_sequence)) = victim else { return };
        let sequence = (next_sequence + 1).saturating_sub(self.random.below(4)).max(1);
        let append_id = self.new_append_id();
        let session = Some((id.without_recovery_epoch().0, sequence));
        let append = AwaitedAppend {
            session,
            ..AwaitedAppend::non_idempotent(partition, append_id, &checkers.history)
        };
        self.send_session_append(&SessionAppend {
            append,
            session_id: id,
            payload: append_id.batch(100),
            outcome_unknown: false,
        });
    }

    pub(super) fn open_session(&mut self, partition: u64, key: u128) {
        let request = ClientRequest::open_session(PartitionId(partition), SessionKey(key));
        if !self.submit(request, SentRequest::OpenSession { partition, key })
            && let Some(session) = self.sessions.get_mut(&partition)
        {
            session.open_in_flight = false;
        }
    }

    /// Submits one attempt of a session append. Returns whether the client library accepted the request.
    pub(super) fn send_session_append(&mut self, entry: &SessionAppend) -> bool {
        let Some((_, sequence)) = entry.append.session else { return false };
        let session_ref = SessionRef { session: entry.session_id, sequence: Sequence(sequence) };
        let request = ClientRequest::append_once(
            PartitionId(entry.append.partition),
            session_ref,
            entry.payload.clone(),
        );
        self.submit(request, SentRequest::Append(entry.append, !entry.outcome_unknown))
    }

    /// Resends an append that was already acknowledged.
    pub(super) fn resend_acked(&mut self, partition: u64) {
        let Some(session) = self.sessions.get(&partition) else { return };
        let sequences: Vec<u64> = session.acked.keys().copied().collect();
        if let Some(entry) =
            self.random.pick(&sequences).and_then(|sequence| session.acked.get(sequence)).cloned()
        {
            // An `acked_index` of 0 disables the check of the real-time order, which was already done at the first
            // acknowledgement.
            let append = AwaitedAppend { acked_index: 0, ..entry.append };
            self.send_session_append(&SessionAppend { append, outcome_unknown: true, ..entry });
        }
    }

    /// Retries the appends without a definite outcome, in sequence order.
    pub(super) fn retry_session_appends(&mut self, now: Monotonic) {
        self.next_retry_at = now.after(RETRY_DELAY);
        let mut retries = Vec::new();
        for session in self.sessions.values_mut() {
            // No append of the session may be in flight, or the sequences could be reordered.
            if session.awaiting_retry.len() == session.unacked.len() {
                session.awaiting_retry.clear();
                retries.extend(session.unacked.values().cloned());
            }
        }
        for entry in retries {
            if !self.send_session_append(&entry)
                && let Some((_, sequence)) = entry.append.session
                && let Some(session) = self.sessions.get_mut(&entry.append.partition)
            {
                session.awaiting_retry.insert(sequence);
            }
        }
    }
}
