//! Reports of disk usage: the sizes of partitions, each shard's share of the disk, and the disk of the whole node.
//!
//! Each shard measures its replicas about once a second. It reports the sizes of the partitions that it leads to the
//! consistent core, and its total to the node. Shard 0 reports the node's total to the core.
//!
//! The partition map also keeps running totals of the replica bytes that have moved to and off each node
//! ([`MovedBytes`]). A report says which of these moves its measurement includes, so that none is counted twice.

use super::RETRY_INTERVAL;
use crate::model::space::ShardSpace;
use std::time::Duration;
use tidelog_metadata::{Disk, DiskReport, DiskUsage, MovedBytes};
use tidelog_types::{Monotonic, PartitionId};

/// The maximum number of times that the interval between reports doubles.
const BACKOFF_DOUBLINGS_MAX: u32 = 7;
/// The time after which the measurements of all shards reflect a completed move.
const MEASUREMENT_DELAY: Duration = Duration::from_secs(3);

/// One measurement of the sizes of a shard's replicas.
#[derive(Debug, Default)]
pub(crate) struct ReplicaSizes {
    /// The total size of their logs, in bytes.
    pub(crate) bytes: u64,
    /// The partitions that this shard leads and whose size differs from the size in the map, each with its new size in
    /// bytes.
    pub(crate) resized: Vec<(PartitionId, u64)>,
}

/// Exponential backoff for disk reports. If the disk is full, the node's copy of the map may stay stale even though the
/// core has received the report, so the interval doubles for as long as the map shows no new report.
#[derive(Debug, Default)]
struct Backoff {
    /// How many times the interval has doubled so far.
    doublings: u32,
    /// The earliest time of the next report.
    next_report_at: Monotonic,
}

impl Backoff {
    /// Returns whether a report may be sent now, and if so, starts the next, longer interval.
    fn try_acquire(&mut self, now: Monotonic) -> bool {
        let has_elapsed = now >= self.next_report_at;
        if has_elapsed {
            self.next_report_at = now.after(RETRY_INTERVAL * (1 << self.doublings));
            self.doublings = (self.doublings + 1).min(BACKOFF_DOUBLINGS_MAX);
        }
        has_elapsed
    }
}

/// Decides which disk usage reports are due.
#[derive(Debug, Default)]
pub(super) struct DiskReporter {
    /// The last report to the node.
    reported_to_node: Option<ShardSpace>,
    /// The report that the map had at the last check.
    report_in_map: Option<DiskReport>,
    backoff: Backoff,
    /// The moved bytes that the map has shown, and the time from which the node's total includes them.
    unmeasured_moves: Option<(MovedBytes, Monotonic)>,
    /// The moved bytes that the node's total is known to include.
    measured_moves: Option<MovedBytes>,
}

impl DiskReporter {
    /// Returns this shard's disk usage if it has changed enough to be reported to the node.
    pub(super) fn report_for_node(&mut self, space: ShardSpace) -> Option<ShardSpace> {
        self.reported_to_node
            .is_none_or(|reported| space.differs_from(&reported))
            .then(|| *self.reported_to_node.insert(space))
    }

    /// Returns the report for the core, if the map's entry `disk` is outdated and a report is due.
    pub(super) fn report_for_core(
        &mut self,
        now: Monotonic,
        usage: DiskUsage,
        disk: Option<&Disk>,
    ) -> Option<DiskReport> {
        let report_in_map = disk.map(|disk| disk.report);
        let moved = disk.map(|disk| disk.moved).unwrap_or_default();
        // A new report in the map shows that this node's copy is being updated, so the backoff starts over.
        if std::mem::replace(&mut self.report_in_map, report_in_map) != report_in_map {
            self.backoff.doublings = 0;
            self.backoff.next_report_at = self.backoff.next_report_at.min(now.after(RETRY_INTERVAL));
        }
        if let Some((moved, _)) = self.unmeasured_moves.take_if(|(_, measured_at)| now >= *measured_at) {
            self.measured_moves = Some(moved);
        }
        let included_moves = self
            .measured_moves
            .or(report_in_map.map(|report_in_map| report_in_map.included_moves))
            .unwrap_or_default();
        if included_moves != moved {
            self.unmeasured_moves.get_or_insert((moved, now.after(MEASUREMENT_DELAY)));
        }
        let is_outdated = report_in_map.is_none_or(|report_in_map| {
            usage.should_report(&report_in_map.usage) || included_moves != report_in_map.included_moves
        });
        if !is_outdated {
            self.backoff = Backoff::default();
        }
        (is_outdated && self.backoff.try_acquire(now)).then_some(DiskReport { usage, included_moves })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::fixtures::at;

    /// Regression test: a node with a full disk reported it twice a second, because its copy of the map could not be
    /// updated.
    #[test]
    fn report_missing_from_map_is_repeated_with_backoff() {
        let mut reporter = DiskReporter::default();
        let full_disk = DiskUsage { is_full: true, ..DiskUsage::default() };
        let mut reports_sent = |from_second, to_second| {
            (from_second..to_second)
                .filter_map(|second: u64| reporter.report_for_core(at(second * 1000), full_disk, None))
                .count()
        };
        assert_eq!((reports_sent(0, 60), reports_sent(60, 600)), (7, 9));
    }

    #[test]
    fn report_includes_move_only_after_shards_have_measured_it() {
        let mut reporter = DiskReporter::default();
        let usage = |used| DiskUsage::new(1000, 1000, used);
        let moved = MovedBytes { added: 300, removed: 0 };
        let mut disk = Disk {
            report: DiskReport { usage: usage(100), ..Default::default() },
            moved,
            ..Default::default()
        };
        // Returns the used percentage and the included moved bytes of the report, if one is sent at that time.
        let report_at = |(ms, used)| {
            disk.report = reporter.report_for_core(at(ms), usage(used), Some(&disk))?;
            Some((disk.report.usage.used_percent, disk.report.included_moves.added))
        };
        let reports = [(0, 100), (1000, 400), (2000, 400), (3000, 400), (9000, 400)].map(report_at);
        assert_eq!(reports, [None, Some((40, 0)), None, Some((40, 300)), None]);
    }
}
