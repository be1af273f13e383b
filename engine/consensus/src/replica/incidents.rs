//! Faults that a replica has noticed between itself and its peers. Most replicas never have one.

use crate::membership::Member;
use tidelog_types::Generation;
use tidelog_types::memory::ConstDefault;

#[derive(Clone, Debug, Default)]
pub(super) struct Incidents {
    /// The number of received messages that no correct peer sends.
    malformed: u64,
    /// The reason why the last such message was malformed.
    accusation: &'static str,
    /// The number of received messages with a generation that no election explains.
    pub(super) jumps: u64,
    /// The generation of the leader that contradicted what is committed here, if one did.
    pub(super) contradicted: Option<Generation>,
    /// The leader that reported that this replica needs a snapshot, because a base is not enough.
    pub(super) needs_snapshot: Option<Member>,
    /// The last replica heard while this one's newest configuration entry was damaged. It may have that entry.
    pub(super) informant: Option<Member>,
}

impl ConstDefault for Incidents {
    const UNUSED: &Incidents = &Incidents {
        malformed: 0,
        accusation: "",
        jumps: 0,
        contradicted: None,
        needs_snapshot: None,
        informant: None,
    };
}

impl Incidents {
    pub(super) fn malformed(&self) -> u64 {
        self.malformed
    }

    /// Counts a message that no correct peer sends.
    pub(super) fn note_malformed(&mut self, why: &'static str) {
        self.malformed += 1;
        self.accusation = why;
    }

    #[inline]
    pub(super) fn accusation(&self) -> &'static str {
        self.accusation
    }
}
