//! The fault-free phase at the end of a run, in which all nodes come back, all corruption is repaired, and all replicas
//! converge.
//!
//! This phase checks liveness (invariant 18): every partition soon has a leader and acknowledges new appends,
//! corruption is found and repaired, replicas become identical, and nodes stop cleanly. Each step has a time limit in
//! simulated time.

use super::{Run, SECOND};
use crate::checkers::{CheckResult, Load, Violation, ensure, violated};
use std::time::Duration;

/// The time limit for a clean stop. Operations in flight drain for a bounded time.
const STOP_MAX: Duration = Duration::from_secs(8);
/// The time limit for a node that is still opening its WAL when the faults end.
const WAL_OPEN_MAX_NS: u64 = 600 * SECOND;
/// The clients pause after this time until such a node is back. Otherwise it would be minutes behind, which the time
/// limits of the later checks do not allow for (seed 1040594).
const WAL_OPEN_UNDER_LOAD_NS: u64 = 10 * SECOND;
/// The time limit for a replica that needs another replica's snapshot.
const CATCH_UP_MAX_NS: u64 = 60 * SECOND;
/// The time limit for finding and repairing corruption after the faults end.
const REPAIR_MAX_NS: u64 = 120 * SECOND;
/// The time limit for a WAL to shrink to its size limit under load. Its segments are released as traffic continues.
const SHRINK_MAX_NS: u64 = 60 * SECOND;
/// The time for which a WAL must then stay small. It may briefly exceed its size limit by `STAY_SMALL_EXTRA_SEGMENTS`
/// segments.
const STAY_SMALL_NS: u64 = 5 * SECOND;
const STAY_SMALL_EXTRA_SEGMENTS: u64 = 3;
/// The time limit for a WAL to shrink after the clients have paused. It notices a pause after five seconds.
const PAUSED_SHRINK_MAX_NS: u64 = 20 * SECOND;
/// The number of new appends that each partition must acknowledge to count as making progress.
pub(super) const PROGRESS_ACKS: u64 = 3;
/// The interval between two checks for remaining corruption or of disk usage.
const POLL_INTERVAL_NS: u64 = SECOND / 4;

impl Run {
    /// Ends all faults, starts every node, and checks that every partition soon has a leader (invariant 18).
    pub(super) fn begin_fault_free_phase(&mut self) -> CheckResult {
        self.fault_free = true;
        self.workload.disable_idle_periods();
        self.workload.set_owners_may_operate(false);
        self.world.clear_faults();
        self.world.clear_shapes();
        for id in self.profile.nodes.clone() {
            self.restore_disk_and_reboot(id);
        }
        for id in self.profile.nodes.clone() {
            self.boot(id)?;
        }
        // A node that was opening its WAL on a slow disk comes back only when that has finished.
        self.ticked_nodes.clear();
        let (booted_at, node_count) = (self.world.now(), self.profile.nodes.len());
        let are_all_back = move |run: &mut Run| run.ticked_nodes.len() == node_count;
        if !self.run_until(booted_at + WAL_OPEN_UNDER_LOAD_NS, are_all_back)? {
            self.workload.set_paused(true);
            let all_back = self.run_until(booted_at + WAL_OPEN_MAX_NS, are_all_back)?;
            ensure(18, all_back, || format!("only nodes {:?} came back", self.ticked_nodes))?;
            self.workload.set_paused(false);
        }
        // Wait for operations that were stalled when the faults ended.
        let stall_max_ns = self.schedule.stall_max_ns() + self.gray.flush_delay_max_ns();
        self.run_until(self.world.now() + stall_max_ns, |_| false)?;
        let timeout_ns = u64::try_from(self.cluster.leaderless_timeout().as_nanos()).unwrap_or(SECOND);
        let deadline = self.world.now() + timeout_ns;
        let has_leaders =
            self.run_until(deadline, |run| run.checkers.check_leaders(run.cluster.nodes.values()).is_ok())?;
        match self.checkers.check_leaders(self.cluster.nodes.values()) {
            Err(_) if !has_leaders && self.cluster.is_unable_to_elect(self.checkers.partitions()) => {
                self.undecided = true;
                Ok(())
            }
            Err(reason) if !has_leaders => {
                violated(18, format!("ten election timeouts after all faults ended: {reason}"))
            }
            _ => Ok(()),
        }
    }

    /// Checks that replicas catch up even if they are missing entries that their leaders no longer retain.
    pub(super) fn wait_for_catch_up(&mut self) -> CheckResult {
        let check = |run: &Run| run.checkers.check_caught_up(run.cluster.nodes.values());
        let caught_up = self.run_until(self.world.now() + CATCH_UP_MAX_NS, |run| check(run).is_ok())?;
        if caught_up { Ok(()) } else { check(self).or_else(|reason| violated(18, reason)) }
    }

    /// Checks that new appends are acknowledged in every partition.
    pub(super) fn wait_for_progress(&mut self) -> CheckResult {
        let target_acks: Vec<u64> = self.workload.acked().iter().map(|acked| acked + PROGRESS_ACKS).collect();
        let timeout_ns = u64::try_from(self.cluster.leaderless_timeout().as_nanos()).unwrap_or(SECOND);
        let deadline = self.world.now() + timeout_ns + 10 * SECOND;
        let has_progressed = move |run: &mut Run| {
            run.workload.acked().iter().zip(&target_acks).all(|(count, target_acks)| count >= target_acks)
        };
        let progressed = self.run_until(deadline, has_progressed)?;
        ensure(18, progressed, || {
            format!(
                "no progress after the faults ended: acknowledged by partition {:?}",
                self.workload.acked()
            )
        })
    }

    /// Checks that all corruption is found and repaired, even if no client reads it, and that intact data is not
    /// reported as corrupt.
    pub(super) fn wait_for_repairs(&mut self) -> CheckResult {
        let deadline = self.world.now() + REPAIR_MAX_NS;
        loop {
            let detected_corruption = self.cluster.repairable_corruption();
            let unrepaired_entries = self.atlas.unrepaired_entries(&self.checkers);
            let is_repairable =
                |entry: &(u64, u64, u64)| self.cluster.is_repairable(entry.0, entry.1, entry.2);
            let (repairable_entries, mut unrepairable_entries): (Vec<_>, Vec<_>) =
                unrepaired_entries.into_iter().partition(is_repairable);
            let checkpoints = self.atlas.corrupt_checkpoints(&self.checkers);
            let headers = self.atlas.corrupt_headers(&self.world);
            unrepairable_entries
                .extend(self.cluster.corrupt_entries().into_iter().filter(|entry| !is_repairable(entry)));
            // A file with an entry that no replica can repair cannot be replaced.
            let mut files = self.atlas.corrupt_files(&self.world, &self.checkers);
            files.retain(|(shard, _)| unrepairable_entries.iter().all(|(node, ..)| *node != shard.0));
            if detected_corruption.is_empty()
                && repairable_entries.is_empty()
                && checkpoints.is_empty()
                && headers.is_empty()
                && files.is_empty()
            {
                self.lost_entries = unrepairable_entries;
                break;
            }
            if self.world.now() >= deadline {
                let examples: Vec<_> = repairable_entries
                    .iter()
                    .take(8)
                    .map(|entry_id| self.describe_corrupt_entry(*entry_id))
                    .collect();
                return violated(
                    18,
                    format!(
                        "(node, partition, corrupt entries) {detected_corruption:?} are known and not repaired; {} entries are in corrupt ranges: {examples:?}; \
                         corrupt checkpoints (node, position) {checkpoints:?} are still referenced; the headers {headers:?} and the files {files:?} have not been rewritten",
                        repairable_entries.len()
                    ),
                );
            }
            self.run_until(self.world.now() + POLL_INTERVAL_NS, |_| false)?;
        }
        if self.atlas.is_untouched() && self.read_errors() == 0 {
            let findings = self.cluster.scrub_findings();
            ensure(8, findings.is_empty(), || {
                format!("corruption was reported although none was injected: {findings:?}")
            })?;
        }
        Ok(())
    }

    /// Checks that each WAL shrinks to little more than the entries that its replicas retain (invariant 25). Under load
    /// it must also stay that small, and when the clients pause it must shrink further.
    pub(super) fn check_wal_space(&mut self) -> CheckResult {
        // A replica may at any moment release all entries that it retained for peers or until a snapshot. The WAL then
        // needs time to shrink again, so one retry is allowed for each partition.
        let mut retries_left = self.profile.partitions;
        while let Err(reason) = self.shrink_and_monitor()? {
            ensure(25, retries_left > 0, || format!("a WAL grew again after it had shrunk: {reason}"))?;
            retries_left -= 1;
        }
        self.workload.set_paused(true);
        self.wait_for_shrink(Load::Paused, PAUSED_SHRINK_MAX_NS)?;
        self.workload.set_paused(false);
        Ok(())
    }

    /// Waits until the WALs have shrunk. The inner result says whether they stay small.
    fn shrink_and_monitor(&mut self) -> Result<Result<(), String>, Violation> {
        self.wait_for_shrink(Load::Appends { extra_segments: 0 }, SHRINK_MAX_NS)?;
        let deadline = self.world.now() + STAY_SMALL_NS;
        while self.world.now() < deadline {
            self.run_until(self.world.now() + POLL_INTERVAL_NS, |_| false)?;
            if let Err(reason) =
                self.checkers.check_disk_usage(Load::Appends { extra_segments: STAY_SMALL_EXTRA_SEGMENTS })
            {
                return Ok(Err(reason));
            }
        }
        Ok(Ok(()))
    }

    fn wait_for_shrink(&mut self, load: Load, within_ns: u64) -> CheckResult {
        let deadline = self.world.now() + within_ns;
        while let Err(reason) = self.checkers.check_disk_usage(load) {
            ensure(25, self.world.now() < deadline, || reason)?;
            self.run_until(self.world.now() + POLL_INTERVAL_NS, |_| false)?;
        }
        Ok(())
    }

    /// Describes a corrupt entry and its copies on other nodes.
    fn describe_corrupt_entry(&self, (node, partition, index): (u64, u64, u64)) -> String {
        let entry = self.checkers.log(node, partition).and_then(|log| log.entry(index).copied());
        let other_copies: Vec<_> = self
            .checkers
            .disks()
            .filter(|(other, disk)| other.0 != node && disk.log(partition).last() > 0)
            .map(|(other, disk)| {
                let log = disk.log(partition);
                let has_same_generation = log.entry(index).map(|other_entry| other_entry.generation)
                    == entry.map(|entry| entry.generation);
                let is_corrupt = log.entry(index).is_some_and(|other_entry| {
                    self.atlas.has_corrupt_copy(
                        (other, disk),
                        (partition, index, other_entry.hash),
                        other_entry,
                    )
                });
                format!(
                    "node {other:?}: low-water {}, same {has_same_generation}, corrupt {is_corrupt}",
                    log.low_water
                )
            })
            .collect();
        let scrub_status = self.cluster.describe_scrub(node, partition);
        format!(
            "node {node} ({scrub_status}) partition {partition} index {index} at {entry:?}, {other_copies:?}"
        )
    }

    /// Stops new requests and checks that all replicas converge.
    pub(super) fn wait_for_convergence(&mut self) -> CheckResult {
        self.workload.stop();
        let timeout_ns = u64::try_from(self.cluster.leaderless_timeout().as_nanos()).unwrap_or(SECOND);
        let deadline = self.world.now() + timeout_ns + 30 * SECOND;
        let idle = self.run_until(deadline, |run| run.workload.is_idle() && run.cluster.apps_are_idle())?;
        ensure(18, idle, || "requests have no response, although there are no faults".into())?;
        let deadline = self.world.now() + timeout_ns;
        let converged =
            self.run_until(deadline, |run| run.checkers.check_converged(run.cluster.nodes.values()).is_ok())?;
        match self.checkers.check_converged(self.cluster.nodes.values()) {
            Err(reason) if !converged => violated(18, reason),
            _ => Ok(()),
        }
    }

    /// Checks that every node stops cleanly within its bound.
    pub(super) fn stop_all(&mut self) -> CheckResult {
        self.shutting_down = true;
        for id in self.cluster.running_nodes() {
            self.cluster.stop(id);
        }
        let deadline = self.world.now() + u64::try_from(STOP_MAX.as_nanos()).unwrap_or(SECOND);
        let stopped = self.run_until(deadline, |run| run.cluster.running_nodes().is_empty())?;
        ensure(18, stopped, || format!("nodes {:?} do not stop", self.cluster.running_nodes()))
    }
}
