//! Tests of replicas whose state machine has lost its state, has state from a different history, or is not ready.

use super::*;
use tidelog::Offset;
use tidelog::embedded::{Role, Watermarks};
use tidelog::positions::Index;

const SECOND: Duration = Duration::from_secs(1);

/// Makes a method of a node's state machine return `RetryAfter` until the returned file is dropped.
fn block_call(root: &Path, node: u64, call: &str) -> tempfile::NamedTempFile {
    tempfile::Builder::new().prefix(&format!("{node}.{call}")).rand_bytes(0).tempfile_in(root).unwrap()
}

fn lose_state(cluster: &mut TestCluster, root: &Path, node: u64) {
    cluster.kill(NodeId(node));
    std::fs::remove_file(root.join(node.to_string())).unwrap();
    cluster.start(NodeId(node));
}

fn watermarks(cluster: &TestCluster, node: u64) -> Watermarks {
    cluster.replica(NodeId(node), PARTITION).watermarks()
}

/// Runs the cluster for ten seconds, and asserts that none of `nodes` starts an election in that time.
fn assert_no_campaign(cluster: &mut TestCluster, nodes: &[u64]) {
    let leadership =
        |cluster: &TestCluster, node| cluster.replica(NodeId(node), PARTITION).leadership().unwrap();
    let mut first_generation = None;
    for _ in 0..100 {
        cluster.run_for(SECOND / 10);
        assert!(nodes.iter().all(|node| leadership(cluster, *node).role == Role::Follower));
        // A leader may hand over to a fitter replica between two checks.
        let generation = nodes.iter().map(|node| leadership(cluster, *node).generation).max();
        assert_eq!(*first_generation.get_or_insert(generation), generation);
    }
}

/// Builds a log of 15 records that is trimmed to `start`. Node 3 is down. It has applied 10 records, but has not
/// persisted that the last of them is committed. The file `3.earlier` is its state after nine records.
fn cluster_with_lagging_node(root: &Path, start: u64) -> TestCluster {
    let mut cluster = sum_cluster(root, 3, 6);
    append_and_flush(&mut cluster, &[], 9);
    std::fs::copy(root.join("3"), root.join("3.earlier")).unwrap();
    let tenth_index = cluster.run(cluster.client().partition_by_id(PARTITION).append(vec![1])).unwrap().index;
    cluster.until(|cluster| (watermarks(cluster, 3).applied >= tenth_index).then_some(()));
    assert_ne!(cluster.leader(PARTITION), NodeId(3));
    cluster.kill(NodeId(3));
    append_and_flush(&mut cluster, &[], 5);
    cluster.run(cluster.client().partition_by_id(PARTITION).trim(Offset(start))).unwrap();
    append_and_flush(&mut cluster, &[1, 2], 0);
    cluster
}

/// Builds a cluster of two voters with ten records, whose follower is killed before it learns of the last commit. Also
/// returns the leader's id. The ids are 1 and 2, so the follower is `3 - leader`.
fn cluster_with_unannounced_commit(root: &Path) -> (TestCluster, u64) {
    let mut cluster = sum_cluster(root, 2, 7);
    append_and_flush(&mut cluster, &[1, 2], 9);
    let leader = cluster.leader(PARTITION).0;
    let log = cluster.replica(NodeId(leader), PARTITION);
    let append = log.append(vec![1]);
    let trim = log.trim(Offset(10));
    let last = cluster.run(append).unwrap().index;
    cluster.run(trim).unwrap();
    assert!(watermarks(&cluster, 3 - leader).high_water < last);
    cluster.kill(NodeId(3 - leader));
    (cluster, leader)
}

/// Regression test (seed 48): the leader could not commit anything without the other voter, which was waiting for a
/// snapshot of a later entry.
#[test]
fn lost_state_is_rebuilt_from_leader_that_applied_less() {
    let root = tempfile::tempdir().unwrap();
    let (mut cluster, old_leader) = cluster_with_unannounced_commit(root.path());
    append_and_flush(&mut cluster, &[old_leader], 0);
    let Watermarks { low_water, applied, .. } = watermarks(&cluster, old_leader);
    assert_eq!(low_water, applied, "only the trim entry remains, so no earlier snapshot is usable");
    lose_state(&mut cluster, root.path(), old_leader);
    cluster.start(NodeId(3 - old_leader));
    assert_eq!(sum_on(&mut cluster, old_leader), "10");
}

/// After the restart, neither voter knows that the last entry of the surviving state is committed.
#[test]
fn replica_without_state_acknowledges_new_leader_but_not_new_appends() {
    let root = tempfile::tempdir().unwrap();
    let (mut cluster, leader) = cluster_with_unannounced_commit(root.path());
    let last_applied = watermarks(&cluster, leader).applied;
    let snapshot_blocker = block_call(root.path(), leader, "snapshot");
    cluster.kill(NodeId(leader));
    lose_state(&mut cluster, root.path(), 3 - leader);
    cluster.start(NodeId(leader));
    cluster.run_for(5 * SECOND);
    let append = cluster.replica(NodeId(leader), PARTITION).append(vec![1]);
    cluster.run_for(2 * SECOND);
    let Watermarks { high_water, durable, .. } = watermarks(&cluster, leader);
    // The new leader's first entry has committed, but the append is only durable on the leader.
    assert!(last_applied < high_water && high_water < durable, "{last_applied}, {high_water}, {durable}");
    drop(snapshot_blocker);
    cluster.run(append).unwrap();
    assert_eq!(sum_on(&mut cluster, 3 - leader), "11");
}

/// The only node that still has its state cannot be elected, because its log is too short.
#[test]
fn two_lost_states_are_rebuilt_from_lagging_node() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = cluster_with_lagging_node(root.path(), 5);
    assert!([1, 2].into_iter().all(|node| watermarks(&cluster, node).low_water > Index(1)));
    let flush_blockers = [1, 2].map(|node| block_call(root.path(), node, "flush"));
    (1..=2).for_each(|node| lose_state(&mut cluster, root.path(), node));
    cluster.start(NodeId(3));
    // The installed states are not flushed yet, so a power loss could still lose them.
    assert_no_campaign(&mut cluster, &[1, 2]);
    assert!(root.path().join("1").exists() && root.path().join("2").exists());
    drop(flush_blockers);
    assert_eq!([1, 2, 3].map(|node| sum_on(&mut cluster, node)), ["15"; 3]);
}

/// The only remaining state is one record too old to be of use, and its node has forgotten that this record is committed.
/// Without a leader, only the requests for its snapshot can tell it so.
#[test]
fn lagging_node_applies_the_entries_that_a_snapshot_request_reports_committed() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = cluster_with_lagging_node(root.path(), 10);
    (1..=2).for_each(|node| lose_state(&mut cluster, root.path(), node));
    std::fs::rename(root.path().join("3.earlier"), root.path().join("3")).unwrap();
    cluster.start(NodeId(3));
    assert_eq!([1, 2, 3].map(|node| sum_on(&mut cluster, node)), ["15"; 3]);
}

#[test]
fn replica_possibly_missing_state_does_not_campaign_before_open() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = cluster_with_lagging_node(root.path(), 14);
    let snapshot_blockers = [1, 2].map(|node| block_call(root.path(), node, "snapshot"));
    cluster.start(NodeId(3));
    cluster.run_for(5 * SECOND);
    let Watermarks { flushed, low_water, .. } = watermarks(&cluster, 3);
    assert!(flushed.next() < low_water, "the replica has a snapshot point but no snapshot");
    cluster.kill(NodeId(3));
    cluster.isolate(NodeId(3));
    let open_blocker = block_call(root.path(), 3, "open");
    cluster.start(NodeId(3));
    assert_no_campaign(&mut cluster, &[3]);
    drop((snapshot_blockers, open_blocker));
    cluster.heal();
    assert_eq!(sum_on(&mut cluster, 3), "15");
}

/// The log has continued in a later generation, so the entry that the state last applied can never arrive.
#[test]
fn follower_rejects_state_that_diverges_from_its_log() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = sum_cluster_with(root.path(), 3, 8, &[("replication.balance_after", "1h")]);
    append_and_flush(&mut cluster, &[], 10);
    let node = cluster.leader(PARTITION);
    cluster.kill(node);
    let mut state = SumMachine { bug: Bug::None, path: root.path().join(node.to_string()), sum: 0 };
    let Ok(Stored::At(mut at)) = state.open() else { panic!("the state has records") };
    // Make the state claim an entry that the log never had.
    at.position.index = Index(1_000);
    state.store(at).unwrap();
    let leader = cluster.leader(PARTITION);
    cluster.start(node);
    cluster.run_for(5 * SECOND);
    let error = cluster.failure(node).expect("the node has exited").to_string();
    assert!(error.contains("has applied entries up to 1000"), "{error}");
    assert_eq!(cluster.leader(PARTITION), leader);
}

#[test]
fn leader_with_stalled_state_machine_transfers_leadership() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = sum_cluster_with(root.path(), 3, 9, &[("replication.balance_after", "1h")]);
    append_and_flush(&mut cluster, &[], 1);
    let old_leader = cluster.leader(PARTITION);
    let _apply_blocker = block_call(root.path(), old_leader.0, "apply");
    let append = cluster.replica(old_leader, PARTITION).append(vec![1]);
    // The leader tolerates a state machine that makes no progress for about ten seconds.
    cluster.run_for(9 * SECOND);
    assert_eq!(cluster.leader(PARTITION), old_leader);
    cluster.run_for(3 * SECOND);
    let new_leader = cluster.leader(PARTITION);
    assert_ne!(new_leader, old_leader);
    assert_eq!(
        (cluster.run(append).unwrap().result(), sum_on(&mut cluster, new_leader.0)),
        (Err(tidelog::internal::request::NoResultReason::NotApplied.into()), "2".into())
    );
}
