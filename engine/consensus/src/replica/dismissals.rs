//! Nodes that say that this replica was removed from its partition.
//!
//! Too few of them are not believed. What they say counts for some election time-outs: a replica that was
//! removed asks the others again and again, and is told again. Otherwise things said long ago, by whoever
//! spoke in the name of a node that was down, would add up.

use core::time::Duration;
use tidelog_types::memory::Unused;
use tidelog_types::{Monotonic, NodeId, Position};

/// Election time-outs for which a node's word counts. A replica without a leader asks
/// at least every second one.
const KEPT: u32 = 4;

#[derive(Clone, Debug, Default)]
pub(super) struct Dismissals {
    said: Vec<(NodeId, Monotonic)>,
    /// The configuration entry that the last one named.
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

    /// Forgets what was said too long ago.
    pub(super) fn expire(&mut self, now: Monotonic, election_timeout: Duration) {
        self.said.retain(|(_, at)| now.since(*at) < election_timeout * KEPT);
    }

    /// A leader counts this replica as a member.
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
