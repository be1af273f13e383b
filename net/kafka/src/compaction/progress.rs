//! [`Progress`] records the backlog and the failures of compaction, for the gateway's metrics.

use std::collections::{BTreeMap, BTreeSet};
use tidelog_protocol::{CompactionFailure, CompactionReport};
use tidelog_types::{PartitionId, filled};

#[derive(Default)]
pub(crate) struct Progress {
    /// The dirty bytes of each partition that this node leads, as of its last inspection.
    dirty_bytes: BTreeMap<PartitionId, u64>,
    /// The partitions whose last attempt has failed.
    failing: BTreeMap<PartitionId, CompactionFailure>,
    due_partitions: u64,
    cycles: u64,
    failures: u64,
}

impl Progress {
    /// Forgets the partitions that this node no longer compacts, and records how many of the others are due.
    pub(super) fn on_scan(&mut self, led_partitions: &BTreeSet<PartitionId>, due_partitions: usize) {
        self.dirty_bytes.retain(|id, _| led_partitions.contains(id));
        self.failing.retain(|id, _| led_partitions.contains(id));
        self.due_partitions = due_partitions as u64;
    }

    pub(super) fn on_inspected(&mut self, id: PartitionId, dirty_bytes: u64) {
        self.dirty_bytes.insert(id, dirty_bytes);
    }

    /// Records that a partition needs no cycle, so that its earlier failures no longer matter.
    pub(super) fn on_idle(&mut self, id: PartitionId) {
        self.failing.remove(&id);
    }

    pub(super) fn on_compacted(&mut self, id: PartitionId) {
        self.failing.remove(&id);
        self.cycles += 1;
    }

    pub(super) fn on_failed(&mut self, id: PartitionId, topic: &str, error: String) {
        let attempts = self.failing.get(&id).map_or(0, |failure| failure.attempts) + 1;
        self.failing.insert(id, filled!(CompactionFailure { topic: topic.into(), attempts, error }));
        self.failures += 1;
    }

    pub(crate) fn report(&self) -> CompactionReport {
        filled!(CompactionReport {
            dirty_bytes: self.dirty_bytes.values().sum(),
            due_partitions: self.due_partitions,
            cycles: self.cycles,
            failures: self.failures,
            worst_failure: self.failing.values().max_by_key(|failure| failure.attempts).cloned(),
        })
    }
}
