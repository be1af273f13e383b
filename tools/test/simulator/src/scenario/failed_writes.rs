//! Writes that fail or hang at a specific moment, and the exits of a node that such a failure explains.

use super::random_load::scenario_under_load;
use super::*;
use crate::node::ProcessExit;
use tidelog_sim::DiskFault;

/// Fails the write with which an idle node stores the next entry of a partition.
fn fail_write(s: &Scenario, node: u64, partition: PartitionId) {
    s.run_for(secs(3));
    let write_errors = || s.world.fault_counts()["write error"];
    let errors_before = write_errors();
    s.leader(partition);
    s.world.fail_next(node, DiskFault::WriteError);
    s.client().append(partition);
    s.wait_until(secs(10), "the write fails", || write_errors() > errors_before);
}

/// The other shard's WAL stays open, and the process keeps running.
#[test]
fn write_error_recovers_only_the_failed_shard() {
    for partition in [P0, PartitionId(1)] {
        scenario_with(two_shards, |s| {
            let run_ids = || [0, 1].map(|shard| s.testbed.borrow().cluster.nodes[&1].run_id_of(shard));
            let before = run_ids();
            let failed = tidelog::internal::transport::owner(partition, 2).get() as usize;
            fail_write(s, 1, partition);
            s.wait_until(secs(10), "the shard reopens its WAL", || run_ids()[failed].1 > before[failed].1);
            for partition in [P0, PartitionId(1)] {
                s.leader(partition);
                s.wait(s.client().append(partition)).unwrap();
            }
            s.wait_for_convergence();
            assert_eq!(run_ids()[1 - failed], before[1 - failed]);
        });
    }
}

/// Regression test: the third failure of a WAL occurred before the fault-free phase, but the node exited only during
/// that phase. The checker treated this as an unexplained exit.
#[test]
fn node_may_exit_in_fault_free_period_for_earlier_failure() {
    scenario(|s| {
        let [node, _] = s.followers_of(s.leader(P0));
        for _ in 0..3 {
            assert!(s.world.is_up(node));
            fail_write(s, node, P0);
        }
        s.wait_until(secs(1), "the node exits", || !s.world.is_up(node));
        s.start(node);
        s.wait_for_convergence();
    });
}

/// Reports an exit of node 1 after one of its writes has failed, and returns the invariant that this violates.
fn invariant_violated_by(s: &Scenario, exit: ProcessExit) -> u8 {
    fail_write(s, 1, P0);
    s.run_for(secs(1));
    s.testbed.borrow_mut().on_process_exit(1, exit).unwrap_err().invariant
}

#[test]
fn earlier_failure_does_not_excuse_unrelated_exit() {
    let exit = ProcessExit::Failed("sync /data/node: input/output error".into());
    unfinished_scenario(|_| {}, |s| assert_eq!(invariant_violated_by(s, exit.clone()), 17));
}

/// Regression test: when a node's start disagreed with the prediction of the offline tools, the run treated that as an
/// ordinary node failure, and excused it after any earlier disk error.
#[test]
fn earlier_failure_does_not_excuse_mispredicted_start() {
    let exit = ProcessExit::Mispredicted("the log ends elsewhere".into());
    unfinished_scenario(|_| {}, |s| assert_eq!(invariant_violated_by(s, exit.clone()), 23));
}

/// Regression test: the checker knew that a failed write explains a failed start, but did not count a short write as a
/// failed write.
#[test]
fn short_write_explains_unpredicted_start_failure() {
    unfinished_scenario(
        |_| {},
        |s| {
            s.kill(1);
            s.world.fail_next(1, DiskFault::ShortWrite);
            let exit = s.testbed.borrow_mut().cluster.boot(1, None);
            assert!(
                matches!(&exit, Some(ProcessExit::Failed(reason)) if reason.contains("fewer bytes")),
                "{exit:?}"
            );
        },
    );
}

/// The state machines are slow, so the leader has committed entries that it has not applied when its hung disk makes it
/// give up its leadership.
#[test]
fn entries_leader_cannot_apply_are_acknowledged_without_result() {
    let configure = |profile: &mut Profile| {
        profile.state_machines = true;
        profile.state_machine_profile.delay_max = ms(300);
    };
    scenario_under_load(configure, |s| {
        let outcomes = || s.testbed.borrow().checkers.history.outcomes;
        s.run_for(secs(2));
        let leader = s.leader(P0);
        let before = outcomes();
        assert!(before.results > 0);
        s.hang_disk(leader);
        s.wait_until(secs(30), "the leader transfers its leadership", || {
            !s.replica(leader, P0).unwrap().is_leader()
        });
        s.run_for(ms(50));
        assert!(outcomes().without_result > before.without_result, "{before:?}, {:?}", outcomes());
    });
}
