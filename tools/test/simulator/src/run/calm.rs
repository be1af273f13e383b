//! The period without faults at the end of a run. All nodes return, all damage is repaired, and all replicas converge.
//!
//! It checks invariant 18: a leader soon, new appends, damage found and repaired, equal replicas, clean
//! stops. Each has a bound in simulated time.

use super::{Run, SECOND};
use crate::checkers::{Load, Verdict, Violation, broken, ensure};
use std::time::Duration;

/// The time limit for a clean stop. Operations in flight drain for a bounded time.
const STOP_MAX: Duration = Duration::from_secs(8);
/// The time limit for a node that is still opening its WAL when the faults end.
const OPENING_MAX_NS: u64 = 600 * SECOND;
/// The time limit for a replica that needs another replica's snapshot.
const CATCH_UP_MAX_NS: u64 = 60 * SECOND;
/// The time limit for finding and repairing damage after the faults end.
const HEAL_MAX_NS: u64 = 120 * SECOND;
/// The time limit for a WAL to shrink to its size. Its segments are released as traffic goes on.
const SHRINK_MAX_NS: u64 = 60 * SECOND;
/// The time for which a WAL must then stay small. It may briefly exceed its size by `STAYS_MORE` segments.
const STAYS_NS: u64 = 5 * SECOND;
const STAYS_MORE: u64 = 3;
/// The time limit for a WAL to shrink after the clients have paused. It notices a pause after five seconds.
const PAUSED_SHRINK_MAX_NS: u64 = 20 * SECOND;
/// The interval between two checks for remaining damage.
const HEAL_LOOK_NS: u64 = SECOND / 4;

impl Run {
    /// Heals everything; every node comes back, and soon every partition has a leader (invariant 18).
    pub(super) fn settle_down(&mut self) -> Verdict {
        self.calm = true;
        self.workload.end_lulls();
        self.workload.let_owners_act(false);
        self.world.calm();
        for id in self.profile.nodes.clone() {
            self.put_own_disk_back(id);
        }
        for id in self.profile.nodes.clone() {
            self.boot(id)?;
        }
        // A node that was opening its WAL on a slow disk returns when that is done.
        self.turned.clear();
        let limit = self.world.now() + OPENING_MAX_NS;
        let nodes = self.profile.nodes.len();
        let back = self.until(limit, move |run| run.turned.len() == nodes)?;
        ensure(18, back, || format!("only nodes {:?} came back", self.turned))?;
        // Wait for operations that were stalled when the faults ended.
        self.until(self.world.now() + self.schedule.stall_max_ns(), |_| false)?;
        let patience = u64::try_from(self.cluster.patience().as_nanos()).unwrap_or(SECOND);
        let limit = self.world.now() + patience;
        let led = self.until(limit, |run| run.checkers.led(run.cluster.nodes.values()).is_ok())?;
        match self.checkers.led(self.cluster.nodes.values()) {
            Err(_) if !led && self.cluster.is_unable_to_elect(self.checkers.partitions()) => {
                self.undecided = true;
                Ok(())
            }
            Err(why) if !led => {
                broken(18, format!("ten election time-outs after everything was healed: {why}"))
            }
            _ => Ok(()),
        }
    }

    /// Checks that replicas catch up even if they lack entries that their leaders no longer keep.
    pub(super) fn catch_up(&mut self) -> Verdict {
        let told = |run: &Run| run.checkers.left_behind(run.cluster.nodes.values());
        let caught_up = self.until(self.world.now() + CATCH_UP_MAX_NS, |run| told(run).is_ok())?;
        if caught_up { Ok(()) } else { told(self).or_else(|why| broken(18, why)) }
    }

    /// Checks that new appends are acknowledged in every partition.
    pub(super) fn progress(&mut self) -> Verdict {
        let goal: Vec<u64> = self.workload.acked().iter().map(|acked| acked + 3).collect();
        let patience = u64::try_from(self.cluster.patience().as_nanos()).unwrap_or(SECOND);
        let limit = self.world.now() + patience + 10 * SECOND;
        let reached =
            move |run: &mut Run| run.workload.acked().iter().zip(&goal).all(|(now, goal)| now >= goal);
        let done = self.until(limit, reached)?;
        ensure(18, done, || {
            format!("no progress after healing: acknowledged by partition {:?}", self.workload.acked())
        })
    }

    /// Checks that all damage is found and repaired, even if no client reads it, and that intact data is not taken for
    /// damaged.
    pub(super) fn heal(&mut self) -> Verdict {
        let limit = self.world.now() + HEAL_MAX_NS;
        loop {
            let known = self.cluster.damaged();
            let unhealed = self.atlas.unhealed(&self.checkers);
            let can_be_whole = |at: &(u64, u64, u64)| self.cluster.can_be_whole(at.0, at.1, at.2);
            let (hidden, mut lost): (Vec<_>, Vec<_>) = unhealed.into_iter().partition(can_be_whole);
            let checkpoints = self.atlas.bad_checkpoints(&self.checkers);
            let headers = self.atlas.bad_headers(&self.world);
            lost.extend(self.cluster.every_damaged().into_iter().filter(|at| !can_be_whole(at)));
            // An entry that nobody can repair holds its file.
            let mut files = self.atlas.bad_files(&self.world, &self.checkers);
            files.retain(|(shard, _)| lost.iter().all(|(node, ..)| *node != shard.0));
            if known.is_empty()
                && hidden.is_empty()
                && checkpoints.is_empty()
                && headers.is_empty()
                && files.is_empty()
            {
                self.lost = lost;
                break;
            }
            if self.world.now() >= limit {
                let lacking: Vec<_> = hidden.iter().take(8).map(|lack| self.describe_lack(*lack)).collect();
                return broken(
                    18,
                    format!(
                        "(node, partition, damaged entries) {known:?} are known and not repaired; {} entries lie in damaged ranges: {lacking:?}; \
                         bad checkpoints (node, position) {checkpoints:?} are still named; the headers {headers:?} and the files {files:?} are not written again",
                        hidden.len()
                    ),
                );
            }
            self.until(self.world.now() + HEAL_LOOK_NS, |_| false)?;
        }
        if self.atlas.is_untouched() && self.read_errors() == 0 {
            let found = self.cluster.scrub_findings();
            ensure(8, found.is_empty(), || format!("damage was found where none was done: {found:?}"))?;
        }
        Ok(())
    }

    /// Checks that each WAL shrinks to little more than the entries that its replicas keep: under load, where it must stay
    /// that small, and further when the clients pause (invariant 25).
    pub(super) fn stay_small(&mut self) -> Verdict {
        // A replica may at any moment release all entries that it retained for peers or until a snapshot. The WAL then
        // needs time to shrink again, once for each partition.
        let mut tries = self.profile.partitions;
        while let Err(why) = self.stays_small()? {
            ensure(25, tries > 0, || format!("it was less a moment ago: {why}"))?;
            tries -= 1;
        }
        self.workload.rest(true);
        self.shrink(Load::Paused, PAUSED_SHRINK_MAX_NS)?;
        self.workload.rest(false);
        Ok(())
    }

    /// Waits until the WALs have shrunk. The inner result says whether they stay small.
    fn stays_small(&mut self) -> Result<Result<(), String>, Violation> {
        self.shrink(Load::Appends { more: 0 }, SHRINK_MAX_NS)?;
        let limit = self.world.now() + STAYS_NS;
        while self.world.now() < limit {
            self.until(self.world.now() + HEAL_LOOK_NS, |_| false)?;
            if let Err(why) = self.checkers.small(Load::Appends { more: STAYS_MORE }) {
                return Ok(Err(why));
            }
        }
        Ok(Ok(()))
    }

    fn shrink(&mut self, load: Load, within_ns: u64) -> Verdict {
        let limit = self.world.now() + within_ns;
        while let Err(why) = self.checkers.small(load) {
            ensure(25, self.world.now() < limit, || why)?;
            self.until(self.world.now() + HEAL_LOOK_NS, |_| false)?;
        }
        Ok(())
    }

    /// Describes a damaged entry and its copies on other nodes.
    fn describe_lack(&self, (node, partition, index): (u64, u64, u64)) -> String {
        let wanted = self.checkers.log(node, partition).and_then(|log| log.entry(index).copied());
        let others: Vec<_> = self
            .checkers
            .disks()
            .filter(|(other, disk)| other.0 != node && disk.log(partition).last() > 0)
            .map(|(other, disk)| {
                let log = disk.log(partition);
                let same = log.entry(index).map(|e| e.generation) == wanted.map(|e| e.generation);
                let bad = log
                    .entry(index)
                    .is_some_and(|e| self.atlas.has_bad_copy((other, disk), (partition, index, e.hash), e));
                format!("node {other:?}: low-water {}, same {same}, bad {bad}", log.low_water)
            })
            .collect();
        let own = self.cluster.describe_scrub(node, partition);
        format!("node {node} ({own}) partition {partition} index {index} at {wanted:?}, {others:?}")
    }

    /// Stops new requests and checks that all replicas converge.
    pub(super) fn converge(&mut self) -> Verdict {
        self.workload.stop();
        let patience = u64::try_from(self.cluster.patience().as_nanos()).unwrap_or(SECOND);
        let limit = self.world.now() + patience + 30 * SECOND;
        let quiet = self.until(limit, |run| run.workload.is_idle() && run.cluster.embedders_idle())?;
        ensure(18, quiet, || "requests without an answer, though everything works".into())?;
        let limit = self.world.now() + patience;
        let same = self.until(limit, |run| run.checkers.converged(run.cluster.nodes.values()).is_ok())?;
        match self.checkers.converged(self.cluster.nodes.values()) {
            Err(why) if !same => broken(18, why),
            _ => Ok(()),
        }
    }

    /// Checks that every node stops cleanly within its bound.
    pub(super) fn stop_all(&mut self) -> Verdict {
        self.closing = true;
        for id in self.cluster.up() {
            self.cluster.stop(id);
        }
        let limit = self.world.now() + u64::try_from(STOP_MAX.as_nanos()).unwrap_or(SECOND);
        let stopped = self.until(limit, |run| run.cluster.up().is_empty())?;
        ensure(18, stopped, || format!("nodes {:?} do not stop", self.cluster.up()))
    }
}
