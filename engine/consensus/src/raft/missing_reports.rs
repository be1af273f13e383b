//! The responses that an elected candidate has collected about the corrupt entry that keeps it from leading.

use crate::raft::membership::Member;
use crate::raft::message::{MissingReason, MissingReport};
use tidelog_types::{Index, Monotonic, Position};

/// The reports of one candidacy. The caller passes in only reports whose sender has made the candidate's generation
/// durable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct MissingReports {
    /// The time at which the candidate won its election.
    pub(super) elected_at: Monotonic,
    /// The newest report of each peer.
    reports: Vec<(Member, MissingReport)>,
}

impl MissingReports {
    pub(super) fn new(elected_at: Monotonic) -> MissingReports {
        MissingReports { elected_at, reports: Vec::new() }
    }

    pub(super) fn record(&mut self, from: Member, report: MissingReport) {
        self.reports.retain(|(member, _)| *member != from);
        self.reports.push((from, report));
    }

    fn report(&self, member: Member, entry: Position) -> Option<&MissingReport> {
        self.reports
            .iter()
            .find(|(from, report)| *from == member && report.entry == entry)
            .map(|(_, report)| report)
    }

    /// Whether `member` has reported that `entry` is not in its log.
    pub(super) fn has_denied(&self, member: Member, entry: Position) -> bool {
        self.report(member, entry).is_some_and(|report| report.reason == MissingReason::Absent)
    }

    /// Whether `member` has reported that it has no copy of `entry`, or only a torn one.
    pub(super) fn is_absent_or_torn(&self, member: Member, entry: Position) -> bool {
        self.report(member, entry).is_some_and(|report| report.reason.is_absent_or_torn())
    }

    /// The highest index that a report may know to be committed.
    pub(super) fn committed(&self) -> Index {
        self.reports.iter().map(|(_, report)| report.committed).max().unwrap_or_default()
    }
}
