//! Replicas whose states are lost, of another history, or not ready.

use super::*;
use tidelog::Offset;
use tidelog::embedded::{Marks, Role};
use tidelog::positions::Index;

const SECOND: Duration = Duration::from_secs(1);

/// Makes a call of a node's state machine say "later", until the result is dropped.
fn put_off(root: &Path, node: u64, call: &str) -> tempfile::NamedTempFile {
    tempfile::Builder::new().prefix(&format!("{node}.{call}")).rand_bytes(0).tempfile_in(root).unwrap()
}

fn lose_state(cluster: &mut TestCluster, root: &Path, node: u64) {
    cluster.kill(NodeId(node));
    std::fs::remove_file(root.join(node.to_string())).unwrap();
    cluster.start(NodeId(node));
}

fn marks(cluster: &TestCluster, node: u64) -> Marks {
    cluster.replica(NodeId(node), P).marks()
}

/// Runs the cluster for ten seconds, in which these nodes must not stand for election.
fn assert_none_stands(cluster: &mut TestCluster, nodes: &[u64]) {
    for _ in 0..100 {
        cluster.run_for(SECOND / 10);
        for node in nodes {
            assert_eq!(cluster.replica(NodeId(*node), P).leadership().unwrap().role, Role::Follower);
        }
    }
}

/// A log of 15 records that is trimmed to `start`. Node 3 is down. It has applied 10, and has not stored the last commit.
fn third_node_lags(root: &Path, start: u64) -> TestCluster {
    let mut cluster = sums(root, 3, 6);
    append_and_flush(&mut cluster, &[], 9);
    let tenth = cluster.run(cluster.client().partition_by_id(P).append(vec![1])).unwrap().index;
    cluster.until(|cluster| (marks(cluster, 3).applied >= tenth).then_some(()));
    assert_ne!(cluster.leader(P), NodeId(3));
    cluster.kill(NodeId(3));
    append_and_flush(&mut cluster, &[], 5);
    cluster.run(cluster.client().partition_by_id(P).trim(Offset(start))).unwrap();
    append_and_flush(&mut cluster, &[1, 2], 0);
    cluster
}

/// Two voters with ten records. The follower is killed before it learns of the last commit. Returns the leader.
fn last_commit_is_untold(root: &Path) -> (TestCluster, u64) {
    let mut cluster = sums(root, 2, 7);
    append_and_flush(&mut cluster, &[1, 2], 9);
    let leader = cluster.leader(P).0;
    let log = cluster.replica(NodeId(leader), P);
    let (append, trim) = (log.append(vec![1]), log.trim(Offset(10)));
    let last = cluster.run(append).unwrap().index;
    cluster.run(trim).unwrap();
    assert!(marks(&cluster, 3 - leader).high_water < last);
    cluster.kill(NodeId(3 - leader));
    (cluster, leader)
}

/// Seed 48: the leader could commit nothing without the other voter, which waited for a snapshot of a later entry.
#[test]
fn a_lost_state_is_rebuilt_from_a_leader_that_has_applied_less() {
    let root = tempfile::tempdir().unwrap();
    let (mut cluster, old) = last_commit_is_untold(root.path());
    append_and_flush(&mut cluster, &[old], 0);
    let Marks { low_water, applied, .. } = marks(&cluster, old);
    assert_eq!(low_water, applied, "only the trim is left, so no earlier snapshot is of use");
    lose_state(&mut cluster, root.path(), old);
    cluster.start(NodeId(3 - old));
    assert_eq!(sum_on(&mut cluster, old), "10");
}

/// Neither voter knows after its restart that the last entry of the remaining state is committed.
#[test]
fn a_replica_that_has_lost_its_state_confirms_a_new_leader_but_no_new_append() {
    let root = tempfile::tempdir().unwrap();
    let (mut cluster, leader) = last_commit_is_untold(root.path());
    let (last, snapshot) = (marks(&cluster, leader).applied, put_off(root.path(), leader, "snapshot"));
    cluster.kill(NodeId(leader));
    lose_state(&mut cluster, root.path(), 3 - leader);
    cluster.start(NodeId(leader));
    cluster.run_for(5 * SECOND);
    let append = cluster.replica(NodeId(leader), P).append(vec![1]);
    cluster.run_for(2 * SECOND);
    let Marks { high_water, durable, .. } = marks(&cluster, leader);
    assert!(last < high_water && high_water < durable, "{last}, {high_water}, {durable}");
    drop(snapshot);
    cluster.run(append).unwrap();
    assert_eq!(sum_on(&mut cluster, 3 - leader), "11");
}

/// The only node with a state has too short a log to be elected.
#[test]
fn two_lost_states_are_rebuilt_from_a_node_that_lags() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = third_node_lags(root.path(), 5);
    assert!([1, 2].into_iter().all(|node| marks(&cluster, node).low_water > Index(1)));
    let flushes = [1, 2].map(|node| put_off(root.path(), node, "flush"));
    (1..=2).for_each(|node| lose_state(&mut cluster, root.path(), node));
    cluster.start(NodeId(3));
    // A power cut could still cost the installed states.
    assert_none_stands(&mut cluster, &[1, 2]);
    assert!(root.path().join("1").exists() && root.path().join("2").exists());
    drop(flushes);
    assert_eq!([1, 2, 3].map(|node| sum_on(&mut cluster, node)), ["15"; 3]);
}

#[test]
fn a_replica_that_may_lack_its_state_does_not_stand_before_it_is_open() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = third_node_lags(root.path(), 14);
    let snapshots = [1, 2].map(|node| put_off(root.path(), node, "snapshot"));
    cluster.start(NodeId(3));
    cluster.run_for(5 * SECOND);
    let Marks { flushed, low_water, .. } = marks(&cluster, 3);
    assert!(flushed.next() < low_water, "it has a base and no snapshot");
    cluster.kill(NodeId(3));
    cluster.isolate(NodeId(3));
    let open = put_off(root.path(), 3, "open");
    cluster.start(NodeId(3));
    assert_none_stands(&mut cluster, &[3]);
    drop((snapshots, open));
    cluster.heal();
    assert_eq!(sum_on(&mut cluster, 3), "15");
}

/// The log has gone on in a later generation, so the last entry of the state can never come.
#[test]
fn a_follower_refuses_a_state_that_its_log_has_overtaken() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = sums_with(root.path(), 3, 8, &[("replication.balance_after", "1h")]);
    append_and_flush(&mut cluster, &[], 10);
    let node = cluster.leader(P);
    cluster.kill(node);
    let mut state = Sum { mistake: Mistake::None, path: root.path().join(node.to_string()), sum: 0 };
    let Ok(Stored::At(mut at)) = state.open() else { panic!("the state has records") };
    at.position.index = Index(1_000);
    state.store(at).unwrap();
    let leader = cluster.leader(P);
    cluster.start(node);
    cluster.run_for(5 * SECOND);
    let error = cluster.failure(node).expect("the node has ended").to_string();
    assert!(error.contains("has applied entries up to 1000"), "{error}");
    assert_eq!(cluster.leader(P), leader);
}

#[test]
fn a_leader_that_keeps_saying_later_transfers_its_leadership() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = sums_with(root.path(), 3, 9, &[("replication.balance_after", "1h")]);
    append_and_flush(&mut cluster, &[], 1);
    let old = cluster.leader(P);
    let _apply = put_off(root.path(), old.0, "apply");
    let append = cluster.replica(old, P).append(vec![1]);
    cluster.run_for(9 * SECOND);
    assert_eq!(cluster.leader(P), old);
    cluster.run_for(3 * SECOND);
    let new = cluster.leader(P);
    assert_ne!(new, old);
    assert_eq!(
        (cluster.run(append).unwrap().result, sum_on(&mut cluster, new.0)),
        (Err(tidelog::NoResult::NotApplied), "2".into())
    );
}
