//! Lease reads from a leader that is cut off, with drifting clocks and a process that pauses.
//!
//! `TIDELOG_TEST_ROUNDS=334` makes over 1,000 seeds of each test.

use super::*;

/// Clients keep reading from an isolated leader while the others elect a new one. The old leader's clock loses
/// `wrong_ppm` parts per million, and the other clocks gain as much. `declared` is the drift that the nodes assume.
/// Returns the violated invariants.
fn read_from_a_lost_leader(seed: u64, wrong_ppm: i64, declared: u32) -> Vec<u8> {
    let mut stage = ScriptedRun::with(seed, |profile| {
        profile.leases = Some(declared);
        (profile.election_timeout, profile.heartbeat) =
            (Duration::from_millis(200), Duration::from_millis(20));
    });
    let old = stage.leader();
    let (one, other) = followers(old);
    stage.run.world.set_drift(old, -wrong_ppm);
    [one, other].iter().for_each(|id| stage.run.world.set_drift(*id, wrong_ppm));
    // Clocks that are too wrong may give a lease of the consistent core two holders already now.
    let mut broken = Vec::new();
    let begun = stage.run.world.now() + 1000 * MILLI;
    while let Some(step) = stage.run.world.step_until(begun) {
        broken.extend(stage.run.step(step).err().map(|violation| violation.invariant));
    }
    assert!(stage.leader() == old && stage.replica(old).lease().is_some());
    stage.cut(&[(old, one), (old, other)]);
    let end = stage.run.world.now() + 1000 * MILLI;
    stage.run.workload.leader_lost(old, end);
    // In two runs of three the old leader pauses for a while. It may wake with reads in its sockets.
    let begins = stage.run.world.now() + stage.run.random.between((0, 250 * MILLI));
    let mut pause = (!seed.is_multiple_of(3)).then(|| stage.run.random.between((MILLI, 500 * MILLI)));
    while let Some(step) = stage.run.world.step_until(end) {
        if let Some(pause) = pause.take_if(|_| stage.run.world.now() >= begins) {
            stage.run.world.pause(old, Duration::from_nanos(pause));
        }
        let verdict = stage.run.step(step);
        broken.extend(verdict.err().map(|violation| violation.invariant));
    }
    assert!(stage.replica(one).is_leader() || stage.replica(other).is_leader(), "another one was elected");
    broken.extend(stage.run.checkers.judge_histories().err().map(|violation| violation.invariant));
    broken
}

#[test]
fn leases_end_before_another_leader_is_elected_if_clocks_are_as_good_as_declared() {
    for seed in 1..=3 * rounds() {
        let broken = read_from_a_lost_leader(seed, 100_000, 100_000);
        assert!(broken.is_empty(), "seed {seed}: {broken:?}");
    }
}

/// Without this, the test above would prove nothing.
#[test]
fn clocks_that_are_worse_than_declared_lead_to_stale_reads() {
    let mut broken = Vec::new();
    // Whether a client asks the old leader in the right moment is a matter of luck.
    let mut stale = 0;
    for seed in 1..=120 * rounds() {
        let of_seed = read_from_a_lost_leader(seed, 400_000, 1000);
        stale += u64::from(of_seed.contains(&14));
        broken.extend(of_seed);
        if seed >= 3 * rounds() && stale > 0 {
            println!("clients saw stale reads in {stale} of {seed} runs");
            break;
        }
    }
    assert!(broken.contains(&13), "a leader was elected while another one had a lease: {broken:?}");
    assert!(broken.contains(&14), "a client saw old records: {broken:?}");
    assert!(broken.iter().all(|invariant| [13, 14].contains(invariant)), "{broken:?}");
}
