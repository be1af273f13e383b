//! [`SessionIds`]: the translation between the session ids that clients see and those that a log uses.
//!
//! A log identifies a session by the index of the entry that opened it. A recovery from a lost quorum may reuse that
//! index, so a client's id also includes the entry's recovery epoch, which every recovery raises.

use crate::partition::log::Log;
use crate::raft::RECOVERY_GENERATION_GAP;
use tidelog_types::{Generation, Index, Position, SessionId};

/// The translation for one log, in the replica's current generation.
#[derive(Clone, Copy, Debug)]
pub struct SessionIds<'a> {
    pub(super) log: &'a Log,
    pub(super) generation: Generation,
}

impl SessionIds<'_> {
    /// Returns the client-facing id of the session that the entry at `opened_at` opened. The generation of `opened_at`
    /// is 0 if it is no longer known.
    pub fn for_client(self, opened_at: Position) -> SessionId {
        let generation =
            if opened_at.generation == Generation::ZERO { self.generation } else { opened_at.generation };
        SessionId::of(Position::new(opened_at.index, generation))
    }

    /// Translates a client's session id into this log's id. A session that was lost together with a majority maps to an
    /// id that no log has, because the entry at its index may since have opened another client's session.
    ///
    /// If that entry's generation is no longer known, the oldest known generation is used. A session from before a
    /// recovery may then expire although it was not lost.
    #[inline]
    pub fn in_log(self, client_id: SessionId) -> SessionId {
        if self.generation.0 < RECOVERY_GENERATION_GAP {
            return client_id; // there has been no recovery, so both ids are the same
        }
        let index = Index(client_id.without_recovery_epoch().0);
        let expected_id =
            SessionId::of(Position::new(index, self.log.generations().generation_at_most(index)));
        let is_same_session = if self.log.generations().remembered_generation(index).is_some() {
            client_id == expected_id
        } else {
            client_id >= expected_id
        };
        if is_same_session { client_id.without_recovery_epoch() } else { SessionId(u64::MAX) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_generation_defaults_to_current_generation() {
        let ids = SessionIds { log: &Log::default(), generation: Generation(RECOVERY_GENERATION_GAP) };
        let position = |generation| Position::new(Index(7), generation);
        assert_eq!(ids.for_client(position(Generation::ZERO)), SessionId::of(position(ids.generation)));
    }
}
