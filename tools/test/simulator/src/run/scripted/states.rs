//! Scripted runs about states on disk.

use super::*;
use crate::machine::MachineProfile;

/// A cluster whose states are on disk, and which soon removes the entries that a follower lacks.
fn on_disk() -> ScriptedRun {
    ScriptedRun::with(7, |profile| {
        profile.leave_behind();
        (profile.machines, profile.states) =
            (true, MachineProfile { on_disk: 4, ..MachineProfile::default() });
    })
}

/// Waits until the node has applied what the cluster has committed by now.
fn catches_up(stage: &mut ScriptedRun, node: u64) {
    let committed = (1..=3).map(|id| stage.replica(id).marks().high_water).max().unwrap();
    let has_flushed = |stage: &ScriptedRun| stage.replica(node).log().snapshot().index > committed;
    assert!(stage.until(60_000, has_flushed), "{:?}", stage.run.cluster.describe());
}

/// The size of the largest snapshot file of the partition on a node.
fn largest_snapshot(stage: &ScriptedRun, node: u64) -> u64 {
    let files = stage.run.world.files(node).into_iter().filter(|(path, _)| path.contains("/snap/0/"));
    files.map(|(_, bytes)| bytes).max().unwrap_or(0)
}

/// A follower is cut off for so long that only a snapshot helps it, also after it has got the entries that were on
/// their way. Returns its links.
fn leave_behind(stage: &mut ScriptedRun, node: u64) -> [(u64, u64); 2] {
    let (one, other) = followers(node);
    let links = [(node, one), (node, other)];
    stage.cut(&links);
    stage.run_for(2_000);
    let sent = stage.replica(one).marks().last;
    let gone =
        |stage: &ScriptedRun| [one, other].iter().all(|id| stage.replica(*id).marks().low_water > sent);
    assert!(stage.until(60_000, gone), "{:?}", stage.run.cluster.describe());
    stage.heal(&links);
    links
}

/// The node has fetched a snapshot, and the batch that would install it fails. The node opens its old log again,
/// cut off from the others. Returns the links that are cut.
fn lose_the_installation(stage: &mut ScriptedRun, behind: u64) -> [(u64, u64); 2] {
    let links = leave_behind(stage, behind);
    let kept = links.map(|(_, other)| stage.replica(other).marks().low_water).into_iter().min();
    let installs = |stage: &ScriptedRun| Some(stage.replica(behind).log().last().index.next()) >= kept;
    assert!(stage.until(30_000, installs), "it gets a snapshot");
    assert!(stage.replica(behind).status().marking);
    let old = stage.replica(behind).log().snapshot();
    stage.run.world.fail_next(behind, DiskFault::ShortWrite);
    stage.cut(&links);
    stage.run_for(1_000);
    assert_eq!(stage.run.world.fault_counts()["short write"], 1);
    assert_eq!(stage.replica(behind).log().snapshot(), old);
    links
}

#[test]
fn a_state_on_disk_is_sent_without_a_copy_and_the_receiver_keeps_none() {
    let mut stage = on_disk();
    let (node, _) = followers(stage.leader());
    let links = leave_behind(&mut stage, node);
    let has_come = |stage: &ScriptedRun| {
        assert!(links.iter().all(|(_, sender)| largest_snapshot(stage, *sender) < 100_000));
        largest_snapshot(stage, node) > 700_000
    };
    assert!(stage.until(30_000, has_come));
    catches_up(&mut stage, node);
    assert!(stage.until(10_000, |stage| largest_snapshot(stage, node) < 100_000));
}

#[test]
fn a_state_goes_on_with_its_old_log_after_an_installation_is_lost() {
    let mut stage = on_disk();
    let (node, _) = followers(stage.leader());
    let links = lose_the_installation(&mut stage, node);
    stage.heal(&links);
    catches_up(&mut stage, node);
}

/// The node stayed down, although its peers had everything.
#[test]
fn a_lost_state_is_rebuilt_from_a_peer() {
    let mut stage = on_disk();
    let node = stage.leader();
    assert!(stage.until(60_000, |stage| stage.replica(node).marks().low_water > Index(100)));
    stage.crash(node);
    stage.run.cluster.nodes[&node].journal.wipe();
    stage.run.boot(node).unwrap();
    assert!(stage.until(30_000, |stage| largest_snapshot(stage, node) > 700_000));
    catches_up(&mut stage, node);
}
