//! The disks of the nodes, as these report them, and the room that is left for replicas.
//!
//! A disk's *size* is what the node's WALs take, and the free space. So the files of other programs make a disk smaller,
//! not fuller. Its *used* part is what the node must keep: garbage and the logs of removed replicas count as free.
//!
//! Reports are late. The map therefore sums up the bytes that moves bring to a node and take from it, and each report says
//! up to which sums it includes them. A node that has not reported has no room.

use crate::map::PartitionMap;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tidelog_types::NodeId;

/// The least change of a partition's size that its leader reports.
const RESIZE_BYTES_MIN: u64 = 1 << 20;

/// The state of a node's disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DiskUsage {
    /// Bytes of the whole file system.
    pub total_bytes: u64,
    /// Bytes that the node's WALs take or could take.
    pub size_bytes: u64,
    /// The part of `size_bytes` that the node needs for its replicas, in percent.
    pub used_percent: u8,
    /// Whether a shard refuses entries for lack of space.
    pub is_full: bool,
}

impl DiskUsage {
    /// Returns the usage of a disk that is not full.
    pub fn new(total_bytes: u64, size_bytes: u64, used_bytes: u64) -> DiskUsage {
        let percent = (u128::from(used_bytes) * 100).div_ceil(u128::from(size_bytes.max(1)));
        DiskUsage { total_bytes, size_bytes, used_percent: percent.min(100) as u8, is_full: false }
    }

    /// Whether a node reports this usage after it has reported `before`. A fall needs two steps, so that a usage near a step
    /// is not reported again and again.
    pub fn differs_from(&self, before: &DiskUsage) -> bool {
        let is_far = |now: u64, before: u64| now.abs_diff(before) > before / 16;
        self.is_full != before.is_full
            || !(before.used_percent.saturating_sub(1)..=before.used_percent).contains(&self.used_percent)
            || is_far(self.size_bytes, before.size_bytes)
            || is_far(self.total_bytes, before.total_bytes)
    }

    fn part(&self, percent: u8) -> u64 {
        (self.size_bytes / 100).saturating_mul(percent.into())
    }
}

/// Whether a leader reports that its partition has `bytes`, while the map says `known`.
pub fn is_resized(known: u64, bytes: u64) -> bool {
    bytes.abs_diff(known) > (known / 8).max(RESIZE_BYTES_MIN)
}

/// The bytes of all replicas that have come to a node, and of those that have left it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct MovedBytes {
    /// The replicas that have come.
    pub gained: u64,
    /// The replicas that have left.
    pub lost: u64,
}

/// A node's report of its disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DiskReport {
    /// The state of the disk.
    pub usage: DiskUsage,
    /// The value of [`Disk::moved`] that the usage includes.
    pub includes: MovedBytes,
}

/// The map's entry for a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Disk {
    /// The last report.
    pub report: DiskReport,
    /// The moves that have ended.
    pub moved: MovedBytes,
    /// Whether the usage has passed `disk-high` lately.
    pub crowding: DiskPressure,
}

/// The state of a disk after its usage has passed `disk-high`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum DiskPressure {
    /// It has not passed the mark, or has fallen to two thirds of it since.
    #[default]
    None,
    /// It has not yet fallen ten points below the mark, so replicas leave.
    Crowded,
    /// Enough replicas have left. Balancing brings none back, even if too many left because their sizes were out of date.
    Relieved,
}

impl Disk {
    /// Judges the last report by the mark `disk-high`.
    pub(crate) fn judge(&mut self, high_percent: u8) {
        let is_above = |percent: u8| self.report.usage.used_percent > percent;
        self.crowding = match self.crowding {
            _ if is_above(high_percent) => DiskPressure::Crowded,
            DiskPressure::Crowded if is_above(DiskMark::Relieved.percent(high_percent)) => {
                DiskPressure::Crowded
            }
            DiskPressure::Crowded | DiskPressure::Relieved if is_above(high_percent / 3 * 2) => {
                DiskPressure::Relieved
            }
            _ => DiskPressure::None,
        };
    }

    /// Whether replicas leave the disk.
    pub(crate) fn is_crowded(&self) -> bool {
        self.crowding == DiskPressure::Crowded
    }
}

/// A limit for the usage of a disk. Its value is its distance below `disk-high`, in points.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskMark {
    /// Above it, replicas leave the disk.
    High = 0,
    /// Healing and drains fill a disk up to it.
    Refill = 5,
    /// Replicas leave a crowded disk down to it.
    Relieved = 10,
    /// Balancing fills a disk up to it. Above it, a node deletes the logs of removed replicas.
    Balance = 15,
}

impl DiskMark {
    /// The limit in percent, if `disk-high` is `high_percent`.
    pub fn percent(self, high_percent: u8) -> u8 {
        high_percent.saturating_sub(self as u8)
    }
}

/// The disks with the moves that are ordered, or planned.
#[derive(Debug)]
pub(crate) struct DiskForecast<'a> {
    map: &'a PartitionMap,
    under_way: BTreeMap<NodeId, MovedBytes>,
}

impl<'a> DiskForecast<'a> {
    pub(crate) fn of(map: &'a PartitionMap) -> DiskForecast<'a> {
        let mut room = DiskForecast { map, under_way: BTreeMap::new() };
        for (partition, order) in map.orders() {
            let (come, go) = order.moved();
            room.note(&come, &go, map.held(partition).map_or(0, |held| held.bytes));
        }
        room
    }

    /// Counts a move.
    pub(crate) fn note(&mut self, come: &[NodeId], go: &[NodeId], bytes: u64) {
        for node in come {
            let gained = &mut self.under_way.entry(*node).or_default().gained;
            *gained = gained.saturating_add(bytes);
        }
        for node in go {
            let lost = &mut self.under_way.entry(*node).or_default().lost;
            *lost = lost.saturating_add(bytes);
        }
    }

    /// The disk of a node, and the moves that its report does not include.
    fn unreported(&self, node: NodeId) -> Option<(&Disk, MovedBytes)> {
        let (disk, more) =
            (self.map.nodes().disk(node)?, self.under_way.get(&node).copied().unwrap_or_default());
        let rest = |of: fn(MovedBytes) -> u64| {
            of(disk.moved).saturating_sub(of(disk.report.includes)).saturating_add(of(more))
        };
        Some((disk, MovedBytes { gained: rest(|it| it.gained), lost: rest(|it| it.lost) }))
    }

    /// The bytes that a node can take up to a mark, or `None` if it can take no replica. Replicas that leave it make no room
    /// before it has reported that.
    pub(crate) fn left(&self, node: NodeId, mark: DiskMark) -> Option<u64> {
        let (disk, moved) = self.unreported(node)?;
        let is_spared = mark == DiskMark::Balance && disk.crowding == DiskPressure::Relieved;
        let usage = Some(disk.report.usage).filter(|usage| !usage.is_full && !is_spared)?;
        let points = mark.percent(self.map.settings().disk_high_percent).checked_sub(usage.used_percent)?;
        usage.part(points).checked_sub(moved.gained)
    }

    /// Whether more replicas must leave a node for the sake of its disk.
    pub(crate) fn must_shed(&self, node: NodeId) -> bool {
        let mark = DiskMark::Relieved.percent(self.map.settings().disk_high_percent);
        self.unreported(node).is_some_and(|(disk, moved)| {
            let usage = disk.report.usage;
            disk.is_crowded() && usage.part(usage.used_percent.saturating_sub(mark)) > moved.lost
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_usage_near_a_step_is_reported_once() {
        let usage = |used| DiskUsage::new(10_000, 10_000, used);
        let reports = [5000, 5001, 4999, 5001, 4900, 20_000].into_iter().scan(usage(0), |told, used| {
            let differs = usage(used).differs_from(told);
            *told = if differs { usage(used) } else { *told };
            Some(differs.then_some(told.used_percent))
        });
        assert_eq!(Vec::from_iter(reports), [Some(50), Some(51), None, None, Some(49), Some(100)]);
    }
}
