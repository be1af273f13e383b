//! Scripted runs about replicas that rely on beats.

use super::*;

/// The end of a leadership was told to the members of the leader's newest configuration only.
#[test]
fn a_replica_whose_removal_is_not_committed_hears_that_the_leadership_has_ended() {
    let mut stage = Stage::new(3);
    stage.leader();
    // The core would make the learner a voter again.
    stage.run.workload.command_core(&tidelog_metadata::Command::Freeze(true));
    stage.run_for(2000);
    let leader = stage.leader();
    let (stays, goes) = followers(leader);
    let change = |stage: &mut Stage, learners: &[u64]| {
        let expect = stage.replica(leader).configured_at().index.0;
        stage.run.workload.change_members(0, expect, &[leader.min(stays), leader.max(stays)], learners);
    };
    change(&mut stage, &[goes]);
    stage.run_for(2000);
    assert!(stage.leader() == leader && stage.replica(leader).voters().len() == 2);

    stage.run.world.hang_disk(stays, Duration::from_secs(60));
    change(&mut stage, &[]);
    assert!(stage.until(1000, |stage| stage.replica(leader).peers().len() == 1));
    assert!(stage.replica(goes).is_vouched());
    stage.cut(&[(leader, stays)]);
    assert!(stage.until(3000, |stage| !stage.replica(leader).is_leader()));
    assert!(stage.until(100, |stage| !stage.replica(goes).is_vouched()));
}
