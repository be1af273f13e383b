//! [`SessionIds`]: the translation between the session ids of clients and those of a log.
//!
//! A log names a session by the index of its opening. A recovery may reuse that index, so a client's id says more.

use super::lost_quorum::GENERATIONS_LEFT_OUT;
use crate::state::log::Log;
use tidelog_types::{Generation, Index, Position, SessionId};

/// The translation for one log, in the replica's current generation.
#[derive(Clone, Copy, Debug)]
pub struct SessionIds<'a> {
    pub(super) log: &'a Log,
    pub(super) generation: Generation,
}

impl SessionIds<'_> {
    /// Returns the client-facing id of the session opened by the entry at `opening`, whose generation is 0 if it is no
    /// longer known.
    pub fn for_client(self, opening: Position) -> SessionId {
        let generation =
            if opening.generation == Generation::ZERO { self.generation } else { opening.generation };
        SessionId::of(Position::new(opening.index, generation))
    }

    /// Translates a client's session id into this log's id. A session that was lost with a majority gets an id that no
    /// log has, because the entry at its index may since have opened another client's session.
    ///
    /// If that entry's generation is no longer known, the oldest known one is used. A session from before a recovery
    /// may then expire although it was not lost.
    #[inline]
    pub fn in_log(self, given: SessionId) -> SessionId {
        if self.generation.0 < GENERATIONS_LEFT_OUT {
            return given;
        }
        let index = Index(given.in_log().0);
        let here = SessionId::of(Position::new(index, self.log.generations().generation_at_most(index)));
        let is_same = if self.log.generations().remembered_generation(index).is_some() {
            given == here
        } else {
            given >= here
        };
        if is_same { given.in_log() } else { SessionId(u64::MAX) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_opening_of_an_unknown_generation_counts_as_one_of_the_current() {
        let ids = SessionIds { log: &Log::default(), generation: Generation(GENERATIONS_LEFT_OUT) };
        let at = |generation| Position::new(Index(7), generation);
        assert_eq!(ids.for_client(at(Generation::ZERO)), SessionId::of(at(ids.generation)));
    }
}
