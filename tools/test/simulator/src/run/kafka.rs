//! Checks the [Kafka workload](crate::kafka) in the fault-free phase (invariant 62): producers and groups make progress,
//! compaction catches up, and everything that was stored can be read.

use super::Run;
use crate::checkers::{CheckResult, violated};
use crate::testbed::Testbed;
use crate::time::SECOND;

const PROGRESS_INVARIANT: u8 = 62;
/// The time limit for the clients. A member that has vanished may hold up its group until its session expires.
const CLIENTS_MAX_NS: u64 = 30 * SECOND;
/// The time limit for a compaction cycle. The pause after failed cycles doubles each time.
const COMPACTION_MAX_NS: u64 = 120 * SECOND;
const POLL_INTERVAL_NS: u64 = SECOND / 20;

/// Checks that the clients and the compaction make progress, and stops the clients.
pub(super) fn check_progress(run: &mut Run) -> CheckResult {
    let Some(clients) = &run.testbed.kafka else { return Ok(()) };
    let partitions = clients.compacted_partitions();
    let commits = run.testbed.checkers.commits_mut();
    let ends = Vec::from_iter(partitions.into_iter().map(|id| (id, commits.end_at(id, u64::MAX))));
    poll_until(run, CLIENTS_MAX_NS, |testbed| testbed.kafka.iter().try_for_each(|it| it.check_progress()))?;
    stop_clients(&mut run.testbed);
    poll_until(run, COMPACTION_MAX_NS, |testbed| {
        let commits = testbed.checkers.commits_mut();
        ends.iter().try_for_each(|(id, end)| {
            let set = commits.state(*id).and_then(|state| state.set);
            let is_compacted = set.map_or(0, |set| set.end) >= commits.end_at(*id, u64::MAX).min(*end);
            is_compacted
                .then_some(())
                .ok_or_else(|| format!("partition {id} is not compacted up to {end}: {set:?}"))
        })
    })?;
    read_everything(run)
}

/// Reads all topics and all committed offsets.
pub(super) fn read_everything(run: &mut Run) -> CheckResult {
    let Some(clients) = &mut run.testbed.kafka else { return Ok(()) };
    clients.read_everything();
    poll_until(run, CLIENTS_MAX_NS, |testbed| {
        let is_done = testbed.kafka.iter().all(|clients| clients.is_idle());
        is_done.then_some(()).ok_or_else(|| "the topics and the committed offsets cannot be read".into())
    })?;
    stop_clients(&mut run.testbed);
    Ok(())
}

fn stop_clients(testbed: &mut Testbed) {
    testbed.kafka.iter_mut().for_each(|clients| clients.stop());
}

/// Runs until `check` passes. The other clients pause meanwhile, because their load would only cost CPU time.
fn poll_until(
    run: &mut Run,
    timeout_ns: u64,
    check: impl Fn(&mut Testbed) -> Result<(), String>,
) -> CheckResult {
    let deadline = run.testbed.now() + timeout_ns;
    run.testbed.workload.set_paused(true);
    while let Err(reason) = check(&mut run.testbed) {
        if run.testbed.now() < deadline {
            run.run_for(POLL_INTERVAL_NS)?;
        } else if has_lost_entry(&run.testbed) {
            break;
        } else {
            return violated(PROGRESS_INVARIANT, format!("there are no faults, but {reason}"));
        }
    }
    run.testbed.workload.set_paused(false);
    Ok(())
}

/// Whether a partition of the workload has a corrupt entry that no replica can repair.
fn has_lost_entry(testbed: &Testbed) -> bool {
    let partitions = Vec::from_iter(testbed.kafka.iter().flat_map(|clients| clients.stored_partitions()));
    let mut corrupt_entries = testbed.cluster.corrupt_entries().into_iter();
    corrupt_entries.any(|(node, partition, index)| {
        partitions.contains(&partition) && !testbed.cluster.is_repairable(node, partition, index)
    })
}
