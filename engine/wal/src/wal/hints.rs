//! Periodically writes the high-water marks of the partitions, as hints for the next recovery.
//!
//! Each hint is one record in the growing batch.

use super::shared_state::SharedState;
use crate::Busy;
use crate::batch::layout::{RecordClass, RecordShape};
use core::time::Duration;
use std::collections::VecDeque;
use tidelog_types::{Index, Monotonic, PartitionId, RecordHeader, RecordKind};

/// The interval at which hints are written.
const HINT_INTERVAL: Duration = Duration::from_millis(100);
/// The lower and upper limits on the hints that one interval writes, if that many are pending.
const HINTS_MIN: usize = 128;
const HINTS_MAX: usize = 1024;
/// Within those limits, an interval writes the number of pending hints divided by this. With thousands of active
/// partitions, each then gets a hint about once a second. There would otherwise be nearly as many hints as entries.
const PENDING_PER_HINT: usize = 10;

/// The partitions whose high-water mark has yet to be written.
#[derive(Debug)]
pub(super) struct Hints {
    partitions: VecDeque<PartitionId>,
    next_at: Monotonic,
}

impl Hints {
    pub(super) fn new(now: Monotonic) -> Hints {
        Hints { partitions: VecDeque::new(), next_at: now.after(HINT_INTERVAL) }
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.partitions.is_empty()
    }

    /// The time at which the next hints are written, if there are any.
    pub(super) const fn next_at(&self) -> Monotonic {
        self.next_at
    }

    /// Records a partition's high-water mark, capped at its last index.
    pub(super) fn record(&mut self, shared: &mut SharedState, partition: PartitionId, mark: Index) {
        let Some(log) = shared.partitions.get_mut(partition) else { return };
        log.high_water = log.high_water.max(mark.min(log.last.index));
        if log.high_water > log.high_water_written && !log.high_water_dirty {
            log.high_water_dirty = true;
            self.partitions.push_back(partition);
        }
    }

    /// Puts one interval's share of the pending hints into the growing batch of a busy WAL.
    pub(super) fn append_share(&mut self, shared: &mut SharedState) {
        self.append(shared, (self.partitions.len() / PENDING_PER_HINT).clamp(HINTS_MIN, HINTS_MAX));
    }

    /// Puts as many hints as fit into the growing batch.
    pub(super) fn append_pending(&mut self, shared: &mut SharedState) {
        self.append(shared, HINTS_MAX);
    }

    fn append(&mut self, shared: &mut SharedState, count_max: usize) {
        self.next_at = shared.clock.now.after(HINT_INTERVAL);
        for _ in 0..count_max {
            let Some(&partition) = self.partitions.front() else { break };
            if append_hint(shared, partition, RecordClass::Bulk).is_err() {
                break;
            }
            self.partitions.pop_front();
            if let Some(log) = shared.partitions.get_mut(partition) {
                log.high_water_dirty = false;
            }
        }
    }
}

/// Puts a partition's hint into the growing batch, unless it has been written already or the partition was deleted.
pub(super) fn append_hint(
    shared: &mut SharedState,
    partition: PartitionId,
    class: RecordClass,
) -> Result<(), Busy> {
    let Some(log) = shared.partitions.get(partition) else { return Ok(()) };
    // Cap the high-water mark, because it must not cover entries that come after the hint in the WAL.
    let mark = log.high_water.min(log.last.index);
    if mark <= log.high_water_written {
        return Ok(());
    }
    let header = RecordHeader {
        index: mark,
        cluster: shared.options.cluster_tag,
        ..RecordHeader::new(RecordKind::HighWater, partition)
    };
    let span_count = 1;
    let plan = shared.plan_records(std::iter::once(RecordShape::of(&header)), span_count, class)?;
    shared.growing.apply_plan(plan);
    shared.growing.put_control(&header);
    if let Some(log) = shared.partitions.get_mut(partition) {
        log.high_water_written = mark;
    }
    Ok(())
}
