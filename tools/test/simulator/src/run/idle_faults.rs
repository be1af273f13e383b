//! Corrupts or deletes the files of a cluster that has no more clients. Under load, a node soon replaces most of its
//! files anyway, so only an idle node shows whether it notices the fault by itself.

use super::Run;
use super::fault_free::{REPAIR_MAX_NS, wait_for_convergence, wait_for_repairs};
use crate::checkers::{CheckResult, ensure, snapshot_path, verify_snapshot};
use crate::faults::basic::inject_corruption;
use crate::measuring_writer::{MeasuringWriter, Series};
use crate::testbed::Testbed;
use crate::time::SECOND;
use crate::wal_reader;
use std::time::Duration;
use tidelog::internal::identity::IdentityFile;
use tidelog_types::{Index, PartitionId, Position};

/// The names of the faults in reports.
pub(super) const FAULTS: [&str; 4] = [IDLE_SNAPSHOT, IDENTITY, DELETED_SEGMENT, FOREIGN_STATE];
const FOREIGN_STATE: &str = "state machines: state of another cluster";
const IDLE_SNAPSHOT: &str = "corruption: snapshot of an idle replica";
const IDENTITY: &str = "corruption: identity file";
const DELETED_SEGMENT: &str = "directory: active segment deleted";

const IDENTITY_PATH: &str = "/data/node/identity";
/// The time limit for noticing a deleted segment or a foreign state. A WAL checks with a write, at most once a second.
const NOTICE_MAX_NS: u64 = 3 * SECOND;
const POLL_INTERVAL_NS: u64 = SECOND / 4;

/// Corrupts the WALs, and the snapshots and the identity file of one node. The scrubbers must find all of it, and the
/// nodes must repair it (invariant 18).
pub(super) fn corrupt_idle_files(run: &mut Run) -> CheckResult {
    let testbed = &mut run.testbed;
    if !testbed.profile.is_free_of_lasting_faults() || !testbed.lost_entries.is_empty() {
        return Ok(());
    }
    let Some(id) = testbed.random.pick(&testbed.profile.nodes).copied() else { return Ok(()) };
    (0..3).for_each(|_| inject_corruption(testbed));
    for (partition, covered) in snapshots_in_use(testbed, id) {
        flip_random_bit(testbed, id, &snapshot_path(partition, covered).to_string_lossy(), IDLE_SNAPSHOT);
    }
    flip_random_bit(testbed, id, IDENTITY_PATH, IDENTITY);

    // A state machine may still fail some flushes, and each failed snapshot is retried only after seconds.
    let deadline = testbed.now() + REPAIR_MAX_NS;
    while let Err(reason) = check_files(&run.testbed, id) {
        ensure(18, run.testbed.now() < deadline, || format!("node {id} does not replace {reason}"))?;
        run.run_for(POLL_INTERVAL_NS)?;
    }
    wait_for_repairs(run)?;
    wait_for_convergence(run)
}

fn flip_random_bit(testbed: &mut Testbed, id: u64, path: &str, name: &'static str) {
    let bytes = testbed.world.read_raw(id, path).map_or(0, |file| file.len() as u64);
    if bytes > 0 && testbed.world.flip_bit(id, path, testbed.random.below(bytes)) {
        testbed.fault_counts.record(name);
    }
}

/// Returns the partition and the snapshot mark of each replica on a node that runs a state machine.
fn snapshots_in_use(testbed: &Testbed, id: u64) -> Vec<(u64, Position)> {
    let partitions = testbed.cluster.nodes[&id].process.iter().flat_map(|process| process.partitions());
    let replicas = partitions.filter_map(|partition| testbed.cluster.replica(id, PartitionId(partition)));
    let marks = replicas
        .filter(|replica| replica.environment().has_state_machine && !replica.environment().missing_state)
        .map(|replica| (replica.partition().get(), replica.log().snapshot()));
    marks.filter(|(_, covered)| covered.index > Index::ZERO).collect()
}

/// Checks the snapshots and the identity file of a node. The error names a corrupt one.
fn check_files(testbed: &Testbed, id: u64) -> Result<(), String> {
    let identity = testbed.world.durable_contents(id, IDENTITY_PATH).unwrap_or_default();
    if !IdentityFile::decode(&identity).is_ok_and(|file| file.corruption.is_none()) {
        return Err("its identity file".into());
    }
    snapshots_in_use(testbed, id).into_iter().try_for_each(|(partition, covered)| {
        verify_snapshot(&testbed.world, id, partition, covered)
            .map_err(|reason| format!("its snapshot of partition {partition}: {reason}"))
    })
}

/// Restarts a node with states on disk that belong to another cluster. It must exit instead of applying this cluster's
/// entries to them (invariant 5). The node then stays down.
pub(super) fn restart_with_foreign_states(run: &mut Run) -> CheckResult {
    let testbed = &mut run.testbed;
    let Some(id) = testbed.random.pick(&testbed.cluster.running_nodes()).copied() else { return Ok(()) };
    let node = &testbed.cluster.nodes[&id];
    let hosted = node.process.iter().flat_map(|process| process.data_replicas());
    let hosted = Vec::from_iter(hosted.map(|(partition, _)| PartitionId(partition)));
    if !testbed.profile.is_free_of_lasting_faults() || !node.journal.make_states_foreign(&hosted) {
        return Ok(());
    }
    testbed.fault_counts.record(FOREIGN_STATE);
    testbed.expect_failure(id, "the state machine holds the state of partition".into());
    testbed.power_off(id)?;
    testbed.boot(id)?;
    let has_exited = |testbed: &Testbed| testbed.cluster.nodes[&id].process.is_none();
    let has_noticed = has_exited(testbed) || run.run_within(NOTICE_MAX_NS, has_exited)?;
    ensure(5, has_noticed, || format!("node {id} runs with the states of another cluster"))?;
    run.testbed.keep_down(id)?;
    // The final checks of a disk assume a clean stop.
    run.testbed.checkers.ignore_disk(id);
    Ok(())
}

/// Deletes the segment to which a leader writes, and then sends appends. The node must exit, because its writes
/// would still succeed but never be found again (invariant 20). It may acknowledge appends until it notices, so from
/// here on each of the other nodes is checked only in isolation.
pub(super) fn delete_active_segment(run: &mut Run) -> CheckResult {
    let testbed = &mut run.testbed;
    testbed.checkers.check_acked_committed()?;
    let are_all_running = testbed.cluster.running_nodes().len() == testbed.profile.nodes.len();
    let leader = testbed.checkers.leader(0).filter(|_| are_all_running);
    let Some(id) = leader.filter(|id| testbed.profile.shards_of(*id) == 1) else {
        return Ok(());
    };
    let last_batch = testbed.checkers.disk((id, 0)).map_or(0, |disk| disk.last_batch());
    let Some((_, active_base)) = wal_reader::segment_file(&testbed.world, (id, 0), last_batch) else {
        return Ok(());
    };
    testbed.checkers.mark_hostile(id);
    // The WAL would otherwise continue in a prepared segment, and never miss the deleted one.
    for (path, _) in wal_reader::files_of(&testbed.world, id, 0) {
        if wal_reader::segment_base(&path).is_some_and(|base| base >= active_base) {
            testbed.world.remove(id, &path);
            testbed.expect_failure(id, path);
        }
    }
    testbed.fault_counts.record(DELETED_SEGMENT);
    let mut writer = MeasuringWriter::new(&testbed.world, &testbed.profile);
    writer.start(Series { appends: 30, record_bytes: 100, interval: Duration::from_millis(100) });
    testbed.measuring_writer = Some(writer);
    let has_noticed =
        run.run_within(NOTICE_MAX_NS, |testbed| testbed.cluster.nodes[&id].process.is_none())?;
    ensure(20, has_noticed, || format!("node {id} continues to use a segment that was deleted"))?;
    run.testbed.measuring_writer = None;
    run.testbed.keep_down(id)
}
