//! Corrupts a committed record on every replica, so that no replica can repair it. The partition must keep accepting
//! appends, even after two rolling restarts, and a trim must remove the record (invariant 18).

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
        let mut run = Run::warmed_up(1, |profile| profile.payload_max = 256);
        corrupt_every_copy(&mut run).unwrap();
        assert_eq!(run.testbed.fault_counts.get(FAULT_NAME), 1);
        assert_eq!(run.testbed.cluster.corrupt_entries(), []);
    }
}
