//! Repeated starts on a corrupt disk. Whatever one recovery accepts, the next must accept too (invariant 51).
//!
//! The [fault atlas](crate::rot) leaves the last batches of a WAL alone, because it demands that all corruption is repaired.
//! A recovery makes most of its decisions about exactly those batches, however. So every run ends by corrupting one of them on
//! each stopped node, and starting the node three times. The first start may be rejected; a later one may not.

use super::{LOSE, Run, SECOND};
use crate::checkers::{Verdict, Violation, broken};
use crate::cluster::ProcessExit;
use crate::rot;

/// The number of batches at the end of a WAL among which one is corrupted. A clean stop ends with a checkpoint's chunk, its end
/// record and a sync marker.
const LAST_BATCHES: usize = 4;

/// The report name of the corruption.
pub(super) const CORRUPT_END: &str = "restarts: after corruption of a last batch";

impl Run {
    /// Cuts the power of a node twice, so that two recoveries meet the corruption that it has just suffered.
    pub(super) fn schedule_two_restarts(&mut self, id: u64) {
        let first = self.world.now() + self.random.below(SECOND / 100);
        self.world.alarm(first, LOSE + id);
        self.world.alarm(first + self.schedule.down_ns.1 + self.random.below(SECOND / 4), LOSE + id);
    }

    /// Corrupts the end of each stopped node's WAL, and starts the node repeatedly. The nodes get no turn.
    pub(super) fn restart_on_corrupt_ends(&mut self) -> Verdict {
        for id in self.profile.nodes.clone() {
            if self.corrupt_a_last_batch(id).is_none() || self.start_and_kill(id)?.is_some() {
                continue;
            }
            *self.dealt.entry(CORRUPT_END).or_insert(0) += 1;
            for _ in 0..2 {
                if let Some(reason) = self.start_and_kill(id)? {
                    return broken(51, format!("node {id} started once, and then no more: {reason}"));
                }
            }
        }
        Ok(())
    }

    fn corrupt_a_last_batch(&mut self, id: u64) -> Option<()> {
        let batches = self.checkers.disk((id, 0))?.places();
        let batch = *self.random.pick(&batches[batches.len().saturating_sub(LAST_BATCHES)..])?;
        let (path, base) = rot::file(&self.world, (id, 0), batch.lsn)?;
        self.world.flip(id, path, batch.lsn - base + self.random.below(batch.records_end)).then_some(())
    }

    /// Starts a node, and kills it before its first turn. Returns the reason if the start was rejected.
    fn start_and_kill(&mut self, id: u64) -> Result<Option<String>, Violation> {
        let exit = self.start_process(id, None);
        self.cluster.reap_process(id);
        self.world.kill(id);
        match exit {
            Some(ProcessExit::Misjudged(reason)) => broken(23, format!("node {id}: {reason}")).map(|()| None),
            exit => Ok(exit.map(|exit| format!("{exit:?}"))),
        }
    }
}
