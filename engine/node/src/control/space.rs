//! The reports about space: the sizes of partitions, each shard's part of the disk, and the disk of the whole node.
//!
//! Each shard counts its replicas about once a second. It reports the partitions that it leads to the core, and its sum to the
//! node. Shard 0 reports the node's sum to the core.

use super::REPEAT_AFTER;
use crate::model::space::ShardSpace;
use std::time::Duration;
use tidelog_metadata::{Disk, DiskReport, DiskUsage, MovedBytes};
use tidelog_types::{Monotonic, PartitionId};

/// The maximum number of doublings of the time between two reports.
const DOUBLINGS_MAX: u32 = 7;
/// The time after which the counts of all shards include a move that has ended.
const COUNTED_WITHIN: Duration = Duration::from_secs(3);

/// One count of a shard's replicas.
#[derive(Debug, Default)]
pub(crate) struct ReplicaSizes {
    /// Bytes of all their logs.
    pub(crate) bytes: u64,
    /// The partitions that are led here and have another size in the map.
    pub(crate) resized: Vec<(PartitionId, u64)>,
}

/// The time of the next report. On a full disk a node's copy of the map may stay old although the core has the report, so
/// the time doubles while the map shows none.
#[derive(Debug, Default)]
struct BackOff {
    doublings: u32,
    until: Monotonic,
}

impl BackOff {
    fn allows(&mut self, now: Monotonic) -> bool {
        let is_over = now >= self.until;
        if is_over {
            self.until = now.after(REPEAT_AFTER * (1 << self.doublings));
            self.doublings = (self.doublings + 1).min(DOUBLINGS_MAX);
        }
        is_over
    }
}

/// Decides which reports of the disk are due.
#[derive(Debug, Default)]
pub(super) struct DiskReporter {
    /// The last report to the node.
    told: Option<ShardSpace>,
    /// The report that the map had at the last check.
    known: Option<DiskReport>,
    back_off: BackOff,
    /// The moves that the map has shown, and the time from which the node's sum includes them.
    seen: Option<(MovedBytes, Monotonic)>,
    counted: Option<MovedBytes>,
}

impl DiskReporter {
    /// Returns this shard's part of the disk, if the node should hear it.
    pub(super) fn for_node(&mut self, space: ShardSpace) -> Option<ShardSpace> {
        self.told.is_none_or(|told| space.differs_from(&told)).then(|| *self.told.insert(space))
    }

    /// Returns the report for the core, if the map's entry `disk` is outdated and a report is due.
    pub(super) fn for_core(
        &mut self,
        now: Monotonic,
        usage: DiskUsage,
        disk: Option<&Disk>,
    ) -> Option<DiskReport> {
        let (known, moved) = (disk.map(|disk| disk.report), disk.map(|disk| disk.moved).unwrap_or_default());
        if std::mem::replace(&mut self.known, known) != known {
            self.back_off.doublings = 0;
            self.back_off.until = self.back_off.until.min(now.after(REPEAT_AFTER));
        }
        if let Some((moved, _)) = self.seen.take_if(|(_, from)| now >= *from) {
            self.counted = Some(moved);
        }
        let includes = self.counted.or(known.map(|known| known.includes)).unwrap_or_default();
        if includes != moved {
            self.seen.get_or_insert((moved, now.after(COUNTED_WITHIN)));
        }
        let is_news =
            known.is_none_or(|known| usage.differs_from(&known.usage) || includes != known.includes);
        if !is_news {
            self.back_off = BackOff::default();
        }
        (is_news && self.back_off.allows(now)).then_some(DiskReport { usage, includes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::fixtures::at;

    /// Regression: a node with a full disk reported that twice a second, because its copy of the map could not follow.
    #[test]
    fn a_report_that_the_map_does_not_show_is_repeated_less_and_less() {
        let (mut disk, full) = (DiskReporter::default(), DiskUsage { is_full: true, ..DiskUsage::default() });
        let mut sent = |from, to| {
            (from..to).filter_map(|second: u64| disk.for_core(at(second * 1000), full, None)).count()
        };
        assert_eq!((sent(0, 60), sent(60, 600)), (7, 9));
    }

    #[test]
    fn a_report_includes_a_move_only_when_the_shards_have_counted_it() {
        let (mut reporter, usage) = (DiskReporter::default(), |used| DiskUsage::new(1000, 1000, used));
        let moved = MovedBytes { gained: 300, lost: 0 };
        let mut disk = Disk {
            report: DiskReport { usage: usage(100), ..Default::default() },
            moved,
            ..Default::default()
        };
        let reported = |(ms, used)| {
            disk.report = reporter.for_core(at(ms), usage(used), Some(&disk))?;
            Some((disk.report.usage.used_percent, disk.report.includes.gained))
        };
        let reports = [(0, 100), (1000, 400), (2000, 400), (3000, 400), (9000, 400)].map(reported);
        assert_eq!(reports, [None, Some((40, 0)), None, Some((40, 300)), None]);
    }
}
