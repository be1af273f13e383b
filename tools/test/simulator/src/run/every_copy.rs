//! Corrupts a committed record on every replica, so that no replica can repair it. The partition must keep accepting
//! appends, even after two rolling restarts, and a trim must remove the record (invariant 18).
//!
//! A run can also reach this state without the trial, if a membership change removes the last intact copy of an entry
//! before the other replicas have repaired theirs.

use super::Run;
use super::fault_free::{REPAIR_MAX_NS, wait_for_progress, wait_for_repairs};
use crate::checkers::{CheckResult, ensure};
use crate::corruption::RecordPart;
use crate::testbed::Testbed;
use crate::time::SECOND;
use tidelog_types::PartitionId;

/// The time limit for a restart, and for the trim, which waits for the cursors of the embedded applications to expire.
const STEP_MAX_NS: u64 = 60 * SECOND;
/// The number of candidate entries, counting back from the newest that all replicas know to be committed.
const CANDIDATES_MAX: usize = 64;
const FAULT_NAME: &str = "corruption: every copy of a record";

/// Runs the trial. It is skipped if partitions have state machines, because a state machine that is rebuilt from
/// the log cannot get past such a record; scenario tests cover that case.
pub(super) fn corrupt_every_copy(run: &mut Run) -> CheckResult {
    let testbed = &mut run.testbed;
    let partition = testbed.random.below(testbed.profile.partitions);
    let id = PartitionId(partition);
    let replicas = Vec::from_iter(
        testbed.cluster.running_nodes().into_iter().filter_map(|node| testbed.cluster.replica(node, id)),
    );
    let is_eligible = !testbed.profile.state_machines
        && testbed.lost_entries.is_empty()
        && testbed.cluster.corrupt_entries().is_empty();
    let Some(committed_index) =
        replicas.iter().map(|replica| replica.watermarks().high_water.0).min().filter(|_| is_eligible)
    else {
        return Ok(());
    };
    let end_offset = replicas.iter().map(|replica| replica.end_offset().0).max().unwrap_or(0);
    let Testbed { atlas, world, checkers, .. } = testbed;
    let mut try_corrupt = |index| {
        Some((index, atlas.corrupt_every_copy(world, checkers, (partition, index), RecordPart::Payload)?))
    };
    let Some((index, _)) = (1..=committed_index)
        .rev()
        .take(CANDIDATES_MAX)
        .find_map(&mut try_corrupt)
        .filter(|(_, copies)| !copies.is_empty())
    else {
        return Ok(());
    };
    testbed.fault_counts.record(FAULT_NAME);

    // Either the scrubber or the next WAL recovery finds the corruption.
    let pause_ns = testbed.random.below(3 * SECOND);
    run.run_for(pause_ns)?;
    for _ in 0..2 {
        for node in run.testbed.cluster.running_nodes() {
            restart(run, node)?;
        }
        wait_for_progress(run)?;
    }
    trim(run, partition, end_offset)?;
    // A log that had no records has nothing to trim.
    if end_offset > 0 {
        wait_for_removal(run, partition, index)?;
    }
    wait_for_repairs(run)
}

/// Waits until no replica retains a corrupt copy of the entry. The scrubber may first have to find it again, and a
/// replica that still had the entry in its cache may have repaired it instead.
fn wait_for_removal(run: &mut Run, partition: u64, index: u64) -> CheckResult {
    let deadline = run.testbed.now() + REPAIR_MAX_NS;
    loop {
        let Testbed { atlas, checkers, cluster, .. } = &run.testbed;
        let mut copies = atlas.unrepaired_entries(checkers).into_iter().chain(cluster.corrupt_entries());
        let Some((node, ..)) = copies.find(|copy| (copy.1, copy.2) == (partition, index)) else {
            return Ok(());
        };
        ensure(18, run.testbed.now() < deadline, || {
            format!("node {node} retains the corrupt entry {index} of partition {partition} after a trim")
        })?;
        run.run_for(SECOND / 4)?;
    }
}

/// Trims each partition whose move waits because an entry is corrupt on every member. No replica can be added to such a
/// partition until an operator has trimmed the entry (`docs/reference/guarantees.md`, "When no intact copy is left").
pub(super) fn unblock_moves(run: &mut Run) -> CheckResult {
    for partition in 0..run.testbed.profile.partitions {
        let is_moving = run
            .testbed
            .leader_map()
            .is_some_and(|map| map.move_requests().any(|(moving, _)| moving == PartitionId(partition)));
        if is_moving && let Some(end_offset) = end_if_unrepairable(&run.testbed, partition) {
            tracing::info!(
                partition,
                "simulator: the operator trims an entry that is corrupt on every member"
            );
            trim(run, partition, end_offset)?;
        }
    }
    Ok(())
}

/// Returns the end offset of a partition if its leader knows of a corrupt entry, and the
/// injected faults have hit every copy of that entry on the members.
fn end_if_unrepairable(testbed: &Testbed, partition: u64) -> Option<u64> {
    let Testbed { atlas, checkers, cluster, .. } = testbed;
    let leader_id = checkers.leader(partition)?;
    let leader = cluster.replica(leader_id, PartitionId(partition))?;
    let members = leader.configuration().members();
    let unrepaired = atlas.unrepaired_entries(checkers);
    let has_intact_copy = |node: u64, index: u64| {
        let copy = checkers.log(node, partition).and_then(|log| log.entry(index));
        copy.is_some_and(|copy| !copy.lost) && !unrepaired.contains(&(node, partition, index))
    };
    cluster
        .corrupt_entries()
        .into_iter()
        .filter(|entry| (entry.0, entry.1) == (leader_id, partition))
        .any(|(_, _, index)| !members.iter().any(|member| has_intact_copy(member.0, index)))
        .then(|| leader.end_offset().0)
}

/// Stops a node cleanly and waits until it is back. In the fault-free phase, a stopped node restarts immediately.
fn restart(run: &mut Run, node: u64) -> CheckResult {
    run.testbed.cluster.stop(node);
    for is_up in [false, true] {
        let reached_state =
            run.run_within(STEP_MAX_NS, |testbed| testbed.cluster.running_nodes().contains(&node) == is_up)?;
        ensure(18, reached_state, || format!("node {node} does not restart"))?;
    }
    Ok(())
}

/// Removes the records before `trim_offset`, and repeats the request until the trim is committed.
fn trim(run: &mut Run, partition: u64, trim_offset: u64) -> CheckResult {
    run.testbed.checkers.commits_mut().ledger(partition).forced_trims.insert(trim_offset);
    let deadline = run.testbed.now() + STEP_MAX_NS;
    while run.testbed.checkers.commits_mut().ledger(partition).latest_state().start < trim_offset {
        ensure(18, run.testbed.now() < deadline, || {
            format!("partition {partition} cannot be trimmed to {trim_offset}")
        })?;
        run.testbed.workload.trim(partition, trim_offset);
        run.run_for(SECOND / 2)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: a trim locates its offset without I/O, so its log start can name an earlier entry. The corrupt
    /// entry then stayed in the log, although all its records were trimmed.
    #[test]
    fn trim_just_past_the_record_removes_it() {
        // Whether the log start names an earlier entry depends on the seed.
        for seed in 1..=6 {
            let mut run = Run::warmed_up(seed, |profile| profile.payload_max = 256);
            corrupt_every_copy(&mut run).unwrap();
            assert_eq!(run.testbed.fault_counts.get(FAULT_NAME), 1, "seed {seed}");
            assert_eq!(run.testbed.cluster.corrupt_entries(), [], "seed {seed}");
        }
    }

    #[test]
    fn move_finishes_after_trim_of_record_corrupt_on_every_member() {
        let mut run = Run::warmed_up(1, |profile| {
            profile.payload_max = 256;
            profile.avoid_redundant_copies();
        });
        let leader = run.testbed.checkers.leader(0).unwrap();
        let committed_index = run.testbed.checkers.committed_index(0);
        let Testbed { atlas, world, checkers, workload, .. } = &mut run.testbed;
        let try_corrupt = |index| atlas.corrupt_every_copy(world, checkers, (0, index), RecordPart::Payload);
        (1..=committed_index / 2).rev().find_map(try_corrupt).unwrap();
        let voters = if leader == 3 { [2, 3] } else { [1, 2] };
        workload.change_members(0, 0, &voters, &[]);
        let is_moving = |testbed: &Testbed| {
            testbed.leader_map().is_some_and(|map| map.move_request(PartitionId(0)).is_some())
        };
        assert!(run.run_within(STEP_MAX_NS, is_moving).unwrap());
        crate::run::consistent_core::settle_map(&mut run).unwrap();
        assert!(!run.testbed.checkers.commits_mut().ledger(0).forced_trims.is_empty());
    }
}
