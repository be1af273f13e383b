//! A replica notes faults between itself and its peers here. Most replicas never have one.

use super::Replica;
use crate::membership::Member;
use tidelog_types::Generation;
use tidelog_types::memory::Unused;

#[derive(Clone, Debug, Default)]
pub(super) struct Incidents {
    /// How many messages came in that no correct peer sends.
    malformed: u64,
    /// Why the last message was none that a correct peer sends, until somebody asks.
    accusation: Option<&'static str>,
    /// How many messages came in of generations that no election explains.
    pub(super) jumps: u64,
    /// The generation of the leader that contradicted what is committed here, if one did.
    pub(super) contradicted: Option<Generation>,
    /// The leader has removed what comes next here, and a base does not do.
    pub(super) needs_snapshot: Option<Member>,
    /// The last replica that spoke to this one while its newest configuration was damaged. It may have that entry.
    pub(super) informant: Option<Member>,
}

impl Unused for Incidents {
    const UNUSED: &Incidents = &Incidents {
        malformed: 0,
        accusation: None,
        jumps: 0,
        contradicted: None,
        needs_snapshot: None,
        informant: None,
    };
}

impl Replica {
    /// How many messages came in that no correct peer sends.
    pub fn malformed(&self) -> u64 {
        self.incidents.malformed
    }

    /// How many messages came in of generations that no election explains.
    pub fn jumps(&self) -> u64 {
        self.incidents.jumps
    }

    /// Counts a message that no correct peer sends.
    pub(super) fn note_malformed(&mut self, why: &'static str) {
        self.incidents.malformed += 1;
        self.incidents.accusation = Some(why);
    }

    /// Why the message just stepped is none that a correct peer sends; none if it may be.
    pub fn take_accusation(&mut self) -> Option<&'static str> {
        self.incidents.used()?.accusation.take()
    }

    /// The log goes on without a peer's snapshot.
    pub(super) fn need_no_snapshot(&mut self) {
        if let Some(incidents) = self.incidents.used() {
            incidents.needs_snapshot = None;
        }
    }
}
