//! Results of `apply` that a leader cannot give.

use super::*;

/// The other two make the leader's entries durable and committed. Its own disk hangs, so it cannot apply
/// them; then it is deposed.
#[test]
fn entries_that_their_leader_cannot_apply_are_acknowledged_without_a_result() {
    // The hanging write must hold entries, because later entries are not sent.
    let mut stages = (15..35).map(|seed| ScriptedRun::with(seed, |profile| profile.machines = true));
    let found = stages.find_map(|mut stage| {
        let (leader, before) = (stage.leader(), stage.run.checkers.history.outcomes);
        stage.run.world.hang_disk(leader, Duration::from_secs(60));
        let is_ahead = |marks: tidelog_consensus::Marks| marks.high_water > marks.durable;
        stage.run_for(100);
        is_ahead(stage.replica(leader).marks()).then_some((stage, leader, before))
    });
    let (mut stage, leader, before) = found.expect("in one of these clusters the others commit more");
    assert!(before.results > 0);
    assert!(stage.until(30_000, |stage| !stage.replica(leader).is_leader()), "it transfers its leadership");
    stage.run_for(50);
    let after = stage.run.checkers.history.outcomes;
    assert!(after.without_result > before.without_result, "{before:?}, {after:?}");
    stage.run.world.thaw_disk(leader);
    stage.end();
}
