//! Scripted runs with quiesced replicas: followers that expect no messages from their leader. They rely on the
//! heartbeats between shards instead of per-partition heartbeats.

use super::*;
use std::task::{Context, Poll, Waker};

/// Regression test: only the members of the leader's latest configuration were notified that its leadership had ended.
#[test]
fn replica_with_uncommitted_removal_learns_leader_stepped_down() {
    let mut script = ScriptedRun::new(3);
    script.leader();
    // Disable balancing, because the core would otherwise make the learner a voter again.
    script.run.testbed.workload.send_core_command(&Command::Freeze(true));
    script.run_for(2000);
    let leader = script.leader();
    let (remaining_voter, removed_node) = followers(leader);
    let change_members = |script: &mut ScriptedRun, learners: &[u64]| {
        let current_configuration = script.replica(leader).log().configured_at().index.0;
        script.run.testbed.workload.change_members(
            0,
            current_configuration,
            &[leader.min(remaining_voter), leader.max(remaining_voter)],
            learners,
        );
    };
    change_members(&mut script, &[removed_node]);
    script.run_for(2000);
    assert!(script.leader() == leader && script.replica(leader).configuration().voters().len() == 2);

    // The other voter's disk hangs, so the learner's removal is appended but cannot commit.
    script.run.testbed.world.hang_disk(remaining_voter, Duration::from_secs(60));
    change_members(&mut script, &[]);
    assert!(script.run_until(1000, |script| script.replica(leader).peers().len() == 1));
    assert!(script.replica(removed_node).status().quiesced);
    script.partition_links(&[(leader, remaining_voter)]);
    assert!(script.run_until(3000, |script| !script.replica(leader).is_leader()));
    assert!(script.run_until(100, |script| !script.replica(removed_node).status().quiesced));
}

/// A majority has responded to the leader's latest shard heartbeat. Then the leader is isolated, and a read arrives.
/// The followers may elect another leader at any time after responding, so their responses cannot confirm the
/// leadership for this read.
#[test]
fn heartbeat_sent_before_read_does_not_confirm_it() {
    // The two delays are half a heartbeat interval apart, so after at least one of them no shard heartbeat is in
    // flight.
    for wait_ms in [0, 25] {
        let mut script = ScriptedRun::with_profile(1, |profile| {
            profile.embedded = true;
            (profile.election_timeout, profile.heartbeat) =
                (Duration::from_millis(300), Duration::from_millis(50));
        });
        script.run.testbed.workload.set_paused(true);
        script.run_for(1000);
        let leader = script.leader();
        let (follower_a, follower_b) = followers(leader);
        let app = &script.run.testbed.cluster.apps[&leader];
        let partition = app.partition(PARTITION);
        let is_served = |script: &mut ScriptedRun| {
            let read = std::pin::pin!(partition.read_page(.., tidelog::ConsistencyLevel::Linearizable));
            script.run.testbed.world.wake(leader);
            script.run_for(1000);
            matches!(read.poll(&mut Context::from_waker(Waker::noop())), Poll::Ready(Ok(_)))
        };
        assert!(is_served(&mut script), "a leader that reaches the others serves a read");
        script.run_for(wait_ms);
        assert_eq!(script.leader(), leader);
        script.partition_links(&[(leader, follower_a), (leader, follower_b)]);
        assert!(!is_served(&mut script), "an isolated leader served a linearizable read");
    }
}
