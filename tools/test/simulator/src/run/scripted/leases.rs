//! Lease reads from an isolated leader, with drifting clocks and a process that pauses.
//!
//! With `TIDELOG_TEST_ROUNDS=334`, each test runs over 1,000 seeds.

use super::*;

/// The number of the invariant that a lease has at most one valid holder (`docs/internals/invariants.md`).
const SINGLE_LEASE_HOLDER: u8 = 13;
/// The number of the invariant that a read is no staler than its consistency level allows.
const NO_STALE_READS: u8 = 14;

/// Clients keep reading from an isolated leader while the other nodes elect a new one. The old leader's clock loses
/// `drift_ppm` parts per million, and the other clocks gain as much. `declared_ppm` is the drift that the nodes assume.
/// Returns the numbers of the violated invariants.
fn read_from_isolated_leader(seed: u64, drift_ppm: i64, declared_ppm: u32) -> Vec<u8> {
    let mut script = ScriptedRun::with_profile(seed, |profile| {
        profile.lease_drift_ppm = Some(declared_ppm);
        (profile.election_timeout, profile.heartbeat) =
            (Duration::from_millis(200), Duration::from_millis(20));
    });
    let old_leader = script.leader();
    let (follower_a, follower_b) = followers(old_leader);
    script.run.testbed.world.set_drift(old_leader, -drift_ppm);
    [follower_a, follower_b].iter().for_each(|id| script.run.testbed.world.set_drift(*id, drift_ppm));
    // With excessive drift, a lease of the consistent core may already have two holders during the warm-up.
    let mut violations = Vec::new();
    let warmup_end = script.run.testbed.world.now() + 1000 * MILLI;
    while let Some(step) = script.run.testbed.next_event(warmup_end) {
        violations.extend(script.run.handle_event(step).err().map(|violation| violation.invariant));
    }
    assert!(
        script.leader() == old_leader
            && script.replica(old_leader).leading_view().and_then(|leading| leading.lease()).is_some()
    );
    script.partition_links(&[(old_leader, follower_a), (old_leader, follower_b)]);
    let end = script.run.testbed.world.now() + 1000 * MILLI;
    script.run.testbed.workload.target_stale_leader(old_leader, end);
    // In two of three runs the old leader pauses for a while, so it may wake up with reads waiting in its sockets.
    let pause_at = script.run.testbed.world.now() + script.run.testbed.random.between((0, 250 * MILLI));
    let mut pause =
        (!seed.is_multiple_of(3)).then(|| script.run.testbed.random.between((MILLI, 500 * MILLI)));
    while let Some(step) = script.run.testbed.next_event(end) {
        if let Some(pause) = pause.take_if(|_| script.run.testbed.world.now() >= pause_at) {
            script.run.testbed.world.pause(old_leader, Duration::from_nanos(pause));
        }
        let result = script.run.handle_event(step);
        violations.extend(result.err().map(|violation| violation.invariant));
    }
    assert!(
        script.replica(follower_a).is_leader() || script.replica(follower_b).is_leader(),
        "a new leader was elected"
    );
    violations
        .extend(script.run.testbed.checkers.check_linearizable().err().map(|violation| violation.invariant));
    violations
}

#[test]
fn lease_expires_before_next_election_within_declared_drift() {
    for seed in 1..=3 * test_rounds() {
        // The clocks drift by 10%, exactly as much as the nodes assume.
        let violations = read_from_isolated_leader(seed, 100_000, 100_000);
        assert!(violations.is_empty(), "seed {seed}: {violations:?}");
    }
}

/// Shows that the checkers detect stale reads. Otherwise the test above would prove nothing.
#[test]
fn drift_beyond_declared_bound_causes_stale_reads() {
    let mut violations = Vec::new();
    // Whether a client reads from the old leader at the right moment depends on the seed.
    let mut stale_runs = 0;
    for seed in 1..=120 * test_rounds() {
        // The clocks drift by 40%, but the nodes assume only 0.1%.
        let seed_violations = read_from_isolated_leader(seed, 400_000, 1000);
        stale_runs += u64::from(seed_violations.contains(&NO_STALE_READS));
        violations.extend(seed_violations);
        if seed >= 3 * test_rounds() && stale_runs > 0 {
            println!("clients saw stale reads in {stale_runs} of {seed} runs");
            break;
        }
    }
    assert!(
        violations.contains(&SINGLE_LEASE_HOLDER),
        "a leader was elected while another one had a lease: {violations:?}"
    );
    assert!(violations.contains(&NO_STALE_READS), "a client saw stale records: {violations:?}");
    assert!(
        violations.iter().all(|invariant| [SINGLE_LEASE_HOLDER, NO_STALE_READS].contains(invariant)),
        "{violations:?}"
    );
}
