//! Checks that a constant fault which affects the nodes alike, or merely slows them down, neither fails appends nor
//! makes leaderships circulate (invariant 67).
//!
//! Like the trials of [`super::progress`], these run in the fault-free phase, on a cluster at rest.

use super::Run;
use super::fault_free::wait_for_catch_up;
use super::progress::{generations, measure, measure_and_observe, run_at_rest};
use crate::archives::{self, Archives};
use crate::checkers::{CheckResult, ensure};
use crate::measuring_writer::Series;
use crate::testbed::Testbed;
use crate::time::nanos;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidelog_net::Error;
use tidelog_types::PartitionId;

/// The names of the trials in reports.
pub(super) const TRIALS: [&str; 4] =
    [SHARED_STALL_TRIAL, SLOW_STATE_MACHINES_TRIAL, LITTLE_CPU_TRIAL, BUCKET_LOSS_TRIAL];
const SHARED_STALL_TRIAL: &str = "progress: all disks stall together";
const SLOW_STATE_MACHINES_TRIAL: &str = "progress: slow state machines";
const LITTLE_CPU_TRIAL: &str = "progress: little CPU time";
const BUCKET_LOSS_TRIAL: &str = "progress: a leader loses the bucket";

/// The size of each appended record.
const RECORD_BYTES: usize = 100;
/// The interval between two appends.
const APPEND_INTERVAL: Duration = Duration::from_millis(40);

/// Runs the trials that the cluster's profile allows. Other transfers would be mistaken for the effects of the fault.
pub(super) fn check_constant_faults(run: &mut Run) -> CheckResult {
    let profile = &run.testbed.profile;
    if !profile.is_free_of_lasting_faults()
        || !profile.hides_slow_disk()
        || !run.testbed.lost_entries.is_empty()
    {
        return Ok(());
    }
    if run.switches.is_on("trial-shared-stall", 10) {
        run_at_rest(run, check_shared_stall)?;
    }
    if run.testbed.profile.state_machines && run.switches.is_on("trial-slow-state-machines", 30) {
        run_at_rest(run, check_slow_state_machines)?;
    }
    if run.switches.is_on("trial-little-cpu", 10) {
        run_at_rest(run, check_little_cpu)?;
    }
    if run.testbed.profile.is_tiered && run.switches.is_on("trial-bucket-loss", 50) {
        run_at_rest(run, check_bucket_loss)?;
    }
    Ok(())
}

/// All disks hang for less than the stall timeout, and that of a leader resumes a little later than the others.
fn check_shared_stall(run: &mut Run) -> CheckResult {
    let hang = run.testbed.profile.election_timeout * 3 / 2;
    check_trial(run, SHARED_STALL_TRIAL, (2 * hang, 0), |run| {
        let leader = run.testbed.checkers.leader(0);
        for node in &run.testbed.profile.nodes {
            run.testbed.world.hang_disk(*node, if leader == Some(*node) { hang + hang / 6 } else { hang });
        }
    })
}

/// Some or all nodes need two election timeouts for each batch. A replica may hand over its leadership once, and then
/// again after its back-off of one and of two seconds.
fn check_slow_state_machines(run: &mut Run) -> CheckResult {
    let delay = 2 * run.testbed.profile.election_timeout_max();
    let transfers_max = 3 * run.testbed.profile.replication as u64;
    check_trial(run, SLOW_STATE_MACHINES_TRIAL, (Duration::from_secs(4), transfers_max), |run| {
        for node in run.testbed.profile.nodes.clone() {
            if run.gray.random().below(3) != 0 {
                run.testbed.set_call_delay(node, "apply", delay);
            }
        }
    })?;
    run.run_for(nanos(delay))
}

/// All nodes get 1% of a core. They wait for up to 100 ms at a time, so the election timeout must allow for that.
fn check_little_cpu(run: &mut Run) -> CheckResult {
    if run.testbed.profile.election_timeout < Duration::from_millis(400) {
        return Ok(());
    }
    check_trial(run, LITTLE_CPU_TRIAL, (Duration::from_secs(2), 0), |run| {
        for node in run.testbed.profile.nodes.clone() {
            run.testbed.slowdowns.limit_cpu(node, Duration::from_millis(1));
        }
    })
}

/// The leader of a tiered partition cannot reach the bucket. It must hand over once, and must not lead again.
fn check_bucket_loss(run: &mut Run) -> CheckResult {
    let duration = 6 * archives::CHECK_INTERVAL + 8 * run.testbed.profile.election_timeout_max();
    // After the faults, the followers take this long to count as fit.
    run.run_for(nanos(duration))?;
    let mut victim = None;
    check_trial(run, BUCKET_LOSS_TRIAL, (duration, 1), |run| {
        victim = run.testbed.checkers.leader(0);
        let archives = run.testbed.cluster.services.archives.iter();
        archives.zip(victim).for_each(|(archives, node)| archives.bucket.cut_off(node as usize));
    })?;
    ensure(67, run.testbed.checkers.leader(0) != victim, || {
        format!("{BUCKET_LOSS_TRIAL}: node {victim:?} still leads partition 0 after {duration:?}")
    })?;
    Archives::end_faults(&run.testbed);
    // The next trial must not see a late transfer.
    run.run_for(nanos(duration))
}

/// Injects a fault, and appends for `duration`. No append may fail, and no partition may change its leader more than
/// `changes_max` times.
fn check_trial(
    run: &mut Run,
    name: &'static str,
    (duration, changes_max): (Duration, u64),
    inject: impl FnOnce(&mut Run),
) -> CheckResult {
    let series = |duration| Series {
        appends: nanos(duration) / nanos(APPEND_INTERVAL),
        record_bytes: RECORD_BYTES,
        interval: APPEND_INTERVAL,
    };
    // The first appends also connect the writer and find the leaders.
    measure(run, series(Duration::from_millis(400)))?;
    let generations_before = generations(&run.testbed);
    let leaders_before =
        BTreeMap::from_iter(generations_before.keys().map(|id| (*id, run.testbed.checkers.leader(*id))));
    run.testbed.fault_counts.record(name);
    inject(run);
    let mut blocked_nodes = BTreeSet::new();
    let measurement = measure_and_observe(run, series(duration), |testbed| {
        if name == SHARED_STALL_TRIAL {
            blocked_nodes.extend(nodes_with_blocked_wal(testbed));
        }
    })?;
    run.testbed.end_slowdowns();
    // Seed 17720: a leader whose WAL accepts no entry has nothing to compare its disk with, so it hands over. Appends
    // have an unknown outcome if the successor then takes over late.
    let was_blocked = |partition: &u64| {
        leaders_before.get(partition).copied().flatten().is_some_and(|leader| blocked_nodes.contains(&leader))
    };
    let is_excused =
        |error: &Error| matches!(error, Error::Unknown { .. }) && leaders_before.keys().any(was_blocked);
    ensure(67, measurement.first_error.as_ref().is_none_or(is_excused), || {
        format!("{name}: an append has failed: {measurement:?}")
    })?;
    for (partition, generation) in generations(&run.testbed) {
        // Seed 42050: the successor of a single handover may need a second election.
        let generation_before = generations_before.get(&partition).copied().unwrap_or(generation);
        let changes = run.testbed.checkers.leader_changes(partition, (generation_before, generation));
        // Seed 231114: the balancer may move the leader's replica at any time, which takes one more handover.
        let old_leader = leaders_before.get(&partition).copied().flatten();
        let is_moved = old_leader.is_some_and(|node| run.testbed.is_moved_away(node, PartitionId(partition)));
        let allowed_changes = changes_max.max(u64::from(was_blocked(&partition))) + u64::from(is_moved);
        ensure(67, changes <= allowed_changes, || {
            format!("{name}: partition {partition} has changed its leader {changes} times in {duration:?}")
        })?;
    }
    wait_for_catch_up(run)
}

/// Returns the nodes with a WAL that waits for an overdue write, and has no room for another record meanwhile.
fn nodes_with_blocked_wal(testbed: &Testbed) -> impl Iterator<Item = u64> {
    let is_blocked = |wal: &tidelog_wal::Wal| wal.is_overdue() && wal.room() < RECORD_BYTES;
    testbed.cluster.nodes.values().filter_map(move |node| {
        node.process.as_ref()?.shards().any(|shard| shard.wal().is_some_and(is_blocked)).then_some(node.id)
    })
}
