//! Removal notices: the reports that this replica has received about its own removal, and the notices that it has yet
//! to send to former members.
//!
//! The replica accepts its removal only if enough nodes report it. A report expires after a few election timeouts; a
//! replica that was really removed keeps querying its peers and is notified again. Without expiry, old reports that
//! were forged in the names of offline nodes could add up. [`super::reconfigure`] decides how many reports are enough.

use crate::raft::membership::Member;
use core::time::Duration;
use tidelog_types::memory::ConstDefault;
use tidelog_types::{Monotonic, NodeId, Position};

/// The number of election timeouts for which a report counts. A replica without a leader queries its peers at least
/// once every two timeouts.
const REPORT_EXPIRY_TIMEOUTS: u32 = 4;

#[derive(Clone, Debug, Default)]
pub(super) struct RemovalNotices {
    /// The nodes that report this replica's removal, each with the time of its last report.
    reports: Vec<(NodeId, Monotonic)>,
    /// The configuration entry named by the latest report.
    removed_by: Position,
    /// The former members that must be notified of their removal, in ascending order.
    queued_recipients: Vec<Member>,
    /// The position of the last configuration for which a notice was queued for every former member.
    announced_configuration: Position,
}

impl ConstDefault for RemovalNotices {
    const DEFAULT: &RemovalNotices = &RemovalNotices {
        reports: Vec::new(),
        removed_by: Position::ZERO,
        queued_recipients: Vec::new(),
        announced_configuration: Position::ZERO,
    };
}

impl RemovalNotices {
    /// Records that `node` reports this replica's removal by the entry `removed_by`.
    pub(super) fn record_report(&mut self, now: Monotonic, node: NodeId, removed_by: Position) {
        self.reports.retain(|(reporter, _)| *reporter != node);
        self.reports.push((node, now));
        self.removed_by = removed_by;
    }

    pub(super) fn expire_reports(&mut self, now: Monotonic, election_timeout: Duration) {
        self.reports
            .retain(|(_, reported_at)| now.since(*reported_at) < election_timeout * REPORT_EXPIRY_TIMEOUTS);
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
        self.queued_recipients.extend(members);
        self.queued_recipients.sort_unstable();
        self.queued_recipients.dedup();
    }

    /// Whether the former members of the configuration at `configured_at` were all queued.
    pub(super) fn is_announced(&self, configured_at: Position) -> bool {
        self.announced_configuration == configured_at
    }

    /// Replaces the queue with `former_members`, the former members of the configuration at `configured_at`.
    pub(super) fn announce(&mut self, configured_at: Position, former_members: Vec<Member>) {
        (self.announced_configuration, self.queued_recipients) = (configured_at, former_members);
    }

    pub(super) fn has_queued(&self) -> bool {
        !self.queued_recipients.is_empty()
    }

    pub(super) fn take_queued(&mut self) -> impl Iterator<Item = Member> {
        self.queued_recipients.drain(..)
    }

    /// Whether there is no state to retain.
    pub(super) fn is_empty(&self) -> bool {
        self.reports.is_empty()
            && self.queued_recipients.is_empty()
            && self.announced_configuration == Position::ZERO
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reporter_counts_once_and_expires_unless_repeated() {
        // With an election timeout of 10 ns, a report expires after 40 ns. Only node 1 repeats its report.
        let mut notices = RemovalNotices::default();
        for (now, node) in [(0, 1), (0, 2), (20, 1)] {
            notices.record_report(Monotonic(now), NodeId(node), Position::ZERO);
        }
        notices.expire_reports(Monotonic(39), Duration::from_nanos(10));
        assert_eq!(notices.reporters().len(), 2);
        notices.expire_reports(Monotonic(40), Duration::from_nanos(10));
        assert!(notices.reporters().eq([NodeId(1)]));
    }
}
