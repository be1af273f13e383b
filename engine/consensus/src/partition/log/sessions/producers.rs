//! The sessions of idempotent Kafka producers. A producer numbers its records rather than its batches, and has one
//! session for each producer epoch.

use super::Sessions;
use crate::partition::proposal::Rejection;
use tidelog_types::{ProducerSequence, ReplicatedMs, Sequence, SessionId, SessionKey, SessionRef};

/// The minimum time for which an idle producer is remembered. librdkafka retries for five minutes.
pub(crate) const PRODUCER_RETENTION_MS: u64 = 15 * 60_000;
/// The bits of a producer's session key that hold its epoch.
const EPOCH_MASK: u128 = 0xffff;

impl Sessions {
    /// Returns the producer's open session of an earlier epoch, which a session with `key` replaces.
    ///
    /// # Errors
    /// If the producer has an open session of a later epoch.
    pub(crate) fn session_of_earlier_epoch(
        &self,
        key: SessionKey,
        now: ReplicatedMs,
    ) -> Result<Option<SessionId>, Rejection> {
        let epoch_sessions =
            self.keys.newest.range(SessionKey(key.0 & !EPOCH_MASK)..=SessionKey(key.0 | EPOCH_MASK));
        match epoch_sessions.rev().find(|(_, id)| {
            self.sessions.get(id).is_some_and(|session| session.is_producer() && session.is_open(now))
        }) {
            Some((later_key, _)) if *later_key > key => {
                Err(Rejection::TokenTooOld { newest: (later_key.0 & EPOCH_MASK) as u64 })
            }
            earlier_session => Ok(earlier_session.map(|(_, id)| *id)),
        }
    }

    /// Returns the producers' sessions that are open at time `now`, ordered by key. Each comes with the producer's
    /// sequence number of its last record, if that is known, and the time of its last use.
    pub(crate) fn producers(
        &self,
        now: ReplicatedMs,
    ) -> impl Iterator<Item = (SessionKey, Option<u32>, ReplicatedMs)> {
        self.keys.newest.iter().filter_map(move |(key, id)| {
            let session =
                self.sessions.get(id).filter(|session| session.is_producer() && session.is_open(now))?;
            let last_digest = session.digests.back().copied().flatten();
            let last_sequence =
                last_digest.map(|digest| digest.tag.wrapping_add(digest.count.get() - 1) % (1 << 31));
            Some((*key, last_sequence, session.uses.last()?))
        })
    }

    /// Whether opening the session `id` ended its producer's session of an earlier epoch. The producer has then
    /// restarted its sequence numbers at 0. Any other new session may belong to a producer that lost its session while
    /// it was idle, and continues with its next number.
    fn has_replaced_earlier_epoch(&self, id: SessionId) -> bool {
        self.sessions.get(&id).and_then(|session| session.key).is_some_and(|key| {
            self.keys.newest.range(SessionKey(key.0 & !EPOCH_MASK)..key).any(|(_, earlier_id)| {
                let ending = self.sessions.get(earlier_id).and_then(|earlier| earlier.ended_by);
                ending.is_some_and(|ending| ending.index.0 == id.0)
            })
        })
    }

    /// Maps a producer's batch of `count` records to a sequence number of its session: the next number, or for a retry
    /// the number of the first attempt. Any other batch gets 0, which is rejected as a gap.
    pub(crate) fn sequence_for_batch(
        &self,
        id: SessionId,
        producer_sequence: ProducerSequence,
        count: u32,
    ) -> SessionRef {
        let sequence = self.sessions.get(&id).and_then(|session| {
            // The tag of a batch's digest is the producer's sequence number of its first record. Kafka's sequence
            // numbers wrap around at 2^31.
            let is_next = match session.digests.back() {
                Some(Some(last_digest)) => {
                    last_digest.tag.wrapping_add(last_digest.count.get()) % (1 << 31)
                        == producer_sequence.first
                }
                _ => {
                    producer_sequence.may_start_session
                        && session.next_sequence() == 1
                        && (producer_sequence.first == 0 || !self.has_replaced_earlier_epoch(id))
                }
            };
            let is_first_attempt = |sequence: &u64| {
                session.digest(*sequence).is_some_and(|digest| {
                    (digest.tag, digest.count.get()) == (producer_sequence.first, count)
                })
            };
            if is_next {
                Some(session.next_sequence())
            } else {
                (session.first_digest_sequence()..session.next_sequence()).rfind(is_first_attempt)
            }
        });
        SessionRef { session: id, sequence: Sequence(sequence.unwrap_or(0)) }
    }
}
