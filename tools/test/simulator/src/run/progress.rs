//! Checks that a cluster is not merely alive but useful: a slow disk does not delay a small writer while a fast
//! majority exists (invariant 53), and a busy but healthy network causes no election (invariant 52).
//!
//! While other faults are injected, a checker cannot know which fault explains an election or a slow append. So these
//! trials run in the fault-free phase, with the other clients paused, and only on a cluster that has converged.

use super::Run;
use super::fault_free::wait_for_catch_up;
use super::stalls::has_majority_without;
use crate::checkers::{CheckResult, Violation, ensure, violated};
use crate::measuring_writer::{Measurement, MeasuringWriter, Series};
use crate::profile::with_core;
use crate::testbed::Testbed;
use crate::time::{SECOND, nanos};
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_consensus::{DiskHealth, Replica};
use tidelog_sim::{Bandwidth, LinkShape, Rate};
use tidelog_types::PartitionId;

/// The names of the trials in reports.
pub(super) const TRIALS: [&str; 3] = [SLOW_DISK_TRIAL, BUSY_NETWORK_TRIAL, COMMIT_NOTICE_TRIAL];
const COMMIT_NOTICE_TRIAL: &str = "progress: followers learn of commits at once";
const SLOW_DISK_TRIAL: &str = "progress: a small writer beside a slow disk";
const BUSY_NETWORK_TRIAL: &str = "progress: a burst on narrow links";

/// The longest wait for the cluster to converge. After that the trial is skipped.
const REST_MAX_NS: u64 = 10 * SECOND;
const POLL_INTERVAL_NS: u64 = SECOND / 4;
/// The time limit for a series of appends, which is longer than the timeout of each.
const SERIES_MAX_NS: u64 = 60 * SECOND;
/// The interval between the appends of the small writer.
const SMALL_INTERVAL: Duration = Duration::from_millis(20);
/// The size of a burst.
const BURST_BYTES: usize = 2 << 20;
/// The range of the bytes that a narrow link carries in one election timeout. A burst takes several timeouts, and so
/// may the appends that a leader has in flight.
const LINK_BYTES_PER_TIMEOUT: (u64, u64) = (256 << 10, 1 << 20);

/// Runs the trials that the cluster's profile allows.
pub(super) fn check_progress(run: &mut Run) -> CheckResult {
    if !run.testbed.profile.is_free_of_lasting_faults() || !run.testbed.lost_entries.is_empty() {
        return Ok(());
    }
    if run.testbed.profile.hides_slow_disk() && run.switches.is_on("trial-slow-disk", 15) {
        run_at_rest(run, check_latency_beside_slow_disk)?;
    }
    if run.testbed.profile.replication > 1 && run.switches.is_on("trial-busy-network", 5) {
        run_at_rest(run, check_no_election_on_busy_network)?;
    }
    if run.switches.is_on("trial-commit-notices", 15) {
        run_at_rest(run, check_commit_notices)?;
    }
    Ok(())
}

/// Pauses the clients, and runs `trial` if the cluster converges.
pub(super) fn run_at_rest(run: &mut Run, trial: fn(&mut Run) -> CheckResult) -> CheckResult {
    run.testbed.workload.set_paused(true);
    let deadline = run.testbed.now() + REST_MAX_NS;
    while run.testbed.now() < deadline {
        run.run_for(POLL_INTERVAL_NS)?;
        if is_at_rest(&run.testbed) {
            run.testbed.measuring_writer =
                Some(MeasuringWriter::new(&run.testbed.world, &run.testbed.profile));
            trial(run)?;
            run.testbed.measuring_writer = None;
            break;
        }
    }
    run.testbed.workload.set_paused(false);
    Ok(())
}

/// Whether all replicas are equal, and all of them follow a leader.
fn is_at_rest(testbed: &Testbed) -> bool {
    let core_leader = testbed.checkers.leader(PartitionId::CORE.get());
    testbed.check_leaders().is_ok()
        && testbed.check_converged().is_ok()
        && core_leader
            .and_then(|node| testbed.cluster.replica(node, PartitionId::CORE))
            .is_some_and(|replica| replica.is_leader())
}

fn replicas_of(testbed: &Testbed, partition: u64) -> impl Iterator<Item = &Replica> {
    testbed
        .profile
        .nodes
        .iter()
        .filter_map(move |node| testbed.cluster.replica(*node, PartitionId(partition)))
}

/// Lets the measuring writer send a series, and returns the result.
pub(super) fn measure(run: &mut Run, series: Series) -> Result<Measurement, Violation> {
    measure_and_observe(run, series, |_| {})
}

/// Like [`measure`], and calls `observe` after each event.
pub(super) fn measure_and_observe(
    run: &mut Run,
    series: Series,
    mut observe: impl FnMut(&Testbed),
) -> Result<Measurement, Violation> {
    let result = |testbed: &Testbed| testbed.measuring_writer.as_ref()?.measurement().cloned();
    run.testbed.measuring_writer.iter_mut().for_each(|writer| writer.start(series));
    run.run_within(SERIES_MAX_NS, |testbed| {
        observe(testbed);
        result(testbed).is_some()
    })?;
    match result(&run.testbed) {
        Some(measurement) => Ok(measurement),
        None => violated(18, format!("{series:?} does not end")),
    }
}

/// Hangs or slows one disk, usually a leader's. No append may fail. The latency limit is twice the highest latency
/// with healthy disks, plus one election timeout, so an append that waits for a disk timeout exceeds it.
fn check_latency_beside_slow_disk(run: &mut Run) -> CheckResult {
    let random = run.gray.random();
    let leader = run
        .testbed
        .checkers
        .leader(random.below(run.testbed.profile.partitions))
        .filter(|_| random.below(4) != 0);
    let Some(node) = leader.or_else(|| random.pick(&run.testbed.profile.nodes).copied()) else {
        return Ok(());
    };
    let flush_delay = random.coin().then(|| Duration::from_millis(random.between((20, 2_000))));
    let series = |duration: Duration| Series {
        appends: u64::try_from(duration.as_nanos() / SMALL_INTERVAL.as_nanos()).unwrap_or(1),
        record_bytes: 100,
        interval: SMALL_INTERVAL,
    };
    // The first appends also connect the writer and find the leaders.
    measure(run, series(Duration::from_millis(200)))?;
    let healthy = measure(run, series(Duration::from_millis(500)))?;
    // A node whose disk stalled during the faults declines leaderships for a while, so it does not count as fast.
    let is_fast = |replica: &Replica| replica.environment().disk.health == DiskHealth::Steady;
    let are_all_fast = (0..run.testbed.profile.partitions)
        .all(|partition| replicas_of(&run.testbed, partition).all(is_fast));
    if !are_all_fast || !has_majority_without(&run.testbed, node) {
        return Ok(());
    }
    run.testbed.fault_counts.record(SLOW_DISK_TRIAL);
    match flush_delay {
        Some(delay) => run.testbed.world.slow_flushes(node, delay),
        None => run.testbed.world.hang_disk(node, Duration::from_nanos(SERIES_MAX_NS)),
    }
    let election_timeout = run.testbed.profile.election_timeout_max();
    let slow = measure(run, series(run.testbed.profile.stall_timeout() + 2 * election_timeout))?;
    let latency_max = election_timeout + 2 * healthy.latency_max;
    ensure(53, slow.first_error.is_none() && slow.latency_max <= latency_max, || {
        let fault = flush_delay.map_or("hangs".to_owned(), |delay| format!("needs {delay:?} for each flush"));
        format!(
            "the disk of node {node} {fault}, and there is no other fault: {slow:?}, but the limit is {latency_max:?}"
        )
    })?;
    run.testbed.world.slow_flushes(node, Duration::ZERO);
    run.testbed.world.resume_disk(node);
    run.run_for(nanos(flush_delay.unwrap_or_default() + election_timeout))
}

/// Sends single appends. A follower with a state machine or a waiting reader must learn of their commits without waiting
/// for a heartbeat (invariant 18). Background work may delay it now and then, but not most of the time.
fn check_commit_notices(run: &mut Run) -> CheckResult {
    const ROUNDS: u32 = 8;
    const NOTICE_MAX_NS: u64 = SECOND / 200;
    run.testbed.fault_counts.record(COMMIT_NOTICE_TRIAL);
    let has_readers = !run.testbed.profile.state_machines;
    let mut late_rounds = 0;
    for _ in 0..ROUNDS {
        let Testbed { measuring_writer: Some(writer), profile, .. } = &mut run.testbed else { break };
        let partition = writer.next_partition();
        profile.nodes.iter().filter(|_| has_readers).for_each(|node| writer.wait_at(*node, partition));
        run.run_for(NOTICE_MAX_NS)?;
        measure(run, Series { appends: 1, record_bytes: 100, interval: SMALL_INTERVAL })?;
        let index = run.testbed.checkers.committed_index(partition);
        run.run_for(NOTICE_MAX_NS)?;
        let is_late = replicas_of(&run.testbed, partition).any(|replica| {
            let marks = replica.watermarks();
            (has_readers || replica.environment().has_state_machine)
                && (marks.high_water.0 + 1..=marks.last.0).contains(&index)
        });
        late_rounds += u32::from(is_late);
    }
    ensure(18, late_rounds <= ROUNDS / 2, || {
        format!("a follower that was waiting learned late of {late_rounds} of {ROUNDS} commits")
    })
}

/// Makes all links narrow and long, and sends a burst through them. Only a planned transfer may raise a generation.
fn check_no_election_on_busy_network(run: &mut Run) -> CheckResult {
    run.testbed.fault_counts.record(BUSY_NETWORK_TRIAL);
    let election_timeout = run.testbed.profile.election_timeout;
    let bytes_per_timeout = run.gray.random().between(LINK_BYTES_PER_TIMEOUT);
    let megabits = 8 * bytes_per_timeout / u64::try_from(election_timeout.as_micros()).unwrap_or(1);
    let shape = LinkShape {
        round_trip: election_timeout * run.gray.random().below(17) as u32 / 100,
        bandwidth: Some(Bandwidth::mbit(megabits.max(1))),
        // The retransmission timeout of a lost packet can exceed the election timeout, so loss is a fault.
        loss: Rate::NEVER,
    };
    for node in &run.testbed.profile.nodes {
        run.testbed.profile.nodes.iter().for_each(|other| run.testbed.world.shape_link(*node, *other, shape));
    }
    let generations_before = generations(&run.testbed);
    // A link that suddenly narrows under load is a fault too. So the nodes first forget what they have measured.
    run.run_for(nanos(Duration::from_millis(1_500)))?;
    let record_bytes = run.testbed.profile.payload_max;
    let appends = (BURST_BYTES / record_bytes) as u64;
    measure(run, Series { appends, record_bytes, interval: Duration::ZERO })?;
    run.run_for(nanos(2 * run.testbed.profile.election_timeout_max()))?;
    for (partition, generation_now) in generations(&run.testbed) {
        let generations =
            generations_before.get(&partition).copied().unwrap_or(generation_now)..generation_now;
        let unplanned =
            generations.into_iter().find(|ended| !run.testbed.checkers.was_transferred(partition, *ended));
        ensure(52, unplanned.is_none(), || {
            format!(
                "partition {partition}: an election has ended generation {}, although nothing is broken; all links are {shape:?}",
                unplanned.unwrap_or_default()
            )
        })?;
    }
    run.testbed.world.clear_shapes();
    wait_for_catch_up(run)
}

/// Returns the highest generation of each partition, including the consistent core.
pub(super) fn generations(testbed: &Testbed) -> BTreeMap<u64, u64> {
    let highest = |partition| replicas_of(testbed, partition).map(|replica| replica.generation().0).max();
    with_core(testbed.checkers.partitions())
        .filter_map(|partition| Some((partition, highest(partition)?)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::profile::Profile;

    /// Runs a trial on a cluster that has had no fault, and asserts that the trial was not left out.
    fn run_trial(
        seed: u64,
        name: &str,
        adjust: impl FnOnce(&mut Profile),
        trial: fn(&mut Run) -> CheckResult,
    ) -> CheckResult {
        let mut run = Run::warmed_up(seed, |profile| {
            profile.clients = 0;
            adjust(profile);
        });
        run_at_rest(&mut run, trial)?;
        assert_eq!(run.testbed.fault_counts.get(name), 1, "seed {seed}");
        Ok(())
    }

    #[test]
    fn small_writer_is_not_delayed_by_a_slow_disk() {
        for seed in 1..=4 * crate::test_rounds() {
            let adjust =
                |profile: &mut Profile| (profile.partitions, profile.state_machines) = (2, seed % 2 == 0);
            let result = run_trial(seed, SLOW_DISK_TRIAL, adjust, check_latency_beside_slow_disk);
            result.unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
        }
    }

    #[test]
    fn burst_of_large_entries_on_narrow_links_causes_no_election() {
        for seed in 1..=2 * crate::test_rounds() {
            let adjust = |profile: &mut Profile| {
                profile.use_large_batches();
                profile.payload_max = 1 << 20;
            };
            let result = run_trial(seed, BUSY_NETWORK_TRIAL, adjust, check_no_election_on_busy_network);
            result.unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
        }
    }

    #[test]
    fn election_after_a_pause_of_the_leader_is_reported() {
        let result = run_trial(
            1,
            BUSY_NETWORK_TRIAL,
            |_| {},
            |run| {
                run.testbed.world.pause(run.testbed.checkers.leader(0).unwrap(), Duration::from_secs(3));
                check_no_election_on_busy_network(run)
            },
        );
        assert_eq!(result.unwrap_err().invariant, 52);
    }
}
