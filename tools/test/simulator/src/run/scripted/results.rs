//! Appends that are committed although their leader cannot return the result of `apply`.

use super::*;

/// The state machines are slow, so the leader has committed entries that it has not applied when its hung disk makes it
/// give up its leadership.
#[test]
fn entries_leader_cannot_apply_are_acknowledged_without_result() {
    let mut script = ScriptedRun::with_profile(15, |profile| {
        profile.state_machines = true;
        profile.state_machine_profile.delay_max = Duration::from_millis(300);
    });
    let leader = script.leader();
    let outcomes_before = script.run.testbed.checkers.history.outcomes;
    assert!(outcomes_before.results > 0);
    script.run.testbed.world.hang_disk(leader, Duration::from_secs(60));
    assert!(
        script.run_until(30_000, |script| !script.replica(leader).is_leader()),
        "the leader transfers its leadership"
    );
    script.run_for(50);
    let outcomes_after = script.run.testbed.checkers.history.outcomes;
    assert!(
        outcomes_after.without_result > outcomes_before.without_result,
        "{outcomes_before:?}, {outcomes_after:?}"
    );
    script.run.testbed.world.resume_disk(leader);
    script.finish();
}
