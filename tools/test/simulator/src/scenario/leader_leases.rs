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
fn read_from_isolated_leader(seed: u64, drift_ppm: i64, declared_ppm: u32) -> BTreeSet<u8> {
    let mut profile = Profile::fixed();
    profile.add_random_load();
    profile.lease_drift_ppm = Some(declared_ppm);
    (profile.election_timeout, profile.heartbeat) = (ms(200), ms(20));
    let s = &Scenario::new(seed, WorldConfig::default(), profile);
    s.wait_for_random_load();
    let old_leader = s.leader(P0);
    s.world.set_drift(old_leader, -drift_ppm);
    s.others(old_leader).into_iter().for_each(|node| s.world.set_drift(node, drift_ppm));
    // With excessive drift, a lease of the consistent core may already have two holders now.
    let mut violations = s.violations_during(secs(1));
    assert!(s.replica(old_leader, P0).unwrap().leading_view().and_then(|leading| leading.lease()).is_some());

    s.isolate(old_leader);
    s.testbed.borrow_mut().workload.target_stale_leader(old_leader, s.world.now() + crate::time::SECOND);
    let mut random = Random::new(seed);
    let until_pause = ms(random.below(250));
    violations.extend(s.violations_during(until_pause));
    // In two of three runs the old leader pauses for a while, so it may wake up with reads waiting in its sockets.
    if !seed.is_multiple_of(3) {
        s.world.pause(old_leader, ms(random.between((1, 500))));
    }
    violations.extend(s.violations_during(secs(1) - until_pause));
    let is_leader = |node| s.replica(node, P0).unwrap().is_leader();
    assert!(s.others(old_leader).into_iter().any(is_leader), "a new leader was elected");
    violations
        .extend(s.testbed.borrow().checkers.check_linearizable().err().map(|violation| violation.invariant));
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
    let mut violations = BTreeSet::new();
    // Whether a client reads from the old leader at the right moment depends on the seed.
    for seed in 1..=120 * test_rounds() {
        // The clocks drift by 40%, but the nodes assume only 0.1%.
        violations.extend(read_from_isolated_leader(seed, 400_000, 1000));
        if seed >= 3 * test_rounds() && violations.contains(&NO_STALE_READS) {
            break;
        }
    }
    assert_eq!(violations, [SINGLE_LEASE_HOLDER, NO_STALE_READS].into());
}
