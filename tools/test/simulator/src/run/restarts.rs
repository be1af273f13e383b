//! Repeated starts on a corrupt disk. Whatever one WAL recovery accepts, the next must accept too (invariant 51).
//!
//! The [fault atlas](crate::corruption) never corrupts the last batches of a WAL, because it requires all corruption to
//! be repaired. However, a recovery makes most of its decisions about exactly those batches. Every run therefore ends
//! by corrupting one of them on each stopped node, and starting the node three times. The first start may fail, but if
//! it succeeds, the later ones must succeed too.

use super::{ALARM_POWER_LOSS, Run, SECOND};
use crate::checkers::{CheckResult, Violation, violated};
use crate::node::ProcessExit;
use crate::wal_reader;

/// One of this many batches at the end of a WAL is corrupted. After a clean stop, a WAL ends with a checkpoint's chunk,
/// its end record and a sync marker, which records that the earlier batches were fsynced.
const LAST_BATCHES: usize = 4;

/// The name of this fault in reports.
pub(super) const CORRUPT_END: &str = "restarts: after corruption of a last batch";

impl Run {
    /// Schedules two power losses for a node, so that two recoveries encounter the corruption that it has just
    /// suffered.
    pub(super) fn schedule_two_restarts(&mut self, id: u64) {
        let first_crash_at = self.world.now() + self.random.below(SECOND / 100);
        self.world.set_alarm(first_crash_at, ALARM_POWER_LOSS + id);
        self.world.set_alarm(
            first_crash_at + self.schedule.downtime_ns.1 + self.random.below(SECOND / 4),
            ALARM_POWER_LOSS + id,
        );
    }

    /// Corrupts the end of each stopped node's WAL, and starts the node repeatedly. The nodes never run a tick.
    pub(super) fn restart_on_corrupt_ends(&mut self) -> CheckResult {
        for id in self.profile.nodes.clone() {
            if self.corrupt_trailing_batch(id).is_none() || self.start_and_kill(id)?.is_some() {
                continue;
            }
            *self.fault_counts.entry(CORRUPT_END).or_insert(0) += 1;
            for _ in 0..2 {
                if let Some(reason) = self.start_and_kill(id)? {
                    return violated(
                        51,
                        format!("node {id} started once, but a later start failed: {reason}"),
                    );
                }
            }
        }
        Ok(())
    }

    /// Flips a bit in one of the last batches of the WAL of shard 0. Returns `None` if nothing could be corrupted.
    fn corrupt_trailing_batch(&mut self, id: u64) -> Option<()> {
        let batches = self.checkers.disk((id, 0))?.batches();
        let batch = *self.random.pick(&batches[batches.len().saturating_sub(LAST_BATCHES)..])?;
        let (path, base_lsn) = wal_reader::segment_file(&self.world, (id, 0), batch.lsn)?;
        self.world
            .flip_bit(id, path, batch.lsn - base_lsn + self.random.below(batch.records_end))
            .then_some(())
    }

    /// Starts a node, and kills it before its first tick. Returns the reason if the start was rejected.
    fn start_and_kill(&mut self, id: u64) -> Result<Option<String>, Violation> {
        let exit = self.start_process(id, None);
        self.cluster.reap_process(id);
        self.world.kill(id);
        match exit {
            Some(ProcessExit::Mispredicted(reason)) => {
                violated(23, format!("node {id}: {reason}")).map(|()| None)
            }
            exit => Ok(exit.map(|exit| format!("{exit:?}"))),
        }
    }
}
