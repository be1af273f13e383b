//! The fault-free phase at the end of a run, in which all nodes come back, all corruption is repaired, and all replicas
//! converge.
//!
//! This phase checks liveness (invariant 18): every partition soon has a leader and acknowledges new appends,
//! corruption is found and repaired, replicas become identical, and nodes stop cleanly. Each step has a time limit in
//! simulated time.

use super::Run;
use super::operator::wait_for_operator;
use crate::archives::Archives;
use crate::checkers::{CheckResult, Load, Violation, ensure, violated};
use crate::node::Process;
use crate::operator::{QuorumRecovery, Records};
use crate::testbed::{STOP_MAX, Testbed};
use crate::time::{SECOND, nanos};
use crate::wal_reader::{self, NodeShard};
use tidelog_sim::Rate;
use tidelog_types::PartitionId;
use tidelog_wal::Wal;

/// The time limit for a node that is still opening its WAL when the faults end.
pub(super) const WAL_OPEN_MAX_NS: u64 = 600 * SECOND;
/// The clients pause after this time until such a node is back. Otherwise it would be minutes behind, which the time
/// limits of the later checks do not allow for (seed 1040594).
const WAL_OPEN_UNDER_LOAD_NS: u64 = 10 * SECOND;
/// The time limit for a replica that needs another replica's snapshot.
const CATCH_UP_MAX_NS: u64 = 60 * SECOND;
/// The time limit for finding and repairing corruption after the faults end.
pub(super) const REPAIR_MAX_NS: u64 = 120 * SECOND;
/// The time limit for a WAL to shrink to its size limit under load. Its segments are released as traffic continues.
const SHRINK_MAX_NS: u64 = 60 * SECOND;
/// The time for which a WAL must then stay small. It may briefly exceed its size limit by `STAY_SMALL_EXTRA_SEGMENTS`
/// segments.
const STAY_SMALL_NS: u64 = 5 * SECOND;
const STAY_SMALL_EXTRA_SEGMENTS: u64 = 3;
/// The time limit for a WAL to shrink after the clients have paused. It notices a pause after five seconds.
const PAUSED_SHRINK_MAX_NS: u64 = 20 * SECOND;
/// The number of election timeouts after which a quiesced follower expects a message from its leader.
const QUIESCED_TIMEOUTS_MAX: u64 = 300;
/// The number of new appends that each partition must acknowledge to count as making progress.
pub(super) const PROGRESS_ACKS: u64 = 3;
/// The interval between two checks for remaining corruption or of disk usage.
const POLL_INTERVAL_NS: u64 = SECOND / 4;

/// Ends all faults, but starts no node that is down.
pub(super) fn end_faults(run: &mut Run) {
    run.testbed.set_fault_free();
    run.testbed.workload.disable_idle_periods();
    run.testbed.workload.set_owners_may_operate(false);
    run.testbed.world.clear_faults();
    run.testbed.world.clear_shapes();
    run.testbed.end_slowdowns();
    Archives::end_faults(&run.testbed);
    for id in run.testbed.profile.nodes.clone() {
        run.testbed.restore_disk_and_reboot(id);
    }
}

/// Ends all faults, starts every node, lets the operator finish, and checks that every partition soon has a leader
/// (invariant 18). The operator recovers a partition that is [undecided](crate::undecided).
pub(super) fn begin_fault_free_phase(run: &mut Run) -> CheckResult {
    end_faults(run);
    for id in run.testbed.profile.nodes.clone() {
        run.testbed.boot(id)?;
    }
    // A node that was opening its WAL on a slow disk comes back only when that has finished.
    run.testbed.forget_ticks();
    let booted_at = run.testbed.now();
    let node_count = run.testbed.profile.nodes.len();
    let are_all_back = move |testbed: &Testbed| testbed.ticked_nodes().len() == node_count;
    if !run.run_until(booted_at + WAL_OPEN_UNDER_LOAD_NS, are_all_back)? {
        run.testbed.workload.set_paused(true);
        let all_back = run.run_until(booted_at + WAL_OPEN_MAX_NS, are_all_back)?;
        ensure(18, all_back, || format!("only nodes {:?} came back", run.testbed.ticked_nodes()))?;
        run.testbed.workload.set_paused(false);
    }
    // Wait for operations that were stalled when the faults ended.
    let stall_max_ns = run.schedule.stall_max_ns() + run.gray.delay_max_ns();
    run.run_for_mostly_idle(stall_max_ns)?;
    wait_for_operator(run)?;
    let mut result = wait_for_leaders(run)?;
    if result.is_err() && run.testbed.cluster.is_unable_to_elect(&run.testbed.checkers) {
        run.was_undecided = true;
        recover_partitions(run, Records::Survive)?;
        result = wait_for_leaders(run)?;
    }
    result.or_else(|reason| violated(18, format!("ten election timeouts after all faults ended: {reason}")))
}

/// Has the operator recover the partitions that cannot elect a leader.
pub(super) fn recover_partitions(run: &mut Run, records: Records) -> CheckResult {
    let recovery = QuorumRecovery::new([].into(), records);
    run.operator.begin(&run.testbed, async |console| recovery.run(console).await);
    wait_for_operator(run)
}

/// Waits up to ten election timeouts until every partition has a leader. The inner error says why one has none.
pub(super) fn wait_for_leaders(run: &mut Run) -> Result<Result<(), String>, Violation> {
    let timeout_ns = nanos(run.testbed.cluster.leaderless_timeout());
    run.run_within(timeout_ns, |testbed| testbed.check_leaders().is_ok())?;
    Ok(run.testbed.check_leaders())
}

/// Checks that replicas catch up even if they are missing entries that their leaders no longer retain.
pub(super) fn wait_for_catch_up(run: &mut Run) -> CheckResult {
    let check = |testbed: &Testbed| testbed.checkers.check_caught_up(testbed.cluster.nodes.values());
    let caught_up = run.run_within(CATCH_UP_MAX_NS, |testbed| check(testbed).is_ok())?;
    if caught_up { Ok(()) } else { check(&run.testbed).or_else(|reason| violated(18, reason)) }
}

/// Checks that new appends are acknowledged in every partition.
pub(super) fn wait_for_progress(run: &mut Run) -> CheckResult {
    let target_acks: Vec<u64> =
        run.testbed.workload.acked().iter().map(|acked| acked + PROGRESS_ACKS).collect();
    let timeout_ns = nanos(run.testbed.cluster.leaderless_timeout());
    let deadline = run.testbed.now() + timeout_ns + 10 * SECOND;
    let has_progressed = move |testbed: &Testbed| {
        testbed.workload.acked().iter().zip(&target_acks).all(|(count, target_acks)| count >= target_acks)
    };
    let progressed = run.run_until(deadline, has_progressed)?;
    ensure(18, progressed, || {
        format!(
            "no progress after the faults ended: acknowledged by partition {:?}",
            run.testbed.workload.acked()
        )
    })
}

/// Checks that every lost state is rebuilt, if another replica has a state to rebuild it from.
pub(super) fn wait_for_states(run: &mut Run) -> CheckResult {
    run.run_within(CATCH_UP_MAX_NS, |testbed| rebuildable_state(testbed).is_none())?;
    rebuildable_state(&run.testbed).map_or(Ok(()), |(node, partition)| {
        violated(18, format!("node {node} does not rebuild its state of partition {partition}"))
    })
}

/// Returns a node and a partition whose state machine is missing its state there, although another replica has one.
fn rebuildable_state(testbed: &Testbed) -> Option<(u64, u64)> {
    let nodes_where = |partition: u64, is_missing: bool| {
        testbed.cluster.nodes.keys().copied().filter(move |node| {
            let replica = testbed.cluster.replica(*node, PartitionId(partition));
            let environment = replica.map(|replica| replica.environment());
            environment.is_some_and(|it| it.has_state_machine && it.missing_state == is_missing)
        })
    };
    testbed.checkers.partitions().iter().find_map(|&partition| {
        let node = nodes_where(partition, true).next()?;
        nodes_where(partition, false).next().map(|_| (node, partition))
    })
}

/// Checks that all corruption is found and repaired, even if no client reads it.
pub(super) fn wait_for_repairs(run: &mut Run) -> CheckResult {
    let deadline = run.testbed.now() + REPAIR_MAX_NS;
    loop {
        let detected_corruption = run.testbed.cluster.repairable_corruption();
        let unrepaired_entries = run.testbed.atlas.unrepaired_entries(&run.testbed.checkers);
        let is_repairable =
            |entry: &(u64, u64, u64)| run.testbed.cluster.is_repairable(entry.0, entry.1, entry.2);
        let (repairable_entries, mut unrepairable_entries): (Vec<_>, Vec<_>) =
            unrepaired_entries.into_iter().partition(is_repairable);
        let checkpoints = run.testbed.atlas.corrupt_checkpoints(&run.testbed.checkers);
        let headers = run.testbed.atlas.corrupt_headers(&run.testbed.world);
        // Seed 41214: a run ended before the scrubber had reached a batch that held a hard state and no entry.
        let hard_states = run.testbed.atlas.unrepaired_hard_states(&run.testbed.world, &run.testbed.checkers);
        unrepairable_entries
            .extend(run.testbed.cluster.corrupt_entries().into_iter().filter(|entry| !is_repairable(entry)));
        // A file with an entry that no replica can repair cannot be replaced.
        let mut files = run.testbed.atlas.corrupt_files(&run.testbed.world, &run.testbed.checkers);
        // An idle WAL writes no checkpoint to free a file without live entries, and never reads such a sorted segment
        // or the summary of such a segment.
        if !run.testbed.workload.may_send() {
            files.retain(|(shard, path)| {
                !is_unused_segment(&run.testbed, *shard, path)
                    && !is_unused_sorted_segment(&run.testbed, *shard, path)
            });
        }
        files.retain(|(shard, _)| unrepairable_entries.iter().all(|(node, ..)| *node != shard.0));
        let are_entries_repaired = detected_corruption.is_empty() && repairable_entries.is_empty();
        let are_files_rewritten = checkpoints.is_empty() && headers.is_empty() && files.is_empty();
        if are_entries_repaired && are_files_rewritten && hard_states.is_empty() {
            run.testbed.lost_entries = unrepairable_entries;
            return Ok(());
        }
        if run.testbed.now() >= deadline {
            let examples: Vec<_> = repairable_entries
                .iter()
                .take(8)
                .map(|entry_id| describe_corrupt_entry(&run.testbed, *entry_id))
                .collect();
            return violated(
                18,
                format!(
                    "(node, partition, corrupt entries) {detected_corruption:?} are known and not repaired; {} entries are in corrupt ranges: {examples:?}; \
                     corrupt checkpoints (node, position) {checkpoints:?} are still referenced; the headers {headers:?}, the \
                     hard states {hard_states:?} and the files {files:?} have not been rewritten",
                    repairable_entries.len()
                ),
            );
        }
        run.run_for(POLL_INTERVAL_NS)?;
    }
}

/// Whether `path` is a segment of the WAL whose live entries all have a copy in a sorted segment.
fn is_unused_segment(testbed: &Testbed, shard: NodeShard, path: &str) -> bool {
    let Some((disk, base)) = testbed.checkers.disk(shard).zip(wal_reader::segment_base(path)) else {
        return false;
    };
    let mut entries =
        disk.live_entries().filter(|(_, entry)| (base..disk.segment_end(base)).contains(&entry.batch));
    entries.all(|(key, _)| disk.sorted.containing(key).next().is_some())
}

/// Whether `path` is a sorted segment whose live entries all have a copy in a later one.
fn is_unused_sorted_segment(testbed: &Testbed, shard: NodeShard, path: &str) -> bool {
    let Some(disk) = testbed.checkers.disk(shard) else { return false };
    disk.sorted.iter().find(|file| file.path == path).is_some_and(|file| {
        let mut entries = disk.live_entries().filter(|(key, _)| file.contains(*key));
        entries.all(|(key, _)| disk.sorted.containing(key).any(|other| other.number > file.number))
    })
}

/// Checks that each WAL shrinks to little more than the entries that its replicas retain (invariant 25). Under load
/// it must also stay that small, and when the clients pause it must shrink further.
pub(super) fn check_wal_space(run: &mut Run) -> CheckResult {
    // A replica may at any moment release all entries that it retained for peers or until a snapshot. The WAL then
    // needs time to shrink again, so one retry is allowed for each partition.
    let mut retries_left = run.testbed.profile.partitions;
    while let Err(reason) = shrink_and_monitor(run)? {
        ensure(25, retries_left > 0, || format!("a WAL grew again after it had shrunk: {reason}"))?;
        retries_left -= 1;
    }
    run.testbed.workload.set_paused(true);
    wait_for_shrink(run, Load::Paused, PAUSED_SHRINK_MAX_NS)?;
    run.testbed.workload.set_paused(false);
    Ok(())
}

/// Waits until the WALs have shrunk. The inner result says whether they stay small.
fn shrink_and_monitor(run: &mut Run) -> Result<Result<(), String>, Violation> {
    wait_for_shrink(run, Load::Appends { extra_segments: 0 }, SHRINK_MAX_NS)?;
    let deadline = run.testbed.now() + STAY_SMALL_NS;
    while run.testbed.now() < deadline {
        run.run_for(POLL_INTERVAL_NS)?;
        if let Err(reason) =
            run.testbed.checkers.check_disk_usage(Load::Appends { extra_segments: STAY_SMALL_EXTRA_SEGMENTS })
        {
            return Ok(Err(reason));
        }
    }
    Ok(Ok(()))
}

fn wait_for_shrink(run: &mut Run, load: Load, within_ns: u64) -> CheckResult {
    let deadline = run.testbed.now() + within_ns;
    while let Err(reason) = run.testbed.checkers.check_disk_usage(load) {
        ensure(25, run.testbed.now() < deadline, || reason)?;
        run.run_for(POLL_INTERVAL_NS)?;
    }
    Ok(())
}

/// Describes a corrupt entry and its copies on other nodes.
fn describe_corrupt_entry(testbed: &Testbed, (node, partition, index): (u64, u64, u64)) -> String {
    let entry = testbed.checkers.log(node, partition).and_then(|log| log.entry(index).copied());
    let other_copies: Vec<_> = testbed
        .checkers
        .disks()
        .filter(|(other, disk)| other.0 != node && disk.log(partition).last() > 0)
        .map(|(other, disk)| {
            let log = disk.log(partition);
            let has_same_generation = log.entry(index).map(|other_entry| other_entry.generation)
                == entry.map(|entry| entry.generation);
            let is_corrupt = log.entry(index).is_some_and(|other_entry| {
                testbed.atlas.has_corrupt_copy(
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
    let scrub_status = testbed.cluster.describe_scrub(node, partition);
    format!("node {node} ({scrub_status}) partition {partition} index {index} at {entry:?}, {other_copies:?}")
}

/// Stops new requests and checks that all replicas converge.
pub(super) fn wait_for_convergence(run: &mut Run) -> CheckResult {
    run.testbed.workload.stop();
    let timeout_ns = nanos(run.testbed.cluster.leaderless_timeout());
    let deadline = run.testbed.now() + timeout_ns + 30 * SECOND;
    let idle =
        run.run_until(deadline, |testbed| testbed.workload.is_idle() && testbed.cluster.apps_are_idle())?;
    ensure(18, idle, || "requests have no response, although there are no faults".into())?;
    let deadline = run.testbed.now() + timeout_ns;
    let is_converged = |testbed: &Testbed| testbed.check_converged().is_ok();
    let mut converged = run.run_until(deadline, is_converged)?;
    if !converged && run.schedule.plan.net.drop != Rate::NEVER && has_quiesced_former_member(&run.testbed) {
        let quiesced_max_ns = nanos(run.testbed.profile.election_timeout_max()) * QUIESCED_TIMEOUTS_MAX;
        converged = run.run_within(quiesced_max_ns + timeout_ns, is_converged)?;
    }
    match run.testbed.check_converged() {
        Err(reason) if !converged => violated(18, reason),
        _ => Ok(()),
    }
}

/// Checks that followers keep a leader whose partition stays idle for longer than they may rely on shard heartbeats
/// alone (invariant 29).
pub(super) fn check_long_idle_period(run: &mut Run) -> CheckResult {
    let mut followers = Vec::new();
    for (id, node) in &run.testbed.cluster.nodes {
        for (partition, replica) in node.process.iter().flat_map(Process::data_replicas) {
            let leader = replica.leader().filter(|_| replica.status().quiesced);
            followers
                .extend(leader.map(|leader| (*id, PartitionId(partition), leader.0, replica.generation())));
        }
    }
    let forgetful = |testbed: &Testbed| {
        followers.iter().copied().find(|(id, partition, leader, generation)| {
            let replica_of = |node| testbed.cluster.replica(node, *partition);
            replica_of(*id).is_some_and(|it| it.leader().is_none() && it.generation() == *generation)
                && replica_of(*leader).is_some_and(|it| it.is_quiet() && it.generation() == *generation)
        })
    };
    let idle_ns = nanos(run.testbed.profile.election_timeout_max()) * (QUIESCED_TIMEOUTS_MAX + 10);
    run.run_within(idle_ns, |testbed| forgetful(testbed).is_some())?;
    if let Some((id, partition, leader, _)) = forgetful(&run.testbed) {
        return violated(
            29,
            format!("node {id} has forgotten that node {leader} leads partition {partition}"),
        );
    }
    wait_for_convergence(run)
}

/// Whether a removed replica still relies on the shard heartbeats of its leader. The leader sends its removal notice only
/// once on each connection, so this happens if the network has dropped that frame.
fn has_quiesced_former_member(testbed: &Testbed) -> bool {
    let processes = testbed.cluster.nodes.values().filter_map(|node| node.process.as_ref());
    processes.flat_map(Process::data_replicas).any(|(_, replica)| {
        let leader = replica
            .leader()
            .filter(|_| replica.status().quiesced)
            .and_then(|leader| testbed.cluster.replica(leader.0, replica.partition()));
        leader.is_some_and(|leader| !leader.configuration().contains(replica.member()))
    })
}

/// Checks that every node stops cleanly within its bound.
pub(super) fn stop_all(run: &mut Run) -> CheckResult {
    let Testbed { cluster, checkers, .. } = &run.testbed;
    cluster.nodes.values().try_for_each(|node| checkers.check_scrubbers(node))?;
    let checked_nodes = nodes_owing_checkpoint(&run.testbed);
    let abandoned_entries = corrupt_entries_of_removed_replicas(&run.testbed);
    run.testbed.lost_entries.extend(abandoned_entries);
    run.testbed.begin_shutdown();
    let deadline = run.testbed.now() + nanos(STOP_MAX);
    let stopped = run.run_until(deadline, |testbed| testbed.cluster.running_nodes().is_empty())?;
    ensure(18, stopped, || format!("nodes {:?} do not stop", run.testbed.cluster.running_nodes()))?;
    for id in checked_nodes {
        run.testbed.checkers.read_disk(id)?;
        run.testbed.checkers.check_clean_stop(id)?;
    }
    Ok(())
}

/// Returns the nodes that must write a checkpoint when they stop. A WAL writes none if its epoch is short, or if its
/// disk is small or was full a moment ago.
fn nodes_owing_checkpoint(Testbed { cluster, .. }: &Testbed) -> Vec<u64> {
    let owes_checkpoint = |wal: &Wal| wal.stats().checkpoints > 0 && !wal.is_short_of_space();
    let mut nodes = cluster.running_nodes();
    nodes.retain(|id| {
        let mut shards = cluster.nodes[id].process.iter().flat_map(Process::shards);
        cluster.profile.disk_bytes.is_none() && shards.all(|shard| shard.wal().is_some_and(owes_checkpoint))
    });
    nodes
}

/// Returns the node, partition and index of each corrupt entry in a log that a removed replica has left behind. Nobody
/// repairs such a log.
fn corrupt_entries_of_removed_replicas(Testbed { cluster, checkers, .. }: &Testbed) -> Vec<(u64, u64, u64)> {
    let mut entries = Vec::new();
    for ((id, _), disk) in checkers.disks() {
        let left_logs =
            disk.logs().filter(|(partition, _)| cluster.replica(id, PartitionId(*partition)).is_none());
        for (partition, log) in left_logs.filter(|_| cluster.nodes[&id].process.is_some()) {
            let lost = log.live_entries().filter(|(_, entry)| entry.lost);
            entries.extend(lost.map(|(index, _)| (id, partition, index)));
        }
    }
    entries
}
