//! Scripted runs about replicas that rely on shard heartbeats.

use super::*;
use std::task::{Context, Poll, Waker};

/// Regression: only the members of the leader's newest configuration were told that its leadership had ended.
#[test]
fn a_replica_whose_removal_is_not_committed_hears_that_the_leadership_has_ended() {
    let mut stage = ScriptedRun::new(3);
    stage.leader();
    // The core would make the learner a voter again.
    stage.run.workload.command_core(&Command::Freeze(true));
    stage.run_for(2000);
    let leader = stage.leader();
    let (stays, goes) = followers(leader);
    let change = |stage: &mut ScriptedRun, learners: &[u64]| {
        let expect = stage.replica(leader).log().configured_at().index.0;
        stage.run.workload.change_members(0, expect, &[leader.min(stays), leader.max(stays)], learners);
    };
    change(&mut stage, &[goes]);
    stage.run_for(2000);
    assert!(stage.leader() == leader && stage.replica(leader).configuration().voters().len() == 2);

    stage.run.world.hang_disk(stays, Duration::from_secs(60));
    change(&mut stage, &[]);
    assert!(stage.until(1000, |stage| stage.replica(leader).peers().len() == 1));
    assert!(stage.replica(goes).status().quiesced);
    stage.cut(&[(leader, stays)]);
    assert!(stage.until(3000, |stage| !stage.replica(leader).is_leader()));
    assert!(stage.until(100, |stage| !stage.replica(goes).status().quiesced));
}

/// A majority has answered the leader's newest shard heartbeat. Then the leader is cut off, and a read arrives. The
/// others may elect another leader at any time after their answers, so these answers prove nothing about the read.
#[test]
fn a_beat_that_left_before_a_read_does_not_confirm_it() {
    // The two moments are half an interval apart, so no shard heartbeat is in flight in at least one of them.
    for wait_ms in [0, 25] {
        let mut stage = ScriptedRun::with(1, |profile| {
            profile.embedded = true;
            (profile.election_timeout, profile.heartbeat) =
                (Duration::from_millis(300), Duration::from_millis(50));
        });
        stage.run.workload.rest(true);
        stage.run_for(1000);
        let leader = stage.leader();
        let (one, other) = followers(leader);
        let embedder = stage.run.cluster.nodes[&leader].process.as_ref().unwrap().embedder.as_ref().unwrap();
        let partition = embedder.partition(PARTITION);
        let is_served = |stage: &mut ScriptedRun| {
            let read = std::pin::pin!(partition.read_page(.., tidelog::Level::Linearizable));
            stage.run.world.wake(leader);
            stage.run_for(1000);
            matches!(read.poll(&mut Context::from_waker(Waker::noop())), Poll::Ready(Ok(_)))
        };
        assert!(is_served(&mut stage), "a leader that reaches the others serves a read");
        stage.run_for(wait_ms);
        assert_eq!(stage.leader(), leader);
        stage.cut(&[(leader, one), (leader, other)]);
        assert!(!is_served(&mut stage), "a leader that is cut off has served a linearizable read");
    }
}
