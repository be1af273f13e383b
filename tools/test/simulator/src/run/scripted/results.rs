//! Appends that are committed although their leader cannot return the result of `apply`.

use super::*;

/// The two followers make the leader's entries durable, so they commit. The leader's own disk hangs, so it cannot apply
/// them, and then it loses its leadership.
#[test]
fn entries_leader_cannot_apply_are_acknowledged_without_result() {
    // Find a seed in which the hanging write contains entries, because later entries are not sent to the followers.
    let mut scripts =
        (15..35).map(|seed| ScriptedRun::with_profile(seed, |profile| profile.state_machines = true));
    let found = scripts.find_map(|mut script| {
        let (leader, outcomes_before) = (script.leader(), script.run.checkers.history.outcomes);
        script.run.world.hang_disk(leader, Duration::from_secs(60));
        let commits_ahead_of_disk =
            |watermarks: tidelog_consensus::Watermarks| watermarks.high_water > watermarks.durable;
        script.run_for(100);
        commits_ahead_of_disk(script.replica(leader).watermarks()).then_some((
            script,
            leader,
            outcomes_before,
        ))
    });
    let (mut script, leader, outcomes_before) =
        found.expect("in one of these clusters the followers commit entries that the leader has not written");
    assert!(outcomes_before.results > 0);
    assert!(
        script.run_until(30_000, |script| !script.replica(leader).is_leader()),
        "the leader transfers its leadership"
    );
    script.run_for(50);
    let outcomes_after = script.run.checkers.history.outcomes;
    assert!(
        outcomes_after.without_result > outcomes_before.without_result,
        "{outcomes_before:?}, {outcomes_after:?}"
    );
    script.run.world.resume_disk(leader);
    script.finish();
}
