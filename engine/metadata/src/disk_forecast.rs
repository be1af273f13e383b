//! The disk space that remains for new replicas, after the moves that the [reports of nodes](crate::disks) do not yet
//! include.

use crate::disks::{Disk, DiskPressure, DiskWatermark, MovedBytes};
use crate::nodes::NodeTable;
use std::collections::BTreeMap;
use tidelog_types::NodeId;

/// The projected usage of all disks, including the moves that are in progress or planned.
#[derive(Debug)]
pub(crate) struct DiskForecast<'a> {
    nodes: &'a NodeTable,
    high_percent: u8,
    moving_bytes: BTreeMap<NodeId, MovedBytes>,
}

impl<'a> DiskForecast<'a> {
    /// Returns a forecast without any moves. `high_percent` is the cluster setting `disk-high`: the usage above which
    /// replicas are moved off a disk.
    pub(crate) fn new(nodes: &'a NodeTable, high_percent: u8) -> DiskForecast<'a> {
        DiskForecast { nodes, high_percent, moving_bytes: BTreeMap::new() }
    }

    /// Accounts for a move that adds a replica of `bytes` to each of `targets`, and removes one from each of `sources`.
    pub(crate) fn record_move(&mut self, targets: &[NodeId], sources: &[NodeId], bytes: u64) {
        for node in targets {
            let added = &mut self.moving_bytes.entry(*node).or_default().added;
            *added = added.saturating_add(bytes);
        }
        for node in sources {
            let removed = &mut self.moving_bytes.entry(*node).or_default().removed;
            *removed = removed.saturating_add(bytes);
        }
    }

    /// Returns a node's disk, and the moves that its last report does not include.
    fn unreported_moves(&self, node: NodeId) -> Option<(&Disk, MovedBytes)> {
        let disk = self.nodes.disk(node)?;
        let moving_bytes = self.moving_bytes.get(&node).copied().unwrap_or_default();
        let unreported_bytes = |field: fn(MovedBytes) -> u64| {
            field(disk.moved)
                .saturating_sub(field(disk.report.included_moves))
                .saturating_add(field(moving_bytes))
        };
        let added = unreported_bytes(|bytes| bytes.added);
        let removed = unreported_bytes(|bytes| bytes.removed);
        Some((disk, MovedBytes { added, removed }))
    }

    /// The bytes that a node can accept before it reaches `watermark`, or `None` if it cannot accept any replica.
    /// Replicas that move off the node free no space until the node has reported it.
    pub(crate) fn available_bytes(&self, node: NodeId, watermark: DiskWatermark) -> Option<u64> {
        let (disk, moved) = self.unreported_moves(node)?;
        // Balancing must not refill a disk that replicas have just been moved off.
        let is_closed_to_balancing =
            watermark == DiskWatermark::Balance && disk.pressure == DiskPressure::Relieved;
        let usage = Some(disk.report.usage).filter(|usage| !usage.is_full && !is_closed_to_balancing)?;
        let headroom_percent = watermark.percent(self.high_percent).checked_sub(usage.used_percent)?;
        usage.percent_to_bytes(headroom_percent).checked_sub(moved.added)
    }

    /// Whether more replicas must be moved off a node to relieve its disk.
    pub(crate) fn must_shed(&self, node: NodeId) -> bool {
        let target_percent = DiskWatermark::Relieved.percent(self.high_percent);
        self.unreported_moves(node).is_some_and(|(disk, moved)| {
            let usage = disk.report.usage;
            disk.is_under_pressure()
                && usage.percent_to_bytes(usage.used_percent.saturating_sub(target_percent)) > moved.removed
        })
    }
}
