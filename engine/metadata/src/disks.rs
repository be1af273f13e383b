//! The disk usage that nodes report, and the watermarks that it is compared with.
//!
//! A disk's *size* is the space that the node's WALs occupy plus the free space, so the files of other programs make a
//! disk smaller, not fuller. Its *used* part is the data that the node must retain: garbage and the logs of removed
//! replicas count as free.
//!
//! All watermarks are derived from the cluster setting `disk-high`: the usage above which replicas are moved off a
//! disk.
//!
//! Reports lag behind reality. The partition map therefore keeps running totals of the bytes that moves add to a node
//! and remove from it, and each report states the totals that it already includes. A node that has never reported is
//! treated as having no space.

use serde::{Deserialize, Serialize};

/// The smallest change in a partition's size that its leader reports.
const RESIZE_BYTES_MIN: u64 = 1 << 20;

/// The state of a node's disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DiskUsage {
    /// The size of the whole file system, in bytes.
    pub total_bytes: u64,
    /// The bytes that the node's WALs occupy or could grow into.
    pub size_bytes: u64,
    /// The part of `size_bytes` that the node needs for its replicas, in percent.
    pub used_percent: u8,
    /// Whether a shard is rejecting entries because it is out of space.
    pub is_full: bool,
}

impl DiskUsage {
    /// Returns the usage of a disk that is not full.
    pub fn new(total_bytes: u64, size_bytes: u64, used_bytes: u64) -> DiskUsage {
        let percent = (u128::from(used_bytes) * 100).div_ceil(u128::from(size_bytes.max(1)));
        DiskUsage { total_bytes, size_bytes, used_percent: percent.min(100) as u8, is_full: false }
    }

    /// The bytes by which the node's replicas could still grow.
    pub fn free_bytes(&self) -> u64 {
        if self.is_full { 0 } else { self.size_bytes / 100 * 100u64.saturating_sub(self.used_percent.into()) }
    }

    /// Whether this usage differs enough from the previously reported one to be reported. A decrease must be at least
    /// two percentage points, so that a usage that hovers around a boundary is not reported again and again. The sizes
    /// must change by more than a sixteenth.
    pub fn should_report(&self, previous: &DiskUsage) -> bool {
        let differs_much = |current: u64, previous: u64| current.abs_diff(previous) > previous / 16;
        self.is_full != previous.is_full
            || !(previous.used_percent.saturating_sub(1)..=previous.used_percent).contains(&self.used_percent)
            || differs_much(self.size_bytes, previous.size_bytes)
            || differs_much(self.total_bytes, previous.total_bytes)
    }

    /// Returns `percent` of the disk's size, in bytes.
    pub(crate) fn percent_to_bytes(&self, percent: u8) -> u64 {
        (self.size_bytes / 100).saturating_mul(percent.into())
    }
}

/// Whether a leader should report that its partition's size is `bytes`, given that the partition map records
/// `recorded_bytes`. The size must have changed by more than an eighth, and by more than 1 MiB.
pub fn should_report_size(recorded_bytes: u64, bytes: u64) -> bool {
    bytes.abs_diff(recorded_bytes) > (recorded_bytes / 8).max(RESIZE_BYTES_MIN)
}

/// Running totals of the bytes of all replicas that have moved to a node, and of those that have moved off it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct MovedBytes {
    /// The bytes of replicas that were added to the node.
    pub added: u64,
    /// The bytes of replicas that were removed from the node.
    pub removed: u64,
}

/// A node's report of its disk usage.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DiskReport {
    /// The state of the disk.
    pub usage: DiskUsage,
    /// The value of [`Disk::moved`] that `usage` already reflects.
    pub included_moves: MovedBytes,
}

/// The partition map's entry for a node's disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Disk {
    /// The last report.
    pub report: DiskReport,
    /// The totals of all completed moves.
    pub moved: MovedBytes,
    /// Whether the usage has recently exceeded the `disk-high` watermark.
    pub pressure: DiskPressure,
}

/// The state of a disk relative to the `disk-high` watermark, with hysteresis.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum DiskPressure {
    /// The usage has not exceeded `disk-high`, or has since fallen to two thirds of it.
    #[default]
    None,
    /// The usage has exceeded `disk-high` and has not yet fallen ten percentage points below it, so replicas are moved
    /// off the disk.
    High,
    /// Enough replicas have moved off the disk. Balancing moves none back, even if too many were moved because their
    /// recorded sizes were stale.
    Relieved,
}

impl Disk {
    /// Updates the pressure by comparing the last report with the `disk-high` watermark.
    pub(crate) fn update_pressure(&mut self, high_percent: u8) {
        let is_above = |percent: u8| self.report.usage.used_percent > percent;
        self.pressure = match self.pressure {
            _ if is_above(high_percent) => DiskPressure::High,
            DiskPressure::High if is_above(DiskWatermark::Relieved.percent(high_percent)) => {
                DiskPressure::High
            }
            DiskPressure::High | DiskPressure::Relieved if is_above(high_percent / 3 * 2) => {
                DiskPressure::Relieved
            }
            _ => DiskPressure::None,
        };
    }

    /// Whether replicas should be moved off the disk.
    pub(crate) fn is_under_pressure(&self) -> bool {
        self.pressure == DiskPressure::High
    }
}

/// A threshold for the usage of a disk. The discriminant is its distance below `disk-high`, in percentage points.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskWatermark {
    /// Above this watermark, replicas are moved off the disk.
    High = 0,
    /// Re-replication and drains fill a disk up to this watermark.
    Repair = 5,
    /// Replicas are moved off a disk under pressure until its usage is down to this watermark.
    Relieved = 10,
    /// Balancing fills a disk up to this watermark. Above it, a node deletes the logs of removed replicas.
    Balance = 15,
}

impl DiskWatermark {
    /// The watermark in percent, given that `disk-high` is `high_percent`.
    pub fn percent(self, high_percent: u8) -> u8 {
        high_percent.saturating_sub(self as u8)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_hovering_at_boundary_is_reported_once() {
        let usage = |used_bytes| DiskUsage::new(10_000, 10_000, used_bytes);
        let reports =
            [5000, 5001, 4999, 5001, 4900, 20_000].into_iter().scan(usage(0), |reported, used_bytes| {
                let is_reported = usage(used_bytes).should_report(reported);
                *reported = if is_reported { usage(used_bytes) } else { *reported };
                Some(is_reported.then_some(reported.used_percent))
            });
        assert_eq!(Vec::from_iter(reports), [Some(50), Some(51), None, None, Some(49), Some(100)]);
    }
}
