//! Faults that a replica has observed between itself and its peers. Most replicas never see one.

use crate::raft::membership::Member;
use tidelog_types::Generation;
use tidelog_types::memory::ConstDefault;

#[derive(Clone, Debug, Default)]
pub(super) struct Incidents {
    /// The number of received messages that no correct peer sends.
    malformed_count: u64,
    /// The reason why the last such message was malformed.
    malformed_reason: &'static str,
    /// The number of received messages whose generation was too high for elections to explain.
    pub(super) generation_jumps: u64,
    /// The generation of the leader whose log contradicted the entries committed here, if any.
    pub(super) contradicted: Option<Generation>,
    /// The leader that reported that this replica needs a snapshot, because a snapshot point, which has no state
    /// machine data, is not enough.
    pub(super) needs_snapshot: Option<Member>,
    /// The last peer heard from while this replica's newest configuration entry was corrupt. That peer may have the
    /// entry.
    pub(super) possible_repair_source: Option<Member>,
}

impl ConstDefault for Incidents {
    const DEFAULT: &Incidents = &Incidents {
        malformed_count: 0,
        malformed_reason: "",
        generation_jumps: 0,
        contradicted: None,
        needs_snapshot: None,
        possible_repair_source: None,
    };
}

impl Incidents {
    pub(super) fn malformed(&self) -> u64 {
        self.malformed_count
    }

    /// Counts a message that no correct peer sends.
    pub(super) fn record_malformed(&mut self, reason: &'static str) {
        self.malformed_count += 1;
        self.malformed_reason = reason;
    }

    #[inline]
    pub(super) fn malformed_reason(&self) -> &'static str {
        self.malformed_reason
    }
}
