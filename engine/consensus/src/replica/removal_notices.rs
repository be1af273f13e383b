//! Removal notices: those that this replica has received about itself, and those that it owes to former members.
//!
//! The replica believes in its removal only if enough nodes agree. A report expires after a few election time-outs; a
//! replica that was really removed keeps asking and is told again. Without expiry, old reports that were forged in the
//! names of nodes that were down could add up. [`super::reconfigure`] decides how many are enough.

use crate::membership::Member;
use core::time::Duration;
use tidelog_types::memory::ConstDefault;
use tidelog_types::{Monotonic, NodeId, Position};

/// The number of election time-outs for which a report counts. A replica without a leader asks at least every second
/// time-out.
const KEPT: u32 = 4;

#[derive(Clone, Debug, Default)]
pub(super) struct RemovalNotices {
    /// The nodes that report this replica's removal, each with the time of its last report.
    reports: Vec<(NodeId, Monotonic)>,
    /// The configuration entry named by the latest report.
    removed_by: Position,
    /// The former members that must be told of their removal, in ascending order.
    owed: Vec<Member>,
    /// The configuration whose former members were all queued.
    announced: Position,
}

impl ConstDefault for RemovalNotices {
    const UNUSED: &RemovalNotices = &RemovalNotices {
        reports: Vec::new(),
        removed_by: Position::ZERO,
        owed: Vec::new(),
        announced: Position::ZERO,
    };
}

impl RemovalNotices {
    /// Records that `node` reports this replica's removal by the entry `by`.
    pub(super) fn report(&mut self, now: Monotonic, node: NodeId, by: Position) {
        self.reports.retain(|(reporter, _)| *reporter != node);
        self.reports.push((node, now));
        self.removed_by = by;
    }

    pub(super) fn expire_reports(&mut self, now: Monotonic, election_timeout: Duration) {
        self.reports.retain(|(_, at)| now.since(*at) < election_timeout * KEPT);
    }

    /// Drops all reports, because a leader counts this replica as a member.
    pub(super) fn clear_reports(&mut self) {
        self.reports.clear();
        self.removed_by = Position::ZERO;
    }

    pub(super) fn reporters(&self) -> impl ExactSizeIterator<Item = NodeId> {
        self.reports.iter().map(|(node, _)| *node)
    }

    pub(super) fn removed_by(&self) -> Position {
        self.removed_by
    }

    /// Queues a notice for each of `members`.
    pub(super) fn queue_notices(&mut self, members: impl Iterator<Item = Member>) {
        self.owed.extend(members);
        self.owed.sort_unstable();
        self.owed.dedup();
    }

    /// Whether the former members of the configuration at `at` were all queued.
    pub(super) fn is_announced(&self, at: Position) -> bool {
        self.announced == at
    }

    /// Replaces the queue by `former`, the former members of the configuration at `at`.
    pub(super) fn announce(&mut self, at: Position, former: Vec<Member>) {
        (self.announced, self.owed) = (at, former);
    }

    pub(super) fn has_queued(&self) -> bool {
        !self.owed.is_empty()
    }

    pub(super) fn take_queued(&mut self) -> impl Iterator<Item = Member> {
        self.owed.drain(..)
    }

    /// Whether nothing has to be remembered.
    pub(super) fn is_empty(&self) -> bool {
        self.reports.is_empty() && self.owed.is_empty() && self.announced == Position::ZERO
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_counts_once_and_only_while_it_repeats_its_report() {
        let mut notices = RemovalNotices::default();
        for (now, node) in [(0, 1), (0, 2), (20, 1)] {
            notices.report(Monotonic(now), NodeId(node), Position::ZERO);
        }
        notices.expire_reports(Monotonic(39), Duration::from_nanos(10));
        assert_eq!(notices.reporters().len(), 2);
        notices.expire_reports(Monotonic(40), Duration::from_nanos(10));
        assert!(notices.reporters().eq([NodeId(1)]));
    }
}
