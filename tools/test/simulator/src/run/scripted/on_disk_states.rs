//! Scripted runs with state machines that store their state on disk.

use super::*;
use crate::state_machine::StateMachineProfile;

/// A snapshot file above this size contains a full state, which the simulated state machine pads to this many bytes.
const FULL_STATE_BYTES: u64 = 700_000;
/// A snapshot file below this size contains no copy of the state.
const WITHOUT_STATE_BYTES_MAX: u64 = 100_000;

/// Starts a cluster whose state machines store their state on disk, and which soon removes entries that a follower is
/// missing.
fn cluster_with_on_disk_states() -> ScriptedRun {
    ScriptedRun::with_profile(7, |profile| {
        profile.limit_follower_lag();
        (profile.state_machines, profile.state_machine_profile) =
            (true, StateMachineProfile { on_disk: 4, ..StateMachineProfile::default() });
    })
}

/// Waits until the node has applied and flushed everything that the cluster has committed by now.
fn wait_for_catch_up(script: &mut ScriptedRun, node: u64) {
    let committed_index = (1..=3).map(|id| script.replica(id).watermarks().high_water).max().unwrap();
    let has_flushed = |script: &ScriptedRun| script.replica(node).log().snapshot().index > committed_index;
    assert!(script.run_until(60_000, has_flushed), "{:?}", script.run.testbed.cluster.describe());
}

/// The size of the largest snapshot file of the partition on a node.
fn largest_snapshot(script: &ScriptedRun, node: u64) -> u64 {
    let files =
        script.run.testbed.world.files(node).into_iter().filter(|(path, _)| path.contains("/snap/0/"));
    files.map(|(_, bytes)| bytes).max().unwrap_or(0)
}

/// Isolates a follower for so long that it needs a snapshot, even after it has received the entries that were in
/// flight. Returns the follower's links, which are healed again.
fn isolate_until_snapshot_needed(script: &mut ScriptedRun, node: u64) -> [(u64, u64); 2] {
    let (peer_a, peer_b) = followers(node);
    let links = [(node, peer_a), (node, peer_b)];
    script.partition_links(&links);
    script.run_for(2_000);
    let last_sent = script.replica(peer_a).watermarks().last;
    let is_removed = |script: &ScriptedRun| {
        [peer_a, peer_b].iter().all(|id| script.replica(*id).watermarks().low_water > last_sent)
    };
    assert!(script.run_until(60_000, is_removed), "{:?}", script.run.testbed.cluster.describe());
    script.heal_links(&links);
    links
}

/// Lets the node fetch a snapshot, and fails the WAL write that would install it. The node recovers its old log while
/// it is isolated from the others. Returns the links that are cut.
fn fail_snapshot_install(script: &mut ScriptedRun, node: u64) -> [(u64, u64); 2] {
    let links = isolate_until_snapshot_needed(script, node);
    let low_water = links.map(|(_, other)| script.replica(other).watermarks().low_water).into_iter().min();
    let is_installing =
        |script: &ScriptedRun| Some(script.replica(node).log().last().index.next()) >= low_water;
    assert!(script.run_until(30_000, is_installing), "the node receives a snapshot");
    assert!(script.replica(node).status().snapshot_mark_pending);
    let old_snapshot = script.replica(node).log().snapshot();
    script.run.testbed.world.fail_next(node, DiskFault::ShortWrite);
    script.partition_links(&links);
    script.run_for(1_000);
    assert_eq!(script.run.testbed.world.fault_counts()["short write"], 1);
    assert_eq!(script.replica(node).log().snapshot(), old_snapshot);
    links
}

/// The sender never writes its state to a snapshot file, and the receiver keeps the file only until it has flushed the
/// installed state.
#[test]
fn on_disk_state_transfer_leaves_no_extra_copy() {
    let mut script = cluster_with_on_disk_states();
    let (node, _) = followers(script.leader());
    let links = isolate_until_snapshot_needed(&mut script, node);
    let has_arrived = |script: &ScriptedRun| {
        assert!(links.iter().all(|(_, sender)| largest_snapshot(script, *sender) < WITHOUT_STATE_BYTES_MAX));
        largest_snapshot(script, node) > FULL_STATE_BYTES
    };
    assert!(script.run_until(30_000, has_arrived));
    wait_for_catch_up(&mut script, node);
    assert!(script.run_until(10_000, |script| largest_snapshot(script, node) < WITHOUT_STATE_BYTES_MAX));
}

#[test]
fn state_continues_with_old_log_after_failed_install() {
    let mut script = cluster_with_on_disk_states();
    let (node, _) = followers(script.leader());
    let links = fail_snapshot_install(&mut script, node);
    script.heal_links(&links);
    wait_for_catch_up(&mut script, node);
}

/// Regression test: a node that had lost its state stayed down, although its peers had everything.
#[test]
fn lost_state_is_rebuilt_from_peer() {
    let mut script = cluster_with_on_disk_states();
    let node = script.leader();
    assert!(script.run_until(60_000, |script| script.replica(node).watermarks().low_water > Index(100)));
    script.crash(node);
    script.run.testbed.cluster.nodes[&node].journal.wipe();
    script.run.testbed.boot(node).unwrap();
    assert!(script.run_until(30_000, |script| largest_snapshot(script, node) > FULL_STATE_BYTES));
    wait_for_catch_up(&mut script, node);
}
