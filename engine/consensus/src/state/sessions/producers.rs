//! The sessions of Kafka's producers. A producer numbers its records and not its batches, and has a session for each epoch.

use super::Sessions;
use crate::proposal::Refused;
use tidelog_types::{ProducerSequence, ReplicatedMs, Sequence, SessionId, SessionKey, SessionRef};

/// The least time for which an unused producer is remembered. librdkafka retries for five minutes.
pub(crate) const PRODUCER_LIFE_MS: u64 = 15 * 60_000;
const EPOCH_BITS: u128 = 0xffff;

impl Sessions {
    /// Returns the open session of an earlier epoch, which the one with this key replaces.
    ///
    /// # Errors
    /// If the producer has a later epoch.
    pub(crate) fn earlier_epoch(
        &self,
        key: SessionKey,
        at: ReplicatedMs,
    ) -> Result<Option<SessionId>, Refused> {
        let epochs = self.keys.newest.range(SessionKey(key.0 & !EPOCH_BITS)..=SessionKey(key.0 | EPOCH_BITS));
        match epochs
            .rev()
            .find(|(_, id)| self.sessions.get(id).is_some_and(|it| it.is_producer() && it.is_open(at)))
        {
            Some((later, _)) if *later > key => {
                Err(Refused::TokenTooOld { newest: (later.0 & EPOCH_BITS) as u64 })
            }
            earlier => Ok(earlier.map(|(_, id)| *id)),
        }
    }

    /// Returns the session's number for a batch of `count` records: the next one, or that of its first attempt. A batch that fits
    /// nowhere gets 0, which is refused as a gap.
    #[inline(never)]
    pub(crate) fn number_batch(&self, id: SessionId, claim: ProducerSequence, count: u32) -> SessionRef {
        let number = self.sessions.get(&id).and_then(|session| {
            let follows = match session.sums.back() {
                Some(Some(last)) => last.tag.wrapping_add(last.count.get()) % (1 << 31) == claim.first,
                _ => claim.may_begin && session.next() == 1,
            };
            let is_same = |number: &u64| {
                session.sum(*number).is_some_and(|it| (it.tag, it.count.get()) == (claim.first, count))
            };
            if follows { Some(session.next()) } else { (session.first_sum()..session.next()).rfind(is_same) }
        });
        SessionRef { session: id, sequence: Sequence(number.unwrap_or(0)) }
    }
}
