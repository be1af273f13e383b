//! Scripted runs about disks that fail or hang at a certain moment.

use super::*;
use tidelog_types::NodeId;

/// Regression: the third failure of a WAL came before the calm, and the node ended only in the calm. The checker took
/// that for an end without a reason.
#[test]
fn a_node_may_end_in_the_calm_for_a_failure_that_came_before_it() {
    let mut stage = ScriptedRun::new(3);
    let (node, _) = followers(stage.leader());
    let writes = |stage: &ScriptedRun| {
        let process = stage.run.cluster.nodes[&node].process.as_ref().unwrap();
        process.shard().wal().is_some_and(|wal| wal.stats().in_flight > 0)
    };
    for failures in 1..=3 {
        stage.run_for(1_000);
        assert!(stage.until(10_000, writes), "it writes a batch");
        stage.run.world.fail_next(node, DiskFault::WriteError);
        if failures == 3 {
            stage.run.world.pause(node, Duration::from_secs(60));
        }
    }
    stage.run_for(100);
    assert_eq!(stage.run.world.fault_counts()["write error"], 3);
    assert_eq!(stage.run.cluster.nodes[&node].boots, 1);
    stage.run.settle_down().unwrap();
    let again = |run: &mut Run| run.cluster.nodes[&node].boots == 2;
    assert!(stage.run.until(stage.run.world.now() + SECOND, again).unwrap(), "it ends and is started again");
    stage.end();
}

#[test]
fn an_earlier_failure_does_not_explain_another_end_in_the_calm() {
    let mut stage = ScriptedRun::new(3);
    stage.run.world.fail_next(1, DiskFault::WriteError);
    assert!(stage.until(30_000, |stage| stage.run.world.fault_counts()["write error"] == 1));
    stage.run_for(1_000);
    stage.run.settle_down().unwrap();
    let verdict = stage.run.ended(1, ProcessExit::Failed("sync /data/node: input/output error".into()));
    assert_eq!(verdict.unwrap_err().invariant, 17);
}

/// Regression: the WAL drops entries as soon as a low-water mark is submitted, and the replica only when the mark is
/// durable. A leader that read such entries for a peer retried in each turn, and its thread never slept. The checkers
/// count such turns (invariant 26).
#[test]
fn a_read_that_the_log_cannot_take_now_is_not_asked_for_in_each_turn() {
    let mut stage = ScriptedRun::with(7, |profile| {
        profile.leave_behind();
        // Leadership and connections outlast the script.
        profile.election_timeout = Duration::from_secs(3);
    });
    stage.run.settle_down().unwrap();
    stage.run.progress().unwrap();
    let leader = stage.leader();
    let (behind, _) = followers(leader);
    stage.run.world.pause(behind, Duration::from_secs(3));
    let next = |stage: &ScriptedRun| {
        stage.replica(leader).followers().find(|peer| peer.node == NodeId(behind)).unwrap().next
    };
    let passes = |stage: &ScriptedRun| {
        stage.replica(leader).status().raising && stage.replica(leader).status().log_start > next(stage)
    };
    assert!(stage.until(3_000, passes), "{:?}", stage.run.cluster.describe());
    stage.run.world.hang_disk(leader, Duration::from_secs(60));
    stage.run_for(4_000);
    // The follower has all that it was sent, and waits for an entry that only the replica still counts.
    assert!(stage.replica(leader).is_leader() && passes(&stage));
    assert_eq!(stage.replica(behind).marks().last.next(), next(&stage));
    assert!(stage.replica(leader).marks().low_water <= next(&stage));
    stage.run.world.thaw_disk(leader);
    stage.run.catch_up().unwrap();
}

/// Regression: the run took a disagreement with the tools for a failed node, and excused it after any earlier disk
/// error.
#[test]
fn an_earlier_failure_does_not_excuse_tools_that_disagree_with_a_start() {
    let mut stage = ScriptedRun::new(3);
    stage.run.world.fail_next(1, DiskFault::WriteError);
    assert!(stage.until(30_000, |stage| stage.run.world.fault_counts()["write error"] == 1));
    let verdict = stage.run.ended(2, ProcessExit::Misjudged("the log ends elsewhere".into()));
    assert_eq!(verdict.unwrap_err().invariant, 23);
}

/// Regression: the checker knew that a failed write explains a refused start, but did not count a short write as one.
#[test]
fn a_short_write_explains_a_start_that_the_tools_did_not_foretell() {
    let mut stage = ScriptedRun::new(3);
    stage.run.end(1, false);
    stage.run.world.fail_next(1, DiskFault::ShortWrite);
    let end = stage.run.cluster.boot(1, None);
    assert!(matches!(&end, Some(ProcessExit::Failed(why)) if why.contains("fewer bytes")), "{end:?}");
}

/// Regression: the tools read no snapshot, so they passed a directory whose node could not restore its state.
#[test]
fn tools_report_a_corrupt_snapshot_that_replaces_the_log() {
    let mut stage = ScriptedRun::with(7, |profile| {
        profile.leave_behind();
        profile.machines = true;
    });
    let is_replaced = |stage: &ScriptedRun| {
        let log = stage.replica(1).log();
        log.base().index > Index::ZERO && log.snapshot().index >= log.base().index
    };
    assert!(stage.until(60_000, is_replaced));
    stage.crash(1);
    let (world, options) = (&stage.run.world, stage.run.profile.options(1, &stage.run.world));
    let examine = || tidelog::internal::directory::DryRun::of(&mut world.node(1), &options);
    let intact = examine();
    assert!(intact.rejection.is_none() && intact.corrupt_files.is_empty(), "{intact:?}");
    for (path, _) in world.files(1).iter().filter(|(path, _)| path.contains("/snap/0/")) {
        world.flip(1, path, tidelog_types::limits::PAGE_BYTES as u64 + 100);
    }
    let corrupt = examine();
    assert!(matches!(&corrupt.corrupt_files[..], [file] if file.is_needed), "{corrupt:?}");
    let end = stage.run.cluster.boot(1, None);
    assert!(!matches!(end, Some(ProcessExit::Misjudged(_))), "{end:?}");
}
