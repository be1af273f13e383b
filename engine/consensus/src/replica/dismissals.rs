//! Reports from other nodes that this replica was removed from its partition.
//!
//! The replica believes them only if enough nodes agree. A report expires after a few election time-outs; a replica
//! that was really removed keeps asking and is told again. Without expiry, old reports that were forged in the names of
//! nodes that were down could add up.

use core::time::Duration;
use tidelog_types::memory::Unused;
use tidelog_types::{Monotonic, NodeId, Position};

/// The number of election time-outs for which a report counts. A replica without a leader asks at least every second
/// time-out.
const KEPT: u32 = 4;

#[derive(Clone, Debug, Default)]
pub(super) struct Dismissals {
    said: Vec<(NodeId, Monotonic)>,
    /// The configuration entry named by the latest report.
    pub(super) by: Position,
}

impl Unused for Dismissals {
    const UNUSED: &Dismissals = &Dismissals { said: Vec::new(), by: Position::ZERO };
}

impl Dismissals {
    pub(super) fn note(&mut self, now: Monotonic, node: NodeId, by: Position) {
        self.said.retain(|(said, _)| *said != node);
        self.said.push((node, now));
        self.by = by;
    }

    /// Drops expired reports.
    pub(super) fn expire(&mut self, now: Monotonic, election_timeout: Duration) {
        self.said.retain(|(_, at)| now.since(*at) < election_timeout * KEPT);
    }

    /// Drops all reports, because a leader counts this replica as a member.
    pub(super) fn clear(&mut self) {
        self.said.clear();
    }

    pub(super) fn has(&self, node: NodeId) -> bool {
        self.said.iter().any(|(said, _)| *said == node)
    }

    pub(super) fn nodes(&self) -> impl ExactSizeIterator<Item = NodeId> {
        self.said.iter().map(|(node, _)| *node)
    }
}
