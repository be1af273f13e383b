//! Scripted runs in which a disk fails or hangs at a specific moment.

use super::*;
use tidelog_types::NodeId;

/// Regression test: the third failure of a WAL occurred before the final fault-free period, but the node exited only
/// during that period. The checker treated this as an unexplained exit.
#[test]
fn node_may_exit_in_fault_free_period_for_earlier_failure() {
    let mut script = ScriptedRun::new(3);
    let (node, _) = followers(script.leader());
    let is_writing = |script: &ScriptedRun| {
        let process = script.run.testbed.cluster.nodes[&node].process.as_ref().unwrap();
        process.shard().wal().is_some_and(|wal| wal.stats().in_flight > 0)
    };
    for failures in 1..=3 {
        script.run_for(1_000);
        assert!(script.run_until(10_000, is_writing), "the node writes a batch");
        script.run.testbed.world.fail_next(node, DiskFault::WriteError);
        // The third failure makes the node exit. Pause it, so that the exit falls into the fault-free period.
        if failures == 3 {
            script.run.testbed.world.pause(node, Duration::from_secs(60));
        }
    }
    script.run_for(100);
    assert_eq!(script.run.testbed.world.fault_counts()["write error"], 3);
    assert_eq!(script.run.testbed.cluster.nodes[&node].boots, 1);
    fault_free::begin_fault_free_phase(&mut script.run).unwrap();
    let restarted = |testbed: &Testbed| testbed.cluster.nodes[&node].boots == 2;
    assert!(
        script.run.run_until(script.run.testbed.world.now() + SECOND, restarted).unwrap(),
        "the node exits and is restarted"
    );
    script.finish();
}

#[test]
fn earlier_failure_does_not_excuse_unrelated_exit() {
    let mut script = ScriptedRun::new(3);
    script.run.testbed.world.fail_next(1, DiskFault::WriteError);
    assert!(script.run_until(30_000, |script| script.run.testbed.world.fault_counts()["write error"] == 1));
    script.run_for(1_000);
    fault_free::begin_fault_free_phase(&mut script.run).unwrap();
    let result = script
        .run
        .testbed
        .on_process_exit(1, ProcessExit::Failed("sync /data/node: input/output error".into()));
    // An unexplained exit is reported under invariant 17.
    assert_eq!(result.unwrap_err().invariant, 17);
}

/// Regression test: the WAL drops entries as soon as a low-water mark is submitted, but the replica drops them only
/// when the mark is durable. A leader that read such entries for a peer retried in every tick, so its thread never
/// slept. The checkers count such busy ticks (invariant 26).
#[test]
fn read_of_dropped_entries_is_not_retried_every_tick() {
    let mut script = ScriptedRun::with_profile(7, |profile| {
        profile.limit_follower_lag();
        // Make the leadership and the connections outlast the script.
        profile.election_timeout = Duration::from_secs(3);
    });
    fault_free::begin_fault_free_phase(&mut script.run).unwrap();
    fault_free::wait_for_progress(&mut script.run).unwrap();
    let leader = script.leader();
    let (lagging, _) = followers(leader);
    script.run.testbed.world.pause(lagging, Duration::from_secs(3));
    let follower_next_index = |script: &ScriptedRun| {
        script.replica(leader).followers().find(|peer| peer.node == NodeId(lagging)).unwrap().next
    };
    // The low-water mark follows the log start only once the new mark is durable. The test hangs the leader's disk
    // between those two steps.
    let log_start_is_past_follower = |script: &ScriptedRun| {
        script.replica(leader).status().low_water_pending
            && script.replica(leader).durability().log_start() > follower_next_index(script)
    };
    assert!(
        script.run_until(3_000, log_start_is_past_follower),
        "{:?}",
        script.run.testbed.cluster.describe()
    );
    script.run.testbed.world.hang_disk(leader, Duration::from_secs(60));
    script.run_for(4_000);
    // The follower has everything that it was sent, and waits for an entry that the leader's replica still counts but
    // its WAL has dropped.
    assert!(script.replica(leader).is_leader() && log_start_is_past_follower(&script));
    assert_eq!(script.replica(lagging).watermarks().last.next(), follower_next_index(&script));
    assert!(script.replica(leader).watermarks().low_water <= follower_next_index(&script));
    script.run.testbed.world.resume_disk(leader);
    fault_free::wait_for_catch_up(&mut script.run).unwrap();
}

/// Regression test: when a node's start disagreed with the prediction of the offline tools, the run treated that as an
/// ordinary node failure, and excused it after any earlier disk error.
#[test]
fn earlier_failure_does_not_excuse_mispredicted_start() {
    let mut script = ScriptedRun::new(3);
    script.run.testbed.world.fail_next(1, DiskFault::WriteError);
    assert!(script.run_until(30_000, |script| script.run.testbed.world.fault_counts()["write error"] == 1));
    let result =
        script.run.testbed.on_process_exit(2, ProcessExit::Mispredicted("the log ends elsewhere".into()));
    // Invariant 23: the offline tools and a starting node must agree about a data directory.
    assert_eq!(result.unwrap_err().invariant, 23);
}

/// Regression test: the checker knew that a failed write explains a failed start, but did not count a short write as a
/// failed write.
#[test]
fn short_write_explains_unpredicted_start_failure() {
    let mut script = ScriptedRun::new(3);
    script.run.testbed.terminate(1, false);
    script.run.testbed.world.fail_next(1, DiskFault::ShortWrite);
    let exit = script.run.testbed.cluster.boot(1, None);
    assert!(matches!(&exit, Some(ProcessExit::Failed(reason)) if reason.contains("fewer bytes")), "{exit:?}");
}

/// Regression test: the offline tools did not read snapshots, so they accepted a directory whose node could not restore
/// its state.
#[test]
fn tools_report_a_corrupt_snapshot_that_replaces_the_log() {
    let mut script = ScriptedRun::with_profile(7, |profile| {
        profile.limit_follower_lag();
        profile.state_machines = true;
    });
    // Whether node 1 has removed entries, so that it depends on its snapshot.
    let snapshot_replaces_log = |script: &ScriptedRun| {
        let log = script.replica(1).log();
        log.snapshot_point().index > Index::ZERO && log.snapshot().index >= log.snapshot_point().index
    };
    assert!(script.run_until(60_000, snapshot_replaces_log));
    script.crash(1);
    let world = &script.run.testbed.world;
    let options = script.run.testbed.profile.options(1, &script.run.testbed.world);
    let dry_run = || tidelog::internal::directory::DryRun::for_shard(&mut world.boot(1), &options);
    let intact = dry_run();
    assert!(intact.rejection.is_none() && intact.corrupt_files.is_empty(), "{intact:?}");
    for (path, _) in world.files(1).iter().filter(|(path, _)| path.contains("/snap/0/")) {
        world.flip_bit(1, path, tidelog_types::limits::PAGE_BYTES as u64 + 100);
    }
    let corrupt = dry_run();
    assert!(matches!(&corrupt.corrupt_files[..], [file] if file.is_required), "{corrupt:?}");
    let exit = script.run.testbed.cluster.boot(1, None);
    assert!(!matches!(exit, Some(ProcessExit::Mispredicted(_))), "{exit:?}");
}
